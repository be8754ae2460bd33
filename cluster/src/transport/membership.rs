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
    pub peers_met_before_cluster_id: Vec<u64>,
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
pub enum ClusterRelation {
    /// Both are in the same cluster, or one of them knows of no cluster.
    SameCluster,
    /// The other node is in a different cluster with the same name.
    OtherCluster,
    /// The other node has an older recovery epoch: it was left out of a forced recovery, or was not
    /// told that it is a survivor.
    OlderRecoveryEpoch,
    /// The other node has a newer recovery epoch: this node has missed a forced recovery.
    NewerRecoveryEpoch,
}

/// Whether a view lists a node as a member of the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Listing {
    /// The view lists the node.
    Member,
    /// The view is up to date, and does not list the node.
    NotMember,
    /// The view cannot tell: it knows of no cluster, or may be stale.
    #[default]
    Unknown,
}

impl Listing {
    /// Reads the field `lists_you` of a hello.
    pub(super) fn from_wire(lists_you: Option<bool>) -> Self {
        match lists_you {
            Some(true) => Self::Member,
            Some(false) => Self::NotMember,
            None => Self::Unknown,
        }
    }

    /// The value for the field `lists_you` of a hello.
    pub(super) fn to_wire(self) -> Option<bool> {
        match self {
            Self::Member => Some(true),
            Self::NotMember => Some(false),
            Self::Unknown => None,
        }
    }
}

impl MembershipView {
    /// Whether this view lists the given node as a member of the cluster.
    pub fn listing_of(&self, node: NodeId) -> Listing {
        if self.cluster_id.is_empty() {
            return Listing::Unknown;
        }
        if self.nodes.contains(&node) {
            return Listing::Member;
        }
        // A stale view may lack a node that has joined lately.
        if self.is_up_to_date {
            Listing::NotMember
        } else {
            Listing::Unknown
        }
    }

    /// Compares another node's cluster id and recovery epoch with this view.
    pub fn relation_to(&self, other: &PeerIntroduction) -> ClusterRelation {
        if other.cluster_id.is_empty() {
            return ClusterRelation::SameCluster;
        }
        let may_adopt_cluster_id = self.peers_met_before_cluster_id.is_empty()
            || self
                .peers_met_before_cluster_id
                .contains(&other.data_dir_id);
        if self.cluster_id.is_empty() && may_adopt_cluster_id {
            return ClusterRelation::SameCluster;
        }
        if self.cluster_id != other.cluster_id {
            return ClusterRelation::OtherCluster;
        }

        match other.recovery_epoch {
            Some(recovery_epoch) if recovery_epoch < self.recovery_epoch => {
                ClusterRelation::OlderRecoveryEpoch
            }
            Some(recovery_epoch) if recovery_epoch > self.recovery_epoch => {
                ClusterRelation::NewerRecoveryEpoch
            }
            _ => ClusterRelation::SameCluster,
        }
    }
}

/// The current [`MembershipView`]. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct SharedMembershipView(Arc<ArcSwap<MembershipView>>);

impl SharedMembershipView {
    /// Returns the current view.
    pub fn view(&self) -> Arc<MembershipView> {
        self.0.load_full()
    }

    /// Whether the other node's store belongs to another cluster. Nothing else that such a node
    /// says counts, and nothing may pass between the two. A node without data learns its cluster
    /// while its peer links are open, so this can become true after the handshake.
    pub fn is_from_other_cluster(&self, other: &PeerIntroduction) -> bool {
        self.0.load().relation_to(other) == ClusterRelation::OtherCluster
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
pub struct PeerIntroduction {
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
    /// Whether the reporting node lists this node as a member of its cluster.
    pub our_listing: Listing,
    /// The reporting node's clock at the handshake, in milliseconds since 1970; 0 if not reported.
    pub sent_at_ms: u64,
    /// The reporting node's offset to the time that most nodes agree on, and the latest forward
    /// jump of that time, at the handshake.
    pub clock_offset_report: warren_proto::group::ClockOpinion,
    /// The latest incarnation (process lifetime) of this node that the reporting node has met; 0 if
    /// not reported.
    pub our_last_seen_incarnation: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(cluster_id: &str, recovery_epoch: u64) -> MembershipView {
        MembershipView {
            cluster_id: cluster_id.to_owned(),
            peers_met_before_cluster_id: Vec::new(),
            recovery_epoch,
            nodes: BTreeSet::from([1, 2].map(NodeId)),
            is_up_to_date: false,
        }
    }

    fn met(cluster_id: &str, recovery_epoch: Option<u64>) -> PeerIntroduction {
        PeerIntroduction {
            cluster_id: cluster_id.to_owned(),
            recovery_epoch,
            ..PeerIntroduction::default()
        }
    }

    #[test]
    fn views_are_compared_by_cluster_id_and_reported_epoch() {
        let own = view("id", 1 << 56);
        for (theirs, side) in [
            (met("", None), ClusterRelation::SameCluster),
            (met("id", None), ClusterRelation::SameCluster),
            (met("id", Some(1 << 56)), ClusterRelation::SameCluster),
            (met("id", Some(0)), ClusterRelation::OlderRecoveryEpoch),
            (
                met("id", Some(2 << 56)),
                ClusterRelation::NewerRecoveryEpoch,
            ),
            (met("other", Some(1 << 56)), ClusterRelation::OtherCluster),
            (met("other", None), ClusterRelation::OtherCluster),
        ] {
            assert_eq!(own.relation_to(&theirs), side, "{theirs:?}");
        }
        assert_eq!(
            view("", 0).relation_to(&met("id", Some(7))),
            ClusterRelation::SameCluster
        );
        let restarted = MembershipView {
            peers_met_before_cluster_id: vec![5],
            ..view("", 0)
        };
        assert_eq!(
            restarted.relation_to(&met("id", None)),
            ClusterRelation::OtherCluster
        );
        assert_eq!(
            restarted.relation_to(&PeerIntroduction {
                data_dir_id: 5,
                ..met("id", None)
            }),
            ClusterRelation::SameCluster
        );
    }

    #[test]
    fn only_an_up_to_date_view_denies_membership() {
        let own = view("id", 0);
        assert_eq!(
            (own.listing_of(NodeId(1)), own.listing_of(NodeId(3))),
            (Listing::Member, Listing::Unknown)
        );
        let current = MembershipView {
            is_up_to_date: true,
            ..own
        };
        assert_eq!(
            (current.listing_of(NodeId(1)), current.listing_of(NodeId(3))),
            (Listing::Member, Listing::NotMember)
        );
        assert_eq!(
            MembershipView::default().listing_of(NodeId(1)),
            Listing::Unknown
        );
    }
}
