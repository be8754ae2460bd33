//! The format of a message that was published with MQTT, and its conversion from and to the other
//! formats.

pub use self::properties::Properties;

pub(crate) mod convert;
pub mod message;
pub mod properties;
pub(crate) mod stored;
pub mod topic;

/// How the names begin that RabbitMQ gives to the queues of MQTT sessions. Policies select sessions by
/// these names.
pub const SESSION_QUEUE_PREFIX: &str = "mqtt-subscription-";

/// The quality of service: how often a message may arrive (MQTT 5, section 4.3).
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    serde::Serialize,
    serde::Deserialize,
)]
#[repr(u8)]
pub enum Qos {
    /// QoS 0: the message is not acknowledged, and may be lost.
    #[default]
    AtMostOnce = 0,
    /// QoS 1: the message is repeated until it is acknowledged.
    AtLeastOnce = 1,
    /// QoS 2: a handshake of four packets prevents both loss and duplicates.
    ExactlyOnce = 2,
}

impl Qos {
    /// The quality of service with this number. Returns `None` if `level` is above 2.
    #[inline]
    pub fn from_level(level: u8) -> Option<Self> {
        match level {
            0 => Some(Self::AtMostOnce),
            1 => Some(Self::AtLeastOnce),
            2 => Some(Self::ExactlyOnce),
            _ => None,
        }
    }
}
