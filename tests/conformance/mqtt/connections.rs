//! CONNECT, logins, limits, and the ways in which the broker ends a connection.

use warren_tests::cluster::Cluster;

use super::*;

#[test]
fn every_version_connects_and_exchanges_messages_with_the_others() {
    let stage = Stage::new();
    let mut clients = [V31, V311, V5].map(|version| {
        stage.subscriber(
            version as usize,
            in_version(version, clean(&format!("{version:?}"))),
            "t",
            2,
        )
    });
    let granted = &clients[2].granted;
    assert_eq!(
        (
            granted.packet_size_max,
            granted.topic_alias_max,
            granted.receive_max
        ),
        (Some(16 << 20), Some(16), Some(1_024))
    );
    for qos in 0..3 {
        clients[usize::from(qos)].publish(message("t", qos, "m"));
        for client in &mut clients {
            assert_eq!(
                Publish {
                    packet_id: 0,
                    ..client.take()
                },
                message("t", qos, "m")
            );
        }
    }
    clients.into_iter().for_each(Client::disconnect);
}

#[test]
fn a_refused_login_gets_the_code_of_its_version() {
    let stage = Stage::new();
    let name = &stage.account.name;
    let as_user = |user: Option<String>, password: Option<&'static str>| Connect {
        user,
        password: password.map(Bytes::from),
        ..clean("c")
    };
    let both = [
        (
            as_user(Some(format!("{name}:{name}")), Some("wrong")),
            ReasonCode::BAD_CREDENTIALS,
        ),
        (
            as_user(Some(format!("{name}:{name}")), Some("")),
            ReasonCode::BAD_CREDENTIALS,
        ),
        (
            as_user(Some(format!("{name}:{name}")), None),
            ReasonCode::BAD_CREDENTIALS,
        ),
        (
            as_user(Some(format!("no such vhost:{name}")), Some("secret")),
            ReasonCode::BAD_CREDENTIALS,
        ),
        // The user has no permissions in the default virtual host.
        (
            as_user(Some(name.clone()), Some("secret")),
            ReasonCode::NOT_AUTHORIZED,
        ),
    ];
    let with_method = asking(clean("c"), |asked| {
        asked.authentication_method = Some("SCRAM-SHA-1".to_owned())
    });
    let single = [
        (as_user(None, Some("secret")), ReasonCode::BAD_CREDENTIALS),
        (
            stage.login(asking(clean("c"), |asked| asked.packet_size_max = Some(5))),
            ReasonCode::PACKET_TOO_LARGE,
        ),
        (
            stage.login(with_method),
            ReasonCode::BAD_AUTHENTICATION_METHOD,
        ),
        (
            stage.login(in_version(V311, persistent(""))),
            ReasonCode::INVALID_CLIENT_ID,
        ),
    ];
    let cases = both.into_iter().flat_map(|(connect, code)| {
        [V311, V5].map(|version| (in_version(version, connect.clone()), code))
    });
    // The broker delays its refusals, so all are tried at once.
    std::thread::scope(|scope| {
        for (connect, code) in cases.chain(single) {
            scope.spawn(move || {
                assert_eq!(
                    Client::attempt(&address(0), &connect).err(),
                    Some(Some(code)),
                    "{connect:?}"
                )
            });
        }
    });
}

#[test]
fn an_empty_user_name_is_anonymous() {
    for password in [None, Some(Bytes::new())] {
        let connect = Connect {
            user: Some(String::new()),
            password,
            ..in_version(V311, clean(""))
        };
        Client::connect(&address(0), &connect).disconnect();
    }
}

#[test]
fn the_user_name_is_split_at_its_last_colon() {
    let stage = Stage::new();
    stage.ctl("add_vhost NAME:b");
    stage.ctl("set_permissions -p NAME:b NAME '.*' '.*' '.*'");
    let mut first = stage.subscriber(0, clean("same"), "#", 0);
    let user = Some(format!("{0}:b:{0}", stage.account.name));
    let mut other = Client::connect(
        &address(0),
        &Connect {
            user,
            ..stage.login(clean("same"))
        },
    );
    assert_eq!(
        other.try_publish(message("t", 1, "elsewhere")),
        ReasonCode::NO_SUBSCRIBERS
    );
    first.publish(message("t", 1, "here"));
    expect(&mut first, &["here"]);
    stage.ctl("delete_vhost NAME:b");
    other.ended();
}

#[test]
fn an_empty_client_id_is_replaced_by_a_unique_one() {
    let stage = Stage::new();
    let mut clients =
        [V5, V5, V311, V311].map(|version| stage.connect(0, in_version(version, clean(""))));
    let [first, second] = [0, 1].map(|at| {
        clients[at]
            .granted
            .assigned_client_id
            .clone()
            .expect("it is assigned")
    });
    assert!(!first.is_empty() && first != second);
    for client in clients.iter_mut() {
        assert_eq!(client.ping(), 0);
    }
    assert_eq!(
        stage.connect(1, clean(&first)).granted.assigned_client_id,
        None
    );
    assert_eq!(clients[0].ended(), Some(ReasonCode::TAKEN_OVER));
}

#[test]
fn a_connection_limit_refuses_further_clients() {
    let stage = Stage::new();
    stage.ctl(r#"set_vhost_limits -p NAME '{"max-connections":1}'"#);
    let _first = stage.connect(0, clean("first"));
    std::thread::scope(|scope| {
        for (version, code) in [
            (V5, ReasonCode::QUOTA_EXCEEDED),
            (V311, ReasonCode::NOT_AUTHORIZED),
        ] {
            let connect = stage.login(in_version(version, clean("second")));
            scope.spawn(move || {
                assert_eq!(
                    Client::attempt(&address(0), &connect).err(),
                    Some(Some(code))
                )
            });
        }
    });
}

#[test]
fn a_connection_must_begin_with_a_known_connect() {
    let cases: [(&[u8], &[u8]); 3] = [
        (b"\x10\x0d\0\x04MQTT\x06\x02\0\0\0\x01c", b"\x20\x02\0\x01"),
        (b"\xc0\0", b""),
        (b"\x30\x03\0\x01t", b""),
    ];
    for (sent, answer) in cases {
        let mut socket = Socket::dial_to(&address(0));
        socket.send(sent);
        assert_eq!(socket.rest(PATIENCE), answer);
    }
}

#[test]
fn bad_input_ends_the_connection_with_its_code() {
    let stage = Stage::new();
    let cases: [(&[u8], u8); 13] = [
        (b"\x36\x04\0\x01t\0", 0x81),                       // QoS 3
        (b"\x30\x04\0\x01\xff\0", 0x81),                    // not UTF-8
        (b"\x82\x08\0\x01\0\0\x02#a\0", 0x81),              // a misplaced wildcard
        (b"\x30\x04\0\x01#\0", 0x82),                       // a wildcard in a topic
        (b"\x10\x0e\0\x04MQTT\x05\x02\0\0\0\0\x01c", 0x82), // a second CONNECT
        (b"\xd0\0", 0x82),                                  // a packet that only a broker sends
        (b"\xf0\0", 0x82),                                  // AUTH without a method
        (b"\x30\x06\0\x01t\x02\x0b\x01", 0x82),             // a publisher's Subscription Identifier
        (b"\xe0\x07\0\x05\x11\0\0\0\x01", 0x82),            // a Session Expiry Interval after none
        (b"\x30\x06\0\0\x03\x23\0\x01", 0x82),              // an unknown alias
        (b"\x30\x07\0\x01t\x03\x23\0\0", 0x94),             // alias 0
        (b"\x30\x07\0\x01t\x03\x23\0\x11", 0x94),           // alias 17
        (b"\x30\x80\x80\x80\x08", 0x95),                    // the start of 16 MiB and 5 bytes
    ];
    for (sent, code) in cases {
        let mut client = stage.connect(0, clean("c"));
        client.socket.send(sent);
        assert_eq!(client.ended(), Some(ReasonCode(code)), "{sent:x?}");
    }
    let mut old = stage.connect(0, in_version(V311, clean("c")));
    old.socket.send(cases[0].0);
    assert_eq!(old.socket.rest(PATIENCE), b"");
}

#[test]
fn silence_ends_a_connection_after_one_and_a_half_keep_alives() {
    let stage = Stage::new();
    let mut patient = stage.connect(0, clean("never"));
    let began = Instant::now();
    let mut silent = stage.connect(
        0,
        Connect {
            keep_alive_s: 1,
            ..clean("silent")
        },
    );
    assert_eq!(silent.ended(), Some(ReasonCode::KEEP_ALIVE_TIMEOUT));
    assert!(since(began) >= Duration::from_millis(1_500));
    patient.ping();
}

#[test]
fn an_operator_ends_a_connection_or_deletes_a_queue_that_it_shares() {
    let stage = Stage::new();
    let mut client = stage.subscriber(0, persistent("c"), "$share/g/t", 1);
    stage.ctl(&format!(
        "delete_queue -p NAME {}",
        warren_mqtt::names::shared_queue_name("g", "t")
    ));
    assert!(client.ended().is_some_and(ReasonCode::is_error));
    let mut client = stage.connect(0, clean("d"));
    stage.ctl("close_all_user_connections NAME because");
    assert_eq!(client.ended(), Some(ReasonCode::ADMINISTRATIVE_ACTION));
}

#[test]
fn the_options_of_a_node_take_effect() {
    let mut cluster = Cluster::prepare(&[
        ("WARREN_MQTT_DISCONNECT_ON_UNAUTHORIZED", "true"),
        ("WARREN_MQTT_KEEP_ALIVE_MAX_S", "60"),
        ("WARREN_MQTT_RETAINED_MAX", "1"),
        ("WARREN_MQTT_TOPICS", "plain"),
        ("WARREN_MQTT_ABSENT_KEEPS_QOS0", "true"),
    ]);
    cluster.start_single();
    let ctl = |command: &str| {
        cluster
            .ctl(0, &Vec::from_iter(command.split(' ')))
            .expect("the command succeeds")
    };
    ctl("add_vhost v");
    ctl("set_permissions -p v guest .* .* .*");
    ctl("set_topic_permissions -p v guest amq.topic ^a ^a");
    let address = cluster.mqtt_address(0);
    ctl(&format!(
        r#"set_global_parameter mqtt_port_to_vhost_mapping {{"{}":"v"}}"#,
        address.rsplit(':').next().expect("a port")
    ));

    // The anonymous user is guest, and the port leads to the virtual host with the topic
    // permission.
    let mut client = Client::connect(&address, &clean("c"));
    assert_eq!(client.granted.server_keep_alive_s, Some(60));
    let mut refused = Client::connect(&address, &persistent("away"));
    refused.subscribe("a/next", 0);
    refused.post(message("b", 1, ""));
    assert_eq!(refused.ended(), Some(ReasonCode::NOT_AUTHORIZED));
    client.subscribe("a/#", 1);
    client.publish(retained(message("a/b.c", 1, "m")));
    assert_eq!(client.take().topic, "a/b/c");
    assert_eq!(
        client.try_publish(retained(message("a/refused", 1, "m"))),
        ReasonCode::QUOTA_EXCEEDED
    );
    client.publish(message("a/next", 1, "m"));
    assert_eq!(client.take().topic, "a/next");
    assert_eq!(
        Client::connect(&address, &persistent("away")).take().topic,
        "a/next"
    );
    cluster.finish();
    assert_eq!(client.ended(), Some(ReasonCode::SHUTTING_DOWN));
}
