//! Converts a stored message to what its consumer receives.

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};
use warren_core::amqp10::message::{Attempt, put_head};
use warren_core::message::Message;
use warren_core::message::annotations::DeliveryAnnotation;
use warren_core::metadata::Kind;
use warren_core::model::Properties;
use warren_proto::record::{Delivery, Format};

/// A stored message with its annotations, and with those that its queue's type adds: delivery counts for quorum queues,
/// the offset for streams.
pub struct Content<'a> {
    pub exchange: &'a [u8],
    pub routing_key: &'a [u8],
    payload: &'a Bytes,
    message: Message<'a>,
    attempt: Attempt,
}

impl<'a> Content<'a> {
    /// Decodes a delivery's payload; `None` if it is malformed. Queues only store valid messages, so that would be a
    /// bug of the node that wrote it.
    pub(crate) fn of(delivery: &'a Delivery, kind: Kind, sent_ms: Option<u64>) -> Option<Self> {
        let message = match Message::read(&delivery.payload) {
            Ok(message) => Message { sent_ms, ..message },
            Err(error) => {
                tracing::error!(message = delivery.seq, %error, "a stored message cannot be read");
                return None;
            }
        };
        let acquired = delivery.acquired;
        let failed = delivery.failed.saturating_add(message.annotations.failed);
        let annotation = match kind {
            Kind::Quorum if acquired > 0 => Some(DeliveryAnnotation::Counts { acquired, failed }),
            // As in RabbitMQ, a dead letter's first delivery shows its earlier failures in both counts.
            Kind::Quorum if failed > 0 => Some(DeliveryAnnotation::Counts { acquired: failed, failed }),
            Kind::Stream => Some(DeliveryAnnotation::Offset(delivery.seq)),
            Kind::Quorum | Kind::Classic => None,
        };
        Some(Self {
            exchange: message.stored.exchange,
            routing_key: message.stored.routing_key,
            payload: &delivery.payload,
            message,
            attempt: Attempt { is_redelivered: delivery.redelivered, failed, annotation },
        })
    }

    /// The encoded properties, see [`warren_core::model::properties`].
    #[inline]
    pub fn properties(&self) -> Cow<'a, [u8]> {
        self.message.encoded_properties(self.attempt.annotation)
    }

    /// The properties, whatever their size. `None` if they are malformed.
    pub fn decoded_properties(&self) -> Option<Properties> {
        self.message.delivered_properties(self.attempt.annotation)
    }

    /// The body that goes with the properties.
    #[inline]
    pub fn body(&self) -> Bytes {
        self.message.body(self.payload)
    }

    /// Whether the message was published with AMQP 1.0.
    pub fn is_amqp10(&self) -> bool {
        self.message.stored.format == Format::Amqp10
    }

    /// The message as AMQP 1.0 sections: appends its start to `head`, and returns the rest without copying it.
    pub fn amqp10(&self, head: &mut BytesMut) -> Bytes {
        let rest_len = put_head(head, &self.message, self.attempt);
        self.payload.slice(self.payload.len() - rest_len..)
    }
}
