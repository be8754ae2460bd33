//! Converts values and messages between AMQP 1.0 and [`crate::types`], by RabbitMQ's rules.
//!
//! No conversion fails: a value that has no counterpart in the other protocol is left out. A
//! *field* is a value of an AMQP 0-9-1 table, and a *value* one of AMQP 1.0.

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};

use super::address;
use super::sections::{
    APPLICATION_PROPERTIES, DATA, HEADER, MESSAGE_ANNOTATIONS, PROPERTIES, Property, Sections,
};
use super::value::{DEPTH_MAX, Value, Writer, format_code};
use crate::types::properties::{RawIds, find_raw_ids};
use crate::types::{Properties, ShortStr, Table, Value as Field};

/// The `type` property of a message whose body consists of encoded sections.
const ENCODED_SECTIONS_TYPE: &str = "amqp-1.0";
/// An AMQP 0-9-1 long string with more bytes than this is converted to an AMQP 1.0 binary instead
/// of a string.
const CONVERTED_STRING_LEN_MAX: usize = 4_096;
/// How deep a converted value may be nested, so that it is still accepted inside a section or
/// performative.
const NESTING_MAX: usize = DEPTH_MAX - 8;

/// Converts a map from a client to a table. Entries without a counterpart are left out, and a
/// malformed map gives an empty table.
pub fn to_table(map: Value<'_>) -> Table {
    match map.validate_and_count_elements() {
        Ok(_) => checked_map_to_table(map),
        Err(_) => Table::new(),
    }
}

/// Converts a map that has passed [`Value::validate_and_count_elements`] to a table.
fn checked_map_to_table(map: Value<'_>) -> Table {
    map.map_entries()
        .filter_map(|(key, value)| to_named_field(key, value))
        .collect()
}

/// Converts an entry of an AMQP 1.0 map to a field of an AMQP 0-9-1 table; `None` if the key or the
/// value cannot be converted.
fn to_named_field(key: Value<'_>, value: Value<'_>) -> Option<(ShortStr, Field)> {
    Some((to_short_str(key)?, to_field(value)?))
}

/// Converts an AMQP 1.0 value to an AMQP 0-9-1 field value; `None` if that protocol has no
/// counterpart for it. A list, map or array must have passed
/// [`Value::validate_and_count_elements`].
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
        Value::F32(number) if number.is_finite() => Field::F32(number),
        Value::F64(number) if number.is_finite() => Field::F64(number),
        Value::F32(_) | Value::F64(_) => return None,
        Value::Timestamp(_) => Field::Timestamp(timestamp_to_seconds(value)?),
        Value::Binary(bytes) => Bytes::copy_from_slice(bytes).into(),
        Value::String(text) | Value::Symbol(text) => text.to_owned().into(),
        Value::List(items) | Value::Array(items) => {
            Field::Array(items.iter().filter_map(to_field).collect())
        }
        Value::Map(_) => Field::Table(checked_map_to_table(value)),
        Value::Decimal(_) | Value::Char(_) | Value::Uuid(_) | Value::Described(_) => return None,
    })
}

/// Converts a string, a symbol or a binary to a short string, if it is UTF-8 and fits.
fn to_short_str(value: Value<'_>) -> Option<ShortStr> {
    match value {
        Value::Binary(bytes) => str::from_utf8(bytes).ok()?.parse().ok(),
        _ => value.as_str()?.parse().ok(),
    }
}

/// Converts a timestamp to seconds since 1970. Returns `None` for an earlier time or another type.
fn timestamp_to_seconds(value: Value<'_>) -> Option<u64> {
    let Value::Timestamp(time_ms) = value else {
        return None;
    };
    u64::try_from(time_ms / 1_000).ok()
}

/// Reads the encoded `map` of annotations that consumers have added with the outcome `modified`.
/// Converts each integer value that fits to an AMQP `long`.
pub(crate) fn decode_modified_annotations(map: &[u8]) -> impl Iterator<Item = (&str, Value<'_>)> {
    Value::from_trusted(map)
        .map_entries()
        .filter_map(|(key, value)| {
            let long = value.as_integer().and_then(|number| number.try_into().ok());
            Some((key.as_str()?, long.map_or(value, Value::I64)))
        })
}

/// Sets a header for each of the [`decode_modified_annotations`] in `map` that has a simple type.
/// Leaves the headers sorted by name.
pub(crate) fn add_modified_annotations_as_headers(map: &[u8], headers: &mut Table) {
    let mut merged = Table::new();
    for (name, value) in decode_modified_annotations(map) {
        if matches!(value, Value::List(_) | Value::Map(_) | Value::Array(_)) {
            continue;
        }
        if let Ok(name) = ShortStr::new(name)
            && let Some(field) = to_field(value)
        {
            merged.0.push((name, field));
        }
    }

    // The annotations stand first, so they replace headers of the same names.
    merged.0.append(&mut headers.0);
    *headers = sort_and_dedup(merged);
}

/// Sorts headers by name, and keeps the first of each name.
fn sort_and_dedup(mut headers: Table) -> Table {
    headers.0.sort_by(|(one, _), (other, _)| one.cmp(other));
    headers.0.dedup_by(|(one, _), (other, _)| one == other);
    headers
}

/// Converts an AMQP 1.0 message's sections to the properties that other protocols and exchanges
/// see.
pub fn to_properties(sections: &Sections<'_>) -> Properties {
    let mut headers = Table::new();
    let message_id = convert_id_or_add_header(
        sections.property(Property::MessageId),
        "x-message-id",
        &mut headers,
    );
    let correlation_id = convert_id_or_add_header(
        sections.property(Property::CorrelationId),
        "x-correlation-id",
        &mut headers,
    );
    let annotations = sections.annotations.map_entries();
    headers
        .0
        .extend(annotations.filter_map(annotation_to_header));
    let application_properties = sections.application_properties.map_entries();
    headers
        .0
        .extend(application_properties.filter_map(application_property_to_header));

    let reply_to = match sections.property(Property::ReplyTo) {
        Value::String(to) if to.starts_with("/queues/") => {
            address::parse_queue_name(to).map(|name| ShortStr::truncated(&name))
        }
        other => to_short_str(other),
    };
    let kind = if sections.body.section_descriptor() == DATA {
        sections
            .annotations
            .get("x-basic-type")
            .and_then(to_short_str)
    } else {
        Some(ENCODED_SECTIONS_TYPE.into())
    };

    let header = sections.header();
    let string_property = |property| to_short_str(sections.property(property));
    Properties {
        content_type: string_property(Property::ContentType),
        content_encoding: string_property(Property::ContentEncoding),
        headers: (!headers.is_empty()).then(|| sort_and_dedup(headers)),
        delivery_mode: header.durable.then_some(2),
        priority: header.priority,
        correlation_id,
        reply_to,
        expiration: header
            .ttl_ms
            .map(|ttl_ms| ShortStr::truncated(&ttl_ms.to_string())),
        message_id,
        timestamp: timestamp_to_seconds(sections.property(Property::CreationTime)),
        kind,
        user_id: string_property(Property::UserId),
        app_id: string_property(Property::GroupId),
        cluster_id: None,
    }
}

/// Converts a message id or a correlation id to a short string. An id that is a binary, or a string
/// of more than 255 bytes, is put into the header `fallback_header` instead, and the result is
/// `None`.
fn convert_id_or_add_header(
    id: Value<'_>,
    fallback_header: &'static str,
    headers: &mut Table,
) -> Option<ShortStr> {
    match id {
        Value::U64(number) => number.to_string().try_into().ok(),
        Value::Uuid(bytes) => uuid_to_urn(bytes).try_into().ok(),
        Value::String(text) => {
            let short_id = ShortStr::new(text).ok();
            if short_id.is_none() {
                headers.insert(fallback_header, text.to_owned());
            }
            short_id
        }
        Value::Binary(bytes) => {
            headers.insert(
                fallback_header,
                Field::ByteArray(Bytes::copy_from_slice(bytes)),
            );
            None
        }
        _ => None,
    }
}

/// Converts an application property to a header, unless it must be left out.
fn application_property_to_header(
    (key, value): (Value<'_>, Value<'_>),
) -> Option<(ShortStr, Field)> {
    match (key, value) {
        // Leave out a CC list: dead-lettering would use it as routing keys, whose permissions were
        // never checked.
        (Value::String("CC"), Value::List(_) | Value::Array(_)) => None,
        (Value::String(_), _) => to_named_field(key, value),
        _ => None,
    }
}

/// Converts a message annotation to a header. Some of the broker's own annotations have other names
/// in AMQP 0-9-1, and some are left out.
fn annotation_to_header((key, value): (Value<'_>, Value<'_>)) -> Option<(ShortStr, Field)> {
    match (key.as_str()?, value) {
        ("x-cc", _) => Some(("CC".into(), to_field(value)?)),
        ("x-opt-rabbitmq-received-time", Value::Timestamp(time_ms)) => {
            Some(("timestamp_in_ms".into(), time_ms.into()))
        }
        ("x-opt-deaths", Value::Array(deaths)) => {
            let deaths = deaths.iter().map(to_x_death_element).collect();
            Some(("x-death".into(), Field::Array(deaths)))
        }
        ("x-exchange" | "x-routing-key" | "x-death" | "x-opt-deaths", _) => None,
        (name, _) if name.starts_with("x-basic-") => None,
        _ => to_named_field(key, value),
    }
}

/// Converts an element of `x-opt-deaths` to one of `x-death`, for a dead letter that a client has
/// published again.
fn to_x_death_element(map: Value<'_>) -> Field {
    let mut fields = Vec::new();
    for (name, field) in checked_map_to_table(map).0 {
        match name.as_str() {
            "first-time" => fields.push(("time".into(), field)),
            "last-time" => {}
            "ttl" => {
                if let Some(ttl_ms) = field.as_i64() {
                    fields.push(("original-expiration".into(), ttl_ms.to_string().into()));
                }
            }
            _ => fields.push((name, field)),
        }
    }
    Field::Table(Table(fields))
}

/// Formats a UUID as `urn:uuid:…` (RFC 9562).
pub fn uuid_to_urn(uuid: [u8; 16]) -> String {
    let hex = format!("{:032x}", u128::from_be_bytes(uuid));
    let groups = [0..8, 8..12, 12..16, 16..20, 20..32].map(|group| &hex[group]);
    format!("urn:uuid:{}", groups.join("-"))
}

/// Parses `urn:uuid:…`. Returns `None` unless the text has exactly the form of [`uuid_to_urn`],
/// apart from the case of its digits.
pub(crate) fn uuid_from_urn(text: &str) -> Option<[u8; 16]> {
    let hex = text.strip_prefix("urn:uuid:")?.replace('-', "");
    let uuid = u128::from_str_radix(&hex, 16).ok()?.to_be_bytes();
    uuid_to_urn(uuid).eq_ignore_ascii_case(text).then_some(uuid)
}

/// Writes a table as a map whose keys are strings.
pub fn put_table(out: &mut Writer<'_>, table: &Table) {
    put_map(out, named_fields(table), Value::String, NESTING_MAX);
}

/// Encodes a durable message that has only annotations, a creation time in milliseconds since 1970,
/// and an empty body.
pub fn encode_annotations_only_message(annotations: &Table, created_ms: u64) -> BytesMut {
    let mut message = BytesMut::new();
    let out = &mut Writer::new(&mut message);
    // The header's first field is `durable`.
    out.put_descriptor(HEADER).list(|header| header.put(true));
    put_map(
        out.put_descriptor(MESSAGE_ANNOTATIONS),
        named_fields(annotations),
        Value::Symbol,
        NESTING_MAX,
    );
    let created = Value::Timestamp(created_ms.cast_signed());
    put_properties_section(out, &[(Property::CreationTime, Some(created))]);
    put_data_section_prefix(&mut message, 0);
    message
}

/// Iterates over a table's fields, with their names as `&str`.
fn named_fields(table: &Table) -> impl Iterator<Item = (&str, &Field)> {
    table.iter().map(|(name, field)| (name.as_str(), field))
}

/// Writes `fields` as a map, with keys of the type that `to_key` gives them. Values may nest
/// `depth` more levels. Fields that cannot be converted are left out.
fn put_map<'a>(
    out: &mut Writer<'_>,
    fields: impl Iterator<Item = (&'a str, &'a Field)>,
    to_key: fn(&'a str) -> Value<'a>,
    depth: usize,
) {
    let mut seen_names = BTreeSet::new();
    out.map(|map| {
        for (name, field) in fields {
            // Unlike a table, a map must not have a key twice.
            let is_first = seen_names.insert(name);
            if is_first {
                put_field(map, Some(to_key(name)), field, depth);
            }
        }
    });
}

/// Writes a field value, after its `key` if it has one. Writes nothing if the value has no
/// counterpart, or is an array or a table and `depth` allows no more nesting.
fn put_field(out: &mut Writer<'_>, key: Option<Value<'_>>, field: &Field, depth: usize) {
    let simple_value = to_simple_value(field);
    let is_compound = matches!(field, Field::Array(_) | Field::Table(_));
    let is_convertible = simple_value.is_some() || (is_compound && depth > 0);
    if !is_convertible {
        return;
    }

    if let Some(key) = key {
        out.put(key);
    }
    match field {
        Field::Array(elements) => out.list(|list| {
            for element in elements {
                put_field(list, None, element, depth - 1);
            }
        }),
        Field::Table(table) => put_map(out, named_fields(table), symbol_if_ascii, depth - 1),
        _ => out.put(simple_value),
    }
}

/// The key for a field of a nested table: a symbol if possible, or else a string. A symbol may have
/// only ASCII, and clients fail on any other.
fn symbol_if_ascii(name: &str) -> Value<'_> {
    if name.is_ascii() {
        Value::Symbol(name)
    } else {
        Value::String(name)
    }
}

/// Converts a field value to an AMQP 1.0 value of a simple type. Returns `None` for an array, a
/// table, a decimal, or a timestamp that is out of range.
pub(crate) fn to_simple_value(field: &Field) -> Option<Value<'_>> {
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
        Field::Timestamp(seconds) => seconds_to_timestamp(seconds)?,
        Field::LongStr(ref bytes)
            if bytes.len() <= CONVERTED_STRING_LEN_MAX && !bytes.contains(&0) =>
        {
            str::from_utf8(bytes).map_or(Value::Binary(bytes), Value::String)
        }
        Field::LongStr(ref bytes) | Field::ByteArray(ref bytes) => Value::Binary(bytes),
        Field::Decimal { .. } | Field::Array(_) | Field::Table(_) => return None,
    })
}

/// Converts seconds since 1970 to a timestamp, unless its milliseconds would overflow.
fn seconds_to_timestamp<'a>(seconds: u64) -> Option<Value<'a>> {
    seconds
        .cast_signed()
        .checked_mul(1_000)
        .map(Value::Timestamp)
}

/// Converts an AMQP 0-9-1 message, given by its `encoded` properties and its `body`, to the AMQP
/// 1.0 sections after the header. Returns the sections in two parts, so that the body is not
/// copied: a new buffer with their beginning, and the final part of `body` that must follow it.
pub fn to_sections<'a>(encoded: &[u8], body: &'a [u8]) -> (BytesMut, &'a [u8]) {
    let encoded = Bytes::copy_from_slice(encoded);
    let mut properties = Properties::decode(&encoded).unwrap_or_default();
    let headers = properties.headers.take().unwrap_or_default();
    let embedded = embedded_sections(&properties, body);

    let mut head = BytesMut::with_capacity(128 + encoded.len());
    let out = &mut Writer::new(&mut head);
    put_annotations(out, properties.kind.take(), &headers);
    // If the body itself consists of AMQP 1.0 sections, those take precedence over the sections
    // that would be converted from the properties.
    match embedded.unwrap_or_default().properties {
        Value::Null => put_properties(out, &properties, find_raw_ids(&encoded)),
        section => out.put_descriptor(PROPERTIES).put(section),
    }
    match embedded.unwrap_or_default().application_properties {
        Value::Null => put_application_properties(out, &headers),
        section => out.put_descriptor(APPLICATION_PROPERTIES).put(section),
    }

    if let Some(embedded) = embedded {
        return (head, embedded.body.0);
    }
    put_data_section_prefix(&mut head, body.len());
    (head, body)
}

/// The AMQP 1.0 sections in the body of an AMQP 0-9-1 message, if its `type` says that it has them
/// and they can be trusted.
fn embedded_sections<'a>(properties: &Properties, body: &'a [u8]) -> Option<Sections<'a>> {
    if properties.kind.as_deref() != Some(ENCODED_SECTIONS_TYPE) {
        return None;
    }
    let sections = Sections::read(body).ok()?;

    // Only the outer user id was checked against the publisher's login. A body that claims another
    // one stays opaque.
    let outer_user = Value::from(properties.user_id.as_ref().map(ShortStr::as_bytes));
    let inner_user = sections.property(Property::UserId);
    (inner_user.is_null() || inner_user == outer_user).then_some(sections)
}

/// Writes the message-annotations section, from the property `type` (`kind`), the header CC and the
/// headers whose names start with `x-`.
fn put_annotations(out: &mut Writer<'_>, kind: Option<ShortStr>, headers: &Table) {
    let kind = kind.map(Field::from);
    let from_kind = kind.iter().map(|kind| ("x-basic-type", kind));
    let from_headers = named_fields(headers).filter_map(|(name, field)| match name {
        "CC" => Some(("x-cc", field)),
        _ if name.starts_with("x-") => Some((name, field)),
        _ => None,
    });
    put_map(
        out.put_descriptor(MESSAGE_ANNOTATIONS),
        from_kind.chain(from_headers),
        Value::Symbol,
        NESTING_MAX,
    );
}

/// Writes the application-properties section, from the headers of simple types whose names do not
/// start with `x-`. Writes nothing if there are none.
fn put_application_properties(out: &mut Writer<'_>, headers: &Table) {
    let mut fields = named_fields(headers)
        .filter(|(name, field)| !name.starts_with("x-") && to_simple_value(field).is_some())
        .peekable();
    if fields.peek().is_some() {
        put_map(
            out.put_descriptor(APPLICATION_PROPERTIES),
            fields,
            Value::String,
            0,
        );
    }
}

/// Appends the start of a data section: its descriptor, and the format code and length of a binary.
pub(crate) fn put_data_section_prefix(head: &mut BytesMut, len: usize) {
    Writer::new(head).put_descriptor(DATA);
    head.extend_from_slice(&[format_code::VBIN32]);
    head.extend_from_slice(&(len as u32).to_be_bytes());
}

/// Writes the properties section for AMQP 0-9-1 `properties`. The two ids are taken from `ids`,
/// because they need not be UTF-8.
fn put_properties(out: &mut Writer<'_>, properties: &Properties, ids: RawIds<'_>) {
    let user_id = properties.user_id.as_ref().map(ShortStr::as_bytes);
    let reply_to = properties.reply_to.as_deref().map(address::for_queue);
    let content_type = properties.content_type.as_deref();
    let content_encoding = properties.content_encoding.as_deref();
    let fields = [
        (Property::MessageId, ids.message_id.map(to_id_value)),
        (Property::UserId, user_id.map(Value::Binary)),
        (Property::ReplyTo, reply_to.as_deref().map(Value::String)),
        (Property::CorrelationId, ids.correlation_id.map(to_id_value)),
        (Property::ContentType, content_type.map(Value::Symbol)),
        (
            Property::ContentEncoding,
            content_encoding.map(Value::Symbol),
        ),
        (
            Property::CreationTime,
            properties.timestamp.and_then(seconds_to_timestamp),
        ),
        (
            Property::GroupId,
            properties.app_id.as_deref().map(Value::String),
        ),
    ];
    put_properties_section(out, &fields);
}

/// Converts the bytes of a message id or a correlation id to a UUID, a string or a binary: the
/// first of these that they can be.
fn to_id_value(bytes: &[u8]) -> Value<'_> {
    match str::from_utf8(bytes) {
        Ok(text) => uuid_from_urn(text).map_or(Value::String(text), Value::Uuid),
        Err(_) => Value::Binary(bytes),
    }
}

/// Writes a properties section with these fields, unless none of them has a value. The section is a
/// list that ends with the last value, and has null for the absent fields before it.
pub(crate) fn put_properties_section(
    out: &mut Writer<'_>,
    fields: &[(Property, Option<Value<'_>>)],
) {
    let mut values = [None; Property::ALL.len()];
    for (property, value) in fields {
        values[*property as usize] = *value;
    }

    let Some(last) = values.iter().rposition(Option::is_some) else {
        return;
    };
    out.put_descriptor(PROPERTIES).list(|list| {
        for value in &values[..=last] {
            list.put(*value);
        }
    });
}
