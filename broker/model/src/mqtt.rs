//! The format of a message that was published with MQTT, and its conversion from and to the other
//! formats.

pub use self::properties::Properties;

pub(crate) mod convert;
pub mod message;
pub mod properties;
pub(crate) mod stored;
pub mod topic;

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
    #[default]
    AtMostOnce = 0,
    AtLeastOnce = 1,
    ExactlyOnce = 2,
}

impl Qos {
    /// `None` above 2.
    #[inline]
    pub fn of(level: u8) -> Option<Self> {
        [Self::AtMostOnce, Self::AtLeastOnce, Self::ExactlyOnce]
            .get(usize::from(level))
            .copied()
    }
}
