//! Consistent hash and modulus hash exchanges: a hash of the message selects one of the bound
//! targets.
//!
//! The hash is that of the first routing key. A consistent hash exchange can instead use a header
//! (`hash-header`) or a property (`hash-property`). Messages without that header or property all go
//! to the same target.
//!
//! Both exchange types select the same target as RabbitMQ 4.3 does with the same bindings, made in
//! the same order. The exception is a hashed header that is an array, a table or a decimal.

use super::weighted_targets::{BindingRank, WeightedTargets};
use super::{InvalidArguments, InvalidBinding, RoutingInput, Target, erlang_hash};
use crate::types::term;
use crate::types::{Properties, Table, Value};

/// The highest weight of a binding. Low enough that the sum of all weights fits in 64 bits.
const WEIGHT_MAX: u64 = u32::MAX as u64;

/// `x-consistent-hash`: the binding key is a weight, and each target gets a corresponding share of
/// the hashes. A new queue takes its share evenly from all others; nothing moves between the
/// others.
#[derive(Clone, Debug, Default)]
pub struct ConsistentHashMatcher {
    hash_source: HashSource,
    weighted_targets: WeightedTargets,
}

/// The part of a message that is hashed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum HashSource {
    #[default]
    RoutingKey,
    Header(String),
    Property(HashedProperty),
}

/// The properties that `hash-property` can name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HashedProperty {
    CorrelationId,
    MessageId,
    Timestamp,
}

impl HashedProperty {
    fn from_name(name: &str) -> Option<Self> {
        match name {
            "correlation_id" => Some(Self::CorrelationId),
            "message_id" => Some(Self::MessageId),
            "timestamp" => Some(Self::Timestamp),
            _ => None,
        }
    }
}

/// The text of the optional argument `name`. Fails if the argument is not a string.
fn string_argument<'a>(
    arguments: &'a Table,
    name: &str,
) -> Result<Option<&'a str>, InvalidArguments> {
    let Some(value) = arguments.get(name) else {
        return Ok(None);
    };
    let Some(text) = value.as_str() else {
        return Err(InvalidArguments(format!(
            "Invalid argument, '{name}' must be a string and is of type {}",
            value.type_name()
        )));
    };
    Ok(Some(text))
}

/// Checks the arguments of a consistent hash exchange.
pub(super) fn validate_arguments(arguments: &Table) -> Result<(), InvalidArguments> {
    let header = string_argument(arguments, "hash-header")?;
    let property = string_argument(arguments, "hash-property")?;
    match (header, property) {
        (Some(_), Some(_)) => Err(InvalidArguments(
            "hash-header and hash-property are mutually exclusive".to_owned(),
        )),
        (None, Some(name)) if HashedProperty::from_name(name).is_none() => {
            Err(InvalidArguments(format!("Unsupported property: {name}")))
        }
        _ => Ok(()),
    }
}

/// Checks a binding key of a consistent hash exchange.
pub(super) fn validate_binding(routing_key: &str) -> Result<(), InvalidBinding> {
    let digits = routing_key.strip_prefix(['+', '-']).unwrap_or(routing_key);
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        let key = term::format_as_erlang(&Value::LongStr(routing_key.as_bytes().to_vec().into()));
        return Err(InvalidBinding(format!(
            "The binding key must be an integer: {key}"
        )));
    }

    if routing_key.starts_with('-') || digits.bytes().all(|byte| byte == b'0') {
        return Err(InvalidBinding(
            "The binding key must be greater than 0".to_owned(),
        ));
    }
    // A positive integer is only invalid if it is too large.
    if parse_weight(routing_key) == 0 {
        return Err(InvalidBinding(format!(
            "The binding key must not be greater than {WEIGHT_MAX}"
        )));
    }
    Ok(())
}

/// The weight in a binding key; 0 if the key is not a valid weight.
fn parse_weight(routing_key: &str) -> u64 {
    let weight = routing_key.parse().ok();
    weight.filter(|weight| *weight <= WEIGHT_MAX).unwrap_or(0)
}

impl ConsistentHashMatcher {
    /// Creates a matcher without bindings, which hashes the part of a message that the exchange's
    /// `arguments` name.
    pub(super) fn new(arguments: &Table) -> Self {
        let text = |name| arguments.get(name).and_then(Value::as_str);
        let property = text("hash-property").and_then(HashedProperty::from_name);
        let hash_source = match (text("hash-header"), property) {
            (Some(name), _) => HashSource::Header(name.to_owned()),
            (None, Some(property)) => HashSource::Property(property),
            (None, None) => HashSource::RoutingKey,
        };
        Self {
            hash_source,
            weighted_targets: WeightedTargets::default(),
        }
    }

    /// Whether messages with the same routing key can have different targets.
    pub(super) fn depends_on_more_than_routing_key(&self) -> bool {
        self.hash_source != HashSource::RoutingKey
    }

    pub(super) fn bind(&mut self, routing_key: &str, target: &Target, rank: BindingRank) {
        self.weighted_targets
            .add(target, rank, parse_weight(routing_key));
    }

    pub(super) fn unbind(&mut self, routing_key: &str, target: &Target, rank: BindingRank) {
        self.weighted_targets
            .remove(target, rank, parse_weight(routing_key));
    }

    /// Appends the one target that the message's hash selects, unless there are no bindings.
    pub(super) fn append_matching_target(&self, input: &RoutingInput<'_>, out: &mut Vec<Target>) {
        let total_weight = self.weighted_targets.total_weight();
        if total_weight == 0 {
            return;
        }
        let bucket = jump_consistent_hash(self.hash_source.hash(input), total_weight);
        if let Some(target) = self.weighted_targets.select_by_weight(bucket) {
            out.push(target.clone());
        }
    }
}

/// Selects the target of an `x-modulus-hash` exchange: by the hash of all routing keys, modulo the
/// number of targets.
pub(super) fn select_by_modulus_hash(
    targets: &WeightedTargets,
    input: &RoutingInput<'_>,
) -> Option<Target> {
    let hash = erlang_hash::hash_list(input.routing_keys);
    targets.select_by_modulus(hash.into()).cloned()
}

impl HashSource {
    /// Hashes this part of a message as RabbitMQ does.
    fn hash(&self, input: &RoutingInput<'_>) -> u64 {
        match self {
            Self::RoutingKey => {
                let key = input.routing_keys.first().unwrap_or(&"");
                erlang_hash::hash_binary(key.as_bytes()).into()
            }
            Self::Header(name) => {
                let value = input.headers.and_then(|headers| headers.get(name));
                hash_of_header(value.unwrap_or(&Value::Void))
            }
            Self::Property(property) => hash_of_property(*property, input).into(),
        }
    }
}

/// Hashes the text of a message's property. An absent one has the hash of `undefined`.
fn hash_of_property(property: HashedProperty, input: &RoutingInput<'_>) -> u32 {
    // Decoding cannot fail, because the properties were checked when the message was published.
    let properties = Properties::decode(input.properties).unwrap_or_default();
    let text = match property {
        HashedProperty::CorrelationId => properties.correlation_id.map(|id| id.to_string()),
        HashedProperty::MessageId => properties.message_id.map(|id| id.to_string()),
        HashedProperty::Timestamp => properties.timestamp.map(|seconds| seconds.to_string()),
    };
    match text {
        Some(text) => erlang_hash::hash_binary(text.as_bytes()),
        None => erlang_hash::HASH_OF_UNDEFINED,
    }
}

/// Hashes the value of a header. An integer is its own hash, and so is a timestamp in milliseconds.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "there are seven types of integers"
)]
fn hash_of_header(value: &Value) -> u64 {
    let hash = match value {
        Value::Void => erlang_hash::HASH_OF_UNDEFINED,
        Value::Bool(false) => erlang_hash::HASH_OF_FALSE,
        Value::Bool(true) => erlang_hash::HASH_OF_TRUE,
        Value::LongStr(bytes) | Value::ByteArray(bytes) => erlang_hash::hash_binary(bytes),
        Value::F32(number) => erlang_hash::hash_float((*number).into()),
        Value::F64(number) => erlang_hash::hash_float(*number),
        Value::Timestamp(seconds) => return seconds.wrapping_mul(1_000),
        other => match other.as_i64() {
            Some(number) => return number.cast_unsigned(),
            None => erlang_hash::hash_binary(term::format_unquoted(other).as_bytes()),
        },
    };
    hash.into()
}

/// Jump consistent hash (Lamping and Veach, 2014): maps a hash evenly to a bucket below
/// `bucket_count`. If the count grows, only the necessary share of hashes moves, and all of them to
/// the new buckets.
fn jump_consistent_hash(hash: u64, bucket_count: u64) -> u64 {
    let mut random = erlang_hash::Exs1024s::new(hash);
    let mut bucket = 0_u64;
    // Each iteration jumps to the next bucket to which the hash would move. There are about
    // ln(bucket_count) iterations.
    loop {
        // A floating-point division rounds alike on all machines.
        let jump_target = ((bucket + 1) as f64 / random.next_fraction()) as u64;
        let next_bucket = jump_target.max(bucket + 1);
        if next_bucket >= bucket_count {
            return bucket;
        }
        bucket = next_bucket;
    }
}

#[cfg(test)]
mod tests {
    use warren_proto::GroupId;

    use super::*;

    #[test]
    fn a_higher_total_weight_moves_only_the_necessary_hashes() {
        for len in 1..200 {
            let mut moved = 0;
            for key in 0..500_u64 {
                let hash = erlang_hash::hash_binary(&key.to_le_bytes()).into();
                let before = jump_consistent_hash(hash, len);
                let after = jump_consistent_hash(hash, len + 1);
                assert!(before < len);
                if before != after {
                    assert_eq!(after, len, "hashes only move to the new number");
                    moved += 1;
                }
            }
            // When a bucket is added, only its even share of the 500 hashes may change buckets,
            // with some tolerance.
            assert!(
                moved <= 2 * 500 / (len + 1) + 30,
                "{moved} of 500 moved at {len}"
            );
        }
        assert!(jump_consistent_hash(u64::MAX, u64::MAX) < u64::MAX);
    }

    /// The numbers are those of Erlang/OTP 25.
    #[test]
    fn hashes_are_those_of_rabbitmq() {
        let text = |text: &'static str| Value::LongStr(text.into());
        for (header, bucket) in [
            (Value::Void, 242_831),
            (Value::Bool(true), 175_696),
            (text(""), 792_163),
            (text("customer-17"), 754_205),
            (text("twelve bytes"), 593_134),
            (text("a key of more than twenty-four bytes"), 41_007),
            (Value::F32(1.5), 150_821),
            (Value::U8(7), 588_800),
            (Value::I32(-7), 829_725),
            (Value::I64((1 << 40) + 5), 606_527),
        ] {
            assert_eq!(
                jump_consistent_hash(hash_of_header(&header), 1_000_000),
                bucket,
                "{header:?}"
            );
        }
        assert_eq!(
            [&["a"][..], &["a", "b"]].map(erlang_hash::hash_list),
            [53_691_870, 3_094_894]
        );
    }

    #[test]
    fn targets_get_shares_by_weight() {
        let mut exchange = ConsistentHashMatcher::default();
        for (number, weight) in [(1, "1"), (2, "2"), (3, "5")] {
            exchange.bind(
                weight,
                &Target::Queue(GroupId(number)),
                BindingRank::default(),
            );
        }
        let mut counts = [0; 4];
        for key in 0..8_000 {
            let mut out = Vec::new();
            exchange.append_matching_target(
                &RoutingInput::from_routing_keys(&[&key.to_string()]),
                &mut out,
            );
            let [Target::Queue(number)] = out[..] else {
                panic!("one queue, not {out:?}")
            };
            counts[number.get() as usize] += 1;
        }
        for (number, due) in [(1, 1_000_i32), (2, 2_000), (3, 5_000)] {
            assert!((counts[number] - due).abs() < due / 10, "{counts:?}");
        }
    }

    #[test]
    fn weights_are_positive_integers() {
        for (key, text) in [
            ("", "The binding key must be an integer: <<>>"),
            ("x", "The binding key must be an integer: <<\"x\">>"),
            ("1.5", "The binding key must be an integer: <<\"1.5\">>"),
            ("0", "The binding key must be greater than 0"),
            ("-3", "The binding key must be greater than 0"),
            (
                "4294967296",
                "The binding key must not be greater than 4294967295",
            ),
            (
                "99999999999999999999999",
                "The binding key must not be greater than 4294967295",
            ),
        ] {
            assert_eq!(validate_binding(key), Err(InvalidBinding(text.to_owned())));
            assert_eq!(parse_weight(key), 0);
        }
        for (key, due) in [("1", 1), ("+5", 5), ("007", 7), ("4294967295", WEIGHT_MAX)] {
            assert_eq!(validate_binding(key), Ok(()));
            assert_eq!(parse_weight(key), due);
        }
    }
}
