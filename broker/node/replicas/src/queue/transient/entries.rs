//! A transient queue's substitute for a log: each entry is one applied batch of commands. Only the
//! parts of an entry that hold messages are kept, as blocks of the node's [`Pool`].

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use warren_machines::base::LogRef;
use warren_proto::record::parts;

use super::paging::Hole;
use super::pool::{Block, Pool};

/// How often a queue checks whether the kernel has fetched a block: about the latency of a cloud
/// volume.
const POLL_MS: u64 = 2;
/// The number of polls, ten seconds in all, after which a block that the kernel has not fetched is
/// read with a blocking read. Only such a read reports an error.
const POLLS_MAX: u64 = 10_000 / POLL_MS;

/// A byte position in a queue's entries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    /// The index of the entry.
    index: u64,
    /// The offset in that entry.
    offset: usize,
}

/// A part of an entry that holds messages.
struct EntryPart {
    /// When the entry was applied.
    time_ms: u64,
    block: Arc<Block>,
}

/// The entries of one transient queue that still hold messages.
pub(super) struct Entries {
    /// The parts of all entries, by the position at which they start.
    parts: BTreeMap<Position, EntryPart>,
    pool: Arc<Pool>,
    /// The size of the messages that are in memory, in bytes, without those that several queues
    /// share (broadcasts).
    memory: usize,
    /// The block that was last read from a file: the next message is often in it too.
    last_read: RefCell<Option<(Position, Bytes)>>,
    /// Whether a read has been pending since the last [`Entries::wake`].
    is_fetching: Cell<bool>,
    /// How many wake-ups in a row have followed a pending read, with no read from a file
    /// succeeding.
    polls: Cell<u64>,
    /// File space of removed entries that was not freed yet.
    hole: Option<Hole>,
}

impl Entries {
    pub(super) fn new(pool: Arc<Pool>) -> Self {
        Self {
            parts: BTreeMap::new(),
            pool,
            memory: 0,
            last_read: RefCell::default(),
            is_fetching: Cell::new(false),
            polls: Cell::new(0),
            hole: None,
        }
    }

    /// Whether a part of this entry would have to be paged out while the disk does not keep up.
    pub(super) fn must_wait(&self, entry: &[u8]) -> bool {
        self.pool.files.is_backlogged(entry.len())
            && parts(entry)
                .iter()
                .any(|part| self.pool.would_page_out(part, self.memory))
    }

    /// Keeps the parts of an entry that hold messages. `time_ms` is when the entry was applied.
    pub(super) fn insert(&mut self, index: u64, time_ms: u64, entry: &Bytes) {
        for part in parts(entry) {
            let block = self.pool.store(entry, &part, self.memory);
            self.memory += block.queue_memory();
            let offset = part.range.start;
            self.parts
                .insert(Position { index, offset }, EntryPart { time_ms, block });
        }
    }

    /// Removes all parts of the entry at `index`.
    pub(super) fn remove(&mut self, index: u64) {
        while let Some((&start, _)) = self.parts.range(positions(index)).next() {
            let part = self.parts.remove(&start).expect("the part was just found");
            self.release(part.block);
        }
    }

    /// Returns a block to the pool. File space that comes free is merged with that of the previous
    /// blocks if it follows them, so that one hole is punched for many blocks.
    fn release(&mut self, block: Arc<Block>) {
        self.memory -= block.queue_memory();
        let Some(freed) = self.pool.release(block) else {
            return;
        };
        let Some(hole) = &mut self.hole else {
            self.hole = Some(freed);
            return;
        };
        if let Err(separate) = hole.extend(freed) {
            let previous = std::mem::replace(hole, separate);
            self.pool.files.free(previous);
        }
    }

    /// Drops the read cache and frees the file space of removed entries. The queue calls this when
    /// it has finished handling a mailbox message or a timer.
    pub(super) fn end_turn(&mut self) {
        *self.last_read.get_mut() = None;
        if let Some(hole) = self.hole.take() {
            self.pool.files.free(hole);
        }
    }

    /// When the queue must call [`Entries::wake`] and try its pending reads again.
    pub(super) fn next_poll_ms(&self, now_ms: u64) -> Option<u64> {
        if !self.is_fetching.get() {
            return None;
        }
        Some((now_ms + 1).next_multiple_of(POLL_MS))
    }

    /// Must be called when the queue's timer has fired. Counts how long reads have been pending.
    pub(super) fn wake(&mut self) {
        let was_fetching = self.is_fetching.take();
        if was_fetching {
            self.polls.set(self.polls.get() + 1);
        } else {
            self.polls.set(0);
        }
    }

    /// Reads the publish payload at `at`. Pending while the kernel fetches it from the disk, and
    /// `None` if its entry was removed.
    ///
    /// # Panics
    ///
    /// Panics if the payload's file cannot be read.
    pub(super) fn poll(&self, at: LogRef) -> Poll<Option<Bytes>> {
        let may_wait = false;
        self.read(at, may_wait).map(expect_read)
    }

    /// Reads the publish payload at `at`, and waits for the disk if necessary. `None` if its entry
    /// was removed.
    ///
    /// # Panics
    ///
    /// Panics if the payload's file cannot be read.
    pub(super) fn payload(&self, at: LogRef) -> Option<Bytes> {
        let may_wait = true;
        match self.read(at, may_wait) {
            Poll::Ready(result) => expect_read(result),
            Poll::Pending => None,
        }
    }

    /// The publish payload at `at`, if it can be read at once and without an error.
    pub(super) fn try_payload(&self, at: LogRef) -> Option<Bytes> {
        let may_wait = false;
        match self.read(at, may_wait) {
            Poll::Ready(Ok(payload)) => payload,
            Poll::Ready(Err(_)) | Poll::Pending => None,
        }
    }

    /// Reads the publish payload at `at` from its block. `None` if its entry was removed. Without
    /// `may_wait`, the read is pending while the kernel fetches the block.
    fn read(&self, at: LogRef, may_wait: bool) -> Poll<io::Result<Option<Bytes>>> {
        let position = Position {
            index: at.index,
            offset: at.offset as usize,
        };
        let (start, block) = match self.parts.range(..=position).next_back() {
            Some((start, part)) if start.index == at.index => (*start, &part.block),
            _ => return Poll::Ready(Ok(None)),
        };
        let in_block = LogRef {
            offset: at.offset - start.offset as u32,
            ..at
        };

        if let Some(bytes) = block.in_memory() {
            return Poll::Ready(Ok(Some(payload_at(bytes, in_block))));
        }
        let mut last_read = self.last_read.borrow_mut();
        if let Some((cached_start, bytes)) = &*last_read
            && *cached_start == start
        {
            return Poll::Ready(Ok(Some(payload_at(bytes, in_block))));
        }

        let is_overdue = self.polls.get() >= POLLS_MAX;
        let Poll::Ready(result) = block.read(may_wait || is_overdue) else {
            self.is_fetching.set(true);
            return Poll::Pending;
        };
        self.polls.set(0);
        let bytes = result?;
        let payload = payload_at(&bytes, in_block);
        *last_read = Some((start, bytes));
        Poll::Ready(Ok(Some(payload)))
    }

    /// Rebuilds the entry at `index`, with its messages at their offsets and zeros between its
    /// parts. Waits for the disk if necessary. `None` if the entry was removed.
    ///
    /// # Panics
    ///
    /// Panics if the entry's file cannot be read.
    pub(super) fn entry(&self, index: u64) -> Option<Bytes> {
        let mut entry = Vec::new();
        for (start, part) in self.parts.range(positions(index)) {
            let may_wait = true;
            let Poll::Ready(result) = part.block.read(may_wait) else {
                return None;
            };
            entry.resize(start.offset, 0);
            entry.extend_from_slice(&expect_read(result));
        }
        if entry.is_empty() {
            return None;
        }
        Some(entry.into())
    }

    /// When the entry at `index` was applied. `None` if it was removed.
    pub(super) fn time_ms(&self, index: u64) -> Option<u64> {
        let (_, part) = self.parts.range(positions(index)).next()?;
        Some(part.time_ms)
    }

    /// The size of the messages that are in memory, in bytes, without those that several queues
    /// share (broadcasts).
    pub(super) fn memory(&self) -> usize {
        self.memory
    }
}

impl Drop for Entries {
    fn drop(&mut self) {
        for part in std::mem::take(&mut self.parts).into_values() {
            self.release(part.block);
        }
        self.end_turn();
    }
}

/// All positions in the entry at `index`.
fn positions(index: u64) -> RangeInclusive<Position> {
    let position = |offset| Position { index, offset };
    position(0)..=position(usize::MAX)
}

/// Unwraps the result of reading a paging file. The panic after an error deletes this queue and no
/// other. The queue would be useless without its messages.
fn expect_read<T>(result: io::Result<T>) -> T {
    result.unwrap_or_else(|error| {
        panic!("messages that were paged to a file cannot be read: {error}")
    })
}

/// The publish payload at `at` in its entry.
pub(super) fn payload_at(entry: &Bytes, at: LogRef) -> Bytes {
    let start = at.offset as usize;
    entry.slice(start..start + at.len as usize)
}

#[cfg(test)]
mod tests;
