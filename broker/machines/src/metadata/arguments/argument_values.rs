//! Reads and validates the values of queue arguments. `keys.rs` says which check applies to which
//! argument.
//!
//! Every check gets the argument's value and the whole table of arguments, because some arguments
//! are only valid together with others.

use std::ops::RangeInclusive;

use warren_model::message::deduplication::{self, KeyCacheSettings};
use warren_model::message::group_key::{GroupBy, UnknownGroupBy};
use warren_model::types::short_str::LEN_MAX;
use warren_model::types::{Table, Value};

use crate::queue_settings::{InvalidRate, Kind, Rate};

pub(super) const GROUP_BY_ARGUMENT: &str = "x-message-group-by";

/// The largest size of a stream's segment.
pub(super) const SEGMENT_BYTES_MAX: i128 = 3_000_000_000;
/// The valid sizes of RabbitMQ's Bloom filter for a chunk. The size has no effect here, where
/// filtering is exact.
pub(super) const STREAM_FILTER_BYTES_RANGE: RangeInclusive<i128> = 16..=255;
/// The maximum TTL or expiry: ten years in milliseconds.
const EXPIRY_MS_MAX: i128 = 315_360_000_000;
/// The highest priority that a queue can have.
const PRIORITY_MAX: i128 = 255;

pub(super) const DEAD_LETTER_STRATEGIES: &[&str] = &["at-most-once", "at-least-once"];
pub(super) const OVERFLOW_MODES: &[&str] = &["drop-head", "reject-publish", "reject-publish-dlx"];
pub(super) const GROUP_FAIRNESS_MODES: &[&str] = &["jobs", "workers"];
pub(super) const LEADER_LOCATORS: &[&str] = &[
    "client-local",
    "balanced",
    "random",
    "least-leaders",
    "min-masters",
];

/// What is wrong with an argument's value. Where RabbitMQ has the same check, the text is the
/// Erlang term that it prints.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidValue {
    #[error("\"expected integer, got {type_name}\"")]
    NotInteger { type_name: &'static str },
    #[error("{{unacceptable_type,{type_name}}}")]
    WrongType { type_name: &'static str },
    #[error("{{value_negative,{0}}}")]
    Negative(i128),
    #[error("{{value_zero,0}}")]
    Zero,
    #[error("{{value_too_large,{0}}}")]
    ExpiryTooLong(i128),
    #[error("{{max_value_exceeded,{0}}}")]
    PriorityTooHigh(i128),
    #[error("invalid_max_age")]
    MaxAge,
    #[error("\"unsupported queue version '{0}'\"")]
    QueueVersion(i128),
    #[error("\"unsupported queue type '{0}'\"")]
    QueueType(String),
    #[error("\"expected at most {} bytes, got {len}\"", LEN_MAX)]
    RoutingKeyTooLong { len: usize },
    #[error("routing_key_but_no_dlx_defined")]
    RoutingKeyWithoutExchange,
    #[error("invalid_dlx_strategy")]
    DeadLetterStrategy,
    #[error("invalid_overflow")]
    Overflow,
    #[error("invalid_queue_locator_arg")]
    LeaderLocator,
    #[error("only classic and quorum queues have rate limits")]
    RateInStream,
    #[error("{}", InvalidRate)]
    Rate,
    #[error("only classic and quorum queues have message groups")]
    GroupsInStream,
    #[error("{}", UnknownGroupBy)]
    GroupBy,
    #[error("expected a positive integer, or 0 for no limit")]
    GroupConcurrency,
    #[error("it needs {}: {}", GROUP_BY_ARGUMENT, UnknownGroupBy)]
    WithoutGroups,
    #[error("expected one of: {}", GROUP_FAIRNESS_MODES.join(", "))]
    GroupFairness,
    /// A de-duplication argument is invalid, for the reason that
    /// [`KeyCacheSettings::validate_argument`] gives.
    #[error("{0}")]
    KeyCache(String),
    /// The argument is only valid together with the named one.
    #[error("it needs {0}")]
    Needs(&'static str),
}

/// The number in an integer field of any width; `None` for other types.
pub(super) fn as_integer(value: &Value) -> Option<i128> {
    match *value {
        Value::I8(number) => Some(number.into()),
        Value::U8(number) => Some(number.into()),
        Value::I16(number) => Some(number.into()),
        Value::U16(number) => Some(number.into()),
        Value::I32(number) => Some(number.into()),
        Value::U32(number) => Some(number.into()),
        Value::I64(number) => Some(number.into()),
        _ => None,
    }
}

/// The text of the argument `name`; `None` unless it is a long string in UTF-8.
pub(super) fn text_argument<'a>(table: &'a Table, name: &str) -> Option<&'a str> {
    match table.get(name)? {
        Value::LongStr(text) => std::str::from_utf8(text).ok(),
        _ => None,
    }
}

/// Parses a stream's duration into milliseconds: digits and one of `Y`, `M` (30 days), `D`, `h`,
/// `m` and `s`. `None` if it is malformed or zero. Saturates on overflow.
pub fn parse_age_ms(text: &str) -> Option<u64> {
    const DAY_S: u64 = 24 * 60 * 60;
    let unit_s = match text.bytes().last()? {
        b'Y' => 365 * DAY_S,
        b'M' => 30 * DAY_S,
        b'D' => DAY_S,
        b'h' => 60 * 60,
        b'm' => 60,
        b's' => 1,
        _ => return None,
    };
    let digits = &text[..text.len() - 1];
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let number = digits.parse::<u64>().unwrap_or(u64::MAX);
    (number > 0).then(|| number.saturating_mul(unit_s * 1_000))
}

/// The number in a value that must be a non-negative integer.
fn require_non_negative(value: &Value) -> Result<i128, InvalidValue> {
    let Some(number) = as_integer(value) else {
        let type_name = value.type_name();
        return Err(InvalidValue::NotInteger { type_name });
    };
    if number < 0 {
        return Err(InvalidValue::Negative(number));
    }
    Ok(number)
}

/// The bytes of a value that must be a long string.
fn require_string(value: &Value) -> Result<&[u8], InvalidValue> {
    let Value::LongStr(bytes) = value else {
        let type_name = value.type_name();
        return Err(InvalidValue::WrongType { type_name });
    };
    Ok(bytes)
}

/// Checks that a value is one of the strings in `choices`. Any other string gives `error`.
fn check_one_of(value: &Value, choices: &[&str], error: InvalidValue) -> Result<(), InvalidValue> {
    let bytes = require_string(value)?;
    if !choices.iter().any(|choice| choice.as_bytes() == bytes) {
        return Err(error);
    }
    Ok(())
}

pub(super) fn accept_any(_: &Value, _: &Table) -> Result<(), InvalidValue> {
    Ok(())
}

pub(super) fn check_string(value: &Value, _: &Table) -> Result<(), InvalidValue> {
    require_string(value)?;
    Ok(())
}

pub(super) fn check_boolean(value: &Value, _: &Table) -> Result<(), InvalidValue> {
    if !matches!(value, Value::Bool(_)) {
        let type_name = value.type_name();
        return Err(InvalidValue::WrongType { type_name });
    }
    Ok(())
}

/// Accepts an integer that is not negative.
pub(super) fn check_non_negative(value: &Value, _: &Table) -> Result<(), InvalidValue> {
    require_non_negative(value)?;
    Ok(())
}

pub(super) fn check_positive(value: &Value, _: &Table) -> Result<(), InvalidValue> {
    if require_non_negative(value)? == 0 {
        return Err(InvalidValue::Zero);
    }
    Ok(())
}

/// Accepts a time to live in milliseconds, from 0 to ten years.
pub(super) fn check_ttl(value: &Value, _: &Table) -> Result<(), InvalidValue> {
    let ttl_ms = require_non_negative(value)?;
    if ttl_ms > EXPIRY_MS_MAX {
        return Err(InvalidValue::ExpiryTooLong(ttl_ms));
    }
    Ok(())
}

/// Accepts the expiry of an unused queue, which is a time to live other than 0.
pub(super) fn check_queue_expiry(value: &Value, table: &Table) -> Result<(), InvalidValue> {
    check_positive(value, table)?;
    check_ttl(value, table)
}

/// Accepts a stream's retention age: digits and a unit, such as `7D`.
pub(super) fn check_max_age(value: &Value, _: &Table) -> Result<(), InvalidValue> {
    let text = std::str::from_utf8(require_string(value)?).ok();
    if text.and_then(parse_age_ms).is_none() {
        return Err(InvalidValue::MaxAge);
    }
    Ok(())
}

pub(super) fn check_max_priority(value: &Value, _: &Table) -> Result<(), InvalidValue> {
    let priority = require_non_negative(value)?;
    if priority > PRIORITY_MAX {
        return Err(InvalidValue::PriorityTooHigh(priority));
    }
    Ok(())
}

/// Accepts only version 2 of classic queues.
pub(super) fn check_queue_version(value: &Value, _: &Table) -> Result<(), InvalidValue> {
    match require_non_negative(value)? {
        2 => Ok(()),
        version => Err(InvalidValue::QueueVersion(version)),
    }
}

/// Accepts the name of a queue type. The empty name counts as an absent argument.
pub(super) fn check_queue_type(value: &Value, _: &Table) -> Result<(), InvalidValue> {
    let name = String::from_utf8_lossy(require_string(value)?);
    if !name.is_empty() && Kind::from_name(&name).is_none() {
        return Err(InvalidValue::QueueType(name.into_owned()));
    }
    Ok(())
}

/// Accepts a routing key for dead letters, if the queue also has a dead-letter exchange.
pub(super) fn check_dead_letter_routing_key(
    value: &Value,
    table: &Table,
) -> Result<(), InvalidValue> {
    // Bytes that are not UTF-8 are replaced with longer characters, when the key is used and when
    // it is exported.
    let len = String::from_utf8_lossy(require_string(value)?).len();
    if len > LEN_MAX {
        return Err(InvalidValue::RoutingKeyTooLong { len });
    }
    if !table.contains("x-dead-letter-exchange") {
        return Err(InvalidValue::RoutingKeyWithoutExchange);
    }
    Ok(())
}

pub(super) fn check_dead_letter_strategy(value: &Value, _: &Table) -> Result<(), InvalidValue> {
    check_one_of(
        value,
        DEAD_LETTER_STRATEGIES,
        InvalidValue::DeadLetterStrategy,
    )
}

pub(super) fn check_overflow(value: &Value, _: &Table) -> Result<(), InvalidValue> {
    check_one_of(value, OVERFLOW_MODES, InvalidValue::Overflow)
}

pub(super) fn check_leader_locator(value: &Value, _: &Table) -> Result<(), InvalidValue> {
    check_one_of(value, LEADER_LOCATORS, InvalidValue::LeaderLocator)
}

/// Accepts a rate such as `50/s`, unless the queue is a stream.
pub(super) fn check_rate(value: &Value, table: &Table) -> Result<(), InvalidValue> {
    if Kind::from_arguments(table) == Kind::Stream {
        return Err(InvalidValue::RateInStream);
    }
    let bytes = require_string(value).map_err(|_| InvalidValue::Rate)?;
    if String::from_utf8_lossy(bytes).parse::<Rate>().is_err() {
        return Err(InvalidValue::Rate);
    }
    Ok(())
}

/// Accepts the key by which a queue forms message groups, unless the queue is a stream.
pub(super) fn check_group_by(_: &Value, table: &Table) -> Result<(), InvalidValue> {
    if Kind::from_arguments(table) == Kind::Stream {
        return Err(InvalidValue::GroupsInStream);
    }
    let is_valid =
        text_argument(table, GROUP_BY_ARGUMENT).is_some_and(|text| text.parse::<GroupBy>().is_ok());
    if !is_valid {
        return Err(InvalidValue::GroupBy);
    }
    Ok(())
}

/// Accepts a limit on the unsettled messages of a message group, if the queue has such groups.
pub(super) fn check_group_concurrency(value: &Value, table: &Table) -> Result<(), InvalidValue> {
    if require_non_negative(value).is_err() {
        return Err(InvalidValue::GroupConcurrency);
    }
    require_message_groups(table)
}

/// Accepts what message groups get equal shares of, if the queue has such groups.
pub(super) fn check_group_fairness(value: &Value, table: &Table) -> Result<(), InvalidValue> {
    check_one_of(value, GROUP_FAIRNESS_MODES, InvalidValue::GroupFairness)
        .map_err(|_| InvalidValue::GroupFairness)?;
    require_message_groups(table)
}

/// Accepts a limit on the ready messages of a message group, if the queue has such groups.
pub(super) fn check_group_length(value: &Value, table: &Table) -> Result<(), InvalidValue> {
    check_non_negative(value, table)?;
    require_message_groups(table)
}

/// Accepts a rate for each key, if the queue has message groups.
pub(super) fn check_group_rate(value: &Value, table: &Table) -> Result<(), InvalidValue> {
    check_rate(value, table)?;
    require_message_groups(table)
}

/// Refuses a setting of message groups if the queue's arguments ask for none.
fn require_message_groups(table: &Table) -> Result<(), InvalidValue> {
    if !table.contains(GROUP_BY_ARGUMENT) {
        return Err(InvalidValue::WithoutGroups);
    }
    Ok(())
}

/// Checks the value of `name`, if that is an argument of the cache for de-duplication keys.
pub(super) fn check_deduplication_value(name: &str, value: &Value) -> Result<(), InvalidValue> {
    KeyCacheSettings::validate_argument(name, value)
        .map_err(|reason| InvalidValue::KeyCache(reason.to_string()))
}

/// Checks the queue's de-duplication argument `name`: its value must be valid, and the queue must
/// also have the argument that it depends on. A cache size is accepted without a TTL, although the
/// queue then has no cache.
pub(super) fn check_deduplication_argument(
    name: &str,
    value: &Value,
    table: &Table,
) -> Result<(), InvalidValue> {
    check_deduplication_value(name, value)?;

    // The default de-duplication header is named like this argument. Any other header only works
    // with a cache of keys, and the queue has that cache only if it has a TTL.
    let names_other_header =
        name == deduplication::DEFAULT_KEY_HEADER && value.as_str() != Some(name);
    let prerequisite = if names_other_header {
        deduplication::CACHE_TTL_ARGUMENT
    } else {
        deduplication::ENABLE_ARGUMENT
    };
    if !table.contains(prerequisite) {
        return Err(InvalidValue::Needs(prerequisite));
    }
    Ok(())
}
