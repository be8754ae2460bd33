//! An operator's request, whichever front it comes from.

use std::fmt;
use std::ops::Deref;

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use warren_machines::auth::HttpCaller;

use super::{Cause, Failure, Front, json};

/// A verb with named fields: the arguments of a command line, or the names in an HTTP path and the
/// fields of its body.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Request {
    pub verb: String,
    pub fields: Fields,
    pub front: Front,
    /// `None` for an operator with the cluster's secret. It is never sent to another node.
    pub caller: Option<HttpCaller>,
}

impl Request {
    pub fn new(verb: &str) -> Self {
        Self {
            verb: verb.to_owned(),
            ..Self::default()
        }
    }

    pub fn of<O: crate::Operation + serde::Serialize>(operation: &O) -> Self {
        Self {
            fields: Fields(crate::call::Call::of(operation).fields),
            ..Self::new(O::NAME)
        }
    }

    pub fn with(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.set(key, value);
        self
    }

    pub fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.fields.0.insert(key.to_owned(), value.into());
    }

    /// The request as it is sent to a cluster port.
    pub fn encode(&self) -> String {
        serde_json::to_string(&(&self.verb, &self.fields.0)).expect("requests are JSON")
    }

    pub fn decode(text: &str) -> Result<Self, Failure> {
        let (verb, fields) = json::read(text).map_err(not_understood)?;
        Ok(Self {
            verb,
            fields: Fields(fields),
            front: Front::Tool,
            caller: None,
        })
    }

    /// A text that the front has put in, such as a name from the path. A client's body is read with
    /// [`Fields::text`].
    pub fn optional(&self, key: &str) -> Option<&str> {
        self.get(key)?.as_str()
    }

    /// Like [`Self::optional`], but empty if the field is absent.
    pub fn name(&self, key: &str) -> &str {
        self.optional(key).unwrap_or_default()
    }

    /// The texts of a list that the front has put in.
    pub fn names(&self, key: &str) -> Vec<String> {
        self.parse(key).unwrap_or_default()
    }

    pub fn is_set(&self, key: &str) -> bool {
        self.get(key) == Some(&Value::Bool(true))
    }

    /// Whether a listing includes the object called `name`. Without the field, it includes all.
    pub fn selects(&self, key: &str, name: &str) -> bool {
        self.optional(key).is_none_or(|wanted| wanted == name)
    }

    /// A field of any type. Only an `Option` may be absent.
    pub fn parse<T: DeserializeOwned>(&self, key: &str) -> Result<T, Failure> {
        T::deserialize(self.get(key).unwrap_or(&Value::Null)).map_err(not_understood)
    }
}

fn not_understood(error: serde_json::Error) -> Failure {
    Failure::new(
        Cause::Usage,
        format!("the node does not understand the call: {error}"),
    )
}

impl Deref for Request {
    type Target = Fields;

    fn deref(&self) -> &Fields {
        &self.fields
    }
}

/// Leaves out the fields, which may hold passwords.
impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Request")
            .field("verb", &self.verb)
            .finish_non_exhaustive()
    }
}

/// The fields of a request or an HTTP body. Some clients write booleans and numbers as text, and an
/// empty object as a list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fields(pub Map<String, Value>);

impl Fields {
    pub fn get(&self, key: &str) -> Option<&Value> {
        self.0.get(key).filter(|value| !value.is_null())
    }

    /// Fails if any of the keys is missing. The error lists all missing keys.
    pub fn need(&self, keys: &[&str]) -> Result<(), Failure> {
        let missing = keys.iter().filter(|key| !self.0.contains_key(**key));
        let missing: Vec<String> = missing
            .map(|key| format!("{{key_missing,{key}}}"))
            .collect();
        if missing.is_empty() {
            return Ok(());
        }
        // Match RabbitMQ's error text: one missing key per line if the list does not fit on a
        // single line.
        let in_line = missing.join(",");
        let joined = if in_line.len() < 77 {
            in_line
        } else {
            missing.join(",\n ")
        };
        Err(Failure::invalid(format!("[{joined}]")))
    }

    /// Fails if there is a field other than these.
    pub fn only(&self, keys: &[&str]) -> Result<(), Failure> {
        let Some(other) = self.0.keys().find(|key| !keys.contains(&key.as_str())) else {
            return Ok(());
        };
        Err(Failure::invalid(format!(
            "unknown field '{other}'; the fields are: {}",
            keys.join(", ")
        )))
    }

    /// A string field, or empty if it is absent.
    pub fn text(&self, key: &str) -> Result<&str, Failure> {
        match self.get(key) {
            None => Ok(""),
            Some(Value::String(text)) => Ok(text),
            Some(other) => Err(Failure::invalid(format!(
                "{key} must be a string, not {other}"
            ))),
        }
    }

    pub fn flag(&self, key: &str) -> Result<bool, Failure> {
        match self.get(key) {
            None => Ok(false),
            Some(Value::Bool(flag)) => Ok(*flag),
            Some(Value::String(text)) if text == "true" => Ok(true),
            Some(Value::String(text)) if text == "false" => Ok(false),
            Some(other) => Err(Failure::invalid(format!(
                "{key} must be true or false, not {other}"
            ))),
        }
    }

    pub fn integer(&self, key: &str) -> Result<Option<i64>, Failure> {
        let not_integer =
            |value: &Value| Failure::invalid(format!("{key} must be an integer, not {value}"));
        match self.get(key) {
            None => Ok(None),
            Some(value) => {
                let number = value
                    .as_i64()
                    .or_else(|| value.as_str()?.trim().parse().ok());
                number.map(Some).ok_or_else(|| not_integer(value))
            }
        }
    }

    pub fn object(&self, key: &str) -> Result<Map<String, Value>, Failure> {
        match self.get(key) {
            None => Ok(Map::new()),
            Some(Value::Object(fields)) => Ok(fields.clone()),
            Some(Value::Array(items)) if items.is_empty() => Ok(Map::new()),
            Some(Value::String(text)) if text.is_empty() => Ok(Map::new()),
            Some(other) => Err(Failure::invalid(format!(
                "{key} must be an object, not {other}"
            ))),
        }
    }

    /// A list of strings, given as an array or as one comma-separated string.
    pub fn list(&self, key: &str) -> Result<Vec<String>, Failure> {
        let wrong = |value: &Value| {
            Failure::invalid(format!("{key} must be a list of strings, not {value}"))
        };
        let trimmed = |text: &str| Some(text.trim().to_owned()).filter(|text| !text.is_empty());
        match self.get(key) {
            None => Ok(Vec::new()),
            Some(Value::String(text)) => Ok(text.split(',').filter_map(trimmed).collect()),
            Some(value @ Value::Array(items)) => {
                let texts = items
                    .iter()
                    .map(|item| item.as_str().ok_or_else(|| wrong(value)));
                let texts: Vec<&str> = texts.collect::<Result<_, _>>()?;
                Ok(texts.into_iter().filter_map(trimmed).collect())
            }
            Some(other) => Err(wrong(other)),
        }
    }
}
