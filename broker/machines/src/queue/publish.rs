//! Accepts or refuses a published message, and adds it to the ready messages.
//!
//! A message passes these checks in order: a repeat from another queue, a duplicate key, the need
//! for a consumer, too many dead letters, and the length limits. A *salvage*, the replay of the log
//! after a lost entry, makes only the first check. It ignores settlements, so settled messages are
//! still in the queue, and they must not keep out a message that was confirmed.

use warren_model::message::{self, deduplication_key};
use warren_proto::record::{Origin, Speculation, Stored};
use warren_proto::version;

use super::QueueMachine;
use super::attribute_index::Attributes;
use super::message_groups::MemberState;
use super::ready::Message;
use crate::base::{Arguments, Arrival, Kind, Overflow, Reason, Verdict};

/// The number of messages by which dead letters from a protocol's store, such as MQTT's, may exceed
/// this queue's length limit. Their publishers cannot be refused any more. If these dead letters
/// waited in the store, later ones would pass them, and the store's next leader would route them
/// anew.
const STORE_OVERSHOOT_LEN: u64 = 4_096;
/// The bytes by which dead letters from a protocol's store, such as MQTT's, may exceed this queue's
/// `x-max-length-bytes`.
const STORE_OVERSHOOT_BYTES: u64 = 64 << 20;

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
    fn read(message: &Stored<'_>) -> Self {
        match message::bridge_note(message) {
            Some(note) if !message.is_moved => Self {
                needs_consumer: note.needs_consumer,
                is_retry: note.is_retry,
                is_migrated: note.is_migrated,
            },
            _ => Self::default(),
        }
    }
}

/// The origin by which the queue recognizes a message from another queue if it arrives again. A
/// message that an operator moves has none.
#[inline]
fn tracked_origin(message: &Stored<'_>) -> Option<Origin> {
    if message.is_moved {
        None
    } else {
        message.origin
    }
}

impl QueueMachine {
    /// Adds a published message to the ready ones, drops it as a duplicate, or refuses it.
    #[inline]
    pub(super) fn publish_message(&mut self, arrival: &Arrival<'_>) -> Verdict {
        let message = &arrival.stored;
        if self.base.is_repeat(message) {
            return Verdict::Accepted;
        }
        let origin = tracked_origin(message);
        let flags = BridgeFlags::read(message);
        let is_salvage = self.base.salvage_since.is_some();
        let is_dead_letter = message.dead_letter().is_some();

        let mut key = if is_salvage {
            0
        } else {
            self.unique_key(arrival)
        };
        // Another message in the queue has the same de-duplication key, so this one is dropped and
        // confirmed. If that other message may in fact be gone, this one is refused instead.
        if key > 0 && self.attribute_index.has_key(key) {
            if !self.may_have_stale_keys() {
                self.base
                    .received_origins
                    .record(origin, arrival.log_ref.index);
                self.base.count_duplicate();
                return Verdict::Accepted;
            }
            if !is_dead_letter {
                return self.refuse();
            }
            // A refusal could drop a dead letter for good, so it is accepted without its key.
            key = 0;
        }

        if !is_salvage {
            let lacks_consumer = flags.needs_consumer && self.base.consumers.len() == 0;
            if lacks_consumer || (!is_dead_letter && self.is_full_of_dead_letters()) {
                return self.refuse();
            }
        }

        let size = self.counted_size(arrival.payload);
        let group_key = self
            .message_groups()
            .map(|groups| groups.key_of(arrival.payload));
        // `may_refuse` is inverted for a migrated message, which the old broker has confirmed,
        // perhaps beyond the limit. A queue that refuses when it is full accepts it. A queue that
        // drops its head refuses it, because it must not push another message out.
        let may_refuse = self.base.config.settings.refuses_when_full() != flags.is_migrated;
        if !is_salvage
            && may_refuse
            && !self.would_deliver(group_key.as_deref())
            && self.exceeds_limit(size, origin)
        {
            return self.refuse_over_limit(arrival, flags);
        }

        if flags.is_migrated {
            self.base.totals.migrated += 1;
        }
        let attributes = Attributes {
            expires_ms: self.expires_ms(message),
            size,
            key,
        };
        self.add_published(arrival, attributes, group_key);
        Verdict::Accepted
    }

    /// Counts a refused publish.
    fn refuse(&mut self) -> Verdict {
        self.base.totals.refused += 1;
        Verdict::Refused
    }

    /// Whether a de-duplication key may belong to a message that has expired or was purged. Such a
    /// message stays in the queue while a new leader finds out who holds uncommitted deliveries (a
    /// *handover*).
    fn may_have_stale_keys(&self) -> bool {
        let Some(handover) = &self.handover else {
            return false;
        };
        handover.is_purged || self.attribute_index.has_due(self.base.now_ms)
    }

    /// Refuses a message because the queue is full. With `reject-publish-dlx`, the message also
    /// becomes a dead letter.
    fn refuse_over_limit(&mut self, arrival: &Arrival<'_>, flags: BridgeFlags) -> Verdict {
        let settings = &self.base.config.settings;
        let dead_letters_refused = settings.overflow == Overflow::RejectPublishDlx
            && settings.dead_letter_exchange.is_some();
        let message = &arrival.stored;
        if !dead_letters_refused || message.is_moved || flags.is_retry {
            return self.refuse();
        }

        self.base.live_entries.add();
        self.base.totals.diverted += 1;
        let number = self.base.dead_letters.next_number();
        self.base
            .exits()
            .dead_letter(arrival.log_ref, Reason::MaxLen, 0, None);
        self.add_dead_letter_to_backups(number);

        // A message that arrives as a dead letter is confirmed. Otherwise its source queue would
        // send it again, and each attempt would make another dead letter.
        if message.dead_letter().is_some() {
            self.base
                .received_origins
                .record(message.origin, arrival.log_ref.index);
            return Verdict::Accepted;
        }
        self.refuse()
    }

    /// Adds an accepted message to the ready ones, to the indexes and to the open backup snapshots.
    /// `group_key` is its key if the queue has message groups.
    #[inline]
    fn add_published(
        &mut self,
        arrival: &Arrival<'_>,
        attributes: Attributes,
        group_key: Option<Box<str>>,
    ) {
        let log_ref = arrival.log_ref;
        let origin = tracked_origin(&arrival.stored);
        let origins = &mut self.base.received_origins;
        let may_be_repeat = origin.is_some_and(|origin| origins.may_have_forgotten(&origin));
        origins.record(origin, log_ref.index);

        let priority = self.numbering_priority(&arrival.stored);
        let seq = match arrival.speculation {
            Some(Speculation {
                term,
                is_resent: true,
            }) => self.push_resent(log_ref, priority, term),
            // A consumer may have got an earlier copy, so this one is marked as redelivered.
            _ if may_be_repeat => {
                let seq = self.ready.reserve_number(log_ref, priority);
                let message = Message {
                    log_ref,
                    acquired: 1,
                    failed: 0,
                };
                self.ready.requeue(seq, message);
                seq
            }
            _ => self.ready.push(log_ref, priority),
        };
        self.base.live_entries.add();
        self.base.totals.published += 1;

        if attributes != Attributes::default() {
            self.attribute_index.add(seq, attributes);
            self.attribute_index.mark_ready(seq);
        }
        if let Some(key) = group_key {
            self.add_to_message_group(seq, key, &arrival.stored, MemberState::Ready);
        }
        if !self.base.backups.is_empty() {
            self.add_to_backups(log_ref, priority, attributes.expires_ms);
        }
    }

    /// The de-duplication key under which an arriving message is checked and stored; 0 if it has
    /// none, or the queue does not require unique keys. Also 0 for a message that an operator
    /// replays and whose key is already in the queue. It must not be dropped as a duplicate,
    /// because its original is gone once this queue has confirmed it.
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

    /// The priority level that gives a new message its number; `None` for the default priority. In
    /// a queue with message groups, all messages are numbered with the default priority.
    #[inline]
    pub(super) fn numbering_priority(&self, message: &Stored<'_>) -> Option<u8> {
        if self.message_groups().is_some() {
            return None;
        }
        self.base.config.level(message.priority)
    }

    /// Adds the new message with the number `seq` to the message group with this key.
    pub(super) fn add_to_message_group(
        &mut self,
        seq: u64,
        key: Box<str>,
        message: &Stored<'_>,
        state: MemberState,
    ) {
        let config = &self.base.config;
        let priority = config
            .level(message.priority)
            .unwrap_or_else(|| config.default_priority());
        // Messages in message groups are not delivered in the order of their numbers, which only
        // the sparse part of `ready` allows.
        self.ready.make_sparse();
        if let Some(groups) = &mut self.attribute_index.message_groups {
            groups.add(seq, key, priority, self.base.now_ms, state);
        }
    }

    /// When a message that arrives now expires, in milliseconds since 1970; 0: never. The lower of
    /// the message's and the queue's TTL applies.
    #[inline]
    pub(super) fn expires_ms(&self, message: &Stored<'_>) -> u64 {
        let ttl_ms = match (message.ttl_ms, self.base.config.settings.message_ttl_ms) {
            (Some(message_ttl), Some(queue_ttl)) => message_ttl.min(queue_ttl),
            (Some(ttl), None) | (None, Some(ttl)) => ttl,
            (None, None) => return 0,
        };
        self.base.now_ms.saturating_add(ttl_ms).max(1)
    }

    /// The size of a publish payload for `x-max-length-bytes`; 0 if the queue has no such limit.
    /// The body counts, and in a quorum queue also the properties, with the annotations as headers.
    pub(super) fn counted_size(&self, payload: &[u8]) -> u32 {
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
    fn is_full_of_dead_letters(&self) -> bool {
        let config = &self.base.config;
        let has_limit = config.settings.len_max.is_some() || config.settings.bytes_max.is_some();
        has_limit && self.base.dead_letters_len() >= config.bounds.dead_letters_max.into()
    }

    /// Whether a new message of `size` bytes would exceed a length limit if it is not delivered at
    /// once. `origin` is the message's origin if it comes from another queue.
    pub(super) fn exceeds_limit(&self, size: u32, origin: Option<Origin>) -> bool {
        let Arguments {
            len_max, bytes_max, ..
        } = self.base.config.settings;
        let dead_letter = origin.filter(Origin::is_dead_letter);
        let is_retried = dead_letter.is_some_and(|origin| origin.group & Origin::RETRIED != 0);
        let is_from_store = dead_letter.is_some_and(|origin| origin.group & Origin::STORE != 0);

        // As in RabbitMQ, at-least-once dead letters count as part of the queue. They do not if the
        // new message is itself a dead letter: it may be one of this queue's own that is routed
        // back here, and would then block its own delivery forever.
        let mut len = (self.ready.len() + self.delayed.len()) as u64;
        if dead_letter.is_none() && self.base.config.settings.is_at_least_once() {
            len += self.base.dead_letters_len();
        }

        // An empty queue takes a retried dead letter however large it is, or that one would hold up
        // those behind it forever.
        let bytes = if is_retried && len == 0 {
            0
        } else {
            self.attribute_index.ready_size() + u64::from(size)
        };

        let (extra_len, extra_bytes) = if is_from_store && is_retried {
            (STORE_OVERSHOOT_LEN, STORE_OVERSHOOT_BYTES)
        } else {
            (0, 0)
        };
        len_max.is_some_and(|max| len >= max.saturating_add(extra_len))
            || bytes_max.is_some_and(|max| bytes > max.saturating_add(extra_bytes))
    }
}
