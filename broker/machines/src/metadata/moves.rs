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

use std::sync::Arc;

use warren_proto::{GroupId, NodeId};

use super::Effect;
use super::edit::Edit;
use super::objects::{Node, Placement, Wish};
use super::refusal::Refusal;
use super::view::Catalog;

/// The hard limit for a group's size. It is more than any queue needs.
pub(super) const REPLICAS_MAX: usize = 32;

/// Sets a queue's target replicas and preferred leader. Does nothing if the queue does not exist or
/// is transient.
pub(super) fn place_queue(
    mut edit: Edit<'_>,
    group: GroupId,
    wanted: Vec<NodeId>,
    leader: NodeId,
    wish: Wish,
) -> Result<(), Refusal> {
    let distinct: std::collections::BTreeSet<NodeId> = wanted.iter().copied().collect();
    if wanted.is_empty()
        || wanted.len() > REPLICAS_MAX
        || distinct.len() < wanted.len()
        || distinct.contains(&0)
    {
        return Err(Refusal::Malformed(
            "a queue without replicas, or with one twice",
        ));
    }
    let Some(known) = edit.catalog.queue_by_group(group).cloned() else {
        return Ok(());
    };
    let Placement::Replicated {
        replicas,
        placement_epoch,
        recovery_epoch,
        ..
    } = &known.placement
    else {
        return Ok(());
    };
    let recovery_epoch = *recovery_epoch;
    let is_new = known
        .wanted()
        .iter()
        .copied()
        .collect::<std::collections::BTreeSet<_>>()
        != distinct;
    let mut all = replicas.clone();
    all.extend(wanted.iter().filter(|node| !replicas.contains(node)));
    let placement_epoch = if is_new { edit.id } else { *placement_epoch };
    let founders = if placement_epoch == 0 {
        Vec::new()
    } else {
        known.founders().to_vec()
    };
    let (replicas, wanted) = if is_new || known.moves().is_some() {
        (all, wanted)
    } else {
        (wanted, Vec::new())
    };
    let placement = Placement::Replicated {
        replicas,
        leader,
        wanted,
        placement_epoch,
        founders,
        recovery_epoch,
        wish,
    };
    if placement != known.placement {
        edit.place_queue(group, placement);
    }
    Ok(())
}

/// Lets a node await its share if the reconciler moves one of its replicas to a node that has at
/// least as many, as it does for a node that is down for long.
pub(super) fn note_lost_shares(catalog: &mut Catalog, group: GroupId, wanted: &[NodeId]) {
    let before = catalog
        .queue_by_group(group)
        .map(|queue| queue.wanted().to_vec())
        .unwrap_or_default();
    let most = wanted
        .iter()
        .filter(|node| !before.contains(node))
        .map(|node| catalog.load(*node).replicas)
        .max();
    for node in before.into_iter().filter(|node| !wanted.contains(node)) {
        if most >= Some(catalog.load(node).replicas) {
            catalog
                .nodes
                .get_mut(&node)
                .into_iter()
                .for_each(|known| Arc::make_mut(known).awaits_share = true);
        }
    }
}

/// Completes a queue's move: only its target replicas remain. A report for an earlier placement
/// epoch is ignored.
pub(super) fn queue_moved(mut edit: Edit<'_>, group: GroupId, of_epoch: u64) {
    let Some(known) = edit.catalog.queue_by_group(group).cloned() else {
        return;
    };
    let mut placement = known.placement.clone();
    if let Placement::Replicated {
        replicas, wanted, ..
    } = &mut placement
        && known.moves() == Some(of_epoch)
    {
        *replicas = std::mem::take(wanted);
        edit.place_queue(group, placement);
    }
}

/// Sets whether a node is draining, which moves leaders and clients off it.
pub(super) fn drain_node(edit: Edit<'_>, node: NodeId, draining: bool) -> Result<(), Refusal> {
    let known = edit.catalog.nodes.get(&node).cloned();
    let known = known.ok_or(Refusal::Malformed("not a node of the cluster"))?;
    if known.draining != draining {
        let changed = Node {
            draining,
            ..Node::clone(&known)
        };
        edit.catalog.nodes.insert(node, Arc::new(changed));
        edit.out.push(Effect::NodeDrains(node));
    }
    Ok(())
}
