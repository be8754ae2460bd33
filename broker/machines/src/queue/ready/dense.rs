//! A queue of consecutively numbered messages, stored in chunks: growing it copies no messages, and
//! memory is freed as it drains. A clone shares the chunks until they change.
//!
//! The chunks between the two ends are *packed*: run-length encoded (`runs.rs`). The others are
//! *plain* arrays. A chunk begins at a multiple of [`POSITIONS_PER_CHUNK`] on every replica, so a
//! snapshot copies the packed chunks as they are.
//!
//! A message that is removed from the middle leaves a tombstone, so that the positions of the
//! others stay the same. Tombstones at the head are removed.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::mem::size_of;
use std::sync::Arc;

use warren_proto::MessageNumber;

use super::runs::{self, Run, TOMBSTONE};
use crate::base::LogRef;

/// The number of messages and tombstones in a full chunk.
const POSITIONS_PER_CHUNK: usize = 512;
/// The number of chunks at the head of the queue that are not compressed. They cover the most
/// messages that a leader may deliver before the commit (`LEASED_MESSAGES_MAX`), because these are
/// looked up one by one.
const UNPACKED_HEAD_CHUNKS: usize = 18;
/// How many tombstones the queue may hold in addition to one for each message.
const EXTRA_TOMBSTONES_MAX: usize = 1_024;

/// Up to [`POSITIONS_PER_CHUNK`] consecutive *positions*. A position is a message's log reference,
/// or a [`TOMBSTONE`].
#[derive(Clone, Debug)]
enum Chunk {
    Unpacked(Arc<Vec<LogRef>>),
    /// The positions as [`runs::pack`] encodes them.
    Packed(Arc<[u8]>),
}

/// The contents of a chunk that [`DenseQueue::restore_chunk`] has added.
pub(super) struct RestoredChunk {
    /// The number of messages and tombstones.
    pub(super) position_count: usize,
    /// Total size of the messages' publish payloads, in bytes.
    pub(super) payload_bytes: u64,
}

impl Chunk {
    /// All log references and tombstones of the chunk. For a compressed chunk, this decodes a copy.
    fn log_refs(&self) -> Cow<'_, [LogRef]> {
        match self {
            Self::Unpacked(positions) => Cow::Borrowed(positions),
            Self::Packed(bytes) => runs::unpack(bytes).flat_map(Run::log_refs).collect(),
        }
    }

    /// The log reference or tombstone at the index `slot` in the chunk, without decoding the whole
    /// chunk.
    fn get(&self, slot: usize) -> Option<LogRef> {
        let bytes = match self {
            Self::Unpacked(positions) => return Some(positions[slot]),
            Self::Packed(bytes) => bytes,
        };
        let mut slot_in_run = slot;
        for run in runs::unpack(bytes) {
            if slot_in_run < run.count as usize {
                return run.log_refs().nth(slot_in_run);
            }
            slot_in_run -= run.count as usize;
        }
        None
    }

    /// Approximate memory use in bytes.
    fn memory_bytes(&self) -> usize {
        match self {
            Self::Unpacked(positions) => positions.capacity() * size_of::<LogRef>(),
            // The two words are the reference counts.
            Self::Packed(bytes) => size_of::<Self>() + 2 * size_of::<usize>() + bytes.len(),
        }
    }

    /// Compresses the chunk by run-length encoding, unless it is compressed already.
    fn pack(&mut self) {
        if let Self::Unpacked(positions) = self {
            *self = Self::Packed(runs::pack(positions).into());
        }
    }

    /// Decompresses the chunk into an array, unless it is one already.
    fn unpack(&mut self) {
        if let Self::Packed(_) = self {
            *self = Self::Unpacked(Arc::new(self.log_refs().into_owned()));
        }
    }

    /// The chunk's log references, to be changed. Decompresses the chunk, and copies it if a clone
    /// shares it.
    #[inline]
    fn unpacked_log_refs_mut(&mut self) -> &mut Vec<LogRef> {
        self.unpack();
        let Self::Unpacked(positions) = self else {
            unreachable!("it was just unpacked")
        };
        Arc::make_mut(positions)
    }
}

/// A queue of consecutively numbered messages, stored in chunks.
#[derive(Clone, Debug)]
pub(in crate::queue) struct DenseQueue {
    /// The chunks, oldest first. All but the first and the last are full. A chunk can only be empty
    /// if it is the only one. The first is never compressed.
    chunks: VecDeque<Chunk>,
    /// How many positions at the start of the first chunk were removed already.
    head_offset: usize,
    /// The number of messages.
    len: usize,
    /// The number of messages and tombstones.
    position_count: usize,
}

impl DenseQueue {
    pub(super) const fn new() -> Self {
        Self {
            chunks: VecDeque::new(),
            head_offset: 0,
            len: 0,
            position_count: 0,
        }
    }

    /// The number of messages.
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// The number of messages and tombstones.
    pub(super) const fn position_count(&self) -> usize {
        self.position_count
    }

    /// Whether there are so many tombstones that the first messages should move to sparse storage,
    /// which needs none.
    pub(super) const fn is_mostly_tombstones(&self) -> bool {
        self.position_count > 2 * self.len + EXTRA_TOMBSTONES_MAX
    }

    /// Adds the message with this `number`, which follows that of the last position.
    #[inline]
    pub(super) fn push(&mut self, number: MessageNumber, log_ref: LogRef) {
        // An empty queue reuses its chunk, whatever the number is.
        let begins_chunk =
            self.position_count > 0 && number.get().is_multiple_of(POSITIONS_PER_CHUNK as u64);
        match self.chunks.back_mut() {
            Some(last) if !begins_chunk => last.unpacked_log_refs_mut().push(log_ref),
            _ => self.push_chunk(log_ref),
        }
        self.len += 1;
        self.position_count += 1;
    }

    /// Adds a chunk with one message, and compresses the chunk before it unless that is near the
    /// head.
    fn push_chunk(&mut self, first: LogRef) {
        if self.chunks.len() > UNPACKED_HEAD_CHUNKS
            && let Some(last) = self.chunks.back_mut()
        {
            last.pack();
        }

        // The first chunk grows as needed, so that a short queue does not allocate a full chunk.
        let mut positions = Vec::with_capacity(if self.position_count < POSITIONS_PER_CHUNK {
            1
        } else {
            POSITIONS_PER_CHUNK
        });
        positions.push(first);
        self.chunks.push_back(Chunk::Unpacked(Arc::new(positions)));
    }

    /// The log references and tombstones of the first chunk, including those before `head_offset`,
    /// which have left the queue already.
    #[inline]
    fn first_chunk(&self) -> &[LogRef] {
        match self.chunks.front() {
            Some(Chunk::Unpacked(positions)) => positions,
            Some(Chunk::Packed(_)) => unreachable!("the first chunk is not packed"),
            None => &[],
        }
    }

    /// Removes and returns the first message.
    #[inline]
    pub(super) fn pop(&mut self) -> Option<LogRef> {
        let log_ref = *self.first_chunk().get(self.head_offset)?;
        assert!(log_ref != TOMBSTONE, "the head is never a tombstone");
        self.len -= 1;
        self.drop_first_position();
        self.drop_leading_tombstones();
        Some(log_ref)
    }

    /// Removes the first position, whether it is a message or a tombstone.
    #[inline]
    fn drop_first_position(&mut self) {
        self.head_offset += 1;
        self.position_count -= 1;
        if self.head_offset != self.first_chunk().len() {
            return;
        }

        self.head_offset = 0;
        if self.chunks.len() == 1 {
            // Keep the only chunk's memory for the next messages.
            self.chunks[0].unpacked_log_refs_mut().clear();
        } else {
            self.chunks.pop_front();
            if let Some(chunk) = self.chunks.get_mut(UNPACKED_HEAD_CHUNKS - 1) {
                chunk.unpack();
            }
        }
    }

    /// Removes tombstones at the head.
    #[inline]
    fn drop_leading_tombstones(&mut self) {
        while self.first_chunk().get(self.head_offset) == Some(&TOMBSTONE) {
            self.drop_first_position();
        }
    }

    /// Removes and returns the message at a position, and leaves a tombstone. Positions count from
    /// the first message.
    pub(super) fn remove(&mut self, position: usize) -> Option<LogRef> {
        let (chunk, slot) = self.chunk_and_slot(position)?;
        let log_ref = std::mem::replace(
            &mut self.chunks[chunk].unpacked_log_refs_mut()[slot],
            TOMBSTONE,
        );
        if log_ref == TOMBSTONE {
            return None;
        }
        self.len -= 1;
        self.drop_leading_tombstones();
        Some(log_ref)
    }

    /// Undoes [`DenseQueue::remove`].
    pub(super) fn replace_tombstone(&mut self, position: usize, log_ref: LogRef) {
        let (chunk, slot) = self
            .chunk_and_slot(position)
            .expect("the message had this position");
        let stored = &mut self.chunks[chunk].unpacked_log_refs_mut()[slot];
        assert!(*stored == TOMBSTONE, "a position has one message");
        *stored = log_ref;
        self.len += 1;
    }

    /// Finds a position: returns the index of its chunk and its slot in that chunk. `None` if the
    /// position is beyond the end.
    #[inline]
    fn chunk_and_slot(&self, position: usize) -> Option<(usize, usize)> {
        if position >= self.position_count {
            return None;
        }
        // The first chunk may be shorter than the others.
        let slot = self.head_offset + position;
        let first_len = self.first_chunk().len();
        if slot < first_len {
            return Some((0, slot));
        }
        let after_first = slot - first_len;
        Some((
            1 + after_first / POSITIONS_PER_CHUNK,
            after_first % POSITIONS_PER_CHUNK,
        ))
    }

    /// The message at a position; `None` for a tombstone or beyond the end.
    pub(super) fn get(&self, position: usize) -> Option<LogRef> {
        let (chunk, slot) = self.chunk_and_slot(position)?;
        let log_ref = self.chunks[chunk].get(slot)?;
        (log_ref != TOMBSTONE).then_some(log_ref)
    }

    /// The messages, newest first.
    pub(super) fn newest_first(&self) -> impl Iterator<Item = LogRef> {
        let chunks = self.chunks.iter().rev();
        let positions = chunks.flat_map(|chunk| chunk.log_refs().into_owned().into_iter().rev());
        positions
            .take(self.position_count)
            .filter(|log_ref| *log_ref != TOMBSTONE)
    }

    /// Approximate memory use in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.chunks.iter().map(Chunk::memory_bytes).sum()
    }

    /// The messages from this position on, with `None` for each tombstone.
    pub(super) fn log_refs_from(&self, position: usize) -> impl Iterator<Item = Option<LogRef>> {
        let (chunk, slot) = self
            .chunk_and_slot(position)
            .unwrap_or((self.chunks.len(), 0));
        let chunks = self.chunks.range(chunk..);
        let positions = chunks.flat_map(|chunk| chunk.log_refs().into_owned());
        positions
            .skip(slot)
            .map(|log_ref| (log_ref != TOMBSTONE).then_some(log_ref))
    }

    /// Each chunk in its run-length encoded form, without the messages that were removed from the
    /// head.
    pub(super) fn packed_chunks(&self) -> impl Iterator<Item = Cow<'_, [u8]>> {
        // An empty queue may still have one empty chunk.
        let count = if self.position_count == 0 {
            0
        } else {
            self.chunks.len()
        };
        (0..count).map(|at| match &self.chunks[at] {
            Chunk::Unpacked(positions) => {
                let start = if at == 0 { self.head_offset } else { 0 };
                Cow::Owned(runs::pack(&positions[start..]))
            }
            Chunk::Packed(bytes) => Cow::Borrowed(&**bytes),
        })
    }

    /// The log entries that hold the messages, as `(log index, number of messages)`. An index may
    /// repeat.
    pub(super) fn message_counts_by_entry(&self) -> impl Iterator<Item = (u64, u32)> {
        self.packed_chunks().flat_map(|bytes| {
            runs::unpack(&bytes)
                .flat_map(Run::message_counts_by_entry)
                .collect::<Vec<_>>()
        })
    }

    /// Appends a chunk from [`DenseQueue::packed_chunks`], whose first position has this `number`.
    /// `last_index` is the log index of the last message so far, and is updated. Returns `None` if
    /// the chunk is invalid or cannot follow the chunks before it; the queue must then be dropped.
    pub(super) fn restore_chunk(
        &mut self,
        number: MessageNumber,
        packed: &[u8],
        last_index: &mut u64,
    ) -> Option<RestoredChunk> {
        // Only the first chunk may begin between two multiples of `POSITIONS_PER_CHUNK`.
        let room = POSITIONS_PER_CHUNK - (number.get() % POSITIONS_PER_CHUNK as u64) as usize;
        if self.position_count > 0 && room != POSITIONS_PER_CHUNK {
            return None;
        }

        let mut position_count = 0;
        let mut len = 0;
        let mut payload_bytes = 0;
        for run in runs::unpack(packed) {
            position_count += run.count as usize;
            if position_count > room {
                return None;
            }
            len += run.message_count() as usize;
            payload_bytes += run.payload_bytes();
            for (index, _) in run.message_counts_by_entry() {
                if index < *last_index {
                    return None;
                }
                *last_index = index;
            }
        }
        if position_count == 0 {
            return None;
        }

        let mut chunk = Chunk::Packed(packed.into());
        if self.chunks.len() < UNPACKED_HEAD_CHUNKS {
            chunk.unpack();
        }
        self.chunks.push_back(chunk);
        self.len += len;
        self.position_count += position_count;
        if self.first_chunk()[0] == TOMBSTONE {
            return None;
        }
        Some(RestoredChunk {
            position_count,
            payload_bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn restored(queue: &DenseQueue, mut number: u64) -> DenseQueue {
        let mut copy = DenseQueue::new();
        let mut last_index = 0;
        for chunk in queue.packed_chunks() {
            number += copy
                .restore_chunk(MessageNumber(number), &chunk, &mut last_index)
                .expect("a valid chunk")
                .position_count as u64;
        }
        copy
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn a_deep_queue_behaves_as_a_list(steps in prop::collection::vec((0..5_u8, 1..12_000_usize, 1..300_u64), 1..12)) {
            let mut queue = DenseQueue::new();
            let mut list = VecDeque::new();
            let mut number = 1_u64;
            for (kind, count, stride) in steps {
                match kind {
                    0 | 1 => for _ in 0..count {
                        let log_ref = LogRef { index: number / 300 + 1, offset: 99 * (number % 300) as u32, len: (number / stride % 90) as u32 };
                        queue.push(MessageNumber(number), log_ref);
                        list.push_back(Some(log_ref));
                        number += 1;
                    },
                    2 => for _ in 0..count {
                        prop_assert_eq!(queue.pop(), list.pop_front().flatten());
                        while list.pop_front_if(|first| first.is_none()).is_some() {}
                    },
                    3 => for at in (count..list.len()).step_by(7 * stride as usize) {
                        prop_assert_eq!(queue.get(at), list[at]);
                        prop_assert_eq!(queue.remove(at), list[at].take());
                    },
                    _ => queue = restored(&queue, number - list.len() as u64),
                }
                prop_assert!(queue.log_refs_from(count).eq(list.iter().skip(count).copied()));
                prop_assert!(queue.newest_first().eq(list.iter().rev().flatten().copied()));
                prop_assert!(queue.packed_chunks().eq(restored(&queue, number - list.len() as u64).packed_chunks()));
                prop_assert_eq!(queue.message_counts_by_entry().map(|(_, count)| count as usize).sum::<usize>(), queue.len());
            }
        }
    }

    #[test]
    fn a_backlog_of_one_size_takes_a_fraction_of_a_byte_for_each_message() {
        let mut queue = DenseQueue::new();
        for number in 1..=2_000_000 {
            queue.push(
                MessageNumber(number),
                LogRef {
                    index: number / 256 + 1,
                    offset: 40 + 70 * (number % 256) as u32,
                    len: 64,
                },
            );
        }
        assert!(
            queue.memory_bytes() < queue.len() / 4,
            "{} bytes",
            queue.memory_bytes()
        );
    }
}
