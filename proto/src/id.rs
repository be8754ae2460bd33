//! The ids of nodes and Raft groups. Each has its own type, so that the compiler refuses one in
//! place of the other, or in place of a term or a log index.
//!
//! An id is stored, sent and printed as its plain number. Generated protobuf messages and raft-rs
//! use `u64`, so ids are converted where they enter and leave those.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The id of a node in the cluster. No node has the id 0, which is [`NodeId::NONE`].
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeId(pub u64);

impl NodeId {
    /// Stands for no node, as raft-rs's `INVALID_ID` does: for example, an unknown leader.
    pub const NONE: Self = Self(0);
}

/// The id of a Raft group. Never reused. No group has the id 0, which is [`GroupId::NONE`].
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct GroupId(pub u64);

impl GroupId {
    /// Stands for no group, or for the position before the first group.
    pub const NONE: Self = Self(0);
}

/// Gives a type that wraps a `u64` its bounds and conversions, and makes it print and parse as that
/// number.
macro_rules! as_plain_number {
    ($name:ident) => {
        impl $name {
            /// The lowest value, for the start of a range.
            pub const MIN: Self = Self(u64::MIN);
            /// The highest value, for the end of a range.
            pub const MAX: Self = Self(u64::MAX);

            /// Returns the plain number.
            #[inline]
            pub const fn get(self) -> u64 {
                self.0
            }

            /// Wraps each of the plain numbers, such as those of a repeated protobuf field.
            pub fn from_numbers(numbers: &[u64]) -> Vec<Self> {
                numbers.iter().copied().map(Self).collect()
            }

            /// Returns the plain numbers, such as for a repeated protobuf field.
            pub fn to_numbers(values: &[Self]) -> Vec<u64> {
                values.iter().copied().map(Self::get).collect()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, formatter)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, formatter)
            }
        }

        impl FromStr for $name {
            type Err = ParseIntError;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                text.parse().map(Self)
            }
        }
    };
}

as_plain_number!(NodeId);
as_plain_number!(GroupId);
