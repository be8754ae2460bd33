//! AMQP 1.0 messages on their way in and out: what is stored of a transfer, and the sections of a
//! delivery.
//!
//! A message is stored unchanged. A delivery gets a new header and new message annotations, and no
//! delivery annotations.
//!
//! A *publish payload* is the encoded record in which a queue stores a published message. A
//! message's *deaths* are the times that it was dead-lettered.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use warren_proto::queue::{Annotations, Death};

use super::convert;
use super::sections::{HEADER, MESSAGE_ANNOTATIONS};
pub use super::sections::{Property, Sections};
use super::value::{self, Value, Writer};
use crate::message::annotations::{DeliveryAnnotation, first_and_last_death_headers};
pub use crate::message::content::DeliveryAttempt;
use crate::message::content::DeliveryContent;
use crate::message::format::{self, MessageHead};
use crate::message::interceptors::{RECEIVED_TIME_ANNOTATION, ROUTED_BY_HEADER, SENT_TIME_HEADER};
use crate::message::marks::MARKS_ANNOTATION;
use crate::message::{
    CONVERTED_PROPERTIES_LEN_MAX, CarbonCopies, DELAY_HEADER, Message, MessageAttributes,
    parse_expiration_ms,
};
use crate::types::short_str::LEN_MAX;

/// A message from a client, in the parts that a session routes and stores.
#[derive(Debug)]
pub struct IncomingMessage<'a> {
    /// A view of the message's sections.
    pub sections: Sections<'a>,
    /// The sections before the body, and the attributes that the broker has read from them.
    pub head: MessageHead,
    /// The body sections and the footer.
    pub body: Bytes,
}

/// Why a client's message is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum MalformedMessage {
    /// The bytes are not a valid sequence of sections.
    #[error("failed to parse message: {0}")]
    Decode(value::Error),
    /// The property `user-id` has the wrong type.
    #[error("the property user-id must be a binary")]
    InvalidUserId,
    /// The annotation `x-cc` is not an acceptable list of routing keys, for the given reason.
    #[error("bad value for 'x-cc' message-annotation: {0}")]
    InvalidCcAnnotation(&'static str),
}

impl<'a> IncomingMessage<'a> {
    /// Checks the payload of a client's transfer, and splits it into head and body.
    ///
    /// # Errors
    ///
    /// If the sections are malformed, or `user-id` or `x-cc` has an invalid value.
    pub fn read(payload: &'a Bytes) -> Result<Self, MalformedMessage> {
        let sections = Sections::read(payload).map_err(MalformedMessage::Decode)?;
        let body_offset = payload.len() - sections.body.0.len();
        let properties = payload.slice(..body_offset);

        let carbon_copies = match sections.annotations.get("x-cc") {
            Some(annotation) => Some(CarbonCopies {
                routing_keys: read_cc_routing_keys(annotation)?,
                encoded_bcc_keys: Vec::new(),
                properties_without_bcc: properties.clone(),
            }),
            None => None,
        };
        let user_id = match sections.property(Property::UserId) {
            Value::Null => None,
            Value::Binary(user) => payload.slice_ref(user).try_into().ok(),
            _ => return Err(MalformedMessage::InvalidUserId),
        };

        let header = sections.header();
        let attributes = MessageAttributes {
            persistent: header.durable,
            priority: header.priority,
            ttl_ms: header.ttl_ms.map(u64::from),
            carbon_copies,
            ..MessageAttributes::default()
        };
        Ok(Self {
            sections,
            head: MessageHead::from_amqp10_sections(properties, attributes, user_id),
            body: payload.slice(body_offset..),
        })
    }
}

/// Reads the additional routing keys in the value of the annotation `x-cc`.
fn read_cc_routing_keys(annotation: Value<'_>) -> Result<Vec<String>, MalformedMessage> {
    /// In a CC header, each key follows its type tag and a four-octet length.
    const KEY_OVERHEAD_BYTES: usize = 5;

    let Value::List(elements) = annotation else {
        return Err(MalformedMessage::InvalidCcAnnotation("it is not a list"));
    };
    let mut keys = Vec::new();
    for element in elements.iter() {
        match element {
            Value::String(key) if key.len() <= LEN_MAX => keys.push(key.to_owned()),
            _ => {
                return Err(MalformedMessage::InvalidCcAnnotation(
                    "a routing key is not a string of at most 255 bytes",
                ));
            }
        }
    }

    // Allow only as many keys as fit into an AMQP 0-9-1 CC header, which bounds the cost of routing
    // and dead-lettering.
    let header_len: usize = keys.iter().map(|key| KEY_OVERHEAD_BYTES + key.len()).sum();
    if header_len > CONVERTED_PROPERTIES_LEN_MAX {
        return Err(MalformedMessage::InvalidCcAnnotation(
            "its routing keys take more than 128 KiB",
        ));
    }
    Ok(keys)
}

/// Appends the first AMQP 1.0 sections of a delivery to `head`: a new header, new message
/// annotations, and any sections that were converted from another protocol. Returns how many bytes
/// from the end of the stored message record must follow them to complete the message.
pub fn put_leading_sections(
    head: &mut BytesMut,
    message: &Message<'_>,
    attempt: DeliveryAttempt,
) -> usize {
    let stored = &message.stored;
    let is_first_acquirer = !attempt.is_redelivered
        && attempt.failed_delivery_count == 0
        && message.annotations.deaths.is_empty();
    let out = &mut Writer::new(head);
    // The fields are durable, priority, ttl, first-acquirer and delivery-count (section 3.2.1).
    out.put_descriptor(HEADER).list(|header| {
        header.put(stored.persistent);
        header.put(stored.priority);
        header.put(stored.ttl_ms.map(clamp_ttl));
        header.put(is_first_acquirer);
        header.put(attempt.failed_delivery_count);
    });

    let (stored_head, body_len) = format::to_amqp10_sections(stored);
    let sections = Sections::from_trusted(&stored_head, &[]);
    out.put_descriptor(MESSAGE_ANNOTATIONS)
        .map(|map| put_annotations(map, message, attempt.annotation, sections.annotations));

    let bare_head = &stored_head[sections.bare_message_offset..];
    match stored_head {
        // The sections were not converted, so they stand right before the body in the payload.
        Cow::Borrowed(_) => bare_head.len() + body_len,
        Cow::Owned(_) => {
            head.extend_from_slice(bare_head);
            body_len
        }
    }
}

impl DeliveryContent<'_> {
    /// Encodes the message as AMQP 1.0 sections: appends their beginning to `head`, and returns the
    /// remainder without copying it.
    pub fn encode_sections(&self, head: &mut BytesMut) -> Bytes {
        let tail_len = put_leading_sections(head, &self.message, self.attempt);
        self.payload.slice(self.payload.len() - tail_len..)
    }

    /// All sections in one buffer, if the message was published with AMQP 1.0, so that it can be
    /// passed on without a conversion.
    pub fn encode_if_published_as_amqp10(&self) -> Option<Bytes> {
        format::published_amqp10_sections(&self.message.stored)?;

        let mut encoded = BytesMut::new();
        let tail = self.encode_sections(&mut encoded);
        encoded.extend_from_slice(&tail);
        Some(encoded.freeze())
    }
}

/// Limits a TTL to the 32 bits that AMQP 1.0 has for it.
fn clamp_ttl(ttl_ms: u64) -> u32 {
    ttl_ms.try_into().unwrap_or(u32::MAX)
}

/// Writes the entries of a delivery's message-annotations map. If names collide, the broker's
/// annotations take precedence over those that consumers have added with the outcome `modified`,
/// and both over the publisher's, which are in `published`.
fn put_annotations(
    map: &mut Writer<'_>,
    message: &Message<'_>,
    delivery: Option<DeliveryAnnotation>,
    published: Value<'_>,
) {
    let Message {
        stored,
        annotations,
        sent_at_ms,
        marks,
    } = message;
    map.put_symbol_key("x-exchange")
        .put(&*String::from_utf8_lossy(stored.exchange));
    map.put_symbol_key("x-routing-key")
        .put(&*String::from_utf8_lossy(stored.routing_key));
    let delivery_names = put_delivery_annotation(map, delivery);
    // These names are not added to `written`, so that a plain delivery allocates nothing.
    let is_reserved = |name: &str| {
        matches!(name, "x-exchange" | "x-routing-key") || delivery_names.contains(&name)
    };

    let mut written = BTreeSet::new();
    if let Some(sent_ms) = sent_at_ms {
        map.put_symbol_key(SENT_TIME_HEADER)
            .put(sent_ms.cast_signed());
        written.insert(SENT_TIME_HEADER);
    }
    if let Some(marks) = marks {
        map.put_symbol_key(MARKS_ANNOTATION)
            .put(&*marks.to_string());
        written.insert(MARKS_ANNOTATION);
    }
    if !annotations.deaths.is_empty() {
        map.put_symbol_key("x-opt-deaths")
            .put_map_array(&annotations.deaths, put_death_entries);
        written.insert("x-opt-deaths");
    }
    if !stored.annotations.is_empty() {
        for (name, value) in stored_annotation_entries(annotations, published) {
            if !is_reserved(name) && !written.contains(name) {
                map.put_symbol_key(name).put(value);
                written.insert(name);
            }
        }
    }

    for (key, value) in published.map_entries() {
        let Some(name) = key.as_str() else {
            continue;
        };
        if !is_reserved(name) && !written.contains(name) {
            map.put_symbol_key(name).put(value);
        }
    }
}

/// Writes the message annotations that the queue adds to one delivery: the stream offset or the
/// delivery counts. Returns the names that this reserves, which the caller must not write again.
fn put_delivery_annotation(
    map: &mut Writer<'_>,
    delivery: Option<DeliveryAnnotation>,
) -> &'static [&'static str] {
    match delivery {
        None => &[],
        Some(DeliveryAnnotation::StreamOffset(offset)) => {
            map.put_symbol_key("x-stream-offset")
                .put(offset.cast_signed());
            &["x-stream-offset"]
        }
        Some(DeliveryAnnotation::DeliveryCounts {
            acquired_count,
            failed_count,
        }) => {
            map.put_symbol_key("x-acquired-count")
                .put(i64::from(acquired_count));
            if failed_count > 0 {
                map.put_symbol_key("x-delivery-count")
                    .put(i64::from(failed_count));
            }
            &["x-acquired-count", "x-delivery-count"]
        }
    }
}

/// Converts the `annotations` that the broker has stored with a message to entries of an AMQP 1.0
/// message-annotations map, except for the list `x-opt-deaths`. If a name occurs twice, the caller
/// must use its first entry.
fn stored_annotation_entries<'a>(
    annotations: &'a Annotations,
    published: Value<'_>,
) -> impl Iterator<Item = (&'a str, Value<'a>)> + use<'a> {
    let deaths = first_and_last_death_headers(&annotations.deaths)
        .into_iter()
        .flatten()
        .map(|(name, text)| (name, Value::String(text)));
    let delay = annotations
        .delayed_ms
        .map(|delayed_ms| (DELAY_HEADER, Value::I64(delayed_ms.saturating_neg())));
    let from_consumers = convert::decode_modified_annotations(&annotations.modified);
    let received_time = annotations.received_ms.map(|time_ms| {
        (
            RECEIVED_TIME_ANNOTATION,
            Value::Timestamp(time_ms.cast_signed()),
        )
    });

    let mut routed_by = None;
    if let Some(node) = &annotations.routed_by
        && (annotations.overwrites_routed_by || published.get(ROUTED_BY_HEADER).is_none())
    {
        routed_by = Some((ROUTED_BY_HEADER, Value::String(node)));
    }
    deaths
        .chain(delay)
        .chain(from_consumers)
        .chain(received_time)
        .chain(routed_by)
}

/// Writes the entries of one element of `x-opt-deaths`.
fn put_death_entries(map: &mut Writer<'_>, death: &Death) {
    if let Some(Ok(ttl_ms)) = death.expiration.as_deref().map(parse_expiration_ms) {
        map.put_symbol_key("ttl").put(clamp_ttl(ttl_ms));
    }
    map.put_symbol_key("queue").put(death.queue.as_str());
    map.put_symbol_key("reason")
        .put(Value::Symbol(&death.reason));
    map.put_symbol_key("count").put(death.count.unsigned_abs());
    map.put_symbol_key("first-time")
        .put(Value::Timestamp(death.time_ms.cast_signed()));
    map.put_symbol_key("last-time")
        .put(Value::Timestamp(death.last_time_ms.cast_signed()));
    map.put_symbol_key("exchange").put(death.exchange.as_str());
    map.put_symbol_key("routing-keys")
        .put_string_array(&death.routing_keys);
}

/// Merges two encoded maps of annotations. Of equal keys, the one in `new` wins. An empty map is
/// represented by no bytes, in the arguments and in the result.
pub fn merge_annotations(old: &[u8], new: &[u8]) -> Vec<u8> {
    let mut merged = BTreeMap::new();
    for encoded in [old, new] {
        for (key, value) in Value::from_trusted(encoded).map_entries() {
            if let Some(name) = key.as_str() {
                merged.insert(name, value);
            }
        }
    }
    if merged.is_empty() {
        return Vec::new();
    }

    let mut encoded = BytesMut::new();
    Writer::new(&mut encoded).map(|map| {
        for (name, value) in merged {
            map.put_symbol_key(name).put(value);
        }
    });
    encoded.to_vec()
}

#[cfg(test)]
mod tests;
