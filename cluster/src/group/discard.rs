//! A replica discards its old log when its disk cannot hold that log and the snapshot that is to
//! replace it.
//!
//! ```text
//! the stager reports a lack of room ─▶ the replica asks its peers for summaries of their logs
//!                                   ─▶ its leader, and a majority without the replica, have applied the snapshot's entries
//!                                   ─▶ one synced write: sets `may_have_lost_log`, and removes the log
//!                                   ─▶ its owner opens it again, empty; the transfer goes on, or is repeated
//! ```
//!
//! The *stager* stores incoming snapshots until they are installed. The flag `may_have_lost_log` is
//! part of the replica's stored state.
//!
//! # Why no committed entry is lost
//!
//! The snapshot covers the committed entries up to an index S, and this replica's log does not have
//! the entry at S. Every later leader has that entry. So whatever in this log is committed, or can
//! still be, lies before S. A majority of the voters has answered, after the transfer began, that
//! it has applied S, has its votes, and has no running or postponed repair. This replica is not
//! counted. So the entries stay on a majority of the disks.
//!
//! The replica keeps its term and its vote, and records where its log ended, as a
//! [tombstone](super::members) does. It is also marked as having [lost its log](super::log_loss),
//! so it neither votes nor counts for a commit until a leader has readmitted it. If an old entry of
//! the log ends that state too early, the recorded end still keeps the replica from campaigning,
//! and from voting for a candidate that lacks what it had acknowledged.
//!
//! - **A crash.** Nothing is removed before the write, and the write is atomic. So the replica
//!   restarts either with its whole log or with that flag set. A partly staged snapshot is dropped
//!   at the start.
//! - **The leader changes before the write.** The answers count only while this replica follows the
//!   snapshot's sender, in the snapshot's term. For the next leader's snapshot, the peers are asked
//!   again.
//! - **The leader dies after the write.** Nothing is lost, but this replica has no vote. A group of
//!   three then waits for that node, as it would after a lost disk. That is why a replica discards
//!   its log only if room is short.
//! - **Several replicas discard their logs.** Take the one with the highest S. The majority that
//!   has answered it has applied S, so none of them lacks the last entry of any of these snapshots,
//!   and all of them keep their logs and votes.
//! - **A group of two** has no majority without this replica, so its replicas never discard a log.
//!   Neither can miss a committed entry, either.
//! - **Release 0.1.0** answers the same request, and knows the flag and the recorded end. It does
//!   not announce a snapshot's size, so the lack of room shows only during the transfer, and its
//!   answer does not say that it is being repaired.

use std::collections::BTreeSet;

use bytes::Bytes;
use raft::eraftpb::MessageType;
use warren_proto::transport::LogSummary;

use super::terms::LogEnd;
use super::{GroupCore, codec, is_majority};
use crate::NodeId;
use crate::log::{ReplicaState, Write};
use crate::machine::Machine;

/// Divides the minimum size of a log that is discarded to make room for a snapshot, once that
/// snapshot was refused for lack of space.
///
/// A replica that discards its log cannot vote until it has caught up, so a small log is kept.
/// While the snapshot is still arriving, the minimum is `Options::snapshot_threshold_bytes`. The
/// divided minimum is also the size from which an idle queue frees its garbage at once.
const REFUSED_SNAPSHOT_THRESHOLD_DIVISOR: u64 = 16;

/// The report to a replica that an incoming snapshot does not fit on the disk beside its log.
#[derive(Clone, Debug)]
pub struct SnapshotSpaceShortage {
    /// The Raft message that announces the snapshot.
    pub announcement: Bytes,
    /// An unused generation number, under which the replica stores its empty log if it discards the
    /// old one. All reports of one transfer have the same number.
    pub empty_log_generation: u32,
    /// The transfer has ended, because it would have filled the disk.
    pub is_transfer_refused: bool,
}

/// A leader's snapshot that does not fit beside the replica's log, so that the replica would
/// discard its log for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OversizedSnapshot {
    leader: NodeId,
    leader_term: u64,
    recovery_epoch: u64,
    /// The last entry that the snapshot covers.
    last_entry: LogEnd,
    /// The unused generation under which the replica would store its empty log.
    empty_log_generation: u32,
}

impl OversizedSnapshot {
    /// Whether the peer that `log` describes has applied the snapshot's entries, follows the
    /// snapshot's sender, and has an intact log.
    fn is_applied_by(&self, log: &LogSummary) -> bool {
        let follows_leader = LogEnd::of_summary(log).term == self.leader_term;
        let is_intact = log.is_whole && !log.is_repairing;
        follows_leader && is_intact && log.applied >= self.last_entry.index
    }
}

impl<M: Machine> GroupCore<M> {
    /// Handles the report that an incoming snapshot does not fit on the disk. If discarding the log
    /// would help, asks the peers whether they have the entries that this replica would give up.
    pub(super) fn handle_space_shortage(&mut self, shortage: &SnapshotSpaceShortage) {
        let Some(decoded) = codec::decode(shortage.announcement.clone()) else {
            return;
        };
        let message = &decoded.message;
        if message.get_msg_type() != MessageType::MsgSnapshot {
            return;
        }

        let metadata = message.get_snapshot().get_metadata();
        let snapshot = OversizedSnapshot {
            leader: NodeId(message.from),
            leader_term: message.term,
            recovery_epoch: decoded.recovery_epoch,
            last_entry: LogEnd {
                term: metadata.term,
                index: metadata.index,
            },
            empty_log_generation: shortage.empty_log_generation,
        };
        if !self.is_log_worth_discarding(shortage) || !self.is_log_replaced_by(&snapshot) {
            return;
        }

        // Only answers that were given after the transfer began count.
        if self.oversized_snapshot != Some(snapshot) {
            self.oversized_snapshot = Some(snapshot);
            self.discard_repair_answers();
        }
        tracing::debug!(
            group = self.group.get(),
            "the replica asks whether its peers have its entries"
        );
        self.repair_exchange.request_log_summaries();
    }

    /// Whether the log is so large that discarding it is worth the cost: the replica then has no
    /// vote until it has caught up.
    fn is_log_worth_discarding(&self, shortage: &SnapshotSpaceShortage) -> bool {
        let mut threshold_bytes = self.options.snapshot_threshold_bytes;
        if shortage.is_transfer_refused {
            threshold_bytes /= REFUSED_SNAPSHOT_THRESHOLD_DIVISOR;
        }
        self.machine.live_bytes() + self.uncompacted_bytes() > threshold_bytes
    }

    /// Whether the caller must now call
    /// [`GroupShell::discard_log`](super::shell::GroupShell::discard_log), to make
    /// room on the disk for an incoming snapshot. Call this only after `GroupCore::poll`.
    pub fn must_discard_log(&self) -> bool {
        self.oversized_snapshot.is_some_and(|snapshot| {
            self.is_log_replaced_by(&snapshot) && self.has_majority_applied(&snapshot)
        })
    }

    /// Returns the writes that leave this replica empty and in the log-loss state. They must be
    /// carried out atomically, and the replica must not be used afterwards.
    pub(super) fn discard_log_writes(&self) -> Vec<Write> {
        assert!(
            self.must_discard_log(),
            "a log is only discarded if a majority without it has its entries"
        );
        let snapshot = self
            .oversized_snapshot
            .expect("the replica must discard its log for an offer");
        tracing::warn!(
            group = self.group.get(),
            "the replica discards its old log to make room for a snapshot, and has no vote until \
             it has caught up"
        );

        let old_state = self.replica_state();
        let promised_end = self
            .log_end()
            .max(LogEnd::acked_by_earlier_replica(old_state));
        // The state names no members, so that the empty replica cannot take its group for a new
        // one.
        let state = ReplicaState {
            term: old_state.term,
            vote: old_state.vote,
            promised_term: promised_end.term,
            promised_index: promised_end.index,
            may_have_lost_log: true,
            // A transfer from the time when this replica led must notice that its entries are gone.
            generation: snapshot.empty_log_generation,
            placement_epoch: old_state.placement_epoch,
            recovery_epoch: old_state.recovery_epoch,
            has_given_up: old_state.has_given_up,
            ..ReplicaState::default()
        };

        let group = self.group;
        let log_generation = old_state.generation;
        vec![
            Write::ReplicaState { group, state },
            Write::DropLogGeneration {
                group,
                log_generation,
            },
        ]
    }

    /// Whether the snapshot is from this replica's leader, and installing it would replace a log
    /// that has entries.
    fn is_log_replaced_by(&self, snapshot: &OversizedSnapshot) -> bool {
        let raft = &self.raw_node.raft;
        let is_from_current_leader = self.leader() == Some(snapshot.leader)
            && snapshot.leader != self.node
            && snapshot.leader_term == raft.term
            && snapshot.recovery_epoch == self.recovery_epoch();

        let log = &raft.raft_log;
        let LogEnd { term, index } = snapshot.last_entry;
        let lacks_last_entry = index > log.committed && !log.match_term(index, term);

        is_from_current_leader && lacks_last_entry && log.last_index() > 0 && !self.is_repairing()
    }

    /// Whether the leader, and a majority of its voters without this replica, have applied the
    /// snapshot's entries.
    fn has_majority_applied(&self, snapshot: &OversizedSnapshot) -> bool {
        let Some(leader_log) = self.repair_exchange.log_summary_of(snapshot.leader) else {
            return false;
        };
        if !snapshot.is_applied_by(leader_log) {
            return false;
        }

        // The leader's list of voters counts, because this replica's is older than the snapshot.
        // Lists are compared as sets: their order depends on where a replica has got them from.
        let voters: BTreeSet<&u64> = leader_log.voters.iter().collect();
        let mut applied_voter_count = 0;
        for &&voter in &voters {
            if self.is_reachable_peer(NodeId(voter))
                && let Some(log) = self.repair_exchange.log_summary_of(NodeId(voter))
                && snapshot.is_applied_by(log)
                && log.voters.iter().collect::<BTreeSet<_>>() == voters
            {
                applied_voter_count += 1;
            }
        }
        is_majority(applied_voter_count, voters.len())
    }
}
