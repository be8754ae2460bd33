//! Lists a queue's largest message groups for operators.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{MessageGroup, MessageGroups};
use crate::base::slab::MessageGroupSlot;
use crate::queue::{LimitingRate, QueueMachine};
use crate::queue_settings::Fairness;

/// A message group counts as passed over once the queue has made this many deliveries for each
/// message group, and none from this one. With equal turns it would have had as many as this.
const MISSED_TURNS_MIN: usize = 20;

/// What operators see of a queue's message groups.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MessageGroupList {
    /// Whether messages are ready, and all of them wait behind unsettled ones.
    pub is_held_up: bool,
    /// The rate limit that keeps ready messages from consumers with credit, if one does.
    pub limiting_rate: Option<LimitingRate>,
    /// The message groups with the most messages, the largest first.
    pub largest: Vec<ListedMessageGroup>,
    /// The number of ready and delayed messages that arrived before `x-message-group-by` got its
    /// current value. The queue does not know which key they have by that value.
    pub waiting_with_unknown_key: u64,
    /// The message group that `x-message-group-fairness: workers` has passed over for the longest
    /// time, if that is long.
    pub passed_over: Option<PassedOverGroup>,
}

/// A message group that is eligible, but gets no turn because consumers hold more of its messages
/// than of other groups'.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PassedOverGroup {
    /// The key that the messages share; empty for the messages without a key.
    pub key: String,
    /// The number of the group's messages that consumers hold.
    pub unsettled: u64,
    /// The number of deliveries from other message groups since this one began to wait.
    pub missed_deliveries: u64,
}

/// What operators see of one message group.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ListedMessageGroup {
    /// The key that the messages share; empty for the messages without a key.
    pub key: String,
    /// Whether the key comes from an earlier value of `x-message-group-by`.
    pub has_outdated_key: bool,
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
            let len = u64::from(group.ready_count) + u64::from(group.in_flight_count());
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
        let oldest = self
            .oldest_ready_number(slot)
            .and_then(|number| self.grouped_messages.get(number));
        let oldest_s = oldest.map_or(u64::MAX, |oldest| oldest.arrived_at_s.into());
        ListedMessageGroup {
            key: group.key.to_string(),
            has_outdated_key: group.key_generation != self.key_generation,
            ready: group.ready_count.into(),
            unsettled: group.in_flight_count().into(),
            oldest_s,
            consumer: None,
        }
    }

    /// The number of ready and delayed messages that have their keys from the current
    /// `x-message-group-by`.
    fn waiting_count_of_current_generation(&self) -> u64 {
        self.groups
            .iter()
            .filter(|(_, group)| group.key_generation == self.key_generation)
            .map(|(_, group)| u64::from(group.ready_count) + u64::from(group.delayed_count))
            .sum()
    }

    /// Finds the message group that has missed the most turns because of its unsettled messages.
    fn longest_passed_over(&self) -> Option<PassedOverGroup> {
        if self.settings.fairness != Fairness::Workers {
            return None;
        }
        let missed = |group: &MessageGroup| self.delivery_clock.wrapping_sub(group.joined_ring_at);
        let group = self
            .eligible_group_slots()
            .map(|slot| &self.groups[slot])
            .filter(|group| group.unsettled_count > 0)
            .max_by_key(|group| missed(group))?;
        if (missed(group) as usize) < MISSED_TURNS_MIN * self.groups.len() {
            return None;
        }
        Some(PassedOverGroup {
            key: group.key.to_string(),
            unsettled: group.unsettled_count.into(),
            missed_deliveries: missed(group).into(),
        })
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

        let waiting = (self.ready.len() + self.delayed.len()) as u64;
        MessageGroupList {
            is_held_up: self.is_blocked_by_groups(),
            waiting_with_unknown_key: waiting - groups.waiting_count_of_current_generation(),
            passed_over: groups.longest_passed_over(),
            largest: slots.iter().filter_map(|slot| rows.remove(slot)).collect(),
            ..MessageGroupList::default()
        }
    }
}
