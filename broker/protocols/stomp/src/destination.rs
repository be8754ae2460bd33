//! Destinations, as RabbitMQ's STOMP plugin defines them.

use std::fmt;

use percent_encoding::{AsciiSet, CONTROLS, percent_encode};
use warren_model::types::ShortStr;

use crate::fault::Fault;
use crate::settings::Settings;

pub(crate) const TEMP_QUEUE: &str = "/temp-queue/";
pub(crate) const REPLY_QUEUE: &str = "/reply-queue/";
const PREFIXES: [&str; 6] = [
    "/temp-queue",
    "/exchange",
    "/topic",
    "/queue",
    "/amq/queue",
    REPLY_QUEUE,
];

/// What is percent-encoded in a message's destination, beside all that is not ASCII.
const ENCODED_BUT_SLASH: &AsciiSet = &CONTROLS.add(b'%');
const ENCODED: &AsciiSet = &ENCODED_BUT_SLASH.add(b'/');

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Destination {
    pub(crate) kind: Kind,
    /// Empty for a queue, whose name is the key.
    pub(crate) exchange: ShortStr,
    pub(crate) key: ShortStr,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A queue that is declared when it is used.
    Queue,
    /// A queue that others declare.
    ExistingQueue,
    Topic,
    Exchange,
}

impl Destination {
    pub(crate) fn parse(text: &str, settings: &Settings) -> Result<Self, Fault> {
        let invalid =
            |why: &str| Fault::of_frame("Invalid destination", format!("'{text:.300}' {why}"));
        let short = |part: &str| {
            ShortStr::new(part).map_err(|_| invalid("has a name of more than 255 bytes"))
        };
        let decode = |part: &str| match part {
            _ if part.contains('/') && !settings.keep_slashes => {
                Err(invalid("has a slash in a name: write it as %2F"))
            }
            _ if part.contains('%') => short(&part.replace("%2F", "/")),
            _ => short(part),
        };
        let below = |prefix: &str| match text.strip_prefix(prefix)? {
            "" => Some(""),
            rest => rest.strip_prefix('/'),
        };
        let (kind, exchange, key) = if let Some(name) = below("/queue") {
            (Kind::Queue, ShortStr::empty(), decode(name)?)
        } else if let Some(key) = below("/topic") {
            (Kind::Topic, short(&settings.topic_exchange)?, decode(key)?)
        } else if let Some(rest) = below("/exchange") {
            let (exchange, key) = rest.split_once('/').unwrap_or((rest, ""));
            (Kind::Exchange, decode(exchange)?, decode(key)?)
        } else if let Some(name) = below("/amq/queue") {
            (Kind::ExistingQueue, ShortStr::empty(), decode(name)?)
        } else if let Some(name) = text.strip_prefix(REPLY_QUEUE) {
            (Kind::ExistingQueue, ShortStr::empty(), short(name)?)
        } else if below("/temp-queue").is_some() {
            return Err(invalid("can only be named in reply-to"));
        } else if !text.contains('/') {
            (Kind::Queue, ShortStr::empty(), decode(text)?)
        } else {
            let text = format!(
                "'{text:.300}' is not a valid destination. It must begin with {}",
                PREFIXES.join(", ")
            );
            return Err(Fault::of_frame("Unknown destination", text));
        };
        match kind {
            Kind::Exchange if exchange.is_empty() => Err(invalid("names no exchange")),
            Kind::Queue | Kind::ExistingQueue | Kind::Topic if key.is_empty() => {
                Err(invalid("lacks a name"))
            }
            // A declaration would drop it from the name.
            Kind::Queue if key.contains(['\r', '\n']) => Err(invalid("has a line break")),
            _ => Ok(Self {
                kind,
                exchange,
                key,
            }),
        }
    }
}

/// The destination of a message that was published to this exchange with this key.
pub(crate) fn of_message(exchange: &[u8], key: &[u8], settings: &Settings) -> impl fmt::Display {
    fmt::from_fn(move |out| {
        let shown = percent_encode(
            key,
            if settings.keep_slashes {
                ENCODED_BUT_SLASH
            } else {
                ENCODED
            },
        );
        match exchange {
            [] => write!(out, "/queue/{shown}"),
            _ if exchange == settings.topic_exchange.as_bytes() => write!(out, "/topic/{shown}"),
            _ if key.is_empty() => write!(out, "/exchange/{}", percent_encode(exchange, ENCODED)),
            _ => write!(
                out,
                "/exchange/{}/{shown}",
                percent_encode(exchange, ENCODED)
            ),
        }
    })
}

/// What has to precede a message's reply-to property to make it a destination.
pub(crate) fn reply_prefix(reply_to: &str) -> &'static str {
    if PREFIXES.iter().any(|prefix| reply_to.starts_with(prefix)) {
        ""
    } else {
        REPLY_QUEUE
    }
}
