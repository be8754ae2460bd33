//! An AMQP 0-9-1 client with one channel. Shovels, federation links, migrations and the load
//! generator use it to talk to brokers.
//!
//! The client has no task of its own. The code that uses it appends to the output, calls
//! [`Socket::write_and_read`] to write and read the socket once, and then takes the [`Event`]s.
//! Per-message frames are parsed in place, without copying or reference counting. No server can
//! make the client panic, or make it buffer more than one frame and one message.

use std::io;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use tokio::time::timeout;
use warren_codec::amqp091::frame::{
    self, FRAME_MIN_SIZE, FRAME_OVERHEAD, HEARTBEAT_FRAME, Kind, PROTOCOL_HEADER,
};
use warren_codec::amqp091::{Method, ShortStr, Table, Value, method, put_method};
use warren_codec::uri::Uri;

pub use self::socket::{ByteStream, Socket};

pub mod methods;
mod socket;
#[cfg(test)]
mod tests;

/// The number of the only channel that a connection opens.
pub const CHANNEL_NUMBER: u16 = 1;

pub type Result<T> = std::result::Result<T, Error>;

/// Why a connection, its channel or one request has failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{address} does not answer within {seconds} s")]
    TimedOut { address: String, seconds: u64 },
    #[error("connection lost: {0}")]
    Io(#[from] io::Error),
    #[error("the server closed the connection without giving a reason")]
    ClosedWithoutReason,
    #[error("the server sent a frame that cannot be read: {0}")]
    MalformedFrame(#[from] frame::Error),
    #[error("the server sent a method that cannot be read: {0}")]
    MalformedMethod(#[from] method::Error),
    /// A delivery's method cannot be decoded. The first field is the consumer's tag, which is empty
    /// for a `basic.get-ok`.
    #[error("a message cannot be read: {1}")]
    MalformedDelivery(String, method::Error),
    #[error("the server sent {0} out of turn")]
    UnexpectedFrame(&'static str),
    #[error("the peer only offers the mechanisms {0:.255}")]
    NoCommonMechanism(String),
    #[error("the server closed the connection: {0} {1}")]
    ConnectionClosed(u16, ShortStr),
    /// The server has closed the channel, with this reply code and text. The connection is still
    /// usable, and the channel can be opened again.
    #[error("the server closed the channel: {0} {1}")]
    ChannelClosed(u16, ShortStr),
    #[error("the server cancelled consumer {0}")]
    ConsumerCancelled(ShortStr),
}

/// The connection's limits and heartbeat interval: either as the client requests them in the
/// handshake, or as they were negotiated.
#[derive(Clone, Copy, Default)]
pub struct Tuning {
    /// The highest channel number; 0 for no limit.
    pub channel_max: u16,
    pub frame_max: u32,
    /// The heartbeat interval in seconds; 0 for no heartbeats.
    pub heartbeat_s: u16,
}

/// Something that the server has sent, and that the code using the connection must handle.
#[derive(Debug, PartialEq, Eq)]
pub enum Event {
    /// A publisher confirm: a `basic.ack` or a `basic.nack`.
    Confirm {
        tag: u64,
        multiple: bool,
        is_ack: bool,
    },
    /// The first 16 bytes of a message's body. Only occurs if `Connection::kept_body_bytes_max` is
    /// `None`, and the body's first frame has at least 16 bytes.
    BodyStart([u8; 16]),
    /// A whole message has arrived. It is in [`Connection::message`].
    Message,
    /// The reply to a request.
    Reply(Box<Method>),
}

/// A message that the server has sent with `basic.deliver`, `basic.get-ok` or `basic.return`.
#[derive(Default)]
pub struct Message {
    pub delivery_tag: u64,
    pub redelivered: bool,
    /// The size of the body.
    pub body_bytes: u64,
    /// The method that has announced the message. A delivery's method is only decoded if
    /// [`Connection::kept_body_bytes_max`] is set.
    pub method: Option<Method>,
    /// The encoded properties; empty unless [`Connection::kept_body_bytes_max`] is set.
    pub properties: Bytes,
    /// The body; empty unless [`Connection::kept_body_bytes_max`] is set and allows its size.
    pub body: Vec<u8>,
}

/// Which frame of a message the connection expects next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExpectedFrame {
    Method,
    Header,
    Body { missing_bytes: u64 },
}

/// A client's connection to an AMQP 0-9-1 server, with its one channel.
pub struct Connection {
    pub socket: Socket,
    pub server_properties: Table,
    /// The SASL mechanisms that the server has offered, separated by spaces. The login clears this.
    offered_mechanisms: String,
    pub tuning: Tuning,
    /// The time limit for the server's reply to a request.
    pub reply_timeout: Duration,
    /// Whether `channel.open` was sent, and the server has not closed the channel since.
    pub is_channel_open: bool,
    is_closed_by_server: bool,
    /// The reason in the server's `connection.blocked_reason`, until it sends
    /// `connection.unblocked`.
    pub blocked_reason: Option<ShortStr>,
    /// False while the server's `channel.flow` stops publishes.
    pub is_flow_active: bool,
    /// Is called after each `connection.blocked_reason`, `connection.unblocked` and `channel.flow`
    /// from the server.
    pub on_flow_control: fn(&mut Self, &Method),
    /// Whether to keep the content of received messages, and up to which body size. If set,
    /// `message` gets each message's method and properties, and also its body if that has at most
    /// this many bytes. If `None`, they are skipped.
    pub kept_body_bytes_max: Option<u64>,
    /// The message that is arriving, or the last one.
    pub message: Message,
    expected_frame: ExpectedFrame,
}

impl Connection {
    /// Creates a connection that has sent nothing yet. `frame_max` is the limit for frames until
    /// the server names one.
    pub fn new(socket: Socket, frame_max: u32, reply_timeout: Duration) -> Self {
        Self {
            socket,
            server_properties: Table::new(),
            offered_mechanisms: String::new(),
            tuning: Tuning {
                frame_max,
                ..Tuning::default()
            },
            reply_timeout,
            is_channel_open: false,
            is_closed_by_server: false,
            blocked_reason: None,
            is_flow_active: true,
            on_flow_control: |_, _| {},
            kept_body_bytes_max: None,
            message: Message::default(),
            expected_frame: ExpectedFrame::Method,
        }
    }

    /// Begins the handshake: sends the protocol header, waits for `connection.start`, and records
    /// the server's properties and SASL mechanisms.
    pub async fn begin_handshake(&mut self) -> Result<()> {
        self.socket.output.extend_from_slice(&PROTOCOL_HEADER);
        let reply = self.await_reply().await?;
        let Method::ConnectionStart {
            server_properties,
            mechanisms,
            ..
        } = reply
        else {
            return Err(Error::UnexpectedFrame(reply.name()));
        };
        self.server_properties = server_properties;
        self.offered_mechanisms = String::from_utf8_lossy(&mechanisms).into();
        Ok(())
    }

    /// Logs in as the URI's user, with the first of `mechanisms` that the server offers. Then
    /// negotiates the frame and channel limits: each is the lower of the server's and the
    /// `requested` one. The caller must open a vhost next.
    pub async fn log_in(
        &mut self,
        uri: &Uri,
        mechanisms: &[&str],
        properties: Table,
        requested: Tuning,
    ) -> Result<()> {
        let offered = std::mem::take(&mut self.offered_mechanisms);
        let mechanism = mechanisms
            .iter()
            .find(|wanted| offered.split(' ').any(|name| name == **wanted));
        let Some(mechanism) = mechanism else {
            return Err(Error::NoCommonMechanism(offered));
        };
        self.send(&methods::connection_start_ok(uri, mechanism, properties));

        let reply = self.await_reply().await?;
        let Method::ConnectionTune {
            channel_max,
            frame_max,
            ..
        } = reply
        else {
            return Err(Error::UnexpectedFrame(reply.name()));
        };

        // In both limits, 0 stands for no limit.
        let server_frame_max = if frame_max == 0 {
            self.tuning.frame_max
        } else {
            frame_max
        };
        let frame_max = server_frame_max
            .min(requested.frame_max)
            .max(FRAME_MIN_SIZE);
        let channel_max = match (channel_max, requested.channel_max) {
            (0, only_limit) | (only_limit, 0) => only_limit,
            (of_server, of_client) => of_server.min(of_client),
        };

        self.tuning = Tuning {
            channel_max,
            frame_max,
            ..requested
        };
        self.send(&Method::ConnectionTuneOk {
            channel_max,
            frame_max,
            heartbeat: requested.heartbeat_s,
        });
        Ok(())
    }

    /// Makes the socket send the negotiated heartbeats, and fail if the server sends nothing for
    /// two heartbeat intervals.
    pub fn start_heartbeats(&mut self) {
        let time = Duration::from_secs(self.tuning.heartbeat_s.into());
        if !time.is_zero() {
            self.socket
                .start_heartbeats(&HEARTBEAT_FRAME, time / 2, Some(2 * time));
        }
    }

    /// Returns the server's property called `name`, if it exists and is a text.
    pub fn server_property(&self, name: &str) -> Option<&str> {
        self.server_properties.get(name).and_then(Value::as_str)
    }

    /// Appends a method to the output. Methods of the class `connection` go on channel 0, and all
    /// others on the client's one channel.
    pub fn send(&mut self, method: &Method) {
        if matches!(method, Method::ChannelOpen {}) {
            self.is_channel_open = true;
        }

        let (class, _) = method.id();
        let (connection_class, _) = Method::ConnectionCloseOk {}.id();
        let channel = if class == connection_class {
            0
        } else {
            CHANNEL_NUMBER
        };
        put_method(&mut self.socket.output, channel, method);
    }

    /// Sends a request and waits for its reply.
    pub async fn call(&mut self, request: &Method) -> Result<Method> {
        self.send(request);
        self.await_reply_to(request).await
    }

    /// Waits for the reply to `request`, which must be the oldest unanswered one.
    pub async fn await_reply_to(&mut self, request: &Method) -> Result<Method> {
        let reply = self.await_reply().await?;
        if reply.id() == methods::reply_method_id(request) {
            Ok(reply)
        } else {
            Err(Error::UnexpectedFrame(reply.name()))
        }
    }

    /// Waits for `queue.declare-ok`, and returns the queue's number of ready messages and its
    /// number of consumers.
    pub async fn await_queue_counts(&mut self) -> Result<(u64, u64)> {
        match self.await_reply().await? {
            Method::QueueDeclareOk {
                message_count,
                consumer_count,
                ..
            } => Ok((message_count.into(), consumer_count.into())),
            other => Err(Error::UnexpectedFrame(other.name())),
        }
    }

    /// Writes pending output and returns the next reply. Skips messages and confirms.
    async fn await_reply(&mut self) -> Result<Method> {
        let within = self.reply_timeout;
        let reply = async {
            loop {
                match self.next_event()? {
                    Some(Event::Reply(method)) => return Ok(*method),
                    Some(_) => {}
                    None => self.socket.write_and_read().await?,
                }
            }
        };
        timeout(within, reply)
            .await
            .map_err(|_| self.socket.timeout_error(within))?
    }

    /// Closes gracefully: when this returns, the server has seen everything that was sent before.
    pub async fn close(&mut self, reason: &'static str) -> Result<()> {
        self.send(&methods::connection_close(reason));
        // Skip replies to earlier methods.
        loop {
            let reply = self.await_reply().await?;
            if matches!(reply, Method::ConnectionCloseOk {}) {
                return Ok(());
            }
        }
    }

    /// Parses the socket's input up to the next event; `None` if more input is needed.
    #[inline]
    pub fn next_event(&mut self) -> Result<Option<Event>> {
        while self.expected_frame != (ExpectedFrame::Body { missing_bytes: 0 }) {
            let unparsed = &self.socket.input[self.socket.parsed_bytes..];
            let Some((kind, _, payload)) = frame::peek(unparsed, self.tuning.frame_max)? else {
                return Ok(None);
            };
            self.socket.parsed_bytes += FRAME_OVERHEAD + payload.len();
            let message = &mut self.message;
            match (kind, self.expected_frame) {
                (Kind::Method, _) => match peek_delivery_or_confirm(payload) {
                    Some(method) if matches!(method.method_id, ACK_METHOD_ID | NACK_METHOD_ID) => {
                        return Ok(Some(Event::Confirm {
                            tag: method.delivery_tag,
                            multiple: method.is_redelivered_or_multiple,
                            is_ack: method.method_id == ACK_METHOD_ID,
                        }));
                    }
                    Some(delivery) if self.expected_frame == ExpectedFrame::Method => {
                        message.delivery_tag = delivery.delivery_tag;
                        message.redelivered = delivery.is_redelivered_or_multiple;
                        self.expected_frame = ExpectedFrame::Header;
                        if self.kept_body_bytes_max.is_some() {
                            let unreadable =
                                |error| Error::MalformedDelivery(peek_consumer_tag(payload), error);
                            let bytes = Bytes::copy_from_slice(payload);
                            message.method = Some(Method::decode(&bytes).map_err(unreadable)?);
                        }
                    }
                    _ => {
                        if let Some(reply) = self.on_method(decode_method(payload)?)? {
                            return Ok(Some(Event::Reply(reply)));
                        }
                    }
                },
                (Kind::Header, ExpectedFrame::Header) => {
                    // Skip the class and the weight. The body's size and the properties follow.
                    let mut rest = payload.get(4..).unwrap_or_default();
                    message.body_bytes = rest
                        .try_get_u64()
                        .map_err(|_| Error::UnexpectedFrame("a short content header"))?;
                    self.expected_frame = ExpectedFrame::Body {
                        missing_bytes: message.body_bytes,
                    };
                    if self.kept_body_bytes_max.is_some() {
                        message.properties = Bytes::copy_from_slice(rest);
                        message.body = Vec::new();
                    }
                }
                (Kind::Body, ExpectedFrame::Body { missing_bytes })
                    if payload.len() as u64 <= missing_bytes =>
                {
                    self.expected_frame = ExpectedFrame::Body {
                        missing_bytes: missing_bytes - payload.len() as u64,
                    };
                    match (self.kept_body_bytes_max, payload.first_chunk()) {
                        (Some(max), _) if message.body_bytes <= max => {
                            message.body.extend_from_slice(payload);
                        }
                        (None, Some(start)) if missing_bytes == message.body_bytes => {
                            return Ok(Some(Event::BodyStart(*start)));
                        }
                        _ => {}
                    }
                }
                (Kind::Heartbeat, _) => {}
                (Kind::Header, _) => return Err(Error::UnexpectedFrame("a content header")),
                (Kind::Body, _) => return Err(Error::UnexpectedFrame("a body")),
            }
        }
        self.expected_frame = ExpectedFrame::Method;
        Ok(Some(Event::Message))
    }

    /// Handles a decoded method that is neither a delivery nor a confirm. Methods that the server
    /// may send at any time are handled here, and a close or a cancel becomes an error. Any other
    /// method is returned, as the reply to a request. A close is answered only once, so that a
    /// server which does not read cannot make the output grow.
    fn on_method(&mut self, method: Method) -> Result<Option<Box<Method>>> {
        match method {
            Method::ConnectionClose {
                reply_code,
                reply_text,
                ..
            } => {
                if !self.is_closed_by_server {
                    self.is_closed_by_server = true;
                    self.send(&Method::ConnectionCloseOk {});
                }
                return Err(Error::ConnectionClosed(reply_code, reply_text));
            }
            Method::ChannelClose {
                reply_code,
                reply_text,
                ..
            } => {
                if self.is_channel_open {
                    self.is_channel_open = false;
                    self.send(&Method::ChannelCloseOk {});
                }
                return Err(Error::ChannelClosed(reply_code, reply_text));
            }
            Method::BasicCancel { consumer_tag, .. } => {
                return Err(Error::ConsumerCancelled(consumer_tag));
            }
            Method::BasicReturn { .. } if self.expected_frame == ExpectedFrame::Method => {
                self.message.method = Some(method);
                self.expected_frame = ExpectedFrame::Header;
                return Ok(None);
            }
            Method::ConnectionBlocked { ref reason } => self.blocked_reason = Some(reason.clone()),
            Method::ConnectionUnblocked {} => self.blocked_reason = None,
            Method::ChannelFlow { active } => self.is_flow_active = active,
            _ if method.has_content() => return Err(Error::UnexpectedFrame(method.name())),
            _ => return Ok(Some(method.into())),
        }
        (self.on_flow_control)(self, &method);
        Ok(None)
    }
}

/// The ids of the `basic` methods that a server sends for every message.
const DELIVER_METHOD_ID: u8 = 60;
const GET_OK_METHOD_ID: u8 = 71;
const ACK_METHOD_ID: u8 = 80;
const NACK_METHOD_ID: u8 = 120;

/// The fields that `basic.deliver`, `basic.get-ok`, `basic.ack` and `basic.nack` have in common.
struct DeliveryOrConfirm {
    /// The method's id within the class `basic`.
    method_id: u8,
    /// The delivery tag.
    delivery_tag: u64,
    /// The bit after the tag: `redelivered` in a delivery, `multiple` in a confirm.
    is_redelivered_or_multiple: bool,
}

/// Reads a [`DeliveryOrConfirm`] from a method frame's payload without decoding the rest; `None`
/// for any other method.
#[inline]
fn peek_delivery_or_confirm(payload: &[u8]) -> Option<DeliveryOrConfirm> {
    // The prefix is the class `basic` (60) and the high byte of the method's id.
    let (method_id, mut rest) = match payload.strip_prefix(&[0, 60, 0])? {
        [DELIVER_METHOD_ID, consumer_tag_len, rest @ ..] => (
            DELIVER_METHOD_ID,
            rest.get(usize::from(*consumer_tag_len)..)?,
        ),
        [
            id @ (GET_OK_METHOD_ID | ACK_METHOD_ID | NACK_METHOD_ID),
            rest @ ..,
        ] => (*id, rest),
        _ => return None,
    };
    let delivery_tag = rest.try_get_u64().ok()?;
    let is_redelivered_or_multiple = rest.first()? & 1 != 0;
    Some(DeliveryOrConfirm {
        method_id,
        delivery_tag,
        is_redelivered_or_multiple,
    })
}

/// Reads the consumer tag from the payload of a `basic.deliver`; empty for any other method.
fn peek_consumer_tag(payload: &[u8]) -> String {
    let tag = payload
        .strip_prefix(&[0, 60, 0, DELIVER_METHOD_ID])
        .and_then(|rest| rest.get(1..=usize::from(*rest.first()?)));
    String::from_utf8_lossy(tag.unwrap_or_default()).into()
}

fn decode_method(payload: &[u8]) -> Result<Method> {
    Ok(Method::decode(&Bytes::copy_from_slice(payload))?)
}
