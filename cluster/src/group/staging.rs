//! Receives snapshots from other nodes and stores them until the group installs them ("staging").
//!
//! ```text
//! transport ─▶ SnapshotStager::begin ─▶ sink writes chunks and entries under a new generation
//!                                     ─▶ it asks for the shared bodies that the node lacks
//!                                     ─▶ all written and synced: Event::SnapshotStaged to the replica
//!                                     ─▶ the group installs the snapshot, and drops its old generation
//! ```
//!
//! A *generation* is the number under which a replica's log and snapshot are stored. A staged
//! snapshot has a generation of its own, so it never mixes with the log that the replica still
//! uses. An aborted transfer leaves no data behind: its generation is dropped by the sink, or when
//! the node next starts. This module knows nothing of mailboxes: the caller passes a callback that
//! delivers the event to the replica.
//!
//! A queue's transfer never fills the disk. If the snapshot would bring the free space near the
//! disk alarm's limit, the replica is told, and may discard its old log while the transfer goes on.
//! At that limit the transfer waits for the store to free space. If none is freed, the transfer
//! goes on, because the queue may need this replica in order to be drained. The snapshot is refused
//! when the store would be left without room to work.
//!
//! A *shared body* is a large message body that the store keeps once for the entries of several
//! groups. It is freed with the last entry that refers to it, and only two transfers run at a time.
//! So if the shared bodies of an old log would not fit on the disk a second time, the replica is
//! told at once, and the first offer of the snapshot is refused. That lets the other groups get
//! their offers, and discard their logs too.
//!
//! A staged entry keeps its shared bodies from being freed as soon as it is written. Only one
//! transfer at a time asks for a body. So a node receives each body once, for all groups.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use warren_proto::METADATA_GROUP;

use super::compaction::BODY_TO_REFERENCE_RATIO;
use super::disk_space::WriteAdmission;
use super::{DiskSpace, Event, SnapshotSpaceShortage, codec};
use crate::log::bodies::{
    BodyKey, SHARED_BODY_BYTES_MIN, SharedBodyRef, StrippedEntry, total_body_bytes,
};
use crate::log::writer::{PersistedCallback, PersistedListener, Request, SubmitWrite};
use crate::log::{LogEntry, LogStore, Write, body_position};
use crate::transport::{
    self, BodyPosition, BoxError, PAYLOAD_LEN_MAX, SnapshotEnd, SnapshotOffer, SnapshotRefused,
    SnapshotSink,
};
use crate::{GroupId, NodeId};

/// The receiver of a snapshot requests about this many bytes of missing message bodies at a time.
/// That is as much as a peer link has in flight.
const BODY_REQUEST_BATCH_BYTES: usize = 2 << 20;

/// A snapshot that was refused for its size is tried again when the disk has room for the bytes
/// that had arrived, plus those bytes divided by this number.
const RETRY_SPACE_MARGIN_DIVISOR: u64 = 8;

/// Why the receiver ends the transfer of a snapshot. In the messages, "it" is the snapshot or its
/// sender.
#[derive(Debug, thiserror::Error)]
enum StagingError {
    #[error("the disk has no room for it")]
    NoRoom,
    #[error("its entries do not ascend")]
    EntriesOutOfOrder,
    #[error("an entry has an unknown kind or invalid references")]
    InvalidEntry,
    #[error("it has not sent the wanted bodies")]
    WrongBodyCount,
    #[error("a body does not match its key")]
    WrongBody,
    #[error("the snapshot is not as long as its sender said")]
    WrongLength,
    #[error("the message announces no snapshot")]
    NoAnnouncement,
    #[error("the snapshot holds an entry above its own index")]
    EntryBeyondSnapshot,
}

/// The state that all incoming snapshot transfers of a node share.
#[derive(Default)]
struct IncomingTransfers {
    /// The next candidate for the generation number under which an incoming snapshot is stored.
    next_log_generation: AtomicU32,
    disk_space: Arc<DiskSpace>,
    /// For each group whose last snapshot would have filled the disk: how many bytes of it had
    /// arrived.
    received_bytes_at_refusal: Mutex<BTreeMap<GroupId, u64>>,
    /// The groups whose first snapshot offer was refused because its shared message bodies would
    /// not fit on the disk, and that have not got a snapshot since. Their next offer is not refused
    /// for that reason.
    postponed_groups: Mutex<BTreeSet<GroupId>>,
    /// The groups that are receiving a snapshot.
    receiving_groups: Mutex<BTreeSet<GroupId>>,
    /// The shared message bodies that some transfer has requested from its sender, and has not
    /// stored yet.
    requested_bodies: Mutex<BTreeSet<BodyKey>>,
    /// Wakes the waiting transfers when bodies have left `requested_bodies`.
    bodies_released: Condvar,
}

/// Receives the snapshots that arrive at one node, and stores them until their replicas install
/// them. Each group receives at most one at a time.
pub struct SnapshotStager {
    store: Arc<dyn LogStore>,
    writer: Arc<dyn SubmitWrite>,
    transfers: Arc<IncomingTransfers>,
}

impl SnapshotStager {
    /// Creates the stager. `incarnation` is the node's incarnation, a time in milliseconds
    /// since 1970.
    pub fn new(
        store: Arc<dyn LogStore>,
        writer: Arc<dyn SubmitWrite>,
        disk_space: Arc<DiskSpace>,
        incarnation: u64,
    ) -> Self {
        let transfers = IncomingTransfers {
            next_log_generation: AtomicU32::new(first_log_generation(incarnation)),
            disk_space,
            ..IncomingTransfers::default()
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
    /// Refuses the snapshot if the group is already receiving one, or if it is known not to fit.
    pub fn begin_receiving(
        &self,
        from: NodeId,
        offer: SnapshotOffer,
        deliver: impl Fn(Event) + Send + 'static,
    ) -> Result<Box<dyn SnapshotSink>, SnapshotRefused> {
        let SnapshotOffer { group, message } = offer;
        let transfers = &self.transfers;
        let is_only_transfer = transfers.receiving_groups.lock().insert(group);
        if !is_only_transfer {
            let reason = format!("a snapshot of group {group} is under way already");
            return Err(SnapshotRefused(reason));
        }
        tracing::debug!(
            group = group.get(),
            from = from.get(),
            "receiving a snapshot"
        );

        // The sender puts its estimate of the size into a field that Raft uses only in responses.
        let announcement = codec::decode(message.clone());
        let announced_bytes = announcement.map_or(0, |decoded| decoded.message.reject_hint);
        let mut sink = Box::new(StagingSink {
            group,
            log_generation: transfers.allocate_log_generation(&*self.store, group),
            empty_log_generation: None,
            announced_bytes,
            written_bytes: 0,
            announcement: message,
            machine_chunks: Vec::new(),
            entry_count: 0,
            last_entry_index: 0,
            writer: self.writer.clone(),
            store: self.store.clone(),
            transfers: transfers.clone(),
            missing_bodies: VecDeque::new(),
            requested_bodies: Vec::new(),
            deliver_event: Box::new(deliver),
            is_complete: false,
        });

        if transfers.is_still_too_large(group, announced_bytes) {
            sink.report_transfer_refused();
            let reason = format!("the disk has no room for a snapshot of group {group}");
            return Err(SnapshotRefused(reason));
        }
        if !transfers
            .disk_space
            .fits_beside_log(sink.expected_shared_bytes())
        {
            let is_first_offer = transfers.postponed_groups.lock().insert(group);
            if is_first_offer {
                sink.report_transfer_refused();
                let reason = format!("the node first makes room for a snapshot of group {group}");
                return Err(SnapshotRefused(reason));
            }
        }
        Ok(sink)
    }
}

impl IncomingTransfers {
    /// Allocates a generation number (the number under which a log is stored) that `group` does not
    /// use yet.
    fn allocate_log_generation(&self, store: &dyn LogStore, group: GroupId) -> u32 {
        let current_generation = current_log_generation(store, group);
        let stored_generations = store.log_generations(group).unwrap_or_default();
        loop {
            let generation = self.next_log_generation.fetch_add(1, Ordering::Relaxed);
            if Some(generation) != current_generation && !stored_generations.contains(&generation) {
                return generation;
            }
        }
    }

    /// Whether the group's last snapshot did not fit on the disk, and the next one would not fit
    /// either. That is judged by the bytes that had arrived, because the announced size is only an
    /// estimate. Clears the record of the refusal once there is room.
    fn is_still_too_large(&self, group: GroupId, announced_bytes: u64) -> bool {
        let mut refused_bytes = self.received_bytes_at_refusal.lock();
        let Some(&arrived_bytes) = refused_bytes.get(&group) else {
            return false;
        };

        let margin_bytes = arrived_bytes / RETRY_SPACE_MARGIN_DIVISOR;
        let needed_bytes = announced_bytes.min(arrived_bytes + margin_bytes);
        if needed_bytes > self.disk_space.usable_bytes() {
            return true;
        }
        refused_bytes.remove(&group);
        false
    }
}

/// The first generation number under which this run of the node stores incoming snapshots: the
/// run's start time (`incarnation`) in seconds.
///
/// So a lower number is from an earlier incarnation. A higher one can be too, if that incarnation
/// has staged more than one snapshot per second.
pub(super) fn first_log_generation(incarnation: u64) -> u32 {
    let seconds = incarnation / 1_000 % u64::from(u32::MAX);
    // Generation 0 is that of a replica's first log.
    (seconds as u32).max(1)
}

/// Deletes the snapshots that earlier runs of this node have received and not installed. No replica
/// of the store may be open.
///
/// A replica does the same when it is opened, but a node whose disk is full needs the space before
/// that.
///
/// # Errors
/// Fails if the store cannot list its groups and generations, or cannot be written.
pub fn delete_staged_snapshots(store: &dyn LogStore) -> Result<(), crate::log::Error> {
    let mut writes = Vec::new();
    for group in store.groups()? {
        let Some(current_generation) = current_log_generation(store, group) else {
            continue;
        };
        for log_generation in store.log_generations(group)? {
            if log_generation != current_generation {
                writes.push(Write::DropLogGeneration {
                    group,
                    log_generation,
                });
            }
        }
    }
    if writes.is_empty() {
        return Ok(());
    }
    store.write(&writes, true)
}

/// The generation number under which the group's current log is stored. `None` if the replica's
/// state is not stored, or cannot be read.
fn current_log_generation(store: &dyn LogStore, group: GroupId) -> Option<u32> {
    let state = store.replica_state(group).ok().flatten()?;
    Some(state.generation)
}

/// A message body that an entry of an incoming snapshot refers to, and that is stored apart from
/// the entry, once for all groups.
#[derive(Clone, Copy)]
struct ReferencedBody {
    /// The index of the entry.
    index: u64,
    reference: SharedBodyRef,
}

/// The sink that writes one incoming snapshot to the store.
struct StagingSink {
    group: GroupId,
    /// The generation under which the snapshot is written.
    log_generation: u32,
    /// The generation that the replica would use for its empty log, if it discarded the old one.
    /// `None` until room is short.
    empty_log_generation: Option<u32>,
    /// The sender's estimate of the snapshot's size. Release 0.1.0 sends 0.
    announced_bytes: u64,
    written_bytes: u64,
    /// The Raft message that announced the snapshot.
    announcement: Bytes,
    /// The machine's state. Stored last, because only the end of the transfer confirms the
    /// announced length.
    machine_chunks: Vec<Bytes>,
    entry_count: u64,
    last_entry_index: u64,
    writer: Arc<dyn SubmitWrite>,
    store: Arc<dyn LogStore>,
    transfers: Arc<IncomingTransfers>,
    /// The shared message bodies that the node lacked when their entries were written, and that
    /// this transfer has not requested yet.
    missing_bodies: VecDeque<ReferencedBody>,
    /// The shared message bodies that this transfer has requested from the sender, and waits for.
    requested_bodies: Vec<ReferencedBody>,
    /// Hands an event to the replica.
    deliver_event: Box<dyn Fn(Event) + Send>,
    /// Whether the whole snapshot is stored, and the replica was told so.
    is_complete: bool,
}

impl StagingSink {
    /// Submits `writes` and blocks until they are synced, so that at most one part of the transfer
    /// is queued in memory.
    fn write_and_sync(&mut self, writes: Vec<Write>) -> Result<(), BoxError> {
        let bytes = writes.iter().map(|write| write.len() as u64).sum();
        self.reserve_space(bytes)?;

        let waiter = Arc::new(SyncWaiter::default());
        let done = PersistedCallback {
            listener: waiter.clone(),
            group: self.group,
            write_number: 0,
        };
        self.writer.submit(Request {
            writes,
            needs_sync: true,
            on_persisted: Some(done),
        })?;
        waiter.wait();
        Ok(())
    }

    /// Estimates the size of the shared message bodies that the snapshot refers to. The estimate is
    /// the size of those in the replica's old log, capped in proportion to the snapshot's announced
    /// size.
    fn expected_shared_bytes(&self) -> u64 {
        let Some(generation) = current_log_generation(&*self.store, self.group) else {
            return 0;
        };
        let old_bytes = self.store.shared_body_bytes(self.group, generation);
        old_bytes.min(self.announced_bytes.saturating_mul(BODY_TO_REFERENCE_RATIO))
    }

    /// Blocks until `bytes` more may be written, and counts them. Fails if they would fill the
    /// disk. Tells the replica whenever room is short.
    fn reserve_space(&mut self, bytes: u64) -> Result<(), StagingError> {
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
        if !disk_space.fits_beside_log(remaining_bytes) {
            self.report_space_shortage();
        }

        // A small snapshot never waits for space. It is no more than a peer link has in flight, and
        // the disk alarm's margin allows for such writes.
        let can_wait = self.written_bytes + remaining_bytes > BODY_REQUEST_BATCH_BYTES as u64;
        loop {
            match disk_space.admit_write(bytes, can_wait) {
                WriteAdmission::Granted => {
                    self.written_bytes += bytes;
                    return Ok(());
                }
                WriteAdmission::Wait => {
                    disk_space.wait_for_space(bytes);
                    // Report again: last time, the peers may not yet have been able to confirm that
                    // the replica can discard its log.
                    self.report_space_shortage();
                }
                WriteAdmission::Refused => {
                    tracing::warn!(
                        group = self.group.get(),
                        "the disk has no room for a snapshot: the replica stays behind"
                    );
                    let arrived_bytes = self.written_bytes + bytes;
                    self.transfers
                        .received_bytes_at_refusal
                        .lock()
                        .insert(self.group, arrived_bytes);
                    self.report_transfer_refused();
                    return Err(StagingError::NoRoom);
                }
            }
        }
    }

    /// Tells the replica that the disk is short of space for the snapshot, while the transfer goes
    /// on.
    fn report_space_shortage(&mut self) {
        let shortage = self.describe_shortage();
        (self.deliver_event)(Event::SnapshotLacksRoom(Box::new(shortage)));
    }

    /// Tells the replica that the transfer has ended for lack of room.
    fn report_transfer_refused(&mut self) {
        let shortage = SnapshotSpaceShortage {
            is_transfer_refused: true,
            ..self.describe_shortage()
        };
        (self.deliver_event)(Event::SnapshotLacksRoom(Box::new(shortage)));
    }

    /// Builds the report that tells the replica that the disk is short of space. The first call
    /// allocates the generation number that the replica uses if it discards its log.
    fn describe_shortage(&mut self) -> SnapshotSpaceShortage {
        let empty_log_generation = *self.empty_log_generation.get_or_insert_with(|| {
            self.transfers
                .allocate_log_generation(&*self.store, self.group)
        });
        SnapshotSpaceShortage {
            announcement: self.announcement.clone(),
            empty_log_generation,
            is_transfer_refused: false,
        }
    }

    /// Chooses about [`BODY_REQUEST_BATCH_BYTES`] of the missing message bodies for this transfer
    /// to request next. Adds them to `requested_by_node`, the bodies that any transfer of this node
    /// has requested.
    ///
    /// A body that has been requested already goes to the back of the queue. One that the store has
    /// got meanwhile is dropped.
    fn choose_bodies_to_request(&mut self, requested_by_node: &mut BTreeSet<BodyKey>) {
        let mut bytes = 0;
        let mut pending_bodies = Vec::new();
        while bytes < BODY_REQUEST_BATCH_BYTES {
            let Some(body) = self.missing_bodies.pop_front() else {
                break;
            };
            let key = body.reference.key;
            if requested_by_node.contains(&key) {
                pending_bodies.push(body);
            } else if !self.store.has_shared_body(&key) {
                bytes += body.reference.range().len();
                requested_by_node.insert(key);
                self.requested_bodies.push(body);
            }
        }
        self.missing_bodies.extend(pending_bodies);
    }

    /// Withdraws this transfer's requests for shared message bodies, and wakes the other transfers
    /// that wait for the same bodies.
    fn release_requested_bodies(&mut self) {
        let mut requested_by_node = self.transfers.requested_bodies.lock();
        for body in self.requested_bodies.drain(..) {
            requested_by_node.remove(&body.reference.key);
        }
        self.transfers.bodies_released.notify_all();
    }

    /// Returns the write that stores `data`, which the sender has sent for the requested `body`.
    /// Empty data means that the sender has removed the entry, so the write then removes it here
    /// too.
    fn body_write(&self, body: ReferencedBody, data: Bytes) -> Result<Write, StagingError> {
        if data.is_empty() {
            // The sender has removed the entry. The log after the snapshot frees it here too.
            let indexes = body.index..body.index + 1;
            return Ok(Write::RemoveEntries {
                group: self.group,
                log_generation: self.log_generation,
                ranges: vec![indexes],
            });
        }
        if !body.reference.matches_body(&data) {
            return Err(StagingError::WrongBody);
        }
        Ok(Write::SharedBody {
            group: self.group,
            key: body.reference.key,
            data,
            damaged_ranges: Vec::new(),
        })
    }

    /// Checks that everything has arrived that the sender says it has sent. Returns the index of
    /// the snapshot.
    fn check_complete(&self, end: &SnapshotEnd) -> Result<u64, StagingError> {
        let state_len: u64 = self
            .machine_chunks
            .iter()
            .map(|chunk| chunk.len() as u64)
            .sum();
        let lacks_bodies = !self.missing_bodies.is_empty() || !self.requested_bodies.is_empty();
        if state_len != end.state_len || self.entry_count != end.entry_count || lacks_bodies {
            return Err(StagingError::WrongLength);
        }

        let snapshot_index = codec::announced_snapshot_index(&self.announcement)
            .ok_or(StagingError::NoAnnouncement)?;
        if self.last_entry_index > snapshot_index {
            return Err(StagingError::EntryBeyondSnapshot);
        }
        Ok(snapshot_index)
    }
}

impl SnapshotSink for StagingSink {
    fn receive_state_chunk(&mut self, chunk: Bytes) -> Result<(), BoxError> {
        // Copied: the chunk may be a slice of a larger receive buffer.
        self.machine_chunks.push(Bytes::copy_from_slice(&chunk));
        Ok(())
    }

    fn receive_entries(&mut self, entries: Vec<transport::LogEntry>) -> Result<(), BoxError> {
        let mut writes = Vec::with_capacity(entries.len());
        let mut bodies = Vec::new();
        for entry in entries {
            let index = entry.index;
            if index <= self.last_entry_index {
                return Err(StagingError::EntriesOutOfOrder.into());
            }
            self.last_entry_index = index;
            self.entry_count += 1;

            let stripped = decode_stripped_entry(entry).ok_or(StagingError::InvalidEntry)?;
            for &reference in &stripped.references {
                bodies.push(ReferencedBody { index, reference });
            }
            writes.push(Write::AppendStripped {
                group: self.group,
                log_generation: self.log_generation,
                stripped,
            });
        }
        self.write_and_sync(writes)?;

        // The written entries now keep their bodies from being freed, so a body that the store has
        // at this point stays.
        for body in bodies {
            if !self.store.has_shared_body(&body.reference.key) {
                self.missing_bodies.push_back(body);
            }
        }
        Ok(())
    }

    fn next_missing_bodies(&mut self) -> Vec<BodyPosition> {
        let transfers = self.transfers.clone();
        let mut requested_by_node = transfers.requested_bodies.lock();
        loop {
            self.choose_bodies_to_request(&mut requested_by_node);
            if !self.requested_bodies.is_empty() || self.missing_bodies.is_empty() {
                break;
            }
            // Other transfers have asked for all that this one lacks. It has asked for nothing, so
            // none of them waits for it, and waiting cannot deadlock.
            transfers.bodies_released.wait(&mut requested_by_node);
        }

        self.requested_bodies
            .iter()
            .map(|body| body_position(body.index, body.reference.range()))
            .collect()
    }

    fn receive_bodies(&mut self, bodies: Vec<Bytes>) -> Result<(), BoxError> {
        if bodies.len() != self.requested_bodies.len() {
            return Err(StagingError::WrongBodyCount.into());
        }

        let mut writes = Vec::with_capacity(bodies.len());
        for (body, data) in self.requested_bodies.iter().zip(bodies) {
            writes.push(self.body_write(*body, data)?);
        }
        self.write_and_sync(writes)?;
        self.release_requested_bodies();
        Ok(())
    }

    fn finish(mut self: Box<Self>, end: SnapshotEnd) -> Result<(), BoxError> {
        let snapshot_index = self.check_complete(&end)?;

        let chunks = std::mem::take(&mut self.machine_chunks);
        let chunk_count = u32::try_from(chunks.len())?;
        for (number, data) in (0..).zip(chunks) {
            self.write_and_sync(vec![Write::SnapshotChunk {
                group: self.group,
                log_generation: self.log_generation,
                snapshot_index,
                number,
                data,
            }])?;
        }

        self.is_complete = true;
        self.transfers.postponed_groups.lock().remove(&self.group);
        (self.deliver_event)(Event::SnapshotStaged {
            message: self.announcement.clone(),
            log_generation: self.log_generation,
            chunk_count,
        });
        Ok(())
    }
}

impl Drop for StagingSink {
    /// Ends the transfer, and deletes what an incomplete one has written.
    fn drop(&mut self) {
        self.release_requested_bodies();
        self.transfers.receiving_groups.lock().remove(&self.group);

        let is_in_use =
            current_log_generation(&*self.store, self.group) == Some(self.log_generation);
        if !self.is_complete && self.written_bytes > 0 && !is_in_use {
            let writes = vec![Write::DropLogGeneration {
                group: self.group,
                log_generation: self.log_generation,
            }];
            // Submitting fails only if the writer has stopped. It has then reported why, and the
            // node is shutting down.
            let _ = self.writer.submit(Request {
                writes,
                needs_sync: false,
                on_persisted: None,
            });
        }
    }
}

/// Converts a received snapshot entry, which has references in place of its shared message bodies,
/// to the form that the store takes. Returns `None` unless the bodies are in ascending order, lie
/// within the complete entry, and give that entry a valid size.
fn decode_stripped_entry(entry: transport::LogEntry) -> Option<StrippedEntry> {
    let mut references = Vec::new();
    let mut bodies_end = 0;
    for encoded in &entry.references {
        let reference = SharedBodyRef {
            offset: encoded.offset,
            key: encoded.key[..].try_into().ok()?,
        };
        let body = reference.range();
        if body.start < bodies_end || body.len() < SHARED_BODY_BYTES_MIN {
            return None;
        }
        bodies_end = body.end;
        references.push(reference);
    }

    let whole_len = entry.data.len() + total_body_bytes(&references);
    if entry.index == u64::MAX || whole_len < bodies_end || whole_len > PAYLOAD_LEN_MAX {
        return None;
    }

    let entry = LogEntry {
        index: entry.index,
        term: entry.term,
        kind: entry.kind.try_into().ok()?,
        data: entry.data,
    };
    Some(StrippedEntry { entry, references })
}

/// Lets a thread wait until the log writer has synced a request.
#[derive(Default)]
struct SyncWaiter {
    is_synced: Mutex<bool>,
    synced_signal: Condvar,
}

impl SyncWaiter {
    /// Blocks until the writer has reported the request as persisted.
    fn wait(&self) {
        let mut is_synced = self.is_synced.lock();
        while !*is_synced {
            self.synced_signal.wait(&mut is_synced);
        }
    }
}

impl PersistedListener for SyncWaiter {
    fn on_persisted(&self, _: GroupId, _: u64) {
        *self.is_synced.lock() = true;
        self.synced_signal.notify_one();
    }
}
