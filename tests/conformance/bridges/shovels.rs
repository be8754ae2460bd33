//! Dynamic shovels: their ends, what they do to a message, how they end, and what they do when
//! something fails.

use warren_tests::amqp::{BODY, Frame};

use super::*;

/// The URIs of a source and a destination, in each combination of local and remote.
fn all_ends(from: &Vhost, to: &Vhost) -> [(&'static str, Json); 4] {
    let ends = |source, destination| json!({"src-uri": source, "dest-uri": destination});
    [
        ("local", ends(from.local(), to.local())),
        ("push", ends(from.local(), to.remote())),
        ("pull", ends(from.remote(), to.local())),
        ("remote", ends(from.remote(), to.remote())),
    ]
}

/// The keys of a shovel between two queues of the same name.
fn queues(name: &str) -> Json {
    json!({"src-queue": name, "dest-queue": name, "reconnect-delay": 1})
}

impl Vhost {
    /// Sets a shovel from a local source to a remote destination, unless `keys` has other URIs.
    #[track_caller]
    fn shovel(&self, name: &str, to: &Vhost, keys: Json) {
        let ends = json!({"src-uri": self.local(), "dest-uri": to.remote(), "reconnect-delay": 1});
        self.set("shovel", name, &merged(ends, keys));
    }

    #[track_caller]
    fn await_shovel(&self, name: &str, fields: Json) -> Json {
        self.await_row("shovels", &merged(json!({"name": name}), fields))
    }

    /// Waits until a shovel gives a reason that contains `part`, and returns its status.
    #[track_caller]
    fn await_reason(&self, name: &str, part: &str) -> Json {
        await_rows(&format!("/shovels/{}", self.name), part, |rows| {
            let says = |row: &&Json| {
                row["reason"]
                    .as_str()
                    .is_some_and(|reason| reason.contains(part))
            };
            rows.iter()
                .filter(says)
                .find(|row| row["name"] == name)
                .cloned()
        })
    }
}

#[test]
fn each_ack_mode_moves_a_backlog_in_order_between_local_and_remote_queues() {
    let mut from = Vhost::new();
    let mut to = Vhost::new();
    let mut names = Vec::new();
    for (kind, ends) in all_ends(&from, &to) {
        for mode in ["on-confirm", "on-publish", "no-ack"] {
            let name = format!("{kind}.{mode}");
            from.filled(&name, 20);
            let keys = merged(
                queues(&name),
                json!({"ack-mode": mode, "src-prefetch-count": 7}),
            );
            from.shovel(&name, &to, merged(keys, ends.clone()));
            names.push(name);
        }
    }
    for name in &names {
        let moved = to.take(name, 20);
        assert_eq!(texts(&moved), numbers(20), "{name}");
        let is_marked = |one: &Delivery| {
            one.redelivered || one.content.properties() != Properties::persistent()
        };
        assert!(!moved.iter().any(is_marked), "{name}: {moved:?}");
        from.await_shovel(
            name,
            json!({"state": "running", "forwarded": 20, "unconfirmed": 0}),
        );
        from.await_row("queues", &json!({"name": name, "messages": 0}));
    }
}

#[test]
fn an_exchange_can_be_either_end_and_a_message_keeps_what_the_destination_does_not_replace() {
    let mut from = Vhost::new();
    let mut to = Vhost::new();
    let cases = [
        ("kept", json!({}), ("amq.topic", "kept.1")),
        (
            "key",
            json!({"dest-exchange-key": "key.2"}),
            ("amq.topic", "key.2"),
        ),
        (
            "exchange",
            json!({"dest-exchange": "amq.fanout"}),
            ("amq.fanout", "exchange.1"),
        ),
        ("queue", json!({"dest-queue": "queue"}), ("", "queue")),
    ];
    to.bound("exchange", "amq.fanout", "");
    for (name, keys, _) in &cases {
        let key = format!("{name}.*");
        to.bound(name, "amq.topic", &key);
        let source = json!({"src-exchange": "amq.topic", "src-exchange-key": key});
        from.shovel(name, &to, merged(source, keys.clone()));
    }
    for (name, _, expected) in cases {
        from.await_shovel(
            name,
            json!({"state": "running", "src_exchange": "amq.topic"}),
        );
        from.publish(
            "amq.topic",
            &format!("{name}.1"),
            &Properties::persistent(),
            name,
        );
        let moved = to.take(name, 1).remove(0);
        assert_eq!(
            (moved.exchange.as_str(), moved.routing_key.as_str()),
            expected
        );
        api("DELETE", &from.parameter("shovel", name), &Json::Null);
    }
    from.await_no_row("queues", &json!({}));
}

#[test]
fn properties_and_bodies_pass_byte_for_byte_also_if_they_are_not_text() {
    let mut from = Vhost::new();
    let mut to = Vhost::new();
    let mut properties = Properties {
        correlation_id: Some("????".into()),
        user_id: Some("guest".into()),
        ..with_headers(Table::from([
            ("z", Value::U16(1)),
            ("a", Value::Bytes(vec![0xff])),
        ]))
    }
    .bytes();
    for byte in properties.iter_mut().filter(|byte| **byte == b'?') {
        *byte = 0xfe;
    }
    let body: Vec<u8> = (0..=250).cycle().take(300_000).collect();
    for (name, ends) in all_ends(&from, &to) {
        from.call(&durable(name));
        let channel = from.client.channel();
        let publish = BasicPublish {
            routing_key: name.into(),
            ..Default::default()
        };
        for body in [&body[..], &[]] {
            from.client.send(channel, &publish);
            let header = Frame::header(channel, 60, body.len() as u64, &properties);
            from.client.socket.send(&header.bytes());
            for part in body.chunks(8000) {
                from.client
                    .socket
                    .send(&Frame::new(BODY, channel, part).bytes());
            }
        }
        from.shovel(name, &to, merged(queues(name), ends));
        let moved = to.take(name, 2);
        assert_eq!(moved[0].content.raw_properties, properties, "{name}");
        assert!(
            moved[0].content.body == body && moved[1].content.body.is_empty(),
            "{name}"
        );
    }
}

#[test]
fn forward_headers_and_publish_properties_are_added_on_request() {
    let mut from = Vhost::new();
    let mut to = Vhost::new();
    from.call(&durable("a"));
    let earlier = Table::from([("shovel-name", "earlier")]);
    let properties = Properties {
        app_id: Some("replaced".into()),
        message_id: Some("kept".into()),
        ..with_headers(Table::from([(
            "x-shovelled",
            Value::Array(vec![earlier.clone().into()]),
        )]))
    };
    from.publish("", "a", &properties, "one");
    // Two of the keys have their older names.
    let keys = json!({
        "src-uri": from.remote(), "src-queue": "a", "dest-queue": "b", "add-forward-headers": true,
        "dest-add-timestamp-header": true, "publish-properties": {"app_id": "shovel", "priority": 3, "type": "t"},
    });
    from.shovel("s", &to, keys);
    let moved = to.take("b", 1).remove(0);
    let hops = entries(&moved, "x-shovelled");
    assert_eq!(hops[1..], [earlier]);
    let expected = [
        ("shovelled-by", &*from.cluster_name()),
        ("shovel-type", "dynamic"),
        ("shovel-name", "s"),
        ("shovel-vhost", &from.name),
        ("src-uri", &from.shown()),
        ("dest-uri", &to.shown()),
        ("src-queue", "a"),
        ("dest-queue", "b"),
    ];
    assert_texts(&hops[0], &expected);
    assert_eq!(hops[0].0.len(), expected.len(), "{hops:?}");
    let all = headers(&moved);
    let is_seconds = matches!(
        all.get("x-shovelled-timestamp"),
        Some(Value::I64(1_000_000_000..10_000_000_000))
    );
    assert!(is_seconds, "{all:?}");
    let expected = Properties {
        app_id: Some("shovel".into()),
        priority: Some(3),
        kind: Some("t".into()),
        headers: Some(all),
        ..properties
    };
    assert_eq!(moved.content.properties(), expected);
}

#[test]
fn the_protocol_local_keeps_exchange_and_key_and_has_its_own_headers() {
    let mut from = Vhost::new();
    let mut to = Vhost::new();
    from.bound("q", "amq.direct", "key");
    from.publish("amq.direct", "key", &Properties::persistent(), "one");
    let keys = json!({
        "src-protocol": "local", "dest-protocol": "local", "dest-uri": format!("amqp://ignored.invalid/{}", to.name),
        "dest-add-forward-headers": true, "dest-add-timestamp-header": true,
    });
    from.shovel("s", &to, merged(queues("q"), keys));
    let moved = to.take("q", 1).remove(0);
    assert_eq!(
        (&*moved.exchange, &*moved.routing_key),
        ("amq.direct", "key")
    );
    let all = headers(&moved);
    let expected = [
        ("x-opt-shovelled-by", &*from.cluster_name()),
        ("x-opt-shovel-type", "dynamic"),
        ("x-opt-shovel-name", "s"),
    ];
    assert_texts(&all, &expected);
    assert!(
        all.get("x-opt-shovelled-timestamp").is_some() && all.get("x-shovelled").is_none(),
        "{all:?}"
    );
    from.await_shovel(
        "s",
        json!({"src_protocol": "local", "dest_protocol": "local"}),
    );
}

#[test]
fn delete_after_moves_exactly_so_many_and_deletes_the_shovel() {
    let mut from = Vhost::new();
    let mut to = Vhost::new();
    let mut cases = Vec::new();
    for (kind, ends) in all_ends(&from, &to) {
        for (limit, waiting, moved) in [
            (json!(4), 10, 4),
            (json!("queue-length"), 10, 10),
            (json!("queue-length"), 0, 0),
        ] {
            let name = format!("{kind}.{moved}");
            from.filled(&name, waiting);
            to.call(&durable(&name));
            let keys = merged(queues(&name), json!({"src-delete-after": limit}));
            from.shovel(&name, &to, merged(keys, ends.clone()));
            cases.push((name, waiting, moved));
        }
    }
    from.await_no_row("parameters/shovel", &json!({}));
    from.await_no_row("shovels", &json!({}));
    for (name, waiting, moved) in cases {
        let all = [to.take(&name, moved), from.take(&name, waiting - moved)].concat();
        assert_eq!(texts(&all), numbers(waiting), "{name}");
    }
}

#[test]
fn missing_queues_are_declared_with_their_arguments_unless_they_are_predeclared() {
    let mut from = Vhost::new();
    let mut to = Vhost::new();
    let keys = json!({
        "src-queue-args": {"x-queue-type": "quorum"}, "dest-queue-args": {"x-max-length": 5},
        "src-consumer-name": "tag", "src-consumer-args": {"x-priority": 2},
    });
    from.shovel("declares", &to, merged(queues("new"), keys));
    from.filled("late", 3);
    from.shovel(
        "waits",
        &to,
        merged(queues("late"), json!({"dest-predeclared": true})),
    );
    from.await_row(
        "queues",
        &json!({"name": "new", "type": "quorum", "durable": true}),
    );
    from.await_row(
        "consumers",
        &json!({"consumer_tag": "tag", "arguments": {"x-priority": 2}}),
    );
    let declared = to.await_row("queues", &json!({"name": "new", "durable": true}));
    assert_eq!(declared["arguments"]["x-max-length"], 5);

    from.await_reason("waits", "NOT_FOUND - no queue 'late'");
    to.await_no_row("queues", &json!({"name": "late"}));
    to.call(&quorum("late"));
    let moved = to.take("late", 3);
    assert_eq!(texts(&moved), numbers(3));
    // The destination is opened first, so the failed attempts took no message.
    assert_eq!(headers(&moved[0]), Table::default());
}

#[test]
fn a_failing_destination_does_not_use_up_delivery_limits() {
    let mut from = Vhost::new();
    let mut to = Vhost::new();
    let user = to.name.clone();
    add_user(&user, "");
    permit(&to.name, &user, [".*"; 3]);
    let destination = to.remote_as(&format!("{user}:secret@"));
    let sources = [("local", from.local()), ("remote", from.remote())];
    for (name, source) in &sources {
        from.call(&with(
            name,
            "quorum",
            Table::from([("x-delivery-limit", 1)]),
        ));
        // The destination closes the channel, because the shovel is logged in as another user.
        let foreign = Properties {
            user_id: Some("guest".into()),
            ..Properties::persistent()
        };
        from.publish("", name, &foreign, "foreign");
        from.fill(name, 20);
        let ends = json!({"src-uri": source, "dest-uri": destination});
        from.shovel(name, &to, merged(queues(name), ends));
    }
    from.await_reason(
        "local",
        "PRECONDITION_FAILED - user_id property set to 'guest'",
    );
    await_rows(
        &format!("/shovels/{}", from.name),
        "several attempts",
        |rows| {
            rows.iter()
                .all(|row| row["reconnects"].as_u64() >= Some(3))
                .then_some(())
        },
    );
    add_user(&user, "impersonator");
    for (name, _) in sources {
        let moved = to.take(name, 21);
        assert_eq!(texts(&moved[1..]), numbers(20), "{name}");
        assert_eq!(
            headers(&moved[0]).get("x-shovel-redelivered"),
            Some(&true.into())
        );
    }
    api("DELETE", &format!("/users/{user}"), &Json::Null);
}

#[test]
fn a_deleted_or_full_destination_queue_loses_nothing() {
    let mut from = Vhost::new();
    let mut to = Vhost::new();
    let all = all_ends(&from, &to);
    let limit = json!({"dest-queue-args": {"x-max-length": 6, "x-overflow": "reject-publish"}});
    for (name, ends) in &all {
        from.shovel(
            name,
            &to,
            merged(merged(queues(name), limit.clone()), ends.clone()),
        );
    }
    for (name, _) in &all {
        from.await_shovel(name, json!({"state": "running"}));
        to.call(&delete(name));
        from.fill(name, 10);
    }
    for (name, _) in &all {
        to.await_ready(name, 6);
        to.call(&consume(name, name));
        let mut moved = Vec::new();
        for _ in 0..10 {
            let delivery = to.client.delivery(to.channel);
            to.client.send(to.channel, &ack(delivery.tag));
            moved.push(delivery.text());
        }
        moved.sort();
        assert_eq!(moved, numbers(10), "{name}");
        from.await_row("queues", &json!({"name": name, "messages": 0}));
    }
}

#[test]
fn what_an_exchange_cannot_route_is_dropped_and_counted() {
    let mut from = Vhost::new();
    let to = Vhost::new();
    for (name, ends) in all_ends(&from, &to) {
        from.filled(name, 5);
        let keys = json!({"src-queue": name, "dest-exchange": "amq.direct"});
        from.shovel(name, &to, merged(keys, ends));
    }
    for (name, _) in all_ends(&from, &to) {
        from.await_shovel(
            name,
            json!({"state": "running", "unroutable": 5, "reconnects": 0}),
        );
        from.await_row("queues", &json!({"name": name, "messages": 0}));
    }
}

#[test]
fn a_message_that_the_source_redelivers_is_marked() {
    let mut from = Vhost::new();
    let mut to = Vhost::new();
    for (name, ends) in all_ends(&from, &to) {
        from.filled(name, 2);
        from.client
            .get(from.channel, name, false)
            .expect("a message");
        let requeue = BasicRecover { requeue: true };
        from.call(&requeue);
        from.await_ready(name, 2);
        from.shovel(name, &to, merged(queues(name), ends));
        let is_remote = matches!(name, "push" | "remote");
        let marks = |one: &Delivery| {
            (
                one.redelivered,
                headers(one).get("x-shovel-redelivered").cloned(),
            )
        };
        let marks: Vec<_> = to.take(name, 2).iter().map(marks).collect();
        let marked = (!is_remote, is_remote.then_some(true.into()));
        assert_eq!(marks, [marked, (false, None)], "{name}");
    }
}

#[test]
fn the_status_has_the_peers_words_and_no_password() {
    let mut from = Vhost::new();
    let mut to = Vhost::new();
    let stranger = format!("{}?heartbeat=5", to.remote_as("stranger:hunter2@"));
    from.shovel(
        "refused",
        &to,
        merged(queues("refused"), json!({"dest-uri": stranger})),
    );
    // A list of URIs is tried to its end before the delay applies.
    let list = json!([
        "amqp://guest:hunter2@127.0.0.1:1",
        to.remote(),
        "amqp://127.0.0.1:2"
    ]);
    from.filled("q", 1);
    from.shovel(
        "s",
        &to,
        merged(
            queues("q"),
            json!({"dest-uri": list, "reconnect-delay": 600}),
        ),
    );
    to.take("q", 1);
    let running = json!({
        "vhost": from.name, "type": "dynamic", "state": "running", "src_queue": "q", "dest_queue": "q",
        "src_protocol": "amqp091", "dest_uri": to.shown(), "forwarded": 1, "remaining": "unlimited", "backlog": 0,
    });
    assert!(from.await_shovel("s", running)["node"].is_string());
    let refused = from.await_reason("refused", "ACCESS_REFUSED - Login was refused");
    assert!(refused["reason"].to_string().contains("403"), "{refused}");
    let one = api(
        "GET",
        &format!("/shovels/vhost/{}/refused", from.name),
        &Json::Null,
    );
    for shown in [
        from.statuses(),
        one.to_string(),
        ctl("shovel_status --formatter json"),
    ] {
        assert!(
            shown.contains("refused") && !shown.contains("hunter2"),
            "{shown}"
        );
    }
    let parameter = api("GET", &from.parameter("shovel", "refused"), &Json::Null);
    assert_eq!(parameter["value"]["dest-uri"], stranger);
    let is_named = |row: &Json| row["client_properties"]["connection_name"] == "Shovel s";
    await_rows(
        &format!("/vhosts/{}/connections", to.name),
        "named",
        |rows| rows.iter().any(is_named).then_some(()),
    );
}

#[test]
fn a_shovel_is_restarted_changed_and_deleted() {
    let mut from = Vhost::new();
    let mut to = Vhost::new();
    let path = format!("/shovels/vhost/{}/s", from.name);
    let restart = format!("{path}/restart");
    from.filled("q", 1);
    // Without a reconnect delay there is no second attempt.
    let keys = merged(
        queues("q"),
        json!({"dest-predeclared": true, "reconnect-delay": 0}),
    );
    from.shovel("s", &to, keys.clone());
    from.await_shovel("s", json!({"state": "terminated"}));
    to.call(&durable("q"));
    api("DELETE", &restart, &Json::Null);
    to.take("q", 1);
    from.await_shovel("s", json!({"forwarded": 1, "unconfirmed": 0}));

    // The same value again does not restart it, so it goes on counting.
    from.shovel("s", &to, keys);
    from.fill("q", 1);
    to.take("q", 1);
    from.await_shovel("s", json!({"forwarded": 2, "unconfirmed": 0}));
    from.shovel("s", &to, json!({"src-queue": "q", "dest-queue": "other"}));
    from.await_shovel("s", json!({"state": "running", "dest_queue": "other"}));
    ctl(&format!("restart_shovel -p {} s", from.name));
    from.await_row("queues", &json!({"name": "q", "consumers": 1}));

    ctl(&format!("delete_shovel -p {} s", from.name));
    from.await_no_row("shovels", &json!({}));
    from.await_row("queues", &json!({"name": "q", "consumers": 0}));
    for (method, path, status) in [
        ("GET", &path, 404),
        ("DELETE", &path, 204),
        ("DELETE", &restart, 404),
    ] {
        assert_eq!(
            request(GUEST, method, path, &Json::Null).0,
            status,
            "{method} {path}"
        );
    }
    let (status, text) = attempt_ctl(&format!("restart_shovel -p {} s", from.name));
    assert!(
        status == 69 && text.contains("Shovel with the given name was not found"),
        "{text}"
    );
}

#[test]
fn a_message_that_cannot_be_published_does_not_repeat_those_before_it() {
    let mut from = Vhost::new();
    let mut to = Vhost::new();
    from.filled("q", 10);
    from.call(&exchange("only.here", "fanout"));
    from.bound("q", "only.here", "");
    from.publish("only.here", "", &Properties::persistent(), "stuck");
    to.call(&durable("q"));
    from.shovel(
        "s",
        &to,
        json!({"src-uri": from.remote(), "src-queue": "q", "dest-uri": to.local()}),
    );
    assert_eq!(from.await_reason("s", "NOT_FOUND")["forwarded"], 10);
    from.await_row("queues", &json!({"name": "q", "messages": 1}));
    assert_eq!(texts(&to.take("q", 10)), numbers(10));
}

#[test]
fn a_shovel_whose_key_is_changed_still_moves_what_it_has_collected() {
    let mut from = Vhost::new();
    let mut to = Vhost::new();
    for key in ["old", "new"] {
        let keys = json!({"src-exchange": "amq.direct", "src-exchange-key": key, "dest-queue": "q", "dest-predeclared": true});
        from.shovel("s", &to, keys);
        from.await_row("bindings", &json!({"routing_key": key}));
        from.publish("amq.direct", key, &Properties::persistent(), key);
    }
    from.await_no_row("bindings", &json!({"routing_key": "old"}));
    to.call(&durable("q"));
    assert_eq!(texts(&to.take("q", 2)), ["old", "new"]);
}

#[test]
fn a_subscriber_that_stays_full_blocks_the_shovel_and_misses_nothing() {
    let mut from = Vhost::new();
    let mut to = Vhost::new();
    let limit = Table::from([
        ("x-max-length", Value::I64(4)),
        ("x-overflow", "reject-publish".into()),
    ]);
    to.call(&with("away", "classic", limit));
    to.call(&bind("away", "amq.fanout", ""));
    to.bound("healthy", "amq.fanout", "");
    // The shovel replaces its consumer several times to get past the full queue.
    from.call(&QueueDeclare {
        auto_delete: true,
        ..durable("q")
    });
    (0..24).for_each(|_| from.publish("", "q", &Properties::persistent(), &"x".repeat(1 << 20)));
    let keys = json!({"src-queue": "q", "dest-exchange": "amq.fanout", "src-prefetch-count": 4});
    from.shovel(
        "s",
        &to,
        merged(
            keys,
            json!({"src-uri": from.remote(), "dest-uri": to.local()}),
        ),
    );
    to.await_ready("healthy", 4 + 16);
    await_rows(
        &format!("/shovels/{}", from.name),
        "it has waited",
        |rows| (rows[0]["oldest_unconfirmed_ms"].as_u64() > Some(6_000)).then_some(()),
    );
    from.await_reason("s", "the destination refuses");
    to.call(&consume("away", "back"));
    (0..24).for_each(|_| drop(to.client.delivery(to.channel)));
    to.await_ready("healthy", 24);
}

#[test]
fn what_is_published_while_a_shovel_is_down_waits_in_each_kind_of_source() {
    let mut from = Vhost::new();
    let mut to = Vhost::new();
    add_user(&from.name, "");
    permit(&from.name, &from.name, ["^amq"; 3]);
    let limited = from.remote_as(&format!("{}:secret@", from.name));
    from.call(&QueueDeclare {
        auto_delete: true,
        ..durable("auto")
    });
    from.call(&with("stream", "stream", Table::default()));
    for queue in ["auto", "stream"] {
        from.call(&bind(queue, "amq.fanout", ""));
    }
    let next = json!({"x-stream-offset": "next"});
    let shovels = [
        ("auto", json!({"src-queue": "auto"})),
        ("stream", json!({"src-queue": "stream"})),
        (
            "far",
            json!({"src-uri": from.remote(), "src-queue": "stream", "src-consumer-args": next}),
        ),
        (
            "limited",
            json!({"src-uri": limited, "src-exchange": "amq.fanout"}),
        ),
    ];
    let set_all = |from: &Vhost, to: &Vhost, uri: &str, state: &str| {
        for (name, keys) in &shovels {
            from.shovel(
                name,
                to,
                merged(keys.clone(), json!({"dest-uri": uri, "dest-queue": name})),
            );
            from.await_shovel(name, json!({"state": state}));
        }
    };
    set_all(&from, &to, &to.remote(), "running");
    for body in ["before the first message", "after it"] {
        set_all(&from, &to, &to.remote_as("nobody:wrong@"), "terminated");
        from.publish("amq.fanout", "", &Properties::persistent(), body);
        set_all(&from, &to, &to.remote(), "running");
        for (name, _) in shovels.iter() {
            assert_eq!(texts(&to.take(name, 1)), [body]);
        }
    }

    api(
        "DELETE",
        &format!("/queues/{}/stream", from.name),
        &Json::Null,
    );
    from.await_reason("stream", "no queue");
    from.call(&with("stream", "stream", Table::default()));
    from.fill("stream", 1);
    to.take("stream", 1);
    to.take("far", 1);

    api("DELETE", &from.parameter("shovel", "limited"), &Json::Null);
    await_rows(
        &format!("/queues/{}", from.name),
        "its queue is deleted",
        |rows| (rows.len() == 2).then_some(()),
    );
    api("DELETE", &format!("/users/{}", from.name), &Json::Null);
}

#[test]
fn a_remote_stream_that_is_made_anew_while_its_shovel_is_down_is_read_from_its_start() {
    let mut from = Vhost::new();
    let mut to = Vhost::new();
    let stream = with("stream", "stream", Table::default());
    let keys = json!({
        "src-uri": from.remote(), "src-queue": "stream", "src-consumer-args": {"x-stream-offset": "first"},
        "dest-queue": "copy",
    });
    // A shovel that failed would try again, and could notice that its stream is missing.
    let stopped = merged(
        keys.clone(),
        json!({"dest-uri": to.remote_as("nobody:wrong@"), "reconnect-delay": 0}),
    );

    let longer = ["d", "e", "f", "g"];
    let with_the_same_start = ["d", "h", "i", "j", "k"];
    let shorter = ["l"];
    for bodies in [
        &["a", "b", "c"][..],
        &longer,
        &with_the_same_start,
        &shorter,
    ] {
        from.call(&stream);
        fill(&mut from.client, "stream", bodies);
        from.shovel("shovel", &to, keys.clone());
        assert_eq!(texts(&to.take("copy", bodies.len())), bodies);

        from.shovel("shovel", &to, stopped.clone());
        from.await_shovel("shovel", json!({"state": "terminated"}));
        api(
            "DELETE",
            &format!("/queues/{}/stream", from.name),
            &Json::Null,
        );
    }
}

/// Declares a queue that de-duplicates: for an hour if it `is_timed`.
fn declare_deduplicating(vhost: &mut Vhost, queue: &str, is_timed: bool) {
    let mut arguments = Table::from([("x-message-deduplication", true)]);
    if is_timed {
        arguments.0.push(("x-cache-ttl".into(), 3_600_000.into()));
    }
    vhost.call(&crate::case::with(queue, "quorum", arguments));
}

#[test]
fn a_shovel_brings_a_retry_back_and_does_not_turn_two_copies_into_two_messages() {
    if differs("deduplication") {
        return;
    }
    let mut from = Vhost::new();
    let mut to = Vhost::new();
    let keyed = |key: &str| with_headers(Table::from([("x-deduplication-header", key)]));
    // The queues at both ends have the same name.
    for (name, ends) in all_ends(&from, &to) {
        declare_deduplicating(&mut from, name, false);
        declare_deduplicating(&mut to, name, true);
        from.shovel(name, &to, merged(queues(name), ends));
    }
    for (name, _) in all_ends(&from, &to) {
        from.publish("", name, &keyed("a"), "job");
        let job = to.take(name, 1).remove(0);

        // The source takes the second copy once the first has left it.
        let path = format!("/shovels/{}", from.name);
        await_some("the second copy is forwarded", PATIENCE, || {
            let rows = api("GET", &path, &Json::Null);
            let mut shovels = rows.as_array().expect("a list").iter();
            if shovels.any(|row| row["name"] == name && row["forwarded"].as_u64() > Some(1)) {
                return Ok(());
            }
            from.publish("", name, &keyed("a"), "repeat");
            Err(rows.to_string())
        });

        from.publish("", name, &job.content.properties(), "retry");
        assert_eq!(texts(&to.take(name, 1)), ["retry"], "{name}");
    }
}
