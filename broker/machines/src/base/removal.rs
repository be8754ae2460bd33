//! The only way to remove a message from a queue, and the check that no message disappears
//! otherwise.
//!
//! A message's log entry is released only together with a removal reason, and each reason is
//! counted. After every entry the machine asserts its [`MessageBalance`]: all messages that it took
//! in are still there or were counted as removed. So a message that disappeared in any other way
//! stops the replica before its log entry is deleted.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use warren_proto::record::RemovalReason;

use super::dead_letters::DeadLetters;
use super::live_entries::LiveEntries;
use super::{Base, Config, ConsumerAnnotations, DeadLetter, DeadLetterReason, LogRef, Totals};

/// How many messages have left a queue for each reason. Indexed by [`RemovalReason`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RemovalCounts([u64; RemovalReason::ALL.len()]);

/// The number of reasons that release 0.1.0 knows. It reads exactly so many counts.
const FIRST_RELEASE_REASONS: usize = RemovalReason::Lost as usize + 1;

/// JSON has the later reasons' counts unless they are 0, as they are while the cluster has a node of
/// release 0.1.0. A snapshot has them elsewhere.
impl Serialize for RemovalCounts {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (first, later) = self
            .0
            .split_first_chunk::<FIRST_RELEASE_REASONS>()
            .expect("no reason is ever removed");
        if serializer.is_human_readable() && later.iter().any(|count| *count > 0) {
            self.0.serialize(serializer)
        } else {
            first.serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for RemovalCounts {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let read = if deserializer.is_human_readable() {
            Vec::deserialize(deserializer)?
        } else {
            <[u64; FIRST_RELEASE_REASONS]>::deserialize(deserializer)?.to_vec()
        };
        let mut counts = Self::default();
        for (count, value) in counts.0.iter_mut().zip(read) {
            *count = value;
        }
        Ok(counts)
    }
}

/// Accounts for every message that a queue has ever taken in: it is still there, or has left.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageBalance {
    /// All messages that the queue has taken in. Must equal the sum of the other fields.
    pub taken_in: u64,
    /// Messages that are ready, or wait for a delayed retry.
    pub waiting: u64,
    /// Messages that are delivered and not settled.
    pub unsettled: u64,
    /// Dead-lettered messages that have not reached all their target queues yet.
    pub on_its_way: u64,
    /// Messages that have left the queue, by reason.
    pub gone: RemovalCounts,
}

/// The messages that `MessageRemover::remove` removes from a queue.
#[derive(Clone, Copy)]
pub enum MessagesToRemove<'a> {
    /// The message at this place in the log.
    One(LogRef),
    /// All of the queue's messages except those in `kept_entry_indexes`.
    AllBut {
        /// The number of messages that leave.
        count: u64,
        /// The log index of each message that stays.
        kept_entry_indexes: &'a [u64],
    },
    /// This many messages that `LiveEntries` does not count: a stream's messages, and those that
    /// were never stored.
    Untracked(u64),
}

/// Removes messages from a queue or dead-letters them, and keeps the counts right. It borrows the
/// parts of the machine's `Base` that change then. The caller must already have taken the messages
/// out of the machine's own collections.
pub struct MessageRemover<'a> {
    pub(crate) config: &'a Config,
    pub(crate) dead_letters: &'a mut DeadLetters,
    pub(crate) live_entries: &'a mut LiveEntries,
    pub(crate) totals: &'a mut Totals,
    pub(crate) now_ms: u64,
}

impl MessageRemover<'_> {
    /// Removes messages for good: releases their log entries, and counts them under the given
    /// removal reason.
    #[inline]
    pub fn remove(&mut self, messages: MessagesToRemove<'_>, exit: RemovalReason) {
        let count = match messages {
            MessagesToRemove::One(log_ref) => {
                self.live_entries.remove_message(log_ref.index);
                1
            }
            MessagesToRemove::AllBut {
                count,
                kept_entry_indexes,
            } => {
                self.live_entries
                    .keep_only(kept_entry_indexes.iter().copied());
                count
            }
            MessagesToRemove::Untracked(count) => count,
        };
        self.totals.removed.0[exit as usize] += count;
    }

    /// Turns the message into a dead letter if the queue has a dead-letter exchange, else removes
    /// it. `failed_count` is the number of its failed deliveries, and `consumer_annotations` has
    /// the annotations that consumers have added.
    pub fn dead_letter_or_drop(
        &mut self,
        log_ref: LogRef,
        reason: DeadLetterReason,
        failed_count: u32,
        consumer_annotations: Option<ConsumerAnnotations>,
    ) {
        let (deaths, exit) = match reason {
            DeadLetterReason::Rejected => (&mut self.totals.discarded, RemovalReason::Rejected),
            DeadLetterReason::Expired => (&mut self.totals.expired, RemovalReason::Expired),
            DeadLetterReason::MaxLen => (&mut self.totals.over_length_limit, RemovalReason::MaxLen),
            DeadLetterReason::DeliveryLimit => (
                &mut self.totals.over_delivery_limit,
                RemovalReason::DeliveryLimit,
            ),
        };
        *deaths += 1;
        if self.config.settings.dead_letter_exchange.is_none() {
            self.remove(MessagesToRemove::One(log_ref), exit);
            return;
        }

        let letter = DeadLetter {
            log_ref,
            reason,
            dead_lettered_at_ms: self.now_ms,
            failed_count,
            consumer_annotations,
            operators_move: None,
        };
        self.dead_letters
            .push(letter, self.config.dead_letter_route());
    }
}

impl std::ops::Index<RemovalReason> for RemovalCounts {
    type Output = u64;

    #[inline]
    fn index(&self, exit: RemovalReason) -> &u64 {
        &self.0[exit as usize]
    }
}

impl RemovalCounts {
    /// The counts of the reasons that release 0.1.0 does not know: moved and discarded.
    pub(super) fn of_later_reasons(self) -> [u64; 2] {
        [self[RemovalReason::Moved], self[RemovalReason::Discarded]]
    }

    /// Sets what [`RemovalCounts::of_later_reasons`] returns.
    pub(super) fn set_later_reasons(&mut self, counts: [u64; 2]) {
        self.0[FIRST_RELEASE_REASONS..].copy_from_slice(&counts);
    }

    /// Each reason with its count.
    pub fn iter(self) -> impl Iterator<Item = (RemovalReason, u64)> {
        RemovalReason::ALL.into_iter().zip(self.0)
    }
}

impl MessageBalance {
    /// Whether the waiting, unsettled, dead-lettered and removed messages add up to exactly those
    /// that were taken in.
    pub fn adds_up(&self) -> bool {
        let mut parts = [self.waiting, self.unsettled, self.on_its_way]
            .into_iter()
            .chain(self.gone.0);
        parts.try_fold(self.taken_in, u64::checked_sub) == Some(0)
    }
}

impl Base {
    /// Borrows the state that is needed to remove or dead-letter messages. Messages may leave the
    /// queue only through the result.
    #[inline]
    pub fn remover(&mut self) -> MessageRemover<'_> {
        let Self {
            config,
            dead_letters,
            live_entries,
            totals,
            now_ms,
            ..
        } = self;
        MessageRemover {
            config,
            dead_letters,
            live_entries,
            totals,
            now_ms: *now_ms,
        }
    }
}
