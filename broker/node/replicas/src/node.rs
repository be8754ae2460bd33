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
    AdminForward, AdminRows, ClockReading, NoReplica, NodeMessage, node_message::Kind,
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
    pub sweep: MailboxRef<SweepEvent>,
    /// Handles admin requests that other nodes forward, and their replies.
    pub admin: Arc<dyn Forwarded>,
    pub alarms: Arc<Alarms>,
    /// Receives the peers' reports about their disks.
    pub disk_watch: Arc<DiskWatch>,
    /// Receives snapshots.
    pub stager: SnapshotStager,
}

/// Receives admin queries and answers from other nodes.
pub trait Forwarded: Send + Sync {
    /// Another node queries this node's local state.
    fn asked(&self, from: NodeId, forward: AdminForward);
    /// Another node answers a query of this node.
    fn answered(&self, from: NodeId, rows: AdminRows);
}

impl NodeInbox {
    fn node_message(&self, from: NodeId, kind: Kind) {
        match kind {
            Kind::LeaderAnnouncement(is) => {
                let leader = (is.leader != 0).then_some(is.leader);
                self.directory
                    .leader_is(is.group, (is.recovery_epoch, is.term), leader);
            }
            Kind::NoReplica(none) => self.directory.no_replica(from, none.group),
            Kind::ReplicaQuery(query) => self
                .directory
                .deliver(query.group, Inbound::ReplicaQuery(from)),
            Kind::ReplicaStatus(is) => {
                let message = Inbound::ReplicaStatus {
                    node: from,
                    placement_epoch: is.placement_epoch,
                };
                self.directory.deliver(is.group, message);
            }
            Kind::ReplicaCrashed(crashed) => {
                // The Raft group treats a crashed replica as a peer that is down, and a restarted
                // one as up again.
                let event = match crashed.is_over {
                    true => Event::PeerUp(from),
                    false => Event::PeerDown(from),
                };
                self.directory.deliver(crashed.group, Inbound::Group(event));
                if !crashed.is_over {
                    self.directory.replica_crashed(from, crashed.group);
                }
            }
            Kind::LeaderQuery(query) => {
                self.directory.deliver(
                    query.group,
                    Inbound::LeaderQuery {
                        from,
                        can_wait: query.can_wait,
                    },
                );
            }
            Kind::Digests(digests) => {
                let changes_seen = self.directory.running().changes().count;
                // If the mailbox is full, one side or the other sends them again.
                let _ = self.sweep.offer(SweepEvent::Digests {
                    from,
                    changes_seen,
                    digests,
                });
            }
            Kind::SessionGone(gone) => {
                // Only the node that a session is on may report that the session has ended.
                if gone.node == from {
                    let session = SessionId {
                        node: gone.node,
                        incarnation: gone.incarnation,
                        id: gone.id,
                    };
                    let bytes = system(&Command::SessionDown(session));
                    let own = self.directory.node();
                    self.directory
                        .deliver(gone.group, Inbound::batch(own, bytes));
                }
            }
            Kind::SessionCheck(check) => {
                for id in check.ids {
                    let session = SessionId {
                        node: self.directory.node(),
                        incarnation: check.incarnation,
                        id,
                    };
                    if !self.directory.has_session(session) {
                        self.directory.session_gone(check.group, session, from);
                        // Send the "session ended" notice again, and keep resending it until the
                        // queue acknowledges it. Earlier notices may have reached only replicas
                        // that a forced recovery has abandoned.
                        self.directory.end_session_in(check.group, session);
                    }
                }
            }
            Kind::SessionEnded(ended) => {
                let session = SessionId {
                    node: self.directory.node(),
                    incarnation: ended.incarnation,
                    id: ended.id,
                };
                self.directory.end_acknowledged(ended.group, session);
            }
            Kind::DirectReply(reply) => self.directory.reply_arrived(&reply),
            Kind::DirectReplyQuery(query) => self.directory.reply_asked(from, query),
            Kind::DirectReplyStatus(answer) => self.directory.on_direct_reply_status(answer),
            Kind::Barrier(barrier) => self.send_peer_event(PeerEvent::BarrierAsked(from, barrier)),
            Kind::BarrierPassed(passed) => {
                self.send_peer_event(PeerEvent::BarrierPassed(from, passed))
            }
            Kind::LeaseRequest(request) => {
                self.send_peer_event(PeerEvent::LeaseAsked(from, request))
            }
            Kind::LeaseGrant(grant) => self.send_peer_event(PeerEvent::LeaseGranted(from, grant)),
            Kind::Alarms(alarms) => {
                self.alarms.report(from, alarms);
            }
            Kind::ClockQuery(query) => {
                let opinion = Some(clock::OFFSET.opinion());
                let answer = ClockReading {
                    asked_ms: query.asked_ms,
                    time_ms: clock::own_ms(),
                    opinion,
                };
                self.directory.tell(from, Kind::ClockReading(answer));
            }
            Kind::ClockReading(answer) => {
                let now_ms = clock::own_ms();
                if let Some(off_ms) = clock::offset_ms(answer.asked_ms, answer.time_ms, now_ms) {
                    self.directory.compare_clock(
                        from,
                        off_ms,
                        answer.opinion.unwrap_or_default(),
                        now_ms,
                    );
                }
            }
            Kind::DiskReport(report) => self.disk_watch.receive(from, report),
            Kind::AdminForward(forward) => {
                self.admin.asked(from, forward);
            }
            Kind::AdminRows(rows) => {
                self.admin.answered(from, rows);
            }
        }
    }

    /// Sends an event to the metadata replica, even if its mailbox is full. This is safe because
    /// such events are few: each stems from a change that a client waits for, or from a change in a
    /// node's state.
    fn send_peer_event(&self, event: PeerEvent) {
        self.metadata.force_send(event);
    }

    fn session_events(&self, from: NodeId, session: u64, mut payload: Bytes) {
        if payload.len() < 8 {
            tracing::warn!(
                from = self.directory.name_of(from),
                "a node sent malformed events"
            );
            return;
        }
        let incarnation = payload.get_u64_le();
        match record::Events::decode(&payload) {
            Ok(events) => {
                let group = events.group;
                let known = incarnation == self.directory.incarnation();
                if !known || !self.directory.session_events(session, events) {
                    let session = SessionId {
                        node: self.directory.node(),
                        incarnation,
                        id: session,
                    };
                    self.directory.session_gone(group, session, from);
                }
            }
            Err(error) => {
                tracing::warn!(from = self.directory.name_of(from), %error, "a node sent malformed events")
            }
        }
    }
}

/// Finds the broadcasts in a batch or an append for a queue: see
/// [`warren_cluster::transport::SharedParts`].
pub fn broadcasts(envelope: &Envelope) -> Vec<Range<usize>> {
    let within = |Range { start, end }: Range<usize>| {
        let parts = record::parts(&envelope.payload[start..end]).into_iter();
        parts.filter_map(move |part| {
            part.id
                .map(|_| start + part.range.start..start + part.range.end)
        })
    };
    match envelope.port {
        Port::QUEUE => within(0..envelope.payload.len()).collect(),
        Port::RAFT if envelope.to != METADATA_GROUP => {
            proposals(&envelope.payload).flat_map(within).collect()
        }
        _ => Vec::new(),
    }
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
                self.directory.deliver(to, Inbound::batch(from, payload))
            }
            Port::SESSION => self.session_events(from, to, payload),
            Port::RESYNC => match queue::Resync::decode(payload) {
                Ok(request) => self.directory.deliver(to, Inbound::Resync(request)),
                Err(error) => {
                    tracing::warn!(from = self.directory.name_of(from), %error, "a node sent a malformed resync request")
                }
            },
            Port::NODE => match NodeMessage::decode(payload) {
                Ok(NodeMessage { kind: Some(kind) }) => self.node_message(from, kind),
                Ok(NodeMessage { kind: None }) => {
                    tracing::debug!(from, "a node message of a newer version")
                }
                Err(error) => {
                    tracing::warn!(from = self.directory.name_of(from), %error, "a node sent a malformed message")
                }
            },
            Port(other) => {
                tracing::warn!(
                    from = self.directory.name_of(from),
                    port = other,
                    "an envelope for an unknown port"
                )
            }
        }
    }

    fn peer_changed(&self, node: NodeId, state: PeerState) {
        let up = matches!(state, PeerState::Up { .. });
        let replaced = self.directory.peer_is(node, state);
        if replaced.is_some() || matches!(state, PeerState::Dead { .. }) {
            self.alarms.forget(node);
        }
        let running = self.directory.running();
        let event = if up { Event::PeerUp } else { Event::PeerDown };
        running.tell_change(Some(node), || Inbound::Group(event(node)));
        if let Some(incarnation) = replaced {
            running.tell(|| Inbound::IncarnationEnded { node, incarnation });
        }
        self.send_peer_event(PeerEvent::Peer { node, state });
    }

    fn peer_link_reset(&self, node: NodeId) {
        self.directory
            .running()
            .tell_change(Some(node), || Inbound::PeerLinkReset(node));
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
            replica.force_send(Inbound::Group(event))
        })
    }
}

/// Forwards the completions of log writes and snapshot transfers to the groups' mailboxes.
pub struct Reports(Arc<Directory>);

impl Reports {
    /// Forwards to the mailboxes that are registered in `directory`.
    pub fn new(directory: Arc<Directory>) -> Self {
        Self(directory)
    }
}

impl Persisted for Reports {
    fn persisted(&self, group: GroupId, number: u64) {
        // The mailbox bound can be ignored: one message per write in flight. Dropping one would
        // stall the group.
        self.0
            .deliver_always(group, Inbound::Group(Event::Persisted(number)));
    }
}

impl Fetched for Reports {
    fn fetched(&self, group: GroupId) {
        // The mailbox bound can be ignored: a replica has one read at a time.
        self.0.deliver_always(group, Inbound::Group(Event::Fetched));
    }
}

impl Events for Reports {
    fn report(&self, group: GroupId, event: Event) {
        // The mailbox bound can be ignored: at most two messages per snapshot that the group began
        // to send.
        self.0.deliver_always(group, Inbound::Group(event));
    }
}
