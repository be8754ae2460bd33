//! JSON helpers shared by several handlers.

use serde_json::{Map, Value};
use warren_api::{Argument, Arguments};
pub(super) use warren_operations::utc;

/// A field table as plain JSON.
pub(super) fn plain(arguments: &Arguments) -> Value {
    let fields = arguments
        .0
        .iter()
        .map(|Argument(name, kind, value)| (name.clone(), plain_value(kind, value)));
    Value::Object(fields.collect())
}

fn plain_value(kind: &str, value: &Value) -> Value {
    match kind {
        "table" => serde_json::from_value::<Arguments>(value.clone())
            .map_or(Value::Null, |table| plain(&table)),
        "array" => {
            let items = value.as_array().into_iter().flatten();
            items
                .map(|item| plain_value(item[0].as_str().unwrap_or_default(), &item[1]))
                .collect()
        }
        _ => value.clone(),
    }
}

/// The fields of a JSON object. Empty for any other value.
pub(super) fn fields(value: Value) -> Map<String, Value> {
    match value {
        Value::Object(fields) => fields,
        _ => Map::new(),
    }
}
