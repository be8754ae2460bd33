//! An event as a message, in one of RabbitMQ's two formats.
//!
//! RabbitMQ writes addresses, and in AMQP 0-9-1 also the fields of a client's table, as Erlang
//! terms. Applications parse these texts, so they are the same here.

use std::net::IpAddr;

use warren_api::arguments::to_json;
use warren_config::EventProtocol;
use warren_directory::events::{Event, PROPERTIES_LEN_MAX, fields_from_json};
use warren_machines::metadata::EVENT_EXCHANGE;
use warren_model::amqp10::convert::encode_annotations_only_message;
use warren_model::types::{Properties, ShortStr, Table, Value};
use warren_session::internal::OutgoingMessage;

/// The message that subscribers get for an event.
pub(super) fn of(event: &Event, protocol: EventProtocol) -> OutgoingMessage {
    let fields = event.fields.decode().0.into_iter().map(|(name, value)| {
        let value = shown(&name, value);
        (name, value)
    });
    let exchange = EVENT_EXCHANGE.into();
    let routing_key = ShortStr::truncated(&event.routing_key);

    if protocol == EventProtocol::Amqp10 {
        let mut annotations = Vec::new();
        for (name, value) in fields {
            let key = format!("x-opt-{}", name.replace('_', "-"));
            annotations.push((ShortStr::truncated(&key), value));
        }
        let body = encode_annotations_only_message(&Table(annotations), event.at_ms).freeze();
        return OutgoingMessage {
            exchange,
            routing_key,
            body,
            ..OutgoingMessage::default()
        };
    }

    let mut headers: Table = fields
        .map(|(name, value)| (name.clone(), header(&name, value)))
        .collect();
    headers.insert("timestamp_in_ms", event.at_ms.cast_signed());
    let mut properties = Properties {
        headers: Some(headers),
        timestamp: Some(event.at_ms / 1_000),
        delivery_mode: Some(2),
        ..Properties::default()
    };
    properties.drop_headers_to_fit(PROPERTIES_LEN_MAX);
    OutgoingMessage {
        exchange,
        routing_key,
        properties: Some(properties.to_bytes()),
        ..OutgoingMessage::default()
    }
}

/// A field as both formats have it.
fn shown(name: &str, value: Value) -> Value {
    match (name, &value) {
        ("host" | "peer_host", _) => {
            match value.as_str().and_then(|text| text.parse::<IpAddr>().ok()) {
                Some(IpAddr::V4(address)) => format!("{{{}}}", joined(address.octets())).into(),
                Some(IpAddr::V6(address)) => format!("{{{}}}", joined(address.segments())).into(),
                None => value,
            }
        }
        // Unlike RabbitMQ's, the event of a shovel or an upstream has no passwords.
        ("value", Value::Table(table)) => {
            fields_from_json(warren_bridge::definition::without_secrets(to_json(table))).into()
        }
        _ => value,
    }
}

/// A field as a header of AMQP 0-9-1.
fn header(name: &str, value: Value) -> Value {
    match (name, &value) {
        ("arguments" | "client_properties", Value::Table(table)) => {
            Value::Array(table.iter().map(|field| entry(field).into()).collect())
        }
        // An Erlang string is a list of numbers.
        ("error" | "reason", Value::LongStr(text)) => {
            Value::Array(text.iter().map(|byte| i64::from(*byte).into()).collect())
        }
        _ => value,
    }
}

/// A table's field as an Erlang term, such as `{<<"x-max-length">>,long,5}`. The name of MQTT's
/// client id is an atom.
fn entry((name, value): &(ShortStr, Value)) -> String {
    let name = if name == "client_id" {
        name.to_string()
    } else {
        binary(name.as_bytes())
    };
    format!("{{{name},{},{}}}", value.type_name(), term(value))
}

/// A value as an Erlang term.
fn term(value: &Value) -> String {
    match value {
        Value::LongStr(bytes) | Value::ByteArray(bytes) => binary(bytes),
        Value::Table(table) => format!("[{}]", joined(table.iter().map(entry))),
        Value::Array(items) => {
            let typed = |item: &Value| format!("{{{},{}}}", item.type_name(), term(item));
            format!("[{}]", joined(items.iter().map(typed)))
        }
        Value::Bool(truth) => truth.to_string(),
        Value::F32(number) => format!("{number:?}"),
        Value::F64(number) => format!("{number:?}"),
        Value::Timestamp(seconds) => seconds.to_string(),
        Value::Decimal { scale, value } => format!("{{{scale},{value}}}"),
        other => other
            .as_i64()
            .map_or_else(|| "undefined".to_owned(), |number| number.to_string()),
    }
}

/// Bytes as an Erlang binary.
fn binary(bytes: &[u8]) -> String {
    match str::from_utf8(bytes) {
        Ok("") => "<<>>".to_owned(),
        Ok(text) if !text.contains(char::is_control) => {
            format!("<<\"{}\">>", text.replace('\\', r"\\").replace('"', "\\\""))
        }
        _ => format!("<<{}>>", joined(bytes)),
    }
}

fn joined(items: impl IntoIterator<Item = impl ToString>) -> String {
    items
        .into_iter()
        .map(|item| item.to_string())
        .collect::<Vec<_>>()
        .join(",")
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use warren_directory::events::fields_with_table;

    use super::*;

    fn headers(fields: Table) -> Table {
        let properties = of(&Event::new("key", 1_500, fields), EventProtocol::Amqp091)
            .properties
            .expect("0-9-1");
        assert!(properties.len() <= PROPERTIES_LEN_MAX);
        Properties::decode(&properties)
            .expect("valid")
            .headers
            .expect("it has some")
    }

    #[test]
    fn addresses_tables_and_errors_are_erlang_terms() {
        let table = fields_from_json(
            json!({"a": {"b": [true, 1.5]}, "c": "\n", "client_id": "x\"y", "d": ""}),
        );
        let object =
            json!({"host": "127.0.0.1", "peer_host": "::1", "error": "no", "absent": null});
        assert_eq!(
            to_json(&headers(fields_with_table(
                object,
                "client_properties",
                table
            ))),
            json!({
                "host": "{127,0,0,1}",
                "peer_host": "{0,0,0,0,0,0,0,1}",
                "error": [110, 111],
                "timestamp_in_ms": 1_500,
                "client_properties": [
                    r#"{<<"a">>,table,[{<<"b">>,array,[{bool,true},{double,1.5}]}]}"#,
                    r#"{<<"c">>,longstr,<<10>>}"#,
                    r#"{client_id,longstr,<<"x\"y">>}"#,
                    r#"{<<"d">>,longstr,<<>>}"#,
                ],
            })
        );
    }

    #[test]
    fn in_amqp_1_0_an_event_is_durable_and_has_only_ascii_in_its_symbols() {
        let event = Event::new(
            "key",
            1_500,
            fields_from_json(json!({"client_properties": {"é": 1}})),
        );
        let body = of(&event, EventProtocol::Amqp10).body;
        let has = |part: &[u8]| body.windows(part.len()).any(|window| window == part);
        assert!(
            has(b"\xa3\x17x-opt-client-properties") && has(b"\xa1\x02\xc3\xa9"),
            "{body:?}"
        );
        assert!(
            warren_model::amqp10::message::IncomingMessage::read(&body)
                .expect("valid")
                .head
                .attributes
                .persistent
        );
    }

    #[test]
    fn a_field_that_grows_beyond_a_small_frame_is_left_out() {
        let table = fields_from_json(json!({"a": "\u{7f}".repeat(PROPERTIES_LEN_MAX / 2)}));
        let headers = headers(fields_with_table(json!({"name": "q"}), "arguments", table));
        assert_eq!(
            to_json(&headers),
            json!({"name": "q", "timestamp_in_ms": 1_500})
        );
    }
}
