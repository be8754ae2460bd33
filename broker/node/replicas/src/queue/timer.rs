//! The timer of a queue's actor. It fires when the state machine has something due, or when the
//! actor has to check on something that it sent. Without either, no timer runs.

use std::time::Duration;

use actix::prelude::*;
use warren_directory::clock::own_ms;

use super::schedule::{NextWake, WakeSchedule};

/// A running timer is not re-armed if it would fire at most this long after the new deadline.
const SLACK_MS: u64 = 1;
/// The longest delay of the timer. The node's clock can run 1 % faster than the timer's, so a long
/// timer would fire seconds late. If the entry for an `x-expires` deadline were that late, the
/// delay would be taken for a freeze of the leader.
const DELAY_MAX_MS: u64 = 60_000;

/// The timer for a queue actor's next deadline.
#[derive(Default)]
pub(super) struct QueueTimer {
    running: Option<RunningTimer>,
    schedule: WakeSchedule,
}

#[derive(Clone, Copy)]
struct RunningTimer {
    handle: SpawnHandle,
    /// The time that the timer was armed for.
    due_ms: u64,
}

impl QueueTimer {
    /// Starts or changes the timer so that it calls `on_timer` at the first of the times in
    /// `next_wake`. It can fire too early. `on_timer` must call [`QueueTimer::on_fired`].
    pub(super) fn arm<A: Actor<Context = Context<A>>>(
        &mut self,
        ctx: &mut Context<A>,
        next_wake: NextWake,
        on_timer: impl FnOnce(&mut A, &mut Context<A>) + 'static,
    ) {
        let Some(due_ms) = self.time_to_arm_ms(next_wake) else {
            return;
        };
        if let Some(running) = self.running {
            ctx.cancel_future(running.handle);
        }

        let delay_ms = due_ms.saturating_sub(own_ms()).clamp(1, DELAY_MAX_MS);
        let handle = ctx.run_later(Duration::from_millis(delay_ms), on_timer);
        self.running = Some(RunningTimer { handle, due_ms });
    }

    /// Records the machine's deadline, and returns the time that the timer has to be armed for.
    /// Returns `None` if nothing is due, or if the running timer fires early enough.
    pub(super) fn time_to_arm_ms(&mut self, next_wake: NextWake) -> Option<u64> {
        let due_ms = self.schedule.update(next_wake)?;
        match self.running {
            Some(running) if running.due_ms <= due_ms.saturating_add(SLACK_MS) => None,
            _ => Some(due_ms),
        }
    }

    /// Records that the timer has fired. Returns whether the machine's deadline has passed, so that
    /// the caller must request a log entry for it.
    pub(super) fn on_fired(&mut self, now_ms: u64) -> bool {
        self.running = None;
        self.schedule.needs_entry(now_ms)
    }

    /// Stops the timer, and forgets the machine's deadline.
    pub(super) fn stop<A: Actor<Context = Context<A>>>(&mut self, ctx: &mut Context<A>) {
        if let Some(running) = self.running {
            ctx.cancel_future(running.handle);
        }
        *self = Self::default();
    }
}
