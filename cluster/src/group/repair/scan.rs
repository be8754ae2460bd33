//! Collects the peers' entries for a replica that must rebuild its machine from its stored entries.
//!
//! Without its snapshot, the replica cannot tell an entry that it has rightly removed from one that
//! its disk has lost. So it cannot ask for single entries. Instead the peers *scan* their logs, and
//! send all that they have stored up to the snapshot's index, a batch for each request. The replica
//! stores the best copy of each entry that it cannot read itself.
//!
//! A copy must have the term that the replica knows for its index. That knowledge is exact only for
//! [live entries](crate::group::terms). So the replica can also take an entry that was never
//! committed, from a peer that has been away since that entry's term. Refusing such entries would
//! also refuse committed ones, which look the same. The machine is therefore told of a loss before
//! it applies any entry of a compacted log.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use warren_proto::transport::{IndexRange, RepairAnswer};

use super::{READ_OVERHEAD_BYTES, REPAIR_STEP_BYTES, Repair, RepairStepResult, partial};
use crate::group::{Error, GroupCore};
use crate::log::remains::DamagedEntry;
use crate::log::{self, LogEntry, Write};
use crate::machine::Machine;

/// How far a replica has come with collecting its peers' entries.
#[derive(Debug, Default)]
pub(super) struct ScanProgress {
    /// The scans have covered all entries up to this index.
    scanned_index: u64,
    /// The entries of which some parts are damaged in all copies so far. Storing them would give up
    /// those parts, so they wait here until the repair [may do that](super::losses).
    partial_entries: Vec<LogEntry>,
}

impl Repair {
    /// Takes the [partial entries](partial) that the scan has put together.
    pub(super) fn take_partial_entries(&mut self) -> Vec<LogEntry> {
        match &mut self.scan {
            Some(progress) => std::mem::take(&mut progress.partial_entries),
            None => Vec::new(),
        }
    }
}

/// All that a replica has stored in a range of its log.
#[derive(Default)]
pub(super) struct Scan {
    /// The index after the last one of the range.
    pub(super) end: u64,
    /// The entries that can be read, by their indexes.
    pub(super) intact: BTreeMap<u64, LogEntry>,
    /// What is left of the other entries, by their indexes.
    pub(super) damaged: BTreeMap<u64, DamagedEntry>,
}

/// The index after the last one that the scan in `answer` covers, if that scan covers `index`.
fn scan_end_after(answer: &RepairAnswer, index: u64) -> Option<u64> {
    let scanned = answer.scanned?;
    (scanned.start..scanned.end)
        .contains(&index)
        .then_some(scanned.end)
}

/// The indexes of the entries of which `answer` has an intact or a damaged copy.
fn indexes_of_copies(answer: &RepairAnswer) -> impl Iterator<Item = u64> {
    let damaged = answer.remains.iter().flat_map(|remains| &remains.entry);
    let copies = answer.entries.iter().chain(damaged);
    copies.map(|entry| entry.index)
}

impl<M: Machine> GroupCore<M> {
    /// The indexes for which the peers must still scan their logs. `None` unless the repair has
    /// begun to collect entries, and has not finished.
    pub(super) fn indexes_to_scan(&self, repair: &Repair) -> Option<IndexRange> {
        let start = repair.scan.as_ref()?.scanned_index + 1;
        let end = self.replica_state().snapshot_index + 1;
        (start < end).then_some(IndexRange { start, end })
    }

    /// Whether the store has all that the peers have of the entries that the snapshot had covered.
    pub(super) fn has_collected_entries(&self, repair: &Repair) -> bool {
        repair.scan.is_some() && self.indexes_to_scan(repair).is_none()
    }

    /// Stores the next batch of the peers' entries, once all peers have scanned for it.
    pub(super) fn collect_entries(
        &mut self,
        repair: &mut Repair,
        writes: &mut Vec<Write>,
    ) -> Result<RepairStepResult, Error> {
        let Some(wanted) = self.indexes_to_scan(repair) else {
            // A finished step makes the repair ask its peers, which are to scan from now on.
            repair.scan = Some(ScanProgress::default());
            return Ok(RepairStepResult::Advanced);
        };
        let scan_end = |answer: &RepairAnswer| scan_end_after(answer, wanted.start);
        if !self.have_all_possible_replicas_answered(repair, |answer| scan_end(answer).is_some()) {
            return Ok(RepairStepResult::WaitingForPeers);
        }

        let answers = self.repair_exchange.answers.values();
        let common_end = answers.filter_map(scan_end).fold(wanted.end, u64::min);
        let mut local = self.scan_log(wanted.start..common_end)?;
        let scanned = wanted.start..local.end;
        if scanned.is_empty() {
            return Ok(RepairStepResult::WaitingForPeers);
        }

        let answers = self.repair_exchange.answers.values();
        let mut indexes: BTreeSet<u64> = answers.flat_map(indexes_of_copies).collect();
        indexes.extend(local.damaged.keys());
        indexes.retain(|index| scanned.contains(index) && !local.intact.contains_key(index));

        let progress = repair.scan.as_mut().expect("the scan has begun");
        for index in indexes {
            let term = self.term_at(index);
            let local_remains = local.damaged.remove(&index);
            let Some(copy) = self.repair_exchange.best_copy(index, term, local_remains) else {
                continue;
            };
            if copy.damaged_ranges.is_empty() {
                self.store_repaired_entry(index, copy.entry, writes);
            } else if let Some(entry) = partial::build_partial_entry(&copy) {
                progress.partial_entries.push(entry);
            }
        }
        progress.scanned_index = scanned.end - 1;
        Ok(RepairStepResult::Advanced)
    }

    /// Reads about [`REPAIR_STEP_BYTES`] of the first entries in `indexes`.
    ///
    /// The scan ends before an entry at which the device fails, because a later read may succeed.
    pub(super) fn scan_log(&self, indexes: Range<u64>) -> Result<Scan, Error> {
        let mut scan = Scan {
            end: indexes.start,
            ..Scan::default()
        };
        let mut bytes = 0;
        while scan.end < indexes.end && bytes < REPAIR_STEP_BYTES {
            match self.extend_scan(&mut scan, indexes.end) {
                Ok(read_bytes) => bytes += READ_OVERHEAD_BYTES + read_bytes,
                Err(log::Error::UnreadableEntry { .. }) => break,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(scan)
    }

    /// Extends `scan` by the next stored entry, or up to `end` if there is none before that index.
    /// Returns the size of the data that was added.
    fn extend_scan(&self, scan: &mut Scan, end: u64) -> Result<usize, log::Error> {
        let mut bytes = 0;
        match self.first_stored_entry(scan.end..end) {
            Ok(Some(entry)) => {
                bytes = entry.data.len();
                scan.end = entry.index + 1;
                scan.intact.insert(entry.index, entry);
            }
            Ok(None) => scan.end = end,
            Err(log::Error::CorruptEntry { index, .. }) => {
                if let Some(remains) = self.read_intact_parts(index)? {
                    bytes = remains.entry.data.len();
                    scan.damaged.insert(index, remains);
                }
                scan.end = index + 1;
            }
            Err(error) => return Err(error),
        }
        Ok(bytes)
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
