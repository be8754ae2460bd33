//! RocksDB and the blob files together, which the store and its upkeep change through one
//! [`Commit`] at a time.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use rocksdb::{DB, WriteBatch, WriteOptions};
use warren_cluster::log::{Error, REMOVED_SINGLY_MAX};

use super::files::{Appender, Files, Place};
use super::journal::{Journal, Prepared};
use super::places::{Key, Places};
use super::{entries, keys, lock, replicas, shows_damage};

/// How many records are removed from or looked up in [`Places`] at a time, while readers and the
/// writer may wait.
pub(super) const RECORDS_PER_LOCK: usize = 4_096;

pub(super) struct Disk {
    pub(super) db: DB,
    pub(super) files: Files,
    /// The writer begins a new blob file once one has this length.
    pub(super) file_len: u64,
    places: Mutex<Places>,
    /// Locked for the whole of a commit. `None` in a store that is only read.
    pub(super) journal: Mutex<Option<Journal>>,
    /// The error of the first failed write. The log's contents are unknown from then on.
    failed: OnceLock<Error>,
}

/// One atomic write.
pub(super) struct Commit<'a> {
    pub(super) batch: WriteBatch,
    disk: &'a Disk,
    journal: &'a mut Journal,
    records: Option<Appender<Arc<File>>>,
}

impl Disk {
    pub(super) fn new(directory: &Path, db: DB, file_len: u64) -> Self {
        let (places, journal, failed) = Default::default();
        Self {
            db,
            files: Files::new(directory),
            file_len,
            places,
            journal,
            failed,
        }
    }

    pub(super) fn places(&self) -> MutexGuard<'_, Places> {
        lock(&self.places)
    }

    /// Calls `act` between two commits, unless one has failed. [`Disk::places`] then agrees with
    /// RocksDB.
    pub(super) fn between_commits<T>(
        &self,
        act: impl FnOnce(&mut Journal) -> io::Result<T>,
    ) -> Result<T, Error> {
        let mut journal = lock(&self.journal);
        match (self.failed.get(), &mut *journal) {
            (Some(error), _) => Err(error.clone()),
            (None, None) => Err(Error::Io("the store is open for reading".into())),
            (None, Some(journal)) => act(journal).map_err(|error| self.fail(error)),
        }
    }

    /// Writes what `fill` puts into a commit. One with records in a blob file is synced even
    /// without `sync`.
    pub(super) fn commit(
        &self,
        sync: bool,
        fill: impl FnOnce(&mut Commit<'_>) -> io::Result<()>,
    ) -> Result<(), Error> {
        self.between_commits(|journal| {
            let mut commit = Commit {
                batch: WriteBatch::default(),
                disk: self,
                journal,
                records: None,
            };
            fill(&mut commit)?;
            let Commit {
                mut batch, records, ..
            } = commit;
            let prepared = journal.prepare(&self.db, &mut batch, records, sync)?;
            let mut options = WriteOptions::default();
            options.set_sync(prepared == Prepared::NeedsLogSync);
            self.db
                .write_opt(batch, &options)
                .map_err(io::Error::other)?;
            if prepared != Prepared::Unsynced {
                journal.synced();
            }
            if journal.position().1 >= self.file_len {
                self.end_file(journal);
            }
            Ok(())
        })
    }

    /// Completes the file that the writer appends to.
    pub(super) fn end_file(&self, journal: &mut Journal) {
        let (file, len) = journal.position();
        self.places().complete(file, len);
        journal.end_file();
    }

    /// Makes all commits so far durable in RocksDB itself, while further ones go on.
    pub(super) fn sync_log(&self) -> Result<(), Error> {
        self.db
            .flush_wal(true)
            .map_err(|error| self.fail(io::Error::other(error)))
    }

    fn fail(&self, error: io::Error) -> Error {
        self.failed
            .get_or_init(|| write_error(&self.files.directory, error))
            .clone()
    }
}

/// What the failure of a write to the store in `path` means.
pub(super) fn write_error(path: &Path, error: io::Error) -> Error {
    let path = path.to_path_buf();
    let reason = error.to_string();
    match error.downcast::<rocksdb::Error>() {
        _ if reason.contains("No space left") => Error::NoSpace { path, reason },
        // After a compaction has met a wrong checksum, RocksDB refuses all writes with that error.
        Ok(error) if shows_damage(&error) => Error::Damaged { path, reason },
        _ => Error::Io(reason),
    }
}

impl Commit<'_> {
    /// Puts a record that does not exist into the writer's blob file.
    pub(super) fn put_in_file(
        &mut self,
        key: Key,
        pieces: &[&[u8]],
        spare: &[u8],
        holes: &[Range<usize>],
    ) -> io::Result<()> {
        let records = self
            .records
            .take()
            .map_or_else(|| self.journal.appender(&self.disk.files), Ok)?;
        let place = self
            .records
            .insert(records)
            .append(&key.encode(), pieces, spare, holes)?;
        self.put_place(key, place);
        Ok(())
    }

    /// Stores a record's place: under its key for readers, and in a list that a start reads without
    /// the small entries.
    pub(super) fn put_place(&mut self, key: Key, place: Place) {
        let db = &self.disk.db;
        let encoded = key.encode();
        for (family, key) in [
            (replicas(db), keys::place(&encoded)),
            (entries(db), encoded),
        ] {
            self.batch
                .put_cf(family, &key, keys::encode_record(&key, &[&place.encode()]));
        }
        self.disk.places().insert(key, place);
    }

    /// Gives a record that upkeep has copied its new place, unless it was removed or replaced
    /// meanwhile.
    pub(super) fn relocate(&mut self, key: Key, from: Place, to: Place) {
        if self.disk.places().get(&key) == Some(from) {
            // A single delete cancels only one put, so a key must be deleted before it is written
            // again.
            self.batch
                .single_delete_cf(entries(&self.disk.db), key.encode());
            self.batch
                .single_delete_cf(replicas(&self.disk.db), keys::place(&key.encode()));
            self.put_place(key, to);
        }
    }

    /// Takes the records from `first` to `last` off the list of places. The caller deletes their
    /// keys.
    pub(super) fn release(&mut self, first: &Key, last: &Key) {
        let family = replicas(&self.disk.db);
        let mut count = 0;
        while let removed @ [_, ..] =
            &{ self.disk.places().remove(first, last, RECORDS_PER_LOCK) }[..]
        {
            if count < REMOVED_SINGLY_MAX {
                removed.iter().for_each(|key| {
                    self.batch
                        .single_delete_cf(family, keys::place(&key.encode()))
                });
            }
            count += removed.len() as u64;
        }
        if count > REMOVED_SINGLY_MAX {
            let end = [keys::place(&last.encode()), vec![0]].concat();
            self.batch
                .delete_range_cf(family, keys::place(&first.encode()), end);
        }
    }

    /// Gives another store's blob file a name in this one, and returns its number here.
    pub(super) fn link(&mut self, file: &Path) -> io::Result<u32> {
        let number = self.journal.take_odd_number();
        let len = fs::metadata(file)?.len();
        fs::hard_link(file, self.disk.files.path(number))?;
        self.disk.places().complete(number, len);
        Ok(number)
    }
}
