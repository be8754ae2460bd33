//! The client side of the stream protocol's codec, for the load generator and the tests.
//!
//! An *entry* is one encoded message with its length. A *sub-entry* is a batch of entries under one
//! publishing id.

use bytes::{Buf as _, Bytes, BytesMut};
use warren_model::message::bundle::Entry;
pub use warren_proto::queue::stream_from::At;

use crate::codec::{
    Code, ENTRY_SIZE_FIELD_LEN, Flaw, Reader, SIZE_FIELD_LEN, Writer, key, offset_type,
};

/// The correlation id of all requests: a client tells the responses apart by their keys.
const CORRELATION: u32 = 1;
/// The descriptor of AMQP 1.0's data section, and the constructor of a binary with a length of 32
/// bits.
const DATA_SECTION_PREFIX: [u8; 4] = [0, 0x53, 0x75, 0xb0];
/// The bit in an entry's first byte that marks a sub-entry, which holds several messages.
const SUB_ENTRY_FLAG: u8 = 0x80;
/// The length of what precedes a sub-entry's messages: its type, their number and two lengths.
const SUB_ENTRY_HEAD_LEN: usize = 11;

/// A frame from the broker.
#[derive(Debug, PartialEq)]
pub enum Incoming {
    /// A response: the request's key, the code, and the fields after the code. The response to
    /// Metadata has no code on the wire, and is given [`Code::Ok`].
    Response(u16, u16, Bytes),
    Tune,
    Heartbeat,
    /// The broker closes the connection, with this code and this reason.
    Close(u16, String),
    /// PublishConfirm or PublishError: the publisher's id, and publishing ids with their codes.
    Outcomes(u8, Vec<(u64, u16)>),
    Chunk(Chunk),
    /// The broker has refused a Credit: the subscription's id and the code.
    CreditRefused(u8, u16),
    /// The broker has ended the client's publishers and subscriptions of this stream.
    MetadataUpdate(String),
    ConsumerUpdate {
        correlation: u32,
        subscription: u8,
        is_active: bool,
    },
}

/// The content of a Deliver frame: consecutive messages of a stream, from the offset `first` on.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Chunk {
    pub subscription: u8,
    pub first: u64,
    pub messages: u32,
    pub time_ms: u64,
    pub entries: Bytes,
}

impl Incoming {
    /// Takes the next frame from `input`, if that is complete.
    pub fn take(input: &mut BytesMut) -> Result<Option<Self>, Flaw> {
        let Ok(len) = Reader(input).u32() else {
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
    fn decode(frame: &Bytes) -> Result<Self, Flaw> {
        const CREDIT_RESPONSE: u16 = key::CREDIT | key::RESPONSE;

        let fields = &mut Reader(&frame[SIZE_FIELD_LEN..]);
        let key = fields.u16()?;
        let version = fields.u16()?;
        Ok(match key {
            key::TUNE => Self::Tune,
            key::HEARTBEAT => Self::Heartbeat,
            key::CLOSE => {
                let _correlation = fields.u32()?;
                let code = fields.u16()?;
                Self::Close(code, fields.str()?.to_owned())
            }
            key::PUBLISH_CONFIRM | key::PUBLISH_ERROR => Self::read_outcomes(key, fields)?,
            key::DELIVER => Self::Chunk(Chunk::read(version, fields, frame)?),
            key::METADATA_UPDATE => {
                let _code = fields.u16()?;
                Self::MetadataUpdate(fields.str()?.to_owned())
            }
            key::CONSUMER_UPDATE => Self::ConsumerUpdate {
                correlation: fields.u32()?,
                subscription: fields.u8()?,
                is_active: fields.u8()? > 0,
            },
            CREDIT_RESPONSE => {
                let code = fields.u16()?;
                Self::CreditRefused(fields.u8()?, code)
            }
            _ => {
                let request_key = key & !key::RESPONSE;
                let _correlation = fields.u32()?;
                let code = if request_key == key::METADATA {
                    Code::Ok as u16
                } else {
                    fields.u16()?
                };
                Self::Response(request_key, code, frame.slice_ref(fields.0))
            }
        })
    }

    /// Reads the fields of PublishConfirm or PublishError, as `key` says.
    fn read_outcomes(key: u16, fields: &mut Reader<'_>) -> Result<Self, Flaw> {
        let publisher = fields.u8()?;
        let count = fields.u32()?;

        let mut outcomes = Vec::new();
        for _ in 0..count {
            let publishing_id = fields.u64()?;
            let code = if key == key::PUBLISH_ERROR {
                fields.u16()?
            } else {
                Code::Ok as u16
            };
            outcomes.push((publishing_id, code));
        }
        Ok(Self::Outcomes(publisher, outcomes))
    }
}

impl Chunk {
    /// Reads the `fields` of a Deliver, which are part of `frame`, and verifies the checksum.
    fn read(version: u16, fields: &mut Reader<'_>, frame: &Bytes) -> Result<Self, Flaw> {
        let subscription = fields.u8()?;
        if version > 1 {
            fields.u64()?;
        }
        let _type_and_entries = fields.u32()?;
        let messages = fields.u32()?;
        let time_ms = fields.u64()?;
        let _epoch = fields.u64()?;
        let first = fields.u64()?;
        let crc = fields.u32()?;
        let len = fields.u32()?;
        let _trailer = fields.u64()?;
        let entries = fields
            .0
            .get(..len as usize)
            .filter(|entries| crc32fast::hash(entries) == crc);
        Ok(Self {
            subscription,
            first,
            messages,
            time_ms,
            entries: frame.slice_ref(entries.ok_or(Flaw::Checksum)?),
        })
    }

    /// Passes the next message to `take`, with its offset. Returns false if none is left. A
    /// sub-entry must not be compressed.
    #[inline]
    pub fn next(&mut self, take: impl FnOnce(u64, &[u8])) -> bool {
        // Without compression, ordinary entries follow the head of a sub-entry.
        let is_sub_entry = self
            .entries
            .first()
            .is_some_and(|byte| byte & SUB_ENTRY_FLAG != 0);
        if is_sub_entry {
            self.entries
                .advance(SUB_ENTRY_HEAD_LEN.min(self.entries.len()));
        }
        let Some(entry) = Entry::take(&mut &self.entries[..]) else {
            return false;
        };
        take(self.first, &entry.encoded[ENTRY_SIZE_FIELD_LEN..]);
        let len = entry.encoded.len();
        self.entries.advance(len);
        self.first += 1;
        true
    }
}

/// Begins a request. The caller adds its fields.
pub fn request(out: &mut BytesMut, key: u16) -> Writer<'_> {
    let mut request = Writer::new(out, key, 1);
    request.u32(CORRELATION);
    request
}

/// Appends the requests that log in: PeerProperties, SaslHandshake and SaslAuthenticate. After
/// their responses, the broker sends [`Incoming::Tune`].
pub fn log_in(out: &mut BytesMut, user: &str, password: &str) {
    request(out, key::PEER_PROPERTIES).map([("product", "Warren")]);
    request(out, key::SASL_HANDSHAKE);
    let response = format!("\0{user}\0{password}");
    request(out, key::SASL_AUTHENTICATE)
        .str("PLAIN")
        .u32(response.len() as u32)
        .raw(response.as_bytes());
}

/// Appends the answer to Tune, which turns heartbeats off, and then the Open request for `vhost`.
pub fn open(out: &mut BytesMut, frame_max: u32, vhost: &str) {
    Writer::new(out, key::TUNE, 1).u32(frame_max).u32(0);
    request(out, key::OPEN).str(vhost);
}

pub fn subscribe(
    out: &mut BytesMut,
    id: u8,
    stream: &str,
    (start, credit): (At, u16),
    properties: &[(&str, &str)],
) {
    put_start(request(out, key::SUBSCRIBE).u8(id).str(stream), start)
        .u16(credit)
        .map(properties.iter().copied());
}

pub fn credit(out: &mut BytesMut, subscription: u8, credit: u16) {
    Writer::new(out, key::CREDIT, 1)
        .u8(subscription)
        .u16(credit);
}

pub fn store_offset(out: &mut BytesMut, name: &str, stream: &str, offset: u64) {
    Writer::new(out, key::STORE_OFFSET, 1)
        .str(name)
        .str(stream)
        .u64(offset);
}

/// Appends the response to a ConsumerUpdate, which says where the subscription is to start.
pub fn updated(out: &mut BytesMut, correlation: u32, start: At) {
    let mut frame = Writer::new(out, key::CONSUMER_UPDATE | key::RESPONSE, 1);
    frame.u32(correlation).u16(Code::Ok as u16);
    put_start(&mut frame, start);
}

/// Appends an offset specification to a frame. The protocol cannot express a start by age, so
/// `At::AgeMs` is sent as `next`.
pub fn put_start<'a, 'b>(frame: &'a mut Writer<'b>, start: At) -> &'a mut Writer<'b> {
    match start {
        At::First(_) => frame.u16(offset_type::FIRST),
        At::Last(_) => frame.u16(offset_type::LAST),
        At::Next(_) | At::AgeMs(_) => frame.u16(offset_type::NEXT),
        At::Offset(offset) => frame.u16(offset_type::OFFSET).u64(offset),
        At::TimeMs(time_ms) => frame.u16(offset_type::TIMESTAMP).u64(time_ms),
    }
}

/// Appends Publish with these publishing ids and entries.
pub fn publish<E: AsRef<[u8]>>(
    out: &mut BytesMut,
    publisher: u8,
    entries: impl IntoIterator<Item = (u64, E)>,
) {
    Writer::new(out, key::PUBLISH, 1)
        .u8(publisher)
        .list(entries, |frame, (id, entry)| {
            frame.u64(id).raw(entry.as_ref())
        });
}

/// Builds the Publish entry for an AMQP 1.0 message that consists only of this body. The body is at
/// the very end of the entry.
pub fn entry(body: &[u8]) -> Vec<u8> {
    let len = body.len() as u32;
    [
        &(len + 8).to_be_bytes()[..],
        &DATA_SECTION_PREFIX,
        &len.to_be_bytes(),
        body,
    ]
    .concat()
}

/// Returns the body of a message that [`entry`] has built, or `None` if the message does not begin
/// with such a data section.
#[inline]
pub fn body(message: &[u8]) -> Option<&[u8]> {
    message.strip_prefix(&DATA_SECTION_PREFIX)?.get(4..)
}

/// Builds an uncompressed sub-entry: a batch of these entries that is published under one id.
pub fn sub_entry(entries: &[Vec<u8>]) -> Vec<u8> {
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
