//! Tracks which nodes are unreachable, and since when. After a timeout the queue requeues the
//! messages of their sessions.
//!
//! Every replica does this, so that a new leader knows how long a node has been unreachable
//! already. Has no clock: the replica passes the time in.

use std::collections::BTreeMap;

use warren_cluster::NodeId;

#[derive(Clone, Copy, Debug)]
struct UnreachableNode {
    since_ms: u64,
    /// Whether this leader has told the queue's state machine that the node is unreachable.
    is_reported: bool,
}

/// The nodes that are unreachable, and since when.
#[derive(Debug, Default)]
pub(super) struct UnreachableNodes {
    nodes: BTreeMap<NodeId, UnreachableNode>,
}

impl UnreachableNodes {
    /// Records that a node has become unreachable.
    pub(super) fn insert(&mut self, node: NodeId, now_ms: u64) {
        let unreachable = UnreachableNode {
            since_ms: now_ms,
            is_reported: false,
        };
        self.nodes.entry(node).or_insert(unreachable);
    }

    /// Records that a node is reachable again.
    pub(super) fn remove(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// Starts all timeouts again. The time in which this replica had no majority says nothing about
    /// the other nodes.
    pub(super) fn restart_timeouts(&mut self, now_ms: u64) {
        for unreachable in self.nodes.values_mut() {
            unreachable.since_ms = now_ms;
        }
    }

    /// Must be called when this replica becomes the leader. Makes it report all unreachable nodes
    /// to the state machine again, because the previous leader's reports may not have been
    /// committed.
    pub(super) fn on_became_leader(&mut self) {
        for unreachable in self.nodes.values_mut() {
            unreachable.is_reported = false;
        }
    }

    /// Treats the nodes for which `needs_no_report` returns true as reported, so that no timer runs
    /// for them.
    pub(super) fn mark_as_reported(&mut self, needs_no_report: impl Fn(NodeId) -> bool) {
        for (node, unreachable) in &mut self.nodes {
            if needs_no_report(*node) {
                unreachable.is_reported = true;
            }
        }
    }

    /// When [`UnreachableNodes::take_timed_out`] next returns a node.
    pub(super) fn next_deadline_ms(&self, timeout_ms: u64) -> Option<u64> {
        let unreported = self
            .nodes
            .values()
            .filter(|unreachable| !unreachable.is_reported);
        unreported
            .map(|unreachable| unreachable.since_ms.saturating_add(timeout_ms))
            .min()
    }

    /// The nodes that have been unreachable for at least `timeout_ms`. Returns each of them once.
    pub(super) fn take_timed_out(&mut self, timeout_ms: u64, now_ms: u64) -> Vec<NodeId> {
        let mut timed_out = Vec::new();
        for (node, unreachable) in &mut self.nodes {
            let has_timed_out = unreachable.since_ms.saturating_add(timeout_ms) <= now_ms;
            if has_timed_out && !unreachable.is_reported {
                unreachable.is_reported = true;
                timed_out.push(*node);
            }
        }
        timed_out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_reported_once_each_time_it_is_unreachable() {
        let mut nodes = UnreachableNodes::default();
        assert_eq!(nodes.next_deadline_ms(500), None);
        nodes.insert(NodeId(2), 1_000);
        // A repeated report does not restart the timeout.
        nodes.insert(NodeId(2), 1_400);
        nodes.insert(NodeId(3), 1_200);
        assert_eq!(nodes.next_deadline_ms(500), Some(1_500));
        assert!(nodes.take_timed_out(500, 1_499).is_empty());
        assert_eq!(nodes.take_timed_out(500, 1_500), [NodeId(2)]);
        assert_eq!(nodes.next_deadline_ms(500), Some(1_700));
        nodes.remove(NodeId(3));
        assert_eq!(nodes.next_deadline_ms(500), None);
        assert!(nodes.take_timed_out(500, 9_000).is_empty());
        nodes.remove(NodeId(2));
        nodes.insert(NodeId(2), 9_000);
        assert_eq!(nodes.take_timed_out(500, 9_500), [NodeId(2)]);
    }

    #[test]
    fn a_new_leader_reports_the_nodes_again() {
        let mut nodes = UnreachableNodes::default();
        nodes.insert(NodeId(2), 1_000);
        assert_eq!(nodes.take_timed_out(0, 1_000), [NodeId(2)]);
        nodes.on_became_leader();
        assert_eq!(nodes.next_deadline_ms(u64::MAX), Some(u64::MAX));
        assert_eq!(nodes.take_timed_out(100, 1_100), [NodeId(2)]);
    }
}
