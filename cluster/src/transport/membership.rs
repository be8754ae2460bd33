//! The views of the cluster that nodes exchange in the handshake.
//!
//! Two nodes with the same cluster name and secret need not belong to the same cluster. One may
//! have lost its disk and know of no cluster, may have bootstrapped a second cluster, or may have
//! been left out of a forced recovery. So each end sends its view and compares it with the other's.
//! Fields that one end does not know yet are not compared.

use std::collections::BTreeSet;
use std::sync::Arc;

use arc_swap::ArcSwap;

use crate::NodeId;

/// A node's view of its cluster. It may be stale.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MembershipView {
    /// The id with which the cluster was bootstrapped. Empty if the node knows of no cluster.
    pub cluster_id: String,
    /// If the node has restarted with data but without a cluster id: the ids of the data
    /// directories of the peers that it had met before. Only those peers can tell the node which
    /// cluster its data belong to. Otherwise empty.
    pub first_peers: Vec<u64>,
    /// The epoch of the cluster's latest forced recovery; 0 if there was none.
    pub recovery_epoch: u64,
    /// The cluster's nodes, as far as this node knows.
    pub nodes: BTreeSet<NodeId>,
    /// Whether the node has applied all metadata that was committed before it started. If so, a
    /// node that is missing from `nodes` is not a member of the cluster.
    pub is_up_to_date: bool,
}

/// How another node's view compares with this node's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// Both are in the same cluster, or one of them knows of no cluster.
    Same,
    /// The other node is in a different cluster with the same name.
    OtherCluster,
    /// The other node has an older recovery epoch: it was left out of a forced recovery, or was not
    /// told that it is a survivor.
    OlderEpoch,
    /// The other node has a newer recovery epoch: this node has missed a forced recovery.
    NewerEpoch,
}

impl MembershipView {
    /// Whether the given node is a member of the cluster; `None` if this view cannot tell.
    pub fn lists(&self, node: NodeId) -> Option<bool> {
        if self.cluster_id.is_empty() {
            return None;
        }
        if self.nodes.contains(&node) {
            return Some(true);
        }
        // A stale view may lack a node that has joined lately.
        if self.is_up_to_date {
            Some(false)
        } else {
            None
        }
    }

    /// Compares another node's cluster id and recovery epoch with this view.
    pub fn relation_to(&self, other: &Introduction) -> Relation {
        if other.cluster_id.is_empty() {
            return Relation::Same;
        }
        let may_adopt_cluster_id =
            self.first_peers.is_empty() || self.first_peers.contains(&other.data_dir_id);
        if self.cluster_id.is_empty() && may_adopt_cluster_id {
            return Relation::Same;
        }
        if self.cluster_id != other.cluster_id {
            return Relation::OtherCluster;
        }

        match other.recovery_epoch {
            Some(recovery_epoch) if recovery_epoch < self.recovery_epoch => Relation::OlderEpoch,
            Some(recovery_epoch) if recovery_epoch > self.recovery_epoch => Relation::NewerEpoch,
            _ => Relation::Same,
        }
    }
}

/// The current [`MembershipView`]. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Membership(Arc<ArcSwap<MembershipView>>);

impl Membership {
    /// Returns the current view.
    pub fn view(&self) -> Arc<MembershipView> {
        self.0.load_full()
    }

    /// Whether the other node's store belongs to another cluster. Nothing else that such a node
    /// says counts, and nothing may pass between the two. A node without data learns its cluster
    /// while its peer links are open, so this can become true after the handshake.
    pub fn is_foreign(&self, other: &Introduction) -> bool {
        self.0.load().relation_to(other) == Relation::OtherCluster
    }

    /// Replaces the view. Returns whether it changed.
    pub fn set(&self, view: MembershipView) -> bool {
        if *self.view() == view {
            return false;
        }
        self.0.store(Arc::new(view));
        true
    }
}

/// What an authenticated node reports about itself and its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Introduction {
    /// The reporting node's id.
    pub node: NodeId,
    /// The reporting node's name.
    pub name: String,
    /// Where peers reach the reporting node, as `host:port`; empty if not reported.
    pub address: String,
    /// Identifies the reporting node's data directory: the first incarnation that used it. 0 if not
    /// reported.
    pub data_dir_id: u64,
    /// The id of the reporting node's cluster; empty if it knows of no cluster.
    pub cluster_id: String,
    /// The epoch of the latest forced recovery of the reporting node's cluster; 0 if there was
    /// none, `None` if not reported.
    pub recovery_epoch: Option<u64>,
    /// Whether the reporting node lists this node as a member of its cluster; `None` if not
    /// reported.
    pub lists_us: Option<bool>,
    /// The reporting node's clock at the handshake, in milliseconds since 1970; 0 if not reported.
    pub time_ms: u64,
    /// The reporting node's offset to the time that most nodes agree on, and the latest forward
    /// jump of that time, at the handshake.
    pub clock_opinion: warren_proto::group::ClockOpinion,
    /// The latest incarnation (process lifetime) of this node that the reporting node has met; 0 if
    /// not reported.
    pub our_incarnation: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(cluster_id: &str, recovery_epoch: u64) -> MembershipView {
        MembershipView {
            cluster_id: cluster_id.to_owned(),
            first_peers: Vec::new(),
            recovery_epoch,
            nodes: BTreeSet::from([1, 2]),
            is_up_to_date: false,
        }
    }

    fn met(cluster_id: &str, recovery_epoch: Option<u64>) -> Introduction {
        Introduction {
            cluster_id: cluster_id.to_owned(),
            recovery_epoch,
            ..Introduction::default()
        }
    }

    #[test]
    fn views_are_compared_by_cluster_id_and_reported_epoch() {
        let own = view("id", 1 << 56);
        for (theirs, side) in [
            (met("", None), Relation::Same),
            (met("id", None), Relation::Same),
            (met("id", Some(1 << 56)), Relation::Same),
            (met("id", Some(0)), Relation::OlderEpoch),
            (met("id", Some(2 << 56)), Relation::NewerEpoch),
            (met("other", Some(1 << 56)), Relation::OtherCluster),
            (met("other", None), Relation::OtherCluster),
        ] {
            assert_eq!(own.relation_to(&theirs), side, "{theirs:?}");
        }
        assert_eq!(view("", 0).relation_to(&met("id", Some(7))), Relation::Same);
        let restarted = MembershipView {
            first_peers: vec![5],
            ..view("", 0)
        };
        assert_eq!(
            restarted.relation_to(&met("id", None)),
            Relation::OtherCluster
        );
        assert_eq!(
            restarted.relation_to(&Introduction {
                data_dir_id: 5,
                ..met("id", None)
            }),
            Relation::Same
        );
    }

    #[test]
    fn only_an_up_to_date_view_denies_membership() {
        let own = view("id", 0);
        assert_eq!((own.lists(1), own.lists(3)), (Some(true), None));
        let current = MembershipView {
            is_up_to_date: true,
            ..own
        };
        assert_eq!(
            (current.lists(1), current.lists(3)),
            (Some(true), Some(false))
        );
        assert_eq!(MembershipView::default().lists(1), None);
    }
}
