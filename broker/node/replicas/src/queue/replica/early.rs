//! The leader's side of early deliveries: when it keeps a [`Preview`], how it sizes its lease, and when it ends a
//! handover.
//!
//! A preview doubles the leader's index of the queue, so it exists only while a backlog is being worked off quickly or
//! a classic queue's consumers keep up with its publishers, and only if the node's budget for previews has room for it.

use std::time::Duration;

use warren_cluster::group::{Error, Role};
use warren_directory::budget::HeldMemory;
use warren_directory::metrics::METRICS;
use warren_machines::queue::machine::{Early, Effect, Preview};
use warren_proto::record::{Command, system};

use super::QueueReplica;

/// The lease follows the demand of this period. A worker that needs longer for a message does not notice a commit.
const PERIOD_MS: u64 = 1_000;
/// An unused preview is kept for one period more for each this many ready messages, which a new one would have to copy.
const KEPT_PERIOD_MESSAGES: u64 = 100_000;
/// The longest time for which a handover waits for sessions on nodes that are reachable.
const HANDOVER_MS: u64 = 5_000;

#[derive(Default)]
pub(super) struct EarlyDeliveries {
    pub(super) preview: Option<Box<Preview>>,
    /// The preview's part of the node's budget.
    held: Option<HeldMemory>,
    /// With a preview, when its period began; without, when messages were last taken from a backlog.
    since_ms: u64,
    /// The committed machine's `delivered_total` at the last look.
    delivered: u64,
    unused_periods: u64,
    /// The round of confirmation that the preview waits for, and the group's time when it began.
    confirmation: Option<(u64, u64)>,
    /// Whether a leader transfer is about to begin.
    is_leaving: bool,
    /// When this leader found a handover that it has not ended yet.
    handover_ms: Option<u64>,
    /// Whether this leader has proposed the end of the handover. A term has only one.
    has_ended_handover: bool,
}

impl EarlyDeliveries {
    /// See [`Preview::was_sent`].
    #[inline]
    pub(super) fn was_sent(&mut self, effect: &Effect) -> bool {
        self.preview.as_mut().is_some_and(|preview| preview.was_sent(effect))
    }

    /// When [`QueueReplica::deliver_early`] has to be called even if nothing happens.
    pub(super) fn next_check_ms(&self) -> Option<u64> {
        let period = self.preview.as_ref().map(|_| self.since_ms + PERIOD_MS);
        self.handover_ms.map(|since_ms| since_ms + HANDOVER_MS).or(period)
    }

    /// Approximate memory use in bytes.
    pub(super) fn memory(&self) -> usize {
        self.preview.as_ref().map_or(0, |preview| preview.memory())
    }
}

impl QueueReplica {
    /// Sends the deliveries that need not wait for their commit. Returns whether there is something new to propose or to
    /// poll. All effects of the applied entries must have been performed.
    pub(super) fn deliver_early(&mut self, now_ms: u64) -> Result<bool, Error> {
        if self.role != Role::Leader {
            return Ok(false);
        }
        if self.must_end_handover(now_ms) {
            self.pending.push(system(&Command::EndHandover));
            return Ok(true);
        }
        let is_leaving = self.early.is_leaving
            || self.shell.core().is_transferring()
            || !self.queue.wanted().contains(&self.io.node);
        let has_started = self.start_preview(is_leaving, now_ms)?;
        let (early, core) = (&mut self.early, self.shell.core_mut());
        let Some(preview) = &mut early.preview else {
            return Ok(false);
        };
        let time_ms = core.next_meta(now_ms).time_ms;
        preview.applied(core.status().applied);
        if let Some((_, asked_ms)) = early.confirmation.take_if(|(round, _)| core.is_confirmed(*round)) {
            preview.confirm(asked_ms);
        }
        let mut deliveries = Vec::new();
        // A preview that has outgrown the budget delivers nothing, so its lease ends and it can be dropped.
        let is_over_budget = early.held.as_ref().is_some_and(|held| held.exceeded_limit().is_some());
        let asks = !is_over_budget
            && !is_leaving
            && preview.release(core.machine(), time_ms, self.outbox.stalled().is_empty(), &mut deliveries)
            && early.confirmation.is_none_or(|(_, asked_ms)| time_ms >= asked_ms + PERIOD_MS);
        if asks {
            early.confirmation = Some((core.confirm_leadership(), time_ms));
        }
        let machine = core.machine();
        let mut lease = if is_leaving { preview.end_lease(machine) } else { preview.grow_lease(machine) };
        if now_ms.abs_diff(early.since_ms) >= PERIOD_MS {
            early.since_ms = now_ms;
            early.held.iter_mut().for_each(|held| held.set(preview.memory()));
            if lease.is_none() && !is_leaving {
                lease = preview.shrink_lease(machine);
            }
            early.unused_periods = if preview.is_unused(machine) { early.unused_periods + 1 } else { 0 };
            let kept_periods = if is_over_budget { 0 } else { machine.ready_len() / KEPT_PERIOD_MESSAGES };
            if early.unused_periods > kept_periods {
                (early.preview, early.held) = (None, None);
                (early.delivered, early.unused_periods) = (machine.delivered_total(), 0);
            }
        }
        METRICS
            .early_deliveries
            .inc_by(deliveries.iter().filter(|(effect, _)| effect.log_ref().is_some()).count() as u64);
        self.send_early(deliveries)?;
        if let Some(lease) = lease {
            self.pending.push(system(&Command::Lease(lease)));
        }
        Ok(lease.is_some() || asks || has_started)
    }

    pub(super) fn send_early(&mut self, deliveries: Vec<Early>) -> Result<(), Error> {
        for (effect, payload) in deliveries {
            match payload {
                Some(payload) => self.outbox.add_speculative(effect, self.term, payload),
                None => self.effect(effect)?,
            }
        }
        Ok(())
    }

    /// Before a leader transfer: puts all early deliveries and the end of the lease into the log, so that the next leader
    /// neither repeats nor marks a message.
    pub(super) fn end_early_deliveries(&mut self, now_ms: u64) -> Result<(), Error> {
        self.early.is_leaving = true;
        self.propose_and_perform(now_ms)?;
        self.early.is_leaving = false;
        if self.early.preview.is_some() {
            self.propose_now(now_ms);
        }
        Ok(())
    }

    /// Starts a preview if the lease has to change, if a publish may find a waiting consumer, or once messages were taken
    /// from a backlog twice within a period. Returns whether it did.
    fn start_preview(&mut self, is_leaving: bool, now_ms: u64) -> Result<bool, Error> {
        let (early, core) = (&mut self.early, self.shell.core());
        let machine = core.machine();
        if early.preview.is_some() || self.proposals.has_entry() || machine.term() != self.term {
            return Ok(false);
        }
        let delivered = machine.delivered_total();
        let is_worked_off = std::mem::replace(&mut early.delivered, delivered) != delivered
            && machine.has_waiting_messages()
            && now_ms.abs_diff(std::mem::replace(&mut early.since_ms, now_ms)) < PERIOD_MS;
        let speculates = machine.should_speculate() || (machine.may_speculate() && core.in_flight() > 0);
        let is_needed = if is_leaving { machine.has_lease() } else { is_worked_off || speculates };
        if !is_needed {
            return Ok(false);
        }
        early.since_ms = now_ms;
        early.held = self.directory.previews().take(machine.memory());
        if early.held.is_some() {
            let mut preview = Preview::new(machine);
            for (meta, payload) in self.shell.core_mut().unapplied()? {
                preview.open_entry(&meta, &payload);
            }
            early.preview = Some(Box::new(preview));
        }
        Ok(early.preview.is_some())
    }

    /// Whether the handover has to end without the sessions that have not answered: their nodes are all unreachable, or
    /// its time is up. Returns true once.
    fn must_end_handover(&mut self, now_ms: u64) -> bool {
        let awaited = self.shell.core().machine().awaited_sessions();
        let Some(mut awaited) = awaited.filter(|_| !self.early.has_ended_handover) else {
            if let Some(since_ms) = self.early.handover_ms.take() {
                METRICS.handover.observe(Duration::from_millis(now_ms.abs_diff(since_ms)));
            }
            return false;
        };
        let since_ms = *self.early.handover_ms.get_or_insert(now_ms);
        let peers = self.io.transport.peers();
        // A node that this process has not heard of yet may be up: its peer link is not open right after a start.
        let is_down = |node| peers.iter().any(|(peer, state)| *peer == node && !state.is_up());
        self.early.has_ended_handover =
            now_ms.abs_diff(since_ms) >= HANDOVER_MS || awaited.all(|session| is_down(session.node));
        self.early.has_ended_handover
    }

    /// Asks the sessions that a handover waits for again, because a peer link may have lost the question.
    pub(super) fn repeat_handover(&mut self) -> Result<(), Error> {
        let mut effects = Vec::new();
        self.shell.core().machine().repeat_handover(&mut effects);
        effects.into_iter().try_for_each(|effect| self.effect(effect))
    }
}
