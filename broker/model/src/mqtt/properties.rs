//! The properties of MQTT 5 (section 2.2.2).

use bytes::Bytes;

/// The identifier of Payload Format Indicator.
pub const PAYLOAD_FORMAT: u8 = 0x01;
pub const CONTENT_TYPE: u8 = 0x03;
pub const RESPONSE_TOPIC: u8 = 0x08;
pub const CORRELATION_DATA: u8 = 0x09;
pub const USER_PROPERTY: u8 = 0x26;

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
    /// The encoded properties that pass from a publisher to its subscribers, in their order:
    /// Payload Format Indicator, Content Type, Response Topic, Correlation Data and User Property.
    pub forwarded: Bytes,
}

impl Properties {
    /// The User Properties, in their order.
    pub fn user(&self) -> impl Iterator<Item = (&str, &str)> {
        Forwarded(&self.forwarded).user()
    }
}

/// A view of [`Properties::forwarded`]. Malformed bytes only seem to end early.
#[derive(Clone, Copy, Debug, Default)]
pub struct Forwarded<'a>(pub &'a [u8]);

impl<'a> Forwarded<'a> {
    /// The value of the property with this identifier.
    pub fn get(mut self, id: u8) -> Option<&'a [u8]> {
        std::iter::from_fn(|| self.take())
            .find(|(other, ..)| *other == id)
            .map(|(.., value)| value)
    }

    /// The value of a property that is a string.
    pub fn text(self, id: u8) -> Option<&'a str> {
        str::from_utf8(self.get(id)?).ok()
    }

    /// The User Properties, in their order.
    pub fn user(mut self) -> impl Iterator<Item = (&'a str, &'a str)> {
        let user = std::iter::from_fn(move || self.take()).filter(|(id, ..)| *id == USER_PROPERTY);
        user.filter_map(|(_, name, value)| {
            str::from_utf8(name).ok().zip(str::from_utf8(value).ok())
        })
    }

    /// Takes the next property: its identifier, its name if it is a User Property, and its value.
    fn take(&mut self) -> Option<(u8, &'a [u8], &'a [u8])> {
        let rest = &mut self.0;
        Some(match *rest.split_off_first()? {
            PAYLOAD_FORMAT => (PAYLOAD_FORMAT, &[], rest.split_off(..1)?),
            USER_PROPERTY => (USER_PROPERTY, take_binary(rest)?, take_binary(rest)?),
            id => (id, &[], take_binary(rest)?),
        })
    }
}

/// Appends a property that consists of strings or binaries, unless one of them is too long for
/// MQTT.
pub fn put(out: &mut Vec<u8>, id: u8, parts: &[&[u8]]) {
    if parts.iter().all(|part| u16::try_from(part.len()).is_ok()) {
        out.push(id);
        parts.iter().for_each(|part| put_binary(out, part));
    }
}

/// Appends at most 65,535 bytes with their length.
#[inline]
pub(super) fn put_binary(out: &mut Vec<u8>, bytes: &[u8]) {
    let len = u16::try_from(bytes.len()).unwrap_or(u16::MAX);
    out.extend_from_slice(&len.to_be_bytes());
    out.extend_from_slice(&bytes[..len.into()]);
}

/// Takes a string or a binary, and returns it without its length.
#[inline]
pub fn take_binary<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = u16::from_be_bytes(rest.split_off(..2)?.try_into().ok()?);
    rest.split_off(..usize::from(len))
}

/// Whether a string may have this character. The standard forbids U+0000, and lets a receiver
/// refuse control characters and noncharacters (section 1.5.4). Some clients do, so one such
/// message would disconnect them again and again.
#[inline]
pub fn is_allowed(c: char) -> bool {
    !c.is_control() && !matches!(c, '\u{fdd0}'..='\u{fdef}') && u32::from(c) & 0xfffe != 0xfffe
}

/// The bytes as a string, if MQTT allows it.
#[inline]
pub fn as_text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes)
        .ok()
        .filter(|text| text.chars().all(is_allowed))
}
