use proptest::prelude::*;

use super::*;

fn frame(
    key: u16,
    version: u16,
    fields: impl for<'a, 'b> FnOnce(&'a mut FrameWriter<'b>) -> &'a mut FrameWriter<'b>,
) -> Vec<u8> {
    let mut out = BytesMut::new();
    fields(&mut FrameWriter::new(&mut out, key, version));
    assert_eq!(FieldReader(&out).read_u32(), Ok(out.len() as u32 - 4));
    out[4..].to_vec()
}

fn examples() -> [Vec<u8>; 4] {
    [
        frame(key::PUBLISH, 2, |f| {
            f.put_u8(3)
                .put_u32(2)
                .put_u64(7)
                .put_string("red")
                .put_u32(1)
                .put_u8(9)
                .put_u64(8)
                .put_u16(u16::MAX)
                .put_u32(0)
        }),
        frame(key::PUBLISH, 1, |f| {
            f.put_u8(3)
                .put_u32(1)
                .put_u64(7)
                .put_u8(0x90)
                .put_u16(5)
                .put_u32(40)
                .put_u32(2)
                .put_u16(0)
        }),
        frame(key::SUBSCRIBE, 1, |f| {
            f.put_u32(1)
                .put_u8(2)
                .put_string("s")
                .put_u16(4)
                .put_u64(9)
                .put_u16(10)
                .put_map([("name", "n")])
        }),
        frame(key::CREATE_SUPER_STREAM, 1, |f| {
            f.put_u32(1)
                .put_string("s")
                .put_list(["p"], FrameWriter::put_string)
                .put_list(["k"], FrameWriter::put_string)
                .put_u32(0)
        }),
    ]
}

#[test]
fn entries_have_their_ids_counts_and_filter_values() {
    let entries = |frame: &[u8]| {
        let Ok(Frame::Publish {
            publisher_id: 3,
            entries,
        }) = Frame::decode(frame)
        else {
            panic!("no Publish")
        };
        entries
            .map(|(id, entry)| {
                (
                    id,
                    entry.message_count,
                    entry.encoded.len(),
                    entry.filter_value.to_vec(),
                )
            })
            .collect::<Vec<_>>()
    };
    assert_eq!(
        entries(&examples()[0]),
        [(7, 1, 5, b"red".to_vec()), (8, 1, 4, Vec::new())]
    );
    assert_eq!(entries(&examples()[1]), [(7, 5, 13, Vec::new())]);
}

#[test]
fn an_error_names_the_frame_and_its_flaw() {
    let cases = [
        (
            frame(0x20, 1, |f| f),
            "no client sends a frame with key 0x0020 and version 1",
        ),
        (
            frame(key::DELIVER, 1, |f| f.put_u32(0)),
            "no client sends a frame with key 0x0008 and version 1",
        ),
        (
            frame(key::OPEN, 2, |f| f),
            "no client sends a frame with key 0x0015 and version 2",
        ),
        (
            frame(key::OPEN, 1, |f| f.put_u32(1).put_u16(9)),
            "the frame with key 0x0015 ends within a field",
        ),
        (
            frame(key::OPEN, 1, |f| f.put_u32(1).put_u16(1).put_u8(0xff)),
            "the frame with key 0x0015 has a string that is not UTF-8",
        ),
        (
            frame(key::HEARTBEAT, 1, |f| f.put_u8(0)),
            "the frame with key 0x0017 goes on after its last field",
        ),
        (
            frame(key::METADATA, 1, |f| f.put_u32(1).put_u32(10_001)),
            "the frame with key 0x000f has a list of more than 10000 items",
        ),
        (
            frame(key::PUBLISH, 1, |f| f.put_u8(0).put_u32(u32::MAX)),
            "the frame with key 0x0002 ends within a field",
        ),
        (
            frame(key::RESOLVE_OFFSET, 1, |f| {
                f.put_u32(1).put_string("s").put_u16(6)
            }),
            "the frame with key 0x001f has the unknown offset type 6",
        ),
    ];
    for (frame, expected) in cases {
        assert_eq!(
            Frame::decode(&frame).map_err(|error| error.to_string()),
            Err(expected.to_owned())
        );
    }
}

proptest! {
    #[test]
    fn a_damaged_frame_is_decoded_or_refused(which in 0..4_usize, flips in any::<[(usize, u8); 2]>(), cut: usize) {
        let mut frame = examples()[which].clone();
        prop_assert!(Frame::decode(&frame).is_ok());
        for (at, with) in flips {
            let at = at % frame.len();
            frame[at] ^= with;
        }
        for frame in [&frame[..], &frame[..cut % frame.len()]] {
            if let Ok(Frame::Publish { entries, .. }) = Frame::decode(frame) {
                prop_assert!(entries.map(|(_, entry)| entry.encoded.len()).sum::<usize>() < frame.len());
            }
        }
    }
}
