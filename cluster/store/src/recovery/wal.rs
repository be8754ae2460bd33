//! Reads RocksDB's write-ahead log without RocksDB, which passes over zeros in silence, drops the
//! rest of a block for one wrong checksum, and refuses the whole database for a batch that makes no
//! sense.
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
const WHOLE: u8 = 1;
/// The kinds of the records that hold the fragments of a batch: this one, `MIDDLE` and `LAST`.
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;
/// The kind of a record whose data begins with `number:u64 len:u64` of the file before this one.
const PREDECESSOR: u8 = 130;

/// All that can be read from the live files of the write-ahead log.
#[derive(Default)]
pub(super) struct Wal {
    /// The batches, in the order in which they were written.
    pub(super) batches: Vec<WalBatch>,
    /// The first position at which the log is damaged or lacks something. All before it is whole
    /// batches.
    pub(super) first_break: Option<Position>,
    /// The contents of the log file with the first damage or gap, and of all later files.
    pub(super) broken_files: Vec<Vec<u8>>,
    /// Whether the directory has any file of the log, live or not.
    pub(super) exists: bool,
}

/// A position in the write-ahead log. Earlier positions compare as less.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    file: u64,
    offset: usize,
}

/// A batch of the write-ahead log, put together from its fragments.
pub(super) struct WalBatch {
    pub(super) start: Position,
    pub(super) bytes: Vec<u8>,
    pub(super) condition: Condition,
}

/// How far a batch or a fragment can be trusted. A batch is as bad as its worst fragment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Condition {
    Intact,
    /// The checksum is right, but a search behind damage has found the record. So it could be a
    /// part of a client's message, unless it has the store's id.
    Searched,
    /// The checksum is wrong.
    Damaged,
}

/// The number and the length of a file of the write-ahead log, as the first record of the next file
/// states them.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Predecessor {
    number: u64,
    len: u64,
}

/// An intact record of the write-ahead log, or the damaged bytes between two intact ones.
struct Fragment<'a> {
    kind: u8,
    data: &'a [u8],
    end: usize,
    is_intact: bool,
}

impl Wal {
    /// Reads the files in `directory` whose numbers are at least `first_live`.
    pub(super) fn read(
        directory: &Path,
        first_live: u64,
        unreadable: UnreadablePolicy,
    ) -> Result<Self, Error> {
        let files = list(directory).map_err(|error| unusable_error(directory, &error))?;
        let mut wal = Self {
            exists: !files.is_empty(),
            ..Self::default()
        };
        let mut previous = None;
        for (&number, path) in files.range(first_live..) {
            let file = unreadable.read_file(path)?;
            if let Some(expected) = predecessor_of(&file)
                && expected.number >= first_live
                && previous != Some(expected)
            {
                wal.note_break(Position {
                    file: number,
                    offset: 0,
                });
            }
            wal.read_file(number, &file);

            previous = Some(Predecessor {
                number,
                len: file.len() as u64,
            });
            if wal.first_break.is_some() {
                wal.broken_files.push(file);
            }
        }
        Ok(wal)
    }

    /// Adds the batches of the log file with this number and content, and notes where it is broken.
    fn read_file(&mut self, number: u64, file: &[u8]) {
        let mut end = 0;
        // The batch whose last fragment is still to come.
        let mut open_batch: Option<WalBatch> = None;
        // The records up to this offset lie behind damage in their block.
        let mut searched_end = 0;

        while end < file.len() {
            let here = Position {
                file: number,
                offset: end,
            };
            let start = framing::start_after(end);
            let fragment = fragment_at(file, start);
            assert!(fragment.end > end, "each step reads something");
            end = fragment.end;

            let condition = if !fragment.is_intact {
                searched_end = framing::block_end(start);
                Condition::Damaged
            } else if start < searched_end {
                Condition::Searched
            } else {
                Condition::Intact
            };
            let is_expected = match fragment.kind {
                WHOLE | FIRST => open_batch.is_none(),
                MIDDLE | LAST => open_batch.is_some(),
                PREDECESSOR => start == 0,
                _ => false,
            };
            if !fragment.is_intact || !is_expected {
                self.note_break(open_batch.as_ref().map_or(here, |batch| batch.start));
            }

            open_batch = match fragment.kind {
                WHOLE | FIRST => Some(WalBatch {
                    start: here,
                    bytes: Vec::new(),
                    condition,
                }),
                MIDDLE | LAST => open_batch,
                _ => None,
            };
            if let Some(batch) = &mut open_batch {
                batch.bytes.extend_from_slice(fragment.data);
                batch.condition = batch.condition.max(condition);
            }
            if matches!(fragment.kind, WHOLE | LAST)
                && let Some(batch) = open_batch.take()
            {
                self.batches.push(batch);
            }
        }

        if let Some(batch) = open_batch {
            self.note_break(batch.start);
        }
    }

    /// The bytes of the batches that can be fully trusted, in the order in which they were written.
    pub(super) fn intact_batches(&self) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.batches
            .iter()
            .filter(|batch| batch.condition == Condition::Intact)
            .map(|batch| batch.bytes.as_slice())
    }

    /// Records that something is damaged or missing at `position`. Only the first break is kept.
    fn note_break(&mut self, position: Position) {
        self.first_break.get_or_insert(position);
    }

    /// Whether nothing is damaged or missing up to the end of the batch that begins at `start`.
    pub(super) fn is_whole_through(&self, start: Position) -> bool {
        self.first_break
            .is_none_or(|first_break| start < first_break)
    }
}

/// Durably truncates the write-ahead log at `position`. Later files are emptied and not deleted,
/// because RocksDB opens no database without a log file.
pub(super) fn cut(directory: &Path, position: Position) -> io::Result<()> {
    for (&number, path) in list(directory)?.range(position.file..) {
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
fn list(directory: &Path) -> io::Result<BTreeMap<u64, PathBuf>> {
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
fn predecessor_of(file: &[u8]) -> Option<Predecessor> {
    let mut record = framing::intact_record(file, 0).filter(|record| record.kind == PREDECESSOR)?;
    let number = record.data.try_get_u64_le().ok()?;
    let len = record.data.try_get_u64_le().ok()?;
    Some(Predecessor { number, len })
}

/// The record at `start`. If that is damaged, its length is not trusted: it reaches to the next
/// intact record.
fn fragment_at(file: &[u8], start: usize) -> Fragment<'_> {
    if let Some(record) = framing::intact_record(file, start) {
        return Fragment {
            kind: record.kind,
            data: record.data,
            end: record.end,
            is_intact: true,
        };
    }

    let block_end = framing::block_end(start).min(file.len());
    let end = (start + 1..block_end)
        .find(|at| begins_batch(file, *at))
        .unwrap_or(block_end);
    match file.get(start + HEADER_LEN - 1..end) {
        Some([kind, data @ ..]) => Fragment {
            kind: *kind,
            data,
            end,
            is_intact: false,
        },
        _ => Fragment {
            kind: 0,
            data: &[],
            end,
            is_intact: false,
        },
    }
}

/// Whether an intact record that begins a batch lies at `start`. Only such a record can follow
/// another in the same block: a batch's later fragments begin their blocks.
fn begins_batch(file: &[u8], start: usize) -> bool {
    // The kind is looked at first, because it costs far less than a checksum.
    matches!(file.get(start + HEADER_LEN - 1), Some(&(WHOLE | FIRST)))
        && framing::intact_record(file, start).is_some()
}
