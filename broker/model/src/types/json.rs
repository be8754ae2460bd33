//! Converts JSON to field tables.

use bytes::Bytes;
use serde_json::{Map, Value as Json};

use super::{ShortStr, Table, Value as Field};

/// Converts a JSON object to a field table. Fails if a name is too long for one.
pub fn from_json(fields: &Map<String, Json>) -> Result<Table, String> {
    let mut table = Table::new();
    for (name, value) in fields {
        let name = ShortStr::try_from(name.clone())
            .map_err(|error| format!("argument '{name}': {error}"))?;
        // Push instead of `insert`, which would compare each name with all earlier ones. A JSON
        // object's keys are unique.
        table.0.push((name, field(value)?));
    }
    Ok(table)
}

fn field(value: &Json) -> Result<Field, String> {
    Ok(match value {
        Json::Null => Field::Void,
        Json::Bool(value) => Field::Bool(*value),
        Json::Number(number) => match number.as_i64() {
            Some(number) => Field::I64(number),
            None => Field::F64(number.as_f64().unwrap_or_default()),
        },
        Json::String(text) => Field::LongStr(Bytes::copy_from_slice(text.as_bytes())),
        Json::Array(items) => Field::Array(items.iter().map(field).collect::<Result<_, _>>()?),
        Json::Object(fields) => Field::Table(from_json(fields)?),
    })
}
