//! The bookkeeping of each channel: publishes that wait for their confirms, deliveries that wait
//! for their settlement, and the statistics of both. Publishes and deliveries are each numbered
//! from 1.

use std::collections::BTreeSet;

use bytes::Bytes;
use rustc_hash::FxHashMap;
use warren_directory::direct_reply::AcceptedReply;
use warren_directory::statistics::{ChannelTally, ClientGauges};
use warren_machines::client::ChannelId;
use warren_machines::metadata::Kind;
use warren_model::message::content::Content;
use warren_model::output::Output;
use warren_proto::record::{ChunkHead, Delivery, NumberRange, Outcome};

use super::activity::Activity;
use super::confirm::{Confirm, Confirms};
use super::io::SentDelivery;
use super::prefetch::SharedPrefetch;
use super::transaction::Transaction;
use super::unacked::{Unacked, UnackedMessage};
use super::{DONE, Event, KEPT_SLOTS, NackCause, Operation, Session, Tags};

/// What the session knows of one channel.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) channel: ChannelId,
    /// The publishes that wait for confirms; `None` unless the channel is in confirm mode.
    pub(super) confirms: Option<Confirms>,
    /// The open transaction; `None` unless the channel is in transaction mode.
    pub(super) transaction: Option<Transaction>,
    /// The ids of the channel's consumers.
    pub(super) consumers: BTreeSet<u32>,
    pub(super) prefetch: SharedPrefetch,
    /// The delivery tag of the last delivery.
    last_tag: u64,
    pub(super) unacked: Unacked,
    pub(super) tally: ChannelTally,
    /// This channel's part of [`Ledgers::unsettled_bytes`].
    counted_bytes: usize,
    /// Whether the channel is in [`Ledgers::touched`].
    is_touched: bool,
}

/// The ledgers of a session's open channels.
#[derive(Debug, Default)]
pub(super) struct Ledgers {
    pub(super) by_number: FxHashMap<u16, Box<Ledger>>,
    /// The channels that [`Session::finish_channels`] has to look at.
    touched: Vec<ChannelId>,
    /// The number of channels that were ever opened.
    openings: u32,
    /// The memory in which the ledgers track unsettled deliveries, including those whose settlement
    /// is not committed.
    pub(super) unsettled_bytes: usize,
    /// The memory of the messages in open transactions.
    pub(super) transaction_bytes: usize,
}

impl Ledgers {
    pub(super) fn add(&mut self, number: u16, confirms: Option<Confirms>) -> ChannelId {
        self.openings = self.openings.wrapping_add(1);
        let channel = ChannelId {
            number,
            opening: self.openings,
        };
        let before = self.by_number.insert(
            number,
            Box::new(Ledger {
                channel,
                confirms,
                ..Ledger::default()
            }),
        );
        assert!(
            before.is_none(),
            "a channel is dropped before its number is used again"
        );
        channel
    }

    /// The ledger of a channel, to change it; `None` if the channel was dropped.
    #[inline]
    pub(super) fn get(&mut self, channel: ChannelId) -> Option<&mut Ledger> {
        let ledger = self
            .by_number
            .get_mut(&channel.number)
            .filter(|ledger| ledger.channel == channel)?;
        if !std::mem::replace(&mut ledger.is_touched, true) {
            self.touched.push(channel);
        }
        Some(ledger)
    }

    /// The ledger of a channel that is making a request.
    pub(super) fn requesting(&mut self, channel: ChannelId) -> &mut Ledger {
        self.get(channel)
            .expect("the requests of a dropped channel are ignored")
    }
}

/// The outcome of publishes in one of their target queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PublishOutcome {
    Stored,
    /// The queue has refused the publishes, or has not answered in time.
    Refused(NackCause),
    /// The queue has ended, and may not have received the publishes.
    Lost,
}

/// A message for the client, which the protocol passes to [`Session::deliver`] when the client is
/// ready for it.
#[derive(Debug)]
pub enum Parcel {
    /// A delivery to a consumer.
    Delivery(Delivery),
    /// The answer to a get from the queue with this group id and kind, which has `ready` messages
    /// left.
    Got {
        delivery: Delivery,
        ready: u64,
        group: u64,
        kind: Kind,
        no_ack: bool,
    },
    /// A direct reply.
    Reply(Box<AcceptedReply>),
}

impl Session {
    /// Records that the client gets a message, and calls `write` with the consumer tag, if there is
    /// a consumer, the delivery tag and the content. `None` if the consumer has ended or the
    /// message is unreadable.
    #[inline]
    pub fn deliver<T>(
        &mut self,
        channel: ChannelId,
        parcel: Parcel,
        write: impl FnOnce(&mut Output, &str, u64, &Content<'_>) -> T,
    ) -> Option<T> {
        let ledger = self.ledgers.get(channel)?;
        let sent_ms = self.limits.interceptors.sent_time.then(self.limits.wall_ms);
        let (delivery, consumer_tag, group, kind, no_ack) = match parcel {
            Parcel::Delivery(delivery) => {
                let consumer = self.consumers.get(&delivery.consumer)?;
                (
                    delivery,
                    &*consumer.tag,
                    consumer.group,
                    consumer.kind,
                    consumer.no_ack,
                )
            }
            Parcel::Got {
                delivery,
                group,
                kind,
                no_ack,
                ..
            } => (delivery, "", group, kind, no_ack),
            Parcel::Reply(accepted) => {
                let content = Content::read(&accepted.reply.payload, sent_ms).ok()?;
                let written = write(&mut self.io.output, "", ledger.next_tag(), &content);
                self.track_reply(accepted.guard);
                return Some(written);
            }
        };
        let Delivery {
            seq,
            consumer,
            redelivered,
            ..
        } = delivery;
        let content = match Content::of(&delivery, kind, sent_ms) {
            Ok(content) => content,
            // Queues only store valid messages, so this is a bug of the node that wrote it.
            Err(error) => {
                tracing::error!(message = seq, %error, "a stored message cannot be read");
                self.queues
                    .settle(Outcome::Discard, group, seq, consumer, self.now_ms);
                if consumer == 0 {
                    let empty = self.got_nothing(channel, group, kind);
                    self.proceed(channel, empty);
                }
                return None;
            }
        };
        let tag = ledger.next_tag();
        let written = write(&mut self.io.output, consumer_tag, tag, &content);
        if !no_ack {
            ledger.unacked.push(
                tag,
                UnackedMessage {
                    group,
                    seq,
                    consumer,
                    kind,
                    is_timed_out: false,
                },
            );
            ledger.prefetch.delivered(consumer);
        }
        let counted = ledger.tally.queue(&mut self.tally, group, kind);
        counted.redeliver += u64::from(redelivered);
        match (consumer, no_ack) {
            (0, false) => counted.get += 1,
            (0, true) => counted.get_no_ack += 1,
            (_, false) => counted.deliver += 1,
            (_, true) => counted.deliver_no_ack += 1,
        }
        if consumer > 0 {
            let len = u32::try_from(delivery.payload.len()).unwrap_or(u32::MAX);
            self.track_delivery(SentDelivery {
                consumer,
                group,
                message: no_ack.then_some(seq),
                len,
            });
        }
        if self.is_traced {
            self.trace_delivery(channel, group, &delivery.payload, redelivered);
        }
        Some(written)
    }

    /// Records that the client gets a chunk of a stream, and calls `write` with its head and its
    /// entries.
    pub fn deliver_chunk(
        &mut self,
        channel: ChannelId,
        chunk: &Delivery,
        write: impl FnOnce(&mut Output, ChunkHead, Bytes),
    ) {
        let found = self
            .ledgers
            .get(channel)
            .zip(self.consumers.get(&chunk.consumer));
        let Some(((ledger, consumer), head)) = found.zip(ChunkHead::read(&chunk.payload)) else {
            return;
        };
        write(
            &mut self.io.output,
            head,
            chunk.payload.slice(ChunkHead::LEN..),
        );
        let group = consumer.group;
        let len = u32::try_from(chunk.payload.len()).unwrap_or(u32::MAX);
        ledger
            .tally
            .queue(&mut self.tally, group, Kind::Stream)
            .deliver_no_ack += u64::from(head.messages);
        self.track_delivery(SentDelivery {
            consumer: chunk.consumer,
            group,
            message: None,
            len,
        });
    }

    /// Assigns the next delivery tag to a message that the protocol has made itself.
    pub fn next_tag(&mut self, channel: ChannelId) -> u64 {
        self.ledgers.get(channel).map_or(0, Ledger::next_tag)
    }

    /// Records one queue's outcome for the publishes with these sequence numbers.
    pub(super) fn on_published(
        &mut self,
        channel: ChannelId,
        range: NumberRange,
        mut outcome: PublishOutcome,
    ) {
        let Some(Ledger {
            confirms: Some(confirms),
            ..
        }) = self.ledgers.get(channel)
        else {
            return self.on_committed(channel, range, outcome);
        };
        if let (Some(misses), PublishOutcome::Refused(cause)) = (&mut self.misses, outcome) {
            misses.extend(range.numbers().map(|number| (number, cause)));
            outcome = PublishOutcome::Stored;
        }
        for number in range.numbers() {
            match outcome {
                PublishOutcome::Stored => confirms.confirmed(number),
                PublishOutcome::Refused(cause) => confirms.refused(number, cause),
                PublishOutcome::Lost => confirms.lost(number),
            }
        }
    }

    /// Appends the confirms that have become due to `out`. The client must get them in this order.
    pub fn take_confirms(&mut self, channel: ChannelId, out: &mut Vec<Confirm>) {
        if let Some(Ledger {
            confirms: Some(confirms),
            tally,
            ..
        }) = self.ledgers.get(channel)
            && confirms.is_ready()
        {
            if self.permissions.device.is_some() {
                // A protocol may route a message after its store has confirmed it, which needs all
                // bindings so far.
                self.io.required = self.view.required();
            }
            tally.confirm(&mut self.tally, confirms.acked(), confirms.lowest());
            confirms.drain(out);
        }
    }

    /// Does once for each changed channel what would be too costly for each message: counts its
    /// memory, announces its confirms, and divides its prefetch limit again.
    pub(super) fn finish_channels(&mut self) {
        let mut touched = std::mem::take(&mut self.ledgers.touched);
        touched.retain(|&channel| {
            self.rebalance(channel);
            let Some(ledger) = self.ledgers.get(channel) else {
                return false;
            };
            if ledger.confirms.as_ref().is_some_and(Confirms::is_ready) {
                self.events.push_back(Event::ConfirmsDue(channel));
            }
            let is_in_force = matches!(self.operations.get(&channel), Some(Operation::Prefetch))
                && !ledger.prefetch.is_lowering();
            // A queue does not report that it has become empty, so every turn rebalances while a
            // consumer has a backlog.
            let stays = ledger.prefetch.may_rebalance();
            ledger.is_touched = stays;
            let bytes = ledger.unacked.bytes()
                + ledger
                    .transaction
                    .as_ref()
                    .map_or(0, Transaction::settled_bytes);
            let before = std::mem::replace(&mut ledger.counted_bytes, bytes);
            self.ledgers.unsettled_bytes = self.ledgers.unsettled_bytes + bytes - before;
            if is_in_force {
                self.resume(channel, |_, _| DONE);
            }
            stays
        });
        touched.shrink_to(KEPT_SLOTS);
        self.ledgers.touched = touched;
    }

    /// Ends the channel's consumers, rolls its transaction back, settles its unsettled deliveries
    /// with `outcome`, and forgets its publishes and its request. The channel counts for the limits
    /// until it is dropped.
    pub fn close_channel(&mut self, channel: ChannelId, outcome: Outcome) {
        self.undo_transaction(channel);
        self.operations.remove(&channel);
        let Some(ledger) = self.ledgers.get(channel) else {
            return;
        };
        ledger.confirms = None;
        ledger.transaction = None;
        ledger.prefetch = SharedPrefetch::default();
        let consumers = ledger.consumers.clone();
        let mut unacked = std::mem::take(&mut ledger.unacked);
        if unacked.len() > 0 {
            // The consumers are stopped first, or the queues would deliver requeued messages to
            // them again.
            for consumer in &consumers {
                self.set_allowance(*consumer, Some(0));
            }
            unacked.take(Tags::All, |_, message| {
                if !message.is_timed_out {
                    self.queues.settle(
                        outcome,
                        message.group,
                        message.seq,
                        message.consumer,
                        self.now_ms,
                    );
                }
            });
        }
        // Messages that the client was not sent return to their queues with an unchanged delivery
        // count.
        for consumer in consumers {
            self.stop_consumer(consumer, true);
        }
        self.queues.hurry_settlements(self.now_ms);
    }

    /// Forgets a closed channel. The session drops all channels itself when it ends.
    pub fn drop_channel(&mut self, channel: ChannelId) {
        let Some(ledger) = self.ledgers.get(channel) else {
            return;
        };
        self.tally.end_channel(std::mem::take(&mut ledger.tally));
        self.ledgers.unsettled_bytes -= ledger.counted_bytes;
        self.ledgers.by_number.remove(&channel.number);
        self.note(|| Activity::ChannelClosed(channel.number));
        // Dropped channels are no longer counted, so their slots must not stay allocated.
        self.ledgers
            .by_number
            .shrink_to(4 * self.ledgers.by_number.len());
        self.operations.remove(&channel);
        self.count_channels();
    }

    /// The memory in which the ledgers track unsettled deliveries.
    pub fn unsettled_bytes(&self) -> usize {
        self.ledgers.unsettled_bytes
    }
}

impl Ledger {
    fn next_tag(&mut self) -> u64 {
        self.last_tag += 1;
        self.last_tag
    }

    /// Completes the gauges that only the protocol knows.
    pub(super) fn gauges(&self, of_protocol: ClientGauges) -> ClientGauges {
        let (messages_uncommitted, acks_uncommitted) =
            self.transaction.as_ref().map_or((0, 0), Transaction::len);
        ClientGauges {
            channels: 1,
            publishers: self.tally.has_published.into(),
            messages_unacknowledged: self.unacked.len() as u64,
            messages_unconfirmed: self.confirms.as_ref().map_or(0, Confirms::unfinished_len) as u64,
            messages_uncommitted,
            acks_uncommitted,
            global_prefetch_count: self.prefetch.limit().into(),
            ..of_protocol
        }
    }
}
