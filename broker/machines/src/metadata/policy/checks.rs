//! Validation of policy definitions. `arguments/keys.rs` says which check applies to which key.

use serde_json::Value;
use warren_model::message::group_key::GroupBy;
use warren_model::pattern::Pattern;
use warren_model::types::short_str::LEN_MAX;

use super::Definition;
use crate::metadata::arguments::age_ms;
use crate::metadata::arguments::keys::{operator_merge, policy_rule};

const RETRY_TYPE: &str = "delayed-retry-type";
const RETRY_MIN: &str = "delayed-retry-min";
const RETRY_MAX: &str = "delayed-retry-max";
const UPSTREAM_PATTERN: &str = "federation-upstream-pattern";

/// Whether operators should be warned that the key has no effect here: mirroring and sharding.
pub fn is_without_effect(key: &str) -> bool {
    let others = ["queue-master-locator", "routing-key", "shards-per-node"];
    key.starts_with("ha-") || others.contains(&key)
}

/// Whether the key is allowed in operator policies.
pub fn is_operator_key(key: &str) -> bool {
    operator_merge(key).is_some()
}

/// Validates a definition. The error names the offending key.
pub fn check_definition(definition: &Definition, operator: bool) -> Result<(), String> {
    if definition.is_empty() {
        return Err("no policy provided".to_owned());
    }
    let known = |key: &str| policy_rule(key).filter(|_| !operator || is_operator_key(key));
    let mut unknown: Vec<String> = definition
        .iter()
        .filter(|(key, _)| known(key).is_none())
        .map(|(key, value)| format!("{{{},{}}}", term(&Value::from(key.as_str())), term(value)))
        .collect();
    if !unknown.is_empty() {
        unknown.sort_unstable();
        let unknown = unknown.join(",");
        return Err(format!("[{unknown}] are not recognised policy settings"));
    }
    for (key, value) in definition {
        let Some(rule) = known(key) else {
            continue;
        };
        if !(rule.check)(value) {
            return Err(format!("{:.300} is not a valid {}", term(value), rule.noun));
        }
        if key == RETRY_TYPE && value != "disabled" && !definition.contains_key(RETRY_MIN) {
            let kind = value.as_str().unwrap_or_default();
            return Err(format!(
                "{RETRY_MIN} is required when {RETRY_TYPE} is {kind}"
            ));
        }
    }
    if definition
        .keys()
        .filter(|key| key.starts_with("federation-upstream"))
        .count()
        > 1
    {
        return Err(format!(
            "cannot specify federation-upstream, federation-upstream-set or {UPSTREAM_PATTERN} \
             together"
        ));
    }
    if let Some(Err(error)) = definition
        .get(UPSTREAM_PATTERN)
        .and_then(Value::as_str)
        .map(Pattern::new)
    {
        return Err(format!(
            "{UPSTREAM_PATTERN} should be regular expression but is invalid: {error}"
        ));
    }
    let number = |key: &str| definition.get(key).and_then(Value::as_u64);
    match (number(RETRY_MIN), number(RETRY_MAX)) {
        (Some(min), Some(max)) if max < min => Err(format!(
            "{RETRY_MAX} ({max}) must not be smaller than {RETRY_MIN} ({min})"
        )),
        _ => Ok(()),
    }
}

/// A value as RabbitMQ prints it.
fn term(value: &Value) -> String {
    let all = |terms: Vec<String>| terms.join(",");
    match value {
        Value::String(text) if text.is_empty() => "<<>>".to_owned(),
        Value::String(text) => {
            let text = text.replace('\\', "\\\\").replace('"', "\\\"");
            let suffix = if text.is_ascii() { "" } else { "/utf8" };
            format!("<<\"{text}\"{suffix}>>")
        }
        Value::Array(values) => format!("[{}]", all(values.iter().map(term).collect())),
        Value::Object(fields) => {
            let field = |(key, value): (&String, &Value)| {
                format!("{} => {}", term(&Value::from(key.as_str())), term(value))
            };
            format!("#{{{}}}", all(fields.iter().map(field).collect()))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => value.to_string(),
    }
}

pub(crate) fn anything(_: &Value) -> bool {
    true
}

/// Whether the value is a string within the length limit for names and routing keys.
pub(crate) fn text(value: &Value) -> bool {
    value.as_str().is_some_and(|key| key.len() <= LEN_MAX)
}

pub(crate) fn integer(value: &Value) -> bool {
    value.as_i64().is_some()
}

pub(crate) fn natural(value: &Value) -> bool {
    value.as_u64().is_some()
}

pub(crate) fn positive(value: &Value) -> bool {
    value.as_u64().is_some_and(|number| number > 0)
}

pub(crate) fn filter_size(value: &Value) -> bool {
    value
        .as_u64()
        .is_some_and(|bytes| (16..=255).contains(&bytes))
}

pub(crate) fn segment_size(value: &Value) -> bool {
    value.as_u64().is_some_and(|bytes| bytes <= 3_000_000_000)
}

fn one_of(value: &Value, known: &[&str]) -> bool {
    value.as_str().is_some_and(|value| known.contains(&value))
}

pub(crate) fn strategy(value: &Value) -> bool {
    one_of(value, &["at-most-once", "at-least-once"])
}

pub(crate) fn overflow(value: &Value) -> bool {
    one_of(
        value,
        &["drop-head", "reject-publish", "reject-publish-dlx"],
    )
}

pub(crate) fn mode(value: &Value) -> bool {
    one_of(value, &["default", "lazy"])
}

pub(crate) fn locator(value: &Value) -> bool {
    one_of(
        value,
        &[
            "client-local",
            "balanced",
            "random",
            "least-leaders",
            "min-masters",
        ],
    )
}

pub(crate) fn group_by(value: &Value) -> bool {
    value
        .as_str()
        .is_some_and(|text| text.parse::<GroupBy>().is_ok())
}

pub(crate) fn retry_type(value: &Value) -> bool {
    one_of(value, &["all", "failed", "returned", "disabled"])
}

pub(crate) fn version(value: &Value) -> bool {
    matches!(value.as_u64(), Some(1 | 2))
}

/// Whether the value is a valid stream retention age: digits and a unit, such as `7D`.
pub(crate) fn max_age(value: &Value) -> bool {
    text(value) && value.as_str().and_then(age_ms).is_some()
}
