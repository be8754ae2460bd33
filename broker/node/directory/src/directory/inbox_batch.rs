//! The batch of messages that an inbox hands to its node's sessions at one time. An *inbox* is the
//! transient queue through which a node's clean MQTT sessions get their messages.

use std::sync::Arc;

use bytes::Bytes;
use warren_cluster::GroupId;

/// A batch of messages that a node's MQTT inbox (a transient queue) hands to the node's sessions.
/// The sessions share the batch, and must drop it at once, because the inbox waits for that.
pub struct InboxBatch {
    /// The group id of the inbox.
    pub group: GroupId,
    /// The messages, as publish payloads.
    pub messages: Vec<Bytes>,
    on_dropped: Box<dyn Fn() + Send + Sync>,
}

impl InboxBatch {
    /// Creates a batch of messages from the inbox `group`. `on_dropped` is called when the last
    /// session has dropped the batch.
    pub fn new(
        group: GroupId,
        messages: Vec<Bytes>,
        on_dropped: impl Fn() + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            group,
            messages,
            on_dropped: Box::new(on_dropped),
        })
    }
}

impl Drop for InboxBatch {
    fn drop(&mut self) {
        (self.on_dropped)();
    }
}

impl std::fmt::Debug for InboxBatch {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "a round of {} messages", self.messages.len())
    }
}
