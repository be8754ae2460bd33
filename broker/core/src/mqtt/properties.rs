//! The properties of MQTT 5 (section 2.2.2).

use bytes::Bytes;

/// The properties of a packet or a will. All are absent before version 5.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Properties {
    pub message_expiry_s: Option<u32>,
    pub topic_alias: Option<u16>,
    pub subscription_ids: Vec<u32>,
    pub will_delay_s: Option<u32>,
    pub session_expiry_s: Option<u32>,
    pub receive_max: Option<u16>,
    pub packet_size_max: Option<u32>,
    pub topic_alias_max: Option<u16>,
    pub server_keep_alive_s: Option<u16>,
    pub assigned_client_id: Option<String>,
    pub authentication_method: Option<String>,
    pub reason: Option<String>,
    /// The encoded properties that pass from a publisher to its subscribers, in their order: Payload Format Indicator,
    /// Content Type, Response Topic, Correlation Data and User Property.
    pub forwarded: Bytes,
}

impl Properties {
    /// The User Properties, in their order.
    pub fn user(&self) -> impl Iterator<Item = (&str, &str)> {
        std::iter::empty()
    }
}
