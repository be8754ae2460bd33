//! Access to stored replicas that are not running: those from earlier runs of this node, and those
//! that were removed from their groups.

use std::sync::Arc;

use super::shell::NodeIo;
use crate::log::writer::{PersistedCallback, PersistedListener, Request};
use crate::log::{Error, ReplicaState, Write};
use crate::machine::Machine;
use crate::{GroupId, NodeId};

impl NodeIo {
    /// Lists all groups of which the store holds anything, ascending.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn stored_groups(&self) -> Result<Vec<GroupId>, Error> {
        self.store.groups()
    }

    /// Whether the store has a replica of the group, or the tombstone of one.
    ///
    /// # Errors
    /// Fails if the replica's state cannot be read.
    pub fn is_stored(&self, group: GroupId) -> Result<bool, Error> {
        Ok(self.store.replica_state(group)?.is_some())
    }

    /// The stored state of the group's replica. `None` if the store has no replica of the group, or
    /// only a tombstone.
    ///
    /// # Errors
    /// Fails if the replica's state cannot be read.
    pub fn stored_replica_state(&self, group: GroupId) -> Result<Option<ReplicaState>, Error> {
        Ok(self
            .store
            .replica_state(group)?
            .filter(|state| !state.removed))
    }

    /// The group's voters, according to the log of the stored replica with this state. Reads the
    /// entries after its snapshot.
    ///
    /// # Errors
    /// Fails if those entries cannot be read.
    pub fn stored_voters(
        &self,
        group: GroupId,
        state: &ReplicaState,
    ) -> Result<Vec<NodeId>, Error> {
        super::salvage::stored_voters(&*self.store, group, state)
    }

    /// Checks that `machine` can be restored from the group's stored snapshot, if there is one.
    /// Changes nothing in the store.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be read, has an unsupported version, or is rejected by the
    /// machine.
    pub fn check_snapshot_restorable(
        &self,
        group: GroupId,
        mut machine: impl Machine,
    ) -> Result<(), super::Error> {
        if let Some(state) = self.stored_replica_state(group)? {
            super::compaction::restore_machine(
                &*self.store,
                group,
                &state,
                &mut machine,
                &self.versions,
            )?;
        }
        Ok(())
    }

    /// Deletes everything that the store holds of the group. Its replica must not run.
    pub fn delete_stored_group(&self, group: GroupId) {
        self.submit_unsynced(Write::DropGroup { group });
    }

    /// Deletes a received snapshot, stored under `log_generation`, that no replica will install.
    pub fn delete_staged_snapshot(&self, group: GroupId, log_generation: u32) {
        self.submit_unsynced(Write::DropLogGeneration {
            group,
            log_generation,
        });
    }

    /// Notifies `listener`, with `write_number`, once all writes submitted for the group so far are
    /// written.
    pub fn notify_after_pending_writes(
        &self,
        group: GroupId,
        write_number: u64,
        listener: Arc<dyn PersistedListener>,
    ) {
        let done = PersistedCallback {
            listener,
            group,
            write_number,
        };
        self.submit(Request {
            writes: Vec::new(),
            needs_sync: false,
            on_persisted: Some(done),
        });
    }

    /// Replaces a removed replica, which must not be running, with a tombstone. Notifies `listener`
    /// when that is persisted, even if there was nothing to delete.
    ///
    /// # Errors
    /// Fails if the replica's state or the end of its log cannot be read.
    pub fn retire_stored_replica(
        &self,
        group: GroupId,
        listener: Arc<dyn PersistedListener>,
    ) -> Result<(), Error> {
        let writes = super::members::stored_replica_retirement_writes(&*self.store, group)?;
        let done = PersistedCallback {
            listener,
            group,
            write_number: 0,
        };
        self.submit(Request {
            needs_sync: !writes.is_empty(),
            writes,
            on_persisted: Some(done),
        });
        Ok(())
    }
}
