//! Finds the nodes that run, but whose clients a queue's leader cannot serve.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use warren_api::{Handlers, Query};
use warren_proto::NodeId;
use warren_proto::record::SessionId;

use crate::{Broker, peers};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add_query::<ListHeardPeers>(broker);
}

/// The peers that a node hears, each with whether the node's queues accept its new sessions.
type HeardPeers = BTreeMap<NodeId, bool>;

/// The peers of each node that has answered.
#[derive(Default)]
pub(crate) struct Partitions(BTreeMap<NodeId, HeardPeers>);

impl Partitions {
    /// The nodes that some node hears, and whose clients cannot use the queues that `leader` leads.
    pub(crate) fn cut_off_from(&self, leader: NodeId) -> BTreeSet<NodeId> {
        let heard = self.0.values().flat_map(BTreeMap::keys).copied();
        heard
            .filter(|node| *node != leader && self.is_cut_off(*node, leader))
            .collect()
    }

    fn is_cut_off(&self, node: NodeId, leader: NodeId) -> bool {
        let leaders_peers = self.0.get(&leader);
        let is_refused = leaders_peers.is_some_and(|peers| peers.get(&node) != Some(&true));

        let nodes_peers = self.0.get(&node);
        let misses_leader = nodes_peers.is_some_and(|peers| !peers.contains_key(&leader));

        is_refused || misses_leader
    }
}

/// Asks all nodes which peers they hear.
pub(crate) async fn partitions(broker: &Broker) -> Partitions {
    let mut partitions = Partitions::default();
    for (node, mut rows) in peers::ask_each(broker, &ListHeardPeers).await {
        if let Some(peers) = rows.pop() {
            partitions.0.insert(node, peers);
        }
    }
    partitions
}

/// Asks which peers a node hears. The answer has one row.
#[derive(Serialize, Deserialize)]
struct ListHeardPeers;

impl Query for ListHeardPeers {
    const NAME: &str = "peers";
    type Row = HeardPeers;
    type Service = Broker;

    async fn answer(self, broker: &Broker) -> Vec<HeardPeers> {
        let mut heard = HeardPeers::new();
        for (node, state) in broker.transport.peer_states() {
            if state.is_up() {
                let future_session = SessionId {
                    node,
                    incarnation: state.incarnation(),
                    id: u64::MAX,
                };
                heard.insert(node, !broker.directory.has_session_ended(future_session));
            }
        }
        vec![heard]
    }
}
