//! Validates the values of policy keys. `keys.rs` says which check applies to which key.

use serde_json::Value;
use warren_model::message::group_key::GroupBy;
use warren_model::types::short_str::LEN_MAX;

use super::argument_values::{
    DEAD_LETTER_STRATEGIES, GROUP_FAIRNESS_MODES, LEADER_LOCATORS, OVERFLOW_MODES,
    SEGMENT_BYTES_MAX, STREAM_FILTER_BYTES_RANGE, parse_age_ms,
};
use crate::queue_settings::Rate;

pub(super) fn accept_any(_: &Value) -> bool {
    true
}

/// Whether the value is a string within the length limit for names and routing keys.
pub(super) fn is_short_string(value: &Value) -> bool {
    value.as_str().is_some_and(|name| name.len() <= LEN_MAX)
}

pub(super) fn is_integer(value: &Value) -> bool {
    value.as_i64().is_some()
}

/// Whether the value is an integer that is not negative.
pub(super) fn is_non_negative(value: &Value) -> bool {
    value.as_u64().is_some()
}

pub(super) fn is_positive(value: &Value) -> bool {
    value.as_u64().is_some_and(|number| number > 0)
}

pub(super) fn is_filter_size(value: &Value) -> bool {
    value
        .as_u64()
        .is_some_and(|bytes| STREAM_FILTER_BYTES_RANGE.contains(&i128::from(bytes)))
}

pub(super) fn is_segment_size(value: &Value) -> bool {
    value
        .as_u64()
        .is_some_and(|bytes| i128::from(bytes) <= SEGMENT_BYTES_MAX)
}

pub(super) fn is_dead_letter_strategy(value: &Value) -> bool {
    is_one_of(value, DEAD_LETTER_STRATEGIES)
}

pub(super) fn is_overflow_mode(value: &Value) -> bool {
    is_one_of(value, OVERFLOW_MODES)
}

pub(super) fn is_queue_mode(value: &Value) -> bool {
    is_one_of(value, &["default", "lazy"])
}

pub(super) fn is_leader_locator(value: &Value) -> bool {
    is_one_of(value, LEADER_LOCATORS)
}

pub(super) fn is_message_group_key(value: &Value) -> bool {
    value
        .as_str()
        .is_some_and(|text| text.parse::<GroupBy>().is_ok())
}

pub(super) fn is_group_fairness(value: &Value) -> bool {
    is_one_of(value, GROUP_FAIRNESS_MODES)
}

pub(super) fn is_rate(value: &Value) -> bool {
    value
        .as_str()
        .is_some_and(|text| text.parse::<Rate>().is_ok())
}

pub(super) fn is_retry_type(value: &Value) -> bool {
    is_one_of(value, &["all", "failed", "returned", "disabled"])
}

pub(super) fn is_queue_version(value: &Value) -> bool {
    matches!(value.as_u64(), Some(1 | 2))
}

/// Whether the value is a valid stream retention age: digits and a unit, such as `7D`.
pub(super) fn is_max_age(value: &Value) -> bool {
    is_short_string(value) && value.as_str().and_then(parse_age_ms).is_some()
}

fn is_one_of(value: &Value, choices: &[&str]) -> bool {
    value.as_str().is_some_and(|text| choices.contains(&text))
}
