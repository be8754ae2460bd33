//! An in-memory [`LogStore`] with fault injection, for tests and simulations.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use parking_lot::Mutex;

use super::bodies::{
    self, BodyKey, BodyRecordChange, BodyReferenceTracker, BodySharingPlan, FindBodies,
    SharedBodyRef, StrippedEntry,
};
use super::remains::{DamagedEntry, encode_entry_outline};
use super::{EntryId, Error, LogEntry, LogStore, ReplicaState, Write};
use crate::GroupId;

/// A store that loses unsynced writes on [`MemoryStore::crash`], and fails on demand.
#[derive(Debug, Default)]
pub struct MemoryStore {
    inner: Mutex<Inner>,
    find_bodies: Option<FindBodies>,
}

#[derive(Debug, Default)]
struct Inner {
    /// The records that reads see.
    visible_records: StoredRecords,
    /// The records that survive a crash.
    durable_records: StoredRecords,
    /// The batches written since the last sync, in order. Applying them to `durable_records` gives
    /// `visible_records`.
    unsynced_batches: Vec<(Vec<Write>, BodySharingPlan)>,
    reference_tracker: BodyReferenceTracker,
    /// The error with which the next write is to fail.
    next_write_error: Option<Error>,
    /// A failed write leaves the store unusable until it is opened again.
    has_failed: bool,
    sync_count: u64,
}

/// Identifies one chunk of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ChunkId {
    group: GroupId,
    log_generation: u32,
    snapshot_index: u64,
    number: u32,
}

/// All records of a store at one point in time.
#[derive(Clone, Debug, Default)]
struct StoredRecords {
    /// The entries, without their shared bodies.
    entries: BTreeMap<EntryId, LogEntry>,
    /// The references to shared bodies, for the entries that have any.
    references: BTreeMap<EntryId, Vec<SharedBodyRef>>,
    /// The damaged ranges of entries.
    damaged_ranges: BTreeMap<EntryId, Vec<Range<usize>>>,
    bodies: BTreeMap<BodyKey, Bytes>,
    /// The records from which a restart learns which entry refers to which shared body.
    reference_records: BTreeSet<(EntryId, BodyKey)>,
    states: BTreeMap<GroupId, ReplicaState>,
    chunks: BTreeMap<ChunkId, Bytes>,
    /// The records that are marked as corrupt. May include removed ones.
    corrupt_records: BTreeSet<RecordId>,
}

/// Identifies a record, the unit that is written and removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecordId {
    /// A group's replica state.
    State(GroupId),
    /// A log entry, by group, generation and index.
    Entry(GroupId, u32, u64),
    /// A snapshot chunk, by group, generation, snapshot index and chunk number.
    Chunk(GroupId, u32, u64, u32),
    /// A shared body.
    Body(BodyKey),
}

impl From<EntryId> for RecordId {
    fn from(id: EntryId) -> Self {
        Self::Entry(id.group, id.log_generation, id.index)
    }
}

impl From<ChunkId> for RecordId {
    fn from(id: ChunkId) -> Self {
        Self::Chunk(id.group, id.log_generation, id.snapshot_index, id.number)
    }
}

impl MemoryStore {
    /// An empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// Turns on shared [`bodies`]: a body that `find` reports in several new entries is stored only
    /// once.
    pub fn with_body_sharing(self, find: FindBodies) -> Self {
        Self {
            find_bodies: Some(find),
            ..self
        }
    }

    /// Carries out `writes` as [`LogStore::write`] does, but first lets `alter_changes` modify the
    /// planned changes of shared bodies. The simulation injects bugs in this way.
    ///
    /// # Errors
    /// The error given to [`MemoryStore::fail_next_write`], and [`Error::Io`] for every later
    /// write.
    pub fn write_with_injected_bug(
        &self,
        writes: &[Write],
        sync: bool,
        alter_changes: impl FnOnce(&mut Vec<BodyRecordChange>),
    ) -> Result<(), Error> {
        let inner = &mut *self.inner.lock();
        if let Some(error) = inner.next_write_error.take() {
            inner.has_failed = true;
            return Err(error);
        }
        if inner.has_failed {
            return Err(Error::Io("an earlier write failed".into()));
        }

        let has_body = |key: &BodyKey| inner.visible_records.intact_body(key).is_some();
        let mut plan = inner
            .reference_tracker
            .plan_writes(writes, self.find_bodies, has_body);
        alter_changes(&mut plan.changes);
        inner.visible_records.apply_batch(writes, &plan);
        inner.unsynced_batches.push((writes.to_vec(), plan));

        if sync {
            for (writes, plan) in inner.unsynced_batches.drain(..) {
                inner.durable_records.apply_batch(&writes, &plan);
            }
            inner.sync_count += 1;
        }
        Ok(())
    }

    /// The keys of the stored bodies, ascending.
    pub fn shared_body_keys(&self) -> Vec<BodyKey> {
        self.inner
            .lock()
            .visible_records
            .bodies
            .keys()
            .copied()
            .collect()
    }

    /// Lists each reference from a stored entry to a shared body.
    pub fn references(&self) -> Vec<(EntryId, BodyKey)> {
        let content = &self.inner.lock().visible_records;
        let mut all = Vec::new();
        for (id, references) in &content.references {
            all.extend(references.iter().map(|reference| (*id, reference.key)));
        }
        all
    }

    /// Makes the next write fail with `error` and change nothing. Every later write fails too,
    /// until [`MemoryStore::crash`].
    pub fn fail_next_write(&self, error: Error) {
        self.inner.lock().next_write_error = Some(error);
    }

    /// Simulates a power cut: all writes after the last sync are lost. The store is usable again,
    /// as if reopened.
    pub fn crash(&self) {
        self.crash_keeping_batches(0);
    }

    /// Simulates a power cut in which the first `count` unsynced batches survive.
    pub fn crash_keeping_batches(&self, count: usize) {
        let inner = &mut *self.inner.lock();
        for (writes, plan) in inner.unsynced_batches.drain(..).take(count) {
            inner.durable_records.apply_batch(&writes, &plan);
        }

        inner.reference_tracker = BodyReferenceTracker::default();
        for (holder, key) in &inner.durable_records.reference_records {
            inner.reference_tracker.insert(*holder, *key);
        }
        inner.visible_records = inner.durable_records.clone();
        inner.has_failed = false;
        inner.next_write_error = None;
    }

    /// Simulates bit rot: reading the record fails until it is rewritten. Does nothing if the
    /// record is not synced.
    pub fn corrupt_record(&self, record: RecordId) {
        let mut inner = self.inner.lock();
        if inner.durable_records.contains(record) {
            inner.visible_records.corrupt_records.insert(record);
            inner.durable_records.corrupt_records.insert(record);
        }
    }

    /// Simulates bit rot in one range of an entry's data, counted with its shared bodies. Reading
    /// the entry fails, but [`LogStore::read_damaged_entry`] returns the other bytes.
    pub fn corrupt_range(&self, entry: EntryId, hole: Range<usize>) {
        let inner = &mut *self.inner.lock();
        for content in [&mut inner.visible_records, &mut inner.durable_records] {
            if content.entries.contains_key(&entry) {
                content
                    .damaged_ranges
                    .entry(entry)
                    .or_default()
                    .push(hole.clone());
            }
        }
    }

    /// Whether any stored record is corrupt.
    pub fn is_corrupt(&self) -> bool {
        !self.corrupt_records().is_empty()
    }

    /// The stored records that are corrupt, and the entries that refer to a corrupt or lost shared
    /// body.
    pub fn corrupt_records(&self) -> Vec<RecordId> {
        let content = &self.inner.lock().visible_records;
        let mut records: Vec<RecordId> = content.corrupt_records.iter().copied().collect();
        for (holder, key) in &content.reference_records {
            // The entries of a snapshot that is still being staged may lack their bodies.
            let is_body_lost =
                !content.bodies.contains_key(key) && content.is_in_current_log_generation(*holder);
            if is_body_lost || content.corrupt_records.contains(&RecordId::Body(*key)) {
                records.push(RecordId::from(*holder));
            }
        }
        records.extend(content.damaged_ranges.keys().copied().map(RecordId::from));

        records.retain(|record| content.contains(*record));
        records
    }

    /// The number of batches that a crash would undo.
    pub fn unsynced_batch_count(&self) -> usize {
        self.inner.lock().unsynced_batches.len()
    }

    /// The number of synced writes so far.
    pub fn sync_count(&self) -> u64 {
        self.inner.lock().sync_count
    }
}

impl StoredRecords {
    /// Whether the record is stored, intact or not.
    fn contains(&self, record: RecordId) -> bool {
        match record {
            RecordId::Body(key) => self.bodies.contains_key(&key),
            RecordId::State(group) => self.states.contains_key(&group),
            RecordId::Entry(group, generation, index) => self
                .entries
                .contains_key(&EntryId::new(group, generation, index)),
            RecordId::Chunk(group, log_generation, snapshot_index, number) => {
                self.chunks.contains_key(&ChunkId {
                    group,
                    log_generation,
                    snapshot_index,
                    number,
                })
            }
        }
    }

    /// Whether the record is stored, and marked as corrupt.
    fn is_corrupt(&self, record: RecordId) -> bool {
        self.corrupt_records.contains(&record) && self.contains(record)
    }

    /// Whether the entry lies in the generation that its group's replica state names.
    fn is_in_current_log_generation(&self, id: EntryId) -> bool {
        self.states
            .get(&id.group)
            .is_some_and(|state| state.generation == id.log_generation)
    }

    fn intact_body(&self, key: &BodyKey) -> Option<&Bytes> {
        if self.corrupt_records.contains(&RecordId::Body(*key)) {
            return None;
        }
        self.bodies.get(key)
    }

    /// Reads an entry without its shared bodies, and without checking for damaged ranges in its
    /// data.
    fn read_stripped(&self, id: EntryId) -> Result<Option<StrippedEntry>, Error> {
        if self.is_corrupt(id.into()) {
            return Err(corrupt_entry_error(id));
        }
        Ok(self.entries.get(&id).map(|entry| StrippedEntry {
            entry: entry.clone(),
            references: self.references.get(&id).cloned().unwrap_or_default(),
        }))
    }

    /// Joins an entry with its bodies, with a hole for each body that is missing or corrupt. `None`
    /// if the entry itself is missing or marked as corrupt.
    fn join_bodies(&self, id: EntryId) -> Option<DamagedEntry> {
        let Ok(Some(stripped)) = self.read_stripped(id) else {
            return None;
        };
        let Ok(joined) = stripped.join_with_bodies(|key, out| {
            if let Some(body) = self.intact_body(key) {
                out.extend_from_slice(body);
            }
            Ok::<_, Infallible>(())
        });
        joined
    }

    /// Simulates what a store on a disk would have left of a damaged entry: garbage in the damaged
    /// ranges, with the bytes around the message bodies restored.
    fn read_damaged_entry(&self, id: EntryId, find: Option<FindBodies>) -> Option<DamagedEntry> {
        let mut remains = self.join_bodies(id)?;
        let outline = encode_entry_outline(id.group, &remains.entry, find);
        for hole in self.damaged_ranges.get(&id).into_iter().flatten() {
            let mut data = remains.entry.data.to_vec();
            data[hole.clone()].fill(u8::MAX);
            remains.entry.data = data.into();
            remains.damaged_ranges.push(hole.clone());
        }
        remains.restore_from_outline(&outline)
    }

    /// Reads a stored entry with its bodies. Fails if any part of it is damaged.
    fn read_entry_with_bodies(&self, id: EntryId) -> Result<LogEntry, Error> {
        if self.damaged_ranges.contains_key(&id) {
            return Err(corrupt_entry_error(id));
        }
        self.join_bodies(id)
            .and_then(DamagedEntry::into_intact_entry)
            .ok_or_else(|| corrupt_entry_error(id))
    }

    /// Carries out a list of writes, and the changes of shared bodies that `plan` has for them.
    fn apply_batch(&mut self, writes: &[Write], plan: &BodySharingPlan) {
        for change in &plan.changes {
            self.apply_body_change(change);
        }
        let mut references = plan.references_per_entry.iter();
        for write in writes {
            self.apply_write(write, &mut references);
        }
    }

    fn apply_body_change(&mut self, change: &BodyRecordChange) {
        match change {
            BodyRecordChange::PutBody(key, body, holes) => {
                if holes.is_empty() {
                    self.corrupt_records.remove(&RecordId::Body(*key));
                } else {
                    self.corrupt_records.insert(RecordId::Body(*key));
                }
                let previous = self.bodies.insert(*key, body.clone());
                assert!(previous.is_none(), "a body is put twice");
            }
            BodyRecordChange::DeleteBody(key) => {
                self.bodies.remove(key);
            }
            BodyRecordChange::PutReference(holder, key) => {
                let is_new = self.reference_records.insert((*holder, *key));
                assert!(is_new, "a holder is put twice");
            }
            BodyRecordChange::DeleteReference(holder, key) => {
                self.reference_records.remove(&(*holder, *key));
            }
        }
    }

    /// Carries out one write. Takes one item from `references` for each entry that it appends.
    fn apply_write<'a>(
        &mut self,
        write: &Write,
        references: impl Iterator<Item = &'a Vec<SharedBodyRef>>,
    ) {
        match *write {
            Write::Append {
                group,
                log_generation,
                ref entries,
                previous_last_index,
            } => {
                let Some(first) = entries.first() else { return };
                self.remove_entries(entry_ids(
                    group,
                    log_generation,
                    first.index..=previous_last_index,
                ));
                for (entry, references) in entries.iter().zip(references) {
                    let id = EntryId::new(group, log_generation, entry.index);
                    self.put_entry(id, entry.clone(), references);
                }
            }
            Write::AppendStripped {
                group,
                log_generation,
                ref stripped,
            } => {
                let id = EntryId::new(group, log_generation, stripped.entry.index);
                self.corrupt_records.remove(&id.into());
                self.references.insert(id, stripped.references.clone());
                self.entries.insert(id, stripped.entry.clone());
            }
            Write::DamagedEntry {
                group,
                log_generation,
                ref remains,
            } => {
                let id = EntryId::new(group, log_generation, remains.entry.index);
                self.damaged_ranges
                    .insert(id, remains.damaged_ranges.clone());
                self.entries.insert(id, remains.entry.clone());
            }
            // `apply_batch` has already stored the body, as one of the plan's changes.
            Write::SharedBody { .. } => {}
            Write::ReplicaState { group, ref state } => {
                self.corrupt_records.remove(&RecordId::State(group));
                self.states.insert(group, state.clone());
            }
            Write::RemoveEntries {
                group,
                log_generation,
                ref ranges,
            } => {
                for range in ranges.iter().filter(|range| !range.is_empty()) {
                    self.remove_entries(entry_ids(
                        group,
                        log_generation,
                        range.start..=range.end - 1,
                    ));
                }
            }
            Write::SnapshotChunk {
                group,
                log_generation,
                snapshot_index,
                number,
                ref data,
            } => {
                let id = ChunkId {
                    group,
                    log_generation,
                    snapshot_index,
                    number,
                };
                self.corrupt_records.remove(&id.into());
                self.chunks.insert(id, data.clone());
            }
            Write::RemoveSnapshot {
                group,
                log_generation,
                snapshot_index,
            } => {
                let snapshot = (group, log_generation, snapshot_index);
                self.chunks
                    .retain(|id, _| (id.group, id.log_generation, id.snapshot_index) != snapshot);
            }
            Write::DropLogGeneration {
                group,
                log_generation,
            } => {
                self.remove_entries(entry_ids(group, log_generation, 0..=u64::MAX));
                self.chunks
                    .retain(|id, _| (id.group, id.log_generation) != (group, log_generation));
            }
            Write::DropGroup { group } => {
                self.remove_entries(
                    EntryId::new(group, 0, 0)..=EntryId::new(group, u32::MAX, u64::MAX),
                );
                self.chunks.retain(|id, _| id.group != group);
                self.states.remove(&group);
            }
        }
    }

    /// Stores an intact entry without the bodies in `references`, in place of any with its id.
    fn put_entry(&mut self, id: EntryId, mut entry: LogEntry, references: &[SharedBodyRef]) {
        self.corrupt_records.remove(&id.into());
        self.references.remove(&id);
        self.damaged_ranges.remove(&id);

        if !references.is_empty() {
            entry.data = bodies::strip_bodies(&entry.data, references)
                .concat()
                .into();
            self.references.insert(id, references.to_vec());
        }
        self.entries.insert(id, entry);
    }

    fn remove_entries(&mut self, range: RangeInclusive<EntryId>) {
        if range.is_empty() {
            return;
        }
        let ids: Vec<EntryId> = self.entries.range(range).map(|(id, _)| *id).collect();
        for id in ids {
            self.entries.remove(&id);
            self.damaged_ranges.remove(&id);
            self.references.remove(&id);
        }
    }
}

/// The range of the ids of a generation's entries at `indexes`.
fn entry_ids(
    group: GroupId,
    generation: u32,
    indexes: RangeInclusive<u64>,
) -> RangeInclusive<EntryId> {
    let first = EntryId::new(group, generation, *indexes.start());
    let last = EntryId::new(group, generation, *indexes.end());
    first..=last
}

fn corrupt_entry_error(id: EntryId) -> Error {
    Error::CorruptEntry {
        group: id.group,
        index: id.index,
    }
}

impl LogStore for MemoryStore {
    fn groups(&self) -> Result<Vec<GroupId>, Error> {
        Ok(self
            .inner
            .lock()
            .visible_records
            .states
            .keys()
            .copied()
            .collect())
    }

    fn replica_state(&self, group: GroupId) -> Result<Option<ReplicaState>, Error> {
        let content = &self.inner.lock().visible_records;
        if content.is_corrupt(RecordId::State(group)) {
            return Err(Error::CorruptRecord {
                group,
                what: "replica state".into(),
            });
        }
        Ok(content.states.get(&group).cloned())
    }

    fn log_generations(&self, group: GroupId) -> Result<Vec<u32>, Error> {
        let content = &self.inner.lock().visible_records;
        let entries = content.entries.keys().filter(|id| id.group == group);
        let chunks = content.chunks.keys().filter(|id| id.group == group);

        let mut generations = BTreeSet::new();
        generations.extend(entries.map(|id| id.log_generation));
        generations.extend(chunks.map(|id| id.log_generation));
        Ok(generations.into_iter().collect())
    }

    fn last_index(&self, group: GroupId, generation: u32) -> Result<Option<u64>, Error> {
        let content = &self.inner.lock().visible_records;
        let mut entries = content
            .entries
            .range(entry_ids(group, generation, 0..=u64::MAX));
        Ok(entries.next_back().map(|(id, _)| id.index))
    }

    fn entries(
        &self,
        group: GroupId,
        generation: u32,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, Error> {
        let mut entries = Vec::new();
        if range.is_empty() {
            return Ok(entries);
        }

        let content = &self.inner.lock().visible_records;
        let ids = entry_ids(group, generation, range.start..=range.end - 1);
        let mut bytes = 0;
        for (id, entry) in content.entries.range(ids) {
            bytes += entry.data.len();
            if let Some(references) = content.references.get(id) {
                bytes += bodies::total_body_bytes(references);
            }
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(content.read_entry_with_bodies(*id)?);
        }
        Ok(entries)
    }

    fn entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<LogEntry>, Error> {
        let content = &self.inner.lock().visible_records;
        let id = EntryId::new(group, generation, index);
        if !content.entries.contains_key(&id) {
            return Ok(None);
        }
        content.read_entry_with_bodies(id).map(Some)
    }

    fn stripped_entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<StrippedEntry>, Error> {
        let content = &self.inner.lock().visible_records;
        let id = EntryId::new(group, generation, index);
        if content.damaged_ranges.contains_key(&id) {
            return Err(corrupt_entry_error(id));
        }
        content.read_stripped(id)
    }

    fn stripped_entries(
        &self,
        group: GroupId,
        generation: u32,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<StrippedEntry>, Error> {
        let content = &self.inner.lock().visible_records;
        let ids = entry_ids(group, generation, range.start..=u64::MAX);
        let mut entries = Vec::new();
        let mut bytes = 0;
        for (id, entry) in content.entries.range(ids) {
            bytes += entry.data.len();
            let is_over_limit = bytes > bytes_max && !entries.is_empty();
            if id.index >= range.end || is_over_limit {
                break;
            }
            if content.damaged_ranges.contains_key(id) {
                return Err(corrupt_entry_error(*id));
            }
            let stripped = content.read_stripped(*id)?.expect("the entry is stored");
            entries.push(stripped);
        }
        Ok(entries)
    }

    fn read_damaged_entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<DamagedEntry>, Error> {
        let content = &self.inner.lock().visible_records;
        Ok(content.read_damaged_entry(EntryId::new(group, generation, index), self.find_bodies))
    }

    fn has_shared_body(&self, key: &BodyKey) -> bool {
        self.inner.lock().visible_records.intact_body(key).is_some()
    }

    fn shared_body_bytes(&self, group: GroupId, generation: u32) -> u64 {
        self.inner
            .lock()
            .reference_tracker
            .shared_body_bytes(group, generation)
    }

    fn snapshot_chunk(
        &self,
        group: GroupId,
        log_generation: u32,
        snapshot_index: u64,
        number: u32,
    ) -> Result<Option<Bytes>, Error> {
        let content = &self.inner.lock().visible_records;
        let id = ChunkId {
            group,
            log_generation,
            snapshot_index,
            number,
        };
        if content.is_corrupt(id.into()) {
            return Err(Error::CorruptRecord {
                group,
                what: format!("chunk {number} of the snapshot at {snapshot_index}"),
            });
        }
        Ok(content.chunks.get(&id).cloned())
    }

    fn write(&self, writes: &[Write], sync: bool) -> Result<(), Error> {
        self.write_with_injected_bug(writes, sync, |_| {})
    }

    fn disk_usage_bytes(&self) -> Result<u64, Error> {
        let content = &self.inner.lock().visible_records;
        let entry_bytes: usize = content.entries.values().map(|entry| entry.data.len()).sum();
        let chunk_bytes: usize = content.chunks.values().map(Bytes::len).sum();
        let body_bytes: usize = content.bodies.values().map(Bytes::len).sum();
        Ok((entry_bytes + chunk_bytes + body_bytes) as u64)
    }
}

#[cfg(test)]
mod tests;
