//! The session's side of a consumer of a stream (a *reader*): its position in the stream, and how
//! much the leader may send.
//!
//! The position advances with every accepted delivery. The credit grows when the client settles a
//! message and when a message is written to the socket. The session sends position and credit to
//! the leader outside its numbered batches, and repeats them until the leader has answered.
//!
//! If the session's node has a follower of the stream, a reader reads there, so that a message
//! crosses the network once, however many readers the node has. The reader switches to the leader if
//! that follower ends the read, or sends nothing for too long although the leader has more. It tries
//! the follower again later. The leader gets and answers all requests anyway.

use std::collections::VecDeque;

use warren_proto::queue;
use warren_proto::record::{Delivery, StreamChunkHeader};

use super::{Consumer, QueueClient, RESPONSE_TIMEOUT_MS, ResyncPurpose};

/// How many bytes leaders may send ahead of what was written to the client's socket, for all
/// readers of a connection. Each reader may exceed its share by one message.
const CONNECTION_WINDOW_BYTES: u64 = 8 << 20;
/// The most bytes that a leader may send ahead of the client's socket for a single reader.
const READER_WINDOW_BYTES_MAX: u64 = 2 << 20;
/// How many messages leaders may send ahead of the client's socket, for all readers of a
/// connection.
const CONNECTION_WINDOW_MESSAGES: u64 = 4 * READER_WINDOW_MESSAGES_MAX;
/// The upper bound of a single reader's share of [`CONNECTION_WINDOW_MESSAGES`].
const READER_WINDOW_MESSAGES_MAX: u64 = 2_000;
/// The lower bound of a single reader's share of [`CONNECTION_WINDOW_MESSAGES`].
const READER_WINDOW_MESSAGES_MIN: u64 = 16;

/// How long a reader stays at the leader before it looks for a follower on its node again. The time
/// doubles whenever a follower fails it, because each failure holds the reader up for two seconds.
const FOLLOWER_RETRY_DELAY_MS: u64 = 30_000;
/// The most times that [`FOLLOWER_RETRY_DELAY_MS`] doubles, which makes it about half an hour.
const FOLLOWER_RETRY_DOUBLINGS_MAX: u32 = 6;

/// A stream consumer's flow-control window: how much the leader may send it beyond what was written
/// to the client's socket. It is the consumer's share of the connection's window.
#[derive(Clone, Copy, Debug)]
pub struct ReaderWindow {
    bytes: u64,
    messages: u64,
}

impl ReaderWindow {
    /// The window of each reader, for a connection with this number of readers.
    pub fn for_reader_count(readers: usize) -> Self {
        let readers = (readers as u64).max(1);
        Self {
            bytes: (CONNECTION_WINDOW_BYTES / readers).clamp(1, READER_WINDOW_BYTES_MAX),
            messages: (CONNECTION_WINDOW_MESSAGES / readers)
                .clamp(READER_WINDOW_MESSAGES_MIN, READER_WINDOW_MESSAGES_MAX),
        }
    }

    /// Whether a connection with this many bytes in its output buffer is so full that no reader
    /// gets more credit.
    #[inline]
    pub fn is_connection_window_full(unwritten_bytes: usize) -> bool {
        unwritten_bytes as u64 >= CONNECTION_WINDOW_BYTES
    }
}

/// The replica of a stream that delivers to a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeliveringReplica {
    /// The reader is new: [`QueueClient::choose_replicas_for_readers`] has not chosen yet.
    NotChosenYet,
    /// The follower on this node.
    LocalFollower {
        /// Since when the follower has had credit and sent nothing; `None` while no such wait is
        /// timed.
        silent_since_ms: Option<u64>,
    },
    Leader {
        /// When to choose again; `u64::MAX` if the reader has to stay.
        until_ms: u64,
    },
}

/// The position and the credit of one consumer of a stream. Counts and sizes are totals since the
/// consumer's start.
#[derive(Debug)]
pub(super) struct StreamReader {
    delivering_replica: DeliveringReplica,
    /// The reader's position: the next message that it accepts has at least this stream offset.
    next_offset: u64,
    /// The offset after the stream's last message, as the leader has last told it.
    stream_end_offset: u64,
    /// How often a follower has failed the reader.
    follower_failures: u32,
    /// The most deliveries that may be unsettled at once.
    prefetch: u64,
    /// Whether each delivery is a chunk of messages.
    receives_chunks: bool,
    /// The credit of an AMQP 1.0 link, which takes the place of the prefetch limit and the
    /// settlements.
    link_credit: Option<queue::Grant>,
    /// Whether the leader has yet to be sent a change of `link`, or the reader's position.
    has_unsent_change: bool,
    /// The number of accepted deliveries.
    accepted_count: u64,
    /// The size of the accepted deliveries.
    accepted_bytes: u64,
    /// The sizes of the accepted deliveries that were not written to the socket yet.
    unwritten_delivery_sizes: VecDeque<u32>,
    /// The sum of `unwritten_delivery_sizes`.
    unwritten_bytes: u64,
    /// How many of the accepted deliveries the client has settled.
    settled_count: u64,
    /// The number of the last delivery that the leader was allowed to send.
    last_granted_delivery: u64,
    /// The total size in bytes that the leader was allowed to send.
    granted_bytes: u64,
    /// Whether the leader has not confirmed the latest credit yet.
    is_credit_unconfirmed: bool,
}

impl StreamReader {
    /// Creates the reader for a `consumer` that starts at the stream offset `next_offset`.
    pub(super) fn new(next_offset: u64, consumer: &Consumer) -> Self {
        let is_link = consumer.credit.is_amqp10_link;
        let prefetch = if is_link {
            READER_WINDOW_MESSAGES_MAX
        } else {
            u64::from(consumer.prefetch).max(1)
        };
        Self {
            delivering_replica: DeliveringReplica::NotChosenYet,
            next_offset,
            stream_end_offset: 0,
            follower_failures: 0,
            prefetch,
            receives_chunks: consumer.receives_chunks,
            link_credit: is_link.then(queue::Grant::default),
            has_unsent_change: false,
            accepted_count: 0,
            accepted_bytes: 0,
            unwritten_delivery_sizes: VecDeque::new(),
            unwritten_bytes: 0,
            settled_count: 0,
            last_granted_delivery: 0,
            granted_bytes: 0,
            is_credit_unconfirmed: false,
        }
    }

    /// Replaces the reader's link credit, which may be lower than before.
    pub(super) fn set_link_credit(&mut self, grant: queue::Grant) {
        self.link_credit = Some(grant);
        self.has_unsent_change = true;
        self.last_granted_delivery = self.last_granted_delivery.min(grant.upto);
        // Only the leader knows whether credit is drained, and how many messages are left.
        if grant.echo > 0 {
            self.delivering_replica = DeliveringReplica::Leader { until_ms: u64::MAX };
        }
    }

    /// Whether the reader is already past all messages of `delivery`. The delivery's number cannot
    /// tell: if a leader is asked twice from the same position, and retention has dropped the first
    /// message in between, it sends another message with the same delivery number.
    pub(super) fn is_past_delivery(&self, delivery: &Delivery) -> bool {
        self.end_offset(delivery) <= self.next_offset
    }

    /// The stream offset after a delivery's last message.
    #[inline]
    fn end_offset(&self, delivery: &Delivery) -> u64 {
        if self.receives_chunks
            && let Some(head) = StreamChunkHeader::read(&delivery.payload)
        {
            return head.end_offset();
        }
        delivery.number.get() + 1
    }

    /// Whether `delivery` continues at the reader's position: no message is missing before it, and
    /// none of its messages was accepted before. Two leaders may cut their chunks differently.
    #[inline]
    pub(super) fn is_next_delivery(&self, delivery: &Delivery) -> bool {
        // For a stream, `get_seq_or_previous_offset` is the offset at which the previous delivery
        // left off.
        (delivery.get_seq_or_previous_offset..=delivery.number.get()).contains(&self.next_offset)
    }

    /// Advances the reader past a delivery for which [`StreamReader::is_next_delivery`] holds. If
    /// it comes from this node's replica, its messages are added to `delivered_locally`.
    pub(super) fn accept_delivery(&mut self, delivery: &Delivery, delivered_locally: &mut u64) {
        self.advance_to(self.end_offset(delivery));
        if self.reads_from_local_follower() {
            *delivered_locally += self.next_offset.saturating_sub(delivery.number.get());
        }

        let len = delivery.payload.len();
        self.accepted_count += 1;
        self.accepted_bytes += len as u64;
        self.unwritten_delivery_sizes
            .push_back(u32::try_from(len).unwrap_or(u32::MAX));
        self.unwritten_bytes += len as u64;
    }

    /// Advances the position to `offset`, because no earlier message is left for this reader.
    #[inline]
    fn advance_to(&mut self, offset: u64) {
        let reaches_end = (self.next_offset + 1..=offset).contains(&self.stream_end_offset);
        self.next_offset = self.next_offset.max(offset);
        if let DeliveringReplica::LocalFollower { silent_since_ms } = &mut self.delivering_replica {
            *silent_since_ms = None;
            // The next request brings the leader's count of deliveries up to date.
            self.has_unsent_change |= reaches_end;
        }
    }

    /// Whether this node's replica delivers to the reader.
    #[inline]
    fn reads_from_local_follower(&self) -> bool {
        matches!(
            self.delivering_replica,
            DeliveringReplica::LocalFollower { .. }
        )
    }

    /// Whether the reader expects a delivery from this node's replica, which it does while that
    /// replica has credit, and the stream is known to have more messages.
    fn awaits_local_replica(&self) -> bool {
        self.reads_from_local_follower()
            && self.next_offset < self.stream_end_offset
            && self.last_granted_delivery > self.accepted_count
            && self.granted_bytes > self.accepted_bytes
    }

    /// If this node's replica delivers to the reader, lets the leader do that for a while.
    fn switch_to_leader(&mut self, now_ms: u64) {
        if !self.reads_from_local_follower() {
            return;
        }
        let doublings = self.follower_failures.min(FOLLOWER_RETRY_DOUBLINGS_MAX);
        let until_ms = now_ms + (FOLLOWER_RETRY_DELAY_MS << doublings);
        self.delivering_replica = DeliveringReplica::Leader { until_ms };
        self.follower_failures += 1;
        // The leader was not sent the position of a local reader.
        self.has_unsent_change = true;
    }

    /// Whether the replica that delivers to the reader is to be chosen now.
    fn is_choice_due(&self, has_leader_changed: bool, now_ms: u64) -> bool {
        match self.delivering_replica {
            DeliveringReplica::NotChosenYet => true,
            DeliveringReplica::LocalFollower { .. } => has_leader_changed,
            DeliveringReplica::Leader { until_ms: u64::MAX } => false,
            DeliveringReplica::Leader { until_ms } => has_leader_changed || now_ms >= until_ms,
        }
    }

    /// Records that the oldest unwritten delivery was written to the socket.
    #[inline]
    fn record_written(&mut self) {
        let Some(len) = self.unwritten_delivery_sizes.pop_front() else {
            return;
        };
        self.unwritten_bytes = self.unwritten_bytes.saturating_sub(len.into());
        // An idle reader keeps no buffer.
        if self.unwritten_delivery_sizes.is_empty() {
            self.unwritten_delivery_sizes = VecDeque::new();
        }
    }

    /// The number of the last delivery that the leader may send. The limit is what the client's
    /// prefetch or link credit and the reader's `share` of the connection allow, but never less
    /// than was granted already.
    fn grantable_deliveries(&self, share: ReaderWindow) -> u64 {
        let written = self.accepted_count - self.unwritten_delivery_sizes.len() as u64;
        let wanted = match self.link_credit {
            Some(link) => link.upto,
            None => self.settled_count + self.prefetch,
        };
        wanted
            .min(written + share.messages)
            .max(self.last_granted_delivery)
    }

    /// The total size in bytes after which the leader must stop; no less than was granted already.
    fn grantable_bytes(&self, share: ReaderWindow) -> u64 {
        let written_bytes = self.accepted_bytes - self.unwritten_bytes;
        (written_bytes + share.bytes).max(self.granted_bytes)
    }

    /// Whether to send new credit to the leader. Credit has two limits, deliveries and bytes. An
    /// update is worth sending when one limit is used up or can be raised by a quarter of its
    /// window, provided that the other limit would let the leader send.
    fn is_credit_update_due(&self, share: ReaderWindow) -> bool {
        if self.has_unsent_change {
            return true;
        }

        let new_deliveries = self.grantable_deliveries(share) - self.last_granted_delivery;
        let new_bytes = self.grantable_bytes(share) - self.granted_bytes;
        let has_deliveries_left = self.last_granted_delivery > self.accepted_count;
        let has_bytes_left = self.granted_bytes > self.accepted_bytes;

        let delivery_window = self.prefetch.min(share.messages);
        let should_raise_deliveries =
            new_deliveries > 0 && (!has_deliveries_left || new_deliveries >= delivery_window / 4);
        let should_raise_bytes = new_bytes > 0 && (!has_bytes_left || new_bytes >= share.bytes / 4);
        let would_have_bytes = has_bytes_left || new_bytes > 0;
        (should_raise_deliveries && would_have_bytes) || (should_raise_bytes && has_deliveries_left)
    }

    /// Raises the credit as far as possible, and builds the request that tells the leader. `next`
    /// is the number of the delivery that the `consumer` expects next.
    fn build_credit_request(
        &mut self,
        consumer: u32,
        next: u64,
        share: ReaderWindow,
    ) -> queue::ResyncConsumer {
        assert!(
            self.settled_count <= self.accepted_count,
            "only accepted deliveries count as settled"
        );
        self.has_unsent_change = false;
        self.last_granted_delivery = self.grantable_deliveries(share);
        self.granted_bytes = self.grantable_bytes(share);
        queue::ResyncConsumer {
            consumer,
            next,
            offset: Some(self.next_offset),
            delivery_max: self.last_granted_delivery,
            credit_only: true,
            bytes: self.accepted_bytes,
            bytes_max: self.granted_bytes,
            grant: self.link_credit,
        }
    }

    /// Builds this reader's part of a request to repeat deliveries. It has the position and the
    /// credit, for a leader that may not know the reader or its position.
    pub(super) fn build_resync_request(
        &mut self,
        consumer: u32,
        next: u64,
        share: ReaderWindow,
    ) -> queue::ResyncConsumer {
        self.is_credit_unconfirmed = false;
        queue::ResyncConsumer {
            credit_only: false,
            ..self.build_credit_request(consumer, next, share)
        }
    }
}

impl QueueClient {
    /// Records that a delivery from a stream was written to the client's socket.
    #[inline]
    pub fn record_stream_socket_write(&mut self, consumer: u32) {
        if let Some(reader) = self.reader_mut(consumer) {
            reader.record_written();
        }
    }

    /// Records that the client has settled a delivery from a stream, which frees credit.
    pub(super) fn record_stream_settlement(&mut self, consumer: u32) {
        if let Some(reader) = self.reader_mut(consumer) {
            reader.settled_count = reader.accepted_count.min(reader.settled_count + 1);
        }
    }

    fn reader_mut(&mut self, consumer: u32) -> Option<&mut StreamReader> {
        self.consumers.get_mut(&consumer)?.stream_reader.as_mut()
    }

    fn all_readers(&self) -> impl Iterator<Item = &StreamReader> {
        self.consumers
            .values()
            .filter_map(|consumer| consumer.stream_reader.as_ref())
    }

    fn all_readers_mut(&mut self) -> impl Iterator<Item = &mut StreamReader> {
        self.consumers
            .values_mut()
            .filter_map(|consumer| consumer.stream_reader.as_mut())
    }

    /// Must be called when the queue's leader has changed, so that stream consumers choose their
    /// replicas anew.
    pub fn on_leader_changed(&mut self, now_ms: u64) {
        self.has_leader_changed = true;
        self.schedule_resend_and_resync(now_ms);
    }

    /// Chooses the replica from which a stream consumer reads, for each that is new or is due to
    /// choose again: this node's follower if there is one, or else the leader. `has_follower` says
    /// whether this node has a replica that does not lead.
    #[inline]
    pub fn choose_replicas_for_readers(&mut self, now_ms: u64, has_follower: impl Fn() -> bool) {
        if !self.is_stream {
            return;
        }
        let has_leader_changed = std::mem::take(&mut self.has_leader_changed);
        let mut has_moved_reader = false;
        for reader in self.all_readers_mut() {
            if !reader.is_choice_due(has_leader_changed, now_ms) {
                continue;
            }
            let is_new = reader.delivering_replica == DeliveringReplica::NotChosenYet;
            let was_local = reader.reads_from_local_follower();
            reader.delivering_replica = if has_follower() {
                DeliveringReplica::LocalFollower {
                    silent_since_ms: None,
                }
            } else {
                let until_ms = now_ms + FOLLOWER_RETRY_DELAY_MS;
                DeliveringReplica::Leader { until_ms }
            };
            if !is_new && was_local != reader.reads_from_local_follower() {
                has_moved_reader = true;
            }
        }
        // Either replica may still have an earlier position of a reader that has moved.
        if has_moved_reader {
            self.needs_resync = true;
        }
    }

    /// Copies the positions and the credit of the stream consumers that read from this node's
    /// replica into [`queue::Resync::local`]. Removes their offsets from the leader's part of the
    /// request, so that the leader does not read for them too.
    pub(super) fn split_off_local_readers(&mut self, request: &mut queue::Resync) {
        request.delivered_locally = std::mem::take(&mut self.unreported_local_deliveries);
        for entry in &mut request.consumers {
            let reader = self.reader_mut(entry.consumer);
            if !reader.is_some_and(|reader| reader.reads_from_local_follower()) {
                continue;
            }

            request.local.push(*entry);
            let awaits_first_delivery = entry.next == 1;
            if awaits_first_delivery {
                request.awaits_commit = true;
            }
            // Without an offset, the leader does not read for this consumer.
            entry.offset = None;
        }
    }

    /// Handles the notice from this node's replica that it no longer delivers to `consumer`: the
    /// leader takes over.
    pub(super) fn on_local_read_ended(&mut self, consumer: u32, now_ms: u64) {
        if let Some(reader) = self.reader_mut(consumer) {
            reader.switch_to_leader(now_ms);
        }
    }

    /// Handles the leader's notice that the stream has the messages before `offset`.
    pub(super) fn on_stream_end(&mut self, offset: u64) {
        let has_unreported_deliveries = self.unreported_local_deliveries > 0;
        for reader in self.all_readers_mut() {
            reader.stream_end_offset = offset;
            reader.has_unsent_change |= has_unreported_deliveries;
        }
    }

    /// Whether any reader expects a delivery from this node's replica.
    #[inline]
    pub(super) fn awaits_local_replica(&self) -> bool {
        self.is_stream && self.all_readers().any(StreamReader::awaits_local_replica)
    }

    /// Switches a stream consumer to the leader if this node's replica has sent it nothing for too
    /// long. That replica may have stopped, lost a request, or fallen behind its leader.
    pub(super) fn time_out_local_reads(&mut self, now_ms: u64) {
        // While the session skips deliveries because its client does not read, the replica is not
        // to blame.
        let is_behind = self.has_skipped_deliveries;
        for reader in self.all_readers_mut() {
            let expects_delivery = reader.awaits_local_replica() && !is_behind;
            let DeliveringReplica::LocalFollower { silent_since_ms } =
                &mut reader.delivering_replica
            else {
                continue;
            };
            if !expects_delivery {
                *silent_since_ms = None;
                continue;
            }

            let since_ms = *silent_since_ms.get_or_insert(now_ms);
            if now_ms >= since_ms + RESPONSE_TIMEOUT_MS {
                reader.switch_to_leader(now_ms);
            }
        }
    }

    /// Advances a reader past messages that its filter does not match, as the leader has reported.
    /// The report is valid whichever leader sent it, as long as it refers to the delivery that is
    /// expected next.
    pub(super) fn on_filtered_messages_skipped(&mut self, passed: &queue::ReaderPassed) {
        if let Some(consumer) = self.consumers.get_mut(&passed.consumer)
            && consumer.next_delivery_id == passed.next
            && let Some(reader) = &mut consumer.stream_reader
        {
            reader.advance_to(passed.offset);
        }
    }

    /// The number of consumers that have started, if the queue is a stream; otherwise 0.
    pub fn stream_reader_count(&self) -> usize {
        if !self.is_stream {
            return 0;
        }
        self.all_readers().count()
    }

    /// Returns the stream credit to send to the leader, if there is enough new credit. It can be
    /// lost on the way; if no answer arrives, a resync follows.
    pub fn take_stream_credit_request(
        &mut self,
        share: ReaderWindow,
        now_ms: u64,
    ) -> Option<queue::Resync> {
        if !self.is_stream {
            return None;
        }
        // A resync request carries the credit as well. So while one is due or unanswered, newer
        // credit waits until the leader has answered it.
        let is_resync_unanswered = self
            .pending_resync
            .is_some_and(|pending| pending.purpose == ResyncPurpose::RepeatDeliveries);
        if self.needs_resync || self.has_skipped_deliveries || is_resync_unanswered {
            return None;
        }
        if !self
            .all_readers()
            .any(|reader| reader.is_credit_update_due(share))
        {
            return None;
        }

        // The answer to this request confirms all credit, so unconfirmed credit is repeated in it.
        let mut requests = Vec::new();
        for (&id, consumer) in &mut self.consumers {
            if let Some(reader) = &mut consumer.stream_reader
                && (reader.is_credit_unconfirmed || reader.is_credit_update_due(share))
            {
                reader.is_credit_unconfirmed = true;
                requests.push(reader.build_credit_request(id, consumer.next_delivery_id, share));
            }
        }
        Some(self.build_and_track_resync(requests, ResyncPurpose::GrantCredit, now_ms))
    }

    /// Records that the leader has confirmed the credit of all readers.
    pub(super) fn mark_stream_credit_confirmed(&mut self) {
        for reader in self.all_readers_mut() {
            reader.is_credit_unconfirmed = false;
        }
    }
}
