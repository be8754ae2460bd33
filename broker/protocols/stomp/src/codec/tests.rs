use proptest::prelude::*;

use super::*;

/// The frames of an input that arrives in parts of `step` bytes, each as one line, and then its
/// error.
fn decode(bytes: &[u8], step: usize, size_max: usize) -> (Vec<String>, Option<Error>) {
    let mut decoder = Decoder::default();
    let mut input = BytesMut::new();
    let mut frames = Vec::new();
    for part in bytes.chunks(step) {
        input.extend_from_slice(part);
        loop {
            match decoder.decode(&mut input, size_max) {
                Ok(Some(frame)) => {
                    frames.push(format!(
                        "{} {:?} {:?}",
                        frame.command(),
                        frame.headers().collect::<Vec<_>>(),
                        frame.body
                    ));
                }
                Ok(None) => break,
                Err(error) => return (frames, Some(error)),
            }
        }
    }
    (frames, None)
}

#[test]
fn frames_are_read_as_the_standard_and_rabbitmq_say() {
    for (input, expected) in [
        ("\n\r\n\0A\n\n\0\n", r#"A [] b"""#),
        ("A\r\nb:c\r\n\r\nd\r\n\0", r#"A [("b", "c")] b"d\r\n""#),
        (
            "A\nb:1\nb:2\nc:\nd:e:f\n\n\0",
            r#"A [("b", "1"), ("c", ""), ("d", "e:f")] b"""#,
        ),
        ("A\n\\c\\n:\\r\\\\c\n\n\0", r#"A [(":\n", "\r\\c")] b"""#),
        (
            "A\ncontent-length:3\n\n\0a\0\0",
            r#"A [("content-length", "3")] b"\0a\0""#,
        ),
        ("CONNECT\na:\\c\n\n\0", r#"CONNECT [("a", "\\c")] b"""#),
        ("STOMP\na:\\c\n\n\0", r#"STOMP [("a", ":")] b"""#),
        ("STOMP\na:\\c\\x\n\n\0", r#"STOMP [("a", "\\c\\x")] b"""#),
    ] {
        for step in [1, 2, 1_000] {
            assert_eq!(
                decode(input.repeat(2).as_bytes(), step, 100),
                (vec![expected.to_owned(); 2], None)
            );
        }
    }
}

#[test]
fn each_error_names_its_cause() {
    let many = |count| format!("A\n{}\n\0", "b:c\n".repeat(count));
    for (input, size_max, expected) in [
        (&b"A\nb:c\n\0"[..], 99, Some(Error::NoEmptyLine)),
        (b"A\nb:c\nd\n\n\0", 99, Some(Error::NoColon(2))),
        (b"A\nb:\\\n\n\0", 99, Some(Error::UnknownEscape(1))),
        (
            "A\nb:\\é\n\n\0".as_bytes(),
            99,
            Some(Error::UnknownEscape(1)),
        ),
        (b"A\nb:\xff\n\n\0", 99, Some(Error::NotUtf8)),
        (b"A\ncontent-length:-1\n\n", 99, Some(Error::InvalidLength)),
        (
            b"A\ncontent-length:1\n\nab\0",
            99,
            Some(Error::Unterminated(1)),
        ),
        (
            b"A\ncontent-length:18446744073709551615\n\n",
            99,
            Some(Error::TooLarge(99)),
        ),
        (b"A\n\nbc\0", 6, None),
        (b"A\n\nbc\0", 5, Some(Error::TooLarge(5))),
        (b"ABCDEF", 5, Some(Error::TooLarge(5))),
        (
            &[b'A'; FRAME_HEAD_BYTES_MAX + 1],
            usize::MAX,
            Some(Error::HeadTooLong),
        ),
        (many(HEADERS_MAX).as_bytes(), 999, None),
        (
            many(HEADERS_MAX + 1).as_bytes(),
            999,
            Some(Error::TooManyHeaders),
        ),
    ] {
        for step in [1, 100_000] {
            assert_eq!(
                decode(input, step, size_max).1,
                expected,
                "{:.50}",
                String::from_utf8_lossy(input)
            );
        }
    }
}

proptest! {
    #[test]
    fn how_the_input_is_cut_changes_nothing(text in "(A|STOMP|\n|\n\n|\r|:|\\\\|c|\0|content-length:[0-3]\n){0,40}", step in 1..9_usize) {
        prop_assert_eq!(decode(text.as_bytes(), step, 60), decode(text.as_bytes(), 1_000, 60));
    }

    #[test]
    fn no_header_can_end_its_frame_or_add_another(name in "[a:\\\\\r\n\0é]{0,5}", value in "[a:\\\\\r\n\0é]{0,9}", body: Vec<u8>) {
        let mut out = BytesMut::new();
        let mut announced = 0;
        FrameHead::new("A").with_header(&name, &value).write_frame(body.clone().into(), &mut out, |_, len| announced = len);
        prop_assert_eq!(announced, out.len());
        let frame = Decoder::default().decode(&mut out, usize::MAX)?.expect("it is complete");
        let [name, value] = [name, value].map(|text| text.replace('\0', "\u{fffd}"));
        prop_assert_eq!(frame.headers().next(), Some((&*name, &*value)));
        prop_assert_eq!((frame.headers().count(), &frame.body[..], &out[..]), (1 + body.len().min(1), &body[..], &b"\n"[..]));
    }
}
