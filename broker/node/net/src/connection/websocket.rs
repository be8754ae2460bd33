//! WebSocket (RFC 6455) as a [`Layer`], without extensions.
//!
//! The payloads of the client's frames are one byte stream. They pass as they arrive, so the layer
//! holds at most the client's HTTP request, the start of one frame and one pong. An idle connection
//! has no buffer.
//!
//! The layer may cut the output into binary frames anywhere, unless the protocol is
//! [message-oriented](Settings::is_message_oriented), that is, needs each of its own frames in one
//! WebSocket message. Such a protocol writes the WebSocket header of each message itself, with the
//! function that the layer gives to its session. The layer then only looks for the ends of
//! messages, where it can insert its own control frames.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::sync::Arc;

use bytes::BytesMut;
use warren_session::session::describe::ConnectionInfo;
use warren_session::session::{Session, WebSocketMessageKind, WebSocketUpgrade};

use self::frame::{
    BINARY, CLOSE, FrameReader, NORMAL_CLOSURE, PING, PONG, PROTOCOL_ERROR, TEXT, put_header,
    whole_frames_len,
};
use self::handshake::{REQUEST_LEN_MAX, Rejection};
use super::layer::{EMPTY_READS_MAX, Layer, LayerFactory, LayerStack, WRITE_SLICES_MAX};

pub mod frame;
mod handshake;

/// Size of one read from below, and the maximum size of an outgoing frame with its header. TLS
/// encrypts as much at a time.
const CHUNK_BYTES: usize = 64 << 10;
/// The size of the header of an outgoing frame with less than 64 KiB, at most.
const CHUNK_HEADER_BYTES: usize = 4;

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
    pub allowed_origins: Vec<String>,
    /// The listener's subprotocols, the preferred one first. A client must offer one of them. If
    /// `is_message_oriented` is set, a client may also offer none at all.
    pub subprotocols: &'static [&'static str],
    /// Whether each frame of the messaging protocol is sent as one WebSocket message, and WebSocket
    /// messages may be text.
    pub is_message_oriented: bool,
}

/// Returns the factory of WebSocket layers for a listener with these settings.
pub fn layer_factory(settings: Settings) -> LayerFactory {
    let settings = Arc::new(settings);
    Box::new(move || Ok(Box::new(WebSocket::new(&settings))))
}

/// Appends the header of a WebSocket message with `len` bytes. This is the
/// [`WebSocketHeaderWriter`](warren_session::session::WebSocketHeaderWriter) of a protocol that
/// sends each of its frames as one WebSocket message.
fn put_message_header(out: &mut BytesMut, payload: WebSocketMessageKind, len: usize) {
    let kind = match payload {
        WebSocketMessageKind::Text => TEXT,
        WebSocketMessageKind::Binary => BINARY,
        WebSocketMessageKind::Ping => PING,
    };
    put_header(out, kind, len);
}

/// The WebSocket state of one client socket.
#[derive(Default)]
struct WebSocket {
    /// `None` once the connection is upgraded.
    handshake_settings: Option<Arc<Settings>>,
    is_message_oriented: bool,
    /// The part of the client's HTTP request that has arrived.
    partial_request: Vec<u8>,
    /// The result of the handshake, until it is reported to the session.
    unreported_upgrade: Option<Box<WebSocketUpgrade>>,
    /// Whether a browser has connected for a page that is not from this machine, and not listed.
    is_foreign_page: bool,
    reader: FrameReader,
    /// The layer's own bytes that wait for the socket: the HTTP response, a control frame, or a
    /// data frame's header.
    unsent_own_bytes: BytesMut,
    /// The number of bytes of the output that must follow `unsent_own_bytes` before another frame
    /// can begin.
    frame_remaining_len: usize,
    /// The status for the close frame. Set when the input has ended.
    close_status: Option<u16>,
    /// What the client did wrong, until it is logged.
    unlogged_error: Option<&'static str>,
}

impl Layer for WebSocket {
    fn read(&mut self, mut below: LayerStack<'_>, input: &mut BytesMut) -> io::Result<usize> {
        let len_before = input.len();
        for _ in 0..EMPTY_READS_MAX {
            if self.close_status.is_some() {
                return Ok(0);
            }
            RECEIVED.with_borrow_mut(|received| {
                received.clear();
                let received_len = below.read(received, CHUNK_BYTES, CHUNK_BYTES)?;
                if received_len == 0 {
                    self.close_status = Some(NORMAL_CLOSURE);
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

    fn write(&mut self, mut below: LayerStack<'_>, output: &[IoSlice<'_>]) -> io::Result<usize> {
        loop {
            let is_between_frames =
                self.frame_remaining_len == 0 && self.unsent_own_bytes.is_empty();
            if is_between_frames && self.is_upgraded() {
                self.prepare_next_frames(output);
            }

            let written = self.write_prepared_frames(&mut below, output)?;
            let written_of_layer = written.min(self.unsent_own_bytes.len());
            let written_of_output = written - written_of_layer;
            self.unsent_own_bytes = self.unsent_own_bytes[written_of_layer..].into();
            self.frame_remaining_len -= written_of_output;

            // If only the layer's own bytes were written, write again: returning 0 would tell the
            // caller that nothing is left.
            if written == 0 || written_of_output > 0 {
                return Ok(written_of_output);
            }
        }
    }

    fn close(&mut self, below: LayerStack<'_>) {
        // No other frame can begin in the middle of a payload.
        if self.frame_remaining_len > 0 {
            return;
        }
        if self.is_upgraded() {
            self.reader.unanswered_ping = None;
            let status = self.close_status.unwrap_or(NORMAL_CLOSURE);
            self.queue_control_frame(CLOSE, &status.to_be_bytes());
        }
        // A failed write is ignored: a client that no longer reads does not get the close frame.
        let _unsent = self.write(below, &[]);
    }

    fn update_session(&mut self, session: &mut Session) {
        if self.is_foreign_page {
            session.on_foreign_page();
        }
        if let Some(upgrade) = self.unreported_upgrade.take() {
            session.on_websocket_upgraded(*upgrade);
        }
        let has_pong = std::mem::take(&mut self.reader.has_received_pong);
        if has_pong && self.is_message_oriented {
            session.on_pong();
        }
        if let Some(reason) = self.unlogged_error.take() {
            session.log_error("a client's WebSocket failed", reason);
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
            handshake_settings: Some(Arc::clone(settings)),
            is_message_oriented: settings.is_message_oriented,
            ..Self::default()
        }
    }

    fn is_upgraded(&self) -> bool {
        self.handshake_settings.is_none()
    }

    /// Handles bytes from the client: first its HTTP request, then frames, whose payloads are
    /// appended to `input`.
    fn receive(&mut self, bytes: &[u8], input: &mut BytesMut) {
        let Some(settings) = &self.handshake_settings else {
            self.receive_frames(bytes, input);
            return;
        };

        let earlier_len = self.partial_request.len();
        let new_len = bytes.len().min(REQUEST_LEN_MAX - earlier_len);
        self.partial_request.extend_from_slice(&bytes[..new_len]);
        let accepted = match settings.answer_upgrade_request(&self.partial_request) {
            Ok(Some(accepted)) => accepted,
            Ok(None) => return,
            Err(rejection) => return self.reject_upgrade(rejection),
        };

        self.handshake_settings = None;
        self.is_foreign_page = accepted.is_foreign_page;
        self.partial_request = Vec::new();
        self.unsent_own_bytes = accepted.response.as_str().into();
        if self.is_message_oriented {
            self.unreported_upgrade = Some(Box::new(WebSocketUpgrade {
                write_header: put_message_header,
                credentials: accepted.credentials,
            }));
        }
        self.receive_frames(&bytes[accepted.request_len - earlier_len..], input);
    }

    /// Appends the payloads of the frames in `bytes` to `input`. A close frame or an invalid frame
    /// ends the input.
    fn receive_frames(&mut self, bytes: &[u8], input: &mut BytesMut) {
        match self.reader.read(bytes, self.is_message_oriented, input) {
            Ok(()) => self.close_status = self.reader.is_closed.then_some(NORMAL_CLOSURE),
            Err(violation) => {
                self.close_status = Some(violation.close_status());
                self.unlogged_error = Some(violation.reason());
            }
        }
    }

    /// Answers the HTTP request with an error, and ends the input.
    fn reject_upgrade(&mut self, rejection: Rejection) {
        self.unsent_own_bytes = rejection.response().as_str().into();
        self.close_status = Some(PROTOCOL_ERROR);
        self.unlogged_error = Some(rejection.reason());
    }

    /// Decides what is written next: a pong if one is due, then a first part of `output`.
    fn prepare_next_frames(&mut self, output: &[IoSlice<'_>]) {
        if let Some(payload) = self.reader.unanswered_ping.take() {
            self.queue_control_frame(PONG, &payload);
        }

        if self.is_message_oriented {
            self.frame_remaining_len = whole_frames_len(output, CHUNK_BYTES);
        } else if !output.is_empty() {
            let output_len: usize = output.iter().map(|slice| slice.len()).sum();
            self.frame_remaining_len = output_len.min(CHUNK_BYTES - CHUNK_HEADER_BYTES);
            put_header(&mut self.unsent_own_bytes, BINARY, self.frame_remaining_len);
        }
    }

    /// Makes one write of `unsent_own_bytes` and the first `frame_remaining_len` bytes of `output`.
    /// Returns how many bytes of both were written.
    fn write_prepared_frames(
        &self,
        below: &mut LayerStack<'_>,
        output: &[IoSlice<'_>],
    ) -> io::Result<usize> {
        let mut slices = [IoSlice::new(&[]); WRITE_SLICES_MAX + 1];
        let mut count = 0;
        if !self.unsent_own_bytes.is_empty() {
            slices[0] = IoSlice::new(&self.unsent_own_bytes);
            count = 1;
        }

        let mut remaining_len = self.frame_remaining_len;
        for slice in output.iter().take(WRITE_SLICES_MAX) {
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
        put_header(&mut self.unsent_own_bytes, opcode, payload.len());
        self.unsent_own_bytes.extend_from_slice(payload);
    }
}

#[cfg(test)]
mod tests;
