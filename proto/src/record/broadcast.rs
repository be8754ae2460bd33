//! A *broadcast* is a message that a session sends to several queues. The session gives it a
//! number, by which a node recognizes the copies and keeps the message only once.
//!
//! Every batch still has the whole message, and a state machine sees an ordinary publish. So
//! nothing depends on a node recognizing the copies.

use std::ops::Range;

use super::span::CommandSpan;
use super::writer::BATCH_CAPACITY_MIN;
use super::{
    BatchWriter, COMMAND_HEADER_LEN, KIND_BROADCAST, Publish, SessionId, StoredMessage,
    decode_batches,
};
use crate::buffer::Append;
use crate::machine::SharedBodyName;

/// The least number of bytes that storing a message once for several queues must save. A payload
/// that is kept outside its batch can take a disk block of its own.
const SHARING_SAVED_BYTES_MIN: usize = 4_096;

/// Identifies a publish payload: payloads with equal ids have equal bytes, in all queues and on all
/// nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PayloadId {
    session: SessionId,
    /// The number that the session has given this message, which it sends to several queues.
    broadcast_number: u64,
    ttl_ms: Option<u64>,
    is_possible_duplicate: bool,
}

/// A range of a log entry's payload that holds messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MessageRange {
    /// The bytes from the start of the first message to the end of the last.
    pub range: Range<usize>,
    /// The payload's id if the range is exactly one publish payload that its session has sent to
    /// several queues; otherwise `None`.
    pub shared_payload_id: Option<PayloadId>,
}

impl PayloadId {
    /// Encodes the id as the name of a shared body. The names of a session's broadcasts sort in the
    /// order of their numbers.
    pub fn shared_body_name(&self) -> SharedBodyName {
        let numbers = [
            self.session.node.get(),
            self.session.incarnation,
            self.session.id,
            self.broadcast_number,
            self.ttl_ms.unwrap_or(0),
        ]
        .map(u64::to_be_bytes);
        let flags = [self.ttl_ms.is_some(), self.is_possible_duplicate].map(u8::from);

        let mut name = [0; size_of::<SharedBodyName>()];
        let (number_bytes, flag_bytes) = name.split_at_mut(size_of_val(&numbers));
        number_bytes.copy_from_slice(numbers.as_flattened());
        flag_bytes.copy_from_slice(&flags);
        name
    }

    /// The id of the publish `payload` of a session's broadcast; `None` if it cannot be decoded.
    fn new(session: SessionId, broadcast_number: u64, payload: &[u8]) -> Option<Self> {
        let message = StoredMessage::decode(payload).ok()?;
        Some(Self {
            session,
            broadcast_number,
            ttl_ms: message.ttl_ms,
            is_possible_duplicate: message.is_possible_duplicate,
        })
    }
}

impl Publish<'_> {
    /// Whether the message is large enough to be stored once for all its `queues`, and so should be
    /// sent as a broadcast.
    #[inline]
    pub fn is_worth_sharing(&self, queues: usize) -> bool {
        if queues <= 1 {
            return false;
        }
        let saved_copies = queues - 1;
        self.payload_len() >= BATCH_CAPACITY_MIN.max(SHARING_SAVED_BYTES_MIN / saved_copies)
    }
}

impl BatchWriter {
    /// Adds a message that the session sends to several queues under this `number`, so that a node
    /// can store it once. The copies may only differ in `ttl_ms` and `is_possible_duplicate`.
    ///
    /// # Panics
    ///
    /// If the exchange or the routing key is longer than 255 bytes.
    pub fn push_broadcast(&mut self, number: u64, message: &Publish<'_>) {
        let len = size_of_val(&number) + message.payload_len();
        self.bytes.reserve(COMMAND_HEADER_LEN + len);
        self.begin_command(KIND_BROADCAST, len);
        self.bytes.put_u64_le(number);
        message.encode(&mut self.bytes);
    }
}

/// Finds each message in a log entry's payload, in order, and returns its byte range. Ignores what
/// cannot be decoded.
pub fn message_ranges(entry: &[u8]) -> impl Iterator<Item = MessageRange> {
    decode_batches(entry).flatten().flat_map(move |batch| {
        batch
            .command_spans()
            .filter_map(move |span| message_range_of_command(entry, batch.session, &span))
    })
}

/// The range of `entry` that holds the message of one of `session`'s commands; `None` if the
/// command has no message.
fn message_range_of_command(
    entry: &[u8],
    session: SessionId,
    span: &CommandSpan,
) -> Option<MessageRange> {
    let range = span.message_start?..span.command_range.end;
    let shared_payload_id = span
        .broadcast_number
        .and_then(|number| PayloadId::new(session, number, &entry[range.clone()]));
    Some(MessageRange {
        range,
        shared_payload_id,
    })
}

/// Finds the byte ranges with messages in a log entry's payload, in order: one for each message
/// that is shared with other queues (a broadcast), and one for each run of other messages. Ignores
/// what cannot be decoded.
pub fn coalesced_message_ranges(entry: &[u8]) -> Vec<MessageRange> {
    let mut parts: Vec<MessageRange> = Vec::new();
    for message in message_ranges(entry) {
        match parts.last_mut() {
            Some(run) if run.shared_payload_id.is_none() && message.shared_payload_id.is_none() => {
                run.range.end = message.range.end;
            }
            _ => parts.push(message),
        }
    }
    parts
}
