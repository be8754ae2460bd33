//! Collects the facts for the diagnosis of one queue from the nodes.

use futures_util::future::join3;
use warren_directory::clock;
use warren_directory::directory::Replica;
use warren_directory::statistics::SampleRanges;
use warren_machines::metadata::Queue;
use warren_proto::record::SessionId;

use crate::cluster::replicas::{counted_by, leader_of, replicas_of};
use crate::cluster::votes::{self, QuorumLoss};
use crate::cluster::{partitions, sickness};
use crate::queues::diagnosis::{
    ConsumerFacts, DeadLetterTargets, Facts, GROWTH_RANGE, ReplicaLength, WorkerFacts,
};
use crate::queues::status::QueueStatus;
use crate::{Broker, clients, statistics};

/// Asks the nodes for all facts, except those about message groups and rate limits.
pub(super) async fn facts<'a>(broker: &Broker, queue: &'a Queue) -> Facts<'a> {
    let ranges = SampleRanges {
        lengths: Some(GROWTH_RANGE),
        ..SampleRanges::default()
    };
    let (by_group, mut reported, partitions) = join3(
        replicas_of(broker, vec![queue.group]),
        statistics::queue_metrics(broker, vec![queue.group], ranges),
        partitions::partitions(broker),
    )
    .await;
    // If no replica has answered, the report is that of a former leader.
    if by_group.is_empty() {
        reported.clear();
    }

    let status = QueueStatus::new(queue, &by_group, reported.get(&queue.group));
    let mut facts = Facts::new(queue, &status, clock::now_ms());
    add_replicas(&mut facts, broker, queue, status.replicas);
    let Some(leader) = leader_of(status.replicas) else {
        return facts;
    };

    facts.is_dead_letter_target =
        DeadLetterTargets::new(&broker.catalog(), &queue.vhost).contains(queue);
    facts.losses = leader.losses;
    facts.sick_leader = sickness::describe_sickness(broker, leader.node);
    facts.sick_followers = queue
        .nodes()
        .iter()
        .filter(|node| **node != leader.node)
        .filter_map(|node| sickness::describe_sickness(broker, *node))
        .collect();
    facts.cut_off_nodes = partitions
        .cut_off_from(leader.node)
        .iter()
        .map(|node| broker.name_of(*node))
        .collect();
    add_clients(&mut facts, broker, leader).await;
    facts
}

/// Adds the facts that are known without a leader.
fn add_replicas(facts: &mut Facts<'_>, broker: &Broker, queue: &Queue, replicas: &[Replica]) {
    for node in queue.nodes() {
        if !replicas.iter().any(|replica| replica.node == *node) {
            facts.missing_nodes.push(broker.name_of(*node));
        }
    }
    for replica in replicas {
        if replica.is_repairing {
            facts.repairing_nodes.push(broker.name_of(replica.node));
        }
    }
    for (node, active) in broker.alarms.nodes_with_alarms() {
        let node = broker.name_of(node);
        facts
            .alarms
            .push(format!("node {node} is {}", active.blocked_reason()));
    }

    let crash = replicas.iter().find_map(|replica| replica.crash.as_ref());
    facts.crash = crash.map(ToString::to_string);
    facts.quorum_loss = quorum_loss(broker, queue, replicas);
    facts.best_replica = counted_by(replicas).map(|best| ReplicaLength {
        node: broker.name_of(best.node),
        messages: best.lengths.messages,
    });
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

/// Adds the queue's consumers and silent workers, with the names of their connections.
async fn add_clients(facts: &mut Facts<'_>, broker: &Broker, leader: &Replica) {
    if leader.consumers.is_empty() && leader.silent_workers.is_empty() {
        return;
    }

    let connections = clients::connections_by_session(broker).await;
    let name_of = |tag: Option<&str>, session: SessionId| {
        let connection = match connections.get(&session) {
            Some(connection) => connection.name.as_str(),
            None => "an ended connection",
        };
        match tag {
            Some(tag) => format!("consumer '{tag}' of {connection}"),
            None => format!("a caller of basic.get on {connection}"),
        }
    };

    for consumer in &leader.consumers {
        facts.consumers.push(ConsumerFacts {
            name: name_of(Some(&consumer.tag), consumer.session),
            unsettled: consumer.unsettled,
            is_on_standby: consumer.waits,
        });
    }
    for worker in &leader.silent_workers {
        let connection = connections.get(&worker.session);
        facts.silent_workers.push(WorkerFacts {
            name: name_of(worker.tag.as_deref(), worker.session),
            connection_pid: connection.map(|_| clients::session_pid(broker, worker.session)),
            held_count: worker.held_count,
            silent_since_ms: worker.since_ms,
            is_blocked: connection.is_some_and(|connection| connection.send_pend > 0),
        });
    }
}
