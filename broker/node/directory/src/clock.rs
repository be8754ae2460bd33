//! The node's clock: the wall-clock time at process start plus the elapsed time, including system
//! suspend.
//!
//! Setting the wall clock causes no jump, and so triggers no deadlines. The node's clock slews
//! towards the wall clock by at most one part in `SLEW_DIVISOR`, and not at all if that is far
//! off (`WALL_JUMP_THRESHOLD_MS`).
//!
//! Actors measure time with this clock, [`node_time_ms`]. It may have been wrong at the start, so
//! the nodes compare their clocks when they connect and then periodically. From those comparisons,
//! `clock/agreement.rs` derives the offset to the cluster time, on which the queues' times are
//! based (`cluster/src/group/clock.rs`), and the set of *skewed* nodes. A skewed node transfers the
//! leadership of its queues to other replicas, see `queue/placement.rs`.
//!
//! The *cluster time* is the time on which most nodes' clocks agree. A node is skewed if its clock
//! is far from that. A *correction* is a forward jump of the cluster time.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use warren_cluster::group::{ClockOffset, SharedClockOffset};
use warren_host::system_uptime_ms;
pub use warren_host::wall_clock_ms;

pub(crate) use self::agreement::ClockAgreement;
pub use self::agreement::{SKEW_THRESHOLD_MS, SavedClockState};

mod agreement;

/// How often a node asks the others for their time, in milliseconds.
pub const QUERY_INTERVAL_MS: u64 = 5_000;
/// The clock is slewed by at most 1 ms per this many elapsed milliseconds.
const SLEW_DIVISOR: i64 = 100;
/// How often the wall clock is sampled, in milliseconds.
const WALL_SAMPLE_INTERVAL_MS: u64 = 100;
/// If the wall clock differs from the node's clock by this many milliseconds or more, it is taken
/// to have been set. That is logged, and the node's clock does not follow: slewing would take a
/// hundred times as long as the difference, and deadlines would come early all that time.
const WALL_JUMP_THRESHOLD_MS: u64 = 60_000;

/// The system's uptime in milliseconds when this node's [`SlewingClock`] was started (on first
/// use), and that clock. The clock's elapsed time is measured from this uptime.
static NODE_CLOCK: LazyLock<(u64, SlewingClock)> =
    LazyLock::new(|| (system_uptime_ms(), SlewingClock::new(wall_clock_ms())));

/// The answer to a time query is ignored if its round trip took longer than this. So a measurement
/// is off by at most half of this time.
const ROUND_TRIP_MAX_MS: u64 = 1_000;

/// How far the time that most nodes agree on is ahead of this node's clock. The node's directory
/// keeps it up to date.
pub static CLUSTER_TIME_OFFSET: LazyLock<SharedClockOffset> =
    LazyLock::new(SharedClockOffset::disputed);

/// The time that a majority of the nodes agrees on, in milliseconds since 1970; `None` until there
/// is such a majority.
pub fn cluster_time_ms() -> Option<u64> {
    match CLUSTER_TIME_OFFSET.get() {
        ClockOffset::Agreed(offset_ms) => Some(node_time_ms().saturating_add_signed(offset_ms)),
        ClockOffset::Disputed { .. } => None,
    }
}

/// How many milliseconds have passed since the cluster time `since_ms`. Forward jumps of the
/// cluster time do not count. 0 while the nodes have not agreed on a cluster time.
pub fn age_ms(since_ms: u64) -> u64 {
    let now_ms = cluster_time_ms().unwrap_or(0);
    now_ms.saturating_sub(CLUSTER_TIME_OFFSET.apply_correction_ms(since_ms))
}

/// The best estimate of the time, in milliseconds since 1970: the cluster time if there is one, or
/// else this node's time. It can jump.
pub fn now_ms() -> u64 {
    cluster_time_ms().unwrap_or_else(node_time_ms)
}

/// This node's own time, in milliseconds since 1970. It never jumps.
pub fn node_time_ms() -> u64 {
    let (start_ms, clock) = &*NODE_CLOCK;
    let passed_ms = system_uptime_ms().saturating_sub(*start_ms);
    match CLUSTER_TIME_OFFSET.get() {
        ClockOffset::Agreed(0) => clock.read_and_slew(passed_ms, wall_clock_ms),
        // Do not slew unless a majority agrees with this node's clock. An operator may repair the
        // wall clock later, and slewing towards it would also move the times that are derived from
        // this clock.
        ClockOffset::Agreed(_) | ClockOffset::Disputed { .. } => {
            clock.read_without_slewing(passed_ms)
        }
    }
}

/// How far another node's clock is ahead, if it answered `time_ms` to a query that this node sent
/// at `asked_ms`, and the answer arrived at `answered_ms`. `None` if the round trip took too long,
/// as after a partition or with a frozen node: the delay would look like skew.
pub fn peer_offset_ms(asked_ms: u64, time_ms: u64, answered_ms: u64) -> Option<i64> {
    let round_trip_ms = answered_ms.checked_sub(asked_ms)?;
    let midpoint_ms = asked_ms + round_trip_ms / 2;
    if round_trip_ms > ROUND_TRIP_MAX_MS {
        return None;
    }
    Some(
        time_ms
            .cast_signed()
            .saturating_sub(midpoint_ms.cast_signed()),
    )
}

/// A clock that slews towards the wall clock instead of jumping. Times are in milliseconds.
struct SlewingClock {
    /// The wall-clock time when this clock was created.
    started_at_ms: u64,
    /// The sum of the gradual adjustments towards the wall clock so far.
    total_slew_ms: AtomicI64,
    /// The elapsed time at the last sample of the wall clock.
    last_sample_elapsed_ms: AtomicU64,
    /// The difference between the wall clock and this clock when the wall clock was last sampled.
    wall_clock_offset_ms: AtomicI64,
}

impl SlewingClock {
    fn new(started_at_ms: u64) -> Self {
        Self {
            started_at_ms,
            total_slew_ms: AtomicI64::new(0),
            last_sample_elapsed_ms: AtomicU64::new(0),
            wall_clock_offset_ms: AtomicI64::new(0),
        }
    }

    /// The clock's time in milliseconds, `elapsed_ms` after it was started. Once per sampling
    /// interval, this also slews the clock towards the wall clock.
    fn read_and_slew(&self, elapsed_ms: u64, wall_ms: impl FnOnce() -> u64) -> u64 {
        let sampled_ms = self.last_sample_elapsed_ms.load(Ordering::Relaxed);
        let since_ms = elapsed_ms.saturating_sub(sampled_ms);
        if since_ms >= WALL_SAMPLE_INTERVAL_MS {
            // If several threads find a sample due, only the one that wins the exchange takes it.
            let exchange = self.last_sample_elapsed_ms.compare_exchange(
                sampled_ms,
                elapsed_ms,
                Ordering::Relaxed,
                Ordering::Relaxed,
            );
            if exchange.is_ok() {
                self.slew_towards(wall_ms(), elapsed_ms);
            }
        }
        self.read_without_slewing(elapsed_ms)
    }

    /// Adjusts the clock by one small step towards `wall_ms`, unless that is far off.
    fn slew_towards(&self, wall_ms: u64, elapsed_ms: u64) {
        let off_ms = wall_ms
            .cast_signed()
            .saturating_sub(self.read_without_slewing(elapsed_ms).cast_signed());
        if off_ms.unsigned_abs() < WALL_JUMP_THRESHOLD_MS {
            // Limit each adjustment to that of one sampling interval, even after a long idle time,
            // or concurrent readers would see a jump.
            let step_max_ms = WALL_SAMPLE_INTERVAL_MS.cast_signed() / SLEW_DIVISOR;
            let step_ms = off_ms.clamp(-step_max_ms, step_max_ms);
            self.total_slew_ms.fetch_add(step_ms, Ordering::Relaxed);
        }
        self.warn_if_wall_clock_jumped(off_ms);
    }

    /// The clock's time in milliseconds, `elapsed_ms` after it was started. Does not read the wall
    /// clock.
    fn read_without_slewing(&self, elapsed_ms: u64) -> u64 {
        let steady_ms = self.started_at_ms.saturating_add(elapsed_ms);
        steady_ms.saturating_add_signed(self.total_slew_ms.load(Ordering::Relaxed))
    }

    /// Records that the wall clock is `off_ms` ahead, and logs a warning if it has jumped since the
    /// last sample.
    fn warn_if_wall_clock_jumped(&self, off_ms: i64) {
        let before_ms = self.wall_clock_offset_ms.swap(off_ms, Ordering::Relaxed);
        if off_ms.abs_diff(before_ms) >= WALL_JUMP_THRESHOLD_MS {
            tracing::warn!(
                off_s = off_ms / 1_000,
                "the wall clock was set; the node's time takes it over at the next start"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_answer_is_not_taken_for_skew() {
        assert_eq!(peer_offset_ms(50_000, 50_010, 50_020), Some(0));
        assert_eq!(peer_offset_ms(50_000, 62_010, 50_020), Some(12_000));
        assert_eq!(peer_offset_ms(50_000, 38_010, 50_020), Some(-12_000));
        // First the asking node is frozen for 30 s, then the answering one.
        assert_eq!(peer_offset_ms(50_000, 50_010, 80_000), None);
        assert_eq!(peer_offset_ms(50_000, 80_000, 80_010), None);
        // The query was sent by an earlier incarnation of this node, whose clock was ahead, so the
        // round trip seems negative.
        assert_eq!(peer_offset_ms(90_000, 50_010, 50_020), None);
    }

    #[test]
    fn a_wall_clock_that_is_far_off_is_not_followed() {
        const START_MS: u64 = 1_000_000_000_000;
        for jump_ms in [7_200_000, -7_200_000, -START_MS.cast_signed()] {
            let clock = SlewingClock::new(START_MS);
            for passed_ms in (0..=60_000_u64).step_by(70) {
                let wall_ms = (START_MS + passed_ms).saturating_add_signed(jump_ms);
                assert_eq!(
                    clock.read_and_slew(passed_ms, || wall_ms),
                    START_MS + passed_ms
                );
            }
        }
    }

    #[test]
    fn a_small_jump_of_the_wall_clock_is_followed_slowly() {
        for (jump_ms, least_ms, most_ms) in [(50_000_i64, 0, 600), (-50_000, -600, 0)] {
            let clock = SlewingClock::new(1_000_000_000_000);
            let mut last_ms = 0;
            for passed_ms in (0..=60_000_u64).step_by(7) {
                let wall_ms = (1_000_000_000_000 + passed_ms).saturating_add_signed(jump_ms);
                let now_ms = clock.read_and_slew(passed_ms, || wall_ms);
                let off_ms = now_ms.cast_signed() - (1_000_000_000_000 + passed_ms.cast_signed());
                assert!(
                    (least_ms..=most_ms).contains(&off_ms),
                    "{off_ms} after {passed_ms}"
                );
                assert!(now_ms > last_ms, "it went back by {}", last_ms - now_ms);
                last_ms = now_ms;
            }
            let off_ms = last_ms.cast_signed() - 1_000_000_060_000;
            assert!(off_ms.abs() >= 500, "it does not follow: {off_ms}");
        }
    }

    #[test]
    fn a_wall_clock_that_drifts_is_kept_up_with() {
        let clock = SlewingClock::new(5_000);
        for passed_ms in (0..=600_000_u64).step_by(30) {
            let wall_ms = 5_000 + passed_ms + passed_ms / 1_000;
            let now_ms = clock.read_and_slew(passed_ms, || wall_ms);
            assert!(now_ms.abs_diff(wall_ms) <= 2, "{now_ms}, not {wall_ms}");
        }
    }
}
