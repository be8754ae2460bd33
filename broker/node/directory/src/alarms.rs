//! Memory and disk alarms, as in RabbitMQ: while any node of the cluster has an alarm, connections
//! that publish are blocked.
//!
//! Each node measures its memory and free disk space once a second, and more often as it nears a
//! limit. It reports to the other nodes as long as it has an alarm. An alarm ends when its node
//! says so, ends, or sends no more reports.
//!
//! Messages that were accepted before an alarm still have to be written. So the faster a node
//! writes, the earlier it raises its disk alarm: see `WriteRate`. A node whose disk fills up
//! anyway restarts once space is free: see `reserve.rs`.
//!
//! Before its disk alarm is raised, a node frees the log entries that it only keeps for other
//! replicas: see [`report_disk_space_forever`].
//!
//! `boot/serving.rs` forwards changes to the other nodes and to this node's connections, see
//! [`ResourceMonitor`] and `session/io.rs`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;
use warren_cluster::group::{DiskSpace, FreeSpace};
use warren_cluster::{GroupId, NodeId};
pub use warren_host::resources::MemoryWatermark;
use warren_host::resources::{self, resident_bytes, total_memory_bytes};
use warren_proto::node;

mod reserve;

pub use self::reserve::DiskReserve;

/// The longest interval between two measurements.
const MEASURE_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The shortest interval between two measurements.
const MEASURE_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// The interval between two measurements during an alarm.
const MEASURE_INTERVAL_IN_ALARM: Duration = Duration::from_millis(250);
/// The highest rate at which publishers can fill memory or a disk, in bytes per second.
/// Measurements are scheduled so that, even at this rate, the next one comes before a limit is
/// reached.
const FILL_RATE_MAX: u64 = 2 << 30;
/// The disk alarm is raised early, leaving this many seconds of writes above the limit.
const WRITE_MARGIN_S: u64 = 2;
/// The extra free space that a high write rate requires is at most the file system's size divided
/// by this.
const WRITE_MARGIN_DISK_DIVISOR: u64 = 8;
/// After this time without a report, a node's alarm ends: the node is down or cut off.
const REPORT_TIMEOUT_MS: u64 = 10_000;

/// The resources with an alarm, on one node or in the whole cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ActiveAlarms {
    pub memory: bool,
    pub disk: bool,
}

impl ActiveAlarms {
    /// Whether there is any alarm.
    pub fn is_any_active(self) -> bool {
        self.memory || self.disk
    }

    /// The reason that connection.blocked gives to clients.
    pub fn blocked_reason(self) -> &'static str {
        match (self.memory, self.disk) {
            (true, true) => "low on memory & low on disk",
            (true, false) => "low on memory",
            (false, true) => "low on disk",
            (false, false) => "",
        }
    }

    /// The alarms that are active in `self`, in `other` or in both.
    fn union(self, other: Self) -> Self {
        Self {
            memory: self.memory || other.memory,
            disk: self.disk || other.disk,
        }
    }
}

/// The alarms of all nodes.
#[derive(Debug, Default)]
struct AlarmsByNode {
    /// The nodes with an alarm, and when each last reported it.
    nodes: BTreeMap<NodeId, (ActiveAlarms, u64)>,
}

impl AlarmsByNode {
    /// Records the alarms that `node` has at `now_ms`.
    fn record(&mut self, node: NodeId, active: ActiveAlarms, now_ms: u64) {
        if active.is_any_active() {
            self.nodes.insert(node, (active, now_ms));
        } else {
            self.nodes.remove(&node);
        }
    }

    /// The alarms of all nodes combined. Removes nodes that have stopped reporting.
    fn expire_and_combine(&mut self, now_ms: u64) -> ActiveAlarms {
        self.nodes
            .retain(|_, (_, reported_ms)| now_ms < *reported_ms + REPORT_TIMEOUT_MS);

        let mut cluster = ActiveAlarms::default();
        for (active, _) in self.nodes.values() {
            cluster = cluster.union(*active);
        }
        cluster
    }
}

/// The limits that trigger alarms.
#[derive(Clone, Debug)]
pub struct AlarmLimits {
    pub memory_watermark: MemoryWatermark,
    /// Minimum number of free bytes on the file system of `data_dir`.
    pub disk_free_bytes_min: u64,
    pub data_dir: PathBuf,
}

/// A node's resources, in bytes. A value that the operating system does not report is `None`, and
/// triggers no alarm.
#[derive(Clone, Copy, Debug, Default)]
pub struct ResourceUsage {
    pub memory_used_bytes: Option<u64>,
    pub memory_limit_bytes: Option<u64>,
    pub disk_free_bytes: Option<u64>,
}

impl ResourceUsage {
    /// The time until the next measurement, which is shorter the closer a resource is to its limit.
    /// `disk_free_min` is the limit for free disk space, in bytes.
    fn next_interval(&self, disk_free_min: u64) -> Duration {
        let mut interval = MEASURE_INTERVAL_MAX;
        if let (Some(used), Some(max)) = (self.memory_used_bytes, self.memory_limit_bytes) {
            interval = interval.min(interval_for_headroom(max.checked_sub(used)));
        }
        if let Some(free) = self.disk_free_bytes {
            interval = interval.min(interval_for_headroom(free.checked_sub(disk_free_min)));
        }
        interval
    }
}

/// The interval at which to measure a resource that is `headroom` bytes away from its limit.
/// `None` means that the limit is exceeded.
fn interval_for_headroom(headroom: Option<u64>) -> Duration {
    match headroom {
        Some(bytes) => Duration::from_millis(fastest_fill_ms(bytes)).max(MEASURE_INTERVAL_MIN),
        None => MEASURE_INTERVAL_IN_ALARM,
    }
}

/// The least time in which publishers can fill `bytes` of memory or disk, in milliseconds.
fn fastest_fill_ms(bytes: u64) -> u64 {
    bytes.saturating_mul(1_000) / FILL_RATE_MAX
}

/// This node's peak write rate, in bytes per second, which decays with [`WriteRate::HALF_LIFE_MS`].
/// A disk alarm based on the current rate would end as soon as it had blocked the publishers.
#[derive(Clone, Copy, Debug, Default)]
struct WriteRate {
    last_sample: Option<WriteSample>,
    peak_bytes_per_s: u64,
}

/// How many bytes the process had written at some time, counted from its start.
#[derive(Clone, Copy, Debug)]
struct WriteSample {
    written_bytes: u64,
    at_ms: u64,
}

impl WriteRate {
    const HALF_LIFE_MS: u64 = 5_000;
    /// The shortest measuring interval. Over a shorter one, a single flush would count as a high
    /// rate.
    const SAMPLE_INTERVAL_MS_MIN: u64 = 1_000;

    /// Updates the rate. `written_bytes` counts from the start of the process.
    fn record_sample(&mut self, written_bytes: u64, now_ms: u64) {
        let sample = WriteSample {
            written_bytes,
            at_ms: now_ms,
        };
        let Some(previous) = self.last_sample else {
            self.last_sample = Some(sample);
            return;
        };
        let elapsed_ms = now_ms.saturating_sub(previous.at_ms);
        if elapsed_ms < Self::SAMPLE_INTERVAL_MS_MIN {
            return;
        }
        self.last_sample = Some(sample);

        let new_bytes = written_bytes.saturating_sub(previous.written_bytes);
        let current_rate = new_bytes.saturating_mul(1_000) / elapsed_ms;
        let half_lives = elapsed_ms as f64 / Self::HALF_LIFE_MS as f64;
        let decayed_rate = self.peak_bytes_per_s as f64 * 0.5_f64.powf(half_lives);
        self.peak_bytes_per_s = current_rate.max(decayed_rate as u64);
    }
}

/// The memory and disk alarms, as this node knows them.
pub struct Alarms {
    node: NodeId,
    data_dir: PathBuf,
    started_at: Instant,
    state: Mutex<AlarmState>,
    /// Triggers a measurement after a limit was changed.
    limit_changed: Notify,
}

struct AlarmState {
    memory_watermark: MemoryWatermark,
    /// The limit for free disk space, in bytes.
    disk_free_bytes_min: u64,
    write_rate: WriteRate,
    /// Space that must be free in addition to `disk_free`, because of the write rate.
    disk_margin_bytes: u64,
    /// The alarms that an operator has forced on, whatever the node measures.
    forced_alarms: ActiveAlarms,
    by_node: AlarmsByNode,
    last_usage: ResourceUsage,
    /// The cluster's alarms as last reported to the connections.
    cluster_alarms: ActiveAlarms,
}

impl AlarmState {
    /// The free disk space, in bytes, below which this node has a disk alarm.
    fn disk_alarm_threshold_bytes(&self) -> u64 {
        self.disk_free_bytes_min
            .saturating_add(self.disk_margin_bytes)
    }
}

impl Alarms {
    /// Creates the alarms of `node` with the limits `bounds`. No alarm is active at first.
    pub fn new(node: NodeId, bounds: AlarmLimits) -> Self {
        let AlarmLimits {
            memory_watermark,
            disk_free_bytes_min,
            data_dir,
        } = bounds;
        let state = AlarmState {
            memory_watermark,
            disk_free_bytes_min,
            write_rate: WriteRate::default(),
            disk_margin_bytes: 0,
            forced_alarms: ActiveAlarms::default(),
            by_node: AlarmsByNode::default(),
            last_usage: ResourceUsage::default(),
            cluster_alarms: ActiveAlarms::default(),
        };
        Self {
            node,
            data_dir,
            started_at: Instant::now(),
            state: Mutex::new(state),
            limit_changed: Notify::new(),
        }
    }

    pub fn memory_watermark(&self) -> MemoryWatermark {
        self.state.lock().memory_watermark
    }

    /// Changes the memory watermark until the node's next start.
    pub fn set_memory_watermark(&self, memory: MemoryWatermark) {
        self.state.lock().memory_watermark = memory;
        self.limit_changed.notify_one();
    }

    /// Changes the free disk limit, in bytes, until the node's next start.
    pub fn set_disk_free_limit(&self, bytes: u64) {
        self.state.lock().disk_free_bytes_min = bytes;
        self.limit_changed.notify_one();
    }

    /// Turns on or off an alarm that is active whatever the node measures: the disk alarm if
    /// `is_disk`, or else the memory alarm.
    pub fn set_forced_alarm(&self, is_disk: bool, on: bool) {
        if is_disk {
            self.state.lock().forced_alarms.disk = on;
        } else {
            self.state.lock().forced_alarms.memory = on;
        }
        self.limit_changed.notify_one();
    }

    /// The milliseconds since these alarms were created.
    fn now_ms(&self) -> u64 {
        self.started_at.elapsed().as_millis() as u64
    }

    /// The cluster's alarms as of the last measurement.
    pub fn cluster_alarms(&self) -> ActiveAlarms {
        self.state.lock().cluster_alarms
    }

    /// This node's resources as last measured, and the limit for free disk space.
    pub fn usage_and_disk_limit(&self) -> (ResourceUsage, u64) {
        let state = self.state.lock();
        (state.last_usage, state.disk_free_bytes_min)
    }

    fn disk_alarm_threshold_bytes(&self) -> u64 {
        self.state.lock().disk_alarm_threshold_bytes()
    }

    /// The nodes with an alarm.
    pub fn nodes_with_alarms(&self) -> Vec<(NodeId, ActiveAlarms)> {
        let state = self.state.lock();
        state
            .by_node
            .nodes
            .iter()
            .map(|(node, (active, _))| (*node, *active))
            .collect()
    }

    /// Records the alarms that another node has reported.
    pub fn record_peer_alarms(&self, from: NodeId, alarms: node::Alarms) {
        let node::Alarms { memory, disk } = alarms;
        let now_ms = self.now_ms();
        self.state
            .lock()
            .by_node
            .record(from, ActiveAlarms { memory, disk }, now_ms);
    }

    /// Ends the alarms of a node whose process has ended. If it still runs, its next report raises
    /// them again.
    pub fn clear_node_alarms(&self, node: NodeId) {
        self.state.lock().by_node.nodes.remove(&node);
    }

    /// Measures this node's resources and returns its alarms.
    fn measure_local_alarms(&self, reserve: &DiskReserve) -> ActiveAlarms {
        let watermark = self.state.lock().memory_watermark;
        let usage = ResourceUsage {
            memory_used_bytes: resident_bytes(),
            memory_limit_bytes: watermark.limit_bytes(total_memory_bytes),
            disk_free_bytes: reserve.free_bytes(),
        };
        let written_bytes = resources::disk_written_bytes();
        let margin_max =
            resources::total_disk_bytes(&self.data_dir).unwrap_or(0) / WRITE_MARGIN_DISK_DIVISOR;
        let now_ms = self.now_ms();

        let mut state = self.state.lock();
        if let Some(written_bytes) = written_bytes {
            state.write_rate.record_sample(written_bytes, now_ms);
        }
        // A limit of 0 disables the disk alarm, so no margin is added.
        state.disk_margin_bytes = if state.disk_free_bytes_min == 0 {
            0
        } else {
            state
                .write_rate
                .peak_bytes_per_s
                .saturating_mul(WRITE_MARGIN_S)
                .min(margin_max)
        };

        let measured = ActiveAlarms {
            memory: usage
                .memory_used_bytes
                .zip(usage.memory_limit_bytes)
                .is_some_and(|(used, max)| used > max),
            disk: usage
                .disk_free_bytes
                .is_some_and(|free| free < state.disk_alarm_threshold_bytes()),
        };
        let active = state.forced_alarms.union(measured);
        state.last_usage = usage;
        state.by_node.record(self.node, active, now_ms);
        active
    }

    fn next_interval(&self) -> Duration {
        let state = self.state.lock();
        state
            .last_usage
            .next_interval(state.disk_alarm_threshold_bytes())
    }

    /// The cluster's alarms, if they have changed since the last call.
    fn take_cluster_alarm_change(&self) -> Option<ActiveAlarms> {
        let now_ms = self.now_ms();
        let mut state = self.state.lock();
        let cluster = state.by_node.expire_and_combine(now_ms);
        if cluster == state.cluster_alarms {
            return None;
        }
        state.cluster_alarms = cluster;
        Some(cluster)
    }
}

/// What has to be reported after a measurement.
#[derive(Clone, Copy, Debug, Default)]
pub struct AlarmUpdate {
    /// This node's alarms, to be sent to the other nodes. `None` if there are none and the others
    /// know that.
    pub local_alarms: Option<ActiveAlarms>,
    /// The cluster's alarms, to be sent to this node's connections. `None` if they have not
    /// changed.
    pub cluster_alarms: Option<ActiveAlarms>,
}

/// Measures this node's memory and free disk space periodically, and works out the alarms.
pub struct ResourceMonitor {
    alarms: Arc<Alarms>,
    reserve: DiskReserve,
    /// The time until the next measurement.
    interval: Duration,
    /// This node's alarms as last reported to the other nodes.
    reported_alarms: ActiveAlarms,
}

impl ResourceMonitor {
    /// Creates the monitor. Its first call of [`ResourceMonitor::next_update`] measures without
    /// waiting.
    pub fn new(alarms: Arc<Alarms>) -> Self {
        Self {
            reserve: DiskReserve::for_data_dir(&alarms.data_dir),
            alarms,
            interval: Duration::ZERO,
            reported_alarms: ActiveAlarms::default(),
        }
    }

    /// Waits until the next measurement is due or an operator has changed a limit, measures, and
    /// returns what has to be reported.
    pub async fn next_update(&mut self) -> AlarmUpdate {
        tokio::select! {
            () = tokio::time::sleep(self.interval) => {}
            () = self.alarms.limit_changed.notified() => {}
        }
        self.reserve.create_or_delete_file().await;
        let local = self.alarms.measure_local_alarms(&self.reserve);
        self.interval = self.alarms.next_interval();

        let has_changed = local != self.reported_alarms;
        if has_changed {
            let disk_needed = self.alarms.disk_alarm_threshold_bytes();
            let (usage, _) = self.alarms.usage_and_disk_limit();
            tracing::warn!(
                memory = local.memory,
                disk = local.disk,
                disk_free = usage.disk_free_bytes,
                disk_needed,
                "this node's alarms have changed"
            );
        }
        self.reported_alarms = local;

        let cluster_alarms = self.alarms.take_cluster_alarm_change();
        if let Some(cluster) = cluster_alarms {
            log_cluster_alarms(cluster);
        }
        let must_report = local.is_any_active() || has_changed;
        AlarmUpdate {
            local_alarms: must_report.then_some(local),
            cluster_alarms,
        }
    }
}

/// Tells the operator what the cluster's changed alarms mean for publishers.
fn log_cluster_alarms(alarms: ActiveAlarms) {
    if alarms.is_any_active() {
        tracing::warn!(
            memory = alarms.memory,
            disk = alarms.disk,
            "connections that publish are blocked until the alarm ends"
        );
    } else {
        tracing::info!(
            "connections that publish are no longer blocked: there is no alarm any more"
        );
    }
}

/// Periodically tells the Raft groups how much disk space is left. Calls `free_spare_entries` for
/// each group that has to free space, by dropping log entries that it only keeps for other
/// replicas. Never returns.
///
/// This task runs from the node's start, while [`ResourceMonitor`] only runs when the node serves
/// clients.
pub async fn report_disk_space_forever(
    alarms: Arc<Alarms>,
    disk_space: Arc<DiskSpace>,
    free_spare_entries: impl Fn(GroupId),
) {
    let reserve = DiskReserve::for_data_dir(&alarms.data_dir);
    loop {
        let mut interval = MEASURE_INTERVAL_MAX;
        if let Some(free) = reserve.free_bytes() {
            let until_alarm_bytes = free.saturating_sub(alarms.disk_alarm_threshold_bytes());
            let usable_bytes = reserve.bytes_usable_for_snapshot().unwrap_or(free);
            let free_space = FreeSpace {
                until_alarm_bytes,
                usable_bytes,
            };
            for group in disk_space.record_measurement(free_space) {
                free_spare_entries(group);
            }

            // Measure again before publishers can have used up half of the space above the alarm
            // threshold.
            let half_full_after = Duration::from_millis(fastest_fill_ms(until_alarm_bytes) / 2);
            interval = half_full_after.clamp(DiskSpace::MEASUREMENT_INTERVAL, MEASURE_INTERVAL_MAX);
        }
        tokio::time::sleep(interval).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMORY: ActiveAlarms = ActiveAlarms {
        memory: true,
        disk: false,
    };
    const DISK: ActiveAlarms = ActiveAlarms {
        memory: false,
        disk: true,
    };

    #[test]
    fn one_node_with_an_alarm_is_enough_until_it_stops_reporting() {
        let mut by_node = AlarmsByNode::default();
        assert!(!by_node.expire_and_combine(0).is_any_active());
        by_node.record(NodeId(1), MEMORY, 0);
        by_node.record(NodeId(2), DISK, 5_000);
        assert_eq!(
            by_node.expire_and_combine(9_999).blocked_reason(),
            "low on memory & low on disk"
        );
        assert_eq!(by_node.expire_and_combine(10_000), DISK);
        by_node.record(NodeId(2), ActiveAlarms::default(), 10_001);
        assert!(!by_node.expire_and_combine(10_001).is_any_active());
    }

    #[test]
    fn the_less_is_left_the_more_often_it_is_measured() {
        const MIB: u64 = 1 << 20;
        for (memory_used, disk_free, interval_ms) in [
            (0, 100_000 * MIB, 1_000),
            (0, 1_024 * MIB, 500),
            (9_488 * MIB, 100_000 * MIB, 250),
            (9_999 * MIB, 100_000 * MIB, 20),
            (10_001 * MIB, 100_000 * MIB, 250),
            (0, 0, 250),
        ] {
            let usage = ResourceUsage {
                memory_used_bytes: Some(memory_used),
                memory_limit_bytes: Some(10_000 * MIB),
                disk_free_bytes: Some(disk_free),
            };
            let interval = usage.next_interval(if disk_free == 0 { 1 } else { 0 });
            assert_eq!(interval, Duration::from_millis(interval_ms), "{usage:?}");
        }
        assert_eq!(
            ResourceUsage::default().next_interval(0),
            MEASURE_INTERVAL_MAX
        );
    }

    #[test]
    fn a_high_write_rate_is_forgotten_slowly() {
        const MIB: u64 = 1 << 20;
        let mut write_rate = WriteRate::default();
        for (now_ms, written, expected) in [
            (0, 500 * MIB, 0),
            // A sample that comes too soon after the last one does not change the write rate.
            (500, 600 * MIB, 0),
            (1_000, 700 * MIB, 200),
            (6_000, 700 * MIB, 100),
            (11_000, 1_700 * MIB, 200),
            (41_000, 1_700 * MIB, 3),
        ] {
            write_rate.record_sample(written, now_ms);
            assert_eq!(
                write_rate.peak_bytes_per_s / MIB,
                expected,
                "after {now_ms} ms"
            );
        }
    }

    #[test]
    fn limits_trigger_alarms() {
        let alarms = |memory_watermark, disk_free_bytes_min| {
            let bounds = AlarmLimits {
                memory_watermark,
                disk_free_bytes_min,
                data_dir: std::env::temp_dir(),
            };
            Alarms::new(NodeId(1), bounds)
        };
        let reserve = DiskReserve::for_data_dir(&std::env::temp_dir());
        let no_alarm = alarms(MemoryWatermark::Part(1_000), 0).measure_local_alarms(&reserve);
        assert_eq!(no_alarm, ActiveAlarms::default());
        assert_eq!(
            alarms(MemoryWatermark::Bytes(1), 0).measure_local_alarms(&reserve),
            MEMORY
        );
        assert_eq!(
            alarms(MemoryWatermark::Part(0), 0).measure_local_alarms(&reserve),
            MEMORY
        );
        let low_disk = alarms(MemoryWatermark::Part(1_000), u64::MAX);
        assert_eq!(low_disk.measure_local_alarms(&reserve), DISK);
        assert_eq!(low_disk.take_cluster_alarm_change(), Some(DISK));
        assert_eq!(low_disk.take_cluster_alarm_change(), None);
        assert_eq!(low_disk.nodes_with_alarms(), [(NodeId(1), DISK)]);
    }
}
