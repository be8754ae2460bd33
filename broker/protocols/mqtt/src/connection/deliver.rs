//! Messages for the client: [retained](super::retained) ones first, then those from the inbox, the
//! store and the shared subscriptions' queues in their order.
//!
//! The connection matches each message with its own subscriptions, which gives the identifiers and
//! the retain flag. The QoS and the packet id of a message from the store are the store's, so every
//! later connection uses the same. With QoS 2, PUBREL waits until the store has heard of PUBREC.
//!
//! The *store* is the hidden queue with the virtual host's persistent sessions. The *inbox* is the
//! queue through which this node's clean sessions get their messages, in batches. A *settlement* is
//! the connection's report to the store of what the client has acknowledged. The *window* is the
//! number of deliveries that the client may have unacknowledged.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use warren_directory::directory::InboxBatch;
use warren_model::exchange::patterns;
use warren_model::message::content::DeliveryContent;
use warren_model::mqtt::message::MessageForSubscriber;
use warren_proto::GroupId;
use warren_proto::record::{Delivery, Outcome, StoredMessage};
use warren_session::session::{Deliverable, ExpectedResult, TagSelection};

use super::subscribe::ConsumedQueue;
use super::{Connection, SETTLE_REPLY_TAG, State, protocol_error, taken_over_error};
use crate::codec::{MqttError, PACKET_LEN_MAX, Packet, Properties, Publish, Qos, ReasonCode};
use crate::metrics::METRICS;
use crate::names::{STORE_PACKET_ID_MAX, is_hidden_from_wildcard, session_queue_name};
use crate::wire::{
    DeliveryDetails, Settle, Status, Subscription, answer::Kind as Answer,
    request::Kind as QueueRequest,
};

/// The most deliveries that any client may have unacknowledged. The connection has at least this
/// many packet ids of its own, above those of the store.
pub(super) const IN_FLIGHT_MAX: u16 = 4_096;
const _: () = assert!(IN_FLIGHT_MAX as u64 + STORE_PACKET_ID_MAX <= u16::MAX as u64);

/// The store gets extra credit beyond the client's window: the number of deliveries that the
/// connection has just reported as finished, multiplied by this, up to a limit. Without the extra
/// credit the client would have to wait, because a report takes up to two commits to reach the
/// store, and the next deliveries one more to come back.
const READ_AHEAD_FACTOR: usize = 4;

/// The most deliveries that the store sends ahead of the client's window.
const READ_AHEAD_DELIVERIES_MAX: usize = 8_192;

/// While this many bytes wait for the socket, further messages are not encoded.
const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// The estimated memory of a waiting message without its payload.
pub(super) const WAITING_MESSAGE_OVERHEAD_BYTES: usize = 128;

/// The estimated memory of a search for retained messages or of a topic alias, with its text.
pub(super) const TOPIC_ENTRY_MEMORY_BYTES: usize = 512;

/// The state of a connection's outgoing messages.
#[derive(Default)]
pub(super) struct Deliveries {
    waiting_messages: VecDeque<WaitingMessage>,
    /// Whether the next message waits because the client has as many unacknowledged deliveries as
    /// it may.
    is_window_full: bool,
    /// The deliveries with QoS 1 or 2 that are not complete, by their packet ids.
    in_flight: BTreeMap<u16, InFlightDelivery>,
    /// The counter from which the connection derives the packet ids that it assigns itself.
    packet_id_counter: u64,
    /// Set for a persistent session from CONNACK on.
    backlog: Option<Box<BacklogProgress>>,
    /// The topics for which the broker has defined aliases. A topic's alias is its position plus
    /// one.
    topic_aliases: Vec<String>,
    unreported_counts: DeliveryCounts,
}

/// The counts of deliveries from the inbox and the store that are not added to the session's
/// statistics yet. The session itself counts the deliveries from other queues.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct DeliveryCounts {
    sent_with_qos_0: u64,
    sent_for_ack: u64,
    acknowledged: u64,
}

/// How far the connection has come with the store's deliveries.
#[derive(Default)]
struct BacklogProgress {
    /// The number of the last delivery that has arrived from the store.
    last_arrived_number: u64,
    /// The number of the last delivery that was passed on to the client.
    last_sent_number: u64,
    /// The acknowledgements and requests that the next `Settle` will bring to the store.
    next_settlement: Settle,
    /// Set while the store has not answered the last `Settle` request: the numbers of the
    /// deliveries whose PUBRELs wait for that answer.
    pubrels_awaiting_store: Option<Vec<u64>>,
    /// Whether PUBREL was sent for a packet id that the client [may hold from before a
    /// restore](DeliveryDetails::may_reuse_packet_id). A PUBCOMP may then come before the PUBREC
    /// with the same id.
    has_sent_precautionary_pubrel: bool,
}

/// A message that waits to be sent to the client. The `Bytes` in a variant are its publish payload.
pub(super) enum WaitingMessage {
    /// A message for a clean session, from the node's inbox.
    FromInbox(Bytes),
    /// A retained message for this new subscription of a clean session.
    Retained(Bytes, Subscription),
    /// From the session's backlog in the store.
    FromStore(Bytes, DeliveryDetails),
    /// From the queue of a shared subscription or of an imported session.
    FromQueue(Box<Delivery>),
}

/// A delivery with QoS 1 or 2 that the client has not finished acknowledging.
#[derive(Clone, Copy)]
struct InFlightDelivery {
    awaited_ack: AwaitedAck,
    settle_target: SettleTarget,
}

/// Who has to be told when the client has acknowledged or rejected a delivery.
#[derive(Clone, Copy)]
enum SettleTarget {
    Nobody,
    /// The store, which knows the delivery by this number.
    Store(u64),
    /// A queue, which knows the delivery by this delivery tag.
    Queue(u64),
}

/// What a delivery waits for next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AwaitedAck {
    PubAck,
    PubRec,
    /// The store's confirmation that it has recorded the PUBREC.
    StoreConfirmation,
    PubComp,
}

/// What has become of a message that was next in line for the client.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteOutcome {
    Written,
    /// The packet exceeds the client's Maximum Packet Size.
    TooLarge,
    /// The client must not get the message, for example because it has expired.
    Skipped,
}

/// The combined options of all subscriptions that match a message.
#[derive(Default)]
struct MatchedSubscriptions {
    /// Whether any filter matches, even one whose subscription does not get the message.
    has_matching_filter: bool,
    /// The highest QoS; `None` if no subscription gets the message.
    qos: Option<Qos>,
    retain: bool,
    subscription_ids: Vec<u32>,
}

impl MatchedSubscriptions {
    /// Adds a subscription that gets the message, with or without the retain flag.
    fn add(&mut self, subscription: Subscription, retain: bool) {
        self.has_matching_filter = true;
        self.qos = self.qos.max(Some(subscription.options.qos));
        if retain {
            self.retain = true;
        }
        if subscription.id > 0 {
            self.subscription_ids.push(subscription.id);
        }
    }
}

impl WaitingMessage {
    fn payload(&self) -> &Bytes {
        match self {
            Self::FromInbox(payload) | Self::Retained(payload, _) | Self::FromStore(payload, _) => {
                payload
            }
            Self::FromQueue(delivery) => &delivery.payload,
        }
    }

    /// The message's estimated memory.
    fn memory_bytes(&self) -> usize {
        WAITING_MESSAGE_OVERHEAD_BYTES + self.payload().len()
    }
}

impl Deliveries {
    pub(super) fn unacknowledged_count(&self) -> usize {
        self.in_flight.len()
    }

    /// The estimated memory in bytes, without the waiting messages, which the session counts
    /// separately.
    pub(super) fn memory_bytes(&self) -> usize {
        self.topic_aliases.len() * TOPIC_ENTRY_MEMORY_BYTES
            + self.in_flight.len() * 2 * size_of::<InFlightDelivery>()
    }
}

impl Connection {
    /// Begins the deliveries of a persistent session, after CONNACK. `received` has the deliveries
    /// for which earlier connections have got PUBREC, and whose PUBREL is repeated.
    pub(super) fn resume_backlog(&mut self, received: &[u64]) {
        let next_settlement = Settle {
            missing_after: Some(0),
            ..Settle::default()
        };
        self.deliveries.backlog = Some(Box::new(BacklogProgress {
            next_settlement,
            ..BacklogProgress::default()
        }));
        for number in received {
            self.send_pubrel(*number);
        }
    }

    fn add_waiting_message(&mut self, message: WaitingMessage) {
        self.session
            .adjust_queued_delivery_bytes(message.memory_bytes(), 0);
        self.deliveries.waiting_messages.push_back(message);
    }

    pub(super) fn on_queue_delivery(&mut self, delivery: Delivery) {
        self.add_waiting_message(WaitingMessage::FromQueue(Box::new(delivery)));
    }

    /// Takes a delivery from the store. For a persistent session, ignores a repeat, and asks for a
    /// resend if an earlier delivery was lost between two nodes. For a clean session, the delivery
    /// is a retained message.
    pub(super) fn on_store_delivery(&mut self, delivery: Delivery) {
        let Some(backlog) = &mut self.deliveries.backlog else {
            self.retained.add_page_part(&delivery);
            return;
        };
        let handout = DeliveryDetails::from_delivery(&delivery);
        if handout.previous_number > backlog.last_arrived_number {
            backlog.next_settlement.missing_after = Some(backlog.last_arrived_number);
        } else if handout.number > backlog.last_arrived_number {
            backlog.last_arrived_number = handout.number;
            self.add_waiting_message(WaitingMessage::FromStore(delivery.payload, handout));
        }
    }

    /// Takes this connection's messages, which are at the given positions, out of a batch from the
    /// node's inbox. The inbox stores nothing, so a client that is too far behind loses those with
    /// QoS 0, and is disconnected for one with a higher QoS.
    pub(super) fn on_inbox_batch(
        &mut self,
        round: &InboxBatch,
        positions: &[u32],
    ) -> Result<(), MqttError> {
        let mut qos_max = None;
        for payload in positions.iter().map(|pick| &round.messages[*pick as usize]) {
            let message = WaitingMessage::FromInbox(payload.clone());
            if !self.session.is_delivery_queue_full() {
                self.add_waiting_message(message);
                continue;
            }
            let qos = if self.session.may_execute_frames() {
                self.prepare_publish(&message, String::new())
                    .map(|publish| publish.qos)
            } else if StoredMessage::decode(payload).is_ok_and(|stored| !stored.persistent) {
                Some(Qos::AtMostOnce)
            } else {
                // Matching the client's filters may use up the session's work budget before the
                // batch is done. Then the highest possible QoS is assumed, without matching.
                Some(*qos_max.get_or_insert_with(|| self.subscriptions.qos_max()))
            };
            match qos {
                None => {}
                Some(Qos::AtMostOnce) => METRICS.dropped_messages.inc(),
                Some(Qos::AtLeastOnce | Qos::ExactlyOnce) => {
                    METRICS.slow_subscribers.inc();
                    let text = "the client is too slow for its clean session's messages";
                    return Err(MqttError::new(ReasonCode::QUOTA_EXCEEDED, text));
                }
            }
        }
        Ok(())
    }

    /// Whether [`Connection::send_deliveries`] can go on. A new subscription's messages must follow
    /// its SUBACK.
    pub(super) fn can_deliver(&self) -> bool {
        let has_messages =
            !self.deliveries.waiting_messages.is_empty() || !self.retained.is_empty();
        if !has_messages || self.deliveries.is_window_full || self.retained.is_waiting_for_store() {
            return false;
        }

        let is_subscribing = self
            .pending_packet
            .as_ref()
            .is_some_and(|job| job.is_subscribe());
        self.state == State::Connected
            && !self.session.have_permissions_lapsed()
            && self.session.output_len() < OUTPUT_BYTES_MAX
            && !is_subscribing
    }

    /// Takes the next message for the client. Retained ones go first, so this is `None` while the
    /// next page of those has to be fetched from the store.
    fn next_message(&mut self) -> Option<WaitingMessage> {
        if self.retained.is_empty() {
            self.deliveries.waiting_messages.pop_front()
        } else {
            self.retained.unsent_messages.pop_front()
        }
    }

    /// Writes waiting messages as far as the client's window and the session's work budget allow.
    /// Then updates the statistics, and reports acknowledgements to the store.
    pub(super) fn send_deliveries(&mut self) {
        self.write_waiting_messages();
        self.free_empty_lists();
        self.report_delivery_counts();
        self.send_settlement();
    }

    /// Writes waiting messages until the client's window or the output is full, or the session's
    /// work budget is used up.
    fn write_waiting_messages(&mut self) {
        // All messages share one buffer for their topics.
        let mut topic = String::new();
        while self.can_deliver() && self.session.may_execute_frames() {
            self.session.add_work_steps(1);
            let Some(message) = self.next_message() else {
                self.request_retained_page();
                continue;
            };

            let mut publish = self.prepare_publish(&message, std::mem::take(&mut topic));
            if let Some(publish) = &mut publish
                && publish.qos > Qos::AtMostOnce
            {
                if self.deliveries.in_flight.len() >= self.client.in_flight_max.into() {
                    self.put_back_until_ack(message);
                    break;
                }
                publish.packet_id = match &message {
                    WaitingMessage::FromStore(_, handout) => store_packet_id(handout.number),
                    _ => self.next_packet_id(),
                };
            }

            self.session
                .adjust_queued_delivery_bytes(0, message.memory_bytes());
            self.write_and_track_delivery(message, publish.as_mut());
            topic = publish.map(|publish| publish.topic).unwrap_or_default();
        }
    }

    /// Puts a message back because the client has as many unacknowledged deliveries as it may, and
    /// stops delivering until one is acknowledged.
    fn put_back_until_ack(&mut self, message: WaitingMessage) {
        self.deliveries.is_window_full = true;
        if matches!(message, WaitingMessage::Retained(..)) {
            self.retained.unsent_messages.push_front(message);
        } else {
            self.deliveries.waiting_messages.push_front(message);
        }
    }

    /// Frees the memory of the lists that are empty, so that an idle connection is small.
    fn free_empty_lists(&mut self) {
        if self.deliveries.waiting_messages.is_empty() {
            self.deliveries.waiting_messages = VecDeque::new();
        }
        if self.retained.unsent_messages.is_empty() {
            self.retained.unsent_messages = VecDeque::new();
        }
        if self.deliveries.in_flight.is_empty() {
            // An emptied tree keeps its root.
            self.deliveries.in_flight = BTreeMap::new();
        }
    }

    /// Adds the latest deliveries and acknowledgements to the statistics of the inbox or the store.
    fn report_delivery_counts(&mut self) {
        let counts = std::mem::take(&mut self.deliveries.unreported_counts);
        if counts == DeliveryCounts::default() {
            return;
        }
        let group = if self.subscriptions.inbox_group != GroupId::NONE {
            self.subscriptions.inbox_group
        } else {
            self.store_group
        };
        let counts = [
            counts.sent_with_qos_0,
            counts.sent_for_ack,
            counts.acknowledged,
        ];
        self.session.count_deliveries(self.channel, group, counts);
    }

    /// Tells the store which of its deliveries the client has acknowledged or rejected, and gives
    /// the store new credit. Only one such request is on its way at a time.
    fn send_settlement(&mut self) {
        let Some(backlog) = &mut self.deliveries.backlog else {
            return;
        };
        if backlog.pubrels_awaiting_store.is_some() || backlog.next_settlement == Settle::default()
        {
            return;
        }

        let mut settle = std::mem::take(&mut backlog.next_settlement);
        let finished = settle.done.len() + settle.rejected.len();
        let read_ahead = READ_AHEAD_DELIVERIES_MAX.min(READ_AHEAD_FACTOR * finished);
        settle.credit = u32::from(self.client.in_flight_max) + read_ahead as u32;
        backlog.pubrels_awaiting_store = Some(settle.received.clone());
        self.send_queue_request(
            self.store_group,
            QueueRequest::Settle(settle),
            None,
            ExpectedResult::Reply(SETTLE_REPLY_TAG),
        );
    }

    /// Builds the packet for a message, without packet id and alias; `None` if the client must not
    /// get it. `topic` is a buffer to reuse.
    fn prepare_publish(&mut self, message: &WaitingMessage, mut topic: String) -> Option<Publish> {
        let content = DeliveryContent::read(message.payload(), None).ok()?;
        let key = str::from_utf8(content.routing_key).ok()?;
        if key.is_empty() {
            return None;
        }
        let topics = self.settings().topics;
        let outgoing = MessageForSubscriber::from_content(
            &content,
            topics,
            self.session.limits().elapsed_cluster_time_ms,
        );
        let source = match message {
            WaitingMessage::FromQueue(delivery) => {
                Some(self.subscriptions.queue_of_consumer(delivery.consumer)?)
            }
            _ => None,
        };
        let queue_qos_max = source.map(ConsumedQueue::qos_max);
        let (matches, steps) = self.match_subscriptions(message, source, key, &outgoing);
        self.session.add_work_steps(steps);

        let (qos, dup) = if let WaitingMessage::FromStore(_, handout) = message {
            (handout.qos, handout.is_redelivery)
        } else {
            // A queue may have got the message before its subscription ended, or through an
            // operator's binding.
            let is_unmatched_from_queue = queue_qos_max.is_some() && !matches.has_matching_filter;
            let granted = if is_unmatched_from_queue {
                Qos::AtLeastOnce
            } else {
                matches.qos?
            };
            let qos_max = queue_qos_max.unwrap_or(Qos::ExactlyOnce);
            (granted.min(outgoing.qos).min(qos_max), false)
        };

        // Skip a redelivery with QoS 0, which the client must not get twice. Also skip an expired
        // message, unless it is a repeat that the client may be waiting for.
        let is_redelivered =
            matches!(message, WaitingMessage::FromQueue(delivery) if delivery.redelivered);
        let has_expired = outgoing.remaining_expiry_s == Some(0);
        if (is_redelivered && qos == Qos::AtMostOnce) || (has_expired && !dup) {
            return None;
        }

        topics.write_topic(key, &mut topic);
        let properties = Properties {
            subscription_ids: matches.subscription_ids,
            message_expiry_s: outgoing.remaining_expiry_s,
            forwarded: outgoing.forwarded_properties,
            ..Properties::default()
        };
        Some(Publish {
            topic,
            qos,
            retain: matches.retain,
            dup,
            packet_id: 0,
            properties,
            payload: outgoing.payload,
        })
    }

    /// Finds the subscriptions for which the client gets a message with the routing key `key`.
    /// `source` is the queue that the message has come from, if any. Also returns the cost of the
    /// search, in units of the session's work budget.
    fn match_subscriptions(
        &self,
        message: &WaitingMessage,
        source: Option<&ConsumedQueue>,
        key: &str,
        outgoing: &MessageForSubscriber,
    ) -> (MatchedSubscriptions, usize) {
        let mut matches = MatchedSubscriptions::default();

        // A retained message for a new subscription is only for that one.
        let new_subscription = match message {
            WaitingMessage::Retained(_, subscription) => Some(*subscription),
            WaitingMessage::FromStore(_, handout) => {
                handout.retained_subscription_id.map(|id| Subscription {
                    id,
                    ..Subscription::default()
                })
            }
            WaitingMessage::FromInbox(_) | WaitingMessage::FromQueue(_) => None,
        };
        if let Some(subscription) = new_subscription {
            matches.add(subscription, true);
            return (matches, 0);
        }

        let mut on_match = |filter: &str, subscription: Subscription| {
            matches.has_matching_filter = true;
            let options = subscription.options;
            let is_echo = options.no_local && outgoing.client_id == self.client.id.as_bytes();
            if !is_hidden_from_wildcard(filter, key) && !is_echo {
                matches.add(subscription, options.retain_as_published && outgoing.retain);
            }
        };
        let mut steps = 0;
        if let Some(source) = source
            && let Some(subscription) = source.shared_subscription()
        {
            // The hold's filter is `$share/NAME/FILTER`.
            let filter = source.hold.filter.splitn(3, '/').last().unwrap_or_default();
            on_match(filter, subscription);
        } else {
            steps = patterns::for_each_matching_pattern(
                &self.subscriptions.by_binding_key,
                key,
                |filter, subscription| {
                    on_match(filter, *subscription);
                },
            );
        }
        (matches, steps)
    }

    /// The next of the connection's own packet ids that is not in use. With a persistent session,
    /// they lie above the store's.
    fn next_packet_id(&mut self) -> u16 {
        let deliveries = &mut self.deliveries;
        let store_ids = if deliveries.backlog.is_some() {
            STORE_PACKET_ID_MAX
        } else {
            0
        };
        let own_ids = u64::from(u16::MAX) - store_ids;
        loop {
            let id = (store_ids + 1 + deliveries.packet_id_counter % own_ids) as u16;
            deliveries.packet_id_counter += 1;
            if !deliveries.in_flight.contains_key(&id) {
                return id;
            }
        }
    }

    /// Writes a message's packet, if it has one. The message then waits for its acknowledgement, or
    /// is settled at once.
    fn write_and_track_delivery(&mut self, message: WaitingMessage, publish: Option<&mut Publish>) {
        if let WaitingMessage::FromStore(_, handout) = &message {
            self.release_possibly_reused_id(handout);
        }

        let (id, qos, dup) = match &publish {
            Some(publish) => (publish.packet_id, publish.qos, publish.dup),
            None => (0, Qos::AtMostOnce, false),
        };
        let transmission = match publish {
            Some(publish) => self.write_publish(publish),
            None => WriteOutcome::Skipped,
        };
        let is_written = transmission == WriteOutcome::Written;
        let needs_ack = is_written && qos > Qos::AtMostOnce;
        if is_written && !matches!(message, WaitingMessage::FromQueue(_)) {
            if needs_ack {
                self.deliveries.unreported_counts.sent_for_ack += 1;
            } else {
                self.deliveries.unreported_counts.sent_with_qos_0 += 1;
            }
            let queue_name = || session_queue_name(&self.client.id, qos);
            self.session
                .trace_own_delivery(self.channel, queue_name, message.payload(), dup);
        }

        let settle_target = self.record_as_sent(message);
        if needs_ack {
            let awaited_ack = if qos == Qos::AtLeastOnce {
                AwaitedAck::PubAck
            } else {
                AwaitedAck::PubRec
            };
            self.deliveries.in_flight.insert(
                id,
                InFlightDelivery {
                    awaited_ack,
                    settle_target,
                },
            );
        } else if qos == Qos::ExactlyOnce
            && dup
            && let SettleTarget::Store(number) = settle_target
        {
            // An earlier connection may have allowed a larger packet, so the client may hold the
            // id.
            self.record_pubrec(number);
        } else {
            let outcome = if transmission == WriteOutcome::TooLarge {
                Outcome::Discard
            } else {
                Outcome::Ack
            };
            self.settle_delivery(settle_target, outcome);
        }
    }

    /// Sends PUBREL before a delivery whose packet id the client may hold for another message, as
    /// after the session was restored from a backup.
    fn release_possibly_reused_id(&mut self, details: &DeliveryDetails) {
        if !details.may_reuse_packet_id {
            return;
        }
        // Only a message with QoS 2 makes a client hold a packet id.
        if details.qos == Qos::ExactlyOnce || self.subscriptions.qos_max() == Qos::ExactlyOnce {
            if let Some(backlog) = &mut self.deliveries.backlog {
                backlog.has_sent_precautionary_pubrel = true;
            }
            self.send(&Packet::PubRel(
                store_packet_id(details.number),
                ReasonCode::SUCCESS,
            ));
        }
    }

    /// Records that a message has left the waiting list, and returns who has to be told when it is
    /// acknowledged.
    fn record_as_sent(&mut self, message: WaitingMessage) -> SettleTarget {
        match message {
            WaitingMessage::FromStore(_, handout) => {
                if let Some(backlog) = &mut self.deliveries.backlog {
                    backlog.last_sent_number = handout.number;
                }
                SettleTarget::Store(handout.number)
            }
            WaitingMessage::FromQueue(delivery) => {
                let parcel = Deliverable::Delivery(*delivery);
                let tag = self
                    .session
                    .deliver(self.channel, parcel, |_, _, tag, _| tag);
                tag.map_or(SettleTarget::Nobody, SettleTarget::Queue)
            }
            WaitingMessage::FromInbox(_) | WaitingMessage::Retained(..) => SettleTarget::Nobody,
        }
    }

    /// Encodes a PUBLISH into the output, unless it is too large for the client. Its topic is
    /// replaced by its alias, or gets an alias if one is left.
    fn write_publish(&mut self, publish: &mut Publish) -> WriteOutcome {
        let aliases = &mut self.deliveries.topic_aliases;
        let known = aliases.iter().position(|topic| *topic == publish.topic);
        let at = known.unwrap_or(aliases.len());
        publish.properties.topic_alias =
            (at < self.client.topic_alias_max.into()).then(|| at as u16 + 1);
        if known.is_some() {
            publish.topic.clear();
        }

        let size_max = PACKET_LEN_MAX.min(self.client.packet_size_max as usize);
        let fits = |publish: &Publish| publish.encoded_len(self.client.version) <= size_max;
        let mut defines_alias = known.is_none() && publish.properties.topic_alias.is_some();
        if defines_alias && !fits(publish) {
            // The packet may still fit without the new alias.
            publish.properties.topic_alias = None;
            defines_alias = false;
        }
        if !fits(publish) {
            return WriteOutcome::TooLarge;
        }

        if defines_alias {
            aliases.push(publish.topic.clone());
        }
        publish.encode(self.client.version, self.session.output_mut());
        WriteOutcome::Written
    }

    /// Tells the store or the queue that a delivery has ended, by `Outcome::Ack` or
    /// `Outcome::Discard`.
    fn settle_delivery(&mut self, origin: SettleTarget, outcome: Outcome) {
        match (origin, &mut self.deliveries.backlog) {
            (SettleTarget::Store(number), Some(backlog)) if outcome == Outcome::Discard => {
                backlog.next_settlement.rejected.push(number);
            }
            (SettleTarget::Store(number), Some(backlog)) => {
                backlog.next_settlement.done.push(number)
            }
            (SettleTarget::Queue(tag), _) => {
                // The tag is unknown if its shared subscription has ended, whose queue has then
                // taken the message back.
                let _unknown =
                    self.session
                        .settle(self.channel, TagSelection::One(tag), outcome, None);
            }
            _ => {}
        }
    }

    /// Ends the delivery with this packet id, which frees a place in the window. An error code
    /// rejects the message.
    fn complete_delivery(&mut self, id: u16, code: ReasonCode) {
        self.deliveries.is_window_full = false;
        if let Some(InFlightDelivery { settle_target, .. }) = self.deliveries.in_flight.remove(&id)
        {
            if !matches!(settle_target, SettleTarget::Queue(_)) {
                self.deliveries.unreported_counts.acknowledged += 1;
            }
            let outcome = if code.is_error() {
                Outcome::Discard
            } else {
                Outcome::Ack
            };
            self.settle_delivery(settle_target, outcome);
        }
    }

    pub(super) fn on_puback(&mut self, id: u16, code: ReasonCode) -> Result<(), MqttError> {
        match self
            .deliveries
            .in_flight
            .get(&id)
            .map(|flight| flight.awaited_ack)
        {
            Some(AwaitedAck::PubAck) => self.complete_delivery(id, code),
            Some(_) => {
                return Err(protocol_error(format!(
                    "PUBACK for the packet id {id}, which has QoS 2"
                )));
            }
            None => {}
        }
        Ok(())
    }

    pub(super) fn on_pubrec(&mut self, id: u16, code: ReasonCode) -> Result<(), MqttError> {
        let Some(flight) = self.deliveries.in_flight.get_mut(&id) else {
            // The message with this id may be about to be sent again, and PUBREL would make it a
            // new one.
            if !code.is_error() && !self.client.is_persistent {
                self.send(&Packet::PubRel(id, ReasonCode::SUCCESS));
            }
            return Ok(());
        };
        match (flight.awaited_ack, flight.settle_target) {
            (AwaitedAck::PubAck, _) => {
                return Err(protocol_error(format!(
                    "PUBREC for the packet id {id}, which has QoS 1"
                )));
            }
            (AwaitedAck::StoreConfirmation, _) => {}
            (AwaitedAck::PubRec, _) if code.is_error() => self.complete_delivery(id, code),
            (AwaitedAck::PubRec, SettleTarget::Store(number)) => self.record_pubrec(number),
            (AwaitedAck::PubRec | AwaitedAck::PubComp, _) => {
                flight.awaited_ack = AwaitedAck::PubComp;
                self.send(&Packet::PubRel(id, ReasonCode::SUCCESS));
            }
        }
        Ok(())
    }

    pub(super) fn on_pubcomp(&mut self, id: u16) -> Result<(), MqttError> {
        let has_doubted = self
            .deliveries
            .backlog
            .as_ref()
            .is_some_and(|backlog| backlog.has_sent_precautionary_pubrel);
        match self
            .deliveries
            .in_flight
            .get(&id)
            .map(|flight| flight.awaited_ack)
        {
            Some(AwaitedAck::PubComp) => self.complete_delivery(id, ReasonCode::SUCCESS),
            Some(AwaitedAck::PubAck | AwaitedAck::PubRec) if !has_doubted => {
                return Err(protocol_error(format!(
                    "PUBCOMP for the packet id {id} before PUBREL"
                )));
            }
            _ => {}
        }
        Ok(())
    }

    /// Records PUBREC for a delivery of the store, for the next settlement. PUBREL follows the
    /// store's answer, after which no later connection would repeat the message.
    fn record_pubrec(&mut self, number: u64) {
        self.deliveries.in_flight.insert(
            store_packet_id(number),
            InFlightDelivery {
                awaited_ack: AwaitedAck::StoreConfirmation,
                settle_target: SettleTarget::Store(number),
            },
        );
        if let Some(backlog) = &mut self.deliveries.backlog {
            backlog.next_settlement.received.push(number);
        }
    }

    /// Sends PUBREL for the store's delivery with this number, which then waits for PUBCOMP.
    fn send_pubrel(&mut self, number: u64) {
        self.deliveries.in_flight.insert(
            store_packet_id(number),
            InFlightDelivery {
                awaited_ack: AwaitedAck::PubComp,
                settle_target: SettleTarget::Store(number),
            },
        );
        self.send(&Packet::PubRel(
            store_packet_id(number),
            ReasonCode::SUCCESS,
        ));
    }

    /// Takes the store's answer to a `Settle` request, and sends the PUBRELs that have waited for
    /// it.
    pub(super) fn on_settle_answer(&mut self, answer: &Answer) -> Result<(), MqttError> {
        if *answer != Status::Done.into() {
            return Err(taken_over_error());
        }
        if let Some(backlog) = &mut self.deliveries.backlog
            && let Some(received) = backlog.pubrels_awaiting_store.take()
        {
            for number in received {
                self.send_pubrel(number);
            }
        }
        Ok(())
    }

    /// Drops the waiting messages when the connection ends. Sends the store a last `Settle`, by
    /// which it takes back the deliveries that the client has not got. Other queues take their
    /// messages back when they hear of the connection's end.
    pub(super) fn end_deliveries(&mut self) {
        let Deliveries {
            waiting_messages,
            backlog,
            ..
        } = std::mem::take(&mut self.deliveries);
        let retained = std::mem::take(&mut self.retained);
        let dropped = waiting_messages.iter().chain(&retained.unsent_messages);
        self.session
            .adjust_queued_delivery_bytes(0, dropped.map(WaitingMessage::memory_bytes).sum());

        if let Some(backlog) = backlog {
            let settle = Settle {
                credit: 0,
                missing_after: None,
                unsent_after: Some(backlog.last_sent_number),
                ..backlog.next_settlement
            };
            self.send_queue_request(
                self.store_group,
                QueueRequest::Settle(settle),
                None,
                ExpectedResult::Nothing,
            );
        }
    }
}

/// The packet id of the store's delivery with this number.
fn store_packet_id(number: u64) -> u16 {
    (number.saturating_sub(1) % STORE_PACKET_ID_MAX) as u16 + 1
}
