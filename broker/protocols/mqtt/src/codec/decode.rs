//! Reads and checks packets.

use bytes::{Buf as _, Bytes, BytesMut};
use warren_model::mqtt::properties::{as_mqtt_string, take_binary};

use super::kind::*;
use super::property::*;
use super::{
    Connect, MOSQUITTO_BRIDGE_FLAG, MqttError, Packet, Properties, Publish, Qos, ReasonCode,
    SubscriptionOptions, V3_CONNACK_RETURN_CODES, Version, connect_flag, header_flag,
    required_header_flags, split_shared_filter,
};

type Result<T> = std::result::Result<T, MqttError>;

/// Stands for a will where a packet type is expected. No packet has this type.
const WILL_PSEUDO_PACKET_TYPE: u8 = 0;

/// The most bytes of a variable byte integer.
const VARINT_LEN_MAX: usize = 4;

/// The sizes that a packet's fixed header gives.
#[derive(Clone, Copy)]
pub(super) struct FixedHeader {
    /// The size of the fixed header itself.
    pub(super) len: usize,
    /// The size of the rest of the packet.
    remaining_len: usize,
}

impl FixedHeader {
    /// The size of the whole packet.
    pub(super) fn packet_len(self) -> usize {
        self.len + self.remaining_len
    }
}

/// A variable byte integer (MQTT 5, section 1.5.5).
struct Varint {
    value: usize,
    /// The number of bytes that encode it.
    len: usize,
}

/// What the protocol name and the protocol level of CONNECT say.
struct ProtocolLevel {
    version: Version,
    is_mosquitto_bridge: bool,
}

#[cold]
fn malformed_error(text: impl Into<String>) -> MqttError {
    MqttError::new(ReasonCode::MALFORMED, text)
}

#[cold]
fn truncated_error() -> MqttError {
    malformed_error("the packet ends inside a field")
}

/// Fails with [`ReasonCode::MALFORMED`] and this text unless `condition` is true.
fn require_well_formed(condition: bool, text: &str) -> Result<()> {
    if condition {
        Ok(())
    } else {
        Err(malformed_error(text))
    }
}

/// Fails with [`ReasonCode::PROTOCOL_ERROR`] and this text unless `condition` is true.
fn require_protocol_rule(condition: bool, text: &str) -> Result<()> {
    if condition {
        Ok(())
    } else {
        Err(MqttError::new(ReasonCode::PROTOCOL_ERROR, text))
    }
}

/// Reads the variable byte integer with which `input` begins; `None` if it is incomplete.
fn peek_varint(input: &[u8]) -> Result<Option<Varint>> {
    let mut value = 0;
    // Each byte has seven bits of the value, and its high bit says that another byte follows.
    for (at, byte) in input.iter().take(VARINT_LEN_MAX).enumerate() {
        value |= usize::from(byte & 0x7f) << (7 * at);
        if byte & 0x80 == 0 {
            return Ok(Some(Varint { value, len: at + 1 }));
        }
    }
    require_well_formed(
        input.len() < VARINT_LEN_MAX,
        "a variable byte integer has more than four bytes",
    )?;
    Ok(None)
}

/// Reads and checks the fixed header with which `input` begins; `None` until it is complete.
pub(super) fn peek_fixed_header(input: &[u8]) -> Result<Option<FixedHeader>> {
    let Some((first, after_first)) = input.split_first() else {
        return Ok(None);
    };
    let kind = first >> 4;
    let flags = first & header_flag::MASK;
    require_protocol_rule(kind != 0, "packet type 0 is reserved")?;
    require_well_formed(
        are_flags_valid(kind, flags),
        "the fixed header has invalid flags",
    )?;

    let Some(remaining_len) = peek_varint(after_first)? else {
        return Ok(None);
    };
    let is_ping = matches!(kind, PINGREQ | PINGRESP);
    require_well_formed(!is_ping || remaining_len.value == 0, "a ping has contents")?;
    Ok(Some(FixedHeader {
        len: 1 + remaining_len.len,
        remaining_len: remaining_len.value,
    }))
}

/// Whether any version allows these flags in the fixed header of this packet type.
fn are_flags_valid(kind: u8, flags: u8) -> bool {
    match kind {
        PUBLISH => {
            let qos = (flags & header_flag::QOS) >> header_flag::QOS_SHIFT;
            let is_dup_with_qos_0 = qos == 0 && flags & header_flag::DUP != 0;
            qos <= 2 && !is_dup_with_qos_0
        }
        // Version 3.1 ignores the flags of CONNECT.
        CONNECT => true,
        // Version 3.1 sets the DUP flag when it repeats these packets.
        PUBREL | SUBSCRIBE | UNSUBSCRIBE => {
            flags & !header_flag::DUP == required_header_flags(kind)
        }
        _ => flags == 0,
    }
}

/// The version that the start of CONNECT's variable header names.
pub(super) fn peek_connect_version(body: &[u8]) -> Option<Version> {
    let mut reader = Reader {
        unread: body,
        version: Version::V311,
    };
    let level = reader.read_protocol_level().ok()?;
    Some(level.version)
}

/// Decodes a complete packet whose fixed header has been checked.
pub(super) fn decode_packet(
    packet: BytesMut,
    header_len: usize,
    version: Version,
) -> Result<Packet> {
    let kind = packet[0] >> 4;
    let flags = packet[0] & header_flag::MASK;
    if version == Version::V5 {
        // Only version 5 requires that the Remaining Length is as short as possible.
        let mut length_reader = Reader {
            unread: &packet[1..],
            version,
        };
        length_reader.read_varint()?;
    }

    let mut reader = Reader {
        unread: &packet[header_len..],
        version,
    };
    if kind == PUBLISH {
        let publish = reader.read_publish_header(flags)?;
        let payload_at = packet.len() - reader.unread.len();
        let mut payload = packet.freeze();
        payload.advance(payload_at);
        return Ok(Packet::Publish(Publish { payload, ..publish }));
    }
    let decoded = reader.read_packet_body(kind)?;
    require_well_formed(
        flags == required_header_flags(kind) || reader.version == Version::V31,
        "the fixed header has invalid flags",
    )?;
    require_well_formed(
        reader.unread.is_empty(),
        "the packet has bytes after its last field",
    )?;
    Ok(decoded)
}

/// Reads the fields of one packet in their order. Each method consumes and checks the field that
/// it is named after.
struct Reader<'a> {
    unread: &'a [u8],
    version: Version,
}

impl<'a> Reader<'a> {
    /// Reads what follows the fixed header of any packet but PUBLISH.
    fn read_packet_body(&mut self, kind: u8) -> Result<Packet> {
        Ok(match kind {
            CONNECT => Packet::Connect(Box::new(self.read_connect()?)),
            CONNACK => self.read_connack()?,
            PUBACK => Packet::PubAck(self.read_packet_id()?, self.read_ack_code(kind)?),
            PUBREC => Packet::PubRec(self.read_packet_id()?, self.read_ack_code(kind)?),
            PUBREL => Packet::PubRel(self.read_packet_id()?, self.read_ack_code(kind)?),
            PUBCOMP => Packet::PubComp(self.read_packet_id()?, self.read_ack_code(kind)?),
            SUBSCRIBE => Packet::Subscribe {
                packet_id: self.read_packet_id()?,
                subscription_id: self.read_properties(kind)?.subscription_ids.pop(),
                filters: self.read_list(Self::read_subscription)?,
            },
            UNSUBACK if self.version < Version::V5 => {
                Packet::UnsubAck(self.read_packet_id()?, Vec::new())
            }
            SUBACK | UNSUBSCRIBE | UNSUBACK => {
                let id = self.read_packet_id()?;
                self.read_properties(kind)?;
                match kind {
                    SUBACK => {
                        Packet::SubAck(id, self.read_list(|reader| reader.read_reason_code(kind))?)
                    }
                    UNSUBACK => Packet::UnsubAck(
                        id,
                        self.read_list(|reader| reader.read_reason_code(kind))?,
                    ),
                    _ => Packet::Unsubscribe(id, self.read_list(Self::read_filter)?),
                }
            }
            PINGREQ => Packet::PingReq,
            PINGRESP => Packet::PingResp,
            DISCONNECT => {
                let (code, properties) = self.read_code_and_properties(kind)?;
                Packet::Disconnect(code, properties)
            }
            _ => {
                require_protocol_rule(self.version == Version::V5, "packet type 15 is reserved")?;
                self.read_code_and_properties(kind)?;
                Packet::Auth
            }
        })
    }

    /// Reads the protocol name and the protocol level of CONNECT.
    fn read_protocol_level(&mut self) -> Result<ProtocolLevel> {
        let name = self.read_binary()?;
        let level = self.read_byte()?;
        require_protocol_rule(
            matches!(name, b"MQTT" | b"MQIsdp"),
            "the protocol name is not MQTT",
        )?;

        // Only the levels of versions 3.1 and 3.1.1 can have the flag of a bridge.
        let is_mosquitto_bridge = matches!(level ^ MOSQUITTO_BRIDGE_FLAG, 3 | 4);
        let number = if is_mosquitto_bridge {
            level ^ MOSQUITTO_BRIDGE_FLAG
        } else {
            level
        };
        for version in [Version::V31, Version::V311, Version::V5] {
            if version as u8 == number && version.protocol_name().as_bytes() == name {
                return Ok(ProtocolLevel {
                    version,
                    is_mosquitto_bridge,
                });
            }
        }
        let text = format!("protocol level {level} is not supported");
        Err(MqttError::new(ReasonCode::UNSUPPORTED_VERSION, text))
    }

    /// Reads a CONNECT by the version that it names, which becomes the reader's.
    fn read_connect(&mut self) -> Result<Connect> {
        let ProtocolLevel {
            version,
            is_mosquitto_bridge,
        } = self.read_protocol_level()?;
        self.version = version;

        let flags = self.read_byte()?;
        let has = |flag: u8| flags & flag != 0;
        require_well_formed(
            !has(connect_flag::RESERVED) || version == Version::V31,
            "the reserved flag of CONNECT is set",
        )?;
        require_well_formed(
            has(connect_flag::WILL) || !has(connect_flag::WILL_QOS | connect_flag::WILL_RETAIN),
            "CONNECT has the flags of a will, but no will",
        )?;
        require_well_formed(
            has(connect_flag::USER_NAME) || !has(connect_flag::PASSWORD) || version == Version::V5,
            "CONNECT has a password, but no user name",
        )?;
        let will_level = (flags & connect_flag::WILL_QOS) >> connect_flag::WILL_QOS_SHIFT;
        let will_qos =
            Qos::from_level(will_level).ok_or_else(|| malformed_error("the will has QoS 3"))?;

        let mut connect = Connect {
            version,
            is_mosquitto_bridge,
            clean_start: has(connect_flag::CLEAN_START),
            keep_alive_s: self.read_u16()?,
            properties: self.read_properties(CONNECT)?,
            client_id: self.read_string()?.to_owned(),
            ..Connect::default()
        };
        if has(connect_flag::WILL) {
            connect.will = Some(self.read_will(will_qos, has(connect_flag::WILL_RETAIN))?);
        }
        if has(connect_flag::USER_NAME) {
            connect.user = Some(self.read_string()?.to_owned());
        }
        if has(connect_flag::PASSWORD) {
            // A slice would keep the socket's read buffer in memory.
            connect.password = Some(Bytes::copy_from_slice(self.read_binary()?));
        }
        Ok(connect)
    }

    /// Reads the will of a CONNECT, whose flags have given its QoS and its retain flag.
    fn read_will(&mut self, qos: Qos, retain: bool) -> Result<Publish> {
        let properties = self.read_properties(WILL_PSEUDO_PACKET_TYPE)?;
        let topic = self.read_topic()?.to_owned();
        require_protocol_rule(!topic.is_empty(), "the will's topic is empty")?;
        // A slice would keep the socket's read buffer in memory.
        let payload = Bytes::copy_from_slice(self.read_binary()?);
        Ok(Publish {
            topic,
            qos,
            retain,
            properties,
            payload,
            ..Publish::default()
        })
    }

    fn read_connack(&mut self) -> Result<Packet> {
        let flags = self.read_byte()?;
        require_well_formed(flags <= 1, "a reserved flag of CONNACK is set")?;
        let code = if self.version == Version::V5 {
            self.read_reason_code(CONNACK)?
        } else {
            let return_code = usize::from(self.read_byte()?);
            *V3_CONNACK_RETURN_CODES
                .get(return_code)
                .ok_or_else(|| malformed_error("unknown return code"))?
        };
        Ok(Packet::ConnAck {
            is_session_present: flags == 1,
            code,
            properties: self.read_properties(CONNACK)?,
        })
    }

    /// Reads a PUBLISH without its payload. `flags` are those of the fixed header.
    fn read_publish_header(&mut self, flags: u8) -> Result<Publish> {
        let topic = self.read_topic()?.to_owned();
        let level = (flags & header_flag::QOS) >> header_flag::QOS_SHIFT;
        let qos = Qos::from_level(level).unwrap_or_default();
        let packet_id = if qos == Qos::AtMostOnce {
            0
        } else {
            self.read_packet_id()?
        };
        let properties = self.read_properties(PUBLISH)?;
        require_protocol_rule(
            !topic.is_empty() || properties.topic_alias.is_some(),
            "the topic is empty, and there is no alias",
        )?;
        Ok(Publish {
            topic,
            qos,
            retain: flags & header_flag::RETAIN != 0,
            dup: flags & header_flag::DUP != 0,
            packet_id,
            properties,
            payload: Bytes::new(),
        })
    }

    /// Reads one filter of a SUBSCRIBE, with its options.
    fn read_subscription(&mut self) -> Result<(String, SubscriptionOptions)> {
        let filter = self.read_filter()?;
        let byte = self.read_byte()?;
        // Before version 5, the byte only has the QoS.
        let reserved = if self.version == Version::V5 {
            0b1100_0000
        } else {
            0b1111_1100
        };
        require_well_formed(
            byte & reserved == 0,
            "a reserved subscription option is set",
        )?;
        let Some(options) = SubscriptionOptions::from_byte(byte) else {
            let text = "a subscription has QoS 3 or Retain Handling 3";
            return Err(MqttError::new(ReasonCode::PROTOCOL_ERROR, text));
        };
        require_protocol_rule(
            !options.no_local || split_shared_filter(&filter).is_none(),
            "a shared subscription has No Local",
        )?;
        Ok((filter, options))
    }

    /// Reads one or more items, up to the end of the packet.
    fn read_list<T>(&mut self, item: impl Fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        require_protocol_rule(!self.unread.is_empty(), "the packet names no topic filter")?;
        let mut items = Vec::new();
        while !self.unread.is_empty() {
            items.push(item(self)?);
        }
        Ok(items)
    }

    /// Reads the reason code of a PUBACK, PUBREC, PUBREL or PUBCOMP, and drops its properties.
    fn read_ack_code(&mut self, kind: u8) -> Result<ReasonCode> {
        let (code, _) = self.read_code_and_properties(kind)?;
        Ok(code)
    }

    /// Reads a reason code and properties. The packet may end before either, which then has its
    /// default.
    fn read_code_and_properties(&mut self, kind: u8) -> Result<(ReasonCode, Properties)> {
        if self.version < Version::V5 || self.unread.is_empty() {
            return Ok((ReasonCode::SUCCESS, Properties::default()));
        }
        let code = self.read_reason_code(kind)?;
        if self.unread.is_empty() {
            return Ok((code, Properties::default()));
        }
        Ok((code, self.read_properties(kind)?))
    }

    /// Reads a reason code, which must be one that the standard lists for this packet type.
    fn read_reason_code(&mut self, kind: u8) -> Result<ReasonCode> {
        let code = self.read_byte()?;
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
        require_protocol_rule(is_valid, "the reason code is not one of this packet's")?;
        Ok(ReasonCode(code))
    }

    /// Reads the properties of a packet of this type, or of a [`WILL_PSEUDO_PACKET_TYPE`].
    fn read_properties(&mut self, kind: u8) -> Result<Properties> {
        let mut properties = Properties::default();
        let len = if self.version == Version::V5 {
            self.read_varint()?
        } else {
            0
        };
        if len == 0 {
            return Ok(properties);
        }
        let mut reader = Self {
            unread: self.unread.split_off(..len).ok_or_else(truncated_error)?,
            version: self.version,
        };
        // One bit for each property identifier that has occurred.
        let mut seen = 0_u64;
        let mut forwarded = Vec::new();
        while !reader.unread.is_empty() {
            let start = reader.unread;
            let id = reader.read_byte()?;
            if !is_property_allowed(kind, id) {
                return Err(malformed_error(format!(
                    "property {id:#04x} does not belong in this packet"
                )));
            }
            let may_repeat = id == USER_PROPERTY || (id, kind) == (SUBSCRIPTION_ID, PUBLISH);
            reader.read_property(id, &mut properties)?;
            require_protocol_rule(
                may_repeat || seen & (1 << id) == 0,
                "a property is given twice",
            )?;
            seen |= 1 << id;
            // These properties reach the subscribers as they were encoded.
            if matches!(
                id,
                PAYLOAD_FORMAT | CONTENT_TYPE | RESPONSE_TOPIC | CORRELATION_DATA | USER_PROPERTY
            ) {
                forwarded.extend_from_slice(&start[..start.len() - reader.unread.len()]);
            }
        }
        let has_data = seen & (1 << AUTHENTICATION_DATA) != 0;
        require_protocol_rule(
            !has_data || properties.authentication_method.is_some(),
            "Authentication Data has no method",
        )?;
        Ok(Properties {
            forwarded: forwarded.into(),
            ..properties
        })
    }

    /// Reads and checks the value of a known property.
    fn read_property(&mut self, id: u8, into: &mut Properties) -> Result<()> {
        match id {
            MESSAGE_EXPIRY => into.message_expiry_s = Some(self.read_u32()?),
            SESSION_EXPIRY => into.session_expiry_s = Some(self.read_u32()?),
            WILL_DELAY => into.will_delay_s = Some(self.read_u32()?),
            SERVER_KEEP_ALIVE => into.server_keep_alive_s = Some(self.read_u16()?),
            TOPIC_ALIAS_MAX => into.topic_alias_max = Some(self.read_u16()?),
            ASSIGNED_CLIENT_ID => into.assigned_client_id = Some(self.read_string()?.to_owned()),
            AUTHENTICATION_METHOD => {
                into.authentication_method = Some(self.read_string()?.to_owned())
            }
            REASON_STRING => into.reason = Some(self.read_string()?.to_owned()),
            RECEIVE_MAX => {
                let max = self.read_u16()?;
                require_protocol_rule(max > 0, "Receive Maximum is 0")?;
                into.receive_max = Some(max);
            }
            PACKET_SIZE_MAX => {
                let max = self.read_u32()?;
                require_protocol_rule(max > 0, "Maximum Packet Size is 0")?;
                into.packet_size_max = Some(max);
            }
            TOPIC_ALIAS => {
                let alias = self.read_u16()?;
                if alias == 0 {
                    return Err(MqttError::new(
                        ReasonCode::INVALID_ALIAS,
                        "the topic alias is 0",
                    ));
                }
                into.topic_alias = Some(alias);
            }
            SUBSCRIPTION_ID => {
                let id = self.read_varint()?;
                require_protocol_rule(id > 0, "a Subscription Identifier is 0")?;
                into.subscription_ids.push(id as u32);
            }
            RESPONSE_TOPIC => {
                let topic = self.read_topic()?;
                require_protocol_rule(!topic.is_empty(), "the Response Topic is empty")?;
            }
            CONTENT_TYPE | RESPONSE_INFORMATION | SERVER_REFERENCE => {
                self.read_string()?;
            }
            CORRELATION_DATA | AUTHENTICATION_DATA => {
                self.read_binary()?;
            }
            USER_PROPERTY => {
                let _name = self.read_string()?;
                let _value = self.read_string()?;
            }
            _ => {
                let flag = self.read_byte()?;
                require_protocol_rule(
                    flag <= 1,
                    "a property that must be 0 or 1 has another value",
                )?;
            }
        }
        Ok(())
    }

    fn read_topic(&mut self) -> Result<&'a str> {
        let topic = self.read_string()?;
        require_protocol_rule(!has_wildcard(topic), "a topic has a wildcard")?;
        Ok(topic)
    }

    /// Reads a topic filter, which may be that of a shared subscription.
    fn read_filter(&mut self) -> Result<String> {
        let whole = self.read_string()?;
        let mut filter = whole;
        if whole.starts_with("$share/") {
            let (name, shared_filter) = split_shared_filter(whole).unwrap_or_default();
            require_protocol_rule(
                !name.is_empty() && !has_wildcard(name),
                "a shared subscription is not $share/NAME/FILTER",
            )?;
            filter = shared_filter;
        }
        require_well_formed(
            is_valid_filter(filter),
            "a topic filter is empty or has a misplaced wildcard",
        )?;
        Ok(whole.to_owned())
    }

    fn read_packet_id(&mut self) -> Result<u16> {
        let id = self.read_u16()?;
        require_protocol_rule(id > 0, "the packet id is 0")?;
        Ok(id)
    }

    fn read_string(&mut self) -> Result<&'a str> {
        as_mqtt_string(self.read_binary()?).ok_or_else(|| {
            malformed_error("a string is not UTF-8, or has a control character or noncharacter")
        })
    }

    fn read_binary(&mut self) -> Result<&'a [u8]> {
        take_binary(&mut self.unread).ok_or_else(truncated_error)
    }

    /// Reads a variable byte integer of version 5, which must be as short as possible.
    fn read_varint(&mut self) -> Result<usize> {
        let Varint { value, len } = peek_varint(self.unread)?.ok_or_else(truncated_error)?;
        require_well_formed(
            len == 1 || self.unread[len - 1] != 0,
            "a variable byte integer is longer than necessary",
        )?;
        self.unread.advance(len);
        Ok(value)
    }

    fn read_byte(&mut self) -> Result<u8> {
        self.unread.try_get_u8().map_err(|_| truncated_error())
    }

    fn read_u16(&mut self) -> Result<u16> {
        self.unread.try_get_u16().map_err(|_| truncated_error())
    }

    fn read_u32(&mut self) -> Result<u32> {
        self.unread.try_get_u32().map_err(|_| truncated_error())
    }
}

/// Whether a filter is not empty, each wildcard is a whole level, and `#` is only the last one.
fn is_valid_filter(filter: &str) -> bool {
    let is_inner_level = |level: &str| level == "+" || !has_wildcard(level);
    let mut levels = filter.rsplit('/');
    let last = levels.next().unwrap_or_default();
    !filter.is_empty() && (last == "#" || is_inner_level(last)) && levels.all(is_inner_level)
}

fn has_wildcard(text: &str) -> bool {
    text.bytes().any(|byte| matches!(byte, b'+' | b'#'))
}

/// Whether a packet of this type may have this property (MQTT 5, table 2-4).
fn is_property_allowed(kind: u8, id: u8) -> bool {
    match id {
        USER_PROPERTY => true,
        PAYLOAD_FORMAT | MESSAGE_EXPIRY | CONTENT_TYPE | RESPONSE_TOPIC | CORRELATION_DATA => {
            matches!(kind, PUBLISH | WILL_PSEUDO_PACKET_TYPE)
        }
        SUBSCRIPTION_ID => matches!(kind, PUBLISH | SUBSCRIBE),
        TOPIC_ALIAS => kind == PUBLISH,
        WILL_DELAY => kind == WILL_PSEUDO_PACKET_TYPE,
        SESSION_EXPIRY => matches!(kind, CONNECT | CONNACK | DISCONNECT),
        AUTHENTICATION_METHOD | AUTHENTICATION_DATA => matches!(kind, CONNECT | CONNACK | AUTH),
        RECEIVE_MAX | TOPIC_ALIAS_MAX | PACKET_SIZE_MAX => matches!(kind, CONNECT | CONNACK),
        REQUEST_PROBLEM_INFORMATION | REQUEST_RESPONSE_INFORMATION => kind == CONNECT,
        ASSIGNED_CLIENT_ID | SERVER_KEEP_ALIVE | RESPONSE_INFORMATION | QOS_MAX
        | RETAIN_AVAILABLE => kind == CONNACK,
        WILDCARDS_AVAILABLE..=SHARED_SUBSCRIPTIONS_AVAILABLE => kind == CONNACK,
        SERVER_REFERENCE => matches!(kind, CONNACK | DISCONNECT),
        REASON_STRING => !matches!(
            kind,
            WILL_PSEUDO_PACKET_TYPE | CONNECT | PUBLISH | SUBSCRIBE | UNSUBSCRIBE
        ),
        _ => false,
    }
}
