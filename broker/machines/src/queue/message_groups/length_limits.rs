//! Makes a flood pay for a length limit: a full queue drops from its longest message group, and
//! `x-message-group-max-length` limits each key by itself.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use warren_proto::MessageNumber;

use super::{MessageGroup, MessageGroups};
use crate::base::slab::MessageGroupSlot;
use crate::queue::QueueMachine;
use crate::queue::ready::QueuedMessage;

/// Sorts the message groups for `drop-head`, which drops from the lowest: the one with the most
/// ready messages, and among equals the one whose first ready message is the oldest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct GroupLength {
    ready_count: Reverse<u32>,
    first_ready_number: MessageNumber,
    /// Never decides the order, because message numbers are unique.
    slot: MessageGroupSlot,
}

impl GroupLength {
    /// Returns `None` for a message group without ready messages.
    fn of(slot: MessageGroupSlot, group: &MessageGroup) -> Option<Self> {
        (group.ready_count > 0).then_some(Self {
            ready_count: Reverse(group.ready_count),
            first_ready_number: group.first_ready_number,
            slot,
        })
    }
}

impl MessageGroups {
    /// Must precede each change of a message group's ready messages.
    pub(super) fn remove_from_length_index(&mut self, slot: MessageGroupSlot) {
        if let Some(index) = &mut self.groups_by_length
            && let Some(length) = GroupLength::of(slot, &self.groups[slot])
        {
            let was_indexed = index.remove(&length);
            assert!(was_indexed, "the index has each group's current length");
        }
    }

    /// Must follow each change of a message group's ready messages.
    pub(super) fn add_to_length_index(&mut self, slot: MessageGroupSlot) {
        if let Some(index) = &mut self.groups_by_length
            && let Some(length) = GroupLength::of(slot, &self.groups[slot])
        {
            index.insert(length);
        }
    }

    /// The number of the oldest ready message of the longest message group.
    fn oldest_of_longest_group(&mut self) -> Option<MessageNumber> {
        let groups = &self.groups;
        let index = self.groups_by_length.get_or_insert_with(|| {
            groups
                .iter()
                .filter_map(|(slot, group)| GroupLength::of(slot, group))
                .collect::<BTreeSet<_>>()
        });
        let longest = index.first()?.slot;
        self.oldest_ready_number(longest)
    }

    /// Whether the message group with this key has as many ready messages as
    /// `x-message-group-max-length` and `extra_len` together allow. The messages without a key have
    /// no such limit.
    pub(in crate::queue) fn is_group_full(&self, key: &str, extra_len: u64) -> bool {
        let Some(len_max) = self.settings.len_max else {
            return false;
        };
        if key.is_empty() {
            return false;
        }
        let slot = self.find_group(key, self.key_generation);
        let ready_count = slot.map_or(0, |slot| self.groups[slot].ready_count);
        u64::from(ready_count) >= len_max.saturating_add(extra_len)
    }
}

impl QueueMachine {
    /// Takes the message that `drop-head` drops next from the ready ones, and returns it with its
    /// number. Messages that are in no message group go first.
    pub(in crate::queue) fn take_next_to_drop(&mut self) -> Option<(MessageNumber, QueuedMessage)> {
        if let Some(ungrouped) = self.take_next_ungrouped() {
            return Some(ungrouped);
        }
        let groups = self.attribute_index.message_groups.as_mut()?;
        let number = groups.oldest_of_longest_group()?;
        let message = self.ready.remove(number);
        Some((number, message.expect("its message group has it as ready")))
    }
}
