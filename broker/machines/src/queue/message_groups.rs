//! Message groups: decides which message is delivered next, if the queue has `x-message-group-by`.
//!
//! A message group is *eligible* if it has a ready message, and fewer unsettled ones than its
//! concurrency allows. The eligible ones wait in a ring for each [`Rank`]. The next delivery is the
//! first ready message of the first message group in the best ring. A message group whose rank
//! changes goes to the end of its new ring, so equals take turns.
//!
//! The *members*, which are the messages in message groups, are all numbered as if they had the
//! default priority. So their numbers are in the order of their arrival. Messages from before the
//! queue had message groups are no members, and leave first. A change of `x-message-group-by`
//! begins a *keying*, and older keyings leave first too.
//!
//! This is only an index: the queue keeps the messages, and says when one changes its state.

use std::cmp::Reverse;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher as _};

use serde::{Deserialize, Serialize};
use warren_proto::record::Exit;

use super::ready::Message;
use super::{QueueMachine, Unacked};
use crate::base::block_map::BlockMap;
use crate::base::slab::Slab;
use crate::base::snapshot::{Error, Reader, Writer, ensure};
use crate::base::{Grouping, Leaving, TREE_ENTRY};

/// A queue's message groups. Their slots differ between replicas, so no order may depend on them.
#[derive(Clone, Debug)]
pub(super) struct MessageGroups {
    settings: Grouping,
    /// The keying of the messages that arrive now.
    keying: u32,
    /// None is empty.
    groups: Slab<MessageGroup>,
    /// The hash of each key, with its slot.
    by_key: BTreeSet<(u32, u32)>,
    key_bytes: usize,
    /// By message number.
    members: BlockMap<Member>,
    /// The ready members other than the first of each message group, as slot and message number.
    later: BTreeSet<(u32, u64)>,
    ready_len: usize,
    /// The first message group of each ring.
    rings: BTreeMap<Rank, u32>,
}

#[derive(Clone, Debug, Default)]
struct MessageGroup {
    /// Empty for the messages without a key, which have no limit.
    key: Box<str>,
    keying: u32,
    ready: u32,
    /// Members that are delivered, or wait for a delayed retry.
    unsettled: u32,
    /// The number and the priority of the first ready member, if there is one.
    first: u64,
    priority: u8,
    /// Its neighbours in its ring, while it is eligible.
    previous: u32,
    next: u32,
}

/// The lowest is the best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    keying: u32,
    priority: Reverse<u8>,
    unsettled: u32,
}

#[derive(Clone, Copy, Debug, Default)]
struct Member {
    slot: u32,
    /// When it arrived, in seconds since 1970.
    arrived_s: u32,
    priority: u8,
}

/// The hash is only used to find a key, so it may differ between builds. A tenant would need
/// billions of attempts for each key that collides with another.
fn hash(key: &str) -> u32 {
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
            later: BTreeSet::new(),
            ready_len: 0,
            rings: BTreeMap::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.groups.len()
    }

    pub(super) fn members_len(&self) -> usize {
        self.members.len()
    }

    pub(super) fn contains(&self, seq: u64) -> bool {
        self.members.get(seq).is_some()
    }

    /// The key of the message in a publish payload.
    pub(super) fn key_of(&self, payload: &[u8]) -> Box<str> {
        self.settings.by.key(payload)
    }

    /// Approximate memory use in bytes.
    pub(super) fn memory(&self) -> usize {
        const ALLOCATION: usize = 8;
        self.groups.end() * size_of::<MessageGroup>()
            + self.groups.len() * (ALLOCATION + TREE_ENTRY)
            + self.key_bytes
            + self.members.memory()
            + self.later.len() * (size_of::<(u32, u64)>() + TREE_ENTRY)
    }

    /// Adds a message that has arrived, with the highest number so far.
    pub(super) fn add(
        &mut self,
        seq: u64,
        key: Box<str>,
        priority: u8,
        now_ms: u64,
        is_ready: bool,
    ) {
        let slot = self
            .find(&key, self.keying)
            .unwrap_or_else(|| self.insert(key, self.keying));
        let arrived_s = u32::try_from(now_ms / 1_000).unwrap_or(u32::MAX);
        self.change(slot, |groups| {
            groups.add_member(
                seq,
                Member {
                    slot,
                    arrived_s,
                    priority,
                },
                is_ready,
            )
        });
    }

    /// An unsettled message becomes ready again.
    pub(super) fn mark_ready(&mut self, seq: u64) {
        let Some(&member) = self.members.get(seq) else {
            return;
        };
        self.change(member.slot, |groups| {
            groups.groups[member.slot].unsettled -= 1;
            groups.add_ready(seq, member);
        });
    }

    /// A ready message is delivered.
    pub(super) fn mark_unsettled(&mut self, seq: u64) {
        let Some(&Member { slot, .. }) = self.members.get(seq) else {
            return;
        };
        self.change(slot, |groups| {
            groups.groups[slot].unsettled += 1;
            groups.remove_ready(seq, slot);
        });
    }

    /// A message leaves the queue.
    pub(super) fn remove(&mut self, seq: u64, is_ready: bool) {
        let Some(Member { slot, .. }) = self.members.remove(seq) else {
            return;
        };
        self.change(slot, |groups| match is_ready {
            true => groups.remove_ready(seq, slot),
            false => groups.groups[slot].unsettled -= 1,
        });
        if let MessageGroup {
            ready: 0,
            unsettled: 0,
            ..
        } = self.groups[slot]
        {
            let key = self.groups.remove(slot).key;
            self.by_key.remove(&(hash(&key), slot));
            self.key_bytes -= key.len();
        }
    }

    /// A copy with only these messages, all of them unsettled.
    pub(super) fn only(&self, kept: impl Iterator<Item = u64>) -> Self {
        let mut copy = Self {
            keying: self.keying,
            ..Self::new(self.settings.clone())
        };
        for (seq, member) in kept.filter_map(|seq| Some((seq, *self.members.get(seq)?))) {
            let MessageGroup { key, keying, .. } = &self.groups[member.slot];
            let slot = copy
                .find(key, *keying)
                .unwrap_or_else(|| copy.insert(key.clone(), *keying));
            copy.add_member(seq, Member { slot, ..member }, false);
        }
        copy
    }

    /// Changes the settings. Message groups that become eligible join their rings in the order of
    /// their first messages.
    pub(super) fn configure(&mut self, settings: Grouping) {
        self.keying += u32::from(settings.by != self.settings.by);
        if settings.concurrency == self.settings.concurrency {
            self.settings = settings;
            return;
        }
        let held_up = self
            .groups
            .iter()
            .filter(|(slot, group)| group.ready > 0 && self.rank(*slot).is_none());
        let held_up = BTreeMap::from_iter(held_up.map(|(slot, group)| (group.first, slot)));
        let order = Vec::from_iter(self.eligible().chain(held_up.into_values()));
        self.settings = settings;
        self.rings = BTreeMap::new();
        order.into_iter().for_each(|slot| self.join_ring(slot));
    }

    /// Whether a message's delivery depends on no settlement: it is no member, or the first of an
    /// *idle* message group, which has no unsettled message.
    pub(super) fn is_independent(&self, seq: u64) -> bool {
        self.members
            .get(seq)
            .map(|member| &self.groups[member.slot])
            .is_none_or(|group| group.unsettled == 0 && group.first == seq)
    }

    /// The first messages of the idle message groups, the best first. Only a message that is taken
    /// from one of them changes their order.
    pub(super) fn independent(&self) -> impl Iterator<Item = u64> {
        let rings = self.rings.iter().filter(|(rank, _)| rank.unsettled == 0);
        rings
            .flat_map(|(_, first)| self.ring(*first))
            .map(|slot| self.groups[slot].first)
    }

    /// The member to deliver next. `oldest` is the number of the first ready member.
    fn next(&self, oldest: impl FnOnce() -> Option<u64>) -> Option<u64> {
        let (rank, slot) = self.rings.first_key_value()?;
        (rank.keying == 0 || self.keying_of(oldest()?) == Some(rank.keying))
            .then(|| self.groups[*slot].first)
    }

    fn keying_of(&self, seq: u64) -> Option<u32> {
        Some(self.groups[self.members.get(seq)?.slot].keying)
    }

    fn is_below_limit(&self, group: &MessageGroup) -> bool {
        self.settings.concurrency == 0
            || group.unsettled < self.settings.concurrency
            || group.key.is_empty()
    }

    /// The slots of the message groups with this key: one for each keying at most.
    fn slots_of(&self, key: &str) -> impl Iterator<Item = u32> {
        let hash = hash(key);
        self.by_key
            .range((hash, 0)..=(hash, u32::MAX))
            .map(|(_, slot)| *slot)
            .filter(move |slot| *self.groups[*slot].key == *key)
    }

    fn find(&self, key: &str, keying: u32) -> Option<u32> {
        self.slots_of(key)
            .find(|slot| self.groups[*slot].keying == keying)
    }

    fn insert(&mut self, key: Box<str>, keying: u32) -> u32 {
        let hash = hash(&key);
        self.key_bytes += key.len();
        let slot = self.groups.insert(MessageGroup {
            key,
            keying,
            ..MessageGroup::default()
        });
        self.by_key.insert((hash, slot));
        slot
    }

    fn add_member(&mut self, seq: u64, member: Member, is_ready: bool) {
        self.members.insert(seq, member);
        match is_ready {
            true => self.add_ready(seq, member),
            false => self.groups[member.slot].unsettled += 1,
        }
    }

    fn add_ready(&mut self, seq: u64, Member { slot, priority, .. }: Member) {
        let group = &mut self.groups[slot];
        if group.ready > 0 {
            self.later.insert((slot, seq.max(group.first)));
        }
        if group.ready == 0 || seq < group.first {
            group.first = seq;
            group.priority = priority;
        }
        group.ready += 1;
        self.ready_len += 1;
    }

    fn remove_ready(&mut self, seq: u64, slot: u32) {
        let group = &mut self.groups[slot];
        group.ready -= 1;
        self.ready_len -= 1;
        if seq != group.first {
            assert!(
                self.later.remove(&(slot, seq)),
                "message {seq} was not ready"
            );
        } else if group.ready > 0 {
            let next = self
                .later
                .extract_if((slot, 0)..=(slot, u64::MAX), |_| true)
                .next();
            (_, group.first) = next.expect("the message group has counted it");
            group.priority = self
                .members
                .get(group.first)
                .expect("it is a member")
                .priority;
        }
    }

    /// The numbers of a message group's ready members, ascending.
    fn ready_of(&self, slot: u32) -> impl Iterator<Item = u64> {
        let group = &self.groups[slot];
        let later = self.later.range((slot, 0)..=(slot, u64::MAX));
        (group.ready > 0)
            .then_some(group.first)
            .into_iter()
            .chain(later.map(|(_, seq)| *seq))
    }

    /// `None` if the message group is not eligible.
    fn rank(&self, slot: u32) -> Option<Rank> {
        let group @ &MessageGroup {
            keying,
            priority,
            unsettled,
            ready,
            ..
        } = &self.groups[slot];
        (ready > 0 && self.is_below_limit(group)).then_some(Rank {
            keying,
            priority: Reverse(priority),
            unsettled,
        })
    }

    /// Changes a message group. It keeps its turn if it keeps its rank.
    fn change(&mut self, slot: u32, change: impl FnOnce(&mut Self)) {
        let before = self.rank(slot);
        change(self);
        if self.rank(slot) != before {
            before
                .into_iter()
                .for_each(|rank| self.leave_ring(slot, rank));
            self.join_ring(slot);
        }
    }

    /// Puts a message group at the end of its ring, if it is eligible.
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

    fn leave_ring(&mut self, slot: u32, rank: Rank) {
        let MessageGroup { previous, next, .. } = self.groups[slot];
        self.link(previous, next);
        match self.rings.entry(rank) {
            Entry::Occupied(ring) if next == slot => drop(ring.remove()),
            Entry::Occupied(mut ring) if *ring.get() == slot => drop(ring.insert(next)),
            Entry::Occupied(_) => {}
            Entry::Vacant(_) => unreachable!("an eligible message group is in a ring"),
        }
    }

    fn link(&mut self, one: u32, next: u32) {
        self.groups[one].next = next;
        self.groups[next].previous = one;
    }

    fn ring(&self, first: u32) -> impl Iterator<Item = u32> {
        std::iter::successors(Some(first), move |slot| {
            Some(self.groups[*slot].next).filter(|next| *next != first)
        })
    }

    /// The eligible message groups, the best first.
    fn eligible(&self) -> impl Iterator<Item = u32> {
        self.rings.values().flat_map(|first| self.ring(*first))
    }

    /// Writes the members, each message group after its first member, and then the turns. A message
    /// group is named by its position among the others, which is its slot once it is restored.
    pub(super) fn write(&self, out: &mut Writer) {
        let mut positions = vec![None; self.groups.end()];
        let mut written = 0..u32::MAX;
        out.put(self.keying);
        out.list(self.members.iter().map(|(seq, member)| {
            let group = &self.groups[member.slot];
            let position = &mut positions[member.slot as usize];
            let new = position.is_none().then_some((&group.key, group.keying));
            *position = position.or_else(|| written.next());
            (
                seq,
                member.arrived_s,
                member.priority,
                position.unwrap_or_default(),
                new,
            )
        }));
        out.list(self.eligible().filter_map(|slot| positions[slot as usize]));
    }

    /// `is_ready` says whether a message is ready, and is `None` for a number that no member can
    /// have.
    pub(super) fn read(
        settings: Grouping,
        input: &mut Reader<'_>,
        is_ready: impl Fn(u64) -> Option<bool>,
    ) -> Result<Self, Error> {
        const PART: &str = "message groups";
        let mut groups = Self {
            keying: input.take()?,
            ..Self::new(settings)
        };
        let mut last_seq = 0;
        let mut last_keying = 0;
        while let Some((seq, arrived_s, priority, slot, new)) =
            input.item::<(_, _, _, _, Option<(&str, _)>)>()?
        {
            if let Some((key, keying)) = new {
                ensure(
                    groups.find(key, keying).is_none() && groups.insert(key.into(), keying) == slot,
                    PART,
                )?;
            }
            let keying = groups.groups.get(slot).ok_or(Error::Invalid(PART))?.keying;
            ensure(
                seq > last_seq && (last_keying..=groups.keying).contains(&keying),
                PART,
            )?;
            groups.add_member(
                seq,
                Member {
                    slot,
                    arrived_s,
                    priority,
                },
                is_ready(seq).ok_or(Error::Invalid(PART))?,
            );
            last_seq = seq;
            last_keying = keying;
        }
        let mut is_missing = Vec::from_iter(
            groups
                .groups
                .iter()
                .map(|(slot, _)| groups.rank(slot).is_some()),
        );
        while let Some(slot) = input.item::<u32>()? {
            ensure(
                is_missing
                    .get_mut(slot as usize)
                    .is_some_and(std::mem::take),
                PART,
            )?;
            groups.join_ring(slot);
        }
        ensure(!is_missing.contains(&true), PART).map(|()| groups)
    }
}

/// What operators see of a queue's message groups.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MessageGroupList {
    /// Whether messages are ready, and all of them wait behind unsettled ones.
    pub is_held_up: bool,
    /// The largest first.
    pub largest: Vec<ListedMessageGroup>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ListedMessageGroup {
    /// Empty for the messages without a key.
    pub key: String,
    pub ready: u64,
    /// Delivered, or waiting for a delayed retry.
    pub unsettled: u64,
    /// When its oldest message arrived, in seconds since 1970.
    pub oldest_s: u64,
    /// The tag of the consumer that holds the oldest unacked message; empty if that was got with
    /// basic.get.
    pub consumer: Option<String>,
}

impl QueueMachine {
    #[inline]
    pub(super) fn message_groups(&self) -> Option<&MessageGroups> {
        self.attribute_index.message_groups.as_deref()
    }

    /// Whether a ready message may be delivered.
    #[inline]
    pub(super) fn has_next(&self) -> bool {
        self.message_groups()
            .map_or(!self.ready.is_empty(), |groups| {
                self.ready.len() > groups.ready_len
                    || groups.next(|| self.ready.first_sparse()).is_some()
            })
    }

    /// Takes the message to deliver next from the ready ones.
    #[inline]
    pub(super) fn take_next(&mut self) -> Option<(u64, Message)> {
        self.take_ungrouped().or_else(|| {
            let seq = self.message_groups()?.next(|| self.ready.first_sparse())?;
            Some((
                seq,
                self.ready
                    .remove(seq)
                    .expect("the first of a message group is ready"),
            ))
        })
    }

    /// Takes the next of the ready messages that are in no message group.
    #[inline]
    pub(super) fn take_ungrouped(&mut self) -> Option<(u64, Message)> {
        match self.message_groups() {
            Some(groups) if self.ready.len() == groups.ready_len => None,
            Some(groups)
                if self
                    .ready
                    .first_sparse()
                    .is_some_and(|seq| groups.contains(seq)) =>
            {
                self.ready.pop_other()
            }
            _ => self.ready.pop(),
        }
    }

    /// Whether a new message would go to a consumer at once. `key` is its key, if the queue has
    /// message groups.
    pub(super) fn would_deliver(&self, key: Option<&str>) -> bool {
        let is_next = match (self.message_groups(), key) {
            (None, _) => true,
            (Some(_), None) => self.ready.is_empty(),
            (Some(groups), Some(key)) => {
                let oldest = self
                    .ready
                    .first_sparse()
                    .and_then(|seq| groups.keying_of(seq));
                let own = groups
                    .find(key, groups.keying)
                    .map(|slot| &groups.groups[slot]);
                oldest.is_none_or(|oldest| oldest == groups.keying)
                    && own.is_none_or(|own| groups.is_below_limit(own))
            }
        };
        is_next && self.base.consumers.any_credit() && self.handover.is_none()
    }

    /// Removes ready and delayed messages with this key, as many as one entry may. It spares those
    /// that the previous leader may have delivered.
    pub(super) fn purge_message_group(&mut self, key: &str) {
        self.expire_all();
        let is_leased = |seq: &u64| {
            self.handover
                .as_ref()
                .is_some_and(|handover| handover.leased.contains_key(seq))
        };
        let purged = self
            .waiting_with(key)
            .filter(|seq| !is_leased(seq))
            .take(self.base.config.bounds.expired_max);
        for seq in Vec::from_iter(purged) {
            let message = self.remove_waiting(seq);
            self.base
                .exits()
                .remove(Leaving::One(message.log_ref), Exit::Purged);
        }
    }

    /// The numbers of the ready and the delayed messages with this key.
    pub(super) fn waiting_with(&self, key: &str) -> impl Iterator<Item = u64> {
        self.message_groups().into_iter().flat_map(move |groups| {
            let mut slots = Vec::from_iter(groups.slots_of(key));
            slots.sort_by_key(|slot| groups.groups[*slot].keying);
            let has_key = move |seq: &u64| {
                groups
                    .members
                    .get(*seq)
                    .is_some_and(|member| *groups.groups[member.slot].key == *key)
            };
            let delayed = self.delayed.iter().map(|(seq, _)| seq).filter(has_key);
            slots
                .into_iter()
                .flat_map(|slot| groups.ready_of(slot))
                .chain(delayed)
        })
    }

    /// The `count` message groups with the most messages. Looks at all message groups, and all
    /// unsettled messages.
    pub(super) fn list_message_groups(&self, count: usize) -> MessageGroupList {
        let Some(groups) = self.message_groups() else {
            return MessageGroupList::default();
        };
        let mut largest = BTreeSet::new();
        for (slot, group) in groups.groups.iter().take_while(|_| count > 0) {
            let place = (
                Reverse(u64::from(group.ready) + u64::from(group.unsettled)),
                group.first,
                slot,
            );
            if largest.len() < count || largest.last().is_some_and(|last| place < *last) {
                largest.insert(place);
            }
            if largest.len() > count {
                largest.pop_last();
            }
        }
        let arrived_s = |seq| {
            groups
                .members
                .get(seq)
                .map_or(u64::MAX, |member| member.arrived_s.into())
        };
        let mut listed = BTreeMap::from_iter(largest.iter().map(|&(_, _, slot)| {
            let MessageGroup {
                ref key,
                ready,
                unsettled,
                first,
                ..
            } = groups.groups[slot];
            let oldest_s = if ready > 0 {
                arrived_s(first)
            } else {
                u64::MAX
            };
            let ready = ready.into();
            let unsettled = unsettled.into();
            (
                slot,
                ListedMessageGroup {
                    key: key.to_string(),
                    ready,
                    unsettled,
                    oldest_s,
                    consumer: None,
                },
            )
        }));
        let unacked = self
            .unacked
            .iter()
            .map(|(seq, unacked)| (seq, Some(unacked.consumer)));
        for (seq, consumer) in unacked.chain(self.delayed.iter().map(|(seq, _)| (seq, None))) {
            let Some(group) = groups
                .members
                .get(seq)
                .and_then(|member| listed.get_mut(&member.slot))
            else {
                continue;
            };
            group.oldest_s = group.oldest_s.min(arrived_s(seq));
            if group.consumer.is_none() {
                group.consumer = consumer.map(|slot| self.consumer_tag(slot));
            }
        }
        let largest = largest
            .iter()
            .filter_map(|(_, _, slot)| listed.remove(slot))
            .collect();
        MessageGroupList {
            is_held_up: self.is_held_up(),
            largest,
        }
    }

    /// Empty for a basic.get.
    pub(super) fn consumer_tag(&self, slot: u32) -> String {
        if slot == Unacked::GET {
            String::new()
        } else {
            self.base.consumers.get(slot).attach.tag.clone()
        }
    }
}
