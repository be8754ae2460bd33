//! Frames (section 2.3): `size:u32 data_offset:u8 type:u8 channel:u16 extension body`.

use bytes::{Buf as _, Bytes, BytesMut};
use warren_model::amqp10::Writer;
use warren_model::output::Sink;
use warren_proto::buffer::Append as _;

use super::error::{AmqpError, FRAMING_ERROR};
use super::performative::{Composite, Performative, Transfer};

/// The protocol header with which a connection begins, before the login.
pub const SASL_HEADER: &[u8; 8] = b"AMQP\x03\x01\x00\x00";
/// The protocol header that follows the login.
pub const AMQP_HEADER: &[u8; 8] = b"AMQP\x00\x01\x00\x00";
/// The type of all frames after the login.
pub const AMQP_FRAME_TYPE: u8 = 0;
/// The type of the frames of the login.
pub const SASL_FRAME_TYPE: u8 = 1;
/// A frame without a body.
pub const HEARTBEAT_FRAME: &[u8; FRAME_HEADER_LEN] =
    &[0, 0, 0, 8, DEFAULT_DATA_OFFSET, AMQP_FRAME_TYPE, 0, 0];
/// The lowest limit for the size of frames that a peer may set.
pub const MIN_MAX_FRAME_SIZE: u32 = 512;
/// The most bytes that [`put_transfer`] writes before the payload, for a tag of up to 8 bytes and
/// no state.
pub const TRANSFER_OVERHEAD: usize = 56;

const FRAME_HEADER_LEN: usize = 8;
/// A frame's data offset counts words of this many bytes.
const DATA_OFFSET_UNIT_BYTES: usize = 4;
/// The data offset of a frame without an extended header.
const DEFAULT_DATA_OFFSET: u8 = 2;
/// The descriptor codes of SASL's performatives begin here.
const FIRST_SASL_DESCRIPTOR_CODE: u8 = 0x40;

/// A frame whose body is not decoded yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The frame's type: [`AMQP_FRAME_TYPE`] or [`SASL_FRAME_TYPE`], unless the peer is wrong.
    pub kind: u8,
    /// The number of the channel, which identifies an AMQP 1.0 session.
    pub channel: u16,
    /// A slice of the read buffer; empty in a heartbeat.
    pub body: Bytes,
}

/// Takes one frame of at most `size_max` bytes off the front of `buffer`; `None` if it is
/// incomplete.
///
/// # Errors
/// Fails if the frame is too large, or its data offset lies outside of it.
#[inline]
pub fn decode(buffer: &mut BytesMut, size_max: u32) -> Result<Option<Frame>, AmqpError> {
    let Some(mut head) = buffer.get(..FRAME_HEADER_LEN) else {
        return Ok(None);
    };
    let size = head.get_u32() as usize;
    let offset = usize::from(head.get_u8()) * DATA_OFFSET_UNIT_BYTES;
    let kind = head.get_u8();
    let channel = head.get_u16();
    if size > size_max as usize {
        let text = format!("frame size ({size} bytes) > maximum frame size ({size_max} bytes)");
        return Err(AmqpError::new(FRAMING_ERROR, text));
    }
    if !(FRAME_HEADER_LEN..=size).contains(&offset) {
        let text = format!("invalid data offset ({offset} bytes) in a frame of {size} bytes");
        return Err(AmqpError::new(FRAMING_ERROR, text));
    }
    if buffer.len() < size {
        return Ok(None);
    }
    buffer.advance(offset);
    let body = buffer.split_to(size - offset).freeze();
    Ok(Some(Frame {
        kind,
        channel,
        body,
    }))
}

/// Whether `input` begins with a whole frame that attaches a link or completes a message.
pub fn needs_metadata(input: &[u8]) -> bool {
    let Some(mut head) = input.get(..FRAME_HEADER_LEN) else {
        return false;
    };
    let size = head.get_u32() as usize;
    let offset = usize::from(head.get_u8()) * DATA_OFFSET_UNIT_BYTES;
    let performative = input
        .get(offset..size)
        .and_then(|mut body| Performative::decode(&mut body).ok());
    matches!(
        performative,
        Some(Performative::Attach(_) | Performative::Transfer(Transfer { more: false, .. }))
    )
}

/// Appends a frame with a performative.
#[inline]
pub fn put_performative<'a>(out: &mut BytesMut, channel: u16, performative: &impl Composite<'a>) {
    put_frame_start(out, channel, performative, 0);
}

/// Appends a transfer frame whose payload is `head` and then `tail`. The caller sees to it that the
/// frame is not too large.
#[inline]
pub fn put_transfer(
    out: &mut impl Sink,
    channel: u16,
    transfer: &Transfer<'_>,
    head: &[u8],
    tail: Bytes,
) {
    put_frame_start(out.buffer(), channel, transfer, head.len() + tail.len());
    out.buffer().put_slice(head);
    out.append_shared(tail);
}

/// Appends a frame's header and performative. The caller appends `payload_len` more bytes.
#[inline]
fn put_frame_start<'a, P: Composite<'a>>(
    out: &mut BytesMut,
    channel: u16,
    performative: &P,
    payload_len: usize,
) {
    let start = out.len();
    let [high, low] = channel.to_be_bytes();
    let kind = if P::CODE >= FIRST_SASL_DESCRIPTOR_CODE {
        SASL_FRAME_TYPE
    } else {
        AMQP_FRAME_TYPE
    };
    // The size, in the first four bytes, is filled in below.
    out.put_slice(&[0, 0, 0, 0, DEFAULT_DATA_OFFSET, kind, high, low]);
    performative.write(&mut Writer::new(out));
    let size = (out.len() - start + payload_len) as u32;
    out[start..start + 4].copy_from_slice(&size.to_be_bytes());
}
