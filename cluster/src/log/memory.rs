//! An in-memory [`LogStore`] with fault injection, for tests and simulations.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use parking_lot::Mutex;

use super::bodies::{self, BodyKey, Change, FindBodies, Holders, Plan, Reference, Stripped};
use super::remains::{Remains, outline};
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
    current: Content,
    /// The records that survive a crash.
    durable: Content,
    /// The batches written since the last sync, in order. Applying them to `durable` gives
    /// `current`.
    unsynced: Vec<(Vec<Write>, Plan)>,
    holders: Holders,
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
    generation: u32,
    snapshot_index: u64,
    number: u32,
}

/// All records of a store at one point in time.
#[derive(Clone, Debug, Default)]
struct Content {
    /// The entries, without their shared bodies.
    entries: BTreeMap<EntryId, LogEntry>,
    /// The references to shared bodies, for the entries that have any.
    references: BTreeMap<EntryId, Vec<Reference>>,
    /// The damaged ranges of entries.
    holes: BTreeMap<EntryId, Vec<Range<usize>>>,
    bodies: BTreeMap<BodyKey, Bytes>,
    /// The records from which a restart learns which entry refers to which shared body.
    holders: BTreeSet<(EntryId, BodyKey)>,
    states: BTreeMap<GroupId, ReplicaState>,
    chunks: BTreeMap<ChunkId, Bytes>,
    /// The records that are marked as corrupt. May include removed ones.
    corrupt: BTreeSet<Record>,
}

/// Identifies a record, the unit that is written and removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Record {
    /// A group's replica state.
    State(GroupId),
    /// A log entry, by group, generation and index.
    Entry(GroupId, u32, u64),
    /// A snapshot chunk, by group, generation, snapshot index and chunk number.
    Chunk(GroupId, u32, u64, u32),
    /// A shared body.
    Body(BodyKey),
}

impl From<EntryId> for Record {
    fn from(id: EntryId) -> Self {
        Self::Entry(id.group, id.generation, id.index)
    }
}

impl From<ChunkId> for Record {
    fn from(id: ChunkId) -> Self {
        Self::Chunk(id.group, id.generation, id.snapshot_index, id.number)
    }
}

impl MemoryStore {
    /// An empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// Turns on shared [`bodies`]: a body that `find` reports in several new entries is stored only
    /// once.
    pub fn sharing(self, find: FindBodies) -> Self {
        Self {
            find_bodies: Some(find),
            ..self
        }
    }

    /// Carries out `writes` as [`LogStore::write`] does, but first lets `spoil` alter the planned
    /// changes of shared bodies. The simulation injects bugs in this way.
    ///
    /// # Errors
    /// The error given to [`MemoryStore::fail_next_write`], and [`Error::Io`] for every later
    /// write.
    pub fn write_spoiled(
        &self,
        writes: &[Write],
        sync: bool,
        spoil: impl FnOnce(&mut Vec<Change>),
    ) -> Result<(), Error> {
        let inner = &mut *self.inner.lock();
        if let Some(error) = inner.next_write_error.take() {
            inner.has_failed = true;
            return Err(error);
        }
        if inner.has_failed {
            return Err(Error::Io("an earlier write failed".into()));
        }

        let has_body = |key: &BodyKey| inner.current.intact_body(key).is_some();
        let mut plan = inner.holders.plan(writes, self.find_bodies, has_body);
        spoil(&mut plan.changes);
        inner.current.apply_batch(writes, &plan);
        inner.unsynced.push((writes.to_vec(), plan));

        if sync {
            for (writes, plan) in inner.unsynced.drain(..) {
                inner.durable.apply_batch(&writes, &plan);
            }
            inner.sync_count += 1;
        }
        Ok(())
    }

    /// The keys of the stored bodies, ascending.
    pub fn bodies(&self) -> Vec<BodyKey> {
        self.inner.lock().current.bodies.keys().copied().collect()
    }

    /// Lists each reference from a stored entry to a shared body.
    pub fn references(&self) -> Vec<(EntryId, BodyKey)> {
        let content = &self.inner.lock().current;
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
        self.crash_keeping(0);
    }

    /// Simulates a power cut in which the first `count` unsynced batches survive.
    pub fn crash_keeping(&self, count: usize) {
        let inner = &mut *self.inner.lock();
        for (writes, plan) in inner.unsynced.drain(..).take(count) {
            inner.durable.apply_batch(&writes, &plan);
        }

        inner.holders = Holders::default();
        for (holder, key) in &inner.durable.holders {
            inner.holders.insert(*holder, *key);
        }
        inner.current = inner.durable.clone();
        inner.has_failed = false;
        inner.next_write_error = None;
    }

    /// Simulates bit rot: reading the record fails until it is rewritten. Does nothing if the
    /// record is not synced.
    pub fn corrupt(&self, record: Record) {
        let mut inner = self.inner.lock();
        if inner.durable.contains(record) {
            inner.current.corrupt.insert(record);
            inner.durable.corrupt.insert(record);
        }
    }

    /// Simulates bit rot in one range of an entry's data, counted with its shared bodies. Reading
    /// the entry fails, but [`LogStore::remains`] returns the other bytes.
    pub fn corrupt_range(&self, entry: EntryId, hole: Range<usize>) {
        let inner = &mut *self.inner.lock();
        for content in [&mut inner.current, &mut inner.durable] {
            if content.entries.contains_key(&entry) {
                content.holes.entry(entry).or_default().push(hole.clone());
            }
        }
    }

    /// Whether any stored record is corrupt.
    pub fn is_corrupt(&self) -> bool {
        !self.corrupt_records().is_empty()
    }

    /// The stored records that are corrupt, and the entries that refer to a corrupt or lost shared
    /// body.
    pub fn corrupt_records(&self) -> Vec<Record> {
        let content = &self.inner.lock().current;
        let mut records: Vec<Record> = content.corrupt.iter().copied().collect();
        for (holder, key) in &content.holders {
            // The entries of a snapshot that is still being staged may lack their bodies.
            let is_body_lost =
                !content.bodies.contains_key(key) && content.is_in_live_generation(*holder);
            if is_body_lost || content.corrupt.contains(&Record::Body(*key)) {
                records.push(Record::from(*holder));
            }
        }
        records.extend(content.holes.keys().copied().map(Record::from));

        records.retain(|record| content.contains(*record));
        records
    }

    /// The number of batches that a crash would undo.
    pub fn unsynced(&self) -> usize {
        self.inner.lock().unsynced.len()
    }

    /// The number of synced writes so far.
    pub fn syncs(&self) -> u64 {
        self.inner.lock().sync_count
    }
}

impl Content {
    /// Whether the record is stored, intact or not.
    fn contains(&self, record: Record) -> bool {
        match record {
            Record::Body(key) => self.bodies.contains_key(&key),
            Record::State(group) => self.states.contains_key(&group),
            Record::Entry(group, generation, index) => self
                .entries
                .contains_key(&EntryId::new(group, generation, index)),
            Record::Chunk(group, generation, snapshot_index, number) => {
                self.chunks.contains_key(&ChunkId {
                    group,
                    generation,
                    snapshot_index,
                    number,
                })
            }
        }
    }

    /// Whether the record is stored, and marked as corrupt.
    fn is_corrupt(&self, record: Record) -> bool {
        self.corrupt.contains(&record) && self.contains(record)
    }

    /// Whether the entry lies in the generation that its group's replica state names.
    fn is_in_live_generation(&self, id: EntryId) -> bool {
        self.states
            .get(&id.group)
            .is_some_and(|state| state.generation == id.generation)
    }

    fn intact_body(&self, key: &BodyKey) -> Option<&Bytes> {
        if self.corrupt.contains(&Record::Body(*key)) {
            return None;
        }
        self.bodies.get(key)
    }

    /// Reads an entry without its shared bodies, and without checking for damaged ranges in its
    /// data.
    fn read_stripped(&self, id: EntryId) -> Result<Option<Stripped>, Error> {
        if self.is_corrupt(id.into()) {
            return Err(corrupt_entry(id));
        }
        Ok(self.entries.get(&id).map(|entry| Stripped {
            entry: entry.clone(),
            references: self.references.get(&id).cloned().unwrap_or_default(),
        }))
    }

    /// Joins an entry with its bodies, with a hole for each body that is missing or corrupt. `None`
    /// if the entry itself is missing or marked as corrupt.
    fn join_bodies(&self, id: EntryId) -> Option<Remains> {
        let Ok(Some(stripped)) = self.read_stripped(id) else {
            return None;
        };
        let Ok(joined) = stripped.join(|key, out| {
            if let Some(body) = self.intact_body(key) {
                out.extend_from_slice(body);
            }
            Ok::<_, Infallible>(())
        });
        joined
    }

    /// Simulates what a store on a disk would have left of a damaged entry: garbage in the damaged
    /// ranges, with the bytes around the message bodies restored.
    fn read_remains(&self, id: EntryId, find: Option<FindBodies>) -> Option<Remains> {
        let mut remains = self.join_bodies(id)?;
        let outline = outline(id.group, &remains.entry, find);
        for hole in self.holes.get(&id).into_iter().flatten() {
            let mut data = remains.entry.data.to_vec();
            data[hole.clone()].fill(u8::MAX);
            remains.entry.data = data.into();
            remains.holes.push(hole.clone());
        }
        remains.restore(&outline)
    }

    /// Reads a stored entry with its bodies. Fails if any part of it is damaged.
    fn read_whole(&self, id: EntryId) -> Result<LogEntry, Error> {
        if self.holes.contains_key(&id) {
            return Err(corrupt_entry(id));
        }
        self.join_bodies(id)
            .and_then(Remains::whole)
            .ok_or_else(|| corrupt_entry(id))
    }

    /// Carries out a list of writes, and the changes of shared bodies that `plan` has for them.
    fn apply_batch(&mut self, writes: &[Write], plan: &Plan) {
        for change in &plan.changes {
            self.apply_body_change(change);
        }
        let mut references = plan.references.iter();
        for write in writes {
            self.apply_write(write, &mut references);
        }
    }

    fn apply_body_change(&mut self, change: &Change) {
        match change {
            Change::PutBody(key, body, holes) => {
                if holes.is_empty() {
                    self.corrupt.remove(&Record::Body(*key));
                } else {
                    self.corrupt.insert(Record::Body(*key));
                }
                let previous = self.bodies.insert(*key, body.clone());
                assert!(previous.is_none(), "a body is put twice");
            }
            Change::DeleteBody(key) => {
                self.bodies.remove(key);
            }
            Change::PutHolder(holder, key) => {
                let is_new = self.holders.insert((*holder, *key));
                assert!(is_new, "a holder is put twice");
            }
            Change::DeleteHolder(holder, key) => {
                self.holders.remove(&(*holder, *key));
            }
        }
    }

    /// Carries out one write. Takes one item from `references` for each entry that it appends.
    fn apply_write<'a>(
        &mut self,
        write: &Write,
        references: impl Iterator<Item = &'a Vec<Reference>>,
    ) {
        match *write {
            Write::Append {
                group,
                generation,
                ref entries,
                stored_last,
            } => {
                let Some(first) = entries.first() else { return };
                self.remove_entries(entry_ids(group, generation, first.index..=stored_last));
                for (entry, references) in entries.iter().zip(references) {
                    let id = EntryId::new(group, generation, entry.index);
                    self.put_entry(id, entry.clone(), references);
                }
            }
            Write::AppendStripped {
                group,
                generation,
                ref stripped,
            } => {
                let id = EntryId::new(group, generation, stripped.entry.index);
                self.corrupt.remove(&id.into());
                self.references.insert(id, stripped.references.clone());
                self.entries.insert(id, stripped.entry.clone());
            }
            Write::Remains {
                group,
                generation,
                ref remains,
            } => {
                let id = EntryId::new(group, generation, remains.entry.index);
                self.holes.insert(id, remains.holes.clone());
                self.entries.insert(id, remains.entry.clone());
            }
            // `apply_batch` has already stored the body, as one of the plan's changes.
            Write::Body { .. } => {}
            Write::State { group, ref state } => {
                self.corrupt.remove(&Record::State(group));
                self.states.insert(group, state.clone());
            }
            Write::Remove {
                group,
                generation,
                ref ranges,
            } => {
                for range in ranges.iter().filter(|range| !range.is_empty()) {
                    self.remove_entries(entry_ids(group, generation, range.start..=range.end - 1));
                }
            }
            Write::SnapshotChunk {
                group,
                generation,
                snapshot_index,
                number,
                ref data,
            } => {
                let id = ChunkId {
                    group,
                    generation,
                    snapshot_index,
                    number,
                };
                self.corrupt.remove(&id.into());
                self.chunks.insert(id, data.clone());
            }
            Write::RemoveSnapshot {
                group,
                generation,
                snapshot_index,
            } => {
                let snapshot = (group, generation, snapshot_index);
                self.chunks
                    .retain(|id, _| (id.group, id.generation, id.snapshot_index) != snapshot);
            }
            Write::DropGeneration { group, generation } => {
                self.remove_entries(entry_ids(group, generation, 0..=u64::MAX));
                self.chunks
                    .retain(|id, _| (id.group, id.generation) != (group, generation));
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
    fn put_entry(&mut self, id: EntryId, mut entry: LogEntry, references: &[Reference]) {
        self.corrupt.remove(&id.into());
        self.references.remove(&id);
        self.holes.remove(&id);

        if !references.is_empty() {
            entry.data = bodies::strip(&entry.data, references).concat().into();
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
            self.holes.remove(&id);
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

fn corrupt_entry(id: EntryId) -> Error {
    Error::Corrupt {
        group: id.group,
        index: id.index,
    }
}

impl LogStore for MemoryStore {
    fn groups(&self) -> Result<Vec<GroupId>, Error> {
        Ok(self.inner.lock().current.states.keys().copied().collect())
    }

    fn state(&self, group: GroupId) -> Result<Option<ReplicaState>, Error> {
        let content = &self.inner.lock().current;
        if content.is_corrupt(Record::State(group)) {
            return Err(Error::CorruptRecord {
                group,
                what: "replica state".into(),
            });
        }
        Ok(content.states.get(&group).cloned())
    }

    fn generations(&self, group: GroupId) -> Result<Vec<u32>, Error> {
        let content = &self.inner.lock().current;
        let entries = content.entries.keys().filter(|id| id.group == group);
        let chunks = content.chunks.keys().filter(|id| id.group == group);

        let mut generations = BTreeSet::new();
        generations.extend(entries.map(|id| id.generation));
        generations.extend(chunks.map(|id| id.generation));
        Ok(generations.into_iter().collect())
    }

    fn last_index(&self, group: GroupId, generation: u32) -> Result<Option<u64>, Error> {
        let content = &self.inner.lock().current;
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

        let content = &self.inner.lock().current;
        let ids = entry_ids(group, generation, range.start..=range.end - 1);
        let mut bytes = 0;
        for (id, entry) in content.entries.range(ids) {
            bytes += entry.data.len();
            if let Some(references) = content.references.get(id) {
                bytes += bodies::shared_len(references);
            }
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(content.read_whole(*id)?);
        }
        Ok(entries)
    }

    fn entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<LogEntry>, Error> {
        let content = &self.inner.lock().current;
        let id = EntryId::new(group, generation, index);
        if !content.entries.contains_key(&id) {
            return Ok(None);
        }
        content.read_whole(id).map(Some)
    }

    fn stripped_entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<Stripped>, Error> {
        let content = &self.inner.lock().current;
        let id = EntryId::new(group, generation, index);
        if content.holes.contains_key(&id) {
            return Err(corrupt_entry(id));
        }
        content.read_stripped(id)
    }

    fn stripped_entries(
        &self,
        group: GroupId,
        generation: u32,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Stripped>, Error> {
        let content = &self.inner.lock().current;
        let ids = entry_ids(group, generation, range.start..=u64::MAX);
        let mut entries = Vec::new();
        let mut bytes = 0;
        for (id, entry) in content.entries.range(ids) {
            bytes += entry.data.len();
            let is_over_limit = bytes > bytes_max && !entries.is_empty();
            if id.index >= range.end || is_over_limit {
                break;
            }
            if content.holes.contains_key(id) {
                return Err(corrupt_entry(*id));
            }
            let stripped = content.read_stripped(*id)?.expect("the entry is stored");
            entries.push(stripped);
        }
        Ok(entries)
    }

    fn remains(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<Remains>, Error> {
        let content = &self.inner.lock().current;
        Ok(content.read_remains(EntryId::new(group, generation, index), self.find_bodies))
    }

    fn has_body(&self, key: &BodyKey) -> bool {
        self.inner.lock().current.intact_body(key).is_some()
    }

    fn shared_bytes(&self, group: GroupId, generation: u32) -> u64 {
        self.inner.lock().holders.shared_bytes(group, generation)
    }

    fn snapshot_chunk(
        &self,
        group: GroupId,
        generation: u32,
        snapshot_index: u64,
        number: u32,
    ) -> Result<Option<Bytes>, Error> {
        let content = &self.inner.lock().current;
        let id = ChunkId {
            group,
            generation,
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
        self.write_spoiled(writes, sync, |_| {})
    }

    fn disk_usage(&self) -> Result<u64, Error> {
        let content = &self.inner.lock().current;
        let entry_bytes: usize = content.entries.values().map(|entry| entry.data.len()).sum();
        let chunk_bytes: usize = content.chunks.values().map(Bytes::len).sum();
        let body_bytes: usize = content.bodies.values().map(Bytes::len).sum();
        Ok((entry_bytes + chunk_bytes + body_bytes) as u64)
    }
}

#[cfg(test)]
mod tests;
