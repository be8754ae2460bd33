//! The messages of a stream. Each has an offset. Reading does not remove them; retention drops the
//! oldest.
//!
//! The machine does not track individual messages. It groups consecutive messages into *chunks*,
//! and knows only which log entries hold a chunk's messages, and the offset of its first one. A
//! reader finds an offset by counting messages from the start of its chunk. So even a long stream
//! takes little memory, and the more messages an entry holds, the less it takes.
//!
//! ```text
//!   offsets  first ............................................ segment ............... next
//!            [ chunk: up to 64 log indexes, about 1 MiB ][ chunk ][ chunk ][ chunk ]
//!            '-- can be dropped, chunk by chunk ----------'        '-- current segment: always kept -'
//! ```
//!
//! Retention follows RabbitMQ's rules but is more precise: the current segment is always kept. An
//! older chunk is dropped as soon as all its messages are too old, or the chunks after it alone
//! reach the stream's size limit.
//!
//! A *bundle* is a batch of messages from the stream protocol, stored as one publish payload. A
//! *hole* is a byte range of a log entry that no replica has.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::size_of;
use std::ops::Range;

use bytes::Bytes;
use warren_model::message::bundle;
use warren_proto::queue::{MessagesLost, StreamFrom, stream_from::At};
use warren_proto::record::{
    NumberRange, PublishLocation, overlaps_damaged_range, publish_locations,
    publish_offsets_and_lens,
};

use crate::base::snapshot::{COUNTER_VALUE_MAX, Error, Reader, Writer, are_ranges_ascending};
use crate::base::{BTREE_ENTRY_OVERHEAD_BYTES, Base, CommandVerdict, Config, LogRef};

/// The number of log indexes that a chunk can span, since it has one bit for each.
const LOG_INDEXES_PER_CHUNK: u64 = u64::BITS as u64;
/// A chunk that has reached this size gets no more entries.
const CHUNK_TARGET_BYTES: u64 = 1 << 20;
/// The default size at which a new segment starts.
const DEFAULT_SEGMENT_BYTES: u64 = 500_000_000;

/// The value in [`StreamIndex::skipped_publishes`] that marks a lost entry: all its publishes are
/// skipped.
const LOST_ENTRY_MARKER: [NumberRange; 1] = [NumberRange {
    first: 0,
    len: u32::MAX,
}];

/// The index record for consecutive messages of a stream. Retention drops whole chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct Chunk {
    /// The index of the log entry with the chunk's first message.
    pub(super) first_index: u64,
    /// Bit `n` is set if the entry at `first_index + n` holds messages of the chunk. Bit 0 is
    /// always set.
    pub(super) entry_bitmap: u64,
    /// The offset of the chunk's first message.
    pub(super) first_offset: u64,
    /// Total size of the messages' publish payloads, in bytes.
    pub(super) payload_bytes: u64,
    /// The time of the chunk's last entry in milliseconds since 1970; never earlier than that of
    /// the chunk before.
    pub(super) last_entry_at_ms: u64,
}

impl Chunk {
    /// Whether the entry at `index`, which is newer than the chunk's entries, can be added to the
    /// chunk.
    fn has_room_for(&self, index: u64) -> bool {
        let span = index.checked_sub(self.first_index);
        span.is_some_and(|span| span < LOG_INDEXES_PER_CHUNK)
            && self.payload_bytes < CHUNK_TARGET_BYTES
    }

    /// Whether the log entry at `index` holds messages of this chunk.
    fn contains_entry(&self, index: u64) -> bool {
        let bit = index.checked_sub(self.first_index);
        bit.is_some_and(|bit| bit < LOG_INDEXES_PER_CHUNK && self.entry_bitmap & (1 << bit) != 0)
    }

    /// The indexes of the chunk's entries, as ascending ranges.
    fn entry_index_ranges(self) -> impl Iterator<Item = Range<u64>> {
        let mut bits = self.entry_bitmap;
        std::iter::from_fn(move || {
            if bits == 0 {
                return None;
            }
            // Find the lowest run of set bits, and clear it.
            let first = bits.trailing_zeros();
            let len = (bits >> first).trailing_ones();
            bits &= u64::MAX.checked_shl(first + len).unwrap_or(0);

            let start = self.first_index + u64::from(first);
            Some(start..start + u64::from(len))
        })
    }

    /// The indexes of the chunk's entries, ascending.
    fn entry_indexes(self) -> impl Iterator<Item = u64> {
        self.entry_index_ranges().flatten()
    }

    /// The index after the chunk's last entry.
    fn end_index(&self) -> u64 {
        self.first_index + (LOG_INDEXES_PER_CHUNK - u64::from(self.entry_bitmap.leading_zeros()))
    }
}

/// A publish payload in a log entry that is part of the stream: one message, or a batch from the
/// stream protocol (a *bundle*).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublishSpan {
    /// Where the publish payload begins in the entry's payload, in bytes.
    pub start_byte: u32,
    /// The length of the publish payload in bytes; 0 if it is lost.
    pub len: u32,
    /// How many stream offsets the entry's earlier spans take.
    pub offsets_before: u64,
    /// How many stream offsets this span takes: one for each of its messages.
    pub message_count: u32,
    /// How many messages at the start of the payload were dropped as duplicates. They are not among
    /// `messages`.
    duplicate_count: u32,
}

impl PublishSpan {
    /// How many offsets the entry's spans take up to and including this one.
    #[inline]
    pub fn offsets_up_to_end(&self) -> u64 {
        self.offsets_before + u64::from(self.message_count)
    }

    /// Cuts the span's publish payload out of `entry`, the payload of its log entry. If it is a
    /// batch of messages, removes the duplicates at its start.
    #[inline]
    pub fn payload(&self, entry: &Bytes) -> Bytes {
        let whole =
            entry.slice(self.start_byte as usize..self.start_byte as usize + self.len as usize);
        if self.duplicate_count == 0 {
            whole
        } else {
            bundle::without_first_messages(&whole, self.duplicate_count)
        }
    }
}

/// The number of messages that retention has dropped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct DroppedByRetention {
    /// Messages dropped because they were too old.
    pub(super) expired_count: u64,
    /// Messages dropped because the stream exceeded its size limit.
    pub(super) over_size_limit_count: u64,
}

/// The accepted messages of the entry that is being applied.
#[derive(Clone, Debug, Default)]
struct CurrentEntry {
    /// The entry's log index.
    index: u64,
    /// The byte offsets of the accepted messages' publish payloads in the entry, ascending.
    accepted_payload_starts: Vec<u32>,
    /// The number of stream offsets that the accepted messages take.
    message_count: u64,
    /// The original time of the last accepted message, if it comes from a backup.
    restored_message_time_ms: Option<u64>,
    /// Total size of the accepted publish payloads, in bytes.
    payload_bytes: u64,
}

/// A stream's index: which log entries hold its messages, and at which stream offsets.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct StreamIndex {
    /// The retained chunks, ascending by offset.
    pub(super) chunks: VecDeque<Chunk>,
    /// The offset that the next message gets.
    next_offset: u64,
    /// Total size of all messages' publish payloads, in bytes.
    payload_bytes: u64,
    /// The offset of the first message in the current segment.
    segment_first_offset: u64,
    /// The size of the current segment in bytes.
    segment_bytes: u64,
    /// The publishes that readers must skip because they are not part of the stream, for example
    /// duplicates. Maps a log index to the positions of these publishes in the order of
    /// [`publish_offsets_and_lens`], counted from 0.
    skipped_publishes: BTreeMap<u64, Vec<NumberRange>>,
    /// The number of lost messages in each chunk that has any, by the chunk's first log index.
    lost_counts_by_chunk: BTreeMap<u64, u64>,
    /// The byte ranges of entries' payloads that no replica has, by the entry's index.
    lost_byte_ranges: BTreeMap<u64, Vec<Range<usize>>>,
    /// How many messages at the start of a published batch (a *bundle*) were duplicates, by the log
    /// index and the byte offset of the bundle.
    #[serde(skip)]
    duplicate_counts_by_bundle: BTreeMap<(u64, u32), u32>,
    /// The number of messages in the last published batch (a *bundle*), minus one; 0 if the last
    /// message is in no bundle.
    #[serde(skip)]
    last_bundle_extra_messages: u32,
    #[serde(skip)]
    current_entry: CurrentEntry,
    /// The log indexes of the entries of dropped chunks, until `take_freed_entries` returns them.
    #[serde(skip)]
    freed_entry_indexes: Vec<u64>,
}

impl StreamIndex {
    /// The offset of the oldest message; [`StreamIndex::next_offset`] if the stream is empty.
    #[inline]
    pub fn first_offset(&self) -> u64 {
        match self.chunks.front() {
            Some(chunk) => chunk.first_offset,
            None => self.offset_after_chunks(),
        }
    }

    /// The offset after the last message that is in a chunk. The messages of the entry that is
    /// being applied are not in a chunk yet.
    #[inline]
    fn offset_after_chunks(&self) -> u64 {
        self.next_offset - self.current_entry.message_count
    }

    /// The offset that the next message gets.
    #[inline]
    pub fn next_offset(&self) -> u64 {
        self.next_offset
    }

    /// The offset of the last message, or of the first one in the batch with which it was
    /// published; [`StreamIndex::next_offset`] if the stream is empty.
    pub fn last_publish_offset(&self) -> u64 {
        self.next_offset
            .saturating_sub(1 + u64::from(self.last_bundle_extra_messages))
            .max(self.first_offset())
    }

    /// The number of messages, without the lost ones.
    #[inline]
    pub fn len(&self) -> u64 {
        self.next_offset - self.first_offset() - self.lost_counts_by_chunk.values().sum::<u64>()
    }

    /// Whether the stream has no messages.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Total size of all messages' publish payloads, in bytes.
    #[inline]
    pub fn payload_bytes(&self) -> u64 {
        self.payload_bytes
    }

    /// Approximate memory use in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let skipped: usize = self
            .skipped_publishes
            .values()
            .map(|ranges| ranges.len() * size_of::<NumberRange>())
            .sum();
        size_of::<Self>()
            + self.chunks.capacity() * size_of::<Chunk>()
            + skipped
            + self.duplicate_counts_by_bundle.len() * BTREE_ENTRY_OVERHEAD_BYTES * 2
    }

    /// Begins to collect the messages of the log entry at `index`.
    pub(super) fn begin_entry(&mut self, index: u64) {
        assert!(
            self.current_entry.accepted_payload_starts.is_empty(),
            "the previous entry's messages are in a chunk"
        );
        self.current_entry.index = index;
    }

    /// Adds a publish payload of the entry that is being applied. The payload begins with
    /// `duplicates` messages that are left out, followed by `messages` new ones.
    #[inline]
    pub(super) fn append(&mut self, log_ref: LogRef, messages: u32, duplicates: u32) {
        assert!(messages > 0, "an accepted publish payload takes an offset");
        assert_eq!(
            log_ref.index, self.current_entry.index,
            "a message belongs to the entry that is being applied"
        );
        self.current_entry
            .accepted_payload_starts
            .push(log_ref.offset);
        self.current_entry.message_count += u64::from(messages);
        self.current_entry.payload_bytes += u64::from(log_ref.len);
        self.current_entry.restored_message_time_ms = None;
        self.next_offset += u64::from(messages);
        self.last_bundle_extra_messages = messages - 1;
        if duplicates > 0 {
            self.duplicate_counts_by_bundle
                .insert((log_ref.index, log_ref.offset), duplicates);
        }
    }

    /// Adds a publish payload from a backup, whose first message had this `offset` and `time_ms`.
    /// Refuses it unless it can keep its offset: it must be the first payload that the stream ever
    /// gets, or follow the last one.
    pub(super) fn append_restored(
        &mut self,
        log_ref: LogRef,
        messages: u32,
        offset: u64,
        time_ms: u64,
    ) -> CommandVerdict {
        // The first offset must leave room for all later ones.
        if self.next_offset == 0 && offset < u64::MAX / 4 {
            self.next_offset = offset;
            self.segment_first_offset = offset;
        }
        if offset != self.next_offset {
            return CommandVerdict::Refused;
        }
        self.append(log_ref, messages, 0);
        self.current_entry.restored_message_time_ms = Some(time_ms);
        CommandVerdict::Accepted
    }

    /// Adds the applied entry's messages to a chunk, then drops messages that exceed the retention
    /// limits. `payload` is the whole entry.
    pub(super) fn finish_entry(&mut self, payload: &[u8], base: &Base) -> DroppedByRetention {
        if !self.current_entry.accepted_payload_starts.is_empty() {
            self.add_current_entry_to_chunk(payload, &base.config, base.now_ms);
        }
        self.apply_retention(base)
    }

    /// Moves the accepted messages of the current entry into the last chunk, or into a new one.
    fn add_current_entry_to_chunk(&mut self, payload: &[u8], config: &Config, now_ms: u64) {
        self.record_skipped_publishes(payload);
        let index = self.current_entry.index;
        let payload_bytes = self.current_entry.payload_bytes;
        let first_offset = self.offset_after_chunks();
        self.current_entry.accepted_payload_starts.clear();
        self.current_entry.message_count = 0;
        self.current_entry.payload_bytes = 0;

        let segment_bytes_max = config
            .settings
            .segment_bytes
            .unwrap_or(DEFAULT_SEGMENT_BYTES);
        let starts_segment = self.segment_bytes >= segment_bytes_max;
        if starts_segment {
            self.segment_first_offset = first_offset;
            self.segment_bytes = 0;
        }
        self.segment_bytes += payload_bytes;
        self.payload_bytes += payload_bytes;

        // The times of the chunks never descend, so that they can be searched.
        let mut last_entry_at_ms = self
            .current_entry
            .restored_message_time_ms
            .unwrap_or(now_ms);
        if let Some(last) = self.chunks.back() {
            last_entry_at_ms = last_entry_at_ms.max(last.last_entry_at_ms);
        }
        match self.chunks.back_mut() {
            Some(chunk) if !starts_segment && chunk.has_room_for(index) => {
                chunk.entry_bitmap |= 1 << (index - chunk.first_index);
                chunk.payload_bytes += payload_bytes;
                chunk.last_entry_at_ms = last_entry_at_ms;
            }
            _ => self.chunks.push_back(Chunk {
                first_index: index,
                entry_bitmap: 1,
                first_offset,
                payload_bytes,
                last_entry_at_ms,
            }),
        }
    }

    /// Records which publishes in the current entry's `payload` were not accepted, so that readers
    /// skip them.
    fn record_skipped_publishes(&mut self, payload: &[u8]) {
        let index = self.current_entry.index;
        let mut unmatched = self.current_entry.accepted_payload_starts.as_slice();
        let mut skipped = Vec::new();
        for (position, (offset, _)) in (0..).zip(publish_offsets_and_lens(payload)) {
            if unmatched.first() == Some(&offset) {
                unmatched = &unmatched[1..];
            } else {
                NumberRange::append_number(&mut skipped, position);
            }
        }
        assert!(
            unmatched.is_empty(),
            "entry {index} does not hold the messages that were accepted from it"
        );
        if !skipped.is_empty() {
            self.skipped_publishes.insert(index, skipped);
        }
    }

    /// Drops the oldest chunks while they are too old, or the stream is large enough without them.
    fn apply_retention(&mut self, base: &Base) -> DroppedByRetention {
        let mut dropped = DroppedByRetention::default();
        while let Some(chunk) = self.first_droppable_chunk() {
            let expiry_ms = self.oldest_chunk_expires_at_ms(base);
            let bytes_max = base.config.settings.bytes_max;
            if expiry_ms.is_some_and(|expiry_ms| expiry_ms <= base.now_ms) {
                dropped.expired_count += self.drop_first_chunk();
            } else if bytes_max.is_some_and(|max| self.payload_bytes - chunk.payload_bytes >= max) {
                dropped.over_size_limit_count += self.drop_first_chunk();
            } else {
                break;
            }
        }
        dropped
    }

    /// The oldest chunk, unless it is in the current segment, which retention always keeps.
    fn first_droppable_chunk(&self) -> Option<&Chunk> {
        let chunk = self.chunks.front()?;
        (chunk.first_offset < self.segment_first_offset).then_some(chunk)
    }

    /// Drops the oldest chunk, and frees its log entries. Returns how many messages it had, without
    /// the lost ones.
    fn drop_first_chunk(&mut self) -> u64 {
        let offsets = self.chunk_offset_count(0);
        let chunk = self
            .chunks
            .pop_front()
            .expect("the caller has seen a chunk");
        let missing = self
            .lost_counts_by_chunk
            .remove(&chunk.first_index)
            .unwrap_or(0);
        self.payload_bytes -= chunk.payload_bytes;
        self.freed_entry_indexes.extend(chunk.entry_indexes());

        let end_index = chunk.end_index();
        self.lost_byte_ranges.retain(|index, _| *index >= end_index);
        while let Some(first) = self.skipped_publishes.first_entry()
            && *first.key() < end_index
        {
            first.remove();
        }
        self.duplicate_counts_by_bundle =
            self.duplicate_counts_by_bundle.split_off(&(end_index, 0));

        if self.chunks.len() * 4 < self.chunks.capacity() {
            self.chunks.shrink_to(self.chunks.len() * 2);
        }
        offsets - missing
    }

    /// When the oldest chunk becomes too old, in milliseconds since 1970. `None` if the stream has
    /// no age limit, or no chunk may be dropped.
    pub(super) fn oldest_chunk_expires_at_ms(&self, base: &Base) -> Option<u64> {
        let chunk = self.first_droppable_chunk()?;
        let age_max_ms = base.config.settings.age_max_ms?;
        let age_start_ms = base.clock_lag.age_counts_from_ms(chunk.last_entry_at_ms);
        age_start_ms.checked_add(age_max_ms)
    }

    /// Drops the chunks that end at or before this offset. Returns how many messages they had.
    pub(super) fn drop_chunks_before(&mut self, before: u64) -> u64 {
        let mut dropped = 0;
        while let Some(chunk) = self.chunks.front()
            && chunk.first_offset + self.chunk_offset_count(0) <= before
        {
            dropped += self.drop_first_chunk();
        }
        dropped
    }

    /// Removes all messages. The next message still gets the next offset.
    pub(super) fn clear(&mut self) {
        while !self.chunks.is_empty() {
            self.drop_first_chunk();
        }
        self.duplicate_counts_by_bundle.clear();
        self.current_entry = CurrentEntry {
            index: self.current_entry.index,
            ..CurrentEntry::default()
        };
        self.segment_first_offset = self.next_offset;
        self.segment_bytes = 0;
    }

    /// Converts a requested start position to an offset. Without a position, a reader starts at the
    /// next message.
    pub(super) fn resolve_start_position(
        &self,
        from: Option<&StreamFrom>,
        now_ms: u64,
    ) -> StreamFrom {
        let offset = match from.and_then(|from| from.at) {
            None | Some(At::Next(_)) => self.next_offset,
            Some(At::First(_)) => self.first_offset(),
            Some(At::Last(_)) => self.last_publish_offset(),
            Some(At::Offset(offset)) => offset.max(self.first_offset()),
            Some(At::TimeMs(time_ms)) => return self.resolve_start_time(time_ms, now_ms),
            Some(At::AgeMs(age_ms)) => {
                return self.resolve_start_time(now_ms.saturating_sub(age_ms), now_ms);
            }
        };
        StreamFrom {
            at: Some(At::Offset(offset)),
            not_before_ms: 0,
        }
    }

    /// The start position for a reader that wants the messages from `time_ms` on.
    fn resolve_start_time(&self, time_ms: u64, now_ms: u64) -> StreamFrom {
        let at = self
            .chunks
            .partition_point(|chunk| chunk.last_entry_at_ms < time_ms);
        let (offset, not_before_ms) = match self.chunks.get(at) {
            // The chunk may begin with older messages, which the reader has to skip.
            Some(chunk) => (chunk.first_offset, time_ms),
            // Messages of the current entry are not in a chunk yet; their time is `now_ms`.
            None if time_ms <= now_ms => (self.offset_after_chunks(), 0),
            None => (self.next_offset, 0),
        };
        StreamFrom {
            at: Some(At::Offset(offset)),
            not_before_ms,
        }
    }

    /// The position in `chunks` of the last chunk that begins at or before the log entry at
    /// `index`.
    fn chunk_position_of_entry(&self, index: u64) -> Option<usize> {
        self.chunks
            .partition_point(|chunk| chunk.first_index <= index)
            .checked_sub(1)
    }

    /// Whether the log entry at `index` holds a message of the stream.
    pub(super) fn is_entry_live(&self, index: u64) -> bool {
        self.chunk_position_of_entry(index)
            .is_some_and(|at| self.chunks[at].contains_entry(index))
    }

    /// The indexes of the log entries that hold messages of the stream, as ascending ranges.
    pub(super) fn live_entry_ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.chunks
            .iter()
            .flat_map(|chunk| chunk.entry_index_ranges())
    }

    /// Returns the indexes of the log entries whose chunks were dropped since the previous call.
    pub(super) fn take_freed_entries(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.freed_entry_indexes)
    }

    /// Where to start searching for the message at `offset`: the index of a log entry that is at or
    /// before it, and the offset of that entry's first message. The caller finds the following
    /// entries with [`StreamIndex::next_entry_with_messages`]. `None` if the message does not
    /// exist.
    pub fn search_start_for_offset(&self, offset: u64) -> Option<(u64, u64)> {
        if offset < self.first_offset() || offset >= self.next_offset {
            return None;
        }
        let after = self
            .chunks
            .partition_point(|chunk| chunk.first_offset <= offset);
        let chunk = self.chunks.get(after.checked_sub(1)?)?;
        Some((chunk.first_index, chunk.first_offset))
    }

    /// The index of the next log entry with messages after the one at `index`, which may itself
    /// have been dropped.
    pub fn next_entry_with_messages(&self, index: u64) -> Option<u64> {
        let at = self.chunk_position_of_entry(index).unwrap_or(0);
        let mut indexes = self
            .chunks
            .range(at..)
            .flat_map(|chunk| chunk.entry_indexes());
        indexes.find(|next| *next > index)
    }

    /// Records that no replica has the log entry at `index`, which held messages of the stream.
    /// Readers then skip it.
    pub(super) fn mark_entry_lost(&mut self, index: u64) {
        self.skipped_publishes
            .insert(index, LOST_ENTRY_MARKER.into());
    }

    /// Records that no replica has these ranges of the payload of the entry at `index`.
    pub fn mark_byte_ranges_lost(&mut self, index: u64, holes: &[Range<usize>]) {
        if !self.are_byte_ranges_marked_lost(index, holes) {
            self.lost_byte_ranges
                .entry(index)
                .or_default()
                .extend_from_slice(holes);
        }
    }

    /// Whether all these byte ranges of the entry at `index` are recorded as lost.
    pub(super) fn are_byte_ranges_marked_lost(&self, index: u64, holes: &[Range<usize>]) -> bool {
        self.lost_byte_ranges
            .get(&index)
            .is_some_and(|known| holes.iter().all(|hole| known.contains(hole)))
    }

    /// The number of offsets in the chunk at this position in `chunks`, lost messages included.
    fn chunk_offset_count(&self, at: usize) -> u64 {
        let end = match self.chunks.get(at + 1) {
            Some(next) => next.first_offset,
            None => self.offset_after_chunks(),
        };
        end - self.chunks[at].first_offset
    }

    /// Counts the lost messages of each damaged chunk, by subtracting the messages that are left. A
    /// chunk is damaged if it has an entry with lost byte ranges, or one of the log indexes in
    /// `lost`, which must ascend. `read` returns an entry's payload; a chunk is left out if one of
    /// its entries cannot be read.
    pub fn count_lost_messages(
        &self,
        lost: &[u64],
        mut read: impl FnMut(u64) -> Option<Bytes>,
    ) -> Vec<MessagesLost> {
        let damaged_entries = lost.iter().chain(self.lost_byte_ranges.keys());
        let damaged_chunks: BTreeSet<usize> = damaged_entries
            .filter_map(|index| self.chunk_position_of_entry(*index))
            .collect();

        let mut counts = Vec::new();
        for at in damaged_chunks {
            let chunk = self.chunks[at];
            if let Some(intact) = self.count_intact_messages(chunk, lost, &mut read) {
                counts.push(MessagesLost {
                    index: chunk.first_index,
                    messages: self.chunk_offset_count(at) - intact,
                });
            }
        }
        counts
    }

    /// Counts a chunk's messages that are neither in a lost entry nor in a lost byte range. Returns
    /// `None` if `read` fails for an entry that is not lost.
    fn count_intact_messages(
        &self,
        chunk: Chunk,
        lost: &[u64],
        read: &mut impl FnMut(u64) -> Option<Bytes>,
    ) -> Option<u64> {
        let mut intact = 0;
        for index in chunk.entry_indexes() {
            if lost.binary_search(&index).is_ok() || self.is_entry_lost(index) {
                continue;
            }
            let payload = read(index)?;
            for span in self.message_spans(index, &payload) {
                if span.len > 0 {
                    intact += u64::from(span.message_count);
                }
            }
        }
        Some(intact)
    }

    /// Records that the chunk with the entry at `index` lacks this many messages in total. Returns
    /// how many of them were not known to be missing. Ignores an impossible number.
    pub(super) fn set_lost_count(&mut self, index: u64, messages: u64) -> u64 {
        let Some(at) = self.chunk_position_of_entry(index) else {
            return 0;
        };
        if !self.is_possible_lost_count(at, messages) {
            return 0;
        }
        let known = self
            .lost_counts_by_chunk
            .entry(self.chunks[at].first_index)
            .or_default();
        let added = messages.saturating_sub(*known);
        *known += added;
        added
    }

    /// Whether the chunk at this position in `chunks` can have lost this many messages: at least
    /// one, and at most all.
    fn is_possible_lost_count(&self, at: usize, messages: u64) -> bool {
        (1..=self.chunk_offset_count(at)).contains(&messages)
    }

    /// Whether no replica has the entry at `index`.
    pub fn is_entry_lost(&self, index: u64) -> bool {
        self.skipped_publishes
            .get(&index)
            .is_some_and(|skipped| *skipped == LOST_ENTRY_MARKER)
    }

    /// Returns the indexes of the entries after the one at `index` in its chunk, and the offset
    /// that follows the chunk's last message. A reader counts back from there to find the offsets
    /// behind a lost entry.
    pub fn rest_of_chunk(&self, index: u64) -> (Vec<u64>, u64) {
        let at = self.chunk_position_of_entry(index).unwrap_or(0);
        let later_indexes = match self.chunks.get(at) {
            Some(chunk) => chunk
                .entry_indexes()
                .filter(|later| *later > index)
                .collect(),
            None => Vec::new(),
        };
        let next_chunk = self.chunks.get(at + 1);
        let end_offset = next_chunk.map_or(self.next_offset, |next| next.first_offset);
        (later_indexes, end_offset)
    }

    /// Finds the stream's messages in the payload of the log entry at `index`, in the order of
    /// their offsets. Lost ones keep their offsets.
    pub fn message_spans(&self, index: u64, payload: &[u8]) -> Vec<PublishSpan> {
        let skipped = self
            .skipped_publishes
            .get(&index)
            .map_or(&[][..], Vec::as_slice);
        let holes = self
            .lost_byte_ranges
            .get(&index)
            .map_or(&[][..], Vec::as_slice);

        let mut spans = Vec::new();
        let mut offsets_before = 0;
        for (position, publish) in (0..).zip(publish_locations(payload)) {
            let PublishLocation {
                offset: start_byte,
                len,
                message_count,
            } = publish;
            if is_in_ranges(skipped, position) {
                continue;
            }
            let duplicates = self.duplicate_counts_by_bundle.get(&(index, start_byte));
            let duplicate_count = duplicates.map_or(0, |duplicates| message_count.min(*duplicates));
            let is_lost = overlaps_damaged_range(
                holes,
                start_byte as usize..start_byte as usize + len as usize,
            );
            let span = PublishSpan {
                start_byte,
                len: if is_lost { 0 } else { len },
                offsets_before,
                message_count: message_count - duplicate_count,
                duplicate_count,
            };
            offsets_before = span.offsets_up_to_end();
            spans.push(span);
        }
        spans
    }

    /// Writes the fields about batches from the stream protocol (*bundles*) to a snapshot. The
    /// first format version lacks them, so they are not serialized with the other fields.
    pub(super) fn write_bundle_fields(&self, out: &mut Writer) {
        out.put(&self.duplicate_counts_by_bundle);
        out.put(self.last_bundle_extra_messages);
    }

    /// Reads what [`StreamIndex::write_bundle_fields`] has written.
    pub(super) fn read_bundle_fields(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        self.duplicate_counts_by_bundle = input.take()?;
        self.last_bundle_extra_messages = input.take()?;
        Ok(())
    }

    /// Whether a stream index that was read from a snapshot is consistent. Chunk times are not
    /// checked: the clock may have been set back.
    pub(super) fn is_valid(&self) -> bool {
        let largest_counter = self
            .next_offset
            .max(self.payload_bytes)
            .max(self.segment_bytes);
        largest_counter <= COUNTER_VALUE_MAX
            && self.segment_first_offset <= self.next_offset
            && self.are_chunks_valid()
            && self.are_skip_records_valid()
    }

    /// Whether each chunk is well-formed, the chunks ascend, and their sizes add up to the
    /// stream's.
    fn are_chunks_valid(&self) -> bool {
        let are_well_formed = self.chunks.iter().all(|chunk| {
            let has_first_entry = chunk.entry_bitmap & 1 == 1;
            has_first_entry
                && (1..COUNTER_VALUE_MAX).contains(&chunk.first_index)
                && chunk.first_offset < self.next_offset
        });
        if !are_well_formed {
            return false;
        }

        let ascend = self.chunks.iter().is_sorted_by(|one, next| {
            one.end_index() <= next.first_index && one.first_offset < next.first_offset
        });
        let total_bytes = self
            .chunks
            .iter()
            .try_fold(0_u64, |sum, chunk| sum.checked_add(chunk.payload_bytes));
        ascend && total_bytes == Some(self.payload_bytes)
    }

    /// Whether the records of skipped publishes, duplicates and missing messages fit the chunks,
    /// which must be valid.
    fn are_skip_records_valid(&self) -> bool {
        let are_skipped_valid = self
            .skipped_publishes
            .iter()
            .all(|(index, ranges)| self.is_entry_live(*index) && are_ranges_ascending(ranges));
        let are_duplicates_valid = self
            .duplicate_counts_by_bundle
            .keys()
            .all(|(index, _)| self.is_entry_live(*index));
        let are_missing_valid = self.lost_counts_by_chunk.iter().all(|(index, messages)| {
            let at = self
                .chunks
                .binary_search_by_key(index, |chunk| chunk.first_index);
            at.is_ok_and(|at| self.is_possible_lost_count(at, *messages))
        });
        are_skipped_valid && are_duplicates_valid && are_missing_valid
    }
}

/// Whether one of the ascending `ranges` contains `number`.
fn is_in_ranges(ranges: &[NumberRange], number: u64) -> bool {
    let after = ranges.partition_point(|range| range.first <= number);
    let candidate = ranges[..after].last();
    candidate.is_some_and(|range| number - range.first < u64::from(range.len))
}
