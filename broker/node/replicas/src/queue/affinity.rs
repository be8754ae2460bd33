//! Finds the node that all of a busy queue's clients are on, so that its leader can move there.
//! That saves every command and every delivery a hop, which is most of a worker's wait for its next
//! message.

use warren_cluster::NodeId;

/// The conditions under which a queue's leader moves to the node of its clients.
#[derive(Clone, Copy, Debug)]
pub struct LeaderAffinity {
    /// How long one node must have been the only one that sends to the queue.
    pub observation_period_ms: u64,
    /// The fewest batches that the node must have sent in that period. For a queue with less
    /// traffic, the saved network hops are not worth an election.
    pub batch_count_min: u64,
}

impl Default for LeaderAffinity {
    fn default() -> Self {
        Self {
            observation_period_ms: 30_000,
            batch_count_min: 30_000,
        }
    }
}

/// Counts the consecutive batches that a queue gets from a single node. The count starts again with
/// a batch from another node, or after [`LeaderAffinity::observation_period_ms`].
#[derive(Default)]
pub(super) struct SingleNodeStreak {
    node: NodeId,
    started_at_ms: u64,
    batch_count: u64,
}

impl SingleNodeStreak {
    /// Counts a batch, or a stream reader's credit, from `node`. Returns whether that node should
    /// lead now, because it alone has kept the queue busy for a whole period.
    pub(super) fn record_batch(
        &mut self,
        node: NodeId,
        affinity: LeaderAffinity,
        now_ms: u64,
    ) -> bool {
        self.batch_count += 1;
        let is_same_node = node == self.node;
        let is_period_over = now_ms.abs_diff(self.started_at_ms) >= affinity.observation_period_ms;
        if is_same_node && !is_period_over {
            return false;
        }

        let should_lead = is_same_node && self.batch_count >= affinity.batch_count_min;
        *self = Self {
            node,
            started_at_ms: now_ms,
            batch_count: 0,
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
            let mut streak = SingleNodeStreak::default();
            let affinity = LeaderAffinity {
                observation_period_ms: 100,
                batch_count_min: 50,
            };
            (0..250)
                .step_by(step_ms)
                .filter(|now_ms| streak.record_batch(node_at(*now_ms), affinity, *now_ms))
                .collect::<Vec<_>>()
        };
        assert_eq!(moves(1, |_| NodeId(2)), [100, 200]);
        assert_eq!(moves(3, |_| NodeId(2)), [0; 0]);
        assert_eq!(
            moves(1, |now_ms| if now_ms == 90 { NodeId(1) } else { NodeId(2) }),
            [191]
        );
        assert_eq!(moves(1, |now_ms| NodeId(1 + now_ms / 100)), [0; 0]);
    }
}
