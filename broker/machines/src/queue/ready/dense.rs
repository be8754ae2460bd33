//! A queue of consecutively numbered messages, stored in chunks: growing it copies no messages, and
//! memory is freed as it drains. A clone shares the chunks until they change.
//!
//! The chunks between the two ends are *packed*: run-length encoded (`runs.rs`). The others are
//! *plain* arrays. A chunk begins at a multiple of [`CHUNK_LEN`] on every replica, so a snapshot
//! copies the packed chunks as they are.
//!
//! A message that is removed from the middle leaves a tombstone, so that the positions of the
//! others stay the same. Tombstones at the head are removed.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::mem::size_of;
use std::sync::Arc;

use super::runs::{self, Run, TOMBSTONE};
use crate::base::LogRef;

/// The length of a full chunk.
const CHUNK_LEN: usize = 512;
/// The number of chunks at the head of the queue that are not compressed. They cover the most
/// messages that a leader may deliver before the commit (`LEASE_MAX`), because these are looked up
/// one by one.
const PLAIN_CHUNKS: usize = 18;
/// The queue may hold one tombstone for each message, and this many more.
const TOMBSTONES_MAX: usize = 1_024;

/// Up to [`CHUNK_LEN`] consecutive *positions*. A position is a message's log reference, or a
/// [`TOMBSTONE`].
#[derive(Clone, Debug)]
enum Chunk {
    Plain(Arc<Vec<LogRef>>),
    /// The positions as [`runs::pack`] encodes them.
    Packed(Arc<[u8]>),
}

/// The contents of a chunk that [`DenseQueue::restore`] has added.
pub(super) struct RestoredChunk {
    /// The number of messages and tombstones.
    pub(super) span: usize,
    /// Total size of the messages' publish payloads, in bytes.
    pub(super) bytes: u64,
}

impl Chunk {
    /// All log references and tombstones of the chunk. For a compressed chunk, this decodes a copy.
    fn positions(&self) -> Cow<'_, [LogRef]> {
        match self {
            Self::Plain(positions) => Cow::Borrowed(positions),
            Self::Packed(bytes) => runs::unpack(bytes).flat_map(Run::positions).collect(),
        }
    }

    /// The log reference or tombstone at the index `slot` in the chunk, without decoding the whole
    /// chunk.
    fn get(&self, slot: usize) -> Option<LogRef> {
        let bytes = match self {
            Self::Plain(positions) => return Some(positions[slot]),
            Self::Packed(bytes) => bytes,
        };
        let mut slot_in_run = slot;
        for run in runs::unpack(bytes) {
            if slot_in_run < run.count as usize {
                return run.positions().nth(slot_in_run);
            }
            slot_in_run -= run.count as usize;
        }
        None
    }

    /// Approximate memory use in bytes.
    fn memory(&self) -> usize {
        match self {
            Self::Plain(positions) => positions.capacity() * size_of::<LogRef>(),
            // The two words are the reference counts.
            Self::Packed(bytes) => size_of::<Self>() + 2 * size_of::<usize>() + bytes.len(),
        }
    }

    /// Compresses the chunk by run-length encoding, unless it is compressed already.
    fn pack(&mut self) {
        if let Self::Plain(positions) = self {
            *self = Self::Packed(runs::pack(positions).into());
        }
    }

    /// Decompresses the chunk into an array, unless it is one already.
    fn unpack(&mut self) {
        if let Self::Packed(_) = self {
            *self = Self::Plain(Arc::new(self.positions().into_owned()));
        }
    }

    /// The chunk's log references, to be changed. Decompresses the chunk, and copies it if a clone
    /// shares it.
    #[inline]
    fn positions_mut(&mut self) -> &mut Vec<LogRef> {
        self.unpack();
        let Self::Plain(positions) = self else {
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
    head: usize,
    /// The number of messages.
    len: usize,
    /// The number of messages and tombstones.
    span: usize,
}

impl DenseQueue {
    pub(super) const fn new() -> Self {
        Self {
            chunks: VecDeque::new(),
            head: 0,
            len: 0,
            span: 0,
        }
    }

    /// The number of messages.
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// The number of messages and tombstones.
    pub(super) const fn span(&self) -> usize {
        self.span
    }

    /// Whether there are so many tombstones that the first messages should move to sparse storage,
    /// which needs none.
    pub(super) const fn is_mostly_tombstones(&self) -> bool {
        self.span > 2 * self.len + TOMBSTONES_MAX
    }

    /// Adds the message with the number `seq`, which follows that of the last position.
    #[inline]
    pub(super) fn push(&mut self, seq: u64, log_ref: LogRef) {
        // An empty queue reuses its chunk, whatever the number is.
        let begins_chunk = self.span > 0 && seq.is_multiple_of(CHUNK_LEN as u64);
        match self.chunks.back_mut() {
            Some(last) if !begins_chunk => last.positions_mut().push(log_ref),
            _ => self.push_chunk(log_ref),
        }
        self.len += 1;
        self.span += 1;
    }

    /// Adds a chunk with one message, and compresses the chunk before it unless that is near the
    /// head.
    fn push_chunk(&mut self, first: LogRef) {
        if self.chunks.len() > PLAIN_CHUNKS
            && let Some(last) = self.chunks.back_mut()
        {
            last.pack();
        }

        // The first chunk grows as needed, so that a short queue does not allocate a full chunk.
        let mut positions = Vec::with_capacity(if self.span < CHUNK_LEN { 1 } else { CHUNK_LEN });
        positions.push(first);
        self.chunks.push_back(Chunk::Plain(Arc::new(positions)));
    }

    /// The log references and tombstones of the first chunk, including those before `head`, which
    /// have left the queue already.
    #[inline]
    fn first_chunk(&self) -> &[LogRef] {
        match self.chunks.front() {
            Some(Chunk::Plain(positions)) => positions,
            Some(Chunk::Packed(_)) => unreachable!("the first chunk is not packed"),
            None => &[],
        }
    }

    /// Removes and returns the first message.
    #[inline]
    pub(super) fn pop(&mut self) -> Option<LogRef> {
        let log_ref = *self.first_chunk().get(self.head)?;
        assert!(log_ref != TOMBSTONE, "the head is never a tombstone");
        self.len -= 1;
        self.drop_first();
        self.drop_leading_tombstones();
        Some(log_ref)
    }

    /// Removes the first position, whether it is a message or a tombstone.
    #[inline]
    fn drop_first(&mut self) {
        self.head += 1;
        self.span -= 1;
        if self.head != self.first_chunk().len() {
            return;
        }

        self.head = 0;
        if self.chunks.len() == 1 {
            // Keep the only chunk's memory for the next messages.
            self.chunks[0].positions_mut().clear();
        } else {
            self.chunks.pop_front();
            if let Some(chunk) = self.chunks.get_mut(PLAIN_CHUNKS - 1) {
                chunk.unpack();
            }
        }
    }

    /// Removes tombstones at the head.
    #[inline]
    fn drop_leading_tombstones(&mut self) {
        while self.first_chunk().get(self.head) == Some(&TOMBSTONE) {
            self.drop_first();
        }
    }

    /// Removes and returns the message at a position, and leaves a tombstone. Positions count from
    /// the first message.
    pub(super) fn remove(&mut self, position: usize) -> Option<LogRef> {
        let (chunk, slot) = self.locate(position)?;
        let log_ref = std::mem::replace(&mut self.chunks[chunk].positions_mut()[slot], TOMBSTONE);
        if log_ref == TOMBSTONE {
            return None;
        }
        self.len -= 1;
        self.drop_leading_tombstones();
        Some(log_ref)
    }

    /// Finds a position: returns the index of its chunk and its slot in that chunk. `None` if the
    /// position is beyond the end.
    #[inline]
    fn locate(&self, position: usize) -> Option<(usize, usize)> {
        if position >= self.span {
            return None;
        }
        // The first chunk may be shorter than the others.
        let slot = self.head + position;
        let first_len = self.first_chunk().len();
        if slot < first_len {
            return Some((0, slot));
        }
        let after_first = slot - first_len;
        Some((1 + after_first / CHUNK_LEN, after_first % CHUNK_LEN))
    }

    /// The message at a position; `None` for a tombstone or beyond the end.
    pub(super) fn get(&self, position: usize) -> Option<LogRef> {
        let (chunk, slot) = self.locate(position)?;
        let log_ref = self.chunks[chunk].get(slot)?;
        (log_ref != TOMBSTONE).then_some(log_ref)
    }

    /// The messages, newest first.
    pub(super) fn newest_first(&self) -> impl Iterator<Item = LogRef> {
        let chunks = self.chunks.iter().rev();
        let positions = chunks.flat_map(|chunk| chunk.positions().into_owned().into_iter().rev());
        positions
            .take(self.span)
            .filter(|log_ref| *log_ref != TOMBSTONE)
    }

    /// Approximate memory use in bytes.
    pub(super) fn memory(&self) -> usize {
        self.chunks.iter().map(Chunk::memory).sum()
    }

    /// The messages from this position on, with `None` for each tombstone.
    pub(super) fn positions_from(&self, position: usize) -> impl Iterator<Item = Option<LogRef>> {
        let (chunk, slot) = self.locate(position).unwrap_or((self.chunks.len(), 0));
        let chunks = self.chunks.range(chunk..);
        let positions = chunks.flat_map(|chunk| chunk.positions().into_owned());
        positions
            .skip(slot)
            .map(|log_ref| (log_ref != TOMBSTONE).then_some(log_ref))
    }

    /// Each chunk in its run-length encoded form, without the messages that were removed from the
    /// head.
    pub(super) fn packed(&self) -> impl Iterator<Item = Cow<'_, [u8]>> {
        // An empty queue may still have one empty chunk.
        let count = if self.span == 0 { 0 } else { self.chunks.len() };
        (0..count).map(|at| match &self.chunks[at] {
            Chunk::Plain(positions) => {
                let start = if at == 0 { self.head } else { 0 };
                Cow::Owned(runs::pack(&positions[start..]))
            }
            Chunk::Packed(bytes) => Cow::Borrowed(&**bytes),
        })
    }

    /// The log entries that hold the messages, as `(log index, number of messages)`. An index may
    /// repeat.
    pub(super) fn entries(&self) -> impl Iterator<Item = (u64, u32)> {
        self.packed().flat_map(|bytes| {
            runs::unpack(&bytes)
                .flat_map(Run::entries)
                .collect::<Vec<_>>()
        })
    }

    /// Appends a chunk from [`DenseQueue::packed`], whose first position has the number `seq`.
    /// `last_index` is the log index of the last message so far, and is updated. Returns `None` if
    /// the chunk is invalid or cannot follow the chunks before it; the queue must then be dropped.
    pub(super) fn restore(
        &mut self,
        seq: u64,
        packed: &[u8],
        last_index: &mut u64,
    ) -> Option<RestoredChunk> {
        // Only the first chunk may begin between two multiples of `CHUNK_LEN`.
        let room = CHUNK_LEN - (seq % CHUNK_LEN as u64) as usize;
        if self.span > 0 && room != CHUNK_LEN {
            return None;
        }

        let mut span = 0;
        let mut len = 0;
        let mut bytes = 0;
        for run in runs::unpack(packed) {
            span += run.count as usize;
            if span > room {
                return None;
            }
            len += run.message_count() as usize;
            bytes += run.bytes();
            for (index, _) in run.entries() {
                if index < *last_index {
                    return None;
                }
                *last_index = index;
            }
        }
        if span == 0 {
            return None;
        }

        let mut chunk = Chunk::Packed(packed.into());
        if self.chunks.len() < PLAIN_CHUNKS {
            chunk.unpack();
        }
        self.chunks.push_back(chunk);
        self.len += len;
        self.span += span;
        if self.first_chunk()[0] == TOMBSTONE {
            return None;
        }
        Some(RestoredChunk { span, bytes })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn restored(queue: &DenseQueue, mut seq: u64) -> DenseQueue {
        let mut copy = DenseQueue::new();
        let mut last_index = 0;
        for chunk in queue.packed() {
            seq += copy
                .restore(seq, &chunk, &mut last_index)
                .expect("a valid chunk")
                .span as u64;
        }
        copy
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn a_deep_queue_behaves_as_a_list(steps in prop::collection::vec((0..5_u8, 1..12_000_usize, 1..300_u64), 1..12)) {
            let mut queue = DenseQueue::new();
            let mut list = VecDeque::new();
            let mut seq = 1_u64;
            for (kind, count, stride) in steps {
                match kind {
                    0 | 1 => for _ in 0..count {
                        let log_ref = LogRef { index: seq / 300 + 1, offset: 99 * (seq % 300) as u32, len: (seq / stride % 90) as u32 };
                        queue.push(seq, log_ref);
                        list.push_back(Some(log_ref));
                        seq += 1;
                    },
                    2 => for _ in 0..count {
                        prop_assert_eq!(queue.pop(), list.pop_front().flatten());
                        while list.pop_front_if(|first| first.is_none()).is_some() {}
                    },
                    3 => for at in (count..list.len()).step_by(7 * stride as usize) {
                        prop_assert_eq!(queue.get(at), list[at]);
                        prop_assert_eq!(queue.remove(at), list[at].take());
                    },
                    _ => queue = restored(&queue, seq - list.len() as u64),
                }
                prop_assert!(queue.positions_from(count).eq(list.iter().skip(count).copied()));
                prop_assert!(queue.newest_first().eq(list.iter().rev().flatten().copied()));
                prop_assert!(queue.packed().eq(restored(&queue, seq - list.len() as u64).packed()));
                prop_assert_eq!(queue.entries().map(|(_, count)| count as usize).sum::<usize>(), queue.len());
            }
        }
    }

    #[test]
    fn a_backlog_of_one_size_takes_a_fraction_of_a_byte_for_each_message() {
        let mut queue = DenseQueue::new();
        for seq in 1..=2_000_000 {
            queue.push(
                seq,
                LogRef {
                    index: seq / 256 + 1,
                    offset: 40 + 70 * (seq % 256) as u32,
                    len: 64,
                },
            );
        }
        assert!(queue.memory() < queue.len() / 4, "{} bytes", queue.memory());
    }
}
