//! The queue's dead letters that were not delivered to all their target queues yet. Their log
//! entries are kept until then, also if the queue is deleted.
//!
//! The leader sends them: see `queue/dead_letters.rs`.

use std::collections::BTreeMap;

use warren_model::name::{ExchangeName, QueueName, RoutingKey};
use warren_proto::record::{Exit, NumberRange};

use super::snapshot::NUMBER_MAX;
use super::{Base, Config, Leaving, LogRef, Modified};

/// Why a message became a dead letter.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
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

    pub(crate) fn decode(octet: u8) -> Option<Self> {
        [
            Self::Rejected,
            Self::Expired,
            Self::MaxLen,
            Self::DeliveryLimit,
        ]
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

/// Where a dead letter goes: the queue's settings at the time of its death.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Route {
    /// `None`: the exchange that the message was published to.
    pub exchange: Option<ExchangeName>,
    /// `None`: the message's own routing keys.
    pub routing_key: Option<RoutingKey>,
    /// Whether it is sent again if a target refuses it.
    pub is_at_least_once: bool,
    /// For a message that has died in a part of a protocol's store: the queue that this part stands
    /// for.
    pub queue: Option<QueueName>,
}

impl Config {
    /// Where a message goes that dies now.
    pub fn route(&self) -> Route {
        Route {
            exchange: self.settings.dead_letter_exchange.clone(),
            routing_key: self.settings.dead_letter_routing_key.clone(),
            is_at_least_once: self.settings.is_at_least_once(),
            queue: None,
        }
    }
}

impl Base {
    /// The dead letters from a number on, ascending.
    pub fn dead_letters(&self, first: u64) -> impl DoubleEndedIterator<Item = (u64, &DeadLetter)> {
        self.dead_letters.from(first)
    }

    /// The dead letter with this number, and where it goes.
    pub fn dead_letter(&self, number: u64) -> Option<(&DeadLetter, &Route)> {
        self.dead_letters.get(number)
    }

    #[inline]
    pub fn dead_letters_len(&self) -> u64 {
        self.dead_letters.len() as u64
    }

    #[inline]
    pub fn has_dead_letters(&self) -> bool {
        self.dead_letters.len() > 0
    }

    /// Whether so many dead letters wait that clients' publishes are to be throttled.
    #[inline]
    pub fn throttles_publishes(&self) -> bool {
        self.dead_letters_len() > self.config.bounds.dead_letters_throttled.into()
    }

    /// Makes a dead letter of a message that is counted in its entry. Returns its number.
    pub fn add_dead_letter(&mut self, log_ref: LogRef, reason: Reason, route: Route) -> u64 {
        let number = self.dead_letters.next();
        let time_ms = self.now_ms;
        self.dead_letters.push(
            DeadLetter {
                log_ref,
                reason,
                time_ms,
                failed: 0,
                modified: None,
            },
            route,
        );
        number
    }

    pub(crate) fn remove_dead_letters(&mut self, exit: Exit, ranges: &[NumberRange]) {
        for range in ranges {
            let last = range.first.saturating_add(u64::from(range.len) - 1);
            for letter in self.dead_letters.take(range.first, last) {
                self.exits().remove(Leaving::One(letter.log_ref), exit);
            }
        }
    }
}

impl DeadLetter {
    fn modified_bytes(&self) -> usize {
        self.modified.as_ref().map_or(0, Modified::memory)
    }
}

/// The dead letters in the order in which they were added.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub(crate) struct DeadLetters {
    by_number: BTreeMap<u64, DeadLetter>,
    /// The number of the next dead letter; the first has number 1.
    next: u64,
    /// Each route, by the number from which on the dead letters have it.
    routes: BTreeMap<u64, Route>,
    #[serde(skip)]
    bytes: u64,
    #[serde(skip)]
    modified_bytes: usize,
}

impl DeadLetters {
    pub(crate) const fn new() -> Self {
        Self {
            by_number: BTreeMap::new(),
            next: 1,
            routes: BTreeMap::new(),
            bytes: 0,
            modified_bytes: 0,
        }
    }

    pub(crate) fn push(&mut self, dead_letter: DeadLetter, route: Route) {
        if self
            .routes
            .last_key_value()
            .is_none_or(|(_, last)| *last != route)
        {
            self.routes.insert(self.next, route);
        }
        self.bytes += u64::from(dead_letter.log_ref.len);
        self.modified_bytes += dead_letter.modified_bytes();
        self.by_number.insert(self.next, dead_letter);
        self.next += 1;
    }

    pub(crate) fn get(&self, number: u64) -> Option<(&DeadLetter, &Route)> {
        Some((
            self.by_number.get(&number)?,
            self.routes.range(..=number).next_back()?.1,
        ))
    }

    /// Removes the dead letters in `first..=last`, and the routes that only they had.
    fn take(&mut self, first: u64, last: u64) -> Vec<DeadLetter> {
        let taken: Vec<_> = self
            .by_number
            .extract_if(first..=last, |_, _| true)
            .map(|(_, letter)| letter)
            .collect();
        for letter in &taken {
            self.bytes -= u64::from(letter.log_ref.len);
            self.modified_bytes -= letter.modified_bytes();
        }
        let before = self
            .by_number
            .range(..first)
            .next_back()
            .map_or(0, |(number, _)| *number);
        let after = self.from(first).next().map(|(number, _)| number);
        let nearest = self
            .routes
            .extract_if(before + 1..=after.unwrap_or(u64::MAX), |_, _| true)
            .last();
        self.routes.extend(nearest.filter(|_| after.is_some()));
        taken
    }

    /// Gives no dead letter a number below `next`.
    pub(crate) fn skip_to(&mut self, next: u64) {
        self.next = self.next.max(next);
    }

    /// The size of their publish payloads.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The memory that consumers' annotations take.
    pub(crate) fn modified_bytes(&self) -> usize {
        self.modified_bytes
    }

    pub(crate) fn len(&self) -> usize {
        self.by_number.len()
    }

    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    /// The dead letters from a number on, ascending.
    pub(crate) fn from(&self, first: u64) -> impl DoubleEndedIterator<Item = (u64, &DeadLetter)> {
        self.by_number
            .range(first..)
            .map(|(id, dead_letter)| (*id, dead_letter))
    }

    /// The log index of each dead letter.
    pub(crate) fn entry_indexes(&self) -> impl Iterator<Item = u64> {
        self.by_number.values().map(|letter| letter.log_ref.index)
    }

    /// Counts the sizes of dead letters from a snapshot. Returns false if one has an impossible
    /// number, or no route.
    pub(crate) fn finish_restore(&mut self) -> bool {
        self.bytes = self
            .by_number
            .values()
            .map(|letter| u64::from(letter.log_ref.len))
            .sum();
        self.modified_bytes = self
            .by_number
            .values()
            .map(DeadLetter::modified_bytes)
            .sum();
        (1..=NUMBER_MAX).contains(&self.next)
            && self
                .by_number
                .keys()
                .chain(self.routes.keys())
                .all(|number| (1..self.next).contains(number))
            && self
                .from(0)
                .next()
                .is_none_or(|(first, _)| self.get(first).is_some())
    }
}
