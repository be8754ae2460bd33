//! Converts between MQTT's topics and AMQP's routing keys.

/// How topics become routing keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mapping {
    /// As in RabbitMQ: `/` and `.` both become `.`, which comes back as `/`.
    #[default]
    Plain,
    /// Like `Plain`, but the dot of a first level such as `spBv1.0` is `___` in the routing key.
    Sparkplug,
    /// Every topic comes back as it was: `.`, `*` and `%` are percent-encoded in the routing key.
    Exact,
}

impl Mapping {
    /// The routing key of a valid topic, or the binding key of a valid filter. `None` if it has more than 255 bytes.
    pub fn routing_key(self, topic: &str) -> Option<String> {
        todo!()
    }

    /// Replaces `topic` with the topic of a message with this routing key. That is a valid topic unless it is empty:
    /// `+`, `#` and U+0000 are percent-encoded. `*` stays.
    pub fn topic(self, routing_key: &str, topic: &mut String) {
        todo!()
    }
}
