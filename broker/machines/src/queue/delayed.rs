//! Delayed retries of quorum queues: requeued messages that become ready again only after some
//! time.

use std::collections::{BTreeMap, BTreeSet};

use super::disposal::dispose;
use super::ready::Message;
use crate::base::LogRef;
use crate::queue_settings::DelayedRetry;

impl DelayedRetry {
    /// The delay in milliseconds for a requeued message with this number of failed deliveries; 0 if
    /// it is not delayed. `has_failed` says whether the last delivery failed.
    pub(super) fn delay_ms(&self, has_failed: bool, failures: u32) -> u64 {
        let is_delayed = if has_failed {
            self.failed
        } else {
            self.returned
        };
        if !is_delayed {
            return 0;
        }
        let delay_ms = self.min_ms.saturating_mul(u64::from(failures.max(1)));
        delay_ms.min(self.max_ms)
    }
}

/// A requeued message that is not ready yet.
#[derive(Clone, Copy, Debug, serde::Serialize, serde::Deserialize)]
pub(super) struct DelayedMessage {
    /// When the message becomes ready, in milliseconds since 1970.
    pub(super) until_ms: u64,
    pub(super) message: Message,
}

/// All requeued messages that are not ready yet.
#[derive(Clone, Debug, Default)]
pub(super) struct DelayedMessages {
    by_seq: BTreeMap<u64, DelayedMessage>,
    /// `(until_ms, message number)` of each message.
    due: BTreeSet<(u64, u64)>,
}

impl DelayedMessages {
    /// Adds the message with the number `seq`. Returns false if it was delayed already.
    pub(super) fn insert(&mut self, seq: u64, delayed: DelayedMessage) -> bool {
        self.due.insert((delayed.until_ms, seq));
        self.by_seq.insert(seq, delayed).is_none()
    }

    /// Removes and returns a message whose delay has passed.
    pub(super) fn pop_due(&mut self, now_ms: u64) -> Option<(u64, Message)> {
        let (until_ms, seq) = *self.due.first()?;
        if until_ms > now_ms {
            return None;
        }
        self.due.pop_first();
        let delayed = self
            .by_seq
            .remove(&seq)
            .expect("both maps hold the same messages");
        Some((seq, delayed.message))
    }

    /// Removes a message before its delay has passed.
    pub(super) fn remove(&mut self, seq: u64) -> Option<Message> {
        let delayed = self.by_seq.remove(&seq)?;
        self.due.remove(&(delayed.until_ms, seq));
        Some(delayed.message)
    }

    /// When the next message becomes ready, in milliseconds since 1970.
    pub(super) fn first_due(&self) -> Option<u64> {
        self.due.first().map(|(until_ms, _)| *until_ms)
    }

    /// When this message becomes ready, in milliseconds since 1970.
    pub(super) fn until_ms(&self, seq: u64) -> Option<u64> {
        self.by_seq.get(&seq).map(|delayed| delayed.until_ms)
    }

    pub(super) fn contains(&self, seq: u64) -> bool {
        self.by_seq.contains_key(&seq)
    }

    /// All messages, ascending by number.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &DelayedMessage)> {
        self.by_seq.iter().map(|(seq, delayed)| (*seq, delayed))
    }

    /// The number of each message and its place in the log, ascending by number.
    pub(super) fn log_refs(&self) -> impl Iterator<Item = (u64, LogRef)> {
        self.iter()
            .map(|(seq, delayed)| (seq, delayed.message.log_ref))
    }

    pub(super) fn len(&self) -> usize {
        self.by_seq.len()
    }

    /// Removes all messages. If they are many, another thread frees their memory.
    pub(super) fn clear(&mut self) {
        dispose(self.len(), std::mem::take(self));
    }
}
