//! Sessions that outlive their connections, and takeovers.

use super::*;

#[test]
fn a_session_keeps_its_subscriptions_and_messages_until_a_clean_start() {
    let stage = Stage::new();
    let mut publisher = stage.publisher();
    for version in [V311, V5] {
        let resume = |node| stage.connect(node, in_version(version, persistent("c")));
        let first = resume(0);
        assert!(!first.is_present);
        first.disconnect();
        let mut second = resume(1);
        assert!(second.is_present, "a session without a subscription");
        second.subscribe_with("t", at(2), Some(9));
        second.disconnect();
        stage.await_session("c", "connected", Some("false"));
        (0..3).for_each(|qos| publisher.publish(message("t", qos, "kept")));
        let mut third = resume(2);
        for &qos in &QOS[1..] {
            let got = third.take();
            assert_eq!(
                (
                    got.qos,
                    got.dup,
                    got.properties.subscription_ids.first().copied()
                ),
                (qos, false, (version == V5).then_some(9))
            );
        }
        third.disconnect();

        publisher.publish(message("t", 1, "lost"));
        let mut new = stage.connect(0, in_version(version, clean("c")));
        assert!(!new.is_present);
        new.subscribe("end", 1);
        for topic in ["t", "end"].into_iter() {
            publisher.publish(message(topic, 1, topic));
        }
        expect(&mut new, &["end"]);
        new.disconnect();
        stage.await_session("c", "connected", None);
    }
}

#[test]
fn a_clean_start_begins_an_empty_persistent_session() {
    let stage = Stage::new();
    stage.subscriber(0, persistent("c"), "old", 1).disconnect();
    let mut publisher = stage.publisher();
    publisher.publish(message("old", 1, "before"));
    let mut client = stage.subscriber(
        2,
        Connect {
            clean_start: true,
            ..persistent("c")
        },
        "new",
        1,
    );
    for topic in ["old", "new"].into_iter() {
        publisher.publish(message(topic, 1, topic));
    }
    expect(&mut client, &["new"]);
}

#[test]
fn a_session_expires_as_connect_or_disconnect_says() {
    let stage = Stage::new();
    let lasting = |expiry_s| {
        asking(persistent("c"), |asked| {
            asked.session_expiry_s = Some(expiry_s)
        })
    };
    let mut client = stage.subscriber(0, lasting(u32::MAX), "t", 1);
    assert_eq!(client.granted.session_expiry_s, None);
    client.send(Packet::Disconnect(
        OK,
        Properties {
            session_expiry_s: Some(0),
            ..Properties::default()
        },
    ));
    stage.await_session("c", "connected", None);

    let client = stage.subscriber(1, lasting(1), "t", 1);
    assert!(!client.is_present);
    let began = Instant::now();
    drop(client);
    stage.await_session("c", "connected", None);
    assert!(since(began) >= Duration::from_secs(1));
    assert!(!stage.connect(2, lasting(1)).is_present);
}

#[test]
fn a_resumed_session_without_an_expiry_gets_its_messages_and_then_ends() {
    let stage = Stage::new();
    stage.subscriber(0, persistent("c"), "t", 1).disconnect();
    stage.publisher().publish(message("t", 1, "kept"));
    let mut client = stage.connect(
        2,
        Connect {
            clean_start: false,
            ..clean("c")
        },
    );
    assert!(client.is_present);
    expect(&mut client, &["kept"]);
    client.disconnect();
    stage.await_session("c", "connected", None);
}

#[test]
fn unfinished_deliveries_are_repeated_in_order_with_their_packet_ids() {
    let stage = Stage::new();
    let mut client = stage.subscriber(0, persistent("c"), "t", 2);
    let mut publisher = stage.publisher();
    for (qos, payload) in [
        (2, "received"),
        (0, "once"),
        (1, "acknowledged"),
        (1, "first"),
        (2, "second"),
    ] {
        publisher.publish(message("t", qos, payload));
    }
    let [received, _, acknowledged, first, second] = [(); 5].map(|()| client.receive());
    client.acknowledge(&acknowledged);
    assert_eq!(
        client.call(Packet::PubRec(received.packet_id, OK)),
        Packet::PubRel(received.packet_id, OK)
    );
    drop(client);

    for node in [1, 2] {
        let mut client = stage.connect(node, persistent("c"));
        assert_eq!(client.answer(), Packet::PubRel(received.packet_id, OK));
        for message in [&first, &second] {
            assert_eq!(
                client.receive(),
                Publish {
                    dup: true,
                    ..message.clone()
                }
            );
        }
    }
    let mut client = stage.connect(0, persistent("c"));
    assert_eq!(client.answer(), Packet::PubRel(received.packet_id, OK));
    client.send(Packet::PubComp(received.packet_id, OK));
    expect(&mut client, &["first", "second"]);
    client.disconnect();

    let mut client = stage.connect(1, persistent("c"));
    publisher.publish(message("t", 1, "end"));
    expect(&mut client, &["end"]);
    client.ping();
}

#[test]
fn a_second_connection_takes_over_on_any_node() {
    let stage = Stage::new();
    for connect in sessions() {
        let mut old = stage.subscriber(0, connect.clone(), "t", 1);
        for node in [0, 1, 2] {
            let mut new = stage.connect(node, connect.clone());
            assert_eq!(
                (new.is_present, old.ended()),
                (!connect.clean_start, Some(ReasonCode::TAKEN_OVER))
            );
            if connect.clean_start {
                new.subscribe("t", 1);
            }
            new.publish(message("t", 1, [node as u8]));
            assert_eq!(new.take().payload, [node as u8][..]);
            // The acknowledgement has arrived before the next takeover.
            new.ping();
            old = new;
        }
        old.disconnect();
    }
}

#[test]
fn a_waiting_message_expires_or_says_how_long_it_has_left() {
    let stage = Stage::new();
    stage.subscriber(0, persistent("c"), "t", 1).disconnect();
    let mut publisher = stage.publisher();
    for expiry_s in [1, 1_000] {
        publisher.publish(having(message("t", 1, expiry_s.to_string()), |sent| {
            sent.message_expiry_s = Some(expiry_s)
        }));
    }
    let stored = Instant::now();
    stage.await_session("c", "messages_ready", Some("1"));
    await_some("a whole second", PATIENCE, || {
        (stored.elapsed().as_millis() > 1_001)
            .then_some(())
            .ok_or_else(String::new)
    });
    let got = stage.connect(2, persistent("c")).take();
    assert_eq!(got.payload, "1000");
    assert!(
        got.properties
            .message_expiry_s
            .is_some_and(|left_s| (900..1_000).contains(&left_s)),
        "{got:?}"
    );
}

#[test]
fn what_was_sent_is_repeated_although_it_has_expired_and_what_was_not_is_no_repeat() {
    let stage = Stage::new();
    let connect = asking(persistent("c"), |asked| asked.receive_max = Some(1));
    let mut client = stage.subscriber(0, connect, "t", 2);
    let mut publisher = stage.publisher();
    for payload in ["done", "sent", "unsent"].into_iter() {
        publisher.publish(message("t", 2, payload));
    }
    expect(&mut client, &["done"]);
    let sent = client.receive();
    stage.await_session("c", "messages_unacknowledged", Some("2"));
    client.disconnect();
    stage.await_session("c", "connected messages_ready", Some("false 1"));
    let mut client = stage.connect(1, persistent("c"));
    assert_eq!([(); 2].map(|()| client.receive().dup), [true, false]);
    client.disconnect();
    stage.ctl(r#"set_policy -p NAME brief ^mqtt- '{"message-ttl":0,"max-length":0}'"#);
    stage.await_session("c", "max_length", Some("0"));
    assert_eq!(
        stage.connect(2, persistent("c")).receive(),
        Publish { dup: true, ..sent }
    );
}

#[test]
fn an_absent_session_shows_its_limit_and_drops_its_oldest_messages_until_a_policy_lifts_that() {
    const LIMIT: usize = 100_000;
    let stage = Stage::new();
    stage.subscriber(0, persistent("c"), "t", 1).disconnect();
    let columns = "connected messages_ready max_length messages_dropped";
    stage.await_session("c", columns, Some("false 0 100000 0"));
    let mut old = stage.amqp();
    let properties = amqp::wire::Properties::persistent();
    old.confirm(1);
    (0..LIMIT + 2).for_each(|number| {
        old.publish(
            1,
            "amq.topic",
            "t",
            &properties,
            number.to_string().as_bytes(),
        )
    });
    old.confirmed(1);
    stage.await_session("c", columns, Some("false 100000 100000 2"));
    stage.ctl(r#"set_policy -p NAME long ^mqtt-subscription-cqos1 '{"max-length":200000}'"#);
    stage.await_session("c", "max_length", Some("200000"));
    stage.publisher().publish(message("t", 1, "more"));
    stage.await_session("c", columns, Some("false 100001 200000 2"));
    expect(&mut stage.connect(1, persistent("c")), &["2", "3"]);
}

#[test]
fn queues_from_rabbitmq_are_a_session_whose_bindings_become_subscriptions() {
    let stage = Stage::new();
    let mut old = stage.amqp();
    let queue = "mqtt-subscription-cqos1";
    old.call(1, &durable(queue));
    (0..40).for_each(|nth| _ = old.call(1, &bind(queue, "amq.topic", &format!("t.{nth}"))));
    let mut publisher = stage.publisher();
    publisher.publish(message("t/0", 1, "before"));
    let mut client = stage.connect(0, persistent("c"));
    assert!(client.is_present);
    expect(&mut client, &["before"]);
    client.call(Packet::Unsubscribe(1, vec!["t/1".to_owned()]));
    for topic in ["t/1", "t/2", "t/39"].into_iter() {
        publisher.publish(message(topic, 1, topic));
    }
    expect(&mut client, &["t/2", "t/39"]);
    stage.connect(1, clean("c"));
    stage.await_no_queue(queue);
}

#[test]
fn a_delivery_with_qos_2_is_completed_although_the_client_has_lowered_its_limits() {
    let stage = Stage::new();
    let mut client = stage.subscriber(0, persistent("c"), "t", 2);
    let mut publisher = stage.publisher();
    for len in [1, 1_000].into_iter() {
        publisher.publish(message("t", 2, "x".repeat(len)));
    }
    let [small, large] = [(); 2].map(|()| client.receive());
    client.subscribe("t", 1);
    drop(client);
    let mut client = stage.connect(
        1,
        asking(persistent("c"), |asked| asked.packet_size_max = Some(500)),
    );
    assert_eq!(client.receive(), Publish { dup: true, ..small });
    assert_eq!(client.answer(), Packet::PubRel(large.packet_id, OK));
}

#[test]
fn a_session_outlives_the_queue_of_its_shared_subscription() {
    let stage = Stage::new();
    let mut client = stage.subscriber(0, persistent("c"), "own", 1);
    client.subscribe("$share/workers/jobs", 1);
    client.disconnect();
    let mut publisher = stage.publisher();
    publisher.publish(message("own", 1, "kept"));
    let share = warren_mqtt::names::shared_queue_name("workers", "jobs");
    stage.ctl(&format!("delete_queue -p NAME {share}"));
    stage.await_no_queue(&share);
    let mut client = stage.connect(0, persistent("c"));
    expect(&mut client, &["kept"]);
    publisher.publish(message("jobs", 1, "shared"));
    expect(&mut client, &["shared"]);
}
