//! *Upkeep* reclaims disk space in steps, each of which needs room for one file or one of RocksDB's
//! compactions.
//!
//! A background thread deletes a blob file as soon as it has no records left, and
//! [collects](collect) the garbage in the others. RocksDB's compactions are driven by write volume,
//! and draining a queue writes very little: only small tombstones, which stay in the memtable. So
//! every [`PERIOD`], the thread also makes a *sweep*, in which it:
//!
//! - flushes tombstones, if there is enough data on disk for them to matter;
//! - compacts the ranges that range tombstones cover;
//! - compacts the replicas' column family, where old snapshots accumulate, if its size has doubled.
//!
//! The cost of each step is proportional to the data written or removed since it last ran. A slow
//! sweep is followed by a longer pause. While little is written, as during a disk alarm, the store
//! is *quiet*, and sweeps come every [`QUIET_PERIOD`]. Otherwise it is *busy*.
//!
//! Garbage must not raise the disk alarm. A node that catches up with many queues makes garbage
//! quickly: it removes their old entries queue by queue, from files that all of them share. So near
//! the alarm, each removal wakes the thread, and Raft groups that write much wait while it
//! collects: see [`Pressure`].

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use rocksdb::{ColumnFamily, CompactOptions, DB};
use warren_cluster::group::DiskSpace;

use self::collect::{Collector, Pressure, StepOutcome};
use super::batch::Removals;
use super::disk::Disk;
use super::{Error, entries_family, int_property, keys, manifest, replicas_family};

mod collect;

/// How often a busy store flushes and compacts to reclaim space in RocksDB, and so about the
/// longest that removed entries keep their space.
pub const PERIOD: Duration = Duration::from_secs(10);
/// The interval over which the store's write activity is measured. A store with few writes also
/// reclaims space in RocksDB this often.
const QUIET_PERIOD: Duration = Duration::from_secs(2);
/// After flushing and compacting, the thread waits at least this many times as long as that took
/// before it does so again in a busy store.
const PAUSE_FACTOR: u32 = 10;
/// Blob files without live records are deleted at most this often, because that takes a sync.
const DELETION_PERIOD: Duration = Duration::from_millis(100);
const MIB: u64 = 1 << 20;
/// A store counts as quiet (nearly idle) if fewer bytes than this were written in the last
/// [`QUIET_PERIOD`].
const QUIET_BYTES: u64 = 4 * MIB;
/// In a busy store with fewer bytes of entries than this, tombstones are not worth a flush:
/// RocksDB's own flushes soon reclaim the space.
const BUSY_RECLAIM_BYTES_MIN: u64 = 64 * MIB;
/// In a nearly idle store with fewer bytes of entries than this, tombstones are not worth a flush.
const QUIET_RECLAIM_BYTES_MIN: u64 = QUIET_BYTES;
/// With less free space than this above the disk alarm's limit, a busy store can reach the limit
/// within one [`QUIET_PERIOD`]: the log writes up to about 500 MB/s.
const NEAR_ALARM_BYTES: u64 = 1_024 * MIB;
/// The replicas' column family is compacted when it has grown to twice its size after the last
/// compaction, plus this many bytes.
const REPLICAS_SLACK_BYTES: u64 = 32 * MIB;
/// If more ranges than this await compaction, they are replaced with one range that covers all
/// entries.
const RANGES_MAX: usize = 64;

/// The handle of the background thread that reclaims disk space. Dropping it stops the thread.
pub(super) struct Upkeep {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

/// The state that the thread which reclaims disk space shares with the store's writer.
struct Shared {
    disk: Arc<Disk>,
    /// The node's measurements of its free disk space. Without them, the disk alarm is assumed to
    /// be far away.
    disk_space: OnceLock<Arc<DiskSpace>>,
    /// Whether garbage is being collected under [`Pressure::Urgent`], so that large writes should
    /// wait.
    is_behind: AtomicBool,
    /// Entries were removed one by one since the last flush.
    has_unflushed_deletes: AtomicBool,
    /// The bytes written in the present [`QUIET_PERIOD`].
    written_bytes: AtomicU64,
    /// The size of the replicas' family after its last compaction.
    compacted_replicas_bytes: AtomicU64,
    tasks: Mutex<Tasks>,
    tasks_changed: Condvar,
}

/// What the thread that reclaims disk space is asked to do.
#[derive(Default)]
struct Tasks {
    should_stop: bool,
    /// A blob file is empty, or entries were removed near the disk alarm.
    has_garbage: bool,
    /// The key ranges that range tombstones cover, and that await a compaction.
    ranges_to_compact: Vec<Range<Vec<u8>>>,
}

/// Whether clients keep the store busy. Space is reclaimed more thoroughly in a quiet (nearly idle)
/// store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Activity {
    Quiet,
    Busy,
}

/// The state of the loop of the thread that reclaims disk space.
struct Worker<'a> {
    shared: &'a Shared,
    collector: Collector,
    /// Whether the store was busy in the last [`QUIET_PERIOD`]. Both written bytes and bytes
    /// removed from the blob files count.
    activity: Activity,
    /// When the present [`QUIET_PERIOD`] ends.
    period_end: Instant,
    /// When RocksDB is next flushed and compacted if the store stays busy.
    next_busy_sweep: Instant,
    /// The size of the live records in blob files when the present period began.
    live_bytes: u64,
}

impl Upkeep {
    /// Creates the handle of the thread that reclaims space on `disk`. Nothing is done before
    /// [`Upkeep::start`].
    pub(super) fn new(disk: Arc<Disk>) -> Self {
        let replicas_bytes = table_bytes(&disk.db, replicas_family(&disk.db));
        let shared = Shared {
            disk,
            disk_space: OnceLock::new(),
            is_behind: AtomicBool::new(false),
            // The previous process may have left some.
            has_unflushed_deletes: AtomicBool::new(true),
            written_bytes: AtomicU64::new(0),
            compacted_replicas_bytes: AtomicU64::new(replicas_bytes),
            tasks: Mutex::default(),
            tasks_changed: Condvar::new(),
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
                .tasks
                .lock()
                .ranges_to_compact
                .push(whole_entries_family());
        }

        let shared = self.shared.clone();
        let thread = std::thread::Builder::new()
            .name("log-upkeep".into())
            .spawn(move || Worker::new(&shared).run())
            .map_err(|error| Error::Io(format!("no thread for the log's upkeep: {error}")))?;
        self.thread = Some(thread);
        Ok(())
    }

    /// Gives the thread the node's measurements of free disk space, so that it collects garbage
    /// sooner near the disk alarm. Only the first call counts.
    pub(super) fn watch(&self, disk_space: Arc<DiskSpace>) {
        self.shared.disk_space.get_or_init(|| disk_space);
    }

    /// Whether large writes should wait, because they would raise the disk alarm before the garbage
    /// is freed.
    pub(super) fn is_behind(&self) -> bool {
        self.shared.is_behind.load(Ordering::Relaxed)
    }

    /// Records a completed write of about `bytes`, and wakes the thread if that has left garbage
    /// which should not wait.
    pub(super) fn note_write(&self, bytes: usize, removals: Removals) {
        let shared = &self.shared;
        shared
            .written_bytes
            .fetch_add(bytes as u64, Ordering::Relaxed);
        if removals.has_single_deletes {
            shared.has_unflushed_deletes.store(true, Ordering::Relaxed);
        }

        let has_deletable_file = shared.disk.blob_index().has_deletable_file();
        let has_removed_near_alarm =
            removals.has_single_deletes && shared.above_alarm_bytes() < NEAR_ALARM_BYTES;
        let has_garbage = has_deletable_file || has_removed_near_alarm;

        let mut tasks = shared.tasks.lock();
        tasks.ranges_to_compact.extend(removals.ranges);
        if tasks.ranges_to_compact.len() > RANGES_MAX {
            tasks.ranges_to_compact = vec![whole_entries_family()];
        }
        if has_garbage && !tasks.has_garbage {
            tasks.has_garbage = true;
            shared.tasks_changed.notify_one();
        }
    }

    /// Reclaims at once all the space, in the blob files and in RocksDB, that the thread would in
    /// an idle store.
    #[cfg(test)]
    pub(super) fn sweep(&self) -> Result<(), Error> {
        self.collect()?;
        self.shared
            .sweep(Activity::Quiet)
            .map_err(|error| Error::Io(error.to_string()))
    }

    /// Collects at once all the garbage in the blob files that the thread would in a quiet store.
    #[cfg(test)]
    pub(super) fn collect(&self) -> Result<(), Error> {
        let mut collector = Collector::default();
        loop {
            let outcome = collector.step(&self.shared.disk, Activity::Quiet, Pressure::None)?;
            if outcome == StepOutcome::NothingToCopy {
                return Ok(());
            }
        }
    }
}

impl Drop for Upkeep {
    fn drop(&mut self) {
        self.shared.tasks.lock().should_stop = true;
        self.shared.tasks_changed.notify_one();
        if let Some(thread) = self.thread.take() {
            // Cancel running compactions, or the join would wait for them. This loses no data.
            self.shared.disk.db.cancel_all_background_work(true);
            if thread.join().is_err() {
                tracing::error!("the log's upkeep panicked");
            }
        }
    }
}

impl Activity {
    /// The activity of a store in which `bytes` have changed in one [`QUIET_PERIOD`].
    fn from_changed_bytes(bytes: u64) -> Self {
        if bytes < QUIET_BYTES {
            Self::Quiet
        } else {
            Self::Busy
        }
    }
}

impl<'a> Worker<'a> {
    fn new(shared: &'a Shared) -> Self {
        Self {
            shared,
            collector: Collector::default(),
            activity: Activity::Busy,
            period_end: Instant::now() + QUIET_PERIOD,
            next_busy_sweep: Instant::now() + PERIOD,
            live_bytes: 0,
        }
    }

    /// The thread's loop: reclaims space in RocksDB and in the blob files until the store is
    /// closed.
    fn run(mut self) {
        let mut pause_before_next_copy = None;
        loop {
            if let Some(pause) = pause_before_next_copy {
                self.shared.sleep(pause);
            } else {
                self.shared.sleep(DELETION_PERIOD);
                self.shared.wait_for_garbage(self.period_end);
            }
            if self.shared.tasks.lock().should_stop {
                return;
            }

            let now = Instant::now();
            if now >= self.period_end {
                self.end_period(now);
            }
            pause_before_next_copy = self.collect_garbage();
        }
    }

    /// Measures the write activity of the period that has ended, and flushes and compacts RocksDB
    /// if that is due.
    fn end_period(&mut self, now: Instant) {
        let written_bytes = self.shared.written_bytes.swap(0, Ordering::Relaxed);
        let live_bytes = collect::live_bytes(&self.shared.disk);
        let drained_bytes = self.live_bytes.saturating_sub(live_bytes);
        self.live_bytes = live_bytes;
        // A backlog that is being drained frees whole files soon, so it is not worth copying.
        self.activity = Activity::from_changed_bytes(written_bytes + drained_bytes);

        let write_activity = Activity::from_changed_bytes(written_bytes);
        if write_activity == Activity::Quiet || now >= self.next_busy_sweep {
            if let Err(error) = self.shared.sweep(write_activity) {
                // Not fatal: it only means that space is not reclaimed. A broken disk fails the
                // next write.
                tracing::warn!(%error, "the log's upkeep failed");
            }
            self.next_busy_sweep = Instant::now() + PERIOD.max(now.elapsed() * PAUSE_FACTOR);
        }
        self.period_end = Instant::now() + QUIET_PERIOD;
    }

    /// Makes one step of garbage collection in the blob files. Returns the pause before the next
    /// step, or `None` if there is nothing more to copy.
    fn collect_garbage(&mut self) -> Option<Duration> {
        let disk = &self.shared.disk;
        let started = Instant::now();
        let pressure = Pressure::measure(disk, self.shared.above_alarm_bytes());
        let outcome = self.collector.step(disk, self.activity, pressure);

        // An error here is that of a failed write, which the writer reports.
        let may_have_more = outcome == Ok(StepOutcome::CopyAttempted);
        let is_behind = may_have_more && pressure == Pressure::Urgent;
        self.shared.is_behind.store(is_behind, Ordering::Relaxed);

        if !may_have_more {
            None
        } else if self.activity == Activity::Quiet || is_behind {
            Some(Duration::ZERO)
        } else {
            // Beside clients that keep the store busy, collection takes at most half of the disk's
            // time.
            Some(started.elapsed())
        }
    }
}

impl Shared {
    /// The free space above the limit of the disk alarm; `u64::MAX` if it is not measured.
    fn above_alarm_bytes(&self) -> u64 {
        self.disk_space
            .get()
            .map_or(u64::MAX, |disk_space| disk_space.above_alarm_bytes())
    }

    /// Waits for `duration`, or until the thread is to stop.
    fn sleep(&self, duration: Duration) {
        let mut tasks = self.tasks.lock();
        self.tasks_changed
            .wait_while_for(&mut tasks, |tasks| !tasks.should_stop, duration);
    }

    /// Waits until `deadline`, until a write reports garbage, or until the thread is to stop.
    fn wait_for_garbage(&self, deadline: Instant) {
        let is_idle = |tasks: &mut Tasks| !tasks.should_stop && !tasks.has_garbage;
        let mut tasks = self.tasks.lock();
        self.tasks_changed
            .wait_while_until(&mut tasks, is_idle, deadline);
        tasks.has_garbage = false;
    }

    /// Reclaims the space of removed records in RocksDB, by flushes and compactions. Also records
    /// the manifest's length, so that a start can detect a truncated manifest.
    fn sweep(&self, activity: Activity) -> Result<(), rocksdb::Error> {
        self.flush_single_deletes(activity)?;
        self.compact_deleted_ranges()?;
        self.compact_replicas_if_grown();
        manifest::record_synced_len(self.disk.db.path());
        Ok(())
    }

    /// Flushes the tombstones of single entries, if the store has enough entries for that to pay.
    fn flush_single_deletes(&self, activity: Activity) -> Result<(), rocksdb::Error> {
        let db = &self.disk.db;
        let family = entries_family(db);
        let table_bytes = table_bytes(db, family);
        let is_worth_flushing = match activity {
            Activity::Busy => table_bytes >= BUSY_RECLAIM_BYTES_MIN,
            Activity::Quiet => {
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
            self.flush()?;
        }
        Ok(())
    }

    /// Flushes both families, because a file of the write-ahead log is only deleted when neither
    /// needs it.
    fn flush(&self) -> Result<(), rocksdb::Error> {
        self.disk.db.flush_cf(entries_family(&self.disk.db))?;
        self.disk.db.flush_cf(replicas_family(&self.disk.db))
    }

    /// Compacts the key ranges that range tombstones cover, which removes those tombstones too.
    fn compact_deleted_ranges(&self) -> Result<(), rocksdb::Error> {
        let ranges = std::mem::take(&mut self.tasks.lock().ranges_to_compact);
        if ranges.is_empty() {
            return Ok(());
        }

        let family = entries_family(&self.disk.db);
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

    /// Compacts the replicas' family, where old snapshots accumulate, once its size has doubled.
    fn compact_replicas_if_grown(&self) {
        let db = &self.disk.db;
        let family = replicas_family(db);
        let compacted_bytes = self.compacted_replicas_bytes.load(Ordering::Relaxed);
        if table_bytes(db, family) < 2 * compacted_bytes + REPLICAS_SLACK_BYTES {
            return;
        }

        db.compact_range_cf_opt(
            family,
            None::<&[u8]>,
            None::<&[u8]>,
            &non_exclusive_compaction(),
        );
        self.compacted_replicas_bytes
            .store(table_bytes(db, family), Ordering::Relaxed);
    }

    /// Whether the tables of the entries' column family have a range tombstone. Also true if
    /// RocksDB does not report their number.
    fn may_hold_range_tombstones(&self) -> bool {
        let properties = self.disk.db.property_value_cf(
            entries_family(&self.disk.db),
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
fn table_bytes(db: &DB, family: &ColumnFamily) -> u64 {
    int_property(db, family, "rocksdb.total-sst-files-size")
}

/// A key range that covers all keys of the entries' family.
fn whole_entries_family() -> Range<Vec<u8>> {
    Vec::new()..keys::holders().end
}

/// Options for a manual compaction that does not block automatic ones.
fn non_exclusive_compaction() -> CompactOptions {
    let mut options = CompactOptions::default();
    options.set_exclusive_manual_compaction(false);
    options
}

#[cfg(test)]
mod tests;
