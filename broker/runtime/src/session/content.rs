//! Converts a stored message to what its consumer receives.

use bytes::Bytes;
use warren_core::message;
use warren_core::metadata::Kind;
use warren_proto::record::{Delivery, Stored};

/// A stored message, with the headers that its queue's type adds: delivery counts for quorum queues, the offset for
/// streams.
pub struct Content<'a> {
    pub exchange: &'a [u8],
    pub routing_key: &'a [u8],
    pub body: Bytes,
    stored: &'a [u8],
    /// The properties with added headers; `None`: as stored.
    changed: Option<Bytes>,
}

impl<'a> Content<'a> {
    /// Decodes a delivery's payload; `None` if it is malformed. Queues only store valid messages, so that would be a
    /// bug of the node that wrote it.
    pub(crate) fn of(delivery: &'a Delivery, kind: Kind) -> Option<Self> {
        let stored = match Stored::decode(&delivery.payload) {
            Ok(stored) => stored,
            Err(error) => {
                tracing::error!(message = delivery.seq, %error, "a stored message cannot be read");
                return None;
            }
        };
        let properties = || delivery.payload.slice_ref(stored.properties);
        let changed = match kind {
            Kind::Quorum if delivery.acquired > 0 => {
                Some(message::redelivery(&properties(), delivery.acquired, delivery.failed))
            }
            Kind::Stream => Some(message::with_offset(&properties(), delivery.seq)),
            Kind::Quorum | Kind::Classic => None,
        };
        Some(Self {
            exchange: stored.exchange,
            routing_key: stored.routing_key,
            body: delivery.payload.slice_ref(stored.body),
            stored: stored.properties,
            changed,
        })
    }

    /// The encoded properties, see [`warren_core::model::properties`].
    pub fn properties(&self) -> &[u8] {
        self.changed.as_deref().unwrap_or(self.stored)
    }
}
