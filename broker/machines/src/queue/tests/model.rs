//! A simple model of the queue, to compare the machine with. It keeps no indexes or counters: each
//! method looks at all messages and consumers.

use warren_proto::MessageNumber;
use warren_proto::record::MessageOrigin;

use super::*;

mod commands;
mod message_groups;
mod rate_limit;
mod replies;
mod sessions;
mod suspects;

use self::message_groups::{MessageGroup, Rank};
use self::rate_limit::Bucket;
use self::suspects::{Probation, Suspicion};

#[derive(Clone, Debug)]
struct Message {
    log_ref: LogRef,
    acquired: u32,
    failed: u32,
    suspicion: Suspicion,
    holder: Option<Holder>,
    delayed_until_ms: Option<u64>,
    /// The message's headers if it has a deduplication key: the key, and then the mark of a retry.
    key: Option<warren_model::types::Table>,
    priority: u8,
    expires_ms: Option<u64>,
    size: u64,
    /// The keying and the key of its message group.
    group: Option<MessageGroup>,
    /// A member is numbered with the default priority, and ranks its message group with this one.
    own_priority: u8,
}

impl Message {
    fn is_ready(&self) -> bool {
        self.holder.is_none() && self.delayed_until_ms.is_none()
    }
}

/// Why a message comes back from its holder.
#[derive(Clone, Copy, Debug)]
enum Return {
    Rejected,
    Released,
    Abandoned,
    /// Its session has ended without an orderly close.
    SessionLost,
    ConsumerClosed,
}

#[derive(Clone, Copy, Debug)]
struct Holder {
    session: SessionId,
    /// `consumer` and `delivery` are the consumer's number and the delivery's number. For a
    /// basic.get, they are 0 and the command's sequence number.
    consumer: u32,
    delivery: u64,
    delivered_ms: u64,
}

#[derive(Clone, Debug)]
struct ModelConsumer {
    session: SessionId,
    attach: queue::Attach,
    last_id: u64,
    written: u64,
    cancelled: bool,
    /// The logical time at which the consumer last moved to the back of the round-robin order;
    /// `None` while it has no credit.
    joined_rotation: Option<u64>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    config: Config,
    ended: bool,
    messages: BTreeMap<u64, Message>,
    version: u64,
    published: BTreeMap<u8, u64>,
    dead_letters: BTreeMap<u64, (DeadLetter, DeadLetterRoute)>,
    dead_letter_count: u64,
    received_origins: BTreeSet<(u64, u64)>,
    floors: BTreeMap<u64, u64>,
    refused: BTreeMap<SessionId, Vec<NumberRange>>,
    active: Option<(SessionId, u32)>,
    time_ms: u64,
    last_used_ms: Option<u64>,
    last_seqs: BTreeMap<SessionId, u64>,
    ended_sessions: Vec<SessionId>,
    ended_with_node: BTreeSet<SessionId>,
    consumers: Vec<ModelConsumer>,
    now: u64,
    effects: Vec<Effect>,
    keying: u32,
    /// The rank of each eligible message group, and the logical time since when it has had it.
    turns: BTreeMap<MessageGroup, (Rank, u64)>,
    has_had_message_groups: bool,
    queue_bucket: Bucket,
    /// The bucket of each key that has had a delivery.
    key_buckets: BTreeMap<Vec<u8>, Bucket>,
    /// The keys whose buckets are full.
    keys_at_limit: BTreeSet<Vec<u8>>,
    probations: BTreeMap<SessionId, Probation>,
    /// How many probations each session has sat out with paused consumers.
    survived_probations: BTreeMap<SessionId, u32>,
}

impl Model {
    pub(super) fn new(config: Config) -> Self {
        Self {
            config,
            ..Self::default()
        }
    }

    pub(super) fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// The indexes of the log entries that hold a message.
    pub(super) fn live(&self) -> BTreeSet<u64> {
        let dead_letters = self
            .dead_letters
            .values()
            .map(|(letter, _)| letter.log_ref.index);
        let living = self.messages.values().map(|message| message.log_ref.index);
        living.chain(dead_letters).collect()
    }

    pub(super) fn counts(&self) -> (u64, u64, u64) {
        let unacked = self
            .messages
            .values()
            .filter(|message| message.holder.is_some())
            .count();
        let consumers = self.attached().count();
        let ready = self
            .messages
            .values()
            .filter(|message| message.is_ready())
            .count();
        (ready as u64, unacked as u64, consumers as u64)
    }

    /// The number of requeued messages that are delayed.
    pub(super) fn delayed(&self) -> u64 {
        let delayed = self
            .messages
            .values()
            .filter(|message| message.delayed_until_ms.is_some());
        delayed.count() as u64
    }

    /// The unacked messages of a session.
    pub(super) fn unacked_by(&self, session: SessionId) -> Vec<u64> {
        let unacked = |message: &Message| {
            message
                .holder
                .is_some_and(|holder| holder.session == session)
        };
        self.messages
            .iter()
            .filter(|(_, message)| unacked(message))
            .map(|(seq, _)| *seq)
            .collect()
    }

    pub(super) fn last_seq(&self, session: SessionId) -> u64 {
        self.last_seqs.get(&session).copied().unwrap_or(0)
    }

    /// A session's consumers, each with the number of its last delivery.
    pub(super) fn consumers_of(&self, session: SessionId) -> Vec<(u32, u64)> {
        let of = self
            .consumers
            .iter()
            .filter(|consumer| consumer.session == session);
        of.map(|consumer| (consumer.attach.consumer, consumer.last_id))
            .collect()
    }

    pub(super) fn dead_letters(&self) -> Vec<(u64, (DeadLetter, DeadLetterRoute))> {
        self.dead_letters.clone().into_iter().collect()
    }

    pub(super) fn first_dead(&self) -> u64 {
        self.dead_letters
            .keys()
            .next()
            .copied()
            .unwrap_or(self.dead_letter_count)
    }

    /// The earliest deadline: a message's expiry, the end of a retry delay, a consumer timeout or
    /// the queue's expiry.
    pub(super) fn next_due(&self) -> Option<u64> {
        if self.ended {
            return None;
        }
        let ready = self.messages.values().filter(|message| message.is_ready());
        let expires = ready.filter_map(|message| message.expires_ms);
        let rested = self
            .messages
            .values()
            .filter_map(|message| message.delayed_until_ms);
        let late = self
            .messages
            .values()
            .filter_map(|message| self.next_timeout_ms(message.holder?));
        expires
            .chain(rested)
            .chain(late)
            .chain(self.next_probation_end_ms())
            .chain(self.next_idle_check())
            .min()
    }

    fn next_idle_check(&self) -> Option<u64> {
        let after = self
            .config
            .idle_time_max_ms()
            .filter(|_| self.attached().count() == 0)?;
        let check_ms = self.time_ms + (after / 4).max(5_000);
        Some(
            self.last_used_ms
                .map_or(0, |used| check_ms.min(used + after)),
        )
    }

    fn consumer(&self, session: SessionId, number: u32) -> Option<&ModelConsumer> {
        let mut consumers = self.consumers.iter();
        consumers.find(|other| (other.session, other.attach.consumer) == (session, number))
    }

    fn next_timeout_ms(&self, holder: Holder) -> Option<u64> {
        let timeout_ms = self
            .consumer(holder.session, holder.consumer)?
            .attach
            .timeout_ms;
        (timeout_ms > 0).then_some(holder.delivered_ms + timeout_ms)
    }

    /// Advances the clock to a new entry's time, and handles the deadlines that have passed.
    pub(super) fn advance_time(&mut self, time_ms: u64) {
        let was_frozen = self
            .next_idle_check()
            .is_some_and(|due_ms| time_ms > due_ms + 2_000);
        self.drain_buckets(time_ms - self.time_ms);
        self.time_ms = time_ms;
        if was_frozen {
            self.record_use();
        }
        let delayed = self
            .messages
            .iter()
            .filter_map(|(seq, message)| Some((message.delayed_until_ms?, *seq)));
        for (_, seq) in delayed
            .filter(|(until_ms, _)| *until_ms <= time_ms)
            .collect::<BTreeSet<_>>()
        {
            self.messages
                .entry(seq)
                .and_modify(|message| message.delayed_until_ms = None);
            self.update_turns();
        }
        self.end_due_probations();
        self.expire();
        let late: Vec<(SessionId, u32)> = self
            .consumers
            .iter()
            .filter(|consumer| {
                let holders = self.messages.values().filter_map(|message| message.holder);
                holders
                    .filter(|holder| {
                        (holder.session, holder.consumer)
                            == (consumer.session, consumer.attach.consumer)
                    })
                    .any(|holder| {
                        self.next_timeout_ms(holder)
                            .is_some_and(|next_timeout_ms| next_timeout_ms <= time_ms)
                    })
            })
            .map(|consumer| (consumer.session, consumer.attach.consumer))
            .collect();
        for (session, number) in late {
            self.cancel_timed_out(session, number);
        }
        self.deliver_ready();
        if self.config.idle_time_max_ms().is_some() && self.last_used_ms.is_none() {
            self.last_used_ms = Some(time_ms);
        }
        if let (Some(last_used_ms), Some(expires_ms)) =
            (self.last_used_ms, self.config.idle_time_max_ms())
            && !self.ended
            && self.attached().count() == 0
            && last_used_ms + expires_ms <= time_ms
        {
            self.end();
        }
    }

    fn cancel_timed_out(&mut self, session: SessionId, consumer: u32) {
        if self.ended {
            return;
        }
        let mut consumers = self.consumers.iter_mut();
        let known =
            consumers.find(|other| (other.session, other.attach.consumer) == (session, consumer));
        let known = known.expect("the consumer has unacked messages");
        let was_cancelled = std::mem::replace(&mut known.cancelled, true);
        if !was_cancelled {
            self.effects
                .push(Effect::ConsumerTimedOut { session, consumer });
        }
        let late = |message: &Message| {
            message.holder.is_some_and(|holder| {
                (holder.session, holder.consumer) == (session, consumer)
                    && self
                        .next_timeout_ms(holder)
                        .is_some_and(|next_timeout_ms| next_timeout_ms <= self.time_ms)
            })
        };
        let late: Vec<u64> = self
            .messages
            .iter()
            .filter(|(_, message)| late(message))
            .map(|(seq, _)| *seq)
            .collect();
        for seq in late {
            self.requeue(seq, Return::Released);
        }
        self.update_rotation();
        if !was_cancelled {
            self.record_use();
            self.end_if_unused();
        }
    }

    fn record_use(&mut self) {
        self.last_used_ms = Some(self.time_ms);
    }

    /// Removes a message for this reason, as a dead letter if the queue has a dead-letter exchange.
    fn remove_dead(&mut self, seq: u64, reason: DeadLetterReason) {
        let message = self.messages.remove(&seq).expect("the message exists");
        self.update_turns();
        self.dead_letter(
            message.log_ref,
            reason,
            message.failed + u32::from(reason == DeadLetterReason::Rejected),
        );
    }

    fn dead_letter(&mut self, log_ref: LogRef, reason: DeadLetterReason, failed_count: u32) {
        if self.config.settings.dead_letter_exchange.is_some() {
            self.dead_letter_count += 1;
            let dead_lettered_at_ms = self.time_ms;
            self.dead_letters.insert(
                self.dead_letter_count,
                (
                    DeadLetter {
                        log_ref,
                        reason,
                        dead_lettered_at_ms,
                        failed_count,
                        consumer_annotations: None,
                        operators_move: None,
                    },
                    self.config.dead_letter_route(),
                ),
            );
        }
    }

    pub(super) fn remove_dead_letters(&mut self, ranges: &[NumberRange]) {
        for id in ranges.iter().flat_map(|range| range.numbers()) {
            self.dead_letters.remove(&id);
        }
        self.deliver_ready();
    }

    /// Changes the settings.
    pub(super) fn configure(&mut self, version: u64, config: &Config) {
        if version > self.version && !self.ended {
            self.version = version;
            let counted = |config: &Config| config.settings.bytes_max.is_some();
            if counted(&self.config) != counted(config) {
                for message in self.messages.values_mut() {
                    message.size = if counted(config) {
                        u64::from(message.log_ref.len)
                    } else {
                        0
                    };
                }
            }
            if self.config.idle_time_max_ms() != config.idle_time_max_ms() {
                self.record_use();
            }
            self.resize_buckets(config);
            self.regroup(config);
            self.config = config.clone();
            self.update_turns();
        }
        self.deliver_ready();
    }

    /// The first ready message, if message groups had no turns.
    fn first_ready(&self) -> Option<u64> {
        let ready = self
            .messages
            .iter()
            .filter(|(_, message)| message.is_ready());
        let first = ready.max_by_key(|(seq, message)| {
            (
                message.group.is_none(),
                message.priority,
                std::cmp::Reverse(**seq),
            )
        });
        first.map(|(seq, _)| *seq)
    }

    fn expire(&mut self) {
        let due = self
            .messages
            .iter()
            .filter(|(_, message)| message.is_ready())
            .filter_map(|(seq, message)| Some((message.expires_ms?, *seq)));
        let mut due: Vec<_> = due
            .filter(|(expires_ms, _)| *expires_ms <= self.time_ms)
            .collect();
        due.sort_unstable();
        for (_, seq) in due {
            self.remove_dead(seq, DeadLetterReason::Expired);
        }
    }

    fn ready_size(&self) -> u64 {
        let ready = self.messages.values().filter(|message| message.is_ready());
        ready.map(|message| message.size).sum()
    }

    fn enforce_limits(&mut self) {
        if self.config.settings.overflow != Overflow::DropHead {
            return;
        }
        while self
            .config
            .settings
            .len_max
            .is_some_and(|max| self.ready() > max)
            || self
                .config
                .settings
                .bytes_max
                .is_some_and(|max| self.ready_size() > max)
        {
            let len_max = self.config.settings.len_max;
            let is_too_long = len_max.is_some_and(|max| self.ready() > max);
            let next = self
                .next_to_drop(!is_too_long)
                .expect("there are ready messages");
            self.remove_dead(next, DeadLetterReason::MaxLen);
        }
    }

    fn publish(&mut self, session: SessionId, number: u64, payload: &[u8], log_ref: LogRef) {
        let stored = StoredMessage::decode(payload).expect("the test has encoded it");
        if let Some(MessageOrigin {
            source_group,
            message_number,
            ..
        }) = stored.origin
            && (self
                .received_origins
                .contains(&(source_group, message_number))
                || self
                    .floors
                    .get(&source_group)
                    .is_some_and(|floor| message_number < *floor))
        {
            return;
        }
        let mut key = None;
        if self.config.settings.deduplicates {
            let encoded = bytes::Bytes::copy_from_slice(stored.properties);
            let properties = warren_model::types::Properties::decode(&encoded);
            key = properties.expect("valid properties").headers;
        }
        // A first publish repeats every message with its key, a retry only one with its mark too.
        let mut held_keys = self
            .messages
            .values()
            .filter_map(|message| message.key.as_ref());
        if key
            .as_ref()
            .is_some_and(|key| held_keys.any(|held| held.0.starts_with(&key.0)))
        {
            if let Some(MessageOrigin {
                source_group,
                message_number,
                resend_low_watermark,
            }) = stored.origin
            {
                self.received_origins.insert((source_group, message_number));
                let known = self.floors.entry(source_group).or_default();
                *known = resend_low_watermark.max(*known);
            }
            return;
        }
        let quorum = self.config.kind == Kind::Quorum;
        let body = stored.body.len() + if quorum { stored.properties.len() } else { 0 };
        let size = if self.config.settings.bytes_max.is_some() {
            body as u64
        } else {
            0
        };
        let group = self.group_of(&stored);
        let credit_available = group.as_ref().is_none_or(|group| self.has_room(group))
            && self.allows_deliveries()
            && self
                .consumers
                .iter()
                .any(|consumer| self.has_credit(consumer));
        let dead_letters =
            if stored.origin.is_some() || !self.config.settings.dead_letters_at_least_once() {
                0
            } else {
                self.dead_letters.len()
            };
        let len = self.ready() + self.delayed() + dead_letters as u64;
        let is_full = self
            .config
            .settings
            .len_max
            .is_some_and(|max| len + 1 > max)
            || self
                .config
                .settings
                .bytes_max
                .is_some_and(|max| self.ready_size() + size > max);
        let is_passed_on = stored.origin.is_some_and(|origin| origin.is_dead_letter());
        let is_retry = String::from_utf8_lossy(stored.properties).contains("delivery-mark");
        let is_refused = (is_full && self.config.settings.overflow != Overflow::DropHead)
            || group
                .as_ref()
                .is_some_and(|group| !is_passed_on && !is_retry && self.is_group_full(group));
        let overflows = is_refused && !credit_available;
        let dies = overflows
            && self.config.settings.overflow == Overflow::RejectPublishDlx
            && self.config.settings.dead_letter_exchange.is_some();
        if dies {
            self.dead_letter(log_ref, DeadLetterReason::MaxLen, 0);
        }
        if overflows && !(dies && stored.origin.is_some()) {
            return NumberRange::append_number(self.refused.entry(session).or_default(), number);
        }
        if let Some(MessageOrigin {
            source_group,
            message_number,
            resend_low_watermark,
        }) = stored.origin
        {
            self.received_origins.insert((source_group, message_number));
            let known = self.floors.entry(source_group).or_default();
            *known = resend_low_watermark.max(*known);
        }
        if dies {
            return;
        }
        let absent = if quorum { 4 } else { 0 };
        let max = if quorum {
            31
        } else {
            self.config.settings.priority_max.unwrap_or(0)
        };
        let own_priority = stored.priority.map_or(absent, |priority| priority.min(max));
        let priority = if group.is_some() {
            absent
        } else {
            own_priority
        };
        let count = self.published.entry(priority).or_default();
        *count += 1;
        let seq = (u64::from(priority ^ absent) << 56) | *count;
        let ttl_ms = [stored.ttl_ms, self.config.settings.message_ttl_ms]
            .into_iter()
            .flatten()
            .min();
        let message = Message {
            log_ref,
            acquired: 0,
            failed: 0,
            suspicion: Suspicion::default(),
            holder: None,
            delayed_until_ms: None,
            key,
            priority,
            expires_ms: ttl_ms.map(|ttl_ms| self.time_ms + ttl_ms),
            size,
            group,
            own_priority,
        };
        self.has_had_message_groups |= message.group.is_some();
        self.messages.insert(seq, message);
        self.update_turns();
    }

    /// Chooses the single active consumer.
    fn choose_active(&mut self) {
        if !self.config.settings.single_active_consumer {
            return;
        }
        let best = self
            .attached()
            .zip(0..)
            .min_by_key(|(consumer, order)| (std::cmp::Reverse(consumer.attach.priority), *order))
            .map(|(consumer, _)| {
                (
                    consumer.session,
                    consumer.attach.consumer,
                    consumer.attach.priority,
                )
            });
        let Some((session, number, priority)) = best else {
            self.active = None;
            return;
        };
        let active = self
            .active
            .and_then(|(session, number)| self.consumer(session, number));
        let stays = active.is_some_and(|active| {
            let is_preempted =
                self.config.kind == Kind::Quorum && priority > active.attach.priority;
            !active.cancelled && (!is_preempted || self.unsettled(active) > 0)
        });
        if !stays {
            self.active = Some((session, number));
        }
    }

    fn is_standby(&self, consumer: &ModelConsumer) -> bool {
        if !self.config.settings.single_active_consumer {
            return false;
        }
        let is_preempted = self.config.kind == Kind::Quorum
            && self
                .attached()
                .any(|other| other.attach.priority > consumer.attach.priority);
        self.active != Some((consumer.session, consumer.attach.consumer)) || is_preempted
    }

    fn attached(&self) -> impl Iterator<Item = &ModelConsumer> {
        self.consumers.iter().filter(|consumer| !consumer.cancelled)
    }

    fn ready(&self) -> u64 {
        self.counts().0
    }

    fn unsettled(&self, consumer: &ModelConsumer) -> u64 {
        let unacked = |message: &&Message| {
            message.holder.is_some_and(|holder| {
                (holder.session, holder.consumer) == (consumer.session, consumer.attach.consumer)
            })
        };
        self.messages.values().filter(unacked).count() as u64
    }

    fn has_credit(&self, consumer: &ModelConsumer) -> bool {
        let unsettled = self.unsettled(consumer);
        let unwritten = unsettled.min(consumer.last_id - consumer.written);
        let unlimited = consumer.attach.no_ack || consumer.attach.prefetch == 0;
        let limit = u64::from(consumer.attach.prefetch);
        !consumer.cancelled
            && !self.is_standby(consumer)
            && !self.is_paused(consumer.session)
            && !self.is_allowance_used_up(consumer)
            && if unlimited {
                unwritten < UNWRITTEN_DELIVERIES_MAX
            } else {
                unsettled < limit
            }
    }

    fn is_allowance_used_up(&self, consumer: &ModelConsumer) -> bool {
        let allowance = consumer.attach.allowance.map(u64::from);
        allowance.is_some_and(|allowance| self.unsettled(consumer) >= allowance)
    }

    /// Removes cancelled consumers without unsettled deliveries, and updates which consumers are in
    /// the rotation.
    fn update_rotation(&mut self) {
        self.end_settled_probations();
        self.update_turns();
        self.choose_active();
        let gone: Vec<bool> = self
            .consumers
            .iter()
            .map(|consumer| consumer.cancelled && self.unsettled(consumer) == 0)
            .collect();
        let mut gone = gone.into_iter();
        self.consumers.retain(|_| gone.next() != Some(true));
        for at in 0..self.consumers.len() {
            let credit = self.has_credit(&self.consumers[at]);
            if !credit {
                self.consumers[at].joined_rotation = None;
            } else if self.consumers[at].joined_rotation.is_none() {
                self.now += 1;
                self.consumers[at].joined_rotation = Some(self.now);
            }
        }
    }

    fn reply(&mut self, session: SessionId, seq: u64, kind: ReplyKind) {
        self.effects.push(Effect::Reply {
            session,
            seq,
            reply: queue::Reply { kind: Some(kind) },
        });
    }

    fn deliver_effect(&self, seq: u64) -> Effect {
        let message = &self.messages[&seq];
        let Holder {
            session,
            consumer,
            delivery,
            ..
        } = message.holder.expect("a held message");
        let (delivery_id, get_seq) = if consumer == 0 {
            (0, delivery)
        } else {
            (delivery, 0)
        };
        let Message {
            log_ref,
            acquired: acquired_count,
            failed: failed_count,
            ..
        } = message.clone();
        let is_redelivered = acquired_count > 0;
        Effect::Deliver {
            session,
            consumer,
            delivery_id,
            get_seq,
            number: MessageNumber(seq),
            is_redelivered,
            is_early: false,
            consumer_annotations: None,
            acquired_count,
            failed_count,
            log_ref,
        }
    }

    fn add_unacked(&mut self, session: SessionId, consumer: u32, delivery: u64) -> Option<u64> {
        let seq = self.next_ready()?;
        let message = self.messages.get_mut(&seq)?;
        message.holder = Some(Holder {
            session,
            consumer,
            delivery,
            delivered_ms: self.time_ms,
        });
        if let Some(group) = &message.group {
            self.turns.remove(group);
        }
        self.fill_buckets(seq);
        self.effects.push(self.deliver_effect(seq));
        self.update_turns();
        Some(seq)
    }

    fn deliver_ready(&mut self) {
        self.deliver_to_consumers();
        self.notify_more_waits();
        self.expire();
        self.enforce_limits();
    }

    /// Notifies the session of each consumer that would get more messages if it had not used up its
    /// allowance. This happens once per allowance.
    fn notify_more_waits(&mut self) {
        if self.next_ready().is_none() {
            return;
        }
        for at in 0..self.consumers.len() {
            let mut consumer = self.consumers[at].clone();
            let lacks = self.is_allowance_used_up(&consumer) && !consumer.attach.more_waits_sent;
            consumer.attach.allowance = None;
            if lacks && self.has_credit(&consumer) {
                self.consumers[at].attach.more_waits_sent = true;
                self.more_waits(consumer.session, consumer.attach.consumer);
            }
        }
    }

    fn more_waits(&mut self, session: SessionId, consumer: u32) {
        self.reply(
            session,
            0,
            ReplyKind::MoreWaits(queue::MoreWaits { consumer }),
        );
    }

    fn deliver_to_consumers(&mut self) {
        loop {
            self.update_rotation();
            let turn = |consumer: &&ModelConsumer| {
                let has_groups = self.config.settings.grouping.is_some();
                (
                    std::cmp::Reverse(consumer.attach.priority),
                    if has_groups {
                        self.unsettled(consumer)
                    } else {
                        0
                    },
                    consumer.joined_rotation.expect("it is in the rotation"),
                )
            };
            let candidates = self
                .consumers
                .iter()
                .filter(|consumer| consumer.joined_rotation.is_some());
            let Some(next) = candidates.min_by_key(turn) else {
                return;
            };
            let session = next.session;
            let number = next.attach.consumer;
            let delivery = next.last_id + 1;
            if self.next_ready().is_none() {
                return;
            }
            let next = self
                .consumers
                .iter_mut()
                .find(|other| (other.session, other.attach.consumer) == (session, number));
            let next = next.expect("found before");
            next.last_id = delivery;
            self.now += 1;
            next.joined_rotation = Some(self.now);
            if let Some(seq) = self.add_unacked(session, number, delivery) {
                self.put_on_probation_if_suspect(session, seq);
            }
        }
    }

    /// Requeues an unacked message, or removes it if it exceeds the delivery limit or has expired.
    fn requeue(&mut self, seq: u64, how: Return) {
        let failed = matches!(
            how,
            Return::Rejected | Return::Abandoned | Return::SessionLost
        );
        let is_orderly_close = matches!(how, Return::Abandoned | Return::ConsumerClosed);
        let may_wait = !is_orderly_close || self.config.settings.grouping.is_none();
        let message = self.messages.get_mut(&seq).expect("a held message");
        message.holder = None;
        message.acquired += 1;
        if matches!(how, Return::Abandoned | Return::SessionLost)
            && let Some(limit @ 1..) = self.config.settings.delivery_limit
            && message.failed >= limit
            && message.suspicion.excuses > 0
        {
            message.suspicion.excuses -= 1;
            message.failed = limit - 1;
        }
        message.failed += u32::from(failed);
        if self
            .config
            .settings
            .delivery_limit
            .is_some_and(|limit| failed && message.failed > limit)
        {
            self.remove_dead(seq, DeadLetterReason::DeliveryLimit);
        } else if message
            .expires_ms
            .is_some_and(|expires_ms| expires_ms <= self.time_ms)
        {
            self.remove_dead(seq, DeadLetterReason::Expired);
        } else if let Some(delayed_retry) = self.config.settings.delayed_retry
            && may_wait
            && (if failed {
                delayed_retry.failed
            } else {
                delayed_retry.returned
            })
        {
            let wait_ms =
                (delayed_retry.min_ms * u64::from(message.failed.max(1))).min(delayed_retry.max_ms);
            let until_ms = self.time_ms + wait_ms;
            let until_ms = message
                .expires_ms
                .map_or(until_ms, |expires_ms| expires_ms.min(until_ms));
            message.delayed_until_ms = Some(until_ms).filter(|until_ms| *until_ms > self.time_ms);
        }
        self.update_rotation();
    }

    fn end(&mut self) {
        self.ended = true;
        self.messages.clear();
        self.active = None;
        self.consumers.clear();
        self.probations.clear();
        self.effects.push(Effect::QueueDeleted);
    }

    fn end_if_unused(&mut self) {
        if self.config.auto_delete && self.attached().count() == 0 {
            // What the last consumer has given back can still become a dead letter.
            self.enforce_limits();
            self.end();
        }
    }

    fn holder(&self, seq: u64) -> Holder {
        self.messages[&seq].holder.expect("a held message")
    }
}
