//! Gives a repairing replica a new machine, because its snapshot is damaged or it cannot apply an
//! entry. The machine comes from a peer's snapshot, or as a last resort from the stored entries.

use std::collections::BTreeSet;

use bytes::Bytes;
use warren_proto::transport::LogSummary;

use super::losses::Loss;
use super::{Repair, RepairStepResult, partial};
use crate::NodeId;
use crate::group::compaction::{restore_from_chunks, uncovered_ranges};
use crate::group::forced_recovery::replay_entry;
use crate::group::terms::{self, LogEnd};
use crate::group::{Effect, Error, GroupCore};
use crate::log::{self, Write};
use crate::machine::Machine;

/// A peer's snapshot that is being fetched.
#[derive(Debug)]
pub(super) struct SnapshotDownload {
    /// The peer that serves the snapshot.
    pub(super) from: NodeId,
    /// The index of the snapshot that `chunks` belong to; 0 before the first chunk.
    pub(super) snapshot_index: u64,
    /// The chunks that have arrived, in their order.
    pub(super) chunks: Vec<Bytes>,
}

impl Repair {
    /// Begins to fetch the snapshot of the peer `from`, unless a download is in progress.
    pub(super) fn start_download(&mut self, from: NodeId) {
        if self.snapshot_download.is_none() {
            self.snapshot_download = Some(SnapshotDownload {
                from,
                snapshot_index: 0,
                chunks: Vec::new(),
            });
            self.scan = None;
            self.has_asked_peers = false;
        }
    }
}

impl<M: Machine> GroupCore<M> {
    /// Whether this replica can take over the state machine of the peer whose log is summarized in
    /// `log`. That machine must be able to stand for the compacted part of this replica's log.
    fn can_adopt_machine(&self, log: &LogSummary) -> bool {
        if log.lacks_machine || log.applied < self.applied_index {
            return false;
        }

        // A peer that has applied less than is compacted here must have the entries in between.
        let state = self.replica_state();
        let has_compacted_entries = log.last_index >= state.compacted_index
            && terms::term_at(&log.terms, state.compacted_index) == state.compacted_term;
        log.applied >= state.compacted_index || has_compacted_entries
    }

    /// Takes the next step towards replacing a damaged snapshot: starts a download from a peer that
    /// has a usable one. If no replica has one, the replica with the most up-to-date log rebuilds
    /// its machine from the entries that it or [its peers](super::scan) still have.
    pub(super) fn replace_damaged_snapshot(
        &mut self,
        repair: &mut Repair,
        writes: &mut Vec<Write>,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<RepairStepResult, Error> {
        if let Some(peer) = self
            .repair_exchange
            .find_peer(|_, log| self.can_adopt_machine(log))
        {
            repair.start_download(peer);
            return Ok(RepairStepResult::WaitingForPeers);
        }
        if !self.must_rebuild_machine(repair) {
            return Ok(RepairStepResult::WaitingForPeers);
        }
        if !self.has_collected_entries(repair) {
            return self.collect_entries(repair, writes);
        }
        if !repair.has_suspected(Loss::Snapshot) {
            self.suspect_losses(repair, BTreeSet::from([Loss::Snapshot]));
            return Ok(RepairStepResult::WaitingForPeers);
        }

        // The replay reads from the store, so these entries need a step of their own.
        let partial_entries = repair.take_partial_entries();
        if !partial_entries.is_empty() {
            for entry in partial_entries {
                self.store_repaired_entry(entry.index, entry, writes);
            }
            return Ok(RepairStepResult::Advanced);
        }

        tracing::error!(
            group = self.group.get(),
            "no replica has the snapshot: it is rebuilt from the stored entries"
        );
        self.replay_stored_entries()?;

        let state = self.replica_state();
        let log = LogSummary {
            applied: state.snapshot_index,
            terms: state.terms.clone(),
            voters: state.voters.clone(),
            learners: state.learners.clone(),
            ..LogSummary::default()
        };
        self.adopt_machine(log, repair, writes, out)?;
        Ok(RepairStepResult::Advanced)
    }

    /// Whether this replica must rebuild its state machine from its stored entries. That is so if
    /// all nodes that can have a replica have answered, and this one has the most up-to-date log of
    /// those whose snapshots are damaged. The higher node id breaks a tie.
    fn must_rebuild_machine(&self, repair: &Repair) -> bool {
        let local_rank = (self.stored_log_end(), self.node);
        self.have_all_possible_replicas_answered(repair, |answer| {
            let Some(log) = &answer.log else {
                return false;
            };
            !log.lacks_machine || (LogEnd::of_summary(log), NodeId(answer.from)) < local_rank
        })
    }

    /// Applies the stored entries that the damaged snapshot had covered to the empty machine, and
    /// tells the machine wherever entries are missing or corrupt.
    fn replay_stored_entries(&mut self) -> Result<(), Error> {
        let snapshot_index = self.replica_state().snapshot_index;
        // The machine waits for a leader to report the loss by this index. The log may already
        // have the report of an earlier loss, but that report names an entry before its own.
        let last_index = self.raw_node.store().last_appended_index();
        let loss_index = last_index.max(snapshot_index);

        // Compaction leaves gaps. The scan may have filled them, but with entries that were never
        // committed.
        if self.replica_state().compacted_index > 0 {
            self.machine.apply_lost_entry(loss_index);
        }

        let mut next_index = 1;
        while next_index <= snapshot_index {
            let next_entry = match self.first_stored_entry(next_index..snapshot_index + 1) {
                Ok(entry) => entry,
                Err(log::Error::CorruptEntry { index, .. }) => {
                    self.machine.apply_lost_entry(loss_index);
                    next_index = index + 1;
                    continue;
                }
                // Any other error is made fatal, so that it does not start another repair.
                Err(error) => return Err(Error::Log(log::Error::Io(error.to_string()))),
            };
            let Some(entry) = next_entry else {
                self.machine.apply_lost_entry(loss_index);
                break;
            };

            // Compaction has dropped the term of an entry that was no longer needed, but not yet
            // the entry itself. Without that term, no other replica would accept a copy of it.
            if entry.term != self.term_at(entry.index) {
                self.machine.apply_lost_entry(loss_index);
                next_index = entry.index + 1;
                continue;
            }

            // An earlier loss counts as a gap too. Otherwise the stored entry in which a leader has
            // reported that loss would also stand for the gaps in between.
            if entry.index > next_index || partial::has_lost_content(&entry) {
                self.machine.apply_lost_entry(loss_index);
            }
            replay_entry(
                self.group,
                &entry,
                &mut self.machine,
                &self.options.versions,
            )?;
            next_index = entry.index + 1;
        }
        Ok(())
    }

    /// Takes the next chunk of the snapshot that is being downloaded from the peer's answer, and
    /// installs the snapshot once it is complete. Returns `Advanced` only after installing it.
    pub(super) fn continue_download(
        &mut self,
        repair: &mut Repair,
        writes: &mut Vec<Write>,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<RepairStepResult, Error> {
        let Some(download) = &mut repair.snapshot_download else {
            return Ok(RepairStepResult::WaitingForPeers);
        };
        if self.is_down(download.from) {
            // Forget the answer too, so that the next download is from another peer.
            self.repair_exchange.answers.remove(&download.from);
            repair.snapshot_download = None;
            return Ok(RepairStepResult::WaitingForPeers);
        }

        let answer = self.repair_exchange.answers.get_mut(&download.from);
        let Some(chunk) = answer.and_then(|answer| answer.chunk.take()) else {
            return Ok(RepairStepResult::WaitingForPeers);
        };
        if chunk.number == 0 && chunk.offer != download.snapshot_index {
            // The peer has begun to serve another snapshot.
            download.snapshot_index = chunk.offer;
            download.chunks = Vec::new();
        }
        if chunk.offer != download.snapshot_index || chunk.number as usize != download.chunks.len()
        {
            return Ok(RepairStepResult::WaitingForPeers);
        }
        download.chunks.push(chunk.data);
        repair.has_asked_peers = false;

        // Only the last chunk comes with the summary of the peer's log.
        let Some(log) = chunk.log else {
            repair.ticks_without_progress = 0;
            return Ok(RepairStepResult::WaitingForPeers);
        };
        let chunks = std::mem::take(&mut download.chunks);
        repair.snapshot_download = None;
        if !self.can_adopt_machine(&log) {
            return Ok(RepairStepResult::WaitingForPeers);
        }

        if log.applied > 0 {
            let versions = &self.options.versions;
            restore_from_chunks(
                self.group,
                log.applied,
                &chunks,
                &mut self.machine,
                versions,
            )?;
        }
        self.adopt_machine(log, repair, writes, out)?;
        Ok(RepairStepResult::Advanced)
    }

    /// Stores the state machine, which was just restored or rebuilt, as this replica's snapshot.
    /// `log` describes the log that the machine has applied. Keeps the entries that are still
    /// needed, and makes the repair verify those that may be missing.
    fn adopt_machine(
        &mut self,
        log: LogSummary,
        repair: &mut Repair,
        writes: &mut Vec<Write>,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<(), Error> {
        let applied = log.applied;
        assert!(
            applied >= self.applied_index,
            "a repair never undoes applied entries"
        );
        let old_snapshot_index = self.replica_state().snapshot_index;
        let old_last_index = self.raw_node.store().last_appended_index();

        // Up to `splice_index`, the log becomes that of the machine's source. This replica's later
        // entries stay only if both logs have the same entry at that index.
        let splice_index = applied.max(self.replica_state().compacted_index);
        let keeps_tail = splice_index <= old_last_index
            && self.term_at(splice_index) == terms::term_at(&log.terms, splice_index);
        let last_index = if keeps_tail { old_last_index } else { applied };

        let unneeded_ranges = uncovered_ranges(
            1..applied.min(old_last_index) + 1,
            &self.machine.live_index_ranges(),
        );
        writes.push(self.entry_removal_write(unneeded_ranges));
        self.update_state_for_adopted_machine(&log, splice_index);

        let stamp = self.machine.version_and_time();
        self.applied_time_ms = self.applied_time_ms.max(stamp.timestamp_ms);
        self.format_version = self.format_version.max(stamp.version);
        self.applied_index = applied;
        self.voters = NodeId::from_numbers(&log.voters);
        self.learners = NodeId::from_numbers(&log.learners);
        self.freed_indexes.clear();
        if repair.is_snapshot_damaged {
            self.verify_lost_entries_again();
        }

        self.store_snapshot(writes);
        self.truncate_after(last_index, writes)?;
        self.mark_unverified(old_snapshot_index.min(applied) + 1..splice_index + 1);
        repair.is_snapshot_damaged = false;
        repair.scan = None;
        out.push(Effect::MembersChanged);
        out.push(Effect::SnapshotRestored);
        Ok(())
    }

    /// Makes the repair verify the needed entries that an earlier repair has gone on without. It
    /// may have done so because a peer had freed them, and a rebuilt machine can need them again.
    fn verify_lost_entries_again(&mut self) {
        let may_be_intact = |index: &u64| match self.read_entry_to_verify(*index) {
            Ok(Some(entry)) => !partial::is_partial(&entry),
            Ok(None) => !self.machine.has_recorded_loss_of(*index),
            Err(_) => false,
        };
        let doubtful: BTreeSet<u64> = self.lost_entry_indexes().filter(may_be_intact).collect();

        let lost_indexes = &mut self.replica_state_mut().lost;
        lost_indexes.retain(|index| !doubtful.contains(index));
        for index in doubtful {
            self.mark_unverified(index..index + 1);
        }
    }

    /// Updates the replica state after the state machine was replaced. `log` describes the log of
    /// the machine's source: this log now counts as compacted up to its applied index, and takes
    /// its terms up to `splice_index`.
    fn update_state_for_adopted_machine(&mut self, log: &LogSummary, splice_index: u64) {
        let state = self.replica_state_mut();
        let adopted_terms = log.terms.iter().filter(|start| start.index <= splice_index);
        let later_terms = state
            .terms
            .iter()
            .filter(|start| start.index > splice_index);
        state.terms = adopted_terms.chain(later_terms).copied().collect();

        let applied_term = terms::term_at(&log.terms, log.applied);
        state.compacted_index = log.applied;
        state.compacted_term = applied_term;
        state.retained_bytes = 0;

        // A replica's term is never lower than that of an entry in its log.
        if state.term < applied_term {
            state.term = applied_term;
            state.vote = raft::INVALID_ID;
        }
    }
}
