//! Turns a list of writes into one commit.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::sync::Weak;

use prost::Message as _;
use warren_cluster::GroupId;
use warren_cluster::log::bodies::{self, Change, Plan, Reference};
use warren_cluster::log::remains::outline;
use warren_cluster::log::{LogEntry, LogStore as _, REMOVED_SINGLY_MAX, Write};

use super::disk::Commit;
use super::files::Place;
use super::places::Key;
use super::{DamagedStore, RocksStore, keys, lock};

/// A shorter entry stays in RocksDB, where its place would take a good part of its length.
const BLOB_LEN_MIN: usize = 512;
/// So do all entries of a write in which the longer ones have less than a block of the disk
/// together. RocksDB's compactions rewrite them, but such writes add little.
const BLOBS_LEN_MIN: usize = bodies::BODY_LEN_MIN;

/// The entries that a batch removes. The upkeep thread is notified only after the write, or it
/// could compact before the tombstones exist.
#[derive(Default)]
pub(super) struct Removals {
    pub(super) has_single_deletes: bool,
    /// The key ranges that the batch's range tombstones cover.
    pub(super) ranges: Vec<Range<Vec<u8>>>,
}

/// The store that is being copied into this one: see [`RocksStore::share_files_of`].
#[derive(Default)]
pub(super) struct Source {
    pub(super) store: Weak<DamagedStore>,
    /// The number that each of its files has here.
    links: BTreeMap<u32, u32>,
}

impl Source {
    pub(super) fn has_links(&self) -> bool {
        !self.links.is_empty()
    }
}

/// One list of writes on its way into a commit.
pub(super) struct Batch<'a, 'b> {
    pub(super) store: &'a RocksStore,
    pub(super) commit: &'a mut Commit<'b>,
    pub(super) removals: &'a mut Removals,
}

impl Batch<'_, '_> {
    pub(super) fn fill(&mut self, writes: &[Write]) -> io::Result<()> {
        let store = self.store;
        let plan = lock(&store.holders).plan(writes, store.find_bodies, |key| store.has_body(key));
        plan.changes
            .iter()
            .try_for_each(|change| self.change(change))?;
        let uses_file = uses_file(writes, &plan);
        let mut references = plan.references.iter();
        for write in writes {
            match write {
                Write::Append {
                    group,
                    generation,
                    entries,
                    stored_last,
                } => {
                    let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
                        continue;
                    };
                    // A single delete cancels only one put, so a key must be deleted before it is
                    // written again.
                    self.remove(
                        *group,
                        *generation,
                        first.index..stored_last.saturating_add(1),
                    );
                    self.release(*group, *generation..=*generation, first.index..=last.index);
                    for ((entry, index), references) in
                        entries.iter().zip(first.index..).zip(&mut references)
                    {
                        assert_eq!(
                            entry.index, index,
                            "entries of group {group} ascend without gaps"
                        );
                        let pieces = bodies::strip(&entry.data, references);
                        let outline = || outline(*group, entry, store.find_bodies);
                        let key = keys::entry(*group, *generation, index);
                        self.put_entry(
                            key,
                            entry,
                            references,
                            &pieces,
                            uses_file.then_some(&outline),
                        )?;
                    }
                }
                Write::AppendStripped {
                    group,
                    generation,
                    stripped,
                } => {
                    let (entry, key) = (
                        &stripped.entry,
                        keys::entry(*group, *generation, stripped.entry.index),
                    );
                    let outline = || {
                        let Ok(with_zeros) = stripped.clone().join(|_, _| Ok::<_, Infallible>(()));
                        with_zeros.map_or_else(Vec::new, |whole| {
                            outline(*group, &whole.entry, store.find_bodies)
                        })
                    };
                    self.put_entry(
                        key,
                        entry,
                        &stripped.references,
                        &[&entry.data],
                        uses_file.then_some(&outline),
                    )?;
                }
                Write::Remains {
                    group,
                    generation,
                    remains,
                } => {
                    let entry = &remains.entry;
                    let header = keys::entry_header(&remains.entry, &[]);
                    let spare =
                        [header.clone(), outline(*group, entry, store.find_bodies)].concat();
                    let holes = Vec::from_iter(
                        remains
                            .holes
                            .iter()
                            .map(|hole| header.len() + hole.start..header.len() + hole.end),
                    );
                    let key = Key::Entry(keys::entry(*group, *generation, entry.index));
                    self.commit
                        .put_in_file(key, &[&header, &entry.data], &spare, &holes)?;
                }
                Write::Body { .. } => {}
                Write::State { group, state } => {
                    // No other node can tell how this one has voted, so the state goes into two
                    // files.
                    let key = keys::state(*group);
                    let state = state.encode_to_vec();
                    self.commit.batch.put_cf(
                        store.replicas(),
                        key,
                        keys::encode_record(&key, &[&state]),
                    );
                    self.put_inline(&keys::copy(&key), &[&state]);
                }
                Write::Remove {
                    group,
                    generation,
                    ranges,
                } => {
                    ranges
                        .iter()
                        .for_each(|range| self.remove(*group, *generation, range.clone()));
                }
                Write::SnapshotChunk {
                    group,
                    generation,
                    snapshot_index,
                    number,
                    data,
                } => {
                    let key = keys::chunk(*group, *generation, *snapshot_index, *number);
                    self.commit.batch.put_cf(
                        store.replicas(),
                        &key,
                        keys::encode_record(&key, &[data]),
                    );
                }
                Write::RemoveSnapshot {
                    group,
                    generation,
                    snapshot_index,
                } => {
                    self.remove_chunks(keys::snapshot_chunks(*group, *generation, *snapshot_index));
                }
                Write::DropGeneration { group, generation } => {
                    self.release(*group, *generation..=*generation, 0..=u64::MAX);
                    self.remove_all(keys::generation_entries(*group, *generation));
                    self.remove_chunks(keys::generation_chunks(*group, *generation));
                }
                Write::DropGroup { group } => {
                    self.release(*group, 0..=u32::MAX, 0..=u64::MAX);
                    self.remove_all(keys::group_entries(*group));
                    self.remove_chunks(keys::group_chunks(*group));
                    self.commit
                        .batch
                        .delete_cf(store.replicas(), keys::state(*group));
                    self.commit
                        .batch
                        .delete_cf(store.entries(), keys::copy(&keys::state(*group)));
                }
            }
        }
        Ok(())
    }

    fn change(&mut self, change: &Change) -> io::Result<()> {
        match change {
            Change::PutBody(key, body, holes) if holes.is_empty() => {
                self.put_large(Key::Body(Box::new(*key)), &[body], Some(Vec::new))?;
            }
            Change::PutBody(key, body, holes) => {
                self.commit
                    .put_in_file(Key::Body(Box::new(*key)), &[body], &[], holes)?;
                self.store
                    .disk
                    .places()
                    .note_damage(Key::Body(Box::new(*key)));
            }
            Change::PutHolder(holder, key) => self.put_inline(&keys::holder(*holder, key), &[]),
            Change::DeleteBody(key) => {
                let key = Key::Body(Box::new(*key));
                self.commit.release(&key, &key);
                self.delete(&key.encode());
            }
            Change::DeleteHolder(holder, key) => self.delete(&keys::holder(*holder, key)),
        }
        Ok(())
    }

    /// `pieces` is the entry's data without the bodies in `references`. Without `outline`, it is
    /// not put into a blob file.
    fn put_entry(
        &mut self,
        key: keys::EntryKey,
        entry: &LogEntry,
        references: &[Reference],
        pieces: &[&[u8]],
        outline: Option<&dyn Fn() -> Vec<u8>>,
    ) -> io::Result<()> {
        let header = keys::entry_header(entry, references);
        let payload = [&[&header[..]], pieces].concat();
        if keys::total_len(pieces) >= BLOB_LEN_MIN {
            return self.put_large(
                Key::Entry(key),
                &payload,
                outline.map(|outline| || [header.clone(), outline()].concat()),
            );
        }
        self.put_inline(&key, &payload);
        Ok(())
    }

    fn put_large(
        &mut self,
        key: Key,
        payload: &[&[u8]],
        spare: Option<impl Fn() -> Vec<u8>>,
    ) -> io::Result<()> {
        match (self.place_in_source(&key, payload), spare) {
            (Some(place), _) => self.commit.put_place(key, place),
            (None, Some(spare)) => self.commit.put_in_file(key, payload, &spare(), &[])?,
            (None, None) => self.put_inline(&key.encode(), payload),
        }
        Ok(())
    }

    /// The place here of the same record in the store that is being copied. `None` also without
    /// hard links.
    fn place_in_source(&mut self, key: &Key, payload: &[&[u8]]) -> Option<Place> {
        let source = &mut *lock(&self.store.source);
        let (path, place) = source
            .store
            .upgrade()?
            .find_record(&key.encode(), payload)?;
        let file = source
            .links
            .get(&place.file)
            .copied()
            .or_else(|| self.commit.link(&path).ok())?;
        source.links.insert(place.file, file);
        Some(Place { file, ..place })
    }

    fn put_inline(&mut self, key: &[u8], payload: &[&[u8]]) {
        self.commit
            .batch
            .put_cf(self.store.entries(), key, keys::encode_record(key, payload));
    }

    fn delete(&mut self, key: &[u8]) {
        self.commit
            .batch
            .single_delete_cf(self.store.entries(), key);
        self.removals.has_single_deletes = true;
    }

    fn release(
        &mut self,
        group: GroupId,
        generations: RangeInclusive<u32>,
        indexes: RangeInclusive<u64>,
    ) {
        let first = Key::Entry(keys::entry(group, *generations.start(), *indexes.start()));
        self.commit.release(
            &first,
            &Key::Entry(keys::entry(group, *generations.end(), *indexes.end())),
        );
    }

    fn remove(&mut self, group: GroupId, generation: u32, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        self.release(group, generation..=generation, range.start..=range.end - 1);
        let key = |index| keys::entry(group, generation, index);
        if range.end - range.start > REMOVED_SINGLY_MAX {
            self.remove_all(key(range.start).to_vec()..key(range.end).to_vec());
        } else {
            range.for_each(|index| self.delete(&key(index)));
        }
    }

    /// Removes entries with a range tombstone. Only for wide ranges: each tombstone slows down all
    /// reads, and frees no disk space, until upkeep has compacted it away.
    fn remove_all(&mut self, bounds: Range<Vec<u8>>) {
        self.commit
            .batch
            .delete_range_cf(self.store.entries(), &bounds.start, &bounds.end);
        self.removals.ranges.push(bounds);
    }

    fn remove_chunks(&mut self, chunks: Range<Vec<u8>>) {
        self.commit
            .batch
            .delete_range_cf(self.store.replicas(), chunks.start, chunks.end);
    }
}

/// Whether the long entries of these writes go to a blob file.
fn uses_file(writes: &[Write], plan: &Plan) -> bool {
    let mut references = plan.references.iter();
    let mut lens = Vec::new();
    for write in writes {
        match write {
            Write::Append { entries, .. } => {
                let entries = entries.iter().zip(&mut references);
                lens.extend(
                    entries.map(|(entry, references)| {
                        entry.data.len() - bodies::shared_len(references)
                    }),
                );
            }
            Write::AppendStripped { stripped, .. } => lens.push(stripped.entry.data.len()),
            _ => {}
        }
    }
    lens.into_iter()
        .filter(|len| *len >= BLOB_LEN_MIN)
        .sum::<usize>()
        >= BLOBS_LEN_MIN
}
