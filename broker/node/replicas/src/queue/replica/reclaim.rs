//! Decides when a replica frees the disk space of removed messages although no traffic follows.
//!
//! A growing log is compacted by itself. This module covers the log that has stopped growing: after
//! a purge, an expiry or the last acknowledgement. Each replica decides alone, because compaction
//! does not change the replicated state.

use warren_cluster::group::{GroupCore, Options};
use warren_machines::base::AnyMachine;

/// A log of at most this size, one block of a disk, is not worth compacting.
pub const UNCOMPACTED_IDLE_LOG_BYTES_MAX: u64 = 4 << 10;
/// When much disk space can be reclaimed, the delay is [`Options::reclaim_delay_ms`] divided by
/// this number, because that space may end a disk alarm. A small log is kept for the full delay, so
/// that a replica that was away can catch up from it without a snapshot.
const URGENT_DELAY_DIVISOR: u64 = 10;

/// A replica's timer for reclaiming disk space.
pub(super) struct ReclaimTimer {
    /// How long reclaiming waits unless it is urgent.
    delay_ms: u64,
    /// The size of an uncompacted log from which reclaiming is urgent.
    urgent_threshold_bytes: u64,
    plan: Option<ReclaimPlan>,
}

#[derive(Clone, Copy)]
struct ReclaimPlan {
    deadline_ms: u64,
    /// The index of the group's snapshot when the plan was made.
    snapshot_index: u64,
}

impl ReclaimTimer {
    pub(super) fn new(options: &Options) -> Self {
        Self {
            delay_ms: options.reclaim_delay_ms,
            urgent_threshold_bytes: options.snapshot_threshold_bytes / 16,
            plan: None,
        }
    }

    /// When [`ReclaimTimer::reclaim_if_due`] has to be called.
    pub(super) fn deadline_ms(&self) -> Option<u64> {
        self.plan.map(|plan| plan.deadline_ms)
    }

    /// Sets the timer if there is something to reclaim. Must be called after entries were applied.
    pub(super) fn schedule(&mut self, core: &GroupCore<AnyMachine>, now_ms: u64) {
        let is_urgent =
            core.uncompacted_bytes() > self.urgent_threshold_bytes || core.has_freed_entries();
        let deadline_ms = if is_urgent {
            now_ms + self.delay_ms / URGENT_DELAY_DIVISOR
        } else {
            now_ms + self.delay_ms
        };

        let is_sooner = self.plan.is_none_or(|plan| deadline_ms < plan.deadline_ms);
        if is_sooner && (core.has_freed_entries() || is_log_mostly_garbage(core)) {
            self.plan = Some(ReclaimPlan {
                deadline_ms,
                snapshot_index: core.status().snapshot_index,
            });
        }
    }

    /// Reclaims at once what was scheduled for later. A poll of the group must follow.
    pub(super) fn reclaim_now(&mut self, core: &mut GroupCore<AnyMachine>) {
        if self.plan.is_some() {
            self.plan = None;
            core.request_space_reclaim(is_log_mostly_garbage(core));
        }
    }

    /// Reclaims space if that is due. A poll of the group must follow.
    pub(super) fn reclaim_if_due(&mut self, core: &mut GroupCore<AnyMachine>, now_ms: u64) {
        let Some(plan) = self.plan else {
            return;
        };
        if now_ms < plan.deadline_ms {
            return;
        }
        self.plan = None;

        // A log that has got a newer snapshot meanwhile is growing, and is compacted by itself.
        let is_growing = core.status().snapshot_index > plan.snapshot_index;
        let needs_snapshot = !is_growing && is_log_mostly_garbage(core);
        core.request_space_reclaim(needs_snapshot);
    }
}

/// Whether the uncompacted log is more than twice as large as the queue's messages and its
/// snapshot. Then taking a snapshot costs less than it frees, and sending one to a replica that was
/// away costs less than sending that log.
pub(super) fn is_log_mostly_garbage(core: &GroupCore<AnyMachine>) -> bool {
    // The size of retained entries is an estimate, which may miss one large entry among many small
    // ones. So it does not show that the log is small.
    let tolerated_bytes = if core.has_uncompacted_entries_in_snapshot() {
        0
    } else {
        UNCOMPACTED_IDLE_LOG_BYTES_MAX
    };
    core.uncompacted_bytes() > tolerated_bytes + 2 * core.machine().log_bytes()
}
