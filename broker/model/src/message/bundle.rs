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
use warren_proto::record::{Publish, Stored};

use super::content::Content;
use super::format::{self, Head};

/// The most bytes that a sub-entry may have when it is decompressed.
pub const PLAIN_BYTES_MAX: usize = 64 << 20;

/// The codes of a sub-entry's compression.
mod compression {
    pub(super) const NONE: u8 = 0;
    pub(super) const GZIP: u8 = 1;
    pub(super) const SNAPPY: u8 = 2;
    pub(super) const LZ4: u8 = 3;
    /// The highest valid code.
    pub(super) const ZSTANDARD: u8 = 4;
}

/// In the count of an unpacker's work, decompressing one byte costs as much as reading this many
/// bytes.
const DECOMPRESSION_COST: usize = 4;
/// This bit of an entry's first byte marks a sub-entry.
const SUB_ENTRY: u8 = 0x80;
/// The bytes of a sub-entry that precede its data.
const SUB_ENTRY_HEAD_LEN: usize = 11;
/// The bytes of the length that precedes a single message.
const MESSAGE_HEAD_LEN: usize = 4;
/// The bytes of the length that precedes a filter value.
const FILTER_HEAD_LEN: usize = 2;

/// An element of a bundle: one message, or a sub-entry with several.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Entry<'a> {
    /// The entry's bytes, including its length prefix or its sub-entry head.
    pub encoded: &'a [u8],
    /// The number of messages in the entry. Each takes one offset of the stream.
    pub messages: u32,
    /// The value by which consumers can filter the entry; empty if it has none.
    pub filter_value: &'a [u8],
}

/// What the head of a sub-entry says about its data.
#[derive(Clone, Copy)]
struct SubEntryHead {
    /// One of the codes in [`compression`], unless the publisher has sent an invalid one.
    compression: u8,
    /// The size that the data claim to have when they are decompressed.
    plain_len: usize,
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
    pub fn take(input: &mut &'a [u8]) -> Option<Self> {
        let is_sub_entry = input.first()? & SUB_ENTRY != 0;
        let (messages, len) = if is_sub_entry {
            let [_, count_high, count_low, _, _, _, _, data_len @ ..] =
                *input.first_chunk::<SUB_ENTRY_HEAD_LEN>()?;
            let count = u16::from_be_bytes([count_high, count_low]);
            (
                count.into(),
                SUB_ENTRY_HEAD_LEN + u32::from_be_bytes(data_len) as usize,
            )
        } else {
            let message_len = u32::from_be_bytes(*input.first_chunk()?);
            (1, MESSAGE_HEAD_LEN + message_len as usize)
        };

        Some(Self {
            encoded: input.split_off(..len)?,
            messages,
            filter_value: &[],
        })
    }

    /// Decodes the head of a sub-entry. Returns `None` if the entry is a single message.
    #[inline]
    fn sub_entry_head(&self) -> Option<SubEntryHead> {
        let [first_byte, _, _, plain_len @ ..] = *self.encoded.first_chunk::<7>()?;
        if first_byte & SUB_ENTRY == 0 {
            return None;
        }
        Some(SubEntryHead {
            compression: (first_byte >> 4) & 0b111,
            plain_len: u32::from_be_bytes(plain_len) as usize,
        })
    }

    /// Checks an entry from a publisher. A single message always passes.
    ///
    /// # Errors
    ///
    /// If a sub-entry is empty, has an unknown compression, or claims to have more than
    /// `plain_bytes_max` bytes when it is decompressed.
    #[inline]
    pub fn check(&self, plain_bytes_max: usize) -> Result<(), SubEntryError> {
        let Some(head) = self.sub_entry_head() else {
            return Ok(());
        };
        if self.messages == 0 {
            Err(SubEntryError::Empty)
        } else if head.compression > compression::ZSTANDARD {
            Err(SubEntryError::UnknownCompression)
        } else if head.plain_len > plain_bytes_max {
            Err(SubEntryError::TooLarge)
        } else {
            Ok(())
        }
    }

    /// Decompresses a sub-entry and splits it into its messages. If the data are damaged or do not
    /// match `head`, the raw data are returned as the only message.
    fn unpack(&self, head: SubEntryHead) -> Vec<Bytes> {
        let data = &self.encoded[SUB_ENTRY_HEAD_LEN..];
        let messages = decoder(head.compression, data).and_then(|decoder| {
            let plain_len = head.plain_len.min(PLAIN_BYTES_MAX);
            let mut plain = BufReader::new(decoder.take(plain_len as u64));
            read_messages(&mut plain, self.messages)
        });
        messages.unwrap_or_else(|| vec![Bytes::copy_from_slice(data)])
    }
}

/// Creates a reader that decompresses `data` with the compression `code`. Returns `None` if the
/// beginning of the data is damaged.
fn decoder(code: u8, data: &[u8]) -> Option<Box<dyn Read + '_>> {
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
        let mut prefix = [0; MESSAGE_HEAD_LEN];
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
pub fn entries<'a>(bundle: &Stored<'a>) -> impl Iterator<Item = Entry<'a>> + use<'a> {
    let mut body = bundle.body;
    let mut filter_values = bundle.properties;
    std::iter::from_fn(move || {
        let filter_value = take_filter_value(&mut filter_values).unwrap_or_default();
        Some(Entry {
            filter_value,
            ..Entry::take(&mut body)?
        })
    })
}

/// Takes one filter value with its length off the front of `input`.
#[inline]
fn take_filter_value<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let prefix = input.split_off(..FILTER_HEAD_LEN)?;
    let len = u16::from_be_bytes([prefix[0], prefix[1]]);
    input.split_off(..usize::from(len))
}

/// Builds a bundle from entries.
#[derive(Debug, Default)]
pub struct Builder {
    body: BytesMut,
    filter_values: BytesMut,
    /// The number of entries after the last one with a filter value.
    trailing_unfiltered: usize,
    /// The number of messages in all entries so far.
    pub messages: u32,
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
        self.messages += entry.messages;
        if entry.filter_value.is_empty() {
            self.trailing_unfiltered += 1;
            return;
        }

        // Filter values are matched with entries by position. So first write an empty value, a
        // length of 0, for each of the preceding entries that had none.
        let padded_len = self.filter_values.len() + FILTER_HEAD_LEN * self.trailing_unfiltered;
        self.filter_values.resize(padded_len, 0);
        self.trailing_unfiltered = 0;

        let len =
            u16::try_from(entry.filter_value.len()).expect("the protocol's strings are short");
        self.filter_values.put_slice(&len.to_be_bytes());
        self.filter_values.put_slice(entry.filter_value);
    }

    /// The size of the bundle so far, in bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.body.len() + self.filter_values.len()
    }

    /// Completes the bundle, and returns the head and the body to publish.
    pub fn finish(self) -> (Head, Bytes) {
        (
            Head::from_bundle(self.filter_values.freeze()),
            self.body.freeze(),
        )
    }
}

/// Removes the first `messages` messages from a bundle's publish payload, and returns the new
/// payload. Only whole entries are removed.
pub fn without_first(payload: &[u8], messages: u32) -> Bytes {
    let bundle = Stored::decode(payload).unwrap_or_default();
    let mut left_to_skip = messages;
    let mut kept = Builder::default();
    for entry in entries(&bundle) {
        if kept.messages == 0 && entry.messages <= left_to_skip {
            left_to_skip -= entry.messages;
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
pub fn put_entry(out: &mut BytesMut, payload: &Bytes) {
    let prefix_start = out.len();
    out.put_slice(&[0; MESSAGE_HEAD_LEN]);

    let message_start = out.len();
    if let Ok(content) = Content::read(payload, None) {
        let tail = content.sections(out);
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
    entries: Vec<EntryLocation>,
    /// The sub-entry that is being read, so that it is decompressed only once.
    unpacked: Option<UnpackedSubEntry>,
    /// The work of unpacking so far, measured as the number of bytes that would take equally long
    /// to read. The caller may reset the count.
    pub cost: usize,
    /// Sub-entries that are larger than this when decompressed are skipped.
    plain_bytes_max: usize,
}

/// Where an entry is in a bundle's publish payload.
#[derive(Clone, Debug)]
struct EntryLocation {
    /// The number of the entry's first message.
    first_message: u32,
    encoded: Range<usize>,
    filter_value: Range<usize>,
}

/// The decompressed messages of one sub-entry.
#[derive(Debug)]
struct UnpackedSubEntry {
    /// The sub-entry's index in [`Unpacker::entries`].
    index: usize,
    messages: Vec<Bytes>,
}

impl Unpacker {
    /// Indexes the entries of a bundle's publish payload. A malformed payload has none.
    pub fn new(payload: Bytes) -> Self {
        let mut locations = Vec::new();
        let mut first_message = 0_u32;
        for entry in entries(&Stored::decode(&payload).unwrap_or_default()) {
            locations.push(EntryLocation {
                first_message,
                encoded: range_within(&payload, entry.encoded),
                filter_value: range_within(&payload, entry.filter_value),
            });
            first_message = first_message.saturating_add(entry.messages);
        }

        Self {
            entries: locations,
            cost: payload.len(),
            payload,
            unpacked: None,
            plain_bytes_max: usize::MAX,
        }
    }

    /// The index of the last entry that begins at or before message `nth`.
    fn entry_index(&self, nth: u32) -> Option<usize> {
        self.entries
            .partition_point(|entry| entry.first_message <= nth)
            .checked_sub(1)
    }

    /// The decompressed size that the publisher claims for the sub-entry that holds message `nth`;
    /// 0 if that message is not compressed.
    pub fn plain_bytes_around(&self, nth: u32) -> usize {
        let Some(index) = self.entry_index(nth) else {
            return 0;
        };
        let mut encoded = &self.payload[self.entries[index].encoded.clone()];
        match Entry::take(&mut encoded).and_then(|entry| entry.sub_entry_head()) {
            Some(head) if head.compression != compression::NONE => head.plain_len,
            _ => 0,
        }
    }

    /// The claimed size of the decompressed sub-entry that the unpacker currently holds; 0 if it
    /// holds none.
    pub fn plain_bytes(&self) -> usize {
        match &self.unpacked {
            Some(unpacked) => self.plain_bytes_around(self.entries[unpacked.index].first_message),
            None => 0,
        }
    }

    /// The approximate memory of the unpacker in bytes, including the payload.
    pub fn memory(&self) -> usize {
        let message_list_bytes = self
            .unpacked
            .as_ref()
            .map_or(0, |unpacked| size_of_val(&unpacked.messages[..]));
        self.payload.len()
            + size_of_val(&self.entries[..])
            + message_list_bytes
            + self.plain_bytes()
    }

    /// Returns the publish payload and the filter value of message `nth`.
    ///
    /// # Errors
    ///
    /// If the message does not exist or is skipped, returns the message number at which to try
    /// again. That is the number of the next entry's first message, or `u32::MAX` after the last
    /// entry.
    pub fn message(&mut self, nth: u32) -> Result<(Bytes, &[u8]), u32> {
        let index = self.entry_index(nth).ok_or(u32::MAX)?;
        let next_entry = self.entries.get(index + 1);
        let retry_at = next_entry.map_or(u32::MAX, |entry| entry.first_message);

        let message = self.extract(index, nth).ok_or(retry_at)?;
        let bundle = Stored::decode(&self.payload).map_err(|_| retry_at)?;
        let filter_value = &self.payload[self.entries[index].filter_value.clone()];
        Ok((format::unbundled(&bundle, &message), filter_value))
    }

    /// The bytes of message `nth`, from the entry at `index`. Decompresses the entry if necessary.
    /// Returns `None` if it has no such message, or is too large.
    fn extract(&mut self, index: usize, nth: u32) -> Option<Bytes> {
        let location = &self.entries[index];
        let position = (nth - location.first_message) as usize;
        let entry = Entry::take(&mut &self.payload[location.encoded.clone()])?;
        let Some(head) = entry.sub_entry_head() else {
            let message = &entry.encoded[MESSAGE_HEAD_LEN..];
            return (position == 0).then(|| self.payload.slice_ref(message));
        };
        if head.plain_len > self.plain_bytes_max {
            return None;
        }

        // Another sub-entry's messages are freed before this one's are decompressed.
        let cached = self
            .unpacked
            .take()
            .filter(|unpacked| unpacked.index == index);
        let messages = if let Some(unpacked) = cached {
            unpacked.messages
        } else {
            self.cost += entry.encoded.len();
            if head.compression != compression::NONE {
                self.cost += DECOMPRESSION_COST * head.plain_len.min(PLAIN_BYTES_MAX);
            }
            entry.unpack(head)
        };

        let message = messages.get(position).cloned();
        let has_more = position + 1 < messages.len();
        if has_more {
            self.unpacked = Some(UnpackedSubEntry { index, messages });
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

/// One message of a publish payload, as [`messages`] returns it.
#[derive(Debug)]
pub struct UnbundledMessage {
    /// The message's number within its bundle, from 0.
    pub nth: u32,
    /// A publish payload with only this message.
    pub payload: Bytes,
    /// The work of extracting the message, in the unit of [`Unpacker::cost`].
    pub cost: usize,
}

/// Iterates over the messages of any publish payload, from number `nth` on. A payload that is not
/// a bundle has one message. Sub-entries with more than `plain_bytes_max` decompressed bytes are
/// skipped.
pub fn messages(
    payload: Bytes,
    mut nth: u32,
    plain_bytes_max: usize,
) -> impl Iterator<Item = UnbundledMessage> {
    let mut unpacker = None;
    let mut single_message = None;
    if format::is_bundle(&payload) {
        unpacker = Some(Unpacker {
            plain_bytes_max,
            cost: 0,
            ..Unpacker::new(payload)
        });
    } else if nth == 0 {
        single_message = Some(UnbundledMessage {
            nth,
            payload,
            cost: 0,
        });
    }

    std::iter::from_fn(move || {
        let Some(unpacker) = &mut unpacker else {
            return single_message.take();
        };
        while nth < u32::MAX {
            match unpacker.message(nth) {
                Ok((payload, _)) => {
                    let cost = std::mem::take(&mut unpacker.cost);
                    let message = UnbundledMessage { nth, payload, cost };
                    nth += 1;
                    return Some(message);
                }
                Err(retry_at) => nth = retry_at,
            }
        }
        None
    })
}

#[cfg(test)]
mod tests;
