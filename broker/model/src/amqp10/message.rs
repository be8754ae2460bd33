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
use crate::message::annotations::{DeliveryAnnotation, first_and_last_death};
pub use crate::message::content::Attempt;
use crate::message::content::Content;
use crate::message::format::{self, Head};
use crate::message::interceptors::{RECEIVED_TIME, ROUTED_BY, SENT_TIME};
use crate::message::{
    CONVERTED_LEN_MAX, CarbonCopies, DELAY, Message, MessageAttributes, expiration_ms,
};
use crate::types::short_str::LEN_MAX;

/// A message from a client, in the parts that a session routes and stores.
#[derive(Debug)]
pub struct Incoming<'a> {
    /// A view of the message's sections.
    pub sections: Sections<'a>,
    /// The sections before the body, and the attributes that the broker has read from them.
    pub head: Head,
    /// The body sections and the footer.
    pub body: Bytes,
}

/// Why a client's message is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// The bytes are not a valid sequence of sections.
    #[error("failed to parse message: {0}")]
    Decode(value::Error),
    /// The property `user-id` has the wrong type.
    #[error("the property user-id must be a binary")]
    UserId,
    /// The annotation `x-cc` is not an acceptable list of routing keys, for the given reason.
    #[error("bad value for 'x-cc' message-annotation: {0}")]
    CarbonCopies(&'static str),
}

impl<'a> Incoming<'a> {
    /// Checks the payload of a client's transfer, and splits it into head and body.
    ///
    /// # Errors
    ///
    /// If the sections are malformed, or `user-id` or `x-cc` has an invalid value.
    pub fn read(payload: &'a Bytes) -> Result<Self, Malformed> {
        let sections = Sections::read(payload).map_err(Malformed::Decode)?;
        let body_offset = payload.len() - sections.body.0.len();
        let properties = payload.slice(..body_offset);

        let copies = match sections.annotations.get("x-cc") {
            Some(annotation) => Some(CarbonCopies {
                routing_keys: read_routing_keys(annotation)?,
                bcc: Vec::new(),
                properties: properties.clone(),
            }),
            None => None,
        };
        let user_id = match sections.property(Property::UserId) {
            Value::Null => None,
            Value::Binary(user) => payload.slice_ref(user).try_into().ok(),
            _ => return Err(Malformed::UserId),
        };

        let header = sections.header();
        let attributes = MessageAttributes {
            persistent: header.durable,
            priority: header.priority,
            ttl_ms: header.ttl_ms.map(u64::from),
            copies,
            ..MessageAttributes::default()
        };
        Ok(Self {
            sections,
            head: Head::from_sections(properties, attributes, user_id),
            body: payload.slice(body_offset..),
        })
    }
}

/// Reads the additional routing keys in the value of the annotation `x-cc`.
fn read_routing_keys(annotation: Value<'_>) -> Result<Vec<String>, Malformed> {
    /// In a CC header, each key follows its type tag and a four-octet length.
    const KEY_OVERHEAD: usize = 5;

    let Value::List(elements) = annotation else {
        return Err(Malformed::CarbonCopies("it is not a list"));
    };
    let mut keys = Vec::new();
    for element in elements.iter() {
        match element {
            Value::String(key) if key.len() <= LEN_MAX => keys.push(key.to_owned()),
            _ => {
                return Err(Malformed::CarbonCopies(
                    "a routing key is not a string of at most 255 bytes",
                ));
            }
        }
    }

    // Allow only as many keys as fit into an AMQP 0-9-1 CC header, which bounds the cost of routing
    // and dead-lettering.
    let header_len: usize = keys.iter().map(|key| KEY_OVERHEAD + key.len()).sum();
    if header_len > CONVERTED_LEN_MAX {
        return Err(Malformed::CarbonCopies(
            "its routing keys take more than 128 KiB",
        ));
    }
    Ok(keys)
}

/// Appends the first AMQP 1.0 sections of a delivery to `head`: a new header, new message
/// annotations, and any sections that were converted from another protocol. Returns how many bytes
/// from the end of the stored message record must follow them to complete the message.
pub fn put_head(head: &mut BytesMut, message: &Message<'_>, attempt: Attempt) -> usize {
    let stored = &message.stored;
    let is_first_acquirer =
        !attempt.is_redelivered && attempt.failed == 0 && message.annotations.deaths.is_empty();
    let out = &mut Writer::new(head);
    // The fields are durable, priority, ttl, first-acquirer and delivery-count (section 3.2.1).
    out.described(HEADER).list(|header| {
        header.put(stored.persistent);
        header.put(stored.priority);
        header.put(stored.ttl_ms.map(clamp_ttl));
        header.put(is_first_acquirer);
        header.put(attempt.failed);
    });

    let (stored_head, body_len) = format::sections(stored);
    let sections = Sections::from_trusted(&stored_head, &[]);
    out.described(MESSAGE_ANNOTATIONS)
        .map(|map| put_annotations(map, message, attempt.annotation, sections.annotations));

    let bare_head = &stored_head[sections.bare_offset..];
    match stored_head {
        // The sections were not converted, so they stand right before the body in the payload.
        Cow::Borrowed(_) => bare_head.len() + body_len,
        Cow::Owned(_) => {
            head.extend_from_slice(bare_head);
            body_len
        }
    }
}

impl Content<'_> {
    /// Encodes the message as AMQP 1.0 sections: appends their beginning to `head`, and returns the
    /// remainder without copying it.
    pub fn sections(&self, head: &mut BytesMut) -> Bytes {
        let tail_len = put_head(head, &self.message, self.attempt);
        self.payload.slice(self.payload.len() - tail_len..)
    }

    /// All sections in one buffer, if the message was published with AMQP 1.0, so that it can be
    /// passed on without a conversion.
    pub fn native_sections(&self) -> Option<Bytes> {
        format::native_sections(&self.message.stored)?;

        let mut encoded = BytesMut::new();
        let tail = self.sections(&mut encoded);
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
        sent_ms,
    } = message;
    map.symbol_key("x-exchange")
        .put(&*String::from_utf8_lossy(stored.exchange));
    map.symbol_key("x-routing-key")
        .put(&*String::from_utf8_lossy(stored.routing_key));
    let delivery_names = put_delivery_annotation(map, delivery);
    // These names are not added to `written`, so that a plain delivery allocates nothing.
    let is_reserved = |name: &str| {
        matches!(name, "x-exchange" | "x-routing-key") || delivery_names.contains(&name)
    };

    let mut written = BTreeSet::new();
    if let Some(sent_ms) = sent_ms {
        map.symbol_key(SENT_TIME).put(sent_ms.cast_signed());
        written.insert(SENT_TIME);
    }
    if !annotations.deaths.is_empty() {
        map.symbol_key("x-opt-deaths")
            .maps(&annotations.deaths, put_death);
        written.insert("x-opt-deaths");
    }
    if !stored.annotations.is_empty() {
        for (name, value) in stored_entries(annotations, published) {
            if !is_reserved(name) && !written.contains(name) {
                map.symbol_key(name).put(value);
                written.insert(name);
            }
        }
    }

    for (key, value) in published.pairs() {
        let Some(name) = key.as_str() else {
            continue;
        };
        if !is_reserved(name) && !written.contains(name) {
            map.symbol_key(name).put(value);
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
        Some(DeliveryAnnotation::Offset(offset)) => {
            map.symbol_key("x-stream-offset").put(offset.cast_signed());
            &["x-stream-offset"]
        }
        Some(DeliveryAnnotation::Counts { acquired, failed }) => {
            map.symbol_key("x-acquired-count").put(i64::from(acquired));
            if failed > 0 {
                map.symbol_key("x-delivery-count").put(i64::from(failed));
            }
            &["x-acquired-count", "x-delivery-count"]
        }
    }
}

/// Converts the `annotations` that the broker has stored with a message to entries of an AMQP 1.0
/// message-annotations map, except for the list `x-opt-deaths`. If a name occurs twice, the caller
/// must use its first entry.
fn stored_entries<'a>(
    annotations: &'a Annotations,
    published: Value<'_>,
) -> impl Iterator<Item = (&'a str, Value<'a>)> + use<'a> {
    let deaths = first_and_last_death(&annotations.deaths)
        .into_iter()
        .flatten()
        .map(|(name, text)| (name, Value::String(text)));
    let delay = annotations
        .delayed_ms
        .map(|delayed_ms| (DELAY, Value::I64(delayed_ms.saturating_neg())));
    let from_consumers = convert::modified_annotations(&annotations.modified);
    let received_time = annotations
        .received_ms
        .map(|time_ms| (RECEIVED_TIME, Value::Timestamp(time_ms.cast_signed())));

    let mut routed_by = None;
    if let Some(node) = &annotations.routed_by
        && (annotations.overwrites_routed_by || published.get(ROUTED_BY).is_none())
    {
        routed_by = Some((ROUTED_BY, Value::String(node)));
    }
    deaths
        .chain(delay)
        .chain(from_consumers)
        .chain(received_time)
        .chain(routed_by)
}

/// Writes the entries of one element of `x-opt-deaths`.
fn put_death(map: &mut Writer<'_>, death: &Death) {
    if let Some(Ok(ttl_ms)) = death.expiration.as_deref().map(expiration_ms) {
        map.symbol_key("ttl").put(clamp_ttl(ttl_ms));
    }
    map.symbol_key("queue").put(death.queue.as_str());
    map.symbol_key("reason").put(Value::Symbol(&death.reason));
    map.symbol_key("count").put(death.count.unsigned_abs());
    map.symbol_key("first-time")
        .put(Value::Timestamp(death.time_ms.cast_signed()));
    map.symbol_key("last-time")
        .put(Value::Timestamp(death.last_time_ms.cast_signed()));
    map.symbol_key("exchange").put(death.exchange.as_str());
    map.symbol_key("routing-keys").strings(&death.routing_keys);
}

/// Merges two encoded maps of annotations. Of equal keys, the one in `new` wins. An empty map is
/// represented by no bytes, in the arguments and in the result.
pub fn merge_annotations(old: &[u8], new: &[u8]) -> Vec<u8> {
    let mut merged = BTreeMap::new();
    for encoded in [old, new] {
        for (key, value) in Value::from_trusted(encoded).pairs() {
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
            map.symbol_key(name).put(value);
        }
    });
    encoded.to_vec()
}

#[cfg(test)]
mod tests;
