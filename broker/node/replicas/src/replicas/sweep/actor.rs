//! The actor around the [`Sweep`]: its thread, mailbox, timer and clock.

use std::time::Duration;

use actix::prelude::*;
use warren_directory::clock::own_ms;

use super::Sweep;
use crate::queue::handle::SweepEvent;

/// The capacity of the mailbox. Peers' digests beyond it are dropped, and sent again.
pub(in crate::replicas) const MAILBOX: usize = 4_096;
/// The longest delay of the timer, because the node's clock may be corrected meanwhile.
const DELAY_MAX_MS: u64 = 10_000;

pub(in crate::replicas) struct SweepActor {
    sweep: Sweep,
    /// The timer, and when it fires.
    timer: Option<(SpawnHandle, u64)>,
}

impl SweepActor {
    pub(in crate::replicas) fn new(sweep: Sweep) -> Self {
        Self { sweep, timer: None }
    }

    /// Takes a step if one is due, even while the mailbox never empties, and sets the timer for the
    /// next.
    fn advance(&mut self, ctx: &mut Context<Self>) {
        if self
            .sweep
            .next_step_ms(own_ms())
            .is_some_and(|due_ms| due_ms <= own_ms())
        {
            self.sweep.step(own_ms);
        }
        let now = own_ms();
        let Some(due_ms) = self
            .sweep
            .next_step_ms(now)
            .map(|due_ms| due_ms.min(now + DELAY_MAX_MS))
        else {
            return;
        };
        if self.timer.is_none_or(|(_, armed_ms)| due_ms < armed_ms) {
            self.timer
                .take()
                .into_iter()
                .for_each(|(timer, _)| _ = ctx.cancel_future(timer));
            let timer = ctx.run_later(
                Duration::from_millis(due_ms.saturating_sub(now)),
                |actor, ctx| {
                    actor.timer = None;
                    actor.advance(ctx);
                },
            );
            self.timer = Some((timer, due_ms));
        }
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
