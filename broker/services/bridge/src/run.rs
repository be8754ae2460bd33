//! A bridge that runs on this node, and the async loop around its *pump*, the state machine that
//! moves messages from the source to the destination. A *turn* is one call of the pump.

use std::convert::Infallible;
use std::future::pending;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};
use warren_codec::amqp091::{Method, ReplyCode};
use warren_machines::metadata::Checkpoint;

use crate::context::Context;
use crate::definition::Job;
use crate::end::End;
use crate::leases::{Assignment, Stop};
use crate::port::{Error, Message, Result};
use crate::pump::{Disposition, Input, Memory, Next, Plan, Pump, STOP_MS};
use crate::status::{Report, State};

/// How long a bridge that ends waits for its source to close, and then again for its last
/// checkpoint to be stored.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_millis(STOP_MS);

/// A bridge that runs on this node, with the state that outlives its reconnects.
pub(crate) struct Run {
    pub(crate) context: Rc<Context>,
    pub(crate) assignment: Assignment,
    pub(crate) report: Report,
    /// Becomes `Some` when the supervisor tells the bridge to stop.
    pub(crate) stop: watch::Receiver<Option<Stop>>,
    /// The progress and the failure history that carry over from one connection attempt to the
    /// next.
    pub(crate) memory: watch::Sender<Memory>,
    /// The checkpoint that is stored in the metadata.
    pub(crate) recorded: watch::Sender<Checkpoint>,
    /// Is notified when the destination queue has to be declared again.
    pub(crate) missing_queue: Notify,
}

/// A bridge whose source and destination are open, and ready to move messages.
pub(crate) struct Connected {
    pub(crate) source: End,
    pub(crate) destination: End,
    pub(crate) plan: Plan,
    /// For a federated queue: how many more messages the local queue's consumers can take.
    pub(crate) demand: Option<watch::Receiver<u64>>,
}

impl Run {
    pub(crate) fn new(
        context: Rc<Context>,
        assignment: Assignment,
        stop: watch::Receiver<Option<Stop>>,
    ) -> Self {
        let checkpoint = assignment.checkpoint();
        let report = Report::default();
        report.status().key.clone_from(&assignment.bridge.key);
        report.status().remaining = checkpoint.remaining;
        let memory = watch::Sender::new(Memory {
            checkpoint,
            ..Memory::default()
        });
        let recorded = watch::Sender::new(checkpoint);
        Self {
            context,
            assignment,
            report,
            stop,
            memory,
            recorded,
            missing_queue: Notify::new(),
        }
    }

    /// Awaits `work`, but cancels it and fails if the bridge is stopped first.
    pub(crate) async fn unless_stopped<T>(
        &self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        tokio::select! {
            biased;
            () = self.stopped() => Err(Error::new("it was stopped")),
            result = work => result,
        }
    }

    /// Moves messages from the source to the destination until the bridge is stopped, fails or is
    /// done, and then closes the source.
    ///
    /// `edit` gives each message its destination, or drops it. `background` runs meanwhile. If it
    /// fails, the bridge stops in order, and its error is returned.
    pub(crate) async fn pump(
        &self,
        connected: Connected,
        mut edit: impl FnMut(&mut Message) -> Result<Disposition>,
        background: impl Future<Output = Result<Infallible>>,
    ) -> Result<()> {
        let Connected {
            mut source,
            mut destination,
            mut plan,
            mut demand,
        } = connected;
        self.unless_stopped(destination.call(Method::ConfirmSelect { no_wait: false }))
            .await?;
        // A queue that was just declared may have moved the bridge to another node.
        self.context.next_decision().await;
        self.report_uris(&source, &destination);
        plan.consumer.holder = Some(self.assignment.holder);

        let lifetime_ms = self.lifetime_ms();
        let mut pump = Pump::new(plan, *self.memory.borrow());
        let began = Instant::now();
        let mut stop = self.stop.clone();
        let mut recorded = self.recorded.subscribe();
        let mut background = pin!(background);
        let mut failure = None;
        let mut is_expired = false;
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
            let next = pump.turn(&mut source, &mut destination, &input, &mut edit);
            self.report_progress(&mut pump, now_ms);
            self.report_state(&pump, &destination, now_ms);
            let wake_ms = match next {
                Ok(Next::Wake(wake_ms)) => wake_ms,
                Ok(Next::Close) => break,
                Err(error) => {
                    failure.get_or_insert(error);
                    break;
                }
            };

            let due_ms = if is_expired {
                wake_ms
            } else {
                wake_ms.min(lifetime_ms)
            };
            let due = began + Duration::from_millis(due_ms);
            let demand_changed = async {
                match &mut demand {
                    Some(demand) => demand.changed().await,
                    None => pending().await,
                }
            };
            // Lets the connections' IO tasks and the other bridges run first.
            tokio::task::yield_now().await;
            tokio::select! {
                biased;
                Err(error) = &mut background, if failure.is_none() => failure = Some(error),
                () = async {}, if wake_ms <= now_ms => {}
                () = destination.changed() => {}
                () = source.changed() => {}
                changed = demand_changed, if failure.is_none() => {
                    if changed.is_err() {
                        let code = ReplyCode::ConnectionForced.code();
                        failure = Some(Error::from_reply(code, "the queue's replica has ended"));
                    }
                }
                Ok(()) = stop.changed() => {}
                _ = recorded.changed() => {}
                () = sleep_until(due) => {}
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
        match failure {
            Some(error) => Err(error),
            None => closed,
        }
    }

    /// The time from a connect until the bridge deletes itself; `u64::MAX` if it never does.
    fn lifetime_ms(&self) -> u64 {
        match &self.assignment.bridge.job {
            Job::Shovel(shovel) => shovel.lifetime_s.unwrap_or(u64::MAX).saturating_mul(1_000),
            Job::Link(_) => u64::MAX,
        }
    }

    fn report_uris(&self, source: &End, destination: &End) {
        let mut status = self.report.status();
        status.source_uri.clone_from(&source.uri.shown);
        status.destination_uri.clone_from(&destination.uri.shown);
    }

    /// Publishes what the last call of the pump has changed: its checkpoint, a request to declare a
    /// missing destination queue, and the counters in the bridge's status.
    fn report_progress(&self, pump: &mut Pump, now_ms: u64) {
        // Only a new checkpoint wakes the task that stores checkpoints.
        self.memory.send_if_modified(|memory| {
            let is_new_checkpoint = memory.checkpoint != pump.memory.checkpoint;
            *memory = pump.memory;
            is_new_checkpoint
        });
        if pump.take_missing_queue() {
            self.missing_queue.notify_one();
        }
        if pump.take_rewind() {
            tracing::info!(
                vhost = %self.assignment.bridge.vhost,
                bridge = self.assignment.bridge.connection_name(),
                "a shovel reads its stream from the start: the stream is a new one, or no longer \
                 has the last message read"
            );
        }
        pump.report(&mut self.report.status(), now_ms);
    }

    /// Shows in the bridge's status whether it is running, or why it is blocked.
    fn report_state(&self, pump: &Pump, destination: &End, now_ms: u64) {
        if let Some(alarm) = destination.blocked_reason() {
            let reason = format!("the destination is blocked: {alarm}");
            self.report.enter(State::Blocked, &reason);
        } else if pump.is_refused() {
            let reason = "the destination refuses messages: a queue may be full or missing";
            self.report.enter(State::Blocked, reason);
        } else if let Some(offset) = pump.missing_offset(now_ms) {
            let reason = format!(
                "the source stream does not deliver offset {offset}, which the shovel has read \
                 before: if the stream is a new one, delete the shovel, and set it again with \
                 x-stream-offset 'first'"
            );
            self.report.enter(State::Blocked, &reason);
        } else if pump.has_started() {
            self.report.enter(State::Running, "");
        }
    }

    /// Waits until the bridge is told to stop.
    pub(crate) async fn stopped(&self) {
        // An error means that the supervisor has ended.
        let _ = self.stop.clone().wait_for(Option::is_some).await;
    }
}
