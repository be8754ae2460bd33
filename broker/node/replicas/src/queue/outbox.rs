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
use warren_machines::base::{Effect, LogRef, PROTOCOL_DELIVERY_CONSUMER};
use warren_proto::queue::Resync;
use warren_proto::record::{Events, SessionId};

/// When the deliveries in a message reach this size, the message is sent and a new one is started.
const EVENTS_BYTES_MAX: usize = 1 << 20;
/// The size of a burst of deliveries to sessions of this node.
const LOCAL_BURST_BYTES: usize = 4 << 20;

/// What a queue has to send to its sessions: confirms, replies and deliveries.
pub(super) struct Outbox {
    group: GroupId,
    directory: Arc<Directory>,
    /// The events that each session gets with the next flush.
    buffers: FxHashMap<SessionId, SessionBuffer>,
    /// Encoded messages that a full peer link has refused, by node, in order.
    refused_envelopes: FxHashMap<NodeId, Vec<Envelope>>,
    /// For each node that must wait: the effects to send after its `stalled` messages. No list is
    /// empty.
    deferred_effects: FxHashMap<NodeId, VecDeque<DeferredEffect>>,
    /// The number of deferred effects for each session that has any.
    deferred_counts: FxHashMap<SessionId, usize>,
    /// Whether the deferred effects may include the answer to a basic.get without its message.
    may_have_unread_get: bool,
    /// The size of the current burst of deliveries to sessions of this node.
    local_burst_bytes: usize,
    /// The leader's recovery epoch and term; `None` while this replica does not lead.
    leader_epoch: Option<LeaderEpoch>,
    /// Nodes that were not told that this replica leads, because their peer links were full.
    nodes_awaiting_announcement: BTreeSet<NodeId>,
    /// Whether the queue's state machine has ended.
    has_queue_ended: bool,
    /// The number of messages delivered to consumers of a stream since this replica started.
    pub(super) stream_delivery_count: u64,
    /// How many bytes each session may have unapplied. Sent with all events, as
    /// [`Events::credit_bytes`].
    pub(super) session_credit_bytes: u32,
    /// The number of the group's latest forced recovery. Sent with all events, as
    /// [`Events::recovery_epoch`].
    pub(super) recovery_epoch: u64,
    /// Sent with all deliveries, as [`Events::numbering_id`].
    pub(super) numbering_id: u64,
}

/// The result of reading a message: `None` if it is gone, and pending while it is being fetched.
type PayloadPoll = Poll<Option<Bytes>>;

/// The consumer id in a delivery that answers a basic.get.
const BASIC_GET_CONSUMER_ID: u32 = 0;

/// When the message of a delivery that has to wait is read from the log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WhenToRead {
    /// At once, because the log may no longer have the message later.
    Now,
    /// Only when the delivery is sent, which saves memory.
    WhenSent,
}

/// An effect that waits for room on a peer link, or for its message to be fetched.
struct DeferredEffect {
    effect: Effect,
    term: u64,
    /// The publish payload, kept only if the log may no longer have it later: basic.get without
    /// acknowledgement removes the message.
    payload: Option<Bytes>,
}

impl DeferredEffect {
    /// Whether this answers a basic.get, and its message has not been read yet.
    fn is_unread_get(&self) -> bool {
        let is_get = matches!(self.effect, Effect::Deliver { consumer, .. } if consumer == BASIC_GET_CONSUMER_ID);
        is_get && self.payload.is_none()
    }
}

/// The events that are collected for one session.
#[derive(Default)]
struct SessionBuffer {
    events: Events,
    /// The size of the payloads in `events`.
    payload_bytes: usize,
    /// Whether nothing was added since the buffer was last sent for being too large. An empty
    /// buffer is not sent, because a session treats a message without events as a sign that it has
    /// missed some.
    is_empty: bool,
}

impl Outbox {
    pub(super) fn new(group: GroupId, directory: Arc<Directory>) -> Self {
        Self {
            group,
            directory,
            buffers: FxHashMap::default(),
            refused_envelopes: FxHashMap::default(),
            deferred_effects: FxHashMap::default(),
            deferred_counts: FxHashMap::default(),
            may_have_unread_get: false,
            local_burst_bytes: 0,
            leader_epoch: None,
            nodes_awaiting_announcement: BTreeSet::new(),
            has_queue_ended: false,
            stream_delivery_count: 0,
            session_credit_bytes: 0,
            recovery_epoch: 0,
            numbering_id: 0,
        }
    }

    /// Must be called when this replica becomes the leader. Announces that to all other nodes.
    pub(super) fn start_leading(&mut self, leader_epoch: LeaderEpoch) {
        self.leader_epoch = Some(leader_epoch);
        let this_node = self.directory.node();
        self.directory
            .record_leader(self.group, leader_epoch, Some(this_node));
        for peer in self.directory.peers() {
            self.announce_leadership_to(peer);
        }
    }

    /// Must be called when a dormant leader wakes. The other nodes know already that it leads.
    pub(super) fn resume_leading(&mut self, leader_epoch: LeaderEpoch) {
        self.leader_epoch = Some(leader_epoch);
    }

    /// Announces to a node that this replica leads; does nothing if it does not.
    pub(super) fn announce_leadership_to(&mut self, node: NodeId) {
        let Some(leader_epoch) = self.leader_epoch else {
            return;
        };
        let is_sent = self
            .directory
            .announce_leadership(node, self.group, leader_epoch);
        if is_sent {
            self.nodes_awaiting_announcement.remove(&node);
        } else {
            self.nodes_awaiting_announcement.insert(node);
        }
    }

    /// Adds an effect of the state machine, such as a delivery or a confirm, to what its session
    /// will be sent. `read` reads a message from the log.
    pub(super) fn add_effect<P: Into<PayloadPoll>>(
        &mut self,
        effect: Effect,
        term: u64,
        read: impl FnOnce(LogRef) -> P,
    ) {
        match effect {
            Effect::SessionEnded { session } => {
                if self.deferred_counts.contains_key(&session) {
                    self.drop_unread_deliveries(|other, _, _| other == session);
                }
                self.directory.on_session_end_applied(self.group, session);
            }
            Effect::QueueDeleted => self.has_queue_ended = true,
            Effect::Deliver { consumer, .. } if consumer != BASIC_GET_CONSUMER_ID => {
                self.buffer_or_defer(effect, term, WhenToRead::WhenSent, read);
            }
            // A transient queue may delete the message of a basic.get right afterwards, so it is
            // read now if possible.
            _ => self.buffer_or_defer(effect, term, WhenToRead::Now, read),
        }
    }

    /// Adds a delivery that is repeated because its session has missed it. The message is unacked,
    /// so it stays in the log. `read` reads it from there.
    pub(super) fn add_redelivery<P: Into<PayloadPoll>>(
        &mut self,
        effect: Effect,
        term: u64,
        read: impl FnOnce(LogRef) -> P,
    ) {
        self.buffer_or_defer(effect, term, WhenToRead::WhenSent, read);
    }

    /// Adds the delivery of a message whose publish is not committed.
    pub(super) fn add_speculative_delivery(&mut self, effect: Effect, term: u64, payload: Bytes) {
        self.buffer_or_defer(effect, term, WhenToRead::Now, |_| Some(payload));
    }

    /// Buffers an effect for its session. Defers it instead if the session's node must wait, or if
    /// its message is being fetched.
    fn buffer_or_defer<P: Into<PayloadPoll>>(
        &mut self,
        effect: Effect,
        term: u64,
        read_time: WhenToRead,
        read: impl FnOnce(LogRef) -> P,
    ) {
        let Some(session) = effect.recipient_session() else {
            return;
        };
        let mut must_wait = self.must_defer(session, &effect);

        let mut payload = None;
        let reads_now = !must_wait || read_time == WhenToRead::Now;
        if reads_now && let Some(log_ref) = effect.log_ref() {
            match read(log_ref).into() {
                // A leader that applies its log again after a restart repeats deliveries of
                // messages that are long gone. `read` has reported any other reason.
                Poll::Ready(None) => return,
                Poll::Ready(Some(message)) => payload = Some(message),
                Poll::Pending => must_wait = true,
            }
        }

        if must_wait {
            let deferred = DeferredEffect {
                effect,
                term,
                payload,
            };
            self.defer(session, deferred);
        } else {
            self.add_to_buffer(session, effect, term, payload.unwrap_or_default());
        }
    }

    /// Puts an effect behind the others that wait for the node of `session`.
    fn defer(&mut self, session: SessionId, deferred: DeferredEffect) {
        *self.deferred_counts.entry(session).or_default() += 1;
        if deferred.is_unread_get() {
            self.may_have_unread_get = true;
        }
        let waiting = self.deferred_effects.entry(session.node).or_default();
        waiting.push_back(deferred);
    }

    /// Adds a delivery from a stream. It is never deferred, because nothing is read for nodes whose
    /// peer links are full.
    pub(super) fn add_stream_delivery(&mut self, effect: Effect, term: u64, payload: Bytes) {
        if let Some(session) = effect.recipient_session() {
            self.add_to_buffer(session, effect, term, payload);
        }
    }

    /// Adds an effect to its session's buffer, and sends the buffer at once if it is then too
    /// large.
    fn add_to_buffer(&mut self, session: SessionId, effect: Effect, term: u64, payload: Bytes) {
        let bytes = payload.len();
        if session.node == self.directory.node() {
            self.local_burst_bytes += bytes;
        }
        let numbering_id = self.numbering_id;
        let buffer = self.buffer_for(session, term);
        buffer.events.numbering_id = numbering_id;
        effect.add_to_events(&mut buffer.events, payload);
        buffer.payload_bytes += bytes;
        buffer.is_empty = false;
        if buffer.payload_bytes <= EVENTS_BYTES_MAX {
            return;
        }

        let next_part = Events {
            group: buffer.events.group,
            recovery_epoch: buffer.events.recovery_epoch,
            term,
            last_applied_seq: buffer.events.last_applied_seq,
            ..Events::default()
        };
        let full_part = std::mem::replace(&mut buffer.events, next_part);
        buffer.payload_bytes = 0;
        buffer.is_empty = true;
        self.send_events(session, full_part);
    }

    /// Whether an effect for `session` has to be deferred. A delivery waits behind all deferred
    /// effects for the session's node, and any other effect only behind those for the session.
    fn must_defer(&self, session: SessionId, effect: &Effect) -> bool {
        if self.is_node_blocked(session.node) {
            return true;
        }
        if !self.deferred_effects.contains_key(&session.node) {
            return false;
        }
        effect.log_ref().is_some() || self.deferred_counts.contains_key(&session)
    }

    /// Whether nothing may be sent to `node` now: its peer link is full, or it is this node and its
    /// sessions have just had a burst of deliveries.
    fn is_node_blocked(&self, node: NodeId) -> bool {
        self.refused_envelopes.contains_key(&node)
            || (self.are_local_deliveries_paused() && node == self.directory.node())
    }

    /// Whether deliveries to sessions of this node wait for [`Outbox::resume_local_deliveries`].
    pub(super) fn are_local_deliveries_paused(&self) -> bool {
        self.local_burst_bytes > LOCAL_BURST_BYTES
    }

    /// Allows the next burst of deliveries to sessions of this node. Must be called once the other
    /// actors on the thread have had a chance to run.
    pub(super) fn resume_local_deliveries(&mut self) {
        self.local_burst_bytes = 0;
    }

    /// Whether the answer to a basic.get waits for its message to be fetched.
    pub(super) fn has_unread_get(&mut self) -> bool {
        // The flag saves the search in the usual case.
        if self.may_have_unread_get {
            let mut all_deferred = self.deferred_effects.values().flatten();
            self.may_have_unread_get = all_deferred.any(DeferredEffect::is_unread_get);
        }
        self.may_have_unread_get
    }

    /// Whether the peer link to any node with deferred effects has room again.
    pub(super) fn can_send_deferred(&self) -> bool {
        self.deferred_effects
            .keys()
            .any(|node| !self.is_node_blocked(*node))
    }

    /// Adds the deferred effects for peer links that have room again, until these are full or a
    /// message is being fetched. `read` reads a message from the log.
    pub(super) fn send_deferred<P: Into<PayloadPoll>>(
        &mut self,
        mut read: impl FnMut(LogRef) -> P,
    ) {
        for (node, mut waiting) in std::mem::take(&mut self.deferred_effects) {
            self.send_deferred_to(node, &mut waiting, &mut read);
            if !waiting.is_empty() {
                self.deferred_effects.insert(node, waiting);
            }
        }
    }

    /// For each node that waits for the disk: the messages of its next `count_max` deferred effects,
    /// as far as they have not been read.
    pub(super) fn unread_messages(&self, count_max: usize) -> Vec<Vec<LogRef>> {
        let mut lists = Vec::new();
        for (&node, waiting) in &self.deferred_effects {
            if self.is_node_blocked(node) {
                continue;
            }
            let next_effects = waiting.iter().take(count_max);
            let unread = next_effects.filter(|deferred| deferred.payload.is_none());
            lists.push(
                unread
                    .filter_map(|deferred| deferred.effect.log_ref())
                    .collect(),
            );
        }
        lists
    }

    /// Moves effects from `waiting` into the buffers, until `node` is full or a message is being
    /// fetched.
    fn send_deferred_to<P: Into<PayloadPoll>>(
        &mut self,
        node: NodeId,
        waiting: &mut VecDeque<DeferredEffect>,
        read: &mut impl FnMut(LogRef) -> P,
    ) {
        let mut unsent_bytes = 0;
        while !self.is_node_blocked(node) {
            let Some(mut next) = waiting.pop_front() else {
                return;
            };
            let Some(session) = next.effect.recipient_session() else {
                continue;
            };
            let payload = match (next.payload.take(), next.effect.log_ref()) {
                (Some(message), _) => Poll::Ready(Some(message)),
                (None, Some(log_ref)) => read(log_ref).into(),
                (None, None) => Poll::Ready(Some(Bytes::new())),
            };
            let Poll::Ready(message) = payload else {
                waiting.push_front(next);
                return;
            };

            decrement_count(&mut self.deferred_counts, session);
            // If the message is no longer in the log, the delivery was settled or requeued in the
            // meantime.
            if let Some(message) = message {
                unsent_bytes += message.len();
                self.add_to_buffer(session, next.effect, next.term, message);
            }
            // Flush regularly, so that the loop stops reading messages from the log soon after the
            // peer link is full again.
            if unsent_bytes > EVENTS_BYTES_MAX {
                unsent_bytes = 0;
                self.flush_node(node);
            }
        }
    }

    /// Sends the buffers of all sessions on `node`.
    fn flush_node(&mut self, node: NodeId) {
        let buffers = self.buffers.extract_if(|session, _| session.node == node);
        let buffers: Vec<_> = buffers.filter(|(_, buffer)| !buffer.is_empty).collect();
        for (session, buffer) in buffers {
            self.send_events(session, buffer.events);
        }
    }

    /// Must be called when a session asks for its deliveries again. Removes the deferred deliveries
    /// to the consumers that it names, because the resync repeats them.
    pub(super) fn on_resync(&mut self, request: &Resync) {
        if !self.deferred_counts.contains_key(&request.session()) {
            return;
        }
        let requested = request.consumers.iter().map(|resync| resync.consumer);
        let consumers: BTreeSet<u32> = requested.chain([PROTOCOL_DELIVERY_CONSUMER]).collect();
        self.drop_unread_deliveries(|session, consumer, _| {
            session == request.session() && consumers.contains(&consumer)
        });
    }

    /// Removes the deferred deliveries whose messages were not yet read from the log, and for which
    /// `is_needless` returns true. `is_needless` gets the delivery's session, its consumer and its
    /// message's place in the log.
    pub(super) fn drop_unread_deliveries(
        &mut self,
        is_needless: impl Fn(SessionId, u32, LogRef) -> bool,
    ) {
        for waiting in self.deferred_effects.values_mut() {
            waiting.retain(|deferred| {
                let Effect::Deliver {
                    session,
                    consumer,
                    log_ref,
                    ..
                } = deferred.effect
                else {
                    return true;
                };
                if deferred.payload.is_some() || !is_needless(session, consumer, log_ref) {
                    return true;
                }
                decrement_count(&mut self.deferred_counts, session);
                false
            });
        }
        self.deferred_effects
            .retain(|_, waiting| !waiting.is_empty());
    }

    /// Must be called when this replica stops leading. The new leader sends everything that is
    /// still missing.
    pub(super) fn stop_leading(&mut self) {
        self.deferred_effects.clear();
        self.deferred_counts.clear();
        self.leader_epoch = None;
        self.nodes_awaiting_announcement.clear();
    }

    /// Drops what was collected since the last flush.
    pub(super) fn discard_buffers(&mut self) {
        self.buffers.clear();
    }

    /// The buffer of `session`. If it has none, creates one for events of `term`.
    fn buffer_for(&mut self, session: SessionId, term: u64) -> &mut SessionBuffer {
        self.buffers
            .entry(session)
            .or_insert_with(|| SessionBuffer {
                events: Events {
                    group: self.group,
                    recovery_epoch: self.recovery_epoch,
                    term,
                    ..Events::default()
                },
                ..SessionBuffer::default()
            })
    }

    /// Sends all collected messages. Returns the sessions of this node that no longer exist.
    pub(super) fn flush(&mut self) -> Vec<SessionId> {
        if !self.deferred_effects.contains_key(&self.directory.node()) {
            self.resume_local_deliveries();
        }
        let mut ended_sessions = Vec::new();
        for (session, buffer) in std::mem::take(&mut self.buffers) {
            if buffer.is_empty {
                continue;
            }
            let may_exist = self.send_events(session, buffer.events);
            if !may_exist {
                ended_sessions.push(session);
            }
        }
        ended_sessions
    }

    /// Sends events to a session, or keeps them in `stalled` if its node's peer link is full.
    /// Returns false if the session was on this node and no longer exists.
    fn send_events(&mut self, session: SessionId, mut events: Events) -> bool {
        if session == SessionId::SYSTEM {
            return true;
        }
        events.credit_bytes = self.session_credit_bytes;
        if session.node == self.directory.node() {
            if session.incarnation != self.directory.incarnation() {
                return false;
            }
            return self.directory.deliver_queue_events(session.id, events);
        }

        let envelope = Directory::session_envelope(session, &events);
        if let Some(stalled) = self.refused_envelopes.get_mut(&session.node) {
            // Messages to the same node stay in order.
            stalled.push(envelope);
        } else if let Err(envelope) = self.directory.send_envelope(session.node, envelope) {
            self.refused_envelopes
                .entry(session.node)
                .or_default()
                .push(envelope);
        }
        true
    }

    /// Whether the queue has ended, and everything was sent. Sessions learn from the metadata
    /// that the queue is gone, and that must not overtake the reply to the session that deleted it.
    pub(super) fn has_ended_and_flushed(&self) -> bool {
        self.has_queue_ended
            && self.buffers.is_empty()
            && self.refused_envelopes.is_empty()
            && self.deferred_effects.is_empty()
    }

    /// The nodes for which refused messages or deferred effects are waiting. A node can occur
    /// twice.
    pub(super) fn stalled_nodes(&self) -> Vec<NodeId> {
        let nodes = self
            .refused_envelopes
            .keys()
            .chain(self.deferred_effects.keys());
        nodes.copied().collect()
    }

    /// Must be called when a peer link has room again. Sends the messages that it had refused.
    pub(super) fn on_peer_link_writable(&mut self, node: NodeId) {
        if self.nodes_awaiting_announcement.contains(&node) {
            self.announce_leadership_to(node);
        }
        let Some(stalled) = self.refused_envelopes.remove(&node) else {
            return;
        };

        let mut remaining = stalled.into_iter();
        while let Some(envelope) = remaining.next() {
            if let Err(refused) = self.directory.send_envelope(node, envelope) {
                let mut still_stalled = vec![refused];
                still_stalled.extend(remaining);
                self.refused_envelopes.insert(node, still_stalled);
                return;
            }
        }
    }

    /// Must be called when a peer link was reset. Discards what was waiting for it, since the
    /// sessions of that node will ask for a resync.
    pub(super) fn on_peer_link_reset(&mut self, node: NodeId) {
        self.refused_envelopes.remove(&node);
        self.deferred_effects.remove(&node);
        self.deferred_counts
            .retain(|session, _| session.node != node);
    }
}

/// Subtracts one from a session's count, and removes a count that reaches zero.
fn decrement_count(counts: &mut FxHashMap<SessionId, usize>, session: SessionId) {
    if let Some(count) = counts.get_mut(&session)
        && *count > 1
    {
        *count -= 1;
    } else {
        counts.remove(&session);
    }
}

#[cfg(test)]
mod tests;
