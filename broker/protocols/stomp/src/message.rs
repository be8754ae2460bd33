//! Converts between a frame's headers and a message's properties.

use warren_model::types::{Properties, ShortStr, Table, Value};

use crate::codec::{Frame, Head};
use crate::destination::reply_prefix;
use crate::fault::{Fault, flag, parsed};

/// The `delivery_mode` of a persistent message.
const PERSISTENT: u8 = 2;

/// The headers of MESSAGE that only the broker may write. It has checked `user-id`.
const RESERVED: [&str; 7] = [
    "subscription",
    "destination",
    "message-id",
    "redelivered",
    "ack",
    "content-length",
    "user-id",
];

/// The properties of a SEND.
pub(crate) fn properties(frame: &Frame) -> Result<Properties, Fault> {
    let mut properties = Properties::default();
    let mut headers = Vec::new();
    for (name, value) in frame.headers() {
        let short = || {
            ShortStr::new(value)
                .map(Some)
                .map_err(|_| Fault::invalid_header(name, "at most 255 bytes long"))
        };
        match name {
            "destination" => {}
            "message-id" => {
                return Err(Fault::of_frame(
                    "Invalid header",
                    "'message-id' is not allowed on 'SEND'",
                ));
            }
            "content-type" => properties.content_type = short()?,
            "content-encoding" => properties.content_encoding = short()?,
            "correlation-id" => properties.correlation_id = short()?,
            "reply-to" => properties.reply_to = short()?,
            "expiration" => properties.expiration = short()?,
            "amqp-message-id" => properties.message_id = short()?,
            "type" => properties.kind = short()?,
            "user-id" => properties.user_id = short()?,
            "app-id" => properties.app_id = short()?,
            "priority" => {
                properties.priority = parsed(name, Some(value), "a number from 0 to 255")?
            }
            "timestamp" => properties.timestamp = parsed(name, Some(value), "a whole number")?,
            // As a MESSAGE has it.
            "persistent" if value == "1" => properties.delivery_mode = Some(1),
            "persistent" => {
                properties.delivery_mode =
                    (flag(name, Some(value))? == Some(true)).then_some(PERSISTENT)
            }
            _ => {
                let key = ShortStr::new(name)
                    .map_err(|_| Fault::invalid_header(name, "named in at most 255 bytes"))?;
                headers.push((key, Value::from(value.to_owned())));
            }
        }
    }
    Ok(Properties {
        headers: Some(Table(headers)),
        ..properties
    })
}

/// Adds a message's properties to its MESSAGE, and those of its headers that are strings, integers
/// or booleans.
pub(crate) fn add_properties(head: &mut Head, properties: &Properties) {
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
    let mut written = Vec::new();
    let mut add = |name, value: &dyn std::fmt::Display| {
        head.add(name, value);
        written.push(name);
    };
    texts
        .into_iter()
        .for_each(|(name, value)| value.iter().for_each(|value| add(name, value)));
    properties
        .reply_to
        .iter()
        .for_each(|to| add("reply-to", &format_args!("{}{to}", reply_prefix(to))));
    properties
        .priority
        .iter()
        .for_each(|priority| add("priority", priority));
    properties
        .timestamp
        .iter()
        .for_each(|timestamp| add("timestamp", timestamp));
    properties
        .delivery_mode
        .iter()
        .for_each(|mode| add("persistent", if *mode == PERSISTENT { &true } else { mode }));

    for (name, value) in properties.headers.iter().flat_map(Table::iter) {
        match (name.as_str(), value) {
            (name, _) if RESERVED.contains(&name) || written.contains(&name) => {}
            (name, Value::LongStr(text)) => head.add(name, String::from_utf8_lossy(text)),
            (name, Value::Bool(value)) => head.add(name, value),
            (name, other) => other
                .as_i64()
                .into_iter()
                .for_each(|number| head.add(name, number)),
        }
    }
}
