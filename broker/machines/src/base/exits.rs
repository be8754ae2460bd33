//! The only way to remove a message from a queue, and the check that no message disappears
//! otherwise.
//!
//! A message's log entry is released only together with a reason, and each reason is counted. After
//! every entry the machine asserts its [`Balance`]: all messages that it took in are still there or
//! were counted as gone. So a message that disappeared in any other way stops the replica before
//! its log entry is deleted.

use serde::{Deserialize, Serialize};
use warren_proto::record::Exit;

use super::dead_letters::DeadLetters;
use super::live_entries::LiveEntries;
use super::{Base, Config, DeadLetter, LogRef, Modified, Reason, Totals};

/// How many messages have left a queue for each reason. Indexed by [`Exit`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gone([u64; Exit::ALL.len()]);

/// Accounts for every message that a queue has ever taken in: it is still there, or has left.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Balance {
    /// All messages that the queue has taken in. Must equal the sum of the other fields.
    pub taken_in: u64,
    /// Messages that are ready, or wait for a delayed retry.
    pub waiting: u64,
    /// Messages that are delivered and not settled.
    pub unsettled: u64,
    /// Dead-lettered messages that have not reached all their target queues yet.
    pub on_its_way: u64,
    /// Messages that have left the queue, by reason.
    pub gone: Gone,
}

/// The messages that `Exits::remove` removes from a queue.
#[derive(Clone, Copy)]
pub enum Leaving<'a> {
    /// The message at this place in the log.
    One(LogRef),
    /// All of the queue's messages except those in `kept`.
    AllBut {
        /// The number of messages that leave.
        count: u64,
        /// The log index of each message that stays.
        kept: &'a [u64],
    },
    /// This many messages that `LiveEntries` does not count: a stream's messages, and those that
    /// were never stored.
    Untracked(u64),
}

/// Borrows the parts of the base that change when a message leaves the queue. The caller must have
/// taken the message out of the machine's own collections.
pub struct Exits<'a> {
    pub(crate) config: &'a Config,
    pub(crate) dead_letters: &'a mut DeadLetters,
    pub(crate) live_entries: &'a mut LiveEntries,
    pub(crate) totals: &'a mut Totals,
    pub(crate) now_ms: u64,
}

impl Exits<'_> {
    /// Removes messages for good: releases their log entries, and counts them under the reason
    /// `exit`.
    #[inline]
    pub fn remove(&mut self, leaving: Leaving<'_>, exit: Exit) {
        let count = match leaving {
            Leaving::One(log_ref) => {
                self.live_entries.remove(log_ref.index);
                1
            }
            Leaving::AllBut { count, kept } => {
                self.live_entries.keep_only(kept.iter().copied());
                count
            }
            Leaving::Untracked(count) => count,
        };
        self.totals.gone.0[exit as usize] += count;
    }

    /// Turns the message into a dead letter if the queue has a dead-letter exchange, else removes
    /// it. `failed` is the number of its failed deliveries, and `modified` has the annotations that
    /// consumers have added.
    pub fn dead_letter(
        &mut self,
        log_ref: LogRef,
        reason: Reason,
        failed: u32,
        modified: Option<Modified>,
    ) {
        let (deaths, exit) = match reason {
            Reason::Rejected => (&mut self.totals.discarded, Exit::Rejected),
            Reason::Expired => (&mut self.totals.expired, Exit::Expired),
            Reason::MaxLen => (&mut self.totals.overflowed, Exit::MaxLen),
            Reason::DeliveryLimit => (&mut self.totals.over_delivery_limit, Exit::DeliveryLimit),
        };
        *deaths += 1;
        if self.config.settings.dead_letter_exchange.is_none() {
            self.remove(Leaving::One(log_ref), exit);
            return;
        }

        let letter = DeadLetter {
            log_ref,
            reason,
            time_ms: self.now_ms,
            failed,
            modified,
        };
        self.dead_letters.push(letter, self.config.route());
    }
}

impl std::ops::Index<Exit> for Gone {
    type Output = u64;

    #[inline]
    fn index(&self, exit: Exit) -> &u64 {
        &self.0[exit as usize]
    }
}

impl Gone {
    /// Each reason with its count.
    pub fn iter(self) -> impl Iterator<Item = (Exit, u64)> {
        Exit::ALL.into_iter().zip(self.0)
    }
}

impl Balance {
    /// Whether every message that was taken in is accounted for, once.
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
    pub fn exits(&mut self) -> Exits<'_> {
        let Self {
            config,
            dead_letters,
            live_entries,
            totals,
            now_ms,
            ..
        } = self;
        Exits {
            config,
            dead_letters,
            live_entries,
            totals,
            now_ms: *now_ms,
        }
    }
}
