//! A *broadcast* is a message that a session sends to several queues. The session gives it a
//! number, by which a node recognizes the copies and keeps the message only once.
//!
//! Every batch still has the whole message, and a state machine sees an ordinary publish. So
//! nothing depends on a node recognizing the copies.

use std::ops::Range;

use super::span::CommandSpan;
use super::writer::BATCH_CAPACITY_MIN;
use super::{BatchWriter, COMMAND_HEADER_LEN, KIND_BROADCAST, Publish, SessionId, Stored, batches};
use crate::buffer::Append;
use crate::machine::BodyName;

/// The least number of bytes that storing a message once for several queues must save. A payload
/// that is kept outside its batch can take a disk block of its own.
const SAVED_BYTES_MIN: usize = 4_096;

/// Names a publish payload: payloads with equal ids have equal bytes, in all queues and on all
/// nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PayloadId {
    session: SessionId,
    /// The number that the session has given this message, which it sends to several queues.
    broadcast: u64,
    ttl_ms: Option<u64>,
    is_repeat: bool,
}

/// A range of a log entry's payload that holds messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// The bytes from the start of the part's first message to the end of its last.
    pub range: Range<usize>,
    /// Set if the part is exactly one publish payload that its session has sent to several queues.
    pub id: Option<PayloadId>,
}

impl PayloadId {
    /// Encodes the id as the name of a shared body. The names of a session's broadcasts sort in the
    /// order of their numbers.
    pub fn name(&self) -> BodyName {
        let numbers = [
            self.session.node,
            self.session.incarnation,
            self.session.id,
            self.broadcast,
            self.ttl_ms.unwrap_or(0),
        ]
        .map(u64::to_be_bytes);
        let flags = [self.ttl_ms.is_some(), self.is_repeat].map(u8::from);

        let mut name = [0; size_of::<BodyName>()];
        let (number_bytes, flag_bytes) = name.split_at_mut(size_of_val(&numbers));
        number_bytes.copy_from_slice(numbers.as_flattened());
        flag_bytes.copy_from_slice(&flags);
        name
    }

    /// The id of the publish `payload` of a session's broadcast; `None` if it cannot be decoded.
    fn new(session: SessionId, broadcast: u64, payload: &[u8]) -> Option<Self> {
        let message = Stored::decode(payload).ok()?;
        Some(Self {
            session,
            broadcast,
            ttl_ms: message.ttl_ms,
            is_repeat: message.is_repeat,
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
        self.payload_len() >= BATCH_CAPACITY_MIN.max(SAVED_BYTES_MIN / saved_copies)
    }
}

impl BatchWriter {
    /// Adds a message that the session sends to several queues under this `number`, so that a node
    /// can store it once. The copies may only differ in `ttl_ms` and `is_repeat`.
    ///
    /// # Panics
    ///
    /// If the exchange or the routing key is longer than 255 bytes.
    pub fn broadcast(&mut self, number: u64, message: &Publish<'_>) {
        let len = size_of_val(&number) + message.payload_len();
        self.bytes.reserve(COMMAND_HEADER_LEN + len);
        self.begin_command(KIND_BROADCAST, len);
        self.bytes.put_u64_le(number);
        message.encode(&mut self.bytes);
    }
}

/// Finds each message in a log entry's payload, in order, and returns its byte range. Ignores what
/// cannot be decoded.
pub fn messages(entry: &[u8]) -> impl Iterator<Item = Part> {
    batches(entry).flatten().flat_map(move |batch| {
        batch
            .spans()
            .filter_map(move |span| message_part(entry, batch.session, &span))
    })
}

/// The part of `entry` that holds the message of one of `session`'s commands; `None` if the command
/// has no message.
fn message_part(entry: &[u8], session: SessionId, span: &CommandSpan) -> Option<Part> {
    let range = span.message_start?..span.command.end;
    let id = span
        .broadcast
        .and_then(|number| PayloadId::new(session, number, &entry[range.clone()]));
    Some(Part { range, id })
}

/// Finds the byte ranges with messages in a log entry's payload, in order: one for each message
/// that is shared with other queues (a broadcast), and one for each run of other messages. Ignores
/// what cannot be decoded.
pub fn parts(entry: &[u8]) -> Vec<Part> {
    let mut parts: Vec<Part> = Vec::new();
    for message in messages(entry) {
        match parts.last_mut() {
            Some(run) if run.id.is_none() && message.id.is_none() => {
                run.range.end = message.range.end;
            }
            _ => parts.push(message),
        }
    }
    parts
}
