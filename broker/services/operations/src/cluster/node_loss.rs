//! Predicts the effect of losing a node or a zone. Nothing is changed.

use std::collections::BTreeMap;

use futures_util::future::join3;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Cause, Document, Effect, Failure, Handlers, Operation, Scope};
use warren_directory::directory::Replica;
use warren_machines::metadata::{GROUP_ID, Queue};
use warren_proto::NodeId;

use super::lookup::node_named;
use super::replicas::{leader_of, leader_of_group, replicas_of_all_queues, replicas_of_group};
use super::votes::has_quorum_without;
use crate::{Broker, clients};

/// How many queues each list of a forecast names.
const NAMED_QUEUES_MAX: usize = 100;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<PredictNodeLoss>(broker);
}

/// Predicts what would become of the cluster if a node or a zone were lost.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct PredictNodeLoss {
    /// The name of a node, or else of a zone.
    pub node: String,
}

/// How the loss would affect the cluster. Each list names at most a hundred queues.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeLossForecast {
    /// The names of the nodes that would be lost.
    pub nodes: Vec<String>,
    pub metadata: MetadataForecast,
    /// The number of queues that would not notice, because their leaders are elsewhere.
    pub unaffected: u64,
    /// The number of queues that would elect another leader at once.
    pub moving: u64,
    /// The nodes that could take over the queues counted in `moving`, each with the number of
    /// queues that it could lead.
    pub successors: BTreeMap<String, u64>,
    /// The number of queues that would be unavailable until a majority of their replicas is back.
    pub stopping: u64,
    pub stopping_queues: Vec<AffectedQueue>,
    /// The number of hidden queues that would be unavailable. They are in no other count, but
    /// clients depend on them.
    pub stopping_hidden: u64,
    /// The number of queues that would be lost, because they are not durable and exist only on a
    /// lost node.
    pub lost: u64,
    pub lost_queues: Vec<AffectedQueue>,
    /// The number of client connections that would have to connect elsewhere.
    pub connections: usize,
}

impl Document for NodeLossForecast {}

/// What would become of the cluster's metadata.
#[derive(Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum MetadataForecast {
    #[default]
    Unaffected,
    /// They would elect another leader at once.
    Moving,
    /// They would lose their majority, and all nodes would disconnect their clients.
    Stopping,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub struct AffectedQueue {
    pub vhost: String,
    pub name: String,
}

impl Operation for PredictNodeLoss {
    const NAME: &str = "predict_node_loss";
    const ACCESS: Access = Access::Monitoring;
    type Reply = NodeLossForecast;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<NodeLossForecast, Failure> {
        let lost = nodes_named(broker, &self.node)?;
        let (queue_replicas, metadata_replicas, connections) = join3(
            replicas_of_all_queues(broker),
            replicas_of_group(broker, GROUP_ID),
            clients::reachable_connections(broker, false),
        )
        .await;

        let mut nodes: Vec<String> = lost.iter().map(|node| broker.name_of(*node)).collect();
        nodes.sort();
        let connections = connections
            .iter()
            .filter(|connection| nodes.contains(&connection.node))
            .count();

        let mut forecast = NodeLossForecast {
            nodes,
            metadata: forecast_metadata(leader_of(&metadata_replicas), &lost),
            connections,
            ..NodeLossForecast::default()
        };
        for queue in broker.catalog().all_queues() {
            let leader = leader_of_group(&queue_replicas, queue.group);
            forecast.count_queue(broker, queue, leader, &lost);
        }
        Ok(forecast)
    }
}

/// The node of this name, or else the nodes of the zone.
fn nodes_named(broker: &Broker, name: &str) -> Result<Vec<NodeId>, Failure> {
    if let Ok(node) = node_named(broker, name) {
        return Ok(vec![node]);
    }

    let catalog = broker.catalog();
    let in_zone: Vec<NodeId> = catalog
        .nodes()
        .map(|(node, _)| node)
        .filter(|node| catalog.zone(*node) == Some(name))
        .collect();
    if in_zone.is_empty() {
        let text = format!("{name} is neither a node nor a zone of the cluster");
        return Err(Failure::new(Cause::Usage, text));
    }
    Ok(in_zone)
}

fn forecast_metadata(leader: Option<&Replica>, lost: &[NodeId]) -> MetadataForecast {
    let Some(leader) = leader else {
        return MetadataForecast::Stopping;
    };
    if !has_quorum_without(leader, lost) {
        MetadataForecast::Stopping
    } else if lost.contains(&leader.node) {
        MetadataForecast::Moving
    } else {
        MetadataForecast::Unaffected
    }
}

impl NodeLossForecast {
    fn count_queue(
        &mut self,
        broker: &Broker,
        queue: &Queue,
        leader: Option<&Replica>,
        lost: &[NodeId],
    ) {
        let loses_quorum =
            !queue.is_transient() && leader.is_some_and(|leader| !has_quorum_without(leader, lost));
        if !queue.is_listed() {
            if loses_quorum {
                self.stopping_hidden += 1;
            }
            return;
        }

        let host = queue.transient_host();
        if loses_quorum {
            self.stopping += 1;
            add_name(&mut self.stopping_queues, queue);
        } else if host.is_some_and(|host| lost.contains(&host.node)) {
            self.lost += 1;
            add_name(&mut self.lost_queues, queue);
        } else if let Some(leader) = leader
            && lost.contains(&leader.node)
        {
            self.moving += 1;
            for voter in &leader.caught_up_voters {
                if !lost.contains(voter) {
                    *self.successors.entry(broker.name_of(*voter)).or_default() += 1;
                }
            }
        } else {
            // That includes a queue without a leader, which is unavailable already.
            self.unaffected += 1;
        }
    }
}

fn add_name(names: &mut Vec<AffectedQueue>, queue: &Queue) {
    if names.len() < NAMED_QUEUES_MAX {
        names.push(AffectedQueue {
            vhost: queue.vhost.to_string(),
            name: queue.name.to_string(),
        });
    }
}
