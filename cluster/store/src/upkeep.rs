//! Reclaims disk space in steps, each of which needs room for one file or one of RocksDB's
//! compactions.
//!
//! A background thread deletes a blob file as soon as it has no records left, and
//! [collects](collect) the garbage in the others. RocksDB's compactions are driven by write volume,
//! and draining a queue writes very little: only small tombstones, which stay in the memtable. So
//! every [`PERIOD`], the thread also:
//!
//! - flushes tombstones, if there is enough data on disk for them to matter;
//! - compacts the ranges that range tombstones cover;
//! - compacts the replicas' column family, where old snapshots accumulate, if its size has doubled.
//!
//! The cost of each step is proportional to the data written or removed since it last ran. A slow
//! sweep is followed by a longer pause. While little is written, as during a disk alarm, sweeps
//! come every [`QUIET_PERIOD`].
//!
//! Garbage must not raise the disk alarm. A node that catches up with many queues makes it quickly:
//! it removes their old entries queue by queue, from files that all of them share. So near the
//! alarm, each removal wakes the thread, and busy groups wait while it collects: see [`Pressure`].

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rocksdb::{ColumnFamily, CompactOptions};
use warren_cluster::group::DiskSpace;

use self::collect::{Collector, Pressure};
use super::batch::Removals;
use super::disk::Disk;
use super::{Error, entries, lock, number, replicas};

mod collect;

/// The time between two sweeps of a busy store, and so about the longest that removed entries keep
/// their space.
pub const PERIOD: Duration = Duration::from_secs(10);
const QUIET_PERIOD: Duration = Duration::from_secs(2);
/// After a sweep of upkeep, the thread pauses for at least this many times the sweep's duration.
const PAUSE_FACTOR: u32 = 10;
/// Empty files are deleted at most this often, because that takes a sync.
const DELETION_PERIOD: Duration = Duration::from_millis(100);
const MIB: u64 = 1 << 20;
/// In a busy store, fewer bytes than this are not worth reclaiming: RocksDB's own flushes soon do
/// that.
const RECLAIM_BYTES_MIN: u64 = 64 * MIB;
/// The same for a quiet store, which is one that took fewer bytes than this in the last
/// [`QUIET_PERIOD`].
const QUIET_BYTES: u64 = 4 * MIB;
/// With less than this left above the disk alarm's limit, a busy store can reach the limit within
/// one [`QUIET_PERIOD`]: the log takes about 500 MB/s.
const NEAR_ALARM_BYTES: u64 = 1_024 * MIB;
const REPLICAS_SLACK: u64 = 32 * MIB;
/// If more ranges than this await compaction, they are replaced with one range that covers all
/// entries.
const RANGES_MAX: usize = 64;

/// The handle of the upkeep thread.
pub(super) struct Upkeep {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    disk: Arc<Disk>,
    /// The node's measurements of its disk. Without them, the alarm is taken to be far.
    disk_space: OnceLock<Arc<DiskSpace>>,
    /// Garbage is being collected under [`Pressure::Urgent`].
    is_behind: AtomicBool,
    /// Entries were removed one by one since the last flush.
    removed: AtomicBool,
    /// The bytes written in the present [`QUIET_PERIOD`].
    written: AtomicU64,
    /// Size of the replicas' family after its last compaction.
    replicas_size: AtomicU64,
    tasks: Mutex<Tasks>,
    wake: Condvar,
}

#[derive(Default)]
struct Tasks {
    stop: bool,
    /// A blob file is empty, or entries were removed near the disk alarm.
    has_garbage: bool,
    ranges: Vec<Range<Vec<u8>>>,
}

impl Upkeep {
    pub(super) fn new(disk: Arc<Disk>) -> Self {
        let shared = Shared {
            disk_space: OnceLock::new(),
            is_behind: AtomicBool::new(false),
            removed: AtomicBool::new(true),
            written: AtomicU64::new(0),
            replicas_size: AtomicU64::new(number(
                &disk.db,
                replicas(&disk.db),
                "rocksdb.total-sst-files-size",
            )),
            tasks: Mutex::default(),
            wake: Condvar::new(),
            disk,
        };
        Self {
            shared: Arc::new(shared),
            thread: None,
        }
    }

    pub(super) fn start(&mut self) -> Result<(), Error> {
        if self.shared.holds_range_tombstones() {
            // The last process exited before it compacted its range tombstones. Their ranges are
            // not recorded, so compact everything.
            lock(&self.shared.tasks).ranges.push(everything());
        }
        let shared = self.shared.clone();
        let thread = std::thread::Builder::new()
            .name("log-upkeep".into())
            .spawn(move || run(&shared))
            .map_err(|error| Error::Io(format!("no thread for the log's upkeep: {error}")))?;
        self.thread = Some(thread);
        Ok(())
    }

    /// Has the thread follow the node's measurements of its disk. Only the first call counts.
    pub(super) fn watch(&self, disk_space: Arc<DiskSpace>) {
        self.shared.disk_space.get_or_init(|| disk_space);
    }

    /// Whether large writes should wait, because they would raise the disk alarm before the garbage
    /// is freed.
    pub(super) fn is_behind(&self) -> bool {
        self.shared.is_behind.load(Ordering::Relaxed)
    }

    /// Records a write of about `bytes`, after it was made.
    pub(super) fn wrote(&self, bytes: usize, removals: Removals) {
        self.shared
            .written
            .fetch_add(bytes as u64, Ordering::Relaxed);
        self.shared
            .removed
            .fetch_or(removals.has_single_deletes, Ordering::Relaxed);
        let has_empty_file = self.shared.disk.places().has_empty_file;
        let has_garbage = has_empty_file
            || (removals.has_single_deletes && self.shared.above_alarm_bytes() < NEAR_ALARM_BYTES);
        let mut tasks = lock(&self.shared.tasks);
        tasks.ranges.extend(removals.ranges);
        if tasks.ranges.len() > RANGES_MAX {
            tasks.ranges = vec![everything()];
        }
        if has_garbage && !std::mem::replace(&mut tasks.has_garbage, true) {
            self.shared.wake.notify_one();
        }
    }

    /// Does at once all that the thread would do in a quiet store.
    #[cfg(test)]
    pub(super) fn sweep(&self) -> Result<(), Error> {
        self.collect()?;
        self.shared
            .sweep(QUIET_BYTES)
            .map_err(|error| Error::Io(error.to_string()))
    }

    /// The same for the blob files alone.
    #[cfg(test)]
    pub(super) fn collect(&self) -> Result<(), Error> {
        let mut collector = Collector::default();
        while collector.step(&self.shared.disk, true, Pressure::None)? {}
        Ok(())
    }
}

impl Drop for Upkeep {
    fn drop(&mut self) {
        lock(&self.shared.tasks).stop = true;
        self.shared.wake.notify_one();
        if let Some(thread) = self.thread.take() {
            // Cancel running compactions, or the join would wait for them. This loses no data.
            self.shared.disk.db.cancel_all_background_work(true);
            if thread.join().is_err() {
                tracing::error!("the log's upkeep panicked");
            }
        }
    }
}

fn run(shared: &Shared) {
    let mut collector = Collector::default();
    let mut is_quiet = false;
    let mut rest = None;
    let mut period_end = Instant::now() + QUIET_PERIOD;
    let mut next_sweep = Instant::now() + PERIOD;
    let mut live = 0_u64;
    let until = |time: Instant| time.saturating_duration_since(Instant::now());
    while shared.wait(rest.unwrap_or(DELETION_PERIOD), false)
        && (rest.is_some() || shared.wait(until(period_end), true))
    {
        let start = Instant::now();
        if start >= period_end {
            let written = shared.written.swap(0, Ordering::Relaxed);
            let live_before = std::mem::replace(&mut live, collect::live_bytes(&shared.disk));
            // A backlog that is being drained frees whole files soon.
            is_quiet = written + live_before.saturating_sub(live) < QUIET_BYTES;
            if written < QUIET_BYTES || start >= next_sweep {
                if let Err(error) = shared.sweep(if written < QUIET_BYTES {
                    QUIET_BYTES
                } else {
                    RECLAIM_BYTES_MIN
                }) {
                    // Not fatal: it only means that space is not reclaimed. A broken disk fails the
                    // next write.
                    tracing::warn!(%error, "the log's upkeep failed");
                }
                next_sweep = Instant::now() + PERIOD.max(start.elapsed() * PAUSE_FACTOR);
            }
            period_end = Instant::now() + QUIET_PERIOD;
        }
        let start = Instant::now();
        // An error here is that of a failed write, which the writer reports.
        let pressure = Pressure::of(&shared.disk, shared.above_alarm_bytes());
        let has_more = collector
            .step(&shared.disk, is_quiet, pressure)
            .unwrap_or(false);
        let is_behind = has_more && pressure == Pressure::Urgent;
        shared.is_behind.store(is_behind, Ordering::Relaxed);
        // Beside clients that keep the store busy, collection takes at most half of the disk's
        // time.
        rest = has_more.then(|| {
            if is_quiet || is_behind {
                Duration::ZERO
            } else {
                start.elapsed()
            }
        });
    }
}

impl Shared {
    fn above_alarm_bytes(&self) -> u64 {
        self.disk_space
            .get()
            .map_or(u64::MAX, |disk_space| disk_space.above_alarm_bytes())
    }

    /// Waits for `time`, or for new garbage if it `is_wakeful`. Returns false if the thread is to
    /// stop.
    fn wait(&self, time: Duration, is_wakeful: bool) -> bool {
        let waits = |tasks: &mut Tasks| {
            !(tasks.stop || is_wakeful && std::mem::take(&mut tasks.has_garbage))
        };
        !self
            .wake
            .wait_timeout_while(lock(&self.tasks), time, waits)
            .unwrap_or_else(PoisonError::into_inner)
            .0
            .stop
    }

    /// Reclaims RocksDB's space, where at least `bytes_min` bytes may come back.
    fn sweep(&self, bytes_min: u64) -> Result<(), rocksdb::Error> {
        self.flush_removals(bytes_min)?;
        self.compact_ranges()?;
        self.compact_replicas();
        super::manifest::record(self.disk.db.path());
        Ok(())
    }

    fn flush_removals(&self, bytes_min: u64) -> Result<(), rocksdb::Error> {
        let family = entries(&self.disk.db);
        let mut stored = self.number(family, "rocksdb.total-sst-files-size");
        if bytes_min == QUIET_BYTES {
            // Unflushed entries are on the disk too, in the write-ahead log.
            stored += self.number(family, "rocksdb.cur-size-all-mem-tables");
        }
        if stored >= bytes_min && self.removed.swap(false, Ordering::Relaxed) {
            self.flush()?;
        }
        Ok(())
    }

    /// Flushes both families, because a file of the write-ahead log is only deleted when neither
    /// needs it.
    fn flush(&self) -> Result<(), rocksdb::Error> {
        self.disk.db.flush_cf(entries(&self.disk.db))?;
        self.disk.db.flush_cf(replicas(&self.disk.db))
    }

    fn compact_ranges(&self) -> Result<(), rocksdb::Error> {
        let ranges = std::mem::take(&mut lock(&self.tasks).ranges);
        if ranges.is_empty() {
            return Ok(());
        }
        let family = entries(&self.disk.db);
        self.flush()?;
        for range in ranges {
            self.disk.db.compact_range_cf_opt(
                family,
                Some(range.start),
                Some(range.end),
                &non_exclusive_compaction(),
            );
        }
        Ok(())
    }

    fn compact_replicas(&self) {
        let family = replicas(&self.disk.db);
        let size = || self.number(family, "rocksdb.total-sst-files-size");
        let before = self.replicas_size.load(Ordering::Relaxed);
        if size() < 2 * before + REPLICAS_SLACK {
            return;
        }
        self.disk.db.compact_range_cf_opt(
            family,
            None::<&[u8]>,
            None::<&[u8]>,
            &non_exclusive_compaction(),
        );
        self.replicas_size.store(size(), Ordering::Relaxed);
    }

    fn holds_range_tombstones(&self) -> bool {
        let properties = self.disk.db.property_value_cf(
            entries(&self.disk.db),
            "rocksdb.aggregated-table-properties",
        );
        let Ok(Some(properties)) = properties else {
            return true;
        };
        let count = properties
            .split(';')
            .find_map(|property| property.trim().strip_prefix("# range deletions="));
        count.is_none_or(|count| count.trim() != "0")
    }

    fn number(&self, family: &ColumnFamily, property: &str) -> u64 {
        number(&self.disk.db, family, property)
    }
}

/// A key range that covers all entries.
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
