//! Offline access to the replicas in a stopped node's data directory. An operator's tools use it to
//! read them, and for forced recovery after quorum loss.

use crate::group::{Error, forced_recovery};
use crate::log::{self, LogStore, ReplicaState};
use crate::machine::Machine;
use crate::version::Versions;
use crate::{GroupId, NodeId};

/// An opened data directory. No other process can use it meanwhile.
pub struct OfflineStore {
    store: Box<dyn LogStore>,
    versions: Versions,
}

impl OfflineStore {
    /// `store` is the store of a node that does not run.
    pub fn new(store: Box<dyn LogStore>, versions: Versions) -> Self {
        Self { store, versions }
    }

    /// The stored state of the group's replica. `None` if the store has no replica of the group, or
    /// only a tombstone.
    pub fn state(&self, group: GroupId) -> Result<Option<ReplicaState>, log::Error> {
        Ok(self.store.state(group)?.filter(|state| !state.removed))
    }

    /// Applies the replica's whole log to `machine`, including uncommitted entries. Returns whether
    /// the replica exists.
    pub fn replay<M: Machine>(&self, group: GroupId, machine: &mut M) -> Result<bool, Error> {
        let Some(state) = self.state(group)? else {
            return Ok(false);
        };
        forced_recovery::replay(self.store.as_ref(), group, &state, machine, &self.versions)?;
        Ok(true)
    }

    /// Performs a forced recovery offline: when the node next starts, the group consists of
    /// `voters`. See [`forced_recovery`](crate::group::forced_recovery).
    pub fn recover(
        &self,
        group: GroupId,
        voters: &[NodeId],
        placement_epoch: u64,
    ) -> Result<(), log::Error> {
        let state = self.store.state(group)?.unwrap_or_default();
        let writes = forced_recovery::recovery_writes(&state, group, voters, placement_epoch);
        self.store.write(&writes, true)
    }
}
