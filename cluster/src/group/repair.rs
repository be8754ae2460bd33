//! Repairs a replica that cannot read an entry or its snapshot, from the copies on other nodes.
//!
//! ```text
//! a read fails ─▶ the replica leaves Raft, and stores a snapshot of its machine
//!              ─▶ it reads the unverified entries, and asks its peers for those that fail ─▶ it returns as a follower
//! ```
//!
//! The replica keeps its term, its vote and the rest of its log. A repair needs no leader and no
//! majority: peers answer whatever their role, also during their own repair. What is left to verify
//! is persisted, so a restart continues it. For each entry, the first row that applies decides:
//!
//! | | |
//! |---|---|
//! | a peer has an entry with the same index and [term](super::terms) | it is copied |
//! | each of its parts is intact in one of the damaged copies | it is put together from them |
//! | it is applied, and the machine here or on a peer no longer needs it | it is removed |
//! | it is not applied, but a peer has applied it | the replica takes that peer's snapshot |
//! | it cannot have been committed | the log is truncated |
//! | every replica has answered that it lacks the same parts | only those are lost: see [`partial`] |
//! | every replica has answered that it has no copy | it is lost: see [`GroupCore::lost_entry_indexes`] and [`Machine::apply_lost_entry`] |
//!
//! Until then the replica waits. It acts on a loss only if the peers' answers show it
//! [twice](losses). An entry that fails with an error of the device is never given up.
//! If the device fails at the same entry again after a repair, the next repair begins with a pause.
//! The approach is that of "Protocol-Aware Recovery for Consensus-Based Storage" (Alagappan et al.,
//! FAST 2018).
//!
//! An entry is *unverified* if the repair has yet to read it, and *live* if it is applied but the
//! state machine still needs its payload. A *step* of a repair reads or fixes a batch of entries,
//! and ends with one synced write. A *shared body* is a large message body that the store keeps
//! once for all groups.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use raft::eraftpb::EntryType;
use warren_proto::transport::{LogPosition, RepairRequest};

use self::losses::Loss;
pub(super) use self::partial::EntryContent;
pub(super) use self::peers::{RepairExchange, first_repair_nonce};
use self::remedy::Remedy;
use self::scan::ScanProgress;
use self::shared_bodies::BodyReservation;
pub use self::shared_bodies::SharedBodyRepairTracker;
use self::snapshot::SnapshotDownload;
use super::compaction::uncovered_ranges;
use super::entry::ENTRY_HEADER_LEN;
use super::terms::{self, LogEnd};
use super::{Effect, Error, GroupCore};
use crate::NodeId;
use crate::log::bodies::BodyKey;
use crate::log::{self, LogEntry, ReplicaState, Write};
use crate::machine::Machine;

mod losses;
mod partial;
mod peers;
mod remedy;
mod scan;
mod shared_bodies;
mod snapshot;

/// The number by which the log writer reports a repair's writes as persisted. It cannot collide
/// with `Ready` numbers, which count from 1.
const REPAIR_WRITE_NUMBER: u64 = u64::MAX - 1;

/// The payload of the internal entry that takes the place of one that was lost before it was
/// applied.
const LOST_ENTRY_PAYLOAD: &[u8] = &[2];

/// After a damaged entry, this many following entries are verified too, because damage often spans
/// several.
const ENTRIES_VERIFIED_AFTER_DAMAGE: u64 = 64;

/// One step of a repair reads about this many bytes, and one answer to a peer has about as many.
const REPAIR_STEP_BYTES: usize = 4 << 20;

/// Each read counts as this many bytes towards [`REPAIR_STEP_BYTES`], on top of the size of its
/// entry.
const READ_OVERHEAD_BYTES: usize = 4 << 10;

/// After this many ticks without progress, a repair reads the failed entries again, and repeats its
/// request to the peers.
const REPAIR_RETRY_INTERVAL_TICKS: u64 = 10;

/// If another group's repair on this node has requested a shared message body that this repair
/// lacks too, this repair waits for that request. After this many ticks without progress, it
/// requests the entry itself.
const SHARED_BODY_WAIT_TICKS: u64 = 3 * REPAIR_RETRY_INTERVAL_TICKS;

/// While a repair makes no progress, the replica logs what it waits for at this interval.
const STALL_LOG_INTERVAL_TICKS: u64 = 300;

/// The state of a replica's running repair of its damaged log or snapshot.
#[derive(Debug, Default)]
pub(super) struct Repair {
    /// The stored snapshot is damaged, so the machine is empty.
    is_snapshot_damaged: bool,
    /// Whether every missing entry that the state machine needs must be restored now. Otherwise the
    /// repair may postpone one, because the entries that are not applied yet may make it unneeded.
    needs_all_live_entries: bool,
    /// The write of the last step is not persisted yet. The log must not be read until it is.
    is_write_in_flight: bool,
    /// The entries that the last step could not read, by their indexes.
    unreadable_entries: BTreeMap<u64, UnreadableCause>,
    /// The peer's snapshot that the repair is fetching, if any.
    snapshot_download: Option<SnapshotDownload>,
    /// The nodes that can have a replica. `None` until [`GroupCore::set_possible_replica_nodes`]
    /// names them.
    possible_replica_nodes: Option<Vec<NodeId>>,
    /// A loss was suspected after `possible_replica_nodes` was last known to be current.
    needs_current_replica_nodes: bool,
    /// The losses that earlier answers of the peers have shown, since the last step that has
    /// advanced the repair.
    suspected_losses: BTreeSet<Loss>,
    /// What the peers' [scan] of their logs has brought so far. `None` unless the replica must
    /// rebuild its machine.
    scan: Option<ScanProgress>,
    /// The repair takes no step for this many more ticks. It still answers its peers.
    pause_ticks_left: u64,
    ticks_without_progress: u64,
    /// The peers have been asked for what the repair needs now.
    has_asked_peers: bool,
    /// The shared message bodies that this repair has requested on behalf of all repairs of the
    /// node.
    body_reservation: BodyReservation,
}

/// Why an entry cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UnreadableCause {
    /// The entry is stored, but damaged or of the wrong term.
    Corrupt,
    /// The store does not have the entry.
    Missing,
    /// The disk has reported an IO error, which may be temporary.
    IoError,
}

/// How one step of a repair has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RepairStepResult {
    /// The step has changed the log or the replica state, and that must be written.
    Advanced,
    /// The repair needs answers from its peers.
    WaitingForPeers,
}

impl Repair {
    /// The repair that a replica with this `state` needs when it is opened, if any.
    /// `is_snapshot_damaged` says that its snapshot could not be read.
    pub(super) fn needed_at_open(
        state: &ReplicaState,
        is_snapshot_damaged: bool,
    ) -> Option<Box<Self>> {
        if !is_snapshot_damaged && !has_unverified_entries(state) {
            return None;
        }
        Some(Box::new(Self {
            is_snapshot_damaged,
            ..Self::default()
        }))
    }

    /// Handles the report that the write with this `number` is persisted. Writes that raft-rs had
    /// caused before the repair are ignored.
    pub(super) fn handle_persisted(&mut self, number: u64) {
        if number == REPAIR_WRITE_NUMBER {
            self.is_write_in_flight = false;
        }
    }

    fn is_paused(&self) -> bool {
        self.pause_ticks_left > 0
    }

    /// Resets the state of the finished repair step. The next step begins once this step's write is
    /// persisted.
    fn finish_step(&mut self) {
        self.unreadable_entries.clear();
        self.suspected_losses.clear();
        self.is_write_in_flight = true;
        self.has_asked_peers = false;
        self.ticks_without_progress = 0;
        self.snapshot_download = None;
    }
}

/// Whether a repair has yet to read some entries of the replica with this `state`.
fn has_unverified_entries(state: &ReplicaState) -> bool {
    state.unverified_end > 0
}

impl<M: Machine> GroupCore<M> {
    /// Whether the replica has left Raft to repair its log.
    pub fn is_repairing(&self) -> bool {
        self.repair.is_some()
    }

    /// Whether a repair has postponed missing entries that the state machine may still need. The
    /// replica then takes part in Raft, but it is no full copy of the log.
    pub(super) fn has_deferred_entries(&self) -> bool {
        self.replica_state().verifies_again_at > 0
    }

    /// The indexes, ascending, of the entries that the state machine still needs but of which no
    /// replica has a whole copy. A leader must make the machine forget what is lost.
    pub fn lost_entry_indexes(&self) -> impl Iterator<Item = u64> {
        let lost_indexes = self.replica_state().lost.iter().copied();
        lost_indexes.filter(|index| self.machine.is_live(*index))
    }

    /// Whether a repair has found that no replica has a whole copy of the entry at `index`.
    pub(super) fn is_known_lost(&self, index: u64) -> bool {
        self.replica_state().lost.binary_search(&index).is_ok()
    }

    /// Begins a repair for the read that has failed with `error`: the replica leaves Raft, as in a
    /// crash. If a repair is in progress, only adds to the entries that it must verify.
    pub(super) fn begin_repair(
        &mut self,
        error: &log::Error,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<(), Error> {
        let last_index = self.raw_node.store().last_appended_index();
        match *error {
            // Entries seldom go missing alone, and the others can be anywhere.
            log::Error::MissingEntry { .. } => self.mark_unverified(1..last_index + 1),
            log::Error::CorruptEntry { index, .. } | log::Error::UnreadableEntry { index, .. } => {
                self.mark_unverified(index..index + 1);
            }
            _ => {}
        }
        if self.is_repairing() {
            return Ok(());
        }
        tracing::warn!(
            group = self.group.get(),
            %error,
            "the replica cannot read its log, and repairs it"
        );

        let mut writes = Vec::new();
        self.machine.take_freed_indexes(&mut self.freed_indexes);
        self.remove_freed_entries(&mut writes, out);
        if self.applied_index > 0 {
            // From now on, nothing that is applied has to be applied again.
            self.store_snapshot(&mut writes);
        }
        self.restart_raft(last_index)?;
        self.discard_repair_answers();

        // An entry that was needed has turned out to be missing, so this repair postpones none.
        let needs_all_live_entries = matches!(error, log::Error::MissingEntry { .. });
        if needs_all_live_entries {
            self.replica_state_mut().verifies_again_at = 0;
        }
        let pause_ticks_left = self.record_device_error(error);
        self.repair = Some(Box::new(Repair {
            needs_all_live_entries,
            is_write_in_flight: true,
            pause_ticks_left,
            ..Repair::default()
        }));
        self.submit_repair_writes(writes, out);
        Ok(())
    }

    /// Remembers the entry at which the device has failed, if `error` is of that kind. Returns for
    /// how many ticks the repair for `error` must pause.
    ///
    /// A repair cannot mend every error of the device: a bad sector fails each read of a range that
    /// crosses it, even after its entries were written anew. Without a pause, repairs would follow
    /// each other as fast as the disk can sync.
    fn record_device_error(&mut self, error: &log::Error) -> u64 {
        let log::Error::UnreadableEntry { index, .. } = *error else {
            return 0;
        };
        let has_failed_before = index == self.last_device_error_index;
        self.last_device_error_index = index;

        if has_failed_before {
            REPAIR_RETRY_INTERVAL_TICKS
        } else {
            0
        }
    }

    /// Fails with a missing-entry error if an earlier repair has postponed entries that are due to
    /// be verified once the log is applied up to `applied`.
    ///
    /// A repair postpones a missing entry if applying the rest of the log may make it unneeded.
    /// When that rest is applied, the error from this function starts a repair that postpones none.
    pub(super) fn check_deferred_entries(&self, applied: u64) -> Result<(), log::Error> {
        let state = self.replica_state();
        let due_index = state
            .verifies_again_at
            .min(self.raw_node.store().last_appended_index());
        if due_index == 0 || due_index > applied {
            return Ok(());
        }
        Err(log::Error::MissingEntry {
            group: self.group,
            index: state.compacted_index,
        })
    }

    /// Widens the range of entries that the repair must read and check so that it covers `indexes`,
    /// as far as the log reaches.
    fn mark_unverified(&mut self, indexes: Range<u64>) {
        let end = indexes
            .end
            .min(self.raw_node.store().last_appended_index() + 1);
        if indexes.start >= end {
            return;
        }

        let state = self.replica_state_mut();
        state.unverified_start = if has_unverified_entries(state) {
            state.unverified_start.min(indexes.start)
        } else {
            indexes.start
        };
        state.unverified_end = state.unverified_end.max(end);
    }

    /// Emits the `writes` of one repair step and the replica state, as one synced write.
    fn submit_repair_writes(&self, mut writes: Vec<Write>, out: &mut Vec<Effect<M::Effect>>) {
        writes.push(self.replica_state_write());
        out.push(Effect::Write {
            writes,
            sync: true,
            number: Some(REPAIR_WRITE_NUMBER),
        });
    }

    /// Handles a tick during a repair. A repair that makes no progress reads and asks again, and
    /// from time to time tells the operator and starts over with fresh answers.
    pub(super) fn tick_repair(&mut self) {
        let Some(repair) = &mut self.repair else {
            return;
        };
        repair.pause_ticks_left = repair.pause_ticks_left.saturating_sub(1);
        repair.ticks_without_progress += 1;

        if repair
            .ticks_without_progress
            .is_multiple_of(STALL_LOG_INTERVAL_TICKS)
        {
            tracing::error!(
                group = self.group.get(),
                entries = ?repair.unreadable_entries.keys(),
                lacks_snapshot = repair.is_snapshot_damaged,
                "no running node has what this replica cannot read: start the other nodes, or see \
                 the guide on recovery"
            );
            repair.snapshot_download = None;
            self.repair_exchange.answers.clear();
        }
        if repair
            .ticks_without_progress
            .is_multiple_of(REPAIR_RETRY_INTERVAL_TICKS)
        {
            repair.unreadable_entries.clear();
            repair.has_asked_peers = false;
        }
    }

    /// Begins a repair if a read has failed, answers the peers' repair requests, and takes the next
    /// step of this replica's own repair. When all is verified, the replica rejoins Raft.
    pub(super) fn poll_repair(&mut self, out: &mut Vec<Effect<M::Effect>>) -> Result<(), Error> {
        if let Some(error) = self.pending_read_error.take() {
            self.begin_repair(&error, out)?;
        }
        if self
            .repair
            .as_ref()
            .is_some_and(|repair| repair.is_write_in_flight)
        {
            return Ok(());
        }
        self.poll_repair_exchange(out)?;

        let Some(mut repair) = self.repair.take_if(|repair| !repair.is_paused()) else {
            return Ok(());
        };
        if !repair.is_snapshot_damaged && !has_unverified_entries(self.replica_state()) {
            tracing::info!(
                group = self.group.get(),
                "the replica has verified its log, and returns to its group"
            );
            self.discard_repair_answers();
            return self.restart_raft(self.raw_node.store().last_appended_index());
        }

        let mut writes = Vec::new();
        match self.take_repair_step(&mut repair, &mut writes, out)? {
            RepairStepResult::Advanced => {
                repair.finish_step();
                self.submit_repair_writes(writes, out);
            }
            RepairStepResult::WaitingForPeers if repair.has_asked_peers => {}
            RepairStepResult::WaitingForPeers => self.request_repair_from_peers(&mut repair, out),
        }
        self.repair = Some(repair);
        Ok(())
    }

    /// Repairs as much as the peers' answers allow: first the machine, then the entries.
    fn take_repair_step(
        &mut self,
        repair: &mut Repair,
        writes: &mut Vec<Write>,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<RepairStepResult, Error> {
        assert!(
            !repair.is_write_in_flight,
            "a repair reads the log only when its last write is persisted"
        );

        let download_result = self.continue_download(repair, writes, out)?;
        if download_result == RepairStepResult::Advanced {
            Ok(RepairStepResult::Advanced)
        } else if repair.is_snapshot_damaged {
            self.replace_damaged_snapshot(repair, writes, out)
        } else {
            self.repair_entries(repair, writes, out)
        }
    }

    /// Asks the peers for the entries that cannot be read, for the next chunk of a snapshot that is
    /// being fetched, and for the next part of a scan.
    fn request_repair_from_peers(&self, repair: &mut Repair, out: &mut Vec<Effect<M::Effect>>) {
        repair.has_asked_peers = true;
        // The previous reservation is released only now, when the bodies that it has fetched are
        // written.
        repair.body_reservation = BodyReservation::new(self.options.body_repair_tracker.clone());

        let mut request = RepairRequest::default();
        for &index in repair.unreadable_entries.keys() {
            // If other repairs have asked for all that the entry lacks, their answers repair it
            // too.
            let lacking_bodies = self.missing_shared_bodies(index);
            let reserved_count = repair.body_reservation.reserve(&lacking_bodies);
            let is_left_to_others = !lacking_bodies.is_empty() && reserved_count == 0;
            if !is_left_to_others || repair.ticks_without_progress >= SHARED_BODY_WAIT_TICKS {
                let term = self.term_at(index);
                request.entries.push(LogPosition { index, term });
            }
        }

        if let Some(download) = &repair.snapshot_download {
            request.snapshot_from = download.from.get();
            request.offer = download.snapshot_index;
            request.chunk = download.chunks.len() as u32;
        }
        request.scan = self.indexes_to_scan(repair);
        self.broadcast_repair_request(request, out);
    }

    /// The shared bodies of the entry at `index` that the store lacks; none if the rest of the
    /// entry cannot be read either.
    fn missing_shared_bodies(&self, index: u64) -> Vec<BodyKey> {
        let store = self.raw_node.store().log_store();
        let generation = self.replica_state().generation;
        let Ok(Some(stripped)) = store.stripped_entry(self.group, generation, index) else {
            return Vec::new();
        };
        let keys = stripped.references.iter().map(|reference| reference.key);
        keys.filter(|key| !store.has_shared_body(key)).collect()
    }

    /// The term that this log's entry at `index` has, which is known even if the entry cannot be
    /// read.
    pub(super) fn term_at(&self, index: u64) -> u64 {
        terms::term_at(&self.replica_state().terms, index)
    }

    /// The end of the log that was handed to the writer, including entries that cannot be read.
    fn stored_log_end(&self) -> LogEnd {
        LogEnd::new(
            &self.replica_state().terms,
            self.raw_node.store().last_appended_index(),
        )
    }

    /// Reads the entry at `index` in order to verify it. The result lacks the entry's shared bodies
    /// if another repair has just read all of them.
    fn read_entry_to_verify(&self, index: u64) -> Result<Option<LogEntry>, log::Error> {
        let store = self.raw_node.store().log_store();
        let generation = self.replica_state().generation;
        let Some(stripped) = store.stripped_entry(self.group, generation, index)? else {
            return Ok(None);
        };

        let bodies = &self.options.body_repair_tracker;
        let keys = stripped.references.iter().map(|reference| reference.key);
        if keys
            .clone()
            .all(|key| store.has_shared_body(&key) && bodies.is_verified(&key))
        {
            return Ok(Some(stripped.entry));
        }

        let whole_entry = store.entry(self.group, generation, index)?;
        bodies.mark_verified(keys);
        Ok(whole_entry)
    }

    /// Reads the next unverified entries, and records those that fail in
    /// `repair.unreadable_entries`. The unverified range then begins with the first that has
    /// failed, or after the last that was read.
    fn verify_next_entries(
        &mut self,
        repair: &mut Repair,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<(), Error> {
        let start = self.replica_state().unverified_start;
        let first_uncompacted = self.replica_state().compacted_index + 1;

        // The log must have the live entries of its compacted part, and all later entries.
        let live = self.machine.live_index_ranges();
        let needed_indexes = live
            .iter()
            .map(|range| range.start..range.end.min(first_uncompacted))
            .chain(std::iter::once(first_uncompacted..u64::MAX))
            .flat_map(|range| range.start.max(start)..range.end);

        let mut next_index = start;
        let mut read_bytes = 0;
        for index in needed_indexes {
            next_index = index;
            if index >= self.replica_state().unverified_end || read_bytes >= REPAIR_STEP_BYTES {
                break;
            }

            read_bytes += READ_OVERHEAD_BYTES;
            let cause = match self.read_entry_to_verify(index) {
                Ok(Some(entry)) if entry.term == self.term_at(index) => {
                    read_bytes += entry.data.len();
                    continue;
                }
                Ok(None) if self.is_known_lost(index) => continue,
                Ok(None) => UnreadableCause::Missing,
                Ok(Some(_)) | Err(log::Error::CorruptEntry { .. }) => UnreadableCause::Corrupt,
                Err(log::Error::UnreadableEntry { .. }) => UnreadableCause::IoError,
                Err(error) => return Err(error.into()),
            };
            repair.unreadable_entries.insert(index, cause);
            self.mark_unverified(index..index + 1 + ENTRIES_VERIFIED_AFTER_DAMAGE);
        }

        if self.replica_state().is_salvaged {
            let compacted_ranges =
                uncovered_ranges(start..next_index.min(first_uncompacted), &live);
            self.remove_compacted_leftovers(compacted_ranges, out);
        }

        let first_unreadable_index = repair.unreadable_entries.keys().next().copied();
        let state = self.replica_state_mut();
        state.unverified_start = first_unreadable_index.unwrap_or(next_index);
        if state.unverified_start >= state.unverified_end {
            state.unverified_start = 0;
            state.unverified_end = 0;
        }
        Ok(())
    }

    /// Removes any entries that are still stored in `ranges`, although compaction has removed them
    /// before. A store that has lost synced writes may have lost that removal, and no later
    /// compaction would cover these ranges.
    fn remove_compacted_leftovers(
        &self,
        mut ranges: Vec<Range<u64>>,
        out: &mut Vec<Effect<M::Effect>>,
    ) {
        let store = self.raw_node.store().log_store();
        let generation = self.replica_state().generation;

        // Most ranges are empty, and removing a wide one would slow down the store's reads for
        // nothing.
        ranges.retain(|range| {
            let first_entry = store.stripped_entries(self.group, generation, range.clone(), 0);
            let is_empty = first_entry.is_ok_and(|entries| entries.is_empty());
            !is_empty
        });
        if !ranges.is_empty() {
            out.push(Effect::unsynced_write(vec![
                self.entry_removal_write(ranges),
            ]));
        }
    }

    /// Repairs the unreadable entries in the order of their indexes, as far as the peers' answers
    /// allow. If no unreadable entry is known, first reads the next unverified entries to find
    /// some.
    fn repair_entries(
        &mut self,
        repair: &mut Repair,
        writes: &mut Vec<Write>,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<RepairStepResult, Error> {
        if repair.unreadable_entries.is_empty() {
            self.verify_next_entries(repair, out)?;
        }
        let Some(&first_unreadable_index) = repair.unreadable_entries.keys().next() else {
            return Ok(RepairStepResult::Advanced);
        };

        // Damage that was reported since the last step can lie before the known unreadable entries.
        let are_earlier_entries_verified =
            first_unreadable_index == self.replica_state().unverified_start;
        let new_losses = self.new_entry_losses(repair);
        let mut result = RepairStepResult::WaitingForPeers;
        let mut is_blocked = false;
        for (index, cause) in repair.unreadable_entries.clone() {
            if new_losses.contains(&Loss::Entry(index)) {
                is_blocked = true;
                continue;
            }

            match self.choose_remedy(repair, index, cause, is_blocked) {
                Remedy::StoreCopy(entry) => self.store_repaired_entry(index, entry, writes),
                Remedy::RemoveFreed => self.remove_applied_entry(index, writes),
                Remedy::RemoveLost => {
                    self.replica_state_mut().has_given_up = true;
                    self.remove_applied_entry(index, writes);
                }
                Remedy::Defer if are_earlier_entries_verified => {
                    self.compact_to(index, writes);
                    self.replica_state_mut().verifies_again_at =
                        self.raw_node.store().last_appended_index();
                }
                Remedy::DownloadSnapshot(peer) => {
                    repair.start_download(peer);
                    break;
                }
                Remedy::Truncate => {
                    tracing::warn!(
                        group = self.group.get(),
                        index,
                        "the log is truncated at a damaged entry that was not committed"
                    );
                    self.truncate_after(index - 1, writes)?;
                    return Ok(RepairStepResult::Advanced);
                }
                Remedy::MarkLost => self.mark_entry_lost(index, writes),
                Remedy::Defer | Remedy::Wait => {
                    is_blocked = true;
                    continue;
                }
            }

            result = RepairStepResult::Advanced;
            if are_earlier_entries_verified && !is_blocked {
                self.replica_state_mut().unverified_start = index + 1;
            }
        }

        self.suspect_losses(repair, new_losses);
        Ok(result)
    }

    /// Stores `entry` in the place of the damaged entry at `index`. If it has only a part of the
    /// original payload, or is the placeholder for a lost entry, also records that loss.
    fn store_repaired_entry(&mut self, index: u64, entry: LogEntry, writes: &mut Vec<Write>) {
        assert_eq!(
            (entry.index, entry.term),
            (index, self.term_at(index)),
            "index and term identify an entry in all logs"
        );

        if partial::has_lost_content(&entry) {
            self.replica_state_mut().has_given_up = true;
        }
        if partial::is_partial(&entry) && index <= self.applied_index {
            self.record_lost_entry(index, writes);
        }
        writes.push(self.entry_overwrite_write(entry));
    }

    /// Replaces the unapplied entry at `index`, which no replica has, with an internal entry that
    /// tells the machine of the loss.
    fn mark_entry_lost(&mut self, index: u64, writes: &mut Vec<Write>) {
        assert!(
            index > self.applied_index,
            "only an entry that is yet to be applied is marked as lost"
        );
        tracing::error!(
            group = self.group.get(),
            index,
            "no replica has this entry: the group goes on without it"
        );
        self.replica_state_mut().has_given_up = true;

        // A header of zeros has the internal version, and no time.
        let data = [&[0; ENTRY_HEADER_LEN], LOST_ENTRY_PAYLOAD].concat();
        writes.push(self.entry_overwrite_write(LogEntry {
            index,
            term: self.term_at(index),
            kind: EntryType::EntryNormal as u8,
            data: data.into(),
        }));
    }

    /// Returns the write that puts `entry` in the place of the stored one, and leaves the later
    /// entries as they are.
    fn entry_overwrite_write(&self, entry: LogEntry) -> Write {
        Write::Append {
            group: self.group,
            log_generation: self.replica_state().generation,
            // An append removes the entries after it up to this index, so it removes none.
            previous_last_index: entry.index,
            entries: vec![entry],
        }
    }

    /// Removes the damaged entry at `index`, which is applied, and goes on without it.
    fn remove_applied_entry(&mut self, index: u64, writes: &mut Vec<Write>) {
        self.record_lost_entry(index, writes);
        let indexes = index..index + 1;
        writes.push(self.entry_removal_write(vec![indexes]));
    }

    /// Records that the applied entry at `index` is lost, wholly or in part. Compacts the log up to
    /// it, because no follower must get it in an append.
    fn record_lost_entry(&mut self, index: u64, writes: &mut Vec<Write>) {
        self.compact_to(index, writes);
        if !self.machine.is_live(index) {
            return;
        }
        let lost_indexes = &mut self.replica_state_mut().lost;
        if let Err(position) = lost_indexes.binary_search(&index) {
            lost_indexes.insert(position, index);
        }
    }

    /// Removes the entries after `last_index`, and restarts raft-rs on the shorter log.
    fn truncate_after(&mut self, last_index: u64, writes: &mut Vec<Write>) -> Result<(), Error> {
        assert!(
            last_index >= self.applied_index,
            "an applied entry is never truncated"
        );
        let tail = last_index + 1..self.raw_node.store().last_appended_index() + 1;
        writes.push(self.entry_removal_write(vec![tail]));

        let state = self.replica_state_mut();
        state.terms.retain(|start| start.index <= last_index);
        state.unverified_end = state.unverified_end.min(last_index + 1);
        self.discard_repair_answers();
        self.restart_raft(last_index)
    }
}
