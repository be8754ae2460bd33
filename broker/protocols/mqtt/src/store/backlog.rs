//! A persistent session's subscriptions and messages.
//!
//! ```text
//!   lookups: the retained messages of new subscriptions ──┐
//!   waiting ── dropped for a limit, or expired            ├─▶ sent ── PUBREC ──▶ only its number ── done
//!      └──────────────────────────────────────────────────┘
//! ```
//!
//! A delivery's packet id follows from its number, so every connection uses the same one. What was sent neither expires nor is
//! dropped: the client may hold its packet id, and would take the next message with that id for a repeat.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use warren_machines::base::{Arguments, Effect, LogRef, Overflow, Reason, Route};
use warren_model::mqtt::Qos;
use warren_model::name::{ClientId, RoutingKey};
use warren_proto::record::{Exit, SessionId};

use super::Store;
use super::accounts::{self, Account, FILTER_BYTES, MESSAGE_BYTES, SESSION_BYTES, Usage};
use super::messages::Messages;
use super::retained::PAGE_KEYS;
use crate::names::{SESSION_IDS, session_queue};
use crate::wire::{self as mqtt, Handout, Limits, Subscription};

/// No further delivery is made while the unfinished ones have this size.
const SENT_BYTES_MAX: u64 = 4 << 20;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Backlog {
    subscriptions: BTreeMap<RoutingKey, Subscription>,
    /// While there are any, no waiting message is sent.
    lookups: VecDeque<Lookup>,
    /// The memory of both.
    filter_bytes: u64,
    waiting: VecDeque<Item>,
    /// Of the waiting messages: the size of their bodies, and their shares of memory and of publish payloads.
    size: u64,
    memory: u64,
    payloads: u64,
    /// When the first waiting message has expired, in milliseconds since 1970.
    head_expires_ms: Option<u64>,
    /// Ascending by number.
    sent: VecDeque<Sent>,
    sent_bytes: u64,
    last_delivery: u64,
    /// See [`mqtt::Settle::credit`]; 0 without an owner.
    credit: u32,
    /// After a restore, the client may hold the packet ids of the deliveries up to this one for messages that the backup lacks.
    doubtful_upto: u64,
    /// How many messages it has not got because of a limit, or because they had QoS 0 and it was absent.
    pub(super) dropped: u64,
    /// `None` unless the policies for the name of the session's queue set anything that applies to it.
    policy: Option<Box<Policy>>,
    /// The version of the store's settings that `policy` is from.
    policy_version: u64,
    /// Whether it is among those that the next entries go on with.
    pub(super) is_due: bool,
}

/// A message that a session has to get.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Item {
    pub(super) message: u64,
    /// For a retained message of a new subscription: its Subscription Identifier, or 0.
    subscription_id: u32,
    /// How many sessions share the message's cost.
    sharers: u16,
    pub(super) qos: Qos,
    is_retained: bool,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Sent {
    number: u64,
    /// `None` once the client has sent PUBREC.
    item: Option<Item>,
    /// Whether an earlier owner may have passed it on.
    is_repeat: bool,
}

/// The retained messages that a new subscription has yet to get.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Lookup {
    key: RoutingKey,
    /// The routing key at which it goes on.
    from: RoutingKey,
    /// Messages from this number on were retained after the subscription had begun, and arrive as any other.
    before: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Policy {
    len_max: Option<u64>,
    bytes_max: Option<u64>,
    overflow: Overflow,
    ttl_ms: Option<u64>,
    expires_ms: Option<u64>,
    dead_letters: Option<Route>,
}

impl Policy {
    fn of(settings: Arguments, queue: &str) -> Self {
        let Arguments { len_max, bytes_max, overflow, message_ttl_ms: ttl_ms, expires_ms, .. } = settings;
        let dead_letters = settings.dead_letter_exchange.map(|exchange| Route {
            exchange: Some(exchange),
            routing_key: settings.dead_letter_routing_key,
            is_at_least_once: false,
            queue: Some(queue.into()),
        });
        Self { len_max, bytes_max, overflow, ttl_ms, expires_ms, dead_letters }
    }
}

impl Item {
    /// A message that this many sessions get.
    pub(super) fn new(message: u64, qos: Qos, sharers: usize) -> Self {
        let sharers = u16::try_from(sharers).unwrap_or(u16::MAX);
        Self { message, subscription_id: 0, sharers, qos, is_retained: false }
    }

    /// The size of its body, its share of memory, and its share of the publish payload.
    fn cost(self, messages: &Messages) -> [u64; 3] {
        let (kept, sharers) = (messages.get(self.message), u64::from(self.sharers));
        // A list may be half empty.
        let memory = 2 * 16 + MESSAGE_BYTES / sharers;
        [kept.size.into(), memory, u64::from(kept.log_ref.len) / sharers]
    }
}

/// What a subscription or a lookup costs.
fn filter_bytes(key: &str) -> u64 {
    accounts::name(key.len()) + FILTER_BYTES
}

impl Backlog {
    pub(super) fn subscriptions(&self) -> impl ExactSizeIterator<Item = (&RoutingKey, &Subscription)> {
        self.subscriptions.iter()
    }

    pub(super) fn has_subscription(&self, key: &str) -> bool {
        self.subscriptions.contains_key(key)
    }

    /// Adds or replaces a subscription, or removes it. It gets the retained messages below `next_number`.
    pub(super) fn subscribe(&mut self, key: &RoutingKey, subscription: Option<Subscription>, next_number: u64) {
        let was_known = match subscription {
            Some(subscription) => self.subscriptions.insert(key.clone(), subscription).is_some(),
            None => self.subscriptions.remove(key).is_some(),
        };
        let mut count = [was_known, subscription.is_some()].map(usize::from);
        let handling = subscription.map(|subscription| subscription.options.retain_handling);
        let wants_retained = handling == Some(0) || (handling == Some(1) && !was_known);
        if was_known && (wants_retained || subscription.is_none()) {
            let at = self.lookups.iter().position(|lookup| lookup.key == *key);
            count[0] += usize::from(at.and_then(|at| self.lookups.remove(at)).is_some());
        }
        if wants_retained && next_number > 0 {
            self.lookups.push_back(Lookup { key: key.clone(), from: RoutingKey::default(), before: next_number });
            count[1] += 1;
        }
        self.filter_bytes =
            self.filter_bytes + filter_bytes(key) * count[1] as u64 - filter_bytes(key) * count[0] as u64;
    }

    /// How many messages wait, the size of their bodies, and how many deliveries are unfinished.
    pub(super) fn lengths(&self) -> (u64, u64, u64) {
        (self.waiting.len() as u64, self.size, self.sent.len() as u64)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.subscriptions.is_empty() && self.waiting.is_empty() && self.sent.is_empty()
    }

    /// All its messages, in their order.
    pub(super) fn items(&self) -> impl Iterator<Item = Item> {
        self.sent.iter().filter_map(|sent| sent.item).chain(self.waiting.iter().copied())
    }

    /// The numbers of the deliveries that wait for PUBCOMP.
    pub(super) fn received(&self) -> impl Iterator<Item = u64> {
        self.sent.iter().filter(|sent| sent.item.is_none()).map(|sent| sent.number)
    }

    /// Must be called when it is restored from a backup.
    pub(super) fn doubt_ids(&mut self) {
        self.doubtful_upto = self.last_delivery + SESSION_IDS;
    }

    pub(super) fn is_restored(&self) -> bool {
        self.doubtful_upto > 0
    }

    pub(super) fn head_expires_ms(&self) -> Option<u64> {
        self.head_expires_ms
    }

    /// The longest time for which its policy lets it outlive a connection.
    pub(super) fn expires_ms(&self) -> Option<u64> {
        self.policy.as_ref()?.expires_ms
    }

    pub(super) fn usage(&self, has_owner: bool) -> Usage {
        let sent = if has_owner { 0 } else { self.sent.len() as u64 * MESSAGE_BYTES };
        let mut usage = Usage::of([(Account::Sessions, SESSION_BYTES + self.filter_bytes + sent)]);
        match self.own_limits() {
            Some(_) => usage[Account::LimitedBacklog] = self.memory,
            None => (usage[Account::Backlog], usage[Account::BacklogPayloads]) = (self.memory, self.payloads),
        }
        usage
    }

    /// The limits for the number and the size of its messages, if its policy replaces the default ones.
    fn own_limits(&self) -> Option<[Option<u64>; 2]> {
        let limits = self.policy.as_ref().map(|policy| [policy.len_max, policy.bytes_max]);
        limits.filter(|limits| *limits != [None; 2] || self.refuses())
    }

    pub(super) fn has_own_limits(&self) -> bool {
        self.own_limits().is_some()
    }

    /// Those in force while it is absent.
    pub(super) fn limits(&self, defaults: &Limits) -> [Option<u64>; 2] {
        self.own_limits().unwrap_or([Some(defaults.absent_len), Some(defaults.absent_bytes)])
    }

    /// Whether it refuses messages when it is full.
    pub(super) fn refuses(&self) -> bool {
        self.policy.as_ref().is_some_and(|policy| policy.overflow != Overflow::DropHead)
    }

    /// Whether a message with a body of this size would have to wait, and exceed a limit.
    pub(super) fn is_full(&self, size: u32, defaults: &Limits) -> bool {
        let goes_at_once = self.waiting.is_empty() && self.lookups.is_empty() && self.has_credit();
        !goes_at_once && self.exceeds(self.limits(defaults), [1, size.into()])
    }

    fn exceeds(&self, [len_max, bytes_max]: [Option<u64>; 2], [more_len, more_size]: [u64; 2]) -> bool {
        len_max.is_some_and(|max| self.waiting.len() as u64 + more_len > max)
            || bytes_max.is_some_and(|max| self.size + more_size > max)
    }

    fn has_credit(&self) -> bool {
        let has_free_id = self.sent.front().is_none_or(|first| self.last_delivery - first.number < SESSION_IDS - 1);
        self.sent.len() < self.credit as usize && self.sent_bytes < SENT_BYTES_MAX && has_free_id
    }

    /// Adds a message at the end, as a new holder of it.
    pub(super) fn push(&mut self, item: Item, messages: &mut Messages) {
        messages.share(item.message);
        self.count(item, messages, |sum, cost| sum + cost);
        self.waiting.push_back(item);
    }

    /// Counts a message that the session does not get. If it is refused, its policy may make a dead letter of it.
    pub(super) fn pass_over(&mut self, message: u64, is_refused: bool, messages: &mut Messages) {
        let overflow = self.policy.as_ref().map(|policy| policy.overflow);
        if is_refused && overflow != Some(Overflow::RejectPublishDlx) {
            return;
        }
        messages.share(message);
        match overflow.filter(|_| is_refused) {
            Some(_) => self.discard(message, Reason::MaxLen, messages),
            None => {
                self.dropped += 1;
                messages.release(message, Exit::MaxLen);
            }
        }
    }

    fn pop(&mut self, messages: &Messages) -> Option<Item> {
        let item = self.waiting.pop_front()?;
        self.count(item, messages, |sum, cost| sum - cost);
        if self.waiting.len() < self.waiting.capacity() / 4 {
            self.waiting.shrink_to(2 * self.waiting.len());
        }
        Some(item)
    }

    fn count(&mut self, item: Item, messages: &Messages, by: fn(u64, u64) -> u64) {
        let sums = [&mut self.size, &mut self.memory, &mut self.payloads];
        sums.into_iter().zip(item.cost(messages)).for_each(|(sum, cost)| *sum = by(*sum, cost));
    }

    /// Drops the first waiting message.
    pub(super) fn drop_head(&mut self, reason: Reason, messages: &mut Messages) {
        self.pop(messages).into_iter().for_each(|item| self.discard(item.message, reason, messages));
    }

    /// Ends a holder, or makes a dead letter of it if the policy has an exchange for that.
    fn discard(&mut self, message: u64, reason: Reason, messages: &mut Messages) {
        self.dropped += u64::from(reason == Reason::MaxLen);
        match (self.policy.as_ref().and_then(|policy| policy.dead_letters.clone()), reason) {
            (Some(route), _) => _ = messages.send_on(message, reason, route),
            (None, Reason::Expired) => messages.release(message, Exit::Expired),
            (None, Reason::MaxLen) => messages.release(message, Exit::MaxLen),
            (None, Reason::Rejected | Reason::DeliveryLimit) => messages.release(message, Exit::Rejected),
        }
    }

    /// Follows its policy, drops what has expired, sends what there is credit for, and obeys its limits. Returns false if the
    /// entry has had too few steps left for that.
    pub(super) fn serve(
        &mut self,
        (id, owner): (&ClientId, Option<SessionId>),
        messages: &mut Messages,
        store: &Store,
    ) -> bool {
        self.follow_policies(id, messages, store);
        let limits = if owner.is_none() { Some(self.limits(&store.limits)) } else { self.own_limits() };
        let limits = limits.filter(|_| !self.refuses()).unwrap_or_default();
        // A lookup that finds nothing takes turns with the other sessions.
        for step in 0.. {
            self.head_expires_ms = self.waiting.front().and_then(|item| self.expiry_of(*item, messages));
            let has_expired = self.head_expires_ms.is_some_and(|expires_ms| expires_ms <= messages.base.now_ms);
            let receiver = owner.filter(|_| self.has_credit() && !(self.lookups.is_empty() && self.waiting.is_empty()));
            if !has_expired && receiver.is_none() && !self.exceeds(limits, [0; 2]) {
                break;
            } else if !messages.has_steps() || step == PAGE_KEYS {
                return false;
            }
            messages.spend(1);
            match receiver {
                _ if has_expired => self.drop_head(Reason::Expired, messages),
                None => self.drop_head(Reason::MaxLen, messages),
                Some(session) => {
                    let item = if self.lookups.is_empty() { self.pop(messages) } else { self.look_up(messages, store) };
                    item.into_iter().for_each(|item| self.send(session, item, messages));
                }
            }
        }
        true
    }

    pub(super) fn follow_policies(&mut self, id: &ClientId, messages: &mut Messages, store: &Store) {
        if std::mem::replace(&mut self.policy_version, messages.base.config_version) != self.policy_version {
            let queue = session_queue(id, Qos::AtLeastOnce);
            let policy = Policy::of(store.policies.settings(&queue), &queue);
            self.policy = (policy != Policy::default()).then(|| Box::new(policy));
            messages.spend(store.policies.count());
        }
    }

    fn expiry_of(&self, item: Item, messages: &Messages) -> Option<u64> {
        let kept = messages.get(item.message);
        let ttl_ms = self.policy.as_ref().and_then(|policy| policy.ttl_ms).filter(|_| !item.is_retained);
        let expires_ms = ttl_ms.map_or(u64::MAX, |ttl_ms| kept.time_ms.saturating_add(ttl_ms.max(1)));
        Some(expires_ms.min(kept.expires_ms)).filter(|expires_ms| *expires_ms < u64::MAX)
    }

    /// Visits one retained message for the first lookup. Returns it if the session has to get it.
    fn look_up(&mut self, messages: &mut Messages, store: &Store) -> Option<Item> {
        let lookup = self.lookups.front_mut()?;
        let subscription = self.subscriptions[&lookup.key];
        let mut visited = store.retained_for(&lookup.key, &lookup.from, lookup.before);
        let (found, next) = (visited.next().and_then(|(_, found)| found), visited.next().map(|(key, _)| key.clone()));
        drop(visited);
        match next {
            Some(next) => lookup.from = next,
            None => {
                self.filter_bytes -= filter_bytes(&lookup.key);
                self.lookups.pop_front();
            }
        }
        if self.lookups.is_empty() {
            self.lookups = VecDeque::new();
        }
        let found = found?;
        messages.share(found.message);
        let item = Item::new(found.message, found.qos.min(subscription.options.qos), 1);
        Some(Item { subscription_id: subscription.id, is_retained: true, ..item })
    }

    fn send(&mut self, session: SessionId, item: Item, messages: &mut Messages) {
        let previous = self.sent.iter().rfind(|sent| sent.item.is_some()).map_or(0, |sent| sent.number);
        self.last_delivery += 1;
        let sent = Sent { number: self.last_delivery, item: Some(item), is_repeat: false };
        self.sent.push_back(sent);
        self.sent_bytes += u64::from(messages.get(item.message).log_ref.len);
        messages.begin_delivery(item.message);
        messages.effects.push(self.delivery(session, (sent, item), previous, messages));
    }

    fn delivery(&self, session: SessionId, (sent, item): (Sent, Item), previous: u64, messages: &Messages) -> Effect {
        let handout = Handout {
            number: sent.number,
            previous,
            qos: item.qos,
            retained_for: item.is_retained.then_some(item.subscription_id),
            is_repeat: sent.is_repeat,
            is_id_doubtful: sent.number <= self.doubtful_upto && !sent.is_repeat,
        };
        handout.to_effect(session, messages.get(item.message).log_ref)
    }

    /// Sends the owner the unfinished deliveries after this one again.
    pub(super) fn repeat(&self, session: SessionId, after: u64, messages: &Messages, out: &mut Vec<Effect>) {
        let mut previous = 0;
        for (sent, item) in self.sent.iter().filter(|_| self.credit > 0).filter_map(|sent| Some((*sent, sent.item?))) {
            out.extend((sent.number > after).then(|| self.delivery(session, (sent, item), previous, messages)));
            previous = sent.number;
        }
    }

    /// Takes the message out of the delivery at this position.
    fn finish(&mut self, at: usize, messages: &mut Messages) -> Option<Item> {
        let item = self.sent[at].item.take()?;
        self.sent_bytes -= u64::from(messages.get(item.message).log_ref.len);
        messages.end_delivery(item.message);
        Some(item)
    }

    pub(super) fn settle(&mut self, session: SessionId, settle: &mqtt::Settle, messages: &mut Messages) {
        let lists = [(&settle.received, false, false), (&settle.done, true, false), (&settle.rejected, true, true)];
        for (numbers, is_complete, is_rejected) in lists {
            for number in numbers {
                let Ok(at) = self.sent.binary_search_by_key(number, |sent| sent.number) else { continue };
                match self.finish(at, messages) {
                    Some(item) if is_rejected => self.discard(item.message, Reason::Rejected, messages),
                    Some(item) => messages.release(item.message, Exit::Acknowledged),
                    None => {}
                }
                if is_complete {
                    self.sent.remove(at);
                }
            }
        }
        self.credit = settle.credit;
        while let (Some(after), Some(last)) = (settle.unsent_after, self.sent.back())
            && (last.number > after && !last.is_repeat)
            && let Some(item) = self.finish(self.sent.len() - 1, messages)
        {
            self.sent.pop_back();
            self.count(item, messages, |sum, cost| sum + cost);
            self.waiting.push_front(item);
        }
        if self.sent.is_empty() {
            self.sent = VecDeque::new();
        }
        if let Some(after) = settle.missing_after {
            let mut effects = std::mem::take(&mut messages.effects);
            self.repeat(session, after, messages, &mut effects);
            messages.effects = effects;
        }
    }

    /// Must be called when its owner has ended. A message with QoS 0 is never sent twice.
    pub(super) fn leave(&mut self, messages: &mut Messages) {
        self.credit = 0;
        self.remove_sent(Exit::Acknowledged, messages, |item, _| item.qos == Qos::AtMostOnce);
        self.sent.iter_mut().for_each(|sent| sent.is_repeat = true);
    }

    /// Removes these deliveries. Of one with QoS 2 the number stays, so that the client is told to release its packet id.
    fn remove_sent(&mut self, exit: Exit, messages: &mut Messages, is_gone: impl Fn(Item, LogRef) -> bool) {
        for at in (0..self.sent.len()).rev() {
            if self.sent[at].item.is_some_and(|item| is_gone(item, messages.get(item.message).log_ref))
                && let Some(item) = self.finish(at, messages)
            {
                messages.release(item.message, exit);
                if item.qos < Qos::ExactlyOnce {
                    self.sent.remove(at);
                }
            }
        }
    }

    /// Removes these messages, and returns whether any of them was being delivered.
    pub(super) fn remove(&mut self, exit: Exit, messages: &mut Messages, is_gone: impl Fn(LogRef) -> bool) -> bool {
        for item in std::mem::take(&mut self.waiting) {
            if is_gone(messages.get(item.message).log_ref) {
                self.count(item, messages, |sum, cost| sum - cost);
                messages.release(item.message, exit);
            } else {
                self.waiting.push_back(item);
            }
        }
        let before = self.sent_bytes;
        self.remove_sent(exit, messages, |_, log_ref| is_gone(log_ref));
        self.sent_bytes < before
    }
}
