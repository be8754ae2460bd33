//! Health checks that ask the replicas of all queues.

use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Cause, Effect, Failure, Handlers, Operation, Scope};
use warren_directory::directory::Replica;
use warren_machines::metadata::{Kind, Queue};
use warren_proto::NodeId;

use super::lookup::pattern;
use super::replicas::{leader_of, leader_of_group, replica_on, replicas_of_all_queues};
use super::votes::has_quorum_without;
use crate::Broker;

/// How many queues a failed check names.
const NAMED_QUEUES_MAX: usize = 20;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<CheckQuorum>(broker);
    handlers.add::<CheckLeaders>(broker);
    handlers.add::<CheckSynced>(broker);
}

/// Fails if a queue would lose its quorum without the node that is called.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct CheckQuorum {}

impl Operation for CheckQuorum {
    const NAME: &str = "check_quorum";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let critical = critical_queues(broker).await;
        let count = critical.len();
        let finding = format!("is critical: {count} queue(s) would lose their quorum without it");
        fail_if_any(broker, &critical, &finding)
    }
}

/// The queues that would lose their quorum without this node.
pub async fn critical_queues(broker: &Broker) -> Vec<Arc<Queue>> {
    let own = broker.own_id();
    let replicas = replicas_of_all_queues(broker).await;

    let mut critical = Vec::new();
    for queue in broker.catalog().all_queues() {
        // A queue with a single replica is unreplicated on purpose, so it is not reported.
        if !queue.replicas().contains(&own) || queue.target_replicas().len() <= 1 {
            continue;
        }

        // An idle leader does not notice that a follower has left Raft for a repair.
        let mut without_vote = vec![own];
        for replica in replicas.get(&queue.group).into_iter().flatten() {
            if replica.is_repairing {
                without_vote.push(replica.node);
            }
        }

        let leader = leader_of_group(&replicas, queue.group);
        if !leader.is_some_and(|leader| has_quorum_without(leader, &without_vote)) {
            critical.push(queue.clone());
        }
    }
    critical
}

/// Fails if a quorum queue with a matching name has no leader.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct CheckLeaders {
    /// Only the queues of this virtual host.
    pub vhost: Option<String>,
    /// A regular expression for the names of the queues.
    #[serde(default)]
    pub pattern: String,
}

impl Operation for CheckLeaders {
    const NAME: &str = "check_leaders";
    const ACCESS: Access = Access::ClusterSecret;
    const WAITS_FOR_METADATA: bool = false;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let pattern = pattern(&self.pattern)?;
        let vhost = self.vhost.as_deref();
        let catalog = broker.catalog();
        let replicas = replicas_of_all_queues(broker).await;

        let mut leaderless = Vec::new();
        for queue in catalog.all_queues() {
            let is_selected = queue.kind == Kind::Quorum
                && vhost.is_none_or(|vhost| vhost == queue.vhost.as_str())
                && pattern.matches(&queue.name);
            if is_selected && leader_of_group(&replicas, queue.group).is_none() {
                leaderless.push(queue.clone());
            }
        }

        let count = leaderless.len();
        let finding = format!("reported {count} quorum queue(s) without an elected leader");
        fail_if_any(broker, &leaderless, &finding)
    }
}

/// Fails if a replica on the node that is called is still catching up.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct CheckSynced {}

impl Operation for CheckSynced {
    const NAME: &str = "check_synced";
    const ACCESS: Access = Access::ClusterSecret;
    const WAITS_FOR_METADATA: bool = false;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let replicas = replicas_of_all_queues(broker).await;

        let mut catching_up = Vec::new();
        for queue in broker.catalog().all_queues() {
            if let Some(replicas) = replicas.get(&queue.group)
                && is_catching_up(replicas, broker.own_id())
            {
                catching_up.push(queue.clone());
            }
        }

        let count = catching_up.len();
        let finding =
            format!("reported {count} queue(s) whose replica on this node is still catching up");
        fail_if_any(broker, &catching_up, &finding)
    }
}

/// Whether a group's replica on `node` is a learner, or waits to be restored.
fn is_catching_up(replicas: &[Replica], node: NodeId) -> bool {
    let is_learner = leader_of(replicas).is_some_and(|leader| leader.learners.contains(&node));
    is_learner || replica_on(replicas, node).is_some_and(|replica| replica.may_have_lost_log)
}

/// Fails unless `queues` is empty. The text says the `finding` about this node, and names some of
/// the queues.
fn fail_if_any(broker: &Broker, queues: &[Arc<Queue>], finding: &str) -> Result<(), Failure> {
    if queues.is_empty() {
        return Ok(());
    }
    let names: Vec<String> = queues
        .iter()
        .take(NAMED_QUEUES_MAX)
        .map(|queue| format!("{} in vhost '{}'", queue.name, queue.vhost))
        .collect();
    let text = format!("Node {} {finding}: {}", broker.own_name(), names.join(", "));
    Err(Failure::new(Cause::Unavailable, text))
}
