//! The AMQP [`Client`] for tests that kill brokers: a lost connection or a timeout is returned as
//! an error. A malformed frame still panics.
//!
//! One connection with one channel. [`Connection::next`] returns asynchronous events in arrival
//! order, including those that arrived while a call waited for its reply.

use std::fmt;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use crate::amqp::method::*;
use crate::amqp::shorthand::{consume, prefetch, with};
use crate::amqp::wire::{Properties, Table};
use crate::amqp::{Client, Frame, Incoming, Login, PROTOCOL_HEADER, Socket, WaitError};

const CHANNEL: u16 = 1;
/// Write timeout, after which the connection counts as lost.
const WRITE_MAX: Duration = Duration::from_secs(10);

/// An asynchronous event from the broker.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// The broker acked these publishes.
    Confirmed(Tags),
    /// The broker nacked these publishes: they were refused, or their outcome is unknown.
    Nacked(Tags),
    /// A message for a consumer.
    Delivered(Delivery),
    /// The broker cancelled a consumer.
    Cancelled(String),
    /// A mandatory message was returned as unroutable.
    Returned(u16),
    /// The broker blocked the connection for this reason.
    Blocked(String),
    /// The broker unblocked the connection.
    Unblocked,
}

/// A delivery tag with its `multiple` flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tags {
    /// Delivery tag of the last publish.
    pub tag: u64,
    /// Whether all earlier tags are included.
    pub multiple: bool,
}

/// A message as a consumer gets it.
#[derive(Debug, Clone, PartialEq)]
pub struct Delivery {
    /// Delivery tag.
    pub tag: u64,
    /// Whether the message may have been delivered before.
    pub redelivered: bool,
    /// The message body.
    pub body: Vec<u8>,
}

/// Why a connection ended or a wait failed.
#[derive(Debug, Clone, PartialEq)]
pub enum End {
    /// The connection broke, or was never made.
    Lost(String),
    /// The broker closed the channel or the connection.
    Closed {
        /// Reply code.
        code: u16,
        /// Reply text.
        text: String,
    },
    /// The wait timed out; the connection is still usable.
    Late(&'static str),
}

impl fmt::Display for End {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lost(reason) => write!(out, "connection lost: {reason}"),
            Self::Closed { code, text } => write!(out, "closed by the broker: {code} {text}"),
            Self::Late(what) => write!(out, "{what} did not come in time"),
        }
    }
}

impl std::error::Error for End {}

impl From<std::io::Error> for End {
    fn from(error: std::io::Error) -> Self {
        Self::Lost(error.to_string())
    }
}

/// A connection with one open channel.
pub struct Connection {
    client: Client,
    published: u64,
}

impl Connection {
    /// Connects to `host:port` as guest, through the whole handshake, and opens the channel.
    pub fn open(address: &str, within: Duration) -> Result<Self, End> {
        let deadline = Instant::now() + within;
        let left = || deadline.saturating_duration_since(Instant::now());
        let target: SocketAddr = address
            .parse()
            .map_err(|error| End::Lost(format!("{address}: {error}")))?;
        let stream = TcpStream::connect_timeout(&target, within)?;
        stream.set_write_timeout(Some(WRITE_MAX))?;
        let mut connection = Self {
            client: Client::new(Socket::over(stream)),
            published: 0,
        };
        let mut login = Login::default();
        login
            .properties
            .0
            .push(("connection_name".into(), "durability".into()));
        connection.client.socket.try_send(&PROTOCOL_HEADER)?;
        connection.answer::<ConnectionStart>(left())?;
        connection.send(0, &login.start_ok())?;
        connection.client.tune = connection.answer(left())?;
        login.tune_and_open(&mut connection.client);
        connection.answer::<ConnectionOpenOk>(left())?;
        connection.call(&ChannelOpen::default(), left())?;
        Ok(connection)
    }

    /// Sends a method and awaits its answer.
    pub fn call<C: Call>(&mut self, method: &C, within: Duration) -> Result<C::Reply, End> {
        self.send(CHANNEL, method)?;
        self.answer(within)
    }

    /// Declares a durable queue of a type.
    pub fn declare(
        &mut self,
        queue: &str,
        kind: &str,
        within: Duration,
    ) -> Result<QueueDeclareOk, End> {
        self.call(&with(queue, kind, Table::default()), within)
    }

    /// Puts the channel into confirm mode.
    pub fn confirm(&mut self, within: Duration) -> Result<(), End> {
        self.call(&ConfirmSelect::default(), within).map(drop)
    }

    /// Starts a consumer with the given prefetch limit.
    pub fn consume(
        &mut self,
        queue: &str,
        prefetch_count: u16,
        within: Duration,
    ) -> Result<String, End> {
        self.call(&prefetch(prefetch_count), within)?;
        Ok(self.call(&consume(queue, ""), within)?.consumer_tag)
    }

    /// Publishes a persistent message to a queue. Returns its publish sequence number, starting
    /// at 1.
    pub fn publish(&mut self, queue: &str, body: &[u8]) -> Result<u64, End> {
        self.publish_to("", queue, &Properties::persistent(), body)
    }

    /// Like [`Connection::publish`], with the given exchange and properties.
    pub fn publish_to(
        &mut self,
        exchange: &str,
        routing_key: &str,
        properties: &Properties,
        body: &[u8],
    ) -> Result<u64, End> {
        let method = BasicPublish {
            exchange: exchange.into(),
            routing_key: routing_key.into(),
            ..Default::default()
        };
        let bytes = self
            .client
            .encode_publish(CHANNEL, &method, properties, body);
        self.client.socket.try_send(&bytes)?;
        self.published += 1;
        Ok(self.published)
    }

    /// How many messages were published.
    pub fn published(&self) -> u64 {
        self.published
    }

    /// Settles deliveries.
    pub fn ack(&mut self, tags: Tags) -> Result<(), End> {
        let method = BasicAck {
            delivery_tag: tags.tag,
            multiple: tags.multiple,
        };
        self.send(CHANNEL, &method)
    }

    /// Returns the next event, waiting up to `within` for one.
    pub fn next(&mut self, within: Duration) -> Result<Option<Event>, End> {
        self.receive(within, |_| true)?.map(event).transpose()
    }

    /// Closes the connection gracefully. On success, the broker has processed all earlier
    /// settlements.
    pub fn close(mut self, within: Duration) -> Result<(), End> {
        let close = ConnectionClose {
            code: 200,
            text: "done".into(),
            ..Default::default()
        };
        self.send(0, &close)?;
        self.answer::<ConnectionCloseOk>(within).map(drop)
    }

    fn send<M: Method>(&mut self, channel: u16, method: &M) -> Result<(), End> {
        Ok(self
            .client
            .socket
            .try_send(&Frame::method(channel, method).bytes())?)
    }

    fn answer<M: Method>(&mut self, within: Duration) -> Result<M, End> {
        let answer = self.receive(within, |incoming| {
            incoming.answers(0) || incoming.answers(CHANNEL)
        })?;
        let answer = answer.ok_or(End::Late(M::NAME))?;
        answer.get().ok_or_else(|| {
            End::Lost(format!(
                "the broker answered {}, not {}",
                answer.describe(),
                M::NAME
            ))
        })
    }

    /// Returns the first method that satisfies `wanted`, or `None` after the timeout. A close from
    /// the broker is answered and returned as an error.
    fn receive(
        &mut self,
        within: Duration,
        wanted: impl Fn(&Incoming) -> bool,
    ) -> Result<Option<Incoming>, End> {
        let incoming = match self.client.try_wait(within, wanted) {
            Ok(incoming) => incoming,
            Err(WaitError::TimedOut) => return Ok(None),
            Err(WaitError::Dropped) => return Err(End::Lost("the broker ended it".into())),
        };
        let Some(closed) = incoming.closed() else {
            return Ok(Some(incoming));
        };
        // Ignore a write error: the broker may be gone, and its close reason matters more.
        let _ = if closed.hard {
            self.send(0, &ConnectionCloseOk::default())
        } else {
            self.send(CHANNEL, &ChannelCloseOk::default())
        };
        Err(End::Closed {
            code: closed.code,
            text: closed.text,
        })
    }
}

/// Converts an unsolicited method into an event. A reply is an error here, because no call is
/// waiting for one.
fn event(incoming: Incoming) -> Result<Event, End> {
    let tags = |tag, multiple| Tags { tag, multiple };
    if let Some(deliver) = incoming.get::<BasicDeliver>() {
        Ok(Event::Delivered(Delivery {
            tag: deliver.delivery_tag,
            redelivered: deliver.redelivered,
            body: incoming.content.unwrap_or_default().body,
        }))
    } else if let Some(ack) = incoming.get::<BasicAck>() {
        Ok(Event::Confirmed(tags(ack.delivery_tag, ack.multiple)))
    } else if let Some(nack) = incoming.get::<BasicNack>() {
        Ok(Event::Nacked(tags(nack.delivery_tag, nack.multiple)))
    } else if let Some(cancel) = incoming.get::<BasicCancel>() {
        Ok(Event::Cancelled(cancel.consumer_tag))
    } else if let Some(returned) = incoming.get::<BasicReturn>() {
        Ok(Event::Returned(returned.code))
    } else if let Some(blocked) = incoming.get::<ConnectionBlocked>() {
        Ok(Event::Blocked(blocked.reason))
    } else if incoming.id == ConnectionUnblocked::ID {
        Ok(Event::Unblocked)
    } else {
        Err(End::Lost(format!(
            "the broker sent {} unasked",
            incoming.describe()
        )))
    }
}
