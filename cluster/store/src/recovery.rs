//! Finds out which writes a store has after a crash or damage, and gives RocksDB exactly those.
//!
//! Each write has a [`Mark`]: a small record with the write's sequence number, and with the number
//! of the last write that was synced before it. A write can lie in three places: in RocksDB's SST
//! [`tables`], in its write-ahead log ([`wal`]), and in [`journals`], which are the store's own
//! synced copies of recent writes. A journal lies in a blob file or in the *ring*, a file that is
//! overwritten in place. A *family* is one of the two column families.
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
//! - *Incomplete:* a synced write is nowhere, or nobody can tell (a [`Loss`]). A start changes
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
//! 3. Damage can remove a synced write. But each later write's mark says that it was synced, as
//!    does the file `SYNCED`, and a write that one family has flushed was synced too. So the store
//!    is found incomplete. The one exception is damage to the very last sync before a power cut,
//!    which nothing can tell from a sync that did not end.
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
pub(super) use self::tables::Tables;
use self::tables::{Flushed, LastWrite};
pub(super) use self::wal::SUFFIX as LOG_SUFFIX;
use self::wal::{Condition, Position, Wal};
use super::Error;
use super::files::{Appender, BlobFiles, PAGE_LEN};
use super::journal::{self, RING, SYNCED};
use super::mark::{self, Mark, StoreId};
use super::open::unusable_error;

mod journals;
mod logged;
mod tables;
mod wal;

/// The result of analyzing a store's files before it is opened: which writes it has, and which of
/// them must be replayed. The analysis itself changes nothing.
pub(super) struct Recovery {
    pub(super) state: State,
    /// The latest stored identity record (format, cluster name and node name), or why it cannot be
    /// read.
    pub(super) identity: Result<Option<Vec<u8>>, Error>,
    writes: Writes,
}

/// Whether a store has all the writes that it had synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// Nothing shows that the store ever had a write.
    New,
    /// The store has every write up to `last`, and no later one is known to have been synced.
    Complete { last: Mark },
    /// A synced write is missing, or may be.
    Incomplete(Loss),
}

/// Why a store may lack writes that it had synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    /// The write with the number `missing` is in no file, although all writes up to the number
    /// `synced` were durable.
    Gap { missing: u64, synced: u64 },
    /// There is no write-ahead log, so it is unknown which writes followed those in the tables.
    NoLog,
    /// Neither the tables nor the write-ahead log tell whether the log begins where the tables end.
    UnknownStart,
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
struct Writes {
    /// The last write that each column family has flushed to its tables.
    flushed: Flushed,
    /// Whether `flushed` is only a lower bound, because a column family's record of its last write
    /// is damaged.
    is_flushed_assumed: bool,
    /// The last write that RocksDB recovers by itself, from its tables and from its write-ahead log
    /// up to `cut`.
    kept: Mark,
    /// Where the write-ahead log must be cut, so that RocksDB replays only what has been checked.
    cut: Option<Position>,
    /// The number of the last write that is known to be synced.
    synced: u64,
    /// The best copy of each write, by its number.
    copies: BTreeMap<u64, WriteCopy>,
    /// The last write of each journal that was dropped as a torn tail: its blob records are
    /// unreadable, and nothing shows that its sync completed.
    torn: Vec<Mark>,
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
        tables: Tables,
        unreadable: UnreadablePolicy,
    ) -> Result<Self, Error> {
        let directory = &files.directory;
        let wal = Wal::read(directory, tables.first_live_log, unreadable)?;
        let ring = unreadable.read_file(&directory.join(RING))?;
        let blob_files = files
            .list()
            .map_err(|error| unusable_error(directory, &error))?;

        let mut synced = journal::decode_synced(&unreadable.read_file(&directory.join(SYNCED))?);
        if !blob_files.is_empty() {
            // A blob file proves that write 1 was synced: that write is always synced, and comes
            // before any write to a blob file.
            synced = synced.max(1);
        }
        let mut writes = Writes {
            synced,
            is_flushed_assumed: !tables.are_known(),
            ..Writes::default()
        };

        let state = match store_id(&tables, &wal, &ring) {
            Some(store_id) => {
                let wal_start = writes.add_wal(&tables, &wal, &store_id);
                writes.add_journals(files, &blob_files, &ring, &store_id, unreadable)?;
                if !wal.exists {
                    State::Incomplete(Loss::NoLog)
                } else if wal_start == WalStart::Unknown {
                    State::Incomplete(Loss::UnknownStart)
                } else {
                    writes.state()
                }
            }
            None if !tables.are_known() => State::Incomplete(Loss::UnknownStart),
            None => writes.state(),
        };

        let logged_identity = wal.intact_batches().rev().find_map(logged::identity_in);
        let identity = match logged_identity {
            Some(value) => Ok(Some(value.to_vec())),
            None => tables.identity,
        };
        Ok(Self {
            state,
            identity,
            writes,
        })
    }

    /// Whether the missing writes can be replayed into the existing database. They cannot if it is
    /// only assumed how far a column family's tables reach, because that family could get a write
    /// twice.
    pub(super) fn can_replay_in_place(&self) -> bool {
        !self.writes.is_flushed_assumed || self.writes.to_replay().next().is_none()
    }

    /// Prepares the files before RocksDB is opened for writing. Makes each write that must be
    /// replayed durable in a journal, then truncates the write-ahead log to its verified part, and
    /// removes torn writes from the blob files.
    pub(super) fn prepare(&self, files: &BlobFiles) -> io::Result<()> {
        let last = match self.state {
            State::New => return Ok(()),
            State::Complete { last } => last,
            State::Incomplete(loss) => unreachable!("a start changes no incomplete store: {loss}"),
        };

        let mut journal_files = BTreeSet::new();
        let mut needs_journal = false;
        for copy in self.writes.to_replay() {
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
            self.write_journal(files, last)?;
        }

        if let Some(position) = self.writes.cut {
            let kept = self.writes.kept.number;
            let last = last.number;
            tracing::warn!(
                kept,
                last,
                "the write-ahead log is unreadable after write `kept`; the store has all up to \
                 `last`"
            );
            wal::cut(&files.directory, position)?;
        }
        self.remove_torn_writes(files, last)
    }

    /// Truncates the blob files to remove the torn writes after `last`, because new writes will
    /// reuse the numbers of those writes.
    fn remove_torn_writes(&self, files: &BlobFiles, last: Mark) -> io::Result<()> {
        for torn in &self.writes.torn {
            if torn.number <= last.number {
                continue;
            }
            tracing::warn!(
                write = torn.number,
                "the last write is unreadable in part, and is dropped as a torn tail"
            );
            let file = File::options().write(true).open(files.path(torn.file))?;
            file.set_len(torn.offset.into())?;
            file.sync_data()?;
        }
        Ok(())
    }

    /// Puts all writes that are to be replayed into a journal in a new blob file. Garbage
    /// collection deletes that file later.
    fn write_journal(&self, files: &BlobFiles, last: Mark) -> io::Result<()> {
        let mut batches = Vec::new();
        for copy in self.writes.to_replay() {
            journal::put_batch(&mut batches, copy.write.batch());
        }
        let highest_file = files.list()?.into_keys().max().unwrap_or(0);
        let number = journal::next_file_after(highest_file.max(last.file));

        let mut out = Appender::new(File::create_new(files.path(number))?, number, 0);
        let first_number = self.writes.kept.number + 1;
        let result = journal::append(&mut out, &last.store_id, first_number, &batches)
            .and_then(|()| out.finish())
            .and_then(|file| file.sync_data());
        if let Err(error) = result {
            // A start that waits for room tries again and again, and must not pile up files.
            let _ = fs::remove_file(files.path(number));
            return Err(error);
        }
        files.sync_directory()
    }

    /// Writes to `db`, which was opened after [`Recovery::prepare`], the recovered writes that it
    /// lacks. The caller must then sync the write-ahead log.
    pub(super) fn replay(&self, db: &DB) -> Result<(), rocksdb::Error> {
        assert!(self.can_replay_in_place(), "a family gets no write twice");
        let mut number = self.writes.kept.number;
        for copy in self.writes.to_replay() {
            number += 1;
            assert_eq!(
                copy.write.mark.number, number,
                "writes are replayed without a gap"
            );
            db.write(copy.write.unflushed_part(db, &self.writes.flushed))?;
        }
        Ok(())
    }

    /// Checks `db` after [`Recovery::replay`]: whether the last write in both column families is
    /// the one that the analysis expects.
    pub(super) fn is_reached_by(&self, db: &DB) -> Result<bool, Error> {
        let expected = match self.state {
            State::New => LastWrite::None,
            State::Complete { last } => LastWrite::Known(last),
            State::Incomplete(_) => return Ok(false),
        };
        let found = [
            LastWrite::of_replicas(db, UnreadablePolicy::Fail)?,
            LastWrite::of_entries(db, UnreadablePolicy::Fail)?,
        ];
        // A mark in a damaged table does not count.
        let disagrees = |last: &LastWrite| *last != expected && *last != LastWrite::Unknown;
        Ok(found.contains(&expected) && !found.iter().any(disagrees))
    }

    /// Applies all surviving unflushed writes to `db`, a view of a damaged store that has only the
    /// SST tables. The writes stay in the memtables, and never reach the disk.
    pub(super) fn salvage_into(&self, db: &DB) -> Result<(), rocksdb::Error> {
        let end = match self.state {
            State::New => return Ok(()),
            State::Complete { last } => last.number,
            State::Incomplete(_) => u64::MAX,
        };
        let mut options = WriteOptions::default();
        options.disable_wal(true);

        for (&number, WriteCopy { write, source }) in self.writes.copies.range(..=end) {
            let batch = match source {
                CopySource::Journal(_) | CopySource::Wal => {
                    write.unflushed_part(db, &self.writes.flushed)
                }
                CopySource::DamagedWal if number <= self.writes.synced => {
                    write.verified_part(db, &self.writes.flushed)
                }
                // A power cut has torn this write, and nobody relies on it.
                CopySource::DamagedWal => continue,
            };
            db.write_opt(batch, &options)?;
        }
        Ok(())
    }
}

impl Writes {
    /// Collects the writes in the write-ahead log, and determines how many of them RocksDB can
    /// replay by itself (`kept`) and where the log must be truncated (`cut`).
    fn add_wal(&mut self, tables: &Tables, wal: &Wal, store_id: &StoreId) -> WalStart {
        // Besides numbered writes, the log has batches that replace a damaged value with its
        // corrected form. Those have no mark and are skipped: if one is lost, the next read
        // corrects the value again.
        let mut found = Vec::new();
        for batch in &wal.batches {
            if let Some(write) = LoggedWrite::decode(&batch.bytes)
                && write.mark.store_id == *store_id
            {
                found.push((batch, write));
            }
        }

        // RocksDB keeps a file of its log until both families have flushed it. So if the log's
        // beginning is whole, a family whose mark is damaged has at least the writes before the
        // log's first, or all of them if the log is empty.
        let (assumed, is_beginning_whole) = match found.first() {
            Some((batch, first)) => (
                Mark {
                    number: first.mark.number - 1,
                    ..first.mark
                },
                wal.is_whole_through(batch.start),
            ),
            None => match tables.replicas.mark().or_else(|| tables.entries.mark()) {
                Some(other) => (other, wal.first_break.is_none()),
                None => (Mark::default(), false),
            },
        };
        self.flushed = Flushed {
            replicas: tables.replicas.mark_or(assumed),
            entries: tables.entries.mark_or(assumed),
        };
        self.kept = self.flushed.in_both();
        self.cut = wal.first_break;
        // RocksDB syncs its log before it flushes a family.
        self.synced = self.synced.max(self.flushed.in_either());

        for (batch, write) in found {
            if self.cut.is_none_or(|cut| batch.start < cut) {
                assert_eq!(
                    batch.condition,
                    Condition::Intact,
                    "the log is intact before its first break"
                );
                if write.mark.number == self.kept.number + 1 {
                    self.kept = write.mark;
                } else if write.mark.number > self.kept.number {
                    self.cut = Some(batch.start);
                }
            }
            let source = if batch.condition == Condition::Damaged {
                CopySource::DamagedWal
            } else {
                CopySource::Wal
            };
            self.add(write, source);
        }
        for file in &wal.broken_files {
            self.synced = self.synced.max(mark::last_synced_in(file, store_id));
        }

        if tables.are_known() || is_beginning_whole {
            WalStart::Known
        } else {
            WalStart::Unknown
        }
    }

    /// Collects the writes after `kept` from the journals in the ring file and in the `blob_files`.
    fn add_journals(
        &mut self,
        files: &BlobFiles,
        blob_files: &BTreeMap<u32, u64>,
        ring: &[u8],
        store_id: &StoreId,
        unreadable: UnreadablePolicy,
    ) -> Result<(), Error> {
        self.synced = self.synced.max(mark::last_synced_in(ring, store_id));
        for journal in journals::find(ring, 0, store_id) {
            self.add_journal(journal, &files.directory.join(RING));
        }

        let mut without_records = Vec::new();
        for (&number, _) in blob_files.range(self.kept.file..) {
            if !journal::is_writers_file(number) {
                continue;
            }
            let path = files.path(number);
            let file = unreadable.read_file(&path)?;
            let start = if number == self.kept.file {
                file.len().min(self.kept.offset as usize)
            } else {
                0
            };
            self.synced = self
                .synced
                .max(mark::last_synced_in(&file[start..], store_id));
            for journal in journals::find(&file, start, store_id) {
                if journal.lacks_records {
                    without_records.push((journal, path.clone()));
                } else {
                    self.add_journal(journal, &path);
                }
            }
        }

        // Only now is it known what was synced. In a synced write, an unreadable record is damage,
        // which its replica repairs.
        for (journal, path) in without_records {
            if journal.last().number <= self.synced {
                self.add_journal(journal, &path);
            } else {
                self.torn.push(journal.last());
            }
        }
        Ok(())
    }

    /// Collects the writes after `kept` from a journal that lies in the file `path`.
    fn add_journal(&mut self, journal: FoundJournal, path: &Path) {
        for write in journal.writes {
            if write.mark.number > self.kept.number {
                self.add(write, CopySource::Journal(path.to_path_buf()));
            }
        }
    }

    /// Adds a copy of a write, unless both column families have flushed that write. A copy from a
    /// journal replaces one from the write-ahead log, because a journal survives the truncation of
    /// that log.
    fn add(&mut self, write: LoggedWrite, source: CopySource) {
        self.synced = self.synced.max(write.mark.synced);
        if write.mark.number > self.flushed.in_both().number {
            self.copies
                .insert(write.mark.number, WriteCopy { write, source });
        }
    }

    /// The intact writes that follow `kept` without a gap.
    fn to_replay(&self) -> impl Iterator<Item = &WriteCopy> {
        let following = (self.kept.number + 1..).map_while(|number| self.copies.get(&number));
        following.take_while(|copy| copy.source != CopySource::DamagedWal)
    }

    /// Decides whether the store is new, complete or incomplete, by comparing the last write that
    /// can be reached without a gap with the last one that was synced.
    fn state(&self) -> State {
        let last = self
            .to_replay()
            .last()
            .map_or(self.kept, |copy| copy.write.mark);
        if last.number < self.synced {
            State::Incomplete(Loss::Gap {
                missing: last.number + 1,
                synced: self.synced,
            })
        } else if last.number == 0 {
            State::New
        } else {
            assert!(
                last.number >= self.flushed.in_either(),
                "both families can reach the last write"
            );
            State::Complete { last }
        }
    }
}

/// Finds the store's random id. Looks only in places where no client's message can lie, so that the
/// id cannot be forged. `None` if no write of the store is left.
fn store_id(tables: &Tables, wal: &Wal, ring: &[u8]) -> Option<StoreId> {
    if let Some(store_id) = tables.store_id() {
        return Some(store_id);
    }
    match wal.intact_batches().find_map(LoggedWrite::decode) {
        Some(write) => Some(write.mark.store_id),
        None => journals::store_id_in(ring),
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Gap { missing, synced } => {
                write!(
                    out,
                    "its write-ahead log lacks write {missing}, but write {synced} was synced"
                )
            }
            Self::NoLog => out.write_str("its write-ahead log is missing"),
            Self::UnknownStart => {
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
            _ if self == Self::TreatAsDamage => Ok(readable_pages(path).unwrap_or_default()),
            _ => Err(Error::Io(format!(
                "cannot read {}: {error}",
                path.display()
            ))),
        }
    }
}

/// Reads a file page by page. A page that the device cannot read is filled with zeros.
fn readable_pages(path: &Path) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let mut content = vec![0; file.metadata()?.len() as usize];
    for (number, page) in (0..).zip(content.chunks_mut(PAGE_LEN as usize)) {
        let result = file.read_exact_at(page, number * u64::from(PAGE_LEN));
        if result.is_err() {
            page.fill(0);
        }
    }
    Ok(content)
}
