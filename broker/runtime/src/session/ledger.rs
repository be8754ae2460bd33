//! The bookkeeping of one channel: publishes that wait for their confirms, deliveries that wait for their settlement,
//! and the statistics of both.
//!
//! Publishes and deliveries are each numbered from 1. The protocol owns one [`Ledger`] for each channel and passes the
//! session in, so that the message path needs no lookup to find it.

use bytes::Bytes;
use warren_core::metadata::{Access, Kind};
use warren_core::queue::client::ChannelId;
use warren_proto::record::{Delivery, NumberRange, Outcome as Settlement, Publish};

use super::confirm::{Confirm, Confirms};
use super::content::Content;
use super::publish::{Message, Sent, Targets};
use super::unacked::{Unacked, UnackedMessage};
use super::{Answer, Consumer, Operation, Progress, Reason, Refusal, Session};
use crate::statistics::{ChannelGauges, ChannelReport, ChannelTally, RoutingOutcome, SessionQuota};

/// The bytes that the caller of [`Ledger::take`] needs to store one delivery with its tag and outcome.
const TAKEN_BYTES: usize = size_of::<(Settlement, u64, UnackedMessage)>();

/// One channel's unconfirmed publishes and unsettled deliveries.
#[derive(Debug)]
pub struct Ledger {
    channel: ChannelId,
    /// The publishes that wait for confirms; `None` unless the channel is in confirm mode.
    confirms: Option<Confirms>,
    /// The delivery tag of the last delivery.
    last_tag: u64,
    unacked: Unacked,
    /// Number of deliveries that [`Ledger::take`] has removed, and that are neither settled nor restored yet.
    taken: usize,
    /// This channel's part of [`Session::unsettled_bytes`].
    counted_bytes: usize,
    tally: ChannelTally,
}

/// The outcome of publishes in one of their target queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PublishOutcome {
    Stored,
    /// The queue has refused the publishes, or has not answered in time.
    Refused,
    /// The queue has ended, and may not have received the publishes.
    Lost,
}

/// Selects unsettled deliveries by their delivery tags.
#[derive(Clone, Copy, Debug)]
pub enum Tags {
    One(u64),
    /// The delivery with this tag and all earlier ones.
    Through(u64),
    All,
}

/// A delivery on its way to the client. The protocol passes it to [`Session::delivered`] once it is written.
#[derive(Clone, Copy, Debug)]
pub struct Receipt {
    pub(super) consumer: u32,
    pub(super) group: u64,
    /// The message's number in the queue. Only set if writing it to the socket acknowledges it (no-ack).
    pub(super) message: Option<u64>,
    /// The message's size as the queue counts it.
    pub(super) len: u32,
}

impl Receipt {
    /// Whether the client has to settle the delivery.
    pub(crate) fn needs_settlement(&self) -> bool {
        self.message.is_none()
    }
}

/// What to do with a single message that was fetched from a queue.
pub enum GetResult<'a> {
    /// The client gets this message, with this delivery tag.
    Message(u64, Content<'a>),
    /// The client does not get the message, for example because it was read to copy an exchange's history.
    Other(Progress),
}

impl Ledger {
    pub fn new(channel: ChannelId) -> Self {
        Self {
            channel,
            confirms: None,
            last_tag: 0,
            unacked: Unacked::default(),
            taken: 0,
            counted_bytes: 0,
            tally: ChannelTally::default(),
        }
    }

    /// Every publish from now on gets a sequence number and a confirm.
    pub fn enable_confirms(&mut self) {
        self.confirms.get_or_insert_default();
    }

    pub(crate) fn is_confirming(&self) -> bool {
        self.confirms.is_some()
    }

    /// Sends a routed message to its queues. If it is `mandatory` and has no queue, the caller must tell the publisher.
    /// A caller that collects the queues' outcomes itself, as a transaction does, passes its own sequence number in
    /// `own_number` and must not enable confirms.
    #[inline]
    pub fn publish(
        &mut self,
        session: &mut Session,
        message: &Message<'_>,
        targets: &Targets,
        mandatory: bool,
        own_number: Option<u64>,
    ) -> Sent {
        let number = self
            .confirms
            .as_mut()
            .map(|confirms| confirms.publish(targets.queue_count()));
        let sent = session.send(self.channel, message, targets, own_number.or(number));
        let outcome = match sent.is_routed {
            true => RoutingOutcome::Routed(targets.groups.len()),
            false if mandatory => RoutingOutcome::Returned,
            false => RoutingOutcome::Dropped,
        };
        let size = message.body.iter().map(Bytes::len).sum();
        self.tally.publish(
            &mut session.tally,
            message.exchange,
            &targets.groups,
            size,
            outcome,
            number,
        );
        sent
    }

    /// Writes a message from another queue straight into `queue`, as it is: no exchange routes it, and none of its
    /// properties is interpreted. Needs the permission that publishing to the queue by its name needs. The caller must
    /// keep the original until the confirm has arrived.
    pub fn put(&mut self, session: &mut Session, queue: &str, message: Publish<'_>) -> Result<(), Refusal> {
        session.allow(Access::Write, "exchange", "")?;
        let group = session.catalog().expect_queue(&session.vhost, queue)?.group;
        let number = self.confirms.as_mut().map(|confirms| confirms.publish(1));
        let size = message.body.iter().map(Bytes::len).sum();
        let message = Publish {
            is_moved: true,
            ..message
        };
        let (confirm, now_ms) = (number.map(|number| (self.channel, number)), session.now_ms);
        session.queues.client(group).publish(&message, confirm, now_ms);
        self.tally.publish(
            &mut session.tally,
            "",
            &[group].into(),
            size,
            RoutingOutcome::Routed(1),
            number,
        );
        Ok(())
    }

    /// Records one queue's outcome for the publishes with these sequence numbers.
    pub fn on_publish_outcome(&mut self, range: NumberRange, outcome: PublishOutcome) {
        let Some(confirms) = &mut self.confirms else { return };
        for number in range.numbers() {
            match outcome {
                PublishOutcome::Stored => confirms.confirmed(number),
                PublishOutcome::Refused => confirms.refused(number),
                PublishOutcome::Lost => confirms.lost(number),
            }
        }
    }

    /// Whether [`Ledger::take_confirms`] would return any confirms.
    pub fn has_confirms(&self) -> bool {
        self.confirms.as_ref().is_some_and(Confirms::is_ready)
    }

    /// Appends the confirms that have become due to `out`. The client must get them in this order.
    pub fn take_confirms(&mut self, session: &mut Session, out: &mut Vec<Confirm>) {
        let Some(confirms) = &mut self.confirms else { return };
        self.tally
            .confirm(&mut session.tally, confirms.acked(), confirms.lowest());
        confirms.drain(out);
    }

    /// Assigns the next delivery tag.
    pub(crate) fn next_tag(&mut self) -> u64 {
        self.last_tag += 1;
        self.last_tag
    }

    /// Records a delivery to a consumer, and calls `write` with its delivery tag and content. Returns `None` without
    /// calling `write` if the consumer has ended or the message is unreadable.
    #[inline]
    pub fn deliver(
        &mut self,
        session: &mut Session,
        delivery: &Delivery,
        write: impl FnOnce(&Consumer, u64, &Content<'_>),
    ) -> Option<Receipt> {
        let consumer = session.consumers.get(&delivery.consumer)?;
        let (group, kind, no_ack) = (consumer.group, consumer.kind, consumer.no_ack);
        let Some(content) = Content::of(delivery, kind) else {
            session.settle(Settlement::Discard, group, delivery.seq, delivery.consumer);
            return None;
        };
        write(consumer, self.next_tag(), &content);
        self.tally
            .deliver(&mut session.tally, group, kind, no_ack, delivery.redelivered);
        self.record(session, delivery, group, kind, no_ack);
        Some(Receipt {
            consumer: delivery.consumer,
            group,
            message: no_ack.then_some(delivery.seq),
            len: u32::try_from(delivery.payload.len()).unwrap_or(u32::MAX),
        })
    }

    /// Handles the message that the queue with group id `group` sent in reply to a request for one message. If
    /// `operation` is a get, records the delivery and returns its tag and content. If it copies an exchange's history,
    /// continues the copy. Any other operation stays pending, and the message is given back to the queue.
    pub fn got<'a>(
        &mut self,
        session: &mut Session,
        operation: Operation,
        group: u64,
        delivery: &'a Delivery,
    ) -> GetResult<'a> {
        let (kind, no_ack) = match operation {
            Operation::Get { queue, no_ack, .. } => (queue.kind, no_ack),
            Operation::CopyHistory(history) => {
                return GetResult::Other(session.copy_history(self.channel, history, delivery));
            }
            operation => {
                session.give_back(group, delivery);
                return GetResult::Other(Progress::Pending(operation));
            }
        };
        let Some(content) = Content::of(delivery, kind) else {
            session.settle(Settlement::Discard, group, delivery.seq, 0);
            return GetResult::Other(Progress::Done(Answer::Empty(group, kind)));
        };
        let tag = self.next_tag();
        self.tally
            .got(&mut session.tally, group, kind, no_ack, delivery.redelivered);
        self.record(session, delivery, group, kind, no_ack);
        GetResult::Message(tag, content)
    }

    /// Counts a get that found its queue empty, for the statistics.
    pub fn got_nothing(&mut self, session: &mut Session, group: u64, kind: Kind) {
        self.tally.count_get_empty(&mut session.tally, group, kind);
    }

    /// Keeps a delivery under the last delivery tag until it is settled, and copies it to the firehose.
    #[inline]
    fn record(&mut self, session: &mut Session, delivery: &Delivery, group: u64, kind: Kind, no_ack: bool) {
        if !no_ack {
            let message = UnackedMessage {
                group,
                seq: delivery.seq,
                consumer: delivery.consumer,
                kind,
            };
            self.unacked.push(self.last_tag, message);
            self.count_memory(session);
        }
        if session.is_traced {
            session.trace_delivery(self.channel, group, &delivery.payload, delivery.redelivered);
        }
    }

    /// Updates [`Session::unsettled_bytes`]. Must follow each change of `unacked` or `taken`.
    #[inline]
    fn count_memory(&mut self, session: &mut Session) {
        let bytes = self.unacked.bytes() + self.taken * TAKEN_BYTES;
        if bytes != self.counted_bytes {
            session.unsettled_bytes = session.unsettled_bytes + bytes - self.counted_bytes;
            self.counted_bytes = bytes;
        }
    }

    /// Settles deliveries with their queues, and calls `each` with the consumer id of each.
    #[inline]
    pub fn settle(
        &mut self,
        session: &mut Session,
        tags: Tags,
        outcome: Settlement,
        mut each: impl FnMut(u32),
    ) -> Result<(), Refusal> {
        take(&mut self.unacked, tags, |_, message| {
            settle(&mut self.tally, session, outcome, message);
            each(message.consumer);
        })?;
        self.count_memory(session);
        Ok(())
    }

    /// Removes deliveries without telling their queues. [`Ledger::settle_taken`] or [`Ledger::restore`] must follow.
    pub(crate) fn take(
        &mut self,
        session: &mut Session,
        tags: Tags,
        mut each: impl FnMut(u64, UnackedMessage),
    ) -> Result<(), Refusal> {
        take(&mut self.unacked, tags, |tag, message| {
            self.taken += 1;
            each(tag, message);
        })?;
        self.count_memory(session);
        Ok(())
    }

    /// Settles a delivery that [`Ledger::take`] has removed. Returns whether its queue will be told.
    pub(crate) fn settle_taken(&mut self, session: &mut Session, outcome: Settlement, message: UnackedMessage) -> bool {
        self.taken -= 1;
        self.count_memory(session);
        settle(&mut self.tally, session, outcome, message)
    }

    /// Puts back all deliveries that [`Ledger::take`] has removed and that were not settled.
    pub(crate) fn restore(&mut self, session: &mut Session, taken: impl Iterator<Item = (u64, UnackedMessage)>) {
        self.unacked.restore(taken);
        session.add_work(std::mem::take(&mut self.taken));
        self.count_memory(session);
    }

    /// Ends the channel's consumers, settles its unsettled deliveries with `outcome`, and forgets its publishes.
    pub fn close(&mut self, session: &mut Session, consumers: impl IntoIterator<Item = u32>, outcome: Settlement) {
        self.confirms = None;
        let consumers: Vec<(u32, u64)> = consumers
            .into_iter()
            .filter_map(|id| Some((id, session.consumers.remove(&id)?.group)))
            .collect();
        if self.unacked.len() > 0 {
            // The consumers are stopped first, or the queues would deliver requeued messages to them again.
            for &(consumer, group) in &consumers {
                session.ask_to_stop(self.channel, group, consumer);
            }
            self.unacked.take_all(|_, message| {
                session.settle(outcome, message.group, message.seq, message.consumer);
            });
        }
        self.unacked = Unacked::default();
        self.count_memory(session);
        // Messages that the client was not sent return to their queues with an unchanged delivery count.
        for (consumer, group) in consumers {
            session.ask_to_cancel(self.channel, group, consumer, true);
        }
    }

    /// The consumer id of each unsettled delivery to a consumer.
    pub(crate) fn unsettled_consumers(&self) -> impl Iterator<Item = u32> {
        self.unacked.consumers()
    }

    /// Number of deliveries that the client has not settled.
    pub(crate) fn unsettled(&self) -> u64 {
        self.unacked.len() as u64
    }

    /// Number of publishes that wait for their confirms.
    pub(crate) fn unconfirmed(&self) -> u64 {
        self.confirms.as_ref().map_or(0, Confirms::unfinished_len) as u64
    }

    /// The channel's counters since it was opened.
    pub fn tally(&self) -> &ChannelTally {
        &self.tally
    }

    /// Builds the channel's report for the node's statistics. The caller supplies the `gauges` that the ledger does not
    /// track.
    pub fn report(&mut self, quota: &mut SessionQuota, gauges: ChannelGauges) -> ChannelReport {
        let tally = *self.tally.tally();
        ChannelReport {
            number: self.channel.number,
            opening: self.channel.opening,
            tally,
            items: self.tally.take_items(quota),
            gauges: ChannelGauges {
                messages_unacknowledged: self.unsettled(),
                messages_unconfirmed: self.unconfirmed(),
                publishers: u64::from(tally.published.received > 0),
                ..gauges
            },
        }
    }
}

fn take(unacked: &mut Unacked, tags: Tags, mut each: impl FnMut(u64, UnackedMessage)) -> Result<(), Refusal> {
    let unknown = |tag: u64| Refusal::new(Reason::PreconditionFailed, format!("unknown delivery tag {tag}"));
    match tags {
        Tags::One(tag) => each(tag, unacked.take(tag).ok_or_else(|| unknown(tag))?),
        Tags::Through(tag) => {
            let is_known = unacked.take_through(tag, each);
            if !is_known {
                return Err(unknown(tag));
            }
        }
        Tags::All => unacked.take_all(each),
    }
    Ok(())
}

#[inline]
fn settle(tally: &mut ChannelTally, session: &mut Session, outcome: Settlement, message: UnackedMessage) -> bool {
    if outcome == Settlement::Ack {
        tally.ack(&mut session.tally, message.group, message.kind);
    }
    session.settle(outcome, message.group, message.seq, message.consumer)
}
