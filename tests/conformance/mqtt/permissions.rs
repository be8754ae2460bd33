//! Permissions are those of AMQP, for the exchange, the client's queue and the routing key.

use super::*;

#[test]
fn publishing_needs_write_and_subscribing_needs_the_queue_and_the_exchange() {
    let stage = Stage::new();
    let queue = "^mqtt-subscription-";
    let exchange = "^amq.topic$";
    let both = format!("'{queue}|{exchange}'");
    for (rights, may_publish, may_subscribe) in [
        (format!("{queue} {queue} {both}"), false, true),
        (format!("'^$' {both} {both}"), true, false),
        (format!("{queue} {both} {queue}"), true, false),
    ] {
        stage.ctl(&format!("set_permissions -p NAME NAME {rights}"));
        for connect in sessions() {
            // A session with a queue could not even be resumed without the permissions for that.
            let mut client = stage.connect(
                0,
                Connect {
                    client_id: format!("{} {rights}", connect.client_id),
                    ..connect
                },
            );
            let code = client.subscribe_with("t", at(1), None);
            assert_eq!(
                code,
                if may_subscribe {
                    ReasonCode(1)
                } else {
                    ReasonCode::NOT_AUTHORIZED
                },
                "{rights}"
            );
        }
        let code = stage.publisher().try_publish(message("other", 1, ""));
        assert_eq!(code == ReasonCode::NOT_AUTHORIZED, !may_publish, "{rights}");
    }
}

#[test]
fn topic_permissions_see_the_routing_key_and_the_escaped_client_id() {
    let stage = Stage::new();
    stage.ctl(r"set_topic_permissions -p NAME NAME amq.topic '^{client_id}\.' '^{client_id}\.'");
    let mut own = stage.subscriber(0, clean("a"), "a/#", 1);
    own.publish(message("a/t", 1, "own"));
    expect(&mut own, &["own"]);
    for id in ["b", ".*", "a|b"] {
        assert_eq!(
            stage
                .connect(0, clean(id))
                .try_publish(message("a/t", 1, "foreign")),
            ReasonCode::NOT_AUTHORIZED,
            "{id}"
        );
    }
    // Neither a retained message nor a will gets around the permission.
    let mut other = stage.connect(0, persistent("b"));
    assert_eq!(
        other.try_publish(retained(message("a/t", 2, "foreign"))),
        ReasonCode::NOT_AUTHORIZED
    );
    assert_eq!(
        stage.refusal(Connect {
            will: Some(message("a/t", 0, "will")),
            ..clean("b")
        }),
        Some(ReasonCode::NOT_AUTHORIZED)
    );
    own.subscribe("a/t", 1);
    own.publish(message("a/t", 1, "own"));
    expect(&mut own, &["own"]);

    for (version, refused, filter) in [
        (V5, ReasonCode::NOT_AUTHORIZED, "a/#"),
        (V311, ReasonCode::UNSPECIFIED, "#"),
        (V5, ReasonCode::NOT_AUTHORIZED, "$share/b/a/#"),
    ] {
        let mut other = stage.connect(0, in_version(version, clean("b")));
        let filters = ["b/1", filter, "b/2"]
            .map(|filter| (filter.to_owned(), at(1)))
            .into();
        let answer = other.call(Packet::Subscribe {
            packet_id: 1,
            subscription_id: None,
            filters,
        });
        assert_eq!(
            answer,
            Packet::SubAck(1, vec![ReasonCode(1), refused, ReasonCode(1)])
        );
    }
    // A dot in an id does not lead into another client's topics.
    let mut dotted = stage.subscriber(0, clean("a.t"), "a.t/#", 1);
    assert_eq!(
        dotted.subscribe_with("a/t/#", at(1), None),
        ReasonCode::NOT_AUTHORIZED
    );
}

#[test]
fn a_client_id_with_a_wildcard_gets_no_topics_of_its_own() {
    let stage = Stage::new();
    stage.ctl(r"set_topic_permissions -p NAME NAME amq.topic '' '^{client_id}(\.t)?$'");
    for (id, filter) in [("*", "+/t"), ("#", "#")] {
        assert_eq!(
            stage
                .connect(0, clean(id))
                .subscribe_with(filter, at(1), None),
            ReasonCode::NOT_AUTHORIZED,
            "{id}"
        );
    }
    stage.subscriber(0, clean("a"), "a/t", 1);
}

#[test]
fn resuming_a_session_needs_the_permissions_for_its_subscriptions() {
    let stage = Stage::new();
    let filters = ["secret/#", "$share/s/secret/#"];
    for filter in filters.iter() {
        stage
            .subscriber(0, persistent(filter), filter, 1)
            .disconnect()
    }
    stage.publisher().publish(message("secret/1", 1, "kept"));
    stage.ctl("set_topic_permissions -p NAME NAME amq.topic '' '^public'");
    for id in filters.iter() {
        assert_eq!(
            stage.refusal(persistent(id)),
            Some(ReasonCode::NOT_AUTHORIZED),
            "{id}"
        )
    }
    stage.ctl("clear_topic_permissions -p NAME NAME");
    for id in filters.iter() {
        expect(&mut stage.connect(0, persistent(id)), &["kept"]);
    }
}

#[test]
fn another_users_session_is_only_taken_with_the_permissions_for_its_queue() {
    let stage = Stage::new();
    let other = Stage::new();
    let vhost = &stage.account.name;
    let user = &other.account.name;
    let intruder = Connect {
        user: Some(format!("{vhost}:{user}")),
        ..stage.login(clean("device"))
    };
    stage.ctl("set_permissions -p NAME NAME '^$' '.*' '^$'");
    stage.ctl(&format!("set_permissions -p NAME {user} '^$' '.*' '^$'"));
    // A session that keeps nothing does not lock its client id.
    Client::connect(
        &address(0),
        &asking(intruder.clone(), |asked| {
            asked.session_expiry_s = Some(1_000)
        }),
    )
    .disconnect();
    let attempt = || {
        Client::attempt(&address(0), &stage.login(clean("device")))
            .map_err(|code| format!("{code:?}"))
    };
    let mut first = await_some("the intruder's end", PATIENCE, attempt);
    // Its own user needs none.
    let mut device = stage.connect(1, clean("device"));
    assert_eq!(first.ended(), Some(ReasonCode::TAKEN_OVER));

    assert_eq!(
        Client::attempt(&address(0), &intruder).err(),
        Some(Some(ReasonCode::NOT_AUTHORIZED))
    );
    device.ping();
    stage.ctl(&format!(
        "set_permissions -p NAME {user} '^mqtt-' '.*' '^mqtt-'"
    ));
    let _successor = Client::connect(&address(0), &intruder);
    assert_eq!(device.ended(), Some(ReasonCode::TAKEN_OVER));
}

#[test]
fn the_default_exchange_does_not_reach_an_inbox() {
    let stage = Stage::new();
    let mut subscriber = stage.subscriber(0, clean("subscriber"), "#", 1);
    assert!(!stage.ctl("list_queues -p NAME name").contains("amq.mqtt."));
    let queues = stage.ctl("route_message -p NAME amq.topic t");
    let inbox = queues
        .split_whitespace()
        .find(|name| name.starts_with("amq.mqtt.inbox."))
        .expect("it is on the route");
    let mut intruder = stage.amqp();
    let properties = amqp::wire::Properties::persistent();
    intruder.confirm(1);
    intruder.publish(1, "", inbox, &properties, b"forged");
    intruder.publish(1, "amq.topic", "t", &properties, b"routed");
    intruder.confirmed(1);
    expect(&mut subscriber, &["routed"]);
}

#[test]
fn a_subscription_ends_with_its_permission_before_another_message_arrives() {
    let stage = Stage::new();
    let other = Stage::new();
    let vhost = &stage.account.name;
    let user = &other.account.name;
    stage.ctl(&format!("set_permissions -p NAME {user} '.*' '.*' '.*'"));
    let mut publisher = Client::connect(
        &address(1),
        &Connect {
            user: Some(format!("{vhost}:{user}")),
            ..stage.login(clean("p"))
        },
    );
    let narrowings = [
        "set_topic_permissions -p NAME NAME amq.topic '' '^open'",
        "clear_permissions -p NAME NAME",
    ];
    for (nth, narrowing) in narrowings.into_iter().enumerate() {
        stage.ctl("clear_topic_permissions -p NAME NAME");
        let kinds = [
            (clean("clean"), "t"),
            (persistent("persistent"), "t"),
            (clean("member"), "$share/g/t"),
        ];
        let clients = kinds.map(|(connect, filter)| {
            stage.subscriber(
                nth,
                Connect {
                    clean_start: true,
                    ..connect
                },
                filter,
                1,
            )
        });
        stage.ctl(narrowing);
        publisher.publish(message("t", 1, "secret"));
        for mut client in clients {
            let told = client.try_read(PATIENCE);
            assert!(
                matches!(
                    told,
                    Ok(Some(Packet::Disconnect(ReasonCode::NOT_AUTHORIZED, _)))
                ),
                "{narrowing}: {told:?}"
            );
        }
    }
}

#[test]
fn a_deleted_users_will_is_not_published_even_after_a_delay() {
    let stage = Stage::new();
    let mut watcher = stage.subscriber(0, clean("watcher"), "wills", 1);
    let connect = |user: &str, id: &str, will_delay_s| {
        let will = Some(having(message("wills", 1, id), |will| {
            will.will_delay_s = will_delay_s
        }));
        let user = Some(format!("{}:{user}", stage.account.name));
        Client::connect(
            &address(1),
            &Connect {
                user,
                will,
                ..stage.login(persistent(id))
            },
        )
    };
    stage.ctl("add_user NAME.leaver secret");
    stage.ctl("set_permissions -p NAME NAME.leaver '.*' '.*' '.*'");
    let leaver = format!("{}.leaver", stage.account.name);
    let mut connected = connect(&leaver, "connected", None);
    drop(connect(&leaver, "absent", Some(8)));
    stage.ctl("delete_user NAME.leaver");
    connected.ended();
    stage.await_session("absent", "connected has_will", Some("false false"));
    drop(connect(&stage.account.name, "last", None));
    expect(&mut watcher, &["last"]);
}

#[test]
fn a_user_without_permissions_keeps_nobody_from_a_client_id() {
    let stage = Stage::new();
    let other = Stage::new();
    let vhost = &stage.account.name;
    let user = &other.account.name;
    stage.ctl("set_permissions -p NAME NAME '^$' '.*' '^$'");
    stage.ctl(&format!("set_permissions -p NAME {user} '^$' '^$' '^$'"));
    let squatter = Connect {
        user: Some(format!("{vhost}:{user}")),
        ..stage.login(persistent("device"))
    };
    let mut squatter = Client::connect(&address(0), &squatter);
    stage.connect(1, clean("device"));
    assert_eq!(squatter.ended(), Some(ReasonCode::TAKEN_OVER));
}

#[test]
fn no_dead_letter_and_no_binding_leads_past_topic_permissions() {
    use warren_tests::amqp::method::ExchangeBind;
    use warren_tests::amqp::wire::Table;

    let stage = Stage::new();
    stage.ctl(r"set_topic_permissions -p NAME NAME amq.topic '^own\.' '^own\.'");
    for (key, is_allowed) in [
        (Some("valve"), false),
        (None, false),
        (Some("own.dead"), true),
    ] {
        let mut arguments = Table::from([("x-dead-letter-exchange", "amq.topic")]);
        arguments
            .0
            .extend(key.map(|key| ("x-dead-letter-routing-key".to_owned(), key.into())));
        assert_eq!(
            stage
                .amqp()
                .try_call(1, &with("q", "classic", arguments))
                .is_ok(),
            is_allowed,
            "{key:?}"
        );
    }
    let bind = ExchangeBind {
        destination: "amq.topic".into(),
        source: "amq.fanout".into(),
        ..Default::default()
    };
    assert!(stage.amqp().try_call(1, &bind).is_err());
    stage.ctl(r"set_topic_permissions -p NAME NAME amq.topic '^(?!valve)' '.*'");
    assert!(stage.amqp().try_call(1, &bind).is_err());
    stage.ctl("set_topic_permissions -p NAME NAME amq.topic '.*' '.*'");
    stage.amqp().call(1, &bind);
}

#[test]
fn what_was_got_without_a_consumer_is_requeued_when_its_permission_ends() {
    use crate::case::{durable, fill, until_ready};

    let stage = Stage::new();
    let mut client = stage.amqp();
    client.call(1, &durable("q"));
    fill(&mut client, "q", &["held"]);
    assert!(client.get(1, "q", false).is_some());
    stage.ctl("set_permissions -p NAME NAME '.*' '.*' '^$'");
    until_ready(&mut client, 1, "q", 1);
}
