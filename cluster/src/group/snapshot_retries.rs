//! When a leader offers a snapshot again whose transfer has failed.
//!
//! Each offer makes the leader list its live entries, and may make it write a new snapshot. A
//! member with a full disk refuses all offers, for days if nobody adds space. So the leader backs
//! off, and its own clients do not pay for that.

use std::collections::BTreeMap;

use super::ELECTION_TIMEOUT_TICKS;
use crate::NodeId;

/// After up to this many failed snapshot transfers in a row, the leader still tries again at the
/// next tick. These attempts last for one election timeout, in which a receiver that is only busy,
/// or is making room, usually finishes.
const RETRIES_WITHOUT_BACKOFF: u32 = ELECTION_TIMEOUT_TICKS as u32;

/// The longest pause between two attempts to send a member a snapshot. So once the member's disk
/// has room again, the member waits at most this long.
const BACKOFF_TICKS_MAX: u32 = 5 * ELECTION_TIMEOUT_TICKS as u32;

/// A leader's backoff for each member whose latest snapshot transfer has failed.
#[derive(Debug, Default)]
pub(super) struct SnapshotRetries {
    backoff_by_member: BTreeMap<NodeId, Backoff>,
}

/// How long one member waits for its next snapshot.
#[derive(Debug, Default)]
struct Backoff {
    /// The transfers that have failed in a row.
    failure_count: u32,
    /// What is left of the present pause.
    ticks_until_retry: u32,
}

impl SnapshotRetries {
    /// Whether `member` may be offered a snapshot now.
    pub(super) fn is_due(&self, member: NodeId) -> bool {
        self.backoff_by_member
            .get(&member)
            .is_none_or(|backoff| backoff.ticks_until_retry == 0)
    }

    /// Records a failed transfer to `member`, and starts a pause. The pause grows by one tick with
    /// each failure, so it stays short compared with the time that the member has waited.
    pub(super) fn record_failure(&mut self, member: NodeId) {
        let backoff = self.backoff_by_member.entry(member).or_default();
        backoff.failure_count = backoff.failure_count.saturating_add(1);
        backoff.ticks_until_retry = backoff
            .failure_count
            .saturating_sub(RETRIES_WITHOUT_BACKOFF)
            .min(BACKOFF_TICKS_MAX);
    }

    /// Resets a member's backoff, because a transfer has succeeded or the member has returned.
    pub(super) fn reset(&mut self, member: NodeId) {
        self.backoff_by_member.remove(&member);
    }

    /// Shortens all members' pauses by one tick.
    pub(super) fn tick(&mut self) {
        for backoff in self.backoff_by_member.values_mut() {
            backoff.ticks_until_retry = backoff.ticks_until_retry.saturating_sub(1);
        }
    }
}
