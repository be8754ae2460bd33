//! The keys and values of the catalog's placement indexes: each node's load, and the layouts by
//! which replicated queues are grouped.
//!
//! A *layout* is a queue's placement together with the settings that decide its placement. A
//! cluster has few distinct layouts, however many queues it has. So checking the redundancy of all
//! queues costs next to nothing.

use warren_proto::NodeId;

use super::objects::{PlacementConstraints, Queue};

/// How many replicas and preferred leaders are placed on a node, once all moves are done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeLoad {
    /// The number of queues that have this node among their target replicas.
    pub replica_count: usize,
    /// The number of queues that prefer this node as their leader.
    pub leader_count: usize,
}

/// Everything about a queue that decides where it is and where it should be. The reconciler treats
/// queues with equal layouts alike.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Layout {
    /// The target replicas, sorted.
    pub(super) target_replicas: Vec<NodeId>,
    /// The old and the new nodes of a move in progress, sorted.
    replicas_during_move: Option<Vec<NodeId>>,
    /// The preferred leader; 0: any.
    pub(super) preferred_leader: NodeId,
    constraints: PlacementConstraints,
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
            target_replicas: sorted_nodes(queue.target_replicas()),
            replicas_during_move: is_moving.then(|| sorted_nodes(queue.replicas())),
            preferred_leader: queue.preferred_leader(),
            constraints: queue.placement_constraints().clone(),
            is_pinned: queue.is_pinned(),
            group_size: queue.settings.group_size,
            target_group_size: queue.settings.target_group_size,
        })
    }
}

fn sorted_nodes(nodes: &[NodeId]) -> Vec<NodeId> {
    let mut nodes = nodes.to_vec();
    nodes.sort_unstable();
    nodes
}
