//! The timer of a queue's actor. It fires when the state machine has something due, or when the
//! actor has to check on something that it sent. Without either, no timer runs.

use std::time::Duration;

use actix::prelude::*;
use warren_directory::clock::own_ms;

use super::schedule::{Deadline, WakeSchedule};

/// A running timer is not re-armed if it would fire at most this long after the new deadline.
const SLACK_MS: u64 = 1;
/// The longest delay. The node's clock can run 1 % faster than the timer's, and an entry for
/// `x-expires` that is seconds late counts as a freeze.
const DELAY_MAX_MS: u64 = 60_000;

/// The timer for a queue actor's next deadline.
#[derive(Default)]
pub(super) struct QueueTimer {
    timer: Option<(SpawnHandle, u64)>,
    schedule: WakeSchedule,
}

impl QueueTimer {
    /// Starts or changes the timer so that it calls `on_timer` at the machine's deadline `due` or
    /// at `check_ms`, whichever is first. It can fire too early. `on_timer` must call
    /// [`QueueTimer::fired`].
    pub(super) fn arm<A: Actor<Context = Context<A>>>(
        &mut self,
        ctx: &mut Context<A>,
        due: Option<Deadline>,
        check_ms: Option<u64>,
        on_timer: impl FnOnce(&mut A, &mut Context<A>) + 'static,
    ) {
        let Some(due_ms) = self.missed_ms(due, check_ms) else {
            return;
        };
        if let Some((timer, _)) = self.timer {
            ctx.cancel_future(timer);
        }
        let delay = Duration::from_millis(due_ms.saturating_sub(own_ms()).clamp(1, DELAY_MAX_MS));
        self.timer = Some((ctx.run_later(delay, on_timer), due_ms));
    }

    /// Records the machine's deadline `due`. Returns the time that the timer has to be armed for,
    /// unless it fires by then.
    pub(super) fn missed_ms(
        &mut self,
        due: Option<Deadline>,
        check_ms: Option<u64>,
    ) -> Option<u64> {
        let is_missed = |due_ms: &u64| {
            self.timer
                .is_none_or(|(_, armed_ms)| armed_ms > due_ms.saturating_add(SLACK_MS))
        };
        self.schedule.update(due, check_ms).filter(is_missed)
    }

    /// Returns whether the machine's deadline has passed and a log entry must be requested for it.
    /// If so, records the request.
    pub(super) fn fired(&mut self, now_ms: u64) -> bool {
        self.timer = None;
        self.schedule.needs_entry(now_ms)
    }

    /// Stops the timer.
    pub(super) fn stop<A: Actor<Context = Context<A>>>(&mut self, ctx: &mut Context<A>) {
        if let Some((timer, _)) = self.timer.take() {
            ctx.cancel_future(timer);
        }
        *self = Self::default();
    }
}
