//! The actor around a [`TransientQueue`]: its mailbox, timer and clock.

use std::sync::Arc;

use actix::prelude::*;
use bytes::Bytes;
use warren_cluster::group::panic_if_injected;
use warren_directory::clock::node_time_ms;
use warren_directory::contain::catch_panic;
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
    /// Limits how long the actor runs before it yields its thread.
    time_slice: ActorTurn,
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
        let capacity = crate::queue::mailbox_capacity(&queue);
        let time_slice = crate::queue::actor_time_slice(&queue);
        start_registered(arbiter, capacity, register, move |_| Self {
            core: open(queue, node_time_ms()),
            timer: QueueTimer::default(),
            time_slice,
            panics_on,
        });
    }

    /// Calls `step` with the current time. A panic in `step` stops only this queue, and deletes it.
    fn run_step(
        &mut self,
        ctx: &mut Context<Self>,
        step: impl FnOnce(&mut Self, &mut Context<Self>, u64),
    ) {
        let began_ms = node_time_ms();
        if let Err(panic) = catch_panic(|| step(self, ctx, began_ms)) {
            self.core.delete_after_crash(&panic);
            ctx.stop();
        }
        if ctx.state().alive() {
            self.time_slice
                .yield_if_overdue(ctx, began_ms, node_time_ms());
        }
    }

    /// Sets the timer for the queue's next deadline or other work.
    fn set_timer(&mut self, ctx: &mut Context<Self>, now_ms: u64) {
        let next_wake = self.core.next_wake(now_ms);
        self.timer.arm(ctx, next_wake, |actor, ctx| {
            actor.run_step(ctx, Self::on_timer);
        });
    }

    fn on_timer(&mut self, ctx: &mut Context<Self>, now_ms: u64) {
        let needs_entry = self.timer.on_fired(now_ms);
        self.core.on_timer(needs_entry, now_ms);
        self.set_timer(ctx, now_ms);
    }
}

impl Actor for TransientActor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        self.run_step(ctx, |actor, ctx, now_ms| {
            actor.core.start(now_ms);
            // Even an unused queue can have a deadline: its expiry.
            actor.set_timer(ctx, now_ms);
        });
    }
}

impl Handler<Inbound> for TransientActor {
    type Result = ();

    fn handle(&mut self, message: Inbound, ctx: &mut Self::Context) {
        self.run_step(ctx, |actor, ctx, now_ms| {
            if let Inbound::Batch { bytes, .. } = &message {
                panic_if_injected(actor.panics_on.as_deref(), bytes);
            }
            let is_last = matches!(message, Inbound::Stop { .. });
            actor.core.handle(message, now_ms);
            if is_last {
                ctx.stop();
            } else {
                actor.set_timer(ctx, now_ms);
            }
        });
    }
}
