//! When a leader offers a snapshot again whose transfer has failed.
//!
//! Each offer makes the leader list its live entries, and may make it write a new snapshot. A
//! member with a full disk refuses all offers, for days if nobody adds space. So the leader backs
//! off, and its own clients do not pay for that.

use std::collections::BTreeMap;

use super::ELECTION_TICKS;
use crate::NodeId;

/// After up to this many failed snapshot transfers in a row, the leader still tries again at the
/// next tick. These attempts last for one election timeout, in which a receiver that is only busy,
/// or is making room, usually finishes.
const PROMPT_RETRIES: u32 = ELECTION_TICKS as u32;

/// The longest pause between two attempts to send a member a snapshot. So it is the most that the
/// member waits after its disk has got room.
const PAUSE_TICKS_MAX: u32 = 5 * ELECTION_TICKS as u32;

/// A leader's backoff for each member whose latest snapshot transfer has failed.
#[derive(Debug, Default)]
pub(super) struct SnapshotRetries {
    members: BTreeMap<NodeId, Backoff>,
}

/// How long one member waits for its next snapshot.
#[derive(Debug, Default)]
struct Backoff {
    /// The transfers that have failed in a row.
    failures: u32,
    /// What is left of the present pause.
    pause_ticks: u32,
}

impl SnapshotRetries {
    /// Whether `member` may be offered a snapshot now.
    pub(super) fn is_due(&self, member: NodeId) -> bool {
        self.members
            .get(&member)
            .is_none_or(|backoff| backoff.pause_ticks == 0)
    }

    /// Records a failed transfer to `member`, and starts a pause. The pause grows by one tick with
    /// each failure, so it stays short compared with the time that the member has waited.
    pub(super) fn record_failure(&mut self, member: NodeId) {
        let backoff = self.members.entry(member).or_default();
        backoff.failures = backoff.failures.saturating_add(1);
        backoff.pause_ticks = backoff
            .failures
            .saturating_sub(PROMPT_RETRIES)
            .min(PAUSE_TICKS_MAX);
    }

    /// Forgets a member's failures, because a transfer has succeeded or the member has returned.
    pub(super) fn reset(&mut self, member: NodeId) {
        self.members.remove(&member);
    }

    /// Shortens all members' pauses by one tick.
    pub(super) fn tick(&mut self) {
        for backoff in self.members.values_mut() {
            backoff.pause_ticks = backoff.pause_ticks.saturating_sub(1);
        }
    }
}
