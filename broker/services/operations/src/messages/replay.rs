//! A *replay* is release 0.1.0's name for a move or a discard. It selects messages by words, by their
//! origin or by digests, and without any of these takes all. The HTTP API does not wait for its end:
//! see [`begin_in_background`].

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::sync::oneshot;
use warren_api::{
    Access, Caller, Cause, Details, Effect, Failure, Form, Handlers, Operation, Scope,
};
use warren_directory::contain::catch_future_panic;

use super::contents::FirstDeath;
use super::interventions::{self, Action, Plan, Report, Target};
use super::replays::{ReplayOrigin, ReplayRequest, Replays};
use super::selection::Criteria;
use crate::Broker;

pub(super) fn register(handlers: &mut Handlers, replays: &Replays) {
    handlers.add::<ReplayMessages>(replays);
}

/// Moves messages back to the queues that dead-lettered them or to another queue, or discards them.
// Unknown fields are refused: without its misspelled filter, a replay would take all messages.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplayMessages {
    pub vhost: String,
    /// The queue that the messages are taken from.
    pub source_queue: String,
    /// Where the messages go: to the queue in which each has last failed, to `queue`, or nowhere.
    #[schemars(extend("enum" = ["origin", "queue", "nowhere"]))]
    pub to: Option<String>,
    /// The queue that the messages go to, if `to` is `queue`.
    pub queue: Option<String>,
    /// Only the messages that contain all these words, as whole words.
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
    /// Only counts the messages, and shows a sample.
    #[serde(default)]
    pub dry_run: bool,
    /// Gets the replay's id as soon as it runs.
    #[serde(skip)]
    started_tx: Option<oneshot::Sender<u32>>,
}

/// A replay that has been started.
#[derive(Debug, Serialize, JsonSchema)]
pub struct StartedReplay {
    /// The replay's id in the list of replays.
    pub id: u32,
}

impl Operation for ReplayMessages {
    const NAME: &str = "replay_messages";
    const ACCESS: Access = Access::Management;
    type Reply = Report;
    type Service = Replays;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    /// The search terms are left out, because they are parts of messages.
    fn effect(&self) -> Effect {
        if self.dry_run {
            return Effect::Reads;
        }
        let is_filtered = self.search.is_some() || self.origin.is_some() || self.digests.is_some();
        let details = Details::new()
            .with("queue", &self.source_queue)
            .with_optional("to", self.to.as_ref())
            .with_optional("target", self.queue.as_ref())
            .with_optional("limit", self.limit)
            .with("filtered", is_filtered);
        Effect::Changes(details)
    }

    async fn run(self, replays: &Replays, caller: &Caller) -> Result<Report, Failure> {
        interventions::run(replays, caller, self.into_plan()?).await
    }
}

impl ReplayMessages {
    fn action(&self) -> Result<Action, Failure> {
        match self.to.as_deref().unwrap_or_default() {
            "origin" => Ok(Action::Move(Target::Origin)),
            "queue" => match &self.queue {
                Some(name) => Ok(Action::Move(Target::Queue(name.clone()))),
                None => Err(Failure::invalid("[{key_missing,queue}]")),
            },
            "nowhere" => Ok(Action::Discard),
            other => Err(Failure::invalid(format!(
                "to must be origin, queue or nowhere, not '{other}'"
            ))),
        }
    }

    fn into_plan(self) -> Result<Plan, Failure> {
        if self
            .search
            .as_ref()
            .is_some_and(|words| words.trim().is_empty())
        {
            return Err(Failure::invalid(
                "search is empty: leave it out to take all messages",
            ));
        }
        let criteria = Criteria {
            search: self.search.clone().unwrap_or_default(),
            wants_whole_words: true,
            origin: self.origin.clone().map(read_origin).transpose()?,
            ..Criteria::default()
        };
        let action = self.action()?;
        let limit = positive("limit", self.limit)?;
        let per_second = positive("per_second", self.per_second)?;

        let shown_request = ReplayRequest {
            to: self.to,
            queue: self.queue,
            origin: self.origin,
            search: self.search,
            digests: self.digests.as_ref().map(|_| true),
            limit: self.limit,
            per_second: self.per_second,
            resumes: self.resumes,
            ..ReplayRequest::default()
        };
        Ok(Plan {
            vhost: self.vhost,
            queue: Some(self.source_queue),
            criteria,
            digests: self.digests,
            limit,
            per_second,
            is_dry_run: self.dry_run,
            shown_request: Some(shown_request.into_fields()?),
            started_tx: self.started_tx,
            ..Plan::new(action)
        })
    }
}

fn read_origin(given: Map<String, Value>) -> Result<FirstDeath, Failure> {
    let origin: ReplayOrigin = Form::of::<ReplayOrigin>().read(given)?;
    Ok(FirstDeath {
        reason: origin.reason,
        queue: origin.queue,
        exchange: origin.exchange,
    })
}

fn positive(name: &str, number: Option<i64>) -> Result<Option<u64>, Failure> {
    match number {
        Some(number) if number <= 0 => {
            let text = format!("{name} must be positive, not {number}");
            Err(Failure::invalid(text))
        }
        _ => Ok(number.map(i64::unsigned_abs)),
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

    let id = match started_rx.await {
        Ok(id) => id,
        // The operation has failed before the replay started.
        Err(_) => task.await.map_err(|_| interrupted())??.id,
    };
    Ok(StartedReplay { id })
}

fn interrupted() -> Failure {
    Failure::new(Cause::Failed, "the replay was interrupted")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn plan(mut body: Value) -> Result<Plan, Failure> {
        body["vhost"] = "/".into();
        body["source_queue"] = "dead".into();
        let request: ReplayMessages =
            serde_json::from_value(body).expect("it has a replay's fields");
        request.into_plan()
    }

    #[test]
    fn invalid_requests_are_refused_with_a_reason() {
        for (body, reason) in [
            (json!({}), "to must be origin, queue or nowhere, not ''"),
            (json!({"to": "queue"}), "[{key_missing,queue}]"),
            (
                json!({"to": "origin", "limit": 0}),
                "limit must be positive, not 0",
            ),
            (json!({"to": "nowhere", "search": " "}), "search is empty"),
            (
                json!({"to": "nowhere", "search": "x".repeat(5_000)}),
                "apart from digests",
            ),
            (
                json!({"to": "origin", "origin": {"raeson": "expired"}}),
                "unknown field 'raeson'; the fields are: reason, queue, exchange",
            ),
        ] {
            let failure = plan(body).err().expect("it is wrong");
            assert!(failure.text.starts_with(reason), "{}", failure.text);
        }
    }

    #[test]
    fn the_list_of_replays_does_not_keep_digests() {
        let digests = vec!["digest"; 5_000];
        let plan = plan(json!({"to": "origin", "resumes": 7, "digests": digests}));
        assert_eq!(
            plan.expect("it is valid").shown_request.map(Value::Object),
            Some(json!({"to": "origin", "resumes": 7, "digests": true}))
        );
    }
}
