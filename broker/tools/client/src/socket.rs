//! A client's socket with its buffers and heartbeats, independent of the protocol.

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
pub trait ByteStream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> ByteStream for T {}

/// A stream to a server, with buffers for input and output. Nothing is read or written except in
/// [`Socket::write_and_read`] and [`Socket::poll_write_and_read`].
pub struct Socket {
    pub stream: Box<dyn ByteStream>,
    address: String,
    /// The bytes that were read.
    pub(crate) input: Vec<u8>,
    /// How many bytes at the start of `input` are parsed.
    pub(crate) parsed_bytes: usize,
    /// The minimum free capacity of `input` before a read.
    read_capacity_min: usize,
    /// The bytes to send. The code that uses the socket appends to them.
    pub output: BytesMut,
    /// Whether the output's memory is kept for the next write, however large it is.
    pub reuses_output_buffer: bool,
    /// The part of the output that is being written. It is kept apart from `output`, because TLS
    /// must be offered the same bytes until it has accepted them.
    write_in_progress: BytesMut,
    /// How many bytes of `write_in_progress` the stream has taken.
    written_bytes: usize,
    /// The protocol's heartbeat frame, and the timer for sending it.
    heartbeat_timer: Option<(&'static [u8], Interval)>,
    /// How long the server may send nothing before the socket fails, and the timer for that.
    read_timeout: Option<(Duration, Pin<Box<Sleep>>)>,
}

impl Socket {
    /// Wraps a connected stream. `address` is only used to name the server in errors.
    pub fn new(stream: Box<dyn ByteStream>, address: String) -> Self {
        Self {
            stream,
            address,
            input: Vec::new(),
            parsed_bytes: 0,
            read_capacity_min: 1 << 10,
            output: BytesMut::new(),
            reuses_output_buffer: false,
            write_in_progress: BytesMut::new(),
            written_bytes: 0,
            heartbeat_timer: None,
            read_timeout: None,
        }
    }

    /// Enlarges the read buffer to `bytes`. The initial size only suits a handshake. A large frame
    /// makes the buffer grow further.
    pub fn reserve_input_buffer(&mut self, bytes: usize) {
        self.read_capacity_min = bytes / 2;
        self.input.reserve(bytes);
    }

    /// Starts to send the heartbeat `frame` once in each `period`. If `read_timeout` is given, the
    /// socket fails when nothing has arrived for that long.
    pub fn start_heartbeats(
        &mut self,
        frame: &'static [u8],
        period: Duration,
        read_timeout: Option<Duration>,
    ) {
        self.heartbeat_timer = Some((frame, interval_at(Instant::now() + period, period)));
        self.read_timeout = read_timeout.map(|max| (max, Box::pin(sleep(max))));
    }

    /// Builds the error that says that the server has not answered within `time`.
    pub fn timeout_error(&self, time: Duration) -> Error {
        Error::TimedOut {
            address: self.address.clone(),
            seconds: time.as_secs(),
        }
    }

    #[inline]
    pub fn unparsed_input(&self) -> &[u8] {
        &self.input[self.parsed_bytes..]
    }

    /// Consumes and returns the next `len` bytes of the input, if all of them have been read.
    #[inline]
    pub fn take_input(&mut self, len: usize) -> Option<&[u8]> {
        let bytes = self.input[self.parsed_bytes..].get(..len)?;
        self.parsed_bytes += len;
        Some(bytes)
    }

    /// Whether all output is written.
    pub fn is_flushed(&self) -> bool {
        self.output.is_empty() && self.write_in_progress.is_empty()
    }

    /// Writes pending output and reads available input. Returns as soon as either makes progress.
    /// The future is safe to cancel.
    pub async fn write_and_read(&mut self) -> Result<()> {
        poll_fn(|cx| self.poll_write_and_read(cx, true)).await
    }

    /// Writes pending output and, with `may_read`, reads available input. Is ready when either
    /// makes progress. Also sends heartbeats. Without `may_read`, the timeout for a silent server
    /// is suspended.
    pub fn poll_write_and_read(
        &mut self,
        cx: &mut Context<'_>,
        may_read: bool,
    ) -> Poll<Result<()>> {
        while let Some((frame, ticks)) = &mut self.heartbeat_timer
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
        if let Some((max, ref mut timer)) = self.read_timeout {
            if read.is_ready() || !may_read {
                timer.as_mut().reset(Instant::now() + max);
            } else if timer.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Err(self.timeout_error(max)));
            }
        }
        match (read, written) {
            // A server sends the reason for a close before it closes the socket. So input that was
            // read takes precedence over a write error.
            (Poll::Ready(Ok(1..)), _) | (Poll::Pending, Poll::Ready(Ok(()))) => Poll::Ready(Ok(())),
            (_, Poll::Ready(Err(error))) | (Poll::Ready(Err(error)), _) => {
                Poll::Ready(Err(error.into()))
            }
            (Poll::Ready(Ok(0)), _) => Poll::Ready(Err(Error::ClosedWithoutReason)),
            (Poll::Pending, Poll::Pending) => Poll::Pending,
        }
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.unparsed_input().is_empty()
            || self.input.capacity() - self.input.len() < self.read_capacity_min
        {
            self.input.drain(..self.parsed_bytes);
            self.parsed_bytes = 0;
            self.input.reserve(self.read_capacity_min);
        }
        pin!(self.stream.read_buf(&mut self.input)).poll(cx)
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.write_in_progress.is_empty() {
            self.write_in_progress = std::mem::take(&mut self.output);
            self.written_bytes = 0;
        }
        let len = ready!(
            Pin::new(&mut self.stream)
                .poll_write(cx, &self.write_in_progress[self.written_bytes..])
        )?;
        self.written_bytes += len;
        if self.written_bytes == self.write_in_progress.len() {
            let buffer = std::mem::take(&mut self.write_in_progress);
            if self.reuses_output_buffer && self.output.is_empty() {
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
