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

use super::StoreActivity;
use crate::blob_files::{BlobAppender, BlobLocation};
use crate::blob_index::{BlobKey, FileUsage};
use crate::disk::{RECORDS_PER_INDEX_LOCK_MAX, Storage};
use crate::journal::Journal;
use crate::{COMPACTION_HEADROOM_BYTES, Error, keys};

/// In a nearly idle store, a blob file's live records are copied out if the file is at most this
/// many times as large as its garbage. So the files take at most 5/4 of their records' size.
const QUIET_SIZE_TO_GARBAGE_RATIO: u64 = 5;
/// In a busy store with disk space to spare, a blob file's live records are copied out only if the
/// file is at most this many times as large as its garbage. Copying waits this long because more
/// records may be removed soon.
const BUSY_SIZE_TO_GARBAGE_RATIO: u64 = 2;
/// There is disk space to spare if the free space is at least the blob files' total size divided by
/// this.
const BLOB_BYTES_TO_FREE_SPACE_RATIO: u64 = 4;
/// A busy store copies nothing until the blob files that qualify for copying have this many files'
/// worth of garbage.
const BUSY_GARBAGE_MIN_IN_FILES: u64 = 8;
/// A blob file is small if it is shorter than a full file's length divided by this. Small files are
/// merged with others that are copied. A nearly idle store also copies only if it has at least a
/// small file's length of garbage.
const FULL_TO_SMALL_FILE_RATIO: u64 = 8;

/// How urgent it is to collect the garbage in the blob files, given how near the disk alarm is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DiskPressure {
    None,
    /// The garbage is more than half of the free space above the disk alarm's limit, so a busy
    /// store collects as thoroughly as an idle one.
    High,
    /// The garbage is more than half of the free space above the disk alarm's limit, and that space
    /// is less than twice [`COMPACTION_HEADROOM_BYTES`]. A fast disk could fill it before the next
    /// measurement has an effect, so Raft groups that write much must wait while there is garbage
    /// to collect.
    Urgent,
}

/// The garbage collector of the blob files: what it remembers between steps.
#[derive(Default)]
pub(super) struct GarbageCollector {
    /// The files whose copy has failed, by their numbers.
    failed_copies: BTreeMap<u32, FailedCopy>,
}

/// The circumstances in which the copy of a file has failed. It is tried again when they change.
struct FailedCopy {
    /// The live bytes of the file.
    live_bytes: u64,
    /// The free space on the disk.
    free_disk_bytes: u64,
}

/// What a step of the [`GarbageCollector`] has done, besides deleting the empty files.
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
    fn from_write_error(error: io::Error) -> Self {
        Self {
            unreadable_file: None,
            error,
        }
    }
}

impl DiskPressure {
    /// The present pressure, with `above_alarm_bytes` of free space above the disk alarm's limit.
    pub(super) fn measure(disk: &Storage, above_alarm_bytes: u64) -> Self {
        let garbage_bytes = total_garbage_bytes(disk.blob_index().usage_by_file());
        Self::from_garbage_bytes(garbage_bytes, disk.full_blob_file_len, above_alarm_bytes)
    }

    fn from_garbage_bytes(garbage_bytes: u64, file_len: u64, above_alarm_bytes: u64) -> Self {
        // Up to two files' worth of garbage is normal: the oldest file of a backlog is always
        // partly garbage, and becomes empty without copying.
        if garbage_bytes <= 2 * file_len || garbage_bytes <= above_alarm_bytes / 2 {
            Self::None
        } else if above_alarm_bytes >= 2 * COMPACTION_HEADROOM_BYTES {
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

    /// Whether garbage makes up at least `1 / garbage_divisor` of the file.
    fn has_much_garbage(&self, garbage_divisor: u64) -> bool {
        self.garbage_bytes() * garbage_divisor >= self.len
    }

    /// The part of the file that is live, in units of 1/65,536.
    fn live_fraction(&self) -> u64 {
        (self.live_bytes << 16) / self.len
    }
}

/// The size of all live records in blob files.
pub(super) fn total_live_bytes(disk: &Storage) -> u64 {
    disk.blob_index()
        .usage_by_file()
        .values()
        .map(|usage| usage.live_bytes)
        .sum()
}

/// The space in complete files that no record needs.
fn total_garbage_bytes(files: &BTreeMap<u32, FileUsage>) -> u64 {
    files
        .values()
        .filter_map(|usage| usage.final_len?.checked_sub(usage.live_bytes))
        .sum()
}

impl GarbageCollector {
    /// Deletes the empty files, and copies live records of about one file's length into a new file.
    /// The next step deletes the files that this has emptied.
    ///
    /// # Errors
    /// Only if the store has failed. A failed copy is logged, and changes nothing.
    pub(super) fn collect_step(
        &mut self,
        disk: &Storage,
        activity: StoreActivity,
        pressure: DiskPressure,
    ) -> Result<StepOutcome, Error> {
        delete_empty_files(disk, activity)?;

        let files = disk.blob_index().usage_by_file().clone();
        METRICS
            .garbage_bytes
            .set(total_garbage_bytes(&files).cast_signed());
        let free_disk_bytes =
            warren_host::resources::free_disk_bytes(&disk.blob_files.directory).unwrap_or(u64::MAX);

        // A failed copy is tried again once its file has changed, or there is much more room.
        self.failed_copies.retain(|file, failure| {
            let is_unchanged = files
                .get(file)
                .is_some_and(|usage| usage.live_bytes == failure.live_bytes);
            let has_more_room = free_disk_bytes
                >= failure
                    .free_disk_bytes
                    .saturating_add(disk.full_blob_file_len);
            is_unchanged && !has_more_room
        });

        let collect_as = if pressure == DiskPressure::None {
            activity
        } else {
            StoreActivity::Quiet
        };
        let chosen_files = choose_files_to_copy(
            &files,
            disk.full_blob_file_len,
            free_disk_bytes,
            collect_as,
            |file| !self.failed_copies.contains_key(&file) && has_no_other_hard_link(disk, file),
        );
        if chosen_files.is_empty() {
            return Ok(StepOutcome::NothingToCopy);
        }

        let records = live_records_in(disk, &chosen_files);
        let new_file =
            disk.run_between_commits(|journal| Ok(journal.allocate_odd_file_number()))?;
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
                            free_disk_bytes,
                        },
                    );
                }
                // If this fails too, the next start deletes the file.
                let _ = fs::remove_file(disk.blob_files.path(new_file));
            }
        }
        Ok(StepOutcome::CopyAttempted)
    }
}

/// Whether a blob file has no other hard link. A damaged store that a rebuild has set aside may
/// share the file, and copying the file's records would then free nothing.
fn has_no_other_hard_link(disk: &Storage, file: u32) -> bool {
    fs::metadata(disk.blob_files.path(file)).is_ok_and(|metadata| metadata.nlink() == 1)
}

/// Deletes the complete blob files that have no live record. First closes the file that the writer
/// appends to, if that file should be collected too.
fn delete_empty_files(disk: &Storage, activity: StoreActivity) -> Result<(), Error> {
    let empty_files = disk.run_between_commits(|journal| {
        if should_collect_active_file(disk, journal, activity) {
            disk.rotate_blob_file(journal);
        }
        let empty_files = disk.blob_index().take_deletable_files();
        assert!(
            !empty_files.contains(&journal.active_file_number()),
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
        if let Err(error) = disk.blob_files.delete(file) {
            tracing::warn!(
                path = %disk.blob_files.path(file).display(),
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
fn should_collect_active_file(disk: &Storage, journal: &Journal, activity: StoreActivity) -> bool {
    let usage = disk
        .blob_index()
        .usage_by_file()
        .get(&journal.active_file_number())
        .copied()
        .unwrap_or_default();
    if usage.has_corrections {
        return true;
    }
    if activity == StoreActivity::Busy {
        return false;
    }

    let len = journal.active_file_len();
    assert!(
        usage.live_bytes <= len,
        "between commits, the writer's file has all its records"
    );
    let garbage_min =
        (len / QUIET_SIZE_TO_GARBAGE_RATIO).max(disk.full_blob_file_len / FULL_TO_SMALL_FILE_RATIO);
    len - usage.live_bytes >= garbage_min
}

/// Chooses the blob files whose live records the next step copies, about `file_len` bytes in all.
/// Takes the emptiest of the files that have enough garbage or a corrected record, and small files
/// along with them.
fn choose_files_to_copy(
    files: &BTreeMap<u32, FileUsage>,
    file_len: u64,
    free_bytes: u64,
    activity: StoreActivity,
    may_copy: impl Fn(u32) -> bool,
) -> BTreeSet<u32> {
    let mut candidates: Vec<_> = files
        .iter()
        .filter_map(|(number, usage)| CompleteFile::new(*number, usage))
        .collect();

    let total_len: u64 = candidates.iter().map(|file| file.len).sum();
    let is_room_scarce = free_bytes < total_len / BLOB_BYTES_TO_FREE_SPACE_RATIO;
    let small_file_len = file_len / FULL_TO_SMALL_FILE_RATIO;
    let (garbage_divisor, garbage_min) = if activity == StoreActivity::Quiet || is_room_scarce {
        (QUIET_SIZE_TO_GARBAGE_RATIO, small_file_len)
    } else {
        (
            BUSY_SIZE_TO_GARBAGE_RATIO,
            file_len * BUSY_GARBAGE_MIN_IN_FILES,
        )
    };

    let sparse_files = candidates
        .iter()
        .filter(|file| file.has_much_garbage(garbage_divisor));
    let has_enough_garbage =
        sparse_files.map(CompleteFile::garbage_bytes).sum::<u64>() >= garbage_min;
    let is_due = |file: &CompleteFile| {
        file.has_corrections || (has_enough_garbage && file.has_much_garbage(garbage_divisor))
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

        // The copies may use only half of the free disk space; the rest is left for the writer.
        if 2 * bytes_with_file <= free_bytes && may_copy(file.number) {
            chosen.insert(file.number);
            chosen_bytes = bytes_with_file;
        }
    }
    chosen
}

/// Lists the live records of `files`, in the order of their locations.
fn live_records_in(disk: &Storage, files: &BTreeSet<u32>) -> Vec<(BlobLocation, BlobKey)> {
    let mut records = Vec::new();
    let mut start = Bound::Unbounded;
    // The index is unlocked after each iteration, so that readers and the writer wait only briefly.
    loop {
        let index = disk.blob_index();
        let mut last_key = None;
        for (key, location) in index.records_from(start).take(RECORDS_PER_INDEX_LOCK_MAX) {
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
    disk: &Storage,
    new_file: u32,
    records: &[(BlobLocation, BlobKey)],
) -> Result<CopiedRecords, CopyError> {
    let file =
        File::create_new(disk.blob_files.path(new_file)).map_err(CopyError::from_write_error)?;
    let mut appender = BlobAppender::new(file, new_file, 0);

    let mut locations = Vec::with_capacity(records.len());
    for (location, key) in records {
        let key = key.encode();
        let mut value = disk.blob_files.read(*location).map_err(|error| CopyError {
            unreadable_file: Some(location.file),
            error,
        })?;
        if keys::decode_record(&key, &value).is_none()
            && let Some(corrected) = keys::correct_record(&key, &value)
        {
            value = corrected;
        }
        let new_location = appender
            .append_encoded_value(&key, &[&value])
            .map_err(CopyError::from_write_error)?;
        locations.push(new_location);
    }

    let file_len = appender.file_len().into();
    let file = appender.finish().map_err(CopyError::from_write_error)?;
    file.sync_data().map_err(CopyError::from_write_error)?;
    disk.blob_files
        .sync_directory()
        .map_err(CopyError::from_write_error)?;
    Ok(CopiedRecords {
        locations,
        file_len,
    })
}

/// Makes the store use the `copies` in `new_file` in place of the `originals`.
fn commit_copies(
    disk: &Storage,
    new_file: u32,
    originals: Vec<(BlobLocation, BlobKey)>,
    copies: CopiedRecords,
) -> Result<(), Error> {
    assert_eq!(
        originals.len(),
        copies.locations.len(),
        "each record has a copy"
    );
    // This commit needs no sync, because the write-ahead log is synced before the original files
    // are deleted.
    disk.commit(false, |commit| {
        for ((from, key), to) in originals.into_iter().zip(copies.locations) {
            commit.relocate_record(key, from, to);
        }
        disk.blob_index()
            .mark_file_complete(new_file, copies.file_len);
        METRICS.gc_copied_bytes.inc_by(copies.file_len);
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
            (500, 1_000, DiskPressure::None),
            (501, 1_000, DiskPressure::High),
            (100_000, 128, DiskPressure::High),
            (64, 127, DiskPressure::Urgent),
            (16, 0, DiskPressure::None),
        ] {
            let pressure =
                DiskPressure::from_garbage_bytes(garbage_mib * MIB, 8 * MIB, above_alarm_mib * MIB);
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
            let chosen = choose_files_to_copy(&files, 100, free, activity, |file| file != skipped);
            chosen.into_iter().collect()
        };
        assert_eq!(choose(1_000, StoreActivity::Quiet, 0), [2, 4]);
        assert_eq!(choose(1_000, StoreActivity::Quiet, 4), [1, 2, 5]);
        assert_eq!(choose(40, StoreActivity::Quiet, 0), [2, 5]);
        assert_eq!(choose(19, StoreActivity::Quiet, 0), [0; 0]);
        assert_eq!(
            choose(1_000, StoreActivity::Busy, 0),
            [0; 0],
            "a busy store waits for more garbage"
        );
        assert_eq!(
            choose(100, StoreActivity::Busy, 0),
            [2, 4],
            "unless room is scarce"
        );
    }
}
