//! Adds replicas to queues, and removes them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Details, Effect, Failure, Handlers, Operation, Scope};
use warren_machines::metadata::{Catalog, Queue};
use warren_proto::NodeId;

use super::lookup::{
    QueueSelection, node_named, node_with_exact_name, replicated_queue, running_node,
};
use super::moves::{self, Move, ReplicaChangeRow, Until};
use crate::Broker;

/// The error text for an attempt to remove a queue's only replica.
const LAST_NODE: &str = "the last node cannot be removed";

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<AddMember>(broker);
    handlers.add::<AddReplica>(broker);
    handlers.add::<DeleteMember>(broker);
    handlers.add::<DeleteReplica>(broker);
    handlers.add::<Grow>(broker);
    handlers.add::<AddReplicasOnNode>(broker);
    handlers.add::<Shrink>(broker);
    handlers.add::<DeleteReplicasOnNode>(broker);
}

/// Adds a replica of a queue on a node, as rabbitmq-queues does.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct AddMember {
    pub vhost: String,
    pub queue: String,
    /// The node's name, or `rabbit@HOST`.
    pub node: String,
}

impl Operation for AddMember {
    const NAME: &str = "add_member";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        changes_replica(&self.queue, &self.node)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        add_replica(broker, &self.vhost, &self.queue, &self.node).await
    }
}

/// Adds a replica of a queue on a node.
#[derive(Deserialize, JsonSchema)]
pub struct AddReplica {
    pub vhost: String,
    pub queue: String,
    /// The name of a running member of the cluster.
    pub node: String,
}

impl Operation for AddReplica {
    const NAME: &str = "add_replica";
    const ACCESS: Access = Access::Administrator;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        changes_replica(&self.queue, &self.node)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        check_member(broker, &self.node)?;
        add_replica(broker, &self.vhost, &self.queue, &self.node).await
    }
}

async fn add_replica(broker: &Broker, vhost: &str, name: &str, node: &str) -> Result<(), Failure> {
    let queue = replicated_queue(broker, vhost, name)?;
    let node = running_node(broker, node)?;

    let replicas = replicas_with(&queue, node);
    let growth = Move::grow(&broker.catalog(), &queue, replicas, &broker.info.reconciler);
    growth.pinned().perform(broker, Until::Committed).await
}

/// The nodes that are to have the queue's replicas, and `node`.
fn replicas_with(queue: &Queue, node: NodeId) -> Vec<NodeId> {
    let mut replicas = queue.target_replicas().to_vec();
    if !replicas.contains(&node) {
        replicas.push(node);
    }
    replicas
}

/// Removes a queue's replica from a node, as rabbitmq-queues does.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DeleteMember {
    pub vhost: String,
    pub queue: String,
    /// The node's name, or `rabbit@HOST`.
    pub node: String,
}

impl Operation for DeleteMember {
    const NAME: &str = "delete_member";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        changes_replica(&self.queue, &self.node)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        delete_replica(broker, &self.vhost, &self.queue, &self.node).await
    }
}

/// Removes a queue's replica from a node.
#[derive(Deserialize, JsonSchema)]
pub struct DeleteReplica {
    pub vhost: String,
    pub queue: String,
    /// The name of a member of the cluster.
    pub node: String,
}

impl Operation for DeleteReplica {
    const NAME: &str = "delete_replica";
    const ACCESS: Access = Access::Administrator;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        changes_replica(&self.queue, &self.node)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        check_member(broker, &self.node)?;
        delete_replica(broker, &self.vhost, &self.queue, &self.node).await
    }
}

async fn delete_replica(
    broker: &Broker,
    vhost: &str,
    name: &str,
    node: &str,
) -> Result<(), Failure> {
    let queue = replicated_queue(broker, vhost, name)?;
    // A node outside the cluster, such as a forgotten one, has no replica to delete.
    let Ok(node) = node_named(broker, node) else {
        return Ok(());
    };
    if !queue.target_replicas().contains(&node) {
        return Ok(());
    }

    let Some(mut removal) = Move::shrink(&broker.catalog(), &queue, node) else {
        return Err(Failure::refused(LAST_NODE));
    };
    removal.constraints.size = Some(removal.replicas.len() as u32);
    removal
        .pinned()
        .perform(broker, Until::ReplicasRemoved)
        .await
}

fn changes_replica(queue: &str, node: &str) -> Effect {
    Effect::Changes(Details::new().with("queue", queue).with("node", node))
}

fn check_member(broker: &Broker, node: &str) -> Result<(), Failure> {
    match node_with_exact_name(broker, node) {
        Some(_) => Ok(()),
        None => Err(Failure::invalid("Node is not a cluster member")),
    }
}

/// Adds replicas to all matching queues, and reports the result for each.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Grow {
    /// The node on which each queue gets a replica.
    pub node: Option<String>,
    /// Without `node`, each queue gets replicas on running nodes until it has this many.
    pub count: Option<usize>,
    /// `all`, which is the default, or `even` for the queues with an even number of replicas.
    pub strategy: String,
    /// A regular expression for the names of the virtual hosts.
    pub vhost_pattern: String,
    /// A regular expression for the names of the queues.
    pub queue_pattern: String,
    /// Whether to report only the queues that have failed.
    pub errors_only: bool,
}

impl Operation for Grow {
    const NAME: &str = "grow";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<ReplicaChangeRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with_optional("node", self.node.as_ref())
            .with_optional("count", self.count)
            .with("strategy", &self.strategy)
            .with("vhost_pattern", &self.vhost_pattern)
            .with("queue_pattern", &self.queue_pattern);
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        grow(broker, &self).await
    }
}

/// Adds a replica of each matching queue on a node. It succeeds even if that fails for some
/// queues, which the node's log then reports.
#[derive(Deserialize, JsonSchema)]
pub struct AddReplicasOnNode {
    pub node: String,
    /// `all`, which is the default, or `even` for the queues with an even number of replicas.
    #[serde(default)]
    pub strategy: String,
    /// A regular expression for the names of the virtual hosts.
    #[serde(default)]
    pub vhost_pattern: String,
    /// A regular expression for the names of the queues.
    #[serde(default)]
    pub queue_pattern: String,
}

impl Operation for AddReplicasOnNode {
    const NAME: &str = "add_replicas_on_node";
    const ACCESS: Access = Access::Administrator;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("node", &self.node)
            .with("strategy", &self.strategy)
            .with("vhost_pattern", &self.vhost_pattern)
            .with("queue_pattern", &self.queue_pattern);
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        node_with_exact_name(broker, &self.node).ok_or_else(Failure::not_found)?;
        moves::check_majority(broker)?;

        let request = Grow {
            node: Some(self.node),
            count: None,
            strategy: self.strategy,
            vhost_pattern: self.vhost_pattern,
            queue_pattern: self.queue_pattern,
            errors_only: true,
        };
        log_failures(&grow(broker, &request).await?);
        Ok(())
    }
}

async fn grow(broker: &Broker, request: &Grow) -> Result<Vec<ReplicaChangeRow>, Failure> {
    let is_only_for_even = match request.strategy.as_str() {
        "" | "all" => false,
        "even" => true,
        other => {
            let text = format!("strategy must be all or even, not {other}");
            return Err(Failure::invalid(text));
        }
    };
    let node = match &request.node {
        Some(name) => Some(running_node(broker, name)?),
        None => None,
    };
    let count = request.count.unwrap_or(0);
    let selection = QueueSelection::new(&request.vhost_pattern, &request.queue_pattern)?;

    let catalog = broker.catalog();
    let usable = moves::usable_nodes(broker, &catalog);
    let mut planned = Catalog::clone(&catalog);
    let mut growths = Vec::new();
    for queue in catalog.all_queues() {
        let before = queue.target_replicas();
        if !selection.includes(queue) || (is_only_for_even && !before.len().is_multiple_of(2)) {
            continue;
        }

        let replicas = match node {
            Some(node) => replicas_with(queue, node),
            // The operator asks for a number now, whichever nodes were excluded before.
            None => planned.grow_replicas(&[], before.to_vec(), count, &usable),
        };
        if replicas.len() > before.len() {
            let growth = Move::grow(&planned, queue, replicas, &broker.info.reconciler);
            growth.apply_to_plan(&mut planned);
            growths.push(growth);
        }
    }

    let outcomes = moves::perform_all(broker, growths, Until::Committed).await;
    Ok(moves::outcome_rows(&outcomes, request.errors_only))
}

/// Removes all replicas from a node, and reports the result for each queue.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Shrink {
    /// The node's name, or `rabbit@HOST`.
    pub node: String,
    /// Whether to report only the queues that have failed.
    #[serde(default)]
    pub errors_only: bool,
}

impl Operation for Shrink {
    const NAME: &str = "shrink";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<ReplicaChangeRow>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("node", &self.node))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let node =
            node_named(broker, &self.node).map_err(|unknown| Failure::refused(unknown.text))?;
        Ok(shrink(broker, node, self.errors_only).await)
    }
}

/// Removes all replicas from a node. It succeeds even if that fails for some queues, which the
/// node's log then reports.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DeleteReplicasOnNode {
    pub node: String,
}

impl Operation for DeleteReplicasOnNode {
    const NAME: &str = "delete_replicas_on_node";
    const ACCESS: Access = Access::Administrator;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("node", &self.node))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let node = node_with_exact_name(broker, &self.node).ok_or_else(Failure::not_found)?;
        moves::check_majority(broker)?;
        log_failures(&shrink(broker, node, true).await);
        Ok(())
    }
}

async fn shrink(broker: &Broker, node: NodeId, errors_only: bool) -> Vec<ReplicaChangeRow> {
    let catalog = broker.catalog();
    let mut planned = Catalog::clone(&catalog);
    let mut rows = Vec::new();
    let mut removals = Vec::new();
    for queue in catalog.all_queues() {
        if !queue.target_replicas().contains(&node) {
            continue;
        }
        let Some(mut removal) = Move::shrink(&planned, queue, node) else {
            rows.push(ReplicaChangeRow::failed(queue, 1, LAST_NODE));
            continue;
        };

        // This undoes a `grow`. But a queue that falls below its declared size is to get a replica
        // elsewhere.
        if let Some(size) = &mut removal.constraints.size {
            let declared_size = broker.info.reconciler.declared_replica_count(queue);
            let size_max = removal.replicas.len().max(declared_size);
            *size = (*size).min(size_max as u32);
        }
        removal.apply_to_plan(&mut planned);
        removals.push(removal);
    }

    let outcomes = moves::perform_all(broker, removals, Until::ReplicasRemoved).await;
    rows.extend(moves::outcome_rows(&outcomes, errors_only));
    rows
}

/// Logs the number of failures, and the first one.
fn log_failures(failures: &[ReplicaChangeRow]) {
    if let Some(first) = failures.first() {
        tracing::warn!(
            queues = failures.len(),
            vhost = first.vhost,
            queue = first.name,
            result = first.result,
            "the replicas of some queues were not changed"
        );
    }
}
