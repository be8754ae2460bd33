//! A socket wrapper that disconnects clients that do not read their response, and repairs slightly
//! malformed request lines.
//!
//! Some clients do not escape names in a path, such as the `>` in a connection's name. The HTTP
//! library would reject such a request before we see it, so these bytes are escaped as they are
//! read.
//!
//! Escaping a body would make it longer than announced, and its end would be read as another
//! request. So bytes are only escaped while the server waits for a new request, and a connection on
//! which that has happened is not used again.

use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, Join, ReadBuf};
use tokio_io_timeout::TimeoutWriter;

/// How long a write may stay blocked because the client does not read.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
const METHODS: [&[u8]; 7] = [
    b"GET /",
    b"HEAD /",
    b"PUT /",
    b"POST /",
    b"DELETE /",
    b"OPTIONS /",
    b"PATCH /",
];

/// The part of a request that the next byte belongs to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Position {
    /// The server waits for a new request.
    #[default]
    Start,
    RequestLine,
    /// The headers or the body.
    Rest,
}

/// What a connection's [`Stream`] and its server tell each other.
#[derive(Debug, Default)]
pub(super) struct Repair {
    position: Cell<Position>,
    has_changed_bytes: Cell<bool>,
}

impl Repair {
    /// The server has parsed the head of a request. `is_whole` is true if no body follows.
    pub(super) fn request_began(&self, is_whole: bool) {
        self.position.set(if is_whole {
            Position::Start
        } else {
            Position::Rest
        });
    }

    /// The server has read the whole body.
    pub(super) fn request_ended(&self) {
        self.position.set(Position::Start);
    }

    /// Whether bytes were escaped. If so, the server must close the connection after its response.
    pub(super) fn has_changed_bytes(&self) -> bool {
        self.has_changed_bytes.get()
    }
}

/// An HTTP socket that repairs unescaped request lines and disconnects clients that do not read.
/// Its type is the same with and without TLS, so that the HTTP library is compiled once.
pub(super) type Stream = Join<Reader, Pin<Box<dyn AsyncWrite>>>;

pub(super) struct Reader {
    socket: Pin<Box<dyn AsyncRead>>,
    repair: Rc<Repair>,
    /// Escaped bytes that wait to be read.
    escaped: Vec<u8>,
}

pub(super) fn wrap(socket: impl AsyncRead + AsyncWrite + 'static, repair: Rc<Repair>) -> Stream {
    let (reader, writer) = tokio::io::split(socket);
    let mut writer = TimeoutWriter::new(writer);
    writer.set_timeout(Some(WRITE_TIMEOUT));
    tokio::io::join(
        Reader {
            socket: Box::pin(reader),
            repair,
            escaped: Vec::new(),
        },
        Box::pin(writer),
    )
}

/// What [`escape`] has made of some bytes.
#[derive(Debug, PartialEq, Eq)]
struct Escaped {
    /// `None` if the bytes need no change.
    changed: Option<Vec<u8>>,
    /// The position after the bytes.
    next: Position,
}

/// Percent-encodes what is illegal in a request line, in bytes that were read at `position`.
fn escape(bytes: &[u8], position: Position) -> Escaped {
    let is_in_line = match position {
        Position::Start => METHODS.iter().any(|method| bytes.starts_with(method)),
        Position::RequestLine => true,
        Position::Rest => false,
    };
    if !is_in_line {
        return Escaped {
            changed: None,
            next: Position::Rest,
        };
    }

    let line_end = bytes.iter().position(|byte| *byte == b'\n');
    let (line, rest) = bytes.split_at(line_end.unwrap_or(bytes.len()));
    let next = if line_end.is_some() {
        Position::Rest
    } else {
        Position::RequestLine
    };
    if !line.iter().copied().any(is_illegal) {
        return Escaped {
            changed: None,
            next,
        };
    }

    let mut changed = Vec::new();
    for &byte in line {
        if is_illegal(byte) {
            changed.extend_from_slice(format!("%{byte:02X}").as_bytes());
        } else {
            changed.push(byte);
        }
    }
    changed.extend_from_slice(rest);
    Escaped {
        changed: Some(changed),
        next,
    }
}

fn is_illegal(byte: u8) -> bool {
    matches!(
        byte,
        b'<' | b'>' | b'`' | b'"' | b'{' | b'}' | b'|' | b'\\' | b'^' | 0x7f..
    )
}

impl AsyncRead for Reader {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self {
            socket,
            repair,
            escaped,
        } = self.get_mut();
        let before = buffer.filled().len();
        if escaped.is_empty() {
            ready!(socket.as_mut().poll_read(context, buffer))?;
            let Escaped { changed, next } =
                escape(&buffer.filled()[before..], repair.position.get());
            repair.position.set(next);
            let Some(changed) = changed else {
                return Poll::Ready(Ok(()));
            };
            repair.has_changed_bytes.set(true);
            buffer.set_filled(before);
            *escaped = changed;
        }

        let len = escaped.len().min(buffer.remaining());
        buffer.put_slice(escaped.drain(..len).as_slice());
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_request_lines_are_escaped() {
        let cases: [(&str, Position, Option<&str>, Position); 6] = [
            (
                "GET /a HTTP/1.1\r\nx: <\r\n",
                Position::Start,
                None,
                Position::Rest,
            ),
            (
                "GET /a -> ä HTTP/1.1\r\nx: <\r\n",
                Position::Start,
                Some("GET /a -%3E %C3%A4 HTTP/1.1\r\nx: <\r\n"),
                Position::Rest,
            ),
            (
                "GET /a>",
                Position::Start,
                Some("GET /a%3E"),
                Position::RequestLine,
            ),
            (
                "b>c HTTP/1.1\r\n\r\n",
                Position::RequestLine,
                Some("b%3Ec HTTP/1.1\r\n\r\n"),
                Position::Rest,
            ),
            (r#"{"a":"<"}"#, Position::Start, None, Position::Rest),
            ("GET /a>", Position::Rest, None, Position::Rest),
        ];
        for (text, position, expected, next) in cases {
            let changed = expected.map(|text| text.as_bytes().to_vec());
            assert_eq!(
                escape(text.as_bytes(), position),
                Escaped { changed, next },
                "{text}"
            );
        }
    }
}
