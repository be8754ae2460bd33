//! An in-memory [`LogStore`] with fault injection, for tests and simulations.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::bodies::{
    self, BodyKey, Change, FindBodies, Holder, Holders, Plan, Reference, Stripped,
};
use super::remains::{Remains, outline};
use super::{Error, LogEntry, LogStore, ReplicaState, Write};
use crate::GroupId;

/// A store that loses unsynced writes on [`MemoryStore::crash`], and fails on demand.
#[derive(Debug, Default)]
pub struct MemoryStore {
    inner: Mutex<Inner>,
    find_bodies: Option<FindBodies>,
}

#[derive(Debug, Default)]
struct Inner {
    now: Content,
    durable: Content,
    /// The batches written since the last sync, in order. Applying them to `durable` gives `now`.
    unsynced: Vec<(Vec<Write>, Plan)>,
    holders: Holders,
    fail_next: Option<Error>,
    /// A failed write leaves the store unusable until it is opened again.
    failed: bool,
    syncs: u64,
}

type EntryKey = (GroupId, u32, u64);
type ChunkKey = (GroupId, u32, u64, u32);

#[derive(Clone, Debug, Default)]
struct Content {
    /// Without their shared bodies.
    entries: BTreeMap<EntryKey, LogEntry>,
    /// For the entries that have any.
    references: BTreeMap<EntryKey, Vec<Reference>>,
    /// The damaged ranges of entries.
    holes: BTreeMap<EntryKey, Vec<Range<usize>>>,
    bodies: BTreeMap<BodyKey, Bytes>,
    holders: BTreeSet<(Holder, BodyKey)>,
    states: BTreeMap<GroupId, ReplicaState>,
    chunks: BTreeMap<ChunkKey, Bytes>,
    /// The records that are marked as corrupt. May include removed ones.
    corrupt: BTreeSet<Record>,
}

/// Identifies a record, the unit that is written and removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Record {
    /// A group's replica state.
    State(GroupId),
    /// A generation's entry, by index.
    Entry(GroupId, u32, u64),
    /// A snapshot chunk, by group, generation, snapshot index and chunk number.
    Chunk(GroupId, u32, u64, u32),
    /// A shared body.
    Body(BodyKey),
}

impl MemoryStore {
    /// An empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// Makes the store keep the [`bodies`] that `find` finds in new entries once.
    pub fn sharing(self, find: FindBodies) -> Self {
        Self {
            find_bodies: Some(find),
            ..self
        }
    }

    /// Like [`LogStore::write`], but `spoil` can inject a bug into the changes of shared bodies.
    pub fn write_spoiled(
        &self,
        writes: &[Write],
        sync: bool,
        spoil: impl FnOnce(&mut Vec<Change>),
    ) -> Result<(), Error> {
        let mut guard = self.lock();
        let inner = &mut *guard;
        if let Some(error) = inner.fail_next.take() {
            inner.failed = true;
            return Err(error);
        }
        if inner.failed {
            return Err(Error::Io("an earlier write failed".into()));
        }
        let mut plan = inner.holders.plan(writes, self.find_bodies, |key| {
            inner.now.body(key).is_some()
        });
        spoil(&mut plan.changes);
        inner.now.apply_all(writes, &plan);
        inner.unsynced.push((writes.to_vec(), plan));
        if sync {
            for (writes, plan) in inner.unsynced.drain(..) {
                inner.durable.apply_all(&writes, &plan);
            }
            inner.syncs += 1;
        }
        Ok(())
    }

    /// The keys of the stored bodies, ascending.
    pub fn bodies(&self) -> Vec<BodyKey> {
        self.lock().now.bodies.keys().copied().collect()
    }

    /// The references that the stored entries have.
    pub fn references(&self) -> Vec<(Holder, BodyKey)> {
        let now = &self.lock().now;
        now.references
            .iter()
            .flat_map(|(entry, all)| all.iter().map(|reference| (*entry, reference.key)))
            .collect()
    }

    /// The next write fails with `error` and changes nothing; so does every later one until
    /// [`MemoryStore::crash`].
    pub fn fail_next_write(&self, error: Error) {
        self.lock().fail_next = Some(error);
    }

    /// Simulates a power cut: all writes after the last sync are lost. The store is usable again,
    /// as if reopened.
    pub fn crash(&self) {
        self.crash_keeping(0);
    }

    /// Simulates a power cut in which the first `count` unsynced batches survive.
    pub fn crash_keeping(&self, count: usize) {
        let mut guard = self.lock();
        let inner = &mut *guard;
        for (writes, plan) in inner.unsynced.drain(..).take(count) {
            inner.durable.apply_all(&writes, &plan);
        }
        inner.holders = Holders::default();
        for (holder, key) in &inner.durable.holders {
            inner.holders.insert(*holder, *key);
        }
        inner.now = inner.durable.clone();
        inner.failed = false;
        inner.fail_next = None;
    }

    /// Simulates bit rot: reading the record fails until it is rewritten. Does nothing if the
    /// record is not synced.
    pub fn corrupt(&self, record: Record) {
        let mut inner = self.lock();
        if inner.durable.holds(record) {
            inner.now.corrupt.insert(record);
            inner.durable.corrupt.insert(record);
        }
    }

    /// Like [`MemoryStore::corrupt`], for one range of an entry's whole data.
    pub fn corrupt_range(&self, entry: Holder, hole: Range<usize>) {
        let inner = &mut *self.lock();
        for content in [&mut inner.now, &mut inner.durable]
            .into_iter()
            .filter(|it| it.entries.contains_key(&entry))
        {
            content.holes.entry(entry).or_default().push(hole.clone());
        }
    }

    /// Whether any stored record is corrupt.
    pub fn is_corrupt(&self) -> bool {
        !self.corrupt_records().is_empty()
    }

    /// The stored records that are corrupt, and the entries that hold a corrupt body.
    pub fn corrupt_records(&self) -> Vec<Record> {
        let now = &self.lock().now;
        let holders = now.holders.iter().filter(|((group, generation, _), key)| {
            let is_in_use = || {
                now.states
                    .get(group)
                    .is_some_and(|state| state.generation == *generation)
            };
            now.corrupt.contains(&Record::Body(*key))
                || !now.bodies.contains_key(key) && is_in_use()
        });
        let holders = holders.map(|(holder, _)| holder).chain(now.holes.keys());
        let holders =
            holders.map(|&(group, generation, index)| Record::Entry(group, generation, index));
        now.corrupt
            .iter()
            .copied()
            .chain(holders)
            .filter(|record| now.holds(*record))
            .collect()
    }

    /// The number of batches that a crash would undo.
    pub fn unsynced(&self) -> usize {
        self.lock().unsynced.len()
    }

    /// The number of synced writes so far.
    pub fn syncs(&self) -> u64 {
        self.lock().syncs
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Content {
    fn holds(&self, record: Record) -> bool {
        match record {
            Record::Body(key) => self.bodies.contains_key(&key),
            Record::State(group) => self.states.contains_key(&group),
            Record::Entry(group, generation, index) => {
                self.entries.contains_key(&(group, generation, index))
            }
            Record::Chunk(group, generation, at, number) => {
                self.chunks.contains_key(&(group, generation, at, number))
            }
        }
    }

    fn body(&self, key: &BodyKey) -> Option<&Bytes> {
        self.bodies
            .get(key)
            .filter(|_| !self.corrupt.contains(&Record::Body(*key)))
    }

    fn stripped(
        &self,
        key @ (group, generation, index): EntryKey,
    ) -> Result<Option<Stripped>, Error> {
        let entry = self.read(
            Record::Entry(group, generation, index),
            self.entries.get(&key),
        );
        let references = self.references.get(&key).cloned().unwrap_or_default();
        Ok(entry
            .ok_or(Error::Corrupt { group, index })?
            .map(|entry| Stripped { entry, references }))
    }

    fn joined(&self, key: EntryKey) -> Option<Remains> {
        let joined = self.stripped(key).ok()??.join::<Error>(|key, out| {
            out.extend_from_slice(self.body(key).map_or(&[], |body| body));
            Ok(())
        });
        joined.ok()?
    }

    fn remains(&self, key: EntryKey, find: Option<FindBodies>) -> Option<Remains> {
        let mut remains = self.joined(key)?;
        let outline = outline(key.0, &remains.entry, find);
        for hole in self.holes.get(&key).into_iter().flatten() {
            let mut data = remains.entry.data.to_vec();
            data[hole.clone()].fill(u8::MAX);
            remains.entry.data = data.into();
            remains.holes.push(hole.clone());
        }
        remains.restore(&outline)
    }

    /// Joins a stored entry with its bodies.
    fn whole(&self, key @ (group, _, index): EntryKey) -> Result<LogEntry, Error> {
        let whole = self.joined(key).and_then(Remains::whole);
        whole
            .filter(|_| !self.holes.contains_key(&key))
            .ok_or(Error::Corrupt { group, index })
    }

    /// Returns a copy of `stored`, or `None` if `record` is corrupt.
    fn read<T: Clone>(&self, record: Record, stored: Option<&T>) -> Option<Option<T>> {
        (stored.is_none() || !self.corrupt.contains(&record)).then(|| stored.cloned())
    }

    fn apply_all(&mut self, writes: &[Write], plan: &Plan) {
        for change in &plan.changes {
            match change {
                Change::PutBody(key, body, holes) => {
                    self.corrupt.remove(&Record::Body(*key));
                    self.corrupt
                        .extend(holes.first().map(|_| Record::Body(*key)));
                    assert!(
                        self.bodies.insert(*key, body.clone()).is_none(),
                        "a body is put twice"
                    );
                }
                Change::DeleteBody(key) => _ = self.bodies.remove(key),
                Change::PutHolder(holder, key) => {
                    assert!(
                        self.holders.insert((*holder, *key)),
                        "a holder is put twice"
                    )
                }
                Change::DeleteHolder(holder, key) => _ = self.holders.remove(&(*holder, *key)),
            }
        }
        let mut references = plan.references.iter();
        writes
            .iter()
            .for_each(|write| self.apply(write, &mut references));
    }

    fn apply<'a>(&mut self, write: &Write, references: impl Iterator<Item = &'a Vec<Reference>>) {
        match write {
            Write::Append {
                group,
                generation,
                entries,
                stored_last,
            } => {
                let Some(first) = entries.first() else { return };
                self.remove_entries(
                    (*group, *generation, first.index)..=(*group, *generation, *stored_last),
                );
                for (mut entry, references) in entries.iter().cloned().zip(references) {
                    self.corrupt
                        .remove(&Record::Entry(*group, *generation, entry.index));
                    let key = (*group, *generation, entry.index);
                    self.references.remove(&key);
                    self.holes.remove(&key);
                    if !references.is_empty() {
                        entry.data = bodies::strip(&entry.data, references).concat().into();
                        self.references.insert(key, references.clone());
                    }
                    self.entries.insert(key, entry);
                }
            }
            Write::AppendStripped {
                group,
                generation,
                stripped,
            } => {
                let key = (*group, *generation, stripped.entry.index);
                self.corrupt
                    .remove(&Record::Entry(*group, *generation, stripped.entry.index));
                self.references.insert(key, stripped.references.clone());
                self.entries.insert(key, stripped.entry.clone());
            }
            Write::Remains {
                group,
                generation,
                remains,
            } => {
                let key = (*group, *generation, remains.entry.index);
                self.holes.insert(key, remains.holes.clone());
                self.entries.insert(key, remains.entry.clone());
            }
            Write::Body { .. } => {}
            Write::State { group, state } => {
                self.corrupt.remove(&Record::State(*group));
                self.states.insert(*group, state.clone());
            }
            Write::Remove {
                group,
                generation,
                ranges,
            } => {
                for range in ranges.iter().filter(|range| !range.is_empty()) {
                    self.remove_entries(
                        (*group, *generation, range.start)..=(*group, *generation, range.end - 1),
                    );
                }
            }
            Write::SnapshotChunk {
                group,
                generation,
                snapshot_index,
                number,
                data,
            } => {
                self.corrupt.remove(&Record::Chunk(
                    *group,
                    *generation,
                    *snapshot_index,
                    *number,
                ));
                self.chunks.insert(
                    (*group, *generation, *snapshot_index, *number),
                    data.clone(),
                );
            }
            Write::RemoveSnapshot {
                group,
                generation,
                snapshot_index,
            } => {
                self.chunks.retain(|key, _| {
                    (key.0, key.1, key.2) != (*group, *generation, *snapshot_index)
                });
            }
            Write::DropGeneration { group, generation } => {
                self.remove_entries((*group, *generation, 0)..=(*group, *generation, u64::MAX));
                self.chunks
                    .retain(|key, _| (key.0, key.1) != (*group, *generation));
            }
            Write::DropGroup { group } => {
                self.remove_entries((*group, 0, 0)..=(*group, u32::MAX, u64::MAX));
                self.chunks.retain(|key, _| key.0 != *group);
                self.states.remove(group);
            }
        }
    }

    fn remove_entries(&mut self, range: RangeInclusive<EntryKey>) {
        if range.is_empty() {
            return;
        }
        let keys: Vec<EntryKey> = self.entries.range(range).map(|(key, _)| *key).collect();
        for key in keys {
            self.entries.remove(&key);
            self.holes.remove(&key);
            self.references.remove(&key);
        }
    }
}

impl LogStore for MemoryStore {
    fn groups(&self) -> Result<Vec<GroupId>, Error> {
        Ok(self.lock().now.states.keys().copied().collect())
    }

    fn state(&self, group: GroupId) -> Result<Option<ReplicaState>, Error> {
        let now = &self.lock().now;
        now.read(Record::State(group), now.states.get(&group))
            .ok_or_else(|| Error::CorruptRecord {
                group,
                what: "replica state".into(),
            })
    }

    fn generations(&self, group: GroupId) -> Result<Vec<u32>, Error> {
        let inner = self.lock();
        let entries = inner.now.entries.keys().map(|key| (key.0, key.1));
        let chunks = inner.now.chunks.keys().map(|key| (key.0, key.1));
        let found: BTreeSet<u32> = entries
            .chain(chunks)
            .filter(|(other, _)| *other == group)
            .map(|(_, generation)| generation)
            .collect();
        Ok(found.into_iter().collect())
    }

    fn last_index(&self, group: GroupId, generation: u32) -> Result<Option<u64>, Error> {
        let range = (group, generation, 0)..=(group, generation, u64::MAX);
        Ok(self
            .lock()
            .now
            .entries
            .range(range)
            .next_back()
            .map(|(key, _)| key.2))
    }

    fn entries(
        &self,
        group: GroupId,
        generation: u32,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, Error> {
        let mut found: Vec<LogEntry> = Vec::new();
        if range.is_empty() {
            return Ok(found);
        }
        let mut bytes = 0;
        let inner = self.lock();
        let range = (group, generation, range.start)..(group, generation, range.end);
        for (key, entry) in inner.now.entries.range(range) {
            bytes += entry.data.len()
                + inner
                    .now
                    .references
                    .get(key)
                    .map_or(0, |all| bodies::shared_len(all));
            if bytes > bytes_max && !found.is_empty() {
                break;
            }
            found.push(inner.now.whole(*key)?);
        }
        Ok(found)
    }

    fn entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<LogEntry>, Error> {
        let now = &self.lock().now;
        let key = (group, generation, index);
        now.entries
            .contains_key(&key)
            .then(|| now.whole(key))
            .transpose()
    }

    fn stripped_entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<Stripped>, Error> {
        let now = &self.lock().now;
        let key = (group, generation, index);
        if now.holes.contains_key(&key) {
            Err(Error::Corrupt { group, index })
        } else {
            now.stripped(key)
        }
    }

    fn stripped_entries(
        &self,
        group: GroupId,
        generation: u32,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Stripped>, Error> {
        let now = self.lock();
        let mut bytes = 0;
        let stored = now
            .now
            .entries
            .range((group, generation, range.start)..=(group, generation, u64::MAX));
        let fitting = stored.enumerate().take_while(|(nth, (key, entry))| {
            bytes += entry.data.len();
            key.2 < range.end && (*nth == 0 || bytes <= bytes_max)
        });
        let indexes = Vec::from_iter(fitting.map(|(_, (key, _))| key.2));
        drop(now);
        indexes
            .into_iter()
            .filter_map(|index| self.stripped_entry(group, generation, index).transpose())
            .collect()
    }

    fn remains(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<Remains>, Error> {
        Ok(self
            .lock()
            .now
            .remains((group, generation, index), self.find_bodies))
    }

    fn has_body(&self, key: &BodyKey) -> bool {
        self.lock().now.body(key).is_some()
    }

    fn shared_bytes(&self, group: GroupId, generation: u32) -> u64 {
        self.lock().holders.shared_bytes(group, generation)
    }

    fn snapshot_chunk(
        &self,
        group: GroupId,
        generation: u32,
        snapshot_index: u64,
        number: u32,
    ) -> Result<Option<Bytes>, Error> {
        let now = &self.lock().now;
        let stored = now.chunks.get(&(group, generation, snapshot_index, number));
        let corrupt = || Error::CorruptRecord {
            group,
            what: format!("chunk {number} of the snapshot at {snapshot_index}"),
        };
        now.read(
            Record::Chunk(group, generation, snapshot_index, number),
            stored,
        )
        .ok_or_else(corrupt)
    }

    fn write(&self, writes: &[Write], sync: bool) -> Result<(), Error> {
        self.write_spoiled(writes, sync, |_| {})
    }

    fn disk_usage(&self) -> Result<u64, Error> {
        let inner = self.lock();
        let entries: usize = inner
            .now
            .entries
            .values()
            .map(|entry| entry.data.len())
            .sum();
        let others: usize = inner
            .now
            .chunks
            .values()
            .chain(inner.now.bodies.values())
            .map(Bytes::len)
            .sum();
        Ok((entries + others) as u64)
    }
}

#[cfg(test)]
mod tests;
