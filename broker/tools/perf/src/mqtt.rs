//! Clients that speak MQTT 3.1.1 or 5. Topics take the place of queues, and each subscriber of a
//! topic gets its own copy.
//!
//! PUBLISH and its acknowledgements are written and parsed in place. All other packets go through
//! [`warren_mqtt::codec`].

use std::{collections::BTreeSet, time::Duration};

use bytes::BytesMut;
use tokio::time::timeout;
use warren_client::{Connection, Socket};
use warren_mqtt::codec::{
    self as codec, Connect, Packet, Properties, Publish, Qos, ReasonCode, Version, kind,
    peek_packet_len,
};

use crate::template::{PublishTemplate, body_filler};
use crate::{Error, Options, connection::open_socket, unexpected_from_server, uri::Uri};

pub(super) mod sender;
pub(super) mod subscriber;

pub(super) const PINGREQ: [u8; 2] = [kind::PINGREQ << 4, 0];

/// How long a persistent session of MQTT 5 outlives its connection.
const SESSION_EXPIRY_S: u32 = 3600;

/// A client's protocol state. A persistent session keeps it from one connection to the next.
pub(super) struct Client {
    pub(super) connect_packet: Connect,
    /// How long the server may take to answer CONNECT, SUBSCRIBE or DISCONNECT.
    pub(super) call_timeout: Duration,
    /// The Session Present flag of the last CONNACK.
    pub(super) is_session_present: bool,
    /// The Receive Maximum of the last CONNACK: how many publishes may be unacknowledged.
    pub(super) server_receive_max: u16,
    /// The packet ids of the deliveries with QoS 2 that await their PUBREL.
    awaiting_pubrel: BTreeSet<u16>,
}

/// A packet from the server that [`Client::next`] does not handle itself, but returns to its
/// caller.
pub(super) enum ServerPacket {
    /// PUBACK, PUBREC or PUBCOMP: the packet's [`kind`], its packet id, and whether it reports
    /// success.
    Ack(u8, u16, bool),
    Other(Box<Packet>),
}

impl Client {
    /// Creates the client with this index. The publishers have the first indexes, and the consumers
    /// follow.
    pub(super) fn new(options: &Options, index: u32) -> Self {
        let properties = Properties {
            session_expiry_s: options.persistent.then_some(SESSION_EXPIRY_S),
            receive_max: Some(options.prefetch).filter(|prefetch| *prefetch > 0),
            ..Properties::default()
        };
        let connect_packet = Connect {
            version: options.protocol.mqtt().unwrap_or_default(),
            clean_start: !options.persistent,
            client_id: format!("{}-{}", options.queue_prefix, index + 1),
            properties,
            ..Connect::default()
        };
        let awaiting_pubrel = BTreeSet::new();
        Self {
            connect_packet,
            call_timeout: options.stall_timeout(),
            is_session_present: false,
            server_receive_max: u16::MAX,
            awaiting_pubrel,
        }
    }

    /// Deletes the persistent session that an earlier run may have left under this client id, by
    /// connecting once with a clean start. Does nothing if this client uses clean sessions anyway.
    pub(super) async fn delete_session(&self, uri: &Uri) -> Result<(), Error> {
        if self.connect_packet.clean_start {
            return Ok(());
        }
        let connect_packet = Connect {
            clean_start: true,
            properties: Properties::default(),
            ..self.connect_packet.clone()
        };
        let mut client = Self {
            connect_packet,
            awaiting_pubrel: BTreeSet::new(),
            ..*self
        };
        let mut connection = client.open(uri).await?;
        close(&mut connection).await
    }

    pub(super) async fn open(&mut self, uri: &Uri) -> Result<Connection, Error> {
        let mut connection = open_socket(uri, self.call_timeout).await?;
        self.log_in(&mut connection.socket, uri).await?;
        Ok(connection)
    }

    /// Sends CONNECT and waits for CONNACK. If a keep alive is in effect, starts to send PINGREQ,
    /// and makes the socket fail when the server is silent for a whole keep alive interval.
    pub(super) async fn log_in(&mut self, socket: &mut Socket, uri: &Uri) -> Result<(), Error> {
        let mut connect = self.connect_packet.clone();
        if uri.has_user {
            // MQTT has no field for a vhost, so RabbitMQ takes it from a prefix of the user name.
            let user = if uri.vhost == "/" {
                uri.user.clone()
            } else {
                format!("{}:{}", uri.vhost, uri.user)
            };
            connect.user = Some(user);
            connect.password = Some(uri.password.clone().into());
        }
        let connect = Packet::Connect(Box::new(connect));
        let Packet::ConnAck {
            is_session_present,
            code,
            properties,
        } = self.send_request(socket, &connect, |_, _| {}).await?
        else {
            return Err(unexpected_from_server("a packet before CONNACK"));
        };
        if code.is_error() {
            return Err(Error::Answered {
                packet: "CONNECT",
                code: code.0,
            });
        }
        self.is_session_present = is_session_present;
        self.server_receive_max = properties.receive_max.unwrap_or(u16::MAX);
        if !is_session_present {
            self.awaiting_pubrel.clear();
        }

        let keep_alive_s = properties
            .server_keep_alive_s
            .unwrap_or(self.connect_packet.keep_alive_s);
        if keep_alive_s > 0 {
            let keep_alive = Duration::from_secs(keep_alive_s.into());
            socket.start_heartbeats(&PINGREQ, keep_alive / 2, Some(keep_alive));
        }
        Ok(())
    }

    /// Subscribes to the topic filters, and fails unless the server grants `qos` for all of them.
    /// Messages that arrive before SUBACK are passed to `on_message`.
    pub(super) async fn subscribe(
        &mut self,
        socket: &mut Socket,
        filters: impl IntoIterator<Item = String>,
        qos: Qos,
        on_message: impl FnMut(&[u8], bool),
    ) -> Result<(), Error> {
        let filters = filters.into_iter().map(|filter| {
            (
                filter,
                codec::SubscriptionOptions {
                    qos,
                    ..Default::default()
                },
            )
        });
        let subscribe = Packet::Subscribe {
            packet_id: 1,
            subscription_id: None,
            filters: filters.collect(),
        };
        let Packet::SubAck(_, codes) = self.send_request(socket, &subscribe, on_message).await?
        else {
            return Err(unexpected_from_server("a packet before SUBACK"));
        };
        // In SUBACK, the reason code for success is the granted QoS.
        for ReasonCode(code) in codes {
            if code != qos as u8 {
                return Err(Error::Answered {
                    packet: "SUBSCRIBE",
                    code,
                });
            }
        }
        Ok(())
    }

    /// Sends `request`, and waits for the server's answer. Messages that arrive meanwhile are
    /// passed to `on_message`.
    async fn send_request(
        &mut self,
        socket: &mut Socket,
        request: &Packet,
        mut on_message: impl FnMut(&[u8], bool),
    ) -> Result<Packet, Error> {
        request.encode(self.connect_packet.version, &mut socket.output);
        let within = self.call_timeout;
        let answer = async {
            loop {
                match self.next_packet(socket, &mut on_message)? {
                    Some(ServerPacket::Other(packet)) => return Ok(*packet),
                    Some(ServerPacket::Ack(..)) => {
                        return Err(unexpected_from_server("an acknowledgement"));
                    }
                    None => socket.write_and_read().await?,
                }
            }
        };
        timeout(within, answer)
            .await
            .map_err(|_| socket.timeout_error(within))?
    }

    /// Handles the packets that the socket has read, until one has to be returned to the caller.
    /// Acknowledges each delivery, and calls `on_message` with its payload and whether it may be a
    /// duplicate. With QoS 2, duplicates are filtered out here, so that flag is always false.
    pub(super) fn next_packet(
        &mut self,
        socket: &mut Socket,
        mut on_message: impl FnMut(&[u8], bool),
    ) -> Result<Option<ServerPacket>, Error> {
        let version = self.connect_packet.version;
        while let Some(len) = peek_packet_len(socket.unparsed_input())?
            && let Some(packet) = socket.take_input(len)
        {
            let too_short = || unexpected_from_server("a packet that is too short");
            // The first byte has the packet type in its upper half, and flags in its lower half.
            let first_byte = packet[0];
            let (_, body) = split_varint(&packet[1..]).ok_or_else(too_short)?;
            match first_byte >> 4 {
                kind::PUBLISH => {
                    let qos = (first_byte >> 1) & 0b11;
                    let is_dup = first_byte & 0b1000 != 0;
                    let (id, payload) = split_publish(body, qos, version).ok_or_else(too_short)?;
                    if qos < 2 {
                        on_message(payload, is_dup);
                    } else if self.awaiting_pubrel.insert(id) {
                        on_message(payload, false);
                    }
                    match qos {
                        0 => {}
                        1 => put_ack(socket, kind::PUBACK, id),
                        _ => put_ack(socket, kind::PUBREC, id),
                    }
                }
                kind::PUBREL => {
                    let (id, _) = split_u16(body).ok_or_else(too_short)?;
                    self.awaiting_pubrel.remove(&id);
                    put_ack(socket, kind::PUBCOMP, id);
                }
                ack @ (kind::PUBACK | kind::PUBREC | kind::PUBCOMP) => {
                    let (id, rest) = split_u16(body).ok_or_else(too_short)?;
                    // A packet without a reason code reports success.
                    let is_success = rest
                        .first()
                        .is_none_or(|code| !ReasonCode(*code).is_error());
                    return Ok(Some(ServerPacket::Ack(ack, id, is_success)));
                }
                _ => {
                    let decoded = Packet::decode(&mut BytesMut::from(packet), version)?;
                    match decoded.ok_or_else(too_short)? {
                        Packet::PingResp => {}
                        Packet::Disconnect(ReasonCode(code), Properties { reason, .. }) => {
                            let reason = format!("{code:02X} {}", reason.unwrap_or_default());
                            return Err(Error::Ended {
                                what: "connection",
                                reason,
                            });
                        }
                        other => return Ok(Some(ServerPacket::Other(Box::new(other)))),
                    }
                }
            }
        }
        Ok(None)
    }

    /// Handles the deliveries that the socket has read, as [`Client::next`] does. Fails at a
    /// packet that answers a request, because the client awaits none.
    pub(super) fn receive_deliveries(
        &mut self,
        socket: &mut Socket,
        on_message: impl FnMut(&[u8], bool),
    ) -> Result<(), Error> {
        match self.next_packet(socket, on_message)? {
            Some(_) => Err(unexpected_from_server("a packet")),
            None => Ok(()),
        }
    }
}

/// Sends DISCONNECT, and waits until the server closes the connection.
pub(super) async fn close(connection: &mut Connection) -> Result<(), Error> {
    let reply_timeout = connection.reply_timeout;
    let socket = &mut connection.socket;
    Packet::Disconnect(ReasonCode::SUCCESS, Properties::default())
        .encode(Version::V311, &mut socket.output);
    let closed = async { while socket.write_and_read().await.is_ok() {} };
    timeout(reply_timeout, closed)
        .await
        .map_err(|_| socket.timeout_error(reply_timeout))?;
    Ok(())
}

/// Deletes the persistent sessions of a run's publishers and consumers.
pub(super) async fn delete_sessions(options: &Options, uri: &Uri) -> Result<(), Error> {
    for index in 0..options.publishers + options.consumers {
        Client::new(options, index).delete_session(uri).await?;
    }
    Ok(())
}

pub(super) fn topic_name(options: &Options, queue: u32) -> String {
    format!("{}/{}", options.queue_prefix, queue + 1)
}

/// Encodes the PUBLISH for the topic with the index `queue`. It is copied for each message, and
/// [`set_packet_id`] gives each copy its packet id.
pub(super) fn publish_template(options: &Options, queue: u32) -> PublishTemplate {
    let mut packet = BytesMut::new();
    let qos = options.qos();
    let payload = body_filler(options.size).into();
    let publish = Publish {
        topic: topic_name(options, queue),
        qos,
        packet_id: (qos as u16).min(1),
        payload,
        ..Publish::default()
    };
    publish.encode(options.protocol.mqtt().unwrap_or_default(), &mut packet);
    PublishTemplate::from_frames(&packet, packet.len() - options.size, options.size)
}

/// Writes the packet id for the message with this `number`, counted from 0, into `packet`. That
/// must be a copy of a PUBLISH template with QoS 1 or 2.
pub(super) fn set_packet_id(packet: &mut [u8], number: u64) {
    let topic = split_varint(&packet[1..]).and_then(|(_, body)| split_u16(body));
    let (topic_len, rest) = topic.expect("a template is a PUBLISH");
    let at = packet.len() - rest.len() + usize::from(topic_len);
    packet[at..at + 2].copy_from_slice(&packet_id_of(number).to_be_bytes());
}

/// The packet id of the message with this number, counted from 0. Ids cycle through 1 to 65535.
pub(super) fn packet_id_of(number: u64) -> u16 {
    (number % u64::from(u16::MAX)) as u16 + 1
}

/// Appends a PUBACK, PUBREC, PUBREL or PUBCOMP to the socket's output. `ack` is the packet type.
pub(super) fn put_ack(socket: &mut Socket, ack: u8, id: u16) {
    let [high, low] = id.to_be_bytes();
    let flags = if ack == kind::PUBREL { 2 } else { 0 };
    socket
        .output
        .extend_from_slice(&[ack << 4 | flags, 2, high, low]);
}

/// The packet id and the payload of a PUBLISH without its fixed header.
fn split_publish(body: &[u8], qos: u8, version: Version) -> Option<(u16, &[u8])> {
    let (topic_len, rest) = split_u16(body)?;
    let rest = rest.get(topic_len.into()..)?;
    let (id, rest) = if qos == 0 {
        (0, rest)
    } else {
        split_u16(rest)?
    };
    let (properties_len, rest) = if version == Version::V5 {
        split_varint(rest)?
    } else {
        (0, rest)
    };
    Some((id, rest.get(properties_len..)?))
}

fn split_u16(bytes: &[u8]) -> Option<(u16, &[u8])> {
    bytes
        .split_first_chunk()
        .map(|(first, rest)| (u16::from_be_bytes(*first), rest))
}

/// Reads MQTT's Variable Byte Integer from the start of `bytes`, and returns it with the remaining
/// bytes. It has up to four digits of seven bits, the least significant first. All but the last
/// have their top bit set.
fn split_varint(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let mut value = 0;
    for (index, &byte) in bytes.iter().take(4).enumerate() {
        value |= usize::from(byte & 0x7f) << (7 * index);
        if byte < 0x80 {
            return Some((value, &bytes[index + 1..]));
        }
    }
    None
}

#[cfg(test)]
mod tests;
