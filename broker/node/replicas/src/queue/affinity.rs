//! Finds the node that all of a busy queue's clients are on, so that its leader can move there.
//! That saves every command and every delivery a hop, which is most of a worker's wait for its next
//! message.

use warren_cluster::NodeId;

/// When a leader follows its clients.
#[derive(Clone, Copy, Debug)]
pub struct Affinity {
    /// For this long, no other node has sent anything.
    pub period_ms: u64,
    /// The fewest batches in that time. A quieter queue is not worth an election.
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

/// What the latest clients' node has sent, since another one has sent anything or the last period
/// has ended.
#[derive(Default)]
pub(super) struct Streak {
    node: NodeId,
    since_ms: u64,
    batches: u64,
}

impl Streak {
    /// Counts a batch or a stream's credit from `node`. Returns whether it ends a period after
    /// which that node should lead.
    pub(super) fn count(&mut self, node: NodeId, affinity: Affinity, now_ms: u64) -> bool {
        self.batches += 1;
        let is_over = now_ms.abs_diff(self.since_ms) >= affinity.period_ms;
        if node == self.node && !is_over {
            return false;
        }
        let ended = std::mem::replace(
            self,
            Self {
                node,
                since_ms: now_ms,
                batches: 0,
            },
        );
        node == ended.node && ended.batches >= affinity.batches_min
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
            Vec::from_iter(
                (0..250)
                    .step_by(step_ms)
                    .filter(|now_ms| streak.count(node_at(*now_ms), affinity, *now_ms)),
            )
        };
        assert_eq!(moves(1, |_| 2), [100, 200]);
        assert_eq!(moves(3, |_| 2), [0; 0]);
        assert_eq!(moves(1, |now_ms| if now_ms == 90 { 1 } else { 2 }), [191]);
        assert_eq!(moves(1, |now_ms| 1 + now_ms / 100), [0; 0]);
    }
}
