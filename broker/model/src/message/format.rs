//! The formats in which messages are stored. This is the only place that asks which format a
//! message has.
//!
//! A message stays as its publisher has encoded it. AMQP 0-9-1's encoding is that of
//! [`crate::types`], which routing and operators use. Every other format is converted from and to
//! that one, by a module such as `amqp10/convert.rs`.

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};
use warren_proto::record::{Format, Publish, Stored};

use super::{Invalid, MessageAttributes};
use crate::amqp10::convert::{to_properties, to_sections};
use crate::amqp10::sections::{Body, Sections};
use crate::mqtt;
use crate::types::{Properties, PropertySummary, ShortStr, Table};

/// Everything before the body of a message that is being published.
#[derive(Clone, Debug)]
pub struct Head {
    pub format: Format,
    pub properties: Bytes,
    /// The properties that the broker interprets.
    pub attributes: MessageAttributes,
    pub user_id: Option<ShortStr>,
    /// The encoded headers, if they need no conversion.
    headers: Option<Bytes>,
}

impl Head {
    /// For properties in the encoding of [`crate::types`].
    #[inline]
    pub fn of_properties(properties: Bytes, summary: PropertySummary) -> Result<Self, Invalid> {
        let attributes = MessageAttributes::read(&properties, &summary)?;
        Ok(Self {
            format: Format::Amqp091,
            properties,
            attributes,
            user_id: summary.user_id,
            headers: summary.headers,
        })
    }

    /// For the sections before an AMQP 1.0 body, which must be in one part.
    pub(crate) fn of_sections(
        properties: Bytes,
        attributes: MessageAttributes,
        user_id: Option<ShortStr>,
    ) -> Self {
        Self {
            format: Format::Amqp10,
            properties,
            attributes,
            user_id,
            headers: None,
        }
    }

    /// For an encoded [`mqtt::stored::Envelope`].
    #[inline]
    pub(crate) fn of_envelope(properties: Bytes, attributes: MessageAttributes) -> Self {
        Self {
            format: Format::Mqtt,
            properties,
            attributes,
            user_id: None,
            headers: None,
        }
    }

    /// For a [bundle](super::bundle) with these filter values.
    pub(super) fn of_bundle(properties: Bytes) -> Self {
        let attributes = MessageAttributes {
            persistent: true,
            ..MessageAttributes::default()
        };
        Self {
            format: Format::Bundle,
            properties,
            attributes,
            user_id: None,
            headers: None,
        }
    }

    /// Copies what is needed after routing, so that it does not keep the socket's read buffer in
    /// memory.
    pub fn detach(&self) -> Self {
        let properties = Bytes::copy_from_slice(&self.properties);
        let mut attributes = self.attributes.clone();
        if let Some(copies) = &mut attributes.copies {
            copies.properties = Bytes::copy_from_slice(&copies.properties);
        }
        Self {
            format: self.format,
            properties,
            attributes,
            user_id: None,
            headers: None,
        }
    }

    /// The properties to store: without the BCC header, which consumers must not see.
    #[inline]
    pub fn stored_properties(&self) -> &Bytes {
        self.attributes
            .copies
            .as_ref()
            .map_or(&self.properties, |copies| &copies.properties)
    }

    /// The properties that consumers see.
    pub fn decode(&self, body: &[Bytes]) -> Properties {
        properties(
            self.format,
            self.stored_properties(),
            body.first().map_or(&[], |body| body),
        )
        .unwrap_or_default()
    }

    /// The encoded properties and the headers, as exchanges read them. Adds the cost of a
    /// conversion to `work`.
    pub fn for_routing(&self, body: &[Bytes], work: &mut u32) -> (Bytes, Option<Table>) {
        if !needs_conversion(self.format) {
            // Malformed headers were refused when the properties were read.
            return (
                self.properties.clone(),
                self.headers
                    .as_ref()
                    .and_then(|headers| Table::decode(headers).ok()),
            );
        }
        let mut properties = self.decode(body);
        let headers = properties.headers.take();
        *work += headers.as_ref().map_or(0, Table::count_values) as u32;
        (properties.to_bytes(), headers)
    }
}

/// Whether properties in this format are encoded otherwise than in [`crate::types`].
#[inline]
pub(super) fn needs_conversion(format: Format) -> bool {
    format != Format::Amqp091
}

/// The publisher's properties; `None` if they are malformed.
pub(super) fn properties(format: Format, encoded: &[u8], body: &[u8]) -> Option<Properties> {
    match format {
        Format::Amqp091 => Properties::decode(&Bytes::copy_from_slice(encoded)).ok(),
        Format::Amqp10 => Some(to_properties(&Sections::of(encoded, body))),
        Format::Mqtt => mqtt::stored::Envelope::decode(encoded).map(mqtt::convert::to_properties),
        Format::Bundle => Some(Properties::default()),
    }
}

/// A published body as plain bytes.
#[inline]
pub fn body(format: Format, published: Bytes) -> Bytes {
    match format {
        Format::Amqp091 | Format::Mqtt | Format::Bundle => published,
        Format::Amqp10 => match Body(&published).bytes() {
            Cow::Borrowed(part) => published.slice_ref(part),
            Cow::Owned(joined) => joined.into(),
        },
    }
}

/// A valid body of about `len_max` bytes in the message's format, and how many bytes were cut off.
pub fn truncated_body(stored: &Stored<'_>, len_max: usize) -> (BytesMut, usize) {
    match (
        stored.format,
        stored.body.split_at(stored.body.len().min(len_max)),
    ) {
        (Format::Amqp091 | Format::Mqtt | Format::Bundle, (kept, rest))
        | (_, (kept, rest @ [])) => (kept.into(), rest.len()),
        (Format::Amqp10, _) => Body(stored.body).truncate(len_max),
    }
}

/// The message's AMQP 1.0 sections, if it was published in that form. They have more than its
/// converted properties.
pub fn own_sections<'a>(stored: &Stored<'a>) -> Option<Sections<'a>> {
    (stored.format == Format::Amqp10).then(|| Sections::of(stored.properties, stored.body))
}

/// Whether the publish payload has a [bundle](super::bundle).
#[inline]
pub fn is_bundle(payload: &[u8]) -> bool {
    payload.first() == Some(&(Format::Bundle as u8))
}

/// The publish payload for one message of a bundle. Bytes that are no AMQP 1.0 message become its
/// body.
pub(super) fn unbundled(bundle: &Stored<'_>, message: &Bytes) -> Bytes {
    let sections = Sections::read(message).ok();
    let (format, properties, body) =
        match sections.map(|sections| message.len() - sections.body.0.len()) {
            Some(body_at) => (
                Format::Amqp10,
                message.slice(..body_at),
                [message.slice(body_at..)],
            ),
            None => (
                Format::Amqp091,
                Properties::default().to_bytes(),
                [message.clone()],
            ),
        };
    let header = sections.unwrap_or_default().header();
    let persistent = header.durable;
    let priority = header.priority;
    let ttl_ms = header.ttl_ms.map(u64::from);
    let single = Publish {
        format,
        persistent,
        priority,
        ttl_ms,
        properties: &properties,
        ..bundle.with_body(&body)
    };
    let mut payload = BytesMut::with_capacity(single.payload_len());
    single.encode(&mut payload);
    payload.freeze()
}

/// What the message's publisher has said, if it has used MQTT.
#[inline]
pub(crate) fn own_envelope<'a>(stored: &Stored<'a>) -> Option<mqtt::stored::Envelope<'a>> {
    (stored.format == Format::Mqtt).then(|| mqtt::stored::Envelope::decode(stored.properties))?
}

/// Any message as AMQP 1.0: the sections before its body, and how many of the last bytes of its
/// payload follow them.
pub(crate) fn sections<'a>(stored: &Stored<'a>) -> (Cow<'a, [u8]>, usize) {
    match stored.format {
        Format::Amqp10 => (stored.properties.into(), stored.body.len()),
        Format::Amqp091 | Format::Bundle => {
            let (converted, rest) = to_sections(stored.properties, stored.body);
            (Vec::from(converted).into(), rest.len())
        }
        Format::Mqtt => {
            let converted = mqtt::convert::to_sections(
                own_envelope(stored).unwrap_or_default(),
                stored.body.len(),
            );
            (Vec::from(converted).into(), stored.body.len())
        }
    }
}

/// Calls `read` with the sections before the body of a publish payload, whatever its format, and
/// with its priority. `None` if the payload is malformed.
pub fn with_sections<T>(
    payload: &[u8],
    read: impl FnOnce(&Sections<'_>, Option<u8>) -> T,
) -> Option<T> {
    let stored = Stored::decode(payload).ok()?;
    Some(read(
        &Sections::of(&sections(&stored).0, &[]),
        stored.priority,
    ))
}
