//! Frees blob files: deletes the empty ones, and copies the records of the emptiest into a new
//! file.
//!
//! Invariants:
//! - A file is deleted only after RocksDB's own log has synced that nothing lies there. It then
//!   needs no journal of it.
//! - A step begins only if the disk has room for it, and what has failed is not tried again until
//!   something has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::ops::Bound;
use std::os::unix::fs::MetadataExt as _;

use warren_cluster::metrics::METRICS;

use crate::disk::{Disk, RECORDS_PER_LOCK};
use crate::files::{Appender, Place};
use crate::places::{Key, Usage};
use crate::{Error, WORKING_BYTES, keys};

/// A file is copied if one part in this many is garbage. So the files take at most 5/4 of their
/// records' size.
const GARBAGE_PART: u64 = 5;
/// The same for a busy store with room to spare, where more of the file may go soon.
const BUSY_GARBAGE_PART: u64 = 2;
/// There is room to spare if the free space is at least the files' size divided by this.
const SPARE_PART: u64 = 4;
/// Garbage counts from an eighth of a file's length in a quiet store, and from eight files in a
/// busy one. A file that is shorter than that eighth is merged with the others.
const FILE_FACTOR: u64 = 8;

/// How near the garbage in the blob files brings the disk alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pressure {
    None,
    /// The garbage is more than half of what is left above the alarm's limit, so a busy store
    /// collects as a quiet one does.
    High,
    /// Besides, less is left than twice [`WORKING_BYTES`], which a fast disk writes before the next
    /// measurement has an effect. Busy groups wait for as long as there is something to collect.
    Urgent,
}

impl Pressure {
    pub(super) fn of(disk: &Disk, above_alarm_bytes: u64) -> Self {
        let garbage_bytes = garbage_bytes(&disk.places().files);
        Self::with_garbage(garbage_bytes, disk.file_len, above_alarm_bytes)
    }

    fn with_garbage(garbage_bytes: u64, file_len: u64, above_alarm_bytes: u64) -> Self {
        // The oldest file of a backlog is always partly garbage, and goes by itself.
        if garbage_bytes <= 2 * file_len || garbage_bytes <= above_alarm_bytes / 2 {
            Self::None
        } else if above_alarm_bytes >= 2 * WORKING_BYTES {
            Self::High
        } else {
            Self::Urgent
        }
    }
}

/// What the upkeep thread remembers between steps.
#[derive(Default)]
pub(super) struct Collector {
    /// For each file whose copy has failed: its live bytes, and the free space at that time.
    failed: BTreeMap<u32, (u64, u64)>,
}

/// The size of all records in blob files.
pub(super) fn live_bytes(disk: &Disk) -> u64 {
    disk.places().files.values().map(|usage| usage.live).sum()
}

/// The space in complete files that no record needs.
fn garbage_bytes(files: &BTreeMap<u32, Usage>) -> u64 {
    files
        .values()
        .filter_map(|usage| usage.len?.checked_sub(usage.live))
        .sum()
}

impl Collector {
    /// Deletes the empty files, and copies records of about one file's length. Returns whether it
    /// has tried to copy any.
    pub(super) fn step(
        &mut self,
        disk: &Disk,
        is_quiet: bool,
        pressure: Pressure,
    ) -> Result<bool, Error> {
        delete_empty_files(disk, is_quiet)?;
        let files = disk.places().files.clone();
        METRICS
            .garbage_bytes
            .set(garbage_bytes(&files).cast_signed());
        let free = warren_host::resources::free_bytes(&disk.files.directory).unwrap_or(u64::MAX);
        self.failed.retain(|file, (live, free_then)| {
            files.get(file).is_some_and(|usage| usage.live == *live)
                && free < free_then.saturating_add(disk.file_len)
        });
        let may_copy = |file| {
            // A store that was set aside may share the file. Its copy would then free nothing.
            !self.failed.contains_key(&file)
                && fs::metadata(disk.files.path(file)).is_ok_and(|file| file.nlink() == 1)
        };
        let chosen = choose(
            &files,
            disk.file_len,
            free,
            is_quiet || pressure != Pressure::None,
            may_copy,
        );
        if chosen.is_empty() {
            return Ok(false);
        }
        let records = records_in(disk, &chosen);
        let number = disk.between_commits(|journal| Ok(journal.take_odd_number()))?;
        match copy(disk, number, &records) {
            Ok((places, len)) => disk.commit(false, |commit| {
                records
                    .into_iter()
                    .zip(places)
                    .for_each(|((from, key), to)| commit.relocate(key, from, to));
                disk.places().complete(number, len);
                METRICS.copied_bytes.inc_by(len);
                Ok(())
            })?,
            Err((unreadable, error)) => {
                tracing::warn!(%error, "the log's upkeep cannot copy a file, and leaves it as it is");
                let failed = chosen
                    .into_iter()
                    .filter(|file| unreadable.is_none_or(|unreadable| unreadable == *file));
                self.failed
                    .extend(failed.map(|file| (file, (files[&file].live, free))));
                // If this fails too, the next start deletes the file.
                let _ = fs::remove_file(disk.files.path(number));
            }
        }
        Ok(true)
    }
}

fn delete_empty_files(disk: &Disk, is_quiet: bool) -> Result<(), Error> {
    let empty = disk.between_commits(|journal| {
        let (open, len) = journal.position();
        let Usage {
            live,
            has_corrections,
            ..
        } = disk.places().files.get(&open).copied().unwrap_or_default();
        if has_corrections
            || is_quiet && len - live >= (len / GARBAGE_PART).max(disk.file_len / FILE_FACTOR)
        {
            disk.end_file(journal);
        }
        let mut places = disk.places();
        places.has_empty_file = false;
        Ok(Vec::from_iter(places.files.extract_if(.., |_, usage| {
            usage.live == 0 && usage.len.is_some()
        })))
    })?;
    if !empty.is_empty() {
        disk.sync_log()?;
    }
    for (file, _) in empty {
        if let Err(error) = disk.files.delete(file) {
            tracing::warn!(path = %disk.files.path(file).display(), %error, "an empty file stays until the next start");
        }
    }
    Ok(())
}

/// The files that the next step copies, with `free` bytes on the disk.
fn choose(
    files: &BTreeMap<u32, Usage>,
    file_len: u64,
    free: u64,
    is_quiet: bool,
    may_copy: impl Fn(u32) -> bool,
) -> BTreeSet<u32> {
    let complete = || {
        files
            .iter()
            .filter_map(|(file, usage)| Some((*file, *usage, usage.len?.max(usage.live).max(1))))
    };
    let is_thorough = is_quiet || free < complete().map(|(.., len)| len).sum::<u64>() / SPARE_PART;
    let (part, garbage_min) = if is_thorough {
        (GARBAGE_PART, file_len / FILE_FACTOR)
    } else {
        (BUSY_GARBAGE_PART, file_len * FILE_FACTOR)
    };
    let is_sparse = |usage: &Usage, len: u64| (len - usage.live) * part >= len;
    let garbage: u64 = complete()
        .filter(|(_, usage, len)| is_sparse(usage, *len))
        .map(|(_, usage, len)| len - usage.live)
        .sum();
    let is_due = |usage: &Usage, len| {
        usage.has_corrections || garbage >= garbage_min && is_sparse(usage, len)
    };
    let mut candidates: Vec<_> = complete()
        .filter(|(_, usage, len)| is_due(usage, *len) || *len < file_len / FILE_FACTOR)
        .collect();
    candidates.sort_unstable_by_key(|(file, usage, len)| {
        (!is_due(usage, *len), (usage.live << 16) / len, *file)
    });
    let mut chosen = BTreeSet::new();
    let mut bytes = 0;
    for (file, usage, len) in candidates {
        if bytes + usage.live > file_len && !chosen.is_empty()
            || chosen.is_empty() && !is_due(&usage, len)
        {
            break;
        }
        // Half of the room stays for the writer.
        if 2 * (bytes + usage.live) <= free && may_copy(file) {
            chosen.insert(file);
            bytes += usage.live;
        }
    }
    chosen
}

/// The records of these files, in the order of their places.
fn records_in(disk: &Disk, files: &BTreeSet<u32>) -> Vec<(Place, Key)> {
    let mut records = Vec::new();
    let mut start = Some(Bound::Unbounded);
    while let Some(from) = start.take() {
        let places = disk.places();
        let part = places
            .from(from)
            .take(RECORDS_PER_LOCK)
            .inspect(|(key, place)| {
                records.extend(
                    files
                        .contains(&place.file)
                        .then(|| (**place, (*key).clone())),
                );
            });
        start = part.last().map(|(key, _)| Bound::Excluded(key.clone()));
    }
    records.sort_unstable();
    records
}

/// Copies records into a new file, damaged or not, and syncs it. Returns their new places and the
/// file's length. An error comes with the file that could not be read, if that was the reason.
fn copy(
    disk: &Disk,
    number: u32,
    records: &[(Place, Key)],
) -> Result<(Vec<Place>, u64), (Option<u32>, io::Error)> {
    let unwritten = |error| (None, error);
    let mut out = Appender::new(
        File::create_new(disk.files.path(number)).map_err(unwritten)?,
        number,
        0,
    );
    let mut places = Vec::with_capacity(records.len());
    for (place, key) in records {
        let key = key.encode();
        let value = disk
            .files
            .read(*place, true)
            .map_err(|error| (Some(place.file), error))?;
        let corrected = keys::decode_record(&key, &value)
            .is_none()
            .then(|| keys::corrected(&key, &value));
        places.push(
            out.append_value(&key, &[&corrected.flatten().unwrap_or(value)])
                .map_err(unwritten)?,
        );
    }
    let len = out.len.into();
    out.finish()
        .and_then(|file| file.sync_data())
        .and_then(|()| disk.files.sync_directory())
        .map_err(unwritten)?;
    Ok((places, len))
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
        let usage = |(len, live)| Usage {
            len: Some(len),
            live,
            has_corrections: false,
        };
        let files = (1..)
            .zip([(100, 70), (100, 10), (100, 85), (100, 40), (5, 5)].map(usage))
            .collect();
        let choose = |free, is_quiet, skipped| {
            Vec::from_iter(choose(&files, 100, free, is_quiet, |file| file != skipped))
        };
        assert_eq!(choose(1_000, true, 0), [2, 4]);
        assert_eq!(choose(1_000, true, 4), [1, 2, 5]);
        assert_eq!(choose(40, true, 0), [2, 5]);
        assert_eq!(choose(19, true, 0), [0; 0]);
        assert_eq!(
            choose(1_000, false, 0),
            [0; 0],
            "a busy store waits for more garbage"
        );
        assert_eq!(choose(100, false, 0), [2, 4], "unless room is scarce");
    }
}
