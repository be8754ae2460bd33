//! Decides what the [reader threads](crate::log::reader) read for a replica, and caches what they
//! have read.
//!
//! ```text
//! an entry is not in memory ─▶ wanted ─▶ one read at a time ─▶ Event::Fetched ─▶ whoever waits asks again
//!                                ▲                                                 │ uses what was read ahead
//!                                └────────── twice as many entries behind it ◀─────┘
//! ```
//!
//! So read-ahead grows for each sequential reader, and costs a scattered one little, and nobody has
//! to register. The latest result stays whatever its size, so every read lets the one who has asked
//! for it go on.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::Poll;

use crate::GroupId;
use crate::log::reader::Read;
use crate::log::{Error, LogEntry};

/// A first read takes the wanted entry and the next one, whose use shows that the reader is
/// sequential.
const FIRST_ENTRIES: usize = 2;
/// One read fills one part in this many of the cache. A reader needs two parts: the one that it
/// uses, and the next.
const READ_PART: usize = 8;
/// A read for an append may take this many bytes however small the cache is. With one small entry
/// for each read, followers would catch up more slowly than the log grows.
const APPEND_BYTES_MIN: usize = 32 << 10;
/// The number of entries of a read for an append: only their size limits it.
const APPEND_ENTRIES: usize = usize::MAX;
/// The limit for cached reads, which a lookup searches one by one, and for wanted ones, which
/// [`ReadAhead::start`] does.
const READS_MAX: usize = 256;

/// One replica's reads.
#[derive(Default)]
pub(super) struct ReadAhead {
    /// By its first index, each wanted read's place in line and its number of entries.
    wanted: BTreeMap<u64, (u64, usize)>,
    places: u64,
    running: Option<Read>,
    /// The results, oldest first.
    parts: VecDeque<Part>,
    bytes: usize,
    /// The first index of the latest read if that entry was not found, with the error if there was
    /// one.
    failed: Option<(u64, Option<Error>)>,
}

struct Part {
    /// Ascending, and not empty.
    entries: Vec<LogEntry>,
    bytes: usize,
    /// Whether the entries behind these have yet to be requested.
    continues: bool,
}

impl Part {
    fn position(&self, index: u64) -> Option<usize> {
        self.entries
            .binary_search_by_key(&index, |entry| entry.index)
            .ok()
    }
}

impl ReadAhead {
    /// Whether [`ReadAhead::get`] is ready for this index.
    pub(super) fn has(&self, index: u64) -> bool {
        self.failed
            .as_ref()
            .is_some_and(|(failed, _)| *failed == index)
            || self
                .parts
                .iter()
                .rev()
                .any(|part| part.position(index).is_some())
    }

    /// What the store has returned for this index. An error is returned once, because it may pass.
    pub(super) fn get(&mut self, index: u64) -> Poll<Result<Option<LogEntry>, Error>> {
        if let Some((at, part)) = self
            .parts
            .iter_mut()
            .rev()
            .find_map(|part| Some((part.position(index)?, part)))
        {
            let entry = part.entries[at].clone();
            let len = part.entries.len();
            if (at > 0 || len == 1) && std::mem::take(&mut part.continues) {
                let next = part.entries[len - 1].index + 1;
                self.want_entries(next, 2 * len);
            }
            return Poll::Ready(Ok(Some(entry)));
        }
        match self
            .failed
            .take_if(|(failed, error)| *failed == index && error.is_some())
        {
            Some((_, Some(error))) => Poll::Ready(Err(error)),
            _ if self.failed == Some((index, None)) => Poll::Ready(Ok(None)),
            _ => Poll::Pending,
        }
    }

    /// Asks for an entry. If too many are wanted, the caller gets its place when it asks again.
    pub(super) fn want(&mut self, index: u64) {
        self.want_entries(index, FIRST_ENTRIES);
    }

    /// Makes the read that is wanted for this entry take those behind it too, for an append to a
    /// follower.
    pub(super) fn extend_for_append(&mut self, index: u64) {
        self.wanted
            .entry(index)
            .and_modify(|(_, entries)| *entries = APPEND_ENTRIES);
    }

    fn want_entries(&mut self, first: u64, entries: usize) {
        if self.wanted.len() < READS_MAX && !self.is_wanted(first) {
            self.places += 1;
            self.wanted.insert(first, (self.places, entries));
        }
    }

    /// Whether a read that begins with this index waits or runs.
    pub(super) fn is_wanted(&self, index: u64) -> bool {
        self.wanted.contains_key(&index)
            || self
                .running
                .as_ref()
                .is_some_and(|read| read.indexes.start == index)
    }

    /// The next read, unless one is running. The entries from `end` on are in memory anyway.
    pub(super) fn start(
        &mut self,
        group: GroupId,
        generation: u32,
        end: u64,
        cache_bytes_max: impl FnOnce() -> usize,
    ) -> Option<Read> {
        while self.running.is_none() {
            let (&first, &(_, entries_max)) =
                self.wanted.iter().min_by_key(|(_, (place, _))| *place)?;
            self.wanted.remove(&first);
            if first < end && !self.has(first) {
                let bytes_min = if entries_max == APPEND_ENTRIES {
                    APPEND_BYTES_MIN
                } else {
                    0
                };
                let indexes = first..end;
                let bytes_max = bytes_min.max(cache_bytes_max() / READ_PART);
                self.running = Some(Read {
                    group,
                    generation,
                    indexes,
                    entries_max,
                    bytes_max,
                    result: Arc::default(),
                });
                return self.running.clone();
            }
        }
        None
    }

    /// Caches the result of the running read, if that is done. Returns the number of its entries.
    pub(super) fn finish(&mut self, cache_bytes_max: usize) -> usize {
        let Some(read) = &self.running else { return 0 };
        let (first, Some(result)) = (read.indexes.start, read.result.get().cloned()) else {
            return 0;
        };
        let error = result.as_ref().err().cloned();
        let entries = result.unwrap_or_default();
        self.running = None;
        self.failed = entries
            .first()
            .is_none_or(|entry| entry.index != first)
            .then_some((first, error));
        if entries.is_empty() {
            return 0;
        }
        let bytes = entries
            .iter()
            .map(|entry| size_of::<LogEntry>() + entry.data.len())
            .sum();
        self.bytes += bytes;
        while (self.bytes > cache_bytes_max || self.parts.len() >= READS_MAX)
            && let Some(oldest) = self.parts.pop_front()
        {
            self.bytes -= oldest.bytes;
        }
        let len = entries.len();
        self.parts.push_back(Part {
            entries,
            bytes,
            continues: bytes <= cache_bytes_max / 2,
        });
        len
    }

    /// The size of the cached entries, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Empties the cache. The wanted and running reads go on.
    pub(super) fn is_reading(&self) -> bool {
        self.running.is_some() || !self.wanted.is_empty()
    }

    pub(super) fn release_memory(&mut self) {
        (self.parts, self.bytes, self.failed) = Default::default();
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
            assert!(ahead.bytes() <= cache || ahead.parts.len() == 1);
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
