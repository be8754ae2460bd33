//! Destinations, as RabbitMQ's STOMP plugin defines them.

use std::fmt;

use percent_encoding::{AsciiSet, CONTROLS, percent_encode};
use warren_model::types::ShortStr;

use crate::error::StompError;
use crate::settings::Settings;

pub(crate) const TEMP_QUEUE_PREFIX: &str = "/temp-queue/";
pub(crate) const REPLY_QUEUE_PREFIX: &str = "/reply-queue/";
/// The prefixes with which a destination may begin.
const DESTINATION_PREFIXES: [&str; 6] = [
    "/temp-queue",
    "/exchange",
    "/topic",
    "/queue",
    "/amq/queue",
    REPLY_QUEUE_PREFIX,
];

/// The ASCII characters that are percent-encoded in a routing key if the setting `keep_slashes` is
/// on. Characters that are not ASCII are always encoded.
const PERCENT_ENCODED_EXCEPT_SLASH: &AsciiSet = &CONTROLS.add(b'%');
/// The ASCII characters that are percent-encoded in the names in a MESSAGE's destination.
const PERCENT_ENCODED_CHARACTERS: &AsciiSet = &PERCENT_ENCODED_EXCEPT_SLASH.add(b'/');

/// A parsed `destination` header: where a SEND publishes, or what a SUBSCRIBE consumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Destination {
    pub(crate) kind: Kind,
    /// The exchange's name. For a queue it is empty, which is the default exchange.
    pub(crate) exchange: ShortStr,
    /// The routing key or binding key. For a queue it is the queue's name.
    pub(crate) key: ShortStr,
}

/// The kind of a destination, as its prefix says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// `/queue/NAME`: a queue that is declared when it is used.
    Queue,
    /// `/amq/queue/NAME` or `/reply-queue/NAME`: a queue that must have been declared already.
    ExistingQueue,
    /// `/topic/KEY`: a routing key or binding key on the configured topic exchange.
    Topic,
    /// `/exchange/NAME/KEY`: a routing key or binding key on the exchange `NAME`.
    Exchange,
}

impl Destination {
    /// Parses a `destination` header. A text without any slash is the name of a queue.
    pub(crate) fn parse(text: &str, settings: &Settings) -> Result<Self, StompError> {
        let destination = Self::parse_unchecked(text, settings)?;
        let Self {
            kind,
            exchange,
            key,
        } = &destination;
        match kind {
            Kind::Exchange if exchange.is_empty() => {
                Err(invalid_destination_error(text, "names no exchange"))
            }
            Kind::Queue | Kind::ExistingQueue | Kind::Topic if key.is_empty() => {
                Err(invalid_destination_error(text, "lacks a name"))
            }
            // A declaration would drop the line break from the name.
            Kind::Queue if key.contains(['\r', '\n']) => {
                Err(invalid_destination_error(text, "has a line break"))
            }
            _ => Ok(destination),
        }
    }

    /// Splits a destination into its kind and its names, which may still be empty.
    fn parse_unchecked(text: &str, settings: &Settings) -> Result<Self, StompError> {
        let decode = |name| decode_name(name, text, settings);

        if let Some(name) = strip_path_prefix(text, "/queue") {
            Ok(Self::for_queue(Kind::Queue, decode(name)?))
        } else if let Some(key) = strip_path_prefix(text, "/topic") {
            Ok(Self {
                kind: Kind::Topic,
                exchange: to_short_str(&settings.topic_exchange, text)?,
                key: decode(key)?,
            })
        } else if let Some(path) = strip_path_prefix(text, "/exchange") {
            let (exchange, key) = path.split_once('/').unwrap_or((path, ""));
            Ok(Self {
                kind: Kind::Exchange,
                exchange: decode(exchange)?,
                key: decode(key)?,
            })
        } else if let Some(name) = strip_path_prefix(text, "/amq/queue") {
            Ok(Self::for_queue(Kind::ExistingQueue, decode(name)?))
        } else if let Some(name) = text.strip_prefix(REPLY_QUEUE_PREFIX) {
            Ok(Self::for_queue(
                Kind::ExistingQueue,
                to_short_str(name, text)?,
            ))
        } else if strip_path_prefix(text, "/temp-queue").is_some() {
            Err(invalid_destination_error(
                text,
                "can only be named in reply-to",
            ))
        } else if !text.contains('/') {
            Ok(Self::for_queue(Kind::Queue, decode(text)?))
        } else {
            let details = format!(
                "'{text:.300}' is not a valid destination. It must begin with {}",
                DESTINATION_PREFIXES.join(", ")
            );
            Err(StompError::non_closing("Unknown destination", details))
        }
    }

    fn for_queue(kind: Kind, name: ShortStr) -> Self {
        Self {
            kind,
            exchange: ShortStr::empty(),
            key: name,
        }
    }
}

/// What follows `prefix` and a slash in `destination`; empty if the destination is just the prefix.
fn strip_path_prefix<'a>(destination: &'a str, prefix: &str) -> Option<&'a str> {
    match destination.strip_prefix(prefix)? {
        "" => Some(""),
        path => path.strip_prefix('/'),
    }
}

/// Decodes a name or key that is part of `destination`. The only escape is `%2F`, for a slash.
fn decode_name(name: &str, destination: &str, settings: &Settings) -> Result<ShortStr, StompError> {
    if name.contains('/') && !settings.keep_slashes {
        return Err(invalid_destination_error(
            destination,
            "has a slash in a name: write it as %2F",
        ));
    }
    if name.contains('%') {
        to_short_str(&name.replace("%2F", "/"), destination)
    } else {
        to_short_str(name, destination)
    }
}

/// Checks that a name which is part of `destination` fits into an AMQP short string.
fn to_short_str(name: &str, destination: &str) -> Result<ShortStr, StompError> {
    ShortStr::new(name)
        .map_err(|_| invalid_destination_error(destination, "has a name of more than 255 bytes"))
}

fn invalid_destination_error(destination: &str, reason: &str) -> StompError {
    StompError::non_closing(
        "Invalid destination",
        format!("'{destination:.300}' {reason}"),
    )
}

/// The `destination` header for a message that was published to this exchange with this key.
pub(crate) fn header_for_message(
    exchange: &[u8],
    key: &[u8],
    settings: &Settings,
) -> impl fmt::Display {
    fmt::from_fn(move |out| {
        let encoded_in_key = if settings.keep_slashes {
            PERCENT_ENCODED_EXCEPT_SLASH
        } else {
            PERCENT_ENCODED_CHARACTERS
        };
        let encoded_key = percent_encode(key, encoded_in_key);
        let encoded_exchange = percent_encode(exchange, PERCENT_ENCODED_CHARACTERS);

        if exchange.is_empty() {
            write!(out, "/queue/{encoded_key}")
        } else if exchange == settings.topic_exchange.as_bytes() {
            write!(out, "/topic/{encoded_key}")
        } else if key.is_empty() {
            write!(out, "/exchange/{encoded_exchange}")
        } else {
            write!(out, "/exchange/{encoded_exchange}/{encoded_key}")
        }
    })
}

/// The prefix that turns a message's reply-to property into a destination. It is empty if the
/// property is a destination already.
pub(crate) fn reply_to_prefix(reply_to: &str) -> &'static str {
    if DESTINATION_PREFIXES
        .iter()
        .any(|prefix| reply_to.starts_with(prefix))
    {
        ""
    } else {
        REPLY_QUEUE_PREFIX
    }
}
