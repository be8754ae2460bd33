//! Decides what the [reader threads](crate::log::reader) read for a replica, and caches what they
//! have read.
//!
//! ```text
//! an entry is not in memory ─▶ wanted ─▶ one read at a time ─▶ Event::Fetched ─▶ whoever waits asks again
//!                                ▲                                                 │ uses what was read ahead
//!                                └────────── twice as many entries behind it ◀─────┘
//! ```
//!
//! A *wanted* read is one that is queued and has not started. Read-ahead grows for each sequential
//! reader, costs little for a reader that jumps around, and needs no registration of readers. The
//! latest result stays cached whatever its size, so whoever has asked for a read can always go on.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::Poll;

use crate::GroupId;
use crate::log::reader::Read;
use crate::log::{Error, LogEntry};

/// How many entries a first read takes: the requested one and the next. If the next one is used,
/// the reader is sequential.
const FIRST_ENTRIES: usize = 2;

/// One read is limited to the size of the cache divided by this number. A sequential reader needs
/// room for two reads: the one that it uses, and the next.
const READS_PER_CACHE: usize = 8;

/// A read for an append may take this many bytes however small the cache is. With one small entry
/// for each read, followers would catch up more slowly than the log grows.
const APPEND_BYTES_MIN: usize = 32 << 10;

/// The limit on the number of entries in a read for an append to a follower. There is none: only
/// their size limits the read.
const APPEND_ENTRIES: usize = usize::MAX;

/// The limit for the number of cached reads, and for the number of wanted ones. Both lists are
/// searched linearly.
const READS_MAX: usize = 256;

/// One replica's background reads of log entries: the queued ones, the running one, and the cached
/// results.
#[derive(Default)]
pub(super) struct ReadAhead {
    /// The reads that have not started, by the index of their first entry.
    wanted: BTreeMap<u64, WantedRead>,
    /// The sequence number of the read that was queued last.
    last_sequence: u64,
    running: Option<Read>,
    /// The results of finished reads, oldest first.
    results: VecDeque<ReadResult>,
    /// The size of `results`.
    bytes: usize,
    /// Set if the latest read has not returned the entry that it was for.
    failure: Option<ReadFailure>,
}

/// A queued read of log entries that has not started yet.
#[derive(Clone, Copy)]
struct WantedRead {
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
    may_read_on: bool,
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
    pub(super) fn has(&self, index: u64) -> bool {
        if self
            .failure
            .as_ref()
            .is_some_and(|failure| failure.index == index)
        {
            return true;
        }
        let mut newest_first = self.results.iter().rev();
        newest_first.any(|result| result.position(index).is_some())
    }

    /// Returns what the store has returned for this index, or `Pending` if no read has covered it.
    /// An error is returned only once, because the next read may succeed.
    pub(super) fn get(&mut self, index: u64) -> Poll<Result<Option<LogEntry>, Error>> {
        if let Some(entry) = self.use_cached_entry(index) {
            return Poll::Ready(Ok(Some(entry)));
        }

        let Some(failure) = &mut self.failure else {
            return Poll::Pending;
        };
        if failure.index != index {
            return Poll::Pending;
        }
        match failure.error.take() {
            Some(error) => {
                self.failure = None;
                Poll::Ready(Err(error))
            }
            None => Poll::Ready(Ok(None)),
        }
    }

    /// Returns the cached entry with this index. If its use shows that the reader is sequential,
    /// requests twice as many entries after those of the same read.
    fn use_cached_entry(&mut self, index: u64) -> Option<LogEntry> {
        let mut newest_first = self.results.iter_mut().rev();
        let (position, result) =
            newest_first.find_map(|result| Some((result.position(index)?, result)))?;
        let entry = result.entries[position].clone();

        // The first entry was asked for, so only the use of a later one is a sign. A read that had
        // room for just one entry gets the benefit of the doubt.
        let entry_count = result.entries.len();
        let is_sequential = position > 0 || entry_count == 1;
        if is_sequential && result.may_read_on {
            result.may_read_on = false;
            let next_index = result.entries[entry_count - 1].index + 1;
            self.want_entries(next_index, 2 * entry_count);
        }
        Some(entry)
    }

    /// Requests a read of the entry at `index`. The request is dropped if too many reads are
    /// wanted; the caller repeats it after the next read has finished.
    pub(super) fn want(&mut self, index: u64) {
        self.want_entries(index, FIRST_ENTRIES);
    }

    /// Extends the wanted read of the entry at `index` to as many entries as fit, for an append to
    /// a follower.
    pub(super) fn extend_for_append(&mut self, index: u64) {
        if let Some(read) = self.wanted.get_mut(&index) {
            read.entries_max = APPEND_ENTRIES;
        }
    }

    /// Queues a read of up to `entries_max` entries from `first_index` on, unless that read is
    /// wanted already or the queue is full.
    fn want_entries(&mut self, first_index: u64, entries_max: usize) {
        if self.wanted.len() >= READS_MAX || self.is_wanted(first_index) {
            return;
        }
        self.last_sequence += 1;
        let read = WantedRead {
            sequence: self.last_sequence,
            entries_max,
        };
        self.wanted.insert(first_index, read);
    }

    /// Whether a read that begins with this index waits or runs.
    pub(super) fn is_wanted(&self, index: u64) -> bool {
        let is_running = self
            .running
            .as_ref()
            .is_some_and(|read| read.indexes.start == index);
        is_running || self.wanted.contains_key(&index)
    }

    /// Starts the read that has waited longest, and returns it for the reader threads. Returns
    /// `None` if a read is running, or none is needed.
    ///
    /// The entries from the index `end` on are in memory anyway, and are not read.
    pub(super) fn start(
        &mut self,
        group: GroupId,
        generation: u32,
        end: u64,
        cache_bytes_max: impl FnOnce() -> usize,
    ) -> Option<Read> {
        if self.running.is_some() {
            return None;
        }
        let (first_index, wanted) = self.pop_needed_read(end)?;

        let mut bytes_max = cache_bytes_max() / READS_PER_CACHE;
        if wanted.entries_max == APPEND_ENTRIES {
            bytes_max = bytes_max.max(APPEND_BYTES_MIN);
        }
        self.running = Some(Read {
            group,
            generation,
            indexes: first_index..end,
            entries_max: wanted.entries_max,
            bytes_max,
            result: Arc::default(),
        });
        self.running.clone()
    }

    /// Takes the oldest wanted read out of the queue, with its first index. Drops the reads whose
    /// first entry has been read meanwhile, or lies at or after `end`.
    fn pop_needed_read(&mut self, end: u64) -> Option<(u64, WantedRead)> {
        loop {
            let (&first_index, &read) = self.wanted.iter().min_by_key(|(_, read)| read.sequence)?;
            self.wanted.remove(&first_index);
            if first_index < end && !self.has(first_index) {
                return Some((first_index, read));
            }
        }
    }

    /// Caches the result of the running read, if that is done. Returns the number of its entries.
    pub(super) fn finish(&mut self, cache_bytes_max: usize) -> usize {
        let Some(read) = &self.running else {
            return 0;
        };
        let Some(result) = read.result.get().cloned() else {
            return 0;
        };
        let index = read.indexes.start;
        self.running = None;

        let entries = match result {
            Ok(entries) => entries,
            Err(error) => {
                let error = Some(error);
                self.failure = Some(ReadFailure { index, error });
                return 0;
            }
        };

        let has_wanted_entry = entries.first().is_some_and(|entry| entry.index == index);
        self.failure = if has_wanted_entry {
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
        self.bytes += bytes;

        while self.bytes > cache_bytes_max || self.results.len() >= READS_MAX {
            let Some(oldest) = self.results.pop_front() else {
                break;
            };
            self.bytes -= oldest.bytes;
        }

        // Reading on is useless if the next result would evict this one.
        self.results.push_back(ReadResult {
            entries,
            bytes,
            may_read_on: bytes <= cache_bytes_max / 2,
        });
    }

    /// The size of the cached entries, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether a read of log entries is queued or running.
    pub(super) fn is_reading(&self) -> bool {
        self.running.is_some() || !self.wanted.is_empty()
    }

    /// Empties the cache. The wanted and running reads go on.
    pub(super) fn release_memory(&mut self) {
        self.results = VecDeque::new();
        self.bytes = 0;
        self.failure = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::memory::{MemoryStore, Record};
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
                        group: 1,
                        generation: 0,
                        entries,
                        stored_last: 0,
                    }],
                    false,
                )
                .expect("it works");
        }
        store
    }

    /// Performs all wanted reads, and returns the number of their entries.
    fn settle(ahead: &mut ReadAhead, store: &MemoryStore, cache: usize) -> usize {
        let mut entries = 0;
        while let Some(read) = ahead.start(1, 0, END, || cache) {
            read.perform(store, || true);
            entries += ahead.finish(cache);
            assert!(ahead.bytes() <= cache || ahead.results.len() == 1);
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
            if !ahead.has(index) {
                waits += 1;
                ahead.want(index);
                entries += settle(&mut ahead, store, cache);
            }
            assert_eq!(ahead.get(index), Poll::Ready(store.entry(1, 0, index)));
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
        ahead.want(1);
        ahead.extend_for_append(1);
        assert_eq!(
            settle(&mut ahead, &store(1..END), 0),
            APPEND_BYTES_MIN.div_ceil(100)
        );
    }

    #[test]
    fn only_the_reader_of_a_damaged_or_missing_entry_finds_out() {
        let store = store((1..END).filter(|index| *index != 50));
        store.corrupt(Record::Entry(1, 0, 20));
        cost(&store, 1..END, CACHE);
    }

    #[test]
    fn the_read_of_an_earlier_replica_is_not_taken_for_the_running_one() {
        let start = |ahead: &mut ReadAhead| {
            ahead.want(1);
            ahead.start(1, 0, END, || CACHE).expect("it is wanted")
        };
        let mut ahead = ReadAhead::default();
        start(&mut ahead);
        start(&mut ReadAhead::default()).perform(&store(1..END), || true);
        assert_eq!(ahead.finish(CACHE), 0);
        assert!(ahead.is_wanted(1) && ahead.get(1).is_pending());
    }
}
