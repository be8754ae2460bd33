//! Converts field tables to plain JSON, and JSON to tables. A round trip
//! turns a field type that JSON lacks into the closest type that JSON has.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json, json};
use warren_model::types::ShortStr;
use warren_model::types::table::{Table, Value as Field};
pub use warren_model::types::table_from_json;

pub fn to_json(table: &Table) -> Json {
    let mut fields = Map::new();
    for (name, field) in table.iter() {
        // Of equal names, the broker reads and validates the first.
        fields
            .entry(name.to_string())
            .or_insert_with(|| value(field));
    }
    Json::Object(fields)
}

fn value(field: &Field) -> Json {
    match field {
        Field::Decimal { scale, value } => json!(f64::from(*value) / 10_f64.powi((*scale).into())),
        Field::Array(items) => items.iter().map(value).collect(),
        Field::Table(table) => to_json(table),
        scalar => typed(scalar).1,
    }
}

/// A field table: `[["x-max-length","long",5],...]`, as rabbitmqctl writes one in JSON.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Arguments(pub Vec<Argument>);

/// A field's name, the name of its type, and its value.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Argument(pub String, pub String, pub Json);

impl From<&Table> for Arguments {
    fn from(table: &Table) -> Self {
        let argument = |(name, field): &(ShortStr, Field)| {
            let (kind, value) = typed(field);
            Argument(name.to_string(), kind.to_owned(), value)
        };
        Self(table.iter().map(argument).collect())
    }
}

/// Returns RabbitMQ's name for an AMQP field's type, and the field's value as JSON. Bytes that are
/// not text show as U+FFFD.
fn typed(field: &Field) -> (&'static str, Json) {
    match field {
        Field::Bool(value) => ("bool", json!(value)),
        Field::I8(value) => ("byte", json!(value)),
        Field::U8(value) => ("unsignedbyte", json!(value)),
        Field::I16(value) => ("short", json!(value)),
        Field::U16(value) => ("unsignedshort", json!(value)),
        Field::I32(value) => ("signedint", json!(value)),
        Field::U32(value) => ("unsignedint", json!(value)),
        Field::I64(value) => ("long", json!(value)),
        Field::F32(value) => ("float", json!(value)),
        Field::F64(value) => ("double", json!(value)),
        Field::Decimal { scale, value } => ("decimal", json!([scale, value])),
        Field::LongStr(bytes) => ("longstr", json!(String::from_utf8_lossy(bytes))),
        Field::ByteArray(bytes) => ("binary", json!(String::from_utf8_lossy(bytes))),
        Field::Timestamp(seconds) => ("timestamp", json!(seconds)),
        Field::Void => ("void", Json::Null),
        Field::Array(items) => (
            "array",
            items.iter().map(|item| json!(typed(item))).collect(),
        ),
        Field::Table(table) => ("table", json!(Arguments::from(table))),
    }
}
