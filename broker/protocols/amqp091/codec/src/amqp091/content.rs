//! Message content: the content header and the body frames.

use bytes::{Bytes, BytesMut};
use warren_model::output::Sink;
use warren_model::types::encoding::{Error, Reader};
use warren_proto::buffer::Append;

use super::frame::{self, FRAME_END, FRAME_MIN_SIZE, FRAME_OVERHEAD, Kind};

/// The class of every method that carries content.
pub const BASIC_CLASS_ID: u16 = 60;

/// The size of class, weight and body size, which precede the properties.
const FIXED_FIELDS_LEN: usize = 12;

/// An upper bound for the framing overhead of a content header and a single body frame.
pub(super) const CONTENT_OVERHEAD_MAX: usize = 2 * FRAME_OVERHEAD + FIXED_FIELDS_LEN;

/// A content header with undecoded properties.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    /// The class of the method that the content belongs to: [`BASIC_CLASS_ID`] in a valid frame.
    pub class_id: u16,
    /// The total size in bytes of the payloads of the body frames that follow.
    pub body_size: u64,
    /// The property flags and values exactly as on the wire;
    /// [`warren_model::types::peek_properties`] validates them.
    pub properties: Bytes,
}

impl Header {
    /// Decodes a header frame's payload. The weight, which is always 0, is ignored.
    ///
    /// # Errors
    /// Fails if the payload ends before the properties begin.
    #[inline]
    pub fn decode(payload: &Bytes) -> Result<Self, Error> {
        let mut reader = Reader::new(payload);
        let class_id = reader.short()?;
        let _weight = reader.short()?;
        let body_size = reader.long_long()?;
        Ok(Self {
            class_id,
            body_size,
            properties: payload.slice(reader.position()..),
        })
    }

    /// Appends a header frame's payload.
    pub fn encode(&self, out: &mut BytesMut) {
        put_header(out, self.class_id, self.body_size, &self.properties);
    }
}

#[inline]
fn put_header(out: &mut BytesMut, class: u16, body_size: u64, properties: &[u8]) {
    out.put_u16(class);
    out.put_u16(0); // The weight.
    out.put_u64(body_size);
    out.put_slice(properties);
}

/// Appends a header frame and as many body frames as `frame_max` requires: none for an empty body.
///
/// A `frame_max` below the protocol's minimum is raised to the minimum. Properties are never split:
/// they arrived in one frame, and there is no way to tell a client that its `frame_max` is too
/// small for them.
pub fn put_content(
    out: &mut impl Sink,
    channel: u16,
    properties: &[u8],
    body: &Bytes,
    frame_max: u32,
) {
    frame::put_frame_with(out.buffer(), Kind::Header, channel, |out| {
        put_header(out, BASIC_CLASS_ID, body.len() as u64, properties);
    });

    let payload_max = frame_max.max(FRAME_MIN_SIZE) as usize - FRAME_OVERHEAD;
    let mut start = 0;
    while start < body.len() {
        let end = body.len().min(start + payload_max);
        frame::put_frame_header(out.buffer(), Kind::Body, channel, end - start);
        out.append_shared(body.slice(start..end));
        out.buffer().put_u8(FRAME_END);
        start = end;
    }
}
