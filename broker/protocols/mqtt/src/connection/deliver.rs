//! Messages for the client: [retained](super::retained) ones first, then those from the inbox, the
//! store and the shared subscriptions' queues in their order.
//!
//! The connection matches each message with its own subscriptions, which gives the identifiers and
//! the retain flag. The QoS and the packet id of a message from the store are the store's, so every
//! later connection uses the same. With QoS 2, PUBREL waits until the store has heard of PUBREC.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use warren_directory::directory::Round;
use warren_model::exchange::patterns;
use warren_model::message::content::Content;
use warren_model::mqtt::message::Outgoing;
use warren_proto::record::{Delivery, Outcome, Stored};
use warren_session::session::{Expect, Parcel, Tags};

use super::{Connection, SETTLE, State, protocol_error, taken_over};
use crate::codec::{Code, Fault, PACKET_LEN_MAX, Packet, Publish, Qos};
use crate::metrics::METRICS;
use crate::names::{SESSION_IDS, is_hidden};
use crate::wire::{
    Handout, Settle, Status, Subscription, answer::Kind as Answer, request::Kind as Question,
};

/// The most unacknowledged deliveries. The connection has packet ids of its own for so many.
pub(super) const WINDOW_MAX: u16 = 4_096;
const _: () = assert!(WINDOW_MAX as u64 + SESSION_IDS <= u16::MAX as u64);

/// A settlement takes up to two commits to reach the store, and its deliveries one more to come
/// back. So that the client does not wait for those, the store sends ahead of its window by this
/// many times what it has last settled, up to a limit.
const READ_AHEAD: usize = 4;
const READ_AHEAD_MAX: usize = 8_192;

/// While this much waits for the socket, further messages are not encoded.
const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// The memory of a waiting message in addition to its payload, or of a lookup or an alias with its
/// text.
pub(super) const WAITING_BYTES: usize = 128;
pub(super) const TEXT_BYTES: usize = 512;

#[derive(Default)]
pub(super) struct Deliveries {
    waiting: VecDeque<Waiting>,
    /// The next message waits for room in the window.
    is_stalled: bool,
    /// The deliveries with QoS 1 or 2 that are not complete, by their packet ids.
    flights: BTreeMap<u16, Flight>,
    /// Counts the connection's own packet ids.
    last_id: u64,
    /// Set for a persistent session from CONNACK on.
    backlog: Option<Box<Backlog>>,
    /// The topics that have aliases, from 1 on.
    aliases: Vec<String>,
    /// See [`warren_session::session::Session::count_deliveries`].
    counts: [u64; 3],
}

/// How far the connection has come with the store's deliveries.
#[derive(Default)]
struct Backlog {
    /// The numbers of the last one that has arrived, and of the last one that was passed on.
    arrived: u64,
    passed_on: u64,
    /// What the store has yet to be told.
    settle: Settle,
    /// Set while it has not answered: the deliveries whose PUBRELs wait for that.
    asked: Option<Vec<u64>>,
    /// Whether a [doubtful](Handout::is_id_doubtful) packet id was released, so that a PUBCOMP may
    /// come before its PUBREC.
    has_doubted: bool,
}

/// A message that is not sent yet, mostly as its publish payload.
pub(super) enum Waiting {
    /// From the inbox.
    Live(Bytes),
    /// From a lookup for this subscription.
    Retained(Bytes, Subscription),
    Stored(Bytes, Handout),
    Queued(Box<Delivery>),
}

#[derive(Clone, Copy)]
struct Flight {
    awaits: Awaits,
    origin: Origin,
}

/// Who has to hear of a delivery's end.
#[derive(Clone, Copy)]
enum Origin {
    Nobody,
    /// The store, by this number.
    Store(u64),
    /// A queue, by this delivery tag.
    Queue(u64),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Awaits {
    PubAck,
    PubRec,
    /// The store's answer to the PUBREC.
    Store,
    PubComp,
}

impl Waiting {
    fn payload(&self) -> &Bytes {
        match self {
            Self::Live(payload) | Self::Retained(payload, _) | Self::Stored(payload, _) => payload,
            Self::Queued(delivery) => &delivery.payload,
        }
    }

    fn bytes(&self) -> usize {
        WAITING_BYTES + self.payload().len()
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
    /// Begins the deliveries of a persistent session, after CONNACK. Earlier connections have had
    /// PUBREC for these.
    pub(super) fn resume_backlog(&mut self, received: &[u64]) {
        let settle = Settle {
            missing_after: Some(0),
            ..Settle::default()
        };
        self.deliveries.backlog = Some(Box::new(Backlog {
            settle,
            ..Backlog::default()
        }));
        received.iter().for_each(|number| self.release(*number));
    }

    fn add_waiting(&mut self, message: Waiting) {
        self.session.count_untaken(message.bytes(), 0);
        self.deliveries.waiting.push_back(message);
    }

    pub(super) fn on_delivery(&mut self, delivery: Delivery) {
        self.add_waiting(Waiting::Queued(Box::new(delivery)));
    }

    /// Takes a delivery from the store, which may be a repeat, or come after one that a peer link
    /// has lost.
    pub(super) fn on_stored(&mut self, delivery: Delivery) {
        let Some(backlog) = &mut self.deliveries.backlog else {
            return self.retained.add_part(&delivery);
        };
        let handout = Handout::of(&delivery);
        if handout.previous > backlog.arrived {
            backlog.settle.missing_after = Some(backlog.arrived);
        } else if handout.number > backlog.arrived {
            backlog.arrived = handout.number;
            self.add_waiting(Waiting::Stored(delivery.payload, handout));
        }
    }

    /// Takes messages from the inbox. They can wait nowhere else, so a client that is too far
    /// behind loses them.
    pub(super) fn on_round(&mut self, round: &Round, picks: &[u32]) -> Result<(), Fault> {
        let mut qos_max = None;
        for payload in picks.iter().map(|pick| &round.messages[*pick as usize]) {
            let message = Waiting::Live(payload.clone());
            if !self.session.is_untaken_full() {
                self.add_waiting(message);
                continue;
            }
            // Its filters may be so costly that the turn is over before the round is.
            let qos = match self.session.may_work() {
                true => self
                    .prepare(&message, String::new())
                    .map(|publish| publish.qos),
                false if Stored::decode(payload).is_ok_and(|stored| !stored.persistent) => {
                    Some(Qos::AtMostOnce)
                }
                false => Some(*qos_max.get_or_insert_with(|| self.subscriptions.qos_max())),
            };
            if let Some(qos) = qos {
                if qos > Qos::AtMostOnce {
                    &METRICS.slow_subscribers
                } else {
                    &METRICS.dropped_messages
                }
                .inc();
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

    /// Whether [`Connection::send_deliveries`] can go on. A new subscription's messages must follow
    /// its SUBACK.
    pub(super) fn can_deliver(&self) -> bool {
        let Deliveries {
            waiting,
            is_stalled,
            ..
        } = &self.deliveries;
        !(waiting.is_empty() && self.retained.is_empty()
            || *is_stalled
            || self.retained.awaits_store())
            && self.state == State::Connected
            && !self.session.is_lapsed()
            && self.session.output_len() < OUTPUT_BYTES_MAX
            && !self.job.as_ref().is_some_and(|job| job.is_subscribe())
    }

    fn next_list(&mut self) -> &mut VecDeque<Waiting> {
        if self.retained.is_empty() {
            &mut self.deliveries.waiting
        } else {
            &mut self.retained.page
        }
    }

    pub(super) fn send_deliveries(&mut self) {
        let mut topic = String::new();
        while self.can_deliver() && self.session.may_work() {
            self.session.add_work(1);
            let Some(message) = self.next_list().pop_front() else {
                self.ask_for_page();
                continue;
            };
            let mut publish = self.prepare(&message, std::mem::take(&mut topic));
            if let Some(publish) = publish
                .as_mut()
                .filter(|publish| publish.qos > Qos::AtMostOnce)
            {
                if self.deliveries.flights.len() >= self.client.window.into() {
                    self.deliveries.is_stalled = true;
                    let is_retained = matches!(message, Waiting::Retained(..));
                    if is_retained {
                        &mut self.retained.page
                    } else {
                        &mut self.deliveries.waiting
                    }
                    .push_front(message);
                    break;
                }
                publish.id = if let Waiting::Stored(_, it) = message {
                    id_of(it.number)
                } else {
                    self.next_id()
                };
            }
            self.session.count_untaken(0, message.bytes());
            self.transmit(message, publish.as_mut());
            topic = publish.map(|publish| publish.topic).unwrap_or_default();
        }
        for list in [&mut self.deliveries.waiting, &mut self.retained.page]
            .into_iter()
            .filter(|it| it.is_empty())
        {
            *list = VecDeque::new();
        }
        if self.deliveries.flights.is_empty() {
            // An emptied tree keeps its root.
            self.deliveries.flights = BTreeMap::new();
        }
        if self.deliveries.counts != [0; 3] {
            let group = Some(self.subscriptions.inbox)
                .filter(|inbox| *inbox > 0)
                .unwrap_or(self.store);
            self.session.count_deliveries(
                self.channel,
                group,
                std::mem::take(&mut self.deliveries.counts),
            );
        }
        let is_due =
            |backlog: &&mut Backlog| backlog.asked.is_none() && backlog.settle != Settle::default();
        if let Some(backlog) = self.deliveries.backlog.as_deref_mut().filter(is_due) {
            let mut settle = std::mem::take(&mut backlog.settle);
            let read_ahead =
                READ_AHEAD_MAX.min(READ_AHEAD * (settle.done.len() + settle.rejected.len()));
            settle.credit = u32::from(self.client.window) + read_ahead as u32;
            backlog.asked = Some(settle.received.clone());
            self.call(
                self.store,
                Question::Settle(settle),
                None,
                Expect::Reply(SETTLE),
            );
        }
    }

    /// The packet for a message, without packet id and alias; `None` if the client must not get it.
    /// `topic` is a buffer.
    fn prepare(&mut self, message: &Waiting, mut topic: String) -> Option<Publish> {
        let content = Content::read(message.payload(), None).ok()?;
        let key = str::from_utf8(content.routing_key)
            .ok()
            .filter(|key| !key.is_empty())?;
        let topics = self.settings().topics;
        let outgoing = Outgoing::from_content(&content, topics, self.session.limits().age_ms);
        let source = match message {
            Waiting::Queued(it) => Some(
                self.subscriptions
                    .sources
                    .iter()
                    .find(|source| source.consumer == it.consumer)?,
            ),
            _ => None,
        };
        let mut publish = Publish::default();
        let mut is_matched = false;
        let mut granted = None;
        let mut add = |pattern: &str, Subscription { options, id }: Subscription, is_new: bool| {
            is_matched = true;
            let is_echo =
                options.no_local && !is_new && outgoing.client_id == self.client.id.as_bytes();
            if !is_hidden(pattern, key) && !is_echo {
                granted = granted.max(Some(options.qos));
                publish.retain |= is_new || (options.retain_as_published && outgoing.retain);
                publish
                    .properties
                    .subscription_ids
                    .extend((id > 0).then_some(id));
            }
        };
        let mut steps = 0;
        match (
            message,
            source.and_then(|source| Some((source.shared()?, &source.hold.filter))),
        ) {
            (Waiting::Retained(_, subscription), _) => add("", *subscription, true),
            (
                &Waiting::Stored(
                    _,
                    Handout {
                        retained_for: Some(id),
                        ..
                    },
                ),
                _,
            ) => add(
                "",
                Subscription {
                    id,
                    ..Subscription::default()
                },
                true,
            ),
            (_, Some((shared, filter))) => add(filter.splitn(3, '/').last()?, shared, false),
            _ => {
                steps = patterns::matching(&self.subscriptions.by_key, key, |key, known| {
                    add(key, *known, false)
                })
            }
        }
        self.session.add_work(steps);
        // A queue may have got the message before its subscription ended, or through an operator's
        // binding.
        let of_queue = source.filter(|_| !is_matched).map(|_| Qos::AtLeastOnce);
        (publish.qos, publish.dup) = match message {
            Waiting::Stored(_, handout) => (handout.qos, handout.is_repeat),
            _ => (
                granted
                    .or(of_queue)?
                    .min(outgoing.qos)
                    .min(source.map_or(Qos::ExactlyOnce, |it| it.qos_max())),
                false,
            ),
        };
        // The client may have got a message before. With QoS 0 it must not get it twice, and
        // otherwise it waits for it.
        let is_redelivered = matches!(message, Waiting::Queued(delivery) if delivery.redelivered);
        if (is_redelivered && publish.qos == Qos::AtMostOnce)
            || (!publish.dup && outgoing.expiry_s == Some(0))
        {
            return None;
        }
        topics.topic(key, &mut topic);
        publish.properties.message_expiry_s = outgoing.expiry_s;
        publish.properties.forwarded = outgoing.forwarded;
        Some(Publish {
            topic,
            payload: outgoing.payload,
            ..publish
        })
    }

    /// The next of the connection's own packet ids that no flight has.
    fn next_id(&mut self) -> u16 {
        let Deliveries {
            flights,
            last_id,
            backlog,
            ..
        } = &mut self.deliveries;
        let first = if backlog.is_some() { SESSION_IDS } else { 0 };
        let next = || {
            *last_id += 1;
            (first + 1 + (*last_id - 1) % (u64::from(u16::MAX) - first)) as u16
        };
        std::iter::repeat_with(next)
            .find(|id| !flights.contains_key(id))
            .expect("the ids do not end")
    }

    /// Writes the packet if there is one, and settles a message that needs no acknowledgement.
    fn transmit(&mut self, message: Waiting, mut publish: Option<&mut Publish>) {
        let exact_id = publish
            .as_ref()
            .filter(|publish| publish.qos == Qos::ExactlyOnce)
            .map(|it| (it.id, it.dup));
        if let Waiting::Stored(
            _,
            Handout {
                is_id_doubtful: true,
                number,
                qos,
                ..
            },
        ) = message
            && (qos == Qos::ExactlyOnce || self.subscriptions.qos_max() == Qos::ExactlyOnce)
        {
            self.deliveries
                .backlog
                .iter_mut()
                .for_each(|backlog| backlog.has_doubted = true);
            self.send(&Packet::PubRel(id_of(number), Code::SUCCESS));
        }
        let is_written = publish.as_mut().map(|publish| self.write(publish));
        let flight = publish
            .filter(|it| it.qos > Qos::AtMostOnce && is_written == Some(true))
            .map(|it| (it.id, it.qos));
        let is_counted = is_written == Some(true) && !matches!(message, Waiting::Queued(_));
        self.deliveries.counts[usize::from(flight.is_some())] += u64::from(is_counted);
        let origin = match message {
            Waiting::Stored(_, Handout { number, .. }) => {
                self.deliveries
                    .backlog
                    .iter_mut()
                    .for_each(|backlog| backlog.passed_on = number);
                Origin::Store(number)
            }
            Waiting::Queued(delivery) => {
                let tag = self.session.deliver(
                    self.channel,
                    Parcel::Delivery(*delivery),
                    |_, _, tag, _| tag,
                );
                tag.map_or(Origin::Nobody, Origin::Queue)
            }
            Waiting::Live(_) | Waiting::Retained(..) => Origin::Nobody,
        };
        match (flight, exact_id, origin) {
            (Some((id, qos)), ..) => {
                let awaits = if qos == Qos::AtLeastOnce {
                    Awaits::PubAck
                } else {
                    Awaits::PubRec
                };
                self.deliveries
                    .flights
                    .insert(id, Flight { awaits, origin });
            }
            // An earlier connection may have allowed a larger packet.
            (None, Some((_, true)), Origin::Store(number)) => self.receive(number),
            _ => self.settle(origin, is_written == Some(false)),
        }
    }

    /// Gives the topic an alias if one is left. Returns false if the packet is too large for the
    /// client.
    fn write(&mut self, publish: &mut Publish) -> bool {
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
        publish.properties.topic_alias = publish
            .properties
            .topic_alias
            .filter(|_| known.is_some() || fits(publish));
        if !fits(publish) {
            return false;
        }
        if known.is_none() && publish.properties.topic_alias.is_some() {
            aliases.push(publish.topic.clone());
        }
        publish.encode(self.client.version, self.session.output_mut());
        true
    }

    fn settle(&mut self, origin: Origin, is_rejected: bool) {
        match (origin, &mut self.deliveries.backlog) {
            (Origin::Store(number), Some(backlog)) if is_rejected => {
                backlog.settle.rejected.push(number)
            }
            (Origin::Store(number), Some(backlog)) => backlog.settle.done.push(number),
            (Origin::Queue(tag), _) => {
                let outcome = if is_rejected {
                    Outcome::Discard
                } else {
                    Outcome::Ack
                };
                // The tag is unknown if its shared subscription has ended, whose queue has then
                // taken the message back.
                let _unknown = self
                    .session
                    .settle(self.channel, Tags::One(tag), outcome, None);
            }
            _ => {}
        }
    }

    /// Ends a flight. An error code rejects the message.
    fn complete(&mut self, id: u16, code: Code) {
        self.deliveries.is_stalled = false;
        if let Some(Flight { origin, .. }) = self.deliveries.flights.remove(&id) {
            self.deliveries.counts[2] += u64::from(!matches!(origin, Origin::Queue(_)));
            self.settle(origin, code.is_error());
        }
    }

    pub(super) fn on_puback(&mut self, id: u16, code: Code) -> Result<(), Fault> {
        match self.deliveries.flights.get(&id).map(|flight| flight.awaits) {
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
        let Some(flight) = self.deliveries.flights.get_mut(&id) else {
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
            (Awaits::PubRec, Origin::Store(number)) => self.receive(number),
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
        match self.deliveries.flights.get(&id).map(|flight| flight.awaits) {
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

    /// Has PUBREL sent for a delivery of the store, once no later connection would repeat its
    /// message.
    fn receive(&mut self, number: u64) {
        self.deliveries.flights.insert(
            id_of(number),
            Flight {
                awaits: Awaits::Store,
                origin: Origin::Store(number),
            },
        );
        self.deliveries
            .backlog
            .iter_mut()
            .for_each(|backlog| backlog.settle.received.push(number));
    }

    fn release(&mut self, number: u64) {
        self.deliveries.flights.insert(
            id_of(number),
            Flight {
                awaits: Awaits::PubComp,
                origin: Origin::Store(number),
            },
        );
        self.send(&Packet::PubRel(id_of(number), Code::SUCCESS));
    }

    /// Takes the store's answer to a settlement.
    pub(super) fn on_settled(&mut self, answer: &Answer) -> Result<(), Fault> {
        if *answer != Status::Done.into() {
            return Err(taken_over());
        }
        let received = self
            .deliveries
            .backlog
            .as_mut()
            .and_then(|backlog| backlog.asked.take());
        received
            .into_iter()
            .flatten()
            .for_each(|number| self.release(number));
        Ok(())
    }

    /// Must be called when the session ends. The queues take their messages back when they are told
    /// of that, and the store those that it has sent ahead.
    pub(super) fn end_deliveries(&mut self) {
        let Deliveries {
            waiting, backlog, ..
        } = std::mem::take(&mut self.deliveries);
        let retained = std::mem::take(&mut self.retained);
        self.session.count_untaken(
            0,
            waiting
                .iter()
                .chain(&retained.page)
                .map(Waiting::bytes)
                .sum(),
        );
        if let Some(Backlog {
            passed_on, settle, ..
        }) = backlog.map(|backlog| *backlog)
        {
            let settle = Settle {
                credit: 0,
                missing_after: None,
                unsent_after: Some(passed_on),
                ..settle
            };
            self.call(self.store, Question::Settle(settle), None, Expect::Nothing);
        }
    }
}

/// The packet id of the store's delivery with this number.
fn id_of(number: u64) -> u16 {
    (number.saturating_sub(1) % SESSION_IDS) as u16 + 1
}
