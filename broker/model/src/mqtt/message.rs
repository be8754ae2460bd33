//! An MQTT message as it is stored, and any stored message as an MQTT subscriber gets it.

use bytes::Bytes;

use super::properties::{Forwarded, RESPONSE_TOPIC};
use super::stored::{Envelope, Expiry};
use super::topic::Mapping;
use super::{Properties, Qos, convert};
use crate::message::content::Content;
use crate::message::format::{self, Head};
use crate::message::{Message, MessageAttributes};

/// What a publisher says about a message, besides its topic and its payload.
#[derive(Clone, Copy, Debug)]
pub struct Incoming<'a> {
    pub qos: Qos,
    pub retain: bool,
    /// The publisher's client id.
    pub client_id: &'a str,
    /// When the broker got the message, in milliseconds since 1970; 0 for a will.
    pub received_ms: u64,
    /// Only `message_expiry_s` and `forwarded` are stored.
    pub properties: &'a Properties,
}

impl Incoming<'_> {
    /// Encodes it for storage. `exchange` and `topics` are needed to convert a Response Topic.
    pub fn head(&self, exchange: &str, topics: Mapping) -> Head {
        let Self {
            qos,
            retain,
            client_id,
            received_ms,
            properties,
        } = *self;
        let forwarded = Forwarded(&properties.forwarded);
        let reply_key = forwarded
            .text(RESPONSE_TOPIC)
            .and_then(|topic| topics.routing_key(topic));
        let expiry = properties.message_expiry_s.map(|interval_s| Expiry {
            interval_s,
            received_ms,
        });
        let reply = reply_key.as_deref().map(|key| (exchange, key));
        let envelope = Envelope {
            qos,
            retain,
            client_id: client_id.as_bytes(),
            expiry,
            reply,
            forwarded,
        };
        let persistent = qos != Qos::AtMostOnce;
        let ttl_ms = expiry.map(Expiry::ttl_ms);
        Head::of_envelope(
            envelope.encode(),
            MessageAttributes {
                persistent,
                ttl_ms,
                ..MessageAttributes::default()
            },
        )
    }
}

/// A stored message of any protocol, for an MQTT subscriber.
#[derive(Clone, Debug)]
pub struct Outgoing {
    /// The highest QoS with which it may be sent.
    pub qos: Qos,
    /// The publisher's flag.
    pub retain: bool,
    /// The publisher's client id; empty if it has used another protocol.
    pub client_id: Bytes,
    /// What is left of the Message Expiry Interval, rounded up; `Some(0)`: the message has expired.
    pub expiry_s: Option<u32>,
    /// See [`Properties::forwarded`].
    pub forwarded: Bytes,
    pub payload: Bytes,
}

impl Outgoing {
    /// `age_ms` returns the milliseconds since a time, or 0 if they are unknown. It is only called
    /// for a message that expires.
    pub fn of(content: &Content<'_>, topics: Mapping, age_ms: fn(u64) -> u64) -> Self {
        let Message {
            stored,
            annotations,
            ..
        } = &content.message;
        // The queue decides about a message whose TTL is 0: it is delivered at once or never.
        let left_s = |ttl_ms: u64, received_ms: u64| {
            let waited_ms = if received_ms == 0 {
                0
            } else {
                age_ms(received_ms)
            };
            u32::try_from(ttl_ms.max(1_000).saturating_sub(waited_ms).div_ceil(1_000))
                .unwrap_or(u32::MAX)
        };
        if let Some(Envelope {
            qos,
            retain,
            client_id,
            expiry,
            forwarded,
            ..
        }) = format::own_envelope(stored)
        {
            let expiry = expiry.filter(|_| !annotations.is_expiration_removed);
            return Self {
                qos,
                retain,
                client_id: content.payload.slice_ref(client_id),
                expiry_s: expiry
                    .map(|expiry| left_s(u64::from(expiry.interval_s) * 1_000, expiry.received_ms)),
                forwarded: content.payload.slice_ref(forwarded.0),
                payload: content.body(),
            };
        }
        let forwarded = match format::own_sections(stored) {
            Some(sections) => convert::from_sections(&sections, stored.exchange, topics),
            None => {
                let properties = content.decoded_properties();
                let published = content.message.published(content.payload);
                convert::from_properties(&properties.unwrap_or_default(), &published, topics)
            }
        };
        // Only an interceptor records when a message of another protocol has arrived. Its node's
        // clock may have been wrong, so only the queue lets such a message expire.
        let ttl_ms = stored.ttl_ms.filter(|_| !annotations.is_expiration_removed);
        Self {
            qos: if stored.persistent {
                Qos::ExactlyOnce
            } else {
                Qos::AtMostOnce
            },
            retain: false,
            client_id: Bytes::new(),
            expiry_s: ttl_ms
                .map(|ttl_ms| left_s(ttl_ms, annotations.received_ms.unwrap_or(0)).max(1)),
            forwarded: forwarded.into(),
            payload: content.body(),
        }
    }
}

/// The `qos`, `retain` and `client_id` that [`Outgoing`] would have, without the work of a
/// conversion.
pub fn publisher_of<'a>(stored: &warren_proto::record::Stored<'a>) -> (Qos, bool, &'a [u8]) {
    match format::own_envelope(stored) {
        Some(Envelope {
            qos,
            retain,
            client_id,
            ..
        }) => (qos, retain, client_id),
        None => (
            if stored.persistent {
                Qos::ExactlyOnce
            } else {
                Qos::AtMostOnce
            },
            false,
            &[],
        ),
    }
}

#[cfg(test)]
mod tests;
