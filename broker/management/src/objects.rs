//! JSON helpers shared by several handlers.

use serde_json::{Map, Value, json};
use warren_admin_api::{Argument, Arguments};
use warren_core::metadata::{ApplyTo, Policy};

/// A field table as plain JSON.
pub(super) fn plain(arguments: &Arguments) -> Value {
    let fields = arguments
        .0
        .iter()
        .map(|Argument(name, kind, value)| (name.clone(), plain_value(kind, value)));
    Value::Object(fields.collect())
}

fn plain_value(kind: &str, value: &Value) -> Value {
    match kind {
        "table" => serde_json::from_value::<Arguments>(value.clone()).map_or(Value::Null, |table| plain(&table)),
        "array" => {
            let items = value.as_array().into_iter().flatten();
            items
                .map(|item| plain_value(item[0].as_str().unwrap_or_default(), &item[1]))
                .collect()
        }
        _ => value.clone(),
    }
}

/// Maps an empty string to null, for fields where RabbitMQ returns null.
pub(super) fn or_null(text: &str) -> Value {
    if text.is_empty() { Value::Null } else { text.into() }
}

/// The fields of a JSON object. Empty for any other value.
pub(super) fn fields(value: Value) -> Map<String, Value> {
    match value {
        Value::Object(fields) => fields,
        _ => Map::new(),
    }
}

/// Formats milliseconds since 1970 as an RFC 3339 timestamp.
pub(super) fn utc(time_ms: u64) -> String {
    let (seconds, day) = (time_ms / 1_000 % 86_400, time_ms / 86_400_000);
    // Years begin in March here, so that a leap day is the last day of its year. An era is 400 years.
    let day = day + 719_468;
    let (era, day) = (day / 146_097, day % 146_097);
    let year = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let day = day - (153 * month + 2) / 5 + 1;
    let (month, next) = if month < 10 { (month + 3, 0) } else { (month - 9, 1) };
    format!(
        "{:04}-{month:02}-{day:02}T{:02}:{:02}:{:02}.{:03}+00:00",
        era * 400 + year + next,
        seconds / 3_600,
        seconds / 60 % 60,
        seconds % 60,
        time_ms % 1_000
    )
}

pub(super) fn policy(policy: &Policy) -> Value {
    let set = &policy.set;
    json!({
        "vhost": set.vhost.as_str(),
        "name": set.name,
        "pattern": set.pattern,
        "apply-to": ApplyTo::name(set.apply_to),
        "definition": set.definition,
        "priority": set.priority,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_in_utc() {
        for (time_ms, expected) in [
            (0, "1970-01-01T00:00:00.000+00:00"),
            (951_782_399_999, "2000-02-28T23:59:59.999+00:00"),
            (951_782_400_000, "2000-02-29T00:00:00.000+00:00"),
            (951_868_800_000, "2000-03-01T00:00:00.000+00:00"),
            (1_798_761_599_000, "2026-12-31T23:59:59.000+00:00"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000+00:00"),
        ] {
            assert_eq!(utc(time_ms), expected);
        }
    }
}
