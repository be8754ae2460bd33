//! The retained messages for new subscriptions, which the connection looks up in the store, page by page.
//!
//! For a persistent session, the store records what is [pending](Pending), so that any later connection can go on:
//!
//! | before the client gets | the store has |
//! |---|---|
//! | SUBACK | the lookup, and which messages are too new for it |
//! | a page's messages | their routing keys and packet ids, and where the next page begins |
//! | PUBREL | the packet id alone |
//!
//! A message is repeated by a lookup of its own. If it was replaced meanwhile, its successor is in the session's queue.

use std::collections::VecDeque;

use bytes::Bytes;
use warren_model::message::content::Content;
use warren_model::name::RoutingKey;
use warren_session::session::Expect;

use super::call::{self, Order};
use super::deliver::{Awaits, Flight, TEXT_BYTES, WAITING_BYTES, WINDOW_MAX, Waiting};
use super::job::{self, Stop};
use super::subscribe::Subscription;
use super::{Connection, LOOKUP, PENDING, taken_over};
use crate::codec::{Code, Fault, Options, Packet, Qos};
use crate::wire::{self as mqtt, Pending, PendingChanges, Status, answer::Kind as Answer, request::Kind as Question};

/// A page that the store records has as many messages as the client's window, or this many. Then their records, which
/// outlive the connection, take less memory than the session's queue is charged with.
const RECORDED_MIN: u16 = 32;

#[derive(Default)]
pub(super) struct Retained {
    /// While there are any, no other message is sent for the first time.
    lookups: VecDeque<Lookup>,
    /// How many lookups there were when the store was asked; 0 unless its answer is awaited.
    asked_lookups: usize,
    /// Whether it was asked for any messages.
    takes_page: bool,
    /// What the first lookup has found, and is not sent yet: see [`Waiting::Retained`].
    page: VecDeque<(Bytes, u16)>,
    /// How many answers to changes must come before the page is sent.
    awaited_answers: u8,
    /// What the store has yet to be told.
    pub(super) changes: Vec<Pending>,
    /// Set while it has not answered: the packet ids whose PUBRELs wait for that.
    asked_releases: Option<Vec<u16>>,
}

pub(super) struct Lookup {
    pub(super) key: RoutingKey,
    pub(super) subscription: Subscription,
    /// Where the next page begins; `None` after the last one.
    from: Option<String>,
    /// See [`mqtt::Lookup::before`]. What is retained after the subscription has begun arrives as any other message.
    before: u64,
    /// Unless it is 0, only the message with this very key is wanted, which may have been sent with this packet id.
    packet_id: u16,
}

impl Lookup {
    pub(super) fn new(key: RoutingKey, subscription: Subscription) -> Self {
        Self { key, subscription, from: Some(String::new()), before: 0, packet_id: 0 }
    }

    fn of(pending: &Pending) -> Self {
        let options = Options::from_byte(pending.options as u8).unwrap_or_default();
        let lookup = Self::new(pending.key.as_str().into(), Subscription { options, id: pending.subscription_id });
        let from = if pending.packet_id > 0 { &pending.key } else { &pending.from };
        Self { from: Some(from.clone()), before: pending.before, packet_id: pending.packet_id as u16, ..lookup }
    }

    pub(super) fn to_pending(&self) -> Pending {
        Pending {
            packet_id: self.packet_id.into(),
            key: (&self.key).into(),
            from: self.from.clone().unwrap_or_default(),
            before: self.before,
            options: self.subscription.options.to_byte().into(),
            subscription_id: self.subscription.id,
            is_done: self.from.is_none(),
        }
    }

    pub(super) fn is_repeat(&self) -> bool {
        self.packet_id > 0
    }
}

/// The change that removes the message with this packet id, or else the lookup with this key.
pub(super) fn done(packet_id: u16, key: &str) -> Pending {
    Pending { packet_id: packet_id.into(), key: key.into(), is_done: true, ..Pending::default() }
}

/// Whether only PUBREL is left to send.
fn is_receipt(pending: &Pending) -> bool {
    pending.packet_id > 0 && pending.key.is_empty() && !pending.is_done
}

fn key_of(payload: &Bytes) -> Option<&str> {
    str::from_utf8(Content::read(payload, None).ok()?.routing_key).ok()
}

impl Retained {
    pub(super) fn is_empty(&self) -> bool {
        self.lookups.is_empty()
    }

    /// The lookup that the page belongs to.
    pub(super) fn lookup(&self) -> &Lookup {
        &self.lookups[0]
    }

    /// Whether a queue's repeats go before its next message. If its own repeats fill the window, no other message can have
    /// been sent after them.
    pub(super) fn gives_way(&self, window: u16) -> bool {
        self.page.is_empty() && (!self.lookup().is_repeat() || self.lookups.len() >= window.into())
    }

    pub(super) fn awaits_store(&self) -> bool {
        self.asked_lookups > 0 || self.awaited_answers > 0
    }

    pub(super) fn is_recording(&self) -> bool {
        self.asked_releases.is_some()
    }

    pub(super) fn put_back(&mut self, payload: Bytes, packet_id: u16) {
        self.page.push_front((payload, packet_id));
    }

    /// The memory without that of messages, which the session counts as untaken.
    pub(super) fn memory(&self) -> usize {
        (self.lookups.len() + self.changes.len()) * TEXT_BYTES
    }
}

impl Connection {
    pub(super) fn add_lookup(&mut self, lookup: Lookup) {
        self.retained.lookups.push_back(lookup);
        self.deliveries.is_stalled = false;
    }

    /// Ends the lookup for a subscription that is replaced or removed. The caller tells the store.
    pub(super) fn cancel_lookup(&mut self, key: &str) {
        let Retained { lookups, changes, .. } = &mut self.retained;
        if self.subscriptions.by_key.contains_key(key) {
            self.session.add_work(lookups.len() / 8);
            lookups.iter_mut().filter(|it| !it.is_repeat() && *it.key == *key).for_each(|lookup| lookup.from = None);
        }
        self.session.add_work(changes.len() / 8);
        changes.retain(|change| change.packet_id > 0 || change.key != key);
    }

    /// Has the store forget the lookup for a filter that was refused.
    pub(super) fn forget_lookup(&mut self, key: &str) {
        self.cancel_lookup(key);
        self.retained.changes.push(done(0, key));
    }

    /// Goes on after CONNACK, with what earlier connections have left.
    pub(super) fn resume_retained(&mut self, pending: &[Pending]) {
        let (messages, lookups): (Vec<_>, Vec<_>) = pending.iter().partition(|pending| pending.packet_id > 0);
        for pending in messages.into_iter().chain(lookups) {
            if is_receipt(pending) {
                self.release_pending(pending.packet_id as u16);
            } else if pending.packet_id > 0 || self.subscriptions.by_key.contains_key(pending.key.as_str()) {
                self.add_lookup(Lookup::of(pending));
            } else {
                self.retained.changes.push(done(0, &pending.key));
            }
        }
    }

    /// `None` if the lookups have taken a step instead.
    pub(super) fn next_retained(&mut self) -> Option<Waiting> {
        let lacks_ids = self.lacks_ids();
        let Retained { lookups, page, .. } = &mut self.retained;
        if let Some((payload, packet_id)) = page.pop_front() {
            return Some(Waiting::Retained(payload, packet_id));
        }
        match lookups.front()?.from {
            Some(_) if lacks_ids => self.deliveries.is_stalled = true,
            Some(_) => self.ask_for_page(),
            None if lookups.len() == 1 => (*lookups, *page) = Default::default(),
            None => drop(lookups.pop_front()),
        }
        None
    }

    /// Whether the connection's own packet ids might not suffice for another page.
    fn lacks_ids(&self) -> bool {
        self.client.is_persistent && self.deliveries.flights.len() > WINDOW_MAX.into()
    }

    /// Makes a SUBACK wait until its lookups know their [ends](Lookup::before), or a later message could arrive twice.
    pub(super) fn await_lookups(&mut self) -> Result<(), Stop> {
        if self.retained.lookups.back().is_none_or(|last| last.before > 0) {
            return Ok(());
        }
        if self.retained.asked_lookups == 0 {
            self.ask_for_page();
        }
        Err(Stop::Wait(job::Awaits::Page))
    }

    /// Asks for the first lookup's next page, or for an empty one if there is no room for that.
    fn ask_for_page(&mut self) {
        let Lookup { key, subscription, from, before, .. } = self.retained.lookup();
        let count_max = match self.client.is_persistent && subscription.options.qos > Qos::AtMostOnce {
            _ if from.is_none() || !self.retained.page.is_empty() || self.lacks_ids() => 0,
            true => self.client.window.max(RECORDED_MIN).into(),
            false => u32::MAX,
        };
        let lookup =
            mqtt::Lookup { key: key.into(), from: from.clone().unwrap_or_default(), before: *before, count_max };
        (self.retained.asked_lookups, self.retained.takes_page) = (self.retained.lookups.len(), count_max > 0);
        let order = Order { group: self.store, request: Question::Lookup(lookup), message: None };
        call::send(&mut self.session, self.channel, order, Expect::Reply(LOOKUP));
    }

    /// Takes the store's answer to a lookup. After any other than `Found`, the lookup is repeated.
    pub(super) fn on_found(&mut self, answer: Answer, mut payloads: Vec<Bytes>) {
        let Retained { lookups, asked_lookups, takes_page, .. } = &mut self.retained;
        let (asked, Answer::Found(found)) = (std::mem::take(asked_lookups), answer) else { return };
        lookups.iter_mut().take(asked).filter(|lookup| lookup.before == 0).for_each(|it| it.before = found.next_number);
        let Some(lookup) = lookups.front_mut().filter(|lookup| *takes_page && lookup.from.is_some()) else { return };
        let packet_id = lookup.packet_id;
        lookup.from = found.next.filter(|_| packet_id == 0);
        payloads.retain(|payload| packet_id == 0 || key_of(payload) == Some(lookup.key.as_str()));
        self.session.count_untaken(payloads.iter().map(|payload| WAITING_BYTES + payload.len()).sum(), 0);
        if packet_id == 0 && self.client.is_persistent {
            self.record_page(payloads);
        } else if packet_id > 0 && payloads.is_empty() {
            self.give_up(packet_id);
        } else {
            self.retained.page.extend(payloads.into_iter().map(|payload| (payload, packet_id)));
        }
    }

    /// Gives the messages their packet ids, and holds them back until the store has those.
    fn record_page(&mut self, payloads: Vec<Bytes>) {
        let rest = self.retained.lookup().to_pending();
        for payload in payloads {
            let (mut packet_id, publish) = (0, self.prepare(&Waiting::Retained(payload.clone(), 0), String::new()));
            if let Some(qos) = publish.map(|publish| publish.qos).filter(|qos| *qos > Qos::AtMostOnce) {
                packet_id = self.next_id();
                self.retained.changes.push(Pending {
                    packet_id: packet_id.into(),
                    key: key_of(&payload).unwrap_or_default().into(),
                    options: Options { qos, ..Options::default() }.to_byte().into(),
                    before: rest.before,
                    subscription_id: rest.subscription_id,
                    ..Pending::default()
                });
            }
            self.retained.page.push_back((payload, packet_id));
            self.retained.awaited_answers = 1 + u8::from(self.retained.is_recording());
        }
        self.retained.changes.push(rest);
    }

    /// Ends a pending message of the first lookup that cannot be sent.
    pub(super) fn give_up(&mut self, packet_id: u16) {
        let lookup = self.retained.lookup();
        match lookup.is_repeat() && lookup.subscription.options.qos == Qos::ExactlyOnce {
            true => self.record_receipt(packet_id),
            false => self.retained.changes.push(done(packet_id, "")),
        }
    }

    /// Has PUBREL sent once no later connection would repeat the message.
    pub(super) fn record_receipt(&mut self, packet_id: u16) {
        self.deliveries.flights.insert(packet_id, Flight::pending(Awaits::Queue));
        self.retained.changes.push(Pending { packet_id: packet_id.into(), ..Pending::default() });
    }

    fn release_pending(&mut self, packet_id: u16) {
        self.deliveries.flights.insert(packet_id, Flight::pending(Awaits::PubComp));
        self.send(&Packet::PubRel(packet_id, Code::SUCCESS));
    }

    /// Tells the store of the changes.
    pub(super) fn record_pending(&mut self) {
        let changes = std::mem::take(&mut self.retained.changes);
        if !changes.is_empty() || self.retained.awaited_answers > 0 {
            let receipts = changes.iter().filter(|change| is_receipt(change));
            self.retained.asked_releases = Some(receipts.map(|change| change.packet_id as u16).collect());
            let request = Question::Pending(PendingChanges { changes });
            call::send(
                &mut self.session,
                self.channel,
                Order { group: self.store, request, message: None },
                Expect::Reply(PENDING),
            );
        }
    }

    pub(super) fn on_recorded(&mut self, answer: &Answer) -> Result<(), Fault> {
        if *answer != Status::Done.into() {
            return Err(taken_over());
        }
        self.retained.awaited_answers = self.retained.awaited_answers.saturating_sub(1);
        self.retained.asked_releases.take().into_iter().flatten().for_each(|id| self.release_pending(id));
        Ok(())
    }

    pub(super) fn drop_retained(&mut self) {
        let Retained { page, .. } = std::mem::take(&mut self.retained);
        self.session.count_untaken(0, page.iter().map(|(payload, _)| WAITING_BYTES + payload.len()).sum());
    }
}
