//! An MQTT message as it is stored, and any stored message as an MQTT subscriber gets it.

use bytes::Bytes;

use super::topic::Mapping;
use super::{Properties, Qos};
use crate::message::content::Content;
use crate::message::format::Head;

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
        todo!()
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
    /// `now_ms` returns the milliseconds since 1970. It is only called for a message that expires.
    pub fn of(content: &Content<'_>, topics: Mapping, now_ms: fn() -> u64) -> Self {
        todo!()
    }
}

/// Whether the stored message is from an MQTT publisher that has set the retain flag.
pub fn is_retained(stored: &warren_proto::record::Stored<'_>) -> bool {
    todo!()
}
