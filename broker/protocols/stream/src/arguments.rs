//! Converts the stream protocol's string maps to AMQP tables: a client's properties, and the
//! settings of a new stream. The command `add_super_stream` takes the same settings.

use warren_model::types::{ShortStr, Table, Value};

/// The type of a stream argument's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArgumentType {
    Number,
    Text,
}

/// The queue arguments that a client can set for a new stream. The client names them without the
/// prefix `x-`.
pub const STREAM_ARGUMENTS: [(&str, ArgumentType); 6] = [
    ("x-max-length-bytes", ArgumentType::Number),
    ("x-max-age", ArgumentType::Text),
    ("x-stream-max-segment-size-bytes", ArgumentType::Number),
    ("x-initial-cluster-size", ArgumentType::Number),
    ("x-queue-leader-locator", ArgumentType::Text),
    ("x-stream-filter-size-bytes", ArgumentType::Number),
];

/// The value that was given for a numeric argument is not a number.
#[derive(Debug, thiserror::Error)]
#[error("{key} must be a number, and is '{value:.50}'")]
pub struct NotANumber {
    key: &'static str,
    value: String,
}

/// Builds the queue arguments of a new stream. `value_of` returns the value, if any, that was given
/// for a key of [`STREAM_ARGUMENTS`].
pub fn stream_arguments<'a>(
    value_of: impl Fn(&str) -> Option<&'a str>,
) -> Result<Table, NotANumber> {
    let mut table = Table::new();
    table.insert("x-queue-type", "stream");

    for (key, argument_type) in STREAM_ARGUMENTS {
        let Some(text) = value_of(key) else {
            continue;
        };
        let value = match argument_type {
            ArgumentType::Text => Value::from(text.to_owned()),
            ArgumentType::Number => match text.parse::<i64>() {
                Ok(number) => Value::from(number),
                Err(_) => {
                    return Err(NotANumber {
                        key,
                        value: text.to_owned(),
                    });
                }
            },
        };
        table.insert(key, value);
    }
    Ok(table)
}

/// Converts a client's properties to the table that operators see. Skips those whose keys have more
/// than 255 bytes.
pub(crate) fn properties_table(properties: &[(&str, &str)]) -> Table {
    properties
        .iter()
        .filter_map(|(key, value)| {
            let key = key.parse::<ShortStr>().ok()?;
            Some((key, Value::from((*value).to_owned())))
        })
        .collect()
}
