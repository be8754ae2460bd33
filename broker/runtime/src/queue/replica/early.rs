//! The leader's side of early deliveries: when it keeps a [`Preview`], how it sizes its lease, and when it ends a
//! handover.
//!
//! A preview doubles the leader's index of the queue, so it exists only while a backlog is being worked off quickly,
//! and only if the node's budget for previews has room for it.

use std::time::Duration;

use warren_cluster::group::{Error, Role};
use warren_core::queue::machine::{Effect, Preview};
use warren_proto::record::Command;

use super::QueueReplica;
use crate::budget::HeldMemory;
use crate::metrics::METRICS;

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
    /// Sends the deliveries that need not wait for their commit. Returns a system command to propose, if one is due. All
    /// effects of the applied entries must have been performed.
    pub(super) fn deliver_early(&mut self, now_ms: u64) -> Result<Option<Command<'static>>, Error> {
        if self.role != Role::Leader {
            return Ok(None);
        }
        if self.must_end_handover(now_ms) {
            return Ok(Some(Command::EndHandover));
        }
        self.start_preview(now_ms)?;
        let early = &mut self.early;
        let Some(preview) = &mut early.preview else {
            return Ok(None);
        };
        let time_ms = self.shell.core_mut().next_meta(now_ms).time_ms;
        let machine = self.shell.core().machine();
        let mut deliveries = Vec::new();
        // A preview that has outgrown the budget delivers nothing, so its lease ends and it can be dropped.
        let is_over_budget = early.held.as_ref().is_some_and(|held| held.exceeded_limit().is_some());
        if !is_over_budget {
            preview.release(machine, time_ms, &mut deliveries);
        }
        let mut lease = preview.grow_lease(machine);
        if now_ms.abs_diff(early.since_ms) >= PERIOD_MS {
            early.since_ms = now_ms;
            early.held.iter_mut().for_each(|held| held.set(preview.memory()));
            lease = lease.or_else(|| preview.shrink_lease(machine));
            early.unused_periods = if preview.is_unused(machine) { early.unused_periods + 1 } else { 0 };
            let kept_periods = if is_over_budget { 0 } else { machine.ready_len() / KEPT_PERIOD_MESSAGES };
            if early.unused_periods > kept_periods {
                (early.preview, early.held) = (None, None);
                (early.delivered, early.unused_periods) = (machine.delivered_total(), 0);
            }
        }
        for delivery in deliveries {
            if delivery.log_ref().is_some() {
                METRICS.early_deliveries.inc();
            }
            self.effect(delivery)?;
        }
        Ok(lease.map(Command::Lease))
    }

    /// Starts a preview once messages were taken from a backlog twice within a period.
    fn start_preview(&mut self, now_ms: u64) -> Result<(), Error> {
        let (early, machine) = (&mut self.early, self.shell.core().machine());
        if early.preview.is_some() || self.proposals.has_entry() || machine.term() != self.term {
            return Ok(());
        }
        let delivered = machine.delivered_total();
        if std::mem::replace(&mut early.delivered, delivered) == delivered || !machine.has_waiting_messages() {
            return Ok(());
        }
        if now_ms.abs_diff(std::mem::replace(&mut early.since_ms, now_ms)) >= PERIOD_MS {
            return Ok(());
        }
        early.held = self.directory.previews().take(machine.memory());
        if early.held.is_some() {
            let mut preview = Preview::new(machine);
            for (meta, payload) in self.shell.core_mut().unapplied()? {
                preview.open_entry(&meta, &payload);
            }
            early.preview = Some(Box::new(preview));
        }
        Ok(())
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
