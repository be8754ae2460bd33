//! A replica discards its old log when its disk cannot hold that log and the snapshot that is to
//! replace it.
//!
//! ```text
//! the stager reports a lack of room ─▶ the replica asks its peers for summaries of their logs
//!                                   ─▶ its leader, and a majority without the replica, have applied the snapshot's entries
//!                                   ─▶ one synced write: the mark of a lost log, and the removal of the log
//!                                   ─▶ its owner opens it again, empty; the transfer goes on, or is repeated
//! ```
//!
//! # Why no committed entry is lost
//!
//! The snapshot covers the committed entries up to an index S, and this replica's log does not have
//! the entry at S. Every later leader has that entry. So whatever in this log is committed, or can
//! still be, lies before S. A majority of the voters has answered, after the transfer began, that
//! it has applied S, has its votes and is not being repaired. This replica is not counted. So the
//! entries stay on a majority of the disks.
//!
//! The replica keeps its term and its vote, and records where its log ended, as a
//! [tombstone](super::members) does. It is also marked as having [lost its log](super::log_loss),
//! so it neither votes nor counts for a commit until a leader has readmitted it. If an old entry of
//! the log ends that state too early, the recorded end still keeps the replica from campaigning,
//! and from voting for a candidate that lacks what it had acknowledged.
//!
//! - **A crash.** Nothing is removed before the write, and the write is atomic. So the replica
//!   restarts either with its whole log or with the mark. A partly staged snapshot is dropped at
//!   the start.
//! - **The leader changes before the write.** The answers count only while this replica follows the
//!   snapshot's sender, in the snapshot's term. The next leader's snapshot begins a new survey.
//! - **The leader dies after the write.** Nothing is lost, but this replica has no vote. A group of
//!   three then waits for that node, as it would after a lost disk. That is why a replica discards
//!   its log only if room is short.
//! - **Several replicas discard their logs.** Take the one with the highest S. The majority that
//!   has answered it has applied S, so none of them lacks the last entry of any of these snapshots,
//!   and all of them keep their logs and votes.
//! - **A group of two** has no majority without this replica, so its replicas never discard a log.
//!   Neither can miss a committed entry, either.
//! - **Release 0.1.0** answers the same survey, and knows the mark and the recorded end. It does
//!   not announce a snapshot's size, so the lack of room shows only during the transfer, and its
//!   answer does not say that it is being repaired.

use std::collections::BTreeSet;

use bytes::Bytes;
use raft::eraftpb::MessageType;
use warren_proto::transport::LogSummary;

use super::{GroupCore, codec, terms};
use crate::NodeId;
use crate::log::{ReplicaState, Write};
use crate::machine::Machine;

/// While a transfer goes on, only a log that is larger than the interval between snapshots is worth
/// the replica's vote. Once the transfer is refused, one part in this many of that is. An idle
/// queue frees its garbage at once from the same size on.
const REFUSED_PART: u64 = 16;

/// The stager's report that a snapshot does not fit beside the replica's log.
#[derive(Clone, Debug)]
pub struct Shortage {
    /// The Raft message that announces the snapshot.
    pub message: Bytes,
    /// A generation that is not in use, for the replica's empty log. All reports of one transfer
    /// have the same.
    pub generation: u32,
    /// The transfer has ended, because it would have filled the disk.
    pub is_refused: bool,
}

/// A snapshot for which the replica would discard its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Offer {
    leader: NodeId,
    leader_term: u64,
    recovery_epoch: u64,
    /// The index and the term of the last entry that the snapshot covers.
    index: u64,
    term: u64,
    /// See [`Shortage::generation`].
    generation: u32,
}

impl<M: Machine> GroupCore<M> {
    /// Asks the peers whether they have what this replica would discard for the snapshot.
    pub(super) fn note_shortage(&mut self, shortage: &Shortage) {
        let Some(codec::Decoded {
            message,
            recovery_epoch,
            ..
        }) = codec::decode(shortage.message.clone())
        else {
            return;
        };
        let snapshot = message.get_snapshot().get_metadata();
        let offer = Offer {
            leader: message.from,
            leader_term: message.term,
            recovery_epoch,
            index: snapshot.index,
            term: snapshot.term,
            generation: shortage.generation,
        };
        let mut worthwhile_bytes = self.options.snapshot_log_bytes;
        if shortage.is_refused {
            worthwhile_bytes /= REFUSED_PART;
        }
        let is_worthwhile = self.machine.live_bytes() + self.uncompacted_bytes() > worthwhile_bytes;
        let is_snapshot = message.get_msg_type() == MessageType::MsgSnapshot;
        if !is_snapshot || !is_worthwhile || !self.is_replaced_by(&offer) {
            return;
        }
        if self.offer != Some(offer) {
            self.offer = Some(offer);
            self.forget_answers();
        }
        tracing::debug!(
            group = self.group,
            "the replica asks whether its peers have its entries"
        );
        self.peers.survey();
    }

    /// Whether the owner must now call
    /// [`GroupShell::discard_log`](super::shell::GroupShell::discard_log). Must follow a poll.
    pub fn must_discard_log(&self) -> bool {
        self.offer
            .is_some_and(|offer| self.is_replaced_by(&offer) && self.has_majority_applied(&offer))
    }

    /// Returns the writes that leave this replica empty and marked. They must be carried out
    /// atomically, and the replica must not be used afterwards.
    pub(super) fn discard_log(&self) -> Vec<Write> {
        assert!(
            self.must_discard_log(),
            "a log is only discarded if a majority without it has its entries"
        );
        let offer = self
            .offer
            .expect("the replica must discard its log for an offer");
        tracing::warn!(
            group = self.group,
            "the replica discards its old log to make room for a snapshot, and has no vote until \
             it has caught up"
        );
        let log = &self.raw.raft.raft_log;
        let old = &self.raw.store().state;
        let (promised_term, promised_index) =
            (log.last_term(), log.last_index()).max((old.promised_term, old.promised_index));
        // The state names no members, so that the empty replica cannot take its group for a new
        // one.
        let state = ReplicaState {
            term: old.term,
            vote: old.vote,
            promised_term,
            promised_index,
            may_have_lost_log: true,
            // A transfer from the time when this replica led must notice that its entries are gone.
            generation: offer.generation,
            placement_epoch: old.placement_epoch,
            recovery_epoch: old.recovery_epoch,
            has_given_up: old.has_given_up,
            ..ReplicaState::default()
        };
        let group = self.group;
        vec![
            Write::State { group, state },
            Write::DropGeneration {
                group,
                generation: old.generation,
            },
        ]
    }

    /// Whether the snapshot is from this replica's leader, and installing it would replace a log
    /// that has entries.
    fn is_replaced_by(&self, offer: &Offer) -> bool {
        let raft = &self.raw.raft;
        let is_current = self.leader() == Some(offer.leader)
            && offer.leader != self.node
            && offer.leader_term == raft.term
            && offer.recovery_epoch == self.recovery_epoch();
        let log = &raft.raft_log;
        let lacks_last_entry =
            offer.index > log.committed && !log.match_term(offer.index, offer.term);
        is_current && lacks_last_entry && log.last_index() > 0 && !self.is_repairing()
    }

    /// Whether the leader, and a majority of its voters without this replica, have applied the
    /// snapshot's entries.
    fn has_majority_applied(&self, offer: &Offer) -> bool {
        let has_applied = |log: &LogSummary| {
            let follows_leader = terms::at(&log.terms, log.last_index) == offer.leader_term;
            follows_leader && log.applied >= offer.index && log.is_whole && !log.is_repairing
        };
        let Some(leaders_log) = self
            .peers
            .log_of(offer.leader)
            .filter(|log| has_applied(log))
        else {
            return false;
        };
        // This replica's own list of voters is older than the snapshot. The order of a list depends
        // on where its replica has got it from.
        let voters = BTreeSet::from_iter(&leaders_log.voters);
        let others = voters
            .iter()
            .copied()
            .filter(|voter| **voter != self.node && !self.is_down(**voter));
        let logs = others.filter_map(|voter| self.peers.log_of(*voter));
        let confirmations = logs
            .filter(|log| has_applied(log) && BTreeSet::from_iter(&log.voters) == voters)
            .count();
        2 * confirmations > voters.len()
    }
}
