//! The actor around a [`SupervisedReplica`]: its mailbox, timers and clock.

use std::time::Duration;

use actix::dev::channel;
use actix::prelude::*;
use tokio::sync::Semaphore;
use warren_cluster::group::Error;
use warren_directory::clock::now_ms;
use warren_directory::directory::Inbound;
use warren_directory::fairness::{FilterTurn, Turn};
use warren_directory::fatal;

use super::supervisor::SupervisedReplica;
use super::timer::{HasTimer, QueueTimer};

/// The length of a Raft tick.
const TICK: Duration = Duration::from_millis(100);

/// Replicas are opened on threads of their own, so many at a time that a deep backlog does not keep the others waiting.
static OPENING: Semaphore = Semaphore::const_new(4);

/// The actor that runs one replica of a durable queue.
pub struct QueueActor {
    replica: SupervisedReplica,
    ticking: Option<SpawnHandle>,
    timer: QueueTimer,
    turn: Turn,
    /// The actor waits for a [`FilterTurn`], has one, or rests after one.
    is_filtering: bool,
}

impl QueueActor {
    /// Starts the actor of a replica on `arbiter`.
    pub fn start(arbiter: &ArbiterHandle, mut replica: SupervisedReplica) -> Addr<Self> {
        let (capacity, turn) = super::allowance(replica.queue());
        let (sender, receiver) = channel::channel(capacity);
        arbiter.spawn(async move {
            let is_unopened = replica.is_unopened();
            let begin = move || {
                replica.begin(now_ms()).unwrap_or_else(|error| fatal::stop_group(&error));
                replica
            };
            let replica = match is_unopened {
                true => {
                    let _permit = OPENING.acquire().await;
                    // It only fails if the node stops.
                    let Ok(replica) = tokio::task::spawn_blocking(begin).await else { return };
                    replica
                }
                false => begin(),
            };
            let actor = Self { replica, ticking: None, timer: QueueTimer::default(), turn, is_filtering: false };
            Context::with_receiver(receiver).run(actor);
        });
        Addr::new(sender)
    }

    /// Calls `act` with the current time, and then sets the timers.
    fn run(&mut self, ctx: &mut Context<Self>, act: impl FnOnce(&mut Self, u64) -> Result<(), Error>) {
        let began_ms = now_ms();
        let result = act(self, began_ms);
        self.after(result, began_ms, ctx);
    }

    fn after(&mut self, result: Result<(), Error>, began_ms: u64, ctx: &mut Context<Self>) {
        if let Err(error) = result {
            fatal::stop_group(&error);
        }
        self.run_ticks(ctx);
        self.run_filters(ctx);
        let ended_ms = now_ms();
        match self.replica.next_wake(ended_ms) {
            Some((due, next_check_ms)) => self.timer.arm(ctx, due, next_check_ms, |actor, ctx| {
                let now = now_ms();
                let woken = actor.replica.wake(actor.timer.needs_entry(now), now);
                match woken.and_then(|()| actor.replica.fall_dormant(now)) {
                    Ok(true) => ctx.stop(),
                    result => actor.after(result.map(drop), now, ctx),
                }
            }),
            None => self.timer.stop(ctx),
        }
        self.turn.handled(ctx, began_ms, ended_ms);
    }

    /// Gets the stream's filters a turn if they wait for one. The mailbox is served meanwhile.
    fn run_filters(&mut self, ctx: &mut Context<Self>) {
        if self.is_filtering || !self.replica.replica().is_some_and(|replica| replica.awaits_filter_turn()) {
            return;
        }
        self.is_filtering = true;
        let rested = FilterTurn::wait().into_actor(self).then(|turn, actor, ctx| {
            fut::wrap_future(turn.take(&mut || actor.run(ctx, |actor, now| actor.replica.filter(now))))
        });
        ctx.spawn(rested.map(|(), actor: &mut Self, ctx| {
            actor.is_filtering = false;
            actor.run_filters(ctx);
        }));
    }

    /// Runs the Raft ticks only while the replica needs them.
    fn run_ticks(&mut self, ctx: &mut Context<Self>) {
        match (self.replica.needs_ticks(), self.ticking) {
            (true, None) => {
                self.ticking = Some(ctx.run_interval(TICK, |actor, ctx| {
                    actor.run(ctx, |actor, now| actor.replica.tick(now));
                }));
            }
            (false, Some(handle)) => {
                ctx.cancel_future(handle);
                self.ticking = None;
                self.replica.release_memory(now_ms());
            }
            _ => {}
        }
    }
}

impl HasTimer for QueueActor {
    fn queue_timer(&mut self) -> &mut QueueTimer {
        &mut self.timer
    }
}

impl Actor for QueueActor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        self.after(Ok(()), now_ms(), ctx);
    }
}

impl Handler<Inbound> for QueueActor {
    type Result = ();

    fn handle(&mut self, message: Inbound, ctx: &mut Self::Context) {
        let ends = matches!(message, Inbound::Stop { .. } | Inbound::Retire(_));
        let began_ms = now_ms();
        let result = self.replica.handle(message, began_ms);
        if ends {
            ctx.stop();
            return;
        }
        self.after(result, began_ms, ctx);
    }
}
