//! Makes a write durable with one sync, whether or not it has records in a blob file.
//!
//! ```text
//! with such records:  records, journal ─▶ sync of the blob file ─▶ its batch ─▶ RocksDB
//! without them:       journal ─▶ sync of the ring ─▶ its batch ─▶ RocksDB
//! if that is full:    its batch ─▶ RocksDB ─▶ sync of the write-ahead log; the ring begins again
//! ```
//!
//! The *ring* is a file that is overwritten in place. Its sync needs no change of the file system's
//! own data, which saves requests to the disk.
//!
//! A *journal* is a record with copies of all batches since the last sync.
//! [Recovery](crate::recovery) replays those that RocksDB lacks. Its key is the store's id, by
//! which it is also found behind damage, and its payload is `first_number:u64 (len:u32 batch)*`.
//!
//! Invariants, on which recovery relies:
//! - Each batch has a [`Mark`] with the next number.
//! - A write that is reported as synced is in a synced journal or in the synced part of the
//!   write-ahead log, as are all writes before it.
//! - RocksDB only gets the place of a record that is synced.
//! - A journal in the ring is only overwritten after a later sync of the write-ahead log.

use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::sync::Arc;

use bytes::BufMut as _;
use rocksdb::{DB, WriteBatch};

use super::files::{Appender, Files};
use super::mark::{Mark, StoreId};
use super::{entries, keys, replicas};

/// The name of the file with the number of the last synced write: `number:u64 complement:u64`,
/// little-endian. The file itself is never synced, so it can lag after a power cut.
pub(super) const SYNCED: &str = "SYNCED";
/// The name of the ring, which has records as a blob file does.
pub(super) const RING: &str = "JOURNAL";
/// A longer journal does not go into the ring: writing it twice would cost more than that saves.
const RING_JOURNAL_LEN_MAX: usize = 64 << 10;
/// Writing a longer journal takes about as long as a second sync, which then takes its place.
const JOURNAL_LEN_MAX: usize = 1 << 20;
/// The writer creates this many files at a time, with one sync of the directory.
const FILES_AHEAD: u32 = 8;

/// The writer's state.
pub(super) struct Journal {
    /// The mark of the next write.
    next: Mark,
    /// The blob file that `next` names, once it has records.
    file: Option<Arc<File>>,
    /// The even numbers below this one are those of files that are durably created.
    created_end: u32,
    /// The odd number that the next file of upkeep or of a rebuild gets.
    next_odd: u32,
    /// The batches since the last sync, as a journal has them. `None` if the next sync is to be of
    /// the write-ahead log.
    unsynced: Option<Vec<u8>>,
    synced_file: File,
    ring: File,
    ring_len: u64,
    /// The ring may be overwritten from here to its end.
    ring_offset: u64,
}

/// What is left to do for a write that [`Journal::prepare`] has seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Prepared {
    /// Nobody has asked for a sync.
    Unsynced,
    /// A journal has made the write durable.
    Journaled,
    /// The write is durable once the write-ahead log is synced with it.
    NeedsLogSync,
}

impl Journal {
    /// Goes on after the write with the mark `last`, in files with numbers above `file_max`, and
    /// with a ring of `ring_len` bytes. A new store has no last write.
    pub(super) fn open(
        files: &Files,
        last: Option<Mark>,
        file_max: u32,
        ring_len: u64,
    ) -> io::Result<Self> {
        let synced_file = open_for_overwriting(&files.directory.join(SYNCED))?;
        let ring = open_for_overwriting(&files.directory.join(RING))?;
        files.sync_directory()?;

        let last = last.unwrap_or_else(|| Mark {
            store_id: random_store_id(),
            ..Mark::default()
        });
        let file = next_file_after(file_max.max(last.file));
        Ok(Self {
            next: Mark {
                number: last.number + 1,
                file,
                offset: 0,
                ..last
            },
            file: None,
            created_end: file,
            next_odd: file + 1,
            // What recovery has replayed must be synced in the write-ahead log before the ring is
            // overwritten.
            unsynced: None,
            synced_file,
            ring,
            ring_len,
            ring_offset: 0,
        })
    }

    pub(super) fn take_odd_number(&mut self) -> u32 {
        let number = self.next_odd;
        self.next_odd += 2;
        number
    }

    /// The number and the length of the file that the writer appends to.
    pub(super) fn position(&self) -> (u32, u64) {
        (self.next.file, self.next.offset.into())
    }

    /// Makes the next records go to a new file.
    pub(super) fn end_file(&mut self) {
        self.file = None;
        self.next.file += 2;
        self.next.offset = 0;
    }

    /// Begins the records of the next write.
    pub(super) fn appender(&mut self, files: &Files) -> io::Result<Appender<Arc<File>>> {
        let number = self.next.file;
        if number >= self.created_end {
            self.created_end = number + 2 * FILES_AHEAD;
            for new in (number..self.created_end).step_by(2) {
                File::create_new(files.path(new))?;
            }
            files.sync_directory()?;
            // This write syncs the write-ahead log too, which bounds the files that a start has to
            // replay.
            self.unsynced = None;
        }

        let file = match self.file.take() {
            Some(file) => file,
            None => files.open_next(number)?,
        };
        self.file = Some(file.clone());
        Ok(Appender::new(file, number, self.next.offset))
    }

    /// Marks `batch` as the next write, and syncs its `records`. A write with records is synced
    /// even without `sync`.
    pub(super) fn prepare(
        &mut self,
        db: &DB,
        batch: &mut WriteBatch,
        records: Option<Appender<Arc<File>>>,
        sync: bool,
    ) -> io::Result<Prepared> {
        let mark = self.next.encode();
        batch.put_cf(replicas(db), keys::MARK, &mark);
        batch.put_cf(entries(db), keys::copy(&keys::MARK), &mark);
        self.next.number += 1;

        if let Some(unsynced) = &mut self.unsynced {
            if unsynced.len() + batch.size_in_bytes() > JOURNAL_LEN_MAX {
                self.unsynced = None;
            } else {
                put_batch(unsynced, batch.data());
            }
        }

        match records {
            Some(records) => self.sync_blob_file(records),
            None if sync => self.sync_ring(),
            None => Ok(Prepared::Unsynced),
        }
    }

    /// Appends the journal, if there is one, to `records`, and makes both durable.
    fn sync_blob_file(&mut self, mut records: Appender<Arc<File>>) -> io::Result<Prepared> {
        let mut prepared = Prepared::NeedsLogSync;
        if let Some(unsynced) = &self.unsynced {
            append(
                &mut records,
                &self.next.store_id,
                self.next.synced + 1,
                unsynced,
            )?;
            prepared = Prepared::Journaled;
        }
        self.next.offset = records.len;
        let file = records.finish()?;
        file.sync_data()?;

        // Otherwise the places of these records would be wrong.
        let metadata = file.metadata()?;
        if metadata.nlink() == 0 || metadata.len() != u64::from(self.next.offset) {
            let number = self.next.file;
            return Err(io::Error::other(format!(
                "something else has changed or deleted blob file {number}"
            )));
        }
        Ok(prepared)
    }

    /// Makes the journal durable in the ring, if it fits.
    fn sync_ring(&mut self) -> io::Result<Prepared> {
        if let Some(unsynced) = &self.unsynced
            && unsynced.len() <= RING_JOURNAL_LEN_MAX
        {
            let mut record = Appender::new(Vec::new(), 0, 0);
            append(
                &mut record,
                &self.next.store_id,
                self.next.synced + 1,
                unsynced,
            )?;
            let record = record.finish()?;

            let end = self.ring_offset + record.len() as u64;
            if end <= self.ring_len {
                self.ring.write_all_at(&record, self.ring_offset)?;
                self.ring.sync_data()?;
                self.ring_offset = end;
                return Ok(Prepared::Journaled);
            }
        }

        // After the sync of the write-ahead log, no journal in the ring is needed.
        self.ring_offset = 0;
        Ok(Prepared::NeedsLogSync)
    }

    /// Records that all writes so far are durable.
    pub(super) fn synced(&mut self) {
        let last = self.next.number - 1;
        assert!(last > self.next.synced, "each sync is that of a new write");
        self.next.synced = last;
        self.unsynced.get_or_insert_default().clear();

        let content = [last.to_le_bytes(), (!last).to_le_bytes()];
        if let Err(error) = self.synced_file.write_all_at(content.as_flattened(), 0) {
            // Not fatal: the write has succeeded.
            tracing::debug!(%error, "the last synced write is not recorded");
        }
    }
}

/// The number in the `content` of the file [`SYNCED`]; 0 if that is not intact.
pub(super) fn decode_synced(content: &[u8]) -> u64 {
    let ([number, complement, ..], _) = content.as_chunks() else {
        return 0;
    };
    let number = u64::from_le_bytes(*number);
    if u64::from_le_bytes(*complement) == !number {
        number
    } else {
        0
    }
}

/// The first number above `file` that a file with journals can have.
pub(super) fn next_file_after(file: u32) -> u32 {
    (file + 1).next_multiple_of(2)
}

/// Adds `batch` to the `batches` of a journal.
pub(super) fn put_batch(batches: &mut Vec<u8>, batch: &[u8]) {
    batches.put_u32_le(
        u32::try_from(batch.len()).expect("RocksDB's batches are far shorter than 4 GiB"),
    );
    batches.put_slice(batch);
}

/// Appends a journal whose `batches` begin with that of the write `first_number`.
pub(super) fn append(
    out: &mut Appender<impl io::Write>,
    store_id: &StoreId,
    first_number: u64,
    batches: &[u8],
) -> io::Result<()> {
    assert!(!batches.is_empty(), "a journal has at least one write");
    out.append(store_id, &[&first_number.to_le_bytes(), batches], &[], &[])?;
    Ok(())
}

fn open_for_overwriting(path: &Path) -> io::Result<File> {
    File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
}

fn random_store_id() -> StoreId {
    // The standard library seeds its hashers from the operating system.
    let hasher = RandomState::new();
    std::array::from_fn(|at| hasher.hash_one(at) as u8)
}
