//! The properties of MQTT 5 (section 2.2.2).

use bytes::Bytes;

/// The identifier of the property Payload Format Indicator.
pub const PAYLOAD_FORMAT: u8 = 0x01;
/// The identifier of the property Content Type.
pub const CONTENT_TYPE: u8 = 0x03;
/// The identifier of the property Response Topic.
pub const RESPONSE_TOPIC: u8 = 0x08;
/// The identifier of the property Correlation Data.
pub const CORRELATION_DATA: u8 = 0x09;
/// The identifier of a User Property, which is a name and a value.
pub const USER_PROPERTY: u8 = 0x26;

/// The properties of a packet or a will. All are absent before version 5.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Properties {
    /// Message Expiry Interval: the message's lifetime in seconds.
    pub message_expiry_s: Option<u32>,
    /// Topic Alias: a number that stands for a topic on this connection.
    pub topic_alias: Option<u16>,
    /// Subscription Identifiers: a new subscription's own, or those that a delivered message
    /// matches.
    pub subscription_ids: Vec<u32>,
    /// Will Delay Interval: the seconds between the end of a connection and the publication of its
    /// will.
    pub will_delay_s: Option<u32>,
    /// Session Expiry Interval: the seconds for which a session outlives its connection.
    pub session_expiry_s: Option<u32>,
    /// Receive Maximum: how many unacknowledged messages of QoS 1 and 2 the packet's sender
    /// accepts.
    pub receive_max: Option<u16>,
    /// Maximum Packet Size: the largest packet that the packet's sender accepts, in bytes.
    pub packet_size_max: Option<u32>,
    /// Topic Alias Maximum: the highest alias that the packet's sender accepts.
    pub topic_alias_max: Option<u16>,
    /// Server Keep Alive: the interval in seconds that the client must use instead of its own.
    pub server_keep_alive_s: Option<u16>,
    /// Assigned Client Identifier: the id that the broker has chosen for a client without one.
    pub assigned_client_id: Option<String>,
    /// Authentication Method: the name of a method of enhanced authentication.
    pub authentication_method: Option<String>,
    /// Reason String: an explanation for people.
    pub reason: Option<String>,
    /// The encoded properties that pass from a publisher to its subscribers, in their order:
    /// Payload Format Indicator, Content Type, Response Topic, Correlation Data and User Property.
    pub forwarded: Bytes,
}

impl Properties {
    /// The User Properties, in their order.
    pub fn user_properties(&self) -> impl Iterator<Item = (&str, &str)> {
        ForwardedProperties(&self.forwarded).user_properties()
    }
}

/// A view of the encoded properties in [`Properties::forwarded`]. Reading stops without an error at
/// the first malformed one.
#[derive(Clone, Copy, Debug, Default)]
pub struct ForwardedProperties<'a>(pub &'a [u8]);

/// One property in [`ForwardedProperties`].
struct EncodedProperty<'a> {
    id: u8,
    /// The name of a User Property; empty for all other properties.
    name: &'a [u8],
    value: &'a [u8],
}

impl<'a> ForwardedProperties<'a> {
    /// The value of the first property with the identifier `id`.
    pub fn get(self, id: u8) -> Option<&'a [u8]> {
        let property = self.iter().find(|property| property.id == id)?;
        Some(property.value)
    }

    /// The value of the first property with the identifier `id`, if it is UTF-8.
    pub fn get_text(self, id: u8) -> Option<&'a str> {
        str::from_utf8(self.get(id)?).ok()
    }

    /// The names and values of the User Properties, in their order.
    pub fn user_properties(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        let user_properties = self.iter().filter(|property| property.id == USER_PROPERTY);
        user_properties.filter_map(|property| {
            let name = str::from_utf8(property.name).ok()?;
            let value = str::from_utf8(property.value).ok()?;
            Some((name, value))
        })
    }

    fn iter(self) -> impl Iterator<Item = EncodedProperty<'a>> {
        let mut input = self.0;
        std::iter::from_fn(move || take_property(&mut input))
    }
}

/// Takes one encoded property off the front of `input`. It must be one of those that pass from a
/// publisher to subscribers.
fn take_property<'a>(input: &mut &'a [u8]) -> Option<EncodedProperty<'a>> {
    let id = *input.split_off_first()?;
    let name = if id == USER_PROPERTY {
        take_binary(input)?
    } else {
        &[]
    };
    let value = if id == PAYLOAD_FORMAT {
        input.split_off(..1)?
    } else {
        take_binary(input)?
    };
    Some(EncodedProperty { id, name, value })
}

/// Appends a property that consists of strings or binaries, unless one of them is too long for
/// MQTT.
pub fn put_property(out: &mut Vec<u8>, id: u8, parts: &[&[u8]]) {
    if parts.iter().all(|part| u16::try_from(part.len()).is_ok()) {
        out.push(id);
        for part in parts {
            put_binary(out, part);
        }
    }
}

/// Appends a two-byte length and `bytes`, cut to 65,535 bytes if they are longer.
#[inline]
pub(super) fn put_binary(out: &mut Vec<u8>, bytes: &[u8]) {
    let len = u16::try_from(bytes.len()).unwrap_or(u16::MAX);
    out.extend_from_slice(&len.to_be_bytes());
    out.extend_from_slice(&bytes[..len.into()]);
}

/// Takes a string or a binary off the front of `input`, and returns it without its length prefix.
/// Returns `None` if `input` ends too early.
#[inline]
pub fn take_binary<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = u16::from_be_bytes(input.split_off(..2)?.try_into().ok()?);
    input.split_off(..usize::from(len))
}

/// Whether an MQTT string may have this character. The standard forbids U+0000, and lets a receiver
/// refuse control characters and noncharacters (section 1.5.4). Some clients refuse them by
/// disconnecting, and would do so on every redelivery of such a message.
#[inline]
pub fn is_allowed_in_string(character: char) -> bool {
    // The last two code points of each Unicode plane are noncharacters too.
    let ends_plane = u32::from(character) & 0xfffe == 0xfffe;
    let is_noncharacter = matches!(character, '\u{fdd0}'..='\u{fdef}') || ends_plane;
    !character.is_control() && !is_noncharacter
}

/// The bytes as a string, if MQTT allows it.
#[inline]
pub fn as_mqtt_string(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes)
        .ok()
        .filter(|text| text.chars().all(is_allowed_in_string))
}
