//! Decides when a replica gives the disk space of its departed messages back without further
//! traffic.
//!
//! A growing log is compacted by itself. This is for the rest: after a purge, an expiry or the last
//! acknowledgement. Each replica decides alone, because compaction does not change the replicated
//! state.

use warren_cluster::group::{GroupCore, Options};
use warren_machines::base::AnyMachine;

/// A log of at most this size, one block of a disk, is left alone.
pub const IDLE_LOG_BYTES_MAX: u64 = 4 << 10;
/// Much space is reclaimed this many times sooner than [`Options::reclaim_after_ms`], because a
/// disk alarm may wait for it. Little space can wait: a replica that was away needs a snapshot once
/// the log is gone.
const URGENCY: u64 = 10;

/// A replica's timer for reclaiming space.
pub(super) struct Reclaim {
    after_ms: u64,
    /// The size of an uncompacted log from which reclaiming is urgent.
    urgent_bytes: u64,
    /// When to reclaim, and the index of the snapshot at the time when that was planned.
    due: Option<(u64, u64)>,
}

impl Reclaim {
    pub(super) fn new(options: &Options) -> Self {
        Self {
            after_ms: options.reclaim_after_ms,
            urgent_bytes: options.snapshot_log_bytes / 16,
            due: None,
        }
    }

    /// When [`Reclaim::wake`] has to be called.
    pub(super) fn due_ms(&self) -> Option<u64> {
        self.due.map(|(due_ms, _)| due_ms)
    }

    /// Sets the timer if there is something to reclaim. Must be called after entries were applied.
    pub(super) fn schedule(&mut self, core: &GroupCore<AnyMachine>, now_ms: u64) {
        let is_urgent = core.uncompacted_bytes() > self.urgent_bytes || core.has_freed_entries();
        let due_ms = now_ms + self.after_ms / if is_urgent { URGENCY } else { 1 };
        let is_sooner = self.due_ms().is_none_or(|planned_ms| due_ms < planned_ms);
        if is_sooner && (core.has_freed_entries() || is_mostly_garbage(core)) {
            self.due = Some((due_ms, core.status().snapshot_index));
        }
    }

    /// Reclaims now what was to be reclaimed later. A poll of the group must follow.
    pub(super) fn hurry(&mut self, core: &mut GroupCore<AnyMachine>) {
        if self.due.take().is_some() {
            core.reclaim(is_mostly_garbage(core));
        }
    }

    /// Reclaims space if that is due. A poll of the group must follow.
    pub(super) fn wake(&mut self, core: &mut GroupCore<AnyMachine>, now_ms: u64) {
        if let Some((_, snapshot_index)) = self.due.take_if(|(due_ms, _)| *due_ms <= now_ms) {
            let is_growing = core.status().snapshot_index > snapshot_index;
            core.reclaim(!is_growing && is_mostly_garbage(core));
        }
    }
}

/// Whether the uncompacted log is more than twice as large as the queue's messages and its
/// snapshot. Then taking a snapshot costs less than it frees, and sending one to a replica that was
/// away costs less than sending that log.
pub(super) fn is_mostly_garbage(core: &GroupCore<AnyMachine>) -> bool {
    // An estimate may miss one large entry among many small ones, so it does not show that the log
    // is small.
    let tolerated = if core.has_retained_entries() {
        0
    } else {
        IDLE_LOG_BYTES_MAX
    };
    core.uncompacted_bytes() > tolerated + 2 * core.machine().log_bytes()
}
