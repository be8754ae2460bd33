use warren_proto::queue::Death;
use warren_proto::record::Publish;

use bytes::BytesMut;

use super::*;

fn payload(properties: &[u8], annotations: &[u8]) -> BytesMut {
    let mut payload = BytesMut::new();
    let publish = Publish {
        properties,
        annotations,
        ..Publish::default()
    };
    publish.encode(&mut payload);
    payload
}

fn delivered(
    properties: &[u8],
    annotations: &Annotations,
    delivery: Option<DeliveryAnnotation>,
) -> Bytes {
    let payload = payload(properties, &annotations.encode_to_vec());
    let message = Message::read(&payload).expect("a message");
    Bytes::copy_from_slice(&message.encoded_properties(delivery))
}

#[test]
fn a_message_without_annotations_is_not_copied() {
    let payload = payload(&[0, 0], &[]);
    let message = Message::read(&payload).expect("a message");
    assert!(matches!(
        message.encoded_properties(None),
        Cow::Borrowed([0, 0])
    ));
}

#[test]
fn malformed_annotations_are_an_error() {
    let error = Message::read(&payload(&[0, 0], &[0x0a, 5])).err();
    assert_eq!(error, Some(record::Error::Invalid("annotation")));
}

#[test]
fn annotations_change_only_headers_and_expiration() {
    // A correlation id that is not UTF-8, and an expiration.
    let published = b"\x05\x00\x02\xff\xfe\x0250";
    let annotations = Annotations {
        deaths: vec![Death::default()],
        is_expiration_removed: true,
        delayed_ms: Some(7),
        ..Annotations::default()
    };
    let encoded = delivered(
        published,
        &annotations,
        Some(DeliveryAnnotation::StreamOffset(9)),
    );
    assert!(encoded.ends_with(b"\x02\xff\xfe"));
    let properties = Properties::decode(&encoded).expect("well formed");
    assert_eq!(properties.expiration, None);
    let headers = properties.headers.expect("headers");
    assert_eq!(headers.get("x-delay"), Some(&Value::I64(-7)));
    assert_eq!(headers.get("x-stream-offset"), Some(&Value::I64(9)));
    assert!(headers.contains("x-death"));
}

/// The digest of a payload's de-duplication key; 0 if it has none.
fn digest(payload: &[u8]) -> u128 {
    deduplication::UniqueKey::of_published(payload, None).map_or(0, |key| key.digest)
}

/// Delivers a message with these properties as number `number` of a queue with this scope. Returns
/// the payload of its retry.
fn retry(properties: &Bytes, scope: marks::Scope, number: u64) -> bytes::BytesMut {
    let stored = payload(properties, &[]).freeze();
    let mut content = content::DeliveryContent::read(&stored, None).expect("a message");
    let name = marks::MessageName::new(
        warren_proto::GroupId(1),
        0,
        warren_proto::MessageNumber(number),
    );
    let queue = content::QueueMarking {
        scope,
        key_header: Some(deduplication::DEFAULT_KEY_HEADER),
        limits_message_groups: false,
    };
    content.add_marks(name, Some(queue));
    payload(&content.encoded_properties(), &[])
}

fn with_key(key: &'static str, mut headers: Table) -> Bytes {
    headers.insert(deduplication::DEFAULT_KEY_HEADER, key);
    let properties = Properties {
        headers: Some(headers),
        ..Properties::default()
    };
    properties.to_bytes()
}

#[test]
fn a_mark_counts_only_for_the_key_of_its_delivery() {
    let scope = marks::Scope::of_queue("c", "/", "q");
    let retried = retry(&with_key("a", Table::new()), scope, 1);
    let headers = Message::read(&retried)
        .ok()
        .and_then(|message| message.properties()?.headers)
        .expect("headers");
    let key = |properties: Bytes| {
        deduplication::UniqueKey::of_published(&payload(&properties, &[]), Some(scope))
    };
    assert_ne!(
        key(with_key("a", headers.clone())),
        key(with_key("a", Table::new()))
    );
    assert_eq!(
        key(with_key("b", headers)),
        key(with_key("b", Table::new()))
    );

    let keyless = Properties::default().to_bytes();
    assert_eq!(retry(&keyless, scope, 1), payload(&keyless, &[]));
}

#[test]
fn a_message_and_its_retries_are_all_restored_in_any_cluster() {
    let scope = marks::Scope::of_queue("c", "/", "q");
    let first = with_key("a", Table::new());
    let saved = [
        payload(&first, &[]),
        retry(&first, scope, 1),
        retry(&first, scope, 2),
    ];
    for target in [scope, marks::Scope::of_queue("another", "/", "q")] {
        let keys = saved.each_ref().map(|payload| {
            deduplication::UniqueKey::of_restored(payload, Some(target)).expect("a key")
        });
        for key in &keys {
            let repeated = keys
                .iter()
                .filter(|other| key.repeat_of.contains(&other.digest));
            assert_eq!(repeated.count(), 1);
        }
    }
}

#[test]
fn different_deduplication_headers_have_different_keys() {
    let key = |value: Option<Value>| {
        let headers = value.map(|value| Table(vec![("x-deduplication-header".into(), value)]));
        let properties = Properties {
            headers,
            ..Properties::default()
        };
        digest(&payload(&properties.to_bytes(), &[]))
    };
    let text = |text: &'static str| Some(Value::LongStr(text.into()));
    assert_eq!(key(None), 0);
    assert_eq!(key(text("a")), key(text("a")));
    assert_eq!(key(Some(Value::I8(7))), key(Some(Value::I64(7))));
    let array = || Some(Value::Array(vec![Value::Bool(true)]));
    assert_eq!(key(array()), key(array()));
    let different = [
        key(text("a")),
        key(text("b")),
        key(text("7")),
        key(Some(Value::I32(7))),
        key(array()),
    ];
    let distinct: std::collections::BTreeSet<u128> = different.into_iter().collect();
    assert_eq!(distinct.len(), different.len());
    assert!(!distinct.contains(&0));
    assert_eq!(
        digest(b"x-deduplication-header"),
        0,
        "the name alone is not a header"
    );
}
use crate::types::ShortStr;

#[test]
fn expirations_are_decimal_milliseconds() {
    let check = |text: &str, expected: Result<u64, &str>| {
        let read = parse_expiration_ms(text).map_err(|error| error.text);
        assert_eq!(
            read,
            expected.map_err(|term| format!("invalid expiration '{text}': {term}"))
        );
    };
    check("0", Ok(0));
    check("60000", Ok(60_000));
    check("315360000000", Ok(315_360_000_000));
    check("315360000001", Err("{value_too_large,315360000001}"));
    check(
        "99999999999999999999",
        Err("{value_too_large,99999999999999999999}"),
    );
    check("-0", Ok(0));
    check("-1", Err("{value_negative,-1}"));
    check("", Err("no_integer"));
    check("abc", Err("no_integer"));
    check("10s", Err("{leftover_string,\"s\"}"));
    check(
        &"9".repeat(60),
        Err(&format!("{{value_too_large,{}}}", "9".repeat(60))),
    );
}

fn properties(headers: Table) -> (Bytes, Bytes) {
    let encoded = headers.to_bytes();
    let properties = Properties {
        headers: Some(headers),
        app_id: Some(ShortStr::from("app")),
        ..Properties::default()
    };
    (properties.to_bytes(), encoded)
}

fn keys(keys: &[&str]) -> Value {
    Value::Array(
        keys.iter()
            .map(|key| Value::LongStr(Bytes::copy_from_slice(key.as_bytes())))
            .collect(),
    )
}

#[test]
fn bcc_routes_and_is_not_stored() {
    let mut headers = Table::new();
    headers.insert("CC", keys(&["a"]));
    headers.insert("BCC", keys(&["b", "c"]));
    let (whole, table) = properties(headers);
    let copies = read_carbon_copies(&whole, &table)
        .expect("well formed")
        .expect("some keys");
    assert_eq!(copies.routing_keys, ["a", "b", "c"]);
    let stored = Properties::decode(&copies.properties_without_bcc).expect("well formed");
    let headers = stored.headers.expect("CC is left");
    assert!(headers.contains("CC") && !headers.contains("BCC"));
    assert_eq!(stored.app_id.as_deref(), Some("app"));
}

#[test]
fn other_headers_do_not_change() {
    let mut headers = Table::new();
    headers.insert("ACCENT", Value::I32(1));
    let (whole, table) = properties(headers);
    assert_eq!(read_carbon_copies(&whole, &table), Ok(None));
}

#[test]
fn cc_must_be_an_array() {
    let mut headers = Table::new();
    headers.insert("CC", Value::I32(1));
    let (whole, table) = properties(headers);
    let error = read_carbon_copies(&whole, &table).expect_err("not an array");
    assert_eq!(
        error.text,
        "invalid message: {unacceptable_type_in_header,\"CC\",signedint}"
    );
}

#[test]
fn redeliveries_have_delivery_counts() {
    let (whole, _) = properties(Table::new());
    let count = |properties: &Bytes, name| {
        let headers = Properties::decode(properties)
            .expect("well formed")
            .headers
            .expect("headers");
        headers.get(name).and_then(Value::as_i64)
    };
    let redelivery = |properties: &Bytes, acquired_count, failed_count| {
        let counts = DeliveryAnnotation::DeliveryCounts {
            acquired_count,
            failed_count,
        };
        delivered(properties, &Annotations::default(), Some(counts))
    };
    let once = redelivery(&whole, 1, 0);
    assert_eq!(
        (
            count(&once, "x-acquired-count"),
            count(&once, "x-delivery-count")
        ),
        (Some(1), None)
    );
    let twice = redelivery(&once, 2, 1);
    assert_eq!(
        (
            count(&twice, "x-acquired-count"),
            count(&twice, "x-delivery-count")
        ),
        (Some(2), Some(1))
    );
}

#[test]
fn a_message_groups_key_is_a_bounded_text() {
    let key = |value: Value| {
        let properties = Properties {
            headers: Some(Table(vec![("k".into(), value)])),
            ..Properties::default()
        };
        group_key::GroupBy::Header("k".into()).group_key_of(&payload(&properties.to_bytes(), &[]))
    };
    for (value, text) in [
        (Value::I8(7), "7"),
        (Value::I64(7), "7"),
        ("7".into(), "7"),
        (Value::Bool(true), "true"),
        (Value::Void, ""),
        (Value::ByteArray(Bytes::from_static(b"a\xff")), "a\\xff"),
    ] {
        assert_eq!(&*key(value), text);
    }
    let [one, other] =
        ["1", "2"].map(|end| key(format!("a{}{end}", "\u{e9}".repeat(9_000)).into()));
    assert!(
        one != other && one.len() <= 128 && one.starts_with("a\u{e9}"),
        "{one}"
    );
    assert_eq!(
        group_key::normalize_group_key(one.as_bytes()),
        one,
        "an operator can name it"
    );
}
