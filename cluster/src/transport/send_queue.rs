//! The send queue of one peer link: a bounded queue between all senders and one stream.
//!
//! One stream at a time drains the queue, using a [`StreamToken`]. A reset invalidates the token
//! and drops all queued envelopes.
//!
//! The queue consists of two FIFO queues, called *lanes*, so that a group with little traffic does
//! not wait behind the megabytes of a busy one. A short envelope takes the *express lane* if its
//! [`OrderedFlow`] may overtake everything in the *bulk lane*. A *batch* is the content of one gRPC
//! message. Each batch has all of the express lane and then some of the bulk lane, so every flow
//! stays in order and neither lane starves.
//!
//! Envelopes in the bulk lane are sent in *fragments*. The [`FindSharedParts`] of a payload, which
//! probably recur in other envelopes, become fragments of their own, so that the [dictionary] can
//! replace repeated ones with references.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::future::poll_fn;
use std::ops::Range;
use std::sync::Arc;
use std::task::{Poll, Waker};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::Notify;
use warren_proto::transport as wire;

use super::dictionary::{self, SHARED_FRAGMENT_BYTES_MIN};
use super::sightings::Sightings;
use super::{Envelope, FindSharedParts, MailboxKind, PAYLOAD_LEN_MAX, SendError};
use crate::metrics::METRICS;
use crate::{GroupId, inline};

/// The most payload bytes that one gRPC message takes from the queue of ordinary (bulk) envelopes.
/// Longer payloads are fragmented. So this also bounds the bytes that a short, urgent (express)
/// envelope waits behind.
pub(super) const BULK_BATCH_BYTES_MAX: usize = 256 << 10;
/// Up to this many queued bytes, the thread that sends an envelope writes them to the socket
/// itself. Copying more takes longer than waking the stream's own thread.
const INLINE_SEND_BYTES_MAX: usize = 32 << 10;
/// The shortest message that is deduplicated when it is delivered repeatedly. Its reference and the
/// fragment after it take about 50 bytes.
const REPEATED_DELIVERY_BYTES_MIN: usize = 256;
/// The maximum number of envelopes in one batch.
const BATCH_ENVELOPES_MAX: usize = 4_096;
/// The queue's size limit while the peer link is down: enough for the one-off messages at startup.
const LINK_DOWN_QUEUE_BYTES_MAX: usize = 1 << 20;
/// The maximum number of queued envelopes while the peer link is down.
const LINK_DOWN_QUEUE_LEN_MAX: usize = 1_024;
/// The bytes charged for each envelope in addition to its payload.
const ENVELOPE_OVERHEAD_BYTES: usize = 64;
/// The longest payload that may take the express lane, in which short envelopes overtake the other
/// queued ones.
const EXPRESS_PAYLOAD_BYTES_MAX: usize = 16 << 10;
/// The most bytes, with each envelope's overhead, that wait in the express lane. In that lane,
/// short envelopes overtake the others. Further envelopes take the ordinary (bulk) lane. The limit
/// applies to Raft messages and to other envelopes separately, so that clients cannot push votes
/// and heartbeats out of the express lane.
const EXPRESS_LANE_BYTES_MAX: usize = 128 << 10;
/// Limits the share of the send queue that long deliveries to client sessions may fill: the queue's
/// size limit divided by this number. Further deliveries are refused, so that room is left for
/// replication. Their messages wait in the log, where they take no memory.
const DELIVERY_SHARE_DIVISOR: usize = 4;

/// A sequence of envelopes on a peer link that must arrive in the order in which they were sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum OrderedFlow {
    /// The Raft messages of one group, other than the metadata group.
    Raft(GroupId),
    /// The batches and resync requests for one queue.
    Queue(GroupId),
    /// The events for one session.
    Session(u64),
    /// Messages of the metadata group, and those for the node as a whole.
    Control,
}

impl OrderedFlow {
    /// Returns the flow of an envelope for the mailbox `to` of `port`.
    pub fn of(port: MailboxKind, to: u64) -> Self {
        match port {
            MailboxKind::RAFT if to != warren_proto::METADATA_GROUP.get() => {
                Self::Raft(GroupId(to))
            }
            MailboxKind::QUEUE | MailboxKind::RESYNC => Self::Queue(GroupId(to)),
            MailboxKind::SESSION => Self::Session(to),
            _ => Self::Control,
        }
    }

    /// Whether an envelope of this flow may arrive before one of the flow `earlier` that was sent
    /// before it.
    ///
    /// Control messages only overtake Raft messages: a metadata entry that deletes a queue must not
    /// arrive before that queue's last replies, nor a session's end before its last batches.
    pub fn may_overtake(self, earlier: Self) -> bool {
        if self == earlier {
            return false;
        }
        self != Self::Control || earlier.is_raft()
    }

    fn is_raft(self) -> bool {
        matches!(self, Self::Raft(_))
    }
}

/// The envelopes that wait for one peer link's outgoing stream.
pub(super) struct SendQueue {
    /// The limits while the peer link is open.
    limits: Limits,
    shared_parts_finder: FindSharedParts,
    sightings: Sightings,
    state: Mutex<State>,
}

/// How much a send queue may hold.
#[derive(Clone, Copy)]
struct Limits {
    /// The size limit in bytes, including each envelope's [`ENVELOPE_OVERHEAD_BYTES`].
    bytes_max: usize,
    /// The maximum number of envelopes.
    len_max: usize,
}

/// Lets a stream drain the queue until the next reset.
#[derive(Clone, Debug, Default)]
pub(super) struct StreamToken {
    /// The number of resets before this token. The token is stale after a further one.
    reset_count: u64,
    reset_signal: Arc<Notify>,
}

impl StreamToken {
    /// Waits until the queue is reset. Only one task may wait at a time.
    pub(super) async fn wait_for_reset(&self) {
        self.reset_signal.notified().await;
    }
}

/// The part of a send queue that its mutex guards.
#[derive(Default)]
struct State {
    /// The express lane: short envelopes that are sent ahead of those in `bulk_lane`.
    express_lane: Vec<Envelope>,
    /// The size of the express lane's Raft messages in bytes, including the overhead.
    express_raft_bytes: usize,
    /// The size of the express lane's other envelopes in bytes, including the overhead.
    express_other_bytes: usize,
    /// The bulk lane: all envelopes that are too long, or not allowed, to overtake others.
    bulk_lane: VecDeque<BulkEnvelope>,
    /// The number of envelopes in the bulk lane, for each flow that has any.
    bulk_count_by_flow: FxHashMap<OrderedFlow, usize>,
    /// The number of envelopes in the bulk lane that belong to a [`OrderedFlow::Raft`].
    bulk_raft_count: usize,
    /// The payload bytes of the queued envelopes that are for client sessions and too long for the
    /// express lane.
    long_delivery_bytes: usize,
    /// The payload bytes of the bulk lane's first envelope that were sent already.
    first_bulk_sent_bytes: usize,
    /// The size of the queued envelopes in bytes, including their overhead.
    total_bytes: usize,
    /// The token of the stream that may drain the queue.
    token: StreamToken,
    /// Wakes the stream while it waits for a batch. Every sender wakes the stream, not only the
    /// first, because the first sender's thread may be delayed before it runs the stream's task
    /// itself.
    stream_waker: Option<Waker>,
    /// The calls of [`SendQueue::tick`] since the last batch.
    idle_ticks: u64,
    /// Whether the stream gets a batch even if that is empty.
    is_heartbeat_due: bool,
    /// Whether an outgoing stream is open.
    is_open: bool,
    /// A send was refused as full, and no batch has reported since then that the queue is writable
    /// again.
    has_refused_send: bool,
    counters: Counters,
}

/// An envelope in the ordinary (bulk) lane of the send queue, from which it is sent in fragments.
struct BulkEnvelope {
    envelope: Envelope,
    /// The ranges of the payload that probably recur in other envelopes, in ascending order. They
    /// are deduplicated through the stream's dictionary.
    shared_parts: Vec<Range<usize>>,
}

/// The traffic counters of a send queue. [`PeerLinkStats`](super::PeerLinkStats) explains the
/// fields.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counters {
    pub(super) is_open: bool,
    pub(super) queued_envelopes: u64,
    pub(super) queued_bytes: u64,
    pub(super) sent_envelopes: u64,
    pub(super) sent_bytes: u64,
    pub(super) refused_envelopes: u64,
    pub(super) reset_count: u64,
}

/// The envelopes for one gRPC message. An empty batch is a heartbeat.
pub(super) struct Batch {
    pub(super) envelopes: Vec<wire::Envelope>,
    /// The queue has room again after it refused a send.
    pub(super) is_writable_again: bool,
}

impl SendQueue {
    /// Creates an empty queue for a peer link that is down.
    pub(super) fn new(
        bytes_max: usize,
        len_max: usize,
        shared_parts_finder: FindSharedParts,
    ) -> Self {
        Self {
            limits: Limits { bytes_max, len_max },
            shared_parts_finder,
            sightings: Sightings::default(),
            state: Mutex::default(),
        }
    }

    /// Queues the envelope, or returns it in the error. An empty queue also accepts one that
    /// exceeds its size limit.
    pub(super) fn push(&self, envelope: Envelope) -> Result<(), SendError> {
        if envelope.payload.len() > PAYLOAD_LEN_MAX {
            return Err(SendError::TooLong(envelope));
        }
        let shared_parts = self.find_shared_parts(&envelope);

        let mut state = self.state.lock();
        let limits = if state.is_open {
            self.limits
        } else {
            self.limits.while_link_is_down()
        };
        if !state.has_room_for(&envelope, limits) {
            state.has_refused_send = true;
            state.counters.refused_envelopes += 1;
            if state.is_open {
                METRICS.send_queue_full_refusals.inc();
            }
            return Err(SendError::Full(envelope));
        }
        state.push(envelope, shared_parts);

        if state.total_bytes <= INLINE_SEND_BYTES_MAX {
            state.wake_stream();
        } else if let Some(waker) = state.stream_waker.take() {
            // This thread should not copy that much, so leave the stream to its own thread.
            inline::run_without_inline_jobs(|| waker.wake());
        }
        Ok(())
    }

    /// Returns the ranges of the envelope's payload that probably recur in other envelopes, and
    /// have a size that is worth deduplicating.
    fn find_shared_parts(&self, envelope: &Envelope) -> Vec<Range<usize>> {
        let is_delivery = envelope.port == MailboxKind::SESSION;
        let len_min = if is_delivery {
            REPEATED_DELIVERY_BYTES_MIN
        } else {
            SHARED_FRAGMENT_BYTES_MIN
        };
        if envelope.payload.len() < len_min {
            return Vec::new();
        }

        let mut parts = (self.shared_parts_finder)(envelope);
        // A part that is longer than the dictionary would evict its own beginning.
        parts.retain(|part| (len_min..=dictionary::DICTIONARY_BYTES_MAX).contains(&part.len()));
        parts.retain(|part| {
            // A broadcast is recorded too, so that its first delivery already finds it.
            let was_seen = self.sightings.record(&envelope.payload[part.clone()]);
            was_seen || !is_delivery
        });
        parts
    }

    /// Counts a tick of the failure detector. After `ticks_per_heartbeat` ticks without a batch,
    /// the stream gets an empty one as a heartbeat.
    pub(super) fn tick(&self, ticks_per_heartbeat: u64) {
        let mut state = self.state.lock();
        state.idle_ticks += 1;
        if state.idle_ticks >= ticks_per_heartbeat {
            state.is_heartbeat_due = true;
            state.wake_stream();
        }
    }

    /// Marks the peer link as open, and returns the token for draining the queue.
    pub(super) fn open(&self) -> StreamToken {
        let mut state = self.state.lock();
        state.is_open = true;
        state.has_refused_send = false;
        state.token.clone()
    }

    /// Whether the token is still valid, because the queue was not reset since it was issued.
    pub(super) fn is_token_valid(&self, token: &StreamToken) -> bool {
        self.state.lock().token.reset_count == token.reset_count
    }

    /// Marks the peer link as down and invalidates the current [`StreamToken`], so that its stream
    /// stops draining the queue. Drops all queued envelopes, because they must not be sent after
    /// earlier ones were lost.
    pub(super) fn reset(&self) {
        let mut state = self.state.lock();
        let new_token = StreamToken {
            reset_count: state.token.reset_count + 1,
            reset_signal: Arc::default(),
        };
        let old_token = std::mem::replace(&mut state.token, new_token);
        state.is_open = false;
        state.clear_lanes();
        state.counters.reset_count += 1;

        if let Some(waker) = state.stream_waker.take() {
            waker.wake();
        }
        old_token.reset_signal.notify_one();
    }

    /// Takes up to about [`BULK_BATCH_BYTES_MAX`] bytes of envelopes. Waits while the queue is
    /// empty and no heartbeat is due. Returns `None` if the token is stale.
    pub(super) async fn next_batch(&self, token: &StreamToken) -> Option<Batch> {
        poll_fn(|context| self.poll_batch(token, context.waker())).await
    }

    /// Takes the next batch if there is one, and otherwise registers `waker` to wait for it.
    fn poll_batch(&self, token: &StreamToken, waker: &Waker) -> Poll<Option<Batch>> {
        let mut state = self.state.lock();
        if state.token.reset_count != token.reset_count {
            return Poll::Ready(None);
        }
        if state.is_empty() && !state.is_heartbeat_due {
            state.stream_waker = Some(waker.clone());
            return Poll::Pending;
        }

        state.stream_waker = None;
        state.idle_ticks = 0;
        state.is_heartbeat_due = false;
        let envelopes = state.take_batch();

        let is_writable_again = state.has_refused_send && state.is_below_half_of(self.limits);
        if is_writable_again {
            state.has_refused_send = false;
        }
        Poll::Ready(Some(Batch {
            envelopes,
            is_writable_again,
        }))
    }

    /// Returns what the queue holds now, and what it has sent and refused so far.
    pub(super) fn counters(&self) -> Counters {
        let state = self.state.lock();
        Counters {
            is_open: state.is_open,
            queued_envelopes: state.len() as u64,
            queued_bytes: (state.total_bytes - state.len() * ENVELOPE_OVERHEAD_BYTES) as u64,
            ..state.counters
        }
    }
}

impl Limits {
    /// Returns the lower limits that apply while no outgoing stream is open.
    fn while_link_is_down(self) -> Self {
        Self {
            bytes_max: self.bytes_max.min(LINK_DOWN_QUEUE_BYTES_MAX),
            len_max: self.len_max.min(LINK_DOWN_QUEUE_LEN_MAX),
        }
    }

    /// The limit for the payload bytes of queued long envelopes for client sessions. Once it is
    /// reached, further such envelopes are refused.
    fn long_delivery_bytes_max(self) -> usize {
        self.bytes_max / DELIVERY_SHARE_DIVISOR
    }
}

impl State {
    /// The number of queued envelopes.
    fn len(&self) -> usize {
        self.express_lane.len() + self.bulk_lane.len()
    }

    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether the envelope fits within the limits. An empty queue has room for any envelope.
    fn has_room_for(&self, envelope: &Envelope, limits: Limits) -> bool {
        if self.is_empty() {
            return true;
        }
        if is_long_delivery(envelope)
            && self.long_delivery_bytes >= limits.long_delivery_bytes_max()
        {
            return false;
        }
        self.total_bytes + charged_bytes(envelope) <= limits.bytes_max
            && self.len() < limits.len_max
    }

    /// Whether the queue has drained to half of each limit, so that refused senders should retry.
    fn is_below_half_of(&self, limits: Limits) -> bool {
        self.total_bytes < limits.bytes_max / 2
            && self.len() <= limits.len_max / 2
            && self.long_delivery_bytes < limits.long_delivery_bytes_max() / 2
    }

    /// Wakes the stream if it waits for a batch, and keeps its waker for the next sender.
    fn wake_stream(&self) {
        if let Some(waker) = &self.stream_waker {
            waker.wake_by_ref();
        }
    }

    /// Drops all queued envelopes.
    fn clear_lanes(&mut self) {
        self.express_lane.clear();
        self.express_raft_bytes = 0;
        self.express_other_bytes = 0;
        self.bulk_lane.clear();
        self.bulk_count_by_flow.clear();
        self.bulk_raft_count = 0;
        self.long_delivery_bytes = 0;
        self.first_bulk_sent_bytes = 0;
        self.total_bytes = 0;
    }

    /// Queues the envelope. It takes the express lane, which is sent first, if it is short, has no
    /// shared parts, may overtake everything in the bulk lane, and finds room there. Otherwise it
    /// takes the bulk lane.
    fn push(&mut self, envelope: Envelope, shared_parts: Vec<Range<usize>>) {
        let flow = OrderedFlow::of(envelope.port, envelope.to);
        let bytes = charged_bytes(&envelope);
        self.total_bytes += bytes;

        let is_short = envelope.payload.len() <= EXPRESS_PAYLOAD_BYTES_MAX;
        if is_short && shared_parts.is_empty() && self.may_overtake_bulk(flow) {
            let express_bytes = if envelope.port == MailboxKind::RAFT {
                &mut self.express_raft_bytes
            } else {
                &mut self.express_other_bytes
            };
            if *express_bytes + bytes <= EXPRESS_LANE_BYTES_MAX {
                *express_bytes += bytes;
                self.express_lane.push(envelope);
                return;
            }
        }

        *self.bulk_count_by_flow.entry(flow).or_default() += 1;
        if flow.is_raft() {
            self.bulk_raft_count += 1;
        }
        if is_long_delivery(&envelope) {
            self.long_delivery_bytes += envelope.payload.len();
        }
        self.bulk_lane.push_back(BulkEnvelope {
            envelope,
            shared_parts,
        });
    }

    /// Whether an envelope of `flow` may be sent ahead of all ordinary (bulk) envelopes in the
    /// queue: see [`OrderedFlow::may_overtake`].
    fn may_overtake_bulk(&self, flow: OrderedFlow) -> bool {
        match flow {
            OrderedFlow::Control => self.bulk_raft_count == self.bulk_lane.len(),
            OrderedFlow::Raft(_) | OrderedFlow::Queue(_) | OrderedFlow::Session(_) => {
                !self.bulk_count_by_flow.contains_key(&flow)
            }
        }
    }

    /// Removes and returns the content of the next gRPC message: all short, urgent (express)
    /// envelopes, then up to [`BULK_BATCH_BYTES_MAX`] bytes of the other ones.
    fn take_batch(&mut self) -> Vec<wire::Envelope> {
        let mut batch = Vec::with_capacity(self.len().min(BATCH_ENVELOPES_MAX));
        self.take_express_lane(&mut batch);
        self.take_bulk_fragments(&mut batch);

        if self.is_empty() {
            assert_eq!(self.total_bytes, 0, "an empty send queue counts no bytes");
        }
        batch
    }

    /// Moves all envelopes of the express lane to the batch.
    fn take_express_lane(&mut self, batch: &mut Vec<wire::Envelope>) {
        for Envelope { port, to, payload } in self.express_lane.drain(..) {
            self.counters.count_sent(payload.len());
            batch.push(wire::Envelope {
                port: port.0,
                to,
                payload,
                ..wire::Envelope::default()
            });
        }

        self.total_bytes -= self.express_raft_bytes + self.express_other_bytes;
        self.express_raft_bytes = 0;
        self.express_other_bytes = 0;
    }

    /// Moves fragments from the front of the bulk lane to the batch, up to [`BULK_BATCH_BYTES_MAX`]
    /// bytes.
    fn take_bulk_fragments(&mut self, batch: &mut Vec<wire::Envelope>) {
        let mut room = BULK_BATCH_BYTES_MAX;
        while room > 0 && batch.len() < BATCH_ENVELOPES_MAX {
            let Some(front) = self.bulk_lane.front() else {
                break;
            };
            let fragment = front.fragment_at(self.first_bulk_sent_bytes);
            let fragment_len = fragment.payload.len();
            // A fragment is never cut to fit, so that equal shared parts give equal fragments.
            if fragment_len > room {
                break;
            }

            room = room.saturating_sub(fragment_len + ENVELOPE_OVERHEAD_BYTES);
            self.first_bulk_sent_bytes += fragment_len;
            if fragment.rest == 0 {
                self.remove_first_bulk_envelope();
            }
            batch.push(fragment);
        }
    }

    /// Removes the bulk lane's first envelope, after its last fragment was taken.
    fn remove_first_bulk_envelope(&mut self) {
        let Some(BulkEnvelope { envelope, .. }) = self.bulk_lane.pop_front() else {
            return;
        };
        self.first_bulk_sent_bytes = 0;
        self.total_bytes -= charged_bytes(&envelope);
        self.counters.count_sent(envelope.payload.len());
        if is_long_delivery(&envelope) {
            self.long_delivery_bytes -= envelope.payload.len();
        }

        let flow = OrderedFlow::of(envelope.port, envelope.to);
        if flow.is_raft() {
            self.bulk_raft_count -= 1;
        }
        if let Entry::Occupied(mut count) = self.bulk_count_by_flow.entry(flow) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

impl BulkEnvelope {
    /// Returns the fragment that begins at byte `start` of the payload. A fragment has at most
    /// [`BULK_BATCH_BYTES_MAX`] bytes, and ends where one of the deduplicated ranges in
    /// `shared_parts` begins or ends.
    fn fragment_at(&self, start: usize) -> wire::Envelope {
        let payload = &self.envelope.payload;
        let next_part_index = self.shared_parts.partition_point(|part| part.end <= start);
        let (boundary, is_shared) = match self.shared_parts.get(next_part_index) {
            Some(part) if part.contains(&start) => (part.end, true),
            Some(part) if part.start > start => (part.start, false),
            Some(_) | None => (payload.len(), false),
        };
        let end = boundary
            .min(payload.len())
            .min(start + BULK_BATCH_BYTES_MAX);

        wire::Envelope {
            port: self.envelope.port.0,
            to: self.envelope.to,
            payload: payload.slice(start..end),
            rest: (payload.len() - end) as u64,
            is_shared,
            // The dictionary sets the key.
            key: 0,
        }
    }
}

impl Counters {
    fn count_sent(&mut self, payload_len: usize) {
        self.sent_envelopes += 1;
        self.sent_bytes += payload_len as u64;
    }
}

/// The bytes that the envelope counts towards the queue's size limit.
fn charged_bytes(envelope: &Envelope) -> usize {
    envelope.payload.len() + ENVELOPE_OVERHEAD_BYTES
}

/// Whether the envelope is for a client's session, and longer than `EXPRESS_PAYLOAD_BYTES_MAX`.
/// Such envelopes have a size limit of their own in the queue, given by [`DELIVERY_SHARE_DIVISOR`].
fn is_long_delivery(envelope: &Envelope) -> bool {
    envelope.port == MailboxKind::SESSION && envelope.payload.len() > EXPRESS_PAYLOAD_BYTES_MAX
}

#[cfg(test)]
mod tests;
