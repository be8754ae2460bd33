//! Attributes that only some messages have: an expiry time, a size that counts against a length
//! limit, a deduplication key, a message group, consumers' annotations, crashes. A queue whose
//! messages have none of these uses no memory for them.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::{size_of, take};

use warren_model::message::deduplication::UniqueKey;
use warren_proto::MessageNumber;

use super::background_drop::drop_in_background_if_large;
use super::message_groups::MessageGroups;
use super::suspects::CrashRecord;
use crate::base::block_map::BlockMap;
use crate::base::{BTREE_ENTRY_OVERHEAD_BYTES, ConsumerAnnotations, MessageGroupSettings, Removal};

/// The attributes of one message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct Attributes {
    /// When the message expires, in milliseconds since 1970; 0: never.
    pub(super) expires_at_ms: u64,
    /// The message's size for `x-max-length-bytes`; 0 if the queue has no such limit.
    pub(super) counted_bytes: u32,
    /// The deduplication key, which no other message in the queue has; 0 if the message has no key,
    /// or the queue does not deduplicate.
    pub(super) deduplication_key: u128,
}

/// The attributes of a queue's messages, with the indexes that follow from them. The queue must
/// report each message that becomes ready, is delivered or leaves.
#[derive(Clone, Debug, Default)]
pub(super) struct AttributeIndex {
    /// The attributes by message number, for ready, delayed and unacked messages.
    by_number: BlockMap<MessageNumber, Attributes>,
    /// `(expires_ms, message number)` of all ready messages that expire.
    ready_by_expiry: BTreeSet<(u64, MessageNumber)>,
    /// The total size of the ready messages for `x-max-length-bytes`.
    ready_counted_bytes: u64,
    /// All deduplication keys.
    deduplication_keys: BTreeSet<u128>,
    /// Consumers' annotations by message number.
    annotations_by_number: BTreeMap<MessageNumber, ConsumerAnnotations>,
    /// The memory that `modified` takes, in bytes.
    annotation_bytes: usize,
    /// The records of the messages that were unsettled in a consumer's crash. The queue adds them
    /// directly, and this index removes each with its message.
    pub(super) crash_records: BlockMap<MessageNumber, CrashRecord>,
    /// What an operator has ordered for unacked messages, to be done when they come back, and for
    /// delayed ones whose move is to be tried again. The queue adds these directly, and this index
    /// removes each with its message.
    pub(super) pending_actions: BTreeMap<MessageNumber, Removal>,
    /// The message groups, if the queue has them. The queue adds messages to them directly, and
    /// this index passes each later change of a message's state on to them.
    pub(super) message_groups: Option<Box<MessageGroups>>,
}

impl Drop for AttributeIndex {
    /// Leaves large collections to another thread to free.
    fn drop(&mut self) {
        let all = take(&mut self.by_number);
        drop_in_background_if_large(
            all.len(),
            (
                all,
                take(&mut self.ready_by_expiry),
                take(&mut self.deduplication_keys),
            ),
        );
        self.set_grouping(None);
    }
}

impl AttributeIndex {
    /// Returns a copy in which the attributes and annotations of single messages can be looked up.
    /// It has no expiry index, keys, ready size or message groups, and so is cheap.
    pub(super) fn clone_without_indexes(&self) -> Self {
        let mut copy = Self::default();
        copy.by_number = self.by_number.clone();
        copy.annotations_by_number = self.annotations_by_number.clone();
        copy.annotation_bytes = self.annotation_bytes;
        copy
    }

    /// Creates or reconfigures the message groups, or removes them if `settings` is `None`.
    pub(super) fn set_grouping(&mut self, settings: Option<&MessageGroupSettings>) {
        let Some(settings) = settings else {
            if let Some(groups) = self.message_groups.take() {
                let len = groups.message_count() + groups.key_counts().len();
                drop_in_background_if_large(len, groups);
            }
            return;
        };
        match &mut self.message_groups {
            Some(groups) => groups.change_settings(settings.clone()),
            None => self.message_groups = Some(Box::new(MessageGroups::new(settings.clone()))),
        }
    }

    /// Adds the attributes of a message that is not ready yet.
    pub(super) fn add(&mut self, number: MessageNumber, attributes: Attributes) {
        if attributes != Attributes::default() {
            self.by_number.insert(number, attributes);
            if attributes.deduplication_key > 0 {
                self.deduplication_keys.insert(attributes.deduplication_key);
            }
        }
    }

    /// Records that a message becomes ready: adds it to the expiry index and to the total ready
    /// size, and tells its message group.
    #[inline]
    pub(super) fn mark_ready(&mut self, number: MessageNumber) {
        if let Some(groups) = &mut self.message_groups {
            groups.mark_ready(number);
        }
        let Some(attributes) = self.by_number.get(number) else {
            return;
        };
        self.ready_counted_bytes += u64::from(attributes.counted_bytes);
        if attributes.expires_at_ms > 0 {
            let is_new = self
                .ready_by_expiry
                .insert((attributes.expires_at_ms, number));
            assert!(is_new, "message {number} was ready already");
        }
    }

    /// Records that a ready message is delivered: removes it from the expiry index and from the
    /// total ready size, and tells its message group.
    #[inline]
    pub(super) fn mark_delivered(&mut self, number: MessageNumber) {
        if let Some(groups) = &mut self.message_groups {
            groups.mark_unsettled(number);
        }
        self.mark_not_ready(number);
    }

    /// Records that an unacked message begins to wait for a delayed retry.
    pub(super) fn mark_delayed(&mut self, number: MessageNumber) {
        if let Some(groups) = &mut self.message_groups {
            groups.mark_delayed(number);
        }
    }

    /// Removes the attributes of a ready message that leaves the queue. Returns its annotations.
    pub(super) fn remove_ready(&mut self, number: MessageNumber) -> Option<ConsumerAnnotations> {
        self.mark_not_ready(number);
        self.remove_unsettled(number)
    }

    /// Removes a message that stops being ready from the expiry index and from the total ready
    /// size.
    #[inline]
    pub(super) fn mark_not_ready(&mut self, number: MessageNumber) {
        if self.by_number.is_empty() {
            return;
        }
        let Some(attributes) = self.by_number.get(number) else {
            return;
        };
        self.ready_counted_bytes -= u64::from(attributes.counted_bytes);
        if attributes.expires_at_ms > 0 {
            let was_due = self
                .ready_by_expiry
                .remove(&(attributes.expires_at_ms, number));
            assert!(was_due, "message {number} was not ready");
        }
    }

    /// Removes the attributes of an unacked or delayed message that leaves the queue. Returns the
    /// annotations that consumers have added to it.
    #[inline]
    pub(super) fn remove_unsettled(
        &mut self,
        number: MessageNumber,
    ) -> Option<ConsumerAnnotations> {
        if let Some(groups) = &mut self.message_groups {
            groups.remove_message(number);
        }

        // Most queues have no attributes or annotations, and save the searches.
        if !self.by_number.is_empty() {
            let attributes = self.by_number.remove(number).unwrap_or_default();
            if attributes.deduplication_key > 0 {
                self.deduplication_keys
                    .remove(&attributes.deduplication_key);
            }
        }
        if !self.crash_records.is_empty() {
            self.crash_records.remove(number);
        }
        if !self.pending_actions.is_empty() {
            self.pending_actions.remove(&number);
        }
        if self.annotations_by_number.is_empty() {
            return None;
        }
        let modified = self.annotations_by_number.remove(&number)?;
        self.annotation_bytes -= modified.memory_bytes();
        Some(modified)
    }

    /// The annotations that consumers have added to a message.
    #[inline]
    pub(super) fn consumer_annotations(
        &self,
        number: MessageNumber,
    ) -> Option<&ConsumerAnnotations> {
        self.annotations_by_number.get(&number)
    }

    /// Replaces the annotations that consumers have added to a message.
    pub(super) fn set_consumer_annotations(
        &mut self,
        number: MessageNumber,
        modified: ConsumerAnnotations,
    ) {
        self.annotation_bytes += modified.memory_bytes();
        let replaced = self.annotations_by_number.insert(number, modified);
        if let Some(replaced) = replaced {
            self.annotation_bytes -= replaced.memory_bytes();
        }
    }

    /// All annotations that consumers have added, by message number.
    pub(super) fn all_consumer_annotations(&self) -> &BTreeMap<MessageNumber, ConsumerAnnotations> {
        &self.annotations_by_number
    }

    /// The memory that consumers' annotations take.
    pub(super) fn annotation_bytes(&self) -> usize {
        self.annotation_bytes
    }

    /// Removes all messages but those with the numbers in `kept`, which then count as not ready.
    pub(super) fn keep_only(&mut self, kept: impl Iterator<Item = MessageNumber>) {
        if self.by_number.is_empty()
            && self.annotations_by_number.is_empty()
            && self.crash_records.is_empty()
            && self.pending_actions.is_empty()
            && self.message_groups.is_none()
        {
            return;
        }
        let mut before = take(self);
        let kept: Vec<MessageNumber> = kept.collect();
        if let Some(groups) = &mut before.message_groups {
            self.message_groups = Some(Box::new(groups.copy_as_unsettled(&kept)));
        }
        for number in kept {
            self.add(number, before.get(number));
            if let Some(removal) = before.pending_actions.remove(&number) {
                self.pending_actions.insert(number, removal);
            }
            if let Some(record) = before.crash_records.get(number) {
                self.crash_records.insert(number, *record);
            }
            if let Some(modified) = before.consumer_annotations(number) {
                self.set_consumer_annotations(number, modified.clone());
            }
        }
    }

    /// Changes the size with which a message counts against `x-max-length-bytes`.
    pub(super) fn set_counted_bytes(
        &mut self,
        number: MessageNumber,
        counted_bytes: u32,
        is_ready: bool,
    ) {
        let known = self.by_number.remove(number).unwrap_or_default();
        if is_ready {
            self.ready_counted_bytes = self.ready_counted_bytes - u64::from(known.counted_bytes)
                + u64::from(counted_bytes);
        }
        self.add(
            number,
            Attributes {
                counted_bytes,
                ..known
            },
        );
    }

    /// Changes when a ready message expires.
    pub(super) fn set_expiry_of_ready(&mut self, number: MessageNumber, expires_at_ms: u64) {
        let known = self.by_number.remove(number).unwrap_or_default();
        self.ready_by_expiry.remove(&(known.expires_at_ms, number));
        self.ready_by_expiry.insert((expires_at_ms, number));
        let changed = Attributes {
            expires_at_ms,
            ..known
        };
        self.add(number, changed);
    }

    /// Whether the message with this number has expired at `now_ms`.
    pub(super) fn has_expired(&self, number: MessageNumber, now_ms: u64) -> bool {
        let expires_ms = self.get(number).expires_at_ms;
        expires_ms > 0 && expires_ms <= now_ms
    }

    /// When the message expires, in milliseconds since 1970; `u64::MAX`: never.
    pub(super) fn expires_at_ms(&self, number: MessageNumber) -> u64 {
        match self.get(number).expires_at_ms {
            0 => u64::MAX,
            expires_ms => expires_ms,
        }
    }

    /// The next ready message that expires, as `(expires_ms, message number)`.
    #[inline]
    pub(super) fn next_expiry(&self) -> Option<(u64, MessageNumber)> {
        self.ready_by_expiry.first().copied()
    }

    /// Whether any ready message has expired.
    #[inline]
    pub(super) fn has_expired_ready_messages(&self, now_ms: u64) -> bool {
        self.next_expiry()
            .is_some_and(|(due_ms, _)| due_ms <= now_ms)
    }

    /// Whether more than `count` ready messages have expired.
    pub(super) fn has_more_expired_than(&self, count: usize, now_ms: u64) -> bool {
        self.ready_by_expiry.len() > count
            && self
                .ready_by_expiry
                .range(..=(now_ms, MessageNumber::MAX))
                .nth(count)
                .is_some()
    }

    /// The total size of the ready messages for `x-max-length-bytes`.
    pub(super) fn ready_counted_bytes(&self) -> u64 {
        self.ready_counted_bytes
    }

    /// All attributes, ascending by message number.
    pub(super) fn iter(&self) -> impl Iterator<Item = (MessageNumber, &Attributes)> {
        self.by_number.iter()
    }

    /// Whether a message in the queue has this deduplication key.
    pub(super) fn has_deduplication_key(&self, key: u128) -> bool {
        self.deduplication_keys.contains(&key)
    }

    /// Whether a message with this key is a repeat of one in the queue.
    pub(super) fn is_repeat(&self, key: &UniqueKey) -> bool {
        let mut repeated = self.deduplication_keys.range(key.repeat_of.clone());
        repeated.next().is_some()
    }

    /// The number of messages that have a deduplication key.
    #[cfg(test)]
    pub(super) fn keys_len(&self) -> usize {
        self.deduplication_keys.len()
    }

    /// Approximate memory use in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.by_number.memory_bytes()
            + self.annotation_bytes
            + self.crash_records.memory_bytes()
            + self
                .message_groups
                .as_ref()
                .map_or(0, |groups| groups.memory_bytes())
            + (self.ready_by_expiry.len() + self.deduplication_keys.len())
                * (size_of::<(u64, MessageNumber)>() + BTREE_ENTRY_OVERHEAD_BYTES)
    }

    /// The attributes of a message; defaults if it has none.
    pub(super) fn get(&self, number: MessageNumber) -> Attributes {
        if self.by_number.is_empty() {
            return Attributes::default();
        }
        self.by_number.get(number).copied().unwrap_or_default()
    }
}
