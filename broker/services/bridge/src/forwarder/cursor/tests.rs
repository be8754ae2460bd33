//! A stream is a text here. Each letter is a message, and a dot is one that the retention has
//! removed.

use warren_model::types::Properties;

use super::*;

/// Reads a stream to its end, and returns what is forwarded. As on RabbitMQ, an offset beyond the
/// end delivers nothing.
fn read(cursor: &mut Cursor, stream: &str) -> String {
    let mut forwarded = String::new();
    loop {
        let mut consumer = ConsumerSettings::default();
        cursor.set_start_offset(&mut consumer);
        let start = consumer
            .arguments
            .get(STREAM_OFFSET)
            .and_then(|start| start.as_i64())
            .unwrap_or(0);
        for (offset, letter) in (0_i64..).zip(stream.chars()) {
            if offset < start || letter == '.' {
                continue;
            }
            let properties = Properties::default().to_bytes();
            let mut message = Message {
                properties,
                body: letter.to_string().into(),
                ..Message::default()
            };
            message
                .edit_headers(|headers| headers.insert(STREAM_OFFSET, offset))
                .expect("valid properties");
            if let DeliveryAction::Forward(position) = cursor
                .classify_delivery(&message)
                .expect("valid properties")
            {
                cursor.advance(
                    forwarded.len() as u64,
                    position.expect("the message has an offset"),
                );
                forwarded.push(letter);
            }
        }
        if !cursor.needs_new_consumer() {
            return forwarded;
        }
    }
}

/// The cursor of a forwarder whose predecessor has read `stream`, and has got confirms for
/// `confirmed` messages.
fn successor(stream: &str, confirmed: u64) -> Cursor {
    let mut memory = ResumeState::default();
    let mut cursor = Cursor::new(&memory, true);
    assert_eq!(read(&mut cursor, stream), stream.trim_start_matches('.'));
    cursor.mark_confirmed_before(confirmed);
    cursor.save_position(&mut memory.checkpoint);
    Cursor::new(&memory, true)
}

#[test]
fn a_successor_goes_on_in_the_same_stream_and_reads_a_new_one_from_its_start() {
    for (what, before, confirmed, after, expected) in [
        ("nothing has changed", "abc", 3, "abc", ""),
        ("the stream has grown", "abc", 3, "abcde", "de"),
        ("some messages were not confirmed", "abc", 1, "abcd", "bcd"),
        (
            "the retention has removed the first message",
            "abc",
            3,
            "..cd",
            "d",
        ),
        (
            "the retention has removed both landmarks",
            "abc",
            3,
            "...de",
            "de",
        ),
        ("another replica has kept more", "..cde", 3, ".bcdef", "f"),
        ("a longer stream", "abc", 3, "vwxyz", "vwxyz"),
        ("a shorter stream", "abc", 3, "x", "x"),
        (
            "a shorter stream after one with a retention",
            "..cde",
            3,
            "x",
            "x",
        ),
        (
            "a stream with the same first message",
            "abc",
            3,
            "axyz",
            "axyz",
        ),
        (
            "a stream with the same latest message",
            "abc",
            3,
            "xycz",
            "xycz",
        ),
        (
            "a stream that has lost its first message",
            "abc",
            3,
            ".xyz",
            "xyz",
        ),
    ] {
        assert_eq!(
            read(&mut successor(before, confirmed), after),
            expected,
            "{what}"
        );
    }
}

#[test]
fn a_shorter_stream_that_begins_alike_is_read_once_it_reaches_the_landmark() {
    let mut cursor = successor("abc", 3);
    assert_eq!(read(&mut cursor, "ax"), "");
    assert_eq!(cursor.awaited_offset(), Some(2));
    assert_eq!(read(&mut cursor, "axy"), "axy");
    assert_eq!(cursor.awaited_offset(), None);
}

#[test]
fn a_checkpoint_of_the_first_release_has_no_landmarks_and_is_trusted() {
    let mut memory = ResumeState::default();
    memory.checkpoint.offset = Some(2);
    assert_eq!(read(&mut Cursor::new(&memory, true), "abcd"), "cd");
}
