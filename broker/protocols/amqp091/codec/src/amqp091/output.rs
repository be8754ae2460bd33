//! The methods that carry a message, written straight into the output.

use bytes::Bytes;
use warren_model::output::{Output, Sink as _, ZERO_COPY_BYTES_MIN};
use warren_model::types::encoding::put_short_bytes;
use warren_proto::buffer::Append;

use super::content::{self, BASIC_CLASS_ID};
use super::frame::{self, Kind};
use super::wire::Writer;

// The ids of the methods within the class basic.
const DELIVER_METHOD_ID: u16 = 60;
const GET_OK_METHOD_ID: u16 = 71;
const RETURN_METHOD_ID: u16 = 50;

/// An upper bound for the size of a deliver, get-ok or return frame without its short strings:
/// overhead, ids and fixed-size fields.
const METHOD_OVERHEAD_MAX: usize = frame::FRAME_OVERHEAD + 4 + 24;

/// Appends `basic.deliver` with its content. `properties` are the encoded flags and values.
#[expect(
    clippy::too_many_arguments,
    reason = "the fields of one method; a struct would only be taken apart again"
)]
pub fn put_deliver(
    out: &mut Output,
    channel: u16,
    consumer_tag: &[u8],
    delivery_tag: u64,
    redelivered: bool,
    exchange: &[u8],
    routing_key: &[u8],
    properties: &[u8],
    body: Bytes,
    frame_max: u32,
) {
    reserve_for_message(
        out,
        consumer_tag.len() + exchange.len() + routing_key.len(),
        properties,
        &body,
    );
    put_basic_method(out, channel, DELIVER_METHOD_ID, |writer| {
        put_short_bytes(writer.finish_bits(), consumer_tag);
        writer.finish_bits().put_u64(delivery_tag);
        writer.put_bit(redelivered);
        put_short_bytes(writer.finish_bits(), exchange);
        put_short_bytes(writer.finish_bits(), routing_key);
    });
    content::put_content(out, channel, properties, &body, frame_max);
}

/// Appends `basic.get-ok` with its content.
#[expect(
    clippy::too_many_arguments,
    reason = "the fields of one method; a struct would only be taken apart again"
)]
pub fn put_get_ok(
    out: &mut Output,
    channel: u16,
    delivery_tag: u64,
    redelivered: bool,
    exchange: &[u8],
    routing_key: &[u8],
    message_count: u32,
    properties: &[u8],
    body: Bytes,
    frame_max: u32,
) {
    reserve_for_message(out, exchange.len() + routing_key.len(), properties, &body);
    put_basic_method(out, channel, GET_OK_METHOD_ID, |writer| {
        writer.finish_bits().put_u64(delivery_tag);
        writer.put_bit(redelivered);
        put_short_bytes(writer.finish_bits(), exchange);
        put_short_bytes(writer.finish_bits(), routing_key);
        writer.finish_bits().put_u32(message_count);
    });
    content::put_content(out, channel, properties, &body, frame_max);
}

/// Appends `basic.return` with its content.
#[expect(
    clippy::too_many_arguments,
    reason = "the fields of one method; a struct would only be taken apart again"
)]
pub fn put_return(
    out: &mut Output,
    channel: u16,
    reply_code: u16,
    reply_text: &[u8],
    exchange: &[u8],
    routing_key: &[u8],
    properties: &[u8],
    body: Bytes,
    frame_max: u32,
) {
    reserve_for_message(
        out,
        reply_text.len() + exchange.len() + routing_key.len(),
        properties,
        &body,
    );
    put_basic_method(out, channel, RETURN_METHOD_ID, |writer| {
        writer.finish_bits().put_u16(reply_code);
        put_short_bytes(writer.finish_bits(), reply_text);
        put_short_bytes(writer.finish_bits(), exchange);
        put_short_bytes(writer.finish_bits(), routing_key);
    });
    content::put_content(out, channel, properties, &body, frame_max);
}

/// Reserves space in the output's buffer, so that appending a message allocates at most once.
/// `strings_len` is the total length of the method's short strings.
fn reserve_for_message(out: &mut Output, strings_len: usize, properties: &[u8], body: &Bytes) {
    // A large body is shared with the output, not copied into it.
    let copied_body_len = if body.len() < ZERO_COPY_BYTES_MIN {
        body.len()
    } else {
        0
    };
    let method_len = METHOD_OVERHEAD_MAX + strings_len;
    let content_len = content::CONTENT_OVERHEAD_MAX + properties.len() + copied_body_len;
    out.buffer().reserve(method_len + content_len);
}

/// Appends the frame of a method of the class basic, whose arguments `fill` writes.
fn put_basic_method(
    out: &mut Output,
    channel: u16,
    method: u16,
    fill: impl FnOnce(&mut Writer<'_>),
) {
    frame::put_frame_with(out.buffer(), Kind::Method, channel, |out| {
        out.put_u16(BASIC_CLASS_ID);
        out.put_u16(method);
        fill(&mut Writer::new(out));
    });
}
