//! The IO shell of a group: performs a [`GroupCore`]'s effects on the writer and the transport.
//!
//! One actor owns the shell, feeds it events, and handles the remaining effects: those of the state
//! machine, and role changes.
//!
//! The *core* is the replica without IO. A *dormant* replica is an idle one that has been reduced
//! to a small record, without an actor. A replica may become dormant when its whole log is applied
//! and nothing is in flight.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::dormant::ReplicaLocation;
use super::snapshot_source::SnapshotSource;
use super::{
    DormantGroup, Effect, Error, Event, GroupCore, Options, ProposeError, ReconfigurationStatus,
    Role, Status, TargetMembers,
};
use crate::liveness::PeerState;
use crate::log::reader::SubmitRead;
use crate::log::writer::{PersistedCallback, PersistedListener, Request, SubmitWrite};
use crate::log::{self, LogStore, ReplicaState, Write};
use crate::machine::Machine;
use crate::metrics::METRICS;
use crate::transport::{Envelope, MailboxKind, OutgoingSnapshot, SnapshotError, Transport};
use crate::version::FormatVersions;
use crate::{GroupId, NodeId};

/// The handles to the disk and the network that all groups of a node share, together with the
/// node's identity, format versions and clock offset.
#[derive(Clone)]
pub struct NodeIo {
    /// This node.
    pub node: NodeId,
    /// This node's incarnation, which grows with every start.
    pub incarnation: u64,
    /// Identifies the data directory: the first incarnation that used it. 0 if unknown.
    pub data_dir_id: u64,
    /// The supported and the agreed format version.
    pub versions: FormatVersions,
    /// How far the cluster's time is ahead of this node's clock.
    pub clock_offset: super::SharedClockOffset,
    /// The node's log store, for reads that block until the disk answers.
    pub store: Arc<dyn LogStore>,
    /// The queue of the reader threads, which read log entries without blocking the caller.
    pub reader: Arc<dyn SubmitRead>,
    /// The queue of the node's log writer, which performs the writes of all groups.
    pub writer: Arc<dyn SubmitWrite>,
    /// The peer links to other nodes.
    pub transport: Arc<dyn Transport>,
    /// Forwards completed writes and snapshot transfers to the group's mailbox.
    pub events: Arc<dyn GroupEventSink>,
}

impl NodeIo {
    /// Opens a replica and applies its log, without writing or sending anything. Waits for the
    /// disk. `initial_voters` are only used if the replica is new.
    ///
    /// If the replica has nothing left to do and passes `is_idle`, returns it as
    /// a dormant record, with its state machine. `is_idle` may adjust the group's clock. Otherwise,
    /// and after any error, returns `None`.
    pub fn load_as_dormant<M: Machine>(
        &self,
        group: GroupId,
        initial_voters: &[NodeId],
        machine: M,
        options: Options,
        is_idle: impl FnOnce(&mut GroupCore<M>) -> bool,
    ) -> Option<(DormantGroup, M)> {
        let options = self.with_node_wide_options(options);
        GroupCore::load_as_dormant(
            self.location_of(group),
            initial_voters,
            machine,
            options,
            is_idle,
        )
    }

    /// Reads the timestamp and the payload of a dormant replica's entry. Returns `None` unless the
    /// entry is stored and intact. Waits for the disk.
    pub fn read_dormant_entry(
        &self,
        group: GroupId,
        dormant: &DormantGroup,
        index: u64,
    ) -> Option<(u64, Bytes)> {
        dormant.read_entry(&*self.store, group, index)
    }

    /// Hands `request` to the node's log writer.
    pub(super) fn submit(&self, request: Request) {
        // This fails only if the writer has stopped. It has then reported why, and the node is
        // shutting down.
        let _ = self.writer.submit(request);
    }

    /// Hands the writer one write that needs no sync, and whose completion nobody awaits.
    pub(super) fn submit_unsynced(&self, write: Write) {
        self.submit(Request {
            writes: vec![write],
            needs_sync: false,
            on_persisted: None,
        });
    }

    /// Fills in those of a group's `options` that all groups of the node have in common.
    fn with_node_wide_options(&self, options: Options) -> Options {
        Options {
            incarnation: self.incarnation,
            versions: self.versions.clone(),
            clock_offset: self.clock_offset.clone(),
            ..options
        }
    }

    fn location_of(&self, group: GroupId) -> ReplicaLocation {
        ReplicaLocation {
            node: self.node,
            group,
            store: self.store.clone(),
        }
    }
}

/// Whether the failure detector's list of `peers` shows `node` as up. A node that has never
/// connected to this process is not in the list.
fn is_peer_up(peers: &[(NodeId, PeerState)], node: NodeId) -> bool {
    peers
        .iter()
        .any(|(peer, state)| *peer == node && state.is_up())
}

/// Forwards events from other threads to a group's mailbox.
pub trait GroupEventSink: PersistedListener {
    /// Tells the group how the transfer of a snapshot has ended.
    fn deliver_event(&self, group: GroupId, event: Event);
}

/// Forwards the log writer's notifications of persisted writes to [`GroupEventSink`].
struct PersistedForwarder {
    events: Arc<dyn GroupEventSink>,
}

impl PersistedListener for PersistedForwarder {
    fn on_persisted(&self, group: GroupId, number: u64) {
        self.events.on_persisted(group, number);
    }
}

/// Sends a group's acknowledgements from the writer's thread, and then notifies [`GroupEventSink`].
/// So the leader need not wait until this follower's actor is scheduled.
struct AckSender {
    messages: Vec<(NodeId, Envelope)>,
    transport: Arc<dyn Transport>,
    events: Arc<dyn GroupEventSink>,
}

impl PersistedListener for AckSender {
    fn on_persisted(&self, group: GroupId, number: u64) {
        for (to, envelope) in &self.messages {
            // Ignore a failed send, because Raft retransmits lost messages.
            let _ = self.transport.send(*to, envelope.clone());
        }
        self.events.on_persisted(group, number);
    }
}

/// Addresses an encoded Raft message to the replica of `group` on another node.
fn raft_envelope(group: GroupId, message: Bytes) -> Envelope {
    Envelope {
        port: MailboxKind::RAFT,
        to: group.get(),
        payload: message,
    }
}

/// An effect of the replica that the shell does not carry out itself, and passes on to the actor
/// that drives the replica.
#[derive(Debug)]
pub enum ShellOutput<E> {
    /// An effect of an applied entry.
    Machine(E),
    /// The machine's state was replaced by a peer's snapshot.
    SnapshotRestored,
    /// The group's members have changed.
    MembersChanged,
    /// This replica's role, term or leader has changed.
    RoleChanged {
        /// This replica's current role.
        role: Role,
        /// The current term.
        term: u64,
        /// The leader of that term, if known.
        leader: Option<NodeId>,
    },
}

/// One replica of one group, together with its IO.
pub struct GroupShell<M: Machine> {
    group: GroupId,
    core: GroupCore<M>,
    io: NodeIo,
    /// The log writer notifies this listener of each persisted write for which no acknowledgement
    /// has to be sent to a leader.
    persisted_listener: Arc<dyn PersistedListener>,
    /// The effects that the replica has emitted, and that the next `GroupShell::poll` carries out.
    pending_effects: Vec<Effect<M::Effect>>,
    /// The proposal whose commit latency is being measured. One is measured at a time.
    latency_sample: Option<CommitLatencySample>,
    /// The last measured time from a proposal until it was applied.
    commit_latency: Duration,
}

/// A proposal whose commit latency is being measured.
#[derive(Clone, Copy)]
struct CommitLatencySample {
    index: u64,
    proposed_at: Instant,
}

impl<M: Machine> GroupShell<M> {
    /// Opens the stored replica of `group`, or creates one with `initial_voters`.
    ///
    /// # Errors
    /// Fails if the store cannot be read or has lost committed entries, or if the machine cannot be
    /// restored from the snapshot.
    pub fn open(
        io: NodeIo,
        group: GroupId,
        initial_voters: &[NodeId],
        machine: M,
        options: Options,
    ) -> Result<Self, Error> {
        let mut effects = Vec::new();
        let core = GroupCore::open(
            io.node,
            group,
            initial_voters,
            io.store.clone(),
            machine,
            io.with_node_wide_options(options),
            &mut effects,
        )?;
        Ok(Self::new(io, group, core, effects))
    }

    /// Wakes a dormant replica, without waiting for the disk. The woken replica already knows which
    /// members are unreachable.
    ///
    /// # Errors
    /// Fails if raft-rs rejects the replica's state or its options.
    pub fn wake_from_dormant(
        io: NodeIo,
        group: GroupId,
        dormant: &DormantGroup,
        machine: M,
        options: Options,
    ) -> Result<Self, Error> {
        let mut effects = Vec::new();
        let peers = io.transport.peer_states();
        let core = GroupCore::wake_from_dormant(
            io.location_of(group),
            |node| node == io.node || is_peer_up(&peers, node),
            dormant,
            machine,
            io.with_node_wide_options(options),
            &mut effects,
        )?;
        Ok(Self::new(io, group, core, effects))
    }

    /// Wraps a replica (`core`) that was just opened or woken. `effects` are those that it has
    /// emitted meanwhile; the first poll carries them out.
    fn new(
        io: NodeIo,
        group: GroupId,
        core: GroupCore<M>,
        pending_effects: Vec<Effect<M::Effect>>,
    ) -> Self {
        let events = io.events.clone();
        Self {
            group,
            core,
            io,
            persisted_listener: Arc::new(PersistedForwarder { events }),
            pending_effects,
            latency_sample: None,
            commit_latency: Duration::ZERO,
        }
    }

    /// Writes the commit index without a sync, so that after a restart the replica can apply its
    /// whole log without a leader. If a power cut undoes the write, the replica learns the index
    /// from a leader.
    pub fn store_commit_index(&mut self) {
        if let Some(write) = self.core.take_commit_index_write() {
            self.io.submit_unsynced(write);
        }
    }

    /// Drops the shell, and returns the replica without its IO.
    pub fn into_core(self) -> GroupCore<M> {
        self.core
    }

    /// Read access to the replica's Raft state and machine.
    pub fn core(&self) -> &GroupCore<M> {
        &self.core
    }

    /// Mutable access to the replica's Raft state and machine.
    pub fn core_mut(&mut self) -> &mut GroupCore<M> {
        &mut self.core
    }

    /// The replica's role, term and log positions, with the latest commit latency.
    pub fn status(&self) -> Status {
        Status {
            commit_latency: self.commit_latency,
            ..self.core.status()
        }
    }

    /// Tells the replica which members of its group are unreachable, including those that never
    /// connected to this process. [`GroupShell::poll`] must follow.
    pub fn detect_unreachable_members(&mut self) {
        let peers = self.io.transport.peer_states();
        let members = [self.core.voters(), self.core.learners()].concat();
        for member in members {
            if member != self.io.node && !is_peer_up(&peers, member) {
                self.core.handle(Event::PeerDown(member));
            }
        }
    }

    /// On a leader: takes the next step towards the members in `target`. A node is only added if it
    /// is reachable and listed in `joinable_nodes`. [`GroupShell::poll`] must follow.
    pub fn reconfigure(
        &mut self,
        target: &TargetMembers<'_>,
        joinable_nodes: &[NodeId],
    ) -> ReconfigurationStatus {
        let peers = self.io.transport.peer_states();
        let may_join = |node: NodeId| joinable_nodes.contains(&node) && is_peer_up(&peers, node);
        self.core.reconfigure(target, &may_join)
    }

    /// Handles one event; [`GroupShell::poll`] must follow before the actor does anything else.
    pub fn handle(&mut self, event: Event) {
        self.core.handle(event);
    }

    /// Proposes one entry whose payload is the concatenation of `parts`. `now_ms` is this node's
    /// clock.
    ///
    /// # Errors
    /// Refuses the proposal if this replica is not the leader, if too many bytes are uncommitted,
    /// or during a leader transfer.
    pub fn propose(&mut self, parts: &[Bytes], now_ms: u64) -> Result<(), ProposeError> {
        let time_ms = self.core.next_entry_meta(now_ms).timestamp_ms;
        self.propose_with_timestamp(parts, time_ms)
    }

    /// Proposes one entry whose payload is the concatenation of `parts`, with the timestamp
    /// `time_ms`. That must be a time that [`GroupCore::next_entry_meta`] has returned since the
    /// last proposal.
    ///
    /// # Errors
    /// Refuses the proposal if this replica is not the leader, if too many bytes are uncommitted,
    /// or during a leader transfer.
    pub fn propose_with_timestamp(
        &mut self,
        parts: &[Bytes],
        time_ms: u64,
    ) -> Result<(), ProposeError> {
        self.core.propose_with_timestamp(parts, time_ms)?;
        if self.latency_sample.is_none() {
            self.latency_sample = Some(CommitLatencySample {
                index: self.core.last_index(),
                proposed_at: Instant::now(),
            });
        }
        Ok(())
    }

    /// Removes everything that the store holds of the group. The shell must not be used afterwards.
    pub fn delete_stored_group(&mut self) {
        self.core.options.disk_space.remove_group(self.group);
        self.io
            .submit_unsynced(Write::DropGroup { group: self.group });
    }

    /// Replaces the data of this replica, which was removed from its group, with a tombstone.
    /// Notifies `listener` when that is persisted. The shell must not be used afterwards.
    pub fn retire(&mut self, listener: Arc<dyn PersistedListener>) {
        self.core.options.disk_space.remove_group(self.group);
        let done = PersistedCallback {
            listener,
            group: self.group,
            write_number: 0,
        };
        self.io.submit(Request {
            writes: self.core.retirement_writes(),
            needs_sync: true,
            on_persisted: Some(done),
        });
    }

    /// Deletes the replica's log, to make room on the disk for an incoming snapshot. The shell must
    /// not be used afterwards: the caller opens the replica again once its writes are done.
    ///
    /// # Panics
    /// Unless [`GroupCore::must_discard_log`] is true.
    pub fn discard_log(&mut self) {
        let writes = self.core.discard_log_writes();
        METRICS.discarded_logs.inc();
        self.io.submit(Request {
            writes,
            needs_sync: true,
            on_persisted: None,
        });
    }

    /// Submits the reads that are due to the reader threads. This or [`GroupShell::poll`] must follow
    /// [`GroupCore::prefetch_entry`] and [`GroupCore::poll_message`].
    pub fn submit_next_reads(&mut self) {
        while let Some(read) = self.core.take_next_read() {
            self.io.reader.submit_read(read);
        }
    }

    /// Collects the replica's pending effects, and carries out its writes, sends and reads. The
    /// effects that the actor must handle go into `out`.
    ///
    /// # Errors
    /// Returns the replica's fatal error, if [`GroupCore::poll`] reports one. No effect is
    /// performed then.
    pub fn poll(&mut self, out: &mut Vec<ShellOutput<M::Effect>>) -> Result<(), Error> {
        let was_repairing = self.core.is_repairing();
        let is_survey_due = self.core.oversized_snapshot.is_some()
            && self.core.repair_exchange.is_summary_request_due();
        if was_repairing || is_survey_due {
            // The replica is about to ask its peers about their logs. The members that an old log
            // names may have been replaced, so it is told to ask all nodes.
            let peers = self.io.transport.peer_states();
            self.core
                .set_extra_nodes_to_ask(peers.into_iter().map(|(node, _)| node).collect());
        }

        self.core.poll(&mut self.pending_effects)?;
        if !was_repairing && self.core.is_repairing() {
            METRICS.repairs_started.inc();
        }
        self.measure_commit_latency();

        let have_members_changed = self
            .pending_effects
            .iter()
            .any(|effect| matches!(effect, Effect::MembersChanged));
        self.perform_effects(out);
        self.submit_next_reads();
        if have_members_changed {
            // The core may not know yet that a new member is unreachable.
            self.detect_unreachable_members();
        }
        Ok(())
    }

    /// Records the commit latency of the proposal that is being measured, if its entry is applied
    /// by now.
    fn measure_commit_latency(&mut self) {
        if let Some(proposal) = self.latency_sample
            && self.core.applied_index >= proposal.index
        {
            self.commit_latency = proposal.proposed_at.elapsed();
            self.latency_sample = None;
            METRICS.commit_latency.observe(self.commit_latency);
        }
    }

    /// Carries out the replica's writes and sends in their order, and moves the effects that the
    /// actor must handle into `out`.
    fn perform_effects(&mut self, out: &mut Vec<ShellOutput<M::Effect>>) {
        let group = self.group;
        let mut effects = std::mem::take(&mut self.pending_effects);
        // The acknowledgements that wait for the next write.
        let mut acks = Vec::new();

        for effect in effects.drain(..) {
            match effect {
                Effect::Send { to, message } => {
                    // Ignore a failed send, because Raft retransmits lost messages.
                    let _ = self.io.transport.send(to, raft_envelope(group, message));
                }
                Effect::SendAfterWrite { to, message } => {
                    acks.push((to, raft_envelope(group, message)));
                }
                Effect::Write {
                    writes,
                    sync: needs_sync,
                    number,
                } => {
                    let on_persisted = number.map(|write_number| PersistedCallback {
                        listener: self.write_listener(std::mem::take(&mut acks)),
                        group,
                        write_number,
                    });
                    self.io.submit(Request {
                        writes,
                        needs_sync,
                        on_persisted,
                    });
                }
                Effect::Machine(effect) => out.push(ShellOutput::Machine(effect)),
                Effect::SnapshotRestored => out.push(ShellOutput::SnapshotRestored),
                Effect::MembersChanged => out.push(ShellOutput::MembersChanged),
                Effect::RoleChanged { role, term, leader } => {
                    // Stop measuring the commit latency: another leader may have replaced the timed
                    // entry.
                    self.latency_sample = None;
                    if role == Role::Leader {
                        METRICS.elections_won.inc();
                    }
                    out.push(ShellOutput::RoleChanged { role, term, leader });
                }
                Effect::SendSnapshot {
                    to,
                    message,
                    state,
                    live_indexes,
                } => self.send_snapshot(to, message, &state, live_indexes),
            }
        }
        assert!(
            acks.is_empty(),
            "an acknowledgement is followed by the write that it waits for"
        );

        // Keep the buffer for the next poll.
        self.pending_effects = effects;
    }

    /// Returns the listener that the log writer notifies when a write is persisted. That listener
    /// first sends `acks`, the Raft acknowledgements that wait for the write.
    fn write_listener(&self, acks: Vec<(NodeId, Envelope)>) -> Arc<dyn PersistedListener> {
        if acks.is_empty() {
            return self.persisted_listener.clone();
        }
        Arc::new(AckSender {
            messages: acks,
            transport: self.io.transport.clone(),
            events: self.io.events.clone(),
        })
    }

    /// Starts sending the stored snapshot that `state` describes to the node `to`. `live` has the
    /// indexes of the older entries that the state machine still needs, which are sent too. The
    /// group learns the result as [`Event::SnapshotSent`].
    fn send_snapshot(
        &self,
        to: NodeId,
        message: Bytes,
        state: &ReplicaState,
        live: Vec<Range<u64>>,
    ) {
        let group = self.group;
        let source = SnapshotSource::new(self.io.store.clone(), group, state);
        let events = self.io.events.clone();
        let snapshot = OutgoingSnapshot {
            group,
            message,
            parts: Box::new(source.clone().into_parts(live)),
            read_bodies: Box::new(move |wanted: &[_]| source.read_bodies(wanted)),
            on_finished: Box::new(move |result| {
                report_snapshot_transfer_result(&*events, group, to, result)
            }),
        };
        self.io.transport.send_snapshot(to, snapshot);
    }
}

/// Tells `group` how the transfer of its snapshot to the node `to` has ended. If a read of the
/// store has failed, reports that damage first.
fn report_snapshot_transfer_result(
    events: &dyn GroupEventSink,
    group: GroupId,
    to: NodeId,
    result: Result<(), SnapshotError>,
) {
    if let Err(error) = &result {
        tracing::debug!(group = group.get(), to = to.get(), %error, "snapshot not sent");
    }
    if let Err(SnapshotError::Source(source)) = &result
        && let Some(error) = source.downcast_ref::<log::Error>()
    {
        events.deliver_event(group, Event::ReadFailed(error.clone().into()));
    }
    let has_succeeded = result.is_ok();
    events.deliver_event(group, Event::SnapshotSent { to, has_succeeded });
}
