//! The bookkeeping of one channel: publishes that wait for their confirms, deliveries that wait for their settlement,
//! and the statistics of both.
//!
//! Publishes and deliveries are each numbered from 1. The protocol owns one [`Ledger`] for each channel and passes the
//! session in, so that the message path needs no lookup to find it.

use bytes::Bytes;
use warren_core::metadata::{Access, Kind};
use warren_core::output::Output;
use warren_core::queue::client::ChannelId;
use warren_proto::record::{Delivery, NumberRange, Outcome as Settlement, Publish};

pub use self::links::Modification;
use super::confirm::{Confirm, Confirms};
use super::content::Content;
use super::publish::{Message, Sent, Targets};
use super::unacked::{Unacked, UnackedMessage};
use super::{Answer, Consumer, Event, Got, NackCause, Reason, Refusal, Session};
use crate::statistics::{ChannelTally, ClientGauges, RoutingOutcome};

mod links;

/// Visiting this many unsettled deliveries counts as one step of [`Session::work`].
pub(super) const ENTRIES_PER_STEP: usize = 16;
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
    Refused(NackCause),
    /// The queue has ended, and may not have received the publishes.
    Lost,
}

/// Selects unsettled deliveries by their delivery tags.
#[derive(Clone, Copy, Debug)]
pub enum Tags {
    One(u64),
    /// The delivery with this tag and all earlier ones.
    Through(u64),
    /// The deliveries from the first tag to the second, both included, as far as they are unsettled.
    Range(u64, u64),
    All,
}

/// A delivery on its way to the client.
#[derive(Clone, Copy, Debug)]
pub(super) struct Receipt {
    pub(super) consumer: u32,
    pub(super) group: u64,
    /// The message's number in the queue. Only set if writing it to the socket acknowledges it (no-ack).
    pub(super) message: Option<u64>,
    /// The message's size as the queue counts it.
    pub(super) len: u32,
}

impl Ledger {
    pub(super) fn new(channel: ChannelId) -> Self {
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

    #[inline]
    pub fn channel(&self) -> ChannelId {
        self.channel
    }

    /// Every publish from now on gets a sequence number and a confirm.
    pub fn enable_confirms(&mut self) {
        self.confirms.get_or_insert_default();
    }

    pub fn is_confirming(&self) -> bool {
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
        let number = self.confirms.as_mut().map(|confirms| confirms.publish(targets.queue_count()));
        let sent = session.send(self.channel, message, targets, own_number.or(number));
        let outcome = match sent.is_routed {
            true => RoutingOutcome::Routed(targets.groups.len()),
            false if mandatory => RoutingOutcome::Returned,
            false => RoutingOutcome::Dropped,
        };
        let size = message.body.iter().map(Bytes::len).sum();
        self.tally.publish(&mut session.tally, message.exchange, &targets.groups, size, outcome, number);
        sent
    }

    /// Sends a routed message that gets no sequence number and no confirm, even in confirm mode.
    pub fn publish_unconfirmed(&mut self, session: &mut Session, message: &Message<'_>, targets: &Targets) -> Sent {
        let confirms = self.confirms.take();
        let sent = self.publish(session, message, targets, false, None);
        self.confirms = confirms;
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
        let message = Publish { is_moved: true, ..message };
        let (confirm, now_ms) = (number.map(|number| (self.channel, number)), session.now_ms);
        session.queues.client(group).publish(&message, confirm, now_ms);
        self.tally.publish(&mut session.tally, "", &[group].into(), size, RoutingOutcome::Routed(1), number);
        Ok(())
    }

    /// Records one queue's outcome for the publishes with these sequence numbers.
    pub fn on_publish_outcome(&mut self, range: NumberRange, outcome: PublishOutcome) {
        let Some(confirms) = &mut self.confirms else { return };
        for number in range.numbers() {
            match outcome {
                PublishOutcome::Stored => confirms.confirmed(number),
                PublishOutcome::Refused(cause) => confirms.refused(number, cause),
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
        self.tally.confirm(&mut session.tally, confirms.acked(), confirms.lowest());
        confirms.drain(out);
    }

    /// Assigns the next delivery tag.
    pub fn next_tag(&mut self) -> u64 {
        self.last_tag += 1;
        self.last_tag
    }

    /// Records a delivery to a consumer, and calls `write` with its delivery tag and content, unless the consumer has
    /// ended or the message is unreadable. Returns whether the client has to settle a delivery.
    #[inline]
    pub fn deliver(
        &mut self,
        session: &mut Session,
        delivery: &Delivery,
        write: impl FnOnce(&mut Output, &Consumer, u64, &Content<'_>),
    ) -> bool {
        let Some(consumer) = session.consumers.by_id.get(&delivery.consumer) else {
            return false;
        };
        let (group, kind, no_ack) = (consumer.group, consumer.kind, consumer.no_ack);
        let Some(content) = Content::of(delivery, kind, session.sent_ms()) else {
            session.settle(Settlement::Discard, group, delivery.seq, delivery.consumer);
            return false;
        };
        write(&mut session.io.output, consumer, self.next_tag(), &content);
        let counted = self.tally.queue(&mut session.tally, group, kind);
        counted.deliver += u64::from(!no_ack);
        counted.deliver_no_ack += u64::from(no_ack);
        counted.redeliver += u64::from(delivery.redelivered);
        self.record(session, delivery, group, kind, no_ack);
        session.track_delivery(Receipt {
            consumer: delivery.consumer,
            group,
            message: no_ack.then_some(delivery.seq),
            len: u32::try_from(delivery.payload.len()).unwrap_or(u32::MAX),
        });
        !no_ack
    }

    /// Records the message that answers a get, and returns its delivery tag and content. If it is unreadable,
    /// [`Answer::Empty`] follows.
    pub fn got<'a>(&mut self, session: &mut Session, got: &'a Got) -> Option<(u64, Content<'a>)> {
        let &Got { ref delivery, group, kind, no_ack, .. } = got;
        let Some(content) = Content::of(delivery, kind, session.sent_ms()) else {
            session.settle(Settlement::Discard, group, delivery.seq, 0);
            session.events.push_back(Event::Answered(self.channel, Ok(Answer::Empty(group, kind))));
            return None;
        };
        let tag = self.next_tag();
        let counted = self.tally.queue(&mut session.tally, group, kind);
        counted.get += u64::from(!no_ack);
        counted.get_no_ack += u64::from(no_ack);
        counted.redeliver += u64::from(delivery.redelivered);
        self.record(session, delivery, group, kind, no_ack);
        Some((tag, content))
    }

    /// Counts a get that found its queue empty, for the statistics.
    pub fn got_nothing(&mut self, session: &mut Session, group: u64, kind: Kind) {
        self.tally.queue(&mut session.tally, group, kind).get_empty += 1;
    }

    /// Keeps a delivery under the last delivery tag until it is settled, and copies it to the firehose.
    #[inline]
    fn record(&mut self, session: &mut Session, delivery: &Delivery, group: u64, kind: Kind, no_ack: bool) {
        if !no_ack {
            let message =
                UnackedMessage { group, seq: delivery.seq, consumer: delivery.consumer, kind, is_timed_out: false };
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
        let steps = take(&mut self.unacked, tags, |_, message| {
            settle(&mut self.tally, session, outcome, message);
            each(message.consumer);
        })?;
        session.add_work(steps);
        self.count_memory(session);
        Ok(())
    }

    /// Removes deliveries without telling their queues. [`Ledger::settle_taken`] or [`Ledger::restore`] must follow.
    pub fn take(
        &mut self,
        session: &mut Session,
        tags: Tags,
        mut each: impl FnMut(u64, UnackedMessage),
    ) -> Result<(), Refusal> {
        let steps = take(&mut self.unacked, tags, |tag, message| {
            self.taken += 1;
            each(tag, message);
        })?;
        session.add_work(steps);
        self.count_memory(session);
        Ok(())
    }

    /// Settles a delivery that [`Ledger::take`] has removed. Returns whether its queue will be told.
    pub fn settle_taken(&mut self, session: &mut Session, outcome: Settlement, message: UnackedMessage) -> bool {
        self.taken -= 1;
        self.count_memory(session);
        settle(&mut self.tally, session, outcome, message)
    }

    /// Puts back all deliveries that [`Ledger::take`] has removed and that were not settled.
    pub fn restore(&mut self, session: &mut Session, taken: impl Iterator<Item = (u64, UnackedMessage)>) {
        self.unacked.restore(taken);
        session.add_work(std::mem::take(&mut self.taken));
        self.count_memory(session);
    }

    /// Ends the channel's consumers, settles its unsettled deliveries with `outcome`, and forgets its publishes and its
    /// request.
    pub fn close(&mut self, session: &mut Session, consumers: impl IntoIterator<Item = u32>, outcome: Settlement) {
        self.confirms = None;
        session.operations.remove(&self.channel);
        let consumers: Vec<u32> = consumers.into_iter().collect();
        if self.unacked.len() > 0 {
            // The consumers are stopped first, or the queues would deliver requeued messages to them again.
            for consumer in &consumers {
                session.set_allowance(*consumer, Some(0));
            }
            self.unacked.take_all(|_, message| {
                if !message.is_timed_out {
                    session.settle(outcome, message.group, message.seq, message.consumer);
                }
            });
        }
        self.unacked = Unacked::default();
        self.count_memory(session);
        // Messages that the client was not sent return to their queues with an unchanged delivery count.
        for id in consumers {
            if let Some(consumer) = session.consumers.remove(&id) {
                session.ack_unwritten(id, &consumer);
                session.ask_to_cancel(self.channel, consumer.group, id, true);
            }
        }
    }

    /// The consumer id of each unsettled delivery to a consumer.
    pub fn unsettled_consumers(&self) -> impl Iterator<Item = u32> {
        self.unacked.consumers()
    }

    /// Number of deliveries that the client has not settled.
    pub fn unsettled(&self) -> u64 {
        self.unacked.len() as u64
    }

    /// Number of publishes that wait for their confirms.
    pub fn unconfirmed(&self) -> u64 {
        self.confirms.as_ref().map_or(0, Confirms::unfinished_len) as u64
    }

    /// The gauges of a channel with so many consumers, as far as its ledger tracks them.
    pub fn gauges(&self, consumers: usize) -> ClientGauges {
        ClientGauges {
            channels: 1,
            consumers: consumers as u64,
            publishers: self.tally.has_published.into(),
            messages_unacknowledged: self.unsettled(),
            messages_unconfirmed: self.unconfirmed(),
            ..ClientGauges::default()
        }
    }

    /// Adds the channel to the session's report for the node's statistics.
    pub fn report(&mut self, session: &mut Session, gauges: ClientGauges) {
        self.tally.report(&mut session.tally, self.channel, gauges);
    }
}

impl Session {
    /// Forgets a channel, after [`Ledger::close`] or [`Event::Ended`].
    pub fn drop_channel(&mut self, ledger: Ledger) {
        self.unsettled_bytes -= ledger.counted_bytes;
        self.tally.end_channel(ledger.tally);
        self.set_channels(self.channels - 1);
    }

    /// The memory in which the ledgers track unsettled deliveries.
    pub fn unsettled_bytes(&self) -> usize {
        self.unsettled_bytes
    }
}

/// Removes deliveries, and returns the steps of work that the search for them has taken.
fn take(unacked: &mut Unacked, tags: Tags, mut each: impl FnMut(u64, UnackedMessage)) -> Result<usize, Refusal> {
    let unknown = |tag: u64| Refusal::new(Reason::PreconditionFailed, format!("unknown delivery tag {tag}"));
    match tags {
        Tags::One(tag) => each(tag, unacked.take(tag).ok_or_else(|| unknown(tag))?),
        Tags::Through(tag) => {
            let is_known = unacked.take_through(tag, each);
            if !is_known {
                return Err(unknown(tag));
            }
        }
        Tags::Range(first, last) => {
            let visited = unacked.take_if(first, last, |tag, message| {
                each(tag, *message);
                true
            });
            return Ok(visited / ENTRIES_PER_STEP);
        }
        Tags::All => unacked.take_all(each),
    }
    Ok(0)
}

#[inline]
fn settle(tally: &mut ChannelTally, session: &mut Session, outcome: Settlement, message: UnackedMessage) -> bool {
    if message.is_timed_out {
        session.settle_timed_out(message.consumer);
        return false;
    }
    if outcome == Settlement::Ack {
        tally.queue(&mut session.tally, message.group, message.kind).ack += 1;
    }
    session.settle(outcome, message.group, message.seq, message.consumer)
}
