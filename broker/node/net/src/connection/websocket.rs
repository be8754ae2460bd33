//! WebSocket (RFC 6455) as a [`Layer`], without extensions.
//!
//! The payloads of the client's frames are one byte stream. They pass as they arrive, so the layer
//! holds at most the client's HTTP request, the start of one frame and one pong. An idle connection
//! has no buffer.
//!
//! The layer cuts the output into binary frames as it likes, unless the protocol [has
//! messages](Settings::has_messages), that is, needs each of its own frames in one WebSocket
//! message. Such a protocol writes the WebSocket header of each message itself, with the function
//! that the layer gives to its session. The layer then only looks for the ends of messages, where
//! it can insert its own control frames.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::sync::Arc;

use bytes::BytesMut;
use warren_session::session::describe::ConnectionInfo;
use warren_session::session::{Payload, Session, Upgrade};

use self::frame::{
    BINARY, CLOSE, NORMAL, PING, PONG, PROTOCOL_ERROR, Reader, TEXT, put_header, whole_frames_len,
};
use self::handshake::{REQUEST_LEN_MAX, Rejection};
use super::layer::{EMPTY_READS_MAX, Layer, NewLayer, SLICES_MAX, Stack};

mod frame;
mod handshake;

/// Size of one read from below, and the maximum size of an outgoing frame with its header. TLS
/// encrypts as much at a time.
const PART_LEN: usize = 64 << 10;
/// The size of the header of an outgoing frame with less than 64 KiB, at most.
const PART_HEADER_LEN: usize = 4;

thread_local! {
    /// Buffer for input. Shared by all connections of a thread, since it is only used during one
    /// read.
    static RECEIVED: RefCell<BytesMut> = RefCell::default();
}

/// Which HTTP requests a listener upgrades to WebSocket, and how it frames the output.
pub struct Settings {
    /// The path that requests must have, without a trailing slash.
    pub path: String,
    /// The origins of the web pages that may connect. If the list is empty, all may. Clients other
    /// than browsers name no origin, and are not restricted.
    pub origins: Vec<String>,
    /// The listener's subprotocols, the preferred one first. A client must offer one of them. If
    /// `has_messages` is set, a client may also offer none at all.
    pub subprotocols: &'static [&'static str],
    /// Whether each frame of the messaging protocol is sent as one WebSocket message, and WebSocket
    /// messages may be text.
    pub has_messages: bool,
}

/// Returns the factory of WebSocket layers for a listener with these settings.
pub fn layer(settings: Settings) -> NewLayer {
    let settings = Arc::new(settings);
    Box::new(move || Ok(Box::new(WebSocket::new(&settings))))
}

/// Appends the header of a WebSocket message with `len` bytes. This is the
/// [`Framing`](warren_session::session::Framing) of a protocol that sends each of its frames as one
/// WebSocket message.
fn put_message_header(out: &mut BytesMut, payload: Payload, len: usize) {
    let kind = match payload {
        Payload::Text => TEXT,
        Payload::Binary => BINARY,
        Payload::Ping => PING,
    };
    put_header(out, kind, len);
}

/// The WebSocket state of one client socket.
#[derive(Default)]
struct WebSocket {
    /// `None` once the connection is upgraded.
    settings: Option<Arc<Settings>>,
    has_messages: bool,
    /// The part of the client's HTTP request that has arrived.
    request: Vec<u8>,
    /// The result of the handshake, until it is reported to the session.
    upgrade: Option<Box<Upgrade>>,
    reader: Reader,
    /// The layer's own bytes that wait for the socket: the HTTP response, a control frame, or a
    /// data frame's header.
    unsent: BytesMut,
    /// The number of bytes of the output that must follow `unsent` before another frame can begin.
    unwritten_len: usize,
    /// The status for the close frame. Set when the input has ended.
    close_status: Option<u16>,
    /// What the client did wrong, until it is logged.
    fault: Option<&'static str>,
}

impl Layer for WebSocket {
    fn read(&mut self, mut below: Stack<'_>, input: &mut BytesMut) -> io::Result<usize> {
        let len_before = input.len();
        for _ in 0..EMPTY_READS_MAX {
            if self.close_status.is_some() {
                return Ok(0);
            }
            RECEIVED.with_borrow_mut(|received| {
                received.clear();
                let received_len = below.read(received, PART_LEN, PART_LEN)?;
                if received_len == 0 {
                    self.close_status = Some(NORMAL);
                } else {
                    self.receive(received, input);
                }
                io::Result::Ok(())
            })?;
            if input.len() > len_before {
                return Ok(input.len() - len_before);
            }
        }
        // The socket may have more input, which is read after other connections have run.
        Err(io::ErrorKind::WouldBlock.into())
    }

    fn write(&mut self, mut below: Stack<'_>, output: &[IoSlice<'_>]) -> io::Result<usize> {
        loop {
            let is_between_frames = self.unwritten_len == 0 && self.unsent.is_empty();
            if is_between_frames && self.is_upgraded() {
                self.begin_frames(output);
            }

            let written = self.write_begun_frames(&mut below, output)?;
            let written_of_layer = written.min(self.unsent.len());
            let written_of_output = written - written_of_layer;
            self.unsent = self.unsent[written_of_layer..].into();
            self.unwritten_len -= written_of_output;

            // If only the layer's own bytes were written, write again: returning 0 would tell the
            // caller that nothing is left.
            if written == 0 || written_of_output > 0 {
                return Ok(written_of_output);
            }
        }
    }

    fn close(&mut self, below: Stack<'_>) {
        // No other frame can begin in the middle of a payload.
        if self.unwritten_len > 0 {
            return;
        }
        if self.is_upgraded() {
            self.reader.ping = None;
            let status = self.close_status.unwrap_or(NORMAL);
            self.queue_control_frame(CLOSE, &status.to_be_bytes());
        }
        // A failed write is ignored: a client that no longer reads does not get the close frame.
        let _unsent = self.write(below, &[]);
    }

    fn report(&mut self, session: &mut Session) {
        if let Some(upgrade) = self.upgrade.take() {
            session.on_upgraded(*upgrade);
        }
        let has_pong = std::mem::take(&mut self.reader.has_pong);
        if has_pong && self.has_messages {
            session.on_pong();
        }
        if let Some(reason) = self.fault.take() {
            let peer = session.endpoints().peer;
            tracing::warn!(%peer, reason, "a client's WebSocket failed");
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

    fn is_upgraded(&self) -> bool {
        self.settings.is_none()
    }

    /// Handles bytes from the client: first its HTTP request, then frames, whose payloads are
    /// appended to `input`.
    fn receive(&mut self, bytes: &[u8], input: &mut BytesMut) {
        let Some(settings) = &self.settings else {
            self.receive_frames(bytes, input);
            return;
        };

        let earlier_len = self.request.len();
        let new_len = bytes.len().min(REQUEST_LEN_MAX - earlier_len);
        self.request.extend_from_slice(&bytes[..new_len]);
        let accepted = match settings.answer(&self.request) {
            Ok(Some(accepted)) => accepted,
            Ok(None) => return,
            Err(rejection) => return self.reject(rejection),
        };

        self.settings = None;
        self.request = Vec::new();
        self.unsent = accepted.response.as_str().into();
        if self.has_messages {
            self.upgrade = Some(Box::new(Upgrade {
                framing: put_message_header,
                credentials: accepted.credentials,
            }));
        }
        self.receive_frames(&bytes[accepted.request_len - earlier_len..], input);
    }

    /// Appends the payloads of the frames in `bytes` to `input`. A close frame or an invalid frame
    /// ends the input.
    fn receive_frames(&mut self, bytes: &[u8], input: &mut BytesMut) {
        match self.reader.read(bytes, self.has_messages, input) {
            Ok(()) => self.close_status = self.reader.is_closed.then_some(NORMAL),
            Err(violation) => {
                self.close_status = Some(violation.close_status());
                self.fault = Some(violation.reason());
            }
        }
    }

    /// Answers the HTTP request with an error, and ends the input.
    fn reject(&mut self, rejection: Rejection) {
        self.unsent = rejection.response().as_str().into();
        self.close_status = Some(PROTOCOL_ERROR);
        self.fault = Some(rejection.reason());
    }

    /// Decides what is written next: a pong if one is due, then a first part of `output`.
    fn begin_frames(&mut self, output: &[IoSlice<'_>]) {
        if let Some(payload) = self.reader.ping.take() {
            self.queue_control_frame(PONG, &payload);
        }

        if self.has_messages {
            self.unwritten_len = whole_frames_len(output, PART_LEN);
        } else if !output.is_empty() {
            let output_len: usize = output.iter().map(|slice| slice.len()).sum();
            self.unwritten_len = output_len.min(PART_LEN - PART_HEADER_LEN);
            put_header(&mut self.unsent, BINARY, self.unwritten_len);
        }
    }

    /// Makes one write of `unsent` and the first `unwritten_len` bytes of `output`. Returns how
    /// many bytes of both were written.
    fn write_begun_frames(
        &self,
        below: &mut Stack<'_>,
        output: &[IoSlice<'_>],
    ) -> io::Result<usize> {
        let mut slices = [IoSlice::new(&[]); SLICES_MAX + 1];
        let mut count = 0;
        if !self.unsent.is_empty() {
            slices[0] = IoSlice::new(&self.unsent);
            count = 1;
        }

        let mut remaining_len = self.unwritten_len;
        for slice in output.iter().take(SLICES_MAX) {
            let len = slice.len().min(remaining_len);
            if len > 0 {
                slices[count] = IoSlice::new(&slice[..len]);
                count += 1;
                remaining_len -= len;
            }
        }
        below.write(&slices[..count])
    }

    fn queue_control_frame(&mut self, opcode: u8, payload: &[u8]) {
        put_header(&mut self.unsent, opcode, payload.len());
        self.unsent.extend_from_slice(payload);
    }
}

#[cfg(test)]
mod tests;
