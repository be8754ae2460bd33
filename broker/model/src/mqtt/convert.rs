//! Converts a message's properties between MQTT and both versions of AMQP, by RabbitMQ's rules.
//!
//! No conversion fails: what has no counterpart is left out.
//!
//! An MQTT message's *envelope* is everything that is stored of it besides its topic and its
//! payload. The *forwarded* properties are those that pass from a publisher to subscribers.

use std::borrow::Cow;
use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};

use super::Qos;
use super::properties::{
    CONTENT_TYPE, CORRELATION_DATA, ForwardedProperties, RESPONSE_TOPIC, USER_PROPERTY,
    as_mqtt_string, put_property,
};
use super::stored::Envelope;
use super::topic::Mapping;
use crate::amqp10::convert::{
    put_data_section_prefix, put_properties_section, to_simple_value, uuid_from_urn, uuid_to_urn,
};
use crate::amqp10::sections::{
    APPLICATION_PROPERTIES, DATA, MESSAGE_ANNOTATIONS, Property, Sections,
};
use crate::amqp10::{Value, Writer, address};
use crate::types::properties::find_raw_ids;
use crate::types::{Properties, ShortStr, Table, Value as Field};

/// The header with the routing key of the Response Topic.
const REPLY_TO_TOPIC_HEADER: &str = "x-reply-to-topic";
/// The header with Correlation Data that cannot be a short string.
const CORRELATION_ID_HEADER: &str = "x-correlation-id";
/// The Content Type of a payload that consists of encoded AMQP 1.0 sections.
const ENCODED_SECTIONS_CONTENT_TYPE: &str = "message/vnd.rabbitmq.amqp";
/// The most User Properties that are converted; further ones are left out. Exchanges and queues
/// convert a message without yielding, so the work must be bounded. The limit also keeps the result
/// below the number of values that an AMQP 1.0 message may have before its body.
const USER_PROPERTIES_MAX: usize = 1 << 14;

/// The first User Property of each name, in their order.
fn unique_user_properties(
    forwarded: ForwardedProperties<'_>,
) -> impl Iterator<Item = (&str, &str)> {
    let mut seen_names = BTreeSet::new();
    forwarded
        .user_properties()
        .take(USER_PROPERTIES_MAX)
        .filter(move |(name, _)| seen_names.insert(*name))
}

/// The Content Type, if it is ASCII, as an AMQP 1.0 symbol must be.
fn ascii_content_type(forwarded: ForwardedProperties<'_>) -> Option<&str> {
    forwarded
        .get_text(CONTENT_TYPE)
        .filter(|text| text.is_ascii())
}

/// Converts an MQTT message's envelope to the properties that AMQP 0-9-1 consumers, exchanges and
/// operators see.
pub(crate) fn to_properties(envelope: Envelope<'_>) -> Properties {
    let forwarded = envelope.forwarded_properties;
    let long_str = |bytes: &[u8]| Field::LongStr(Bytes::copy_from_slice(bytes));

    let mut headers = Table::new();
    for (name, value) in unique_user_properties(forwarded) {
        if let Ok(name) = ShortStr::new(name) {
            headers.0.push((name, long_str(value.as_bytes())));
        }
    }
    if let Some((_, routing_key)) = envelope.reply_exchange_and_key {
        headers.insert(REPLY_TO_TOPIC_HEADER, long_str(routing_key.as_bytes()));
    }

    let mut correlation_id = None;
    if let Some(data) = forwarded.get(CORRELATION_DATA) {
        correlation_id = to_correlation_id(data);
        if correlation_id.is_none() {
            headers.insert(CORRELATION_ID_HEADER, long_str(data));
        }
    }
    headers.0.sort_by(|(one, _), (other, _)| one.cmp(other));

    let is_transient = envelope.qos == Qos::AtMostOnce;
    let received_s = envelope.expiry.map(|expiry| expiry.received_at_ms / 1_000);
    Properties {
        content_type: ascii_content_type(forwarded).and_then(|text| text.parse().ok()),
        headers: (!headers.is_empty()).then_some(headers),
        delivery_mode: Some(if is_transient { 1 } else { 2 }),
        correlation_id,
        expiration: envelope
            .expiry
            .map(|expiry| ShortStr::truncated(&expiry.ttl_ms().to_string())),
        timestamp: received_s.filter(|seconds| *seconds > 0),
        ..Properties::default()
    }
}

/// Correlation Data as an AMQP 0-9-1 correlation id, if it is UTF-8 without U+0000 and fits into a
/// short string.
fn to_correlation_id(data: &[u8]) -> Option<ShortStr> {
    let text = str::from_utf8(data).ok()?;
    if text.contains('\0') {
        return None;
    }
    ShortStr::new(text).ok()
}

/// Converts an MQTT message's envelope to the AMQP 1.0 sections that stand between the header and a
/// payload of `payload_len` bytes.
pub(crate) fn to_sections(envelope: Envelope<'_>, payload_len: usize) -> BytesMut {
    let forwarded = envelope.forwarded_properties;
    let mut head = BytesMut::with_capacity(64 + forwarded.0.len());
    let out = &mut Writer::new(&mut head);

    let (annotations, application_properties): (Vec<_>, Vec<_>) = unique_user_properties(forwarded)
        .partition(|(name, _)| name.starts_with("x-") && name.is_ascii());
    out.put_descriptor(MESSAGE_ANNOTATIONS).map(|map| {
        for (name, value) in annotations {
            map.put_symbol_key(name).put(value);
        }
    });

    let reply_to = envelope
        .reply_exchange_and_key
        .map(|(exchange, routing_key)| {
            format!(
                "/exchanges/{}/{}",
                address::encode(exchange),
                address::encode(routing_key)
            )
        });
    let correlation_id = forwarded.get(CORRELATION_DATA).map(|data| {
        let uuid = str::from_utf8(data).ok().and_then(uuid_from_urn);
        uuid.map_or(Value::Binary(data), Value::Uuid)
    });
    let fields = [
        (Property::ReplyTo, reply_to.as_deref().map(Value::String)),
        (Property::CorrelationId, correlation_id),
        (
            Property::ContentType,
            ascii_content_type(forwarded).map(Value::Symbol),
        ),
    ];
    put_properties_section(out, &fields);

    if !application_properties.is_empty() {
        out.put_descriptor(APPLICATION_PROPERTIES).map(|map| {
            for (name, value) in application_properties {
                map.put_string_key(name).put(value);
            }
        });
    }
    put_data_section_prefix(&mut head, payload_len);
    head
}

/// Converts an AMQP 0-9-1 message's properties to the encoded MQTT properties for a subscriber.
/// `published` has the same properties in encoded form, because only that form keeps a correlation
/// id that is not UTF-8.
pub(crate) fn from_properties(
    properties: &Properties,
    published: &Bytes,
    topics: Mapping,
) -> Vec<u8> {
    let header = |name| properties.headers.as_ref()?.get(name);
    let reply_key = header(REPLY_TO_TOPIC_HEADER).and_then(Field::as_str);
    let correlation_header = match header(CORRELATION_ID_HEADER) {
        Some(Field::LongStr(data) | Field::ByteArray(data)) => Some(&data[..]),
        _ => None,
    };
    let correlation_data = find_raw_ids(published)
        .correlation_id
        .or(correlation_header);

    let headers = properties.headers.iter().flat_map(Table::iter);
    let user_properties = headers.filter_map(|(name, field)| {
        if name == REPLY_TO_TOPIC_HEADER || name == CORRELATION_ID_HEADER {
            return None;
        }
        let value = match field.as_str() {
            Some(text) => Value::String(text),
            None => to_simple_value(field)?,
        };
        Some((name.as_str(), value))
    });
    encode_subscriber_properties(
        properties.content_type.as_deref(),
        reply_key,
        correlation_data,
        user_properties,
        topics,
    )
}

/// Converts an AMQP 1.0 message's sections to the encoded MQTT properties for a subscriber.
/// `exchange` is the one to which the message was published.
pub(crate) fn from_sections(sections: &Sections<'_>, exchange: &[u8], topics: Mapping) -> Vec<u8> {
    let content_type = if sections.body.section_descriptor() == DATA {
        sections.property(Property::ContentType).as_str()
    } else {
        Some(ENCODED_SECTIONS_CONTENT_TYPE)
    };
    let reply_key = reply_routing_key(sections, exchange);

    let correlation_id = sections.property(Property::CorrelationId);
    let correlation_text = to_user_property_text(correlation_id);
    let correlation_data = match correlation_id {
        Value::Null => None,
        Value::Binary(data) => Some(data),
        _ => correlation_text.as_deref().map(str::as_bytes),
    };

    let user_properties = sections
        .annotations
        .map_entries()
        .chain(sections.application_properties.map_entries())
        .filter_map(|(name, value)| Some((name.as_str()?, value)));
    encode_subscriber_properties(
        content_type,
        reply_key.as_deref(),
        correlation_data,
        user_properties,
        topics,
    )
}

/// The routing key in a message's reply-to address, if that address is at `amq.topic` or at the
/// message's own `exchange`. An MQTT client cannot choose the exchange of its response, so an
/// address elsewhere is of no use to it.
fn reply_routing_key<'a>(sections: &Sections<'a>, exchange: &[u8]) -> Option<Cow<'a, str>> {
    let reply_to = sections.property(Property::ReplyTo).as_str()?;
    let (reply_exchange, routing_key) = address::parse_target(reply_to)?;
    let is_same_exchange = !reply_exchange.is_empty() && reply_exchange.as_bytes() == exchange;
    (reply_exchange == "amq.topic" || is_same_exchange).then_some(routing_key)
}

/// Encodes the MQTT properties that a subscriber gets. Leaves out those that MQTT does not allow.
fn encode_subscriber_properties<'a>(
    content_type: Option<&str>,
    reply_key: Option<&str>,
    correlation_data: Option<&[u8]>,
    user_properties: impl Iterator<Item = (&'a str, Value<'a>)>,
    topics: Mapping,
) -> Vec<u8> {
    let mut out = Vec::new();
    if let Some(content_type) = content_type.and_then(|text| as_mqtt_string(text.as_bytes())) {
        put_property(&mut out, CONTENT_TYPE, &[content_type.as_bytes()]);
    }
    if let Some(key) = reply_key.filter(|key| !key.is_empty()) {
        let mut topic = String::new();
        topics.write_topic(key, &mut topic);
        put_property(&mut out, RESPONSE_TOPIC, &[topic.as_bytes()]);
    }
    if let Some(data) = correlation_data {
        put_property(&mut out, CORRELATION_DATA, &[data]);
    }

    for (name, value) in user_properties {
        let Some(text) = to_user_property_text(value) else {
            continue;
        };
        let pair = [name.as_bytes(), text.as_bytes()];
        if pair.iter().all(|part| as_mqtt_string(part).is_some()) {
            put_property(&mut out, USER_PROPERTY, &pair);
        }
    }
    out
}

/// Formats a value as the text of a User Property. Returns `None` for a binary, a decimal or a
/// compound value.
fn to_user_property_text(value: Value<'_>) -> Option<Cow<'_, str>> {
    Some(match value {
        Value::Null => "".into(),
        Value::String(text) | Value::Symbol(text) => text.into(),
        Value::Bool(truth) => truth.to_string().into(),
        // Unlike `Display`, `Debug` writes a very large or small number with an exponent.
        Value::F32(number) => format!("{number:?}").into(),
        Value::F64(number) => format!("{number:?}").into(),
        Value::Char(code) => char::from_u32(code)?.to_string().into(),
        Value::Timestamp(time_ms) => (time_ms / 1_000).to_string().into(),
        Value::Uuid(bytes) => uuid_to_urn(bytes).into(),
        _ => value.as_integer()?.to_string().into(),
    })
}
