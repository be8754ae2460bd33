//! Rate limiting: spreads messages evenly over time.

/// How far a publisher may fall behind its schedule and still catch up, by exceeding its rate for a
/// while.
const CATCH_UP_NS_MAX: u64 = 1_000_000_000;

/// A rate limiter. Times are nanoseconds on any monotonic clock.
#[derive(Debug)]
pub(super) struct RateLimiter {
    ns_per_message: f64,
    /// When the first message was due. It moves forward when a delay is too long to make up for.
    start_ns: u64,
    sent_count: u64,
}

impl RateLimiter {
    /// Creates a limiter for `rate` messages per second, of which the first is due at `start_ns`.
    pub(super) fn new(rate: f64, start_ns: u64) -> Self {
        Self {
            ns_per_message: 1e9 / rate,
            start_ns,
            sent_count: 0,
        }
    }

    /// How many messages are due and not yet sent. Those overdue by more than a second are skipped.
    pub(super) fn due_count(&mut self, now_ns: u64) -> u64 {
        let delay_ns = now_ns.saturating_sub(self.next_due_ns());
        if delay_ns > CATCH_UP_NS_MAX {
            self.start_ns += delay_ns - CATCH_UP_NS_MAX;
        }

        let elapsed_ns = now_ns.saturating_sub(self.start_ns) as f64;
        let due_since_start = (elapsed_ns / self.ns_per_message) as u64 + 1;
        due_since_start.saturating_sub(self.sent_count)
    }

    /// When the next message is due.
    pub(super) fn next_due_ns(&self) -> u64 {
        self.start_ns + (self.sent_count as f64 * self.ns_per_message) as u64
    }

    pub(super) fn on_sent(&mut self, count: u64) {
        self.sent_count += count;
    }
}
