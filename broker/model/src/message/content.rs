//! Converts a stored message to what its consumer receives.
//!
//! A *publish payload* is the encoded record in which a queue stores a published message.
//! *Annotations* are what the broker adds to a message; consumers see them as headers.

use std::borrow::Cow;

use bytes::Bytes;
use warren_proto::record::{self, Delivery};

use super::Message;
use super::annotations::DeliveryAnnotation;
use super::deduplication::key_digest;
use super::marks::{Marks, MessageName, Scope};
use crate::queue_type::Kind;
use crate::types::Properties;

/// What a queue reports about one attempt to deliver a message.
#[derive(Clone, Copy, Debug, Default)]
pub struct DeliveryAttempt {
    /// Whether the message may have been delivered before.
    pub is_redelivered: bool,
    /// The number of failed deliveries, in this queue and earlier ones.
    pub failed_delivery_count: u32,
    /// What the queue adds to this delivery: a quorum queue's delivery counts, or the message's
    /// offset in a stream.
    pub annotation: Option<DeliveryAnnotation>,
}

/// Which marks a queue gives its deliveries.
#[derive(Clone, Copy, Debug)]
pub struct QueueMarking<'a> {
    /// Where the queue's marks count.
    pub scope: Scope,
    /// The name of the header that holds a message's key, if the queue de-duplicates.
    pub key_header: Option<&'a str>,
    /// Whether the queue has `x-message-group-max-length`.
    pub limits_message_groups: bool,
}

/// A stored message as a consumer is to get it. It has the message's own annotations, and those
/// that the queue adds for this delivery: delivery counts for quorum queues, the offset for
/// streams.
pub struct DeliveryContent<'a> {
    /// The name of the exchange to which the message was published.
    pub exchange: &'a [u8],
    /// The routing key with which the message was published.
    pub routing_key: &'a [u8],
    /// The publish payload that `message` was read from.
    pub(crate) payload: &'a Bytes,
    pub(crate) message: Message<'a>,
    /// The state of this delivery.
    pub attempt: DeliveryAttempt,
}

impl<'a> DeliveryContent<'a> {
    /// Decodes a stored message record on its own, without the state of a delivery by a queue.
    /// `sent_ms` is the current time, if the consumer gets it as a header.
    ///
    /// # Errors
    ///
    /// If the payload is malformed.
    #[inline]
    pub fn read(payload: &'a Bytes, sent_at_ms: Option<u64>) -> record::Result<Self> {
        let message = Message {
            sent_at_ms,
            ..Message::read(payload)?
        };
        Ok(Self {
            exchange: message.stored.exchange,
            routing_key: message.stored.routing_key,
            payload,
            message,
            attempt: DeliveryAttempt::default(),
        })
    }

    /// Decodes a delivery from a queue of this `kind`. `sent_ms` is the current time, if the
    /// consumer gets it as a header.
    ///
    /// # Errors
    ///
    /// If the delivery's payload is malformed.
    #[inline]
    pub fn from_delivery(
        delivery: &'a Delivery,
        kind: Kind,
        sent_ms: Option<u64>,
    ) -> record::Result<Self> {
        let content = Self::read(&delivery.payload, sent_ms)?;
        let acquired_count = delivery.earlier_delivery_count;
        let failed_count = delivery
            .failed_delivery_count
            .saturating_add(content.message.annotations.failed);
        let annotation = match kind {
            Kind::Quorum if acquired_count > 0 => Some(DeliveryAnnotation::DeliveryCounts {
                acquired_count,
                failed_count,
            }),
            // As in RabbitMQ, a dead letter's first delivery shows its earlier failures in both
            // counts.
            Kind::Quorum if failed_count > 0 => Some(DeliveryAnnotation::DeliveryCounts {
                acquired_count: failed_count,
                failed_count,
            }),
            Kind::Stream => Some(DeliveryAnnotation::StreamOffset(delivery.number.get())),
            Kind::Quorum | Kind::Classic => None,
        };

        Ok(Self {
            attempt: DeliveryAttempt {
                is_redelivered: delivery.redelivered,
                failed_delivery_count: failed_count,
                annotation,
            },
            ..content
        })
    }

    /// Whether a de-duplicating exchange has routed the message, to this queue or an earlier one.
    #[inline]
    pub fn has_passed_deduplicating_exchange(&self) -> bool {
        self.message.annotations.exchange_mark_tag.is_some()
    }

    /// Gives the delivery a [mark](super::marks) with this `name` for each place that must know its
    /// retry: the de-duplicating exchange that the message has passed, and its `queue`.
    /// De-duplication marks only a message that has a key.
    pub fn add_marks(&mut self, name: MessageName, queue: Option<QueueMarking<'_>>) {
        let Some(properties) = self.message.properties() else {
            return;
        };
        let headers = properties.headers.unwrap_or_default();

        let mut tags = Vec::from_iter(self.message.annotations.exchange_mark_tag);
        if let Some(queue) = queue {
            if let Some(key) = queue.key_header.and_then(|header| headers.get(header)) {
                tags.push(queue.scope.tag(key_digest(key)));
            }
            if queue.limits_message_groups {
                tags.push(queue.scope.length_limit_tag());
            }
        }
        if tags.is_empty() {
            return;
        }

        let mut marks = Marks::from_headers(&headers);
        for tag in tags {
            marks.replace(tag, name);
        }
        self.message.marks = Some(marks);
    }

    /// The marks that [`DeliveryContent::add_marks`] has given the delivery, if any.
    pub fn marks(&self) -> Option<&Marks> {
        self.message.marks.as_ref()
    }

    /// Gives the delivery the [`marks`](DeliveryContent::marks) that it had when it was decoded
    /// before.
    pub fn with_marks(mut self, marks: Option<Marks>) -> Self {
        self.message.marks = marks;
        self
    }

    /// The properties for an AMQP 0-9-1 consumer, encoded as in
    /// [`crate::types::properties`].
    #[inline]
    pub fn encoded_properties(&self) -> Cow<'a, [u8]> {
        self.message.encoded_properties(self.attempt.annotation)
    }

    /// The decoded properties with all headers, even if they would not fit into an AMQP 0-9-1
    /// frame. Returns `None` if they are malformed.
    pub fn decoded_properties(&self) -> Option<Properties> {
        self.message.delivered_properties(self.attempt.annotation)
    }

    /// The body as plain bytes. It is not copied unless it has several AMQP 1.0 data sections.
    #[inline]
    pub fn body(&self) -> Bytes {
        self.message.body(self.payload)
    }
}
