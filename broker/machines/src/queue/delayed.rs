//! Delayed retries of quorum queues: requeued messages that become ready again only after some
//! time.

use std::collections::{BTreeMap, BTreeSet};

use warren_proto::MessageNumber;

use super::background_drop::drop_in_background_if_large;
use super::ready::QueuedMessage;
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
    pub(super) ready_at_ms: u64,
    pub(super) message: QueuedMessage,
}

/// All requeued messages that are not ready yet.
#[derive(Clone, Debug, Default)]
pub(super) struct DelayedMessages {
    by_number: BTreeMap<MessageNumber, DelayedMessage>,
    /// `(until_ms, message number)` of each message.
    by_ready_time: BTreeSet<(u64, MessageNumber)>,
}

impl DelayedMessages {
    /// Adds the message with this `number`. Returns false if it was delayed already.
    pub(super) fn insert(&mut self, number: MessageNumber, delayed: DelayedMessage) -> bool {
        self.by_ready_time.insert((delayed.ready_at_ms, number));
        self.by_number.insert(number, delayed).is_none()
    }

    /// Removes and returns a message whose delay has passed.
    pub(super) fn pop_due(&mut self, now_ms: u64) -> Option<(MessageNumber, QueuedMessage)> {
        let (until_ms, number) = *self.by_ready_time.first()?;
        if until_ms > now_ms {
            return None;
        }
        self.by_ready_time.pop_first();
        let delayed = self
            .by_number
            .remove(&number)
            .expect("both maps hold the same messages");
        Some((number, delayed.message))
    }

    /// Removes a message before its delay has passed.
    pub(super) fn remove(&mut self, number: MessageNumber) -> Option<QueuedMessage> {
        let delayed = self.by_number.remove(&number)?;
        self.by_ready_time.remove(&(delayed.ready_at_ms, number));
        Some(delayed.message)
    }

    /// When the next message becomes ready, in milliseconds since 1970.
    pub(super) fn next_ready_at_ms(&self) -> Option<u64> {
        self.by_ready_time.first().map(|(until_ms, _)| *until_ms)
    }

    /// When this message becomes ready, in milliseconds since 1970.
    pub(super) fn ready_at_ms(&self, number: MessageNumber) -> Option<u64> {
        self.by_number
            .get(&number)
            .map(|delayed| delayed.ready_at_ms)
    }

    pub(super) fn contains(&self, number: MessageNumber) -> bool {
        self.by_number.contains_key(&number)
    }

    /// All messages, ascending by number.
    pub(super) fn iter(&self) -> impl Iterator<Item = (MessageNumber, &DelayedMessage)> {
        self.iter_from(MessageNumber::MIN)
    }

    /// The messages with this number or a higher one, ascending.
    pub(super) fn iter_from(
        &self,
        first: MessageNumber,
    ) -> impl Iterator<Item = (MessageNumber, &DelayedMessage)> {
        self.by_number
            .range(first..)
            .map(|(number, delayed)| (*number, delayed))
    }

    /// The number of each message and its place in the log, ascending by number.
    pub(super) fn log_refs(&self) -> impl Iterator<Item = (MessageNumber, LogRef)> {
        self.iter()
            .map(|(number, delayed)| (number, delayed.message.log_ref))
    }

    pub(super) fn len(&self) -> usize {
        self.by_number.len()
    }

    /// Removes all messages. If they are many, another thread frees their memory.
    pub(super) fn clear(&mut self) {
        drop_in_background_if_large(self.len(), std::mem::take(self));
    }
}
