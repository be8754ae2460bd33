//! Arguments of declarations: their validation, their meaning, and when two declarations are
//! equivalent.
//!
//! The node that proposes a declaration calls [`validate_queue_arguments`]. The state machine only
//! reads arguments and treats an invalid one as absent, so that all builds apply a log in the same
//! way. `arguments/keys.rs` has the table of queue arguments.

use bytes::Bytes;
use warren_model::exchange;
use warren_model::message::deduplication;
use warren_model::name::ExchangeName;
use warren_model::types::{Table, Value, term};
use warren_proto::version;

pub use self::argument_values::parse_age_ms;
use self::argument_values::{
    SEGMENT_BYTES_MAX, STREAM_FILTER_BYTES_RANGE, as_integer, check_boolean,
    check_deduplication_value, text_argument,
};
use self::keys::KEY_RULES;
use super::refusal::Refusal;
use super::resource::Resource;
pub use crate::queue_settings::{
    Arguments, DeadLetterStrategy, DelayedRetry, Fairness, Kind, LeaderLocator,
    MessageGroupSettings, Overflow,
};

mod argument_values;
pub(super) mod keys;
mod policy_values;

const SEGMENT_SIZE_ARGUMENT: &str = "x-stream-max-segment-size-bytes";
const FILTER_SIZE_ARGUMENT: &str = "x-stream-filter-size-bytes";

/// Checks the arguments of a queue that is to be created, and reads them.
///
/// Unknown arguments are accepted and ignored.
///
/// # Errors
///
/// Refuses an invalid value of an argument that this queue type supports, or else an argument that
/// only other types support.
pub fn validate_queue_arguments(
    kind: Kind,
    name: &str,
    vhost: &str,
    table: &Table,
) -> Result<Arguments, Refusal> {
    let resource = || Resource::queue(vhost, name);
    // `x-dead-letter-exchange` is checked first and has its own error text.
    check_exchange_name_type("x-dead-letter-exchange", table, resource)?;

    for key in KEY_RULES {
        if let Some(check) = key.argument_check(kind, table)
            && let Some(value) = table.get(key.name)
            && let Err(error) = check(value, table)
        {
            return Err(Refusal::InvalidArgument {
                key: key.name.to_owned(),
                resource: resource(),
                term: error.to_string(),
            });
        }
    }

    for key in KEY_RULES {
        if key.is_only_for_other_kinds(kind, table) && table.contains(key.name) {
            return Err(Refusal::UnsupportedArgument {
                key: key.name.to_owned(),
                resource: resource(),
                kind,
            });
        }
    }

    if kind == Kind::Stream {
        check_stream_sizes(table)?;
    }
    Ok(Arguments::from_table(kind, table))
}

/// Checks a stream's segment and filter sizes, which have their own error texts.
fn check_stream_sizes(table: &Table) -> Result<(), Refusal> {
    let number = |key| table.get(key).and_then(as_integer);
    if number(SEGMENT_SIZE_ARGUMENT).is_some_and(|bytes| bytes > SEGMENT_BYTES_MAX) {
        return Err(Refusal::InvalidStreamSize(format!(
            "Exceeded max value for {SEGMENT_SIZE_ARGUMENT}"
        )));
    }
    if number(FILTER_SIZE_ARGUMENT).is_some_and(|bytes| !STREAM_FILTER_BYTES_RANGE.contains(&bytes))
    {
        return Err(Refusal::InvalidStreamSize(format!(
            "Invalid value for {FILTER_SIZE_ARGUMENT}"
        )));
    }
    Ok(())
}

/// The alternate exchange that an exchange's arguments name.
pub(super) fn alternate_exchange(table: &Table) -> Option<ExchangeName> {
    text_argument(table, "alternate-exchange").map(ExchangeName::from)
}

/// Checks the arguments of an exchange that is to be created.
///
/// # Errors
///
/// Refuses an `alternate-exchange` that is not a string.
pub fn validate_exchange_arguments(name: &str, vhost: &str, table: &Table) -> Result<(), Refusal> {
    check_exchange_name_type("alternate-exchange", table, || {
        Resource::exchange(vhost, name)
    })
}

/// The format version that introduced a queue argument; the first version for an unknown argument.
pub fn argument_format_version(argument: &str) -> u16 {
    KEY_RULES
        .iter()
        .find(|key| key.name == argument)
        .map_or(version::OLDEST_SUPPORTED, |key| key.since_version)
}

/// Checks the de-duplication arguments of an exchange that is to be created. Only the node that
/// proposes the declaration calls this. The state machine must not, because that of the first
/// release accepts any values.
///
/// # Errors
///
/// Returns [`Refusal::InvalidArgument`] for the first invalid one.
pub fn validate_deduplication_arguments(
    kind: exchange::Kind,
    name: &str,
    vhost: &str,
    table: &Table,
) -> Result<(), Refusal> {
    let is_enabled = kind.deduplication_cache_settings(table).is_some();
    for (key, value) in table.iter() {
        let result = if is_enabled {
            check_deduplication_value(key, value)
        } else if key.as_str() == deduplication::ENABLE_ARGUMENT {
            check_boolean(value, table)
        } else {
            Ok(())
        };

        if let Err(error) = result {
            return Err(Refusal::InvalidArgument {
                key: key.to_string(),
                resource: Resource::exchange(vhost, name),
                term: error.to_string(),
            });
        }
    }
    Ok(())
}

/// Checks that the argument `key`, which names an exchange, is a string if it is present.
fn check_exchange_name_type(
    key: &str,
    table: &Table,
    resource: impl Fn() -> Resource,
) -> Result<(), Refusal> {
    match table.get(key) {
        None | Some(Value::LongStr(_)) => Ok(()),
        Some(other) => Err(Refusal::InvalidArgumentType {
            key: key.to_owned(),
            resource: resource(),
            type_name: other.type_name(),
        }),
    }
}

/// Refuses a redeclaration in which a field differs from the existing queue's or exchange's.
pub(super) fn check_field_equivalent<T: PartialEq + std::fmt::Display>(
    field: &str,
    received: T,
    current: T,
    resource: impl Fn() -> Resource,
) -> Result<(), Refusal> {
    if received == current {
        return Ok(());
    }
    Err(Refusal::Inequivalent {
        field: field.to_owned(),
        resource: resource(),
        received: format!("'{received}'"),
        current: format!("'{current}'"),
    })
}

/// Checks a redeclaration: the arguments that the queue type and the format `version` support must
/// be equivalent.
pub(super) fn check_queue_arguments_equivalent(
    kind: Kind,
    version: u16,
    current: &Table,
    received: &Table,
    resource: impl Fn() -> Resource,
) -> Result<(), Refusal> {
    // In the first format version, `x-message-group-by` allows no other argument.
    let none = Table::new();
    let grouping_arguments = if version >= warren_proto::version::MESSAGE_GROUPS {
        current
    } else {
        &none
    };
    for key in KEY_RULES {
        if key.argument_check(kind, grouping_arguments).is_some() && key.since_version <= version {
            check_argument_equivalent(key.name, current, received, &resource)?;
        }
    }
    Ok(())
}

/// Checks a redeclaration of an exchange: the alternate exchange must be the same.
pub(super) fn check_exchange_arguments_equivalent(
    current: &Table,
    received: &Table,
    resource: impl Fn() -> Resource,
) -> Result<(), Refusal> {
    check_argument_equivalent("alternate-exchange", current, received, &resource)
}

/// Checks that the argument `key` of a redeclaration is equivalent to the current one.
fn check_argument_equivalent(
    key: &str,
    current: &Table,
    received: &Table,
    resource: &impl Fn() -> Resource,
) -> Result<(), Refusal> {
    let current = normalized_argument(current, key);
    let received = normalized_argument(received, key);

    let is_equivalent = match (&received, &current) {
        (None, None) => true,
        (Some(received), Some(current)) => are_equivalent(received, current),
        // The queue may come from RabbitMQ 3, and its import has left this argument out.
        (Some(received), None) => key == "x-queue-version" && as_integer(received) == Some(1),
        (None, Some(_)) => false,
    };
    if is_equivalent {
        return Ok(());
    }

    // The types are only printed if one side lacks the argument.
    let with_type = received.is_none() || current.is_none();
    let print = |value: Option<Value>| match value {
        None => "none".to_owned(),
        Some(value) if with_type => format!(
            "the value '{}' of type '{}'",
            term::format_unquoted(&value),
            value.type_name()
        ),
        Some(value) => format!("'{}'", term::format_unquoted(&value)),
    };
    Err(Refusal::Inequivalent {
        field: key.to_owned(),
        resource: resource(),
        received: print(received),
        current: print(current),
    })
}

/// The argument `key` in the form in which redeclarations compare and print it. An absent or empty
/// queue type is `classic`, and a maximum age is in milliseconds, whatever its unit.
fn normalized_argument(table: &Table, key: &str) -> Option<Value> {
    let value = table.get(key);
    if key == "x-queue-type" && (value.is_none() || text_argument(table, key) == Some("")) {
        return Some(Value::LongStr(Bytes::from_static(b"classic")));
    }
    if key == "x-max-age"
        && let Some(age_ms) = text_argument(table, key).and_then(parse_age_ms)
    {
        return Some(Value::LongStr(age_ms.to_string().into()));
    }
    value.cloned()
}

/// Whether two argument values are equal, ignoring the width of integers and floats.
fn are_equivalent(one: &Value, other: &Value) -> bool {
    if let (Some(one), Some(other)) = (as_integer(one), as_integer(other)) {
        return one == other;
    }
    if let (Some(one), Some(other)) = (as_float(one), as_float(other)) {
        return one == other;
    }
    one == other
}

/// The number in a floating-point field of any width; `None` for other types.
fn as_float(value: &Value) -> Option<f64> {
    match *value {
        Value::F32(number) => Some(number.into()),
        Value::F64(number) => Some(number),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
