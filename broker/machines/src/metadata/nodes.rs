//! Cluster membership: joining, forgetting nodes, forced recovery, and raising the format version.
//!
//! ```text
//!              JoinNode                NodeUp                        NodeForgotten
//!   (nobody) ───────────▶ known, down ────────▶ a member, up or down ─────────────▶ forgotten
//!       ▲                                                                              │
//!       └────────────── JoinNode with another data directory ──────────────────────────┘
//! ```
//!
//! To *forget* a node is to remove it from the cluster for good. Nodes of the same name are told
//! apart by the id of their data directory, which is the number of the first incarnation (process
//! lifetime) that used it. Forgetting a node bans that directory permanently, even after another
//! node has joined under the same name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use warren_proto::{GroupId, NodeId};

use super::catalog::Catalog;
use super::change::Change;
use super::edit::Edit;
use super::effect::Effect;
use super::incarnations;
use super::moves::{self, MoveTarget};
use super::objects::{Forgotten, Node, NodeIncarnation, Placement, Queue};
use super::refusal::Refusal;

/// The maximum number of survivors in a forced recovery. With two, the one with the more recent log
/// wins the election.
pub const SURVIVORS_MAX: usize = 2;

/// Adds a node to the cluster, or lets a member rejoin. Idempotent.
pub(super) fn join(
    edit: &mut Edit<'_>,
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
        since: edit.id,
        name,
        address,
        zone: String::new(),
        awaits_share: true,
        draining: false,
        data_dir_id,
        first_group: edit.id,
        joined: edit.id,
        // The node announces its format version only once it runs. Until then assume the agreed
        // version, which every node must support.
        version: edit.catalog.version(),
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
    if node == 0 || name.is_empty() || address.is_empty() {
        return Err(Refusal::Malformed("a node without a name or an address"));
    }
    if catalog.is_forgotten(node, data_dir_id) {
        return Err(Refusal::NodeForgotten(name.to_owned()));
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
pub(super) fn raise_version(edit: &mut Edit<'_>, version: u16) -> Result<(), Refusal> {
    if version <= edit.catalog.version() {
        return Ok(());
    }
    let nodes_behind = edit.catalog.nodes_behind(version);
    if !nodes_behind.is_empty() {
        return Err(Refusal::NodesBehind {
            version,
            nodes: nodes_behind.join(", "),
        });
    }

    edit.catalog.version = version;
    edit.reconfigure_queues();
    Ok(())
}

/// Removes forgotten nodes from a proposed placement, because a replica would never start there. If
/// no node remains, the change will be refused.
pub(super) fn omit_forgotten(catalog: &Catalog, change: &mut Change) {
    let Some((replicas, leader)) = proposed_replicas(change) else {
        return;
    };
    replicas.retain(|node| !catalog.is_gone(*node));
    if catalog.is_gone(*leader) {
        *leader = replicas.first().copied().unwrap_or(0);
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
pub(super) fn check_forget(catalog: &Catalog, node: NodeId) -> Result<(), Refusal> {
    let member = catalog.node(node);
    if let Some(member) = member
        && member.live
    {
        return Err(Refusal::NodeRuns(member.name.clone()));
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

/// Removes a node, and bans its data directories with ids up to `until` or its last incarnation,
/// whichever is greater.
pub(super) fn forget(edit: &mut Edit<'_>, node: NodeId, until: u64) {
    let Some(member) = edit.catalog.node(node).cloned() else {
        return;
    };

    let every_incarnation = NodeIncarnation {
        node,
        incarnation: u64::MAX,
    };
    incarnations::mark_down(edit, every_incarnation);
    edit.catalog.nodes.remove(&node);
    edit.catalog.requests.forget(node);
    lift_exclusions(edit, node);

    let earlier_ban = edit
        .catalog
        .forgotten
        .get(&node)
        .map_or(0, |earlier| earlier.until);
    let forgotten = Forgotten {
        name: member.name.clone(),
        until: until
            .max(member.process.incarnation)
            .max(member.data_dir_id)
            .max(earlier_ban),
        at: edit.id,
    };
    edit.catalog.forgotten.insert(node, Arc::new(forgotten));
    edit.effects.push(Effect::NodesChanged);
}

/// Takes a node that was removed from the cluster off every queue's list of excluded nodes. A node
/// that later joins under the same name is a different node, which no operator has excluded.
fn lift_exclusions(edit: &mut Edit<'_>, node: NodeId) {
    let queues: Vec<_> = edit
        .catalog
        .all_queues()
        .filter(|queue| queue.wish().excluded.contains(&node))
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
/// new `cluster_id`. All other nodes are forgotten, and their data directories banned up to
/// `until`.
pub(super) fn force_recovery(
    edit: &mut Edit<'_>,
    survivors: &[NodeId],
    until: u64,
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
        forget(edit, node, until);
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
    edit: &mut Edit<'_>,
    queue: &Queue,
    survivors: &BTreeSet<NodeId>,
) -> Result<(), Refusal> {
    let mut replicas = queue.replicas().to_vec();
    replicas.retain(|node| survivors.contains(node));
    if replicas.len() == queue.replicas().len() {
        return Ok(());
    }

    if replicas.is_empty() {
        mark_lost(edit, queue);
        Ok(())
    } else if queue.is_sure_quorum(replicas.len()) {
        let target = MoveTarget {
            leader: edit.catalog.leader_among(queue, &replicas),
            replicas,
            wish: queue.wish().clone(),
        };
        moves::start_move(edit, queue.group, target)
    } else {
        force_queue_recovery(edit, queue.group, &replicas, queue.recovery_epoch())
    }
}

/// Marks a queue as lost: no node starts a replica of it, even if a node rejoins under its old
/// name. A deleted queue that only stayed to forward its dead-lettered messages is removed instead.
fn mark_lost(edit: &mut Edit<'_>, queue: &Queue) {
    if queue.is_ended() {
        edit.remove_queue(queue.group);
        return;
    }

    let placement = Placement::Replicated {
        replicas: queue.replicas().to_vec(),
        leader: 0,
        wanted: Vec::new(),
        placement_epoch: edit.id,
        founders: Vec::new(),
        recovery_epoch: edit.id,
        wish: queue.wish().clone(),
    };
    edit.set_placement(queue.group, placement);
}

/// Applies a forced recovery of one queue from its surviving replicas, which are in the recovery
/// epoch `known_epoch`. Does nothing if the queue does not exist.
pub(super) fn force_queue_recovery(
    edit: &mut Edit<'_>,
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
        leader: edit.catalog.leader_among(&queue, survivors),
        wanted: Vec::new(),
        placement_epoch: edit.id,
        founders: survivors.to_vec(),
        recovery_epoch: edit.id,
        wish: queue.wish().clone(),
    };
    edit.set_placement(group, placement);
    Ok(())
}
