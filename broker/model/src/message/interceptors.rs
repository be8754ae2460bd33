//! RabbitMQ's message interceptors: they tell consumers when a message arrived, at which node, and
//! when it was sent.
//!
//! The arrival is stored in the message's [`Annotations`], so the publisher's bytes stay as they
//! are.

use prost::Message as _;
use warren_proto::queue::Annotations;

/// The header with the time of arrival for AMQP 0-9-1 consumers, in milliseconds.
pub(super) const ARRIVAL_TIME_HEADER: &str = "timestamp_in_ms";
/// The annotation with the time of arrival for AMQP 1.0 consumers.
pub(crate) const RECEIVED_TIME_ANNOTATION: &str = "x-opt-rabbitmq-received-time";
/// The header or annotation with the name of the node at which a message arrived.
pub(crate) const ROUTED_BY_HEADER: &str = "x-routed-by";
/// The header or annotation with the time of a delivery, in milliseconds.
pub(crate) const SENT_TIME_HEADER: &str = "x-opt-rabbitmq-sent-time";

/// The message interceptors that are enabled on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Interceptors {
    /// Records when a message arrived.
    pub timestamp: Mode,
    /// Records at which node a message arrived.
    pub routing_node: Mode,
    /// Whether each delivery carries the time at which it was sent.
    pub sent_time: bool,
}

/// Whether an interceptor sets its value, and whether that replaces the publisher's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// The interceptor is disabled.
    #[default]
    Off,
    /// The interceptor sets its value unless the publisher has set one.
    IfAbsent,
    /// The interceptor's value replaces the publisher's.
    Overwrite,
}

impl Interceptors {
    /// The encoded annotations of a message that arrives now at this node; empty if it gets none.
    #[inline]
    pub fn encode_arrival_annotations(self, wall_ms: fn() -> u64, node: &str) -> Vec<u8> {
        if self.timestamp == Mode::Off && self.routing_node == Mode::Off {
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
