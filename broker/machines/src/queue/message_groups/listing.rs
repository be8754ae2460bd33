//! Lists a queue's largest message groups for operators.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::MessageGroups;
use crate::base::slab::MessageGroupSlot;
use crate::queue::QueueMachine;

/// What operators see of a queue's message groups.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MessageGroupList {
    /// Whether messages are ready, and all of them wait behind unsettled ones.
    pub is_held_up: bool,
    /// The message groups with the most messages, the largest first.
    pub largest: Vec<ListedMessageGroup>,
}

/// What operators see of one message group.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ListedMessageGroup {
    /// The key that the messages share; empty for the messages without a key.
    pub key: String,
    /// The number of ready messages.
    pub ready: u64,
    /// The number of messages that are delivered and not settled, or wait for a delayed retry.
    pub unsettled: u64,
    /// When the oldest message arrived, in seconds since 1970.
    pub oldest_s: u64,
    /// The tag of the consumer that holds the oldest unacked message; empty if that was got with
    /// basic.get, and `None` if no message is unacked.
    pub consumer: Option<String>,
}

impl MessageGroups {
    /// The slots of the `count` message groups with the most messages, the largest first.
    fn largest_group_slots(&self, count: usize) -> Vec<MessageGroupSlot> {
        if count == 0 {
            return Vec::new();
        }
        let mut largest = BTreeSet::new();
        for (slot, group) in self.groups.iter() {
            let len = u64::from(group.ready_count) + u64::from(group.unsettled_count);
            let candidate = (Reverse(len), group.first_ready_number, slot);
            if largest.len() < count || largest.last().is_some_and(|last| candidate < *last) {
                largest.insert(candidate);
            }
            if largest.len() > count {
                largest.pop_last();
            }
        }
        largest.into_iter().map(|(_, _, slot)| slot).collect()
    }

    /// Describes the message group in `slot`. The age comes only from its ready messages, and the
    /// consumer is left out.
    fn describe_group(&self, slot: MessageGroupSlot) -> ListedMessageGroup {
        let group = &self.groups[slot];
        let oldest_s = match self.grouped_messages.get(group.first_ready_number) {
            Some(first) if group.ready_count > 0 => first.arrived_at_s.into(),
            _ => u64::MAX,
        };
        ListedMessageGroup {
            key: group.key.to_string(),
            ready: group.ready_count.into(),
            unsettled: group.unsettled_count.into(),
            oldest_s,
            consumer: None,
        }
    }
}

impl QueueMachine {
    /// Lists the `count` message groups with the most messages. Looks at all message groups, and
    /// all unsettled messages.
    pub(in crate::queue) fn list_message_groups(&self, count: usize) -> MessageGroupList {
        let Some(groups) = self.message_groups() else {
            return MessageGroupList::default();
        };
        let slots = groups.largest_group_slots(count);
        let mut rows: BTreeMap<MessageGroupSlot, ListedMessageGroup> = slots
            .iter()
            .map(|&slot| (slot, groups.describe_group(slot)))
            .collect();

        // Only the queue knows which messages are unsettled, and who holds them.
        let unacked = self
            .unacked
            .iter()
            .map(|(number, unacked)| (number, Some(unacked.consumer_slot)));
        let delayed = self.delayed.iter().map(|(number, _)| (number, None));
        for (number, consumer) in unacked.chain(delayed) {
            if let Some(member) = groups.grouped_messages.get(number)
                && let Some(row) = rows.get_mut(&member.group_slot)
            {
                row.oldest_s = row.oldest_s.min(member.arrived_at_s.into());
                if row.consumer.is_none() {
                    row.consumer = consumer.map(|slot| self.consumer_tag(slot));
                }
            }
        }

        MessageGroupList {
            is_held_up: self.is_blocked_by_groups(),
            largest: slots.iter().filter_map(|slot| rows.remove(slot)).collect(),
        }
    }
}
