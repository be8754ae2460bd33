//! What a node's configuration says about declarations of queues. The proposer applies it; the
//! machine does not know it.

use super::{DeclareQueue, Kind, Queue};

/// The arguments that a relaxed redeclaration must still get right.
const COMPARED: [&str; 7] = [
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-expires",
    "x-max-length",
    "x-max-length-bytes",
    "x-message-ttl",
    "x-single-active-consumer",
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueRules {
    /// The types that new queues may have.
    pub types: Vec<Kind>,
    /// Whether a new queue may be neither durable nor exclusive.
    pub transient_nonexclusive: bool,
    /// Whether an existing quorum queue may be redeclared as a classic queue.
    pub relaxed_redeclaration: bool,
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
    /// Checks that such a queue may be created.
    pub fn check_new(&self, declare: &DeclareQueue) -> Result<(), String> {
        let kind = Kind::of(&declare.arguments);
        if !self.types.contains(&kind) {
            Err(format!("queue type {} is not enabled", kind.name()))
        } else if !self.transient_nonexclusive
            && !declare.durable
            && declare.exclusive_owner.is_none()
        {
            Err("Feature `transient_nonexcl_queues` is not permitted: a queue must be durable or exclusive".to_owned())
        } else {
            Ok(())
        }
    }

    /// If the redeclaration is relaxed, returns what to compare with the existing queue instead of
    /// `declare`.
    pub fn relax(&self, existing: &Queue, declare: &DeclareQueue) -> Option<DeclareQueue> {
        if !self.relaxed_redeclaration
            || (existing.kind, Kind::of(&declare.arguments)) != (Kind::Quorum, Kind::Classic)
        {
            return None;
        }
        let mut arguments = existing.arguments.unpack();
        arguments
            .0
            .retain(|(name, _)| !COMPARED.contains(&name.as_str()));
        arguments.0.extend(
            declare
                .arguments
                .iter()
                .filter(|(name, _)| COMPARED.contains(&name.as_str()))
                .cloned(),
        );
        Some(DeclareQueue {
            durable: true,
            auto_delete: false,
            exclusive_owner: None,
            arguments,
            ..declare.clone()
        })
    }
}
