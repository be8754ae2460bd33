use std::rc::Rc;

use tokio::net::{TcpListener, TcpStream};
use warren_machines::auth::PlainCredentials;
use warren_model::output::{Output, Sink as _};

use super::frame::{CONTINUATION, FINAL_BIT, UNSUPPORTED_DATA};
use super::*;
use crate::connection::layer::LayeredSocket;

/// With the key of the example in RFC 6455.
const REQUEST: &str = "GET /ws?token=1 HTTP/1.1\r\nHost: a\r\nUpgrade: WebSocket\r\nConnection: keep-alive, Upgrade\r\n\
    Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nOrigin: https://shop.example\r\n\
    Sec-WebSocket-Protocol: chat, mqtt\r\nSec-WebSocket-Version: 13\r\n\r\n";

fn new() -> WebSocket {
    let allowed_origins = vec!["https://shop.example".into()];
    WebSocket::new(&Arc::new(Settings {
        path: "/ws".into(),
        allowed_origins,
        subprotocols: &["mqtt"],
        is_message_oriented: false,
    }))
}

fn with_messages() -> WebSocket {
    let settings = Settings {
        path: "/ws".into(),
        allowed_origins: Vec::new(),
        subprotocols: &["mqtt", "chat"],
        is_message_oriented: true,
    };
    WebSocket::new(&Arc::new(settings))
}

fn frame(first: u8, payload: &[u8]) -> Vec<u8> {
    let mask = [1, 20, 33, 240];
    let len = payload.len();
    let len = match len {
        ..126 => vec![0x80 | len as u8],
        126..65_536 => [&[0xfe][..], &(len as u16).to_be_bytes()].concat(),
        _ => [&[0xff][..], &(len as u64).to_be_bytes()].concat(),
    };
    let masked: Vec<u8> = payload
        .iter()
        .zip(mask.iter().cycle())
        .map(|(byte, mask)| byte ^ mask)
        .collect();
    [&[first][..], &len, &mask, &masked].concat()
}

fn bytes(len: usize) -> Vec<u8> {
    (0..len).map(|at| (at % 251) as u8).collect()
}

#[test]
fn only_a_fitting_request_is_upgraded() {
    let long = format!("Cookie: {}\r\nHost", "a".repeat(REQUEST_LEN_MAX));
    for (part, other, expected) in [
        (
            "",
            "",
            "Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\
             Sec-WebSocket-Protocol: mqtt\r\n",
        ),
        ("Origin:", "Other:", " 101 "),
        ("shop.example", "shop.example.org", " 403 "),
        ("/ws", "/wsx", " 404 "),
        ("GET", "POST", " 400 "),
        ("GET ", "\u{10}", " 400 "),
        (", mqtt", "", " 400 "),
        (": 13", ": 8", " 400 "),
        ("Key", "Lock", " 400 "),
        ("Host", long.as_str(), " 431 "),
    ] {
        let mut layer = new();
        layer.receive(
            REQUEST.replacen(part, other, 1).as_bytes(),
            &mut BytesMut::new(),
        );
        let response = String::from_utf8_lossy(&layer.unsent_own_bytes);
        assert!(response.contains(expected), "{part}: {response}");
        assert_eq!(
            layer.close_status.is_none(),
            response.contains(" 101 "),
            "{part}"
        );
    }
}

#[test]
fn payloads_are_one_stream_however_the_input_is_cut() {
    let all = bytes(70_000);
    let frames = [
        REQUEST.as_bytes().to_vec(),
        frame(BINARY, &all[..3]),
        frame(FINAL_BIT | PING, b"first"),
        frame(CONTINUATION, &[]),
        frame(FINAL_BIT | CONTINUATION, &all[3..300]),
        frame(FINAL_BIT | PONG, &[]),
        frame(FINAL_BIT | PING, b"last"),
        frame(FINAL_BIT | BINARY, &all[300..]),
        frame(FINAL_BIT | CLOSE, &[3, 233]),
        frame(FINAL_BIT | BINARY, b"too late"),
    ];
    for step in [1, 2, 3, 7, 1_000, 100_000] {
        let mut layer = new();
        let mut input = BytesMut::new();
        for part in frames.concat().chunks(step) {
            layer.receive(part, &mut input);
            assert!(
                layer.handshake_settings.is_some() || layer.reader.partial_frame.capacity() < 14
            );
        }
        assert!(input == all, "{step}");
        assert_eq!(
            (
                layer.reader.unanswered_ping.as_deref(),
                layer.close_status,
                layer.unlogged_error
            ),
            (Some(&b"last"[..]), Some(NORMAL_CLOSURE), None)
        );
        assert_eq!(layer.reader.partial_frame.capacity(), 0);
    }
}

#[test]
fn a_wrong_frame_ends_the_input_after_what_came_before() {
    for (wrong, status) in [
        (frame(FINAL_BIT | TEXT, b"a"), UNSUPPORTED_DATA),
        (vec![FINAL_BIT | BINARY, 1, 0], PROTOCOL_ERROR),
        (frame(FINAL_BIT | 0x40 | BINARY, b"a"), PROTOCOL_ERROR),
        (frame(FINAL_BIT | 3, b"a"), PROTOCOL_ERROR),
        (frame(FINAL_BIT | CONTINUATION, b"a"), PROTOCOL_ERROR),
        (
            [frame(BINARY, b""), frame(BINARY, b"a")].concat(),
            PROTOCOL_ERROR,
        ),
        (frame(PING, b"a"), PROTOCOL_ERROR),
        (frame(FINAL_BIT | PING, &[0; 126]), PROTOCOL_ERROR),
    ] {
        let mut layer = new();
        let mut input = BytesMut::new();
        layer.receive(
            &[
                REQUEST.as_bytes(),
                &frame(FINAL_BIT | BINARY, b"ok"),
                &wrong,
            ]
            .concat(),
            &mut input,
        );
        assert_eq!(
            (&input[..], layer.close_status),
            (&b"ok"[..], Some(status)),
            "{wrong:?}"
        );
    }
}

/// The client pings all the time, and reads only when the socket is full.
#[actix::test]
async fn pongs_wait_for_the_end_of_a_frame_and_do_not_pile_up() {
    const LEN: usize = 12 << 20;
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
    let client = TcpStream::connect(listener.local_addr().expect("bound"))
        .await
        .expect("it listens");
    let stream = Rc::new(listener.accept().await.expect("it calls").0);
    let mut socket = LayeredSocket {
        stream: Rc::clone(&stream),
        layers: vec![Box::new(new())],
    };
    let send = async |socket: &mut LayeredSocket, bytes: &[u8]| {
        client.writable().await.expect("open");
        client
            .try_write(&[bytes, &frame(FINAL_BIT | BINARY, b"x")].concat())
            .expect("room");
        while socket.read(&mut BytesMut::new(), 0, 0).is_err() {
            stream.readable().await.expect("open");
        }
    };
    send(&mut socket, REQUEST.as_bytes()).await;
    let mut output = Output::new();
    let mut received = Vec::new();
    let mut rounds = 0;
    output.append_shared(bytes(LEN).into());
    while !output.is_empty() || received.len() < LEN {
        rounds += 1;
        // The runtime learns that a socket is ready again only while this task waits.
        tokio::task::yield_now().await;
        send(&mut socket, &frame(FINAL_BIT | PING, b"ping").repeat(100)).await;
        while let Ok(written @ 1..) = socket.write(&output) {
            output.advance(written);
        }
        while client.try_read_buf(&mut received).is_ok() {}
    }
    stream.writable().await.expect("open");
    while client.try_read_buf(&mut received).is_ok() {}
    socket.close();
    drop((socket, stream));
    while client.readable().await.is_ok() && !matches!(client.try_read_buf(&mut received), Ok(0)) {}

    let start = received
        .windows(4)
        .position(|window| window == b"\r\n\r\n")
        .expect("a response")
        + 4;
    let mut rest = &received[start..];
    let mut payload = Vec::new();
    let mut pongs = 0;
    while rest != [FINAL_BIT | CLOSE, 2, 3, 232] {
        let (header, len) = match rest[1] {
            126 => (4, usize::from(u16::from_be_bytes([rest[2], rest[3]]))),
            len => (2, usize::from(len)),
        };
        match (rest[0] ^ FINAL_BIT, &rest[header..header + len]) {
            (BINARY, part) => payload.extend_from_slice(part),
            (PONG, b"ping") => pongs += 1,
            other => panic!("{other:?}"),
        }
        rest = &rest[header + len..];
    }
    assert!(payload == bytes(LEN), "bytes were changed on the way");
    assert!(
        (1..=rounds).contains(&pongs),
        "{pongs} pongs in {rounds} rounds"
    );
}

#[test]
fn a_protocol_with_messages_takes_text_and_its_best_subprotocol_or_none() {
    for (offered, expected) in [
        ("chat, mqtt", "Protocol: mqtt\r\n\r\n"),
        ("", "xOo=\r\n\r\n"),
        ("other", " 400 "),
    ] {
        let mut layer = with_messages();
        layer.receive(
            REQUEST.replace("chat, mqtt", offered).as_bytes(),
            &mut BytesMut::new(),
        );
        assert!(
            String::from_utf8_lossy(&layer.unsent_own_bytes).contains(expected),
            "{offered}"
        );
    }
    let mut layer = with_messages();
    let mut input = BytesMut::new();
    let request = REQUEST.replace("Host: a", "Authorization: Basic YTpiOmM=");
    let frames = [
        frame(TEXT, b"a"),
        frame(FINAL_BIT | PONG, b""),
        frame(FINAL_BIT | CONTINUATION, b"b"),
        frame(FINAL_BIT | BINARY, b"c"),
    ];
    layer.receive(&[request.as_bytes(), &frames.concat()].concat(), &mut input);
    assert_eq!(
        (
            &input[..],
            layer.reader.has_received_pong,
            layer.close_status
        ),
        (&b"abc"[..], true, None)
    );
    let expected = PlainCredentials {
        user: "a".into(),
        password: "b:c".into(),
    };
    assert_eq!(
        layer
            .unreported_upgrade
            .and_then(|upgrade| upgrade.credentials),
        Some(expected)
    );
}

#[test]
fn a_write_of_messages_ends_where_a_message_ends() {
    let mut output = Output::new();
    let mut ends = Vec::new();
    for len in [0, 125, 126, 5_000, 65_535, 65_536, 1, 300_000]
        .into_iter()
        .chain([4_096; 200])
        .chain([7; 20_000])
    {
        put_message_header(output.buffer(), WebSocketMessageKind::Text, len);
        output.append_shared(bytes(len).into());
        ends.push(output.len());
    }
    let mut written = 0;
    while !output.is_empty() {
        let mut slices = [IoSlice::new(&[]); 3];
        let count = output.fill_io_slices(&mut slices);
        let len = whole_frames_len(&slices[..count], CHUNK_BYTES);
        written += len;
        assert!(
            len > 0 && ends.binary_search(&written).is_ok(),
            "{len} bytes up to {written}"
        );
        output.advance(len);
    }
}
