//! Keeps the ids of stored queues from being given out again.
//!
//! A queue's id comes from the index of the entry that declares it. If all nodes have lost the end
//! of the metadata's log, their stores can have queues whose ids lie beyond that end. Those queues
//! are kept so that an operator can adopt them, and a new queue with the same id would get their
//! messages. So the log is filled with entries that change nothing, until it has passed those ids.

use warren_cluster::group::shell::NodeIo;
use warren_cluster::log;
use warren_machines::metadata::{COMMAND_IDS_PER_ENTRY_MAX, Change};
use warren_proto::GroupId;

use super::MetadataReplica;

/// The index of the entry that has declared the newest queue in this node's store; 0 if there is no
/// queue.
pub(super) fn last_declaration_index(io: &NodeIo) -> Result<u64, log::Error> {
    let newest = io.stored_groups()?.pop().unwrap_or(GroupId::NONE);
    Ok(newest.get() / COMMAND_IDS_PER_ENTRY_MAX)
}

impl MetadataReplica {
    /// Whether the next entry could declare a queue with the id of a stored one. A leader then
    /// proposes an empty entry.
    pub(super) fn could_reuse_stored_queue_id(&self) -> bool {
        self.shell.core().status().last_index < self.last_declaration_index
    }

    /// Requests a metadata entry that changes nothing, as long as a new queue could get the id of a
    /// queue in this node's store. This node has to ask for it, because the leader may have no
    /// replica of those queues, and so may not know their ids.
    pub(super) fn advance_log_past_stored_ids(&self) {
        if self.has_joined && self.open_requests.is_empty() && self.could_reuse_stored_queue_id() {
            self.setup.client.submit_without_reply(Change::NoOp);
        }
    }
}
