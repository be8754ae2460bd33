//! The bookkeeping of each channel: publishes that wait for their confirms, deliveries that wait
//! for their settlement, and the statistics of both. Publishes and deliveries are each numbered
//! from 1.
//!
//! That record of one channel is its *ledger*. To *settle* a delivery is to ack, nack or reject it.
//! A *turn* is one pass in which a session handles what is waiting for it, such as the bytes of one
//! socket read. The *protocol* is the code that translates between the client's wire protocol and
//! the session. A *group id* identifies a queue in the cluster.

use std::collections::BTreeSet;

use bytes::Bytes;
use rustc_hash::FxHashMap;
use warren_cluster::GroupId;
use warren_directory::direct_reply::AcceptedReply;
use warren_directory::statistics::{ChannelCounters, ClientGauges, SessionCounters};
use warren_machines::client::ChannelId;
use warren_machines::metadata::{Catalog, Kind};
use warren_model::message::content::DeliveryContent;
use warren_model::message::marks::MessageName;
use warren_model::output::Output;
use warren_proto::record::{Delivery, NumberRange, Outcome, StreamChunkHeader, numbering_epoch};
use warren_proto::version;

use super::activity::Activity;
use super::confirm::{Confirm, Confirms};
use super::consume::UnsettledPolicy;
use super::io::OutgoingDelivery;
use super::prefetch::SharedPrefetch;
use super::transaction::Transaction;
use super::unacked::{UnackedDeliveries, UnackedMessage};
use super::{
    DONE, Event, NO_CONSUMER, NackCause, PendingOperation, RETAINED_BUFFER_CAPACITY, Session,
    TagSelection,
};

/// The session's record of one channel: its unconfirmed publishes, unsettled deliveries, consumers
/// and statistics.
#[derive(Debug, Default)]
pub(super) struct ChannelLedger {
    pub(super) channel: ChannelId,
    /// The publishes that wait for confirms; `None` unless the channel is in confirm mode.
    pub(super) confirms: Option<Confirms>,
    /// The open transaction; `None` unless the channel is in transaction mode.
    pub(super) transaction: Option<Transaction>,
    /// The ids of the channel's consumers.
    pub(super) consumers: BTreeSet<u32>,
    /// The prefetch limit for the whole channel, and its division among the consumers.
    pub(super) shared_prefetch: SharedPrefetch,
    /// The delivery tag of the last delivery.
    last_delivery_tag: u64,
    pub(super) unacked: UnackedDeliveries,
    /// The channel's counters for the node's statistics.
    pub(super) statistics: ChannelCounters,
    /// This channel's part of [`ChannelLedgers::unsettled_bytes`].
    unsettled_bytes: usize,
    /// Whether the channel is in [`ChannelLedgers::dirty_channels`].
    is_dirty: bool,
}

/// The records of a session's open channels, with totals of their memory.
#[derive(Debug, Default)]
pub(super) struct ChannelLedgers {
    pub(super) by_channel_number: FxHashMap<u16, Box<ChannelLedger>>,
    /// The channels that may have changed in this turn, which [`Session::update_dirty_channels`]
    /// has to look at.
    dirty_channels: Vec<ChannelId>,
    /// The number of channels that the session has ever opened. It distinguishes channels that
    /// reuse a channel number.
    opened_count: u32,
    /// The bytes of memory used to track the unsettled deliveries of all channels, including
    /// deliveries whose settlement waits in a transaction.
    pub(super) unsettled_bytes: usize,
    /// The bytes of memory that the messages in all open transactions take.
    pub(super) transaction_bytes: usize,
}

impl ChannelLedgers {
    /// Adds the record of a new channel, and returns the channel's id. No open channel may have
    /// this `number`.
    pub(super) fn add(&mut self, number: u16, confirms: Option<Confirms>) -> ChannelId {
        self.opened_count = self.opened_count.wrapping_add(1);
        let channel = ChannelId {
            number,
            open_serial: self.opened_count,
        };
        let ledger = ChannelLedger {
            channel,
            confirms,
            ..ChannelLedger::default()
        };
        let replaced = self.by_channel_number.insert(number, Box::new(ledger));
        assert!(
            replaced.is_none(),
            "a channel is dropped before its number is used again"
        );
        channel
    }

    /// The record of a channel; `None` if the channel was dropped. Marks the channel as changed, so
    /// that [`Session::update_dirty_channels`] looks at it when the turn ends.
    #[inline]
    pub(super) fn get_mut(&mut self, channel: ChannelId) -> Option<&mut ChannelLedger> {
        let ledger = self.by_channel_number.get_mut(&channel.number)?;
        if ledger.channel != channel {
            // A later channel has the same number.
            return None;
        }
        if !ledger.is_dirty {
            ledger.is_dirty = true;
            self.dirty_channels.push(channel);
        }
        Some(ledger)
    }

    /// The record of a channel that is making a request, and so must still be open.
    ///
    /// # Panics
    ///
    /// If the channel was dropped.
    pub(super) fn expect_mut(&mut self, channel: ChannelId) -> &mut ChannelLedger {
        self.get_mut(channel)
            .expect("the requests of a dropped channel are ignored")
    }
}

/// The outcome of publishes in one of their target queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PublishOutcome {
    Stored,
    /// The queue has refused the publishes, or has not answered in time.
    Refused(NackCause),
    /// The queue was deleted, and may not have received the publishes.
    QueueDeleted,
}

/// A message for the client, which the protocol passes to [`Session::deliver`] when the client is
/// ready for it.
#[derive(Debug)]
pub enum Deliverable {
    /// A delivery to a consumer.
    Delivery(Delivery),
    /// The answer to a get from the queue with this group id and kind, which has `ready_count`
    /// messages left.
    GetOk {
        delivery: Delivery,
        ready_count: u64,
        group: GroupId,
        kind: Kind,
        no_ack: bool,
    },
    /// A direct reply.
    DirectReply(Box<AcceptedReply>),
}

/// Where a delivery comes from, and how it is settled.
struct DeliverySource<'a> {
    /// Empty for the answer to a get.
    consumer_tag: &'a str,
    group: GroupId,
    kind: Kind,
    no_ack: bool,
}

/// Gives a delivery from the queue `group` the marks by which its retry is known, if it needs any.
fn add_marks(
    content: &mut DeliveryContent<'_>,
    delivery: &Delivery,
    group: GroupId,
    catalog: &Catalog,
) {
    // A message of a deleted queue still needs the mark of its exchange.
    let queue = catalog.queue_by_group(group);
    let marking = queue.and_then(|queue| queue.settings.marking());
    if marking.is_some() || content.has_passed_deduplicating_exchange() {
        let recovery_epoch = queue.map_or(0, |queue| queue.recovery_epoch());
        let epoch = numbering_epoch(recovery_epoch, delivery.numbering_id);
        let name = MessageName::new(group, epoch, delivery.number);
        content.add_marks(name, marking);
    }
}

impl Session {
    /// Delivers a message to the client: assigns its delivery tag, has `write` encode it into the
    /// output, and tracks it until it is settled. `write` gets the consumer tag (empty without a
    /// consumer), the delivery tag and the content.
    ///
    /// Returns the result of `write`; `None` if the channel or the consumer has ended, or the
    /// message is unreadable.
    #[inline]
    pub fn deliver<T>(
        &mut self,
        channel: ChannelId,
        parcel: Deliverable,
        write: impl FnOnce(&mut Output, &str, u64, &DeliveryContent<'_>) -> T,
    ) -> Option<T> {
        let ledger = self.ledgers.get_mut(channel)?;
        let sent_ms = self
            .limits
            .interceptors
            .sent_time
            .then(self.limits.wall_clock_ms);
        let (delivery, source) = match parcel {
            Deliverable::Delivery(delivery) => {
                let consumer = self.consumers.get(&delivery.consumer)?;
                let source = DeliverySource {
                    consumer_tag: &consumer.tag,
                    group: consumer.group,
                    kind: consumer.queue_kind,
                    no_ack: consumer.no_ack,
                };
                (delivery, source)
            }
            Deliverable::GetOk {
                delivery,
                group,
                kind,
                no_ack,
                ..
            } => {
                let source = DeliverySource {
                    consumer_tag: "",
                    group,
                    kind,
                    no_ack,
                };
                (delivery, source)
            }
            Deliverable::DirectReply(accepted) => {
                let content = DeliveryContent::read(&accepted.reply.payload, sent_ms).ok()?;
                let written = write(
                    &mut self.io.output,
                    "",
                    ledger.next_delivery_tag(),
                    &content,
                );
                if self.is_traced {
                    self.trace_direct_reply(channel, &accepted.reply.payload);
                }
                self.track_unwritten_reply(accepted.unread_guard);
                return Some(written);
            }
        };
        let group = source.group;
        let kind = source.kind;

        let mut content = match DeliveryContent::from_delivery(&delivery, kind, sent_ms) {
            Ok(content) => content,
            Err(error) => {
                // Queues only store valid messages, so this is a bug of the node that wrote it.
                tracing::error!(message = delivery.number.get(), %error, "a stored message cannot be read");
                self.discard_unreadable(channel, group, kind, &delivery);
                return None;
            }
        };
        let view = &self.metadata_view;
        let catalog = self.catalog.get_or_insert_with(|| view.catalog());
        add_marks(&mut content, &delivery, group, catalog);
        let tag = ledger.next_delivery_tag();
        let written = write(&mut self.io.output, source.consumer_tag, tag, &content);
        ledger.record_delivery(tag, &delivery, &source, &mut self.statistics);

        if delivery.consumer != NO_CONSUMER {
            self.track_unwritten_delivery(OutgoingDelivery {
                consumer: delivery.consumer,
                group,
                auto_ack_seq: source.no_ack.then_some(delivery.number),
                payload_bytes: u32::try_from(delivery.payload.len()).unwrap_or(u32::MAX),
            });
        }
        if self.is_traced {
            self.trace_queue_delivery(channel, group, &delivery.payload, delivery.redelivered);
        }
        Some(written)
    }

    /// Has the queue discard a delivered message that cannot be decoded. If the message was the
    /// answer to a get, the client is told that the queue is empty.
    #[cold]
    fn discard_unreadable(
        &mut self,
        channel: ChannelId,
        group: GroupId,
        kind: Kind,
        delivery: &Delivery,
    ) {
        let Delivery {
            number, consumer, ..
        } = *delivery;
        self.queues
            .settle(Outcome::Discard, group, number, consumer, self.now_ms);
        if consumer == NO_CONSUMER {
            let step = self.answer_empty_get(channel, group, kind);
            self.apply_step_result(channel, step);
        }
    }

    /// Delivers a chunk (consecutive messages of a stream) to the client, and counts it. `write`
    /// gets the chunk's head and its entries, and encodes them into the output.
    pub fn deliver_chunk(
        &mut self,
        channel: ChannelId,
        chunk: &Delivery,
        write: impl FnOnce(&mut Output, StreamChunkHeader, Bytes),
    ) {
        let Some(ledger) = self.ledgers.get_mut(channel) else {
            return;
        };
        let Some(consumer) = self.consumers.get(&chunk.consumer) else {
            return;
        };
        let Some(head) = StreamChunkHeader::read(&chunk.payload) else {
            return;
        };
        let entries = chunk.payload.slice(StreamChunkHeader::ENCODED_LEN..);
        write(&mut self.io.output, head, entries);

        let group = consumer.group;
        let counters =
            ledger
                .statistics
                .queue_counts_mut(&mut self.statistics, group, Kind::Stream);
        counters.deliver_no_ack += u64::from(head.message_count);
        self.track_unwritten_delivery(OutgoingDelivery {
            consumer: chunk.consumer,
            group,
            auto_ack_seq: None,
            payload_bytes: u32::try_from(chunk.payload.len()).unwrap_or(u32::MAX),
        });
    }

    /// Assigns the next delivery tag to a message that the protocol has made itself. Returns 0 if
    /// the channel was dropped.
    pub fn next_delivery_tag(&mut self, channel: ChannelId) -> u64 {
        self.ledgers
            .get_mut(channel)
            .map_or(0, ChannelLedger::next_delivery_tag)
    }

    /// Records one queue's outcome for the publishes with these sequence numbers.
    pub(super) fn on_publish_outcome(
        &mut self,
        channel: ChannelId,
        range: NumberRange,
        mut outcome: PublishOutcome,
    ) {
        let ledger = self.ledgers.get_mut(channel);
        let Some(confirms) = ledger.and_then(|ledger| ledger.confirms.as_mut()) else {
            // Without confirm mode, only a transaction's commit asks for outcomes.
            self.on_commit_outcome(channel, range, outcome);
            return;
        };

        // For a shovel or federation link, a refusal is added to the session's list of refused
        // publishes, and the publish is acked instead of nacked.
        if let Some(misses) = &mut self.refused_publishes
            && let PublishOutcome::Refused(cause) = outcome
        {
            misses.extend(range.numbers().map(|number| (number, cause)));
            outcome = PublishOutcome::Stored;
        }
        for number in range.numbers() {
            match outcome {
                PublishOutcome::Stored => confirms.on_confirmed(number),
                PublishOutcome::Refused(cause) => confirms.on_refused(number, cause),
                PublishOutcome::QueueDeleted => confirms.on_queue_deleted(number),
            }
        }
    }

    /// Appends the confirms that have become due to `out`. The client must get them in this order.
    pub fn take_confirms(&mut self, channel: ChannelId, out: &mut Vec<Confirm>) {
        let Some(ledger) = self.ledgers.get_mut(channel) else {
            return;
        };
        let Some(confirms) = &mut ledger.confirms else {
            return;
        };
        if !confirms.has_confirms_to_send() {
            return;
        }

        if self.permissions.device.is_some() {
            // A protocol such as MQTT may route a message only after its store has confirmed it.
            // That routing must see all bindings that were made until now.
            self.io.required_metadata_index = self.metadata_view.required_index();
        }
        ledger.statistics.count_confirms(
            &mut self.statistics,
            confirms.newly_acked(),
            confirms.first_unconfirmed_tag(),
        );
        confirms.drain(out);
    }

    /// Updates each channel that has changed in this turn: divides its prefetch limit among its
    /// consumers again, tells the protocol of due confirms, and counts its memory. This is done
    /// once per turn, because it would be too costly for each message.
    pub(super) fn update_dirty_channels(&mut self) {
        let mut touched = std::mem::take(&mut self.ledgers.dirty_channels);
        for &channel in &touched {
            self.update_dirty_channel(channel);
        }

        touched.retain(|channel| {
            let ledger = self.ledgers.by_channel_number.get(&channel.number);
            ledger.is_some_and(|ledger| ledger.channel == *channel && ledger.is_dirty)
        });
        touched.shrink_to(RETAINED_BUFFER_CAPACITY);
        self.ledgers.dirty_channels = touched;
    }

    /// Does the work of `update_dirty_channels` for one channel. Also answers the channel's
    /// basic.qos if the new prefetch limit is in force now.
    fn update_dirty_channel(&mut self, channel: ChannelId) {
        self.rebalance_prefetch(channel);
        let Some(ledger) = self.ledgers.get_mut(channel) else {
            return;
        };
        if ledger
            .confirms
            .as_ref()
            .is_some_and(Confirms::has_confirms_to_send)
        {
            self.pending_events.push_back(Event::ConfirmsDue(channel));
        }
        let awaits_prefetch = matches!(
            self.pending_operations.get(&channel),
            Some(PendingOperation::LowerPrefetch)
        );
        let is_prefetch_in_force =
            awaits_prefetch && !ledger.shared_prefetch.has_unconfirmed_decrease();

        // A queue does not report that it has become empty, so every turn rebalances while a
        // consumer has a backlog.
        ledger.is_dirty = ledger.shared_prefetch.needs_rebalance();

        let uncommitted_bytes = ledger
            .transaction
            .as_ref()
            .map_or(0, Transaction::settlement_bytes);
        let bytes = ledger.unacked.memory_bytes() + uncommitted_bytes;
        let bytes_before = std::mem::replace(&mut ledger.unsettled_bytes, bytes);
        self.ledgers.unsettled_bytes = self.ledgers.unsettled_bytes + bytes - bytes_before;

        if is_prefetch_in_force {
            self.resume_operation(channel, |_, _| DONE);
        }
    }

    /// Ends the channel's consumers, rolls its transaction back, settles its unsettled deliveries
    /// with `outcome`, and discards its unconfirmed publishes and its pending request. A queue that
    /// may not know [`Outcome::Abandon`] gets [`Outcome::Reject`] instead. The channel counts
    /// towards the channel limits until `remove_channel` removes it.
    pub fn close_channel(&mut self, channel: ChannelId, outcome: Outcome) {
        if let Some(transaction) = self.take_transaction(channel) {
            self.undo_transaction(channel, transaction);
        }
        self.pending_operations.remove(&channel);
        let Some(ledger) = self.ledgers.get_mut(channel) else {
            return;
        };
        ledger.confirms = None;
        ledger.transaction = None;
        ledger.shared_prefetch = SharedPrefetch::default();
        let consumers = ledger.consumers.clone();
        let mut unacked = std::mem::take(&mut ledger.unacked);

        if unacked.len() > 0 {
            // The consumers are paused first, or the queues would deliver requeued messages to them
            // again.
            for consumer in &consumers {
                self.set_allowance(*consumer, Some(0));
            }
            let is_outcome_known = outcome != Outcome::Abandon
                || self.catalog().format_version() >= version::POISON_SUSPECTS;
            let outcome = if is_outcome_known {
                outcome
            } else {
                Outcome::Reject
            };
            unacked.take(TagSelection::All, |_, message| {
                if !message.is_requeued {
                    self.queues.settle_unacked(outcome, &message, self.now_ms);
                }
            });
        }

        // Messages that the client was not sent return to their queues with an unchanged delivery
        // count.
        for consumer in consumers {
            self.stop_consumer(consumer, UnsettledPolicy::Requeue);
        }
        self.queues.commit_settlements_now(self.now_ms);
    }

    /// Removes the record of a closed channel. The session removes all channels itself when it
    /// ends.
    pub fn remove_channel(&mut self, channel: ChannelId) {
        let Some(ledger) = self.ledgers.get_mut(channel) else {
            return;
        };
        self.statistics
            .add_closed_channel(std::mem::take(&mut ledger.statistics));
        self.ledgers.unsettled_bytes -= ledger.unsettled_bytes;
        self.ledgers.by_channel_number.remove(&channel.number);
        self.record_activity(|| Activity::ChannelClosed(channel.number));

        // Dropped channels are no longer counted, so their slots must not stay allocated.
        let by_number = &mut self.ledgers.by_channel_number;
        by_number.shrink_to(4 * by_number.len());
        self.pending_operations.remove(&channel);
        self.update_channel_count();
    }

    /// The bytes of memory that the session uses to track the unsettled deliveries of all its
    /// channels.
    pub fn unsettled_bytes(&self) -> usize {
        self.ledgers.unsettled_bytes
    }
}

impl ChannelLedger {
    /// Assigns the next delivery tag.
    fn next_delivery_tag(&mut self) -> u64 {
        self.last_delivery_tag += 1;
        self.last_delivery_tag
    }

    /// Counts a delivery for the statistics. Unless it is no-ack, it is kept under `tag` until the
    /// client settles it.
    #[inline]
    fn record_delivery(
        &mut self,
        tag: u64,
        delivery: &Delivery,
        source: &DeliverySource<'_>,
        session_tally: &mut SessionCounters,
    ) {
        if !source.no_ack {
            let message = UnackedMessage {
                group: source.group,
                number: delivery.number,
                consumer: delivery.consumer,
                queue_kind: source.kind,
                is_requeued: false,
            };
            self.unacked.push(tag, message);
            self.shared_prefetch.on_delivered(delivery.consumer);
        }

        let counters = self
            .statistics
            .queue_counts_mut(session_tally, source.group, source.kind);
        if delivery.redelivered {
            counters.redeliver += 1;
        }
        match (delivery.consumer, source.no_ack) {
            (NO_CONSUMER, false) => counters.get += 1,
            (NO_CONSUMER, true) => counters.get_no_ack += 1,
            (_, false) => counters.deliver += 1,
            (_, true) => counters.deliver_no_ack += 1,
        }
    }

    /// The channel's gauges for statistics. `protocol_gauges` has those that only the protocol
    /// knows, and the others are filled in from this record.
    pub(super) fn gauges(&self, protocol_gauges: ClientGauges) -> ClientGauges {
        let transaction = self.transaction.as_ref();
        ClientGauges {
            channels: 1,
            publishers: self.statistics.has_published.into(),
            messages_unacknowledged: self.unacked.len() as u64,
            messages_unconfirmed: self
                .confirms
                .as_ref()
                .map_or(0, Confirms::unconfirmed_count) as u64,
            messages_uncommitted: transaction.map_or(0, Transaction::message_count) as u64,
            acks_uncommitted: transaction.map_or(0, Transaction::settlement_count) as u64,
            global_prefetch_count: self.shared_prefetch.limit().into(),
            ..protocol_gauges
        }
    }
}
