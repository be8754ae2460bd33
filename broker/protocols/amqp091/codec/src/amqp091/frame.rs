//! Frames: the envelope of everything on a connection.
//!
//! ```text
//! 0      1         3             7                size+7
//! +------+---------+-------------+   +-----------+--------+
//! | kind | channel | size        |   | payload   | 0xCE   |
//! +------+---------+-------------+   +-----------+--------+
//! ```

use bytes::{Buf, Bytes, BytesMut};
use warren_proto::buffer::Append;

/// The octet that closes every frame.
pub const FRAME_END: u8 = 0xCE;

/// Bytes of a frame that are not payload: seven before it, the end octet after it.
pub const FRAME_OVERHEAD: usize = 8;

/// The smallest `frame_max` a peer may ask for (AMQP 0-9-1, 4.2.3).
pub const FRAME_MIN_SIZE: u32 = 4096;

/// The protocol header with which an AMQP 0-9-1 client begins its connection.
pub const PROTOCOL_HEADER: [u8; 8] = *b"AMQP\x00\x00\x09\x01";

/// A whole heartbeat frame: on channel 0, and without a payload.
pub const HEARTBEAT_FRAME: [u8; FRAME_OVERHEAD] =
    [Kind::Heartbeat as u8, 0, 0, 0, 0, 0, 0, FRAME_END];

/// The size of what precedes the payload: kind, channel and size.
const FRAME_HEADER_LEN: usize = 7;
/// The position of the size in a frame.
const SIZE_OFFSET: usize = 3;

/// The class and method ids of basic.ack, basic.reject and basic.nack, as on the wire.
const BASIC_ACK: &[u8] = &[0, 60, 0, 80];
const BASIC_REJECT: &[u8] = &[0, 60, 0, 90];
const BASIC_NACK: &[u8] = &[0, 60, 0, 120];

/// The type of a frame, which is its first octet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Kind {
    /// A method with its arguments.
    Method = 1,
    /// A content header: a message's size and properties.
    Header = 2,
    /// A part of a message's body.
    Body = 3,
    /// A sign of life, without a payload.
    Heartbeat = 8,
}

impl Kind {
    #[inline]
    const fn from_octet(octet: u8) -> Option<Self> {
        match octet {
            1 => Some(Self::Method),
            2 => Some(Self::Header),
            3 => Some(Self::Body),
            8 => Some(Self::Heartbeat),
            _ => None,
        }
    }
}

/// A frame whose payload is not decoded yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// What the payload holds.
    pub kind: Kind,
    /// The channel's number; 0 for the connection itself.
    pub channel: u16,
    /// The frame's payload: a slice of the buffer the frame was read into.
    pub payload: Bytes,
}

/// A framing error. The stream cannot be read further, and the connection is closed with 501.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The payload is too large.
    #[error("{{frame_too_large,{size},{max}}}")]
    TooLarge {
        /// The payload's size in bytes.
        size: u32,
        /// The largest payload that `frame_max` allows, in bytes.
        max: u32,
    },
    /// The frame begins with this octet, which is no [`Kind`].
    #[error("unknown_frame: type {0}")]
    UnknownKind(u8),
    /// The frame ends with this octet instead of [`FRAME_END`].
    #[error("{{invalid_frame_end_marker,{0}}}")]
    InvalidFrameEnd(u8),
}

/// Whether `input` begins with a method frame whose handling may depend on the cluster's metadata.
/// That is any method but basic.ack, basic.reject and basic.nack.
pub fn needs_metadata(input: &[u8]) -> bool {
    let Some(method_id) = input.get(FRAME_HEADER_LEN..FRAME_HEADER_LEN + 4) else {
        return false;
    };
    let is_method = Kind::from_octet(input[0]) == Some(Kind::Method);
    is_method && !matches!(method_id, BASIC_ACK | BASIC_REJECT | BASIC_NACK)
}

/// Takes one frame off the front of `buffer`, without a copy. Returns `None` if the frame is
/// incomplete. `frame_max` limits its size as in [`peek`].
///
/// # Errors
/// Fails if the frame has an unknown kind, is too large, or has the wrong end octet.
#[inline]
pub fn decode(buffer: &mut BytesMut, frame_max: u32) -> Result<Option<Frame>, Error> {
    let Some((kind, channel, payload)) = peek(buffer, frame_max)? else {
        return Ok(None);
    };
    let size = payload.len();
    let mut payload = buffer.split_to(FRAME_OVERHEAD + size).freeze();
    payload.advance(FRAME_HEADER_LEN);
    payload.truncate(size);
    Ok(Some(Frame {
        kind,
        channel,
        payload,
    }))
}

/// A frame in a buffer: its kind, channel and payload.
pub type PeekedFrame<'a> = (Kind, u16, &'a [u8]);

/// Returns the first frame in `buffer` without consuming it, or `None` if the frame is incomplete.
///
/// `frame_max` counts the whole frame. Like RabbitMQ, we accept a payload of up to `frame_max`,
/// eight bytes more than the specification allows, because some clients do not count the overhead.
/// Zero does not mean "no limit" here. Kind and size are checked as soon as they arrive, so a
/// caller never buffers more than `frame_max` + 8 bytes for a frame.
///
/// # Errors
/// Fails if the frame has an unknown kind, is too large, or has the wrong end octet.
#[inline]
pub fn peek(buffer: &[u8], frame_max: u32) -> Result<Option<PeekedFrame<'_>>, Error> {
    let Some(&octet) = buffer.first() else {
        return Ok(None);
    };
    let kind = Kind::from_octet(octet).ok_or(Error::UnknownKind(octet))?;
    let Some(mut head) = buffer.get(1..FRAME_HEADER_LEN) else {
        return Ok(None);
    };
    let channel = head.get_u16();
    let size = head.get_u32();
    if size > frame_max {
        return Err(Error::TooLarge {
            size,
            max: frame_max.saturating_sub(FRAME_OVERHEAD as u32),
        });
    }
    let end = FRAME_HEADER_LEN + size as usize;
    match buffer.get(end) {
        None => Ok(None),
        Some(&FRAME_END) => Ok(Some((kind, channel, &buffer[FRAME_HEADER_LEN..end]))),
        Some(&other) => Err(Error::InvalidFrameEnd(other)),
    }
}

impl Frame {
    /// Appends the encoded frame to `out`. The payload's length must fit into a `u32`, which holds
    /// because payloads are split at `frame_max`.
    pub fn encode(&self, out: &mut BytesMut) {
        out.reserve(FRAME_OVERHEAD + self.payload.len());
        put_frame_header(out, self.kind, self.channel, self.payload.len());
        out.put_slice(&self.payload);
        out.put_u8(FRAME_END);
    }
}

/// Appends a heartbeat, which is always the same eight bytes.
pub fn put_heartbeat(out: &mut BytesMut) {
    out.put_slice(&HEARTBEAT_FRAME);
}

/// Appends the start of a frame whose payload has `size` bytes.
#[inline]
pub(super) fn put_frame_header(out: &mut BytesMut, kind: Kind, channel: u16, size: usize) {
    let size = u32::try_from(size).expect("no payload is built near four gigabytes");
    out.put_u8(kind as u8);
    out.put_u16(channel);
    out.put_u32(size);
}

/// Appends a frame whose payload `write_payload` writes. The frame's size is filled in afterwards.
pub(super) fn put_frame_with(
    out: &mut BytesMut,
    kind: Kind,
    channel: u16,
    write_payload: impl FnOnce(&mut BytesMut),
) {
    let start = out.len();
    put_frame_header(out, kind, channel, 0);
    write_payload(out);
    let size = u32::try_from(out.len() - start - FRAME_HEADER_LEN)
        .expect("no payload is built near four gigabytes");
    out[start + SIZE_OFFSET..start + FRAME_HEADER_LEN].copy_from_slice(&size.to_be_bytes());
    out.put_u8(FRAME_END);
}
