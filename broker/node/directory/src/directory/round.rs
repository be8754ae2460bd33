//! The messages that an inbox hands to its node's sessions at one time.

use std::sync::Arc;

use bytes::Bytes;
use warren_cluster::GroupId;

/// The messages that an inbox hands to its node's sessions at one time. The sessions share the
/// round, and must drop it at once, because the inbox waits for that.
pub struct Round {
    /// The inbox's group.
    pub group: GroupId,
    /// The messages, as publish payloads.
    pub messages: Vec<Bytes>,
    on_taken: Box<dyn Fn() + Send + Sync>,
}

impl Round {
    /// Creates a round of the inbox `group`. `on_taken` is called when the last session has dropped
    /// it.
    pub fn new(
        group: GroupId,
        messages: Vec<Bytes>,
        on_taken: impl Fn() + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            group,
            messages,
            on_taken: Box::new(on_taken),
        })
    }
}

impl Drop for Round {
    fn drop(&mut self) {
        (self.on_taken)();
    }
}

impl std::fmt::Debug for Round {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "a round of {} messages", self.messages.len())
    }
}
