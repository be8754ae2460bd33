//! Reclaims disk space that RocksDB would not free by itself.
//!
//! RocksDB's compactions are driven by write volume. Draining a queue writes very little: only small tombstones, which
//! stay in the memtable. So every [`PERIOD`], a background thread:
//!
//! - flushes tombstones, if there is enough data on disk for them to matter;
//! - compacts the ranges that range tombstones cover;
//! - garbage-collects the blob files, if they are mostly garbage;
//! - compacts the replicas' column family, where old snapshots accumulate, if its size has doubled.
//!
//! The cost of each step is proportional to the data written or removed since it last ran. The store stays within about
//! twice the size of its live data, plus a constant. A slow sweep is followed by a longer pause.
//!
//! While little is written, as during a disk alarm, sweeps come every [`QUIET_PERIOD`] and the constant is small.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rocksdb::{BottommostLevelCompaction, ColumnFamily, CompactOptions, DB};

use super::{Error, entries, number, replicas};

const PERIOD: Duration = Duration::from_secs(10);
const QUIET_PERIOD: Duration = Duration::from_secs(2);
/// After a sweep of upkeep, the thread pauses for at least this many times the sweep's duration.
const PAUSE_FACTOR: u32 = 10;
const MIB: u64 = 1 << 20;
/// In a busy store, fewer bytes than this are not worth reclaiming: RocksDB's own flushes soon do that.
const RECLAIM_BYTES_MIN: u64 = 64 * MIB;
/// The same for a quiet store, which is one that took fewer bytes than this in the last [`QUIET_PERIOD`].
const QUIET_BYTES: u64 = 4 * MIB;
const REPLICAS_SLACK: u64 = 32 * MIB;
/// If more ranges than this await compaction, they are replaced with one range that covers all entries.
const RANGES_MAX: usize = 64;

/// The handle of the upkeep thread.
pub(super) struct Upkeep {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    db: Arc<DB>,
    /// Entries were removed one by one since the last flush.
    removed: AtomicBool,
    /// The bytes written since the thread last woke up.
    written: AtomicU64,
    /// Size of the replicas' family after its last compaction.
    replicas_size: AtomicU64,
    tasks: Mutex<Tasks>,
    wake: Condvar,
}

#[derive(Default)]
struct Tasks {
    stop: bool,
    ranges: Vec<Range<Vec<u8>>>,
}

impl Upkeep {
    pub(super) fn new(db: Arc<DB>) -> Self {
        let replicas_size = AtomicU64::new(number(&db, replicas(&db), "rocksdb.total-sst-files-size"));
        let shared = Shared {
            removed: AtomicBool::new(true),
            written: AtomicU64::new(0),
            replicas_size,
            tasks: Mutex::default(),
            wake: Condvar::new(),
            db,
        };
        if shared.holds_range_tombstones() {
            // The last process exited before it compacted its range tombstones. Their ranges are not recorded, so
            // compact everything.
            shared.lock().ranges.push(everything());
        }
        Self { shared: Arc::new(shared), thread: None }
    }

    pub(super) fn start(&mut self) -> Result<(), Error> {
        let shared = self.shared.clone();
        let thread = std::thread::Builder::new()
            .name("log-upkeep".into())
            .spawn(move || run(&shared))
            .map_err(|error| Error::Io(format!("no thread for the log's upkeep: {error}")))?;
        self.thread = Some(thread);
        Ok(())
    }

    /// Records a write of `bytes`.
    pub(super) fn wrote(&self, bytes: usize) {
        self.shared.written.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Records that entries were removed with single deletes.
    pub(super) fn removed(&self) {
        // A plain load first: this is called for every removal, and the flag is almost always set.
        if !self.shared.removed.load(Ordering::Relaxed) {
            self.shared.removed.store(true, Ordering::Relaxed);
        }
    }

    /// Records that entries were removed with a range tombstone.
    pub(super) fn removed_all(&self, bounds: Range<Vec<u8>>) {
        let mut tasks = self.shared.lock();
        tasks.ranges.push(bounds);
        if tasks.ranges.len() > RANGES_MAX {
            tasks.ranges = vec![everything()];
        }
    }

    /// Runs one sweep immediately.
    #[cfg(test)]
    pub(super) fn sweep(&self) -> Result<(), rocksdb::Error> {
        self.shared.sweep(QUIET_BYTES)
    }
}

impl Drop for Upkeep {
    fn drop(&mut self) {
        self.shared.lock().stop = true;
        self.shared.wake.notify_one();
        if let Some(thread) = self.thread.take() {
            // Cancel running compactions, or the join would wait for them. This loses no data.
            self.shared.db.cancel_all_background_work(true);
            if thread.join().is_err() {
                tracing::error!("the log's upkeep panicked");
            }
        }
    }
}

fn run(shared: &Shared) {
    let (mut last_sweep, mut pause) = (Instant::now(), Duration::ZERO);
    loop {
        let waited = shared.wake.wait_timeout_while(shared.lock(), QUIET_PERIOD, |tasks| !tasks.stop);
        if waited.unwrap_or_else(PoisonError::into_inner).0.stop {
            return;
        }
        let is_quiet = shared.written.swap(0, Ordering::Relaxed) < QUIET_BYTES;
        if !is_quiet && last_sweep.elapsed() < pause.max(PERIOD) {
            continue;
        }
        let start = Instant::now();
        if let Err(error) = shared.sweep(if is_quiet { QUIET_BYTES } else { RECLAIM_BYTES_MIN }) {
            // Not fatal: it only means that space is not reclaimed. A broken disk fails the next write, which is fatal.
            tracing::warn!(%error, "the log's upkeep failed");
        }
        (last_sweep, pause) = (Instant::now(), start.elapsed() * PAUSE_FACTOR);
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Tasks> {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reclaims space, where at least `bytes_min` bytes may come back.
    fn sweep(&self, bytes_min: u64) -> Result<(), rocksdb::Error> {
        self.flush_removals(bytes_min)?;
        self.compact_ranges()?;
        self.collect_blob_garbage(bytes_min)?;
        self.compact_replicas();
        super::manifest::record(self.db.path());
        Ok(())
    }

    fn flush_removals(&self, bytes_min: u64) -> Result<(), rocksdb::Error> {
        let family = entries(&self.db);
        let mut stored =
            self.number(family, "rocksdb.total-sst-files-size") + self.number(family, "rocksdb.total-blob-file-size");
        if bytes_min == QUIET_BYTES {
            // Unflushed entries are on the disk too, in the write-ahead log.
            stored += self.number(family, "rocksdb.cur-size-all-mem-tables");
        }
        if stored >= bytes_min && self.removed.swap(false, Ordering::Relaxed) {
            self.flush()?;
        }
        Ok(())
    }

    /// Flushes both families, because a file of the write-ahead log is only deleted when neither needs it.
    fn flush(&self) -> Result<(), rocksdb::Error> {
        self.db.flush_cf(entries(&self.db))?;
        self.db.flush_cf(replicas(&self.db))
    }

    fn compact_ranges(&self) -> Result<(), rocksdb::Error> {
        let ranges = std::mem::take(&mut self.lock().ranges);
        if ranges.is_empty() {
            return Ok(());
        }
        let family = entries(&self.db);
        self.flush()?;
        for range in ranges {
            self.db.compact_range_cf_opt(family, Some(range.start), Some(range.end), &non_exclusive_compaction());
        }
        Ok(())
    }

    fn collect_blob_garbage(&self, bytes_min: u64) -> Result<(), rocksdb::Error> {
        let family = entries(&self.db);
        let garbage = self.number(family, "rocksdb.live-blob-file-garbage-size");
        let size = self.number(family, "rocksdb.live-blob-file-size");
        if garbage < bytes_min.max(size / 2) {
            return Ok(());
        }
        self.db.set_options_cf(family, &[("enable_blob_garbage_collection", "true")])?;
        let mut options = non_exclusive_compaction();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        self.db.compact_range_cf_opt(family, None::<&[u8]>, None::<&[u8]>, &options);
        self.db.set_options_cf(family, &[("enable_blob_garbage_collection", "false")])
    }

    fn compact_replicas(&self) {
        let family = replicas(&self.db);
        let size = || self.number(family, "rocksdb.total-sst-files-size");
        let before = self.replicas_size.load(Ordering::Relaxed);
        if size() < 2 * before + REPLICAS_SLACK {
            return;
        }
        self.db.compact_range_cf_opt(family, None::<&[u8]>, None::<&[u8]>, &non_exclusive_compaction());
        self.replicas_size.store(size(), Ordering::Relaxed);
    }

    fn holds_range_tombstones(&self) -> bool {
        let properties = self.db.property_value_cf(entries(&self.db), "rocksdb.aggregated-table-properties");
        let Ok(Some(properties)) = properties else { return true };
        let count = properties.split(';').find_map(|property| property.trim().strip_prefix("# range deletions="));
        count.is_none_or(|count| count.trim() != "0")
    }

    fn number(&self, family: &ColumnFamily, property: &str) -> u64 {
        number(&self.db, family, property)
    }
}

/// A key range that covers all entries and their bodies.
fn everything() -> Range<Vec<u8>> {
    vec![]..super::keys::holders().end
}

/// Options for a manual compaction that does not block automatic ones.
fn non_exclusive_compaction() -> CompactOptions {
    let mut options = CompactOptions::default();
    options.set_exclusive_manual_compaction(false);
    options
}

#[cfg(test)]
mod tests;
