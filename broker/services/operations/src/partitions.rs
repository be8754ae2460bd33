//! Finds the nodes that run, but whose clients a queue's leader cannot serve.

use std::collections::{BTreeMap, BTreeSet};

use warren_cluster::NodeId;
use warren_proto::record::SessionId;

use super::local::Question;
use super::{Admin, json};

/// For each node that has answered: the peers that it hears, and whether its queues accept their
/// new sessions.
#[derive(Default)]
pub(super) struct Partitions(BTreeMap<NodeId, BTreeMap<NodeId, bool>>);

impl Partitions {
    /// The nodes that some node hears, and whose clients cannot use the queues that `leader` leads.
    pub(super) fn cut_off_from(&self, leader: NodeId) -> BTreeSet<NodeId> {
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

impl Admin {
    /// Asks all nodes which peers they hear.
    pub(super) async fn partitions(&self) -> Partitions {
        let answers = self.ask_all(Question::Peers).await.into_iter();
        Partitions(
            answers
                .filter_map(|(node, rows)| Some((node, serde_json::from_str(rows.first()?).ok()?)))
                .collect(),
        )
    }

    /// The answer to [`Question::Peers`].
    pub(super) fn heard_peers(&self) -> String {
        let heard = self
            .transport
            .peer_states()
            .into_iter()
            .filter(|(_, state)| state.is_up());
        let accepts = |node, incarnation| {
            !self.directory.has_session_ended(SessionId {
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
}
