//! Decodes and encodes STOMP frames (STOMP 1.2, "STOMP Frames"). The codec does not interpret
//! commands, except to know in which frames the headers are not escaped.
//!
//! ```text
//! COMMAND ⏎  name:value ⏎ ...  ⏎  body  NUL
//! └────────── the head ─────────┘
//! ```
//!
//! Each byte of the input is searched only once, even if a frame arrives in many small reads.

use std::fmt::{Display, Write as _};
use std::ops::Range;

use bytes::{Buf as _, Bytes, BytesMut};
use warren_model::output::Sink;

/// The maximum number of headers in a frame, as in RabbitMQ.
pub const HEADERS_MAX: usize = 100;
/// The size limit for a frame's command and headers, in bytes. With it, the headers fit into the
/// one frame that AMQP 0-9-1 has for a message's properties.
pub const FRAME_HEAD_BYTES_MAX: usize = 64 << 10;
/// The bytes that follow a frame's body. The line end is only for people who read the raw traffic.
const FRAME_END: &[u8] = b"\0\n";

/// A received frame.
#[derive(Clone, Debug, Default)]
pub struct Frame {
    /// The command, followed by the unescaped names and values of the headers.
    text: String,
    command_len: usize,
    /// Where the headers' names and values are in `text`. No two names are equal.
    headers: Vec<HeaderSpan>,
    pub body: Bytes,
}

/// Where a header's name and value are in the text of its [`Frame`].
#[derive(Clone, Debug)]
struct HeaderSpan {
    name: Range<usize>,
    value: Range<usize>,
}

/// How a backslash in a header is read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BackslashMode {
    BeginsEscape,
    Literal,
}

/// Why the input is not a valid frame. The start of the next frame cannot be found after such an
/// error.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("a frame has more than {0} bytes")]
    TooLarge(usize),
    #[error("the command and the headers of a frame have more than {FRAME_HEAD_BYTES_MAX} bytes")]
    HeadTooLong,
    #[error("a frame has more than {HEADERS_MAX} headers")]
    TooManyHeaders,
    #[error("a frame ends before the empty line that ends its headers")]
    NoEmptyLine,
    #[error("the command or a header of a frame is not UTF-8")]
    NotUtf8,
    #[error("header number {0} of a frame has no colon")]
    NoColon(usize),
    #[error("header number {0} of a frame has a backslash that begins no escape")]
    UnknownEscape(usize),
    #[error("the content-length of a frame is no number")]
    InvalidLength,
    #[error("no NUL follows the {0} bytes that the content-length of a frame announces")]
    Unterminated(usize),
}

impl Frame {
    pub fn command(&self) -> &str {
        &self.text[..self.command_len]
    }

    /// The value of the first header with this name.
    pub fn header(&self, name: &str) -> Option<&str> {
        let (_, value) = self.headers().find(|(other, _)| *other == name)?;
        Some(value)
    }

    /// The headers' names and values, in their order. Of headers with equal names, only the first
    /// is returned.
    pub fn headers(&self) -> impl Iterator<Item = (&str, &str)> {
        self.headers.iter().map(|span| {
            (
                &self.text[span.name.clone()],
                &self.text[span.value.clone()],
            )
        })
    }

    /// Drops the spaces before each header's value, which STOMP 1.0 allows.
    pub fn trim_header_values(&mut self) {
        for HeaderSpan { value, .. } in &mut self.headers {
            let trimmed = self.text[value.clone()].trim_start_matches(' ');
            value.start = value.end - trimmed.len();
        }
    }

    /// Parses the command and the headers. `head` lacks the empty line that ends them.
    fn parse(head: &str) -> Result<Self, Error> {
        match head.lines().next() {
            Some("CONNECT" | "CONNECTED") => Self::parse_with(head, BackslashMode::Literal),
            // The standard leaves open whether this frame has escapes, and clients differ.
            Some("STOMP") => Self::parse_with(head, BackslashMode::BeginsEscape)
                .or_else(|_| Self::parse_with(head, BackslashMode::Literal)),
            _ => Self::parse_with(head, BackslashMode::BeginsEscape),
        }
    }

    /// Parses the command and the headers, reading backslashes in the given way.
    fn parse_with(head: &str, backslash: BackslashMode) -> Result<Self, Error> {
        let mut lines = head.lines();
        let mut text = String::with_capacity(head.len());
        text.push_str(lines.next().unwrap_or_default());
        let mut frame = Self {
            command_len: text.len(),
            text,
            headers: Vec::with_capacity(8),
            body: Bytes::new(),
        };
        for (number, line) in (1..).zip(lines) {
            if number > HEADERS_MAX {
                return Err(Error::TooManyHeaders);
            }
            let (name, value) = line.split_once(':').ok_or(Error::NoColon(number))?;
            let name = append_unescaped(&mut frame.text, name, backslash)
                .ok_or(Error::UnknownEscape(number))?;
            let value = append_unescaped(&mut frame.text, value, backslash)
                .ok_or(Error::UnknownEscape(number))?;

            let is_repeated = frame.header(&frame.text[name.clone()]).is_some();
            if !is_repeated {
                frame.headers.push(HeaderSpan { name, value });
            }
        }
        Ok(frame)
    }
}

/// Appends `part`, a header's name or value, to `text` with its escapes resolved. Returns its range
/// in `text`, or `None` if it has an unknown escape.
fn append_unescaped(
    text: &mut String,
    mut part: &str,
    backslash: BackslashMode,
) -> Option<Range<usize>> {
    let start = text.len();
    while backslash == BackslashMode::BeginsEscape
        && let Some((before, after)) = part.split_once('\\')
    {
        text.push_str(before);
        text.push(match after.as_bytes().first()? {
            b'c' => ':',
            b'n' => '\n',
            b'r' => '\r',
            b'\\' => '\\',
            _ => return None,
        });
        part = &after[1..];
    }
    text.push_str(part);
    Some(start..text.len())
}

/// Splits the input of one connection into frames. An incomplete frame stays in the input.
#[derive(Debug, Default)]
pub struct Decoder {
    /// How many bytes of the input were searched for the end of the head, or of the body.
    searched_len: usize,
    /// The first frame of the input, once its head is complete.
    partial_frame: Option<PartialFrame>,
}

/// A frame whose head is parsed, and whose body may be incomplete.
#[derive(Debug)]
struct PartialFrame {
    frame: Frame,
    /// The length of the head, including its empty line.
    head_len: usize,
    /// The `content-length`. Without one, the first NUL ends the body.
    body_len: Option<usize>,
}

/// Removes what may stand between frames: heart-beats, which are line ends, and NULs.
pub fn skip_heartbeats_and_nuls(input: &mut BytesMut) {
    let filler = input
        .iter()
        .take_while(|byte| matches!(byte, b'\n' | b'\r' | 0));
    input.advance(filler.count());
}

/// The number of bytes before the first NUL, or of all bytes if there is none.
fn len_before_nul(bytes: &[u8]) -> usize {
    // This is the standard library's fast search for a byte.
    std::ffi::CStr::from_bytes_until_nul(bytes).map_or(bytes.len(), |text| text.count_bytes())
}

impl Decoder {
    /// Takes the next frame from `input`, or returns `None` if it is incomplete. `size_max` limits
    /// the frame's size in bytes, including the head and the NUL.
    ///
    /// # Errors
    ///
    /// Fails if the frame is malformed or too large. The decoder must not be used after that.
    pub fn decode(
        &mut self,
        input: &mut BytesMut,
        size_max: usize,
    ) -> Result<Option<Frame>, Error> {
        skip_heartbeats_and_nuls(input);
        if self.partial_frame.is_none() {
            self.partial_frame = self.read_head(input, size_max)?;
        }
        let Some(PartialFrame {
            head_len, body_len, ..
        }) = self.partial_frame
        else {
            return Ok(None);
        };

        let body_end = match body_len {
            Some(len) => head_len.saturating_add(len),
            None => {
                self.searched_len += len_before_nul(&input[self.searched_len..]);
                self.searched_len
            }
        };
        if body_end >= size_max {
            return Err(Error::TooLarge(size_max));
        }
        let Some(&terminator) = input.get(body_end) else {
            return Ok(None);
        };
        if terminator != 0 {
            return Err(Error::Unterminated(body_end - head_len));
        }

        let partial = self
            .partial_frame
            .take()
            .expect("the frame's head is parsed");
        self.searched_len = 0;
        let body = input
            .split_to(body_end + 1)
            .freeze()
            .slice(head_len..body_end);
        Ok(Some(Frame {
            body,
            ..partial.frame
        }))
    }

    /// The `content-length` of the incomplete frame, if its head has arrived and has one.
    pub fn pending_content_length(&self) -> Option<usize> {
        self.partial_frame.as_ref()?.body_len
    }

    /// Searches the input for the empty line that ends the head, and parses the head. Returns
    /// `None` if that line has not arrived yet.
    fn read_head(&mut self, input: &[u8], size_max: usize) -> Result<Option<PartialFrame>, Error> {
        let len_max = size_max.min(FRAME_HEAD_BYTES_MAX);
        let allowed = &input[..input.len().min(len_max)];
        while let Some(found) = allowed[self.searched_len..]
            .iter()
            .position(|byte| matches!(byte, b'\n' | 0))
        {
            self.searched_len += found + 1;
            let lines = match &allowed[..self.searched_len] {
                [.., 0] => return Err(Error::NoEmptyLine),
                [.., b'\n', b'\n'] => &allowed[..self.searched_len - 1],
                [.., b'\n', b'\r', b'\n'] => &allowed[..self.searched_len - 2],
                _ => continue,
            };

            let head = str::from_utf8(lines).map_err(|_| Error::NotUtf8)?;
            let frame = Frame::parse(head)?;
            let body_len = match frame.header("content-length") {
                Some(len) => Some(len.trim().parse().map_err(|_| Error::InvalidLength)?),
                None => None,
            };
            return Ok(Some(PartialFrame {
                frame,
                head_len: self.searched_len,
                body_len,
            }));
        }
        self.searched_len = allowed.len();
        if input.len() < len_max {
            Ok(None)
        } else if size_max <= FRAME_HEAD_BYTES_MAX {
            Err(Error::TooLarge(size_max))
        } else {
            Err(Error::HeadTooLong)
        }
    }
}

/// The head of a frame that is being written.
#[derive(Clone, Debug)]
pub struct FrameHead(String);

impl FrameHead {
    pub fn new(command: &str) -> Self {
        let mut text = String::with_capacity(256);
        text.extend([command, "\n"]);
        Self(text)
    }

    /// Returns the head with one more header.
    pub fn with_header(mut self, name: &str, value: impl Display) -> Self {
        self.add_header(name, value);
        self
    }

    /// Adds a header. A NUL has no escape and would end the frame, so it becomes U+FFFD.
    pub fn add_header(&mut self, name: &str, value: impl Display) {
        // Writing to a String cannot fail.
        let _ = HeaderEscaper(&mut self.0).write_str(name);
        self.0.push(':');
        let _ = write!(HeaderEscaper(&mut self.0), "{value}");
        self.0.push('\n');
    }

    /// Appends the whole frame to `out`: this head and `body`. `before` is called first, with the
    /// buffer and the frame's length, so that it can write a WebSocket header.
    pub fn write_frame(
        mut self,
        body: Bytes,
        out: &mut impl Sink,
        write_prefix: impl FnOnce(&mut BytesMut, usize),
    ) {
        if !body.is_empty() {
            self.add_header("content-length", body.len());
        }
        self.0.push('\n');
        write_prefix(out.buffer(), self.0.len() + body.len() + FRAME_END.len());
        out.buffer().extend_from_slice(self.0.as_bytes());
        out.append_shared(body);
        out.buffer().extend_from_slice(FRAME_END);
    }
}

/// Appends text to a string, and escapes it for use in a header.
struct HeaderEscaper<'a>(&'a mut String);

impl std::fmt::Write for HeaderEscaper<'_> {
    fn write_str(&mut self, mut text: &str) -> std::fmt::Result {
        while let Some(at) = text
            .bytes()
            .position(|byte| matches!(byte, b':' | b'\n' | b'\r' | b'\\' | 0))
        {
            let escape = match text.as_bytes()[at] {
                b':' => "\\c",
                b'\n' => "\\n",
                b'\r' => "\\r",
                b'\\' => "\\\\",
                _ => "\u{fffd}",
            };
            self.0.extend([&text[..at], escape]);
            text = &text[at + 1..];
        }
        self.0.push_str(text);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
