//! Counts the queue's messages in each log entry, to know when an entry is no longer needed and can
//! be deleted.
//!
//! Messages of the same entry are often removed one after the other, so removals are collected and
//! subtracted together.
//!
//! An entry is *live* while it holds a message, and is *freed* when it loses its last one. The
//! *current* entry is the one that is being applied.

use super::block_map::BlockMap;

/// The number of a machine's messages in each log entry.
#[derive(Clone, Debug, Default)]
pub struct LiveEntries {
    /// The number of messages by entry index. An entry without messages has no record. The entry
    /// that is being applied is added when it is finished.
    message_counts: BlockMap<u64, u32>,
    /// The entry that is being applied, with its messages so far.
    current_entry: EntryMessageCount,
    /// Whether the entry that is being applied has added any message, even if that message was
    /// removed again.
    has_current_entry_added: bool,
    /// Removed messages that were not yet subtracted from `counts`.
    pending_removals: EntryMessageCount,
    /// The indexes of the entries that have lost their last message, until `take_freed_entries`
    /// returns them.
    freed_indexes: Vec<u64>,
}

/// A number of messages in one log entry. The default stands for no entry, since log indexes start
/// at 1.
#[derive(Clone, Copy, Debug, Default)]
struct EntryMessageCount {
    index: u64,
    message_count: u32,
}

impl LiveEntries {
    /// Builds the counts from log indexes, each with a number of messages in that entry. An index
    /// may repeat. Returns `None` if an index is 0.
    pub(crate) fn from_message_counts(
        counts_by_index: impl Iterator<Item = (u64, u32)>,
    ) -> Option<Self> {
        let mut entries = Self::default();
        for (index, messages) in counts_by_index {
            if index == 0 {
                return None;
            }
            if index != entries.current_entry.index {
                entries.finish_entry();
                entries.begin_entry(index);
            }
            entries.current_entry.message_count =
                entries.current_entry.message_count.saturating_add(messages);
        }
        entries.finish_entry();
        Some(entries)
    }

    /// Starts an entry. Messages that are added until [`LiveEntries::finish_entry`] belong to it.
    pub(crate) fn begin_entry(&mut self, index: u64) {
        assert_eq!(
            self.current_entry.index, 0,
            "an entry is closed before the next one is opened"
        );
        self.current_entry = EntryMessageCount {
            index,
            message_count: 0,
        };
        self.has_current_entry_added = false;
    }

    /// Counts one more message in the entry that is being applied.
    ///
    /// # Panics
    ///
    /// If no entry is being applied.
    pub fn add_message(&mut self) {
        assert_ne!(
            self.current_entry.index, 0,
            "a message belongs to the entry that is being applied"
        );
        self.current_entry.message_count += 1;
        self.has_current_entry_added = true;
    }

    /// Counts one more message in the log entry at `index`. That entry must hold a message already,
    /// or be the one that is being applied.
    pub fn add_message_to_entry(&mut self, index: u64) {
        if index == self.current_entry.index {
            self.add_message();
        } else {
            self.add_to_finished_entry(index, 1);
        }
    }

    /// The index of the entry that is being applied.
    pub fn current_index(&self) -> u64 {
        self.current_entry.index
    }

    /// Records that a message of the entry at `index` was removed.
    #[inline]
    pub fn remove_message(&mut self, index: u64) {
        if index == self.pending_removals.index {
            self.pending_removals.message_count += 1;
        } else {
            self.apply_pending_removals();
            self.pending_removals = EntryMessageCount {
                index,
                message_count: 1,
            };
        }
    }

    /// Removes all messages except the kept ones. `kept` yields the log index of each message to
    /// keep. The cost depends on the kept messages and on the entries, but not on the removed
    /// messages.
    pub(crate) fn keep_only(&mut self, kept: impl Iterator<Item = u64>) {
        self.apply_pending_removals();
        let before = std::mem::take(&mut self.message_counts);
        self.current_entry.message_count = 0;
        for index in kept {
            if index == self.current_entry.index {
                self.current_entry.message_count += 1;
            } else {
                self.add_to_finished_entry(index, 1);
            }
        }
        let indexes = before.iter().map(|(index, _)| index);
        self.freed_indexes
            .extend(indexes.filter(|index| self.message_counts.get(*index).is_none()));
    }

    /// Subtracts the collected removals from their entry, and frees the entry if it is empty then.
    fn apply_pending_removals(&mut self) {
        let EntryMessageCount {
            index,
            message_count,
        } = std::mem::take(&mut self.pending_removals);
        if message_count == 0 {
            return;
        }
        // While an entry is being applied, its messages are counted only in `open`, never in
        // `counts`.
        if index == self.current_entry.index && self.current_entry.message_count > 0 {
            assert!(
                message_count <= self.current_entry.message_count,
                "a message leaves its entry once"
            );
            self.current_entry.message_count -= message_count;
            return;
        }
        let count = self
            .message_counts
            .get_mut(index)
            .expect("a message's entry is counted");
        assert!(message_count <= *count, "a message leaves its entry once");
        *count -= message_count;
        if *count == 0 {
            self.message_counts.remove(index);
            self.freed_indexes.push(index);
        }
    }

    /// Finishes the entry that is being applied. Queries such as `is_live` and `len` are not
    /// accurate between the start of an entry and this call.
    pub(crate) fn finish_entry(&mut self) {
        self.apply_pending_removals();
        let EntryMessageCount {
            index,
            message_count,
        } = std::mem::take(&mut self.current_entry);
        if message_count > 0 {
            self.add_to_finished_entry(index, message_count);
        } else if self.has_current_entry_added {
            self.freed_indexes.push(index);
        }
        self.has_current_entry_added = false;
    }

    /// Counts more messages in a log entry other than the one that is being applied.
    pub(crate) fn add_to_finished_entry(&mut self, index: u64, messages: u32) {
        let before = self.message_counts.get(index).copied().unwrap_or(0);
        self.message_counts
            .insert(index, before.saturating_add(messages));
    }

    /// The number of entries that hold messages.
    pub fn len(&self) -> usize {
        self.message_counts.len()
    }

    /// Whether the entry at `index` holds a message.
    pub fn is_live(&self, index: u64) -> bool {
        self.message_counts.get(index).is_some()
    }

    /// The indexes of all entries that hold messages, in ascending ranges.
    pub(crate) fn index_ranges(&self) -> impl Iterator<Item = std::ops::Range<u64>> {
        self.message_counts.occupied_ranges()
    }

    /// Approximate memory use in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.message_counts.memory_bytes()
    }

    /// Makes [`LiveEntries::take_freed_entries`] return these entries too.
    pub(crate) fn mark_entries_freed(&mut self, indexes: impl IntoIterator<Item = u64>) {
        self.freed_indexes.extend(indexes);
    }

    /// Appends the indexes of the entries that have lost their last message since the previous
    /// call.
    pub(crate) fn take_freed_entries(&mut self, out: &mut Vec<u64>) {
        out.append(&mut self.freed_indexes);
    }

    /// The number of messages in each entry, ascending by index.
    #[cfg(test)]
    pub(crate) fn counts(&self) -> impl Iterator<Item = (u64, u32)> {
        self.message_counts
            .iter()
            .map(|(index, count)| (index, *count))
    }
}
