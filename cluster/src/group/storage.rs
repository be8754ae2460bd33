//! The `Storage` for raft-rs: serves the tail of the log from memory, and older entries from the
//! store.
//!
//! An entry is readable as soon as it is appended, even before it is synced. So the cache keeps
//! every entry until the writer reports it as persisted.
//!
//! raft-rs gets entries with *placeholders*, which hold only the length of the payload (see
//! [`super::codec`]). The payloads stay here. A *poll* is one call of `GroupCore::poll`.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;

use bytes::Bytes;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use warren_proto::transport::LogSummary;

use super::codec::{self, EntryId};
use super::read_ahead::{READ_SIZE_CACHE_DIVISOR, ReadAhead};
use super::slices::{MessageRead, SliceReads};
use super::snapshot_retries::SnapshotRetries;
use super::types::{CacheStats, Error, Options};
use super::{entry, terms};
use crate::log::reader::{ReadKind, ReadRequest};
use crate::log::{self, LogEntry, LogStore, ReplicaState, SliceId};
use crate::{GroupId, NodeId};

/// The capacity of the cache for single entries read from the store.
const SINGLE_READ_CACHE_ENTRIES_MAX: usize = 8;

/// The size limit for the cache of single entries, in bytes. Its newest entry is kept even if it is
/// larger.
const SINGLE_READ_CACHE_BYTES_MAX: usize = 2 << 20;

/// How many of the entry ranges that raft-rs has read from the store are cached until the end of a
/// poll: one for each follower, and one for applying.
const CACHED_RANGE_READS_MAX: usize = 4;

/// The limit for all groups' entry caches together, as a multiple of one cache's size limit. Above
/// it, leaders too shrink their caches to a follower's size.
const TOTAL_CACHE_SIZE_FACTOR: usize = 32;

/// The entry cache of a follower, or of any replica while memory is short, has the normal size
/// divided by this number.
const SMALL_CACHE_DIVISOR: usize = 16;

/// How many of the entries that are persisted and applied stay in the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CacheRetention {
    /// Keep up to the cache's full size. For a leader, which reads entries again to deliver their
    /// messages and to send them to followers that are behind.
    Full,
    /// Keep a fraction of the cache's size. For a follower, which needs applied entries only if it
    /// is elected.
    Small,
    /// Keep no applied entries. For an idle replica.
    Nothing,
}

/// The memory budget that the log entry caches of several groups share: their total size, and its
/// limit, in bytes.
#[derive(Debug)]
pub struct SharedCacheBudget {
    used_bytes: AtomicUsize,
    bytes_max: usize,
}

impl SharedCacheBudget {
    /// Creates the counter for caches that share the limit `bytes_max`.
    ///
    /// Above that total, each group shrinks its cache, even if few caches are full. Above twice
    /// that, groups only keep the entries that are not persisted or not applied.
    pub fn with_limit(bytes_max: usize) -> Self {
        let used_bytes = AtomicUsize::new(0);
        Self {
            used_bytes,
            bytes_max,
        }
    }

    /// Whether the caches hold so much that groups keep only the entries that are not persisted or
    /// not applied.
    pub(super) fn is_exhausted(&self) -> bool {
        self.used_bytes.load(Ordering::Relaxed) > self.bytes_max.saturating_mul(2)
    }
}

impl Default for SharedCacheBudget {
    fn default() -> Self {
        Self::with_limit(usize::MAX)
    }
}

/// One replica's log as raft-rs sees it: the stored entries, the caches in front of them, and the
/// replica state.
///
/// raft-rs reads through a shared reference, so the fields that its reads change are cells.
pub(super) struct RaftLogStorage {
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
    cache_budget: Arc<SharedCacheBudget>,
    /// The bytes that this replica has added to the total in `cache_budget`.
    bytes_charged_to_budget: usize,
    /// The index of the last entry that was handed to the writer.
    last_index: u64,
    /// The index up to which entries are written to the store.
    persisted_index: u64,
    /// The last few entries that were read from the store one by one, newest at the end.
    single_read_cache: VecDeque<LogEntry>,
    /// The total number of entries and slices that were read singly or by the reader threads.
    pub(super) disk_read_count: u64,
    /// The ranges of entries that raft-rs has just read from the store. Their payloads will be
    /// needed next.
    range_read_cache: RefCell<VecDeque<Vec<LogEntry>>>,
    read_ahead: RefCell<ReadAhead>,
    slice_reads: SliceReads,
    /// Whether an append to a follower waits for entries that the reader threads have yet to read.
    pub(super) is_append_awaiting_read: Cell<bool>,
    /// The payloads of entries that were passed to raft-rs and are not appended to the log yet.
    held_payloads: BTreeMap<EntryId, Bytes>,
    /// A member needs a snapshot, but the stored one was taken before it joined.
    pub(super) needs_snapshot_with_new_member: Cell<bool>,
    pub(super) snapshot_retries: SnapshotRetries,
    /// Whether a snapshot transfer waits for a fresh snapshot to be taken.
    pub(super) snapshot_renewal: Cell<SnapshotRenewal>,
    /// The error of a read that raft-rs requested. raft-rs would panic on the error and lose the
    /// reason, so it was given a dummy result instead. All later output of raft-rs must be
    /// discarded.
    read_error: Cell<Option<log::Error>>,
}

/// The progress of taking a new snapshot before one is sent.
///
/// If the log has shared message bodies, the leader takes a new snapshot first. A snapshot transfer
/// sends only the bodies that the receiver lacks, while the appends after it carry all of theirs.
/// Each transfer goes through these steps once, so a busy group cannot put it off forever.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SnapshotRenewal {
    /// No transfer waits for a new snapshot.
    Idle,
    /// A transfer waits, and the next poll must take a snapshot if it can.
    Requested,
    /// The replica has taken a new snapshot if it could, so the stored snapshot is now sent as it
    /// is.
    Done,
}

/// How to get entries that are not in memory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadMode {
    /// Wait for the disk.
    Blocking,
    /// Request them from the reader threads, and return only the entries before them.
    Deferred,
}

impl Drop for RaftLogStorage {
    fn drop(&mut self) {
        self.cache_budget
            .used_bytes
            .fetch_sub(self.bytes_charged_to_budget, Ordering::Relaxed);
    }
}

impl RaftLogStorage {
    /// Reads the index at which the stored log ends. Fails if the log ends before its stored commit
    /// index, because the store has then lost entries.
    pub(super) fn find_last_index(
        store: &dyn LogStore,
        group: GroupId,
        state: &ReplicaState,
    ) -> Result<u64, Error> {
        let last_index = read_stored_last_index(store, group, state)?;
        if last_index < state.commit {
            // raft-rs would panic. A commit index is only stored with or after the entries that it
            // covers.
            return Err(Error::AckedEntriesLost {
                group,
                last_index,
                commit: state.commit,
            });
        }
        Ok(last_index)
    }

    /// Creates the view, with empty caches, of a stored log that ends at `last_index`.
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
            cache_budget: options.cache_budget.clone(),
            bytes_charged_to_budget: 0,
            last_index,
            persisted_index: last_index,
            single_read_cache: VecDeque::new(),
            disk_read_count: 0,
            range_read_cache: RefCell::default(),
            read_ahead: RefCell::default(),
            slice_reads: SliceReads::default(),
            is_append_awaiting_read: Cell::new(false),
            held_payloads: BTreeMap::new(),
            needs_snapshot_with_new_member: Cell::new(false),
            snapshot_retries: SnapshotRetries::default(),
            snapshot_renewal: Cell::new(SnapshotRenewal::Idle),
            read_error: Cell::new(None),
        }
    }

    /// The index of the last entry that was handed to the writer.
    pub(super) fn last_appended_index(&self) -> u64 {
        self.last_index
    }

    /// The node's store, for reads that bypass the caches.
    pub(super) fn log_store(&self) -> &Arc<dyn LogStore> {
        &self.store
    }

    /// Keeps an entry's payload, for which raft-rs only gets a placeholder, until the entry is
    /// appended to the log or [`Self::release_payloads`] is called.
    pub(super) fn hold_payload(&mut self, entry_id: EntryId, payload: Bytes) {
        self.held_payloads.insert(entry_id, payload);
    }

    /// Fails if a read for raft-rs has failed since the last call. The output of raft-rs must then
    /// not be used.
    pub(super) fn check_no_read_failed(&self) -> Result<(), log::Error> {
        match self.read_error.take() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// At the end of a poll, drops the payloads that were kept for raft-rs's placeholders, and the
    /// cached range reads.
    pub(super) fn release_payloads(&mut self) {
        self.held_payloads.clear();
        self.range_read_cache.get_mut().clear();
    }

    /// Converts entries from raft-rs to log entries, replacing each placeholder with its held
    /// payload.
    pub(super) fn attach_payloads(&mut self, entries: Vec<Entry>) -> Vec<LogEntry> {
        entries
            .into_iter()
            .map(|entry| self.attach_payload(entry))
            .collect()
    }

    fn attach_payload(&mut self, entry: Entry) -> LogEntry {
        let entry_id = EntryId::of(&entry);
        let data = match codec::payload_len_in_placeholder(&entry) {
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
            index: entry.index,
            term: entry.term,
            kind: u8::try_from(entry.entry_type).expect("raft-rs has three types of entries"),
            data,
        }
    }

    /// Looks up the payload of an entry for which raft-rs only has a placeholder.
    pub(super) fn payload(&mut self, entry_id: EntryId) -> Result<Bytes, log::Error> {
        if let Some(payload) = self.held_payloads.get(&entry_id) {
            return Ok(payload.clone());
        }
        let Some(entry) = self.entry(entry_id.index)? else {
            return Err(self.missing_entry_error(entry_id.index));
        };
        assert_eq!(
            entry.term, entry_id.term,
            "group {}: the log contradicts raft's",
            self.group
        );
        Ok(entry.data)
    }

    fn missing_entry_error(&self, index: u64) -> log::Error {
        let group = self.group;
        log::Error::MissingEntry { group, index }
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

        self.truncate_caches(first.index);
        self.persisted_index = self.persisted_index.min(first.index - 1);
        assert!(
            self.cache
                .back()
                .is_none_or(|entry| entry.index + 1 == first.index),
            "the cache is the contiguous end of the log"
        );

        for entry in entries {
            self.cache_bytes += entry.data.len();
            self.cache.push_back(entry.clone());
        }
        self.last_index = last.index;
        // Entries that wait for the disk count too, although they cannot be evicted.
        self.update_cache_budget();
        stored_last
    }

    /// Drops the entries from `first_index` on from all caches, because they are being replaced.
    fn truncate_caches(&mut self, first_index: u64) {
        while let Some(entry) = self.cache.back()
            && entry.index >= first_index
        {
            self.cache_bytes -= entry.data.len();
            self.cache.pop_back();
        }
        if first_index <= self.last_index {
            // This also discards the running reads, which may return replaced entries.
            *self.read_ahead.get_mut() = ReadAhead::default();
            self.slice_reads = SliceReads::default();
        }
        self.single_read_cache
            .retain(|entry| entry.index < first_index);
        self.range_read_cache.get_mut().clear();
    }

    /// Records that the writer has persisted all entries up to `index`.
    pub(super) fn mark_persisted(&mut self, index: u64) {
        self.persisted_index = self.persisted_index.max(index.min(self.last_index));
    }

    /// Evicts cached entries that are persisted and applied, oldest first, until the cache is as
    /// small as `retention` says.
    pub(super) fn evict_applied_entries(&mut self, applied: u64, retention: CacheRetention) {
        match retention {
            CacheRetention::Full => {
                self.update_cache_budget();
                self.shrink_cache(applied, self.leader_cache_bytes_max());
            }
            CacheRetention::Small => {
                self.shrink_cache(applied, self.cache_bytes_max / SMALL_CACHE_DIVISOR);
            }
            CacheRetention::Nothing => {
                self.shrink_cache(applied, 0);
                self.single_read_cache.clear();
                self.read_ahead.get_mut().release_memory();
                self.slice_reads.release_memory();
                self.cache.shrink_to_fit();
            }
        }
    }

    /// Evicts all entries that are persisted and applied, if the caches of all groups together hold
    /// more than twice their limit. Many small caches can add up to that much.
    pub(super) fn evict_if_caches_are_full(&mut self, applied: u64) {
        if self.cache_budget.is_exhausted() {
            self.shrink_cache(applied, 0);
        }
    }

    /// Evicts the oldest entries that are persisted and applied, until the cache has at most
    /// `bytes_max`. A limit of 0 also evicts entries without data.
    fn shrink_cache(&mut self, applied: u64, bytes_max: usize) {
        let last_evictable_index = self.persisted_index.min(applied);
        while let Some(entry) = self.cache.front() {
            let is_small_enough = bytes_max > 0 && self.cache_bytes <= bytes_max;
            if is_small_enough || entry.index > last_evictable_index {
                break;
            }
            self.cache_bytes -= entry.data.len();
            self.cache.pop_front();
        }
        self.update_cache_budget();
    }

    /// The size limit for a leader's cache, which is lower while all groups together cache much.
    fn leader_cache_bytes_max(&self) -> usize {
        let full_caches_bytes = self.cache_bytes_max.saturating_mul(TOTAL_CACHE_SIZE_FACTOR);
        let total_bytes_max = full_caches_bytes.min(self.cache_budget.bytes_max);
        if self.cache_budget.used_bytes.load(Ordering::Relaxed) <= total_bytes_max {
            self.cache_bytes_max
        } else {
            self.cache_bytes_max / SMALL_CACHE_DIVISOR
        }
    }

    /// The size of the log's cached end, and of what the reader threads have read.
    fn total_cached_bytes(&self) -> usize {
        self.cache_bytes + self.read_ahead.borrow().cached_bytes() + self.slice_reads.cached_bytes()
    }

    /// Updates this replica's part in the total size of all replicas' entry caches.
    fn update_cache_budget(&mut self) {
        let bytes = self.total_cached_bytes();
        // The addition wraps around, so it subtracts if the cache has shrunk.
        let growth = bytes.wrapping_sub(self.bytes_charged_to_budget);
        self.cache_budget
            .used_bytes
            .fetch_add(growth, Ordering::Relaxed);
        self.bytes_charged_to_budget = bytes;
    }

    /// Switches this view to the received snapshot that is stored under `state.generation`: empties
    /// the caches, and replaces the replica state.
    pub(super) fn reset_to_snapshot(&mut self, state: ReplicaState) {
        self.cache.clear();
        self.cache_bytes = 0;
        self.single_read_cache.clear();
        self.range_read_cache.get_mut().clear();
        *self.read_ahead.get_mut() = ReadAhead::default();
        self.slice_reads = SliceReads::default();
        self.last_index = state.snapshot_index;
        self.persisted_index = state.snapshot_index;
        self.state = state;
    }

    /// Reads the entry at `index`, even in the compacted part of the log. Returns `None` if the
    /// entry is not stored. Waits for the disk unless one of the caches has the entry.
    pub(super) fn entry(&mut self, index: u64) -> Result<Option<LogEntry>, log::Error> {
        if let Some(entry) = self.cached_entry(index) {
            return Ok(Some(entry.clone()));
        }
        if let Some(entry) = self.cached_single_read(index) {
            return Ok(Some(entry.clone()));
        }
        for entries in self.range_read_cache.get_mut().iter().rev() {
            if let Some(first) = entries.first()
                && let Some(entry) =
                    offset_from(first, index).and_then(|offset| entries.get(offset))
            {
                return Ok(Some(entry.clone()));
            }
        }
        if let Poll::Ready(result) = self.read_ahead.get_mut().get(index) {
            return result;
        }

        let stored_entry = self.store.entry(self.group, self.state.generation, index)?;
        if let Some(entry) = &stored_entry {
            self.cache_single_read(entry.clone());
        }
        Ok(stored_entry)
    }

    /// The entry at `index`, if it is among the last ones that were read one by one.
    fn cached_single_read(&self, index: u64) -> Option<&LogEntry> {
        self.single_read_cache
            .iter()
            .rev()
            .find(|entry| entry.index == index)
    }

    /// Keeps an entry that was read on its own, and evicts older ones beyond the limits.
    fn cache_single_read(&mut self, entry: LogEntry) {
        self.disk_read_count += 1;
        self.single_read_cache.push_back(entry);

        while self.single_read_cache.len() > 1 {
            let bytes: usize = self
                .single_read_cache
                .iter()
                .map(|entry| entry.data.len())
                .sum();
            if self.single_read_cache.len() <= SINGLE_READ_CACHE_ENTRIES_MAX
                && bytes <= SINGLE_READ_CACHE_BYTES_MAX
            {
                break;
            }
            self.single_read_cache.pop_front();
        }
    }

    /// Requests the entry at `index` from the reader threads, unless it is in memory. Returns true
    /// if [`RaftLogStorage::entry`] can now return without waiting for the disk.
    pub(super) fn prefetch_entry(&mut self, index: u64) -> bool {
        if self.is_in_memory(index) {
            return true;
        }

        let Poll::Ready(result) = self.poll_entry(index) else {
            return false;
        };
        if let Ok(Some(entry)) = result {
            self.cache_single_read(entry);
        }
        true
    }

    /// Whether one of the caches has the entry at `index`, or the error of reading it.
    fn is_in_memory(&self, index: u64) -> bool {
        index >= self.first_cached_index()
            || self.cached_single_read(index).is_some()
            || self.read_ahead.borrow().has_result_for(index)
    }

    /// Reads a message without waiting for the disk: by itself or with its entry, whichever is
    /// cheaper. What is not in memory is requested from the reader threads, and is `Pending`.
    pub(super) fn poll_message(&mut self, id: SliceId) -> Poll<MessageRead> {
        if self.is_in_memory(id.index) {
            return Poll::Ready(MessageRead::FromEntry);
        }
        if let Some(message) = std::task::ready!(self.poll_slice(id)) {
            return Poll::Ready(MessageRead::Slice(message));
        }
        if self.prefetch_entry(id.index) {
            Poll::Ready(MessageRead::FromEntry)
        } else {
            Poll::Pending
        }
    }

    /// Reads a message by itself, or requests that from the reader threads. Returns `None` if the
    /// message has to be taken from its whole entry.
    fn poll_slice(&mut self, id: SliceId) -> Poll<Option<Bytes>> {
        let latest = self.slice_reads.latest(id);
        if latest.is_ready() || self.slice_reads.is_awaited(id) {
            return latest;
        }
        let is_entry_requested = self.read_ahead.get_mut().is_requested(id.index);
        if is_entry_requested || self.slice_reads.prefers_whole_entry(id.index) {
            return Poll::Ready(None);
        }

        let from_memory = self
            .store
            .entry_slice_from_memory(self.group, self.state.generation, id);
        let Poll::Ready(slice) = from_memory else {
            self.slice_reads.request(id);
            return Poll::Pending;
        };
        self.disk_read_count += 1;
        Poll::Ready(slice.and_then(|slice| self.slice_reads.accept(id, slice)))
    }

    /// Lets the read of the message `awaited` take the `upcoming` ones along, if it reads slices.
    pub(super) fn read_messages_ahead(
        &mut self,
        awaited: SliceId,
        upcoming: impl Iterator<Item = SliceId>,
    ) {
        let first_cached_index = self.first_cached_index();
        let uncached = upcoming.filter(|id| id.index < first_cached_index);
        self.slice_reads.read_ahead(awaited, uncached);
    }

    /// Returns an entry that was read ahead or that the store has in memory. Any other is requested
    /// from the reader threads, and is `Pending`.
    fn poll_entry(&self, index: u64) -> Poll<Result<Option<LogEntry>, log::Error>> {
        let mut read_ahead = self.read_ahead.borrow_mut();
        let mut result = read_ahead.get(index);
        if result.is_pending() && !read_ahead.is_requested(index) {
            result = self
                .store
                .entry_from_memory(self.group, self.state.generation, index);
        }
        if result.is_pending() {
            read_ahead.request_entry(index);
        }
        result
    }

    /// Reads the entries for an append to a follower, as far as they are in memory, and requests
    /// the next ones. They take at most `bytes_max`, unless the first one alone is larger.
    fn poll_entries(
        &self,
        indexes: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, log::Error> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for index in indexes {
            let Poll::Ready(result) = self.poll_entry(index) else {
                self.read_ahead.borrow_mut().extend_for_append(index);
                self.is_append_awaiting_read.set(true);
                break;
            };
            let Some(entry) = result? else {
                return Err(self.missing_entry_error(index));
            };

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

    /// The size in bytes of the message bodies that this log's entries refer to, and that the store
    /// keeps once for all groups.
    pub(super) fn shared_body_bytes(&self) -> u64 {
        self.store
            .shared_body_bytes(self.group, self.state.generation)
    }

    /// Returns the next queued read for the reader threads, and marks it as running. One read of
    /// entries and one of slices can run at a time.
    pub(super) fn take_next_read(&mut self) -> Option<ReadRequest> {
        if !self.is_reading() {
            return None;
        }
        let cache_bytes_max = self.leader_cache_bytes_max();
        let first_cached_index = self.first_cached_index();

        let read_ahead = self.read_ahead.get_mut();
        let kind =
            if let Some(read) = read_ahead.start_next_read(first_cached_index, cache_bytes_max) {
                ReadKind::Entries(read)
            } else {
                let bytes_max = cache_bytes_max / READ_SIZE_CACHE_DIVISOR;
                ReadKind::Slices(self.slice_reads.start_next_read(bytes_max)?)
            };
        Some(ReadRequest {
            group: self.group,
            log_generation: self.state.generation,
            kind,
        })
    }

    /// Whether a read is queued for the reader threads, or running.
    pub(super) fn is_reading(&self) -> bool {
        self.read_ahead.borrow().is_reading() || self.slice_reads.is_reading()
    }

    /// Caches the results of the running reads that the reader threads have performed.
    pub(super) fn finish_read(&mut self) {
        let cache_bytes_max = self.leader_cache_bytes_max();
        let entry_count = self
            .read_ahead
            .get_mut()
            .finish_running_read(cache_bytes_max);
        let slice_count = self.slice_reads.finish_running_read();
        self.disk_read_count += (entry_count + slice_count) as u64;
        self.update_cache_budget();
    }

    /// Describes the part of the log that is in memory.
    pub(super) fn cache_stats(&self) -> CacheStats {
        CacheStats {
            first_index: self.first_cached_index(),
            bytes: self.total_cached_bytes() as u64,
            disk_read_count: self.disk_read_count,
        }
    }

    /// The index from which the cache has all entries. It follows the last entry if the cache is
    /// empty.
    fn first_cached_index(&self) -> u64 {
        self.cache
            .front()
            .map_or(self.last_index + 1, |entry| entry.index)
    }

    /// The entry at `index`, if it is in the cached end of the log.
    fn cached_entry(&self, index: u64) -> Option<&LogEntry> {
        let offset = offset_from(self.cache.front()?, index)?;
        self.cache.get(offset)
    }

    /// Reads the first entries of `indexes` for raft-rs, up to about `bytes_max`: those before the
    /// cache from the store, and the others from the cache.
    fn read_range(
        &self,
        indexes: Range<u64>,
        bytes_max: usize,
        mode: ReadMode,
    ) -> Result<Vec<Entry>, log::Error> {
        let first_cached_index = self.first_cached_index();
        let mut bytes = 0;
        let mut entries = Vec::new();

        if indexes.start < first_cached_index {
            let uncached_end = indexes.end.min(first_cached_index);
            let stored_entries =
                self.read_uncached(indexes.start..uncached_end, bytes_max, mode)?;
            if stored_entries.is_empty() && !indexes.is_empty() {
                return match mode {
                    ReadMode::Deferred => Ok(Vec::new()),
                    // With an empty result, raft-rs would retry forever.
                    ReadMode::Blocking => Err(self.missing_entry_error(indexes.start)),
                };
            }

            bytes = stored_entries.iter().map(|entry| entry.data.len()).sum();
            entries.extend(stored_entries.iter().map(to_raft_entry));
            self.cache_range_read(stored_entries);

            let reaches_cache = indexes.start + entries.len() as u64 == uncached_end;
            if !reaches_cache {
                return Ok(entries);
            }
        }

        for index in indexes.start.max(first_cached_index)..indexes.end {
            let Some(entry) = self.cached_entry(index) else {
                break;
            };
            bytes += entry.data.len();
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(to_raft_entry(entry));
        }
        Ok(entries)
    }

    /// Reads the first entries of `indexes`, none of which is cached, up to about `bytes_max`.
    /// Fails if they have a gap.
    fn read_uncached(
        &self,
        indexes: Range<u64>,
        bytes_max: usize,
        mode: ReadMode,
    ) -> Result<Vec<LogEntry>, log::Error> {
        let first_index = indexes.start;
        let entries = match mode {
            ReadMode::Deferred => self.poll_entries(indexes, bytes_max)?,
            ReadMode::Blocking => {
                self.store
                    .entries(self.group, self.state.generation, indexes, bytes_max)?
            }
        };
        for (expected_index, entry) in (first_index..).zip(&entries) {
            if entry.index != expected_index {
                return Err(self.missing_entry_error(expected_index));
            }
        }
        Ok(entries)
    }

    /// Caches `entries`, which raft-rs has just read, until the end of the poll. raft-rs got only
    /// placeholders, so their payloads are looked up next.
    fn cache_range_read(&self, entries: Vec<LogEntry>) {
        let mut range_reads = self.range_read_cache.borrow_mut();
        range_reads.push_back(entries);
        if range_reads.len() > CACHED_RANGE_READS_MAX {
            range_reads.pop_front();
        }
    }

    /// The members as of the stored snapshot.
    fn stored_conf_state(&self) -> ConfState {
        ConfState {
            voters: self.state.voters.clone(),
            learners: self.state.learners.clone(),
            ..ConfState::default()
        }
    }

    /// Decides whether the stored snapshot, whose index must be at least `index_min`, is sent to
    /// `member` now. If a newer snapshot should be sent instead, asks the next poll to take one.
    fn prepare_snapshot_for(&self, member: NodeId, index_min: u64) -> bool {
        if !self.snapshot_retries.is_due(member) {
            return false;
        }

        let state = &self.state;
        if !state.voters.contains(&member.get()) && !state.learners.contains(&member.get()) {
            // The receiver would reject a snapshot that does not list it as a member.
            self.needs_snapshot_with_new_member.set(true);
            return false;
        }
        if state.snapshot_index == 0 || state.snapshot_index < index_min {
            return false;
        }

        let is_renewed = self.snapshot_renewal.get() == SnapshotRenewal::Done;
        if !is_renewed && self.shared_body_bytes() > 0 {
            self.snapshot_renewal.set(SnapshotRenewal::Requested);
            return false;
        }
        self.snapshot_renewal.set(SnapshotRenewal::Idle);
        true
    }
}

/// The position of the entry at `index` in a contiguous list that begins with `first`. `None` if it
/// lies before that list.
fn offset_from(first: &LogEntry, index: u64) -> Option<usize> {
    let offset = index.checked_sub(first.index)?;
    usize::try_from(offset).ok()
}

/// Reads the index at which a stored log ends. Missing entries that a repair has yet to restore
/// count as part of the log.
pub(super) fn read_stored_last_index(
    store: &dyn LogStore,
    group: GroupId,
    state: &ReplicaState,
) -> Result<u64, log::Error> {
    let last_entry_index = store.last_index(group, state.generation)?.unwrap_or(0);
    let last_unverified_index = state.unverified_end.saturating_sub(1);
    Ok(last_entry_index
        .max(state.snapshot_index)
        .max(last_unverified_index))
}

/// Converts a log entry for raft-rs, replacing its payload with a placeholder.
fn to_raft_entry(entry: &LogEntry) -> Entry {
    let data = if entry::is_normal(entry) {
        codec::payload_placeholder(&entry.data)
    } else {
        entry.data.to_vec()
    };
    Entry {
        entry_type: i32::from(entry.kind),
        term: entry.term,
        index: entry.index,
        data,
        ..Entry::default()
    }
}

impl Storage for RaftLogStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let state = &self.state;
        let hard_state = HardState {
            term: state.term,
            vote: state.vote,
            commit: state.commit.max(state.snapshot_index),
        };
        Ok(RaftState::new(hard_state, self.stored_conf_state()))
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

        let bytes_max = max_size.into().unwrap_or(u64::MAX);
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let mode = if context.can_async() {
            ReadMode::Deferred
        } else {
            ReadMode::Blocking
        };

        match self.read_range(low..high, bytes_max, mode) {
            Ok(entries) if entries.is_empty() && low < high && mode == ReadMode::Deferred => {
                Err(raft::Error::Store(StorageError::LogTemporarilyUnavailable))
            }
            Ok(entries) => Ok(entries),
            Err(error) => {
                // raft-rs would panic on the error, so `check_no_read_failed` reports it instead.
                self.read_error.set(Some(error));
                Ok(Vec::new())
            }
        }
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
        Ok(terms::term_at(&self.state.terms, index))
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
        let is_ready = self.prepare_snapshot_for(NodeId(to), request_index);
        if !is_ready {
            return Err(raft::Error::Store(
                StorageError::SnapshotTemporarilyUnavailable,
            ));
        }

        let state = &self.state;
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
        metadata.set_conf_state(self.stored_conf_state());
        Ok(snapshot)
    }
}
