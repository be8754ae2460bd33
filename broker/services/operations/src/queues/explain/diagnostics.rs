//! Collects the facts that may explain a queue's throughput.

use futures_util::future::join3;
use warren_directory::directory::Replica;
use warren_directory::statistics::{QueueMetrics, RowKind, SampleRanges};
use warren_machines::base::{Losses, MessageBalance};
use warren_machines::metadata::{Arguments, Kind, Queue};
use warren_machines::queue::{LimitingRate, ListedMessageGroup};

use crate::cluster::replicas::{counted_by, leader_of, replicas_of_group};
use crate::cluster::votes::{self, QuorumLoss};
use crate::cluster::{partitions, sickness};
use crate::{Broker, clients, statistics};

/// The state of a queue that may affect its throughput.
#[derive(Clone, Debug, Default)]
pub(super) struct QueueDiagnostics {
    pub(super) is_stream: bool,
    pub(super) settings: Arguments,
    pub(super) has_leader: bool,
    /// The nodes that have a replica and do not answer.
    pub(super) missing_nodes: Vec<String>,
    pub(super) quorum_loss: Option<QuorumLoss>,
    /// Why a replica has crashed, if one has.
    pub(super) crash: Option<String>,
    /// The leader, or else the replica with the latest counts.
    pub(super) best_replica: Option<ReplicaLength>,
    pub(super) balance: Option<MessageBalance>,
    pub(super) losses: Losses,
    /// A clause for each node that is short of memory or disk.
    pub(super) alarms: Vec<String>,
    /// What is wrong with the disk of the leader's node, if that is sick.
    pub(super) sick_leader: Option<String>,
    /// What is wrong with each sick disk that has another replica.
    pub(super) sick_followers: Vec<String>,
    /// The nodes whose clients the leader cannot serve.
    pub(super) cut_off_nodes: Vec<String>,

    pub(super) ready: u64,
    pub(super) ready_bytes: u64,
    pub(super) unacked: u64,
    /// Requeued messages that wait for their retry delay.
    pub(super) delayed: u64,
    /// Messages on their way to the dead-letter exchange.
    pub(super) dead_letters: u64,
    /// Connections that have just got messages which are suspected of crashing consumers.
    pub(super) probations: u64,
    pub(super) consumers: Vec<ConsumerFacts>,
    /// The rate at which messages enter the queue, per second.
    pub(super) rate_in: f64,
    /// The rate at which messages are delivered, per second.
    pub(super) rate_out: f64,
    /// If all ready messages wait behind unsettled ones: the largest message groups, as far as the
    /// caller may know them.
    pub(super) held_up: Option<Vec<ListedMessageGroup>>,
    /// The rate limit that keeps ready messages from consumers with credit, if one does.
    pub(super) limiting_rate: Option<LimitingRate>,
}

/// The number of messages in the replica on a node.
#[derive(Clone, Debug)]
pub(super) struct ReplicaLength {
    pub(super) node: String,
    pub(super) messages: u64,
}

/// The state of a consumer that may explain a backlog.
#[derive(Clone, Debug, Default)]
pub(super) struct ConsumerFacts {
    /// A display name, made of the consumer's tag and its connection.
    pub(super) name: String,
    /// The consumer's prefetch count; 0: no limit.
    pub(super) prefetch: u64,
    pub(super) lacks_link_credit: bool,
    pub(super) unsettled: u64,
    /// Whether the consumer is on standby while another one is the single active consumer.
    pub(super) is_on_standby: bool,
    /// Whether output is waiting for the consumer's client to read from its socket.
    pub(super) is_blocked: bool,
}

impl ConsumerFacts {
    /// Whether the consumer's prefetch limit and its link credit allow another delivery.
    pub(super) fn has_room(&self) -> bool {
        !self.lacks_link_credit && (self.prefetch == 0 || self.unsettled < self.prefetch)
    }
}

impl QueueDiagnostics {
    /// Asks the nodes for all facts, except those about message groups and rate limits.
    pub(super) async fn collect(broker: &Broker, queue: &Queue) -> Self {
        let kind = RowKind::Queues(vec![queue.group]);
        let (replicas, reports, partitions) = join3(
            replicas_of_group(broker, queue.group),
            statistics::statistics::<QueueMetrics>(broker, kind, SampleRanges::default()),
            partitions::partitions(broker),
        )
        .await;

        let mut diagnostics = Self::of_replicas(broker, queue, &replicas);
        let Some(leader) = leader_of(&replicas) else {
            return diagnostics;
        };

        diagnostics.has_leader = true;
        diagnostics.ready = leader.lengths.messages_ready;
        diagnostics.ready_bytes = leader.gauges.message_bytes_ready;
        diagnostics.unacked = leader.lengths.messages_unacknowledged;
        diagnostics.delayed = leader.gauges.messages_delayed;
        diagnostics.dead_letters = leader.gauges.messages_dlx;
        diagnostics.probations = leader.gauges.probations;
        diagnostics.losses = leader.losses;

        diagnostics.sick_leader = sickness::describe_sickness(broker, leader.node);
        diagnostics.sick_followers = queue
            .nodes()
            .iter()
            .filter(|node| **node != leader.node)
            .filter_map(|node| sickness::describe_sickness(broker, *node))
            .collect();
        diagnostics.cut_off_nodes = partitions
            .cut_off_from(leader.node)
            .iter()
            .map(|node| broker.name_of(*node))
            .collect();

        for (_, metrics) in &reports {
            diagnostics.rate_in += metrics.messages.rate("publish");
            diagnostics.rate_out += metrics.messages.rate("deliver_get");
        }
        diagnostics.consumers = consumer_facts(broker, leader).await;
        diagnostics
    }

    /// The facts that are known without a leader.
    fn of_replicas(broker: &Broker, queue: &Queue, replicas: &[Replica]) -> Self {
        let mut missing_nodes = Vec::new();
        for node in queue.nodes() {
            if !replicas.iter().any(|replica| replica.node == *node) {
                missing_nodes.push(broker.name_of(*node));
            }
        }

        let mut alarms = Vec::new();
        for (node, active) in broker.alarms.nodes_with_alarms() {
            let node = broker.name_of(node);
            alarms.push(format!("node {node} is {}", active.blocked_reason()));
        }

        let best = counted_by(replicas);
        let crash = replicas.iter().find_map(|replica| replica.crash.as_ref());
        Self {
            is_stream: queue.kind == Kind::Stream,
            settings: queue.settings.clone(),
            missing_nodes,
            quorum_loss: quorum_loss(broker, queue, replicas),
            crash: crash.map(ToString::to_string),
            best_replica: best.map(|best| ReplicaLength {
                node: broker.name_of(best.node),
                messages: best.lengths.messages,
            }),
            balance: best.map(|best| best.balance),
            alarms,
            ..Self::default()
        }
    }
}

/// Why the queue has no majority of votes, and how to go on; `None` if it has one.
fn quorum_loss(broker: &Broker, queue: &Queue, replicas: &[Replica]) -> Option<QuorumLoss> {
    const DELETE: &str =
        "delete the queue (delete_queue), and declare it again or restore it from a backup";

    if queue.is_lost() {
        return Some(QuorumLoss {
            finding: "a forced recovery has left it no replica".to_owned(),
            advice: format!("You can only {DELETE}"),
        });
    }

    let last_resort = |survivor| match survivor {
        Some(name) => format!(
            "run force_shrink_member_to_current_member on {name}, which loses what only the \
             other replicas had. The cluster needs its own majority for that: see \
             cluster_status"
        ),
        None => DELETE.to_owned(),
    };
    votes::quorum_loss(broker, queue.nodes(), replicas, last_resort)
}

async fn consumer_facts(broker: &Broker, leader: &Replica) -> Vec<ConsumerFacts> {
    if leader.consumers.is_empty() {
        return Vec::new();
    }

    let connections = clients::reachable_connections(broker, false).await;
    let mut facts = Vec::new();
    for consumer in &leader.consumers {
        let connection = connections
            .iter()
            .find(|connection| connection.session == consumer.session);
        let connection_name = match connection {
            Some(connection) => connection.name.as_str(),
            None => "an ended connection",
        };
        facts.push(ConsumerFacts {
            name: format!("consumer '{}' of {connection_name}", consumer.tag),
            prefetch: u64::from(consumer.prefetch),
            lacks_link_credit: consumer.lacks_link_credit,
            unsettled: consumer.unsettled,
            is_on_standby: consumer.waits,
            is_blocked: connection.is_some_and(|connection| connection.send_pend > 0),
        });
    }
    facts
}
