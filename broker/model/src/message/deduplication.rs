//! De-duplication keys, and the arguments that say for how long they are remembered.
//!
//! The arguments are those of LavinMQ and of RabbitMQ's de-duplication plugin. Queues compute keys
//! while they apply their logs, so a key must be the same in every build.

use bytes::BytesMut;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use warren_proto::queue::DeduplicationKey;

use super::{Message, may_have};
use crate::types::{Table, Value};

/// The argument that turns de-duplication on.
pub const ENABLED: &str = "x-message-deduplication";
/// The header with the key, and the argument that names another header.
pub const HEADER: &str = "x-deduplication-header";
/// The argument with the milliseconds for which a key is remembered, and the header that overrides
/// it for one message.
pub const TTL: &str = "x-cache-ttl";
/// The argument with the most keys to remember.
pub const SIZE: &str = "x-cache-size";

/// The default size if keys are remembered for a time: it should not end that time early.
const TIMED_LEN_MAX: u32 = 1_000_000;
/// The largest size. No consumer can free the memory of keys.
const SIZE_MAX: u32 = 10_000_000;
/// The default size without a time, as in LavinMQ.
const UNTIMED_LEN_MAX: u32 = 128;

/// How a queue or an exchange remembers keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyCache {
    /// `None`: until newer keys displace it.
    pub ttl_ms: Option<u64>,
    pub len_max: u32,
    pub header: Box<str>,
}

impl KeyCache {
    /// Reads the arguments, and ignores invalid ones.
    pub fn read(arguments: &Table) -> Self {
        let positive = |name| {
            arguments
                .get(name)
                .and_then(natural)
                .filter(|number| *number > 0)
        };
        let ttl_ms = positive(TTL);
        let len_max = positive(SIZE).map(|len| len.min(SIZE_MAX.into()) as u32);
        Self {
            ttl_ms,
            len_max: len_max
                .or_else(|| ttl_ms.and(Some(TIMED_LEN_MAX)))
                .unwrap_or(UNTIMED_LEN_MAX),
            header: arguments
                .get(HEADER)
                .and_then(header_name)
                .unwrap_or(HEADER)
                .into(),
        }
    }

    /// Checks the value of the argument `name`. The error says what was expected.
    pub fn check(name: &str, value: &Value) -> Result<(), &'static str> {
        match name {
            TTL | SIZE if natural(value).is_none_or(|number| number == 0) => {
                Err("expected a positive integer")
            }
            SIZE if natural(value) > Some(SIZE_MAX.into()) => Err("expected at most 10000000"),
            HEADER if header_name(value).is_none() => Err("expected the name of a header"),
            _ => Ok(()),
        }
    }

    /// What a queue has to remember of a message with these headers, in the cache with this id.
    /// `None` if the key is missing or empty, or the message has died before: a shovel or a client
    /// may be bringing it back.
    pub fn key(&self, cache: u64, headers: &Table) -> Option<DeduplicationKey> {
        let key = headers
            .get(&self.header)
            .filter(|key| **key != Value::Void && key.as_str() != Some(""));
        let digest = digest(key.filter(|_| !headers.contains("x-death"))?);
        let ttl_ms = headers.get(TTL).and_then(natural).or(self.ttl_ms);
        Some(DeduplicationKey {
            cache,
            high: (digest >> 64) as u64,
            low: digest as u64,
            ttl_ms,
            len_max: self.len_max,
        })
    }
}

/// As in the plugin, a number may be given as a text.
fn natural(value: &Value) -> Option<u64> {
    value
        .as_i64()
        .and_then(|number| number.try_into().ok())
        .or_else(|| value.as_str()?.parse().ok())
}

fn header_name(value: &Value) -> Option<&str> {
    value
        .as_str()
        .filter(|name| (1..=crate::types::short_str::LEN_MAX).contains(&name.len()))
}

/// Whether the properties might contain a deduplication key. Cheap, but can be true for properties
/// without one.
pub fn may_have_deduplication_key(properties: &[u8]) -> bool {
    may_have(properties, HEADER)
}

/// A digest of the deduplication key in a publish payload; 0 if it has none.
pub fn deduplication_key(payload: &[u8]) -> u128 {
    Message::read(payload)
        .ok()
        .and_then(|message| message.header(HEADER))
        .map_or(0, |value| digest(&value))
}

/// Equal numbers have the same digest, whatever their integer type. It is never 0.
fn digest(value: &Value) -> u128 {
    let digest = match (value.as_i64(), value.as_str()) {
        (Some(number), _) => Sha256::new_with_prefix("number").chain_update(number.to_le_bytes()),
        (None, Some(text)) => Sha256::new_with_prefix("text").chain_update(text),
        (None, None) => {
            let mut encoded = BytesMut::new();
            value.encode(&mut encoded);
            Sha256::new_with_prefix("other").chain_update(encoded)
        }
    };
    u128::from_le_bytes(*digest.finalize().first_chunk().expect("32 bytes")).max(1)
}
