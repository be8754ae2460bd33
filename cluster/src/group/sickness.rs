//! What a group does about members whose disks are [sick](crate::disk_health): hung, or far slower
//! than those of most nodes.
//!
//! A leader applies an entry, and so confirms it, only after its own disk has synced it. A
//! follower's disk matters only if no majority is quicker. So a replica with a sick disk gives up
//! its leadership, provided that the others can elect a healthy leader without it:
//!
//! 1. The replica's owner transfers the leadership, as it does for maintenance. That needs no write
//!    of the leader.
//! 2. If the replica still leads after [`SICK_LEADER_TIMEOUT_TICKS`], it steps down, and tells its
//!    followers.
//! 3. If its followers hear nothing of it for as long, they elect without it. A hung disk may have
//!    blocked its thread.
//! 4. It lets the others campaign first.
//!
//! All of this only changes when replicas campaign and which messages get lost, and Raft is safe
//! with any choice of both. No replica is barred from leading: it may be the only one that can.

use raft::eraftpb::{Message, MessageType};

use super::{ELECTION_TIMEOUT_TICKS, GroupCore, is_majority};
use crate::NodeId;
use crate::machine::Machine;

/// How many ticks a leader with a hung or slow disk has to transfer its leadership, before it
/// simply steps down. That is the timeout of a leader transfer.
const SICK_LEADER_TIMEOUT_TICKS: u32 = ELECTION_TIMEOUT_TICKS as u32;

/// How many ticks later than usual a replica with a hung or slow disk campaigns. The other voters
/// have had several attempts by then.
pub(super) const SICK_DISK_CAMPAIGN_DELAY_TICKS: u64 = 2 * ELECTION_TIMEOUT_TICKS as u64;

/// What a replica knows about nodes whose disks are sick: hung or very slow.
#[derive(Debug, Default)]
pub(super) struct SickDisks {
    /// The cluster's nodes with a sick disk, whether or not they are members of this group.
    nodes: Vec<NodeId>,
    /// For how many ticks this replica has stayed leader although its sick disk requires it to hand
    /// over.
    sick_leader_ticks: u32,
}

impl<M: Machine> GroupCore<M> {
    /// Whether the disk of `node` is known to be sick: hung, or far slower than those of most
    /// nodes.
    pub fn is_disk_sick(&self, node: NodeId) -> bool {
        self.sick_disks.nodes.contains(&node)
    }

    /// Whether this replica must give up its leadership: its disk is sick, and the other voters are
    /// able to elect a healthy leader without it.
    pub fn must_yield_leadership(&self) -> bool {
        if !self.is_disk_sick(self.node) || !self.is_raft_leader() {
            return false;
        }
        // A healthy voter that lags would lose the election, and needs this leader to catch up.
        let is_successor =
            |voter: &NodeId| !self.is_disk_sick(*voter) && self.has_caught_up(*voter);
        self.voters.iter().any(is_successor)
            && self.can_elect_without(self.node, |voter| self.is_follower_log_intact(voter))
    }

    /// Replaces the list of nodes with a sick disk, and adjusts the timers that depend on it.
    pub(super) fn set_sick_nodes(&mut self, nodes: Vec<NodeId>) {
        if nodes == self.sick_disks.nodes {
            return;
        }
        let previously_sick = std::mem::replace(&mut self.sick_disks.nodes, nodes);

        // A leader has not waited for a sick follower, which may therefore lack entries or the
        // commit index.
        for node in &previously_sick {
            if *node != self.node && !self.is_disk_sick(*node) {
                self.probe_peer(*node);
            }
        }

        if previously_sick.contains(&self.node) != self.is_disk_sick(self.node) {
            self.restart_election_timer();
        }
        self.start_sick_leader_timeout();
    }

    /// Whether this replica should let the other voters campaign first, because its disk is hung or
    /// slow and they can elect a leader without it.
    pub(super) fn should_campaign_last(&self) -> bool {
        self.is_disk_sick(self.node) && self.can_elect_without(self.node, |_| true)
    }

    /// Whether the reachable voters other than `left_out` that pass `can_vote` are a majority, and
    /// one of them is healthy.
    fn can_elect_without(&self, left_out: NodeId, can_vote: impl Fn(NodeId) -> bool) -> bool {
        let mut voters = self.voters.clone();
        voters.retain(|voter| *voter != left_out && !self.is_down(*voter) && can_vote(*voter));
        let has_healthy_voter = voters.iter().any(|voter| !self.is_disk_sick(*voter));
        is_majority(voters.len(), self.voters.len()) && has_healthy_voter
    }

    /// Makes this leader step down if its disk is hung or slow, and it has failed to transfer its
    /// leadership for [`SICK_LEADER_TIMEOUT_TICKS`]. Called at each tick of a leader.
    pub(super) fn step_down_if_transfer_overdue(&mut self) {
        if !self.must_yield_leadership() {
            self.sick_disks.sick_leader_ticks = 0;
            return;
        }
        self.sick_disks.sick_leader_ticks += 1;
        if self.sick_disks.sick_leader_ticks < SICK_LEADER_TIMEOUT_TICKS {
            return;
        }

        tracing::debug!(
            group = self.group.get(),
            "a sick leader steps down without a transfer"
        );
        self.sick_disks.sick_leader_ticks = 0;
        // The term and the vote stay as they are, so there is nothing to write.
        let term = self.raw_node.raft.term;
        self.raw_node.raft.become_follower(term, raft::INVALID_ID);
        self.restart_election_timer();
        self.must_announce_step_down = true;
    }

    /// On a follower whose leader has a hung or slow disk: starts a timeout, unless one is running.
    /// If the leader stays silent until it expires, the follower forgets that leader, so that
    /// another can be elected.
    pub(super) fn start_sick_leader_timeout(&mut self) {
        let Some(leader) = self.leader() else {
            return;
        };
        if leader != self.node
            && self.is_disk_sick(leader)
            && self.can_elect_without(leader, |_| true)
        {
            self.leader_expiry_ticks
                .get_or_insert(SICK_LEADER_TIMEOUT_TICKS);
        }
    }

    /// Whether `message` is an append that this replica must drop, as a full mailbox would, because
    /// its disk is sick and the caches are full.
    ///
    /// The entries that wait for a sick disk are in memory. They would otherwise raise the memory
    /// alarm, which blocks the publishers of the whole cluster.
    pub(super) fn must_drop_append(&self, message: &Message) -> bool {
        self.is_disk_sick(self.node)
            && message.get_msg_type() == MessageType::MsgAppend
            && !message.entries.is_empty()
            && self.options.cache_budget.is_exhausted()
    }
}
