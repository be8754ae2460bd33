//! The catalog's indexes of where the replicated queues are: each node's load, and the queues by
//! their layout.
//!
//! A cluster has few layouts, however many queues it has. So questions about redundancy cost next
//! to nothing.

use std::sync::Arc;

use warren_proto::{GroupId, NodeId};

use super::objects::{Queue, Wish};
use super::view::Catalog;

/// A node's share of the replicated queues, once all moves are done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    pub replicas: usize,
    /// The number of queues that prefer this node as their leader.
    pub leaders: usize,
}

/// All that decides where a queue is and should be. The lists of nodes are sorted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Layout {
    wanted: Vec<NodeId>,
    /// The old and the new nodes of a move in progress.
    moving: Option<Vec<NodeId>>,
    leader: NodeId,
    wish: Wish,
    is_pinned: bool,
    sizes: [Option<u32>; 2],
}

impl Layout {
    /// `None` for a queue without replicas.
    pub(super) fn of(queue: &Queue) -> Option<Self> {
        let sorted = |nodes: &[NodeId]| {
            let mut nodes = nodes.to_vec();
            nodes.sort_unstable();
            nodes
        };
        (!queue.is_transient() && !queue.is_lost()).then(|| Self {
            wanted: sorted(queue.wanted()),
            moving: queue.moves().map(|_| sorted(queue.replicas())),
            leader: queue.preferred_leader(),
            wish: queue.wish().clone(),
            is_pinned: queue.is_pinned(),
            sizes: [queue.settings.group_size, queue.settings.target_group_size],
        })
    }
}

impl Catalog {
    pub fn load(&self, node: NodeId) -> Load {
        self.load.get(&node).copied().unwrap_or_default()
    }

    /// For each set of replicated queues that differ in nothing that concerns their placement: its
    /// oldest queue, and how many it has. Hidden queues are included, lost ones are not.
    pub fn layouts(&self) -> impl Iterator<Item = (&Arc<Queue>, usize)> {
        self.layouts
            .values()
            .filter_map(|groups| Some((self.groups.get(groups.get_min()?)?, groups.len())))
    }

    /// Adds a queue to `groups` and the indexes, or replaces it there.
    pub(super) fn put_group(&mut self, queue: Arc<Queue>) {
        self.remove_group(queue.group);
        if let Some(layout) = Layout::of(&queue) {
            self.add_load(&layout.wanted, layout.leader);
            self.layouts.entry(layout).or_default().insert(queue.group);
        }
        self.streams += usize::from(queue.kind == super::Kind::Stream);
        self.groups.insert(queue.group, queue);
    }

    pub(super) fn remove_group(&mut self, group: GroupId) {
        let Some(queue) = self.groups.remove(&group) else {
            return;
        };
        self.streams -= usize::from(queue.kind == super::Kind::Stream);
        let Some(layout) = Layout::of(&queue) else {
            return;
        };
        layout
            .wanted
            .iter()
            .for_each(|node| self.load[node].replicas -= 1);
        self.load[&layout.leader].leaders -= 1;
        for node in layout.wanted.iter().chain([&layout.leader]) {
            if self.load(*node) == Load::default() {
                self.load.remove(node);
            }
        }
        self.layouts[&layout].remove(&group);
        if self.layouts[&layout].is_empty() {
            self.layouts.remove(&layout);
        }
    }

    pub(super) fn add_load(&mut self, replicas: &[NodeId], leader: NodeId) {
        replicas
            .iter()
            .for_each(|node| self.load.entry(*node).or_default().replicas += 1);
        self.load.entry(leader).or_default().leaders += 1;
    }
}
