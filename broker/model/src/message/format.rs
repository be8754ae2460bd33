//! The formats in which messages are stored. This is the only place that asks which format a
//! message has.
//!
//! A message stays as its publisher has encoded it. AMQP 0-9-1's encoding is that of
//! [`crate::types`], which routing and operators use. Every other format is converted from and to
//! that one, by a module such as `amqp10/convert.rs`.
//!
//! A *publish payload* is the encoded record in which a queue stores a published message. A
//! *bundle* is one such record with several messages, which a publisher of the stream protocol has
//! sent together.

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};
use warren_proto::record::{Format, Publish, StoredMessage};

use super::{InvalidProperties, MessageAttributes};
use crate::amqp10::convert::{to_properties, to_sections};
use crate::amqp10::sections::{Body, Sections};
use crate::mqtt;
use crate::types::{Properties, PropertySummary, ShortStr, Table};

/// Everything before the body of a message that is being published.
#[derive(Clone, Debug)]
pub struct MessageHead {
    /// The protocol's encoding of the properties and the body.
    pub format: Format,
    /// The properties as the publisher has encoded them.
    pub properties: Bytes,
    /// The properties that the broker interprets.
    pub attributes: MessageAttributes,
    /// The user that the publisher claims to be, which the session compares with its login.
    pub user_id: Option<ShortStr>,
    /// The encoded headers, if they need no conversion.
    encoded_headers: Option<Bytes>,
}

impl MessageHead {
    /// Creates the head of a message whose properties have the encoding of [`crate::types`].
    ///
    /// # Errors
    ///
    /// If the expiration is not a valid number, or CC or BCC is not a list of routing keys.
    #[inline]
    pub fn from_properties(
        properties: Bytes,
        summary: PropertySummary,
    ) -> Result<Self, InvalidProperties> {
        let attributes = MessageAttributes::read(&properties, &summary)?;
        Ok(Self {
            format: Format::Amqp091,
            properties,
            attributes,
            user_id: summary.user_id,
            encoded_headers: summary.headers,
        })
    }

    /// Creates the head of an AMQP 1.0 message from the sections before its body. The body must
    /// then be passed in one part.
    pub(crate) fn from_amqp10_sections(
        properties: Bytes,
        attributes: MessageAttributes,
        user_id: Option<ShortStr>,
    ) -> Self {
        Self {
            format: Format::Amqp10,
            properties,
            attributes,
            user_id,
            encoded_headers: None,
        }
    }

    /// Creates the head of an MQTT message from its encoded [`mqtt::stored::Envelope`].
    #[inline]
    pub(crate) fn from_mqtt_envelope(properties: Bytes, attributes: MessageAttributes) -> Self {
        Self {
            format: Format::Mqtt,
            properties,
            attributes,
            user_id: None,
            encoded_headers: None,
        }
    }

    /// Creates the head of a [bundle](super::bundle), a batch of stream protocol messages.
    /// `properties` are the encoded filter values of the bundle's entries.
    pub(super) fn from_bundle(properties: Bytes) -> Self {
        let attributes = MessageAttributes {
            persistent: true,
            ..MessageAttributes::default()
        };
        Self {
            format: Format::Bundle,
            properties,
            attributes,
            user_id: None,
            encoded_headers: None,
        }
    }

    /// Copies the parts of the head that are still needed after routing, so that the copy does not
    /// keep the socket's read buffer in memory. The user id and the encoded headers are left out.
    pub fn detach(&self) -> Self {
        let properties = Bytes::copy_from_slice(&self.properties);
        let mut attributes = self.attributes.clone();
        if let Some(copies) = &mut attributes.carbon_copies {
            copies.properties_without_bcc = Bytes::copy_from_slice(&copies.properties_without_bcc);
        }
        Self {
            format: self.format,
            properties,
            attributes,
            user_id: None,
            encoded_headers: None,
        }
    }

    /// The properties to store: without the BCC header, which consumers must not see.
    #[inline]
    pub fn stored_properties(&self) -> &Bytes {
        match &self.attributes.carbon_copies {
            Some(copies) => &copies.properties_without_bcc,
            None => &self.properties,
        }
    }

    /// Decodes the properties that consumers see; they are empty if the encoded ones are malformed.
    /// `body` is needed because the conversion of an AMQP 1.0 message depends on the kind of its
    /// body.
    pub fn decode_properties(&self, body: &[Bytes]) -> Properties {
        let first_part = body.first().map_or(&[][..], |part| part);
        decode_properties(self.format, self.stored_properties(), first_part).unwrap_or_default()
    }

    /// The message's encoded properties and its decoded headers, as exchanges need them for
    /// routing. If the message has to be converted from another protocol, the cost of that is added
    /// to `work`.
    pub fn routing_properties_and_headers(
        &self,
        body: &[Bytes],
        work: &mut u32,
    ) -> (Bytes, Option<Table>) {
        if !needs_conversion(self.format) {
            // Malformed headers were refused when the properties were read.
            let headers = self
                .encoded_headers
                .as_ref()
                .and_then(|headers| Table::decode(headers).ok());
            return (self.properties.clone(), headers);
        }

        let mut properties = self.decode_properties(body);
        let headers = properties.headers.take();
        *work += headers.as_ref().map_or(0, Table::count_values) as u32;
        (properties.to_bytes(), headers)
    }
}

/// Whether properties in this format must be converted to get the encoding of [`crate::types`].
#[inline]
pub(super) fn needs_conversion(format: Format) -> bool {
    format != Format::Amqp091
}

/// Decodes a publisher's properties, and converts them if necessary. Returns `None` if they are
/// malformed.
pub(super) fn decode_properties(format: Format, encoded: &[u8], body: &[u8]) -> Option<Properties> {
    match format {
        Format::Amqp091 => Properties::decode(&Bytes::copy_from_slice(encoded)).ok(),
        Format::Amqp10 => Some(to_properties(&Sections::from_trusted(encoded, body))),
        Format::Mqtt => mqtt::stored::Envelope::decode(encoded).map(mqtt::convert::to_properties),
        Format::Bundle => Some(Properties::default()),
    }
}

/// Extracts the plain bytes from a body as it was published. Only AMQP 1.0 wraps them.
#[inline]
pub fn plain_body(format: Format, published: Bytes) -> Bytes {
    match format {
        Format::Amqp091 | Format::Mqtt | Format::Bundle => published,
        Format::Amqp10 => match Body(&published).to_plain_bytes() {
            Cow::Borrowed(part) => published.slice_ref(part),
            Cow::Owned(joined) => joined.into(),
        },
    }
}

/// Shortens a message's body to about `len_max` bytes, so that it stays valid in the message's
/// format. Returns the new body, and how many bytes were cut off.
pub fn truncated_body(stored: &StoredMessage<'_>, len_max: usize) -> (BytesMut, usize) {
    if stored.format == Format::Amqp10 && stored.body.len() > len_max {
        return Body(stored.body).truncate(len_max);
    }
    let kept_len = stored.body.len().min(len_max);
    (stored.body[..kept_len].into(), stored.body.len() - kept_len)
}

/// The message's sections, if it was published with AMQP 1.0. They hold more information than its
/// converted properties.
pub fn published_amqp10_sections<'a>(stored: &StoredMessage<'a>) -> Option<Sections<'a>> {
    (stored.format == Format::Amqp10)
        .then(|| Sections::from_trusted(stored.properties, stored.body))
}

/// Whether the publish payload holds a [bundle](super::bundle) instead of a single message.
#[inline]
pub fn is_bundle(payload: &[u8]) -> bool {
    payload.first() == Some(&(Format::Bundle as u8))
}

/// Builds a stored message record (a publish payload) for one `message` out of a stream publisher's
/// bundle. If `message` is not a valid AMQP 1.0 message, its bytes become the body of a message
/// without properties.
pub(super) fn encode_unbundled_message(bundle: &StoredMessage<'_>, message: &Bytes) -> Bytes {
    let sections = Sections::read(message).ok();
    let (format, properties, body) = match sections {
        Some(sections) => {
            let body_offset = message.len() - sections.body.0.len();
            (
                Format::Amqp10,
                message.slice(..body_offset),
                message.slice(body_offset..),
            )
        }
        None => (
            Format::Amqp091,
            Properties::default().to_bytes(),
            message.clone(),
        ),
    };

    let header = sections.unwrap_or_default().header();
    let body_parts = [body];
    let single = Publish {
        format,
        persistent: header.durable,
        priority: header.priority,
        ttl_ms: header.ttl_ms.map(u64::from),
        properties: &properties,
        ..bundle.with_body(&body_parts)
    };
    let mut payload = BytesMut::with_capacity(single.payload_len());
    single.encode(&mut payload);
    payload.freeze()
}

/// The message's MQTT attributes, such as its QoS and its publisher's client id; `None` unless it
/// was published with MQTT.
#[inline]
pub(crate) fn published_mqtt_envelope<'a>(
    stored: &StoredMessage<'a>,
) -> Option<mqtt::stored::Envelope<'a>> {
    if stored.format != Format::Mqtt {
        return None;
    }
    mqtt::stored::Envelope::decode(stored.properties)
}

/// Presents a message of any format as AMQP 1.0. Returns the encoded sections before the body, and
/// how many bytes at the end of the publish payload must follow them.
pub(crate) fn to_amqp10_sections<'a>(stored: &StoredMessage<'a>) -> (Cow<'a, [u8]>, usize) {
    match stored.format {
        Format::Amqp10 => (stored.properties.into(), stored.body.len()),
        Format::Amqp091 | Format::Bundle => {
            let (converted, body) = to_sections(stored.properties, stored.body);
            (Vec::from(converted).into(), body.len())
        }
        Format::Mqtt => {
            let envelope = published_mqtt_envelope(stored).unwrap_or_default();
            let converted = mqtt::convert::to_sections(envelope, stored.body.len());
            (Vec::from(converted).into(), stored.body.len())
        }
    }
}

/// Calls `read` with a stored message's AMQP 1.0 sections before the body, and with the message's
/// priority. A message in another format is converted first. Returns `None` if `payload` is
/// malformed.
pub fn with_amqp10_sections<T>(
    payload: &[u8],
    read: impl FnOnce(&Sections<'_>, Option<u8>) -> T,
) -> Option<T> {
    let stored = StoredMessage::decode(payload).ok()?;
    let (head, _) = to_amqp10_sections(&stored);
    Some(read(&Sections::from_trusted(&head, &[]), stored.priority))
}
