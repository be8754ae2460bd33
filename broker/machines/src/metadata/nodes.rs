//! Cluster membership: joining, forgetting nodes, and forced recovery.
//!
//! ```text
//!              JoinNode                NodeUp                        NodeForgotten
//!   (nobody) ───────────▶ known, down ────────▶ a member, up or down ─────────────▶ forgotten
//!       ▲                                                                              │
//!       └────────────── JoinNode with another data directory ──────────────────────────┘
//! ```
//!
//! Nodes of the same name are told apart by the id of their data directory, which is the first
//! incarnation that used it. Forgetting a node bans that directory permanently, even after another
//! node has joined under the same name.

use std::collections::BTreeSet;
use std::sync::Arc;

use warren_proto::{GroupId, NodeId};

use super::apply::node_down;
use super::change::{Change, DeclareExchange, DeclareQueue};
use super::edit::Edit;
use super::objects::{Forgotten, Node, NodeIncarnation, Placement, Queue};
use super::refusal::Refusal;
use super::view::Catalog;
use super::{Effect, moves};

/// The maximum number of survivors in a forced recovery. With two, the one with the more recent log
/// wins the election.
pub const SURVIVORS_MAX: usize = 2;

/// The lowest bit of an epoch's forced recovery count. Ordinary membership changes use the bits
/// below it.
const COUNT_BIT: u32 = 56;

/// The epoch of the metadata group's forced recovery number `count`.
pub fn nth_recovery_epoch(count: u64) -> u64 {
    count << COUNT_BIT
}

/// The number of forced recoveries in the cluster id's history. An id is `ID` at first, then
/// `ID.COUNT.SURVIVORS`.
fn recovery_count(cluster_id: &str) -> u64 {
    let count = cluster_id
        .split('.')
        .nth(1)
        .and_then(|count| count.parse().ok());
    count.unwrap_or(0)
}

/// The epoch of the latest forced recovery in the cluster id's history; 0: there was none.
pub fn recovery_epoch_of(cluster_id: &str) -> u64 {
    nth_recovery_epoch(recovery_count(cluster_id))
}

/// The cluster id and the epoch after a forced recovery. Every survivor computes the same id, and a
/// different set of survivors gets a different one.
pub fn recovered_cluster_id(cluster_id: &str, survivors: u64) -> (String, u64) {
    let first = cluster_id.split('.').next().unwrap_or_default();
    let count = recovery_count(cluster_id) + 1;
    (
        format!("{first}.{count}.{survivors:016x}"),
        nth_recovery_epoch(count),
    )
}

/// Adds a node to the cluster, or lets a known node rejoin. Idempotent.
pub(super) fn join(
    edit: Edit<'_>,
    node: NodeId,
    name: String,
    address: String,
    data_dir_id: u64,
) -> Result<(), Refusal> {
    if node == 0 || name.is_empty() || address.is_empty() {
        return Err(Refusal::Malformed("a node without a name or an address"));
    }
    if edit.catalog.is_forgotten(node, data_dir_id) {
        return Err(Refusal::NodeForgotten(name));
    }
    let others = || edit.catalog.nodes.iter().filter(|(id, _)| **id != node);
    if others().any(|(_, other)| other.name == name) {
        return Err(Refusal::NodeExists(name));
    }
    if let Some((_, other)) = others().find(|(_, other)| other.address == address) {
        return Err(Refusal::AddressInUse(address, other.name.clone()));
    }
    if let Some(known) = edit.catalog.nodes.get(&node) {
        if known.name != name {
            return Err(Refusal::NodeExists(name));
        }
        // A known node rejoins, with or without its old data directory, and will catch up.
        if edit.catalog.is_rejoining(node, &name, data_dir_id) {
            if known.address != address {
                let moved = Node {
                    address,
                    ..Node::clone(known)
                };
                edit.catalog.nodes.insert(node, Arc::new(moved));
                edit.out.push(Effect::NodesChanged);
            }
            return Ok(());
        }
    }
    let joined = Node {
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
        advertised: Default::default(),
    };
    edit.catalog.nodes.insert(node, Arc::new(joined));
    edit.out.push(Effect::NodesChanged);
    Ok(())
}

/// Removes forgotten nodes from a proposed placement, because a replica would never start there. If
/// no node remains, the change will be refused.
pub(super) fn omit_forgotten(catalog: &Catalog, change: &mut Change) {
    let (replicas, leader) = match change {
        Change::DeclareQueue(DeclareQueue {
            placement: Placement::Replicated {
                replicas, leader, ..
            },
            ..
        })
        | Change::DeclareExchange(DeclareExchange {
            delays: Some(Placement::Replicated {
                replicas, leader, ..
            }),
            ..
        })
        | Change::AdoptQueue {
            declare:
                DeclareQueue {
                    placement:
                        Placement::Replicated {
                            replicas, leader, ..
                        },
                    ..
                },
            ..
        }
        | Change::DeclareStore {
            placement: Placement::Replicated {
                replicas, leader, ..
            },
            ..
        }
        | Change::PlaceQueue {
            replicas,
            leader,
            expected: None,
            ..
        } => (replicas, leader),
        _ => return,
    };
    replicas.retain(|node| !catalog.is_gone(*node));
    if catalog.is_gone(*leader) {
        *leader = replicas.first().copied().unwrap_or(0);
    }
}

/// Checks that `node` may be removed from the cluster for good.
pub(super) fn check_forget(catalog: &Catalog, node: NodeId) -> Result<(), Refusal> {
    if let Some(known) = catalog.nodes.get(&node).filter(|known| known.live) {
        return Err(Refusal::NodeRuns(known.name.clone()));
    }
    let mut queues = catalog
        .all_queues()
        .filter(|queue| queue.replicas().contains(&node));
    let Some(first) = queues.next() else {
        return Ok(());
    };
    let name = catalog.node(node).map(|known| known.name.clone());
    Err(Refusal::NodeInUse {
        node: name.unwrap_or_else(|| node.to_string()),
        queue: first.resource(),
        more: queues.count(),
    })
}

/// Removes a node and bans its data directories up to `until` or its last incarnation, whichever is
/// greater.
pub(super) fn forget(edit: &mut Edit<'_>, node: NodeId, until: u64) {
    let Some(known) = edit.catalog.nodes.get(&node).cloned() else {
        return;
    };
    let all = NodeIncarnation {
        node,
        incarnation: u64::MAX,
    };
    node_down(
        Edit {
            catalog: edit.catalog,
            out: edit.out,
            id: edit.id,
        },
        all,
    );
    edit.catalog.nodes.remove(&node);
    edit.catalog.requests.forget(node);
    // A node that joins under this name is another one, which nobody has excluded.
    let excluding = edit
        .catalog
        .all_queues()
        .filter(|queue| queue.wish().excluded.contains(&node));
    for queue in excluding.cloned().collect::<Vec<_>>() {
        let mut placement = queue.placement.clone();
        if let Placement::Replicated { wish, .. } = &mut placement {
            wish.excluded.retain(|other| *other != node);
        }
        edit.place_queue(queue.group, placement);
    }
    let earlier = edit
        .catalog
        .forgotten
        .get(&node)
        .map_or(0, |earlier| earlier.until);
    let forgotten = Forgotten {
        name: known.name.clone(),
        until: until
            .max(known.process.incarnation)
            .max(known.data_dir_id)
            .max(earlier),
        at: edit.id,
    };
    edit.catalog.forgotten.insert(node, Arc::new(forgotten));
    edit.out.push(Effect::NodesChanged);
}

/// Applies a forced recovery after quorum loss: the cluster continues with the survivors and
/// forgets all other nodes.
pub(super) fn force_recovery(
    mut edit: Edit<'_>,
    survivors: &[NodeId],
    until: u64,
    cluster_id: String,
) -> Result<(), Refusal> {
    let left: BTreeSet<NodeId> = survivors.iter().copied().collect();
    if left.is_empty() || left.len() > SURVIVORS_MAX {
        return Err(Refusal::Malformed("one or two survivors"));
    }
    let gone: Vec<NodeId> = edit
        .catalog
        .nodes
        .keys()
        .copied()
        .filter(|node| !left.contains(node))
        .collect();
    if gone.is_empty() {
        return Ok(());
    }
    for node in gone {
        forget(&mut edit, node, until);
    }
    let queues: Vec<_> = edit
        .catalog
        .all_queues()
        .filter(|queue| !queue.is_transient())
        .cloned()
        .collect();
    for queue in queues {
        let replicas = queue.replicas();
        let there: Vec<NodeId> = replicas
            .iter()
            .copied()
            .filter(|node| left.contains(node))
            .collect();
        if there.len() == replicas.len() {
            continue;
        }
        if there.is_empty() {
            lose_queue(&mut edit, &queue);
            continue;
        }
        if queue.is_sure_quorum(there.len()) {
            let leader = edit.catalog.leader_among(&queue, &there);
            let edit = Edit {
                catalog: edit.catalog,
                out: edit.out,
                id: edit.id,
            };
            moves::place_queue(edit, queue.group, there, leader, queue.wish().clone())?;
        } else {
            force_queue_recovery(&mut edit, queue.group, &there, queue.recovery_epoch())?;
        }
    }
    edit.catalog.cluster_id = cluster_id;
    Ok(())
}

/// Marks a queue as lost: no node starts a replica of it, even if a node rejoins under its old
/// name.
fn lose_queue(edit: &mut Edit<'_>, queue: &Queue) {
    if queue.is_ended() {
        return edit.remove_queue(queue.group);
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
    edit.place_queue(queue.group, placement);
}

/// Applies a forced recovery of one queue from its surviving replicas. Does nothing if the queue
/// does not exist.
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
    let are_there = survivors.iter().all(|node| queue.replicas().contains(node));
    if survivors.is_empty()
        || survivors.len() > SURVIVORS_MAX
        || distinct.len() < survivors.len()
        || !are_there
    {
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
    edit.place_queue(group, placement);
    Ok(())
}
