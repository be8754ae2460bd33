//! Destinations, as RabbitMQ's STOMP plugin defines them.

use std::fmt;

use percent_encoding::{AsciiSet, CONTROLS, percent_encode};
use warren_model::types::ShortStr;

use crate::fault::Fault;
use crate::settings::Settings;

pub(crate) const TEMP_QUEUE: &str = "/temp-queue/";
pub(crate) const REPLY_QUEUE: &str = "/reply-queue/";
/// The prefixes with which a destination may begin.
const PREFIXES: [&str; 6] = [
    "/temp-queue",
    "/exchange",
    "/topic",
    "/queue",
    "/amq/queue",
    REPLY_QUEUE,
];

/// The ASCII characters that are percent-encoded in a routing key if the setting `keep_slashes` is
/// on. Characters that are not ASCII are always encoded.
const ENCODED_BUT_SLASH: &AsciiSet = &CONTROLS.add(b'%');
/// The ASCII characters that are percent-encoded in the names in a MESSAGE's destination.
const ENCODED: &AsciiSet = &ENCODED_BUT_SLASH.add(b'/');

/// A parsed `destination` header: where a SEND publishes, or what a SUBSCRIBE consumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Destination {
    pub(crate) kind: Kind,
    /// The exchange's name. For a queue it is empty, which is the default exchange.
    pub(crate) exchange: ShortStr,
    /// The routing key or binding key. For a queue it is the queue's name.
    pub(crate) key: ShortStr,
}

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
    pub(crate) fn parse(text: &str, settings: &Settings) -> Result<Self, Fault> {
        let destination = Self::split(text, settings)?;
        let Self {
            kind,
            exchange,
            key,
        } = &destination;
        match kind {
            Kind::Exchange if exchange.is_empty() => Err(invalid(text, "names no exchange")),
            Kind::Queue | Kind::ExistingQueue | Kind::Topic if key.is_empty() => {
                Err(invalid(text, "lacks a name"))
            }
            // A declaration would drop the line break from the name.
            Kind::Queue if key.contains(['\r', '\n']) => Err(invalid(text, "has a line break")),
            _ => Ok(destination),
        }
    }

    /// Splits a destination into its kind and its names, which may still be empty.
    fn split(text: &str, settings: &Settings) -> Result<Self, Fault> {
        let decode = |name| decode_name(name, text, settings);

        if let Some(name) = path_below(text, "/queue") {
            Ok(Self::queue(Kind::Queue, decode(name)?))
        } else if let Some(key) = path_below(text, "/topic") {
            Ok(Self {
                kind: Kind::Topic,
                exchange: short_name(&settings.topic_exchange, text)?,
                key: decode(key)?,
            })
        } else if let Some(path) = path_below(text, "/exchange") {
            let (exchange, key) = path.split_once('/').unwrap_or((path, ""));
            Ok(Self {
                kind: Kind::Exchange,
                exchange: decode(exchange)?,
                key: decode(key)?,
            })
        } else if let Some(name) = path_below(text, "/amq/queue") {
            Ok(Self::queue(Kind::ExistingQueue, decode(name)?))
        } else if let Some(name) = text.strip_prefix(REPLY_QUEUE) {
            Ok(Self::queue(Kind::ExistingQueue, short_name(name, text)?))
        } else if path_below(text, "/temp-queue").is_some() {
            Err(invalid(text, "can only be named in reply-to"))
        } else if !text.contains('/') {
            Ok(Self::queue(Kind::Queue, decode(text)?))
        } else {
            let details = format!(
                "'{text:.300}' is not a valid destination. It must begin with {}",
                PREFIXES.join(", ")
            );
            Err(Fault::non_closing("Unknown destination", details))
        }
    }

    fn queue(kind: Kind, name: ShortStr) -> Self {
        Self {
            kind,
            exchange: ShortStr::empty(),
            key: name,
        }
    }
}

/// What follows `prefix` and a slash in `destination`; empty if the destination is just the prefix.
fn path_below<'a>(destination: &'a str, prefix: &str) -> Option<&'a str> {
    match destination.strip_prefix(prefix)? {
        "" => Some(""),
        path => path.strip_prefix('/'),
    }
}

/// Decodes a name or key that is part of `destination`. The only escape is `%2F`, for a slash.
fn decode_name(name: &str, destination: &str, settings: &Settings) -> Result<ShortStr, Fault> {
    if name.contains('/') && !settings.keep_slashes {
        return Err(invalid(
            destination,
            "has a slash in a name: write it as %2F",
        ));
    }
    if name.contains('%') {
        short_name(&name.replace("%2F", "/"), destination)
    } else {
        short_name(name, destination)
    }
}

/// Checks that a name which is part of `destination` fits into an AMQP short string.
fn short_name(name: &str, destination: &str) -> Result<ShortStr, Fault> {
    ShortStr::new(name).map_err(|_| invalid(destination, "has a name of more than 255 bytes"))
}

fn invalid(destination: &str, reason: &str) -> Fault {
    Fault::non_closing(
        "Invalid destination",
        format!("'{destination:.300}' {reason}"),
    )
}

/// The `destination` header for a message that was published to this exchange with this key.
pub(crate) fn of_message(exchange: &[u8], key: &[u8], settings: &Settings) -> impl fmt::Display {
    fmt::from_fn(move |out| {
        let encoded_in_key = if settings.keep_slashes {
            ENCODED_BUT_SLASH
        } else {
            ENCODED
        };
        let encoded_key = percent_encode(key, encoded_in_key);
        let encoded_exchange = percent_encode(exchange, ENCODED);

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
pub(crate) fn reply_prefix(reply_to: &str) -> &'static str {
    if PREFIXES.iter().any(|prefix| reply_to.starts_with(prefix)) {
        ""
    } else {
        REPLY_QUEUE
    }
}
