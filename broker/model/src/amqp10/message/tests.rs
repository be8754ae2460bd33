use prost::Message as _;
use warren_proto::queue::Annotations;
use warren_proto::record::{Format, Publish};

use super::*;
use crate::amqp10::sections::{APPLICATION_PROPERTIES, Body, PROPERTIES};
use crate::message::deduplication::UniqueKey;
use crate::message::{CONVERTED_PROPERTIES_LEN_MAX, stream_filter_value};
use crate::types::{Properties, Table, Value as Field, table};

const DATA: &[u8] = b"\0\x53\x75\xa0\x02ab";
const TEXT: &[u8] = b"\0\x53\x77\xa1\x02ab";
const SEQUENCE: &[u8] = b"\0\x53\x76\x45";
const FOOTER: &[u8] = b"\0\x53\x78\xc1\x01\0";
const URN: &str = "urn:uuid:0a0a0a0a-0a0a-0a0a-0a0a-0a0a0a0a0a0a";

fn list(code: u8, fields: &[Value<'_>]) -> BytesMut {
    Writer::write_to_new_buffer(|out| {
        out.put_descriptor(code)
            .list(|list| fields.iter().for_each(|field| list.put(*field)));
    })
}

fn annotations(entries: &[(&str, Value<'_>)]) -> BytesMut {
    let fill = |map: &mut Writer<'_>| {
        for (key, value) in entries {
            map.put_symbol_key(key).put(*value);
        }
    };
    Writer::write_to_new_buffer(|out| out.put_descriptor(MESSAGE_ANNOTATIONS).map(fill))
}

fn application(entries: &[(&str, Value<'_>)]) -> BytesMut {
    let fill = |map: &mut Writer<'_>| {
        for (key, value) in entries {
            map.put_string_key(key).put(*value);
        }
    };
    Writer::write_to_new_buffer(|out| out.put_descriptor(APPLICATION_PROPERTIES).map(fill))
}

fn encode(publish: Publish<'_>) -> Bytes {
    let mut payload = BytesMut::new();
    Publish {
        exchange: b"e",
        routing_key: b"k",
        ..publish
    }
    .encode(&mut payload);
    payload.freeze()
}

fn store(sections: &[&[u8]], added: &Annotations) -> Bytes {
    let message = Bytes::from(sections.concat());
    let incoming = IncomingMessage::read(&message).expect("a message");
    encode(Publish {
        format: Format::Amqp10,
        persistent: incoming.head.attributes.persistent,
        priority: incoming.head.attributes.priority,
        ttl_ms: incoming.head.attributes.ttl_ms,
        annotations: &added.encode_to_vec(),
        properties: &incoming.head.properties,
        body: &[incoming.body],
        ..Publish::default()
    })
}

fn deliver(payload: &Bytes, attempt: DeliveryAttempt) -> BytesMut {
    let mut out = BytesMut::new();
    let rest_len = put_leading_sections(
        &mut out,
        &Message::read(payload).expect("a message"),
        attempt,
    );
    out.extend_from_slice(&payload[payload.len() - rest_len..]);
    out
}

fn from_091(properties: &[u8], body: &'static [u8]) -> BytesMut {
    deliver(
        &encode(Publish {
            properties,
            body: &[body.into()],
            ..Publish::default()
        }),
        DeliveryAttempt::default(),
    )
}

fn to_091(sections: &[&[u8]]) -> (Properties, Bytes) {
    let payload = store(sections, &Annotations::default());
    let message = Message::read(&payload).expect("a message");
    let encoded = Bytes::copy_from_slice(&message.encoded_properties(None));
    assert!(encoded.len() <= CONVERTED_PROPERTIES_LEN_MAX);
    (
        Properties::decode(&encoded).expect("properties"),
        message.body(&payload),
    )
}

fn headers<const N: usize>(fields: [(&'static str, Field); N]) -> Option<Table> {
    Some(
        fields
            .into_iter()
            .map(|(name, field)| (name.into(), field))
            .collect(),
    )
}

#[test]
fn malformed_messages_are_refused() {
    let check = |sections: &[&[u8]], text: &str| {
        let error = IncomingMessage::read(&sections.concat().into())
            .expect_err(text)
            .to_string();
        assert!(error.contains(text), "{error}");
    };
    let properties = list(PROPERTIES, &[]);
    for pair in [
        [DATA, &properties],
        [&properties, &properties],
        [DATA, TEXT],
        [SEQUENCE, TEXT],
        [TEXT, TEXT],
        [FOOTER, DATA],
    ] {
        check(&pair, "order");
    }
    check(&[&properties, FOOTER], "no body");
    check(&[&DATA[..6]], "cut off");
    check(&[b"\0\x53\x79\x40"], "invalid section");
    check(&[b"\0\x53\x75\x40"], "type of a section");
    check(
        &[&list(PROPERTIES, &[Value::Null, "admin".into()]), DATA],
        "user-id",
    );
    let annotated =
        |name, value: Value<'_>, text| check(&[&annotations(&[(name, value)]), DATA], text);
    annotated("a", Value::Null, "annotation key");
    annotated("x-cc", "a".into(), "not a list");
    annotated(
        "x-cc",
        Value::from_trusted(b"\xc0\x02\x01\x41"),
        "not a string",
    );
    annotated("x-a", Value::Binary(&vec![0; 1 << 20]), "1 MiB");
    check(
        &[&list(PROPERTIES, &vec![Value::Null; 70_000]), DATA],
        "65536 values",
    );
    let nulls = Value::from_trusted(b"\xe0\x02\xff\x40");
    check(&[&list(PROPERTIES, &[nulls; 100]), DATA], "more elements");
}

#[test]
fn a_delivery_has_new_annotations_and_the_same_bare_message() {
    let bare = [
        b"\0\xa3\x14amqp:properties:list\xc0\x07\x01\xb1\0\0\0\x01m",
        SEQUENCE,
        SEQUENCE,
        FOOTER,
    ]
    .concat();
    let header = |is_first: bool, count: u32| {
        list(
            HEADER,
            &[
                true.into(),
                3_u8.into(),
                9_u32.into(),
                is_first.into(),
                count.into(),
            ],
        )
    };
    let published = annotations(
        &["x-exchange", "x-delivery-count", "x-a", "x-b"].map(|name| (name, true.into())),
    );
    let old = annotations(&[("x-a", 1.into()), ("x-c", 1.into())]);
    let new = annotations(&[("x-a", 2.into()), ("x-routing-key", 2.into())]);
    let added = Annotations {
        modified: merge_annotations(&old[3..], &new[3..]).into(),
        ..Annotations::default()
    };
    let payload = store(
        &[&header(true, 7), b"\0\x53\x71\xc1\x01\0", &published, &bare],
        &added,
    );
    let attempt = DeliveryAttempt {
        is_redelivered: true,
        failed_delivery_count: 1,
        annotation: Some(DeliveryAnnotation::DeliveryCounts {
            acquired_count: 2,
            failed_count: 1,
        }),
    };
    let expected = annotations(&[
        ("x-exchange", "e".into()),
        ("x-routing-key", "k".into()),
        ("x-acquired-count", Value::I64(2)),
        ("x-delivery-count", Value::I64(1)),
        ("x-a", Value::I64(2)),
        ("x-c", Value::I64(1)),
        ("x-b", true.into()),
    ]);
    assert_eq!(
        deliver(&payload, attempt),
        [&header(false, 1)[..], &expected, &bare].concat()
    );
}

#[test]
fn both_protocols_show_the_same_deaths() {
    let death = Death {
        queue: "q".into(),
        reason: "expired".into(),
        count: 2,
        time_ms: 5_000,
        routing_keys: vec!["k".into()],
        expiration: Some("9".into()),
        ..Death::default()
    };
    let payload = store(
        &[DATA],
        &Annotations {
            deaths: vec![death],
            ..Annotations::default()
        },
    );
    let direct = Message::read(&payload)
        .expect("a message")
        .properties()
        .expect("properties");
    assert_eq!(direct.headers.as_ref().map(Table::len), Some(7));
    assert_eq!(
        to_091(&[&deliver(&payload, DeliveryAttempt::default())]).0,
        direct
    );
}

#[test]
fn properties_cross_in_both_directions() {
    let properties = Properties {
        content_type: Some("text/plain".into()),
        content_encoding: Some("gzip".into()),
        headers: headers([
            ("CC", vec![Field::from("c")].into()),
            ("x-a", Field::Timestamp(5)),
            ("b", Field::I8(-1)),
        ]),
        correlation_id: Some(URN.into()),
        reply_to: Some("a/b".into()),
        message_id: Some("m".into()),
        timestamp: Some(7),
        kind: Some("order".into()),
        user_id: Some("guest".into()),
        app_id: Some("shop".into()),
        ..Properties::default()
    };
    let delivered = from_091(&properties.to_bytes(), b"body");
    let sections = Sections::read(&delivered).expect("a message");
    assert_eq!(
        sections.property(Property::CorrelationId),
        Value::Uuid([10; 16])
    );
    assert_eq!(sections.property(Property::ReplyTo), "/queues/a%2Fb".into());
    assert_eq!(
        sections.property(Property::CreationTime),
        Value::Timestamp(7_000)
    );
    assert_eq!(
        sections.annotations.get("x-a"),
        Some(Value::Timestamp(5_000))
    );
    assert_eq!(
        sections.application_properties.get("b"),
        Some(Value::I8(-1))
    );
    assert_eq!(to_091(&[&delivered]), (properties, "body".into()));
}

#[test]
fn bodies_cross_in_both_directions() {
    assert_eq!(
        to_091(&[DATA, DATA, FOOTER]),
        (Properties::default(), "abab".into())
    );
    let (properties, body) = to_091(&[TEXT]);
    assert_eq!(
        (properties.kind.as_deref(), &*body),
        (Some("amqp-1.0"), TEXT)
    );
    for (body, value) in [(TEXT, Some("ab".into())), (b"no sections", None)] {
        let delivered = from_091(&properties.to_bytes(), body);
        let sections = Sections::read(&delivered).expect("a message");
        assert_eq!(
            (
                sections
                    .body
                    .section_contents(crate::amqp10::sections::VALUE)
                    .next(),
                &*sections.body.to_plain_bytes()
            ),
            (value, body)
        );
    }
}

#[test]
fn what_the_other_protocol_cannot_carry_is_left_out() {
    let large = "a".repeat(CONVERTED_PROPERTIES_LEN_MAX);
    let own = application(&[
        ("large", large.as_str().into()),
        (&large[..256], true.into()),
        ("uuid", Value::Uuid([0; 16])),
        ("CC", Value::from_trusted(b"\xc0\x04\x01\xa1\x01q")),
        ("small", true.into()),
    ]);
    assert_eq!(
        to_091(&[&own, DATA]).0.headers,
        headers([("small", true.into())])
    );

    let deep = (2..table::DEPTH_MAX).fold(Field::Void, |inner, _| vec![inner].into());
    let headers = headers([
        ("x-deep", deep),
        ("t", Field::Timestamp(1 << 62)),
        ("a", 1.into()),
        ("a", 2.into()),
    ]);
    let delivered = from_091(
        &Properties {
            headers,
            ..Properties::default()
        }
        .to_bytes(),
        b"",
    );
    let own = Sections::read(&delivered)
        .expect("a message")
        .application_properties;
    assert!(own.map_entries().eq([("a".into(), Value::I32(1))]));
}

#[test]
fn an_id_that_is_not_text_keeps_its_bytes() {
    let (properties, _) = to_091(&[&from_091(b"\x04\0\x01\xff", b"")]);
    assert_eq!(
        properties.headers,
        headers([("x-correlation-id", Field::ByteArray(vec![0xff].into()))])
    );
}

#[test]
fn queues_read_the_same_keys_in_both_protocols() {
    let headers = headers([
        ("x-deduplication-header", 5.into()),
        ("x-stream-filter-value", "red".into()),
    ]);
    let properties = &Properties {
        headers,
        ..Properties::default()
    }
    .to_bytes();
    let old = encode(Publish {
        properties,
        ..Publish::default()
    });
    let new = store(&[&from_091(properties, b"")], &Annotations::default());
    assert!(UniqueKey::of_published(&new, None).is_some());
    assert_eq!(
        UniqueKey::of_published(&new, None),
        UniqueKey::of_published(&old, None)
    );
    assert_eq!(stream_filter_value(&new).as_deref(), Some("red"));
}

#[test]
fn a_truncated_body_stays_readable() {
    assert_eq!(Body(&[DATA, DATA].concat()).truncate(2), (DATA.into(), 2));
    assert_eq!(
        Body(b"\0\x53\x77\xa1\x04ab\xc3\xa4").truncate(3),
        (TEXT.into(), 2)
    );
}

#[test]
fn an_encoded_body_cannot_forge_a_user_id() {
    let body = Writer::write_to_new_buffer(|out| {
        out.put_descriptor(0x73).list(|list| {
            list.put(Value::Null);
            list.put(Value::Binary(b"admin"));
        });
        out.put_descriptor(0x77).put("text");
    });
    for user in [None, Some("guest"), Some("admin")] {
        let outer = Properties {
            kind: Some("amqp-1.0".into()),
            user_id: user.map(Into::into),
            ..Properties::default()
        };
        let (head, _) = convert::to_sections(&outer.to_bytes(), &body);
        assert_eq!(
            Sections::from_trusted(&head, &[]).property(Property::UserId),
            Value::from(user.map(str::as_bytes))
        );
    }
}
