//! Chooses which replica leads a queue: for one queue, or evenly for many.

use std::collections::BTreeMap;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use warren_api::{
    Access, Caller, Cause, Details, Effect, Failure, Handlers, Operation, Row, Scope,
};
use warren_directory::contain::catch_future_panic;
use warren_machines::metadata::{Kind, Queue};
use warren_proto::NodeId;

use super::lookup::{QueueSelection, replicated_queue, running_node};
use super::moves::{self, Move, Until};
use super::polling::{MOVE_TIMEOUT, Polling};
use super::replicas::{leader_of, leader_of_group, replicas_of_all_queues, replicas_of_group};
use super::sickness::describe_sickness;
use crate::Broker;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    let balancer = Balancer {
        broker: broker.clone(),
        in_progress: Arc::default(),
    };
    handlers.add::<TransferLeadership>(broker);
    handlers.add::<Rebalance>(&balancer);
    handlers.add::<StartRebalance>(&balancer);
}

/// Has another replica lead a queue.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct TransferLeadership {
    pub vhost: String,
    pub queue: String,
    /// A running node that has a replica of the queue.
    pub node: String,
}

impl Operation for TransferLeadership {
    const NAME: &str = "transfer_leadership";
    const ACCESS: Access = Access::Administrator;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("queue", &self.queue)
            .with("node", &self.node);
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        transfer_leadership(broker, &self.vhost, &self.queue, &self.node).await?;
        broker.caches.invalidate();
        Ok(())
    }
}

/// Makes `node` the preferred leader of a queue, and waits until it leads.
pub async fn transfer_leadership(
    broker: &Broker,
    vhost: &str,
    name: &str,
    node: &str,
) -> Result<(), Failure> {
    let queue = replicated_queue(broker, vhost, name)?;
    let node = running_node(broker, node)?;
    if !queue.target_replicas().contains(&node) {
        let text = format!("queue '{name}' in vhost '{vhost}': the node has no replica of it");
        return Err(Failure::invalid(text));
    }
    if broker.directory.is_clock_skewed(node) {
        return Err(Failure::refused(
            "the node's clock is far from those of the other nodes: set it, and restart the node",
        ));
    }
    if let Some(sickness) = describe_sickness(broker, node) {
        let text = format!("{sickness}. It leads nothing until the disk is well");
        return Err(Failure::refused(text));
    }

    let transfer = Move::of_leader(&queue, node).pinned();
    transfer.perform(broker, Until::Committed).await?;

    let polling = Polling::within(MOVE_TIMEOUT);
    loop {
        let replicas = replicas_of_group(broker, queue.group).await;
        if leader_of(&replicas).is_some_and(|leader| leader.node == node) {
            return Ok(());
        }
        polling
            .pause("the node does not lead the queue yet; it will once it has caught up")
            .await?;
    }
}

/// Whether a node is fit to take over leaders.
pub(super) fn may_lead(broker: &Broker, node: NodeId) -> bool {
    let catalog = broker.catalog();
    let is_draining = catalog.node(node).is_some_and(|known| known.draining);
    !is_draining && !broker.directory.is_clock_skewed(node) && !broker.directory.is_disk_sick(node)
}

/// Spreads the leaders of queues evenly over the nodes, and reports how many each node gets.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Rebalance {
    /// `quorum`, `classic` or `stream`. Any other value selects all types of queues.
    pub kind: String,
    /// A regular expression for the names of the virtual hosts.
    pub vhost_pattern: String,
    /// A regular expression for the names of the queues.
    pub queue_pattern: String,
}

/// How many of the selected queues a node is to lead, under the headings of rabbitmq-queues.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct LeaderCountRow {
    #[serde(rename = "Node name")]
    pub node: String,
    #[serde(rename = "Number of quorum queues")]
    pub quorum_queues: usize,
    #[serde(rename = "Number of replicated classic queues")]
    pub classic_queues: usize,
    #[serde(rename = "Number of streams")]
    pub streams: usize,
}

impl Row for LeaderCountRow {
    fn name(&self) -> &str {
        &self.node
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

impl Operation for Rebalance {
    const NAME: &str = "rebalance";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<LeaderCountRow>;
    type Service = Balancer;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("kind", &self.kind)
            .with("vhost_pattern", &self.vhost_pattern)
            .with("queue_pattern", &self.queue_pattern);
        Effect::Changes(details)
    }

    async fn run(self, balancer: &Balancer, _: &Caller) -> Result<Self::Reply, Failure> {
        balancer.rebalance(self).await
    }
}

/// Spreads the leaders of all queues evenly over the nodes. It answers at once, and works in the
/// background.
#[derive(Deserialize, JsonSchema)]
pub struct StartRebalance {}

impl Operation for StartRebalance {
    const NAME: &str = "start_rebalance";
    const ACCESS: Access = Access::Administrator;
    type Reply = ();
    type Service = Balancer;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new())
    }

    async fn run(self, balancer: &Balancer, _: &Caller) -> Result<(), Failure> {
        moves::check_majority(&balancer.broker)?;
        actix_rt::spawn(balancer.clone().rebalance_in_background());
        Ok(())
    }
}

/// Lets a node perform one rebalance at a time.
#[derive(Clone)]
pub struct Balancer {
    broker: Broker,
    /// Locked during a rebalance.
    in_progress: Arc<Mutex<()>>,
}

impl Balancer {
    async fn rebalance_in_background(self) {
        match catch_future_panic(self.rebalance(Rebalance::default())).await {
            Ok(Ok(_)) => {}
            Ok(Err(failure)) => tracing::warn!(
                reason = failure.text,
                "the leaders of queues were not rebalanced"
            ),
            Err(panic) => tracing::error!(%panic, "the rebalancing of leaders has crashed"),
        }
    }

    async fn rebalance(&self, request: Rebalance) -> Result<Vec<LeaderCountRow>, Failure> {
        let Ok(_in_progress) = self.in_progress.try_lock() else {
            return Err(Failure::new(Cause::Temporary, "a rebalance is in progress"));
        };
        let broker = &self.broker;

        let mut nodes = broker.running_ids();
        nodes.retain(|node| may_lead(broker, *node));
        let mut assignments = current_leaders(broker, &request).await?;
        balance(&mut assignments, &nodes);

        let transfers = assignments
            .iter()
            .filter(|assignment| assignment.queue.preferred_leader() != assignment.leader)
            .map(|assignment| Move::of_leader(&assignment.queue, assignment.leader))
            .collect();
        moves::perform_all(broker, transfers, Until::Committed).await;

        let rows = nodes.iter().map(|&node| LeaderCountRow {
            node: broker.name_of(node),
            quorum_queues: count_led(&assignments, node, Kind::Quorum),
            classic_queues: count_led(&assignments, node, Kind::Classic),
            streams: count_led(&assignments, node, Kind::Stream),
        });
        Ok(rows.collect())
    }
}

/// A queue and its leader.
struct LeaderAssignment {
    queue: Arc<Queue>,
    leader: NodeId,
    /// The number of log entries since the last snapshot.
    log_len: u64,
}

/// The leaders of the queues that the request selects. Queues without a leader are left out.
async fn current_leaders(
    broker: &Broker,
    request: &Rebalance,
) -> Result<Vec<LeaderAssignment>, Failure> {
    let selection = QueueSelection::new(&request.vhost_pattern, &request.queue_pattern)?;
    let kind = Kind::from_name(&request.kind);
    let catalog = broker.catalog();
    let replicas = replicas_of_all_queues(broker).await;

    let mut assignments = Vec::new();
    for queue in catalog.all_queues() {
        if selection.includes(queue)
            && kind.is_none_or(|kind| kind == queue.kind)
            && let Some(leader) = leader_of_group(&replicas, queue.group)
        {
            assignments.push(LeaderAssignment {
                queue: queue.clone(),
                leader: leader.node,
                log_len: leader.last_index.unwrap_or(0) - leader.snapshot_index.unwrap_or(0),
            });
        }
    }
    Ok(assignments)
}

fn count_led(assignments: &[LeaderAssignment], node: NodeId, kind: Kind) -> usize {
    assignments
        .iter()
        .filter(|assignment| assignment.leader == node && assignment.queue.kind == kind)
        .count()
}

/// Spreads the leaders over the `eligible` nodes. While a node leads more than its share, its queue
/// with the shortest log goes to the replica whose node leads the fewest.
fn balance(assignments: &mut [LeaderAssignment], eligible: &[NodeId]) {
    let share = assignments.len().div_ceil(eligible.len().max(1));
    assignments.sort_by_key(|assignment| assignment.log_len);

    let mut led_by: BTreeMap<NodeId, usize> = eligible.iter().map(|node| (*node, 0)).collect();
    for assignment in assignments.iter() {
        *led_by.entry(assignment.leader).or_default() += 1;
    }

    for assignment in assignments {
        let leader = assignment.leader;
        let must_hand_over = !eligible.contains(&leader);
        if led_by[&leader] <= share && !must_hand_over {
            continue;
        }

        let replicas = assignment.queue.target_replicas().iter().copied();
        let least_busy = replicas
            .filter(|node| eligible.contains(node))
            .min_by_key(|node| (led_by[node], *node));
        let Some(successor) = least_busy else {
            continue;
        };

        let improves_balance = led_by[&successor] + 1 < led_by[&leader];
        if must_hand_over || improves_balance {
            *led_by.entry(leader).or_default() -= 1;
            *led_by.entry(successor).or_default() += 1;
            assignment.leader = successor;
        }
    }
}

#[cfg(test)]
mod tests;
