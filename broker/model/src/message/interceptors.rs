//! RabbitMQ's message interceptors: they tell consumers when a message arrived, at which node, and
//! when it was sent.
//!
//! The arrival is stored in the message's [`Annotations`], so the publisher's bytes stay as they
//! are.

use prost::Message as _;
use warren_proto::queue::Annotations;

/// The time of arrival in AMQP 0-9-1, in milliseconds.
pub(super) const TIMESTAMP: &str = "timestamp_in_ms";
/// The time of arrival in AMQP 1.0.
pub(crate) const RECEIVED_TIME: &str = "x-opt-rabbitmq-received-time";
pub(crate) const ROUTED_BY: &str = "x-routed-by";
pub(crate) const SENT_TIME: &str = "x-opt-rabbitmq-sent-time";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Interceptors {
    pub timestamp: Mode,
    pub routing_node: Mode,
    pub sent_time: bool,
}

/// Whether an interceptor sets its value, and whether that replaces the publisher's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    #[default]
    Off,
    IfAbsent,
    Overwrite,
}

impl Interceptors {
    /// The encoded annotations of a message that arrives now at this node; empty if it gets none.
    #[inline]
    pub fn incoming(self, wall_ms: fn() -> u64, node: &str) -> Vec<u8> {
        if (self.timestamp, self.routing_node) == (Mode::Off, Mode::Off) {
            return Vec::new();
        }
        let annotations = Annotations {
            received_ms: (self.timestamp != Mode::Off).then(wall_ms),
            overwrites_timestamp: self.timestamp == Mode::Overwrite,
            routed_by: (self.routing_node != Mode::Off).then(|| node.to_owned()),
            overwrites_routed_by: self.routing_node == Mode::Overwrite,
            ..Annotations::default()
        };
        annotations.encode_to_vec()
    }
}
