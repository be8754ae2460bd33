//! A simulated disk: an in-memory store, and request queues that the simulation processes in place
//! of the writer and reader threads.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::Poll;

use bytes::Bytes;
use warren_cluster::GroupId;
use warren_cluster::disk_health::{WriteLatencySample, WriteTimes};
use warren_cluster::group::salvage;
use warren_cluster::log::bodies::{BodyKey, StrippedEntry};
use warren_cluster::log::memory::MemoryStore;
use warren_cluster::log::reader::{ReadRequest, SubmitRead};
use warren_cluster::log::remains::DamagedEntry;
use warren_cluster::log::writer::{Backlog, Request, SubmitWrite, WriterStopped};
use warren_cluster::log::{EntryId, Error, LogEntry, LogStore, ReplicaState, Write};
use warren_directory::copies::{self, RemoteCopies};
use warren_replicas::queue::bodies::find_bodies;

use super::logins::WALL_MS;
use super::mutation::Mutation;
use super::random::Random;
use super::volume::Volume;

/// A node's store, including any bugs injected by a mutation.
pub(crate) struct Store {
    memory: MemoryStore,
    pub(crate) volume: Volume,
    mutation: Option<Mutation>,
    /// The bodies that the store which this one has replaced could not supply.
    lacking: OnceLock<BTreeSet<BodyKey>>,
    /// While this is set, the device fails to read entries.
    pub(crate) is_unreadable: AtomicBool,
    /// Whether most entries have to be fetched.
    pub(crate) delays_reads: AtomicBool,
    /// A write failure was injected, so the node is expected to stop.
    pub(crate) broken: AtomicBool,
    /// The store is an old copy, so the node may report damage.
    pub(crate) has_forgotten: AtomicBool,
    /// All batches that the store has, oldest first. `None` unless [`Store::keep_history`] was
    /// called.
    history: Mutex<Option<Vec<Vec<Write>>>>,
}

impl Store {
    pub(crate) fn new(mutation: Option<Mutation>) -> Arc<Self> {
        Arc::new(Self {
            memory: MemoryStore::new().with_body_sharing(find_bodies),
            volume: Volume::default(),
            mutation,
            lacking: OnceLock::new(),
            is_unreadable: AtomicBool::new(false),
            delays_reads: AtomicBool::new(false),
            broken: AtomicBool::new(false),
            has_forgotten: AtomicBool::new(false),
            history: Mutex::new(None),
        })
    }

    /// Makes a store that is still empty remember its batches.
    pub(crate) fn keep_history(&self) {
        *self.history.lock().expect("one thread") = Some(Vec::new());
    }

    /// The batches that the store has, oldest first. Empty if it does not remember them.
    pub(crate) fn history(&self) -> Vec<Vec<Write>> {
        self.history
            .lock()
            .expect("one thread")
            .clone()
            .unwrap_or_default()
    }

    /// A store that has synced these batches.
    pub(crate) fn with_writes(mutation: Option<Mutation>, batches: &[Vec<Write>]) -> Arc<Self> {
        let new = Self::new(mutation);
        for batch in batches {
            new.memory.write(batch, true).expect("the device works");
        }
        new
    }

    pub(crate) fn memory(&self) -> &MemoryStore {
        &self.memory
    }

    /// Makes the next write fail, which stops the node.
    pub(crate) fn fail_next_write(&self) {
        self.broken.store(true, Ordering::Relaxed);
        self.memory
            .fail_next_write(Error::Io("made to fail".into()));
    }

    /// The stored entries of a group that are not corrupt.
    pub(crate) fn intact_entries(&self, group: GroupId) -> Vec<LogEntry> {
        let generation = self
            .memory
            .replica_state(group)
            .ok()
            .flatten()
            .unwrap_or_default()
            .generation;
        let last = self
            .memory
            .last_index(group, generation)
            .expect("the end of a log is never corrupt");
        (1..=last.unwrap_or(0))
            .filter_map(|index| self.memory.entry(group, generation, index).ok()?)
            .collect()
    }

    /// The store that a node makes from this one when it cannot go on with it, without the entries
    /// in `given_up`.
    pub(crate) fn salvaged(
        &self,
        has_forgotten: bool,
        given_up: &[RemoteCopies],
    ) -> (Arc<Self>, salvage::CopyOutcome) {
        let new = Self::new(self.mutation);
        let keeps = |group, entry: &StrippedEntry| {
            !copies::is_entry_copied(given_up, group, entry.entry.index)
        };
        let trusts_terms = has_forgotten && self.mutation == Some(Mutation::TrustsStoredTerms);
        let copied = salvage::copy_store(
            &self.memory,
            &new.memory,
            has_forgotten && !trusts_terms,
            &keeps,
        );
        let mut copied = copied.expect("the device works");
        if trusts_terms {
            new.take_votes();
            copied.has_all_replicas = false;
        }
        let held = new.memory.references().into_iter().map(|(_, body)| body);
        new.lacking.get_or_init(|| {
            held.filter(|body| !new.memory.has_shared_body(body))
                .collect()
        });
        (new, copied)
    }

    /// Marks all replicas as the copy of a store that has forgotten writes does.
    fn take_votes(&self) {
        for group in self.memory.groups().expect("a healthy store") {
            let mut state = self
                .memory
                .replica_state(group)
                .expect("a healthy store")
                .expect("a group has a state");
            state.may_have_lost_log = true;
            state.is_salvaged = !state.removed;
            self.memory
                .write(&[Write::ReplicaState { group, state }], true)
                .expect("a healthy store");
        }
    }

    /// Removes a random entry that is neither in a snapshot nor the last of its log. Returns its
    /// group and index.
    pub(crate) fn make_hole(&self, random: &mut Random) -> Option<(GroupId, u64)> {
        const HEALTHY: &str = "a healthy store";
        let group = *random.pick(&self.memory.groups().expect(HEALTHY));
        let state = self.memory.replica_state(group).expect(HEALTHY)?;
        let log_generation = state.generation;
        let entries = self.memory.entries(
            group,
            log_generation,
            state.snapshot_index + 1..u64::MAX,
            usize::MAX,
        );
        let mut entries = entries.expect(HEALTHY);
        let previous_last_index = entries.last()?.index;
        if entries.len() < 2 {
            return None;
        }
        entries.drain(..random.below(entries.len() as u64 - 1) as usize);
        let index = entries[0].index;
        let hole = entries[0].index..entries[0].index + 1;
        entries[0].data = Bytes::new();
        let write = match self.mutation {
            Some(Mutation::FillsHoles) => Write::Append {
                group,
                log_generation,
                entries,
                previous_last_index,
            },
            _ => Write::RemoveEntries {
                group,
                log_generation,
                ranges: vec![hole],
            },
        };
        self.memory.write(&[write], true).expect(HEALTHY);
        Some((group, index))
    }

    /// The size of the group's stored entries.
    pub(crate) fn log_bytes(&self, group: GroupId) -> u64 {
        self.intact_entries(group)
            .iter()
            .map(|entry| entry.data.len() as u64)
            .sum()
    }

    /// Applies the device's errors, and the mutations of reads, to a read that begins at `index`.
    fn read<T>(&self, group: GroupId, index: u64, read: Result<T, Error>) -> Result<T, Error> {
        match self.is_unreadable.load(Ordering::Relaxed) {
            true if self.mutation == Some(Mutation::BlamesData) => {
                Err(Error::CorruptEntry { group, index })
            }
            true => Err(Error::UnreadableEntry {
                group,
                index,
                reason: "made to fail".into(),
            }),
            false => read,
        }
    }

    /// Reopens the store after a crash. `kept` is the number of unsynced write batches that
    /// survive.
    pub(crate) fn reopen(&self, kept: usize) {
        if let Some(history) = &mut *self.history.lock().expect("one thread") {
            let undone = self.memory.unsynced_batch_count() - kept;
            history.truncate(history.len() - undone);
        }
        self.memory.crash_keeping_batches(kept);
        self.broken.store(false, Ordering::Relaxed);
        if !matches!(
            self.mutation,
            Some(Mutation::ForgetsVote | Mutation::ForgetsTail | Mutation::ForgetsCluster)
        ) {
            return;
        }
        let groups = self.memory.groups().expect("a healthy store");
        for group in groups {
            let Ok(Some(mut state)) = self.memory.replica_state(group) else {
                continue;
            };
            let mut writes = Vec::new();
            match self.mutation {
                Some(Mutation::ForgetsVote) => {
                    state.vote = 0;
                    state.term = state.term.saturating_sub(1).max(1);
                    writes.push(Write::ReplicaState { group, state });
                }
                Some(Mutation::ForgetsCluster) if !state.cluster_id.is_empty() => {
                    (state.cluster_id, state.commit) = (String::new(), state.snapshot_index);
                    writes.push(Write::ReplicaState { group, state });
                }
                Some(Mutation::ForgetsTail) => {
                    let last = self
                        .memory
                        .last_index(group, state.generation)
                        .expect("a healthy store");
                    if let Some(last) = last.filter(|last| *last > state.snapshot_index + 1) {
                        let forgotten = last..last + 1;
                        writes.push(Write::RemoveEntries {
                            group,
                            log_generation: state.generation,
                            ranges: vec![forgotten],
                        });
                    }
                }
                _ => {}
            }
            if !writes.is_empty() {
                self.memory.write(&writes, true).expect("a healthy store");
            }
        }
    }
}

impl LogStore for Store {
    fn groups(&self) -> Result<Vec<GroupId>, Error> {
        self.memory.groups()
    }

    fn replica_state(&self, group: GroupId) -> Result<Option<ReplicaState>, Error> {
        match self.memory.replica_state(group) {
            Err(_) if self.mutation == Some(Mutation::SkipsCorrupt) => Ok(None),
            read => read,
        }
    }

    fn log_generations(&self, group: GroupId) -> Result<Vec<u32>, Error> {
        self.memory.log_generations(group)
    }

    fn last_index(&self, group: GroupId, generation: u32) -> Result<Option<u64>, Error> {
        self.memory.last_index(group, generation)
    }

    fn entries(
        &self,
        group: GroupId,
        generation: u32,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, Error> {
        self.read(
            group,
            range.start,
            self.memory.entries(group, generation, range, bytes_max),
        )
    }

    fn entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<LogEntry>, Error> {
        self.read(group, index, self.memory.entry(group, generation, index))
    }

    fn entry_from_memory(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Poll<Result<Option<LogEntry>, Error>> {
        // Some entries are in memory, so that their messages could overtake others.
        if self.delays_reads.load(Ordering::Relaxed) && !index.is_multiple_of(5) {
            Poll::Pending
        } else {
            Poll::Ready(self.entry(group, generation, index))
        }
    }

    fn stripped_entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<StrippedEntry>, Error> {
        self.read(
            group,
            index,
            self.memory.stripped_entry(group, generation, index),
        )
    }

    fn read_damaged_entry(
        &self,
        group: GroupId,
        generation: u32,
        index: u64,
    ) -> Result<Option<DamagedEntry>, Error> {
        let read = self.read(
            group,
            index,
            self.memory.read_damaged_entry(group, generation, index),
        );
        read.or_else(|error| {
            if error.is_damage() {
                Ok(None)
            } else {
                Err(error)
            }
        })
    }

    fn has_shared_body(&self, key: &BodyKey) -> bool {
        self.memory.has_shared_body(key) || self.mutation == Some(Mutation::AsksForNoBody)
    }

    fn shared_body_bytes(&self, group: GroupId, generation: u32) -> u64 {
        self.memory.shared_body_bytes(group, generation)
    }

    fn snapshot_chunk(
        &self,
        group: GroupId,
        generation: u32,
        snapshot_index: u64,
        number: u32,
    ) -> Result<Option<Bytes>, Error> {
        self.memory
            .snapshot_chunk(group, generation, snapshot_index, number)
    }

    fn write(&self, writes: &[Write], sync: bool) -> Result<(), Error> {
        let mut writes = writes.to_vec();
        if let Some(mutation) = self.mutation {
            mutation.spoil_writes(&mut writes);
        }
        let sync = sync && self.mutation != Some(Mutation::NeverSyncs);
        self.volume.admit(&self.memory, &writes, sync)?;
        self.memory
            .write_with_injected_bug(&writes, sync, |changes| {
                self.mutation
                    .iter()
                    .for_each(|bug| bug.spoil_bodies(changes))
            })?;
        if let Some(history) = &mut *self.history.lock().expect("one thread") {
            history.push(writes);
        }

        // No client would notice a leak, and a repair would hide a loss.
        let references = self.memory.references();
        let stored = BTreeSet::from_iter(self.memory.shared_body_keys());
        let held = BTreeSet::from_iter(references.iter().map(|(_, body)| *body));
        let is_staged = |EntryId {
                             group,
                             log_generation,
                             ..
                         }| {
            !self
                .memory
                .replica_state(group)
                .is_ok_and(|state| state.is_some_and(|state| state.generation == log_generation))
        };
        let is_lacking = |body| {
            self.lacking
                .get()
                .is_some_and(|lacking| lacking.contains(body))
        };
        let is_complete = references
            .iter()
            .all(|(holder, body)| stored.contains(body) || is_staged(*holder) || is_lacking(body));
        assert!(
            is_complete && stored.is_subset(&held),
            "the stored bodies are not those that the entries hold"
        );
        Ok(())
    }

    fn disk_usage_bytes(&self) -> Result<u64, Error> {
        self.memory.disk_usage_bytes()
    }
}

#[derive(Default)]
struct Queue {
    waiting: Backlog,
    /// The requests of the write in progress.
    writing: Vec<Request>,
    /// The times of the writes that the simulation has scheduled. An inline write takes no time.
    times: WriteTimes,
    is_timed: bool,
}

/// Replaces the log's writer and reader threads.
pub(crate) struct Disk {
    store: Arc<Store>,
    /// Whether requests run synchronously, because a thread of the node blocks on the disk.
    inline: AtomicBool,
    /// A write failed: the node stops.
    failed: AtomicBool,
    /// Beyond this size, the groups share a write by the log writer's rule.
    batch_bytes_max: usize,
    queue: Mutex<Queue>,
    reads: Mutex<Vec<ReadRequest>>,
}

impl Disk {
    pub(crate) fn new(store: Arc<Store>, batch_bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            store,
            inline: AtomicBool::new(false),
            failed: AtomicBool::new(false),
            batch_bytes_max,
            queue: Mutex::default(),
            reads: Mutex::default(),
        })
    }

    /// Batches the pending requests into one write. True if there are any and no write was in
    /// progress.
    pub(crate) fn begin(&self) -> bool {
        let mut queue = self.queue.lock().expect("one thread");
        if !queue.writing.is_empty() || queue.waiting.is_empty() {
            return false;
        }
        queue.writing = queue.waiting.take_batch(self.batch_bytes_max, false);
        queue.times.record_write_start(0, WALL_MS.get());
        queue.is_timed = true;
        true
    }

    /// Whether a write is in progress.
    pub(crate) fn is_writing(&self) -> bool {
        self.queue.lock().expect("one thread").is_timed
    }

    /// The times of the writes since the last call.
    pub(crate) fn take_sample(&self) -> WriteLatencySample {
        self.queue
            .lock()
            .expect("one thread")
            .times
            .take_sample(WALL_MS.get())
    }

    /// Completes the write in progress and notifies its requesters.
    pub(crate) fn finish(&self) {
        if self.carry_out().is_err() {
            self.failed.store(true, Ordering::Relaxed);
        }
    }

    /// The reads that were submitted since the last call.
    pub(crate) fn take_reads(&self) -> Vec<ReadRequest> {
        std::mem::take(&mut self.reads.lock().expect("one thread"))
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Relaxed)
    }

    fn carry_out(&self) -> Result<(), Error> {
        let mut queue = self.queue.lock().expect("one thread");
        let batch = std::mem::take(&mut queue.writing);
        if std::mem::take(&mut queue.is_timed) {
            queue.times.record_write_end(
                batch.iter().any(|request| request.needs_sync),
                WALL_MS.get(),
            );
        }
        drop(queue);

        let mut writes = Vec::new();
        let mut done = Vec::new();
        let mut sync = false;
        for request in batch {
            writes.extend(request.writes);
            done.extend(request.on_persisted);
            sync |= request.needs_sync;
        }
        if sync || !writes.is_empty() {
            self.store.write(&writes, sync)?;
        }
        for done in done {
            done.listener.on_persisted(done.group, done.write_number);
        }
        Ok(())
    }

    /// While `inline`, a request is carried out before [`SubmitWrite::submit`] returns.
    pub(crate) fn set_inline(&self, inline: bool) {
        self.inline.store(inline, Ordering::Relaxed);
    }

    /// Drops pending requests on a crash. If `written`, the write in progress reaches the store
    /// unsynced.
    pub(crate) fn abandon(&self, written: bool) {
        let batch = std::mem::take(&mut *self.queue.lock().expect("one thread")).writing;
        if written {
            let was_syncing = batch.iter().any(|request| request.needs_sync);
            let writes: Vec<Write> = batch
                .into_iter()
                .flat_map(|request| request.writes)
                .collect();
            // Ignore errors: a failed store rejects all writes.
            let _ = self.store.write(&writes, false);
            if was_syncing {
                self.store.volume.note_interrupted_sync();
            }
        }
    }
}

impl SubmitRead for Disk {
    fn submit_read(&self, read: ReadRequest) {
        self.reads.lock().expect("one thread").push(read);
    }
}

impl SubmitWrite for Disk {
    fn submit(&self, request: Request) -> Result<(), WriterStopped> {
        self.queue.lock().expect("one thread").waiting.push(request);
        // A second panic, in a destructor that writes, would abort the runs of all seeds.
        if self.inline.load(Ordering::Relaxed) && !std::thread::panicking() {
            // Complete all earlier requests first, including the write in progress.
            {
                let mut queue = self.queue.lock().expect("one thread");
                let waiting = queue.waiting.take_batch(usize::MAX, false);
                queue.writing.extend(waiting);
            }
            self.finish();
            if self.has_failed() {
                return Err(WriterStopped);
            }
        }
        Ok(())
    }
}
