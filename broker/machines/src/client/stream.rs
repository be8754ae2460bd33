//! The session's side of a consumer of a stream: its position in the stream, and how much the
//! leader may send.
//!
//! The position advances with every accepted delivery. The credit grows when the client settles a
//! message and when a message is written to the socket. The session sends position and credit to
//! the leader outside its numbered batches, and repeats them until the leader has answered.
//!
//! If the session's node has a follower of the stream, a reader begins there, so that its backlog
//! need not cross the network. It goes to the leader, for good, when that replica says so or is
//! silent. The leader gets and answers all requests anyway.

use std::collections::VecDeque;

use warren_proto::queue;
use warren_proto::record::{ChunkHead, Delivery};

use super::{Consumer, PendingResync, QueueClient, SILENCE_MS};

/// How many bytes leaders may send ahead of what was written to the client's socket, for all
/// readers of a connection. Each reader may exceed its share by one message.
const WINDOW_BYTES: u64 = 8 << 20;
/// The most bytes that a leader may send ahead of the client's socket for a single reader.
const READER_BYTES_MAX: u64 = 2 << 20;
/// Bounds on how many messages a leader may send ahead of the client's socket for a single reader.
const WINDOW_MAX: u64 = 2_000;
const WINDOW_MIN: u64 = 16;

/// One reader's share of what leaders may send ahead of the client's socket.
#[derive(Clone, Copy, Debug)]
pub struct Share {
    bytes: u64,
    messages: u64,
}

impl Share {
    /// The share of each reader, for a connection with this number of readers.
    pub fn of(readers: usize) -> Self {
        let readers = (readers as u64).max(1);
        Self {
            bytes: (WINDOW_BYTES / readers).clamp(1, READER_BYTES_MAX),
            messages: (WINDOW_MAX * 4 / readers).clamp(WINDOW_MIN, WINDOW_MAX),
        }
    }

    /// Whether the connection's output buffer is so full that no reader gets more credit.
    #[inline]
    pub fn is_over(unwritten: usize) -> bool {
        unwritten as u64 >= WINDOW_BYTES
    }
}

/// The replica that reads for a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Undecided,
    /// The one on this node, and since when it has had credit and sent nothing.
    Local {
        silent_since_ms: Option<u64>,
    },
    Leader,
}

/// The position and the credit of one reader.
#[derive(Debug)]
pub(super) struct StreamReader {
    source: Source,
    /// The reader's position: the next message that it accepts has at least this stream offset.
    position: u64,
    prefetch: u64,
    has_chunks: bool,
    /// Link credit, which takes the place of the prefetch limit and the settlements.
    link: Option<queue::Grant>,
    /// Whether the leader was not sent `link` yet, or the reader's position.
    has_news: bool,
    /// The number of accepted deliveries, and their total size in bytes.
    accepted: u64,
    bytes: u64,
    /// The sizes of the accepted deliveries that were not written to the socket yet.
    unwritten: VecDeque<u32>,
    unwritten_bytes: u64,
    /// How many of the accepted deliveries the client has settled.
    settled: u64,
    /// The number of the last delivery that the leader was allowed to send.
    granted: u64,
    /// The total size in bytes that the leader was allowed to send.
    granted_bytes: u64,
    /// Whether the leader has not confirmed the latest credit yet.
    is_unconfirmed: bool,
}

impl StreamReader {
    pub(super) fn new(position: u64, consumer: &Consumer) -> Self {
        let is_link = consumer.credit.is_link;
        Self {
            source: Source::Undecided,
            position,
            prefetch: if is_link {
                WINDOW_MAX
            } else {
                u64::from(consumer.prefetch).max(1)
            },
            has_chunks: consumer.has_chunks,
            link: is_link.then(queue::Grant::default),
            has_news: false,
            accepted: 0,
            bytes: 0,
            unwritten: VecDeque::new(),
            unwritten_bytes: 0,
            settled: 0,
            granted: 0,
            granted_bytes: 0,
            is_unconfirmed: false,
        }
    }

    pub(super) fn set_link_credit(&mut self, grant: queue::Grant) {
        self.link = Some(grant);
        self.has_news = true;
        self.granted = self.granted.min(grant.upto);
        // Only the leader knows whether credit is drained, and how many messages are left.
        if grant.echo > 0 {
            self.source = Source::Leader;
        }
    }

    /// Whether this message was accepted before. The delivery's number cannot tell: if a leader is
    /// asked twice from the same position, and retention has dropped the first message in between,
    /// it sends another message with the same delivery number.
    pub(super) fn has_passed(&self, delivery: &Delivery) -> bool {
        self.end_of(delivery) <= self.position
    }

    /// The offset after a delivery's last message.
    #[inline]
    fn end_of(&self, delivery: &Delivery) -> u64 {
        let head = self
            .has_chunks
            .then(|| ChunkHead::read(&delivery.payload))
            .flatten();
        head.map_or(delivery.seq + 1, |head| head.end())
    }

    /// Accepts a delivery if no message is missing before it, and none of its messages was accepted
    /// before: two leaders may cut their chunks differently. Returns whether it was accepted. The
    /// caller has checked its number. Adds the messages from this node's replica to
    /// `delivered_locally`.
    pub(super) fn accept(&mut self, delivery: &Delivery, delivered_locally: &mut u64) -> bool {
        let follows = (delivery.get_seq..=delivery.seq).contains(&self.position);
        if follows {
            self.passed(self.end_of(delivery));
            if self.is_local() {
                *delivered_locally += self.position.saturating_sub(delivery.seq);
            }
            self.accepted += 1;
            let len = delivery.payload.len();
            self.bytes += len as u64;
            self.unwritten
                .push_back(u32::try_from(len).unwrap_or(u32::MAX));
            self.unwritten_bytes += len as u64;
        }
        follows
    }

    /// Advances the position to `offset`, because no earlier message is left for this reader.
    #[inline]
    fn passed(&mut self, offset: u64) {
        self.position = self.position.max(offset);
        if let Source::Local { silent_since_ms } = &mut self.source {
            *silent_since_ms = None;
        }
    }

    #[inline]
    fn is_local(&self) -> bool {
        matches!(self.source, Source::Local { .. })
    }

    /// Whether this node's replica has credit. It has messages too, until it says that it has none.
    fn awaits_local(&self) -> bool {
        self.is_local() && self.granted > self.accepted && self.granted_bytes > self.bytes
    }

    fn go_to_leader(&mut self) {
        self.has_news |= self.is_local();
        self.source = Source::Leader;
    }

    #[inline]
    fn wrote(&mut self) {
        let Some(len) = self.unwritten.pop_front() else {
            return;
        };
        self.unwritten_bytes = self.unwritten_bytes.saturating_sub(len.into());
        if self.unwritten.is_empty() {
            self.unwritten = VecDeque::new();
        }
    }

    /// The number of the last delivery that the leader may send.
    fn delivery_max(&self, share: Share) -> u64 {
        let written = self.accepted - self.unwritten.len() as u64;
        let wanted = self
            .link
            .map_or(self.settled + self.prefetch, |link| link.upto);
        let delivery_max = wanted.min(written + share.messages);
        delivery_max.max(self.granted)
    }

    /// The total size in bytes after which the leader must stop.
    fn bytes_max(&self, share: Share) -> u64 {
        let delivery_max = (self.bytes - self.unwritten_bytes) + share.bytes;
        delivery_max.max(self.granted_bytes)
    }

    /// Whether to send new credit to the leader: its credit is used up, or much more has become
    /// available.
    fn is_due(&self, share: Share) -> bool {
        let more = self.delivery_max(share) - self.granted;
        let more_bytes = self.bytes_max(share) - self.granted_bytes;
        let left = self.granted > self.accepted;
        let left_bytes = self.granted_bytes > self.bytes;
        let much = more >= self.prefetch.min(share.messages) / 4 || !left;
        let much_bytes = more_bytes >= share.bytes / 4 || !left_bytes;
        self.has_news
            || (more > 0 && much && (left_bytes || more_bytes > 0))
            || (more_bytes > 0 && much_bytes && left)
    }

    fn grant(&mut self, consumer: u32, next: u64, share: Share) -> queue::ResyncConsumer {
        self.has_news = false;
        self.granted = self.delivery_max(share);
        self.granted_bytes = self.bytes_max(share);
        queue::ResyncConsumer {
            consumer,
            next,
            offset: Some(self.position),
            delivery_max: self.granted,
            credit_only: true,
            bytes: self.bytes,
            bytes_max: self.granted_bytes,
            grant: self.link,
        }
    }

    /// Builds a resync request with position and credit, for a leader that may not know the reader
    /// or its position.
    pub(super) fn restart(
        &mut self,
        consumer: u32,
        next: u64,
        share: Share,
    ) -> queue::ResyncConsumer {
        self.is_unconfirmed = false;
        queue::ResyncConsumer {
            credit_only: false,
            ..self.grant(consumer, next, share)
        }
    }
}

impl QueueClient {
    /// Records that a delivery from a stream was written to the client's socket.
    #[inline]
    pub fn wrote(&mut self, consumer: u32) {
        if let Some(reader) = self.reader(consumer) {
            reader.wrote();
        }
    }

    pub(super) fn settled(&mut self, consumer: u32) {
        if let Some(reader) = self.reader(consumer) {
            reader.settled = reader.accepted.min(reader.settled + 1);
        }
    }

    fn reader(&mut self, consumer: u32) -> Option<&mut StreamReader> {
        self.consumers.get_mut(&consumer)?.reader.as_mut()
    }

    fn all_readers(&mut self) -> impl Iterator<Item = &mut StreamReader> {
        self.consumers
            .values_mut()
            .filter_map(|consumer_state| consumer_state.reader.as_mut())
    }

    /// Decides where new readers begin. `has_follower` says whether this node has a replica that
    /// does not lead.
    #[inline]
    pub fn place_readers(&mut self, mut has_follower: impl FnMut() -> bool) {
        if self.is_stream {
            for reader in self
                .all_readers()
                .filter(|reader| reader.source == Source::Undecided)
            {
                reader.source = if has_follower() {
                    Source::Local {
                        silent_since_ms: None,
                    }
                } else {
                    Source::Leader
                };
            }
        }
    }

    /// Moves the positions and the credit of the readers on this node's replica into
    /// [`queue::Resync::local`].
    pub(super) fn separate_local(&mut self, request: &mut queue::Resync) {
        request.delivered_locally = std::mem::take(&mut self.delivered_locally);
        for asked in &mut request.consumers {
            if self
                .reader(asked.consumer)
                .is_some_and(|reader| reader.is_local())
            {
                request.local.push(*asked);
                request.awaits_commit |= asked.next == 1;
                asked.offset = None;
            }
        }
    }

    pub(super) fn local_read_ended(&mut self, consumer: u32) {
        self.reader(consumer)
            .into_iter()
            .for_each(StreamReader::go_to_leader);
    }

    #[inline]
    pub(super) fn awaits_local_replica(&self) -> bool {
        self.is_stream
            && self
                .consumers
                .values()
                .filter_map(|state| state.reader.as_ref())
                .any(StreamReader::awaits_local)
    }

    /// Gives up on this node's replica where it is silent. It may have stopped, lost a request, or
    /// fallen behind its leader.
    pub(super) fn time_out_local_reads(&mut self, now_ms: u64) {
        // Skipped deliveries are the client's fault.
        let is_behind = self.is_behind;
        for reader in self.all_readers() {
            let awaits = reader.awaits_local() && !is_behind;
            if let Source::Local { silent_since_ms } = &mut reader.source {
                *silent_since_ms = awaits.then(|| silent_since_ms.unwrap_or(now_ms));
                if silent_since_ms.is_some_and(|since_ms| now_ms >= since_ms + SILENCE_MS) {
                    reader.go_to_leader();
                }
            }
        }
    }

    /// Advances a reader past messages that its filter does not match, as the leader has reported.
    /// The report is valid whichever leader sent it, as long as it refers to the delivery that is
    /// expected next.
    pub(super) fn reader_passed(&mut self, passed: &queue::ReaderPassed) {
        if let Some(consumer_state) = self.consumers.get_mut(&passed.consumer)
            && consumer_state.next == passed.next
            && let Some(reader) = &mut consumer_state.reader
        {
            reader.passed(passed.offset);
        }
    }

    /// The number of consumers, if the queue is a stream; otherwise 0.
    pub fn readers(&self) -> usize {
        if !self.is_stream {
            return 0;
        }
        let consumer_state = self.consumers.values();
        consumer_state
            .filter(|consumer_state| consumer_state.reader.is_some())
            .count()
    }

    /// Returns the credit to send to the leader, if there is enough new credit. It can be lost on
    /// the way; if no answer arrives, a resync follows.
    pub fn take_credit(&mut self, share: Share, now_ms: u64) -> Option<queue::Resync> {
        // A resync request carries the credit as well. So while one is due or unanswered, newer
        // credit waits until the leader has answered it.
        let waits = self.needs_resync
            || self.is_behind
            || matches!(
                self.pending_resync,
                Some(PendingResync {
                    is_resync: true,
                    ..
                })
            );
        if !self.is_stream || waits {
            return None;
        }
        let mut readings = self
            .consumers
            .values()
            .filter_map(|consumer_state| consumer_state.reader.as_ref());
        if !readings.any(|reader| reader.is_due(share)) {
            return None;
        }
        let mut requests = Vec::new();
        for (&consumer, consumer_state) in &mut self.consumers {
            if let Some(reader) = &mut consumer_state.reader
                && (reader.is_unconfirmed || reader.is_due(share))
            {
                reader.is_unconfirmed = true;
                requests.push(reader.grant(consumer, consumer_state.next, share));
            }
        }
        Some(self.resync_request(requests, false, now_ms))
    }

    /// Records that the leader has confirmed all credit.
    pub(super) fn credit_confirmed(&mut self) {
        self.all_readers()
            .for_each(|reader| reader.is_unconfirmed = false);
    }
}
