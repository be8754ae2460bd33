//! A queue's row in the HTTP API. It borrows its texts, because a list may have 100,000 rows.

use std::borrow::Cow;

use schemars::JsonSchema;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value};
use warren_api::Columns;
use warren_api::arguments::to_json;
use warren_api::time::utc;
use warren_directory::clock;
use warren_directory::statistics::{Lengths, Messages, QueueMetrics, Reading};
use warren_machines::metadata::{Arguments, Kind, Queue};
use warren_model::types::Table;

use super::status::{CountsFrom, Nodes, QueueBalance, QueueState, QueueStatus};
use crate::statistics::ShownReading;

/// A queue with its statistics. Counts that no replica can tell are absent.
#[derive(Serialize, JsonSchema)]
pub struct QueueRow<'a> {
    name: &'a str,
    vhost: &'a str,
    #[serde(rename = "type")]
    kind: QueueType,
    durable: bool,
    auto_delete: bool,
    exclusive: bool,
    /// Always false.
    internal: bool,
    /// Always false.
    internal_owner: bool,
    #[schemars(with = "Map<String, Value>")]
    arguments: Value,
    /// The name of the policy that applies to the queue.
    #[serde(skip_serializing_if = "OptionalName::is_omitted")]
    #[schemars(with = "Option<String>")]
    policy: OptionalName<'a>,
    /// The name of the operator policy that applies to the queue.
    #[serde(skip_serializing_if = "OptionalName::is_omitted")]
    #[schemars(with = "Option<String>")]
    operator_policy: OptionalName<'a>,
    /// The definitions of the policy and the operator policy, merged.
    effective_policy_definition: Map<String, Value>,
    /// Only for a quorum queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    delivery_limit: Option<DeliveryLimit>,
    /// The leader's node; without a leader, the first of the members.
    node: Cow<'a, str>,
    state: QueueState,
    #[serde(flatten)]
    pause: Option<ShownPause>,
    /// The nodes that have a replica.
    members: Vec<Cow<'a, str>>,
    /// The members that are running.
    online: Vec<Cow<'a, str>>,
    /// The leader's node, if there is a leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    leader: Option<Cow<'a, str>>,
    /// Absent if no counts were asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    counts_from: Option<CountsFrom>,
    #[serde(flatten)]
    lengths: Option<ShownReading<'a, Lengths>>,
    #[serde(flatten)]
    pub(super) statistics: Option<QueueStatistics<'a>>,
}

/// The fields of a row that `disable_stats` leaves out.
#[derive(Serialize, JsonSchema)]
pub(super) struct QueueStatistics<'a> {
    /// Absent if the queue was never used.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<ShownReading<'static, Messages>>")]
    message_stats: Option<MessageStats<'a>>,
    balance: QueueBalance,
    /// Messages that wait for a delayed retry.
    messages_delayed: u64,
    /// Messages on their way to the dead-letter exchange.
    messages_dlx: u64,
    /// The number of message groups.
    message_groups: u64,
    /// Messages that survive a restart: all those of a durable queue.
    messages_persistent: u64,
    pub(super) messages_ram: u64,
    message_bytes: u64,
    message_bytes_ready: u64,
    message_bytes_unacknowledged: u64,
    message_bytes_persistent: u64,
    pub(super) message_bytes_ram: u64,
    message_bytes_dlx: u64,
    /// The approximate memory of the leader's replica, in bytes.
    pub(super) memory: u64,
    consumers: u64,
    /// The share of the time in which consumers could take messages, from 0 to 1.
    consumer_utilisation: f64,
    /// The same as `consumer_utilisation`.
    consumer_capacity: f64,
    /// The property `timestamp` of the oldest message, in seconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) head_message_timestamp: Option<u64>,
    /// Seconds since the oldest ready message has arrived; 0 without one. Absent if that is unknown,
    /// and for a stream.
    #[serde(skip_serializing_if = "Option::is_none")]
    oldest_ready_age_s: Option<u64>,
    /// Seconds for which the oldest unacknowledged delivery has been held; 0 without one. Absent if
    /// that is unknown, and for a stream.
    #[serde(skip_serializing_if = "Option::is_none")]
    oldest_held_age_s: Option<u64>,
    /// When the queue was last used, in UTC. Absent while it is in use.
    #[serde(skip_serializing_if = "Option::is_none")]
    idle_since: Option<String>,
    #[serde(skip_serializing_if = "OptionalName::is_omitted")]
    #[schemars(with = "Option<String>")]
    exclusive_consumer_tag: OptionalName<'a>,
    #[serde(skip_serializing_if = "OptionalName::is_omitted")]
    #[schemars(with = "Option<String>")]
    single_active_consumer_tag: OptionalName<'a>,
}

/// The fields that only the row of a paused queue has.
#[derive(Clone, Serialize, JsonSchema)]
pub(super) struct ShownPause {
    /// The user who has paused the queue.
    paused_by: String,
    /// When the queue was paused, in UTC.
    paused_since: String,
}

impl ShownPause {
    pub(super) fn of(queue: &Queue) -> Option<Self> {
        let pause = queue.pause.as_ref()?;
        Some(Self {
            paused_by: pause.by.to_string(),
            paused_since: utc(pause.since_ms),
        })
    }
}

/// The type of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum QueueType {
    Classic,
    Quorum,
    Stream,
}

impl From<Kind> for QueueType {
    fn from(kind: Kind) -> Self {
        match kind {
            Kind::Classic => Self::Classic,
            Kind::Quorum => Self::Quorum,
            Kind::Stream => Self::Stream,
        }
    }
}

/// How many failed deliveries a message may have: a number, or the text `unlimited`.
#[derive(Clone, Copy, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum DeliveryLimit {
    Deliveries(u32),
    Unlimited(&'static str),
}

impl DeliveryLimit {
    /// `None` unless the queue is a quorum queue.
    pub(super) fn of(queue: &Queue) -> Option<Self> {
        if queue.kind != Kind::Quorum {
            return None;
        }
        Some(match queue.settings.delivery_limit {
            Some(limit) => Self::Deliveries(limit),
            None => Self::Unlimited("unlimited"),
        })
    }
}

/// How much of a row is requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Extent {
    /// Only the queue's metadata.
    Identity,
    /// The queue's metadata and its lengths.
    Totals,
    Everything,
}

/// How a row shows a policy or a consumer that the queue does not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MissingNames {
    /// RabbitMQ omits them in lists, and rabbitmqadmin 1 relies on that.
    Omitted,
    Null,
}

/// The name of a policy or the tag of a consumer, which a queue may not have.
struct OptionalName<'a> {
    name: Option<&'a str>,
    if_missing: MissingNames,
}

impl OptionalName<'_> {
    fn is_omitted(&self) -> bool {
        self.name.is_none() && self.if_missing == MissingNames::Omitted
    }
}

impl Serialize for OptionalName<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.name.serialize(serializer)
    }
}

/// A queue's message counters, without those that only channels have.
struct MessageStats<'a>(Cow<'a, Reading<Messages>>);

impl Serialize for MessageStats<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        const OF_CHANNELS: [&str; 3] = ["confirm", "return_unroutable", "drop_unroutable"];
        let of_queue = self
            .0
            .json_fields()
            .filter(|(name, _)| !OF_CHANNELS.iter().any(|counter| name.starts_with(counter)));
        serializer.collect_map(of_queue)
    }
}

/// What the rows of one reply have in common.
pub(super) struct RowBuilder {
    pub(super) nodes: Nodes,
    pub(super) extent: Extent,
    pub(super) missing_names: MissingNames,
}

impl RowBuilder {
    /// Builds a queue's row. Costly fields that are not `wanted` are empty.
    pub(super) fn row<'a>(&'a self, status: &QueueStatus<'a>, wanted: &Columns) -> QueueRow<'a> {
        let queue = status.queue;
        let leader = status.leader.map(|node| self.nodes.name(node));
        let node = match &leader {
            Some(leader) => Some(leader.clone()),
            None => queue.nodes().iter().map(|id| self.nodes.name(*id)).min(),
        };
        let mut row = QueueRow {
            name: &queue.name,
            vhost: &queue.vhost,
            kind: queue.kind.into(),
            durable: queue.durable,
            auto_delete: queue.auto_delete,
            exclusive: queue.exclusive_owner.is_some(),
            internal: false,
            internal_owner: false,
            arguments: Value::Null,
            policy: self.optional_name(policy_name(queue)),
            operator_policy: self.optional_name(operator_policy_name(queue)),
            effective_policy_definition: Map::new(),
            delivery_limit: DeliveryLimit::of(queue),
            node: node.unwrap_or_default(),
            state: status.state(&self.nodes.running, &self.nodes.partitioned),
            pause: ShownPause::of(queue),
            members: Vec::new(),
            online: Vec::new(),
            leader,
            counts_from: None,
            lengths: None,
            statistics: None,
        };

        if wanted.has("arguments") {
            row.arguments = to_json(&queue.arguments.decode());
        }
        if wanted.has("effective_policy_definition") {
            row.effective_policy_definition = queue.policies.merged_definition();
        }
        if wanted.has("members") {
            row.members = self.nodes.sorted_names(queue.nodes());
        }
        if wanted.has("online") {
            let running = &self.nodes.running;
            let online = queue.nodes().iter().filter(|node| running.contains(node));
            row.online = self.nodes.sorted_names(online);
        }
        if self.extent == Extent::Identity {
            return row;
        }

        row.counts_from = Some(status.counts_from());
        let Some(metrics) = &status.metrics else {
            return row;
        };
        row.lengths = Some(ShownReading(part_of(metrics, |all| &all.lengths)));
        if self.extent == Extent::Everything {
            let mut statistics = self.statistics(status, metrics, wanted);
            // To clients, a missing `message_stats` means that the queue was never used.
            if !metrics.messages.is_empty() {
                let messages = part_of(metrics, |all| &all.messages);
                statistics.message_stats = Some(MessageStats(messages));
            }
            row.statistics = Some(statistics);
        }
        row
    }

    /// The statistics, except for `message_stats`.
    fn statistics<'a>(
        &self,
        status: &QueueStatus<'a>,
        metrics: &QueueMetrics,
        wanted: &Columns,
    ) -> QueueStatistics<'a> {
        let queue = status.queue;
        let gauges = &metrics.gauges;
        let ages = status.ages(clock::now_ms());

        let consumers = status.consumers();
        let exclusive = consumers.iter().find(|consumer| consumer.exclusive);
        let single_active = if queue.settings.single_active_consumer {
            consumers.iter().find(|consumer| !consumer.waits)
        } else {
            None
        };
        let balance = if wanted.has("balance") {
            QueueBalance::from(&metrics.balance)
        } else {
            QueueBalance::default()
        };
        let idle_since = if metrics.idle_since_ms > 0 && wanted.has("idle_since") {
            Some(utc(metrics.idle_since_ms))
        } else {
            None
        };

        QueueStatistics {
            message_stats: None,
            balance,
            messages_delayed: gauges.messages_delayed,
            messages_dlx: gauges.messages_dlx,
            message_groups: gauges.message_groups,
            messages_persistent: persistent_part(queue, metrics.lengths.now.messages),
            messages_ram: gauges.messages_ram,
            message_bytes: gauges.message_bytes(),
            message_bytes_ready: gauges.message_bytes_ready,
            message_bytes_unacknowledged: gauges.message_bytes_unacknowledged,
            message_bytes_persistent: persistent_part(queue, gauges.message_bytes()),
            message_bytes_ram: gauges.message_bytes_ram,
            message_bytes_dlx: gauges.message_bytes_dlx,
            memory: gauges.memory,
            consumers: gauges.consumers,
            consumer_utilisation: metrics.utilisation,
            consumer_capacity: metrics.utilisation,
            head_message_timestamp: metrics.head_timestamp,
            oldest_ready_age_s: ages.ready_s(),
            oldest_held_age_s: ages.held_s(),
            idle_since,
            exclusive_consumer_tag: self.optional_name(exclusive.map(|found| &*found.tag)),
            single_active_consumer_tag: self.optional_name(single_active.map(|found| &*found.tag)),
        }
    }

    fn optional_name<'a>(&self, name: Option<&'a str>) -> OptionalName<'a> {
        OptionalName {
            name,
            if_missing: self.missing_names,
        }
    }
}

/// A field of the metrics, which is copied only if they are not borrowed.
fn part_of<'a, T: Clone>(
    metrics: &Cow<'a, QueueMetrics>,
    field: fn(&QueueMetrics) -> &T,
) -> Cow<'a, T> {
    match metrics {
        Cow::Borrowed(metrics) => Cow::Borrowed(field(metrics)),
        Cow::Owned(metrics) => Cow::Owned(field(metrics).clone()),
    }
}

pub(super) fn policy_name(queue: &Queue) -> Option<&str> {
    Some(&queue.policies.user.as_ref()?.submitted.name)
}

pub(super) fn operator_policy_name(queue: &Queue) -> Option<&str> {
    Some(&queue.policies.operator.as_ref()?.submitted.name)
}

/// How many of a queue's messages or bytes survive a restart. All those of a durable queue do,
/// whatever their delivery mode.
pub(super) fn persistent_part(queue: &Queue, count: u64) -> u64 {
    if queue.is_transient() { 0 } else { count }
}

/// What sets a queue apart from a plain one of its type: its flags, and the effective settings that
/// are not the defaults. A default that is lifted, such as the delivery limit, is null.
pub(super) fn features(queue: &Queue) -> Map<String, Value> {
    let settings = queue.settings.effective_settings(queue.kind);
    let defaults = Arguments::from_table(queue.kind, &Table::new()).effective_settings(queue.kind);

    let mut features = Map::new();
    for default in &defaults {
        if !settings.contains(default) {
            let (name, _) = default;
            features.insert((*name).to_owned(), Value::Null);
        }
    }
    for setting in settings {
        if !defaults.contains(&setting) {
            let (name, value) = setting;
            features.insert(name.to_owned(), value);
        }
    }

    let flags = [
        ("exclusive", queue.exclusive_owner.is_some()),
        ("auto-delete", queue.auto_delete),
        ("transient", !queue.durable),
    ];
    for (name, is_set) in flags {
        if is_set {
            features.insert(name.to_owned(), Value::Bool(true));
        }
    }
    features
}
