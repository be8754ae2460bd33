//! Requests for what RabbitMQ's tools do not show, and their rows. The console shows them too.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "about", rename_all = "snake_case")]
pub enum InspectCall {
    /// An [`EventRow`] for each thing that happened in the cluster lately, the oldest first.
    Events,
    /// A [`FindingRow`] for each reason why the queue's messages move or do not, the most serious first.
    Queue { vhost: String, queue: String },
    /// A [`SettingRow`] for each setting that the queue obeys.
    Settings { vhost: String, queue: String },
    /// One [`BrowsedRow`]: messages of the queue, which stay as they are.
    Browse {
        vhost: String,
        queue: String,
        scan: Scan,
        /// Messages that are shown at most.
        count: u64,
        /// Bytes that are shown of each body.
        body_max: u64,
    },
    /// One [`DeadLettersRow`]: the queue's dead letters by where they come from.
    DeadLetters { vhost: String, queue: String, scan: Scan },
    /// One [`NodeLossRow`]: what would become of the queues without that node.
    NodeLoss { node: String },
    /// A [`RouteRow`] for each queue that a message with this key and these headers would go to. Nothing is published.
    Route {
        vhost: String,
        exchange: String,
        routing_key: String,
        headers: Map<String, Value>,
    },
    /// A [`ReplayRow`] for each replay of messages that is under way, or ended lately.
    Replays,
    /// No rows. The replay ends with the message that it is at.
    StopReplay { id: u32 },
}

/// Which messages of a queue are looked at. What takes longer than a second ends early, and says where to go on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Scan {
    /// The number of the first message; in a stream its offset.
    pub from: Option<u64>,
    /// So many messages before the end, if no first one is named.
    pub last: Option<u64>,
    /// Skips messages published before this time, in milliseconds since 1970. Transient queues record no times and ignore it.
    pub since: u64,
    /// Reads samples of the arriving messages instead of the stored messages. `from` is then a sample number; without it, the
    /// answer only says which number comes next.
    pub tail: bool,
    /// Words that all are in a message: in its exchange, routing key, properties, headers or body, in any case.
    pub search: String,
    /// Only dead letters from there.
    pub origin: Option<Origin>,
}

/// Where dead letters come from: the queue in which they died first, and why.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Origin {
    /// `rejected`, `expired`, `maxlen` or `delivery_limit`; empty for messages that never died.
    pub reason: String,
    pub queue: String,
    /// The exchange that they were published to.
    pub exchange: String,
}

/// A part of a queue's messages.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BrowsedRow {
    pub messages: Vec<MessageRow>,
    /// Messages that were looked at.
    pub scanned: u64,
    /// Where to go on; `None` at the end of the queue.
    pub next: Option<u64>,
}

/// A message in a queue.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MessageRow {
    /// Its number in the queue; in a stream its offset.
    pub number: u64,
    /// The same for messages that nothing tells apart.
    pub digest: String,
    /// `ready`, `unacked` or `delayed`.
    pub state: String,
    /// Who has it, if it is unacked.
    pub consumer: String,
    /// How often it was delivered before.
    pub deliveries: u64,
    /// In milliseconds since 1970; 0 if the queue does not know.
    pub published_at: u64,
    pub exchange: String,
    pub routing_key: String,
    pub properties: Map<String, Value>,
    pub payload_bytes: u64,
    /// The beginning of the body, as far as it was asked for.
    pub payload: String,
    /// `string`, or `base64` if the body is no text.
    pub payload_encoding: String,
}

/// A part of a queue's messages by where they come from.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeadLettersRow {
    pub groups: Vec<DeadLetterGroup>,
    pub scanned: u64,
    pub next: Option<u64>,
}

/// What would become of the queues if a node died. The names are those of the first hundred.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeLossRow {
    /// Queues that would not notice, because their leaders are elsewhere.
    pub unaffected: u64,
    /// Queues that would elect another leader at once.
    pub moving: u64,
    /// The nodes that could lead these, each with their number.
    pub successors: BTreeMap<String, u64>,
    /// Queues that would stand still until a majority of their replicas is back.
    pub stopping: u64,
    pub stopping_queues: Vec<ResourceRow>,
    /// Queues that are not durable and live on that node only: they would be lost.
    pub lost: u64,
    pub lost_queues: Vec<ResourceRow>,
    /// Client connections that would have to connect elsewhere.
    pub connections: u64,
}

/// The name of a queue.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResourceRow {
    pub vhost: String,
    pub name: String,
}

/// Where a message would go.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteRow {
    pub queue: String,
    /// Why it would not be there at once: `delayed` by an exchange, or kept as its `history`; else empty.
    pub through: String,
}

/// How far a replay is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplayState {
    #[default]
    Running,
    Done,
    /// Somebody has stopped it.
    Stopped,
    Failed,
    /// Its node has died or cannot be reached.
    Interrupted,
}

/// Messages that are moved from one queue to others.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplayRow {
    pub id: u32,
    /// The node that does it.
    pub node: String,
    pub vhost: String,
    pub queue: String,
    /// Where the messages go, in words.
    pub target: String,
    pub state: ReplayState,
    /// Messages that the queue had at the beginning.
    pub total: u64,
    pub looked_at: u64,
    pub moved: u64,
    /// Messages that were chosen and stay, because their target does not exist.
    pub left: u64,
    /// Why it failed, or why messages stay.
    pub reason: String,
    /// In milliseconds since 1970.
    pub started_at: u64,
    /// The body of the request that started it, so that it can be resumed on another node.
    pub request: Map<String, Value>,
}

/// Dead letters with the same origin.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeadLetterGroup {
    pub origin: Origin,
    pub count: u64,
    /// Of the first and the last death, in seconds since 1970.
    pub oldest: u64,
    pub newest: u64,
    /// The routing keys of the first few.
    pub routing_keys: Vec<String>,
}

/// Something that happened.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EventRow {
    /// In milliseconds since 1970.
    pub at: u64,
    /// `node_down`, `node_up`, `alarm`, `alarm_end`, `leader`, `drain`, `revive`, `member`, `policy`, `vhost` or `user`.
    pub kind: String,
    pub text: String,
}

/// How bad a [`FindingRow`] is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Messages do not move until somebody does something.
    Problem,
    /// Messages move slower than they could, or publishers are held back.
    Warning,
    #[default]
    Info,
}

/// One thing to know about a queue.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FindingRow {
    pub severity: Severity,
    pub finding: String,
    /// What to do about it; may be empty.
    pub advice: String,
}

/// One setting of a queue, and who has set it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingRow {
    /// As policies spell it.
    pub name: String,
    pub value: Value,
    /// `argument`, `policy`, `operator policy` or `default`.
    pub source: String,
    /// Of the policy.
    pub policy: String,
    /// What the other sources say, which does not count.
    pub overruled: Vec<OverruledRow>,
}

/// A value that does not count, because another source wins.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct OverruledRow {
    pub source: String,
    pub policy: String,
    pub value: Value,
}
