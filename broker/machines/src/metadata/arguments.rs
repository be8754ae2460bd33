//! Arguments of declarations: their validation, their meaning, and when two declarations are
//! equivalent.
//!
//! The proposer of a declaration calls [`validate`]. The machine only reads arguments and treats an
//! invalid one as absent, so that all builds apply a log in the same way. `arguments/keys.rs` has
//! the table of queue arguments.

pub use crate::queue_settings::{
    Arguments, DeadLetterStrategy, DelayedRetry, Grouping, Kind, LeaderLocator, Overflow,
};
use warren_model::exchange;
use warren_model::message::deduplication::{self, KeyCache};
use warren_model::message::group_key::{GroupBy, UnknownGroupBy};
use warren_model::name::ExchangeName;
use warren_model::types::short_str::LEN_MAX;
use warren_model::types::{Table, Value, term};
use warren_proto::version;

use self::keys::KEYS;
use super::objects::Resource;
use super::refusal::Refusal;

pub(super) mod keys;

const GROUP_BY: &str = "x-message-group-by";
const SEGMENT_SIZE: &str = "x-stream-max-segment-size-bytes";
const SEGMENT_BYTES_MAX: i128 = 3_000_000_000;
/// The size of RabbitMQ's Bloom filter for a chunk. It has no effect here, where filtering is
/// exact.
const FILTER_SIZE: &str = "x-stream-filter-size-bytes";
const FILTER_BYTES: std::ops::RangeInclusive<i128> = 16..=255;

/// The maximum TTL or expiry: ten years in milliseconds.
const EXPIRY_MS_MAX: i128 = 315_360_000_000;

/// Checks the arguments of a queue that is to be created, and reads them.
///
/// Unknown arguments are accepted and ignored. Invalid values of arguments that this queue type
/// supports are reported first, then arguments that only other types support.
pub fn validate(kind: Kind, name: &str, vhost: &str, table: &Table) -> Result<Arguments, Refusal> {
    let resource = || Resource::queue(vhost, name);
    // `x-dead-letter-exchange` is checked first and has its own error text.
    check_longstr("x-dead-letter-exchange", table, resource)?;
    for key in KEYS {
        let (Some(check), Some(value)) = (key.argument_check(kind), table.get(key.name)) else {
            continue;
        };
        check(value, table).map_err(|term| Refusal::InvalidArgument {
            key: key.name.to_owned(),
            resource: resource(),
            term,
        })?;
    }
    if let Some(key) = KEYS
        .iter()
        .find(|key| key.is_argument_of_others(kind) && table.contains(key.name))
    {
        return Err(Refusal::UnsupportedArgument {
            key: key.name.to_owned(),
            resource: resource(),
            kind,
        });
    }
    check_sizes(kind, table)?;
    Ok(Arguments::read(kind, table))
}

/// Checks a stream's segment and filter sizes, which have their own error texts.
fn check_sizes(kind: Kind, table: &Table) -> Result<(), Refusal> {
    if kind != Kind::Stream {
        return Ok(());
    }
    let number = |key| table.get(key).and_then(integer);
    if number(SEGMENT_SIZE).is_some_and(|bytes| bytes > SEGMENT_BYTES_MAX) {
        return Err(Refusal::InvalidSize(format!(
            "Exceeded max value for {SEGMENT_SIZE}"
        )));
    }
    if number(FILTER_SIZE).is_some_and(|bytes| !FILTER_BYTES.contains(&bytes)) {
        return Err(Refusal::InvalidSize(format!(
            "Invalid value for {FILTER_SIZE}"
        )));
    }
    Ok(())
}

/// The number in an integer field of any width; `None` for other types.
fn integer(value: &Value) -> Option<i128> {
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "every other type is no integer"
    )]
    Some(match value {
        Value::I8(n) => (*n).into(),
        Value::U8(n) => (*n).into(),
        Value::I16(n) => (*n).into(),
        Value::U16(n) => (*n).into(),
        Value::I32(n) => (*n).into(),
        Value::U32(n) => (*n).into(),
        Value::I64(n) => (*n).into(),
        _ => return None,
    })
}

fn text<'a>(table: &'a Table, name: &str) -> Option<&'a str> {
    match table.get(name)? {
        Value::LongStr(text) => std::str::from_utf8(text).ok(),
        _ => None,
    }
}

fn expect_integer(value: &Value) -> Result<i128, String> {
    integer(value).ok_or_else(|| format!("\"expected integer, got {}\"", value.type_name()))
}

fn natural(value: &Value, _: &Table) -> Result<(), String> {
    match expect_integer(value)? {
        n if n < 0 => Err(format!("{{value_negative,{n}}}")),
        _ => Ok(()),
    }
}

fn positive(value: &Value, table: &Table) -> Result<(), String> {
    natural(value, table)?;
    match expect_integer(value)? {
        0 => Err("{value_zero,0}".to_owned()),
        _ => Ok(()),
    }
}

fn expiry(value: &Value, table: &Table) -> Result<(), String> {
    natural(value, table)?;
    match expect_integer(value)? {
        n if n > EXPIRY_MS_MAX => Err(format!("{{value_too_large,{n}}}")),
        _ => Ok(()),
    }
}

fn expires(value: &Value, table: &Table) -> Result<(), String> {
    positive(value, table)?;
    expiry(value, table)
}

fn max_age(value: &Value, table: &Table) -> Result<(), String> {
    longstr(value, table)?;
    match value {
        Value::LongStr(text) if std::str::from_utf8(text).ok().and_then(age_ms).is_some() => Ok(()),
        _ => Err("invalid_max_age".to_owned()),
    }
}

/// Parses a stream's duration into milliseconds: digits and one of `Y`, `M` (30 days), `D`, `h`,
/// `m` and `s`. `None` if it is malformed or zero. Saturates on overflow.
pub fn age_ms(text: &str) -> Option<u64> {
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

fn max_priority(value: &Value, table: &Table) -> Result<(), String> {
    natural(value, table)?;
    match expect_integer(value)? {
        n if n > 255 => Err(format!("{{max_value_exceeded,{n}}}")),
        _ => Ok(()),
    }
}

fn queue_version(value: &Value, table: &Table) -> Result<(), String> {
    natural(value, table)?;
    match expect_integer(value)? {
        2 => Ok(()),
        n => Err(format!("\"unsupported queue version '{n}'\"")),
    }
}

fn longstr(value: &Value, _: &Table) -> Result<(), String> {
    match value {
        Value::LongStr(_) => Ok(()),
        other => Err(format!("{{unacceptable_type,{}}}", other.type_name())),
    }
}

fn boolean(value: &Value, _: &Table) -> Result<(), String> {
    match value {
        Value::Bool(_) => Ok(()),
        other => Err(format!("{{unacceptable_type,{}}}", other.type_name())),
    }
}

fn anything(_: &Value, _: &Table) -> Result<(), String> {
    Ok(())
}

fn one_of(value: &Value, table: &Table, known: &[&str], term: &str) -> Result<(), String> {
    longstr(value, table)?;
    match value {
        Value::LongStr(text) if known.iter().any(|known| known.as_bytes() == text) => Ok(()),
        _ => Err(term.to_owned()),
    }
}

fn dead_letter_routing_key(value: &Value, table: &Table) -> Result<(), String> {
    longstr(value, table)?;
    // Bytes that are not UTF-8 are replaced with longer characters, when the key is used and when
    // it is exported.
    if let Value::LongStr(key) = value
        && let key = String::from_utf8_lossy(key)
        && key.len() > LEN_MAX
    {
        return Err(format!(
            "\"expected at most {LEN_MAX} bytes, got {}\"",
            key.len()
        ));
    }
    if table.contains("x-dead-letter-exchange") {
        Ok(())
    } else {
        Err("routing_key_but_no_dlx_defined".to_owned())
    }
}

fn dead_letter_strategy(value: &Value, table: &Table) -> Result<(), String> {
    one_of(
        value,
        table,
        &["at-most-once", "at-least-once"],
        "invalid_dlx_strategy",
    )
}

fn overflow(value: &Value, table: &Table) -> Result<(), String> {
    one_of(
        value,
        table,
        &["drop-head", "reject-publish", "reject-publish-dlx"],
        "invalid_overflow",
    )
}

fn leader_locator(value: &Value, table: &Table) -> Result<(), String> {
    let known = [
        "client-local",
        "balanced",
        "random",
        "least-leaders",
        "min-masters",
    ];
    one_of(value, table, &known, "invalid_queue_locator_arg")
}

fn group_by(_: &Value, table: &Table) -> Result<(), String> {
    match text(table, GROUP_BY).and_then(|text| text.parse::<GroupBy>().ok()) {
        _ if Kind::of(table) == Kind::Stream => {
            Err("only classic and quorum queues have message groups".to_owned())
        }
        None => Err(UnknownGroupBy.to_string()),
        Some(_) => Ok(()),
    }
}

fn group_concurrency(value: &Value, table: &Table) -> Result<(), String> {
    natural(value, table).map_err(|_| "expected a positive integer, or 0 for no limit")?;
    if table.contains(GROUP_BY) {
        Ok(())
    } else {
        Err(format!("it needs {GROUP_BY}: {UnknownGroupBy}"))
    }
}

/// Checks an argument for de-duplication for a time. A size alone is allowed, because a queue
/// without a time has no cache.
fn key_cache(name: &str, value: &Value, table: &Table) -> Result<(), String> {
    KeyCache::check(name, value)?;
    let needed = match name {
        deduplication::HEADER if value.as_str() != Some(name) => deduplication::TTL,
        _ => deduplication::ENABLED,
    };
    if table.contains(needed) {
        Ok(())
    } else {
        Err(format!("it needs {needed}"))
    }
}

fn queue_type(value: &Value, table: &Table) -> Result<(), String> {
    longstr(value, table)?;
    let Value::LongStr(name) = value else {
        return Ok(());
    };
    let name = String::from_utf8_lossy(name);
    // An empty `x-queue-type` counts as absent.
    if name.is_empty() || Kind::from_name(&name).is_some() {
        Ok(())
    } else {
        Err(format!("\"unsupported queue type '{name}'\""))
    }
}

/// The alternate exchange that an exchange's arguments name.
pub(super) fn alternate_exchange(table: &Table) -> Option<ExchangeName> {
    text(table, "alternate-exchange").map(ExchangeName::from)
}

/// Checks the arguments of an exchange that is to be created.
pub fn validate_exchange(name: &str, vhost: &str, table: &Table) -> Result<(), Refusal> {
    check_longstr("alternate-exchange", table, || {
        Resource::exchange(vhost, name)
    })
}

/// The format version from which on a queue argument means something.
pub fn since(argument: &str) -> u16 {
    KEYS.iter()
        .find(|key| key.name == argument)
        .map_or(version::FIRST, |key| key.since)
}

/// Checks the arguments of a de-duplicating exchange that is to be created. Only the proposer does:
/// the first release accepts any values.
pub fn validate_key_cache(
    kind: exchange::Kind,
    name: &str,
    vhost: &str,
    table: &Table,
) -> Result<(), Refusal> {
    let is_enabled = kind.key_cache(table).is_some();
    table.iter().try_for_each(|(key, value)| {
        let checked = match key.as_str() {
            _ if is_enabled => KeyCache::check(key, value).map_err(str::to_owned),
            deduplication::ENABLED => boolean(value, table),
            _ => Ok(()),
        };
        checked.map_err(|term| Refusal::InvalidArgument {
            key: key.to_string(),
            resource: Resource::exchange(vhost, name),
            term,
        })
    })
}

fn check_longstr(key: &str, table: &Table, resource: impl Fn() -> Resource) -> Result<(), Refusal> {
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
pub(super) fn check_field<T: PartialEq + std::fmt::Display>(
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
pub(super) fn check_queue_arguments(
    (kind, version): (Kind, u16),
    current: &Table,
    received: &Table,
    resource: impl Fn() -> Resource,
) -> Result<(), Refusal> {
    for key in KEYS
        .iter()
        .filter(|key| key.argument_check(kind).is_some() && key.since <= version)
    {
        check_argument(key.name, current, received, &resource)?;
    }
    Ok(())
}

/// Checks a redeclaration of an exchange: the alternate exchange must be the same.
pub(super) fn check_exchange_arguments(
    current: &Table,
    received: &Table,
    resource: impl Fn() -> Resource,
) -> Result<(), Refusal> {
    check_argument("alternate-exchange", current, received, &resource)
}

fn check_argument(
    key: &str,
    current: &Table,
    received: &Table,
    resource: &impl Fn() -> Resource,
) -> Result<(), Refusal> {
    let classic = Value::LongStr(bytes::Bytes::from_static(b"classic"));
    let or_default = |value: Option<&Value>| match value {
        None if key == "x-queue-type" => Some(classic.clone()),
        Some(Value::LongStr(text)) if key == "x-queue-type" && text.is_empty() => {
            Some(classic.clone())
        }
        // `x-max-age` values are compared and printed in milliseconds, whatever their unit.
        Some(Value::LongStr(text)) if key == "x-max-age" => {
            let age_ms = std::str::from_utf8(text).ok().and_then(age_ms);
            Some(Value::LongStr(age_ms.map_or_else(
                || text.clone(),
                |age_ms| age_ms.to_string().into(),
            )))
        }
        value => value.cloned(),
    };
    let current = or_default(current.get(key));
    let received = or_default(received.get(key));
    let (received, current) = match (received, current) {
        (None, None) => return Ok(()),
        // The queue may come from RabbitMQ 3, and its import has left this argument out.
        (Some(received), None) if key == "x-queue-version" && integer(&received) == Some(1) => {
            return Ok(());
        }
        (Some(received), Some(current)) if equivalent(&received, &current) => return Ok(()),
        (Some(received), Some(current)) => (
            format!("'{}'", term::text(&received)),
            format!("'{}'", term::text(&current)),
        ),
        (received, current) => (
            print_typed(received.as_ref()),
            print_typed(current.as_ref()),
        ),
    };
    Err(Refusal::Inequivalent {
        field: key.to_owned(),
        resource: resource(),
        received,
        current,
    })
}

/// Whether two argument values are equal, ignoring the width of integers and floats.
fn equivalent(one: &Value, other: &Value) -> bool {
    match (integer(one), integer(other), float(one), float(other)) {
        (Some(one), Some(other), _, _) => one == other,
        (_, _, Some(one), Some(other)) => one == other,
        _ => one == other,
    }
}

fn float(value: &Value) -> Option<f64> {
    match value {
        Value::F32(n) => Some((*n).into()),
        Value::F64(n) => Some(*n),
        _ => None,
    }
}

fn print_typed(value: Option<&Value>) -> String {
    match value {
        None => "none".to_owned(),
        Some(value) => format!(
            "the value '{}' of type '{}'",
            term::text(value),
            value.type_name()
        ),
    }
}

#[cfg(test)]
mod tests;
