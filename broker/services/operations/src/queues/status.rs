//! What is known of a queue at one moment: its metadata, what its replicas answer, and what its
//! leader has reported. All listings of queues are built from this.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_cluster::NodeId;
use warren_directory::directory::{Consumer, Replica};
use warren_directory::statistics::{MessageAges, QueueGauges, QueueMetrics};
use warren_machines::base::MessageBalance;
use warren_machines::metadata::{Kind, Queue};

use crate::Broker;
use crate::cluster::partitions::{self, Partitions};
use crate::cluster::replicas::{ReplicasByGroup, counted_by, leader_of};
use crate::cluster::votes::Votes;

/// What is known of a queue.
pub struct QueueStatus<'a> {
    pub queue: &'a Queue,
    /// The status of the queue's replicas; empty if they were not queried.
    pub replicas: &'a [Replica],
    pub leader: Option<NodeId>,
    /// Without a leader, these are the counts of another replica, or none if no replica answers, so
    /// that the queue does not read as empty.
    pub metrics: Option<Cow<'a, QueueMetrics>>,
}

/// Whether a queue can serve its clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum QueueState {
    Running,
    /// An operator has paused the queue's deliveries.
    Paused,
    /// The leader cannot serve the clients of some node.
    Partitioned,
    /// Too few replicas can vote to elect a leader.
    Minority,
    /// Most replicas have crashed.
    Crashed,
    /// The queue has no leader for another reason.
    Down,
}

/// Where a queue's counts come from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum CountsFrom {
    Leader,
    /// The queue has no leader, and the replica that stands in for it may lag.
    Replica,
    /// No replica can tell the counts.
    #[default]
    Nowhere,
}

/// Accounts for every message that a queue has ever taken in.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct QueueBalance {
    /// The sum of all other counts.
    pub taken_in: u64,
    /// Messages that are ready, or wait for a delayed retry.
    pub waiting: u64,
    /// Messages that are delivered and not settled.
    pub unsettled: u64,
    /// Dead letters that have not reached all their target queues yet.
    pub on_its_way: u64,
    /// Messages that have left the queue, for each reason that has occurred.
    pub gone: BTreeMap<Cow<'static, str>, u64>,
}

/// What all rows of a listing know of the cluster's nodes.
pub(crate) struct Nodes {
    pub(crate) names: BTreeMap<NodeId, String>,
    pub(crate) running: Vec<NodeId>,
    /// The nodes whose leaders cannot serve the clients of some running node, each with those nodes.
    pub(crate) partitioned: BTreeMap<NodeId, BTreeSet<NodeId>>,
}

impl<'a> QueueStatus<'a> {
    /// Combines the live status of the replicas, which takes precedence, with what a node has
    /// `reported` earlier.
    pub fn new(
        queue: &'a Queue,
        replicas: &'a ReplicasByGroup,
        reported: Option<&'a (NodeId, QueueMetrics)>,
    ) -> Self {
        let Some(replicas) = replicas.get(&queue.group) else {
            return Self::from_report(queue, reported);
        };

        let leader = leader_of(replicas).map(|leader| leader.node);
        // If no replica is the leader, the report is that of a former leader.
        let history = match reported {
            Some((_, metrics)) if leader.is_some() => Some(metrics),
            _ => None,
        };
        let metrics = counted_by(replicas).map(|replica| live_metrics(replica, history));
        Self {
            queue,
            replicas,
            leader,
            metrics: metrics.map(Cow::Owned),
        }
    }

    /// The status of a queue whose replicas were not queried.
    pub(crate) fn from_report(
        queue: &'a Queue,
        reported: Option<&'a (NodeId, QueueMetrics)>,
    ) -> Self {
        let leader = match reported {
            Some((node, metrics)) if metrics.stand_in_at.is_none() => Some(*node),
            _ => None,
        };
        Self {
            queue,
            replicas: &[],
            leader,
            metrics: reported.map(|(_, metrics)| Cow::Borrowed(metrics)),
        }
    }

    pub(crate) fn counts_from(&self) -> CountsFrom {
        match (self.leader, &self.metrics) {
            (Some(_), _) => CountsFrom::Leader,
            (None, Some(_)) => CountsFrom::Replica,
            (None, None) => CountsFrom::Nowhere,
        }
    }

    /// The number of messages, if a replica can tell it.
    pub(crate) fn length(&self) -> Option<u64> {
        Some(self.metrics.as_ref()?.lengths.now.messages)
    }

    /// The ages of the oldest messages at the cluster time `now_ms`. A stream has none, because its
    /// messages do not wait for anybody.
    pub(crate) fn ages(&self, now_ms: u64) -> MessageAges {
        match &self.metrics {
            Some(metrics) if self.queue.kind != Kind::Stream => metrics.ages(now_ms),
            _ => MessageAges::default(),
        }
    }

    /// The balance of the queue's messages, if a replica can tell it.
    pub(crate) fn balance(&self) -> Option<QueueBalance> {
        Some(QueueBalance::from(&self.metrics.as_ref()?.balance))
    }

    /// The queue's consumers, if its leader was queried.
    pub fn consumers(&self) -> &'a [Consumer] {
        leader_of(self.replicas).map_or(&[], |leader| &leader.consumers)
    }

    /// The queue's state, if the replicas on the `running` nodes count as online. `partitioned` is
    /// [`Nodes::partitioned`].
    pub(crate) fn state(
        &self,
        running: &[NodeId],
        partitioned: &BTreeMap<NodeId, BTreeSet<NodeId>>,
    ) -> QueueState {
        let placed = self.queue.nodes();
        if self.leader.is_none() && 2 * crashed_count(self.replicas) > placed.len() {
            return QueueState::Crashed;
        }

        // An idle leader does not step down on quorum loss, so a queue with a leader is checked too.
        let is_online =
            !self.replicas.is_empty() || placed.iter().any(|node| running.contains(node));
        if is_online && !Votes::count(placed, running, self.replicas).is_majority() {
            return QueueState::Minority;
        }

        match self.leader {
            Some(leader) if partitioned.contains_key(&leader) => QueueState::Partitioned,
            Some(_) if self.queue.pause.is_some() => QueueState::Paused,
            Some(_) => QueueState::Running,
            None => QueueState::Down,
        }
    }
}

/// The present counts of a replica, with the rates, samples and memory of an earlier report.
fn live_metrics(replica: &Replica, history: Option<&QueueMetrics>) -> QueueMetrics {
    let mut metrics = history.cloned().unwrap_or_default();
    metrics.gauges = QueueGauges {
        messages_ram: metrics.gauges.messages_ram,
        message_bytes_ram: metrics.gauges.message_bytes_ram,
        memory: metrics.gauges.memory,
        ..replica.gauges
    };
    metrics.lengths.now = replica.lengths;
    metrics.balance = replica.balance;
    let reported_ready_at_ms = metrics.progress.oldest_ready_at_ms;
    metrics.progress = replica.progress;
    if replica.is_dormant {
        metrics.progress.oldest_ready_at_ms = reported_ready_at_ms;
    }
    metrics.utilisation = replica.utilisation;
    metrics
}

/// How many of these replicas have crashed.
pub(super) fn crashed_count(replicas: &[Replica]) -> usize {
    replicas
        .iter()
        .filter(|replica| replica.crash.is_some())
        .count()
}

impl From<&MessageBalance> for QueueBalance {
    fn from(balance: &MessageBalance) -> Self {
        let mut gone = BTreeMap::new();
        for (reason, count) in balance.gone.iter() {
            if count > 0 {
                gone.insert(reason.name().into(), count);
            }
        }
        Self {
            taken_in: balance.taken_in,
            waiting: balance.waiting,
            unsettled: balance.unsettled,
            on_its_way: balance.on_its_way,
            gone,
        }
    }
}

impl Nodes {
    pub(crate) fn new(broker: &Broker, partitions: &Partitions) -> Self {
        let names = broker.nodes();
        let partitioned = names
            .keys()
            .map(|node| (*node, partitions.cut_off_from(*node)))
            .filter(|(_, cut_off)| !cut_off.is_empty())
            .collect();
        Self {
            names,
            running: broker.running_ids(),
            partitioned,
        }
    }

    /// Asks all nodes which peers they hear.
    pub(crate) async fn query(broker: &Broker) -> Self {
        Self::new(broker, &partitions::partitions(broker).await)
    }

    /// A node's name, or its id if the name is unknown.
    pub(crate) fn name(&self, node: NodeId) -> Cow<'_, str> {
        match self.names.get(&node) {
            Some(name) => Cow::Borrowed(name),
            None => Cow::Owned(node.to_string()),
        }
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
