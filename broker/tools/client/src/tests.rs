use bytes::BytesMut;
use proptest::prelude::*;
use tokio::io::{AsyncReadExt as _, duplex, empty};
use warren_codec::amqp091::put_content;

use super::*;

const BODY: [u8; 5_000] = [7; 5_000];

fn connection() -> Connection {
    Connection::new(
        Socket::new(Box::new(empty()), "h:1".to_owned()),
        FRAME_MIN_SIZE,
        Duration::MAX,
    )
}

fn frames(method: &Method) -> BytesMut {
    let mut frames = BytesMut::new();
    put_method(&mut frames, CHANNEL_NUMBER, method);
    if method.has_content() {
        put_content(
            &mut frames,
            CHANNEL_NUMBER,
            &[0, 0],
            &Bytes::from_static(&BODY),
            FRAME_MIN_SIZE,
        );
    }
    frames
}

/// The events of frames that arrive byte by byte.
fn events(connection: &mut Connection, frames: &[u8]) -> Result<Vec<Event>> {
    let mut events = Vec::new();
    for byte in frames {
        connection.socket.input.push(*byte);
        while let Some(event) = connection.next_event()? {
            events.push(event);
        }
    }
    Ok(events)
}

fn delivery() -> Method {
    let consumer_tag = "tag".into();
    let exchange = "x".into();
    let routing_key = "key".into();
    Method::BasicDeliver {
        consumer_tag,
        delivery_tag: 5,
        redelivered: true,
        exchange,
        routing_key,
    }
}

#[test]
fn confirms_and_replies_are_told_apart() {
    let tag = u64::MAX - 1;
    for (method, event) in [
        (
            Method::BasicAck {
                delivery_tag: tag,
                multiple: true,
            },
            Event::Confirm {
                tag,
                multiple: true,
                is_ack: true,
            },
        ),
        (
            Method::BasicNack {
                delivery_tag: tag,
                multiple: false,
                requeue: true,
            },
            Event::Confirm {
                tag,
                multiple: false,
                is_ack: false,
            },
        ),
        (
            Method::BasicQosOk {},
            Event::Reply(Method::BasicQosOk {}.into()),
        ),
    ] {
        assert_eq!(
            events(&mut connection(), &frames(&method)).expect("valid frames"),
            [event]
        );
    }
}

#[test]
fn a_body_is_kept_only_within_the_limit() {
    for (kept_body_bytes_max, kept) in [(None, &[][..]), (Some(4_999), &[]), (Some(5_000), &BODY)] {
        let mut connection = Connection {
            kept_body_bytes_max,
            ..connection()
        };
        let mut events = events(&mut connection, &frames(&delivery())).expect("valid frames");
        assert_eq!(events.pop(), Some(Event::Message));
        assert_eq!(
            events,
            Vec::from_iter(
                kept_body_bytes_max
                    .is_none()
                    .then_some(Event::BodyStart([7; 16]))
            )
        );
        let Message {
            delivery_tag,
            redelivered,
            body_bytes,
            method,
            body,
            ..
        } = connection.message;
        assert_eq!(
            (delivery_tag, redelivered, body_bytes, &body[..]),
            (5, true, 5_000, kept)
        );
        assert_eq!(method, kept_body_bytes_max.map(|_| delivery()));
    }
}

#[test]
fn an_unfinished_message_is_not_skipped() {
    let mut input = BytesMut::new();
    put_method(&mut input, CHANNEL_NUMBER, &delivery());
    input.extend(frames(&delivery()));
    assert!(matches!(
        events(&mut connection(), &input),
        Err(Error::UnexpectedFrame("basic.deliver"))
    ));
}

#[test]
fn a_close_is_answered_once() {
    let channel_close = Method::ChannelClose {
        reply_code: 404,
        reply_text: "".into(),
        class_id: 0,
        method_id: 0,
    };
    for close in [methods::connection_close(""), channel_close] {
        let mut connection = Connection {
            is_channel_open: true,
            ..connection()
        };
        for is_first in [true, false] {
            assert!(events(&mut connection, &frames(&close)).is_err());
            assert_eq!(connection.socket.output.split().is_empty(), !is_first);
        }
    }
}

#[tokio::test]
async fn a_server_is_only_silent_while_its_client_reads() {
    let (own, mut server) = duplex(2);
    let period = Duration::from_millis(5);
    let mut socket = Socket::new(Box::new(own), "h:1".to_owned());
    socket.start_heartbeats(b"beat", period, Some(2 * period));
    for expected in [b"be", b"at"].repeat(5) {
        std::future::poll_fn(|cx| socket.poll_write_and_read(cx, false))
            .await
            .expect("a write");
        assert_eq!(
            &server.read_u16().await.expect("two bytes").to_be_bytes(),
            expected
        );
    }
    while socket.write_and_read().await.is_ok() {}
    assert!(matches!(
        socket.write_and_read().await,
        Err(Error::TimedOut { .. })
    ));
}

proptest! {
    #[test]
    fn per_message_methods_never_panic(rest in prop::collection::vec(any::<u8>(), 0..30), id in prop::sample::select(&[DELIVER_METHOD_ID, GET_OK_METHOD_ID, ACK_METHOD_ID, NACK_METHOD_ID][..])) {
        let _any = peek_delivery_or_confirm(&[&[0, 60, 0, id][..], &rest].concat());
    }

    #[test]
    fn damaged_frames_never_panic(at in 0..80usize, byte: u8, kept_body_bytes_max: Option<u64>) {
        let mut input = frames(&delivery());
        input[at] = byte;
        let _any = events(&mut Connection { kept_body_bytes_max, ..connection() }, &input);
    }
}
