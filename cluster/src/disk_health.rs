//! Decides whether this node's disk is *sick*: far slower than the disks of a majority of the
//! cluster, or hung.
//!
//! A sick node is heard, so the failure detector sees nothing. But a leader confirms only what its
//! own disk has synced, so a sick node must not lead (`group/sickness.rs`).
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
//! Otherwise all nodes report at each tick, and an idle node probes its disk, so that no comparison
//! rests on old times.
//!
//! The verdict decides only who leads. Nothing that is promised depends on it: votes and
//! acknowledgements always wait for their sync.
//!
//! This is a core: it has no clock, and counts the ticks that its shell gives it.

use std::collections::{BTreeMap, VecDeque};

use warren_proto::group::DiskReport;

pub use self::write_times::{Sample, WriteTimes};
use crate::NodeId;

#[cfg(test)]
mod tests;
mod write_times;

/// The interval at which the shell calls [`DiskHealth::tick`].
pub const TICK_MS: u64 = 100;
/// A quicker write is never slow, however quick the other disks are. Healthy network volumes take
/// up to half of this.
const SLOW_MS_MIN: u64 = 20;
/// A write is slow if it takes this many times as long as the slowest recent write of a majority.
const FAR_SLOWER: u64 = 4;
/// When slow writes have lasted this long, the node begins to compare its disk with the others.
const SUSPECT_MS: u64 = 3 * TICK_MS;
/// When slow writes have lasted this long, the disk is sick. With the leader transfer that follows,
/// clients wait for a hung disk little longer than for a silent node.
const SICK_MS: u64 = 1_500;
/// For how long the writes of a sick disk must be quick before it is well. Each relapse doubles
/// that.
const PROBATION_MS_MIN: u64 = 10_000;
/// The longest probation. A disk that has been well for twice as long begins with the shortest one
/// again.
const PROBATION_MS_MAX: u64 = 32 * PROBATION_MS_MIN;
/// During the probation, one slow tick undoes so many quick ones. A disk near the limit thus keeps
/// its state.
const SETBACK_TICKS: u64 = 4;
/// For so many ticks a write counts as recent, and so does a peer's report.
const RECENT_TICKS: usize = 10;

/// The evidence against a sick disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sickness {
    /// The time of the slowest write in the last second, including the one that is running.
    pub write_ms: u64,
    /// The time within which the disks of a majority finish their writes.
    pub majority_ms: u64,
}

impl Sickness {
    /// Whether the latest writes were quick, so that only the probation keeps the disk sick.
    pub fn is_recovering(self) -> bool {
        self.write_ms < slow_from_ms(self.majority_ms)
    }
}

/// What a node knows of its cluster at a tick.
#[derive(Clone, Copy, Debug)]
pub struct Cluster<'a> {
    /// The number of nodes, including this one and those that are down.
    pub size: usize,
    /// The other nodes that this one hears.
    pub reachable: &'a [NodeId],
}

/// What the shell must do after a tick.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Actions {
    /// A report to send to all reachable peers.
    pub report: Option<DiskReport>,
    /// Whether to submit an empty synced write, so that the next tick has a time.
    pub probe: bool,
}

/// This node's judgement of its own disk, and what its peers have said about theirs.
#[derive(Debug)]
pub struct DiskHealth {
    own: NodeId,
    state: State,
    /// The length of the present probation, or of the last one. 0 if there has been none for a long
    /// time.
    probation_ms: u64,
    /// The slowest write of each recent tick, oldest first. `None` for a tick without a write.
    recent_ms: VecDeque<Option<u64>>,
    /// The latest report of each reachable peer. A verdict in it stands until the peer withdraws
    /// it, because a hung disk may also block the thread that reports.
    peers: BTreeMap<NodeId, Received>,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Well {
        /// The time that slow writes have lasted, less the time of the quick ticks since.
        slow_ms: u64,
        /// The time since the disk was last sick.
        well_ms: u64,
    },
    Sick {
        /// What is left of the probation.
        left_ms: u64,
        /// The last known time of a majority's writes. A peer that goes away does not make this
        /// disk better.
        majority_ms: u64,
    },
}

#[derive(Clone, Copy, Debug)]
struct Received {
    report: DiskReport,
    age_ticks: usize,
}

/// What the writes of one tick say about the disk.
#[derive(Clone, Copy, Debug)]
enum Finding {
    /// Every write was slow. Holds the part of the tick that a client has certainly waited, in
    /// milliseconds.
    Slow(u64),
    /// At least one write was quick.
    Quick,
    /// No write has finished, and none has run for long.
    Nothing,
}

impl DiskHealth {
    /// The state of node `own` at its start: all disks are well.
    pub fn new(own: NodeId) -> Self {
        let state = State::Well {
            slow_ms: 0,
            well_ms: 0,
        };
        Self {
            own,
            state,
            probation_ms: 0,
            recent_ms: VecDeque::new(),
            peers: BTreeMap::new(),
        }
    }

    /// Records a peer's report. It takes effect in [`DiskHealth::sick_nodes`] at once.
    pub fn receive(&mut self, from: NodeId, report: DiskReport) {
        self.peers.insert(
            from,
            Received {
                report,
                age_ticks: 0,
            },
        );
    }

    /// The nodes whose disks are sick, which may include this one.
    pub fn sick_nodes(&self) -> BTreeMap<NodeId, Sickness> {
        let mut sick = BTreeMap::new();
        for (node, Received { report, .. }) in &self.peers {
            if let Some(majority_ms) = report.sick_beside_ms {
                sick.insert(
                    *node,
                    Sickness {
                        write_ms: report.write_ms.unwrap_or(0),
                        majority_ms,
                    },
                );
            }
        }
        if let State::Sick { majority_ms, .. } = self.state {
            sick.insert(
                self.own,
                Sickness {
                    write_ms: self.write_ms().unwrap_or(0),
                    majority_ms,
                },
            );
        }
        sick
    }

    /// Judges the writes since the last tick.
    pub fn tick(&mut self, sample: Sample, cluster: Cluster<'_>) -> Actions {
        self.peers
            .retain(|node, _| cluster.reachable.contains(node));
        for received in self.peers.values_mut() {
            received.age_ticks = received.age_ticks.saturating_add(1);
        }

        self.remember(sample);
        self.state = self.next_state(sample, self.majority_ms(cluster.size));

        let asks = self.has_doubts();
        let is_asked = self.recent_reports().any(|report| report.asks);
        if cluster.reachable.is_empty() || !(asks || is_asked) {
            return Actions::default();
        }

        let sick_beside_ms = match self.state {
            State::Sick { majority_ms, .. } => Some(majority_ms),
            State::Well { .. } => None,
        };
        Actions {
            report: Some(DiskReport {
                write_ms: self.write_ms(),
                sick_beside_ms,
                asks,
            }),
            probe: sample.running_ms.is_none(),
        }
    }

    fn remember(&mut self, sample: Sample) {
        // A write that has only just begun does not show that the disk is quick.
        let long_running_ms = sample
            .running_ms
            .filter(|running_ms| *running_ms >= SLOW_MS_MIN);
        self.recent_ms
            .push_back(sample.slowest_ms.max(long_running_ms));
        if self.recent_ms.len() > RECENT_TICKS {
            self.recent_ms.pop_front();
        }
    }

    /// The time of this node's slowest recent write.
    fn write_ms(&self) -> Option<u64> {
        self.recent_ms.iter().flatten().copied().max()
    }

    fn recent_reports(&self) -> impl Iterator<Item = &DiskReport> {
        let recent = self
            .peers
            .values()
            .filter(|received| received.age_ticks <= RECENT_TICKS);
        recent.map(|received| &received.report)
    }

    /// The time within which a majority of the cluster, without this node, has finished all recent
    /// writes. `None` if too few peers have reported one.
    fn majority_ms(&self, cluster_size: usize) -> Option<u64> {
        let mut times_ms: Vec<u64> = self
            .recent_reports()
            .filter_map(|report| report.write_ms)
            .collect();
        times_ms.sort_unstable();
        times_ms.get(cluster_size / 2).copied()
    }

    /// Whether this node needs its peers' reports: to judge its own disk, or to learn when a sick
    /// peer is well again.
    fn has_doubts(&self) -> bool {
        let doubts_own_disk = match self.state {
            State::Well { slow_ms, .. } => slow_ms >= SUSPECT_MS,
            State::Sick { .. } => true,
        };
        doubts_own_disk
            || self
                .peers
                .values()
                .any(|received| received.report.sick_beside_ms.is_some())
    }

    fn next_state(&mut self, sample: Sample, reported_ms: Option<u64>) -> State {
        match self.state {
            State::Well { slow_ms, well_ms } => {
                let well_ms = well_ms + TICK_MS;
                if well_ms >= 2 * PROBATION_MS_MAX {
                    self.probation_ms = 0;
                }

                let slow_ms = match judge(sample, reported_ms.unwrap_or(0)) {
                    Finding::Slow(waited_ms) => slow_ms + waited_ms,
                    Finding::Quick => slow_ms.saturating_sub(TICK_MS),
                    Finding::Nothing => slow_ms,
                };
                if slow_ms < SICK_MS {
                    return State::Well { slow_ms, well_ms };
                }

                // Without a majority to compare with, nobody could lead better.
                let Some(majority_ms) = reported_ms else {
                    return State::Well {
                        slow_ms: 0,
                        well_ms,
                    };
                };
                self.probation_ms =
                    (2 * self.probation_ms).clamp(PROBATION_MS_MIN, PROBATION_MS_MAX);
                State::Sick {
                    left_ms: self.probation_ms,
                    majority_ms,
                }
            }
            State::Sick {
                left_ms,
                majority_ms,
            } => {
                let majority_ms = reported_ms.unwrap_or(majority_ms);
                let left_ms = match judge(sample, majority_ms) {
                    Finding::Slow(_) => self.probation_ms.min(left_ms + SETBACK_TICKS * TICK_MS),
                    Finding::Quick => left_ms.saturating_sub(TICK_MS),
                    Finding::Nothing => left_ms,
                };
                if left_ms == 0 {
                    return State::Well {
                        slow_ms: 0,
                        well_ms: 0,
                    };
                }
                State::Sick {
                    left_ms,
                    majority_ms,
                }
            }
        }
    }
}

/// Compares the *quickest* write of a tick with the *slowest* recent one of a majority, so that
/// neither a busy machine nor a single outlier makes a disk look sick.
fn judge(sample: Sample, majority_ms: u64) -> Finding {
    let slow_from_ms = slow_from_ms(majority_ms);
    match (sample.quickest_ms, sample.running_ms) {
        (Some(quickest_ms), _) if quickest_ms < slow_from_ms => Finding::Quick,
        (Some(quickest_ms), _) => Finding::Slow(quickest_ms.min(TICK_MS)),
        (None, Some(running_ms)) if running_ms >= slow_from_ms => {
            Finding::Slow(running_ms.min(TICK_MS))
        }
        (None, _) => Finding::Nothing,
    }
}

/// The time from which a write is slow, if a majority finishes its writes within `majority_ms`.
fn slow_from_ms(majority_ms: u64) -> u64 {
    majority_ms.saturating_mul(FAR_SLOWER).max(SLOW_MS_MIN)
}
