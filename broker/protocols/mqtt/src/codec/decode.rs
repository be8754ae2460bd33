//! Reads and checks packets.

use bytes::{Buf as _, Bytes, BytesMut};
use warren_model::mqtt::properties::{as_text, take_binary};

use super::kind::*;
use super::property::*;
use super::{
    BRIDGE_FLAG, Code, Connect, Fault, Options, Packet, Properties, Publish, Qos, RETURN_CODES,
    Version, fixed_flags, split_shared,
};

type Result<T> = std::result::Result<T, Fault>;

/// Stands for a will where a packet type is expected. No packet has this type.
const WILL: u8 = 0;

#[cold]
fn malformed(text: impl Into<String>) -> Fault {
    Fault::new(Code::MALFORMED, text)
}

#[cold]
fn truncated() -> Fault {
    malformed("the packet ends inside a field")
}

/// Fails with a malformed packet unless `holds`.
fn form(holds: bool, text: &str) -> Result<()> {
    if holds { Ok(()) } else { Err(malformed(text)) }
}

/// Fails with a protocol error unless `holds`.
fn rule(holds: bool, text: &str) -> Result<()> {
    if holds {
        Ok(())
    } else {
        Err(Fault::new(Code::PROTOCOL_ERROR, text))
    }
}

/// The size and the value of the variable byte integer with which `input` begins; `None` if it is
/// incomplete.
fn varint(input: &[u8]) -> Result<Option<(usize, usize)>> {
    let mut value = 0;
    for (at, byte) in input.iter().take(4).enumerate() {
        value |= usize::from(byte & 0x7f) << (7 * at);
        if byte & 0x80 == 0 {
            return Ok(Some((at + 1, value)));
        }
    }
    form(
        input.len() < 4,
        "a variable byte integer has more than four bytes",
    )
    .map(|()| None)
}

/// The sizes of the fixed header and of the rest of the packet; `None` until the fixed header is
/// complete.
pub(super) fn fixed_header(input: &[u8]) -> Result<Option<(usize, usize)>> {
    let Some((first, rest)) = input.split_first() else {
        return Ok(None);
    };
    let kind = first >> 4;
    let flags = first & 15;
    rule(kind != 0, "packet type 0 is reserved")?;
    let is_valid = match kind {
        PUBLISH => flags & 6 != 6 && flags & 14 != 8,
        // Version 3.1 ignores the flags of CONNECT.
        CONNECT => true,
        // Version 3.1 sets the DUP flag when it repeats these packets.
        PUBREL | SUBSCRIBE | UNSUBSCRIBE => flags & 7 == 2,
        _ => flags == 0,
    };
    form(is_valid, "the fixed header has invalid flags")?;
    let Some((size, len)) = varint(rest)? else {
        return Ok(None);
    };
    form(
        len == 0 || !matches!(kind, PINGREQ | PINGRESP),
        "a ping has contents",
    )?;
    Ok(Some((1 + size, len)))
}

/// The version that the start of CONNECT's variable header names.
pub(super) fn version(body: &[u8]) -> Option<Version> {
    Reader {
        rest: body,
        version: Version::V311,
    }
    .protocol()
    .ok()
    .map(|(version, _)| version)
}

/// Decodes a complete packet whose fixed header has been checked.
pub(super) fn packet(packet: BytesMut, header_len: usize, version: Version) -> Result<Packet> {
    let kind = packet[0] >> 4;
    let flags = packet[0] & 15;
    let mut reader = Reader {
        rest: &packet[header_len..],
        version,
    };
    if version == Version::V5 {
        Reader {
            rest: &packet[1..],
            version,
        }
        .varint()?;
    }
    if kind == PUBLISH {
        let publish = reader.publish(flags)?;
        let payload_at = packet.len() - reader.rest.len();
        let mut payload = packet.freeze();
        payload.advance(payload_at);
        return Ok(Packet::Publish(Publish { payload, ..publish }));
    }
    let decoded = reader.packet(kind)?;
    form(
        flags == fixed_flags(kind) || reader.version == Version::V31,
        "the fixed header has invalid flags",
    )?;
    form(
        reader.rest.is_empty(),
        "the packet has bytes after its last field",
    )?;
    Ok(decoded)
}

struct Reader<'a> {
    rest: &'a [u8],
    version: Version,
}

impl<'a> Reader<'a> {
    fn packet(&mut self, kind: u8) -> Result<Packet> {
        Ok(match kind {
            CONNECT => Packet::Connect(Box::new(self.connect()?)),
            CONNACK => self.connack()?,
            PUBACK => Packet::PubAck(self.id()?, self.outcome(kind)?.0),
            PUBREC => Packet::PubRec(self.id()?, self.outcome(kind)?.0),
            PUBREL => Packet::PubRel(self.id()?, self.outcome(kind)?.0),
            PUBCOMP => Packet::PubComp(self.id()?, self.outcome(kind)?.0),
            SUBSCRIBE => Packet::Subscribe {
                id: self.id()?,
                subscription_id: self.properties(kind)?.subscription_ids.pop(),
                filters: self.list(Self::subscription)?,
            },
            UNSUBACK if self.version < Version::V5 => Packet::UnsubAck(self.id()?, Vec::new()),
            SUBACK | UNSUBSCRIBE | UNSUBACK => {
                let id = self.id()?;
                self.properties(kind)?;
                match kind {
                    SUBACK => Packet::SubAck(id, self.list(|reader| reader.code(kind))?),
                    UNSUBACK => Packet::UnsubAck(id, self.list(|reader| reader.code(kind))?),
                    _ => Packet::Unsubscribe(id, self.list(Self::filter)?),
                }
            }
            PINGREQ => Packet::PingReq,
            PINGRESP => Packet::PingResp,
            DISCONNECT => self
                .outcome(kind)
                .map(|(code, properties)| Packet::Disconnect(code, properties))?,
            _ => {
                rule(self.version == Version::V5, "packet type 15 is reserved")?;
                self.outcome(kind).map(|_| Packet::Auth)?
            }
        })
    }

    /// The version, and whether the client is a bridge.
    fn protocol(&mut self) -> Result<(Version, bool)> {
        let name = self.binary()?;
        let level = self.byte()?;
        rule(
            matches!(name, b"MQTT" | b"MQIsdp"),
            "the protocol name is not MQTT",
        )?;
        let is_bridge = matches!(level ^ BRIDGE_FLAG, 3 | 4);
        let number = if is_bridge {
            level ^ BRIDGE_FLAG
        } else {
            level
        };
        let is_named =
            |version: &Version| *version as u8 == number && version.name().as_bytes() == name;
        let known = [Version::V31, Version::V311, Version::V5]
            .into_iter()
            .find(is_named)
            .map(|it| (it, is_bridge));
        known.ok_or_else(|| {
            Fault::new(
                Code::UNSUPPORTED_VERSION,
                format!("protocol level {level} is not supported"),
            )
        })
    }

    fn connect(&mut self) -> Result<Connect> {
        let is_bridge;
        (self.version, is_bridge) = self.protocol()?;
        let flags = self.byte()?;
        let has = |flag: u8| flags & flag != 0;
        form(
            !has(0x01) || self.version == Version::V31,
            "the reserved flag of CONNECT is set",
        )?;
        form(
            has(0x04) || !has(0x38),
            "CONNECT has the flags of a will, but no will",
        )?;
        form(
            has(0x80) || !has(0x40) || self.version == Version::V5,
            "CONNECT has a password, but no user name",
        )?;
        let qos = Qos::from_level(flags >> 3 & 3).ok_or_else(|| malformed("the will has QoS 3"))?;
        // The will and the password are copied, so that they do not keep the socket's read buffer
        // in memory.
        let will = |reader: &mut Self| -> Result<Publish> {
            let properties = reader.properties(WILL)?;
            let topic = reader.topic()?.to_owned();
            rule(!topic.is_empty(), "the will's topic is empty")?;
            let payload = Bytes::copy_from_slice(reader.binary()?);
            Ok(Publish {
                topic,
                qos,
                retain: has(0x20),
                properties,
                payload,
                ..Publish::default()
            })
        };
        Ok(Connect {
            version: self.version,
            is_bridge,
            clean_start: has(0x02),
            keep_alive_s: self.u16()?,
            properties: self.properties(CONNECT)?,
            client_id: self.text()?.to_owned(),
            will: has(0x04).then(|| will(self)).transpose()?,
            user: has(0x80)
                .then(|| self.text().map(str::to_owned))
                .transpose()?,
            password: has(0x40)
                .then(|| self.binary().map(Bytes::copy_from_slice))
                .transpose()?,
        })
    }

    fn connack(&mut self) -> Result<Packet> {
        let flags = self.byte()?;
        form(flags <= 1, "a reserved flag of CONNACK is set")?;
        let code = match self.version {
            Version::V5 => self.code(CONNACK)?,
            _ => *RETURN_CODES
                .get(usize::from(self.byte()?))
                .ok_or_else(|| malformed("unknown return code"))?,
        };
        Ok(Packet::ConnAck {
            is_present: flags == 1,
            code,
            properties: self.properties(CONNACK)?,
        })
    }

    /// Reads all but the payload.
    fn publish(&mut self, flags: u8) -> Result<Publish> {
        let topic = self.topic()?.to_owned();
        let qos = Qos::from_level(flags >> 1 & 3).unwrap_or_default();
        let id = if qos == Qos::AtMostOnce {
            0
        } else {
            self.id()?
        };
        let properties = self.properties(PUBLISH)?;
        rule(
            !topic.is_empty() || properties.topic_alias.is_some(),
            "the topic is empty, and there is no alias",
        )?;
        Ok(Publish {
            topic,
            qos,
            retain: flags & 1 != 0,
            dup: flags & 8 != 0,
            id,
            properties,
            payload: Bytes::new(),
        })
    }

    fn subscription(&mut self) -> Result<(String, Options)> {
        let filter = self.filter()?;
        let byte = self.byte()?;
        let reserved = if self.version == Version::V5 {
            0xc0
        } else {
            0xfc
        };
        form(
            byte & reserved == 0,
            "a reserved subscription option is set",
        )?;
        let options = Options::from_byte(byte);
        rule(
            options.is_some(),
            "a subscription has QoS 3 or Retain Handling 3",
        )?;
        let options = options.unwrap_or_default();
        rule(
            !options.no_local || split_shared(&filter).is_none(),
            "a shared subscription has No Local",
        )?;
        Ok((filter, options))
    }

    /// Reads one or more items, up to the end of the packet.
    fn list<T>(&mut self, item: impl Fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        rule(!self.rest.is_empty(), "the packet names no topic filter")?;
        std::iter::from_fn(|| (!self.rest.is_empty()).then(|| item(self))).collect()
    }

    /// Reads a reason code and properties, which may be left out from the end.
    fn outcome(&mut self, kind: u8) -> Result<(Code, Properties)> {
        if self.version < Version::V5 || self.rest.is_empty() {
            return Ok(Default::default());
        }
        Ok((
            self.code(kind)?,
            if self.rest.is_empty() {
                Properties::default()
            } else {
                self.properties(kind)?
            },
        ))
    }

    fn code(&mut self, kind: u8) -> Result<Code> {
        let code = self.byte()?;
        let is_valid = match kind {
            CONNACK => {
                matches!(code, 0 | 0x80..=0x8a | 0x8c | 0x90 | 0x95 | 0x97 | 0x99..=0x9d | 0x9f)
            }
            PUBACK | PUBREC => matches!(
                code,
                0 | 0x10 | 0x80 | 0x83 | 0x87 | 0x90 | 0x91 | 0x97 | 0x99
            ),
            PUBREL | PUBCOMP => matches!(code, 0 | 0x92),
            SUBACK if self.version < Version::V5 => matches!(code, 0..=2 | 0x80),
            SUBACK => matches!(
                code,
                0..=2 | 0x80 | 0x83 | 0x87 | 0x8f | 0x91 | 0x97 | 0x9e | 0xa1 | 0xa2
            ),
            UNSUBACK => matches!(code, 0 | 0x11 | 0x80 | 0x83 | 0x87 | 0x8f | 0x91),
            DISCONNECT => {
                matches!(code, 0 | 4 | 0x80..=0x83 | 0x87 | 0x89 | 0x8b..=0x90 | 0x93..=0xa2)
            }
            _ => matches!(code, 0 | 0x18 | 0x19),
        };
        rule(is_valid, "the reason code is not one of this packet's").map(|()| Code(code))
    }

    /// Reads the properties of a packet of this type, or of a [`WILL`].
    fn properties(&mut self, kind: u8) -> Result<Properties> {
        let mut properties = Properties::default();
        let len = if self.version == Version::V5 {
            self.varint()?
        } else {
            0
        };
        if len == 0 {
            return Ok(properties);
        }
        let mut reader = Self {
            rest: self.rest.split_off(..len).ok_or_else(truncated)?,
            version: self.version,
        };
        let mut seen = 0_u64;
        let mut forwarded = Vec::new();
        while !reader.rest.is_empty() {
            let start = reader.rest;
            let id = reader.byte()?;
            if !is_property_of(kind, id) {
                return Err(malformed(format!(
                    "property {id:#04x} does not belong in this packet"
                )));
            }
            let may_repeat = id == USER_PROPERTY || (id, kind) == (SUBSCRIPTION_ID, PUBLISH);
            reader.property(id, &mut properties)?;
            rule(
                may_repeat || seen & 1 << id == 0,
                "a property is given twice",
            )?;
            seen |= 1 << id;
            if matches!(
                id,
                PAYLOAD_FORMAT | CONTENT_TYPE | RESPONSE_TOPIC | CORRELATION_DATA | USER_PROPERTY
            ) {
                forwarded.extend_from_slice(&start[..start.len() - reader.rest.len()]);
            }
        }
        let has_data = seen & 1 << AUTHENTICATION_DATA != 0;
        rule(
            !has_data || properties.authentication_method.is_some(),
            "Authentication Data has no method",
        )?;
        Ok(Properties {
            forwarded: forwarded.into(),
            ..properties
        })
    }

    /// Reads and checks the value of a known property.
    fn property(&mut self, id: u8, into: &mut Properties) -> Result<()> {
        match id {
            MESSAGE_EXPIRY => into.message_expiry_s = Some(self.u32()?),
            SESSION_EXPIRY => into.session_expiry_s = Some(self.u32()?),
            WILL_DELAY => into.will_delay_s = Some(self.u32()?),
            SERVER_KEEP_ALIVE => into.server_keep_alive_s = Some(self.u16()?),
            TOPIC_ALIAS_MAX => into.topic_alias_max = Some(self.u16()?),
            ASSIGNED_CLIENT_ID => into.assigned_client_id = Some(self.text()?.to_owned()),
            AUTHENTICATION_METHOD => into.authentication_method = Some(self.text()?.to_owned()),
            REASON => into.reason = Some(self.text()?.to_owned()),
            RECEIVE_MAX => rule(
                *into.receive_max.insert(self.u16()?) > 0,
                "Receive Maximum is 0",
            )?,
            PACKET_SIZE_MAX => rule(
                *into.packet_size_max.insert(self.u32()?) > 0,
                "Maximum Packet Size is 0",
            )?,
            TOPIC_ALIAS => {
                if *into.topic_alias.insert(self.u16()?) == 0 {
                    return Err(Fault::new(Code::INVALID_ALIAS, "the topic alias is 0"));
                }
            }
            SUBSCRIPTION_ID => {
                let id = self.varint()?;
                rule(id > 0, "a Subscription Identifier is 0")?;
                into.subscription_ids.push(id as u32);
            }
            RESPONSE_TOPIC => rule(!self.topic()?.is_empty(), "the Response Topic is empty")?,
            CONTENT_TYPE | RESPONSE_INFORMATION | SERVER_REFERENCE => _ = self.text()?,
            CORRELATION_DATA | AUTHENTICATION_DATA => _ = self.binary()?,
            USER_PROPERTY => _ = (self.text()?, self.text()?),
            _ => rule(
                self.byte()? <= 1,
                "a property that must be 0 or 1 has another value",
            )?,
        }
        Ok(())
    }

    fn topic(&mut self) -> Result<&'a str> {
        let topic = self.text()?;
        rule(!has_wildcard(topic), "a topic has a wildcard").map(|()| topic)
    }

    fn filter(&mut self) -> Result<String> {
        let whole = self.text()?;
        let mut filter = whole;
        if whole.starts_with("$share/") {
            let (name, rest) = split_shared(whole).unwrap_or_default();
            rule(
                !name.is_empty() && !has_wildcard(name),
                "a shared subscription is not $share/NAME/FILTER",
            )?;
            filter = rest;
        }
        let mut levels = filter.rsplit('/');
        let is_level = |level: &str| level == "+" || !has_wildcard(level);
        let is_valid = levels
            .next()
            .is_some_and(|last| last == "#" || is_level(last))
            && levels.all(is_level);
        form(
            is_valid && !filter.is_empty(),
            "a topic filter is empty or has a misplaced wildcard",
        )?;
        Ok(whole.to_owned())
    }

    fn id(&mut self) -> Result<u16> {
        let id = self.u16()?;
        rule(id > 0, "the packet id is 0").map(|()| id)
    }

    fn text(&mut self) -> Result<&'a str> {
        as_text(self.binary()?).ok_or_else(|| {
            malformed("a string is not UTF-8, or has a control character or noncharacter")
        })
    }

    fn binary(&mut self) -> Result<&'a [u8]> {
        take_binary(&mut self.rest).ok_or_else(truncated)
    }

    /// Reads a variable byte integer of version 5, which must be as short as possible.
    fn varint(&mut self) -> Result<usize> {
        let (size, value) = varint(self.rest)?.ok_or_else(truncated)?;
        form(
            size == 1 || self.rest[size - 1] != 0,
            "a variable byte integer is longer than necessary",
        )?;
        self.rest.advance(size);
        Ok(value)
    }

    fn byte(&mut self) -> Result<u8> {
        self.rest.try_get_u8().map_err(|_| truncated())
    }

    fn u16(&mut self) -> Result<u16> {
        self.rest.try_get_u16().map_err(|_| truncated())
    }

    fn u32(&mut self) -> Result<u32> {
        self.rest.try_get_u32().map_err(|_| truncated())
    }
}

fn has_wildcard(text: &str) -> bool {
    text.bytes().any(|byte| matches!(byte, b'+' | b'#'))
}

/// Whether a packet of this type may have this property (MQTT 5, table 2-4).
fn is_property_of(kind: u8, id: u8) -> bool {
    match id {
        USER_PROPERTY => true,
        PAYLOAD_FORMAT | MESSAGE_EXPIRY | CONTENT_TYPE | RESPONSE_TOPIC | CORRELATION_DATA => {
            matches!(kind, PUBLISH | WILL)
        }
        SUBSCRIPTION_ID => matches!(kind, PUBLISH | SUBSCRIBE),
        TOPIC_ALIAS => kind == PUBLISH,
        WILL_DELAY => kind == WILL,
        SESSION_EXPIRY => matches!(kind, CONNECT | CONNACK | DISCONNECT),
        AUTHENTICATION_METHOD | AUTHENTICATION_DATA => matches!(kind, CONNECT | CONNACK | AUTH),
        RECEIVE_MAX | TOPIC_ALIAS_MAX | PACKET_SIZE_MAX => matches!(kind, CONNECT | CONNACK),
        REQUEST_PROBLEM_INFORMATION | REQUEST_RESPONSE_INFORMATION => kind == CONNECT,
        ASSIGNED_CLIENT_ID | SERVER_KEEP_ALIVE | RESPONSE_INFORMATION | QOS_MAX
        | RETAIN_AVAILABLE => kind == CONNACK,
        WILDCARDS_AVAILABLE..=SHARED_AVAILABLE => kind == CONNACK,
        SERVER_REFERENCE => matches!(kind, CONNACK | DISCONNECT),
        REASON => !matches!(kind, WILL | CONNECT | PUBLISH | SUBSCRIBE | UNSUBSCRIBE),
        _ => false,
    }
}
