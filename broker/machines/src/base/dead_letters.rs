//! The queue's *dead letters*: the messages that this queue has dead-lettered, and has not
//! forwarded to all their target queues yet. Their log entries are kept until then, also if the
//! queue is deleted.
//!
//! The leader sends them: see `node/replicas/src/queue/dead_letters.rs`.

use std::collections::BTreeMap;

use warren_model::name::{ExchangeName, QueueName, RoutingKey};
use warren_proto::record::{NumberRange, RemovalReason};

use super::snapshot::{COUNTER_VALUE_MAX, Error, ensure_valid};
use super::{Base, Config, ConsumerAnnotations, LogRef, MessagesToRemove};

/// Why a message became a dead letter.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
#[repr(u8)]
pub enum DeadLetterReason {
    /// A consumer rejected the message without requeue.
    Rejected = 1,
    /// The message's own TTL, or the queue's message TTL, has passed.
    Expired = 2,
    /// The queue exceeded a length limit.
    MaxLen = 3,
    /// The message exceeded the queue's delivery limit.
    DeliveryLimit = 4,
}

impl DeadLetterReason {
    /// The name in the `x-death` headers.
    pub fn name(self) -> &'static str {
        match self {
            Self::Rejected => "rejected",
            Self::Expired => "expired",
            Self::MaxLen => "maxlen",
            Self::DeliveryLimit => "delivery_limit",
        }
    }

    /// The reason whose discriminant is `octet`, as a backup stores it.
    pub(crate) fn from_discriminant(octet: u8) -> Option<Self> {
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

/// A message that this queue has dead-lettered, and has not forwarded to all its target queues yet.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct DeadLetter {
    /// Where the message is in the log.
    pub log_ref: LogRef,
    /// Why the message became a dead letter.
    pub reason: DeadLetterReason,
    /// When the message became a dead letter, in milliseconds since 1970.
    pub dead_lettered_at_ms: u64,
    /// How many deliveries of the message from this queue have failed.
    pub failed_count: u32,
    /// The annotations that this queue's consumers have added to the message.
    pub consumer_annotations: Option<ConsumerAnnotations>,
}

/// Where a dead letter is sent. The route is taken from the queue's settings at the time when the
/// message is dead-lettered.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct DeadLetterRoute {
    /// The dead-letter exchange; `None` means the exchange that the message was published to.
    pub exchange: Option<ExchangeName>,
    /// The dead-letter routing key; `None` means the message's own routing keys.
    pub routing_key: Option<RoutingKey>,
    /// Whether the dead letter is sent again if a target refuses it.
    pub is_at_least_once: bool,
    /// The name of the queue that has dead-lettered the message. Only set by a protocol's store,
    /// such as MQTT's, whose one machine stands for many queues.
    pub queue: Option<QueueName>,
}

impl Config {
    /// The route that these settings give to a new dead letter.
    pub fn dead_letter_route(&self) -> DeadLetterRoute {
        DeadLetterRoute {
            exchange: self.settings.dead_letter_exchange.clone(),
            routing_key: self.settings.dead_letter_routing_key.clone(),
            is_at_least_once: self.settings.dead_letters_at_least_once(),
            queue: None,
        }
    }
}

impl Base {
    /// The dead letters with their numbers, ascending from the number `first` on.
    pub fn dead_letters_from(
        &self,
        first: u64,
    ) -> impl DoubleEndedIterator<Item = (u64, &DeadLetter)> {
        self.dead_letters.iter_from(first)
    }

    /// The dead letter with this number, and where it goes.
    pub fn dead_letter(&self, number: u64) -> Option<(&DeadLetter, &DeadLetterRoute)> {
        self.dead_letters.get(number)
    }

    /// The number of dead-lettered messages that have not reached all their target queues yet.
    #[inline]
    pub fn dead_letter_count(&self) -> u64 {
        self.dead_letters.len() as u64
    }

    /// Whether any dead-lettered message has yet to reach one of its target queues.
    #[inline]
    pub fn has_dead_letters(&self) -> bool {
        self.dead_letters.len() > 0
    }

    /// Whether so many dead-lettered messages wait to be forwarded that clients' publishes must be
    /// throttled.
    #[inline]
    pub fn must_throttle_publishes(&self) -> bool {
        self.dead_letter_count()
            > self
                .config
                .internal_limits
                .dead_letter_throttle_threshold
                .into()
    }

    /// Turns a message into a dead letter, and returns the dead letter's number. The message must
    /// already be counted in [`Base::live_entries`].
    pub fn add_dead_letter(
        &mut self,
        log_ref: LogRef,
        reason: DeadLetterReason,
        route: DeadLetterRoute,
    ) -> u64 {
        let number = self.dead_letters.next_number();
        let letter = DeadLetter {
            log_ref,
            reason,
            dead_lettered_at_ms: self.now_ms,
            failed_count: 0,
            consumer_annotations: None,
        };
        self.dead_letters.push(letter, route);
        number
    }

    /// Removes the dead letters with these numbers, and counts them under the given removal reason.
    /// Ignores unknown numbers.
    pub(crate) fn remove_dead_letters(&mut self, exit: RemovalReason, ranges: &[NumberRange]) {
        for range in ranges {
            let last = range.first.saturating_add(u64::from(range.len) - 1);
            for letter in self.dead_letters.take_range(range.first, last) {
                self.remover()
                    .remove(MessagesToRemove::One(letter.log_ref), exit);
            }
        }
    }
}

impl DeadLetter {
    /// The memory that the consumers' annotations take, in bytes.
    fn annotation_bytes(&self) -> usize {
        self.consumer_annotations
            .as_ref()
            .map_or(0, ConsumerAnnotations::memory_bytes)
    }
}

/// The dead-lettered messages that a queue still has to forward, numbered in the order in which
/// they were added.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub(crate) struct DeadLetters {
    by_number: BTreeMap<u64, DeadLetter>,
    /// The number of the next dead letter; the first has number 1.
    next_number: u64,
    /// The routes, each under the number of the first dead letter that has it. A route holds for
    /// all dead letters up to the next route.
    routes_by_first_number: BTreeMap<u64, DeadLetterRoute>,
    /// Total size of the publish payloads, in bytes.
    #[serde(skip)]
    payload_bytes: u64,
    /// The memory that the consumers' annotations take, in bytes.
    #[serde(skip)]
    annotation_bytes: usize,
}

impl DeadLetters {
    pub(crate) const fn new() -> Self {
        Self {
            by_number: BTreeMap::new(),
            next_number: 1,
            routes_by_first_number: BTreeMap::new(),
            payload_bytes: 0,
            annotation_bytes: 0,
        }
    }

    /// Adds a dead letter under the next number.
    pub(crate) fn push(&mut self, dead_letter: DeadLetter, route: DeadLetterRoute) {
        let last_route = self.routes_by_first_number.values().next_back();
        if last_route != Some(&route) {
            self.routes_by_first_number.insert(self.next_number, route);
        }
        self.payload_bytes += u64::from(dead_letter.log_ref.len);
        self.annotation_bytes += dead_letter.annotation_bytes();
        let replaced = self.by_number.insert(self.next_number, dead_letter);
        assert!(replaced.is_none(), "a dead letter's number is never reused");
        self.next_number += 1;
    }

    /// The dead letter with this number, and its route.
    pub(crate) fn get(&self, number: u64) -> Option<(&DeadLetter, &DeadLetterRoute)> {
        let letter = self.by_number.get(&number)?;
        let (_, route) = self.routes_by_first_number.range(..=number).next_back()?;
        Some((letter, route))
    }

    /// Removes and returns the dead letters in `first..=last`.
    fn take_range(&mut self, first: u64, last: u64) -> Vec<DeadLetter> {
        let letters: Vec<_> = self
            .by_number
            .extract_if(first..=last, |_, _| true)
            .map(|(_, letter)| letter)
            .collect();
        for letter in &letters {
            self.payload_bytes -= u64::from(letter.log_ref.len);
            self.annotation_bytes -= letter.annotation_bytes();
        }
        self.remove_unused_routes(first);
        letters
    }

    /// Removes the routes that no dead letter uses any more, after dead letters from the number
    /// `removed` on were removed. Only checks the routes between the nearest remaining dead letters
    /// before and after that number.
    fn remove_unused_routes(&mut self, removed: u64) {
        let before = self.by_number.range(..removed).next_back();
        let gap_start = before.map_or(0, |(number, _)| *number) + 1;
        let after = self.iter_from(removed).next().map(|(number, _)| number);
        let gap = gap_start..=after.unwrap_or(u64::MAX);
        let last_route = self
            .routes_by_first_number
            .extract_if(gap, |_, _| true)
            .last();

        // The last route in the gap is that of the dead letter after the gap.
        if after.is_some()
            && let Some((number, route)) = last_route
        {
            self.routes_by_first_number.insert(number, route);
        }
    }

    /// Makes sure that no new dead letter gets a number below `next`.
    pub(crate) fn skip_numbers_below(&mut self, next: u64) {
        self.next_number = self.next_number.max(next);
    }

    /// Total size of the dead letters' publish payloads, in bytes.
    pub(crate) fn payload_bytes(&self) -> u64 {
        self.payload_bytes
    }

    /// The memory that consumers' annotations take, in bytes.
    pub(crate) fn annotation_bytes(&self) -> usize {
        self.annotation_bytes
    }

    pub(crate) fn len(&self) -> usize {
        self.by_number.len()
    }

    /// The number that the next dead letter gets.
    pub(crate) fn next_number(&self) -> u64 {
        self.next_number
    }

    /// The dead letters with their numbers, ascending from the number `first` on.
    pub(crate) fn iter_from(
        &self,
        first: u64,
    ) -> impl DoubleEndedIterator<Item = (u64, &DeadLetter)> {
        self.by_number
            .range(first..)
            .map(|(id, dead_letter)| (*id, dead_letter))
    }

    /// The log index of each dead letter.
    pub(crate) fn entry_indexes(&self) -> impl Iterator<Item = u64> {
        self.by_number.values().map(|letter| letter.log_ref.index)
    }

    /// Recomputes the size totals of the dead letters after they were read from a snapshot, and
    /// validates their numbers and routes.
    ///
    /// # Errors
    ///
    /// If a dead letter has an impossible number, or no route.
    pub(crate) fn finish_restore(&mut self) -> Result<(), Error> {
        const SNAPSHOT_PART: &str = "dead letters";
        let letters = self.by_number.values();
        self.annotation_bytes = letters.clone().map(DeadLetter::annotation_bytes).sum();
        self.payload_bytes = letters.map(|letter| u64::from(letter.log_ref.len)).sum();

        ensure_valid(
            (1..=COUNTER_VALUE_MAX).contains(&self.next_number),
            SNAPSHOT_PART,
        )?;
        for number in self
            .by_number
            .keys()
            .chain(self.routes_by_first_number.keys())
        {
            ensure_valid((1..self.next_number).contains(number), SNAPSHOT_PART)?;
        }
        // If the first dead letter has a route, all have one.
        if let Some(&first) = self.by_number.keys().next() {
            ensure_valid(self.get(first).is_some(), SNAPSHOT_PART)?;
        }
        Ok(())
    }
}
