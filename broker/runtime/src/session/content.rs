//! Converts a stored message to what its consumer receives.

use std::borrow::Cow;

use bytes::Bytes;
use warren_core::message::Message;
use warren_core::message::annotations::DeliveryAnnotation;
use warren_core::metadata::Kind;
use warren_proto::record::Delivery;

/// A stored message with its annotations, and with those that its queue's type adds: delivery counts for quorum queues,
/// the offset for streams.
pub struct Content<'a> {
    pub exchange: &'a [u8],
    pub routing_key: &'a [u8],
    pub body: Bytes,
    properties: Cow<'a, [u8]>,
}

impl<'a> Content<'a> {
    /// Decodes a delivery's payload; `None` if it is malformed. Queues only store valid messages, so that would be a
    /// bug of the node that wrote it.
    pub(crate) fn of(delivery: &'a Delivery, kind: Kind) -> Option<Self> {
        let message = match Message::read(&delivery.payload) {
            Ok(message) => message,
            Err(error) => {
                tracing::error!(message = delivery.seq, %error, "a stored message cannot be read");
                return None;
            }
        };
        let Delivery { acquired, failed, .. } = *delivery;
        let added = match kind {
            Kind::Quorum if acquired > 0 => Some(DeliveryAnnotation::Counts { acquired, failed }),
            Kind::Stream => Some(DeliveryAnnotation::Offset(delivery.seq)),
            Kind::Quorum | Kind::Classic => None,
        };
        Some(Self {
            exchange: message.stored.exchange,
            routing_key: message.stored.routing_key,
            body: delivery.payload.slice_ref(message.body),
            properties: message.encoded_properties(added),
        })
    }

    /// The encoded properties, see [`warren_core::model::properties`].
    pub fn properties(&self) -> &[u8] {
        &self.properties
    }
}
