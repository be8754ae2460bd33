//! Dry runs: predicts the effect of losing a node or of publishing a message. Nothing is changed.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use warren_admin_api::Request;
use warren_core::exchange::{RoutingInput, Work};
use warren_core::metadata::{Purpose, Queue, Unroutable};
use warren_core::model::Properties;

use super::definitions::arguments::from_json;
use super::members::{has_quorum_without, leader_of};
use super::{Admin, Failure, Rows, json};

/// Maximum number of queue names in a list.
const NAMED_MAX: usize = 100;

/// How losing a node would affect the queues. Each list names at most a hundred queues.
#[derive(Default, serde::Serialize)]
struct NodeLossRow {
    /// Queues that would not notice, because their leaders are elsewhere.
    unaffected: u64,
    /// Queues that would elect another leader at once.
    moving: u64,
    /// The nodes that could take over the queues counted in `moving`, each with the number of queues it could lead.
    successors: BTreeMap<String, u64>,
    /// Queues that would be unavailable until a majority of their replicas is back.
    stopping: u64,
    stopping_queues: Vec<Value>,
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

impl Admin {
    pub(super) async fn node_loss(&self, node: &str) -> Rows {
        let node = self.node_named(node)?;
        let (replicas, connections) =
            futures_util::future::join(self.replicas_of(Vec::new()), self.reachable_connections(false)).await;
        let catalog = self.view.catalog();
        let mut row = NodeLossRow::default();
        let mut successors: BTreeMap<u64, u64> = BTreeMap::new();
        for queue in catalog.all_queues().filter(|queue| !queue.is_hidden()) {
            if queue.home().is_some_and(|process| process.node == node) {
                row.lost += 1;
                name(queue, &mut row.lost_queues);
                continue;
            }
            let found = replicas.get(&queue.group).map_or(&[][..], Vec::as_slice);
            match leader_of(found) {
                _ if !queue.replicas().contains(&node) => row.unaffected += 1,
                Some(leader) if !has_quorum_without(leader, node) => {
                    row.stopping += 1;
                    name(queue, &mut row.stopping_queues);
                }
                Some(leader) if leader.node == node => {
                    row.moving += 1;
                    for other in leader.caught_up_voters.iter().filter(|other| **other != node) {
                        *successors.entry(*other).or_default() += 1;
                    }
                }
                // A queue without a leader counts as unaffected too, because it is already unavailable.
                Some(_) | None => row.unaffected += 1,
            }
        }
        let named = successors.into_iter().map(|(node, count)| (self.name_of(node), count));
        row.successors = named.collect();
        let name = self.name_of(node);
        row.connections = connections.iter().filter(|row| row.node == name).count() as u64;
        Ok(vec![json(&row)])
    }

    /// A row for each queue that a message with this routing key and these headers would go to.
    pub(super) fn route(&self, request: &Request) -> Rows {
        let (vhost, exchange, wrong) = (request.name("vhost"), request.name("exchange"), Failure::invalid);
        let keys = [request.text("routing_key")?];
        let headers = from_json(&request.object("headers")?).map_err(wrong)?;
        let properties = Properties { headers: Some(headers.clone()), ..Properties::default() };
        let arrival = RoutingInput {
            routing_keys: &keys,
            headers: Some(&headers),
            properties: &properties.to_bytes(),
            draw: rand::random(),
            work: Work::default(),
            node: self.directory.node(),
        };
        let catalog = self.view.catalog();
        let queues = catalog.route(vhost, exchange, &arrival).map_err(|error| match error {
            Unroutable::NoExchange => wrong(format!("exchange '{exchange}' in vhost '{vhost}' does not exist")),
            Unroutable::TooMuchWork | Unroutable::ExchangeFailed => wrong(error.to_string()),
        })?;
        // An exchange may keep the message in its hidden queue.
        let through = |queue: &Queue| match queue.purpose {
            Purpose::Clients | Purpose::Ended | Purpose::Store => "",
            Purpose::Delays => "delayed",
            Purpose::History => "history",
        };
        Ok(queues.iter().map(|queue| json(&json!({"queue": queue.name.as_str(), "through": through(queue)}))).collect())
    }
}
