//! connection.close: the client gets close-ok as the broker's last frame, and then closes the
//! socket.

use std::time::{Duration, Instant};

use warren_tests::amqp::method::*;
use warren_tests::amqp::{Client, Frame, Input};
use warren_tests::cluster::pause;

use crate::case::{Account, Case, bind, ctl, durable, exclusive, passive, until_ready};

fn close() -> ConnectionClose {
    ConnectionClose {
        code: 200,
        text: "done".into(),
        ..Default::default()
    }
}

/// Whether a frame is connection.close-ok.
fn is_close_ok(frame: &Frame) -> bool {
    let (class, method) = ConnectionCloseOk::ID;
    frame.channel == 0
        && frame
            .payload
            .starts_with(&[class.to_be_bytes(), method.to_be_bytes()].concat())
}

/// Asserts that the broker keeps the TCP connection open while other clients connect and
/// disconnect.
#[track_caller]
fn is_left_open(client: &mut Client) {
    for _ in 0..3 {
        Client::connect(0).close();
    }
    match client.socket.frame(Duration::from_millis(1)) {
        Input::Silence => {}
        Input::Frame(frame) if frame.kind == warren_tests::amqp::HEARTBEAT => {}
        other => panic!("{other:?} after close-ok"),
    }
}

#[test]
fn the_broker_leaves_the_socket_open_after_close_ok() {
    let mut client = Client::connect(0);
    client.channel();
    client.call(0, &close());
    is_left_open(&mut client);
    // The broker discards further input until the client closes the socket.
    client.publish(1, "", "nowhere", &Default::default(), b"late");
    is_left_open(&mut client);
    client.socket.abandon();
}

#[test]
fn close_ok_arrives_even_if_frames_follow_the_close() {
    let mut client = Client::connect(0);
    let channel = client.channel();
    let mut message = Frame::method(
        channel,
        &BasicPublish {
            routing_key: "nowhere".into(),
            ..Default::default()
        },
    )
    .bytes();
    message.extend(Frame::header(channel, 60, 100, &[0, 0]).bytes());
    message.extend(Frame::new(3, channel, [b'x'; 100]).bytes());
    let burst = message.repeat(50);
    client.socket.send(&burst);
    client.send(0, &close());
    // Simulate a second client thread that keeps sending until close-ok arrives.
    loop {
        client.socket.send(&burst);
        match client.socket.frame(Duration::from_millis(1)) {
            Input::Silence => {}
            Input::Frame(frame) if is_close_ok(&frame) => break,
            other => panic!("{other:?} instead of close-ok"),
        }
    }
    client.socket.send(&burst);
    is_left_open(&mut client);
}

#[test]
fn connections_that_close_at_once_all_get_close_ok_and_leave_nothing_behind() {
    const CLIENTS: usize = 200;
    let case = Case::new();
    let mut clients: Vec<(Client, String)> = (0..CLIENTS)
        .map(|number| {
            let mut client = Client::connect(number);
            let channel = client.channel();
            let own = case.queue(&number.to_string());
            client.call(channel, &exclusive(&own));
            client.call(channel, &bind(&own, "amq.direct", &own));
            (client, own)
        })
        .collect();
    for (client, _) in &mut clients {
        client.send(0, &close());
    }
    let mut other = Client::connect(0);
    for (client, own) in &mut clients {
        client.expect::<ConnectionCloseOk>(0);
        let channel = other.channel();
        assert_eq!(
            other.refused(channel, &passive(own)).code,
            404,
            "{own} outlives its connection"
        );
    }
    let channel = other.channel();
    other.call(channel, &durable(&case.queue("still")));
    other.close();
}

#[test]
fn the_close_does_not_overtake_publishes_that_follow_a_no_wait_method() {
    let case = Case::new();
    let mut client = Client::connect(0);
    let channel = client.channel();
    let queue = case.declared(&mut client, channel, "queue");
    let publish = BasicPublish {
        exchange: "amq.direct".into(),
        routing_key: queue.clone(),
        ..Default::default()
    };
    let frames = [
        Frame::method(
            channel,
            &QueueBind {
                nowait: true,
                ..bind(&queue, "amq.direct", &queue)
            },
        ),
        Frame::method(channel, &publish),
        Frame::header(channel, 60, 0, &[0, 0]),
        Frame::method(0, &close()),
    ];
    client
        .socket
        .send(&frames.map(|frame| frame.bytes()).concat());
    client.expect::<ConnectionCloseOk>(0);
    let mut other = Client::connect(0);
    let channel = other.channel();
    until_ready(&mut other, channel, &queue, 1);
}

/// The broker waits 10 s for the answer of a client that sends nothing.
#[test]
fn after_a_forced_close_the_writes_of_a_client_that_does_not_read_soon_fail() {
    let case = Case::new();
    let account = Account::new(&case);
    let mut client = account.login(0).connect();
    let channel = client.channel();
    let frame = Frame::method(channel, &BasicAck::default()).bytes();

    ctl(&format!("close_all_connections -p {} test", account.name));
    let closed_at = Instant::now();
    while client.socket.try_send(&frame).is_ok() {
        assert!(closed_at.elapsed() < Duration::from_secs(8));
        pause();
    }
}
