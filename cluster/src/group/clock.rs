//! A group's time: it follows the leader's clock, but is monotonic.
//!
//! Deadlines in a group are measured by entry timestamps. If a new leader's clock is behind the last timestamp, the
//! group's time continues from that timestamp and slews: it runs one part in [`SLEW_DIVISOR`] slower than the clock until the
//! clock has caught up. So deadlines still expire after a clock was a year ahead, or was set back.

/// While the group's time is ahead of the node's clock, it runs slower: by 1 ms in every `SLEW_DIVISOR` ms.
const SLEW_DIVISOR: u64 = 100;

/// The time of a group on the node that leads it.
#[derive(Clone, Copy, prost::Message)]
pub(super) struct Clock {
    /// The node's clock at the last reading, in milliseconds.
    #[prost(uint64, tag = 1)]
    at_ms: u64,
    /// How far the group's time was ahead of the node's clock at `at_ms`, in units of 1/[`SLEW_DIVISOR`] ms.
    #[prost(uint64, tag = 2)]
    ahead: u64,
}

impl Clock {
    /// Starts at the later of the timestamp `stamp_ms` and the node's clock `now_ms`.
    pub(super) fn new(now_ms: u64, stamp_ms: u64) -> Self {
        Self { at_ms: now_ms, ahead: stamp_ms.saturating_sub(now_ms).saturating_mul(SLEW_DIVISOR) }
    }

    /// Returns this clock, advanced to the node's time `now_ms`.
    pub(super) fn at(self, now_ms: u64) -> Self {
        let ahead = match now_ms.checked_sub(self.at_ms) {
            Some(passed_ms) => self.ahead.saturating_sub(passed_ms),
            None => self.ahead.saturating_add((self.at_ms - now_ms).saturating_mul(SLEW_DIVISOR)),
        };
        Self { at_ms: now_ms, ahead }
    }

    /// How far the group is ahead of the node's clock, in milliseconds.
    pub(super) fn ahead_ms(self) -> u64 {
        self.ahead.div_ceil(SLEW_DIVISOR)
    }

    /// Converts the group time `time_ms` to a time on the node's clock.
    pub(super) fn local_time_ms(self, time_ms: u64) -> u64 {
        let wait = time_ms.saturating_sub(self.time_ms());
        let slewed = wait.saturating_mul(SLEW_DIVISOR).div_ceil(SLEW_DIVISOR - 1);
        // The group's time (that of its entries' timestamps) runs slow only while it is ahead of the node's clock. So
        // it reaches `time_ms` no later than that clock does.
        self.at_ms.saturating_add(slewed).min(time_ms.max(self.at_ms))
    }

    /// The group's time.
    pub(super) fn time_ms(self) -> u64 {
        self.at_ms.saturating_add(self.ahead_ms())
    }
}
