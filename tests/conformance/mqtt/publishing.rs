//! What a publisher is answered, and what becomes of its topics and properties.

use warren_model::mqtt::properties::{
    CONTENT_TYPE, CORRELATION_DATA, PAYLOAD_FORMAT, RESPONSE_TOPIC,
};
use warren_tests::amqp::wire::{Table, Value};

use super::*;

#[test]
fn acknowledgements_keep_the_order_of_the_publishes() {
    let stage = Stage::new();
    let mut old = stage.amqp();
    old.call(1, &durable("q"));
    old.call(1, &bind("q", "amq.topic", "stored"));
    // A message without a queue could be answered at once, before one that waits for a disk.
    let mut client = stage.publisher();
    let topics = || {
        [("stored", OK), ("unknown", ReasonCode::NO_SUBSCRIBERS)]
            .into_iter()
            .cycle()
            .take(100)
    };
    let ids = Vec::from_iter(topics().map(|(topic, _)| client.post(message(topic, 1, ""))));
    topics()
        .zip(ids)
        .for_each(|((_, code), id)| assert_eq!(client.answer(), Packet::PubAck(id, code)));
}

#[test]
fn a_full_queue_refuses_a_message() {
    let stage = Stage::new();
    let mut old = stage.amqp();
    old.call(
        1,
        &with(
            "q",
            "classic",
            Table::from([
                ("x-max-length", Value::from(1)),
                ("x-overflow", "reject-publish".into()),
            ]),
        ),
    );
    old.call(1, &bind("q", "amq.topic", "t"));
    let mut client = stage.publisher();
    assert_eq!(
        [1, 1, 2].map(|qos| client.try_publish(message("t", qos, ""))),
        [OK, ReasonCode::QUOTA_EXCEEDED, ReasonCode::QUOTA_EXCEEDED]
    );
    let mut client = stage.connect(0, in_version(V311, clean("old")));
    client.post(message("t", 1, ""));
    assert_eq!(client.socket.rest(PATIENCE), b"");
}

#[test]
fn a_full_session_refuses_qos_2_before_pubrec_and_still_gets_a_will() {
    let stage = Stage::new();
    stage.ctl(r#"set_policy -p NAME one fullqos1 '{"max-length":1,"overflow":"reject-publish"}'"#);
    stage.subscriber(0, persistent("full"), "t", 2).disconnect();
    let await_len = |len: u32| {
        stage.await_session(
            "full",
            "connected messages_ready",
            Some(&format!("false {len}")),
        )
    };
    await_len(0);
    let mut client = stage.connect(
        1,
        Connect {
            will: Some(message("t", 2, "will")),
            ..persistent("publisher")
        },
    );
    client.publish(message("t", 2, "first"));
    await_len(1);
    assert_eq!(
        client.try_publish(message("t", 2, "refused")),
        ReasonCode::QUOTA_EXCEEDED
    );
    let mut old = stage.connect(0, in_version(V311, persistent("old")));
    old.post(message("t", 2, "refused"));
    assert_eq!(old.socket.rest(PATIENCE), b"");
    drop(client);
    await_len(2);

    let mut subscriber = stage.connect(2, persistent("full"));
    expect(&mut subscriber, &["first", "will"]);
    stage
        .connect(1, persistent("publisher"))
        .publish(message("t", 2, "last"));
    expect(&mut subscriber, &["last"]);
}

#[test]
fn a_packet_id_of_qos_2_publishes_once_until_it_is_released() {
    let stage = Stage::new();
    let mut subscriber = stage.subscriber(0, clean("subscriber"), "t", 1);
    let sent = |payload, dup| {
        Packet::Publish(Publish {
            packet_id: 7,
            dup,
            ..message("t", 2, payload)
        })
    };
    for connect in sessions() {
        let mut client = stage.connect(1, connect.clone());
        assert_eq!(client.call(sent("once", false)), Packet::PubRec(7, OK));
        if !connect.clean_start {
            client = stage.connect(2, connect);
        }
        assert_eq!(client.call(sent("once", true)), Packet::PubRec(7, OK));
        assert_eq!(client.call(Packet::PubRel(7, OK)), Packet::PubComp(7, OK));
        assert_eq!(client.call(Packet::PubRel(7, OK)), Packet::PubComp(7, OK));
        assert_eq!(client.call(sent("next", false)), Packet::PubRec(7, OK));
        expect(&mut subscriber, &["once", "next"]);
    }
}

#[test]
fn more_unreleased_messages_than_the_receive_maximum_end_the_connection() {
    let stage = Stage::new();
    let mut client = stage.publisher();
    for _ in 0..client.granted.receive_max.expect("there is one") {
        client.post(message("t", 2, ""));
    }
    client.send(Packet::PingReq);
    while client.answer() != Packet::PingResp {}
    client.post(message("t", 2, ""));
    assert_eq!(client.ended(), Some(ReasonCode::RECEIVE_MAX_EXCEEDED));
}

#[test]
fn properties_and_large_payloads_pass_unchanged_but_not_to_older_versions() {
    let stage = Stage::new();
    let mut new = sessions().map(|connect| stage.subscriber(0, connect, "t", 1));
    let mut old = stage.subscriber(2, in_version(V311, clean("old")), "t", 1);
    let rest = forwarded(
        &[
            (CONTENT_TYPE, "é"),
            (RESPONSE_TOPIC, "a.b/c"),
            (CORRELATION_DATA, "\0"),
        ],
        &[("b", "1"), ("a", "2"), ("b", "3")],
    );
    let plain = message("t", 1, "0123456789".repeat(30_000));
    let sent = having(plain.clone(), |sent| {
        sent.forwarded = [&[PAYLOAD_FORMAT, 1], &rest[..]].concat().into()
    });
    stage.publisher().publish(sent.clone());
    for client in new.iter_mut() {
        assert!(
            Publish {
                packet_id: 0,
                ..client.take()
            } == sent
        )
    }
    assert!(
        Publish {
            packet_id: 0,
            ..old.take()
        } == plain
    );
}

#[test]
fn aliases_stand_for_topics_in_both_directions() {
    let stage = Stage::new();
    let mut subscriber = stage.subscriber(
        0,
        asking(clean("c"), |asked| asked.topic_alias_max = Some(1)),
        "+",
        0,
    );
    let mut client = stage.publisher();
    for topic in ["a", "", "b", ""] {
        client.publish(having(message(topic, 0, ""), |sent| {
            sent.topic_alias = Some(16)
        }));
    }
    for expected in [("a", Some(1)), ("", Some(1)), ("b", None), ("b", None)] {
        let got = subscriber.take();
        assert_eq!((&*got.topic, got.properties.topic_alias), expected);
    }
}

#[test]
fn a_topic_must_fit_into_a_routing_key_but_a_client_id_may_be_long() {
    let stage = Stage::new();
    let [mut client, mut other] =
        ["1", "2"].map(|end| stage.subscriber(0, persistent(&("c".repeat(300) + end)), end, 1));
    for topic in ["2", "1"] {
        client.publish(message(topic, 1, topic));
    }
    expect(&mut client, &["1"]);
    expect(&mut other, &["2"]);
    assert_eq!(
        client.subscribe_with(&"t".repeat(256), at(0), None),
        ReasonCode::INVALID_FILTER
    );
    client.publish(message(&"t".repeat(255), 1, ""));
    client.post(message(&"t".repeat(256), 1, ""));
    assert_eq!(client.ended(), Some(ReasonCode::INVALID_TOPIC));
}
