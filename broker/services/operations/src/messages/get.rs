//! Gets messages from a queue in a session of the caller's user.

use std::iter;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use schemars::{JsonSchema, SchemaGenerator};
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Answer, Caller, Details, Effect, Failure, Handlers, Operation, Reply, ReplyShape,
    Scope, json,
};
use warren_directory::budget::{HeldMemory, NodeMemory};
use warren_proto::record::Outcome as Settlement;
use warren_session::session::{Refusal, TagSelection};

use super::contents::{Contents, PayloadEncoding};
use super::properties::MessageProperties;
use super::sections::Amqp10Sections;
use crate::Broker;
use crate::user_sessions::{self, failure_with_reply_code};

/// How many messages one request may get. All of them stay in memory until the response is written.
const COUNT_MAX: i64 = 10_000;
/// The limit for the total size of the bodies and properties that one request gets. The message
/// that exceeds it is the last.
const BYTES_MAX: usize = 64 << 20;
/// How many bytes of a payload are escaped at a time.
const PIECE_LEN: usize = 64 << 10;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<GetMessages>(broker);
}

/// Takes messages from a queue, and requeues or removes them.
#[derive(Deserialize, JsonSchema)]
pub struct GetMessages {
    pub vhost: String,
    pub queue: String,
    /// The most messages to get, up to 10,000. The reply has fewer if they are large.
    pub count: i64,
    /// What becomes of the messages. Required unless `requeue` is given.
    #[schemars(extend(
        "x-required-unless" = "requeue",
        "enum" = [
            "ack_requeue_true", "ack_requeue_false", "reject_requeue_true", "reject_requeue_false"
        ]
    ))]
    pub ackmode: Option<String>,
    /// The older form of `ackmode`: whether the messages are requeued.
    pub requeue: Option<bool>,
    /// With `auto`, a body is shown as a string if it is UTF-8, and otherwise in base64.
    #[schemars(extend("enum" = ["auto", "base64"]))]
    pub encoding: String,
    /// The most bytes of each body that are shown.
    pub truncate: Option<i64>,
}

impl Operation for GetMessages {
    const NAME: &str = "get_messages";
    const ACCESS: Access = Access::Management;
    type Reply = FetchedMessages;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("queue", &self.queue)
            .with("count", self.count)
            .with_optional("ackmode", self.ackmode.as_ref())
            .with_optional("requeue", self.requeue);
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<FetchedMessages, Failure> {
        let catalog = broker.catalog();
        if catalog.vhost(&self.vhost).is_none() {
            return Err(Failure::missing("vhost_not_found"));
        }
        if catalog.queue(&self.vhost, &self.queue).is_none() {
            return Err(Failure::missing("queue_not_found"));
        }

        let ack_mode = self.ack_mode()?;
        let format = self.payload_format()?;
        let budget = broker.user_sessions()?.limits().output_budget.clone();
        let mut fetched = FetchedMessages::new(budget, ack_mode, format);
        self.fetch(broker, caller, &mut fetched)
            .await
            .map_err(failure_with_reply_code)?;

        broker.caches.invalidate();
        Ok(fetched)
    }
}

impl GetMessages {
    fn ack_mode(&self) -> Result<AckMode, Failure> {
        match self.ackmode.as_deref().unwrap_or_default() {
            "ack_requeue_true" => Ok(AckMode::Release),
            "ack_requeue_false" => Ok(AckMode::Remove),
            "reject_requeue_true" => Ok(AckMode::Reject),
            "reject_requeue_false" => Ok(AckMode::Discard),
            "" => match self.requeue {
                Some(true) => Ok(AckMode::Release),
                Some(false) => Ok(AckMode::Remove),
                None => Err(Failure::invalid("ackmode must not be empty")),
            },
            other => Err(Failure::invalid(format!(
                "Invalid ackmode value: {other}. Valid values are: ack_requeue_true, \
                 ack_requeue_false, reject_requeue_true, reject_requeue_false"
            ))),
        }
    }

    fn payload_format(&self) -> Result<PayloadFormat, Failure> {
        let preferred = match self.encoding.as_str() {
            "auto" => PayloadEncoding::String,
            "base64" => PayloadEncoding::Base64,
            _ => {
                let text = "Unsupported encoding. Please use auto or base64.";
                return Err(Failure::invalid(text));
            }
        };
        let len_max = match self.truncate {
            Some(len) => usize::try_from(len).unwrap_or(0),
            None => usize::MAX,
        };
        Ok(PayloadFormat { preferred, len_max })
    }

    async fn fetch(
        &self,
        broker: &Broker,
        caller: &Caller,
        fetched: &mut FetchedMessages,
    ) -> Result<(), Refusal> {
        let settlement = fetched.ack_mode.settlement();
        let no_ack = settlement.is_none();
        let mut client = user_sessions::open(broker, caller, &self.vhost).await?;

        for _ in 0..self.count.min(COUNT_MAX) {
            let Some(received) = client.get(&self.queue, no_ack).await? else {
                break;
            };
            let contents = Contents::of(&received)?;
            let redelivered = received.delivery.redelivered;
            fetched.add(&contents, redelivered, received.message_count);
            if fetched.is_full() {
                break;
            }
        }

        if let Some(settlement) = settlement {
            client.settle(TagSelection::All, settlement)?;
        }
        client.close().await?;
        Ok(())
    }
}

/// What becomes of the fetched messages.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AckMode {
    /// The queue removes each message as it is fetched.
    Remove,
    /// They are requeued, which does not count as a failed delivery.
    Release,
    /// They are requeued, which counts as a failed delivery.
    Reject,
    /// They are dead-lettered or dropped.
    Discard,
}

impl AckMode {
    fn settlement(self) -> Option<Settlement> {
        match self {
            Self::Remove => None,
            Self::Release => Some(Settlement::Release),
            Self::Reject => Some(Settlement::Reject),
            Self::Discard => Some(Settlement::Discard),
        }
    }
}

/// How the bodies of messages are shown.
#[derive(Clone, Copy)]
struct PayloadFormat {
    /// A body that is not UTF-8 is shown in base64 in any case.
    preferred: PayloadEncoding,
    len_max: usize,
}

/// A message that was taken from a queue.
#[derive(Serialize, JsonSchema)]
pub struct FetchedMessage {
    #[serde(flatten)]
    pub head: FetchedMessageHead,
    /// The body, truncated to the requested length.
    pub payload: String,
    pub payload_encoding: PayloadEncoding,
}

/// The fields of a [`FetchedMessage`] that precede its payload.
#[derive(Serialize, JsonSchema)]
pub struct FetchedMessageHead {
    /// The length of the whole body.
    pub payload_bytes: usize,
    pub redelivered: bool,
    pub exchange: String,
    pub routing_key: String,
    /// How many ready messages were left in the queue.
    pub message_count: u64,
    pub properties: MessageProperties,
    /// The sections of an AMQP 1.0 message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub amqp10: Option<Amqp10Sections>,
}

/// A list of [`FetchedMessage`]s, in the form that takes the least memory. Until it is dropped,
/// that memory counts towards the node's unread output.
pub struct FetchedMessages {
    messages: Vec<CompactMessage>,
    ack_mode: AckMode,
    format: PayloadFormat,
    /// The total size of the messages in bytes, which is checked against [`BYTES_MAX`].
    len: usize,
    unread: HeldMemory,
}

struct CompactMessage {
    /// The [`FetchedMessageHead`] as JSON, without its closing brace.
    head: String,
    /// The body. It is not escaped yet, because escaping can make it six times as long.
    payload: String,
    encoding: PayloadEncoding,
}

impl FetchedMessages {
    fn new(budget: NodeMemory, ack_mode: AckMode, format: PayloadFormat) -> Self {
        Self {
            messages: Vec::new(),
            ack_mode,
            format,
            len: 0,
            unread: HeldMemory::new(budget),
        }
    }

    fn add(&mut self, contents: &Contents, redelivered: bool, message_count: u64) {
        let body = &contents.body;
        let shown = &body[..body.len().min(self.format.len_max)];
        let (payload, encoding) = match (self.format.preferred, str::from_utf8(shown)) {
            (PayloadEncoding::String, Ok(text)) => (text.to_owned(), PayloadEncoding::String),
            _ => (BASE64.encode(shown), PayloadEncoding::Base64),
        };

        let mut head = json::write(&FetchedMessageHead {
            payload_bytes: body.len(),
            redelivered,
            exchange: contents.exchange.clone(),
            routing_key: contents.routing_key.clone(),
            message_count,
            properties: MessageProperties::from(&contents.properties),
            amqp10: Amqp10Sections::decode(&contents.stored, self.format.len_max),
        });
        head.pop();
        head.shrink_to_fit();

        self.len += head.len() + body.len();
        let unread_bytes = self.unread.bytes() + head.len() + payload.len();
        self.unread.set(unread_bytes);
        self.messages.push(CompactMessage {
            head,
            payload,
            encoding,
        });
    }

    fn is_full(&self) -> bool {
        let share = self.unread.fair_share_bytes();
        self.len > BYTES_MAX || share.is_some_and(|share| self.unread.bytes() > share)
    }

    /// The JSON array of the messages, in pieces that are written when they are needed.
    pub fn json_pieces(&self) -> impl Iterator<Item = String> {
        let messages = self.messages.iter().enumerate();
        let pieces = messages.flat_map(|(index, message)| {
            let separator = if index == 0 { "" } else { "," };
            message.json_pieces(separator)
        });
        iter::once("[".to_owned())
            .chain(pieces)
            .chain(["]".to_owned()])
    }
}

impl CompactMessage {
    fn json_pieces(&self, separator: &'static str) -> impl Iterator<Item = String> {
        let opening = format!(r#"{separator}{},"payload":""#, self.head);
        let closing = format!(r#"","payload_encoding":{}}}"#, json::write(&self.encoding));
        iter::once(opening)
            .chain(escaped_pieces(&self.payload))
            .chain([closing])
    }
}

/// The pieces of a JSON string, without its quotes.
fn escaped_pieces(mut text: &str) -> impl Iterator<Item = String> {
    iter::from_fn(move || {
        if text.is_empty() {
            return None;
        }
        let (piece, rest) = text.split_at(text.floor_char_boundary(PIECE_LEN));
        text = rest;
        let quoted = json::write(&piece);
        Some(quoted[1..quoted.len() - 1].to_owned())
    })
}

impl Reply for FetchedMessages {
    fn shape(generator: &mut SchemaGenerator) -> ReplyShape {
        ReplyShape::Document(generator.subschema_for::<Vec<FetchedMessage>>())
    }

    fn messages_removed(&self) -> Option<u64> {
        match self.ack_mode {
            AckMode::Remove | AckMode::Discard => Some(self.messages.len() as u64),
            AckMode::Release | AckMode::Reject => None,
        }
    }

    fn into_answer(self) -> Answer {
        Answer::Document(self.json_pieces().collect())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use serde_json::Value;

    use super::*;

    fn received(header: &str, body: &str) -> Contents {
        Contents {
            body: Bytes::copy_from_slice(body.as_bytes()),
            ..Contents::with_headers(&[("a", header)])
        }
    }

    fn no_messages(budget: NodeMemory) -> FetchedMessages {
        let format = PayloadFormat {
            preferred: PayloadEncoding::String,
            len_max: usize::MAX,
        };
        FetchedMessages::new(budget, AckMode::Remove, format)
    }

    #[test]
    fn headers_count_towards_the_limit_of_the_node() {
        let budget = NodeMemory::new(1 << 20);
        let message = received(&"x".repeat(100_000), "");
        let mut first = no_messages(budget.clone());
        let mut second = no_messages(budget);

        for _ in 0..5 {
            first.add(&message, false, 0);
        }
        assert!(first.len > 500_000 && !first.is_full());

        second.add(&message, false, 0);
        assert!(first.is_full() && second.is_full());

        drop(first);
        assert!(!second.is_full());
    }

    #[test]
    fn long_payloads_are_escaped_in_pieces() {
        let payloads = ["\0\"€".repeat(200_000), String::new()];
        let mut fetched = no_messages(NodeMemory::new(1 << 30));
        for payload in &payloads {
            fetched.add(&received("b", payload), false, 0);
        }
        assert_eq!(fetched.messages_removed(), Some(2));

        let pieces: Vec<String> = fetched.json_pieces().collect();
        assert!(pieces.iter().all(|piece| piece.len() <= 6 * PIECE_LEN));

        let rows: Vec<Value> = json::read(&pieces.concat()).expect("JSON");
        assert_eq!(rows.len(), payloads.len());
        for (row, payload) in rows.iter().zip(&payloads) {
            assert_eq!(row["payload"].as_str(), Some(payload.as_str()));
            assert_eq!(row["payload_encoding"], "string");
            assert_eq!(row["properties"]["headers"]["a"], "b");
        }
    }
}
