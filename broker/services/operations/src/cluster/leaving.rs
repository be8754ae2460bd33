//! Removes a node from the cluster for good: a stopped one at an operator's request, or a running
//! one at its own.

use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use warren_api::{
    Access, Caller, Cause, Details, Effect, Failure, Handlers, Operation, Query, Scope,
};
use warren_directory::directory::Inbound;
use warren_machines::metadata::{Catalog, Change, GROUP_ID, Queue};
use warren_proto::NodeId;

use super::lookup::find_member;
use super::moves::{self, Move, ReplicaChangeRow, Until};
use super::polling::{MOVE_TIMEOUT, Polling};
use super::replicas::{leader_of_group, own_metadata_replica, replicas_of};
use super::votes::reaches_majority;
use crate::{Broker, peers};

/// How long to wait for a node to be marked as down. A node that was just killed is still marked
/// alive.
const MARKED_DOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the metadata's leader is told that a node leaves. Without these reminders, the leader
/// would add the node to the Raft group again.
const REMINDER_INTERVAL: Duration = Duration::from_millis(500);
/// How many queues a refusal names.
const NAMED_QUEUES_MAX: usize = 20;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ForgetClusterNode>(broker);
    handlers.add_query::<AnnounceLeaving>(broker);
}

/// Removes a node from the cluster for good. Its replicas are moved to other nodes first, and the
/// reply has a row for each.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ForgetClusterNode {
    /// The node's name, or `rabbit@HOST`.
    pub node: String,
    /// Whether the node itself asks for its removal. Otherwise it must be stopped.
    #[serde(default)]
    pub leaves: bool,
    /// Has no effect. Scripts for RabbitMQ set it.
    #[serde(default)]
    pub offline: bool,
}

impl Operation for ForgetClusterNode {
    const NAME: &str = "forget_cluster_node";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<ReplicaChangeRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("node", &self.node)
            .with("leaves", self.leaves);
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let catalog = broker.catalog();
        let member = find_member(broker, &self.node)
            .and_then(|found| catalog.nodes().find(|(_, known)| known.name == found.name));
        let Some((node, known)) = member else {
            return Err(Failure::refused("The node selected is not in the cluster."));
        };

        if self.leaves {
            remove_running_node(broker, node, &known.name).await
        } else {
            remove_stopped_node(broker, &catalog, node, &known.name).await
        }
    }
}

async fn remove_stopped_node(
    broker: &Broker,
    catalog: &Catalog,
    node: NodeId,
    name: &str,
) -> Result<Vec<ReplicaChangeRow>, Failure> {
    if broker.running_ids().contains(&node) {
        let text = format!("Warren on node {name} must be stopped before it can be removed");
        return Err(Failure::new(Cause::Failed, text));
    }
    if let Some(metadata) = own_metadata_replica(broker).await
        && metadata.is_pair
        && metadata.voters.contains(&node)
    {
        // On this error, the command-line tool asks the stopped node to leave by itself.
        let text = format!(
            "a cluster of two can only agree on something with both nodes: start {name}, or stop \
             it with stop_app. If it is lost, stop this node and call recover_lost_majority"
        );
        return Err(Failure::new(Cause::Temporary, text));
    }
    await_marked_down(broker, node, name).await?;

    check_no_only_replica(catalog, node, name)?;
    let rows = move_replicas_away(broker, catalog, node, name).await?;
    broker.submit(Change::NodeForgotten { node }).await?;
    tracing::warn!(node = name, "the node was removed from the cluster");

    let polling = Polling::within(MOVE_TIMEOUT);
    while let Some(metadata) = own_metadata_replica(broker).await
        && metadata.voters.contains(&node)
    {
        let text = "the node is forgotten, and votes on the metadata until more of the others can \
                    be reached";
        polling.pause(text).await?;
    }
    Ok(rows)
}

/// Waits until the node is marked as down in the metadata. Other nodes may still reach a node that
/// this one cannot.
async fn await_marked_down(broker: &Broker, node: NodeId, name: &str) -> Result<(), Failure> {
    let text = format!(
        "node {name} is still marked alive: stop it, or wait until it has been unreachable for a \
         minute"
    );
    let polling = Polling::within(MARKED_DOWN_TIMEOUT);
    while broker.catalog().node(node).is_some_and(|known| known.live) {
        polling.pause(&text).await?;
    }
    Ok(())
}

/// Moves the node's replicas to other nodes, and removes it from the metadata's Raft group and then
/// from the cluster. The node still runs, because its vote may be needed to agree on that.
async fn remove_running_node(
    broker: &Broker,
    node: NodeId,
    name: &str,
) -> Result<Vec<ReplicaChangeRow>, Failure> {
    tracing::warn!(node = name, "a node leaves the cluster");
    let drain = Change::DrainNode {
        node,
        draining: true,
    };
    broker.submit(drain).await?;

    let rows = move_replicas_away(broker, &broker.catalog(), node, name).await?;
    await_removal_from_metadata_group(broker, node).await?;

    if let Some(known) = broker.catalog().node(node) {
        let process = known.process;
        broker.submit(Change::NodeDown { process }).await?;
        broker.submit(Change::NodeForgotten { node }).await?;
    }
    Ok(rows)
}

async fn await_removal_from_metadata_group(broker: &Broker, node: NodeId) -> Result<(), Failure> {
    let polling = Polling::within(MOVE_TIMEOUT);
    let mut next_reminder = Instant::now();
    loop {
        let metadata = own_metadata_replica(broker).await;
        let metadata = metadata.ok_or_else(Failure::unavailable)?;
        if !metadata.voters.contains(&node) && !metadata.learners.contains(&node) {
            return Ok(());
        }

        if Instant::now() >= next_reminder {
            next_reminder = Instant::now() + REMINDER_INTERVAL;
            peers::ask_all(broker, &AnnounceLeaving { node }).await;
        }
        polling
            .pause("the node still has a vote on the metadata: more of the others must run")
            .await?;
    }
}

/// Tells a node's replica of the metadata that `node` leaves. If that replica leads, it removes
/// `node` from the group. The answer has no rows.
#[derive(Serialize, Deserialize)]
struct AnnounceLeaving {
    node: NodeId,
}

impl Query for AnnounceLeaving {
    const NAME: &str = "leaves";
    type Row = ();
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<()> {
        if let Some(metadata) = broker.directory.group_mailbox(GROUP_ID) {
            // The mailbox's bound can be ignored: each reminder sends one message.
            metadata.force_send(Inbound::NodeLeaving(self.node));
        }
        Vec::new()
    }
}

/// Fails if a queue has no other replica than the one on the stopped `node`.
fn check_no_only_replica(catalog: &Catalog, node: NodeId, name: &str) -> Result<(), Failure> {
    let only_there: Vec<&Arc<Queue>> = catalog
        .all_queues()
        .filter(|queue| queue.replicas() == [node])
        .collect();
    if only_there.is_empty() {
        return Ok(());
    }

    let text = format!(
        "{} queue(s) have their only replica on node {name}; start it, or delete them: {}",
        only_there.len(),
        describe_queues(&only_there)
    );
    Err(Failure::new(Cause::Failed, text))
}

/// Moves all replicas off `node`. Fails if any of them cannot be moved.
async fn move_replicas_away(
    broker: &Broker,
    catalog: &Catalog,
    node: NodeId,
    name: &str,
) -> Result<Vec<ReplicaChangeRow>, Failure> {
    let queues: Vec<&Arc<Queue>> = catalog
        .all_queues()
        .filter(|queue| queue.replicas().contains(&node))
        .collect();
    check_majorities(broker, &queues, name).await?;

    let usable = moves::usable_nodes(broker, catalog);
    let mut planned = catalog.clone();
    let mut replacements = Vec::new();
    for queue in queues {
        let replacement = replace_replica(&planned, queue, node, &usable);
        replacement.apply_to_plan(&mut planned);
        replacements.push(replacement);
    }

    let outcomes = moves::perform_all(broker, replacements, Until::ReplicasRemoved).await;
    for outcome in outcomes.iter().rev() {
        if let Err(failure) = &outcome.result {
            let text = format!(
                "the node is not forgotten yet; call again. Queue {}: {}",
                describe_queue(&outcome.attempted.queue),
                failure.text
            );
            return Err(Failure::new(failure.kind, text));
        }
    }
    Ok(moves::outcome_rows(&outcomes, false))
}

/// Fails unless each of the queues has the majority that a membership change needs.
async fn check_majorities(
    broker: &Broker,
    queues: &[&Arc<Queue>],
    node_name: &str,
) -> Result<(), Failure> {
    let groups = queues.iter().map(|queue| queue.group).collect();
    let replicas = replicas_of(broker, groups).await;
    let running = broker.running_ids();

    let mut stuck = Vec::new();
    for &queue in queues {
        // A leader is not enough: an idle one does not notice that it has lost its quorum.
        let leader = leader_of_group(&replicas, queue.group);
        if !leader.is_some_and(|leader| reaches_majority(&leader.voters, &running)) {
            stuck.push(queue);
        }
    }
    if stuck.is_empty() {
        return Ok(());
    }

    let text = format!(
        "{} queue(s) have no majority of their replicas and cannot leave node {node_name}; start \
         it, or have them go on with what is left (force_shrink_member_to_current_member), or \
         delete them: {}",
        stuck.len(),
        describe_queues(&stuck)
    );
    Err(Failure::new(Cause::Failed, text))
}

/// Takes the queue off `node`. One of the `usable` nodes replaces it, if the queue's zones and its
/// constraints allow that.
fn replace_replica(catalog: &Catalog, queue: &Arc<Queue>, node: NodeId, usable: &[NodeId]) -> Move {
    let remaining = moves::replicas_without(queue, node);

    // The only replica has to go somewhere, even to a node that an operator has excluded.
    let mut excluded = Vec::new();
    if !remaining.is_empty() {
        excluded.extend(&queue.placement_constraints().excluded);
    }
    excluded.push(node);

    let size = queue.target_replicas().len();
    let replicas = catalog.grow_replicas(&excluded, remaining, size, usable);
    Move::to(catalog, queue, replicas)
}

fn describe_queues(queues: &[&Arc<Queue>]) -> String {
    let named = queues.iter().take(NAMED_QUEUES_MAX);
    let descriptions: Vec<String> = named.map(|queue| describe_queue(queue)).collect();
    descriptions.join(", ")
}

fn describe_queue(queue: &Queue) -> String {
    let mut description = format!("'{}' in vhost '{}'", queue.name, queue.vhost);
    if queue.is_ended() {
        description += " (deleted, see list_ended_queues)";
    }
    description
}
