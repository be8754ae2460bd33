//! Reads and verifies records, in RocksDB and in the blob files.
//!
//! An entry is read in three steps: RocksDB's *value* is verified, which gives its *payload*; if
//! that is a location, the record in the blob file is read and verified; then the shared bodies are
//! read in the same way, and joined with the entry.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

use bytes::{BufMut as _, Bytes};
use prost::Message as _;
use rocksdb::{ColumnFamily, DBRawIterator, ReadOptions, ReadTier, Snapshot, WriteBatch};
use warren_cluster::GroupId;
use warren_cluster::log::bodies::{BodyKey, StrippedEntry};
use warren_cluster::log::remains::DamagedEntry;
use warren_cluster::log::{Error, LogEntry, ReplicaState};
use warren_cluster::metrics::METRICS;

use super::blob_files::{self, BlobLocation, DiskWait};
use super::blob_index::BlobKey;
use super::open::{damage_error, indicates_damage};
use super::{RocksStore, keys};

/// Which state of the database a read sees, and whether it waits for the disk and verifies
/// RocksDB's checksums.
#[derive(Clone, Copy)]
pub(super) enum ReadMode<'a> {
    /// Sees the latest writes.
    Latest,
    /// Sees the database as it was at this RocksDB snapshot.
    AtSnapshot(&'a Snapshot<'a>),
    /// Sees the latest writes, but fails if it would have to wait for the disk.
    FromMemory,
    /// Skips RocksDB's block checksums, to read from a damaged block. Such blocks are not cached.
    Unverified,
}

/// Which end of a key range is looked at.
#[derive(Clone, Copy)]
pub(super) enum RangeEnd {
    First,
    Last,
}

/// How much a read of several entries may return.
#[derive(Clone, Copy)]
pub(super) struct SizeLimit {
    /// The limit for all entries together. The first entry may exceed it.
    pub(super) bytes_max: usize,
    /// Tells how many bytes an entry counts as.
    pub(super) measure_entry: fn(&StrippedEntry) -> usize,
}

impl ReadMode<'_> {
    fn options(self) -> ReadOptions {
        let mut options = ReadOptions::default();
        match self {
            Self::Latest => {}
            Self::AtSnapshot(snapshot) => options.set_snapshot(snapshot),
            Self::FromMemory => options.set_read_tier(ReadTier::BlockCache),
            Self::Unverified => {
                options.set_verify_checksums(false);
                options.fill_cache(false);
            }
        }
        options
    }

    fn may_wait_for_disk(self) -> bool {
        !matches!(self, Self::FromMemory)
    }

    pub(super) fn disk_wait(self) -> DiskWait {
        if self.may_wait_for_disk() {
            DiskWait::Allowed
        } else {
            DiskWait::Forbidden
        }
    }
}

impl RocksStore {
    /// Calls `read`, and calls it again at a RocksDB snapshot if it reports damage.
    ///
    /// An entry that is removed or moved during a read can seem to have lost a body or a file, so
    /// damage only counts if a snapshot has it too. The first attempt does without a snapshot,
    /// because that takes RocksDB's mutex.
    pub(super) fn read_confirming_damage<T>(
        &self,
        read: impl Fn(ReadMode<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let first_attempt = read(ReadMode::Latest);
        if !first_attempt.as_ref().is_err_and(Error::is_damage) {
            return first_attempt;
        }

        loop {
            let deletions_before = self.storage.blob_files.deletion_count();
            let snapshot = self.storage.db.snapshot();
            let result = read(ReadMode::AtSnapshot(&snapshot));

            // A snapshot does not keep garbage collection from deleting a blob file.
            let may_have_missed_file = matches!(result, Err(Error::DamagedStore { .. }))
                && self.storage.blob_files.deletion_count() != deletions_before;
            if !may_have_missed_file {
                return result;
            }
        }
    }

    /// Classifies RocksDB's error of a read as damage or as a failure of the device.
    pub(super) fn classify_read_error(&self, error: &rocksdb::Error) -> Error {
        if indicates_damage(error) {
            damage_error(self.path(), error)
        } else {
            Error::Io(error.to_string())
        }
    }

    /// An iterator over the keys within `bounds`. The caller must seek first.
    fn range_iterator(
        &self,
        family: &ColumnFamily,
        bounds: Range<Vec<u8>>,
        mode: ReadMode<'_>,
    ) -> DBRawIterator<'_> {
        let mut options = mode.options();
        options.set_iterate_range(bounds);
        // A scan through a backlog must not evict the blocks that point reads need.
        options.fill_cache(false);
        self.storage.db.raw_iterator_cf_opt(family, options)
    }

    /// The first or the last stored key within `bounds`.
    pub(super) fn find_first_or_last_key(
        &self,
        family: &ColumnFamily,
        bounds: &Range<Vec<u8>>,
        end: RangeEnd,
    ) -> Result<Option<Vec<u8>>, Error> {
        self.read_confirming_damage(|mode| {
            let mut rows = self.range_iterator(family, bounds.clone(), mode);
            match end {
                RangeEnd::First => rows.seek_to_first(),
                RangeEnd::Last => rows.seek_to_last(),
            }
            rows.status()
                .map_err(|error| self.classify_read_error(&error))?;
            Ok(rows.key().map(<[u8]>::to_vec))
        })
    }

    /// Adds to `groups` each group that has a replica state within `bounds`. After an error,
    /// `groups` has those that were found before it.
    pub(super) fn collect_groups_with_state(
        &self,
        family: &ColumnFamily,
        bounds: Range<Vec<u8>>,
        mode: ReadMode<'_>,
        groups: &mut BTreeSet<GroupId>,
    ) -> Result<(), Error> {
        let mut rows = self.range_iterator(family, bounds, mode);
        rows.seek_to_first();
        while let Some(key) = rows.key() {
            if let Some(group) = keys::group_in_state_key(key) {
                groups.insert(group);
            }
            rows.next();
        }
        rows.status()
            .map_err(|error| self.classify_read_error(&error))
    }

    /// Parses each key and payload within `bounds`, and passes the result to `visit`. If damage
    /// makes the read start again, `visit` sees the first records twice.
    ///
    /// # Errors
    /// [`Error::DamagedStore`] if a value is corrupt, or `parse` returns `None`.
    pub(super) fn visit_records<T>(
        &self,
        family: &ColumnFamily,
        bounds: Range<Vec<u8>>,
        parse: impl Fn(&[u8], &[u8]) -> Option<T>,
        visit: impl Fn(T),
    ) -> Result<(), Error> {
        let corrupt = || damage_error(self.path(), "a reference to a body is corrupt");
        self.read_confirming_damage(|mode| {
            let mut rows = self.range_iterator(family, bounds.clone(), mode);
            rows.seek_to_first();
            while let Some((key, value)) = rows.item() {
                let payload = self
                    .verified_payload(family, key, value)
                    .ok_or_else(corrupt)?;
                let record = parse(key, &payload).ok_or_else(corrupt)?;
                visit(record);
                rows.next();
            }
            rows.status()
                .map_err(|error| self.classify_read_error(&error))
        })
    }

    /// Reads the payload of a replica state or of a snapshot chunk. `corrupt` makes the error for a
    /// wrong checksum.
    pub(super) fn read_record(
        &self,
        family: &ColumnFamily,
        key: &[u8],
        mode: ReadMode<'_>,
        corrupt: impl Fn() -> Error,
    ) -> Result<Option<Bytes>, Error> {
        let found = self
            .storage
            .db
            .get_pinned_cf_opt(family, key, &mode.options());
        let Some(value) = found.map_err(|error| self.classify_read_error(&error))? else {
            return Ok(None);
        };
        let payload = self
            .verified_payload(family, key, &value)
            .ok_or_else(corrupt)?;
        Ok(Some(payload.into_owned().into()))
    }

    pub(super) fn read_state(
        &self,
        group: GroupId,
        mode: ReadMode<'_>,
    ) -> Result<Option<ReplicaState>, Error> {
        self.read_state_by_key(self.replicas_family(), &keys::state_key(group), group, mode)
    }

    /// Reads the second copy of a replica's state, which lies in the entries' family.
    pub(super) fn read_state_copy(
        &self,
        group: GroupId,
        mode: ReadMode<'_>,
    ) -> Result<Option<ReplicaState>, Error> {
        let key = keys::second_copy_key(&keys::state_key(group));
        self.read_state_by_key(self.entries_family(), &key, group, mode)
    }

    fn read_state_by_key(
        &self,
        family: &ColumnFamily,
        key: &[u8],
        group: GroupId,
        mode: ReadMode<'_>,
    ) -> Result<Option<ReplicaState>, Error> {
        let corrupt = || Error::CorruptRecord {
            group,
            what: "replica state".to_owned(),
        };
        let Some(payload) = self.read_record(family, key, mode, corrupt)? else {
            return Ok(None);
        };
        let state = ReplicaState::decode(payload).map_err(|_| corrupt())?;
        Ok(Some(state))
    }

    /// Reads a value from RocksDB, without verifying the store's own checksum in it.
    pub(super) fn read_raw_value(
        &self,
        family: &ColumnFamily,
        key: &[u8],
        mode: ReadMode<'_>,
    ) -> Result<Option<Vec<u8>>, Error> {
        self.storage
            .db
            .get_cf_opt(family, key, &mode.options())
            .map_err(|error| self.classify_read_error(&error))
    }

    /// Verifies a value from RocksDB and returns its payload; `None` if it is corrupt beyond what
    /// its parity can correct. A corrected entry is also written back.
    pub(super) fn verified_payload<'a>(
        &self,
        family: &ColumnFamily,
        key: &[u8],
        value: &'a [u8],
    ) -> Option<Cow<'a, [u8]>> {
        if let Some(payload) = keys::decode_record(key, value) {
            return Some(Cow::Borrowed(payload));
        }

        let corrected = self.correct_and_report(key, value)?;
        let payload = keys::decode_record(key, &corrected)?.to_vec();
        self.write_back_correction(family, key, value, &corrected);
        Some(Cow::Owned(payload))
    }

    /// Replaces a log entry's `damaged_value` in RocksDB with `corrected_value`, unless a commit
    /// has changed the entry since it was read. Does nothing for other records than entries.
    fn write_back_correction(
        &self,
        family: &ColumnFamily,
        key: &[u8],
        damaged_value: &[u8],
        corrected_value: &[u8],
    ) {
        // No commit may come between the comparison and the write.
        let _no_commits = self.storage.journal.lock();
        if key.len() != keys::ENTRY_KEY_LEN {
            return;
        }
        let Ok(Some(current_value)) = self.read_raw_value(family, key, ReadMode::Unverified) else {
            return;
        };
        if current_value != damaged_value {
            return;
        }

        let mut batch = WriteBatch::default();
        batch.single_delete_cf(family, key);
        batch.put_cf(family, key, corrected_value);
        // If this fails or a crash undoes it, the next read corrects the value again.
        let _ = self.storage.db.write(batch);
    }

    /// Corrects a corrupt value from its parity, and if that succeeds, warns the operator.
    fn correct_and_report(&self, key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
        let corrected = keys::correct_record(key, value)?;
        tracing::warn!(
            path = %self.path().display(),
            "a damaged record is corrected from its parity: check the disk"
        );
        METRICS.corrected_records.inc();
        Some(corrected)
    }

    /// Returns the payload of an entry or a shared body. `payload_or_location` is what RocksDB
    /// stores for it: either the payload itself, or its location in a blob file, which is then read
    /// and verified. `None` if the record in the blob file is corrupt.
    pub(super) fn load_payload(
        &self,
        key: &[u8],
        payload_or_location: &[u8],
        mode: ReadMode<'_>,
    ) -> Result<Option<Bytes>, Error> {
        let Some(location) = BlobLocation::decode(payload_or_location) else {
            return Ok(Some(Bytes::copy_from_slice(payload_or_location)));
        };

        let mut value = self.read_raw_blob_value(location, mode)?;
        if keys::decode_record(key, &value).is_none() {
            let Some(corrected) = self.correct_and_report(key, &value) else {
                return Ok(None);
            };
            self.storage.blob_index().note_correction(location.file);
            value = corrected;
        }

        let value = Bytes::from(value);
        Ok(Some(
            value.slice_ref(blob_files::payload_of_verified_value(&value)),
        ))
    }

    /// Reads a value from a blob file, without verifying it. A missing file counts as damage.
    pub(super) fn read_raw_blob_value(
        &self,
        location: BlobLocation,
        mode: ReadMode<'_>,
    ) -> Result<Vec<u8>, Error> {
        let files = &self.storage.blob_files;
        let result = if mode.may_wait_for_disk() {
            files.read(location)
        } else {
            files.read_from_page_cache(location)
        };

        result.map_err(|error| {
            let reason = format!(
                "cannot read {}: {error}",
                files.path(location.file).display()
            );
            if error.kind() == io::ErrorKind::NotFound {
                damage_error(self.path(), reason)
            } else {
                Error::Io(reason)
            }
        })
    }

    /// Verifies RocksDB's `value` for an entry or a shared body, and returns the record's payload:
    /// from the value itself, or from the blob file that the value points to. `None` if either is
    /// corrupt.
    fn load_payload_from_value(
        &self,
        key: &[u8],
        value: &[u8],
        mode: ReadMode<'_>,
    ) -> Result<Option<Bytes>, Error> {
        match self.verified_payload(self.entries_family(), key, value) {
            Some(payload_or_location) => self.load_payload(key, &payload_or_location, mode),
            None => Ok(None),
        }
    }

    /// Reads a shared body; `None` if it is missing or corrupt. A body that cannot be read is
    /// marked as damaged, so that it is written again with the next entry that contains it.
    pub(super) fn read_body(
        &self,
        key: &BodyKey,
        mode: ReadMode<'_>,
    ) -> Result<Option<Bytes>, Error> {
        let record_key = keys::body_key(key);
        let result = match self.read_raw_value(self.entries_family(), &record_key, mode)? {
            Some(value) => self.load_payload_from_value(&record_key, &value, mode),
            None => Ok(None),
        };

        // A read that may not wait for the disk also fails on an intact body.
        let has_failed = !matches!(result, Ok(Some(_)));
        if has_failed && mode.may_wait_for_disk() {
            self.storage.blob_index().mark_damaged(BlobKey::body(key));
        }
        result
    }

    /// Decodes the entry for which RocksDB has this key and value, without its shared bodies.
    fn decode_entry(
        &self,
        key: &[u8],
        value: &[u8],
        mode: ReadMode<'_>,
    ) -> Result<StrippedEntry, Error> {
        let (group, index) = keys::group_in_entry_key(key)
            .zip(keys::index_in_entry_key(key))
            .unwrap_or_default();
        let payload = self
            .load_payload_from_value(key, value, mode)
            .map_err(|error| attribute_error_to_entry(group, index, error))?;
        payload
            .and_then(|payload| keys::decode_entry_payload(index, &payload))
            .ok_or(Error::CorruptEntry { group, index })
    }

    /// Reads an entry without its shared bodies; `None` if it is not stored.
    pub(super) fn read_stripped_entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
        mode: ReadMode<'_>,
    ) -> Result<Option<StrippedEntry>, Error> {
        let key = keys::entry_key(group, generation, index);
        let found = self.read_raw_value(self.entries_family(), &key, mode);
        let Some(value) = found.map_err(|error| attribute_error_to_entry(group, index, error))?
        else {
            return Ok(None);
        };
        self.decode_entry(&key, &value, mode).map(Some)
    }

    /// Reads an entry with its shared bodies; `None` if it is not stored.
    pub(super) fn read_entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
        mode: ReadMode<'_>,
    ) -> Result<Option<LogEntry>, Error> {
        let Some(stripped) = self.read_stripped_entry(group, generation, index, mode)? else {
            return Ok(None);
        };
        join_shared_bodies(group, stripped, |key| self.read_body(key, mode)).map(Some)
    }

    /// Reads the stored entries in `indexes`, ascending and up to `limit`. Passes each, without its
    /// shared bodies, to `finish`, and returns the results.
    pub(super) fn read_entry_range<T>(
        &self,
        group: GroupId,
        generation: u32,
        indexes: Range<u64>,
        limit: SizeLimit,
        finish: impl Fn(StrippedEntry, ReadMode<'_>) -> Result<T, Error>,
    ) -> Result<Vec<T>, Error> {
        if indexes.is_empty() {
            return Ok(Vec::new());
        }

        self.read_confirming_damage(|mode| {
            let bounds = keys::entry_key_range(group, generation, &indexes);
            let mut rows = self.range_iterator(self.entries_family(), bounds, mode);
            let mut entries = Vec::new();
            let mut total_bytes = 0;
            let mut next_index = indexes.start;

            rows.seek_to_first();
            while let Some((key, value)) = rows.item() {
                let fits = |len: usize| entries.is_empty() || total_bytes + len <= limit.bytes_max;

                // A record that is too long is not even read from its blob file.
                let location = keys::decode_record(key, value).and_then(BlobLocation::decode);
                let blob_len = location.map_or(0, |location| location.len as usize);
                if !fits(blob_len) {
                    break;
                }

                let stripped = self.decode_entry(key, value, mode)?;
                let entry_len = (limit.measure_entry)(&stripped);
                if !fits(entry_len) {
                    break;
                }

                total_bytes += entry_len;
                next_index = stripped.entry.index + 1;
                entries.push(finish(stripped, mode)?);
                rows.next();
            }

            rows.status().map_err(|error| {
                attribute_error_to_entry(group, next_index, self.classify_read_error(&error))
            })?;
            Ok(entries)
        })
    }
}

/// Puts the shared bodies, which `read_body` returns, back into a stripped entry of `group`.
///
/// # Errors
/// [`Error::CorruptEntry`] if a body is missing or does not fit, and the errors of `read_body`.
pub(super) fn join_shared_bodies(
    group: GroupId,
    stripped: StrippedEntry,
    read_body: impl Fn(&BodyKey) -> Result<Option<Bytes>, Error>,
) -> Result<LogEntry, Error> {
    let index = stripped.entry.index;
    let joined = stripped.join_with_bodies(|key, out| {
        if let Some(body) = read_body(key)? {
            out.put_slice(&body);
        }
        Ok(())
    });
    joined
        .map_err(|error| attribute_error_to_entry(group, index, error))?
        .and_then(DamagedEntry::into_intact_entry)
        .ok_or(Error::CorruptEntry { group, index })
}

/// Turns an I/O error into one that names the entry that was being read. Other errors stay as they
/// are.
fn attribute_error_to_entry(group: GroupId, index: u64, error: Error) -> Error {
    match error {
        Error::Io(reason) => Error::UnreadableEntry {
            group,
            index,
            reason,
        },
        other => other,
    }
}
