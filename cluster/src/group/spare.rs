//! Spare entries: those that are applied and no longer live, and that
//! [compaction](super::compaction) keeps so that a member can catch up from the log.
//!
//! They only save work, because the member can get a snapshot instead. So each replica, whatever
//! its role, reports their size to its node's [`DiskSpace`](super::DiskSpace), and removes them
//! when the node asks it to give way. That needs no leader and no new entry.
//!
//! The size is an estimate, because nobody keeps the sizes of single entries. A wrong estimate
//! changes which group gives way first and how early. It cannot keep a large log on a disk that
//! nears its alarm: see [`HIDDEN_PART`].

use raft::StateRole;

use super::disk_space::Claim;
use super::{Effect, GroupCore};
use crate::NodeId;
use crate::log::Write;
use crate::machine::Machine;

/// At least one part in this many of a log counts as spare, even if the live messages could explain
/// all of it. A log that is in truth all spare then gives way while an eighth of its size is left
/// above the alarm's limit.
const HIDDEN_PART: u64 = 16;
/// Giving way must free more than the snapshot that it writes, by at least one block of a disk.
const GAIN_BYTES_MIN: u64 = 4 << 10;
/// A claim is renewed when it has changed by one part in this many, so that a busy group seldom
/// takes the node's lock.
const CHANGE_PART: u64 = 8;
/// A reachable member that has not advanced during this many requests to give way is treated as
/// absent. Requests are at least a tick apart, so it has had the time of an election timeout.
const STALLED_REQUESTS_MAX: u32 = super::ELECTION_TICKS as u32;

/// A replica's account of its spare entries.
#[derive(Debug, Default)]
pub(super) struct Spare {
    compacted_live: CompactedLive,
    /// The claim that the node knows. `None` if it may know another one, or none.
    claim: Option<Claim>,
    /// The applied index and the compacted index at which the claim was last checked.
    checked_at: (u64, u64),
    /// The next poll must give way.
    is_asked: bool,
    /// The index for which the slowest member has last kept the log, and during how many requests
    /// it has stayed there.
    stalled_index: u64,
    stalled_requests: u32,
}

/// The live entries in the compacted part of the log.
#[derive(Debug, Default)]
struct CompactedLive {
    /// The compacted index for which they were counted.
    index: u64,
    entries: u64,
    /// Their size, if all live entries are of one size.
    bytes: u64,
}

impl Spare {
    /// Notes the node's request to give way. The node has dropped the claim with it.
    pub(super) fn ask(&mut self) {
        self.is_asked = true;
        self.claim = None;
    }

    /// Notes that `count` entries in the compacted part of the log are no longer live.
    pub(super) fn note_freed(&mut self, count: u64) {
        let live = &mut self.compacted_live;
        let left = live.entries.saturating_sub(count);
        live.bytes = live.bytes / live.entries.max(1) * left;
        live.entries = left;
    }
}

impl<M: Machine> GroupCore<M> {
    /// Tells the node how much this replica could free, if that has changed.
    pub(super) fn claim_spare_entries(&mut self) {
        let position = (self.applied, self.raw.store().state.compacted_index);
        if self.spare.claim.is_some() && self.spare.checked_at == position {
            return;
        }
        self.spare.checked_at = position;
        self.count_compacted_live();

        let bytes = self.spare_part_of(self.uncompacted_bytes());
        let mut claim = Claim::default();
        if bytes > self.snapshot_bytes + GAIN_BYTES_MIN {
            claim = Claim {
                bytes,
                is_in_use: self.is_member_catching_up(),
            };
        }
        let is_known = self.spare.claim.is_some_and(|known| {
            known.is_in_use == claim.is_in_use
                && known.bytes.abs_diff(claim.bytes) <= known.bytes / CHANGE_PART
        });
        if !is_known {
            self.spare.claim = Some(claim);
            self.options.disk_space.claim(self.group, claim);
        }
    }

    /// Takes a snapshot and removes the spare entries, if the node has asked for that.
    pub(super) fn remove_spare_entries(&mut self, out: &mut Vec<Effect<M::Effect>>) {
        if !std::mem::take(&mut self.spare.is_asked) {
            return;
        }
        let index = self.index_to_give_way_to();
        let mut writes = Vec::new();
        self.remove_freed(&mut writes, out);
        if index > self.raw.store().state.compacted_index {
            tracing::debug!(
                group = self.group,
                index,
                "the replica removes spare entries, because space is short"
            );
            if self.applied > self.raw.store().state.snapshot_index {
                self.store_snapshot(0, &mut writes);
            }
            self.compact_to(index, &mut writes);
            writes.push(Write::State {
                group: self.group,
                state: self.raw.store().state.clone(),
            });
        }
        if !writes.is_empty() {
            out.push(Effect::Write {
                writes,
                sync: false,
                number: None,
            });
        }
    }

    /// The index up to which giving way compacts the log. A leader keeps the last entries for the
    /// members that follow it closely, which would otherwise need a snapshot each time.
    fn index_to_give_way_to(&mut self) -> u64 {
        // raft-rs must not find entries compacted that it does not know to be persisted and
        // applied.
        let log = &self.raw.raft.raft_log;
        let mut index = self.applied.min(log.applied).min(log.persisted);
        let settled_index = index;

        self.count_compacted_live();
        let has_stalled = self.spare.stalled_requests >= STALLED_REQUESTS_MAX;
        for (peer, held) in self.reachable_members_on_log() {
            // The transport ends a snapshot's transfer if that stalls.
            let is_stalled = has_stalled
                && held == self.spare.stalled_index
                && !self.is_receiving_snapshot(peer, held);
            let is_close =
                self.spare_part_of(self.log_bytes_after(held)) <= self.options.snapshot_log_bytes;
            if is_close && !is_stalled {
                index = index.min(held);
            }
        }
        if index < settled_index && index == self.spare.stalled_index {
            self.spare.stalled_requests = self.spare.stalled_requests.saturating_add(1);
        } else {
            self.spare.stalled_index = index;
            self.spare.stalled_requests = 0;
        }
        index
    }

    /// On a leader: the other members that are reachable and need no further snapshot, each with
    /// the index after which it needs the log.
    fn reachable_members_on_log(&self) -> Vec<(NodeId, u64)> {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader {
            return Vec::new();
        }
        let reachable = raft
            .prs()
            .iter()
            .filter(|(peer, _)| **peer != self.node && !self.is_down(**peer));
        reachable
            .filter_map(|(peer, progress)| Some((*peer, self.held_by(*peer, progress)?)))
            .collect()
    }

    /// Whether `peer` needs the log after `held` because a snapshot at that index is on its way to
    /// it.
    fn is_receiving_snapshot(&self, peer: NodeId, held: u64) -> bool {
        let matched = self
            .raw
            .raft
            .prs()
            .get(peer)
            .map_or(0, |progress| progress.matched);
        matched < held && self.snapshots_in_flight.contains_key(&peer)
    }

    fn is_member_catching_up(&self) -> bool {
        let snapshot_index = self.raw.store().state.snapshot_index;
        let members = self.reachable_members_on_log();
        members
            .into_iter()
            .any(|(peer, held)| held < snapshot_index || self.is_receiving_snapshot(peer, held))
    }

    /// The size of the applied entries after `index`, if all uncompacted entries are of one size.
    fn log_bytes_after(&self, index: u64) -> u64 {
        let entries = self
            .applied
            .saturating_sub(self.raw.store().state.compacted_index)
            .max(1);
        self.uncompacted_bytes() / entries * self.applied.saturating_sub(index).min(entries)
    }

    /// How much of the last `log_bytes` of the applied log is spare.
    fn spare_part_of(&self, log_bytes: u64) -> u64 {
        let uncompacted_live_bytes = self
            .machine
            .live_bytes()
            .saturating_sub(self.spare.compacted_live.bytes);
        log_bytes
            .saturating_sub(uncompacted_live_bytes)
            .max(log_bytes / HIDDEN_PART)
    }

    /// Counts the live entries in the compacted part of the log, if that part has changed.
    fn count_compacted_live(&mut self) {
        let index = self.raw.store().state.compacted_index;
        if index == self.spare.compacted_live.index {
            return;
        }
        let mut all_entries = 0;
        let mut entries = 0;
        for range in self.machine.live() {
            all_entries += range.end - range.start;
            entries += range.end.min(index + 1).saturating_sub(range.start);
        }
        let bytes = self.machine.live_bytes() / all_entries.max(1) * entries;
        self.spare.compacted_live = CompactedLive {
            index,
            entries,
            bytes,
        };
    }
}
