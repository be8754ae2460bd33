//! A queue as JSON. Rows are serialized directly, without a `Value` in between, because lists have thousands of them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use serde::ser::{Serialize, SerializeMap, Serializer};
use warren_admin::Votes;
use warren_admin::definitions::arguments::to_json;
use warren_admin::local::{Consumer, Replica};
use warren_cluster::NodeId;
use warren_core::metadata::{Policy, Queue};
use warren_runtime::statistics::{Messages, QueueRow, Reading};

use crate::figures::LeaderStats;
use crate::list::Columns;
use crate::objects::utc;
use crate::request::Call;
use crate::{Api, connections};

/// The context shared by all rows of a response.
pub(super) struct Format {
    names: BTreeMap<NodeId, String>,
    running: Vec<NodeId>,
    partitions: warren_admin::Partitions,
    extent: Extent,
    /// Whether absent string fields are written as null instead of omitted. RabbitMQ omits them in lists, and
    /// rabbitmqadmin 1 relies on that.
    has_nulls: bool,
}

/// How much of a row is requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Extent {
    /// Only the queue's metadata, without statistics.
    Identity,
    /// The queue's metadata and its message counts.
    Totals,
    Everything,
}

/// One queue in a response. Without a leader it has the counts of another replica, or none if no replica answers, so
/// that it does not read as empty.
pub(super) struct Row<'a> {
    pub(super) format: &'a Format,
    /// Top-level fields outside these columns are skipped.
    pub(super) columns: Columns,
    pub(super) queue: &'a Queue,
    pub(super) led: Option<Cow<'a, LeaderStats>>,
    /// The status of the queue's replicas; empty if they were not queried.
    pub(super) replicas: &'a [Replica],
}

/// `message_stats` without the counters that only channels have.
struct MessageStats<'a>(&'a Reading<Messages>);

impl Format {
    pub(super) async fn for_list(api: &Api, call: &Call) -> Self {
        let (names, running) = (api.admin.nodes(), api.admin.running());
        Self {
            running: names.iter().filter(|(_, name)| running.contains(name)).map(|(node, _)| *node).collect(),
            names,
            partitions: api.admin.partitions().await,
            extent: match (call.is_set("disable_stats"), call.is_set("enable_queue_totals")) {
                (false, _) => Extent::Everything,
                (true, false) => Extent::Identity,
                (true, true) => Extent::Totals,
            },
            has_nulls: false,
        }
    }

    pub(super) async fn for_one(api: &Api, call: &Call) -> Self {
        Self { has_nulls: true, ..Self::for_list(api, call).await }
    }

    /// Whether rows have counts of messages.
    pub(super) fn has_counts(&self) -> bool {
        self.extent != Extent::Identity
    }

    fn name(&self, node: NodeId) -> Cow<'_, str> {
        match self.names.get(&node) {
            Some(name) => name.into(),
            None => node.to_string().into(),
        }
    }
}

impl Serialize for Row<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        self.declaration(&mut map)?;
        self.placement(&mut map)?;
        let stand_in = || Replica::best_informed(self.replicas).map(|replica| LeaderStats::of_replica(replica, None));
        let led = self.led.as_deref().map(Cow::Borrowed);
        if let Some(led) = led.or_else(|| stand_in().map(Cow::Owned))
            && self.format.has_counts()
        {
            led.row.lengths.serialize_fields(&mut map, |name| self.columns.has(name))?;
            if self.format.extent == Extent::Everything {
                self.statistics(&mut map, &led.row)?;
                self.consumer_tags(&mut map)?;
            }
        }
        map.end()
    }
}

impl Row<'_> {
    fn put<M: SerializeMap>(&self, map: &mut M, name: &str, value: impl Serialize) -> Result<(), M::Error> {
        if self.columns.has(name) {
            map.serialize_entry(name, &value)?;
        }
        Ok(())
    }

    fn put_optional<M: SerializeMap>(&self, map: &mut M, name: &str, text: Option<&str>) -> Result<(), M::Error> {
        if text.is_some() || self.format.has_nulls {
            self.put(map, name, text)?;
        }
        Ok(())
    }

    fn declaration<M: SerializeMap>(&self, map: &mut M) -> Result<(), M::Error> {
        fn name(policy: &Arc<Policy>) -> &str {
            policy.set.name.as_str()
        }
        let queue = self.queue;
        self.put(map, "name", queue.name.as_str())?;
        self.put(map, "vhost", queue.vhost.as_str())?;
        self.put(map, "type", queue.kind.name())?;
        self.put(map, "durable", queue.durable)?;
        self.put(map, "auto_delete", queue.auto_delete)?;
        self.put(map, "exclusive", queue.exclusive_owner.is_some())?;
        self.put(map, "arguments", to_json(&queue.arguments.unpack()))?;
        self.put_optional(map, "policy", queue.policies.user.as_ref().map(name))?;
        self.put_optional(map, "operator_policy", queue.policies.operator.as_ref().map(name))?;
        self.put(map, "effective_policy_definition", queue.policies.definition())
    }

    fn placement<M: SerializeMap>(&self, map: &mut M) -> Result<(), M::Error> {
        let (queue, format) = (self.queue, self.format);
        let home = queue.home().map(|home| home.node);
        let nodes: Vec<NodeId> = queue.replicas().iter().copied().chain(home).collect();
        let mut members: Vec<_> = nodes.iter().map(|node| format.name(*node)).collect();
        members.sort_unstable();
        let mut online = members.clone();
        online.retain(|name| format.running.iter().any(|node| format.name(*node) == *name));
        let crashed = self.replicas.iter().filter(|replica| replica.crash.is_some()).count();
        let leader = self.led.as_ref().map(|led| format.name(led.node));
        let state = match &self.led {
            None if 2 * crashed > members.len() => "crashed",
            // Report `minority` even with a leader: an idle queue's leader does not step down on quorum loss.
            _ if !online.is_empty() && !Votes::count(&nodes, &format.running, self.replicas).is_majority() => {
                "minority"
            }
            Some(led) if !format.partitions.cut_off_from(led.node).is_empty() => "partitioned",
            Some(_) => "running",
            None => "down",
        };
        let node = leader.iter().chain(&members).next();
        self.put(map, "node", node.map_or("", |name| name))?;
        self.put(map, "state", state)?;
        self.put(map, "members", members)?;
        self.put(map, "online", online)?;
        leader.map_or(Ok(()), |leader| self.put(map, "leader", leader))
    }

    fn statistics<M: SerializeMap>(&self, map: &mut M, row: &QueueRow) -> Result<(), M::Error> {
        // To clients, a missing `message_stats` means that the queue was never used.
        if !row.messages.is_empty() {
            self.put(map, "message_stats", MessageStats(&row.messages))?;
        }
        let gauges = &row.gauges;
        let bytes = gauges.message_bytes_ready + gauges.message_bytes_unacknowledged;
        let if_durable = |value: u64| if self.queue.is_transient() { 0 } else { value };
        for (name, value) in [
            ("messages_delayed", gauges.messages_delayed),
            ("messages_dlx", gauges.messages_dlx),
            ("messages_persistent", if_durable(row.lengths.now.messages)),
            ("messages_ram", gauges.messages_ram),
            ("message_bytes", bytes),
            ("message_bytes_ready", gauges.message_bytes_ready),
            ("message_bytes_unacknowledged", gauges.message_bytes_unacknowledged),
            ("message_bytes_persistent", if_durable(bytes)),
            ("message_bytes_ram", gauges.message_bytes_ram),
            ("memory", gauges.memory),
            ("consumers", gauges.consumers),
        ] {
            self.put(map, name, value)?;
        }
        self.put(map, "consumer_utilisation", row.utilisation)?;
        self.put(map, "consumer_capacity", row.utilisation)?;
        if let Some(timestamp) = row.head_timestamp {
            self.put(map, "head_message_timestamp", timestamp)?;
        }
        if row.idle_since_ms > 0 && self.columns.has("idle_since") {
            self.put(map, "idle_since", utc(row.idle_since_ms))?;
        }
        Ok(())
    }

    fn consumer_tags<M: SerializeMap>(&self, map: &mut M) -> Result<(), M::Error> {
        let consumers = connections::leader_of(self.replicas).map_or(&[][..], |leader| &leader.consumers);
        let tag = |matches: fn(&&Consumer) -> bool| consumers.iter().find(matches).map(|found| found.tag.as_str());
        let active = tag(|consumer| !consumer.waits).filter(|_| self.queue.settings.single_active_consumer);
        self.put_optional(map, "exclusive_consumer_tag", tag(|consumer| consumer.exclusive))?;
        self.put_optional(map, "single_active_consumer_tag", active)
    }
}

impl Serialize for MessageStats<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let of_channels = ["confirm", "return_", "drop_"];
        let is_wanted = |name: &str| !of_channels.iter().any(|prefix| name.starts_with(prefix));
        let mut map = serializer.serialize_map(None)?;
        self.0.serialize_fields(&mut map, is_wanted)?;
        map.end()
    }
}
