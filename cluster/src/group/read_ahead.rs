//! Decides what the [reader threads](crate::log::reader) read for a replica, and caches what they
//! have read.
//!
//! ```text
//! an entry is not in memory ─▶ queued ─▶ one read at a time ─▶ Event::Fetched ─▶ whoever waits asks again
//!                                ▲                                                 │ uses what was read ahead
//!                                └────────── twice as many entries behind it ◀─────┘
//! ```
//!
//! Read-ahead grows for each sequential
//! reader, costs little for a reader that jumps around, and needs no registration of readers. The
//! latest result stays cached whatever its size, so whoever has asked for a read can always go on.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::Poll;

use crate::log::reader::EntriesRead;
use crate::log::{Error, LogEntry};

/// How many entries a first read takes: the requested one and the next. If the next one is used,
/// the reader is sequential.
const FIRST_READ_ENTRY_COUNT: usize = 2;

/// One read is limited to the size of the cache divided by this number. A sequential reader needs
/// room for two reads: the one that it uses, and the next.
pub(super) const READ_SIZE_CACHE_DIVISOR: usize = 8;

/// A read for an append may take this many bytes however small the cache is. With one small entry
/// for each read, followers would catch up more slowly than the log grows.
const APPEND_READ_BYTES_MIN: usize = 32 << 10;

/// The limit on the number of entries in a read for an append to a follower. There is none: only
/// their size limits the read.
const APPEND_READ_ENTRIES_MAX: usize = usize::MAX;

/// The limit for the number of cached reads, and separately for the number of queued ones. It is
/// small because both lists are searched linearly.
const QUEUED_OR_CACHED_READS_MAX: usize = 256;

/// One replica's background reads of log entries: the queued ones, the running one, and the cached
/// results.
#[derive(Default)]
pub(super) struct ReadAhead {
    /// The reads that have not started, by the index of their first entry.
    queued_reads: BTreeMap<u64, QueuedRead>,
    /// The sequence number of the read that was queued last.
    last_sequence: u64,
    running_read: Option<EntriesRead>,
    /// The results of finished reads, oldest first.
    cached_results: VecDeque<ReadResult>,
    /// The size of `cached_results`.
    cached_bytes: usize,
    /// Set if the latest read has not returned the entry that it was for.
    last_failure: Option<ReadFailure>,
}

/// A queued read of log entries that has not started yet.
#[derive(Clone, Copy)]
struct QueuedRead {
    /// Reads start in the order of this number.
    sequence: u64,
    entries_max: usize,
}

/// The entries that one read has returned.
struct ReadResult {
    /// The entries by ascending index. There is at least one.
    entries: Vec<LogEntry>,
    bytes: usize,
    /// Whether the entries after these are to be requested once a reader proves to be sequential.
    may_prefetch_next: bool,
}

/// A read that has not returned the entry that it was for.
struct ReadFailure {
    index: u64,
    /// The store's error. `None` if the entry is simply not stored.
    error: Option<Error>,
}

impl ReadResult {
    /// Where the entry with this log index is in `entries`.
    fn position(&self, index: u64) -> Option<usize> {
        self.entries
            .binary_search_by_key(&index, |entry| entry.index)
            .ok()
    }
}

impl ReadAhead {
    /// Whether a finished read has a result for this index, so that [`ReadAhead::get`] is ready.
    pub(super) fn has_result_for(&self, index: u64) -> bool {
        if self
            .last_failure
            .as_ref()
            .is_some_and(|failure| failure.index == index)
        {
            return true;
        }
        let mut newest_first = self.cached_results.iter().rev();
        newest_first.any(|result| result.position(index).is_some())
    }

    /// Returns what the store has returned for this index, or `Pending` if no read has covered it.
    /// An error is returned only once, because the next read may succeed.
    pub(super) fn get(&mut self, index: u64) -> Poll<Result<Option<LogEntry>, Error>> {
        if let Some(entry) = self.use_cached_entry(index) {
            return Poll::Ready(Ok(Some(entry)));
        }

        let Some(failure) = &mut self.last_failure else {
            return Poll::Pending;
        };
        if failure.index != index {
            return Poll::Pending;
        }
        match failure.error.take() {
            Some(error) => {
                self.last_failure = None;
                Poll::Ready(Err(error))
            }
            None => Poll::Ready(Ok(None)),
        }
    }

    /// Returns the cached entry with this index. If its use shows that the reader is sequential,
    /// requests twice as many entries after those of the same read.
    fn use_cached_entry(&mut self, index: u64) -> Option<LogEntry> {
        let mut newest_first = self.cached_results.iter_mut().rev();
        let (position, result) =
            newest_first.find_map(|result| Some((result.position(index)?, result)))?;
        let entry = result.entries[position].clone();

        // The first entry was requested explicitly, so only the use of a later one shows sequential
        // reading. A read that had room for just one entry also counts as sequential.
        let entry_count = result.entries.len();
        let is_sequential = position > 0 || entry_count == 1;
        if is_sequential && result.may_prefetch_next {
            result.may_prefetch_next = false;
            let next_index = result.entries[entry_count - 1].index + 1;
            self.request_entries(next_index, 2 * entry_count);
        }
        Some(entry)
    }

    /// Requests a read of the entry at `index`. The request is dropped if too many reads are
    /// queued; the caller repeats it after the next read has finished.
    pub(super) fn request_entry(&mut self, index: u64) {
        self.request_entries(index, FIRST_READ_ENTRY_COUNT);
    }

    /// Extends the queued read of the entry at `index` to as many entries as fit, for an append to
    /// a follower.
    pub(super) fn extend_for_append(&mut self, index: u64) {
        if let Some(read) = self.queued_reads.get_mut(&index) {
            read.entries_max = APPEND_READ_ENTRIES_MAX;
        }
    }

    /// Queues a read of up to `entries_max` entries from `first_index` on, unless that read is
    /// already queued or running, or the queue is full.
    fn request_entries(&mut self, first_index: u64, entries_max: usize) {
        if self.queued_reads.len() >= QUEUED_OR_CACHED_READS_MAX || self.is_requested(first_index) {
            return;
        }
        self.last_sequence += 1;
        let read = QueuedRead {
            sequence: self.last_sequence,
            entries_max,
        };
        self.queued_reads.insert(first_index, read);
    }

    /// Whether a read that begins with this index waits or runs.
    pub(super) fn is_requested(&self, index: u64) -> bool {
        let is_running = self
            .running_read
            .as_ref()
            .is_some_and(|read| read.indexes.start == index);
        is_running || self.queued_reads.contains_key(&index)
    }

    /// Starts the read that has waited longest, and returns it for the reader threads. Returns
    /// `None` if a read is running, or none is needed.
    ///
    /// The entries from `first_cached_index` on are in memory anyway, and are not read.
    pub(super) fn start_next_read(
        &mut self,
        first_cached_index: u64,
        cache_bytes_max: usize,
    ) -> Option<EntriesRead> {
        if self.running_read.is_some() {
            return None;
        }
        let (first_index, queued_read) = self.pop_needed_read(first_cached_index)?;

        let mut bytes_max = cache_bytes_max / READ_SIZE_CACHE_DIVISOR;
        if queued_read.entries_max == APPEND_READ_ENTRIES_MAX {
            bytes_max = bytes_max.max(APPEND_READ_BYTES_MIN);
        }
        self.running_read = Some(EntriesRead {
            indexes: first_index..first_cached_index,
            entries_max: queued_read.entries_max,
            bytes_max,
            result: Arc::default(),
        });
        self.running_read.clone()
    }

    /// Takes the oldest read out of the queue, with its first index. Drops the reads whose
    /// first entry has been read meanwhile, or lies at or after `end`.
    fn pop_needed_read(&mut self, end: u64) -> Option<(u64, QueuedRead)> {
        loop {
            let (&first_index, &read) = self
                .queued_reads
                .iter()
                .min_by_key(|(_, read)| read.sequence)?;
            self.queued_reads.remove(&first_index);
            if first_index < end && !self.has_result_for(first_index) {
                return Some((first_index, read));
            }
        }
    }

    /// Caches the result of the running read, if that is done. Returns the number of its entries.
    pub(super) fn finish_running_read(&mut self, cache_bytes_max: usize) -> usize {
        let Some(read) = &self.running_read else {
            return 0;
        };
        let Some(result) = read.result.get().cloned() else {
            return 0;
        };
        let index = read.indexes.start;
        self.running_read = None;

        let entries = match result {
            Ok(entries) => entries,
            Err(error) => {
                let error = Some(error);
                self.last_failure = Some(ReadFailure { index, error });
                return 0;
            }
        };

        let has_wanted_entry = entries.first().is_some_and(|entry| entry.index == index);
        self.last_failure = if has_wanted_entry {
            None
        } else {
            Some(ReadFailure { index, error: None })
        };

        let entry_count = entries.len();
        if entry_count > 0 {
            self.cache_result(entries, cache_bytes_max);
        }
        entry_count
    }

    /// Adds the entries of one read to the cache, and evicts the oldest results to make room. The
    /// new result stays even if it alone exceeds the limit.
    fn cache_result(&mut self, entries: Vec<LogEntry>, cache_bytes_max: usize) {
        let bytes = entries
            .iter()
            .map(|entry| size_of::<LogEntry>() + entry.data.len())
            .sum();
        self.cached_bytes += bytes;

        while self.cached_bytes > cache_bytes_max
            || self.cached_results.len() >= QUEUED_OR_CACHED_READS_MAX
        {
            let Some(oldest) = self.cached_results.pop_front() else {
                break;
            };
            self.cached_bytes -= oldest.bytes;
        }

        // Prefetching more is useless if the next result would evict this one.
        self.cached_results.push_back(ReadResult {
            entries,
            bytes,
            may_prefetch_next: bytes <= cache_bytes_max / 2,
        });
    }

    /// The size of the cached entries, in bytes.
    pub(super) fn cached_bytes(&self) -> usize {
        self.cached_bytes
    }

    /// Whether a read of log entries is queued or running.
    pub(super) fn is_reading(&self) -> bool {
        self.running_read.is_some() || !self.queued_reads.is_empty()
    }

    /// Empties the cache. The queued and running reads go on.
    pub(super) fn release_memory(&mut self) {
        self.cached_results = VecDeque::new();
        self.cached_bytes = 0;
        self.last_failure = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::GroupId;
    use crate::log::memory::{MemoryStore, RecordId};
    use crate::log::reader::{ReadKind, ReadRequest};
    use crate::log::{LogStore as _, Write};

    const END: u64 = 1_001;
    const CACHE: usize = 80_000;

    /// A log of entries of 100 bytes.
    fn store(indexes: impl Iterator<Item = u64>) -> MemoryStore {
        let store = MemoryStore::new();
        for index in indexes {
            let entries = vec![LogEntry {
                index,
                term: 1,
                kind: 0,
                data: vec![0; 100].into(),
            }];
            store
                .write(
                    &[Write::Append {
                        group: GroupId(1),
                        log_generation: 0,
                        entries,
                        previous_last_index: 0,
                    }],
                    false,
                )
                .expect("it works");
        }
        store
    }

    fn perform(read: EntriesRead, store: &MemoryStore) {
        let request = ReadRequest {
            group: GroupId(1),
            log_generation: 0,
            kind: ReadKind::Entries(read),
        };
        request.perform(store, || true);
    }

    /// Performs all wanted reads, and returns the number of their entries.
    fn settle(ahead: &mut ReadAhead, store: &MemoryStore, cache: usize) -> usize {
        let mut entries = 0;
        while let Some(read) = ahead.start_next_read(END, cache) {
            perform(read, store);
            entries += ahead.finish_running_read(cache);
            assert!(ahead.cached_bytes() <= cache || ahead.cached_results.len() == 1);
        }
        entries
    }

    /// How often a reader of these entries waits, and how many entries are read for it.
    fn cost(
        store: &MemoryStore,
        indexes: impl Iterator<Item = u64>,
        cache: usize,
    ) -> (usize, usize) {
        let mut ahead = ReadAhead::default();
        let mut waits = 0;
        let mut entries = 0;
        for index in indexes {
            if !ahead.has_result_for(index) {
                waits += 1;
                ahead.request_entry(index);
                entries += settle(&mut ahead, store, cache);
            }
            assert_eq!(
                ahead.get(index),
                Poll::Ready(store.entry(GroupId(1), 0, index))
            );
            entries += settle(&mut ahead, store, cache);
        }
        (waits, entries)
    }

    #[test]
    fn a_sequential_reader_waits_once_and_a_scattered_one_wastes_little() {
        let whole = store(1..END);
        let sparse = (1..END).step_by(5);
        assert_eq!(cost(&whole, 1..END, CACHE), (1, 1_000));
        assert_eq!(cost(&store(sparse.clone()), sparse, CACHE), (1, 200));
        assert_eq!(
            cost(
                &whole,
                (1..400).flat_map(|index| [index, index + 600]),
                CACHE
            )
            .0,
            2
        );
        assert_eq!(cost(&whole, (1..END).step_by(10), CACHE), (100, 200));
        assert_eq!(cost(&whole, 1..END, 0), (1_000, 1_000));
    }

    #[test]
    fn a_read_for_an_append_takes_many_entries_without_a_cache() {
        let mut ahead = ReadAhead::default();
        ahead.request_entry(1);
        ahead.extend_for_append(1);
        assert_eq!(
            settle(&mut ahead, &store(1..END), 0),
            APPEND_READ_BYTES_MIN.div_ceil(100)
        );
    }

    #[test]
    fn only_the_reader_of_a_damaged_or_missing_entry_finds_out() {
        let store = store((1..END).filter(|index| *index != 50));
        store.corrupt_record(RecordId::Entry(GroupId(1), 0, 20));
        cost(&store, 1..END, CACHE);
    }

    #[test]
    fn the_read_of_an_earlier_replica_is_not_taken_for_the_running_one() {
        let start = |ahead: &mut ReadAhead| {
            ahead.request_entry(1);
            ahead.start_next_read(END, CACHE).expect("it is wanted")
        };
        let mut ahead = ReadAhead::default();
        start(&mut ahead);
        perform(start(&mut ReadAhead::default()), &store(1..END));
        assert_eq!(ahead.finish_running_read(CACHE), 0);
        assert!(ahead.is_requested(1) && ahead.get(1).is_pending());
    }
}
