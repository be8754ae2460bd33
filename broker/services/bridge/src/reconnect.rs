//! The life of a bridge on the node that runs it: attempts, the pauses between them, and its end.
//! An *attempt* connects the bridge, and moves messages until something fails. A *checkpoint* is a
//! shovel's progress, which is stored in the metadata.

use std::rc::Rc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use warren_codec::amqp091::ReplyCode;
use warren_directory::contain::catch_future_panic;
use warren_machines::metadata::ShovelCheckpoint;

use crate::context::Context;
use crate::definition::{Bridge, BridgeKind, LinkKind};
use crate::end::Connector;
use crate::owner::OwnerAccessMonitor;
use crate::port::{Error, Result};
use crate::run::{CLOSE_TIMEOUT, RunningBridge};
use crate::status::State;
use crate::{federation, shovel};

/// How long a removed bridge tries to delete its queue at the source.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before a retry to which `reconnect-delay` does not apply: storing a checkpoint again,
/// or reconnecting after a broker has closed the connection for a shutdown.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

impl RunningBridge {
    /// Runs the bridge until it is stopped or has done its work, and stores its checkpoints.
    pub(crate) async fn run(self) {
        if let Some(reason) = &self.assignment.bridge.disabled_reason {
            self.status.set_state(State::Failed, reason);
            return self.wait_for_stop().await;
        }
        self.status.set_state(State::Starting, "");
        let attempts = async {
            self.run_with_reconnects().await;

            // The last checkpoint should be stored, but a stopped bridge does not wait long for it.
            let mut recorded = self.stored_checkpoint.subscribe();
            let stop_timeout = async {
                self.wait_for_stop().await;
                sleep(CLOSE_TIMEOUT).await;
            };
            tokio::select! {
                _ = recorded.wait_for(|recorded| *recorded == self.storable_checkpoint()) => {}
                () = stop_timeout => {}
            }
        };
        tokio::select! {
            () = attempts => {}
            () = self.store_checkpoints() => {}
        }
    }

    /// Stores each new checkpoint in the metadata, and retries if that fails.
    async fn store_checkpoints(&self) {
        let mut resume_state = self.resume_state.subscribe();
        loop {
            let complete = resume_state.borrow_and_update().checkpoint;
            let storable = self.storable_checkpoint();
            let stored = *self.stored_checkpoint.borrow();
            if storable != stored {
                self.store_checkpoint_or_pause(storable).await;
            } else if storable != complete {
                // The rest of the checkpoint needs the feature flag. Look for the flag again soon,
                // because an idle shovel makes no new checkpoint.
                let _ = timeout(RETRY_PAUSE, resume_state.changed()).await;
            } else if resume_state.changed().await.is_err() {
                return;
            }
        }
    }

    /// The part of the current checkpoint that the cluster's format version can store.
    fn storable_checkpoint(&self) -> ShovelCheckpoint {
        let checkpoint = self.resume_state.borrow().checkpoint;
        checkpoint.storable_in(self.context.catalog().format_version())
    }

    /// Stores a checkpoint in the metadata. If that fails, waits for [`RETRY_PAUSE`].
    async fn store_checkpoint_or_pause(&self, checkpoint: ShovelCheckpoint) {
        if let Some(change) = self.assignment.checkpoint_change(checkpoint)
            && self.context.shared.metadata.submit(change).await.is_err()
        {
            sleep(RETRY_PAUSE).await;
            return;
        }
        self.stored_checkpoint.send_replace(checkpoint);
    }

    /// Connects the bridge and moves messages, and reconnects after each failure, until the bridge
    /// is stopped or has done its work.
    async fn run_with_reconnects(&self) {
        let bridge = &self.assignment.bridge;
        let name = bridge.connection_name();
        let dial = Connector::new(&self.context, bridge, &name);
        let mut access = OwnerAccessMonitor::new(&self.context.shared, bridge);
        loop {
            let began = Instant::now();
            let has_skipped_first = self.resume_state.borrow().skips_first_landmark;
            let error =
                match catch_future_panic(Box::pin(self.connect_and_forward(dial, &mut access)))
                    .await
                {
                    Ok(Ok(())) => return,
                    Ok(Err(error)) => error,
                    Err(panic) => Error::new(format!("it has crashed: {panic}")),
                };
            if self.stop_rx.borrow().is_some() {
                return;
            }
            if self.resume_state.borrow().skips_first_landmark && !has_skipped_first {
                // The attempt has failed on the stream's first message, which the shovel only reads
                // to recognize the stream. The next attempt does without it, and starts at once.
                continue;
            }

            let has_poison_message = error.is_caused_by_message() && bridge.has_remote_source();
            if self.resume_state.borrow().failure_history.should_give_up() || has_poison_message {
                self.report_giving_up(&name, &error);
                return self.wait_for_stop().await;
            }

            let pause = self.report_failure(&name, &error, began);
            // As in RabbitMQ, a reconnect delay of 0 means that the bridge never reconnects.
            let reconnects = bridge.flow_settings().reconnect_delay_ms > 0;
            tokio::select! {
                () = self.wait_for_stop() => return,
                () = sleep(pause), if reconnects => self.status.lock().reconnects += 1,
            }
        }
    }

    /// Connects the bridge and moves messages, for as long as the user who owns the bridge has
    /// access to its vhost.
    async fn connect_and_forward(
        &self,
        dial: Connector<'_>,
        access: &mut OwnerAccessMonitor<'_>,
    ) -> Result<()> {
        access.check_access().await?;
        let work = async {
            match &self.assignment.bridge.kind {
                BridgeKind::Shovel(shovel) => shovel::connect_and_forward(self, dial, shovel).await,
                BridgeKind::Link(link) if link.kind == LinkKind::Exchange => {
                    federation::run_exchange_link(self, dial, link).await
                }
                BridgeKind::Link(link) => federation::run_queue_link(self, dial, link).await,
            }
        };
        tokio::select! {
            result = work => result,
            error = access.wait_until_access_lost() => Err(error),
        }
    }

    /// Tells operators that the bridge makes no further attempt until they restart it.
    fn report_giving_up(&self, name: &str, error: &Error) {
        let bridge = &self.assignment.bridge;
        let restart = match bridge.kind {
            BridgeKind::Shovel(_) => {
                format!("restart_shovel -p '{}' '{}'", bridge.vhost, bridge.name)
            }
            BridgeKind::Link(_) => format!("restart_federation_link {}", bridge.short_id()),
        };
        let reason = format!(
            "{}; attempts could use up a delivery limit, so it waits for `warrenctl {restart}`",
            error.text
        );
        tracing::warn!(vhost = %bridge.vhost, bridge = name, reason, "a bridge has failed");
        self.status.set_state(State::Failed, &reason);
    }

    /// Shows in the bridge's status why the connection attempt that started at `began` has ended.
    /// Returns the pause before the next attempt.
    fn report_failure(&self, name: &str, error: &Error, attempt_started_at: Instant) -> Duration {
        let bridge = &self.assignment.bridge;
        let delay = Duration::from_millis(bridge.flow_settings().reconnect_delay_ms);

        // A broker that drains or shuts down closes its connections with CONNECTION_FORCED. The
        // bridge then reconnects soon, and does not count as failed.
        let is_peer_shutting_down = error.has_code(ReplyCode::ConnectionForced)
            && self.status.lock().state != State::Failed
            && !delay.is_zero();
        if is_peer_shutting_down {
            self.status.set_state(State::Starting, &error.text);
            return RETRY_PAUSE.saturating_sub(attempt_started_at.elapsed());
        }

        let is_new_failure = self.status.set_state(State::Failed, &error.text);
        if is_new_failure {
            tracing::warn!(
                vhost = %bridge.vhost,
                bridge = name,
                reason = error.text,
                "a bridge has failed"
            );
        }
        delay
    }
}

/// Deletes what a bridge has declared for itself at its source, unless its `successor` uses it.
pub(crate) async fn clean_up_source(
    context: Rc<Context>,
    bridge: Bridge,
    successor: Option<Box<Bridge>>,
) {
    let name = bridge.connection_name();
    let dial = Connector::new(&context, &bridge, &name);
    let delete = async {
        match &bridge.kind {
            BridgeKind::Shovel(shovel) => {
                shovel::clean_up_source(dial, &bridge, shovel, successor.as_deref()).await
            }
            BridgeKind::Link(link) => federation::clean_up_upstream(dial, link).await,
        }
    };
    let error = match timeout(CLEAN_UP_TIMEOUT, Box::pin(delete)).await {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error,
        Err(elapsed) => Error::from(elapsed),
    };
    tracing::warn!(
        vhost = %bridge.vhost,
        bridge = name,
        reason = error.text,
        "a bridge's queue or binding stays at its source"
    );
}
