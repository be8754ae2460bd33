use std::io::Write as _;

use proptest::prelude::*;

use super::*;
use crate::message::Message;

fn simple(message: &[u8]) -> Vec<u8> {
    [&(message.len() as u32).to_be_bytes(), message].concat()
}

/// An AMQP 1.0 message that has only a data section.
fn data(body: &str) -> Vec<u8> {
    [&[0, 0x53, 0x75, 0xa0, body.len() as u8], body.as_bytes()].concat()
}

fn sub_entry(compression: u8, messages: u16, plain_len: usize, data: &[u8]) -> Vec<u8> {
    let lengths = [plain_len as u32, data.len() as u32].map(u32::to_be_bytes);
    [
        &[SUB_ENTRY_FLAG | compression << 4][..],
        &messages.to_be_bytes(),
        lengths.as_flattened(),
        data,
    ]
    .concat()
}

fn compress(compression: u8, plain: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    let written = match compression {
        0 => out.write_all(plain),
        1 => flate2::write::GzEncoder::new(&mut out, Default::default()).write_all(plain),
        2 => snap::write::FrameEncoder::new(&mut out).write_all(plain),
        3 => lz4_flex::frame::FrameEncoder::new(&mut out)
            .auto_finish()
            .write_all(plain),
        _ => {
            return ruzstd::encoding::compress_to_vec(
                plain,
                ruzstd::encoding::CompressionLevel::Fastest,
            );
        }
    };
    written.expect("it writes to memory");
    out
}

fn payload(entries: &[(Vec<u8>, &str)]) -> Bytes {
    let mut builder = Builder::default();
    for (encoded, value) in entries {
        let entry = Entry::take_from(&mut &encoded[..]).expect("a whole entry");
        builder.push(&Entry {
            filter_value: value.as_bytes(),
            ..entry
        });
    }
    let (head, body) = builder.finish();
    let mut out = BytesMut::new();
    Publish {
        format: head.format,
        routing_key: b"s",
        properties: &head.properties,
        body: &[body],
        ..Publish::default()
    }
    .encode(&mut out);
    out.freeze()
}

fn bodies(payload: Bytes, from: u32) -> Vec<(u32, String)> {
    let body = |UnbundledMessage {
                    index_in_bundle,
                    payload,
                    ..
                }| {
        let message = Message::read(&payload).expect("a publish payload");
        assert_eq!(message.stored.routing_key, b"s");
        (
            index_in_bundle,
            String::from_utf8_lossy(&message.body(&payload)).into_owned(),
        )
    };
    unbundle_messages(payload, from, usize::MAX)
        .map(body)
        .collect()
}

#[test]
fn sub_entries_of_every_compression_are_unpacked() {
    let plain = [simple(&data("b")), simple(b"not AMQP")].concat();
    for compression in 0..=compression::ZSTANDARD {
        let packed = sub_entry(compression, 2, plain.len(), &compress(compression, &plain));
        let payload = payload(&[
            (simple(&data("a")), ""),
            (packed, ""),
            (simple(&data("c")), ""),
        ]);
        let all = [
            (0, "a".into()),
            (1, "b".into()),
            (2, "not AMQP".into()),
            (3, "c".to_owned()),
        ];
        assert_eq!(bodies(payload.clone(), 0), all, "compression {compression}");
        assert_eq!(bodies(payload, 2), all[2..]);
    }
}

#[test]
fn a_sub_entry_that_lies_keeps_its_offsets_and_is_not_decompressed_beyond_its_claim() {
    let bomb = compress(1, &simple(&vec![0; 1 << 20]));
    for (lying, data) in [
        (sub_entry(1, 60_000, 9, b"garbage"), &b"garbage"[..]),
        (sub_entry(1, 60_000, 9, &bomb), &bomb),
    ] {
        let payload = payload(&[(lying, ""), (simple(b"after"), "")]);
        let expected = [
            (0, String::from_utf8_lossy(data).into_owned()),
            (60_000, "after".into()),
        ];
        assert_eq!(bodies(payload, 0), expected);
    }
}

#[test]
fn entries_keep_their_filter_values_when_the_first_ones_are_dropped() {
    let values = ["a", "", "", "b", ""];
    let payload = payload(&values.map(|value| (simple(b"m"), value)));
    for dropped in 0..values.len() {
        let mut rest = Unpacker::new(without_first_messages(&payload, dropped as u32));
        for (value, nth) in values[dropped..].iter().zip(0..) {
            assert_eq!(
                rest.unpack_message(nth).map(|(_, value)| value),
                Ok(value.as_bytes())
            );
        }
        assert_eq!(
            rest.unpack_message((values.len() - dropped) as u32),
            Err(u32::MAX)
        );
    }
}

proptest! {
    #[test]
    fn damaged_data_are_never_fatal(compression in 0..=compression::ZSTANDARD, flips in any::<[(usize, u8); 3]>()) {
        let plain = simple(&data(&"some text ".repeat(20))).repeat(3);
        let mut damaged = payload(&[(sub_entry(compression, 3, plain.len(), &compress(compression, &plain)), "x")]).to_vec();
        for (at, with) in flips {
            let at = 1 + at % (damaged.len() - 1);
            damaged[at] ^= with;
        }
        for UnbundledMessage { payload: message, .. } in unbundle_messages(damaged.into(), 0, usize::MAX) {
            prop_assert!(StoredMessage::decode(&message).is_ok());
        }
    }
}
