//! Accepts or refuses a published message, and adds it to the ready messages.
//!
//! A message passes these checks in order: a repeat from another queue, a duplicate key, the need
//! for a consumer, too many dead letters, and the length limits. A *salvage*, the replay of the log
//! after a lost entry, makes only the first check. It ignores settlements, so settled messages are
//! still in the queue, and they must not keep out a message that was confirmed.

use warren_model::message;
use warren_model::message::deduplication::UniqueKey;
use warren_proto::MessageNumber;
use warren_proto::record::{MessageOrigin, Speculation, StoredMessage};
use warren_proto::version;

use super::QueueMachine;
use super::attribute_index::Attributes;
use super::message_groups::GroupedMessageState;
use super::ready::QueuedMessage;
use crate::base::{Arguments, ArrivingMessage, CommandVerdict, DeadLetterReason, Kind, Overflow};

/// The number of messages by which dead letters from a protocol's store, such as MQTT's, may exceed
/// this queue's length limit. It is too late to refuse their publishers, and waiting in the store
/// would be worse: later dead letters would overtake them, and the store's next leader would route
/// them again.
const PROTOCOL_STORE_EXTRA_MESSAGES: u64 = 4_096;
/// The bytes by which dead letters from a protocol's store, such as MQTT's, may exceed this queue's
/// `x-max-length-bytes`.
const PROTOCOL_STORE_EXTRA_BYTES: u64 = 64 << 20;

/// The flags that a shovel or a federation link (a *bridge*) has set on a message. All are false
/// for other messages.
#[derive(Clone, Copy, Default)]
struct BridgeFlags {
    /// The message must be refused if the queue has no consumer.
    needs_consumer: bool,
    /// The shovel or federation link has sent the message before, and it was refused.
    is_retry: bool,
    /// The message is being migrated from another broker.
    is_migrated: bool,
}

impl BridgeFlags {
    /// Reads a message's flags. They no longer apply to a message that an operator moves.
    #[inline]
    fn from_message(message: &StoredMessage<'_>) -> Self {
        match message::read_bridge_note(message) {
            Some(note) if !message.is_moved => Self {
                needs_consumer: note.needs_consumer,
                is_retry: note.is_retry,
                is_migrated: note.is_migrated,
            },
            _ => Self::default(),
        }
    }
}

/// Whether a message with this origin is a dead letter from a protocol's store, which sends it
/// again until it is accepted.
fn is_retried_from_protocol_store(origin: Option<MessageOrigin>) -> bool {
    const FLAGS: u64 = MessageOrigin::AT_LEAST_ONCE_FLAG | MessageOrigin::FROM_HIDDEN_QUEUE_FLAG;
    origin.is_some_and(|origin| origin.is_dead_letter() && origin.source_group & FLAGS == FLAGS)
}

impl QueueMachine {
    /// Adds a published message to the ready ones, drops it as a duplicate, or refuses it.
    #[inline]
    pub(super) fn publish_message(&mut self, arrival: &ArrivingMessage<'_>) -> CommandVerdict {
        let message = &arrival.stored;
        if self.base.was_already_received(message) {
            return CommandVerdict::Accepted;
        }
        match message.current_origin() {
            Some(origin) if origin.is_move() => self.publish_moved_message(arrival, origin),
            _ => self.publish_new_message(arrival),
        }
    }

    /// Accepts or refuses a message that an operator moves here. A refusal is final, because the
    /// source takes the message back. Otherwise a late copy from the source's previous leader could
    /// leave the message in both queues.
    #[cold]
    fn publish_moved_message(
        &mut self,
        arrival: &ArrivingMessage<'_>,
        origin: MessageOrigin,
    ) -> CommandVerdict {
        self.base.raise_format_version(version::OPERATOR_COMMANDS);
        if self.base.received_origins.has_refused_move(origin) {
            return self.count_and_refuse();
        }
        let verdict = self.publish_new_message(arrival);
        if verdict == CommandVerdict::Refused {
            self.base
                .received_origins
                .record_refused_move(origin, arrival.log_ref.index);
        }
        verdict
    }

    /// Like [`QueueMachine::publish_message`], for a message that this queue has not seen before.
    #[inline]
    fn publish_new_message(&mut self, arrival: &ArrivingMessage<'_>) -> CommandVerdict {
        let message = &arrival.stored;
        let origin = message.current_origin();
        let is_operators_move = origin.is_some_and(|origin| origin.is_move());
        let flags = BridgeFlags::from_message(message);
        let is_salvage = self.base.salvage_start_index.is_some();
        let is_dead_letter = message.dead_letter_origin().is_some();

        let settings = &self.base.config.settings;
        let mut unique_key = None;
        if settings.requires_unique_keys() && !is_salvage {
            unique_key = UniqueKey::of_published(arrival.payload, settings.mark_scope);
        }
        // Another message in the queue has the same de-duplication key, so this one is dropped and
        // confirmed. If that other message may in fact be gone, this one is refused instead.
        if self.must_drop_as_repeat(&mut unique_key, message) {
            if !self.may_have_stale_deduplication_keys() {
                self.base
                    .received_origins
                    .record(origin, arrival.log_ref.index);
                self.base.count_dropped_duplicate();
                return CommandVerdict::Accepted;
            }
            if !is_dead_letter {
                return self.count_and_refuse();
            }
            // A refusal could drop a dead letter for good, so it is accepted without its key.
            unique_key = None;
        }

        if !is_salvage {
            let lacks_consumer = flags.needs_consumer && self.base.consumers.visible_count() == 0;
            if lacks_consumer || (!is_dead_letter && self.has_too_many_dead_letters()) {
                return self.count_and_refuse();
            }
        }

        let counted_bytes = self.bytes_counted_for_limit(arrival.payload);
        let group_key = self
            .message_groups()
            .map(|groups| groups.group_key_of(arrival.payload));
        // `may_refuse` is inverted for a migrated message, which the old broker has confirmed,
        // perhaps beyond the limit. A queue that refuses when it is full accepts it. A queue that
        // drops its head refuses it, because it must not push another message out.
        // Nor may a moved message, which stays in its own queue if it is refused.
        let may_refuse =
            is_operators_move || self.base.config.settings.refuses_when_full() != flags.is_migrated;
        // A message that another queue passes on is confirmed already, so the limit of its key
        // spares it. A refusal would drop it, or hold up the other keys' messages behind it.
        let is_over_group_limit = !flags.is_migrated
            && !is_dead_letter
            && self.is_message_group_full(group_key.as_deref())
            && !self.is_workers_retry(arrival.payload);
        let is_over_limit = (may_refuse && self.would_exceed_length_limit(counted_bytes, origin))
            || is_over_group_limit;
        if is_over_limit && !is_salvage && !self.would_deliver_at_once(group_key.as_deref()) {
            return self.refuse_over_limit(arrival, flags);
        }

        if flags.is_migrated {
            self.base.totals.migrated += 1;
        }
        let attributes = Attributes {
            expires_at_ms: self.new_message_expires_at_ms(message),
            counted_bytes,
            deduplication_key: unique_key.map_or(0, |key| key.digest),
        };
        self.add_published_message(arrival, attributes, group_key);
        CommandVerdict::Accepted
    }

    /// Counts a refused publish.
    fn count_and_refuse(&mut self) -> CommandVerdict {
        self.base.totals.refused_publishes += 1;
        CommandVerdict::Refused
    }

    /// Whether a de-duplication key may belong to a message that has expired or was purged. Such a
    /// message stays in the queue while a new leader finds out who holds uncommitted deliveries (a
    /// *handover*).
    fn may_have_stale_deduplication_keys(&self) -> bool {
        let Some(handover) = &self.handover else {
            return false;
        };
        handover.was_queue_purged
            || self
                .attribute_index
                .has_expired_ready_messages(self.base.now_ms)
    }

    /// Refuses a message because the queue or its message group is full. With `reject-publish-dlx`,
    /// the message also becomes a dead letter.
    fn refuse_over_limit(
        &mut self,
        arrival: &ArrivingMessage<'_>,
        flags: BridgeFlags,
    ) -> CommandVerdict {
        let settings = &self.base.config.settings;
        let dead_letters_refused = settings.overflow == Overflow::RejectPublishDlx
            && settings.dead_letter_exchange.is_some();
        let message = &arrival.stored;
        if !dead_letters_refused || message.is_moved || flags.is_retry {
            return self.count_and_refuse();
        }

        self.base.live_entries.add_message();
        self.base.totals.dropped_or_dead_on_arrival += 1;
        let number = self.base.dead_letters.next_number();
        self.base
            .remover()
            .dead_letter_or_drop(arrival.log_ref, DeadLetterReason::MaxLen, 0, None);
        self.add_dead_letter_to_open_backups(number);

        // A message that arrives as a dead letter is confirmed. Otherwise its source queue would
        // send it again, and each attempt would make another dead letter.
        if message.dead_letter_origin().is_some() {
            self.base
                .received_origins
                .record(message.origin, arrival.log_ref.index);
            return CommandVerdict::Accepted;
        }
        self.count_and_refuse()
    }

    /// Adds an accepted message to the ready ones, to the indexes and to the open backup snapshots.
    /// `group_key` is its key if the queue has message groups.
    #[inline]
    fn add_published_message(
        &mut self,
        arrival: &ArrivingMessage<'_>,
        attributes: Attributes,
        group_key: Option<Box<str>>,
    ) {
        let log_ref = arrival.log_ref;
        let origin = arrival.stored.current_origin();
        let origins = &mut self.base.received_origins;
        let may_be_repeat = origin.is_some_and(|origin| origins.may_have_evicted(&origin));
        origins.record(origin, log_ref.index);

        let priority = self.priority_level_for_number(&arrival.stored);
        let number = match arrival.speculation {
            Some(Speculation {
                term_min,
                is_resent: true,
            }) => self.push_resent_message(log_ref, priority, term_min),
            // A consumer may have got an earlier copy, so this one is marked as redelivered.
            _ if may_be_repeat => {
                let number = self.ready.reserve_number(log_ref, priority);
                let message = QueuedMessage {
                    log_ref,
                    acquired_count: 1,
                    failed_count: 0,
                };
                self.ready.requeue(number, message);
                number
            }
            _ => self.ready.push(log_ref, priority),
        };
        self.base.live_entries.add_message();
        self.base.totals.published += 1;

        if attributes != Attributes::default() {
            self.attribute_index.add(number, attributes);
            self.attribute_index.mark_ready(number);
        }
        if let Some(key) = group_key {
            self.add_to_message_group(number, key, arrival, GroupedMessageState::Ready);
        }
        if !self.base.backup_snapshots.is_empty() {
            self.add_message_to_open_backups(log_ref, priority, attributes.expires_at_ms);
        }
    }

    /// Whether a message with this `key` must be dropped as a repeat of one in the queue. A message
    /// that an operator replays loses its key instead: its original is removed once this queue has
    /// confirmed it, so dropping it would lose it.
    #[inline]
    pub(super) fn must_drop_as_repeat(
        &self,
        key: &mut Option<UniqueKey>,
        message: &StoredMessage<'_>,
    ) -> bool {
        if !key
            .as_ref()
            .is_some_and(|key| self.attribute_index.is_repeat(key))
        {
            return false;
        }
        let is_exempt = self.base.stamp().version >= version::REPLAY_SKIPS_DEDUPLICATION
            && message::is_replayed(message);
        if is_exempt {
            *key = None;
        }
        !is_exempt
    }

    /// The priority level from whose range of numbers a new message gets its number; `None` for the
    /// default priority. In a queue with message groups, all messages are numbered with the default
    /// priority.
    #[inline]
    pub(super) fn priority_level_for_number(&self, message: &StoredMessage<'_>) -> Option<u8> {
        if self.message_groups().is_some() {
            return None;
        }
        self.base.config.priority_level(message.priority)
    }

    /// Adds the new message with this `number` to the message group with this key.
    pub(super) fn add_to_message_group(
        &mut self,
        number: MessageNumber,
        key: Box<str>,
        arrival: &ArrivingMessage<'_>,
        state: GroupedMessageState,
    ) {
        let config = &self.base.config;
        let priority = config
            .priority_level(arrival.stored.priority)
            .unwrap_or_else(|| config.default_priority());
        // Messages in message groups are not delivered in the order of their numbers, which only
        // the sparse part of `ready` allows.
        self.ready.make_default_level_sparse();
        if let Some(groups) = &mut self.attribute_index.message_groups {
            let payload_len = arrival.log_ref.len;
            groups.add_new_message(number, key, priority, payload_len, self.base.now_ms, state);
        }
    }

    /// When a message that arrives now expires, in milliseconds since 1970; 0: never. The lower of
    /// the message's and the queue's TTL applies.
    #[inline]
    pub(super) fn new_message_expires_at_ms(&self, message: &StoredMessage<'_>) -> u64 {
        let ttl_ms = match (message.ttl_ms, self.base.config.settings.message_ttl_ms) {
            (Some(message_ttl), Some(queue_ttl)) => message_ttl.min(queue_ttl),
            (Some(ttl), None) | (None, Some(ttl)) => ttl,
            (None, None) => return 0,
        };
        self.base.now_ms.saturating_add(ttl_ms).max(1)
    }

    /// The size of a publish payload for `x-max-length-bytes`; 0 if the queue has no such limit.
    /// The body counts, and in a quorum queue also the properties, with the annotations as headers.
    pub(super) fn bytes_counted_for_limit(&self, payload: &[u8]) -> u32 {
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

    /// Whether the queue has a length limit, and so many dead-lettered messages wait to be
    /// forwarded that more would make that limit meaningless.
    #[inline]
    fn has_too_many_dead_letters(&self) -> bool {
        let config = &self.base.config;
        let has_limit = config.settings.len_max.is_some() || config.settings.bytes_max.is_some();
        has_limit
            && self.base.dead_letter_count()
                >= config.internal_limits.pending_dead_letters_max.into()
    }

    /// Whether the message group with this key is at `x-message-group-max-length`. `key` is `None`
    /// in a queue without message groups.
    #[inline]
    fn is_message_group_full(&self, key: Option<&str>) -> bool {
        let (Some(groups), Some(key)) = (self.message_groups(), key) else {
            return false;
        };
        groups.is_group_full(key)
    }

    /// Whether a worker has published this payload with the mark of a delivery from this queue. It
    /// takes the delivered message's place, so it is no part of a flood.
    fn is_workers_retry(&self, payload: &[u8]) -> bool {
        let scope = self.base.config.settings.mark_scope;
        scope.is_some_and(|scope| scope.has_delivered(payload))
    }

    /// Whether a new message of `size` bytes would exceed a length limit if it is not delivered at
    /// once. `origin` is the message's origin if it comes from another queue.
    pub(super) fn would_exceed_length_limit(
        &self,
        size: u32,
        origin: Option<MessageOrigin>,
    ) -> bool {
        let Arguments {
            len_max, bytes_max, ..
        } = self.base.config.settings;
        let dead_letter = origin.filter(MessageOrigin::is_dead_letter);
        let is_retried = dead_letter
            .is_some_and(|origin| origin.source_group & MessageOrigin::AT_LEAST_ONCE_FLAG != 0);

        // As in RabbitMQ, at-least-once dead letters count as part of the queue. They do not if the
        // new message is itself a dead letter: it may be one of this queue's own that is routed
        // back here, and would then block its own delivery forever.
        let mut len = (self.ready.len() + self.delayed.len()) as u64;
        if dead_letter.is_none() && self.base.config.settings.dead_letters_at_least_once() {
            len += self.base.dead_letter_count();
        }

        // An empty queue takes a retried dead letter however large it is, or that one would hold up
        // those behind it forever.
        let bytes = if is_retried && len == 0 {
            0
        } else {
            self.attribute_index.ready_counted_bytes() + u64::from(size)
        };

        let (extra_len, extra_bytes) = if is_retried_from_protocol_store(origin) {
            (PROTOCOL_STORE_EXTRA_MESSAGES, PROTOCOL_STORE_EXTRA_BYTES)
        } else {
            (0, 0)
        };
        len_max.is_some_and(|max| len >= max.saturating_add(extra_len))
            || bytes_max.is_some_and(|max| bytes > max.saturating_add(extra_bytes))
    }
}
