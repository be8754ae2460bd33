//! Moving queues' replicas, and draining nodes.
//!
//! ```text
//! PlaceQueue ─▶ replicas: old and new nodes, wanted: the new ones ─▶ the queue's leader changes its group's members
//!            QueueMoved ◀── members are the wanted nodes ◀────┘
//!                └─▶ replicas: the new nodes; the other nodes delete their replicas
//! ```
//!
//! Each change of the target replicas has a placement epoch, so that the completion of an earlier
//! move is not mistaken for that of a later one.
//!
//! A node *awaits its share* while the reconciler has yet to rebalance replicas and leaders onto
//! it. The *founders* of a Raft group are its initial voters.

use std::collections::BTreeSet;
use std::sync::Arc;

use warren_proto::{GroupId, NodeId};

use super::catalog::Catalog;
use super::edit::CatalogEditor;
use super::effect::Effect;
use super::objects::{Placement, PlacementConstraints};
use super::refusal::Refusal;

/// The hard limit for a group's size. It is more than any queue needs.
pub(super) const REPLICAS_MAX: usize = 32;

/// The placement that a queue is to have after a move.
pub(super) struct MoveTarget {
    pub(super) replicas: Vec<NodeId>,
    /// The preferred leader; 0: any.
    pub(super) preferred_leader: NodeId,
    pub(super) constraints: PlacementConstraints,
}

/// Sets a queue's target replicas and preferred leader. Does nothing if the queue does not exist or
/// is transient. Refuses a list of replicas that no group can have.
pub(super) fn start_move(
    edit: &mut CatalogEditor<'_>,
    group: GroupId,
    target: MoveTarget,
) -> Result<(), Refusal> {
    let target_set: BTreeSet<NodeId> = target.replicas.iter().copied().collect();
    let has_valid_size = (1..=REPLICAS_MAX).contains(&target.replicas.len());
    let has_duplicates = target_set.len() < target.replicas.len();
    if !has_valid_size || has_duplicates || target_set.contains(&NodeId(0)) {
        return Err(Refusal::Malformed(
            "a queue without replicas, or with one twice",
        ));
    }

    let Some(queue) = edit.catalog.queue_by_group(group).cloned() else {
        return Ok(());
    };
    if queue.is_transient() {
        return Ok(());
    }

    let old_target_set: BTreeSet<NodeId> = queue.target_replicas().iter().copied().collect();
    let is_new_target = target_set != old_target_set;
    let placement_epoch = if is_new_target {
        edit.command_id
    } else {
        queue.placement_epoch()
    };
    // Until the placement first changes, the group's initial members (`founders`) are the same as
    // `replicas`, and are not listed separately.
    let founders = if placement_epoch == 0 {
        Vec::new()
    } else {
        queue.initial_voters().to_vec()
    };

    let is_moving = is_new_target || queue.move_epoch().is_some();
    let (replicas, wanted) = if is_moving {
        (
            union_of_nodes(queue.replicas(), &target.replicas),
            target.replicas,
        )
    } else {
        (target.replicas, Vec::new())
    };

    let placement = Placement::Replicated {
        replicas,
        leader: target.preferred_leader,
        wanted,
        placement_epoch,
        founders,
        recovery_epoch: queue.recovery_epoch(),
        wish: target.constraints,
    };
    if placement != queue.placement {
        edit.set_placement(group, placement);
    }
    Ok(())
}

/// The nodes of `old`, followed by those of `new` that are not among them.
fn union_of_nodes(old: &[NodeId], new: &[NodeId]) -> Vec<NodeId> {
    let mut nodes = old.to_vec();
    nodes.extend(new.iter().filter(|node| !old.contains(node)));
    nodes
}

/// Starts a move that the reconciler planned when the queue's placement was `expected`. Does
/// nothing if the plan is out of date: the queue has another placement by now, or a target node was
/// removed from the cluster.
pub(super) fn start_planned_move(
    edit: &mut CatalogEditor<'_>,
    group: GroupId,
    target: MoveTarget,
    expected: &Placement,
) -> Result<(), Refusal> {
    let Some(queue) = edit.catalog.queue_by_group(group).cloned() else {
        return Ok(());
    };
    let has_forgotten_node = target
        .replicas
        .iter()
        .any(|node| edit.catalog.is_node_removed(*node));
    if queue.placement != *expected || has_forgotten_node {
        return Ok(());
    }

    flag_underloaded_nodes(edit.catalog, queue.target_replicas(), &target.replicas);
    start_move(edit, group, target)
}

/// Marks the nodes that a move from the replicas `old` to `new` leaves underloaded, so that the
/// reconciler later rebalances onto them. A node is marked if it loses its replica to a node that
/// already has at least as many replicas. The reconciler makes such moves away from a node that has
/// been down for long.
fn flag_underloaded_nodes(catalog: &mut Catalog, old: &[NodeId], new: &[NodeId]) {
    let receivers = new.iter().filter(|node| !old.contains(node));
    let Some(highest_load) = receivers
        .map(|node| catalog.node_load(*node).replica_count)
        .max()
    else {
        return;
    };

    for giver in old.iter().filter(|node| !new.contains(node)) {
        if catalog.node_load(*giver).replica_count <= highest_load
            && let Some(node) = catalog.nodes.get_mut(giver)
        {
            Arc::make_mut(node).awaits_share = true;
        }
    }
}

/// Completes a queue's move: only its target replicas remain. A report for an earlier placement
/// epoch is ignored.
pub(super) fn complete_move(edit: &mut CatalogEditor<'_>, group: GroupId, placement_epoch: u64) {
    let Some(queue) = edit.catalog.queue_by_group(group) else {
        return;
    };
    if queue.move_epoch() != Some(placement_epoch) {
        return;
    }

    let mut placement = queue.placement.clone();
    if let Placement::Replicated {
        replicas, wanted, ..
    } = &mut placement
    {
        assert!(!wanted.is_empty(), "a move in progress has target replicas");
        *replicas = std::mem::take(wanted);
    }
    edit.set_placement(group, placement);
}

/// Records that the reconciler has finished rebalancing replicas and leaders onto a node.
pub(super) fn record_node_rebalanced(edit: &mut CatalogEditor<'_>, node: NodeId) {
    if let Some(member) = edit.catalog.nodes.get_mut(&node) {
        Arc::make_mut(member).awaits_share = false;
    }
}

/// Sets whether a node is draining, which moves leaders and clients off it.
pub(super) fn set_draining(
    edit: &mut CatalogEditor<'_>,
    node: NodeId,
    draining: bool,
) -> Result<(), Refusal> {
    let Some(member) = edit.catalog.nodes.get_mut(&node) else {
        return Err(Refusal::Malformed("not a node of the cluster"));
    };
    if member.draining != draining {
        Arc::make_mut(member).draining = draining;
        edit.effects.push(Effect::NodeDrainingChanged(node));
    }
    Ok(())
}
