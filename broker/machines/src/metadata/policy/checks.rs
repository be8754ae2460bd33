//! Validation of policy definitions. `arguments/keys.rs` says which values each key may have.

use serde_json::Value;
use warren_model::pattern::Pattern;

use crate::metadata::arguments::keys::{PolicyDefinition, PolicyRule, operator_merge, policy_rule};

const RETRY_TYPE_KEY: &str = "delayed-retry-type";
const RETRY_MIN_KEY: &str = "delayed-retry-min";
const RETRY_MAX_KEY: &str = "delayed-retry-max";
const UPSTREAM_PATTERN_KEY: &str = "federation-upstream-pattern";

/// Why a policy's definition is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidDefinition {
    /// The definition has no keys.
    #[error("no policy provided")]
    Empty,
    /// Some keys are unknown, or not allowed in an operator policy. The text lists them with their
    /// values, as Erlang terms.
    #[error("[{0}] are not recognised policy settings")]
    UnknownKeys(String),
    /// A key has an invalid value.
    #[error("{term:.300} is not a valid {noun}")]
    InvalidValue {
        /// The value, as an Erlang term.
        term: String,
        /// What the value should have been, such as "overflow value".
        noun: &'static str,
    },
    /// Delayed retries of the named type are enabled without a minimum delay.
    #[error("delayed-retry-min is required when delayed-retry-type is {0}")]
    RetryWithoutMinimum(String),
    /// The maximum delay of retries is below their minimum delay.
    #[error("delayed-retry-max ({max_ms}) must not be smaller than delayed-retry-min ({min_ms})")]
    RetryRange {
        /// The minimum delay.
        min_ms: u64,
        /// The maximum delay.
        max_ms: u64,
    },
    /// More than one key selects the federation upstreams.
    #[error(
        "cannot specify federation-upstream, federation-upstream-set or \
         federation-upstream-pattern together"
    )]
    SeveralUpstreamKeys,
    /// The pattern for federation upstreams does not compile. The text says why.
    #[error("federation-upstream-pattern should be regular expression but is invalid: {0}")]
    UpstreamPattern(String),
}

/// Whether a policy key is accepted but has no effect in this broker, so that operators should be
/// warned. These are the keys for mirroring and sharding.
pub fn is_ignored_key(key: &str) -> bool {
    key.starts_with("ha-")
        || matches!(
            key,
            "queue-master-locator" | "routing-key" | "shards-per-node"
        )
}

/// Whether the key is allowed in operator policies.
pub fn is_operator_key(key: &str) -> bool {
    operator_merge(key).is_some()
}

/// Validates the definition of a user policy, or of an operator policy if `is_operator` is true.
///
/// # Errors
///
/// Reports all unknown keys, or else the first invalid value or combination of keys.
pub fn check_definition(
    definition: &PolicyDefinition,
    is_operator: bool,
) -> Result<(), InvalidDefinition> {
    if definition.is_empty() {
        return Err(InvalidDefinition::Empty);
    }
    check_keys_allowed(definition, is_operator)?;
    check_values(definition)?;
    check_federation_upstreams(definition)?;

    let number = |key: &str| definition.get(key).and_then(Value::as_u64);
    if let Some(min_ms) = number(RETRY_MIN_KEY)
        && let Some(max_ms) = number(RETRY_MAX_KEY)
        && max_ms < min_ms
    {
        return Err(InvalidDefinition::RetryRange { min_ms, max_ms });
    }
    Ok(())
}

/// Checks that all keys are allowed in this kind of policy.
fn check_keys_allowed(
    definition: &PolicyDefinition,
    is_operator: bool,
) -> Result<(), InvalidDefinition> {
    let mut unknown = Vec::new();
    for (key, value) in definition {
        let is_allowed = policy_rule(key).is_some() && (!is_operator || is_operator_key(key));
        if !is_allowed {
            unknown.push(format!("{{{},{}}}", erlang_binary(key), erlang_term(value)));
        }
    }
    if unknown.is_empty() {
        return Ok(());
    }

    unknown.sort_unstable();
    Err(InvalidDefinition::UnknownKeys(unknown.join(",")))
}

/// Checks each value by the rule for its key.
fn check_values(definition: &PolicyDefinition) -> Result<(), InvalidDefinition> {
    for (key, value) in definition {
        if let Some(PolicyRule {
            is_valid,
            name_in_errors,
            ..
        }) = policy_rule(key)
            && !is_valid(value)
        {
            let term = erlang_term(value);
            return Err(InvalidDefinition::InvalidValue {
                term,
                noun: name_in_errors,
            });
        }

        let enables_retries = key == RETRY_TYPE_KEY && value != "disabled";
        if enables_retries && !definition.contains_key(RETRY_MIN_KEY) {
            let retry_type = value.as_str().unwrap_or_default().to_owned();
            return Err(InvalidDefinition::RetryWithoutMinimum(retry_type));
        }
    }
    Ok(())
}

/// Checks that at most one key selects federation upstreams, and that a pattern for them compiles.
fn check_federation_upstreams(definition: &PolicyDefinition) -> Result<(), InvalidDefinition> {
    let upstream_keys = definition
        .keys()
        .filter(|key| key.starts_with("federation-upstream"));
    if upstream_keys.count() > 1 {
        return Err(InvalidDefinition::SeveralUpstreamKeys);
    }

    if let Some(pattern) = definition.get(UPSTREAM_PATTERN_KEY).and_then(Value::as_str)
        && let Err(error) = Pattern::new(pattern)
    {
        return Err(InvalidDefinition::UpstreamPattern(error.to_string()));
    }
    Ok(())
}

/// A JSON value as RabbitMQ prints it in errors: as an Erlang term.
fn erlang_term(value: &Value) -> String {
    match value {
        Value::String(text) => erlang_binary(text),
        Value::Array(values) => {
            let elements: Vec<String> = values.iter().map(erlang_term).collect();
            format!("[{}]", elements.join(","))
        }
        Value::Object(fields) => {
            let pairs: Vec<String> = fields
                .iter()
                .map(|(key, value)| format!("{} => {}", erlang_binary(key), erlang_term(value)))
                .collect();
            format!("#{{{}}}", pairs.join(","))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => value.to_string(),
    }
}

/// A string as Erlang prints a binary, such as `<<"text">>`.
fn erlang_binary(text: &str) -> String {
    if text.is_empty() {
        return "<<>>".to_owned();
    }
    let escaped = text.replace('\\', "\\\\").replace('"', "\\\"");
    let suffix = if text.is_ascii() { "" } else { "/utf8" };
    format!("<<\"{escaped}\"{suffix}>>")
}
