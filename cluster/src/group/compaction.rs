//! Snapshots and log compaction. A group keeps its latest snapshot, the entries since the previous
//! snapshot, and older entries that still hold a live message. [`GroupCore::reclaim`] leaves only
//! the latter.
//!
//! The entries that a member lacks stay for as long as they are cheaper to send than a snapshot
//! with all live entries, and the node can [spare](super::spare) their space.

use std::ops::Range;

use bytes::Bytes;
use raft::eraftpb::Snapshot;
use raft::{Progress, StateRole};
use warren_proto::transport::LogSummary;

use super::storage::Renewal;
use super::{ACTIVE_TICKS, Effect, Error, GroupCore, check_version, terms};
use crate::log::{self, LogStore, ReplicaState, Write};
use crate::machine::{Machine, RestoreError, Stamp};
use crate::version::Versions;
use crate::{GroupId, NodeId};

/// A snapshot is not due until the log has grown by this multiple of the last snapshot's size. This
/// bounds the write amplification from snapshots.
const SNAPSHOT_SHARE: u64 = 8;

/// A due snapshot is postponed for lagging peers until the log has grown by this multiple of the
/// amount that made the snapshot due.
const HOLD_SHARE: u64 = 4;

/// However few entries are live, a reachable member may lag by this multiple of
/// `Options::snapshot_log_bytes`. By default that is as much as can be in flight to it.
const CATCH_UP_SHARE: u64 = 16;

/// In a snapshot, a shared body costs a reference, which is at most this part of it. The body
/// itself is sent once for all groups, and only to a node that lacks it.
pub(super) const REFERENCE_PART: u64 = 32;

/// One request to the writer removes at most this many ranges of freed entries. A purge can free a
/// million scattered entries, and the writer shares its time among groups only between requests.
const REMOVED_RANGES_MAX: usize = 1_024;

impl<M: Machine> GroupCore<M> {
    /// Whether a reachable peer still needs data that the next snapshot would remove: the stored
    /// snapshot, which it is receiving, or the remaining entries before that snapshot.
    fn is_snapshot_needed(&mut self) -> bool {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader {
            self.snapshots_in_flight.clear();
            return false;
        }
        let progress = |peer: NodeId| {
            raft.prs()
                .get(peer)
                .filter(|_| !self.unreachable.contains(&peer))
        };
        self.snapshots_in_flight.retain(|peer, index| {
            progress(*peer).is_some_and(|progress| progress.matched < *index)
        });
        let state = &self.raw.store().state;
        !self.snapshots_in_flight.is_empty()
            || raft.prs().iter().any(|(peer, progress)| {
                let lacks =
                    (state.compacted_index..state.snapshot_index).contains(&progress.matched);
                lacks && *peer != self.node && !self.unreachable.contains(peer)
            })
    }

    /// The index up to which a new snapshot compacts the log: that of the previous one, so that a
    /// replica that was away briefly needs only the log, or less for a member that is further
    /// behind.
    fn compaction_point(&self) -> u64 {
        let raft = &self.raw.raft;
        let state = &self.raw.store().state;
        let snapshot_cost = self.snapshot_cost();
        let needed_after = |(peer, progress): (&NodeId, &Progress)| {
            let is_away = self.unreachable.contains(peer);
            let held = match raft.state {
                StateRole::Leader => self.held_by(*peer, progress)?,
                // A follower may be the next leader.
                _ => self.held_by_all.max(state.compacted_index),
            };
            let slack = if is_away {
                0
            } else {
                self.options
                    .snapshot_log_bytes
                    .saturating_mul(CATCH_UP_SHARE)
            };
            let is_cheaper = retained_after(state, held) <= slack.saturating_add(2 * snapshot_cost);
            is_cheaper.then_some(held)
        };
        raft.prs()
            .iter()
            .filter_map(needed_after)
            .fold(state.snapshot_index, u64::min)
    }

    /// About the size of a snapshot with its live entries, in bytes.
    pub(super) fn snapshot_cost(&self) -> u64 {
        let shared_bytes = self.raw.store().shared_bytes();
        self.machine
            .live_bytes()
            .saturating_sub(shared_bytes - shared_bytes / REFERENCE_PART)
    }

    /// On a leader: the index after which a member needs the log. `None` if it needs a snapshot.
    pub(super) fn held_by(&self, peer: NodeId, progress: &Progress) -> Option<u64> {
        let compacted = self.raw.store().state.compacted_index;
        match progress
            .matched
            .max(self.snapshots_in_flight.get(&peer).copied().unwrap_or(0))
        {
            // A new leader does not know yet what the member has.
            0 => Some(compacted),
            held => (held >= compacted).then_some(held),
        }
    }

    /// Removes compacted entries that are no longer live, and takes a snapshot once the log has
    /// grown enough.
    pub(super) fn compact(&mut self, out: &mut Vec<Effect<M::Effect>>) {
        let enough = self
            .options
            .snapshot_log_bytes
            .max(SNAPSHOT_SHARE * self.snapshot_bytes);
        let grown = self.log_bytes_since_snapshot;
        let due = grown >= enough
            && self.applied > self.raw.store().state.snapshot_index
            && (grown >= enough.saturating_mul(HOLD_SHARE) || !self.is_snapshot_needed());
        let mut writes = Vec::new();
        // One poll can apply several `Ready`s, and the shell submits all their writes before the
        // machine's effects are performed. Those effects may read the entries that this poll frees,
        // so only the first `Ready` removes any.
        if std::mem::take(&mut self.may_remove_freed) {
            self.remove_freed(&mut writes, out);
        }
        self.machine.take_freed(&mut self.freed);
        if due {
            self.store_snapshot(self.compaction_point(), &mut writes);
        }
        if !writes.is_empty() {
            out.push(Effect::Write {
                writes,
                sync: false,
                number: None,
            });
        }
    }

    /// The size of the applied entries that are stored whether or not they are live, in bytes.
    pub fn uncompacted_bytes(&self) -> u64 {
        self.raw.store().state.retained_bytes + self.log_bytes_since_snapshot
    }

    /// Whether the log has entries that its snapshot covers. [`GroupCore::uncompacted_bytes`] then
    /// is an estimate.
    pub fn has_retained_entries(&self) -> bool {
        let state = &self.raw.store().state;
        state.compacted_index < state.snapshot_index
    }

    /// Whether compacted entries that are no longer live wait for the next applied entry to be
    /// removed.
    pub fn has_freed_entries(&self) -> bool {
        let compacted = self.raw.store().state.compacted_index;
        self.freed.iter().any(|index| *index <= compacted)
    }

    /// Removes the freed entries without waiting for further entries. With `compacts`, also takes a
    /// snapshot and removes every applied entry that is not live, unless a reachable peer still
    /// lacks one. [`GroupCore::poll`] must follow.
    pub fn reclaim(&mut self, compacts: bool) {
        let raft = &self.raw.raft;
        let is_served = |(peer, progress): (&NodeId, &Progress)| {
            progress.matched >= self.applied || self.unreachable.contains(peer)
        };
        let is_replicated = raft.state != StateRole::Leader || raft.prs().iter().all(is_served);
        // raft-rs must not find entries compacted that it does not know to be persisted and
        // applied.
        let is_settled = self.writes_in_flight.is_empty() && raft.raft_log.applied == self.applied;
        self.reclaim =
            Some(compacts && is_replicated && is_settled && self.uncompacted_bytes() > 0);
    }

    pub(super) fn poll_reclaim(&mut self, out: &mut Vec<Effect<M::Effect>>) {
        let Some(compacts) = self.reclaim.take() else {
            return;
        };
        let mut writes = Vec::new();
        self.remove_freed(&mut writes, out);
        if compacts {
            self.store_snapshot(self.applied, &mut writes);
        }
        if !writes.is_empty() {
            out.push(Effect::Write {
                writes,
                sync: false,
                number: None,
            });
        }
    }

    /// Removes the freed entries that lie in the compacted part of the log; a later snapshot
    /// removes the other freed entries. The last `Write::Remove` goes into `writes`, and any before
    /// it into `out` as separate requests.
    pub(super) fn remove_freed(
        &mut self,
        writes: &mut Vec<Write>,
        out: &mut Vec<Effect<M::Effect>>,
    ) {
        let group = self.group;
        let state = &mut self.raw.mut_store().state;
        let generation = state.generation;
        let compacted = state.compacted_index;
        state.freed.clear();
        self.freed.retain(|index| *index <= compacted);
        assert!(
            !self.freed.iter().any(|index| self.machine.is_live(*index)),
            "a live entry is never removed"
        );
        self.spare.note_freed(self.freed.len() as u64);
        self.freed.sort_unstable();
        let mut ranges = to_ranges(&self.freed);
        self.freed.clear();
        while ranges.len() > REMOVED_RANGES_MAX {
            let part = Write::Remove {
                group,
                generation,
                ranges: ranges.split_off(ranges.len() - REMOVED_RANGES_MAX),
            };
            out.push(Effect::Write {
                writes: vec![part],
                sync: false,
                number: None,
            });
        }
        if !ranges.is_empty() {
            writes.push(Write::Remove {
                group,
                generation,
                ranges,
            });
        }
    }

    /// Takes a snapshot if a member needs one, and the stored snapshot does not list that member or
    /// is too old.
    pub(super) fn store_wanted_snapshot(&mut self, out: &mut Vec<Effect<M::Effect>>) {
        let mut is_wanted = self.raw.store().snapshot_wanted.take();
        if self.raw.store().renewal.get() == Renewal::Wanted {
            self.raw.store().renewal.set(Renewal::Done);
            self.active_ticks = ACTIVE_TICKS;
            is_wanted |= !self.is_snapshot_needed();
        }
        if is_wanted && self.applied > self.raw.store().state.snapshot_index {
            let mut writes = Vec::new();
            self.store_snapshot(self.compaction_point(), &mut writes);
            out.push(Effect::Write {
                writes,
                sync: false,
                number: None,
            });
            // Stay active, so that the next heartbeat makes the leader try again to send the
            // snapshot.
            self.active_ticks = ACTIVE_TICKS;
        }
    }

    /// Takes a snapshot, and compacts the log up to `compacted` if it is not compacted that far.
    pub(super) fn store_snapshot(&mut self, compacted: u64, writes: &mut Vec<Write>) {
        let ReplicaState {
            generation,
            snapshot_index: old_index,
            ..
        } = self.raw.store().state;
        let group = self.group;
        let snapshot_index = self.applied;
        self.compact_to(compacted, writes);
        let chunks = if snapshot_index > 0 {
            self.machine.snapshot()
        } else {
            Vec::new()
        };
        self.snapshot_bytes = chunks.iter().map(|chunk| chunk.len() as u64).sum();
        let grown = std::mem::take(&mut self.log_bytes_since_snapshot);
        let state = &mut self.raw.mut_store().state;
        state.snapshot_index = snapshot_index;
        state.snapshot_term = terms::at(&state.terms, snapshot_index);
        state.snapshot_chunks = chunks.len() as u32;
        state.voters.clone_from(&self.members);
        state.learners.clone_from(&self.learners);
        state.commit = state.commit.max(snapshot_index);
        state.retained_bytes += if state.compacted_index < snapshot_index {
            grown
        } else {
            0
        };
        // Persist the list of freed entries, because the process may restart before a later poll
        // removes them.
        state.freed = self
            .freed
            .iter()
            .copied()
            .filter(|index| *index <= state.compacted_index)
            .collect();
        state.lost.retain(|index| self.machine.is_live(*index));
        // The old snapshot goes first, because the new one may have the same index.
        if old_index > 0 {
            writes.push(Write::RemoveSnapshot {
                group,
                generation,
                snapshot_index: old_index,
            });
        }
        for (number, data) in (0..).zip(chunks) {
            writes.push(Write::SnapshotChunk {
                group,
                generation,
                snapshot_index,
                number,
                data,
            });
        }
        writes.push(Write::State {
            group,
            state: state.clone(),
        });
    }

    /// Removes the entries up to `index` that are not live. `writes` must go on to store the
    /// replica's state, with a snapshot of the present machine.
    pub(super) fn compact_to(&mut self, index: u64, writes: &mut Vec<Write>) {
        assert!(index <= self.applied, "only applied entries are compacted");
        let state = &mut self.raw.mut_store().state;
        if index <= state.compacted_index {
            return;
        }
        let mut live = self.machine.live();
        terms::prune(&mut state.terms, index, &live);
        live.extend(to_ranges(&self.freed));
        live.sort_unstable_by_key(|range| range.start);
        let ranges = gaps(state.compacted_index + 1..index + 1, &live);
        if !ranges.is_empty() {
            writes.push(Write::Remove {
                group: self.group,
                generation: state.generation,
                ranges,
            });
        }
        state.retained_bytes = retained_after(state, index);
        (state.compacted_index, state.compacted_term) = (index, terms::at(&state.terms, index));
    }

    /// Installs the staged snapshot that `snapshot` announces.
    pub(super) fn install(
        &mut self,
        snapshot: &Snapshot,
        writes: &mut Vec<Write>,
    ) -> Result<(), Error> {
        let metadata = snapshot.get_metadata();
        assert!(
            metadata.index >= self.applied,
            "a snapshot never undoes applied entries"
        );
        let (generation, chunks) = self
            .staged
            .take()
            .expect("raft-rs accepts only a snapshot that was staged");
        let view = self.raw.mut_store();
        let old = view.state.clone();
        assert_ne!(
            generation, old.generation,
            "a snapshot is staged beside the log that it replaces"
        );
        let LogSummary {
            mut terms,
            mut lost,
            ..
        } = prost::Message::decode(&snapshot.data[..]).unwrap_or_default();
        terms::end_with(&mut terms, metadata.index, metadata.term);
        lost.sort_unstable();
        let state = ReplicaState {
            commit: metadata.index,
            snapshot_index: metadata.index,
            snapshot_term: metadata.term,
            compacted_index: metadata.index,
            compacted_term: metadata.term,
            voters: metadata.get_conf_state().voters.clone(),
            learners: metadata.get_conf_state().learners.clone(),
            generation,
            snapshot_chunks: chunks,
            retained_bytes: 0,
            freed: Vec::new(),
            lost,
            verifies_again_at: 0,
            terms,
            ..old
        };
        let store = view.store().clone();
        let versions = &self.options.versions;
        let (snapshot_bytes, stamp) =
            restore(&*store, self.group, &state, &mut self.machine, versions)?;
        self.snapshot_bytes = snapshot_bytes;
        self.last_time_ms = self.last_time_ms.max(stamp.time_ms);
        self.version = self.version.max(stamp.version);
        view.reset(state.clone());
        self.applied = metadata.index;
        self.last_change_index = metadata.index;
        self.log_bytes_since_snapshot = 0;
        // These were entries of the old generation.
        self.freed.clear();
        writes.push(Write::State {
            group: self.group,
            state,
        });
        writes.push(Write::DropGeneration {
            group: self.group,
            generation: old.generation,
        });
        Ok(())
    }
}

/// Restores the machine from the stored snapshot, if there is one. Returns the snapshot's size in
/// bytes, and the highest version and last timestamp of the entries that it covers. Fails if this
/// node does not support its version.
pub(super) fn restore<M: Machine>(
    store: &dyn LogStore,
    group: GroupId,
    state: &ReplicaState,
    machine: &mut M,
    versions: &Versions,
) -> Result<(u64, Stamp), Error> {
    let index = state.snapshot_index;
    if index == 0 {
        return Ok((0, Stamp::default()));
    }
    let mut parts = Vec::with_capacity(state.snapshot_chunks as usize);
    for chunk in 0..state.snapshot_chunks {
        let part = store.snapshot_chunk(group, state.generation, index, chunk)?;
        let what = || format!("chunk {chunk} of the snapshot at {index}");
        parts.push(part.ok_or_else(|| log::Error::CorruptRecord {
            group,
            what: what(),
        })?);
    }
    load(group, index, &parts, machine, versions)
}

/// Like [`restore`], from the chunks of the snapshot at `index`.
pub(super) fn load<M: Machine>(
    group: GroupId,
    index: u64,
    parts: &[Bytes],
    machine: &mut M,
    versions: &Versions,
) -> Result<(u64, Stamp), Error> {
    if let Err(source) = machine.restore(parts) {
        if let RestoreError::Version(version) = source {
            check_version(group, index, version, versions)?;
        }
        return Err(Error::Restore { group, source });
    }
    let stamp = machine.stamp();
    check_version(group, index, stamp.version, versions)?;
    Ok((parts.iter().map(|part| part.len() as u64).sum(), stamp))
}

/// An estimate of the size of the entries after `index` that the stored snapshot covers, in bytes.
fn retained_after(state: &ReplicaState, index: u64) -> u64 {
    let entries = (state.snapshot_index - state.compacted_index).max(1);
    state.retained_bytes / entries * state.snapshot_index.saturating_sub(index).min(entries)
}

/// Merges ascending numbers into ranges of consecutive numbers.
fn to_ranges(numbers: &[u64]) -> Vec<Range<u64>> {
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
pub(super) fn gaps(whole: Range<u64>, kept: &[Range<u64>]) -> Vec<Range<u64>> {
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
