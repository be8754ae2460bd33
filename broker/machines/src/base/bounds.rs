//! Internal limits of a queue that only a heavy load reaches. The simulation lowers them, so that
//! its small runs reach them too.

/// A queue's internal limits. All replicas of a queue must have the same, and none may be 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InternalLimits {
    /// The most expired messages that one log entry removes. If more are left, another entry
    /// follows at once, and other queues on the same thread can run in between. A command that
    /// depends on the ready messages has to remove all expired ones first, so the leader holds such
    /// commands back while many have expired: see
    /// [`MachineRules::next_entry_limits`](super::MachineRules::next_entry_limits).
    pub expiries_per_entry_max: usize,
    /// With more dead-lettered messages than this waiting to be forwarded, clients' publishes are
    /// throttled.
    pub dead_letter_throttle_threshold: u32,
    /// With this many dead-lettered messages waiting to be forwarded, a queue that has a length
    /// limit refuses clients' publishes.
    pub pending_dead_letters_max: u32,
    /// The most dead letters that may be in flight to one target queue: sent, and not yet confirmed
    /// or refused.
    pub dead_letters_in_flight_max: u32,
    /// The most bytes of dead letters that may be in flight to one target queue. All targets
    /// together may have twice as much.
    pub dead_letter_bytes_in_flight_max: u32,
    /// The most named producers that a stream keeps, and the most stored offsets. Beyond that, it
    /// evicts those that were written longest ago.
    pub stream_names_max: usize,
    /// The most keys whose deliveries a queue counts for `x-message-group-rate`. With that many,
    /// its deliveries wait until a count ends.
    pub rate_counted_keys_max: usize,
}

impl InternalLimits {
    /// The limits in production.
    pub const DEFAULT: Self = Self {
        expiries_per_entry_max: 10_000,
        dead_letter_throttle_threshold: 50_000,
        pending_dead_letters_max: 1_000_000,
        dead_letters_in_flight_max: 8_192,
        dead_letter_bytes_in_flight_max: 4 << 20,
        stream_names_max: 100_000,
        rate_counted_keys_max: 1_000_000,
    };
}

impl Default for InternalLimits {
    fn default() -> Self {
        Self::DEFAULT
    }
}
