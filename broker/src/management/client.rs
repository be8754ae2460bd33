//! An AMQP connection from this process to itself, through which the HTTP API executes a user's requests.
//!
//! Permissions, limits and error texts are therefore the same as for any client: the connection logs in with the
//! request's credentials and appears to come from the request's address.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use super::request::Call;
use crate::amqp::frame::{self, Kind, PROTOCOL_HEADER};
use crate::amqp::{Fault, Header, Method, ReplyCode, put_content, put_method};
use crate::listener::Inside;
use crate::model::{Properties, ShortStr, Table, Value};

/// The only channel.
const CHANNEL: u16 = 1;
/// The timeout for each reply. A publish that cannot be committed is nacked shortly before it expires.
const REPLY_TIMEOUT: Duration = Duration::from_secs(35);

/// The text of the fault for a nacked publish.
pub(super) const NACKED: &str = "a queue refused the message";

/// The HTTP API's AMQP connection to its own node. Dropping it ends the connection.
pub(super) struct Client {
    stream: TcpStream,
    _permit: OwnedSemaphorePermit,
    input: BytesMut,
    frame_max: u32,
}

/// A message from `basic.get` or from a delivery.
#[derive(Debug)]
pub(super) struct Received {
    pub(super) delivery_tag: u64,
    pub(super) redelivered: bool,
    pub(super) exchange: String,
    pub(super) routing_key: String,
    /// Ready messages that are left.
    pub(super) message_count: u32,
    pub(super) properties: Properties,
    pub(super) body: Bytes,
}

/// The outcome of a publish on a channel in confirm mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Confirm {
    /// `basic.ack`: a majority has the message with this sequence number and, with `multiple`, all earlier ones.
    Acked { number: u64, multiple: bool },
    /// `basic.nack`: a queue refused the message.
    Nacked,
    /// `basic.return`: the message was unroutable.
    Returned,
}

fn lost(error: &io::Error) -> Fault {
    Fault::new(
        ReplyCode::InternalError,
        format!("the node does not serve clients: {error}"),
    )
}

/// Converts the reply code and text of a close method. Strips the code's name from the start of the text.
fn closed(code: u16, text: &ShortStr) -> Fault {
    let code = ReplyCode::from_code(code).unwrap_or(ReplyCode::InternalError);
    let prefix = format!("{} - ", code.name());
    Fault::new(code, text.strip_prefix(prefix.as_str()).unwrap_or(text))
}

/// Converts a name from the request to an AMQP short string.
pub(super) fn short(text: &str) -> Result<ShortStr, Fault> {
    ShortStr::new(text).map_err(|_| {
        let shown: String = text.chars().take(32).collect();
        Fault::new(
            ReplyCode::PreconditionFailed,
            format!("'{shown}...' is longer than 255 bytes"),
        )
    })
}

impl Client {
    /// Logs in to the virtual host as the requesting user and opens a channel.
    pub(super) async fn open(inside: &Inside, call: &Call, vhost: &str) -> Result<Self, Fault> {
        let login = call.login.as_ref();
        let login = login.ok_or_else(|| Fault::new(ReplyCode::AccessRefused, "nobody is logged in"))?;
        let peer = SocketAddr::new(call.peer, 0);
        let (stream, permit) = inside.connect(peer).await.map_err(|error| lost(&error))?;
        let mut client = Self {
            stream,
            _permit: permit,
            input: BytesMut::new(),
            frame_max: frame::FRAME_MIN_SIZE,
        };
        client.send(&PROTOCOL_HEADER).await?;
        client.answer().await?;
        let capabilities = ["publisher_confirms", "basic.nack", "authentication_failure_close"];
        let capabilities = capabilities.map(|name| (name.into(), Value::Bool(true)));
        let product = Value::LongStr(Bytes::from_static(b"HTTP API"));
        let response = format!("\0{}\0{}", login.user.name, login.password.reveal());
        let start_ok = Method::ConnectionStartOk {
            client_properties: Table(vec![
                ("product".into(), product),
                ("capabilities".into(), Value::Table(Table(capabilities.into()))),
            ]),
            mechanism: "PLAIN".into(),
            response: response.into(),
            locale: "en_US".into(),
        };
        let (channel_max, frame_max) = match client.call(0, &start_ok).await? {
            Method::ConnectionTune {
                channel_max, frame_max, ..
            } => (channel_max, frame_max),
            other => return Err(unexpected(&other)),
        };
        client.frame_max = frame_max;
        let tune_ok = Method::ConnectionTuneOk {
            channel_max,
            frame_max,
            heartbeat: 0,
        };
        client.put(0, &tune_ok).await?;
        let virtual_host = short(vhost)?;
        client.call(0, &Method::ConnectionOpen { virtual_host }).await?;
        client.call(CHANNEL, &Method::ChannelOpen {}).await?;
        Ok(client)
    }

    async fn send(&mut self, bytes: &[u8]) -> Result<(), Fault> {
        self.stream.write_all(bytes).await.map_err(|error| lost(&error))
    }

    async fn put(&mut self, channel: u16, method: &Method) -> Result<(), Fault> {
        let mut frame = BytesMut::new();
        put_method(&mut frame, channel, method);
        self.send(&frame).await
    }

    async fn call(&mut self, channel: u16, method: &Method) -> Result<Method, Fault> {
        self.put(channel, method).await?;
        self.answer().await
    }

    /// Sends a method on the channel and waits for its answer.
    pub(super) async fn ask(&mut self, method: &Method) -> Result<Method, Fault> {
        self.call(CHANNEL, method).await
    }

    async fn frame(&mut self) -> Result<frame::Frame, Fault> {
        let read = async {
            loop {
                let frame = frame::decode(&mut self.input, self.frame_max.max(frame::FRAME_MIN_SIZE));
                match frame.map_err(|error| Fault::new(ReplyCode::InternalError, error.to_string()))? {
                    Some(frame) if frame.kind != Kind::Heartbeat => return Ok(frame),
                    Some(_) => {}
                    None => match self.stream.read_buf(&mut self.input).await {
                        Ok(0) => return Err(lost(&io::ErrorKind::UnexpectedEof.into())),
                        Ok(_) => {}
                        Err(error) => return Err(lost(&error)),
                    },
                }
            }
        };
        let late = || Fault::new(ReplyCode::InternalError, "the cluster does not answer in time");
        timeout(REPLY_TIMEOUT, read).await.unwrap_or_else(|_| Err(late()))
    }

    /// Reads the next method. `channel.close` and `connection.close` are returned as errors.
    async fn answer(&mut self) -> Result<Method, Fault> {
        loop {
            let frame = self.frame().await?;
            let method = Method::decode(&frame.payload);
            match method.map_err(|error| Fault::new(ReplyCode::InternalError, error.to_string()))? {
                Method::ChannelClose {
                    reply_code, reply_text, ..
                }
                | Method::ConnectionClose {
                    reply_code, reply_text, ..
                } => {
                    return Err(closed(reply_code, &reply_text));
                }
                Method::ConnectionBlocked { .. } | Method::ConnectionUnblocked {} => {}
                other => return Ok(other),
            }
        }
    }

    /// The properties and the body that follow a method.
    async fn content(&mut self) -> Result<(Properties, Bytes), Fault> {
        let broken = |error: crate::model::encoding::Error| Fault::new(ReplyCode::InternalError, error.to_string());
        let frame = self.frame().await?;
        let header = Header::decode(&frame.payload).map_err(broken)?;
        let properties = Properties::decode(&header.properties).map_err(broken)?;
        let mut body = BytesMut::new();
        while (body.len() as u64) < header.body_size {
            body.extend_from_slice(&self.frame().await?.payload);
        }
        Ok((properties, body.freeze()))
    }

    /// Publishes a message and waits for its confirm. Returns whether it was routed to a queue.
    pub(super) async fn publish(
        &mut self,
        exchange: &str,
        routing_key: &str,
        properties: &Properties,
        body: Bytes,
    ) -> Result<bool, Fault> {
        self.enable_confirms().await?;
        self.publish_only(exchange, routing_key, properties, &body).await?;
        let mut is_routed = true;
        loop {
            match self.confirm().await? {
                Confirm::Returned => is_routed = false,
                Confirm::Acked { .. } => return Ok(is_routed),
                Confirm::Nacked => {
                    return Err(Fault::new(ReplyCode::PreconditionFailed, NACKED));
                }
            }
        }
    }

    /// Enables publisher confirms. Sequence numbers start at 1.
    pub(super) async fn enable_confirms(&mut self) -> Result<(), Fault> {
        self.ask(&Method::ConfirmSelect { no_wait: false }).await.map(drop)
    }

    /// Publishes a mandatory message without waiting. [`Client::confirm`] returns the outcome.
    pub(super) async fn publish_only(
        &mut self,
        exchange: &str,
        routing_key: &str,
        properties: &Properties,
        body: &Bytes,
    ) -> Result<(), Fault> {
        let publish = Method::BasicPublish {
            exchange: short(exchange)?,
            routing_key: short(routing_key)?,
            mandatory: true,
            immediate: false,
        };
        let mut frames = BytesMut::new();
        put_method(&mut frames, CHANNEL, &publish);
        put_content(&mut frames, CHANNEL, &properties.to_bytes(), body, self.frame_max);
        self.send(&frames).await
    }

    /// Waits for the next ack, nack or return.
    pub(super) async fn confirm(&mut self) -> Result<Confirm, Fault> {
        match self.answer().await? {
            Method::BasicReturn { .. } => {
                self.content().await?;
                Ok(Confirm::Returned)
            }
            Method::BasicAck { delivery_tag, multiple } => Ok(Confirm::Acked {
                number: delivery_tag,
                multiple,
            }),
            Method::BasicNack { .. } => Ok(Confirm::Nacked),
            other => Err(unexpected(&other)),
        }
    }

    /// Whether input is available now or arrives before the timeout `within`.
    pub(super) async fn has_input(&self, within: Duration) -> bool {
        !self.input.is_empty() || timeout(within, self.stream.peek(&mut [0])).await.is_ok()
    }

    /// Waits for the consumer's next delivery.
    pub(super) async fn delivery(&mut self) -> Result<Received, Fault> {
        match self.answer().await? {
            Method::BasicDeliver {
                delivery_tag,
                redelivered,
                exchange,
                routing_key,
                ..
            } => {
                let (properties, body) = self.content().await?;
                Ok(Received {
                    delivery_tag,
                    redelivered,
                    exchange: exchange.into(),
                    routing_key: routing_key.into(),
                    message_count: 0,
                    properties,
                    body,
                })
            }
            Method::BasicCancel { .. } => Err(Fault::new(ReplyCode::NotFound, "the queue was deleted")),
            other => Err(unexpected(&other)),
        }
    }

    /// Removes these deliveries from their queue.
    pub(super) async fn acknowledge(&mut self, deliveries: impl IntoIterator<Item = u64>) -> Result<(), Fault> {
        let mut frames = BytesMut::new();
        for delivery_tag in deliveries {
            let multiple = false;
            put_method(&mut frames, CHANNEL, &Method::BasicAck { delivery_tag, multiple });
        }
        self.send(&frames).await
    }

    /// Takes the next message; `None` if there is none.
    pub(super) async fn get(&mut self, queue: &str, no_ack: bool) -> Result<Option<Received>, Fault> {
        let queue = short(queue)?;
        match self.ask(&Method::BasicGet { queue, no_ack }).await? {
            Method::BasicGetOk {
                delivery_tag,
                redelivered,
                exchange,
                routing_key,
                message_count,
            } => {
                let (properties, body) = self.content().await?;
                Ok(Some(Received {
                    delivery_tag,
                    redelivered,
                    exchange: exchange.into(),
                    routing_key: routing_key.into(),
                    message_count,
                    properties,
                    body,
                }))
            }
            Method::BasicGetEmpty {} => Ok(None),
            other => Err(unexpected(&other)),
        }
    }

    /// Sends a method that has no answer.
    pub(super) async fn tell(&mut self, method: &Method) -> Result<(), Fault> {
        self.put(CHANNEL, method).await
    }

    /// Closes gracefully. On success, the broker has processed everything sent before.
    pub(super) async fn close(mut self) -> Result<(), Fault> {
        let close = |is_channel: bool| {
            let (reply_code, reply_text, class_id, method_id) = (200, "Goodbye".into(), 0, 0);
            match is_channel {
                true => Method::ChannelClose {
                    reply_code,
                    reply_text,
                    class_id,
                    method_id,
                },
                false => Method::ConnectionClose {
                    reply_code,
                    reply_text,
                    class_id,
                    method_id,
                },
            }
        };
        self.ask(&close(true)).await?;
        self.call(0, &close(false)).await?;
        Ok(())
    }
}

fn unexpected(method: &Method) -> Fault {
    Fault::new(ReplyCode::InternalError, format!("unexpected {}", method.name()))
}
