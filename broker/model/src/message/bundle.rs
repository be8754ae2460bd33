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
//! Integers are big-endian, and the entries are those of the protocol. So its readers get them as
//! they are, and nobody looks into a message unless a reader of another protocol asks for it.

use std::io::{BufReader, Read};
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use warren_proto::buffer::Append as _;
use warren_proto::record::{Publish, Stored};

use super::content::Content;
use super::format::{self, Head};

/// The most bytes that a sub-entry may have when it is decompressed.
pub const PLAIN_BYTES_MAX: usize = 64 << 20;
/// The highest number of a compression: 0 is none, and then come gzip, Snappy, LZ4 and Zstandard.
const COMPRESSION_MAX: u8 = 4;
/// Decompressing a byte counts as reading this many.
const DECOMPRESSION_COST: usize = 4;
const SUB_ENTRY: u8 = 0x80;
const SUB_ENTRY_HEAD_LEN: usize = 11;

/// One message, or a sub-entry with several.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Entry<'a> {
    /// With its length, or with the head of a sub-entry.
    pub encoded: &'a [u8],
    /// How many offsets it takes.
    pub messages: u32,
    /// Empty: none.
    pub filter_value: &'a [u8],
}

impl<'a> Entry<'a> {
    /// Takes an entry without a filter value from the start of `rest`. `None` if that ends too
    /// early.
    #[inline]
    pub fn take(rest: &mut &'a [u8]) -> Option<Self> {
        let (messages, len) = match **rest {
            [SUB_ENTRY..=u8::MAX, high, low, _, _, _, _, a, b, c, d, ..] => (
                u16::from_be_bytes([high, low]).into(),
                SUB_ENTRY_HEAD_LEN + u32::from_be_bytes([a, b, c, d]) as usize,
            ),
            [a @ 0..SUB_ENTRY, b, c, d, ..] => (1, 4 + u32::from_be_bytes([a, b, c, d]) as usize),
            _ => return None,
        };
        Some(Self {
            encoded: rest.split_off(..len)?,
            messages,
            filter_value: &[],
        })
    }

    /// Of a sub-entry: its compression, and the size that it claims to have without that.
    #[inline]
    fn sub_entry(&self) -> Option<(u8, usize)> {
        let [first @ SUB_ENTRY..=u8::MAX, _, _, a, b, c, d, ..] = *self.encoded else {
            return None;
        };
        Some(((first >> 4) & 7, u32::from_be_bytes([a, b, c, d]) as usize))
    }

    /// Why a sub-entry cannot be accepted.
    #[inline]
    pub fn check(&self, plain_bytes_max: usize) -> Result<(), &'static str> {
        match self.sub_entry() {
            Some(_) if self.messages == 0 => Err("a sub-entry has no messages"),
            Some((compression, _)) if compression > COMPRESSION_MAX => {
                Err("a sub-entry has an unknown compression")
            }
            Some((_, plain_len)) if plain_len > plain_bytes_max => {
                Err("a sub-entry is too large when it is decompressed")
            }
            _ => Ok(()),
        }
    }

    /// The messages of a sub-entry. One whose data are not what its head says has them as its only
    /// message.
    fn unpack(&self, (compression, plain_len): (u8, usize)) -> Vec<Bytes> {
        let data = &self.encoded[SUB_ENTRY_HEAD_LEN..];
        let unpacked = decoder(compression, data).and_then(|decoder| {
            let mut plain = BufReader::new(decoder.take(plain_len.min(PLAIN_BYTES_MAX) as u64));
            (0..self.messages)
                .map(|_| read_message(&mut plain))
                .collect()
        });
        unpacked.unwrap_or_else(|| vec![Bytes::copy_from_slice(data)])
    }
}

/// `None` if the data are damaged.
fn decoder(compression: u8, data: &[u8]) -> Option<Box<dyn Read + '_>> {
    Some(match compression {
        0 => Box::new(data),
        1 => Box::new(flate2::bufread::MultiGzDecoder::new(data)),
        2 => Box::new(snap::read::FrameDecoder::new(data)),
        3 => Box::new(lz4_flex::frame::FrameDecoder::new(data)),
        _ => Box::new(ruzstd::decoding::StreamingDecoder::new(data).ok()?),
    })
}

fn read_message(plain: &mut impl Read) -> Option<Bytes> {
    let mut len = [0; 4];
    let mut message = Vec::new();
    plain.read_exact(&mut len).ok()?;
    let len = u32::from_be_bytes(len);
    (plain.take(len.into()).read_to_end(&mut message).ok()? == len as usize).then(|| message.into())
}

/// The entries of a bundle.
#[inline]
pub fn entries<'a>(bundle: &Stored<'a>) -> impl Iterator<Item = Entry<'a>> + use<'a> {
    let mut rest = bundle.body;
    let mut values = bundle.properties;
    std::iter::from_fn(move || {
        let len = values
            .split_off(..2)
            .map(|len| usize::from(u16::from_be_bytes([len[0], len[1]])));
        let filter_value = len
            .and_then(|len| values.split_off(..len))
            .unwrap_or_default();
        Some(Entry {
            filter_value,
            ..Entry::take(&mut rest)?
        })
    })
}

/// A bundle that is being put together.
#[derive(Debug, Default)]
pub struct Builder {
    body: BytesMut,
    filter_values: BytesMut,
    /// The number of entries after the last one with a filter value.
    unfiltered: usize,
    pub messages: u32,
}

impl Builder {
    /// Panics if the filter value has more than 65,535 bytes.
    #[inline]
    pub fn push(&mut self, entry: &Entry<'_>) {
        self.body.put_slice(entry.encoded);
        self.messages += entry.messages;
        if entry.filter_value.is_empty() {
            return self.unfiltered += 1;
        }
        let len =
            u16::try_from(entry.filter_value.len()).expect("the protocol's strings are short");
        self.filter_values.resize(
            self.filter_values.len() + 2 * std::mem::take(&mut self.unfiltered),
            0,
        );
        self.filter_values.put_slice(&len.to_be_bytes());
        self.filter_values.put_slice(entry.filter_value);
    }

    #[inline]
    pub fn bytes(&self) -> usize {
        self.body.len() + self.filter_values.len()
    }

    /// The head and the body.
    pub fn finish(self) -> (Head, Bytes) {
        (
            Head::of_bundle(self.filter_values.freeze()),
            self.body.freeze(),
        )
    }
}

/// The publish payload of a bundle without the entries that have its first `messages`.
pub fn without_first(payload: &[u8], mut messages: u32) -> Bytes {
    let bundle = Stored::decode(payload).unwrap_or_default();
    let mut rest = Builder::default();
    for entry in entries(&bundle) {
        match messages.checked_sub(entry.messages) {
            Some(left) if rest.messages == 0 => messages = left,
            _ => rest.push(&entry),
        }
    }
    let (head, body) = rest.finish();
    let mut out = BytesMut::new();
    Publish {
        properties: &head.properties,
        ..bundle.with_body(&[body])
    }
    .encode(&mut out);
    out.freeze()
}

/// Appends the message in any other publish payload as an entry, in the form that a reader of AMQP
/// 1.0 gets.
pub fn put_entry(out: &mut BytesMut, payload: &Bytes) {
    let start = out.len();
    out.put_slice(&[0; 4]);
    if let Ok(content) = Content::read(payload, None) {
        let rest = content.sections(out);
        out.put_slice(&rest);
    }
    let len = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&len.to_be_bytes());
}

/// Gives a bundle's messages one by one to the readers of other protocols.
#[derive(Debug)]
pub struct Unpacker {
    payload: Bytes,
    /// For each entry: how many messages precede it, where it is in the payload, and where its
    /// filter value is.
    entries: Vec<(u32, Range<usize>, Range<usize>)>,
    /// The position of the sub-entry that was read last, and its messages.
    unpacked: Option<(usize, Vec<Bytes>)>,
    /// Its work so far, in bytes that take as long to read. The caller may reset it.
    pub cost: usize,
    /// Sub-entries that are larger without their compression are skipped.
    plain_bytes_max: usize,
}

impl Unpacker {
    pub fn new(payload: Bytes) -> Self {
        let range = |part: &[u8]| match part.as_ptr().addr().checked_sub(payload.as_ptr().addr()) {
            Some(start) if !part.is_empty() => start..start + part.len(),
            _ => 0..0,
        };
        let mut next = 0_u32;
        let located = entries(&Stored::decode(&payload).unwrap_or_default()).map(|entry| {
            let before = next;
            next = next.saturating_add(entry.messages);
            (before, range(entry.encoded), range(entry.filter_value))
        });
        Self {
            entries: located.collect(),
            cost: payload.len(),
            payload,
            unpacked: None,
            plain_bytes_max: usize::MAX,
        }
    }

    /// The size that the compressed sub-entry with the `nth` message claims to have without its
    /// compression; otherwise 0.
    pub fn plain_bytes_around(&self, nth: u32) -> usize {
        let at = self
            .entries
            .partition_point(|(before, ..)| *before <= nth)
            .checked_sub(1);
        let entry = at.and_then(|at| Entry::take(&mut &self.payload[self.entries[at].1.clone()]));
        let compressed = entry
            .and_then(|entry| entry.sub_entry())
            .filter(|(compression, _)| *compression > 0);
        compressed.map_or(0, |(_, plain_len)| plain_len)
    }

    /// The same for the sub-entry whose messages it keeps.
    pub fn plain_bytes(&self) -> usize {
        self.unpacked
            .as_ref()
            .map_or(0, |(at, _)| self.plain_bytes_around(self.entries[*at].0))
    }

    /// About how many bytes it holds.
    pub fn memory(&self) -> usize {
        let messages = self
            .unpacked
            .as_ref()
            .map_or(0, |(_, messages)| size_of_val(&messages[..]));
        self.payload.len() + size_of_val(&self.entries[..]) + messages + self.plain_bytes()
    }

    /// The publish payload and the filter value of the bundle's `nth` message, counted from 0. If
    /// that does not exist, the error has the next number that may.
    pub fn message(&mut self, nth: u32) -> Result<(Bytes, &[u8]), u32> {
        let at = self
            .entries
            .partition_point(|(before, ..)| *before <= nth)
            .checked_sub(1)
            .ok_or(u32::MAX)?;
        let next = self
            .entries
            .get(at + 1)
            .map_or(u32::MAX, |(before, ..)| *before);
        let (before, encoded, filter_value) = self.entries[at].clone();
        let entry = Entry::take(&mut &self.payload[encoded]).ok_or(next)?;
        let message = match entry.sub_entry() {
            None => (nth == before).then(|| self.payload.slice_ref(&entry.encoded[4..])),
            Some((_, plain_len)) if plain_len > self.plain_bytes_max => None,
            Some(head) => {
                self.unpacked.take_if(|(known, _)| *known != at);
                let (_, messages) = self.unpacked.get_or_insert_with(|| {
                    self.cost += entry.encoded.len()
                        + if head.0 == 0 {
                            0
                        } else {
                            DECOMPRESSION_COST * head.1.min(PLAIN_BYTES_MAX)
                        };
                    (at, entry.unpack(head))
                });
                let message = messages.get((nth - before) as usize).cloned();
                let len = messages.len();
                self.unpacked
                    .take_if(|_| (nth - before) as usize + 1 >= len);
                message
            }
        };
        let bundle = Stored::decode(&self.payload).map_err(|_| next)?;
        Ok((
            format::unbundled(&bundle, &message.ok_or(next)?),
            &self.payload[filter_value],
        ))
    }
}

/// The messages in a publish payload from its `nth` on, each as a publish payload with its number
/// and its [`Unpacker::cost`]. Sub-entries that have more than `plain_bytes_max` without their
/// compression are skipped.
pub fn messages(
    payload: Bytes,
    mut nth: u32,
    plain_bytes_max: usize,
) -> impl Iterator<Item = (u32, Bytes, usize)> {
    let mut unpacker = format::is_bundle(&payload).then(|| Unpacker {
        plain_bytes_max,
        cost: 0,
        ..Unpacker::new(payload.clone())
    });
    let single = (unpacker.is_none() && nth == 0).then_some((0, payload, 0));
    single.into_iter().chain(std::iter::from_fn(move || {
        let unpacker = unpacker.as_mut()?;
        while nth < u32::MAX {
            match unpacker.message(nth) {
                Ok((message, _)) => {
                    nth += 1;
                    return Some((nth - 1, message, std::mem::take(&mut unpacker.cost)));
                }
                Err(next) => nth = next,
            }
        }
        None
    }))
}

#[cfg(test)]
mod tests;
