//! What a pump and its two ends say to each other.

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use warren_client::Error as Client;
use warren_codec::amqp091::{Fault, ReplyCode, ShortStr, Table, Value};
use warren_machines::metadata::View;
use warren_model::types::properties::{raw_ids, with_replaced};
use warren_model::types::{Properties, peek_properties, with_headers};
use warren_proto::queue::{BridgeNote, LeaseHolder};
use warren_proto::record::Origin;
use warren_session::internal::Queues;
use warren_session::session::{NackCause, Refusal};

pub use self::local::Local;

mod local;

const CANCELLED: &str = "the consumer was cancelled: its queue may be deleted";
/// In place of a reply code: a delivery cannot be decoded.
const UNREADABLE: u16 = 1;

/// The buffers of one end. No method waits, and the end's broker gets commands and publishes in
/// their order.
pub trait Port {
    /// The next event that has arrived. Confirms can still be taken after a failure.
    fn next_event(&mut self) -> Option<Event>;

    /// Fails if the end has failed.
    fn check(&self) -> Result<()>;

    /// A failure shows in [`Port::check`].
    fn send(&mut self, command: Command);

    /// Whether [`Command::Consume`] with a new tag also ends the present consumer, once the new one
    /// has started. Another broker would delete an auto-delete queue between a cancel and the next
    /// consumer.
    fn replaces_consumer(&self) -> bool {
        false
    }

    /// Whether the message may be published now.
    fn has_room(&self, message: &Message) -> bool;

    /// Sequence numbers start at 1. `queues` only names queues that this end has named in
    /// [`Event::Missed`].
    fn publish(&mut self, message: &mut Message, queues: Queues) -> Result<()>;

    /// The metadata that a local end routes with.
    fn view(&self) -> Option<&View>;
}

/// For a source. The first three get an [`Event::Answered`], and only one of them may be on its
/// way.
#[derive(Debug)]
pub enum Command {
    Consume(Consumer),
    /// Ends the consumer with this tag. What it was sent still arrives.
    Cancel(ShortStr),
    /// Asks for a queue's counts. The answer also shows that the earlier acknowledgements have
    /// arrived.
    Count(ShortStr),
    /// A delivery tag, and whether all earlier ones are meant too.
    Ack(u64, bool),
    /// Requeues this delivery and all earlier ones, without using up their delivery limits.
    GiveBack(u64),
}

#[derive(Clone, Debug, Default)]
pub struct Consumer {
    pub queue: ShortStr,
    pub tag: ShortStr,
    pub arguments: Table,
    /// 0: no limit.
    pub prefetch: u16,
    /// With it, a local source fences the bridge's earlier holders.
    pub holder: Option<LeaseHolder>,
}

#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "a box would cost an allocation for each delivery"
)]
pub enum Event {
    Delivered(Message),
    /// A delivery with a body of this size, which is more than this node accepts.
    Oversized(u64),
    /// The counts are 0 unless they were asked for.
    Answered {
        ready: u64,
        consumers: u64,
    },
    /// A publish's sequence number, and whether all earlier ones are meant too.
    Confirmed(u64, bool),
    /// It is not known which queues have these publishes.
    Refused(u64, bool),
    /// No queue has taken one of the unconfirmed messages. This and the next one precede the
    /// confirm.
    Returned,
    /// A local queue has not taken the publish with this sequence number.
    Missed(u64, NackCause),
}

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why an end has failed.
#[derive(Clone, Debug)]
pub struct Error {
    /// The broker's reply code; 0 if there is none.
    code: u16,
    pub text: String,
}

impl Error {
    pub(crate) fn new(text: impl Into<String>) -> Self {
        let text = text.into();
        Self { code: 0, text }
    }

    /// Marks the error as that of a delivery which cannot be decoded.
    pub(crate) fn of_delivery(self) -> Self {
        Self {
            code: UNREADABLE,
            ..self
        }
    }

    pub(crate) fn of_peer(code: u16, text: &str) -> Self {
        let text = format!("{code} {text}");
        Self { code, text }
    }

    pub fn of_session(refusal: Refusal) -> Self {
        let fault = Fault::from(refusal);
        Self::of_peer(fault.code.code(), &fault.reply_text())
    }

    pub(crate) fn of_client(error: Client) -> Self {
        match error {
            Client::ConnectionClosed(code, text) | Client::ChannelClosed(code, text) => {
                Self::of_peer(code, &text)
            }
            Client::Cancelled(_) => Self::new(CANCELLED),
            Client::Delivery(..) => Self {
                code: UNREADABLE,
                text: error.to_string(),
            },
            Client::Closed => Self::new("the connection was closed"),
            Client::Silent { .. } => Self::new("missed heartbeats"),
            other => std::error::Error::source(&other).unwrap_or(&other).into(),
        }
    }

    /// Like [`Error::of_client`], for a peer that may be no broker at all.
    pub(crate) fn of_handshake(error: Client) -> Self {
        match error {
            Client::Frame(_) => Self::new("the peer does not speak AMQP 0-9-1 on this port"),
            Client::Closed => Self::new("the peer has closed the connection during the handshake"),
            other => Self::of_client(other),
        }
    }

    pub(crate) fn is(&self, code: ReplyCode) -> bool {
        self.code == code.code()
    }

    /// Whether a queue seems to be deleted. RabbitMQ has the same code, with another text, if the
    /// queue's node is down.
    pub(crate) fn is_queue_gone(&self) -> bool {
        self.text.ends_with(CANCELLED)
            || (self.is(ReplyCode::NotFound) && self.text.contains("no queue"))
    }

    /// Whether a message of the source will make each further attempt fail too.
    pub(crate) fn is_of_message(&self) -> bool {
        self.code == UNREADABLE || self.is(ReplyCode::ContentTooLarge)
    }

    pub(crate) fn at(self, place: &str) -> Self {
        let text = format!("{place}: {}", self.text);
        Self { text, ..self }
    }
}

impl<E: std::error::Error> From<E> for Error {
    fn from(error: E) -> Self {
        Self::new(error.to_string())
    }
}

/// A message on its way through a bridge.
#[derive(Clone, Debug, Default)]
pub struct Message {
    /// Its delivery tag at the source. Later deliveries have greater tags.
    pub tag: u64,
    pub exchange: ShortStr,
    pub routing_key: ShortStr,
    /// If set, the message goes to this queue. A local destination still shows its exchange and
    /// routing key.
    pub queue: Option<ShortStr>,
    /// The encoded properties.
    pub properties: Bytes,
    pub body: Bytes,
    /// The unedited message in AMQP 1.0's encoding, if it was published so in this cluster.
    pub(crate) sections: Option<Bytes>,
    pub is_repeat: bool,
    /// Identifies a message of this cluster, so that its queues here take it only once.
    pub origin: Option<Origin>,
    /// Only a local destination gets it.
    pub(crate) note: Option<Box<BridgeNote>>,
}

impl Message {
    pub(crate) fn len(&self) -> usize {
        self.properties.len() + self.body.len()
    }

    pub(crate) fn headers(&self) -> Result<Table> {
        let encoded = peek_properties(&self.properties)?.headers;
        Ok(encoded
            .as_ref()
            .map(Table::decode)
            .transpose()?
            .unwrap_or_default())
    }

    /// A hash by which the message is recognized when it is delivered again. It covers the body,
    /// the ids, the timestamp, the type and the publisher's headers. It leaves out what brokers add
    /// or rewrite, such as all headers that begin with `x-`. Fingerprints are stored, so this
    /// function is a format.
    ///
    /// # Errors
    /// If the properties cannot be decoded.
    pub(crate) fn fingerprint(&self) -> Result<u64> {
        let Properties {
            headers,
            timestamp,
            kind,
            ..
        } = Properties::decode(&self.properties)?;
        let mut headers = headers.unwrap_or_default();
        headers.0.retain(|(name, _)| !name.starts_with("x-"));
        headers.0.sort();
        let stable = Properties {
            headers: Some(headers),
            timestamp,
            kind,
            ..Properties::default()
        };

        let mut hasher = Sha256::new_with_prefix(stable.to_bytes());
        let ids = raw_ids(&self.properties);
        for id in [ids.message_id, ids.correlation_id] {
            let id = id.unwrap_or_default();
            hasher.update((id.len() as u64).to_le_bytes());
            hasher.update(id);
        }
        hasher.update(&self.body);
        Ok(u64::from_le_bytes(
            *hasher
                .finalize()
                .first_chunk()
                .expect("a digest has 32 bytes"),
        ))
    }

    /// Whether the message may have this header. Decodes nothing.
    pub(crate) fn may_have(&self, header: &str) -> bool {
        self.properties
            .windows(header.len())
            .any(|window| window == header.as_bytes())
    }

    /// Addresses a message from the queue `source` to `queue`, through the default exchange. A
    /// local queue still dead-letters it by its earlier address, unless that only named the source.
    pub(crate) fn readdress(&mut self, source: &str, queue: &ShortStr) -> Result<()> {
        let exchange = std::mem::take(&mut self.exchange);
        let routing_key = std::mem::replace(&mut self.routing_key, queue.clone());
        let copies = if self.may_have("CC") {
            self.headers()?.remove("CC")
        } else {
            None
        };
        if !exchange.is_empty() || *routing_key != *source || copies.is_some() {
            self.note_address(&exchange, &routing_key, copies.as_ref());
        }
        Ok(())
    }

    pub(crate) fn note_address(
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
        let note = self.note.get_or_insert_default();
        note.exchange = ShortStr::cut(exchange).into();
        note.routing_keys = [routing_key]
            .into_iter()
            .chain(copies)
            .map(|key| ShortStr::cut(key).into())
            .collect();
    }

    pub(crate) fn edit_headers<T>(&mut self, edit: impl FnOnce(&mut Table) -> T) -> Result<T> {
        let mut headers = self.headers()?;
        let result = edit(&mut headers);
        self.properties = with_headers(&self.properties, Some(&headers), true)?;
        self.sections = None;
        Ok(result)
    }

    /// See [`with_replaced`].
    pub(crate) fn replace_properties(
        &mut self,
        replacements: &Bytes,
        keep_user_id: bool,
    ) -> Result<()> {
        self.properties = with_replaced(&self.properties, replacements, keep_user_id)?;
        self.sections = None;
        Ok(())
    }
}

/// Puts an entry first in the array that a header or argument has.
pub(crate) fn prepend(table: &mut Table, name: &'static str, entry: Table) {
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

        let redelivered = [("x-delivery-count", 1), ("b", 2), ("a", 1)];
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
