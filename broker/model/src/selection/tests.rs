use bytes::{Bytes, BytesMut};
use proptest::prelude::*;
use prost::Message as _;
use serde_json::{Value as Json, json};
use warren_proto::queue::{Annotations, Death};
use warren_proto::record::{Format, Publish};

use super::fields::Step;
use super::*;
use crate::amqp10::sections::{APPLICATION_PROPERTIES, PROPERTIES, VALUE};
use crate::amqp10::{Value, Writer};
use crate::message::group_key::GroupBy;
use crate::types::{Properties, Table, table_from_json};

/// 2027-01-15 08:00 UTC.
const NOW_MS: u64 = 1_800_000_000_000;

const ORDER: &str = r#" {
    "note": "a \"quoted\" } and a \\", "skipped": [{"customer": "other"}, "]"],
    "customer": "cust-17", "order": 4711, "text_order": "4711", "zip": "01234", "hex": "1e3", "total": 12.50,
    "big": 9007199254740993, "paid": true, "error": null, "order-id": -3, "a b": 1, "date": "x",
    "st\u00e4dte": ["K\u00f6ln"], "items": [{"sku": "a"}, {"sku": "b", "tags": []}], "empty": {}
}"#;

fn encode(format: Format, properties: &[u8], annotations: &Annotations, body: &[u8]) -> Bytes {
    let mut payload = BytesMut::new();
    let publish = Publish {
        format,
        exchange: b"shop",
        routing_key: b"order.new",
        properties,
        annotations: &annotations.encode_to_vec(),
        body: &[Bytes::copy_from_slice(body)],
        ..Publish::default()
    };
    publish.encode(&mut payload);
    payload.freeze()
}

fn table(fields: &Json) -> Table {
    table_from_json(fields.as_object().expect("an object")).expect("the names are short")
}

fn with_body(body: &str) -> Bytes {
    let annotations = Annotations::default();
    encode(Format::Amqp091, &[0, 0], &annotations, body.as_bytes())
}

fn order() -> Bytes {
    let headers = json!({
        "task": "shop.bill", "x-retries": "3", "count": 7, "urgent": "true", "nothing": null,
        "Bus.MessageType": "Order", "trace": {"spans": [10, 20]},
    });
    let properties = Properties {
        message_id: Some("4711".into()),
        kind: Some("order".into()),
        priority: Some(5),
        headers: Some(table(&headers)),
        ..Properties::default()
    };
    let properties = properties.to_bytes();
    let annotations = Annotations::default();
    encode(Format::Amqp091, &properties, &annotations, ORDER.as_bytes())
}

fn dead_letter() -> Bytes {
    let death = |queue: &str, reason: &str, is_first| Death {
        queue: queue.to_owned(),
        reason: reason.to_owned(),
        exchange: "shop".to_owned(),
        is_first,
        ..Death::default()
    };
    let annotations = Annotations {
        deaths: vec![
            death("wait", "expired", false),
            death("work", "rejected", true),
        ],
        ..Annotations::default()
    };
    encode(Format::Amqp091, &[0, 0], &annotations, b"\xff no JSON")
}

fn republished_dead_letter() -> Bytes {
    let death =
        |queue| json!({"queue": queue, "reason": "maxlen", "count": 1, "time": 1, "exchange": ""});
    let headers = json!({"x-death": [death("second"), death("first")]});
    let properties = Properties {
        headers: Some(table(&headers)),
        ..Properties::default()
    };
    let annotations = Annotations::default();
    encode(Format::Amqp091, &properties.to_bytes(), &annotations, b"")
}

fn amqp10_message(put_body: impl FnOnce(&mut Writer<'_>)) -> Bytes {
    let head = Writer::write_to_new_buffer(|out| {
        out.put_descriptor(PROPERTIES).list(|list| {
            for field in [Value::U64(9), Value::Null, Value::Null, "invoice".into()] {
                list.put(field);
            }
        });
        out.put_descriptor(APPLICATION_PROPERTIES).map(|map| {
            map.put_string_key("region").put("eu");
            map.put_string_key("tenant").put(Value::Uuid([0xab; 16]));
            map.put_string_key("huge").put(Value::U64(u64::MAX));
        });
    });
    let body = Writer::write_to_new_buffer(|out| put_body(out.put_descriptor(VALUE)));
    encode(Format::Amqp10, &head, &Annotations::default(), &body)
}

/// The message that a line `given NAME` of the table names.
fn given(name: &str) -> (QueueFacts<'static>, Bytes) {
    let ready = QueueFacts {
        now_ms: NOW_MS,
        queue: Some("jobs"),
        number: 12,
        state: "ready",
        published_at_ms: Some(NOW_MS - 7_200_500),
        ..QueueFacts::default()
    };
    let held = QueueFacts {
        state: "unacked",
        group_by: Some(&GroupBy::RoutingKey),
        delivery_count: 2,
        consumer: Some("worker-1"),
        delivered_at_ms: Some(NOW_MS - 90_000),
        pending_action: Some("discard"),
        ..ready
    };
    let scheduled = QueueFacts {
        state: "scheduled",
        queue: None,
        due_at_ms: Some(NOW_MS + 60_000),
        ..ready
    };
    let put_map = |out: &mut Writer<'_>| {
        out.map(|map| {
            map.put_string_key("customer").put("cust-17");
            map.put_string_key("items").list(|list| list.put(4_711_u64));
        });
    };

    match name {
        "order" => (ready, order()),
        "held" => (held, order()),
        "scheduled" => (scheduled, order()),
        "celery" => (ready, with_body(r#"[[4711, "x"], {"user": "ann"}, {}]"#)),
        "dead-letter" => (ready, dead_letter()),
        "republished" => (ready, republished_dead_letter()),
        "amqp10-text" => (ready, amqp10_message(|out| out.put(ORDER))),
        "amqp10-map" => (ready, amqp10_message(put_map)),
        "malformed" => (ready, Bytes::new()),
        _ => panic!("there is no message {name}"),
    }
}

fn outcome(filter: &str, facts: QueueFacts<'_>, payload: &Bytes) -> String {
    match filter.parse::<Filter>() {
        Ok(filter) => match filter.matches(&Candidate::new(facts, payload)) {
            Ok(is_match) => is_match.to_string(),
            Err(TooCostly) => "too costly".to_owned(),
        },
        Err(error) => error.to_string(),
    }
}

#[test]
fn filters_do_what_the_table_says() {
    let (mut facts, mut payload) = given("order");
    let mut wrong = Vec::new();
    for line in include_str!("cases.txt").lines() {
        if let Some(name) = line.strip_prefix("given ") {
            (facts, payload) = given(name);
        } else if let Some((filter, expected)) = line.split_once(" => ") {
            let found = outcome(filter.trim_end(), facts, &payload);
            if !found.starts_with(expected) {
                wrong.push(format!("{line}, but: {found}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn a_blank_filter_is_refused() {
    for blank in ["", " \t\n"] {
        let error = blank.parse::<Filter>().expect_err("it is blank");
        assert!(error.to_string().ends_with("the filter is empty"));
    }
}

#[test]
fn the_guide_and_the_error_list_the_same_fields() {
    let guide = include_str!("../../../../deploy/guide/selecting-messages.md");
    let error = "x = 1".parse::<Filter>().expect_err("x is no field");
    let error = error.to_string();
    let (_, names) = error.split_once("The fields are: ").expect("a list");
    for name in names.split(", ") {
        assert!(guide.contains(&format!("`{name}`")), "{name}");
        assert!(format!("{name} IS NULL").parse::<Filter>().is_ok());
    }
}

#[test]
fn a_filter_that_takes_too_long_says_so() {
    let payload = with_body(&" ".repeat(16 << 20));
    let facts = QueueFacts::default();
    let with_fields = |count| vec!["body.a = 1"; count].join(" OR ");
    assert_eq!(outcome(&with_fields(2), facts, &payload), "false");
    assert_eq!(outcome(&with_fields(40), facts, &payload), "too costly");
}

#[test]
fn messages_are_grouped_by_a_field_s_text() {
    let (facts, payload) = given("order");
    let message = Candidate::new(facts, &payload);
    for (name, expected) in [
        ("body.customer", Some("cust-17")),
        ("body.order", Some("4711")),
        ("body.paid", Some("true")),
        ("headers.task", Some("shop.bill")),
        ("last_death_queue", None),
    ] {
        let field: GroupingField = name.parse().expect("a field");
        assert_eq!(field.value_in(&message).as_deref(), expected, "{name}");
    }
    for name in ["", "customer", "age > 1", "'age'"] {
        assert!(name.parse::<GroupingField>().is_err(), "{name}");
    }
}

fn any_json() -> impl Strategy<Value = Json> {
    let text = r#"[a"\\{}\[\],: é\n]{0,4}"#;
    let leaf = prop_oneof![
        Just(Json::Null),
        any::<bool>().prop_map(Json::from),
        any::<i64>().prop_map(Json::from),
        text.prop_map(Json::from),
    ];
    leaf.prop_recursive(3, 24, 4, move |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Json::from),
            prop::collection::vec((text, inner), 0..4).prop_map(Json::from_iter),
        ]
    })
}

/// Asserts that `value` and all its parts are found in `text`, in which `path` leads to `value`.
fn assert_found(text: &str, value: &Json, path: &mut Vec<Step>) {
    let found = json::find(text.as_bytes(), path).map(Scalar::into_text);
    let parts: Vec<(Step, &Json)> = match value {
        Json::Null => return assert_eq!(found, None),
        Json::String(expected) => return assert_eq!(found.as_deref(), Some(expected.as_bytes())),
        Json::Array(items) => (0..).map(Step::Index).zip(items).collect(),
        Json::Object(members) => {
            let keys = members.keys().cloned().map(Step::Key);
            keys.zip(members.values()).collect()
        }
        Json::Bool(_) | Json::Number(_) => Vec::new(),
    };
    let found: Json = serde_json::from_slice(&found.expect("a value")).expect("JSON");
    assert_eq!(found, *value);

    for (step, part) in parts {
        path.push(step);
        assert_found(text, part, path);
        path.pop();
    }
}

proptest! {
    #[test]
    fn every_part_of_a_document_is_found(value in any_json()) {
        let document = json!([value]);
        assert_found(&format!("{document}"), &document, &mut Vec::new());
        assert_found(&format!("{document:#}"), &document, &mut Vec::new());
    }

    #[test]
    fn no_body_causes_a_panic(body in r#"([{}\[\],:" \\1é]|"a"){0,12}"#) {
        outcome("body.a[1].a = 1 OR body[0].a = 1", QueueFacts::default(), &with_body(&body));
    }

    #[test]
    fn no_filter_causes_a_panic(
        filter in r#"((body|age|due_at|[aé0-9.'"\[\]()]{1,3})([-+*/%=<,.]| (not|in|like|between|and) )?){0,6}"#
    ) {
        outcome(&filter, QueueFacts::default(), &order());
    }

    #[test]
    fn skipping_ahead_changes_no_match(pattern in "[abé%_]{0,6}", text in "[abé]{0,8}") {
        let matches = |dialect| {
            like::LikePattern::new(&pattern, None, dialect).matches(text.as_bytes(), || true)
        };
        prop_assert_eq!(matches(Dialect::Operator), matches(Dialect::Sql));
    }
}
