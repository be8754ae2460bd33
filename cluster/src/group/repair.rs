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
//! | every replica has answered that it has no copy | it is lost: see [`GroupCore::lost_entries`] and [`Machine::apply_lost`] |
//!
//! Until then the replica waits. An entry that fails with an error of the device is never given up.
//! The approach is that of "Protocol-Aware Recovery for Consensus-Based Storage" (Alagappan et al.,
//! FAST 2018).
//!
//! An entry is *unverified* if the repair has yet to read it, and *live* if it is applied but the
//! state machine still needs its payload. A *step* of a repair reads or fixes a batch of entries,
//! and ends with one synced write. A *shared body* is a large message body that the store keeps
//! once for all groups.

use std::collections::BTreeMap;
use std::ops::Range;

use raft::eraftpb::EntryType;
use warren_proto::transport::{LogPosition, RepairRequest};

pub(super) use self::partial::Content;
pub(super) use self::peers::{PeerQueries, first_nonce};
use self::remedy::Remedy;
use self::shared_bodies::BodyReservation;
pub use self::shared_bodies::RepairedBodies;
use self::snapshot::Download;
use super::compaction::gaps;
use super::entry::ENTRY_HEADER_LEN;
use super::terms::{self, LogEnd};
use super::{Effect, Error, GroupCore};
use crate::NodeId;
use crate::log::bodies::BodyKey;
use crate::log::{self, LogEntry, ReplicaState, Write};
use crate::machine::Machine;

mod partial;
mod peers;
mod remedy;
mod shared_bodies;
mod snapshot;

/// The number by which the log writer reports a repair's writes as persisted. It cannot collide
/// with `Ready` numbers, which count from 1.
const REPAIR_WRITE_NUMBER: u64 = u64::MAX - 1;

/// The payload of the internal entry that takes the place of one that was lost before it was
/// applied.
pub(super) const LOST_PAYLOAD: &[u8] = &[2];

/// Damage often spans neighbours, so this many entries after a damaged one are verified too.
const VERIFIED_NEIGHBOURS: u64 = 64;

/// One step of a repair reads about this many bytes, and one answer to a peer has about as many.
const STEP_BYTES: usize = 4 << 20;

/// Each read counts as this many bytes towards [`STEP_BYTES`], on top of the size of its entry.
const READ_OVERHEAD_BYTES: usize = 4 << 10;

/// After this many ticks without progress, a repair reads the failed entries again, and repeats its
/// request to the peers.
const RETRY_TICKS: u64 = 10;

/// If another group's repair on this node has requested a shared message body that this repair
/// lacks too, this repair waits for that request. After this many ticks without progress, it
/// requests the entry itself.
const SHARED_BODY_WAIT_TICKS: u64 = 3 * RETRY_TICKS;

/// While a repair makes no progress, the replica logs what it waits for at this interval.
const COMPLAINT_TICKS: u64 = 300;

/// The state of a replica's running repair of its damaged log or snapshot.
#[derive(Debug, Default)]
pub(super) struct Repair {
    /// The stored snapshot is damaged, so the machine is empty.
    lacks_machine: bool,
    /// Whether every missing entry that the state machine needs must be restored now. Otherwise the
    /// repair may postpone one, because the entries that are not applied yet may make it unneeded.
    needs_all_live_entries: bool,
    /// The write of the last step is not persisted yet. The log must not be read until it is.
    is_writing: bool,
    /// The entries that the last step could not read, by their indexes.
    faults: BTreeMap<u64, Fault>,
    /// The peer's snapshot that the repair is fetching, if any.
    download: Option<Download>,
    /// The nodes that can have a replica. `None` until [`GroupCore::set_holders`] names them.
    holders: Option<Vec<NodeId>>,
    ticks_without_progress: u64,
    /// The peers have been asked for what the repair needs now.
    has_asked: bool,
    /// The shared message bodies that this repair has requested on behalf of all repairs of the
    /// node.
    reservation: BodyReservation,
}

/// Why an entry cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// The entry is stored, but damaged or of the wrong term.
    Corrupt,
    /// The store does not have the entry.
    Missing,
    /// The disk has reported an IO error, which may be temporary.
    Device,
}

/// How one step of a repair has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StepResult {
    /// The step has changed the log or the replica state, and that must be written.
    Advanced,
    /// The repair needs answers from its peers.
    Waiting,
}

impl Repair {
    /// The repair that a replica with this `state` needs when it is opened, if any. `lacks_machine`
    /// says that its snapshot could not be read.
    pub(super) fn needed_at_open(state: &ReplicaState, lacks_machine: bool) -> Option<Box<Self>> {
        if !lacks_machine && !has_unverified_entries(state) {
            return None;
        }
        Some(Box::new(Self {
            lacks_machine,
            ..Self::default()
        }))
    }

    /// Handles the report that the write with this `number` is persisted. Writes that raft-rs had
    /// caused before the repair are ignored.
    pub(super) fn handle_persisted(&mut self, number: u64) {
        if number == REPAIR_WRITE_NUMBER {
            self.is_writing = false;
        }
    }

    /// Resets the state of the finished repair step. The next step begins once this step's write is
    /// persisted.
    fn finish_step(&mut self) {
        self.faults.clear();
        self.is_writing = true;
        self.has_asked = false;
        self.ticks_without_progress = 0;
        self.download = None;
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

    /// Tells a repair in progress which nodes can have a replica of the group. The list must come
    /// from a source that is up to date.
    ///
    /// Without it, the repair gives nothing up as lost: the members that the log names may be old.
    pub fn set_holders(&mut self, holders: Vec<NodeId>) {
        if let Some(repair) = &mut self.repair {
            repair.holders = Some(holders);
        }
    }

    /// The indexes, ascending, of the entries that the state machine still needs but of which no
    /// replica has a whole copy. A leader must make the machine forget what is lost.
    pub fn lost_entries(&self) -> impl Iterator<Item = u64> {
        let lost_indexes = self.state().lost.iter().copied();
        lost_indexes.filter(|index| self.machine.is_live(*index))
    }

    /// Whether a repair has found that no replica has a whole copy of the entry at `index`.
    pub(super) fn is_known_lost(&self, index: u64) -> bool {
        self.state().lost.binary_search(&index).is_ok()
    }

    /// Begins a repair for the read that has failed with `error`: the replica leaves Raft, as in a
    /// crash. If a repair is in progress, only adds to the entries that it must verify.
    pub(super) fn begin_repair(
        &mut self,
        error: &log::Error,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<(), Error> {
        let last_index = self.raw_node.store().stored_last();
        match *error {
            // Entries seldom go missing alone, and the others can be anywhere.
            log::Error::Missing { .. } => self.mark_unverified(1..last_index + 1),
            log::Error::Corrupt { index, .. } | log::Error::Unreadable { index, .. } => {
                self.mark_unverified(index..index + 1);
            }
            _ => {}
        }
        if self.is_repairing() {
            return Ok(());
        }
        tracing::warn!(
            group = self.group,
            %error,
            "the replica cannot read its log, and repairs it"
        );

        let mut writes = Vec::new();
        self.machine.take_freed(&mut self.freed);
        self.remove_freed(&mut writes, out);
        if self.applied > 0 {
            // From now on, nothing that is applied has to be applied again.
            self.store_snapshot(&mut writes);
        }
        self.restart_raft(last_index)?;
        self.forget_answers();

        // An entry that was needed has turned out to be missing, so this repair postpones none.
        let needs_all_live_entries = matches!(error, log::Error::Missing { .. });
        if needs_all_live_entries {
            self.state_mut().verifies_again_at = 0;
        }
        self.repair = Some(Box::new(Repair {
            needs_all_live_entries,
            is_writing: true,
            ..Repair::default()
        }));
        self.submit_repair_writes(writes, out);
        Ok(())
    }

    /// Fails with a missing-entry error if an earlier repair has postponed entries that are due to
    /// be verified once the log is applied up to `applied`.
    ///
    /// A repair postpones a missing entry if applying the rest of the log may make it unneeded.
    /// When that rest is applied, the error from this function starts a repair that postpones none.
    pub(super) fn check_deferred_entries(&self, applied: u64) -> Result<(), log::Error> {
        let state = self.state();
        let due_index = state
            .verifies_again_at
            .min(self.raw_node.store().stored_last());
        if due_index == 0 || due_index > applied {
            return Ok(());
        }
        Err(log::Error::Missing {
            group: self.group,
            index: state.compacted_index,
        })
    }

    /// Widens the range of entries that the repair must read and check so that it covers `indexes`,
    /// as far as the log reaches.
    fn mark_unverified(&mut self, indexes: Range<u64>) {
        let end = indexes.end.min(self.raw_node.store().stored_last() + 1);
        if indexes.start >= end {
            return;
        }

        let state = self.state_mut();
        state.unverified_start = if has_unverified_entries(state) {
            state.unverified_start.min(indexes.start)
        } else {
            indexes.start
        };
        state.unverified_end = state.unverified_end.max(end);
    }

    /// Emits the `writes` of one repair step and the replica state, as one synced write.
    fn submit_repair_writes(&self, mut writes: Vec<Write>, out: &mut Vec<Effect<M::Effect>>) {
        writes.push(self.state_write());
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
        repair.ticks_without_progress += 1;

        if repair
            .ticks_without_progress
            .is_multiple_of(COMPLAINT_TICKS)
        {
            tracing::error!(
                group = self.group,
                entries = ?repair.faults.keys(),
                lacks_snapshot = repair.lacks_machine,
                "no running node has what this replica cannot read: start the other nodes, or see \
                 the guide on recovery"
            );
            repair.download = None;
            self.peer_queries.answers.clear();
        }
        if repair.ticks_without_progress.is_multiple_of(RETRY_TICKS) {
            repair.faults.clear();
            repair.has_asked = false;
        }
    }

    /// Begins a repair if a read has failed, answers the peers' repair requests, and takes the next
    /// step of this replica's own repair. When all is verified, the replica rejoins Raft.
    pub(super) fn poll_repair(&mut self, out: &mut Vec<Effect<M::Effect>>) -> Result<(), Error> {
        if let Some(error) = self.damage.take() {
            self.begin_repair(&error, out)?;
        }
        if self.repair.as_ref().is_some_and(|repair| repair.is_writing) {
            return Ok(());
        }
        self.poll_peer_queries(out)?;

        let Some(mut repair) = self.repair.take() else {
            return Ok(());
        };
        if !repair.lacks_machine && !has_unverified_entries(self.state()) {
            tracing::info!(
                group = self.group,
                "the replica has verified its log, and returns to its group"
            );
            self.forget_answers();
            return self.restart_raft(self.raw_node.store().stored_last());
        }

        let mut writes = Vec::new();
        match self.take_repair_step(&mut repair, &mut writes, out)? {
            StepResult::Advanced => {
                repair.finish_step();
                self.submit_repair_writes(writes, out);
            }
            StepResult::Waiting if repair.has_asked => {}
            StepResult::Waiting => self.ask_for_repair(&mut repair, out),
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
    ) -> Result<StepResult, Error> {
        assert!(
            !repair.is_writing,
            "a repair reads the log only when its last write is persisted"
        );

        let download_result = self.continue_download(repair, writes, out)?;
        if download_result == StepResult::Advanced {
            Ok(StepResult::Advanced)
        } else if repair.lacks_machine {
            self.replace_damaged_snapshot(repair, writes, out)
        } else {
            self.repair_entries(repair, writes, out)
        }
    }

    /// Asks the peers for the entries that cannot be read, and for the next chunk of a snapshot
    /// that is being fetched.
    fn ask_for_repair(&self, repair: &mut Repair, out: &mut Vec<Effect<M::Effect>>) {
        repair.has_asked = true;
        // The last reservation has lasted until now, when the bodies that it brought are written.
        repair.reservation = BodyReservation::new(self.options.repaired_bodies.clone());

        let mut request = RepairRequest::default();
        for &index in repair.faults.keys() {
            // If other repairs have asked for all that the entry lacks, their answers repair it
            // too.
            let lacking_bodies = self.lacking_bodies(index);
            let reserved_count = repair.reservation.reserve(&lacking_bodies);
            let is_left_to_others = !lacking_bodies.is_empty() && reserved_count == 0;
            if !is_left_to_others || repair.ticks_without_progress >= SHARED_BODY_WAIT_TICKS {
                let term = self.term_at(index);
                request.entries.push(LogPosition { index, term });
            }
        }

        if let Some(download) = &repair.download {
            request.snapshot_from = download.from;
            request.offer = download.offer;
            request.chunk = download.chunks.len() as u32;
        }
        self.ask_peers(request, out);
    }

    /// The shared bodies of the entry at `index` that the store lacks; none if the rest of the
    /// entry cannot be read either.
    fn lacking_bodies(&self, index: u64) -> Vec<BodyKey> {
        let store = self.raw_node.store().store();
        let generation = self.state().generation;
        let Ok(Some(stripped)) = store.stripped_entry(self.group, generation, index) else {
            return Vec::new();
        };
        let keys = stripped.references.iter().map(|reference| reference.key);
        keys.filter(|key| !store.has_body(key)).collect()
    }

    /// The term that this log's entry at `index` has, which is known even if the entry cannot be
    /// read.
    fn term_at(&self, index: u64) -> u64 {
        terms::at(&self.state().terms, index)
    }

    /// The end of the log that was handed to the writer, including entries that cannot be read.
    fn stored_log_end(&self) -> LogEnd {
        LogEnd::new(&self.state().terms, self.raw_node.store().stored_last())
    }

    /// Reads the entry at `index` in order to verify it. The result lacks the entry's shared bodies
    /// if another repair has just read all of them.
    fn read_unverified(&self, index: u64) -> Result<Option<LogEntry>, log::Error> {
        let store = self.raw_node.store().store();
        let generation = self.state().generation;
        let Some(stripped) = store.stripped_entry(self.group, generation, index)? else {
            return Ok(None);
        };

        let bodies = &self.options.repaired_bodies;
        let keys = stripped.references.iter().map(|reference| reference.key);
        if keys
            .clone()
            .all(|key| store.has_body(&key) && bodies.is_verified(&key))
        {
            return Ok(Some(stripped.entry));
        }

        let whole_entry = store.entry(self.group, generation, index)?;
        bodies.mark_verified(keys);
        Ok(whole_entry)
    }

    /// Reads the next unverified entries, and records those that fail in `repair.faults`. The
    /// unverified range then begins with the first that has failed, or after the last that was
    /// read.
    fn verify_next_entries(
        &mut self,
        repair: &mut Repair,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<(), Error> {
        let start = self.state().unverified_start;
        let first_uncompacted = self.state().compacted_index + 1;

        // The log must have the live entries of its compacted part, and all later entries.
        let live = self.machine.live();
        let needed_indexes = live
            .iter()
            .map(|range| range.start..range.end.min(first_uncompacted))
            .chain(std::iter::once(first_uncompacted..u64::MAX))
            .flat_map(|range| range.start.max(start)..range.end);

        let mut next_index = start;
        let mut read_bytes = 0;
        for index in needed_indexes {
            next_index = index;
            if index >= self.state().unverified_end || read_bytes >= STEP_BYTES {
                break;
            }

            read_bytes += READ_OVERHEAD_BYTES;
            let fault = match self.read_unverified(index) {
                Ok(Some(entry)) if entry.term == self.term_at(index) => {
                    read_bytes += entry.data.len();
                    continue;
                }
                Ok(None) if self.is_known_lost(index) => continue,
                Ok(None) => Fault::Missing,
                Ok(Some(_)) | Err(log::Error::Corrupt { .. }) => Fault::Corrupt,
                Err(log::Error::Unreadable { .. }) => Fault::Device,
                Err(error) => return Err(error.into()),
            };
            repair.faults.insert(index, fault);
            self.mark_unverified(index..index + 1 + VERIFIED_NEIGHBOURS);
        }

        if self.state().is_salvaged {
            let compacted_ranges = gaps(start..next_index.min(first_uncompacted), &live);
            self.repeat_removal(compacted_ranges, out);
        }

        let first_fault = repair.faults.keys().next().copied();
        let state = self.state_mut();
        state.unverified_start = first_fault.unwrap_or(next_index);
        if state.unverified_start >= state.unverified_end {
            state.unverified_start = 0;
            state.unverified_end = 0;
        }
        Ok(())
    }

    /// Removes whatever is still stored in `ranges`, which compaction has removed before. A store
    /// that has lost synced writes may have lost that removal, and no later one would cover these
    /// ranges.
    fn repeat_removal(&self, mut ranges: Vec<Range<u64>>, out: &mut Vec<Effect<M::Effect>>) {
        let store = self.raw_node.store().store();
        let generation = self.state().generation;

        // Most ranges are empty, and removing a wide one would slow down the store's reads for
        // nothing.
        ranges.retain(|range| {
            let first_entry = store.stripped_entries(self.group, generation, range.clone(), 0);
            let is_empty = first_entry.is_ok_and(|entries| entries.is_empty());
            !is_empty
        });
        if !ranges.is_empty() {
            out.push(Effect::unsynced_write(vec![self.remove_write(ranges)]));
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
    ) -> Result<StepResult, Error> {
        if repair.faults.is_empty() {
            self.verify_next_entries(repair, out)?;
        }
        let Some(&first_fault) = repair.faults.keys().next() else {
            return Ok(StepResult::Advanced);
        };

        // Damage that was reported since the last step can lie before the known faults.
        let is_verified_before_faults = first_fault == self.state().unverified_start;
        let mut result = StepResult::Waiting;
        let mut is_blocked = false;
        for (index, fault) in repair.faults.clone() {
            match self.choose_remedy(repair, index, fault, is_blocked) {
                Remedy::Store(entry) => self.store_repaired_entry(index, entry, writes),
                Remedy::RemoveFreed => self.remove_applied_entry(index, writes),
                Remedy::RemoveLost => {
                    self.state_mut().has_given_up = true;
                    self.remove_applied_entry(index, writes);
                }
                Remedy::Defer if is_verified_before_faults => {
                    self.compact_to(index, writes);
                    self.state_mut().verifies_again_at = self.raw_node.store().stored_last();
                }
                Remedy::DownloadSnapshot(peer) => {
                    repair.start_download(peer);
                    break;
                }
                Remedy::Truncate => {
                    tracing::warn!(
                        group = self.group,
                        index,
                        "the log is truncated at a damaged entry that was not committed"
                    );
                    self.truncate_after(index - 1, writes)?;
                    return Ok(StepResult::Advanced);
                }
                Remedy::MarkLost => self.mark_entry_lost(index, writes),
                Remedy::Defer | Remedy::Wait => {
                    is_blocked = true;
                    continue;
                }
            }

            result = StepResult::Advanced;
            if is_verified_before_faults && !is_blocked {
                self.state_mut().unverified_start = index + 1;
            }
        }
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

        let is_marked_lost = entry.data.get(ENTRY_HEADER_LEN..) == Some(LOST_PAYLOAD);
        let is_partial = partial::is_partial(&entry);
        if is_marked_lost || is_partial {
            self.state_mut().has_given_up = true;
        }
        if is_partial && index <= self.applied {
            self.record_loss(index, writes);
        }
        writes.push(self.overwrite(entry));
    }

    /// Replaces the unapplied entry at `index`, which no replica has, with an internal entry that
    /// tells the machine of the loss.
    fn mark_entry_lost(&mut self, index: u64, writes: &mut Vec<Write>) {
        assert!(
            index > self.applied,
            "only an entry that is yet to be applied is marked as lost"
        );
        tracing::error!(
            group = self.group,
            index,
            "no replica has this entry: the group goes on without it"
        );
        self.state_mut().has_given_up = true;

        // A header of zeros has the internal version, and no time.
        let data = [&[0; ENTRY_HEADER_LEN], LOST_PAYLOAD].concat();
        writes.push(self.overwrite(LogEntry {
            index,
            term: self.term_at(index),
            kind: EntryType::EntryNormal as u8,
            data: data.into(),
        }));
    }

    /// Returns the write that puts `entry` in the place of the stored one, and leaves the later
    /// entries as they are.
    fn overwrite(&self, entry: LogEntry) -> Write {
        Write::Append {
            group: self.group,
            generation: self.state().generation,
            // An append removes the entries after it up to this index, so it removes none.
            stored_last: entry.index,
            entries: vec![entry],
        }
    }

    /// Removes the damaged entry at `index`, which is applied, and goes on without it.
    fn remove_applied_entry(&mut self, index: u64, writes: &mut Vec<Write>) {
        self.record_loss(index, writes);
        let indexes = index..index + 1;
        writes.push(self.remove_write(vec![indexes]));
    }

    /// Records that the applied entry at `index` is lost, wholly or in part. Compacts the log up to
    /// it, because no follower must get it in an append.
    fn record_loss(&mut self, index: u64, writes: &mut Vec<Write>) {
        self.compact_to(index, writes);
        if !self.machine.is_live(index) {
            return;
        }
        let lost_indexes = &mut self.state_mut().lost;
        if let Err(position) = lost_indexes.binary_search(&index) {
            lost_indexes.insert(position, index);
        }
    }

    /// Removes the entries after `last_index`, and restarts raft-rs on the shorter log.
    fn truncate_after(&mut self, last_index: u64, writes: &mut Vec<Write>) -> Result<(), Error> {
        assert!(
            last_index >= self.applied,
            "an applied entry is never truncated"
        );
        let tail = last_index + 1..self.raw_node.store().stored_last() + 1;
        writes.push(self.remove_write(vec![tail]));

        let state = self.state_mut();
        state.terms.retain(|start| start.index <= last_index);
        state.unverified_end = state.unverified_end.min(last_index + 1);
        self.forget_answers();
        self.restart_raft(last_index)
    }
}
