//! Reads the keys of a parameter's value. A faulty key is recorded and counts as absent, so that
//! all faults are reported at once.

use serde_json::{Map, Value};
use warren_codec::uri::{Uri, without_secrets};
use warren_machines::metadata::Parameter;
use warren_model::types::{ShortStr, Table, from_json};

use super::Flow;
use crate::options::Options;

const PREFETCH_DEFAULT: u16 = 1_000;
/// Every running link has copies of its URI, and compares all of its upstream's at each tick.
const URI_LEN_MAX: usize = 2_048;
const URIS_MAX: usize = 64;
const RECONNECT_DELAY_MS_DEFAULT: u64 = 5_000;
/// RabbitMQ counts the delay in whole seconds. With less, a failing bridge would flood its peer
/// with connections.
const RECONNECT_DELAY_S_MIN: f64 = 1.0;

pub(super) struct Fields<'a> {
    /// The parameter's name.
    name: &'a str,
    /// The keys that have not been read.
    rest: Map<String, Value>,
    pub(super) faults: Vec<String>,
}

impl<'a> Fields<'a> {
    pub(super) fn of(parameter: &'a Parameter) -> Self {
        Self::new(
            &parameter.name,
            serde_json::from_str(&parameter.value).unwrap_or_default(),
        )
    }

    pub(super) fn new(name: &'a str, value: Value) -> Self {
        let (rest, faults) = match object(&value) {
            Some(fields) => (fields, Vec::new()),
            None => (Map::new(), vec![format!("{name} should be an object")]),
        };
        Self { name, rest, faults }
    }

    pub(super) fn parameter_name(&self) -> &str {
        self.name
    }

    pub(super) fn replace(&mut self, overrides: Map<String, Value>) {
        self.rest.extend(overrides);
    }

    /// The faults, including the keys that nobody has read.
    pub(super) fn finish(mut self) -> Vec<String> {
        if !self.rest.is_empty() {
            let terms = term(&Value::Object(self.rest));
            self.faults
                .push(format!("Unrecognised terms {terms} in {}", self.name));
        }
        self.faults
    }

    pub(super) fn require(&mut self, key: &str) {
        if !self.rest.contains_key(key) {
            self.faults
                .push(format!("Key \"{key}\" not found in {}", self.name));
        }
    }

    /// Reads the first that is present of `keys`: a key and its older names, with spaces between
    /// them.
    pub(super) fn read<T>(
        &mut self,
        keys: &str,
        expected: &str,
        parse: impl Fn(&Value) -> Option<T>,
    ) -> Option<T> {
        let mut first = None;
        for key in keys.split(' ') {
            let Some(value) = self.rest.shift_remove(key) else {
                continue;
            };
            let parsed = parse(&value);
            if parsed.is_none() {
                self.faults.push(format!(
                    "{key} should be {expected}, actually was {}",
                    term(&value)
                ));
            }
            first = first.or(parsed);
        }
        first
    }

    /// A negative number counts as 0.
    pub(super) fn number(&mut self, keys: &str) -> Option<u64> {
        self.read(keys, "a number", |value| Some(value.as_f64()? as u64))
    }

    pub(super) fn boolean(&mut self, keys: &str) -> Option<bool> {
        self.read(keys, "boolean", Value::as_bool)
    }

    pub(super) fn text(&mut self, key: &str) -> Option<ShortStr> {
        let text = self.read(key, "binary", |value| value.as_str().map(ShortStr::new))?;
        text.inspect_err(|_| self.faults.push(format!("{key} is longer than 255 bytes")))
            .ok()
    }

    /// A text for which empty means absent.
    pub(super) fn name(&mut self, key: &str) -> Option<ShortStr> {
        self.text(key).filter(|name| !name.is_empty())
    }

    pub(super) fn choice(&mut self, key: &str, choices: &[&'static str]) -> Option<&'static str> {
        let expected = format!("one of {}", term(&choices.into()));
        self.read(key, &expected, |value| {
            choices.iter().copied().find(|choice| value == choice)
        })
    }

    pub(super) fn object(&mut self, keys: &str) -> Map<String, Value> {
        self.read(keys, "a map", object).unwrap_or_default()
    }

    pub(super) fn table(&mut self, key: &str) -> Table {
        let table = from_json(&self.object(key));
        table
            .map_err(|error| self.faults.push(format!("{key}: {error}")))
            .unwrap_or_default()
    }

    /// A required URI, or a list of them.
    pub(super) fn uris(&mut self, key: &str, default_vhost: &str) -> Vec<Uri> {
        self.require(key);
        let items = match self.rest.shift_remove(key) {
            None => return Vec::new(),
            Some(Value::Array(items)) if items.len() > URIS_MAX => {
                self.faults
                    .push(format!("{key} has more than {URIS_MAX} URIs"));
                return Vec::new();
            }
            Some(Value::Array(items)) if !items.is_empty() => items,
            Some(other) => vec![other],
        };
        let parse = |item: &Value| {
            let text = item.as_str();
            let text =
                text.ok_or_else(|| format!("{key} should be binary, actually was {}", term(item)))?;
            if text.len() > URI_LEN_MAX {
                return Err(format!("{key} is longer than {URI_LEN_MAX} bytes"));
            }
            let uri =
                Uri::parse(text, default_vhost).and_then(|uri| Options::of(&uri).map(|_| uri));
            uri.map_err(|why| format!("\"{}\" not a valid URI: {why}", without_secrets(text)))
        };
        items
            .iter()
            .filter_map(|item| parse(item).map_err(|fault| self.faults.push(fault)).ok())
            .collect()
    }

    pub(super) fn flow(&mut self, prefetch_keys: &str) -> Flow {
        let delay = self.read("reconnect-delay", "a number", Value::as_f64);
        let delay = delay.map(|seconds| {
            if seconds > 0.0 {
                seconds.max(RECONNECT_DELAY_S_MIN)
            } else {
                0.0
            }
        });
        let prefetch = self.number(prefetch_keys);
        Flow {
            is_no_ack: self.choice("ack-mode", &["no-ack", "on-publish", "on-confirm"])
                == Some("no-ack"),
            prefetch: prefetch.map_or(PREFETCH_DEFAULT, |count| {
                count.try_into().unwrap_or(u16::MAX)
            }),
            reconnect_delay_ms: delay.map_or(RECONNECT_DELAY_MS_DEFAULT, |seconds| {
                (seconds * 1e3).ceil() as u64
            }),
        }
    }
}

/// Erlang has one term for the empty list and the empty object, so exports have either.
fn object(value: &Value) -> Option<Map<String, Value>> {
    let is_empty = value.as_array().is_some_and(Vec::is_empty);
    value
        .as_object()
        .cloned()
        .or_else(|| is_empty.then(Map::new))
}

/// A value as Erlang prints it. A URI loses its secrets.
fn term(value: &Value) -> String {
    let list = |items: Vec<String>| format!("[{}]", items.join(","));
    match value {
        Value::String(text) if text.contains("://") => format!("<<{:?}>>", without_secrets(text)),
        Value::String(text) => format!("<<{text:?}>>"),
        Value::Array(items) => list(items.iter().map(term).collect()),
        Value::Object(fields) => list(
            fields
                .iter()
                .map(|(key, value)| format!("{{<<{key:?}>>,{}}}", term(value)))
                .collect(),
        ),
        other => other.to_string(),
    }
}
