//! Dispatches messages from the peer links and the log writer to the actors' mailboxes.
//!
//! It runs on the peer links' and the log writer's threads, so nothing here may block, except for
//! receiving snapshots.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use prost::Message as _;
use warren_cluster::group::shell::Events;
use warren_cluster::group::staging::SnapshotStager;
use warren_cluster::group::{Event, proposals};
use warren_cluster::log::reader::Fetched;
use warren_cluster::log::writer::Persisted;
use warren_cluster::transport::{
    Envelope, Inbox, Introduction, PeerState, Port, Refused, SnapshotOffer, SnapshotSink,
};
use warren_cluster::{GroupId, NodeId};
use warren_directory::alarms::Alarms;
use warren_directory::directory::{Directory, Inbound};
use warren_directory::mailbox::MailboxRef;
use warren_directory::{clock, fatal};
use warren_proto::node::{
    AdminForward, AdminRows, ClockReading, NoReplica, NodeMessage, ReplicaCrashed, SessionCheck,
    SessionGone, node_message::Kind,
};
use warren_proto::record::{Command, SessionId, system};
use warren_proto::{METADATA_GROUP, queue, record};

use crate::disk_watch::DiskWatch;
use crate::queue::handle::SweepEvent;
use crate::replicas::metadata::PeerEvent;

/// Dispatches messages from the peer links to the actors' mailboxes.
pub struct NodeInbox {
    pub directory: Arc<Directory>,
    /// The mailbox of the actor that runs the metadata replica and manages this node's queue
    /// replicas.
    pub metadata: MailboxRef<PeerEvent>,
    /// The mailbox of the sweep: the background task that compares this node's dormant (actorless)
    /// replicas with those of the peers.
    pub sweep: MailboxRef<SweepEvent>,
    /// Handles admin requests that other nodes forward, and their replies.
    pub admin: Arc<dyn Forwarded>,
    pub alarms: Arc<Alarms>,
    /// Receives the peers' reports about their disks.
    pub disk_watch: Arc<DiskWatch>,
    /// Receives the Raft snapshots that peers send, and writes them to the store.
    pub stager: SnapshotStager,
}

/// Receives admin queries and answers from other nodes.
pub trait Forwarded: Send + Sync {
    /// Handles an admin query about this node's local state, which the node `from` has forwarded.
    fn asked(&self, from: NodeId, forward: AdminForward);
    /// Handles the answer of the node `from` to an admin query that this node has forwarded.
    fn answered(&self, from: NodeId, rows: AdminRows);
}

impl NodeInbox {
    /// Dispatches a message that the node `from` has sent to this node as a whole.
    fn on_node_message(&self, from: NodeId, kind: Kind) {
        let directory = &self.directory;
        match kind {
            Kind::LeaderAnnouncement(announcement) => {
                let leader = (announcement.leader != 0).then_some(announcement.leader);
                let leader_epoch = (announcement.recovery_epoch, announcement.term);
                directory.leader_is(announcement.group, leader_epoch, leader);
            }
            Kind::NoReplica(report) => directory.no_replica(from, report.group),
            Kind::ReplicaQuery(query) => {
                directory.deliver(query.group, Inbound::ReplicaQuery(from));
            }
            Kind::ReplicaStatus(status) => {
                let message = Inbound::ReplicaStatus {
                    node: from,
                    placement_epoch: status.placement_epoch,
                };
                directory.deliver(status.group, message);
            }
            Kind::ReplicaCrashed(report) => self.on_replica_crashed(from, report),
            Kind::LeaderQuery(query) => {
                let message = Inbound::LeaderQuery {
                    from,
                    can_wait: query.can_wait,
                };
                directory.deliver(query.group, message);
            }
            Kind::Digests(digests) => {
                let changes_seen = directory.running().changes().count;
                // If the sweep's mailbox is full, the digests can be dropped: the node that began
                // the comparison sends its digests again.
                let _ = self.sweep.offer(SweepEvent::Digests {
                    from,
                    changes_seen,
                    digests,
                });
            }
            Kind::SessionGone(report) => self.on_session_gone(from, report),
            Kind::SessionCheck(check) => self.on_session_check(from, check),
            Kind::SessionEnded(acknowledgement) => {
                let session = SessionId {
                    node: directory.node(),
                    incarnation: acknowledgement.incarnation,
                    id: acknowledgement.id,
                };
                directory.end_acknowledged(acknowledgement.group, session);
            }
            Kind::DirectReply(reply) => directory.on_direct_reply(&reply),
            Kind::DirectReplyQuery(query) => directory.on_direct_reply_query(from, query),
            Kind::DirectReplyStatus(answer) => directory.on_direct_reply_status(answer),
            Kind::Barrier(barrier) => self.send_peer_event(PeerEvent::BarrierAsked(from, barrier)),
            Kind::BarrierPassed(passed) => {
                self.send_peer_event(PeerEvent::BarrierPassed(from, passed));
            }
            Kind::LeaseRequest(request) => {
                self.send_peer_event(PeerEvent::LeaseAsked(from, request));
            }
            Kind::LeaseGrant(grant) => self.send_peer_event(PeerEvent::LeaseGranted(from, grant)),
            Kind::Alarms(alarms) => self.alarms.report(from, alarms),
            Kind::ClockQuery(query) => {
                let opinion = Some(clock::OFFSET.opinion());
                let answer = ClockReading {
                    asked_ms: query.asked_ms,
                    time_ms: clock::own_ms(),
                    opinion,
                };
                directory.tell(from, Kind::ClockReading(answer));
            }
            Kind::ClockReading(reading) => self.on_clock_reading(from, reading),
            Kind::DiskReport(report) => self.disk_watch.receive(from, report),
            Kind::AdminForward(forward) => self.admin.asked(from, forward),
            Kind::AdminRows(rows) => self.admin.answered(from, rows),
        }
    }

    /// Handles the report that a replica on the node `from` has crashed, or has restarted after a
    /// crash. The Raft group treats that like a peer that goes down, or comes up again.
    fn on_replica_crashed(&self, from: NodeId, report: ReplicaCrashed) {
        if report.is_over {
            self.directory
                .deliver(report.group, Inbound::Group(Event::PeerUp(from)));
        } else {
            self.directory
                .deliver(report.group, Inbound::Group(Event::PeerDown(from)));
            self.directory.replica_crashed(from, report.group);
        }
    }

    /// Tells a queue on this node that a session of the node `from` no longer exists.
    fn on_session_gone(&self, from: NodeId, report: SessionGone) {
        // Only the node that a session is on may report that the session has ended.
        if report.node != from {
            return;
        }
        let session = SessionId {
            node: report.node,
            incarnation: report.incarnation,
            id: report.id,
        };
        let command = system(&Command::SessionDown(session));
        let batch = Inbound::batch(self.directory.node(), command);
        self.directory.deliver(report.group, batch);
    }

    /// Answers a queue's leader on the node `from`, which asks whether sessions of this node still
    /// exist. Only those that have ended are reported.
    fn on_session_check(&self, from: NodeId, check: SessionCheck) {
        for id in check.ids {
            let session = SessionId {
                node: self.directory.node(),
                incarnation: check.incarnation,
                id,
            };
            if !self.directory.has_session(session) {
                self.directory.session_gone(check.group, session, from);
                // Send the "session ended" notice again, and keep resending it until the queue
                // acknowledges it. Earlier notices may have reached only replicas that a forced
                // recovery has abandoned.
                self.directory.end_session_in(check.group, session);
            }
        }
    }

    /// Compares this node's clock with that of the node `from`, unless its answer took too long.
    fn on_clock_reading(&self, from: NodeId, reading: ClockReading) {
        let now_ms = clock::own_ms();
        if let Some(offset_ms) = clock::offset_ms(reading.asked_ms, reading.time_ms, now_ms) {
            let opinion = reading.opinion.unwrap_or_default();
            self.directory
                .compare_clock(from, offset_ms, opinion, now_ms);
        }
    }

    /// Sends an event to the metadata replica, even if its mailbox is full. This is safe because
    /// such events are few: each stems from a change that a client waits for, or from a change in a
    /// node's state.
    fn send_peer_event(&self, event: PeerEvent) {
        self.metadata.force_send(event);
    }

    /// Delivers a queue's events to the local session with the number `id`, or tells the node
    /// `from` that the session is gone. `payload` is the incarnation of this node in which the
    /// session was opened, followed by the events.
    fn on_session_events(&self, from: NodeId, id: u64, mut payload: Bytes) {
        if payload.len() < size_of::<u64>() {
            tracing::warn!(
                from = self.directory.name_of(from),
                "a node sent malformed events"
            );
            return;
        }
        let incarnation = payload.get_u64_le();
        let events = match record::Events::decode(&payload) {
            Ok(events) => events,
            Err(error) => {
                tracing::warn!(
                    from = self.directory.name_of(from),
                    %error,
                    "a node sent malformed events"
                );
                return;
            }
        };

        let group = events.group;
        if incarnation == self.directory.incarnation() {
            let session_exists = self.directory.session_events(id, events);
            if session_exists {
                return;
            }
        }
        let session = SessionId {
            node: self.directory.node(),
            incarnation,
            id,
        };
        self.directory.session_gone(group, session, from);
    }
}

/// The byte ranges of the broadcasts in an envelope that carries a batch or a Raft append for a
/// queue. A broadcast is a large message that goes to several queues. If several envelopes have a
/// copy of such a [part](warren_cluster::transport::SharedParts), the peer link can send its bytes
/// just once.
pub fn broadcasts(envelope: &Envelope) -> Vec<Range<usize>> {
    let payload = &envelope.payload;
    match envelope.port {
        Port::QUEUE => broadcasts_in_batch(payload, 0..payload.len()).collect(),
        Port::RAFT if envelope.to != METADATA_GROUP => proposals(payload)
            .flat_map(|batch| broadcasts_in_batch(payload, batch))
            .collect(),
        _ => Vec::new(),
    }
}

/// The byte ranges of the broadcasts (messages that several queues share) in `payload[batch]`,
/// counted from the start of `payload`.
fn broadcasts_in_batch(payload: &[u8], batch: Range<usize>) -> impl Iterator<Item = Range<usize>> {
    let offset = batch.start;
    record::parts(&payload[batch])
        .into_iter()
        .filter(|part| part.id.is_some())
        .map(move |part| offset + part.range.start..offset + part.range.end)
}

impl Inbox for NodeInbox {
    fn deliver(&self, from: NodeId, envelope: Envelope) {
        let Envelope { port, to, payload } = envelope;
        match port {
            // Dropping is safe: Raft retransmits, and sessions and requesters retry.
            Port::RAFT => self.directory.deliver(to, Inbound::raft(payload)),
            Port::QUEUE | Port::RESYNC if self.directory.mailbox(to).is_none() => {
                // Tell the sender that this node has no replica, and so cannot redirect it to the
                // leader.
                self.directory
                    .tell(from, Kind::NoReplica(NoReplica { group: to }));
            }
            Port::QUEUE | Port::METADATA => {
                self.directory.deliver(to, Inbound::batch(from, payload));
            }
            Port::SESSION => self.on_session_events(from, to, payload),
            Port::RESYNC => match queue::Resync::decode(payload) {
                Ok(request) => self.directory.deliver(to, Inbound::Resync(request)),
                Err(error) => {
                    tracing::warn!(
                        from = self.directory.name_of(from),
                        %error,
                        "a node sent a malformed resync request"
                    );
                }
            },
            Port::NODE => match NodeMessage::decode(payload) {
                Ok(NodeMessage { kind: Some(kind) }) => self.on_node_message(from, kind),
                Ok(NodeMessage { kind: None }) => {
                    tracing::debug!(from, "a node message of a newer version");
                }
                Err(error) => {
                    tracing::warn!(
                        from = self.directory.name_of(from),
                        %error,
                        "a node sent a malformed message"
                    );
                }
            },
            Port(other) => {
                tracing::warn!(
                    from = self.directory.name_of(from),
                    port = other,
                    "an envelope for an unknown port"
                );
            }
        }
    }

    fn peer_changed(&self, node: NodeId, state: PeerState) {
        let ended_incarnation = self.directory.update_peer_state(node, state);
        if ended_incarnation.is_some() || matches!(state, PeerState::Dead { .. }) {
            self.alarms.forget(node);
        }

        let running = self.directory.running();
        if matches!(state, PeerState::Up { .. }) {
            running.tell_peer_change(node, || Inbound::Group(Event::PeerUp(node)));
        } else {
            running.tell_peer_change(node, || Inbound::Group(Event::PeerDown(node)));
        }
        if let Some(incarnation) = ended_incarnation {
            running.tell(|| Inbound::IncarnationEnded { node, incarnation });
        }
        self.send_peer_event(PeerEvent::Peer { node, state });
    }

    fn peer_link_reset(&self, node: NodeId) {
        self.directory
            .running()
            .tell_peer_change(node, || Inbound::PeerLinkReset(node));
        self.directory.peer_link_reset(node);
    }

    fn peer_link_writable(&self, node: NodeId) {
        self.directory
            .running()
            .tell(|| Inbound::PeerLinkWritable(node));
    }

    fn forgotten(&self, reason: String) {
        fatal::forgotten(&reason);
    }

    fn introduced(&self, peer: Introduction) {
        if peer.time_ms > 0 {
            let now_ms = clock::own_ms();
            let off_ms = peer
                .time_ms
                .cast_signed()
                .saturating_sub(now_ms.cast_signed());
            self.directory
                .compare_clock(peer.node, off_ms, peer.clock_opinion, now_ms);
        }
        // The mailbox bound can be ignored: one message per stream that a peer opens.
        self.send_peer_event(PeerEvent::Introduced(peer));
    }

    fn snapshot_begin(
        &self,
        from: NodeId,
        offer: SnapshotOffer,
    ) -> Result<Box<dyn SnapshotSink>, Refused> {
        let group = offer.group;
        let Some(replica) = self.directory.mailbox(group) else {
            return Err(Refused(format!("group {group} has no replica here")));
        };
        // The mailbox bound can be ignored: at most one snapshot of a group is received at a time,
        // and it has to wait for the disk between two events.
        self.stager.begin(from, offer, move |event| {
            replica.force_send(Inbound::Group(event));
        })
    }
}

/// Forwards the completions of log writes, log reads and snapshot transfers to the mailboxes of the
/// Raft groups that wait for them.
pub struct Reports {
    directory: Arc<Directory>,
}

impl Reports {
    /// Forwards to the mailboxes that are registered in `directory`.
    pub fn new(directory: Arc<Directory>) -> Self {
        Self { directory }
    }
}

impl Persisted for Reports {
    fn persisted(&self, group: GroupId, number: u64) {
        // The mailbox bound can be ignored: one message per write in flight. Dropping one would
        // stall the group.
        self.directory
            .deliver_always(group, Inbound::Group(Event::Persisted(number)));
    }
}

impl Fetched for Reports {
    fn fetched(&self, group: GroupId) {
        // The mailbox bound can be ignored: a replica has one read at a time.
        self.directory
            .deliver_always(group, Inbound::Group(Event::Fetched));
    }
}

impl Events for Reports {
    fn report(&self, group: GroupId, event: Event) {
        // The mailbox bound can be ignored: at most two messages per snapshot that the group began
        // to send.
        self.directory.deliver_always(group, Inbound::Group(event));
    }
}
