//! Compares what this node knows about its cluster with what other nodes say when they connect.
//!
//! A node without data cannot know whether a cluster exists that lists it as a member. Nor can the
//! nodes from its configuration if they have no data either. So nodes introduce themselves on every
//! new peer link ([`PeerIntroduction`]), and this module decides what follows:
//!
//! ```text
//! this node has ...           the other node lists it           the other node does not list it
//! no data                     waits for the leader to send it   stops, unless another node lists it
//!                             the data
//! data, but no cluster id     waits for its leader; stops if    stops if it missed a forced recovery
//!                             it missed a forced recovery
//! another cluster's id        stops if its own cluster was      nothing: peer link refused
//!                             never used
//! the same cluster's id       stops if it missed a forced recovery
//! ```
//!
//! The replica stores the cluster's id when it first applies it, so that later incarnations know it
//! from the start. Until then it stores which peers it has met: after a crash, it accepts a cluster
//! only from one of those. A node that finds itself among the nodes of another cluster does not
//! stop, because the others may be the ones with the wrong volumes.

use std::fmt;

use warren_cluster::NodeId;
use warren_cluster::transport::{
    ClusterRelation, Listing, MembershipView, Peer, PeerIntroduction, PeerState,
};
use warren_machines::metadata::{
    Catalog, EVENT_EXCHANGE, Vhost, predeclared_exchange_kind, recovery_epoch_of,
};

use super::MetadataReplica;

/// Ticks after which a node without data stops if no peer lists it as a member. It waits because a
/// peer may not yet have applied the command that added this node.
const UNLISTED_TIMEOUT_TICKS: u32 = 100;
/// Maximum number of nodes whose introductions are kept.
const INTRODUCTIONS_MAX: usize = 256;

/// Why this node cannot be a member of the existing cluster. Only an operator can resolve the
/// conflict. Each variant holds the name of the peer that reported the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipConflict {
    /// This node has no data, and the cluster does not list it.
    NotAMember(String),
    /// This node is a member of the existing cluster, but has bootstrapped a second cluster, which
    /// is still unused.
    SecondCluster(String),
    /// There was a forced recovery of the cluster, and this node did not take part in it.
    MissedRecovery(String),
}

impl fmt::Display for MembershipConflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotAMember(peer) => write!(
                f,
                "node '{peer}' is a member of a cluster of this name already. This node has no \
                 data, and is not a member: let it join with an empty data directory and \
                 cluster.join = true, or with warrenctl join_cluster"
            ),
            Self::SecondCluster(peer) => write!(
                f,
                "node '{peer}' is a member of a cluster of this name, which lists this node as a \
                 member as well. But this node has created a second cluster, which is empty: start \
                 it again with an empty data directory, and it gets its data from the other nodes"
            ),
            Self::MissedRecovery(peer) => write!(
                f,
                "node '{peer}' went through a forced recovery in which this node did not take \
                 part. If this node was abandoned, let it join again with an empty data directory. \
                 If it is one of the survivors, run recover_lost_majority on it as well, unless it \
                 had lost its disk"
            ),
        }
    }
}

/// The facts that decide whether a peer's introduction is a conflict, while this node has no
/// cluster id.
struct StateWithoutClusterId {
    /// Whether the node has no data, would bootstrap a cluster with the nodes of its configuration,
    /// and is not listed as a member by any peer.
    may_bootstrap: bool,
    /// Whether the node's metadata replica may have lost its log, and has not caught up since.
    may_have_lost_log: bool,
    /// The recovery epoch of the node's metadata replica.
    recovery_epoch: u64,
}

impl StateWithoutClusterId {
    /// The conflict, if any, when a member of a cluster does not list this node.
    fn conflict_if_unlisted_by(&self, other: &PeerIntroduction) -> Option<MembershipConflict> {
        if self.may_bootstrap {
            return Some(MembershipConflict::NotAMember(other.name.clone()));
        }
        // This node may be a founder of the cluster that a forced recovery left out before it had
        // applied the cluster's id. The surviving nodes ignore its messages, so it would wait
        // forever.
        has_missed_recovery(other, self.may_have_lost_log, self.recovery_epoch)
            .then(|| MembershipConflict::MissedRecovery(other.name.clone()))
    }
}

/// Whether the other node knows of a later forced recovery than this node's metadata replica. A
/// replica that may have lost its log has missed nothing: it learns the epoch when the leader sends
/// it the data.
fn has_missed_recovery(
    other: &PeerIntroduction,
    may_have_lost_log: bool,
    recovery_epoch: u64,
) -> bool {
    !may_have_lost_log && other.recovery_epoch > Some(recovery_epoch)
}

impl MetadataReplica {
    /// The membership conflict with the existing cluster that forces this node to stop, if any.
    pub fn membership_conflict(&self) -> Option<&MembershipConflict> {
        self.conflict.as_ref()
    }

    /// The number of a later incarnation (process lifetime) of this node that its cluster
    /// remembers, if there is one. Always `None` once this process has joined.
    ///
    /// Incarnation numbers come from the wall clock. So a node that has lost its disk, and whose
    /// clock is behind or once was ahead, starts with a number that its cluster takes for outdated.
    /// The node has to start again with a higher one.
    pub fn later_incarnation(&self) -> Option<u64> {
        if self.has_joined {
            return None;
        }
        let process = self.setup.announcement.process;
        let in_catalog = self
            .applied_catalog()
            .node(process.node)
            .map(|record| record.process.incarnation);
        let known_to_peers = self
            .introductions
            .values()
            .filter(|other| !self.setup.membership.is_from_other_cluster(other))
            .map(|other| other.our_last_seen_incarnation);
        let latest = known_to_peers.chain(in_catalog).max()?;
        (latest > process.incarnation).then_some(latest)
    }

    /// Tells the directory which nodes' clocks decide the cluster time: those of the metadata's
    /// voters. Does nothing while this node has no cluster id, because it may not know the voters
    /// yet.
    pub(super) fn publish_clock_voters(&self) {
        let core = self.shell.core();
        if !core.cluster_id().is_empty() && !core.voters().is_empty() {
            self.setup
                .directory
                .set_clock_voters(core.voters(), self.now_ms);
        }
    }

    /// Updates the membership that the peer links announce to peers. If it has changed, compares it
    /// again with what each peer has announced.
    pub(super) fn publish_membership(&mut self) {
        let catalog = self.setup.client.view().catalog();
        // A replica that started without data may not know the epoch of the latest forced recovery
        // (which replaces the voters without a quorum). The epoch follows from the cluster id,
        // which counts these recoveries.
        let recovery_epoch = recovery_epoch_of(catalog.cluster_id());
        self.shell.core_mut().learn_recovery_epoch(recovery_epoch);

        // Store the cluster id without the part after the first dot, which is all that forced
        // recoveries change. Take it from the applied catalog, because a restored snapshot may not
        // be published yet.
        let applied_id = self.applied_catalog().cluster_id().to_owned();
        let original_id = applied_id.split('.').next().unwrap_or_default();
        self.shell.core_mut().learn_cluster_id(original_id);
        self.publish_clock_voters();

        let view = self.membership_view(&catalog);
        let has_changed = self.setup.membership.set(view);
        if has_changed {
            let introductions: Vec<PeerIntroduction> =
                self.introductions.values().cloned().collect();
            for other in &introductions {
                self.compare_membership(other);
            }
        }
    }

    /// What this node should tell its peers about its cluster, given the published `catalog`.
    fn membership_view(&self, catalog: &Catalog) -> MembershipView {
        let core = self.shell.core();
        // Include the Raft group's members, because a founding node may not have announced itself
        // yet.
        let members = core.voters().iter().chain(core.learners()).copied();
        let nodes = catalog
            .nodes()
            .map(|(node, _)| node)
            .chain(members)
            .filter(|node| {
                self.survives_recovery(catalog, *node) && !catalog.is_node_removed(*node)
            });
        let peers_met_before_cluster_id = if self.awaits_first_peer {
            core.peers_met_before_cluster_id().to_vec()
        } else {
            Vec::new()
        };
        MembershipView {
            cluster_id: core.cluster_id().to_owned(),
            peers_met_before_cluster_id,
            recovery_epoch: core.recovery_epoch(),
            nodes: nodes.collect(),
            is_up_to_date: self.has_joined,
        }
    }

    /// Records what another node says about its cluster, and checks it for a membership conflict.
    pub(super) fn on_introduction(&mut self, other: PeerIntroduction) {
        if other.node == NodeId::NONE || other.node == self.setup.directory.node() {
            return;
        }
        if !self.awaits_first_peer {
            self.shell
                .core_mut()
                .record_peer_met_before_cluster_id(other.data_dir_id);
        } else if !other.cluster_id.is_empty()
            && !self.setup.membership.is_from_other_cluster(&other)
        {
            // A peer that this node had met before its restart has reported the cluster id. From
            // now on accept the other nodes too, because the leader may be a node that has joined
            // since.
            self.awaits_first_peer = false;
            self.publish_membership();
        }

        let was_outnumbered = self.is_majority_in_other_cluster();
        let has_room = self.introductions.len() < INTRODUCTIONS_MAX;
        if has_room || self.introductions.contains_key(&other.node) {
            self.introductions.insert(other.node, other.clone());
        }
        if !was_outnumbered && !self.has_joined && self.is_majority_in_other_cluster() {
            tracing::error!(
                ours = self.shell.core().cluster_id(),
                theirs = other.cluster_id,
                "this node's data directory belongs to another cluster than those of most nodes. \
                 Nothing passes between them, and this node waits: start each node with its own \
                 volume"
            );
        }

        self.compare_membership(&other);
        let catalog = self.setup.client.view().catalog();
        if catalog.node(other.node).is_some() {
            // The other node's address may have changed.
            self.update_transport_peers();
        }
    }

    /// The members that had the data of another cluster when they last connected.
    pub(super) fn nodes_of_other_cluster(&self) -> Vec<NodeId> {
        let membership = &self.setup.membership;
        let is_foreign = |node: &NodeId| {
            self.introductions
                .get(node)
                .is_some_and(|other| membership.is_from_other_cluster(other))
        };
        membership
            .view()
            .nodes
            .iter()
            .copied()
            .filter(is_foreign)
            .collect()
    }

    /// Whether most members of this node's cluster had the data of another cluster when they last
    /// connected.
    fn is_majority_in_other_cluster(&self) -> bool {
        2 * self.nodes_of_other_cluster().len() > self.setup.membership.view().nodes.len()
    }

    /// Compares this node's cluster with a peer's introduction, to find conflicts and unknown
    /// members.
    fn compare_membership(&mut self, other: &PeerIntroduction) {
        if other.cluster_id.is_empty() {
            return;
        }
        let our_view = self.setup.membership.view();
        if our_view.cluster_id.is_empty() {
            self.compare_without_cluster_id(other);
            return;
        }

        let lists_us = other.our_listing == Listing::Member;
        let catalog = self.setup.client.view().catalog();
        match our_view.relation_to(other) {
            ClusterRelation::OtherCluster if lists_us => {
                // Only an up-to-date catalog can show that the cluster is unused.
                let is_surely_unlisted = our_view.listing_of(other.node) == Listing::NotMember;
                if is_surely_unlisted && is_cluster_unused(&catalog) {
                    self.conflict = Some(MembershipConflict::SecondCluster(other.name.clone()));
                }
            }
            ClusterRelation::NewerRecoveryEpoch => {
                self.conflict = Some(MembershipConflict::MissedRecovery(other.name.clone()));
            }
            ClusterRelation::SameCluster if lists_us => {
                // An unknown node has joined while this one was down. It may be the leader now, and
                // this node can only catch up if it is connected to the leader.
                let is_known = catalog.node(other.node).is_some();
                if !is_known && !catalog.is_data_dir_banned(other.node, other.data_dir_id) {
                    self.add_introduced_peer(other);
                }
            }
            // The transport refuses peer links across different clusters or epochs, and logs it.
            ClusterRelation::OtherCluster
            | ClusterRelation::SameCluster
            | ClusterRelation::OlderRecoveryEpoch => {}
        }
    }

    /// Handles a cluster member's introduction while this node has no cluster id: waits for the
    /// cluster's data, or records a conflict.
    fn compare_without_cluster_id(&mut self, other: &PeerIntroduction) {
        match other.our_listing {
            Listing::Member => {
                let recovery_epoch = other.recovery_epoch.unwrap_or(0);
                let awaits_data = self.shell.core_mut().await_existing_group(recovery_epoch);
                let core = self.shell.core();
                // A replica with data waits for its leader. After a missed forced recovery it would
                // wait forever, because it ignores messages from another recovery epoch.
                if !awaits_data
                    && has_missed_recovery(other, core.may_have_lost_log(), core.recovery_epoch())
                {
                    self.conflict = Some(MembershipConflict::MissedRecovery(other.name.clone()));
                }
                self.add_introduced_peer(other);
            }
            Listing::NotMember => {
                let is_listed = self
                    .introductions
                    .values()
                    .any(|other| other.our_listing == Listing::Member);
                let core = self.shell.core();
                let state = StateWithoutClusterId {
                    may_bootstrap: self.would_bootstrap() && !is_listed,
                    may_have_lost_log: core.may_have_lost_log(),
                    recovery_epoch: core.recovery_epoch(),
                };
                if let Some(conflict) = state.conflict_if_unlisted_by(other) {
                    self.conflict = Some(conflict);
                }
            }
            Listing::Unknown => {}
        }
    }

    /// Whether the replica holds no entry, and has not been sent the group's data yet.
    pub(super) fn has_no_data(&self) -> bool {
        let core = self.shell.core();
        core.may_have_lost_log() && core.status().last_index == 0
    }

    /// Records a conflict, which stops this node, if the node was added to a cluster but removed
    /// again before it received the cluster's data. Called on every tick.
    pub(super) fn detect_removal_before_join(&mut self) {
        let unlisted_by = self
            .introductions
            .values()
            .find(|other| other.our_listing == Listing::NotMember);
        // Nodes that are down do not count: they may have missed the removal.
        let is_up = |other: &PeerIntroduction| {
            matches!(
                self.peer_states.get(&other.node),
                Some(PeerState::Up { .. })
            )
        };
        let is_listed = self
            .introductions
            .values()
            .any(|other| other.our_listing == Listing::Member && is_up(other));

        if let Some(peer) = unlisted_by
            && self.has_no_data()
            && !is_listed
        {
            self.unlisted_ticks += 1;
            if self.unlisted_ticks >= UNLISTED_TIMEOUT_TICKS {
                self.conflict = Some(MembershipConflict::NotAMember(peer.name.clone()));
            }
        } else {
            self.unlisted_ticks = 0;
        }
    }

    /// Whether this node would bootstrap a cluster with the nodes of its configuration.
    fn would_bootstrap(&self) -> bool {
        self.has_no_data() && !self.setup.initial_voters.is_empty()
    }

    /// Connects to a member of this node's cluster that is not in the local metadata yet.
    fn add_introduced_peer(&mut self, other: &PeerIntroduction) {
        if other.address.is_empty() {
            return;
        }

        let peer = Peer {
            node: other.node,
            name: other.name.clone(),
            address: other.address.clone(),
        };
        let position = self
            .setup
            .known_peers
            .iter()
            .position(|known| known.node == other.node);
        match position {
            Some(index) if has_rejoined(&self.setup.client.view().catalog(), other) => {
                self.setup.known_peers[index] = peer;
            }
            // An address from this node's configuration takes precedence: the other node may be
            // reached by a different one from here.
            Some(_) => {}
            None => self.setup.known_peers.push(peer),
        }
        // Update the transport's peer list even if this peer was known: the transport does not
        // connect to a removed node until that node has rejoined.
        self.update_transport_peers();
    }
}

/// Whether a node that was removed from the cluster has joined it again with a new data directory,
/// and this node's metadata do not show that yet.
pub(super) fn has_rejoined(catalog: &Catalog, other: &PeerIntroduction) -> bool {
    other.our_listing == Listing::Member
        && catalog.is_node_removed(other.node)
        && !catalog.is_data_dir_banned(other.node, other.data_dir_id)
}

/// Whether the cluster contains only the defaults that it was bootstrapped with.
fn is_cluster_unused(catalog: &Catalog) -> bool {
    let mut vhosts = catalog.vhosts();
    let is_first_vhost_unused = vhosts
        .next()
        .is_none_or(|vhost| is_vhost_unused(catalog, vhost));
    let has_more_vhosts = vhosts.next().is_some();
    is_first_vhost_unused
        && !has_more_vhosts
        && catalog.all_queues().next().is_none()
        && catalog.users().count() <= 1
        && catalog.parameters().next().is_none()
}

/// Whether `vhost` has neither policies nor operator policies, and only the exchanges that the
/// broker itself declares.
fn is_vhost_unused(catalog: &Catalog, vhost: &Vhost) -> bool {
    let has_added_exchange = catalog.exchanges(&vhost.name).any(|exchange| {
        let name: &str = &exchange.name;
        predeclared_exchange_kind(name).is_none() && name != EVENT_EXCHANGE
    });
    let has_policy = [false, true]
        .into_iter()
        .any(|of_operator| catalog.policies(&vhost.name, of_operator).count() > 0);
    !has_added_exchange && !has_policy
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_was_given_up_before_it_knew_the_cluster_id_stops() {
        let other = |recovery_epoch| PeerIntroduction {
            name: "other".to_owned(),
            our_listing: Listing::NotMember,
            recovery_epoch,
            ..PeerIntroduction::default()
        };
        let missed = Some(MembershipConflict::MissedRecovery("other".to_owned()));
        let not_a_member = Some(MembershipConflict::NotAMember("other".to_owned()));
        for (may_bootstrap, may_have_lost_log, recovery_epoch, theirs, conflict) in [
            (false, false, 0, Some(1 << 56), &missed),
            (false, false, 1 << 56, Some(2 << 56), &missed),
            // Both nodes know the same recovery: the leader sends the rest of the log.
            (false, false, 1 << 56, Some(1 << 56), &None),
            (false, false, 0, None, &None),
            // This node has no data that could be outdated, and may still be added to the cluster.
            (false, true, 0, Some(1 << 56), &None),
            (true, true, 0, Some(1 << 56), &not_a_member),
            (true, true, 0, None, &not_a_member),
        ] {
            let own = StateWithoutClusterId {
                may_bootstrap,
                may_have_lost_log,
                recovery_epoch,
            };
            assert_eq!(
                own.conflict_if_unlisted_by(&other(theirs)),
                *conflict,
                "{may_bootstrap} {may_have_lost_log} {recovery_epoch} {theirs:?}"
            );
        }
    }
}
