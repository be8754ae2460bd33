//! Decides what becomes of the entries that were not translated, by the table in `classes.txt`.
//!
//! A key that restricts access, or changes what clients get or what is kept, stops the node unless
//! the operator lists it in `rabbitmq.ignored_keys`.

use std::sync::LazyLock;

use crate::sections::settings::{Entry, Note};

/// An unknown key below these may be a restriction.
const GUARDED: &str = "{ssl_options,*.ssl_options,auth_*,management,prometheus,definitions,mqtt,web_mqtt,stomp,web_stomp,stream}";

static ROWS: LazyLock<Vec<Row>> = LazyLock::new(|| rows(include_str!("classes.txt")));

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// It is translated into an option.
    Obeyed,
    /// It asks for what Warren always does.
    Always,
    /// It is about the inside of Erlang or RabbitMQ.
    Meaningless,
    /// It is not supported, and stops the node.
    Refused,
    /// It is not supported, and clients find no such service.
    Absent,
    /// It is not supported, and clients do not notice.
    Skipped,
}

struct Row {
    class: Class,
    text: &'static str,
    patterns: Vec<&'static str>,
}

fn rows(table: &'static str) -> Vec<Row> {
    let mut rows: Vec<Row> = Vec::new();
    for line in table
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let Some((class, text)) = line.split_once(": ") else {
            rows.last_mut()
                .expect("the table begins with a class")
                .patterns
                .extend(line.split_whitespace());
            continue;
        };
        let class = match class {
            "obeyed" => Class::Obeyed,
            "always" => Class::Always,
            "meaningless" => Class::Meaningless,
            "refused" => Class::Refused,
            "absent" => Class::Absent,
            "skipped" => Class::Skipped,
            other => panic!("the table has the unknown class {other}"),
        };
        rows.push(Row {
            class,
            text,
            patterns: Vec::new(),
        });
    }
    rows
}

fn matches(pattern: &str, key: &str, value: &str) -> bool {
    if let Some((before, rest)) = pattern.split_once('{')
        && let Some((words, after)) = rest.split_once('}')
    {
        return words
            .split(',')
            .any(|word| matches(&[before, word, after].concat(), key, value));
    }
    let (pattern, wanted) = pattern
        .split_once('=')
        .map_or((pattern, None), |(key, value)| (key, Some(value)));
    let mut parts = key.split('.');
    let fits = |own: &str, part: &str| {
        own.strip_suffix('*')
            .map_or(own == part, |start| part.starts_with(start))
    };
    pattern
        .split('.')
        .all(|own| parts.next().is_some_and(|part| fits(own, part)))
        && wanted.is_none_or(|wanted| wanted == value && parts.next().is_none())
}

fn row_of(key: &str, value: &str) -> Option<&'static Row> {
    ROWS.iter().find(|row| {
        row.patterns
            .iter()
            .any(|pattern| matches(pattern, key, value))
    })
}

/// False if the table says that no translator takes the entry.
pub(super) fn may_be_obeyed(entry: &Entry) -> bool {
    row_of(&entry.key, &entry.value).is_none_or(|row| row.class == Class::Obeyed)
}

/// What to say about an entry that was not translated; `None` if Warren obeys it anyway.
pub(super) fn note(Entry { key, value, place }: &Entry, ignored_keys: &[String]) -> Option<Note> {
    let (class, text) = match row_of(key, value) {
        Some(row) if row.class == Class::Obeyed => (
            row.class,
            "Warren cannot obey it in this form or with this value",
        ),
        Some(row) => (row.class, row.text),
        None if matches(GUARDED, key, value) => {
            (Class::Refused, "It is unknown, and may restrict access")
        }
        None => (Class::Skipped, "It is unknown"),
    };
    let without_effect = format!("{place}: {key} has no effect. {text}");
    Some(match class {
        Class::Always => return None,
        Class::Meaningless | Class::Skipped => Note::Warning(without_effect),
        _ if ignored_keys
            .iter()
            .any(|ignored| matches(ignored, key, value)) =>
        {
            Note::Warning(without_effect)
        }
        Class::Absent => Note::Error(without_effect),
        Class::Obeyed | Class::Refused => Note::Refusal(format!(
            "{place}: {key} is not supported. {text}. To start without it, add {key} to \
             WARREN_RABBITMQ_IGNORED_KEYS"
        )),
    })
}

/// What becomes of a key of `rabbitmq.conf` with this value; `None` if RabbitMQ has no such key.
pub fn class_of(key: &str, value: &str) -> Option<Class> {
    row_of(key, value).map(|row| row.class)
}

#[cfg(test)]
mod tests;
