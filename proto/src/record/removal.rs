//! The complete list of reasons for which a message leaves a queue. `deploy/guide/messages.md`
//! explains them to users.

/// Why a message has left its queue. Each reason but `Lost` follows from what a client or an
/// operator has asked for. The order of the variants is stored, and never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum RemovalReason {
    /// A consumer has acknowledged the message, or has taken it without acknowledgement.
    Acknowledged,
    /// A consumer has rejected the message without requeue, and the queue had no dead-letter
    /// exchange.
    Rejected,
    /// The message's time to live has passed, and the queue had no dead-letter exchange. In a
    /// stream: retention by age.
    Expired,
    /// The queue exceeded a length limit, and had no dead-letter exchange. In a stream: retention
    /// by size.
    MaxLen,
    /// The message exceeded the delivery limit, and the queue had no dead-letter exchange.
    DeliveryLimit,
    /// The queue was purged.
    Purged,
    /// The queue was deleted.
    Deleted,
    /// The queue held another message with the same deduplication header, or remembered one.
    Duplicate,
    /// The message was dead-lettered, and its target queues have it.
    DeadLettered,
    /// The message was dead-lettered, and at least one of its target queues has refused it.
    Refused,
    /// The message was dead-lettered, and the dead-letter exchange routed it to no queue.
    NoRoute,
    /// The message was dead-lettered, and each of its target queues would have closed a dead-letter
    /// cycle.
    Cycle,
    /// No intact copy of the message was left.
    Lost,
    /// An operator has moved the message, and its target queue has it.
    Moved,
    /// An operator has discarded the message.
    Discarded,
}

impl RemovalReason {
    /// All reasons, each at the position of its stored number.
    pub const ALL: [Self; 15] = [
        Self::Acknowledged,
        Self::Rejected,
        Self::Expired,
        Self::MaxLen,
        Self::DeliveryLimit,
        Self::Purged,
        Self::Deleted,
        Self::Duplicate,
        Self::DeadLettered,
        Self::Refused,
        Self::NoRoute,
        Self::Cycle,
        Self::Lost,
        Self::Moved,
        Self::Discarded,
    ];

    /// The name that operators see.
    pub fn name(self) -> &'static str {
        match self {
            Self::Acknowledged => "acknowledged",
            Self::Rejected => "rejected",
            Self::Expired => "expired",
            Self::MaxLen => "maxlen",
            Self::DeliveryLimit => "delivery_limit",
            Self::Purged => "purged",
            Self::Deleted => "deleted",
            Self::Duplicate => "duplicate",
            Self::DeadLettered => "dead_lettered",
            Self::Refused => "refused",
            Self::NoRoute => "no_route",
            Self::Cycle => "cycle",
            Self::Lost => "lost",
            Self::Moved => "moved",
            Self::Discarded => "discarded",
        }
    }
}
