//! Attributes that only some messages have: an expiry time, a size that counts against a length
//! limit, a deduplication key, a message group, consumers' annotations. A queue whose messages have
//! none of these uses no memory for them.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::{size_of, take};

use super::disposal::dispose;
use super::message_groups::{MemberState, MessageGroups};
use crate::base::block_map::BlockMap;
use crate::base::{Grouping, Modified, TREE_ENTRY};

/// The attributes of one message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct Attributes {
    /// When the message expires, in milliseconds since 1970; 0: never.
    pub(super) expires_ms: u64,
    /// The message's size for `x-max-length-bytes`; 0 if the queue has no such limit.
    pub(super) size: u32,
    /// The deduplication key, which no other message in the queue has; 0 if the message has no key,
    /// or the queue does not deduplicate.
    pub(super) key: u128,
}

/// The attributes of a queue's messages, with the indexes that follow from them. The queue must
/// report each message that becomes ready, is delivered or leaves.
#[derive(Clone, Debug, Default)]
pub(super) struct AttributeIndex {
    /// The attributes by message number, for ready, delayed and unacked messages.
    all: BlockMap<Attributes>,
    /// `(expires_ms, message number)` of all ready messages that expire.
    due: BTreeSet<(u64, u64)>,
    /// The total size of the ready messages for `x-max-length-bytes`.
    ready_size: u64,
    /// All deduplication keys.
    keys: BTreeSet<u128>,
    /// Consumers' annotations by message number.
    modified: BTreeMap<u64, Modified>,
    /// The memory that `modified` takes, in bytes.
    modified_bytes: usize,
    /// The message groups, if the queue has them. The queue adds messages to them directly, and
    /// this index passes each later change of a message's state on to them.
    pub(super) message_groups: Option<Box<MessageGroups>>,
}

impl Drop for AttributeIndex {
    /// Leaves large collections to another thread to free.
    fn drop(&mut self) {
        let all = take(&mut self.all);
        dispose(all.len(), (all, take(&mut self.due), take(&mut self.keys)));
        self.set_grouping(None);
    }
}

impl AttributeIndex {
    /// Returns a copy in which the attributes and annotations of single messages can be looked up.
    /// It has no expiry index, keys, ready size or message groups, and so is cheap.
    pub(super) fn lookup_copy(&self) -> Self {
        let mut copy = Self::default();
        copy.all = self.all.clone();
        copy.modified = self.modified.clone();
        copy.modified_bytes = self.modified_bytes;
        copy
    }

    /// Begins or changes the message groups, or ends them if `settings` is `None`.
    pub(super) fn set_grouping(&mut self, settings: Option<&Grouping>) {
        let Some(settings) = settings else {
            if let Some(groups) = self.message_groups.take() {
                dispose(groups.members_len(), groups);
            }
            return;
        };
        match &mut self.message_groups {
            Some(groups) => groups.configure(settings.clone()),
            None => self.message_groups = Some(Box::new(MessageGroups::new(settings.clone()))),
        }
    }

    /// Adds the attributes of a message that is not ready yet.
    pub(super) fn add(&mut self, seq: u64, attributes: Attributes) {
        if attributes != Attributes::default() {
            self.all.insert(seq, attributes);
            if attributes.key > 0 {
                self.keys.insert(attributes.key);
            }
        }
    }

    /// Records that a message becomes ready: adds it to the expiry index and to the total ready
    /// size, and tells its message group.
    #[inline]
    pub(super) fn mark_ready(&mut self, seq: u64) {
        if let Some(groups) = &mut self.message_groups {
            groups.mark_ready(seq);
        }
        let Some(attributes) = self.all.get(seq) else {
            return;
        };
        self.ready_size += u64::from(attributes.size);
        if attributes.expires_ms > 0 {
            let is_new = self.due.insert((attributes.expires_ms, seq));
            assert!(is_new, "message {seq} was ready already");
        }
    }

    /// Records that a ready message is delivered: removes it from the expiry index and from the
    /// total ready size, and tells its message group.
    #[inline]
    pub(super) fn mark_delivered(&mut self, seq: u64) {
        if let Some(groups) = &mut self.message_groups {
            groups.mark_unsettled(seq);
        }
        self.mark_not_ready(seq);
    }

    /// Removes the attributes of a ready message that leaves the queue. Returns its annotations.
    pub(super) fn remove_ready(&mut self, seq: u64) -> Option<Modified> {
        if let Some(groups) = &mut self.message_groups {
            groups.remove(seq, MemberState::Ready);
        }
        self.mark_not_ready(seq);
        self.remove(seq)
    }

    /// Removes a message that stops being ready from the expiry index and from the total ready
    /// size.
    #[inline]
    fn mark_not_ready(&mut self, seq: u64) {
        if self.all.is_empty() {
            return;
        }
        let Some(attributes) = self.all.get(seq) else {
            return;
        };
        self.ready_size -= u64::from(attributes.size);
        if attributes.expires_ms > 0 {
            let was_due = self.due.remove(&(attributes.expires_ms, seq));
            assert!(was_due, "message {seq} was not ready");
        }
    }

    /// Removes the attributes of a message that is not ready and leaves the queue. Returns its
    /// annotations.
    #[inline]
    pub(super) fn remove(&mut self, seq: u64) -> Option<Modified> {
        if let Some(groups) = &mut self.message_groups {
            groups.remove(seq, MemberState::Unsettled);
        }

        // Most queues have no attributes or annotations, and save the searches.
        if !self.all.is_empty() {
            let attributes = self.all.remove(seq).unwrap_or_default();
            if attributes.key > 0 {
                self.keys.remove(&attributes.key);
            }
        }
        if self.modified.is_empty() {
            return None;
        }
        let modified = self.modified.remove(&seq)?;
        self.modified_bytes -= modified.memory();
        Some(modified)
    }

    /// The annotations that consumers have added to a message.
    #[inline]
    pub(super) fn modified(&self, seq: u64) -> Option<&Modified> {
        self.modified.get(&seq)
    }

    /// Replaces the annotations that consumers have added to a message.
    pub(super) fn set_modified(&mut self, seq: u64, modified: Modified) {
        self.modified_bytes += modified.memory();
        let replaced = self.modified.insert(seq, modified);
        if let Some(replaced) = replaced {
            self.modified_bytes -= replaced.memory();
        }
    }

    /// All annotations that consumers have added, by message number.
    pub(super) fn all_modified(&self) -> &BTreeMap<u64, Modified> {
        &self.modified
    }

    /// The memory that consumers' annotations take.
    pub(super) fn modified_bytes(&self) -> usize {
        self.modified_bytes
    }

    /// Forgets all messages but those with the numbers in `kept`, which then count as not ready.
    pub(super) fn keep_only(&mut self, kept: impl Iterator<Item = u64>) {
        if self.all.is_empty() && self.modified.is_empty() && self.message_groups.is_none() {
            return;
        }
        let before = take(self);
        let kept: Vec<u64> = kept.collect();
        if let Some(groups) = &before.message_groups {
            self.message_groups = Some(Box::new(groups.copy_only(&kept)));
        }
        for seq in kept {
            self.add(seq, before.get(seq));
            if let Some(modified) = before.modified(seq) {
                self.set_modified(seq, modified.clone());
            }
        }
    }

    /// Changes the size with which a message counts against `x-max-length-bytes`.
    pub(super) fn resize(&mut self, seq: u64, size: u32, is_ready: bool) {
        let known = self.all.remove(seq).unwrap_or_default();
        if is_ready {
            self.ready_size = self.ready_size - u64::from(known.size) + u64::from(size);
        }
        self.add(seq, Attributes { size, ..known });
    }

    /// Whether the message with this number has expired at `now_ms`.
    pub(super) fn has_expired(&self, seq: u64, now_ms: u64) -> bool {
        let expires_ms = self.get(seq).expires_ms;
        expires_ms > 0 && expires_ms <= now_ms
    }

    /// When the message expires, in milliseconds since 1970; `u64::MAX`: never.
    pub(super) fn expires_ms(&self, seq: u64) -> u64 {
        match self.get(seq).expires_ms {
            0 => u64::MAX,
            expires_ms => expires_ms,
        }
    }

    /// The next ready message that expires, as `(expires_ms, message number)`.
    #[inline]
    pub(super) fn next_expiry(&self) -> Option<(u64, u64)> {
        self.due.first().copied()
    }

    /// Whether any ready message has expired.
    #[inline]
    pub(super) fn has_due(&self, now_ms: u64) -> bool {
        self.next_expiry()
            .is_some_and(|(due_ms, _)| due_ms <= now_ms)
    }

    /// Whether more than `count` ready messages have expired.
    pub(super) fn has_more_due(&self, count: usize, now_ms: u64) -> bool {
        self.due.len() > count && self.due.range(..=(now_ms, u64::MAX)).nth(count).is_some()
    }

    /// The total size of the ready messages for `x-max-length-bytes`.
    pub(super) fn ready_size(&self) -> u64 {
        self.ready_size
    }

    /// All attributes, ascending by message number.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &Attributes)> {
        self.all.iter()
    }

    /// Whether a message in the queue has this deduplication key.
    pub(super) fn has_key(&self, key: u128) -> bool {
        self.keys.contains(&key)
    }

    /// The number of messages that have a deduplication key.
    #[cfg(test)]
    pub(super) fn keys_len(&self) -> usize {
        self.keys.len()
    }

    /// Approximate memory use in bytes.
    pub(super) fn memory(&self) -> usize {
        self.all.memory()
            + self.modified_bytes
            + self
                .message_groups
                .as_ref()
                .map_or(0, |groups| groups.memory())
            + (self.due.len() + self.keys.len()) * (size_of::<(u64, u64)>() + TREE_ENTRY)
    }

    /// The attributes of a message; defaults if it has none.
    pub(super) fn get(&self, seq: u64) -> Attributes {
        if self.all.is_empty() {
            return Attributes::default();
        }
        self.all.get(seq).copied().unwrap_or_default()
    }
}
