//! Short strings: UTF-8 of at most 255 bytes, stored as a slice of the buffer that they were read
//! from.

use std::borrow::Borrow;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::str::FromStr;

use bytes::Bytes;

/// The most bytes a short string can hold: its length travels in one octet.
pub const LEN_MAX: usize = 255;

/// Valid UTF-8 of at most [`LEN_MAX`] bytes; a clone shares the bytes.
///
/// Reading it as `str` validates the UTF-8 again (safe Rust has no way to remember that it was
/// checked), so code that runs per message compares and copies [`ShortStr::as_bytes`].
///
/// It compares bytewise, which for UTF-8 is also the order of `str`.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShortStr(Bytes);

/// Why the input is not a valid short string.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The input has this many bytes, which is more than [`LEN_MAX`].
    #[error("{0} bytes do not fit a short string of at most 255")]
    TooLong(usize),
    /// The input is not valid UTF-8.
    #[error("Malformed UTF-8 in shortstr")]
    MalformedUtf8,
}

impl ShortStr {
    /// The empty string. It needs no allocation.
    #[inline]
    pub const fn empty() -> Self {
        Self(Bytes::new())
    }

    /// Copies `text` into a short string.
    ///
    /// # Errors
    ///
    /// [`Error::TooLong`] if `text` has more than 255 bytes.
    pub fn new(text: &str) -> Result<Self, Error> {
        check_len(text.len())?;
        Ok(Self(Bytes::copy_from_slice(text.as_bytes())))
    }

    /// Copies as much of `text` as fits, cut at a character boundary.
    pub fn truncated(text: &str) -> Self {
        Self(Bytes::copy_from_slice(
            truncate_at_char_boundary(text, LEN_MAX).as_bytes(),
        ))
    }

    /// Accepts any bytes: invalid UTF-8 becomes U+FFFD, and the result is truncated to fit.
    pub(super) fn from_utf8_lossy(bytes: Bytes) -> Self {
        match Self::try_from(bytes.clone()) {
            Ok(valid) => valid,
            Err(_) => Self::truncated(&String::from_utf8_lossy(&bytes)),
        }
    }

    /// The text. Validates the UTF-8 again, so prefer [`ShortStr::as_bytes`] for each message.
    #[inline]
    pub fn as_str(&self) -> &str {
        // Every constructor has validated the UTF-8, so the conversion cannot fail.
        std::str::from_utf8(&self.0).unwrap_or_default()
    }

    /// The UTF-8 bytes of the text.
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Converts the string to its UTF-8 bytes without copying them.
    #[inline]
    pub fn into_bytes(self) -> Bytes {
        self.0
    }

    /// The length in bytes.
    #[inline]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the string has no bytes.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Copies the text into its own allocation. Use it before storing: a slice keeps the whole read
    /// buffer alive.
    pub fn detach(&self) -> Self {
        Self(Bytes::copy_from_slice(&self.0))
    }
}

/// The longest prefix of `text` that has at most `len_max` bytes and ends between characters.
pub fn truncate_at_char_boundary(text: &str, len_max: usize) -> &str {
    &text[..text.floor_char_boundary(len_max)]
}

fn check_len(len: usize) -> Result<(), Error> {
    if len > LEN_MAX {
        Err(Error::TooLong(len))
    } else {
        Ok(())
    }
}

impl Deref for ShortStr {
    type Target = str;

    #[inline]
    fn deref(&self) -> &str {
        self.as_str()
    }
}

impl AsRef<str> for ShortStr {
    #[inline]
    fn as_ref(&self) -> &str {
        self.as_str()
    }
}

impl Borrow<str> for ShortStr {
    #[inline]
    fn borrow(&self) -> &str {
        self.as_str()
    }
}

/// Converts a string literal. Panics if the literal is too long.
impl From<&'static str> for ShortStr {
    fn from(text: &'static str) -> Self {
        assert!(
            text.len() <= LEN_MAX,
            "a literal of {} bytes is no short string",
            text.len()
        );
        Self(Bytes::from_static(text.as_bytes()))
    }
}

impl TryFrom<String> for ShortStr {
    type Error = Error;

    fn try_from(text: String) -> Result<Self, Error> {
        check_len(text.len())?;
        Ok(Self(Bytes::from(text)))
    }
}

impl TryFrom<Bytes> for ShortStr {
    type Error = Error;

    fn try_from(bytes: Bytes) -> Result<Self, Error> {
        check_len(bytes.len())?;
        match std::str::from_utf8(&bytes) {
            Ok(_) => Ok(Self(bytes)),
            Err(_) => Err(Error::MalformedUtf8),
        }
    }
}

impl FromStr for ShortStr {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        Self::new(text)
    }
}

impl From<ShortStr> for String {
    fn from(text: ShortStr) -> Self {
        text.as_str().to_owned()
    }
}

impl From<ShortStr> for Bytes {
    fn from(text: ShortStr) -> Self {
        text.0
    }
}

impl PartialEq<str> for ShortStr {
    #[inline]
    fn eq(&self, other: &str) -> bool {
        self.0 == other.as_bytes()
    }
}

impl PartialEq<&str> for ShortStr {
    #[inline]
    fn eq(&self, other: &&str) -> bool {
        self.0 == other.as_bytes()
    }
}

/// Hashes like `str`, as `Borrow<str>` requires.
impl Hash for ShortStr {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_str().hash(state);
    }
}

impl fmt::Display for ShortStr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self.as_str(), f)
    }
}

impl fmt::Debug for ShortStr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}
