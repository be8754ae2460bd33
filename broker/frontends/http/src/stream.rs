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
enum At {
    #[default]
    Start,
    Line,
    Rest,
}

/// What a connection's [`Stream`] and its server tell each other.
#[derive(Debug, Default)]
pub(super) struct Repair {
    at: Cell<At>,
    has_changed_bytes: Cell<bool>,
}

impl Repair {
    /// The server has parsed the head of a request. `is_whole`: no body follows.
    pub(super) fn request_began(&self, is_whole: bool) {
        self.at.set(if is_whole { At::Start } else { At::Rest });
    }

    /// The server has read the whole body.
    pub(super) fn request_ended(&self) {
        self.at.set(At::Start);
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

/// Percent-encodes bytes that are illegal in a request line. Returns the escaped input, or `None`
/// if it is unchanged, and the state for the next read.
fn escape(bytes: &[u8], at: At) -> (Option<Vec<u8>>, At) {
    let is_line = at == At::Line || METHODS.iter().any(|method| bytes.starts_with(method));
    if at == At::Rest || !is_line {
        return (None, At::Rest);
    }
    let end = bytes.iter().position(|byte| *byte == b'\n');
    let (line, rest) = bytes.split_at(end.unwrap_or(bytes.len()));
    let next = if end.is_some() { At::Rest } else { At::Line };
    let is_wrong = |byte: u8| {
        matches!(
            byte,
            b'<' | b'>' | b'`' | b'"' | b'{' | b'}' | b'|' | b'\\' | b'^' | 0x7f..
        )
    };
    if !line.iter().any(|byte| is_wrong(*byte)) {
        return (None, next);
    }
    let mut escaped = Vec::with_capacity(bytes.len() + 32);
    for byte in line {
        match *byte {
            byte if is_wrong(byte) => escaped.extend_from_slice(format!("%{byte:02X}").as_bytes()),
            byte => escaped.push(byte),
        }
    }
    escaped.extend_from_slice(rest);
    (Some(escaped), next)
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
            let (changed, next) = escape(&buffer.filled()[before..], repair.at.get());
            repair.at.set(next);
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
        let cases: [(&str, At, Option<&str>, At); 6] = [
            ("GET /a HTTP/1.1\r\nx: <\r\n", At::Start, None, At::Rest),
            (
                "GET /a -> ä HTTP/1.1\r\nx: <\r\n",
                At::Start,
                Some("GET /a -%3E %C3%A4 HTTP/1.1\r\nx: <\r\n"),
                At::Rest,
            ),
            ("GET /a>", At::Start, Some("GET /a%3E"), At::Line),
            (
                "b>c HTTP/1.1\r\n\r\n",
                At::Line,
                Some("b%3Ec HTTP/1.1\r\n\r\n"),
                At::Rest,
            ),
            (r#"{"a":"<"}"#, At::Start, None, At::Rest),
            ("GET /a>", At::Rest, None, At::Rest),
        ];
        for (text, at, expected, next) in cases {
            let expected = expected.map(|text| text.as_bytes().to_vec());
            assert_eq!(escape(text.as_bytes(), at), (expected, next), "{text}");
        }
    }
}
