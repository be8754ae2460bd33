//! The leader's side of *early deliveries*, which are sent before the command that causes them is
//! committed.
//!
//! A [`PreviewMachine`] is the leader's copy of its state machine, which applies commands before
//! their commit. The *lease* says how many of the first ready messages the leader may deliver
//! early. A *handover* is a new leader's search for the sessions that hold the previous leader's
//! early deliveries. This file decides when the leader keeps a preview, how it sizes its lease, and
//! when it ends a handover.
//!
//! A preview doubles the leader's index of the queue, so it exists only while a backlog is being
//! worked off quickly or a classic queue's consumers keep up with its publishers, and only if the
//! node's budget for previews has room for it.

use std::time::Duration;

use warren_cluster::group::{Error, GroupCore};
use warren_directory::budget::HeldMemory;
use warren_directory::metrics::METRICS;
use warren_machines::base::{AnyMachine, MachineRules as _, MessageMachine};
use warren_machines::queue::{EarlyDelivery, PreviewMachine, QueueMachine};
use warren_proto::record::{Command, encode_system_batch};

use super::QueueReplica;
use crate::queue::Driver;

/// The period over which the leader measures consumers' demand, to size its lease: the number of
/// messages that it may deliver before their commit. A consumer that needs longer than this for a
/// message does not notice the delay of a commit.
const MEASURING_PERIOD_MS: u64 = 1_000;
/// An unused preview (the leader's copy of its machine) is kept for `ready messages / this number`
/// further measuring periods, because a new preview would have to copy all ready messages.
const MESSAGES_PER_PREVIEW_GRACE_PERIOD: u64 = 100_000;
/// The longest time for which a new leader waits for sessions on reachable nodes to say which
/// uncommitted deliveries they got from the previous leader.
const HANDOVER_TIMEOUT_MS: u64 = 5_000;

/// The driver of a classic or a quorum queue. It lets the leader send deliveries before the
/// commands that cause them are committed.
#[derive(Default)]
pub(crate) struct EarlyDeliveries {
    /// The preview's share of the node's memory budget.
    preview_memory: Option<HeldMemory>,
    /// While there is a preview: when its current measuring period began. Otherwise: when messages
    /// were last taken from a backlog.
    period_started_at_ms: u64,
    /// The committed machine's `delivered_total` when it was last read.
    last_delivered_total: u64,
    /// For how many periods in a row the preview has not been used.
    unused_period_count: u64,
    /// The confirmation of leadership that the preview waits for.
    pending_leadership_check: Option<LeadershipCheck>,
    /// Since when this leader has been waiting for sessions to report the previous leader's early
    /// deliveries (the handover). `None` if it is not waiting.
    handover_since_ms: Option<u64>,
    /// Whether this leader has proposed the end of the handover. A term has only one.
    has_ended_handover: bool,
}

/// A request to the group to confirm that this replica still leads.
#[derive(Clone, Copy)]
struct LeadershipCheck {
    check_number: u64,
    /// The group's time when the confirmation was requested.
    requested_at_ms: u64,
}

impl Driver for EarlyDeliveries {
    fn on_elected(&mut self, replica: &mut QueueReplica, _: u64) {
        if replica
            .machine()
            .expect_kind::<QueueMachine>()
            .has_early_delivery_lease()
        {
            // The first entry of this term ends the previous leader's lease, and starts the
            // handover.
            replica
                .pending_batches
                .push(encode_system_batch(&Command::Tick));
        }
    }

    fn next_wake_at_ms(&self, _: &dyn MessageMachine, _: u64) -> Option<u64> {
        if let Some(since_ms) = self.handover_since_ms {
            return Some(since_ms + HANDOVER_TIMEOUT_MS);
        }
        let has_preview = self.preview_memory.is_some();
        has_preview.then_some(self.period_started_at_ms + MEASURING_PERIOD_MS)
    }

    /// Sends the deliveries that need not wait for their commit, and adjusts the lease that limits
    /// how many messages may be delivered that way.
    fn do_pending_work(&mut self, replica: &mut QueueReplica, now_ms: u64) -> Result<bool, Error> {
        if self.must_end_handover(replica, now_ms) {
            replica
                .pending_batches
                .push(encode_system_batch(&Command::EndHandover));
            return Ok(true);
        }

        // A leader that is about to leave makes no more early deliveries, and ends its lease.
        let is_leaving = replica.is_transfer_imminent
            || replica.core().is_transferring()
            || !replica.queue.target_replicas().contains(&replica.io.node);
        let has_started_preview = self.start_preview_if_needed(replica, is_leaving, now_ms)?;
        let core = replica.shell.core_mut();
        let Some(preview) = &mut replica.preview_machine else {
            return Ok(false);
        };
        let time_ms = core.next_entry_meta(now_ms).timestamp_ms;
        self.update_preview_progress(preview, core);

        // A preview that has outgrown the budget delivers nothing, so its lease ends and it can be
        // dropped.
        let is_over_budget = self.is_preview_over_budget();
        let mut deliveries = Vec::new();
        let mut has_started_round = false;
        if !is_over_budget && !is_leaving {
            let is_outbox_clear = replica.outbox.stalled_nodes().is_empty();
            let machine = core.machine().expect_kind();
            let needs_confirmation =
                preview.take_early_deliveries(machine, time_ms, is_outbox_clear, &mut deliveries);
            if needs_confirmation {
                has_started_round = self.request_leadership_check(core, time_ms);
            }
        }

        let machine = core.machine().expect_kind::<QueueMachine>();
        let mut new_lease = if is_leaving {
            preview.end_lease(machine)
        } else {
            preview.next_larger_lease(machine)
        };
        if now_ms.abs_diff(self.period_started_at_ms) >= MEASURING_PERIOD_MS {
            self.period_started_at_ms = now_ms;
            if let Some(memory) = &mut self.preview_memory {
                memory.set(preview.memory_bytes());
            }
            if new_lease.is_none() && !is_leaving {
                new_lease = preview.next_smaller_lease(machine);
            }
            self.drop_preview_if_unused(&mut replica.preview_machine, machine, is_over_budget);
        }

        let messages = deliveries
            .iter()
            .filter(|(effect, _)| effect.log_ref().is_some());
        METRICS.early_deliveries.inc_by(messages.count() as u64);
        replica.send_early_deliveries(deliveries)?;
        if let Some(lease) = new_lease {
            replica
                .pending_batches
                .push(encode_system_batch(&Command::Lease(lease)));
        }
        Ok(new_lease.is_some() || has_started_round || has_started_preview)
    }
}

impl EarlyDeliveries {
    /// Tells the preview how far the group has applied, and whether it has confirmed this leader.
    fn update_preview_progress(
        &mut self,
        preview: &mut PreviewMachine,
        core: &GroupCore<AnyMachine>,
    ) {
        preview.free_batches_up_to(core.status().applied_index);
        if let Some(confirmation) = self.pending_leadership_check
            && core.is_leadership_confirmed(confirmation.check_number)
        {
            self.pending_leadership_check = None;
            preview.record_leadership_confirmation(confirmation.requested_at_ms);
        }
    }

    /// Asks the Raft group to confirm that this replica still leads, unless such a request from the
    /// last period is still open. Returns whether it asked. `time_ms` is the group's time.
    fn request_leadership_check(&mut self, core: &mut GroupCore<AnyMachine>, time_ms: u64) -> bool {
        if let Some(confirmation) = self.pending_leadership_check
            && time_ms < confirmation.requested_at_ms + MEASURING_PERIOD_MS
        {
            return false;
        }
        self.pending_leadership_check = Some(LeadershipCheck {
            check_number: core.start_leadership_check(),
            requested_at_ms: time_ms,
        });
        true
    }

    /// Whether there is a preview, and the node's budget for previews is exceeded.
    fn is_preview_over_budget(&self) -> bool {
        let memory = self.preview_memory.as_ref();
        memory.is_some_and(|memory| memory.exceeded_limit().is_some())
    }

    /// Counts a period in which the preview was not used, and drops the preview after too many.
    fn drop_preview_if_unused(
        &mut self,
        preview: &mut Option<Box<PreviewMachine>>,
        machine: &QueueMachine,
        is_over_budget: bool,
    ) {
        let is_unused = preview
            .as_ref()
            .is_some_and(|preview| preview.may_be_dropped(machine));
        if !is_unused {
            self.unused_period_count = 0;
            return;
        }

        self.unused_period_count += 1;
        let kept_periods = if is_over_budget {
            0
        } else {
            machine.backlog_len() / MESSAGES_PER_PREVIEW_GRACE_PERIOD
        };
        if self.unused_period_count > kept_periods {
            *preview = None;
            self.preview_memory = None;
            self.last_delivered_total = machine.base().delivered_total();
            self.unused_period_count = 0;
        }
    }

    /// Creates a preview, the copy of the machine that runs ahead of the commit, if one is needed:
    /// to end the lease of a leader that is leaving, because a publish may find a waiting consumer,
    /// or because consumers are draining a backlog quickly. Returns whether it created one.
    fn start_preview_if_needed(
        &mut self,
        replica: &mut QueueReplica,
        is_leaving: bool,
        now_ms: u64,
    ) -> Result<bool, Error> {
        let core = replica.shell.core();
        let machine = core.machine().expect_kind::<QueueMachine>();
        let has_applied_own_term = machine.base().term == replica.term;
        if replica.preview_machine.is_some()
            || replica.next_proposal.has_batches()
            || !has_applied_own_term
        {
            return Ok(false);
        }

        let is_backlog_draining = self.detect_draining_backlog(machine, now_ms);
        let speculates = machine.needs_speculative_lease()
            || (machine.can_speculate_now() && core.unapplied_entry_count() > 0);
        let is_needed = if is_leaving {
            machine.has_early_delivery_lease()
        } else {
            (is_backlog_draining && !machine.has_rate_limit()) || speculates
        };
        if !is_needed {
            return Ok(false);
        }

        self.period_started_at_ms = now_ms;
        self.preview_memory = replica
            .directory
            .preview_memory()
            .try_reserve(machine.memory_bytes());
        if self.preview_memory.is_none() {
            return Ok(false);
        }
        let mut preview = PreviewMachine::new(machine);
        for (meta, payload) in replica.shell.core_mut().read_unapplied_entries()? {
            preview.begin_entry(&meta, &payload);
        }
        replica.preview_machine = Some(Box::new(preview));
        Ok(true)
    }

    /// Records whether messages were taken from a backlog since the last call. Returns true if that
    /// has now happened twice within a period.
    fn detect_draining_backlog(&mut self, machine: &QueueMachine, now_ms: u64) -> bool {
        let delivered_total = machine.base().delivered_total();
        let has_delivered = delivered_total != self.last_delivered_total;
        self.last_delivered_total = delivered_total;
        if !has_delivered || machine.backlog_len() == 0 {
            return false;
        }

        let previous_ms = std::mem::replace(&mut self.period_started_at_ms, now_ms);
        now_ms.abs_diff(previous_ms) < MEASURING_PERIOD_MS
    }

    /// Whether a new leader must stop waiting for the sessions that have not reported the previous
    /// leader's early deliveries: their nodes are all unreachable, or the time is up. Returns true
    /// at most once.
    fn must_end_handover(&mut self, replica: &QueueReplica, now_ms: u64) -> bool {
        let machine = replica.machine().expect_kind::<QueueMachine>();
        let mut awaited_sessions = match machine.sessions_awaited_by_handover() {
            Some(sessions) if !self.has_ended_handover => sessions,
            _ => {
                if let Some(since_ms) = self.handover_since_ms.take() {
                    let duration = Duration::from_millis(now_ms.abs_diff(since_ms));
                    METRICS.handover_duration.observe(duration);
                }
                return false;
            }
        };

        let since_ms = *self.handover_since_ms.get_or_insert(now_ms);
        let peers = replica.io.transport.peer_states();
        // A node that this process has not heard of yet may be up: its peer link is not open right
        // after a start.
        let is_down = |node| {
            peers
                .iter()
                .any(|(peer, state)| *peer == node && !state.is_up())
        };
        let has_timed_out = now_ms.abs_diff(since_ms) >= HANDOVER_TIMEOUT_MS;
        self.has_ended_handover =
            has_timed_out || awaited_sessions.all(|session| is_down(session.node));
        self.has_ended_handover
    }
}

impl QueueReplica {
    /// Adds deliveries to the outbox that are sent before their commit. If even the message's
    /// publish is not committed, the delivery comes with its payload. The messages of the other
    /// deliveries are read from the log.
    pub(super) fn send_early_deliveries(
        &mut self,
        deliveries: Vec<EarlyDelivery>,
    ) -> Result<(), Error> {
        for (effect, payload) in deliveries {
            match payload {
                Some(payload) => self
                    .outbox
                    .add_speculative_delivery(effect, self.term, payload),
                None => self.send_effect(effect)?,
            }
        }
        Ok(())
    }

    /// Prepares a leader transfer: puts all deliveries that were sent before their commit into the
    /// log, and ends the lease that allowed them. So the next leader neither repeats a message nor
    /// marks it as redelivered.
    pub(super) fn end_early_deliveries(&mut self, now_ms: u64) -> Result<(), Error> {
        self.is_transfer_imminent = true;
        self.propose_and_handle_outputs(now_ms)?;
        self.is_transfer_imminent = false;
        if self.preview_machine.is_some() {
            self.propose_now(now_ms);
        }
        Ok(())
    }
}
