//! STOMP's frames (STOMP 1.2, "STOMP Frames"). It knows no command but those whose headers are not
//! escaped.
//!
//! ```text
//! COMMAND ⏎  name:value ⏎ ...  ⏎  body  NUL
//! └────────── the head ─────────┘
//! ```
//!
//! Each byte of the input is searched once, however the input is cut.

use std::fmt::{Display, Write as _};
use std::ops::Range;

use bytes::{Buf as _, Bytes, BytesMut};
use warren_model::output::Sink;

/// The most headers of a frame, as in RabbitMQ.
pub const HEADERS_MAX: usize = 100;
/// The longest head. Its headers then fit into the one frame that AMQP 0-9-1 has for a message's
/// properties.
pub const HEAD_LEN_MAX: usize = 64 << 10;
/// What follows a body. The line end is for people who read the stream.
const END: &[u8] = b"\0\n";

/// A received frame.
#[derive(Clone, Debug, Default)]
pub struct Frame {
    /// The command, and the unescaped names and values.
    text: String,
    command_len: usize,
    /// The names and values in `text`. No two names are equal.
    headers: Vec<[Range<usize>; 2]>,
    pub body: Bytes,
}

/// Why the input is no frame. The start of the next frame cannot be found after that.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("a frame has more than {0} bytes")]
    TooLarge(usize),
    #[error("the command and the headers of a frame have more than {HEAD_LEN_MAX} bytes")]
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

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers()
            .find_map(|(given, value)| (given == name).then_some(value))
    }

    /// Names and values, in their order. Of equal names only the first one counts.
    pub fn headers(&self) -> impl Iterator<Item = (&str, &str)> {
        self.headers
            .iter()
            .map(|[name, value]| (&self.text[name.clone()], &self.text[value.clone()]))
    }

    /// Drops the spaces before each value, which STOMP 1.0 allows.
    pub fn trim_values(&mut self) {
        for [_, value] in &mut self.headers {
            value.start = value.end - self.text[value.clone()].trim_start_matches(' ').len();
        }
    }

    /// Reads a head without its empty line.
    fn parse(head: &str) -> Result<Self, Error> {
        match head.lines().next() {
            Some("CONNECT" | "CONNECTED") => Self::parse_as(head, false),
            // The standard leaves open whether this frame has escapes, and clients differ.
            Some("STOMP") => Self::parse_as(head, true).or_else(|_| Self::parse_as(head, false)),
            _ => Self::parse_as(head, true),
        }
    }

    fn parse_as(head: &str, has_escapes: bool) -> Result<Self, Error> {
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
            let mut append = |part| {
                append(&mut frame.text, part, has_escapes).ok_or(Error::UnknownEscape(number))
            };
            let name = append(name)?;
            let value = append(value)?;
            if frame.header(&frame.text[name.clone()]).is_none() {
                frame.headers.push([name, value]);
            }
        }
        Ok(frame)
    }
}

/// Appends a name or a value, and returns where it is. `None` if it has an unknown escape.
fn append(text: &mut String, mut part: &str, has_escapes: bool) -> Option<Range<usize>> {
    let start = text.len();
    while has_escapes && let Some((before, after)) = part.split_once('\\') {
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

/// Finds the frames of one stream. An incomplete frame stays in the input.
#[derive(Debug, Default)]
pub struct Decoder {
    /// How many bytes of the input were searched for the end of the head, or of the body.
    searched: usize,
    /// The first frame of the input, once its head is complete.
    begun: Option<Begun>,
}

#[derive(Debug)]
struct Begun {
    frame: Frame,
    head_len: usize,
    body_len: Option<usize>,
}

/// Removes what may stand between frames: heart-beats, which are line ends, and NULs.
pub fn skip_filler(input: &mut BytesMut) {
    input.advance(
        input
            .iter()
            .take_while(|byte| matches!(byte, b'\n' | b'\r' | 0))
            .count(),
    );
}

impl Decoder {
    /// Takes the next frame if it is complete. Its size includes the head and the NUL.
    pub fn decode(
        &mut self,
        input: &mut BytesMut,
        size_max: usize,
    ) -> Result<Option<Frame>, Error> {
        skip_filler(input);
        if self.begun.is_none() {
            self.begun = self.read_head(input, size_max)?;
        }
        let Some(Begun {
            head_len, body_len, ..
        }) = self.begun
        else {
            return Ok(None);
        };
        let end = match body_len {
            Some(len) => head_len.saturating_add(len),
            None => {
                let rest = &input[self.searched..];
                // This is the standard library's fast search for a byte.
                self.searched += std::ffi::CStr::from_bytes_until_nul(rest)
                    .map_or(rest.len(), |it| it.count_bytes());
                self.searched
            }
        };
        match input.get(end) {
            _ if end >= size_max => Err(Error::TooLarge(size_max)),
            None => Ok(None),
            Some(1..) => Err(Error::Unterminated(end - head_len)),
            Some(0) => {
                let body = input.split_to(end + 1).freeze().slice(head_len..end);
                Ok(std::mem::take(self).begun.map(|begun| Frame {
                    body,
                    ..begun.frame
                }))
            }
        }
    }

    /// The `content-length` of the incomplete frame.
    pub fn announced_len(&self) -> Option<usize> {
        self.begun.as_ref()?.body_len
    }

    fn read_head(&mut self, input: &[u8], size_max: usize) -> Result<Option<Begun>, Error> {
        let len_max = size_max.min(HEAD_LEN_MAX);
        let allowed = &input[..input.len().min(len_max)];
        while let Some(found) = allowed[self.searched..]
            .iter()
            .position(|byte| matches!(byte, b'\n' | 0))
        {
            self.searched += found + 1;
            let lines = match &allowed[..self.searched] {
                [.., 0] => return Err(Error::NoEmptyLine),
                [.., b'\n', b'\n'] => &allowed[..self.searched - 1],
                [.., b'\n', b'\r', b'\n'] => &allowed[..self.searched - 2],
                _ => continue,
            };
            let frame = Frame::parse(str::from_utf8(lines).map_err(|_| Error::NotUtf8)?)?;
            let body_len = frame
                .header("content-length")
                .map(|len| len.trim().parse())
                .transpose();
            let body_len = body_len.map_err(|_| Error::InvalidLength)?;
            return Ok(Some(Begun {
                frame,
                head_len: self.searched,
                body_len,
            }));
        }
        self.searched = allowed.len();
        match input.len() < len_max {
            true => Ok(None),
            false if size_max <= HEAD_LEN_MAX => Err(Error::TooLarge(size_max)),
            false => Err(Error::HeadTooLong),
        }
    }
}

/// The head of a frame that is being written.
#[derive(Clone, Debug)]
pub struct Head(String);

impl Head {
    pub fn new(command: &str) -> Self {
        let mut text = String::with_capacity(256);
        text.extend([command, "\n"]);
        Self(text)
    }

    pub fn with(mut self, name: &str, value: impl Display) -> Self {
        self.add(name, value);
        self
    }

    /// Adds a header. A NUL has no escape and would end the frame, so it becomes U+FFFD.
    pub fn add(&mut self, name: &str, value: impl Display) {
        // Writing to a String cannot fail.
        let _ = Escaping(&mut self.0).write_str(name);
        self.0.push(':');
        let _ = write!(Escaping(&mut self.0), "{value}");
        self.0.push('\n');
    }

    /// Appends the frame. `before` gets the buffer first, with the frame's length.
    pub fn put(
        mut self,
        body: Bytes,
        out: &mut impl Sink,
        before: impl FnOnce(&mut BytesMut, usize),
    ) {
        if !body.is_empty() {
            self.add("content-length", body.len());
        }
        self.0.push('\n');
        before(out.buffer(), self.0.len() + body.len() + END.len());
        out.buffer().extend_from_slice(self.0.as_bytes());
        out.share(body);
        out.buffer().extend_from_slice(END);
    }
}

struct Escaping<'a>(&'a mut String);

impl std::fmt::Write for Escaping<'_> {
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
