//! The leader's plan to bring a queue's Raft group to its decided placement: which membership
//! changes and leader transfers are still necessary, and when to try them.
//!
//! Has no clock and does no IO: the replica passes the time in and performs the next step.

use std::collections::BTreeMap;

use tokio::sync::oneshot::{self, error::TryRecvError};
use warren_cluster::NodeId;
use warren_machines::metadata::{Outcome, Queue};

use super::schedule::earliest;

/// After a node has come back, its queues wait this long before they transfer leadership to it.
const AUTOMATIC_TRANSFER_DELAY_MS: u64 = 2_000;
/// Leader transfers of many queues for the same reason are spread over this time.
const AUTOMATIC_TRANSFER_JITTER_MS: u64 = 3_000;
/// Leader transfers that an operator waits for are spread over this shorter time.
const REQUESTED_TRANSFER_JITTER_MS: u64 = 300;
/// How often to ask a node whether it has created its replica.
const REPLICA_QUERY_INTERVAL_MS: u64 = 200;
/// The shortest interval at which to check whether the metadata group has answered a read. Once the
/// read has taken longer than this, the interval is the time that it has taken so far.
const READ_POLL_INTERVAL_MS_MIN: u64 = 20;
/// The longest interval at which to check whether the metadata group has answered a read.
const READ_POLL_INTERVAL_MS_MAX: u64 = 1_000;
/// The preferred leader of a queue that has none.
const NO_PREFERRED_LEADER: NodeId = NodeId::NONE;
/// A leader transfer that did not succeed is tried again after this time.
const TRANSFER_RETRY_DELAY_MS: u64 = 5_000;
/// If leadership returns to a node within this time after the node transferred it away because of
/// clock skew, the node keeps it.
const LEADERSHIP_RETURN_WINDOW_MS: u64 = 60_000;

/// A voter of the group, as its leader sees it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Voter {
    pub(super) node: NodeId,
    /// Whether the node is reachable.
    pub(super) is_up: bool,
    /// Whether the replica has caught up, so that it could lead at once.
    pub(super) has_caught_up: bool,
    /// Whether the node should lead only if no other can: it is in maintenance mode, its clock is
    /// far off, or its disk is sick.
    pub(super) should_avoid_leading: bool,
}

/// Why a leader transfer may be necessary, which determines how soon it happens.
#[derive(Clone, Copy, Debug)]
pub(super) enum TransferReason {
    /// An operator has requested it.
    Requested,
    /// A node came back, or leadership has just changed.
    Automatic,
}

/// A linearizable read of the metadata, which a leader needs once in its term before it changes the
/// group's members.
///
/// The leader's node may lag behind the node of an earlier leader. With an outdated placement it
/// would add replicas again that the earlier leader has removed, and that their nodes are about to
/// delete.
#[derive(Debug, Default)]
enum MetadataRead {
    #[default]
    NotStarted,
    Pending {
        answer: oneshot::Receiver<Outcome>,
        started_at_ms: u64,
        /// When to check for the answer next.
        next_poll_at_ms: u64,
    },
    Done,
}

/// An attempt to transfer the queue's leadership away, because this node's clock is skewed.
#[derive(Clone, Copy, Debug)]
struct ClockSkewTransfer {
    term: u64,
    attempted_at_ms: u64,
}

/// The membership changes and leader transfers that a queue still needs to reach its placement.
#[derive(Debug, Default)]
pub(super) struct PlacementPlan {
    /// Whether the group's members may differ from the decided placement.
    needs_reconfiguration: bool,
    metadata_read: MetadataRead,
    /// When to check whether another replica should lead.
    transfer_check_at_ms: Option<u64>,
    /// Nodes that have created their replica, with the epoch of the placement decision that they
    /// know.
    created_replica_epochs: BTreeMap<NodeId, u64>,
    /// When to ask again the nodes that have not reported creating their replicas.
    next_replica_query_at_ms: Option<u64>,
    /// The last attempt to transfer leadership away because this node's clock is skewed.
    last_skew_transfer: Option<ClockSkewTransfer>,
}

impl PlacementPlan {
    /// Schedules a check of the group's members and of its leader. Must be called when they may
    /// have to change: after a leader change or a new placement decision, and when a node has come
    /// back. `avoids_leading` says whether this node should lead only if no other can.
    pub(super) fn schedule_check(
        &mut self,
        queue: &Queue,
        this_node: NodeId,
        avoids_leading: bool,
        reason: TransferReason,
        now_ms: u64,
    ) {
        self.needs_reconfiguration = true;
        let preferred = queue.preferred_leader();
        let prefers_other_node = preferred != NO_PREFERRED_LEADER && preferred != this_node;
        if !avoids_leading && !prefers_other_node {
            return;
        }

        // The delay is a hash of the group, so that not all queues elect a leader at the same time.
        let hash = queue.group.get().wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        let delay_ms = match reason {
            TransferReason::Requested => hash % REQUESTED_TRANSFER_JITTER_MS,
            TransferReason::Automatic if avoids_leading => hash % REQUESTED_TRANSFER_JITTER_MS,
            TransferReason::Automatic => {
                AUTOMATIC_TRANSFER_DELAY_MS + hash % AUTOMATIC_TRANSFER_JITTER_MS
            }
        };
        self.transfer_check_at_ms = earliest([self.transfer_check_at_ms, Some(now_ms + delay_ms)]);
    }

    /// Must be called when this replica becomes the leader.
    pub(super) fn on_became_leader(&mut self) {
        self.metadata_read = MetadataRead::NotStarted;
    }

    /// Whether this node has applied every placement decision that was made before this leader's
    /// term began. If that is not known yet, calls `start_read`, which must submit a change to the
    /// metadata. Calls it again if that change times out.
    pub(super) fn poll_metadata_read(
        &mut self,
        start_read: impl FnOnce() -> oneshot::Receiver<Outcome>,
        now_ms: u64,
    ) -> bool {
        match &mut self.metadata_read {
            MetadataRead::Done => return true,
            MetadataRead::NotStarted => {}
            MetadataRead::Pending {
                answer,
                started_at_ms,
                next_poll_at_ms,
            } => match answer.try_recv() {
                Ok(_) => {
                    self.metadata_read = MetadataRead::Done;
                    return true;
                }
                Err(TryRecvError::Empty) => {
                    if *next_poll_at_ms <= now_ms {
                        let waited_ms = now_ms.saturating_sub(*started_at_ms);
                        *next_poll_at_ms = now_ms
                            + waited_ms.clamp(READ_POLL_INTERVAL_MS_MIN, READ_POLL_INTERVAL_MS_MAX);
                    }
                    return false;
                }
                // The read has timed out, and is started again.
                Err(TryRecvError::Closed) => {}
            },
        }

        self.metadata_read = MetadataRead::Pending {
            answer: start_read(),
            started_at_ms: now_ms,
            next_poll_at_ms: now_ms + READ_POLL_INTERVAL_MS_MIN,
        };
        false
    }

    /// Records an attempt to transfer leadership away because this node's clock is skewed.
    pub(super) fn record_skew_transfer(&mut self, term: u64, now_ms: u64) {
        self.last_skew_transfer = Some(ClockSkewTransfer {
            term,
            attempted_at_ms: now_ms,
        });
    }

    /// Whether this node leads again soon after it transferred leadership away because of clock
    /// skew. Each node judges the clocks alone, so the others may not see this node as skewed, and
    /// would transfer leadership back every time.
    pub(super) fn has_leadership_returned(&self, term: u64, now_ms: u64) -> bool {
        let Some(transfer) = self.last_skew_transfer else {
            return false;
        };
        transfer.term != term && now_ms < transfer.attempted_at_ms + LEADERSHIP_RETURN_WINDOW_MS
    }

    /// Whether the group's members may have to change.
    pub(super) fn needs_reconfiguration(&self) -> bool {
        self.needs_reconfiguration
    }

    /// Must be called once the group's members match the decided placement.
    pub(super) fn finish_reconfiguration(&mut self) {
        self.needs_reconfiguration = false;
        self.next_replica_query_at_ms = None;
        self.created_replica_epochs.clear();
    }

    /// Cancels the timer for [`PlacementPlan::take_nodes_to_query`].
    pub(super) fn cancel_replica_queries(&mut self) {
        self.next_replica_query_at_ms = None;
    }

    /// Drops a pending read of the metadata, because the group's members need no change after all.
    pub(super) fn cancel_metadata_read(&mut self) {
        if let MetadataRead::Pending { .. } = self.metadata_read {
            self.metadata_read = MetadataRead::NotStarted;
        }
    }

    /// When to call [`PlacementPlan::choose_transfer_target`],
    /// [`PlacementPlan::take_nodes_to_query`] or [`PlacementPlan::poll_metadata_read`] next.
    pub(super) fn next_check_at_ms(&self) -> Option<u64> {
        let poll_ms = match self.metadata_read {
            MetadataRead::Pending {
                next_poll_at_ms, ..
            } => Some(next_poll_at_ms),
            MetadataRead::NotStarted | MetadataRead::Done => None,
        };
        earliest([
            self.transfer_check_at_ms,
            self.next_replica_query_at_ms,
            poll_ms,
        ])
    }

    /// Records that a node has created its replica and knows this placement decision.
    pub(super) fn record_replica_created(&mut self, node: NodeId, placement_epoch: u64) {
        self.created_replica_epochs.insert(node, placement_epoch);
    }

    /// The nodes whose replicas can be added to the group. They know the current placement
    /// decision; a node that only knows an earlier one might still remove its replica.
    pub(super) fn nodes_with_created_replica(&self, queue: &Queue) -> Vec<NodeId> {
        let wanted = queue.target_replicas().iter().copied();
        let is_current =
            |node: &NodeId| self.created_replica_epochs.get(node) == Some(&queue.placement_epoch());
        wanted.filter(is_current).collect()
    }

    /// The nodes to ask now whether they have created their replicas. Each is asked at most every
    /// [`REPLICA_QUERY_INTERVAL_MS`], and none for which `needs_no_query` returns true.
    pub(super) fn take_nodes_to_query(
        &mut self,
        queue: &Queue,
        needs_no_query: impl Fn(NodeId) -> bool,
        now_ms: u64,
    ) -> Vec<NodeId> {
        let created = self.nodes_with_created_replica(queue);
        let wanted = queue.target_replicas().iter().copied();
        let missing: Vec<NodeId> = wanted
            .filter(|node| !needs_no_query(*node) && !created.contains(node))
            .collect();
        if missing.is_empty() {
            self.next_replica_query_at_ms = None;
            return Vec::new();
        }
        if self
            .next_replica_query_at_ms
            .is_some_and(|ask_ms| ask_ms > now_ms)
        {
            return Vec::new();
        }
        self.next_replica_query_at_ms = Some(now_ms + REPLICA_QUERY_INTERVAL_MS);
        missing
    }

    /// The node to transfer leadership to, if a transfer is due. If this node `must_leave`, any
    /// other replica can take over; otherwise only the preferred leader can.
    pub(super) fn choose_transfer_target(
        &mut self,
        queue: &Queue,
        this_node: NodeId,
        must_leave: bool,
        voters: &[Voter],
        now_ms: u64,
    ) -> Option<NodeId> {
        if now_ms < self.transfer_check_at_ms? {
            return None;
        }

        let preferred = queue.preferred_leader();
        let may_take_over = |voter: &&Voter| {
            let is_fit = voter.node != this_node && voter.is_up && !voter.should_avoid_leading;
            is_fit && (must_leave || voter.node == preferred)
        };
        let mut candidates: Vec<&Voter> = voters.iter().filter(may_take_over).collect();
        if candidates.is_empty() {
            // An unreachable node needs no retry: its return triggers a check.
            self.transfer_check_at_ms = None;
            return None;
        }
        // Try again later, because a replica may lag behind or the transfer may fail.
        self.transfer_check_at_ms = Some(now_ms + TRANSFER_RETRY_DELAY_MS);

        // The first candidate depends on the queue, so that leadership is spread over the nodes.
        let first = queue.group.get() % candidates.len() as u64;
        candidates.rotate_left(first as usize);
        candidates.retain(|voter| voter.has_caught_up);
        if candidates.iter().any(|voter| voter.node == preferred) {
            return Some(preferred);
        }
        candidates.first().map(|voter| voter.node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_metadata_are_read_once_in_each_term_and_again_after_a_timeout() {
        let mut plan = PlacementPlan::default();
        let no_new_read = || panic!("no read is due");
        let (timed_out, first) = oneshot::channel();
        assert!(!plan.poll_metadata_read(|| first, 0));
        assert!(!plan.poll_metadata_read(no_new_read, READ_POLL_INTERVAL_MS_MIN));
        assert_eq!(plan.next_check_at_ms(), Some(2 * READ_POLL_INTERVAL_MS_MIN));
        drop(timed_out);
        let (answer, second) = oneshot::channel();
        assert!(!plan.poll_metadata_read(|| second, 100));
        answer.send(Outcome::Done).expect("the plan waits for it");
        assert!(plan.poll_metadata_read(no_new_read, 101));
        assert!(plan.poll_metadata_read(no_new_read, 102));
        assert_eq!(plan.next_check_at_ms(), None);
        plan.on_became_leader();
        assert!(!plan.poll_metadata_read(|| oneshot::channel().1, 103));
    }

    #[test]
    fn a_queue_was_handed_back_if_it_returns_soon_in_another_term() {
        let mut plan = PlacementPlan::default();
        assert!(!plan.has_leadership_returned(1, 0));
        plan.record_skew_transfer(1, 0);
        assert!(!plan.has_leadership_returned(1, TRANSFER_RETRY_DELAY_MS));
        assert!(plan.has_leadership_returned(
            3,
            AUTOMATIC_TRANSFER_DELAY_MS + AUTOMATIC_TRANSFER_JITTER_MS
        ));
        assert!(!plan.has_leadership_returned(3, LEADERSHIP_RETURN_WINDOW_MS));
    }
}
