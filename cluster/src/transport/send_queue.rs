//! The send queue of one peer link: a bounded queue between all senders and one stream.
//!
//! One stream at a time drains the queue, using a [`StreamToken`]. A reset invalidates the token
//! and drops all queued envelopes.
//!
//! The queue has two lanes, so that a quiet group does not wait behind the megabytes of a busy one.
//! A short envelope takes the express lane if its [`Flow`] may overtake everything in the bulk
//! lane. Each batch has all of the express lane and then some of the bulk lane, so every flow stays
//! in order and neither lane starves.
//!
//! In the bulk lane, the [`SharedParts`] of a payload are fragments of their own, for the
//! [dictionary](super::dictionary).

use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::future::poll_fn;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

use bytes::Bytes;
use rustc_hash::FxHashMap;
use tokio::sync::Notify;
use warren_proto::transport as wire;

use super::dictionary::{self, SHARED_LEN_MIN};
use super::{Envelope, PAYLOAD_LEN_MAX, Port, SendError, SharedParts};
use crate::metrics::METRICS;
use crate::{GroupId, inline};

/// The payload bytes that one batch takes from the bulk lane. Longer payloads are fragmented. An
/// express envelope may have to wait for a whole batch.
pub(super) const BATCH_LEN: usize = 256 << 10;
/// Up to this many queued bytes, a sender writes them to the socket itself. Copying more takes
/// longer than a wake-up.
const INLINE_BYTES_MAX: usize = 32 << 10;
/// The maximum number of envelopes in one batch.
const BATCH_COUNT_MAX: usize = 4_096;
/// The queue's limits while the peer link is down: enough for the one-off messages at startup.
const CLOSED_BYTES_MAX: usize = 1 << 20;
const CLOSED_LEN_MAX: usize = 1_024;
/// The bytes charged for each envelope in addition to its payload.
const OVERHEAD: usize = 64;
/// The longest payload that can take the express lane.
const EXPRESS_LEN_MAX: usize = 16 << 10;
/// The size limit for the express lane, including the overhead. Further envelopes take the bulk
/// lane. It applies to Raft messages and to the others separately, so that clients cannot push
/// votes and heartbeats out of the lane.
const EXPRESS_BYTES_MAX: usize = 128 << 10;
/// Long envelopes for sessions are refused while such envelopes take one part in this many of the
/// queue's size limit. Their deliveries can wait in the log, where they take no memory and leave
/// room for replication.
const DELIVERIES_DIVISOR: usize = 4;

/// Envelopes that must arrive in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Flow {
    /// The Raft messages of one group, other than the metadata group.
    Raft(GroupId),
    /// The batches and resync requests for one queue.
    Queue(GroupId),
    /// The events for one session.
    Session(u64),
    /// Messages of the metadata group, and those for the node as a whole.
    Control,
}

impl Flow {
    /// The flow of an envelope for mailbox `to` of `port`.
    pub fn of(port: Port, to: u64) -> Self {
        match port {
            Port::RAFT if to != warren_proto::METADATA_GROUP => Self::Raft(to),
            Port::QUEUE | Port::RESYNC => Self::Queue(to),
            Port::SESSION => Self::Session(to),
            _ => Self::Control,
        }
    }

    /// Whether an envelope of this flow may arrive before one of the flow `earlier` that was sent
    /// before it.
    ///
    /// Control messages only overtake Raft messages: a metadata entry that deletes a queue must not
    /// arrive before that queue's last replies, nor a session's end before its last batches.
    pub fn may_overtake(self, earlier: Self) -> bool {
        self != earlier && (self != Self::Control || earlier.is_raft())
    }

    fn is_raft(self) -> bool {
        matches!(self, Self::Raft(_))
    }
}

pub(super) struct Queue {
    bytes_max: usize,
    len_max: usize,
    shared_parts: SharedParts,
    state: Mutex<State>,
}

/// Lets a stream drain the queue until the next reset.
#[derive(Clone, Debug, Default)]
pub(super) struct StreamToken {
    number: u64,
    ended: Arc<Notify>,
}

impl StreamToken {
    /// Waits until the queue is reset. Only one task may wait at a time.
    pub(super) async fn ended(&self) {
        self.ended.notified().await;
    }
}

#[derive(Default)]
struct State {
    express: Vec<Envelope>,
    /// The size of the express lane in bytes, including the overhead: of its Raft messages, and of
    /// the others.
    express_bytes: (usize, usize),
    /// The envelopes of the bulk lane, each with its shared parts.
    bulk: VecDeque<(Envelope, Vec<Range<usize>>)>,
    /// The number of envelopes in the bulk lane, for each flow that has any.
    bulk_flows: FxHashMap<Flow, usize>,
    /// How many of them are Raft messages.
    bulk_raft_len: usize,
    /// The payload bytes of the long envelopes for sessions.
    delivery_bytes: usize,
    /// Bytes of the bulk lane's first envelope that were sent already.
    front_sent: usize,
    /// The size of the queued envelopes in bytes, including their overhead.
    bytes: usize,
    token: StreamToken,
    /// Wakes the stream while it waits for a batch. Every sender does, since the thread of the
    /// first may be held up.
    stream: Option<Waker>,
    /// The calls of [`Queue::ping_after`] since the last batch.
    idle_ticks: u64,
    /// Whether the stream gets a batch even if that is empty.
    must_ping: bool,
    open: bool,
    /// A send was refused as full, and no batch has reported since then that the queue is writable
    /// again.
    refusing: bool,
    counters: Counters,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counters {
    pub(super) open: bool,
    pub(super) queued: u64,
    pub(super) queued_bytes: u64,
    pub(super) sent: u64,
    pub(super) sent_bytes: u64,
    pub(super) refused: u64,
    pub(super) resets: u64,
}

/// The envelopes for one gRPC message.
pub(super) struct Batch {
    pub(super) envelopes: Vec<wire::Envelope>,
    /// The queue has room again after it refused a send.
    pub(super) writable: bool,
}

impl Queue {
    pub(super) fn new(bytes_max: usize, len_max: usize, shared_parts: SharedParts) -> Self {
        Self {
            bytes_max,
            len_max,
            shared_parts,
            state: Mutex::default(),
        }
    }

    /// Queues the envelope, or returns it in the error. An empty queue also accepts one that
    /// exceeds its size limit.
    pub(super) fn push(&self, envelope: Envelope) -> Result<(), SendError> {
        if envelope.payload.len() > PAYLOAD_LEN_MAX {
            return Err(SendError::TooLong(envelope));
        }
        let len = envelope.payload.len() + OVERHEAD;
        let mut shared = if len > SHARED_LEN_MIN {
            (self.shared_parts)(&envelope)
        } else {
            Vec::new()
        };
        // A longer part would evict its own beginning.
        shared.retain(|part| (SHARED_LEN_MIN..=dictionary::BYTES_MAX).contains(&part.len()));
        let mut state = self.lock();
        let (bytes_max, len_max) = if state.open {
            (self.bytes_max, self.len_max)
        } else {
            (
                CLOSED_BYTES_MAX.min(self.bytes_max),
                CLOSED_LEN_MAX.min(self.len_max),
            )
        };
        let empty = state.len() == 0;
        let deliveries_are_full =
            delivery_bytes(&envelope) > 0 && state.delivery_bytes >= bytes_max / DELIVERIES_DIVISOR;
        if !empty
            && (state.bytes + len > bytes_max || state.len() >= len_max || deliveries_are_full)
        {
            state.refusing = true;
            state.counters.refused += 1;
            METRICS.peer_link_full.inc_by(state.open.into());
            return Err(SendError::Full(envelope));
        }
        state.push(envelope, shared);
        match state.bytes <= INLINE_BYTES_MAX {
            true => state.stream.iter().for_each(Waker::wake_by_ref),
            false => inline::refusing(|| state.stream.take().into_iter().for_each(Waker::wake)),
        }
        Ok(())
    }

    /// Must be called at regular ticks. After `ticks` of them without a batch, the stream gets one
    /// as a heartbeat.
    pub(super) fn ping_after(&self, ticks: u64) {
        let mut state = self.lock();
        state.idle_ticks += 1;
        if state.idle_ticks >= ticks {
            state.must_ping = true;
            state.stream.iter().for_each(Waker::wake_by_ref);
        }
    }

    /// Marks the peer link as open, and returns the token for draining the queue.
    pub(super) fn open(&self) -> StreamToken {
        let mut state = self.lock();
        state.open = true;
        state.refusing = false;
        state.token.clone()
    }

    /// Resets the queue, unless the token is already stale. Returns whether it did.
    pub(super) fn end(&self, token: &StreamToken) -> bool {
        let current = self.lock().token.number == token.number;
        if current {
            self.reset();
        }
        current
    }

    /// Marks the peer link as down and invalidates the current [`StreamToken`], so that its stream
    /// stops draining the queue. Drops all queued envelopes, because they must not be sent after
    /// earlier ones were lost.
    pub(super) fn reset(&self) {
        let mut state = self.lock();
        let next = StreamToken {
            number: state.token.number + 1,
            ..StreamToken::default()
        };
        let token = std::mem::replace(&mut state.token, next);
        state.open = false;
        state.express.clear();
        state.express_bytes = (0, 0);
        state.bulk.clear();
        state.bulk_flows.clear();
        state.bulk_raft_len = 0;
        state.delivery_bytes = 0;
        state.front_sent = 0;
        state.bytes = 0;
        state.counters.resets += 1;
        state.stream.take().into_iter().for_each(Waker::wake);
        token.ended.notify_one();
    }

    /// Takes up to about [`BATCH_LEN`] bytes of envelopes. Waits while the queue is empty. Returns
    /// `None` if the token is stale.
    pub(super) async fn take(&self, token: &StreamToken) -> Option<Batch> {
        poll_fn(|context| self.poll_take(token, context.waker())).await
    }

    fn poll_take(&self, token: &StreamToken, stream: &Waker) -> Poll<Option<Batch>> {
        let mut state = self.lock();
        if state.token.number != token.number {
            return Poll::Ready(None);
        }
        if state.len() == 0 && !state.must_ping {
            state.stream = Some(stream.clone());
            return Poll::Pending;
        }
        state.stream = None;
        state.idle_ticks = 0;
        state.must_ping = false;
        let envelopes = state.take_batch();
        let writable = state.refusing
            && state.bytes < self.bytes_max / 2
            && state.len() < self.len_max / 2 + 1
            && state.delivery_bytes < self.bytes_max / DELIVERIES_DIVISOR / 2;
        if writable {
            state.refusing = false;
        }
        Poll::Ready(Some(Batch {
            envelopes,
            writable,
        }))
    }

    pub(super) fn counters(&self) -> Counters {
        let state = self.lock();
        Counters {
            open: state.open,
            queued: state.len() as u64,
            queued_bytes: (state.bytes - state.len() * OVERHEAD) as u64,
            ..state.counters
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Poisoning can be ignored: no code panics while it holds the lock and the state is
        // inconsistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn len(&self) -> usize {
        self.express.len() + self.bulk.len()
    }

    fn push(&mut self, envelope: Envelope, shared: Vec<Range<usize>>) {
        let flow = Flow::of(envelope.port, envelope.to);
        let len = envelope.payload.len();
        self.bytes += len + OVERHEAD;
        let may_overtake = len <= EXPRESS_LEN_MAX && self.may_overtake_bulk(flow);
        let express_bytes = match envelope.port {
            Port::RAFT => &mut self.express_bytes.0,
            _ => &mut self.express_bytes.1,
        };
        if may_overtake && *express_bytes + len + OVERHEAD <= EXPRESS_BYTES_MAX {
            *express_bytes += len + OVERHEAD;
            self.express.push(envelope);
        } else {
            *self.bulk_flows.entry(flow).or_default() += 1;
            self.bulk_raft_len += usize::from(flow.is_raft());
            self.delivery_bytes += delivery_bytes(&envelope);
            self.bulk.push_back((envelope, shared));
        }
    }

    /// Whether [`Flow::may_overtake`] holds for every envelope in the bulk lane.
    fn may_overtake_bulk(&self, flow: Flow) -> bool {
        match flow {
            Flow::Control => self.bulk_raft_len == self.bulk.len(),
            Flow::Raft(_) | Flow::Queue(_) | Flow::Session(_) => {
                !self.bulk_flows.contains_key(&flow)
            }
        }
    }

    /// Removes the express lane, and up to [`BATCH_LEN`] bytes of the bulk lane.
    fn take_batch(&mut self) -> Vec<wire::Envelope> {
        let mut envelopes = Vec::with_capacity(self.len().min(BATCH_COUNT_MAX));
        for Envelope { port, to, payload } in self.express.drain(..) {
            self.counters.count_sent(payload.len());
            envelopes.push(wire::Envelope {
                port: port.0,
                to,
                payload,
                ..wire::Envelope::default()
            });
        }
        let (raft_bytes, other_bytes) = std::mem::take(&mut self.express_bytes);
        self.bytes -= raft_bytes + other_bytes;
        let mut room = BATCH_LEN;
        while room > 0 && envelopes.len() < BATCH_COUNT_MAX {
            let from = self.front_sent;
            let Some((front, shared)) = self.bulk.front() else {
                break;
            };
            let port = front.port;
            let to = front.to;
            let len = front.payload.len();
            let (end, is_shared) = match shared.get(shared.partition_point(|part| part.end <= from))
            {
                Some(part) if part.contains(&from) => (part.end, true),
                Some(part) if part.start > from => (part.start, false),
                Some(_) | None => (len, false),
            };
            let piece = front
                .payload
                .slice(from..end.min(len).min(from + BATCH_LEN));
            if piece.len() > room {
                break;
            }
            room = room.saturating_sub(piece.len() + OVERHEAD);
            let rest = len - from - piece.len();
            self.front_sent += piece.len();
            if rest == 0 {
                self.pop_bulk();
            }
            envelopes.push(wire::Envelope {
                port: port.0,
                to,
                payload: piece,
                rest: rest as u64,
                is_shared,
                key: 0,
            });
        }
        envelopes
    }

    /// Removes the bulk lane's first envelope, after its last fragment was taken.
    fn pop_bulk(&mut self) {
        let Some((sent, _)) = self.bulk.pop_front() else {
            return;
        };
        self.front_sent = 0;
        self.bytes -= sent.payload.len() + OVERHEAD;
        self.counters.count_sent(sent.payload.len());
        let flow = Flow::of(sent.port, sent.to);
        self.bulk_raft_len -= usize::from(flow.is_raft());
        self.delivery_bytes -= delivery_bytes(&sent);
        if let Entry::Occupied(mut count) = self.bulk_flows.entry(flow) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

/// What the envelope counts towards the limit for deliveries: see [`DELIVERIES_DIVISOR`].
fn delivery_bytes(envelope: &Envelope) -> usize {
    match envelope.payload.len() {
        len if envelope.port == Port::SESSION && len > EXPRESS_LEN_MAX => len,
        _ => 0,
    }
}

impl Counters {
    fn count_sent(&mut self, len: usize) {
        self.sent += 1;
        self.sent_bytes += len as u64;
    }
}

/// Reassembles fragmented payloads.
#[derive(Default)]
pub(super) struct Reassembler {
    partial: Option<PartialEnvelope>,
}

struct PartialEnvelope {
    port: u32,
    to: u64,
    payload: Vec<u8>,
    rest: u64,
}

/// A fragment does not continue the previous one, or announces too long a payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a long payload arrived in inconsistent fragments")]
pub(super) struct InvalidFragment;

impl Reassembler {
    /// Adds a fragment. Returns the envelope once it is complete.
    ///
    /// The envelope's payload is always a copy. A slice would keep the whole receive buffer
    /// allocated for as long as a log entry is cached, and the stream would need a new buffer for
    /// the next batch, which costs more than the copy.
    pub(super) fn join(
        &mut self,
        piece: wire::Envelope,
    ) -> Result<Option<Envelope>, InvalidFragment> {
        let wire::Envelope {
            port,
            to,
            payload,
            rest,
            ..
        } = piece;
        // Express envelopes of other flows can arrive between two fragments.
        let flow = Flow::of(Port(port), to);
        let is_other_flow =
            |partial: &PartialEnvelope| Flow::of(Port(partial.port), partial.to) != flow;
        if rest == 0 && self.partial.as_ref().is_none_or(is_other_flow) {
            return Ok(Some(Envelope {
                port: Port(port),
                to,
                payload: Bytes::copy_from_slice(&payload),
            }));
        }
        let Some(partial) = &mut self.partial else {
            let total = total_len(payload.len(), rest).ok_or(InvalidFragment)?;
            let mut partial = PartialEnvelope {
                port,
                to,
                payload: Vec::with_capacity(total),
                rest,
            };
            partial.payload.extend_from_slice(&payload);
            self.partial = Some(partial);
            return Ok(None);
        };
        let fits = partial.port == port
            && partial.to == to
            && partial.rest.checked_sub(payload.len() as u64) == Some(rest);
        if !fits || payload.is_empty() {
            return Err(InvalidFragment);
        }
        partial.payload.extend_from_slice(&payload);
        partial.rest = rest;
        if rest > 0 {
            return Ok(None);
        }
        let payload = self
            .partial
            .take()
            .map_or_else(Bytes::new, |partial| Bytes::from(partial.payload));
        Ok(Some(Envelope {
            port: Port(port),
            to,
            payload,
        }))
    }
}

/// The total length of a payload whose first fragment has `len` bytes. `None` if that fragment is
/// empty or the total exceeds [`PAYLOAD_LEN_MAX`].
pub(super) fn total_len(len: usize, rest: u64) -> Option<usize> {
    usize::try_from(rest)
        .ok()?
        .checked_add(len)
        .filter(|total| *total <= PAYLOAD_LEN_MAX && len > 0)
}

#[cfg(test)]
mod tests;
