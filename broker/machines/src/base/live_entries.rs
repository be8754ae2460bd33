//! Counts the queue's messages in each log entry, to know when an entry is no longer needed and can
//! be deleted.
//!
//! Messages of the same entry are often removed one after the other, so removals are collected and
//! subtracted together.
//!
//! An entry is *live* while it holds a message, and is *freed* when it loses its last one. The
//! *open* entry is the one that is being applied.

use super::block_map::BlockMap;

/// The number of a machine's messages in each log entry.
#[derive(Clone, Debug, Default)]
pub struct LiveEntries {
    /// The number of messages by entry index. An entry without messages has no record. The entry
    /// that is being applied is added when it is closed.
    counts: BlockMap<u32>,
    /// The entry that is being applied, with its messages so far.
    open: EntryCount,
    /// Whether the entry that is being applied has added any message, even if that message was
    /// removed again.
    had_messages: bool,
    /// Removed messages that were not yet subtracted from `counts`.
    removed: EntryCount,
    /// The indexes of the entries that have lost their last message, until `take_freed` returns
    /// them.
    freed: Vec<u64>,
}

/// A number of messages in one log entry. The default stands for no entry, since log indexes start
/// at 1.
#[derive(Clone, Copy, Debug, Default)]
struct EntryCount {
    index: u64,
    messages: u32,
}

impl LiveEntries {
    /// Builds the counts from log indexes, each with a number of messages in that entry. An index
    /// may repeat. Returns `None` if an index is 0.
    pub(crate) fn count(parts: impl Iterator<Item = (u64, u32)>) -> Option<Self> {
        let mut entries = Self::default();
        for (index, messages) in parts {
            if index == 0 {
                return None;
            }
            if index != entries.open.index {
                entries.close();
                entries.open(index);
            }
            entries.open.messages = entries.open.messages.saturating_add(messages);
        }
        entries.close();
        Some(entries)
    }

    /// Starts an entry. Messages that are added until [`LiveEntries::close`] belong to it.
    pub(crate) fn open(&mut self, index: u64) {
        assert_eq!(
            self.open.index, 0,
            "an entry is closed before the next one is opened"
        );
        self.open = EntryCount { index, messages: 0 };
        self.had_messages = false;
    }

    /// Counts one more message in the entry that is being applied.
    ///
    /// # Panics
    ///
    /// If no entry is being applied.
    pub fn add(&mut self) {
        assert_ne!(
            self.open.index, 0,
            "a message belongs to the entry that is being applied"
        );
        self.open.messages += 1;
        self.had_messages = true;
    }

    /// Counts one more message in the log entry at `index`. That entry must hold a message already,
    /// or be the one that is being applied.
    pub fn add_to(&mut self, index: u64) {
        if index == self.open.index {
            self.add();
        } else {
            self.add_to_closed(index, 1);
        }
    }

    /// The index of the entry that is being applied.
    pub fn open_index(&self) -> u64 {
        self.open.index
    }

    /// Records that a message of the entry at `index` was removed.
    #[inline]
    pub fn remove(&mut self, index: u64) {
        if index == self.removed.index {
            self.removed.messages += 1;
        } else {
            self.flush();
            self.removed = EntryCount { index, messages: 1 };
        }
    }

    /// Removes all messages except the kept ones. `kept` yields the log index of each message to
    /// keep. The cost depends on the kept messages and on the entries, but not on the removed
    /// messages.
    pub(crate) fn keep_only(&mut self, kept: impl Iterator<Item = u64>) {
        self.flush();
        let before = std::mem::take(&mut self.counts);
        self.open.messages = 0;
        for index in kept {
            if index == self.open.index {
                self.open.messages += 1;
            } else {
                self.add_to_closed(index, 1);
            }
        }
        let indexes = before.iter().map(|(index, _)| index);
        self.freed
            .extend(indexes.filter(|index| self.counts.get(*index).is_none()));
    }

    /// Subtracts the collected removals from their entry, and frees the entry if it is empty then.
    fn flush(&mut self) {
        let EntryCount { index, messages } = std::mem::take(&mut self.removed);
        if messages == 0 {
            return;
        }
        // While an entry is being applied, its messages are counted only in `open`, never in
        // `counts`.
        if index == self.open.index && self.open.messages > 0 {
            assert!(
                messages <= self.open.messages,
                "a message leaves its entry once"
            );
            self.open.messages -= messages;
            return;
        }
        let count = self
            .counts
            .get_mut(index)
            .expect("a message's entry is counted");
        assert!(messages <= *count, "a message leaves its entry once");
        *count -= messages;
        if *count == 0 {
            self.counts.remove(index);
            self.freed.push(index);
        }
    }

    /// Finishes the entry that is being applied. Queries such as `is_live` and `len` are not
    /// accurate between the start of an entry and this call.
    pub(crate) fn close(&mut self) {
        self.flush();
        let EntryCount { index, messages } = std::mem::take(&mut self.open);
        if messages > 0 {
            self.add_to_closed(index, messages);
        } else if self.had_messages {
            self.freed.push(index);
        }
        self.had_messages = false;
    }

    /// Counts more messages in a log entry other than the one that is being applied.
    pub(crate) fn add_to_closed(&mut self, index: u64, messages: u32) {
        let before = self.counts.get(index).copied().unwrap_or(0);
        self.counts.insert(index, before.saturating_add(messages));
    }

    /// The number of entries that hold messages.
    pub fn len(&self) -> usize {
        self.counts.len()
    }

    /// Whether the entry at `index` holds a message.
    pub fn is_live(&self, index: u64) -> bool {
        self.counts.get(index).is_some()
    }

    /// The indexes of all entries that hold messages, in ascending ranges.
    pub(crate) fn live(&self) -> impl Iterator<Item = std::ops::Range<u64>> {
        self.counts.ranges()
    }

    /// Approximate memory use in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.counts.memory()
    }

    /// Makes [`LiveEntries::take_freed`] return these entries too.
    pub(crate) fn free(&mut self, indexes: impl IntoIterator<Item = u64>) {
        self.freed.extend(indexes);
    }

    /// Appends the indexes of the entries that have lost their last message since the previous
    /// call.
    pub(crate) fn take_freed(&mut self, out: &mut Vec<u64>) {
        out.append(&mut self.freed);
    }

    /// The number of messages in each entry, ascending by index.
    #[cfg(test)]
    pub(crate) fn counts(&self) -> impl Iterator<Item = (u64, u32)> {
        self.counts.iter().map(|(index, count)| (index, *count))
    }
}
