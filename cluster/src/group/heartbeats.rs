//! When a leader sends heartbeats.

/// A leader's heartbeat timer: fires on every tick while any follower answers, otherwise with
/// exponential backoff.
#[derive(Debug, Default)]
pub(super) struct HeartbeatTimer {
    /// The ticks to skip before the next heartbeat.
    ticks_until_heartbeat: u32,
    /// The number of heartbeats since a follower last answered.
    unanswered_count: u32,
}

impl HeartbeatTimer {
    /// How many times the pause between heartbeats may double. The longest pause is 3.2 s.
    const BACKOFF_DOUBLINGS_MAX: u32 = 5;

    /// Advances the timer. Returns whether a heartbeat is due.
    pub(super) fn tick(&mut self) -> bool {
        if self.ticks_until_heartbeat > 0 {
            self.ticks_until_heartbeat -= 1;
            return false;
        }

        let interval_ticks = 1 << self.unanswered_count.min(Self::BACKOFF_DOUBLINGS_MAX);
        self.ticks_until_heartbeat = interval_ticks - 1;
        self.unanswered_count += 1;
        true
    }

    /// Makes the timer fire on every tick again, as it should when a follower has answered.
    pub(super) fn reset_backoff(&mut self) {
        *self = Self::default();
    }
}
