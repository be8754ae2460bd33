//! The keys and values of the catalog's placement indexes: each node's load, and the layouts by
//! which replicated queues are grouped.
//!
//! A *layout* is a queue's placement together with the settings that decide its placement. A
//! cluster has few distinct layouts, however many queues it has. So checking the redundancy of all
//! queues costs next to nothing.

use warren_proto::NodeId;

use super::objects::{Queue, Wish};

/// A node's share of the replicated queues, once all moves are done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// The number of queues that have this node among their target replicas.
    pub replicas: usize,
    /// The number of queues that prefer this node as their leader.
    pub leaders: usize,
}

/// Everything about a queue that decides where it is and where it should be. The reconciler treats
/// queues with equal layouts alike.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Layout {
    /// The target replicas, sorted.
    pub(super) wanted: Vec<NodeId>,
    /// The old and the new nodes of a move in progress, sorted.
    moving: Option<Vec<NodeId>>,
    /// The preferred leader; 0: any.
    pub(super) leader: NodeId,
    wish: Wish,
    is_pinned: bool,
    group_size: Option<u32>,
    target_group_size: Option<u32>,
}

impl Layout {
    /// The queue's layout; `None` for a transient or lost queue, which has no replicas.
    pub(super) fn of(queue: &Queue) -> Option<Self> {
        if queue.is_transient() || queue.is_lost() {
            return None;
        }

        let is_moving = queue.move_epoch().is_some();
        Some(Self {
            wanted: sorted(queue.wanted()),
            moving: is_moving.then(|| sorted(queue.replicas())),
            leader: queue.preferred_leader(),
            wish: queue.wish().clone(),
            is_pinned: queue.is_pinned(),
            group_size: queue.settings.group_size,
            target_group_size: queue.settings.target_group_size,
        })
    }
}

fn sorted(nodes: &[NodeId]) -> Vec<NodeId> {
    let mut nodes = nodes.to_vec();
    nodes.sort_unstable();
    nodes
}
