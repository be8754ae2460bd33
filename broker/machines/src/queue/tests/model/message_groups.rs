//! The rules of message groups, each computed from all messages.

use std::cmp::Reverse;

use warren_model::message::group_key::GroupBy;

use super::*;
use crate::queue_settings::Fairness;

/// A keying and a key.
pub(super) type MessageGroup = (u32, Vec<u8>);
/// The priority of the first ready message, and the number of unsettled ones, as far as the
/// settings let them count.
pub(super) type Rank = (Reverse<u8>, usize);

impl Model {
    pub(in crate::queue::tests) fn has_had_message_groups(&self) -> bool {
        self.has_had_message_groups
    }

    pub(super) fn group_of(&self, message: &StoredMessage<'_>) -> Option<MessageGroup> {
        let has_key = self.config.settings.grouping.as_ref()?.by == GroupBy::RoutingKey;
        Some((
            self.keying,
            if has_key {
                message.routing_key.to_vec()
            } else {
                Vec::new()
            },
        ))
    }

    /// Precedes a change of the settings.
    pub(super) fn regroup(&mut self, config: &Config) {
        match (&self.config.settings.grouping, &config.settings.grouping) {
            (Some(old), Some(new)) => {
                self.keying += u32::from(old.by != new.by);
                if old.concurrency != new.concurrency || old.fairness != new.fairness {
                    self.turns.clear();
                }
            }
            _ => self
                .messages
                .values_mut()
                .for_each(|message| message.group = None),
        }
    }

    fn members(&self, group: &MessageGroup) -> impl Iterator<Item = (&u64, &Message)> {
        self.messages
            .iter()
            .filter(move |(_, message)| message.group.as_ref() == Some(group))
    }

    fn concurrency(&self) -> usize {
        let grouping = self.config.settings.grouping.as_ref();
        grouping.map_or(0, |grouping| grouping.concurrency as usize)
    }

    fn ready_in(&self, group: &MessageGroup) -> impl Iterator<Item = (&u64, &Message)> {
        self.members(group)
            .filter(|(_, message)| message.is_ready())
    }

    fn unsettled_in(&self, group: &MessageGroup) -> usize {
        self.members(group)
            .filter(|(_, message)| message.holder.is_some())
            .count()
    }

    fn is_below_limit(&self, group: &MessageGroup) -> bool {
        match self.concurrency() {
            _ if group.1.is_empty() => true,
            _ if self.keys_at_limit.contains(&group.1) => false,
            0 => true,
            1 => self.members(group).all(|(_, message)| message.is_ready()),
            limit => self.unsettled_in(group) < limit,
        }
    }

    /// The message that this message group delivers next.
    fn first_in(&self, group: &MessageGroup) -> Option<u64> {
        let is_strict = self.concurrency() == 1 && !group.1.is_empty();
        let first = self.ready_in(group).min_by_key(|(seq, message)| {
            let priority = if is_strict { 0 } else { message.own_priority };
            (Reverse(priority), **seq)
        });
        first.map(|(seq, _)| *seq)
    }

    /// Whether this message group refuses another ready message.
    pub(super) fn is_group_full(&self, group: &MessageGroup) -> bool {
        let len_max = self.config.settings.message_group_len_max();
        !group.1.is_empty() && len_max.is_some_and(|max| self.ready_in(group).count() as u64 >= max)
    }

    /// The message that a length limit drops, which counts bytes if `counts_bytes`.
    pub(super) fn next_to_drop(&self, counts_bytes: bool) -> Option<u64> {
        let first = self.first_ready()?;
        if self.messages[&first].group.is_none() {
            return Some(first);
        }
        let length = |group: &MessageGroup| -> u64 {
            let size = |message: &Message| {
                if counts_bytes {
                    message.log_ref.len.into()
                } else {
                    1u64
                }
            };
            self.ready_in(group).map(|(_, message)| size(message)).sum()
        };
        let longest = self
            .messages
            .values()
            .filter_map(|message| message.group.as_ref())
            .min_by_key(|group| (Reverse(length(group)), self.first_in(group)))?;
        self.ready_in(longest).map(|(seq, _)| *seq).min()
    }

    /// Whether nothing holds up a ready message of this message group.
    pub(super) fn has_room(&self, group: &MessageGroup) -> bool {
        let mut ready = self.messages.values().filter(|message| message.is_ready());
        self.is_below_limit(group)
            && ready.all(|message| {
                message
                    .group
                    .as_ref()
                    .is_none_or(|other| other.0 >= group.0)
            })
    }

    /// Must follow each change of a message's state.
    pub(super) fn update_turns(&mut self) {
        let mut turns = BTreeMap::new();
        let grouping = self.config.settings.grouping.as_ref();
        let counts_workers =
            grouping.is_some_and(|grouping| grouping.fairness == Fairness::Workers);
        for (seq, message) in &self.messages {
            let Some(group) = &message.group else {
                continue;
            };
            if self.first_in(group) != Some(*seq) || !self.is_below_limit(group) {
                continue;
            }
            let priority = if self.concurrency() == 1 {
                message.own_priority
            } else {
                0
            };
            let unsettled = if counts_workers {
                self.unsettled_in(group)
            } else {
                0
            };
            let rank = (Reverse(priority), unsettled);
            self.now += 1;
            let kept = self.turns.get(group).filter(|(old, _)| *old == rank);
            turns.insert(group.clone(), kept.copied().unwrap_or((rank, self.now)));
        }
        self.turns = turns;
    }

    /// The message to deliver next.
    pub(super) fn next_ready(&self) -> Option<u64> {
        if !self.allows_deliveries() {
            return None;
        }
        self.first_ready()
            .filter(|seq| self.messages[seq].group.is_none())
            .or_else(|| {
                let (group, _) = self
                    .turns
                    .iter()
                    .filter(|(group, _)| self.has_room(group))
                    .min_by_key(|(_, turn)| **turn)?;
                self.first_in(group)
            })
    }
}
