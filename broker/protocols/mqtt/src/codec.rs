//! The packets of MQTT 3.1, 3.1.1 and 5, for both directions.
//!
//! Decoding is strict. What the standard calls a malformed packet fails with
//! [`ReasonCode::MALFORMED`], and any other broken rule with [`ReasonCode::PROTOCOL_ERROR`], unless
//! it has a code of its own. Neither decoding nor encoding panics.

use bytes::{Bytes, BytesMut};
pub use warren_model::mqtt::{Properties, Qos};
use warren_model::output::Sink;

mod decode;
mod encode;

/// The size of the largest packet that a fixed header can announce: five bytes of header, and the
/// highest Remaining Length.
pub const PACKET_LEN_MAX: usize = 5 + 0x0fff_ffff;

/// The protocol level of CONNECT.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Version {
    V31 = 3,
    #[default]
    V311 = 4,
    V5 = 5,
}

impl Version {
    /// The protocol name in CONNECT.
    fn protocol_name(self) -> &'static str {
        if self == Self::V31 { "MQIsdp" } else { "MQTT" }
    }
}

/// A reason code of MQTT 5 (section 2.4). Before version 5, CONNACK and SUBACK have their own
/// return codes. Encoding chooses the nearest return code, and decoding the nearest reason code.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReasonCode(pub u8);

impl ReasonCode {
    pub const SUCCESS: Self = Self(0x00);
    pub const DISCONNECT_WITH_WILL: Self = Self(0x04);
    pub const NO_SUBSCRIBERS: Self = Self(0x10);
    pub const NO_SUBSCRIPTION: Self = Self(0x11);
    pub const UNSPECIFIED: Self = Self(0x80);
    pub const MALFORMED: Self = Self(0x81);
    pub const PROTOCOL_ERROR: Self = Self(0x82);
    pub const IMPLEMENTATION_ERROR: Self = Self(0x83);
    pub const UNSUPPORTED_VERSION: Self = Self(0x84);
    pub const INVALID_CLIENT_ID: Self = Self(0x85);
    pub const BAD_CREDENTIALS: Self = Self(0x86);
    pub const NOT_AUTHORIZED: Self = Self(0x87);
    pub const UNAVAILABLE: Self = Self(0x88);
    pub const SHUTTING_DOWN: Self = Self(0x8b);
    pub const BAD_AUTHENTICATION_METHOD: Self = Self(0x8c);
    pub const KEEP_ALIVE_TIMEOUT: Self = Self(0x8d);
    pub const TAKEN_OVER: Self = Self(0x8e);
    pub const INVALID_FILTER: Self = Self(0x8f);
    pub const INVALID_TOPIC: Self = Self(0x90);
    pub const UNKNOWN_PACKET_ID: Self = Self(0x92);
    pub const RECEIVE_MAX_EXCEEDED: Self = Self(0x93);
    pub const INVALID_ALIAS: Self = Self(0x94);
    pub const PACKET_TOO_LARGE: Self = Self(0x95);
    pub const QUOTA_EXCEEDED: Self = Self(0x97);
    pub const ADMINISTRATIVE_ACTION: Self = Self(0x98);
    pub const CONNECT_TIME_EXCEEDED: Self = Self(0xa0);

    /// Whether the code reports a failure, as all from 0x80 on do.
    pub fn is_error(self) -> bool {
        self.0 >= 0x80
    }
}

/// An error with its MQTT reason code. It ends the connection, or refuses one filter of a SUBSCRIBE
/// or an UNSUBSCRIBE.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct MqttError {
    pub code: ReasonCode,
    /// Names what is wrong, for the log and for the Reason String.
    pub text: String,
}

impl MqttError {
    pub fn new(code: ReasonCode, text: impl Into<String>) -> Self {
        Self {
            code,
            text: text.into(),
        }
    }
}

/// An MQTT control packet. A `u16` in a variant is the packet id. The properties of
/// acknowledgements are checked and dropped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Packet {
    Connect(Box<Connect>),
    ConnAck {
        is_session_present: bool,
        code: ReasonCode,
        properties: Properties,
    },
    Publish(Publish),
    PubAck(u16, ReasonCode),
    PubRec(u16, ReasonCode),
    PubRel(u16, ReasonCode),
    PubComp(u16, ReasonCode),
    Subscribe {
        packet_id: u16,
        subscription_id: Option<u32>,
        filters: Vec<(String, SubscriptionOptions)>,
    },
    SubAck(u16, Vec<ReasonCode>),
    Unsubscribe(u16, Vec<String>),
    UnsubAck(u16, Vec<ReasonCode>),
    PingReq,
    PingResp,
    Disconnect(ReasonCode, Properties),
    Auth,
}

/// The contents of a CONNECT packet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Connect {
    pub version: Version,
    /// Whether the client is a mosquitto bridge, which says so by a flag in the protocol level.
    pub is_mosquitto_bridge: bool,
    pub clean_start: bool,
    pub keep_alive_s: u16,
    /// Request Problem Information and Request Response Information are checked and dropped.
    pub properties: Properties,
    pub client_id: String,
    /// The will, as a PUBLISH whose packet id is 0.
    pub will: Option<Publish>,
    pub user: Option<String>,
    pub password: Option<Bytes>,
}

/// The contents of a PUBLISH packet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Publish {
    /// Empty only with a topic alias.
    pub topic: String,
    pub qos: Qos,
    pub retain: bool,
    pub dup: bool,
    /// The packet id; 0 with QoS 0.
    pub packet_id: u16,
    pub properties: Properties,
    pub payload: Bytes,
}

impl Publish {
    /// The size of the whole packet. A packet above [`PACKET_LEN_MAX`] must not be sent.
    pub fn encoded_len(&self, version: Version) -> usize {
        encode::publish_len(self, version)
    }

    /// Appends the packet. The payload is [shared](Sink::append_shared).
    pub fn encode(&self, version: Version, out: &mut impl Sink) {
        encode::write_publish(self, version, out);
    }
}

/// The bit of CONNECT's protocol level by which a bridge of mosquitto identifies itself.
const MOSQUITTO_BRIDGE_FLAG: u8 = 0x80;

/// The Connect Flags (MQTT 5, section 3.1.2.3).
mod connect_flag {
    pub(super) const RESERVED: u8 = 0x01;
    pub(super) const CLEAN_START: u8 = 0x02;
    pub(super) const WILL: u8 = 0x04;
    pub(super) const WILL_QOS: u8 = 0x18;
    pub(super) const WILL_QOS_SHIFT: u32 = 3;
    pub(super) const WILL_RETAIN: u8 = 0x20;
    pub(super) const PASSWORD: u8 = 0x40;
    pub(super) const USER_NAME: u8 = 0x80;
}

/// The low four bits of a packet's first byte, with the meanings that they have in PUBLISH.
mod header_flag {
    pub(super) const MASK: u8 = 0x0f;
    pub(super) const RETAIN: u8 = 0x01;
    pub(super) const QOS: u8 = 0x06;
    pub(super) const QOS_SHIFT: u32 = 1;
    pub(super) const DUP: u8 = 0x08;
}

/// The options of a subscription, as the byte in SUBSCRIBE.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SubscriptionOptions {
    pub qos: Qos,
    pub no_local: bool,
    pub retain_as_published: bool,
    /// 0: a subscription gets the retained messages; 1: only if it is new; 2: never.
    pub retain_handling: u8,
}

impl SubscriptionOptions {
    /// The Retain Handling with which a subscription gets the retained messages.
    pub const SEND_RETAINED_ALWAYS: u8 = 0;
    /// The Retain Handling with which a subscription gets the retained messages unless it replaces
    /// another one.
    pub const SEND_RETAINED_IF_NEW: u8 = 1;
    /// The Retain Handling with which a subscription gets no retained messages.
    pub const SEND_RETAINED_NEVER: u8 = 2;

    const QOS_MASK: u8 = 0b11;
    const NO_LOCAL_BIT: u8 = 1 << 2;
    const RETAIN_AS_PUBLISHED_BIT: u8 = 1 << 3;
    const RETAIN_HANDLING_SHIFT: u32 = 4;

    /// Reads the Subscription Options (MQTT 5, section 3.8.3.1); `None` if the byte is invalid in
    /// version 5.
    pub fn from_byte(byte: u8) -> Option<Self> {
        let qos = Qos::from_level(byte & Self::QOS_MASK)?;
        let retain_handling = byte >> Self::RETAIN_HANDLING_SHIFT;
        if retain_handling > Self::SEND_RETAINED_NEVER {
            return None;
        }
        Some(Self {
            qos,
            no_local: byte & Self::NO_LOCAL_BIT != 0,
            retain_as_published: byte & Self::RETAIN_AS_PUBLISHED_BIT != 0,
            retain_handling,
        })
    }

    /// The byte that has these options in SUBSCRIBE.
    pub fn to_byte(self) -> u8 {
        let mut byte = self.qos as u8 | (self.retain_handling << Self::RETAIN_HANDLING_SHIFT);
        if self.no_local {
            byte |= Self::NO_LOCAL_BIT;
        }
        if self.retain_as_published {
            byte |= Self::RETAIN_AS_PUBLISHED_BIT;
        }
        byte
    }

    /// Whether a subscription with these options gets the retained messages. `is_new` is false if
    /// it replaces one with the same filter.
    pub fn wants_retained(self, is_new: bool) -> bool {
        match self.retain_handling {
            Self::SEND_RETAINED_ALWAYS => true,
            Self::SEND_RETAINED_IF_NEW => is_new,
            _ => false,
        }
    }
}

/// The packet types: the high four bits of a packet's first byte.
pub mod kind {
    pub const CONNECT: u8 = 1;
    pub const CONNACK: u8 = 2;
    pub const PUBLISH: u8 = 3;
    pub const PUBACK: u8 = 4;
    pub const PUBREC: u8 = 5;
    pub const PUBREL: u8 = 6;
    pub const PUBCOMP: u8 = 7;
    pub const SUBSCRIBE: u8 = 8;
    pub const SUBACK: u8 = 9;
    pub const UNSUBSCRIBE: u8 = 10;
    pub const UNSUBACK: u8 = 11;
    pub const PINGREQ: u8 = 12;
    pub const PINGRESP: u8 = 13;
    pub const DISCONNECT: u8 = 14;
    pub const AUTH: u8 = 15;
}

/// The identifiers of the properties (MQTT 5, section 2.2.2.2).
mod property {
    pub(super) use warren_model::mqtt::properties::{
        CONTENT_TYPE, CORRELATION_DATA, PAYLOAD_FORMAT, RESPONSE_TOPIC, USER_PROPERTY,
    };

    pub(super) const MESSAGE_EXPIRY: u8 = 0x02;
    pub(super) const SUBSCRIPTION_ID: u8 = 0x0b;
    pub(super) const SESSION_EXPIRY: u8 = 0x11;
    pub(super) const ASSIGNED_CLIENT_ID: u8 = 0x12;
    pub(super) const SERVER_KEEP_ALIVE: u8 = 0x13;
    pub(super) const AUTHENTICATION_METHOD: u8 = 0x15;
    pub(super) const AUTHENTICATION_DATA: u8 = 0x16;
    pub(super) const REQUEST_PROBLEM_INFORMATION: u8 = 0x17;
    pub(super) const WILL_DELAY: u8 = 0x18;
    pub(super) const REQUEST_RESPONSE_INFORMATION: u8 = 0x19;
    pub(super) const RESPONSE_INFORMATION: u8 = 0x1a;
    pub(super) const SERVER_REFERENCE: u8 = 0x1c;
    pub(super) const REASON_STRING: u8 = 0x1f;
    pub(super) const RECEIVE_MAX: u8 = 0x21;
    pub(super) const TOPIC_ALIAS_MAX: u8 = 0x22;
    pub(super) const TOPIC_ALIAS: u8 = 0x23;
    pub(super) const QOS_MAX: u8 = 0x24;
    pub(super) const RETAIN_AVAILABLE: u8 = 0x25;
    pub(super) const PACKET_SIZE_MAX: u8 = 0x27;
    pub(super) const WILDCARDS_AVAILABLE: u8 = 0x28;
    pub(super) const SHARED_SUBSCRIPTIONS_AVAILABLE: u8 = 0x2a;
}

/// The return codes of CONNACK before version 5, as reason codes.
const V3_CONNACK_RETURN_CODES: [ReasonCode; 6] = [
    ReasonCode::SUCCESS,
    ReasonCode::UNSUPPORTED_VERSION,
    ReasonCode::INVALID_CLIENT_ID,
    ReasonCode::UNAVAILABLE,
    ReasonCode::BAD_CREDENTIALS,
    ReasonCode::NOT_AUTHORIZED,
];

/// The flags that the fixed header of this packet type must have, unless it is PUBLISH.
fn required_header_flags(kind: u8) -> u8 {
    if matches!(kind, kind::PUBREL | kind::SUBSCRIBE | kind::UNSUBSCRIBE) {
        0b0010
    } else {
        0
    }
}

/// The size of the whole packet with which `input` begins; `None` until its fixed header is
/// complete. Fails as early as the fixed header shows that the packet is malformed.
pub fn peek_packet_len(input: &[u8]) -> Result<Option<usize>, MqttError> {
    let header = decode::peek_fixed_header(input)?;
    Ok(header.map(|header| header.packet_len()))
}

/// The version that a complete CONNECT names, even if the rest is malformed; `None` if it names no
/// known one.
pub fn peek_version(packet: &[u8]) -> Option<Version> {
    let header = decode::peek_fixed_header(packet).ok()??;
    decode::peek_connect_version(packet.get(header.len..)?)
}

/// Splits the valid filter `$share/NAME/FILTER` into its name and its filter; `None` for a filter
/// that is not shared.
pub fn split_shared_filter(filter: &str) -> Option<(&str, &str)> {
    filter.strip_prefix("$share/")?.split_once('/')
}

impl Packet {
    /// Removes the first packet from `input`; `None` until it is complete. A CONNECT is read by its
    /// own version. Checks all rules that need no knowledge of the connection or of the direction,
    /// including those for topics, filters and shared subscriptions. Reserves no memory for what
    /// has not arrived.
    pub fn decode(input: &mut BytesMut, version: Version) -> Result<Option<Self>, MqttError> {
        let Some(header) = decode::peek_fixed_header(input)? else {
            return Ok(None);
        };
        if input.len() < header.packet_len() {
            return Ok(None);
        }
        let packet = input.split_to(header.packet_len());
        decode::decode_packet(packet, header.len, version).map(Some)
    }

    /// The size of the whole packet.
    pub fn encoded_len(&self, version: Version) -> usize {
        match self {
            Self::Publish(publish) => publish.encoded_len(version),
            _ => encode::packet_len(self, version),
        }
    }

    /// Appends the packet. What the version lacks is left out.
    pub fn encode(&self, version: Version, out: &mut impl Sink) {
        encode::write_packet(self, version, out);
    }
}

#[cfg(test)]
mod tests;
