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
    Code, Connect, Options, Packet, Properties, Publish, Qos, RETURN_CODES, Version, fixed_flags,
};

const STRING_LEN_MAX: usize = u16::MAX as usize;

pub(super) fn publish_len(publish: &Publish, version: Version) -> usize {
    let len = count(|out| out.publish(publish, version)) + publish.payload.len();
    1 + count(|out| out.varint(len)) + len
}

pub(super) fn publish(publish: &Publish, version: Version, sink: &mut impl Sink) {
    let out = sink.buffer();
    out.byte(
        PUBLISH << 4
            | u8::from(publish.dup) << 3
            | (publish.qos as u8) << 1
            | u8::from(publish.retain),
    );
    out.varint(count(|out| out.publish(publish, version)) + publish.payload.len());
    out.publish(publish, version);
    // A short payload is copied anyway, which spares the atomic operations of a clone.
    match publish.payload.len() < warren_model::output::SHARE_MIN {
        true => out.bytes(&publish.payload),
        false => sink.share(publish.payload.clone()),
    }
}

/// For any packet but PUBLISH.
pub(super) fn packet_len(packet: &Packet, version: Version) -> usize {
    let len = count(|out| out.body(packet, version));
    1 + count(|out| out.varint(len)) + len
}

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
    out.varint(count(|out| out.body(packet, version)));
    out.body(packet, version);
}

/// The number of bytes that `write` writes.
fn count(write: impl FnOnce(&mut usize)) -> usize {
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

/// A buffer, or a counter of bytes.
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
                self.short(*id);
                if is_v5 && *code != Code::SUCCESS {
                    self.byte(code.0);
                }
            }
            Packet::Subscribe {
                id,
                subscription_id,
                filters,
            } => {
                self.short(*id);
                let subscription_ids = subscription_id.iter().copied().collect();
                self.properties(
                    &Properties {
                        subscription_ids,
                        ..Properties::default()
                    },
                    version,
                );
                for (filter, options) in filters {
                    self.text(filter);
                    self.byte(
                        if is_v5 {
                            *options
                        } else {
                            Options {
                                qos: options.qos,
                                ..Options::default()
                            }
                        }
                        .to_byte(),
                    );
                }
            }
            Packet::UnsubAck(id, _) if !is_v5 => self.short(*id),
            Packet::SubAck(id, codes) | Packet::UnsubAck(id, codes) => {
                self.short(*id);
                self.properties(&Properties::default(), version);
                codes.iter().for_each(|code| {
                    self.byte(if is_v5 {
                        code.0
                    } else {
                        code.0.min(Code::UNSPECIFIED.0)
                    })
                });
            }
            Packet::Unsubscribe(id, filters) => {
                self.short(*id);
                self.properties(&Properties::default(), version);
                filters.iter().for_each(|filter| self.text(filter));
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
        let Connect {
            version,
            is_bridge,
            clean_start,
            keep_alive_s,
            properties,
            client_id,
            will,
            user,
            password,
        } = connect;
        self.text(version.name());
        self.byte(*version as u8 | if *is_bridge { super::BRIDGE_FLAG } else { 0 });
        let of_will = will.as_ref().map_or(0, |will| {
            u8::from(will.retain) << 5 | (will.qos as u8) << 3 | 4
        });
        self.byte(
            u8::from(user.is_some()) << 7
                | u8::from(password.is_some()) << 6
                | of_will
                | u8::from(*clean_start) << 1,
        );
        self.short(*keep_alive_s);
        self.properties(properties, *version);
        self.text(client_id);
        if let Some(will) = will {
            self.properties(&will.properties, *version);
            self.text(&will.topic);
            self.binary(&will.payload);
        }
        user.iter().for_each(|user| self.text(user));
        password.iter().for_each(|password| self.binary(password));
    }

    /// Writes the variable header of PUBLISH.
    #[inline]
    fn publish(&mut self, publish: &Publish, version: Version) {
        self.text(&publish.topic);
        if publish.qos != Qos::AtMostOnce {
            self.short(publish.id);
        }
        self.properties(&publish.properties, version);
    }

    #[inline]
    fn properties(&mut self, properties: &Properties, version: Version) {
        if version == Version::V5 {
            let len = count(|out| out.each_property(properties));
            self.varint(len);
            if len > 0 {
                self.each_property(properties);
            }
        }
    }

    fn each_property(&mut self, properties: &Properties) {
        self.number(
            MESSAGE_EXPIRY,
            properties.message_expiry_s.map(u32::to_be_bytes),
        );
        self.number(
            SESSION_EXPIRY,
            properties.session_expiry_s.map(u32::to_be_bytes),
        );
        self.number(WILL_DELAY, properties.will_delay_s.map(u32::to_be_bytes));
        self.number(
            PACKET_SIZE_MAX,
            properties.packet_size_max.map(u32::to_be_bytes),
        );
        self.number(
            SERVER_KEEP_ALIVE,
            properties.server_keep_alive_s.map(u16::to_be_bytes),
        );
        self.number(RECEIVE_MAX, properties.receive_max.map(u16::to_be_bytes));
        self.number(
            TOPIC_ALIAS_MAX,
            properties.topic_alias_max.map(u16::to_be_bytes),
        );
        self.number(TOPIC_ALIAS, properties.topic_alias.map(u16::to_be_bytes));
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

    #[inline]
    fn number<const N: usize>(&mut self, id: u8, value: Option<[u8; N]>) {
        if let Some(value) = value {
            self.byte(id);
            self.bytes(&value);
        }
    }

    /// Cuts a string that is too long.
    #[inline]
    fn text(&mut self, text: &str) {
        self.binary(
            if text.len() > STRING_LEN_MAX {
                cut_to(text, STRING_LEN_MAX)
            } else {
                text
            }
            .as_bytes(),
        );
    }

    #[inline]
    fn binary(&mut self, bytes: &[u8]) {
        let len = bytes.len().min(STRING_LEN_MAX);
        self.short(len as u16);
        self.bytes(&bytes[..len]);
    }

    #[inline]
    fn varint(&mut self, mut value: usize) {
        while value > 0x7f {
            self.byte(value as u8 | 0x80);
            value >>= 7;
        }
        self.byte(value as u8);
    }

    #[inline]
    fn short(&mut self, value: u16) {
        self.bytes(&value.to_be_bytes());
    }

    #[inline]
    fn byte(&mut self, value: u8) {
        self.bytes(&[value]);
    }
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
