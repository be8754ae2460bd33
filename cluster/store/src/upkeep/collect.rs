//! Frees blob files: deletes the empty ones, and copies the records of the emptiest into a new
//! file.
//!
//! A file is *empty* if none of its records is live, *sparse* if a large part of it is garbage, and
//! *complete* once nothing more is appended to it. A store is *quiet* while little is written to or
//! removed from it, and otherwise *busy*.
//!
//! Invariants:
//! - A file is deleted only after the removal of its last record is synced in the write-ahead log.
//!   Recovery then needs none of the file's journals either.
//! - A copy is synced before RocksDB gets its location.
//! - A step begins only if the disk has room for it, and what has failed is not tried again until
//!   something has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::ops::Bound;
use std::os::unix::fs::MetadataExt as _;

use warren_cluster::metrics::METRICS;

use super::Activity;
use crate::blob_index::{BlobKey, FileUsage};
use crate::disk::{Disk, RECORDS_PER_LOCK};
use crate::files::{Appender, BlobLocation};
use crate::journal::Journal;
use crate::{Error, WORKING_BYTES, keys};

/// In a nearly idle store, a blob file's live records are copied out if one part in this many is
/// garbage. So the files take at most 5/4 of their records' size.
const QUIET_GARBAGE_DIVISOR: u64 = 5;
/// In a busy store with disk space to spare, a blob file's live records are copied out only if one
/// part in this many is garbage, because more of them may be removed soon.
const BUSY_GARBAGE_DIVISOR: u64 = 2;
/// There is disk space to spare if the free space is at least the blob files' total size divided by
/// this.
const SPARE_ROOM_DIVISOR: u64 = 4;
/// A busy store copies nothing until the blob files that qualify for copying have this many files'
/// worth of garbage.
const BUSY_GARBAGE_FILES_MIN: u64 = 8;
/// A full blob file's length divided by this gives two thresholds. A nearly idle store copies only
/// if it has at least that much garbage. And a file shorter than that is merged with others when
/// they are copied.
const SMALL_FILE_DIVISOR: u64 = 8;

/// How urgent it is to collect the garbage in the blob files, given how near the disk alarm is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pressure {
    None,
    /// The garbage is more than half of the free space above the disk alarm's limit, so a busy
    /// store collects as thoroughly as an idle one.
    High,
    /// The garbage is more than half of the free space above the disk alarm's limit, and that space
    /// is less than twice [`WORKING_BYTES`], which a fast disk writes before the next measurement
    /// has an effect. Raft groups that write much wait for as long as there is something to
    /// collect.
    Urgent,
}

/// The garbage collector of the blob files: what it remembers between steps.
#[derive(Default)]
pub(super) struct Collector {
    /// The files whose copy has failed, by their numbers.
    failed_copies: BTreeMap<u32, FailedCopy>,
}

/// The circumstances in which the copy of a file has failed. It is tried again when they change.
struct FailedCopy {
    /// The live bytes of the file.
    live_bytes: u64,
    /// The free space on the disk.
    free_bytes: u64,
}

/// What a step of the [`Collector`] has done, besides deleting the empty files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StepOutcome {
    NothingToCopy,
    /// Files were copied, or that has failed. Further files may be due.
    CopyAttempted,
}

/// A blob file to which nothing is appended any more, and which can therefore be copied.
struct CompleteFile {
    number: u32,
    /// The length of the file; at least 1, and at least `live_bytes`.
    len: u64,
    live_bytes: u64,
    has_corrections: bool,
}

/// A new blob file with copies of records.
struct CopiedRecords {
    /// The location of each copy, in the order of the originals.
    locations: Vec<BlobLocation>,
    file_len: u64,
}

/// Why records cannot be copied into a new file.
struct CopyError {
    /// The file that cannot be read; `None` if the new one cannot be written.
    unreadable_file: Option<u32>,
    error: io::Error,
}

impl CopyError {
    fn writing(error: io::Error) -> Self {
        Self {
            unreadable_file: None,
            error,
        }
    }
}

impl Pressure {
    /// The present pressure, with `above_alarm_bytes` of free space above the disk alarm's limit.
    pub(super) fn measure(disk: &Disk, above_alarm_bytes: u64) -> Self {
        let garbage_bytes = garbage_bytes(disk.blob_index().files());
        Self::with_garbage(garbage_bytes, disk.file_len, above_alarm_bytes)
    }

    fn with_garbage(garbage_bytes: u64, file_len: u64, above_alarm_bytes: u64) -> Self {
        // Up to two files' worth of garbage is normal: the oldest file of a backlog is always
        // partly garbage, and becomes empty without copying.
        if garbage_bytes <= 2 * file_len || garbage_bytes <= above_alarm_bytes / 2 {
            Self::None
        } else if above_alarm_bytes >= 2 * WORKING_BYTES {
            Self::High
        } else {
            Self::Urgent
        }
    }
}

impl CompleteFile {
    /// Describes the file with this number; `None` if the writer still appends to it.
    fn new(number: u32, usage: &FileUsage) -> Option<Self> {
        Some(Self {
            number,
            // Damage can leave a file shorter than its records.
            len: usage.final_len?.max(usage.live_bytes).max(1),
            live_bytes: usage.live_bytes,
            has_corrections: usage.has_corrections,
        })
    }

    fn garbage_bytes(&self) -> u64 {
        self.len - self.live_bytes
    }

    /// Whether at least one part in `garbage_divisor` of the file is garbage.
    fn is_sparse(&self, garbage_divisor: u64) -> bool {
        self.garbage_bytes() * garbage_divisor >= self.len
    }

    /// The part of the file that is live, in units of 1/65,536.
    fn live_fraction(&self) -> u64 {
        (self.live_bytes << 16) / self.len
    }
}

/// The size of all live records in blob files.
pub(super) fn live_bytes(disk: &Disk) -> u64 {
    disk.blob_index()
        .files()
        .values()
        .map(|usage| usage.live_bytes)
        .sum()
}

/// The space in complete files that no record needs.
fn garbage_bytes(files: &BTreeMap<u32, FileUsage>) -> u64 {
    files
        .values()
        .filter_map(|usage| usage.final_len?.checked_sub(usage.live_bytes))
        .sum()
}

impl Collector {
    /// Deletes the empty files, and copies live records of about one file's length into a new file.
    /// The next step deletes the files that this has emptied.
    ///
    /// # Errors
    /// Only if the store has failed. A failed copy is logged, and changes nothing.
    pub(super) fn step(
        &mut self,
        disk: &Disk,
        activity: Activity,
        pressure: Pressure,
    ) -> Result<StepOutcome, Error> {
        delete_empty_files(disk, activity)?;

        let files = disk.blob_index().files().clone();
        METRICS
            .garbage_bytes
            .set(garbage_bytes(&files).cast_signed());
        let free_bytes =
            warren_host::resources::free_bytes(&disk.files.directory).unwrap_or(u64::MAX);

        // A failed copy is tried again once its file has changed, or there is much more room.
        self.failed_copies.retain(|file, failure| {
            let is_unchanged = files
                .get(file)
                .is_some_and(|usage| usage.live_bytes == failure.live_bytes);
            let has_more_room = free_bytes >= failure.free_bytes.saturating_add(disk.file_len);
            is_unchanged && !has_more_room
        });

        let collect_as = if pressure == Pressure::None {
            activity
        } else {
            Activity::Quiet
        };
        let chosen_files = choose_files(&files, disk.file_len, free_bytes, collect_as, |file| {
            !self.failed_copies.contains_key(&file) && is_only_link(disk, file)
        });
        if chosen_files.is_empty() {
            return Ok(StepOutcome::NothingToCopy);
        }

        let records = records_in(disk, &chosen_files);
        let new_file = disk.between_commits(|journal| Ok(journal.take_odd_number()))?;
        match copy_records(disk, new_file, &records) {
            Ok(copies) => commit_copies(disk, new_file, records, copies)?,
            Err(CopyError {
                unreadable_file,
                error,
            }) => {
                tracing::warn!(
                    %error,
                    "the log's upkeep cannot copy a file, and leaves it as it is"
                );
                let failed_files = match unreadable_file {
                    Some(file) => BTreeSet::from([file]),
                    None => chosen_files,
                };
                for file in failed_files {
                    let live_bytes = files[&file].live_bytes;
                    self.failed_copies.insert(
                        file,
                        FailedCopy {
                            live_bytes,
                            free_bytes,
                        },
                    );
                }
                // If this fails too, the next start deletes the file.
                let _ = fs::remove_file(disk.files.path(new_file));
            }
        }
        Ok(StepOutcome::CopyAttempted)
    }
}

/// Whether a blob file has no other hard link. A damaged store that a rebuild has set aside may
/// share the file, and copying the file's records would then free nothing.
fn is_only_link(disk: &Disk, file: u32) -> bool {
    fs::metadata(disk.files.path(file)).is_ok_and(|metadata| metadata.nlink() == 1)
}

/// Deletes the complete blob files that have no live record. First closes the file that the writer
/// appends to, if that file should be collected too.
fn delete_empty_files(disk: &Disk, activity: Activity) -> Result<(), Error> {
    let empty_files = disk.between_commits(|journal| {
        if should_collect_active_file(disk, journal, activity) {
            disk.rotate_blob_file(journal);
        }
        let empty_files = disk.blob_index().take_deletable_files();
        assert!(
            !empty_files.contains(&journal.active_file()),
            "the writer's file is not deleted"
        );
        Ok(empty_files)
    })?;
    if empty_files.is_empty() {
        return Ok(());
    }

    // Otherwise a crash could undo the removals, and bring back locations in the deleted files.
    disk.sync_wal()?;
    for file in empty_files {
        if let Err(error) = disk.files.delete(file) {
            tracing::warn!(
                path = %disk.files.path(file).display(),
                %error,
                "an empty file stays until the next start"
            );
        }
    }
    Ok(())
}

/// Whether to close the blob file that the writer appends to, so that it can be collected. That is
/// so if it has a corrected record, or if it has much garbage and the store is too idle to fill it
/// soon.
fn should_collect_active_file(disk: &Disk, journal: &Journal, activity: Activity) -> bool {
    let usage = disk
        .blob_index()
        .files()
        .get(&journal.active_file())
        .copied()
        .unwrap_or_default();
    if usage.has_corrections {
        return true;
    }
    if activity == Activity::Busy {
        return false;
    }

    let len = journal.active_file_len();
    assert!(
        usage.live_bytes <= len,
        "between commits, the writer's file has all its records"
    );
    let garbage_min = (len / QUIET_GARBAGE_DIVISOR).max(disk.file_len / SMALL_FILE_DIVISOR);
    len - usage.live_bytes >= garbage_min
}

/// Chooses the blob files whose live records the next step copies, about `file_len` bytes in all.
/// Takes the emptiest of the files that have enough garbage or a corrected record, and small files
/// along with them.
fn choose_files(
    files: &BTreeMap<u32, FileUsage>,
    file_len: u64,
    free_bytes: u64,
    activity: Activity,
    may_copy: impl Fn(u32) -> bool,
) -> BTreeSet<u32> {
    let mut candidates: Vec<_> = files
        .iter()
        .filter_map(|(number, usage)| CompleteFile::new(*number, usage))
        .collect();

    let total_len: u64 = candidates.iter().map(|file| file.len).sum();
    let is_room_scarce = free_bytes < total_len / SPARE_ROOM_DIVISOR;
    let small_file_len = file_len / SMALL_FILE_DIVISOR;
    let (garbage_divisor, garbage_min) = if activity == Activity::Quiet || is_room_scarce {
        (QUIET_GARBAGE_DIVISOR, small_file_len)
    } else {
        (BUSY_GARBAGE_DIVISOR, file_len * BUSY_GARBAGE_FILES_MIN)
    };

    let sparse_files = candidates
        .iter()
        .filter(|file| file.is_sparse(garbage_divisor));
    let has_enough_garbage =
        sparse_files.map(CompleteFile::garbage_bytes).sum::<u64>() >= garbage_min;
    let is_due = |file: &CompleteFile| {
        file.has_corrections || (has_enough_garbage && file.is_sparse(garbage_divisor))
    };

    // The files that are due come first, and the emptiest first among them.
    candidates.retain(|file| is_due(file) || file.len < small_file_len);
    candidates.sort_unstable_by_key(|file| (!is_due(file), file.live_fraction(), file.number));

    let mut chosen = BTreeSet::new();
    let mut chosen_bytes = 0;
    for file in candidates {
        let bytes_with_file = chosen_bytes + file.live_bytes;
        // A small file is only copied along with one that is due.
        if chosen.is_empty() && !is_due(&file) {
            break;
        }
        if !chosen.is_empty() && bytes_with_file > file_len {
            break;
        }

        // Half of the room stays for the writer.
        if 2 * bytes_with_file <= free_bytes && may_copy(file.number) {
            chosen.insert(file.number);
            chosen_bytes = bytes_with_file;
        }
    }
    chosen
}

/// Lists the live records of `files`, in the order of their locations.
fn records_in(disk: &Disk, files: &BTreeSet<u32>) -> Vec<(BlobLocation, BlobKey)> {
    let mut records = Vec::new();
    let mut start = Bound::Unbounded;
    // The index is unlocked after each iteration, so that readers and the writer wait only briefly.
    loop {
        let index = disk.blob_index();
        let mut last_key = None;
        for (key, location) in index.records_from(start).take(RECORDS_PER_LOCK) {
            if files.contains(&location.file) {
                records.push((*location, key.clone()));
            }
            last_key = Some(key);
        }
        match last_key {
            Some(key) => start = Bound::Excluded(key.clone()),
            None => break,
        }
    }
    records.sort_unstable();
    records
}

/// Copies records into the new blob file `new_file`, and syncs it. A damaged record is corrected if
/// possible, and otherwise copied as it is.
fn copy_records(
    disk: &Disk,
    new_file: u32,
    records: &[(BlobLocation, BlobKey)],
) -> Result<CopiedRecords, CopyError> {
    let file = File::create_new(disk.files.path(new_file)).map_err(CopyError::writing)?;
    let mut appender = Appender::new(file, new_file, 0);

    let mut locations = Vec::with_capacity(records.len());
    for (location, key) in records {
        let key = key.encode();
        let mut value = disk.files.read(*location).map_err(|error| CopyError {
            unreadable_file: Some(location.file),
            error,
        })?;
        if keys::decode_record(&key, &value).is_none()
            && let Some(corrected) = keys::correct_record(&key, &value)
        {
            value = corrected;
        }
        let new_location = appender
            .append_value(&key, &[&value])
            .map_err(CopyError::writing)?;
        locations.push(new_location);
    }

    let file_len = appender.file_len().into();
    let file = appender.finish().map_err(CopyError::writing)?;
    file.sync_data().map_err(CopyError::writing)?;
    disk.files.sync_directory().map_err(CopyError::writing)?;
    Ok(CopiedRecords {
        locations,
        file_len,
    })
}

/// Makes the store use the `copies` in `new_file` in place of the `originals`.
fn commit_copies(
    disk: &Disk,
    new_file: u32,
    originals: Vec<(BlobLocation, BlobKey)>,
    copies: CopiedRecords,
) -> Result<(), Error> {
    assert_eq!(
        originals.len(),
        copies.locations.len(),
        "each record has a copy"
    );
    // No sync is needed: the originals' files are only deleted after one.
    disk.commit(false, |commit| {
        for ((from, key), to) in originals.into_iter().zip(copies.locations) {
            commit.relocate(key, from, to);
        }
        disk.blob_index().complete_file(new_file, copies.file_len);
        METRICS.copied_bytes.inc_by(copies.file_len);
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn garbage_presses_only_near_the_alarm() {
        const MIB: u64 = 1 << 20;
        for (garbage_mib, above_alarm_mib, expected) in [
            (500, 1_000, Pressure::None),
            (501, 1_000, Pressure::High),
            (100_000, 128, Pressure::High),
            (64, 127, Pressure::Urgent),
            (16, 0, Pressure::None),
        ] {
            let pressure =
                Pressure::with_garbage(garbage_mib * MIB, 8 * MIB, above_alarm_mib * MIB);
            assert_eq!(
                pressure, expected,
                "{garbage_mib} MiB of garbage, {above_alarm_mib} MiB left"
            );
        }
    }

    #[test]
    fn a_step_takes_the_emptiest_files_that_fit() {
        let usage = |(len, live_bytes)| FileUsage {
            final_len: Some(len),
            live_bytes,
            has_corrections: false,
        };
        let files = (1..)
            .zip([(100, 70), (100, 10), (100, 85), (100, 40), (5, 5)].map(usage))
            .collect();
        let choose = |free, activity, skipped| -> Vec<u32> {
            let chosen = choose_files(&files, 100, free, activity, |file| file != skipped);
            chosen.into_iter().collect()
        };
        assert_eq!(choose(1_000, Activity::Quiet, 0), [2, 4]);
        assert_eq!(choose(1_000, Activity::Quiet, 4), [1, 2, 5]);
        assert_eq!(choose(40, Activity::Quiet, 0), [2, 5]);
        assert_eq!(choose(19, Activity::Quiet, 0), [0; 0]);
        assert_eq!(
            choose(1_000, Activity::Busy, 0),
            [0; 0],
            "a busy store waits for more garbage"
        );
        assert_eq!(
            choose(100, Activity::Busy, 0),
            [2, 4],
            "unless room is scarce"
        );
    }
}
