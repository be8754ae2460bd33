//! A socket to a broker that reads whole frames and writes arbitrary bytes.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use bytes::{Buf as _, BytesMut};
use openssl::ssl::{Ssl, SslStream};

use super::PATIENCE;
use super::method::Method;
use super::wire::{Reader, Wire, Writer};
use crate::brokers;

/// Method frame.
pub const METHOD: u8 = 1;
/// Content header frame.
pub const HEADER: u8 = 2;
/// Content body frame.
pub const BODY: u8 = 3;
/// Heartbeat frame.
pub const HEARTBEAT: u8 = 8;
const FRAME_END: u8 = 0xCE;

/// The AMQP addresses of the [`brokers`] under test.
pub fn endpoints() -> Vec<String> {
    brokers::addresses("AMQP")
}

/// An AMQP frame with its payload undecoded.
#[derive(Debug, Clone, PartialEq)]
pub struct Frame {
    /// The frame type, which is the frame's first octet.
    pub kind: u8,
    /// Channel number.
    pub channel: u16,
    /// The bytes between the size field and the frame-end octet.
    pub payload: Vec<u8>,
}

impl Frame {
    /// A frame of any kind, legal or not.
    pub fn new(kind: u8, channel: u16, payload: impl Into<Vec<u8>>) -> Self {
        Self {
            kind,
            channel,
            payload: payload.into(),
        }
    }

    /// A method frame.
    pub fn method<M: Method>(channel: u16, method: &M) -> Self {
        let mut out = Writer::default();
        M::ID.0.put(&mut out);
        M::ID.1.put(&mut out);
        method.put(&mut out);
        Self::new(METHOD, channel, out.finish())
    }

    /// A content header frame.
    pub fn header(channel: u16, class: u16, body_size: u64, properties: &[u8]) -> Self {
        let mut out = Writer::default();
        class.put(&mut out);
        0u16.put(&mut out);
        body_size.put(&mut out);
        out.raw(properties);
        Self::new(HEADER, channel, out.finish())
    }

    /// The frame's wire encoding.
    pub fn bytes(&self) -> Vec<u8> {
        let mut out = Writer::default();
        self.kind.put(&mut out);
        self.channel.put(&mut out);
        self.payload.put(&mut out);
        FRAME_END.put(&mut out);
        out.finish()
    }
}

/// The result of a socket read.
#[derive(Debug)]
pub enum Input<T = Frame> {
    /// A whole frame.
    Frame(T),
    /// The other side closed or reset the connection.
    Gone,
    /// Nothing, or not a whole frame, within the time given.
    Silence,
}

/// A TCP or TLS connection to a broker, without any AMQP state.
pub struct Socket {
    stream: TcpStream,
    tls: Option<SslStream<TcpStream>>,
    buffer: BytesMut,
    gone: bool,
}

impl Socket {
    /// Connects to endpoint number `index`, modulo the number of endpoints.
    pub fn dial(index: usize) -> Self {
        let endpoints = endpoints();
        Self::dial_to(&endpoints[index % endpoints.len()])
    }

    /// Connects to `host:port`.
    pub fn dial_to(endpoint: &str) -> Self {
        Self::over(
            TcpStream::connect(endpoint)
                .unwrap_or_else(|error| panic!("no broker at {endpoint}: {error}")),
        )
    }

    /// Wraps an existing connection.
    pub fn over(stream: TcpStream) -> Self {
        stream
            .set_nodelay(true)
            .expect("a fresh socket takes options");
        Self {
            stream,
            tls: None,
            buffer: BytesMut::new(),
            gone: false,
        }
    }

    /// Encrypts everything from now on. The first write performs the TLS handshake.
    pub fn with_tls(mut self, mut tls: Ssl) -> Self {
        self.stream
            .set_read_timeout(Some(PATIENCE))
            .expect("a positive time-out is accepted");
        tls.set_connect_state();
        self.tls = Some(
            SslStream::new(tls, self.stream.try_clone().expect("a socket")).expect("a stream"),
        );
        self
    }

    /// The broker's certificate in DER, after a TLS handshake.
    pub fn certificate(&self) -> Option<Vec<u8>> {
        self.tls.as_ref()?.ssl().peer_certificate()?.to_der().ok()
    }

    /// Writes bytes; a failure shows up on a later read.
    pub fn send(&mut self, bytes: &[u8]) {
        if let Err(error) = self.try_send(bytes) {
            assert!(
                matches!(
                    error.kind(),
                    ErrorKind::BrokenPipe | ErrorKind::ConnectionReset
                ),
                "writing to the broker: {error}"
            );
        }
    }

    /// Writes bytes, and returns any failure.
    pub fn try_send(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        match &mut self.tls {
            Some(tls) => tls.write_all(bytes),
            None => self.stream.write_all(bytes),
        }
    }

    /// Closes the socket without connection.close.
    pub fn abandon(self) {
        drop(self.stream);
    }

    fn fill(&mut self, deadline: Instant) -> bool {
        let left = deadline
            .saturating_duration_since(Instant::now())
            .max(Duration::from_millis(1));
        self.stream
            .set_read_timeout(Some(left))
            .expect("a positive time-out is accepted");
        let mut chunk = [0; 64 * 1024];
        let read = match &mut self.tls {
            Some(tls) => tls.read(&mut chunk),
            None => self.stream.read(&mut chunk),
        };
        match read {
            Ok(0) => self.gone = true,
            Ok(count) => self.buffer.extend_from_slice(&chunk[..count]),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                return false;
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(_) => self.gone = true,
        }
        true
    }

    /// The next frame.
    pub fn frame(&mut self, within: Duration) -> Input {
        self.read(within, Self::take_frame)
    }

    /// Reads until `take` removes a frame of any protocol from the bytes that have arrived.
    pub fn read<T>(
        &mut self,
        within: Duration,
        take: impl Fn(&mut BytesMut) -> Option<T>,
    ) -> Input<T> {
        let deadline = Instant::now() + within;
        loop {
            if let Some(frame) = take(&mut self.buffer) {
                return Input::Frame(frame);
            }
            if self.gone {
                return Input::Gone;
            }
            if !self.fill(deadline) && Instant::now() >= deadline {
                return Input::Silence;
            }
        }
    }

    fn take_frame(buffer: &mut BytesMut) -> Option<Frame> {
        let mut reader = Reader::new(buffer);
        let kind = u8::take(&mut reader)?;
        let channel = u16::take(&mut reader)?;
        let payload = Vec::<u8>::take(&mut reader)?;
        let end = u8::take(&mut reader)?;
        assert_eq!(end, FRAME_END, "the broker's frame does not end in 0xCE");
        buffer.advance(payload.len() + 8);
        Some(Frame {
            kind,
            channel,
            payload,
        })
    }

    /// The next `count` bytes, or `None` if the connection ends first; panics if neither happens.
    #[track_caller]
    pub fn exactly(&mut self, count: usize, within: Duration) -> Option<Vec<u8>> {
        let deadline = Instant::now() + within;
        while self.buffer.len() < count && !self.gone {
            let read = self.fill(deadline);
            assert!(
                read || Instant::now() < deadline,
                "nothing within {within:?}"
            );
        }
        (self.buffer.len() >= count).then(|| self.buffer.split_to(count).to_vec())
    }

    /// All bytes up to the end of the connection; panics if it does not end.
    pub fn rest(&mut self, within: Duration) -> Vec<u8> {
        let deadline = Instant::now() + within;
        while !self.gone {
            let read = self.fill(deadline);
            assert!(
                read || Instant::now() < deadline,
                "still connected after {within:?}, having read {:?}",
                self.buffer
            );
        }
        self.buffer.split().to_vec()
    }
}
