//! When a leader sends heartbeats.

/// A leader's heartbeat timer: fires on every tick while any follower answers, otherwise with
/// exponential backoff.
#[derive(Debug, Default)]
pub(super) struct Heartbeats {
    /// The ticks to skip before the next heartbeat.
    pause_ticks: u32,
    /// The number of heartbeats since a follower last answered.
    unanswered_count: u32,
}

impl Heartbeats {
    /// How many times the pause between heartbeats may double. The longest pause is 3.2 s.
    const DOUBLINGS_MAX: u32 = 5;

    /// Advances the timer. Returns whether a heartbeat is due.
    pub(super) fn tick(&mut self) -> bool {
        if self.pause_ticks > 0 {
            self.pause_ticks -= 1;
            return false;
        }

        let interval_ticks = 1 << self.unanswered_count.min(Self::DOUBLINGS_MAX);
        self.pause_ticks = interval_ticks - 1;
        self.unanswered_count += 1;
        true
    }

    /// Makes the timer fire on every tick again, as it should when a follower has answered.
    pub(super) fn reset_backoff(&mut self) {
        *self = Self::default();
    }
}
