//! Exclusive queues that outlived their connections.
//!
//! A closing connection requests the deletion of its exclusive queues only once. If that fails for
//! lack of a quorum, or a declaration is applied after it, the queues would stay locked until their
//! node stops. So the node periodically looks for exclusive queues of its current incarnation whose
//! session has ended, and retries until they are deleted.

use std::collections::BTreeMap;

use tokio::sync::oneshot::{self, error::TryRecvError};
use warren_machines::metadata::{Catalog, NodeIncarnation, Outcome};
use warren_proto::record::SessionId;

/// The most sessions for which a deletion of exclusive queues may be in flight. Further sessions
/// wait for a later search.
const PENDING_DELETIONS_MAX: usize = 256;

/// Finds and deletes exclusive queues whose connections have closed.
pub(crate) struct OrphanedQueues {
    node_incarnation: NodeIncarnation,
    /// The ended sessions whose exclusive queues this node has asked the metadata to delete, each
    /// with the receiver for the pending outcome.
    pending_deletions: BTreeMap<SessionId, oneshot::Receiver<Outcome>>,
}

impl OrphanedQueues {
    /// Creates a watcher for the exclusive queues of the sessions of one process,
    /// `node_incarnation`.
    pub(crate) fn new(node_incarnation: NodeIncarnation) -> Self {
        Self {
            node_incarnation,
            pending_deletions: BTreeMap::new(),
        }
    }

    /// Calls `submit_end` for each session that owns exclusive queues and is no longer open, so
    /// that those queues are deleted. Calls it again for a session if the previous request has
    /// completed or timed out, and the queues still exist.
    pub(crate) fn request_deletions(
        &mut self,
        catalog: &Catalog,
        is_open: impl Fn(SessionId) -> bool,
        submit_end: impl Fn(SessionId) -> oneshot::Receiver<Outcome>,
    ) {
        self.pending_deletions
            .retain(|_, outcome| matches!(outcome.try_recv(), Err(TryRecvError::Empty)));

        for owner in catalog.exclusive_queue_owners(self.node_incarnation) {
            if self.pending_deletions.len() >= PENDING_DELETIONS_MAX {
                return;
            }
            if !is_open(owner) && !self.pending_deletions.contains_key(&owner) {
                tracing::info!(
                    session = owner.id,
                    "exclusive queues outlived their connection and are deleted"
                );
                self.pending_deletions.insert(owner, submit_end(owner));
            }
        }
    }
}

#[cfg(test)]
mod tests;
