//! Spare entries: applied log entries that the state machine no longer needs, and that
//! [compaction](super::compaction) keeps so that a member can catch up from the log. The entries
//! that the machine still needs are *live*.
//!
//! Spare entries only save work, because the member can get a snapshot instead. So each replica,
//! whatever its role, reports their size to its node's [`DiskSpace`](super::DiskSpace). That report
//! is its *claim*. The replica removes the entries when the node is short of space and asks for
//! that, which needs no leader and no new entry.
//!
//! The size is an estimate, because nobody keeps the sizes of single entries. A wrong estimate
//! changes which group gives way first and how early. It cannot keep a large log on a disk that
//! nears its alarm: see [`SPARE_MIN_DIVISOR`].

use super::disk_space::SpareClaim;
use super::{Effect, GroupCore};
use crate::NodeId;
use crate::machine::Machine;

/// A replica reports at least its log's size divided by this number as removable (spare), even if
/// the queued messages could account for the whole log. So a log that is in truth all removable is
/// compacted while an eighth of its size is still free above the disk alarm's limit.
const SPARE_MIN_DIVISOR: u64 = 16;

/// Entries that are only kept for lagging members are worth removing only if that frees this many
/// bytes (one disk block) more than the new snapshot takes.
const GAIN_BYTES_MIN: u64 = 4 << 10;

/// A replica reports the size of its removable entries again when that has changed by more than the
/// last reported size divided by this number. So a busy group seldom takes the node's lock.
const CLAIM_TOLERANCE_DIVISOR: u64 = 8;

/// A reachable member that has not advanced during this many requests to remove spare entries is
/// treated as absent. Requests are at least a tick apart, so it has had the time of an election
/// timeout.
const STALLED_REQUESTS_MAX: u32 = super::ELECTION_TICKS as u32;

/// A replica's bookkeeping for its spare entries: those that it only keeps so that other members
/// can catch up from the log.
#[derive(Debug, Default)]
pub(super) struct SpareEntries {
    compacted_live: CompactedLiveEntries,
    /// The size of the spare entries as last reported to the node. `None` if the node may have a
    /// different number, or none.
    claim: Option<SpareClaim>,
    /// The applied index at which the size of the spare entries was last estimated.
    checked_applied_index: u64,
    /// The compacted index at which the size of the spare entries was last estimated.
    checked_compacted_index: u64,
    /// The next poll must remove the spare entries.
    is_removal_requested: bool,
    /// The index after which the last removal kept the log for the slowest member.
    stalled_index: u64,
    /// For how many removal requests in a row the slowest member has stayed at `stalled_index`.
    stalled_requests: u32,
}

/// The number and size of the entries in the compacted part of the log that the state machine still
/// needs.
#[derive(Debug, Default)]
struct CompactedLiveEntries {
    /// The compacted index for which the entries were counted.
    compacted_index: u64,
    count: u64,
    /// The size of the entries, estimated as if all live entries were of one size.
    bytes: u64,
}

/// A reachable follower that can catch up from its leader's log.
struct LogConsumer {
    node: NodeId,
    /// The index after which the follower needs the log.
    needed_after: u64,
}

impl SpareEntries {
    /// Notes that the node has asked this replica to remove the entries that it only keeps for
    /// other members. With that request the node has forgotten their reported size, so it must be
    /// reported again.
    pub(super) fn request_removal(&mut self) {
        self.is_removal_requested = true;
        self.claim = None;
    }

    /// Notes that `count` entries in the compacted part of the log are no longer live.
    pub(super) fn note_freed(&mut self, count: u64) {
        let live = &mut self.compacted_live;
        let bytes_per_entry = live.bytes / live.count.max(1);
        live.count = live.count.saturating_sub(count);
        live.bytes = bytes_per_entry * live.count;
    }
}

impl<M: Machine> GroupCore<M> {
    /// Tells the node how many bytes this replica could free by removing the entries that it only
    /// keeps for other members, if that number has changed noticeably.
    pub(super) fn claim_spare_entries(&mut self) {
        let compacted_index = self.state().compacted_index;
        let is_log_unchanged = self.spare.checked_applied_index == self.applied
            && self.spare.checked_compacted_index == compacted_index;
        if self.spare.claim.is_some() && is_log_unchanged {
            return;
        }
        self.spare.checked_applied_index = self.applied;
        self.spare.checked_compacted_index = compacted_index;
        self.count_compacted_live();

        let bytes = self.spare_part_of(self.uncompacted_bytes());
        let claim = if bytes > self.snapshot_bytes + GAIN_BYTES_MIN {
            let is_in_use = self.is_member_catching_up();
            SpareClaim { bytes, is_in_use }
        } else {
            SpareClaim::default()
        };

        let is_close_to_last_claim = self.spare.claim.is_some_and(|last| {
            last.is_in_use == claim.is_in_use
                && last.bytes.abs_diff(claim.bytes) <= last.bytes / CLAIM_TOLERANCE_DIVISOR
        });
        if !is_close_to_last_claim {
            self.spare.claim = Some(claim);
            self.options.disk_space.claim(self.group, claim);
        }
    }

    /// Takes a snapshot and removes the entries that are only kept for other members to catch up,
    /// if the node has asked for that.
    pub(super) fn remove_spare_entries(&mut self, out: &mut Vec<Effect<M::Effect>>) {
        if !self.spare.is_removal_requested {
            return;
        }
        self.spare.is_removal_requested = false;

        let index = self.choose_spare_compaction_point();
        let mut writes = Vec::new();
        self.remove_freed(&mut writes, out);
        if index > self.state().compacted_index {
            tracing::debug!(
                group = self.group,
                index,
                "the replica removes spare entries, because space is short"
            );
            if self.has_applied_since_snapshot() {
                self.store_snapshot(&mut writes);
            }
            self.compact_to(index, &mut writes);
            writes.push(self.state_write());
        }
        if !writes.is_empty() {
            out.push(Effect::unsynced_write(writes));
        }
    }

    /// Chooses the index up to which the log is compacted when space is short.
    ///
    /// A leader keeps the last entries for the members that follow it closely, which would
    /// otherwise need a snapshot each time. It stops doing so for a member that has stalled.
    fn choose_spare_compaction_point(&mut self) -> u64 {
        // raft-rs must not find entries compacted that it does not know to be persisted and
        // applied.
        let log = &self.raw_node.raft.raft_log;
        let index_max = self.applied.min(log.applied).min(log.persisted);

        self.count_compacted_live();
        let has_waited_enough = self.spare.stalled_requests >= STALLED_REQUESTS_MAX;
        let mut index = index_max;
        for follower in self.log_consumers() {
            // The transport ends a snapshot's transfer if that stalls.
            let is_stalled = has_waited_enough
                && follower.needed_after == self.spare.stalled_index
                && !self.is_receiving_snapshot(&follower);
            let spare_bytes = self.spare_part_of(self.log_bytes_after(follower.needed_after));
            let follows_closely = spare_bytes <= self.options.snapshot_log_bytes;
            if follows_closely && !is_stalled {
                index = index.min(follower.needed_after);
            }
        }

        if index < index_max && index == self.spare.stalled_index {
            self.spare.stalled_requests = self.spare.stalled_requests.saturating_add(1);
        } else {
            self.spare.stalled_index = index;
            self.spare.stalled_requests = 0;
        }
        index
    }

    /// The other members that are reachable and need no further snapshot. Empty unless this replica
    /// is the leader.
    fn log_consumers(&self) -> Vec<LogConsumer> {
        let mut followers = Vec::new();
        if !self.is_raft_leader() {
            return followers;
        }
        for (&node, progress) in self.raw_node.raft.prs().iter() {
            if self.is_reachable_peer(node)
                && let Some(needed_after) = self.log_needed_by(node, progress)
            {
                followers.push(LogConsumer { node, needed_after });
            }
        }
        followers
    }

    /// Whether a snapshot is on its way to `follower`, which then needs the log after that
    /// snapshot.
    fn is_receiving_snapshot(&self, follower: &LogConsumer) -> bool {
        self.matched_index(follower.node) < follower.needed_after
            && self.snapshots_in_flight.contains_key(&follower.node)
    }

    /// Whether a reachable follower is receiving a snapshot, or needs entries from before the
    /// stored one.
    fn is_member_catching_up(&self) -> bool {
        let snapshot_index = self.state().snapshot_index;
        self.log_consumers().iter().any(|follower| {
            follower.needed_after < snapshot_index || self.is_receiving_snapshot(follower)
        })
    }

    /// Estimates the size of the applied entries after `index`, as if all uncompacted entries were
    /// of one size.
    fn log_bytes_after(&self, index: u64) -> u64 {
        let compacted_index = self.state().compacted_index;
        let uncompacted_entries = self.applied.saturating_sub(compacted_index).max(1);
        let bytes_per_entry = self.uncompacted_bytes() / uncompacted_entries;
        let entries_after = self.applied.saturating_sub(index);
        bytes_per_entry * entries_after.min(uncompacted_entries)
    }

    /// Estimates how many of the last `log_bytes` of the applied log are in entries that the state
    /// machine no longer needs.
    fn spare_part_of(&self, log_bytes: u64) -> u64 {
        let live_bytes = self.machine.live_bytes();
        let uncompacted_live_bytes = live_bytes.saturating_sub(self.spare.compacted_live.bytes);
        let spare_bytes = log_bytes.saturating_sub(uncompacted_live_bytes);
        spare_bytes.max(log_bytes / SPARE_MIN_DIVISOR)
    }

    /// Counts the live entries in the compacted part of the log, if that part has changed.
    fn count_compacted_live(&mut self) {
        let compacted_index = self.state().compacted_index;
        if compacted_index == self.spare.compacted_live.compacted_index {
            return;
        }

        let mut live_count = 0;
        let mut compacted_count = 0;
        for range in self.machine.live() {
            live_count += range.end - range.start;
            let compacted_end = range.end.min(compacted_index + 1);
            compacted_count += compacted_end.saturating_sub(range.start);
        }

        let bytes_per_entry = self.machine.live_bytes() / live_count.max(1);
        self.spare.compacted_live = CompactedLiveEntries {
            compacted_index,
            count: compacted_count,
            bytes: bytes_per_entry * compacted_count,
        };
    }
}
