//! The queue settings that both the metadata and the queue machine use, so that neither depends on the other.
//!
//! `metadata/arguments.rs` parses them from arguments and policies. `queue/machine/configure.rs` encodes those that a
//! policy can change for the queue's log.

/// The declared type of a queue (`x-queue-type`). Durable, non-exclusive queues of every type are replicated. Between
/// classic and quorum queues, the type selects the defaults and what is refused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    #[default]
    Classic,
    Quorum,
    Stream,
}

/// What the queue does when it exceeds a length limit (`x-overflow`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Overflow {
    /// Removes ready messages from the head of the queue.
    #[default]
    DropHead,
    /// Refuses new messages.
    RejectPublish,
    /// Refuses new messages and dead-letters them.
    RejectPublishDlx,
}

/// Which requeued messages a quorum queue delays, and for how long.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DelayedRetry {
    /// Whether to delay messages whose delivery failed: the consumer rejected them, or its session ended.
    pub failed: bool,
    /// Whether to delay messages that were returned without a failure.
    pub returned: bool,
    /// The delay is this multiplied by the number of failed deliveries, or by 1 if there were none.
    pub min_ms: u64,
    /// The longest delay.
    pub max_ms: u64,
}
