//! A transient queue's substitute for a log: each entry is one applied batch of commands. Only the
//! parts of an entry that hold messages are kept, as blocks of the node's [`TransientMessagePool`].

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use warren_machines::base::LogRef;
use warren_proto::record::coalesced_message_ranges;

use super::paging::FreeableRange;
use super::pool::{Block, TransientMessagePool};

/// How often a queue checks whether the kernel has fetched a block: about the latency of a cloud
/// volume.
const FETCH_POLL_INTERVAL_MS: u64 = 2;
/// The number of polls, ten seconds in all, after which a block that the kernel has not fetched is
/// read with a blocking read. Only such a read reports an error.
const FETCH_POLLS_MAX: u64 = 10_000 / FETCH_POLL_INTERVAL_MS;

/// A byte position in a queue's entries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct EntryPosition {
    /// The index of the entry.
    index: u64,
    /// The offset in that entry.
    offset: usize,
}

/// A part of an entry that holds messages.
struct EntryPart {
    /// When the entry was applied.
    applied_at_ms: u64,
    block: Arc<Block>,
}

/// The entries of one transient queue that still hold messages.
pub(super) struct Entries {
    /// The parts of all entries, by the position at which they start.
    parts: BTreeMap<EntryPosition, EntryPart>,
    pool: Arc<TransientMessagePool>,
    /// The size of the messages that are in memory, in bytes, without those that several queues
    /// share (broadcasts).
    memory_bytes: usize,
    /// The block that was last read from a file: the next message is often in it too.
    last_read_block: RefCell<Option<(EntryPosition, Bytes)>>,
    /// Whether a read has been pending since the last [`Entries::on_timer`].
    is_fetching: Cell<bool>,
    /// How many wake-ups in a row have followed a pending read, with no read from a file
    /// succeeding.
    failed_poll_count: Cell<u64>,
    /// File space of removed entries that was not freed yet.
    unfreed_file_range: Option<FreeableRange>,
}

impl Entries {
    pub(super) fn new(pool: Arc<TransientMessagePool>) -> Self {
        Self {
            parts: BTreeMap::new(),
            pool,
            memory_bytes: 0,
            last_read_block: RefCell::default(),
            is_fetching: Cell::new(false),
            failed_poll_count: Cell::new(0),
            unfreed_file_range: None,
        }
    }

    /// Whether a part of this entry would have to be paged out while the disk does not keep up.
    pub(super) fn is_blocked_by_paging(&self, entry: &[u8]) -> bool {
        self.pool.files.is_backlogged(entry.len())
            && coalesced_message_ranges(entry)
                .iter()
                .any(|part| self.pool.would_page_out(part, self.memory_bytes))
    }

    /// Keeps the parts of an entry that hold messages. `applied_at_ms` is when the entry was
    /// applied.
    pub(super) fn insert(&mut self, index: u64, applied_at_ms: u64, entry: &Bytes) {
        for part in coalesced_message_ranges(entry) {
            let block = self.pool.store_part(entry, &part, self.memory_bytes);
            self.memory_bytes += block.bytes_charged_to_queue();
            let offset = part.range.start;
            self.parts.insert(
                EntryPosition { index, offset },
                EntryPart {
                    applied_at_ms,
                    block,
                },
            );
        }
    }

    /// Removes all parts of the entry at `index`.
    pub(super) fn remove(&mut self, index: u64) {
        while let Some((&start, _)) = self.parts.range(positions_in_entry(index)).next() {
            let part = self.parts.remove(&start).expect("the part was just found");
            self.release_block(part.block);
        }
    }

    /// Returns a block to the pool. File space that comes free is merged with that of the previous
    /// blocks if it follows them, so that one hole is punched for many blocks.
    fn release_block(&mut self, block: Arc<Block>) {
        self.memory_bytes -= block.bytes_charged_to_queue();
        let Some(freed) = self.pool.release_block(block) else {
            return;
        };
        let Some(hole) = &mut self.unfreed_file_range else {
            self.unfreed_file_range = Some(freed);
            return;
        };
        if let Err(separate) = hole.try_merge(freed) {
            let previous = std::mem::replace(hole, separate);
            self.pool.files.free(previous);
        }
    }

    /// Drops the read cache and frees the file space of removed entries. The queue calls this when
    /// it has finished handling a mailbox message or a timer.
    pub(super) fn end_turn(&mut self) {
        *self.last_read_block.get_mut() = None;
        if let Some(hole) = self.unfreed_file_range.take() {
            self.pool.files.free(hole);
        }
    }

    /// When the queue must call [`Entries::on_timer`] and try its pending reads again.
    pub(super) fn next_poll_at_ms(&self, now_ms: u64) -> Option<u64> {
        if !self.is_fetching.get() {
            return None;
        }
        Some((now_ms + 1).next_multiple_of(FETCH_POLL_INTERVAL_MS))
    }

    /// Must be called when the queue's timer has fired. Counts how long reads have been pending.
    pub(super) fn on_timer(&mut self) {
        let was_fetching = self.is_fetching.take();
        if was_fetching {
            self.failed_poll_count.set(self.failed_poll_count.get() + 1);
        } else {
            self.failed_poll_count.set(0);
        }
    }

    /// Reads the publish payload at `at`. Pending while the kernel fetches it from the disk, and
    /// `None` if its entry was removed.
    ///
    /// # Panics
    ///
    /// Panics if the payload's file cannot be read.
    pub(super) fn poll_payload(&self, at: LogRef) -> Poll<Option<Bytes>> {
        let may_wait = false;
        self.read(at, may_wait).map(unwrap_paging_read)
    }

    /// Reads the publish payload at `at`, and waits for the disk if necessary. `None` if its entry
    /// was removed.
    ///
    /// # Panics
    ///
    /// Panics if the payload's file cannot be read.
    #[cfg(test)]
    pub(super) fn read_payload_blocking(&self, at: LogRef) -> Option<Bytes> {
        let may_wait = true;
        match self.read(at, may_wait) {
            Poll::Ready(result) => unwrap_paging_read(result),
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
        let position = EntryPosition {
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

        if let Some(bytes) = block.bytes_if_in_memory() {
            return Poll::Ready(Ok(Some(payload_at(bytes, in_block))));
        }
        let mut last_read = self.last_read_block.borrow_mut();
        if let Some((cached_start, bytes)) = &*last_read
            && *cached_start == start
        {
            return Poll::Ready(Ok(Some(payload_at(bytes, in_block))));
        }

        let is_overdue = self.failed_poll_count.get() >= FETCH_POLLS_MAX;
        let Poll::Ready(result) = block.read(may_wait || is_overdue) else {
            self.is_fetching.set(true);
            return Poll::Pending;
        };
        self.failed_poll_count.set(0);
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
    pub(super) fn read_entry_blocking(&self, index: u64) -> Option<Bytes> {
        let mut entry = Vec::new();
        for (start, part) in self.parts.range(positions_in_entry(index)) {
            let may_wait = true;
            let Poll::Ready(result) = part.block.read(may_wait) else {
                return None;
            };
            entry.resize(start.offset, 0);
            entry.extend_from_slice(&unwrap_paging_read(result));
        }
        if entry.is_empty() {
            return None;
        }
        Some(entry.into())
    }

    /// When the entry at `index` was applied. `None` if it was removed.
    pub(super) fn applied_at_ms(&self, index: u64) -> Option<u64> {
        let (_, part) = self.parts.range(positions_in_entry(index)).next()?;
        Some(part.applied_at_ms)
    }

    /// The size of the messages that are in memory, in bytes, without those that several queues
    /// share (broadcasts).
    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }
}

impl Drop for Entries {
    fn drop(&mut self) {
        for part in std::mem::take(&mut self.parts).into_values() {
            self.release_block(part.block);
        }
        self.end_turn();
    }
}

/// All positions in the entry at `index`.
fn positions_in_entry(index: u64) -> RangeInclusive<EntryPosition> {
    let position = |offset| EntryPosition { index, offset };
    position(0)..=position(usize::MAX)
}

/// Unwraps the result of reading a paging file, and panics on an error. That panic is contained,
/// and deletes only this queue, which would be useless without its messages.
fn unwrap_paging_read<T>(result: io::Result<T>) -> T {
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
