//! The deliveries of one channel that the client has not settled, by delivery tag.
//!
//! Delivery tags only grow, so a deque in tag order is enough. A message that is settled out of
//! order leaves a hole. Holes are removed once there are more of them than messages, so that one
//! message that is never settled does not keep the memory of all later ones.

use std::collections::VecDeque;

use warren_cluster::GroupId;
use warren_machines::metadata::Kind;
use warren_proto::MessageNumber;

use super::NO_CONSUMER;

/// The holes that out-of-order settlements leave are only compacted if there are more than this.
const COMPACTION_HOLES_MIN: usize = 64;
/// The deque does not shrink below this many entries, so that a consumer with a usual prefetch
/// limit never reallocates.
const RETAINED_CAPACITY: usize = 4_096;

/// Selects unsettled deliveries by their delivery tags.
#[derive(Clone, Copy, Debug)]
pub enum TagSelection {
    One(u64),
    /// The delivery with this tag and all earlier ones.
    UpTo(u64),
    /// The deliveries from the first tag to the second, both included, as far as they are
    /// unsettled.
    Range(u64, u64),
    /// The delivery with the second tag, and the earlier ones to the same consumer from the first
    /// tag on.
    SameConsumerRange(u64, u64),
    All,
}

/// A message that was delivered to the client and not settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct UnackedMessage {
    /// Group id of the message's queue.
    pub(super) group: GroupId,
    /// The message's number in the queue.
    pub(super) number: MessageNumber,
    /// The consumer's id; 0 for a get.
    pub(super) consumer: u32,
    /// The queue's type.
    pub(super) queue_kind: Kind,
    /// Whether the message has gone back to its queue already, after a timeout or because the user
    /// has lost the permission. The queue must then not hear of its settlement.
    pub(super) is_requeued: bool,
}

/// A delivery tag with its message.
#[derive(Debug)]
struct TaggedSlot {
    tag: u64,
    /// `None` for a hole: the delivery is settled.
    message: Option<UnackedMessage>,
}

/// A channel's unsettled deliveries, ordered by delivery tag.
#[derive(Debug, Default)]
pub(super) struct UnackedDeliveries {
    entries: VecDeque<TaggedSlot>,
    /// Number of holes in `entries`.
    hole_count: usize,
}

impl UnackedDeliveries {
    /// Number of unsettled messages.
    pub(super) fn len(&self) -> usize {
        self.entries.len() - self.hole_count
    }

    /// The allocated memory, including holes and unused capacity.
    pub(super) fn memory_bytes(&self) -> usize {
        self.entries.capacity() * size_of::<TaggedSlot>()
    }

    fn messages(&self) -> impl Iterator<Item = &UnackedMessage> {
        self.entries
            .iter()
            .filter_map(|entry| entry.message.as_ref())
    }

    /// The consumer id of each unsettled message, without those from a get.
    pub(super) fn consumer_ids(&self) -> impl Iterator<Item = u32> {
        self.messages()
            .map(|message| message.consumer)
            .filter(|consumer| *consumer != NO_CONSUMER)
    }

    /// The group id of the queue of each unsettled message, except for messages that were already
    /// requeued.
    pub(super) fn queue_ids(&self) -> impl Iterator<Item = GroupId> {
        self.messages()
            .filter(|message| !message.is_requeued)
            .map(|message| message.group)
    }

    /// Adds a delivery. `tag` must be higher than all earlier ones.
    pub(super) fn push(&mut self, tag: u64, message: UnackedMessage) {
        assert!(
            self.entries.back().is_none_or(|last| last.tag < tag),
            "delivery tags ascend"
        );
        let message = Some(message);
        self.entries.push_back(TaggedSlot { tag, message });
    }

    /// The position of the first entry with this delivery tag or a higher one. Most clients settle
    /// in order, which needs no search.
    fn lower_bound(&self, tag: u64) -> usize {
        match self.entries.front() {
            Some(first) if first.tag >= tag => 0,
            _ => self.entries.partition_point(|entry| entry.tag < tag),
        }
    }

    /// Whether the delivery with this tag is unsettled.
    pub(super) fn contains(&self, tag: u64) -> bool {
        self.get(tag).is_some()
    }

    fn get(&self, tag: u64) -> Option<&UnackedMessage> {
        let entry = self.entries.get(self.lower_bound(tag))?;
        if entry.tag != tag {
            return None;
        }
        entry.message.as_ref()
    }

    /// Removes the messages that `tags` selects, oldest first, and passes each to `on_taken` with
    /// its tag. Returns how many entries it has visited, holes included.
    pub(super) fn take(
        &mut self,
        tags: TagSelection,
        mut on_taken: impl FnMut(u64, UnackedMessage),
    ) -> usize {
        let (first, last) = match tags {
            TagSelection::One(tag) => (tag, tag),
            TagSelection::UpTo(last) => (0, last),
            TagSelection::Range(first, last) => (first, last),
            TagSelection::SameConsumerRange(first, last) => (first.min(last), last),
            TagSelection::All => (0, u64::MAX),
        };
        let mut only_consumer = None;
        if let TagSelection::SameConsumerRange(..) = tags {
            let Some(message) = self.get(last) else {
                return 0;
            };
            only_consumer = Some(message.consumer);
        }

        self.take_if(first, last, |tag, message| {
            let is_selected = only_consumer.is_none_or(|consumer| consumer == message.consumer);
            if is_selected {
                on_taken(tag, *message);
            }
            is_selected
        })
    }

    /// Passes each message to `visit` with its tag, oldest first, and removes none. Returns how
    /// many entries it has visited, holes included.
    pub(super) fn visit_all(&mut self, mut visit: impl FnMut(u64, &mut UnackedMessage)) -> usize {
        self.take_if(0, u64::MAX, |tag, message| {
            visit(tag, message);
            false
        })
    }

    /// Removes those messages with tags in `first..=last` for which `should_take` returns true.
    /// Returns how many entries it has visited, holes included.
    pub(super) fn take_if(
        &mut self,
        first: u64,
        last: u64,
        mut should_take: impl FnMut(u64, &mut UnackedMessage) -> bool,
    ) -> usize {
        let start = self.lower_bound(first);
        let mut visited = 0;
        for entry in self.entries.range_mut(start..) {
            if entry.tag > last {
                break;
            }
            visited += 1;
            if let Some(message) = &mut entry.message
                && should_take(entry.tag, message)
            {
                entry.message = None;
                self.hole_count += 1;
            }
        }
        self.compact();
        visited
    }

    /// Puts messages that were removed back under their delivery tags, as for a rollback. They may
    /// be given in any order. The other messages are only visited if the holes of these were
    /// compacted meanwhile.
    pub(super) fn restore(&mut self, taken: impl Iterator<Item = (u64, UnackedMessage)>) {
        let mut taken: Vec<_> = taken.collect();
        taken.sort_unstable_by_key(|(tag, _)| *tag);

        let mut without_hole = Vec::new();
        for (tag, message) in taken.into_iter().rev() {
            let message = Some(message);
            let restored = TaggedSlot { tag, message };
            if self.entries.front().is_none_or(|first| tag < first.tag) {
                self.entries.push_front(restored);
            } else if let Ok(hole) = self.entries.binary_search_by_key(&tag, |entry| entry.tag) {
                assert!(
                    self.entries[hole].message.is_none(),
                    "only a removed message is restored"
                );
                self.entries[hole] = restored;
                self.hole_count -= 1;
            } else {
                without_hole.push(restored);
            }
        }

        if !without_hole.is_empty() {
            self.entries.extend(without_hole);
            self.entries
                .make_contiguous()
                .sort_unstable_by_key(|entry| entry.tag);
        }
    }

    /// Removes the holes at the front, and all holes once they outnumber the messages. Frees
    /// capacity that is mostly unused.
    fn compact(&mut self) {
        while self
            .entries
            .front()
            .is_some_and(|first| first.message.is_none())
        {
            self.entries.pop_front();
            self.hole_count -= 1;
        }
        if self.hole_count > COMPACTION_HOLES_MIN && self.hole_count > self.entries.len() / 2 {
            self.entries.retain(|entry| entry.message.is_some());
            self.hole_count = 0;
        }

        let len = self.entries.len();
        if self.entries.capacity() > RETAINED_CAPACITY.max(4 * len) {
            self.entries.shrink_to(RETAINED_CAPACITY.max(2 * len));
        }
    }
}

#[cfg(test)]
mod tests;
