//! Chunks for the readers of the stream protocol. A chunk has consecutive offsets, and costs one
//! credit.
//!
//! The entries of bundles are copied as they are, and other messages are converted. A chunk joins
//! log entries while the reader is behind, and never waits for more.

use bytes::{Bytes, BytesMut};
use warren_machines::base::Effect;
use warren_machines::stream::Span;
use warren_model::message::bundle::{self, Entry};
use warren_model::message::format::is_bundle;
use warren_proto::record::{ChunkHead, MessageTimes, Stored};

use super::{Cursor, DecodedEntry, Filter, MESSAGE_COST, Mode, Reader, Readers};

/// Clients take a chunk's time for that of all its messages, so none of them is newer by more than
/// this.
const TIME_SPREAD_MS: u64 = 100;
/// The most entries of a reader's first chunk. Each further chunk may have twice as many, as
/// RabbitMQ's do under load. So a client that gives little credit gets few messages at first. The
/// last bundle is not cut: it is "the last chunk".
const FIRST_ENTRIES_MAX: u16 = 64;
/// Copying this many bytes into a chunk counts as reading one.
const COPIES_PER_READ: usize = 8;

/// A chunk that is being filled.
#[derive(Default)]
pub(super) struct Chunk {
    head: ChunkHead,
    /// The reader's position when the chunk was begun.
    wanted: u64,
    /// Empty, or else room for the head and then the entries.
    payload: BytesMut,
}

impl Chunk {
    /// Whether an entry with this offset and time can be added.
    #[inline]
    fn takes(&self, entry: &Entry<'_>, offset: u64, time_ms: u64, reader: &Reader) -> bool {
        let doublings = if self.head.first < self.head.last {
            reader.next.saturating_sub(1)
        } else {
            u64::MAX
        };
        offset == self.head.end()
            && self.head.entries < FIRST_ENTRIES_MAX.saturating_mul(1 << doublings.min(10))
            && self.payload.len() - ChunkHead::LEN + entry.encoded.len() <= reader.chunk_bytes
            && time_ms.abs_diff(self.head.time_ms) <= TIME_SPREAD_MS
    }
}

impl Readers {
    /// Adds the messages of a log entry from the reader's position on, and sends each chunk that is
    /// full. Stops when the credit is used up. A filter skips bundles without a match, and single
    /// messages if the whole entry has none: a chunk for each would be slow. `last` is for
    /// [`ChunkHead::last`].
    pub(super) fn fill_chunks(
        &mut self,
        reader: &mut Reader,
        (decoded, cursor): (&DecodedEntry, Cursor),
        (chunk, last): (&mut Chunk, u64),
        deliver: &mut impl FnMut(Effect, Bytes),
    ) {
        let mut spans = decoded.spans_from(reader.position - cursor.first);
        if let Some(filter) = &reader.filter {
            self.read += decoded.payload.len() / COPIES_PER_READ + spans.len() * MESSAGE_COST;
            if !spans.iter().any(|span| filter.has_value_in(span, decoded)) {
                spans = &[];
            }
        }
        let times = MessageTimes::of(&decoded.payload, decoded.time_ms);
        let mut converted = BytesMut::new();
        for span in spans.iter().filter(|span| span.len > 0) {
            let payload = span.payload(&decoded.payload);
            let time_ms = times.at(span.start);
            let stored = if is_bundle(&payload) {
                if reader
                    .filter
                    .as_ref()
                    .is_some_and(|filter| !filter.has_value_in(span, decoded))
                {
                    continue;
                }
                Stored::decode(&payload).unwrap_or_default()
            } else {
                converted.clear();
                bundle::put_entry(&mut converted, &payload);
                Stored {
                    body: &converted,
                    ..Stored::default()
                }
            };
            self.read += MESSAGE_COST + payload.len() / COPIES_PER_READ;
            let mut next = cursor.first + span.before;
            let end = cursor.first + span.after();
            for entry in bundle::entries(&stored) {
                let offset = next;
                next += u64::from(entry.messages);
                if next <= reader.position || next > end {
                    continue;
                }
                if !chunk.payload.is_empty() && !chunk.takes(&entry, offset, time_ms, reader) {
                    self.send_chunk(reader, chunk, deliver);
                    if !reader.has_credit() {
                        return;
                    }
                }
                if chunk.payload.is_empty() {
                    chunk.head = ChunkHead {
                        first: offset,
                        time_ms,
                        last,
                        ..ChunkHead::default()
                    };
                    chunk.wanted = reader.position.max(offset);
                    chunk
                        .payload
                        .reserve(ChunkHead::LEN + decoded.payload.len().min(reader.chunk_bytes));
                    chunk.payload.resize(ChunkHead::LEN, 0);
                }
                chunk.payload.extend_from_slice(entry.encoded);
                (chunk.head.entries, chunk.head.messages) =
                    (chunk.head.entries + 1, chunk.head.messages + entry.messages);
                reader.position = next;
            }
        }
        reader.position = reader.position.max(cursor.end);
    }

    /// Sends the chunk, unless it is empty.
    pub(super) fn send_chunk(
        &mut self,
        reader: &mut Reader,
        chunk: &mut Chunk,
        deliver: &mut impl FnMut(Effect, Bytes),
    ) {
        let Chunk {
            head,
            wanted,
            mut payload,
        } = std::mem::take(chunk);
        if !payload.is_empty() {
            head.write(&mut payload);
            self.delivered += u64::from(head.messages) * u64::from(reader.mode == Mode::Leader);
            deliver(
                reader.delivery(wanted..head.end(), payload.len()),
                payload.freeze(),
            );
        }
    }
}

impl Filter {
    /// Whether a message of the span has one of the filter's values.
    fn has_value_in(&self, span: &Span, decoded: &DecodedEntry) -> bool {
        let payload = span.payload(&decoded.payload);
        match Stored::decode(&payload) {
            Ok(stored) if is_bundle(&payload) => {
                bundle::entries(&stored).any(|entry| self.has_value(entry.filter_value))
            }
            stored => stored.is_ok() && self.has_value_of(&payload),
        }
    }
}
