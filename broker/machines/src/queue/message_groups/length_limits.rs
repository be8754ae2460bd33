//! Makes a flood pay for a length limit: a full queue drops from its longest message group, and
//! `x-message-group-max-length` limits each key by itself.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use warren_proto::MessageNumber;

use super::{MessageGroup, MessageGroups};
use crate::base::BTREE_ENTRY_OVERHEAD_BYTES;
use crate::base::slab::MessageGroupSlot;
use crate::queue::QueueMachine;
use crate::queue::ready::QueuedMessage;

/// What a length limit counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::queue) enum LengthUnit {
    /// `x-max-length`.
    Messages,
    /// `x-max-length-bytes`.
    Bytes,
}

/// The message groups that have ready messages, sorted by their length in each unit. A unit has no
/// index until the queue first drops a message for that limit, so that other queues do not pay for
/// it.
#[derive(Clone, Debug, Default)]
pub(super) struct LengthIndexes(BTreeMap<LengthUnit, BTreeSet<GroupLength>>);

impl LengthIndexes {
    /// Approximate memory use in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let entry_count: usize = self.0.values().map(BTreeSet::len).sum();
        entry_count * (size_of::<GroupLength>() + BTREE_ENTRY_OVERHEAD_BYTES)
    }
}

/// Sorts the message groups for `drop-head`, which drops from the lowest: the longest one, and
/// among equals the one whose first ready message is the oldest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct GroupLength {
    /// The number or the total size of the ready messages.
    length: Reverse<u64>,
    first_ready_number: MessageNumber,
    /// Never decides the order, because message numbers are unique.
    slot: MessageGroupSlot,
}

impl GroupLength {
    /// Returns `None` for a message group without ready messages.
    fn of(slot: MessageGroupSlot, group: &MessageGroup, unit: LengthUnit) -> Option<Self> {
        let length = match unit {
            LengthUnit::Messages => u64::from(group.ready_count),
            LengthUnit::Bytes => group.ready_bytes,
        };
        (group.ready_count > 0).then_some(Self {
            length: Reverse(length),
            first_ready_number: group.first_ready_number,
            slot,
        })
    }
}

impl MessageGroups {
    /// Takes a message group out of the length indexes. Must precede each change of its ready
    /// messages.
    pub(super) fn remove_from_length_index(&mut self, slot: MessageGroupSlot) {
        for (unit, index) in &mut self.groups_by_length.0 {
            if let Some(length) = GroupLength::of(slot, &self.groups[slot], *unit) {
                let was_indexed = index.remove(&length);
                assert!(was_indexed, "the index has each group's current length");
            }
        }
    }

    /// Puts a message group into the length indexes. Must follow each change of its ready messages.
    pub(super) fn add_to_length_index(&mut self, slot: MessageGroupSlot) {
        for (unit, index) in &mut self.groups_by_length.0 {
            if let Some(length) = GroupLength::of(slot, &self.groups[slot], *unit) {
                index.insert(length);
            }
        }
    }

    /// The number of the oldest ready message of the message group that is longest in this `unit`.
    fn oldest_of_longest_group(&mut self, unit: LengthUnit) -> Option<MessageNumber> {
        let groups = &self.groups;
        let index = self.groups_by_length.0.entry(unit).or_insert_with(|| {
            groups
                .iter()
                .filter_map(|(slot, group)| GroupLength::of(slot, group, unit))
                .collect()
        });
        let longest = index.first()?.slot;
        self.oldest_ready_number(longest)
    }

    /// Whether the message group with this key has as many ready messages as
    /// `x-message-group-max-length` allows. The messages without a key have
    /// no such limit.
    pub(in crate::queue) fn is_group_full(&self, key: &str) -> bool {
        let Some(len_max) = self.settings.len_max else {
            return false;
        };
        if key.is_empty() {
            return false;
        }
        let slot = self.find_group(key, self.key_generation);
        let ready_count = slot.map_or(0, |slot| self.groups[slot].ready_count);
        u64::from(ready_count) >= len_max
    }
}

impl QueueMachine {
    /// Takes the message that `drop-head` drops next from the ready ones, and returns it with its
    /// number. `unit` is that of the exceeded limit. Messages that are in no message group go
    /// first.
    pub(in crate::queue) fn take_next_to_drop(
        &mut self,
        unit: LengthUnit,
    ) -> Option<(MessageNumber, QueuedMessage)> {
        if let Some(ungrouped) = self.take_next_ungrouped() {
            return Some(ungrouped);
        }
        let groups = self.attribute_index.message_groups.as_mut()?;
        let number = groups.oldest_of_longest_group(unit)?;
        let message = self.ready.remove(number);
        Some((number, message.expect("its message group has it as ready")))
    }
}
