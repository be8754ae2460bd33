//! Decides when a queue has to be woken, and whether it then requests a log entry for its state
//! machine's deadline.
//!
//! It uses no actor and no clock: `timer.rs` and the simulation run the timer.

/// A deadline, such as a message's expiry, only takes effect through a log entry. After requesting
/// that entry, the queue waits this long before it requests another for the same deadline.
const ENTRY_REQUEST_INTERVAL_MS: u64 = 1_000;

/// The next deadline of a queue's state machine. Times are in milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deadline {
    /// The deadline in log time: the timestamps that leaders put into log entries.
    pub log_time_ms: u64,
    /// The deadline converted to this node's clock.
    pub local_time_ms: u64,
}

/// The times at which a queue needs its timer to fire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NextWake {
    /// The next deadline of the state machine, which takes effect through a log entry.
    pub deadline: Option<Deadline>,
    /// When the queue's other work is due next, on this node's clock.
    pub other_work_at_ms: Option<u64>,
}

/// Decides when to wake a queue, and when a deadline of its state machine needs a log entry.
#[derive(Default)]
pub struct WakeSchedule {
    /// The next deadline of the state machine.
    deadline: Option<Deadline>,
    last_request: Option<EntryRequest>,
}

/// A request for a log entry that makes a deadline take effect.
#[derive(Clone, Copy)]
struct EntryRequest {
    /// The deadline, in log time.
    deadline_ms: u64,
    /// When the entry was requested, on this node's clock.
    requested_at_ms: u64,
}

impl WakeSchedule {
    /// Records the machine's deadline, and returns when to wake the queue: when an entry may be
    /// requested for that deadline, or when its other work is due, whichever is first.
    pub fn update(&mut self, next_wake: NextWake) -> Option<u64> {
        self.deadline = next_wake.deadline;
        let request_ms = self
            .deadline
            .map(|deadline| self.earliest_request_at_ms(deadline));
        earliest([request_ms, next_wake.other_work_at_ms])
    }

    /// Whether the machine's deadline has passed and an entry has to be requested for it. If so,
    /// records the request.
    pub fn request_entry_if_due(&mut self, now_ms: u64) -> bool {
        let Some(deadline) = self.deadline else {
            return false;
        };
        if now_ms < self.earliest_request_at_ms(deadline) {
            return false;
        }
        self.last_request = Some(EntryRequest {
            deadline_ms: deadline.log_time_ms,
            requested_at_ms: now_ms,
        });
        true
    }

    /// The earliest time at which an entry may be requested for `deadline`.
    fn earliest_request_at_ms(&self, deadline: Deadline) -> u64 {
        match self.last_request {
            Some(request) if request.deadline_ms == deadline.log_time_ms => {
                let repeat_ms = request.requested_at_ms + ENTRY_REQUEST_INTERVAL_MS;
                repeat_ms.max(deadline.local_time_ms)
            }
            _ => deadline.local_time_ms,
        }
    }
}

/// The earliest of the times that are set.
pub(super) fn earliest<const N: usize>(times: [Option<u64>; N]) -> Option<u64> {
    times.into_iter().flatten().min()
}
