//! The rows of diagnostic requests that RabbitMQ's tools do not have. The console uses them too.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// Selects the messages to scan. A scan stops after a second and returns the position to continue
/// from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Scan {
    /// The number of the first message to scan; in a stream, its offset.
    pub from: Option<u64>,
    /// Starts this many messages before the end, unless `from` is set.
    pub last: Option<u64>,
    /// Skips messages published before this time, in milliseconds since 1970. Transient queues
    /// record no times and ignore it.
    pub since: u64,
    /// Reads samples of the arriving messages instead of the stored messages. `from` is then a
    /// sample number; without it, the answer only says which number comes next.
    pub tail: bool,
    /// Case-insensitive search terms. Each must occur in the exchange, routing key, properties,
    /// headers or body.
    pub search: String,
    /// Matches only dead letters with this origin.
    pub origin: Option<FirstDeath>,
}

/// The origin of dead letters: the queue that first dead-lettered them, and why.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct FirstDeath {
    /// `rejected`, `expired`, `maxlen` or `delivery_limit`; empty for messages that were never
    /// dead-lettered.
    pub reason: String,
    pub queue: String,
    /// The exchange that the dead letters were published to.
    pub exchange: String,
}

/// One page of a queue's messages.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BrowsedRow {
    pub messages: Vec<MessageRow>,
    /// The number of messages scanned.
    pub scanned: u64,
    /// The position to continue from; `None` at the end of the queue.
    pub next: Option<u64>,
}

/// A message in a queue.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MessageRow {
    /// The message's number in the queue; in a stream its offset.
    pub number: u64,
    /// A hash of exchange, routing key, published properties and body.
    pub digest: String,
    /// `ready`, `unacked` or `delayed`.
    pub state: String,
    /// The tag of the consumer that holds it, if it is unacked.
    pub consumer: String,
    /// How often the message was delivered before.
    pub deliveries: u64,
    /// When the message was published, in milliseconds since 1970; 0 if the queue does not know.
    pub published_at: u64,
    pub exchange: String,
    pub routing_key: String,
    pub properties: Map<String, Value>,
    /// The sections of an AMQP 1.0 message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub amqp10: Option<Value>,
    pub payload_bytes: u64,
    /// The body, truncated to the requested length.
    pub payload: String,
    /// `string`, or `base64` if the body is not UTF-8.
    pub payload_encoding: String,
}

/// One page of a queue's messages, grouped by origin.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeadLettersRow {
    pub groups: Vec<DeadLetterGroup>,
    pub scanned: u64,
    pub next: Option<u64>,
}

/// The state of a replay.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplayState {
    #[default]
    Running,
    Done,
    /// An operator has stopped the replay.
    Stopped,
    Failed,
    /// The node that ran the replay has died or cannot be reached.
    Interrupted,
}

/// The progress of a replay, which moves messages from one queue to others.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplayRow {
    pub id: u32,
    /// The node that runs the replay.
    pub node: String,
    pub vhost: String,
    pub queue: String,
    /// A description of the destination.
    pub target: String,
    pub state: ReplayState,
    /// The number of messages in the source queue when the replay started.
    pub total: u64,
    pub looked_at: u64,
    pub moved: u64,
    /// Selected messages that stay in the queue because their target does not exist, or might drop
    /// them.
    pub left: u64,
    /// Why the replay failed, or why messages stay in the queue.
    pub reason: String,
    /// When the replay started, in milliseconds since 1970.
    pub started_at: u64,
    /// The body of the request that started the replay, so that another node can resume it. If the
    /// request selected messages by a list of `digests`, that list is replaced by `true`.
    pub request: Map<String, Value>,
}

/// Dead letters with the same origin.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeadLetterGroup {
    pub origin: FirstDeath,
    pub count: u64,
    /// The earliest and the latest time of first dead-lettering, in seconds since 1970.
    pub oldest: u64,
    pub newest: u64,
    /// The first few distinct routing keys.
    pub routing_keys: Vec<String>,
}

/// A cluster event.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EventRow {
    /// When the event was recorded, in milliseconds since 1970.
    pub at: u64,
    /// `node_down`, `node_up`, `alarm`, `alarm_end`, `leader`, `consumers_lost`, `drain`, `revive`,
    /// `member`, `policy`, `vhost` or `user`.
    pub kind: String,
    pub text: String,
}

/// The severity of a [`FindingRow`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Messages are stuck until somebody intervenes.
    Problem,
    /// Messages move slower than they could, publishers are held back, or a setting may not do what
    /// the operator has intended.
    Warning,
    #[default]
    Info,
}

/// One result of a queue's diagnosis, or one thing that setting a policy has done.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FindingRow {
    pub severity: Severity,
    pub finding: String,
    /// What the operator can do about the finding; may be empty.
    pub advice: String,
}

/// One message group of a queue.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MessageGroupRow {
    /// Empty for the messages without a key.
    pub key: String,
    /// Set in a last row that stands for no message group. Its `ready` counts the waiting messages
    /// that arrived before the queue's key was set or changed.
    pub is_key_unknown: bool,
    pub ready: u64,
    /// Delivered, or waiting for a delayed retry. `None` if the key is unknown.
    pub unsettled: Option<u64>,
    /// The age of its oldest message, in seconds. `None` if the key is unknown.
    pub oldest_age_s: Option<u64>,
    /// The tag of the consumer that holds its oldest unacknowledged message, `basic.get`, or
    /// nothing.
    pub consumer: String,
}

/// One effective setting of a queue, and its source.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingRow {
    /// The setting's policy key.
    pub name: String,
    pub value: Value,
    /// `argument`, `policy`, `operator policy` or `default`.
    pub source: String,
    /// The policy's name, if the source is a policy.
    pub policy: String,
    /// The values for this queue setting that lost to `value`, such as a policy's that a queue
    /// argument overrides.
    pub overruled: Vec<OverruledRow>,
}

/// A value that another source overrides.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct OverruledRow {
    pub source: String,
    pub policy: String,
    pub value: Value,
}
