//! Message groups: decides which message is delivered next, if the queue has `x-message-group-by`.
//!
//! A *message group* is the messages that have the same key. It is *eligible* if it has a ready
//! message, and fewer unsettled ones than its concurrency allows; otherwise its ready messages are
//! *held up*. The eligible ones wait in a *ring*, a circular list, for each [`Rank`]. The next
//! delivery is the first ready message of the first message group in the best ring. A message group
//! whose rank changes goes to the end of its new ring, so those with equal ranks alternate.
//!
//! The *members*, which are the messages in message groups, are all numbered as if they had the
//! default priority. So their numbers are in the order of their arrival. Messages from before the
//! queue had message groups are no members, and leave first. A change of `x-message-group-by`
//! begins a new *keying*: a generation of keys. The messages of older keyings leave first too.
//!
//! This is only an index: the queue keeps the messages, and says when one changes its state.

mod listing;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher as _};

use serde::{Deserialize, Serialize};
use warren_proto::record::Exit;

pub use self::listing::{ListedMessageGroup, MessageGroupList};
use super::QueueMachine;
use super::ready::Message;
use crate::base::block_map::BlockMap;
use crate::base::slab::Slab;
use crate::base::snapshot::{Error, Reader, Writer, ensure};
use crate::base::{Grouping, Leaving, TREE_ENTRY};

/// The name of the message groups in errors about a snapshot.
const SNAPSHOT_PART: &str = "message groups";

/// A queue's message groups: the sets of its messages that have the same key. Each is stored under
/// a small number, its *slot*. Slots differ between replicas, so no order may depend on them.
#[derive(Clone, Debug)]
pub(super) struct MessageGroups {
    settings: Grouping,
    /// The generation of keys (*keying*) of the messages that arrive now: how often
    /// `x-message-group-by` has changed.
    keying: u32,
    /// The message groups by slot. None is empty.
    groups: Slab<MessageGroup>,
    /// `(hash of the key, slot)` of each message group.
    by_key: BTreeSet<(u32, u32)>,
    /// The total length of the keys, in bytes.
    key_bytes: usize,
    /// The messages that are in a message group (the *members*), by message number.
    members: BlockMap<Member>,
    /// `(slot, message number)` of each ready message other than the first of its message group.
    later_ready: BTreeSet<(u32, u64)>,
    /// The number of ready messages in all message groups.
    ready_len: usize,
    /// The message groups that may deliver now form a circular list (*ring*) for each rank. This
    /// has the slot of the first message group of each ring.
    rings: BTreeMap<Rank, u32>,
}

/// The messages that have the same key, and arrived under the same `x-message-group-by` setting.
#[derive(Clone, Debug, Default)]
struct MessageGroup {
    /// Empty for the messages without a key, whose concurrency is not limited.
    key: Box<str>,
    /// The generation of the `x-message-group-by` setting under which the messages arrived.
    keying: u32,
    /// The number of the group's messages that are ready.
    ready: u32,
    /// The number of the group's messages that are delivered, or wait for a delayed retry.
    unsettled: u32,
    /// The number of the group's first ready message, if there is one.
    first: u64,
    /// The priority of the group's first ready message, if there is one.
    priority: u8,
    /// The slot of the previous message group in the circular list of this one's rank. Only valid
    /// while this group may deliver.
    previous: u32,
    /// The slot of the next message group in the circular list of this one's rank. Only valid while
    /// this group may deliver.
    next: u32,
}

/// Decides which message group delivers first: the one with the lowest rank. That is the oldest
/// generation of keys (`keying`), then the highest priority, then the fewest unsettled messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    keying: u32,
    priority: Reverse<u8>,
    unsettled: u32,
}

/// A message in a message group.
#[derive(Clone, Copy, Debug, Default)]
struct Member {
    /// The slot of the message group.
    slot: u32,
    /// When the message arrived, in seconds since 1970.
    arrived_s: u32,
    priority: u8,
}

/// The state of a message, as far as its message group cares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MemberState {
    Ready,
    /// Delivered and not settled, or waiting for a delayed retry.
    Unsettled,
}

/// A message of a message group, as a snapshot stores it. The order of the fields is part of the
/// format.
#[derive(Serialize, Deserialize)]
struct StoredMember<'a> {
    seq: u64,
    arrived_s: u32,
    priority: u8,
    /// The position of the message group in the snapshot, which is its slot once it is restored.
    group: u32,
    /// The key of the message group and that key's generation. Only stored with the group's first
    /// message.
    #[serde(borrow)]
    new_group: Option<(&'a str, u32)>,
}

/// Hashes a key. The hash is only used to find the key, so it may differ between builds. A tenant
/// would need billions of attempts for each key that collides with another.
fn hash_key(key: &str) -> u32 {
    let mut hasher = DefaultHasher::new();
    hasher.write(key.as_bytes());
    hasher.finish() as u32
}

impl MessageGroups {
    pub(super) fn new(settings: Grouping) -> Self {
        Self {
            settings,
            keying: 0,
            groups: Slab::new(),
            by_key: BTreeSet::new(),
            key_bytes: 0,
            members: BlockMap::new(),
            later_ready: BTreeSet::new(),
            ready_len: 0,
            rings: BTreeMap::new(),
        }
    }

    /// The number of message groups.
    pub(super) fn len(&self) -> usize {
        self.groups.len()
    }

    /// The number of messages in all message groups.
    pub(super) fn members_len(&self) -> usize {
        self.members.len()
    }

    /// Whether the message with this number is in a message group.
    pub(super) fn contains(&self, seq: u64) -> bool {
        self.members.get(seq).is_some()
    }

    /// The key that decides the message group of the message in this publish payload.
    pub(super) fn key_of(&self, payload: &[u8]) -> Box<str> {
        self.settings.by.key(payload)
    }

    /// Approximate memory use in bytes.
    pub(super) fn memory(&self) -> usize {
        const KEY_ALLOCATION_BYTES: usize = 8;
        self.groups.end() * size_of::<MessageGroup>()
            + self.groups.len() * (KEY_ALLOCATION_BYTES + TREE_ENTRY)
            + self.key_bytes
            + self.members.memory()
            + self.later_ready.len() * (size_of::<(u32, u64)>() + TREE_ENTRY)
    }

    /// Adds a message that has just arrived. Its number `seq` must be the highest so far.
    pub(super) fn add(
        &mut self,
        seq: u64,
        key: Box<str>,
        priority: u8,
        now_ms: u64,
        state: MemberState,
    ) {
        let slot = match self.find_group(&key, self.keying) {
            Some(slot) => slot,
            None => self.insert_group(key, self.keying),
        };
        let member = Member {
            slot,
            arrived_s: u32::try_from(now_ms / 1_000).unwrap_or(u32::MAX),
            priority,
        };
        let old_rank = self.rank(slot);
        self.add_member(seq, member, state);
        self.update_ring(slot, old_rank);
    }

    /// Records that an unsettled message is ready again. Ignores a message that is in no message
    /// group.
    pub(super) fn mark_ready(&mut self, seq: u64) {
        let Some(&member) = self.members.get(seq) else {
            return;
        };
        let old_rank = self.rank(member.slot);
        self.groups[member.slot].unsettled -= 1;
        self.add_ready(seq, member);
        self.update_ring(member.slot, old_rank);
    }

    /// Records that a ready message is delivered. Ignores a message that is in no message group.
    pub(super) fn mark_unsettled(&mut self, seq: u64) {
        let Some(&Member { slot, .. }) = self.members.get(seq) else {
            return;
        };
        let old_rank = self.rank(slot);
        self.groups[slot].unsettled += 1;
        self.remove_ready(seq, slot);
        self.update_ring(slot, old_rank);
    }

    /// Removes a message that leaves the queue from the given state, and its message group if that
    /// is empty then. Ignores a message that is in no message group.
    pub(super) fn remove(&mut self, seq: u64, state: MemberState) {
        let Some(Member { slot, .. }) = self.members.remove(seq) else {
            return;
        };
        let old_rank = self.rank(slot);
        match state {
            MemberState::Ready => self.remove_ready(seq, slot),
            MemberState::Unsettled => self.groups[slot].unsettled -= 1,
        }
        self.update_ring(slot, old_rank);

        let group = &self.groups[slot];
        if group.ready == 0 && group.unsettled == 0 {
            let key = self.groups.remove(slot).key;
            let was_indexed = self.by_key.remove(&(hash_key(&key), slot));
            assert!(was_indexed, "each message group can be found by its key");
            self.key_bytes -= key.len();
        }
    }

    /// Returns a copy that has only the messages with these numbers, all of them unsettled.
    pub(super) fn copy_only(&self, kept: &[u64]) -> Self {
        let mut copy = Self {
            keying: self.keying,
            ..Self::new(self.settings.clone())
        };
        for &seq in kept {
            let Some(&member) = self.members.get(seq) else {
                continue;
            };
            let group = &self.groups[member.slot];
            let slot = match copy.find_group(&group.key, group.keying) {
                Some(slot) => slot,
                None => copy.insert_group(group.key.clone(), group.keying),
            };
            copy.add_member(seq, Member { slot, ..member }, MemberState::Unsettled);
        }
        copy
    }

    /// Changes the settings of the message groups. Groups that a higher concurrency unblocks line
    /// up for delivery in the order of their first messages.
    pub(super) fn configure(&mut self, settings: Grouping) {
        if settings.by != self.settings.by {
            self.keying += 1;
        }
        if settings.concurrency == self.settings.concurrency {
            self.settings = settings;
            return;
        }

        // Rebuild the rings. The message groups that are eligible now keep their order.
        let mut held_up = BTreeMap::new();
        for (slot, group) in self.groups.iter() {
            if group.ready > 0 && self.rank(slot).is_none() {
                held_up.insert(group.first, slot);
            }
        }
        let order: Vec<u32> = self.eligible().chain(held_up.into_values()).collect();
        self.settings = settings;
        self.rings = BTreeMap::new();
        for slot in order {
            self.join_ring(slot);
        }
    }

    /// Whether a message can be delivered without waiting for any settlement: it is in no message
    /// group, or is the first of a message group that has no unsettled message.
    pub(super) fn is_independent(&self, seq: u64) -> bool {
        let group = self.group_of(seq);
        group.is_none_or(|group| group.unsettled == 0 && group.first == seq)
    }

    /// The numbers of the first messages of the message groups without an unsettled message, the
    /// best ranked first. Their order changes only if a message is taken from one of them.
    pub(super) fn independent(&self) -> impl Iterator<Item = u64> {
        let rings = self.rings.iter().filter(|(rank, _)| rank.unsettled == 0);
        rings
            .flat_map(|(_, first)| self.ring(*first))
            .map(|slot| self.groups[slot].first)
    }

    /// The number of the message that the message groups deliver next; `None` if all their ready
    /// messages are blocked. `oldest_ready` returns the number of the oldest ready message in any
    /// message group.
    fn next_member(&self, oldest_ready: impl FnOnce() -> Option<u64>) -> Option<u64> {
        let (rank, &slot) = self.rings.first_key_value()?;
        // A newer generation of keys waits until the older ones have no ready message, not even a
        // blocked one.
        if rank.keying > 0 {
            let oldest = self.group_of(oldest_ready()?)?;
            if oldest.keying != rank.keying {
                return None;
            }
        }
        Some(self.groups[slot].first)
    }

    /// The message group of the message with this number; `None` if the message is in none.
    fn group_of(&self, seq: u64) -> Option<&MessageGroup> {
        let member = self.members.get(seq)?;
        Some(&self.groups[member.slot])
    }

    /// Whether the concurrency limit allows another delivery from this message group.
    fn is_below_limit(&self, group: &MessageGroup) -> bool {
        let is_unlimited = self.settings.concurrency == 0 || group.key.is_empty();
        is_unlimited || group.unsettled < self.settings.concurrency
    }

    /// The slots of the message groups with this key: at most one for each generation of the
    /// `x-message-group-by` setting.
    fn slots_with_key(&self, key: &str) -> impl Iterator<Item = u32> {
        let hash = hash_key(key);
        self.by_key
            .range((hash, 0)..=(hash, u32::MAX))
            .map(|(_, slot)| *slot)
            .filter(move |slot| *self.groups[*slot].key == *key)
    }

    /// The slot of the message group with this key, in this generation of keys.
    fn find_group(&self, key: &str, keying: u32) -> Option<u32> {
        self.slots_with_key(key)
            .find(|slot| self.groups[*slot].keying == keying)
    }

    /// Adds an empty message group, and returns its slot.
    fn insert_group(&mut self, key: Box<str>, keying: u32) -> u32 {
        let hash = hash_key(&key);
        self.key_bytes += key.len();
        let slot = self.groups.insert(MessageGroup {
            key,
            keying,
            ..MessageGroup::default()
        });
        self.by_key.insert((hash, slot));
        slot
    }

    /// Adds a message to its message group. Does not update the delivery order of the groups
    /// (`rings`).
    fn add_member(&mut self, seq: u64, member: Member, state: MemberState) {
        self.members.insert(seq, member);
        match state {
            MemberState::Ready => self.add_ready(seq, member),
            MemberState::Unsettled => self.groups[member.slot].unsettled += 1,
        }
    }

    /// Adds a message to the ready ones of its message group. Does not update the delivery order of
    /// the groups (`rings`).
    fn add_ready(&mut self, seq: u64, member: Member) {
        let group = &mut self.groups[member.slot];
        // The lower of the two numbers is the first member; the higher one is a later member.
        if group.ready > 0 {
            self.later_ready.insert((member.slot, seq.max(group.first)));
        }
        if group.ready == 0 || seq < group.first {
            group.first = seq;
            group.priority = member.priority;
        }
        group.ready += 1;
        self.ready_len += 1;
    }

    /// Removes a message from the ready ones of the message group in `slot`. Does not update the
    /// delivery order of the groups (`rings`).
    fn remove_ready(&mut self, seq: u64, slot: u32) {
        let group = &mut self.groups[slot];
        group.ready -= 1;
        self.ready_len -= 1;

        if seq != group.first {
            let was_ready = self.later_ready.remove(&(slot, seq));
            assert!(was_ready, "message {seq} was not ready");
        } else if group.ready > 0 {
            // The lowest of the later members becomes the first.
            let of_group = (slot, 0)..=(slot, u64::MAX);
            let lowest = self.later_ready.extract_if(of_group, |_| true).next();
            let (_, first) = lowest.expect("the message group has counted it");
            group.first = first;
            group.priority = self.members.get(first).expect("it is a member").priority;
        }
    }

    /// The numbers of a message group's ready messages, ascending.
    fn ready_members(&self, slot: u32) -> impl Iterator<Item = u64> {
        let group = &self.groups[slot];
        let first = (group.ready > 0).then_some(group.first);
        let later = self.later_ready.range((slot, 0)..=(slot, u64::MAX));
        first.into_iter().chain(later.map(|(_, seq)| *seq))
    }

    /// The rank of the message group in `slot`; `None` if it cannot deliver, because it has no
    /// ready message or is at its concurrency limit.
    fn rank(&self, slot: u32) -> Option<Rank> {
        let group = &self.groups[slot];
        if group.ready == 0 || !self.is_below_limit(group) {
            return None;
        }
        Some(Rank {
            keying: group.keying,
            priority: Reverse(group.priority),
            unsettled: group.unsettled,
        })
    }

    /// Updates a changed message group's place in the delivery order: moves it to the end of the
    /// circular list for its new rank. If it still has `old_rank`, it keeps its position.
    fn update_ring(&mut self, slot: u32, old_rank: Option<Rank>) {
        if self.rank(slot) == old_rank {
            return;
        }
        if let Some(old_rank) = old_rank {
            self.leave_ring(slot, old_rank);
        }
        self.join_ring(slot);
    }

    /// Puts a message group at the end of the circular list for its rank, if it may deliver a
    /// message now.
    fn join_ring(&mut self, slot: u32) {
        let Some(rank) = self.rank(slot) else { return };
        let first = *self.rings.entry(rank).or_insert(slot);
        let last = if first == slot {
            slot
        } else {
            self.groups[first].previous
        };
        self.link(last, slot);
        self.link(slot, first);
    }

    /// Takes a message group out of the circular list for `rank`, and removes the list if it is
    /// empty then.
    fn leave_ring(&mut self, slot: u32, rank: Rank) {
        let MessageGroup { previous, next, .. } = self.groups[slot];
        self.link(previous, next);

        let first = self.rings.get_mut(&rank);
        let first = first.expect("an eligible message group is in a ring");
        if next == slot {
            self.rings.remove(&rank);
        } else if *first == slot {
            *first = next;
        }
    }

    /// Makes the message groups in these two slots neighbours in a circular list.
    fn link(&mut self, previous: u32, next: u32) {
        self.groups[previous].next = next;
        self.groups[next].previous = previous;
    }

    /// The slots of the message groups in one circular list, once around from the slot `first`.
    fn ring(&self, first: u32) -> impl Iterator<Item = u32> {
        std::iter::successors(Some(first), move |&slot| {
            let next = self.groups[slot].next;
            (next != first).then_some(next)
        })
    }

    /// The slots of the message groups that may deliver a message now, the best ranked first.
    fn eligible(&self) -> impl Iterator<Item = u32> {
        self.rings.values().flat_map(|first| self.ring(*first))
    }

    /// Writes the message groups to a snapshot: their messages, and then the order in which the
    /// groups deliver.
    pub(super) fn write(&self, out: &mut Writer) {
        out.put(self.keying);

        // The position of each message group in the snapshot, by slot.
        let mut positions = vec![None; self.groups.end()];
        let mut next_position = 0;
        for (seq, member) in self.members.iter() {
            let slot = member.slot as usize;
            let mut new_group = None;
            let position = if let Some(position) = positions[slot] {
                position
            } else {
                let group = &self.groups[member.slot];
                new_group = Some((&*group.key, group.keying));
                positions[slot] = Some(next_position);
                next_position += 1;
                next_position - 1
            };
            // Together with the `None` below, this is the format of `Writer::list`.
            out.put(Some(StoredMember {
                seq,
                arrived_s: member.arrived_s,
                priority: member.priority,
                group: position,
                new_group,
            }));
        }
        out.put(None::<StoredMember<'_>>);

        out.list(self.eligible().filter_map(|slot| positions[slot as usize]));
    }

    /// Reads what [`MessageGroups::write`] has written. `state_of` returns the state of the message
    /// with a number, or `None` if no message in a message group can have that number.
    pub(super) fn read(
        settings: Grouping,
        input: &mut Reader<'_>,
        state_of: impl Fn(u64) -> Option<MemberState>,
    ) -> Result<Self, Error> {
        let mut groups = Self::new(settings);
        groups.keying = input.take()?;
        groups.read_members(input, state_of)?;
        groups.read_rings(input)?;
        Ok(groups)
    }

    /// Reads the message groups and their messages from a snapshot. The message numbers must
    /// ascend, and the generations of their keys must not descend.
    fn read_members(
        &mut self,
        input: &mut Reader<'_>,
        state_of: impl Fn(u64) -> Option<MemberState>,
    ) -> Result<(), Error> {
        let mut last_seq = 0;
        let mut last_keying = 0;
        while let Some(stored) = input.item::<StoredMember<'_>>()? {
            if let Some((key, keying)) = stored.new_group {
                ensure(self.find_group(key, keying).is_none(), SNAPSHOT_PART)?;
                let slot = self.insert_group(key.into(), keying);
                ensure(slot == stored.group, SNAPSHOT_PART)?;
            }
            let group = self.groups.get(stored.group);
            let keying = group.ok_or(Error::Invalid(SNAPSHOT_PART))?.keying;
            ensure(stored.seq > last_seq, SNAPSHOT_PART)?;
            ensure((last_keying..=self.keying).contains(&keying), SNAPSHOT_PART)?;
            let state = state_of(stored.seq).ok_or(Error::Invalid(SNAPSHOT_PART))?;

            let member = Member {
                slot: stored.group,
                arrived_s: stored.arrived_s,
                priority: stored.priority,
            };
            self.add_member(stored.seq, member, state);
            last_seq = stored.seq;
            last_keying = keying;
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
            .map(|(slot, _)| self.rank(slot).is_some())
            .collect();
        while let Some(slot) = input.item::<u32>()? {
            ensure(is_expected.get(slot as usize) == Some(&true), SNAPSHOT_PART)?;
            is_expected[slot as usize] = false;
            self.join_ring(slot);
        }
        ensure(!is_expected.contains(&true), SNAPSHOT_PART)
    }
}

impl QueueMachine {
    /// The queue's message groups; `None` if it has no `x-message-group-by`.
    #[inline]
    pub(super) fn message_groups(&self) -> Option<&MessageGroups> {
        self.attribute_index.message_groups.as_deref()
    }

    /// Whether a message can be delivered now: it is ready, and is not blocked by its message
    /// group.
    #[inline]
    pub(super) fn has_next(&self) -> bool {
        let Some(groups) = self.message_groups() else {
            return !self.ready.is_empty();
        };
        let has_ungrouped = self.ready.len() > groups.ready_len;
        has_ungrouped || groups.next_member(|| self.ready.first_sparse()).is_some()
    }

    /// Takes the message to deliver next from the ready ones. Returns it with its number.
    #[inline]
    pub(super) fn take_next(&mut self) -> Option<(u64, Message)> {
        if let Some(ungrouped) = self.take_ungrouped() {
            return Some(ungrouped);
        }
        let groups = self.message_groups()?;
        let seq = groups.next_member(|| self.ready.first_sparse())?;
        let message = self.ready.remove(seq);
        Some((seq, message.expect("the first of a message group is ready")))
    }

    /// Takes the next of the ready messages that are in no message group. Returns it with its
    /// number.
    #[inline]
    pub(super) fn take_ungrouped(&mut self) -> Option<(u64, Message)> {
        let Some(groups) = self.message_groups() else {
            return self.ready.pop();
        };
        if self.ready.len() == groups.ready_len {
            return None;
        }
        // Messages in message groups are numbered with the default priority, after the ungrouped
        // messages of that priority. So if a grouped message is first there, only the other
        // priorities have ungrouped messages.
        let is_member_first = self
            .ready
            .first_sparse()
            .is_some_and(|seq| groups.contains(seq));
        if is_member_first {
            self.ready.pop_non_default()
        } else {
            self.ready.pop()
        }
    }

    /// Whether a new message would go to a consumer at once. `key` is the message's key if the
    /// queue has message groups, and the message is known.
    pub(super) fn would_deliver(&self, key: Option<&str>) -> bool {
        if !self.base.consumers.any_credit() || self.handover.is_some() {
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
            .first_sparse()
            .and_then(|seq| groups.group_of(seq));
        let waits_for_older_keying = oldest.is_some_and(|oldest| oldest.keying != groups.keying);
        let own_slot = groups.find_group(key, groups.keying);
        let is_below_limit =
            own_slot.is_none_or(|slot| groups.is_below_limit(&groups.groups[slot]));
        !waits_for_older_keying && is_below_limit
    }

    /// Removes the ready and delayed messages of the message groups with this key, up to the limit
    /// for one log entry. Spares those that the previous leader may have delivered before the
    /// commit.
    pub(super) fn purge_message_group(&mut self, key: &str) {
        self.expire_all();
        let leased = self.handover.as_ref().map(|handover| &handover.leased);
        let purged: Vec<u64> = self
            .waiting_with(key)
            .filter(|seq| !leased.is_some_and(|leased| leased.contains_key(seq)))
            .take(self.base.config.bounds.expired_max)
            .collect();
        for seq in purged {
            let message = self.remove_waiting(seq);
            self.base
                .exits()
                .remove(Leaving::One(message.log_ref), Exit::Purged);
        }
    }

    /// The numbers of the messages with this message group key that no client holds: the ready
    /// ones, oldest generation of keys first, and then the delayed ones.
    pub(super) fn waiting_with(&self, key: &str) -> impl Iterator<Item = u64> {
        self.message_groups().into_iter().flat_map(move |groups| {
            let mut slots: Vec<u32> = groups.slots_with_key(key).collect();
            slots.sort_by_key(|slot| groups.groups[*slot].keying);
            let ready = slots
                .into_iter()
                .flat_map(|slot| groups.ready_members(slot));

            let has_key = move |seq: &u64| {
                groups
                    .group_of(*seq)
                    .is_some_and(|group| *group.key == *key)
            };
            let delayed = self.delayed.iter().map(|(seq, _)| seq).filter(has_key);
            ready.chain(delayed)
        })
    }
}
