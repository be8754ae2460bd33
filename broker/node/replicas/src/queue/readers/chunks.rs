//! Chunks for the readers of the stream protocol. A chunk has consecutive offsets, and costs one
//! credit.
//!
//! The entries of bundles (messages that were published together through the stream protocol) are
//! copied as they are, and other messages are converted. While the reader is behind, a chunk
//! combines messages from several log entries, but it never waits for more messages.

use bytes::{Bytes, BytesMut};
use warren_machines::base::Effect;
use warren_machines::stream::PublishSpan;
use warren_model::message::bundle::{self, Entry};
use warren_model::message::format::is_bundle;
use warren_proto::record::{MessageTimestamps, StoredMessage, StreamChunkHeader};

use super::{DecodedEntry, EntryCursor, MESSAGE_OVERHEAD_BYTES, ReadMode, Reader, StreamReaders};

/// The most that the times of a chunk's messages may differ from the chunk's time. Clients take the
/// latter for the time of all its messages.
const CHUNK_TIME_DEVIATION_MS_MAX: u64 = 100;
/// The most entries of a reader's first chunk. Each further chunk may have twice as many, as
/// RabbitMQ's do under load. So a client that gives little credit gets few messages at first.
const FIRST_CHUNK_ENTRIES_MAX: u16 = 64;
/// After this many doublings, [`FIRST_CHUNK_ENTRIES_MAX`] has reached the limit of a `u16`.
const CHUNK_SIZE_DOUBLINGS_MAX: u64 = 10;
/// Copying this many bytes into a chunk costs as much of the read budget as reading one byte.
const COPIED_BYTES_PER_READ_BYTE: usize = 8;

/// A chunk that is being filled.
#[derive(Default)]
pub(super) struct Chunk {
    head: StreamChunkHeader,
    /// The first offset that the reader wants. The chunk's first entry may begin before it.
    first_wanted_offset: u64,
    /// The encoded chunk: room for its head, followed by its entries. Empty until the chunk is
    /// begun.
    payload: BytesMut,
}

impl Chunk {
    fn is_empty(&self) -> bool {
        self.payload.is_empty()
    }

    /// Starts an empty chunk, with room for `capacity` bytes of entries.
    fn begin(&mut self, head: StreamChunkHeader, first_wanted: u64, capacity: usize) {
        self.head = head;
        self.first_wanted_offset = first_wanted;
        self.payload
            .reserve(StreamChunkHeader::ENCODED_LEN + capacity);
        self.payload.resize(StreamChunkHeader::ENCODED_LEN, 0);
    }

    /// Whether an entry with this offset and time can be added to a chunk that is not empty.
    #[inline]
    fn has_room_for(&self, entry: &Entry<'_>, offset: u64, time_ms: u64, reader: &Reader) -> bool {
        // The stream's last bundle is not cut, because clients ask for it as "the last chunk".
        let is_last_bundle = self.head.first_offset >= self.head.latest_publish_offset;
        let doublings = if is_last_bundle {
            CHUNK_SIZE_DOUBLINGS_MAX
        } else {
            reader
                .next_delivery_id
                .saturating_sub(1)
                .min(CHUNK_SIZE_DOUBLINGS_MAX)
        };
        let entries_max = FIRST_CHUNK_ENTRIES_MAX.saturating_mul(1 << doublings);
        let bytes = self.payload.len() - StreamChunkHeader::ENCODED_LEN + entry.encoded.len();

        offset == self.head.end_offset()
            && self.head.entry_count < entries_max
            && bytes <= reader.chunk_bytes_max
            && time_ms.abs_diff(self.head.first_timestamp_ms) <= CHUNK_TIME_DEVIATION_MS_MAX
    }

    #[inline]
    fn push(&mut self, entry: &Entry<'_>) {
        self.payload.extend_from_slice(entry.encoded);
        self.head.entry_count += 1;
        self.head.message_count += entry.message_count;
    }
}

impl StreamReaders {
    /// Adds the messages of a log entry to `chunk`, from the reader's position on, and sends each
    /// chunk that is full. Stops when the reader's credit is used up. `last_publish` becomes
    /// [`StreamChunkHeader::latest_publish_offset`].
    pub(super) fn fill_chunks(
        &mut self,
        reader: &mut Reader,
        decoded: &DecodedEntry,
        cursor: EntryCursor,
        chunk: &mut Chunk,
        last_publish: u64,
        deliver: &mut impl FnMut(Effect, Bytes),
    ) {
        let spans = self.spans_for_chunks(reader, decoded, cursor);
        let times = MessageTimestamps::from_entry(&decoded.payload, decoded.time_ms);
        let mut converted = BytesMut::new();
        for span in spans.iter().filter(|span| span.len > 0) {
            let payload = span.payload(&decoded.payload);
            let first_timestamp_ms = times.timestamp_ms_at_offset(span.start_byte);
            let stored = if is_bundle(&payload) {
                if let Some(filter) = &reader.filter
                    && !filter.matches_any_value_in_span(span, decoded)
                {
                    continue;
                }
                StoredMessage::decode(&payload).unwrap_or_default()
            } else {
                converted.clear();
                bundle::put_message_as_entry(&mut converted, &payload);
                StoredMessage {
                    body: &converted,
                    ..StoredMessage::default()
                }
            };
            self.recently_read_bytes +=
                MESSAGE_OVERHEAD_BYTES + payload.len() / COPIED_BYTES_PER_READ_BYTE;

            let mut next_offset = cursor.first_offset + span.offsets_before;
            let span_end = cursor.first_offset + span.offsets_up_to_end();
            for entry in bundle::entries(&stored) {
                let offset = next_offset;
                next_offset += u64::from(entry.message_count);
                if next_offset <= reader.position || next_offset > span_end {
                    continue;
                }

                if !chunk.is_empty()
                    && !chunk.has_room_for(&entry, offset, first_timestamp_ms, reader)
                {
                    self.send_chunk(reader, chunk, deliver);
                    if !reader.has_credit() {
                        return;
                    }
                }
                if chunk.is_empty() {
                    let head = StreamChunkHeader {
                        first_offset: offset,
                        first_timestamp_ms,
                        latest_publish_offset: last_publish,
                        ..StreamChunkHeader::default()
                    };
                    let capacity = decoded.payload.len().min(reader.chunk_bytes_max);
                    chunk.begin(head, reader.position.max(offset), capacity);
                }
                chunk.push(&entry);
                reader.position = next_offset;
            }
        }
        reader.position = reader.position.max(cursor.end_offset);
    }

    /// The publishes (spans) of a log entry from the reader's position on, or none if the reader's
    /// filter matches none of them. Messages outside bundles are only skipped a whole log entry at
    /// a time, because a chunk for each matching message would be slow.
    fn spans_for_chunks<'a>(
        &mut self,
        reader: &Reader,
        decoded: &'a DecodedEntry,
        cursor: EntryCursor,
    ) -> &'a [PublishSpan] {
        let spans = decoded.spans_from(reader.position - cursor.first_offset);
        let Some(filter) = &reader.filter else {
            return spans;
        };
        self.recently_read_bytes += decoded.payload.len() / COPIED_BYTES_PER_READ_BYTE
            + spans.len() * MESSAGE_OVERHEAD_BYTES;
        let has_match = spans
            .iter()
            .any(|span| filter.matches_any_value_in_span(span, decoded));
        if has_match { spans } else { &[] }
    }

    /// Sends the chunk, unless it is empty, and leaves an empty one in its place.
    pub(super) fn send_chunk(
        &mut self,
        reader: &mut Reader,
        chunk: &mut Chunk,
        deliver: &mut impl FnMut(Effect, Bytes),
    ) {
        let mut chunk = std::mem::take(chunk);
        if chunk.is_empty() {
            return;
        }
        chunk.head.write(&mut chunk.payload);
        if reader.mode == ReadMode::Leader {
            self.unreported_delivery_count += u64::from(chunk.head.message_count);
        }
        let offsets = chunk.first_wanted_offset..chunk.head.end_offset();
        let effect = reader.record_delivery(offsets, chunk.payload.len());
        deliver(effect, chunk.payload.freeze());
    }
}
