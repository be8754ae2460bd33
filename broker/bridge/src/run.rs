//! The life of a bridge on the node that runs it: attempts, the pauses between them, and its end.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use warren_runtime::contain::contain_future;

use crate::definition::{Bridge, Job, Kind};
use crate::end::{Dial, Error, Result};
use crate::federation::{ExchangeLink, QueueLink};
use crate::pump::Pump;
use crate::shovel::RunningShovel;
use crate::status::{Report, State};
use crate::supervisor::{Context, TICK};

/// How long a bridge that is stopped may take to finish its step.
const STEP_GRACE: Duration = Duration::from_secs(1);
/// How long a removed link tries to delete its queue at the upstream.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a bridge stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    /// It goes on, on another node or with another definition.
    Restart,
    Removed,
}

/// What a kind of bridge does while it is connected.
pub(crate) trait Steps {
    /// One turn of the pump, and what is due between turns. Returns false once the bridge has done its work for good.
    async fn step(&mut self, pump: &mut Pump) -> Result<bool>;
}

pub(crate) struct Run {
    pub(crate) context: Rc<Context>,
    pub(crate) bridge: Bridge,
    pub(crate) report: Report,
    pub(crate) stop: watch::Receiver<Option<Stop>>,
}

impl Run {
    pub(crate) async fn run(self) {
        if let Some(reason) = &self.bridge.halt {
            self.report.enter(State::Failed, reason);
            self.stopped().await;
            return;
        }
        let name = self.bridge.connection_name();
        let dial =
            Dial { context: &self.context, vhost: &self.bridge.vhost, user: self.bridge.user.as_ref(), name: &name };
        self.report.enter(State::Starting, "");
        let mut is_cautious = false;
        loop {
            let result = contain_future(Box::pin(self.attempt(dial, &mut is_cautious))).await;
            let Err(error) = result.unwrap_or_else(|panic| Err(Error::new(format!("it has crashed: {panic}")))) else {
                break;
            };
            if self.report.enter(State::Failed, &error.text) {
                tracing::warn!(vhost = %self.bridge.vhost, bridge = name, reason = error.text, "a bridge has failed");
            }
            let delay_ms = self.bridge.flow().reconnect_delay_ms;
            tokio::select! {
                biased;
                () = self.stopped() => break,
                () = sleep(Duration::from_millis(delay_ms)), if delay_ms > 0 => self.report.status().reconnects += 1,
            }
        }
        if let Job::Link(link) = &self.bridge.job
            && link.kind == Kind::Exchange
            && link.upstream.cleans_up
            && *self.stop.borrow() == Some(Stop::Removed)
            && let cleaned = timeout(CLEAN_UP_TIMEOUT, Box::pin(ExchangeLink::clean_up(dial, link))).await
            && let Err(error) = cleaned.unwrap_or_else(|elapsed| Err(elapsed.into()))
        {
            tracing::warn!(vhost = %self.bridge.vhost, bridge = name, reason = error.text, "a link's queue stays at its upstream");
        }
    }

    /// Returns `Ok` if the bridge is stopped, or has deleted itself.
    async fn attempt(&self, dial: Dial<'_>, is_cautious: &mut bool) -> Result<()> {
        let (bridge, report) = (&self.bridge, &self.report);
        match &bridge.job {
            Job::Shovel(shovel) => self.drive(RunningShovel::connect(dial, bridge, shovel, report), is_cautious).await,
            Job::Link(link) if link.kind == Kind::Exchange => {
                self.drive(ExchangeLink::connect(dial, link, report), is_cautious).await
            }
            Job::Link(link) => self.drive(QueueLink::connect(dial, link, report), is_cautious).await,
        }
    }

    async fn drive<S: Steps>(
        &self,
        connect: impl Future<Output = Result<(Pump, S)>>,
        is_cautious: &mut bool,
    ) -> Result<()> {
        let connect = async {
            let connected = connect.await?;
            // A queue that was just declared may have made another node the owner.
            while !self.context.owns(&self.bridge) {
                sleep(TICK).await;
            }
            Ok::<_, Error>(connected)
        };
        let (mut pump, mut steps) = tokio::select! {
            connected = connect => connected?,
            () = self.stopped() => return Ok(()),
        };
        pump.is_cautious = *is_cautious;
        let mut overdue = pin!(async {
            self.stopped().await;
            sleep(STEP_GRACE).await;
        });
        let mut has_work = Ok(true);
        while matches!(has_work, Ok(true)) && self.stop.borrow().is_none() {
            tokio::select! {
                result = steps.step(&mut pump) => has_work = result,
                () = &mut overdue => {}
            }
        }
        *is_cautious = pump.is_cautious;
        let closed = pump.close().await;
        match has_work? {
            true => Ok(()),
            false => {
                closed?;
                self.context.delete(&self.bridge).await
            }
        }
    }

    async fn stopped(&self) {
        // An error means that the supervisor has ended.
        drop(self.stop.clone().wait_for(Option::is_some).await);
    }
}
