//! Decides whether this node's disk is *sick*: far slower than the disks of a majority of the
//! cluster, or hung.
//!
//! A sick node still answers its peers, so the failure detector sees nothing. But a leader confirms
//! only what its own disk has synced, so a sick node must not lead (`group/sickness.rs`).
//!
//! ```text
//!           slow writes have           slow writes have lasted SICK_MS,
//!           lasted SUSPECT_MS          and a majority is far quicker
//!   well ─────────────────────▶ suspect ──────────────────────────────▶ sick
//!     ▲                            │                                      │
//!     ├── quick writes, or no such majority                               │
//!     └──────────────────────────────────── quick writes for the whole probation
//! ```
//!
//! Each node judges only its own disk, and tells its peers. The reports travel over the peer links,
//! because a change of the metadata would need the disk. While all nodes are well, nothing is sent.
//! Otherwise all nodes report at each tick, and an idle node makes a test write, so that no
//! comparison rests on old write times.
//!
//! Whether a disk is sick decides only which nodes lead. No safety guarantee depends on it: votes
//! and acknowledgements always wait for their sync.
//!
//! This module does no IO and has no clock. It counts the ticks that its caller gives it.

use std::collections::{BTreeMap, VecDeque};

use warren_proto::group::DiskReport;

pub use self::write_times::{Sample, WriteTimes};
use crate::NodeId;

#[cfg(test)]
mod tests;
mod write_times;

/// The interval at which [`DiskHealth::tick`] must be called.
pub const TICK_MS: u64 = 100;
/// A write that takes less than this is never slow, however quick the other disks are. Healthy
/// network volumes take up to half of this.
const SLOW_MS_MIN: u64 = 20;
/// A write is slow if it takes this many times as long as the slowest recent write on the disks of
/// a majority of the nodes.
const SLOW_FACTOR: u64 = 4;
/// When slow writes have lasted this long, the node begins to compare its disk with the others.
const SUSPECT_MS: u64 = 3 * TICK_MS;
/// When slow writes have lasted this long, the disk counts as sick, and its node hands over its
/// leaderships. Including that transfer, clients wait little longer for a hung disk than for a node
/// that stops answering.
const SICK_MS: u64 = 1_500;
/// The shortest probation: the time for which a sick (hung or slow) disk's writes must be quick
/// before it counts as healthy again. Each relapse doubles the probation.
const PROBATION_MS_MIN: u64 = 10_000;
/// The longest time for which a sick disk's writes must be quick before it counts as healthy again
/// (its probation). A disk that has been healthy for twice as long begins with the shortest
/// probation again.
const PROBATION_MS_MAX: u64 = 32 * PROBATION_MS_MIN;
/// While a sick disk has to prove that it is quick again, one tick with slow writes cancels this
/// many ticks with quick ones. So a disk near the limit does not flap between the states.
const SETBACK_TICKS: u64 = 4;
/// The number of ticks for which a write or a peer's report counts as recent.
const RECENT_TICKS: usize = 10;

/// The write times that show a disk to be sick: hung, or far slower than the disks of most nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sickness {
    /// The time of the slowest write in the last second, including the one that is running.
    pub write_ms: u64,
    /// The time within which the disks of a majority finish their writes.
    pub majority_ms: u64,
}

impl Sickness {
    /// Whether the disk's latest writes were quick, so that it only counts as sick until they have
    /// been quick for long enough.
    pub fn is_recovering(self) -> bool {
        self.write_ms < slow_threshold_ms(self.majority_ms)
    }
}

/// What a node knows of its cluster at a tick.
#[derive(Clone, Copy, Debug)]
pub struct Cluster<'a> {
    /// The number of nodes, including this one and those that are down.
    pub size: usize,
    /// The other nodes that are reachable from this one.
    pub reachable: &'a [NodeId],
}

/// What the caller of `DiskHealth::tick` must do: send a report, or make a test write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Actions {
    /// A report to send to all reachable peers.
    pub report: Option<DiskReport>,
    /// Whether to submit an empty synced write, so that the next tick has a write to judge.
    pub probe: bool,
}

/// This node's judgement of its own disk, and what its peers have said about theirs.
#[derive(Debug)]
pub struct DiskHealth {
    this_node: NodeId,
    state: State,
    /// How long this disk's writes must be quick for it to count as healthy again, as set when it
    /// last became sick. 0 if it has not been sick for a long time.
    probation_ms: u64,
    /// The slowest write of each recent tick, oldest first. `None` for a tick without a write.
    recent_writes_ms: VecDeque<Option<u64>>,
    /// The latest report of each reachable peer. A peer that has reported a sick disk counts as
    /// sick until it reports otherwise, because a hung disk may also block the thread that reports.
    peers: BTreeMap<NodeId, PeerReport>,
}

/// Whether this node's disk counts as healthy or as sick (hung or very slow). A disk that is only
/// suspected of being slow is still `Well`.
#[derive(Clone, Copy, Debug)]
enum State {
    Well {
        /// The time that slow writes have lasted, less the time of the quick ticks since.
        slow_ms: u64,
        /// The time since the disk was last sick.
        well_ms: u64,
    },
    Sick {
        /// For how much longer the writes must be quick before the disk counts as healthy again.
        probation_left_ms: u64,
        /// The last known time within which the disks of a majority finish their writes. It is kept
        /// so that a peer that goes away does not change the state.
        majority_ms: u64,
    },
}

impl State {
    /// The state of a healthy disk without any history: at the node's start, and when a sick disk
    /// has recovered.
    const NEWLY_WELL: Self = Self::Well {
        slow_ms: 0,
        well_ms: 0,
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
enum Finding {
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
    /// Creates the state of a node at its start, when it takes all disks to be well.
    pub fn new(this_node: NodeId) -> Self {
        Self {
            this_node,
            state: State::NEWLY_WELL,
            probation_ms: 0,
            recent_writes_ms: VecDeque::new(),
            peers: BTreeMap::new(),
        }
    }

    /// Records a peer's report. It takes effect in [`DiskHealth::sick_nodes`] at once.
    pub fn receive(&mut self, from: NodeId, report: DiskReport) {
        let peer_report = PeerReport {
            report,
            age_ticks: 0,
        };
        self.peers.insert(from, peer_report);
    }

    /// Returns the nodes whose disks are sick (hung or very slow), which may include this one.
    pub fn sick_nodes(&self) -> BTreeMap<NodeId, Sickness> {
        let mut sick_nodes = BTreeMap::new();
        for (node, PeerReport { report, .. }) in &self.peers {
            // Only a sick peer reports the majority's time that it has compared itself with.
            if let Some(majority_ms) = report.sick_beside_ms {
                let sickness = Sickness {
                    write_ms: report.write_ms.unwrap_or(0),
                    majority_ms,
                };
                sick_nodes.insert(*node, sickness);
            }
        }

        if let State::Sick { majority_ms, .. } = self.state {
            let sickness = Sickness {
                write_ms: self.slowest_recent_write_ms().unwrap_or(0),
                majority_ms,
            };
            sick_nodes.insert(self.this_node, sickness);
        }
        sick_nodes
    }

    /// Judges the writes since the last tick, and returns what to send and whether to probe the
    /// disk. Must be called every [`TICK_MS`].
    pub fn tick(&mut self, sample: Sample, cluster: Cluster<'_>) -> Actions {
        self.peers
            .retain(|node, _| cluster.reachable.contains(node));
        for peer in self.peers.values_mut() {
            peer.age_ticks = peer.age_ticks.saturating_add(1);
        }

        self.record_sample(sample);
        self.update_state(sample, self.majority_ms(cluster.size));

        let needs_reports = self.needs_peer_reports();
        let is_asked_to_report = self.recent_reports().any(|report| report.asks);
        let should_report = needs_reports || is_asked_to_report;
        if !should_report || cluster.reachable.is_empty() {
            return Actions::default();
        }

        let sick_beside_ms = match self.state {
            State::Sick { majority_ms, .. } => Some(majority_ms),
            State::Well { .. } => None,
        };
        Actions {
            report: Some(DiskReport {
                write_ms: self.slowest_recent_write_ms(),
                sick_beside_ms,
                asks: needs_reports,
            }),
            probe: sample.running_ms.is_none(),
        }
    }

    /// Adds the tick's slowest write to the recent ones, and forgets the oldest tick.
    fn record_sample(&mut self, sample: Sample) {
        // A write that has only just begun does not show that the disk is quick.
        let long_running_ms = sample
            .running_ms
            .filter(|running_ms| *running_ms >= SLOW_MS_MIN);
        let slowest_ms = sample.slowest_ms.max(long_running_ms);

        self.recent_writes_ms.push_back(slowest_ms);
        if self.recent_writes_ms.len() > RECENT_TICKS {
            self.recent_writes_ms.pop_front();
        }
    }

    /// The time of this node's slowest write in the last [`RECENT_TICKS`], if there was one.
    fn slowest_recent_write_ms(&self) -> Option<u64> {
        self.recent_writes_ms.iter().flatten().copied().max()
    }

    /// The peers' reports that are at most [`RECENT_TICKS`] old.
    fn recent_reports(&self) -> impl Iterator<Item = &DiskReport> {
        self.peers
            .values()
            .filter(|peer| peer.age_ticks <= RECENT_TICKS)
            .map(|peer| &peer.report)
    }

    /// The time within which a majority of the cluster, without this node, has finished all recent
    /// writes. `None` if too few peers have reported one.
    fn majority_ms(&self, cluster_size: usize) -> Option<u64> {
        let mut times_ms: Vec<u64> = self
            .recent_reports()
            .filter_map(|report| report.write_ms)
            .collect();
        times_ms.sort_unstable();
        // The quickest `cluster_size / 2 + 1` peers are a majority. Take the slowest of them.
        times_ms.get(cluster_size / 2).copied()
    }

    /// Whether this node needs its peers' reports: to judge its own disk, or to learn when a sick
    /// peer is well again.
    fn needs_peer_reports(&self) -> bool {
        let is_suspect_or_sick = match self.state {
            State::Well { slow_ms, .. } => slow_ms >= SUSPECT_MS,
            State::Sick { .. } => true,
        };
        let has_sick_peer = self
            .peers
            .values()
            .any(|peer| peer.report.sick_beside_ms.is_some());
        is_suspect_or_sick || has_sick_peer
    }

    /// Advances the state of this node's disk, healthy or sick, by one tick. `reported_majority_ms`
    /// is the time within which a majority finishes its writes, if enough peers have reported
    /// theirs lately.
    fn update_state(&mut self, sample: Sample, reported_majority_ms: Option<u64>) {
        self.state = match self.state {
            State::Well { slow_ms, well_ms } => {
                self.tick_while_well(sample, reported_majority_ms, slow_ms, well_ms + TICK_MS)
            }
            State::Sick {
                probation_left_ms,
                majority_ms,
            } => {
                let majority_ms = reported_majority_ms.unwrap_or(majority_ms);
                self.tick_while_sick(sample, majority_ms, probation_left_ms)
            }
        };
    }

    /// Returns the next state of a healthy disk: sick once slow writes have lasted [`SICK_MS`]. In
    /// that case also sets how long its writes must be quick for it to recover. `well_ms` includes
    /// this tick.
    fn tick_while_well(
        &mut self,
        sample: Sample,
        majority_ms: Option<u64>,
        slow_ms: u64,
        well_ms: u64,
    ) -> State {
        if well_ms >= 2 * PROBATION_MS_MAX {
            self.probation_ms = 0;
        }

        let slow_ms = match judge_writes(sample, majority_ms.unwrap_or(0)) {
            Finding::Slow { waited_ms } => slow_ms + waited_ms,
            Finding::Quick => slow_ms.saturating_sub(TICK_MS),
            Finding::Inconclusive => slow_ms,
        };
        if slow_ms < SICK_MS {
            return State::Well { slow_ms, well_ms };
        }

        // Without a majority to compare with, nobody could lead better.
        let Some(majority_ms) = majority_ms else {
            return State::Well {
                slow_ms: 0,
                well_ms,
            };
        };
        self.probation_ms = (2 * self.probation_ms).clamp(PROBATION_MS_MIN, PROBATION_MS_MAX);
        State::Sick {
            probation_left_ms: self.probation_ms,
            majority_ms,
        }
    }

    /// Returns the next state of a sick disk: healthy once its writes have been quick for the
    /// remaining `probation_left_ms`.
    fn tick_while_sick(&self, sample: Sample, majority_ms: u64, probation_left_ms: u64) -> State {
        let probation_left_ms = match judge_writes(sample, majority_ms) {
            Finding::Slow { .. } => {
                let extended_ms = probation_left_ms + SETBACK_TICKS * TICK_MS;
                extended_ms.min(self.probation_ms)
            }
            Finding::Quick => probation_left_ms.saturating_sub(TICK_MS),
            Finding::Inconclusive => probation_left_ms,
        };
        if probation_left_ms == 0 {
            return State::NEWLY_WELL;
        }
        State::Sick {
            probation_left_ms,
            majority_ms,
        }
    }
}

/// Decides whether the writes in one tick's `sample` were slow. Compares the *quickest* of them
/// with `majority_ms`, the *slowest* recent write of a majority of the nodes. So neither a busy
/// machine nor a single outlier makes a disk look sick.
fn judge_writes(sample: Sample, majority_ms: u64) -> Finding {
    let threshold_ms = slow_threshold_ms(majority_ms);
    if let Some(quickest_ms) = sample.quickest_ms {
        if quickest_ms < threshold_ms {
            return Finding::Quick;
        }
        return Finding::Slow {
            waited_ms: quickest_ms.min(TICK_MS),
        };
    }

    // No write has finished, but the running one may be slow already.
    match sample.running_ms {
        Some(running_ms) if running_ms >= threshold_ms => Finding::Slow {
            waited_ms: running_ms.min(TICK_MS),
        },
        Some(_) | None => Finding::Inconclusive,
    }
}

/// The time from which a write is slow, if a majority finishes its writes within `majority_ms`.
fn slow_threshold_ms(majority_ms: u64) -> u64 {
    majority_ms.saturating_mul(SLOW_FACTOR).max(SLOW_MS_MIN)
}
