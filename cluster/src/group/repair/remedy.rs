//! Decides what becomes of an entry that a replica cannot read, from the answers of its peers.
//!
//! The cases are those of the table in [the parent module](super). Nothing here changes the
//! replica.
//!
//! The *remains* of a damaged entry are its intact parts. A *partial entry* is built from remains,
//! and lists the byte ranges that are lost.

use std::collections::BTreeSet;

use warren_proto::transport::{LogSummary, RepairAnswer};

use super::{Repair, UnreadableCause, partial};
use crate::NodeId;
use crate::group::GroupCore;
use crate::group::terms::{self, LogEnd};
use crate::log::LogEntry;
use crate::log::remains::DamagedEntry;
use crate::machine::Machine;

/// What a repair does about an entry that it cannot read.
pub(super) enum Remedy {
    /// Store this entry in the place of the unreadable one: a whole copy, or the intact parts with
    /// a list of the lost ones.
    StoreCopy(LogEntry),
    /// Remove the entry, which is applied, and which the machine here or on a peer no longer needs.
    RemoveFreed,
    /// Remove the entry, which is applied, because no replica has a copy.
    RemoveLost,
    /// Postpone the decision until the rest of the log is applied, after which the state machine
    /// may no longer need the entry.
    Defer,
    /// Replace the machine with the snapshot of this peer, which has applied the entry.
    DownloadSnapshot(NodeId),
    /// End the log before the entry, which cannot have been committed.
    Truncate,
    /// Replace the entry, which is not applied, with one that tells the machine of its loss.
    MarkLost,
    /// Wait for more answers.
    Wait,
}

impl Remedy {
    /// Whether this remedy gives up the entry's content for good.
    fn loses_entry(&self) -> bool {
        matches!(self, Self::RemoveLost | Self::MarkLost)
    }
}

impl<M: Machine> GroupCore<M> {
    /// Chooses how to repair the unreadable entry at `index`. `cause` says why its read has failed.
    ///
    /// `is_blocked` says that an earlier entry still waits for its remedy. Only a copy can then
    /// repair this one.
    pub(super) fn choose_remedy(
        &self,
        repair: &Repair,
        index: u64,
        cause: UnreadableCause,
        is_blocked: bool,
    ) -> Remedy {
        let term = self.term_at(index);
        let first_peer_with_remains = self
            .repair_exchange
            .first_peer_with_damaged_copy(index, term);
        let remedy_without_copy = |fault| {
            if is_blocked {
                Remedy::Wait
            } else {
                self.choose_remedy_without_copy(repair, index, fault)
            }
        };
        let mut fallback = remedy_without_copy(cause);

        // Reading the local remains is only worth it if they can complete a peer's, or are all that
        // is left.
        let mut local_remains = None;
        if first_peer_with_remains.is_some() || fallback.loses_entry() {
            match self.read_intact_parts(index) {
                Ok(remains) => local_remains = remains.filter(|local| local.entry.term == term),
                Err(_) => fallback = remedy_without_copy(UnreadableCause::IoError),
            }
        }

        // All replicas must apply the same partial entry. So only the lowest node with remains
        // builds it, and the others copy it from there.
        let is_first_with_remains = match first_peer_with_remains {
            Some(peer) if peer == self.node => true,
            Some(peer) => local_remains.is_some() && self.node < peer,
            None => local_remains.is_some(),
        };
        let may_build_partial = index <= self.applied_index || is_first_with_remains;

        let Some(copy) = self.repair_exchange.best_copy(index, term, local_remains) else {
            return fallback;
        };
        let is_needed = index > self.applied_index || self.machine.is_live(index);
        if !is_needed && is_incomplete(&copy) {
            return fallback;
        }
        if copy.damaged_ranges.is_empty() {
            return self.choose_remedy_with_copy(copy.entry, is_blocked);
        }
        if !fallback.loses_entry() {
            return fallback;
        }

        // No replica has the whole entry, so its intact parts are saved.
        match partial::build_partial_entry(&copy) {
            Some(entry) if may_build_partial => Remedy::StoreCopy(entry),
            Some(_) => Remedy::Wait,
            None => fallback,
        }
    }

    /// Whether the current answers would let the repair give up the unreadable entry at `index`,
    /// unless it can be put together from damaged copies.
    pub(super) fn would_give_up(
        &self,
        repair: &Repair,
        index: u64,
        cause: UnreadableCause,
    ) -> bool {
        let remedy = self.choose_remedy_without_copy(repair, index, cause);
        remedy.loses_entry() || matches!(remedy, Remedy::Truncate)
    }

    /// Chooses the remedy for an entry of which the undamaged `copy` is available. That copy may be
    /// a partial entry.
    fn choose_remedy_with_copy(&self, copy: LogEntry, is_blocked: bool) -> Remedy {
        if copy.index <= self.applied_index || !partial::is_partial(&copy) {
            return Remedy::StoreCopy(copy);
        }

        // A peer that is ahead may have applied the whole entry, which this replica no longer can.
        match self
            .repair_exchange
            .find_peer(|_, log| log.applied >= copy.index)
        {
            Some(_) if is_blocked => Remedy::Wait,
            Some(peer) => Remedy::DownloadSnapshot(peer),
            None => Remedy::StoreCopy(copy),
        }
    }

    /// Chooses the remedy for the entry at `index`, supposing that no peer has sent a copy of it.
    fn choose_remedy_without_copy(
        &self,
        repair: &Repair,
        index: u64,
        cause: UnreadableCause,
    ) -> Remedy {
        let lacks_entry = |answer: &RepairAnswer| answer.absent.contains(&index);
        // A read that has failed with an error of the device may succeed later.
        let is_lost = cause != UnreadableCause::IoError
            && self.have_all_possible_replicas_answered(repair, lacks_entry);

        if index <= self.applied_index {
            let mut answers = self.repair_exchange.answers.values();
            if answers.any(|answer| answer.freed.contains(&index)) {
                return Remedy::RemoveFreed;
            }
            if is_lost {
                return Remedy::RemoveLost;
            }
            if !self.machine.is_live(index) {
                return Remedy::RemoveFreed;
            }

            // Before a restart, the replica may have applied more of its log, and removed the entry
            // itself.
            let may_be_freed = cause == UnreadableCause::Missing
                && !repair.needs_all_live_entries
                && self.unapplied_entry_count() > 0;
            let reachable_voters = self.voters.iter().filter(|voter| !self.is_down(**voter));
            if may_be_freed && self.have_all_answered(reachable_voters, lacks_entry) {
                return Remedy::Defer;
            }
            return Remedy::Wait;
        }

        let peer_ahead = self
            .repair_exchange
            .find_peer(|answer, log| log.applied >= index && lacks_entry(answer));
        if let Some(peer) = peer_ahead {
            Remedy::DownloadSnapshot(peer)
        } else if cause != UnreadableCause::IoError && self.is_proven_uncommitted(index) {
            Remedy::Truncate
        } else if is_lost || self.options.skipped_entry_indexes.contains(&index) {
            Remedy::MarkLost
        } else {
            Remedy::Wait
        }
    }

    /// Whether each of `nodes`, apart from this one, has given an answer that passes `test`.
    fn have_all_answered<'a>(
        &self,
        nodes: impl Iterator<Item = &'a NodeId>,
        test: impl Fn(&RepairAnswer) -> bool,
    ) -> bool {
        let mut peers = nodes.filter(|node| **node != self.node);
        peers.all(|peer| self.repair_exchange.answers.get(peer).is_some_and(&test))
    }

    /// Whether each other node that can have a replica has given an answer that passes `test`.
    /// False while the owner has yet to [name those nodes](GroupCore::set_possible_replica_nodes).
    pub(super) fn have_all_possible_replicas_answered(
        &self,
        repair: &Repair,
        test: impl Fn(&RepairAnswer) -> bool,
    ) -> bool {
        let Some(holders) = &repair.possible_replica_nodes else {
            return false;
        };
        !repair.needs_current_replica_nodes && self.have_all_answered(holders.iter(), test)
    }

    /// Whether the answers prove that this log's entry at `index` is not committed: a later leader
    /// has replaced it, or nobody can read it and too few voters ever had it.
    fn is_proven_uncommitted(&self, index: u64) -> bool {
        if index <= self.replica_state().commit {
            return false;
        }
        self.is_replaced_by_later_leader(index) || self.has_never_reached_majority(index)
    }

    /// Whether a peer's log ends in a later term than this log, and lacks this log's entry at
    /// `index`. The leader of that term would have had the entry if it were committed.
    fn is_replaced_by_later_leader(&self, index: u64) -> bool {
        let last_term = self.stored_log_end().term;
        let later_peer = self.repair_exchange.find_peer(|_, log| {
            let is_later = LogEnd::of_summary(log).term > last_term && !log.lacks_machine;
            is_later && self.is_entry_absent_from(log, index)
        });
        later_peer.is_some()
    }

    /// Whether no voter can supply this log's entry at `index`, and at least half of the voters
    /// have never had it.
    fn has_never_reached_majority(&self, index: u64) -> bool {
        let voters: BTreeSet<NodeId> = self.voters.iter().copied().collect();
        let mut never_had_count = 0;
        for voter in &self.voters {
            // Only a whole log shows what its node has acknowledged, and only under the same voters
            // does the count mean anything.
            if let Some(log) = self.repair_exchange.log_summary_of(*voter)
                && log.is_whole
                && log
                    .voters
                    .iter()
                    .copied()
                    .map(NodeId)
                    .collect::<BTreeSet<_>>()
                    == voters
                && self.is_entry_absent_from(log, index)
            {
                never_had_count += 1;
            }
        }

        let rules_out_majority = never_had_count > 0 && 2 * never_had_count >= self.voters.len();
        let lacks_entry = |answer: &RepairAnswer| answer.absent.contains(&index);
        rules_out_majority && self.have_all_answered(self.voters.iter(), lacks_entry)
    }

    /// Whether the peer's `log` does not have this log's entry at `index`, and the peer has not
    /// applied that index either.
    fn is_entry_absent_from(&self, log: &LogSummary, index: u64) -> bool {
        let has_entry =
            log.last_index >= index && terms::term_at(&log.terms, index) == self.term_at(index);
        log.applied < index && !has_entry
    }
}

/// Whether parts of `copy` are damaged, or were given up by an earlier repair.
fn is_incomplete(copy: &DamagedEntry) -> bool {
    !copy.damaged_ranges.is_empty() || partial::is_partial(&copy.entry)
}
