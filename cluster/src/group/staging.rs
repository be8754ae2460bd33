//! Receives snapshots from other nodes and stores them until the group installs them ("staging").
//!
//! ```text
//! transport ─▶ SnapshotStager::begin ─▶ sink writes chunks and entries under a new generation
//!                                     ─▶ it asks for the shared bodies that the node lacks
//!                                     ─▶ all written and synced: Event::SnapshotStaged to the replica
//!                                     ─▶ the group installs the snapshot, and drops its old generation
//! ```
//!
//! A staged snapshot has a generation of its own, so it never mixes with the log that the replica
//! still uses. An aborted transfer leaves no data behind: its generation is dropped by the sink, or
//! when the node next starts. This module knows nothing of mailboxes: the caller passes a callback
//! that delivers the event to the replica.
//!
//! A queue's transfer never fills the disk. If the snapshot does not fit well above the alarm's
//! limit, the replica is told, and may [discard](super::discard) its old log while the transfer
//! goes on. At that limit the transfer waits for the store to free space. If none comes, it goes
//! on, because the group may need this replica in order to be drained. It is refused when the store
//! would be left without room to work.
//!
//! A shared body is freed with its last holder, and only two transfers run at a time. So if the
//! shared bodies of an old log would not fit again, the replica is told at once, and the first
//! offer is refused. That lets the other groups follow.
//!
//! A staged entry holds its shared bodies at once, so one that the node has cannot be freed before
//! the transfer ends. Only one transfer at a time asks for a body. So a node receives each body
//! once, for all groups.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use bytes::Bytes;
use warren_proto::METADATA_GROUP;

use super::compaction::REFERENCE_PART;
use super::disk_space::Admission;
use super::{DiskSpace, Event, Shortage, codec, snapshot_index};
use crate::log::bodies::{BODY_LEN_MIN, BodyKey, Reference, Stripped, shared_len};
use crate::log::writer::{Done, Persisted, Request, Submit};
use crate::log::{LogEntry, LogStore, Write, body_position};
use crate::transport::{
    self, BodyPosition, BoxError, PAYLOAD_LEN_MAX, Refused, SnapshotEnd, SnapshotOffer,
    SnapshotSink,
};
use crate::{GroupId, NodeId};

/// A transfer asks for bodies of about this size at a time, which is what a peer link has on the
/// wire.
const WANTED_BYTES: usize = 2 << 20;

/// A snapshot that was refused for its size is tried again when the disk can take one part in this
/// many more of it.
const RETRY_PART: u64 = 8;

/// What a node's transfers share.
#[derive(Default)]
struct Transfers {
    next_generation: AtomicU32,
    disk_space: Arc<DiskSpace>,
    /// For each group whose last snapshot would have filled the disk: how many bytes of it had
    /// arrived.
    refused: Mutex<BTreeMap<GroupId, u64>>,
    /// The groups whose first offer was refused for its shared bodies, and that have not got a
    /// snapshot since.
    put_off: Mutex<BTreeSet<GroupId>>,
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
    transfers: Arc<Transfers>,
}

impl SnapshotStager {
    /// Creates the stager. `incarnation` is the node's incarnation, a time in milliseconds
    /// since 1970.
    pub fn new(
        store: Arc<dyn LogStore>,
        writer: Arc<dyn Submit>,
        disk_space: Arc<DiskSpace>,
        incarnation: u64,
    ) -> Self {
        let next_generation = AtomicU32::new(first_generation(incarnation));
        let transfers = Transfers {
            next_generation,
            disk_space,
            ..Transfers::default()
        };
        Self {
            store,
            writer,
            transfers: Arc::new(transfers),
        }
    }

    /// Accepts a snapshot that node `from` offers. `deliver` hands events to the replica that the
    /// snapshot is for: [`Event::SnapshotLacksRoom`] while room is short, and
    /// [`Event::SnapshotStaged`] when the whole snapshot is persisted.
    ///
    /// # Errors
    /// If the group is already receiving a snapshot, or if this one is known not to fit.
    pub fn begin(
        &self,
        from: NodeId,
        offer: SnapshotOffer,
        deliver: impl Fn(Event) + Send + 'static,
    ) -> Result<Box<dyn SnapshotSink>, Refused> {
        let SnapshotOffer { group, message } = offer;
        if !lock(&self.transfers.groups).insert(group) {
            return Err(Refused(format!(
                "a snapshot of group {group} is under way already"
            )));
        }
        tracing::debug!(group, from, "receiving a snapshot");
        let mut staging = Box::new(Staging {
            group,
            generation: self.transfers.unused_generation(&*self.store, group),
            empty_generation: None,
            announced_bytes: codec::decode(message.clone())
                .map_or(0, |decoded| decoded.message.reject_hint),
            written_bytes: 0,
            message,
            chunks: Vec::new(),
            entry_count: 0,
            last_entry_index: 0,
            writer: self.writer.clone(),
            store: self.store.clone(),
            transfers: self.transfers.clone(),
            lacking: VecDeque::new(),
            asked: Vec::new(),
            deliver: Box::new(deliver),
            is_complete: false,
        });
        if self
            .transfers
            .is_still_too_large(group, staging.announced_bytes)
        {
            staging.report_shortage(true);
            return Err(Refused(format!(
                "the disk has no room for a snapshot of group {group}"
            )));
        }
        if !self
            .transfers
            .disk_space
            .fits_beside_log(staging.expected_shared_bytes())
            && lock(&self.transfers.put_off).insert(group)
        {
            staging.report_shortage(true);
            return Err(Refused(format!(
                "the node first makes room for a snapshot of group {group}"
            )));
        }
        Ok(staging)
    }
}

impl Transfers {
    fn unused_generation(&self, store: &dyn LogStore, group: GroupId) -> u32 {
        let current = generation_in_use(store, group);
        let stored = store.generations(group).unwrap_or_default();
        loop {
            let generation = self.next_generation.fetch_add(1, Ordering::Relaxed);
            if Some(generation) != current && !stored.contains(&generation) {
                return generation;
            }
        }
    }

    /// Whether the group's last snapshot did not fit, and the next one would only fill the disk
    /// again. The announced size alone does not show that, because it is an estimate.
    fn is_still_too_large(&self, group: GroupId, announced_bytes: u64) -> bool {
        let mut refused = lock(&self.refused);
        let Some(&arrived_bytes) = refused.get(&group) else {
            return false;
        };
        let needed_bytes = announced_bytes.min(arrived_bytes + arrived_bytes / RETRY_PART);
        if needed_bytes > self.disk_space.usable_bytes() {
            return true;
        }
        refused.remove(&group);
        false
    }
}

/// The number from which an incarnation counts the generations that it stages: its time in seconds.
/// So a lower number is from an earlier incarnation. A higher one can be too, if that one has
/// staged more than one snapshot per second.
pub(super) fn first_generation(incarnation: u64) -> u32 {
    u32::try_from(incarnation / 1_000 % u64::from(u32::MAX)).map_or(1, |seconds| seconds.max(1))
}

/// Drops the snapshots that earlier incarnations have staged and not installed. No replica of the
/// store may be open.
///
/// A replica does the same when it is opened, but a node whose disk is full needs the space before
/// that.
pub fn drop_staged(store: &dyn LogStore) -> Result<(), crate::log::Error> {
    let mut writes = Vec::new();
    for group in store.groups()? {
        let Some(in_use) = generation_in_use(store, group) else {
            continue;
        };
        for generation in store.generations(group)? {
            if generation != in_use {
                writes.push(Write::DropGeneration { group, generation });
            }
        }
    }
    if writes.is_empty() {
        return Ok(());
    }
    store.write(&writes, true)
}

fn lock<T>(shared: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

fn generation_in_use(store: &dyn LogStore, group: GroupId) -> Option<u32> {
    store
        .state(group)
        .ok()
        .flatten()
        .map(|state| state.generation)
}

/// The sink that writes one incoming snapshot to the store.
struct Staging {
    group: GroupId,
    generation: u32,
    /// See [`Shortage::generation`]. `None` until room is short.
    empty_generation: Option<u32>,
    /// The sender's estimate of the snapshot's size. Release 0.1.0 sends 0.
    announced_bytes: u64,
    written_bytes: u64,
    /// The Raft message that announced the snapshot.
    message: Bytes,
    /// The machine's state. Stored last, because only the end of the transfer confirms the
    /// announced length.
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
    /// Hands an event to the replica.
    deliver: Box<dyn Fn(Event) + Send>,
    /// The replica was told that the snapshot is staged.
    is_complete: bool,
}

impl Staging {
    /// Submits `writes` and blocks until they are synced, so that at most one part of the transfer
    /// is queued in memory.
    fn write(&mut self, writes: Vec<Write>) -> Result<(), BoxError> {
        self.make_room(writes.iter().map(|write| write.len() as u64).sum())?;
        let synced = Arc::new(Synced::default());
        let done = Done {
            listener: synced.clone(),
            group: self.group,
            number: 0,
        };
        self.writer.submit(Request {
            writes,
            sync: true,
            done: Some(done),
        })?;
        synced.wait();
        Ok(())
    }

    /// A guess of the size of the snapshot's shared bodies: that of the old log's, as far as the
    /// announced size allows.
    fn expected_shared_bytes(&self) -> u64 {
        let Some(generation) = generation_in_use(&*self.store, self.group) else {
            return 0;
        };
        let old_bytes = self.store.shared_bytes(self.group, generation);
        old_bytes.min(self.announced_bytes.saturating_mul(REFERENCE_PART))
    }

    /// Returns when `bytes` more may be written, or fails if they would fill the disk.
    fn make_room(&mut self, bytes: u64) -> Result<(), BoxError> {
        if self.group == METADATA_GROUP {
            // Without its metadata, the node would open no other replica, and so free nothing.
            self.written_bytes += bytes;
            return Ok(());
        }
        let disk_space = self.transfers.disk_space.clone();
        let remaining_bytes = self
            .announced_bytes
            .saturating_sub(self.written_bytes)
            .max(bytes);
        // A snapshot that is no more than a peer link has on the wire is within the alarm's margin
        // for such writes.
        let can_wait = self.written_bytes + remaining_bytes > WANTED_BYTES as u64;
        if !disk_space.fits_beside_log(remaining_bytes) {
            self.report_shortage(false);
        }
        loop {
            match disk_space.admit(bytes, can_wait) {
                Admission::Granted => {
                    self.written_bytes += bytes;
                    return Ok(());
                }
                Admission::Wait => {
                    disk_space.pause(bytes);
                    // The peers may not have been ready to confirm anything at the last report.
                    self.report_shortage(false);
                }
                Admission::Refused => {
                    tracing::warn!(
                        group = self.group,
                        "the disk has no room for a snapshot: the replica stays behind"
                    );
                    lock(&self.transfers.refused).insert(self.group, self.written_bytes + bytes);
                    self.report_shortage(true);
                    return Err("the disk has no room for it".into());
                }
            }
        }
    }

    fn report_shortage(&mut self, is_refused: bool) {
        let unused = || self.transfers.unused_generation(&*self.store, self.group);
        let generation = *self.empty_generation.get_or_insert_with(unused);
        let shortage = Shortage {
            message: self.message.clone(),
            generation,
            is_refused,
        };
        (self.deliver)(Event::SnapshotLacksRoom(Box::new(shortage)));
    }

    fn end_asking(&mut self) {
        let mut asked = lock(&self.transfers.asked);
        self.asked
            .drain(..)
            .for_each(|(_, reference)| _ = asked.remove(&reference.key));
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
        let mut writes = Vec::with_capacity(entries.len());
        let mut held = Vec::new();
        for entry in entries {
            if entry.index <= std::mem::replace(&mut self.last_entry_index, entry.index) {
                return Err("its entries do not ascend".into());
            }
            self.entry_count += 1;
            let stripped =
                decode(entry).ok_or("an entry has an unknown kind or invalid references")?;
            held.extend(
                stripped
                    .references
                    .iter()
                    .map(|reference| (stripped.entry.index, *reference)),
            );
            writes.push(Write::AppendStripped {
                group: self.group,
                generation: self.generation,
                stripped,
            });
        }
        self.write(writes)?;
        self.lacking.extend(
            held.into_iter()
                .filter(|(_, reference)| !self.store.has_body(&reference.key)),
        );
        Ok(())
    }

    fn wanted(&mut self) -> Vec<BodyPosition> {
        let mut asked = lock(&self.transfers.asked);
        loop {
            let mut bytes = 0;
            let mut of_others = Vec::new();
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
                return self
                    .asked
                    .iter()
                    .map(|(index, reference)| body_position(*index, reference.range()))
                    .collect();
            }
            // This transfer has asked for nothing, so no other waits for it.
            asked = self
                .transfers
                .answered
                .wait(asked)
                .unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn bodies(&mut self, bodies: Vec<Bytes>) -> Result<(), BoxError> {
        if bodies.len() != self.asked.len() {
            return Err("it has not sent the wanted bodies".into());
        }
        let group = self.group;
        let generation = self.generation;
        let writes = self
            .asked
            .iter()
            .zip(bodies)
            .map(|((index, reference), data)| match data.is_empty() {
                // The log after the snapshot frees this entry here too.
                true => Ok(Write::Remove {
                    group,
                    generation,
                    ranges: std::iter::once(*index..index + 1).collect(),
                }),
                false if reference.names(&data) => Ok(Write::Body {
                    group,
                    key: reference.key,
                    data,
                    holes: Vec::new(),
                }),
                false => Err("a body does not match its key"),
            });
        let writes = writes.collect::<Result<_, _>>()?;
        self.write(writes)?;
        self.end_asking();
        Ok(())
    }

    fn finish(mut self: Box<Self>, end: SnapshotEnd) -> Result<(), BoxError> {
        let state_len: u64 = self.chunks.iter().map(|chunk| chunk.len() as u64).sum();
        let lacks_bodies = !self.lacking.is_empty() || !self.asked.is_empty();
        if state_len != end.state_len || self.entry_count != end.entry_count || lacks_bodies {
            return Err("the snapshot is not as long as its sender said".into());
        }
        let snapshot_index =
            snapshot_index(&self.message).ok_or("the message announces no snapshot")?;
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
        self.is_complete = true;
        lock(&self.transfers.put_off).remove(&self.group);
        let message = self.message.clone();
        (self.deliver)(Event::SnapshotStaged {
            message,
            generation: self.generation,
            chunks: chunk_count,
        });
        Ok(())
    }
}

/// `None` unless the bodies ascend, lie within the data, and make an entry of a possible size.
fn decode(entry: transport::LogEntry) -> Option<Stripped> {
    let transport::LogEntry {
        index,
        term,
        kind,
        data,
        references,
    } = entry;
    let references = references.iter().map(|sent| {
        Some(Reference {
            offset: sent.offset,
            key: sent.key[..].try_into().ok()?,
        })
    });
    let references: Vec<_> = references.collect::<Option<_>>()?;
    let follows = |end, body: std::ops::Range<usize>| {
        (end <= body.start && body.len() >= BODY_LEN_MIN).then_some(body.end)
    };
    let end = references
        .iter()
        .map(Reference::range)
        .try_fold(0, follows)?;
    let is_valid = index < u64::MAX
        && (end..=PAYLOAD_LEN_MAX).contains(&(data.len() + shared_len(&references)));
    is_valid.then_some(Stripped {
        entry: LogEntry {
            index,
            term,
            kind: kind.try_into().ok()?,
            data,
        },
        references,
    })
}

impl Drop for Staging {
    fn drop(&mut self) {
        self.end_asking();
        lock(&self.transfers.groups).remove(&self.group);
        let is_in_use = generation_in_use(&*self.store, self.group) == Some(self.generation);
        if !self.is_complete && self.written_bytes > 0 && !is_in_use {
            let writes = vec![Write::DropGeneration {
                group: self.group,
                generation: self.generation,
            }];
            // Submitting fails only if the writer has stopped. It has then reported why, and the
            // node is shutting down.
            let _ = self.writer.submit(Request {
                writes,
                sync: false,
                done: None,
            });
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
            is_done = self
                .wake
                .wait(is_done)
                .unwrap_or_else(PoisonError::into_inner);
        }
    }
}

impl Persisted for Synced {
    fn persisted(&self, _: GroupId, _: u64) {
        *self.is_done.lock().unwrap_or_else(PoisonError::into_inner) = true;
        self.wake.notify_one();
    }
}
