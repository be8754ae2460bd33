//! The types with which an operator browses a queue: pages of messages in order, whether they are
//! ready, unacked or delayed.

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use warren_model::name::QueueName;
use warren_proto::MessageNumber;
use warren_proto::record::SessionId;

use super::{ClockLag, ConsumerAnnotations, LogRef};

/// The messages that an operator browses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BrowseRange {
    /// Where browsing starts.
    pub from: BrowseFrom,
    /// The messages that have arrived after the log entry with this index are left out.
    pub last_index: u64,
}

/// Where browsing starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BrowseFrom {
    /// At the message with this number, or the first one after it. In a stream the number is the
    /// offset.
    Number(MessageNumber),
    /// This many messages before the end of the queue.
    BeforeEnd(u64),
}

/// The state of a browsed message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MessageState {
    /// Waits for a consumer.
    Ready,
    /// Waits for an acknowledgement.
    Unacked(Holder),
    /// Was requeued, and waits for a retry.
    Delayed {
        /// When the wait ends, in milliseconds since 1970.
        ready_at_ms: u64,
        /// The move that is then tried again, because its target has not taken the message.
        pending_action: Option<Removal>,
    },
}

impl MessageState {
    /// What an operator has ordered for the message, and the queue has not been able to do yet.
    pub fn pending_action(&self) -> Option<&Removal> {
        match self {
            Self::Ready => None,
            Self::Unacked(Holder { pending_action, .. }) | Self::Delayed { pending_action, .. } => {
                pending_action.as_ref()
            }
        }
    }
}

/// Who holds an unacked message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// The session that has got the message.
    pub session: SessionId,
    /// The tag of its consumer; empty for a `basic.get`.
    pub consumer_tag: String,
    /// When it has got the message, in milliseconds since 1970; 0 if the queue does not know.
    pub delivered_at_ms: u64,
    /// What happens to the message if the session gives it back.
    pub pending_action: Option<Removal>,
}

/// How an operator takes a message out of its queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Removal {
    /// The message is deleted.
    Discard,
    /// The message goes to the queue of this name.
    MoveTo(QueueName),
}

/// A message and its state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrowsedMessage {
    /// The message's number in the queue.
    pub number: MessageNumber,
    /// Whether the message is ready, unacked or delayed.
    pub state: MessageState,
    /// How often the message was delivered before.
    pub delivery_count: u32,
    /// When it expires, in milliseconds since 1970; 0: never. In the hidden queue of a delayed
    /// exchange, that is when it is due.
    pub expires_at_ms: u64,
    /// When it was published, in milliseconds since 1970; 0 if the queue does not know.
    pub published_at_ms: u64,
    /// The publish payload.
    pub payload: Bytes,
    /// How many bytes at the end of the body are missing from `payload`.
    pub truncated_bytes: usize,
}

/// One page of the queue's messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BrowsedPage {
    /// The messages, ascending by number.
    pub messages: Vec<BrowsedMessage>,
    /// The message number at which the next page begins; `None` if this is the last page.
    pub next_page_start: Option<MessageNumber>,
    /// The state of the queue when the page was read.
    pub queue: BrowsedQueue,
}

/// The state of a queue whose messages are browsed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BrowsedQueue {
    /// The index of the last log entry that the machine has applied.
    pub applied_index: u64,
    /// The term of that entry.
    pub term: u64,
    /// The number of ready, unacked and delayed messages.
    pub message_count: u64,
    /// How far the times of the messages are behind the cluster time.
    pub clock_lag: ClockLag,
}

/// What a machine knows of a message that an operator browses. The body is in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedMessage {
    /// The message's number in the queue.
    pub number: MessageNumber,
    /// Where the message is in the log.
    pub log_ref: LogRef,
    /// Whether the message is ready, unacked or delayed.
    pub state: MessageState,
    /// How often the message was delivered before.
    pub delivery_count: u32,
    /// When it expires, in milliseconds since 1970; 0: never. In the hidden queue of a delayed
    /// exchange, that is when it is due.
    pub expires_at_ms: u64,
    /// The annotations that consumers have added to the message.
    pub consumer_annotations: Option<ConsumerAnnotations>,
}

impl ListedMessage {
    /// Adds the consumers' annotations to the message's publish payload from the log.
    pub fn annotate_payload(&self, payload: Bytes) -> Bytes {
        match &self.consumer_annotations {
            Some(modified) => modified.annotate_payload(&payload).unwrap_or(payload),
            None => payload,
        }
    }
}

impl BrowseFrom {
    /// The number of the first message to show, if the queue's messages have these `numbers`.
    pub fn first_number(self, numbers: Range<MessageNumber>) -> MessageNumber {
        let requested = match self {
            Self::Number(number) => number,
            Self::BeforeEnd(count) => MessageNumber(numbers.end.get().saturating_sub(count)),
        };
        requested.max(numbers.start)
    }
}
