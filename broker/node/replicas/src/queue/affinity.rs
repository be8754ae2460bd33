//! Finds the node that all of a busy queue's clients are on, so that its leader can move there.
//! That saves every command and every delivery a hop, which is most of a worker's wait for its next
//! message.

use warren_cluster::NodeId;

/// The conditions under which a queue's leader moves to the node of its clients.
#[derive(Clone, Copy, Debug)]
pub struct Affinity {
    /// How long one node must have been the only one that sends to the queue.
    pub period_ms: u64,
    /// The fewest batches that the node must have sent in that period. A quieter queue is not worth
    /// an election.
    pub batches_min: u64,
}

impl Default for Affinity {
    fn default() -> Self {
        Self {
            period_ms: 30_000,
            batches_min: 30_000,
        }
    }
}

/// Counts the consecutive batches that a queue gets from a single node. The count starts again with
/// a batch from another node, or after [`Affinity::period_ms`].
#[derive(Default)]
pub(super) struct Streak {
    node: NodeId,
    since_ms: u64,
    batches: u64,
}

impl Streak {
    /// Counts a batch, or a stream reader's credit, from `node`. Returns whether that node should
    /// lead now, because it alone has kept the queue busy for a whole period.
    pub(super) fn count(&mut self, node: NodeId, affinity: Affinity, now_ms: u64) -> bool {
        self.batches += 1;
        let is_same_node = node == self.node;
        let is_period_over = now_ms.abs_diff(self.since_ms) >= affinity.period_ms;
        if is_same_node && !is_period_over {
            return false;
        }

        let should_lead = is_same_node && self.batches >= affinity.batches_min;
        *self = Self {
            node,
            since_ms: now_ms,
            batches: 0,
        };
        should_lead
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_busy_period_without_other_nodes_counts() {
        let moves = |step_ms: usize, node_at: fn(u64) -> NodeId| {
            let mut streak = Streak::default();
            let affinity = Affinity {
                period_ms: 100,
                batches_min: 50,
            };
            (0..250)
                .step_by(step_ms)
                .filter(|now_ms| streak.count(node_at(*now_ms), affinity, *now_ms))
                .collect::<Vec<_>>()
        };
        assert_eq!(moves(1, |_| 2), [100, 200]);
        assert_eq!(moves(3, |_| 2), [0; 0]);
        assert_eq!(moves(1, |now_ms| if now_ms == 90 { 1 } else { 2 }), [191]);
        assert_eq!(moves(1, |now_ms| 1 + now_ms / 100), [0; 0]);
    }
}
