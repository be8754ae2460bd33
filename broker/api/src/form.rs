//! Reads a request from JSON, as leniently as RabbitMQ does.
//!
//! Some clients write booleans and numbers as text, a list as one text with commas, and an empty
//! object as a list. A [`Form`] knows the type of each field from the request's schema, converts
//! such values, and names the offending field in its errors. Serde does the rest.

use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::Failure;

/// The longest list of missing fields that RabbitMQ writes on one line.
const MISSING_LINE_LEN_MAX: usize = 76;

/// The fields of a request's type.
#[derive(Clone, Debug)]
pub struct Form {
    /// In the order of their declaration.
    pub fields: Vec<Field>,
    /// Whether the type has `#[serde(deny_unknown_fields)]`.
    pub denies_unknown_fields: bool,
    /// The type's doc comment.
    pub description: String,
}

#[derive(Clone, Debug)]
pub struct Field {
    /// The name in JSON.
    pub name: String,
    pub kind: FieldKind,
    pub is_required: bool,
    /// The field's JSON schema, which has no references to others.
    pub schema: Value,
}

/// What a field's value is converted to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldKind {
    Text,
    Flag,
    Integer,
    TextList,
    Object,
    /// The value is left as it is.
    Other,
}

impl Form {
    pub fn of<T: JsonSchema>() -> Self {
        let mut settings = SchemaSettings::draft2020_12();
        settings.inline_subschemas = true;
        let schema = settings.into_generator().into_root_schema_for::<T>();
        Self::from_schema(&schema.to_value())
    }

    fn from_schema(schema: &Value) -> Self {
        let required = schema["required"].as_array();
        let mut fields = Vec::new();
        for (name, property) in schema["properties"].as_object().into_iter().flatten() {
            fields.push(Field {
                name: name.clone(),
                kind: FieldKind::of(property),
                is_required: required.is_some_and(|all| all.iter().any(|one| one == name)),
                schema: property.clone(),
            });
        }
        Self {
            fields,
            denies_unknown_fields: schema["additionalProperties"] == false,
            description: schema["description"].as_str().unwrap_or("").to_owned(),
        }
    }

    pub fn field(&self, name: &str) -> Option<&Field> {
        self.fields.iter().find(|field| field.name == name)
    }

    /// Reads the request of which this is the form. A field that is null counts as absent, unless
    /// it is required: then it counts as empty.
    ///
    /// # Errors
    ///
    /// [`Cause::Invalid`](crate::Cause::Invalid), if a field is missing, has a value of another
    /// type, or is unknown to a request that denies unknown fields.
    pub fn read<T: DeserializeOwned>(&self, given: Map<String, Value>) -> Result<T, Failure> {
        let converted = Value::Object(self.convert(given)?);
        serde_json::from_value(converted).map_err(|error| Failure::invalid(error.to_string()))
    }

    fn convert(&self, given: Map<String, Value>) -> Result<Map<String, Value>, Failure> {
        self.check_known(&given)?;
        self.check_required(&given)?;

        let mut converted = Map::new();
        for (name, value) in given {
            let Some(field) = self.field(&name) else {
                continue;
            };
            if value.is_null() && !field.is_required {
                continue;
            }
            converted.insert(name, field.convert(value)?);
        }
        Ok(converted)
    }

    fn check_known(&self, given: &Map<String, Value>) -> Result<(), Failure> {
        if !self.denies_unknown_fields {
            return Ok(());
        }
        for (name, value) in given {
            if self.field(name).is_none() && !value.is_null() {
                let known: Vec<&str> = self.fields.iter().map(|field| &*field.name).collect();
                return Err(Failure::invalid(format!(
                    "unknown field '{name}'; the fields are: {}",
                    known.join(", ")
                )));
            }
        }
        Ok(())
    }

    /// Fails with RabbitMQ's text, which lists all missing fields.
    fn check_required(&self, given: &Map<String, Value>) -> Result<(), Failure> {
        let mut missing = Vec::new();
        for field in &self.fields {
            if field.is_required_beside(given) && !given.contains_key(&field.name) {
                missing.push(format!("{{key_missing,{}}}", field.name));
            }
        }
        if missing.is_empty() {
            return Ok(());
        }

        let mut list = missing.join(",");
        if list.len() > MISSING_LINE_LEN_MAX {
            list = missing.join(",\n ");
        }
        Err(Failure::invalid(format!("[{list}]")))
    }
}

impl FieldKind {
    fn of(schema: &Value) -> Self {
        // The type of an `Option` is a list that also has "null".
        let name = match &schema["type"] {
            Value::Array(names) => match names.as_slice() {
                [name, null] if null == "null" => name.as_str(),
                _ => None,
            },
            name => name.as_str(),
        };
        match name {
            Some("string") => Self::Text,
            Some("boolean") => Self::Flag,
            Some("integer") => Self::Integer,
            Some("array") if schema["items"]["type"] == "string" => Self::TextList,
            Some("object") => Self::Object,
            _ => Self::Other,
        }
    }

    /// The value as this kind, or `None` if it cannot be read so.
    fn convert(self, value: &Value) -> Option<Value> {
        match (self, value) {
            (Self::Text, Value::Null) => Some("".into()),
            (Self::Flag, Value::Null) => Some(false.into()),
            (Self::Flag, Value::String(text)) => text.parse::<bool>().ok().map(Value::from),
            (Self::Integer, Value::String(text)) => {
                text.trim().parse::<i64>().ok().map(Value::from)
            }
            (Self::TextList, Value::Null) => Some(Value::Array(Vec::new())),
            (Self::TextList, Value::String(text)) => Some(trimmed_texts(text.split(','))),
            (Self::Object, Value::Null) => Some(Map::new().into()),
            (Self::Object, Value::String(text)) if text.is_empty() => Some(Map::new().into()),
            (Self::Object, Value::Array(items)) if items.is_empty() => Some(Map::new().into()),
            _ => None,
        }
    }

    fn fits(self, value: &Value) -> bool {
        match self {
            Self::Text => value.is_string(),
            Self::Flag => value.is_boolean(),
            Self::Integer => value.is_i64() || value.is_u64(),
            Self::TextList => value
                .as_array()
                .is_some_and(|items| items.iter().all(Value::is_string)),
            Self::Object => value.is_object(),
            Self::Other => true,
        }
    }

    fn describe(self) -> &'static str {
        match self {
            Self::Text => "a string",
            Self::Flag => "true or false",
            Self::Integer => "an integer",
            Self::TextList => "a list of strings",
            Self::Object => "an object",
            Self::Other => "a value",
        }
    }
}

impl Field {
    /// Whether a request with the `given` fields must have this one. With `x-required-unless`, a
    /// field's schema names another field that can take its place.
    fn is_required_beside(&self, given: &Map<String, Value>) -> bool {
        match self.schema["x-required-unless"].as_str() {
            Some(alternative) => given.get(alternative).is_none_or(Value::is_null),
            None => self.is_required,
        }
    }

    fn convert(&self, value: Value) -> Result<Value, Failure> {
        let converted = if self.kind.fits(&value) {
            value
        } else {
            let converted = self.kind.convert(&value);
            converted.ok_or_else(|| self.mismatch(self.kind.describe(), &value))?
        };

        // Serde's error for a negative number would not name the field.
        if self.schema["minimum"] == 0 && converted.as_i64().is_some_and(|number| number < 0) {
            return Err(self.mismatch("0 or more", &converted));
        }
        Ok(converted)
    }

    fn mismatch(&self, expected: &str, value: &Value) -> Failure {
        Failure::invalid(format!("{} must be {expected}, not {value}", self.name))
    }
}

/// A list of the texts that are not blank, without the spaces around them.
fn trimmed_texts<'a>(texts: impl Iterator<Item = &'a str>) -> Value {
    texts
        .map(str::trim)
        .filter(|text| !text.is_empty())
        .collect()
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use serde_json::json;

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize, JsonSchema)]
    struct Sample {
        name: String,
        tags: Vec<String>,
        #[serde(default)]
        durable: bool,
        count: Option<u64>,
        #[serde(default)]
        arguments: Map<String, Value>,
    }

    #[derive(Debug, Deserialize, JsonSchema)]
    #[serde(deny_unknown_fields)]
    struct Deletion {
        #[serde(default)]
        #[expect(dead_code, reason = "only its name matters")]
        if_empty: bool,
    }

    fn read<T: DeserializeOwned + JsonSchema>(given: Value) -> Result<T, String> {
        let Value::Object(given) = given else {
            panic!("a request is an object");
        };
        Form::of::<T>().read(given).map_err(|failure| failure.text)
    }

    #[test]
    fn values_of_other_types_are_converted() {
        let given = json!({
            "name": null, "tags": "x, y,", "durable": "true", "count": " 12", "arguments": [],
            "newer": 1,
        });
        let expected = Sample {
            tags: vec!["x".to_owned(), "y".to_owned()],
            durable: true,
            count: Some(12),
            ..Sample::default()
        };
        assert_eq!(read(given), Ok(expected));
    }

    #[test]
    fn an_error_names_the_field() {
        for (given, expected) in [
            (json!({}), "[{key_missing,name},{key_missing,tags}]"),
            (
                json!({"name": 7, "tags": []}),
                "name must be a string, not 7",
            ),
            (
                json!({"name": "", "tags": [1]}),
                "tags must be a list of strings, not [1]",
            ),
            (
                json!({"name": "", "tags": [], "count": 1.5}),
                "count must be an integer, not 1.5",
            ),
            (
                json!({"name": "", "tags": [], "count": -1}),
                "count must be 0 or more, not -1",
            ),
        ] {
            assert_eq!(read::<Sample>(given), Err(expected.to_owned()));
        }
    }

    #[test]
    fn a_destructive_request_refuses_a_misspelled_condition() {
        let error = read::<Deletion>(json!({"if_emty": true})).expect_err("it is unknown");
        assert_eq!(error, "unknown field 'if_emty'; the fields are: if_empty");
    }
}
