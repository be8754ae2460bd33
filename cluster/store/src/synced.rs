//! What the last sync has put on the disk, in a file of its own.
//!
//! RocksDB cannot tell a write-ahead log that was cut or deleted from one whose last writes never happened. This file
//! can: a store that recovers fewer writes, or needs a log that has become shorter, has lost what it had acknowledged.
//!
//! RocksDB's own checks do not suit. Tracking the logs in the manifest adds syncs to the writes. `track_and_verify_wals`
//! also reports an earlier log that has lost only unsynced writes, as it may in any power cut.
//!
//! ```text
//! file = sequence:u64 complement:u64 log*      little-endian
//! log  = number:u64 len:u64 crc:u32
//! ```
//!
//! The file itself is never synced. After a power cut it can be old or invalid, which only weakens the check. Nor is it
//! truncated: what it once said about a log stays true.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use bytes::Buf as _;
use rocksdb::DB;
use warren_cluster::log::Error;

use super::{open_error, read_only_options};

/// The file's name in the store's directory.
pub(super) const FILE: &str = "SYNCED";
const SEQUENCE_LEN: usize = 16;
const LOG_LEN: usize = 20;

/// The open file.
#[derive(Debug)]
pub(super) struct Synced {
    file: File,
    directory: PathBuf,
    /// The lengths of the write-ahead logs that are not empty, by their numbers.
    logs: BTreeMap<u64, u64>,
}

impl Synced {
    /// Opens or creates the file in `directory`.
    pub(super) fn open(directory: &Path) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        let file = options.write(true).create(true).open(directory.join(FILE))?;
        Ok(Self { file, directory: directory.to_path_buf(), logs: BTreeMap::new() })
    }

    /// Notes the logs' lengths. To be called after every write, before the next one begins.
    pub(super) fn wrote(&mut self) -> io::Result<()> {
        if let Some(mut last) = self.logs.last_entry() {
            let len = log_len(&self.directory, *last.key())?;
            if len > last.insert(len) {
                return Ok(());
            }
        }
        // The write went to a new log.
        self.logs.clear();
        let mut logs = BTreeMap::new();
        for file in fs::read_dir(&self.directory)? {
            if let Some(number) = file?.file_name().to_str().and_then(|name| name.strip_suffix(".log")?.parse().ok())
                && let len @ 1.. = log_len(&self.directory, number)?
            {
                logs.insert(number, len);
            }
        }
        self.logs = logs;
        Ok(())
    }

    /// Records that all writes so far are on the disk. The last one has the number `sequence`.
    pub(super) fn record(&self, sequence: u64) -> io::Result<()> {
        let mut bytes = [sequence.to_le_bytes(), (!sequence).to_le_bytes()].concat();
        for (&number, &len) in &self.logs {
            bytes.extend_from_slice([number, len].map(u64::to_le_bytes).as_flattened());
            bytes.extend(checksum(number, len).to_le_bytes());
        }
        self.file.write_all_at(&bytes, 0)
    }
}

/// RocksDB's sequence number of the last synced write of the store in `directory`; 0 if it is not known.
pub(super) fn sequence(directory: &Path) -> u64 {
    let bytes = fs::read(directory.join(FILE)).unwrap_or_default();
    let read = |at| bytes.as_chunks().0.get(at).copied().map(u64::from_le_bytes);
    read(0).filter(|sequence| read(1) == Some(!sequence)).unwrap_or(0)
}

/// Reports damage if the store needs a log that is missing or cut. This must precede an open for writing, which flushes
/// what is left and so needs none of the logs any more.
pub(super) fn check_logs(directory: &Path) -> Result<(), Error> {
    let Some(number) = last_short_log(directory) else { return Ok(()) };
    // RocksDB deletes the logs that it has flushed. This opens only the default family, so it loads no entries.
    let db = DB::open_for_read_only(&read_only_options(), directory, false);
    let first_needed = db.and_then(|db| db.property_int_value("rocksdb.min-log-number-to-keep"));
    match first_needed.map_err(|error| open_error(directory, &error)) {
        Ok(Some(first_needed)) if number >= first_needed => {
            let reason = format!("its write-ahead log {number:06}.log is missing or cut");
            Err(Error::Damaged { path: directory.to_path_buf(), reason })
        }
        Err(error) if !error.is_damage() => Err(error),
        // The open that follows finds such damage too, or else that another process is changing the files.
        Ok(_) | Err(_) => Ok(()),
    }
}

/// The highest number of a log that is shorter than it was when it was synced.
fn last_short_log(directory: &Path) -> Option<u64> {
    let bytes = fs::read(directory.join(FILE)).ok()?;
    let short = bytes.get(SEQUENCE_LEN..)?.as_chunks::<LOG_LEN>().0.iter().filter_map(|log| {
        let mut log = log.as_slice();
        let (number, len) = (log.get_u64_le(), log.get_u64_le());
        (log.get_u32_le() == checksum(number, len) && log_len(directory, number).ok()? < len).then_some(number)
    });
    short.max()
}

/// The present length of a log; 0 if it is missing.
fn log_len(directory: &Path, number: u64) -> io::Result<u64> {
    match fs::metadata(directory.join(format!("{number:06}.log"))) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        metadata => Ok(metadata?.len()),
    }
}

fn checksum(number: u64, len: u64) -> u32 {
    crc32c::crc32c([number, len].map(u64::to_le_bytes).as_flattened())
}
