//! Rate limits: decides when the next delivery may leave, if the queue has `x-delivery-rate` or
//! `x-message-group-rate`. The counts of the keys are in `message_groups/key_rates.rs`.
//!
//! This is the generic cell rate algorithm (GCRA). Each delivery takes one *interval*, the rate's
//! period divided by its count. A [`RateCount`] is the time up to which the deliveries so far have
//! used the rate. A delivery may leave while that time is at most a *tolerance* ahead of the log's
//! time. The count is replicated state, so a new leader goes on with it.
//!
//! Time passes only with log entries. So each entry first delivers what the rates allow by then,
//! and the machine's deadline asks for an entry while a limit holds messages back.
//!
//! A queue with a rate limit makes no early deliveries (see `preview.rs`), because the next leader
//! could not count those that the log lacks. An operator's *mover* is neither limited nor counted.

use serde::{Deserialize, Serialize};
use warren_proto::MessageNumber;

use super::QueueMachine;
use super::message_groups::{KeyCounts, MessageGroups};
use crate::base::{Arguments, Rate};

const NS_PER_MS: u64 = 1_000_000;
/// After a rest, the deliveries of this much time may leave at once. A leader that is late by less
/// than this catches up, so a high rate does not depend on the timer's precision.
const BURST_NS: u64 = 100 * NS_PER_MS;
/// The shortest time from a log entry to one that only a rate limit asks for. At a high rate, one
/// entry so delivers many messages. It is a twentieth of [`BURST_NS`], which leaves the rest for a
/// late timer and a slow commit.
const WAKE_INTERVAL_MIN_MS: u64 = BURST_NS / NS_PER_MS / 20;

/// How long a key's count may be overdue if no consumer waits for it. So an idle queue writes at
/// most one entry in this time to free the counts that have ended.
const CLEANUP_DELAY_MS: u64 = 1_000;

/// The time up to which deliveries have used a rate, in nanoseconds since 1970: GCRA's theoretical
/// arrival time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RateCount(u64);

/// The rate limit that keeps ready messages from consumers that have credit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LimitingRate {
    /// `x-delivery-rate`.
    Queue,
    /// `x-message-group-rate`.
    Key,
    /// The bound for the number of keys whose deliveries are counted for `x-message-group-rate`.
    CountedKeys,
}

impl RateCount {
    /// The time from which `rate` allows the next delivery, in milliseconds since 1970.
    pub(super) fn next_delivery_at_ms(self, rate: Rate) -> u64 {
        let tolerance_ns = BURST_NS.saturating_sub(rate.interval_ns());
        self.0.saturating_sub(tolerance_ns).div_ceil(NS_PER_MS)
    }

    /// The time from which the count is as good as a new one, in milliseconds since 1970.
    pub(super) fn rested_at_ms(self) -> u64 {
        self.0.div_ceil(NS_PER_MS)
    }

    /// Counts a delivery at `now_ms`.
    pub(super) fn add_delivery(&mut self, rate: Rate, now_ms: u64) {
        let start_ns = self.0.max(now_ms.saturating_mul(NS_PER_MS));
        self.0 = start_ns.saturating_add(rate.interval_ns());
    }

    /// Adapts the count to a changed rate, so that the next delivery waits for at most one interval
    /// of the new `rate`.
    pub(super) fn adapt_to(&mut self, rate: Rate, now_ms: u64) {
        let ahead_max_ns = BURST_NS.max(rate.interval_ns());
        let now_ns = now_ms.saturating_mul(NS_PER_MS);
        self.0 = self.0.min(now_ns.saturating_add(ahead_max_ns));
    }
}

impl QueueMachine {
    /// Whether the queue's settings limit the rate of its deliveries.
    #[inline]
    pub fn has_rate_limit(&self) -> bool {
        self.base.config.settings.has_rate_limit()
    }

    /// The counts of the keys' rates; `None` if the queue has no message groups.
    #[inline]
    pub(super) fn key_counts(&self) -> Option<&KeyCounts> {
        self.message_groups().map(MessageGroups::key_counts)
    }

    /// The time until which `x-delivery-rate` forbids deliveries; `None` if it allows one now.
    #[inline]
    fn queue_limited_until_ms(&self) -> Option<u64> {
        let rate = self.base.config.settings.delivery_rate?;
        let allowed_ms = self.delivery_rate_count.next_delivery_at_ms(rate);
        (allowed_ms > self.base.now_ms).then_some(allowed_ms)
    }

    /// Whether the queue has no room for the count of another key. Deliveries then wait, because
    /// dropping a count would let its key exceed the rate.
    #[inline]
    fn has_too_many_key_counts(&self) -> bool {
        let keys_max = self.base.config.internal_limits.rate_counted_keys_max;
        self.key_counts()
            .is_some_and(|counts| counts.len() >= keys_max)
    }

    /// Whether a rate limit forbids every delivery now, whatever its key.
    #[inline]
    pub(super) fn is_at_rate_limit(&self) -> bool {
        self.queue_limited_until_ms().is_some() || self.has_too_many_key_counts()
    }

    /// Counts the delivery of the message with this number against the rate limits. The message
    /// must still be in its message group.
    #[inline]
    pub(super) fn count_delivery_for_rates(&mut self, number: MessageNumber) {
        let now_ms = self.base.now_ms;
        if let Some(rate) = self.base.config.settings.delivery_rate {
            self.delivery_rate_count.add_delivery(rate, now_ms);
        }
        if let Some(groups) = &mut self.attribute_index.message_groups {
            groups.count_delivery_for_key(number, now_ms);
        }
    }

    /// Lets the keys whose time has come deliver again, up to the limit for one log entry.
    #[inline]
    pub(super) fn update_due_key_counts(&mut self) {
        if let Some(groups) = &mut self.attribute_index.message_groups {
            let keys_max = self.base.config.internal_limits.expiries_per_entry_max;
            groups.update_due_key_counts(self.base.now_ms, keys_max);
        }
    }

    /// Adapts the counts to the `new` settings, just before these take effect.
    pub(super) fn adapt_rate_counts(&mut self, new: &Arguments) {
        let now_ms = self.base.now_ms;
        match new.delivery_rate {
            Some(rate) => self.delivery_rate_count.adapt_to(rate, now_ms),
            None => self.delivery_rate_count = RateCount::default(),
        }
        if let Some(groups) = &mut self.attribute_index.message_groups
            && let Some(grouping) = &new.grouping
        {
            groups.adapt_key_counts(grouping.rate, now_ms);
        }
    }

    /// When the rate limits need the next log entry: for a consumer that may wait for them, or to
    /// free the counts of keys. A basic.get needs none, because it brings its own.
    #[inline]
    pub(super) fn next_rate_deadline_ms(&self) -> Option<u64> {
        if !self.has_rate_limit() {
            return None;
        }
        let key_due_ms = self.key_counts().and_then(KeyCounts::next_due_at_ms);
        // A consumer without credit counts too. It may be waiting for the notice that a message is
        // deliverable, to get a share of its channel's prefetch limit.
        let may_consumer_wait =
            self.base.consumers.visible_count() > 0 && self.is_holding_all_back();
        let due_ms = if may_consumer_wait {
            self.queue_limited_until_ms().or(key_due_ms)?
        } else {
            key_due_ms?.saturating_add(CLEANUP_DELAY_MS)
        };
        Some(due_ms.max(self.base.now_ms.saturating_add(WAKE_INTERVAL_MIN_MS)))
    }

    /// Whether messages are ready, and none of them may be delivered now, although the queue is not
    /// paused.
    fn is_holding_all_back(&self) -> bool {
        !self.base.config.is_paused && !self.ready.is_empty() && !self.has_deliverable_message()
    }

    /// Whether a forward jump of the queue's time would let a delivery exceed `x-delivery-rate`.
    /// The counts of keys prevent such a jump by their deadline.
    pub(super) fn has_running_rate_count(&self) -> bool {
        self.delivery_rate_count.rested_at_ms() > self.base.now_ms
    }

    /// The rate limit that keeps ready messages from a consumer with credit, if one does. May look
    /// at all message groups.
    pub(super) fn limiting_rate(&self) -> Option<LimitingRate> {
        if !self.has_rate_limit()
            || !self.base.consumers.any_has_credit()
            || !self.is_holding_all_back()
        {
            None
        } else if self.queue_limited_until_ms().is_some() {
            Some(LimitingRate::Queue)
        } else if self.has_too_many_key_counts() {
            Some(LimitingRate::CountedKeys)
        } else if self.message_groups()?.has_group_waiting_for_rate() {
            Some(LimitingRate::Key)
        } else {
            None
        }
    }
}
