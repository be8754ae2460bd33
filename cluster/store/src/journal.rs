//! Makes a write durable with one sync, whether or not it has records in a blob file.
//!
//! ```text
//! with such records:  records, journal ─▶ sync of the blob file ─▶ its batch ─▶ RocksDB
//! without them:       journal ─▶ sync of the ring ─▶ its batch ─▶ RocksDB
//! if that is full:    its batch ─▶ RocksDB ─▶ sync of the write-ahead log; the ring begins again
//! ```
//!
//! The *ring* is a file that is overwritten in place. Its sync needs no change of the file system's
//! metadata, which saves requests to the disk.
//!
//! A *journal* is a record with copies of all RocksDB batches since the last sync.
//! [Recovery](crate::recovery) replays those that RocksDB lacks. A journal's key is the store's id,
//! for which recovery can search after a damaged range. Its payload is
//! `first_number:u64 (len:u32 batch)*`.
//!
//! Invariants, on which recovery relies:
//! - Each batch has a [`WriteStamp`]: a record with the write's number, which is the next in
//!   sequence.
//! - A write that is reported as synced is in a synced journal or in the synced part of the
//!   write-ahead log, as are all writes before it.
//! - RocksDB only gets the location of a record that is synced.
//! - A journal in the ring is only overwritten after a later sync of the write-ahead log.

use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::sync::Arc;

use bytes::BufMut as _;
use rocksdb::{DB, WriteBatch};

use super::blob_files::{BlobAppender, BlobFiles};
use super::write_stamp::{StoreId, WriteStamp};
use super::{entries_family, keys, replicas_family};

/// The name of the file with the number of the last synced write: `number:u64 complement:u64`,
/// little-endian. The file itself is never synced, so it can lag after a power cut.
pub(super) const LAST_SYNCED_WRITE_FILE: &str = "SYNCED";
/// The name of the ring: the file, overwritten in place, in which small writes are synced. Its
/// records have the format of those in a blob file.
pub(super) const RING_FILE: &str = "JOURNAL";
/// The longest journal, in bytes, that goes into the ring file. Writing a longer one both there and
/// to the write-ahead log would cost more than the ring's cheaper sync saves.
const RING_JOURNAL_LEN_MAX: usize = 64 << 10;
/// The longest journal, in bytes, that is written at all. A longer one would take about as long as
/// a sync of the write-ahead log, so the log is synced instead.
const JOURNAL_LEN_MAX: usize = 1 << 20;
/// The writer creates this many blob files at a time, with one sync of the directory.
const BLOB_FILES_CREATED_AT_ONCE: u32 = 8;
/// The distance between the numbers of two successive blob files of one kind. The writer's files
/// have even numbers; those of garbage collection and rebuilds have odd ones.
const FILE_NUMBER_STEP: u32 = 2;

/// Numbers the store's writes and makes them durable. It keeps the batches since the last sync, and
/// syncs a copy of them (a journal record) in the active blob file or in the ring file.
pub(super) struct Journal {
    /// The number and the position in the blob files of the next write. Its blob file has an even
    /// number, and its offset is that file's length.
    next_write_stamp: WriteStamp,
    /// The blob file that `next_write_stamp` names, once it has records.
    open_blob_file: Option<Arc<File>>,
    /// The writer's blob files with lower numbers than this have been created, and their names
    /// synced.
    first_uncreated_file_number: u32,
    /// The odd number for the next blob file that garbage collection or a rebuild adds.
    next_odd_file_number: u32,
    /// The RocksDB batches since the last sync, encoded as in a journal record. `None` if they are
    /// not kept, so that the next sync must sync RocksDB's write-ahead log.
    unsynced_batches: Option<Vec<u8>>,
    /// The file [`LAST_SYNCED_WRITE_FILE`].
    last_synced_write_file: File,
    /// The file in which writes without blob records are synced. It is overwritten in place.
    ring_file: File,
    ring_len: u64,
    /// Where the next journal is written in the ring file. Everything from here to its end may be
    /// overwritten.
    ring_offset: u64,
}

/// How durable a write is after [`Journal::stamp_and_sync_write`], before RocksDB has got it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Durability {
    /// The write is not durable, and nobody has asked for a sync.
    Unsynced,
    /// A synced copy of the write's batch, in a blob file or in the ring file, has made the write
    /// durable.
    Journaled,
    /// The write is durable once the write-ahead log is synced with it.
    NeedsWalSync,
}

impl Journal {
    /// Prepares for the writes after `last_write`, which is `None` in a new store. They go to blob
    /// files with numbers above `highest_file`, and to a ring of `ring_len` bytes.
    pub(super) fn open(
        files: &BlobFiles,
        last_write: Option<WriteStamp>,
        highest_file: u32,
        ring_len: u64,
    ) -> io::Result<Self> {
        let last_synced_write_file =
            open_for_overwriting(&files.directory.join(LAST_SYNCED_WRITE_FILE))?;
        let ring_file = open_for_overwriting(&files.directory.join(RING_FILE))?;
        files.sync_directory()?;

        let last_write = last_write.unwrap_or_else(|| WriteStamp {
            store_id: random_store_id(),
            ..WriteStamp::default()
        });
        let blob_file = next_writer_file_number(highest_file.max(last_write.blob_file));
        Ok(Self {
            next_write_stamp: WriteStamp {
                number: last_write.number + 1,
                blob_file,
                blob_offset: 0,
                ..last_write
            },
            open_blob_file: None,
            first_uncreated_file_number: blob_file,
            next_odd_file_number: blob_file + 1,
            // What recovery has replayed must be synced in the write-ahead log before the ring is
            // overwritten.
            unsynced_batches: None,
            last_synced_write_file,
            ring_file,
            ring_len,
            ring_offset: 0,
        })
    }

    /// Allocates the number for a blob file that garbage collection or a rebuild adds.
    pub(super) fn allocate_odd_file_number(&mut self) -> u32 {
        let number = self.next_odd_file_number;
        assert!(
            !is_writer_file_number(number),
            "only the writer's files have even numbers"
        );
        self.next_odd_file_number += FILE_NUMBER_STEP;
        number
    }

    /// The number of the blob file that the writer appends to.
    pub(super) fn active_file_number(&self) -> u32 {
        self.next_write_stamp.blob_file
    }

    /// The length in bytes of the blob file that the writer appends to.
    pub(super) fn active_file_len(&self) -> u64 {
        self.next_write_stamp.blob_offset.into()
    }

    /// Makes the next records go to a new blob file.
    pub(super) fn switch_to_next_file(&mut self) {
        self.open_blob_file = None;
        self.next_write_stamp.blob_file += FILE_NUMBER_STEP;
        self.next_write_stamp.blob_offset = 0;
    }

    /// Returns the appender for the records of the next write. Creates and opens the blob file if
    /// necessary.
    pub(super) fn open_appender(
        &mut self,
        files: &BlobFiles,
    ) -> io::Result<BlobAppender<Arc<File>>> {
        let number = self.next_write_stamp.blob_file;
        assert!(
            is_writer_file_number(number),
            "recovery looks for journals only in even files"
        );

        if number >= self.first_uncreated_file_number {
            self.first_uncreated_file_number =
                number + FILE_NUMBER_STEP * BLOB_FILES_CREATED_AT_ONCE;
            for new_number in
                (number..self.first_uncreated_file_number).step_by(FILE_NUMBER_STEP as usize)
            {
                File::create_new(files.path(new_number))?;
            }
            files.sync_directory()?;
            // This write syncs the write-ahead log too, which bounds the files that a start has to
            // replay.
            self.unsynced_batches = None;
        }

        let file = match &self.open_blob_file {
            Some(file) => file.clone(),
            None => {
                assert_eq!(
                    self.next_write_stamp.blob_offset, 0,
                    "a file that was not opened yet is empty"
                );
                files.open_for_appending(number)?
            }
        };
        self.open_blob_file = Some(file.clone());
        Ok(BlobAppender::new(
            file,
            number,
            self.next_write_stamp.blob_offset,
        ))
    }

    /// Adds the next write's stamp to `batch`, and syncs its `records` and its journal as needed. A
    /// write with records is synced even without `sync`.
    ///
    /// The caller then gives RocksDB the batch, and calls [`Journal::record_writes_synced`] unless
    /// the write is [`Durability::Unsynced`].
    pub(super) fn stamp_and_sync_write(
        &mut self,
        db: &DB,
        batch: &mut WriteBatch,
        records: Option<BlobAppender<Arc<File>>>,
        sync: bool,
    ) -> io::Result<Durability> {
        let stamp = self.next_write_stamp.encode();
        batch.put_cf(replicas_family(db), keys::WRITE_STAMP_KEY, &stamp);
        batch.put_cf(
            entries_family(db),
            keys::second_copy_key(&keys::WRITE_STAMP_KEY),
            &stamp,
        );
        self.next_write_stamp.number += 1;

        if let Some(batches) = &mut self.unsynced_batches {
            if batches.len() + batch.size_in_bytes() > JOURNAL_LEN_MAX {
                self.unsynced_batches = None;
            } else {
                put_length_prefixed_batch(batches, batch.data());
            }
        }

        match records {
            Some(records) => self.sync_blob_file(records),
            None if sync => self.sync_ring(),
            None => Ok(Durability::Unsynced),
        }
    }

    /// Appends a journal of the unsynced batches to the blob file behind `records`, and syncs that
    /// file. If the batches were not kept, syncs only the records, and asks for a sync of the
    /// write-ahead log.
    fn sync_blob_file(&mut self, mut records: BlobAppender<Arc<File>>) -> io::Result<Durability> {
        assert!(
            records.file_len() > self.next_write_stamp.blob_offset,
            "the write has appended a record"
        );

        let durability = match &self.unsynced_batches {
            Some(batches) => {
                self.append_journal(&mut records, batches)?;
                Durability::Journaled
            }
            None => Durability::NeedsWalSync,
        };
        self.next_write_stamp.blob_offset = records.file_len();
        let file = records.finish()?;
        file.sync_data()?;

        // If the file is gone or has another length, the locations of these records are wrong.
        let metadata = file.metadata()?;
        if metadata.nlink() == 0 || metadata.len() != self.active_file_len() {
            let number = self.next_write_stamp.blob_file;
            return Err(io::Error::other(format!(
                "something else has changed or deleted blob file {number}"
            )));
        }
        Ok(durability)
    }

    /// Writes a journal of the unsynced batches to the ring file, and syncs it. If the batches were
    /// not kept or do not fit, asks for a sync of the write-ahead log instead.
    fn sync_ring(&mut self) -> io::Result<Durability> {
        assert!(
            self.ring_offset <= self.ring_len,
            "no journal reaches beyond the ring"
        );

        if let Some(batches) = &self.unsynced_batches
            && batches.len() <= RING_JOURNAL_LEN_MAX
        {
            let mut encoder = BlobAppender::new(Vec::new(), 0, 0);
            self.append_journal(&mut encoder, batches)?;
            let record = encoder.finish()?;

            let end = self.ring_offset + record.len() as u64;
            if end <= self.ring_len {
                self.ring_file.write_all_at(&record, self.ring_offset)?;
                self.ring_file.sync_data()?;
                self.ring_offset = end;
                return Ok(Durability::Journaled);
            }
        }

        // After the sync of the write-ahead log, no journal in the ring is needed.
        self.ring_offset = 0;
        Ok(Durability::NeedsWalSync)
    }

    /// Appends a journal with `batches`, which are those of all writes since the last sync.
    fn append_journal(
        &self,
        out: &mut BlobAppender<impl io::Write>,
        batches: &[u8],
    ) -> io::Result<()> {
        let first_unsynced = self.next_write_stamp.last_synced_write + 1;
        append_journal_record(
            out,
            &self.next_write_stamp.store_id,
            first_unsynced,
            batches,
        )
    }

    /// Records that all writes so far are durable, in memory and in the file `SYNCED`, and starts
    /// collecting batches for the next journal.
    pub(super) fn record_writes_synced(&mut self) {
        let last_write = self.next_write_stamp.number - 1;
        assert!(
            last_write > self.next_write_stamp.last_synced_write,
            "each sync is that of a new write"
        );
        self.next_write_stamp.last_synced_write = last_write;
        self.unsynced_batches.get_or_insert_default().clear();

        let content = [last_write.to_le_bytes(), (!last_write).to_le_bytes()];
        if let Err(error) = self
            .last_synced_write_file
            .write_all_at(content.as_flattened(), 0)
        {
            // Not fatal: the write has succeeded.
            tracing::debug!(%error, "the last synced write is not recorded");
        }
    }
}

/// Decodes the number of the last synced write from the `content` of the file
/// [`LAST_SYNCED_WRITE_FILE`]; 0 if that is not intact.
pub(super) fn decode_last_synced_write(content: &[u8]) -> u64 {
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

/// Whether this is the number of a blob file that the log writer appends to, which is an even one.
/// Only those files have journal records.
pub(super) fn is_writer_file_number(number: u32) -> bool {
    number.is_multiple_of(FILE_NUMBER_STEP)
}

/// The first number above `file` that one of the writer's blob files can have.
pub(super) fn next_writer_file_number(file: u32) -> u32 {
    (file + 1).next_multiple_of(FILE_NUMBER_STEP)
}

/// Appends `batch`, with a length prefix, to the encoded `batches` of a journal.
pub(super) fn put_length_prefixed_batch(batches: &mut Vec<u8>, batch: &[u8]) {
    batches.put_u32_le(
        u32::try_from(batch.len()).expect("RocksDB's batches are far shorter than 4 GiB"),
    );
    batches.put_slice(batch);
}

/// Appends a journal whose `batches` begin with that of the write `first_number`.
pub(super) fn append_journal_record(
    out: &mut BlobAppender<impl io::Write>,
    store_id: &StoreId,
    first_number: u64,
    batches: &[u8],
) -> io::Result<()> {
    assert!(!batches.is_empty(), "a journal has at least one write");
    out.append(store_id, &[&first_number.to_le_bytes(), batches], &[], &[])?;
    Ok(())
}

/// Opens a file for writing and keeps its content. Creates it if it does not exist.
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
