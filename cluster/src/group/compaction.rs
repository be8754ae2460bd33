//! Snapshots and log compaction.
//!
//! A snapshot does not hold the messages: they stay in their log entries. An applied entry is
//! *live* while the state machine needs its payload, and *freed* after that. The *compacted* part
//! of the log is no longer visible to Raft, but its live entries stay stored. *Retained* entries
//! are covered by the snapshot, but not compacted yet.
//!
//! A group keeps its latest snapshot, the entries since the previous snapshot, and older live
//! entries. [`GroupCore::request_space_reclaim`] leaves only the snapshot and the live entries.
//!
//! The entries that a member lacks stay for as long as they are cheaper to send than a snapshot
//! with all live entries, and the node can [spare](super::spare) their space.

use std::ops::Range;

use bytes::Bytes;
use raft::Progress;
use raft::eraftpb::Snapshot;
use warren_proto::transport::LogSummary;

use super::storage::SnapshotRenewal;
use super::{Effect, Error, GroupCore, LEADER_IDLE_AFTER_TICKS, check_version_supported, terms};
use crate::log::{self, LogStore, ReplicaState, Write};
use crate::machine::{Machine, RestoreError, VersionAndTime};
use crate::version::FormatVersions;
use crate::{GroupId, NodeId};

/// A snapshot is not due until the log has grown by this multiple of the last snapshot's size. This
/// bounds the write amplification from snapshots.
const SNAPSHOT_GROWTH_FACTOR: u64 = 8;

/// A snapshot that is due can be postponed while lagging peers need the old one. It is taken anyway
/// once the log has grown by this multiple of the size that made it due.
const SNAPSHOT_POSTPONE_FACTOR: u64 = 4;

/// The log is kept for a reachable member that lags by up to this multiple of
/// `Options::snapshot_threshold_bytes`, even if a snapshot would be cheaper to send. With the
/// default options, that equals the limit for appends in flight to the member.
const CATCH_UP_LAG_FACTOR: u64 = 16;

/// A lower bound for the size of a shared message body (one that the store keeps once for all
/// groups), divided by the size of a reference to it. It is used to estimate the size of a snapshot
/// transfer, which has references in place of such bodies.
pub(super) const BODY_TO_REFERENCE_RATIO: u64 = 32;

/// One request to the log writer removes at most this many ranges of entries that are no longer
/// needed. A purge can free a million scattered entries, and the writer shares its time among
/// groups only between requests.
const RANGES_PER_REMOVAL_MAX: usize = 1_024;

/// Which log entries the next poll removes, after a call of `GroupCore::request_space_reclaim`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReclaimScope {
    /// Remove the entries in the compacted part of the log that the state machine no longer needs.
    FreedEntries,
    /// Remove the unneeded entries of the compacted part, and also take a snapshot and compact the
    /// log up to the last applied entry.
    AppliedLog,
}

/// The location in the store of a peer's snapshot that has arrived but is not installed yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct StagedSnapshot {
    pub(super) log_generation: u32,
    /// The number of chunks of machine state.
    pub(super) chunk_count: u32,
}

/// Describes the snapshot from which a machine was restored.
#[derive(Default)]
pub(super) struct RestoredSnapshot {
    /// The size of the snapshot's chunks.
    pub(super) size_bytes: u64,
    /// The highest version and the last timestamp of the entries that the snapshot covers.
    pub(super) stamp: VersionAndTime,
}

impl<M: Machine> GroupCore<M> {
    /// Stops tracking the snapshots in flight whose receivers have acknowledged them, have left the
    /// group or are down. A replica that no longer leads stops tracking all.
    fn prune_snapshots_in_flight(&mut self) {
        if !self.is_raft_leader() {
            self.snapshots_in_flight.clear();
            return;
        }
        self.snapshots_in_flight.retain(|peer, snapshot_index| {
            let progress = self.raw_node.raft.prs().get(peer.get());
            let is_pending = progress.is_some_and(|progress| progress.matched < *snapshot_index);
            is_pending && !self.unreachable_peers.contains(peer)
        });
    }

    /// Whether a reachable peer still needs data that the next snapshot would remove: the stored
    /// snapshot, which it is receiving, or the remaining entries before that snapshot. Brings
    /// `snapshots_in_flight` up to date first.
    fn check_peers_need_old_snapshot(&mut self) -> bool {
        self.prune_snapshots_in_flight();
        if !self.is_raft_leader() {
            return false;
        }
        if !self.snapshots_in_flight.is_empty() {
            return true;
        }

        let retained = self.replica_state().compacted_index..self.replica_state().snapshot_index;
        self.raw_node.raft.prs().iter().any(|(peer, progress)| {
            self.is_reachable_peer(NodeId(*peer)) && retained.contains(&progress.matched)
        })
    }

    /// The index up to which a new snapshot compacts the log.
    ///
    /// That is the index of the previous snapshot, so that a replica that was away briefly needs
    /// only the log. It is lower if a member is further behind, and the entries that it lacks are
    /// cheaper to send than a snapshot.
    fn next_compaction_index(&self) -> u64 {
        let state = self.replica_state();
        let snapshot_cost = self.estimated_snapshot_transfer_bytes();
        let catch_up_bytes = self
            .options
            .snapshot_threshold_bytes
            .saturating_mul(CATCH_UP_LAG_FACTOR);

        let mut index = state.snapshot_index;
        for (&member, progress) in self.raw_node.raft.prs().iter() {
            let needed_after = if self.is_raft_leader() {
                self.catch_up_index_of(NodeId(member), progress)
            } else {
                // A follower may be the next leader, so it keeps what its leader keeps.
                Some(self.log_needed_after_index.max(state.compacted_index))
            };
            let Some(needed_after) = needed_after else {
                continue;
            };

            let slack_bytes = if self.is_down(NodeId(member)) {
                0
            } else {
                catch_up_bytes
            };
            let lacking_bytes = retained_bytes_after(state, needed_after);
            if lacking_bytes <= slack_bytes.saturating_add(2 * snapshot_cost) {
                index = index.min(needed_after);
            }
        }
        index
    }

    /// Estimates the bytes that it takes to send a snapshot, together with the log entries that the
    /// state machine still needs.
    pub(super) fn estimated_snapshot_transfer_bytes(&self) -> u64 {
        // A snapshot has only references to its shared bodies.
        let shared_bytes = self.raw_node.store().shared_body_bytes();
        let saved_bytes = shared_bytes - shared_bytes / BODY_TO_REFERENCE_RATIO;
        self.machine.live_bytes().saturating_sub(saved_bytes)
    }

    /// On a leader: the log index after which `member` still needs entries. `None` if those entries
    /// are compacted, so that it needs a snapshot.
    pub(super) fn catch_up_index_of(&self, member: NodeId, progress: &Progress) -> Option<u64> {
        let compacted_index = self.replica_state().compacted_index;
        let snapshot_in_flight = self.snapshots_in_flight.get(&member).copied();
        let member_index = progress.matched.max(snapshot_in_flight.unwrap_or(0));
        if member_index == 0 {
            // A new leader does not know yet what the member has.
            Some(compacted_index)
        } else if member_index >= compacted_index {
            Some(member_index)
        } else {
            None
        }
    }

    /// Decides whether to take a snapshot now: the machine asks for one, or the log has grown
    /// enough. In the second case it waits for a while if a peer needs the old snapshot.
    fn should_take_snapshot(&mut self) -> bool {
        if self.machine.take_snapshot_request() {
            return self.has_applied_since_snapshot();
        }

        let due_bytes = SNAPSHOT_GROWTH_FACTOR * self.snapshot_bytes;
        let due_bytes = due_bytes.max(self.options.snapshot_threshold_bytes);
        if self.log_bytes_since_snapshot < due_bytes || !self.has_applied_since_snapshot() {
            return false;
        }
        if self.log_bytes_since_snapshot >= due_bytes.saturating_mul(SNAPSHOT_POSTPONE_FACTOR) {
            return true;
        }
        !self.check_peers_need_old_snapshot()
    }

    /// Whether the machine has applied entries that the stored snapshot does not cover.
    pub(super) fn has_applied_since_snapshot(&self) -> bool {
        self.applied_index > self.replica_state().snapshot_index
    }

    /// Removes the entries in the compacted part of the log that the state machine no longer needs.
    /// Takes a snapshot once the log has grown enough.
    pub(super) fn compact_log_if_due(&mut self, out: &mut Vec<Effect<M::Effect>>) {
        let is_snapshot_due = self.should_take_snapshot();
        let mut writes = Vec::new();

        // One poll can apply several `Ready`s, and the shell submits all their writes before the
        // machine's effects are performed. Those effects may read the entries that this poll frees,
        // so only the first `Ready` removes any.
        if self.may_remove_freed_entries {
            self.may_remove_freed_entries = false;
            self.remove_freed_entries(&mut writes, out);
        }
        self.machine.take_freed_indexes(&mut self.freed_indexes);

        if is_snapshot_due {
            self.compact_and_store_snapshot(self.next_compaction_index(), &mut writes);
        }
        if !writes.is_empty() {
            out.push(Effect::unsynced_write(writes));
        }
    }

    /// The size in bytes of the applied entries that are not compacted yet. They stay stored
    /// whether or not the state machine needs them.
    pub fn uncompacted_bytes(&self) -> u64 {
        self.raw_node.store().state.retained_bytes + self.log_bytes_since_snapshot
    }

    /// Whether the log still has uncompacted entries that its snapshot covers. If it has,
    /// [`GroupCore::uncompacted_bytes`] is only an estimate.
    pub fn has_uncompacted_entries_in_snapshot(&self) -> bool {
        let state = &self.raw_node.store().state;
        state.compacted_index < state.snapshot_index
    }

    /// Whether the compacted part of the log has entries that the state machine no longer needs,
    /// and that are not removed yet. They are removed when the next entry is applied.
    pub fn has_freed_entries(&self) -> bool {
        let compacted = self.raw_node.store().state.compacted_index;
        self.freed_indexes.iter().any(|index| *index <= compacted)
    }

    /// Makes the next poll remove the compacted entries that the state machine no longer needs,
    /// without waiting for a new entry. With `should_compact`, the poll also takes a snapshot and
    /// removes all other applied entries that are not needed, unless a reachable peer still lacks
    /// one. [`GroupCore::poll`] must follow.
    pub fn request_space_reclaim(&mut self, should_compact: bool) {
        self.requested_reclaim = if should_compact && self.can_compact_applied_log() {
            Some(ReclaimScope::AppliedLog)
        } else {
            Some(ReclaimScope::FreedEntries)
        };
    }

    /// Whether the log has applied entries to compact, none of which raft-rs or a reachable peer
    /// still needs.
    fn can_compact_applied_log(&self) -> bool {
        let raft = &self.raw_node.raft;
        let has_lagging_peer = self.is_raft_leader()
            && raft.prs().iter().any(|(peer, progress)| {
                progress.matched < self.applied_index && !self.is_down(NodeId(*peer))
            });

        // raft-rs must not find entries compacted that it does not know to be persisted and
        // applied.
        let is_raft_up_to_date =
            self.writes_in_flight.is_empty() && raft.raft_log.applied == self.applied_index;

        !has_lagging_peer && is_raft_up_to_date && self.uncompacted_bytes() > 0
    }

    /// Emits the writes that [`GroupCore::request_space_reclaim`] has asked for, if any.
    pub(super) fn poll_reclaim(&mut self, out: &mut Vec<Effect<M::Effect>>) {
        let Some(reclaim) = self.requested_reclaim.take() else {
            return;
        };

        let mut writes = Vec::new();
        self.remove_freed_entries(&mut writes, out);
        if reclaim == ReclaimScope::AppliedLog {
            self.compact_and_store_snapshot(self.applied_index, &mut writes);
        }
        if !writes.is_empty() {
            out.push(Effect::unsynced_write(writes));
        }
    }

    /// Removes the entries that the state machine no longer needs, if they lie in the compacted
    /// part of the log. A later snapshot removes the other ones. The last `Write::RemoveEntries`
    /// goes into `writes`, and any before it into `out` as separate requests.
    ///
    /// The first removal also stores the commit index. The stored snapshot may still list these
    /// entries as live. A restarted replica must be able to apply, without a leader, the entries
    /// that free them, or a repair would take them for missing and wait for a copy.
    pub(super) fn remove_freed_entries(
        &mut self,
        writes: &mut Vec<Write>,
        out: &mut Vec<Effect<M::Effect>>,
    ) {
        let compacted_index = self.replica_state().compacted_index;
        self.freed_indexes.retain(|index| *index <= compacted_index);
        assert!(
            !self
                .freed_indexes
                .iter()
                .any(|index| self.machine.is_live(*index)),
            "a live entry is never removed"
        );
        self.spare_entries
            .record_freed_entries(self.freed_indexes.len() as u64);

        self.freed_indexes.sort_unstable();
        let mut ranges = merge_into_ranges(&self.freed_indexes);
        self.freed_indexes.clear();

        if !ranges.is_empty() {
            let mut request = vec![self.replica_state_write()];
            while ranges.len() > RANGES_PER_REMOVAL_MAX {
                let last_ranges = ranges.split_off(ranges.len() - RANGES_PER_REMOVAL_MAX);
                request.push(self.entry_removal_write(last_ranges));
                out.push(Effect::unsynced_write(std::mem::take(&mut request)));
            }
            request.push(self.entry_removal_write(ranges));
            writes.append(&mut request);
        }

        // A stored state may forget the freed entries only after their removal.
        self.replica_state_mut().freed.clear();
    }

    /// Returns the write that removes the entries with these indexes from this replica's log.
    pub(super) fn entry_removal_write(&self, ranges: Vec<Range<u64>>) -> Write {
        Write::RemoveEntries {
            group: self.group,
            log_generation: self.replica_state().generation,
            ranges,
        }
    }

    /// Takes a snapshot if a member needs one, and the stored snapshot does not list that member or
    /// is too old.
    pub(super) fn take_snapshot_if_requested(&mut self, out: &mut Vec<Effect<M::Effect>>) {
        let mut is_wanted = self.raw_node.store().needs_snapshot_with_new_member.take();
        if self.raw_node.store().snapshot_renewal.get() == SnapshotRenewal::Requested {
            self.raw_node
                .store()
                .snapshot_renewal
                .set(SnapshotRenewal::Done);
            self.ticks_until_idle = LEADER_IDLE_AFTER_TICKS;
            let is_old_snapshot_needed = self.check_peers_need_old_snapshot();
            if !is_old_snapshot_needed {
                is_wanted = true;
            }
        }

        if is_wanted && self.has_applied_since_snapshot() {
            let mut writes = Vec::new();
            self.compact_and_store_snapshot(self.next_compaction_index(), &mut writes);
            out.push(Effect::unsynced_write(writes));
            // Stay active, so that the next heartbeat makes the leader try again to send the
            // snapshot.
            self.ticks_until_idle = LEADER_IDLE_AFTER_TICKS;
        }
    }

    /// Compacts the log up to `index`, if it is not compacted that far, and takes a snapshot.
    fn compact_and_store_snapshot(&mut self, index: u64, writes: &mut Vec<Write>) {
        self.compact_to(index, writes);
        self.store_snapshot(writes);
    }

    /// Takes a snapshot of the machine. Adds the writes that replace the stored snapshot with it,
    /// and that store the replica state.
    pub(super) fn store_snapshot(&mut self, writes: &mut Vec<Write>) {
        let group = self.group;
        let log_generation = self.replica_state().generation;
        let old_snapshot_index = self.replica_state().snapshot_index;
        let snapshot_index = self.applied_index;

        let chunks = if snapshot_index > 0 {
            self.machine.snapshot()
        } else {
            Vec::new()
        };
        self.snapshot_bytes = chunks.iter().map(|chunk| chunk.len() as u64).sum();
        self.record_snapshot_in_state(chunks.len() as u32);

        // Remove the old snapshot first, because the new one may have the same index.
        if old_snapshot_index > 0 {
            writes.push(Write::RemoveSnapshot {
                group,
                log_generation,
                snapshot_index: old_snapshot_index,
            });
        }
        for (number, data) in (0..).zip(chunks) {
            writes.push(Write::SnapshotChunk {
                group,
                log_generation,
                snapshot_index,
                number,
                data,
            });
        }
        writes.push(self.replica_state_write());
    }

    /// Makes the replica state describe a snapshot of `chunk_count` chunks at the applied index.
    fn record_snapshot_in_state(&mut self, chunk_count: u32) {
        let state = &mut self.raw_node.mut_store().state;
        state.snapshot_index = self.applied_index;
        state.snapshot_term = terms::term_at(&state.terms, self.applied_index);
        state.snapshot_chunks = chunk_count;
        state.voters = NodeId::to_numbers(&self.voters);
        state.learners = NodeId::to_numbers(&self.learners);
        state.commit = state.commit.max(self.applied_index);

        if state.compacted_index < self.applied_index {
            state.retained_bytes += self.log_bytes_since_snapshot;
        }
        self.log_bytes_since_snapshot = 0;

        // Persist the list of freed entries, because the process may restart before a later poll
        // removes them.
        let freed = self.freed_indexes.iter().copied();
        state.freed = freed
            .filter(|index| *index <= state.compacted_index)
            .collect();
        state.lost.retain(|index| self.machine.is_live(*index));
    }

    /// Compacts the log up to `index`: removes the entries that the state machine no longer needs.
    /// The caller must make sure that `writes` also stores the replica state, and that the stored
    /// snapshot matches the machine's present state.
    pub(super) fn compact_to(&mut self, index: u64, writes: &mut Vec<Write>) {
        assert!(
            index <= self.applied_index,
            "only applied entries are compacted"
        );
        let old_compacted_index = self.replica_state().compacted_index;
        if index <= old_compacted_index {
            return;
        }

        let mut kept_ranges = self.machine.live_index_ranges();
        terms::prune_compacted_terms(&mut self.replica_state_mut().terms, index, &kept_ranges);

        // Pending effects may still read the entries that were just freed.
        kept_ranges.extend(merge_into_ranges(&self.freed_indexes));
        kept_ranges.sort_unstable_by_key(|range| range.start);
        let removed_ranges = uncovered_ranges(old_compacted_index + 1..index + 1, &kept_ranges);
        if !removed_ranges.is_empty() {
            writes.push(self.entry_removal_write(removed_ranges));
        }

        let state = self.replica_state_mut();
        state.retained_bytes = retained_bytes_after(state, index);
        state.compacted_index = index;
        state.compacted_term = terms::term_at(&state.terms, index);
    }

    /// Installs a peer's snapshot, whose data is stored already and whose Raft metadata is
    /// `snapshot`. Restores the state machine from it, and adds the writes that replace this
    /// replica's log with the snapshot's entries.
    pub(super) fn install_snapshot(
        &mut self,
        snapshot: &Snapshot,
        writes: &mut Vec<Write>,
    ) -> Result<(), Error> {
        let index = snapshot.get_metadata().index;
        assert!(
            index >= self.applied_index,
            "a snapshot never undoes applied entries"
        );
        let staged = self
            .staged_snapshot
            .take()
            .expect("raft-rs accepts only a snapshot that was staged");
        let old_generation = self.replica_state().generation;
        assert_ne!(
            staged.log_generation, old_generation,
            "a snapshot is staged beside the log that it replaces"
        );

        let state = state_after_install(self.replica_state(), snapshot, staged);
        let store = &**self.raw_node.store().log_store();
        let versions = &self.options.versions;
        let restored = restore_machine(store, self.group, &state, &mut self.machine, versions)?;
        self.snapshot_bytes = restored.size_bytes;
        self.applied_time_ms = self.applied_time_ms.max(restored.stamp.timestamp_ms);
        self.format_version = self.format_version.max(restored.stamp.version);

        self.raw_node.mut_store().reset_to_snapshot(state);
        self.applied_index = index;
        self.last_conf_change_index = index;
        self.log_bytes_since_snapshot = 0;
        // These were entries of the old generation.
        self.freed_indexes.clear();

        writes.push(self.replica_state_write());
        writes.push(Write::DropLogGeneration {
            group: self.group,
            log_generation: old_generation,
        });
        Ok(())
    }

    /// Deletes a staged snapshot that raft-rs has ignored, because the log has caught up in the
    /// meantime. Must follow the handling of all `Ready`s, which would have installed it.
    pub(super) fn drop_ignored_snapshot(&mut self, out: &mut Vec<Effect<M::Effect>>) {
        if let Some(staged) = self.staged_snapshot.take() {
            out.push(Effect::unsynced_write(vec![Write::DropLogGeneration {
                group: self.group,
                log_generation: staged.log_generation,
            }]));
        }
    }
}

/// Returns the state of a replica whose log was replaced by a peer's `snapshot`.
fn state_after_install(
    old_state: &ReplicaState,
    snapshot: &Snapshot,
    staged: StagedSnapshot,
) -> ReplicaState {
    let metadata = snapshot.get_metadata();
    let mut summary: LogSummary = prost::Message::decode(&snapshot.data[..]).unwrap_or_default();
    terms::record_last_entry(&mut summary.terms, metadata.index, metadata.term);
    summary.lost.sort_unstable();

    ReplicaState {
        commit: metadata.index,
        snapshot_index: metadata.index,
        snapshot_term: metadata.term,
        compacted_index: metadata.index,
        compacted_term: metadata.term,
        voters: metadata.get_conf_state().voters.clone(),
        learners: metadata.get_conf_state().learners.clone(),
        generation: staged.log_generation,
        snapshot_chunks: staged.chunk_count,
        retained_bytes: 0,
        freed: Vec::new(),
        lost: summary.lost,
        verifies_again_at: 0,
        terms: summary.terms,
        ..old_state.clone()
    }
}

/// Restores `machine` from the stored snapshot, if there is one. Fails if the snapshot cannot be
/// read, or if this node does not support its version.
pub(super) fn restore_machine<M: Machine>(
    store: &dyn LogStore,
    group: GroupId,
    state: &ReplicaState,
    machine: &mut M,
    versions: &FormatVersions,
) -> Result<RestoredSnapshot, Error> {
    let index = state.snapshot_index;
    if index == 0 {
        return Ok(RestoredSnapshot::default());
    }

    let mut chunks = Vec::with_capacity(state.snapshot_chunks as usize);
    for number in 0..state.snapshot_chunks {
        let Some(chunk) = store.snapshot_chunk(group, state.generation, index, number)? else {
            let what = format!("chunk {number} of the snapshot at {index}");
            return Err(log::Error::CorruptRecord { group, what }.into());
        };
        chunks.push(chunk);
    }
    restore_from_chunks(group, index, &chunks, machine, versions)
}

/// Restores `machine` from the `chunks` of the snapshot at `index`. Fails if the machine rejects
/// them, or if this node does not support their version.
pub(super) fn restore_from_chunks<M: Machine>(
    group: GroupId,
    index: u64,
    chunks: &[Bytes],
    machine: &mut M,
    versions: &FormatVersions,
) -> Result<RestoredSnapshot, Error> {
    if let Err(source) = machine.restore(chunks) {
        if let RestoreError::UnsupportedVersion(version) = source {
            check_version_supported(group, index, version, versions)?;
        }
        return Err(Error::Restore { group, source });
    }

    let stamp = machine.version_and_time();
    check_version_supported(group, index, stamp.version, versions)?;
    let size_bytes = chunks.iter().map(|chunk| chunk.len() as u64).sum();
    Ok(RestoredSnapshot { size_bytes, stamp })
}

/// Estimates the size in bytes of the entries after `index` that the stored snapshot covers, as if
/// all retained entries were of one size.
fn retained_bytes_after(state: &ReplicaState, index: u64) -> u64 {
    let retained_entries = (state.snapshot_index - state.compacted_index).max(1);
    let bytes_per_entry = state.retained_bytes / retained_entries;
    let entries_after = state.snapshot_index.saturating_sub(index);
    bytes_per_entry * entries_after.min(retained_entries)
}

/// Merges ascending numbers into ranges of consecutive numbers.
fn merge_into_ranges(numbers: &[u64]) -> Vec<Range<u64>> {
    let mut ranges: Vec<Range<u64>> = Vec::new();
    for number in numbers {
        match ranges.last_mut() {
            Some(range) if range.end == *number => range.end += 1,
            _ => ranges.push(*number..*number + 1),
        }
    }
    ranges
}

/// The parts of `whole` that `kept` does not cover. `kept` must be sorted by start, and may
/// overlap.
pub(super) fn uncovered_ranges(whole: Range<u64>, kept: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut ranges = Vec::new();
    let mut start = whole.start;
    for range in kept.iter().take_while(|range| range.start < whole.end) {
        if start < range.start {
            ranges.push(start..range.start);
        }
        start = start.max(range.end);
    }
    if start < whole.end {
        ranges.push(start..whole.end);
    }
    ranges
}
