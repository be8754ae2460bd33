//! Retained messages.

use super::*;

/// Subscribes, and returns the retained messages that arrive before a live one, sorted.
#[track_caller]
fn retained_for(client: &mut Client, filter: &str, options: SubscriptionOptions) -> Vec<String> {
    client.subscribe_with(filter, options, None);
    client.publish(message("$end", 1, ""));
    let all = std::iter::repeat_with(|| client.take()).take_while(|message| message.retain);
    let mut all =
        Vec::from_iter(all.map(|message| format!("{}={}", message.topic, text(&message))));
    all.sort();
    all
}

#[test]
fn every_node_has_the_last_retained_message_of_each_matching_topic() {
    let stage = Stage::new();
    for connect in sessions() {
        let mut publisher = stage.connect(1, connect);
        for (topic, qos, payload) in [
            ("a/1", 2, "old"),
            ("a/1", 2, "new"),
            ("a/2/3", 2, "x"),
            ("b", 2, "x"),
            ("b", 2, ""),
            ("$c", 2, "x"),
        ] {
            publisher.publish(retained(message(topic, qos, payload)));
        }
        publisher.publish(retained(message("a", 0, "x")));
        publisher.publish(retained(message("never", 1, "")));
        publisher.publish(message("a/1", 1, "live"));
    }
    for (node, connect) in [0, 2].into_iter().zip(sessions()) {
        let mut client = stage.subscriber(node, connect, "$end", 1);
        assert_eq!(
            retained_for(&mut client, "#", at(1)),
            ["a/1=new", "a/2/3=x", "a=x"]
        );
        assert_eq!(retained_for(&mut client, "+/+", at(0)), ["a/1=new"]);
        assert_eq!(retained_for(&mut client, "$c", at(2)), ["$c=x"]);
        assert_eq!(retained_for(&mut client, "b", at(1)), [""; 0]);
    }
}

#[test]
fn retain_handling_says_which_subscriptions_get_them() {
    let stage = Stage::new();
    stage.publisher().publish(retained(message("t", 1, "x")));
    for connect in sessions() {
        let mut client = stage.subscriber(0, connect, "$end", 1);
        for (filter, retain_handling, count) in [("t", 1, 1), ("t", 1, 0), ("t", 0, 1), ("+", 2, 0)]
        {
            assert_eq!(
                retained_for(
                    &mut client,
                    filter,
                    SubscriptionOptions {
                        retain_handling,
                        ..at(1)
                    }
                )
                .len(),
                count
            );
        }
    }
}

#[test]
fn a_retained_message_follows_the_suback_with_its_properties_and_the_identifier() {
    let stage = Stage::new();
    let sent = having(retained(message("t", 2, "x")), |sent| {
        sent.forwarded = forwarded(&[], &[("a", "b")])
    });
    stage.publisher().publish(having(sent.clone(), |sent| {
        sent.message_expiry_s = Some(1_000)
    }));
    for connect in sessions() {
        let mut client = stage.connect(0, connect);
        client.send(Packet::Subscribe {
            packet_id: 1,
            subscription_id: Some(7),
            filters: vec![("t".to_owned(), at(1))],
        });
        assert_eq!(
            client.try_read(PATIENCE),
            Ok(Some(Packet::SubAck(1, vec![ReasonCode(1)])))
        );
        let mut got = client.take();
        assert!(
            got.properties
                .message_expiry_s
                .take()
                .is_some_and(|left_s| (900..=1_000).contains(&left_s))
        );
        assert_eq!(
            got,
            having(
                Publish {
                    packet_id: got.packet_id,
                    qos: QOS[1],
                    ..sent.clone()
                },
                |sent| sent.subscription_ids = vec![7]
            )
        );
    }
}

#[test]
fn many_retained_messages_pass_a_small_window_and_expired_ones_vanish() {
    let stage = Stage::new();
    let mut publisher = stage.publisher();
    publisher.publish(having(retained(message("brief", 1, "x")), |sent| {
        sent.message_expiry_s = Some(1)
    }));
    (0..300)
        .for_each(|number| _ = publisher.post(retained(message(&format!("t/{number}"), 1, "x"))));
    (0..300).for_each(|_| {
        assert!(matches!(publisher.answer(), Packet::PubAck(_, code) if !code.is_error()))
    });
    for connect in sessions() {
        let mut client = stage.subscriber(
            0,
            asking(connect, |asked| asked.receive_max = Some(3)),
            "$end",
            1,
        );
        let mut all = retained_for(&mut client, "t/#", at(1));
        assert_eq!(all.len(), 300);
        all.dedup();
        assert_eq!(all.len(), 300);
        await_some("the expiry", PATIENCE, || {
            retained_for(&mut client, "brief", at(1))
                .pop()
                .map_or(Ok(()), Err)
        });
    }
}

#[test]
fn a_persistent_session_gets_its_retained_messages_across_connections() {
    let stage = Stage::new();
    let mut publisher = stage.publisher();
    for (topic, qos) in [("a", 2), ("b", 1), ("c", 2), ("d", 2), ("e", 2)] {
        publisher.publish(retained(message(topic, qos, topic)));
    }
    let connect = || {
        let mut connect = persistent("c");
        connect.properties.receive_max = Some(4);
        connect
    };
    let mut client = stage.subscriber(0, connect(), "+", 2);
    let [a, b, c, d] = [(); 4].map(|()| client.receive());
    assert_eq!(
        client.call(Packet::PubRec(a.packet_id, OK)),
        Packet::PubRel(a.packet_id, OK)
    );
    drop(client);
    publisher.publish(retained(message("c", 1, "later")));

    let mut client = stage.connect(2, persistent("c"));
    assert_eq!(client.answer(), Packet::PubRel(a.packet_id, OK));
    for message in [b, c, d] {
        assert_eq!(
            client.receive(),
            Publish {
                dup: true,
                ..message
            }
        );
    }
    assert_eq!([(); 2].map(|()| text(&client.receive())), ["e", "later"]);
}

#[test]
fn a_subscription_misses_no_message_that_is_being_retained() {
    const COUNT: usize = 300;
    let stage = Stage::new();
    for round in 0..12 {
        let mut publisher = stage.connect(round, clean("publisher"));
        // With another subscriber, the inbox has the binding already, and the second subscription
        // is in force at once.
        let filter = format!("{round}/#");
        let mut first = stage.subscriber(round / 3, clean("first"), &filter, 0);
        let mut second = stage.connect(round / 3, clean("second"));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                (0..COUNT).for_each(|nth| {
                    _ = publisher.post(retained(message(&format!("{round}/{nth}"), 1, [0; 2_000])))
                });
                (0..COUNT)
                    .for_each(|_| assert!(matches!(publisher.answer(), Packet::PubAck(_, OK))));
            });
            (0..COUNT / 2).for_each(|_| _ = first.take());
            second.subscribe(&filter, 1);
        });
        publisher.publish(message(&format!("{round}/end"), 1, ""));
        let topics = std::iter::repeat_with(|| second.take().topic)
            .take_while(|topic| !topic.ends_with("end"));
        assert_eq!(
            std::collections::BTreeSet::from_iter(topics).len(),
            COUNT,
            "round {round}"
        );
    }
}

#[test]
fn retained_messages_keep_their_place_among_others_even_if_the_publisher_leaves_at_once() {
    let stage = Stage::new();
    let mut subscriber = stage.subscriber(0, clean("c"), "t", 1);
    subscriber.publish(message("t", 1, "the lookup is over"));
    subscriber.take();
    for leave in [Client::disconnect, drop] {
        let mut publisher = stage.publisher();
        publisher.post(retained(message("t", 1, "retained")));
        publisher.post(message("t", 0, "behind it"));
        leave(publisher);
        expect(&mut subscriber, &["retained", "behind it"]);
    }
}

#[test]
fn a_message_that_is_retained_after_the_suback_arrives_once() {
    let stage = Stage::new();
    let mut publisher = stage.publisher();
    for topic in ["a/1", "a/2"].into_iter() {
        publisher.publish(retained(message(topic, 1, topic)));
    }
    // The second lookup waits behind the first one, whose messages do not fit into the window.
    let mut client = stage.subscriber(
        0,
        asking(persistent("c"), |asked| asked.receive_max = Some(1)),
        "a/+",
        1,
    );
    client.receive();
    client.subscribe("b", 2);
    drop(client);
    publisher.publish(retained(message("b", 2, "once")));
    publisher.publish(message("b", 2, "end"));
    expect(
        &mut stage.connect(2, persistent("c")),
        &["a/1", "a/2", "once", "end"],
    );
}

#[test]
fn every_subscriber_ends_with_the_retained_value_although_two_clients_write_at_once() {
    const TOPICS: usize = 200;
    let stage = Stage::new();
    for qos in [0, 1] {
        let filter = format!("{qos}/#");
        let subscribers =
            sessions().map(|connect| stage.subscriber(usize::from(qos), connect, &filter, 1));
        let mut writers = [0, 2].map(|node| stage.connect(node, clean(&format!("writer{node}"))));
        for nth in 0..TOPICS {
            for (at, writer) in writers.iter_mut().enumerate() {
                writer.post(retained(message(
                    &format!("{qos}/{nth}"),
                    qos,
                    at.to_string(),
                )));
            }
        }
        let last_values = |client: &mut Client, count| {
            let all = std::iter::repeat_with(|| client.take()).take(count);
            std::collections::BTreeMap::from_iter(
                all.map(|message| (message.topic, message.payload)),
            )
        };
        let seen = subscribers.map(|mut subscriber| last_values(&mut subscriber, 2 * TOPICS));
        let stored = last_values(&mut stage.subscriber(1, clean("late"), &filter, 1), TOPICS);
        assert!(seen.iter().all(|values| *values == stored));
    }
}

#[test]
fn a_long_run_of_retained_and_other_messages_keeps_its_order() {
    let stage = Stage::new();
    let subscribers = sessions().map(|connect| stage.subscriber(0, connect, "t", 0));
    let mut publisher = stage.publisher();
    for nth in 0..3_000 {
        publisher.post(Publish {
            retain: nth % 700 == 1,
            ..message("t", 0, nth.to_string())
        });
    }
    for mut subscriber in subscribers {
        (0..3_000).for_each(|nth| assert_eq!(text(&subscriber.take()), nth.to_string()));
    }
}
