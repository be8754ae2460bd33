//! Bundles: the messages that a publisher of the stream protocol sends together, in one publish
//! payload.
//!
//! ```text
//! properties = (len:u16 filter-value)*                 one for each entry, as far as the last entry that has one
//! body       = entry*
//! entry      = len:u32 message                                                     its first bit is 0
//!            | 1:u1 compression:u3 0:u4 messages:u16 plain_len:u32 len:u32 data    a sub-entry
//! data       = (len:u32 message)*                                                  compressed
//! ```
//!
//! Integers are big-endian, and the entries are encoded as in the stream protocol. So consumers of
//! that protocol get the entries unchanged, and a message is only decoded if a consumer of another
//! protocol asks for it.
//!
//! A *publish payload* is the encoded record that a queue stores for one publish. An *entry* here
//! is an element of a bundle, not of the Raft log. A *sub-entry* is the stream protocol's term for
//! an entry with a batch of messages, which may be compressed.

use std::io::{BufReader, Read};
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use warren_proto::buffer::Append as _;
use warren_proto::record::{Publish, StoredMessage};

use super::content::DeliveryContent;
use super::format::{self, MessageHead};

/// The most bytes that a sub-entry may have when it is decompressed.
pub const DECOMPRESSED_BYTES_MAX: usize = 64 << 20;

/// The codes of a sub-entry's compression.
mod compression {
    pub(super) const NONE: u8 = 0;
    pub(super) const GZIP: u8 = 1;
    pub(super) const SNAPPY: u8 = 2;
    pub(super) const LZ4: u8 = 3;
    /// The highest valid code.
    pub(super) const ZSTANDARD: u8 = 4;
}

/// When the cost of unpacking a bundle is counted, decompressing one byte costs as much as reading
/// this many bytes.
const DECOMPRESSION_COST_PER_BYTE: usize = 4;
/// This bit of an entry's first byte marks a sub-entry.
const SUB_ENTRY_FLAG: u8 = 0x80;
/// The bytes of a sub-entry that precede its data.
const SUB_ENTRY_HEAD_LEN: usize = 11;
/// The bytes of the length that precedes a single message.
const MESSAGE_LENGTH_PREFIX_LEN: usize = 4;
/// The bytes of the length that precedes a filter value.
const FILTER_LENGTH_PREFIX_LEN: usize = 2;

/// An element of a bundle: one message, or a sub-entry with several.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Entry<'a> {
    /// The entry's bytes, including its length prefix or its sub-entry head.
    pub encoded: &'a [u8],
    /// The number of messages in the entry. Each takes one offset of the stream.
    pub message_count: u32,
    /// The value by which consumers can filter the entry; empty if it has none.
    pub filter_value: &'a [u8],
}

/// What the head of a sub-entry says about its data.
#[derive(Clone, Copy)]
struct SubEntryHead {
    /// One of the codes in [`compression`], unless the publisher has sent an invalid one.
    compression: u8,
    /// The size that the data claim to have when they are decompressed.
    decompressed_len: usize,
}

/// Why a publisher's sub-entry is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubEntryError {
    /// The sub-entry's message count is 0.
    #[error("a sub-entry has no messages")]
    Empty,
    /// The code of the compression is not assigned.
    #[error("a sub-entry has an unknown compression")]
    UnknownCompression,
    /// The decompressed size is above the limit.
    #[error("a sub-entry is too large when it is decompressed")]
    TooLarge,
}

impl<'a> Entry<'a> {
    /// Takes one entry off the front of `input`; the result has no filter value. Returns `None` if
    /// `input` ends too early.
    #[inline]
    pub fn take_from(input: &mut &'a [u8]) -> Option<Self> {
        let is_sub_entry = input.first()? & SUB_ENTRY_FLAG != 0;
        let (message_count, len) = if is_sub_entry {
            let [_, count_high, count_low, _, _, _, _, data_len @ ..] =
                *input.first_chunk::<SUB_ENTRY_HEAD_LEN>()?;
            let count = u16::from_be_bytes([count_high, count_low]);
            (
                count.into(),
                SUB_ENTRY_HEAD_LEN + u32::from_be_bytes(data_len) as usize,
            )
        } else {
            let message_len = u32::from_be_bytes(*input.first_chunk()?);
            (1, MESSAGE_LENGTH_PREFIX_LEN + message_len as usize)
        };

        Some(Self {
            encoded: input.split_off(..len)?,
            message_count,
            filter_value: &[],
        })
    }

    /// Decodes the head of a sub-entry. Returns `None` if the entry is a single message.
    #[inline]
    fn sub_entry_head(&self) -> Option<SubEntryHead> {
        let [first_byte, _, _, plain_len @ ..] = *self.encoded.first_chunk::<7>()?;
        if first_byte & SUB_ENTRY_FLAG == 0 {
            return None;
        }
        Some(SubEntryHead {
            compression: (first_byte >> 4) & 0b111,
            decompressed_len: u32::from_be_bytes(plain_len) as usize,
        })
    }

    /// Checks an entry from a publisher. A single message always passes.
    ///
    /// # Errors
    ///
    /// If a sub-entry is empty, has an unknown compression, or claims to have more than
    /// `plain_bytes_max` bytes when it is decompressed.
    #[inline]
    pub fn validate(&self, plain_bytes_max: usize) -> Result<(), SubEntryError> {
        let Some(head) = self.sub_entry_head() else {
            return Ok(());
        };
        if self.message_count == 0 {
            Err(SubEntryError::Empty)
        } else if head.compression > compression::ZSTANDARD {
            Err(SubEntryError::UnknownCompression)
        } else if head.decompressed_len > plain_bytes_max {
            Err(SubEntryError::TooLarge)
        } else {
            Ok(())
        }
    }

    /// Decompresses a sub-entry and splits it into its messages. If the data are damaged or do not
    /// match `head`, the raw data are returned as the only message.
    fn decompress_messages(&self, head: SubEntryHead) -> Vec<Bytes> {
        let data = &self.encoded[SUB_ENTRY_HEAD_LEN..];
        let messages = decompressing_reader(head.compression, data).and_then(|decoder| {
            let plain_len = head.decompressed_len.min(DECOMPRESSED_BYTES_MAX);
            let mut plain = BufReader::new(decoder.take(plain_len as u64));
            read_messages(&mut plain, self.message_count)
        });
        messages.unwrap_or_else(|| vec![Bytes::copy_from_slice(data)])
    }
}

/// Creates a reader that decompresses `data` with the compression `code`. Returns `None` if the
/// beginning of the data is damaged.
fn decompressing_reader(code: u8, data: &[u8]) -> Option<Box<dyn Read + '_>> {
    Some(match code {
        compression::NONE => Box::new(data),
        compression::GZIP => Box::new(flate2::bufread::MultiGzDecoder::new(data)),
        compression::SNAPPY => Box::new(snap::read::FrameDecoder::new(data)),
        compression::LZ4 => Box::new(lz4_flex::frame::FrameDecoder::new(data)),
        _ => Box::new(ruzstd::decoding::StreamingDecoder::new(data).ok()?),
    })
}

/// Reads `count` messages, each after its length. Returns `None` if the data are damaged or end too
/// early.
fn read_messages(plain: &mut impl Read, count: u32) -> Option<Vec<Bytes>> {
    let mut messages = Vec::new();
    for _ in 0..count {
        let mut prefix = [0; MESSAGE_LENGTH_PREFIX_LEN];
        plain.read_exact(&mut prefix).ok()?;
        let len = u32::from_be_bytes(prefix);

        // The buffer grows with the data, because the length is only the publisher's claim.
        let mut message = Vec::new();
        plain.take(len.into()).read_to_end(&mut message).ok()?;
        if message.len() != len as usize {
            return None;
        }
        messages.push(message.into());
    }
    Some(messages)
}

/// Iterates over the entries of a bundle, each with its filter value.
#[inline]
pub fn entries<'a>(bundle: &StoredMessage<'a>) -> impl Iterator<Item = Entry<'a>> + use<'a> {
    let mut body = bundle.body;
    let mut filter_values = bundle.properties;
    std::iter::from_fn(move || {
        let filter_value = take_filter_value(&mut filter_values).unwrap_or_default();
        Some(Entry {
            filter_value,
            ..Entry::take_from(&mut body)?
        })
    })
}

/// Takes one filter value with its length off the front of `input`.
#[inline]
fn take_filter_value<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let prefix = input.split_off(..FILTER_LENGTH_PREFIX_LEN)?;
    let len = u16::from_be_bytes([prefix[0], prefix[1]]);
    input.split_off(..usize::from(len))
}

/// Builds a bundle from entries.
#[derive(Debug, Default)]
pub struct Builder {
    body: BytesMut,
    filter_values: BytesMut,
    /// The number of entries after the last one with a filter value.
    trailing_unfiltered_count: usize,
    /// The number of messages in all entries so far.
    pub message_count: u32,
}

impl Builder {
    /// Appends an entry to the bundle.
    ///
    /// # Panics
    ///
    /// If the filter value has more than 65,535 bytes.
    #[inline]
    pub fn push(&mut self, entry: &Entry<'_>) {
        self.body.put_slice(entry.encoded);
        self.message_count += entry.message_count;
        if entry.filter_value.is_empty() {
            self.trailing_unfiltered_count += 1;
            return;
        }

        // Filter values are matched with entries by position. So first write an empty value, a
        // length of 0, for each of the preceding entries that had none.
        let padded_len =
            self.filter_values.len() + FILTER_LENGTH_PREFIX_LEN * self.trailing_unfiltered_count;
        self.filter_values.resize(padded_len, 0);
        self.trailing_unfiltered_count = 0;

        let len =
            u16::try_from(entry.filter_value.len()).expect("the protocol's strings are short");
        self.filter_values.put_slice(&len.to_be_bytes());
        self.filter_values.put_slice(entry.filter_value);
    }

    /// The size of the bundle so far, in bytes.
    #[inline]
    pub fn encoded_len(&self) -> usize {
        self.body.len() + self.filter_values.len()
    }

    /// Completes the bundle, and returns the head and the body to publish.
    pub fn finish(self) -> (MessageHead, Bytes) {
        (
            MessageHead::from_bundle(self.filter_values.freeze()),
            self.body.freeze(),
        )
    }
}

/// Removes the first `messages` messages from a bundle's publish payload, and returns the new
/// payload. Only whole entries are removed.
pub fn without_first_messages(payload: &[u8], messages: u32) -> Bytes {
    let bundle = StoredMessage::decode(payload).unwrap_or_default();
    let mut left_to_skip = messages;
    let mut kept = Builder::default();
    for entry in entries(&bundle) {
        if kept.message_count == 0 && entry.message_count <= left_to_skip {
            left_to_skip -= entry.message_count;
        } else {
            kept.push(&entry);
        }
    }

    let (head, body) = kept.finish();
    let mut out = BytesMut::new();
    Publish {
        properties: &head.properties,
        ..bundle.with_body(&[body])
    }
    .encode(&mut out);
    out.freeze()
}

/// Appends a single message as an entry of the stream protocol, converted to AMQP 1.0. `payload`
/// must not hold a bundle. If it is malformed, the entry is empty.
pub fn put_message_as_entry(out: &mut BytesMut, payload: &Bytes) {
    let prefix_start = out.len();
    out.put_slice(&[0; MESSAGE_LENGTH_PREFIX_LEN]);

    let message_start = out.len();
    if let Ok(content) = DeliveryContent::read(payload, None) {
        let tail = content.encode_sections(out);
        out.put_slice(&tail);
    }

    let len = (out.len() - message_start) as u32;
    out[prefix_start..message_start].copy_from_slice(&len.to_be_bytes());
}

/// Extracts a bundle's messages one by one, for the readers of other protocols. Messages are
/// numbered from 0 within the bundle.
#[derive(Debug)]
pub struct Unpacker {
    payload: Bytes,
    entry_locations: Vec<EntryLocation>,
    /// The sub-entry that is being read, so that it is decompressed only once.
    cached_sub_entry: Option<UnpackedSubEntry>,
    /// The work of unpacking so far, measured as the number of bytes that would take equally long
    /// to read. The caller may reset the count.
    pub cost_bytes: usize,
    /// Sub-entries that are larger than this when decompressed are skipped.
    decompressed_bytes_max: usize,
}

/// Where an entry is in a bundle's publish payload.
#[derive(Clone, Debug)]
struct EntryLocation {
    /// The number of the entry's first message.
    first_message_index: u32,
    encoded_range: Range<usize>,
    filter_value_range: Range<usize>,
}

/// The decompressed messages of one sub-entry.
#[derive(Debug)]
struct UnpackedSubEntry {
    /// The sub-entry's index in [`Unpacker::entry_locations`].
    entry_index: usize,
    messages: Vec<Bytes>,
}

impl Unpacker {
    /// Indexes the entries of a bundle's publish payload. A malformed payload has none.
    pub fn new(payload: Bytes) -> Self {
        let mut locations = Vec::new();
        let mut first_message_index = 0_u32;
        for entry in entries(&StoredMessage::decode(&payload).unwrap_or_default()) {
            locations.push(EntryLocation {
                first_message_index,
                encoded_range: range_within(&payload, entry.encoded),
                filter_value_range: range_within(&payload, entry.filter_value),
            });
            first_message_index = first_message_index.saturating_add(entry.message_count);
        }

        Self {
            entry_locations: locations,
            cost_bytes: payload.len(),
            payload,
            cached_sub_entry: None,
            decompressed_bytes_max: usize::MAX,
        }
    }

    /// The index of the last entry that begins at or before message `nth`.
    fn entry_index_of_message(&self, nth: u32) -> Option<usize> {
        self.entry_locations
            .partition_point(|entry| entry.first_message_index <= nth)
            .checked_sub(1)
    }

    /// The decompressed size that the publisher claims for the sub-entry that holds message `nth`;
    /// 0 if that message is not compressed.
    pub fn decompressed_bytes_of_entry_with(&self, nth: u32) -> usize {
        let Some(index) = self.entry_index_of_message(nth) else {
            return 0;
        };
        let mut encoded = &self.payload[self.entry_locations[index].encoded_range.clone()];
        match Entry::take_from(&mut encoded).and_then(|entry| entry.sub_entry_head()) {
            Some(head) if head.compression != compression::NONE => head.decompressed_len,
            _ => 0,
        }
    }

    /// The claimed size of the decompressed sub-entry that the unpacker currently holds; 0 if it
    /// holds none.
    pub fn cached_decompressed_bytes(&self) -> usize {
        match &self.cached_sub_entry {
            Some(unpacked) => self.decompressed_bytes_of_entry_with(
                self.entry_locations[unpacked.entry_index].first_message_index,
            ),
            None => 0,
        }
    }

    /// The approximate memory of the unpacker in bytes, including the payload.
    pub fn memory_bytes(&self) -> usize {
        let message_list_bytes = self
            .cached_sub_entry
            .as_ref()
            .map_or(0, |unpacked| size_of_val(&unpacked.messages[..]));
        self.payload.len()
            + size_of_val(&self.entry_locations[..])
            + message_list_bytes
            + self.cached_decompressed_bytes()
    }

    /// Returns the publish payload and the filter value of message `nth`.
    ///
    /// # Errors
    ///
    /// If the message does not exist or is skipped, returns the message number at which to try
    /// again. That is the number of the next entry's first message, or `u32::MAX` after the last
    /// entry.
    pub fn unpack_message(&mut self, nth: u32) -> Result<(Bytes, &[u8]), u32> {
        let index = self.entry_index_of_message(nth).ok_or(u32::MAX)?;
        let next_entry = self.entry_locations.get(index + 1);
        let retry_at = next_entry.map_or(u32::MAX, |entry| entry.first_message_index);

        let message = self.extract_message_bytes(index, nth).ok_or(retry_at)?;
        let bundle = StoredMessage::decode(&self.payload).map_err(|_| retry_at)?;
        let filter_value = &self.payload[self.entry_locations[index].filter_value_range.clone()];
        Ok((
            format::encode_unbundled_message(&bundle, &message),
            filter_value,
        ))
    }

    /// The bytes of message `nth`, from the entry at `index`. Decompresses the entry if necessary.
    /// Returns `None` if it has no such message, or is too large.
    fn extract_message_bytes(&mut self, entry_index: usize, nth: u32) -> Option<Bytes> {
        let location = &self.entry_locations[entry_index];
        let position = (nth - location.first_message_index) as usize;
        let entry = Entry::take_from(&mut &self.payload[location.encoded_range.clone()])?;
        let Some(head) = entry.sub_entry_head() else {
            let message = &entry.encoded[MESSAGE_LENGTH_PREFIX_LEN..];
            return (position == 0).then(|| self.payload.slice_ref(message));
        };
        if head.decompressed_len > self.decompressed_bytes_max {
            return None;
        }

        // Another sub-entry's messages are freed before this one's are decompressed.
        let cached = self
            .cached_sub_entry
            .take()
            .filter(|unpacked| unpacked.entry_index == entry_index);
        let messages = if let Some(unpacked) = cached {
            unpacked.messages
        } else {
            self.cost_bytes += entry.encoded.len();
            if head.compression != compression::NONE {
                self.cost_bytes +=
                    DECOMPRESSION_COST_PER_BYTE * head.decompressed_len.min(DECOMPRESSED_BYTES_MAX);
            }
            entry.decompress_messages(head)
        };

        let message = messages.get(position).cloned();
        let has_more = position + 1 < messages.len();
        if has_more {
            self.cached_sub_entry = Some(UnpackedSubEntry {
                entry_index,
                messages,
            });
        }
        message
    }
}

/// The position of `part` in `whole`, of which it must be a slice unless it is empty.
fn range_within(whole: &[u8], part: &[u8]) -> Range<usize> {
    match part.as_ptr().addr().checked_sub(whole.as_ptr().addr()) {
        Some(start) if !part.is_empty() => start..start + part.len(),
        _ => 0..0,
    }
}

/// One message of a publish payload, as [`unbundle_messages`] returns it.
#[derive(Debug)]
pub struct UnbundledMessage {
    /// The message's number within its bundle, from 0.
    pub index_in_bundle: u32,
    /// A publish payload with only this message.
    pub payload: Bytes,
    /// The work of extracting the message, in the unit of [`Unpacker::cost_bytes`].
    pub cost_bytes: usize,
}

/// Iterates over the messages of any publish payload, from number `nth` on. A payload that is not
/// a bundle has one message. Sub-entries with more than `plain_bytes_max` decompressed bytes are
/// skipped.
pub fn unbundle_messages(
    payload: Bytes,
    mut index_in_bundle: u32,
    decompressed_bytes_max: usize,
) -> impl Iterator<Item = UnbundledMessage> {
    let mut unpacker = None;
    let mut single_message = None;
    if format::is_bundle(&payload) {
        unpacker = Some(Unpacker {
            decompressed_bytes_max,
            cost_bytes: 0,
            ..Unpacker::new(payload)
        });
    } else if index_in_bundle == 0 {
        single_message = Some(UnbundledMessage {
            index_in_bundle,
            payload,
            cost_bytes: 0,
        });
    }

    std::iter::from_fn(move || {
        let Some(unpacker) = &mut unpacker else {
            return single_message.take();
        };
        while index_in_bundle < u32::MAX {
            match unpacker.unpack_message(index_in_bundle) {
                Ok((payload, _)) => {
                    let cost_bytes = std::mem::take(&mut unpacker.cost_bytes);
                    let message = UnbundledMessage {
                        index_in_bundle,
                        payload,
                        cost_bytes,
                    };
                    index_in_bundle += 1;
                    return Some(message);
                }
                Err(retry_at) => index_in_bundle = retry_at,
            }
        }
        None
    })
}

#[cfg(test)]
mod tests;
