//! Reads and writes the elementary types: bits, big-endian integers, and strings with a length
//! prefix.

use bytes::{Bytes, BytesMut};
use warren_proto::buffer::Append;

use super::short_str::{self, LEN_MAX, ShortStr};

/// A decoding error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("it ends too early")]
    Truncated,
    #[error("bytes are left over after its last field")]
    Trailing,
    #[error("Malformed UTF-8 in shortstr")]
    MalformedUtf8,
    #[error("unknown field type {0}")]
    UnknownFieldType(u8),
    #[error("tables are nested more than {} deep", super::table::DEPTH_MAX)]
    TooDeep,
    #[error("a table has more than {} values", super::table::VALUES_MAX)]
    TooManyValues,
    #[error("unknown property flags")]
    UnknownFlags,
}

impl From<short_str::Error> for Error {
    fn from(_: short_str::Error) -> Self {
        // A one-octet length cannot exceed a short string's 255 bytes, so the error must be invalid
        // UTF-8.
        Self::MalformedUtf8
    }
}

/// A position in a buffer. Each read checks what is left first.
pub struct Reader<'a> {
    source: &'a Bytes,
    at: usize,
    /// The offset at which reading must stop, exclusive; at most `source.len()`.
    end: usize,
    bits: u8,
    /// The next bit's mask; 0 if the next bit starts a new octet.
    bit: u8,
    pub(super) limits_tables: bool,
}

impl<'a> Reader<'a> {
    #[inline]
    pub fn new(source: &'a Bytes) -> Self {
        Self {
            source,
            at: 0,
            end: source.len(),
            bits: 0,
            bit: 0,
            limits_tables: false,
        }
    }

    /// A reader that gives up on a table after [`VALUES_MAX`](super::table::VALUES_MAX) values.
    pub fn limited(source: &'a Bytes) -> Self {
        Self {
            limits_tables: true,
            ..Self::new(source)
        }
    }

    #[inline]
    pub fn at(&self) -> usize {
        self.at
    }

    #[inline]
    pub fn is_at_end(&self) -> bool {
        self.at == self.end
    }

    #[inline]
    pub fn finish(&self) -> Result<(), Error> {
        if self.is_at_end() {
            Ok(())
        } else {
            Err(Error::Trailing)
        }
    }

    /// Skips the next `len` bytes and returns the offset at which they start.
    #[inline]
    pub fn skip(&mut self, len: usize) -> Result<usize, Error> {
        self.bit = 0;
        if len > self.end - self.at {
            return Err(Error::Truncated);
        }
        let start = self.at;
        self.at += len;
        Ok(start)
    }

    #[inline]
    fn array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        let start = self.skip(N)?;
        let mut array = [0; N];
        array.copy_from_slice(&self.source[start..start + N]);
        Ok(array)
    }

    #[inline]
    pub fn octet(&mut self) -> Result<u8, Error> {
        self.array().map(u8::from_be_bytes)
    }

    #[inline]
    pub fn short(&mut self) -> Result<u16, Error> {
        self.array().map(u16::from_be_bytes)
    }

    #[inline]
    pub fn long(&mut self) -> Result<u32, Error> {
        self.array().map(u32::from_be_bytes)
    }

    #[inline]
    pub fn long_long(&mut self) -> Result<u64, Error> {
        self.array().map(u64::from_be_bytes)
    }

    /// Reads one bit. Consecutive bits share an octet, the first in its lowest bit.
    #[inline]
    pub fn bit(&mut self) -> Result<bool, Error> {
        if self.bit == 0 {
            self.bits = self.octet()?;
            self.bit = 1;
        }
        let set = self.bits & self.bit != 0;
        self.bit <<= 1;
        Ok(set)
    }

    #[inline]
    fn slice(&mut self, len: usize) -> Result<Bytes, Error> {
        let start = self.skip(len)?;
        Ok(self.source.slice(start..start + len))
    }

    /// Reads a short string without validating its UTF-8.
    #[inline]
    pub fn short_bytes(&mut self) -> Result<Bytes, Error> {
        let len = self.octet()?;
        self.slice(len.into())
    }

    #[inline]
    pub fn short_str(&mut self) -> Result<ShortStr, Error> {
        Ok(ShortStr::try_from(self.short_bytes()?)?)
    }

    #[inline]
    pub fn long_str(&mut self) -> Result<Bytes, Error> {
        let len = self.long()?;
        self.slice(len as usize)
    }

    /// Skips a short string without validating its UTF-8.
    pub fn skip_short_str(&mut self) -> Result<(), Error> {
        let len = self.octet()?;
        self.skip(len.into()).map(drop)
    }

    /// Moves past a short string that must be UTF-8.
    pub fn check_short_str(&mut self) -> Result<(), Error> {
        let len = usize::from(self.octet()?);
        let start = self.skip(len)?;
        match std::str::from_utf8(&self.source[start..start + len]) {
            Ok(_) => Ok(()),
            Err(_) => Err(Error::MalformedUtf8),
        }
    }

    /// Reads a four-octet length and returns a reader for that many following bytes. `self` skips
    /// these bytes.
    pub fn nested(&mut self) -> Result<Self, Error> {
        let len = self.long()? as usize;
        let at = self.skip(len)?;
        Ok(Self {
            at,
            end: at + len,
            bits: 0,
            bit: 0,
            ..*self
        })
    }
}

/// Appends a short string. Validated names always fit; longer input is truncated so that the stream
/// stays valid.
#[inline]
pub fn put_short_bytes(out: &mut BytesMut, bytes: &[u8]) {
    let bytes = &bytes[..bytes.len().min(LEN_MAX)];
    out.put_u8(bytes.len() as u8);
    out.put_slice(bytes);
}

pub fn put_long_bytes(out: &mut BytesMut, bytes: &[u8]) {
    let len = u32::try_from(bytes.len()).expect("no string is built near four gigabytes");
    out.put_u32(len);
    out.put_slice(bytes);
}
