//! The life of a bridge on the node that runs it: attempts, the pauses between them, and its end.

use std::rc::Rc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use warren_codec::amqp091::ReplyCode;
use warren_directory::contain::contain_future;

use crate::context::Context;
use crate::definition::{Bridge, Job, Kind};
use crate::end::Dial;
use crate::owner::Lease;
use crate::port::Error;
use crate::pump::Memory;
use crate::run::{CLOSE_TIMEOUT, Run};
use crate::status::State;
use crate::{federation, shovel};

/// How long a removed bridge tries to delete its queue at the source.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// The least time between two attempts that no setting delays.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

impl Run {
    pub(crate) async fn run(self) {
        if let Some(reason) = &self.assignment.bridge.halt {
            self.report.enter(State::Failed, reason);
            return self.stopped().await;
        }
        self.report.enter(State::Starting, "");
        let attempts = async {
            self.attempts().await;
            let last = self.memory.borrow().checkpoint;
            let mut recorded = self.recorded.subscribe();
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
        while let Ok(checkpoint) = memory
            .wait_for(is_new)
            .await
            .map(|memory| memory.checkpoint)
        {
            let format_version = self.context.catalog().version();
            if let Some(change) = self.assignment.record(checkpoint, format_version)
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
        let bridge = &self.assignment.bridge;
        let name = self.assignment.bridge.connection_name();
        let dial = Dial::of(&self.context, bridge, &name);
        let mut lease = Lease::of(&self.context.shared, bridge);
        loop {
            let began = Instant::now();
            let has_skipped_first = self.memory.borrow().skips_first_landmark;
            let attempt = async {
                match &bridge.job {
                    Job::Shovel(shovel) => shovel::attempt(self, dial, shovel).await,
                    Job::Link(link) if link.kind == Kind::Exchange => {
                        federation::attempt_exchange(self, dial, link).await
                    }
                    Job::Link(link) => federation::attempt_queue(self, dial, link).await,
                }
            };
            let leased = async {
                lease.renew().await?;
                tokio::select! {
                    result = attempt => result,
                    error = lease.ended() => Err(error),
                }
            };
            let result = contain_future(Box::pin(leased)).await;
            let result =
                result.unwrap_or_else(|panic| Err(Error::new(format!("it has crashed: {panic}"))));
            let Some(error) = result.err().filter(|_| self.stop.borrow().is_none()) else {
                return;
            };
            if self.memory.borrow().skips_first_landmark && !has_skipped_first {
                // The attempt has failed on a message that the shovel does not have to forward.
                continue;
            }
            if self.memory.borrow().caution.gives_up()
                || (error.is_of_message() && bridge.has_remote_source())
            {
                let restart = match bridge.job {
                    Job::Shovel(_) => {
                        format!("restart_shovel -p '{}' '{}'", bridge.vhost, bridge.name)
                    }
                    Job::Link(_) => format!("restart_federation_link {}", bridge.id()),
                };
                let reason = format!(
                    "{}; attempts could use up a delivery limit, so it waits for `warrenctl \
                     {restart}`",
                    error.text
                );
                tracing::warn!(vhost = %bridge.vhost, bridge = name, reason, "a bridge has failed");
                self.report.enter(State::Failed, &reason);
                return self.stopped().await;
            }
            let delay = Duration::from_millis(bridge.flow().reconnect_delay_ms);
            // A node that drains or shuts down sends its clients to the others, which is no
            // failure.
            let is_sent_away = error.is(ReplyCode::ConnectionForced)
                && self.report.status().state != State::Failed
                && !delay.is_zero();
            if is_sent_away {
                self.report.enter(State::Starting, &error.text);
            } else if self.report.enter(State::Failed, &error.text) {
                tracing::warn!(vhost = %bridge.vhost, bridge = name, reason = error.text, "a bridge has failed");
            }
            let pause = if is_sent_away {
                RETRY_PAUSE.saturating_sub(began.elapsed())
            } else {
                delay
            };
            tokio::select! {
                () = self.stopped() => return,
                () = sleep(pause), if !delay.is_zero() => self.report.status().reconnects += 1,
            }
        }
    }
}

/// Deletes what a bridge has declared for itself at its source, unless its `successor` uses it.
pub(crate) async fn clean_up(context: Rc<Context>, bridge: Bridge, successor: Option<Box<Bridge>>) {
    let name = bridge.connection_name();
    let dial = Dial::of(&context, &bridge, &name);
    let delete = async {
        match &bridge.job {
            Job::Shovel(shovel) => {
                shovel::clean_up(dial, &bridge, shovel, successor.as_deref()).await
            }
            Job::Link(link) => federation::clean_up(dial, link).await,
        }
    };
    if let Err(error) = timeout(CLEAN_UP_TIMEOUT, Box::pin(delete))
        .await
        .unwrap_or_else(|elapsed| Err(elapsed.into()))
    {
        tracing::warn!(vhost = %bridge.vhost, bridge = name, reason = error.text, "a bridge's queue or binding stays at its source");
    }
}
