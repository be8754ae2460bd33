//! The packets of MQTT 3.1, 3.1.1 and 5, for both directions.

use bytes::{Bytes, BytesMut};
pub use warren_core::mqtt::{Properties, Qos};
use warren_core::output::Sink;

/// The protocol level of CONNECT.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Version {
    V31 = 3,
    #[default]
    V311 = 4,
    V5 = 5,
}

/// A reason code of MQTT 5 (section 2.4). Before version 5, CONNACK and SUBACK encode the nearest code that they have,
/// and decoding them gives the nearest of these.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Code(pub u8);

impl Code {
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

    pub fn is_error(self) -> bool {
        self.0 >= 0x80
    }
}

/// Why a connection has to end.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Fault {
    pub code: Code,
    /// Names what is wrong, for the log and for the Reason String.
    pub text: String,
}

impl Fault {
    pub fn new(code: Code, text: impl Into<String>) -> Self {
        Self { code, text: text.into() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Packet {
    Connect(Box<Connect>),
    ConnAck { is_present: bool, code: Code, properties: Properties },
    Publish(Publish),
    /// These four have a packet id. Their properties are checked and dropped.
    PubAck(u16, Code),
    PubRec(u16, Code),
    PubRel(u16, Code),
    PubComp(u16, Code),
    Subscribe { id: u16, subscription_id: Option<u32>, filters: Vec<(String, Options)> },
    SubAck(u16, Vec<Code>),
    Unsubscribe(u16, Vec<String>),
    UnsubAck(u16, Vec<Code>),
    PingReq,
    PingResp,
    Disconnect(Code, Properties),
    Auth,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Connect {
    pub version: Version,
    pub clean_start: bool,
    pub keep_alive_s: u16,
    /// Whether the client may be sent a Reason String in other packets than CONNACK and DISCONNECT is not kept.
    pub properties: Properties,
    pub client_id: String,
    /// Its `id` is 0.
    pub will: Option<Publish>,
    pub user: Option<String>,
    pub password: Option<Bytes>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Publish {
    /// Empty only with a topic alias.
    pub topic: String,
    pub qos: Qos,
    pub retain: bool,
    pub dup: bool,
    /// The packet id; 0 with QoS 0.
    pub id: u16,
    pub properties: Properties,
    pub payload: Bytes,
}

impl Publish {
    /// The size of the whole packet.
    pub fn encoded_len(&self, version: Version) -> usize {
        todo!()
    }

    /// Appends the packet. The payload is [shared](Sink::share).
    pub fn encode(&self, version: Version, out: &mut impl Sink) {
        todo!()
    }
}

/// The options of a subscription, as the byte in SUBSCRIBE.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options {
    pub qos: Qos,
    pub no_local: bool,
    pub retain_as_published: bool,
    /// 0: a subscription gets the retained messages; 1: only if it is new; 2: never.
    pub retain_handling: u8,
}

impl Options {
    /// `None` if the byte is invalid in version 5.
    pub fn from_byte(byte: u8) -> Option<Self> {
        todo!()
    }

    pub fn to_byte(self) -> u8 {
        todo!()
    }
}

/// The packet type of PUBLISH, and so on: the high four bits of a packet's first byte.
pub mod kind {
    pub const CONNECT: u8 = 1;
    pub const PUBLISH: u8 = 3;
    pub const PUBACK: u8 = 4;
    pub const PUBREC: u8 = 5;
    pub const PUBREL: u8 = 6;
    pub const PUBCOMP: u8 = 7;
    pub const PINGREQ: u8 = 12;
}

/// The size of the whole packet with which `input` begins; `None` until its fixed header is complete. Fails as early as
/// the fixed header shows that the packet is malformed.
pub fn peek_len(input: &[u8]) -> Result<Option<usize>, Fault> {
    todo!()
}

/// The version that a complete CONNECT names, even if the rest is malformed; `None` if it names no known one.
pub fn peek_version(packet: &[u8]) -> Option<Version> {
    todo!()
}

/// The name and the filter of `$share/NAME/FILTER`; `None` for a filter that is not shared. It must be valid.
pub fn split_shared(filter: &str) -> Option<(&str, &str)> {
    todo!()
}

impl Packet {
    /// Removes the first packet from `input`; `None` until it is complete. A CONNECT is read by its own version. Checks all
    /// rules that need no knowledge of the connection or of the direction, including those for topics, filters and shared
    /// subscriptions. Reserves no memory for what has not arrived.
    pub fn decode(input: &mut BytesMut, version: Version) -> Result<Option<Self>, Fault> {
        todo!()
    }

    /// Appends the packet. What the version lacks is left out.
    pub fn encode(&self, version: Version, out: &mut impl Sink) {
        todo!()
    }
}
