//! The leader of an MQTT store deletes the queues that no session holds any more.

use warren_cluster::group::Role;
use warren_proto::mqtt::{Numbers, request::Kind as Request};
use warren_proto::record::{Command, system};

use super::QueueReplica;

/// The leader asks for this many deletions at once, and looks after this interval which of them were made.
const DELETIONS_MAX: usize = 256;
const INTERVAL_MS: u64 = 1_000;

impl QueueReplica {
    /// When [`QueueReplica::delete_doomed`] has to be called.
    pub(super) fn next_deletion_ms(&self) -> Option<u64> {
        self.shell.core().machine().store()?.doomed().next().map(|_| self.deleted_ms + INTERVAL_MS)
    }

    /// A group id is never used again, so a late or repeated deletion does no harm.
    pub(super) fn delete_doomed(&mut self, now_ms: u64) {
        let is_due = self.role == Role::Leader && now_ms.abs_diff(self.deleted_ms) >= INTERVAL_MS;
        let Some(store) = self.shell.core().machine().store().filter(|_| is_due) else { return };
        self.deleted_ms = now_ms;
        let catalog = self.metadata.view().catalog();
        let (gone, others): (Vec<u64>, Vec<u64>) = store.doomed().take(2 * DELETIONS_MAX).partition(|group| {
            // This node may not have heard of the queue's declaration yet.
            catalog.queue_by_group(*group).is_none() && catalog.routing_version() >= *group
        });
        others.into_iter().take(DELETIONS_MAX).for_each(|group| self.metadata.remove_queue(group));
        if !gone.is_empty() {
            let request = Request::QueuesDeleted(Numbers { numbers: gone });
            self.pending.push(system(&Command::Mqtt { offset: 0, payload: &[], request }));
        }
    }
}
