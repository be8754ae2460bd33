//! Receives snapshots from other nodes and stores them until the group installs them ("staging").
//!
//! ```text
//! transport ─▶ SnapshotStager::begin ─▶ sink writes chunks and entries under a new generation
//!                                     ─▶ it asks for the shared bodies that the node lacks
//!                                     ─▶ all written and synced: Event::SnapshotStaged to the replica
//!                                     ─▶ the group installs the snapshot, and drops its old generation
//! ```
//!
//! A staged snapshot has a generation of its own, so it never mixes with the log that the replica still uses. An
//! aborted transfer leaves no data behind: its generation is dropped by the sink, or when the node next starts. This
//! module knows nothing of mailboxes: the caller passes a callback that delivers the event to the replica.
//!
//! A staged entry holds its shared bodies at once, so one that the node has cannot be freed before the transfer ends.
//! Only one transfer at a time asks for a body. So a node receives each body once, for all groups.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use bytes::Bytes;

use super::{Event, snapshot_index};
use crate::log::bodies::{BODY_LEN_MIN, BodyKey, Reference, Stripped, shared_len};
use crate::log::writer::{Done, Persisted, Request, Submit};
use crate::log::{LogEntry, LogStore, Write, body_position};
use crate::transport::{
    self, BodyPosition, BoxError, PAYLOAD_LEN_MAX, Refused, SnapshotEnd, SnapshotOffer, SnapshotSink,
};
use crate::{GroupId, NodeId};

/// A transfer asks for bodies of about this size at a time, which is what a peer link has on the wire.
const WANTED_BYTES: usize = 2 << 20;

/// What a node's transfers share.
#[derive(Default)]
struct Transfers {
    /// The groups that are receiving a snapshot.
    groups: Mutex<BTreeSet<GroupId>>,
    /// The bodies that a transfer has asked for, and has not stored yet.
    asked: Mutex<BTreeSet<BodyKey>>,
    answered: Condvar,
}

/// Stages the snapshots that arrive at one node, at most one for each group at a time.
pub struct SnapshotStager {
    store: Arc<dyn LogStore>,
    writer: Arc<dyn Submit>,
    next_generation: AtomicU32,
    transfers: Arc<Transfers>,
}

impl SnapshotStager {
    /// Creates the stager. `incarnation` is the node's incarnation, a time in milliseconds since 1970.
    pub fn new(store: Arc<dyn LogStore>, writer: Arc<dyn Submit>, incarnation: u64) -> Self {
        Self {
            store,
            writer,
            next_generation: AtomicU32::new(first_generation(incarnation)),
            transfers: Arc::default(),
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
        if !lock(&self.transfers.groups).insert(group) {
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
        tracing::debug!(group, from, "receiving a snapshot");
        Ok(Box::new(Staging {
            group,
            generation,
            message,
            chunks: Vec::new(),
            entry_count: 0,
            last_entry_index: 0,
            writer: self.writer.clone(),
            store: self.store.clone(),
            transfers: self.transfers.clone(),
            lacking: VecDeque::new(),
            asked: Vec::new(),
            deliver: Some(Box::new(deliver)),
        }))
    }
}

/// The number from which an incarnation counts the generations that it stages: its time in seconds. So a lower number is
/// from an earlier incarnation. A higher one can be too, if that one has staged more than one snapshot per second.
pub(super) fn first_generation(incarnation: u64) -> u32 {
    u32::try_from(incarnation / 1_000 % u64::from(u32::MAX)).map_or(1, |seconds| seconds.max(1))
}

fn lock<T>(shared: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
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
    transfers: Arc<Transfers>,
    /// The bodies that the node lacked when their entries were staged, each with its entry's index.
    lacking: VecDeque<(u64, Reference)>,
    /// Those that this transfer waits for.
    asked: Vec<(u64, Reference)>,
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

    fn end_asking(&mut self) {
        let mut asked = lock(&self.transfers.asked);
        self.asked.drain(..).for_each(|(_, reference)| _ = asked.remove(&reference.key));
        self.transfers.answered.notify_all();
    }
}

impl SnapshotSink for Staging {
    fn state(&mut self, chunk: Bytes) -> Result<(), BoxError> {
        // Copied: the chunk may be a slice of a larger receive buffer.
        self.chunks.push(Bytes::copy_from_slice(&chunk));
        Ok(())
    }

    fn entries(&mut self, entries: Vec<transport::LogEntry>) -> Result<(), BoxError> {
        let (mut writes, mut held) = (Vec::with_capacity(entries.len()), Vec::new());
        for entry in entries {
            if entry.index <= std::mem::replace(&mut self.last_entry_index, entry.index) {
                return Err("its entries do not ascend".into());
            }
            self.entry_count += 1;
            let stripped = decode(entry).ok_or("an entry has an unknown kind or invalid references")?;
            held.extend(stripped.references.iter().map(|reference| (stripped.entry.index, *reference)));
            writes.push(Write::AppendStripped { group: self.group, generation: self.generation, stripped });
        }
        self.write(writes)?;
        self.lacking.extend(held.into_iter().filter(|(_, reference)| !self.store.has_body(&reference.key)));
        Ok(())
    }

    fn wanted(&mut self) -> Vec<BodyPosition> {
        let mut asked = lock(&self.transfers.asked);
        loop {
            let (mut bytes, mut of_others) = (0, Vec::new());
            while bytes < WANTED_BYTES
                && let Some(next @ (_, reference)) = self.lacking.pop_front()
            {
                if asked.contains(&reference.key) {
                    of_others.push(next);
                } else if !self.store.has_body(&reference.key) {
                    bytes += reference.range().len();
                    asked.insert(reference.key);
                    self.asked.push(next);
                }
            }
            self.lacking.extend(of_others);
            if !self.asked.is_empty() || self.lacking.is_empty() {
                return self.asked.iter().map(|(index, reference)| body_position(*index, reference.range())).collect();
            }
            // This transfer has asked for nothing, so no other waits for it.
            asked = self.transfers.answered.wait(asked).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn bodies(&mut self, bodies: Vec<Bytes>) -> Result<(), BoxError> {
        if bodies.len() != self.asked.len() {
            return Err("it has not sent the wanted bodies".into());
        }
        let (group, generation) = (self.group, self.generation);
        let writes = self.asked.iter().zip(bodies).map(|((index, reference), data)| match data.is_empty() {
            // The log after the snapshot frees this entry here too.
            true => Ok(Write::Remove { group, generation, ranges: std::iter::once(*index..index + 1).collect() }),
            false if reference.names(&data) => Ok(Write::Body { group, key: reference.key, data, holes: Vec::new() }),
            false => Err("a body does not match its key"),
        });
        self.write(writes.collect::<Result<_, _>>()?)?;
        self.end_asking();
        Ok(())
    }

    fn finish(mut self: Box<Self>, end: SnapshotEnd) -> Result<(), BoxError> {
        let state_len: u64 = self.chunks.iter().map(|chunk| chunk.len() as u64).sum();
        let lacks_bodies = !self.lacking.is_empty() || !self.asked.is_empty();
        if state_len != end.state_len || self.entry_count != end.entry_count || lacks_bodies {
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

/// `None` unless the bodies ascend, lie within the data, and make an entry of a possible size.
fn decode(entry: transport::LogEntry) -> Option<Stripped> {
    let transport::LogEntry { index, term, kind, data, references } = entry;
    let references =
        references.iter().map(|sent| Some(Reference { offset: sent.offset, key: sent.key[..].try_into().ok()? }));
    let references: Vec<_> = references.collect::<Option<_>>()?;
    let follows =
        |end, body: std::ops::Range<usize>| (end <= body.start && body.len() >= BODY_LEN_MIN).then_some(body.end);
    let end = references.iter().map(Reference::range).try_fold(0, follows)?;
    let is_valid = index < u64::MAX && (end..=PAYLOAD_LEN_MAX).contains(&(data.len() + shared_len(&references)));
    is_valid.then_some(Stripped { entry: LogEntry { index, term, kind: kind.try_into().ok()?, data }, references })
}

impl Drop for Staging {
    fn drop(&mut self) {
        self.end_asking();
        lock(&self.transfers.groups).remove(&self.group);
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
