//! A backlog: the subscriptions and the messages of one persistent MQTT session.
//!
//! ```text
//!   lookups: the retained messages of new subscriptions ──┐
//!   waiting ── dropped for a limit, or expired            ├─▶ sent ── PUBREC ──▶ only its number ── done
//!      └──────────────────────────────────────────────────┘
//! ```
//!
//! A delivery's packet id follows from its number, so every connection uses the same one. A message
//! that was sent does not expire, and is only dropped when a limit for memory or payload bytes is
//! exceeded. The client may still hold its packet id then, so PUBREL releases the id before it is
//! used again.
//!
//! The *owner* is the connection that is using the session. A *lookup* is the search for the
//! retained messages of a new subscription. Each log entry has a *work budget*, and leaves further
//! work to later entries.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use warren_machines::base::{
    Arguments, DeadLetterReason, DeadLetterRoute, Effect, LogRef, Overflow,
};
use warren_model::mqtt::Qos;
use warren_model::name::{ClientId, RoutingKey};
use warren_proto::MessageNumber;
use warren_proto::record::{RemovalReason, SessionId};

use super::messages::MessageTable;
use super::retained::PAGE_KEYS_MAX;
use super::usage::{self, SESSION_MEMORY_BYTES, SUBSCRIPTION_MEMORY_BYTES, UsageKind, UsageOwner};
use super::{MissingMessage, Store};
use crate::names::{STORE_PACKET_ID_MAX, session_queue_name};
use crate::wire::{self as mqtt, DeliveryDetails, Limits, Subscription};

/// A session gets no further delivery while the payloads of its unacknowledged deliveries have at
/// least this many bytes.
const IN_FLIGHT_BYTES_MAX: u64 = 4 << 20;

/// What the store keeps for one persistent session: its subscriptions, the messages that wait
/// for it, and its unfinished deliveries.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Backlog {
    subscriptions: BTreeMap<RoutingKey, Subscription>,
    /// The unfinished searches for the retained messages of new subscriptions. What a search finds
    /// is sent before the waiting messages that have arrived after its subscription.
    retained_lookups: VecDeque<RetainedLookup>,
    /// The estimated memory of `subscriptions` and `retained_lookups`, in bytes.
    filter_memory_bytes: u64,
    waiting_messages: VecDeque<BacklogMessage>,
    /// The size of the waiting messages' bodies.
    waiting_body_bytes: u64,
    /// The user whose usage counters include the backlog's messages.
    usage_owner: UsageOwner,
    /// When the first waiting message expires, in milliseconds since 1970.
    head_expires_at_ms: Option<u64>,
    /// The unfinished deliveries, ascending by number.
    in_flight: VecDeque<InFlightDelivery>,
    /// The size of the publish payloads in `sent`.
    in_flight_bytes: u64,
    /// The number of the latest delivery.
    last_delivery_number: u64,
    /// The most deliveries that may be unfinished, as the session's connection has last said; 0
    /// without a connection.
    credit: u32,
    /// After a restore from a backup: the number of the last delivery whose packet id the client
    /// may still hold for a message that the backup lacks. Otherwise 0.
    last_possibly_reused_number: u64,
    /// The same after the store has gone on without a part of its log, and so numbers the
    /// deliveries anew. Snapshots have this at the end of the store's state.
    #[serde(skip)]
    pub(super) last_number_reused_after_loss: u64,
    /// How many messages the session has not got because of a limit, or because they had QoS 0
    /// and the client was absent.
    pub(super) dropped_count: u64,
    /// What the policies for the session's RabbitMQ queue name set; `None` if they set nothing that
    /// applies to a session.
    policy: Option<Box<SessionPolicy>>,
    /// The version of the store's settings that `policy` is from.
    policy_version: u64,
    /// Whether the session is listed in `Store::unfinished_backlogs`, so that later log entries
    /// continue the work on its backlog.
    pub(super) has_pending_work: bool,
}

/// A backlog's reference to a stored message, with the details for delivering it to this session.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct BacklogMessage {
    pub(super) message_number: MessageNumber,
    /// For a retained message of a new subscription: its Subscription Identifier, or 0.
    subscription_id: u32,
    pub(super) qos: Qos,
    is_retained: bool,
}

/// An unfinished delivery.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct InFlightDelivery {
    number: u64,
    /// `None` once the client has sent PUBREC.
    message: Option<BacklogMessage>,
    /// Whether an earlier connection of the session may have sent the message to the client.
    is_redelivery: bool,
}

/// A search for the retained messages that a new subscription has yet to get.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct RetainedLookup {
    binding_key: RoutingKey,
    /// The routing key at which the search continues.
    next_routing_key: RoutingKey,
    /// The search only takes messages with a lower number. The others were retained after the
    /// subscription had begun, and reach the session as ordinary messages.
    end_message_number: MessageNumber,
}

/// The settings of the operators' policies that apply to a session. They are those that its queue
/// would have in RabbitMQ.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct SessionPolicy {
    len_max: Option<u64>,
    bytes_max: Option<u64>,
    overflow: Overflow,
    message_ttl_ms: Option<u64>,
    session_expiry_interval_ms: Option<u64>,
    dead_letter_route: Option<DeadLetterRoute>,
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
    pub(super) waiting_count: u64,
    /// The size of the waiting messages' bodies.
    pub(super) waiting_bytes: u64,
    /// The number of unfinished deliveries.
    pub(super) in_flight_count: u64,
}

/// Whether [`Backlog::deliver_and_trim`] has done all the work that a backlog needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProcessingOutcome {
    Finished,
    /// Work is left: the log entry has used up its work budget, or other sessions have to be served
    /// first.
    WorkLeft,
}

/// What a client has said about a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Settlement {
    /// PUBREC: the client has the message, and still holds the packet id.
    Received,
    Acknowledged,
    Rejected,
}

/// What a change of a subscription does to the search for its filter's retained messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LookupChange {
    End,
    Restart,
}

impl SessionPolicy {
    /// Takes what applies to a session from the settings for the queue named `queue`.
    fn from_settings(settings: Arguments, queue: &str) -> Self {
        let Arguments {
            len_max,
            bytes_max,
            overflow,
            message_ttl_ms,
            expires_ms: session_expiry_interval_ms,
            ..
        } = settings;
        let dead_letter_route = settings
            .dead_letter_exchange
            .map(|exchange| DeadLetterRoute {
                exchange: Some(exchange),
                routing_key: settings.dead_letter_routing_key,
                is_at_least_once: false,
                queue: Some(queue.into()),
            });
        Self {
            len_max,
            bytes_max,
            overflow,
            message_ttl_ms,
            session_expiry_interval_ms,
            dead_letter_route,
        }
    }
}

impl BacklogMessage {
    pub(super) fn new(message_number: MessageNumber, qos: Qos) -> Self {
        Self {
            message_number,
            subscription_id: 0,
            qos,
            is_retained: false,
        }
    }
}

/// The estimated memory of a subscription or a lookup with this binding key, in bytes.
fn filter_memory_bytes(key: &str) -> u64 {
    usage::name_memory_bytes(key.len()) + SUBSCRIPTION_MEMORY_BYTES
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
    pub(super) fn change_subscriptions(
        &mut self,
        changes: &[(RoutingKey, Option<Subscription>)],
        next_number: MessageNumber,
    ) {
        let mut lookup_changes = BTreeMap::new();
        for (key, subscription) in changes {
            let Some(subscription) = subscription else {
                if self.subscriptions.remove(key).is_some() {
                    self.filter_memory_bytes -= filter_memory_bytes(key);
                }
                lookup_changes.insert(key, LookupChange::End);
                continue;
            };

            let is_new = self
                .subscriptions
                .insert(key.clone(), *subscription)
                .is_none();
            if is_new {
                self.filter_memory_bytes += filter_memory_bytes(key);
            }
            if subscription.options.wants_retained(is_new) {
                let change = if next_number > MessageNumber::MIN {
                    LookupChange::Restart
                } else {
                    LookupChange::End
                };
                lookup_changes.insert(key, change);
            }
        }

        self.retained_lookups.retain(|lookup| {
            let has_ended = lookup_changes.contains_key(&lookup.binding_key);
            if has_ended {
                self.filter_memory_bytes -= filter_memory_bytes(&lookup.binding_key);
            }
            !has_ended
        });

        // The lookups begin in the order of the request, once for each filter.
        for (key, _) in changes {
            let change = lookup_changes.remove(key);
            if change == Some(LookupChange::Restart) {
                self.retained_lookups.push_back(RetainedLookup {
                    binding_key: key.clone(),
                    next_routing_key: RoutingKey::default(),
                    end_message_number: next_number,
                });
                self.filter_memory_bytes += filter_memory_bytes(key);
            }
        }
    }

    pub(super) fn lengths(&self) -> BacklogLengths {
        BacklogLengths {
            waiting_count: self.waiting_messages.len() as u64,
            waiting_bytes: self.waiting_body_bytes,
            in_flight_count: self.in_flight.len() as u64,
        }
    }

    /// The size of the publish payloads of the unfinished deliveries.
    pub(super) fn in_flight_bytes(&self) -> u64 {
        self.in_flight_bytes
    }

    /// Whether the backlog has neither subscriptions, nor messages, nor unfinished deliveries.
    pub(super) fn is_empty(&self) -> bool {
        self.subscriptions.is_empty()
            && self.waiting_messages.is_empty()
            && self.in_flight.is_empty()
    }

    /// All messages of the backlog in their order: those that were sent, then those that wait.
    pub(super) fn all_messages(&self) -> impl Iterator<Item = BacklogMessage> {
        self.in_flight
            .iter()
            .filter_map(|sent| sent.message)
            .chain(self.waiting_messages.iter().copied())
    }

    /// The numbers of the deliveries that wait for PUBCOMP.
    pub(super) fn awaiting_pubcomp(&self) -> impl Iterator<Item = u64> {
        self.in_flight
            .iter()
            .filter(|sent| sent.message.is_none())
            .map(|sent| sent.number)
    }

    /// Records that the backlog is restored from a backup, so that the client may hold any packet
    /// id for a message that the backup lacks.
    pub(super) fn assume_packet_ids_in_use(&mut self) {
        self.last_possibly_reused_number = self.last_delivery_number + STORE_PACKET_ID_MAX;
    }

    /// Records that the store goes on without a part of its log, so that the client may hold any
    /// packet id for another message.
    pub(super) fn assume_packet_ids_in_use_after_loss(&mut self) {
        self.last_number_reused_after_loss = self.last_delivery_number + STORE_PACKET_ID_MAX;
    }

    /// Whether the client may hold the packet id of this delivery for another message.
    pub(super) fn may_reuse_packet_id(&self, delivery_number: u64) -> bool {
        delivery_number <= self.last_possibly_reused_number
            || delivery_number <= self.last_number_reused_after_loss
    }

    /// Whether the backlog was restored from a backup.
    pub(super) fn is_restored_from_backup(&self) -> bool {
        self.last_possibly_reused_number > 0
    }

    /// When the first waiting message expires, in milliseconds since 1970.
    pub(super) fn head_expires_at_ms(&self) -> Option<u64> {
        self.head_expires_at_ms
    }

    /// The longest time for which the session's policy lets it outlive a connection.
    pub(super) fn policy_expiry_interval_ms(&self) -> Option<u64> {
        self.policy.as_ref()?.session_expiry_interval_ms
    }

    /// The estimated memory of the backlog without its messages, in bytes.
    pub(super) fn memory_bytes(&self) -> u64 {
        SESSION_MEMORY_BYTES + self.filter_memory_bytes
    }

    /// After a snapshot was read: counts the backlog's messages towards its user's limits, because
    /// a snapshot leaves those counts out.
    pub(super) fn finish_restore(&self, messages: &mut MessageTable) -> Result<(), MissingMessage> {
        for item in self.all_messages() {
            if messages.find(item.message_number).is_none() {
                return Err(MissingMessage);
            }
            messages.add_backlog_usage(self.usage_owner, item.message_number);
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
    pub(super) fn is_full(&self, size: u32, messages: &MessageTable, limits: &Limits) -> bool {
        let goes_at_once = !self.has_unsent_messages() && self.has_credit();
        if goes_at_once {
            return false;
        }
        if self.would_exceed_limits(self.limits_while_absent(limits), 1, size.into()) {
            return true;
        }
        if !self.refuses_when_full() {
            return false;
        }

        // A session that never drops messages has to refuse them at its user's limits for memory
        // and payloads.
        let accounts = &messages.backlog_charges.usage_counters;
        let user = self.usage_owner.user_digest;
        accounts.is_memory_limit_reached(user, UsageKind::UndroppableBacklogMemory, limits)
            || accounts.bytes_used_by(user, UsageKind::UndroppableBacklogPayloads)
                >= limits.user_bytes
    }

    /// How much the backlog can drop when the limit for this kind of usage is exceeded: a number of
    /// messages, or roughly of bytes if the limit is for payloads. It is 0 only if the backlog can
    /// drop nothing.
    pub(super) fn droppable_amount(&self, kind: UsageKind, has_owner: bool) -> u64 {
        if self.usage_owner.refuses_when_full {
            return 0;
        }

        let len = self.waiting_messages.len() as u64;
        // The deliveries to a connected client are not dropped.
        let sent_bytes = if has_owner { 0 } else { self.in_flight_bytes };
        if kind == UsageKind::DroppableBacklogPayloads {
            len + self.waiting_body_bytes + sent_bytes
        } else {
            len + sent_bytes.min(1)
        }
    }

    /// Drops the oldest waiting message, or the messages of all unfinished deliveries if none
    /// waits. The backlog must have [something to drop](Backlog::droppable_amount).
    pub(super) fn drop_oldest(&mut self, messages: &mut MessageTable) {
        if self.waiting_messages.is_empty() {
            self.dropped_count += self.all_messages().count() as u64;
            self.remove_in_flight(RemovalReason::MaxLen, messages, |_, _| true);
        }
        self.drop_head(DeadLetterReason::MaxLen, messages);
    }

    /// Whether the waiting messages would exceed a limit with `more_len` further messages, whose
    /// bodies have `more_bytes` in all.
    fn would_exceed_limits(&self, limits: BacklogLimits, more_len: u64, more_bytes: u64) -> bool {
        limits
            .len_max
            .is_some_and(|max| self.waiting_messages.len() as u64 + more_len > max)
            || limits
                .bytes_max
                .is_some_and(|max| self.waiting_body_bytes + more_bytes > max)
    }

    /// Whether a message waits to be sent, or a search for retained messages may still find one.
    fn has_unsent_messages(&self) -> bool {
        !self.waiting_messages.is_empty() || !self.retained_lookups.is_empty()
    }

    /// Whether the connection's credit, the size limit and the free packet ids allow another
    /// delivery.
    fn has_credit(&self) -> bool {
        let has_free_id = self
            .in_flight
            .front()
            .is_none_or(|first| self.last_delivery_number - first.number < STORE_PACKET_ID_MAX - 1);
        self.in_flight.len() < self.credit as usize
            && self.in_flight_bytes < IN_FLIGHT_BYTES_MAX
            && has_free_id
    }

    /// Appends a message to the waiting ones, adds a reference to it, and counts it towards the
    /// user's limits.
    pub(super) fn push(&mut self, item: BacklogMessage, messages: &mut MessageTable) {
        messages.add_reference(item.message_number);
        messages.add_backlog_usage(self.usage_owner, item.message_number);
        self.waiting_body_bytes += u64::from(messages.get(item.message_number).body_bytes);
        self.waiting_messages.push_back(item);
    }

    /// Counts a message as dropped for this session, which subscribes to it but does not get it.
    /// The message is never added to the backlog.
    pub(super) fn count_as_dropped(&mut self, message: MessageNumber, messages: &mut MessageTable) {
        // Adding and releasing a reference makes the drop appear in the queue's statistics.
        messages.add_reference(message);
        self.dropped_count += 1;
        messages.release_reference(message, RemovalReason::MaxLen);
    }

    /// Refuses a message because the backlog is full. The policy `reject-publish-dlx` makes a dead
    /// letter of it.
    pub(super) fn refuse_message(&mut self, message: MessageNumber, messages: &mut MessageTable) {
        let overflow = self.policy.as_ref().map(|policy| policy.overflow);
        if overflow == Some(Overflow::RejectPublishDlx) {
            messages.add_reference(message);
            self.drop_or_dead_letter(message, DeadLetterReason::MaxLen, messages);
        }
    }

    /// Removes the first waiting message from the list. The backlog keeps its reference to the
    /// message, which still counts towards the user's limits.
    fn pop_waiting(&mut self, messages: &MessageTable) -> Option<BacklogMessage> {
        let item = self.waiting_messages.pop_front()?;
        self.waiting_body_bytes -= u64::from(messages.get(item.message_number).body_bytes);
        if self.waiting_messages.len() < self.waiting_messages.capacity() / 4 {
            self.waiting_messages
                .shrink_to(2 * self.waiting_messages.len());
        }
        Some(item)
    }

    /// Drops the first waiting message.
    fn drop_head(&mut self, reason: DeadLetterReason, messages: &mut MessageTable) {
        let Some(item) = self.pop_waiting(messages) else {
            return;
        };
        messages.remove_backlog_usage(self.usage_owner, item.message_number);
        self.drop_or_dead_letter(item.message_number, reason, messages);
    }

    /// Releases the backlog's reference to a message that it drops. The message becomes a dead
    /// letter if the session's policy has a dead-letter exchange.
    fn drop_or_dead_letter(
        &mut self,
        message: MessageNumber,
        reason: DeadLetterReason,
        messages: &mut MessageTable,
    ) {
        if reason == DeadLetterReason::MaxLen {
            self.dropped_count += 1;
        }

        if let Some(policy) = &self.policy
            && let Some(route) = &policy.dead_letter_route
        {
            messages.dead_letter_reference(message, reason, route.clone());
            return;
        }
        let exit = match reason {
            DeadLetterReason::Expired => RemovalReason::Expired,
            DeadLetterReason::MaxLen => RemovalReason::MaxLen,
            DeadLetterReason::Rejected | DeadLetterReason::DeliveryLimit => RemovalReason::Rejected,
        };
        messages.release_reference(message, exit);
    }

    /// Brings the backlog up to date: applies the latest policies, drops the messages that have
    /// expired, sends those that the connection has credit for, and drops those that exceed a
    /// limit.
    pub(super) fn deliver_and_trim(
        &mut self,
        id: &ClientId,
        user: u64,
        owner: Option<SessionId>,
        messages: &mut MessageTable,
        store: &Store,
    ) -> ProcessingOutcome {
        self.apply_latest_policies(id, user, messages, store);
        let limits = if self.refuses_when_full() {
            BacklogLimits::default()
        } else if owner.is_none() {
            self.limits_while_absent(&store.limits)
        } else {
            self.policy_limits()
        };

        let mut steps = 0;
        loop {
            self.head_expires_at_ms = self
                .waiting_messages
                .front()
                .and_then(|item| self.message_expires_at_ms(*item, messages));
            let has_expired = self
                .head_expires_at_ms
                .is_some_and(|expires_ms| expires_ms <= messages.base.now_ms);
            let can_send = owner.is_some() && self.has_credit() && self.has_unsent_messages();
            if !has_expired && !can_send && !self.would_exceed_limits(limits, 0, 0) {
                return ProcessingOutcome::Finished;
            }

            // A long search for retained messages that finds nothing yields to the other sessions.
            if !messages.has_work_budget() || steps == PAGE_KEYS_MAX {
                return ProcessingOutcome::WorkLeft;
            }
            messages.spend_work_budget(1);
            steps += 1;

            if has_expired {
                self.drop_head(DeadLetterReason::Expired, messages);
            } else if can_send && let Some(session) = owner {
                self.send_next(session, messages, store);
            } else {
                self.drop_head(DeadLetterReason::MaxLen, messages);
            }
        }
    }

    /// Sends the session's next message. That is the first waiting one, unless an older
    /// subscription still has retained messages to get. Then the search for those advances by one
    /// routing key, and a match is sent.
    fn send_next(&mut self, session: SessionId, messages: &mut MessageTable, store: &Store) {
        let lookup_end = self
            .retained_lookups
            .front()
            .map_or(MessageNumber::MAX, |lookup| lookup.end_message_number);
        let is_older = self
            .waiting_messages
            .front()
            .is_some_and(|item| item.message_number < lookup_end);
        let item = if is_older {
            self.pop_waiting(messages)
        } else {
            self.advance_retained_lookup(messages, store)
        };
        if let Some(item) = item {
            self.send_delivery(session, item, messages);
        }
    }

    /// Applies the latest policies to the backlog. If the session's user or its overflow policy has
    /// changed, moves the usage of its messages to the counters that now apply.
    pub(super) fn apply_latest_policies(
        &mut self,
        id: &ClientId,
        user_digest: u64,
        messages: &mut MessageTable,
        store: &Store,
    ) {
        if self.policy_version != messages.base.config_version {
            self.policy_version = messages.base.config_version;
            let queue = session_queue_name(id, Qos::AtLeastOnce);
            let policy =
                SessionPolicy::from_settings(store.policies.settings_for_queue(&queue), &queue);
            self.policy = (policy != SessionPolicy::default()).then(|| Box::new(policy));
            messages.spend_work_budget(store.policies.count());
        }

        let payer = UsageOwner {
            user_digest,
            refuses_when_full: self.refuses_when_full(),
        };
        if payer != self.usage_owner {
            for item in self.all_messages() {
                messages.remove_backlog_usage(self.usage_owner, item.message_number);
                messages.add_backlog_usage(payer, item.message_number);
                messages.spend_work_budget(1);
            }
            self.usage_owner = payer;
        }
    }

    /// When a waiting message expires, by its own expiry or the policy's TTL, in milliseconds since
    /// 1970. The policy's TTL does not apply to a retained message.
    fn message_expires_at_ms(&self, item: BacklogMessage, messages: &MessageTable) -> Option<u64> {
        let kept = messages.get(item.message_number);
        let mut expires_ms = kept.expires_at_ms;
        if !item.is_retained
            && let Some(policy) = &self.policy
            && let Some(ttl_ms) = policy.message_ttl_ms
        {
            expires_ms = expires_ms.min(kept.arrived_at_ms.saturating_add(ttl_ms.max(1)));
        }
        (expires_ms < u64::MAX).then_some(expires_ms)
    }

    /// Advances the oldest search for retained messages by one routing key. Returns that key's
    /// message if the session has to get it.
    fn advance_retained_lookup(
        &mut self,
        messages: &mut MessageTable,
        store: &Store,
    ) -> Option<BacklogMessage> {
        let lookup = self.retained_lookups.front_mut()?;
        let subscription = self.subscriptions[&lookup.binding_key];
        let mut visited = store.scan_retained(
            &lookup.binding_key,
            &lookup.next_routing_key,
            lookup.end_message_number,
        );
        let found = visited.next().and_then(|(_, found)| found);
        let next = visited.next().map(|(key, _)| key.clone());
        drop(visited);
        match next {
            Some(next) => lookup.next_routing_key = next,
            None => {
                self.filter_memory_bytes -= filter_memory_bytes(&lookup.binding_key);
                self.retained_lookups.pop_front();
            }
        }
        if self.retained_lookups.is_empty() {
            // Frees the list's memory.
            self.retained_lookups = VecDeque::new();
        }
        let found = found?;
        messages.add_reference(found.message_number);
        messages.add_backlog_usage(self.usage_owner, found.message_number);
        let item = BacklogMessage::new(
            found.message_number,
            found.qos.min(subscription.options.qos),
        );
        Some(BacklogMessage {
            subscription_id: subscription.id,
            is_retained: true,
            ..item
        })
    }

    /// Delivers a message to the session's connection, and records the delivery as unfinished.
    fn send_delivery(
        &mut self,
        session: SessionId,
        item: BacklogMessage,
        messages: &mut MessageTable,
    ) {
        let previous = self
            .in_flight
            .iter()
            .rfind(|sent| sent.message.is_some())
            .map_or(0, |sent| sent.number);
        self.last_delivery_number += 1;
        let sent = InFlightDelivery {
            number: self.last_delivery_number,
            message: Some(item),
            is_redelivery: false,
        };
        self.in_flight.push_back(sent);
        self.in_flight_bytes += u64::from(messages.get(item.message_number).log_ref.len);
        messages.begin_delivery(item.message_number);
        let effect = self.delivery_effect(session, sent, item, previous, messages);
        messages.effects.push(effect);
    }

    /// The effect that sends a delivery to the session's connection. `previous` is the number of
    /// the last earlier delivery that still has its message, or 0.
    fn delivery_effect(
        &self,
        session: SessionId,
        sent: InFlightDelivery,
        item: BacklogMessage,
        previous_number: u64,
        messages: &MessageTable,
    ) -> Effect {
        let handout = DeliveryDetails {
            number: sent.number,
            previous_number,
            qos: item.qos,
            retained_subscription_id: item.is_retained.then_some(item.subscription_id),
            is_redelivery: sent.is_redelivery,
            may_reuse_packet_id: self.may_reuse_packet_id(sent.number),
        };
        handout.to_effect(session, messages.get(item.message_number).log_ref)
    }

    /// Sends the unfinished deliveries whose numbers are above `after` to the session's connection
    /// again.
    pub(super) fn resend_deliveries(
        &self,
        session: SessionId,
        after: u64,
        messages: &MessageTable,
        out: &mut Vec<Effect>,
    ) {
        if self.credit == 0 {
            return;
        }

        let mut previous = 0;
        for sent in &self.in_flight {
            let Some(item) = sent.message else {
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
    fn take_in_flight_message(
        &mut self,
        position: usize,
        messages: &mut MessageTable,
    ) -> Option<BacklogMessage> {
        let item = self.in_flight[position].message.take()?;
        self.in_flight_bytes -= u64::from(messages.get(item.message_number).log_ref.len);
        messages.end_delivery(item.message_number);
        messages.remove_backlog_usage(self.usage_owner, item.message_number);
        Some(item)
    }

    /// Applies the acknowledgements and rejections that the session's connection reports, and
    /// stores its new credit. Also takes back or repeats deliveries if the connection asks for
    /// that.
    pub(super) fn settle(
        &mut self,
        session: SessionId,
        settle: &mqtt::Settle,
        messages: &mut MessageTable,
    ) {
        for number in &settle.received {
            self.settle_delivery(*number, Settlement::Received, messages);
        }
        for number in &settle.done {
            self.settle_delivery(*number, Settlement::Acknowledged, messages);
        }
        for number in &settle.rejected {
            self.settle_delivery(*number, Settlement::Rejected, messages);
        }
        self.credit = settle.credit;

        if let Some(after) = settle.unsent_after {
            self.requeue_unsent(after, messages);
        }
        if self.in_flight.is_empty() {
            // Frees the list's memory.
            self.in_flight = VecDeque::new();
        }
        if let Some(after) = settle.missing_after {
            let mut effects = std::mem::take(&mut messages.effects);
            self.resend_deliveries(session, after, messages, &mut effects);
            messages.effects = effects;
        }
    }

    /// Settles the delivery with this number, unless it is finished already.
    fn settle_delivery(
        &mut self,
        number: u64,
        settlement: Settlement,
        messages: &mut MessageTable,
    ) {
        let Ok(at) = self
            .in_flight
            .binary_search_by_key(&number, |sent| sent.number)
        else {
            return;
        };
        if let Some(item) = self.take_in_flight_message(at, messages) {
            if settlement == Settlement::Rejected {
                self.drop_or_dead_letter(item.message_number, DeadLetterReason::Rejected, messages);
            } else {
                messages.release_reference(item.message_number, RemovalReason::Acknowledged);
            }
        }
        if settlement != Settlement::Received {
            self.in_flight.remove(at);
        }
    }

    /// Turns the deliveries whose numbers are above `after`, which the connection has not passed on
    /// to its client, back into waiting messages. Goes from the newest one back, and stops at one
    /// that an earlier connection may have sent.
    fn requeue_unsent(&mut self, after: u64, messages: &mut MessageTable) {
        while let Some(last) = self.in_flight.back().copied() {
            if last.number <= after || last.is_redelivery {
                break;
            }
            let Some(item) = self.take_in_flight_message(self.in_flight.len() - 1, messages) else {
                break;
            };

            self.in_flight.pop_back();
            if self.last_delivery_number == last.number {
                self.last_delivery_number -= 1;
            }
            messages.add_backlog_usage(self.usage_owner, item.message_number);
            self.waiting_body_bytes += u64::from(messages.get(item.message_number).body_bytes);
            self.waiting_messages.push_front(item);
        }
    }

    /// Handles the end of the session's connection: marks the unfinished deliveries as repeats for
    /// the next connection. Those with QoS 0 are removed, because such a message is never sent
    /// twice.
    pub(super) fn on_connection_ended(&mut self, messages: &mut MessageTable) {
        self.credit = 0;
        self.remove_in_flight(RemovalReason::Acknowledged, messages, |item, _| {
            item.qos == Qos::AtMostOnce
        });
        for sent in &mut self.in_flight {
            sent.is_redelivery = true;
        }
    }

    /// Removes the deliveries that `is_gone` selects. If the client may hold a packet id, the
    /// delivery's number stays, so that the client is told to release that id.
    fn remove_in_flight(
        &mut self,
        removal: RemovalReason,
        messages: &mut MessageTable,
        is_gone: impl Fn(BacklogMessage, LogRef) -> bool,
    ) {
        for at in (0..self.in_flight.len()).rev() {
            let Some(item) = self.in_flight[at].message else {
                continue;
            };
            if !is_gone(item, messages.get(item.message_number).log_ref) {
                continue;
            }

            self.take_in_flight_message(at, messages);
            messages.release_reference(item.message_number, removal);
            let may_hold_id =
                item.qos == Qos::ExactlyOnce || self.may_reuse_packet_id(self.in_flight[at].number);
            if !may_hold_id {
                self.in_flight.remove(at);
            }
        }
    }

    /// Removes the messages that `is_gone` selects, whether they wait or were sent.
    pub(super) fn remove_messages(
        &mut self,
        removal: RemovalReason,
        messages: &mut MessageTable,
        is_gone: impl Fn(LogRef) -> bool,
    ) {
        for item in std::mem::take(&mut self.waiting_messages) {
            if is_gone(messages.get(item.message_number).log_ref) {
                self.waiting_body_bytes -= u64::from(messages.get(item.message_number).body_bytes);
                messages.remove_backlog_usage(self.usage_owner, item.message_number);
                messages.release_reference(item.message_number, removal);
            } else {
                self.waiting_messages.push_back(item);
            }
        }
        self.remove_in_flight(removal, messages, |_, log_ref| is_gone(log_ref));
    }
}
