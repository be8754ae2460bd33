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
use warren_proto::record::{MessageRange, PayloadId};

use super::paging::{FreeableRange, PagedEntry, PagingFiles};

/// The maximum number of bytes that a queue keeps in memory for itself.
pub(super) const QUEUE_MEMORY_BYTES_MAX: usize = 2 << 20;
/// Replaces [`QUEUE_MEMORY_BYTES_MAX`] while more than half of the node's budget is used, which
/// leaves the other half to short queues.
const REDUCED_QUEUE_MEMORY_BYTES_MAX: usize = QUEUE_MEMORY_BYTES_MAX / 16;

/// Where a node's transient queues keep their messages.
#[derive(Debug)]
pub struct TransientMessagePool {
    pub(super) files: PagingFiles,
    /// Counts the blocks in memory, without those that wait to be written.
    memory_budget: NodeMemory,
    /// The block of each message that several queues share (a broadcast), while any queue holds it.
    broadcast_blocks: Mutex<FxHashMap<PayloadId, Weak<Block>>>,
    /// The bytes of the budget that messages shared between queues (broadcasts) use.
    broadcast_bytes: AtomicUsize,
    /// Whether a failed write to a paging file was logged, and no write has succeeded since.
    has_logged_write_failure: AtomicBool,
}

/// The bytes of one [`MessageRange`] of an entry. Each holder must pass the block to
/// [`TransientMessagePool::release_block`].
#[derive(Debug)]
pub(super) struct Block {
    /// The id of the broadcast that the block holds. Boxed, because most blocks have none.
    broadcast_id: Option<Box<PayloadId>>,
    storage: BlockStorage,
}

/// Where the bytes of a block are.
#[derive(Debug)]
enum BlockStorage {
    Memory(Bytes, HeldMemory),
    Paged(PagedEntry),
}

impl TransientMessagePool {
    /// The budget of a node with plenty of memory. More would gain little, because the page cache
    /// serves further messages nearly as quickly.
    pub const MEMORY_BUDGET_BYTES_MAX: usize = 64 * QUEUE_MEMORY_BYTES_MAX;

    /// Creates an empty pool, which pages out to files in `dir`.
    pub fn new(dir: PathBuf, memory_budget: NodeMemory) -> Self {
        Self {
            files: PagingFiles::new(dir),
            memory_budget,
            broadcast_blocks: Mutex::default(),
            broadcast_bytes: AtomicUsize::new(0),
            has_logged_write_failure: AtomicBool::new(false),
        }
    }

    /// Returns a block with this part of `entry`, for a queue that has `queue_bytes` in memory. If
    /// the part is a message that other queues share and hold already, returns their block.
    pub(super) fn store_part(
        &self,
        entry: &Bytes,
        part: &MessageRange,
        queue_bytes: usize,
    ) -> Arc<Block> {
        let Some(id) = part.shared_payload_id else {
            return self.create_block(entry, part, queue_bytes);
        };
        if let Some(existing) = self
            .broadcast_blocks
            .lock()
            .get(&id)
            .and_then(Weak::upgrade)
        {
            return existing;
        }

        // Creating a block can write to a file, so it needs to happen outside the lock. Another
        // queue may be quicker.
        let new_block = self.create_block(entry, part, queue_bytes);
        let mut broadcasts = self.broadcast_blocks.lock();
        let Some(existing) = broadcasts.get(&id).and_then(Weak::upgrade) else {
            broadcasts.insert(id, Arc::downgrade(&new_block));
            return new_block;
        };
        drop(broadcasts);
        if let Some(hole) = self.release_block(new_block) {
            self.files.free(hole);
        }
        existing
    }

    /// Gives up a block. If this was its last holder and it was paged out, returns the file space
    /// to free.
    pub(super) fn release_block(&self, block: Arc<Block>) -> Option<FreeableRange> {
        let block = Arc::into_inner(block)?;
        if let Some(id) = &block.broadcast_id {
            self.broadcast_bytes
                .fetch_sub(block.memory_bytes(), Ordering::Relaxed);
            // A late copy of the broadcast may have got a new block already.
            if let Entry::Occupied(registered) = self.broadcast_blocks.lock().entry(**id)
                && registered.get().strong_count() == 0
            {
                registered.remove();
            }
        }
        match block.storage {
            BlockStorage::Memory(..) => None,
            BlockStorage::Paged(paged) => Some(FreeableRange::new(paged)),
        }
    }

    /// Whether [`TransientMessagePool::store_part`] would write this part to a file.
    pub(super) fn would_page_out(&self, part: &MessageRange, queue_bytes: usize) -> bool {
        if self.fits_in_memory(part, queue_bytes) {
            return false;
        }
        let is_stored = |id| self.broadcast_blocks.lock().contains_key(&id);
        !part.shared_payload_id.is_some_and(is_stored)
    }

    /// Whether a part fits into the node's budget, and into the share of it for broadcasts or for a
    /// queue that has `queue_bytes` in memory.
    fn fits_in_memory(&self, part: &MessageRange, queue_bytes: usize) -> bool {
        let used = self.memory_budget.used_bytes();
        let limit = self.memory_budget.limit_bytes();
        let len = part.range.len();
        let fits_share = if part.shared_payload_id.is_some() {
            // Broadcasts get only a quarter of the budget. Otherwise one subscriber that lags could
            // use half of it, which would lower the memory limit of all queues.
            self.broadcast_bytes.load(Ordering::Relaxed) + len <= limit / 4
        } else if used > limit / 2 {
            queue_bytes + len <= REDUCED_QUEUE_MEMORY_BYTES_MAX
        } else {
            queue_bytes + len <= QUEUE_MEMORY_BYTES_MAX
        };
        fits_share && used + len <= limit
    }

    /// Creates a block with this part of `entry`: in memory if it fits there or cannot be written,
    /// and otherwise in a file.
    fn create_block(&self, entry: &Bytes, part: &MessageRange, queue_bytes: usize) -> Arc<Block> {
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
                let mut memory = HeldMemory::new(self.memory_budget.clone());
                memory.set(bytes.len());
                BlockStorage::Memory(bytes, memory)
            }
        };

        let block = Block {
            broadcast_id: part.shared_payload_id.map(Box::new),
            storage,
        };
        if block.broadcast_id.is_some() {
            self.broadcast_bytes
                .fetch_add(block.memory_bytes(), Ordering::Relaxed);
        }
        Arc::new(block)
    }

    /// Moves bytes to a file. Returns `None` if that fails, and logs the first failure of a series.
    fn page_out(&self, bytes: &Bytes) -> Option<PagedEntry> {
        match self.files.page_out(bytes.clone()) {
            Ok(paged) => {
                self.has_logged_write_failure
                    .store(false, Ordering::Relaxed);
                Some(paged)
            }
            Err(error) => {
                let has_warned = self.has_logged_write_failure.swap(true, Ordering::Relaxed);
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
            self.memory_budget.used_bytes(),
            self.files.used(),
            self.broadcast_blocks.lock().len(),
        )
    }
}

impl Block {
    /// The block's bytes, unless they are paged out.
    pub(super) fn bytes_if_in_memory(&self) -> Option<&Bytes> {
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
    pub(super) fn bytes_charged_to_queue(&self) -> usize {
        if self.broadcast_id.is_some() {
            0
        } else {
            self.memory_bytes()
        }
    }

    /// The bytes of the node's budget that the block takes.
    fn memory_bytes(&self) -> usize {
        match &self.storage {
            BlockStorage::Memory(_, memory) => memory.bytes(),
            BlockStorage::Paged(_) => 0,
        }
    }
}
