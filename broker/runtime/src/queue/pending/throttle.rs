//! Throttles publishes to the speed of the queue's consumers, if these nearly keep up.
//!
//! Consumers of a busy queue settle one prefetch window per round trip, however many messages are ready, while
//! publishers could always be faster. If consumers nearly keep up, publishes are admitted slightly more slowly than
//! consumers settle. The queue stays short and latency low, at the same throughput. If consumers are far slower than
//! publishers, the queue is there to buffer messages, so nothing is throttled.
//!
//! Publishes are also throttled while dead letters pile up, because sending those on takes longer than publishing.

/// The throttle's input: the time and the queue's load when the leader builds a log entry.
#[derive(Clone, Copy, Debug)]
pub(in crate::queue) struct Demand {
    /// The leader's clock, in milliseconds. Can be set back.
    pub(in crate::queue) now_ms: u64,
    /// How many messages consumers have settled since the queue was created.
    pub(in crate::queue) settled: u64,
    /// Whether enough messages are ready to keep the consumers busy.
    pub(in crate::queue) backlog: bool,
    /// How many dead letters have not reached their target queues yet.
    pub(in crate::queue) dead_letters: u64,
}

/// The length of the window in which publishes and settlements are compared, in milliseconds.
const WINDOW_MS: u64 = 50;
/// Consumers nearly keep up if they settle at least this fraction of the published messages: one in eight.
const KEEP_UP_DIVISOR: u64 = 8;
/// This many publishes per millisecond are always admitted.
const PUBLISHES_PER_MS_MIN: u64 = 10;
/// Settled messages earn credit for publishes. This is the most that can be saved up or overdrawn, in messages.
const CREDIT_MAX: i64 = 2_048;
/// One in eight settled messages gives no credit to publishers, so that a long queue shrinks.
const SHRINK_DIVISOR: u64 = 8;
/// The longest time that throttled publishes wait before they are checked again, in milliseconds.
const THROTTLE_MS_MAX: u64 = 20;
/// With more undelivered dead letters than this, publishes are throttled.
const DEAD_LETTERS_MAX: u64 = 50_000;

#[derive(Default)]
pub(super) struct PublishThrottle {
    /// Whether consumers nearly kept up with publishers in the last window.
    consumers_keep_up: bool,
    /// Whether enough messages are ready to keep the consumers busy.
    backlog: bool,
    dead_letters: u64,
    /// How many publishes may still be admitted. Negative after a batch that was larger than the remaining credit.
    credit: i64,
    now_ms: u64,
    settled: u64,
    window: RateWindow,
}

#[derive(Default)]
struct RateWindow {
    since_ms: u64,
    settled: u64,
    published: u64,
}

impl PublishThrottle {
    pub(super) fn update(&mut self, demand: Demand) {
        let settled = demand.settled.saturating_sub(self.settled);
        self.settled = demand.settled;
        if demand.now_ms < self.now_ms {
            self.window = RateWindow {
                since_ms: demand.now_ms,
                ..RateWindow::default()
            };
        }
        self.now_ms = demand.now_ms;
        self.window.settled += settled;
        if self.now_ms >= self.window.since_ms + WINDOW_MS {
            let window = std::mem::take(&mut self.window);
            self.window.since_ms = self.now_ms;
            self.consumers_keep_up = window.settled > 0 && window.settled * KEEP_UP_DIVISOR >= window.published;
        }
        self.backlog = demand.backlog;
        self.dead_letters = demand.dead_letters;
        let due = i64::try_from(settled - settled / SHRINK_DIVISOR).unwrap_or(CREDIT_MAX);
        self.credit = if self.is_throttling() {
            self.credit.saturating_add(due).min(CREDIT_MAX)
        } else {
            CREDIT_MAX
        };
    }

    /// Whether publishes are throttled at the moment.
    fn is_throttling(&self) -> bool {
        (self.backlog && self.consumers_keep_up) || self.dead_letters > DEAD_LETTERS_MAX
    }

    /// Whether a batch with this many publishes may go into the log now. Counts it if so.
    pub(super) fn allows(&mut self, publishes: u32) -> bool {
        let elapsed_ms = self.now_ms - self.window.since_ms;
        if self.is_throttling() {
            if self.credit <= 0 && self.window.published >= PUBLISHES_PER_MS_MIN * (elapsed_ms + 1) {
                return false;
            }
            self.credit = (self.credit - i64::from(publishes)).max(-CREDIT_MAX);
        }
        self.window.published += u64::from(publishes);
        true
    }

    /// Milliseconds until throttled publishes may go even if consumers settle nothing.
    pub(super) fn throttle_ms(&self) -> u64 {
        let elapsed_ms = self.now_ms - self.window.since_ms;
        let due_ms = (self.window.published / PUBLISHES_PER_MS_MIN).saturating_sub(elapsed_ms);
        due_ms.clamp(1, THROTTLE_MS_MAX)
    }
}
