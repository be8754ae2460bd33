//! Lists the queue's messages for an operator, in order and whatever their state. Read-only.

use bytes::Bytes;

use super::ready::Message;
use super::{LogRef, QueueMachine, Unacked};

/// Where browsing starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BrowseFrom {
    /// At the message with this number, or the first one after it. In a stream the number is the offset.
    Number(u64),
    /// This many messages before the end of the queue.
    End(u64),
}

/// The state of a browsed message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MessageState {
    /// Waits for a consumer.
    Ready,
    /// Waits for an acknowledgement from the consumer with this tag; the tag is empty for a `basic.get`.
    Unacked(String),
    /// Was requeued, and is delayed until this time, in milliseconds since 1970.
    Delayed(u64),
}

/// A message and its state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrowsedMessage {
    /// The message's number in the queue.
    pub number: u64,
    pub state: MessageState,
    /// How often the message was delivered before.
    pub deliveries: u32,
    /// When it was published, in milliseconds since 1970; 0 if the queue does not know.
    pub time_ms: u64,
    /// The publish payload.
    pub payload: Bytes,
    /// How many bytes at the end of the body are missing from `payload`.
    pub truncated_bytes: usize,
}

/// One page of the queue's messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BrowsedPart {
    pub messages: Vec<BrowsedMessage>,
    /// The message number at which the next page begins; `None` if this is the last page.
    pub next: Option<u64>,
}

impl QueueMachine {
    /// The number of the first message to show.
    pub fn browse_start(&self, from: BrowseFrom) -> u64 {
        let (first, end) = match self.stream() {
            Some(stream) => (stream.first(), stream.next()),
            None => (0, self.ready.next_seq()),
        };
        match from {
            BrowseFrom::Number(number) => number.max(first),
            BrowseFrom::End(count) => end.saturating_sub(count).max(first),
        }
    }

    /// Lists at most `count` ready, unacked or delayed messages from number `from` on, ascending. Returns nothing for a
    /// stream.
    pub fn browse(&self, from: u64, count: usize) -> Vec<(u64, LogRef, MessageState, u32)> {
        let ready = self.ready.messages_from(from).map(|(number, message)| {
            let Message { log_ref, acquired, .. } = message;
            (number, log_ref, MessageState::Ready, acquired)
        });
        let unacked = self.stored_unacked().filter(|(number, _)| *number >= from);
        let unacked = unacked.map(|(number, unacked)| {
            let tag = match unacked.consumer {
                Unacked::GET => String::new(),
                slot => self.consumers.get(slot).attach.tag.clone(),
            };
            (number, unacked.log_ref, MessageState::Unacked(tag), unacked.acquired)
        });
        let delayed = self.delayed.iter().filter(|(number, _)| *number >= from);
        let delayed = delayed.map(|(number, delayed)| {
            let Message { log_ref, acquired, .. } = delayed.message;
            (number, log_ref, MessageState::Delayed(delayed.until_ms), acquired)
        });
        // Each of the three iterators is sorted, so its first `count` messages are enough.
        let mut found: Vec<_> = ready.take(count).chain(unacked.take(count)).chain(delayed.take(count)).collect();
        found.sort_by_key(|(number, ..)| *number);
        found.truncate(count);
        found
    }
}
