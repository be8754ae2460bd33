//! The timer of a queue's actor. It fires when the state machine has something due, or when the actor has to check on
//! something that it sent. Without either, no timer runs.

use std::time::Duration;

use actix::prelude::*;

use crate::clock::now_ms;

/// After an entry was requested for a deadline, no other is requested for the same deadline within this time, because
/// the first is still on its way.
const REQUEST_INTERVAL_MS: u64 = 1_000;
/// A running timer that fires at most this much too late is kept.
const SLACK_MS: u64 = 1;

/// The next deadline of a queue's state machine. Times are in milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deadline {
    /// The deadline by the clock of the leaders, which determines the time of log entries.
    pub deadline_ms: u64,
    /// The same moment by this node's clock.
    pub at_ms: u64,
}

/// The timer for a queue actor's next deadline.
#[derive(Default)]
pub(super) struct QueueTimer {
    timer: Option<(SpawnHandle, u64)>,
    /// The next deadline of the state machine.
    due: Option<Deadline>,
    /// The last deadline for which an entry was requested, and when that was.
    requested: Option<(u64, u64)>,
}

impl QueueTimer {
    /// Starts or changes the timer so that it calls `on_timer` at the machine's deadline `due` or at `check_ms`,
    /// whichever is first. It can fire too early.
    pub(super) fn arm<A>(
        &mut self,
        ctx: &mut Context<A>,
        due: Option<Deadline>,
        check_ms: Option<u64>,
        on_timer: impl FnOnce(&mut A, &mut Context<A>) + 'static,
    ) where
        A: Actor<Context = Context<A>> + HasTimer,
    {
        self.due = due;
        let entry = due.map(|due| match self.requested {
            Some((requested, at_ms)) if requested == due.deadline_ms => (at_ms + REQUEST_INTERVAL_MS).max(due.at_ms),
            _ => due.at_ms,
        });
        let Some(due_ms) = entry.into_iter().chain(check_ms).min() else {
            return;
        };
        if let Some((timer, armed_ms)) = self.timer {
            if armed_ms <= due_ms.saturating_add(SLACK_MS) {
                return;
            }
            ctx.cancel_future(timer);
        }
        let delay = Duration::from_millis(due_ms.saturating_sub(now_ms()).max(1));
        let timer = ctx.run_later(delay, |actor: &mut A, ctx| {
            actor.queue_timer().timer = None;
            on_timer(actor, ctx);
        });
        self.timer = Some((timer, due_ms));
    }

    /// Whether the machine's deadline has passed and an entry has to be requested for it. Counts as requested if so.
    pub(super) fn needs_entry(&mut self, now_ms: u64) -> bool {
        let Some(due) = self.due.filter(|due| due.at_ms <= now_ms) else {
            return false;
        };
        let deadline = due.deadline_ms;
        let requested = self
            .requested
            .is_some_and(|(requested, at_ms)| requested == deadline && now_ms < at_ms + REQUEST_INTERVAL_MS);
        if !requested {
            self.requested = Some((deadline, now_ms));
        }
        !requested
    }

    /// Stops the timer.
    pub(super) fn stop<A: Actor<Context = Context<A>>>(&mut self, ctx: &mut Context<A>) {
        if let Some((timer, _)) = self.timer.take() {
            ctx.cancel_future(timer);
        }
        *self = Self::default();
    }
}

/// An actor that has a [`QueueTimer`].
pub(super) trait HasTimer {
    fn queue_timer(&mut self) -> &mut QueueTimer;
}
