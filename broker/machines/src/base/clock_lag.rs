//! How far a queue's time, which is the timestamp of its log entries, is behind the *cluster time*:
//! the time on which most nodes' clocks agree.
//!
//! A lag arises while the nodes' clocks disagree: see `cluster/src/group/clock.rs`. Durations are
//! not affected by it. Points in time that come from outside the queue, or leave it, have to be
//! converted.

use warren_proto::{queue, version};

use super::Base;

/// If the clock of a command's sender is this close to the queue's time, the two count as the same
/// time. The difference is then the command's transit time, or skew that the nodes tolerate.
const CLOCK_SKEW_TOLERANCE_MS: u64 = 10_000;

/// How far the timestamps of a queue's log lag behind the cluster time, and during which period
/// they have lagged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ClockLag {
    /// The current lag; `None` while there is no cluster time, because the nodes' clocks disagree.
    lag_ms: Option<u64>,
    /// The timestamp of the first log entry that has ever lagged behind the cluster time; `None` if
    /// none has.
    first_lag_began_at_ms: Option<u64>,
    /// The timestamp of the entry with which the latest lag has ended; 0 if none has.
    last_lag_ended_at_ms: u64,
}

impl Default for ClockLag {
    fn default() -> Self {
        Self {
            lag_ms: Some(0),
            first_lag_began_at_ms: None,
            last_lag_ended_at_ms: 0,
        }
    }
}

impl ClockLag {
    /// Records how far the log entry with the timestamp `now_ms`, and those after it, lag behind
    /// the cluster time.
    pub(super) fn record_lag(&mut self, recorded: queue::ClockLag, now_ms: u64) {
        let has_lagged = self.lag_ms != Some(0) || recorded.follows_correction;
        if recorded.follows_correction {
            self.first_lag_began_at_ms = Some(0);
        }
        if recorded.lag_ms != Some(0) {
            self.first_lag_began_at_ms.get_or_insert(now_ms);
        } else if has_lagged {
            self.last_lag_ended_at_ms = now_ms;
        }
        self.lag_ms = recorded.lag_ms;
    }

    /// Widens the recorded period of lag for a message from a backup. Its timestamp `stamp_ms` was
    /// behind the real time, so its age counts from `age_start_ms`.
    pub(crate) fn widen_for_restored_message(&mut self, stamp_ms: u64, age_start_ms: u64) {
        self.first_lag_began_at_ms =
            Some(self.first_lag_began_at_ms.unwrap_or(stamp_ms).min(stamp_ms));
        self.last_lag_ended_at_ms = self.last_lag_ended_at_ms.max(age_start_ms);
    }

    /// How many milliseconds the last log entry's timestamp is behind the cluster time; `None` if
    /// the nodes' clocks disagreed when the entry was proposed.
    pub fn lag_ms(self) -> Option<u64> {
        self.lag_ms
    }

    /// Converts a timestamp of the queue's log to the cluster time, by adding the current lag if
    /// that is known.
    pub fn to_cluster_time_ms(self, queue_ms: u64) -> u64 {
        queue_ms.saturating_add(self.lag_ms.unwrap_or(0))
    }

    /// The cluster time from which to count the age of something with this timestamp.
    pub fn age_start_in_cluster_time_ms(self, stamp_ms: u64) -> u64 {
        self.to_cluster_time_ms(self.age_counts_from_ms(stamp_ms))
    }

    /// The time from which to count the age of a message with this timestamp. If the timestamp may
    /// have lagged, that is the end of the lag, so that the jump in time does not age the message.
    pub(crate) fn age_counts_from_ms(self, stamp_ms: u64) -> u64 {
        match self.first_lag_began_at_ms {
            Some(began_ms) if stamp_ms >= began_ms => stamp_ms.max(self.last_lag_ended_at_ms),
            _ => stamp_ms,
        }
    }
}

impl Base {
    /// Converts a deadline in a command from its sender's clock to the queue's time. `sent_ms` is
    /// what that clock showed when the command was sent, or 0 if that is unknown. A deadline of 0
    /// means none, and stays 0.
    pub(crate) fn to_queue_deadline_ms(&self, deadline_ms: u64, sent_ms: u64) -> u64 {
        let has_same_time = sent_ms == 0 || sent_ms.abs_diff(self.now_ms) < CLOCK_SKEW_TOLERANCE_MS;
        if deadline_ms == 0 || has_same_time || self.format_version < version::CLOCK_LAG {
            return deadline_ms;
        }
        deadline_ms
            .saturating_add(self.now_ms)
            .saturating_sub(sent_ms)
            .max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lagging(lag_ms: Option<u64>) -> queue::ClockLag {
        queue::ClockLag {
            lag_ms,
            follows_correction: false,
        }
    }

    #[test]
    fn a_correction_ages_nothing() {
        let mut lag = ClockLag::default();
        lag.record_lag(
            queue::ClockLag {
                lag_ms: Some(0),
                follows_correction: true,
            },
            7_000,
        );
        assert_eq!(
            [1, 7_500].map(|stamp_ms| lag.age_counts_from_ms(stamp_ms)),
            [7_000, 7_500]
        );
    }

    #[test]
    fn the_end_of_a_lag_ages_only_what_was_stamped_before_its_beginning() {
        let mut lag = ClockLag::default();
        lag.record_lag(lagging(Some(0)), 50);
        lag.record_lag(lagging(None), 100);
        lag.record_lag(lagging(Some(7_000)), 200);
        assert_eq!(lag.to_cluster_time_ms(300), 7_300);
        lag.record_lag(lagging(Some(0)), 7_400);
        assert_eq!(
            [99, 100, 399, 7_500].map(|stamp_ms| lag.age_counts_from_ms(stamp_ms)),
            [99, 7_400, 7_400, 7_500]
        );
    }
}
