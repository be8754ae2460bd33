//! Messages for the client: [retained](super::retained) ones first, then those from the inbox, the
//! store and the shared subscriptions' queues in their order.
//!
//! The connection matches each message with its own subscriptions, which gives the identifiers and
//! the retain flag. The QoS and the packet id of a message from the store are the store's, so every
//! later connection uses the same. With QoS 2, PUBREL waits until the store has heard of PUBREC.
//!
//! The *store* is the hidden queue with the virtual host's persistent sessions. The *inbox* is the
//! queue through which this node's clean sessions get their messages, in batches that are called
//! *rounds*. A *settlement* is the connection's report to the store of what the client has
//! acknowledged. The *window* is the number of deliveries that the client may have unacknowledged.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use warren_directory::directory::Round;
use warren_model::exchange::patterns;
use warren_model::message::content::Content;
use warren_model::mqtt::message::Outgoing;
use warren_proto::record::{Delivery, Outcome, Stored};
use warren_session::session::{Expect, Parcel, Tags};

use super::subscribe::Source;
use super::{Connection, SETTLE, State, protocol_error, taken_over};
use crate::codec::{Code, Fault, PACKET_LEN_MAX, Packet, Properties, Publish, Qos};
use crate::metrics::METRICS;
use crate::names::{SESSION_IDS, is_hidden};
use crate::wire::{
    Handout, Settle, Status, Subscription, answer::Kind as Answer, request::Kind as QueueRequest,
};

/// The most unacknowledged deliveries. The connection has this many packet ids of its own, above
/// those of the store.
pub(super) const WINDOW_MAX: u16 = 4_096;
const _: () = assert!(WINDOW_MAX as u64 + SESSION_IDS <= u16::MAX as u64);

/// The store sends deliveries beyond the client's window: this many times the number that the
/// connection has last reported as finished, up to a limit. Without that the client would have to
/// wait, because a report takes up to two commits to reach the store, and the next deliveries one
/// more to come back.
const READ_AHEAD: usize = 4;

/// The most deliveries that the store sends ahead of the client's window.
const READ_AHEAD_MAX: usize = 8_192;

/// While this many bytes wait for the socket, further messages are not encoded.
const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// The estimated memory of a waiting message without its payload.
pub(super) const WAITING_BYTES: usize = 128;

/// The estimated memory of a search for retained messages or of a topic alias, with its text.
pub(super) const TEXT_BYTES: usize = 512;

/// The state of a connection's outgoing messages.
#[derive(Default)]
pub(super) struct Deliveries {
    waiting: VecDeque<Waiting>,
    /// Whether the next message waits because the client has as many unacknowledged deliveries as
    /// it may.
    is_stalled: bool,
    /// The deliveries with QoS 1 or 2 that are not complete, by their packet ids.
    in_flight: BTreeMap<u16, InFlight>,
    /// Counts the connection's own packet ids.
    last_id: u64,
    /// Set for a persistent session from CONNACK on.
    backlog: Option<Box<Backlog>>,
    /// The topics that have aliases, from 1 on.
    aliases: Vec<String>,
    counts: DeliveryCounts,
}

/// What the session's statistics have yet to be told about the messages from the inbox and the
/// store. Those from queues are counted by the session itself.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct DeliveryCounts {
    sent_with_qos_0: u64,
    sent_for_ack: u64,
    acknowledged: u64,
}

/// How far the connection has come with the store's deliveries.
#[derive(Default)]
struct Backlog {
    /// The number of the last delivery that has arrived from the store.
    arrived: u64,
    /// The number of the last delivery that was passed on to the client.
    passed_on: u64,
    /// What the store has yet to be told.
    settle: Settle,
    /// Set while the store has not answered the last `Settle` request: the numbers of the
    /// deliveries whose PUBRELs wait for that answer.
    asked: Option<Vec<u64>>,
    /// Whether PUBREL was sent for a packet id that the client [may hold from before a
    /// restore](Handout::is_id_doubtful). A PUBCOMP may then come before the PUBREC with the same
    /// id.
    has_doubted: bool,
}

/// A message that is not sent yet, mostly as its publish payload.
pub(super) enum Waiting {
    /// A message for a clean session, from the node's inbox.
    Live(Bytes),
    /// A retained message for this new subscription of a clean session.
    Retained(Bytes, Subscription),
    /// From the session's backlog in the store.
    Stored(Bytes, Handout),
    /// From the queue of a shared subscription or of an imported session.
    Queued(Box<Delivery>),
}

/// A delivery with QoS 1 or 2 that the client has not finished acknowledging.
#[derive(Clone, Copy)]
struct InFlight {
    awaits: Awaits,
    origin: Origin,
}

/// Who has to be told when the client has acknowledged or rejected a delivery.
#[derive(Clone, Copy)]
enum Origin {
    Nobody,
    /// The store, which knows the delivery by this number.
    Store(u64),
    /// A queue, which knows the delivery by this delivery tag.
    Queue(u64),
}

/// What a delivery waits for next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Awaits {
    PubAck,
    PubRec,
    /// The store's confirmation that it has recorded the PUBREC.
    Store,
    PubComp,
}

/// What has become of a message that was next in line for the client.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Transmission {
    Written,
    /// The packet exceeds the client's Maximum Packet Size.
    TooLarge,
    /// The client must not get the message, for example because it has expired.
    Skipped,
}

/// What the subscriptions that match a message ask for together.
#[derive(Default)]
struct Matches {
    /// Whether any filter matches, even one whose subscription does not get the message.
    has_any: bool,
    /// The highest QoS; `None` if no subscription gets the message.
    qos: Option<Qos>,
    retain: bool,
    subscription_ids: Vec<u32>,
}

impl Matches {
    /// Adds a subscription that gets the message, with or without the retain flag.
    fn add(&mut self, subscription: Subscription, retain: bool) {
        self.has_any = true;
        self.qos = self.qos.max(Some(subscription.options.qos));
        if retain {
            self.retain = true;
        }
        if subscription.id > 0 {
            self.subscription_ids.push(subscription.id);
        }
    }
}

impl Waiting {
    fn payload(&self) -> &Bytes {
        match self {
            Self::Live(payload) | Self::Retained(payload, _) | Self::Stored(payload, _) => payload,
            Self::Queued(delivery) => &delivery.payload,
        }
    }

    /// The message's estimated memory.
    fn bytes(&self) -> usize {
        WAITING_BYTES + self.payload().len()
    }
}

impl Deliveries {
    pub(super) fn unacknowledged(&self) -> usize {
        self.in_flight.len()
    }

    /// The estimated memory in bytes, without the waiting messages, which the session counts
    /// separately.
    pub(super) fn memory(&self) -> usize {
        self.aliases.len() * TEXT_BYTES + self.in_flight.len() * 2 * size_of::<InFlight>()
    }
}

impl Connection {
    /// Begins the deliveries of a persistent session, after CONNACK. `received` has the deliveries
    /// for which earlier connections have got PUBREC, and whose PUBREL is repeated.
    pub(super) fn resume_backlog(&mut self, received: &[u64]) {
        let settle = Settle {
            missing_after: Some(0),
            ..Settle::default()
        };
        self.deliveries.backlog = Some(Box::new(Backlog {
            settle,
            ..Backlog::default()
        }));
        for number in received {
            self.send_pubrel(*number);
        }
    }

    fn add_waiting(&mut self, message: Waiting) {
        self.session.count_untaken(message.bytes(), 0);
        self.deliveries.waiting.push_back(message);
    }

    pub(super) fn on_delivery(&mut self, delivery: Delivery) {
        self.add_waiting(Waiting::Queued(Box::new(delivery)));
    }

    /// Takes a delivery from the store. For a persistent session, ignores a repeat, and asks for a
    /// resend if an earlier delivery was lost between two nodes. For a clean session, the delivery
    /// is a retained message.
    pub(super) fn on_stored(&mut self, delivery: Delivery) {
        let Some(backlog) = &mut self.deliveries.backlog else {
            self.retained.add_part(&delivery);
            return;
        };
        let handout = Handout::from_delivery(&delivery);
        if handout.previous > backlog.arrived {
            backlog.settle.missing_after = Some(backlog.arrived);
        } else if handout.number > backlog.arrived {
            backlog.arrived = handout.number;
            self.add_waiting(Waiting::Stored(delivery.payload, handout));
        }
    }

    /// Takes the messages at the positions `picks` of a batch from the node's inbox. They can wait
    /// nowhere else, so a client that is too far behind loses those with QoS 0, and is disconnected
    /// for one with a higher QoS.
    pub(super) fn on_round(&mut self, round: &Round, picks: &[u32]) -> Result<(), Fault> {
        let mut qos_max = None;
        for payload in picks.iter().map(|pick| &round.messages[*pick as usize]) {
            let message = Waiting::Live(payload.clone());
            if !self.session.is_untaken_full() {
                self.add_waiting(message);
                continue;
            }
            let qos = if self.session.may_work() {
                self.prepare_publish(&message, String::new())
                    .map(|publish| publish.qos)
            } else if Stored::decode(payload).is_ok_and(|stored| !stored.persistent) {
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
                    return Err(Fault::new(Code::QUOTA_EXCEEDED, text));
                }
            }
        }
        Ok(())
    }

    /// Whether [`Connection::send_deliveries`] can go on. A new subscription's messages must follow
    /// its SUBACK.
    pub(super) fn can_deliver(&self) -> bool {
        let has_messages = !self.deliveries.waiting.is_empty() || !self.retained.is_empty();
        if !has_messages || self.deliveries.is_stalled || self.retained.awaits_store() {
            return false;
        }

        let is_subscribing = self.job.as_ref().is_some_and(|job| job.is_subscribe());
        self.state == State::Connected
            && !self.session.is_lapsed()
            && self.session.output_len() < OUTPUT_BYTES_MAX
            && !is_subscribing
    }

    /// Takes the next message for the client. Retained ones go first, so this is `None` while the
    /// next page of those has to be fetched from the store.
    fn next_message(&mut self) -> Option<Waiting> {
        if self.retained.is_empty() {
            self.deliveries.waiting.pop_front()
        } else {
            self.retained.page.pop_front()
        }
    }

    /// Writes waiting messages as far as the client's window and the session's work budget allow.
    /// Then updates the statistics, and reports acknowledgements to the store.
    pub(super) fn send_deliveries(&mut self) {
        self.write_waiting();
        self.free_empty_lists();
        self.report_counts();
        self.send_settlement();
    }

    /// Writes waiting messages until the client's window or the output is full, or the session's
    /// work budget is used up.
    fn write_waiting(&mut self) {
        // All messages share one buffer for their topics.
        let mut topic = String::new();
        while self.can_deliver() && self.session.may_work() {
            self.session.add_work(1);
            let Some(message) = self.next_message() else {
                self.ask_for_page();
                continue;
            };

            let mut publish = self.prepare_publish(&message, std::mem::take(&mut topic));
            if let Some(publish) = &mut publish
                && publish.qos > Qos::AtMostOnce
            {
                if self.deliveries.in_flight.len() >= self.client.window.into() {
                    self.stall(message);
                    break;
                }
                publish.id = match &message {
                    Waiting::Stored(_, handout) => packet_id_of(handout.number),
                    _ => self.next_packet_id(),
                };
            }

            self.session.count_untaken(0, message.bytes());
            self.transmit(message, publish.as_mut());
            topic = publish.map(|publish| publish.topic).unwrap_or_default();
        }
    }

    /// Puts a message back because the client has as many unacknowledged deliveries as it may, and
    /// stops delivering until one is acknowledged.
    fn stall(&mut self, message: Waiting) {
        self.deliveries.is_stalled = true;
        if matches!(message, Waiting::Retained(..)) {
            self.retained.page.push_front(message);
        } else {
            self.deliveries.waiting.push_front(message);
        }
    }

    /// Frees the memory of the lists that are empty, so that an idle connection is small.
    fn free_empty_lists(&mut self) {
        if self.deliveries.waiting.is_empty() {
            self.deliveries.waiting = VecDeque::new();
        }
        if self.retained.page.is_empty() {
            self.retained.page = VecDeque::new();
        }
        if self.deliveries.in_flight.is_empty() {
            // An emptied tree keeps its root.
            self.deliveries.in_flight = BTreeMap::new();
        }
    }

    /// Adds the latest deliveries and acknowledgements to the statistics of the inbox or the store.
    fn report_counts(&mut self) {
        let counts = std::mem::take(&mut self.deliveries.counts);
        if counts == DeliveryCounts::default() {
            return;
        }
        let group = if self.subscriptions.inbox > 0 {
            self.subscriptions.inbox
        } else {
            self.store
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
        if backlog.asked.is_some() || backlog.settle == Settle::default() {
            return;
        }

        let mut settle = std::mem::take(&mut backlog.settle);
        let finished = settle.done.len() + settle.rejected.len();
        let read_ahead = READ_AHEAD_MAX.min(READ_AHEAD * finished);
        settle.credit = u32::from(self.client.window) + read_ahead as u32;
        backlog.asked = Some(settle.received.clone());
        self.call(
            self.store,
            QueueRequest::Settle(settle),
            None,
            Expect::Reply(SETTLE),
        );
    }

    /// Builds the packet for a message, without packet id and alias; `None` if the client must not
    /// get it. `topic` is a buffer to reuse.
    fn prepare_publish(&mut self, message: &Waiting, mut topic: String) -> Option<Publish> {
        let content = Content::read(message.payload(), None).ok()?;
        let key = str::from_utf8(content.routing_key).ok()?;
        if key.is_empty() {
            return None;
        }
        let topics = self.settings().topics;
        let outgoing = Outgoing::from_content(&content, topics, self.session.limits().age_ms);
        let source = match message {
            Waiting::Queued(delivery) => Some(self.subscriptions.source_of(delivery.consumer)?),
            _ => None,
        };
        let queue_qos_max = source.map(Source::qos_max);
        let (matches, steps) = self.match_subscriptions(message, source, key, &outgoing);
        self.session.add_work(steps);

        let (qos, dup) = if let Waiting::Stored(_, handout) = message {
            (handout.qos, handout.is_repeat)
        } else {
            // A queue may have got the message before its subscription ended, or through an
            // operator's binding.
            let is_unmatched_from_queue = queue_qos_max.is_some() && !matches.has_any;
            let granted = if is_unmatched_from_queue {
                Qos::AtLeastOnce
            } else {
                matches.qos?
            };
            let qos_max = queue_qos_max.unwrap_or(Qos::ExactlyOnce);
            (granted.min(outgoing.qos).min(qos_max), false)
        };

        // The client may have got a message before. With QoS 0 it must not get it twice, and
        // otherwise it waits for it, even if the message has expired meanwhile.
        let is_redelivered = matches!(message, Waiting::Queued(delivery) if delivery.redelivered);
        let has_expired = outgoing.expiry_s == Some(0);
        if (is_redelivered && qos == Qos::AtMostOnce) || (has_expired && !dup) {
            return None;
        }

        topics.topic(key, &mut topic);
        let properties = Properties {
            subscription_ids: matches.subscription_ids,
            message_expiry_s: outgoing.expiry_s,
            forwarded: outgoing.forwarded,
            ..Properties::default()
        };
        Some(Publish {
            topic,
            qos,
            retain: matches.retain,
            dup,
            id: 0,
            properties,
            payload: outgoing.payload,
        })
    }

    /// Finds the subscriptions for which the client gets a message with the routing key `key`.
    /// `source` is the queue that the message has come from, if any. Also returns the cost of the
    /// search, in units of the session's work budget.
    fn match_subscriptions(
        &self,
        message: &Waiting,
        source: Option<&Source>,
        key: &str,
        outgoing: &Outgoing,
    ) -> (Matches, usize) {
        let mut matches = Matches::default();

        // A retained message for a new subscription is only for that one.
        let new_subscription = match message {
            Waiting::Retained(_, subscription) => Some(*subscription),
            Waiting::Stored(_, handout) => handout.retained_for.map(|id| Subscription {
                id,
                ..Subscription::default()
            }),
            Waiting::Live(_) | Waiting::Queued(_) => None,
        };
        if let Some(subscription) = new_subscription {
            matches.add(subscription, true);
            return (matches, 0);
        }

        let mut on_match = |filter: &str, subscription: Subscription| {
            matches.has_any = true;
            let options = subscription.options;
            let is_echo = options.no_local && outgoing.client_id == self.client.id.as_bytes();
            if !is_hidden(filter, key) && !is_echo {
                matches.add(subscription, options.retain_as_published && outgoing.retain);
            }
        };
        let mut steps = 0;
        if let Some(source) = source
            && let Some(subscription) = source.shared()
        {
            // The hold's filter is `$share/NAME/FILTER`.
            let filter = source.hold.filter.splitn(3, '/').last().unwrap_or_default();
            on_match(filter, subscription);
        } else {
            steps = patterns::matching(&self.subscriptions.by_key, key, |filter, subscription| {
                on_match(filter, *subscription);
            });
        }
        (matches, steps)
    }

    /// The next of the connection's own packet ids that is not in use. With a persistent session,
    /// they lie above the store's.
    fn next_packet_id(&mut self) -> u16 {
        let deliveries = &mut self.deliveries;
        let store_ids = if deliveries.backlog.is_some() {
            SESSION_IDS
        } else {
            0
        };
        let own_ids = u64::from(u16::MAX) - store_ids;
        loop {
            let id = (store_ids + 1 + deliveries.last_id % own_ids) as u16;
            deliveries.last_id += 1;
            if !deliveries.in_flight.contains_key(&id) {
                return id;
            }
        }
    }

    /// Writes a message's packet, if it has one. The message then waits for its acknowledgement, or
    /// is settled at once.
    fn transmit(&mut self, message: Waiting, publish: Option<&mut Publish>) {
        if let Waiting::Stored(_, handout) = &message {
            self.release_doubtful_id(handout);
        }

        let (id, qos, dup) = match &publish {
            Some(publish) => (publish.id, publish.qos, publish.dup),
            None => (0, Qos::AtMostOnce, false),
        };
        let transmission = match publish {
            Some(publish) => self.write_publish(publish),
            None => Transmission::Skipped,
        };
        let is_written = transmission == Transmission::Written;
        let needs_ack = is_written && qos > Qos::AtMostOnce;
        if is_written && !matches!(message, Waiting::Queued(_)) {
            if needs_ack {
                self.deliveries.counts.sent_for_ack += 1;
            } else {
                self.deliveries.counts.sent_with_qos_0 += 1;
            }
        }

        let origin = self.record_passed_on(message);
        if needs_ack {
            let awaits = if qos == Qos::AtLeastOnce {
                Awaits::PubAck
            } else {
                Awaits::PubRec
            };
            self.deliveries
                .in_flight
                .insert(id, InFlight { awaits, origin });
        } else if qos == Qos::ExactlyOnce
            && dup
            && let Origin::Store(number) = origin
        {
            // An earlier connection may have allowed a larger packet, so the client may hold the
            // id.
            self.report_received(number);
        } else {
            let outcome = if transmission == Transmission::TooLarge {
                Outcome::Discard
            } else {
                Outcome::Ack
            };
            self.settle(origin, outcome);
        }
    }

    /// Sends PUBREL before a delivery whose packet id the client may hold for another message, as
    /// after the session was restored from a backup.
    fn release_doubtful_id(&mut self, handout: &Handout) {
        if !handout.is_id_doubtful {
            return;
        }
        // Only a message with QoS 2 makes a client hold a packet id.
        if handout.qos == Qos::ExactlyOnce || self.subscriptions.qos_max() == Qos::ExactlyOnce {
            if let Some(backlog) = &mut self.deliveries.backlog {
                backlog.has_doubted = true;
            }
            self.send(&Packet::PubRel(packet_id_of(handout.number), Code::SUCCESS));
        }
    }

    /// Records that a message has left the waiting list, and returns who has to be told when it is
    /// acknowledged.
    fn record_passed_on(&mut self, message: Waiting) -> Origin {
        match message {
            Waiting::Stored(_, handout) => {
                if let Some(backlog) = &mut self.deliveries.backlog {
                    backlog.passed_on = handout.number;
                }
                Origin::Store(handout.number)
            }
            Waiting::Queued(delivery) => {
                let parcel = Parcel::Delivery(*delivery);
                let tag = self
                    .session
                    .deliver(self.channel, parcel, |_, _, tag, _| tag);
                tag.map_or(Origin::Nobody, Origin::Queue)
            }
            Waiting::Live(_) | Waiting::Retained(..) => Origin::Nobody,
        }
    }

    /// Encodes a PUBLISH into the output, unless it is too large for the client. Its topic is
    /// replaced by its alias, or gets an alias if one is left.
    fn write_publish(&mut self, publish: &mut Publish) -> Transmission {
        let aliases = &mut self.deliveries.aliases;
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
            return Transmission::TooLarge;
        }

        if defines_alias {
            aliases.push(publish.topic.clone());
        }
        publish.encode(self.client.version, self.session.output_mut());
        Transmission::Written
    }

    /// Tells the store or the queue that a delivery has ended, by `Outcome::Ack` or
    /// `Outcome::Discard`.
    fn settle(&mut self, origin: Origin, outcome: Outcome) {
        match (origin, &mut self.deliveries.backlog) {
            (Origin::Store(number), Some(backlog)) if outcome == Outcome::Discard => {
                backlog.settle.rejected.push(number);
            }
            (Origin::Store(number), Some(backlog)) => backlog.settle.done.push(number),
            (Origin::Queue(tag), _) => {
                // The tag is unknown if its shared subscription has ended, whose queue has then
                // taken the message back.
                let _unknown = self
                    .session
                    .settle(self.channel, Tags::One(tag), outcome, None);
            }
            _ => {}
        }
    }

    /// Ends the delivery with this packet id, which frees a place in the window. An error code
    /// rejects the message.
    fn complete(&mut self, id: u16, code: Code) {
        self.deliveries.is_stalled = false;
        if let Some(InFlight { origin, .. }) = self.deliveries.in_flight.remove(&id) {
            if !matches!(origin, Origin::Queue(_)) {
                self.deliveries.counts.acknowledged += 1;
            }
            let outcome = if code.is_error() {
                Outcome::Discard
            } else {
                Outcome::Ack
            };
            self.settle(origin, outcome);
        }
    }

    pub(super) fn on_puback(&mut self, id: u16, code: Code) -> Result<(), Fault> {
        match self
            .deliveries
            .in_flight
            .get(&id)
            .map(|flight| flight.awaits)
        {
            Some(Awaits::PubAck) => self.complete(id, code),
            Some(_) => {
                return Err(protocol_error(format!(
                    "PUBACK for the packet id {id}, which has QoS 2"
                )));
            }
            None => {}
        }
        Ok(())
    }

    pub(super) fn on_pubrec(&mut self, id: u16, code: Code) -> Result<(), Fault> {
        let Some(flight) = self.deliveries.in_flight.get_mut(&id) else {
            // The message with this id may be about to be sent again, and PUBREL would make it a
            // new one.
            if !code.is_error() && !self.client.is_persistent {
                self.send(&Packet::PubRel(id, Code::SUCCESS));
            }
            return Ok(());
        };
        match (flight.awaits, flight.origin) {
            (Awaits::PubAck, _) => {
                return Err(protocol_error(format!(
                    "PUBREC for the packet id {id}, which has QoS 1"
                )));
            }
            (Awaits::Store, _) => {}
            (Awaits::PubRec, _) if code.is_error() => self.complete(id, code),
            (Awaits::PubRec, Origin::Store(number)) => self.report_received(number),
            (Awaits::PubRec | Awaits::PubComp, _) => {
                flight.awaits = Awaits::PubComp;
                self.send(&Packet::PubRel(id, Code::SUCCESS));
            }
        }
        Ok(())
    }

    pub(super) fn on_pubcomp(&mut self, id: u16) -> Result<(), Fault> {
        let has_doubted = self
            .deliveries
            .backlog
            .as_ref()
            .is_some_and(|backlog| backlog.has_doubted);
        match self
            .deliveries
            .in_flight
            .get(&id)
            .map(|flight| flight.awaits)
        {
            Some(Awaits::PubComp) => self.complete(id, Code::SUCCESS),
            Some(Awaits::PubAck | Awaits::PubRec) if !has_doubted => {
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
    fn report_received(&mut self, number: u64) {
        self.deliveries.in_flight.insert(
            packet_id_of(number),
            InFlight {
                awaits: Awaits::Store,
                origin: Origin::Store(number),
            },
        );
        if let Some(backlog) = &mut self.deliveries.backlog {
            backlog.settle.received.push(number);
        }
    }

    /// Sends PUBREL for the store's delivery with this number, which then waits for PUBCOMP.
    fn send_pubrel(&mut self, number: u64) {
        self.deliveries.in_flight.insert(
            packet_id_of(number),
            InFlight {
                awaits: Awaits::PubComp,
                origin: Origin::Store(number),
            },
        );
        self.send(&Packet::PubRel(packet_id_of(number), Code::SUCCESS));
    }

    /// Takes the store's answer to a `Settle` request, and sends the PUBRELs that have waited for
    /// it.
    pub(super) fn on_settled(&mut self, answer: &Answer) -> Result<(), Fault> {
        if *answer != Status::Done.into() {
            return Err(taken_over());
        }
        if let Some(backlog) = &mut self.deliveries.backlog
            && let Some(received) = backlog.asked.take()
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
            waiting, backlog, ..
        } = std::mem::take(&mut self.deliveries);
        let retained = std::mem::take(&mut self.retained);
        let dropped = waiting.iter().chain(&retained.page);
        self.session
            .count_untaken(0, dropped.map(Waiting::bytes).sum());

        if let Some(backlog) = backlog {
            let settle = Settle {
                credit: 0,
                missing_after: None,
                unsent_after: Some(backlog.passed_on),
                ..backlog.settle
            };
            self.call(
                self.store,
                QueueRequest::Settle(settle),
                None,
                Expect::Nothing,
            );
        }
    }
}

/// The packet id of the store's delivery with this number.
fn packet_id_of(number: u64) -> u16 {
    (number.saturating_sub(1) % SESSION_IDS) as u16 + 1
}
