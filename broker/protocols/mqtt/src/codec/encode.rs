//! Writes packets. Each part is written twice, first only to count its bytes, so that nothing is
//! allocated or moved.

use bytes::BytesMut;
use warren_model::mqtt::properties::is_allowed_in_string;
use warren_model::output::Sink;
use warren_model::types::short_str::truncate_at_char_boundary;
use warren_proto::buffer::Append;

use super::kind::*;
use super::property::*;
use super::{
    Connect, MOSQUITTO_BRIDGE_FLAG, Packet, Properties, Publish, Qos, ReasonCode,
    V3_CONNACK_RETURN_CODES, Version, connect_flag, header_flag, required_header_flags,
};

/// The most bytes of a string or of binary data, whose length is written in two bytes.
const STRING_LEN_MAX: usize = u16::MAX as usize;

/// The size of a whole PUBLISH packet.
pub(super) fn publish_len(publish: &Publish, version: Version) -> usize {
    let len = count_bytes(|out| out.put_publish_header(publish, version)) + publish.payload.len();
    1 + count_bytes(|out| out.put_varint(len)) + len
}

/// Appends a PUBLISH packet to `sink`.
pub(super) fn write_publish(publish: &Publish, version: Version, sink: &mut impl Sink) {
    let mut flags = (publish.qos as u8) << header_flag::QOS_SHIFT;
    if publish.dup {
        flags |= header_flag::DUP;
    }
    if publish.retain {
        flags |= header_flag::RETAIN;
    }

    let out = sink.buffer();
    out.put_byte((PUBLISH << 4) | flags);
    out.put_varint(
        count_bytes(|out| out.put_publish_header(publish, version)) + publish.payload.len(),
    );
    out.put_publish_header(publish, version);
    // A short payload is copied anyway, which spares the atomic operations of a clone.
    if publish.payload.len() < warren_model::output::ZERO_COPY_BYTES_MIN {
        out.append_bytes(&publish.payload);
    } else {
        sink.append_shared(publish.payload.clone());
    }
}

/// The size of a whole packet of any type but PUBLISH.
pub(super) fn packet_len(packet: &Packet, version: Version) -> usize {
    let len = count_bytes(|out| out.put_packet_body(packet, version));
    1 + count_bytes(|out| out.put_varint(len)) + len
}

/// Appends a packet to `sink`.
pub(super) fn write_packet(packet: &Packet, version: Version, sink: &mut impl Sink) {
    let kind = match packet {
        Packet::Connect(_) => CONNECT,
        Packet::ConnAck { .. } => CONNACK,
        Packet::Publish(message) => return write_publish(message, version, sink),
        Packet::PubAck(..) => PUBACK,
        Packet::PubRec(..) => PUBREC,
        Packet::PubRel(..) => PUBREL,
        Packet::PubComp(..) => PUBCOMP,
        Packet::Subscribe { .. } => SUBSCRIBE,
        Packet::SubAck(..) => SUBACK,
        Packet::Unsubscribe(..) => UNSUBSCRIBE,
        Packet::UnsubAck(..) => UNSUBACK,
        Packet::PingReq => PINGREQ,
        Packet::PingResp => PINGRESP,
        Packet::Disconnect(..) => DISCONNECT,
        Packet::Auth => AUTH,
    };
    let out = sink.buffer();
    out.put_byte(kind << 4 | required_header_flags(kind));
    out.put_varint(count_bytes(|out| out.put_packet_body(packet, version)));
    out.put_packet_body(packet, version);
}

/// The number of bytes that `write` writes.
fn count_bytes(write: impl FnOnce(&mut usize)) -> usize {
    let mut len = 0;
    write(&mut len);
    len
}

impl FieldWriter for usize {
    #[inline]
    fn append_bytes(&mut self, bytes: &[u8]) {
        *self += bytes.len();
    }
}

impl FieldWriter for BytesMut {
    #[inline]
    fn append_bytes(&mut self, bytes: &[u8]) {
        self.put_slice(bytes);
    }
}

/// The destination of a packet's fields: a buffer, or a counter that only adds up their sizes.
trait FieldWriter: Sized {
    fn append_bytes(&mut self, bytes: &[u8]);

    /// Writes what follows the fixed header of any packet but PUBLISH.
    fn put_packet_body(&mut self, packet: &Packet, version: Version) {
        let is_v5 = version == Version::V5;
        match packet {
            Packet::Connect(connect) => self.put_connect(connect),
            Packet::ConnAck {
                is_session_present,
                code,
                properties,
            } => {
                self.put_byte(u8::from(*is_session_present && version != Version::V31));
                self.put_byte(if is_v5 {
                    code.0
                } else {
                    v3_connack_return_code(*code)
                });
                self.put_properties(properties, version);
            }
            Packet::PubAck(id, code)
            | Packet::PubRec(id, code)
            | Packet::PubRel(id, code)
            | Packet::PubComp(id, code) => {
                self.put_two_byte_integer(*id);
                if is_v5 && *code != ReasonCode::SUCCESS {
                    self.put_byte(code.0);
                }
            }
            Packet::Subscribe {
                packet_id,
                subscription_id,
                filters,
            } => {
                self.put_two_byte_integer(*packet_id);
                let subscription_ids = subscription_id.iter().copied().collect();
                let properties = Properties {
                    subscription_ids,
                    ..Properties::default()
                };
                self.put_properties(&properties, version);
                for (filter, options) in filters {
                    self.put_string(filter);
                    // Before version 5, the byte only has the QoS.
                    self.put_byte(if is_v5 {
                        options.to_byte()
                    } else {
                        options.qos as u8
                    });
                }
            }
            Packet::UnsubAck(id, _) if !is_v5 => self.put_two_byte_integer(*id),
            Packet::SubAck(id, codes) | Packet::UnsubAck(id, codes) => {
                self.put_two_byte_integer(*id);
                self.put_properties(&Properties::default(), version);
                for ReasonCode(code) in codes {
                    // Before version 5, there is only one code for a failure.
                    self.put_byte(if is_v5 {
                        *code
                    } else {
                        ReasonCode::UNSPECIFIED.0.min(*code)
                    });
                }
            }
            Packet::Unsubscribe(id, filters) => {
                self.put_two_byte_integer(*id);
                self.put_properties(&Properties::default(), version);
                for filter in filters {
                    self.put_string(filter);
                }
            }
            Packet::Disconnect(code, properties) if is_v5 => {
                self.put_byte(code.0);
                if *properties != Properties::default() {
                    self.put_properties(properties, version);
                }
            }
            Packet::Publish(_)
            | Packet::PingReq
            | Packet::PingResp
            | Packet::Disconnect(..)
            | Packet::Auth => {}
        }
    }

    fn put_connect(&mut self, connect: &Connect) {
        let version = connect.version;
        let bridge_flag = if connect.is_mosquitto_bridge {
            MOSQUITTO_BRIDGE_FLAG
        } else {
            0
        };
        self.put_string(version.protocol_name());
        self.put_byte(version as u8 | bridge_flag);
        self.put_byte(connect_flags(connect));
        self.put_two_byte_integer(connect.keep_alive_s);
        self.put_properties(&connect.properties, version);

        self.put_string(&connect.client_id);
        if let Some(will) = &connect.will {
            self.put_properties(&will.properties, version);
            self.put_string(&will.topic);
            self.put_binary(&will.payload);
        }
        if let Some(user) = &connect.user {
            self.put_string(user);
        }
        if let Some(password) = &connect.password {
            self.put_binary(password);
        }
    }

    /// Writes the variable header of PUBLISH.
    #[inline]
    fn put_publish_header(&mut self, publish: &Publish, version: Version) {
        self.put_string(&publish.topic);
        if publish.qos != Qos::AtMostOnce {
            self.put_two_byte_integer(publish.packet_id);
        }
        self.put_properties(&publish.properties, version);
    }

    /// Writes the properties with their length. Before version 5 there are none.
    #[inline]
    fn put_properties(&mut self, properties: &Properties, version: Version) {
        if version == Version::V5 {
            let len = count_bytes(|out| out.put_property_list(properties));
            self.put_varint(len);
            if len > 0 {
                self.put_property_list(properties);
            }
        }
    }

    /// Writes the properties that are set, without their length.
    fn put_property_list(&mut self, properties: &Properties) {
        self.put_number_property(
            MESSAGE_EXPIRY,
            properties.message_expiry_s.map(u32::to_be_bytes),
        );
        self.put_number_property(
            SESSION_EXPIRY,
            properties.session_expiry_s.map(u32::to_be_bytes),
        );
        self.put_number_property(WILL_DELAY, properties.will_delay_s.map(u32::to_be_bytes));
        self.put_number_property(
            PACKET_SIZE_MAX,
            properties.packet_size_max.map(u32::to_be_bytes),
        );
        self.put_number_property(
            SERVER_KEEP_ALIVE,
            properties.server_keep_alive_s.map(u16::to_be_bytes),
        );
        self.put_number_property(RECEIVE_MAX, properties.receive_max.map(u16::to_be_bytes));
        self.put_number_property(
            TOPIC_ALIAS_MAX,
            properties.topic_alias_max.map(u16::to_be_bytes),
        );
        self.put_number_property(TOPIC_ALIAS, properties.topic_alias.map(u16::to_be_bytes));
        for id in &properties.subscription_ids {
            self.put_byte(SUBSCRIPTION_ID);
            self.put_varint(*id as usize);
        }
        for (id, text) in [
            (ASSIGNED_CLIENT_ID, &properties.assigned_client_id),
            (AUTHENTICATION_METHOD, &properties.authentication_method),
        ] {
            if let Some(text) = text {
                self.put_byte(id);
                self.put_string(text);
            }
        }
        if let Some(reason) = &properties.reason {
            // A reason may quote names from other protocols, which allow any character.
            self.put_byte(REASON_STRING);
            self.put_string(&reason.replace(|c| !is_allowed_in_string(c), " "));
        }
        self.append_bytes(&properties.forwarded);
    }

    /// Writes the property `id`, whose value is a big-endian number, if it is set.
    #[inline]
    fn put_number_property<const N: usize>(&mut self, id: u8, value: Option<[u8; N]>) {
        if let Some(value) = value {
            self.put_byte(id);
            self.append_bytes(&value);
        }
    }

    /// Writes a string with its length. One that is too long is cut.
    #[inline]
    fn put_string(&mut self, text: &str) {
        let text = if text.len() > STRING_LEN_MAX {
            truncate_at_char_boundary(text, STRING_LEN_MAX)
        } else {
            text
        };
        self.put_binary(text.as_bytes());
    }

    #[inline]
    fn put_binary(&mut self, bytes: &[u8]) {
        let len = bytes.len().min(STRING_LEN_MAX);
        self.put_two_byte_integer(len as u16);
        self.append_bytes(&bytes[..len]);
    }

    /// Writes a variable byte integer: seven bits in each byte, whose high bit says that another
    /// byte follows.
    #[inline]
    fn put_varint(&mut self, mut value: usize) {
        while value > 0x7f {
            self.put_byte(value as u8 | 0x80);
            value >>= 7;
        }
        self.put_byte(value as u8);
    }

    #[inline]
    fn put_two_byte_integer(&mut self, value: u16) {
        self.append_bytes(&value.to_be_bytes());
    }

    #[inline]
    fn put_byte(&mut self, value: u8) {
        self.append_bytes(&[value]);
    }
}

/// The Connect Flags, which say which optional fields a CONNECT has.
fn connect_flags(connect: &Connect) -> u8 {
    let mut flags = 0;
    if connect.clean_start {
        flags |= connect_flag::CLEAN_START;
    }
    if let Some(will) = &connect.will {
        flags |= connect_flag::WILL | ((will.qos as u8) << connect_flag::WILL_QOS_SHIFT);
        if will.retain {
            flags |= connect_flag::WILL_RETAIN;
        }
    }
    if connect.user.is_some() {
        flags |= connect_flag::USER_NAME;
    }
    if connect.password.is_some() {
        flags |= connect_flag::PASSWORD;
    }
    flags
}

/// The nearest return code of CONNACK before version 5.
fn v3_connack_return_code(code: ReasonCode) -> u8 {
    let nearest = match code {
        ReasonCode::QUOTA_EXCEEDED => ReasonCode::NOT_AUTHORIZED,
        _ if V3_CONNACK_RETURN_CODES.contains(&code) => code,
        _ => ReasonCode::UNAVAILABLE,
    };
    V3_CONNACK_RETURN_CODES
        .iter()
        .position(|other| *other == nearest)
        .unwrap_or_default() as u8
}
