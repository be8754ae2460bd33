//! A client's socket with its buffers and heartbeats, independent of the protocol. A *turn* is one
//! attempt to write the pending output and to read the available input.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::time::{Instant, Interval, Sleep, interval_at, sleep};

use crate::{Error, Result};

/// A byte stream to a server: TCP, with or without TLS. [`Socket`] never flushes it.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// A stream to a server, with buffers for input and output. Nothing is read or written except in
/// [`Socket::turn`] and [`Socket::poll_turn`].
pub struct Socket {
    pub stream: Box<dyn Stream>,
    address: String,
    /// The bytes that were read.
    pub(crate) input: Vec<u8>,
    /// How many bytes at the start of `input` are parsed.
    pub(crate) parsed: usize,
    /// The minimum free capacity of `input` before a read.
    read_bytes: usize,
    /// The bytes to send. The code that uses the socket appends to them.
    pub output: BytesMut,
    /// Whether the output's memory is kept for the next write, however large it is.
    pub reuses_output: bool,
    /// The part of the output that is being written. It is kept apart from `output`, because TLS
    /// must be offered the same bytes until it has accepted them.
    writing: BytesMut,
    /// How many bytes of `writing` the stream has taken.
    written: usize,
    /// The protocol's heartbeat frame, and the timer for sending it.
    heartbeats: Option<(&'static [u8], Interval)>,
    /// How long the server may be silent, and the timer for that.
    silence: Option<(Duration, Pin<Box<Sleep>>)>,
}

impl Socket {
    /// Wraps a connected stream. `address` is only used to name the server in errors.
    pub fn new(stream: Box<dyn Stream>, address: String) -> Self {
        Self {
            stream,
            address,
            input: Vec::new(),
            parsed: 0,
            read_bytes: 1 << 10,
            output: BytesMut::new(),
            reuses_output: false,
            writing: BytesMut::new(),
            written: 0,
            heartbeats: None,
            silence: None,
        }
    }

    /// Enlarges the read buffer to `bytes`. The initial size only suits a handshake. A large frame
    /// makes the buffer grow further.
    pub fn set_input_bytes(&mut self, bytes: usize) {
        self.read_bytes = bytes / 2;
        self.input.reserve(bytes);
    }

    /// Starts to send the heartbeat `frame` once in each `period`. If `silence_max` is given, the
    /// socket fails when nothing has arrived for that long.
    pub fn start_heartbeats(
        &mut self,
        frame: &'static [u8],
        period: Duration,
        silence_max: Option<Duration>,
    ) {
        self.heartbeats = Some((frame, interval_at(Instant::now() + period, period)));
        self.silence = silence_max.map(|max| (max, Box::pin(sleep(max))));
    }

    /// Builds the error that says that the server has not answered within `time`.
    pub fn silent(&self, time: Duration) -> Error {
        Error::Silent {
            address: self.address.clone(),
            seconds: time.as_secs(),
        }
    }

    #[inline]
    pub fn unparsed(&self) -> &[u8] {
        &self.input[self.parsed..]
    }

    /// Consumes and returns the next `len` bytes of the input, if all of them have been read.
    #[inline]
    pub fn take(&mut self, len: usize) -> Option<&[u8]> {
        let bytes = self.input[self.parsed..].get(..len)?;
        self.parsed += len;
        Some(bytes)
    }

    /// Whether all output is written.
    pub fn is_flushed(&self) -> bool {
        self.output.is_empty() && self.writing.is_empty()
    }

    /// Writes pending output and reads available input. Returns as soon as either makes progress.
    /// The future is safe to cancel.
    pub async fn turn(&mut self) -> Result<()> {
        poll_fn(|cx| self.poll_turn(cx, true)).await
    }

    /// Writes pending output and, with `may_read`, reads available input. Is ready when either
    /// makes progress. Also sends heartbeats. Without `may_read`, the timeout for a silent server
    /// is suspended.
    pub fn poll_turn(&mut self, cx: &mut Context<'_>, may_read: bool) -> Poll<Result<()>> {
        while let Some((frame, ticks)) = &mut self.heartbeats
            && ticks.poll_tick(cx).is_ready()
        {
            if self.output.is_empty() {
                self.output.extend_from_slice(frame);
            }
        }
        let written = if self.is_flushed() {
            Poll::Pending
        } else {
            self.poll_write(cx)
        };
        let read = if may_read {
            self.poll_read(cx)
        } else {
            Poll::Pending
        };
        if let Some((max, ref mut timer)) = self.silence {
            if read.is_ready() || !may_read {
                timer.as_mut().reset(Instant::now() + max);
            } else if timer.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Err(self.silent(max)));
            }
        }
        match (read, written) {
            // A server sends the reason for a close before it closes the socket. So input that was
            // read takes precedence over a write error.
            (Poll::Ready(Ok(1..)), _) | (Poll::Pending, Poll::Ready(Ok(()))) => Poll::Ready(Ok(())),
            (_, Poll::Ready(Err(error))) | (Poll::Ready(Err(error)), _) => {
                Poll::Ready(Err(error.into()))
            }
            (Poll::Ready(Ok(0)), _) => Poll::Ready(Err(Error::Closed)),
            (Poll::Pending, Poll::Pending) => Poll::Pending,
        }
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.unparsed().is_empty() || self.input.capacity() - self.input.len() < self.read_bytes
        {
            self.input.drain(..self.parsed);
            self.parsed = 0;
            self.input.reserve(self.read_bytes);
        }
        pin!(self.stream.read_buf(&mut self.input)).poll(cx)
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.writing.is_empty() {
            self.writing = std::mem::take(&mut self.output);
            self.written = 0;
        }
        let len = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.writing[self.written..]))?;
        self.written += len;
        if self.written == self.writing.len() {
            let buffer = std::mem::take(&mut self.writing);
            if self.reuses_output && self.output.is_empty() {
                self.output = buffer;
                self.output.clear();
            }
        }

        if len == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        Poll::Ready(Ok(()))
    }
}
