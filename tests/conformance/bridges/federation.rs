//! Federation of exchanges and queues. The virtual host `down` runs the links, and takes messages
//! from `up`.

use super::*;

const LINKS: &str = "federation-links";

impl Vhost {
    #[track_caller]
    fn upstream(&self, name: &str, uri: &str, keys: Json) {
        let value = merged(json!({"uri": uri, "reconnect-delay": 1}), keys);
        self.set("federation-upstream", name, &value);
    }

    /// Sets the policy that federates the exchanges and queues whose names begin with `fed`.
    #[track_caller]
    fn federate(&self, key: &str, value: &str) {
        let policy = json!({"pattern": "^fed", "definition": {key: value}});
        api("PUT", &format!("/policies/{}/federate", self.name), &policy);
    }

    #[track_caller]
    fn stop_federating(&self) {
        api(
            "DELETE",
            &format!("/policies/{}/federate", self.name),
            &Json::Null,
        );
        self.await_no_row(LINKS, &json!({}));
    }

    /// The name of the upstream queue of this virtual host's exchange `fed`.
    fn upstream_queue(&self, upstream_exchange: &str) -> String {
        format!(
            "federation: {upstream_exchange} -> {}:{}:fed",
            self.cluster_name(),
            self.name
        )
    }

    /// Waits until the links of exactly these upstreams run.
    #[track_caller]
    fn await_links(&self, upstreams: &[&str]) {
        await_rows(
            &format!("/{LINKS}/{}", self.name),
            &upstreams.join(" "),
            |rows| {
                let runs = |name: &&str| {
                    rows.iter()
                        .any(|row| has(row, &json!({"upstream": name, "status": "running"})))
                };
                (rows.len() == upstreams.len() && upstreams.iter().all(runs)).then_some(())
            },
        );
    }

    /// Waits until the exchange `fed` is bound to another exchange with this key, and returns the
    /// binding.
    #[track_caller]
    fn await_bound(&self, key: &str) -> Json {
        self.await_row("bindings", &link_binding(key))
    }
}

fn link_binding(key: &str) -> Json {
    json!({"source": "fed", "destination_type": "exchange", "routing_key": key})
}

#[test]
fn an_exchange_link_has_rabbitmqs_names_and_headers_and_follows_the_bindings() {
    let mut up = Vhost::new();
    let mut down = Vhost::new();
    down.call(&exchange("fed", "topic"));
    down.bound("first", "fed", "early.*");
    down.upstream(
        "u",
        &up.remote(),
        json!({"message-ttl": 60_000, "queue-type": "quorum"}),
    );
    down.federate("federation-upstream", "u");
    let link = json!({
        "status": "running", "type": "exchange", "upstream": "u", "exchange": "fed", "upstream_exchange": "fed",
        "uri": up.shown(),
    });
    let link = down.await_row(LINKS, &link);
    // Here the upstream has the downstream's cluster name.
    assert!(link["warning"].is_string(), "{link}");
    let queue = down.upstream_queue("fed");
    let cluster = down.cluster_name();
    let arguments = json!({"x-internal-purpose": "federation", "x-queue-type": "quorum", "x-message-ttl": 60_000});
    up.await_row(
        "queues",
        &json!({"name": queue, "durable": true, "arguments": arguments}),
    );
    up.await_row(
        "exchanges",
        &json!({"name": "fed", "type": "topic", "durable": true}),
    );
    let arguments = json!({
        "x-max-hops": 1, "x-downstream-name": cluster, "x-downstream-vhost": down.name,
        "x-internal-purpose": "federation",
    });
    let internal = json!({"name": format!("{queue} B"), "type": UPSTREAM_TYPE, "internal": true, "auto_delete": true});
    assert_eq!(up.await_row("exchanges", &internal)["arguments"], arguments);
    let from = json!({"cluster-name": cluster, "vhost": down.name, "exchange": format!("{}:fed B", down.name), "hops": 1});
    assert_eq!(
        up.await_bound("early.*")["arguments"],
        json!({"x-bound-from": [from]})
    );

    let properties = Properties {
        user_id: Some("guest".into()),
        ..Properties::persistent()
    };
    up.publish("fed", "unbound", &properties, "unbound");
    up.publish("fed", "early.1", &properties, "early");
    let moved = down.take("first", 1).remove(0);
    assert_eq!((&*moved.exchange, &*moved.routing_key), ("fed", "early.1"));
    assert_eq!(moved.content.properties().user_id, None);
    let hops = entries(&moved, "x-received-from");
    let expected = [
        ("uri", &*up.shown()),
        ("exchange", "fed"),
        ("cluster-name", &cluster),
        ("vhost", &up.name),
    ];
    assert_texts(&hops[0], &expected);
    assert_eq!(
        (hops.len(), hops[0].get("redelivered")),
        (1, Some(&false.into()))
    );

    // The upstream binding stays until the last local one with its key is gone.
    down.bound("second", "fed", "early.*");
    down.call(&unbind("first", "fed", "early.*"));
    down.bound("first", "fed", "late");
    up.await_bound("late");
    up.publish("fed", "early.2", &properties, "early");
    up.publish("fed", "late", &properties, "late");
    assert_eq!(texts(&down.take("first", 1)), ["late"]);
    assert_eq!(texts(&down.take("second", 1)), ["early"]);
    down.call(&delete("second"));
    up.await_no_row("bindings", &link_binding("early.*"));
    down.await_row(LINKS, &json!({"forwarded": 3, "reconnects": 0}));

    down.stop_federating();
    up.await_no_row("queues", &json!({}));
    up.await_no_row("exchanges", &json!({"type": UPSTREAM_TYPE}));
}

#[test]
fn editing_an_upstream_or_restarting_its_link_keeps_the_waiting_messages() {
    let mut up = Vhost::new();
    let mut down = Vhost::new();
    down.call(&exchange("fed", "direct"));
    down.bound("q", "fed", "key");
    down.bound("q", "fed", "stale");
    down.upstream("u", &up.remote(), json!({}));
    down.federate("federation-upstream-set", "all");
    down.await_links(&["u"]);
    up.await_bound("stale");
    down.upstream("u", "amqp://guest:hunter2@127.0.0.1:1", json!({}));
    let failed = down.await_row(LINKS, &json!({"status": "error"}));
    assert!(
        failed["error"].is_string() && !failed.to_string().contains("hunter2"),
        "{failed}"
    );
    up.await_row(
        "queues",
        &json!({"name": down.upstream_queue("fed"), "consumers": 0}),
    );
    down.call(&unbind("q", "fed", "stale"));
    let properties = Properties {
        user_id: Some("guest".into()),
        ..Properties::persistent()
    };
    up.publish("fed", "key", &properties, "waited");
    down.upstream("u", &up.local(), json!({"trust-user-id": true}));
    assert_eq!(
        down.take("q", 1)[0].content.properties().user_id,
        properties.user_id
    );
    up.await_no_row("bindings", &link_binding("stale"));

    // Each start binds the other internal exchange before it deletes the old one, so no message is
    // missed.
    let link = down.await_row(LINKS, &json!({"status": "running", "id": failed["id"]}));
    let old = up.await_bound("key")["destination"].clone();
    ctl(&format!("restart_federation_link {}", link["id"]));
    for body in numbers(30) {
        up.publish("fed", "key", &properties, &body);
    }
    up.await_no_row("exchanges", &json!({"name": old}));
    let mut missing = numbers(30);
    down.client.until("all messages", |client| {
        let moved = drain(client, down.channel, "q");
        missing.retain(|body| !moved.contains(body));
        missing.is_empty().then_some(())
    });
}

#[test]
fn sets_and_patterns_choose_upstreams_and_a_removed_link_cleans_up_unless_told_not_to() {
    let mut one = Vhost::new();
    let two = Vhost::new();
    let mut down = Vhost::new();
    down.call(&exchange("fed", "fanout"));
    down.call(&ExchangeDeclare {
        internal: true,
        ..exchange("fed.internal", "fanout")
    });
    down.bound("q", "fed", "");
    down.upstream("one", &one.remote(), json!({"exchange": "overridden"}));
    let set = json!([{"upstream": "one", "exchange": "other"}, {"upstream": "two"}]);
    down.set("federation-upstream-set", "set", &set);
    down.federate("federation-upstream-set", "set");
    down.await_links(&["one"]);
    one.await_row("bindings", &json!({"source": "other"}));
    one.publish("other", "key", &Properties::persistent(), "renamed");
    assert_eq!(down.take("q", 1)[0].exchange, "fed");
    down.upstream(
        "two",
        &two.local(),
        json!({"resource-cleanup-mode": "never"}),
    );
    down.await_links(&["one", "two"]);

    down.federate("federation-upstream-pattern", "^t");
    down.await_links(&["two"]);
    one.await_no_row("queues", &json!({}));
    down.upstream("three", &one.remote(), json!({}));
    down.await_links(&["two", "three"]);
    api(
        "DELETE",
        &down.parameter("federation-upstream", "three"),
        &Json::Null,
    );
    one.await_no_row("queues", &json!({}));
    down.upstream("three", &one.remote(), json!({}));
    down.await_links(&["two", "three"]);
    api(
        "DELETE",
        &format!("/exchanges/{}/fed", down.name),
        &Json::Null,
    );
    down.await_links(&[]);
    one.await_no_row("queues", &json!({}));
    two.await_row(
        "queues",
        &json!({"name": down.upstream_queue("fed"), "consumers": 0}),
    );
}

#[test]
fn messages_and_bindings_travel_as_far_as_max_hops() {
    // Each takes from the one before it.
    let mut chain = [(); 4].map(|()| Vhost::new());
    for at in 0..chain.len() {
        chain[at].call(&exchange("fed", "direct"));
        chain[at].bound("q", "fed", "all");
        if at > 0 {
            chain[at].upstream("u", &chain[at - 1].local(), json!({"max-hops": 2}));
            chain[at].federate("federation-upstream", "u");
            chain[at - 1].await_bound("all");
        }
    }
    chain[3].bound("q", "fed", "last");
    let from = &chain[1].await_bound("last")["arguments"]["x-bound-from"];
    assert_eq!((&from[0]["hops"], &from[1]["hops"]), (&json!(1), &json!(2)));
    chain[1].bound("q", "fed", "second");
    chain[0].await_bound("second");
    chain[0].await_no_row("bindings", &link_binding("last"));

    chain[0].publish("fed", "all", &Properties::persistent(), "too far");
    assert_eq!(
        entries(&chain[2].take("q", 1)[0], "x-received-from").len(),
        2
    );
    chain[1].publish("fed", "last", &Properties::persistent(), "near enough");
    assert_eq!(texts(&chain[3].take("q", 1)), ["near enough"]);
}

#[test]
fn a_queue_link_pulls_only_for_a_waiting_consumer_and_says_where_a_message_was() {
    let mut up = Vhost::new();
    let mut down = Vhost::new();
    up.bound("fed", "amq.direct", "key");
    let copies = Value::Array(vec!["elsewhere".into()]);
    up.publish(
        "amq.direct",
        "key",
        &with_headers(Table::from([("CC", copies.clone())])),
        "one",
    );
    down.call(&durable("fed"));
    down.call(&durable("elsewhere"));
    down.upstream("u", &up.remote(), json!({}));
    down.federate("federation-upstream", "u");
    let link = json!({
        "status": "running", "type": "queue", "queue": "fed", "upstream_queue": "fed",
        "consumer_tag": "federation-link-u", "backlog": 1,
    });
    down.await_row(LINKS, &link);
    assert!(down.client.get(down.channel, "fed", true).is_none());
    assert_eq!(counts(&mut up.client, up.channel, "fed"), (1, 0));

    down.call(&consume("fed", "worker"));
    let moved = down.client.delivery(down.channel);
    down.client.send(down.channel, &ack(moved.tag));
    assert_eq!((&*moved.exchange, &*moved.routing_key), ("", "fed"));
    let all = headers(&moved);
    assert_texts(
        &all,
        &[
            ("x-original-exchange", "amq.direct"),
            ("x-original-routing-key", "key"),
        ],
    );
    assert_eq!(
        (all.get("CC"), all.get("x-original-cc")),
        (None, Some(&copies))
    );
    let hops = entries(&moved, "x-received-from");
    assert_texts(&hops[0], &[("uri", &up.shown()), ("queue", "fed")]);
    assert!(hops[0].get("visit-count").is_some(), "{hops:?}");
    down.await_ready("elsewhere", 0);

    // The upstream's own consumers go first.
    up.await_row(
        "consumers",
        &json!({"consumer_tag": "federation-link-u", "arguments": {"x-priority": -1}}),
    );
    let channel = up.client.channel();
    up.client.call(channel, &consume("fed", "own"));
    up.fill("fed", 5);
    let own: Vec<Delivery> = (0..5).map(|_| up.client.delivery(channel)).collect();
    assert_eq!(texts(&own), numbers(5));
    down.call(&BasicCancel {
        consumer_tag: "worker".into(),
        nowait: false,
    });
    up.await_no_row("consumers", &json!({"consumer_tag": "federation-link-u"}));
    down.stop_federating();
    up.await_row("queues", &json!({"name": "fed", "messages": 5}));
}

#[test]
fn queues_that_federate_each_other_move_messages_only_to_where_the_consumer_is() {
    let mut one = Vhost::new();
    let mut two = Vhost::new();
    one.call(&quorum("fed"));
    for (down, up) in [(&one, &two), (&two, &one)] {
        down.upstream("u", &up.local(), json!({"prefetch-count": 5}));
        down.federate("federation-upstream", "u");
        down.await_links(&["u"]);
    }
    // The first link has declared its upstream queue like the local one.
    two.await_row("queues", &json!({"name": "fed", "type": "quorum"}));
    one.fill("fed", 40);
    two.call(&prefetch(1));
    two.call(&consume("fed", "slow"));
    for body in numbers(40) {
        let moved = two.client.delivery(two.channel);
        assert_eq!(
            (moved.text(), entries(&moved, "x-received-from").len()),
            (body, 1)
        );
        two.client.send(two.channel, &ack(moved.tag));
    }
    one.await_row(LINKS, &json!({"forwarded": 0}));
}

#[test]
fn a_full_subscriber_holds_up_no_other_and_gets_its_messages_later() {
    let mut up = Vhost::new();
    let mut down = Vhost::new();
    down.call(&exchange("fed", "fanout"));
    down.bound("healthy", "fed", "");
    let limit = Table::from([
        ("x-max-length", Value::I64(15)),
        ("x-overflow", "reject-publish".into()),
    ]);
    down.call(&with("away", "classic", limit));
    down.call(&bind("away", "fed", ""));
    down.upstream("u", &up.remote(), json!({"prefetch-count": 4}));
    down.federate("federation-upstream", "u");
    up.await_bound("");
    for body in numbers(30) {
        up.publish("fed", "", &Properties::persistent(), &body);
    }
    assert_eq!(texts(&down.take("healthy", 30)), numbers(30));
    down.call(&consume("away", "back"));
    for body in numbers(30) {
        assert_eq!(down.client.delivery(down.channel).text(), body);
    }
    down.await_row(LINKS, &json!({"forwarded": 30, "reconnects": 0}));
    down.await_ready("healthy", 0);
}

#[test]
fn a_queue_link_leaves_at_the_upstream_what_its_consumers_cannot_take() {
    let mut up = Vhost::new();
    let mut down = Vhost::new();
    up.filled("fed", 20);
    down.call(&durable("fed"));
    down.upstream("u", &up.remote(), json!({}));
    down.federate("federation-upstream", "u");
    down.call(&prefetch(3));
    down.call(&consume("fed", "slow"));
    let held = [(); 3].map(|()| down.client.delivery(down.channel));
    up.await_row(
        "queues",
        &json!({"name": "fed", "messages": 17, "consumers": 0}),
    );
    down.client.send(down.channel, &ack(held[0].tag));
    assert_eq!(down.client.delivery(down.channel).text(), "3");
    assert!(up.take("fed", 16).iter().all(|left| !left.redelivered));
}

#[test]
fn a_moved_message_is_dead_lettered_with_the_key_that_it_had_at_its_source() {
    let mut up = Vhost::new();
    let mut down = Vhost::new();
    down.upstream("u", &up.remote(), json!({}));
    // If that key leads nowhere, the one that consumers see is used.
    for (queue, key, bound) in [
        ("fed", "one", "one"),
        ("shovelled", "two", "two"),
        ("other", "three", "other"),
    ] {
        up.bound(queue, "amq.direct", key);
        up.publish("amq.direct", key, &Properties::persistent(), key);
        down.call(&with(
            queue,
            "quorum",
            Table::from([("x-dead-letter-exchange", "amq.topic")]),
        ));
        down.bound("dead", "amq.topic", bound);
        let shovel = json!({"src-uri": up.remote(), "src-queue": queue, "dest-uri": down.local(), "dest-queue": queue});
        match queue {
            "fed" => down.federate("federation-upstream", "u"),
            _ => down.set("shovel", queue, &shovel),
        }
        down.call(&consume(queue, queue));
        let moved = down.client.delivery(down.channel);
        assert_eq!((&*moved.exchange, &*moved.routing_key), ("", queue));
        down.client.send(
            down.channel,
            &BasicReject {
                delivery_tag: moved.tag,
                requeue: false,
            },
        );
        let dead = down.take("dead", 1).remove(0);
        assert_eq!(dead.routing_key, bound);
        assert_texts(&entries(&dead, "x-death")[0], &[("exchange", "amq.direct")]);
    }
}

#[test]
fn a_link_goes_on_with_its_queue_when_the_upstream_gets_other_queue_arguments() {
    let mut up = Vhost::new();
    let mut down = Vhost::new();
    down.call(&exchange("fed", "fanout"));
    down.bound("q", "fed", "");
    down.upstream("u", &up.remote(), json!({}));
    down.federate("federation-upstream", "u");
    up.await_bound("");
    down.upstream("u", &up.remote(), json!({"expires": 3_600_000}));
    await_rows(&format!("/{LINKS}/{}", down.name), "a warning", |rows| {
        rows.first()?["warning"]
            .as_str()?
            .contains("earlier arguments")
            .then_some(())
    });
    up.publish("fed", "", &Properties::persistent(), "after the edit");
    down.take("q", 1);
}
