//! The shell of a pump, and the life of a bridge on the node that runs it: attempts, the pauses between them, and its end.

use std::convert::Infallible;
use std::future::pending;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use warren_codec::amqp091::{Method, ReplyCode};
use warren_directory::contain::contain_future;
use warren_machines::metadata::Checkpoint;

use crate::definition::{Bridge, Job, Kind};
use crate::end::{Dial, End};
use crate::ownership::{Assignment, Stop};
use crate::port::{Error, Message, Result};
use crate::pump::{Caution, Input, Memory, Next, Plan, Pump, STOP_MS};
use crate::status::{Report, State};
use crate::supervisor::Context;
use crate::{federation, shovel};

/// How long a bridge that ends waits for its source, and then for its checkpoint.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(STOP_MS);
/// How long a removed bridge tries to delete its queue at the source.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// The least time between two attempts that no setting delays.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

pub(crate) struct Run {
    pub(crate) context: Rc<Context>,
    pub(crate) assignment: Assignment,
    pub(crate) report: Report,
    stop: watch::Receiver<Option<Stop>>,
    pub(crate) memory: watch::Sender<Memory>,
    /// The checkpoint that the metadata have.
    recorded: watch::Sender<Checkpoint>,
    /// Is told when the destination queue has to be declared again.
    pub(crate) missing_queue: Notify,
}

/// A bridge whose ends are ready.
pub(crate) struct Connected {
    pub(crate) source: End,
    pub(crate) destination: End,
    pub(crate) plan: Plan,
    /// See [`Input::demand`].
    pub(crate) demand: Option<watch::Receiver<u64>>,
}

impl Run {
    pub(crate) fn new(context: Rc<Context>, assignment: Assignment, stop: watch::Receiver<Option<Stop>>) -> Self {
        let (checkpoint, report) = (assignment.checkpoint(), Report::default());
        report.status().key.clone_from(&assignment.bridge.key);
        report.status().remaining = checkpoint.remaining;
        let caution = Caution::default();
        let (memory, recorded) = (watch::Sender::new(Memory { checkpoint, caution }), watch::Sender::new(checkpoint));
        Self { context, assignment, report, stop, memory, recorded, missing_queue: Notify::new() }
    }

    pub(crate) async fn run(self) {
        if let Some(reason) = &self.assignment.bridge.halt {
            self.report.enter(State::Failed, reason);
            return self.stopped().await;
        }
        self.report.enter(State::Starting, "");
        let attempts = async {
            self.attempts().await;
            let (last, mut recorded) = (self.memory.borrow().checkpoint, self.recorded.subscribe());
            tokio::select! {
                _ = recorded.wait_for(|recorded| *recorded == last) => {}
                () = async { self.stopped().await; sleep(CLOSE_TIMEOUT).await } => {}
            }
        };
        tokio::select! {
            () = attempts => {}
            () = self.record() => {}
        }
    }

    /// Stores each new checkpoint.
    async fn record(&self) {
        let mut memory = self.memory.subscribe();
        let is_new = |memory: &Memory| memory.checkpoint != *self.recorded.borrow();
        while let Ok(checkpoint) = memory.wait_for(is_new).await.map(|memory| memory.checkpoint) {
            if let Some(change) = self.assignment.record(checkpoint)
                && self.context.shared.metadata.submit(change).await.is_err()
            {
                sleep(RETRY_PAUSE).await;
            } else {
                self.recorded.send_replace(checkpoint);
            }
        }
    }

    /// Returns once the bridge is stopped, or has done its work.
    async fn attempts(&self) {
        let (bridge, name) = (&self.assignment.bridge, self.assignment.bridge.connection_name());
        let dial = Dial::of(&self.context, bridge, &name);
        loop {
            let began = Instant::now();
            let attempt = async {
                match &bridge.job {
                    Job::Shovel(shovel) => shovel::attempt(self, dial, shovel).await,
                    Job::Link(link) if link.kind == Kind::Exchange => {
                        federation::attempt_exchange(self, dial, link).await
                    }
                    Job::Link(link) => federation::attempt_queue(self, dial, link).await,
                }
            };
            let result = contain_future(Box::pin(attempt)).await;
            let result = result.unwrap_or_else(|panic| Err(Error::new(format!("it has crashed: {panic}"))));
            let Some(error) = result.err().filter(|_| self.stop.borrow().is_none()) else { return };
            if self.memory.borrow().caution.gives_up() || (error.is_of_message() && bridge.has_remote_source()) {
                let restart = match bridge.job {
                    Job::Shovel(_) => format!("restart_shovel -p '{}' '{}'", bridge.vhost, bridge.name),
                    Job::Link(_) => format!("restart_federation_link {}", bridge.id()),
                };
                let reason = format!(
                    "{}; attempts could use up a delivery limit, so it waits for `warrenctl {restart}`",
                    error.text
                );
                tracing::warn!(vhost = %bridge.vhost, bridge = name, reason, "a bridge has failed");
                self.report.enter(State::Failed, &reason);
                return self.stopped().await;
            }
            let delay = Duration::from_millis(bridge.flow().reconnect_delay_ms);
            // A node that drains or shuts down sends its clients to the others, which is no failure.
            let is_sent_away = error.is(ReplyCode::ConnectionForced)
                && self.report.status().state != State::Failed
                && !delay.is_zero();
            if is_sent_away {
                self.report.enter(State::Starting, &error.text);
            } else if self.report.enter(State::Failed, &error.text) {
                tracing::warn!(vhost = %bridge.vhost, bridge = name, reason = error.text, "a bridge has failed");
            }
            let pause = if is_sent_away { RETRY_PAUSE.saturating_sub(began.elapsed()) } else { delay };
            tokio::select! {
                () = self.stopped() => return,
                () = sleep(pause), if !delay.is_zero() => self.report.status().reconnects += 1,
            }
        }
    }

    /// Fails if the bridge is stopped first.
    pub(crate) async fn unless_stopped<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            biased;
            () = self.stopped() => Err(Error::new("it was stopped")),
            result = work => result,
        }
    }

    /// Runs a pump to its end, and `beside` meanwhile. For `edit`, see [`Pump::turn`].
    pub(crate) async fn pump(
        &self,
        connected: Connected,
        mut edit: impl FnMut(&mut Message) -> Result<bool>,
        beside: impl Future<Output = Result<Infallible>>,
    ) -> Result<()> {
        let Connected { mut source, mut destination, mut plan, mut demand } = connected;
        self.unless_stopped(destination.call(Method::ConfirmSelect { no_wait: false })).await?;
        // A queue that was just declared may have moved the bridge to another node.
        self.context.next_decision().await;
        self.report.status().source_uri.clone_from(&source.uri.shown);
        self.report.status().destination_uri.clone_from(&destination.uri.shown);
        plan.consumer.owner = Some(self.assignment.owner);
        let lifetime_ms = match &self.assignment.bridge.job {
            Job::Shovel(shovel) => shovel.lifetime_s.unwrap_or(u64::MAX).saturating_mul(1_000),
            Job::Link(_) => u64::MAX,
        };
        let (mut pump, began) = (Pump::new(plan, *self.memory.borrow()), Instant::now());
        let (mut stop, mut recorded, mut beside) = (self.stop.clone(), self.recorded.subscribe(), pin!(beside));
        let (mut failure, mut is_expired) = (None, false);
        while *stop.borrow() != Some(Stop::Fenced) {
            let now_ms = began.elapsed().as_millis() as u64;
            is_expired = lifetime_ms <= now_ms;
            let read_demand = demand.as_ref().map(|demand| || *demand.borrow());
            let input = Input {
                now_ms,
                demand: read_demand.as_ref().map(|read| read as _),
                recorded: *recorded.borrow(),
                is_stopping: stop.borrow().is_some() || is_expired || failure.is_some(),
            };
            let next = pump.turn((&mut source, &mut destination), &input, &mut edit);
            self.note(&mut pump, &destination, now_ms);
            let Ok(Next::Wake(wake_ms)) = next else {
                failure = failure.or_else(|| next.err());
                break;
            };
            let wake = began + Duration::from_millis(if is_expired { wake_ms } else { wake_ms.min(lifetime_ms) });
            let demand_changed = async {
                match &mut demand {
                    Some(demand) => demand.changed().await,
                    None => pending().await,
                }
            };
            // The ends' tasks and the other bridges run first.
            tokio::task::yield_now().await;
            tokio::select! {
                biased;
                Err(error) = &mut beside, if failure.is_none() => failure = Some(error),
                () = async {}, if wake_ms <= now_ms => {}
                () = destination.changed() => {}
                () = source.changed() => {}
                changed = demand_changed, if failure.is_none() => {
                    failure = changed.err().map(|_| Error::of_peer(ReplyCode::ConnectionForced.code(), "the queue's replica has ended"));
                }
                Ok(()) = stop.changed() => {}
                _ = recorded.changed() => {}
                () = sleep_until(wake) => {}
            }
        }
        self.report.status().unconfirmed = 0;
        self.report.status().oldest_unconfirmed_ms = 0;
        let closed = timeout(CLOSE_TIMEOUT, source.close()).await;
        let closed = closed.unwrap_or_else(|_| Err(Error::new("the source does not answer")));
        if closed.is_ok() {
            pump.on_closed();
        }
        if is_expired {
            pump.memory.checkpoint.remaining = Some(0);
        }
        self.memory.send_replace(pump.memory);
        failure.map_or(closed, Err)
    }

    /// Passes on what a turn has changed.
    fn note(&self, pump: &mut Pump, destination: &End, now_ms: u64) {
        self.memory
            .send_if_modified(|known| std::mem::replace(known, pump.memory).checkpoint != pump.memory.checkpoint);
        if pump.take_missing_queue() {
            self.missing_queue.notify_one();
        }
        pump.report(&mut self.report.status(), now_ms);
        match destination.blocked() {
            Some(alarm) => self.report.enter(State::Blocked, &format!("the destination is blocked: {alarm}")),
            None if pump.is_refused() => {
                self.report.enter(State::Blocked, "the destination refuses messages: a queue may be full or missing")
            }
            None => pump.has_started() && self.report.enter(State::Running, ""),
        };
    }

    async fn stopped(&self) {
        // An error means that the supervisor has ended.
        drop(self.stop.clone().wait_for(Option::is_some).await);
    }
}

/// Deletes what a bridge has declared for itself at its source, unless its `successor` uses it.
pub(crate) async fn clean_up(context: Rc<Context>, bridge: Bridge, successor: Option<Box<Bridge>>) {
    let name = bridge.connection_name();
    let dial = Dial::of(&context, &bridge, &name);
    let delete = async {
        match &bridge.job {
            Job::Shovel(shovel) => shovel::clean_up(dial, &bridge, shovel, successor.as_deref()).await,
            Job::Link(link) => federation::clean_up(dial, link).await,
        }
    };
    if let Err(error) = timeout(CLEAN_UP_TIMEOUT, Box::pin(delete)).await.unwrap_or_else(|elapsed| Err(elapsed.into()))
    {
        tracing::warn!(vhost = %bridge.vhost, bridge = name, reason = error.text, "a bridge's queue or binding stays at its source");
    }
}
