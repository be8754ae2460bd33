//! Internal limits of a queue that only a heavy load reaches. The simulation lowers them, so that
//! its small runs reach them too.

/// A queue's internal limits. All replicas of a queue must have the same, and none may be 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// One log entry removes at most this many expired messages; if more are left, another entry
    /// follows at once. In between, other queues on the same thread can run. A command that depends
    /// on the ready messages must remove all expired ones at once, so the leader holds commands
    /// back while many have expired: see
    /// [`Rules::next_entry`](super::Rules::next_entry).
    pub expired_max: usize,
    /// With more dead-lettered messages than this waiting to be forwarded, clients' publishes are
    /// throttled.
    pub dead_letters_throttled: u32,
    /// With this many dead-lettered messages waiting to be forwarded, a queue that has a length
    /// limit refuses clients' publishes.
    pub dead_letters_max: u32,
    /// The most dead letters that may be in flight to one target queue: sent, and not yet confirmed
    /// or refused.
    pub window: u32,
    /// The most bytes of dead letters that may be in flight to one target queue. All targets
    /// together may have twice as much.
    pub window_bytes: u32,
    /// A stream remembers at most this many named producers, and as many stored offsets. Beyond
    /// that, it forgets those that were written longest ago.
    pub names_max: usize,
}

impl Bounds {
    /// The limits in production.
    pub const DEFAULT: Self = Self {
        expired_max: 10_000,
        dead_letters_throttled: 50_000,
        dead_letters_max: 1_000_000,
        window: 8_192,
        window_bytes: 4 << 20,
        names_max: 100_000,
    };
}

impl Default for Bounds {
    fn default() -> Self {
        Self::DEFAULT
    }
}
