//! One entry of a document: typed access to its fields, with errors that identify the entry.

use serde_json::{Map, Value};
use warren_machines::metadata::Limits;

use super::arguments;

/// Maximum length of a name in bytes: that of an AMQP short string.
const NAME_LEN_MAX: usize = 255;

/// One entry of a section.
pub(super) struct Entry<'a> {
    pub(super) section: &'static str,
    pub(super) at: usize,
    pub(super) fields: &'a Map<String, Value>,
}

pub(super) type Checked<T> = Result<T, String>;

/// What a field must be, in the words of an error message, and how it is read. A document may have
/// other forms than the body of an HTTP request, as in RabbitMQ.
type Form<T> = (&'static str, fn(&Value) -> Option<T>);

pub(super) const TEXT: Form<String> = ("text", |value| value.as_str().map(str::to_owned));
pub(super) const INTEGER: Form<i64> = ("an integer", Value::as_i64);
pub(super) const BOOLEAN: Form<bool> = ("true or false", Value::as_bool);
/// Files generated from templates may have booleans as strings or as 0 and 1, which RabbitMQ
/// accepts for exchanges.
pub(super) const FLAG: Form<bool> = ("true or false", |value| match value.as_u64() {
    Some(number @ (0 | 1)) => Some(number == 1),
    _ => value.as_bool().or_else(|| value.as_str()?.parse().ok()),
});
/// Some tools write an empty field table as `[]`.
pub(super) const OBJECT: Form<Map<String, Value>> = ("an object", |value| {
    value
        .as_object()
        .cloned()
        .or_else(|| value.as_array()?.is_empty().then(Map::new))
});
/// Tags are a list of strings, or one comma-separated string.
pub(super) const TAGS: Form<Vec<String>> = ("a list of texts", |value| match value.as_str() {
    Some(text) => Some(
        text.split(',')
            .map(str::trim)
            .filter(|tag| !tag.is_empty())
            .map(str::to_owned)
            .collect(),
    ),
    None => value
        .as_array()?
        .iter()
        .map(|tag| tag.as_str().map(str::to_owned))
        .collect(),
});

impl<'a> Entry<'a> {
    /// Identifies this definition in error messages by section, index and name, such as
    /// `queues[3] 'orders'`.
    pub(super) fn label(&self) -> String {
        let name = ["name", "user", "source"]
            .iter()
            .find_map(|key| self.fields.get(*key)?.as_str());
        let name = name.map(|name| format!(" '{name}'")).unwrap_or_default();
        format!("{}[{}]{name}", self.section, self.at)
    }

    pub(super) fn fault<T>(&self, text: impl std::fmt::Display) -> Checked<T> {
        Err(format!("{}: {text}", self.label()))
    }

    pub(super) fn text(&self, key: &str) -> Checked<&'a str> {
        match self.fields.get(key) {
            Some(Value::String(text)) => Ok(text),
            // The value is not shown, because it may be a password.
            Some(_) => self.fault(format_args!("{key} must be text in quotes")),
            None => self.fault(format_args!("{key} is missing")),
        }
    }

    pub(super) fn name(&self, key: &str) -> Checked<&'a str> {
        let name = self.text(key)?;
        if name.len() > NAME_LEN_MAX {
            return self.fault(format_args!("{key} is longer than {NAME_LEN_MAX} bytes"));
        }
        Ok(name)
    }

    pub(super) fn text_or(&self, key: &str, default: &'a str) -> Checked<&'a str> {
        if self.has(key) {
            self.text(key)
        } else {
            Ok(default)
        }
    }

    /// Whether the field exists and is not null.
    pub(super) fn has(&self, key: &str) -> bool {
        self.fields.get(key).is_some_and(|value| !value.is_null())
    }

    /// Converts the value of the field `key`. Null gives the type's default.
    pub(super) fn convert<T: Default>(
        &self,
        key: &str,
        value: &Value,
        (must_be, convert): Form<T>,
    ) -> Checked<T> {
        let converted = if value.is_null() {
            Some(T::default())
        } else {
            convert(value)
        };
        converted.map_or_else(
            || self.fault(format_args!("{key} must be {must_be}, not {value}")),
            Ok,
        )
    }

    /// Reads a field. A missing one gives the type's default.
    pub(super) fn read<T: Default>(&self, key: &str, form: Form<T>) -> Checked<T> {
        self.convert(key, self.fields.get(key).unwrap_or_default(), form)
    }

    pub(super) fn is_durable(&self) -> Checked<bool> {
        Ok(!self.has("durable") || self.read("durable", FLAG)?)
    }

    pub(super) fn table(&self) -> Checked<warren_model::types::Table> {
        arguments::table_from_json(&self.read("arguments", OBJECT)?)
            .or_else(|error| self.fault(error))
    }

    /// Reads limits, given as an object, or a list of objects with a name and a value.
    pub(super) fn limits(&self, key: &str, known: &[&str]) -> Checked<Option<Limits>> {
        let mut pairs = Vec::new();
        match self.fields.get(key) {
            None | Some(Value::Null) => return Ok(None),
            Some(Value::Object(fields)) => {
                pairs.extend(fields.iter().map(|(name, value)| (name.as_str(), value)))
            }
            Some(Value::Array(items)) => {
                for item in items {
                    match (item.get("name").and_then(Value::as_str), item.get("value")) {
                        (Some(name), Some(value)) => pairs.push((name, value)),
                        _ => {
                            return self
                                .fault(format_args!("a limit has a name and a value, not {item}"));
                        }
                    }
                }
            }
            Some(other) => {
                return self.fault(format_args!("limits must be an object, not {other}"));
            }
        }
        let mut limits = Limits::default();
        for (name, value) in pairs {
            let Some(number) = value.as_i64() else {
                return self.fault(format_args!(
                    "the limit {name} must be an integer, not {value}"
                ));
            };
            limits.0.insert(name.to_owned(), number);
        }
        limits
            .check_names(known)
            .or_else(|refusal| self.fault(refusal))?;
        Ok((!limits.0.is_empty()).then_some(limits))
    }
}
