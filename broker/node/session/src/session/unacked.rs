//! The deliveries of one channel that the client has not settled, by delivery tag.
//!
//! Delivery tags only grow, so a deque in tag order is enough. A message that is settled out of
//! order leaves a hole. Holes are removed once there are more of them than messages, so that one
//! message that is never settled does not keep the memory of all later ones.

use std::collections::VecDeque;

use warren_machines::metadata::Kind;

/// The gaps that out-of-order settlements leave are only compacted if there are more than this.
const HOLES_MIN: usize = 64;
/// The deque does not shrink below this many entries, so that a consumer with a usual prefetch
/// limit never reallocates.
const CAPACITY_KEPT: usize = 4_096;

/// Selects unsettled deliveries by their delivery tags.
#[derive(Clone, Copy, Debug)]
pub enum Tags {
    One(u64),
    /// The delivery with this tag and all earlier ones.
    Through(u64),
    /// The deliveries from the first tag to the second, both included, as far as they are
    /// unsettled.
    Range(u64, u64),
    /// The delivery with the second tag, and the earlier ones to the same consumer from the first
    /// tag on.
    OfConsumer(u64, u64),
    All,
}

/// A message that was delivered to the client and not settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct UnackedMessage {
    /// Group id of the message's queue.
    pub(super) group: u64,
    /// The message's number in the queue.
    pub(super) seq: u64,
    /// The consumer's id; 0 for a get.
    pub(super) consumer: u32,
    /// The queue's type.
    pub(super) kind: Kind,
    /// The message has gone back to its queue already, so the queue must not hear of its
    /// settlement.
    pub(super) is_timed_out: bool,
}

/// A channel's unsettled deliveries, ordered by delivery tag.
#[derive(Debug, Default)]
pub(super) struct Unacked {
    /// Delivery tags and messages; `None`: a hole.
    entries: VecDeque<(u64, Option<UnackedMessage>)>,
    /// Number of holes in `entries`.
    holes: usize,
}

impl Unacked {
    /// Number of unsettled messages.
    pub(super) fn len(&self) -> usize {
        self.entries.len() - self.holes
    }

    /// The allocated memory, including holes and unused capacity.
    pub(super) fn bytes(&self) -> usize {
        self.entries.capacity() * size_of::<(u64, Option<UnackedMessage>)>()
    }

    /// The consumer id of each unsettled message, without those from a get.
    pub(super) fn consumers(&self) -> impl Iterator<Item = u32> {
        let message = self.entries.iter().filter_map(|(_, message)| *message);
        message
            .map(|message| message.consumer)
            .filter(|consumer| *consumer > 0)
    }

    /// The group id of the queue of each unsettled message that has not gone back to it.
    pub(super) fn groups(&self) -> impl Iterator<Item = u64> {
        self.entries
            .iter()
            .filter_map(|(_, message)| message.filter(|it| !it.is_timed_out))
            .map(|it| it.group)
    }

    /// Adds a delivery. `tag` must be higher than all earlier ones.
    pub(super) fn push(&mut self, tag: u64, message: UnackedMessage) {
        assert!(
            self.entries.back().is_none_or(|(last, _)| *last < tag),
            "delivery tags ascend"
        );
        self.entries.push_back((tag, Some(message)));
    }

    /// Where the entries from this delivery tag on begin. Most clients settle in order, which needs
    /// no search.
    fn start(&self, first: u64) -> usize {
        match self.entries.front() {
            Some((tag, _)) if *tag >= first => 0,
            _ => self.entries.partition_point(|(tag, _)| *tag < first),
        }
    }

    /// Whether the delivery with this tag is unsettled.
    pub(super) fn contains(&self, tag: u64) -> bool {
        self.get(tag).is_some()
    }

    fn get(&self, tag: u64) -> Option<&UnackedMessage> {
        self.entries
            .get(self.start(tag))
            .filter(|(found, _)| *found == tag)?
            .1
            .as_ref()
    }

    /// Removes messages, oldest first. Returns how many entries it has visited, holes included.
    pub(super) fn take(&mut self, tags: Tags, mut each: impl FnMut(u64, UnackedMessage)) -> usize {
        let (first, last, consumer) = match tags {
            Tags::One(tag) => (tag, tag, None),
            Tags::Through(last) => (0, last, None),
            Tags::Range(first, last) => (first, last, None),
            Tags::OfConsumer(first, last) => match self.get(last) {
                Some(message) => (first.min(last), last, Some(message.consumer)),
                None => return 0,
            },
            Tags::All => (0, u64::MAX, None),
        };
        self.take_if(first, last, |tag, message| {
            let is_selected = consumer.is_none_or(|consumer| consumer == message.consumer);
            if is_selected {
                each(tag, *message);
            }
            is_selected
        })
    }

    /// Removes those messages with tags in `first..=last` for which `take` returns true. Returns
    /// how many entries it has visited, holes included.
    pub(super) fn take_if(
        &mut self,
        first: u64,
        last: u64,
        mut take: impl FnMut(u64, &mut UnackedMessage) -> bool,
    ) -> usize {
        let start = self.start(first);
        let mut visited = 0;
        for (tag, message) in self
            .entries
            .range_mut(start..)
            .take_while(|(tag, _)| *tag <= last)
        {
            self.holes += usize::from(message.take_if(|message| take(*tag, message)).is_some());
            visited += 1;
        }
        self.trim();
        visited
    }

    /// Puts removed messages back, in any order. The other messages are only visited if holes were
    /// compacted meanwhile.
    pub(super) fn restore(&mut self, taken: impl Iterator<Item = (u64, UnackedMessage)>) {
        let mut taken: Vec<_> = taken.collect();
        taken.sort_unstable_by_key(|(tag, _)| *tag);
        let mut compacted = Vec::new();
        for (tag, message) in taken.into_iter().rev() {
            if self.entries.front().is_none_or(|(first, _)| tag < *first) {
                self.entries.push_front((tag, Some(message)));
            } else if let Ok(at) = self.entries.binary_search_by_key(&tag, |(tag, _)| *tag) {
                self.entries[at].1 = Some(message);
                self.holes -= 1;
            } else {
                compacted.push((tag, Some(message)));
            }
        }
        if !compacted.is_empty() {
            self.entries.extend(compacted);
            self.entries
                .make_contiguous()
                .sort_unstable_by_key(|(tag, _)| *tag);
        }
    }

    fn trim(&mut self) {
        while let Some((_, None)) = self.entries.front() {
            self.entries.pop_front();
            self.holes -= 1;
        }
        if self.holes > HOLES_MIN && self.holes > self.entries.len() / 2 {
            self.entries.retain(|(_, message)| message.is_some());
            self.holes = 0;
        }
        if self.entries.capacity() > CAPACITY_KEPT.max(4 * self.entries.len()) {
            self.entries
                .shrink_to(CAPACITY_KEPT.max(2 * self.entries.len()));
        }
    }
}

#[cfg(test)]
mod tests;
