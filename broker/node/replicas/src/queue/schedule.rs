//! Decides when a queue has to be woken, and whether it then requests a log entry for its state
//! machine's deadline.
//!
//! It uses no actor and no clock: `timer.rs` and the simulation run the timer.

/// A deadline, such as a message's expiry, only takes effect through a log entry. After requesting
/// that entry, the queue waits this long before it requests another for the same deadline.
const REQUEST_INTERVAL_MS: u64 = 1_000;

/// The next deadline of a queue's state machine. Times are in milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deadline {
    /// The deadline in log time: the timestamps that leaders put into log entries.
    pub deadline_ms: u64,
    /// The deadline converted to this node's clock.
    pub at_ms: u64,
}

/// Decides when to wake a queue, and when a deadline of its state machine needs a log entry.
#[derive(Default)]
pub struct WakeSchedule {
    /// The next deadline of the state machine.
    due: Option<Deadline>,
    /// The last deadline for which an entry was requested, and when that was.
    requested: Option<(u64, u64)>,
}

impl WakeSchedule {
    /// Records the machine's deadline `due`, and returns when to wake the queue: when an entry may
    /// be requested for that deadline, or at `check_ms`, whichever is first.
    pub fn update(&mut self, due: Option<Deadline>, check_ms: Option<u64>) -> Option<u64> {
        self.due = due;
        let entry = due.map(|due| match self.requested {
            Some((requested, at_ms)) if requested == due.deadline_ms => {
                (at_ms + REQUEST_INTERVAL_MS).max(due.at_ms)
            }
            _ => due.at_ms,
        });
        entry.into_iter().chain(check_ms).min()
    }

    /// Whether the machine's deadline has passed and an entry has to be requested for it. If so,
    /// records the request.
    pub fn needs_entry(&mut self, now_ms: u64) -> bool {
        let Some(due) = self.due.filter(|due| due.at_ms <= now_ms) else {
            return false;
        };
        let deadline = due.deadline_ms;
        let requested = self.requested.is_some_and(|(requested, at_ms)| {
            requested == deadline && now_ms < at_ms + REQUEST_INTERVAL_MS
        });
        if !requested {
            self.requested = Some((deadline, now_ms));
        }
        !requested
    }
}
