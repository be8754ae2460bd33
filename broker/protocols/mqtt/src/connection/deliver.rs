//! Messages for the client: [retained](super::retained) ones first, then those from the inbox and the session's queues
//! in their order.
//!
//! The connection matches each message with its own subscriptions, which gives the QoS, the identifiers and No Local.
//!
//! The packet id of a message from the session's own queue follows from its number there, so every later connection uses
//! the same one. With QoS 2, PUBREL waits until the queue has the receipt: see the machines' `queue/receipts.rs`.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use warren_directory::directory::Round;
use warren_model::exchange::patterns;
use warren_model::message::content::Content;
use warren_model::mqtt::message::Outgoing;
use warren_proto::queue::{Receipts, Unreleased};
use warren_proto::record::{Delivery, Outcome, Stored};
use warren_session::session::{Expect, Parcel, Tags};

use super::call::{self, Order};
use super::retained::done;
use super::subscribe::Subscription;
use super::{Connection, RECEIPTS, State, protocol_error, taken_over};
use crate::codec::{Code, Fault, PACKET_LEN_MAX, Packet, Publish, Qos};
use crate::metrics::METRICS;
use crate::store::PAGE_KEYS;
use crate::wire::{answer::Kind as Answer, request::Kind as Question};

/// The packet ids up to this one are for the session's own queue, and the others are the connection's.
const QUEUE_IDS: u16 = 60_000;

/// The most unacknowledged deliveries. The connection has packet ids for them and a page of retained messages.
pub(super) const WINDOW_MAX: u16 = 4_096;
const _: () = assert!(WINDOW_MAX as usize + PAGE_KEYS <= (u16::MAX - QUEUE_IDS) as usize);

/// While this much waits for the socket, further messages are not encoded.
const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// The memory of a waiting message in addition to its payload, or of a lookup or an alias with its text.
pub(super) const WAITING_BYTES: usize = 128;
pub(super) const TEXT_BYTES: usize = 512;

#[derive(Default)]
pub(super) struct Deliveries {
    waiting: VecDeque<Waiting>,
    /// The next message waits for a packet id.
    pub(super) is_stalled: bool,
    /// The deliveries with QoS 1 or 2 that are not complete, by their packet ids.
    pub(super) flights: BTreeMap<u16, Flight>,
    /// Counts the connection's own packet ids.
    last_id: u64,
    /// What the session's own queue has yet to be told, and what it has been told and not answered.
    receipts: Receipts,
    asked_receipts: Option<Box<Receipts>>,
    /// The topics that have aliases, from 1 on.
    aliases: Vec<String>,
    /// See [`warren_session::session::Session::count_deliveries`].
    counts: [u64; 3],
}

/// A message that is not sent yet.
pub(super) enum Waiting {
    /// The publish payload of a message from the inbox.
    Live(Bytes),
    /// That of a retained message for the first lookup, and the packet id that the store has for it, or 0.
    Retained(Bytes, u16),
    Queued(Box<Delivery>),
}

#[derive(Clone, Copy)]
pub(super) struct Flight {
    awaits: Awaits,
    /// The delivery tag, if the message is from a queue and not settled; else 0.
    tag: u64,
    /// The message's number, if it is from the session's own queue; else 0.
    seq: u64,
    /// Whether it is a retained message that the store has as pending.
    is_pending: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Awaits {
    PubAck,
    PubRec,
    PubComp,
    /// The answer of the session's own queue or the store to a receipt, or to its completion.
    Queue,
}

impl Flight {
    pub(super) fn pending(awaits: Awaits) -> Self {
        Self { awaits, tag: 0, seq: 0, is_pending: true }
    }
}

impl Waiting {
    fn payload(&self) -> &Bytes {
        match self {
            Self::Live(payload) | Self::Retained(payload, _) => payload,
            Self::Queued(delivery) => &delivery.payload,
        }
    }
}

impl Deliveries {
    pub(super) fn unacknowledged(&self) -> usize {
        self.flights.len()
    }

    /// The memory without that of messages, which the session counts as untaken.
    pub(super) fn memory(&self) -> usize {
        self.aliases.len() * TEXT_BYTES + self.flights.len() * 2 * size_of::<Flight>()
    }
}

impl Connection {
    pub(super) fn on_delivery(&mut self, delivery: Delivery) {
        self.session.count_untaken(WAITING_BYTES + delivery.payload.len(), 0);
        self.deliveries.waiting.push_back(Waiting::Queued(Box::new(delivery)));
    }

    /// Takes messages from the inbox. They can wait nowhere else, so a client that is too far behind loses them.
    pub(super) fn on_round(&mut self, round: &Round, picks: &[u32]) -> Result<(), Fault> {
        let mut qos_max = None;
        for payload in picks.iter().map(|pick| &round.messages[*pick as usize]) {
            let (message, is_full) = (Waiting::Live(payload.clone()), self.session.is_untaken_full());
            if !is_full {
                self.session.count_untaken(WAITING_BYTES + payload.len(), 0);
                self.deliveries.waiting.push_back(message);
                continue;
            }
            // Its filters may be so costly that the turn is over before the round is.
            let qos = match self.session.may_work() {
                true => self.prepare(&message, String::new()).map(|publish| publish.qos),
                false if Stored::decode(payload).is_ok_and(|stored| !stored.persistent) => Some(Qos::AtMostOnce),
                false => Some(*qos_max.get_or_insert_with(|| self.subscriptions.qos_max())),
            };
            if let Some(qos) = qos {
                if qos > Qos::AtMostOnce { &METRICS.slow_subscribers } else { &METRICS.dropped_messages }.inc();
                if qos > Qos::AtMostOnce {
                    return Err(Fault::new(
                        Code::QUOTA_EXCEEDED,
                        "the client is too slow for its clean session's messages",
                    ));
                }
            }
        }
        Ok(())
    }

    /// Whether [`Connection::send_deliveries`] can go on. A new subscription's messages must follow its SUBACK.
    pub(super) fn can_deliver(&self) -> bool {
        let Deliveries { waiting, is_stalled, .. } = &self.deliveries;
        !(waiting.is_empty() && self.retained.is_empty() || *is_stalled || self.retained.awaits_store())
            && self.state == State::Connected
            && self.session.output_len() < OUTPUT_BYTES_MAX
            && !self.job.as_ref().is_some_and(|job| job.is_subscribe())
    }

    pub(super) fn send_deliveries(&mut self) {
        let mut topic = String::new();
        while self.can_deliver() && self.session.may_work() {
            self.session.add_work(1);
            // The standard wants repeats first. They are also older than what a new lookup finds.
            let is_repeat = matches!(self.deliveries.waiting.front(), Some(Waiting::Queued(it)) if it.redelivered);
            let next = if self.retained.is_empty() || (is_repeat && self.retained.gives_way(self.client.window)) {
                self.deliveries.waiting.pop_front()
            } else {
                self.next_retained()
            };
            let Some(message) = next else { continue };
            let mut publish = self.prepare(&message, std::mem::take(&mut topic));
            if let Some(publish) = publish.as_mut().filter(|publish| publish.qos > Qos::AtMostOnce) {
                let Some(id) = self.free_id(&message) else {
                    self.deliveries.is_stalled = true;
                    match message {
                        Waiting::Retained(payload, id) => self.retained.put_back(payload, id),
                        other => self.deliveries.waiting.push_front(other),
                    }
                    break;
                };
                publish.id = id;
            }
            self.session.count_untaken(0, WAITING_BYTES + message.payload().len());
            self.transmit(message, publish.as_mut());
            topic = publish.map(|publish| publish.topic).unwrap_or_default();
        }
        if self.deliveries.waiting.is_empty() {
            self.deliveries.waiting = VecDeque::new();
        }
        if self.deliveries.flights.is_empty() {
            // An emptied tree keeps its root.
            self.deliveries.flights = BTreeMap::new();
        }
        if self.deliveries.counts != [0; 3] {
            let group = Some(self.subscriptions.inbox).filter(|inbox| *inbox > 0).unwrap_or(self.store);
            self.session.count_deliveries(self.channel, group, std::mem::take(&mut self.deliveries.counts));
        }
        if self.deliveries.asked_receipts.is_none() {
            self.flush_receipts();
        }
        if !self.retained.is_recording() {
            self.record_pending();
        }
    }

    /// The packet for a message, without packet id and alias; `None` if the client must not get it. `topic` is a buffer.
    pub(super) fn prepare(&mut self, message: &Waiting, mut topic: String) -> Option<Publish> {
        let content = Content::read(message.payload(), None).ok()?;
        let key = str::from_utf8(content.routing_key).ok().filter(|key| !key.is_empty())?;
        let topics = self.settings().topics;
        let outgoing = Outgoing::of(&content, topics, self.session.limits().wall_ms);
        let (source, dup) = match message {
            Waiting::Queued(delivery) => {
                let source = self.subscriptions.sources.iter().find(|source| source.consumer == delivery.consumer)?;
                (Some(source), delivery.redelivered)
            }
            Waiting::Retained(..) => (None, self.retained.lookup().is_repeat()),
            Waiting::Live(_) => (None, false),
        };
        let mut publish = Publish::default();
        let (mut is_matched, mut granted) = (false, None);
        let mut add = |pattern: &str, Subscription { options, id }: Subscription, is_new: bool| {
            is_matched = true;
            let is_hidden = key.starts_with('$') && pattern.starts_with(['*', '+', '#']);
            let is_echo = options.no_local && !is_new && outgoing.client_id == self.client.id.as_bytes();
            if !is_hidden && !is_echo {
                granted = granted.max(Some(options.qos));
                publish.retain |= is_new || (options.retain_as_published && outgoing.retain);
                publish.properties.subscription_ids.extend((id > 0).then_some(id));
            }
        };
        let mut steps = 0;
        match (message, source.and_then(|source| Some((source.shared()?, &source.hold.filter)))) {
            (Waiting::Retained(..), _) => add(&self.retained.lookup().key, self.retained.lookup().subscription, true),
            (_, Some((shared, filter))) => add(filter.splitn(3, '/').last()?, shared, false),
            _ => steps = patterns::matching(&self.subscriptions.by_key, key, |key, known| add(key, *known, false)),
        }
        self.session.add_work(steps);
        // A queue may have got the message before its subscription ended, or through an operator's binding.
        let mut qos = granted.or_else(|| source.filter(|_| !is_matched).map(|_| Qos::AtLeastOnce))?;
        // With a lower QoS than before, the client would keep the packet id, and drop the next message that has it.
        if dup && source.is_some() && outgoing.qos == Qos::ExactlyOnce && self.client.has_lowered_qos {
            qos = Qos::ExactlyOnce;
        }
        publish.qos = qos.min(outgoing.qos).min(source.map_or(Qos::ExactlyOnce, |it| it.qos_max()));
        publish.dup = dup && source.is_none_or(|source| source.shared().is_none());
        // The client may have got a message before. With QoS 0 it must not get it twice, and otherwise it waits for it.
        if (dup && publish.qos == Qos::AtMostOnce) || (!publish.dup && outgoing.expiry_s == Some(0)) {
            return None;
        }
        topics.topic(key, &mut topic);
        (publish.properties.message_expiry_s, publish.properties.forwarded) = (outgoing.expiry_s, outgoing.forwarded);
        Some(Publish { topic, payload: outgoing.payload, ..publish })
    }

    /// The message's number, if it is from the session's own queue.
    fn own_seq(&self, message: &Waiting) -> Option<u64> {
        let Waiting::Queued(delivery) = message else { return None };
        let source = self.subscriptions.sources.iter().find(|source| source.consumer == delivery.consumer)?;
        source.shared().is_none().then_some(delivery.seq)
    }

    /// The message's packet id; `None` while that is in use or the window is full.
    fn free_id(&mut self, message: &Waiting) -> Option<u16> {
        if self.deliveries.flights.len() >= self.client.window.into() {
            return None;
        }
        match (message, self.own_seq(message)) {
            (Waiting::Retained(_, id @ 1..), _) => Some(*id),
            (_, Some(seq)) => Some(id_of(seq)).filter(|id| !self.deliveries.flights.contains_key(id)),
            _ => Some(self.next_id()),
        }
    }

    /// The next of the connection's own packet ids that no flight has.
    pub(super) fn next_id(&mut self) -> u16 {
        let Deliveries { flights, last_id, .. } = &mut self.deliveries;
        let next = || {
            *last_id += 1;
            let first = if self.client.is_persistent { QUEUE_IDS } else { 0 };
            first + 1 + ((*last_id - 1) % u64::from(u16::MAX - first)) as u16
        };
        std::iter::repeat_with(next).find(|id| !flights.contains_key(id)).expect("the ids do not end")
    }

    /// Writes the packet if there is one, and settles a message that needs no acknowledgement.
    fn transmit(&mut self, message: Waiting, publish: Option<&mut Publish>) {
        let seq = self.own_seq(&message).unwrap_or(0);
        let (mut outcome, mut flight) = (Outcome::Ack, None);
        if let Some(publish) = publish {
            if !self.write(publish) {
                outcome = Outcome::Discard;
                // An earlier connection may have allowed a larger packet.
                if seq > 0 && publish.dup && publish.qos == Qos::ExactlyOnce {
                    flight = Some((publish.id, Awaits::Queue));
                    self.deliveries.receipts.received.push(seq);
                }
            } else if publish.qos > Qos::AtMostOnce {
                flight =
                    Some((publish.id, if publish.qos == Qos::AtLeastOnce { Awaits::PubAck } else { Awaits::PubRec }));
            }
            self.deliveries.counts[usize::from(flight.is_some())] += u64::from(!matches!(message, Waiting::Queued(_)));
        }
        let is_pending = matches!(message, Waiting::Retained(_, 1..));
        let tag = match message {
            Waiting::Retained(_, id @ 1..) if flight.is_none() => return self.give_up(id),
            Waiting::Queued(delivery) => {
                self.session.deliver(self.channel, Parcel::Delivery(*delivery), |_, _, tag, _| tag)
            }
            _ => None,
        };
        match flight {
            Some((id, awaits)) => {
                _ = self.deliveries.flights.insert(id, Flight { awaits, tag: tag.unwrap_or(0), seq, is_pending })
            }
            None => tag.into_iter().for_each(|tag| self.settle(tag, outcome)),
        }
    }

    /// Gives the topic an alias if one is left. Returns false if the packet is too large for the client.
    fn write(&mut self, publish: &mut Publish) -> bool {
        let aliases = &mut self.deliveries.aliases;
        let known = aliases.iter().position(|topic| *topic == publish.topic);
        let at = known.unwrap_or(aliases.len());
        publish.properties.topic_alias = (at < self.client.topic_alias_max.into()).then(|| at as u16 + 1);
        if known.is_some() {
            publish.topic.clear();
        }
        let size_max = PACKET_LEN_MAX.min(self.client.packet_size_max as usize);
        let fits = |publish: &Publish| publish.encoded_len(self.client.version) <= size_max;
        publish.properties.topic_alias = publish.properties.topic_alias.filter(|_| known.is_some() || fits(publish));
        if !fits(publish) {
            return false;
        }
        if known.is_none() && publish.properties.topic_alias.is_some() {
            aliases.push(publish.topic.clone());
        }
        publish.encode(self.client.version, self.session.output_mut());
        true
    }

    fn settle(&mut self, tag: u64, outcome: Outcome) {
        // The tag is unknown if its shared subscription has ended, whose queue has then taken the message back.
        let _unknown = self.session.settle(self.channel, Tags::One(tag), outcome, None);
    }

    /// Ends a flight. An error code discards the message.
    fn complete(&mut self, id: u16, code: Code) {
        self.deliveries.is_stalled = false;
        match self.deliveries.flights.remove(&id) {
            Some(Flight { tag: 0, seq, is_pending, .. }) => {
                self.deliveries.counts[2] += u64::from(seq == 0);
                self.retained.changes.extend(is_pending.then(|| done(id, "")));
            }
            Some(Flight { tag, .. }) => self.settle(tag, if code.is_error() { Outcome::Discard } else { Outcome::Ack }),
            None => {}
        }
    }

    pub(super) fn on_puback(&mut self, id: u16, code: Code) -> Result<(), Fault> {
        match self.deliveries.flights.get(&id).map(|flight| flight.awaits) {
            Some(Awaits::PubAck) => self.complete(id, code),
            Some(_) => return Err(protocol_error(format!("PUBACK for the packet id {id}, which has QoS 2"))),
            None => {}
        }
        Ok(())
    }

    pub(super) fn on_pubrec(&mut self, id: u16, code: Code) -> Result<(), Fault> {
        let Some(flight) = self.deliveries.flights.get_mut(&id) else {
            // The message with this id may be about to be sent again, and PUBREL would make it a new one.
            if !code.is_error() && self.subscriptions.own_queue().is_none() {
                self.send(&Packet::PubRel(id, Code::SUCCESS));
            }
            return Ok(());
        };
        match flight.awaits {
            Awaits::PubAck => return Err(protocol_error(format!("PUBREC for the packet id {id}, which has QoS 1"))),
            Awaits::Queue => {}
            Awaits::PubRec if code.is_error() => self.complete(id, code),
            Awaits::PubRec if flight.seq > 0 => {
                flight.awaits = Awaits::Queue;
                self.deliveries.receipts.received.push(flight.seq);
            }
            Awaits::PubRec if flight.is_pending => self.record_receipt(id),
            Awaits::PubRec | Awaits::PubComp => {
                flight.awaits = Awaits::PubComp;
                self.send(&Packet::PubRel(id, Code::SUCCESS));
            }
        }
        Ok(())
    }

    pub(super) fn on_pubcomp(&mut self, id: u16) -> Result<(), Fault> {
        let Some(flight) = self.deliveries.flights.get_mut(&id) else { return Ok(()) };
        match flight.awaits {
            Awaits::PubAck | Awaits::PubRec => {
                return Err(protocol_error(format!("PUBCOMP for the packet id {id} before PUBREL")));
            }
            Awaits::Queue => {}
            // The id stays in use until the receipt is gone, or a later PUBREL could release another message.
            Awaits::PubComp if flight.seq > 0 => {
                flight.awaits = Awaits::Queue;
                self.deliveries.receipts.completed.push(flight.seq);
            }
            Awaits::PubComp => self.complete(id, Code::SUCCESS),
        }
        Ok(())
    }

    /// Tells the session's own queue of the PUBRECs and PUBCOMPs that have come.
    pub(super) fn flush_receipts(&mut self) {
        let receipts = std::mem::take(&mut self.deliveries.receipts);
        if receipts != Receipts::default()
            && let Some(group) = self.subscriptions.own_queue()
        {
            let request = Question::Receipts(receipts.clone());
            call::send(
                &mut self.session,
                self.channel,
                Order { group, request, message: None },
                Expect::Reply(RECEIPTS),
            );
            self.deliveries.asked_receipts = Some(Box::new(receipts));
        }
    }

    /// Takes the own queue's answer to receipts. The first one follows CONNACK, and has those of earlier connections.
    pub(super) fn on_receipts(&mut self, answer: Answer) -> Result<(), Fault> {
        let Answer::Unreleased(Unreleased { received, dropped }) = answer else { return Ok(()) };
        let asked = self.deliveries.asked_receipts.take();
        let asked = asked.map_or_else(|| Receipts { received: received.clone(), completed: Vec::new() }, |it| *it);
        for seq in asked.received {
            if received.binary_search(&seq).is_err() {
                // The queue has taken the message back before.
                return Err(taken_over());
            }
            self.release(seq);
        }
        for seq in asked.completed {
            if self.deliveries.flights.get(&id_of(seq)).is_some_and(|flight| flight.seq == seq) {
                self.complete(id_of(seq), Code::SUCCESS);
            }
        }
        // A client that has never asked for QoS 2 may not know PUBREL.
        if dropped.is_empty() || !(self.client.has_lowered_qos || self.subscriptions.qos_max() == Qos::ExactlyOnce) {
            self.deliveries.receipts.completed.extend(dropped);
            return Ok(());
        }
        for seq in dropped {
            if !self.deliveries.flights.contains_key(&id_of(seq)) {
                self.release(seq);
            }
        }
        Ok(())
    }

    /// Sends PUBREL for a message that has left the session's own queue.
    fn release(&mut self, seq: u64) {
        let flight = Flight { awaits: Awaits::PubComp, tag: 0, seq, is_pending: false };
        let before = self.deliveries.flights.insert(id_of(seq), flight);
        // The queue has removed the message already, and only the session's ledger still has it.
        before.into_iter().for_each(|flight| self.settle(flight.tag, Outcome::Ack));
        self.send(&Packet::PubRel(id_of(seq), Code::SUCCESS));
    }

    /// The queues take their messages back when they are told that the session has ended.
    pub(super) fn drop_deliveries(&mut self) {
        let Deliveries { waiting, .. } = std::mem::take(&mut self.deliveries);
        self.session.count_untaken(0, waiting.iter().map(|message| WAITING_BYTES + message.payload().len()).sum());
    }
}

/// The packet id of the message with this number in the session's own queue.
fn id_of(seq: u64) -> u16 {
    (seq.saturating_sub(1) % u64::from(QUEUE_IDS)) as u16 + 1
}
