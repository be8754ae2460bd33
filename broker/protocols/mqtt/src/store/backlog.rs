//! A backlog: the subscriptions and the messages of one persistent MQTT session.
//!
//! ```text
//!   lookups: the retained messages of new subscriptions ──┐
//!   waiting ── dropped for a limit, or expired            ├─▶ sent ── PUBREC ──▶ only its number ── done
//!      └──────────────────────────────────────────────────┘
//! ```
//!
//! A delivery's packet id follows from its number, so every connection uses the same one. A message
//! that was sent does not expire, and is only dropped to relieve a full account. The client may
//! still hold its packet id then, so PUBREL releases the id before it is used again.
//!
//! The *owner* is the connection that is using the session. A *lookup* is the search for the
//! retained messages of a new subscription. A *holder* is a counted reference to a stored message.
//! An *account* counts memory or payload bytes against a limit, for each user and for the whole
//! store. A *step* is a unit of the work budget that each log entry has.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use warren_machines::base::{Arguments, Effect, LogRef, Overflow, Reason, Route};
use warren_model::mqtt::Qos;
use warren_model::name::{ClientId, RoutingKey};
use warren_proto::record::{Exit, SessionId};

use super::accounts::{self, Account, FILTER_BYTES, Payer, SESSION_BYTES};
use super::messages::Messages;
use super::retained::PAGE_KEYS;
use super::{MissingMessage, Store};
use crate::names::{SESSION_IDS, session_queue};
use crate::wire::{self as mqtt, Handout, Limits, Subscription};

/// A session gets no further delivery while its unacknowledged ones have this size.
const SENT_BYTES_MAX: u64 = 4 << 20;

/// What the store keeps for one persistent session: its subscriptions, the messages that wait
/// for it, and its unfinished deliveries.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Backlog {
    subscriptions: BTreeMap<RoutingKey, Subscription>,
    /// The pending searches for retained messages. Each goes before the waiting messages that are
    /// younger than its subscription.
    lookups: VecDeque<Lookup>,
    /// The estimated memory of `subscriptions` and `lookups`, in bytes.
    filter_bytes: u64,
    waiting: VecDeque<Item>,
    /// The size of the waiting messages' bodies.
    size: u64,
    /// The user towards whose limits the backlog's messages count.
    payer: Payer,
    /// When the first waiting message expires, in milliseconds since 1970.
    head_expires_ms: Option<u64>,
    /// The unfinished deliveries, ascending by number.
    sent: VecDeque<Sent>,
    /// The size of the publish payloads in `sent`.
    sent_bytes: u64,
    /// The number of the latest delivery.
    last_delivery: u64,
    /// The most deliveries that may be unfinished, as the session's connection has last said; 0
    /// without a connection.
    credit: u32,
    /// After a restore from a backup: the number of the last delivery whose packet id the client
    /// may still hold for a message that the backup lacks. Otherwise 0.
    doubtful_upto: u64,
    /// How many messages the session has not got because of a limit, or because they had QoS 0
    /// and the client was absent.
    pub(super) dropped: u64,
    /// What the policies for the session's RabbitMQ queue name set; `None` if they set nothing that
    /// applies to a session.
    policy: Option<Box<Policy>>,
    /// The version of the store's settings that `policy` is from.
    policy_version: u64,
    /// Whether the session is listed in `Store::due`, so that later log entries continue the work
    /// on its backlog.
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

/// An unfinished delivery.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Sent {
    number: u64,
    /// `None` once the client has sent PUBREC.
    item: Option<Item>,
    /// Whether an earlier connection of the session may have sent the message to the client.
    is_repeat: bool,
}

/// The retained messages that a new subscription has yet to get.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Lookup {
    key: RoutingKey,
    /// The routing key at which the search continues.
    from: RoutingKey,
    /// The search only takes messages with a lower number. The others were retained after the
    /// subscription had begun, and reach the session as ordinary messages.
    before: u64,
}

/// What the policies set for a session, as they would for its queue in RabbitMQ.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Policy {
    len_max: Option<u64>,
    bytes_max: Option<u64>,
    overflow: Overflow,
    ttl_ms: Option<u64>,
    expires_ms: Option<u64>,
    dead_letters: Option<Route>,
}

/// The limits for the messages that wait in a backlog; `None`: no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct BacklogLimits {
    pub(super) len_max: Option<u64>,
    /// For the total size of the messages' bodies.
    pub(super) bytes_max: Option<u64>,
}

/// How much a backlog contains.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BacklogLengths {
    /// The number of waiting messages.
    pub(super) waiting: u64,
    /// The size of the waiting messages' bodies.
    pub(super) waiting_bytes: u64,
    /// The number of unfinished deliveries.
    pub(super) sent: u64,
}

/// Whether [`Backlog::serve`] has done all the work that a backlog needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Served {
    Completely,
    /// Work is left: the log entry has used up its work budget, or other sessions have to be served
    /// first.
    Partly,
}

/// What a client has said about a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Settlement {
    /// PUBREC: the client has the message, and still holds the packet id.
    Received,
    Done,
    Rejected,
}

/// What a change of a subscription does to the search for its filter's retained messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LookupChange {
    End,
    Restart,
}

impl Policy {
    /// Takes what applies to a session from the settings for the queue named `queue`.
    fn from_settings(settings: Arguments, queue: &str) -> Self {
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

/// The estimated memory of a subscription or a lookup with this binding key, in bytes.
fn filter_bytes(key: &str) -> u64 {
    accounts::name_bytes(key.len()) + FILTER_BYTES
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

    /// Adds or replaces subscriptions, and removes those that are given as `None`. New ones get
    /// the retained messages whose numbers are below `next_number`.
    pub(super) fn subscribe(
        &mut self,
        changes: &[(RoutingKey, Option<Subscription>)],
        next_number: u64,
    ) {
        let mut lookup_changes = BTreeMap::new();
        for (key, subscription) in changes {
            let Some(subscription) = subscription else {
                if self.subscriptions.remove(key).is_some() {
                    self.filter_bytes -= filter_bytes(key);
                }
                lookup_changes.insert(key, LookupChange::End);
                continue;
            };

            let is_new = self
                .subscriptions
                .insert(key.clone(), *subscription)
                .is_none();
            if is_new {
                self.filter_bytes += filter_bytes(key);
            }
            if subscription.options.wants_retained(is_new) {
                let change = if next_number > 0 {
                    LookupChange::Restart
                } else {
                    LookupChange::End
                };
                lookup_changes.insert(key, change);
            }
        }

        self.lookups.retain(|lookup| {
            let has_ended = lookup_changes.contains_key(&lookup.key);
            if has_ended {
                self.filter_bytes -= filter_bytes(&lookup.key);
            }
            !has_ended
        });

        // The lookups begin in the order of the request, once for each filter.
        for (key, _) in changes {
            let change = lookup_changes.remove(key);
            if change == Some(LookupChange::Restart) {
                self.lookups.push_back(Lookup {
                    key: key.clone(),
                    from: RoutingKey::default(),
                    before: next_number,
                });
                self.filter_bytes += filter_bytes(key);
            }
        }
    }

    pub(super) fn lengths(&self) -> BacklogLengths {
        BacklogLengths {
            waiting: self.waiting.len() as u64,
            waiting_bytes: self.size,
            sent: self.sent.len() as u64,
        }
    }

    /// The size of the publish payloads of the unfinished deliveries.
    pub(super) fn sent_bytes(&self) -> u64 {
        self.sent_bytes
    }

    /// Whether the backlog has neither subscriptions, nor messages, nor unfinished deliveries.
    pub(super) fn is_empty(&self) -> bool {
        self.subscriptions.is_empty() && self.waiting.is_empty() && self.sent.is_empty()
    }

    /// All messages of the backlog in their order: those that were sent, then those that wait.
    pub(super) fn items(&self) -> impl Iterator<Item = Item> {
        self.sent
            .iter()
            .filter_map(|sent| sent.item)
            .chain(self.waiting.iter().copied())
    }

    /// The numbers of the deliveries that wait for PUBCOMP.
    pub(super) fn awaiting_pubcomp(&self) -> impl Iterator<Item = u64> {
        self.sent
            .iter()
            .filter(|sent| sent.item.is_none())
            .map(|sent| sent.number)
    }

    /// Records that the backlog is restored from a backup, so that the client may hold any packet
    /// id for a message that the backup lacks.
    pub(super) fn mark_packet_ids_doubtful(&mut self) {
        self.doubtful_upto = self.last_delivery + SESSION_IDS;
    }

    /// Whether the backlog was restored from a backup.
    pub(super) fn is_restored(&self) -> bool {
        self.doubtful_upto > 0
    }

    /// When the first waiting message expires, in milliseconds since 1970.
    pub(super) fn head_expires_ms(&self) -> Option<u64> {
        self.head_expires_ms
    }

    /// The longest time for which the session's policy lets it outlive a connection.
    pub(super) fn expires_ms(&self) -> Option<u64> {
        self.policy.as_ref()?.expires_ms
    }

    /// The estimated memory of the backlog without its messages, in bytes.
    pub(super) fn memory(&self) -> u64 {
        SESSION_BYTES + self.filter_bytes
    }

    /// After a snapshot was read: counts the backlog's messages towards its user's limits, because
    /// a snapshot leaves those counts out.
    pub(super) fn finish_restore(&self, messages: &mut Messages) -> Result<(), MissingMessage> {
        for item in self.items() {
            if messages.find(item.message).is_none() {
                return Err(MissingMessage);
            }
            messages.charge(self.payer, item.message);
        }
        Ok(())
    }

    /// The limits that the session's policy sets for the waiting messages.
    fn policy_limits(&self) -> BacklogLimits {
        let Some(policy) = &self.policy else {
            return BacklogLimits::default();
        };
        BacklogLimits {
            len_max: policy.len_max,
            bytes_max: policy.bytes_max,
        }
    }

    pub(super) fn has_policy_limits(&self) -> bool {
        self.policy_limits() != BacklogLimits::default()
    }

    /// The limits while the client is absent: those of its policy, or else the store's defaults.
    pub(super) fn limits_while_absent(&self, defaults: &Limits) -> BacklogLimits {
        let limits = self.policy_limits();
        BacklogLimits {
            len_max: limits.len_max.or(Some(defaults.absent_len)),
            bytes_max: limits.bytes_max.or(Some(defaults.absent_bytes)),
        }
    }

    /// Whether the session's policy refuses new messages at a limit, instead of dropping old ones.
    pub(super) fn refuses_when_full(&self) -> bool {
        self.policy
            .as_ref()
            .is_some_and(|policy| policy.overflow != Overflow::DropHead)
    }

    /// Whether a message with a body of `size` bytes would have to wait, and exceed a limit.
    pub(super) fn is_full(&self, size: u32, messages: &Messages, limits: &Limits) -> bool {
        let goes_at_once = !self.has_unsent() && self.has_credit();
        if goes_at_once {
            return false;
        }
        if self.would_exceed(self.limits_while_absent(limits), 1, size.into()) {
            return true;
        }
        if !self.refuses_when_full() {
            return false;
        }

        // A session that never drops messages has to refuse them at its user's limits for memory
        // and payloads.
        let accounts = &messages.charges.accounts;
        let user = self.payer.user;
        accounts.is_full(user, Account::KeptBacklog, limits)
            || accounts.used_by(user, Account::KeptPayloads) >= limits.user_bytes
    }

    /// How much the backlog can drop when the limit for `account` is exceeded: a number of
    /// messages, or roughly of bytes if the limit is for payloads. It is 0 only if the backlog can
    /// drop nothing.
    pub(super) fn droppable_amount(&self, account: Account, has_owner: bool) -> u64 {
        if self.payer.refuses {
            return 0;
        }

        let len = self.waiting.len() as u64;
        // The deliveries to a connected client are not dropped.
        let sent_bytes = if has_owner { 0 } else { self.sent_bytes };
        if account == Account::BacklogPayloads {
            len + self.size + sent_bytes
        } else {
            len + sent_bytes.min(1)
        }
    }

    /// Drops the oldest waiting message, or the messages of all unfinished deliveries if none
    /// waits. The backlog must have [something to drop](Backlog::droppable_amount).
    pub(super) fn shed(&mut self, messages: &mut Messages) {
        if self.waiting.is_empty() {
            self.dropped += self.items().count() as u64;
            self.remove_sent(Exit::MaxLen, messages, |_, _| true);
        }
        self.drop_head(Reason::MaxLen, messages);
    }

    /// Whether the waiting messages would exceed a limit with `more_len` further messages, whose
    /// bodies have `more_bytes` in all.
    fn would_exceed(&self, limits: BacklogLimits, more_len: u64, more_bytes: u64) -> bool {
        limits
            .len_max
            .is_some_and(|max| self.waiting.len() as u64 + more_len > max)
            || limits
                .bytes_max
                .is_some_and(|max| self.size + more_bytes > max)
    }

    /// Whether a message waits to be sent, or a search for retained messages may still find one.
    fn has_unsent(&self) -> bool {
        !self.waiting.is_empty() || !self.lookups.is_empty()
    }

    /// Whether the connection's credit, the size limit and the free packet ids allow another
    /// delivery.
    fn has_credit(&self) -> bool {
        let has_free_id = self
            .sent
            .front()
            .is_none_or(|first| self.last_delivery - first.number < SESSION_IDS - 1);
        self.sent.len() < self.credit as usize && self.sent_bytes < SENT_BYTES_MAX && has_free_id
    }

    /// Appends a message to the waiting ones, adds a reference to it, and counts it towards the
    /// user's limits.
    pub(super) fn push(&mut self, item: Item, messages: &mut Messages) {
        messages.add_holder(item.message);
        messages.charge(self.payer, item.message);
        self.size += u64::from(messages.get(item.message).size);
        self.waiting.push_back(item);
    }

    /// Counts a message as dropped: the session subscribes to it, but does not get it.
    pub(super) fn skip_message(&mut self, message: u64, messages: &mut Messages) {
        // Adding and releasing a reference makes the drop appear in the queue's statistics.
        messages.add_holder(message);
        self.dropped += 1;
        messages.release_holder(message, Exit::MaxLen);
    }

    /// Refuses a message because the backlog is full. The policy `reject-publish-dlx` makes a dead
    /// letter of it.
    pub(super) fn refuse_message(&mut self, message: u64, messages: &mut Messages) {
        let overflow = self.policy.as_ref().map(|policy| policy.overflow);
        if overflow == Some(Overflow::RejectPublishDlx) {
            messages.add_holder(message);
            self.discard(message, Reason::MaxLen, messages);
        }
    }

    /// Removes the first waiting message from the list. The backlog keeps its reference to the
    /// message, which still counts towards the user's limits.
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

    /// Releases the backlog's reference to a message that it drops. The message becomes a dead
    /// letter if the session's policy has a dead-letter exchange.
    fn discard(&mut self, message: u64, reason: Reason, messages: &mut Messages) {
        if reason == Reason::MaxLen {
            self.dropped += 1;
        }

        if let Some(policy) = &self.policy
            && let Some(route) = &policy.dead_letters
        {
            messages.dead_letter_holder(message, reason, route.clone());
            return;
        }
        let exit = match reason {
            Reason::Expired => Exit::Expired,
            Reason::MaxLen => Exit::MaxLen,
            Reason::Rejected | Reason::DeliveryLimit => Exit::Rejected,
        };
        messages.release_holder(message, exit);
    }

    /// Brings the backlog up to date: applies the latest policies, drops the messages that have
    /// expired, sends those that the connection has credit for, and drops those that exceed a
    /// limit.
    pub(super) fn serve(
        &mut self,
        id: &ClientId,
        user: u64,
        owner: Option<SessionId>,
        messages: &mut Messages,
        store: &Store,
    ) -> Served {
        self.follow_policies(id, user, messages, store);
        let limits = if self.refuses_when_full() {
            BacklogLimits::default()
        } else if owner.is_none() {
            self.limits_while_absent(&store.limits)
        } else {
            self.policy_limits()
        };

        let mut steps = 0;
        loop {
            self.head_expires_ms = self
                .waiting
                .front()
                .and_then(|item| self.expiry_of(*item, messages));
            let has_expired = self
                .head_expires_ms
                .is_some_and(|expires_ms| expires_ms <= messages.base.now_ms);
            let can_send = owner.is_some() && self.has_credit() && self.has_unsent();
            if !has_expired && !can_send && !self.would_exceed(limits, 0, 0) {
                return Served::Completely;
            }

            // A long search for retained messages that finds nothing yields to the other sessions.
            if !messages.has_steps() || steps == PAGE_KEYS {
                return Served::Partly;
            }
            messages.spend_steps(1);
            steps += 1;

            if has_expired {
                self.drop_head(Reason::Expired, messages);
            } else if can_send && let Some(session) = owner {
                self.send_next(session, messages, store);
            } else {
                self.drop_head(Reason::MaxLen, messages);
            }
        }
    }

    /// Sends the session's next message. That is the first waiting one, unless an older
    /// subscription still has retained messages to get. Then the search for those advances by one
    /// routing key, and a match is sent.
    fn send_next(&mut self, session: SessionId, messages: &mut Messages, store: &Store) {
        let lookup_end = self
            .lookups
            .front()
            .map_or(u64::MAX, |lookup| lookup.before);
        let is_older = self
            .waiting
            .front()
            .is_some_and(|item| item.message < lookup_end);
        let item = if is_older {
            self.pop(messages)
        } else {
            self.next_retained(messages, store)
        };
        if let Some(item) = item {
            self.send(session, item, messages);
        }
    }

    /// Applies the latest policies to the backlog. If the session's user or its overflow policy has
    /// changed, moves the usage of its messages to the counters that now apply.
    pub(super) fn follow_policies(
        &mut self,
        id: &ClientId,
        user: u64,
        messages: &mut Messages,
        store: &Store,
    ) {
        if self.policy_version != messages.base.config_version {
            self.policy_version = messages.base.config_version;
            let queue = session_queue(id, Qos::AtLeastOnce);
            let policy = Policy::from_settings(store.policies.settings(&queue), &queue);
            self.policy = (policy != Policy::default()).then(|| Box::new(policy));
            messages.spend_steps(store.policies.count());
        }

        let payer = Payer {
            user,
            refuses: self.refuses_when_full(),
        };
        if payer != self.payer {
            for item in self.items() {
                messages.refund(self.payer, item.message);
                messages.charge(payer, item.message);
                messages.spend_steps(1);
            }
            self.payer = payer;
        }
    }

    /// When a waiting message expires, by its own expiry or the policy's TTL, in milliseconds since
    /// 1970. The policy's TTL does not apply to a retained message.
    fn expiry_of(&self, item: Item, messages: &Messages) -> Option<u64> {
        let kept = messages.get(item.message);
        let mut expires_ms = kept.expires_ms;
        if !item.is_retained
            && let Some(policy) = &self.policy
            && let Some(ttl_ms) = policy.ttl_ms
        {
            expires_ms = expires_ms.min(kept.time_ms.saturating_add(ttl_ms.max(1)));
        }
        (expires_ms < u64::MAX).then_some(expires_ms)
    }

    /// Advances the oldest search for retained messages by one routing key. Returns that key's
    /// message if the session has to get it.
    fn next_retained(&mut self, messages: &mut Messages, store: &Store) -> Option<Item> {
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
            // Frees the list's memory.
            self.lookups = VecDeque::new();
        }
        let found = found?;
        messages.add_holder(found.message);
        messages.charge(self.payer, found.message);
        let item = Item::new(found.message, found.qos.min(subscription.options.qos));
        Some(Item {
            subscription_id: subscription.id,
            is_retained: true,
            ..item
        })
    }

    /// Delivers a message to the session's connection, and records the delivery as unfinished.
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
        let effect = self.delivery_effect(session, sent, item, previous, messages);
        messages.effects.push(effect);
    }

    /// The effect that sends a delivery to the session's connection. `previous` is the number of
    /// the last earlier delivery that still has its message, or 0.
    fn delivery_effect(
        &self,
        session: SessionId,
        sent: Sent,
        item: Item,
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

    /// Sends the unfinished deliveries whose numbers are above `after` to the session's connection
    /// again.
    pub(super) fn resend(
        &self,
        session: SessionId,
        after: u64,
        messages: &Messages,
        out: &mut Vec<Effect>,
    ) {
        if self.credit == 0 {
            return;
        }

        let mut previous = 0;
        for sent in &self.sent {
            let Some(item) = sent.item else {
                continue;
            };
            if sent.number > after {
                out.push(self.delivery_effect(session, *sent, item, previous, messages));
            }
            previous = sent.number;
        }
    }

    /// Takes the message out of the delivery at position `at` of `sent`, and stops counting it
    /// towards the user's limits. The caller has to release the reference to the message. Returns
    /// `None` if the delivery has no message any more, as after PUBREC.
    fn take_sent_message(&mut self, at: usize, messages: &mut Messages) -> Option<Item> {
        let item = self.sent[at].item.take()?;
        self.sent_bytes -= u64::from(messages.get(item.message).log_ref.len);
        messages.end_delivery(item.message);
        messages.refund(self.payer, item.message);
        Some(item)
    }

    /// Applies the acknowledgements and rejections that the session's connection reports, and
    /// stores its new credit. Also takes back or repeats deliveries if the connection asks for
    /// that.
    pub(super) fn settle(
        &mut self,
        session: SessionId,
        settle: &mqtt::Settle,
        messages: &mut Messages,
    ) {
        for number in &settle.received {
            self.settle_one(*number, Settlement::Received, messages);
        }
        for number in &settle.done {
            self.settle_one(*number, Settlement::Done, messages);
        }
        for number in &settle.rejected {
            self.settle_one(*number, Settlement::Rejected, messages);
        }
        self.credit = settle.credit;

        if let Some(after) = settle.unsent_after {
            self.requeue_unsent(after, messages);
        }
        if self.sent.is_empty() {
            // Frees the list's memory.
            self.sent = VecDeque::new();
        }
        if let Some(after) = settle.missing_after {
            let mut effects = std::mem::take(&mut messages.effects);
            self.resend(session, after, messages, &mut effects);
            messages.effects = effects;
        }
    }

    /// Settles the delivery with this number, unless it is finished already.
    fn settle_one(&mut self, number: u64, settlement: Settlement, messages: &mut Messages) {
        let Ok(at) = self.sent.binary_search_by_key(&number, |sent| sent.number) else {
            return;
        };
        if let Some(item) = self.take_sent_message(at, messages) {
            if settlement == Settlement::Rejected {
                self.discard(item.message, Reason::Rejected, messages);
            } else {
                messages.release_holder(item.message, Exit::Acknowledged);
            }
        }
        if settlement != Settlement::Received {
            self.sent.remove(at);
        }
    }

    /// Turns the deliveries whose numbers are above `after`, which the connection has not passed on
    /// to its client, back into waiting messages. Goes from the newest one back, and stops at one
    /// that an earlier connection may have sent.
    fn requeue_unsent(&mut self, after: u64, messages: &mut Messages) {
        while let Some(last) = self.sent.back().copied() {
            if last.number <= after || last.is_repeat {
                break;
            }
            let Some(item) = self.take_sent_message(self.sent.len() - 1, messages) else {
                break;
            };

            self.sent.pop_back();
            if self.last_delivery == last.number {
                self.last_delivery -= 1;
            }
            messages.charge(self.payer, item.message);
            self.size += u64::from(messages.get(item.message).size);
            self.waiting.push_front(item);
        }
    }

    /// Handles the end of the session's connection: marks the unfinished deliveries as repeats for
    /// the next connection. Those with QoS 0 are removed, because such a message is never sent
    /// twice.
    pub(super) fn on_owner_ended(&mut self, messages: &mut Messages) {
        self.credit = 0;
        self.remove_sent(Exit::Acknowledged, messages, |item, _| {
            item.qos == Qos::AtMostOnce
        });
        for sent in &mut self.sent {
            sent.is_repeat = true;
        }
    }

    /// Removes the deliveries that `is_gone` selects. If the client may hold a packet id, the
    /// delivery's number stays, so that the client is told to release that id.
    fn remove_sent(
        &mut self,
        exit: Exit,
        messages: &mut Messages,
        is_gone: impl Fn(Item, LogRef) -> bool,
    ) {
        for at in (0..self.sent.len()).rev() {
            let Some(item) = self.sent[at].item else {
                continue;
            };
            if !is_gone(item, messages.get(item.message).log_ref) {
                continue;
            }

            self.take_sent_message(at, messages);
            messages.release_holder(item.message, exit);
            let may_hold_id =
                item.qos == Qos::ExactlyOnce || self.sent[at].number <= self.doubtful_upto;
            if !may_hold_id {
                self.sent.remove(at);
            }
        }
    }

    /// Removes the messages that `is_gone` selects, whether they wait or were sent.
    pub(super) fn remove_messages(
        &mut self,
        exit: Exit,
        messages: &mut Messages,
        is_gone: impl Fn(LogRef) -> bool,
    ) {
        for item in std::mem::take(&mut self.waiting) {
            if is_gone(messages.get(item.message).log_ref) {
                self.size -= u64::from(messages.get(item.message).size);
                messages.refund(self.payer, item.message);
                messages.release_holder(item.message, exit);
            } else {
                self.waiting.push_back(item);
            }
        }
        self.remove_sent(exit, messages, |_, log_ref| is_gone(log_ref));
    }
}
