//! Broadcasts: messages that a session sends to several queues, and names so that a node can keep
//! them once.
//!
//! Every batch still has the whole message, and a state machine sees an ordinary publish. So
//! nothing depends on a node knowing the name.

use std::ops::Range;

use super::span::Span;
use super::writer::BATCH_CAPACITY_MIN;
use super::{BatchWriter, COMMAND_HEADER_LEN, KIND_BROADCAST, Publish, SessionId, Stored, batches};
use crate::buffer::Append;
use crate::machine::BodyName;

/// A payload that is kept outside its batch can take a disk block of its own, so sharing must save
/// at least that.
const SAVED_BYTES_MIN: usize = 4_096;

/// Names a publish payload: payloads with equal ids have equal bytes, in all queues and on all
/// nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PayloadId {
    session: SessionId,
    broadcast: u64,
    ttl_ms: Option<u64>,
    is_repeat: bool,
}

/// A range of a log entry's payload that holds messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// From the start of its first message to the end of its last, in bytes.
    pub range: Range<usize>,
    /// Set if the part is exactly the publish payload of a broadcast.
    pub id: Option<PayloadId>,
}

impl PayloadId {
    /// The id as bytes. The names of a session's broadcasts sort in the order of their numbers.
    pub fn name(&self) -> BodyName {
        let Self {
            session:
                SessionId {
                    node,
                    incarnation,
                    id,
                },
            broadcast,
            ttl_ms,
            is_repeat,
        } = *self;
        let numbers = [node, incarnation, id, broadcast, ttl_ms.unwrap_or(0)].map(u64::to_be_bytes);
        let mut name = [0; size_of::<BodyName>()];
        let (head, flags) = name.split_at_mut(size_of_val(&numbers));
        head.copy_from_slice(numbers.as_flattened());
        flags.copy_from_slice(&[ttl_ms.is_some(), is_repeat].map(u8::from));
        name
    }
}

impl Publish<'_> {
    /// Whether the message should be a broadcast if it goes to this many queues.
    #[inline]
    pub fn is_worth_sharing(&self, queues: usize) -> bool {
        queues > 1 && self.payload_len() >= BATCH_CAPACITY_MIN.max(SAVED_BYTES_MIN / (queues - 1))
    }
}

impl BatchWriter {
    /// Like [`BatchWriter::publish`], for a copy of the session's broadcast with this number. The
    /// copies of a broadcast may only differ in `ttl_ms` and `is_repeat`.
    pub fn broadcast(&mut self, number: u64, message: &Publish<'_>) {
        let len = size_of_val(&number) + message.payload_len();
        self.bytes.reserve(COMMAND_HEADER_LEN + len);
        self.header(KIND_BROADCAST, len);
        self.bytes.put_u64_le(number);
        message.encode(&mut self.bytes);
    }
}

/// Finds each message in a log entry's payload, in order, as a part of its own. Ignores what cannot
/// be decoded.
pub fn messages(entry: &[u8]) -> impl Iterator<Item = Part> {
    batches(entry).flatten().flat_map(move |batch| {
        batch.spans().filter_map(
            move |Span {
                      command,
                      message,
                      broadcast,
                  }| {
                let range = message?..command.end;
                let id = broadcast.and_then(|broadcast| {
                    let Stored {
                        ttl_ms, is_repeat, ..
                    } = Stored::decode(&entry[range.clone()]).ok()?;
                    Some(PayloadId {
                        session: batch.session,
                        broadcast,
                        ttl_ms,
                        is_repeat,
                    })
                });
                Some(Part { range, id })
            },
        )
    })
}

/// Like [`messages`], with one part for each run of messages that are no broadcasts.
pub fn parts(entry: &[u8]) -> Vec<Part> {
    let mut parts: Vec<Part> = Vec::new();
    for message in messages(entry) {
        match parts.last_mut() {
            Some(run) if run.id.is_none() && message.id.is_none() => {
                run.range.end = message.range.end
            }
            _ => parts.push(message),
        }
    }
    parts
}
