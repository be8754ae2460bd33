//! When a leader sends heartbeats.

/// A leader's heartbeat timer: fires on every tick while any follower answers, otherwise with
/// exponential backoff.
#[derive(Debug, Default)]
pub(super) struct Heartbeats {
    in_ticks: u32,
    unanswered: u32,
}

impl Heartbeats {
    /// How many times the pause between heartbeats may double. The longest pause is 3.2 s.
    const DOUBLINGS_MAX: u32 = 5;

    /// Advances the timer. Returns whether a heartbeat is due.
    pub(super) fn tick(&mut self) -> bool {
        if self.in_ticks > 0 {
            self.in_ticks -= 1;
            return false;
        }
        self.in_ticks = (1 << self.unanswered.min(Self::DOUBLINGS_MAX)) - 1;
        self.unanswered += 1;
        true
    }

    pub(super) fn answered(&mut self) {
        *self = Self::default();
    }
}
