//! What the last sync has put on the disk, in a file of its own.
//!
//! RocksDB cannot tell a write-ahead log that was cut or deleted from one whose last writes never happened. This file
//! can: a store that recovers fewer writes, or needs a log that has become shorter, has lost what it had acknowledged.
//! Only intact records count for a log's length, because RocksDB takes zeros or a damaged header for the log's end.
//!
//! RocksDB's own checks do not suit. Tracking the logs in the manifest adds syncs to the writes. `track_and_verify_wals`
//! also reports an earlier log that has lost only unsynced writes, as it may in any power cut.
//!
//! ```text
//! file = sequence:u64 complement:u64 log*      little-endian
//! log  = number:u64 len:u64 crc:u32
//! ```
//!
//! The file itself is only synced when a new log has begun, so after a power cut it can lag behind the last log, but not
//! behind the others. It is never truncated: what it once said about a log stays true.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use bytes::Buf as _;
use rocksdb::DB;
use warren_cluster::log::Error;

use super::{manifest, open_error, read_only_options, unusable};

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
    has_new_log: bool,
}

impl Synced {
    /// Opens or creates the file in `directory`.
    pub(super) fn open(directory: &Path) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        let file = options.write(true).create(true).open(directory.join(FILE))?;
        Ok(Self { file, directory: directory.to_path_buf(), logs: BTreeMap::new(), has_new_log: false })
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
        (self.logs, self.has_new_log) = (logs, true);
        Ok(())
    }

    /// Records that all writes so far are on the disk. The last one has the number `sequence`.
    pub(super) fn record(&mut self, sequence: u64) -> io::Result<()> {
        let mut bytes = [sequence.to_le_bytes(), (!sequence).to_le_bytes()].concat();
        for (&number, &len) in &self.logs {
            bytes.extend_from_slice([number, len].map(u64::to_le_bytes).as_flattened());
            bytes.extend(checksum(number, len).to_le_bytes());
        }
        self.file.write_all_at(&bytes, 0)?;
        if std::mem::take(&mut self.has_new_log) { self.file.sync_data() } else { Ok(()) }
    }
}

/// RocksDB's sequence number of the last synced write of the store in `directory`; 0 if it is not known.
pub(super) fn sequence(directory: &Path) -> u64 {
    let bytes = fs::read(directory.join(FILE)).unwrap_or_default();
    let read = |at| bytes.as_chunks().0.get(at).copied().map(u64::from_le_bytes);
    read(0).filter(|sequence| read(1) == Some(!sequence)).unwrap_or(0)
}

/// Reports damage if the store needs a log that is missing, cut or corrupt. This must precede an open for writing,
/// which flushes what is left and so needs none of the logs any more.
pub(super) fn check_logs(directory: &Path) -> Result<(), Error> {
    let Some(number) = last_short_log(directory)? else { return Ok(()) };
    // RocksDB deletes the logs that it has flushed. This opens only the default family, so it loads no entries.
    let db = DB::open_for_read_only(&read_only_options(), directory, false);
    let first_needed = db.and_then(|db| db.property_int_value("rocksdb.min-log-number-to-keep"));
    match first_needed.map_err(|error| open_error(directory, &error)) {
        Ok(Some(first_needed)) if number >= first_needed => {
            let reason = format!("its write-ahead log {} is missing, cut or corrupt", log_name(number));
            Err(Error::Damaged { path: directory.to_path_buf(), reason })
        }
        Err(error) if !error.is_damage() => Err(error),
        // The open that follows finds such damage too, or else that another process is changing the files.
        Ok(_) | Err(_) => Ok(()),
    }
}

/// A file's content; none if it is missing. An error of the device must not make a check pass.
pub(super) fn read_for_check(directory: &Path, name: &str) -> Result<Vec<u8>, Error> {
    fs::read(directory.join(name)).or_else(|error| match error.kind() {
        io::ErrorKind::NotFound => Ok(Vec::new()),
        io::ErrorKind::PermissionDenied => Err(unusable(directory, &error)),
        _ => Err(Error::Io(format!("cannot read {name} in {}: {error}", directory.display()))),
    })
}

/// The highest number of a log that is shorter than it was when it was synced.
fn last_short_log(directory: &Path) -> Result<Option<u64>, Error> {
    let read = |name: &str| read_for_check(directory, name);
    let mut last = None;
    for log in read(FILE)?.get(SEQUENCE_LEN..).unwrap_or_default().as_chunks::<LOG_LEN>().0 {
        let mut log = log.as_slice();
        let (number, len) = (log.get_u64_le(), log.get_u64_le());
        if log.get_u32_le() == checksum(number, len) && len > manifest::intact_len(&read(&log_name(number))?) as u64 {
            last = last.max(Some(number));
        }
    }
    Ok(last)
}

fn log_name(number: u64) -> String {
    format!("{number:06}.log")
}

/// The present length of a log; 0 if it is missing.
fn log_len(directory: &Path, number: u64) -> io::Result<u64> {
    match fs::metadata(directory.join(log_name(number))) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        metadata => Ok(metadata?.len()),
    }
}

fn checksum(number: u64, len: u64) -> u32 {
    crc32c::crc32c([number, len].map(u64::to_le_bytes).as_flattened())
}
