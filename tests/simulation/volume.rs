//! The size of a simulated disk, and a record of the logs that were discarded on it.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use warren_cluster::GroupId;
use warren_cluster::log::memory::MemoryStore;
use warren_cluster::log::{Error, LogStore as _, Write};

/// The volume beneath one store. It is unlimited until it is given a capacity.
pub(crate) struct Volume {
    capacity: AtomicU64,
    discards: Mutex<Vec<Discard>>,
}

/// A write that has removed a replica's log without putting a snapshot in its place.
pub(crate) struct Discard {
    pub(crate) group: GroupId,
    /// The stored commit index of the old log.
    pub(crate) commit: u64,
    /// Whether the mark of a lost log was in the same atomic write as the removal.
    pub(crate) is_marked: bool,
    /// Whether the node has asked for a sync of that write.
    pub(crate) is_synced: bool,
}

impl Default for Volume {
    fn default() -> Self {
        Self {
            capacity: AtomicU64::new(u64::MAX),
            discards: Mutex::default(),
        }
    }
}

impl Volume {
    pub(crate) fn set_capacity(&self, bytes: u64) {
        self.capacity.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn free_bytes(&self, store: &MemoryStore) -> u64 {
        self.capacity
            .load(Ordering::Relaxed)
            .saturating_sub(store.disk_usage_bytes().expect("the size is never corrupt"))
    }

    /// Records that a crash has interrupted the sync of the last write. That write survives as a
    /// whole, or not at all.
    pub(crate) fn note_interrupted_sync(&self) {
        for discard in self.discards.lock().expect("one thread").iter_mut() {
            discard.is_synced = true;
        }
    }

    /// Must precede each write to `store`. Fails if the volume is full.
    pub(crate) fn admit(
        &self,
        store: &MemoryStore,
        writes: &[Write],
        sync: bool,
    ) -> Result<(), Error> {
        for pair in writes.windows(2) {
            if let [
                Write::ReplicaState { group, state },
                Write::DropLogGeneration { log_generation, .. },
            ] = pair
                && state.snapshot_index == 0
                && let Ok(Some(old)) = store.replica_state(*group)
                && old.generation == *log_generation
                && state.generation != *log_generation
            {
                let discard = Discard {
                    group: *group,
                    commit: old.commit,
                    is_marked: state.may_have_lost_log,
                    is_synced: sync,
                };
                self.discards.lock().expect("one thread").push(discard);
            }
        }
        if self.capacity.load(Ordering::Relaxed) == u64::MAX {
            return Ok(());
        }
        let adds = |write: &&Write| !matches!(write, Write::RemoveEntries { .. });
        let bytes: usize = writes.iter().filter(adds).map(Write::len).sum();
        if bytes as u64 > self.free_bytes(store) {
            return Err(Error::NoSpace {
                path: "a simulated disk".into(),
                reason: "it is full".into(),
            });
        }
        Ok(())
    }

    /// The discards since the last call.
    pub(crate) fn take_discards(&self) -> Vec<Discard> {
        std::mem::take(&mut self.discards.lock().expect("one thread"))
    }
}
