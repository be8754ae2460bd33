//! The node's clock: the wall-clock time at process start plus the elapsed time, including system suspend.
//!
//! Setting the wall clock causes no jump, and so triggers no deadlines. Instead the node's clock slews towards the wall
//! clock by at most one part in [`SLEW_DIVISOR`].
//!
//! A node that was started with a wrong wall clock uses the time of the other nodes. They report their time before that
//! node can lead a queue, so that no message expires too early. Such a node is *skewed*: it also hands the queues that
//! it leads to other replicas, see `queue/placement.rs`.
//!
//! A wall clock that is set wrong later drags the node's clock along, so the nodes also query each other's time
//! periodically. Only prompt answers count: see [`offset_ms`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{LazyLock, Mutex, PoisonError};

use warren_cluster::NodeId;
use warren_host::up_ms;
pub use warren_host::wall_ms;

/// The clock is slewed by at most 1 ms per this many elapsed milliseconds.
const SLEW_DIVISOR: i64 = 100;
/// How often the wall clock is sampled, in milliseconds.
const SAMPLE_MS: u64 = 100;
/// A wall-clock jump of this many milliseconds or more is logged.
const JUMP_WARN_MS: u64 = 60_000;

/// The system's uptime in milliseconds when this node's [`Clock`] was started (on first use), and that clock. The
/// clock's elapsed time is measured from this uptime.
static CLOCK: LazyLock<(u64, Clock)> = LazyLock::new(|| (up_ms(), Clock::new(wall_ms())));

/// The smallest clock skew between nodes that is corrected, in milliseconds. Smaller skew is left to the operators,
/// because network delay distorts the measurement.
const SKEW_MIN_MS: u64 = 10_000;
/// A node stays skewed until its skew is below this. Without the hysteresis, a clock that has drifted to
/// [`SKEW_MIN_MS`] would change its state with every measurement.
const SKEW_END_MS: u64 = SKEW_MIN_MS / 2;
/// The longest round trip of a time query whose answer counts. A measurement is off by at most half of this.
const ROUND_TRIP_MAX_MS: u64 = 1_000;

/// How far the other nodes' clocks were ahead of this one's at their last reports.
static OTHERS: Mutex<BTreeMap<NodeId, i64>> = Mutex::new(BTreeMap::new());
/// The milliseconds that are added to this node's clock to make it agree with the other nodes.
static CORRECTION_MS: AtomicI64 = AtomicI64::new(0);

/// The time, in milliseconds since 1970.
pub fn now_ms() -> u64 {
    own_ms().saturating_add_signed(CORRECTION_MS.load(Ordering::Relaxed))
}

/// This node's own time, without the correction towards the other nodes' clocks.
pub fn own_ms() -> u64 {
    let (start_ms, clock) = &*CLOCK;
    let passed_ms = up_ms().saturating_sub(*start_ms);
    match CORRECTION_MS.load(Ordering::Relaxed) {
        0 => clock.read(passed_ms, wall_ms),
        // Do not slew while a correction applies: if the wall clock were repaired, slewing towards it would move the
        // corrected time away from the other nodes' time.
        _ => clock.time(passed_ms),
    }
}

/// How far another node's clock is ahead, if it answered `time_ms` to a query that this node sent at `asked_ms`, and
/// the answer arrived at `answered_ms`. `None` if the round trip took too long, as after a partition or with a frozen
/// node: the delay would look like skew.
pub fn offset_ms(asked_ms: u64, time_ms: u64, answered_ms: u64) -> Option<i64> {
    let round_trip_ms = answered_ms.checked_sub(asked_ms)?;
    let midpoint_ms = asked_ms + round_trip_ms / 2;
    (round_trip_ms <= ROUND_TRIP_MAX_MS).then_some(time_ms.cast_signed().saturating_sub(midpoint_ms.cast_signed()))
}

/// Records that the clock of `node` is `off_ms` ahead, and updates this node's correction. Returns the skewed nodes,
/// which may include this node, `own`. `was_skewed` returns whether a node was skewed in the previous comparison.
pub fn compare(own: NodeId, node: NodeId, off_ms: i64, was_skewed: impl Fn(NodeId) -> bool) -> BTreeSet<NodeId> {
    let mut others = OTHERS.lock().unwrap_or_else(PoisonError::into_inner);
    others.insert(node, off_ms);
    // Two nodes cannot tell whose clock is right. If the cluster was larger before, the correction from that time stays
    // in force.
    if others.len() < 2 {
        return BTreeSet::new();
    }
    let before_ms = CORRECTION_MS.load(Ordering::Relaxed);
    let correction_ms = correction(&others, before_ms);
    CORRECTION_MS.store(correction_ms, Ordering::Relaxed);
    if correction_ms.abs_diff(before_ms) >= SKEW_MIN_MS {
        let off_s = -correction_ms / 1_000;
        tracing::warn!(off_s, "this node's clock differs from those of the other nodes; it uses their time");
    }
    skewed(own, &others, was_skewed)
}

/// Leaves the nodes that were removed from the cluster out of later comparisons.
pub fn forget(is_gone: impl Fn(NodeId) -> bool) {
    let mut others = OTHERS.lock().unwrap_or_else(PoisonError::into_inner);
    others.retain(|node, _| !is_gone(*node));
}

/// The nodes whose clocks do not agree with a majority. None if no majority agrees, because then any clock may be right.
fn skewed(own: NodeId, others: &BTreeMap<NodeId, i64>, was_skewed: impl Fn(NodeId) -> bool) -> BTreeSet<NodeId> {
    let mut all = others.clone();
    all.insert(own, 0);
    let is_skewed = |node: &NodeId| {
        let limit_ms = skew_limit_ms(was_skewed(*node));
        let close = all.values().filter(|off_ms| off_ms.abs_diff(all[node]) < limit_ms);
        2 * close.count() <= all.len()
    };
    let nodes: BTreeSet<NodeId> = all.keys().copied().filter(is_skewed).collect();
    if nodes.len() < all.len() { nodes } else { BTreeSet::new() }
}

/// The correction for this node's clock: the median offset of all nodes, or 0 if that is small. The previous
/// correction, `before_ms`, is kept within the error of the measurements, so that the corrected time does not jitter.
fn correction(others: &BTreeMap<NodeId, i64>, before_ms: i64) -> i64 {
    let mut all: Vec<i64> = others.values().copied().chain([0]).collect();
    all.sort_unstable();
    // With an even number of nodes there are two medians: take the one closer to zero.
    let middle = [all[(all.len() - 1) / 2], all[all.len() / 2]];
    let median = middle.into_iter().min_by_key(|off_ms| off_ms.abs()).unwrap_or_default();
    if median.unsigned_abs() < skew_limit_ms(before_ms != 0) {
        0
    } else if median.abs_diff(before_ms) <= ROUND_TRIP_MAX_MS {
        before_ms
    } else {
        median
    }
}

/// The smallest offset at which a clock counts as skewed.
fn skew_limit_ms(was_skewed: bool) -> u64 {
    if was_skewed { SKEW_END_MS } else { SKEW_MIN_MS }
}

/// A clock that slews towards the wall clock instead of jumping. Times are in milliseconds.
struct Clock {
    /// The wall-clock time when this clock was created.
    start_ms: u64,
    /// The sum of the gradual adjustments towards the wall clock so far.
    slew_ms: AtomicI64,
    /// The elapsed time at the last sample of the wall clock.
    sampled_ms: AtomicU64,
    /// The difference between the wall clock and this clock when the wall clock was last sampled.
    off_ms: AtomicI64,
}

impl Clock {
    fn new(start_ms: u64) -> Self {
        Self { start_ms, slew_ms: AtomicI64::new(0), sampled_ms: AtomicU64::new(0), off_ms: AtomicI64::new(0) }
    }

    /// The clock's time in milliseconds, `passed_ms` after it was started. Once per sampling interval, this also slews
    /// the clock towards the wall clock.
    fn read(&self, passed_ms: u64, wall_ms: impl FnOnce() -> u64) -> u64 {
        let sampled_ms = self.sampled_ms.load(Ordering::Relaxed);
        let since_ms = passed_ms.saturating_sub(sampled_ms);
        // If several threads find a sample due, only one takes it.
        let looks = since_ms >= SAMPLE_MS
            && self.sampled_ms.compare_exchange(sampled_ms, passed_ms, Ordering::Relaxed, Ordering::Relaxed).is_ok();
        if looks {
            let off_ms = wall_ms().cast_signed().saturating_sub(self.time(passed_ms).cast_signed());
            // Limit each adjustment to that of one sampling interval, even after a long idle time, or concurrent
            // readers would see a jump.
            let most_ms = SAMPLE_MS.cast_signed() / SLEW_DIVISOR;
            self.slew_ms.fetch_add(off_ms.clamp(-most_ms, most_ms), Ordering::Relaxed);
            self.tell(off_ms);
        }
        self.time(passed_ms)
    }

    fn time(&self, passed_ms: u64) -> u64 {
        let steady_ms = self.start_ms.saturating_add(passed_ms);
        steady_ms.saturating_add_signed(self.slew_ms.load(Ordering::Relaxed))
    }

    /// Logs a warning, once for each jump of the wall clock.
    fn tell(&self, off_ms: i64) {
        let before_ms = self.off_ms.swap(off_ms, Ordering::Relaxed);
        if off_ms.abs_diff(before_ms) >= JUMP_WARN_MS {
            tracing::warn!(
                off_s = off_ms / 1_000,
                "the wall clock was set; the node's time follows it slowly, and takes it over at the next start"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_most_others_differ_from_is_corrected() {
        const HOUR: i64 = 3_600_000;
        let check = |others: &[i64], expected| {
            let others = (1..).zip(others.iter().copied()).collect();
            assert_eq!(correction(&others, 0), expected, "{others:?}");
        };
        check(&[], 0);
        check(&[HOUR], 0);
        check(&[HOUR, 3], 0);
        check(&[HOUR, HOUR + 5], HOUR);
        check(&[-HOUR, -HOUR + 5], -HOUR + 5);
        check(&[2_000, 2_500], 0);
        check(&[HOUR, HOUR, 4, 5], 0);
        check(&[HOUR, HOUR + 1, HOUR + 2, 5], HOUR);
    }

    #[test]
    fn a_node_is_skewed_only_if_a_majority_agrees_on_another_time() {
        const HOUR: i64 = 3_600_000;
        let check = |others: &[i64], expected: &[NodeId]| {
            let others = (2..).zip(others.iter().copied()).collect();
            assert_eq!(Vec::from_iter(skewed(1, &others, |_| false)), expected, "{others:?}");
        };
        check(&[], &[]);
        check(&[HOUR], &[]);
        check(&[HOUR, -HOUR], &[]);
        check(&[2_000, -2_000], &[]);
        check(&[HOUR, 3], &[2]);
        check(&[HOUR, HOUR + 5], &[1]);
        check(&[HOUR, HOUR, 4, 5], &[2, 3]);
    }

    #[test]
    fn a_late_answer_is_not_taken_for_skew() {
        assert_eq!(offset_ms(50_000, 50_010, 50_020), Some(0));
        assert_eq!(offset_ms(50_000, 62_010, 50_020), Some(12_000));
        assert_eq!(offset_ms(50_000, 38_010, 50_020), Some(-12_000));
        // First the asking node is frozen for 30 s, then the answering one.
        assert_eq!(offset_ms(50_000, 50_010, 80_000), None);
        assert_eq!(offset_ms(50_000, 80_000, 80_010), None);
        // The query was sent by an earlier incarnation of this node, whose clock was ahead, so the round trip seems
        // negative.
        assert_eq!(offset_ms(90_000, 50_010, 50_020), None);
    }

    #[test]
    fn a_clock_near_the_limit_keeps_its_state() {
        let check = |off_ms: i64, before_ms: i64, expected_ms: i64| {
            let others = BTreeMap::from([(2, off_ms), (3, off_ms)]);
            assert_eq!(correction(&others, before_ms), expected_ms, "{off_ms}");
            let nodes = skewed(1, &others, |node| node == 1 && before_ms != 0);
            assert_eq!(nodes.contains(&1), expected_ms != 0, "{off_ms}");
        };
        check(-9_990, 0, 0);
        check(-10_010, 0, -10_010);
        check(-9_990, -10_010, -10_010);
        check(-12_000, -10_010, -12_000);
        check(-4_000, -10_010, 0);
    }

    #[test]
    fn a_wall_clock_that_jumps_is_followed_slowly() {
        for (jump_ms, least_ms, most_ms) in [(3_600_000_i64, 0, 600), (-3_600_000, -600, 0)] {
            let clock = Clock::new(1_000_000_000_000);
            let mut last_ms = 0;
            for passed_ms in (0..=60_000_u64).step_by(7) {
                let wall_ms = (1_000_000_000_000 + passed_ms).saturating_add_signed(jump_ms);
                let now_ms = clock.read(passed_ms, || wall_ms);
                let off_ms = now_ms.cast_signed() - (1_000_000_000_000 + passed_ms.cast_signed());
                assert!((least_ms..=most_ms).contains(&off_ms), "{off_ms} after {passed_ms}");
                assert!(now_ms > last_ms, "it went back by {}", last_ms - now_ms);
                last_ms = now_ms;
            }
            let off_ms = last_ms.cast_signed() - 1_000_000_060_000;
            assert!(off_ms.abs() >= 500, "it does not follow: {off_ms}");
        }
    }

    #[test]
    fn a_wall_clock_that_drifts_is_kept_up_with() {
        let clock = Clock::new(5_000);
        for passed_ms in (0..=600_000_u64).step_by(30) {
            let wall_ms = 5_000 + passed_ms + passed_ms / 1_000;
            let now_ms = clock.read(passed_ms, || wall_ms);
            assert!(now_ms.abs_diff(wall_ms) <= 2, "{now_ms}, not {wall_ms}");
        }
    }
}
