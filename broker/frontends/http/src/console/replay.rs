//! Moves messages from a dead-letter queue back to their original queue or to another queue, or
//! discards them.
//!
//! ```text
//!   queue ── delivery ──▶ chosen? ──── put ────▶ target
//!     ▲                      │no                   │
//!     │                      ▼                     ▼
//!     └── requeued ◀──── held until the end     confirm ── acknowledge ──▶ gone from the queue
//! ```
//!
//! A message is acked only after a majority has its copy. If this node crashes in between, the
//! message is in both queues: nothing is lost, and at worst a few messages are duplicated. The
//! replay runs with the permissions of the requesting user, and stops when that user's token
//! expires.
//!
//! The copy is the message as it was first published, with its deaths: see [`ReplayedDeadLetter`].

use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;

use serde_json::{Map, Value, json};
use tokio::sync::oneshot;
use tokio::time::{Duration, Instant, sleep_until, timeout};
use warren_api::{Cause, Failure, ReplayRow, ReplayState, Scan};
use warren_directory::clock;
use warren_directory::contain::catch_future_panic;
use warren_machines::auth::{HttpCaller, Principal};
use warren_operations::queues::browse::{Contents, check_search, words};
use warren_proto::record::Outcome as Settlement;
use warren_proto::version;
use warren_replicas::queue::ReplayedDeadLetter;
use warren_session::internal::{Client, State};
use warren_session::session::{self, Confirm, Reason, Refusal, TagSelection};

use crate::access::{is_administrator, user_of};
use crate::permits::Permits;
use crate::request::{Call, Fields};
use crate::response::{Handled, Response};
use crate::{Api, client, queues};
use warren_operations::dispatch;
use warren_operations::queues::replays;

/// How many republished messages may wait for their confirms at a time.
const UNCONFIRMED_MAX: usize = 256;
/// The limit for skipped messages. They stay unacked until the end, so that the queue does not
/// redeliver them.
const KEPT_MAX: u64 = 500_000;
/// The replay ends if no delivery arrives for this long. Longer than a leader election.
const IDLE: Duration = Duration::from_secs(15);
const CATCH_UP: Duration = Duration::from_millis(20);
const CONSUMER_TAG: &str = "console-replay";
/// The interval between progress reports.
const PROGRESS: Duration = Duration::from_millis(200);
/// The maximum number of running replays on a node.
const RUNNING_MAX: usize = 32;
/// How long a request waits for a running replay to end. A replay must not start after its user has
/// given up.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Limits for the body of a replay request, without its `digests`, because every node keeps a copy:
/// its length as JSON, and the number of its values.
const REQUEST_BYTES_MAX: usize = 4 << 10;
const REQUEST_VALUES_MAX: usize = 32;

#[derive(Clone, Debug, PartialEq)]
enum Target {
    /// The queue that first dead-lettered the message.
    Origin,
    Queue(String),
    /// The messages are discarded.
    Nowhere,
}

/// Which messages to move, where to, and how fast.
#[derive(Clone, Debug)]
struct Plan {
    scan: Scan,
    words: Vec<String>,
    /// How many messages remain to be moved for each digest. `None` selects all that match the
    /// filter.
    chosen: Option<HashMap<String, u64>>,
    target: Target,
    limit: u64,
    /// The time between two messages.
    pace: Option<Duration>,
}

impl Plan {
    fn read(fields: &Fields) -> Result<Self, Response> {
        // Without its filter, a replay would take all messages.
        fields.only(&[
            "to",
            "queue",
            "search",
            "origin",
            "digests",
            "limit",
            "per_second",
            "resumes",
        ])?;
        let natural = |key: &str| match fields.integer(key)? {
            Some(number @ ..=0) => Err(Response::bad_request(format!(
                "{key} must be positive, not {number}"
            ))),
            number => Ok(number.map(i64::unsigned_abs)),
        };
        Fields(fields.object("origin")?).only(&["reason", "queue", "exchange"])?;
        let origin = fields
            .get("origin")
            .cloned()
            .map(serde_json::from_value)
            .transpose();
        let origin = origin.map_err(|error| Response::bad_request(format!("origin: {error}")))?;
        let scan = Scan {
            search: check_search(fields.text("search")?)?.to_owned(),
            origin,
            ..Scan::default()
        };
        let mut chosen = fields.get("digests").map(|_| HashMap::new());
        if let Some(chosen) = &mut chosen {
            fields
                .list("digests")?
                .into_iter()
                .for_each(|digest| *chosen.entry(digest).or_default() += 1);
        }
        let target = match fields.text("to")? {
            "origin" => Target::Origin,
            "queue" => {
                fields.need(&["queue"])?;
                Target::Queue(fields.text("queue")?.to_owned())
            }
            "nowhere" => Target::Nowhere,
            other => {
                return Err(Response::bad_request(format!(
                    "to must be origin, queue or nowhere, not '{other}'"
                )));
            }
        };
        let per_second = natural("per_second")?;
        Ok(Self {
            words: words(&scan),
            scan,
            chosen,
            target,
            limit: natural("limit")?.unwrap_or(u64::MAX),
            pace: per_second.map(|per_second| {
                Duration::from_secs(1) / u32::try_from(per_second).unwrap_or(u32::MAX)
            }),
        })
    }

    /// Whether to move this message. If it was selected by digest, decrements that digest's count.
    fn takes(&mut self, contents: &Contents) -> bool {
        let take = |chosen: &mut HashMap<String, u64>| {
            chosen
                .get_mut(&contents.digest())
                .filter(|left| **left > 0)
                .map(|left| *left -= 1)
                .is_some()
        };
        contents.is_meant(&self.scan, &self.words) && self.chosen.as_mut().is_none_or(take)
    }

    /// Whether the limit is reached or all selected messages have been found.
    fn is_done(&self) -> bool {
        self.limit == 0
            || self
                .chosen
                .as_ref()
                .is_some_and(|chosen| chosen.values().all(|left| *left == 0))
    }
}

/// The permits for running replays, given the number of the HTTP API's sessions. A replay holds two
/// sessions, so all replays together take about half of them.
pub(crate) fn permits<K: Ord>(sessions: usize) -> Permits<K> {
    let total = (sessions / 4).clamp(2, RUNNING_MAX);
    Permits::new(total, total.div_ceil(2))
}

/// The body of a replay request in the form that [`ReplayRow::request`] stores: a list of `digests`
/// becomes `true`.
fn summary(mut fields: Fields) -> Result<Map<String, Value>, Response> {
    if fields.get("digests").is_some() {
        fields.0.insert("digests".to_owned(), true.into());
    }
    let text = serde_json::to_string(&fields.0).expect("it was parsed from JSON");
    if text.len() > REQUEST_BYTES_MAX || warren_api::json::shape(&text).values > REQUEST_VALUES_MAX
    {
        return Err(Response::bad_request(format!(
            "apart from digests, a replay may have {REQUEST_BYTES_MAX} bytes and \
             {REQUEST_VALUES_MAX} values"
        )));
    }
    Ok(fields.0)
}

/// Starts a replay in the background and responds with its id.
pub(crate) async fn begin(api: Rc<Api>, call: Call) -> Handled {
    let (ended_tx, _) = oneshot::channel();
    begin_and_report(api, call, ended_tx).await
}

/// Waits for the end of a replay. Fails unless every selected message has left the queue, so that a
/// script does not go on to purge it.
pub(crate) async fn await_end(ended_rx: oneshot::Receiver<ReplayRow>) -> Result<(), Failure> {
    let row = ended_rx
        .await
        .map_err(|_| Failure::new(Cause::Failed, "the replay was interrupted"))?;
    if row.state == ReplayState::Done && row.left == 0 {
        return Ok(());
    }
    let reason = if row.reason.is_empty() {
        "An operator has stopped it"
    } else {
        &row.reason
    };
    let text = format!(
        "replay {} is incomplete, after {} moved messages. {reason}",
        row.id, row.moved
    );
    Err(Failure::new(Cause::Failed, text))
}

/// Starts a replay in the background and responds with its id. `ended_tx` gets the final progress
/// report, once the messages that stay are back in their queue.
pub(crate) async fn begin_and_report(
    api: Rc<Api>,
    call: Call,
    ended_tx: oneshot::Sender<ReplayRow>,
) -> Handled {
    let catalog = api.broker.catalog();
    let queue = queues::known(&catalog, &call)?;
    let fields = call.fields()?;
    let plan = Plan::read(&fields)?;
    let request = summary(fields)?;
    if let Target::Queue(name) = &plan.target {
        let missing = || Response::missing(format!("queue_not_found: {name}"));
        let target = catalog.queue(&queue.vhost, name).ok_or_else(missing)?;
        if target.group == queue.group {
            return Err(Response::bad_request(
                "the messages are in that queue already",
            ));
        }
    }
    let user = user_of(&call)?;
    // The replay watches the expiry itself. Sessions that end abruptly would leave duplicates.
    let expires_ms = user.principal.expires_ms.unwrap_or(u64::MAX);
    let principal = Principal {
        expires_ms: None,
        ..Principal::clone(&user.principal)
    };
    let user = &HttpCaller {
        principal: principal.into(),
        ..user.clone()
    };
    let permit = timeout(
        START_TIMEOUT,
        api.budget_of(user)
            .replays
            .acquire(user.principal.user_key(), 1),
    )
    .await;
    let permit = permit.map_err(|_| Response::unavailable("too many replays are running"))?;
    let (vhost, name) = (queue.vhost.to_string(), queue.name.to_string());
    let mut source = client::open(&api.broker, &call.caller(), &vhost).await?;
    let counts = source.request(session::Request::InspectQueue {
        name: &queue.name,
        wants_counts: true,
    });
    let session::Answer::Queue { ready_count, .. } = counts.await? else {
        return Err(Response::unavailable("the queue did not answer"));
    };
    let target = client::open(&api.broker, &call.caller(), &vhost).await?;
    source.consume(&name, CONSUMER_TAG).await?;
    let row = ReplayRow {
        id: rand::random::<u32>(),
        node: api.broker.own_name().to_owned(),
        vhost,
        queue: name,
        target: match &plan.target {
            Target::Origin => "the original queues".to_owned(),
            Target::Queue(name) => name.clone(),
            Target::Nowhere => "nowhere".to_owned(),
        },
        total: ready_count,
        started_at: clock::wall_clock_ms(),
        request,
        ..ReplayRow::default()
    };
    let id = row.id;
    replays::add_replay(&api.broker, row.clone());
    actix_rt::spawn(async move {
        let replay = Replay {
            api: api.clone(),
            plan,
            expires_ms,
            row,
            source,
            target,
            unconfirmed: BTreeMap::new(),
            copies: 0,
        };
        let row = replay.run().await;
        drop(permit);
        replays::note_replay(&api.broker, &row);
        api.broker.caches.invalidate();
        // The send fails if nobody waits for the end.
        drop(ended_tx.send(row));
    });
    Ok(Response::json(&json!({"id": id})).with_status(202))
}

struct Replay {
    api: Rc<Api>,
    plan: Plan,
    expires_ms: u64,
    row: ReplayRow,
    /// The consuming session. It is read only while the confirm window has room, so the backlog
    /// stays in the queue.
    source: Client,
    target: Client,
    /// The delivery tag of the original of each unconfirmed copy, by the copy's sequence number.
    unconfirmed: BTreeMap<u64, u64>,
    copies: u64,
}

impl Replay {
    /// Returns the final progress report.
    async fn run(mut self) -> ReplayRow {
        let work = async {
            let outcome = self.move_messages().await;
            // Also after an error: a copy that is confirmed now would be a duplicate if its
            // original were requeued.
            let settled = self.settle_confirmed(0).await;
            outcome.and_then(|state| settled.map(|()| state))
        };
        match catch_future_panic(work).await {
            Ok(Ok(state)) => self.row.state = state,
            Ok(Err(refusal)) => {
                (self.row.state, self.row.reason) = (ReplayState::Failed, refusal.text)
            }
            Err(panic) => {
                tracing::error!(%panic, "a replay has crashed");
                (self.row.state, self.row.reason) = (
                    ReplayState::Failed,
                    format!("The replay has crashed: {panic}"),
                );
            }
        }
        // The messages that were not moved must not count as failed deliveries, or repeated replays
        // would push them over the queue's delivery limit. If this call fails, the session has
        // ended and the queue requeues them itself.
        drop(self.source.requeue_and_close().await);
        self.row
    }

    async fn move_messages(&mut self) -> Result<ReplayState, Refusal> {
        let (mut next, mut noted) = (Instant::now(), Instant::now());
        while self.row.looked_at < self.row.total && !self.plan.is_done() {
            let skipped = self.row.looked_at - self.row.moved - self.unconfirmed.len() as u64;
            if skipped == KEPT_MAX {
                self.row.reason = format!("A replay skips at most {KEPT_MAX} messages");
                return Ok(ReplayState::Stopped);
            }
            let Some(got) = self.source.next_delivery(IDLE).await? else {
                self.row.reason = "The queue delivered no more messages".to_owned();
                return Ok(ReplayState::Stopped);
            };
            if clock::now_ms() >= self.expires_ms {
                self.row.reason = "The token with which the replay began has expired".to_owned();
                return Ok(ReplayState::Stopped);
            }
            let contents = Contents::of(&got)?;
            self.row.looked_at += 1;
            if self.plan.takes(&contents) {
                if let Some(pace) = self.plan.pace {
                    sleep_until(next).await;
                    // At high rates the timer's resolution is coarser than `pace`, so let the
                    // replay make up for a delay of up to `CATCH_UP`.
                    next = (next + pace).max(Instant::now() - CATCH_UP);
                }
                self.plan.limit -= 1;
                self.pass_on(got.delivery_tag, &contents).await?;
            }
            self.settle_confirmed(UNCONFIRMED_MAX - 1).await?;
            if noted.elapsed() > PROGRESS {
                noted = Instant::now();
                if !replays::note_replay(&self.api.broker, &self.row) {
                    return Ok(ReplayState::Stopped);
                }
            }
        }
        Ok(ReplayState::Done)
    }

    async fn pass_on(&mut self, delivery_tag: u64, contents: &Contents) -> Result<(), Refusal> {
        let queue = match &self.plan.target {
            Target::Origin => &contents.origin().queue,
            Target::Queue(name) => name,
            Target::Nowhere => {
                self.row.moved += 1;
                return self
                    .source
                    .settle(TagSelection::One(delivery_tag), Settlement::Ack);
            }
        };
        if let Some(reason) = self.obstacle(queue) {
            // The message stays in the source queue.
            self.row.left += 1;
            self.row.reason = reason;
            return Ok(());
        }
        let copy = ReplayedDeadLetter::new(&contents.stored, queue);
        let copy =
            copy.ok_or_else(|| Refusal::new(Reason::InternalError, "A message cannot be read"))?;
        self.target.write_to_queue(queue, copy.as_publish()).await?;
        self.copies += 1;
        self.unconfirmed.insert(self.copies, delivery_tag);
        Ok(())
    }

    /// Why no message can be moved to this queue.
    fn obstacle(&self, name: &str) -> Option<String> {
        if name.is_empty() {
            return Some("Some messages have no original queue".to_owned());
        }
        let view = self.api.broker.view();
        let Some(queue) = view.queue(&self.row.vhost, name) else {
            return Some(format!("The queue '{name:.255}' does not exist any more"));
        };
        if queue.settings.requires_unique_keys()
            && view.catalog().format_version() < version::REPLAY_SKIPS_DEDUPLICATION
        {
            return Some(format!(
                "The queue '{name}' would drop duplicates until all feature flags are enabled"
            ));
        }
        None
    }

    /// Acks the originals of the confirmed copies, and waits until at most `unconfirmed_max` copies
    /// are left.
    async fn settle_confirmed(&mut self, unconfirmed_max: usize) -> Result<(), Refusal> {
        let mut outcome = Ok(());
        loop {
            let confirm = match self.target.take_from_state(State::take_confirm) {
                Some(confirm) => Ok(confirm),
                None if self.unconfirmed.len() > unconfirmed_max => {
                    self.target.next_confirm().await
                }
                None => return outcome,
            };
            match confirm {
                Ok(Confirm::Ack { tag, multiple }) => {
                    for (_, original) in self
                        .unconfirmed
                        .extract_if(if multiple { 0 } else { tag }..=tag, |_, _| true)
                    {
                        self.row.moved += 1;
                        let settled = self
                            .source
                            .settle(TagSelection::One(original), Settlement::Ack);
                        outcome = outcome.and(settled);
                    }
                }
                Ok(Confirm::Nack { tag, .. }) => {
                    self.unconfirmed.remove(&tag);
                    let full = Refusal::new(
                        Reason::PreconditionFailed,
                        "The target refuses messages: it may be full",
                    );
                    outcome = outcome.and(Err(full));
                }
                Err(refusal) => return outcome.and(Err(refusal)),
            }
        }
    }
}

/// The replays of virtual hosts that the user may see.
async fn visible(api: &Api, call: &Call) -> Result<Vec<Value>, Response> {
    let (user, catalog) = (user_of(call)?, api.broker.catalog());
    let mut rows = dispatch::perform(&api.broker, call.request("list_replays")).await?;
    rows.retain(|row| user.may_see_vhost(row["vhost"].as_str().unwrap_or_default(), &catalog));
    Ok(rows)
}

pub(crate) async fn list(api: Rc<Api>, call: Call) -> Handled {
    Ok(Response::json(&visible(&api, &call).await?.into()))
}

/// Stops a replay, if the user is an administrator or may read its source queue.
pub(crate) async fn stop(api: Rc<Api>, call: Call) -> Handled {
    let id: u32 = call
        .name("replay")
        .parse()
        .map_err(|_| Response::not_found())?;
    let rows = visible(&api, &call).await?;
    let row = rows
        .iter()
        .find(|row| row["id"] == id)
        .ok_or_else(Response::not_found)?;
    let (user, [vhost, queue]) = (
        user_of(&call)?,
        ["vhost", "queue"].map(|key| row[key].as_str().unwrap_or_default()),
    );
    if !is_administrator(user) {
        api.check_read(user, vhost, queue).await?;
    }
    dispatch::perform(&api.broker, call.request("stop_replay").with("id", id)).await?;
    Ok(Response::done())
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use warren_model::types::{Properties, Table};

    use super::*;

    fn plan(body: Value) -> Result<Plan, Response> {
        let fields = match body {
            Value::Object(fields) => fields,
            _ => Map::new(),
        };
        Plan::read(&Fields(fields))
    }

    fn message(body: &'static [u8], queue: &str) -> Contents {
        let mut headers = Table::new();
        headers.insert(
            "x-first-death-queue",
            warren_model::types::Value::LongStr(queue.to_owned().into()),
        );
        Contents {
            exchange: "e".to_owned(),
            routing_key: "k".to_owned(),
            properties: Properties {
                headers: Some(headers),
                ..Properties::default()
            },
            body: body.into(),
            stored: bytes::Bytes::new(),
        }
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
        ] {
            let answer = plan(body).expect_err("it is wrong");
            let body: Value = serde_json::from_slice(&answer.body).expect("an error is JSON");
            assert_eq!(body["reason"], reason);
        }
    }

    #[test]
    fn only_a_short_request_is_kept() {
        let kept = |body: Value| {
            summary(Fields(crate::objects::fields(body)))
                .ok()
                .map(Value::Object)
        };
        let digests = vec!["digest"; 5_000];
        assert_eq!(
            kept(json!({"to": "origin", "resumes": 7, "digests": digests})),
            Some(json!({"to": "origin", "resumes": 7, "digests": true}))
        );
        assert_eq!(kept(json!({"a": "x".repeat(REQUEST_BYTES_MAX)})), None);
        assert_eq!(kept(json!({"a": vec![0; REQUEST_VALUES_MAX]})), None);
    }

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

    #[test]
    fn each_digest_selects_one_of_several_identical_messages() {
        let (one, other) = (message(b"1", "orders"), message(b"2", "orders"));
        let digest = one.digest();
        let mut plan =
            plan(json!({"to": "origin", "digests": [digest, digest]})).expect("a good order");
        let taken = [&one, &other, &one, &one].map(|got| plan.takes(got));
        assert_eq!(taken, [true, false, true, false]);
        assert!(plan.is_done());
        assert_eq!(one.origin().queue, "orders");
    }
}
