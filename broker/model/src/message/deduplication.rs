//! De-duplication keys, and the arguments that say for how long they are remembered.
//!
//! The arguments are those of LavinMQ and of RabbitMQ's de-duplication plugin. Queues compute keys
//! while they apply their logs, so a key must be the same in every build.
//!
//! A *digest* stands for a key. The digest of a retry also has the name from its
//! [mark](super::marks), in place of its lowest bits.

use std::ops::RangeInclusive;

use bytes::BytesMut;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use warren_proto::queue::DeduplicationKey;

use super::marks::{Marks, MessageName, Scope};
use super::{Message, may_have_header};
use crate::types::{Table, Value, short_str};

/// The argument that turns de-duplication on.
pub const ENABLE_ARGUMENT: &str = "x-message-deduplication";
/// The name of the default header with a message's de-duplication key. The argument that selects
/// another header has the same name.
pub const DEFAULT_KEY_HEADER: &str = "x-deduplication-header";
/// The name of the argument that says for how many milliseconds a key is remembered. A header of
/// the same name overrides it for one message.
pub const CACHE_TTL_ARGUMENT: &str = "x-cache-ttl";
/// The name of the argument that limits the number of remembered keys.
pub const CACHE_SIZE_ARGUMENT: &str = "x-cache-size";

/// The default cache size if keys have a TTL. It is large, so that keys are not evicted early.
const DEFAULT_CACHE_SIZE_WITH_TTL: u32 = 1_000_000;
/// The largest cache size. There must be a limit, because consuming messages does not free their
/// keys.
const CACHE_SIZE_MAX: u32 = 10_000_000;
/// The default cache size if keys have no TTL, as in LavinMQ.
const DEFAULT_CACHE_SIZE_WITHOUT_TTL: u32 = 128;

/// The bits of a retry's digest that name the message whose retry it is. The other 80 bits are
/// those of the key.
const RETRY_BITS: u128 = (1 << 48) - 1;

/// The settings of a queue's or an exchange's cache of de-duplication keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyCacheSettings {
    /// How long a key is remembered, in milliseconds. `None`: until newer keys evict it.
    pub ttl_ms: Option<u64>,
    /// The most keys that are remembered.
    pub len_max: u32,
    /// The name of the header that holds a message's key.
    pub header: Box<str>,
}

/// A message's key in a queue that holds one message for each key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UniqueKey {
    /// The digest under which the queue holds the message. It is never 0.
    pub digest: u128,
    /// The message is a repeat if the queue holds another one with a digest in this range.
    pub repeat_of: RangeInclusive<u128>,
}

/// Why the value of a de-duplication argument is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ArgumentError {
    /// The TTL or the size is not a positive integer.
    #[error("expected a positive integer")]
    NotPositive,
    /// The size is above the largest allowed one.
    #[error("expected at most {CACHE_SIZE_MAX}")]
    TooLarge,
    /// The header's name is not a string of 1 to 255 bytes.
    #[error("expected the name of a header")]
    NotHeaderName,
}

impl KeyCacheSettings {
    /// Reads the settings from a queue's or an exchange's arguments. Invalid ones are ignored.
    pub fn from_arguments(arguments: &Table) -> Self {
        let ttl_ms = arguments.get(CACHE_TTL_ARGUMENT).and_then(as_positive);
        let len_max = match arguments.get(CACHE_SIZE_ARGUMENT).and_then(as_positive) {
            Some(size) => size.min(CACHE_SIZE_MAX.into()) as u32,
            None if ttl_ms.is_some() => DEFAULT_CACHE_SIZE_WITH_TTL,
            None => DEFAULT_CACHE_SIZE_WITHOUT_TTL,
        };
        let header = arguments.get(DEFAULT_KEY_HEADER).and_then(as_header_name);
        Self {
            ttl_ms,
            len_max,
            header: header.unwrap_or(DEFAULT_KEY_HEADER).into(),
        }
    }

    /// Checks the value of the argument `name`. Arguments that are not about de-duplication pass.
    ///
    /// # Errors
    ///
    /// If the value is not valid for [`CACHE_TTL_ARGUMENT`], [`CACHE_SIZE_ARGUMENT`] or
    /// [`DEFAULT_KEY_HEADER`].
    pub fn validate_argument(name: &str, value: &Value) -> Result<(), ArgumentError> {
        match name {
            CACHE_TTL_ARGUMENT | CACHE_SIZE_ARGUMENT if as_positive(value).is_none() => {
                Err(ArgumentError::NotPositive)
            }
            CACHE_SIZE_ARGUMENT if as_positive(value) > Some(CACHE_SIZE_MAX.into()) => {
                Err(ArgumentError::TooLarge)
            }
            DEFAULT_KEY_HEADER if as_header_name(value).is_none() => {
                Err(ArgumentError::NotHeaderName)
            }
            _ => Ok(()),
        }
    }

    /// The entry that a message with these headers gets in the cache with the id `cache`. Returns
    /// `None` if the message is not de-duplicated: its key is missing or empty, or it has been
    /// dead-lettered. Without a `scope`, marks do not count.
    pub fn key_from_headers(
        &self,
        cache: u64,
        scope: Option<Scope>,
        headers: &Table,
    ) -> Option<DeduplicationKey> {
        let key = headers.get(&self.header)?;
        if *key == Value::Void || key.as_str() == Some("") {
            return None;
        }
        // A shovel or a client may be bringing a dead letter back, which is not a duplicate.
        if headers.contains("x-death") {
            return None;
        }

        let mut digest = key_digest(key);
        let mark_tag = scope.map(|scope| scope.tag(digest));
        if let Some(tag) = mark_tag
            && let Some(retried) = Marks::from_headers(headers).find(tag)
        {
            digest = retry_digest(digest, retried);
        }
        let ttl_ms = headers
            .get(CACHE_TTL_ARGUMENT)
            .and_then(as_unsigned)
            .or(self.ttl_ms);
        Some(DeduplicationKey {
            cache,
            high: (digest >> 64) as u64,
            low: digest as u64,
            ttl_ms,
            len_max: self.len_max,
            mark_tag,
        })
    }
}

impl UniqueKey {
    /// The key of the message in a publish payload; `None` if it has none. Without a `scope`, marks
    /// do not count.
    ///
    /// A retry only repeats another retry of the same message. A first publish repeats every
    /// message with its key, also a retry.
    pub fn of_published(payload: &[u8], scope: Option<Scope>) -> Option<Self> {
        let (digest, headers) = read_default_key(payload)?;
        let Some(scope) = scope else {
            return Some(Self::exactly(digest));
        };
        Some(
            match Marks::from_headers(&headers).find(scope.tag(digest)) {
                Some(retried) => Self::exactly(retry_digest(digest, retried)),
                None => Self {
                    digest,
                    repeat_of: (digest & !RETRY_BITS)..=(digest | RETRY_BITS),
                },
            },
        )
    }

    /// The key of a message that is restored from a backup; `None` if it has none. Without a
    /// `scope`, marks do not count.
    ///
    /// A backup can have a message together with its retries, in any order. It may be from another
    /// cluster, whose marks have other tags. So a message only repeats one with the same marks.
    pub fn of_restored(payload: &[u8], scope: Option<Scope>) -> Option<Self> {
        let (digest, headers) = read_default_key(payload)?;
        let Some(scope) = scope else {
            return Some(Self::exactly(digest));
        };
        let marks = Marks::from_headers(&headers);
        let own_mark = marks.find(scope.tag(digest));
        Some(match own_mark.or_else(|| marks.combined_name()) {
            Some(retried) => Self::exactly(retry_digest(digest, retried)),
            None => Self::exactly(digest),
        })
    }

    /// A key that only repeats the same digest.
    fn exactly(digest: u128) -> Self {
        Self {
            digest,
            repeat_of: digest..=digest,
        }
    }
}

/// The value as an integer that is not negative. As in RabbitMQ's plugin, it may be a text.
fn as_unsigned(value: &Value) -> Option<u64> {
    match value.as_i64() {
        Some(number) => number.try_into().ok(),
        None => value.as_str()?.parse().ok(),
    }
}

/// The value as an integer above 0. It may be a text.
fn as_positive(value: &Value) -> Option<u64> {
    as_unsigned(value).filter(|number| *number > 0)
}

/// The value as a text, if it has a length that a header's name can have.
fn as_header_name(value: &Value) -> Option<&str> {
    value
        .as_str()
        .filter(|name| (1..=short_str::LEN_MAX).contains(&name.len()))
}

/// Whether the properties might contain a deduplication key. Cheap, but can be true for properties
/// without one.
pub fn may_have_deduplication_key(properties: &[u8]) -> bool {
    may_have_header(properties, DEFAULT_KEY_HEADER)
}

/// The digest of the key in a publish payload's [`DEFAULT_KEY_HEADER`], and all its headers; `None`
/// if it has no key.
fn read_default_key(payload: &[u8]) -> Option<(u128, Table)> {
    let message = Message::read(payload).ok()?;
    let headers = message.headers_if_named(DEFAULT_KEY_HEADER)?;
    Some((key_digest(headers.get(DEFAULT_KEY_HEADER)?), headers))
}

/// The digest of a retry of the message `retried`, whose key has the digest `key`. It is never 0.
fn retry_digest(key: u128, retried: MessageName) -> u128 {
    ((key & !RETRY_BITS) | (u128::from(retried.0) & RETRY_BITS)).max(1)
}

/// Hashes a de-duplication key to a number that is never 0. Equal integers have the same digest,
/// whatever their type.
pub(super) fn key_digest(value: &Value) -> u128 {
    let hasher = match (value.as_i64(), value.as_str()) {
        (Some(number), _) => Sha256::new_with_prefix("number").chain_update(number.to_le_bytes()),
        (None, Some(text)) => Sha256::new_with_prefix("text").chain_update(text),
        (None, None) => {
            let mut encoded = BytesMut::new();
            value.encode(&mut encoded);
            Sha256::new_with_prefix("other").chain_update(encoded)
        }
    };
    let hash = hasher.finalize();
    let prefix = hash.first_chunk().expect("SHA-256 has 32 bytes");
    u128::from_le_bytes(*prefix).max(1)
}
