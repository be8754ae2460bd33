//! One entry of a document: typed access to its fields, with errors that identify the entry.
//!
//! As in RabbitMQ, a document may write a value in other forms than the body of an HTTP request. A
//! field that is missing or null has its type's default, unless a method says otherwise.

use std::fmt::Display;

use serde_json::{Map, Value};
use warren_api::arguments::table_from_json;
use warren_machines::metadata::Limits;
use warren_model::types::Table;

/// Maximum length of a name in bytes: that of an AMQP short string.
const NAME_LEN_MAX: usize = 255;

/// One entry of a section.
#[derive(Clone, Copy)]
pub(super) struct Entry<'a> {
    pub(super) section: &'static str,
    /// The entry's position in its section.
    pub(super) index: usize,
    pub(super) fields: &'a Map<String, Value>,
}

/// The error is a text for the operator, which names the invalid entry.
pub(super) type Checked<T> = Result<T, String>;

impl<'a> Entry<'a> {
    /// Identifies this entry in error messages by section, index and name, such as
    /// `queues[3] 'orders'`.
    pub(super) fn label(&self) -> String {
        let name = ["name", "user", "source"]
            .into_iter()
            .find_map(|key| self.fields.get(key)?.as_str());
        match name {
            Some(name) => format!("{}[{}] '{name}'", self.section, self.index),
            None => format!("{}[{}]", self.section, self.index),
        }
    }

    /// The error that says why this entry is invalid.
    pub(super) fn error(&self, reason: impl Display) -> String {
        format!("{}: {reason}", self.label())
    }

    fn mismatch(&self, key: &str, expected: &str, value: &Value) -> String {
        self.error(format!("{key} must be {expected}, not {value}"))
    }

    /// An object that is nested in this entry. Its errors have this entry's section and index.
    pub(super) fn nested<'b>(&self, fields: &'b Map<String, Value>) -> Entry<'b> {
        Entry {
            section: self.section,
            index: self.index,
            fields,
        }
    }

    /// The value of a field; null if it is missing.
    pub(super) fn value(&self, key: &str) -> &'a Value {
        self.fields.get(key).unwrap_or_default()
    }

    /// Whether the field exists and is not null.
    pub(super) fn has(&self, key: &str) -> bool {
        !self.value(key).is_null()
    }

    /// A text that must be there.
    pub(super) fn text(&self, key: &str) -> Checked<&'a str> {
        match self.fields.get(key) {
            Some(Value::String(text)) => Ok(text),
            // The value is not shown, because it may be a password.
            Some(_) => Err(self.error(format!("{key} must be text in quotes"))),
            None => Err(self.error(format!("{key} is missing"))),
        }
    }

    pub(super) fn text_or(&self, key: &str, default: &'a str) -> Checked<&'a str> {
        if self.has(key) {
            self.text(key)
        } else {
            Ok(default)
        }
    }

    /// A text that must be there, and must fit into an AMQP short string.
    pub(super) fn name(&self, key: &str) -> Checked<&'a str> {
        let name = self.text(key)?;
        if name.len() > NAME_LEN_MAX {
            return Err(self.error(format!("{key} is longer than {NAME_LEN_MAX} bytes")));
        }
        Ok(name)
    }

    pub(super) fn integer(&self, key: &str) -> Checked<i64> {
        match self.value(key) {
            Value::Null => Ok(0),
            value => value
                .as_i64()
                .ok_or_else(|| self.mismatch(key, "an integer", value)),
        }
    }

    /// Files generated from templates may have booleans as strings or as 0 and 1, which RabbitMQ
    /// accepts for exchanges.
    pub(super) fn flag(&self, key: &str) -> Checked<bool> {
        let value = self.value(key);
        if *value == 1 || *value == "true" {
            Ok(true)
        } else if *value == 0 || *value == "false" {
            Ok(false)
        } else {
            self.as_boolean(key, value)
        }
    }

    /// A queue or an exchange is durable unless its entry says otherwise.
    pub(super) fn is_durable(&self) -> Checked<bool> {
        Ok(!self.has("durable") || self.flag("durable")?)
    }

    /// Some tools write an empty object as `[]`.
    pub(super) fn object(&self, key: &str) -> Checked<Map<String, Value>> {
        match self.value(key) {
            Value::Object(fields) => Ok(fields.clone()),
            Value::Array(items) if items.is_empty() => Ok(Map::new()),
            Value::Null => Ok(Map::new()),
            other => Err(self.mismatch(key, "an object", other)),
        }
    }

    /// The field `arguments` as an AMQP table.
    pub(super) fn arguments(&self) -> Checked<Table> {
        table_from_json(&self.object("arguments")?).map_err(|error| self.error(error))
    }

    /// Reads `value`, which belongs to the field `key`, as a boolean.
    pub(super) fn as_boolean(&self, key: &str, value: &Value) -> Checked<bool> {
        match value {
            Value::Bool(flag) => Ok(*flag),
            Value::Null => Ok(false),
            other => Err(self.mismatch(key, "true or false", other)),
        }
    }

    /// Reads `value`, which belongs to the field `key`, as a text. The error shows the value.
    pub(super) fn as_text(&self, key: &str, value: &Value) -> Checked<String> {
        match value {
            Value::String(text) => Ok(text.clone()),
            Value::Null => Ok(String::new()),
            other => Err(self.mismatch(key, "text", other)),
        }
    }

    /// Reads the value of a field `tags`: a list of texts, or one text with commas.
    pub(super) fn as_tags(&self, value: &Value) -> Checked<Vec<String>> {
        let tags = match value {
            Value::Null => Some(Vec::new()),
            Value::String(text) => {
                let tags = text.split(',').map(str::trim).filter(|tag| !tag.is_empty());
                Some(tags.map(str::to_owned).collect())
            }
            Value::Array(items) => items
                .iter()
                .map(|tag| tag.as_str().map(str::to_owned))
                .collect(),
            _ => None,
        };
        tags.ok_or_else(|| self.mismatch("tags", "a list of texts", value))
    }

    /// Reads limits with `known` names; `None` if there are none.
    pub(super) fn limits(&self, key: &str, known: &[&str]) -> Checked<Option<Limits>> {
        let mut limits = Limits::default();
        for (name, value) in self.named_limits(key)? {
            let Some(number) = value.as_i64() else {
                return Err(self.mismatch(&format!("the limit {name}"), "an integer", value));
            };
            limits.0.insert(name.to_owned(), number);
        }
        if limits.0.is_empty() {
            return Ok(None);
        }

        limits
            .check_names(known)
            .map_err(|refusal| self.error(refusal))?;
        Ok(Some(limits))
    }

    /// Limits are an object, or a list of objects with a name and a value.
    fn named_limits(&self, key: &str) -> Checked<Vec<(&'a str, &'a Value)>> {
        let mut limits = Vec::new();
        match self.value(key) {
            Value::Null => {}
            Value::Object(fields) => {
                for (name, value) in fields {
                    limits.push((name.as_str(), value));
                }
            }
            Value::Array(items) => {
                for item in items {
                    let name = item.get("name").and_then(Value::as_str);
                    let Some(limit) = name.zip(item.get("value")) else {
                        let reason = format!("a limit has a name and a value, not {item}");
                        return Err(self.error(reason));
                    };
                    limits.push(limit);
                }
            }
            other => return Err(self.mismatch("limits", "an object", other)),
        }
        Ok(limits)
    }
}
