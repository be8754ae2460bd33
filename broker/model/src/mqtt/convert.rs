//! Converts a message's properties between MQTT and both versions of AMQP, by RabbitMQ's rules.
//!
//! No conversion fails: what has no counterpart is left out.

use std::borrow::Cow;
use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};

use super::Qos;
use super::properties::{
    CONTENT_TYPE, CORRELATION_DATA, Forwarded, RESPONSE_TOPIC, USER_PROPERTY, as_text, put,
};
use super::stored::Envelope;
use super::topic::Mapping;
use crate::amqp10::convert::{simple, start_data, urn, uuid};
use crate::amqp10::sections::{
    APPLICATION_PROPERTIES, DATA, MESSAGE_ANNOTATIONS, PROPERTIES, Property, Sections,
};
use crate::amqp10::{Value, Writer, address};
use crate::types::properties::raw_ids;
use crate::types::{Properties, ShortStr, Table, Value as Field};

/// The header with the routing key of the Response Topic.
const REPLY_HEADER: &str = "x-reply-to-topic";
/// The header with Correlation Data that is no short string.
const CORRELATION_HEADER: &str = "x-correlation-id";
/// The Content Type of a payload that consists of encoded AMQP 1.0 sections.
const ENCODED: &str = "message/vnd.rabbitmq.amqp";
/// Exchanges and queues convert a message in one step. So many User Properties stay below the
/// number of values that the head of an AMQP 1.0 message may have; further ones are left out.
const USER_MAX: usize = 1 << 14;

/// The first User Property of each name, in their order.
fn unique_user(forwarded: Forwarded<'_>) -> impl Iterator<Item = (&str, &str)> {
    let mut seen = BTreeSet::new();
    forwarded
        .user()
        .take(USER_MAX)
        .filter(move |(name, _)| seen.insert(*name))
}

fn content_type(forwarded: Forwarded<'_>) -> Option<&str> {
    forwarded.text(CONTENT_TYPE).filter(|text| text.is_ascii())
}

/// The properties for AMQP 0-9-1, exchanges and operators.
pub(crate) fn to_properties(envelope: Envelope<'_>) -> Properties {
    let Envelope {
        qos,
        expiry,
        reply,
        forwarded,
        ..
    } = envelope;
    let field = |bytes: &[u8]| Field::LongStr(Bytes::copy_from_slice(bytes));
    let user = unique_user(forwarded)
        .filter_map(|(name, value)| Some((name.parse().ok()?, field(value.as_bytes()))));
    let mut headers: Table = user.collect();
    if let Some((_, key)) = reply {
        headers.insert(REPLY_HEADER, field(key.as_bytes()));
    }
    let correlation = forwarded.get(CORRELATION_DATA);
    let correlation_id = correlation.and_then(|data| {
        str::from_utf8(data)
            .ok()
            .filter(|id| !id.contains('\0'))?
            .parse()
            .ok()
    });
    if let (Some(data), None) = (correlation, &correlation_id) {
        headers.insert(CORRELATION_HEADER, field(data));
    }
    headers.0.sort_by(|one, other| one.0.cmp(&other.0));
    Properties {
        content_type: content_type(forwarded).and_then(|text| text.parse().ok()),
        headers: (!headers.is_empty()).then_some(headers),
        delivery_mode: Some(if qos == Qos::AtMostOnce { 1 } else { 2 }),
        correlation_id,
        expiration: expiry.map(|expiry| ShortStr::cut(&expiry.ttl_ms().to_string())),
        timestamp: expiry
            .map(|expiry| expiry.received_ms / 1_000)
            .filter(|seconds| *seconds > 0),
        ..Properties::default()
    }
}

/// The AMQP 1.0 sections between the header and a payload of `payload_len` bytes.
pub(crate) fn to_sections(envelope: Envelope<'_>, payload_len: usize) -> BytesMut {
    let forwarded = envelope.forwarded;
    let mut head = BytesMut::with_capacity(64 + forwarded.0.len());
    let out = &mut Writer::new(&mut head);
    let (annotations, own): (Vec<_>, Vec<_>) =
        unique_user(forwarded).partition(|(name, _)| name.starts_with("x-") && name.is_ascii());
    out.described(MESSAGE_ANNOTATIONS).map(|map| {
        annotations
            .iter()
            .for_each(|(name, value)| map.symbol_key(name).put(*value))
    });
    let reply_to = envelope.reply.map(|(exchange, key)| {
        format!(
            "/exchanges/{}/{}",
            address::encode(exchange),
            address::encode(key)
        )
    });
    let correlation_id = forwarded.get(CORRELATION_DATA).map(|data| {
        str::from_utf8(data)
            .ok()
            .and_then(uuid)
            .map_or(Value::Binary(data), Value::Uuid)
    });
    let fields = [
        None,
        None,
        None,
        None,
        reply_to.as_deref().map(Value::String),
        correlation_id,
        content_type(forwarded).map(Value::Symbol),
    ];
    if let Some(last) = fields.iter().rposition(Option::is_some) {
        out.described(PROPERTIES)
            .list(|list| fields[..=last].iter().for_each(|field| list.put(*field)));
    }
    if !own.is_empty() {
        out.described(APPLICATION_PROPERTIES).map(|map| {
            own.iter()
                .for_each(|(name, value)| map.string_key(name).put(*value))
        });
    }
    start_data(&mut head, payload_len);
    head
}

/// The forwarded properties for a message from AMQP 0-9-1. `published` has the correlation id even
/// if it is not UTF-8.
pub(crate) fn from_properties(
    properties: &Properties,
    published: &Bytes,
    topics: Mapping,
) -> Vec<u8> {
    let header = |name| properties.headers.as_ref()?.get(name);
    let correlation = raw_ids(published)[1].or_else(|| match header(CORRELATION_HEADER)? {
        Field::LongStr(data) | Field::ByteArray(data) => Some(&data[..]),
        _ => None,
    });
    let headers = properties.headers.iter().flat_map(Table::iter);
    let user =
        headers.filter(|(name, _)| ![REPLY_HEADER, CORRELATION_HEADER].contains(&name.as_str()));
    let user = user.filter_map(|(name, field)| {
        Some((
            name.as_str(),
            field
                .as_str()
                .map(Value::String)
                .or_else(|| simple(field))?,
        ))
    });
    let reply_key = header(REPLY_HEADER).and_then(Field::as_str);
    forward(
        properties.content_type.as_deref(),
        reply_key,
        correlation,
        user,
        topics,
    )
}

/// The forwarded properties for a message from AMQP 1.0 that was published to `exchange`.
pub(crate) fn from_sections(sections: &Sections<'_>, exchange: &[u8], topics: Mapping) -> Vec<u8> {
    let content_type = if sections.body.kind() == DATA {
        sections.property(Property::ContentType).as_str()
    } else {
        Some(ENCODED)
    };
    // An MQTT client cannot choose the exchange of its response, so an address elsewhere is of no
    // use to it.
    let reply = sections
        .property(Property::ReplyTo)
        .as_str()
        .and_then(address::target);
    let reply_key = reply
        .filter(|(to, _)| to == "amq.topic" || (!to.is_empty() && to.as_bytes() == exchange))
        .map(|(_, key)| key);
    let id = sections.property(Property::CorrelationId);
    let id_text = text(id).filter(|_| !id.is_null());
    let correlation = if let Value::Binary(data) = id {
        Some(data)
    } else {
        id_text.as_deref().map(str::as_bytes)
    };
    let user = sections
        .annotations
        .pairs()
        .chain(sections.application_properties.pairs());
    let user = user.filter_map(|(name, value)| Some((name.as_str()?, value)));
    forward(
        content_type,
        reply_key.as_deref(),
        correlation,
        user,
        topics,
    )
}

fn forward<'a>(
    content_type: Option<&str>,
    reply_key: Option<&str>,
    correlation: Option<&[u8]>,
    user: impl Iterator<Item = (&'a str, Value<'a>)>,
    topics: Mapping,
) -> Vec<u8> {
    let mut out = Vec::new();
    if let Some(content_type) = content_type.and_then(|text| as_text(text.as_bytes())) {
        put(&mut out, CONTENT_TYPE, &[content_type.as_bytes()]);
    }
    if let Some(key) = reply_key.filter(|key| !key.is_empty()) {
        let mut topic = String::new();
        topics.topic(key, &mut topic);
        put(&mut out, RESPONSE_TOPIC, &[topic.as_bytes()]);
    }
    if let Some(data) = correlation {
        put(&mut out, CORRELATION_DATA, &[data]);
    }
    for (name, value) in user.filter_map(|(name, value)| Some((name, text(value)?))) {
        let pair = [name.as_bytes(), value.as_bytes()];
        if pair.iter().all(|part| as_text(part).is_some()) {
            put(&mut out, USER_PROPERTY, &pair);
        }
    }
    out
}

/// A simple value as the value of a User Property.
fn text(value: Value<'_>) -> Option<Cow<'_, str>> {
    Some(match value {
        Value::Null => "".into(),
        Value::String(text) | Value::Symbol(text) => text.into(),
        Value::Bool(truth) => truth.to_string().into(),
        // Unlike `Display`, `Debug` writes a very large or small number with an exponent.
        Value::F32(number) => format!("{number:?}").into(),
        Value::F64(number) => format!("{number:?}").into(),
        Value::Char(code) => char::from_u32(code)?.to_string().into(),
        Value::Timestamp(time_ms) => (time_ms / 1_000).to_string().into(),
        Value::Uuid(bytes) => urn(bytes).into(),
        _ => value.as_integer()?.to_string().into(),
    })
}
