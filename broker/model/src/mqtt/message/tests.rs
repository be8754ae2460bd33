use bytes::BytesMut;
use proptest::prelude::*;
use prost::Message as _;
use warren_proto::queue::Annotations;
use warren_proto::record::{Publish, StoredMessage};

use super::*;
use crate::amqp10::sections::{
    APPLICATION_PROPERTIES, DATA, HEADER, MESSAGE_ANNOTATIONS, PROPERTIES, Property, Sections,
    VALUE,
};
use crate::amqp10::{Value, Writer};
use crate::mqtt::properties::{
    CONTENT_TYPE, CORRELATION_DATA, PAYLOAD_FORMAT, USER_PROPERTY, as_mqtt_string, put_property,
};
use crate::types::{self, Table, Value as Field, peek_properties};

const NOW_MS: u64 = 1_700_000_000_000;
const URN: &str = "urn:uuid:0a0a0a0a-0a0a-0a0a-0a0a-0a0a0a0a0a0a";

fn forwarded(single: &[(u8, &[u8])], user: &[(&str, &str)]) -> Bytes {
    let mut out = Vec::new();
    for (id, value) in single {
        put_property(&mut out, *id, &[value]);
    }
    for (name, value) in user {
        put_property(
            &mut out,
            USER_PROPERTY,
            &[name.as_bytes(), value.as_bytes()],
        );
    }
    out.into()
}

fn store(head: &MessageHead, body: Bytes, annotations: &Annotations) -> Bytes {
    let mut payload = BytesMut::new();
    let MessageHead {
        format,
        properties,
        attributes: MessageAttributes {
            persistent, ttl_ms, ..
        },
        ..
    } = head.clone();
    let annotations = &annotations.encode_to_vec()[..];
    let properties = &properties[..];
    let body = &[body][..];
    Publish {
        format,
        persistent,
        ttl_ms,
        annotations,
        exchange: b"e",
        properties,
        body,
        ..Publish::default()
    }
    .encode(&mut payload);
    payload.freeze()
}

fn head(
    qos: Qos,
    received_at_ms: u64,
    message_expiry_s: Option<u32>,
    forwarded: Bytes,
) -> MessageHead {
    let properties = &Properties {
        message_expiry_s,
        forwarded,
        ..Properties::default()
    };
    PublishAttributes {
        qos,
        retain: true,
        client_id: "c",
        received_at_ms,
        properties,
    }
    .to_message_head("my topics", Mapping::Plain)
}

fn from_mqtt(qos: Qos, expiry_s: Option<u32>, forwarded: Bytes) -> Bytes {
    store(
        &head(qos, NOW_MS, expiry_s, forwarded),
        "body".into(),
        &Annotations::default(),
    )
}

fn from_091(properties: &types::Properties) -> MessageForSubscriber {
    let encoded = properties.to_bytes();
    let head =
        MessageHead::from_properties(encoded.clone(), peek_properties(&encoded).expect("valid"))
            .expect("valid");
    to_mqtt(&store(&head, "body".into(), &Annotations::default()))
}

fn from_10(sections: impl FnOnce(&mut Writer<'_>)) -> MessageForSubscriber {
    let sections = Writer::write_to_new_buffer(sections).freeze();
    let incoming = crate::amqp10::message::IncomingMessage::read(&sections).expect("valid");
    to_mqtt(&store(
        &incoming.head,
        incoming.body,
        &Annotations::default(),
    ))
}

fn content(payload: &Bytes) -> DeliveryContent<'_> {
    DeliveryContent::read(payload, None).expect("a message")
}

fn to_mqtt(payload: &Bytes) -> MessageForSubscriber {
    MessageForSubscriber::from_content(&content(payload), Mapping::Plain, |since_ms| {
        NOW_MS.saturating_sub(since_ms)
    })
}

fn to_091(payload: &Bytes) -> types::Properties {
    assert_eq!(content(payload).body(), "body");
    types::Properties::decode(&content(payload).encoded_properties().to_vec().into())
        .expect("valid")
}

fn to_10(payload: &Bytes) -> BytesMut {
    let mut all = BytesMut::new();
    let rest = content(payload).encode_sections(&mut all);
    all.extend_from_slice(&rest);
    all
}

fn table<const N: usize>(fields: [(&'static str, Field); N]) -> Option<Table> {
    Some(
        fields
            .into_iter()
            .map(|(name, field)| (name.into(), field))
            .collect(),
    )
}

fn text(text: &'static str) -> Field {
    Field::LongStr(text.into())
}

#[test]
fn the_stored_form_does_not_change() {
    let head = head(
        Qos::ExactlyOnce,
        9,
        Some(7),
        forwarded(&[(RESPONSE_TOPIC, b"a/b")], &[]),
    );
    let stored = b"\x1e\0\x01c\0\0\0\x07\0\0\0\0\0\0\0\x09\0\x09my topics\0\x03a.b\x08\0\x03a/b";
    assert_eq!((head.format as u8, &head.properties[..]), (2, &stored[..]));
    assert_eq!(
        (head.attributes.persistent, head.attributes.ttl_ms),
        (true, Some(7_000))
    );
}

#[test]
fn nothing_is_lost_or_copied_between_mqtt_clients() {
    let sent = [
        &[PAYLOAD_FORMAT, 1],
        &forwarded(
            &[(RESPONSE_TOPIC, b"a.b")],
            &[("b", "1"), ("a", ""), ("b", "2")],
        )[..],
    ];
    let payload = from_mqtt(Qos::AtLeastOnce, None, sent.concat().into());
    let got = MessageForSubscriber::from_content(&content(&payload), Mapping::Plain, |_| {
        panic!("the message does not expire")
    });
    assert_eq!(
        (got.qos, got.retain, got.remaining_expiry_s),
        (Qos::AtLeastOnce, true, None)
    );
    assert_eq!(
        [&got.client_id[..], &got.forwarded_properties, &got.payload],
        [b"c", &sent.concat()[..], b"body"]
    );
    assert!(
        [got.client_id, got.forwarded_properties, got.payload]
            .iter()
            .all(|part| payload.as_ptr_range().contains(&part.as_ptr()))
    );
    assert!(read_publisher_info(&StoredMessage::decode(&payload).expect("a message")).retain);
}

#[test]
fn the_expiry_is_reduced_by_the_time_waited() {
    let removed = Annotations {
        is_expiration_removed: true,
        ..Annotations::default()
    };
    for (interval_s, received_ms, annotations, left_s) in [
        (10, NOW_MS - 3_500, &Annotations::default(), Some(7)),
        (10, NOW_MS - 9_999, &Annotations::default(), Some(1)),
        (10, NOW_MS - 10_000, &Annotations::default(), Some(0)),
        (10, NOW_MS + 5_000, &Annotations::default(), Some(10)),
        (10, 0, &Annotations::default(), Some(10)),
        (0, NOW_MS - 5, &Annotations::default(), Some(1)),
        (u32::MAX, NOW_MS, &Annotations::default(), Some(u32::MAX)),
        (10, NOW_MS - 20_000, &removed, None),
    ] {
        let payload = store(
            &head(Qos::AtMostOnce, received_ms, Some(interval_s), Bytes::new()),
            "body".into(),
            annotations,
        );
        assert_eq!(
            to_mqtt(&payload).remaining_expiry_s,
            left_s,
            "{interval_s} s from {received_ms}"
        );
        let expiration = to_091(&payload).expiration;
        assert_eq!(
            expiration.map(|text| crate::message::parse_expiration_ms(&text).is_ok()),
            left_s.map(|_| true)
        );
    }
}

#[test]
fn amqp_091_gets_properties_and_sorted_headers() {
    let plain = types::Properties {
        delivery_mode: Some(1),
        ..Default::default()
    };
    assert_eq!(
        to_091(&from_mqtt(Qos::AtMostOnce, None, Bytes::new())),
        plain
    );
    let single: [(u8, &[u8]); 3] = [
        (CONTENT_TYPE, b"a/b"),
        (RESPONSE_TOPIC, b"r/s"),
        (CORRELATION_DATA, b"id"),
    ];
    let sent = forwarded(
        &single,
        &[("b", "1"), ("a", "2"), ("b", "3"), (&"n".repeat(256), "4")],
    );
    let expected = types::Properties {
        content_type: Some("a/b".into()),
        headers: table([
            ("a", text("2")),
            ("b", text("1")),
            ("x-reply-to-topic", text("r.s")),
        ]),
        delivery_mode: Some(2),
        correlation_id: Some("id".into()),
        expiration: Some("5000".into()),
        timestamp: Some(NOW_MS / 1_000),
        ..Default::default()
    };
    assert_eq!(
        to_091(&from_mqtt(Qos::ExactlyOnce, Some(5), sent)),
        expected
    );
    let odd = forwarded(
        &[(CONTENT_TYPE, "é".as_bytes()), (CORRELATION_DATA, b"\xff")],
        &[],
    );
    let headers = table([(
        "x-correlation-id",
        Field::LongStr(Bytes::from_static(b"\xff")),
    )]);
    assert_eq!(
        to_091(&from_mqtt(Qos::AtMostOnce, None, odd)),
        types::Properties { headers, ..plain }
    );
}

#[test]
fn amqp_10_gets_annotations_properties_and_one_data_section() {
    for (data, id) in [
        (URN.as_bytes(), Value::Uuid([10; 16])),
        (b"id", Value::Binary(b"id")),
    ] {
        let single: [(u8, &[u8]); 3] = [
            (CONTENT_TYPE, b"a/b"),
            (RESPONSE_TOPIC, b"r/s t"),
            (CORRELATION_DATA, data),
        ];
        let sent = forwarded(
            &single,
            &[("x-a", "1"), ("x-é", "2"), ("b", "3"), ("b", "4")],
        );
        let all = to_10(&from_mqtt(Qos::AtLeastOnce, Some(5), sent));
        let got = Sections::read(&all).expect("valid");
        assert_eq!(
            (got.header().durable, got.header().ttl_ms),
            (true, Some(5_000))
        );
        assert_eq!(got.annotations.get("x-a"), Some("1".into()));
        assert_eq!(
            got.property(Property::ReplyTo),
            "/exchanges/my%20topics/r.s%20t".into()
        );
        assert_eq!(
            (
                got.property(Property::CorrelationId),
                got.property(Property::ContentType)
            ),
            (id, Value::Symbol("a/b"))
        );
        let own = [("x-é".into(), "2".into()), ("b".into(), "3".into())];
        assert_eq!(
            got.application_properties.map_entries().collect::<Vec<_>>(),
            own
        );
        assert_eq!(
            (got.body.section_descriptor(), &*got.body.to_plain_bytes()),
            (DATA, &b"body"[..])
        );
    }
}

#[test]
fn simple_headers_of_amqp_091_become_user_properties() {
    let got = from_091(&types::Properties::default());
    assert_eq!(
        (got.qos, got.retain, got.remaining_expiry_s),
        (Qos::AtMostOnce, false, None)
    );
    assert_eq!(
        [got.client_id, got.forwarded_properties, got.payload],
        ["", "", "body"]
    );
    let headers = table([
        ("text", text("é")),
        ("number", Field::I8(-3)),
        ("truth", Field::Bool(true)),
        ("void", Field::Void),
        ("time", Field::Timestamp(9)),
        ("float", Field::F64(1.5)),
        ("array", Field::Array(vec![Field::Void])),
        ("binary", Field::ByteArray("b".into())),
        ("raw", Field::LongStr(Bytes::from_static(b"\xff"))),
        ("control", text("\0")),
        ("long", "l".repeat(1 << 16).into()),
        ("x-reply-to-topic", text("r.#")),
        ("x-correlation-id", text("id")),
    ]);
    let content_type = Some("a/b".into());
    let expiration = Some("1500".into());
    let reply_to = Some("lost".into());
    let got = from_091(&types::Properties {
        content_type,
        headers,
        delivery_mode: Some(2),
        expiration,
        reply_to,
        ..Default::default()
    });
    let user = [
        ("text", "é"),
        ("number", "-3"),
        ("truth", "true"),
        ("void", ""),
        ("time", "9"),
        ("float", "1.5"),
    ];
    let expected = forwarded(
        &[
            (CONTENT_TYPE, b"a/b"),
            (RESPONSE_TOPIC, b"r/%23"),
            (CORRELATION_DATA, b"id"),
        ],
        &user,
    );
    assert_eq!(
        (got.qos, got.remaining_expiry_s, got.forwarded_properties),
        (Qos::ExactlyOnce, Some(2), expected)
    );
}

#[test]
fn simple_values_of_amqp_10_become_user_properties() {
    let properties = |out: &mut Writer<'_>, reply_to: &str, id: Value<'_>| {
        let fields = [
            Value::Null,
            Value::Null,
            Value::Null,
            Value::Null,
            reply_to.into(),
            id,
            Value::Symbol("a/b"),
        ];
        out.put_descriptor(PROPERTIES)
            .list(|list| fields.iter().for_each(|field| list.put(*field)));
    };
    let got = from_10(|out| {
        out.put_descriptor(HEADER).list(|list| list.put(true));
        out.put_descriptor(MESSAGE_ANNOTATIONS)
            .map(|map| map.put_symbol_key("x-a").put(u64::MAX));
        properties(out, "/exchanges/e/r.s%20t", Value::Uuid([10; 16]));
        out.put_descriptor(APPLICATION_PROPERTIES).map(|map| {
            map.put_string_key("binary").put(Value::Binary(b"b"));
            map.put_string_key("time").put(Value::Timestamp(9_999));
        });
        out.put_descriptor(DATA).put(Value::Binary(b"bo"));
        out.put_descriptor(DATA).put(Value::Binary(b"dy"));
    });
    let single: [(u8, &[u8]); 3] = [
        (CONTENT_TYPE, b"a/b"),
        (RESPONSE_TOPIC, b"r/s t"),
        (CORRELATION_DATA, URN.as_bytes()),
    ];
    let expected = forwarded(&single, &[("x-a", "18446744073709551615"), ("time", "9")]);
    assert_eq!(
        (got.qos, got.forwarded_properties, got.payload),
        (Qos::ExactlyOnce, expected, "body".into())
    );
    let got = from_10(|out| {
        properties(out, "/queues/q", Value::Null);
        out.put_descriptor(VALUE).put("ab");
    });
    assert_eq!(
        got.forwarded_properties,
        forwarded(&[(CONTENT_TYPE, b"message/vnd.rabbitmq.amqp")], &[])
    );
    assert_eq!(got.payload, b"\0\x53\x77\xa1\x02ab"[..]);
}

#[test]
fn very_many_user_properties_stay_within_the_limits_of_amqp() {
    let names: Vec<_> = (0..40_000).map(|number| number.to_string()).collect();
    let payload = from_mqtt(
        Qos::AtMostOnce,
        None,
        forwarded(
            &[],
            &names.iter().map(|name| (&**name, "")).collect::<Vec<_>>(),
        ),
    );
    assert!(Sections::read(&to_10(&payload)).is_ok());
    assert!(
        content(&payload).encoded_properties().len()
            <= crate::message::CONVERTED_PROPERTIES_LEN_MAX
    );
}

#[test]
fn topics_become_routing_keys_and_come_back() {
    for (mapping, topic, key, back) in [
        (Mapping::Plain, "/a//é/", ".a..é.", "/a//é/"),
        (Mapping::Plain, "a.b/c*d%2E", "a.b.c*d%2E", "a/b/c*d%2E"),
        (Mapping::Plain, "+/a/#", "*.a.#", "*/a/%23"),
        (Mapping::Plain, "spBv1.0/a", "spBv1.0.a", "spBv1/0/a"),
        (
            Mapping::Sparkplug,
            "spBv1.0/a.b",
            "spBv1___0.a.b",
            "spBv1.0/a/b",
        ),
        (Mapping::Sparkplug, "spAv12.34", "spAv12___34", "spAv12.34"),
        (
            Mapping::Sparkplug,
            "spBv1.x/a___1",
            "spBv1.x.a___1",
            "spBv1/x/a___1",
        ),
        (Mapping::Exact, "a.b/*/%2E", "a%2Eb.%2A.%252E", "a.b/*/%2E"),
    ] {
        let mut got = "old".to_owned();
        mapping.write_topic(key, &mut got);
        assert_eq!(
            (mapping.to_routing_key(topic).as_deref(), &*got),
            (Some(key), back)
        );
    }
    assert!(Mapping::Plain.to_routing_key(&"a".repeat(255)).is_some());
    assert_eq!(
        [
            Mapping::Plain.to_routing_key(&"a".repeat(256)),
            Mapping::Exact.to_routing_key(&".".repeat(86))
        ],
        [None, None]
    );
}

proptest! {
    #[test]
    fn an_exact_topic_comes_back_as_it_was(topic in "[/.*%2AE5é]{1,20}") {
        let mut back = String::new();
        Mapping::Exact.write_topic(&Mapping::Exact.to_routing_key(&topic).expect("it is short"), &mut back);
        prop_assert_eq!(back, topic);
    }

    #[test]
    fn any_routing_key_becomes_a_valid_topic(key in "(spBv1___0)?[.+#%2E\\x00\\n\\u{ffff}é]{1,9}") {
        for mapping in [Mapping::Plain, Mapping::Sparkplug, Mapping::Exact] {
            let mut topic = String::new();
            mapping.write_topic(&key, &mut topic);
            prop_assert!(as_mqtt_string(topic.as_bytes()).is_some_and(|topic| !topic.is_empty() && !topic.contains(['+', '#'])));
        }
    }

    #[test]
    fn any_properties_convert_to_valid_amqp(bytes in proptest::collection::vec(proptest::sample::select(&b"\0\0\0\x01\x02\x03\x08\x09\x26x-\xff"[..]), 0..40)) {
        let payload = from_mqtt(Qos::AtMostOnce, None, bytes.into());
        to_091(&payload);
        prop_assert!(Sections::read(&to_10(&payload)).is_ok());
    }
}
