//! Finds the nodes that run, but whose clients a queue's leader cannot serve.

use std::collections::{BTreeMap, BTreeSet};

use warren_cluster::NodeId;
use warren_proto::record::SessionId;

use crate::local::Question;
use crate::{Broker, json};

/// For each node that has answered: the peers that it hears, and whether its queues accept their
/// new sessions.
#[derive(Default)]
pub(crate) struct Partitions(BTreeMap<NodeId, BTreeMap<NodeId, bool>>);

impl Partitions {
    /// The nodes that some node hears, and whose clients cannot use the queues that `leader` leads.
    pub(crate) fn cut_off_from(&self, leader: NodeId) -> BTreeSet<NodeId> {
        let is_refused = |node| {
            self.0
                .get(&leader)
                .is_some_and(|peers| peers.get(node) != Some(&true))
        };
        let misses_leader = |node| {
            self.0
                .get(node)
                .is_some_and(|peers| !peers.contains_key(&leader))
        };
        let heard = self.0.values().flat_map(BTreeMap::keys);
        heard
            .filter(|node| **node != leader && (is_refused(*node) || misses_leader(*node)))
            .copied()
            .collect()
    }
}

/// Asks all nodes which peers they hear.
pub(crate) async fn partitions(broker: &Broker) -> Partitions {
    let answers = broker.ask_all(Question::Peers).await.into_iter();
    Partitions(
        answers
            .filter_map(|(node, rows)| Some((node, serde_json::from_str(rows.first()?).ok()?)))
            .collect(),
    )
}

/// The answer to [`Question::Peers`].
pub(crate) fn heard_peers(broker: &Broker) -> String {
    let heard = broker
        .transport
        .peer_states()
        .into_iter()
        .filter(|(_, state)| state.is_up());
    let accepts = |node, incarnation| {
        !broker.directory.has_session_ended(SessionId {
            node,
            incarnation,
            id: u64::MAX,
        })
    };
    json(
        &heard
            .map(|(node, state)| (node, accepts(node, state.incarnation())))
            .collect::<BTreeMap<_, _>>(),
    )
}
