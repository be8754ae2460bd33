//! Finds the key that says to which message group a message belongs.
//!
//! Queues do this while they apply their logs, so the result for a stored message must be the same
//! in every build.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{Message, format};
use crate::amqp10::{self, sections::Property};
use crate::types::short_str::LEN_MAX;
use crate::types::{Value, term};

/// The most bytes of a key. A longer one keeps its beginning, and ends with a digest of the whole.
const KEY_LEN_MAX: usize = 128;

/// The part of a message that is its key: a value of `x-message-group-by`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupBy {
    RoutingKey,
    Header(Box<str>),
    CorrelationId,
    UserId,
    /// AMQP 1.0's property, or else the header `x-group-id`.
    GroupId,
}

/// The text is no value of `x-message-group-by`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected routing-key, header:NAME, correlation-id, user-id or group-id")]
pub struct UnknownGroupBy;

impl FromStr for GroupBy {
    type Err = UnknownGroupBy;

    fn from_str(text: &str) -> Result<Self, UnknownGroupBy> {
        match text.strip_prefix("header:") {
            Some(name) if (1..=LEN_MAX).contains(&name.len()) => Ok(Self::Header(name.into())),
            _ => [
                Self::RoutingKey,
                Self::CorrelationId,
                Self::UserId,
                Self::GroupId,
            ]
            .into_iter()
            .find(|known| known.to_string() == text)
            .ok_or(UnknownGroupBy),
        }
    }
}

impl fmt::Display for GroupBy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RoutingKey => f.write_str("routing-key"),
            Self::Header(name) => write!(f, "header:{name}"),
            Self::CorrelationId => f.write_str("correlation-id"),
            Self::UserId => f.write_str("user-id"),
            Self::GroupId => f.write_str("group-id"),
        }
    }
}

impl GroupBy {
    /// The key of the message in a publish payload; empty if it has none. A number is the same key
    /// as its digits.
    pub fn key(&self, payload: &[u8]) -> Box<str> {
        Message::read(payload)
            .ok()
            .and_then(|message| self.find(&message))
            .unwrap_or_default()
    }

    fn find(&self, message: &Message<'_>) -> Option<Box<str>> {
        let header = |name: &str| match message.properties()?.headers?.remove(name)? {
            Value::Void => None,
            Value::LongStr(bytes) | Value::ByteArray(bytes) => Some(group_key(&bytes)),
            other => Some(group_key(term::print(&other).as_bytes())),
        };
        match self {
            Self::RoutingKey => Some(group_key(message.stored.routing_key)),
            // These two types of AMQP 1.0 have no counterpart among headers.
            Self::Header(name) => {
                match format::own_sections(&message.stored)
                    .and_then(|own| own.application_properties.get(name))
                {
                    Some(amqp10::value::Value::Uuid(uuid)) => Some(
                        amqp10::convert::urn(uuid)
                            .trim_start_matches("urn:uuid:")
                            .into(),
                    ),
                    Some(amqp10::value::Value::U64(number)) => Some(number.to_string().into()),
                    _ => header(name),
                }
            }
            // An AMQP 1.0 id that does not fit the property is converted to this header.
            Self::CorrelationId => match message.properties()?.correlation_id {
                Some(id) => Some(group_key(id.as_bytes())),
                None => header("x-correlation-id"),
            },
            Self::UserId => Some(group_key(message.properties()?.user_id?.as_bytes())),
            Self::GroupId => format::own_sections(&message.stored)
                .and_then(|sections| {
                    Some(group_key(
                        sections.property(Property::GroupId).as_str()?.as_bytes(),
                    ))
                })
                .or_else(|| header("x-group-id")),
        }
    }
}

/// The key for a value, as operators see it. The key for a key is that key.
pub fn group_key(value: &[u8]) -> Box<str> {
    let text =
        str::from_utf8(value).map_or_else(|_| value.escape_ascii().to_string(), str::to_owned);
    if text.len() <= KEY_LEN_MAX {
        return text.into();
    }
    let digest = u128::from_be_bytes(*Sha256::digest(&text).first_chunk().expect("32 bytes"));
    format!(
        "{}...{digest:032x}",
        &text[..text.floor_char_boundary(KEY_LEN_MAX / 2)]
    )
    .into()
}
