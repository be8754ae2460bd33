//! The queue's dead letters that were not delivered to all their target queues yet. Their log entries are kept until
//! then.
//!
//! The leader sends them: see `queue/dead_letters.rs`.

use std::collections::BTreeMap;

use super::snapshot::NUMBER_MAX;
use super::{LogRef, Modified};

/// Why a message became a dead letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[repr(u8)]
pub enum Reason {
    /// A consumer rejected it without requeue.
    Rejected = 1,
    /// Its TTL, or the queue's message TTL, has passed.
    Expired = 2,
    /// The queue exceeded a length limit.
    MaxLen = 3,
    /// It exceeded the delivery limit.
    DeliveryLimit = 4,
}

impl Reason {
    /// The name in the `x-death` headers.
    pub fn name(self) -> &'static str {
        match self {
            Self::Rejected => "rejected",
            Self::Expired => "expired",
            Self::MaxLen => "maxlen",
            Self::DeliveryLimit => "delivery_limit",
        }
    }

    pub(super) fn decode(octet: u8) -> Option<Self> {
        [Self::Rejected, Self::Expired, Self::MaxLen, Self::DeliveryLimit]
            .into_iter()
            .find(|reason| *reason as u8 == octet)
    }
}

/// A dead letter that was not delivered to all its target queues yet.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct DeadLetter {
    /// Where the message is in the log.
    pub log_ref: LogRef,
    /// Why it became a dead letter.
    pub reason: Reason,
    /// When it became a dead letter, in milliseconds since 1970.
    pub time_ms: u64,
    /// How many of its deliveries from this queue have failed.
    pub failed: u32,
    /// What this queue's consumers have added to it.
    pub modified: Option<Modified>,
}

impl DeadLetter {
    fn modified_bytes(&self) -> usize {
        self.modified.as_ref().map_or(0, Modified::memory)
    }
}

/// The dead letters in the order in which they were added.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub(super) struct DeadLetters {
    by_number: BTreeMap<u64, DeadLetter>,
    /// The number of the next dead letter; the first has number 1.
    next: u64,
    #[serde(skip)]
    modified_bytes: usize,
}

impl DeadLetters {
    pub(super) const fn new() -> Self {
        Self { by_number: BTreeMap::new(), next: 1, modified_bytes: 0 }
    }

    pub(super) fn push(&mut self, dead_letter: DeadLetter) {
        self.modified_bytes += dead_letter.modified_bytes();
        self.by_number.insert(self.next, dead_letter);
        self.next += 1;
    }

    /// Removes the dead letters in `first..=last` and passes each to `removed`.
    pub(super) fn remove(&mut self, first: u64, last: u64, mut removed: impl FnMut(DeadLetter)) {
        if first > last {
            return;
        }
        while let Some((&id, dead_letter)) = self.by_number.range(first..=last).next() {
            self.modified_bytes -= dead_letter.modified_bytes();
            self.by_number.remove(&id).into_iter().for_each(&mut removed);
        }
    }

    /// Gives no dead letter a number below `next`.
    pub(super) fn skip_to(&mut self, next: u64) {
        self.next = self.next.max(next);
    }

    pub(super) fn clear(&mut self) {
        *self = Self { next: self.next, ..Self::new() };
    }

    /// The memory that consumers' annotations take.
    pub(super) fn modified_bytes(&self) -> usize {
        self.modified_bytes
    }

    pub(super) fn len(&self) -> usize {
        self.by_number.len()
    }

    pub(super) fn next(&self) -> u64 {
        self.next
    }

    /// The dead letters from a number on, ascending.
    pub(super) fn from(&self, first: u64) -> impl Iterator<Item = (u64, &DeadLetter)> {
        self.by_number.range(first..).map(|(id, dead_letter)| (*id, dead_letter))
    }

    /// Counts the memory of dead letters from a snapshot. Returns false if a number is 0 or not below the next number.
    pub(super) fn finish_restore(&mut self) -> bool {
        self.modified_bytes = self.by_number.values().map(DeadLetter::modified_bytes).sum();
        self.next <= NUMBER_MAX && self.by_number.keys().all(|id| (1..self.next).contains(id))
    }
}
