//! Offline access to the replicas in a stopped node's data directory. An operator's tools use it to
//! read them, and for forced recovery after quorum loss.

use crate::group::{Error, forced_recovery};
use crate::log::{self, LogStore, ReplicaState};
use crate::machine::Machine;
use crate::version::FormatVersions;
use crate::{GroupId, NodeId};

/// An opened data directory. No other process can use it meanwhile.
pub struct OfflineStore {
    store: Box<dyn LogStore>,
    versions: FormatVersions,
}

/// Whether [`OfflineStore::replay_log`] has found a replica to replay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplayOutcome {
    /// The replica's log was applied to the machine.
    Replayed,
    /// The store has no replica of the group, so the machine is unchanged.
    NoReplica,
}

impl ReplayOutcome {
    /// Whether the store has a replica of the group, whose log was applied.
    pub fn is_replayed(self) -> bool {
        self == Self::Replayed
    }
}

impl OfflineStore {
    /// Wraps the `store` of a node that does not run. `versions` are the format versions that this
    /// build can replay.
    pub fn new(store: Box<dyn LogStore>, versions: FormatVersions) -> Self {
        Self { store, versions }
    }

    /// The groups of which the store has a replica or a tombstone.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub fn groups(&self) -> Result<Vec<GroupId>, log::Error> {
        self.store.groups()
    }

    /// The stored state of the group's replica. `None` if the store has no replica of the group, or
    /// only a tombstone.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn replica_state(&self, group: GroupId) -> Result<Option<ReplicaState>, log::Error> {
        Ok(self
            .store
            .replica_state(group)?
            .filter(|state| !state.removed))
    }

    /// Applies the whole log of the group's replica to the state machine `machine`, including
    /// uncommitted entries.
    ///
    /// # Errors
    /// If the replica's state, snapshot or log cannot be read, or has an unsupported version.
    pub fn replay_log<M: Machine>(
        &self,
        group: GroupId,
        machine: &mut M,
    ) -> Result<ReplayOutcome, Error> {
        let Some(state) = self.replica_state(group)? else {
            return Ok(ReplayOutcome::NoReplica);
        };
        forced_recovery::replay_whole_log(
            self.store.as_ref(),
            group,
            &state,
            machine,
            &self.versions,
        )?;
        Ok(ReplayOutcome::Replayed)
    }

    /// Performs a forced recovery offline: when the node next starts, the group consists of
    /// `voters`. See [`forced_recovery`].
    ///
    /// # Errors
    /// If the replica's state cannot be read, or the write fails.
    pub fn force_recovery(
        &self,
        group: GroupId,
        voters: &[NodeId],
        placement_epoch: u64,
    ) -> Result<(), log::Error> {
        let state = self.store.replica_state(group)?.unwrap_or_default();
        let writes =
            forced_recovery::offline_recovery_writes(&state, group, voters, placement_epoch);
        self.store.write(&writes, true)
    }
}
