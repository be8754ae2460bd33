//! RocksDB and the blob files together. The log writer and *upkeep*, the background thread that
//! reclaims disk space, change them through one atomic [`Commit`] at a time. The *journal* makes
//! commits durable, and the *blob index* is the in-memory map of the records in blob files.
//!
//! Invariants:
//! - The journal's lock is held for the whole of a commit, so commits are serialized.
//! - The blob index is changed while a commit is filled. It therefore agrees with RocksDB only
//!   between commits, and only until one has failed.
//! - After a failed commit, every further one fails with the same error.
//! - Whoever needs both locks takes the journal's before the blob index's.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, MutexGuard};
use rocksdb::{DB, WriteBatch, WriteOptions};
use warren_cluster::log::{Error, POINT_DELETES_PER_RANGE_MAX};

use super::blob_files::{BlobAppender, BlobFiles, BlobLocation};
use super::blob_index::{BlobIndex, BlobKey};
use super::journal::{Durability, Journal};
use super::{entries_family, indicates_damage, keys, replicas_family};

/// The most records that are removed from or looked up in the [`BlobIndex`] under one lock, for
/// which readers and the writer may have to wait.
pub(super) const RECORDS_PER_INDEX_LOCK_MAX: usize = 4_096;

/// A store's database and blob files, shared between its readers, its writer and the thread that
/// reclaims disk space.
pub(super) struct Storage {
    pub(super) db: DB,
    pub(super) blob_files: BlobFiles,
    /// The writer begins a new blob file once one has this length, in bytes.
    pub(super) full_blob_file_len: u64,
    blob_index: Mutex<BlobIndex>,
    /// Numbers the writes and makes them durable. Locked for the whole of a commit. `None` in a
    /// store that is only read.
    pub(super) journal: Mutex<Option<Journal>>,
    /// The error of the first failed write. The log's contents are unknown from then on.
    first_failure: OnceLock<Error>,
}

/// One atomic write that is being filled: a batch for RocksDB, and records for a blob file.
pub(super) struct Commit<'a> {
    pub(super) batch: WriteBatch,
    disk: &'a Storage,
    journal: &'a mut Journal,
    /// Appends to the writer's blob file; `None` until the commit has a record for it.
    appender: Option<BlobAppender<Arc<File>>>,
}

impl Storage {
    /// Wraps an open database. Commits fail until a [`Journal`] is put into `journal`.
    pub(super) fn new(directory: &Path, db: DB, full_blob_file_len: u64) -> Self {
        Self {
            db,
            blob_files: BlobFiles::new(directory),
            full_blob_file_len,
            blob_index: Mutex::default(),
            journal: Mutex::new(None),
            first_failure: OnceLock::new(),
        }
    }

    pub(super) fn blob_index(&self) -> MutexGuard<'_, BlobIndex> {
        self.blob_index.lock()
    }

    /// Calls `action` while no commit is in progress, so that the blob index agrees with RocksDB.
    ///
    /// # Errors
    /// Fails without calling `action` if the store is read-only, or a write has failed before. An
    /// error of `action` counts as a failed write.
    pub(super) fn run_between_commits<T>(
        &self,
        action: impl FnOnce(&mut Journal) -> io::Result<T>,
    ) -> Result<T, Error> {
        let mut journal = self.journal.lock();
        if let Some(error) = self.first_failure.get() {
            return Err(error.clone());
        }
        let Some(journal) = journal.as_mut() else {
            return Err(Error::Io("the store is open for reading".into()));
        };
        action(journal).map_err(|error| self.record_failure(error))
    }

    /// Atomically writes what `fill` puts into a commit. A commit with records in a blob file is
    /// synced even without `sync`.
    pub(super) fn commit(
        &self,
        sync: bool,
        fill: impl FnOnce(&mut Commit<'_>) -> io::Result<()>,
    ) -> Result<(), Error> {
        self.run_between_commits(|journal| {
            let mut commit = Commit {
                batch: WriteBatch::default(),
                disk: self,
                journal,
                appender: None,
            };
            fill(&mut commit)?;
            commit.write(sync)
        })
    }

    /// Closes the blob file that the writer appends to. The writer's next records go to a new file.
    pub(super) fn rotate_blob_file(&self, journal: &mut Journal) {
        self.blob_index()
            .mark_file_complete(journal.active_file_number(), journal.active_file_len());
        journal.switch_to_next_file();
    }

    /// Syncs RocksDB's write-ahead log, so that recovery no longer needs the journal copy of any
    /// earlier commit. Does not block further commits.
    pub(super) fn sync_wal(&self) -> Result<(), Error> {
        self.db
            .flush_wal(true)
            .map_err(|error| self.record_failure(io::Error::other(error)))
    }

    /// Makes all further commits fail. Returns the store's first failure, which may be an earlier
    /// one than `error`.
    fn record_failure(&self, error: io::Error) -> Error {
        self.first_failure
            .get_or_init(|| classify_write_error(&self.blob_files.directory, error))
            .clone()
    }
}

/// Classifies the failure of a write to the store in `path`: a full disk, damage, or any other.
pub(super) fn classify_write_error(path: &Path, error: io::Error) -> Error {
    let path = path.to_path_buf();
    let reason = error.to_string();
    // RocksDB passes the operating system's error on only as text.
    if reason.contains("No space left") {
        return Error::NoSpace { path, reason };
    }
    match error.downcast::<rocksdb::Error>() {
        // After a compaction has met a wrong checksum, RocksDB refuses all writes with that error.
        Ok(error) if indicates_damage(&error) => Error::DamagedStore { path, reason },
        _ => Error::Io(reason),
    }
}

impl Commit<'_> {
    /// Appends a record to the writer's blob file, and stores its location. `key` must not be
    /// stored yet. The other arguments are those of [`BlobAppender::append`].
    pub(super) fn put_in_blob_file(
        &mut self,
        key: BlobKey,
        pieces: &[&[u8]],
        spare: &[u8],
        holes: &[Range<usize>],
    ) -> io::Result<()> {
        let appender = match &mut self.appender {
            Some(appender) => appender,
            None => self
                .appender
                .insert(self.journal.open_appender(&self.disk.blob_files)?),
        };
        let location = appender.append(&key.encode(), pieces, spare, holes)?;
        self.put_location(key, location);
        Ok(())
    }

    /// Stores a record's location in the blob index, and twice in RocksDB: under the record's key,
    /// for readers, and in the replicas' family, where a start can list all locations without
    /// reading the small entries.
    pub(super) fn put_location(&mut self, key: BlobKey, location: BlobLocation) {
        let db = &self.disk.db;
        let record_key = key.encode();
        let copy_key = keys::location_copy_key(&record_key);
        let payload = location.encode();

        let copy_value = keys::encode_record(&copy_key, &[&payload]);
        self.batch
            .put_cf(replicas_family(db), &copy_key, copy_value);
        let value = keys::encode_record(&record_key, &[&payload]);
        self.batch.put_cf(entries_family(db), &record_key, value);

        self.disk.blob_index().insert(key, location);
    }

    /// Points `key` to the copy of its record that garbage collection has made at `to`. Does
    /// nothing if the record is no longer at `from`, because it was removed or replaced meanwhile.
    pub(super) fn relocate_record(&mut self, key: BlobKey, from: BlobLocation, to: BlobLocation) {
        assert_eq!(from.len, to.len, "a copy is as long as its original");
        if self.disk.blob_index().get(&key) != Some(from) {
            return;
        }

        // A single delete cancels only one put, so a key must be deleted before it is written
        // again.
        let db = &self.disk.db;
        let record_key = key.encode();
        self.batch.single_delete_cf(entries_family(db), &record_key);
        self.batch
            .single_delete_cf(replicas_family(db), keys::location_copy_key(&record_key));
        self.put_location(key, to);
    }

    /// Removes the records from `first` to `last`, both included, from the blob index, and deletes
    /// the copies of their locations. The caller deletes the records' own keys.
    pub(super) fn remove_blob_locations(&mut self, first: &BlobKey, last: &BlobKey) {
        assert!(first <= last, "a range of keys ascends");
        let family = replicas_family(&self.disk.db);

        let mut removed_count = 0;
        loop {
            let removed =
                self.disk
                    .blob_index()
                    .remove_range(first, last, RECORDS_PER_INDEX_LOCK_MAX);
            if removed.is_empty() {
                break;
            }
            if removed_count < POINT_DELETES_PER_RANGE_MAX {
                for key in &removed {
                    self.batch
                        .single_delete_cf(family, keys::location_copy_key(&key.encode()));
                }
            }
            removed_count += removed.len() as u64;
        }

        // A range tombstone covers the copies that were too many to delete singly.
        if removed_count > POINT_DELETES_PER_RANGE_MAX {
            let start = keys::location_copy_key(&first.encode());
            // A tombstone excludes its end, so that is the least key after `last`.
            let mut end = keys::location_copy_key(&last.encode());
            end.push(0);
            self.batch.delete_range_cf(family, start, end);
        }
    }

    /// Adds another store's blob file to this store by a hard link, and returns its number here.
    pub(super) fn link_blob_file(&mut self, path: &Path) -> io::Result<u32> {
        let number = self.journal.allocate_odd_file_number();
        let len = fs::metadata(path)?.len();
        fs::hard_link(path, self.disk.blob_files.path(number))?;
        self.disk.blob_index().mark_file_complete(number, len);
        Ok(number)
    }

    /// Carries out the commit: syncs its blob records and its journal as needed, and only then
    /// writes the batch to RocksDB. Begins a new blob file if the present one is full.
    fn write(self, sync: bool) -> io::Result<()> {
        let Self {
            mut batch,
            disk,
            journal,
            appender,
        } = self;

        let must_be_synced = sync || appender.is_some();
        let durability = journal.stamp_and_sync_write(&disk.db, &mut batch, appender, sync)?;
        let is_synced = durability != Durability::Unsynced;
        assert_eq!(
            is_synced, must_be_synced,
            "a write is synced on request, or for its records"
        );

        let mut options = WriteOptions::default();
        options.set_sync(durability == Durability::NeedsWalSync);
        disk.db
            .write_opt(batch, &options)
            .map_err(io::Error::other)?;
        if is_synced {
            journal.record_writes_synced();
        }

        if journal.active_file_len() >= disk.full_blob_file_len {
            disk.rotate_blob_file(journal);
        }
        Ok(())
    }
}
