//! Lists a queue's largest message groups for operators.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::MessageGroups;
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
    fn largest(&self, count: usize) -> Vec<u32> {
        if count == 0 {
            return Vec::new();
        }
        let mut largest = BTreeSet::new();
        for (slot, group) in self.groups.iter() {
            let len = u64::from(group.ready) + u64::from(group.unsettled);
            let candidate = (Reverse(len), group.first, slot);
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
    fn describe(&self, slot: u32) -> ListedMessageGroup {
        let group = &self.groups[slot];
        let oldest_s = match self.members.get(group.first) {
            Some(first) if group.ready > 0 => first.arrived_s.into(),
            _ => u64::MAX,
        };
        ListedMessageGroup {
            key: group.key.to_string(),
            ready: group.ready.into(),
            unsettled: group.unsettled.into(),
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
        let slots = groups.largest(count);
        let mut rows: BTreeMap<u32, ListedMessageGroup> = slots
            .iter()
            .map(|&slot| (slot, groups.describe(slot)))
            .collect();

        // Only the queue knows which messages are unsettled, and who holds them.
        let unacked = self
            .unacked
            .iter()
            .map(|(seq, unacked)| (seq, Some(unacked.consumer)));
        let delayed = self.delayed.iter().map(|(seq, _)| (seq, None));
        for (seq, consumer) in unacked.chain(delayed) {
            if let Some(member) = groups.members.get(seq)
                && let Some(row) = rows.get_mut(&member.slot)
            {
                row.oldest_s = row.oldest_s.min(member.arrived_s.into());
                if row.consumer.is_none() {
                    row.consumer = consumer.map(|slot| self.consumer_tag(slot));
                }
            }
        }

        MessageGroupList {
            is_held_up: self.is_held_up(),
            largest: slots.iter().filter_map(|slot| rows.remove(slot)).collect(),
        }
    }
}
