//! Filters, subscription options, flow control and shared subscriptions.

use super::*;

#[test]
fn filters_match_by_levels_and_wildcards_spare_dollar_topics() {
    let stage = Stage::new();
    let topics = ["a", "a/b", "a/b/c", "a/", "/a", "b", "$x/b"];
    let filters: [(&str, &[&str]); 7] = [
        ("a", &["a"]),
        ("a/#", &["a", "a/b", "a/b/c", "a/"]),
        ("a/+", &["a/b", "a/"]),
        ("+", &["a", "b"]),
        ("+/+", &["a/b", "a/", "/a"]),
        ("#", &["a", "a/b", "a/b/c", "a/", "/a", "b"]),
        ("$x/#", &["$x/b"]),
    ];
    let mut publisher = stage.publisher();
    for connect in sessions() {
        let mut client = stage.subscriber(0, connect, "$end", 1);
        for (filter, matching) in filters {
            client.subscribe(filter, 1);
            topics
                .iter()
                .chain(&["$end"])
                .for_each(|topic| publisher.publish(message(topic, 1, topic)));
            expect(&mut client, &[matching, &["$end"]].concat());
            let answer = client.call(Packet::Unsubscribe(
                1,
                vec![filter.to_owned(), "never".to_owned()],
            ));
            assert_eq!(
                answer,
                Packet::UnsubAck(1, vec![OK, ReasonCode::NO_SUBSCRIPTION])
            );
        }
    }
}

#[test]
fn a_message_has_the_lower_qos_and_a_filter_replaces_itself() {
    let stage = Stage::new();
    let mut publisher = stage.publisher();
    for connect in sessions() {
        let mut client = stage.connect(0, connect);
        for granted in [2, 0, 1] {
            client.subscribe("t", granted);
            for sent in 0..3 {
                publisher.publish(message("t", sent, [granted, sent]));
                assert_eq!(
                    Publish {
                        packet_id: 0,
                        ..client.take()
                    },
                    message("t", granted.min(sent), [granted, sent])
                );
            }
        }
    }
}

#[test]
fn overlapping_filters_get_one_copy_with_the_highest_qos_and_all_identifiers() {
    let stage = Stage::new();
    let mut publisher = stage.publisher();
    for connect in sessions() {
        let mut client = stage.connect(0, connect);
        for (filter, qos, id) in [
            ("a/#", 0, Some(268_435_455)),
            ("a/+", 1, Some(2)),
            ("+/b", 0, None),
            ("c", 2, Some(3)),
        ] {
            assert_eq!(client.subscribe_with(filter, at(qos), id), ReasonCode(qos));
        }
        publisher.publish(message("a/b", 2, "both"));
        publisher.publish(message("c", 2, "end"));
        let mut got = client.take();
        got.properties.subscription_ids.sort_unstable();
        assert_eq!(
            (got.qos, got.properties.subscription_ids),
            (QOS[1], vec![2, 268_435_455])
        );
        expect(&mut client, &["end"]);
    }
}

#[test]
fn no_local_spares_the_publisher_and_retain_as_published_keeps_the_flag() {
    let stage = Stage::new();
    for connect in sessions() {
        let mut client = stage.connect(0, connect);
        let fresh = SubscriptionOptions {
            retain_handling: 2,
            ..at(1)
        };
        client.subscribe_with(
            "foreign",
            SubscriptionOptions {
                no_local: true,
                ..fresh
            },
            None,
        );
        client.subscribe_with(
            "kept",
            SubscriptionOptions {
                retain_as_published: true,
                ..fresh
            },
            None,
        );
        for topic in ["foreign", "kept"].into_iter() {
            client.publish(retained(message(topic, 1, "own")));
        }
        stage
            .publisher()
            .publish(retained(message("foreign", 1, "other")));
        assert_eq!(
            Publish {
                packet_id: 0,
                ..client.take()
            },
            retained(message("kept", 1, "own"))
        );
        assert_eq!(
            Publish {
                packet_id: 0,
                ..client.take()
            },
            message("foreign", 1, "other")
        );
    }
}

#[test]
fn the_prefetch_limit_and_the_receive_maximum_bound_unacknowledged_messages() {
    let stage = Stage::new();
    let mut publisher = stage.publisher();
    for (connect, (receive_max, window)) in sessions()
        .into_iter()
        .flat_map(|connect| [(connect.clone(), (None, 20)), (connect, (Some(2), 2))])
    {
        let mut client = stage.subscriber(
            0,
            asking(connect, |asked| asked.receive_max = receive_max),
            "t",
            1,
        );
        (0..=window).for_each(|number| publisher.publish(message("t", 1, [number])));
        let held = Vec::from_iter((0..window).map(|_| client.receive()));
        // A SUBACK takes longer than the delivery of a message that is already confirmed.
        client.subscribe(&format!("unused/{window}"), 1);
        assert_eq!(client.ping(), 0);
        for message in held.iter() {
            client.acknowledge(message);
        }
        assert_eq!(client.take().payload, [window][..]);
        client.disconnect();
    }
}

#[test]
fn refused_and_oversized_messages_become_dead_letters() {
    let stage = Stage::new();
    stage.ctl(
        r#"set_policy -p NAME dead ^mqtt-subscription- '{"dead-letter-exchange":"amq.fanout"}' --apply-to queues"#,
    );
    let mut old = stage.amqp();
    old.call(1, &durable("dead"));
    old.call(1, &bind("dead", "amq.fanout", ""));
    let mut clients = sessions().map(|connect| {
        stage.subscriber(
            0,
            asking(connect, |asked| asked.packet_size_max = Some(20)),
            "t",
            1,
        )
    });
    let mut publisher = stage.publisher();
    // The packet has 8 bytes besides its payload.
    let large = "13 characters";
    let fitting = "12 character";
    for payload in [large, fitting].into_iter() {
        publisher.publish(message("t", 1, payload));
    }
    for client in &mut clients {
        let got = client.receive();
        assert_eq!(got.payload, fitting);
        client.send(Packet::PubAck(got.packet_id, ReasonCode::UNSPECIFIED));
    }
    for payload in [large, fitting] {
        let (dead, _) = old.until("a dead letter", |old| old.get(1, "dead", true));
        let reason = dead
            .content
            .properties()
            .headers
            .and_then(|headers| headers.get("x-first-death-reason").cloned());
        assert_eq!((&*dead.text(), reason), (payload, Some("rejected".into())));
    }
}

#[test]
fn the_members_of_a_shared_subscription_get_each_message_once() {
    let stage = Stage::new();
    let mut publisher = stage.publisher();
    publisher.publish(retained(message("t/old", 1, "retained")));
    let mut one = stage.connect(0, asking(clean("one"), |asked| asked.receive_max = Some(1)));
    assert_eq!(
        one.subscribe_with("$share/g/t/+", at(2), Some(5)),
        ReasonCode(1)
    );
    let mut other_group = stage.subscriber(0, clean("other"), "$share/h/t/+", 1);
    publisher.publish(message("t/a", 2, "0"));
    let held = one.receive();
    assert_eq!(
        (
            &*held.topic,
            &*text(&held),
            held.qos,
            held.properties.subscription_ids
        ),
        ("t/a", "0", QOS[1], vec![5])
    );

    // The first member's window is full, so the second gets the rest, and then what the first has
    // left behind.
    let mut two = stage.subscriber(2, in_version(V311, clean("two")), "$share/g/t/+", 1);
    for payload in ["1", "2"].into_iter() {
        publisher.publish(message("t/a", 1, payload));
    }
    expect(&mut two, &["1", "2"]);
    drop(one);
    expect(&mut two, &["0"]);
    expect(&mut other_group, &["0", "1", "2"]);

    two.call(Packet::Unsubscribe(1, vec!["$share/g/t/+".to_owned()]));
    other_group.disconnect();
    await_some("the end of both queues", PATIENCE, || {
        let queues = stage.ctl("list_queues -p NAME name");
        if queues.contains("mqtt-share-") {
            Err(queues)
        } else {
            Ok(())
        }
    });
}

#[test]
fn only_a_shared_subscription_needs_room_for_a_queue() {
    let stage = Stage::new();
    stage.ctl(r#"set_vhost_limits -p NAME '{"max-queues":0}'"#);
    for connect in sessions() {
        let mut client = stage.subscriber(0, connect, "t", 1);
        assert_eq!(
            client.subscribe_with("$share/g/t", at(1), None),
            ReasonCode::QUOTA_EXCEEDED
        );
    }
}

#[test]
fn one_packet_has_thousands_of_filters_and_each_gets_its_retained_message() {
    let stage = Stage::new();
    let mut publisher = stage.publisher();
    let topics = Vec::from_iter((0..3_000).map(|nth| format!("thing/{nth}")));
    for some in topics.chunks(1_000) {
        for topic in some.iter() {
            _ = publisher.post(retained(message(topic, 1, "on")))
        }
        for _ in some.iter() {
            assert!(matches!(publisher.answer(), Packet::PubAck(_, code) if !code.is_error()))
        }
    }
    for connect in sessions() {
        let mut client = stage.connect(0, connect);
        let filters = topics.iter().map(|topic| (topic.clone(), at(1))).collect();
        let answer = client.call(Packet::Subscribe {
            packet_id: 1,
            subscription_id: None,
            filters,
        });
        assert_eq!(answer, Packet::SubAck(1, vec![ReasonCode(1); topics.len()]));
        let got = std::iter::repeat_with(|| client.take()).filter(|message| message.retain);
        assert!(
            got.take(topics.len())
                .map(|message| message.topic)
                .eq(topics.iter().cloned())
        );
    }
}

#[test]
fn dead_letters_for_other_devices_arrive_once_and_do_not_go_round() {
    let stage = Stage::new();
    stage.ctl(
        r#"set_policy -p NAME dead ^mqtt-subscription-away '{"max-length":0,"dead-letter-exchange":"amq.topic"}'"#,
    );
    stage.subscriber(0, persistent("away"), "t", 1).disconnect();
    stage.await_session("away", "connected", Some("false"));
    let mut client = stage.subscriber(2, persistent("here"), "t", 1);
    stage.publisher().publish(message("t", 1, "first"));
    expect(&mut client, &["first", "first"]);
    stage.await_session("away", "messages_dropped", Some("2"));
    stage.publisher().publish(message("t", 1, "second"));
    expect(&mut client, &["second", "second"]);
}

#[test]
fn each_of_many_filters_with_wildcards_matches_only_its_own_topics() {
    let stage = Stage::new();
    let mut client = stage.connect(0, clean("c"));
    let mut publisher = stage.publisher();
    (0..40).for_each(|nth| client.subscribe(&format!("t/+/{nth}"), 1));
    assert_eq!(
        client.call(Packet::Unsubscribe(1, vec!["t/+/38".to_owned()])),
        Packet::UnsubAck(1, vec![OK])
    );
    for topic in ["t/a/0", "t/a", "t/a/38", "t/a/39"].into_iter() {
        publisher.publish(message(topic, 1, topic));
    }
    expect(&mut client, &["t/a/0", "t/a/39"]);
}

#[test]
fn a_bridge_of_mosquitto_gets_the_retain_flag_and_not_its_own_messages() {
    let stage = Stage::new();
    for (version, connect) in [V31, V311].into_iter().zip(sessions()) {
        let mut bridge = stage.subscriber(
            0,
            Connect {
                version,
                is_mosquitto_bridge: true,
                ..connect
            },
            "site/+",
            1,
        );
        bridge.publish(message("site/own", 1, "own"));
        for payload in ["on", ""] {
            stage
                .publisher()
                .publish(retained(message("site/alarm", 1, payload)));
            assert_eq!(
                Publish {
                    packet_id: 0,
                    ..bridge.take()
                },
                retained(message("site/alarm", 1, payload))
            );
        }
    }
}

#[test]
fn topics_with_dots_arrive_as_they_were_sent() {
    let stage = Stage::new();
    for connect in sessions() {
        let mut client = stage.subscriber(0, connect, "air/+", 1);
        client.publish(message("air/pm2.5*%", 1, ""));
        assert_eq!(client.take().topic, "air/pm2.5*%");
    }
}
