//! WebSocket (RFC 6455) as a [`Layer`], without extensions.
//!
//! The payloads of the client's frames are one byte stream. They pass as they arrive, so the layer
//! holds at most the client's HTTP request, the start of one frame and one pong. An idle connection
//! has no buffer.
//!
//! The layer cuts the output into binary frames as it likes, unless the protocol [has
//! messages](Settings::has_messages). Such a protocol begins each one with [`framing`], and the
//! layer only looks for their ends, where its own frames fit in.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::BytesMut;
use warren_machines::auth::PlainCredentials;
use warren_session::session::describe::ConnectionInfo;
use warren_session::session::{Payload, Session, Upgrade};

use self::frame::{
    BINARY, CLOSE, NORMAL, PING, PONG, PROTOCOL_ERROR, Reader, TEXT, put_header, whole_frames_len,
};
use super::layer::{EMPTY_READS_MAX, Layer, NewLayer, SLICES, Stack};

mod frame;

/// Size of one read from below, and the most that one outgoing frame has with its header. TLS
/// encrypts as much at a time.
const PART_LEN: usize = 64 << 10;
/// Limits for the HTTP request. A browser's cookies are most of it.
const REQUEST_LEN_MAX: usize = 16 << 10;
const HEADERS_MAX: usize = 100;
thread_local! {
    /// Buffer for input. Shared by all connections of a thread, since it is only used during one
    /// read.
    static RECEIVED: RefCell<BytesMut> = RefCell::default();
}

/// Which requests a listener upgrades.
pub struct Settings {
    /// Without a trailing slash.
    pub path: String,
    /// Sites whose pages may connect; empty: all. Clients other than browsers name no origin, and
    /// are not restricted.
    pub origins: Vec<String>,
    /// The best one first. A client must offer one of these, or none at all if the protocol has
    /// messages.
    pub subprotocols: &'static [&'static str],
    /// Whether each of the protocol's frames is sent as one message, and messages may be text.
    pub has_messages: bool,
}

/// The layer for a listener with these settings.
pub fn layer(settings: Settings) -> NewLayer {
    let settings = Arc::new(settings);
    Box::new(move || Ok(Box::new(WebSocket::new(&settings))))
}

/// The [`Framing`](warren_session::session::Framing) of a protocol with messages.
fn framing(out: &mut BytesMut, payload: Payload, len: usize) {
    let kind = match payload {
        Payload::Text => TEXT,
        Payload::Binary => BINARY,
        Payload::Ping => PING,
    };
    put_header(out, kind, len);
}

#[derive(Default)]
struct WebSocket {
    /// `None` once the connection is upgraded.
    settings: Option<Arc<Settings>>,
    has_messages: bool,
    /// An incomplete request.
    request: Vec<u8>,
    /// Until the session has been told.
    upgrade: Option<Box<Upgrade>>,
    reader: Reader,
    /// The response, a pong, or a frame's header. It is written before `unwritten_len` bytes of the
    /// output.
    unsent: BytesMut,
    unwritten_len: usize,
    /// Set when the input has ended: the status for the close frame.
    end: Option<u16>,
    /// What the client did wrong, until it is logged.
    fault: Option<&'static str>,
}

/// A request of `len` bytes that is upgraded.
struct Accepted {
    len: usize,
    response: String,
    credentials: Option<PlainCredentials>,
}

/// An HTTP status, and the reason for the log.
type Refused = (&'static str, &'static str);
impl Layer for WebSocket {
    fn read(&mut self, mut below: Stack<'_>, input: &mut BytesMut) -> io::Result<usize> {
        let before = input.len();
        for _ in 0..EMPTY_READS_MAX {
            if self.end.is_some() {
                return Ok(0);
            }
            RECEIVED.with_borrow_mut(|received| {
                received.clear();
                match below.read(received, PART_LEN, PART_LEN)? {
                    0 => self.end = Some(NORMAL),
                    _ => self.receive(received, input),
                }
                io::Result::Ok(())
            })?;
            if input.len() > before {
                return Ok(input.len() - before);
            }
        }
        // The socket may have more input, which is read in the next turn.
        Err(io::ErrorKind::WouldBlock.into())
    }

    fn write(&mut self, mut below: Stack<'_>, output: &[IoSlice<'_>]) -> io::Result<usize> {
        loop {
            if self.unwritten_len == 0 && self.unsent.is_empty() && self.settings.is_none() {
                if let Some(payload) = self.reader.ping.take() {
                    self.send_control(PONG, &payload);
                }
                if self.has_messages {
                    self.unwritten_len = whole_frames_len(output, PART_LEN);
                } else if !output.is_empty() {
                    self.unwritten_len = output
                        .iter()
                        .map(|slice| slice.len())
                        .sum::<usize>()
                        .min(PART_LEN - 4);
                    put_header(&mut self.unsent, BINARY, self.unwritten_len);
                }
            }
            let mut slices = [IoSlice::new(&self.unsent); SLICES + 1];
            let mut count = usize::from(!self.unsent.is_empty());
            let mut left = self.unwritten_len;
            for slice in output.iter().take(SLICES) {
                let len = slice.len().min(left);
                slices[count] = IoSlice::new(&slice[..len]);
                count += usize::from(len > 0);
                left -= len;
            }
            let written = below.write(&slices[..count])?;
            let own = written.min(self.unsent.len());
            self.unsent = self.unsent[own..].into();
            self.unwritten_len -= written - own;
            if written == 0 || written > own {
                return Ok(written - own);
            }
        }
    }

    fn close(&mut self, below: Stack<'_>) {
        // No other frame can begin in the middle of a payload.
        if self.unwritten_len > 0 {
            return;
        }
        if self.settings.is_none() {
            self.reader.ping = None;
            self.send_control(CLOSE, &self.end.unwrap_or(NORMAL).to_be_bytes());
        }
        // A failed write is ignored: a client that no longer reads does not get the close frame.
        let _unsent = self.write(below, &[]);
    }

    fn report(&mut self, session: &mut Session) {
        if let Some(upgrade) = self.upgrade.take() {
            session.on_upgraded(*upgrade);
        }
        if std::mem::take(&mut self.reader.has_pong) && self.has_messages {
            session.on_pong();
        }
        if let Some(reason) = self.fault.take() {
            tracing::warn!(peer = %session.endpoints().peer, reason, "a client's WebSocket failed");
        }
    }

    fn describe(&self, connection: &mut ConnectionInfo) {
        connection.protocol_title.insert_str(0, "Web ");
        connection.protocol_version = connection.protocol_version.replacen('\'', "'Web ", 1);
    }
}

impl WebSocket {
    fn new(settings: &Arc<Settings>) -> Self {
        Self {
            settings: Some(Arc::clone(settings)),
            has_messages: settings.has_messages,
            ..Self::default()
        }
    }

    fn receive(&mut self, bytes: &[u8], input: &mut BytesMut) {
        let Some(settings) = &self.settings else {
            match self.reader.read(bytes, self.has_messages, input) {
                Ok(()) => self.end = self.reader.is_closed.then_some(NORMAL),
                Err((status, reason)) => (self.end, self.fault) = (Some(status), Some(reason)),
            }
            return;
        };
        let earlier = self.request.len();
        self.request
            .extend_from_slice(&bytes[..bytes.len().min(REQUEST_LEN_MAX - earlier)]);
        match settings.answer(&self.request) {
            Ok(None) => {}
            Ok(Some(Accepted {
                len,
                response,
                credentials,
            })) => {
                self.settings = None;
                self.request = Vec::new();
                self.unsent = response.as_str().into();
                self.upgrade = self.has_messages.then(|| {
                    Box::new(Upgrade {
                        framing,
                        credentials,
                    })
                });
                self.receive(&bytes[len - earlier..], input);
            }
            Err((status, reason)) => {
                let headers = "connection: close\r\nsec-websocket-version: 13\r\ncontent-length: 0";
                self.unsent = format!("HTTP/1.1 {status}\r\n{headers}\r\n\r\n")
                    .as_str()
                    .into();
                self.end = Some(PROTOCOL_ERROR);
                self.fault = Some(reason);
            }
        }
    }

    fn send_control(&mut self, kind: u8, payload: &[u8]) {
        put_header(&mut self.unsent, kind, payload.len());
        self.unsent.extend_from_slice(payload);
    }
}

impl Settings {
    /// Answers the request that `bytes` begin with. `None` if it is incomplete.
    fn answer(&self, bytes: &[u8]) -> Result<Option<Accepted>, Refused> {
        const BAD: &str = "400 Bad Request";
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        let len = match request
            .parse(bytes)
            .map_err(|_| (BAD, "the request is not HTTP"))?
        {
            httparse::Status::Complete(len) => len,
            httparse::Status::Partial if bytes.len() < REQUEST_LEN_MAX => return Ok(None),
            httparse::Status::Partial => {
                return Err((
                    "431 Request Header Fields Too Large",
                    "the request is too long",
                ));
            }
        };
        let values = |name: &'static str| {
            let named = request
                .headers
                .iter()
                .filter(move |header| header.name.eq_ignore_ascii_case(name));
            named.map(|header| str::from_utf8(header.value).unwrap_or_default())
        };
        let words = |name| {
            values(name)
                .flat_map(|value| value.split(','))
                .map(str::trim)
        };
        let has = |name, word: &str| words(name).any(|given| given.eq_ignore_ascii_case(word));
        let is_allowed = |origin: &str| {
            self.origins
                .iter()
                .any(|own| own == "*" || own.eq_ignore_ascii_case(origin))
        };

        if request
            .path
            .and_then(|path| path.split('?').next())
            .map(|path| path.trim_end_matches('/'))
            != Some(&self.path)
        {
            return Err(("404 Not Found", "the request has another path"));
        }
        let upgrades = request.method == Some("GET")
            && has("connection", "upgrade")
            && has("upgrade", "websocket");
        let Some(key) = values("sec-websocket-key")
            .next()
            .filter(|_| upgrades && has("sec-websocket-version", "13"))
        else {
            return Err((BAD, "the request is not for version 13 of WebSocket"));
        };
        if !self.origins.is_empty() && !values("origin").all(is_allowed) {
            return Err(("403 Forbidden", "the page's origin is not allowed"));
        }
        let offered = || words("sec-websocket-protocol").filter(|name| !name.is_empty());
        let subprotocol = match self
            .subprotocols
            .iter()
            .find(|own| offered().any(|name| name == **own))
        {
            Some(name) => format!("Sec-WebSocket-Protocol: {name}\r\n"),
            None if self.has_messages && offered().next().is_none() => String::new(),
            None => return Err((BAD, "the request does not offer the listener's subprotocol")),
        };
        let accept = STANDARD.encode(openssl::sha::sha1(
            format!("{key}258EAFA5-E914-47DA-95CA-C5AB0DC85B11").as_bytes(),
        ));
        let response = format!(
            "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
             Sec-WebSocket-Accept: {accept}\r\n{subprotocol}\r\n"
        );
        Ok(Some(Accepted {
            len,
            response,
            credentials: values("authorization").find_map(basic_login),
        }))
    }
}

/// Reads the header `Authorization: Basic …` (RFC 7617).
fn basic_login(header: &str) -> Option<PlainCredentials> {
    let (_, encoded) = header
        .split_once(' ')
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"))?;
    let decoded = STANDARD.decode(encoded.trim()).ok()?;
    let colon = decoded.iter().position(|byte| *byte == b':')?;
    let user = str::from_utf8(&decoded[..colon]).ok()?.to_owned();
    Some(PlainCredentials {
        user,
        password: decoded[colon + 1..].to_vec().into(),
    })
}

#[cfg(test)]
mod tests;
