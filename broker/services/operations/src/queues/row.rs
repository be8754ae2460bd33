//! A queue's row, for the command line and the HTTP API. It is written as JSON directly, without a
//! `Value` in between, because lists have thousands of them.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::ser::{Serialize, SerializeMap as _, Serializer};
use warren_cluster::{GroupId, NodeId};
use warren_directory::directory::{Consumer, Replica, ReplicaDetails};
use warren_directory::statistics::{QueueGauges, QueueMetrics};
use warren_machines::base::MessageBalance;
use warren_machines::metadata::{Kind, Queue};

use crate::cluster::members::counted_by;
use crate::cluster::partitions;
use crate::{Broker, Partitions, Votes, leader_of, utc};
use warren_api::arguments::to_json;

/// The status of each queue's replicas, by the queue's group id.
pub type Replicas = BTreeMap<GroupId, Vec<Replica>>;

/// What all rows of a listing know of the cluster's nodes.
pub struct Nodes {
    pub names: BTreeMap<NodeId, String>,
    /// The nodes whose replicas count as online.
    pub running: Vec<NodeId>,
    /// The nodes whose leaders cannot serve the clients of some running node.
    pub partitioned: Vec<NodeId>,
}

impl Nodes {
    pub(crate) fn new(broker: &Broker, partitions: &Partitions) -> Self {
        let names = broker.nodes();
        let partitioned = names
            .keys()
            .copied()
            .filter(|node| !partitions.cut_off_from(*node).is_empty())
            .collect();
        Self {
            names,
            running: broker.running_ids(),
            partitioned,
        }
    }

    pub async fn query(broker: &Broker) -> Self {
        Self::new(broker, &partitions::partitions(broker).await)
    }

    pub fn name(&self, node: NodeId) -> Cow<'_, str> {
        self.names
            .get(&node)
            .map_or_else(|| node.to_string().into(), Cow::from)
    }

    pub(crate) fn sorted_names<'a>(
        &self,
        nodes: impl IntoIterator<Item = &'a NodeId>,
    ) -> Vec<Cow<'_, str>> {
        let mut names: Vec<_> = nodes.into_iter().map(|node| self.name(*node)).collect();
        names.sort_unstable();
        names
    }
}

/// How much of a row is requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// Only the queue's metadata, without statistics.
    Identity,
    /// The queue's metadata and its message counts.
    Totals,
    Everything,
}

/// What is known of a queue.
pub struct QueueRow<'a> {
    pub queue: &'a Queue,
    /// The status of the queue's replicas; empty if they were not queried.
    pub replicas: &'a [Replica],
    pub leader: Option<NodeId>,
    /// Without a leader, these are the counts of another replica, or none if no replica answers, so
    /// that the queue does not read as empty.
    pub metrics: Option<Cow<'a, QueueMetrics>>,
}

impl<'a> QueueRow<'a> {
    /// Combines the live status of the replicas, which takes precedence, with what a leader has
    /// `reported` earlier.
    pub fn new(
        queue: &'a Queue,
        replicas: &'a Replicas,
        reported: Option<&'a (NodeId, QueueMetrics)>,
    ) -> Self {
        let Some(replicas) = replicas.get(&queue.group) else {
            let leader = reported
                .filter(|(_, metrics)| metrics.stand_in_at.is_none())
                .map(|(node, _)| *node);
            let metrics = reported.map(|(_, metrics)| Cow::Borrowed(metrics));
            return Self {
                queue,
                replicas: &[],
                leader,
                metrics,
            };
        };
        let leader = leader_of(replicas);
        let metrics = counted_by(replicas).map(|replica| {
            // If no replica is the leader, ignore the statistics of the former leader.
            let mut metrics = leader
                .and(reported)
                .map(|(_, metrics)| metrics.clone())
                .unwrap_or_default();
            let QueueGauges {
                messages_ram,
                message_bytes_ram,
                memory,
                ..
            } = metrics.gauges;
            metrics.gauges = QueueGauges {
                messages_ram,
                message_bytes_ram,
                memory,
                ..replica.gauges
            };
            metrics.lengths.now = replica.lengths;
            metrics.balance = replica.balance;
            metrics.utilisation = replica.utilisation;
            Cow::Owned(metrics)
        });
        Self {
            queue,
            replicas,
            leader: leader.map(|leader| leader.node),
            metrics,
        }
    }

    /// Where the counts come from: the `leader`, another `replica`, which may lag, or `nowhere`.
    pub fn counts_from(&self) -> &'static str {
        match (self.leader, &self.metrics) {
            (Some(_), _) => "leader",
            (None, Some(_)) => "replica",
            (None, None) => "nowhere",
        }
    }

    /// The queue's consumers, if its leader was queried.
    pub fn consumers(&self) -> &'a [Consumer] {
        leader_of(self.replicas).map_or(&[], |leader| &leader.consumers)
    }

    /// `running`, `partitioned` (the leader cannot serve the clients of some node), `minority` (no
    /// leader can be elected), `crashed` (most replicas have crashed), or `down`.
    fn state(&self, nodes: &Nodes) -> &'static str {
        let placed = self.queue.nodes();
        let crashed = self
            .replicas
            .iter()
            .filter(|replica| replica.crash.is_some())
            .count();
        let is_online =
            !self.replicas.is_empty() || placed.iter().any(|node| nodes.running.contains(node));
        match self.leader {
            None if 2 * crashed > placed.len() => "crashed",
            // Report `minority` even with a leader: an idle queue's leader does not step down on
            // quorum loss.
            _ if is_online
                && !Votes::count(placed, &nodes.running, self.replicas).is_majority() =>
            {
                "minority"
            }
            Some(leader) if nodes.partitioned.contains(&leader) => "partitioned",
            Some(_) => "running",
            None => "down",
        }
    }

    /// The fields that are wanted, as a JSON object. With `has_nulls`, absent names and tags are
    /// written as null instead of omitted. RabbitMQ omits them in lists, and rabbitmqadmin 1 relies
    /// on that.
    pub fn to_json(
        &self,
        nodes: &Nodes,
        extent: Extent,
        has_nulls: bool,
        is_wanted: &dyn Fn(&str) -> bool,
    ) -> String {
        let (queue, mut row) = (
            self.queue,
            Object {
                text: Vec::with_capacity(1_024),
                has_nulls,
                is_wanted,
            },
        );
        row.put("name", queue.name.as_str());
        row.put("vhost", queue.vhost.as_str());
        row.put("type", queue.kind.name());
        row.put("durable", queue.durable);
        row.put("auto_delete", queue.auto_delete);
        row.put("exclusive", queue.exclusive_owner.is_some());
        row.put("internal", false);
        row.put("internal_owner", false);
        row.put_with("arguments", || to_json(&queue.arguments.decode()));
        row.put_name(
            "policy",
            queue
                .policies
                .user
                .as_ref()
                .map(|policy| &policy.submitted.name),
        );
        row.put_name(
            "operator_policy",
            queue
                .policies
                .operator
                .as_ref()
                .map(|policy| &policy.submitted.name),
        );
        row.put_with("effective_policy_definition", || {
            queue.policies.merged_definition()
        });
        match queue.settings.delivery_limit {
            _ if queue.kind != Kind::Quorum => {}
            Some(limit) => row.put("delivery_limit", limit),
            None => row.put("delivery_limit", "unlimited"),
        }
        let (leader, members) = (self.leader.map(|node| nodes.name(node)), || {
            nodes.sorted_names(queue.nodes())
        });
        row.put_with("node", || {
            leader
                .clone()
                .or_else(|| members().into_iter().next())
                .unwrap_or_default()
        });
        row.put_with("state", || self.state(nodes));
        row.put_with("members", members);
        row.put_with("online", || {
            nodes.sorted_names(
                queue
                    .nodes()
                    .iter()
                    .filter(|node| nodes.running.contains(node)),
            )
        });
        row.put_some("leader", leader.as_deref());
        row.put_some(
            "counts_from",
            (extent != Extent::Identity).then(|| self.counts_from()),
        );
        let Some(metrics) = self.metrics.as_ref().filter(|_| extent != Extent::Identity) else {
            return row.end();
        };
        metrics
            .lengths
            .json_fields()
            .for_each(|(name, field)| row.put(name, field));
        if extent == Extent::Totals {
            return row.end();
        }
        // To clients, a missing `message_stats` means that the queue was never used.
        if !metrics.messages.is_empty() && row.begin("message_stats") {
            let of_channels = |name: &str| {
                ["confirm", "return_", "drop_"]
                    .iter()
                    .any(|start| name.starts_with(start))
            };
            let mut stats = Object {
                text: Vec::with_capacity(512),
                has_nulls,
                is_wanted: &|name| !of_channels(name),
            };
            metrics
                .messages
                .json_fields()
                .for_each(|(name, field)| stats.put(name, field));
            row.text.extend_from_slice(stats.end().as_bytes());
        }
        // All messages of a durable queue survive a restart, whatever their delivery mode.
        let if_durable = |value: u64| if queue.is_transient() { 0 } else { value };
        let gauges = &metrics.gauges;
        row.put("balance", ShownBalance(metrics.balance));
        row.put("messages_delayed", gauges.messages_delayed);
        row.put("messages_dlx", gauges.messages_dlx);
        row.put("message_groups", gauges.message_groups);
        row.put(
            "messages_persistent",
            if_durable(metrics.lengths.now.messages),
        );
        row.put("messages_ram", gauges.messages_ram);
        row.put("message_bytes", gauges.message_bytes());
        row.put("message_bytes_ready", gauges.message_bytes_ready);
        row.put(
            "message_bytes_unacknowledged",
            gauges.message_bytes_unacknowledged,
        );
        row.put(
            "message_bytes_persistent",
            if_durable(gauges.message_bytes()),
        );
        row.put("message_bytes_ram", gauges.message_bytes_ram);
        row.put("message_bytes_dlx", gauges.message_bytes_dlx);
        row.put("memory", gauges.memory);
        row.put("consumers", gauges.consumers);
        row.put("consumer_utilisation", metrics.utilisation);
        row.put("consumer_capacity", metrics.utilisation);
        row.put_some("head_message_timestamp", metrics.head_timestamp);
        let is_idle = metrics.idle_since_ms > 0 && is_wanted("idle_since");
        row.put_some(
            "idle_since",
            is_idle.then(|| utc(metrics.idle_since_ms)).as_deref(),
        );
        let tag = |matches: fn(&&Consumer) -> bool| {
            self.consumers()
                .iter()
                .find(matches)
                .map(|found| &found.tag)
        };
        row.put_name("exclusive_consumer_tag", tag(|consumer| consumer.exclusive));
        let active =
            tag(|consumer| !consumer.waits).filter(|_| queue.settings.single_active_consumer);
        row.put_name("single_active_consumer_tag", active);
        row.end()
    }
}

/// A balance as operators see it: `gone` has the reasons that have occurred, by their names.
pub struct ShownBalance(pub MessageBalance);

impl Serialize for ShownBalance {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let MessageBalance {
            taken_in,
            waiting,
            unsettled,
            on_its_way,
            gone,
        } = self.0;
        let mut map = serializer.serialize_map(None)?;
        for (name, count) in [
            ("taken_in", taken_in),
            ("waiting", waiting),
            ("unsettled", unsettled),
            ("on_its_way", on_its_way),
        ] {
            map.serialize_entry(name, &count)?;
        }
        let gone = gone
            .iter()
            .filter(|(_, count)| *count > 0)
            .map(|(exit, count)| (exit.name(), count));
        map.serialize_entry("gone", &BTreeMap::from_iter(gone))?;
        map.end()
    }
}

/// A field for which a replica has to scan its messages.
type DetailField = (&'static str, fn(&ReplicaDetails) -> Option<u64>);

/// These fields replace those of the same name in [`QueueRow::to_json`], which are estimates.
pub const DETAIL_FIELDS: [DetailField; 7] = [
    ("messages_ram", |details| {
        Some(details.cached?.ready + details.cached?.unacked)
    }),
    ("messages_ready_ram", |details| Some(details.cached?.ready)),
    ("messages_unacknowledged_ram", |details| {
        Some(details.cached?.unacked)
    }),
    ("message_bytes_ram", |details| Some(details.cached?.bytes)),
    ("head_message_timestamp", |details| details.head_timestamp),
    ("head_message_age_ms", |details| details.head_age_ms),
    ("memory", |details| Some(details.memory)),
];

/// A JSON object that is being written. The names of its fields must need no escapes.
struct Object<'a> {
    text: Vec<u8>,
    has_nulls: bool,
    is_wanted: &'a dyn Fn(&str) -> bool,
}

impl Object<'_> {
    /// Writes a field's name, if the field is wanted.
    fn begin(&mut self, name: &str) -> bool {
        let is_wanted = (self.is_wanted)(name);
        if is_wanted {
            self.text
                .extend_from_slice(if self.text.is_empty() { b"{\"" } else { b",\"" });
            self.text.extend_from_slice(name.as_bytes());
            self.text.extend_from_slice(b"\":");
        }
        is_wanted
    }

    fn put(&mut self, name: &str, value: impl Serialize) {
        self.put_with(name, || value);
    }

    /// For a value that takes work to compute.
    fn put_with<T: Serialize>(&mut self, name: &str, value: impl FnOnce() -> T) {
        if self.begin(name) {
            serde_json::to_writer(&mut self.text, &value()).expect("a row is written to memory");
        }
    }

    fn put_some(&mut self, name: &str, value: Option<impl Serialize>) {
        for value in value.into_iter() {
            self.put(name, value);
        }
    }

    fn put_name(&mut self, name: &str, value: Option<&String>) {
        self.put_some(name, (value.is_some() || self.has_nulls).then_some(value));
    }

    fn end(self) -> String {
        let end = if self.text.is_empty() { "{}" } else { "}" };
        String::from_utf8(self.text).expect("JSON is text") + end
    }
}
