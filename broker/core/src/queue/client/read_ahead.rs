//! Reading ahead of a consumer's prefetch limit.
//!
//! A queue may deliver the next message only once the settlement of an earlier one is committed. So a client that
//! settles at once would get one prefetch window for each commit, and would have nothing to do in between. For such a
//! client, the session lets the queue deliver more than the limit, and buffers these messages until the client has
//! settled earlier ones. The client never has more messages than its limit.
//!
//! ```text
//!   queue ──deliveries──▶ buffer ─────────▶ client, up to its prefetch limit ──settlements──▶ queue
//!                             │
//!                             └── taken back by the queue when the client becomes slower or its consumer ends
//! ```
//!
//! The queue permits this only while no other consumer competes for its messages: buffered ones could not go to another
//! consumer that is idle.
//!
//! The session reads ahead as many messages as the client settles during one commit, and some more. It measures that
//! from one settlement until the queue has applied it.

use std::collections::VecDeque;

use warren_proto::queue;
use warren_proto::record::{Command, Delivery};

use super::{ChannelId, PendingRequest, QueueClient, RequestKind};

/// Consumers with a lower prefetch limit do not read ahead: their clients want to share messages evenly.
const PREFETCH_MIN: u32 = 10;
/// Read-ahead limits, in messages and in bytes. The byte limit assumes that every message is as large as the consumer's
/// largest so far.
const MESSAGES_MAX: u64 = 8_192;
const BYTES_MAX: u64 = 4 << 20;
/// If the client has settled nothing for this long, the messages buffered by read-ahead return to the queue.
const PAUSE_MS: u64 = 100;
/// After a client has paused settling, the session does not read ahead for this long. Otherwise the messages of a
/// client that settles in bursts would go back and forth between queue and session.
const REST_MS: u64 = 2_000;

/// Interval for resending an unchanged read-ahead count to the queue.
const REPEAT_MS: u64 = 1_000;

/// What to do with a new delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Send the delivery to the client now.
    Deliver,
    /// The session buffers the delivery and sends it to the client later.
    Held,
    /// Ignore the delivery, because the queue is taking it back.
    Drop,
}

/// How to adjust a consumer's read-ahead at the queue, after measuring how fast its client settles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// The queue may deliver this many messages beyond the prefetch limit.
    Messages(u32),
    /// The queue must take back the deliveries that were not sent to the client, because the client has slowed down.
    TakeBack,
}

/// The read-ahead is based on the highest of this many recent measurements. A single measurement can be too low: it can
/// end between two settlements of a client that settles many messages at once.
const MEASUREMENTS: usize = 4;

/// Measures how many messages the client settles during one commit: from one settlement until the queue has applied it.
#[derive(Clone, Copy, Debug)]
struct Measurement {
    /// The sequence number of the settlement that started the measurement.
    seq: u64,
    /// How many messages the client had settled when the measurement started.
    settled: u64,
}

/// One consumer's read-ahead: the deliveries buffered beyond its prefetch limit, and how fast its client settles.
#[derive(Debug)]
pub(super) struct ReadAhead {
    /// The consumer's prefetch limit.
    limit: u32,
    /// The number of messages that were sent to the client and are not settled yet.
    unsettled: u32,
    /// The number of the last delivery that the client was sent.
    last_sent: u64,
    held: VecDeque<Delivery>,
    held_bytes: usize,
    /// How many messages beyond the prefetch limit the queue may deliver.
    messages: u64,
    /// When `messages` was last sent to the queue.
    told_ms: u64,
    /// The size of the largest delivery.
    largest: u64,
    /// Whether the queue may have delivered more than the prefetch limit since it last took messages back.
    may_exceed: bool,
    /// Whether the queue was asked to take back the buffered messages and has not replied yet.
    is_taking_back: bool,
    /// Whether the consumer is ending. The queue then takes back all deliveries that were not sent to the client.
    is_ending: bool,
    /// The channel-wide prefetch limit applies to the consumer, so it must not read ahead.
    is_forbidden: bool,
    /// How many messages the client has settled.
    settled: u64,
    measurement: Option<Measurement>,
    /// The recent measurements: how many messages the client settled during each commit.
    per_commit: VecDeque<u64>,
    /// When the client last settled a message, or a message was added to the empty read-ahead buffer.
    active_ms: u64,
    /// The session does not read ahead before this time.
    rests_until_ms: u64,
}

impl ReadAhead {
    /// Creates the state for a consumer with this prefetch limit; `None` if the limit does not permit reading ahead.
    pub(super) fn new(limit: u32) -> Option<Self> {
        (limit >= PREFETCH_MIN).then_some(Self {
            limit,
            unsettled: 0,
            last_sent: 0,
            held: VecDeque::new(),
            held_bytes: 0,
            messages: 0,
            told_ms: 0,
            largest: 0,
            may_exceed: false,
            is_taking_back: false,
            is_ending: false,
            is_forbidden: false,
            settled: 0,
            measurement: None,
            per_commit: VecDeque::new(),
            active_ms: 0,
            rests_until_ms: 0,
        })
    }

    /// Whether the queue may have delivered more than the client was sent.
    pub(super) fn is_in_use(&self) -> bool {
        self.may_exceed || self.is_taking_back
    }

    #[inline]
    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// The number of the last delivery that the client was sent.
    pub(super) fn last_sent(&self) -> u64 {
        self.last_sent
    }

    /// Handles a new delivery. Deliveries arrive in order and each once.
    pub(super) fn accept(&mut self, delivery: &Delivery, now_ms: u64) -> Decision {
        if self.is_ending {
            return Decision::Drop;
        }
        self.largest = self.largest.max(delivery.payload.len() as u64);
        if !self.is_taking_back && self.held.is_empty() && self.unsettled < self.limit {
            self.sent(delivery.delivery_id);
            return Decision::Deliver;
        }
        if self.held.is_empty() {
            self.active_ms = now_ms;
        }
        self.held_bytes += delivery.payload.len();
        self.held.push_back(delivery.clone());
        Decision::Held
    }

    fn sent(&mut self, delivery_id: u64) {
        self.unsettled += 1;
        self.last_sent = delivery_id;
    }

    /// Returns the next buffered message, if the client's prefetch limit allows another one. It then counts as sent.
    pub(super) fn next_held(&mut self) -> Option<Delivery> {
        if self.is_taking_back || self.unsettled >= self.limit {
            return None;
        }
        let delivery = self.held.pop_front()?;
        self.held_bytes -= delivery.payload.len();
        self.sent(delivery.delivery_id);
        Some(delivery)
    }

    /// Records that the client has settled a message. `next_seq` is the sequence number of the session's next command.
    /// Returns whether a measurement of the client's settlements per commit starts with this settlement.
    pub(super) fn settled(&mut self, next_seq: u64, now_ms: u64) -> bool {
        let starts = self.measurement.is_none();
        self.measurement.get_or_insert(Measurement {
            seq: next_seq,
            settled: self.settled,
        });
        self.settled += 1;
        self.unsettled = self.unsettled.saturating_sub(1);
        self.active_ms = now_ms;
        starts
    }

    /// Whether the measurement of settlements per commit is complete, now that the queue has applied the session's
    /// commands up to `applied`.
    pub(super) fn is_measured(&self, applied: u64) -> bool {
        self.measurement.is_none_or(|measurement| measurement.seq <= applied)
    }

    /// Ends the measurement of settlements per commit. Returns the new read-ahead to send to the queue, if needed.
    pub(super) fn finish_measurement(&mut self, now_ms: u64) -> Option<Change> {
        let measurement = self.measurement.take()?;
        self.per_commit.push_back(self.settled - measurement.settled);
        if self.per_commit.len() > MEASUREMENTS {
            self.per_commit.pop_front();
        }
        let per_commit = self.per_commit.iter().copied().max()?;
        // A client that settles less than half of its prefetch limit per commit never runs out of messages, so it needs
        // no read-ahead.
        let needed_min = if self.messages > 0 {
            self.limit / 4
        } else {
            self.limit / 2
        };
        let may_read_ahead = !(self.is_taking_back || self.is_ending || self.is_forbidden);
        let wanted = if may_read_ahead && now_ms >= self.rests_until_ms && per_commit >= u64::from(needed_min) {
            let bytes_max = BYTES_MAX / self.largest.max(1);
            (per_commit + per_commit / 4)
                .next_power_of_two()
                .min(MESSAGES_MAX)
                .min(bytes_max)
        } else {
            0
        };
        if wanted == 0 && self.is_holding() && !self.is_taking_back {
            return Some(Change::TakeBack);
        }
        // A small decrease of the read-ahead is not worth a command. But the value is resent periodically, because the
        // queue resets it when another consumer starts.
        let is_near = wanted <= self.messages && wanted * 4 > self.messages;
        let is_told = self.messages == 0 || now_ms < self.told_ms + REPEAT_MS;
        if (is_near || wanted == self.messages) && is_told {
            return None;
        }
        self.messages = wanted;
        self.told_ms = now_ms;
        self.may_exceed |= wanted > 0;
        u32::try_from(wanted).ok().map(Change::Messages)
    }

    /// Whether the buffered messages must return to the queue, because the client has stopped settling.
    pub(super) fn has_paused(&self, now_ms: u64) -> bool {
        !self.held.is_empty() && !self.is_taking_back && now_ms >= self.active_ms + PAUSE_MS
    }

    /// Whether the read-ahead buffer has messages for the client.
    #[inline]
    pub(super) fn is_holding(&self) -> bool {
        !self.held.is_empty()
    }

    /// Records that the session asks the queue to take back the unsent deliveries. All deliveries are buffered until
    /// the queue replies: see [`ReadAhead::taken_back`].
    pub(super) fn take_back(&mut self, now_ms: u64) {
        self.is_taking_back = true;
        self.messages = 0;
        self.rests_until_ms = now_ms + REST_MS;
    }

    /// Disables read-ahead, because the channel-wide prefetch limit applies to the consumer from now on.
    pub(super) fn forbid(&mut self) {
        self.is_forbidden = true;
    }

    /// Records that the queue has taken back the deliveries up to number `through`. Later ones are new.
    pub(super) fn taken_back(&mut self, through: u64) {
        (self.is_taking_back, self.may_exceed) = (false, false);
        while self
            .held
            .front()
            .is_some_and(|delivery| delivery.delivery_id <= through)
        {
            self.held.pop_front();
        }
        self.held_bytes = self.held.iter().map(|delivery| delivery.payload.len()).sum();
    }

    /// Whether the consumer is ending, so that the queue takes back its unsent deliveries.
    pub(super) fn is_ending(&self) -> bool {
        self.is_ending
    }

    /// Drops the buffered messages of a consumer that ends. The caller tells the queue to take back the unsent
    /// deliveries.
    pub(super) fn end(&mut self) {
        self.is_ending = true;
        self.held.clear();
        self.held_bytes = 0;
    }
}

impl QueueClient {
    /// Permits a new consumer to read ahead. `limit` is its prefetch limit.
    #[inline]
    pub fn permit_read_ahead(&mut self, consumer: u32, limit: u32) {
        if let Some(consumer_state) = self.consumers.get_mut(&consumer) {
            consumer_state.read_ahead = ReadAhead::new(limit);
        }
    }

    pub(super) fn read_ahead(&mut self, consumer: u32) -> Option<&mut ReadAhead> {
        self.consumers.get_mut(&consumer)?.read_ahead.as_mut()
    }

    /// Returns a buffered message whose consumer is now below its prefetch limit. The caller passes it on to the
    /// consumer.
    pub fn next_held(&mut self) -> Option<Delivery> {
        let mut at = 0;
        while let Some(&consumer) = self.holders.get(at) {
            let read_ahead = self.read_ahead(consumer);
            let is_holding = match read_ahead {
                None => false,
                Some(read_ahead) => {
                    if let Some(delivery) = read_ahead.next_held() {
                        return Some(delivery);
                    }
                    read_ahead.is_holding()
                }
            };
            if is_holding {
                at += 1;
            } else {
                self.holders.swap_remove(at);
            }
        }
        None
    }

    /// Whether any consumer might have messages in its read-ahead buffer. Can be true even if none are left.
    #[inline]
    pub fn is_holding(&self) -> bool {
        !self.holders.is_empty()
    }

    /// The total size of the messages in all consumers' read-ahead buffers.
    #[inline]
    pub fn held_bytes(&self) -> usize {
        let holders = self.holders.iter().filter_map(|consumer| self.consumers.get(consumer));
        let read_ahead = holders.filter_map(|consumer_state| consumer_state.read_ahead.as_ref());
        read_ahead.map(ReadAhead::held_bytes).sum()
    }

    /// Sends the queue the new read-ahead of each consumer whose measurement of settlements per commit is complete.
    pub(super) fn finish_measurements(&mut self, now_ms: u64) {
        let applied = self.applied;
        let mut at = 0;
        while let Some(&consumer) = self.measured.get(at) {
            let read_ahead = self.read_ahead(consumer);
            if read_ahead
                .as_ref()
                .is_some_and(|read_ahead| !read_ahead.is_measured(applied))
            {
                at += 1;
                continue;
            }
            let change = read_ahead.and_then(|read_ahead| read_ahead.finish_measurement(now_ms));
            self.measured.swap_remove(at);
            match change {
                None => {}
                Some(Change::TakeBack) => self.take_back(consumer, now_ms),
                Some(Change::Messages(messages)) => {
                    let read_ahead = queue::ReadAhead {
                        consumer,
                        messages,
                        ..queue::ReadAhead::default()
                    };
                    self.push_read_ahead(read_ahead, now_ms);
                }
            }
        }
    }

    /// Asks the queue to take back the buffered messages of consumers whose clients have stopped settling.
    pub(super) fn return_held(&mut self, now_ms: u64) {
        for consumer in self.holders.clone() {
            if self
                .read_ahead(consumer)
                .is_some_and(|read_ahead| read_ahead.has_paused(now_ms))
            {
                self.take_back(consumer, now_ms);
            }
        }
    }

    /// Must be called when the client requeues a message. Gives the unsent deliveries back to the queue, so that the
    /// requeued message can be redelivered before them.
    pub(super) fn returned(&mut self, consumer: u32, now_ms: u64) {
        if self
            .read_ahead(consumer)
            .is_some_and(|read_ahead| read_ahead.may_exceed && !read_ahead.is_taking_back && !read_ahead.is_ending)
        {
            self.take_back(consumer, now_ms);
        }
    }

    /// Asks the queue to take back everything that the consumer's client was not sent.
    fn take_back(&mut self, consumer: u32, now_ms: u64) {
        let Some(read_ahead) = self.read_ahead(consumer) else {
            return;
        };
        read_ahead.take_back(now_ms);
        let take_back_after = Some(read_ahead.last_sent());
        let seq = self.take_back_after(consumer, take_back_after, now_ms);
        self.requests.push_back(PendingRequest {
            seq,
            asked: RequestKind::TakeBack(consumer),
            channel: ChannelId::default(),
            since_ms: now_ms,
        });
    }

    /// Handles the reply to [`QueueClient::take_back`].
    pub(super) fn taken_back(&mut self, seq: u64, through: u64, now_ms: u64) {
        let Some(at) = self.find_request(seq) else { return };
        let Some(PendingRequest {
            asked: RequestKind::TakeBack(consumer),
            ..
        }) = self.requests.remove(at)
        else {
            return;
        };
        self.progress_ms = now_ms;
        let Some(consumer_state) = self.consumers.get_mut(&consumer) else {
            return;
        };
        consumer_state.next = consumer_state.next.max(through.saturating_add(1));
        if let Some(read_ahead) = &mut consumer_state.read_ahead {
            read_ahead.taken_back(through);
        }
    }

    /// Disables a consumer's read-ahead, because the channel-wide prefetch limit applies to the consumer from now on.
    pub(super) fn forbid_read_ahead(&mut self, consumer: u32, now_ms: u64) {
        let Some(read_ahead) = self.read_ahead(consumer) else {
            return;
        };
        read_ahead.forbid();
        if read_ahead.is_in_use() && !read_ahead.is_taking_back {
            self.take_back(consumer, now_ms);
        }
    }

    /// Must be called when a consumer ends. If the queue may have delivered more than the client was sent, returns the
    /// number of the last delivery that the client was sent: the queue has to take back the later ones.
    pub(super) fn end_read_ahead(&mut self, consumer: u32) -> Option<u64> {
        let read_ahead = self.read_ahead(consumer)?;
        if !read_ahead.is_ending() && !read_ahead.is_in_use() {
            return None;
        }
        read_ahead.end();
        Some(read_ahead.last_sent())
    }

    /// Must be called when the session ends. Tells the queue each consumer's last delivery that was sent to the client,
    /// so that the later ones do not count as delivered when the queue removes the session.
    pub fn end_session(&mut self, now_ms: u64) {
        let mut consumers: Vec<u32> = self.consumers.keys().copied().collect();
        consumers.sort_unstable();
        for consumer in consumers {
            if let Some(sent_through) = self.end_read_ahead(consumer) {
                let read_ahead = queue::ReadAhead {
                    consumer,
                    sent_through: Some(sent_through),
                    ..queue::ReadAhead::default()
                };
                self.push_read_ahead(read_ahead, now_ms);
            }
        }
    }

    pub(super) fn take_back_after(&mut self, consumer: u32, take_back_after: Option<u64>, now_ms: u64) -> u64 {
        let read_ahead = queue::ReadAhead {
            consumer,
            take_back_after,
            ..queue::ReadAhead::default()
        };
        self.push_read_ahead(read_ahead, now_ms)
    }

    fn push_read_ahead(&mut self, read_ahead: queue::ReadAhead, now_ms: u64) -> u64 {
        self.push_command(now_ms, 0, |batch| batch.push(&Command::ReadAhead(read_ahead)))
    }
}

#[cfg(test)]
mod tests;
