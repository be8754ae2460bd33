//! A persistent session's subscriptions and messages.
//!
//! ```text
//!   lookups: the retained messages of new subscriptions ──┐
//!   waiting ── dropped for a limit, or expired            ├─▶ sent ── PUBREC ──▶ only its number ── done
//!      └──────────────────────────────────────────────────┘
//! ```
//!
//! A delivery's packet id follows from its number, so every connection uses the same one. What was
//! sent does not expire, and only a full account drops it. The client may hold its packet id, so
//! that is released before it is used again.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use warren_machines::base::{Arguments, Effect, LogRef, Overflow, Reason, Route};
use warren_model::mqtt::Qos;
use warren_model::name::{ClientId, RoutingKey};
use warren_proto::record::{Exit, SessionId};

use super::Store;
use super::accounts::{self, Account, FILTER_BYTES, Payer, SESSION_BYTES};
use super::messages::Messages;
use super::retained::PAGE_KEYS;
use crate::names::{SESSION_IDS, session_queue};
use crate::wire::{self as mqtt, Handout, Limits, Subscription};

/// No further delivery is made while the unfinished ones have this size.
const SENT_BYTES_MAX: u64 = 4 << 20;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Backlog {
    subscriptions: BTreeMap<RoutingKey, Subscription>,
    /// They go before the waiting messages that are younger than their subscriptions.
    lookups: VecDeque<Lookup>,
    /// The memory of both.
    filter_bytes: u64,
    waiting: VecDeque<Item>,
    /// The size of the waiting messages' bodies.
    size: u64,
    payer: Payer,
    /// When the first waiting message has expired, in milliseconds since 1970.
    head_expires_ms: Option<u64>,
    /// Ascending by number.
    sent: VecDeque<Sent>,
    sent_bytes: u64,
    last_delivery: u64,
    /// See [`mqtt::Settle::credit`]; 0 without an owner.
    credit: u32,
    /// After a restore, the client may hold the packet ids of the deliveries up to this one for
    /// messages that the backup lacks.
    doubtful_upto: u64,
    /// How many messages it has not got because of a limit, or because they had QoS 0 and it was
    /// absent.
    pub(super) dropped: u64,
    /// `None` unless the policies for the name of the session's queue set anything that applies to
    /// it.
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
    /// Messages from this number on were retained after the subscription had begun, and arrive as
    /// any other.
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
        let Arguments {
            len_max,
            bytes_max,
            overflow,
            message_ttl_ms: ttl_ms,
            expires_ms,
            ..
        } = settings;
        let dead_letters = settings.dead_letter_exchange.map(|exchange| Route {
            exchange: Some(exchange),
            routing_key: settings.dead_letter_routing_key,
            is_at_least_once: false,
            queue: Some(queue.into()),
        });
        Self {
            len_max,
            bytes_max,
            overflow,
            ttl_ms,
            expires_ms,
            dead_letters,
        }
    }
}

impl Item {
    pub(super) fn new(message: u64, qos: Qos) -> Self {
        Self {
            message,
            subscription_id: 0,
            qos,
            is_retained: false,
        }
    }
}

/// What a subscription or a lookup costs.
fn filter_bytes(key: &str) -> u64 {
    accounts::name(key.len()) + FILTER_BYTES
}

impl Backlog {
    pub(super) fn subscriptions(
        &self,
    ) -> impl ExactSizeIterator<Item = (&RoutingKey, &Subscription)> {
        self.subscriptions.iter()
    }

    pub(super) fn has_subscription(&self, key: &str) -> bool {
        self.subscriptions.contains_key(key)
    }

    /// Adds, replaces or removes subscriptions. New ones get the retained messages below
    /// `next_number`.
    pub(super) fn subscribe(
        &mut self,
        changes: &[(RoutingKey, Option<Subscription>)],
        next_number: u64,
    ) {
        // The filters whose lookups end, each with whether a new one begins.
        let mut renewed = BTreeMap::new();
        for (key, subscription) in changes {
            let was_known = match subscription {
                Some(subscription) => self
                    .subscriptions
                    .insert(key.clone(), *subscription)
                    .is_some(),
                None => self.subscriptions.remove(key).is_some(),
            };
            self.filter_bytes += filter_bytes(key) * u64::from(subscription.is_some());
            self.filter_bytes -= filter_bytes(key) * u64::from(was_known);
            let handling = subscription.map(|subscription| subscription.options.retain_handling);
            if matches!(
                (handling, was_known),
                (None | Some(0), _) | (Some(1), false)
            ) {
                renewed.insert(key, handling.is_some() && next_number > 0);
            }
        }
        self.lookups.retain(|lookup| {
            let has_ended = renewed.contains_key(&lookup.key);
            self.filter_bytes -= filter_bytes(&lookup.key) * u64::from(has_ended);
            !has_ended
        });
        for (key, _) in changes
            .iter()
            .filter(|(key, _)| renewed.remove(key) == Some(true))
        {
            self.lookups.push_back(Lookup {
                key: key.clone(),
                from: RoutingKey::default(),
                before: next_number,
            });
            self.filter_bytes += filter_bytes(key);
        }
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
        self.sent
            .iter()
            .filter_map(|sent| sent.item)
            .chain(self.waiting.iter().copied())
    }

    /// The numbers of the deliveries that wait for PUBCOMP.
    pub(super) fn received(&self) -> impl Iterator<Item = u64> {
        self.sent
            .iter()
            .filter(|sent| sent.item.is_none())
            .map(|sent| sent.number)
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

    /// What it adds to the account for sessions.
    pub(super) fn memory(&self) -> u64 {
        SESSION_BYTES + self.filter_bytes
    }

    /// Puts its messages on the accounts, which a snapshot leaves out. Returns false if one of them
    /// is missing.
    pub(super) fn finish_restore(&self, messages: &mut Messages) -> bool {
        self.items().all(|item| {
            messages
                .find(item.message)
                .is_some()
                .then(|| messages.charge(self.payer, item.message))
                .is_some()
        })
    }

    /// Its policy's limits for the number and the size of its waiting messages.
    fn own_limits(&self) -> [Option<u64>; 2] {
        self.policy
            .as_ref()
            .map_or([None; 2], |policy| [policy.len_max, policy.bytes_max])
    }

    pub(super) fn has_own_limits(&self) -> bool {
        self.own_limits() != [None; 2]
    }

    /// Those in force while it is absent.
    pub(super) fn limits(&self, defaults: &Limits) -> [Option<u64>; 2] {
        let [len_max, bytes_max] = self.own_limits();
        [
            len_max.or(Some(defaults.absent_len)),
            bytes_max.or(Some(defaults.absent_bytes)),
        ]
    }

    /// Whether it refuses messages when it is full.
    pub(super) fn refuses(&self) -> bool {
        self.policy
            .as_ref()
            .is_some_and(|policy| policy.overflow != Overflow::DropHead)
    }

    /// Whether a message with a body of this size would have to wait, and exceed a limit.
    pub(super) fn is_full(&self, size: u32, messages: &Messages, limits: &Limits) -> bool {
        let goes_at_once = self.waiting.is_empty() && self.lookups.is_empty() && self.has_credit();
        let accounts = &messages.charges.accounts;
        let user = self.payer.user;
        let has_no_room = || {
            accounts.is_full(user, Account::KeptBacklog, limits)
                || accounts.of(user, Account::KeptPayloads) >= limits.user_bytes
        };
        !goes_at_once
            && (self.exceeds(self.limits(limits), [1, size.into()])
                || (self.refuses() && has_no_room()))
    }

    /// How much a full account can take from it, as a number of messages or of bytes; 0 only if
    /// that is nothing.
    pub(super) fn weight(&self, account: Account, has_owner: bool) -> u64 {
        let len = self.waiting.len() as u64;
        let sent_bytes = if has_owner { 0 } else { self.sent_bytes };
        match account {
            _ if self.payer.refuses => 0,
            Account::BacklogPayloads => len + self.size + sent_bytes,
            _ => len + sent_bytes.min(1),
        }
    }

    /// Drops its oldest waiting message, or else all that were sent. It must have a
    /// [weight](Backlog::weight).
    pub(super) fn shed(&mut self, messages: &mut Messages) {
        if self.waiting.is_empty() {
            self.dropped += self.items().count() as u64;
            self.remove_sent(Exit::MaxLen, messages, |_, _| true);
        }
        self.drop_head(Reason::MaxLen, messages);
    }

    fn exceeds(
        &self,
        [len_max, bytes_max]: [Option<u64>; 2],
        [more_len, more_size]: [u64; 2],
    ) -> bool {
        len_max.is_some_and(|max| self.waiting.len() as u64 + more_len > max)
            || bytes_max.is_some_and(|max| self.size + more_size > max)
    }

    fn has_credit(&self) -> bool {
        let has_free_id = self
            .sent
            .front()
            .is_none_or(|first| self.last_delivery - first.number < SESSION_IDS - 1);
        self.sent.len() < self.credit as usize && self.sent_bytes < SENT_BYTES_MAX && has_free_id
    }

    /// Adds a message at the end, as a new holder of it.
    pub(super) fn push(&mut self, item: Item, messages: &mut Messages) {
        messages.share(item.message);
        messages.charge(self.payer, item.message);
        self.size += u64::from(messages.get(item.message).size);
        self.waiting.push_back(item);
    }

    /// Counts a message that the session does not get. If it is refused, its policy may make a dead
    /// letter of it.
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
        self.size -= u64::from(messages.get(item.message).size);
        if self.waiting.len() < self.waiting.capacity() / 4 {
            self.waiting.shrink_to(2 * self.waiting.len());
        }
        Some(item)
    }

    /// Drops the first waiting message.
    fn drop_head(&mut self, reason: Reason, messages: &mut Messages) {
        let Some(item) = self.pop(messages) else {
            return;
        };
        messages.refund(self.payer, item.message);
        self.discard(item.message, reason, messages);
    }

    /// Ends a holder, or makes a dead letter of it if the policy has an exchange for that.
    fn discard(&mut self, message: u64, reason: Reason, messages: &mut Messages) {
        self.dropped += u64::from(reason == Reason::MaxLen);
        match (
            self.policy
                .as_ref()
                .and_then(|policy| policy.dead_letters.clone()),
            reason,
        ) {
            (Some(route), _) => _ = messages.send_on(message, reason, route),
            (None, Reason::Expired) => messages.release(message, Exit::Expired),
            (None, Reason::MaxLen) => messages.release(message, Exit::MaxLen),
            (None, Reason::Rejected | Reason::DeliveryLimit) => {
                messages.release(message, Exit::Rejected)
            }
        }
    }

    /// Follows its policy, drops what has expired, sends what there is credit for, and obeys its
    /// limits. Returns false if the entry has had too few steps left for that.
    pub(super) fn serve(
        &mut self,
        (id, user, owner): (&ClientId, u64, Option<SessionId>),
        messages: &mut Messages,
        store: &Store,
    ) -> bool {
        self.follow_policies((id, user), messages, store);
        let limits = if owner.is_none() {
            self.limits(&store.limits)
        } else {
            self.own_limits()
        };
        let limits = if self.refuses() { [None; 2] } else { limits };
        // A lookup that finds nothing takes turns with the other sessions.
        for step in 0.. {
            self.head_expires_ms = self
                .waiting
                .front()
                .and_then(|item| self.expiry_of(*item, messages));
            let has_expired = self
                .head_expires_ms
                .is_some_and(|expires_ms| expires_ms <= messages.base.now_ms);
            let receiver = owner.filter(|_| {
                self.has_credit() && !(self.lookups.is_empty() && self.waiting.is_empty())
            });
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
                    let before = self
                        .lookups
                        .front()
                        .map_or(u64::MAX, |lookup| lookup.before);
                    let is_older = self
                        .waiting
                        .front()
                        .is_some_and(|item| item.message < before);
                    let item = if is_older {
                        self.pop(messages)
                    } else {
                        self.look_up(messages, store)
                    };
                    item.into_iter()
                        .for_each(|item| self.send(session, item, messages));
                }
            }
        }
        true
    }

    /// Takes over the latest policies, and moves to the account that they and its user ask for.
    pub(super) fn follow_policies(
        &mut self,
        (id, user): (&ClientId, u64),
        messages: &mut Messages,
        store: &Store,
    ) {
        if std::mem::replace(&mut self.policy_version, messages.base.config_version)
            != self.policy_version
        {
            let queue = session_queue(id, Qos::AtLeastOnce);
            let policy = Policy::of(store.policies.settings(&queue), &queue);
            self.policy = (policy != Policy::default()).then(|| Box::new(policy));
            messages.spend(store.policies.count());
        }
        let payer = Payer {
            user,
            refuses: self.refuses(),
        };
        let former = std::mem::replace(&mut self.payer, payer);
        for item in self.items().take_while(|_| former != payer) {
            messages.refund(former, item.message);
            messages.charge(payer, item.message);
            messages.spend(1);
        }
    }

    fn expiry_of(&self, item: Item, messages: &Messages) -> Option<u64> {
        let kept = messages.get(item.message);
        let ttl_ms = self
            .policy
            .as_ref()
            .and_then(|policy| policy.ttl_ms)
            .filter(|_| !item.is_retained);
        let expires_ms = ttl_ms.map_or(u64::MAX, |ttl_ms| {
            kept.time_ms.saturating_add(ttl_ms.max(1))
        });
        Some(expires_ms.min(kept.expires_ms)).filter(|expires_ms| *expires_ms < u64::MAX)
    }

    /// Visits one retained message for the first lookup. Returns it if the session has to get it.
    fn look_up(&mut self, messages: &mut Messages, store: &Store) -> Option<Item> {
        let lookup = self.lookups.front_mut()?;
        let subscription = self.subscriptions[&lookup.key];
        let mut visited = store.retained_for(&lookup.key, &lookup.from, lookup.before);
        let found = visited.next().and_then(|(_, found)| found);
        let next = visited.next().map(|(key, _)| key.clone());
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
        messages.charge(self.payer, found.message);
        let item = Item::new(found.message, found.qos.min(subscription.options.qos));
        Some(Item {
            subscription_id: subscription.id,
            is_retained: true,
            ..item
        })
    }

    fn send(&mut self, session: SessionId, item: Item, messages: &mut Messages) {
        let previous = self
            .sent
            .iter()
            .rfind(|sent| sent.item.is_some())
            .map_or(0, |sent| sent.number);
        self.last_delivery += 1;
        let sent = Sent {
            number: self.last_delivery,
            item: Some(item),
            is_repeat: false,
        };
        self.sent.push_back(sent);
        self.sent_bytes += u64::from(messages.get(item.message).log_ref.len);
        messages.begin_delivery(item.message);
        messages
            .effects
            .push(self.delivery(session, (sent, item), previous, messages));
    }

    fn delivery(
        &self,
        session: SessionId,
        (sent, item): (Sent, Item),
        previous: u64,
        messages: &Messages,
    ) -> Effect {
        let handout = Handout {
            number: sent.number,
            previous,
            qos: item.qos,
            retained_for: item.is_retained.then_some(item.subscription_id),
            is_repeat: sent.is_repeat,
            is_id_doubtful: sent.number <= self.doubtful_upto,
        };
        handout.to_effect(session, messages.get(item.message).log_ref)
    }

    /// Sends the owner the unfinished deliveries after this one again.
    pub(super) fn repeat(
        &self,
        session: SessionId,
        after: u64,
        messages: &Messages,
        out: &mut Vec<Effect>,
    ) {
        let mut previous = 0;
        for (sent, item) in self
            .sent
            .iter()
            .filter(|_| self.credit > 0)
            .filter_map(|sent| Some((*sent, sent.item?)))
        {
            out.extend(
                (sent.number > after)
                    .then(|| self.delivery(session, (sent, item), previous, messages)),
            );
            previous = sent.number;
        }
    }

    /// Takes the message out of the delivery at this position.
    fn finish(&mut self, at: usize, messages: &mut Messages) -> Option<Item> {
        let item = self.sent[at].item.take()?;
        self.sent_bytes -= u64::from(messages.get(item.message).log_ref.len);
        messages.end_delivery(item.message);
        messages.refund(self.payer, item.message);
        Some(item)
    }

    pub(super) fn settle(
        &mut self,
        session: SessionId,
        settle: &mqtt::Settle,
        messages: &mut Messages,
    ) {
        let lists = [
            (&settle.received, false, false),
            (&settle.done, true, false),
            (&settle.rejected, true, true),
        ];
        for (numbers, is_complete, is_rejected) in lists {
            for number in numbers {
                let Ok(at) = self.sent.binary_search_by_key(number, |sent| sent.number) else {
                    continue;
                };
                match self.finish(at, messages) {
                    Some(item) if is_rejected => {
                        self.discard(item.message, Reason::Rejected, messages)
                    }
                    Some(item) => messages.release(item.message, Exit::Acknowledged),
                    None => {}
                }
                if is_complete {
                    self.sent.remove(at);
                }
            }
        }
        self.credit = settle.credit;
        while let (Some(after), Some(last)) = (settle.unsent_after, self.sent.back().copied())
            && (last.number > after && !last.is_repeat)
            && let Some(item) = self.finish(self.sent.len() - 1, messages)
        {
            self.sent.pop_back();
            self.last_delivery -= u64::from(self.last_delivery == last.number);
            messages.charge(self.payer, item.message);
            self.size += u64::from(messages.get(item.message).size);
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
        self.remove_sent(Exit::Acknowledged, messages, |item, _| {
            item.qos == Qos::AtMostOnce
        });
        self.sent.iter_mut().for_each(|sent| sent.is_repeat = true);
    }

    /// Removes these deliveries. If the client may hold a packet id, the number stays, so that it
    /// is told to release that.
    fn remove_sent(
        &mut self,
        exit: Exit,
        messages: &mut Messages,
        is_gone: impl Fn(Item, LogRef) -> bool,
    ) {
        for at in (0..self.sent.len()).rev() {
            if self.sent[at]
                .item
                .is_some_and(|item| is_gone(item, messages.get(item.message).log_ref))
                && let Some(item) = self.finish(at, messages)
            {
                messages.release(item.message, exit);
                if item.qos < Qos::ExactlyOnce && self.sent[at].number > self.doubtful_upto {
                    self.sent.remove(at);
                }
            }
        }
    }

    /// Removes these messages, and returns whether any of them was being delivered.
    pub(super) fn remove(
        &mut self,
        exit: Exit,
        messages: &mut Messages,
        is_gone: impl Fn(LogRef) -> bool,
    ) -> bool {
        for item in std::mem::take(&mut self.waiting) {
            if is_gone(messages.get(item.message).log_ref) {
                self.size -= u64::from(messages.get(item.message).size);
                messages.refund(self.payer, item.message);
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
