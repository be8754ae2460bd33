//! The actor around the [`Sweep`], the background task that looks after dormant replicas. It
//! provides the sweep's thread, mailbox, timer and clock.

use std::time::Duration;

use actix::prelude::*;
use warren_directory::clock::node_time_ms;

use super::Sweep;
use crate::queue::handle::SweepEvent;

/// The capacity of the sweep's mailbox. If it is full, log digests from peers are dropped, and are
/// sent again later.
pub(in crate::replicas) const MAILBOX_CAPACITY: usize = 4_096;
/// The longest delay of the timer, because the node's clock may be corrected meanwhile.
const TIMER_DELAY_MS_MAX: u64 = 10_000;

/// Passes events to the [`Sweep`], and takes its steps when they are due.
pub(in crate::replicas) struct SweepActor {
    sweep: Sweep,
    timer: Option<StepTimer>,
}

/// The timer for the sweep's next step.
#[derive(Clone, Copy)]
struct StepTimer {
    handle: SpawnHandle,
    deadline_ms: u64,
}

impl SweepActor {
    pub(in crate::replicas) fn new(sweep: Sweep) -> Self {
        Self { sweep, timer: None }
    }

    /// Runs the sweep's next step if it is due, and sets the timer for the one after it. This is
    /// called after each event too, so steps run even if the mailbox never empties.
    fn step_if_due(&mut self, ctx: &mut Context<Self>) {
        let next_step_ms = self.sweep.next_step_at_ms(node_time_ms());
        if next_step_ms.is_some_and(|due_ms| due_ms <= node_time_ms()) {
            self.sweep.step(node_time_ms);
        }
        self.set_timer(ctx);
    }

    /// Sets the timer for the sweep's next step, unless it fires early enough already.
    fn set_timer(&mut self, ctx: &mut Context<Self>) {
        let now_ms = node_time_ms();
        let Some(next_step_ms) = self.sweep.next_step_at_ms(now_ms) else {
            return;
        };
        let deadline_ms = next_step_ms.min(now_ms + TIMER_DELAY_MS_MAX);
        if let Some(timer) = self.timer {
            if timer.deadline_ms <= deadline_ms {
                return;
            }
            ctx.cancel_future(timer.handle);
        }

        let delay = Duration::from_millis(deadline_ms.saturating_sub(now_ms));
        let handle = ctx.run_later(delay, |actor, ctx| {
            actor.timer = None;
            actor.step_if_due(ctx);
        });
        self.timer = Some(StepTimer {
            handle,
            deadline_ms,
        });
    }
}

impl Actor for SweepActor {
    type Context = Context<Self>;
}

impl Handler<SweepEvent> for SweepActor {
    type Result = ();

    fn handle(&mut self, event: SweepEvent, ctx: &mut Self::Context) {
        self.sweep.handle(event, node_time_ms());
        self.step_if_due(ctx);
    }
}
