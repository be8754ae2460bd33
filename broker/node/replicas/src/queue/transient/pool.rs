//! The messages of all transient queues of a node: in memory within one budget, and in files beyond
//! it.
//!
//! The queues that get a broadcast share one block for it, which is freed with its last holder. It
//! counts once for the node, and for no queue.

use std::collections::hash_map::Entry;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::Poll;

use bytes::Bytes;
use rustc_hash::FxHashMap;
use warren_directory::budget::{HeldMemory, NodeMemory};
use warren_proto::record::{Part, PayloadId};

use super::paging::{Hole, Paged, PagingFiles};

/// The maximum number of bytes that a queue keeps in memory for itself.
pub(super) const QUEUE_MEMORY_MAX: usize = 2 << 20;
/// Replaces [`QUEUE_MEMORY_MAX`] while half of the budget is used, which leaves the other half to
/// short queues.
const SMALL_QUEUE_MEMORY_MAX: usize = QUEUE_MEMORY_MAX / 16;

/// Where a node's transient queues keep their messages.
#[derive(Debug)]
pub struct Pool {
    pub(super) files: PagingFiles,
    /// Counts the blocks in memory, without those that wait to be written.
    budget: NodeMemory,
    broadcasts: Mutex<FxHashMap<PayloadId, Weak<Block>>>,
    /// The broadcasts' part of the used budget.
    broadcast_bytes: AtomicUsize,
    /// Whether a failed write was logged, and none has succeeded since.
    has_warned: AtomicBool,
}

/// The bytes of a [`Part`]. Each holder must pass it to [`Pool::release`].
#[derive(Debug)]
pub(super) struct Block {
    /// Boxed, because most blocks have none.
    id: Option<Box<PayloadId>>,
    place: Place,
}

#[derive(Debug)]
enum Place {
    Memory(Bytes, HeldMemory),
    Paged(Paged),
}

impl Pool {
    /// The budget of a node with plenty of memory. Its page cache serves further messages nearly as
    /// quickly.
    pub const BUDGET_MAX: usize = 64 * QUEUE_MEMORY_MAX;

    /// An empty pool, which pages out to files in `dir`.
    pub fn new(dir: PathBuf, budget: NodeMemory) -> Self {
        Self {
            files: PagingFiles::new(dir),
            budget,
            broadcasts: Mutex::default(),
            broadcast_bytes: AtomicUsize::new(0),
            has_warned: AtomicBool::new(false),
        }
    }

    /// Returns a block with this part of `entry`, for a queue that has `queue_bytes` in memory.
    pub(super) fn keep(&self, entry: &Bytes, part: &Part, queue_bytes: usize) -> Arc<Block> {
        let Some(id) = part.id else {
            return self.create(entry, part, queue_bytes);
        };
        if let Some(shared) = self.broadcasts().get(&id).and_then(Weak::upgrade) {
            return shared;
        }
        // Creating a block can write to a file, so it needs to happen outside the lock. Another
        // queue may be quicker.
        let created = self.create(entry, part, queue_bytes);
        let mut broadcasts = self.broadcasts();
        let Some(shared) = broadcasts.get(&id).and_then(Weak::upgrade) else {
            broadcasts.insert(id, Arc::downgrade(&created));
            return created;
        };
        drop(broadcasts);
        if let Some(hole) = self.release(created) {
            self.files.free(hole);
        }
        shared
    }

    /// Gives up a block. If this was its last holder and it was paged out, returns the file space
    /// to free.
    pub(super) fn release(&self, block: Arc<Block>) -> Option<Hole> {
        let block = Arc::into_inner(block)?;
        if let Some(id) = &block.id {
            self.broadcast_bytes
                .fetch_sub(block.memory(), Ordering::Relaxed);
            // A late copy of the broadcast may have got a new block already.
            if let Entry::Occupied(known) = self.broadcasts().entry(**id)
                && known.get().strong_count() == 0
            {
                known.remove();
            }
        }
        match block.place {
            Place::Memory(..) => None,
            Place::Paged(paged) => Some(Hole::new(paged)),
        }
    }

    /// Whether [`Pool::keep`] would write to a file.
    pub(super) fn would_page_out(&self, part: &Part, queue_bytes: usize) -> bool {
        !self.fits(part, queue_bytes)
            && part
                .id
                .is_none_or(|id| !self.broadcasts().contains_key(&id))
    }

    fn fits(&self, part: &Part, queue_bytes: usize) -> bool {
        let used = self.budget.used();
        let limit = self.budget.limit();
        let (held, held_max) = match part.id {
            // A subscriber that lags must not use half of the budget, which would make all queues
            // small.
            Some(_) => (self.broadcast_bytes.load(Ordering::Relaxed), limit / 4),
            None if used > limit / 2 => (queue_bytes, SMALL_QUEUE_MEMORY_MAX),
            None => (queue_bytes, QUEUE_MEMORY_MAX),
        };
        used + part.range.len() <= limit && held + part.range.len() <= held_max
    }

    fn create(&self, entry: &Bytes, part: &Part, queue_bytes: usize) -> Arc<Block> {
        // A slice keeps the whole entry allocated, and only the part is counted.
        let bytes = match part.range.len() >= entry.len() - entry.len() / 8 {
            true => entry.slice(part.range.clone()),
            false => Bytes::copy_from_slice(&entry[part.range.clone()]),
        };
        let place = if !self.fits(part, queue_bytes)
            && let Some(paged) = self.page_out(&bytes)
        {
            Place::Paged(paged)
        } else {
            let mut held = HeldMemory::new(self.budget.clone());
            held.set(bytes.len());
            Place::Memory(bytes, held)
        };
        let block = Block {
            id: part.id.map(Box::new),
            place,
        };
        if block.id.is_some() {
            self.broadcast_bytes
                .fetch_add(block.memory(), Ordering::Relaxed);
        }
        Arc::new(block)
    }

    fn page_out(&self, bytes: &Bytes) -> Option<Paged> {
        let paged = self.files.write(bytes.clone());
        if !self.has_warned.swap(paged.is_err(), Ordering::Relaxed)
            && let Err(error) = &paged
        {
            tracing::warn!(%error, "messages of transient queues stay in memory: they cannot be written to a file");
        }
        paged.ok()
    }

    fn broadcasts(&self) -> MutexGuard<'_, FxHashMap<PayloadId, Weak<Block>>> {
        self.broadcasts
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// The bytes in memory, the bytes in files, and the number of broadcasts.
    #[cfg(test)]
    pub(super) fn usage(&self) -> (usize, u64, usize) {
        (
            self.budget.used(),
            self.files.used(),
            self.broadcasts().len(),
        )
    }
}

impl Block {
    /// The block's bytes, unless they are paged out.
    pub(super) fn in_memory(&self) -> Option<&Bytes> {
        match &self.place {
            Place::Memory(bytes, _) => Some(bytes),
            Place::Paged(_) => None,
        }
    }

    /// See [`Paged::read`].
    pub(super) fn read(&self, may_wait: bool) -> Poll<io::Result<Bytes>> {
        match &self.place {
            Place::Memory(bytes, _) => Poll::Ready(Ok(bytes.clone())),
            Place::Paged(paged) => paged.read(may_wait),
        }
    }

    /// The bytes that count for the queue that holds the block.
    pub(super) fn queue_memory(&self) -> usize {
        if self.id.is_some() { 0 } else { self.memory() }
    }

    fn memory(&self) -> usize {
        match &self.place {
            Place::Memory(_, held) => held.bytes(),
            Place::Paged(_) => 0,
        }
    }
}
