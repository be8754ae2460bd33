//! The queue's *dead letters*: the messages that this queue has dead-lettered, and has not
//! forwarded to all their target queues yet. Their log entries are kept until then, also if the
//! queue is deleted.
//!
//! The leader sends them: see `node/replicas/src/queue/dead_letters.rs`.

use std::collections::BTreeMap;

use warren_model::name::{ExchangeName, QueueName, RoutingKey};
use warren_proto::MessageNumber;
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
    /// Set if the message has not died, but only takes a dead letter's path because an operator
    /// moves it. Its `reason` and its route mean nothing then. Snapshots store this separately.
    #[serde(skip)]
    pub operators_move: Option<Box<Move>>,
}

/// An operator's move of a message to another queue.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Move {
    /// The name of the queue that is to get the message.
    pub target: QueueName,
    /// Where the message returns to if the target does not take it.
    pub former_place: FormerPlace,
    /// Whether the move was ordered while a consumer held the message. No command waits for its
    /// outcome then, so it is tried again if the target does not take the message.
    pub was_pending: bool,
}

/// What a queue knew of a message before its move began. Times are in milliseconds since 1970, and
/// 0 stands for none.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct FormerPlace {
    pub(crate) number: MessageNumber,
    /// How often the message was delivered.
    pub(crate) acquired_count: u32,
    /// When the message's retry is due.
    pub(crate) ready_at_ms: u64,
    pub(crate) expires_at_ms: u64,
    /// The message's size for `x-max-length-bytes`.
    pub(crate) counted_bytes: u32,
    pub(crate) deduplication_key: u128,
    pub(crate) membership: Option<GroupMembership>,
}

/// The message group of a message, and what decides the message's place in it.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct GroupMembership {
    pub(crate) key: Box<str>,
    pub(crate) key_generation: u32,
    pub(crate) priority: u8,
    /// When the message arrived, in seconds since 1970.
    pub(crate) arrived_at_s: u32,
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
            operators_move: None,
        };
        self.dead_letters.push(letter, route);
        number
    }

    /// Removes the dead letters with these numbers, and counts them under the given removal reason.
    /// Ignores unknown numbers.
    pub(crate) fn remove_dead_letters(&mut self, exit: RemovalReason, ranges: &[NumberRange]) {
        for range in ranges {
            let last = range.first.saturating_add(u64::from(range.len) - 1);
            for (_, letter) in self.dead_letters.take_range(range.first, last, |_| true) {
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

    /// Removes and returns the dead letters in `first..=last` that are wanted, with their numbers.
    fn take_range(
        &mut self,
        first: u64,
        last: u64,
        is_wanted: impl Fn(&DeadLetter) -> bool,
    ) -> Vec<(u64, DeadLetter)> {
        let letters: Vec<_> = self
            .by_number
            .extract_if(first..=last, |_, letter| is_wanted(letter))
            .collect();
        let mut previous_number = None;
        for (number, letter) in &letters {
            self.payload_bytes -= u64::from(letter.log_ref.len);
            self.annotation_bytes -= letter.annotation_bytes();
            // One call covers a run of consecutive numbers.
            if previous_number != Some(number - 1) {
                self.remove_unused_routes(*number);
            }
            previous_number = Some(*number);
        }
        letters
    }

    /// Removes and returns the operators' moves among the dead letters with these numbers.
    pub(crate) fn take_moves(&mut self, ranges: &[NumberRange]) -> Vec<(u64, DeadLetter)> {
        let mut moves = Vec::new();
        for range in ranges {
            let last = range.first.saturating_add(u64::from(range.len) - 1);
            let is_move = |letter: &DeadLetter| letter.operators_move.is_some();
            moves.extend(self.take_range(range.first, last, is_move));
        }
        moves
    }

    /// The operators' moves, each with the number of its dead letter.
    pub(crate) fn moves(&self) -> impl Iterator<Item = (u64, &Move)> {
        let letters = self.iter_from(0);
        letters.filter_map(|(number, letter)| Some((number, letter.operators_move.as_deref()?)))
    }

    /// Marks a dead letter from a snapshot as an operator's move.
    ///
    /// # Errors
    ///
    /// If there is no dead letter with this number.
    pub(crate) fn restore_move(&mut self, number: u64, operators_move: Move) -> Result<(), Error> {
        let letter = self
            .by_number
            .get_mut(&number)
            .ok_or(Error::Invalid("moves"))?;
        letter.operators_move = Some(Box::new(operators_move));
        Ok(())
    }

    /// Makes the messages that are being moved forget their message groups, because the queue no
    /// longer has any.
    pub(crate) fn forget_message_groups(&mut self) {
        for letter in self.by_number.values_mut() {
            if let Some(operators_move) = &mut letter.operators_move {
                operators_move.former_place.membership = None;
            }
        }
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
