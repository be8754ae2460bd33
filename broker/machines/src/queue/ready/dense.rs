//! A queue of consecutively numbered messages, stored in chunks: growing it copies no messages, and memory is freed as
//! it drains. A clone shares the chunks until they change.
//!
//! A message that is removed from the middle leaves a tombstone, so that the positions of the others stay the same.
//! Tombstones at the head are removed.

use std::collections::VecDeque;
use std::mem::size_of;
use std::sync::Arc;

use crate::base::LogRef;

/// The length of a full chunk.
const CHUNK_LEN: usize = 512;
/// The queue may hold one tombstone for each message, and this many more.
const TOMBSTONES_MAX: usize = 1_024;

/// Marks a removed message. No message has this value, since log indexes start at 1.
const TOMBSTONE: LogRef = LogRef { index: 0, offset: 0, len: 0 };

/// A queue of consecutively numbered messages, stored in chunks.
#[derive(Clone, Debug)]
pub(in crate::queue) struct DenseQueue {
    /// All chunks but the last are full. Only the last can be empty.
    chunks: VecDeque<Arc<Vec<LogRef>>>,
    /// How many positions at the start of the first chunk were removed already.
    head: usize,
    /// The number of messages.
    len: usize,
    /// The number of messages and tombstones.
    span: usize,
}

impl DenseQueue {
    pub(super) const fn new() -> Self {
        Self { chunks: VecDeque::new(), head: 0, len: 0, span: 0 }
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) const fn span(&self) -> usize {
        self.span
    }

    /// Whether there are so many tombstones that the first messages should move to sparse storage, which needs none.
    pub(super) const fn is_mostly_tombstones(&self) -> bool {
        self.span > 2 * self.len + TOMBSTONES_MAX
    }

    #[inline]
    pub(super) fn push(&mut self, log_ref: LogRef) {
        self.len += 1;
        self.push_slot(log_ref);
    }

    /// Adds a tombstone, unless the queue is empty: it never starts with a tombstone.
    pub(super) fn push_tombstone(&mut self) {
        if self.span > 0 {
            self.push_slot(TOMBSTONE);
        }
    }

    #[inline]
    fn push_slot(&mut self, log_ref: LogRef) {
        self.span += 1;
        match self.chunks.back_mut() {
            Some(chunk) if chunk.len() < CHUNK_LEN => Arc::make_mut(chunk).push(log_ref),
            // The first chunk grows as needed, so that a short queue does not allocate a full chunk.
            None => self.chunks.push_back(Arc::new(vec![log_ref])),
            Some(_) => {
                let mut chunk = Vec::with_capacity(CHUNK_LEN);
                chunk.push(log_ref);
                self.chunks.push_back(Arc::new(chunk));
            }
        }
    }

    #[inline]
    pub(super) fn pop(&mut self) -> Option<LogRef> {
        let log_ref = *self.chunks.front()?.get(self.head)?;
        self.len -= 1;
        self.drop_first();
        self.drop_leading_tombstones();
        Some(log_ref)
    }

    /// Removes the first element, whether it is a message or a tombstone.
    #[inline]
    fn drop_first(&mut self) {
        let last_chunk = self.chunks.len() == 1;
        let Some(chunk) = self.chunks.front_mut() else { return };
        self.head += 1;
        self.span -= 1;
        if self.head == chunk.len() {
            self.head = 0;
            if last_chunk {
                Arc::make_mut(chunk).clear();
            } else {
                self.chunks.pop_front();
            }
        }
    }

    /// Removes tombstones at the head.
    #[inline]
    fn drop_leading_tombstones(&mut self) {
        while let Some(chunk) = self.chunks.front()
            && chunk.get(self.head) == Some(&TOMBSTONE)
        {
            self.drop_first();
        }
    }

    /// Removes and returns the message at a position, and leaves a tombstone. Positions count from the first message.
    pub(super) fn remove(&mut self, position: usize) -> Option<LogRef> {
        let (chunk, slot) = self.slot(position)?;
        let log_ref = std::mem::replace(Arc::make_mut(self.chunks.get_mut(chunk)?).get_mut(slot)?, TOMBSTONE);
        if log_ref == TOMBSTONE {
            return None;
        }
        self.len -= 1;
        self.drop_leading_tombstones();
        Some(log_ref)
    }

    fn slot(&self, position: usize) -> Option<(usize, usize)> {
        let slot = self.head + position;
        (position < self.span).then_some((slot / CHUNK_LEN, slot % CHUNK_LEN))
    }

    /// The message at a position; `None` for a tombstone or beyond the end.
    pub(super) fn get(&self, position: usize) -> Option<&LogRef> {
        let (chunk, slot) = self.slot(position)?;
        self.chunks.get(chunk)?.get(slot).filter(|log_ref| **log_ref != TOMBSTONE)
    }

    /// The messages, newest first.
    pub(super) fn newest(&self) -> impl Iterator<Item = &LogRef> {
        let positions = self.chunks.iter().rev().flat_map(|chunk| chunk.iter().rev());
        positions.take(self.span).filter(|log_ref| **log_ref != TOMBSTONE)
    }

    /// Approximate memory use in bytes.
    pub(super) fn memory(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.capacity()).sum::<usize>() * size_of::<LogRef>()
    }

    /// All positions in order; `None` for a tombstone.
    pub(super) fn positions(&self) -> impl Iterator<Item = Option<&LogRef>> {
        self.chunks
            .iter()
            .flat_map(|chunk| chunk.iter())
            .skip(self.head)
            .map(|log_ref| Some(log_ref).filter(|log_ref| **log_ref != TOMBSTONE))
    }
}
