//! Cluster membership: joining and removing nodes, forced recovery, and raising the format version.
//!
//! ```text
//!              JoinNode                NodeUp                        NodeForgotten
//!   (nobody) ───────────▶ known, down ────────▶ a member, up or down ─────────────▶ forgotten
//!       ▲                                                                              │
//!       └────────────── JoinNode with another data directory ──────────────────────────┘
//! ```
//!
//! A *forgotten* node was permanently removed from the cluster. Nodes of the same name are told
//! apart by the id of their data directory, which is the number of the first incarnation (process
//! lifetime) that used it. Removing a node bans that directory permanently, even after another node
//! has joined under the same name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use warren_proto::{GroupId, NodeId};

use super::catalog::Catalog;
use super::change::Change;
use super::edit::CatalogEditor;
use super::effect::Effect;
use super::incarnations;
use super::moves::{self, MoveTarget};
use super::objects::{Node, NodeIncarnation, Placement, Queue, RemovedNode};
use super::refusal::Refusal;

/// The maximum number of survivors in a forced recovery. With two, the one with the more recent log
/// wins the election.
pub const SURVIVORS_MAX: usize = 2;

/// Adds a node to the cluster, or lets a member rejoin. Idempotent.
pub(super) fn join_node(
    edit: &mut CatalogEditor<'_>,
    node: NodeId,
    name: String,
    address: String,
    data_dir_id: u64,
) -> Result<(), Refusal> {
    check_join(edit.catalog, node, &name, &address, data_dir_id)?;

    // A member rejoins, with or without its old data directory, and will catch up.
    if edit.catalog.is_rejoining(node, &name, data_dir_id) {
        let member = &mut edit.catalog.nodes[&node];
        if member.address != address {
            Arc::make_mut(member).address = address;
            edit.effects.push(Effect::NodesChanged);
        }
        return Ok(());
    }

    let member = Node {
        process: NodeIncarnation {
            node,
            incarnation: 0,
        },
        live: false,
        since: edit.command_id,
        name,
        address,
        zone: String::new(),
        awaits_share: true,
        draining: false,
        data_dir_id,
        first_group: GroupId(edit.command_id),
        joined: edit.command_id,
        // The node announces its format version only once it runs. Until then assume the cluster's
        // version, which every node must support.
        version: edit.catalog.format_version(),
        sessions_from: 0,
        advertised: BTreeMap::new(),
    };
    edit.catalog.nodes.insert(node, Arc::new(member));
    edit.effects.push(Effect::NodesChanged);
    Ok(())
}

/// Refuses a joining node whose data directory is banned, or whose name, address or id is another
/// member's.
fn check_join(
    catalog: &Catalog,
    node: NodeId,
    name: &str,
    address: &str,
    data_dir_id: u64,
) -> Result<(), Refusal> {
    if node == NodeId::NONE || name.is_empty() || address.is_empty() {
        return Err(Refusal::Malformed("a node without a name or an address"));
    }
    if catalog.is_data_dir_banned(node, data_dir_id) {
        return Err(Refusal::DataDirBanned(name.to_owned()));
    }

    let other_members = || catalog.nodes().filter(|(id, _)| *id != node);
    if other_members().any(|(_, other)| other.name == name) {
        return Err(Refusal::NodeExists(name.to_owned()));
    }
    if let Some((_, other)) = other_members().find(|(_, other)| other.address == address) {
        return Err(Refusal::AddressInUse(
            address.to_owned(),
            other.name.clone(),
        ));
    }
    if catalog.node(node).is_some_and(|member| member.name != name) {
        return Err(Refusal::NodeExists(name.to_owned()));
    }
    Ok(())
}

/// Switches the cluster to the format `version`, unless it already uses that version or a newer
/// one. Refuses the switch unless every node runs and supports that version.
pub(super) fn raise_format_version(
    edit: &mut CatalogEditor<'_>,
    version: u16,
) -> Result<(), Refusal> {
    if version <= edit.catalog.format_version() {
        return Ok(());
    }
    let nodes_behind = edit.catalog.nodes_blocking_version(version);
    if !nodes_behind.is_empty() {
        return Err(Refusal::NodesBlockVersion {
            version,
            nodes: nodes_behind.join(", "),
        });
    }

    edit.catalog.format_version = version;
    edit.reconfigure_queues();
    Ok(())
}

/// Drops the nodes that were removed from the cluster from a proposed placement, because a replica
/// would never start there. If no node remains, the change will be refused.
pub(super) fn omit_removed_nodes(catalog: &Catalog, change: &mut Change) {
    let Some((replicas, leader)) = proposed_replicas(change) else {
        return;
    };
    replicas.retain(|node| !catalog.is_node_removed(*node));
    if catalog.is_node_removed(*leader) {
        *leader = replicas.first().copied().unwrap_or(NodeId::NONE);
    }
}

/// The replicas and the preferred leader that a change proposes for a queue, for editing. Returns
/// `None` for the reconciler's moves, which are not edited: a move that names a removed node is
/// dropped, and planned again.
fn proposed_replicas(change: &mut Change) -> Option<(&mut Vec<NodeId>, &mut NodeId)> {
    let placement = match change {
        Change::PlaceQueue {
            replicas,
            leader,
            expected: None,
            ..
        } => return Some((replicas, leader)),
        Change::DeclareQueue(declare) | Change::AdoptQueue { declare, .. } => {
            &mut declare.placement
        }
        Change::DeclareExchange(declare) => declare.delays.as_mut()?,
        Change::DeclareStore { placement, .. } => placement,
        _ => return None,
    };
    match placement {
        Placement::Replicated {
            replicas, leader, ..
        } => Some((replicas, leader)),
        Placement::Transient { .. } => None,
    }
}

/// Checks that `node` may be removed from the cluster for good: it is down, and no queue is placed
/// on it.
pub(super) fn check_node_removable(catalog: &Catalog, node: NodeId) -> Result<(), Refusal> {
    let member = catalog.node(node);
    if let Some(member) = member
        && member.live
    {
        return Err(Refusal::NodeStillAlive(member.name.clone()));
    }

    let mut queues = catalog
        .all_queues()
        .filter(|queue| queue.replicas().contains(&node));
    let Some(first_queue) = queues.next() else {
        return Ok(());
    };
    let name = match member {
        Some(member) => member.name.clone(),
        None => node.to_string(),
    };
    Err(Refusal::NodeInUse {
        node: name,
        queue: first_queue.resource(),
        more: queues.count(),
    })
}

/// Permanently removes a node from the cluster. Bans its data directories with ids up to
/// `banned_through` or up to its last incarnation, whichever is greater.
pub(super) fn remove_node(edit: &mut CatalogEditor<'_>, node: NodeId, banned_through: u64) {
    let Some(member) = edit.catalog.node(node).cloned() else {
        return;
    };

    let every_incarnation = NodeIncarnation {
        node,
        incarnation: u64::MAX,
    };
    incarnations::mark_down(edit, every_incarnation);
    edit.catalog.nodes.remove(&node);
    edit.catalog.applied_requests.remove_node(node);
    clear_node_exclusions(edit, node);

    let earlier_ban = edit
        .catalog
        .removed_nodes
        .get(&node)
        .map_or(0, |earlier| earlier.until);
    let forgotten = RemovedNode {
        name: member.name.clone(),
        until: banned_through
            .max(member.process.incarnation)
            .max(member.data_dir_id)
            .max(earlier_ban),
        at: edit.command_id,
    };
    edit.catalog.removed_nodes.insert(node, Arc::new(forgotten));
    edit.effects.push(Effect::NodesChanged);
}

/// Takes a node that was removed from the cluster off every queue's list of excluded nodes. A node
/// that later joins under the same name is a different node, which no operator has excluded.
fn clear_node_exclusions(edit: &mut CatalogEditor<'_>, node: NodeId) {
    let queues: Vec<_> = edit
        .catalog
        .all_queues()
        .filter(|queue| queue.placement_constraints().excluded.contains(&node))
        .cloned()
        .collect();

    for queue in queues {
        let mut placement = queue.placement.clone();
        if let Placement::Replicated { wish, .. } = &mut placement {
            wish.excluded.retain(|other| *other != node);
        }
        edit.set_placement(queue.group, placement);
    }
}

/// Applies a forced recovery after quorum loss: the cluster continues with the survivors under a
/// new `cluster_id`. All other nodes are removed, and their data directories with ids up to
/// `banned_through` are banned.
pub(super) fn force_recovery(
    edit: &mut CatalogEditor<'_>,
    survivors: &[NodeId],
    banned_through: u64,
    cluster_id: String,
) -> Result<(), Refusal> {
    let survivors: BTreeSet<NodeId> = survivors.iter().copied().collect();
    if !(1..=SURVIVORS_MAX).contains(&survivors.len()) {
        return Err(Refusal::Malformed("one or two survivors"));
    }

    let members = edit.catalog.nodes.keys().copied();
    let lost_nodes: Vec<NodeId> = members.filter(|node| !survivors.contains(node)).collect();
    if lost_nodes.is_empty() {
        return Ok(());
    }
    for node in lost_nodes {
        remove_node(edit, node, banned_through);
    }

    let replicated_queues: Vec<_> = edit
        .catalog
        .all_queues()
        .filter(|queue| !queue.is_transient())
        .cloned()
        .collect();
    for queue in replicated_queues {
        restrict_to_survivors(edit, &queue, &survivors)?;
    }

    edit.catalog.cluster_id = cluster_id;
    Ok(())
}

/// Reduces a queue's replicas to those on the survivors of the cluster's forced recovery. If they
/// are certain to be a quorum, this starts an ordinary move. Otherwise the queue gets a forced
/// recovery of its own, or is marked as lost if no replica has survived.
fn restrict_to_survivors(
    edit: &mut CatalogEditor<'_>,
    queue: &Queue,
    survivors: &BTreeSet<NodeId>,
) -> Result<(), Refusal> {
    let mut replicas = queue.replicas().to_vec();
    replicas.retain(|node| survivors.contains(node));
    if replicas.len() == queue.replicas().len() {
        return Ok(());
    }

    if replicas.is_empty() {
        mark_queue_lost(edit, queue);
        Ok(())
    } else if queue.is_guaranteed_quorum(replicas.len()) {
        let target = MoveTarget {
            preferred_leader: edit.catalog.choose_leader_among(queue, &replicas),
            replicas,
            constraints: queue.placement_constraints().clone(),
        };
        moves::start_move(edit, queue.group, target)
    } else {
        force_queue_recovery(edit, queue.group, &replicas, queue.recovery_epoch())
    }
}

/// Marks a queue as lost: no node starts a replica of it, even if a node rejoins under its old
/// name. A deleted queue that only stayed to forward its dead-lettered messages is removed instead.
fn mark_queue_lost(edit: &mut CatalogEditor<'_>, queue: &Queue) {
    if queue.is_ended() {
        edit.discard_queue(queue.group);
        return;
    }

    let placement = Placement::Replicated {
        replicas: queue.replicas().to_vec(),
        leader: NodeId::NONE,
        wanted: Vec::new(),
        placement_epoch: edit.command_id,
        founders: Vec::new(),
        recovery_epoch: edit.command_id,
        wish: queue.placement_constraints().clone(),
    };
    edit.set_placement(queue.group, placement);
}

/// Applies a forced recovery of one queue from its surviving replicas, which are in the recovery
/// epoch `known_epoch`. Does nothing if the queue does not exist.
pub(super) fn force_queue_recovery(
    edit: &mut CatalogEditor<'_>,
    group: GroupId,
    survivors: &[NodeId],
    known_epoch: u64,
) -> Result<(), Refusal> {
    let Some(queue) = edit.catalog.queue_by_group(group).cloned() else {
        return Ok(());
    };

    let distinct: BTreeSet<NodeId> = survivors.iter().copied().collect();
    let has_valid_size = (1..=SURVIVORS_MAX).contains(&survivors.len());
    let has_duplicates = distinct.len() < survivors.len();
    let are_replicas = survivors.iter().all(|node| queue.replicas().contains(node));
    if !has_valid_size || has_duplicates || !are_replicas {
        return Err(Refusal::Malformed("one or two of the queue's replicas"));
    }
    if known_epoch != queue.recovery_epoch() {
        return Err(Refusal::AbandonedReplica(queue.resource()));
    }

    let placement = Placement::Replicated {
        replicas: survivors.to_vec(),
        leader: edit.catalog.choose_leader_among(&queue, survivors),
        wanted: Vec::new(),
        placement_epoch: edit.command_id,
        founders: survivors.to_vec(),
        recovery_epoch: edit.command_id,
        wish: queue.placement_constraints().clone(),
    };
    edit.set_placement(group, placement);
    Ok(())
}
