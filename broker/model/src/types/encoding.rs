//! Reads and writes the elementary types: bits, big-endian integers, and strings with a length
//! prefix.

use bytes::{Bytes, BytesMut};
use warren_proto::buffer::Append;

use super::short_str::{self, LEN_MAX, ShortStr};

/// Why bytes cannot be decoded as properties, a field table or the fields of a method.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The input ends in the middle of a value.
    #[error("it ends too early")]
    Truncated,
    /// The input continues after its last field.
    #[error("bytes are left over after its last field")]
    TrailingBytes,
    /// A short string is not valid UTF-8.
    #[error("Malformed UTF-8 in shortstr")]
    MalformedUtf8,
    /// A field table has a value with this unknown type tag.
    #[error("unknown field type {0}")]
    UnknownFieldType(u8),
    /// Tables and arrays are nested deeper than [`DEPTH_MAX`](super::table::DEPTH_MAX).
    #[error("tables are nested more than {} deep", super::table::DEPTH_MAX)]
    TooDeep,
    /// A table has more than [`VALUES_MAX`](super::table::VALUES_MAX) values.
    #[error("a table has more than {} values", super::table::VALUES_MAX)]
    TooManyValues,
    /// The property flags announce a second word of flags, which no property needs.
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

/// Reads elementary types from a buffer, front to back. Every read is bounds-checked.
pub struct Reader<'a> {
    source: &'a Bytes,
    /// The offset in `source` of the next byte to read; at most `end`.
    position: usize,
    /// The offset at which reading must stop, exclusive; at most `source.len()`.
    end: usize,
    /// The octet from which consecutive bit fields are being read.
    bit_octet: u8,
    /// Selects the next bit in `bit_octet`; 0 if the next bit starts a new octet.
    bit_mask: u8,
    /// Whether a table may have at most [`VALUES_MAX`](super::table::VALUES_MAX) values.
    pub(super) limits_table_values: bool,
}

impl<'a> Reader<'a> {
    /// Creates a reader for all of `source`. It accepts tables with any number of values.
    #[inline]
    pub fn new(source: &'a Bytes) -> Self {
        Self {
            source,
            position: 0,
            end: source.len(),
            bit_octet: 0,
            bit_mask: 0,
            limits_table_values: false,
        }
    }

    /// Creates a reader that refuses a table with more than
    /// [`VALUES_MAX`](super::table::VALUES_MAX) values.
    pub fn with_table_value_limit(source: &'a Bytes) -> Self {
        Self {
            limits_table_values: true,
            ..Self::new(source)
        }
    }

    /// The offset of the next byte to read, from the start of the buffer.
    #[inline]
    pub fn position(&self) -> usize {
        self.position
    }

    /// Whether all bytes have been read.
    #[inline]
    pub fn is_at_end(&self) -> bool {
        self.position == self.end
    }

    /// Checks that all bytes have been read.
    ///
    /// # Errors
    ///
    /// [`Error::TrailingBytes`] if some are left.
    #[inline]
    pub fn expect_end(&self) -> Result<(), Error> {
        if self.is_at_end() {
            Ok(())
        } else {
            Err(Error::TrailingBytes)
        }
    }

    /// Skips the next `len` bytes and returns the offset at which they start.
    ///
    /// # Errors
    ///
    /// [`Error::Truncated`] if fewer bytes are left.
    #[inline]
    pub fn skip(&mut self, len: usize) -> Result<usize, Error> {
        // Any other field ends a run of bit fields.
        self.bit_mask = 0;
        if len > self.end - self.position {
            return Err(Error::Truncated);
        }

        let start = self.position;
        self.position += len;
        Ok(start)
    }

    /// Reads the next `N` bytes.
    #[inline]
    fn read_array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        let start = self.skip(N)?;
        let mut array = [0; N];
        array.copy_from_slice(&self.source[start..start + N]);
        Ok(array)
    }

    /// Reads an 8-bit integer.
    ///
    /// # Errors
    ///
    /// [`Error::Truncated`] if the input ends first.
    #[inline]
    pub fn octet(&mut self) -> Result<u8, Error> {
        self.read_array().map(u8::from_be_bytes)
    }

    /// Reads a big-endian 16-bit integer.
    ///
    /// # Errors
    ///
    /// [`Error::Truncated`] if the input ends first.
    #[inline]
    pub fn short(&mut self) -> Result<u16, Error> {
        self.read_array().map(u16::from_be_bytes)
    }

    /// Reads a big-endian 32-bit integer.
    ///
    /// # Errors
    ///
    /// [`Error::Truncated`] if the input ends first.
    #[inline]
    pub fn long(&mut self) -> Result<u32, Error> {
        self.read_array().map(u32::from_be_bytes)
    }

    /// Reads a big-endian 64-bit integer.
    ///
    /// # Errors
    ///
    /// [`Error::Truncated`] if the input ends first.
    #[inline]
    pub fn long_long(&mut self) -> Result<u64, Error> {
        self.read_array().map(u64::from_be_bytes)
    }

    /// Reads one bit. Consecutive bits share an octet, the first in its lowest bit.
    ///
    /// # Errors
    ///
    /// [`Error::Truncated`] if the input ends first.
    #[inline]
    pub fn bit(&mut self) -> Result<bool, Error> {
        if self.bit_mask == 0 {
            self.bit_octet = self.octet()?;
            self.bit_mask = 1;
        }

        let is_set = self.bit_octet & self.bit_mask != 0;
        self.bit_mask <<= 1;
        Ok(is_set)
    }

    /// Reads the next `len` bytes without copying them.
    #[inline]
    fn read_slice(&mut self, len: usize) -> Result<Bytes, Error> {
        let start = self.skip(len)?;
        Ok(self.source.slice(start..start + len))
    }

    /// Reads a short string without validating its UTF-8.
    ///
    /// # Errors
    ///
    /// [`Error::Truncated`] if the input ends first.
    #[inline]
    pub fn short_bytes(&mut self) -> Result<Bytes, Error> {
        let len = self.octet()?;
        self.read_slice(len.into())
    }

    /// Reads a short string: a one-octet length and that many bytes of UTF-8.
    ///
    /// # Errors
    ///
    /// [`Error::Truncated`] or [`Error::MalformedUtf8`].
    #[inline]
    pub fn short_str(&mut self) -> Result<ShortStr, Error> {
        Ok(ShortStr::try_from(self.short_bytes()?)?)
    }

    /// Reads a long string: a four-octet length and that many bytes, which need not be UTF-8.
    ///
    /// # Errors
    ///
    /// [`Error::Truncated`] if the input ends first.
    #[inline]
    pub fn long_str(&mut self) -> Result<Bytes, Error> {
        let len = self.long()?;
        self.read_slice(len as usize)
    }

    /// Skips a short string without validating its UTF-8.
    ///
    /// # Errors
    ///
    /// [`Error::Truncated`] if the input ends first.
    pub fn skip_short_str(&mut self) -> Result<(), Error> {
        let len = self.octet()?;
        self.skip(len.into())?;
        Ok(())
    }

    /// Skips a short string and checks that it is UTF-8.
    ///
    /// # Errors
    ///
    /// [`Error::Truncated`] or [`Error::MalformedUtf8`].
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
    ///
    /// # Errors
    ///
    /// [`Error::Truncated`] if fewer bytes are left than the length says.
    pub fn length_prefixed_reader(&mut self) -> Result<Self, Error> {
        let len = self.long()? as usize;
        let start = self.skip(len)?;
        Ok(Self {
            position: start,
            end: start + len,
            bit_octet: 0,
            bit_mask: 0,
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

/// Appends a long string: a four-octet length and the bytes.
///
/// # Panics
///
/// If `bytes` has 4 GiB or more.
pub fn put_long_bytes(out: &mut BytesMut, bytes: &[u8]) {
    let len = u32::try_from(bytes.len()).expect("no string is built near four gigabytes");
    out.put_u32(len);
    out.put_slice(bytes);
}
