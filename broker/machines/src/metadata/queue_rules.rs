//! The restrictions that a node's configuration puts on queue declarations. The node checks them
//! before it proposes a declaration; the state machine does not know them.

use warren_model::types::Table;

use super::arguments::Kind;
use super::change::DeclareQueue;
use super::objects::Queue;

/// The arguments that must still match when a client is allowed to redeclare a quorum queue as a
/// classic queue.
const RELAXED_REDECLARATION_ARGUMENTS: [&str; 7] = [
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-expires",
    "x-max-length",
    "x-max-length-bytes",
    "x-message-ttl",
    "x-single-active-consumer",
];

/// A node's configured restrictions on declarations of queues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueRules {
    /// The types that new queues may have.
    pub types: Vec<Kind>,
    /// Whether a new queue may be neither durable nor exclusive.
    pub transient_nonexclusive: bool,
    /// Whether an existing quorum queue may be redeclared as a classic queue.
    pub relaxed_redeclaration: bool,
}

/// Why the node's configuration forbids a new queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueueNotAllowed {
    /// The type is not among [`QueueRules::types`].
    #[error("queue type {} is not enabled", .0.name())]
    Type(Kind),
    /// The queue is neither durable nor exclusive.
    #[error(
        "Feature `transient_nonexcl_queues` is not permitted: a queue must be durable or exclusive"
    )]
    TransientNonexclusive,
}

impl Default for QueueRules {
    fn default() -> Self {
        let types = vec![Kind::Classic, Kind::Quorum, Kind::Stream];
        Self {
            types,
            transient_nonexclusive: true,
            relaxed_redeclaration: false,
        }
    }
}

impl QueueRules {
    /// Checks that the node's configuration allows creating the queue.
    ///
    /// # Errors
    ///
    /// Fails if the queue's type is disabled, or if it is a forbidden transient, non-exclusive
    /// queue.
    pub fn check_queue_allowed(&self, declare: &DeclareQueue) -> Result<(), QueueNotAllowed> {
        let kind = Kind::from_arguments(&declare.arguments);
        if !self.types.contains(&kind) {
            return Err(QueueNotAllowed::Type(kind));
        }

        let is_transient_nonexclusive = !declare.durable && declare.exclusive_owner.is_none();
        if is_transient_nonexclusive && !self.transient_nonexclusive {
            return Err(QueueNotAllowed::TransientNonexclusive);
        }
        Ok(())
    }

    /// Relaxes the redeclaration of a quorum queue as a classic queue, if the rules allow that.
    /// Returns the declaration to compare with `existing` instead of `declare`: it can differ from
    /// the queue only in a few essential arguments. Returns `None` if the usual rules apply.
    pub fn relax_redeclaration(
        &self,
        existing: &Queue,
        declare: &DeclareQueue,
    ) -> Option<DeclareQueue> {
        if !self.relaxed_redeclaration {
            return None;
        }
        if existing.kind != Kind::Quorum
            || Kind::from_arguments(&declare.arguments) != Kind::Classic
        {
            return None;
        }

        let is_compared = |name: &str| RELAXED_REDECLARATION_ARGUMENTS.contains(&name);
        let existing_arguments = existing.arguments.decode();
        let from_queue = existing_arguments
            .iter()
            .filter(|(name, _)| !is_compared(name.as_str()));
        let from_declaration = declare
            .arguments
            .iter()
            .filter(|(name, _)| is_compared(name.as_str()));
        let arguments = Table(from_queue.chain(from_declaration).cloned().collect());

        Some(DeclareQueue {
            durable: true,
            auto_delete: false,
            exclusive_owner: None,
            arguments,
            ..declare.clone()
        })
    }
}
