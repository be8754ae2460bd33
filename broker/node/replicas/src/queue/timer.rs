//! The timer of a queue's actor. It fires when the state machine has something due, or when the
//! actor has to check on something that it sent. Without either, no timer runs.

use std::time::Duration;

use actix::prelude::*;
use warren_directory::clock::node_time_ms;

use super::schedule::{NextWake, WakeSchedule};

/// A running timer is not re-armed if it would fire at most this long after the new deadline.
const REARM_TOLERANCE_MS: u64 = 1;
/// The longest delay of the timer. The node's clock can run 1 % faster than the timer's, so a long
/// timer would fire seconds late. The state machine would mistake such a late entry for an
/// `x-expires` deadline as a sign that the leader was frozen.
const TIMER_DELAY_MS_MAX: u64 = 60_000;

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
    fires_at_ms: u64,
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
        let Some(fires_at_ms) = self.update_and_get_rearm_time_ms(next_wake) else {
            return;
        };
        if let Some(running) = self.running {
            ctx.cancel_future(running.handle);
        }

        let delay_ms = fires_at_ms
            .saturating_sub(node_time_ms())
            .clamp(1, TIMER_DELAY_MS_MAX);
        let handle = ctx.run_later(Duration::from_millis(delay_ms), on_timer);
        self.running = Some(RunningTimer {
            handle,
            fires_at_ms,
        });
    }

    /// Records the machine's deadline, and returns the time that the timer has to be armed for.
    /// Returns `None` if nothing is due, or if the running timer fires early enough.
    pub(super) fn update_and_get_rearm_time_ms(&mut self, next_wake: NextWake) -> Option<u64> {
        let due_ms = self.schedule.update(next_wake)?;
        match self.running {
            Some(running) if running.fires_at_ms <= due_ms.saturating_add(REARM_TOLERANCE_MS) => {
                None
            }
            _ => Some(due_ms),
        }
    }

    /// Records that the timer has fired. Returns whether the machine's deadline has passed, so that
    /// the caller must request a log entry for it.
    pub(super) fn on_fired(&mut self, now_ms: u64) -> bool {
        self.running = None;
        self.schedule.request_entry_if_due(now_ms)
    }

    /// Stops the timer, and clears the recorded deadline of the state machine.
    pub(super) fn stop<A: Actor<Context = Context<A>>>(&mut self, ctx: &mut Context<A>) {
        if let Some(running) = self.running {
            ctx.cancel_future(running.handle);
        }
        *self = Self::default();
    }
}
