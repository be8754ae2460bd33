//! One connection with one channel: the handshake, synchronous calls and socket IO.

use std::{
    future::{Future, poll_fn},
    io,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    sync::oneshot,
    time::{Instant, Interval, interval_at, timeout},
};
use warren_codec::amqp091::frame::{FRAME_OVERHEAD, Kind, PROTOCOL_HEADER};
use warren_codec::amqp091::{Method, ShortStr, Table, Value, put_method};

use super::{
    Error,
    uri::Uri,
    wire::{self, CHANNEL, Frame},
};

/// The frame size to request if the server sets no limit.
const FRAME_MAX: u32 = 128 * 1024;

/// The largest frame size to accept, whatever the server offers.
const FRAME_MAX_MAX: u32 = 1 << 20;

/// The minimum size of the read buffer. Large frames get a larger one.
const READ_LEN: usize = 256 * 1024;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Connection {
    stream: TcpStream,
    pub(super) input: Input,
    pub(super) output: Output,
    /// The server's product name and version, from its server properties.
    pub(super) server: String,
    pub(super) frame_max: u32,
    address: String,
    pub(super) call_timeout: Duration,
    /// See [`Connection::repeat`].
    repeated: Option<(&'static [u8], Interval)>,
}

/// The read buffer: bytes received and not yet parsed.
pub(super) struct Input {
    buffer: Box<[u8]>,
    start: usize,
    end: usize,
    pub(super) frame_max: u32,
}

impl Input {
    fn new(frame_max: u32) -> Self {
        let len = READ_LEN.max(2 * (frame_max as usize + FRAME_OVERHEAD));
        Self { buffer: vec![0; len].into_boxed_slice(), start: 0, end: 0, frame_max }
    }

    /// The next frame, if all of it has been read.
    pub(super) fn frame(&mut self) -> Result<Option<Frame<'_>>, Error> {
        let frame = wire::peek(&self.buffer[self.start..self.end], self.frame_max)?;
        if let Some(frame) = &frame {
            self.start += frame.len();
        }
        Ok(frame)
    }

    pub(super) fn unparsed(&self) -> &[u8] {
        &self.buffer[self.start..self.end]
    }

    /// The next `len` bytes, if all of them have been read.
    pub(super) fn take(&mut self, len: usize) -> Option<&[u8]> {
        let bytes = self.buffer[self.start..self.end].get(..len)?;
        self.start += len;
        Some(bytes)
    }

    /// Reads once from the socket. The buffer always has room for a whole frame, because the unparsed remainder is less
    /// than one frame.
    fn poll_read(&mut self, stream: &mut TcpStream, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.start == self.end {
            (self.start, self.end) = (0, 0);
        } else if self.buffer.len() - self.end < self.frame_max as usize + FRAME_OVERHEAD {
            self.buffer.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        let mut room = ReadBuf::new(&mut self.buffer[self.end..]);
        match Pin::new(stream).poll_read(cx, &mut room) {
            Poll::Ready(Ok(())) => {
                let len = room.filled().len();
                self.end += len;
                Poll::Ready(Ok(len))
            }
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            Poll::Pending => Poll::Pending,
        }
    }
}

/// The write buffer.
#[derive(Default)]
pub(super) struct Output {
    pub(super) bytes: Vec<u8>,
    written: usize,
}

impl Output {
    pub(super) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub(super) fn put(&mut self, channel: u16, method: &Method) {
        let mut frame = BytesMut::new();
        put_method(&mut frame, channel, method);
        self.bytes.extend_from_slice(&frame);
    }

    fn poll_write(&mut self, stream: &mut TcpStream, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match Pin::new(stream).poll_write(cx, &self.bytes[self.written..]) {
            Poll::Ready(Ok(0)) => Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            Poll::Ready(Ok(len)) => {
                self.written += len;
                if self.written == self.bytes.len() {
                    self.bytes.clear();
                    self.written = 0;
                }
                Poll::Ready(Ok(()))
            }
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            Poll::Pending => Poll::Pending,
        }
    }
}

/// A task's stop signal. Dropping the sender also triggers it.
pub(super) struct Stop {
    receiver: Option<oneshot::Receiver<()>>,
}

impl Stop {
    pub(super) fn new(receiver: oneshot::Receiver<()>) -> Self {
        Self { receiver: Some(receiver) }
    }

    pub(super) fn is_requested(&self) -> bool {
        self.receiver.is_none()
    }

    /// Returns `Ready` only once, when the signal arrives.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(receiver) = &mut self.receiver
            && Pin::new(receiver).poll(cx).is_ready()
        {
            self.receiver = None;
            return Poll::Ready(());
        }
        Poll::Pending
    }
}

impl Connection {
    /// Connects, logs in with PLAIN and opens the channel.
    ///
    /// Accepts the server's tuning parameters, but disables heartbeats so that messages are the only traffic.
    /// A call that is not answered within `call_timeout` fails.
    pub(super) async fn open(uri: &Uri, call_timeout: Duration) -> Result<Self, Error> {
        Self::open_with_heartbeat(uri, call_timeout, 0).await
    }

    /// Like [`Connection::open`], with a heartbeat timeout in seconds. The caller sends and awaits the heartbeats.
    pub(super) async fn open_with_heartbeat(uri: &Uri, call_timeout: Duration, heartbeat: u16) -> Result<Self, Error> {
        let mut connection = Self::connect(uri, call_timeout).await?;
        connection.handshake(uri, heartbeat).await?;
        match connection.call(&Method::ChannelOpen {}).await? {
            Method::ChannelOpenOk {} => Ok(connection),
            other => Err(Error::Unexpected(other.name())),
        }
    }

    /// Opens the socket, and sends nothing.
    pub(super) async fn connect(uri: &Uri, call_timeout: Duration) -> Result<Self, Error> {
        let address = uri.address();
        let connect = |source| Error::Connect { address: address.clone(), source };
        let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect((uri.host.as_str(), uri.port)))
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            .map_err(connect)?;
        stream.set_nodelay(true)?;
        Ok(Self {
            stream,
            input: Input::new(FRAME_MAX),
            output: Output::default(),
            server: String::new(),
            frame_max: FRAME_MAX,
            address,
            call_timeout,
            repeated: None,
        })
    }

    /// Sends a frame at regular intervals from now on.
    pub(super) fn repeat(&mut self, frame: &'static [u8], period: Duration) {
        self.repeated = Some((frame, interval_at(Instant::now() + period, period)));
    }

    /// The error for a call that is not answered in time.
    pub(super) fn silent(&self) -> Error {
        Error::Silent { address: self.address.clone(), seconds: self.call_timeout.as_secs() }
    }

    async fn handshake(&mut self, uri: &Uri, heartbeat: u16) -> Result<(), Error> {
        self.output.bytes.extend_from_slice(&PROTOCOL_HEADER);
        match self.answer().await? {
            Method::ConnectionStart { server_properties, .. } => self.server = product(&server_properties),
            other => return Err(Error::Unexpected(other.name())),
        }
        let response = format!("\0{}\0{}", uri.user, uri.password);
        self.output.put(
            0,
            &Method::ConnectionStartOk {
                client_properties: client_properties(),
                mechanism: "PLAIN".into(),
                response: response.into(),
                locale: "en_US".into(),
            },
        );
        let (channel_max, frame_max) = match self.answer().await? {
            Method::ConnectionTune { channel_max, frame_max, .. } => (channel_max, frame_max),
            other => return Err(Error::Unexpected(other.name())),
        };
        self.frame_max = if frame_max == 0 { FRAME_MAX } else { frame_max.min(FRAME_MAX_MAX) };
        self.output.put(0, &Method::ConnectionTuneOk { channel_max, frame_max: self.frame_max, heartbeat });
        let virtual_host = ShortStr::new(&uri.vhost).map_err(|error| Error::Usage(error.to_string()))?;
        self.output.put(0, &Method::ConnectionOpen { virtual_host });
        match self.answer().await? {
            Method::ConnectionOpenOk {} => {}
            other => return Err(Error::Unexpected(other.name())),
        }
        // Replacing the read buffer loses no input: the server sends nothing until it gets the client's next method.
        self.input = Input::new(self.frame_max);
        Ok(())
    }

    /// Sends a method on the channel and waits for the answer to it.
    pub(super) async fn call(&mut self, method: &Method) -> Result<Method, Error> {
        self.output.put(CHANNEL, method);
        self.answer().await
    }

    /// Writes pending output and returns the next method that is not a delivery or a confirm.
    pub(super) async fn answer(&mut self) -> Result<Method, Error> {
        let (silent, call_timeout) = (self.silent(), self.call_timeout);
        let answer = async {
            loop {
                let Self { input, output, .. } = self;
                while let Some(frame) = input.frame()? {
                    if frame.kind == Kind::Method
                        && wire::hot(frame.payload).is_none()
                        && let Some(method) = rare(frame.payload, output)?
                    {
                        return Ok(method);
                    }
                }
                self.turn(None).await?;
            }
        };
        timeout(call_timeout, answer).await.unwrap_or(Err(silent))
    }

    /// Writes pending output and reads available input. Returns when either makes progress or `stop` fires.
    pub(super) async fn turn(&mut self, mut stop: Option<&mut Stop>) -> Result<(), Error> {
        poll_fn(|cx| {
            if let Some((frame, ticks)) = &mut self.repeated
                && ticks.poll_tick(cx).is_ready()
            {
                self.output.bytes.extend_from_slice(frame);
            }
            let mut moved = false;
            if !self.output.is_empty()
                && let Poll::Ready(result) = self.output.poll_write(&mut self.stream, cx)
            {
                // A server sends its reason before it closes, so read that before reporting the write error.
                if let Err(error) = result {
                    return match self.input.poll_read(&mut self.stream, cx) {
                        Poll::Ready(Ok(len)) if len > 0 => {
                            self.output = Output::default();
                            Poll::Ready(Ok(()))
                        }
                        _ => Poll::Ready(Err(error.into())),
                    };
                }
                moved = true;
            }
            if let Poll::Ready(result) = self.input.poll_read(&mut self.stream, cx) {
                match result {
                    Ok(0) => return Poll::Ready(Err(self.end())),
                    Ok(_) => moved = true,
                    Err(error) => return Poll::Ready(Err(error.into())),
                }
            }
            if let Some(stop) = &mut stop
                && stop.poll(cx).is_ready()
            {
                moved = true;
            }
            if moved { Poll::Ready(Ok(())) } else { Poll::Pending }
        })
        .await
    }

    /// The error for an unexpected EOF. A server that does not support this protocol version sends its own header
    /// first.
    fn end(&self) -> Error {
        let left = self.input.unparsed();
        if left.starts_with(b"AMQP") && left.len() == PROTOCOL_HEADER.len() {
            Error::Protocol(left.to_vec())
        } else {
            Error::Closed
        }
    }

    /// Closes gracefully: when this returns, the server has seen everything that was sent before.
    pub(super) async fn close(mut self) -> Result<(), Error> {
        self.output.put(
            0,
            &Method::ConnectionClose { reply_code: 200, reply_text: "Goodbye".into(), class_id: 0, method_id: 0 },
        );
        loop {
            match self.answer().await? {
                Method::ConnectionCloseOk {} => return Ok(()),
                // Skip replies to earlier methods.
                _ => continue,
            }
        }
    }
}

/// The slow path: decodes a method other than a delivery or a confirm, and handles those that may arrive at any time.
pub(super) fn rare(payload: &[u8], output: &mut Output) -> Result<Option<Method>, Error> {
    match Method::decode(&Bytes::copy_from_slice(payload))? {
        Method::ConnectionClose { reply_code, reply_text, .. } => {
            Err(Error::ConnectionClosed { code: reply_code, text: String::from(reply_text) })
        }
        Method::ChannelClose { reply_code, reply_text, .. } => {
            Err(Error::ChannelClosed { code: reply_code, text: String::from(reply_text) })
        }
        Method::BasicCancel { consumer_tag, .. } => Err(Error::Cancelled(String::from(consumer_tag))),
        Method::ConnectionBlocked { reason } => {
            eprintln!("The server blocks publishers: {reason}");
            Ok(None)
        }
        Method::ConnectionUnblocked {} => {
            eprintln!("The server lets publishers go on");
            Ok(None)
        }
        flow @ Method::ChannelFlow { active } => {
            output.put(CHANNEL, &Method::ChannelFlowOk { active });
            Ok(Some(flow))
        }
        other => Ok(Some(other)),
    }
}

fn product(properties: &Table) -> String {
    let text = |name| properties.get(name).and_then(Value::as_str).unwrap_or("?");
    // Warren names RabbitMQ as its product, because client libraries enable features by it.
    if text("platform").starts_with("Warren ") {
        return text("platform").to_owned();
    }
    format!("{} {}", text("product"), text("version"))
}

fn client_properties() -> Table {
    let long = |text: &'static str| Value::LongStr(Bytes::from_static(text.as_bytes()));
    let capabilities = [
        "publisher_confirms",
        "basic.nack",
        "consumer_cancel_notify",
        "connection.blocked",
        "authentication_failure_close",
    ];
    Table(vec![
        ("product".into(), long("warren-perf")),
        ("version".into(), long(env!("CARGO_PKG_VERSION"))),
        ("capabilities".into(), Value::Table(Table(capabilities.map(|name| (name.into(), Value::Bool(true))).into()))),
    ])
}
