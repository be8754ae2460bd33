//! How far a queue's time is behind the time that the nodes agree on.
//!
//! A lag arises while the nodes' clocks disagree: see `cluster/src/group/clock.rs`. Durations are not affected by it. Points
//! in time that come from outside the queue, or leave it, have to be converted.

/// What the log has said about the lag of its timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ClockLag {
    /// `None` while the nodes agree on no time.
    lag_ms: Option<u64>,
    /// The timestamp of the first entry that has ever lagged.
    first_began_ms: Option<u64>,
    /// The timestamp of the entry with which the latest lag has ended; 0 if none has.
    last_ended_ms: u64,
}

impl Default for ClockLag {
    fn default() -> Self {
        Self { lag_ms: Some(0), first_began_ms: None, last_ended_ms: 0 }
    }
}

impl ClockLag {
    /// Records the lag of the entry with the timestamp `now_ms`, and of those after it.
    pub(super) fn record(&mut self, lag_ms: Option<u64>, now_ms: u64) {
        if lag_ms != Some(0) {
            self.first_began_ms.get_or_insert(now_ms);
        } else if self.lag_ms != Some(0) {
            self.last_ended_ms = now_ms;
        }
        self.lag_ms = lag_ms;
    }

    /// The lag of the last entry; `None` if the nodes agreed on no time when it was proposed.
    pub fn lag_ms(self) -> Option<u64> {
        self.lag_ms
    }

    /// Converts a time of the queue to the agreed time, as far as the lag is known.
    pub fn to_agreed_ms(self, queue_ms: u64) -> u64 {
        queue_ms.saturating_add(self.lag_ms.unwrap_or(0))
    }

    /// Converts an agreed time to a time of the queue, as far as the lag is known.
    pub fn to_queue_ms(self, agreed_ms: u64) -> u64 {
        agreed_ms.saturating_sub(self.lag_ms.unwrap_or(0))
    }

    /// From when to count the age of something with this timestamp. If the timestamp may have lagged, the jump at the
    /// lag's end is no part of that age.
    pub(crate) fn age_start_ms(self, stamp_ms: u64) -> u64 {
        match self.first_began_ms {
            Some(began_ms) if stamp_ms >= began_ms => stamp_ms.max(self.last_ended_ms),
            _ => stamp_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_lag_ages_only_what_was_stamped_before_its_beginning() {
        let mut lag = ClockLag::default();
        lag.record(Some(0), 50);
        lag.record(None, 100);
        lag.record(Some(7_000), 200);
        assert_eq!((lag.to_agreed_ms(300), lag.to_queue_ms(7_300)), (7_300, 300));
        lag.record(Some(0), 7_400);
        assert_eq!([99, 100, 399, 7_500].map(|stamp_ms| lag.age_start_ms(stamp_ms)), [99, 7_400, 7_400, 7_500]);
    }
}
