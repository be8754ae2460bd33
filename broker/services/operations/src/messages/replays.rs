//! The progress of moves, discards and other [interventions](super::interventions), and requests to
//! stop them. As in release 0.1.0, the list calls them all *replays*.
//!
//! A replay runs on the node that received the request. That node sends its progress to all others,
//! which keep a copy in memory. If only copies of a running replay are left, its node has died, and
//! the replay is reported as interrupted.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::time::timeout;
use warren_api::permits::{Permit, Permits};
use warren_api::{
    Access, Caller, Cause, Details, Effect, Failure, Handlers, Operation, Query, Removal, Row,
    Scope, json,
};
use warren_machines::auth::PermissionCheck;
use warren_machines::auth::UserKey;
use warren_machines::metadata;

use super::check_read_permission;
use crate::{Broker, peers};

/// How many replays a node remembers, besides those that it is running.
const HISTORY_MAX: usize = 50;
const BROADCAST_INTERVAL: Duration = Duration::from_millis(500);
/// The most replays that a node runs at once for users. One user gets half of them.
const RUNNING_MAX: usize = 32;
/// How long a request waits for a running replay to end. A replay must not start after its user has
/// given up.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Limits for a [`ReplayRequest`], of which every node keeps a copy: its length as JSON, and the
/// number of its values.
const REQUEST_BYTES_MAX: usize = 4 << 10;
const REQUEST_VALUES_MAX: usize = 32;

pub(super) fn register(handlers: &mut Handlers, replays: &Replays) {
    handlers.add::<ListReplays>(&replays.broker);
    handlers.add::<StopReplay>(&replays.broker);
    handlers.add::<StopVisibleReplay>(&replays.broker);
    handlers.add_query::<KnownReplays>(replays);
    handlers.add_query::<StopLocalReplay>(replays);
    handlers.add_query::<ReplayProgress>(replays);
}

/// Lists the replays that are under way, or have ended lately.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListReplays {}

/// The progress of a replay, which moves messages from one queue to others.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ReplayRow {
    pub id: u32,
    /// The node that runs the replay.
    pub node: String,
    pub vhost: String,
    /// The queue that the messages are taken from.
    pub queue: String,
    /// Whether `queue` names a delayed exchange.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_delayed_exchange: bool,
    /// A description of the destination.
    pub target: String,
    pub state: ReplayState,
    /// The number of messages in the source queue when the replay started.
    pub total: u64,
    /// How many of them the replay has scanned.
    pub looked_at: u64,
    /// How many of them it has moved or discarded.
    pub moved: u64,
    /// Selected messages that consumers held. They are taken when they come back.
    pub pending: u64,
    /// Selected messages that stay in the queue, because their target is missing, full or forbidden.
    pub left: u64,
    /// Why the replay failed, or why messages stay in the queue.
    pub reason: String,
    /// When the replay started, in milliseconds since 1970.
    pub started_at: u64,
    /// The request that started the replay, so that it can be resumed on another node.
    // A node of release 0.1.0 keeps the request as the client has written it, with any types.
    #[schemars(with = "ReplayRequest")]
    pub request: Map<String, Value>,
}

/// The request that has started a replay, with the fields that it had.
#[derive(Default, Serialize, JsonSchema)]
pub struct ReplayRequest {
    /// `origin`, `queue` or `nowhere`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) to: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) queue: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<ReplayOrigin>")]
    pub(super) origin: Option<Map<String, Value>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) search: Option<String>,
    /// True if the request has selected messages by their digests. The list is not kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) digests: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) limit: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) per_second: Option<i64>,
    /// The id of the earlier replay that this one continues.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) resumes: Option<u32>,
    /// True if the request is not shown, so that it cannot be resumed from this row.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) is_hidden: Option<bool>,
}

/// The origin of the dead letters to replay. An absent field stands for an empty one.
// Unlike `FirstDeath`, which nodes exchange, this refuses a misspelled field.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ReplayOrigin {
    /// `rejected`, `expired`, `maxlen` or `delivery_limit`.
    pub(super) reason: String,
    /// The queue that first dead-lettered the messages.
    pub(super) queue: String,
    /// The exchange that the messages were published to.
    pub(super) exchange: String,
}

impl ReplayRequest {
    /// Stands for a request whose filter is not shown, because it quotes parts of messages.
    pub(super) fn not_resumable(is_discarding: bool) -> Map<String, Value> {
        let request = Self {
            to: is_discarding.then(|| "nowhere".to_owned()),
            is_hidden: Some(true),
            ..Self::default()
        };
        request.into_fields().expect("it is short")
    }

    /// The request as a replay's row keeps it. Fails if it is too large for that.
    pub(super) fn into_fields(self) -> Result<Map<String, Value>, Failure> {
        let text = json::write(&self);
        if text.len() > REQUEST_BYTES_MAX || json::shape(&text).values > REQUEST_VALUES_MAX {
            return Err(Failure::invalid(format!(
                "apart from digests, a replay may have {REQUEST_BYTES_MAX} bytes and \
                 {REQUEST_VALUES_MAX} values"
            )));
        }
        Ok(json::read(&text).expect("a struct is written as an object"))
    }
}

/// The state of a replay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReplayState {
    #[default]
    Running,
    Done,
    /// An operator has stopped the replay, or it has reached one of its limits.
    Stopped,
    Failed,
    /// The node that ran the replay has died or cannot be reached.
    Interrupted,
}

impl Row for ReplayRow {
    fn name(&self) -> &str {
        &self.queue
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }
}

impl Operation for ListReplays {
    const NAME: &str = "list_replays";
    const ACCESS: Access = Access::Management;
    type Reply = Vec<ReplayRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::VisibleVhosts
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Vec<ReplayRow>, Failure> {
        let mut rows = all_replays(broker).await;
        for row in &mut rows {
            // The words that a replay searches for are parts of messages.
            if row.request.contains_key("search")
                && check_read_permission(broker, caller, &row.vhost, &row.queue)
                    .await
                    .is_err()
            {
                let is_discarding = row.request.get("to").is_some_and(|to| to == "nowhere");
                row.request = ReplayRequest::not_resumable(is_discarding);
            }
        }
        Ok(rows)
    }
}

async fn all_replays(broker: &Broker) -> Vec<ReplayRow> {
    latest_rows(peers::ask_all(broker, &KnownReplays).await)
}

/// Keeps the most recent row of each replay.
fn latest_rows(mut rows: Vec<ReplayRow>) -> Vec<ReplayRow> {
    rows.sort_by_key(|row| {
        let is_copy = row.state == ReplayState::Interrupted;
        (row.id, is_copy, Reverse(row.moved))
    });
    rows.dedup_by_key(|row| row.id);
    rows
}

/// Stops a replay. It is no error if there is none with this id.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct StopReplay {
    pub id: u32,
}

impl Operation for StopReplay {
    const NAME: &str = "stop_replay";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("replay", self.id))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        peers::ask_all(broker, &StopLocalReplay { id: self.id }).await;
        Ok(())
    }
}

/// Stops a replay.
///
/// The user must be an administrator, or have the permission to read the replay's source queue or
/// delayed exchange.
#[derive(Deserialize, JsonSchema)]
pub struct StopVisibleReplay {
    /// The replay's id.
    pub replay: String,
}

impl Operation for StopVisibleReplay {
    const NAME: &str = "stop_visible_replay";
    const ACCESS: Access = Access::Management;
    type Reply = Removal;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::VisibleVhosts
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("replay", &self.replay))
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Removal, Failure> {
        let Ok(id) = self.replay.parse() else {
            return Ok(Removal::Absent);
        };
        let rows = all_replays(broker).await;
        let Some(row) = rows.iter().find(|row| row.id == id) else {
            return Ok(Removal::Absent);
        };
        if !caller.may_see_vhost(&row.vhost, &broker.catalog()) {
            return Ok(Removal::Absent);
        }
        if !caller.is_administrator() {
            let name = row.queue.as_str();
            let reading = if row.is_delayed_exchange {
                [PermissionCheck::Exchange(metadata::Access::Read, name)]
            } else {
                [PermissionCheck::Queue(metadata::Access::Read, name)]
            };
            let authority = &broker.authority;
            authority
                .check_permissions(caller, &row.vhost, &reading)
                .await?;
        }

        peers::ask_all(broker, &StopLocalReplay { id }).await;
        Ok(Removal::Removed)
    }
}

/// Asks for the progress of the replays that a node knows of.
#[derive(Serialize, Deserialize)]
struct KnownReplays;

impl Query for KnownReplays {
    const NAME: &str = "replays";
    type Row = ReplayRow;
    type Service = Replays;

    async fn answer(self, replays: &Replays) -> Vec<ReplayRow> {
        replays.table.rows()
    }
}

/// Tells a node to stop the replay with this id, if it runs it. The answer has no rows.
#[derive(Serialize, Deserialize)]
struct StopLocalReplay {
    id: u32,
}

impl Query for StopLocalReplay {
    const NAME: &str = "stop_replay";
    type Row = ();
    type Service = Replays;

    async fn answer(self, replays: &Replays) -> Vec<()> {
        replays.table.request_stop(self.id);
        Vec::new()
    }
}

/// Tells a node to keep a copy of a replay's progress. The answer has no rows.
#[derive(Serialize, Deserialize)]
struct ReplayProgress {
    row: ReplayRow,
}

impl Query for ReplayProgress {
    const NAME: &str = "replay_progress";
    type Row = ();
    type Service = Replays;

    async fn answer(self, replays: &Replays) -> Vec<()> {
        if self.row.node != replays.broker.own_name() {
            replays.table.insert_copy(self.row);
        }
        Vec::new()
    }
}

/// The replays that this node knows of. Clones share them.
#[derive(Clone)]
pub struct Replays {
    pub(super) broker: Broker,
    pub(super) table: Arc<ReplayTable>,
    /// Each running replay of a user holds one permit.
    permits: Arc<Permits<UserKey>>,
}

impl Replays {
    pub(super) fn new(broker: &Broker) -> Self {
        Self {
            broker: broker.clone(),
            table: Arc::default(),
            permits: Arc::new(Permits::new(RUNNING_MAX, RUNNING_MAX / 2)),
        }
    }

    /// Waits until the caller may run another replay. The command line need not wait.
    pub(super) async fn acquire_permit(&self, caller: &Caller) -> Result<Option<Permit>, Failure> {
        let Some(user) = caller.user() else {
            return Ok(None);
        };
        let acquiring = self.permits.acquire(user.principal.user_key(), 1);
        match timeout(START_TIMEOUT, acquiring).await {
            Ok(permit) => Ok(Some(permit)),
            Err(_) => Err(Failure::new(
                Cause::Unavailable,
                "too many replays are running",
            )),
        }
    }

    /// Adds a replay that starts on this node, and broadcasts its progress until it ends.
    pub(super) fn add(&self, row: ReplayRow) {
        let id = row.id;
        self.table.insert(row);
        actix_rt::spawn(self.clone().broadcast_progress(id));
    }

    async fn broadcast_progress(self, id: u32) {
        while let Some(row) = self.table.row(id) {
            let has_ended = row.state != ReplayState::Running;
            peers::ask_all(&self.broker, &ReplayProgress { row }).await;
            if has_ended {
                break;
            }
            tokio::time::sleep(BROADCAST_INTERVAL).await;
        }
    }
}

/// This node's replays, and its copies of the other nodes' replays, by id.
#[derive(Default)]
pub(super) struct ReplayTable(Mutex<BTreeMap<u32, Entry>>);

struct Entry {
    row: ReplayRow,
    is_stop_requested: bool,
}

impl ReplayTable {
    fn rows(&self) -> Vec<ReplayRow> {
        let entries = self.0.lock();
        entries.values().map(|entry| entry.row.clone()).collect()
    }

    fn row(&self, id: u32) -> Option<ReplayRow> {
        self.0.lock().get(&id).map(|entry| entry.row.clone())
    }

    /// Records the progress of a replay that this node runs.
    pub(super) fn update(&self, row: &ReplayRow) {
        if let Some(entry) = self.0.lock().get_mut(&row.id) {
            entry.row.clone_from(row);
        }
    }

    fn request_stop(&self, id: u32) {
        if let Some(entry) = self.0.lock().get_mut(&id) {
            entry.is_stop_requested = true;
        }
    }

    pub(super) fn is_stop_requested(&self, id: u32) -> bool {
        let entries = self.0.lock();
        entries.get(&id).is_none_or(|entry| entry.is_stop_requested)
    }

    /// Stores another node's progress. A running replay is stored as interrupted: while its node
    /// answers, that node's own row takes precedence in [`latest_rows`].
    fn insert_copy(&self, mut row: ReplayRow) {
        if row.state == ReplayState::Running {
            row.state = ReplayState::Interrupted;
        }
        self.insert(row);
    }

    /// Adds or replaces a replay, and forgets the oldest one if the history is full.
    fn insert(&self, row: ReplayRow) {
        let mut entries = self.0.lock();
        let entry = Entry {
            row,
            is_stop_requested: false,
        };
        entries.insert(entry.row.id, entry);

        let history = entries
            .values()
            .map(|entry| &entry.row)
            .filter(|row| row.state != ReplayState::Running);
        if history.clone().count() > HISTORY_MAX
            && let Some(oldest) = history.min_by_key(|row| row.started_at).map(|row| row.id)
        {
            entries.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own(moved: u64) -> ReplayRow {
        ReplayRow {
            moved,
            ..ReplayRow::default()
        }
    }

    fn copy(moved: u64) -> ReplayRow {
        let table = ReplayTable::default();
        table.insert_copy(own(moved));
        table.row(0).expect("it was just inserted")
    }

    #[test]
    fn a_replay_is_interrupted_only_if_its_node_does_not_report_it() {
        assert_eq!(copy(1).state, ReplayState::Interrupted);
        assert_eq!(latest_rows(vec![copy(7), own(5), copy(3)]), [own(5)]);
        assert_eq!(latest_rows(vec![copy(3), copy(7)]), [copy(7)]);
    }
}
