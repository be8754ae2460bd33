//! The types with which an operator browses a queue: pages of messages in order, whether they are
//! ready, unacked or delayed.

use std::ops::Range;

use bytes::Bytes;

use warren_proto::MessageNumber;

use super::{ConsumerAnnotations, LogRef};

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
    /// Waits for an acknowledgement from the consumer with this tag; the tag is empty for a
    /// `basic.get`.
    Unacked(String),
    /// Was requeued, and is delayed until this time, in milliseconds since 1970.
    Delayed(u64),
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
