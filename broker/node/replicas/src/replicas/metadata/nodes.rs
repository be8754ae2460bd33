//! The metadata replica's handling of the cluster's nodes: it passes their ids and addresses to the
//! transport, adds each node to the metadata group, runs the reconciler, and follows the cluster's
//! format version.

use warren_cluster::NodeId;
use warren_cluster::group::{Event, Role, TargetMembers};
use warren_cluster::transport::{ClusterRelation, Peer};
use warren_machines::metadata::reconciler::TickInput;
use warren_machines::metadata::{Catalog, Change};

use super::membership::has_rejoined;
use super::{ForcedRecovery, MetadataReplica, TICK_INTERVAL_MS};

impl MetadataReplica {
    /// Raises the format version in which this node's Raft leaders write entries to `version`. Does
    /// nothing if that version is not higher than the current one.
    pub(super) fn raise_format_version(&self, version: u16) {
        let versions = &self.setup.io.versions;
        if version > versions.cluster_version() {
            tracing::info!(
                version,
                "the cluster uses newer formats: older releases cannot join it"
            );
            versions.raise_cluster_version(version);
        }
    }

    /// Logs a hint that the operator can enable the new feature flags, if all nodes have been
    /// upgraded.
    pub(super) fn suggest_feature_flags(&self) {
        let catalog = self.applied_catalog();
        let version = self.setup.io.versions.newest_supported();
        if self.has_joined
            && version > catalog.format_version()
            && catalog.nodes_blocking_version(version).is_empty()
        {
            tracing::info!(
                "all nodes are upgraded. 'warrenctl enable_feature_flag all' enables the new \
                 features, and ends the way back"
            );
        }
    }

    /// Whether the cluster has removed this node for good.
    pub fn is_removed_from_cluster(&self) -> bool {
        let catalog = self.setup.client.view().catalog();
        catalog.is_data_dir_banned(self.setup.directory.node(), self.setup.io.data_dir_id)
    }

    /// The forced recovery that an operator ordered, if it has not been applied to the metadata
    /// yet.
    pub(super) fn pending_recovery(&self, catalog: &Catalog) -> Option<&ForcedRecovery> {
        let recovery = self.setup.forced_recovery.as_ref();
        recovery.filter(|recovery| recovery.cluster_id != catalog.cluster_id())
    }

    /// Whether `node` stays in the cluster after the pending forced recovery. True for every node
    /// if no recovery is pending.
    pub(super) fn survives_recovery(&self, catalog: &Catalog, node: NodeId) -> bool {
        self.pending_recovery(catalog)
            .is_none_or(|recovery| recovery.survivors.contains(&node))
    }

    /// Tells the transport which nodes to connect to: those in the metadata, and those that this
    /// node knows from its configuration, from joining or from their introductions.
    pub(super) fn update_transport_peers(&self) {
        let catalog = self.setup.client.view().catalog();
        let mut peers = self.setup.known_peers.clone();
        peers.retain(|peer| self.should_use_known_address(&catalog, peer.node));
        for (node, record) in catalog.nodes() {
            if !peers.iter().any(|peer| peer.node == node) {
                peers.push(Peer {
                    node,
                    name: record.name.clone(),
                    address: record.address.clone(),
                });
            }
        }
        self.use_introduced_addresses(&catalog, &mut peers);

        let this_node = self.setup.directory.node();
        peers.retain(|peer| peer.node != this_node && self.survives_recovery(&catalog, peer.node));

        let forgotten = catalog
            .removed_nodes()
            .map(|(node, record)| (node, record.until));
        let transport = &self.setup.io.transport;
        transport.set_removed_nodes(forgotten.collect());
        transport.set_peers(peers);
    }

    /// Whether to connect to `node` at the address that this node knows from outside the metadata:
    /// from its configuration, from joining or from an introduction.
    fn should_use_known_address(&self, catalog: &Catalog, node: NodeId) -> bool {
        // One of the cluster's first nodes is reached at its configured address. Any other node
        // that the metadata list is reached at the address in the metadata, which may be newer than
        // the one that this node learned when it joined.
        let is_configured =
            self.setup.seeds.contains(&node) && !has_joined_after_bootstrap(catalog, node);
        let has_newer_address = catalog.node(node).is_some() && !is_configured;

        let is_back = self
            .introductions
            .get(&node)
            .is_some_and(|other| has_rejoined(catalog, other));
        let is_removed = catalog.is_node_removed(node) && !is_back;
        !is_removed && !has_newer_address
    }

    /// Replaces the addresses of `peers` with those that they announced when they connected. A node
    /// that has moved cannot put its new address into the metadata before the others reach it.
    fn use_introduced_addresses(&self, catalog: &Catalog, peers: &mut [Peer]) {
        let this_node = self.setup.directory.node();
        let membership = self.setup.membership.view();
        for peer in peers {
            // Between two founders the configuration wins, because it may name another route to
            // the node.
            if !has_joined_after_bootstrap(catalog, peer.node)
                && !has_joined_after_bootstrap(catalog, this_node)
            {
                continue;
            }
            if let Some(other) = self.introductions.get(&peer.node)
                && membership.relation_to(other) == ClusterRelation::SameCluster
                && !other.address.is_empty()
                && !catalog.is_data_dir_banned(other.node, other.data_dir_id)
            {
                peer.address.clone_from(&other.address);
            }
        }
    }

    /// If this replica leads the metadata's Raft group, adds the cluster's nodes to that group as
    /// voters, and removes those that are gone or leaving. Nodes that are down are not added yet:
    /// the group would wait for them, and others could not leave meanwhile.
    pub(super) fn reconfigure_voters(&mut self) {
        if self.role != Role::Leader {
            return;
        }
        let core = self.shell.core();
        let catalog = core.machine().catalog();
        let reachable_nodes = catalog
            .nodes()
            .map(|(node, _)| node)
            .filter(|node| self.is_reachable(*node));
        let mut voters: Vec<NodeId> = core
            .voters()
            .iter()
            .copied()
            .chain(reachable_nodes)
            .collect();
        voters.retain(|node| {
            !catalog.is_node_removed(*node) && !self.leaving_nodes.contains_key(node)
        });
        voters.sort_unstable();
        voters.dedup();

        let target = TargetMembers {
            voters: &voters,
            preferred_leader: NodeId::NONE,
            placement_epoch: catalog.membership_epoch(),
        };
        self.shell.reconfigure(&target, &voters);
    }

    /// Runs the reconciler, which decides where queues should move, and submits its changes.
    pub(super) fn run_reconciler(&mut self) {
        let peers = &self.peer_states;
        let alarms = &self.setup.alarms;
        let this_node = self.setup.io.node;
        let is_short_of_disk = |node| {
            alarms
                .nodes_with_alarms()
                .iter()
                .any(|(id, active)| *id == node && active.disk)
        };
        let facts = TickInput {
            now_ms: self.tick_count * TICK_INTERVAL_MS,
            is_metadata_leader: self.role == Role::Leader && self.has_joined,
            is_reachable: &|node| {
                node == this_node || peers.get(&node).is_some_and(|state| state.is_up())
            },
            // A new replica would not catch up on a sick disk either.
            has_disk_alarm: &|node| {
                is_short_of_disk(node) || self.setup.directory.is_disk_sick(node)
            },
        };

        let catalog = self.shell.core().machine().catalog();
        for (change, reason) in self.reconciler.tick(catalog, &facts) {
            if let Change::PlaceQueue {
                group,
                replicas,
                leader,
                ..
            } = &change
                && let Some(queue) = catalog.queue_by_group(*group)
                && let Some(reason) = reason
            {
                let names: Vec<String> =
                    replicas.iter().map(|node| self.node_name(*node)).collect();
                tracing::info!(
                    queue = %queue.resource(),
                    nodes = names.join(", "),
                    leader = self.node_name(*leader),
                    "moving a queue: {reason}"
                );
            }
            self.setup.client.submit_without_reply(change);
        }
    }

    /// The name of `node` for the log, or its id if the name is unknown.
    pub(super) fn node_name(&self, node: NodeId) -> String {
        if let Some(record) = self.applied_catalog().node(node) {
            return record.name.clone();
        }
        match self.setup.known_peers.iter().find(|peer| peer.node == node) {
            Some(peer) => peer.name.clone(),
            None => node.to_string(),
        }
    }

    /// Whether this node is in maintenance mode.
    pub fn is_draining(&self) -> bool {
        let catalog = self.setup.client.view().catalog();
        is_node_draining(&catalog, self.setup.directory.node())
    }

    /// Passes the current set of nodes with sick (hung or slow) disks to the Raft group, and
    /// transfers the leadership away if this node's own disk is sick. Called when `node` starts or
    /// stops draining, which a sick disk also causes.
    pub(super) fn update_sick_nodes(&mut self, node: NodeId) {
        let was_sick = self.shell.core().is_disk_sick(node);
        self.shell.handle(self.setup.directory.sick_nodes_event());

        // Mark a sick node as lagging at once, so that new queues avoid it even before it is late
        // with a metadata change.
        let is_sick = self.shell.core().is_disk_sick(node);
        if node != self.setup.io.node && (is_sick || was_sick) {
            self.setup.client.view().set_peer_lagging(node, is_sick);
        }

        if self.shell.core().must_yield_leadership() {
            self.transfer_leadership_if_unfit();
        }
        self.answer_remote_barriers();
    }

    /// Transfers the leadership of the metadata's group away from this node if its disk is sick or
    /// it is in maintenance mode, and another node can lead.
    pub(super) fn transfer_leadership_if_unfit(&mut self) {
        if self.role != Role::Leader {
            return;
        }
        let core = self.shell.core();
        if !self.is_draining() && !core.must_yield_leadership() {
            return;
        }

        let catalog = self.setup.client.view().catalog();
        let this_node = self.setup.directory.node();
        let successor = core.voters().iter().copied().find(|&node| {
            node != this_node
                && !is_node_draining(&catalog, node)
                && !core.is_disk_sick(node)
                && core.has_caught_up(node)
        });
        if let Some(successor) = successor {
            self.shell.handle(Event::TransferLeader(successor));
        }
    }
}

/// Whether `catalog` lists `node` as one that joined the existing cluster, and so is no founder.
fn has_joined_after_bootstrap(catalog: &Catalog, node: NodeId) -> bool {
    catalog.node(node).is_some_and(|record| record.joined > 0)
}

/// Whether `catalog` lists `node` as being in maintenance mode.
fn is_node_draining(catalog: &Catalog, node: NodeId) -> bool {
    catalog
        .nodes()
        .any(|(id, record)| id == node && record.draining)
}
