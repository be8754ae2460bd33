//! Reads RocksDB's write-ahead log without RocksDB. RocksDB's own reader silently skips zeros,
//! drops the rest of a block after one wrong checksum, and refuses the whole database for one
//! malformed batch.
//!
//! The log consists of numbered files with [records](crate::framing). A batch is one record, or is
//! cut into fragments at the ends of blocks. A file begins with a record that describes its
//! predecessor, unless it is the first of a process.
//!
//! A *break* is a place where the log is damaged, or where a part of it is missing.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use bytes::Buf as _;

use super::UnreadablePolicy;
use crate::Error;
use crate::framing::{self, HEADER_LEN};
use crate::open::unusable_error;

pub(crate) const SUFFIX: &str = ".log";

/// The kind of a record that holds a whole batch.
const KIND_WHOLE_BATCH: u8 = 1;
/// The kinds of the records that hold the fragments of a batch: this one, `KIND_MIDDLE_FRAGMENT`
/// and `KIND_LAST_FRAGMENT`.
const KIND_FIRST_FRAGMENT: u8 = 2;
const KIND_MIDDLE_FRAGMENT: u8 = 3;
const KIND_LAST_FRAGMENT: u8 = 4;
/// The kind of a record whose data begins with `number:u64 len:u64` of the file before this one.
const KIND_PREDECESSOR_INFO: u8 = 130;

/// All that can be read from the live files of the write-ahead log.
#[derive(Default)]
pub(super) struct Wal {
    /// The batches, in the order in which they were written.
    pub(super) batches: Vec<WalBatch>,
    /// The first position at which the log is damaged or lacks something; `None` if it is intact.
    /// Only whole, intact batches precede it.
    pub(super) first_damage: Option<WalPosition>,
    /// The contents of the log file with the first damage or gap, and of all later files.
    pub(super) files_from_first_damage: Vec<Vec<u8>>,
    /// Whether the directory has any file of the log, live or not.
    pub(super) has_files: bool,
}

/// A position in the write-ahead log. Earlier positions compare as less.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WalPosition {
    file: u64,
    offset: usize,
}

/// A batch of the write-ahead log, put together from its fragments.
pub(super) struct WalBatch {
    pub(super) start: WalPosition,
    pub(super) bytes: Vec<u8>,
    pub(super) integrity: Integrity,
}

/// How far a batch or a fragment can be trusted. A batch is as bad as its worst fragment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Integrity {
    Intact,
    /// The checksum is right, but the record was found by searching past damage in its block. So it
    /// could be part of a client's message that imitates a record, unless it has the store's id.
    FoundAfterDamage,
    /// The checksum is wrong.
    Damaged,
}

/// The number and the length of a file of the write-ahead log, as the first record of the next file
/// states them.
#[derive(Clone, Copy, PartialEq, Eq)]
struct PredecessorFile {
    number: u64,
    len: u64,
}

/// An intact record of the write-ahead log, or the damaged bytes between two intact ones.
struct Fragment<'a> {
    kind: u8,
    data: &'a [u8],
    end_offset: usize,
    is_intact: bool,
}

impl Wal {
    /// Reads the files in `directory` whose numbers are at least `first_live`.
    pub(super) fn read(
        directory: &Path,
        first_live: u64,
        unreadable: UnreadablePolicy,
    ) -> Result<Self, Error> {
        let files = list_wal_files(directory).map_err(|error| unusable_error(directory, &error))?;
        let mut wal = Self {
            has_files: !files.is_empty(),
            ..Self::default()
        };
        let mut previous = None;
        for (&number, path) in files.range(first_live..) {
            let file = unreadable.read_file(path)?;
            if let Some(expected) = predecessor_of(&file)
                && expected.number >= first_live
                && previous != Some(expected)
            {
                wal.record_damage(WalPosition {
                    file: number,
                    offset: 0,
                });
            }
            wal.add_batches_from_file(number, &file);

            previous = Some(PredecessorFile {
                number,
                len: file.len() as u64,
            });
            if wal.first_damage.is_some() {
                wal.files_from_first_damage.push(file);
            }
        }
        Ok(wal)
    }

    /// Adds the batches of the log file with this number and content, and notes where it is broken.
    fn add_batches_from_file(&mut self, number: u64, file: &[u8]) {
        let mut end = 0;
        // The batch whose last fragment is still to come.
        let mut open_batch: Option<WalBatch> = None;
        // The records up to this offset lie behind damage in their block.
        let mut searched_end = 0;

        while end < file.len() {
            let here = WalPosition {
                file: number,
                offset: end,
            };
            let start = framing::next_record_start(end);
            let fragment = fragment_at(file, start);
            assert!(fragment.end_offset > end, "each step reads something");
            end = fragment.end_offset;

            let integrity = if !fragment.is_intact {
                searched_end = framing::block_end(start);
                Integrity::Damaged
            } else if start < searched_end {
                Integrity::FoundAfterDamage
            } else {
                Integrity::Intact
            };
            let is_expected = match fragment.kind {
                KIND_WHOLE_BATCH | KIND_FIRST_FRAGMENT => open_batch.is_none(),
                KIND_MIDDLE_FRAGMENT | KIND_LAST_FRAGMENT => open_batch.is_some(),
                KIND_PREDECESSOR_INFO => start == 0,
                _ => false,
            };
            if !fragment.is_intact || !is_expected {
                self.record_damage(open_batch.as_ref().map_or(here, |batch| batch.start));
            }

            open_batch = match fragment.kind {
                KIND_WHOLE_BATCH | KIND_FIRST_FRAGMENT => Some(WalBatch {
                    start: here,
                    bytes: Vec::new(),
                    integrity,
                }),
                KIND_MIDDLE_FRAGMENT | KIND_LAST_FRAGMENT => open_batch,
                _ => None,
            };
            if let Some(batch) = &mut open_batch {
                batch.bytes.extend_from_slice(fragment.data);
                batch.integrity = batch.integrity.max(integrity);
            }
            if matches!(fragment.kind, KIND_WHOLE_BATCH | KIND_LAST_FRAGMENT)
                && let Some(batch) = open_batch.take()
            {
                self.batches.push(batch);
            }
        }

        if let Some(batch) = open_batch {
            self.record_damage(batch.start);
        }
    }

    /// The bytes of the batches that can be fully trusted, in the order in which they were written.
    pub(super) fn intact_batches(&self) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.batches
            .iter()
            .filter(|batch| batch.integrity == Integrity::Intact)
            .map(|batch| batch.bytes.as_slice())
    }

    /// Records that something is damaged or missing at `position`. Only the first break is kept.
    fn record_damage(&mut self, position: WalPosition) {
        self.first_damage.get_or_insert(position);
    }

    /// Whether nothing is damaged or missing up to the end of the batch that begins at `start`.
    pub(super) fn is_intact_through_batch(&self, start: WalPosition) -> bool {
        self.first_damage
            .is_none_or(|first_break| start < first_break)
    }
}

/// Durably truncates the write-ahead log at `position`. Later files are emptied and not deleted,
/// because RocksDB opens no database without a log file.
pub(super) fn truncate(directory: &Path, position: WalPosition) -> io::Result<()> {
    for (&number, path) in list_wal_files(directory)?.range(position.file..) {
        let len = if number == position.file {
            position.offset as u64
        } else {
            0
        };
        let file = File::options().write(true).open(path)?;
        file.set_len(len)?;
        file.sync_data()?;
    }
    Ok(())
}

/// The files of the write-ahead log, by their numbers.
fn list_wal_files(directory: &Path) -> io::Result<BTreeMap<u64, PathBuf>> {
    let mut files = BTreeMap::new();
    for file in fs::read_dir(directory)? {
        let file = file?;
        let name = file.file_name().to_string_lossy().into_owned();
        if let Some(stem) = name.strip_suffix(SUFFIX)
            && let Ok(number) = stem.parse()
        {
            files.insert(number, file.path());
        }
    }
    Ok(files)
}

/// What a log file's first record says about the file before it; `None` if it has no such record.
fn predecessor_of(file: &[u8]) -> Option<PredecessorFile> {
    let mut record =
        framing::intact_record_at(file, 0).filter(|record| record.kind == KIND_PREDECESSOR_INFO)?;
    let number = record.data.try_get_u64_le().ok()?;
    let len = record.data.try_get_u64_le().ok()?;
    Some(PredecessorFile { number, len })
}

/// The record at `start`. If that is damaged, its length is not trusted: it reaches to the next
/// intact record.
fn fragment_at(file: &[u8], start: usize) -> Fragment<'_> {
    if let Some(record) = framing::intact_record_at(file, start) {
        return Fragment {
            kind: record.kind,
            data: record.data,
            end_offset: record.end_offset,
            is_intact: true,
        };
    }

    let block_end = framing::block_end(start).min(file.len());
    let end_offset = (start + 1..block_end)
        .find(|at| is_intact_batch_start(file, *at))
        .unwrap_or(block_end);
    match file.get(start + HEADER_LEN - 1..end_offset) {
        Some([kind, data @ ..]) => Fragment {
            kind: *kind,
            data,
            end_offset,
            is_intact: false,
        },
        _ => Fragment {
            kind: 0,
            data: &[],
            end_offset,
            is_intact: false,
        },
    }
}

/// Whether an intact record that begins a batch lies at `start`. Only such a record can follow
/// another in the same block, because each later fragment of a batch lies at the start of a block.
fn is_intact_batch_start(file: &[u8], start: usize) -> bool {
    // The kind is looked at first, because it costs far less than a checksum.
    matches!(
        file.get(start + HEADER_LEN - 1),
        Some(&(KIND_WHOLE_BATCH | KIND_FIRST_FRAGMENT))
    ) && framing::intact_record_at(file, start).is_some()
}
