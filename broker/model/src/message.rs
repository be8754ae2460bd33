//! What the broker reads from a message: its attributes when it is published, and its contents once
//! it is stored.
//!
//! A stored message has the publisher's properties and body, encoded as in the publisher's
//! protocol. [`Message`] converts them when it is asked. What the broker adds stands beside them:
//! see [`annotations`].

use std::borrow::Cow;

use bytes::Bytes;
use prost::Message as _;
use warren_proto::queue::{Annotations, BridgeNote};
use warren_proto::record::{self, Origin, Stored, put_short_string};

use self::annotations::DeliveryAnnotation;
pub use self::deduplication::{deduplication_key, may_have_deduplication_key};
use crate::types::properties::with_replaced;
use crate::types::short_str::LEN_MAX;
use crate::types::{Properties, PropertySummary, Table, Value, encoding, with_headers};

pub mod annotations;
pub mod bundle;
pub mod content;
pub mod deduplication;
pub mod format;
pub mod group_key;
pub mod interceptors;

/// The header with a message's delay in milliseconds, for delayed exchanges.
pub const DELAY: &str = "x-delay";
/// The `delivery_mode` of a persistent message.
const PERSISTENT: u8 = 2;
/// The longest expiration: ten years, in milliseconds.
const EXPIRATION_MS_MAX: i128 = 315_360_000_000;
/// The most bytes of properties that fit into a content header frame of the default `frame_max`.
/// AMQP 0-9-1 cannot split them, so a consumer does not get the largest headers if clients of other
/// protocols have supplied more than that.
pub const CONVERTED_LEN_MAX: usize = (128 << 10) - 20;

/// A stored message of any protocol. It returns its properties and body in the form of
/// [`crate::types`].
#[derive(Debug)]
pub struct Message<'a> {
    pub stored: Stored<'a>,
    pub annotations: Annotations,
    /// The time of this delivery, if its consumer is to be told.
    pub sent_ms: Option<u64>,
}

impl<'a> Message<'a> {
    /// Reads a publish payload. Leaves out what a bridge or an exchange has said to this one queue,
    /// so that it does not follow the message to the next.
    #[inline]
    pub fn read(payload: &'a [u8]) -> record::Result<Self> {
        let mut stored = Stored::decode(payload)?;
        stored.origin = stored.origin.filter(Origin::is_dead_letter);
        stored.is_repeat = false;
        let mut annotations = match stored.annotations {
            [] => Annotations::default(),
            encoded => {
                Annotations::decode(encoded).map_err(|_| record::Error::Invalid("annotation"))?
            }
        };
        let has_notes =
            annotations.note.take().is_some() | annotations.deduplication.take().is_some();
        if has_notes && annotations == Annotations::default() {
            stored.annotations = &[];
        }
        Ok(Self {
            stored,
            annotations,
            sent_ms: None,
        })
    }

    /// The publisher's properties, encoded: without the annotations. The message was read from
    /// `payload`.
    pub fn published(&self, payload: &Bytes) -> Bytes {
        let Stored {
            format,
            properties,
            body,
            ..
        } = self.stored;
        match format::needs_conversion(format) {
            true => format::properties(format, properties, body)
                .unwrap_or_default()
                .to_bytes(),
            false => payload.slice_ref(properties),
        }
    }

    /// The body, if possible as a slice of `payload`, from which the message was read.
    #[inline]
    pub fn body(&self, payload: &Bytes) -> Bytes {
        format::body(self.stored.format, payload.slice_ref(self.stored.body))
    }

    /// The properties, with the annotations as headers. `None` if they are malformed, which
    /// publishers cannot cause.
    pub fn properties(&self) -> Option<Properties> {
        self.delivered_properties(None)
    }

    /// Like [`Message::properties`], with the delivery's annotations too.
    pub fn delivered_properties(&self, delivery: Option<DeliveryAnnotation>) -> Option<Properties> {
        let mut properties =
            format::properties(self.stored.format, self.stored.properties, self.stored.body)?;
        if self.annotations != Annotations::default() {
            annotations::write_headers(
                &self.annotations,
                properties.headers.get_or_insert_default(),
            );
            properties
                .expiration
                .take_if(|_| self.annotations.is_expiration_removed);
            if self.annotations.overwrites_timestamp || properties.timestamp.is_none() {
                properties.timestamp = self
                    .annotations
                    .received_ms
                    .map(|received_ms| received_ms / 1_000);
            }
        }
        if let Some(sent_ms) = self.sent_ms {
            let headers = properties.headers.get_or_insert_default();
            headers.remove(interceptors::SENT_TIME);
            headers.insert(interceptors::SENT_TIME, sent_ms.cast_signed());
        }
        if let Some(delivery) = delivery {
            delivery.write_headers(properties.headers.get_or_insert_default());
        }
        Some(properties)
    }

    /// The encoded properties as an AMQP 0-9-1 consumer gets them: the publisher's bytes, with the
    /// message's and the delivery's annotations as headers. Without annotations or a conversion,
    /// nothing is decoded or copied.
    #[inline]
    pub fn encoded_properties(&self, delivery: Option<DeliveryAnnotation>) -> Cow<'a, [u8]> {
        let stored = &self.stored;
        let is_plain =
            stored.annotations.is_empty() && delivery.is_none() && self.sent_ms.is_none();
        if !format::needs_conversion(stored.format) && is_plain {
            return Cow::Borrowed(stored.properties);
        }
        self.encode(delivery)
            .map_or(Cow::Borrowed(stored.properties), |encoded| {
                Cow::Owned(encoded.into())
            })
    }

    fn encode(&self, delivery: Option<DeliveryAnnotation>) -> Option<Bytes> {
        let mut properties = self.delivered_properties(delivery)?;
        let is_converted = format::needs_conversion(self.stored.format);
        if is_converted || !self.annotations.modified.is_empty() {
            properties.shrink_to(CONVERTED_LEN_MAX);
        }
        if is_converted {
            return Some(properties.to_bytes());
        }
        let keep_expiration = !self.annotations.is_expiration_removed;
        let mut published = Bytes::copy_from_slice(self.stored.properties);
        if self.annotations.received_ms.is_some() {
            let timestamp = Properties {
                timestamp: properties.timestamp,
                ..Properties::default()
            };
            published = with_replaced(&published, &timestamp.to_bytes(), true).ok()?;
        }
        with_headers(&published, properties.headers.as_ref(), keep_expiration).ok()
    }

    /// The size of the properties and annotations, for length limits.
    pub fn properties_len(&self) -> usize {
        match format::needs_conversion(self.stored.format) {
            false => self.encoded_properties(None).len(),
            true => self.stored.properties.len() + self.stored.annotations.len(),
        }
    }

    /// The value of a header that the publisher has set. Decodes nothing if the name is nowhere in
    /// the properties.
    fn header(&self, name: &str) -> Option<Value> {
        may_have(self.stored.properties, name).then(|| self.properties()?.headers?.remove(name))?
    }
}

/// What a bridge has said to the queue that stores this message.
#[inline]
pub fn bridge_note(stored: &Stored<'_>) -> Option<BridgeNote> {
    if stored.annotations.is_empty() || stored.origin.is_some_and(|origin| origin.is_dead_letter())
    {
        return None;
    }
    Annotations::decode(stored.annotations).ok()?.note
}

/// Whether an operator has replayed this message: into its present queue, or after one of its
/// deaths.
pub fn is_replayed(stored: &Stored<'_>) -> bool {
    if stored.is_moved {
        return true;
    }
    let annotations = Annotations::decode(stored.annotations).unwrap_or_default();
    annotations.deaths.iter().any(|death| death.is_replayed)
}

/// Why the broker does not accept a message's properties.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Invalid {
    pub text: String,
}

impl From<encoding::Error> for Invalid {
    fn from(error: encoding::Error) -> Self {
        let text = format!("cannot decode: {error}");
        Self { text }
    }
}

/// Everything in a message's properties that affects how the broker handles it. Read when the
/// message is published.
#[derive(Clone, Debug, Default)]
pub struct MessageAttributes {
    pub persistent: bool,
    pub priority: Option<u8>,
    pub ttl_ms: Option<u64>,
    /// The routing keys from the CC and BCC headers, if there are any.
    pub copies: Option<Copies>,
    /// Only shovels and federation links set these three: see [`record::Payload`].
    pub origin: Option<Origin>,
    pub is_repeat: bool,
    pub note: Option<Box<BridgeNote>>,
}

impl MessageAttributes {
    /// Reads a message's properties. Fails if the expiration is not a number, or CC or BCC is not a
    /// list of routing keys.
    #[inline]
    pub fn read(properties: &Bytes, summary: &PropertySummary) -> Result<Self, Invalid> {
        let copies = match &summary.headers {
            Some(headers) => copies(properties, headers)?,
            None => None,
        };
        Ok(Self {
            persistent: summary.delivery_mode == Some(PERSISTENT),
            priority: summary.priority,
            ttl_ms: summary
                .expiration
                .as_deref()
                .map(expiration_ms)
                .transpose()?,
            copies,
            ..Self::default()
        })
    }
}

/// Parses the expiration property, a decimal number of milliseconds.
pub fn expiration_ms(text: &str) -> Result<u64, Invalid> {
    let refused = |term: String| Invalid {
        text: format!("invalid expiration '{text}': {term}"),
    };
    let sign_len = usize::from(text.starts_with(['-', '+']));
    let digits_len = text[sign_len..]
        .bytes()
        .take_while(u8::is_ascii_digit)
        .count();
    if digits_len == 0 {
        return Err(refused("no_integer".to_owned()));
    }
    let (number, rest) = text.split_at(sign_len + digits_len);
    if !rest.is_empty() {
        return Err(refused(format!("{{leftover_string,\"{rest}\"}}")));
    }
    let is_negative = number.starts_with('-');
    let value = number.parse::<i128>();
    let fits = |value: &i128| (0..=EXPIRATION_MS_MAX).contains(value);
    match value
        .as_ref()
        .ok()
        .filter(|value| fits(value))
        .map(|value| u64::try_from(*value))
    {
        Some(Ok(value)) => Ok(value),
        _ => {
            let why = if is_negative {
                "value_negative"
            } else {
                "value_too_large"
            };
            let value = value.map_or_else(|_| number.to_owned(), |value| value.to_string());
            Err(refused(format!("{{{why},{value}}}")))
        }
    }
}

/// Additional routing keys from a message's headers, and the properties to store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Copies {
    /// The routing keys from the CC and BCC headers.
    pub routing_keys: Vec<String>,
    /// The keys from BCC, encoded as queues store them.
    pub bcc: Vec<u8>,
    /// The properties without the BCC header.
    pub properties: Bytes,
}

impl Copies {
    /// All routing keys of the message, each once: its own key `own` first.
    #[inline]
    pub fn all_keys<'a>(&'a self, own: &'a str) -> Vec<&'a str> {
        let mut further: Vec<&str> = self.routing_keys.iter().map(String::as_str).collect();
        further.sort_unstable();
        further.dedup();
        // The message's own key must be first, because some exchanges use no other.
        let others = further.into_iter().filter(|key| *key != own);
        std::iter::once(own).chain(others).collect()
    }

    /// The bytes of memory that the CC and BCC routing keys and the properties take.
    pub fn bytes(&self) -> usize {
        let keys: usize = self.routing_keys.iter().map(String::len).sum();
        keys + self.routing_keys.capacity() * size_of::<String>()
            + self.bcc.capacity()
            + self.properties.len()
    }
}

/// Reads the CC and BCC headers. Returns `None` if the message has neither.
pub(crate) fn copies(properties: &Bytes, headers: &Bytes) -> Result<Option<Copies>, Invalid> {
    if !headers.windows(2).any(|pair| pair == b"CC") {
        return Ok(None);
    }
    let mut table = Table::decode(headers)?;
    let mut routing_keys = Vec::new();
    let mut bcc = Vec::new();
    for name in ["CC", "BCC"] {
        let Some(value) = table.get(name) else {
            continue;
        };
        let Some(keys) = value.as_array() else {
            let text = format!(
                "invalid message: {{unacceptable_type_in_header,\"{name}\",{}}}",
                value.type_name()
            );
            return Err(Invalid { text });
        };
        // Entries that are not strings are ignored.
        let keys = || keys.iter().filter_map(Value::as_str);
        if let Some(key) = keys().find(|key| key.len() > LEN_MAX) {
            let text = format!(
                "invalid message: {{routing_key_too_long,\"{name}\",{}}}",
                key.len()
            );
            return Err(Invalid { text });
        }
        routing_keys.extend(keys().map(str::to_owned));
        if name == "BCC" {
            keys().for_each(|key| put_short_string(&mut bcc, key.as_bytes()));
        }
    }
    if routing_keys.is_empty() && !table.contains("BCC") {
        return Ok(None);
    }
    let properties = match table.remove("BCC") {
        Some(_) => with_headers(properties, Some(&table), true)?,
        None => properties.clone(),
    };
    Ok(Some(Copies {
        routing_keys,
        bcc,
        properties,
    }))
}

#[inline]
fn may_have(properties: &[u8], header: &str) -> bool {
    properties
        .windows(header.len())
        .any(|window| window == header.as_bytes())
}

/// The timestamp property of the message in a publish payload.
pub fn timestamp(payload: &Bytes) -> Option<u64> {
    Message::read(payload).ok()?.properties()?.timestamp
}

/// The filter value of the message in a publish payload, for streams; `None` if it has none, or one
/// that is not a string.
pub fn filter_value(payload: &Bytes) -> Option<String> {
    const NAME: &str = "x-stream-filter-value";
    let message = Message::read(payload).ok()?;
    match format::own_sections(&message.stored) {
        Some(sections) => sections.annotations.get(NAME)?.as_str().map(str::to_owned),
        None => message.header(NAME)?.as_str().map(str::to_owned),
    }
}

#[cfg(test)]
mod tests;
