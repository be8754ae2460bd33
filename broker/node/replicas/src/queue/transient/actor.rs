//! The actor around a [`TransientQueue`]: its mailbox, timer and clock.

use std::sync::Arc;

use actix::prelude::*;
use bytes::Bytes;
use warren_cluster::group::panic_if_injected;
use warren_directory::clock::own_ms;
use warren_directory::contain::contain;
use warren_directory::directory::Inbound;
use warren_directory::fairness::ActorTurn;
use warren_directory::mailbox::start_registered;
use warren_machines::metadata::Queue;

use super::TransientQueue;
use crate::queue::timer::QueueTimer;

/// The actor around a transient queue's core.
pub struct TransientActor {
    core: TransientQueue,
    timer: QueueTimer,
    turn: ActorTurn,
    /// For tests: the queue panics on a batch that contains these bytes.
    panics_on: Option<Bytes>,
}

impl TransientActor {
    /// Starts the actor of an empty queue on `arbiter`. `register` receives its address before it
    /// starts.
    pub fn start(
        arbiter: &ArbiterHandle,
        queue: Arc<Queue>,
        open: impl FnOnce(Arc<Queue>, u64) -> TransientQueue + Send + 'static,
        panics_on: Option<Bytes>,
        register: impl FnOnce(Addr<Self>),
    ) {
        let (capacity, turn) = crate::queue::allowance(&queue);
        start_registered(arbiter, capacity, register, move |_| Self {
            core: open(queue, own_ms()),
            timer: QueueTimer::default(),
            turn,
            panics_on,
        });
    }

    /// Calls `act` with the current time. A panic in `act` stops only this queue.
    fn contained(
        &mut self,
        ctx: &mut Context<Self>,
        act: impl FnOnce(&mut Self, &mut Context<Self>, u64),
    ) {
        let began_ms = own_ms();
        if let Err(panic) = contain(|| act(self, ctx, began_ms)) {
            self.core.crashed(&panic);
            ctx.stop();
        }
        if ctx.state().alive() {
            self.turn.handled(ctx, began_ms, own_ms());
        }
    }

    fn arm(&mut self, ctx: &mut Context<Self>, now: u64) {
        let (due, next_check_ms) = self.core.next_wake(now);
        self.timer.arm(ctx, due, next_check_ms, |actor, ctx| {
            actor.contained(ctx, |actor, ctx, now| {
                let is_due = actor.timer.fired(now);
                actor.core.wake(is_due, now);
                actor.arm(ctx, now);
            });
        });
    }
}

impl Actor for TransientActor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        self.contained(ctx, |actor, ctx, now| {
            actor.core.begin(now);
            // Even an unused queue can have a deadline: its expiry.
            actor.arm(ctx, now);
        });
    }
}

impl Handler<Inbound> for TransientActor {
    type Result = ();

    fn handle(&mut self, message: Inbound, ctx: &mut Self::Context) {
        self.contained(ctx, |actor, ctx, now| {
            if let Inbound::Batch { bytes, .. } = &message {
                panic_if_injected(actor.panics_on.as_deref(), bytes);
            }
            let ends = matches!(message, Inbound::Stop { .. });
            actor.core.handle(message, now);
            if ends {
                ctx.stop();
            } else {
                actor.arm(ctx, now);
            }
        });
    }
}
