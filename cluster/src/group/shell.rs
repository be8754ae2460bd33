//! The IO shell of a group: performs a [`GroupCore`]'s effects on the writer and the transport.
//!
//! One actor owns it, feeds it events, and handles the remaining effects: those of the machine, and
//! role changes.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use warren_proto::transport::{BodyPosition, BodyReference};

use super::{
    DormantGroup, Effect, Error, Event, GroupCore, Options, ProposeError, Reconfiguration, Role,
    Status, TargetMembers,
};
use crate::log::bodies::Reference;
use crate::log::reader::SubmitRead;
use crate::log::writer::{Done, Persisted, Request, Submit};
use crate::log::{self, LogStore, ReplicaState, Write};
use crate::machine::Machine;
use crate::metrics::METRICS;
use crate::transport::{self, Envelope, OutgoingSnapshot, Port, SnapshotPart, Transport};
use crate::version::Versions;
use crate::{GroupId, NodeId};

/// The target size of a snapshot part with live entries, in bytes.
const SNAPSHOT_PART_BYTES: usize = 512 << 10;

/// What all groups of a node share.
#[derive(Clone)]
pub struct Io {
    /// This node.
    pub node: NodeId,
    /// This node's incarnation, which grows with every start.
    pub incarnation: u64,
    /// Identifies the data directory: the first incarnation that used it. 0 if unknown.
    pub data_dir_id: u64,
    /// The supported and the agreed format version.
    pub versions: Versions,
    /// How far the cluster's time is ahead of this node's clock.
    pub clock_offset: super::SharedClockOffset,
    /// Where logs are read.
    pub store: Arc<dyn LogStore>,
    /// Where logs are read without waiting for the disk.
    pub reader: Arc<dyn SubmitRead>,
    /// Where logs are written.
    pub writer: Arc<dyn Submit>,
    /// The peer links to other nodes.
    pub transport: Arc<dyn Transport>,
    /// Forwards completed writes and snapshot transfers to the group's mailbox.
    pub events: Arc<dyn Events>,
}

impl Io {
    /// Opens a replica and applies its log, without writing or sending anything. Returns it as a
    /// dormant one if it is settled and passes `is_idle`, which may set its clock. Waits for the
    /// disk.
    pub fn load<M: Machine>(
        &self,
        (group, members): (GroupId, &[NodeId]),
        machine: M,
        options: Options,
        is_idle: impl FnOnce(&mut GroupCore<M>) -> bool,
    ) -> Option<(DormantGroup, M)> {
        GroupCore::load(
            (self.node, group, self.store.clone()),
            members,
            machine,
            self.complete(options),
            is_idle,
        )
    }

    /// The timestamp and the payload of a dormant replica's entry, if that is intact. Waits for the
    /// disk.
    pub fn read_dormant(
        &self,
        group: GroupId,
        dormant: &DormantGroup,
        index: u64,
    ) -> Option<(u64, Bytes)> {
        dormant.read(&*self.store, group, index)
    }

    /// Adds what all groups of the node have in common.
    fn complete(&self, options: Options) -> Options {
        Options {
            incarnation: self.incarnation,
            versions: self.versions.clone(),
            clock_offset: self.clock_offset.clone(),
            ..options
        }
    }
}

/// Forwards events from other threads to a group's mailbox.
pub trait Events: Persisted {
    /// Tells the group how the transfer of a snapshot has ended.
    fn report(&self, group: GroupId, event: Event);
}

/// Forwards the log writer's notifications of persisted writes to [`Events`].
struct Listener(Arc<dyn Events>);

impl Persisted for Listener {
    fn persisted(&self, group: GroupId, number: u64) {
        self.0.persisted(group, number);
    }
}

/// Sends a group's acknowledgements from the writer's thread, and then notifies [`Events`]. So the
/// leader need not wait until this follower's actor is scheduled.
struct AckSender {
    messages: Vec<(NodeId, Envelope)>,
    transport: Arc<dyn Transport>,
    events: Arc<dyn Events>,
}

impl Persisted for AckSender {
    fn persisted(&self, group: GroupId, number: u64) {
        for (to, envelope) in &self.messages {
            // Ignore a failed send, because Raft retransmits lost messages.
            let _ = self.transport.send(*to, envelope.clone());
        }
        self.events.persisted(group, number);
    }
}

fn envelope(group: GroupId, message: Bytes) -> Envelope {
    Envelope {
        port: Port::RAFT,
        to: group,
        payload: message,
    }
}

/// An effect that the actor has to handle.
#[derive(Debug)]
pub enum Output<E> {
    /// An effect of an applied entry.
    Machine(E),
    /// The machine's state was replaced by a peer's snapshot.
    Restored,
    /// The group's members have changed.
    Members,
    /// This replica's role, term or leader has changed.
    Role {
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
    io: Io,
    listener: Arc<dyn Persisted>,
    effects: Vec<Effect<M::Effect>>,
    /// The index and the start time of the proposal whose commit latency is being measured.
    timed: Option<(u64, Instant)>,
    commit_latency: Duration,
}

impl<M: Machine> GroupShell<M> {
    /// Opens the replica: as stored, or new with `members` as its voters.
    pub fn open(
        io: Io,
        group: GroupId,
        members: &[NodeId],
        machine: M,
        options: Options,
    ) -> Result<Self, Error> {
        let mut effects = Vec::new();
        let core = GroupCore::open(
            io.node,
            group,
            members,
            io.store.clone(),
            machine,
            io.complete(options),
            &mut effects,
        )?;
        Ok(Self::new(io, group, core, effects))
    }

    /// Wakes a dormant replica, without waiting for the disk. It knows which members are
    /// unreachable.
    pub fn resume(
        io: Io,
        group: GroupId,
        dormant: &DormantGroup,
        machine: M,
        options: Options,
    ) -> Result<Self, Error> {
        let mut effects = Vec::new();
        let peers = io.transport.peers();
        let is_up = |node: &NodeId| {
            *node == io.node
                || peers
                    .iter()
                    .any(|(peer, state)| peer == node && state.is_up())
        };
        let core = GroupCore::resume(
            (io.node, group, io.store.clone()),
            is_up,
            dormant,
            machine,
            io.complete(options),
            &mut effects,
        )?;
        Ok(Self::new(io, group, core, effects))
    }

    fn new(io: Io, group: GroupId, core: GroupCore<M>, effects: Vec<Effect<M::Effect>>) -> Self {
        let listener = Arc::new(Listener(io.events.clone()));
        Self {
            group,
            core,
            io,
            listener,
            effects,
            timed: None,
            commit_latency: Duration::ZERO,
        }
    }

    /// Writes the commit index, so that the replica is settled after a restart too. If a power cut
    /// undoes that, the replica learns the index from a leader.
    pub fn store_commit(&mut self) {
        if let Some(write) = self.core.store_commit() {
            // Fails only if the writer has stopped. It has then reported why, and the node is
            // shutting down.
            let _ = self.io.writer.submit(Request {
                writes: vec![write],
                sync: false,
                done: None,
            });
        }
    }

    /// Ends the shell.
    pub fn into_core(self) -> GroupCore<M> {
        self.core
    }

    /// Read access to the replica's Raft state and machine.
    pub fn core(&self) -> &GroupCore<M> {
        &self.core
    }

    /// The core's status, plus the commit latency.
    pub fn status(&self) -> Status {
        let commit_latency = self.commit_latency;
        let status = self.core.status();
        Status {
            commit_latency,
            ..status
        }
    }

    /// Mutable access to the replica's Raft state and machine.
    pub fn core_mut(&mut self) -> &mut GroupCore<M> {
        &mut self.core
    }

    /// Tells the core which members are unreachable, including those that never connected to this
    /// process. [`GroupShell::poll`] must follow.
    pub fn detect_unreachable_members(&mut self) {
        let peers = self.io.transport.peers();
        let up = |member: NodeId| {
            peers
                .iter()
                .any(|(node, state)| *node == member && state.is_up())
        };
        let members = self.core.members().iter().chain(self.core.learners());
        let absent = members
            .copied()
            .filter(|member| *member != self.io.node && !up(*member));
        for member in absent.collect::<Vec<_>>() {
            self.core.handle(Event::PeerDown(member));
        }
    }

    /// Takes the next step towards the members in `goal`, like [`GroupCore::reconfigure`]. Only
    /// adds nodes that are reachable and among `ready`. [`GroupShell::poll`] must follow.
    pub fn reconfigure(&mut self, goal: &TargetMembers<'_>, ready: &[NodeId]) -> Reconfiguration {
        let peers = self.io.transport.peers();
        let is_up = |node: NodeId| {
            peers
                .iter()
                .any(|(peer, state)| *peer == node && state.is_up())
        };
        let may_join = |node: NodeId| ready.contains(&node) && is_up(node);
        self.core.reconfigure(goal, &may_join)
    }

    /// Handles one event; [`GroupShell::poll`] must follow before the actor does anything else.
    pub fn handle(&mut self, event: Event) {
        self.core.handle(event);
    }

    /// Proposes one entry whose payload is the concatenation of `parts`. `now_ms` is this node's
    /// clock.
    pub fn propose(&mut self, parts: &[Bytes], now_ms: u64) -> Result<(), ProposeError> {
        let time_ms = self.core.next_meta(now_ms).time_ms;
        self.propose_at(parts, time_ms)
    }

    /// See [`GroupCore::propose_at`].
    pub fn propose_at(&mut self, parts: &[Bytes], time_ms: u64) -> Result<(), ProposeError> {
        self.core.propose_at(parts, time_ms)?;
        if self.timed.is_none() {
            self.timed = Some((self.core.status().last_index, Instant::now()));
        }
        Ok(())
    }

    /// Removes everything that the store holds of the group. The shell must not be used after it.
    pub fn drop_group(&mut self) {
        self.core.options.disk_space.forget(self.group);
        let writes = vec![Write::DropGroup { group: self.group }];
        // Fails only if the writer has stopped. It has then reported why, and the node is shutting
        // down.
        let _ = self.io.writer.submit(Request {
            writes,
            sync: false,
            done: None,
        });
    }

    /// Replaces this removed replica with a tombstone, and notifies `listener` when that is
    /// persisted. The shell must not be used afterwards.
    pub fn retire(&mut self, listener: Arc<dyn Persisted>) {
        self.core.options.disk_space.forget(self.group);
        let writes = self.core.retire();
        let done = Done {
            listener,
            group: self.group,
            number: 0,
        };
        // Fails only if the writer has stopped. It has then reported why, and the node is shutting
        // down.
        let _ = self.io.writer.submit(Request {
            writes,
            sync: true,
            done: Some(done),
        });
    }

    /// Empties the replica, when [`GroupCore::must_discard_log`] says so. The shell must not be
    /// used afterwards: the owner opens the replica again once its writes are done.
    pub fn discard_log(&mut self) {
        let writes = self.core.discard_log();
        METRICS.discarded_logs.inc();
        // Fails only if the writer has stopped. It has then reported why, and the node is shutting
        // down.
        let _ = self.io.writer.submit(Request {
            writes,
            sync: true,
            done: None,
        });
    }

    /// Starts the next read, if one is due. This or [`GroupShell::poll`] must follow
    /// [`GroupCore::fetch`].
    pub fn start_read(&mut self) {
        if let Some(read) = self.core.next_read() {
            self.io.reader.submit_read(read);
        }
    }

    /// Performs the pending writes and sends, and moves all other effects into `out`.
    pub fn poll(&mut self, out: &mut Vec<Output<M::Effect>>) -> Result<(), Error> {
        let was_repairing = self.core.is_repairing();
        // The members that an old log names may have been replaced.
        if was_repairing || (self.core.offer.is_some() && self.core.peers.is_survey_due()) {
            self.core.set_other_nodes(
                self.io
                    .transport
                    .peers()
                    .into_iter()
                    .map(|(node, _)| node)
                    .collect(),
            );
        }
        self.core.poll(&mut self.effects)?;
        if !was_repairing && self.core.is_repairing() {
            METRICS.repairs.inc();
        }
        if let Some((index, proposed)) = self.timed
            && self.core.status().applied >= index
        {
            self.commit_latency = proposed.elapsed();
            self.timed = None;
            METRICS.commit.observe(self.commit_latency);
        }
        let mut changed = false;
        let mut once_stored = Vec::new();
        for effect in self.effects.drain(..) {
            match effect {
                Effect::Send { to, message } => {
                    // Ignore a failed send, because Raft retransmits lost messages.
                    let _ = self.io.transport.send(to, envelope(self.group, message));
                }
                Effect::SendStored { to, message } => {
                    once_stored.push((to, envelope(self.group, message)))
                }
                Effect::Write {
                    writes,
                    sync,
                    number,
                } => {
                    let messages = std::mem::take(&mut once_stored);
                    let done = number.map(|number| Done {
                        listener: if messages.is_empty() {
                            self.listener.clone()
                        } else {
                            Arc::new(AckSender {
                                messages,
                                transport: self.io.transport.clone(),
                                events: self.io.events.clone(),
                            })
                        },
                        group: self.group,
                        number,
                    });
                    // Fails only if the writer has stopped. It has then reported why, and the node
                    // is shutting down.
                    let _ = self.io.writer.submit(Request { writes, sync, done });
                }
                Effect::Machine(effect) => out.push(Output::Machine(effect)),
                Effect::Restored => out.push(Output::Restored),
                Effect::Members => {
                    changed = true;
                    out.push(Output::Members);
                }
                Effect::Role { role, term, leader } => {
                    // Stop measuring the commit latency: another leader may have replaced the timed
                    // entry.
                    self.timed = None;
                    if role == Role::Leader {
                        METRICS.elections.inc();
                    }
                    out.push(Output::Role { role, term, leader });
                }
                Effect::SendSnapshot {
                    to,
                    message,
                    state,
                    live,
                } => {
                    let events = self.io.events.clone();
                    let group = self.group;
                    let store = self.io.store.clone();
                    let generation = state.generation;
                    let chunks = Box::new(parts(store.clone(), group, *state, live));
                    let bodies =
                        Box::new(move |wanted: &[_]| bodies(&*store, group, generation, wanted));
                    let done = Box::new(move |result: Result<(), transport::SnapshotError>| {
                        if let Err(error) = &result {
                            tracing::debug!(group, to, %error, "snapshot not sent");
                        }
                        if let Err(transport::SnapshotError::Source(source)) = &result
                            && let Some(error) = source.downcast_ref::<log::Error>()
                        {
                            events.report(group, Event::Damaged(error.clone().into()));
                        }
                        events.report(
                            group,
                            Event::SnapshotSent {
                                to,
                                ok: result.is_ok(),
                            },
                        );
                    });
                    self.io.transport.send_snapshot(
                        to,
                        OutgoingSnapshot {
                            group,
                            message,
                            chunks,
                            bodies,
                            done,
                        },
                    );
                }
            }
        }
        self.start_read();
        if changed {
            // The core may not know yet that a new member is unreachable.
            self.detect_unreachable_members();
        }
        Ok(())
    }
}

/// The stored snapshot's chunks, then the live entries in parts of bounded size.
///
/// An entry that was removed in the meantime is skipped: the log after the snapshot frees it on the
/// receiver too.
fn parts(
    store: Arc<dyn LogStore>,
    group: GroupId,
    state: ReplicaState,
    live: Vec<Range<u64>>,
) -> impl Iterator<Item = Result<SnapshotPart, transport::BoxError>> + Send {
    let generation = state.generation;
    let index = state.snapshot_index;
    let chunk_store = store.clone();
    let chunks = (0..state.snapshot_chunks).map(move |number| {
        match chunk_store.snapshot_chunk(group, generation, index, number)? {
            Some(chunk) => Ok(SnapshotPart::State(chunk)),
            None => Err(format!("the snapshot at {index} was replaced by a newer one").into()),
        }
    });
    let end_store = store.clone();
    let mut live = live.into_iter().flatten();
    let entries = std::iter::from_fn(move || {
        let mut part = Vec::new();
        let mut bytes = 0;
        while bytes < SNAPSHOT_PART_BYTES {
            let Some(index) = live.next() else { break };
            match store.stripped_entry(group, generation, index) {
                Ok(Some(stripped)) => {
                    bytes += stripped.len();
                    let encode = |Reference { offset, key }| BodyReference {
                        offset,
                        key: key.to_vec().into(),
                    };
                    let references = stripped.references.into_iter().map(encode).collect();
                    part.push(transport::LogEntry {
                        references,
                        ..stripped.entry.into()
                    });
                }
                Ok(None) => {}
                Err(error) => return Some(Err(error.into())),
            }
        }
        (!part.is_empty()).then(|| Ok(SnapshotPart::Entries(part)))
    });
    let end = std::iter::once_with(move || {
        check_generation(&*end_store, group, generation)
            .err()
            .map(Err)
    });
    chunks.chain(entries).chain(end.flatten())
}

/// Reads the shared bodies that the receiver of a snapshot lacks.
fn bodies(
    store: &dyn LogStore,
    group: GroupId,
    generation: u32,
    wanted: &[BodyPosition],
) -> Result<Vec<Bytes>, transport::BoxError> {
    let mut bodies = Vec::new();
    for of_entry in wanted.chunk_by(|one, other| one.index == other.index) {
        let entry = store.entry(group, generation, of_entry[0].index)?;
        for BodyPosition { offset, len, .. } in of_entry {
            let body = entry.as_ref().map(|entry| {
                entry
                    .data
                    .get(*offset as usize..*offset as usize + *len as usize)
            });
            // Copied: a slice would keep the whole entry in memory.
            bodies.push(Bytes::copy_from_slice(
                body.unwrap_or(Some(&[]))
                    .ok_or("a wanted body is outside its entry")?,
            ));
        }
    }
    check_generation(store, group, generation).map(|()| bodies)
}

/// Fails if a snapshot's generation was dropped during the transfer: its missing entries would be
/// mistaken for freed ones.
fn check_generation(
    store: &dyn LogStore,
    group: GroupId,
    generation: u32,
) -> Result<(), transport::BoxError> {
    match store.state(group)? {
        Some(state) if state.generation == generation && !state.removed => Ok(()),
        _ => Err("this replica has since installed a snapshot from a peer, or was removed".into()),
    }
}
