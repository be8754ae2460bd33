//! When a leader sends heartbeats.

use warren_proto::Backoff;

/// A leader's heartbeat timer: fires on every tick while any follower answers, otherwise with
/// exponential backoff.
#[derive(Debug, Default)]
pub(super) struct HeartbeatTimer {
    /// The ticks to skip before the next heartbeat.
    ticks_until_heartbeat: u64,
    /// The number of heartbeats since a follower last answered.
    unanswered_count: u32,
}

impl HeartbeatTimer {
    /// The pause between heartbeats. The longest pause is 3.2 s.
    const BACKOFF_TICKS: Backoff = Backoff { first: 1, max: 32 };

    /// Advances the timer. Returns whether a heartbeat is due.
    pub(super) fn tick(&mut self) -> bool {
        if self.ticks_until_heartbeat > 0 {
            self.ticks_until_heartbeat -= 1;
            return false;
        }

        let interval_ticks = Self::BACKOFF_TICKS.nth_delay(self.unanswered_count);
        self.ticks_until_heartbeat = interval_ticks - 1;
        self.unanswered_count += 1;
        true
    }

    /// Makes the timer fire on every tick again, as it should when a follower has answered.
    pub(super) fn reset_backoff(&mut self) {
        *self = Self::default();
    }
}
