//! The sections of AMQP 1.0 messages as JSON, to show and to publish them. Times are in
//! milliseconds since 1970.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::{Bytes, BytesMut};
use serde_json::{Map, Value as Json, json};
use warren_model::amqp10::convert::uuid_to_urn;
use warren_model::amqp10::sections::{
    APPLICATION_PROPERTIES, DATA, FOOTER, HEADER, MESSAGE_ANNOTATIONS, PROPERTIES, Property,
    SEQUENCE, VALUE,
};
use warren_model::amqp10::{Value, Writer};
use warren_model::message::format::published_amqp10_sections;
use warren_model::types::short_str::truncate_at_char_boundary;
use warren_proto::record::StoredMessage;

/// How many bytes, and how many values, of a body are decoded. As JSON, they take many times as
/// much memory.
const DECODED_MAX: usize = 64 << 10;

/// The sections of a publish payload as they were published; `None` for a message of another
/// protocol. `value` has a body that is not data. Of one with more than `len_max` bytes, only the
/// start of a string is shown.
pub fn to_json(payload: &[u8], len_max: usize) -> Option<Json> {
    let sections = published_amqp10_sections(&StoredMessage::decode(payload).ok()?)?;
    let (header, body, len_max) = (sections.header(), sections.body, len_max.min(DECODED_MAX));
    let mut left = DECODED_MAX;
    let mut decode = |value: Value<'_>| match value {
        Value::String(text) => Some(truncate_at_char_boundary(text, len_max).into()),
        _ if body.0.len() > len_max => None,
        _ => {
            left = left.checked_sub(value.validate_and_count_elements().ok()?)?;
            Some(show(value))
        }
    };
    let (kind, value): (_, Option<Json>) = match body.section_descriptor() {
        DATA => ("data", None),
        SEQUENCE => (
            "amqp-sequence",
            body.section_contents(SEQUENCE).map(&mut decode).collect(),
        ),
        _ => (
            "amqp-value",
            body.section_contents(VALUE).next().and_then(&mut decode),
        ),
    };
    let header = [
        ("durable", json!(header.durable)),
        ("priority", json!(header.priority)),
        ("ttl", json!(header.ttl_ms)),
    ];
    let properties =
        Property::ALL.map(|(property, name)| (name, show(sections.property(property))));
    Some(without_nulls([
        ("header", without_nulls(header)),
        ("message_annotations", show(sections.annotations)),
        ("properties", without_nulls(properties)),
        (
            "application_properties",
            show(sections.application_properties),
        ),
        ("body", kind.into()),
        ("value", value.into()),
        (
            "footer",
            body.section_contents(FOOTER).next().and_then(decode).into(),
        ),
    ]))
}

fn without_nulls<const N: usize>(fields: [(&str, Json); N]) -> Json {
    fields
        .into_iter()
        .filter(|(_, value)| !value.is_null())
        .collect()
}

/// The value must have passed [`Value::validate_and_count_elements`].
pub(crate) fn show(value: Value<'_>) -> Json {
    match value {
        Value::Bool(truth) => truth.into(),
        Value::F32(number) => number.into(),
        Value::F64(number) => number.into(),
        Value::Timestamp(time_ms) => time_ms.into(),
        Value::Char(code) => json!(char::from_u32(code)),
        Value::Uuid(bytes) => uuid_to_urn(bytes).into(),
        Value::Decimal(bytes) => BASE64.encode(bytes).into(),
        Value::Binary(bytes) => {
            str::from_utf8(bytes).map_or_else(|_| BASE64.encode(bytes).into(), Json::from)
        }
        Value::String(text) | Value::Symbol(text) => text.into(),
        Value::List(items) | Value::Array(items) => items.iter().map(show).collect(),
        Value::Map(_) => {
            let entry = |(key, value)| match show(key) {
                Json::String(name) => Some((name, show(value))),
                // Quoting a key that has such keys itself would double its length at each level.
                Json::Array(_) | Json::Object(_) => None,
                other => Some((other.to_string(), show(value))),
            };
            value.map_entries().filter_map(entry).collect()
        }
        Value::Described(described) => show(described.value()),
        _ => json!(value.as_integer()),
    }
}

/// Encodes a message whose sections are given as [`to_json`] shows them. `payload` becomes a data
/// section, or a string if `body` is `amqp-value`.
pub fn from_json(mut sections: Map<String, Json>, payload: &[u8]) -> Result<Bytes, String> {
    let mut take = |name: &str| match sections.remove(name) {
        None => Ok(Map::new()),
        Some(Json::Object(fields)) => Ok(fields),
        Some(_) => Err(format!("{name} must be an object")),
    };
    let mut message = BytesMut::new();
    let out = &mut Writer::new(&mut message);
    put_fields(
        out,
        HEADER,
        &["durable", "priority", "ttl"],
        &take("header")?,
    )?;
    put_map(
        out.put_descriptor(MESSAGE_ANNOTATIONS),
        &take("message_annotations")?,
        Value::Symbol,
    );
    put_fields(
        out,
        PROPERTIES,
        &Property::ALL.map(|(_, name)| name),
        &take("properties")?,
    )?;
    let own = take("application_properties")?;
    if own
        .values()
        .any(|value| value.is_array() || value.is_object())
    {
        return Err("application_properties must have simple values".to_owned());
    }
    put_map(
        out.put_descriptor(APPLICATION_PROPERTIES),
        &own,
        Value::String,
    );
    match sections.remove("body").as_ref().map(Json::as_str) {
        None | Some(Some("data")) => out.put_descriptor(DATA).put(payload),
        Some(Some("amqp-value")) => out
            .put_descriptor(VALUE)
            .put(str::from_utf8(payload).map_err(|_| "an amqp-value must be text")?),
        Some(_) => return Err("body must be data or amqp-value".to_owned()),
    }
    match sections.keys().next() {
        Some(name) => Err(format!("{name} cannot be published")),
        None => Ok(message.freeze()),
    }
}

/// Writes a section that is a list of the fields `names`.
fn put_fields(
    out: &mut Writer<'_>,
    code: u8,
    names: &[&str],
    given: &Map<String, Json>,
) -> Result<(), String> {
    let mut fields = vec![Value::Null; names.len()];
    for (name, value) in given {
        let at = names.iter().position(|known| known == name);
        let at = at.ok_or_else(|| format!("there is no field {name}"))?;
        fields[at] = field(name, value).ok_or_else(|| format!("{name} cannot be {value}"))?;
    }
    out.put_descriptor(code)
        .list(|list| fields.into_iter().for_each(|field| list.put(field)));
    Ok(())
}

/// A field of the header or the properties, with the type that the standard gives it.
fn field<'a>(name: &str, value: &'a Json) -> Option<Value<'a>> {
    Some(match name {
        "durable" => Value::Bool(value.as_bool()?),
        "priority" => Value::U8(value.as_u64()?.try_into().ok()?),
        "ttl" | "group_sequence" => Value::U32(value.as_u64()?.try_into().ok()?),
        "absolute_expiry_time" | "creation_time" => Value::Timestamp(value.as_i64()?),
        "content_type" | "content_encoding" => Value::Symbol(value.as_str()?),
        // The session only checks a user id that is a short string.
        "user_id" => Value::Binary(value.as_str().filter(|user| user.len() <= 255)?.as_bytes()),
        "message_id" | "correlation_id" if value.is_u64() => Value::U64(value.as_u64()?),
        _ => Value::String(value.as_str()?),
    })
}

fn put_map<'a>(out: &mut Writer<'_>, fields: &'a Map<String, Json>, key: fn(&'a str) -> Value<'a>) {
    out.map(|map| {
        for (name, value) in fields {
            map.put(key(name));
            put(map, value);
        }
    });
}

fn put(out: &mut Writer<'_>, value: &Json) {
    match value {
        Json::Null => out.put(Value::Null),
        Json::Bool(truth) => out.put(*truth),
        Json::Number(number) if number.is_i64() => out.put(number.as_i64()),
        Json::Number(number) => out.put(number.as_f64().map(Value::F64)),
        Json::String(text) => out.put(text.as_str()),
        Json::Array(items) => out.list(|list| items.iter().for_each(|item| put(list, item))),
        Json::Object(fields) => put_map(out, fields, Value::String),
    }
}

#[cfg(test)]
mod tests {
    use warren_model::amqp10::message::IncomingMessage;
    use warren_proto::record::Publish;

    use super::*;

    fn encode(sections: &Json) -> Result<Bytes, String> {
        from_json(
            sections.as_object().cloned().expect("an object"),
            "größer".as_bytes(),
        )
    }

    #[test]
    fn sections_are_shown_as_they_were_published() {
        let mut sections = json!({
            "header": {"durable": true, "priority": 3, "ttl": 500},
            "message_annotations": {"x-path": [1, {"a": null}]},
            "properties": {"message_id": u64::MAX, "user_id": "guest", "subject": "s", "creation_time": 1_500},
            "application_properties": {"price": 1.5},
            "body": "amqp-value",
        });
        let message = encode(&sections).expect("valid sections");
        let IncomingMessage { head, body, .. } =
            IncomingMessage::read(&message).expect("a message");
        let mut payload = BytesMut::new();
        Publish {
            format: head.format,
            properties: &head.properties,
            body: &[body],
            ..Publish::default()
        }
        .encode(&mut payload);
        sections["value"] = "grö".into();
        assert_eq!(to_json(&payload, 5), Some(sections));
    }

    #[test]
    fn mistakes_are_named() {
        for (sections, text) in [
            (
                json!({"header": {"priority": 256}}),
                "priority cannot be 256",
            ),
            (
                json!({"properties": {"title": "t"}}),
                "there is no field title",
            ),
            (json!({"footer": {}}), "footer cannot be published"),
            (json!({"body": 1}), "body must be data or amqp-value"),
        ] {
            assert_eq!(encode(&sections), Err(text.to_owned()));
        }
    }
}
