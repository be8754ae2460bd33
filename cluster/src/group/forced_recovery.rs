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

use raft::eraftpb::{ConfState, EntryType};

use super::compaction::restore;
use super::{Content, Effect, Error, GroupCore, check_version, log_loss, repair};
use crate::log::{LogEntry, LogStore, ReplicaState, Write};
use crate::machine::{Machine, Meta};
use crate::version::Versions;
use crate::{GroupId, NodeId};

impl<M: Machine> GroupCore<M> {
    /// The epoch of the latest forced recovery; 0 if there was none.
    pub fn recovery_epoch(&self) -> u64 {
        self.raw.store().state.recovery_epoch
    }

    /// Whether to accept a Raft message whose sender has the given `recovery_epoch`.
    pub(super) fn accepts_recovery_epoch(&mut self, from: NodeId, recovery_epoch: u64) -> bool {
        let own = self.recovery_epoch();
        let passes = recovery_epoch == own
            || (recovery_epoch > own && self.await_existing_group(recovery_epoch));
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

    /// Adopts the recovery epoch that the machine has recorded, for a replica that joined without
    /// being given it. The known members stay until the log changes them. [`GroupCore::poll`] must
    /// follow.
    pub fn learn_recovery_epoch(&mut self, recovery_epoch: u64) {
        if recovery_epoch > self.recovery_epoch() {
            self.raw.mut_store().state.recovery_epoch = recovery_epoch;
            self.members_replaced = true;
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
        self.set_members(&ConfState {
            voters: voters.to_vec(),
            ..ConfState::default()
        });
        let state = &mut self.raw.mut_store().state;
        *state = ReplicaState {
            may_have_lost_log: state.may_have_lost_log,
            ..recovered_state(state, voters, placement_epoch)
        };
        self.forget_reports();
        self.forget_answers();
        self.members_replaced = true;
    }

    /// Emits the effects of [`GroupCore::force_recovery`].
    pub(super) fn poll_forced_recovery(&mut self, out: &mut Vec<Effect<M::Effect>>) {
        if !std::mem::take(&mut self.members_replaced) {
            return;
        }
        self.refresh_members(out);
        self.restart_election_timer();
        out.push(Effect::Write {
            writes: vec![Write::State {
                group: self.group,
                state: self.raw.store().state.clone(),
            }],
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
        // Forget what an earlier replica on this node had acknowledged: the replicas that relied on
        // it are gone.
        promised_index: 0,
        promised_term: 0,
        ..state.clone()
    }
}

/// Returns the writes for an offline forced recovery of the replica of `group`, with these voters.
pub fn recovery_writes(
    state: &ReplicaState,
    group: GroupId,
    voters: &[NodeId],
    placement_epoch: u64,
) -> Vec<Write> {
    let mut state = recovered_state(state, voters, placement_epoch);
    if state.is_salvaged && voters.len() == 1 {
        state.may_have_lost_log = false;
        state.is_salvaged = false;
    }
    vec![Write::State { group, state }]
}

/// Applies a stopped replica's whole log to `machine`, including uncommitted entries. Returns the
/// last index.
pub fn replay<M: Machine>(
    store: &dyn LogStore,
    group: GroupId,
    state: &ReplicaState,
    machine: &mut M,
    versions: &Versions,
) -> Result<u64, Error> {
    restore(store, group, state, machine, versions)?;
    let last = store.last_index(group, state.generation)?.unwrap_or(0);
    for index in state.snapshot_index + 1..=last {
        let Some(entry) = store.entry(group, state.generation, index)? else {
            return Err(crate::log::Error::Missing { group, index }.into());
        };
        replay_entry(group, &entry, machine, versions)?;
    }
    Ok(last.max(state.snapshot_index))
}

/// Applies a stored entry to `machine` and drops the effects. Returns the entry's index.
pub(super) fn replay_entry<M: Machine>(
    group: GroupId,
    entry: &LogEntry,
    machine: &mut M,
    versions: &Versions,
) -> Result<u64, Error> {
    let LogEntry { index, term, .. } = *entry;
    match Content::of(&entry.data)
        .filter(|_| i32::from(entry.kind) == EntryType::EntryNormal as i32)
    {
        Some(Content {
            version: log_loss::INTERNAL_VERSION,
            payload: repair::LOST,
            ..
        }) => machine.apply_lost(index),
        Some(Content {
            version: log_loss::INTERNAL_VERSION,
            ..
        })
        | None => {}
        Some(Content {
            version,
            time_ms,
            payload,
            holes,
        }) => {
            check_version(group, index, version, versions)?;
            match (
                Meta {
                    index,
                    term,
                    time_ms,
                    version,
                },
                &holes[..],
            ) {
                (meta, []) => machine.apply(&meta, payload, &mut Vec::new()),
                (meta, _) => machine.apply_partial(&meta, payload, &holes, &mut Vec::new()),
            }
        }
    }
    Ok(index)
}
