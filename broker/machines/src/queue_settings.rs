//! The queue settings that both the metadata and the queue machine use, so that neither depends on
//! the other.
//!
//! `metadata/arguments/keys.rs` reads them from arguments and policies. A queue's log and snapshots
//! store [`Arguments`] as JSON, so the names of its fields and variants must not change.

use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use warren_model::message::content::QueueMarking;
use warren_model::message::deduplication::{DEFAULT_KEY_HEADER, KeyCacheSettings};
use warren_model::message::group_key::GroupBy;
use warren_model::message::marks::Scope;
use warren_model::name::{ExchangeName, RoutingKey};
pub use warren_model::queue_type::Kind;

/// A queue's parsed arguments, alone or merged with its policies. Absent ones are `None` or the
/// default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Arguments {
    /// How long a message can be in the queue before it expires.
    pub message_ttl_ms: Option<u64>,
    /// How long the queue outlives its last use.
    pub expires_ms: Option<u64>,
    /// The exchange to which expired, rejected and dropped messages are republished; `None`: they
    /// are discarded.
    pub dead_letter_exchange: Option<ExchangeName>,
    /// The routing key for dead letters; `None`: each keeps its own.
    pub dead_letter_routing_key: Option<RoutingKey>,
    /// The delivery guarantee for dead letters.
    pub dead_letter_strategy: DeadLetterStrategy,
    /// The limit for the number of ready messages.
    pub len_max: Option<u64>,
    /// The limit for the total size of ready messages. Bodies count; in a quorum queue properties
    /// count as well.
    pub bytes_max: Option<u64>,
    /// What happens when the queue exceeds `len_max` or `bytes_max`.
    pub overflow: Overflow,
    /// The highest priority of a classic queue; `None`: the queue ignores priorities.
    pub priority_max: Option<u8>,
    /// Whether only one consumer receives messages at a time.
    pub single_active_consumer: bool,
    /// The number of failed deliveries after which a message is dropped or dead-lettered; `None`:
    /// never.
    pub delivery_limit: Option<u32>,
    /// The number of replicas that the declaration asks for.
    pub group_size: Option<u32>,
    /// The least number of replicas that the queue should have; the cluster adds replicas up to
    /// this number.
    pub target_group_size: Option<u32>,
    /// How a new queue's leader is chosen; `None`: the node's configuration decides.
    pub leader_locator: Option<LeaderLocator>,
    /// How long a consumer may leave a delivery unacknowledged; `None`: the node's configuration
    /// decides.
    pub consumer_timeout_ms: Option<u64>,
    /// How long the sessions of an unreachable node keep their unacked messages.
    pub disconnected_timeout_ms: Option<u64>,
    /// How long requeued messages are delayed; `None`: not at all.
    pub delayed_retry: Option<DelayedRetry>,
    /// Whether repeated messages are dropped. Without `key_cache`, a message is a repeat while one
    /// with the same `x-deduplication-header` is in the queue.
    pub deduplicates: bool,
    /// Configures time-limited de-duplication. If this is set, a message counts as a duplicate for
    /// some time after the first one with its key, even if that one has left the queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_cache: Option<Box<KeyCacheSettings>>,
    /// Where the marks count by which the queue knows a worker's retry. `None` unless
    /// [`Arguments::needs_marks`], and the cluster's format version has marks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mark_scope: Option<Scope>,
    /// How the queue forms message groups; `None`: it has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grouping: Option<Box<MessageGroupSettings>>,
    /// The most deliveries of the queue, to all consumers together; `None`: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delivery_rate: Option<Rate>,
    /// How long a stream keeps a message at least.
    pub age_max_ms: Option<u64>,
    /// The size at which a stream starts a new segment; `None`: the default.
    pub segment_bytes: Option<u64>,
    /// For a protocol's store, such as MQTT's: the encoded `Policies` of its virtual host, which
    /// the store applies to its parts as if they were queues. Empty for other queues.
    pub policies: Box<str>,
}

impl Arguments {
    /// Whether a dead letter is kept until a target queue has accepted it. As in RabbitMQ, that
    /// also needs the overflow mode reject-publish.
    #[inline]
    pub fn dead_letters_at_least_once(&self) -> bool {
        self.dead_letter_strategy == DeadLetterStrategy::AtLeastOnce
            && self.overflow == Overflow::RejectPublish
    }

    /// The limit for the number of ready messages with one key (`x-message-group-max-length`).
    #[inline]
    pub fn message_group_len_max(&self) -> Option<u64> {
        self.grouping.as_ref()?.len_max
    }

    /// Whether the rate of the queue's deliveries is limited, for all together or for each key.
    #[inline]
    pub fn has_rate_limit(&self) -> bool {
        self.delivery_rate.is_some() || self.message_group_rate().is_some()
    }

    /// The most deliveries with one key (`x-message-group-rate`).
    #[inline]
    pub fn message_group_rate(&self) -> Option<Rate> {
        self.grouping.as_ref()?.rate
    }

    /// Whether no two messages in the queue may have the same de-duplication key.
    #[inline]
    pub fn requires_unique_keys(&self) -> bool {
        self.deduplicates && self.key_cache.is_none()
    }

    /// Whether the queue would drop or refuse a worker's retry if it took that for a new publish.
    pub fn needs_marks(&self) -> bool {
        self.deduplicates || self.message_group_len_max().is_some()
    }

    /// Which marks the queue gives its deliveries; `None` if it gives them none.
    #[inline]
    pub fn marking(&self) -> Option<QueueMarking<'_>> {
        let scope = self.mark_scope?;
        let key_header = match &self.key_cache {
            Some(cache) => &cache.header,
            None => DEFAULT_KEY_HEADER,
        };
        Some(QueueMarking {
            scope,
            key_header: self.deduplicates.then_some(key_header),
            limits_message_groups: self.message_group_len_max().is_some(),
        })
    }
}

/// How a queue sorts its messages into message groups by a key, and how many of one group may be
/// delivered at once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageGroupSettings {
    /// The part of a message that gives the key of its message group.
    pub by: GroupBy,
    /// How many messages of one message group may be unsettled at once; 0: any number.
    pub concurrency: u32,
    /// What the message groups get equal shares of.
    #[serde(default, skip_serializing_if = "Fairness::is_default")]
    pub fairness: Fairness,
    /// The number of ready messages with one key beyond which its publishes are refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub len_max: Option<u64>,
    /// The most deliveries with one key; `None`: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate: Option<Rate>,
}

impl MessageGroupSettings {
    /// Message groups with this key and concurrency, and the defaults of all other settings.
    pub fn new(by: GroupBy, concurrency: u32) -> Self {
        Self {
            by,
            concurrency,
            fairness: Fairness::default(),
            len_max: None,
            rate: None,
        }
    }

    /// Whether the messages of one key are delivered one at a time, in the order of their arrival.
    #[inline]
    pub fn has_strict_order(&self) -> bool {
        self.concurrency == 1
    }
}

/// What a queue's message groups get equal shares of (`x-message-group-fairness`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fairness {
    /// The message groups take turns, so each gets the same number of deliveries.
    #[default]
    Jobs,
    /// The message group with the fewest messages at consumers is next.
    Workers,
}

impl Fairness {
    /// The value of the argument that asks for this fairness.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Jobs => "jobs",
            Self::Workers => "workers",
        }
    }

    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// A number of deliveries in a period, written as `50/s`, `100/m` or `1000/h`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rate {
    count: NonZeroU32,
    period: RatePeriod,
}

/// The time to which the count of a [`Rate`] refers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum RatePeriod {
    Second,
    Minute,
    Hour,
}

/// The error for a text that is no [`Rate`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected a text such as 50/s, 100/m or 1000/h, with a whole number from 1 to {}",
    Rate::COUNT_MAX
)]
pub struct InvalidRate;

impl Rate {
    /// The highest count: one delivery in each nanosecond of a second.
    const COUNT_MAX: u32 = 1_000_000_000;

    /// The time from one delivery to the next, in nanoseconds, rounded up.
    #[inline]
    pub(crate) fn interval_ns(self) -> u64 {
        let period_s: u64 = match self.period {
            RatePeriod::Second => 1,
            RatePeriod::Minute => 60,
            RatePeriod::Hour => 3_600,
        };
        (period_s * 1_000_000_000).div_ceil(self.count.get().into())
    }
}

impl FromStr for Rate {
    type Err = InvalidRate;

    fn from_str(text: &str) -> Result<Self, InvalidRate> {
        let (digits, unit) = text.split_once('/').ok_or(InvalidRate)?;
        let period = match unit {
            "s" => RatePeriod::Second,
            "m" => RatePeriod::Minute,
            "h" => RatePeriod::Hour,
            _ => return Err(InvalidRate),
        };
        let count: NonZeroU32 = digits.parse().map_err(|_| InvalidRate)?;
        // A sign or a leading zero is refused, so that a rate is shown as it was written.
        if count.get() > Self::COUNT_MAX || digits.starts_with(['+', '0']) {
            return Err(InvalidRate);
        }
        Ok(Self { count, period })
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = match self.period {
            RatePeriod::Second => 's',
            RatePeriod::Minute => 'm',
            RatePeriod::Hour => 'h',
        };
        write!(formatter, "{}/{unit}", self.count)
    }
}

/// What the queue does when it exceeds a length limit (`x-overflow`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Overflow {
    /// Removes ready messages from the head of the queue.
    #[default]
    DropHead,
    /// Refuses new messages.
    RejectPublish,
    /// Refuses new messages and dead-letters them.
    RejectPublishDlx,
}

/// Which requeued messages a quorum queue delays, and for how long.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelayedRetry {
    /// Whether to delay messages whose delivery failed: the consumer rejected them, or its session
    /// ended.
    pub failed: bool,
    /// Whether to delay messages that were returned without a failure.
    pub returned: bool,
    /// The base retry delay. It is multiplied by the number of failed deliveries, or by 1 if there
    /// were none.
    pub min_ms: u64,
    /// The longest retry delay.
    pub max_ms: u64,
}

/// The delivery guarantee for dead letters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeadLetterStrategy {
    /// A dead letter is sent once, and is lost if no queue accepts it.
    #[default]
    AtMostOnce,
    /// A dead letter is kept, and sent again, until its target queues have accepted it.
    AtLeastOnce,
}

/// Which node a new queue's leader should be on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaderLocator {
    /// The leader is on the node to which the declaring client is connected.
    #[default]
    ClientLocal,
    /// The leader is on the node with the fewest queue leaders.
    Balanced,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Queue settings in the JSON form that the first release writes.
    const STORED: &str = r#"{
        "message_ttl_ms": 1, "expires_ms": 2, "dead_letter_exchange": "x", "dead_letter_routing_key": "k",
        "dead_letter_strategy": "AtLeastOnce", "len_max": 3, "bytes_max": 4, "overflow": "RejectPublish",
        "priority_max": 5, "single_active_consumer": true, "delivery_limit": 6, "group_size": 7,
        "leader_locator": "Balanced", "consumer_timeout_ms": 8, "disconnected_timeout_ms": 9,
        "delayed_retry": {"failed": true, "returned": false, "min_ms": 10, "max_ms": 11},
        "deduplicates": true, "age_max_ms": 12, "segment_bytes": 13
    }"#;

    #[test]
    fn a_rate_is_shown_as_it_was_written() {
        for text in ["1/s", "100/m", "1000/h", "1000000000/s"] {
            let rate: Rate = text.parse().expect("a rate");
            assert_eq!(rate.to_string(), text);
        }
        for text in [
            "",
            "5",
            "/s",
            "0/s",
            "05/s",
            "+5/s",
            "-5/s",
            "0.5/s",
            "5/d",
            "5/s ",
            "1000000001/s",
        ] {
            assert_eq!(text.parse::<Rate>(), Err(InvalidRate), "{text}");
        }
    }

    #[test]
    fn stored_settings_keep_their_meaning() {
        for text in [
            STORED,
            r#"{"dead_letter_strategy": "AtMostOnce", "overflow": "DropHead", "leader_locator": "ClientLocal"}"#,
            r#"{"overflow": "RejectPublishDlx"}"#,
            r#"{"delivery_rate": {"count": 1, "period": "Second"}}"#,
            r#"{"delivery_rate": {"count": 2, "period": "Minute"}}"#,
            r#"{"grouping": {"by": "UserId", "concurrency": 0, "rate": {"count": 3, "period": "Hour"}}}"#,
            r#"{"mark_scope": 18446744073709551615}"#,
            r#"{"key_cache": {"ttl_ms": 1, "len_max": 2, "header": "h"}, "grouping": {"by": {"Header": "h"}, "concurrency": 3}}"#,
            r#"{"grouping": {"by": "RoutingKey", "concurrency": 0}}"#,
            r#"{"grouping": {"by": "CorrelationId", "concurrency": 0}}"#,
            r#"{"grouping": {"by": "UserId", "concurrency": 0, "fairness": "Workers", "len_max": 4}}"#,
            r#"{"grouping": {"by": "GroupId", "concurrency": 0}}"#,
        ] {
            let settings: Arguments = serde_json::from_str(text).expect("valid settings");
            let written = serde_json::to_value(settings).expect("JSON");
            let stored: serde_json::Value = serde_json::from_str(text).expect("JSON");
            for (key, value) in stored.as_object().expect("an object") {
                assert_eq!(written.get(key), Some(value), "{key}");
            }
        }
    }
}
