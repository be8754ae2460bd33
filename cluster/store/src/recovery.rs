//! Finds out which writes a store has after a crash or damage, and gives RocksDB exactly those.
//!
//! Each write has a [`WriteStamp`]: a small record with the write's sequence number, and with the
//! number of the last write that was synced before it. A write can lie in three places: in
//! RocksDB's SST [`tables`], in its write-ahead log ([`wal`]), and in [`journals`], which are the
//! store's own synced copies of recent writes. A journal lies in a blob file or in the *ring*, a
//! file that is overwritten in place. A *family* is one of the two column families.
//!
//! Recovery reads all three places itself. RocksDB's own replay is not trusted: it can skip writes
//! in the middle of its log and go on with later ones, and an open for writing then destroys the
//! evidence.
//!
//! ```text
//!   1 ........ flushed ............ kept ................. last ... dropped
//!   in both families'  in the write-ahead    behind its first    behind the first write
//!   tables             log, without a break  break, or in a      that is nowhere
//!                                            journal: replayed
//! ```
//!
//! # States
//!
//! - *New:* nothing shows that the store ever had a write. A start lets RocksDB create it.
//! - *Complete:* `last` is at least the last write that is known to be synced. A start replays up
//!   to there, and drops the rest as a torn tail.
//! - *Incomplete:* a synced write is nowhere, or nobody can tell (a [`WriteLoss`]). A start changes
//!   nothing, and reports damage.
//!
//! A [`DamagedStore`](crate::DamagedStore) reads an incomplete store, with the writes behind its
//! gaps too. A missing write may have held any group's vote or entries, so none of its replicas
//! votes until it has caught up.
//!
//! # Why a start loses no synced write
//!
//! 1. The store that results has the writes 1 to `last`, each once and in order: every number is
//!    checked.
//! 2. A crash harms only what is not synced, and the [journal's invariants](crate::journal) put
//!    every synced write into a synced place. So after a crash `last` is at least the last synced
//!    write.
//! 3. Damage can remove a synced write. But each later write's stamp says that it was synced, as
//!    does the file `LAST_SYNCED_WRITE_FILE`, and a write that one family has flushed was synced
//!    too. So the store is found incomplete. The one exception is damage to the very last sync
//!    before a power cut, which nothing can tell from a sync that did not end.
//! 4. A start can itself be interrupted. It first makes each write that it will replay durable in a
//!    journal, and only then cuts the write-ahead log back to `kept`. So the next start finds the
//!    same writes.
//! 5. The numbers of dropped writes are used again. A start removes those writes from the
//!    write-ahead log and from the blob files before that, so they can never fill a later gap. The
//!    ring has none: its readable journals are replayed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use rocksdb::{DB, WriteOptions};

use self::journals::FoundJournal;
use self::logged::LoggedWrite;
pub(super) use self::tables::TablesSummary;
use self::tables::{LastFlushedWrites, LastWrite};
pub(super) use self::wal::SUFFIX as LOG_SUFFIX;
use self::wal::{Integrity, Wal, WalPosition};
use super::Error;
use super::blob_files::{BlobAppender, BlobFiles, DEVICE_PAGE_LEN};
use super::journal::{self, LAST_SYNCED_WRITE_FILE, RING_FILE};
use super::open::unusable_error;
use super::write_stamp::{self, StoreId, WriteStamp};

mod journals;
mod logged;
mod tables;
mod wal;

/// The result of analyzing a store's files before it is opened: which writes it has, and which of
/// them must be replayed. The analysis itself changes nothing.
pub(super) struct Recovery {
    pub(super) completeness: Completeness,
    /// The latest stored identity record (format, cluster name and node name), or why it cannot be
    /// read.
    pub(super) stored_identity: Result<Option<Vec<u8>>, Error>,
    writes: RecoveredWrites,
}

/// Whether a store has all the writes that it had synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Completeness {
    /// Nothing shows that the store ever had a write.
    New,
    /// The store has every write up to `last`, and no later one is known to have been synced.
    Complete { last_write: WriteStamp },
    /// A synced write is missing, or may be.
    Incomplete(WriteLoss),
}

/// Why a store may lack writes that it had synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteLoss {
    /// The write with the number `missing_write` is in no file, although all writes up to the
    /// number `last_synced_write` were durable.
    Gap {
        missing_write: u64,
        last_synced_write: u64,
    },
    /// There is no write-ahead log, so it is unknown which writes followed those in the tables.
    WalMissing,
    /// Neither the tables nor the write-ahead log tell whether the log begins where the tables end.
    WalStartUnknown,
}

/// How a store treats data that the device fails to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnreadablePolicy {
    /// The read fails: an I/O error says nothing about the data, and may be temporary.
    Fail,
    /// The unreadable data counts as damaged, because an operator has accepted its loss.
    TreatAsDamage,
}

/// The writes that recovery has found and that RocksDB's SST tables lack, in whole or in part.
#[derive(Default)]
struct RecoveredWrites {
    /// The last write that each column family has flushed to its tables.
    last_flushed: LastFlushedWrites,
    /// Whether the last flushed writes are only lower bounds, because a column family's record of
    /// its last write is damaged.
    is_last_flushed_assumed: bool,
    /// The last write that RocksDB recovers by itself, from its tables and from the part of its
    /// write-ahead log that remains after truncation.
    last_kept_by_rocksdb: WriteStamp,
    /// Where the write-ahead log must be truncated, so that RocksDB replays only what has been
    /// checked. `None` if the whole log is intact.
    truncate_wal_at: Option<WalPosition>,
    /// The number of the last write that is known to be synced.
    last_synced_write: u64,
    /// One copy of each write, by the write's number. A copy in a journal is preferred to one in
    /// the write-ahead log.
    copies_by_number: BTreeMap<u64, WriteCopy>,
    /// The last write of each journal that was dropped as a torn tail: its blob records are
    /// unreadable, and nothing shows that its sync completed.
    torn_writes: Vec<WriteStamp>,
}

/// One copy of a write, and where it was found.
struct WriteCopy {
    write: LoggedWrite,
    source: CopySource,
}

/// Where a copy of a write lies.
#[derive(Clone, Debug, PartialEq, Eq)]
enum CopySource {
    /// In a journal in this file.
    Journal(PathBuf),
    /// In an intact batch of the write-ahead log.
    Wal,
    /// In a batch of the write-ahead log whose checksum is wrong. A start never replays such a
    /// copy, so the write still counts as missing.
    DamagedWal,
}

/// Whether the write-ahead log is known to begin where the SST tables end.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WalStart {
    /// A write that is missing between the tables and the log would show as a gap in the write
    /// numbers.
    Known,
    /// Writes may be missing between the tables and the log without a trace.
    Unknown,
}

impl Recovery {
    /// Reads the write-ahead log and the journals of the store with these `files` and `tables`, and
    /// determines whether the store has all its synced writes. Changes nothing.
    pub(super) fn analyze(
        files: &BlobFiles,
        tables: TablesSummary,
        unreadable: UnreadablePolicy,
    ) -> Result<Self, Error> {
        let directory = &files.directory;
        let wal = Wal::read(directory, tables.first_live_wal_number, unreadable)?;
        let ring = unreadable.read_file(&directory.join(RING_FILE))?;
        let blob_files = files
            .list_file_lens()
            .map_err(|error| unusable_error(directory, &error))?;

        let mut last_synced_write = journal::decode_last_synced_write(
            &unreadable.read_file(&directory.join(LAST_SYNCED_WRITE_FILE))?,
        );
        if !blob_files.is_empty() {
            // A blob file proves that write 1 was synced: that write is always synced, and comes
            // before any write to a blob file.
            last_synced_write = last_synced_write.max(1);
        }
        let mut writes = RecoveredWrites {
            last_synced_write,
            is_last_flushed_assumed: !tables.are_last_writes_known(),
            ..RecoveredWrites::default()
        };

        let completeness = match find_store_id(&tables, &wal, &ring) {
            Some(store_id) => {
                let wal_start = writes.add_from_wal(&tables, &wal, &store_id);
                writes.add_from_all_journals(files, &blob_files, &ring, &store_id, unreadable)?;
                if !wal.has_files {
                    Completeness::Incomplete(WriteLoss::WalMissing)
                } else if wal_start == WalStart::Unknown {
                    Completeness::Incomplete(WriteLoss::WalStartUnknown)
                } else {
                    writes.completeness()
                }
            }
            None if !tables.are_last_writes_known() => {
                Completeness::Incomplete(WriteLoss::WalStartUnknown)
            }
            None => writes.completeness(),
        };

        let logged_identity = wal
            .intact_batches()
            .rev()
            .find_map(logged::identity_record_in);
        let stored_identity = match logged_identity {
            Some(value) => Ok(Some(value.to_vec())),
            None => tables.stored_identity,
        };
        Ok(Self {
            completeness,
            stored_identity,
            writes,
        })
    }

    /// Whether the missing writes can be replayed into the existing database. They cannot if it is
    /// only assumed how far a column family's tables reach, because that family could get a write
    /// twice.
    pub(super) fn can_replay_into_existing_db(&self) -> bool {
        !self.writes.is_last_flushed_assumed || self.writes.writes_to_replay().next().is_none()
    }

    /// Prepares the files before RocksDB is opened for writing. Makes each write that must be
    /// replayed durable in a journal, then truncates the write-ahead log to its verified part, and
    /// removes torn writes from the blob files.
    pub(super) fn prepare_files_for_open(&self, files: &BlobFiles) -> io::Result<()> {
        let last = match self.completeness {
            Completeness::New => return Ok(()),
            Completeness::Complete { last_write } => last_write,
            Completeness::Incomplete(loss) => {
                unreachable!("a start changes no incomplete store: {loss}")
            }
        };

        let mut journal_files = BTreeSet::new();
        let mut needs_journal = false;
        for copy in self.writes.writes_to_replay() {
            match &copy.source {
                CopySource::Journal(path) => {
                    journal_files.insert(path);
                }
                CopySource::Wal => needs_journal = true,
                CopySource::DamagedWal => unreachable!("a damaged write is not replayed"),
            }
        }
        for path in journal_files {
            // A process can be killed between its write and its sync.
            File::open(path)?.sync_data()?;
        }
        if needs_journal {
            self.journal_writes_to_replay(files, last)?;
        }

        if let Some(position) = self.writes.truncate_wal_at {
            let kept = self.writes.last_kept_by_rocksdb.number;
            let last = last.number;
            tracing::warn!(
                kept,
                last,
                "the write-ahead log is unreadable after write `kept`; the store has all up to \
                 `last`"
            );
            wal::truncate(&files.directory, position)?;
        }
        self.remove_torn_writes(files, last)
    }

    /// Truncates the blob files to remove the torn writes after `last`, because new writes will
    /// reuse the numbers of those writes.
    fn remove_torn_writes(&self, files: &BlobFiles, last: WriteStamp) -> io::Result<()> {
        for torn in &self.writes.torn_writes {
            if torn.number <= last.number {
                continue;
            }
            tracing::warn!(
                write = torn.number,
                "the last write is unreadable in part, and is dropped as a torn tail"
            );
            let file = File::options()
                .write(true)
                .open(files.path(torn.blob_file))?;
            file.set_len(torn.blob_offset.into())?;
            file.sync_data()?;
        }
        Ok(())
    }

    /// Puts all writes that are to be replayed into a journal in a new blob file. Garbage
    /// collection deletes that file later.
    fn journal_writes_to_replay(&self, files: &BlobFiles, last: WriteStamp) -> io::Result<()> {
        let mut batches = Vec::new();
        for copy in self.writes.writes_to_replay() {
            journal::put_length_prefixed_batch(&mut batches, copy.write.batch());
        }
        let highest_file = files.list_file_lens()?.into_keys().max().unwrap_or(0);
        let number = journal::next_writer_file_number(highest_file.max(last.blob_file));

        let mut out = BlobAppender::new(File::create_new(files.path(number))?, number, 0);
        let first_number = self.writes.last_kept_by_rocksdb.number + 1;
        let result =
            journal::append_journal_record(&mut out, &last.store_id, first_number, &batches)
                .and_then(|()| out.finish())
                .and_then(|file| file.sync_data());
        if let Err(error) = result {
            // A start that waits for room tries again and again, and must not pile up files.
            let _ = fs::remove_file(files.path(number));
            return Err(error);
        }
        files.sync_directory()
    }

    /// Writes to `db`, which was opened after [`Recovery::prepare_files_for_open`], the recovered
    /// writes that it lacks. The caller must then sync the write-ahead log.
    pub(super) fn replay(&self, db: &DB) -> Result<(), rocksdb::Error> {
        assert!(
            self.can_replay_into_existing_db(),
            "a family gets no write twice"
        );
        let mut number = self.writes.last_kept_by_rocksdb.number;
        for copy in self.writes.writes_to_replay() {
            number += 1;
            assert_eq!(
                copy.write.stamp.number, number,
                "writes are replayed without a gap"
            );
            db.write(
                copy.write
                    .batch_of_unflushed_operations(db, &self.writes.last_flushed),
            )?;
        }
        Ok(())
    }

    /// Checks `db` after [`Recovery::replay`]: whether the last write in both column families is
    /// the one that the analysis expects.
    pub(super) fn has_expected_last_write(&self, db: &DB) -> Result<bool, Error> {
        let expected = match self.completeness {
            Completeness::New => LastWrite::None,
            Completeness::Complete { last_write } => LastWrite::Known(last_write),
            Completeness::Incomplete(_) => return Ok(false),
        };
        let found = [
            LastWrite::of_replicas_family(db, UnreadablePolicy::Fail)?,
            LastWrite::of_entries_family(db, UnreadablePolicy::Fail)?,
        ];
        // A family whose stamp lies in a damaged table neither confirms nor contradicts the
        // expected write.
        let disagrees = |last: &LastWrite| *last != expected && *last != LastWrite::Unknown;
        Ok(found.contains(&expected) && !found.iter().any(disagrees))
    }

    /// Applies all surviving unflushed writes to `db`, a view of a damaged store that has only the
    /// SST tables. The writes stay in the memtables, and never reach the disk.
    pub(super) fn apply_surviving_writes(&self, db: &DB) -> Result<(), rocksdb::Error> {
        let end = match self.completeness {
            Completeness::New => return Ok(()),
            Completeness::Complete { last_write } => last_write.number,
            Completeness::Incomplete(_) => u64::MAX,
        };
        let mut options = WriteOptions::default();
        options.disable_wal(true);

        for (&number, WriteCopy { write, source }) in self.writes.copies_by_number.range(..=end) {
            let batch = match source {
                CopySource::Journal(_) | CopySource::Wal => {
                    write.batch_of_unflushed_operations(db, &self.writes.last_flushed)
                }
                CopySource::DamagedWal if number <= self.writes.last_synced_write => {
                    write.batch_of_verified_puts(db, &self.writes.last_flushed)
                }
                // A power cut has torn this write, and nobody relies on it.
                CopySource::DamagedWal => continue,
            };
            db.write_opt(batch, &options)?;
        }
        Ok(())
    }
}

impl RecoveredWrites {
    /// Collects the writes in the write-ahead log. Determines the last one that RocksDB can replay
    /// by itself, and where the log must be truncated. Returns whether the log is known to begin
    /// where the SST tables end.
    fn add_from_wal(&mut self, tables: &TablesSummary, wal: &Wal, store_id: &StoreId) -> WalStart {
        // Besides numbered writes, the log has batches that replace a damaged value with its
        // corrected form. Those have no stamp and are skipped: if one is lost, the next read
        // corrects the value again.
        let mut found = Vec::new();
        for batch in &wal.batches {
            if let Some(write) = LoggedWrite::decode(&batch.bytes)
                && write.stamp.store_id == *store_id
            {
                found.push((batch, write));
            }
        }

        // RocksDB keeps a file of its log until both families have flushed it. So if the log's
        // beginning is whole, a family whose stamp is damaged has at least the writes before the
        // log's first, or all of them if the log is empty.
        let (assumed, is_beginning_whole) = match found.first() {
            Some((batch, first)) => (
                WriteStamp {
                    number: first.stamp.number - 1,
                    ..first.stamp
                },
                wal.is_intact_through_batch(batch.start),
            ),
            None => match tables
                .last_replicas_write
                .stamp()
                .or_else(|| tables.last_entries_write.stamp())
            {
                Some(other) => (other, wal.first_damage.is_none()),
                None => (WriteStamp::default(), false),
            },
        };
        self.last_flushed = LastFlushedWrites {
            replicas_family: tables.last_replicas_write.stamp_or(assumed),
            entries_family: tables.last_entries_write.stamp_or(assumed),
        };
        self.last_kept_by_rocksdb = self.last_flushed.last_in_both_families();
        self.truncate_wal_at = wal.first_damage;
        // RocksDB syncs its log before it flushes a family.
        self.last_synced_write = self
            .last_synced_write
            .max(self.last_flushed.last_number_in_either_family());

        for (batch, write) in found {
            if self.truncate_wal_at.is_none_or(|cut| batch.start < cut) {
                assert_eq!(
                    batch.integrity,
                    Integrity::Intact,
                    "the log is intact before its first break"
                );
                if write.stamp.number == self.last_kept_by_rocksdb.number + 1 {
                    self.last_kept_by_rocksdb = write.stamp;
                } else if write.stamp.number > self.last_kept_by_rocksdb.number {
                    self.truncate_wal_at = Some(batch.start);
                }
            }
            let source = if batch.integrity == Integrity::Damaged {
                CopySource::DamagedWal
            } else {
                CopySource::Wal
            };
            self.add_copy(write, source);
        }
        for file in &wal.files_from_first_damage {
            self.last_synced_write = self
                .last_synced_write
                .max(write_stamp::find_last_synced_write(file, store_id));
        }

        if tables.are_last_writes_known() || is_beginning_whole {
            WalStart::Known
        } else {
            WalStart::Unknown
        }
    }

    /// Collects the writes that RocksDB will not recover by itself from the journal records in the
    /// ring file and in the `blob_files`.
    fn add_from_all_journals(
        &mut self,
        files: &BlobFiles,
        blob_files: &BTreeMap<u32, u64>,
        ring: &[u8],
        store_id: &StoreId,
        unreadable: UnreadablePolicy,
    ) -> Result<(), Error> {
        self.last_synced_write = self
            .last_synced_write
            .max(write_stamp::find_last_synced_write(ring, store_id));
        for journal in journals::find_journals(ring, 0, store_id) {
            self.add_from_journal(journal, &files.directory.join(RING_FILE));
        }

        let mut without_records = Vec::new();
        for (&number, _) in blob_files.range(self.last_kept_by_rocksdb.blob_file..) {
            if !journal::is_writer_file_number(number) {
                continue;
            }
            let path = files.path(number);
            let file = unreadable.read_file(&path)?;
            let start = if number == self.last_kept_by_rocksdb.blob_file {
                file.len()
                    .min(self.last_kept_by_rocksdb.blob_offset as usize)
            } else {
                0
            };
            self.last_synced_write =
                self.last_synced_write
                    .max(write_stamp::find_last_synced_write(
                        &file[start..],
                        store_id,
                    ));
            for journal in journals::find_journals(&file, start, store_id) {
                if journal.has_unreadable_blob_record {
                    without_records.push((journal, path.clone()));
                } else {
                    self.add_from_journal(journal, &path);
                }
            }
        }

        // The last synced write is known only after all files are read. A write with an unreadable
        // blob record is kept if it was synced: its replica repairs the damage. Otherwise it is a
        // torn write.
        for (journal, path) in without_records {
            if journal.last_write_stamp().number <= self.last_synced_write {
                self.add_from_journal(journal, &path);
            } else {
                self.torn_writes.push(journal.last_write_stamp());
            }
        }
        Ok(())
    }

    /// Collects the writes that RocksDB will not recover by itself from one journal record, which
    /// lies in the file `path`.
    fn add_from_journal(&mut self, journal: FoundJournal, path: &Path) {
        for write in journal.writes {
            if write.stamp.number > self.last_kept_by_rocksdb.number {
                self.add_copy(write, CopySource::Journal(path.to_path_buf()));
            }
        }
    }

    /// Adds a copy of a write, unless both column families have flushed that write. A copy from a
    /// journal replaces one from the write-ahead log, because a journal survives the truncation of
    /// that log.
    fn add_copy(&mut self, write: LoggedWrite, source: CopySource) {
        self.last_synced_write = self.last_synced_write.max(write.stamp.last_synced_write);
        if write.stamp.number > self.last_flushed.last_in_both_families().number {
            self.copies_by_number
                .insert(write.stamp.number, WriteCopy { write, source });
        }
    }

    /// The intact writes that follow, without a gap, the last write that RocksDB recovers by
    /// itself.
    fn writes_to_replay(&self) -> impl Iterator<Item = &WriteCopy> {
        let following = (self.last_kept_by_rocksdb.number + 1..)
            .map_while(|number| self.copies_by_number.get(&number));
        following.take_while(|copy| copy.source != CopySource::DamagedWal)
    }

    /// Decides whether the store is new, complete or incomplete, by comparing the last write that
    /// can be reached without a gap with the last one that was synced.
    fn completeness(&self) -> Completeness {
        let last_write = self
            .writes_to_replay()
            .last()
            .map_or(self.last_kept_by_rocksdb, |copy| copy.write.stamp);
        if last_write.number < self.last_synced_write {
            Completeness::Incomplete(WriteLoss::Gap {
                missing_write: last_write.number + 1,
                last_synced_write: self.last_synced_write,
            })
        } else if last_write.number == 0 {
            Completeness::New
        } else {
            assert!(
                last_write.number >= self.last_flushed.last_number_in_either_family(),
                "both families can reach the last write"
            );
            Completeness::Complete { last_write }
        }
    }
}

/// Finds the store's random id. Looks only in places where no client's message can lie, so that the
/// id cannot be forged. `None` if no write of the store is left.
fn find_store_id(tables: &TablesSummary, wal: &Wal, ring: &[u8]) -> Option<StoreId> {
    if let Some(store_id) = tables.store_id() {
        return Some(store_id);
    }
    match wal.intact_batches().find_map(LoggedWrite::decode) {
        Some(write) => Some(write.stamp.store_id),
        None => journals::store_id_in(ring),
    }
}

impl fmt::Display for WriteLoss {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Gap {
                missing_write,
                last_synced_write,
            } => {
                write!(
                    out,
                    "its write-ahead log lacks write {missing_write}, but write \
                     {last_synced_write} was synced"
                )
            }
            Self::WalMissing => out.write_str("its write-ahead log is missing"),
            Self::WalStartUnknown => {
                out.write_str("the record of the last write in its tables is corrupt")
            }
        }
    }
}

impl UnreadablePolicy {
    /// Reads a whole file. A missing file reads as empty. With `TreatAsDamage`, pages that the
    /// device cannot read are returned as zeros.
    pub(super) fn read_file(self, path: &Path) -> Result<Vec<u8>, Error> {
        let error = match fs::read(path) {
            Ok(content) => return Ok(content),
            Err(error) => error,
        };
        match error.kind() {
            io::ErrorKind::NotFound => Ok(Vec::new()),
            io::ErrorKind::PermissionDenied => {
                Err(unusable_error(path.parent().unwrap_or(path), &error))
            }
            _ if self == Self::TreatAsDamage => {
                Ok(read_zeroing_unreadable_pages(path).unwrap_or_default())
            }
            _ => Err(Error::Io(format!(
                "cannot read {}: {error}",
                path.display()
            ))),
        }
    }
}

/// Reads a file page by page. A page that the device cannot read is filled with zeros.
fn read_zeroing_unreadable_pages(path: &Path) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let mut content = vec![0; file.metadata()?.len() as usize];
    for (number, page) in (0..).zip(content.chunks_mut(DEVICE_PAGE_LEN as usize)) {
        let result = file.read_exact_at(page, number * u64::from(DEVICE_PAGE_LEN));
        if result.is_err() {
            page.fill(0);
        }
    }
    Ok(content)
}
