//! The life of a bridge on the node that runs it: attempts, the pauses between them, and its end.
//! An *attempt* connects the bridge, and moves messages until something fails. A *checkpoint* is a
//! shovel's progress, which is stored in the metadata.

use std::rc::Rc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use warren_codec::amqp091::ReplyCode;
use warren_directory::contain::contain_future;

use crate::context::Context;
use crate::definition::{Bridge, Job, Kind};
use crate::end::Dial;
use crate::owner::OwnerAccess;
use crate::port::{Error, Result};
use crate::pump::Memory;
use crate::run::{CLOSE_TIMEOUT, Run};
use crate::status::State;
use crate::{federation, shovel};

/// How long a removed bridge tries to delete its queue at the source.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before a retry to which `reconnect-delay` does not apply: storing a checkpoint again,
/// or reconnecting after a broker has closed the connection for a shutdown.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

impl Run {
    /// Runs the bridge until it is stopped or has done its work, and stores its checkpoints.
    pub(crate) async fn run(self) {
        if let Some(reason) = &self.assignment.bridge.halt {
            self.report.enter(State::Failed, reason);
            return self.stopped().await;
        }
        self.report.enter(State::Starting, "");
        let attempts = async {
            self.make_attempts().await;

            // The last checkpoint should be stored, but a stopped bridge does not wait long for it.
            let last_checkpoint = self.memory.borrow().checkpoint;
            let mut recorded = self.recorded.subscribe();
            let given_up = async {
                self.stopped().await;
                sleep(CLOSE_TIMEOUT).await;
            };
            tokio::select! {
                _ = recorded.wait_for(|recorded| *recorded == last_checkpoint) => {}
                () = given_up => {}
            }
        };
        tokio::select! {
            () = attempts => {}
            () = self.store_checkpoints() => {}
        }
    }

    /// Stores each new checkpoint in the metadata, and retries if that fails.
    async fn store_checkpoints(&self) {
        let mut memory_rx = self.memory.subscribe();
        let is_new = |memory: &Memory| memory.checkpoint != *self.recorded.borrow();
        loop {
            let checkpoint = match memory_rx.wait_for(is_new).await {
                Ok(memory) => memory.checkpoint,
                Err(_) => return,
            };

            let format_version = self.context.catalog().version();
            if let Some(change) = self.assignment.record(checkpoint, format_version) {
                let result = self.context.shared.metadata.submit(change).await;
                if result.is_err() {
                    sleep(RETRY_PAUSE).await;
                    continue;
                }
            }
            self.recorded.send_replace(checkpoint);
        }
    }

    /// Connects the bridge and moves messages, and reconnects after each failure, until the bridge
    /// is stopped or has done its work.
    async fn make_attempts(&self) {
        let bridge = &self.assignment.bridge;
        let name = bridge.connection_name();
        let dial = Dial::new(&self.context, bridge, &name);
        let mut access = OwnerAccess::new(&self.context.shared, bridge);
        loop {
            let began = Instant::now();
            let has_skipped_first = self.memory.borrow().skips_first_landmark;
            let error = match contain_future(Box::pin(self.attempt(dial, &mut access))).await {
                Ok(Ok(())) => return,
                Ok(Err(error)) => error,
                Err(panic) => Error::new(format!("it has crashed: {panic}")),
            };
            if self.stop.borrow().is_some() {
                return;
            }
            if self.memory.borrow().skips_first_landmark && !has_skipped_first {
                // The attempt has failed on the stream's first message, which the shovel only reads
                // to recognize the stream. The next attempt does without it, and starts at once.
                continue;
            }

            let has_poison_message = error.is_caused_by_message() && bridge.has_remote_source();
            if self.memory.borrow().caution.gives_up() || has_poison_message {
                self.report_giving_up(&name, &error);
                return self.stopped().await;
            }

            let pause = self.report_failure(&name, &error, began);
            let reconnects = bridge.flow().reconnect_delay_ms > 0;
            tokio::select! {
                () = self.stopped() => return,
                () = sleep(pause), if reconnects => self.report.status().reconnects += 1,
            }
        }
    }

    /// Connects the bridge and moves messages, for as long as the user who owns the bridge has
    /// access to its vhost.
    async fn attempt(&self, dial: Dial<'_>, access: &mut OwnerAccess<'_>) -> Result<()> {
        access.renew().await?;
        let work = async {
            match &self.assignment.bridge.job {
                Job::Shovel(shovel) => shovel::attempt(self, dial, shovel).await,
                Job::Link(link) if link.kind == Kind::Exchange => {
                    federation::attempt_exchange(self, dial, link).await
                }
                Job::Link(link) => federation::attempt_queue(self, dial, link).await,
            }
        };
        tokio::select! {
            result = work => result,
            error = access.wait_until_lost() => Err(error),
        }
    }

    /// Tells operators that the bridge makes no further attempt until they restart it.
    fn report_giving_up(&self, name: &str, error: &Error) {
        let bridge = &self.assignment.bridge;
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
    }

    /// Shows in the bridge's status why the connection attempt that started at `began` has ended.
    /// Returns the pause before the next attempt.
    fn report_failure(&self, name: &str, error: &Error, began: Instant) -> Duration {
        let bridge = &self.assignment.bridge;
        let delay = Duration::from_millis(bridge.flow().reconnect_delay_ms);

        // A node that drains or shuts down sends its clients to the others, which is no failure.
        let is_sent_away = error.is(ReplyCode::ConnectionForced)
            && self.report.status().state != State::Failed
            && !delay.is_zero();
        if is_sent_away {
            self.report.enter(State::Starting, &error.text);
            return RETRY_PAUSE.saturating_sub(began.elapsed());
        }

        let is_new_failure = self.report.enter(State::Failed, &error.text);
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
pub(crate) async fn clean_up(context: Rc<Context>, bridge: Bridge, successor: Option<Box<Bridge>>) {
    let name = bridge.connection_name();
    let dial = Dial::new(&context, &bridge, &name);
    let delete = async {
        match &bridge.job {
            Job::Shovel(shovel) => {
                shovel::clean_up(dial, &bridge, shovel, successor.as_deref()).await
            }
            Job::Link(link) => federation::clean_up(dial, link).await,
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
