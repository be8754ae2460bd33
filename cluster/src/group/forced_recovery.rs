//! Forced recovery: after a permanent quorum loss, an operator lets the surviving replicas continue on their own.
//!
//! Committed entries that no survivor has are lost. A survivor's entries are kept, committed or not. The recovery's
//! placement epoch becomes the group's recovery epoch, and is greater than the epoch of every earlier membership
//! change. The group then consists of exactly the given voters. Invariants:
//! - All survivors apply the same recovery. There are at most two, so the next leader has the more up-to-date log.
//! - A survivor that has lost its disk, before or after the recovery, does not continue on its own. It can only catch
//!   up from another replica.
//! - Every replica ignores membership changes from earlier epochs. Replicas that join later are given the recovery
//!   epoch when they are created.
//! - The other replicas never return; the code that removes them must keep them out. Until they learn of the recovery,
//!   they are fenced off: every message carries the recovery epoch, and a replica ignores older epochs. Unless it is
//!   empty, it also ignores newer epochs, until its owner tells it of the recovery.

use std::collections::VecDeque;
use std::ops::Range;

use raft::eraftpb::{ConfState, EntryType};

use super::compaction::restore;
use super::{Effect, Error, GroupCore, check_version, decode_entry, log_loss};
use crate::log::{LogStore, ReplicaState, Write};
use crate::machine::{Machine, Meta};
use crate::version::Versions;
use crate::{GroupId, NodeId};

/// In the search for missing entries, each entry counts as at least this many bytes, for the cost of its lookup.
const SEARCHED_BYTES_MIN: usize = 4 << 10;

impl<M: Machine> GroupCore<M> {
    /// The epoch of the latest forced recovery; 0 if there was none.
    pub fn recovery_epoch(&self) -> u64 {
        self.raw.store().state.recovery_epoch
    }

    /// Whether to accept a Raft message whose sender has the given `recovery_epoch`.
    pub(super) fn accepts_recovery_epoch(&mut self, from: NodeId, recovery_epoch: u64) -> bool {
        let own = self.recovery_epoch();
        let passes = recovery_epoch == own || (recovery_epoch > own && self.await_existing_group(recovery_epoch));
        if !passes {
            tracing::debug!(
                group = self.group,
                from,
                recovery_epoch,
                own,
                "a peer is in a different forced recovery epoch"
            );
        }
        passes
    }

    /// Adopts the recovery epoch that the machine has recorded, for a replica that joined without being given it. The
    /// known members stay until the log changes them. [`GroupCore::poll`] must follow.
    pub fn learn_recovery_epoch(&mut self, recovery_epoch: u64) {
        if recovery_epoch > self.recovery_epoch() {
            self.raw.mut_store().state.recovery_epoch = recovery_epoch;
            self.members_replaced = true;
        }
    }

    /// Forces the group's members to be exactly `voters`. Does nothing if this replica is not among them, or already
    /// knows of this recovery. [`GroupCore::poll`] must follow.
    pub fn force_recovery(&mut self, voters: &[NodeId], placement_epoch: u64) {
        if placement_epoch <= self.recovery_epoch() || !voters.contains(&self.node) {
            return;
        }
        // A survivor that has lost its disk only records the epoch and waits: other replicas have its data by now.
        if self.await_existing_group(placement_epoch) {
            return;
        }
        tracing::warn!(
            group = self.group,
            ?voters,
            before = ?self.members,
            "forced recovery of the group: entries that only the lost replicas held are lost"
        );
        let raft = &mut self.raw.raft;
        let term = raft.term;
        raft.become_follower(term, raft::INVALID_ID);
        self.set_members(&ConfState { voters: voters.to_vec(), ..ConfState::default() });
        let state = &mut self.raw.mut_store().state;
        *state = ReplicaState {
            may_have_lost_log: state.may_have_lost_log,
            ..recovered_state(state, voters, placement_epoch)
        };
        self.forget_reports();
        self.members_replaced = true;
    }

    /// Takes indexes from the front of `unsearched` and reads their entries, until `bytes_max` is reached. Returns
    /// the indexes of those that are live but not in the log. A search starts with the ranges of [`Machine::live`].
    ///
    /// A snapshot is sent without the entries that were freed after it was taken, because the log that follows frees
    /// them on the receiver too. If a forced recovery loses that log, the entries stay live, and the machine must be
    /// told that they are missing.
    pub fn missing_live_entries(
        &mut self,
        unsearched: &mut VecDeque<Range<u64>>,
        bytes_max: usize,
    ) -> Result<Vec<u64>, Error> {
        let mut missing = Vec::new();
        let mut bytes = 0;
        while bytes < bytes_max
            && let Some(range) = unsearched.front_mut()
        {
            let Some(index) = range.next() else {
                unsearched.pop_front();
                continue;
            };
            let payload = self.payload(index)?;
            // The entry may have been freed and removed since the search began.
            if payload.is_none() && self.machine.is_live(index) {
                missing.push(index);
            }
            bytes += payload.map_or(0, |payload| payload.len()).max(SEARCHED_BYTES_MIN);
        }
        Ok(missing)
    }

    /// Emits the effects of [`GroupCore::force_recovery`].
    pub(super) fn poll_forced_recovery(&mut self, out: &mut Vec<Effect<M::Effect>>) {
        if !std::mem::take(&mut self.members_replaced) {
            return;
        }
        self.refresh_members(out);
        self.restart_election_timer();
        out.push(Effect::Write {
            writes: vec![Write::State { group: self.group, state: self.raw.store().state.clone() }],
            sync: true,
            number: None,
        });
    }
}

fn recovered_state(state: &ReplicaState, voters: &[NodeId], placement_epoch: u64) -> ReplicaState {
    let mut voters = voters.to_vec();
    voters.sort_unstable();
    ReplicaState {
        voters,
        learners: Vec::new(),
        recovery_epoch: placement_epoch,
        // Forget what an earlier replica on this node had acknowledged: the replicas that relied on it are gone.
        promised_index: 0,
        promised_term: 0,
        ..state.clone()
    }
}

/// Returns the writes for an offline forced recovery of the replica of `group`, with these voters.
pub fn recovery_writes(state: &ReplicaState, group: GroupId, voters: &[NodeId], placement_epoch: u64) -> Vec<Write> {
    let state = recovered_state(state, voters, placement_epoch);
    vec![Write::State { group, state }]
}

/// Applies a stopped replica's whole log to `machine`, including uncommitted entries. Returns the last index.
pub fn replay<M: Machine>(
    store: &dyn LogStore,
    group: GroupId,
    state: &ReplicaState,
    machine: &mut M,
    versions: &Versions,
) -> Result<u64, Error> {
    restore(store, group, state, machine, versions)?;
    let last = store.last_index(group, state.generation)?.unwrap_or(0);
    let mut effects = Vec::new();
    for index in state.snapshot_index + 1..=last {
        let Some(entry) = store.entry(group, state.generation, index)? else {
            return Err(crate::log::Error::Missing { group, index }.into());
        };
        if i32::from(entry.kind) != EntryType::EntryNormal as i32 {
            continue;
        }
        let Some((version, time_ms, payload)) =
            decode_entry(&entry.data).filter(|stamped| stamped.0 != log_loss::INTERNAL_VERSION)
        else {
            continue;
        };
        check_version(group, index, version, versions)?;
        let meta = Meta { index, term: entry.term, time_ms, version };
        machine.apply(&meta, payload, &mut effects);
        effects.clear();
    }
    Ok(last.max(state.snapshot_index))
}
