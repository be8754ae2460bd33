//! Receives snapshots from other nodes and stores them until the group installs them ("staging").
//!
//! ```text
//! transport ─▶ SnapshotStager::begin ─▶ sink writes chunks and entries under a new generation
//!                                     ─▶ all written and synced: Event::SnapshotStaged to the replica
//!                                     ─▶ the group installs the snapshot, and drops its old generation
//! ```
//!
//! A staged snapshot has a generation of its own, so it never mixes with the log that the replica still uses. An
//! aborted transfer leaves no data behind: its generation is dropped by the sink, or when the node next starts. This
//! module knows nothing of mailboxes: the caller passes a callback that delivers the event to the replica.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use bytes::Bytes;

use super::{Event, snapshot_index};
use crate::log::writer::{Done, Persisted, Request, Submit};
use crate::log::{LogEntry, LogStore, Write};
use crate::transport::{self, BoxError, Refused, SnapshotEnd, SnapshotOffer, SnapshotSink};
use crate::{GroupId, NodeId};

/// The groups that are currently receiving a snapshot.
type Receiving = Arc<Mutex<BTreeSet<GroupId>>>;

/// Stages the snapshots that arrive at one node, at most one for each group at a time.
pub struct SnapshotStager {
    store: Arc<dyn LogStore>,
    writer: Arc<dyn Submit>,
    next_generation: AtomicU32,
    receiving: Receiving,
}

impl SnapshotStager {
    /// Creates the stager. `incarnation` is the node's incarnation, a time in milliseconds since 1970.
    pub fn new(store: Arc<dyn LogStore>, writer: Arc<dyn Submit>, incarnation: u64) -> Self {
        Self {
            store,
            writer,
            next_generation: AtomicU32::new(first_generation(incarnation)),
            receiving: Receiving::default(),
        }
    }

    /// Accepts a snapshot that node `from` offers. `deliver` hands [`Event::SnapshotStaged`] to the replica that the
    /// snapshot is for; it is called once, when the whole snapshot is persisted.
    ///
    /// # Errors
    /// If the group is already receiving a snapshot.
    pub fn begin(
        &self,
        from: NodeId,
        offer: SnapshotOffer,
        deliver: impl FnOnce(Event) + Send + 'static,
    ) -> Result<Box<dyn SnapshotSink>, Refused> {
        let SnapshotOffer { group, message } = offer;
        if !lock(&self.receiving).insert(group) {
            return Err(Refused(format!("a snapshot of group {group} is under way already")));
        }
        let current = generation_in_use(&*self.store, group);
        let stored = self.store.generations(group).unwrap_or_default();
        let generation = loop {
            let generation = self.next_generation.fetch_add(1, Ordering::Relaxed);
            if Some(generation) != current && !stored.contains(&generation) {
                break generation;
            }
        };
        tracing::info!(group, from, "receiving a snapshot");
        Ok(Box::new(Staging {
            group,
            generation,
            message,
            chunks: Vec::new(),
            entry_count: 0,
            last_entry_index: 0,
            writer: self.writer.clone(),
            store: self.store.clone(),
            receiving: self.receiving.clone(),
            deliver: Some(Box::new(deliver)),
        }))
    }
}

/// The number from which an incarnation counts the generations that it stages: its time in seconds. So a lower number is
/// from an earlier incarnation. A higher one can be too, if that one has staged more than one snapshot per second.
pub(super) fn first_generation(incarnation: u64) -> u32 {
    u32::try_from(incarnation / 1_000 % u64::from(u32::MAX)).map_or(1, |seconds| seconds.max(1))
}

fn lock(receiving: &Receiving) -> std::sync::MutexGuard<'_, BTreeSet<GroupId>> {
    receiving.lock().unwrap_or_else(PoisonError::into_inner)
}

fn generation_in_use(store: &dyn LogStore, group: GroupId) -> Option<u32> {
    store.state(group).ok().flatten().map(|state| state.generation)
}

/// The sink that writes one incoming snapshot to the store.
struct Staging {
    group: GroupId,
    generation: u32,
    /// The Raft message that announced the snapshot.
    message: Bytes,
    /// The machine's state. Stored last, because only the end of the transfer confirms the announced length.
    chunks: Vec<Bytes>,
    entry_count: u64,
    last_entry_index: u64,
    writer: Arc<dyn Submit>,
    store: Arc<dyn LogStore>,
    receiving: Receiving,
    /// The callback that tells the replica of the staged snapshot. Taken once the snapshot is complete.
    deliver: Option<Box<dyn FnOnce(Event) + Send>>,
}

impl Staging {
    /// Submits `writes` and blocks until they are synced, so that at most one part of the transfer is queued in memory.
    fn write(&self, writes: Vec<Write>) -> Result<(), BoxError> {
        let synced = Arc::new(Synced::default());
        let done = Done { listener: synced.clone(), group: self.group, number: 0 };
        self.writer.submit(Request { writes, sync: true, done: Some(done) })?;
        synced.wait();
        Ok(())
    }
}

impl SnapshotSink for Staging {
    fn state(&mut self, chunk: Bytes) -> Result<(), BoxError> {
        // Copied: the chunk may be a slice of a larger receive buffer.
        self.chunks.push(Bytes::copy_from_slice(&chunk));
        Ok(())
    }

    fn entries(&mut self, entries: Vec<transport::LogEntry>) -> Result<(), BoxError> {
        let mut writes = Vec::with_capacity(entries.len());
        for entry in entries {
            let kind = u8::try_from(entry.kind).map_err(|_| "an entry of an unknown kind")?;
            self.entry_count += 1;
            self.last_entry_index = self.last_entry_index.max(entry.index);
            let entry = LogEntry { index: entry.index, term: entry.term, kind, data: entry.data };
            // One write for each entry: an append must be contiguous, and live entries have gaps between them.
            writes.push(Write::Append {
                group: self.group,
                generation: self.generation,
                entries: vec![entry],
                stored_last: 0,
            });
        }
        self.write(writes)
    }

    fn finish(mut self: Box<Self>, end: SnapshotEnd) -> Result<(), BoxError> {
        let state_len: u64 = self.chunks.iter().map(|chunk| chunk.len() as u64).sum();
        if state_len != end.state_len || self.entry_count != end.entry_count {
            return Err("the snapshot is not as long as its sender said".into());
        }
        let snapshot_index = snapshot_index(&self.message).ok_or("the message announces no snapshot")?;
        if self.last_entry_index > snapshot_index {
            return Err("the snapshot holds an entry above its own index".into());
        }
        let chunks = std::mem::take(&mut self.chunks);
        let chunk_count = u32::try_from(chunks.len())?;
        for (number, data) in (0..).zip(chunks) {
            self.write(vec![Write::SnapshotChunk {
                group: self.group,
                generation: self.generation,
                snapshot_index,
                number,
                data,
            }])?;
        }
        if let Some(deliver) = self.deliver.take() {
            deliver(Event::SnapshotStaged {
                message: self.message.clone(),
                generation: self.generation,
                chunks: chunk_count,
            });
        }
        Ok(())
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        lock(&self.receiving).remove(&self.group);
        let is_complete = self.deliver.is_none();
        let is_in_use = generation_in_use(&*self.store, self.group) == Some(self.generation);
        if !is_complete && !is_in_use {
            let writes = vec![Write::DropGeneration { group: self.group, generation: self.generation }];
            // Submitting fails only if the writer has stopped. It has then reported why, and the node is shutting down.
            let _ = self.writer.submit(Request { writes, sync: false, done: None });
        }
    }
}

/// Lets a thread wait until the log writer has synced a request.
#[derive(Default)]
struct Synced {
    is_done: Mutex<bool>,
    wake: Condvar,
}

impl Synced {
    fn wait(&self) {
        let mut is_done = self.is_done.lock().unwrap_or_else(PoisonError::into_inner);
        while !*is_done {
            is_done = self.wake.wait(is_done).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

impl Persisted for Synced {
    fn persisted(&self, _: GroupId, _: u64) {
        *self.is_done.lock().unwrap_or_else(PoisonError::into_inner) = true;
        self.wake.notify_one();
    }
}
