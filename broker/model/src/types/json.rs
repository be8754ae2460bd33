//! Converts JSON to field tables.

use bytes::Bytes;
use serde_json::{Map, Value as Json};

use super::{ShortStr, Table, Value as Field, short_str};

/// A key of a JSON object is too long for the name of a field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("argument '{name}': {reason}")]
pub struct FieldNameError {
    name: String,
    reason: short_str::Error,
}

/// Converts a JSON object to a field table.
///
/// # Errors
///
/// If a key, at any depth, has more than 255 bytes.
pub fn table_from_json(fields: &Map<String, Json>) -> Result<Table, FieldNameError> {
    let mut table = Table::new();
    for (name, value) in fields {
        let field_name = ShortStr::try_from(name.clone()).map_err(|reason| FieldNameError {
            name: name.clone(),
            reason,
        })?;
        // Push instead of `insert`, which would compare each name with all earlier ones. A JSON
        // object's keys are unique.
        table.0.push((field_name, to_field(value)?));
    }
    Ok(table)
}

/// Converts a JSON value to a field value. A number becomes an `I64` if it is one, else an `F64`.
fn to_field(value: &Json) -> Result<Field, FieldNameError> {
    Ok(match value {
        Json::Null => Field::Void,
        Json::Bool(value) => Field::Bool(*value),
        Json::Number(number) => match number.as_i64() {
            Some(number) => Field::I64(number),
            None => Field::F64(number.as_f64().unwrap_or_default()),
        },
        Json::String(text) => Field::LongStr(Bytes::copy_from_slice(text.as_bytes())),
        Json::Array(items) => Field::Array(items.iter().map(to_field).collect::<Result<_, _>>()?),
        Json::Object(fields) => Field::Table(table_from_json(fields)?),
    })
}
