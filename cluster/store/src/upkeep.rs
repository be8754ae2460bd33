//! *Upkeep* reclaims disk space in steps, each of which needs room for one file or one of RocksDB's
//! compactions.
//!
//! A background thread deletes a blob file as soon as it has no records left, and
//! [collects](collect) the garbage in the others. RocksDB's compactions are driven by write volume,
//! and draining a queue writes very little: only small tombstones, which stay in the memtable. So
//! every [`BUSY_SWEEP_INTERVAL`], the thread also makes a *sweep*, in which it:
//!
//! - flushes tombstones, if there is enough data on disk for them to matter;
//! - compacts the ranges that range tombstones cover;
//! - compacts the replicas' column family, where old snapshots accumulate, if its size has doubled.
//!
//! The cost of each step is proportional to the data written or removed since it last ran. A slow
//! sweep is followed by a longer pause. While little is written, as during a disk alarm, the store
//! is *quiet*, and sweeps come every [`ACTIVITY_PERIOD`]. Otherwise it is *busy*.
//!
//! Garbage must not raise the disk alarm. A node that catches up with many queues makes garbage
//! quickly: it removes their old entries queue by queue, from files that all of them share. So near
//! the alarm, each removal wakes the thread, and Raft groups that write much wait while it
//! collects: see [`DiskPressure`].

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use rocksdb::{ColumnFamily, CompactOptions, DB};
use warren_cluster::group::DiskSpace;

use self::collect::{DiskPressure, GarbageCollector, StepOutcome};
use super::batch::WrittenTombstones;
use super::disk::Storage;
use super::{Error, entries_family, int_property, keys, manifest, replicas_family};

mod collect;

/// How often a busy store flushes and compacts to reclaim space in RocksDB, and so about the
/// longest that removed entries keep their space.
pub const BUSY_SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// The interval over which the store's write activity is measured. A store with few writes also
/// reclaims space in RocksDB this often.
const ACTIVITY_PERIOD: Duration = Duration::from_secs(2);
/// After flushing and compacting, the thread waits at least this many times as long as that took
/// before it does so again in a busy store.
const PAUSE_TO_SWEEP_TIME_RATIO: u32 = 10;
/// Blob files without live records are deleted at most this often, because that takes a sync.
const FILE_DELETION_INTERVAL_MIN: Duration = Duration::from_millis(100);
const MIB: u64 = 1 << 20;
/// A store counts as quiet (nearly idle) if fewer bytes than this were written in the last
/// [`ACTIVITY_PERIOD`].
const BUSY_BYTES_PER_PERIOD_MIN: u64 = 4 * MIB;
/// In a busy store with fewer bytes of entries than this, tombstones are not worth a flush:
/// RocksDB's own flushes soon reclaim the space.
const BUSY_RECLAIM_BYTES_MIN: u64 = 64 * MIB;
/// In a nearly idle store with fewer bytes of entries than this, tombstones are not worth a flush.
const QUIET_RECLAIM_BYTES_MIN: u64 = BUSY_BYTES_PER_PERIOD_MIN;
/// With less free space than this above the disk alarm's limit, a busy store can reach the limit
/// within one [`ACTIVITY_PERIOD`]: the log writes up to about 500 MB/s.
const NEAR_ALARM_MARGIN_BYTES: u64 = 1_024 * MIB;
/// The replicas' column family is compacted when it has grown to twice its size after the last
/// compaction, plus this many bytes.
const REPLICAS_COMPACTION_SLACK_BYTES: u64 = 32 * MIB;
/// If more ranges than this await compaction, they are replaced with one range that covers all
/// entries.
const RANGES_TO_COMPACT_MAX: usize = 64;

/// The handle of the background thread that reclaims disk space. Dropping it stops the thread.
pub(super) struct Upkeep {
    shared: Arc<SharedState>,
    thread: Option<JoinHandle<()>>,
}

/// The state that the thread which reclaims disk space shares with the store's writer.
struct SharedState {
    storage: Arc<Storage>,
    /// The node's measurements of its free disk space. Without them, the disk alarm is assumed to
    /// be far away.
    disk_space: OnceLock<Arc<DiskSpace>>,
    /// Whether garbage is being collected under [`DiskPressure::Urgent`], so that large writes
    /// should wait.
    is_collecting_urgently: AtomicBool,
    /// Whether single deletes have been written to RocksDB since this thread last flushed them.
    has_unflushed_deletes: AtomicBool,
    /// The bytes written in the present [`ACTIVITY_PERIOD`].
    bytes_written_in_period: AtomicU64,
    /// The size of the replicas' family after its last compaction.
    replicas_bytes_after_compaction: AtomicU64,
    pending_work: Mutex<PendingWork>,
    pending_work_changed: Condvar,
}

/// What the thread that reclaims disk space is asked to do.
#[derive(Default)]
struct PendingWork {
    should_stop: bool,
    /// Whether to collect garbage now: a blob file has no live record left, or entries were removed
    /// while the disk alarm is near.
    has_garbage: bool,
    /// The key ranges that range tombstones cover, and that await a compaction.
    ranges_to_compact: Vec<Range<Vec<u8>>>,
}

/// Whether clients keep the store busy. Space is reclaimed more thoroughly in a quiet (nearly idle)
/// store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StoreActivity {
    Quiet,
    Busy,
}

/// The state of the loop of the thread that reclaims disk space.
struct UpkeepWorker<'a> {
    shared: &'a SharedState,
    collector: GarbageCollector,
    /// Whether the store was busy in the last [`ACTIVITY_PERIOD`]. Both written bytes and bytes
    /// removed from the blob files count.
    activity: StoreActivity,
    /// When the present [`ACTIVITY_PERIOD`] ends.
    activity_period_ends_at: Instant,
    /// When RocksDB is next flushed and compacted if the store stays busy.
    next_busy_sweep_at: Instant,
    /// The size of the live records in blob files when the present period began.
    live_bytes_at_period_start: u64,
}

impl Upkeep {
    /// Creates the handle of the thread that reclaims space on `disk`. Nothing is done before
    /// [`Upkeep::start`].
    pub(super) fn new(storage: Arc<Storage>) -> Self {
        let replicas_bytes = total_sst_bytes(&storage.db, replicas_family(&storage.db));
        let shared = SharedState {
            storage,
            disk_space: OnceLock::new(),
            is_collecting_urgently: AtomicBool::new(false),
            // The previous process may have left unflushed deletes.
            has_unflushed_deletes: AtomicBool::new(true),
            bytes_written_in_period: AtomicU64::new(0),
            replicas_bytes_after_compaction: AtomicU64::new(replicas_bytes),
            pending_work: Mutex::default(),
            pending_work_changed: Condvar::new(),
        };
        Self {
            shared: Arc::new(shared),
            thread: None,
        }
    }

    /// Starts the thread.
    pub(super) fn start(&mut self) -> Result<(), Error> {
        assert!(
            self.thread.is_none(),
            "only one thread collects a store's garbage"
        );
        if self.shared.may_hold_range_tombstones() {
            // The last process exited before it compacted its range tombstones. Their ranges are
            // not recorded, so compact everything.
            self.shared
                .pending_work
                .lock()
                .ranges_to_compact
                .push(entries_family_key_range());
        }

        let shared = self.shared.clone();
        let thread = std::thread::Builder::new()
            .name("log-upkeep".into())
            .spawn(move || UpkeepWorker::new(&shared).run())
            .map_err(|error| Error::Io(format!("no thread for the log's upkeep: {error}")))?;
        self.thread = Some(thread);
        Ok(())
    }

    /// Gives the thread the node's measurements of free disk space, so that it collects garbage
    /// sooner near the disk alarm. Only the first call counts.
    pub(super) fn set_disk_space_monitor(&self, disk_space: Arc<DiskSpace>) {
        self.shared.disk_space.get_or_init(|| disk_space);
    }

    /// Whether large writes should wait, because they would raise the disk alarm before the garbage
    /// is freed.
    pub(super) fn is_behind(&self) -> bool {
        self.shared.is_collecting_urgently.load(Ordering::Relaxed)
    }

    /// Records a completed write of about `bytes`, and wakes the thread if that has left garbage
    /// which should not wait.
    pub(super) fn note_write(&self, bytes: usize, tombstones: WrittenTombstones) {
        let shared = &self.shared;
        shared
            .bytes_written_in_period
            .fetch_add(bytes as u64, Ordering::Relaxed);
        if tombstones.has_single_deletes {
            shared.has_unflushed_deletes.store(true, Ordering::Relaxed);
        }

        let has_deletable_file = shared.storage.blob_index().has_deletable_file();
        let has_removed_near_alarm = tombstones.has_single_deletes
            && shared.free_bytes_above_alarm() < NEAR_ALARM_MARGIN_BYTES;
        let has_garbage = has_deletable_file || has_removed_near_alarm;

        let mut tasks = shared.pending_work.lock();
        tasks.ranges_to_compact.extend(tombstones.deleted_ranges);
        if tasks.ranges_to_compact.len() > RANGES_TO_COMPACT_MAX {
            tasks.ranges_to_compact = vec![entries_family_key_range()];
        }
        if has_garbage && !tasks.has_garbage {
            tasks.has_garbage = true;
            shared.pending_work_changed.notify_one();
        }
    }

    /// Reclaims at once all the space, in the blob files and in RocksDB, that the thread would in
    /// an idle store.
    #[cfg(test)]
    pub(super) fn reclaim_all_space(&self) -> Result<(), Error> {
        self.collect_all_garbage()?;
        self.shared
            .sweep_rocksdb(StoreActivity::Quiet)
            .map_err(|error| Error::Io(error.to_string()))
    }

    /// Collects at once all the garbage in the blob files that the thread would in a quiet store.
    #[cfg(test)]
    pub(super) fn collect_all_garbage(&self) -> Result<(), Error> {
        let mut collector = GarbageCollector::default();
        loop {
            let outcome = collector.collect_step(
                &self.shared.storage,
                StoreActivity::Quiet,
                DiskPressure::None,
            )?;
            if outcome == StepOutcome::NothingToCopy {
                return Ok(());
            }
        }
    }
}

impl Drop for Upkeep {
    fn drop(&mut self) {
        self.shared.pending_work.lock().should_stop = true;
        self.shared.pending_work_changed.notify_one();
        if let Some(thread) = self.thread.take() {
            // Cancel running compactions, or the join would wait for them. This loses no data.
            self.shared.storage.db.cancel_all_background_work(true);
            if thread.join().is_err() {
                tracing::error!("the log's upkeep panicked");
            }
        }
    }
}

impl StoreActivity {
    /// The activity of a store in which `bytes` have changed in one [`ACTIVITY_PERIOD`].
    fn from_changed_bytes(bytes: u64) -> Self {
        if bytes < BUSY_BYTES_PER_PERIOD_MIN {
            Self::Quiet
        } else {
            Self::Busy
        }
    }
}

impl<'a> UpkeepWorker<'a> {
    fn new(shared: &'a SharedState) -> Self {
        Self {
            shared,
            collector: GarbageCollector::default(),
            activity: StoreActivity::Busy,
            activity_period_ends_at: Instant::now() + ACTIVITY_PERIOD,
            next_busy_sweep_at: Instant::now() + BUSY_SWEEP_INTERVAL,
            live_bytes_at_period_start: 0,
        }
    }

    /// The thread's loop: reclaims space in RocksDB and in the blob files until the store is
    /// closed.
    fn run(mut self) {
        let mut pause_before_next_copy = None;
        loop {
            if let Some(pause) = pause_before_next_copy {
                self.shared.sleep_unless_stopped(pause);
            } else {
                self.shared.sleep_unless_stopped(FILE_DELETION_INTERVAL_MIN);
                self.shared.wait_for_garbage(self.activity_period_ends_at);
            }
            if self.shared.pending_work.lock().should_stop {
                return;
            }

            let now = Instant::now();
            if now >= self.activity_period_ends_at {
                self.end_activity_period(now);
            }
            pause_before_next_copy = self.collect_garbage();
        }
    }

    /// Measures the write activity of the period that has ended, and flushes and compacts RocksDB
    /// if that is due.
    fn end_activity_period(&mut self, now: Instant) {
        let written_bytes = self
            .shared
            .bytes_written_in_period
            .swap(0, Ordering::Relaxed);
        let live_bytes = collect::total_live_bytes(&self.shared.storage);
        let drained_bytes = self.live_bytes_at_period_start.saturating_sub(live_bytes);
        self.live_bytes_at_period_start = live_bytes;
        // A backlog that is being drained frees whole files soon, so it is not worth copying.
        self.activity = StoreActivity::from_changed_bytes(written_bytes + drained_bytes);

        let write_activity = StoreActivity::from_changed_bytes(written_bytes);
        if write_activity == StoreActivity::Quiet || now >= self.next_busy_sweep_at {
            if let Err(error) = self.shared.sweep_rocksdb(write_activity) {
                // Not fatal: it only means that space is not reclaimed. A broken disk fails the
                // next write.
                tracing::warn!(%error, "the log's upkeep failed");
            }
            self.next_busy_sweep_at =
                Instant::now() + BUSY_SWEEP_INTERVAL.max(now.elapsed() * PAUSE_TO_SWEEP_TIME_RATIO);
        }
        self.activity_period_ends_at = Instant::now() + ACTIVITY_PERIOD;
    }

    /// Makes one step of garbage collection in the blob files. Returns the pause before the next
    /// step, or `None` if there is nothing more to copy.
    fn collect_garbage(&mut self) -> Option<Duration> {
        let disk = &self.shared.storage;
        let started = Instant::now();
        let pressure = DiskPressure::measure(disk, self.shared.free_bytes_above_alarm());
        let outcome = self.collector.collect_step(disk, self.activity, pressure);

        // An error here is that of a failed write, which the writer reports.
        let may_have_more = outcome == Ok(StepOutcome::CopyAttempted);
        let is_behind = may_have_more && pressure == DiskPressure::Urgent;
        self.shared
            .is_collecting_urgently
            .store(is_behind, Ordering::Relaxed);

        if !may_have_more {
            None
        } else if self.activity == StoreActivity::Quiet || is_behind {
            Some(Duration::ZERO)
        } else {
            // Beside clients that keep the store busy, collection takes at most half of the disk's
            // time.
            Some(started.elapsed())
        }
    }
}

impl SharedState {
    /// The free space above the limit of the disk alarm; `u64::MAX` if it is not measured.
    fn free_bytes_above_alarm(&self) -> u64 {
        self.disk_space
            .get()
            .map_or(u64::MAX, |disk_space| disk_space.bytes_until_alarm())
    }

    /// Waits for `duration`, or until the thread is to stop.
    fn sleep_unless_stopped(&self, duration: Duration) {
        let mut tasks = self.pending_work.lock();
        self.pending_work_changed
            .wait_while_for(&mut tasks, |tasks| !tasks.should_stop, duration);
    }

    /// Waits until `deadline`, until a write reports garbage, or until the thread is to stop.
    fn wait_for_garbage(&self, deadline: Instant) {
        let is_idle = |tasks: &mut PendingWork| !tasks.should_stop && !tasks.has_garbage;
        let mut tasks = self.pending_work.lock();
        self.pending_work_changed
            .wait_while_until(&mut tasks, is_idle, deadline);
        tasks.has_garbage = false;
    }

    /// Reclaims the space of removed records in RocksDB, by flushes and compactions. Also records
    /// the manifest's length, so that a start can detect a truncated manifest.
    fn sweep_rocksdb(&self, activity: StoreActivity) -> Result<(), rocksdb::Error> {
        self.flush_single_deletes(activity)?;
        self.compact_deleted_ranges()?;
        self.compact_replicas_if_grown();
        manifest::record_synced_len(self.storage.db.path());
        Ok(())
    }

    /// Flushes the memtables if they have single deletes, and the entries take enough disk space
    /// for a flush to be worthwhile.
    fn flush_single_deletes(&self, activity: StoreActivity) -> Result<(), rocksdb::Error> {
        let db = &self.storage.db;
        let family = entries_family(db);
        let table_bytes = total_sst_bytes(db, family);
        let is_worth_flushing = match activity {
            StoreActivity::Busy => table_bytes >= BUSY_RECLAIM_BYTES_MIN,
            StoreActivity::Quiet => {
                // Unflushed entries are on the disk too, in the write-ahead log.
                let memtable_bytes = int_property(db, family, "rocksdb.cur-size-all-mem-tables");
                table_bytes + memtable_bytes >= QUIET_RECLAIM_BYTES_MIN
            }
        };
        if !is_worth_flushing {
            return Ok(());
        }

        let had_deletes = self.has_unflushed_deletes.swap(false, Ordering::Relaxed);
        if had_deletes {
            self.flush_both_families()?;
        }
        Ok(())
    }

    /// Flushes both families, because a file of the write-ahead log is only deleted when neither
    /// needs it.
    fn flush_both_families(&self) -> Result<(), rocksdb::Error> {
        self.storage.db.flush_cf(entries_family(&self.storage.db))?;
        self.storage.db.flush_cf(replicas_family(&self.storage.db))
    }

    /// Compacts the key ranges that range tombstones cover, which removes those tombstones too.
    fn compact_deleted_ranges(&self) -> Result<(), rocksdb::Error> {
        let ranges = std::mem::take(&mut self.pending_work.lock().ranges_to_compact);
        if ranges.is_empty() {
            return Ok(());
        }

        let family = entries_family(&self.storage.db);
        self.flush_both_families()?;
        for range in ranges {
            self.storage.db.compact_range_cf_opt(
                family,
                Some(range.start),
                Some(range.end),
                &non_exclusive_compaction(),
            );
        }
        Ok(())
    }

    /// Compacts the replicas' family, where old snapshots accumulate, once its size has doubled.
    fn compact_replicas_if_grown(&self) {
        let db = &self.storage.db;
        let family = replicas_family(db);
        let compacted_bytes = self.replicas_bytes_after_compaction.load(Ordering::Relaxed);
        if total_sst_bytes(db, family) < 2 * compacted_bytes + REPLICAS_COMPACTION_SLACK_BYTES {
            return;
        }

        db.compact_range_cf_opt(
            family,
            None::<&[u8]>,
            None::<&[u8]>,
            &non_exclusive_compaction(),
        );
        self.replicas_bytes_after_compaction
            .store(total_sst_bytes(db, family), Ordering::Relaxed);
    }

    /// Whether the tables of the entries' column family have a range tombstone. Also true if
    /// RocksDB does not report their number.
    fn may_hold_range_tombstones(&self) -> bool {
        let properties = self.storage.db.property_value_cf(
            entries_family(&self.storage.db),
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
}

/// The size of a column family's tables on the disk.
fn total_sst_bytes(db: &DB, family: &ColumnFamily) -> u64 {
    int_property(db, family, "rocksdb.total-sst-files-size")
}

/// A key range that covers all keys of the entries' family.
fn entries_family_key_range() -> Range<Vec<u8>> {
    Vec::new()..keys::all_holder_keys().end
}

/// Options for a manual compaction that does not block automatic ones.
fn non_exclusive_compaction() -> CompactOptions {
    let mut options = CompactOptions::default();
    options.set_exclusive_manual_compaction(false);
    options
}

#[cfg(test)]
mod tests;
