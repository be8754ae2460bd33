//! The sections of AMQP 1.0 messages as JSON, to show and to publish them. Times are in
//! milliseconds since 1970.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::{Bytes, BytesMut};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};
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

/// The sections of an AMQP 1.0 message, as they were published.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Amqp10Sections {
    pub header: Amqp10Header,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message_annotations: Option<Map<String, Json>>,
    /// The properties that are set, by their names in the standard, with `_` for `-`.
    pub properties: Map<String, Json>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub application_properties: Option<Map<String, Json>>,
    pub body: Amqp10BodyKind,
    /// A body that is not data. Of one that exceeds the requested length, only the start of a string
    /// is shown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<Json>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub footer: Option<Json>,
}

/// The header section of an AMQP 1.0 message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Amqp10Header {
    pub durable: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<u8>,
    /// The message's time to live in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<u32>,
}

/// The kind of the sections that hold the body of an AMQP 1.0 message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Amqp10BodyKind {
    #[default]
    Data,
    AmqpSequence,
    AmqpValue,
}

impl Amqp10Sections {
    /// Decodes a publish payload, with at most `len_max` bytes of its body. Returns `None` for a
    /// message of another protocol.
    pub(super) fn decode(payload: &[u8], len_max: usize) -> Option<Self> {
        let sections = published_amqp10_sections(&StoredMessage::decode(payload).ok()?)?;
        let header = sections.header();

        let mut properties = Map::new();
        for (property, name) in Property::ALL {
            let value = show(sections.property(property));
            if !value.is_null() {
                properties.insert(name.to_owned(), value);
            }
        }

        let body = sections.body;
        let mut decoder = BodyDecoder {
            body_len: body.0.len(),
            len_max: len_max.min(DECODED_MAX),
            values_left: DECODED_MAX,
        };
        let (kind, value) = match body.section_descriptor() {
            DATA => (Amqp10BodyKind::Data, None),
            SEQUENCE => {
                let lists = body.section_contents(SEQUENCE);
                let value = lists.map(|list| decoder.decode(list)).collect();
                (Amqp10BodyKind::AmqpSequence, value)
            }
            _ => {
                let value = body.section_contents(VALUE).next();
                let value = value.and_then(|value| decoder.decode(value));
                (Amqp10BodyKind::AmqpValue, value)
            }
        };
        let footer = body.section_contents(FOOTER).next();
        let footer = footer.and_then(|footer| decoder.decode(footer));

        Some(Self {
            header: Amqp10Header {
                durable: header.durable,
                priority: header.priority,
                ttl: header.ttl_ms,
            },
            message_annotations: show_map(sections.annotations),
            properties,
            application_properties: show_map(sections.application_properties),
            body: kind,
            value: value.filter(|value| !value.is_null()),
            footer: footer.filter(|footer| !footer.is_null()),
        })
    }

    /// About how many bytes the sections take, decoded or as text.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + self.message_annotations.as_ref().map_or(0, memory_of_map)
            + memory_of_map(&self.properties)
            + self
                .application_properties
                .as_ref()
                .map_or(0, memory_of_map)
            + self.value.as_ref().map_or(0, memory_of)
            + self.footer.as_ref().map_or(0, memory_of)
    }
}

fn memory_of(value: &Json) -> usize {
    let inside = match value {
        Json::Array(items) => items.iter().map(memory_of).sum(),
        Json::Object(fields) => memory_of_map(fields),
        simple => simple.to_string().len(),
    };
    size_of::<Json>() + inside
}

fn memory_of_map(fields: &Map<String, Json>) -> usize {
    fields
        .iter()
        .map(|(name, value)| name.len() + memory_of(value))
        .sum()
}

/// Decodes the values in a message's body and footer, within limits for all of them together.
struct BodyDecoder {
    /// The encoded length of the body and the footer.
    body_len: usize,
    len_max: usize,
    values_left: usize,
}

impl BodyDecoder {
    /// Returns `None` for a value that is invalid, or exceeds a limit.
    fn decode(&mut self, value: Value<'_>) -> Option<Json> {
        if let Value::String(text) = value {
            return Some(truncate_at_char_boundary(text, self.len_max).into());
        }
        if self.body_len > self.len_max {
            return None;
        }
        let count = value.validate_and_count_elements().ok()?;
        self.values_left = self.values_left.checked_sub(count)?;
        Some(show(value))
    }
}

/// Converts a value to JSON. It must have passed [`Value::validate_and_count_elements`].
pub(crate) fn show(value: Value<'_>) -> Json {
    match value {
        Value::Bool(truth) => truth.into(),
        Value::F32(number) => number.into(),
        Value::F64(number) => number.into(),
        Value::Timestamp(time_ms) => time_ms.into(),
        Value::Char(code) => char::from_u32(code).map(String::from).into(),
        Value::Uuid(bytes) => uuid_to_urn(bytes).into(),
        Value::Decimal(bytes) => BASE64.encode(bytes).into(),
        Value::Binary(bytes) => {
            str::from_utf8(bytes).map_or_else(|_| BASE64.encode(bytes).into(), Json::from)
        }
        Value::String(text) | Value::Symbol(text) => text.into(),
        Value::List(items) | Value::Array(items) => items.iter().map(show).collect(),
        Value::Map(_) => show_map(value).into(),
        Value::Described(described) => show(described.value()),
        _ => serde_json::to_value(value.as_integer()).unwrap_or_default(),
    }
}

/// Converts a map to a JSON object; `None` for any other value.
fn show_map(map: Value<'_>) -> Option<Map<String, Json>> {
    if !matches!(map, Value::Map(_)) {
        return None;
    }

    let mut fields = Map::new();
    for (key, value) in map.map_entries() {
        let name = match show(key) {
            Json::String(name) => name,
            // Quoting a key that has such keys itself would double its length at each level.
            Json::Array(_) | Json::Object(_) => continue,
            other => other.to_string(),
        };
        fields.insert(name, show(value));
    }
    Some(fields)
}

/// Encodes a message whose sections a publisher has given in the form of [`Amqp10Sections`].
/// `payload` becomes a data section, or a string if `body` is `amqp-value`.
pub(super) fn encode(mut sections: Map<String, Json>, payload: &[u8]) -> Result<Bytes, String> {
    let mut message = BytesMut::new();
    let out = &mut Writer::new(&mut message);

    let header = take_section(&mut sections, "header")?;
    put_fields(out, HEADER, &["durable", "priority", "ttl"], &header)?;

    let annotations = take_section(&mut sections, "message_annotations")?;
    out.put_descriptor(MESSAGE_ANNOTATIONS);
    put_map(out, &annotations, Value::Symbol);

    let properties = take_section(&mut sections, "properties")?;
    let property_names = Property::ALL.map(|(_, name)| name);
    put_fields(out, PROPERTIES, &property_names, &properties)?;

    let application_properties = take_section(&mut sections, "application_properties")?;
    let is_compound = |value: &Json| value.is_array() || value.is_object();
    if application_properties.values().any(is_compound) {
        return Err("application_properties must have simple values".to_owned());
    }
    out.put_descriptor(APPLICATION_PROPERTIES);
    put_map(out, &application_properties, Value::String);

    let body_kind = sections.remove("body").unwrap_or_else(|| "data".into());
    match body_kind.as_str() {
        Some("data") => out.put_descriptor(DATA).put(payload),
        Some("amqp-value") => {
            let text = str::from_utf8(payload).map_err(|_| "an amqp-value must be text")?;
            out.put_descriptor(VALUE).put(text);
        }
        _ => return Err("body must be data or amqp-value".to_owned()),
    }

    match sections.keys().next() {
        Some(name) => Err(format!("{name} cannot be published")),
        None => Ok(message.freeze()),
    }
}

/// Removes a section from those that a publisher has given. An absent one counts as empty.
fn take_section(sections: &mut Map<String, Json>, name: &str) -> Result<Map<String, Json>, String> {
    match sections.remove(name) {
        None => Ok(Map::new()),
        Some(Json::Object(fields)) => Ok(fields),
        Some(_) => Err(format!("{name} must be an object")),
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
        let Some(index) = names.iter().position(|known| known == name) else {
            return Err(format!("there is no field {name}"));
        };
        fields[index] = field(name, value).ok_or_else(|| format!("{name} cannot be {value}"))?;
    }

    out.put_descriptor(code).list(|list| {
        for field in fields {
            list.put(field);
        }
    });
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
        Json::Array(items) => out.list(|list| {
            for item in items {
                put(list, item);
            }
        }),
        Json::Object(fields) => put_map(out, fields, Value::String),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use warren_model::amqp10::message::IncomingMessage;
    use warren_proto::record::Publish;

    use super::*;

    fn encoded(sections: &Json) -> Result<Bytes, String> {
        encode(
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
        let message = encoded(&sections).expect("valid sections");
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
        let decoded = Amqp10Sections::decode(&payload, 5);
        assert_eq!(json!(decoded), sections);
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
            assert_eq!(encoded(&sections), Err(text.to_owned()));
        }
    }
}
