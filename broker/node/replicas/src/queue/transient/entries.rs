//! A transient queue's substitute for a log: each entry stands for the batches that arrived in one
//! mailbox message. Only the parts of an entry that hold messages are kept, as blocks of the node's
//! [`Pool`].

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

/// How often a queue looks whether the kernel has fetched a block: about the latency of a cloud
/// volume.
const POLL_MS: u64 = 2;
/// A block that has not come after ten seconds is read with waiting, because only that reports an
/// error.
const POLLS_MAX: u64 = 10_000 / POLL_MS;

/// An entry's index, and an offset in that entry.
type Position = (u64, usize);

pub(super) struct Entries {
    /// Each block with its entry's time, by the position at which it starts.
    blocks: BTreeMap<Position, (u64, Arc<Block>)>,
    pool: Arc<Pool>,
    /// See [`Entries::memory`].
    memory: usize,
    /// The block that was last read from a file: the next message is often in it too.
    last_read: RefCell<Option<(Position, Bytes)>>,
    /// Whether a read has been pending since the last [`Entries::wake`].
    is_fetching: Cell<bool>,
    /// How often in a row that was so, without any block being read from a file.
    polls: Cell<u64>,
    /// File space of removed entries that was not freed yet.
    hole: Option<Hole>,
}

impl Entries {
    pub(super) fn new(pool: Arc<Pool>) -> Self {
        Self {
            blocks: BTreeMap::new(),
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

    pub(super) fn insert(&mut self, index: u64, time_ms: u64, entry: &Bytes) {
        for part in parts(entry) {
            let block = self.pool.keep(entry, &part, self.memory);
            self.memory += block.queue_memory();
            self.blocks
                .insert((index, part.range.start), (time_ms, block));
        }
    }

    pub(super) fn remove(&mut self, index: u64) {
        while let Some((&start, _)) = self.blocks.range(positions(index)).next()
            && let Some((_, block)) = self.blocks.remove(&start)
        {
            self.release(block);
        }
    }

    fn release(&mut self, block: Arc<Block>) {
        self.memory -= block.queue_memory();
        let Some(freed) = self.pool.release(block) else {
            return;
        };
        let freed = match &mut self.hole {
            Some(hole) => hole.extend(freed).err(),
            None => Some(freed),
        };
        if let Some(before) = freed.and_then(|freed| self.hole.replace(freed)) {
            self.pool.files.free(before);
        }
    }

    /// Drops the read cache and frees the file space of removed entries.
    pub(super) fn end_turn(&mut self) {
        self.last_read.get_mut().take();
        if let Some(hole) = self.hole.take() {
            self.pool.files.free(hole);
        }
    }

    /// When the queue must try its pending reads again, after calling [`Entries::wake`].
    pub(super) fn next_poll_ms(&self, now_ms: u64) -> Option<u64> {
        self.is_fetching
            .get()
            .then(|| (now_ms + 1).next_multiple_of(POLL_MS))
    }

    pub(super) fn wake(&mut self) {
        self.polls.set(if self.is_fetching.take() {
            self.polls.get() + 1
        } else {
            0
        });
    }

    /// The publish payload at `at`; pending while it is fetched. Panics if its file cannot be read.
    pub(super) fn poll(&self, at: LogRef) -> Poll<Option<Bytes>> {
        self.read(at, false).map(|read| read.map(expect_read))
    }

    /// Like [`Entries::poll`], but waits for the disk.
    pub(super) fn payload(&self, at: LogRef) -> Option<Bytes> {
        ready(self.read(at, true))?.map(expect_read)
    }

    /// The publish payload at `at`, if it can be read at once.
    pub(super) fn try_payload(&self, at: LogRef) -> Option<Bytes> {
        ready(self.read(at, false))??.ok()
    }

    fn read(&self, at: LogRef, may_wait: bool) -> Poll<Option<io::Result<Bytes>>> {
        let before = self
            .blocks
            .range(..=(at.index, at.offset as usize))
            .next_back();
        let Some((&start, (_, block))) = before.filter(|((index, _), _)| *index == at.index) else {
            return Poll::Ready(None);
        };
        let at = LogRef {
            offset: at.offset - start.1 as u32,
            ..at
        };
        let mut last_read = self.last_read.borrow_mut();
        let cached = last_read
            .as_ref()
            .filter(|(last, _)| *last == start)
            .map(|(_, bytes)| bytes);
        if let Some(bytes) = block.in_memory().or(cached) {
            return Poll::Ready(Some(Ok(payload_at(bytes, at))));
        }
        let read = block.read(may_wait || self.polls.get() >= POLLS_MAX);
        if read.is_pending() {
            self.is_fetching.set(true)
        } else {
            self.polls.set(0)
        }
        read.map(|read| Some(read.map(|bytes| payload_at(&last_read.insert((start, bytes)).1, at))))
    }

    /// Returns an entry with its messages at their offsets, and zeros between its parts. Panics if
    /// its file cannot be read.
    pub(super) fn entry(&self, index: u64) -> Option<Bytes> {
        let mut entry = Vec::new();
        for ((_, offset), (_, block)) in self.blocks.range(positions(index)) {
            entry.resize(*offset, 0);
            entry.extend_from_slice(&expect_read(ready(block.read(true))?));
        }
        (!entry.is_empty()).then(|| entry.into())
    }

    /// When an entry was applied.
    pub(super) fn time_ms(&self, index: u64) -> Option<u64> {
        self.blocks
            .range(positions(index))
            .next()
            .map(|(_, (time_ms, _))| *time_ms)
    }

    /// The size of the messages that are in memory, in bytes, without broadcasts.
    pub(super) fn memory(&self) -> usize {
        self.memory
    }
}

impl Drop for Entries {
    fn drop(&mut self) {
        for (_, block) in std::mem::take(&mut self.blocks).into_values() {
            self.release(block);
        }
        self.end_turn();
    }
}

/// All positions in an entry.
fn positions(index: u64) -> RangeInclusive<Position> {
    (index, 0)..=(index, usize::MAX)
}

fn ready<T>(poll: Poll<T>) -> Option<T> {
    if let Poll::Ready(value) = poll {
        Some(value)
    } else {
        None
    }
}

/// A panic deletes this queue and no other. The queue is useless without its messages.
fn expect_read(read: io::Result<Bytes>) -> Bytes {
    read.unwrap_or_else(|error| {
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
