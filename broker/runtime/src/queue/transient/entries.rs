//! A transient queue's substitute for a log: each entry holds the batches that arrived in one mailbox message. Entries
//! are kept in memory up to a limit, and paged out to a file beyond it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use warren_core::queue::machine::LogRef;

use super::paging::{Hole, Paged, PagingFiles};

/// The maximum number of bytes that a queue keeps in memory. Further entries are paged out to a file.
const QUEUE_MEMORY_MAX: usize = 2 << 20;
/// If the node's transient queues together hold more bytes than this, each is limited to [`SMALL_QUEUE_MEMORY_MAX`].
const NODE_MEMORY_MAX: usize = 32 * QUEUE_MEMORY_MAX;
const SMALL_QUEUE_MEMORY_MAX: usize = QUEUE_MEMORY_MAX / 16;

pub(super) struct Entries {
    /// Each entry with its time, by index.
    entries: BTreeMap<u64, (u64, Entry)>,
    files: Arc<PagingFiles>,
    /// The size of the entries that are in memory, in bytes.
    memory: usize,
    /// The entry that was last read from a file: the next message is often in it too.
    last_read: RefCell<Option<(u64, Bytes)>>,
    /// File space of removed entries that was not freed yet.
    hole: Option<Hole>,
    /// Whether a failed write was already logged.
    has_warned: bool,
}

enum Entry {
    Memory(Bytes),
    Paged(Paged),
}

impl Entries {
    pub(super) fn new(files: Arc<PagingFiles>) -> Self {
        Self {
            entries: BTreeMap::new(),
            files,
            memory: 0,
            last_read: RefCell::default(),
            hole: None,
            has_warned: false,
        }
    }

    /// Whether an entry of `len` bytes would have to be paged out while the disk does not keep up.
    pub(super) fn must_wait(&self, len: usize) -> bool {
        !self.fits_in_memory(len) && self.files.is_backlogged(len)
    }

    fn fits_in_memory(&self, len: usize) -> bool {
        let memory_max = if self.files.memory() > NODE_MEMORY_MAX { SMALL_QUEUE_MEMORY_MAX } else { QUEUE_MEMORY_MAX };
        self.memory + len <= memory_max
    }

    pub(super) fn insert(&mut self, index: u64, time_ms: u64, bytes: Bytes) {
        if !self.fits_in_memory(bytes.len()) {
            match self.files.write(bytes.clone()) {
                Ok(paged) => {
                    self.entries.insert(index, (time_ms, Entry::Paged(paged)));
                    return;
                }
                Err(error) if !self.has_warned => {
                    self.has_warned = true;
                    tracing::warn!(%error, "messages of a transient queue stay in memory: they cannot be written to a file");
                }
                Err(_) => {}
            }
        }
        self.set_memory(self.memory + bytes.len());
        self.entries.insert(index, (time_ms, Entry::Memory(bytes)));
    }

    pub(super) fn remove(&mut self, index: u64) {
        match self.entries.remove(&index).map(|(_, entry)| entry) {
            Some(Entry::Memory(bytes)) => self.set_memory(self.memory - bytes.len()),
            Some(Entry::Paged(paged)) => self.free(paged),
            None => {}
        }
    }

    fn free(&mut self, paged: Paged) {
        let freed = Hole::new(paged);
        let freed = match &mut self.hole {
            Some(hole) => hole.extend(freed).err(),
            None => Some(freed),
        };
        if let Some(before) = freed.and_then(|freed| self.hole.replace(freed)) {
            self.files.free(before);
        }
    }

    /// Drops the read cache and frees the file space of removed entries.
    pub(super) fn end_round(&mut self) {
        self.last_read.get_mut().take();
        if let Some(hole) = self.hole.take() {
            self.files.free(hole);
        }
    }

    /// The publish payload at `at`.
    pub(super) fn payload(&self, at: LogRef) -> Option<Bytes> {
        Some(payload_at(&self.entry(at.index)?, at))
    }

    /// Like [`Entries::payload`], but returns `None` instead of panicking if the file cannot be read.
    pub(super) fn try_payload(&self, at: LogRef) -> Option<Bytes> {
        match &self.entries.get(&at.index)?.1 {
            Entry::Memory(bytes) => Some(payload_at(bytes, at)),
            Entry::Paged(paged) => Some(payload_at(&paged.read().ok()?, at)),
        }
    }

    /// Returns a whole entry. Panics if its file cannot be read, which deletes this queue and no other: the queue is
    /// useless without its messages.
    pub(super) fn entry(&self, index: u64) -> Option<Bytes> {
        let paged = match &self.entries.get(&index)?.1 {
            Entry::Memory(bytes) => return Some(bytes.clone()),
            Entry::Paged(paged) => paged,
        };
        let mut last_read = self.last_read.borrow_mut();
        if let Some((_, bytes)) = last_read.as_ref().filter(|(last, _)| *last == index) {
            return Some(bytes.clone());
        }
        let bytes = paged.read();
        let bytes = bytes.unwrap_or_else(|error| panic!("messages that were paged to a file cannot be read: {error}"));
        *last_read = Some((index, bytes.clone()));
        Some(bytes)
    }

    /// When an entry was applied.
    pub(super) fn time_ms(&self, index: u64) -> Option<u64> {
        self.entries.get(&index).map(|(time_ms, _)| *time_ms)
    }

    /// The size of the entries that are in memory, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.memory
    }

    fn set_memory(&mut self, memory: usize) {
        self.files.count_memory(self.memory, memory);
        self.memory = memory;
    }
}

impl Drop for Entries {
    fn drop(&mut self) {
        for entry in std::mem::take(&mut self.entries).into_values() {
            if let (_, Entry::Paged(paged)) = entry {
                self.free(paged);
            }
        }
        self.end_round();
        self.set_memory(0);
    }
}

/// The publish payload at `at` in its entry.
pub(super) fn payload_at(entry: &Bytes, at: LogRef) -> Bytes {
    let start = at.offset as usize;
    entry.slice(start..start + at.len as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(files: &Arc<PagingFiles>) -> Entries {
        Entries::new(Arc::clone(files))
    }

    fn bytes(index: u64, len: usize) -> Bytes {
        (0..len).map(|at| (index as usize + at) as u8).collect()
    }

    #[test]
    fn what_does_not_fit_into_memory_is_read_from_a_file() {
        let files = Arc::new(PagingFiles::new(std::env::temp_dir()));
        let mut queue = entries(&files);
        for index in 1..=100 {
            queue.insert(index, 0, bytes(index, 100_000));
        }
        assert!((1_900_000..=QUEUE_MEMORY_MAX).contains(&queue.memory()), "{}", queue.memory());
        for index in 1..=100 {
            let whole = bytes(index, 100_000);
            assert_eq!(queue.entry(index), Some(whole.clone()), "entry {index}");
            let at = LogRef { index, offset: 5, len: 10 };
            assert_eq!(queue.payload(at), Some(whole.slice(5..15)), "entry {index}");
        }
        for index in 1..=100 {
            queue.remove(index);
        }
        assert_eq!((queue.memory(), files.memory(), queue.entry(1)), (0, 0, None));
    }

    #[test]
    fn many_queues_keep_less_in_memory_each() {
        let files = Arc::new(PagingFiles::new(std::env::temp_dir()));
        let mut queues: Vec<Entries> = (0..100).map(|_| entries(&files)).collect();
        for queue in &mut queues {
            for index in 0..30 {
                queue.insert(index, 0, bytes(index, 100_000));
            }
        }
        let total = queues.iter().map(Entries::memory).sum::<usize>();
        assert_eq!(total, files.memory());
        assert!((NODE_MEMORY_MAX..NODE_MEMORY_MAX + 100 * QUEUE_MEMORY_MAX / 16).contains(&total), "{total}");
        drop(queues);
        assert_eq!(files.memory(), 0);
    }

    #[test]
    fn without_a_file_messages_stay_in_memory() {
        let files = Arc::new(PagingFiles::new("/nowhere".into()));
        let mut queue = entries(&files);
        for index in 0..30 {
            queue.insert(index, 0, bytes(index, 100_000));
        }
        assert_eq!(queue.memory(), 3_000_000);
        assert_eq!(queue.entry(29), Some(bytes(29, 100_000)));
    }
}
