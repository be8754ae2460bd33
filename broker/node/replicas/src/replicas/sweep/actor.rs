//! The actor around the [`Sweep`], the background task that looks after dormant replicas. It
//! provides the sweep's thread, mailbox, timer and clock.

use std::time::Duration;

use actix::prelude::*;
use warren_directory::clock::own_ms;

use super::Sweep;
use crate::queue::handle::SweepEvent;

/// The capacity of the sweep's mailbox. If it is full, log digests from peers are dropped, and are
/// sent again later.
pub(in crate::replicas) const MAILBOX_CAPACITY: usize = 4_096;
/// The longest delay of the timer, because the node's clock may be corrected meanwhile.
const DELAY_MAX_MS: u64 = 10_000;

/// Passes events to the [`Sweep`], and takes its steps when they are due.
pub(in crate::replicas) struct SweepActor {
    sweep: Sweep,
    timer: Option<Timer>,
}

/// The timer for the sweep's next step.
#[derive(Clone, Copy)]
struct Timer {
    handle: SpawnHandle,
    due_ms: u64,
}

impl SweepActor {
    pub(in crate::replicas) fn new(sweep: Sweep) -> Self {
        Self { sweep, timer: None }
    }

    /// Runs the sweep's next step if it is due, and sets the timer for the one after it. This is
    /// called after each event too, so steps run even if the mailbox never empties.
    fn advance(&mut self, ctx: &mut Context<Self>) {
        let next_step_ms = self.sweep.next_step_ms(own_ms());
        if next_step_ms.is_some_and(|due_ms| due_ms <= own_ms()) {
            self.sweep.step(own_ms);
        }
        self.set_timer(ctx);
    }

    /// Sets the timer for the sweep's next step, unless it fires early enough already.
    fn set_timer(&mut self, ctx: &mut Context<Self>) {
        let now_ms = own_ms();
        let Some(next_step_ms) = self.sweep.next_step_ms(now_ms) else {
            return;
        };
        let due_ms = next_step_ms.min(now_ms + DELAY_MAX_MS);
        if let Some(timer) = self.timer {
            if timer.due_ms <= due_ms {
                return;
            }
            ctx.cancel_future(timer.handle);
        }

        let delay = Duration::from_millis(due_ms.saturating_sub(now_ms));
        let handle = ctx.run_later(delay, |actor, ctx| {
            actor.timer = None;
            actor.advance(ctx);
        });
        self.timer = Some(Timer { handle, due_ms });
    }
}

impl Actor for SweepActor {
    type Context = Context<Self>;
}

impl Handler<SweepEvent> for SweepActor {
    type Result = ();

    fn handle(&mut self, event: SweepEvent, ctx: &mut Self::Context) {
        self.sweep.handle(event, own_ms());
        self.advance(ctx);
    }
}
