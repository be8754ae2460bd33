//! The headers that shape a declared queue or a consumer, and the names of subscriptions' queues.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use md5::{Digest as _, Md5};
use warren_model::types::{ShortStr, Table, Value};
use warren_session::session::Request;
use warren_session::session::topology::QueueDeclaration;

use crate::codec::Frame;
use crate::destination::Kind;
use crate::error::{StompError, parse_bool_header, parse_header};

/// The name prefix of the queues that are declared for subscriptions to topics or exchanges.
pub(crate) const SUBSCRIPTION_QUEUE_PREFIX: &str = "stomp-subscription-";

/// The headers that become string arguments of a queue.
const STRING_ARGUMENT_HEADERS: [&str; 4] = [
    "x-queue-type",
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-max-age",
];
/// The headers that become integer arguments of a queue.
const INTEGER_ARGUMENT_HEADERS: [&str; 7] = [
    "x-expires",
    "x-message-ttl",
    "x-max-length",
    "x-max-length-bytes",
    "x-max-priority",
    "x-stream-max-segment-size-bytes",
    "x-stream-filter-size-bytes",
];

/// The settings with which a SEND or SUBSCRIBE declares its queue.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct QueueSpec {
    pub(crate) durable: bool,
    exclusive: bool,
    pub(crate) auto_delete: bool,
    arguments: Table,
    /// Whether a header asks for any of these settings. Otherwise an existing queue is used
    /// whatever its settings are.
    pub(crate) has_explicit_settings: bool,
}

impl QueueSpec {
    /// The settings of the reply queue that is declared for a `/temp-queue/` destination.
    pub(crate) const TEMP_REPLY_QUEUE: Self = Self {
        durable: false,
        exclusive: true,
        auto_delete: true,
        arguments: Table::new(),
        has_explicit_settings: true,
    };

    /// Reads the settings from a frame's headers. The defaults depend on the destination's `kind`.
    pub(crate) fn from_frame(frame: &Frame, kind: Kind) -> Result<Self, StompError> {
        let mut arguments = Table::new();
        for (name, value) in frame.headers().filter(|(name, _)| name.starts_with("x-")) {
            if STRING_ARGUMENT_HEADERS.contains(&name) {
                arguments.insert(ShortStr::truncated(name), value.to_owned());
            } else if INTEGER_ARGUMENT_HEADERS.contains(&name) {
                arguments.insert(ShortStr::truncated(name), parse_integer(name, value)?);
            }
        }

        let flag = |name| parse_bool_header(name, frame.header(name));
        let durable = flag("durable")?;
        let exclusive = flag("exclusive")?;
        let auto_delete = flag("auto-delete")?;
        let has_flags = durable.is_some() || exclusive.is_some() || auto_delete.is_some();
        let has_explicit_settings = has_flags || !arguments.is_empty();

        // In a SEND, `persistent` is meant for the message only. RabbitMQ applies it to the queue
        // too, so that `false` creates an exclusive queue, which is deleted when the sender
        // disconnects.
        let persistent = if frame.command() == "SEND" {
            None
        } else {
            flag("persistent")?
        };

        let is_replicated = matches!(frame.header("x-queue-type"), Some("quorum" | "stream"));
        let durable = is_replicated || durable.or(persistent).unwrap_or(kind == Kind::Queue);
        let is_exclusive_by_default = !durable || kind == Kind::Exchange;
        let is_auto_delete_by_default = !durable || kind != Kind::Queue;
        Ok(Self {
            durable,
            exclusive: !is_replicated && exclusive.unwrap_or(is_exclusive_by_default),
            auto_delete: auto_delete.unwrap_or(is_auto_delete_by_default),
            arguments,
            has_explicit_settings,
        })
    }

    /// Builds the request that declares the queue `name` with these settings. With `wants_counts`,
    /// the session also asks the queue for its message and consumer counts. That detects a queue
    /// which is just being deleted, so that it is declared anew.
    pub(crate) fn declare_request<'a>(
        &'a self,
        name: &'a str,
        asks_for_counts: bool,
    ) -> Request<'a> {
        Request::DeclareQueue {
            new: QueueDeclaration {
                name,
                durable: self.durable,
                exclusive: self.exclusive,
                auto_delete: self.auto_delete,
                arguments: &self.arguments,
            },
            wants_counts: asks_for_counts,
        }
    }
}

/// Converts the headers of a SUBSCRIBE to the arguments of its consumer.
pub(crate) fn consumer_arguments(frame: &Frame) -> Result<Table, StompError> {
    let mut arguments = Table::new();
    for (name, text) in frame.headers() {
        let value = match name {
            "x-priority" => parse_integer(name, text)?,
            "x-stream-offset" => parse_stream_offset(name, text)?,
            "x-stream-filter" => {
                let values = text.split(',').map(|value| value.to_owned().into());
                Value::Array(values.collect())
            }
            "x-stream-match-unfiltered" => {
                Value::Bool(parse_bool_header(name, Some(text))? == Some(true))
            }
            _ => continue,
        };
        arguments.insert(ShortStr::truncated(name), value);
    }
    Ok(arguments)
}

/// Parses where a stream's consumer starts: `offset=N`, `timestamp=SECONDS`, `interval=AGE`, or a
/// word such as `first`. `name` is the header's, for errors.
fn parse_stream_offset(name: &str, text: &str) -> Result<Value, StompError> {
    match text.split_once('=') {
        Some(("offset", offset)) => parse_integer(name, offset),
        Some(("timestamp", seconds)) => {
            let seconds = parse_header(name, Some(seconds), "timestamp=SECONDS")?;
            Ok(Value::Timestamp(seconds.unwrap_or_default()))
        }
        Some(("interval", age)) => Ok(age.to_owned().into()),
        _ => Ok(text.to_owned().into()),
    }
}

/// Parses the value of the header `name` as an integer argument.
fn parse_integer(name: &str, text: &str) -> Result<Value, StompError> {
    text.parse()
        .map(Value::I64)
        .map_err(|_| StompError::invalid_header(name, "a whole number"))
}

/// Computes the name of a durable subscription's queue from its binding `key` and its `id`. The
/// name is the same as in RabbitMQ, so that imported definitions work: it has the MD5 of the tuple
/// `{key, id}` in Erlang's external term format. `key` and `id` must each be shorter than 64 KiB.
pub(crate) fn durable_queue_name(key: &str, id: &str) -> String {
    const FORMAT_VERSION: u8 = 0x83;
    const SMALL_TUPLE_EXT: u8 = 0x68;
    const NIL_EXT: u8 = 0x6a;
    const STRING_EXT: u8 = 0x6b;

    let mut hash = Md5::new_with_prefix([FORMAT_VERSION, SMALL_TUPLE_EXT, 2]);
    for text in [key, id] {
        if text.is_empty() {
            hash.update([NIL_EXT]);
        } else {
            hash.update([STRING_EXT]);
            hash.update((text.len() as u16).to_be_bytes());
        }
        hash.update(text);
    }
    format!(
        "{SUBSCRIPTION_QUEUE_PREFIX}{}",
        URL_SAFE_NO_PAD.encode(hash.finalize())
    )
}
