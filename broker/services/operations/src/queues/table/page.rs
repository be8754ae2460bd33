//! One page of the console's table of queues, as it is sent.

use std::borrow::Cow;
use std::collections::BTreeMap;

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Serialize, Serializer};
use serde_json::{Map, Value};
use warren_api::Document;
use warren_machines::metadata::Binding;

use super::attention::{Attention, AttentionCounts};
use super::snapshot::QueueSummary;
use crate::queues::row::{QueueType, ShownPause, features};
use crate::queues::status::Nodes;

/// One screen of the queues.
#[derive(Clone, Serialize, JsonSchema)]
pub struct QueuePage {
    /// When the counts were collected, in milliseconds since 1970.
    pub(super) collected_at: u64,
    /// The number of queues that `vhost` and `search` select.
    pub(super) total: usize,
    /// The number of those that `attention` selects too.
    pub(super) matched: usize,
    /// How many of the matched queues come before the first item.
    pub(super) from: usize,
    /// How many of the `total` queues need attention for each reason.
    pub(super) attention: AttentionCounts,
    /// Each node's share of the `total` queues. Null unless `replicas` is set.
    pub(super) nodes: Option<ByNode<NodeShare>>,
    /// The bindings to the items and between exchanges. Null unless `bindings` is set.
    pub(super) bindings: Option<Vec<QueuePageBinding>>,
    pub(super) items: Vec<QueuePageRow>,
}

impl Document for QueuePage {}

/// A queue in the console's table. Counts that no replica can tell are null.
#[derive(Clone, Serialize, JsonSchema)]
pub(super) struct QueuePageRow {
    name: String,
    vhost: String,
    #[serde(rename = "type")]
    kind: QueueType,
    /// The leader's node; empty without a leader.
    leader: String,
    messages: Option<u64>,
    messages_ready: Option<u64>,
    messages_unacknowledged: Option<u64>,
    message_bytes: Option<u64>,
    consumers: Option<u64>,
    /// Messages published per second.
    rate_in: f64,
    /// Messages that leave the queue per second, for any reason. For a stream: deliveries.
    rate_out: f64,
    /// Deliveries per second of messages that had been delivered before.
    rate_redelivered: f64,
    /// Seconds since the oldest ready message has arrived; 0 without one.
    oldest_ready_age_s: Option<u64>,
    /// Seconds for which the oldest unacknowledged delivery has been held; 0 without one.
    oldest_held_age_s: Option<u64>,
    /// The change in the number of ready messages over the last minute.
    growth: i64,
    attention: Vec<Attention>,
    #[serde(flatten)]
    pause: Option<ShownPause>,
    durable: bool,
    exclusive: bool,
    /// The queue's flags, and its settings that are not the defaults. A lifted default is null.
    features: Map<String, Value>,
    dead_letter_exchange: Option<String>,
    dead_letter_routing_key: Option<String>,
    /// The queue's lengths over the last five minutes, oldest first, and null where they are
    /// unknown. Only with `curves`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) curve: Option<Vec<Option<u64>>>,
    /// Only with `replicas`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) replicas: Option<ByNode<ReplicaLag>>,
}

impl QueuePageRow {
    /// The row without a curve and without replicas.
    pub(super) fn new(summary: &QueueSummary, nodes: &Nodes) -> Self {
        let queue = &summary.queue;
        let settings = &queue.settings;
        let counts = summary.counts;
        Self {
            name: queue.name.to_string(),
            vhost: queue.vhost.to_string(),
            kind: queue.kind.into(),
            leader: summary.leader_name(nodes),
            messages: counts.map(|counts| counts.lengths.messages),
            messages_ready: counts.map(|counts| counts.lengths.messages_ready),
            messages_unacknowledged: counts.map(|counts| counts.lengths.messages_unacknowledged),
            message_bytes: counts.map(|counts| counts.bytes),
            consumers: counts.map(|counts| counts.consumers),
            rate_in: summary.rate_in,
            rate_out: summary.rate_out,
            rate_redelivered: summary.rate_redelivered,
            oldest_ready_age_s: counts.and_then(|counts| counts.ages.ready_s()),
            oldest_held_age_s: counts.and_then(|counts| counts.ages.held_s()),
            growth: summary.growth,
            attention: summary.attention.to_vec(),
            pause: ShownPause::of(queue),
            durable: queue.durable,
            exclusive: queue.exclusive_owner.is_some(),
            features: features(queue),
            dead_letter_exchange: settings.dead_letter_exchange.as_deref().map(str::to_owned),
            dead_letter_routing_key: settings
                .dead_letter_routing_key
                .as_deref()
                .map(str::to_owned),
            curve: None,
            replicas: None,
        }
    }
}

/// One replica of a queue.
#[derive(Clone, Serialize, JsonSchema)]
pub(super) struct ReplicaLag {
    /// `leader`, `follower`, `candidate`, `repairing`, `crashed`, `opening`, or `down` if its node
    /// does not answer.
    pub(super) role: String,
    /// The number of committed log entries that the replica lacks, if it is known.
    pub(super) lag: Option<u64>,
}

/// How many of the selected queues have their leader or a replica on a node.
#[derive(Clone, Default, Serialize, JsonSchema)]
#[schemars(rename = "QueuePageNodeShare")]
pub(super) struct NodeShare {
    pub(super) leaders: usize,
    pub(super) replicas: usize,
}

/// A binding in the console's view of the topology.
#[derive(Clone, Serialize, JsonSchema)]
pub(super) struct QueuePageBinding {
    source: String,
    destination: String,
    /// `queue` or `exchange`.
    destination_type: &'static str,
    routing_key: String,
}

impl QueuePageBinding {
    pub(super) fn new(binding: &Binding) -> Self {
        Self {
            source: binding.source.to_string(),
            destination: binding.destination.name().to_owned(),
            destination_type: binding.destination.kind(),
            routing_key: binding.routing_key.to_string(),
        }
    }
}

/// An object with a field for each node's name, which keeps the order of the nodes.
#[derive(Clone)]
pub(super) struct ByNode<T>(pub(super) Vec<(String, T)>);

impl<T: Serialize> Serialize for ByNode<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(node, value)| (node, value)))
    }
}

impl<T: JsonSchema> JsonSchema for ByNode<T> {
    fn schema_name() -> Cow<'static, str> {
        format!("{}ByNode", T::schema_name()).into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        BTreeMap::<String, T>::json_schema(generator)
    }
}
