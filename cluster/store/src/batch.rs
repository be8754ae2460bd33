//! Turns a list of writes into one commit, and decides which entries go to a blob file.
//!
//! A *commit* is one atomic write to RocksDB and the blob files. A *shared body* is a large message
//! body that is stored once, and a *holder* is the record that an entry refers to such a body. An
//! entry's *outline* is its data without the message bodies.
//!
//! Invariant: a key of an entry, a body or a holder is never put while it exists. Such keys are
//! removed with RocksDB's single delete, which cancels only one put.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::sync::Weak;

use prost::Message as _;
use warren_cluster::GroupId;
use warren_cluster::log::bodies::{
    self, BodyRecordChange, BodySharingPlan, SharedBodyRef, StrippedEntry,
};
use warren_cluster::log::remains::{DamagedEntry, encode_entry_outline};
use warren_cluster::log::{
    LogEntry, LogStore as _, POINT_DELETES_PER_RANGE_MAX, ReplicaState, Write,
};

use super::blob_files::BlobLocation;
use super::blob_index::BlobKey;
use super::disk::Commit;
use super::{DamagedStore, RocksStore, keys};

/// An entry with fewer bytes than this stays in RocksDB. Moving it to a blob file would save
/// little, because RocksDB would then have to store its location.
const LARGE_ENTRY_LEN_MIN: usize = 512;
/// An entry of this length, which is a block of the disk, always goes to the blob file. There,
/// damage costs only the messages that it hits, and not the whole entry.
const ALWAYS_BLOB_ENTRY_LEN_MIN: usize = bodies::SHARED_BODY_BYTES_MIN;
/// Shorter large entries go to the blob file only if a write has this many bytes of them. Otherwise
/// they stay in RocksDB, and the write is synced in the ring. RocksDB writes them several times,
/// but a sync of a growing file takes more requests, and those are scarce on a cloud's volume.
const BLOB_WRITE_LEN_MIN: usize = 16 << 10;

/// The RocksDB tombstones that a batch writes. The thread that reclaims disk space learns of them
/// only after the write, or it could compact before the tombstones exist.
#[derive(Default)]
pub(super) struct WrittenTombstones {
    pub(super) has_single_deletes: bool,
    /// The key ranges that the batch's range tombstones cover.
    pub(super) deleted_ranges: Vec<Range<Vec<u8>>>,
}

/// The damaged store that is being copied into this one: see [`RocksStore::reuse_blob_files_of`].
#[derive(Default)]
pub(super) struct RebuildSource {
    pub(super) damaged_store: Weak<DamagedStore>,
    /// Maps the number of each blob file of the damaged store that this store has hard-linked to
    /// the number that the file has in this store.
    linked_file_numbers: BTreeMap<u32, u32>,
}

impl RebuildSource {
    pub(super) fn has_linked_files(&self) -> bool {
        !self.linked_file_numbers.is_empty()
    }
}

/// Fills a commit with one list of writes.
struct BatchBuilder<'a, 'b> {
    store: &'a RocksStore,
    commit: &'a mut Commit<'b>,
    /// Whether the large entries of these writes go to the blob file.
    uses_blob_file: bool,
    tombstones: WrittenTombstones,
}

/// Puts `writes` into `commit`, with the changes of shared bodies that they cause.
pub(super) fn fill_commit(
    store: &RocksStore,
    commit: &mut Commit<'_>,
    writes: &[Write],
) -> io::Result<WrittenTombstones> {
    let plan = store
        .body_holders
        .lock()
        .plan_writes(writes, store.find_bodies, |key| store.has_shared_body(key));
    let mut builder = BatchBuilder {
        store,
        commit,
        uses_blob_file: needs_blob_file(writes, &plan),
        tombstones: WrittenTombstones::default(),
    };

    for change in &plan.changes {
        builder.add_body_change(change)?;
    }

    let mut references = plan.references_per_entry.iter();
    for write in writes {
        builder.add_write(write, &mut references)?;
    }
    assert!(
        references.next().is_none(),
        "the plan has references only for appended entries"
    );
    Ok(builder.tombstones)
}

/// Whether the large entries of `writes` go to the blob file.
fn needs_blob_file(writes: &[Write], plan: &BodySharingPlan) -> bool {
    let mut large_entries_len = 0;
    for len in entry_lens(writes, plan) {
        if len >= ALWAYS_BLOB_ENTRY_LEN_MIN {
            return true;
        }
        if len >= LARGE_ENTRY_LEN_MIN {
            large_entries_len += len;
        }
    }
    large_entries_len >= BLOB_WRITE_LEN_MIN
}

/// The length of each entry in `writes`, without its shared bodies.
fn entry_lens(writes: &[Write], plan: &BodySharingPlan) -> Vec<usize> {
    let mut references = plan.references_per_entry.iter();
    let mut lens = Vec::new();
    for write in writes {
        match write {
            Write::Append { entries, .. } => {
                for (entry, references) in entries.iter().zip(&mut references) {
                    lens.push(entry.data.len() - bodies::total_body_bytes(references));
                }
            }
            Write::AppendStripped { stripped, .. } => lens.push(stripped.entry.data.len()),
            _ => {}
        }
    }
    lens
}

impl BatchBuilder<'_, '_> {
    /// Adds one write. Takes one item from `references` for each entry that it appends.
    fn add_write<'r>(
        &mut self,
        write: &Write,
        references: &mut impl Iterator<Item = &'r Vec<SharedBodyRef>>,
    ) -> io::Result<()> {
        match *write {
            Write::Append {
                group,
                log_generation,
                ref entries,
                previous_last_index,
            } => {
                self.append_entries(
                    group,
                    log_generation,
                    entries,
                    previous_last_index,
                    references,
                )?;
            }
            Write::AppendStripped {
                group,
                log_generation,
                ref stripped,
            } => {
                self.append_stripped(group, log_generation, stripped)?;
            }
            Write::DamagedEntry {
                group,
                log_generation,
                ref remains,
            } => {
                self.put_damaged_entry(group, log_generation, remains)?;
            }
            // `fill_commit` has already stored the body, as one of the plan's changes.
            Write::SharedBody { .. } => {}
            Write::ReplicaState { group, ref state } => self.put_state(group, state),
            Write::RemoveEntries {
                group,
                log_generation,
                ref ranges,
            } => {
                for range in ranges {
                    self.remove_entries(group, log_generation, range.clone());
                }
            }
            Write::SnapshotChunk {
                group,
                log_generation,
                snapshot_index,
                number,
                ref data,
            } => {
                let key = keys::chunk_key(group, log_generation, snapshot_index, number);
                self.put_in_replicas_family(&key, &[data]);
            }
            Write::RemoveSnapshot {
                group,
                log_generation,
                snapshot_index,
            } => {
                self.delete_chunk_range(keys::snapshot_chunk_keys(
                    group,
                    log_generation,
                    snapshot_index,
                ));
            }
            Write::DropLogGeneration {
                group,
                log_generation,
            } => self.drop_generation(group, log_generation),
            Write::DropGroup { group } => self.drop_group(group),
        }
        Ok(())
    }

    /// Puts or deletes a shared body, or the record that an entry refers to such a body.
    fn add_body_change(&mut self, change: &BodyRecordChange) -> io::Result<()> {
        match change {
            BodyRecordChange::PutBody(key, body, holes) if holes.is_empty() => {
                let key = BlobKey::body(key);
                match self.link_record_from_damaged_store(&key, &[body]) {
                    Some(location) => self.commit.put_location(key, location),
                    None => self.commit.put_in_blob_file(key, &[body], &[], &[])?,
                }
            }
            BodyRecordChange::PutBody(key, body, holes) => {
                self.commit
                    .put_in_blob_file(BlobKey::body(key), &[body], &[], holes)?;
                self.store
                    .storage
                    .blob_index()
                    .mark_damaged(BlobKey::body(key));
            }
            BodyRecordChange::PutReference(holder, key) => {
                self.put_in_entries_family(&keys::holder_key(*holder, key), &[]);
            }
            BodyRecordChange::DeleteBody(key) => {
                let key = BlobKey::body(key);
                self.commit.remove_blob_locations(&key, &key);
                self.single_delete(&key.encode());
            }
            BodyRecordChange::DeleteReference(holder, key) => {
                self.single_delete(&keys::holder_key(*holder, key))
            }
        }
        Ok(())
    }

    /// Deletes the stored entries from the first index of `entries` up to `stored_last`, and stores
    /// `entries` in their place.
    fn append_entries<'r>(
        &mut self,
        group: GroupId,
        generation: u32,
        entries: &[LogEntry],
        stored_last: u64,
        references: &mut impl Iterator<Item = &'r Vec<SharedBodyRef>>,
    ) -> io::Result<()> {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            return Ok(());
        };

        // A single delete cancels only one put, so a key must be deleted before it is written
        // again.
        self.remove_entries(
            group,
            generation,
            first.index..stored_last.saturating_add(1),
        );
        // If `stored_last` is too low, the blob index still must not keep an overwritten entry.
        self.remove_blob_locations(group, generation..=generation, first.index..=last.index);

        let find_bodies = self.store.find_bodies;
        for (entry, index) in entries.iter().zip(first.index..) {
            assert_eq!(
                entry.index, index,
                "entries of group {group} ascend without gaps"
            );
            let references = references
                .next()
                .expect("the plan has references for each entry");

            let key = keys::entry_key(group, generation, index);
            let pieces = bodies::strip_bodies(&entry.data, references);
            self.put_entry(key, entry, references, &pieces, || {
                encode_entry_outline(group, entry, find_bodies)
            })?;
        }
        Ok(())
    }

    /// Stores an entry that comes without its shared bodies.
    fn append_stripped(
        &mut self,
        group: GroupId,
        generation: u32,
        stripped: &StrippedEntry,
    ) -> io::Result<()> {
        let find_bodies = self.store.find_bodies;
        let make_outline = || {
            // The bytes of the bodies do not matter for an outline, so zeros stand in for them.
            let Ok(with_zeros) = stripped
                .clone()
                .join_with_bodies(|_, _| Ok::<_, Infallible>(()));
            match with_zeros {
                Some(whole) => encode_entry_outline(group, &whole.entry, find_bodies),
                None => Vec::new(),
            }
        };

        let entry = &stripped.entry;
        let key = keys::entry_key(group, generation, entry.index);
        self.put_entry(
            key,
            entry,
            &stripped.references,
            &[&entry.data],
            make_outline,
        )
    }

    /// Stores an entry in RocksDB or in a blob file. `pieces` is its data without the bodies in
    /// `references`. `make_outline` is only called if a record is appended to a blob file.
    fn put_entry(
        &mut self,
        key: keys::EntryKey,
        entry: &LogEntry,
        references: &[SharedBodyRef],
        pieces: &[&[u8]],
        make_outline: impl FnOnce() -> Vec<u8>,
    ) -> io::Result<()> {
        let header = keys::encode_entry_header(entry, references);
        let payload = [&[header.as_slice()], pieces].concat();
        let is_large = keys::total_len(pieces) >= LARGE_ENTRY_LEN_MIN;
        let blob_key = BlobKey::Entry(key);

        if is_large && let Some(location) = self.link_record_from_damaged_store(&blob_key, &payload)
        {
            self.commit.put_location(blob_key, location);
        } else if is_large && self.uses_blob_file {
            let spare_bytes = [header.as_slice(), &make_outline()].concat();
            self.commit
                .put_in_blob_file(blob_key, &payload, &spare_bytes, &[])?;
        } else {
            self.put_in_entries_family(&key, &payload);
        }
        Ok(())
    }

    /// Stores a damaged entry, with the ranges of its data that are known to be wrong. It goes to
    /// the blob file whatever its length, because only a blob record has a checksum per block, and
    /// so can tell which of its parts are damaged.
    fn put_damaged_entry(
        &mut self,
        group: GroupId,
        generation: u32,
        remains: &DamagedEntry,
    ) -> io::Result<()> {
        let entry = &remains.entry;
        let header = keys::encode_entry_header(entry, &[]);
        let spare = [
            header.as_slice(),
            &encode_entry_outline(group, entry, self.store.find_bodies),
        ]
        .concat();
        let holes_in_payload: Vec<_> = remains
            .damaged_ranges
            .iter()
            .map(|hole| header.len() + hole.start..header.len() + hole.end)
            .collect();

        let key = BlobKey::Entry(keys::entry_key(group, generation, entry.index));
        self.commit
            .put_in_blob_file(key, &[&header, &entry.data], &spare, &holes_in_payload)
    }

    /// Stores a replica's state in both column families, and so in two files. The second copy is
    /// needed because no other node could restore this replica's Raft vote.
    fn put_state(&mut self, group: GroupId, state: &ReplicaState) {
        let key = keys::state_key(group);
        let payload = state.encode_to_vec();
        self.put_in_replicas_family(&key, &[&payload]);
        self.put_in_entries_family(&keys::second_copy_key(&key), &[&payload]);
    }

    /// During a rebuild, avoids writing a record again: finds the same record in a blob file of the
    /// damaged store, hard-links that file into this store, and returns the record's location here.
    /// `None` if no store is being copied, it has no such record, or the link fails.
    fn link_record_from_damaged_store(
        &mut self,
        key: &BlobKey,
        payload: &[&[u8]],
    ) -> Option<BlobLocation> {
        let mut source = self.store.rebuild_source.lock();
        let old_store = source.damaged_store.upgrade()?;
        let (path, old_location) = old_store.find_identical_blob_record(&key.encode(), payload)?;

        let file = match source.linked_file_numbers.get(&old_location.file) {
            Some(&file) => file,
            None => self.commit.link_blob_file(&path).ok()?,
        };
        source.linked_file_numbers.insert(old_location.file, file);
        Some(BlobLocation {
            file,
            ..old_location
        })
    }

    fn drop_generation(&mut self, group: GroupId, generation: u32) {
        self.remove_blob_locations(group, generation..=generation, 0..=u64::MAX);
        self.delete_entry_range(keys::generation_entry_keys(group, generation));
        self.delete_chunk_range(keys::generation_chunk_keys(group, generation));
    }

    fn drop_group(&mut self, group: GroupId) {
        self.remove_blob_locations(group, 0..=u32::MAX, 0..=u64::MAX);
        self.delete_entry_range(keys::group_entry_keys(group));
        self.delete_chunk_range(keys::group_chunk_keys(group));

        // A state is overwritten many times, so a single delete would not do.
        let state_key = keys::state_key(group);
        let batch = &mut self.commit.batch;
        batch.delete_cf(self.store.replicas_family(), state_key);
        batch.delete_cf(
            self.store.entries_family(),
            keys::second_copy_key(&state_key),
        );
    }

    /// Removes the entries in `indexes`: one by one, or with a range tombstone if they are many.
    fn remove_entries(&mut self, group: GroupId, generation: u32, indexes: Range<u64>) {
        if indexes.is_empty() {
            return;
        }
        self.remove_blob_locations(
            group,
            generation..=generation,
            indexes.start..=indexes.end - 1,
        );

        if indexes.end - indexes.start > POINT_DELETES_PER_RANGE_MAX {
            self.delete_entry_range(keys::entry_key_range(group, generation, &indexes));
        } else {
            for index in indexes {
                self.single_delete(&keys::entry_key(group, generation, index));
            }
        }
    }

    /// Takes a range of a group's entries out of the blob index. The caller deletes their keys.
    fn remove_blob_locations(
        &mut self,
        group: GroupId,
        generations: RangeInclusive<u32>,
        indexes: RangeInclusive<u64>,
    ) {
        let first = BlobKey::Entry(keys::entry_key(
            group,
            *generations.start(),
            *indexes.start(),
        ));
        let last = BlobKey::Entry(keys::entry_key(group, *generations.end(), *indexes.end()));
        self.commit.remove_blob_locations(&first, &last);
    }

    fn put_in_entries_family(&mut self, key: &[u8], payload: &[&[u8]]) {
        let value = keys::encode_record(key, payload);
        self.commit
            .batch
            .put_cf(self.store.entries_family(), key, value);
    }

    fn put_in_replicas_family(&mut self, key: &[u8], payload: &[&[u8]]) {
        let value = keys::encode_record(key, payload);
        self.commit
            .batch
            .put_cf(self.store.replicas_family(), key, value);
    }

    /// Deletes a key of the entries' family that was put at most once.
    fn single_delete(&mut self, key: &[u8]) {
        self.commit
            .batch
            .single_delete_cf(self.store.entries_family(), key);
        self.tombstones.has_single_deletes = true;
    }

    /// Deletes entries with a range tombstone. Only for wide ranges: each tombstone slows down all
    /// reads, and frees no disk space, until the background thread has compacted it away.
    fn delete_entry_range(&mut self, bounds: Range<Vec<u8>>) {
        assert!(bounds.start < bounds.end, "a range tombstone is not empty");
        let family = self.store.entries_family();
        self.commit
            .batch
            .delete_range_cf(family, &bounds.start, &bounds.end);
        self.tombstones.deleted_ranges.push(bounds);
    }

    /// Deletes snapshot chunks with a range tombstone.
    fn delete_chunk_range(&mut self, bounds: Range<Vec<u8>>) {
        let family = self.store.replicas_family();
        self.commit
            .batch
            .delete_range_cf(family, bounds.start, bounds.end);
    }
}
