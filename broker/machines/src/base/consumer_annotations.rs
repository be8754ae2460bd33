//! The outcome `modified` of AMQP 1.0: a consumer returns or discards a message, and may annotate
//! or delay it.
//!
//! A message in the log cannot change. So the machine keeps the annotations in memory, and the
//! leader writes them into each delivery and into the dead letter.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use warren_model::amqp10::Value;
use warren_model::amqp10::message::merge_annotations;
use warren_proto::queue::Annotations;
use warren_proto::record::{Publish, StoredMessage};

use super::BTREE_ENTRY_OVERHEAD_BYTES;

/// The annotations that consumers of this queue have added to a message: an encoded AMQP 1.0 map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerAnnotations(pub(crate) Arc<[u8]>);

impl serde::Serialize for ConsumerAnnotations {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> serde::Deserialize<'de> for ConsumerAnnotations {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <&[u8]>::deserialize(deserializer).map(|annotations| Self(annotations.into()))
    }
}

impl ConsumerAnnotations {
    /// The size limit for the annotations that consumers add to one message.
    pub const BYTES_MAX: usize = 16 << 10;
    /// The highest number of annotations that consumers may add to one message. It is low because
    /// one small command makes every replica merge them for thousands of messages.
    pub const ENTRIES_MAX: usize = 32;

    /// Whether an encoded map is within [`ConsumerAnnotations::BYTES_MAX`] and
    /// [`ConsumerAnnotations::ENTRIES_MAX`].
    pub fn is_within_limits(map: &[u8]) -> bool {
        if map.len() > Self::BYTES_MAX {
            return false;
        }
        match Value::from_trusted(map) {
            // Keys and values each count as an item.
            Value::Map(items) => items.len() <= 2 * Self::ENTRIES_MAX,
            _ => true,
        }
    }

    /// Merges these annotations into those that the message has brought from earlier queues.
    pub fn merge_into(&self, annotations: &mut Annotations) {
        annotations.modified = merge_within_limits(&annotations.modified, &self.0).into();
    }

    /// Returns a copy of a publish payload with these annotations added; `None` if the payload is
    /// malformed.
    #[cold]
    pub(crate) fn annotate_payload(&self, payload: &Bytes) -> Option<Bytes> {
        let stored = StoredMessage::decode(payload).ok()?;
        let mut annotations = Annotations::decode(stored.annotations).ok()?;
        self.merge_into(&mut annotations);
        let body = [payload.slice_ref(stored.body)];
        let message = Publish {
            annotations: &annotations.encode_to_vec(),
            ..stored.with_body(&body)
        };
        let mut out = BytesMut::with_capacity(message.payload_len());
        message.encode(&mut out);
        Some(out.freeze())
    }

    /// Approximate memory use in bytes. The same on every platform, because a limit depends on it.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.0.len() + 2 * BTREE_ENTRY_OVERHEAD_BYTES
    }
}

/// Merges two encoded maps. If the result is too large, only `new` is kept.
pub(crate) fn merge_within_limits(old: &[u8], new: &[u8]) -> Vec<u8> {
    if !old.is_empty() {
        let both = merge_annotations(old, new);
        if ConsumerAnnotations::is_within_limits(&both) {
            return both;
        }
    }
    new.to_vec()
}
