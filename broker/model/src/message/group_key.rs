//! Finds the key that says to which message group a message belongs.
//!
//! A *message group* consists of the messages of a queue that have the same key. Queues compute the
//! keys while they apply their logs, so the key of a stored message must be the same in every
//! build.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{Message, format};
use crate::amqp10::{self, sections::Property};
use crate::types::short_str::LEN_MAX;
use crate::types::{Value, term};

/// The most bytes of a message group's key. A longer value is shortened to its beginning, followed
/// by a digest of the whole value.
const KEY_LEN_MAX: usize = 128;

/// The part of a message that decides its message group, as the argument `x-message-group-by`
/// selects it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupBy {
    /// The routing key with which the message was published.
    RoutingKey,
    /// The header with this name.
    Header(Box<str>),
    /// The property `correlation_id`.
    CorrelationId,
    /// The property `user_id`.
    UserId,
    /// AMQP 1.0's property `group-id`, or else the header `x-group-id`.
    GroupId,
}

/// The error for a text that is not a valid value of `x-message-group-by`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected routing-key, header:NAME, correlation-id, user-id or group-id")]
pub struct UnknownGroupBy;

impl FromStr for GroupBy {
    type Err = UnknownGroupBy;

    fn from_str(text: &str) -> Result<Self, UnknownGroupBy> {
        match text {
            "routing-key" => Ok(Self::RoutingKey),
            "correlation-id" => Ok(Self::CorrelationId),
            "user-id" => Ok(Self::UserId),
            "group-id" => Ok(Self::GroupId),
            _ => match text.strip_prefix("header:") {
                Some(name) if (1..=LEN_MAX).contains(&name.len()) => Ok(Self::Header(name.into())),
                _ => Err(UnknownGroupBy),
            },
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
    /// The message group key of the stored message in `payload`; empty if the message has none. A
    /// number gives the same key as the text of its digits.
    pub fn group_key_of(&self, payload: &[u8]) -> Box<str> {
        Message::read(payload)
            .ok()
            .and_then(|message| self.find_key(&message))
            .unwrap_or_default()
    }

    /// The message's group key, or `None` if it lacks the part that `self` names.
    fn find_key(&self, message: &Message<'_>) -> Option<Box<str>> {
        match self {
            Self::RoutingKey => Some(normalize_group_key(message.stored.routing_key)),
            Self::Header(name) => key_from_application_property(message, name)
                .or_else(|| key_from_header(message, name)),
            Self::CorrelationId => match message.properties()?.correlation_id {
                Some(id) => Some(normalize_group_key(id.as_bytes())),
                // An AMQP 1.0 id that does not fit the property is converted to this header.
                None => key_from_header(message, "x-correlation-id"),
            },
            Self::UserId => Some(normalize_group_key(
                message.properties()?.user_id?.as_bytes(),
            )),
            Self::GroupId => {
                if let Some(sections) = format::published_amqp10_sections(&message.stored)
                    && let Some(id) = sections.property(Property::GroupId).as_str()
                {
                    return Some(normalize_group_key(id.as_bytes()));
                }
                key_from_header(message, "x-group-id")
            }
        }
    }
}

/// The group key in the header `name`. Returns `None` if the header is missing or void.
fn key_from_header(message: &Message<'_>, name: &str) -> Option<Box<str>> {
    match message.properties()?.headers?.remove(name)? {
        Value::Void => None,
        Value::LongStr(bytes) | Value::ByteArray(bytes) => Some(normalize_group_key(&bytes)),
        other => Some(normalize_group_key(
            term::format_as_erlang(&other).as_bytes(),
        )),
    }
}

/// The group key in an AMQP 1.0 application property that is a UUID or an unsigned long. These two
/// types have no counterpart among headers; all others are left to [`key_from_header`].
fn key_from_application_property(message: &Message<'_>, name: &str) -> Option<Box<str>> {
    let sections = format::published_amqp10_sections(&message.stored)?;
    match sections.application_properties.get(name)? {
        amqp10::Value::Uuid(uuid) => {
            let urn = amqp10::convert::uuid_to_urn(uuid);
            Some(urn.trim_start_matches("urn:uuid:").into())
        }
        amqp10::Value::U64(number) => Some(number.to_string().into()),
        _ => None,
    }
}

/// Turns a value into a group key as operators see it: bytes that are not UTF-8 are escaped, and a
/// long value is shortened. Applying this to a group key does not change it.
pub fn normalize_group_key(value: &[u8]) -> Box<str> {
    let text = match str::from_utf8(value) {
        Ok(text) => text.to_owned(),
        Err(_) => value.escape_ascii().to_string(),
    };
    if text.len() <= KEY_LEN_MAX {
        return text.into();
    }

    let hash = Sha256::digest(&text);
    let digest = u128::from_be_bytes(*hash.first_chunk().expect("SHA-256 has 32 bytes"));
    let beginning = &text[..text.floor_char_boundary(KEY_LEN_MAX / 2)];
    format!("{beginning}...{digest:032x}").into()
}
