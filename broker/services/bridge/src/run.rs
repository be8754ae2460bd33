//! A bridge that runs on this node, and the async loop around its *forwarder*, the state machine
//! that moves messages from the source to the destination. A *turn* is one call of the forwarder.

use std::convert::Infallible;
use std::future::pending;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};
use warren_codec::amqp091::{Method, ReplyCode};
use warren_machines::metadata::ShovelCheckpoint;

use crate::context::Context;
use crate::definition::BridgeKind;
use crate::end::Endpoint;
use crate::forwarder::{
    ConsumePlan, Disposition, Forwarder, NextStep, ResumeState, STOP_TIMEOUT_MS, TurnInput,
};
use crate::leases::{Assignment, StopMode};
use crate::port::{Error, Message, Result};
use crate::status::{SharedStatus, State};

/// How long a bridge that ends waits for its source to close, and then again for its last
/// checkpoint to be stored.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_millis(STOP_TIMEOUT_MS);

/// A bridge that runs on this node, with the state that outlives its reconnects.
pub(crate) struct RunningBridge {
    pub(crate) context: Rc<Context>,
    pub(crate) assignment: Assignment,
    pub(crate) status: SharedStatus,
    /// Becomes `Some` when the supervisor tells the bridge to stop.
    pub(crate) stop_rx: watch::Receiver<Option<StopMode>>,
    /// The progress and the failure history that carry over from one connection attempt to the
    /// next.
    pub(crate) resume_state: watch::Sender<ResumeState>,
    /// The checkpoint that is stored in the metadata.
    pub(crate) stored_checkpoint: watch::Sender<ShovelCheckpoint>,
    /// Is notified when the destination queue has to be declared again.
    pub(crate) destination_queue_missing: Notify,
}

/// A bridge whose source and destination are open, and ready to move messages.
pub(crate) struct ConnectedBridge {
    pub(crate) source: Endpoint,
    pub(crate) destination: Endpoint,
    pub(crate) plan: ConsumePlan,
    /// For a federated queue: how many more messages the local queue's consumers can take.
    pub(crate) consumer_demand: Option<watch::Receiver<u64>>,
}

impl RunningBridge {
    pub(crate) fn new(
        context: Rc<Context>,
        assignment: Assignment,
        stop_rx: watch::Receiver<Option<StopMode>>,
    ) -> Self {
        let checkpoint = assignment.checkpoint();
        let status = SharedStatus::default();
        status.lock().key.clone_from(&assignment.bridge.key);
        status.lock().remaining = checkpoint.remaining;
        let resume_state = watch::Sender::new(ResumeState {
            checkpoint,
            ..ResumeState::default()
        });
        let stored_checkpoint = watch::Sender::new(checkpoint);
        Self {
            context,
            assignment,
            status,
            stop_rx,
            resume_state,
            stored_checkpoint,
            destination_queue_missing: Notify::new(),
        }
    }

    /// Awaits `work`, but cancels it and fails if the bridge is stopped first.
    pub(crate) async fn unless_stopped<T>(
        &self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        tokio::select! {
            biased;
            () = self.wait_for_stop() => Err(Error::new("it was stopped")),
            result = work => result,
        }
    }

    /// Moves messages from the source to the destination until the bridge is stopped, fails or is
    /// done, and then closes the source.
    ///
    /// `edit` gives each message its destination, or drops it. `background` runs meanwhile. If it
    /// fails, the bridge stops in order, and its error is returned.
    pub(crate) async fn run_forwarder(
        &self,
        connected: ConnectedBridge,
        mut edit: impl FnMut(&mut Message) -> Result<Disposition>,
        background: impl Future<Output = Result<Infallible>>,
    ) -> Result<()> {
        let ConnectedBridge {
            mut source,
            mut destination,
            mut plan,
            mut consumer_demand,
        } = connected;
        self.unless_stopped(destination.call(Method::ConfirmSelect { no_wait: false }))
            .await?;
        // A queue that was just declared may have moved the bridge to another node.
        self.context.wait_for_lease_decision().await;
        self.report_uris(&source, &destination);
        plan.consumer.lease_holder = Some(self.assignment.holder);

        let lifetime_ms = self.lifetime_ms();
        let mut forwarder = Forwarder::new(plan, *self.resume_state.borrow());
        let started_at = Instant::now();
        let mut stop = self.stop_rx.clone();
        let mut recorded = self.stored_checkpoint.subscribe();
        let mut background = pin!(background);
        let mut failure = None;
        let mut is_expired = false;
        while *stop.borrow() != Some(StopMode::Fenced) {
            let now_ms = started_at.elapsed().as_millis() as u64;
            is_expired = lifetime_ms <= now_ms;
            let read_demand = consumer_demand.as_ref().map(|demand| || *demand.borrow());
            let input = TurnInput {
                now_ms,
                read_consumer_demand: read_demand.as_ref().map(|read| read as _),
                stored_checkpoint: *recorded.borrow(),
                is_stopping: stop.borrow().is_some() || is_expired || failure.is_some(),
            };
            let next = forwarder.run_turn(&mut source, &mut destination, &input, &mut edit);
            self.report_progress(&mut forwarder, now_ms);
            self.report_state(&forwarder, &destination, now_ms);
            let wake_ms = match next {
                Ok(NextStep::WakeAt(wake_ms)) => wake_ms,
                Ok(NextStep::Close) => break,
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
            let due = started_at + Duration::from_millis(due_ms);
            let demand_changed = async {
                match &mut consumer_demand {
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
                () = destination.wait_for_change() => {}
                () = source.wait_for_change() => {}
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

        self.status.lock().unconfirmed = 0;
        self.status.lock().oldest_unconfirmed_ms = 0;
        let closed = timeout(CLOSE_TIMEOUT, source.close()).await;
        let closed = closed.unwrap_or_else(|_| Err(Error::new("the source does not answer")));
        if closed.is_ok() {
            forwarder.on_source_closed();
        }
        if is_expired {
            forwarder.resume_state.checkpoint.remaining = Some(0);
        }
        self.resume_state.send_replace(forwarder.resume_state);
        match failure {
            Some(error) => Err(error),
            None => closed,
        }
    }

    /// The time from a connect until the bridge deletes itself; `u64::MAX` if it never does.
    fn lifetime_ms(&self) -> u64 {
        match &self.assignment.bridge.kind {
            BridgeKind::Shovel(shovel) => {
                shovel.lifetime_s.unwrap_or(u64::MAX).saturating_mul(1_000)
            }
            BridgeKind::Link(_) => u64::MAX,
        }
    }

    fn report_uris(&self, source: &Endpoint, destination: &Endpoint) {
        let mut status = self.status.lock();
        status.source_uri.clone_from(&source.uri.redacted);
        status.destination_uri.clone_from(&destination.uri.redacted);
    }

    /// Passes on what the forwarder's last turn has changed: its checkpoint, a request to declare a
    /// missing destination queue, and the counters in the bridge's status.
    fn report_progress(&self, forwarder: &mut Forwarder, now_ms: u64) {
        // Only a new checkpoint wakes the task that stores checkpoints.
        self.resume_state.send_if_modified(|memory| {
            let is_new_checkpoint = memory.checkpoint != forwarder.resume_state.checkpoint;
            *memory = forwarder.resume_state;
            is_new_checkpoint
        });
        if forwarder.take_missing_queue_flag() {
            self.destination_queue_missing.notify_one();
        }
        if forwarder.take_rewound_flag() {
            tracing::info!(
                vhost = %self.assignment.bridge.vhost,
                bridge = self.assignment.bridge.connection_name(),
                "a shovel reads its stream from the start: the stream is a new one, or no longer \
                 has the last message read"
            );
        }
        forwarder.update_status(&mut self.status.lock(), now_ms);
    }

    /// Shows in the bridge's status whether it is running, or why it is blocked.
    fn report_state(&self, forwarder: &Forwarder, destination: &Endpoint, now_ms: u64) {
        if let Some(alarm) = destination.blocked_reason() {
            let reason = format!("the destination is blocked: {alarm}");
            self.status.set_state(State::Blocked, &reason);
        } else if forwarder.has_pending_retries() {
            let reason = "the destination refuses messages: a queue may be full or missing";
            self.status.set_state(State::Blocked, reason);
        } else if let Some(offset) = forwarder.overdue_stream_offset(now_ms) {
            let reason = format!(
                "the source stream does not deliver offset {offset}, which the shovel has read \
                 before: if the stream is a new one, delete the shovel, and set it again with \
                 x-stream-offset 'first'"
            );
            self.status.set_state(State::Blocked, &reason);
        } else if forwarder.has_started() {
            self.status.set_state(State::Running, "");
        }
    }

    /// Waits until the bridge is told to stop.
    pub(crate) async fn wait_for_stop(&self) {
        // An error means that the supervisor has ended.
        let _ = self.stop_rx.clone().wait_for(Option::is_some).await;
    }
}
