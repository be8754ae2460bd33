//! Converts a stored message to what its consumer receives.

use std::borrow::Cow;

use bytes::Bytes;
use warren_proto::record::{self, Delivery};

use super::Message;
use super::annotations::DeliveryAnnotation;
use crate::queue_type::Kind;
use crate::types::Properties;

/// What a queue says about one delivery.
#[derive(Clone, Copy, Debug, Default)]
pub struct Attempt {
    pub is_redelivered: bool,
    /// The number of failed deliveries, in this queue and earlier ones.
    pub failed: u32,
    pub annotation: Option<DeliveryAnnotation>,
}

/// A stored message with its annotations, and with those that its queue's type adds: delivery
/// counts for quorum queues, the offset for streams.
pub struct Content<'a> {
    pub exchange: &'a [u8],
    pub routing_key: &'a [u8],
    pub(crate) payload: &'a Bytes,
    pub(crate) message: Message<'a>,
    pub attempt: Attempt,
}

impl<'a> Content<'a> {
    /// Decodes a publish payload that comes from no queue. `sent_ms` is the time, if the consumer
    /// is to be told.
    #[inline]
    pub fn read(payload: &'a Bytes, sent_ms: Option<u64>) -> record::Result<Self> {
        let message = Message {
            sent_ms,
            ..Message::read(payload)?
        };
        let exchange = message.stored.exchange;
        let routing_key = message.stored.routing_key;
        Ok(Self {
            exchange,
            routing_key,
            payload,
            message,
            attempt: Attempt::default(),
        })
    }

    /// Decodes the payload of a delivery from a queue of this kind.
    #[inline]
    pub fn of(delivery: &'a Delivery, kind: Kind, sent_ms: Option<u64>) -> record::Result<Self> {
        let content = Self::read(&delivery.payload, sent_ms)?;
        let acquired = delivery.acquired;
        let failed = delivery
            .failed
            .saturating_add(content.message.annotations.failed);
        let annotation = match kind {
            Kind::Quorum if acquired > 0 => Some(DeliveryAnnotation::Counts { acquired, failed }),
            // As in RabbitMQ, a dead letter's first delivery shows its earlier failures in both
            // counts.
            Kind::Quorum if failed > 0 => Some(DeliveryAnnotation::Counts {
                acquired: failed,
                failed,
            }),
            Kind::Stream => Some(DeliveryAnnotation::Offset(delivery.seq)),
            Kind::Quorum | Kind::Classic => None,
        };
        Ok(Self {
            attempt: Attempt {
                is_redelivered: delivery.redelivered,
                failed,
                annotation,
            },
            ..content
        })
    }

    /// The encoded properties, see [`crate::types::properties`].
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
}
