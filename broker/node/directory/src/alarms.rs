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
//! replicas: see [`share_disk`].
//!
//! `boot/serving.rs` forwards changes to the other nodes and to this node's connections, see
//! [`Watch`] and `session/io.rs`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;
use warren_cluster::group::{DiskSpace, FreeSpace};
use warren_cluster::{GroupId, NodeId};
pub use warren_host::resources::Watermark;
use warren_host::resources::{self, memory_bytes, resident_bytes};
use warren_proto::node;

mod reserve;

pub use self::reserve::Reserve;

/// The longest interval between two measurements.
const INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The shortest interval between two measurements.
const INTERVAL_MIN: Duration = Duration::from_millis(20);
/// The interval between two measurements during an alarm.
const INTERVAL_IN_ALARM: Duration = Duration::from_millis(250);
/// How fast publishers can fill memory or a disk, in bytes per second. The next measurement comes
/// before they can have used up what is left.
const FILL_RATE_MAX: u64 = 2 << 30;
/// The disk alarm is raised early, leaving this many seconds of writes above the limit.
const WRITE_MARGIN_S: u64 = 2;
/// The extra free space that a high write rate requires is at most the file system's size divided
/// by this.
const WRITE_MARGIN_PART: u64 = 8;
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
    pub fn is_any(self) -> bool {
        self.memory || self.disk
    }

    /// The reason that connection.blocked gives to clients.
    pub fn reason(self) -> &'static str {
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
    fn report(&mut self, node: NodeId, active: ActiveAlarms, now_ms: u64) {
        if active.is_any() {
            self.nodes.insert(node, (active, now_ms));
        } else {
            self.nodes.remove(&node);
        }
    }

    /// The alarms of all nodes combined. Removes nodes that have stopped reporting.
    fn cluster(&mut self, now_ms: u64) -> ActiveAlarms {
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
pub struct Bounds {
    pub memory: Watermark,
    /// Minimum number of free bytes on the file system of `data_dir`.
    pub disk_free: u64,
    pub data_dir: PathBuf,
}

/// A node's resources, in bytes. A value that the operating system does not report is `None`, and
/// triggers no alarm.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub memory: Option<u64>,
    pub memory_max: Option<u64>,
    pub disk_free: Option<u64>,
}

impl Usage {
    /// The time until the next measurement, which is shorter the closer a resource is to its limit.
    /// `disk_free_min` is the limit for free disk space, in bytes.
    fn next_interval(&self, disk_free_min: u64) -> Duration {
        let mut interval = INTERVAL_MAX;
        if let (Some(used), Some(max)) = (self.memory, self.memory_max) {
            interval = interval.min(interval_for_headroom(max.checked_sub(used)));
        }
        if let Some(free) = self.disk_free {
            interval = interval.min(interval_for_headroom(free.checked_sub(disk_free_min)));
        }
        interval
    }
}

/// The interval at which to measure a resource that is `headroom` bytes away from its limit.
/// `None` means that the limit is exceeded.
fn interval_for_headroom(headroom: Option<u64>) -> Duration {
    match headroom {
        Some(bytes) => Duration::from_millis(fastest_fill_ms(bytes)).max(INTERVAL_MIN),
        None => INTERVAL_IN_ALARM,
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
    rate: u64,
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
    const INTERVAL_MS: u64 = 1_000;

    /// Updates the rate. `written_bytes` counts from the start of the process.
    fn measure(&mut self, written_bytes: u64, now_ms: u64) {
        let sample = WriteSample {
            written_bytes,
            at_ms: now_ms,
        };
        let Some(previous) = self.last_sample else {
            self.last_sample = Some(sample);
            return;
        };
        let elapsed_ms = now_ms.saturating_sub(previous.at_ms);
        if elapsed_ms < Self::INTERVAL_MS {
            return;
        }
        self.last_sample = Some(sample);

        let new_bytes = written_bytes.saturating_sub(previous.written_bytes);
        let current_rate = new_bytes.saturating_mul(1_000) / elapsed_ms;
        let half_lives = elapsed_ms as f64 / Self::HALF_LIFE_MS as f64;
        let decayed_rate = self.rate as f64 * 0.5_f64.powf(half_lives);
        self.rate = current_rate.max(decayed_rate as u64);
    }
}

/// The memory and disk alarms, as this node knows them.
pub struct Alarms {
    node: NodeId,
    data_dir: PathBuf,
    started: Instant,
    state: Mutex<State>,
    /// Triggers a measurement after a limit was changed.
    changed: Notify,
}

struct State {
    memory: Watermark,
    /// The limit for free disk space, in bytes.
    disk_free: u64,
    write_rate: WriteRate,
    /// Space that must be free in addition to `disk_free`, because of the write rate.
    disk_margin: u64,
    /// The alarms that an operator has forced on, whatever the node measures.
    forced: ActiveAlarms,
    by_node: AlarmsByNode,
    usage: Usage,
    /// The cluster's alarms as last reported to the connections.
    cluster: ActiveAlarms,
}

impl State {
    /// The free disk space, in bytes, below which this node has a disk alarm.
    fn disk_needed(&self) -> u64 {
        self.disk_free.saturating_add(self.disk_margin)
    }
}

impl Alarms {
    /// Creates the alarms of `node` with the limits `bounds`. No alarm is active at first.
    pub fn new(node: NodeId, bounds: Bounds) -> Self {
        let Bounds {
            memory,
            disk_free,
            data_dir,
        } = bounds;
        let state = State {
            memory,
            disk_free,
            write_rate: WriteRate::default(),
            disk_margin: 0,
            forced: ActiveAlarms::default(),
            by_node: AlarmsByNode::default(),
            usage: Usage::default(),
            cluster: ActiveAlarms::default(),
        };
        Self {
            node,
            data_dir,
            started: Instant::now(),
            state: Mutex::new(state),
            changed: Notify::new(),
        }
    }

    pub fn memory_watermark(&self) -> Watermark {
        self.state.lock().memory
    }

    /// Changes the memory watermark until the node's next start.
    pub fn set_memory(&self, memory: Watermark) {
        self.state.lock().memory = memory;
        self.changed.notify_one();
    }

    /// Changes the free disk limit, in bytes, until the node's next start.
    pub fn set_disk_free(&self, bytes: u64) {
        self.state.lock().disk_free = bytes;
        self.changed.notify_one();
    }

    /// Turns on or off an alarm that is active whatever the node measures: the disk alarm if
    /// `is_disk`, or else the memory alarm.
    pub fn force(&self, is_disk: bool, on: bool) {
        if is_disk {
            self.state.lock().forced.disk = on;
        } else {
            self.state.lock().forced.memory = on;
        }
        self.changed.notify_one();
    }

    /// The milliseconds since these alarms were created.
    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// The cluster's alarms as of the last measurement.
    pub fn active(&self) -> ActiveAlarms {
        self.state.lock().cluster
    }

    /// This node's resources as last measured, and the limit for free disk space.
    pub fn usage(&self) -> (Usage, u64) {
        let state = self.state.lock();
        (state.usage, state.disk_free)
    }

    fn disk_needed(&self) -> u64 {
        self.state.lock().disk_needed()
    }

    /// The nodes with an alarm.
    pub fn nodes(&self) -> Vec<(NodeId, ActiveAlarms)> {
        let state = self.state.lock();
        state
            .by_node
            .nodes
            .iter()
            .map(|(node, (active, _))| (*node, *active))
            .collect()
    }

    /// Records the alarms that another node has reported.
    pub fn report(&self, from: NodeId, alarms: node::Alarms) {
        let node::Alarms { memory, disk } = alarms;
        let now_ms = self.now_ms();
        self.state
            .lock()
            .by_node
            .report(from, ActiveAlarms { memory, disk }, now_ms);
    }

    /// Ends the alarms of a node whose process has ended. If it still runs, its next report raises
    /// them again.
    pub fn forget(&self, node: NodeId) {
        self.state.lock().by_node.nodes.remove(&node);
    }

    /// Measures this node's resources and returns its alarms.
    fn measure(&self, reserve: &Reserve) -> ActiveAlarms {
        let watermark = self.state.lock().memory;
        let usage = Usage {
            memory: resident_bytes(),
            memory_max: watermark.bytes(memory_bytes),
            disk_free: reserve.free_bytes(),
        };
        let written_bytes = resources::written_bytes();
        let margin_max = resources::disk_bytes(&self.data_dir).unwrap_or(0) / WRITE_MARGIN_PART;
        let now_ms = self.now_ms();

        let mut state = self.state.lock();
        if let Some(written_bytes) = written_bytes {
            state.write_rate.measure(written_bytes, now_ms);
        }
        // A limit of 0 disables the disk alarm, so no margin is added.
        state.disk_margin = if state.disk_free == 0 {
            0
        } else {
            state
                .write_rate
                .rate
                .saturating_mul(WRITE_MARGIN_S)
                .min(margin_max)
        };

        let measured = ActiveAlarms {
            memory: usage
                .memory
                .zip(usage.memory_max)
                .is_some_and(|(used, max)| used > max),
            disk: usage
                .disk_free
                .is_some_and(|free| free < state.disk_needed()),
        };
        let active = state.forced.union(measured);
        state.usage = usage;
        state.by_node.report(self.node, active, now_ms);
        active
    }

    fn next_interval(&self) -> Duration {
        let state = self.state.lock();
        state.usage.next_interval(state.disk_needed())
    }

    /// The cluster's alarms, if they have changed since the last call.
    fn take_change(&self) -> Option<ActiveAlarms> {
        let now_ms = self.now_ms();
        let mut state = self.state.lock();
        let cluster = state.by_node.cluster(now_ms);
        if cluster == state.cluster {
            return None;
        }
        state.cluster = cluster;
        Some(cluster)
    }
}

/// What has to be reported after a measurement.
#[derive(Clone, Copy, Debug, Default)]
pub struct Changes {
    /// This node's alarms, to be sent to the other nodes. `None` if there are none and the others
    /// know that.
    pub own: Option<ActiveAlarms>,
    /// The cluster's alarms, to be sent to this node's connections. `None` if they have not
    /// changed.
    pub cluster: Option<ActiveAlarms>,
}

/// Measures this node's memory and free disk space periodically, and works out the alarms.
pub struct Watch {
    alarms: Arc<Alarms>,
    reserve: Reserve,
    /// The time until the next measurement.
    interval: Duration,
    /// This node's alarms as last reported to the other nodes.
    reported: ActiveAlarms,
}

impl Watch {
    /// Creates the watch. Its first call of [`Watch::next`] measures without waiting.
    pub fn new(alarms: Arc<Alarms>) -> Self {
        Self {
            reserve: Reserve::of(&alarms.data_dir),
            alarms,
            interval: Duration::ZERO,
            reported: ActiveAlarms::default(),
        }
    }

    /// Waits until the next measurement is due or an operator has changed a limit, measures, and
    /// returns what has to be reported.
    pub async fn next(&mut self) -> Changes {
        tokio::select! {
            () = tokio::time::sleep(self.interval) => {}
            () = self.alarms.changed.notified() => {}
        }
        self.reserve.adjust().await;
        let local = self.alarms.measure(&self.reserve);
        self.interval = self.alarms.next_interval();

        let has_changed = local != self.reported;
        if has_changed {
            let disk_needed = self.alarms.disk_needed();
            let (usage, _) = self.alarms.usage();
            tracing::warn!(
                memory = local.memory,
                disk = local.disk,
                disk_free = usage.disk_free,
                disk_needed,
                "this node's alarms have changed"
            );
        }
        self.reported = local;

        let cluster = self.alarms.take_change();
        if let Some(cluster) = cluster {
            log_cluster_alarms(cluster);
        }
        let must_report = local.is_any() || has_changed;
        Changes {
            own: must_report.then_some(local),
            cluster,
        }
    }
}

/// Tells the operator what the cluster's changed alarms mean for publishers.
fn log_cluster_alarms(alarms: ActiveAlarms) {
    if alarms.is_any() {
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

/// Periodically tells the Raft groups how much disk space is left. Calls `give_way` for each group
/// that has to free space, by dropping log entries that it only keeps for other replicas. Never
/// returns.
///
/// This task runs from the node's start, while [`Watch`] only runs when the node serves clients.
pub async fn share_disk(
    alarms: Arc<Alarms>,
    disk_space: Arc<DiskSpace>,
    give_way: impl Fn(GroupId),
) {
    let reserve = Reserve::of(&alarms.data_dir);
    loop {
        let mut interval = INTERVAL_MAX;
        if let Some(free) = reserve.free_bytes() {
            let above_alarm = free.saturating_sub(alarms.disk_needed());
            let usable = reserve.usable_bytes().unwrap_or(free);
            let free_space = FreeSpace {
                above_alarm,
                usable,
            };
            for group in disk_space.record_measurement(free_space) {
                give_way(group);
            }

            // The next measurement comes before publishers can have used up half of the room.
            let half_full_after = Duration::from_millis(fastest_fill_ms(above_alarm) / 2);
            interval = half_full_after.clamp(DiskSpace::INTERVAL, INTERVAL_MAX);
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
        assert!(!by_node.cluster(0).is_any());
        by_node.report(1, MEMORY, 0);
        by_node.report(2, DISK, 5_000);
        assert_eq!(
            by_node.cluster(9_999).reason(),
            "low on memory & low on disk"
        );
        assert_eq!(by_node.cluster(10_000), DISK);
        by_node.report(2, ActiveAlarms::default(), 10_001);
        assert!(!by_node.cluster(10_001).is_any());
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
            let usage = Usage {
                memory: Some(memory_used),
                memory_max: Some(10_000 * MIB),
                disk_free: Some(disk_free),
            };
            let interval = usage.next_interval(if disk_free == 0 { 1 } else { 0 });
            assert_eq!(interval, Duration::from_millis(interval_ms), "{usage:?}");
        }
        assert_eq!(Usage::default().next_interval(0), INTERVAL_MAX);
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
            write_rate.measure(written, now_ms);
            assert_eq!(write_rate.rate / MIB, expected, "after {now_ms} ms");
        }
    }

    #[test]
    fn limits_trigger_alarms() {
        let alarms = |memory, disk_free| {
            let bounds = Bounds {
                memory,
                disk_free,
                data_dir: std::env::temp_dir(),
            };
            Alarms::new(1, bounds)
        };
        let reserve = Reserve::of(&std::env::temp_dir());
        let no_alarm = alarms(Watermark::Part(1_000), 0).measure(&reserve);
        assert_eq!(no_alarm, ActiveAlarms::default());
        assert_eq!(alarms(Watermark::Bytes(1), 0).measure(&reserve), MEMORY);
        assert_eq!(alarms(Watermark::Part(0), 0).measure(&reserve), MEMORY);
        let low_disk = alarms(Watermark::Part(1_000), u64::MAX);
        assert_eq!(low_disk.measure(&reserve), DISK);
        assert_eq!(low_disk.take_change(), Some(DISK));
        assert_eq!(low_disk.take_change(), None);
        assert_eq!(low_disk.nodes(), [(1, DISK)]);
    }
}
