//! The number of a message in its queue.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The number of a message in its queue. In a stream, the message's offset.
///
/// It is not the sequence number of a session's command, a delivery id, a delivery tag or a log
/// index. It is stored and printed as the plain number.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
#[repr(transparent)]
pub struct MessageNumber(pub u64);

impl MessageNumber {
    /// The lower bound of all message numbers.
    pub const MIN: Self = Self(0);
    /// The upper bound of all message numbers.
    pub const MAX: Self = Self(u64::MAX);

    /// The plain number.
    #[inline]
    pub const fn get(self) -> u64 {
        self.0
    }

    /// The number that follows this one.
    #[inline]
    #[must_use]
    pub const fn next(self) -> Self {
        self.plus(1)
    }

    /// The number `count` messages after this one.
    #[inline]
    #[must_use]
    pub const fn plus(self, count: u64) -> Self {
        Self(self.0 + count)
    }

    /// The number `count` messages before this one.
    #[inline]
    #[must_use]
    pub const fn minus(self, count: u64) -> Self {
        Self(self.0 - count)
    }

    /// How many messages after `first` this one is; `None` if it is before `first`.
    #[inline]
    pub const fn distance_from(self, first: Self) -> Option<u64> {
        self.0.checked_sub(first.0)
    }
}

impl From<u64> for MessageNumber {
    #[inline]
    fn from(number: u64) -> Self {
        Self(number)
    }
}

impl From<MessageNumber> for u64 {
    #[inline]
    fn from(number: MessageNumber) -> Self {
        number.0
    }
}

impl fmt::Debug for MessageNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

impl fmt::Display for MessageNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}
