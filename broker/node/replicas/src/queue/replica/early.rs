//! The leader's side of early deliveries: when it keeps a [`Preview`], how it sizes its lease, and
//! when it ends a handover.
//!
//! A preview doubles the leader's index of the queue, so it exists only while a backlog is being
//! worked off quickly or a classic queue's consumers keep up with its publishers, and only if the
//! node's budget for previews has room for it.

use std::time::Duration;

use warren_cluster::group::Error;
use warren_directory::budget::HeldMemory;
use warren_directory::metrics::METRICS;
use warren_machines::base::{MessageMachine, Rules as _};
use warren_machines::queue::{Early, Preview, QueueMachine};
use warren_proto::record::{Command, system};

use super::QueueReplica;
use crate::queue::Driver;

/// The lease follows the demand of this period. A worker that needs longer for a message does not
/// notice a commit.
const PERIOD_MS: u64 = 1_000;
/// An unused preview is kept for one period more for each this many ready messages, which a new one
/// would have to copy.
const KEPT_PERIOD_MESSAGES: u64 = 100_000;
/// The longest time for which a handover waits for sessions on nodes that are reachable.
const HANDOVER_MS: u64 = 5_000;

/// The driver of a classic or a quorum queue.
#[derive(Default)]
pub(crate) struct EarlyDeliveries {
    /// The preview's part of the node's budget.
    held: Option<HeldMemory>,
    /// With a preview, when its period began; without, when messages were last taken from a
    /// backlog.
    since_ms: u64,
    /// The committed machine's `delivered_total` at the last look.
    delivered: u64,
    unused_periods: u64,
    /// The round of confirmation that the preview waits for, and the group's time when it began.
    confirmation: Option<(u64, u64)>,
    /// When this leader found a handover that it has not ended yet.
    handover_ms: Option<u64>,
    /// Whether this leader has proposed the end of the handover. A term has only one.
    has_ended_handover: bool,
}

impl Driver for EarlyDeliveries {
    fn elected(&mut self, replica: &mut QueueReplica, _: u64) {
        if replica.machine().expect::<QueueMachine>().has_lease() {
            // The first entry of this term ends the previous leader's lease, and starts the
            // handover.
            replica.pending.push(system(&Command::Tick));
        }
    }

    fn next_wake_ms(&self, _: &dyn MessageMachine, _: u64) -> Option<u64> {
        let period = self.held.as_ref().map(|_| self.since_ms + PERIOD_MS);
        self.handover_ms
            .map(|since_ms| since_ms + HANDOVER_MS)
            .or(period)
    }

    /// Sends the deliveries that need not wait for their commit.
    fn work(&mut self, replica: &mut QueueReplica, now_ms: u64) -> Result<bool, Error> {
        if self.must_end_handover(replica, now_ms) {
            replica.pending.push(system(&Command::EndHandover));
            return Ok(true);
        }
        let is_leaving = replica.is_leaving
            || replica.shell.core().is_transferring()
            || !replica.queue.wanted().contains(&replica.io.node);
        let has_started = self.start_preview(replica, is_leaving, now_ms)?;
        let core = replica.shell.core_mut();
        let Some(preview) = &mut replica.preview else {
            return Ok(false);
        };
        let time_ms = core.next_meta(now_ms).time_ms;
        preview.applied(core.status().applied);
        if let Some((_, asked_ms)) = self
            .confirmation
            .take_if(|(round, _)| core.is_confirmed(*round))
        {
            preview.confirm(asked_ms);
        }
        let mut deliveries = Vec::new();
        // A preview that has outgrown the budget delivers nothing, so its lease ends and it can be
        // dropped.
        let is_over_budget = self
            .held
            .as_ref()
            .is_some_and(|held| held.exceeded_limit().is_some());
        let asks = !is_over_budget
            && !is_leaving
            && preview.release(
                core.machine().expect(),
                time_ms,
                replica.outbox.stalled().is_empty(),
                &mut deliveries,
            )
            && self
                .confirmation
                .is_none_or(|(_, asked_ms)| time_ms >= asked_ms + PERIOD_MS);
        if asks {
            self.confirmation = Some((core.confirm_leadership(), time_ms));
        }
        let machine = core.machine().expect::<QueueMachine>();
        let mut lease = if is_leaving {
            preview.end_lease(machine)
        } else {
            preview.grow_lease(machine)
        };
        if now_ms.abs_diff(self.since_ms) >= PERIOD_MS {
            self.since_ms = now_ms;
            self.held
                .iter_mut()
                .for_each(|held| held.set(preview.memory()));
            if lease.is_none() && !is_leaving {
                lease = preview.shrink_lease(machine);
            }
            self.unused_periods = if preview.is_unused(machine) {
                self.unused_periods + 1
            } else {
                0
            };
            let kept_periods = if is_over_budget {
                0
            } else {
                machine.backlog() / KEPT_PERIOD_MESSAGES
            };
            if self.unused_periods > kept_periods {
                replica.preview = None;
                self.held = None;
                self.delivered = machine.base().delivered_total();
                self.unused_periods = 0;
            }
        }
        METRICS.early_deliveries.inc_by(
            deliveries
                .iter()
                .filter(|(effect, _)| effect.log_ref().is_some())
                .count() as u64,
        );
        replica.send_early(deliveries)?;
        if let Some(lease) = lease {
            replica.pending.push(system(&Command::Lease(lease)));
        }
        Ok(lease.is_some() || asks || has_started)
    }
}

impl EarlyDeliveries {
    /// Starts a preview if the lease has to change, if a publish may find a waiting consumer, or
    /// once messages were taken from a backlog twice within a period. Returns whether it did.
    fn start_preview(
        &mut self,
        replica: &mut QueueReplica,
        is_leaving: bool,
        now_ms: u64,
    ) -> Result<bool, Error> {
        let core = replica.shell.core();
        let machine = core.machine().expect::<QueueMachine>();
        if replica.preview.is_some()
            || replica.proposals.has_entry()
            || machine.base().term != replica.term
        {
            return Ok(false);
        }
        let delivered = machine.base().delivered_total();
        let is_worked_off = std::mem::replace(&mut self.delivered, delivered) != delivered
            && machine.backlog() > 0
            && now_ms.abs_diff(std::mem::replace(&mut self.since_ms, now_ms)) < PERIOD_MS;
        let speculates =
            machine.should_speculate() || (machine.may_speculate() && core.in_flight() > 0);
        let is_needed = if is_leaving {
            machine.has_lease()
        } else {
            is_worked_off || speculates
        };
        if !is_needed {
            return Ok(false);
        }
        self.since_ms = now_ms;
        self.held = replica.directory.previews().take(machine.memory());
        if self.held.is_some() {
            let mut preview = Preview::new(machine);
            for (meta, payload) in replica.shell.core_mut().unapplied()? {
                preview.open_entry(&meta, &payload);
            }
            replica.preview = Some(Box::new(preview));
        }
        Ok(replica.preview.is_some())
    }

    /// Whether the handover has to end without the sessions that have not answered: their nodes are
    /// all unreachable, or its time is up. Returns true once.
    fn must_end_handover(&mut self, replica: &QueueReplica, now_ms: u64) -> bool {
        let awaited = replica
            .machine()
            .expect::<QueueMachine>()
            .awaited_sessions();
        let Some(mut awaited) = awaited.filter(|_| !self.has_ended_handover) else {
            if let Some(since_ms) = self.handover_ms.take() {
                METRICS
                    .handover
                    .observe(Duration::from_millis(now_ms.abs_diff(since_ms)));
            }
            return false;
        };
        let since_ms = *self.handover_ms.get_or_insert(now_ms);
        let peers = replica.io.transport.peers();
        // A node that this process has not heard of yet may be up: its peer link is not open right
        // after a start.
        let is_down = |node| {
            peers
                .iter()
                .any(|(peer, state)| *peer == node && !state.is_up())
        };
        self.has_ended_handover = now_ms.abs_diff(since_ms) >= HANDOVER_MS
            || awaited.all(|session| is_down(session.node));
        self.has_ended_handover
    }
}

impl QueueReplica {
    pub(super) fn send_early(&mut self, deliveries: Vec<Early>) -> Result<(), Error> {
        for (effect, payload) in deliveries {
            match payload {
                Some(payload) => self.outbox.add_speculative(effect, self.term, payload),
                None => self.effect(effect)?,
            }
        }
        Ok(())
    }

    /// Before a leader transfer: puts all early deliveries and the end of the lease into the log,
    /// so that the next leader neither repeats nor marks a message.
    pub(super) fn end_early_deliveries(&mut self, now_ms: u64) -> Result<(), Error> {
        self.is_leaving = true;
        self.propose_and_perform(now_ms)?;
        self.is_leaving = false;
        if self.preview.is_some() {
            self.propose_now(now_ms);
        }
        Ok(())
    }
}
