//! Collects the peers' entries for a replica that must rebuild its machine from its stored entries.
//!
//! Without its snapshot, the replica cannot tell an entry that it has rightly removed from one that
//! its disk has lost. So it cannot ask for single entries. Instead the peers *scan* their logs, and
//! send all that they have stored up to the snapshot's index, a batch for each request. The replica
//! stores those entries that it cannot read itself.

use std::collections::BTreeMap;
use std::ops::Range;

use warren_proto::transport::{IndexRange, LogScan, RepairAnswer};

use super::peers::decode_entry;
use super::{READ_OVERHEAD_BYTES, REPAIR_STEP_BYTES, Repair, RepairStepResult, partial};
use crate::group::{Error, GroupCore, terms};
use crate::log::{self, LogEntry, Write};
use crate::machine::Machine;

/// The index after the last one that the scan in `answer` covers, if that scan covers `index`.
fn scan_end_after(answer: &RepairAnswer, index: u64) -> Option<u64> {
    let scanned = answer.scan.as_ref()?.indexes?;
    (scanned.start..scanned.end)
        .contains(&index)
        .then_some(scanned.end)
}

impl<M: Machine> GroupCore<M> {
    /// The indexes for which the peers must still scan their logs. `None` unless the repair has
    /// begun to collect entries, and has not finished.
    pub(super) fn indexes_to_scan(&self, repair: &Repair) -> Option<IndexRange> {
        let start = repair.next_index_to_scan?;
        let end = self.replica_state().snapshot_index + 1;
        (start < end).then_some(IndexRange { start, end })
    }

    /// Whether the store has all that the peers have of the entries that the snapshot had covered.
    pub(super) fn has_collected_entries(&self, repair: &Repair) -> bool {
        repair.next_index_to_scan.is_some() && self.indexes_to_scan(repair).is_none()
    }

    /// Stores the next batch of the peers' entries, once all peers have scanned for it.
    pub(super) fn collect_entries(
        &mut self,
        repair: &mut Repair,
        writes: &mut Vec<Write>,
    ) -> Result<RepairStepResult, Error> {
        let Some(wanted) = self.indexes_to_scan(repair) else {
            repair.next_index_to_scan = Some(1);
            return Ok(RepairStepResult::Advanced);
        };
        let scan_end = |answer: &RepairAnswer| scan_end_after(answer, wanted.start);
        if !self.have_all_possible_replicas_answered(repair, |answer| scan_end(answer).is_some()) {
            return Ok(RepairStepResult::WaitingForPeers);
        }

        let answers = self.repair_exchange.answers.values();
        let end = answers.filter_map(scan_end).fold(wanted.end, u64::min);
        for (index, entry) in self.scanned_entries(wanted.start..end) {
            if !self.can_read_entry(index)? {
                self.store_repaired_entry(index, entry, writes);
            }
        }
        repair.next_index_to_scan = Some(end);
        Ok(RepairStepResult::Advanced)
    }

    /// Whether the store has an intact copy of the entry at `index`.
    fn can_read_entry(&self, index: u64) -> Result<bool, log::Error> {
        match self.read_entry_to_verify(index) {
            Ok(entry) => Ok(entry.is_some()),
            Err(log::Error::CorruptEntry { .. } | log::Error::UnreadableEntry { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The entries of this replica's log in `indexes` that the peers have sent, by their indexes.
    /// A whole entry is preferred to a partial one.
    fn scanned_entries(&self, indexes: Range<u64>) -> BTreeMap<u64, LogEntry> {
        let mut entries = BTreeMap::new();
        let answers = self.repair_exchange.answers.values();
        for scan in answers.filter_map(|answer| answer.scan.as_ref()) {
            for entry in scan.entries.iter().filter_map(decode_entry) {
                let is_needed = entries.get(&entry.index).is_none_or(partial::is_partial);
                if is_needed && indexes.contains(&entry.index) && self.is_own_entry(&entry, scan) {
                    entries.insert(entry.index, entry);
                }
            }
        }
        entries
    }

    /// Whether this replica's log has had `entry`, which a peer has sent in `scan`. The peer can
    /// also have entries that were never committed.
    fn is_own_entry(&self, entry: &LogEntry, scan: &LogScan) -> bool {
        let state = self.replica_state();
        let is_committed = entry.index <= scan.commit;
        let is_term_known = entry.index > state.compacted_index
            || !terms::may_be_in_pruned_term(&state.terms, entry.index);
        entry.term == self.term_at(entry.index) && (is_committed || is_term_known)
    }

    /// Reads about [`REPAIR_STEP_BYTES`] of the intact entries in `wanted`, for a peer.
    ///
    /// The scan ends before an entry at which the device fails, because a later read may succeed.
    pub(super) fn scan_log(&self, wanted: IndexRange) -> Result<LogScan, Error> {
        let mut entries = Vec::new();
        let mut next_index = wanted.start;
        let mut bytes = 0;
        while next_index < wanted.end && bytes < REPAIR_STEP_BYTES {
            bytes += READ_OVERHEAD_BYTES;
            match self.first_stored_entry(next_index..wanted.end) {
                Ok(Some(entry)) => {
                    next_index = entry.index + 1;
                    bytes += entry.data.len();
                    entries.push(entry.into());
                }
                Ok(None) => next_index = wanted.end,
                Err(log::Error::CorruptEntry { index, .. }) => next_index = index + 1,
                Err(log::Error::UnreadableEntry { .. }) => break,
                Err(error) => return Err(error.into()),
            }
        }

        Ok(LogScan {
            indexes: Some(IndexRange {
                start: wanted.start,
                end: next_index,
            }),
            entries,
            commit: self.replica_state().commit,
        })
    }

    /// Reads the first entry in `indexes` that the store has.
    pub(super) fn first_stored_entry(
        &self,
        indexes: Range<u64>,
    ) -> Result<Option<LogEntry>, log::Error> {
        let store = self.raw_node.store().log_store();
        let generation = self.replica_state().generation;
        // With a size limit of 0, the store returns one entry.
        let mut entries = store.entries(self.group, generation, indexes, 0)?;
        Ok(entries.pop())
    }
}
