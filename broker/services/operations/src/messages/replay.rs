//! Moves messages from a dead-letter queue back to their original queue or to another queue, or
//! discards them.
//!
//! The replay runs with the permissions of the requesting user, and stops when that user's token
//! expires. The operation lasts as long as the replay, so that the audit trail can tell how many
//! messages it has discarded. The HTTP API does not wait for that: see [`begin_in_background`].

use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::sync::oneshot;
use tokio::time::timeout;
use warren_api::caller::has_remote_permissions;
use warren_api::permits::{Permit, Permits};
use warren_api::{
    Access, Caller, Cause, Details, Document, Effect, Failure, Handlers, Operation, Scope,
};
use warren_directory::clock;
use warren_directory::contain::catch_future_panic;
use warren_directory::files::SocketLimits;
use warren_machines::auth::{HttpCaller, Principal, UserKey};

use self::mover::{Mover, Sessions};
pub use self::plan::ReplayRequest;
use self::plan::{Plan, ReplayOrigin, Target};
use super::known_queue;
use super::replays::{ReplayRow, ReplayState, Replays};
use crate::Broker;

mod mover;
mod plan;

/// The maximum number of running replays on a node.
const RUNNING_MAX: usize = 32;
/// How long a request waits for a running replay to end. A replay must not start after its user has
/// given up.
const START_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn register(handlers: &mut Handlers, replays: &Replays) {
    let sessions = SocketLimits::of_process().internal_sessions;
    handlers.add::<ReplayMessages>(&ReplayService {
        replays: replays.clone(),
        local_permits: Arc::new(permits(sessions)),
        remote_permits: Arc::new(permits(sessions)),
    });
}

/// Moves messages back to the queues that dead-lettered them or to another queue, or discards them.
// Unknown fields are refused: without its misspelled filter, a replay would take all messages.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplayMessages {
    pub vhost: String,
    /// The queue that the messages are taken from.
    pub source_queue: String,
    /// Where the messages go: to the queue that first dead-lettered each, to `queue`, or nowhere.
    #[schemars(extend("enum" = ["origin", "queue", "nowhere"]))]
    pub to: Option<String>,
    /// The queue that the messages go to, if `to` is `queue`.
    pub queue: Option<String>,
    /// Only the messages that contain all these words.
    pub search: Option<String>,
    /// Only the dead letters with this origin.
    #[schemars(with = "Option<ReplayOrigin>")]
    pub origin: Option<Map<String, Value>>,
    /// Only the messages with these digests. Each entry selects one message.
    pub digests: Option<Vec<String>>,
    /// The most messages to move.
    pub limit: Option<i64>,
    /// The most messages to move per second.
    pub per_second: Option<i64>,
    /// The id of an earlier replay that this one continues. It is only shown in the list of replays.
    pub resumes: Option<u32>,
    /// Gets the replay's id as soon as it runs.
    #[serde(skip)]
    started_tx: Option<oneshot::Sender<u32>>,
}

/// A replay that has been started.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct StartedReplay {
    /// The replay's id in the list of replays.
    pub id: u32,
    /// The final progress report, once the replay has ended.
    #[serde(skip)]
    end: Option<ReplayRow>,
    #[serde(skip)]
    is_discarding: bool,
}

impl Document for StartedReplay {
    fn messages_removed(&self) -> Option<u64> {
        match &self.end {
            Some(end) if self.is_discarding => Some(end.moved),
            _ => None,
        }
    }

    fn shortfall(&self) -> Option<Failure> {
        self.check_complete().err()
    }
}

impl StartedReplay {
    /// Fails unless every selected message has left the queue, so that a script does not go on to
    /// purge it.
    pub(crate) fn check_complete(&self) -> Result<(), Failure> {
        let end = self.end.as_ref().ok_or_else(interrupted)?;
        if end.state == ReplayState::Done && end.left == 0 {
            return Ok(());
        }

        let reason = if end.reason.is_empty() {
            "An operator has stopped it"
        } else {
            &end.reason
        };
        let text = format!(
            "replay {} is incomplete, after {} moved messages. {reason}",
            end.id, end.moved
        );
        Err(Failure::new(Cause::Failed, text))
    }
}

impl Operation for ReplayMessages {
    const NAME: &str = "replay_messages";
    const ACCESS: Access = Access::Management;
    type Reply = StartedReplay;
    type Service = ReplayService;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    /// The search terms are left out, because they are parts of messages.
    fn effect(&self) -> Effect {
        let is_filtered = self.search.is_some() || self.origin.is_some() || self.digests.is_some();
        let details = Details::new()
            .with("queue", &self.source_queue)
            .with_optional("to", self.to.as_ref())
            .with_optional("target", self.queue.as_ref())
            .with_optional("limit", self.limit)
            .with("filtered", is_filtered);
        Effect::Changes(details)
    }

    async fn run(self, service: &ReplayService, caller: &Caller) -> Result<StartedReplay, Failure> {
        let replays = &service.replays;
        let broker = &replays.broker;
        let source = known_queue(broker, &self.vhost, &self.source_queue)?;
        let plan = Plan::of(&self)?;
        let request = ReplayRequest::of(&self).into_fields()?;
        if let Target::Queue(name) = &plan.target {
            let Some(target) = broker.view.queue(&self.vhost, name) else {
                return Err(Failure::missing(format!("queue_not_found: {name}")));
            };
            if target.group == source.group {
                return Err(Failure::invalid("the messages are in that queue already"));
            }
        }

        let user = caller.required_user()?;
        let _permit = service.acquire_permit(user).await?;
        if self.is_abandoned() {
            return Err(Failure::timed_out());
        }
        let sessions = Sessions::open(broker, &without_expiry(user), &source).await?;

        let id = rand::random();
        let row = ReplayRow {
            id,
            node: broker.own_name().to_owned(),
            vhost: self.vhost,
            queue: self.source_queue,
            target: plan.target.describe().to_owned(),
            total: sessions.ready_count,
            started_at: clock::wall_clock_ms(),
            request,
            ..ReplayRow::default()
        };
        replays.add(row.clone());
        if let Some(started_tx) = self.started_tx {
            // The send fails if the client has disconnected.
            let _ = started_tx.send(id);
        }

        let is_discarding = plan.target == Target::Nowhere;
        let mover = Mover::new(replays, plan, sessions, row, user.principal.expires_ms);
        let end = Box::pin(mover.run()).await;
        replays.table.update(&end);
        broker.caches.invalidate();
        Ok(StartedReplay {
            id,
            end: Some(end),
            is_discarding,
        })
    }
}

impl ReplayMessages {
    /// Whether the client has stopped waiting for the replay to start.
    fn is_abandoned(&self) -> bool {
        let started_tx = self.started_tx.as_ref();
        started_tx.is_some_and(oneshot::Sender::is_closed)
    }
}

/// Performs a replay in a task of its own, and returns as soon as it runs.
///
/// # Errors
///
/// Fails if the replay does not start.
pub async fn begin_in_background(
    broker: &Broker,
    mut replay: ReplayMessages,
    caller: Caller,
) -> Result<StartedReplay, Failure> {
    let (started_tx, started_rx) = oneshot::channel();
    replay.started_tx = Some(started_tx);
    let broker = broker.clone();
    let task = actix_rt::spawn(async move {
        let performing = broker.handlers().perform(replay, caller);
        catch_future_panic(performing)
            .await
            .unwrap_or_else(|panic| {
                tracing::error!(%panic, "a replay has crashed");
                Err(interrupted())
            })
    });

    match started_rx.await {
        Ok(id) => Ok(StartedReplay {
            id,
            ..StartedReplay::default()
        }),
        // The operation has failed before the replay started.
        Err(_) => task.await.map_err(|_| interrupted())?,
    }
}

fn interrupted() -> Failure {
    Failure::new(Cause::Failed, "the replay was interrupted")
}

/// The user for a replay's sessions. The replay watches the expiry of the user's token itself,
/// because sessions that end abruptly would leave duplicates.
fn without_expiry(user: &HttpCaller) -> Caller {
    let principal = Principal {
        expires_ms: None,
        ..Principal::clone(&user.principal)
    };
    Caller::User(HttpCaller {
        principal: principal.into(),
        ..user.clone()
    })
}

/// The state that [`ReplayMessages`] works with.
#[derive(Clone)]
pub struct ReplayService {
    replays: Replays,
    /// Each running replay holds one permit.
    local_permits: Arc<Permits<UserKey>>,
    /// For users whose requests may wait for a login backend, so that a slow backend holds up
    /// nobody else.
    remote_permits: Arc<Permits<UserKey>>,
}

impl ReplayService {
    async fn acquire_permit(&self, user: &HttpCaller) -> Result<Permit, Failure> {
        let permits = if has_remote_permissions(user) {
            &self.remote_permits
        } else {
            &self.local_permits
        };
        timeout(START_TIMEOUT, permits.acquire(user.principal.user_key(), 1))
            .await
            .map_err(|_| Failure::new(Cause::Unavailable, "too many replays are running"))
    }
}

/// The permits for running replays, given the number of sessions that operations have. A replay
/// holds two sessions, so all replays together take about half of them.
fn permits<K: Ord>(sessions: usize) -> Permits<K> {
    let total = (sessions / 4).clamp(2, RUNNING_MAX);
    Permits::new(total, total.div_ceil(2))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn replays_leave_sessions_for_other_requests() {
        for sessions in [5, 14, 256] {
            let permits = permits(sessions);
            let start = |user: String| permits.acquire(user, 1).now_or_never();
            let own: Vec<_> = (0..sessions)
                .filter_map(|_| start("greedy".to_owned()))
                .collect();
            let others: Vec<_> = (0..sessions)
                .filter_map(|user| start(user.to_string()))
                .collect();
            assert!(!own.is_empty() && !others.is_empty(), "{sessions}");
            assert!(2 * (own.len() + others.len()) < sessions, "{sessions}");
        }
    }
}
