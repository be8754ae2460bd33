//! The rules of message groups, each computed from all messages.

use std::cmp::Reverse;

use warren_model::message::group_key::GroupBy;

use super::*;

/// A keying and a key.
pub(super) type MessageGroup = (u32, Vec<u8>);
/// The priority of the first ready message, and the number of unsettled ones.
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
            (Some(old), Some(new)) => self.keying += u32::from(old.by != new.by),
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

    fn unsettled_in(&self, group: &MessageGroup) -> usize {
        self.members(group)
            .filter(|(_, message)| !message.is_ready())
            .count()
    }

    fn is_below_limit(&self, group: &MessageGroup) -> bool {
        let limit = self
            .config
            .settings
            .grouping
            .as_ref()
            .map_or(0, |grouping| grouping.concurrency as usize);
        limit == 0 || group.1.is_empty() || self.unsettled_in(group) < limit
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
        for message in self.messages.values().filter(|message| message.is_ready()) {
            let Some(group) = message
                .group
                .as_ref()
                .filter(|group| self.is_below_limit(group))
            else {
                continue;
            };
            let rank = (Reverse(message.own_priority), self.unsettled_in(group));
            self.now += 1;
            let kept = self.turns.get(group).filter(|(old, _)| *old == rank);
            turns
                .entry(group.clone())
                .or_insert_with(|| kept.copied().unwrap_or((rank, self.now)));
        }
        self.turns = turns;
    }

    /// The message to deliver next.
    pub(super) fn next_ready(&self) -> Option<u64> {
        self.first_ready()
            .filter(|seq| self.messages[seq].group.is_none())
            .or_else(|| {
                let (group, _) = self
                    .turns
                    .iter()
                    .filter(|(group, _)| self.has_room(group))
                    .min_by_key(|(_, turn)| **turn)?;
                self.members(group)
                    .find(|(_, message)| message.is_ready())
                    .map(|(seq, _)| *seq)
            })
    }
}
