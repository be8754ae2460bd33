//! Collects what a queue's leader has to send to sessions, and sends it as one message per session.
//!
//! A new leader first announces itself to every node. Otherwise sessions that have nothing to send
//! would not find out which replica to ask for missed deliveries.
//!
//! If the peer link to a node is full, messages for its sessions must wait. The message that the
//! full peer link refused stays encoded. Later deliveries are kept as log references, so that they
//! take little memory, and are read from the log when the peer link has room.
//!
//! Sessions of this node have no peer link that could be full. Their deliveries are deferred in the
//! same way after a burst, until the queue's timer fires, so that the sessions can write or skip
//! the burst's deliveries before more is read from the log.
//!
//! A delivery whose message is still being fetched from the disk is deferred too. The node's later
//! deliveries wait behind it, so that the log is read in order. Confirms and replies wait only
//! behind effects for their own session.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use rustc_hash::FxHashMap;
use warren_cluster::transport::Envelope;
use warren_cluster::{GroupId, NodeId};
use warren_directory::directory::{Directory, LeaderEpoch};
use warren_machines::base::{COPIES, Effect, LogRef};
use warren_proto::queue::Resync;
use warren_proto::record::{Events, SessionId};

/// When the deliveries in a message reach this size, the message is sent and a new one is started.
const EVENTS_BYTES_MAX: usize = 1 << 20;
/// The size of a burst of deliveries to sessions of this node.
const LOCAL_BURST_BYTES: usize = 4 << 20;

pub(super) struct Outbox {
    group: GroupId,
    directory: Arc<Directory>,
    buffers: FxHashMap<SessionId, Buffer>,
    /// Encoded messages that a full peer link has refused, by node, in order.
    stalled: FxHashMap<NodeId, Vec<Envelope>>,
    /// For each node that must wait: the effects to send after its `stalled` messages. No list is
    /// empty.
    deferred: FxHashMap<NodeId, VecDeque<Deferred>>,
    /// The number of deferred effects for each session that has any.
    deferred_counts: FxHashMap<SessionId, usize>,
    /// Whether the answer to a basic.get may be among them without its message.
    may_have_unread_get: bool,
    /// The size of the current burst of deliveries to sessions of this node.
    local_bytes: usize,
    /// Set while this replica leads: its recovery epoch and term.
    leader_epoch: Option<LeaderEpoch>,
    /// Nodes that were not told that this replica leads, because their peer links were full.
    uninformed: BTreeSet<NodeId>,
    /// Whether the queue's state machine has ended.
    has_ended: bool,
    /// The number of messages delivered to consumers of a stream since this replica started.
    pub(super) stream_deliveries: u64,
    /// See [`Events::credit`].
    pub(super) credit: u32,
    /// See [`Events::recovery_epoch`].
    pub(super) recovery_epoch: u64,
}

/// The result of reading a message: `None` if it is gone, and pending while it is being fetched.
type Payload = Poll<Option<Bytes>>;

struct Deferred {
    effect: Effect,
    term: u64,
    /// The publish payload, kept only if the log may no longer have it later: basic.get without
    /// acknowledgement removes the message.
    payload: Option<Bytes>,
}

impl Deferred {
    fn is_unread_get(&self) -> bool {
        self.payload.is_none() && matches!(self.effect, Effect::Deliver { consumer: 0, .. })
    }
}

#[derive(Default)]
struct Buffer {
    events: Events,
    bytes: usize,
    /// Whether nothing was added since the previous part was sent. An empty message would report a
    /// gap.
    is_empty: bool,
}

impl Outbox {
    pub(super) fn new(group: GroupId, directory: Arc<Directory>) -> Self {
        Self {
            group,
            directory,
            buffers: FxHashMap::default(),
            stalled: FxHashMap::default(),
            deferred: FxHashMap::default(),
            deferred_counts: FxHashMap::default(),
            may_have_unread_get: false,
            local_bytes: 0,
            leader_epoch: None,
            uninformed: BTreeSet::new(),
            has_ended: false,
            stream_deliveries: 0,
            credit: 0,
            recovery_epoch: 0,
        }
    }

    /// Must be called when this replica becomes the leader. Announces that to all other nodes.
    pub(super) fn start_leading(&mut self, leader_epoch: LeaderEpoch) {
        self.leader_epoch = Some(leader_epoch);
        let own = self.directory.node();
        self.directory
            .leader_is(self.group, leader_epoch, Some(own));
        for peer in self.directory.peers() {
            self.announce_to(peer);
        }
    }

    /// Must be called when a leader wakes.
    pub(super) fn resume_leading(&mut self, leader_epoch: LeaderEpoch) {
        self.leader_epoch = Some(leader_epoch);
    }

    /// Announces to a node that this replica leads; does nothing if it does not.
    pub(super) fn announce_to(&mut self, node: NodeId) {
        let Some(leader_epoch) = self.leader_epoch else {
            return;
        };
        if self.directory.tell_leader(node, self.group, leader_epoch) {
            self.uninformed.remove(&node);
        } else {
            self.uninformed.insert(node);
        }
    }

    /// Adds an effect for its session. `payload` reads a message from the log.
    pub(super) fn add<P: Into<Payload>>(
        &mut self,
        effect: Effect,
        term: u64,
        payload: impl FnOnce(LogRef) -> P,
    ) {
        match effect {
            Effect::SessionEnded { session } => {
                if self.deferred_counts.contains_key(&session) {
                    self.drop_unread(|other, _, _| other == session);
                }
                self.directory.end_applied(self.group, session);
            }
            Effect::QueueEnded => self.has_ended = true,
            _ => {
                // A transient queue may delete the message of a basic.get right afterwards, so it
                // is read now if possible.
                let is_kept = matches!(effect, Effect::Deliver { consumer: 1.., .. });
                self.add_to_session(effect, term, is_kept, payload);
            }
        }
    }

    /// Adds a delivery that is repeated after a resync. The message is unacked, so it stays in the
    /// log.
    pub(super) fn add_redelivery<P: Into<Payload>>(
        &mut self,
        effect: Effect,
        term: u64,
        payload: impl FnOnce(LogRef) -> P,
    ) {
        self.add_to_session(effect, term, true, payload);
    }

    /// Adds the delivery of a message whose publish is not committed.
    pub(super) fn add_speculative(&mut self, effect: Effect, term: u64, payload: Bytes) {
        self.add_to_session(effect, term, false, |_| Some(payload));
    }

    /// Buffers an effect for its session, or defers it if the session's node must wait. `is_kept`
    /// says whether the message will still be in the log later.
    fn add_to_session<P: Into<Payload>>(
        &mut self,
        effect: Effect,
        term: u64,
        is_kept: bool,
        payload: impl FnOnce(LogRef) -> P,
    ) {
        let Some(session) = effect.session() else {
            return;
        };
        let must_wait = self.must_wait(session, &effect);
        let log_ref = effect.log_ref().filter(|_| !(must_wait && is_kept));
        let (payload, must_wait) = match log_ref.map(|at| payload(at).into()) {
            // A leader that applies its log again after a restart repeats deliveries of messages
            // that are long gone. `payload` has reported any other reason.
            Some(Poll::Ready(None)) => return,
            Some(Poll::Ready(payload)) => (payload, must_wait),
            Some(Poll::Pending) => (None, true),
            None => (None, must_wait),
        };
        if must_wait {
            *self.deferred_counts.entry(session).or_default() += 1;
            let deferred = Deferred {
                effect,
                term,
                payload,
            };
            self.may_have_unread_get |= deferred.is_unread_get();
            self.deferred
                .entry(session.node)
                .or_default()
                .push_back(deferred);
        } else {
            self.add_to_buffer(session, effect, term, payload.unwrap_or_default());
        }
    }

    /// Adds a delivery from a stream. It is never deferred, because nothing is read for nodes whose
    /// peer links are full.
    pub(super) fn add_stream_delivery(&mut self, effect: Effect, term: u64, payload: Bytes) {
        if let Some(session) = effect.session() {
            self.add_to_buffer(session, effect, term, payload);
        }
    }

    fn add_to_buffer(&mut self, session: SessionId, effect: Effect, term: u64, payload: Bytes) {
        let bytes = payload.len();
        if session.node == self.directory.node() {
            self.local_bytes += bytes;
        }
        let buffer = self.buffer_of(session, term);
        effect.add_to(&mut buffer.events, payload);
        buffer.bytes += bytes;
        buffer.is_empty = buffer.bytes > EVENTS_BYTES_MAX;
        if buffer.is_empty {
            buffer.bytes = 0;
            let next = Events {
                group: buffer.events.group,
                recovery_epoch: buffer.events.recovery_epoch,
                term,
                applied: buffer.events.applied,
                ..Events::default()
            };
            let full = std::mem::replace(&mut buffer.events, next);
            self.send(session, full);
        }
    }

    /// Whether the effect must wait behind earlier ones.
    fn must_wait(&self, session: SessionId, effect: &Effect) -> bool {
        self.is_full(session.node)
            || (self.deferred.contains_key(&session.node)
                && (effect.log_ref().is_some() || self.deferred_counts.contains_key(&session)))
    }

    fn is_full(&self, node: NodeId) -> bool {
        self.stalled.contains_key(&node) || (self.is_pausing() && node == self.directory.node())
    }

    /// Whether deliveries to sessions of this node wait for [`Outbox::end_pause`].
    pub(super) fn is_pausing(&self) -> bool {
        self.local_bytes > LOCAL_BURST_BYTES
    }

    /// Allows the next burst of deliveries to sessions of this node. Must be called once other
    /// actors have had their turn.
    pub(super) fn end_pause(&mut self) {
        self.local_bytes = 0;
    }

    /// Whether the answer to a basic.get waits for its message to be fetched.
    pub(super) fn has_unread_get(&mut self) -> bool {
        self.may_have_unread_get = self.may_have_unread_get
            && self
                .deferred
                .values()
                .flatten()
                .any(Deferred::is_unread_get);
        self.may_have_unread_get
    }

    /// Whether the peer link to any node with deferred effects has room again.
    pub(super) fn can_send_deferred(&self) -> bool {
        self.deferred.keys().any(|node| !self.is_full(*node))
    }

    /// Adds the deferred effects for peer links that have room again, until these are full or a
    /// message is being fetched. `payload` reads a message from the log.
    pub(super) fn send_deferred<P: Into<Payload>>(&mut self, mut payload: impl FnMut(LogRef) -> P) {
        for (node, mut deferred) in std::mem::take(&mut self.deferred) {
            let mut bytes = 0;
            while !self.is_full(node)
                && let Some(mut next) = deferred.pop_front()
            {
                let Some(session) = next.effect.session() else {
                    continue;
                };
                let read = match (next.payload.take(), next.effect.log_ref()) {
                    (None, Some(at)) => payload(at).into(),
                    (kept, _) => Poll::Ready(Some(kept.unwrap_or_default())),
                };
                let Poll::Ready(message) = read else {
                    deferred.push_front(next);
                    break;
                };
                uncount(&mut self.deferred_counts, session);
                // If the message is no longer in the log, the delivery was settled or requeued in
                // the meantime.
                if let Some(message) = message {
                    bytes += message.len();
                    self.add_to_buffer(session, next.effect, next.term, message);
                }
                // Flush regularly, so that the loop stops reading messages from the log soon after
                // the peer link is full again.
                if bytes > EVENTS_BYTES_MAX {
                    bytes = 0;
                    self.send_to_node(node);
                }
            }
            if !deferred.is_empty() {
                self.deferred.insert(node, deferred);
            }
        }
    }

    /// Sends the collected messages for all sessions of a node.
    fn send_to_node(&mut self, node: NodeId) {
        let of_node = self.buffers.extract_if(|session, _| session.node == node);
        for (session, buffer) in of_node
            .filter(|(_, buffer)| !buffer.is_empty)
            .collect::<Vec<_>>()
        {
            self.send(session, buffer.events);
        }
    }

    /// Must be called when a session asks for its deliveries again. Removes the deferred deliveries
    /// to the consumers that it names, because the resync repeats them.
    pub(super) fn on_resync(&mut self, request: &Resync) {
        if self.deferred_counts.contains_key(&request.session()) {
            let named: BTreeSet<u32> = request
                .consumers
                .iter()
                .map(|asked| asked.consumer)
                .chain([COPIES])
                .collect();
            self.drop_unread(|session, consumer, _| {
                session == request.session() && named.contains(&consumer)
            });
        }
    }

    /// Removes deferred deliveries whose messages were not read yet. `is_needless` gets the session
    /// and the consumer.
    pub(super) fn drop_unread(&mut self, is_needless: impl Fn(SessionId, u32, LogRef) -> bool) {
        self.deferred.retain(|_, of_node| {
            of_node.retain(|deferred| match deferred.effect {
                Effect::Deliver {
                    session,
                    consumer,
                    log_ref,
                    ..
                } if deferred.payload.is_none() && is_needless(session, consumer, log_ref) => {
                    uncount(&mut self.deferred_counts, session);
                    false
                }
                _ => true,
            });
            !of_node.is_empty()
        });
    }

    /// Must be called when this replica stops leading. The new leader sends everything that is
    /// still missing.
    pub(super) fn stop_leading(&mut self) {
        self.deferred.clear();
        self.deferred_counts.clear();
        self.leader_epoch = None;
        self.uninformed.clear();
    }

    /// Drops what was collected since the last flush.
    pub(super) fn discard(&mut self) {
        self.buffers.clear();
    }

    fn buffer_of(&mut self, session: SessionId, term: u64) -> &mut Buffer {
        let group = self.group;
        let recovery_epoch = self.recovery_epoch;
        self.buffers.entry(session).or_insert_with(|| Buffer {
            events: Events {
                group,
                recovery_epoch,
                term,
                ..Events::default()
            },
            ..Buffer::default()
        })
    }

    /// Sends all collected messages. Returns the sessions of this node that no longer exist.
    pub(super) fn flush(&mut self) -> Vec<SessionId> {
        if !self.deferred.contains_key(&self.directory.node()) {
            self.end_pause();
        }
        let mut gone = Vec::new();
        for (session, buffer) in std::mem::take(&mut self.buffers) {
            if !buffer.is_empty && !self.send(session, buffer.events) {
                gone.push(session);
            }
        }
        gone
    }

    fn send(&mut self, session: SessionId, mut events: Events) -> bool {
        if session == SessionId::SYSTEM {
            return true;
        }
        events.credit = self.credit;
        if session.node == self.directory.node() {
            return session.incarnation == self.directory.incarnation()
                && self.directory.session_events(session.id, events);
        }
        let envelope = Directory::envelope(session, &events);
        // Messages to the same node stay in order.
        let refused = if self.stalled.contains_key(&session.node) {
            Err(envelope)
        } else {
            self.directory.post_envelope(session.node, envelope)
        };
        if let Err(envelope) = refused {
            self.stalled.entry(session.node).or_default().push(envelope);
        }
        true
    }

    /// Whether the queue has ended, and everything was sent. Sessions learn from the metadata
    /// that the queue is gone, and that must not overtake the reply to the session that deleted it.
    pub(super) fn has_announced_end(&self) -> bool {
        self.has_ended
            && self.buffers.is_empty()
            && self.stalled.is_empty()
            && self.deferred.is_empty()
    }

    /// The nodes for which messages are waiting because their peer links were full.
    pub(super) fn stalled(&self) -> Vec<NodeId> {
        self.stalled
            .keys()
            .chain(self.deferred.keys())
            .copied()
            .collect()
    }

    /// Must be called when a peer link has room again. Sends the messages that it had refused.
    pub(super) fn on_peer_link_writable(&mut self, node: NodeId) {
        if self.uninformed.contains(&node) {
            self.announce_to(node);
        }
        let Some(stalled) = self.stalled.remove(&node) else {
            return;
        };
        let mut rest = stalled.into_iter();
        for envelope in rest.by_ref() {
            if let Err(envelope) = self.directory.post_envelope(node, envelope) {
                let mut left = vec![envelope];
                left.extend(rest);
                self.stalled.insert(node, left);
                return;
            }
        }
    }

    /// Must be called when a peer link was reset. Discards what was waiting for it, since the
    /// sessions of that node will ask for a resync.
    pub(super) fn on_peer_link_reset(&mut self, node: NodeId) {
        self.stalled.remove(&node);
        self.deferred.remove(&node);
        self.deferred_counts
            .retain(|session, _| session.node != node);
    }
}

fn uncount(counts: &mut FxHashMap<SessionId, usize>, session: SessionId) {
    match counts.get_mut(&session) {
        Some(count @ 2..) => *count -= 1,
        _ => _ = counts.remove(&session),
    }
}

#[cfg(test)]
mod tests;
