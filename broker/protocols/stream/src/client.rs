//! The client side of the stream protocol's codec, for the load generator and the tests.
//!
//! An *entry* is one encoded message with its length. A *sub-entry* is a batch of entries under one
//! publishing id.

use bytes::{Buf as _, Bytes, BytesMut};
use warren_model::message::bundle::Entry;
pub use warren_proto::queue::stream_from::At;

use crate::codec::{
    ENTRY_SIZE_FIELD_LEN, FieldError, FieldReader, FrameWriter, ResponseCode, SIZE_FIELD_LEN, key,
    offset_type,
};

/// The correlation id of all requests: a client tells the responses apart by their keys.
const CORRELATION_ID: u32 = 1;
/// The descriptor of AMQP 1.0's data section, and the constructor of a binary with a length of 32
/// bits.
const DATA_SECTION_PREFIX: [u8; 4] = [0, 0x53, 0x75, 0xb0];
/// The bit in an entry's first byte that marks a sub-entry, which holds several messages.
const SUB_ENTRY_FLAG: u8 = 0x80;
/// The length of what precedes a sub-entry's messages: its type, their number and two lengths.
const SUB_ENTRY_HEAD_LEN: usize = 11;

/// A frame from the broker.
#[derive(Debug, PartialEq)]
pub enum BrokerFrame {
    /// A response: the request's key, the code, and the fields after the code. The response to
    /// Metadata has no code on the wire, and is given [`ResponseCode::Ok`].
    Response(u16, u16, Bytes),
    Tune,
    Heartbeat,
    /// The broker closes the connection, with this code and this reason.
    Close(u16, String),
    /// PublishConfirm or PublishError: the publisher's id, and publishing ids with their codes.
    PublishOutcomes(u8, Vec<(u64, u16)>),
    Chunk(Chunk),
    /// The broker has refused a Credit: the subscription's id and the code.
    CreditRefused(u8, u16),
    /// The broker has ended the client's publishers and subscriptions of this stream.
    MetadataUpdate(String),
    ConsumerUpdate {
        correlation_id: u32,
        subscription_id: u8,
        is_active: bool,
    },
}

/// The content of a Deliver frame: consecutive messages of a stream, from the offset `first` on.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Chunk {
    pub subscription_id: u8,
    pub first_offset: u64,
    pub message_count: u32,
    pub timestamp_ms: u64,
    pub entries: Bytes,
}

impl BrokerFrame {
    /// Takes the next frame from `input`, if that is complete.
    pub fn take_from_input(input: &mut BytesMut) -> Result<Option<Self>, FieldError> {
        let Ok(len) = FieldReader(input).read_u32() else {
            return Ok(None);
        };
        let end = SIZE_FIELD_LEN + len as usize;
        if input.len() < end {
            return Ok(None);
        }

        let frame = input.split_to(end).freeze();
        Self::decode(&frame).map(Some)
    }

    /// Decodes a complete frame, including its size field.
    fn decode(frame: &Bytes) -> Result<Self, FieldError> {
        const CREDIT_RESPONSE: u16 = key::CREDIT | key::RESPONSE_BIT;

        let fields = &mut FieldReader(&frame[SIZE_FIELD_LEN..]);
        let key = fields.read_u16()?;
        let version = fields.read_u16()?;
        Ok(match key {
            key::TUNE => Self::Tune,
            key::HEARTBEAT => Self::Heartbeat,
            key::CLOSE => {
                let _correlation = fields.read_u32()?;
                let code = fields.read_u16()?;
                Self::Close(code, fields.read_string()?.to_owned())
            }
            key::PUBLISH_CONFIRM | key::PUBLISH_ERROR => Self::read_publish_outcomes(key, fields)?,
            key::DELIVER => Self::Chunk(Chunk::read(version, fields, frame)?),
            key::METADATA_UPDATE => {
                let _code = fields.read_u16()?;
                Self::MetadataUpdate(fields.read_string()?.to_owned())
            }
            key::CONSUMER_UPDATE => Self::ConsumerUpdate {
                correlation_id: fields.read_u32()?,
                subscription_id: fields.read_u8()?,
                is_active: fields.read_u8()? > 0,
            },
            CREDIT_RESPONSE => {
                let code = fields.read_u16()?;
                Self::CreditRefused(fields.read_u8()?, code)
            }
            _ => {
                let request_key = key & !key::RESPONSE_BIT;
                let _correlation = fields.read_u32()?;
                let code = if request_key == key::METADATA {
                    ResponseCode::Ok as u16
                } else {
                    fields.read_u16()?
                };
                Self::Response(request_key, code, frame.slice_ref(fields.0))
            }
        })
    }

    /// Reads the fields of PublishConfirm or PublishError, as `key` says.
    fn read_publish_outcomes(key: u16, fields: &mut FieldReader<'_>) -> Result<Self, FieldError> {
        let publisher = fields.read_u8()?;
        let count = fields.read_u32()?;

        let mut outcomes = Vec::new();
        for _ in 0..count {
            let publishing_id = fields.read_u64()?;
            let code = if key == key::PUBLISH_ERROR {
                fields.read_u16()?
            } else {
                ResponseCode::Ok as u16
            };
            outcomes.push((publishing_id, code));
        }
        Ok(Self::PublishOutcomes(publisher, outcomes))
    }
}

impl Chunk {
    /// Reads the `fields` of a Deliver, which are part of `frame`, and verifies the checksum.
    fn read(version: u16, fields: &mut FieldReader<'_>, frame: &Bytes) -> Result<Self, FieldError> {
        let subscription_id = fields.read_u8()?;
        if version > 1 {
            fields.read_u64()?;
        }
        let _type_and_entries = fields.read_u32()?;
        let message_count = fields.read_u32()?;
        let timestamp_ms = fields.read_u64()?;
        let _epoch = fields.read_u64()?;
        let first_offset = fields.read_u64()?;
        let crc = fields.read_u32()?;
        let len = fields.read_u32()?;
        let _trailer = fields.read_u64()?;
        let entries = fields
            .0
            .get(..len as usize)
            .filter(|entries| crc32fast::hash(entries) == crc);
        Ok(Self {
            subscription_id,
            first_offset,
            message_count,
            timestamp_ms,
            entries: frame.slice_ref(entries.ok_or(FieldError::ChecksumMismatch)?),
        })
    }

    /// Passes the next message to `take`, with its offset. Returns false if none is left. A
    /// sub-entry must not be compressed.
    #[inline]
    pub fn take_next_message(&mut self, take: impl FnOnce(u64, &[u8])) -> bool {
        // Without compression, ordinary entries follow the head of a sub-entry.
        let is_sub_entry = self
            .entries
            .first()
            .is_some_and(|byte| byte & SUB_ENTRY_FLAG != 0);
        if is_sub_entry {
            self.entries
                .advance(SUB_ENTRY_HEAD_LEN.min(self.entries.len()));
        }
        let Some(entry) = Entry::take_from(&mut &self.entries[..]) else {
            return false;
        };
        take(self.first_offset, &entry.encoded[ENTRY_SIZE_FIELD_LEN..]);
        let len = entry.encoded.len();
        self.entries.advance(len);
        self.first_offset += 1;
        true
    }
}

/// Begins a request. The caller adds its fields.
pub fn begin_request(out: &mut BytesMut, key: u16) -> FrameWriter<'_> {
    let mut request = FrameWriter::new(out, key, 1);
    request.put_u32(CORRELATION_ID);
    request
}

/// Appends the requests that log in: PeerProperties, SaslHandshake and SaslAuthenticate. After
/// their responses, the broker sends [`BrokerFrame::Tune`].
pub fn put_login_requests(out: &mut BytesMut, user: &str, password: &str) {
    begin_request(out, key::PEER_PROPERTIES).put_map([("product", "Warren")]);
    begin_request(out, key::SASL_HANDSHAKE);
    let response = format!("\0{user}\0{password}");
    begin_request(out, key::SASL_AUTHENTICATE)
        .put_string("PLAIN")
        .put_u32(response.len() as u32)
        .put_raw(response.as_bytes());
}

/// Appends the answer to Tune, which turns heartbeats off, and then the Open request for `vhost`.
pub fn put_tune_and_open(out: &mut BytesMut, frame_max: u32, vhost: &str) {
    FrameWriter::new(out, key::TUNE, 1)
        .put_u32(frame_max)
        .put_u32(0);
    begin_request(out, key::OPEN).put_string(vhost);
}

pub fn put_subscribe(
    out: &mut BytesMut,
    id: u8,
    stream: &str,
    (start, credit): (At, u16),
    properties: &[(&str, &str)],
) {
    put_offset_specification(
        begin_request(out, key::SUBSCRIBE)
            .put_u8(id)
            .put_string(stream),
        start,
    )
    .put_u16(credit)
    .put_map(properties.iter().copied());
}

pub fn put_credit(out: &mut BytesMut, subscription: u8, credit: u16) {
    FrameWriter::new(out, key::CREDIT, 1)
        .put_u8(subscription)
        .put_u16(credit);
}

pub fn put_store_offset(out: &mut BytesMut, name: &str, stream: &str, offset: u64) {
    FrameWriter::new(out, key::STORE_OFFSET, 1)
        .put_string(name)
        .put_string(stream)
        .put_u64(offset);
}

/// Appends the response to a ConsumerUpdate, which says where the subscription is to start.
pub fn put_consumer_update_response(out: &mut BytesMut, correlation: u32, start: At) {
    let mut frame = FrameWriter::new(out, key::CONSUMER_UPDATE | key::RESPONSE_BIT, 1);
    frame.put_u32(correlation).put_u16(ResponseCode::Ok as u16);
    put_offset_specification(&mut frame, start);
}

/// Appends an offset specification to a frame. The protocol cannot express a start by age, so
/// `At::AgeMs` is sent as `take_next_message`.
pub fn put_offset_specification<'a, 'b>(
    frame: &'a mut FrameWriter<'b>,
    start: At,
) -> &'a mut FrameWriter<'b> {
    match start {
        At::First(_) => frame.put_u16(offset_type::FIRST),
        At::Last(_) => frame.put_u16(offset_type::LAST),
        At::Next(_) | At::AgeMs(_) => frame.put_u16(offset_type::NEXT),
        At::Offset(offset) => frame.put_u16(offset_type::OFFSET).put_u64(offset),
        At::TimeMs(time_ms) => frame.put_u16(offset_type::TIMESTAMP).put_u64(time_ms),
    }
}

/// Appends Publish with these publishing ids and entries.
pub fn put_publish<E: AsRef<[u8]>>(
    out: &mut BytesMut,
    publisher: u8,
    entries: impl IntoIterator<Item = (u64, E)>,
) {
    FrameWriter::new(out, key::PUBLISH, 1)
        .put_u8(publisher)
        .put_list(entries, |frame, (id, entry)| {
            frame.put_u64(id).put_raw(entry.as_ref())
        });
}

/// Builds the Publish entry for an AMQP 1.0 message that consists only of this body. The body is at
/// the very end of the entry.
pub fn encode_entry(body: &[u8]) -> Vec<u8> {
    let len = body.len() as u32;
    [
        &(len + 8).to_be_bytes()[..],
        &DATA_SECTION_PREFIX,
        &len.to_be_bytes(),
        body,
    ]
    .concat()
}

/// Returns the body of a message that [`encode_entry`] has built, or `None` if the message does not
/// begin with such a data section.
#[inline]
pub fn message_body(message: &[u8]) -> Option<&[u8]> {
    message.strip_prefix(&DATA_SECTION_PREFIX)?.get(4..)
}

/// Builds an uncompressed sub-entry: a batch of these entries that is published under one id.
pub fn encode_sub_entry(entries: &[Vec<u8>]) -> Vec<u8> {
    let data = entries.concat();
    let count = entries.len() as u16;
    let len = (data.len() as u32).to_be_bytes();
    [
        &[SUB_ENTRY_FLAG][..],
        &count.to_be_bytes(),
        &len,
        &len,
        &data,
    ]
    .concat()
}
