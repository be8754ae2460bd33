//! The messages of a stream. Each has an offset. Reading does not remove them; retention drops the
//! oldest.
//!
//! The machine does not track individual messages, only which log entries hold messages, and the
//! offset of the first message in each chunk. A reader finds an offset by counting messages from
//! the start of its chunk. So even a long stream takes little memory, and the more messages an
//! entry holds, the less it takes.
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

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::size_of;
use std::ops::Range;

use bytes::Bytes;
use warren_model::message::bundle;
use warren_proto::queue::{MessagesLost, StreamFrom, stream_from::At};
use warren_proto::record::{NumberRange, counted_publishes, is_in_hole, publishes};

use crate::base::snapshot::{Error, NUMBER_MAX, Reader, Writer, are_ascending};
use crate::base::{Base, Config, LogRef, TREE_ENTRY, Verdict};

/// The number of log indexes that a chunk can span, since it has one bit for each.
const CHUNK_SPAN: u64 = u64::BITS as u64;
/// A chunk that has reached this size gets no more entries.
const CHUNK_BYTES: u64 = 1 << 20;
/// The default size at which a new segment starts.
const SEGMENT_BYTES: u64 = 500_000_000;

/// The skipped publishes of an entry that is lost: all of them.
const LOST: [NumberRange; 1] = [NumberRange {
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
    pub(super) entries: u64,
    /// The offset of the chunk's first message.
    pub(super) first_offset: u64,
    /// Total size of the messages' publish payloads, in bytes.
    pub(super) bytes: u64,
    /// The time of the chunk's last entry in milliseconds since 1970; never earlier than that of
    /// the chunk before.
    pub(super) last_ms: u64,
}

impl Chunk {
    /// Whether the entry at `index`, which is newer than the chunk's entries, can be added to the
    /// chunk.
    fn has_room_for(&self, index: u64) -> bool {
        let span = index.checked_sub(self.first_index);
        span.is_some_and(|span| span < CHUNK_SPAN) && self.bytes < CHUNK_BYTES
    }

    fn holds(&self, index: u64) -> bool {
        let bit = index.checked_sub(self.first_index);
        bit.is_some_and(|bit| bit < CHUNK_SPAN && self.entries & (1 << bit) != 0)
    }

    /// The indexes of the chunk's entries, as ascending ranges.
    fn ranges(self) -> impl Iterator<Item = Range<u64>> {
        let mut left = self.entries;
        std::iter::from_fn(move || {
            let first = (left != 0).then(|| left.trailing_zeros())?;
            let len = (left >> first).trailing_ones();
            left &= u64::MAX.checked_shl(first + len).unwrap_or(0);
            let start = self.first_index + u64::from(first);
            Some(start..start + u64::from(len))
        })
    }

    fn indexes(self) -> impl Iterator<Item = u64> {
        self.ranges().flatten()
    }

    /// The index after the chunk's last entry.
    fn end_index(&self) -> u64 {
        self.first_index + (CHUNK_SPAN - u64::from(self.entries.leading_zeros()))
    }
}

/// A publish payload in a log entry that is part of the stream: one message, or a bundle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// Where it is in the entry's payload, in bytes. The length is 0 if it is lost.
    pub start: u32,
    pub len: u32,
    /// How many offsets the entry's earlier spans take, and how many this one does.
    pub before: u64,
    pub messages: u32,
    /// How many of a bundle's first messages were duplicates. They are not among `messages`.
    duplicates: u32,
}

impl Span {
    /// How many offsets the entry's spans take up to and including this one.
    #[inline]
    pub fn after(&self) -> u64 {
        self.before + u64::from(self.messages)
    }

    /// The publish payload without the duplicates, from the payload of the entry in which the span
    /// was found.
    #[inline]
    pub fn payload(&self, entry: &Bytes) -> Bytes {
        let whole = entry.slice(self.start as usize..self.start as usize + self.len as usize);
        if self.duplicates == 0 {
            whole
        } else {
            bundle::without_first(&whole, self.duplicates)
        }
    }
}

/// The number of messages that retention has dropped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Dropped {
    /// Messages dropped because they were too old.
    pub(super) expired: u64,
    /// Messages dropped because the stream exceeded its size limit.
    pub(super) over_limit: u64,
}

/// The accepted messages of the entry that is being applied.
#[derive(Clone, Debug, Default)]
struct CurrentEntry {
    index: u64,
    /// The byte offsets of the accepted messages' publish payloads in the entry, ascending.
    accepted: Vec<u32>,
    /// The number of offsets that they take.
    messages: u64,
    /// The original time of the last accepted message, if it comes from a backup.
    restored_ms: Option<u64>,
    bytes: u64,
}

/// A stream's index: which log entries hold its messages, and at which stream offsets.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Stream {
    /// The retained chunks, ascending by offset.
    pub(super) chunks: VecDeque<Chunk>,
    /// The offset that the next message gets.
    next: u64,
    /// Total size of all messages' publish payloads, in bytes.
    bytes: u64,
    /// The offset of the first message in the current segment.
    segment_start: u64,
    /// The size of the current segment in bytes.
    segment_bytes: u64,
    /// For entries with publishes that are not part of the stream, for example duplicates: the
    /// positions of these publishes in the order of [`publishes`], counted from 0.
    skipped: BTreeMap<u64, Vec<NumberRange>>,
    /// The number of lost messages in each chunk that has any, by its first index.
    missing: BTreeMap<u64, u64>,
    /// The ranges that no replica has of the payloads of these entries.
    holes: BTreeMap<u64, Vec<Range<usize>>>,
    /// How many of a bundle's first messages were duplicates, by its entry's index and its place in
    /// that entry.
    #[serde(skip)]
    duplicates: BTreeMap<(u64, u32), u32>,
    /// How many messages of the last bundle follow its first one; 0 if the last message is in no
    /// bundle.
    #[serde(skip)]
    last_rest: u32,
    #[serde(skip)]
    current: CurrentEntry,
    #[serde(skip)]
    freed: Vec<u64>,
}

impl Stream {
    /// The offset of the oldest message; [`Stream::next`] if the stream is empty.
    #[inline]
    pub fn first(&self) -> u64 {
        self.chunks
            .front()
            .map_or(self.next - self.current.messages, |chunk| {
                chunk.first_offset
            })
    }

    /// The offset that the next message gets.
    #[inline]
    pub fn next(&self) -> u64 {
        self.next
    }

    /// The offset of the last message, or of the first one in its bundle; [`Stream::next`] if the
    /// stream is empty.
    pub fn last(&self) -> u64 {
        self.next
            .saturating_sub(1 + u64::from(self.last_rest))
            .max(self.first())
    }

    /// The number of messages.
    #[inline]
    pub fn len(&self) -> u64 {
        self.next - self.first() - self.missing.values().sum::<u64>()
    }

    /// Whether the stream has no messages.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Total size of all messages' publish payloads, in bytes.
    #[inline]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Approximate memory use in bytes.
    pub(super) fn memory(&self) -> usize {
        let skipped: usize = self
            .skipped
            .values()
            .map(|ranges| ranges.len() * size_of::<NumberRange>())
            .sum();
        size_of::<Self>()
            + self.chunks.capacity() * size_of::<Chunk>()
            + skipped
            + self.duplicates.len() * TREE_ENTRY * 2
    }

    pub(super) fn open_entry(&mut self, index: u64) {
        assert!(
            self.current.accepted.is_empty(),
            "the previous entry's messages are in a chunk"
        );
        self.current.index = index;
    }

    /// Adds a publish payload of the entry that is being applied. It has `messages`, at least one,
    /// after its `duplicates`.
    #[inline]
    pub(super) fn append(&mut self, log_ref: LogRef, messages: u32, duplicates: u32) {
        self.current.accepted.push(log_ref.offset);
        self.current.messages += u64::from(messages);
        self.current.bytes += u64::from(log_ref.len);
        self.current.restored_ms = None;
        self.next += u64::from(messages);
        self.last_rest = messages - 1;
        if duplicates > 0 {
            self.duplicates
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
    ) -> Verdict {
        // The first offset must leave room for all later ones.
        if self.next == 0 && offset < u64::MAX / 4 {
            self.next = offset;
            self.segment_start = offset;
        }
        if offset != self.next {
            return Verdict::Refused;
        }
        self.append(log_ref, messages, 0);
        self.current.restored_ms = Some(time_ms);
        Verdict::Accepted
    }

    /// Adds the applied entry's messages to a chunk, then drops messages that exceed the retention
    /// limits. `payload` is the whole entry.
    pub(super) fn close_entry(&mut self, payload: &[u8], base: &Base) -> Dropped {
        if !self.current.accepted.is_empty() {
            self.add_entry(payload, &base.config, base.now_ms);
        }
        self.apply_retention(base)
    }

    fn add_entry(&mut self, payload: &[u8], config: &Config, now_ms: u64) {
        let index = self.current.index;
        let mut accepted = self.current.accepted.iter().peekable();
        let mut skipped = Vec::new();
        for ((offset, _), at) in publishes(payload).zip(0..) {
            if accepted.next_if_eq(&&offset).is_none() {
                NumberRange::push(&mut skipped, at);
            }
        }
        assert!(
            accepted.next().is_none(),
            "entry {index} does not hold the messages that were accepted from it"
        );
        if !skipped.is_empty() {
            self.skipped.insert(index, skipped);
        }
        let bytes = std::mem::take(&mut self.current.bytes);
        let first_offset = self.next - std::mem::take(&mut self.current.messages);
        self.current.accepted.clear();
        let starts_segment =
            self.segment_bytes >= config.settings.segment_bytes.unwrap_or(SEGMENT_BYTES);
        if starts_segment {
            self.segment_start = first_offset;
            self.segment_bytes = 0;
        }
        self.segment_bytes += bytes;
        self.bytes += bytes;
        let time_ms = self.current.restored_ms.unwrap_or(now_ms);
        let last_ms = self
            .chunks
            .back()
            .map_or(time_ms, |chunk| chunk.last_ms.max(time_ms));
        match self.chunks.back_mut() {
            Some(chunk) if !starts_segment && chunk.has_room_for(index) => {
                chunk.entries |= 1 << (index - chunk.first_index);
                chunk.bytes += bytes;
                chunk.last_ms = last_ms;
            }
            _ => self.chunks.push_back(Chunk {
                first_index: index,
                entries: 1,
                first_offset,
                bytes,
                last_ms,
            }),
        }
    }

    fn apply_retention(&mut self, base: &Base) -> Dropped {
        let mut dropped = Dropped::default();
        while let Some(chunk) = self.chunks.front()
            && chunk.first_offset < self.segment_start
        {
            let is_expired = self
                .next_expiry_ms(base)
                .is_some_and(|due_ms| due_ms <= base.now_ms);
            let is_over_limit = base
                .config
                .settings
                .bytes_max
                .is_some_and(|max| self.bytes - chunk.bytes >= max);
            let len = self.len();
            let count = match (is_expired, is_over_limit) {
                (true, _) => &mut dropped.expired,
                (false, true) => &mut dropped.over_limit,
                (false, false) => break,
            };
            self.drop_first_chunk();
            *count += len - self.len();
        }
        dropped
    }

    fn drop_first_chunk(&mut self) {
        let Some(chunk) = self.chunks.pop_front() else {
            return;
        };
        self.bytes -= chunk.bytes;
        self.missing.remove(&chunk.first_index);
        self.holes.retain(|index, _| *index >= chunk.end_index());
        self.freed.extend(chunk.indexes());
        while let Some(first) = self.skipped.first_entry()
            && *first.key() < chunk.end_index()
        {
            first.remove();
        }
        self.duplicates = self.duplicates.split_off(&(chunk.end_index(), 0));
        if self.chunks.len() * 4 < self.chunks.capacity() {
            self.chunks.shrink_to(self.chunks.len() * 2);
        }
    }

    /// When the next chunk becomes too old, in milliseconds since 1970.
    pub(super) fn next_expiry_ms(&self, base: &Base) -> Option<u64> {
        let chunk = self
            .chunks
            .front()
            .filter(|chunk| chunk.first_offset < self.segment_start)?;
        base.clock_lag
            .age_start_ms(chunk.last_ms)
            .checked_add(base.config.settings.age_max_ms?)
    }

    /// Drops the chunks that end at or before this offset. Returns how many messages they had.
    pub(super) fn truncate(&mut self, before: u64) -> u64 {
        let len = self.len();
        while self
            .chunks
            .front()
            .is_some_and(|chunk| chunk.first_offset + self.chunk_len(0) <= before)
        {
            self.drop_first_chunk();
        }
        len - self.len()
    }

    /// Removes all messages.
    pub(super) fn clear(&mut self) {
        while !self.chunks.is_empty() {
            self.drop_first_chunk();
        }
        self.duplicates.clear();
        self.current = CurrentEntry {
            index: self.current.index,
            ..CurrentEntry::default()
        };
        self.segment_start = self.next;
        self.segment_bytes = 0;
    }

    /// Converts a requested start position to an offset.
    pub(super) fn resolve(&self, from: Option<&StreamFrom>, now_ms: u64) -> StreamFrom {
        let mut not_before_ms = 0;
        let mut not_before = |time_ms: u64| {
            let at = self.chunks.partition_point(|chunk| chunk.last_ms < time_ms);
            match self.chunks.get(at) {
                Some(chunk) => {
                    not_before_ms = time_ms;
                    chunk.first_offset
                }
                // Messages of the current entry are not in a chunk yet; their time is `now_ms`.
                None if time_ms <= now_ms => self.next - self.current.messages,
                None => self.next,
            }
        };
        let offset = match from.and_then(|from| from.at) {
            None | Some(At::Next(_)) => self.next,
            Some(At::First(_)) => self.first(),
            Some(At::Last(_)) => self.last(),
            Some(At::Offset(offset)) => offset.max(self.first()),
            Some(At::TimeMs(time_ms)) => not_before(time_ms),
            Some(At::AgeMs(age_ms)) => not_before(now_ms.saturating_sub(age_ms)),
        };
        StreamFrom {
            at: Some(At::Offset(offset)),
            not_before_ms,
        }
    }

    fn chunk_of_index(&self, index: u64) -> Option<usize> {
        self.chunks
            .partition_point(|chunk| chunk.first_index <= index)
            .checked_sub(1)
    }

    /// Whether the log entry at `index` holds a message of the stream.
    pub(super) fn is_live(&self, index: u64) -> bool {
        self.chunk_of_index(index)
            .is_some_and(|at| self.chunks[at].holds(index))
    }

    /// The indexes of the log entries that hold messages of the stream, as ascending ranges.
    pub(super) fn live(&self) -> impl Iterator<Item = Range<u64>> {
        self.chunks.iter().flat_map(|chunk| chunk.ranges())
    }

    pub(super) fn take_freed(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.freed)
    }

    /// Where to start searching for the message at `offset`: the index of a log entry that is at or
    /// before it, and the offset of that entry's first message. The caller finds the following
    /// entries with [`Stream::entry_after`]. `None` if the message does not exist.
    pub fn entry_before(&self, offset: u64) -> Option<(u64, u64)> {
        if offset < self.first() || offset >= self.next {
            return None;
        }
        let at = self
            .chunks
            .partition_point(|chunk| chunk.first_offset <= offset);
        let chunk = self.chunks.get(at.checked_sub(1)?)?;
        Some((chunk.first_index, chunk.first_offset))
    }

    /// The index of the next log entry with messages after the one at `index`, which may itself
    /// have been dropped.
    pub fn entry_after(&self, index: u64) -> Option<u64> {
        let at = self.chunk_of_index(index).unwrap_or(0);
        let mut indexes = self.chunks.range(at..).flat_map(|chunk| chunk.indexes());
        indexes.find(|next| *next > index)
    }

    /// Records that no replica has the live entry at `index`.
    pub(super) fn mark_lost(&mut self, index: u64) {
        self.skipped.insert(index, LOST.into());
    }

    /// Records that no replica has these ranges of the payload of the entry at `index`.
    pub fn mark_holes(&mut self, index: u64, holes: &[Range<usize>]) {
        if !self.knows_holes(index, holes) {
            self.holes
                .entry(index)
                .or_default()
                .extend_from_slice(holes);
        }
    }

    pub(super) fn knows_holes(&self, index: u64, holes: &[Range<usize>]) -> bool {
        self.holes
            .get(&index)
            .is_some_and(|known| holes.iter().all(|hole| known.contains(hole)))
    }

    /// The number of offsets in the chunk at this position.
    fn chunk_len(&self, at: usize) -> u64 {
        let end = self.next - self.current.messages;
        self.chunks
            .get(at + 1)
            .map_or(end, |next| next.first_offset)
            - self.chunks[at].first_offset
    }

    /// Finds out how many messages the chunks with holes or with `lost` entries lack, by counting
    /// those that are left. `lost` is ascending, and `read` returns an entry's payload.
    pub fn count_missing(
        &self,
        lost: &[u64],
        mut read: impl FnMut(u64) -> Option<Bytes>,
    ) -> Vec<MessagesLost> {
        let damaged = lost.iter().chain(self.holes.keys());
        let chunks: BTreeSet<usize> = damaged
            .filter_map(|index| self.chunk_of_index(*index))
            .collect();
        let count = |at: usize| {
            let chunk = self.chunks[at];
            let mut messages = self.chunk_len(at);
            for index in chunk
                .indexes()
                .filter(|index| lost.binary_search(index).is_err() && !self.is_lost(*index))
            {
                let intact = self
                    .message_spans(index, &read(index)?)
                    .into_iter()
                    .filter(|span| span.len > 0);
                messages -= intact.map(|span| u64::from(span.messages)).sum::<u64>();
            }
            Some(MessagesLost {
                index: chunk.first_index,
                messages,
            })
        };
        chunks.into_iter().filter_map(count).collect()
    }

    /// Records that the chunk with the entry at `index` lacks this many messages. Returns how many
    /// of them are new.
    pub(super) fn set_missing(&mut self, index: u64, messages: u64) -> u64 {
        let at = self
            .chunk_of_index(index)
            .filter(|at| (1..=self.chunk_len(*at)).contains(&messages));
        let Some(at) = at else { return 0 };
        let known = self.missing.entry(self.chunks[at].first_index).or_default();
        let added = messages.saturating_sub(*known);
        *known += added;
        added
    }

    /// Whether no replica has the entry at `index`.
    pub fn is_lost(&self, index: u64) -> bool {
        self.skipped
            .get(&index)
            .is_some_and(|skipped| *skipped == LOST)
    }

    /// The entries after the one at `index` in its chunk, and the offset that follows their last
    /// message. A reader counts back from there to find the offsets behind a lost entry.
    pub fn rest_of_chunk(&self, index: u64) -> (Vec<u64>, u64) {
        let mut chunks = self.chunks.range(self.chunk_of_index(index).unwrap_or(0)..);
        let rest = chunks
            .next()
            .into_iter()
            .flat_map(|chunk| chunk.indexes())
            .filter(|later| *later > index);
        (
            rest.collect(),
            chunks.next().map_or(self.next, |next| next.first_offset),
        )
    }

    /// Finds the stream's messages in the payload of the log entry at `index`, in the order of
    /// their offsets. Lost ones keep their offsets.
    pub fn message_spans(&self, index: u64, payload: &[u8]) -> Vec<Span> {
        let skipped = self.skipped.get(&index).map_or(&[][..], Vec::as_slice);
        let is_accepted = |at: u64| {
            let before = skipped.partition_point(|range| range.first <= at);
            skipped[..before]
                .last()
                .is_none_or(|range| at - range.first >= u64::from(range.len))
        };
        let holes = self.holes.get(&index).map_or(&[][..], Vec::as_slice);
        let mut next = 0;
        let accepted = counted_publishes(payload)
            .zip(0..)
            .filter(|(_, at)| is_accepted(*at));
        let span = |((start, len, messages), _): ((u32, u32, u32), u64)| {
            let duplicates = self
                .duplicates
                .get(&(index, start))
                .map_or(0, |duplicates| messages.min(*duplicates));
            let len = if is_in_hole(holes, start as usize..start as usize + len as usize) {
                0
            } else {
                len
            };
            let span = Span {
                start,
                len,
                before: next,
                messages: messages - duplicates,
                duplicates,
            };
            next = span.after();
            span
        };
        accepted.map(span).collect()
    }

    /// Writes what it knows of bundles, which the first format version lacks.
    pub(super) fn write_bundles(&self, out: &mut Writer) {
        out.put((&self.duplicates, self.last_rest));
    }

    pub(super) fn read_bundles(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        (self.duplicates, self.last_rest) = input.take()?;
        Ok(())
    }

    /// Whether the parts of a stream from a snapshot agree. Chunk times are not checked: the clock
    /// may have been set back.
    pub(super) fn is_valid(&self) -> bool {
        let chunks = || self.chunks.iter();
        let ascends = |one: &&Chunk, next: &&Chunk| {
            one.end_index() <= next.first_index && one.first_offset < next.first_offset
        };
        let can_be_missing = |(index, messages): (&u64, &u64)| {
            let at = self
                .chunks
                .binary_search_by_key(index, |chunk| chunk.first_index);
            at.is_ok_and(|at| (1..=self.chunk_len(at)).contains(messages))
        };
        self.next.max(self.bytes).max(self.segment_bytes) <= NUMBER_MAX
            && self.segment_start <= self.next
            && chunks()
                .all(|chunk| chunk.entries & 1 == 1 && (1..NUMBER_MAX).contains(&chunk.first_index))
            && chunks().is_sorted_by(ascends)
            && chunks().all(|chunk| chunk.first_offset < self.next)
            && chunks().try_fold(0_u64, |sum, chunk| sum.checked_add(chunk.bytes))
                == Some(self.bytes)
            && self
                .skipped
                .iter()
                .all(|(index, ranges)| self.is_live(*index) && are_ascending(ranges))
            && self
                .duplicates
                .keys()
                .all(|(index, _)| self.is_live(*index))
            && self.missing.iter().all(can_be_missing)
    }
}
