//! Spare entries: applied log entries that the state machine no longer needs, and that
//! [compaction](super::compaction) keeps so that a member can catch up from the log. The entries
//! that the machine still needs are *live*.
//!
//! Spare entries only save work, because the member can get a snapshot instead. So each replica,
//! whatever its role, reports their size to its node's [`DiskSpace`](super::DiskSpace). The replica
//! removes the entries when the node is short of space and asks for that, which needs no leader and
//! no new entry.
//!
//! The size is an estimate, because nobody keeps the sizes of single entries. A wrong estimate
//! changes which group removes its entries first, and how early. It cannot keep a large log on a
//! disk that nears its alarm: see [`SPARE_ESTIMATE_FLOOR_DIVISOR`].

use super::disk_space::SpareEntriesUsage;
use super::{Effect, GroupCore};
use crate::NodeId;
use crate::machine::Machine;

/// Sets the floor for a replica's estimate of its removable (spare) bytes: the log's size divided
/// by this number. The estimate can be too low. With this floor, a log that is entirely removable
/// is still compacted while an eighth of its size is free above the disk alarm's limit.
const SPARE_ESTIMATE_FLOOR_DIVISOR: u64 = 16;

/// Entries that are only kept for lagging members are worth removing only if that frees this many
/// bytes (one disk block) more than the new snapshot takes.
const FREED_BYTES_MIN: u64 = 4 << 10;

/// A replica reports the size of its removable entries again when that has changed by more than the
/// last reported size divided by this number. So a busy group seldom takes the node's lock.
const USAGE_REPORT_TOLERANCE_DIVISOR: u64 = 8;

/// A reachable member that has not advanced during this many requests to remove spare entries is
/// treated as absent. Requests are at least a tick apart, so it has had the time of an election
/// timeout.
const REMOVAL_REQUESTS_UNTIL_STALLED: u32 = super::ELECTION_TIMEOUT_TICKS as u32;

/// A replica's bookkeeping for its spare entries: those that it only keeps so that other members
/// can catch up from the log.
#[derive(Debug, Default)]
pub(super) struct SpareEntries {
    compacted_live_entries: CompactedLiveEntries,
    /// The size of the spare entries as last reported to the node. `None` if the node may have a
    /// different number, or none.
    reported_usage: Option<SpareEntriesUsage>,
    /// The applied index at which the size of the spare entries was last estimated.
    checked_applied_index: u64,
    /// The compacted index at which the size of the spare entries was last estimated.
    checked_compacted_index: u64,
    /// The next poll must remove the spare entries.
    is_removal_requested: bool,
    /// The index after which the last removal kept the log for the slowest member.
    slowest_member_index: u64,
    /// For how many removal requests in a row the slowest member has stayed at
    /// `slowest_member_index`.
    requests_without_progress: u32,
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
struct FollowerPosition {
    node: NodeId,
    /// The index after which the follower needs the log.
    needs_log_after_index: u64,
}

impl SpareEntries {
    /// Records the node's request to remove the entries that this replica only keeps for other
    /// members. The node resets their reported size when it asks, so the size must be reported
    /// again.
    pub(super) fn request_removal(&mut self) {
        self.is_removal_requested = true;
        self.reported_usage = None;
    }

    /// Notes that `count` entries in the compacted part of the log are no longer live.
    pub(super) fn record_freed_entries(&mut self, count: u64) {
        let live = &mut self.compacted_live_entries;
        let bytes_per_entry = live.bytes / live.count.max(1);
        live.count = live.count.saturating_sub(count);
        live.bytes = bytes_per_entry * live.count;
    }
}

impl<M: Machine> GroupCore<M> {
    /// Tells the node how many bytes this replica could free by removing the entries that it only
    /// keeps for other members, if that number has changed noticeably.
    pub(super) fn report_spare_entries_usage(&mut self) {
        let compacted_index = self.replica_state().compacted_index;
        let is_log_unchanged = self.spare_entries.checked_applied_index == self.applied_index
            && self.spare_entries.checked_compacted_index == compacted_index;
        if self.spare_entries.reported_usage.is_some() && is_log_unchanged {
            return;
        }
        self.spare_entries.checked_applied_index = self.applied_index;
        self.spare_entries.checked_compacted_index = compacted_index;
        self.update_compacted_live_count();

        let bytes = self.estimate_spare_bytes(self.uncompacted_bytes());
        let claim = if bytes > self.snapshot_bytes + FREED_BYTES_MIN {
            let is_member_catching_up = self.is_member_catching_up();
            SpareEntriesUsage {
                bytes,
                is_member_catching_up,
            }
        } else {
            SpareEntriesUsage::default()
        };

        let is_close_to_last_claim = self.spare_entries.reported_usage.is_some_and(|last| {
            last.is_member_catching_up == claim.is_member_catching_up
                && last.bytes.abs_diff(claim.bytes) <= last.bytes / USAGE_REPORT_TOLERANCE_DIVISOR
        });
        if !is_close_to_last_claim {
            self.spare_entries.reported_usage = Some(claim);
            self.options
                .disk_space
                .report_spare_usage(self.group, claim);
        }
    }

    /// Takes a snapshot and removes the entries that are only kept for other members to catch up,
    /// if the node has asked for that.
    pub(super) fn remove_spare_entries(&mut self, out: &mut Vec<Effect<M::Effect>>) {
        if !self.spare_entries.is_removal_requested {
            return;
        }
        self.spare_entries.is_removal_requested = false;

        let index = self.choose_spare_compaction_point();
        let mut writes = Vec::new();
        self.remove_freed_entries(&mut writes, out);
        if index > self.replica_state().compacted_index {
            tracing::debug!(
                group = self.group.get(),
                index,
                "the replica removes spare entries, because space is short"
            );
            if self.has_applied_since_snapshot() {
                self.store_snapshot(&mut writes);
            }
            self.compact_to(index, &mut writes);
            writes.push(self.replica_state_write());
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
        let index_max = self.applied_index.min(log.applied).min(log.persisted);

        self.update_compacted_live_count();
        let has_waited_enough =
            self.spare_entries.requests_without_progress >= REMOVAL_REQUESTS_UNTIL_STALLED;
        let mut index = index_max;
        for follower in self.followers_served_from_log() {
            // The transport ends a snapshot's transfer if that stalls.
            let is_stalled = has_waited_enough
                && follower.needs_log_after_index == self.spare_entries.slowest_member_index
                && !self.is_receiving_snapshot(&follower);
            let spare_bytes =
                self.estimate_spare_bytes(self.log_bytes_after(follower.needs_log_after_index));
            let follows_closely = spare_bytes <= self.options.snapshot_threshold_bytes;
            if follows_closely && !is_stalled {
                index = index.min(follower.needs_log_after_index);
            }
        }

        if index < index_max && index == self.spare_entries.slowest_member_index {
            self.spare_entries.requests_without_progress = self
                .spare_entries
                .requests_without_progress
                .saturating_add(1);
        } else {
            self.spare_entries.slowest_member_index = index;
            self.spare_entries.requests_without_progress = 0;
        }
        index
    }

    /// The other members that are reachable and need no further snapshot. Empty unless this replica
    /// is the leader.
    fn followers_served_from_log(&self) -> Vec<FollowerPosition> {
        let mut followers = Vec::new();
        if !self.is_raft_leader() {
            return followers;
        }
        for (&node, progress) in self.raw_node.raft.prs().iter() {
            if self.is_reachable_peer(NodeId(node))
                && let Some(needs_log_after_index) = self.catch_up_index_of(NodeId(node), progress)
            {
                followers.push(FollowerPosition {
                    node: NodeId(node),
                    needs_log_after_index,
                });
            }
        }
        followers
    }

    /// Whether a snapshot is being sent to `follower`, which then needs the log after that
    /// snapshot.
    fn is_receiving_snapshot(&self, follower: &FollowerPosition) -> bool {
        self.matched_index(follower.node) < follower.needs_log_after_index
            && self.snapshots_in_flight.contains_key(&follower.node)
    }

    /// Whether a reachable follower is receiving a snapshot, or needs entries from before the
    /// stored one.
    fn is_member_catching_up(&self) -> bool {
        let snapshot_index = self.replica_state().snapshot_index;
        self.followers_served_from_log().iter().any(|follower| {
            follower.needs_log_after_index < snapshot_index || self.is_receiving_snapshot(follower)
        })
    }

    /// Estimates the size of the applied entries after `index`, as if all uncompacted entries were
    /// of one size.
    fn log_bytes_after(&self, index: u64) -> u64 {
        let compacted_index = self.replica_state().compacted_index;
        let uncompacted_entries = self.applied_index.saturating_sub(compacted_index).max(1);
        let bytes_per_entry = self.uncompacted_bytes() / uncompacted_entries;
        let entries_after = self.applied_index.saturating_sub(index);
        bytes_per_entry * entries_after.min(uncompacted_entries)
    }

    /// Estimates how many of the last `log_bytes` of the applied log are in entries that the state
    /// machine no longer needs.
    fn estimate_spare_bytes(&self, log_bytes: u64) -> u64 {
        let live_bytes = self.machine.live_bytes();
        let uncompacted_live_bytes =
            live_bytes.saturating_sub(self.spare_entries.compacted_live_entries.bytes);
        let spare_bytes = log_bytes.saturating_sub(uncompacted_live_bytes);
        spare_bytes.max(log_bytes / SPARE_ESTIMATE_FLOOR_DIVISOR)
    }

    /// Counts the live entries in the compacted part of the log, if that part has changed.
    fn update_compacted_live_count(&mut self) {
        let compacted_index = self.replica_state().compacted_index;
        if compacted_index == self.spare_entries.compacted_live_entries.compacted_index {
            return;
        }

        let mut live_count = 0;
        let mut compacted_count = 0;
        for range in self.machine.live_index_ranges() {
            live_count += range.end - range.start;
            let compacted_end = range.end.min(compacted_index + 1);
            compacted_count += compacted_end.saturating_sub(range.start);
        }

        let bytes_per_entry = self.machine.live_bytes() / live_count.max(1);
        self.spare_entries.compacted_live_entries = CompactedLiveEntries {
            compacted_index,
            count: compacted_count,
            bytes: bytes_per_entry * compacted_count,
        };
    }
}
