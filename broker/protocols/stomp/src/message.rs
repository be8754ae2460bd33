//! Converts between a frame's headers and a message's properties.

use warren_model::types::{Properties, ShortStr, Table, Value};

use crate::codec::{Frame, FrameHead};
use crate::destination::reply_to_prefix;
use crate::error::{StompError, parse_bool_header, parse_header};

/// The `delivery_mode` of a transient message.
const DELIVERY_MODE_TRANSIENT: u8 = 1;
/// The `delivery_mode` of a persistent message.
const DELIVERY_MODE_PERSISTENT: u8 = 2;

/// The headers of a MESSAGE frame that are never copied from the message's own headers, so that a
/// publisher cannot forge them. `user-id` is among them because the broker verifies only the
/// property of that name, and not a header.
const RESERVED_HEADERS: [&str; 7] = [
    "subscription",
    "destination",
    "message-id",
    "redelivered",
    "ack",
    "content-length",
    "user-id",
];

/// Converts the headers of a SEND to AMQP message properties. Headers that correspond to no
/// property become entries of the property `headers`.
pub(crate) fn properties_from_headers(frame: &Frame) -> Result<Properties, StompError> {
    let mut properties = Properties::default();
    let mut headers = Vec::new();
    for (name, value) in frame.headers() {
        let short_value = || {
            ShortStr::new(value)
                .map(Some)
                .map_err(|_| StompError::invalid_header(name, "at most 255 bytes long"))
        };
        match name {
            "destination" => {}
            "message-id" => {
                return Err(StompError::non_closing(
                    "Invalid header",
                    "'message-id' is not allowed on 'SEND'",
                ));
            }
            "content-type" => properties.content_type = short_value()?,
            "content-encoding" => properties.content_encoding = short_value()?,
            "correlation-id" => properties.correlation_id = short_value()?,
            "reply-to" => properties.reply_to = short_value()?,
            "expiration" => properties.expiration = short_value()?,
            "amqp-message-id" => properties.message_id = short_value()?,
            "type" => properties.kind = short_value()?,
            "user-id" => properties.user_id = short_value()?,
            "app-id" => properties.app_id = short_value()?,
            "priority" => {
                properties.priority = parse_header(name, Some(value), "a number from 0 to 255")?;
            }
            "timestamp" => {
                properties.timestamp = parse_header(name, Some(value), "a whole number")?;
            }
            // A MESSAGE frame has `persistent:1` for a transient message, and clients may copy its
            // headers into a SEND.
            "persistent" if value == "1" => {
                properties.delivery_mode = Some(DELIVERY_MODE_TRANSIENT)
            }
            "persistent" => {
                if parse_bool_header(name, Some(value))? == Some(true) {
                    properties.delivery_mode = Some(DELIVERY_MODE_PERSISTENT);
                }
            }
            _ => {
                let key = ShortStr::new(name)
                    .map_err(|_| StompError::invalid_header(name, "named in at most 255 bytes"))?;
                headers.push((key, Value::from(value.to_owned())));
            }
        }
    }
    Ok(Properties {
        headers: Some(Table(headers)),
        ..properties
    })
}

/// Adds a message's properties to the head of its MESSAGE frame. Of the message's own headers, it
/// adds those that are strings, integers or booleans.
pub(crate) fn add_properties(head: &mut FrameHead, properties: &Properties) {
    let texts = [
        ("content-type", &properties.content_type),
        ("content-encoding", &properties.content_encoding),
        ("correlation-id", &properties.correlation_id),
        ("expiration", &properties.expiration),
        ("amqp-message-id", &properties.message_id),
        ("type", &properties.kind),
        ("user-id", &properties.user_id),
        ("app-id", &properties.app_id),
    ];
    let mut written_names = Vec::new();
    let mut add = |name, value: &dyn std::fmt::Display| {
        head.add_header(name, value);
        written_names.push(name);
    };

    for (name, value) in texts {
        if let Some(value) = value {
            add(name, value);
        }
    }
    if let Some(reply_to) = &properties.reply_to {
        add(
            "reply-to",
            &format_args!("{}{reply_to}", reply_to_prefix(reply_to)),
        );
    }
    if let Some(priority) = &properties.priority {
        add("priority", priority);
    }
    if let Some(timestamp) = &properties.timestamp {
        add("timestamp", timestamp);
    }
    match properties.delivery_mode {
        Some(DELIVERY_MODE_PERSISTENT) => add("persistent", &true),
        Some(mode) => add("persistent", &mode),
        None => {}
    }

    if let Some(headers) = &properties.headers {
        add_headers(head, headers, &written_names);
    }
}

/// Adds a message's headers that are strings, integers or booleans to its MESSAGE. Skips reserved
/// names, and the `written_names` that its properties have used.
fn add_headers(head: &mut FrameHead, headers: &Table, written_names: &[&str]) {
    for (name, value) in headers.iter() {
        let name = name.as_str();
        if RESERVED_HEADERS.contains(&name) || written_names.contains(&name) {
            continue;
        }
        match value {
            Value::LongStr(text) => head.add_header(name, String::from_utf8_lossy(text)),
            Value::Bool(value) => head.add_header(name, value),
            other => {
                if let Some(number) = other.as_i64() {
                    head.add_header(name, number);
                }
            }
        }
    }
}
