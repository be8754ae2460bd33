//! The kinds of options. `shape` is the value's placeholder in the help text.

use std::ops::RangeInclusive;

use tracing_subscriber::EnvFilter;
use warren_host::resources::MemoryWatermark;
use warren_machines::auth::SaslMechanism;
use warren_machines::metadata::{Kind, Permission};

use super::Opt;
use crate::values::{Address, Value, check_name, size, watermark};

pub fn switch() -> Opt<bool> {
    Opt::new("true|false", Value::boolean)
}

pub fn number<T: TryFrom<i64>>(shape: &str, range: RangeInclusive<i64>) -> Opt<T> {
    within(shape, range, Value::integer)
}

pub fn count<T: TryFrom<i64>>() -> Opt<T> {
    number("N", 0..=1_000_000_000)
}

pub fn bytes<T: TryFrom<i64>>(range: RangeInclusive<i64>) -> Opt<T> {
    within("SIZE", range, |value| {
        size(&value.loose_text()?).map(u64::cast_signed)
    })
}

fn within<T: TryFrom<i64>>(
    shape: &str,
    range: RangeInclusive<i64>,
    read: fn(&Value) -> Result<i64, String>,
) -> Opt<T> {
    let (least, most) = (*range.start(), *range.end());
    let parse = move |value: &Value| {
        let valid = Some(read(value)?).filter(|number| (least..=most).contains(number));
        valid
            .and_then(|number| T::try_from(number).ok())
            .ok_or_else(|| format!("must be {least} to {most}"))
    };
    Opt {
        range,
        ..Opt::new(shape, parse)
    }
}

pub fn memory() -> Opt<MemoryWatermark> {
    Opt::new("PART|SIZE", |value| watermark(&value.loose_text()?))
}

pub fn one_of<T: Copy + Sync>(choices: &'static [(&str, T)]) -> Opt<T> {
    let words: Vec<&str> = choices.iter().map(|(word, _)| *word).collect();
    let (last, others) = words.split_last().expect("there are choices");
    let reason = format!("must be {} or {last}", others.join(", "));
    Opt::new(&words.join("|"), move |value| {
        let given = value.text()?;
        choices
            .iter()
            .find(|(word, _)| *word == given)
            .map(|(_, chosen)| *chosen)
            .ok_or_else(|| reason.clone())
    })
}

pub fn text<T: From<String>>(shape: &str) -> Opt<T> {
    Opt::new(shape, |value| Ok(value.text()?.to_owned().into()))
}

/// An empty text means `None`.
pub fn optional<T: From<String>>(shape: &str) -> Opt<Option<T>> {
    Opt::new(shape, |value| {
        value
            .text()
            .map(|text| (!text.is_empty()).then(|| text.to_owned().into()))
    })
}

pub fn non_empty<T: From<String>>(shape: &str) -> Opt<T> {
    checked(shape, |_| Ok(()))
}

pub fn name() -> Opt<String> {
    checked("NAME", check_name)
}

pub fn directives() -> Opt<String> {
    checked("DIRECTIVES", |text| {
        EnvFilter::try_new(text)
            .map(drop)
            .map_err(|error| error.to_string())
    })
}

fn checked<T: From<String>>(shape: &str, check: fn(&str) -> Result<(), String>) -> Opt<T> {
    Opt::new(shape, move |value| match value.text()? {
        "" => Err("must not be empty".into()),
        text => check(text).map(|()| text.to_owned().into()),
    })
}

pub fn pattern() -> Opt<String> {
    Opt::new("REGEX", |value| match value.text()? {
        text if Permission::new(text, "", "")
            .check_patterns_compile()
            .is_ok() =>
        {
            Ok(text.to_owned())
        }
        _ => Err("must be a regular expression".into()),
    })
}

/// The result is empty, or a path without a trailing slash.
pub fn url_path() -> Opt<String> {
    Opt::new("PATH", |value| match value.text()?.trim_end_matches('/') {
        text if text.is_empty()
            || (text.starts_with('/') && !text.contains(['?', '#', '%', ' '])) =>
        {
            Ok(text.into())
        }
        _ => Err("must begin with / and hold no ?, #, % or space".into()),
    })
}

pub fn list<T: 'static>(shape: &str, parse_item: fn(&str) -> Result<T, String>) -> Opt<Vec<T>> {
    Opt::new(shape, move |value| {
        value.list()?.iter().map(|item| parse_item(item)).collect()
    })
}

pub fn texts(shape: &str) -> Opt<Vec<String>> {
    Opt::new(shape, Value::list)
}

pub fn addresses() -> Opt<Vec<Address>> {
    list("HOST:PORT,...", str::parse)
}

pub fn mechanism(item: &str) -> Result<SaslMechanism, String> {
    let found = SaslMechanism::ALL
        .into_iter()
        .find(|mechanism| mechanism.name() == item);
    found.ok_or_else(|| "must be some of PLAIN, AMQPLAIN, EXTERNAL and ANONYMOUS".into())
}

pub fn queue_type(item: &str) -> Result<Kind, String> {
    Kind::from_name(item).ok_or_else(|| "must be some of classic, quorum and stream".into())
}

/// Parses `NAME: VALUE`.
pub fn header(item: &str) -> Result<(String, String), String> {
    let is_name = |name: &str| {
        !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
    };
    match item.split_once(':') {
        Some((name, value)) if is_name(name) && !value.contains(char::is_control) => {
            Ok((name.into(), value.trim().into()))
        }
        _ => Err("each must be NAME: VALUE".into()),
    }
}
