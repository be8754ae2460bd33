//! Formats field values for error messages, in the Erlang notation that RabbitMQ's clients know.

use crate::types::{ShortStr, Value};

/// Formats a value for an error text that puts its own quotes around it: strings appear without
/// Erlang notation.
pub fn format_unquoted(value: &Value) -> String {
    match value {
        Value::LongStr(text) | Value::ByteArray(text) => String::from_utf8_lossy(text).into_owned(),
        other => format_as_erlang(other),
    }
}

/// Formats a value as an Erlang term.
pub fn format_as_erlang(value: &Value) -> String {
    match value {
        Value::Bool(boolean) => boolean.to_string(),
        Value::F32(number) => format!("{number:?}"),
        Value::F64(number) => format!("{number:?}"),
        Value::Decimal { scale, value } => format!("{{{scale},{value}}}"),
        Value::LongStr(text) | Value::ByteArray(text) if text.is_empty() => "<<>>".to_owned(),
        Value::LongStr(text) | Value::ByteArray(text) => {
            format!("<<\"{}\">>", String::from_utf8_lossy(text))
        }
        Value::Timestamp(seconds) => seconds.to_string(),
        Value::Void => "undefined".to_owned(),
        Value::Array(values) => {
            let terms: Vec<_> = values
                .iter()
                .map(|value| format!("{{{},{}}}", value.type_name(), format_as_erlang(value)))
                .collect();
            format!("[{}]", terms.join(","))
        }
        Value::Table(table) => {
            let print_field = |(name, value): &(ShortStr, Value)| {
                format!(
                    "{{<<\"{name}\">>,{},{}}}",
                    value.type_name(),
                    format_as_erlang(value)
                )
            };
            let terms: Vec<_> = table.iter().map(print_field).collect();
            format!("[{}]", terms.join(","))
        }
        integer => integer
            .as_i64()
            .map(|number| number.to_string())
            .unwrap_or_default(),
    }
}
