//! Converts values and messages between AMQP 1.0 and [`crate::types`], by RabbitMQ's rules.
//!
//! No conversion fails: what has no counterpart is left out.

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};

use super::address;
use super::sections::{
    APPLICATION_PROPERTIES, DATA, HEADER, MESSAGE_ANNOTATIONS, PROPERTIES, Property, Sections,
};
use super::value::{DEPTH_MAX, Value, Writer};
use crate::types::properties::raw_ids;
use crate::types::{Properties, ShortStr, Table, Value as Field};

/// The `type` property of a message whose body consists of encoded sections.
const ENCODED: &str = "amqp-1.0";
/// A longer string becomes a binary.
const TEXT_LEN_MAX: usize = 4_096;
/// How deep a converted value may be nested, so that it is still accepted inside a section or
/// performative.
const NESTING_MAX: usize = DEPTH_MAX - 8;

/// The entries of a map whose keys are strings or symbols. Empty if the map is malformed.
pub fn to_table(map: Value<'_>) -> Table {
    map.check().map(|_| table(map)).unwrap_or_default()
}

fn table(map: Value<'_>) -> Table {
    map.pairs()
        .filter_map(|(key, value)| short(key).zip(to_field(value)))
        .collect()
}

/// A list, map or array must have passed [`Value::check`].
fn to_field(value: Value<'_>) -> Option<Field> {
    Some(match value {
        Value::Null => Field::Void,
        Value::Bool(truth) => Field::Bool(truth),
        Value::U8(number) => Field::U8(number),
        Value::U16(number) => Field::U16(number),
        Value::U32(number) => Field::U32(number),
        Value::U64(number) => Field::I64(number.cast_signed()),
        Value::I8(number) => Field::I8(number),
        Value::I16(number) => Field::I16(number),
        Value::I32(number) => Field::I32(number),
        Value::I64(number) => Field::I64(number),
        Value::F32(number) => number.is_finite().then_some(Field::F32(number))?,
        Value::F64(number) => number.is_finite().then_some(Field::F64(number))?,
        Value::Timestamp(_) => Field::Timestamp(seconds(value)?),
        Value::Binary(bytes) => Bytes::copy_from_slice(bytes).into(),
        Value::String(text) | Value::Symbol(text) => text.to_owned().into(),
        Value::List(items) | Value::Array(items) => {
            Field::Array(items.iter().filter_map(to_field).collect())
        }
        Value::Map(_) => Field::Table(table(value)),
        Value::Decimal(_) | Value::Char(_) | Value::Uuid(_) | Value::Described(_) => return None,
    })
}

fn short(value: Value<'_>) -> Option<ShortStr> {
    match value {
        Value::Binary(bytes) => str::from_utf8(bytes).ok()?.parse().ok(),
        _ => value.as_str()?.parse().ok(),
    }
}

fn seconds(value: Value<'_>) -> Option<u64> {
    let Value::Timestamp(time_ms) = value else {
        return None;
    };
    u64::try_from(time_ms / 1_000).ok()
}

/// The annotations that consumers have added with the outcome `modified`. Their integers become
/// longs.
pub(crate) fn modified(map: &[u8]) -> impl Iterator<Item = (&str, Value<'_>)> {
    Value::of(map).pairs().filter_map(|(key, value)| {
        let long = value.as_integer().and_then(|number| number.try_into().ok());
        Some((key.as_str()?, long.map_or(value, Value::I64)))
    })
}

/// Sets a header for each [`modified`] annotation of a simple type.
pub(crate) fn add_modified(map: &[u8], headers: &mut Table) {
    let simple = modified(map)
        .filter(|(_, value)| !matches!(value, Value::List(_) | Value::Map(_) | Value::Array(_)));
    let added = simple.filter_map(|(name, value)| name.parse().ok().zip(to_field(value)));
    *headers = unique(added.chain(std::mem::take(&mut headers.0)).collect());
}

/// Sorts headers by name, and keeps the first of each name.
fn unique(mut headers: Table) -> Table {
    headers.0.sort_by(|one, other| one.0.cmp(&other.0));
    headers.0.dedup_by(|one, other| one.0 == other.0);
    headers
}

/// The properties of a message for other protocols, and for exchanges.
pub fn to_properties(sections: &Sections<'_>) -> Properties {
    let mut headers = Table::new();
    let mut id = |property, header: &'static str| {
        let value = sections.property(property);
        let field = match value {
            Value::U64(number) => return number.to_string().try_into().ok(),
            Value::Uuid(bytes) => return urn(bytes).try_into().ok(),
            Value::String(text) => match text.parse::<ShortStr>() {
                Ok(text) => return Some(text),
                Err(_) => text.to_owned().into(),
            },
            Value::Binary(bytes) => Field::ByteArray(Bytes::copy_from_slice(bytes)),
            _ => return None,
        };
        headers.insert(header, field);
        None
    };
    let message_id = id(Property::MessageId, "x-message-id");
    let correlation_id = id(Property::CorrelationId, "x-correlation-id");
    headers
        .0
        .extend(sections.annotations.pairs().filter_map(annotation_header));
    let own = sections
        .application_properties
        .pairs()
        .filter_map(|entry| match entry {
            // Dead-lettering would take these for routing keys, whose permissions nobody has
            // checked.
            (Value::String("CC"), Value::List(_) | Value::Array(_)) => None,
            (key @ Value::String(_), value) => short(key).zip(to_field(value)),
            _ => None,
        });
    headers.0.extend(own);
    let header = sections.header();
    let text = |property| short(sections.property(property));
    Properties {
        content_type: text(Property::ContentType),
        content_encoding: text(Property::ContentEncoding),
        headers: (!headers.is_empty()).then(|| unique(headers)),
        delivery_mode: header.durable.then_some(2),
        priority: header.priority,
        correlation_id,
        reply_to: match sections.property(Property::ReplyTo) {
            Value::String(to) if to.starts_with("/queues/") => {
                address::queue(to).map(|name| ShortStr::cut(&name))
            }
            other => short(other),
        },
        expiration: header
            .ttl_ms
            .map(|ttl_ms| ShortStr::cut(&ttl_ms.to_string())),
        message_id,
        timestamp: seconds(sections.property(Property::CreationTime)),
        kind: match sections.body.kind() {
            DATA => sections.annotations.get("x-basic-type").and_then(short),
            _ => Some(ENCODED.into()),
        },
        user_id: text(Property::UserId),
        app_id: text(Property::GroupId),
        cluster_id: None,
    }
}

fn annotation_header((key, value): (Value<'_>, Value<'_>)) -> Option<(ShortStr, Field)> {
    match (key.as_str()?, value) {
        ("x-cc", _) => Some(("CC".into(), to_field(value)?)),
        ("x-opt-rabbitmq-received-time", Value::Timestamp(time_ms)) => {
            Some(("timestamp_in_ms".into(), time_ms.into()))
        }
        ("x-opt-deaths", Value::Array(deaths)) => Some((
            "x-death".into(),
            Field::Array(deaths.iter().map(death).collect()),
        )),
        ("x-exchange" | "x-routing-key" | "x-death" | "x-opt-deaths", _) => None,
        (name, _) if name.starts_with("x-basic-") => None,
        _ => short(key).zip(to_field(value)),
    }
}

/// Converts an element of `x-opt-deaths` in a dead letter that a client has published again.
fn death(map: Value<'_>) -> Field {
    let fields = table(map)
        .0
        .into_iter()
        .filter_map(|(name, field)| match name.as_str() {
            "first-time" => Some(("time".into(), field)),
            "last-time" => None,
            "ttl" => Some((
                "original-expiration".into(),
                field.as_i64()?.to_string().into(),
            )),
            _ => Some((name, field)),
        });
    Field::Table(fields.collect())
}

/// A UUID as text (RFC 9562).
pub fn urn(uuid: [u8; 16]) -> String {
    let hex = format!("{:032x}", u128::from_be_bytes(uuid));
    let groups = [0..8, 8..12, 12..16, 16..20, 20..32].map(|group| &hex[group]);
    format!("urn:uuid:{}", groups.join("-"))
}

pub(crate) fn uuid(text: &str) -> Option<[u8; 16]> {
    let hex = text.strip_prefix("urn:uuid:")?.replace('-', "");
    let uuid = u128::from_str_radix(&hex, 16).ok()?.to_be_bytes();
    urn(uuid).eq_ignore_ascii_case(text).then_some(uuid)
}

/// Writes a table as a map whose keys are strings.
pub fn put_table(out: &mut Writer<'_>, table: &Table) {
    put_map(out, entries(table), Value::String, NESTING_MAX);
}

/// A durable message that has only annotations, a creation time in milliseconds since 1970, and an
/// empty body.
pub fn annotated_message(annotations: &Table, created_ms: u64) -> BytesMut {
    let mut message = BytesMut::new();
    let out = &mut Writer::new(&mut message);
    out.described(HEADER)
        .list(|list| list.put(Value::Bool(true)));
    put_map(
        out.described(MESSAGE_ANNOTATIONS),
        entries(annotations),
        Value::Symbol,
        NESTING_MAX,
    );
    out.described(PROPERTIES).list(|list| {
        (0..Property::CreationTime as usize).for_each(|_| list.put(Value::Null));
        list.put(Value::Timestamp(created_ms.cast_signed()));
    });
    start_data(&mut message, 0);
    message
}

fn entries(table: &Table) -> impl Iterator<Item = (&str, &Field)> {
    table.iter().map(|(name, field)| (name.as_str(), field))
}

/// Unlike a table, a map must not have a key twice.
fn put_map<'a>(
    out: &mut Writer<'_>,
    fields: impl Iterator<Item = (&'a str, &'a Field)>,
    key: fn(&'a str) -> Value<'a>,
    depth: usize,
) {
    let mut seen = BTreeSet::new();
    out.map(|map| {
        for (name, field) in fields.filter(|(name, _)| seen.insert(*name)) {
            put_field(map, Some(key(name)), field, depth);
        }
    });
}

/// Writes the key, if there is one, and the field, or neither.
fn put_field(out: &mut Writer<'_>, key: Option<Value<'_>>, field: &Field, depth: usize) {
    let simple = simple(field);
    if simple.is_none() && !matches!(field, Field::Array(_) | Field::Table(_) if depth > 0) {
        return;
    }
    if let Some(key) = key {
        out.put(key);
    }
    match field {
        Field::Array(fields) => out.list(|list| {
            fields
                .iter()
                .for_each(|field| put_field(list, None, field, depth - 1))
        }),
        Field::Table(table) => {
            // A symbol has only ASCII, and clients fail on any other.
            let key = |name| {
                if str::is_ascii(name) {
                    Value::Symbol(name)
                } else {
                    Value::String(name)
                }
            };
            put_map(out, entries(table), key, depth - 1);
        }
        _ => out.put(simple),
    }
}

pub(crate) fn simple(field: &Field) -> Option<Value<'_>> {
    Some(match *field {
        Field::Void => Value::Null,
        Field::Bool(truth) => Value::Bool(truth),
        Field::U8(number) => Value::U8(number),
        Field::U16(number) => Value::U16(number),
        Field::U32(number) => Value::U32(number),
        Field::I8(number) => Value::I8(number),
        Field::I16(number) => Value::I16(number),
        Field::I32(number) => Value::I32(number),
        Field::I64(number) => Value::I64(number),
        Field::F32(number) => Value::F32(number),
        Field::F64(number) => Value::F64(number),
        Field::Timestamp(seconds) => timestamp(seconds)?,
        Field::LongStr(ref bytes) if bytes.len() <= TEXT_LEN_MAX && !bytes.contains(&0) => {
            str::from_utf8(bytes).map_or(Value::Binary(bytes), Value::String)
        }
        Field::LongStr(ref bytes) | Field::ByteArray(ref bytes) => Value::Binary(bytes),
        Field::Decimal { .. } | Field::Array(_) | Field::Table(_) => return None,
    })
}

fn timestamp<'a>(seconds: u64) -> Option<Value<'a>> {
    seconds
        .cast_signed()
        .checked_mul(1_000)
        .map(Value::Timestamp)
}

/// The sections after the header for a message with these encoded properties: their first bytes,
/// and the end of `body` that follows those.
pub fn to_sections<'a>(encoded: &[u8], body: &'a [u8]) -> (BytesMut, &'a [u8]) {
    let encoded = Bytes::copy_from_slice(encoded);
    let mut properties = Properties::decode(&encoded).unwrap_or_default();
    let headers = properties.headers.take().unwrap_or_default();
    let is_encoded = properties.kind.as_deref() == Some(ENCODED);
    let inner = is_encoded.then(|| Sections::read(body).ok()).flatten();
    // Only the outer user id was checked against the publisher's login. A body that claims another
    // one stays opaque.
    let user_id = Value::from(properties.user_id.as_ref().map(|user| user.as_bytes()));
    let inner =
        inner.filter(|inner| [Value::Null, user_id].contains(&inner.property(Property::UserId)));
    let mut head = BytesMut::with_capacity(128 + encoded.len());
    let out = &mut Writer::new(&mut head);

    let kind = properties.kind.take().map(Field::from);
    let annotations = entries(&headers).filter_map(|(name, field)| match name {
        "CC" => Some(("x-cc", field)),
        _ => name.starts_with("x-").then_some((name, field)),
    });
    let annotations = kind
        .iter()
        .map(|kind| ("x-basic-type", kind))
        .chain(annotations);
    put_map(
        out.described(MESSAGE_ANNOTATIONS),
        annotations,
        Value::Symbol,
        NESTING_MAX,
    );
    match inner.unwrap_or_default().properties {
        Value::Null => put_properties(out, &properties, raw_ids(&encoded)),
        given => out.described(PROPERTIES).put(given),
    }
    let own = || {
        entries(&headers).filter(|(name, field)| !name.starts_with("x-") && simple(field).is_some())
    };
    match inner.unwrap_or_default().application_properties {
        Value::Null if own().next().is_none() => {}
        Value::Null => put_map(
            out.described(APPLICATION_PROPERTIES),
            own(),
            Value::String,
            0,
        ),
        given => out.described(APPLICATION_PROPERTIES).put(given),
    }
    if let Some(inner) = inner {
        return (head, inner.body.0);
    }
    start_data(&mut head, body.len());
    (head, body)
}

/// Appends the start of a data section: its descriptor, and the format code and length of a binary.
pub(crate) fn start_data(head: &mut BytesMut, len: usize) {
    Writer::new(head).described(DATA);
    head.extend_from_slice(&[0xb0]);
    head.extend_from_slice(&(len as u32).to_be_bytes());
}

fn put_properties(out: &mut Writer<'_>, properties: &Properties, ids: [Option<&[u8]>; 2]) {
    let [message_id, correlation_id] = ids.map(|id| match str::from_utf8(id?) {
        Ok(text) => Some(uuid(text).map_or(Value::String(text), Value::Uuid)),
        Err(_) => id.map(Value::Binary),
    });
    let reply_to = properties.reply_to.as_deref().map(address::of_queue);
    let fields = [
        message_id,
        properties
            .user_id
            .as_ref()
            .map(|user| Value::Binary(user.as_bytes())),
        None,
        None,
        reply_to.as_deref().map(Value::String),
        correlation_id,
        properties.content_type.as_deref().map(Value::Symbol),
        properties.content_encoding.as_deref().map(Value::Symbol),
        None,
        properties.timestamp.and_then(timestamp),
        properties.app_id.as_deref().map(Value::String),
    ];
    if let Some(last) = fields.iter().rposition(Option::is_some) {
        out.described(PROPERTIES)
            .list(|list| fields[..=last].iter().for_each(|field| list.put(*field)));
    }
}
