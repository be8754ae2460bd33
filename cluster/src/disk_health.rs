//! Decides whether this node's disk is *sick*: far slower than the disks of a majority of the
//! cluster, or hung.
//!
//! A sick node still answers its peers, so the failure detector sees nothing. But a leader confirms
//! only what its own disk has synced, so a sick node must not lead (`group/sickness.rs`).
//!
//! ```text
//!              slow writes have lasted         slow writes have lasted DISK_SICK_AFTER_MS,
//!              DISK_SUSPECT_AFTER_MS           and a majority is far quicker
//!   healthy ─────────────────────────▶ suspect ──────────────────────────────▶ sick
//!     ▲                                   │                                      │
//!     ├── quick writes, or no such majority                                      │
//!     └───────────────────────────────────── quick writes for the whole recovery period
//! ```
//!
//! Each node judges only its own disk, and tells its peers. The reports travel over the peer links,
//! because a change of the metadata would need the disk. While all disks are healthy, nothing is
//! sent. Otherwise all nodes report at each tick, and an idle node makes a test write, so that no
//! comparison rests on old write times.
//!
//! Whether a disk is sick decides only which nodes lead. No safety guarantee depends on it: votes
//! and acknowledgements always wait for their sync.
//!
//! This module does no IO and has no clock. It counts the ticks that its caller gives it.

use std::collections::{BTreeMap, VecDeque};

use warren_proto::Backoff;
use warren_proto::group::DiskReport;

pub use self::write_times::{WriteLatencySample, WriteTimes};
use crate::NodeId;

#[cfg(test)]
mod tests;
mod write_times;

/// The interval at which [`DiskHealth::tick`] must be called.
pub const TICK_INTERVAL_MS: u64 = 100;
/// A write that takes less than this is never slow, however quick the other disks are. Healthy
/// network volumes take up to half of this.
const SLOW_WRITE_THRESHOLD_MS_MIN: u64 = 20;
/// A write is slow if it takes this many times as long as the slowest recent write on the disks of
/// a majority of the nodes.
const SLOW_WRITE_FACTOR: u64 = 4;
/// When slow writes have lasted this long, the node begins to compare its disk with the others.
const DISK_SUSPECT_AFTER_MS: u64 = 3 * TICK_INTERVAL_MS;
/// When slow writes have lasted this long, the disk counts as sick, and its node hands over its
/// leaderships. Including that transfer, clients wait little longer for a hung disk than for a node
/// that stops answering.
const DISK_SICK_AFTER_MS: u64 = 1_500;
/// The recovery period: the time for which a sick (hung or slow) disk's writes must be quick before
/// it counts as healthy again. It doubles each time the disk becomes sick again, and starts over
/// once the disk has been healthy for twice the longest period.
const RECOVERY_PERIOD_MS: Backoff = Backoff {
    first: 10_000,
    max: 320_000,
};
/// While a sick disk has to prove that it is quick again, one tick with slow writes cancels this
/// many ticks with quick ones. So a disk near the limit does not flap between the states.
const SLOW_TICK_PENALTY_TICKS: u64 = 4;
/// The number of ticks for which a write or a peer's report counts as recent.
const RECENT_WINDOW_TICKS: usize = 10;

/// The write times that show a disk to be sick: hung, or far slower than the disks of most nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SickDiskLatencies {
    /// The time of the slowest write in the last second, including the one that is running.
    pub slowest_write_ms: u64,
    /// The time within which the disks of a majority finish their writes.
    pub majority_latency_ms: u64,
}

impl SickDiskLatencies {
    /// Whether the disk's latest writes were quick, so that it only counts as sick until they have
    /// been quick for long enough.
    pub fn is_recovering(self) -> bool {
        self.slowest_write_ms < slow_threshold_ms(self.majority_latency_ms)
    }
}

/// What a node knows of its cluster at a tick.
#[derive(Clone, Copy, Debug)]
pub struct ClusterView<'a> {
    /// The number of nodes, including this one and those that are down.
    pub node_count: usize,
    /// The other nodes that are reachable from this one.
    pub reachable_peers: &'a [NodeId],
}

/// What the caller of `DiskHealth::tick` must do: send a report, or make a test write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TickActions {
    /// A report to send to all reachable peers.
    pub report: Option<DiskReport>,
    /// Whether to submit an empty synced write, so that the next tick has a write to judge.
    pub needs_test_write: bool,
}

/// This node's judgement of its own disk, and what its peers have said about theirs.
#[derive(Debug)]
pub struct DiskHealth {
    this_node: NodeId,
    state: DiskState,
    /// How long this disk's writes must be quick for it to count as healthy again, as set when it
    /// last became sick. 0 if it has not been sick for a long time.
    recovery_period_ms: u64,
    /// The slowest write of each recent tick, oldest first. `None` for a tick without a write.
    recent_write_latencies_ms: VecDeque<Option<u64>>,
    /// The latest report of each reachable peer. A peer that has reported a sick disk counts as
    /// sick until it reports otherwise, because a hung disk may also block the thread that reports.
    peer_reports: BTreeMap<NodeId, PeerReport>,
}

/// Whether this node's disk counts as healthy or as sick (hung or very slow). A disk that is only
/// suspected of being slow still counts as healthy.
#[derive(Clone, Copy, Debug)]
enum DiskState {
    Healthy {
        /// The time that slow writes have lasted, less the time of the quick ticks since.
        slow_for_ms: u64,
        /// The time since the disk was last sick.
        healthy_for_ms: u64,
    },
    Sick {
        /// For how much longer the writes must be quick before the disk counts as healthy again.
        recovery_left_ms: u64,
        /// The last known time within which the disks of a majority finish their writes. It is kept
        /// so that a peer that goes away does not change the state.
        majority_latency_ms: u64,
    },
}

impl DiskState {
    /// The state of a healthy disk without any history: at the node's start, and when a sick disk
    /// has recovered.
    const NEWLY_HEALTHY: Self = Self::Healthy {
        slow_for_ms: 0,
        healthy_for_ms: 0,
    };
}

/// A peer's latest report on its disk.
#[derive(Clone, Copy, Debug)]
struct PeerReport {
    report: DiskReport,
    /// The ticks since the report arrived.
    age_ticks: usize,
}

/// What the writes of one tick say about the disk.
#[derive(Clone, Copy, Debug)]
enum WriteSpeed {
    /// Every write was slow.
    Slow {
        /// The part of the tick for which a client has certainly waited.
        waited_ms: u64,
    },
    /// At least one write was quick.
    Quick,
    /// No write has finished, and none has run for long.
    Inconclusive,
}

impl DiskHealth {
    /// Creates the state of a node at its start, when it assumes that all disks are healthy.
    pub fn new(this_node: NodeId) -> Self {
        Self {
            this_node,
            state: DiskState::NEWLY_HEALTHY,
            recovery_period_ms: 0,
            recent_write_latencies_ms: VecDeque::new(),
            peer_reports: BTreeMap::new(),
        }
    }

    /// Records a peer's report. It takes effect in [`DiskHealth::sick_nodes`] at once.
    pub fn receive_report(&mut self, from: NodeId, report: DiskReport) {
        let peer_report = PeerReport {
            report,
            age_ticks: 0,
        };
        self.peer_reports.insert(from, peer_report);
    }

    /// Returns the nodes whose disks are sick (hung or very slow), which may include this one.
    pub fn sick_nodes(&self) -> BTreeMap<NodeId, SickDiskLatencies> {
        let mut sick_nodes = BTreeMap::new();
        for (node, PeerReport { report, .. }) in &self.peer_reports {
            // Only a sick peer reports the majority's time that it has compared itself with.
            if let Some(majority_latency_ms) = report.sick_beside_ms {
                let sickness = SickDiskLatencies {
                    slowest_write_ms: report.write_ms.unwrap_or(0),
                    majority_latency_ms,
                };
                sick_nodes.insert(*node, sickness);
            }
        }

        if let DiskState::Sick {
            majority_latency_ms,
            ..
        } = self.state
        {
            let sickness = SickDiskLatencies {
                slowest_write_ms: self.slowest_recent_write_ms().unwrap_or(0),
                majority_latency_ms,
            };
            sick_nodes.insert(self.this_node, sickness);
        }
        sick_nodes
    }

    /// Judges the writes since the last tick, and returns what to send and whether to probe the
    /// disk. Must be called every [`TICK_INTERVAL_MS`].
    pub fn tick(&mut self, sample: WriteLatencySample, cluster: ClusterView<'_>) -> TickActions {
        self.peer_reports
            .retain(|node, _| cluster.reachable_peers.contains(node));
        for peer in self.peer_reports.values_mut() {
            peer.age_ticks = peer.age_ticks.saturating_add(1);
        }

        self.record_sample(sample);
        self.update_state(sample, self.majority_latency_ms(cluster.node_count));

        let needs_reports = self.needs_peer_reports();
        let is_asked_to_report = self.recent_reports().any(|report| report.asks);
        let should_report = needs_reports || is_asked_to_report;
        if !should_report || cluster.reachable_peers.is_empty() {
            return TickActions::default();
        }

        let sick_beside_ms = match self.state {
            DiskState::Sick {
                majority_latency_ms,
                ..
            } => Some(majority_latency_ms),
            DiskState::Healthy { .. } => None,
        };
        TickActions {
            report: Some(DiskReport {
                write_ms: self.slowest_recent_write_ms(),
                sick_beside_ms,
                asks: needs_reports,
            }),
            needs_test_write: sample.running_write_age_ms.is_none(),
        }
    }

    /// Adds the tick's slowest write to the recent ones, and drops the oldest tick.
    fn record_sample(&mut self, sample: WriteLatencySample) {
        // A write that has only just begun does not show that the disk is quick.
        let long_running_ms = sample
            .running_write_age_ms
            .filter(|running_ms| *running_ms >= SLOW_WRITE_THRESHOLD_MS_MIN);
        let slowest_ms = sample.slowest_write_ms.max(long_running_ms);

        self.recent_write_latencies_ms.push_back(slowest_ms);
        if self.recent_write_latencies_ms.len() > RECENT_WINDOW_TICKS {
            self.recent_write_latencies_ms.pop_front();
        }
    }

    /// The time of this node's slowest write in the last [`RECENT_WINDOW_TICKS`], if there was one.
    fn slowest_recent_write_ms(&self) -> Option<u64> {
        self.recent_write_latencies_ms
            .iter()
            .flatten()
            .copied()
            .max()
    }

    /// The peers' reports that are at most [`RECENT_WINDOW_TICKS`] old.
    fn recent_reports(&self) -> impl Iterator<Item = &DiskReport> {
        self.peer_reports
            .values()
            .filter(|peer| peer.age_ticks <= RECENT_WINDOW_TICKS)
            .map(|peer| &peer.report)
    }

    /// The time within which a majority of the cluster, without this node, has finished all recent
    /// writes. `None` if too few peers have reported one.
    fn majority_latency_ms(&self, cluster_size: usize) -> Option<u64> {
        let mut times_ms: Vec<u64> = self
            .recent_reports()
            .filter_map(|report| report.write_ms)
            .collect();
        times_ms.sort_unstable();
        // The quickest `cluster_size / 2 + 1` peers are a majority. Take the slowest of them.
        times_ms.get(cluster_size / 2).copied()
    }

    /// Whether this node needs its peers' reports: to judge its own disk, or to learn when a sick
    /// peer is healthy again.
    fn needs_peer_reports(&self) -> bool {
        let is_suspect_or_sick = match self.state {
            DiskState::Healthy { slow_for_ms, .. } => slow_for_ms >= DISK_SUSPECT_AFTER_MS,
            DiskState::Sick { .. } => true,
        };
        let has_sick_peer = self
            .peer_reports
            .values()
            .any(|peer| peer.report.sick_beside_ms.is_some());
        is_suspect_or_sick || has_sick_peer
    }

    /// Advances the state of this node's disk, healthy or sick, by one tick. `reported_majority_ms`
    /// is the time within which a majority finishes its writes, if enough peers have reported
    /// theirs lately.
    fn update_state(&mut self, sample: WriteLatencySample, reported_majority_ms: Option<u64>) {
        self.state = match self.state {
            DiskState::Healthy {
                slow_for_ms,
                healthy_for_ms,
            } => self.tick_while_healthy(
                sample,
                reported_majority_ms,
                slow_for_ms,
                healthy_for_ms + TICK_INTERVAL_MS,
            ),
            DiskState::Sick {
                recovery_left_ms,
                majority_latency_ms,
            } => {
                let majority_ms = reported_majority_ms.unwrap_or(majority_latency_ms);
                self.tick_while_sick(sample, majority_ms, recovery_left_ms)
            }
        };
    }

    /// Returns the next state of a healthy disk: sick once slow writes have lasted
    /// [`DISK_SICK_AFTER_MS`]. In that case also sets how long its writes must be quick for it to
    /// recover. `healthy_for_ms` includes this tick.
    fn tick_while_healthy(
        &mut self,
        sample: WriteLatencySample,
        majority_ms: Option<u64>,
        slow_for_ms: u64,
        healthy_for_ms: u64,
    ) -> DiskState {
        if healthy_for_ms >= 2 * RECOVERY_PERIOD_MS.max {
            self.recovery_period_ms = 0;
        }

        let slow_for_ms = match classify_write_speed(sample, majority_ms.unwrap_or(0)) {
            WriteSpeed::Slow { waited_ms } => slow_for_ms + waited_ms,
            WriteSpeed::Quick => slow_for_ms.saturating_sub(TICK_INTERVAL_MS),
            WriteSpeed::Inconclusive => slow_for_ms,
        };
        if slow_for_ms < DISK_SICK_AFTER_MS {
            return DiskState::Healthy {
                slow_for_ms,
                healthy_for_ms,
            };
        }

        // Without reports from a majority, no other node is known to have a quicker disk.
        let Some(majority_latency_ms) = majority_ms else {
            return DiskState::Healthy {
                slow_for_ms: 0,
                healthy_for_ms,
            };
        };
        self.recovery_period_ms = RECOVERY_PERIOD_MS.delay_after(self.recovery_period_ms);
        DiskState::Sick {
            recovery_left_ms: self.recovery_period_ms,
            majority_latency_ms,
        }
    }

    /// Returns the next state of a sick disk: healthy once its writes have been quick for the
    /// remaining `recovery_left_ms`.
    fn tick_while_sick(
        &self,
        sample: WriteLatencySample,
        majority_latency_ms: u64,
        recovery_left_ms: u64,
    ) -> DiskState {
        let recovery_left_ms = match classify_write_speed(sample, majority_latency_ms) {
            WriteSpeed::Slow { .. } => {
                let extended_ms = recovery_left_ms + SLOW_TICK_PENALTY_TICKS * TICK_INTERVAL_MS;
                extended_ms.min(self.recovery_period_ms)
            }
            WriteSpeed::Quick => recovery_left_ms.saturating_sub(TICK_INTERVAL_MS),
            WriteSpeed::Inconclusive => recovery_left_ms,
        };
        if recovery_left_ms == 0 {
            return DiskState::NEWLY_HEALTHY;
        }
        DiskState::Sick {
            recovery_left_ms,
            majority_latency_ms,
        }
    }
}

/// Decides whether the writes in one tick's `sample` were slow. Compares the *quickest* of them
/// with `majority_ms`, the *slowest* recent write of a majority of the nodes. So neither a busy
/// machine nor a single outlier makes a disk look sick.
fn classify_write_speed(sample: WriteLatencySample, majority_ms: u64) -> WriteSpeed {
    let threshold_ms = slow_threshold_ms(majority_ms);
    if let Some(quickest_ms) = sample.quickest_write_ms {
        if quickest_ms < threshold_ms {
            return WriteSpeed::Quick;
        }
        return WriteSpeed::Slow {
            waited_ms: quickest_ms.min(TICK_INTERVAL_MS),
        };
    }

    // No write has finished, but the running one may be slow already.
    match sample.running_write_age_ms {
        Some(running_ms) if running_ms >= threshold_ms => WriteSpeed::Slow {
            waited_ms: running_ms.min(TICK_INTERVAL_MS),
        },
        Some(_) | None => WriteSpeed::Inconclusive,
    }
}

/// The time from which a write is slow, if a majority finishes its writes within `majority_ms`.
fn slow_threshold_ms(majority_ms: u64) -> u64 {
    majority_ms
        .saturating_mul(SLOW_WRITE_FACTOR)
        .max(SLOW_WRITE_THRESHOLD_MS_MIN)
}
