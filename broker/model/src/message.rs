//! What the broker reads from a message: its attributes when it is published, and its contents once
//! it is stored.
//!
//! A stored message has the publisher's properties and body, encoded as in the publisher's
//! protocol. [`Message`] converts them on demand. What the broker adds is stored separately, as
//! [`annotations`].
//!
//! A *publish payload* is the encoded record in which a queue stores a published message: its
//! exchange, routing key, properties, annotations and body. A *bridge* is a shovel or a federation
//! link. A *dead letter* is a message that a queue has dead-lettered, and each time that happens is
//! one of the message's *deaths*.

use std::borrow::Cow;

use bytes::Bytes;
use prost::Message as _;
use warren_proto::queue::{Annotations, BridgeNote};
use warren_proto::record::{self, MessageOrigin, StoredMessage, put_short_string};

use self::annotations::DeliveryAnnotation;
pub use self::deduplication::may_have_deduplication_key;
use self::marks::Marks;
use crate::types::properties::with_properties_replaced;
use crate::types::short_str::LEN_MAX;
use crate::types::{Properties, PropertySummary, Table, Value, encoding, with_headers};

pub mod annotations;
pub mod bundle;
pub mod content;
pub mod deduplication;
pub mod format;
pub mod group_key;
pub mod interceptors;
pub mod marks;

/// The header with a message's delay in milliseconds, for delayed exchanges.
pub const DELAY_HEADER: &str = "x-delay";
/// The `delivery_mode` of a persistent message.
const PERSISTENT_DELIVERY_MODE: u8 = 2;
/// The longest expiration: ten years, in milliseconds.
const EXPIRATION_MS_MAX: i128 = 315_360_000_000;
/// The most bytes of properties that fit into a content header frame of the default `frame_max`.
/// AMQP 0-9-1 cannot split properties over frames. If a client of another protocol has supplied
/// larger properties, the largest headers are left out for AMQP 0-9-1 consumers.
pub const CONVERTED_PROPERTIES_LEN_MAX: usize = (128 << 10) - 20;

/// A stored message of any protocol. Its methods return the properties and the body in the form of
/// [`crate::types`].
#[derive(Debug)]
pub struct Message<'a> {
    /// The parts of the stored message record, still encoded.
    pub stored: StoredMessage<'a>,
    /// What the broker has added to the message, decoded.
    pub annotations: Annotations,
    /// The time of this delivery in milliseconds since 1970, if the consumer gets it as a header.
    pub sent_at_ms: Option<u64>,
    /// The marks of this delivery, which replace those that the message was published with.
    pub(crate) marks: Option<Marks>,
}

impl<'a> Message<'a> {
    /// Decodes a stored message record (a publish payload).
    ///
    /// Drops what a shovel, a federation link or an exchange has attached only for the queue that
    /// stores the message: its origin, bridge note and de-duplication key. These must not follow
    /// the message to the next queue. The origin of a dead letter or a move is kept, and so is
    /// the tag of the exchange's mark.
    ///
    /// # Errors
    ///
    /// If the payload or its annotations are malformed.
    #[inline]
    pub fn read(payload: &'a [u8]) -> record::Result<Self> {
        let mut stored = StoredMessage::decode(payload)?;
        stored.origin = stored
            .origin
            .filter(|origin| origin.is_dead_letter() || origin.is_move());
        stored.is_possible_duplicate = false;

        let mut annotations = match stored.annotations {
            [] => Annotations::default(),
            encoded => {
                Annotations::decode(encoded).map_err(|_| record::Error::Invalid("annotation"))?
            }
        };
        let had_notes = annotations.note.is_some() || annotations.deduplication.is_some();
        annotations.note = None;
        if let Some(key) = annotations.deduplication.take() {
            annotations.exchange_mark_tag = key.mark_tag;
        }
        if had_notes && annotations == Annotations::default() {
            stored.annotations = &[];
        }

        Ok(Self {
            stored,
            annotations,
            sent_at_ms: None,
            marks: None,
        })
    }

    /// The publisher's properties without the annotations, in the encoding of [`crate::types`].
    /// `payload` must be the buffer from which the message was read.
    pub fn published_properties(&self, payload: &Bytes) -> Bytes {
        let stored = &self.stored;
        if !format::needs_conversion(stored.format) {
            return payload.slice_ref(stored.properties);
        }
        format::decode_properties(stored.format, stored.properties, stored.body)
            .unwrap_or_default()
            .to_bytes()
    }

    /// The body as plain bytes. `payload` must be the buffer from which the message was read; the
    /// result is a slice of it if possible.
    #[inline]
    pub fn body(&self, payload: &Bytes) -> Bytes {
        format::plain_body(self.stored.format, payload.slice_ref(self.stored.body))
    }

    /// The message's properties, with the broker's annotations added as headers. `None` if the
    /// stored properties are malformed, which publishers cannot cause.
    pub fn properties(&self) -> Option<Properties> {
        self.delivered_properties(None)
    }

    /// The properties as a consumer gets them, with the annotations of the message and of this
    /// `delivery` as headers. Returns `None` if they are malformed.
    pub fn delivered_properties(&self, delivery: Option<DeliveryAnnotation>) -> Option<Properties> {
        let mut properties = format::decode_properties(
            self.stored.format,
            self.stored.properties,
            self.stored.body,
        )?;

        let annotations = &self.annotations;
        if *annotations != Annotations::default() {
            annotations::write_headers(annotations, properties.headers.get_or_insert_default());
            if annotations.is_expiration_removed {
                properties.expiration = None;
            }
            if annotations.overwrites_timestamp || properties.timestamp.is_none() {
                properties.timestamp = annotations.received_ms.map(|time_ms| time_ms / 1_000);
            }
        }

        if let Some(sent_ms) = self.sent_at_ms {
            let headers = properties.headers.get_or_insert_default();
            headers.remove(interceptors::SENT_TIME_HEADER);
            headers.insert(interceptors::SENT_TIME_HEADER, sent_ms.cast_signed());
        }
        if let Some(marks) = &self.marks {
            marks.write_header(properties.headers.get_or_insert_default());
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
        let is_plain = stored.annotations.is_empty()
            && delivery.is_none()
            && self.sent_at_ms.is_none()
            && self.marks.is_none();
        if !format::needs_conversion(stored.format) && is_plain {
            return Cow::Borrowed(stored.properties);
        }
        match self.encode_with_annotations(delivery) {
            Some(encoded) => Cow::Owned(encoded.into()),
            None => Cow::Borrowed(stored.properties),
        }
    }

    /// Encodes the properties for AMQP 0-9-1, with all annotations as headers. Returns `None` if
    /// the stored properties are malformed.
    fn encode_with_annotations(&self, delivery: Option<DeliveryAnnotation>) -> Option<Bytes> {
        let mut properties = self.delivered_properties(delivery)?;
        let is_converted = format::needs_conversion(self.stored.format);
        if is_converted || !self.annotations.modified.is_empty() {
            properties.drop_headers_to_fit(CONVERTED_PROPERTIES_LEN_MAX);
        }
        if is_converted {
            return Some(properties.to_bytes());
        }

        // Edit the publisher's bytes: encoding `properties` would alter strings that are not UTF-8.
        let mut encoded = Bytes::copy_from_slice(self.stored.properties);
        if self.annotations.received_ms.is_some() {
            let timestamp = Properties {
                timestamp: properties.timestamp,
                ..Properties::default()
            };
            let keep_user_id = true;
            encoded =
                with_properties_replaced(&encoded, &timestamp.to_bytes(), keep_user_id).ok()?;
        }
        let keep_expiration = !self.annotations.is_expiration_removed;
        with_headers(&encoded, properties.headers.as_ref(), keep_expiration).ok()
    }

    /// The size of the properties and annotations in bytes, for length limits.
    pub fn properties_len(&self) -> usize {
        if format::needs_conversion(self.stored.format) {
            self.stored.properties.len() + self.stored.annotations.len()
        } else {
            self.encoded_properties(None).len()
        }
    }

    /// The value of a header that the publisher has set. Decodes nothing if the name is nowhere in
    /// the properties.
    fn header(&self, name: &str) -> Option<Value> {
        self.headers_if_named(name)?.remove(name)
    }

    /// All headers, unless `name` is nowhere in the properties. Then nothing is decoded.
    fn headers_if_named(&self, name: &str) -> Option<Table> {
        if !may_have_header(self.stored.properties, name) {
            return None;
        }
        self.properties()?.headers
    }
}

/// The note that a shovel or a federation link has attached to this message for the queue that
/// stores it. Always `None` for a dead-lettered message.
#[inline]
pub fn read_bridge_note(stored: &StoredMessage<'_>) -> Option<BridgeNote> {
    let is_dead_letter = stored.origin.is_some_and(|origin| origin.is_dead_letter());
    if stored.annotations.is_empty() || is_dead_letter {
        return None;
    }
    Annotations::decode(stored.annotations).ok()?.note
}

/// Whether an operator has replayed this message: either into the queue that it is in now, or after
/// one of the earlier times that it was dead-lettered.
pub fn is_replayed(stored: &StoredMessage<'_>) -> bool {
    if stored.is_moved {
        return true;
    }
    let annotations = Annotations::decode(stored.annotations).unwrap_or_default();
    annotations.deaths.iter().any(|death| death.is_replayed)
}

/// Why the broker does not accept a message's properties.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct InvalidProperties {
    /// The explanation for the client, in RabbitMQ's wording.
    pub text: String,
}

impl From<encoding::Error> for InvalidProperties {
    fn from(error: encoding::Error) -> Self {
        let text = format!("cannot decode: {error}");
        Self { text }
    }
}

/// Everything in a message's properties that affects how the broker handles it. Read when the
/// message is published.
#[derive(Clone, Debug, Default)]
pub struct MessageAttributes {
    /// Whether the publisher has marked the message as persistent.
    pub persistent: bool,
    /// The message's priority in a priority queue; higher is delivered first.
    pub priority: Option<u8>,
    /// The message's own time to live, in milliseconds.
    pub ttl_ms: Option<u64>,
    /// The routing keys from the CC and BCC headers, if there are any.
    pub carbon_copies: Option<CarbonCopies>,
    /// Where a shovel or a federation link has taken the message from. Clients never set it.
    pub origin: Option<MessageOrigin>,
    /// Whether a shovel or a federation link may have published the message before.
    pub is_possible_duplicate: bool,
    /// The note of a shovel or a federation link for the queue that stores the message.
    pub bridge_note: Option<Box<BridgeNote>>,
}

impl MessageAttributes {
    /// Extracts the attributes from encoded `properties` and their `summary`.
    ///
    /// # Errors
    ///
    /// If the expiration is not a valid number, or CC or BCC is not a list of routing keys.
    #[inline]
    pub fn read(properties: &Bytes, summary: &PropertySummary) -> Result<Self, InvalidProperties> {
        let carbon_copies = match &summary.headers {
            Some(headers) => read_carbon_copies(properties, headers)?,
            None => None,
        };
        let ttl_ms = summary
            .expiration
            .as_deref()
            .map(parse_expiration_ms)
            .transpose()?;
        Ok(Self {
            persistent: summary.delivery_mode == Some(PERSISTENT_DELIVERY_MODE),
            priority: summary.priority,
            ttl_ms,
            carbon_copies,
            ..Self::default()
        })
    }
}

/// Parses the expiration property, a decimal number of milliseconds.
///
/// # Errors
///
/// If `text` is not an integer between 0 and ten years. The error is worded as in RabbitMQ.
pub fn parse_expiration_ms(text: &str) -> Result<u64, InvalidProperties> {
    let invalid = |reason: &str| InvalidProperties {
        text: format!("invalid expiration '{text}': {reason}"),
    };

    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    let leftover = unsigned.trim_start_matches(|c: char| c.is_ascii_digit());
    if leftover.len() == unsigned.len() {
        return Err(invalid("no_integer"));
    }
    if !leftover.is_empty() {
        return Err(invalid(&format!("{{leftover_string,\"{leftover}\"}}")));
    }

    let shown_value = match text.parse::<i128>() {
        Ok(value @ 0..=EXPIRATION_MS_MAX) => return Ok(value as u64),
        Ok(value) => value.to_string(),
        // The number has too many digits for any integer type.
        Err(_) => text.to_owned(),
    };
    let reason = if text.starts_with('-') {
        "value_negative"
    } else {
        "value_too_large"
    };
    Err(invalid(&format!("{{{reason},{shown_value}}}")))
}

/// The additional routing keys from a message's CC and BCC headers, and the properties to store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CarbonCopies {
    /// The routing keys from the CC and BCC headers.
    pub routing_keys: Vec<String>,
    /// The keys from BCC, encoded as queues store them.
    pub encoded_bcc_keys: Vec<u8>,
    /// The properties without the BCC header.
    pub properties_without_bcc: Bytes,
}

impl CarbonCopies {
    /// All routing keys of the message without duplicates. The `primary_key`, with which it was
    /// published, is first, because some exchanges use no other.
    #[inline]
    pub fn all_routing_keys<'a>(&'a self, primary_key: &'a str) -> Vec<&'a str> {
        let mut extra_keys: Vec<&str> = self.routing_keys.iter().map(String::as_str).collect();
        extra_keys.sort_unstable();
        extra_keys.dedup();
        extra_keys.retain(|key| *key != primary_key);
        std::iter::once(primary_key).chain(extra_keys).collect()
    }

    /// The approximate heap memory of the CC and BCC routing keys and the properties, in bytes.
    pub fn heap_bytes(&self) -> usize {
        let text_bytes: usize = self.routing_keys.iter().map(String::len).sum();
        let list_bytes = self.routing_keys.capacity() * size_of::<String>();
        text_bytes
            + list_bytes
            + self.encoded_bcc_keys.capacity()
            + self.properties_without_bcc.len()
    }
}

/// Reads the CC and BCC headers from the encoded `headers`, which are part of `properties`. Returns
/// `None` if they add no routing key and there is no BCC header to remove.
pub(crate) fn read_carbon_copies(
    properties: &Bytes,
    headers: &Bytes,
) -> Result<Option<CarbonCopies>, InvalidProperties> {
    // Most messages have neither header, and need not be decoded.
    if !headers.windows(2).any(|pair| pair == b"CC") {
        return Ok(None);
    }

    let mut table = Table::decode(headers)?;
    let mut routing_keys = Vec::new();
    let mut encoded_bcc_keys = Vec::new();
    routing_keys.extend(routing_keys_in(&table, "CC")?.map(str::to_owned));
    for key in routing_keys_in(&table, "BCC")? {
        routing_keys.push(key.to_owned());
        put_short_string(&mut encoded_bcc_keys, key.as_bytes());
    }
    if routing_keys.is_empty() && !table.contains("BCC") {
        return Ok(None);
    }

    let keep_expiration = true;
    let properties_without_bcc = match table.remove("BCC") {
        Some(_) => with_headers(properties, Some(&table), keep_expiration)?,
        None => properties.clone(),
    };
    Ok(Some(CarbonCopies {
        routing_keys,
        encoded_bcc_keys,
        properties_without_bcc,
    }))
}

/// The routing keys in the header `name`, which is CC or BCC. Elements that are not strings are
/// ignored. Fails if the header is not an array, or a key is too long.
fn routing_keys_in<'a>(
    headers: &'a Table,
    name: &str,
) -> Result<impl Iterator<Item = &'a str>, InvalidProperties> {
    let elements = match headers.get(name) {
        None => &[][..],
        Some(Value::Array(elements)) => elements,
        Some(other) => {
            let text = format!(
                "invalid message: {{unacceptable_type_in_header,\"{name}\",{}}}",
                other.type_name()
            );
            return Err(InvalidProperties { text });
        }
    };

    let keys = elements.iter().filter_map(Value::as_str);
    if let Some(key) = keys.clone().find(|key| key.len() > LEN_MAX) {
        let text = format!(
            "invalid message: {{routing_key_too_long,\"{name}\",{}}}",
            key.len()
        );
        return Err(InvalidProperties { text });
    }
    Ok(keys)
}

/// Whether the name of `header` occurs anywhere in the encoded properties. If not, the message
/// cannot have that header, and need not be decoded.
#[inline]
fn may_have_header(properties: &[u8], header: &str) -> bool {
    properties
        .windows(header.len())
        .any(|window| window == header.as_bytes())
}

/// The timestamp property of the message in a publish payload.
pub fn read_timestamp_property(payload: &Bytes) -> Option<u64> {
    Message::read(payload).ok()?.properties()?.timestamp
}

/// The value of `x-stream-filter-value` in a stored message, by which stream consumers filter;
/// `None` if the message has no such value, or one that is not a string.
pub fn stream_filter_value(payload: &Bytes) -> Option<String> {
    const FILTER_VALUE_HEADER: &str = "x-stream-filter-value";
    let message = Message::read(payload).ok()?;
    match format::published_amqp10_sections(&message.stored) {
        Some(sections) => sections
            .annotations
            .get(FILTER_VALUE_HEADER)?
            .as_str()
            .map(str::to_owned),
        None => message
            .header(FILTER_VALUE_HEADER)?
            .as_str()
            .map(str::to_owned),
    }
}

#[cfg(test)]
mod tests;
