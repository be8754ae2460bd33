//! JSON helpers shared by several handlers.

use serde_json::{Map, Value};

/// The fields of a JSON object. Empty for any other value.
pub(super) fn fields(value: Value) -> Map<String, Value> {
    match value {
        Value::Object(fields) => fields,
        _ => Map::new(),
    }
}
