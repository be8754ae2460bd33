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
    self as codec, Code, Connect, Packet, Properties, Publish, Qos, Version, kind, peek_len,
};

use crate::template::{Template, filler};
use crate::{Error, Options, connection::connect, unexpected, uri::Uri};

pub(super) mod sender;
pub(super) mod subscriber;

pub(super) const PINGREQ: [u8; 2] = [kind::PINGREQ << 4, 0];

/// How long a persistent session of MQTT 5 outlives its connection.
const SESSION_EXPIRY_S: u32 = 3600;

/// A client's protocol state. A persistent session keeps it from one connection to the next.
pub(super) struct Client {
    pub(super) connect: Connect,
    /// How long the server may take to answer CONNECT, SUBSCRIBE or DISCONNECT.
    pub(super) call_timeout: Duration,
    /// The Session Present flag and the Receive Maximum of the last CONNACK.
    pub(super) is_present: bool,
    pub(super) server_receive_max: u16,
    /// The packet ids of the deliveries with QoS 2 that await their PUBREL.
    unreleased: BTreeSet<u16>,
}

/// A packet from the server that [`Client::next`] does not handle itself, but returns to its
/// caller.
pub(super) enum Answer {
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
        let connect = Connect {
            version: options.protocol.mqtt().unwrap_or_default(),
            clean_start: !options.persistent,
            client_id: format!("{}-{}", options.queue_prefix, index + 1),
            properties,
            ..Connect::default()
        };
        let unreleased = BTreeSet::new();
        Self {
            connect,
            call_timeout: options.stall(),
            is_present: false,
            server_receive_max: u16::MAX,
            unreleased,
        }
    }

    /// Deletes the persistent session that an earlier run may have left under this client id, by
    /// connecting once with a clean start. Does nothing if this client uses clean sessions anyway.
    pub(super) async fn delete_session(&self, uri: &Uri) -> Result<(), Error> {
        if self.connect.clean_start {
            return Ok(());
        }
        let connect = Connect {
            clean_start: true,
            properties: Properties::default(),
            ..self.connect.clone()
        };
        let mut client = Self {
            connect,
            unreleased: BTreeSet::new(),
            ..*self
        };
        let mut connection = client.open(uri).await?;
        close(&mut connection).await
    }

    pub(super) async fn open(&mut self, uri: &Uri) -> Result<Connection, Error> {
        let mut connection = connect(uri, self.call_timeout).await?;
        self.log_in(&mut connection.socket, uri).await?;
        Ok(connection)
    }

    /// Sends CONNECT and waits for CONNACK. If a keep alive is in effect, starts to send PINGREQ,
    /// and makes the socket fail when the server is silent for a whole keep alive interval.
    pub(super) async fn log_in(&mut self, socket: &mut Socket, uri: &Uri) -> Result<(), Error> {
        let user = if uri.vhost == "/" {
            uri.user.clone()
        } else {
            format!("{}:{}", uri.vhost, uri.user)
        };
        let (user, password) = uri
            .has_user
            .then(|| (user, uri.password.clone().into()))
            .unzip();
        let connect = Packet::Connect(Box::new(Connect {
            user,
            password,
            ..self.connect.clone()
        }));
        let Packet::ConnAck {
            is_present,
            code,
            properties,
        } = self.call(socket, &connect, |_, _| {}).await?
        else {
            return Err(unexpected("a packet before CONNACK"));
        };
        if code.is_error() {
            return Err(Error::Answered {
                packet: "CONNECT",
                code: code.0,
            });
        }
        self.is_present = is_present;
        self.server_receive_max = properties.receive_max.unwrap_or(u16::MAX);
        if !is_present {
            self.unreleased.clear();
        }
        let time = Duration::from_secs(
            properties
                .server_keep_alive_s
                .unwrap_or(self.connect.keep_alive_s)
                .into(),
        );
        if !time.is_zero() {
            socket.start_heartbeats(&PINGREQ, time / 2, Some(time));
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
                codec::Options {
                    qos,
                    ..Default::default()
                },
            )
        });
        let subscribe = Packet::Subscribe {
            id: 1,
            subscription_id: None,
            filters: filters.collect(),
        };
        let Packet::SubAck(_, codes) = self.call(socket, &subscribe, on_message).await? else {
            return Err(unexpected("a packet before SUBACK"));
        };
        let refusal = codes.into_iter().find(|code| code.0 != qos as u8);
        refusal.map_or(Ok(()), |Code(code)| {
            Err(Error::Answered {
                packet: "SUBSCRIBE",
                code,
            })
        })
    }

    /// Sends `request`, and waits for the server's answer. Messages that arrive meanwhile are
    /// passed to `on_message`.
    async fn call(
        &mut self,
        socket: &mut Socket,
        request: &Packet,
        mut on_message: impl FnMut(&[u8], bool),
    ) -> Result<Packet, Error> {
        request.encode(self.connect.version, &mut socket.output);
        let within = self.call_timeout;
        let answer = async {
            loop {
                match self.next(socket, &mut on_message)? {
                    Some(Answer::Other(packet)) => return Ok(*packet),
                    Some(Answer::Ack(..)) => return Err(unexpected("an acknowledgement")),
                    None => socket.turn().await?,
                }
            }
        };
        timeout(within, answer)
            .await
            .map_err(|_| socket.silent(within))?
    }

    /// Handles the packets that the socket has read, until one has to be returned to the caller.
    /// Acknowledges each delivery, and calls `on_message` with its payload and whether it may be a
    /// duplicate. With QoS 2, duplicates are filtered out here, so that flag is always false.
    pub(super) fn next(
        &mut self,
        socket: &mut Socket,
        mut on_message: impl FnMut(&[u8], bool),
    ) -> Result<Option<Answer>, Error> {
        let version = self.connect.version;
        while let Some(len) = peek_len(socket.unparsed())?
            && let Some(packet) = socket.take(len)
        {
            let short = || unexpected("a packet that is too short");
            let first = packet[0];
            let (_, body) = split_varint(&packet[1..]).ok_or_else(short)?;
            match first >> 4 {
                kind::PUBLISH => {
                    let qos = first >> 1 & 3;
                    let is_dup = first & 8 != 0;
                    let (id, payload) = split_publish(body, qos, version).ok_or_else(short)?;
                    if qos < 2 || self.unreleased.insert(id) {
                        on_message(payload, is_dup && qos < 2);
                    }
                    if qos > 0 {
                        put_ack(
                            socket,
                            if qos == 1 { kind::PUBACK } else { kind::PUBREC },
                            id,
                        );
                    }
                }
                kind::PUBREL => {
                    let (id, _) = split_u16(body).ok_or_else(short)?;
                    self.unreleased.remove(&id);
                    put_ack(socket, kind::PUBCOMP, id);
                }
                ack @ (kind::PUBACK | kind::PUBREC | kind::PUBCOMP) => {
                    let (id, rest) = split_u16(body).ok_or_else(short)?;
                    return Ok(Some(Answer::Ack(
                        ack,
                        id,
                        rest.first().is_none_or(|code| !Code(*code).is_error()),
                    )));
                }
                _ => {
                    match Packet::decode(&mut BytesMut::from(packet), version)?.ok_or_else(short)? {
                        Packet::PingResp => {}
                        Packet::Disconnect(Code(code), Properties { reason, .. }) => {
                            let reason = format!("{code:02X} {}", reason.unwrap_or_default());
                            return Err(Error::Ended {
                                what: "connection",
                                reason,
                            });
                        }
                        other => return Ok(Some(Answer::Other(Box::new(other)))),
                    }
                }
            }
        }
        Ok(None)
    }

    /// Handles the deliveries that the socket has read, as [`Client::next`] does. Fails at a packet
    /// that answers a request, because the client awaits none.
    pub(super) fn receive(
        &mut self,
        socket: &mut Socket,
        on_message: impl FnMut(&[u8], bool),
    ) -> Result<(), Error> {
        self.next(socket, on_message)?
            .map_or(Ok(()), |_| Err(unexpected("a packet")))
    }
}

/// Sends DISCONNECT, and waits until the server closes the connection.
pub(super) async fn close(
    Connection {
        socket,
        call_timeout,
        ..
    }: &mut Connection,
) -> Result<(), Error> {
    Packet::Disconnect(Code::SUCCESS, Properties::default())
        .encode(Version::V311, &mut socket.output);
    let closed = async { while socket.turn().await.is_ok() {} };
    Ok(timeout(*call_timeout, closed)
        .await
        .map_err(|_| socket.silent(*call_timeout))?)
}

/// Deletes the persistent sessions of a run's publishers and consumers.
pub(super) async fn delete_sessions(options: &Options, uri: &Uri) -> Result<(), Error> {
    for index in 0..options.publishers + options.consumers {
        Client::new(options, index).delete_session(uri).await?;
    }
    Ok(())
}

pub(super) fn topic(options: &Options, queue: u32) -> String {
    format!("{}/{}", options.queue_prefix, queue + 1)
}

/// Encodes the PUBLISH for the topic with the index `queue`. It is copied for each message, and
/// [`set_id`] gives each copy its packet id.
pub(super) fn template(options: &Options, queue: u32) -> Template {
    let mut packet = BytesMut::new();
    let qos = options.qos();
    let payload = filler(options.size).into();
    let publish = Publish {
        topic: topic(options, queue),
        qos,
        id: (qos as u16).min(1),
        payload,
        ..Publish::default()
    };
    publish.encode(options.protocol.mqtt().unwrap_or_default(), &mut packet);
    Template::of(&packet, packet.len() - options.size, options.size)
}

/// Writes the packet id for the message with this `number`, counted from 0, into `packet`. That
/// must be a copy of a PUBLISH template with QoS 1 or 2.
pub(super) fn set_id(packet: &mut [u8], number: u64) {
    let topic = split_varint(&packet[1..]).and_then(|(_, body)| split_u16(body));
    let (topic_len, rest) = topic.expect("a template is a PUBLISH");
    let at = packet.len() - rest.len() + usize::from(topic_len);
    packet[at..at + 2].copy_from_slice(&id_of(number).to_be_bytes());
}

/// The packet id of the message with this number, counted from 0. Ids cycle through 1 to 65535.
pub(super) fn id_of(number: u64) -> u16 {
    (number % u64::from(u16::MAX)) as u16 + 1
}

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

fn split_varint(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let (digits, rest) = bytes.split_at(bytes.iter().take(4).position(|byte| *byte < 0x80)? + 1);
    Some((
        digits
            .iter()
            .rfold(0, |sum, digit| sum << 7 | usize::from(digit & 0x7f)),
        rest,
    ))
}

#[cfg(test)]
mod tests;
