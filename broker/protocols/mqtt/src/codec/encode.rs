//! Writes packets. Each part is written twice, first only to count its bytes, so that nothing is
//! allocated or moved.

use bytes::BytesMut;
use warren_model::mqtt::properties::is_allowed;
use warren_model::output::Sink;
use warren_model::types::short_str::cut_to;
use warren_proto::buffer::Append;

use super::kind::*;
use super::property::*;
use super::{
    BRIDGE_FLAG, Code, Connect, Packet, Properties, Publish, Qos, RETURN_CODES, Version,
    connect_flag, fixed_flags, header_flag,
};

/// The most bytes of a string or of binary data, whose length is written in two bytes.
const STRING_LEN_MAX: usize = u16::MAX as usize;

/// The size of a whole PUBLISH packet.
pub(super) fn publish_len(publish: &Publish, version: Version) -> usize {
    let len = count_bytes(|out| out.publish(publish, version)) + publish.payload.len();
    1 + count_bytes(|out| out.varint(len)) + len
}

/// Appends a PUBLISH packet to `sink`.
pub(super) fn publish(publish: &Publish, version: Version, sink: &mut impl Sink) {
    let mut flags = (publish.qos as u8) << header_flag::QOS_SHIFT;
    if publish.dup {
        flags |= header_flag::DUP;
    }
    if publish.retain {
        flags |= header_flag::RETAIN;
    }

    let out = sink.buffer();
    out.byte((PUBLISH << 4) | flags);
    out.varint(count_bytes(|out| out.publish(publish, version)) + publish.payload.len());
    out.publish(publish, version);
    // A short payload is copied anyway, which spares the atomic operations of a clone.
    if publish.payload.len() < warren_model::output::SHARE_MIN {
        out.bytes(&publish.payload);
    } else {
        sink.share(publish.payload.clone());
    }
}

/// The size of a whole packet of any type but PUBLISH.
pub(super) fn packet_len(packet: &Packet, version: Version) -> usize {
    let len = count_bytes(|out| out.body(packet, version));
    1 + count_bytes(|out| out.varint(len)) + len
}

/// Appends a packet to `sink`.
pub(super) fn packet(packet: &Packet, version: Version, sink: &mut impl Sink) {
    let kind = match packet {
        Packet::Connect(_) => CONNECT,
        Packet::ConnAck { .. } => CONNACK,
        Packet::Publish(message) => return publish(message, version, sink),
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
    out.byte(kind << 4 | fixed_flags(kind));
    out.varint(count_bytes(|out| out.body(packet, version)));
    out.body(packet, version);
}

/// The number of bytes that `write` writes.
fn count_bytes(write: impl FnOnce(&mut usize)) -> usize {
    let mut len = 0;
    write(&mut len);
    len
}

impl Out for usize {
    #[inline]
    fn bytes(&mut self, bytes: &[u8]) {
        *self += bytes.len();
    }
}

impl Out for BytesMut {
    #[inline]
    fn bytes(&mut self, bytes: &[u8]) {
        self.put_slice(bytes);
    }
}

/// Where a packet is written: a buffer, or a counter of bytes. Each method writes the field that
/// it is named after.
trait Out: Sized {
    fn bytes(&mut self, bytes: &[u8]);

    /// Writes what follows the fixed header of any packet but PUBLISH.
    fn body(&mut self, packet: &Packet, version: Version) {
        let is_v5 = version == Version::V5;
        match packet {
            Packet::Connect(connect) => self.connect(connect),
            Packet::ConnAck {
                is_present,
                code,
                properties,
            } => {
                self.byte(u8::from(*is_present && version != Version::V31));
                self.byte(if is_v5 { code.0 } else { return_code(*code) });
                self.properties(properties, version);
            }
            Packet::PubAck(id, code)
            | Packet::PubRec(id, code)
            | Packet::PubRel(id, code)
            | Packet::PubComp(id, code) => {
                self.u16(*id);
                if is_v5 && *code != Code::SUCCESS {
                    self.byte(code.0);
                }
            }
            Packet::Subscribe {
                id,
                subscription_id,
                filters,
            } => {
                self.u16(*id);
                let subscription_ids = subscription_id.iter().copied().collect();
                let properties = Properties {
                    subscription_ids,
                    ..Properties::default()
                };
                self.properties(&properties, version);
                for (filter, options) in filters {
                    self.text(filter);
                    // Before version 5, the byte only has the QoS.
                    self.byte(if is_v5 {
                        options.to_byte()
                    } else {
                        options.qos as u8
                    });
                }
            }
            Packet::UnsubAck(id, _) if !is_v5 => self.u16(*id),
            Packet::SubAck(id, codes) | Packet::UnsubAck(id, codes) => {
                self.u16(*id);
                self.properties(&Properties::default(), version);
                for Code(code) in codes {
                    // Before version 5, there is only one code for a failure.
                    self.byte(if is_v5 {
                        *code
                    } else {
                        Code::UNSPECIFIED.0.min(*code)
                    });
                }
            }
            Packet::Unsubscribe(id, filters) => {
                self.u16(*id);
                self.properties(&Properties::default(), version);
                for filter in filters {
                    self.text(filter);
                }
            }
            Packet::Disconnect(code, properties) if is_v5 => {
                self.byte(code.0);
                if *properties != Properties::default() {
                    self.properties(properties, version);
                }
            }
            Packet::Publish(_)
            | Packet::PingReq
            | Packet::PingResp
            | Packet::Disconnect(..)
            | Packet::Auth => {}
        }
    }

    fn connect(&mut self, connect: &Connect) {
        let version = connect.version;
        let bridge_flag = if connect.is_bridge { BRIDGE_FLAG } else { 0 };
        self.text(version.name());
        self.byte(version as u8 | bridge_flag);
        self.byte(connect_flags(connect));
        self.u16(connect.keep_alive_s);
        self.properties(&connect.properties, version);

        self.text(&connect.client_id);
        if let Some(will) = &connect.will {
            self.properties(&will.properties, version);
            self.text(&will.topic);
            self.binary(&will.payload);
        }
        if let Some(user) = &connect.user {
            self.text(user);
        }
        if let Some(password) = &connect.password {
            self.binary(password);
        }
    }

    /// Writes the variable header of PUBLISH.
    #[inline]
    fn publish(&mut self, publish: &Publish, version: Version) {
        self.text(&publish.topic);
        if publish.qos != Qos::AtMostOnce {
            self.u16(publish.id);
        }
        self.properties(&publish.properties, version);
    }

    /// Writes the properties with their length. Before version 5 there are none.
    #[inline]
    fn properties(&mut self, properties: &Properties, version: Version) {
        if version == Version::V5 {
            let len = count_bytes(|out| out.property_list(properties));
            self.varint(len);
            if len > 0 {
                self.property_list(properties);
            }
        }
    }

    /// Writes the properties that are set, without their length.
    fn property_list(&mut self, properties: &Properties) {
        self.optional_number(
            MESSAGE_EXPIRY,
            properties.message_expiry_s.map(u32::to_be_bytes),
        );
        self.optional_number(
            SESSION_EXPIRY,
            properties.session_expiry_s.map(u32::to_be_bytes),
        );
        self.optional_number(WILL_DELAY, properties.will_delay_s.map(u32::to_be_bytes));
        self.optional_number(
            PACKET_SIZE_MAX,
            properties.packet_size_max.map(u32::to_be_bytes),
        );
        self.optional_number(
            SERVER_KEEP_ALIVE,
            properties.server_keep_alive_s.map(u16::to_be_bytes),
        );
        self.optional_number(RECEIVE_MAX, properties.receive_max.map(u16::to_be_bytes));
        self.optional_number(
            TOPIC_ALIAS_MAX,
            properties.topic_alias_max.map(u16::to_be_bytes),
        );
        self.optional_number(TOPIC_ALIAS, properties.topic_alias.map(u16::to_be_bytes));
        for id in &properties.subscription_ids {
            self.byte(SUBSCRIPTION_ID);
            self.varint(*id as usize);
        }
        for (id, text) in [
            (ASSIGNED_CLIENT_ID, &properties.assigned_client_id),
            (AUTHENTICATION_METHOD, &properties.authentication_method),
        ] {
            if let Some(text) = text {
                self.byte(id);
                self.text(text);
            }
        }
        if let Some(reason) = &properties.reason {
            // A reason may quote names from other protocols, which allow any character.
            self.byte(REASON);
            self.text(&reason.replace(|c| !is_allowed(c), " "));
        }
        self.bytes(&properties.forwarded);
    }

    /// Writes the property `id`, whose value is a big-endian number, if it is set.
    #[inline]
    fn optional_number<const N: usize>(&mut self, id: u8, value: Option<[u8; N]>) {
        if let Some(value) = value {
            self.byte(id);
            self.bytes(&value);
        }
    }

    /// Writes a string with its length. One that is too long is cut.
    #[inline]
    fn text(&mut self, text: &str) {
        let text = if text.len() > STRING_LEN_MAX {
            cut_to(text, STRING_LEN_MAX)
        } else {
            text
        };
        self.binary(text.as_bytes());
    }

    #[inline]
    fn binary(&mut self, bytes: &[u8]) {
        let len = bytes.len().min(STRING_LEN_MAX);
        self.u16(len as u16);
        self.bytes(&bytes[..len]);
    }

    /// Writes a variable byte integer: seven bits in each byte, whose high bit says that another
    /// byte follows.
    #[inline]
    fn varint(&mut self, mut value: usize) {
        while value > 0x7f {
            self.byte(value as u8 | 0x80);
            value >>= 7;
        }
        self.byte(value as u8);
    }

    #[inline]
    fn u16(&mut self, value: u16) {
        self.bytes(&value.to_be_bytes());
    }

    #[inline]
    fn byte(&mut self, value: u8) {
        self.bytes(&[value]);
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
fn return_code(code: Code) -> u8 {
    let nearest = match code {
        Code::QUOTA_EXCEEDED => Code::NOT_AUTHORIZED,
        _ if RETURN_CODES.contains(&code) => code,
        _ => Code::UNAVAILABLE,
    };
    RETURN_CODES
        .iter()
        .position(|other| *other == nearest)
        .unwrap_or_default() as u8
}
