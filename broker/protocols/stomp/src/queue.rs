//! The headers that shape a declared queue or a consumer, and the names of subscriptions' queues.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use md5::{Digest as _, Md5};
use warren_model::types::{ShortStr, Table, Value};
use warren_session::session::Request;
use warren_session::session::topology::NewQueue;

use crate::codec::Frame;
use crate::destination::Kind;
use crate::fault::{Fault, flag, parsed};

pub(crate) const SUBSCRIPTION_PREFIX: &str = "stomp-subscription-";

/// The headers that become a queue's arguments.
const TEXTS: [&str; 4] = [
    "x-queue-type",
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-max-age",
];
const NUMBERS: [&str; 7] = [
    "x-expires",
    "x-message-ttl",
    "x-max-length",
    "x-max-length-bytes",
    "x-max-priority",
    "x-stream-max-segment-size-bytes",
    "x-stream-filter-size-bytes",
];

/// A queue as a frame declares it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Shape {
    pub(crate) durable: bool,
    exclusive: bool,
    auto_delete: bool,
    arguments: Table,
    /// Whether a header asks for any of this. Otherwise an existing queue is taken as it is.
    pub(crate) is_asked: bool,
}

impl Shape {
    /// The queue behind `/temp-queue/`.
    pub(crate) const TEMPORARY: Self = Self {
        durable: false,
        exclusive: true,
        auto_delete: true,
        arguments: Table::new(),
        is_asked: true,
    };

    pub(crate) fn of(frame: &Frame, kind: Kind) -> Result<Self, Fault> {
        let mut arguments = Table::new();
        for (name, value) in frame.headers().filter(|(name, _)| name.starts_with("x-")) {
            if TEXTS.contains(&name) {
                arguments.insert(ShortStr::cut(name), value.to_owned());
            } else if NUMBERS.contains(&name) {
                arguments.insert(ShortStr::cut(name), integer(name, value)?);
            }
        }
        let given = |name| flag(name, frame.header(name));
        let durable = given("durable")?;
        let exclusive = given("exclusive")?;
        let auto_delete = given("auto-delete")?;
        let is_asked = durable.or(exclusive).or(auto_delete).is_some() || !arguments.is_empty();
        let is_replicated = matches!(frame.header("x-queue-type"), Some("quorum" | "stream"));
        // In a SEND it is meant for the message. RabbitMQ makes an exclusive queue for `false`,
        // which ends with its sender.
        let persistent = if frame.command() == "SEND" {
            None
        } else {
            given("persistent")?
        };
        let durable = is_replicated || durable.or(persistent).unwrap_or(kind == Kind::Queue);
        Ok(Self {
            durable,
            exclusive: !is_replicated && exclusive.unwrap_or(!durable || kind == Kind::Exchange),
            auto_delete: auto_delete.unwrap_or(!durable || kind != Kind::Queue),
            arguments,
            is_asked,
        })
    }

    /// The request that declares the queue. If `is_counted`, a queue that is just being deleted is
    /// declared anew.
    pub(crate) fn declare<'a>(&'a self, name: &'a str, is_counted: bool) -> Request<'a> {
        let Self {
            durable,
            exclusive,
            auto_delete,
            ref arguments,
            ..
        } = *self;
        Request::DeclareQueue {
            new: NewQueue {
                name,
                durable,
                exclusive,
                auto_delete,
                arguments,
            },
            is_counted,
        }
    }
}

/// The arguments of a SUBSCRIBE's consumer.
pub(crate) fn consumer_arguments(frame: &Frame) -> Result<Table, Fault> {
    let mut arguments = Table::new();
    for (name, text) in frame.headers() {
        let value = match (name, text.split_once('=')) {
            ("x-priority", _) => integer(name, text)?,
            ("x-stream-offset", Some(("offset", offset))) => integer(name, offset)?,
            ("x-stream-offset", Some(("timestamp", seconds))) => Value::Timestamp(
                parsed(name, Some(seconds), "timestamp=SECONDS")?.unwrap_or_default(),
            ),
            ("x-stream-offset", Some(("interval", age))) => age.to_owned().into(),
            ("x-stream-offset", _) => text.to_owned().into(),
            ("x-stream-filter", _) => Value::Array(
                text.split(',')
                    .map(|value| value.to_owned().into())
                    .collect(),
            ),
            ("x-stream-match-unfiltered", _) => {
                Value::Bool(flag(name, Some(text))?.unwrap_or_default())
            }
            _ => continue,
        };
        arguments.insert(ShortStr::cut(name), value);
    }
    Ok(arguments)
}

fn integer(name: &str, text: &str) -> Result<Value, Fault> {
    text.parse()
        .map(Value::I64)
        .map_err(|_| Fault::invalid_header(name, "a whole number"))
}

/// The queue of a durable subscription, named as in RabbitMQ so that imported definitions work: by
/// the MD5 of the tuple `{key, id}` in Erlang's external term format. Both must be shorter than 64
/// KiB.
pub(crate) fn durable_name(key: &str, id: &str) -> String {
    let mut hash = Md5::new_with_prefix([0x83, 0x68, 2]);
    for text in [key, id] {
        match text.len() {
            0 => hash.update([0x6a]),
            len => hash.update([0x6b, (len >> 8) as u8, len as u8]),
        }
        hash.update(text);
    }
    format!(
        "{SUBSCRIPTION_PREFIX}{}",
        URL_SAFE_NO_PAD.encode(hash.finalize())
    )
}
