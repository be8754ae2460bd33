//! Messages on their way in and out: what is stored of a transfer, and the sections of a delivery.
//!
//! A message is stored as it came. A delivery gets a new header and new message annotations, and no
//! delivery annotations.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use warren_proto::queue::Death;

use super::convert;
use super::sections::{HEADER, MESSAGE_ANNOTATIONS};
pub use super::sections::{Property, Sections};
use super::value::{Value, Writer};
use crate::message::annotations::{DeliveryAnnotation, first_and_last_death};
pub use crate::message::content::Attempt;
use crate::message::content::Content;
use crate::message::format::{self, Head};
use crate::message::interceptors::{RECEIVED_TIME, ROUTED_BY, SENT_TIME};
use crate::message::{CONVERTED_LEN_MAX, Copies, DELAY, Message, MessageAttributes, expiration_ms};
use crate::types::short_str::LEN_MAX;

/// A message from a client, in the parts that a session routes and stores.
#[derive(Debug)]
pub struct Incoming<'a> {
    pub sections: Sections<'a>,
    pub head: Head,
    /// The body sections and the footer.
    pub body: Bytes,
}

/// Why a message is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    #[error("{0}")]
    Decode(String),
    /// A value that the broker interprets is wrong.
    #[error("{0}")]
    Field(String),
}

impl<'a> Incoming<'a> {
    pub fn read(payload: &'a Bytes) -> Result<Self, Malformed> {
        let sections = Sections::read(payload)
            .map_err(|error| Malformed::Decode(format!("failed to parse message: {error}")))?;
        let body_at = payload.len() - sections.body.0.len();
        let properties = payload.slice(..body_at);
        let header = sections.header();
        let routing_keys = sections
            .annotations
            .get("x-cc")
            .map(routing_keys)
            .transpose()?;
        let user_id = match sections.property(Property::UserId) {
            Value::Null => None,
            Value::Binary(user) => payload.slice_ref(user).try_into().ok(),
            _ => {
                return Err(Malformed::Field(
                    "the property user-id must be a binary".to_owned(),
                ));
            }
        };
        let copies = routing_keys.map(|routing_keys| Copies {
            routing_keys,
            bcc: Vec::new(),
            properties: properties.clone(),
        });
        let persistent = header.durable;
        let priority = header.priority;
        let ttl_ms = header.ttl_ms.map(u64::from);
        let attributes = MessageAttributes {
            persistent,
            priority,
            ttl_ms,
            copies,
            ..MessageAttributes::default()
        };
        Ok(Self {
            sections,
            head: Head::of_sections(properties, attributes, user_id),
            body: payload.slice(body_at..),
        })
    }
}

fn routing_keys(cc: Value<'_>) -> Result<Vec<String>, Malformed> {
    let bad = |why| Malformed::Field(format!("bad value for 'x-cc' message-annotation: {why}"));
    let Value::List(keys) = cc else {
        return Err(bad("it is not a list"));
    };
    let key = |key| match key {
        Value::String(key) if key.len() <= LEN_MAX => Ok(key.to_owned()),
        _ => Err(bad("a routing key is not a string of at most 255 bytes")),
    };
    let keys: Vec<String> = keys.iter().map(key).collect::<Result<_, _>>()?;
    // Routing and dead-lettering can afford the keys that fit into a CC header, where each has a
    // type and a length.
    match keys.iter().map(|key| 5 + key.len()).sum::<usize>() <= CONVERTED_LEN_MAX {
        true => Ok(keys),
        false => Err(bad("its routing keys take more than 128 KiB")),
    }
}

/// Appends the first sections of a delivery to `head`. The others are the last bytes of the
/// message's publish payload: returns their length.
pub fn put_head(head: &mut BytesMut, message: &Message<'_>, attempt: Attempt) -> usize {
    let stored = &message.stored;
    let out = &mut Writer::new(head);
    out.described(HEADER).list(|header| {
        header.put(stored.persistent);
        header.put(stored.priority);
        header.put(stored.ttl_ms.map(ttl));
        header.put(
            !attempt.is_redelivered && attempt.failed == 0 && message.annotations.deaths.is_empty(),
        );
        header.put(attempt.failed);
    });
    let (published, rest_len) = format::sections(stored);
    let Sections {
        annotations,
        bare_at,
        ..
    } = Sections::of(&published, &[]);
    out.described(MESSAGE_ANNOTATIONS)
        .map(|map| put_annotations(map, message, attempt.annotation, annotations));
    if let Cow::Borrowed(in_payload) = published {
        return in_payload.len() - bare_at + rest_len;
    }
    head.extend_from_slice(&published[bare_at..]);
    rest_len
}

impl Content<'_> {
    /// The message as sections: appends its start to `head`, and returns the rest without copying
    /// it.
    pub fn sections(&self, head: &mut BytesMut) -> Bytes {
        let rest_len = put_head(head, &self.message, self.attempt);
        self.payload.slice(self.payload.len() - rest_len..)
    }

    /// All sections, if the message was published in that form, so that it can be passed on without
    /// a conversion.
    pub fn own_sections(&self) -> Option<Bytes> {
        let mut all = format::own_sections(&self.message.stored).map(|_| BytesMut::new())?;
        let rest = self.sections(&mut all);
        all.extend_from_slice(&rest);
        Some(all.freeze())
    }
}

fn ttl(ttl_ms: u64) -> u32 {
    ttl_ms.try_into().unwrap_or(u32::MAX)
}

/// The broker's annotations replace those from consumers, and both replace the publisher's.
fn put_annotations(
    map: &mut Writer<'_>,
    message: &Message<'_>,
    delivery: Option<DeliveryAnnotation>,
    published: Value<'_>,
) {
    let Message {
        stored,
        annotations,
        sent_ms,
    } = message;
    map.symbol_key("x-exchange")
        .put(&*String::from_utf8_lossy(stored.exchange));
    map.symbol_key("x-routing-key")
        .put(&*String::from_utf8_lossy(stored.routing_key));
    let of_delivery: &[&str] = match delivery {
        None => &[],
        Some(DeliveryAnnotation::Offset(offset)) => {
            map.symbol_key("x-stream-offset").put(offset.cast_signed());
            &["x-stream-offset"]
        }
        Some(DeliveryAnnotation::Counts { acquired, failed }) => {
            map.symbol_key("x-acquired-count").put(i64::from(acquired));
            if failed > 0 {
                map.symbol_key("x-delivery-count").put(i64::from(failed));
            }
            &["x-acquired-count", "x-delivery-count"]
        }
    };
    let is_free = |name: &str| {
        !matches!(name, "x-exchange" | "x-routing-key") && !of_delivery.contains(&name)
    };
    let mut written = BTreeSet::new();
    if let Some(sent_ms) = sent_ms {
        map.symbol_key(SENT_TIME).put(sent_ms.cast_signed());
        written.insert(SENT_TIME);
    }
    if !annotations.deaths.is_empty() {
        map.symbol_key("x-opt-deaths")
            .maps(&annotations.deaths, put_death);
        written.insert("x-opt-deaths");
    }
    if !stored.annotations.is_empty() {
        let deaths = first_and_last_death(&annotations.deaths)
            .into_iter()
            .flatten();
        let delay = annotations
            .delayed_ms
            .map(|delayed_ms| (DELAY, Value::I64(delayed_ms.saturating_neg())));
        let added = deaths
            .map(|(name, text)| (name, Value::String(text)))
            .chain(delay);
        let received = annotations
            .received_ms
            .map(|time_ms| (RECEIVED_TIME, Value::Timestamp(time_ms.cast_signed())));
        let node = annotations
            .routed_by
            .as_deref()
            .map(|node| (ROUTED_BY, Value::String(node)));
        let node =
            node.filter(|_| annotations.overwrites_routed_by || published.get(ROUTED_BY).is_none());
        for (name, value) in added
            .chain(convert::modified(&annotations.modified))
            .chain(received)
            .chain(node)
        {
            if is_free(name) && written.insert(name) {
                map.symbol_key(name).put(value);
            }
        }
    }
    for (key, value) in published.pairs() {
        if let Some(name) = key
            .as_str()
            .filter(|name| is_free(name) && !written.contains(name))
        {
            map.symbol_key(name).put(value);
        }
    }
}

fn put_death(map: &mut Writer<'_>, death: &Death) {
    if let Some(Ok(ttl_ms)) = death.expiration.as_deref().map(expiration_ms) {
        map.symbol_key("ttl").put(ttl(ttl_ms));
    }
    map.symbol_key("queue").put(death.queue.as_str());
    map.symbol_key("reason").put(Value::Symbol(&death.reason));
    map.symbol_key("count").put(death.count.unsigned_abs());
    for (name, time_ms) in [
        ("first-time", death.time_ms),
        ("last-time", death.last_time_ms),
    ] {
        map.symbol_key(name)
            .put(Value::Timestamp(time_ms.cast_signed()));
    }
    map.symbol_key("exchange").put(death.exchange.as_str());
    map.symbol_key("routing-keys").strings(&death.routing_keys);
}

/// Merges two encoded maps of annotations. Of equal keys, the one in `new` wins. No bytes stand for
/// an empty map.
pub fn merge_annotations(old: &[u8], new: &[u8]) -> Vec<u8> {
    let mut merged = BTreeMap::new();
    let entries = Value::of(old).pairs().chain(Value::of(new).pairs());
    merged.extend(entries.filter_map(|(key, value)| Some((key.as_str()?, value))));
    if merged.is_empty() {
        return Vec::new();
    }
    Writer::collect(|out| {
        out.map(|map| {
            merged
                .into_iter()
                .for_each(|(name, value)| map.symbol_key(name).put(value))
        })
    })
    .to_vec()
}

#[cfg(test)]
mod tests;
