//! An AMQP 0-9-1 client with one channel, for the end of a bridge that is in another broker.
//!
//! The owner appends frames to an output and takes events from a list. A task does the IO, so that heartbeats go on
//! while the owner waits for the bridge's other end.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};
use warren_codec::amqp091::frame::{self, Frame, Kind};
use warren_codec::amqp091::{Header, Method, ShortStr, Table, put_content, put_method};
use warren_codec::uri::Uri;
use warren_proto::tls::Settings;

pub use self::dial::connect;
pub(crate) use self::dial::{Dialed, FRAME_MAX, Options, Tenant, client_properties, dial_as};
use crate::port::{Error, Event, Message, Result};
use crate::supervisor::SocketPermit;

mod dial;
mod tls;

const CHANNEL: u16 = 1;
/// The socket is not read while the owner has not taken so many bytes of events.
const EVENT_BYTES_MAX: usize = 4 << 20;
/// The owner must not publish while so many bytes wait for the socket.
const OUTPUT_BYTES_MAX: usize = 256 << 10;
const READ_BYTES: usize = 64 << 10;
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the task waits for the answer to `connection.close`.
const LINGER: Duration = Duration::from_secs(2);

/// Dropping it closes the connection.
pub(crate) struct Connection {
    shared: Rc<Shared>,
    frame_max: u32,
    pub(crate) server_properties: Table,
    _linger_tx: oneshot::Sender<()>,
}

#[derive(Default)]
struct Shared {
    state: RefCell<State>,
    wake_owner: Notify,
    wake_reader: Notify,
    wake_writer: Notify,
}

#[derive(Default)]
struct State {
    output: BytesMut,
    events: VecDeque<Event>,
    event_bytes: usize,
    is_channel_open: bool,
    /// The id of the method that answers the call in progress.
    awaited: Option<(u16, u16)>,
    reply: Option<Result<Method>>,
    /// The owner takes no more events.
    is_closing: bool,
    failure: Option<Error>,
    blocked: Option<ShortStr>,
}

/// A message whose frames are arriving.
struct Arriving {
    method: Method,
    header: Option<Header>,
    body: BytesMut,
    missing: u64,
}

impl Connection {
    /// Connects and logs in. The peer lists the connection under `name`. A larger body than `body_bytes_max` becomes an
    /// [`Event::Oversized`].
    pub(crate) async fn open(
        uri: &Uri,
        tls: &Settings,
        name: &str,
        tenant: Option<Tenant<'_>>,
        body_bytes_max: u64,
        permit: SocketPermit,
    ) -> Result<Self> {
        let Dialed { stream, input, server_properties, frame_max, heartbeat, .. } =
            dial::dial(uri, tls, name, tenant).await?;
        let (shared, (linger_tx, linger_rx)) = (Rc::<Shared>::default(), oneshot::channel());
        let own = Rc::clone(&shared);
        actix_rt::spawn(async move {
            let (reader, writer) = tokio::io::split(stream);
            let linger = async {
                drop(linger_rx.await);
                sleep(LINGER).await;
            };
            let result = tokio::select! {
                result = own.read(reader, input, (frame_max, body_bytes_max), heartbeat) => result,
                result = own.write(writer, heartbeat) => result,
                () = linger => Ok(()),
            };
            let failure = result.err().unwrap_or_else(|| Error::new("the connection was closed"));
            own.state.borrow_mut().fail(failure);
            own.wake_owner.notify_one();
            drop(permit);
        });
        Ok(Self { shared, frame_max, server_properties, _linger_tx: linger_tx })
    }

    /// Sends a method and waits for its answer. A refusal closes the channel, and the next call opens it again. So calls
    /// must precede deliveries and publishes.
    pub(crate) async fn call(&self, method: &Method) -> Result<Method> {
        if !self.is_channel_open() {
            self.request(&Method::ChannelOpen {}).await?;
            self.shared.state.borrow_mut().is_channel_open = true;
        }
        self.request(method).await
    }

    async fn request(&self, method: &Method) -> Result<Method> {
        // An answer's id follows its request's, with one exception.
        let awaited = match (method, method.id()) {
            (Method::ExchangeUnbind { .. }, _) => Method::ExchangeUnbindOk {}.id(),
            (_, (class, id)) => (class, id + 1),
        };
        self.shared.state.borrow_mut().awaited = Some(awaited);
        self.send(method);
        let answer = async {
            loop {
                if let Some(reply) = self.shared.state.borrow_mut().reply.take() {
                    return reply;
                }
                self.check()?;
                self.changed().await;
            }
        };
        let silent = |_| Error::new(format!("{} was not answered", method.name()));
        timeout(CALL_TIMEOUT, answer).await.map_err(silent)?
    }

    /// Sends a method without waiting. If the peer refuses it, the connection has failed.
    pub(crate) fn send(&self, method: &Method) {
        put_method(&mut self.shared.state.borrow_mut().output, CHANNEL, method);
        self.shared.wake_writer.notify_one();
    }

    /// Publishes a message as mandatory.
    pub(crate) fn publish(&self, (exchange, routing_key): (ShortStr, ShortStr), properties: &[u8], body: &Bytes) {
        self.send(&Method::BasicPublish { exchange, routing_key, mandatory: true, immediate: false });
        let output = &mut self.shared.state.borrow_mut().output;
        put_content(output, CHANNEL, properties, body, self.frame_max);
    }

    pub(crate) fn has_room(&self) -> bool {
        let state = self.shared.state.borrow();
        state.output.len() < OUTPUT_BYTES_MAX && state.blocked.is_none()
    }

    /// The reason of the peer's `connection.blocked`, while that lasts.
    pub(crate) fn blocked(&self) -> Option<String> {
        self.shared.state.borrow().blocked.clone().map(String::from)
    }

    pub(crate) fn is_channel_open(&self) -> bool {
        self.shared.state.borrow().is_channel_open
    }

    pub(crate) fn next_event(&self) -> Option<Event> {
        let mut state = self.shared.state.borrow_mut();
        let event = state.events.pop_front()?;
        if state.event_bytes >= EVENT_BYTES_MAX {
            self.shared.wake_reader.notify_one();
        }
        state.event_bytes -= bytes_of(&event);
        Some(event)
    }

    pub(crate) fn check(&self) -> Result<()> {
        self.shared.state.borrow().failure.clone().map_or(Ok(()), Err)
    }

    /// Waits until there may be new events, room or a failure.
    pub(crate) async fn changed(&self) {
        self.shared.wake_owner.notified().await;
    }

    /// Returns once the peer has handled everything that was sent.
    pub(crate) async fn close(self) -> Result<()> {
        self.drop_events();
        let close = Method::ChannelClose { reply_code: 200, reply_text: "OK".into(), class_id: 0, method_id: 0 };
        self.request(&close).await.map(drop)
    }

    fn drop_events(&self) {
        let mut state = self.shared.state.borrow_mut();
        state.events.clear();
        (state.event_bytes, state.is_closing) = (0, true);
        self.shared.wake_reader.notify_one();
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.drop_events();
        let close = Method::ConnectionClose { reply_code: 200, reply_text: "OK".into(), class_id: 0, method_id: 0 };
        put_method(&mut self.shared.state.borrow_mut().output, 0, &close);
        self.shared.wake_writer.notify_one();
    }
}

impl Shared {
    async fn read(
        &self,
        mut reader: impl AsyncRead + Unpin,
        mut input: BytesMut,
        (frame_max, body_bytes_max): (u32, u64),
        heartbeat: Duration,
    ) -> Result<()> {
        let mut arriving = None;
        loop {
            while let Some(frame) = frame::decode(&mut input, frame_max)? {
                if !self.state.borrow_mut().on_frame(frame, &mut arriving, body_bytes_max)? {
                    return Ok(());
                }
            }
            self.wake_owner.notify_one();
            self.wake_writer.notify_one();
            while self.state.borrow().event_bytes >= EVENT_BYTES_MAX {
                self.wake_reader.notified().await;
            }
            if input.capacity() - input.len() < READ_BYTES / 4 {
                input.reserve(READ_BYTES);
            }
            let read = timeout(heartbeat.saturating_mul(2), reader.read_buf(&mut input)).await;
            if read.map_err(|_| Error::new("missed heartbeats"))?? == 0 {
                return Ok(());
            }
        }
    }

    async fn write(&self, mut writer: impl AsyncWrite + Unpin, heartbeat: Duration) -> Result<()> {
        loop {
            let filled = async {
                while self.state.borrow().output.is_empty() {
                    self.wake_writer.notified().await;
                }
            };
            let is_idle = timeout(heartbeat / 2, filled).await.is_err();
            let mut output = std::mem::take(&mut self.state.borrow_mut().output);
            if is_idle {
                frame::put_heartbeat(&mut output);
            }
            self.wake_owner.notify_one();
            writer.write_all(&output).await?;
            writer.flush().await?;
        }
    }
}

impl State {
    /// Returns false once the connection is closed.
    fn on_frame(&mut self, frame: Frame, arriving: &mut Option<Arriving>, body_bytes_max: u64) -> Result<bool> {
        match (frame.kind, &mut *arriving) {
            (Kind::Heartbeat, _) => {}
            (Kind::Method, _) => match Method::decode(&frame.payload)? {
                Method::ConnectionCloseOk {} => return Ok(false),
                method if method.has_content() => {
                    *arriving = Some(Arriving { method, header: None, body: BytesMut::new(), missing: u64::MAX });
                }
                method => self.on_method(method)?,
            },
            (Kind::Header, Some(message @ Arriving { header: None, .. })) => {
                let header = Header::decode(&frame.payload)?;
                (message.missing, message.header) = (header.body_size, Some(header));
            }
            (Kind::Body, Some(Arriving { header: Some(header), body, missing, .. }))
                if frame.payload.len() as u64 <= *missing =>
            {
                *missing -= frame.payload.len() as u64;
                if header.body_size <= body_bytes_max {
                    body.extend_from_slice(&frame.payload);
                }
            }
            (kind, _) => return Err(Error::new(format!("an unexpected {kind:?} frame has arrived"))),
        }
        if let Some(Arriving { method, header: Some(header), body, .. }) =
            arriving.take_if(|message| message.missing == 0)
        {
            self.push(match method {
                Method::BasicDeliver { .. } if header.body_size > body_bytes_max => Event::Oversized(header.body_size),
                Method::BasicDeliver { delivery_tag, redelivered, exchange, routing_key, .. } => {
                    Event::Delivered(Message {
                        tag: delivery_tag,
                        // Slices would keep the whole input buffer in memory, however small the message is.
                        exchange: exchange.detach(),
                        routing_key: routing_key.detach(),
                        properties: Bytes::copy_from_slice(&header.properties),
                        body: body.freeze(),
                        is_repeat: redelivered,
                        ..Message::default()
                    })
                }
                _ => Event::Returned,
            });
        }
        Ok(true)
    }

    fn on_method(&mut self, method: Method) -> Result<()> {
        match method {
            Method::BasicAck { delivery_tag, multiple } => self.push(Event::Confirmed(delivery_tag, multiple)),
            Method::BasicNack { delivery_tag, multiple, .. } => self.push(Event::Refused(delivery_tag, multiple)),
            Method::ConnectionBlocked { reason } => self.blocked = Some(reason.detach()),
            Method::ConnectionUnblocked {} => self.blocked = None,
            Method::BasicCancel { .. } => self.fail(Error::cancelled()),
            Method::ChannelClose { reply_code, reply_text, .. } if self.failure.is_none() => {
                if !std::mem::take(&mut self.is_channel_open) {
                    return Err(Error::of_peer(reply_code, &reply_text));
                }
                put_method(&mut self.output, CHANNEL, &Method::ChannelCloseOk {});
                match self.awaited.take() {
                    Some(_) => self.reply = Some(Err(Error::of_peer(reply_code, &reply_text))),
                    None => self.fail(Error::of_peer(reply_code, &reply_text)),
                }
            }
            Method::ConnectionClose { reply_code, reply_text, .. } if self.failure.is_none() => {
                put_method(&mut self.output, 0, &Method::ConnectionCloseOk {});
                self.fail(Error::of_peer(reply_code, &reply_text));
            }
            _ if self.awaited == Some(method.id()) => (self.awaited, self.reply) = (None, Some(Ok(method))),
            Method::QueueDeclareOk { message_count, consumer_count, .. } => {
                self.push(Event::Answered { ready: message_count.into(), consumers: consumer_count.into() });
            }
            Method::BasicConsumeOk { .. } | Method::BasicCancelOk { .. } => {
                self.push(Event::Answered { ready: 0, consumers: 0 })
            }
            _ => {}
        }
        Ok(())
    }

    fn push(&mut self, event: Event) {
        if !self.is_closing {
            self.event_bytes += bytes_of(&event);
            self.events.push_back(event);
        }
    }

    fn fail(&mut self, error: Error) {
        self.failure.get_or_insert(error);
    }
}

fn bytes_of(event: &Event) -> usize {
    size_of::<Event>()
        + match event {
            Event::Delivered(message) => message.len(),
            _ => 0,
        }
}
