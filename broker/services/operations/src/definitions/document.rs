//! Parses a document as RabbitMQ does: the first of duplicate keys wins, a byte order mark is
//! skipped, a comma may follow the last item of an array or object (as in RabbitMQ 3), and empty
//! input is an empty document.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// The sections whose entries belong to a vhost.
const VHOST_SECTIONS: [&str; 5] = ["exchanges", "policies", "parameters", "queues", "bindings"];

pub(super) fn read(text: &str) -> serde_json::Result<Value> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    if text.is_empty() {
        return Ok(Value::Object(Map::new()));
    }
    let FirstKeyWins(document) = warren_api::json::read(&without_trailing_commas(text))?;
    Ok(document)
}

/// Replaces the commas before `]` and `}` with spaces, so that errors keep their positions.
fn without_trailing_commas(text: &str) -> String {
    let mut kept = text.as_bytes().to_vec();
    let mut is_in_string = false;
    let mut is_escaped = false;
    // The position of a comma that only white space has followed so far.
    let mut last_comma = None;

    for (position, byte) in text.bytes().enumerate() {
        if is_in_string {
            is_in_string = is_escaped || byte != b'"';
            is_escaped = !is_escaped && byte == b'\\';
            continue;
        }
        if byte.is_ascii_whitespace() {
            continue;
        }

        match (byte, last_comma.take()) {
            (b'"', _) => is_in_string = true,
            (b',', _) => last_comma = Some(position),
            (b']' | b'}', Some(comma)) => kept[comma] = b' ',
            _ => {}
        }
    }
    String::from_utf8(kept).expect("only ASCII was replaced")
}

/// Rewrites a document for the HTTP API's import into one vhost, which must change nothing else:
/// removes the cluster-wide sections and each entry's own vhost. Invalid text is returned
/// unchanged, for the import to refuse.
pub(super) fn confine_to_vhost(text: &str) -> String {
    let mut sections = match read(text) {
        Ok(Value::Object(sections)) if !text.is_empty() => sections,
        _ => return text.to_owned(),
    };
    sections.retain(|name, _| VHOST_SECTIONS.contains(&name.as_str()));

    for entries in sections.values_mut().filter_map(Value::as_array_mut) {
        for fields in entries.iter_mut().filter_map(Value::as_object_mut) {
            fields.remove("vhost");
        }
    }
    Value::Object(sections).to_string()
}

/// A JSON value in whose objects the first of duplicate keys wins.
struct FirstKeyWins(Value);

impl<'de> Deserialize<'de> for FirstKeyWins {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(FirstKeyWinsVisitor).map(Self)
    }
}

struct FirstKeyWinsVisitor;

impl<'de> Visitor<'de> for FirstKeyWinsVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut array = Vec::new();
        while let Some(FirstKeyWins(item)) = items.next_element()? {
            array.push(item);
        }
        Ok(Value::Array(array))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some((name, FirstKeyWins(value))) = fields.next_entry::<String, _>()? {
            object.entry(name).or_insert(value);
        }
        Ok(Value::Object(object))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_comma_may_follow_the_last_item() {
        let document =
            read("{\"a\": [1, \"\\\",]\",\n], \"b\": {\"c\": 2,},}").expect("it is accepted");
        assert_eq!(document, json!({"a": [1, "\",]"], "b": {"c": 2}}));
        assert!(read("[1,,]").is_err());
    }
}
