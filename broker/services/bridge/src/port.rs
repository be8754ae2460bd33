//! The commands, events and messages between a *forwarder*, which moves a bridge's messages, and
//! its two *endpoints*, the source and the destination.

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use warren_client::Error as ClientError;
use warren_codec::amqp091::{Exception, ReplyCode, ShortStr, Table, Value};
use warren_codec::uri::Uri;
use warren_machines::metadata::View;
use warren_model::message::marks::MARKS_HEADER;
use warren_model::types::properties::{find_raw_ids, with_properties_replaced};
use warren_model::types::{Properties, peek_properties, with_headers};
use warren_proto::queue::{BridgeNote, LeaseHolder};
use warren_proto::record::MessageOrigin;
use warren_session::internal::QueueFilter;
use warren_session::session::{NackCause, Refusal};

pub use self::local::SessionAdapter;

mod local;

/// The reply code of an error that was not reported by a broker.
const NO_REPLY_CODE: u16 = 0;
/// Stands in place of a reply code if a delivery cannot be decoded.
const UNDECODABLE_DELIVERY_CODE: u16 = 1;

/// The non-blocking interface to a bridge's source or destination. No method waits, and the broker
/// there gets commands and publishes in their order.
pub trait Port {
    /// The next event that has arrived. Confirms can still be taken after a failure.
    fn next_event(&mut self) -> Option<Event>;

    /// Returns the error with which this source or destination has failed, if it has.
    fn check_alive(&self) -> Result<()>;

    /// Sends a command to the source. A failure shows in [`Port::check_alive`].
    fn send(&mut self, command: Command);

    /// Whether [`Command::Consume`] with a new tag also ends the present consumer, once the new one
    /// has started. Another broker would delete an auto-delete queue between a cancel and the next
    /// consumer.
    fn replaces_consumer(&self) -> bool {
        false
    }

    /// Whether the message may be published now.
    fn has_room(&self, message: &Message) -> bool;

    /// Publishes a message to those of its queues that `queues` allows. `queues` only names queues
    /// that this endpoint has named in [`Event::NotEnqueued`]. The publishes' sequence numbers
    /// start at 1.
    fn publish(&mut self, message: &mut Message, queues: QueueFilter) -> Result<()>;

    /// This node's view of the metadata, with which a local endpoint routes; `None` for an endpoint
    /// in another broker.
    fn local_metadata(&self) -> Option<&View>;
}

/// What a bridge tells its source. `Consume`, `Cancel` and `QueryQueueCounts` get an
/// [`Event::Answered`], and only one of them may be unanswered at a time.
#[derive(Debug)]
pub enum Command {
    Consume(ConsumerSettings),
    /// Ends the consumer with this tag. The deliveries that are on their way still arrive.
    Cancel(ShortStr),
    /// Asks for a queue's counts. The answer also shows that the earlier acknowledgements have
    /// arrived.
    QueryQueueCounts(ShortStr),
    /// Acknowledges a delivery tag and, if the flag is set, all earlier ones.
    Ack(u64, bool),
    /// Requeues this delivery and all earlier ones, without using up their delivery limits.
    RequeueThrough(u64),
}

/// The settings of a consumer that a source is to start.
#[derive(Clone, Debug, Default)]
pub struct ConsumerSettings {
    pub queue: ShortStr,
    pub tag: ShortStr,
    pub arguments: Table,
    /// The limit for unacknowledged deliveries; 0: no limit.
    pub prefetch: u16,
    /// The bridge's lease, by which a local source queue shuts out the nodes that ran the bridge
    /// before.
    pub lease_holder: Option<LeaseHolder>,
}

/// What a bridge's source or destination reports to the bridge.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "a box would cost an allocation for each delivery"
)]
pub enum Event {
    Delivered(Message),
    /// A delivery with a body of this size, which is more than this node accepts.
    Oversized(u64),
    /// The source has answered a command. The counts are 0 unless it was
    /// [`Command::QueryQueueCounts`].
    Answered {
        ready: u64,
        consumers: u64,
    },
    /// Confirms the publish with this sequence number and, if the flag is set, all earlier ones.
    Confirmed(u64, bool),
    /// Refuses the publish with this sequence number and, if the flag is set, all earlier ones. It
    /// is not known which queues have their messages.
    Refused(u64, bool),
    /// No queue has taken one of the unconfirmed messages. Precedes that message's confirm.
    Returned,
    /// A local queue has not taken the publish with this sequence number. Precedes its confirm.
    NotEnqueued(u64, NackCause),
}

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Which endpoint of a bridge is meant. A federation link's endpoints have names of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Source,
    Destination,
    Upstream,
    Downstream,
}

/// Why a bridge's source or destination has failed.
#[derive(Clone, Debug)]
pub struct Error {
    /// The broker's reply code, or [`NO_REPLY_CODE`], or [`UNDECODABLE_DELIVERY_CODE`].
    reply_code: u16,
    /// Whether the broker has cancelled the consumer.
    is_consumer_cancelled: bool,
    /// The endpoint that has failed, if that is known.
    role: Option<Role>,
    pub text: String,
}

impl Error {
    pub fn new(text: impl Into<String>) -> Self {
        Self {
            reply_code: NO_REPLY_CODE,
            is_consumer_cancelled: false,
            role: None,
            text: text.into(),
        }
    }

    /// Marks the error as that of a delivery which cannot be decoded.
    pub(crate) fn mark_undecodable(self) -> Self {
        Self {
            reply_code: UNDECODABLE_DELIVERY_CODE,
            ..self
        }
    }

    /// The error for a broker's reply code and reply text.
    pub(crate) fn from_reply(reply_code: u16, text: &str) -> Self {
        Self {
            reply_code,
            ..Self::new(format!("{reply_code} {text}"))
        }
    }

    /// The error for a refusal by a session of this node, worded as an AMQP client would get it.
    pub fn from_refusal(refusal: Refusal) -> Self {
        let fault = Exception::from(refusal);
        Self::from_reply(fault.code.code(), &fault.reply_text())
    }

    /// The error for a failure of an open connection to another broker.
    pub fn from_client(error: ClientError) -> Self {
        match error {
            ClientError::ConnectionClosed(code, text) | ClientError::ChannelClosed(code, text) => {
                Self::from_reply(code, &text)
            }
            ClientError::ConsumerCancelled(_) => Self {
                is_consumer_cancelled: true,
                ..Self::new("the consumer was cancelled: its queue may be deleted")
            },
            ClientError::MalformedDelivery(..) => Self::new(error.to_string()).mark_undecodable(),
            ClientError::ClosedWithoutReason => Self::new("the connection was closed"),
            ClientError::TimedOut { .. } => Self::new("missed heartbeats"),
            other => std::error::Error::source(&other).unwrap_or(&other).into(),
        }
    }

    /// The error for a failure during the handshake, when the peer may be no broker at all.
    pub fn from_handshake(error: ClientError) -> Self {
        match error {
            ClientError::MalformedFrame(_) => {
                Self::new("the peer does not speak AMQP 0-9-1 on this port")
            }
            ClientError::ClosedWithoutReason => {
                Self::new("the peer has closed the connection during the handshake")
            }
            other => Self::from_client(other),
        }
    }

    /// Whether a broker has answered with this reply code.
    pub fn has_code(&self, code: ReplyCode) -> bool {
        self.reply_code == code.code()
    }

    /// Whether a queue seems to be deleted. RabbitMQ has the same code if the queue's node is down,
    /// so only its reply text tells.
    pub fn is_queue_gone(&self) -> bool {
        self.is_consumer_cancelled
            || (self.has_code(ReplyCode::NotFound) && self.text.contains("no queue"))
    }

    /// Whether a broker has refused a declaration because the queue exists with other settings.
    /// Only its reply text tells that from other failed preconditions.
    pub(crate) fn is_inequivalent_declaration(&self) -> bool {
        self.has_code(ReplyCode::PreconditionFailed) && self.text.contains("inequivalent")
    }

    /// Whether the error is caused by a message of the source that is undecodable or too large.
    /// Each further connection attempt would then fail on the same message.
    pub(crate) fn is_caused_by_message(&self) -> bool {
        self.reply_code == UNDECODABLE_DELIVERY_CODE || self.has_code(ReplyCode::ContentTooLarge)
    }

    /// Whether the error comes from a shovel's source.
    pub(crate) fn is_from_source(&self) -> bool {
        self.role == Some(Role::Source)
    }

    /// Attributes the error to the endpoint with this role and URI, and begins its text with both.
    pub(crate) fn at_endpoint(mut self, role: Role, uri: &Uri) -> Self {
        let name = match role {
            Role::Source => "source",
            Role::Destination => "destination",
            Role::Upstream => "upstream",
            Role::Downstream => "downstream",
        };
        self.role = Some(role);
        self.with_label(&format!("{name} {}", uri.redacted))
    }

    /// Puts a label in front of the text that says where the error has occurred.
    pub fn with_label(self, label: &str) -> Self {
        let text = format!("{label}: {}", self.text);
        Self { text, ..self }
    }
}

impl<E: std::error::Error> From<E> for Error {
    fn from(error: E) -> Self {
        Self::new(error.to_string())
    }
}

/// A message that a bridge has taken from its source.
#[derive(Clone, Debug, Default)]
pub struct Message {
    /// Its delivery tag at the source. Later deliveries have greater tags.
    pub tag: u64,
    pub exchange: ShortStr,
    pub routing_key: ShortStr,
    /// If set, the message goes straight to this queue. At a local destination, it still keeps its
    /// exchange and routing key.
    pub queue: Option<ShortStr>,
    /// The encoded properties.
    pub properties: Bytes,
    pub body: Bytes,
    /// The unedited message in AMQP 1.0's encoding, if it was published so in this cluster.
    pub(crate) amqp10_sections: Option<Bytes>,
    /// Whether the destination may already have the message.
    pub may_be_duplicate: bool,
    /// Identifies a message of this cluster, so that its queues here take it only once.
    pub origin: Option<MessageOrigin>,
    /// Hints for the message's queues. Only a local destination gets them.
    pub queue_hints: Option<Box<BridgeNote>>,
}

impl Message {
    /// The size of the properties and the body, in bytes.
    #[expect(clippy::len_without_is_empty, reason = "it is a size in bytes")]
    pub fn len(&self) -> usize {
        self.properties.len() + self.body.len()
    }

    /// Decodes the message's headers; an empty table if it has none.
    pub(crate) fn headers(&self) -> Result<Table> {
        match peek_properties(&self.properties)?.headers {
            Some(encoded) => Ok(Table::decode(&encoded)?),
            None => Ok(Table::default()),
        }
    }

    /// A hash by which the message is recognized when it is delivered again. It covers the body,
    /// the ids, the timestamp, the type and the publisher's headers. It leaves out what brokers add
    /// or rewrite, such as all headers that begin with `x-`. Fingerprints are stored in
    /// checkpoints, so a change of this function is a change of the stored format.
    ///
    /// # Errors
    /// If the properties cannot be decoded.
    pub fn fingerprint(&self) -> Result<u64> {
        let Properties {
            headers,
            timestamp,
            kind,
            ..
        } = Properties::decode(&self.properties)?;
        let mut headers = headers.unwrap_or_default();
        headers
            .0
            .retain(|(name, _)| !name.starts_with("x-") && name.as_str() != MARKS_HEADER);
        headers.0.sort();
        let stable = Properties {
            headers: Some(headers),
            timestamp,
            kind,
            ..Properties::default()
        };

        let mut hasher = Sha256::new_with_prefix(stable.to_bytes());
        let ids = find_raw_ids(&self.properties);
        for id in [ids.message_id, ids.correlation_id] {
            let id = id.unwrap_or_default();
            hasher.update((id.len() as u64).to_le_bytes());
            hasher.update(id);
        }
        hasher.update(&self.body);
        let digest = hasher.finalize();
        Ok(u64::from_le_bytes(
            *digest.first_chunk().expect("a digest has 32 bytes"),
        ))
    }

    /// A cheap test for a header, which searches the encoded properties for its name. False means
    /// that the message certainly lacks the header.
    pub fn may_have_header(&self, header: &str) -> bool {
        self.properties
            .windows(header.len())
            .any(|window| window == header.as_bytes())
    }

    /// Addresses a message from the queue `source` to `queue`, through the default exchange. A
    /// local queue still dead-letters it by its original exchange and routing keys, unless those
    /// only named the queue `source`.
    pub(crate) fn redirect_to_queue(&mut self, source: &str, queue: &ShortStr) -> Result<()> {
        let exchange = std::mem::take(&mut self.exchange);
        let routing_key = std::mem::replace(&mut self.routing_key, queue.clone());
        let copies = if self.may_have_header("CC") {
            self.headers()?.remove("CC")
        } else {
            None
        };
        let only_named_source = exchange.is_empty() && *routing_key == *source && copies.is_none();
        if !only_named_source {
            self.record_original_address(&exchange, &routing_key, copies.as_ref());
        }
        Ok(())
    }

    /// Records the exchange and the routing keys by which a local queue is to dead-letter the
    /// message. `copies` is the value of its `CC` header, with further routing keys.
    pub(crate) fn record_original_address(
        &mut self,
        exchange: &str,
        routing_key: &str,
        copies: Option<&Value>,
    ) {
        let copies = copies
            .and_then(Value::as_array)
            .unwrap_or_default()
            .iter()
            .filter_map(Value::as_str);
        let note = self.queue_hints.get_or_insert_default();
        note.exchange = ShortStr::truncated(exchange).into();
        note.routing_keys = [routing_key]
            .into_iter()
            .chain(copies)
            .map(|key| ShortStr::truncated(key).into())
            .collect();
    }

    /// Decodes the headers, lets `edit` change them, and encodes them again. Returns what `edit`
    /// returns.
    pub fn edit_headers<T>(&mut self, edit: impl FnOnce(&mut Table) -> T) -> Result<T> {
        let mut headers = self.headers()?;
        let result = edit(&mut headers);
        self.properties = with_headers(&self.properties, Some(&headers), true)?;
        self.amqp10_sections = None;
        Ok(result)
    }

    /// Overwrites the message's properties with those that are set in the encoded `replacements`.
    /// Removes the message's own `user_id`, unless `keep_user_id` is set.
    pub fn replace_properties(&mut self, replacements: &Bytes, keep_user_id: bool) -> Result<()> {
        self.properties = with_properties_replaced(&self.properties, replacements, keep_user_id)?;
        self.amqp10_sections = None;
        Ok(())
    }
}

/// Puts `entry` first in the array that the header or argument `name` has in `table`. Creates the
/// array if it is missing.
pub(crate) fn prepend_to_array(table: &mut Table, name: &'static str, entry: Table) {
    let earlier = table
        .get(name)
        .and_then(Value::as_array)
        .unwrap_or_default();
    table.insert(name, [&[Value::Table(entry)], earlier].concat());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fingerprint(
        headers: &[(&'static str, i64)],
        properties: Properties,
        body: &'static str,
    ) -> u64 {
        let headers = headers
            .iter()
            .map(|(name, value)| ((*name).into(), Value::I64(*value)))
            .collect();
        let properties = Properties {
            headers: Some(headers),
            ..properties
        }
        .to_bytes();
        Message {
            properties,
            body: body.into(),
            ..Message::default()
        }
        .fingerprint()
        .expect("valid properties")
    }

    #[test]
    fn a_fingerprint_covers_what_the_publisher_has_sent_and_nothing_that_a_broker_adds() {
        let headers = [("a", 1), ("b", 2)];
        let original = fingerprint(&headers, Properties::default(), "job");
        assert_eq!(
            original, 0x61b4_d67c_c0b6_8b01,
            "stored fingerprints must stay valid"
        );

        let redelivered = [
            ("x-delivery-count", 1),
            (MARKS_HEADER, 3),
            ("b", 2),
            ("a", 1),
        ];
        assert_eq!(
            fingerprint(&redelivered, Properties::default(), "job"),
            original
        );

        assert_ne!(
            fingerprint(&headers, Properties::default(), "another job"),
            original
        );
        assert_ne!(
            fingerprint(&[("a", 1), ("b", 3)], Properties::default(), "job"),
            original
        );
        for properties in [
            Properties {
                message_id: Some("1".into()),
                ..Properties::default()
            },
            Properties {
                correlation_id: Some("1".into()),
                ..Properties::default()
            },
            Properties {
                timestamp: Some(1),
                ..Properties::default()
            },
        ] {
            assert_ne!(fingerprint(&headers, properties, "job"), original);
        }
    }
}
