//! An MQTT message as it is stored, and any stored message as an MQTT subscriber gets it.

use bytes::Bytes;
use warren_proto::record::StoredMessage;

use super::properties::{ForwardedProperties, RESPONSE_TOPIC};
use super::stored::{Envelope, Expiry};
use super::topic::Mapping;
use super::{Properties, Qos, convert};
use crate::message::MessageAttributes;
use crate::message::content::DeliveryContent;
use crate::message::format::{self, MessageHead};

/// The attributes of a published MQTT message: everything but its topic and its payload.
#[derive(Clone, Copy, Debug)]
pub struct PublishAttributes<'a> {
    /// The quality of service with which the message was published.
    pub qos: Qos,
    /// The publisher's RETAIN flag.
    pub retain: bool,
    /// The publisher's client id.
    pub client_id: &'a str,
    /// When the broker got the message, in milliseconds since 1970; 0 for a will.
    pub received_at_ms: u64,
    /// The packet's properties. Only `message_expiry_s` and `forwarded` are stored.
    pub properties: &'a Properties,
}

impl PublishAttributes<'_> {
    /// Encodes the attributes as the part of a stored message that precedes its body. `exchange`
    /// and `topics` are needed to convert a Response Topic to an exchange and a routing key.
    pub fn to_message_head(&self, exchange: &str, topics: Mapping) -> MessageHead {
        let forwarded_properties = ForwardedProperties(&self.properties.forwarded);
        let reply_key = forwarded_properties
            .get_text(RESPONSE_TOPIC)
            .and_then(|topic| topics.to_routing_key(topic));
        let expiry = self.properties.message_expiry_s.map(|interval_s| Expiry {
            interval_s,
            received_at_ms: self.received_at_ms,
        });

        let envelope = Envelope {
            qos: self.qos,
            retain: self.retain,
            client_id: self.client_id.as_bytes(),
            expiry,
            reply_exchange_and_key: reply_key.as_deref().map(|key| (exchange, key)),
            forwarded_properties,
        };
        let attributes = MessageAttributes {
            persistent: self.qos != Qos::AtMostOnce,
            ttl_ms: expiry.map(Expiry::ttl_ms),
            ..MessageAttributes::default()
        };
        MessageHead::from_mqtt_envelope(envelope.encode(), attributes)
    }
}

/// A stored message of any protocol, for an MQTT subscriber.
#[derive(Clone, Debug)]
pub struct MessageForSubscriber {
    /// The highest QoS with which the message may be sent.
    pub qos: Qos,
    /// The publisher's RETAIN flag.
    pub retain: bool,
    /// The publisher's client id; empty if it has used another protocol.
    pub client_id: Bytes,
    /// What is left of the Message Expiry Interval, rounded up; `Some(0)`: the message has expired.
    pub remaining_expiry_s: Option<u32>,
    /// The encoded properties that pass from the publisher to subscribers, as in
    /// [`Properties::forwarded`].
    pub forwarded_properties: Bytes,
    /// The message's body.
    pub payload: Bytes,
}

impl MessageForSubscriber {
    /// Converts a stored message for an MQTT subscriber.
    ///
    /// `age_ms` takes a time in milliseconds since 1970, and returns the milliseconds that have
    /// passed since then, or 0 if that is unknown. It is only called for a message that expires.
    pub fn from_content(
        content: &DeliveryContent<'_>,
        topics: Mapping,
        age_ms: fn(u64) -> u64,
    ) -> Self {
        match format::published_mqtt_envelope(&content.message.stored) {
            Some(envelope) => Self::from_mqtt(content, envelope, age_ms),
            None => Self::from_other_protocol(content, topics, age_ms),
        }
    }

    /// Passes on a message that was published with MQTT, without copying any of it.
    fn from_mqtt(
        content: &DeliveryContent<'_>,
        envelope: Envelope<'_>,
        age_ms: fn(u64) -> u64,
    ) -> Self {
        let mut remaining_expiry_s = None;
        if let Some(expiry) = envelope.expiry
            && !content.message.annotations.is_expiration_removed
        {
            let ttl_ms = u64::from(expiry.interval_s) * 1_000;
            remaining_expiry_s = Some(remaining_ttl_s(ttl_ms, expiry.received_at_ms, age_ms));
        }

        Self {
            qos: envelope.qos,
            retain: envelope.retain,
            client_id: content.payload.slice_ref(envelope.client_id),
            remaining_expiry_s,
            forwarded_properties: content.payload.slice_ref(envelope.forwarded_properties.0),
            payload: content.body(),
        }
    }

    /// Converts a message that was not published with MQTT.
    fn from_other_protocol(
        content: &DeliveryContent<'_>,
        topics: Mapping,
        age_ms: fn(u64) -> u64,
    ) -> Self {
        let stored = &content.message.stored;
        let annotations = &content.message.annotations;
        let forwarded = match format::published_amqp10_sections(stored) {
            Some(sections) => convert::from_sections(&sections, stored.exchange, topics),
            None => {
                let properties = content.decoded_properties().unwrap_or_default();
                let published = content.message.published_properties(content.payload);
                convert::from_properties(&properties, &published, topics)
            }
        };

        let mut remaining_expiry_s = None;
        if let Some(ttl_ms) = stored.ttl_ms
            && !annotations.is_expiration_removed
        {
            // Only a message interceptor records when such a message has arrived, and the clock of
            // its node may have been wrong. So at least a second is always left here, and only the
            // queue decides that the message has expired.
            let received_ms = annotations.received_ms.unwrap_or(0);
            remaining_expiry_s = Some(remaining_ttl_s(ttl_ms, received_ms, age_ms).max(1));
        }

        Self {
            qos: qos_by_persistence(stored),
            retain: false,
            client_id: Bytes::new(),
            remaining_expiry_s,
            forwarded_properties: forwarded.into(),
            payload: content.body(),
        }
    }
}

/// What is left of a message's TTL, in seconds and rounded up. `received_ms` is 0 if the time of
/// its arrival is unknown.
fn remaining_ttl_s(ttl_ms: u64, received_ms: u64, age_ms: fn(u64) -> u64) -> u32 {
    let waited_ms = if received_ms == 0 {
        0
    } else {
        age_ms(received_ms)
    };
    // Count a TTL as at least one second, so that a message with a TTL of 0 is not reported as
    // expired. The queue delivers such a message at once or never.
    let left_ms = ttl_ms.max(1_000).saturating_sub(waited_ms);
    u32::try_from(left_ms.div_ceil(1_000)).unwrap_or(u32::MAX)
}

/// The highest QoS for a message that was not published with MQTT.
fn qos_by_persistence(stored: &StoredMessage<'_>) -> Qos {
    if stored.persistent {
        Qos::ExactlyOnce
    } else {
        Qos::AtMostOnce
    }
}

/// Who has published a stored message and how, in MQTT's terms.
#[derive(Clone, Copy, Debug)]
pub struct PublisherInfo<'a> {
    /// The highest QoS with which the message may be sent.
    pub qos: Qos,
    /// The publisher's RETAIN flag.
    pub retain: bool,
    /// The publisher's client id; empty if it has used another protocol.
    pub client_id: &'a [u8],
}

/// Reads the publisher's id and flags from a stored message, without the work of converting it to
/// an [`MessageForSubscriber`].
pub fn read_publisher_info<'a>(stored: &StoredMessage<'a>) -> PublisherInfo<'a> {
    match format::published_mqtt_envelope(stored) {
        Some(envelope) => PublisherInfo {
            qos: envelope.qos,
            retain: envelope.retain,
            client_id: envelope.client_id,
        },
        None => PublisherInfo {
            qos: qos_by_persistence(stored),
            retain: false,
            client_id: &[],
        },
    }
}

#[cfg(test)]
mod tests;
