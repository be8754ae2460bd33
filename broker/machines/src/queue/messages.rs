//! What happens to a message: publishing, delivery, settlement, requeueing, expiry, length limits,
//! dead-lettering.

use warren_model::amqp10::message::merge_annotations;
use warren_model::message::{self, deduplication_key};
use warren_proto::queue::Modify;
use warren_proto::record::{
    Command, Exit, NumberRange, Origin, Outcome, Speculation, Stored, system,
};
use warren_proto::version;

use super::attribute_index::Attributes;
use super::delayed::DelayedMessage;
use super::ready::Message;
use super::{IDLE_CHECK_MIN_MS, QueueMachine, Unacked};
use crate::base::commands;
use crate::base::exits::Exits;
use crate::base::modified::merged;
use crate::base::{
    Arguments, Arrival, Base, Effect, Kind, Leaving, LogRef, Modified, Overflow, Reason,
    Rules as _, Verdict,
};

/// The memory for the annotations of all messages of a queue. Beyond it, messages are settled
/// without new annotations.
const QUEUE_BYTES_MAX: usize = 16 << 20;
/// The longest delay: ten years, like the longest TTL.
const DELAY_MS_MAX: u64 = 315_360_000_000;

/// The messages and bytes by which the dead letters of a protocol's store may exceed a length
/// limit. Their publishers cannot be refused any more. If they waited in the store, later ones
/// would pass them, and its next leader would route them anew.
const STORE_OVERSHOOT: (u64, u64) = (4_096, 64 << 20);

/// What becomes of unacked messages.
#[derive(Clone, Copy)]
pub(super) struct Settlement {
    pub(super) outcome: Outcome,
    /// If this time is in the future, it replaces the queue's retry delay. In milliseconds
    /// since 1970.
    pub(super) until_ms: u64,
}

impl From<Outcome> for Settlement {
    #[inline]
    fn from(outcome: Outcome) -> Self {
        Self {
            outcome,
            until_ms: 0,
        }
    }
}

impl QueueMachine {
    /// The de-duplication key that an arriving message claims; 0 if it claims none. A replayed
    /// message does not claim a key that is taken, because its original is gone once this queue has
    /// confirmed it.
    #[inline]
    pub(super) fn unique_key(&self, arrival: &Arrival<'_>) -> u128 {
        if !self.base.config.settings.has_unique_keys() {
            return 0;
        }
        let key = deduplication_key(arrival.payload);
        let is_exempt = self.attribute_index.has_key(key)
            && self.base.stamp().version >= version::REPLAYED_DUPLICATES
            && message::is_replayed(&arrival.stored);
        if is_exempt { 0 } else { key }
    }

    /// Adds a published message, unless it is a duplicate. Returns false if the queue refuses it.
    #[inline]
    pub(super) fn publish_message(&mut self, arrival: &Arrival<'_>) -> Verdict {
        let &Arrival {
            log_ref,
            payload,
            stored: ref message,
            speculation,
        } = arrival;
        let origin = message.origin.filter(|_| !message.is_moved);
        if let Some(origin) = &origin
            && self.base.received_origins.contains(origin)
        {
            return Verdict::Accepted;
        }
        let may_be_repeat =
            origin.is_some_and(|origin| self.base.received_origins.may_have_forgotten(&origin));
        let note = message::bridge_note(message).filter(|_| !message.is_moved);
        let (needs_consumer, is_retry, is_migrated) = note
            .map(|note| (note.needs_consumer, note.is_retry, note.is_migrated))
            .unwrap_or_default();
        // During a salvage, settled messages are still here. They must not keep out one that was
        // confirmed.
        let is_salvaged = self.base.salvage_since.is_some();
        let is_dead_letter = message.dead_letter().is_some();
        let mut key = if is_salvaged {
            0
        } else {
            self.unique_key(arrival)
        };
        if key > 0 && self.attribute_index.has_key(key) {
            // During a handover the key may belong to a message that is expired or purged, and only
            // waits for the end.
            let has_due = self.attribute_index.has_due(self.base.now_ms);
            if !self
                .handover
                .as_ref()
                .is_some_and(|handover| handover.is_purged || has_due)
            {
                self.base.received_origins.record(origin, log_ref.index);
                self.base.totals.diverted += 1;
                self.base
                    .exits()
                    .remove(Leaving::Untracked(1), Exit::Duplicate);
                return Verdict::Accepted;
            } else if !is_dead_letter {
                self.base.totals.refused += 1;
                return Verdict::Refused;
            }
            // A refusal could end a dead letter.
            key = 0;
        }
        if !is_salvaged
            && ((needs_consumer && self.base.consumers.len() == 0)
                || (!is_dead_letter && self.is_full_of_dead_letters()))
        {
            self.base.totals.refused += 1;
            return Verdict::Refused;
        }
        let size = self.size(payload);
        let group_key = self.message_groups().map(|groups| groups.key_of(payload));
        // The old broker has confirmed a migrated message, perhaps beyond the limit. It must push
        // no other out.
        let may_refuse = self.base.config.settings.refuses_when_full() != is_migrated;
        if !is_salvaged
            && may_refuse
            && !self.would_deliver(group_key.as_deref())
            && self.exceeds_limit(size, origin)
        {
            let Arguments {
                overflow,
                dead_letter_exchange,
                ..
            } = &self.base.config.settings;
            if *overflow == Overflow::RejectPublishDlx
                && dead_letter_exchange.is_some()
                && !(message.is_moved || is_retry)
            {
                self.base.live_entries.add();
                self.base.totals.diverted += 1;
                let number = self.base.dead_letters.next();
                self.base
                    .exits()
                    .dead_letter(log_ref, Reason::MaxLen, 0, None);
                self.add_dead_letter_to_backups(number);
                // If its source queue sent it again, each attempt would make another dead letter.
                if is_dead_letter {
                    self.base.received_origins.record(origin, log_ref.index);
                    return Verdict::Accepted;
                }
            }
            self.base.totals.refused += 1;
            return Verdict::Refused;
        }
        self.base.received_origins.record(origin, log_ref.index);
        let priority = self.level(message);
        let seq = match speculation {
            Some(Speculation {
                term,
                is_resent: true,
            }) => self.push_resent(log_ref, priority, term),
            _ if may_be_repeat => {
                let seq = self.ready.skip(log_ref, priority);
                self.ready.requeue(
                    seq,
                    Message {
                        log_ref,
                        acquired: 1,
                        failed: 0,
                    },
                );
                seq
            }
            _ => self.ready.push(log_ref, priority),
        };
        self.base.live_entries.add();
        self.base.totals.published += 1;
        self.base.totals.migrated += u64::from(is_migrated);
        let expires_ms = self.expires_ms(message);
        let attributes = Attributes {
            expires_ms,
            size,
            key,
        };
        if size > 0 || expires_ms > 0 || key > 0 {
            self.attribute_index.add(seq, attributes);
            self.attribute_index.mark_ready(seq);
        }
        if let Some(key) = group_key {
            self.add_to_message_group(seq, key, message, true);
        }
        if !self.base.backups.is_empty() {
            self.add_to_backups(log_ref, priority, expires_ms);
        }
        Verdict::Accepted
    }

    /// The priority by which a new message is numbered. The members of message groups all get the
    /// default.
    #[inline]
    pub(super) fn level(&self, message: &Stored<'_>) -> Option<u8> {
        self.base
            .config
            .level(message.priority)
            .filter(|_| self.message_groups().is_none())
    }

    pub(super) fn add_to_message_group(
        &mut self,
        seq: u64,
        key: Box<str>,
        message: &Stored<'_>,
        is_ready: bool,
    ) {
        let Base { config, now_ms, .. } = &self.base;
        let priority = config
            .level(message.priority)
            .unwrap_or_else(|| config.default_priority());
        self.ready.make_sparse();
        if let Some(groups) = &mut self.attribute_index.message_groups {
            groups.add(seq, key, priority, *now_ms, is_ready);
        }
    }

    /// Takes a ready or a delayed message out of the queue. The caller gives the reason.
    pub(super) fn remove_waiting(&mut self, seq: u64) -> Message {
        if let Some(message) = self.ready.remove(seq) {
            self.attribute_index.remove_ready(seq);
            return message;
        }
        self.attribute_index.remove(seq);
        self.delayed
            .remove(seq)
            .expect("the message is ready or delayed")
    }

    /// When a message that arrives now expires, in milliseconds since 1970; 0: never.
    #[inline]
    pub(super) fn expires_ms(&self, message: &Stored<'_>) -> u64 {
        let ttl_ms = match (message.ttl_ms, self.base.config.settings.message_ttl_ms) {
            (Some(own), Some(queue)) => Some(own.min(queue)),
            (own, queue) => own.or(queue),
        };
        ttl_ms.map_or(0, |ttl_ms| self.base.now_ms.saturating_add(ttl_ms).max(1))
    }

    /// The message's size for `x-max-length-bytes`; 0 if the queue has no such limit. A quorum
    /// queue also counts the properties, with the annotations as headers.
    pub(super) fn size(&self, payload: &[u8]) -> u32 {
        if self.base.config.settings.bytes_max.is_none() {
            return 0;
        }
        let Ok(message) = message::Message::read(payload) else {
            return 0;
        };
        let properties = match self.base.config.kind {
            Kind::Classic | Kind::Stream => 0,
            Kind::Quorum => message.properties_len(),
        };
        u32::try_from(message.stored.body.len() + properties).unwrap_or(u32::MAX)
    }

    /// Starts or stops counting the size of messages for `x-max-length-bytes`. The machine sees a
    /// message's body and properties only when it is published. So a message that was published
    /// before the limit was set counts with the size of its whole publish payload.
    pub(super) fn recount_sizes(&mut self, is_limited: bool) {
        for (seq, LogRef { len, .. }) in Vec::from_iter(self.stored_messages()) {
            let is_ready = self.ready.contains(seq);
            self.attribute_index
                .resize(seq, if is_limited { len } else { 0 }, is_ready);
        }
    }

    /// Whether the queue has a length limit that further dead letters would make meaningless.
    #[inline]
    fn is_full_of_dead_letters(&self) -> bool {
        self.base.dead_letters_len() >= self.base.config.bounds.dead_letters_max.into()
            && (self.base.config.settings.len_max.is_some()
                || self.base.config.settings.bytes_max.is_some())
    }

    /// Whether a message that has to wait would exceed a length limit. As in RabbitMQ,
    /// at-least-once dead letters count as part of the queue. They do not if the new message is
    /// itself a dead letter: it may be one of this queue's own that is routed back here, and would
    /// then block its own delivery forever.
    pub(super) fn exceeds_limit(&self, size: u32, origin: Option<Origin>) -> bool {
        let Arguments {
            len_max, bytes_max, ..
        } = self.base.config.settings;
        let dead_letter = origin.filter(Origin::is_dead_letter);
        let counts_dead_letters =
            dead_letter.is_none() && self.base.config.settings.is_at_least_once();
        let dead_letters = if counts_dead_letters {
            self.base.dead_letters.len()
        } else {
            0
        };
        let is_retried = dead_letter.is_some_and(|origin| origin.group & Origin::RETRIED != 0);
        let is_from_store = dead_letter.is_some_and(|origin| origin.group & Origin::STORE != 0);
        let (more_len, more_bytes) = if is_from_store && is_retried {
            STORE_OVERSHOOT
        } else {
            (0, 0)
        };
        let len = (self.ready.len() + self.delayed.len() + dead_letters) as u64;
        // An empty queue takes a retried dead letter however large it is, or it would hold up those
        // behind it for ever.
        let bytes = if is_retried && len == 0 {
            0
        } else {
            self.attribute_index.ready_size() + u64::from(size)
        };
        len_max.is_some_and(|max| len >= max.saturating_add(more_len))
            || bytes_max.is_some_and(|max| bytes > max.saturating_add(more_bytes))
    }

    /// Removes messages from the head of the queue while it exceeds a length limit.
    #[inline]
    pub(super) fn enforce_limits(&mut self) {
        let Arguments {
            len_max,
            bytes_max,
            overflow,
            ..
        } = self.base.config.settings;
        // Wait until all expired messages are removed, or they would count towards the limit and
        // displace valid ones.
        if (len_max.is_none() && bytes_max.is_none())
            || overflow != Overflow::DropHead
            || self.handover.is_some()
            || self.has_expired_left()
        {
            return;
        }
        while len_max.is_some_and(|max| self.ready.len() as u64 > max)
            || bytes_max.is_some_and(|max| self.attribute_index.ready_size() > max)
        {
            let Some((seq, message)) = self.take_ungrouped().or_else(|| self.ready.pop()) else {
                return;
            };
            let modified = self.attribute_index.remove_ready(seq);
            self.base.exits().dead_letter(
                message.log_ref,
                Reason::MaxLen,
                message.failed,
                modified,
            );
        }
    }

    /// Removes expired messages from any position in the queue, up to the limit for one log entry.
    #[inline]
    pub(super) fn expire(&mut self) {
        while self.expired_left > 0
            && let Some((due_ms, seq)) = self.attribute_index.next_expiry()
            && due_ms <= self.base.now_ms
            && self.handover.is_none()
        {
            self.expired_left -= 1;
            let modified = self.attribute_index.remove_ready(seq);
            let message = self
                .ready
                .remove(seq)
                .expect("expiry times are only kept for ready messages");
            self.base.exits().dead_letter(
                message.log_ref,
                Reason::Expired,
                message.failed,
                modified,
            );
        }
    }

    /// Whether the entry with this payload may remove only some expired messages, and leave the
    /// rest to the next entry.
    pub(super) fn may_expire_in_steps(&self, payload: &[u8]) -> bool {
        !self.base.config.depends_on_ready()
            || (self
                .attribute_index
                .has_more_due(self.base.config.bounds.expired_max, self.base.now_ms)
                && system(&Command::Tick) == payload)
    }

    /// Whether the next entry has to remove more expired messages.
    #[inline]
    pub(super) fn has_expired_left(&self) -> bool {
        self.expired_left == 0 && self.attribute_index.has_due(self.base.now_ms)
    }

    /// Removes all expired messages, for a command that cannot wait for the next entry.
    pub(super) fn expire_all(&mut self) {
        if self.attribute_index.has_due(self.base.now_ms) {
            self.expired_left = usize::MAX;
            self.expire();
        }
    }

    /// Makes delayed messages ready again, at their original positions, once their delay has
    /// passed. Returns whether there were any.
    #[inline]
    fn requeue_delayed(&mut self) -> bool {
        let mut any_requeued = false;
        while let Some((seq, message)) = self.delayed.pop_due(self.base.now_ms) {
            self.ready.requeue(seq, message);
            self.attribute_index.mark_ready(seq);
            any_requeued = true;
        }
        any_requeued
    }

    /// Does everything that is due at the time of the new entry, before the entry's commands are
    /// applied.
    #[inline]
    pub(super) fn advance_time(&mut self, had_expired_left: bool, out: &mut Vec<Effect>) {
        let any_requeued = self.requeue_delayed();
        self.expire();
        // While a backlog of messages expires over several entries, the leader may hold clients'
        // commands back. That delay must not trigger `x-expires` or acknowledgement timeouts.
        if had_expired_left || self.has_expired_left() {
            self.record_use();
        } else if self.next_timeout_ms > 0 && self.next_timeout_ms <= self.base.now_ms {
            self.time_out(out);
        }
        if any_requeued {
            self.after_command(out);
        }
        let Some(expires_ms) = self.base.config.settings.expires_ms else {
            return;
        };
        if self.last_used_ms == 0 {
            self.record_use();
        }
        if self.base.consumers.len() == 0
            && self.last_used_ms.saturating_add(expires_ms) <= self.base.now_ms
        {
            commands::end_queue(self, out);
        }
    }

    /// When `x-expires` needs the next entry: to start the idle time, to show that the leader still
    /// works, or to end the queue. `None` if the queue does not expire, or has consumers.
    #[inline]
    pub(super) fn next_idle_check(&self) -> Option<u64> {
        let expires_ms = self.base.config.settings.expires_ms?;
        if self.last_used_ms == 0 {
            return Some(0);
        }
        let check_ms = self
            .base
            .now_ms
            .saturating_add((expires_ms / 4).max(IDLE_CHECK_MIN_MS));
        (self.base.consumers.len() == 0)
            .then(|| check_ms.min(self.last_used_ms.saturating_add(expires_ms)))
    }

    /// Settles the messages in `ranges` that were delivered to this session; ignores other numbers.
    pub(super) fn settle(&mut self, slot: u32, outcome: Outcome, ranges: &[NumberRange]) {
        for range in ranges {
            let last = range.first.saturating_add(u64::from(range.len) - 1);
            self.settle_matching(
                range.first,
                last,
                |unacked| unacked.session == slot,
                outcome,
            );
        }
    }

    /// Annotates and settles those of the messages that this session holds.
    pub(super) fn modify(&mut self, slot: u32, modify: &Modify) {
        let settlement = Settlement {
            outcome: Outcome::modified(modify.is_failed, modify.is_undeliverable),
            until_ms: self
                .base
                .to_queue_ms(modify.delivery_time_ms, modify.sent_ms)
                .min(self.base.now_ms.saturating_add(DELAY_MS_MAX)),
        };
        // Repeated keys are removed once, not for each message.
        let new = &merge_annotations(&[], &modify.annotations);
        for &seq in &modify.messages {
            if self
                .unacked
                .get(seq)
                .is_none_or(|unacked| unacked.session != slot)
            {
                continue;
            }
            let used =
                self.attribute_index.modified_bytes() + self.base.dead_letters.modified_bytes();
            if !new.is_empty() && used + new.len() <= QUEUE_BYTES_MAX {
                let old = self
                    .attribute_index
                    .modified(seq)
                    .map_or(&[][..], |old| &old.0);
                let modified = Modified(merged(old, new).into());
                self.attribute_index.set_modified(seq, modified);
            }
            self.settle_matching(seq, seq, |_| true, settlement);
        }
    }

    /// Settles all unacked messages for which `wanted` returns true.
    pub(super) fn settle_all(&mut self, wanted: impl Fn(&Unacked) -> bool, outcome: Outcome) {
        self.settle_matching(0, u64::MAX, wanted, outcome);
    }

    /// Settles the unacked messages in `first..=last` for which `wanted` returns true: removes,
    /// dead-letters, delays or requeues them, as `settlement` and the queue's settings say.
    pub(super) fn settle_matching(
        &mut self,
        first: u64,
        last: u64,
        wanted: impl Fn(&Unacked) -> bool,
        settlement: impl Into<Settlement>,
    ) {
        let Settlement { outcome, until_ms } = settlement.into();
        let is_failed = matches!(outcome, Outcome::Discard | Outcome::Reject);
        let Self {
            base,
            unacked,
            unacked_bytes,
            ready,
            delayed,
            receivers,
            attribute_index,
            acked_by_sessions,
            ..
        } = self;
        let Base {
            sessions,
            consumers,
            live_entries,
            totals,
            dead_letters,
            config,
            now_ms,
            local_totals,
            ..
        } = base;
        let now_ms = *now_ms;
        let limit = config.settings.delivery_limit.unwrap_or(u32::MAX);
        let mut exits = Exits {
            config,
            dead_letters,
            live_entries,
            totals,
            now_ms,
        };
        unacked.extract(first, last, wanted, |seq, unacked| {
            *unacked_bytes -= u64::from(unacked.log_ref.len);
            receivers[unacked.session].unacked -= 1;
            let no_ack = match unacked.consumer {
                Unacked::GET => acked_by_sessions.remove(&seq),
                consumer => consumers.get(consumer).attach.no_ack,
            };
            if unacked.consumer != Unacked::GET
                && let Some(number) = consumers.settled(unacked.consumer)
            {
                sessions[unacked.session].consumers.remove(&number);
            }
            if unacked.is_orphan() {
                attribute_index.remove(seq);
                return exits.remove(Leaving::Untracked(1), Exit::Acknowledged);
            }
            let failed = unacked.failed.saturating_add(u32::from(is_failed));
            let death = match outcome {
                Outcome::Ack => {
                    local_totals.acked_no_ack += u64::from(no_ack);
                    attribute_index.remove(seq);
                    return exits.remove(Leaving::One(unacked.log_ref), Exit::Acknowledged);
                }
                Outcome::Discard | Outcome::Decline => Some(Reason::Rejected),
                Outcome::Reject | Outcome::Release => {
                    // The delivery limit is checked only when a delivery fails. So a lowered limit
                    // affects a message at its next failure.
                    match is_failed && failed > limit {
                        true => Some(Reason::DeliveryLimit),
                        false => attribute_index
                            .has_expired(seq, now_ms)
                            .then_some(Reason::Expired),
                    }
                }
            };
            if let Some(reason) = death {
                return exits.dead_letter(
                    unacked.log_ref,
                    reason,
                    failed,
                    attribute_index.remove(seq),
                );
            }
            exits.totals.requeued += 1;
            let message = Message {
                log_ref: unacked.log_ref,
                acquired: unacked.acquired.saturating_add(1),
                failed,
            };
            let delay_ms = match config.settings.delayed_retry {
                _ if until_ms > now_ms => until_ms - now_ms,
                Some(delayed_retry) => delayed_retry.delay_ms(is_failed, failed),
                None => 0,
            };
            if delay_ms > 0 {
                // The retry delay ends no later than the message's expiry, because only ready
                // messages are checked for expiry.
                let until_ms = now_ms
                    .saturating_add(delay_ms)
                    .min(attribute_index.expires_ms(seq));
                let is_new = delayed.insert(seq, DelayedMessage { until_ms, message });
                assert!(is_new, "message {seq} was both unacked and delayed");
                return;
            }
            ready.requeue(seq, message);
            attribute_index.mark_ready(seq);
        });
    }

    /// Delivers ready messages to consumers with credit. If messages remain, tells consumers that
    /// could get more with a larger allowance.
    #[inline]
    pub(super) fn deliver_ready(&mut self, out: &mut Vec<Effect>) {
        if self.has_expired_left() || self.handover.is_some() {
            return;
        }
        self.deliver_to_consumers(out);
        if self.base.consumers.has_unnotified() && self.has_next() {
            let sessions = &self.base.sessions;
            self.base.consumers.notify_more_waits(|consumer| {
                out.push(Effect::more_waits(
                    sessions[consumer.session].id,
                    consumer.attach.consumer,
                ));
            });
        }
    }

    #[inline]
    fn deliver_to_consumers(&mut self, out: &mut Vec<Effect>) {
        while self.base.consumers.any_credit() {
            let (seq, message, delivered) = if let Some((seq, message)) = self.take_next() {
                (
                    seq,
                    message,
                    self.base.consumers.deliver(message.log_ref.len),
                )
            } else if !self.ready.is_empty()
                && let Some(rotation) = self.base.consumers.bring_mover_forward()
                && let Some((seq, message)) = self.ready.pop()
            {
                // An operator also moves messages that their message groups hold up, or none could
                // be picked out.
                (
                    seq,
                    message,
                    self.base
                        .consumers
                        .deliver_in(rotation, message.log_ref.len),
                )
            } else {
                return;
            };
            let (slot, consumer) = delivered.expect("a consumer has credit");
            let unacked = Unacked::new(message, consumer.session, slot, consumer.last_id);
            out.push(self.deliver(seq, &unacked));
            self.delivered_to_consumer(seq, unacked);
        }
    }

    /// Records the delivery of a message that was taken from the ready ones, and that its consumer
    /// has counted.
    #[inline]
    pub(super) fn delivered_to_consumer(&mut self, seq: u64, mut unacked: Unacked) {
        let attach = &self.base.consumers.get(unacked.consumer).attach;
        self.base.local_totals.delivered_no_ack += u64::from(attach.no_ack);
        if attach.timeout_ms > 0 {
            unacked.delivered_ms = self.base.now_ms.max(1);
            let next_timeout_ms = unacked.delivered_ms.saturating_add(attach.timeout_ms);
            if self.next_timeout_ms == 0 || next_timeout_ms < self.next_timeout_ms {
                self.next_timeout_ms = next_timeout_ms;
            }
        }
        self.attribute_index.mark_delivered(seq);
        self.base.totals.delivered += 1;
        self.base.totals.redelivered += u64::from(unacked.acquired > 0);
        self.add_unacked(seq, unacked);
    }

    /// Records that a basic.get has taken a message from the ready ones.
    pub(super) fn delivered_to_get(&mut self, seq: u64, unacked: Unacked, no_ack: bool) {
        self.attribute_index.mark_delivered(seq);
        self.base.totals.got += 1;
        self.base.totals.redelivered += u64::from(unacked.acquired > 0);
        if no_ack {
            self.attribute_index.remove(seq);
            self.base
                .exits()
                .remove(Leaving::One(unacked.log_ref), Exit::Acknowledged);
            self.base.local_totals.got_no_ack += 1;
            self.base.local_totals.acked_no_ack += 1;
        } else {
            self.add_unacked(seq, unacked);
        }
    }

    /// The unacked messages that are in the log, ascending.
    pub(super) fn stored_unacked(&self) -> impl Iterator<Item = (u64, &Unacked)> {
        self.unacked
            .iter()
            .filter(|(_, unacked)| !unacked.is_orphan())
    }

    /// The ready, unacked and delayed messages that are in the log.
    pub(super) fn stored_messages(&self) -> impl Iterator<Item = (u64, LogRef)> {
        let ready = self.ready.messages();
        let unacked = self
            .stored_unacked()
            .map(|(seq, unacked)| (seq, unacked.log_ref));
        ready.chain(unacked).chain(
            self.delayed
                .iter()
                .map(|(seq, delayed)| (seq, delayed.message.log_ref)),
        )
    }

    pub(super) fn add_unacked(&mut self, seq: u64, unacked: Unacked) {
        self.unacked_bytes += u64::from(unacked.log_ref.len);
        self.receivers[unacked.session].unacked += 1;
        let before = self.unacked.len();
        self.unacked.insert(seq, unacked);
        assert!(
            self.unacked.len() > before,
            "a message has one holder at a time"
        );
    }
}
