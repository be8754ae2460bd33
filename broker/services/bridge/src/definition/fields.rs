//! Reads the keys of a parameter's value. An invalid key is recorded and counts as absent, so that
//! all errors are reported at once.

use serde_json::{Map, Value};
use warren_codec::uri::{Uri, without_secrets};
use warren_machines::metadata::Parameter;
use warren_model::types::{ShortStr, Table, table_from_json};

use super::FlowSettings;
use crate::options::UriOptions;

const PREFETCH_DEFAULT: u16 = 1_000;
/// The longest URI in a parameter. URIs are limited in length and number because every running link
/// has copies of its URI, and compares all URIs of its upstream when the metadata change.
const URI_LEN_MAX: usize = 2_048;
const URIS_MAX: usize = 64;
const RECONNECT_DELAY_MS_DEFAULT: u64 = 5_000;
/// The shortest `reconnect-delay` other than 0. RabbitMQ counts the delay in whole seconds. With
/// less, a failing bridge would flood its peer with connections.
const RECONNECT_DELAY_S_MIN: f64 = 1.0;

/// A reader for the keys of a parameter's JSON value. Each key is removed when it is read.
pub(super) struct FieldReader<'a> {
    /// The parameter's name.
    name: &'a str,
    unread: Map<String, Value>,
    /// What is wrong with the keys that were read, a line for each error.
    pub(super) errors: Vec<String>,
}

impl<'a> FieldReader<'a> {
    pub(super) fn from_parameter(parameter: &'a Parameter) -> Self {
        let value = serde_json::from_str(&parameter.value).unwrap_or_default();
        Self::new(&parameter.name, value)
    }

    pub(super) fn new(name: &'a str, value: Value) -> Self {
        let (unread, errors) = match as_object(&value) {
            Some(fields) => (fields, Vec::new()),
            None => (Map::new(), vec![format!("{name} should be an object")]),
        };
        Self {
            name,
            unread,
            errors,
        }
    }

    pub(super) fn parameter_name(&self) -> &str {
        self.name
    }

    /// Adds keys, which replace those of the same name.
    pub(super) fn apply_overrides(&mut self, overrides: Map<String, Value>) {
        self.unread.extend(overrides);
    }

    /// Returns all errors. Keys that nobody has read are one more error.
    pub(super) fn into_errors(mut self) -> Vec<String> {
        if !self.unread.is_empty() {
            let terms = format_as_erlang_term(&Value::Object(self.unread));
            self.errors
                .push(format!("Unrecognised terms {terms} in {}", self.name));
        }
        self.errors
    }

    /// Records an error if the key is missing.
    pub(super) fn require(&mut self, key: &str) {
        if !self.unread.contains_key(key) {
            self.errors
                .push(format!("Key \"{key}\" not found in {}", self.name));
        }
    }

    /// Reads one setting, which may be given under any of the names in `keys`, and returns the
    /// first valid value. For a value that `parse` rejects, records an error that says what was
    /// `expected`.
    pub(super) fn read<T>(
        &mut self,
        keys: &[&str],
        expected: &str,
        parse: impl Fn(&Value) -> Option<T>,
    ) -> Option<T> {
        let mut first_valid = None;
        for &key in keys {
            let Some(value) = self.unread.shift_remove(key) else {
                continue;
            };
            let parsed = parse(&value);
            if parsed.is_none() {
                let actual = format_as_erlang_term(&value);
                self.errors
                    .push(format!("{key} should be {expected}, actually was {actual}"));
            }
            first_valid = first_valid.or(parsed);
        }
        first_valid
    }

    /// Reads a number, and rounds it down. A negative number counts as 0.
    pub(super) fn read_number(&mut self, keys: &[&str]) -> Option<u64> {
        self.read(keys, "a number", |value| Some(value.as_f64()? as u64))
    }

    pub(super) fn read_u8(&mut self, key: &str) -> Option<u8> {
        self.read(&[key], "a number up to 255", |value| {
            value.as_u64()?.try_into().ok()
        })
    }

    pub(super) fn read_bool(&mut self, keys: &[&str]) -> Option<bool> {
        self.read(keys, "boolean", Value::as_bool)
    }

    /// Reads a boolean whose default is false.
    pub(super) fn read_bool_or_false(&mut self, keys: &[&str]) -> bool {
        self.read_bool(keys).unwrap_or(false)
    }

    /// Reads a text of at most 255 bytes.
    pub(super) fn read_short_str(&mut self, key: &str) -> Option<ShortStr> {
        let text = self.read(&[key], "binary", |value| value.as_str().map(ShortStr::new))?;
        if text.is_err() {
            self.errors.push(format!("{key} is longer than 255 bytes"));
        }
        text.ok()
    }

    /// Reads a text of at most 255 bytes. An empty one counts as absent.
    pub(super) fn read_non_empty_str(&mut self, key: &str) -> Option<ShortStr> {
        self.read_short_str(key).filter(|name| !name.is_empty())
    }

    /// Reads a text that must be one of `choices`.
    pub(super) fn read_choice(
        &mut self,
        key: &str,
        choices: &[&'static str],
    ) -> Option<&'static str> {
        let expected = format!("one of {}", format_as_erlang_term(&choices.into()));
        self.read(&[key], &expected, |value| {
            choices.iter().copied().find(|choice| value == choice)
        })
    }

    /// Reads a JSON object. An absent one counts as empty.
    pub(super) fn read_object(&mut self, keys: &[&str]) -> Map<String, Value> {
        self.read(keys, "a map", as_object).unwrap_or_default()
    }

    /// Reads a JSON object as an AMQP table. An absent one counts as empty.
    pub(super) fn read_table(&mut self, key: &str) -> Table {
        match table_from_json(&self.read_object(&[key])) {
            Ok(table) => table,
            Err(error) => {
                self.errors.push(format!("{key}: {error}"));
                Table::default()
            }
        }
    }

    /// Reads a required URI, or a list of them. Returns the valid ones.
    pub(super) fn read_uris(&mut self, key: &str, default_vhost: &str) -> Vec<Uri> {
        self.require(key);
        let items = match self.unread.shift_remove(key) {
            None => return Vec::new(),
            Some(Value::Array(items)) if items.len() > URIS_MAX => {
                self.errors
                    .push(format!("{key} has more than {URIS_MAX} URIs"));
                return Vec::new();
            }
            Some(Value::Array(items)) if !items.is_empty() => items,
            Some(other) => vec![other],
        };

        let mut uris = Vec::new();
        for item in &items {
            if let Some(uri) = self.parse_uri(key, item, default_vhost) {
                uris.push(uri);
            }
        }
        uris
    }

    /// Parses one of the URIs of `key`, or records why it is invalid.
    fn parse_uri(&mut self, key: &str, item: &Value, default_vhost: &str) -> Option<Uri> {
        let Some(text) = item.as_str() else {
            let actual = format_as_erlang_term(item);
            self.errors
                .push(format!("{key} should be binary, actually was {actual}"));
            return None;
        };
        if text.len() > URI_LEN_MAX {
            self.errors
                .push(format!("{key} is longer than {URI_LEN_MAX} bytes"));
            return None;
        }

        let shown = without_secrets(text);
        let error = match Uri::parse(text, default_vhost) {
            Ok(uri) => match UriOptions::from_uri(&uri) {
                Ok(_) => return Some(uri),
                Err(why) => format!("\"{shown}\" not a valid URI: {why}"),
            },
            Err(why) => format!("\"{shown}\" not a valid URI: {why}"),
        };
        self.errors.push(error);
        None
    }

    /// Reads the keys that shovels and upstreams have in common.
    pub(super) fn read_flow_settings(&mut self, prefetch_keys: &[&str]) -> FlowSettings {
        let reconnect_delay_ms = match self.read(&["reconnect-delay"], "a number", Value::as_f64) {
            None => RECONNECT_DELAY_MS_DEFAULT,
            Some(seconds) if seconds > 0.0 => {
                (seconds.max(RECONNECT_DELAY_S_MIN) * 1e3).ceil() as u64
            }
            Some(_) => 0,
        };
        let prefetch = match self.read_number(prefetch_keys) {
            Some(count) => count.try_into().unwrap_or(u16::MAX),
            None => PREFETCH_DEFAULT,
        };
        let ack_mode = self.read_choice("ack-mode", &["no-ack", "on-publish", "on-confirm"]);
        FlowSettings {
            is_no_ack: ack_mode == Some("no-ack"),
            prefetch,
            reconnect_delay_ms,
        }
    }
}

/// Copies a JSON object. An empty list counts as an empty object, because Erlang has one term for
/// both, so RabbitMQ's exports have either.
fn as_object(value: &Value) -> Option<Map<String, Value>> {
    match value {
        Value::Object(fields) => Some(fields.clone()),
        Value::Array(items) if items.is_empty() => Some(Map::new()),
        _ => None,
    }
}

/// Formats a value as Erlang prints it. A URI loses its secrets.
fn format_as_erlang_term(value: &Value) -> String {
    let list = |items: Vec<String>| format!("[{}]", items.join(","));
    match value {
        Value::String(text) if text.contains("://") => format!("<<{:?}>>", without_secrets(text)),
        Value::String(text) => format!("<<{text:?}>>"),
        Value::Array(items) => list(items.iter().map(format_as_erlang_term).collect()),
        Value::Object(fields) => {
            let pairs = fields
                .iter()
                .map(|(key, value)| format!("{{<<{key:?}>>,{}}}", format_as_erlang_term(value)));
            list(pairs.collect())
        }
        other => other.to_string(),
    }
}
