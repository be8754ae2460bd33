//! The messages of all transient queues of a node: in memory within one budget, and in files beyond
//! it.
//!
//! A *block* holds one stored part of a queue's entry. A *broadcast* is a large message that goes
//! to several queues. Those queues share one block for it, which is freed with its last holder.
//! That block counts once in the node's budget, and in no queue's share.

use std::collections::hash_map::Entry;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::Poll;

use bytes::Bytes;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use warren_directory::budget::{HeldMemory, NodeMemory};
use warren_proto::record::{Part, PayloadId};

use super::paging::{Hole, Paged, PagingFiles};

/// The maximum number of bytes that a queue keeps in memory for itself.
pub(super) const QUEUE_MEMORY_MAX: usize = 2 << 20;
/// Replaces [`QUEUE_MEMORY_MAX`] while more than half of the node's budget is used, which leaves
/// the other half to short queues.
const SMALL_QUEUE_MEMORY_MAX: usize = QUEUE_MEMORY_MAX / 16;

/// Where a node's transient queues keep their messages.
#[derive(Debug)]
pub struct Pool {
    pub(super) files: PagingFiles,
    /// Counts the blocks in memory, without those that wait to be written.
    budget: NodeMemory,
    /// The block of each message that several queues share (a broadcast), while any queue holds it.
    broadcasts: Mutex<FxHashMap<PayloadId, Weak<Block>>>,
    /// The bytes of the budget that messages shared between queues (broadcasts) use.
    broadcast_bytes: AtomicUsize,
    /// Whether a failed write was logged, and none has succeeded since.
    has_warned: AtomicBool,
}

/// The bytes of one [`Part`] of an entry. Each holder must pass the block to [`Pool::release`].
#[derive(Debug)]
pub(super) struct Block {
    /// The id of the broadcast that the block holds. Boxed, because most blocks have none.
    broadcast: Option<Box<PayloadId>>,
    storage: BlockStorage,
}

/// Where the bytes of a block are.
#[derive(Debug)]
enum BlockStorage {
    Memory(Bytes, HeldMemory),
    Paged(Paged),
}

impl Pool {
    /// The budget of a node with plenty of memory. More would gain little, because the page cache
    /// serves further messages nearly as quickly.
    pub const BUDGET_MAX: usize = 64 * QUEUE_MEMORY_MAX;

    /// Creates an empty pool, which pages out to files in `dir`.
    pub fn new(dir: PathBuf, budget: NodeMemory) -> Self {
        Self {
            files: PagingFiles::new(dir),
            budget,
            broadcasts: Mutex::default(),
            broadcast_bytes: AtomicUsize::new(0),
            has_warned: AtomicBool::new(false),
        }
    }

    /// Returns a block with this part of `entry`, for a queue that has `queue_bytes` in memory. If
    /// the part is a message that other queues share and hold already, returns their block.
    pub(super) fn store(&self, entry: &Bytes, part: &Part, queue_bytes: usize) -> Arc<Block> {
        let Some(id) = part.id else {
            return self.create_block(entry, part, queue_bytes);
        };
        if let Some(existing) = self.broadcasts.lock().get(&id).and_then(Weak::upgrade) {
            return existing;
        }

        // Creating a block can write to a file, so it needs to happen outside the lock. Another
        // queue may be quicker.
        let new_block = self.create_block(entry, part, queue_bytes);
        let mut broadcasts = self.broadcasts.lock();
        let Some(existing) = broadcasts.get(&id).and_then(Weak::upgrade) else {
            broadcasts.insert(id, Arc::downgrade(&new_block));
            return new_block;
        };
        drop(broadcasts);
        if let Some(hole) = self.release(new_block) {
            self.files.free(hole);
        }
        existing
    }

    /// Gives up a block. If this was its last holder and it was paged out, returns the file space
    /// to free.
    pub(super) fn release(&self, block: Arc<Block>) -> Option<Hole> {
        let block = Arc::into_inner(block)?;
        if let Some(id) = &block.broadcast {
            self.broadcast_bytes
                .fetch_sub(block.memory(), Ordering::Relaxed);
            // A late copy of the broadcast may have got a new block already.
            if let Entry::Occupied(registered) = self.broadcasts.lock().entry(**id)
                && registered.get().strong_count() == 0
            {
                registered.remove();
            }
        }
        match block.storage {
            BlockStorage::Memory(..) => None,
            BlockStorage::Paged(paged) => Some(Hole::new(paged)),
        }
    }

    /// Whether [`Pool::store`] would write this part to a file.
    pub(super) fn would_page_out(&self, part: &Part, queue_bytes: usize) -> bool {
        if self.fits_in_memory(part, queue_bytes) {
            return false;
        }
        let is_stored = |id| self.broadcasts.lock().contains_key(&id);
        !part.id.is_some_and(is_stored)
    }

    /// Whether a part fits into the node's budget, and into the share of it for broadcasts or for a
    /// queue that has `queue_bytes` in memory.
    fn fits_in_memory(&self, part: &Part, queue_bytes: usize) -> bool {
        let used = self.budget.used();
        let limit = self.budget.limit();
        let len = part.range.len();
        let fits_share = if part.id.is_some() {
            // Broadcasts get only a quarter of the budget. Otherwise one subscriber that lags could
            // use half of it, which would lower the memory limit of all queues.
            self.broadcast_bytes.load(Ordering::Relaxed) + len <= limit / 4
        } else if used > limit / 2 {
            queue_bytes + len <= SMALL_QUEUE_MEMORY_MAX
        } else {
            queue_bytes + len <= QUEUE_MEMORY_MAX
        };
        fits_share && used + len <= limit
    }

    /// Creates a block with this part of `entry`: in memory if it fits there or cannot be written,
    /// and otherwise in a file.
    fn create_block(&self, entry: &Bytes, part: &Part, queue_bytes: usize) -> Arc<Block> {
        // A slice keeps the whole entry allocated, although only the part counts in the budget. So
        // a small part is copied.
        let is_most_of_entry = part.range.len() >= entry.len() - entry.len() / 8;
        let bytes = if is_most_of_entry {
            entry.slice(part.range.clone())
        } else {
            Bytes::copy_from_slice(&entry[part.range.clone()])
        };

        let paged = if self.fits_in_memory(part, queue_bytes) {
            None
        } else {
            self.page_out(&bytes)
        };
        let storage = match paged {
            Some(paged) => BlockStorage::Paged(paged),
            None => {
                let mut memory = HeldMemory::new(self.budget.clone());
                memory.set(bytes.len());
                BlockStorage::Memory(bytes, memory)
            }
        };

        let block = Block {
            broadcast: part.id.map(Box::new),
            storage,
        };
        if block.broadcast.is_some() {
            self.broadcast_bytes
                .fetch_add(block.memory(), Ordering::Relaxed);
        }
        Arc::new(block)
    }

    /// Moves bytes to a file. Returns `None` if that fails, and logs the first failure of a series.
    fn page_out(&self, bytes: &Bytes) -> Option<Paged> {
        match self.files.write(bytes.clone()) {
            Ok(paged) => {
                self.has_warned.store(false, Ordering::Relaxed);
                Some(paged)
            }
            Err(error) => {
                let has_warned = self.has_warned.swap(true, Ordering::Relaxed);
                if !has_warned {
                    tracing::warn!(
                        %error,
                        "messages of transient queues stay in memory: they cannot be written to a \
                         file"
                    );
                }
                None
            }
        }
    }

    /// The bytes in memory, the bytes in files, and the number of broadcasts.
    #[cfg(test)]
    pub(super) fn usage(&self) -> (usize, u64, usize) {
        (
            self.budget.used(),
            self.files.used(),
            self.broadcasts.lock().len(),
        )
    }
}

impl Block {
    /// The block's bytes, unless they are paged out.
    pub(super) fn in_memory(&self) -> Option<&Bytes> {
        match &self.storage {
            BlockStorage::Memory(bytes, _) => Some(bytes),
            BlockStorage::Paged(_) => None,
        }
    }

    /// Reads the block. Without `may_wait`, a paged block that is not in the page cache is pending,
    /// and the kernel fetches it.
    pub(super) fn read(&self, may_wait: bool) -> Poll<io::Result<Bytes>> {
        match &self.storage {
            BlockStorage::Memory(bytes, _) => Poll::Ready(Ok(bytes.clone())),
            BlockStorage::Paged(paged) => paged.read(may_wait),
        }
    }

    /// The bytes of memory that count against the limit of a queue that holds the block. A block
    /// that several queues share (a broadcast) counts against none of them.
    pub(super) fn queue_memory(&self) -> usize {
        if self.broadcast.is_some() {
            0
        } else {
            self.memory()
        }
    }

    /// The bytes of the node's budget that the block takes.
    fn memory(&self) -> usize {
        match &self.storage {
            BlockStorage::Memory(_, memory) => memory.bytes(),
            BlockStorage::Paged(_) => 0,
        }
    }
}
