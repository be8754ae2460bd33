//! Forced recovery: after a permanent quorum loss, an operator lets the surviving replicas continue
//! on their own.
//!
//! Committed entries that no survivor has are lost. A survivor's entries are kept, committed or
//! not. The recovery's placement epoch becomes the group's recovery epoch, and is greater than the
//! epoch of every earlier membership change. The group then consists of exactly the given voters.
//! Invariants:
//! - All survivors apply the same recovery. There are at most two, so the next leader has the more
//!   up-to-date log.
//! - A survivor that has lost its disk, before or after the recovery, does not continue on its own.
//!   It can only catch up from another replica.
//! - Every replica ignores membership changes from earlier epochs. Replicas that join later are
//!   given the recovery epoch when they are created.
//! - The other replicas never return; the code that removes them must keep them out. Until they
//!   learn of the recovery, they are fenced off: every message carries the recovery epoch, and a
//!   replica ignores older epochs. Unless it is empty, it also ignores newer epochs, until its
//!   owner tells it of the recovery.
//!
//! A *placement epoch* is the number of a decision about which nodes have the group's replicas.
//! Later decisions have greater epochs.

use raft::eraftpb::ConfState;

use super::codec::EntryId;
use super::compaction::restore_machine;
use super::entry::{self, INTERNAL_ENTRY_VERSION};
use super::ready::apply_content;
use super::{Effect, EntryContent, Error, GroupCore, check_version_supported};
use crate::log::{LogEntry, LogStore, ReplicaState, Write};
use crate::machine::Machine;
use crate::version::FormatVersions;
use crate::{GroupId, NodeId};

impl<M: Machine> GroupCore<M> {
    /// The epoch of the latest forced recovery; 0 if there was none.
    pub fn recovery_epoch(&self) -> u64 {
        self.replica_state().recovery_epoch
    }

    /// Compares the `recovery_epoch` of a Raft message from the peer `from` with this replica's. An
    /// empty replica in the log-loss state adopts a newer epoch.
    ///
    /// Returns whether both are now in the same epoch. If not, the message must be dropped.
    pub(super) fn negotiate_recovery_epoch(&mut self, from: NodeId, recovery_epoch: u64) -> bool {
        let local_epoch = self.recovery_epoch();
        if recovery_epoch == local_epoch {
            return true;
        }
        if recovery_epoch > local_epoch {
            let has_adopted_epoch = self.await_existing_group(recovery_epoch);
            if has_adopted_epoch {
                return true;
            }
        }

        tracing::debug!(
            group = self.group.get(),
            from = from.get(),
            recovery_epoch,
            own = local_epoch,
            "a peer is in a different forced recovery epoch"
        );
        false
    }

    /// Adopts the recovery epoch that the machine has recorded, for a replica that joined without
    /// being given it. The known members stay until the log changes them. [`GroupCore::poll`] must
    /// follow.
    pub fn learn_recovery_epoch(&mut self, recovery_epoch: u64) {
        if recovery_epoch > self.recovery_epoch() {
            self.replica_state_mut().recovery_epoch = recovery_epoch;
            self.must_store_forced_recovery = true;
        }
    }

    /// Forces the group's members to be exactly `voters`. Does nothing if this replica is not among
    /// them, or already knows of this recovery. [`GroupCore::poll`] must follow.
    pub fn force_recovery(&mut self, voters: &[NodeId], placement_epoch: u64) {
        if placement_epoch <= self.recovery_epoch() || !voters.contains(&self.node) {
            return;
        }

        // A survivor that has lost its disk only records the epoch and waits: other replicas have
        // its data by now.
        let has_lost_disk = self.await_existing_group(placement_epoch);
        if has_lost_disk {
            return;
        }

        tracing::warn!(
            group = self.group.get(),
            ?voters,
            before = ?self.voters,
            "forced recovery of the group: entries that only the lost replicas held are lost"
        );
        let raft = &mut self.raw_node.raft;
        let term = raft.term;
        raft.become_follower(term, raft::INVALID_ID);
        self.set_raft_configuration(&ConfState {
            voters: NodeId::to_numbers(voters),
            ..ConfState::default()
        });
        *self.replica_state_mut() =
            state_after_forced_recovery(self.replica_state(), voters, placement_epoch);

        self.clear_log_reports();
        self.discard_repair_answers();
        self.must_store_forced_recovery = true;
    }

    /// Emits the effects of a forced recovery, or of a newly learnt recovery epoch: reports the
    /// members, and persists the replica state.
    pub(super) fn poll_forced_recovery(&mut self, out: &mut Vec<Effect<M::Effect>>) {
        if !self.must_store_forced_recovery {
            return;
        }
        self.must_store_forced_recovery = false;

        self.update_members_from_raft(out);
        self.restart_election_timer();
        out.push(Effect::synced_write(vec![self.replica_state_write()]));
    }
}

/// Returns `state` as it is after the forced recovery with this `placement_epoch`, which leaves
/// only `voters` in the group.
fn state_after_forced_recovery(
    state: &ReplicaState,
    voters: &[NodeId],
    placement_epoch: u64,
) -> ReplicaState {
    let mut voters = voters.to_vec();
    voters.sort_unstable();
    ReplicaState {
        voters: NodeId::to_numbers(&voters),
        learners: Vec::new(),
        recovery_epoch: placement_epoch,
        // Forget what an earlier replica on this node had acknowledged: the replicas that relied on
        // it are gone.
        promised_index: 0,
        promised_term: 0,
        ..state.clone()
    }
}

/// Returns the writes for an offline forced recovery of the replica of `group`, with these voters.
pub fn offline_recovery_writes(
    state: &ReplicaState,
    group: GroupId,
    voters: &[NodeId],
    placement_epoch: u64,
) -> Vec<Write> {
    let mut state = state_after_forced_recovery(state, voters, placement_epoch);
    if state.is_salvaged && voters.len() == 1 {
        state.may_have_lost_log = false;
        state.is_salvaged = false;
    }
    vec![Write::ReplicaState { group, state }]
}

/// Applies a stopped replica's whole log to `machine`, including uncommitted entries. Returns the
/// last index.
///
/// # Errors
/// Fails if the snapshot or an entry is missing or cannot be read, if the machine rejects the
/// snapshot, or if this node does not support a version in the log.
pub fn replay_whole_log<M: Machine>(
    store: &dyn LogStore,
    group: GroupId,
    state: &ReplicaState,
    machine: &mut M,
    versions: &FormatVersions,
) -> Result<u64, Error> {
    restore_machine(store, group, state, machine, versions)?;

    let last_index = store.last_index(group, state.generation)?.unwrap_or(0);
    for index in state.snapshot_index + 1..=last_index {
        let Some(entry) = store.entry(group, state.generation, index)? else {
            return Err(crate::log::Error::MissingEntry { group, index }.into());
        };
        replay_entry(group, &entry, machine, versions)?;
    }
    Ok(last_index.max(state.snapshot_index))
}

/// Applies a stored entry to `machine`, and drops the effects. Skips the entries that only concern
/// Raft. Fails if this node does not support the entry's version.
pub(super) fn replay_entry<M: Machine>(
    group: GroupId,
    entry: &LogEntry,
    machine: &mut M,
    versions: &FormatVersions,
) -> Result<(), Error> {
    if !entry::is_normal(entry) {
        return Ok(());
    }
    let Some(content) = EntryContent::decode(&entry.data) else {
        return Ok(());
    };

    let LogEntry { index, term, .. } = *entry;
    if content.version != INTERNAL_ENTRY_VERSION {
        check_version_supported(group, index, content.version, versions)?;
        apply_content(machine, EntryId { index, term }, &content, &mut Vec::new());
    } else if content.stands_for_lost_entry() {
        machine.apply_lost_entry(index);
    }
    Ok(())
}
