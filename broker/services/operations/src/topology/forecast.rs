//! Dry runs: predicts the effect of losing a node or a zone, or of publishing a message. Nothing is
//! changed.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use warren_api::{Cause, Request};
use warren_cluster::NodeId;
use warren_machines::metadata::{GROUP_ID, Queue, QueuePurpose, Unroutable};
use warren_model::exchange::{RoutingCost, RoutingInput};
use warren_model::types::Properties;

use crate::clients;
use crate::cluster::listings;
use crate::cluster::members;
use crate::cluster::members::{has_quorum_without, leader_of};
use crate::definitions::arguments::table_from_json;
use crate::{Broker, Failure, Rows, json};

/// Maximum number of queue names in a list.
const NAMED_MAX: usize = 100;

/// How losing a node would affect the queues. Each list names at most a hundred queues.
#[derive(Default, serde::Serialize)]
struct NodeLossRow {
    /// The names of the nodes that would be lost.
    nodes: Vec<String>,
    /// What would become of the metadata: `unaffected`, `moving` or `stopping`. Without them, all
    /// nodes let their clients go.
    metadata: &'static str,
    /// Queues that would not notice, because their leaders are elsewhere.
    unaffected: u64,
    /// Queues that would elect another leader at once.
    moving: u64,
    /// The nodes that could take over the queues counted in `moving`, each with the number of
    /// queues it could lead.
    successors: BTreeMap<String, u64>,
    /// Queues that would be unavailable until a majority of their replicas is back.
    stopping: u64,
    stopping_queues: Vec<Value>,
    /// Hidden queues that would be unavailable. They are in no other count, but clients depend on
    /// them.
    stopping_hidden: u64,
    /// Queues that would be lost, because they are not durable and exist only on the lost node.
    lost: u64,
    lost_queues: Vec<Value>,
    /// Client connections that would have to connect elsewhere.
    connections: u64,
}

fn name(queue: &Queue, names: &mut Vec<Value>) {
    if names.len() < NAMED_MAX {
        names.push(json!({"vhost": queue.vhost.as_str(), "name": queue.name.as_str()}));
    }
}

/// The node of this name, or else the nodes of the zone.
fn nodes_named(broker: &Broker, name: &str) -> Result<Vec<NodeId>, Failure> {
    let catalog = broker.view.catalog();
    let zone = Vec::from_iter(
        catalog
            .nodes()
            .map(|(node, _)| node)
            .filter(|node| catalog.zone(*node) == Some(name)),
    );
    let unknown = || {
        Failure::new(
            Cause::Usage,
            format!("{name} is neither a node nor a zone of the cluster"),
        )
    };
    members::node_named(broker, name)
        .map(|node| vec![node])
        .or_else(|_| (!zone.is_empty()).then_some(zone).ok_or_else(unknown))
}

pub(crate) async fn node_loss(broker: &Broker, node_or_zone: &str) -> Rows {
    let lost = nodes_named(broker, node_or_zone)?;
    let (mut replicas, metadata, connections) = futures_util::future::join3(
        listings::replicas_of(broker, Vec::new()),
        listings::replicas_of(broker, vec![GROUP_ID]),
        clients::reachable_connections(broker, false),
    )
    .await;
    replicas.extend(metadata);
    let leader = |group| leader_of(replicas.get(&group)?);
    let metadata = match leader(GROUP_ID).filter(|leader| has_quorum_without(leader, &lost)) {
        None => "stopping",
        Some(leader) if lost.contains(&leader.node) => "moving",
        Some(_) => "unaffected",
    };
    let mut nodes = Vec::from_iter(lost.iter().map(|node| broker.name_of(*node)));
    nodes.sort();
    let connections = connections
        .iter()
        .filter(|row| nodes.contains(&row.node))
        .count() as u64;
    let mut row = NodeLossRow {
        nodes,
        metadata,
        connections,
        ..NodeLossRow::default()
    };
    for queue in broker.view.catalog().all_queues() {
        match leader(queue.group) {
            Some(leader) if !queue.is_transient() && !has_quorum_without(leader, &lost) => {
                if queue.is_listed() {
                    row.stopping += 1;
                    name(queue, &mut row.stopping_queues);
                } else {
                    row.stopping_hidden += 1;
                }
            }
            _ if !queue.is_listed() => {}
            _ if queue
                .transient_host()
                .is_some_and(|process| lost.contains(&process.node)) =>
            {
                row.lost += 1;
                name(queue, &mut row.lost_queues);
            }
            Some(leader) if lost.contains(&leader.node) => {
                row.moving += 1;
                for other in leader
                    .caught_up_voters
                    .iter()
                    .filter(|other| !lost.contains(other))
                {
                    *row.successors.entry(broker.name_of(*other)).or_default() += 1;
                }
            }
            // A queue without a leader counts as unaffected too, because it is already
            // unavailable.
            Some(_) | None => row.unaffected += 1,
        }
    }
    Ok(vec![json(&row)])
}

/// A row for each queue that a message with this routing key and these headers would go to.
pub(crate) fn route(broker: &Broker, request: &Request) -> Rows {
    let (vhost, exchange, wrong) = (
        request.name("vhost"),
        request.name("exchange"),
        Failure::invalid,
    );
    let keys = [request.text("routing_key")?];
    let headers =
        table_from_json(&request.object("headers")?).map_err(|error| wrong(error.to_string()))?;
    let properties = Properties {
        headers: Some(headers.clone()),
        ..Properties::default()
    };
    let arrival = RoutingInput {
        routing_keys: &keys,
        headers: Some(&headers),
        properties: &properties.to_bytes(),
        random_number: rand::random(),
        cost: RoutingCost::default(),
        routing_node: broker.directory.node(),
    };
    let catalog = broker.view.catalog();
    let queues = catalog
        .route(vhost, exchange, &arrival)
        .map_err(|error| match error {
            Unroutable::NoExchange => wrong(format!(
                "exchange '{exchange}' in vhost '{vhost}' does not exist"
            )),
            Unroutable::TooMuchWork | Unroutable::ExchangeFailed => wrong(error.to_string()),
        })?;
    // An exchange may keep the message in its hidden queue, or hand it to a protocol's.
    let through = |queue: &Queue| match queue.purpose {
        QueuePurpose::Ordinary if queue.is_inbox() => "subscribers",
        QueuePurpose::ProtocolStore => "subscribers",
        QueuePurpose::Ordinary | QueuePurpose::Ended => "",
        QueuePurpose::DelayedMessages => "delayed",
        QueuePurpose::RecentHistory => "history",
    };
    Ok(queues
        .iter()
        .map(|queue| json(&json!({"queue": queue.name.as_str(), "through": through(queue)})))
        .collect())
}
