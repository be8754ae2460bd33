//! The metadata replica's handling of the cluster's nodes: it passes their ids and addresses to the
//! transport, adds each node to the metadata group, runs the reconciler, and follows the cluster's
//! format version.

use warren_cluster::NodeId;
use warren_cluster::group::{Event, Role, TargetMembers};
use warren_cluster::transport::{Peer, Relation};
use warren_machines::metadata::reconciler::Facts;
use warren_machines::metadata::{Catalog, Change};

use super::membership::has_rejoined;
use super::{MetadataReplica, Recovery, TICK_MS};

impl MetadataReplica {
    /// Makes this node's leaders write entries of `version` from now on.
    pub(super) fn use_version(&self, version: u16) {
        let versions = &self.setup.io.versions;
        if version > versions.agreed() {
            tracing::info!(
                version,
                "the cluster uses newer formats: older releases cannot join it"
            );
            versions.agree(version);
        }
    }

    /// Tells the operator when the last node has been upgraded.
    pub(super) fn suggest_switch(&self) {
        let catalog = self.shell.core().machine().catalog();
        let version = self.setup.io.versions.supported();
        if self.joined && version > catalog.version() && catalog.nodes_behind(version).is_empty() {
            tracing::info!(
                "all nodes are upgraded. 'warrenctl enable_feature_flag all' enables the new \
                 features, and ends the way back"
            );
        }
    }

    /// Whether the cluster has removed this node for good.
    pub fn is_forgotten(&self) -> bool {
        let catalog = self.setup.client.view().catalog();
        catalog.is_forgotten(self.setup.directory.node(), self.setup.io.data_dir_id)
    }

    /// The forced recovery that an operator ordered, if it has not been applied to the metadata
    /// yet.
    pub(super) fn pending_recovery(&self, catalog: &Catalog) -> Option<&Recovery> {
        let recovery = self.setup.recovery.as_ref();
        recovery.filter(|recovery| recovery.cluster_id != catalog.cluster_id())
    }

    /// Tells the transport which nodes to connect to: those of the metadata, and those that this
    /// node knew before.
    pub(super) fn update_peers(&self) {
        let catalog = self.setup.client.view().catalog();
        let own = self.setup.directory.node();
        let has_joined = |node| catalog.node(node).is_some_and(|known| known.joined > 0);
        let mut peers = self.setup.peers.clone();
        peers.retain(|peer| {
            // A founder is reached at its configured address. The address of a node that joined
            // later is in the metadata, and so are newer addresses than those that this node
            // learned when it joined.
            let is_configured = self.setup.seeds.contains(&peer.node) && !has_joined(peer.node);
            let has_newer_address = catalog.node(peer.node).is_some() && !is_configured;
            let is_back = |introduction| has_rejoined(&catalog, introduction);
            let is_removed = catalog.is_gone(peer.node)
                && !self.introductions.get(&peer.node).is_some_and(is_back);
            !is_removed && !has_newer_address
        });
        for (node, known) in catalog.nodes() {
            if !peers.iter().any(|peer| peer.node == node) {
                peers.push(Peer {
                    node,
                    name: known.name.clone(),
                    address: known.address.clone(),
                });
            }
        }
        // A node that has moved cannot change the metadata before others reach it, so its own word
        // counts. Only among founders the configuration wins, because it may name another way to
        // the node.
        let membership = self.setup.membership.view();
        for peer in peers
            .iter_mut()
            .filter(|peer| has_joined(peer.node) || has_joined(own))
        {
            if let Some(other) = self.introductions.get(&peer.node)
                && membership.relation_to(other) == Relation::Same
                && !other.address.is_empty()
                && !catalog.is_forgotten(other.node, other.data_dir_id)
            {
                peer.address.clone_from(&other.address);
            }
        }
        let recovery = self.pending_recovery(&catalog);
        let survives = |node| recovery.is_none_or(|recovery| recovery.survivors.contains(&node));
        peers.retain(|peer| peer.node != own && survives(peer.node));
        let forgotten = catalog
            .forgotten()
            .map(|(node, forgotten)| (node, forgotten.until));
        let transport = &self.setup.io.transport;
        transport.set_forgotten(forgotten.collect());
        transport.set_peers(peers);
    }

    /// Extends the metadata's group to all nodes of the cluster, if this replica leads it. Nodes
    /// that are down are not added yet: the group would wait for them, and others could not leave
    /// meanwhile.
    pub(super) fn reconfigure(&mut self) {
        if self.role != Role::Leader {
            return;
        }
        let core = self.shell.core();
        let catalog = core.machine().catalog();
        let is_up = |node: &NodeId| self.peers.get(node).is_some_and(|state| state.is_up());
        let nodes = catalog.nodes().map(|(node, _)| node).filter(is_up);
        let mut voters: Vec<NodeId> = core.members().iter().copied().chain(nodes).collect();
        voters.retain(|node| !catalog.is_gone(*node) && !self.leaving.contains_key(node));
        voters.sort_unstable();
        voters.dedup();
        let target = TargetMembers {
            voters: &voters,
            preferred_leader: 0,
            placement_epoch: catalog.membership_epoch(),
        };
        self.shell.reconfigure(&target, &voters);
    }

    /// Runs the reconciler, and submits its changes.
    pub(super) fn reconcile(&mut self) {
        let peers = &self.peers;
        let alarms = &self.setup.alarms;
        let own = self.setup.io.node;
        let is_short_of_disk = |node| {
            alarms
                .nodes()
                .iter()
                .any(|(of, active)| *of == node && active.disk)
        };
        let facts = Facts {
            now_ms: self.ticks * TICK_MS,
            leads_metadata: self.role == Role::Leader && self.joined,
            is_reachable: &|node| {
                node == own || peers.get(&node).is_some_and(|state| state.is_up())
            },
            // A new replica would not catch up on a sick disk either.
            has_disk_alarm: &|node| is_short_of_disk(node) || self.setup.directory.is_sick(node),
        };
        let catalog = self.shell.core().machine().catalog();
        for (change, reason) in self.reconciler.tick(catalog, &facts) {
            if let Change::PlaceQueue {
                group,
                replicas,
                leader,
                ..
            } = &change
                && let (Some(queue), Some(reason)) = (catalog.queue_by_group(*group), reason)
            {
                let nodes =
                    Vec::from_iter(replicas.iter().map(|node| self.name_of(*node))).join(", ");
                tracing::info!(queue = %queue.resource(), nodes, leader = self.name_of(*leader), "moving a queue: {reason}");
            }
            self.setup.client.submit_later(change);
        }
    }

    /// The node's name, for the log.
    pub(super) fn name_of(&self, node: NodeId) -> String {
        let known = self
            .shell
            .core()
            .machine()
            .catalog()
            .node(node)
            .map(|known| &known.name);
        let configured = self
            .setup
            .peers
            .iter()
            .find(|peer| peer.node == node)
            .map(|peer| &peer.name);
        known
            .or(configured)
            .map_or_else(|| node.to_string(), String::clone)
    }

    /// Whether this node is in maintenance mode.
    pub fn drains(&self) -> bool {
        let own = self.setup.directory.node();
        let catalog = self.setup.client.view().catalog();
        catalog
            .nodes()
            .any(|(node, known)| node == own && known.draining)
    }

    /// Acts on the present state of the sick disks, after `node` has begun or ceased to hand its
    /// queues over.
    pub(super) fn follow_sickness(&mut self, node: NodeId) {
        let was_sick = self.shell.core().is_sick(node);
        self.shell.handle(self.setup.directory.sick_nodes_event());

        // New queues must avoid a sick node before it has missed a barrier.
        let is_sick = self.shell.core().is_sick(node);
        if node != self.setup.io.node && (is_sick || was_sick) {
            self.setup.client.view().set_lagging(node, is_sick);
        }

        if self.shell.core().must_give_way() {
            self.transfer_leadership();
        }
        self.answer_barriers();
    }

    /// Transfers the leadership of the metadata's group away from a node that is sick or in
    /// maintenance mode, if another node can lead.
    pub(super) fn transfer_leadership(&mut self) {
        if self.role != Role::Leader || !(self.drains() || self.shell.core().must_give_way()) {
            return;
        }
        let catalog = self.setup.client.view().catalog();
        let own = self.setup.directory.node();
        let core = self.shell.core();
        let drains = |node: NodeId| {
            catalog
                .nodes()
                .any(|(id, known)| id == node && known.draining)
        };
        let can_lead = |node: &NodeId| {
            *node != own && !drains(*node) && !core.is_sick(*node) && core.has_caught_up(*node)
        };
        if let Some(successor) = core.members().iter().copied().find(can_lead) {
            self.shell.handle(Event::TransferLeader(successor));
        }
    }
}
