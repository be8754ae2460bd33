use proptest::collection::vec;
use proptest::option::of;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use warren_model::mqtt::properties::put_property;

use super::Version::{V5, V31, V311};
use super::*;

const CASES: &str = include_str!("cases.txt");

/// Reads hexadecimal bytes and `'text'`.
fn bytes(text: &str) -> BytesMut {
    let mut bytes = BytesMut::new();
    for word in text.split_whitespace() {
        match word.strip_prefix('\'') {
            Some(text) => bytes.extend_from_slice(text.trim_end_matches('\'').as_bytes()),
            None => bytes.extend(
                (0..word.len())
                    .step_by(2)
                    .map(|at| u8::from_str_radix(&word[at..at + 2], 16).expect("hex")),
            ),
        }
    }
    bytes
}

/// The version, the expected outcome and the bytes of each case.
fn cases() -> impl Iterator<Item = (Version, &'static str, BytesMut, &'static str)> {
    CASES
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(|line| {
            let [version, outcome, packet, _why] =
                line.split('|').map(str::trim).collect::<Vec<_>>()[..]
            else {
                panic!("{line}")
            };
            let version = [V31, V311, V5][version.parse::<usize>().expect("a level") - 3];
            (version, outcome, bytes(packet), line)
        })
}

fn encoded(packet: &Packet, version: Version) -> BytesMut {
    let mut out = BytesMut::new();
    packet.encode(version, &mut out);
    out
}

fn decoded(mut bytes: BytesMut, version: Version) -> Packet {
    let packet = Packet::decode(&mut bytes, version)
        .expect("it is valid")
        .expect("it is complete");
    assert!(bytes.is_empty());
    packet
}

#[test]
fn each_case_has_its_outcome() {
    for (version, expected, bytes, line) in cases() {
        let outcome = match Packet::decode(&mut bytes.clone(), version) {
            Ok(Some(packet)) if encoded(&packet, version) == bytes => "same".to_owned(),
            Ok(Some(_)) => "valid".to_owned(),
            Ok(None) => "more".to_owned(),
            Err(fault) => format!("{:x}", fault.code.0),
        };
        assert_eq!(outcome, expected, "{line}");
    }
}

#[test]
fn a_connect_has_all_its_fields() {
    let bytes = bytes(
        "10 00 0004 'MQTT' 05 f6 003c 08 11 0000000a 21 0005 0001 'c' 05 18 00000007 0001 'w' 0002 \
         'by' 0001 'u' 0001 00",
    );
    let bytes = [&[0x10, bytes.len() as u8 - 2], &bytes[2..]].concat();
    let will = Publish {
        topic: "w".to_owned(),
        qos: Qos::ExactlyOnce,
        retain: true,
        properties: Properties {
            will_delay_s: Some(7),
            ..Properties::default()
        },
        payload: "by".into(),
        ..Publish::default()
    };
    let connect = Connect {
        version: V5,
        is_mosquitto_bridge: false,
        clean_start: true,
        keep_alive_s: 60,
        properties: Properties {
            session_expiry_s: Some(10),
            receive_max: Some(5),
            ..Properties::default()
        },
        client_id: "c".to_owned(),
        will: Some(will),
        user: Some("u".to_owned()),
        password: Some("\0".into()),
    };
    assert_eq!(
        decoded(bytes[..].into(), V311),
        Packet::Connect(Box::new(connect))
    );
    assert_eq!(peek_version(&bytes[..9]), Some(V5));
    assert_eq!(peek_version(b"\x10\x07\0\x04MQTT\x06"), None);
}

#[test]
fn older_versions_get_the_nearest_codes() {
    for (code, old) in [
        (0x84, 1),
        (0x85, 2),
        (0x88, 3),
        (0x8b, 3),
        (0x86, 4),
        (0x87, 5),
        (0x97, 5),
    ] {
        let packet = Packet::ConnAck {
            is_session_present: false,
            code: ReasonCode(code),
            properties: Properties::default(),
        };
        assert_eq!(encoded(&packet, V311)[..], [0x20, 2, 0, old]);
    }
    let resumed = Packet::ConnAck {
        is_session_present: true,
        code: ReasonCode::SUCCESS,
        properties: Properties::default(),
    };
    assert_eq!(encoded(&resumed, V31), bytes("20 02 00 00"));
    assert_eq!(
        encoded(
            &Packet::SubAck(1, vec![ReasonCode(2), ReasonCode::NOT_AUTHORIZED]),
            V311
        ),
        bytes("90 04 0001 02 80")
    );
    assert_eq!(
        encoded(
            &Packet::UnsubAck(1, vec![ReasonCode::NO_SUBSCRIPTION]),
            V311
        ),
        bytes("b0 02 0001")
    );
    assert_eq!(
        encoded(&Packet::PubAck(1, ReasonCode::NO_SUBSCRIBERS), V311),
        bytes("40 02 0001")
    );
}

#[test]
fn any_reason_becomes_a_valid_string() {
    let with = |reason| {
        Packet::Disconnect(
            ReasonCode::UNSPECIFIED,
            Properties {
                reason: Some(reason),
                ..Properties::default()
            },
        )
    };
    assert_eq!(
        decoded(encoded(&with("é".repeat(40_000)), V5), V5),
        with("é".repeat(32_767))
    );
    assert_eq!(
        decoded(encoded(&with("a\0b\n".to_owned()), V5), V5),
        with("a b ".to_owned())
    );
}

#[test]
fn an_announced_length_reserves_no_memory() {
    let mut input = bytes("30 ffffff7f 0001 't'");
    let capacity = input.capacity();
    assert_eq!(peek_packet_len(&input), Ok(Some(PACKET_LEN_MAX)));
    assert_eq!(
        (Packet::decode(&mut input, V5), input.capacity()),
        (Ok(None), capacity)
    );
}

fn publishes() -> impl Strategy<Value = Publish> {
    let forwarded = vec(("[a-zé]{0,3}", "[ -~]{0,99}"), 0..4).prop_map(|pairs| {
        let mut out = Vec::new();
        for (name, value) in &pairs {
            put_property(
                &mut out,
                property::USER_PROPERTY,
                &[name.as_bytes(), value.as_bytes()],
            );
        }
        Bytes::from(out)
    });
    let properties = (
        any::<Option<u32>>(),
        of(1..=u16::MAX),
        vec(1..1_u32 << 28, 0..3),
        forwarded,
    )
        .prop_map(
            |(message_expiry_s, topic_alias, subscription_ids, forwarded)| Properties {
                message_expiry_s,
                topic_alias,
                subscription_ids,
                forwarded,
                ..Properties::default()
            },
        );
    let len = prop_oneof![0..200_usize, 16_000..16_400_usize];
    (
        "[a-z/$.é]{1,9}",
        0..3_u8,
        any::<[bool; 2]>(),
        1..=u16::MAX,
        properties,
        len,
    )
        .prop_map(
            |(topic, level, [retain, dup], id, properties, len)| Publish {
                topic,
                qos: Qos::from_level(level).expect("a QoS"),
                retain,
                dup: dup && level > 0,
                packet_id: if level > 0 { id } else { 0 },
                properties,
                payload: vec![7; len].into(),
            },
        )
}

/// Whatever decodes must be the same after it is encoded and decoded again.
fn check_any(mut input: BytesMut, version: Version) {
    peek_version(&input);
    loop {
        let len = peek_packet_len(&input);
        let before = input.len();
        let Ok(Some(packet)) = Packet::decode(&mut input, version) else {
            return;
        };
        assert_eq!(len, Ok(Some(before - input.len())));
        assert_eq!(packet.encoded_len(version), encoded(&packet, version).len());
        let again = decoded(encoded(&packet, version), version);
        assert!(
            again == packet || matches!((version, &packet), (V31, Packet::ConnAck { .. })),
            "{packet:?}"
        );
    }
}

proptest! {
    #[test]
    fn a_publish_is_decoded_once_it_is_complete(publish in publishes(), version in select(&[V31, V311, V5]), cut: Index) {
        let whole = encoded(&Packet::Publish(publish.clone()), version);
        prop_assert_eq!(publish.encoded_len(version), whole.len());
        prop_assert_eq!(Packet::decode(&mut whole[..cut.index(whole.len())].into(), version), Ok(None));
        let properties = if version == V5 { publish.properties.clone() } else { Properties::default() };
        prop_assert_eq!(decoded(whole, version), Packet::Publish(Publish { properties, ..publish }));
    }

    #[test]
    fn random_bytes_cause_no_panic(body in vec(prop_oneof![0..4_u8, any::<u8>()], 0..24), version in select(&[V31, V311, V5])) {
        check_any(body[..].into(), version);
        (0..=u8::MAX).for_each(|first| check_any([&[first, body.len() as u8], &body[..]].concat()[..].into(), version));
    }

    #[test]
    fn mutated_cases_cause_no_panic(changes in vec((any::<Index>(), prop_oneof![0..0x2b_u8, any::<u8>()]), 1..3)) {
        for (version, _, mut bytes, _) in cases() {
            let len = bytes.len();
            for (at, byte) in &changes {
                bytes[at.index(len)] = *byte;
            }
            check_any(bytes, version);
        }
    }
}
