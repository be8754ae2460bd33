//! A queue of consecutively numbered messages, stored in chunks: growing it copies no messages, and
//! memory is freed as it drains. A clone shares the chunks until they change.
//!
//! The chunks between the two ends are packed into runs (`runs.rs`). A chunk begins at a multiple
//! of [`CHUNK_LEN`] on every replica, so a snapshot copies those as they are.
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
/// So many chunks at the head are not packed. They cover the largest lease, whose messages are
/// looked up one by one.
const PLAIN_CHUNKS: usize = 18;
/// The queue may hold one tombstone for each message, and this many more.
const TOMBSTONES_MAX: usize = 1_024;

#[derive(Clone, Debug)]
enum Chunk {
    Plain(Arc<Vec<LogRef>>),
    Packed(Arc<[u8]>),
}

impl Chunk {
    fn positions(&self) -> Cow<'_, [LogRef]> {
        match self {
            Self::Plain(positions) => Cow::Borrowed(positions),
            Self::Packed(bytes) => runs::unpack(bytes).flat_map(Run::positions).collect(),
        }
    }

    fn unpack(&mut self) {
        if let Self::Packed(_) = self {
            *self = Self::Plain(Arc::new(self.positions().into_owned()));
        }
    }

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
    /// All chunks but the first and the last are full. Only a sole one can be empty. The first is
    /// not packed.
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

    pub(super) const fn len(&self) -> usize {
        self.len
    }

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
        match self.chunks.back_mut() {
            Some(last) if self.span == 0 || !seq.is_multiple_of(CHUNK_LEN as u64) => {
                last.positions_mut().push(log_ref)
            }
            _ => self.push_chunk(log_ref),
        }
        self.len += 1;
        self.span += 1;
    }

    fn push_chunk(&mut self, first: LogRef) {
        if let Some(last @ Chunk::Plain(_)) = self.chunks.iter_mut().skip(PLAIN_CHUNKS).next_back()
        {
            *last = Chunk::Packed(runs::pack(&last.positions()).into());
        }
        // The first chunk grows as needed, so that a short queue does not allocate a full chunk.
        let mut positions = Vec::with_capacity(if self.span < CHUNK_LEN { 1 } else { CHUNK_LEN });
        positions.push(first);
        self.chunks.push_back(Chunk::Plain(Arc::new(positions)));
    }

    /// The positions of the first chunk, also those that were removed already.
    #[inline]
    fn first(&self) -> &[LogRef] {
        match self.chunks.front() {
            Some(Chunk::Plain(positions)) => positions,
            Some(Chunk::Packed(_)) => unreachable!("the first chunk is not packed"),
            None => &[],
        }
    }

    #[inline]
    pub(super) fn pop(&mut self) -> Option<LogRef> {
        let log_ref = *self.first().get(self.head)?;
        self.len -= 1;
        self.drop_first();
        self.drop_leading_tombstones();
        Some(log_ref)
    }

    /// Removes the first element, whether it is a message or a tombstone.
    #[inline]
    fn drop_first(&mut self) {
        self.head += 1;
        self.span -= 1;
        if self.head == self.first().len() {
            self.head = 0;
            if self.chunks.len() == 1 {
                self.chunks[0].positions_mut().clear();
            } else {
                self.chunks.pop_front();
                self.chunks
                    .get_mut(PLAIN_CHUNKS - 1)
                    .into_iter()
                    .for_each(Chunk::unpack);
            }
        }
    }

    /// Removes tombstones at the head.
    #[inline]
    fn drop_leading_tombstones(&mut self) {
        while self.first().get(self.head) == Some(&TOMBSTONE) {
            self.drop_first();
        }
    }

    /// Removes and returns the message at a position, and leaves a tombstone. Positions count from
    /// the first message.
    pub(super) fn remove(&mut self, position: usize) -> Option<LogRef> {
        let (chunk, slot) = self.slot(position)?;
        let log_ref = std::mem::replace(&mut self.chunks[chunk].positions_mut()[slot], TOMBSTONE);
        if log_ref == TOMBSTONE {
            return None;
        }
        self.len -= 1;
        self.drop_leading_tombstones();
        Some(log_ref)
    }

    #[inline]
    fn slot(&self, position: usize) -> Option<(usize, usize)> {
        let slot = (position < self.span).then(|| self.head + position)?;
        Some(
            slot.checked_sub(self.first().len())
                .map_or((0, slot), |later| {
                    (1 + later / CHUNK_LEN, later % CHUNK_LEN)
                }),
        )
    }

    /// The message at a position; `None` for a tombstone or beyond the end.
    pub(super) fn get(&self, position: usize) -> Option<LogRef> {
        let (chunk, slot) = self.slot(position)?;
        let log_ref = match &self.chunks[chunk] {
            Chunk::Plain(positions) => positions[slot],
            Chunk::Packed(bytes) => {
                let mut left = slot;
                let is_it = |run: &Run| {
                    left.checked_sub(run.count as usize)
                        .map(|rest| left = rest)
                        .is_none()
                };
                let run = runs::unpack(bytes).find(is_it)?;
                run.positions().nth(left)?
            }
        };
        (log_ref != TOMBSTONE).then_some(log_ref)
    }

    /// The messages, newest first.
    pub(super) fn newest(&self) -> impl Iterator<Item = LogRef> {
        let positions = self
            .chunks
            .iter()
            .rev()
            .flat_map(|chunk| chunk.positions().into_owned().into_iter().rev());
        positions
            .take(self.span)
            .filter(|log_ref| *log_ref != TOMBSTONE)
    }

    /// Approximate memory use in bytes.
    pub(super) fn memory(&self) -> usize {
        let bytes = |chunk: &Chunk| match chunk {
            Chunk::Plain(positions) => positions.capacity() * size_of::<LogRef>(),
            Chunk::Packed(bytes) => size_of::<Chunk>() + 2 * size_of::<usize>() + bytes.len(),
        };
        self.chunks.iter().map(bytes).sum()
    }

    /// The positions from this one on; `None` for a tombstone.
    pub(super) fn positions_from(&self, position: usize) -> impl Iterator<Item = Option<LogRef>> {
        let (chunk, slot) = self.slot(position).unwrap_or((self.chunks.len(), 0));
        let positions = self
            .chunks
            .range(chunk..)
            .flat_map(|chunk| chunk.positions().into_owned());
        positions
            .skip(slot)
            .map(|log_ref| (log_ref != TOMBSTONE).then_some(log_ref))
    }

    /// Each chunk in its packed form.
    pub(super) fn packed(&self) -> impl Iterator<Item = Cow<'_, [u8]>> {
        let chunks = self.chunks.iter().enumerate().filter(|_| self.span > 0);
        chunks.map(|(at, chunk)| match chunk {
            Chunk::Plain(positions) => {
                runs::pack(&positions[if at == 0 { self.head } else { 0 }..]).into()
            }
            Chunk::Packed(bytes) => Cow::Borrowed(&**bytes),
        })
    }

    /// The log index of each message, or of several in a row with their number.
    pub(super) fn entries(&self) -> impl Iterator<Item = (u64, u32)> {
        self.packed()
            .flat_map(|bytes| Vec::from_iter(runs::unpack(&bytes).flat_map(Run::entries)))
    }

    /// Appends a chunk from [`DenseQueue::packed`], whose first position has the number `seq`.
    /// Returns its number of positions and the size of its messages; `None` if it cannot follow the
    /// chunks before it.
    pub(super) fn restore(
        &mut self,
        seq: u64,
        bytes: &[u8],
        last_index: &mut u64,
    ) -> Option<(usize, u64)> {
        let room = CHUNK_LEN - (seq % CHUNK_LEN as u64) as usize;
        let mut span = 0;
        let mut len = 0;
        let mut size = 0;
        for run in runs::unpack(bytes) {
            span = Some(span + run.count as usize).filter(|span| *span <= room)?;
            len += run.messages().0 as usize;
            size += run.messages().1;
            for (index, _) in run.entries() {
                (std::mem::replace(last_index, index) <= index).then_some(())?;
            }
        }
        (span > 0 && (self.span == 0 || room == CHUNK_LEN)).then_some(())?;
        self.chunks.push_back(Chunk::Packed(bytes.into()));
        self.chunks
            .iter_mut()
            .take(PLAIN_CHUNKS)
            .next_back()
            .into_iter()
            .for_each(Chunk::unpack);
        self.len += len;
        self.span += span;
        (self.first()[0] != TOMBSTONE).then_some((span, size))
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
                .0 as u64;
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
                prop_assert!(queue.newest().eq(list.iter().rev().flatten().copied()));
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
