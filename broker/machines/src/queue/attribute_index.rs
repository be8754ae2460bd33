//! Attributes that only some messages have: an expiry time, a size that counts against a length
//! limit, a deduplication key, a message group, consumers' annotations. A queue whose messages have
//! none of these uses no memory for them.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::{size_of, take};

use super::disposal::dispose;
use super::message_groups::MessageGroups;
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

#[derive(Clone, Debug, Default)]
pub(super) struct AttributeIndex {
    /// The attributes by message number, for ready, delayed and unacked messages.
    all: BlockMap<Attributes>,
    /// `(expires_ms, message number)` of all ready messages that expire.
    due: BTreeSet<(u64, u64)>,
    /// The total size of the ready messages.
    ready_size: u64,
    /// All deduplication keys.
    keys: BTreeSet<u128>,
    /// Consumers' annotations by message number.
    modified: BTreeMap<u64, Modified>,
    modified_bytes: usize,
    /// Follows the states of the messages that were added to it.
    pub(super) message_groups: Option<Box<MessageGroups>>,
}

impl Drop for AttributeIndex {
    fn drop(&mut self) {
        let all = take(&mut self.all);
        dispose(all.len(), (all, take(&mut self.due), take(&mut self.keys)));
        self.set_grouping(None);
    }
}

impl AttributeIndex {
    /// A copy that only answers for single messages. It shares their attributes with this index.
    pub(super) fn lookup_copy(&self) -> Self {
        let mut copy = Self::default();
        copy.all = self.all.clone();
        copy.modified = self.modified.clone();
        copy.modified_bytes = self.modified_bytes;
        copy
    }

    /// Begins, changes or ends the message groups.
    pub(super) fn set_grouping(&mut self, settings: Option<&Grouping>) {
        match (self.message_groups.take(), settings.cloned()) {
            (Some(mut groups), Some(settings)) => {
                groups.configure(settings);
                self.message_groups = Some(groups);
            }
            (Some(groups), None) => dispose(groups.members_len(), groups),
            (None, settings) => {
                self.message_groups =
                    settings.map(|settings| Box::new(MessageGroups::new(settings)))
            }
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

    /// Adds a message that becomes ready to the expiry index and to the total ready size.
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

    /// Notes that a ready message is delivered.
    #[inline]
    pub(super) fn mark_delivered(&mut self, seq: u64) {
        if let Some(groups) = &mut self.message_groups {
            groups.mark_unsettled(seq);
        }
        self.mark_not_ready(seq);
    }

    /// Like [`AttributeIndex::remove`], for a ready message.
    pub(super) fn remove_ready(&mut self, seq: u64) -> Option<Modified> {
        if let Some(groups) = &mut self.message_groups {
            groups.remove(seq, true);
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
            groups.remove(seq, false);
        }
        if !self.all.is_empty()
            && let Some(attributes) = self.all.remove(seq)
            && attributes.key > 0
        {
            self.keys.remove(&attributes.key);
        }
        if self.modified.is_empty() {
            return None;
        }
        self.modified
            .remove(&seq)
            .inspect(|old| self.modified_bytes -= old.memory())
    }

    #[inline]
    pub(super) fn modified(&self, seq: u64) -> Option<&Modified> {
        self.modified.get(&seq)
    }

    pub(super) fn set_modified(&mut self, seq: u64, modified: Modified) {
        self.modified_bytes += modified.memory();
        self.modified_bytes -= self
            .modified
            .insert(seq, modified)
            .map_or(0, |old| old.memory());
    }

    pub(super) fn all_modified(&self) -> &BTreeMap<u64, Modified> {
        &self.modified
    }

    /// The memory that consumers' annotations take.
    pub(super) fn modified_bytes(&self) -> usize {
        self.modified_bytes
    }

    /// Keeps only the attributes of the `unacked` messages. None of these may be ready.
    pub(super) fn keep_only(&mut self, unacked: impl Iterator<Item = u64>) {
        if self.all.is_empty() && self.modified.is_empty() && self.message_groups.is_none() {
            return;
        }
        let before = take(self);
        let unacked = Vec::from_iter(unacked);
        self.message_groups = before
            .message_groups
            .as_ref()
            .map(|groups| Box::new(groups.only(unacked.iter().copied())));
        for seq in unacked {
            self.add(seq, before.get(seq));
            if let Some(modified) = before.modified(seq) {
                self.set_modified(seq, modified.clone());
            }
        }
    }

    /// Changes the size of a message.
    pub(super) fn resize(&mut self, seq: u64, size: u32, is_ready: bool) {
        let known = self.all.remove(seq).unwrap_or_default();
        if is_ready {
            self.ready_size = self.ready_size - u64::from(known.size) + u64::from(size);
        }
        self.add(seq, Attributes { size, ..known });
    }

    /// Whether the message has expired.
    pub(super) fn has_expired(&self, seq: u64, now_ms: u64) -> bool {
        let expires =
            |attributes: &Attributes| attributes.expires_ms > 0 && attributes.expires_ms <= now_ms;
        !self.all.is_empty() && self.all.get(seq).is_some_and(expires)
    }

    /// When the message expires, in milliseconds since 1970; `u64::MAX`: never.
    pub(super) fn expires_ms(&self, seq: u64) -> u64 {
        Some(self.get(seq).expires_ms)
            .filter(|at| *at > 0)
            .unwrap_or(u64::MAX)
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
        let attributes = if self.all.is_empty() {
            None
        } else {
            self.all.get(seq)
        };
        attributes.copied().unwrap_or_default()
    }
}
