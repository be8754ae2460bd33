//! The `Storage` for raft-rs: serves the tail of the log from memory, and older entries from the
//! store.
//!
//! An entry is readable as soon as it is appended, even before it is synced. So the cache keeps
//! every entry until the writer reports it as persisted.
//!
//! raft-rs gets entries with placeholders (see [`super::codec`]); the payloads stay here.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;

use bytes::Bytes;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use warren_proto::transport::LogSummary;

use super::codec::{self, EntryId};
use super::read_ahead::ReadAhead;
use super::snapshot_retries::SnapshotRetries;
use super::terms;
use super::types::{Cache, Error, Options};
use crate::GroupId;
use crate::log::reader::Read;
use crate::log::{LogEntry, LogStore, ReplicaState};

/// The capacity of the cache for single entries read from the store.
const READ_CACHE_ENTRIES: usize = 8;
/// How many range reads are cached until the end of a poll: one for each follower, and one for
/// applying.
const RECENT_READS_MAX: usize = 4;
/// The size limit for the read cache, in bytes. Its newest entry is kept even if it is larger.
const READ_CACHE_BYTES: usize = 2 << 20;

/// The limit for all groups' caches together, as a multiple of one cache's size limit. Above it,
/// all caches are small.
const FULL_CACHES_MAX: usize = 32;
/// A small cache has one part in this many of the normal size.
const SMALL_CACHE_PART: usize = 16;

/// How many of the entries that are persisted and applied stay in the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retention {
    /// For a leader, which reads entries again to deliver them and to send them to followers that
    /// are behind.
    Full,
    /// For a follower, which only needs them if it is elected.
    Small,
    /// For an idle replica.
    Nothing,
}

/// The size of several groups' caches together, in bytes.
#[derive(Debug)]
pub struct CachesSize {
    bytes: AtomicUsize,
    bytes_max: usize,
}

impl CachesSize {
    /// Above a total of `bytes_max`, each group shrinks its cache, even if few caches are full.
    /// Above twice that, groups only keep the entries that are not persisted or not applied.
    pub fn with_limit(bytes_max: usize) -> Self {
        let bytes = AtomicUsize::new(0);
        Self { bytes, bytes_max }
    }

    /// Whether the caches hold so much that groups keep only the entries that are not persisted or
    /// not applied.
    pub(super) fn is_exhausted(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > self.bytes_max.saturating_mul(2)
    }
}

impl Default for CachesSize {
    fn default() -> Self {
        Self::with_limit(usize::MAX)
    }
}

/// One replica's log and the small state that goes with it.
pub(super) struct LogView {
    store: Arc<dyn LogStore>,
    group: GroupId,
    /// The replica state that is persisted beside the entries. Its `commit` lags behind the commit
    /// index in raft-rs.
    pub(super) state: ReplicaState,
    /// The cached entries: the contiguous end of the log, up to `last_index`.
    cache: VecDeque<LogEntry>,
    cache_bytes: usize,
    cache_bytes_max: usize,
    /// The total cache size of all groups that share the limit.
    caches_size: Arc<CachesSize>,
    /// This cache's share of `caches_size`.
    counted_bytes: usize,
    last_index: u64,
    /// The index up to which entries are written to the store.
    persisted: u64,
    /// The last few entries that were read back, newest at the end.
    reads: VecDeque<LogEntry>,
    /// The total number of single entries read from the store.
    pub(super) reads_total: u64,
    /// The ranges of entries that raft-rs has just read from the store. Their payloads will be
    /// needed next.
    recent_reads: RefCell<VecDeque<Vec<LogEntry>>>,
    read_ahead: RefCell<ReadAhead>,
    /// An append to a follower waits for a read.
    pub(super) append_waits: Cell<bool>,
    /// The payloads of entries that were passed to raft-rs and are not appended to the log yet.
    held_payloads: BTreeMap<EntryId, Bytes>,
    /// A member needs a snapshot, but the stored one was taken before it joined.
    pub(super) snapshot_wanted: Cell<bool>,
    pub(super) snapshot_retries: SnapshotRetries,
    /// Whether the snapshot is renewed before it is sent, so that few shared bodies follow it in
    /// appends.
    pub(super) renewal: Cell<Renewal>,
    /// The error of a read that raft-rs requested. raft-rs would panic on the error and lose the
    /// reason, so it was given a dummy result instead. All later output of raft-rs must be
    /// discarded.
    failed: Cell<Option<crate::log::Error>>,
}

/// Each sending of a snapshot goes through these steps once, so a busy group cannot put it off for
/// ever.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Renewal {
    Unasked,
    Wanted,
    Done,
}

impl Drop for LogView {
    fn drop(&mut self) {
        self.caches_size
            .bytes
            .fetch_sub(self.counted_bytes, Ordering::Relaxed);
    }
}

impl LogView {
    /// The index at which the stored log ends.
    pub(super) fn find_last_index(
        store: &dyn LogStore,
        group: GroupId,
        state: &ReplicaState,
    ) -> Result<u64, Error> {
        let last_index = stored_last(store, group, state)?;
        if last_index < state.commit {
            // raft-rs would panic. A commit index is only stored with or after the entries that it
            // covers.
            return Err(Error::Lost {
                group,
                last_index,
                commit: state.commit,
            });
        }
        Ok(last_index)
    }

    pub(super) fn new(
        store: Arc<dyn LogStore>,
        group: GroupId,
        state: ReplicaState,
        last_index: u64,
        options: &Options,
    ) -> Self {
        Self {
            store,
            group,
            state,
            cache: VecDeque::new(),
            cache_bytes: 0,
            cache_bytes_max: options.cache_bytes_max,
            caches_size: options.caches_size.clone(),
            counted_bytes: 0,
            last_index,
            persisted: last_index,
            reads: VecDeque::new(),
            reads_total: 0,
            recent_reads: RefCell::default(),
            read_ahead: RefCell::default(),
            append_waits: Cell::new(false),
            held_payloads: BTreeMap::new(),
            snapshot_wanted: Cell::new(false),
            snapshot_retries: SnapshotRetries::default(),
            renewal: Cell::new(Renewal::Unasked),
            failed: Cell::new(None),
        }
    }

    /// The index of the last entry that was handed to the writer.
    pub(super) fn stored_last(&self) -> u64 {
        self.last_index
    }

    pub(super) fn store(&self) -> &Arc<dyn LogStore> {
        &self.store
    }

    /// Keeps an entry's payload, for which raft-rs only gets a placeholder, until the entry is
    /// appended to the log or [`Self::release_payloads`] is called.
    pub(super) fn hold_payload(&mut self, entry_id: EntryId, payload: Bytes) {
        self.held_payloads.insert(entry_id, payload);
    }

    /// Returns the error of a failed read. After one, the output of raft-rs must not be used.
    pub(super) fn check(&self) -> Result<(), crate::log::Error> {
        self.failed.take().map_or(Ok(()), Err)
    }

    /// At the end of a poll, drops the payloads that were kept for raft-rs's placeholders, and the
    /// cached range reads.
    pub(super) fn release_payloads(&mut self) {
        self.held_payloads.clear();
        self.recent_reads.get_mut().clear();
    }

    /// Converts entries from raft-rs to log entries, replacing each placeholder with its payload
    /// from `held_payloads`.
    pub(super) fn attach_payloads(&mut self, entries: Vec<Entry>) -> Vec<LogEntry> {
        let with_payload = |entry: Entry| {
            let entry_id = EntryId::of(&entry);
            let data = match codec::placeholder_len(&entry) {
                None => Bytes::from(entry.data),
                Some(len) => {
                    let payload = self
                        .held_payloads
                        .remove(&entry_id)
                        .expect("a payload arrives before its entry");
                    assert_eq!(
                        payload.len(),
                        len,
                        "the payload of another entry at {entry_id:?}"
                    );
                    payload
                }
            };
            LogEntry {
                index: entry_id.index,
                term: entry_id.term,
                kind: kind(entry.entry_type),
                data,
            }
        };
        entries.into_iter().map(with_payload).collect()
    }

    /// Looks up the payload of an entry for which raft-rs only has a placeholder.
    pub(super) fn payload(&mut self, entry_id: EntryId) -> Result<Bytes, crate::log::Error> {
        if let Some(payload) = self.held_payloads.get(&entry_id) {
            return Ok(payload.clone());
        }
        match self.entry(entry_id.index)? {
            Some(entry) => {
                assert_eq!(
                    entry.term, entry_id.term,
                    "group {}: the log contradicts raft's",
                    self.group
                );
                Ok(entry.data)
            }
            None => Err(crate::log::Error::Missing {
                group: self.group,
                index: entry_id.index,
            }),
        }
    }

    /// Appends `entries`, which must be contiguous and after the compacted part, and truncates any
    /// conflicting tail. Returns the previous last index.
    pub(super) fn append(&mut self, entries: &[LogEntry]) -> u64 {
        let stored_last = self.last_index;
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            return stored_last;
        };
        assert!(
            first.index > self.state.compacted_index,
            "an append below the compacted log"
        );
        assert!(
            first.index <= self.last_index + 1,
            "an append that leaves a gap"
        );
        assert_eq!(
            last.index - first.index + 1,
            entries.len() as u64,
            "appended entries are contiguous"
        );
        while self
            .cache
            .back()
            .is_some_and(|entry| entry.index >= first.index)
        {
            if let Some(entry) = self.cache.pop_back() {
                self.cache_bytes -= entry.data.len();
            }
        }
        if first.index <= stored_last {
            self.read_ahead.take();
        }
        self.reads.retain(|entry| entry.index < first.index);
        self.recent_reads.get_mut().clear();
        self.persisted = self.persisted.min(first.index - 1);
        for entry in entries {
            self.cache_bytes += entry.data.len();
            self.cache.push_back(entry.clone());
        }
        self.last_index = last.index;
        // Entries that wait for the disk count too, although they cannot be evicted.
        self.count_cache();
        stored_last
    }

    /// Records that the writer has persisted all entries up to `index`.
    pub(super) fn persisted(&mut self, index: u64) {
        self.persisted = self.persisted.max(index.min(self.last_index));
    }

    /// Evicts cached entries that are persisted and applied, oldest first, until the cache is as
    /// small as `retention` says.
    pub(super) fn evict(&mut self, applied: u64, retention: Retention) {
        let keep = match retention {
            Retention::Full => {
                self.count_cache();
                self.cache_limit()
            }
            Retention::Small => self.cache_bytes_max / SMALL_CACHE_PART,
            Retention::Nothing => 0,
        };
        self.shrink(applied, keep);
        if retention == Retention::Nothing {
            self.reads.clear();
            self.read_ahead.get_mut().release_memory();
            self.cache.shrink_to_fit();
        }
    }

    /// Evicts all entries that are persisted and applied if there are so many small caches that
    /// they take as much again as the full ones may.
    pub(super) fn enforce_total(&mut self, applied: u64) {
        if self.caches_size.is_exhausted() {
            self.shrink(applied, 0);
        }
    }

    fn shrink(&mut self, applied: u64, keep: usize) {
        while (self.cache_bytes > keep || keep == 0)
            && let Some(entry) = self.cache.front()
            && entry.index <= self.persisted.min(applied)
        {
            self.cache_bytes -= entry.data.len();
            self.cache.pop_front();
        }
        self.count_cache();
    }

    /// The size limit for a leader's cache, which is lower while all groups together cache much.
    fn cache_limit(&self) -> usize {
        let total_max = self
            .cache_bytes_max
            .saturating_mul(FULL_CACHES_MAX)
            .min(self.caches_size.bytes_max);
        match self.caches_size.bytes.load(Ordering::Relaxed) <= total_max {
            true => self.cache_bytes_max,
            false => self.cache_bytes_max / SMALL_CACHE_PART,
        }
    }

    /// Updates this replica's part in the total size of all replicas' entry caches.
    fn count_cache(&mut self) {
        let bytes = self.cache_bytes + self.read_ahead.get_mut().bytes();
        let before = std::mem::replace(&mut self.counted_bytes, bytes);
        // The addition wraps around, so it subtracts if the cache has shrunk.
        self.caches_size
            .bytes
            .fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
    }

    /// Replaces the log and the replica state with the snapshot that was staged under
    /// `state.generation`.
    pub(super) fn reset(&mut self, state: ReplicaState) {
        self.cache.clear();
        self.cache_bytes = 0;
        self.reads.clear();
        self.recent_reads.get_mut().clear();
        self.read_ahead.take();
        self.last_index = state.snapshot_index;
        self.persisted = state.snapshot_index;
        self.state = state;
    }

    /// Reads the entry at `index`, even in the compacted part of the log. `None` if the entry is
    /// not stored.
    pub(super) fn entry(&mut self, index: u64) -> Result<Option<LogEntry>, crate::log::Error> {
        if let Some(entry) = self.cached(index) {
            return Ok(Some(entry.clone()));
        }
        if let Some(entry) = self.reads.iter().rev().find(|entry| entry.index == index) {
            return Ok(Some(entry.clone()));
        }
        for entries in self.recent_reads.get_mut().iter().rev() {
            let at = entries
                .first()
                .and_then(|first| index.checked_sub(first.index));
            if let Some(entry) = at.and_then(|at| entries.get(usize::try_from(at).ok()?)) {
                return Ok(Some(entry.clone()));
            }
        }
        if let Poll::Ready(read) = self.read_ahead.get_mut().get(index) {
            return read;
        }
        let read = self.store.entry(self.group, self.state.generation, index)?;
        Ok(read.inspect(|entry| self.keep_read(entry.clone())))
    }

    fn keep_read(&mut self, entry: LogEntry) {
        self.reads_total += 1;
        self.reads.push_back(entry);
        while self.reads.len() > READ_CACHE_ENTRIES
            || (self.reads.len() > 1
                && self
                    .reads
                    .iter()
                    .map(|entry| entry.data.len())
                    .sum::<usize>()
                    > READ_CACHE_BYTES)
        {
            self.reads.pop_front();
        }
    }

    /// See [`super::GroupCore::fetch`].
    pub(super) fn fetch(&mut self, index: u64) -> bool {
        if index >= self.cache_first()
            || self.reads.iter().rev().any(|entry| entry.index == index)
            || self.read_ahead.get_mut().has(index)
        {
            return true;
        }
        let Poll::Ready(read) = self.poll_entry(index) else {
            return false;
        };
        if let Ok(Some(entry)) = read {
            self.keep_read(entry);
        }
        true
    }

    /// Reads an entry that was read ahead or that the store has in memory, and requests any other.
    fn poll_entry(&self, index: u64) -> Poll<Result<Option<LogEntry>, crate::log::Error>> {
        let mut read_ahead = self.read_ahead.borrow_mut();
        let mut read = read_ahead.get(index);
        if read.is_pending() && !read_ahead.is_wanted(index) {
            read = self
                .store
                .entry_from_memory(self.group, self.state.generation, index);
        }
        if read.is_pending() {
            read_ahead.want(index);
        }
        read
    }

    /// Reads the entries for an append to a follower, as far as they are in memory.
    fn poll_entries(
        &self,
        indexes: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, crate::log::Error> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for index in indexes {
            let Poll::Ready(entry) = self.poll_entry(index)? else {
                self.read_ahead.borrow_mut().extend_for_append(index);
                self.append_waits.set(true);
                break;
            };
            let entry = entry.ok_or(crate::log::Error::Missing {
                group: self.group,
                index,
            })?;
            bytes += entry.data.len();
            if bytes <= bytes_max || entries.is_empty() {
                entries.push(entry);
            }
            if bytes > bytes_max {
                break;
            }
        }
        Ok(entries)
    }

    /// The size of the shared bodies in the stored entries, in bytes.
    pub(super) fn shared_bytes(&self) -> u64 {
        self.store.shared_bytes(self.group, self.state.generation)
    }

    pub(super) fn next_read(&mut self) -> Option<Read> {
        let read_ahead = &mut *self.read_ahead.borrow_mut();
        read_ahead.start(
            self.group,
            self.state.generation,
            self.cache_first(),
            || self.cache_limit(),
        )
    }

    /// Whether a read is wanted or running.
    pub(super) fn is_reading(&self) -> bool {
        self.read_ahead.borrow().is_reading()
    }

    pub(super) fn finish_read(&mut self) {
        self.reads_total += self.read_ahead.borrow_mut().finish(self.cache_limit()) as u64;
        self.count_cache();
    }

    /// The cache's statistics.
    pub(super) fn cache(&self) -> Cache {
        let bytes = (self.cache_bytes + self.read_ahead.borrow().bytes()) as u64;
        Cache {
            first_index: self.cache_first(),
            bytes,
            reads: self.reads_total,
        }
    }

    fn cache_first(&self) -> u64 {
        self.cache
            .front()
            .map_or(self.last_index + 1, |entry| entry.index)
    }

    fn cached(&self, index: u64) -> Option<&LogEntry> {
        let first = self.cache.front()?.index;
        self.cache
            .get(usize::try_from(index.checked_sub(first)?).ok()?)
    }

    /// The first entries of `low..high`. With `may_defer`, none if the first one has to be fetched.
    fn range(
        &self,
        low: u64,
        high: u64,
        bytes_max: u64,
        may_defer: bool,
    ) -> Result<Vec<Entry>, crate::log::Error> {
        let cache_first = self.cache_first();
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let mut bytes = 0;
        let mut entries = Vec::new();
        if low < cache_first {
            let indexes = low..high.min(cache_first);
            let stored = match may_defer {
                true => self.poll_entries(indexes, bytes_max)?,
                false => {
                    self.store
                        .entries(self.group, self.state.generation, indexes, bytes_max)?
                }
            };
            let missing = |index| crate::log::Error::Missing {
                group: self.group,
                index,
            };
            for (expected, entry) in (low..).zip(&stored) {
                if entry.index != expected {
                    return Err(missing(expected));
                }
            }
            // Report missing entries as an error: with an empty result, raft-rs would retry
            // forever.
            if stored.is_empty() && low < high {
                return if may_defer {
                    Ok(entries)
                } else {
                    Err(missing(low))
                };
            }
            bytes = stored.iter().map(|entry| entry.data.len()).sum();
            let whole = low + stored.len() as u64 == high.min(cache_first);
            entries.extend(stored.iter().map(to_raft));
            let mut recent_reads = self.recent_reads.borrow_mut();
            recent_reads.push_back(stored);
            if recent_reads.len() > RECENT_READS_MAX {
                recent_reads.pop_front();
            }
            if !whole {
                return Ok(entries);
            }
        }
        for index in low.max(cache_first)..high {
            let Some(entry) = self.cached(index) else {
                break;
            };
            bytes += entry.data.len();
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(to_raft(entry));
        }
        Ok(entries)
    }
}

/// The index at which a stored log ends, including entries that await their repair.
pub(super) fn stored_last(
    store: &dyn LogStore,
    group: GroupId,
    state: &ReplicaState,
) -> Result<u64, crate::log::Error> {
    let stored = store.last_index(group, state.generation)?.unwrap_or(0);
    Ok(stored
        .max(state.snapshot_index)
        .max(state.unverified_end.saturating_sub(1)))
}

/// Converts a log entry for raft-rs, replacing its payload with a placeholder.
fn to_raft(entry: &LogEntry) -> Entry {
    Entry {
        entry_type: i32::from(entry.kind),
        term: entry.term,
        index: entry.index,
        data: if i32::from(entry.kind) == EntryType::EntryNormal as i32 {
            codec::placeholder(&entry.data)
        } else {
            entry.data.to_vec()
        },
        ..Entry::default()
    }
}

fn kind(entry_type: i32) -> u8 {
    u8::try_from(entry_type).expect("raft-rs has three types of entries")
}

impl Storage for LogView {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let state = &self.state;
        let hard_state = HardState {
            term: state.term,
            vote: state.vote,
            commit: state.commit.max(state.snapshot_index),
        };
        let conf_state = ConfState {
            voters: state.voters.clone(),
            learners: state.learners.clone(),
            ..ConfState::default()
        };
        Ok(RaftState::new(hard_state, conf_state))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.state.compacted_index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        let entries = self.range(
            low,
            high,
            max_size.into().unwrap_or(u64::MAX),
            context.can_async(),
        );
        if context.can_async() && low < high && entries.as_ref().is_ok_and(Vec::is_empty) {
            return Err(raft::Error::Store(StorageError::LogTemporarilyUnavailable));
        }
        Ok(entries.unwrap_or_else(|error| {
            self.failed.set(Some(error));
            Vec::new()
        }))
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.state.snapshot_index {
            return Ok(self.state.snapshot_term);
        }
        if index == self.state.compacted_index {
            return Ok(self.state.compacted_term);
        }
        if index < self.state.compacted_index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        if index > self.last_index {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        Ok(terms::at(&self.state.terms, index))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.state.compacted_index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last_index)
    }

    /// Returns only the snapshot's metadata, and the entries' terms. The state and the live entries
    /// are sent on a separate stream.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        if !self.snapshot_retries.is_due(to) {
            return Err(raft::Error::Store(
                StorageError::SnapshotTemporarilyUnavailable,
            ));
        }
        let state = &self.state;
        if !state.voters.contains(&to) && !state.learners.contains(&to) {
            // Ask for a new snapshot: the receiver would reject one that does not list it as a
            // member.
            self.snapshot_wanted.set(true);
            return Err(raft::Error::Store(
                StorageError::SnapshotTemporarilyUnavailable,
            ));
        }
        if state.snapshot_index == 0 || state.snapshot_index < request_index {
            return Err(raft::Error::Store(
                StorageError::SnapshotTemporarilyUnavailable,
            ));
        }
        if self.renewal.replace(Renewal::Unasked) != Renewal::Done && self.shared_bytes() > 0 {
            self.renewal.set(Renewal::Wanted);
            return Err(raft::Error::Store(
                StorageError::SnapshotTemporarilyUnavailable,
            ));
        }
        let log = LogSummary {
            terms: state.terms.clone(),
            lost: state.lost.clone(),
            ..LogSummary::default()
        };
        let mut snapshot = Snapshot {
            data: prost::Message::encode_to_vec(&log),
            ..Snapshot::default()
        };
        let metadata = snapshot.mut_metadata();
        metadata.index = state.snapshot_index;
        metadata.term = state.snapshot_term;
        metadata.set_conf_state(ConfState {
            voters: state.voters.clone(),
            learners: state.learners.clone(),
            ..ConfState::default()
        });
        Ok(snapshot)
    }
}
