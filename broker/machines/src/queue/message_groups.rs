//! Message groups: decides which message is delivered next, if the queue has `x-message-group-by`.
//!
//! A *message group* is the messages that have the same key. It is *eligible* if it has a ready
//! message, fewer unsettled ones than its concurrency allows, and is below its rate; otherwise its
//! ready messages are *blocked*. The eligible groups wait in a *ring*, a circular list, for each
//! [`DeliveryRank`]. The next delivery is the first ready message of the first message group in the
//! best ring. A message group goes to the end of a ring after each of its deliveries, and when its
//! rank changes. So groups with equal ranks take turns.
//!
//! In *strict order*, which is a concurrency of 1, a message group's first ready message is its
//! oldest, priorities rank the groups, and a delayed retry counts against the concurrency.
//! Otherwise the first ready message is the oldest of the group's highest priority, and neither
//! priorities nor delayed retries affect a group's turn. The messages without a key are never in
//! strict order among themselves.
//!
//! The messages in message groups are all numbered as if they had the default priority. So their
//! numbers are in the order of their arrival. Messages from before the queue had message groups are
//! *ungrouped*, and leave first. A change of `x-message-group-by` begins a new *key generation*.
//! The messages of older key generations leave first too.
//!
//! This is only an index: the queue keeps the messages, and says when one changes its state.

mod key_rates;
mod length_limits;
mod listing;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher as _};

use serde::{Deserialize, Serialize};
use warren_proto::MessageNumber;
use warren_proto::record::RemovalReason;

pub(super) use self::key_rates::KeyCounts;
use self::length_limits::LengthIndexes;
pub(super) use self::length_limits::LengthUnit;
pub use self::listing::{ListedMessageGroup, MessageGroupList, PassedOverGroup};
use super::QueueMachine;
use super::ready::QueuedMessage;
use crate::base::block_map::BlockMap;
use crate::base::slab::{MessageGroupSlot, Slab, Slot};
use crate::base::snapshot::{Error, Reader, Writer, ensure_valid};
use crate::base::{
    BTREE_ENTRY_OVERHEAD_BYTES, GroupMembership, MessageGroupSettings, MessagesToRemove,
};
use crate::queue_settings::Fairness;

/// The name of the message groups in errors about a snapshot.
const SNAPSHOT_PART: &str = "message groups";

/// A queue's message groups: the sets of its messages that have the same key. Each is stored under
/// a small number, its *slot*. Slots differ between replicas, so no order may depend on them.
#[derive(Clone, Debug)]
pub(super) struct MessageGroups {
    settings: MessageGroupSettings,
    /// The key generation of the messages that arrive now: the number of times that
    /// `x-message-group-by` has changed.
    key_generation: u32,
    /// The message groups by slot. None is empty.
    groups: Slab<MessageGroupSlot, MessageGroup>,
    /// `(hash of the key, slot)` of each message group.
    slots_by_key_hash: BTreeSet<(u32, MessageGroupSlot)>,
    /// The total length of the keys, in bytes.
    key_bytes: usize,
    /// The messages that are in a message group, by message number.
    grouped_messages: BlockMap<MessageNumber, GroupedMessage>,
    /// The number of message groups that have a [`MessageGroup::ready_behind_first`].
    groups_with_backlog_count: usize,
    /// The number of ready messages in all message groups.
    ready_count: usize,
    /// The slot of the first message group of each ring. A *ring* is the circular list of the
    /// message groups that have the same rank and may deliver now.
    ring_heads_by_rank: BTreeMap<DeliveryRank, MessageGroupSlot>,
    /// The message groups that have ready messages, by their length.
    groups_by_length: LengthIndexes,
    /// How far the keys have used `x-message-group-rate`.
    key_counts: KeyCounts,
    /// Counts the deliveries, and wraps around. Only for operators: it differs between replicas.
    delivery_clock: u32,
}

/// The messages that have the same key, and arrived under the same `x-message-group-by` setting.
#[derive(Clone, Debug, Default)]
struct MessageGroup {
    /// Empty for the messages without a key, whose concurrency is not limited.
    key: Box<str>,
    /// The generation of the `x-message-group-by` setting under which the messages arrived.
    key_generation: u32,
    /// The number of the group's messages that are ready.
    ready_count: u32,
    /// The total size of the publish payloads of the group's ready messages.
    ready_bytes: u64,
    /// The number of the group's messages that are delivered and not settled.
    unsettled_count: u32,
    /// The number of the group's messages that wait for a delayed retry.
    delayed_count: u32,
    /// The [`MessageGroups::delivery_clock`] at which the group last went to the end of a ring.
    joined_ring_at: u32,
    /// The number of the group's first ready message, if there is one.
    first_ready_number: MessageNumber,
    /// The priority of the group's first ready message, if there is one.
    first_ready_priority: u8,
    /// The group's other ready messages; never an empty set. One set for all groups would be
    /// smaller, but each delivery would search a part of it that is not in the processor's cache.
    #[expect(
        clippy::box_collection,
        reason = "it keeps a group of one message small"
    )]
    ready_behind_first: Option<Box<BTreeSet<ReadyPosition>>>,
    /// The slot of the previous message group in the circular list of this one's rank. Only valid
    /// while this group may deliver.
    previous_in_ring: MessageGroupSlot,
    /// The slot of the next message group in the circular list of this one's rank. Only valid while
    /// this group may deliver.
    next_in_ring: MessageGroupSlot,
}

impl MessageGroup {
    /// The number of the group's messages that were delivered and may be delivered again.
    fn in_flight_count(&self) -> u32 {
        self.unsettled_count + self.delayed_count
    }
}

/// Decides which message group delivers first: the one with the lowest rank. That is the oldest key
/// generation, then the highest priority, then the fewest unsettled messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DeliveryRank {
    key_generation: u32,
    /// The priority of the first ready message in strict order; otherwise 0.
    priority: Reverse<u8>,
    /// 0 unless the fairness is [`Fairness::Workers`].
    unsettled_count: u32,
}

/// The place of a ready message in its message group. Within a group, the lowest leaves first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ReadyPosition {
    /// The message's priority; 0 if its message group is in strict order.
    precedence: Reverse<u8>,
    number: MessageNumber,
    /// The message's priority. It never decides the order, because numbers are unique.
    priority: u8,
}

impl ReadyPosition {
    /// A bound that comes before all positions with this precedence.
    fn before(precedence: u8) -> Self {
        Self {
            precedence: Reverse(precedence),
            number: MessageNumber::MIN,
            priority: 0,
        }
    }
}

/// A message in a message group.
#[derive(Clone, Copy, Debug, Default)]
struct GroupedMessage {
    /// The slot of the message group.
    group_slot: MessageGroupSlot,
    /// When the message arrived, in seconds since 1970.
    arrived_at_s: u32,
    /// The size of the message's publish payload, in bytes.
    payload_len: u32,
    priority: u8,
    state: GroupedMessageState,
}

/// Where a message of a message group is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum GroupedMessageState {
    #[default]
    Ready,
    /// Delivered and not settled.
    Unsettled,
    /// Waiting for a delayed retry.
    Delayed,
}

/// A message of a message group, as a snapshot stores it. The order of the fields is part of the
/// format.
#[derive(Serialize, Deserialize)]
struct StoredGroupedMessage<'a> {
    number: MessageNumber,
    arrived_at_s: u32,
    payload_len: u32,
    priority: u8,
    /// The position of the message group in the snapshot, which is its slot once it is restored.
    group_position: u32,
    /// The key of the message group and that key's generation. Only stored with the group's first
    /// message.
    #[serde(borrow)]
    key_and_generation: Option<(&'a str, u32)>,
}

/// Hashes a message group's key. The hash is only used to look the key up, so it may differ between
/// builds. Provoking collisions is impractical: a tenant would need billions of attempts for each
/// colliding key.
fn hash_key(key: &str) -> u32 {
    let mut hasher = DefaultHasher::new();
    hasher.write(key.as_bytes());
    hasher.finish() as u32
}

impl MessageGroups {
    pub(super) fn new(settings: MessageGroupSettings) -> Self {
        Self {
            settings,
            key_generation: 0,
            groups: Slab::new(),
            slots_by_key_hash: BTreeSet::new(),
            key_bytes: 0,
            grouped_messages: BlockMap::new(),
            groups_with_backlog_count: 0,
            ready_count: 0,
            ring_heads_by_rank: BTreeMap::new(),
            groups_by_length: LengthIndexes::default(),
            key_counts: KeyCounts::default(),
            delivery_clock: 0,
        }
    }

    /// The number of message groups.
    pub(super) fn group_count(&self) -> usize {
        self.groups.len()
    }

    /// The number of messages in all message groups.
    pub(super) fn message_count(&self) -> usize {
        self.grouped_messages.len()
    }

    /// Whether the message with this number is in a message group.
    pub(super) fn contains_message(&self, number: MessageNumber) -> bool {
        self.grouped_messages.get(number).is_some()
    }

    /// The key that decides the message group of the message in this publish payload.
    pub(super) fn group_key_of(&self, payload: &[u8]) -> Box<str> {
        self.settings.by.group_key_of(payload)
    }

    /// Approximate memory use in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        const KEY_ALLOCATION_BYTES: usize = 8;
        /// A boxed `BTreeSet` with one node, which has room for 11 elements.
        const SMALLEST_SET_BYTES: usize = 48 + 11 * size_of::<ReadyPosition>();
        // A group whose messages are all at consumers makes this too low, by one.
        let behind_first_count = self.ready_count.saturating_sub(self.groups.len());
        self.groups.slot_upper_bound() * size_of::<MessageGroup>()
            + self.groups.len() * (KEY_ALLOCATION_BYTES + BTREE_ENTRY_OVERHEAD_BYTES)
            + self.key_bytes
            + self.key_counts.memory_bytes()
            + self.grouped_messages.memory_bytes()
            + self.groups_with_backlog_count * SMALLEST_SET_BYTES
            + behind_first_count * (size_of::<ReadyPosition>() + BTREE_ENTRY_OVERHEAD_BYTES)
            + self.groups_by_length.memory_bytes()
    }

    /// Adds a message that has just arrived. Its `number` must be the highest so far.
    pub(super) fn add_new_message(
        &mut self,
        number: MessageNumber,
        key: Box<str>,
        priority: u8,
        payload_len: u32,
        now_ms: u64,
        state: GroupedMessageState,
    ) {
        let membership = GroupMembership {
            key,
            key_generation: self.key_generation,
            priority,
            arrived_at_s: u32::try_from(now_ms / 1_000).unwrap_or(u32::MAX),
        };
        self.add_message(number, membership, payload_len, state);
    }

    /// What [`MessageGroups::add_message`] needs to put a message back; `None` if the message is in
    /// no message group.
    pub(super) fn membership(&self, number: MessageNumber) -> Option<GroupMembership> {
        let member = self.grouped_messages.get(number)?;
        let group = &self.groups[member.group_slot];
        Some(GroupMembership {
            key: group.key.clone(),
            key_generation: group.key_generation,
            priority: member.priority,
            arrived_at_s: member.arrived_at_s,
        })
    }

    /// Adds a message at the place that its number and its priority give it in its message group.
    pub(super) fn add_message(
        &mut self,
        number: MessageNumber,
        membership: GroupMembership,
        payload_len: u32,
        state: GroupedMessageState,
    ) {
        let group_slot = match self.find_group(&membership.key, membership.key_generation) {
            Some(slot) => slot,
            None => self.insert_group(membership.key, membership.key_generation),
        };
        let member = GroupedMessage {
            group_slot,
            arrived_at_s: membership.arrived_at_s,
            payload_len,
            priority: membership.priority,
            state,
        };
        let old_rank = self.rank_if_eligible(group_slot);
        self.insert_into_group(number, member);
        self.update_ring(group_slot, old_rank);
    }

    /// Records that an unsettled or a delayed message is ready again. Ignores a message that is in
    /// no message group.
    pub(super) fn mark_ready(&mut self, number: MessageNumber) {
        self.change_state(number, GroupedMessageState::Ready);
    }

    /// Records that a ready message is delivered. Ignores a message that is in no message group.
    pub(super) fn mark_unsettled(&mut self, number: MessageNumber) {
        self.delivery_clock = self.delivery_clock.wrapping_add(1);
        self.change_state(number, GroupedMessageState::Unsettled);
    }

    /// Records that an unsettled message waits for a delayed retry. Ignores a message that is in no
    /// message group.
    pub(super) fn mark_delayed(&mut self, number: MessageNumber) {
        self.change_state(number, GroupedMessageState::Delayed);
    }

    /// Moves a message to another state, and updates its message group's place in the rings.
    fn change_state(&mut self, number: MessageNumber, state: GroupedMessageState) {
        let Some(stored) = self.grouped_messages.get_mut(number) else {
            return;
        };
        let old = *stored;
        stored.state = state;

        let slot = old.group_slot;
        let old_rank = self.rank_if_eligible(slot);
        self.uncount_in_group(number, old);
        self.count_in_group(number, GroupedMessage { state, ..old });
        if state == GroupedMessageState::Unsettled {
            // A delivery uses up the group's turn, even if its rank stays the same.
            self.move_to_end_of_ring(slot, old_rank);
        } else {
            self.update_ring(slot, old_rank);
        }
    }

    /// Removes a message that leaves the queue, and its message group if that is empty then.
    /// Ignores a message that is in no message group.
    pub(super) fn remove_message(&mut self, number: MessageNumber) {
        let Some(member) = self.grouped_messages.remove(number) else {
            return;
        };
        let group_slot = member.group_slot;
        let old_rank = self.rank_if_eligible(group_slot);
        self.uncount_in_group(number, member);
        self.update_ring(group_slot, old_rank);

        let group = &self.groups[group_slot];
        if group.ready_count == 0 && group.in_flight_count() == 0 {
            let key = self.groups.remove(group_slot).key;
            let was_indexed = self.slots_by_key_hash.remove(&(hash_key(&key), group_slot));
            assert!(was_indexed, "each message group can be found by its key");
            self.key_bytes -= key.len();
        }
    }

    /// Returns a copy that has only the messages with these numbers, all of them unsettled. The
    /// counts of the keys' rates move to the copy.
    pub(super) fn copy_as_unsettled(&mut self, kept: &[MessageNumber]) -> Self {
        let mut copy = Self {
            key_generation: self.key_generation,
            key_counts: std::mem::take(&mut self.key_counts),
            ..Self::new(self.settings.clone())
        };
        for &number in kept {
            let Some(&member) = self.grouped_messages.get(number) else {
                continue;
            };
            let group = &self.groups[member.group_slot];
            let group_slot = match copy.find_group(&group.key, group.key_generation) {
                Some(slot) => slot,
                None => copy.insert_group(group.key.clone(), group.key_generation),
            };
            copy.insert_into_group(
                number,
                GroupedMessage {
                    group_slot,
                    state: GroupedMessageState::Unsettled,
                    ..member
                },
            );
        }
        copy
    }

    /// Changes the settings of the message groups. With another concurrency or fairness, the
    /// eligible groups line up anew, in the order of their first ready messages.
    pub(super) fn change_settings(&mut self, settings: MessageGroupSettings) {
        let old = std::mem::replace(&mut self.settings, settings);
        if old.by != self.settings.by {
            self.key_generation += 1;
        }
        if old.has_strict_order() != self.settings.has_strict_order() {
            self.sort_ready_messages();
        }
        if old.concurrency == self.settings.concurrency && old.fairness == self.settings.fairness {
            return;
        }

        let mut order: Vec<(MessageNumber, MessageGroupSlot)> = self
            .groups
            .iter()
            .map(|(slot, group)| (group.first_ready_number, slot))
            .collect();
        order.sort_unstable();
        self.ring_heads_by_rank = BTreeMap::new();
        for (_, slot) in order {
            self.join_ring(slot);
        }
    }

    /// Sorts the ready messages of each message group again, after strict order has begun or ended.
    /// Does not update the rings.
    fn sort_ready_messages(&mut self) {
        self.groups_with_backlog_count = 0;
        self.groups_by_length = LengthIndexes::default();
        self.ready_count = 0;
        for group in self.groups.values_mut() {
            group.ready_count = 0;
            group.ready_bytes = 0;
            group.ready_behind_first = None;
        }
        // The clone shares the map's blocks.
        for (number, member) in self.grouped_messages.clone().iter() {
            if member.state == GroupedMessageState::Ready {
                self.add_to_group_ready(number, *member);
            }
        }
    }

    /// Whether a message can be delivered without waiting for any settlement: it is in no message
    /// group, or is the first of a message group that has no unsettled or delayed message.
    pub(super) fn is_independent_of_settlements(&self, number: MessageNumber) -> bool {
        let group = self.group_of(number);
        group.is_none_or(|group| group.in_flight_count() == 0 && group.first_ready_number == number)
    }

    /// The numbers of the first messages of the message groups without an unsettled or delayed
    /// message, in the order of their turns. None of them is delivered before a message was taken
    /// from each group ahead of it, unless its own group gets another first message.
    pub(super) fn independent_message_numbers(&self) -> impl Iterator<Item = MessageNumber> {
        self.eligible_group_slots()
            .map(|slot| &self.groups[slot])
            .filter(|group| group.in_flight_count() == 0)
            .map(|group| group.first_ready_number)
    }

    /// The number of the message that the message groups deliver next; `None` if all their ready
    /// messages are blocked. `oldest_ready` returns the number of the oldest ready message in any
    /// message group.
    fn next_deliverable_number(
        &self,
        oldest_ready: impl FnOnce() -> Option<MessageNumber>,
    ) -> Option<MessageNumber> {
        let (rank, &slot) = self.ring_heads_by_rank.first_key_value()?;
        // A newer generation of keys waits until the older ones have no ready message, not even a
        // blocked one.
        if rank.key_generation > 0 {
            let oldest = self.group_of(oldest_ready()?)?;
            if oldest.key_generation != rank.key_generation {
                return None;
            }
        }
        Some(self.groups[slot].first_ready_number)
    }

    /// The message group of the message with this number; `None` if the message is in none.
    fn group_of(&self, number: MessageNumber) -> Option<&MessageGroup> {
        let member = self.grouped_messages.get(number)?;
        Some(&self.groups[member.group_slot])
    }

    /// Whether the concurrency limit allows another delivery from this message group.
    fn is_below_concurrency_limit(&self, group: &MessageGroup) -> bool {
        if self.is_in_strict_order(group) {
            return group.in_flight_count() == 0;
        }
        let is_unlimited = self.settings.concurrency == 0 || group.key.is_empty();
        is_unlimited || group.unsettled_count < self.settings.concurrency
    }

    /// Whether this message group delivers one message at a time, in the order of arrival.
    fn is_in_strict_order(&self, group: &MessageGroup) -> bool {
        self.settings.has_strict_order() && !group.key.is_empty()
    }

    /// The slots of the message groups with this key: at most one for each generation of the
    /// `x-message-group-by` setting.
    fn slots_with_key(&self, key: &str) -> impl Iterator<Item = MessageGroupSlot> {
        let hash = hash_key(key);
        self.slots_by_key_hash
            .range((hash, MessageGroupSlot::MIN)..=(hash, MessageGroupSlot::MAX))
            .map(|(_, slot)| *slot)
            .filter(move |slot| *self.groups[*slot].key == *key)
    }

    /// The slot of the message group with this key, in this generation of keys.
    fn find_group(&self, key: &str, key_generation: u32) -> Option<MessageGroupSlot> {
        self.slots_with_key(key)
            .find(|slot| self.groups[*slot].key_generation == key_generation)
    }

    /// Adds an empty message group, and returns its slot.
    fn insert_group(&mut self, key: Box<str>, key_generation: u32) -> MessageGroupSlot {
        let hash = hash_key(&key);
        self.key_bytes += key.len();
        let slot = self.groups.insert(MessageGroup {
            key,
            key_generation,
            ..MessageGroup::default()
        });
        self.slots_by_key_hash.insert((hash, slot));
        slot
    }

    /// Adds a message to its message group. Does not update the rings.
    fn insert_into_group(&mut self, number: MessageNumber, member: GroupedMessage) {
        self.grouped_messages.insert(number, member);
        self.count_in_group(number, member);
    }

    /// Adds a message to those of its message group that are in its state. Does not update the
    /// rings.
    fn count_in_group(&mut self, number: MessageNumber, member: GroupedMessage) {
        match member.state {
            GroupedMessageState::Ready => self.add_to_group_ready(number, member),
            GroupedMessageState::Unsettled => self.groups[member.group_slot].unsettled_count += 1,
            GroupedMessageState::Delayed => self.groups[member.group_slot].delayed_count += 1,
        }
    }

    /// Removes a message from those of its message group that are in its state. Does not update the
    /// rings.
    fn uncount_in_group(&mut self, number: MessageNumber, member: GroupedMessage) {
        match member.state {
            GroupedMessageState::Ready => self.remove_from_group_ready(number, member),
            GroupedMessageState::Unsettled => self.groups[member.group_slot].unsettled_count -= 1,
            GroupedMessageState::Delayed => self.groups[member.group_slot].delayed_count -= 1,
        }
    }

    /// The place of a message with this number and priority in the message group in `group_slot`.
    fn ready_position(
        &self,
        group_slot: MessageGroupSlot,
        number: MessageNumber,
        priority: u8,
    ) -> ReadyPosition {
        let is_strict = self.is_in_strict_order(&self.groups[group_slot]);
        ReadyPosition {
            precedence: Reverse(if is_strict { 0 } else { priority }),
            number,
            priority,
        }
    }

    /// Adds a message to the ready ones of its message group. Does not update the rings.
    fn add_to_group_ready(&mut self, number: MessageNumber, member: GroupedMessage) {
        let slot = member.group_slot;
        self.remove_from_length_index(slot);

        let mut first = self.ready_position(slot, number, member.priority);
        let group = &self.groups[slot];
        if group.ready_count > 0 {
            let old_first =
                self.ready_position(slot, group.first_ready_number, group.first_ready_priority);
            let behind_first = &mut self.groups[slot].ready_behind_first;
            if behind_first.is_none() {
                self.groups_with_backlog_count += 1;
            }
            behind_first
                .get_or_insert_default()
                .insert(first.max(old_first));
            first = first.min(old_first);
        }

        let group = &mut self.groups[slot];
        group.first_ready_number = first.number;
        group.first_ready_priority = first.priority;
        group.ready_count += 1;
        group.ready_bytes += u64::from(member.payload_len);
        self.ready_count += 1;
        self.add_to_length_index(slot);
    }

    /// Removes a message from the ready ones of its message group. Does not update the rings.
    fn remove_from_group_ready(&mut self, number: MessageNumber, member: GroupedMessage) {
        let slot = member.group_slot;
        self.remove_from_length_index(slot);

        let position = self.ready_position(slot, number, member.priority);
        let group = &mut self.groups[slot];
        group.ready_count -= 1;
        group.ready_bytes -= u64::from(member.payload_len);
        self.ready_count -= 1;

        if let Some(behind_first) = &mut group.ready_behind_first {
            if number == group.first_ready_number {
                let next = behind_first.pop_first().expect("the set is never empty");
                group.first_ready_number = next.number;
                group.first_ready_priority = next.priority;
            } else {
                let was_ready = behind_first.remove(&position);
                assert!(was_ready, "message {number} was not ready");
            }
            if behind_first.is_empty() {
                group.ready_behind_first = None;
                self.groups_with_backlog_count -= 1;
            }
        } else {
            assert_eq!(number, group.first_ready_number, "the message was ready");
        }
        self.add_to_length_index(slot);
    }

    /// The numbers of a message group's ready messages, in the order of delivery.
    fn ready_numbers(&self, slot: MessageGroupSlot) -> impl Iterator<Item = MessageNumber> {
        let group = &self.groups[slot];
        let first = (group.ready_count > 0).then_some(group.first_ready_number);
        let later = group.ready_behind_first.as_deref().into_iter().flatten();
        first
            .into_iter()
            .chain(later.map(|position| position.number))
    }

    /// The number of a message group's oldest ready message, if it has any. Takes one search for
    /// each priority that the group's ready messages have.
    fn oldest_ready_number(&self, slot: MessageGroupSlot) -> Option<MessageNumber> {
        let group = &self.groups[slot];
        if group.ready_count == 0 {
            return None;
        }
        let mut oldest = group.first_ready_number;
        let Some(behind_first) = &group.ready_behind_first else {
            return Some(oldest);
        };
        let mut precedence_max = Some(u8::MAX);
        while let Some(precedence) = precedence_max
            && let Some(position) = behind_first
                .range(ReadyPosition::before(precedence)..)
                .next()
        {
            oldest = oldest.min(position.number);
            precedence_max = position.precedence.0.checked_sub(1);
        }
        Some(oldest)
    }

    /// The rank of the message group in `slot`; `None` if it cannot deliver, because it has no
    /// ready message, or is at its concurrency limit or its rate limit.
    fn rank_if_eligible(&self, slot: MessageGroupSlot) -> Option<DeliveryRank> {
        let group = &self.groups[slot];
        if group.ready_count == 0
            || !self.is_below_concurrency_limit(group)
            || self.key_counts.is_at_limit(&group.key)
        {
            return None;
        }
        let priority = if self.settings.has_strict_order() {
            group.first_ready_priority
        } else {
            0
        };
        let unsettled_count = match self.settings.fairness {
            Fairness::Jobs => 0,
            Fairness::Workers => group.unsettled_count,
        };
        Some(DeliveryRank {
            key_generation: group.key_generation,
            priority: Reverse(priority),
            unsettled_count,
        })
    }

    /// Updates a changed message group's place in the delivery order: moves it to the end of the
    /// circular list for its new rank. If it still has `old_rank`, it keeps its position.
    fn update_ring(&mut self, slot: MessageGroupSlot, old_rank: Option<DeliveryRank>) {
        if self.rank_if_eligible(slot) != old_rank {
            self.move_to_end_of_ring(slot, old_rank);
        }
    }

    /// Takes a message group out of the circular list for `old_rank`, if it had one, and puts it at
    /// the end of the list for its current rank, if it is eligible.
    fn move_to_end_of_ring(&mut self, slot: MessageGroupSlot, old_rank: Option<DeliveryRank>) {
        if let Some(old_rank) = old_rank {
            self.leave_ring(slot, old_rank);
        }
        self.join_ring(slot);
    }

    /// Puts a message group at the end of the circular list for its rank, if it may deliver a
    /// message now.
    fn join_ring(&mut self, slot: MessageGroupSlot) {
        let Some(rank) = self.rank_if_eligible(slot) else {
            return;
        };
        self.groups[slot].joined_ring_at = self.delivery_clock;
        let first = *self.ring_heads_by_rank.entry(rank).or_insert(slot);
        let last = if first == slot {
            slot
        } else {
            self.groups[first].previous_in_ring
        };
        self.link_ring_neighbours(last, slot);
        self.link_ring_neighbours(slot, first);
    }

    /// Takes a message group out of the circular list for `rank`, and removes the list if it is
    /// empty then.
    fn leave_ring(&mut self, slot: MessageGroupSlot, rank: DeliveryRank) {
        let MessageGroup {
            previous_in_ring,
            next_in_ring,
            ..
        } = self.groups[slot];
        self.link_ring_neighbours(previous_in_ring, next_in_ring);

        let first = self.ring_heads_by_rank.get_mut(&rank);
        let first = first.expect("an eligible message group is in a ring");
        if next_in_ring == slot {
            self.ring_heads_by_rank.remove(&rank);
        } else if *first == slot {
            *first = next_in_ring;
        }
    }

    /// Makes the message groups in these two slots neighbours in a circular list.
    fn link_ring_neighbours(&mut self, previous: MessageGroupSlot, next: MessageGroupSlot) {
        self.groups[previous].next_in_ring = next;
        self.groups[next].previous_in_ring = previous;
    }

    /// The slots of the message groups in one circular list, once around from the slot `first`.
    fn ring_slots(&self, first: MessageGroupSlot) -> impl Iterator<Item = MessageGroupSlot> {
        std::iter::successors(Some(first), move |&slot| {
            let next = self.groups[slot].next_in_ring;
            (next != first).then_some(next)
        })
    }

    /// The slots of the message groups that may deliver a message now, the best ranked first.
    fn eligible_group_slots(&self) -> impl Iterator<Item = MessageGroupSlot> {
        self.ring_heads_by_rank
            .values()
            .flat_map(|first| self.ring_slots(*first))
    }

    /// Writes the message groups to a snapshot: their messages, and then the order in which the
    /// groups deliver.
    pub(super) fn write_snapshot(&self, out: &mut Writer) {
        out.put(self.key_generation);
        self.key_counts.write_snapshot(out);

        // The position of each message group in the snapshot, by slot.
        let mut positions = vec![None; self.groups.slot_upper_bound()];
        let mut next_position = 0;
        for (number, member) in self.grouped_messages.iter() {
            let slot = member.group_slot.index();
            let mut key_and_generation = None;
            let position = if let Some(position) = positions[slot] {
                position
            } else {
                let group = &self.groups[member.group_slot];
                key_and_generation = Some((&*group.key, group.key_generation));
                positions[slot] = Some(next_position);
                next_position += 1;
                next_position - 1
            };
            // Together with the `None` below, this is the format of `Writer::put_list`.
            out.put(Some(StoredGroupedMessage {
                number,
                arrived_at_s: member.arrived_at_s,
                payload_len: member.payload_len,
                priority: member.priority,
                group_position: position,
                key_and_generation,
            }));
        }
        out.put(None::<StoredGroupedMessage<'_>>);

        out.put_list(
            self.eligible_group_slots()
                .filter_map(|slot| positions[slot.index()]),
        );
    }

    /// Reads what [`MessageGroups::write_snapshot`] has written. `state_of` returns the state of
    /// the message with a number, or `None` if no message in a message group can have that number.
    pub(super) fn read_snapshot(
        settings: MessageGroupSettings,
        input: &mut Reader<'_>,
        state_of: impl Fn(MessageNumber) -> Option<GroupedMessageState>,
    ) -> Result<Self, Error> {
        let mut groups = Self::new(settings);
        groups.key_generation = input.take()?;
        groups.key_counts = KeyCounts::read_snapshot(groups.settings.rate, input)?;
        groups.read_grouped_messages(input, state_of)?;
        groups.read_rings(input)?;
        Ok(groups)
    }

    /// Reads the message groups and their messages from a snapshot. The message numbers must
    /// ascend, and the generations of their keys must not descend.
    fn read_grouped_messages(
        &mut self,
        input: &mut Reader<'_>,
        state_of: impl Fn(MessageNumber) -> Option<GroupedMessageState>,
    ) -> Result<(), Error> {
        let mut last_number = MessageNumber::MIN;
        let mut last_key_generation = 0;
        while let Some(stored) = input.take_list_item::<StoredGroupedMessage<'_>>()? {
            if let Some((key, key_generation)) = stored.key_and_generation {
                ensure_valid(
                    self.find_group(key, key_generation).is_none(),
                    SNAPSHOT_PART,
                )?;
                let slot = self.insert_group(key.into(), key_generation);
                ensure_valid(
                    slot == MessageGroupSlot::restored(stored.group_position),
                    SNAPSHOT_PART,
                )?;
            }
            let group = self
                .groups
                .get(MessageGroupSlot::restored(stored.group_position));
            let key_generation = group.ok_or(Error::Invalid(SNAPSHOT_PART))?.key_generation;
            ensure_valid(stored.number > last_number, SNAPSHOT_PART)?;
            ensure_valid(
                (last_key_generation..=self.key_generation).contains(&key_generation),
                SNAPSHOT_PART,
            )?;
            let state = state_of(stored.number).ok_or(Error::Invalid(SNAPSHOT_PART))?;

            let member = GroupedMessage {
                group_slot: MessageGroupSlot::restored(stored.group_position),
                arrived_at_s: stored.arrived_at_s,
                payload_len: stored.payload_len,
                priority: stored.priority,
                state,
            };
            self.insert_into_group(stored.number, member);
            last_number = stored.number;
            last_key_generation = key_generation;
        }
        Ok(())
    }

    /// Reads from a snapshot the order in which the message groups deliver. Each group that may
    /// deliver must be listed exactly once.
    fn read_rings(&mut self, input: &mut Reader<'_>) -> Result<(), Error> {
        // Whether each message group is eligible and has not been listed yet, by slot.
        let mut is_expected: Vec<bool> = self
            .groups
            .iter()
            .map(|(slot, _)| self.rank_if_eligible(slot).is_some())
            .collect();
        while let Some(slot) = input
            .take_list_item::<u32>()?
            .map(MessageGroupSlot::restored)
        {
            ensure_valid(is_expected.get(slot.index()) == Some(&true), SNAPSHOT_PART)?;
            is_expected[slot.index()] = false;
            self.join_ring(slot);
        }
        ensure_valid(!is_expected.contains(&true), SNAPSHOT_PART)
    }
}

impl QueueMachine {
    /// The queue's message groups; `None` if it has no `x-message-group-by`.
    #[inline]
    pub(super) fn message_groups(&self) -> Option<&MessageGroups> {
        self.attribute_index.message_groups.as_deref()
    }

    /// Whether a message can be delivered now: it is ready, and neither its message group, a rate
    /// limit nor a pause holds it back.
    #[inline]
    pub(super) fn has_deliverable_message(&self) -> bool {
        if self.forbids_all_deliveries() {
            return false;
        }
        let Some(groups) = self.message_groups() else {
            return !self.ready.is_empty();
        };
        let has_ungrouped = self.ready.len() > groups.ready_count;
        has_ungrouped
            || groups
                .next_deliverable_number(|| self.ready.first_sparse_number())
                .is_some()
    }

    /// Takes the message to deliver next from the ready ones. Returns it with its number.
    #[inline]
    pub(super) fn take_next_deliverable(&mut self) -> Option<(MessageNumber, QueuedMessage)> {
        if self.forbids_all_deliveries() {
            return None;
        }
        if let Some(ungrouped) = self.take_next_ungrouped() {
            return Some(ungrouped);
        }
        let groups = self.message_groups()?;
        let number = groups.next_deliverable_number(|| self.ready.first_sparse_number())?;
        let message = self.ready.remove(number);
        Some((
            number,
            message.expect("the first of a message group is ready"),
        ))
    }

    /// Takes the next of the ready messages that are in no message group. Returns it with its
    /// number.
    #[inline]
    pub(super) fn take_next_ungrouped(&mut self) -> Option<(MessageNumber, QueuedMessage)> {
        let Some(groups) = self.message_groups() else {
            return self.ready.pop();
        };
        if self.ready.len() == groups.ready_count {
            return None;
        }
        // Messages in message groups are numbered with the default priority, after the ungrouped
        // messages of that priority. So if a grouped message is first there, only the other
        // priorities have ungrouped messages.
        let is_member_first = self
            .ready
            .first_sparse_number()
            .is_some_and(|number| groups.contains_message(number));
        if is_member_first {
            self.ready.pop_non_default_priority()
        } else {
            self.ready.pop()
        }
    }

    /// Whether a new message would go to a consumer at once. `key` is the message's key if the
    /// queue has message groups, and the message is known.
    pub(super) fn would_deliver_at_once(&self, key: Option<&str>) -> bool {
        if !self.base.consumers.any_has_credit()
            || self.handover.is_some()
            || self.forbids_all_deliveries()
        {
            return false;
        }
        let Some(groups) = self.message_groups() else {
            return true;
        };
        let Some(key) = key else {
            return self.ready.is_empty();
        };

        let oldest = self
            .ready
            .first_sparse_number()
            .and_then(|number| groups.group_of(number));
        let waits_for_older_generation =
            oldest.is_some_and(|oldest| oldest.key_generation != groups.key_generation);
        let own_slot = groups.find_group(key, groups.key_generation);
        let is_below_limit =
            own_slot.is_none_or(|slot| groups.is_below_concurrency_limit(&groups.groups[slot]));
        !waits_for_older_generation && is_below_limit && !groups.key_counts.is_at_limit(key)
    }

    /// Removes the ready and delayed messages of the message group with this key, up to the limit
    /// for one log entry. Spares those that the previous leader may have delivered before the
    /// commit.
    pub(super) fn purge_message_group(&mut self, key: &str) {
        self.expire_all_due_messages();
        let leased = self
            .handover
            .as_ref()
            .map(|handover| &handover.has_receipt_by_leased_number);
        let purged: Vec<MessageNumber> = self
            .waiting_numbers_with_key(key)
            .filter(|number| !leased.is_some_and(|leased| leased.contains_key(number)))
            .take(self.base.config.internal_limits.expiries_per_entry_max)
            .collect();
        for number in purged {
            let message = self.take_ready_or_delayed(number);
            self.base.remover().remove(
                MessagesToRemove::One(message.log_ref),
                RemovalReason::Purged,
            );
        }
    }

    /// The numbers of the messages with this message group key that no client holds: the ready
    /// ones, and then the delayed ones. Leaves out older generations of keys, in which the same
    /// text means something else.
    pub(super) fn waiting_numbers_with_key(
        &self,
        key: &str,
    ) -> impl Iterator<Item = MessageNumber> {
        let found = self
            .message_groups()
            .and_then(|groups| Some((groups, groups.find_group(key, groups.key_generation)?)));
        found.into_iter().flat_map(move |(groups, slot)| {
            let is_in_group = move |number: &MessageNumber| {
                let member = groups.grouped_messages.get(*number);
                member.is_some_and(|member| member.group_slot == slot)
            };
            let delayed = self
                .delayed
                .iter()
                .map(|(number, _)| number)
                .filter(is_in_group);
            let ready = groups.ready_numbers(slot);
            ready.chain(delayed)
        })
    }
}
