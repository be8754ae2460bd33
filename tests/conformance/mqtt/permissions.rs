//! Permissions are those of AMQP, for the exchange, the client's queue and the routing key.

use super::*;

#[test]
fn publishing_needs_write_and_subscribing_needs_the_queue_and_the_exchange() {
    let stage = Stage::new();
    let (queue, exchange) = ("^mqtt-subscription-", "^amq.topic$");
    let both = format!("'{queue}|{exchange}'");
    for (rights, may_publish, may_subscribe) in [
        (format!("{queue} {queue} {both}"), false, true),
        (format!("'^$' {both} {both}"), true, false),
        (format!("{queue} {both} {queue}"), true, false),
    ] {
        stage.ctl(&format!("set_permissions -p NAME NAME {rights}"));
        for connect in sessions() {
            // A session with a queue could not even be resumed without the permissions for that.
            let mut client =
                stage.connect(0, Connect { client_id: format!("{} {rights}", connect.client_id), ..connect });
            let code = client.subscribe_with("t", at(1), None);
            assert_eq!(code, if may_subscribe { Code(1) } else { Code::NOT_AUTHORIZED }, "{rights}");
            if !may_subscribe {
                client.ended();
            }
        }
        let mut publisher = stage.publisher();
        let id = publisher.post(message("other", 1, ""));
        match publisher.answer() {
            Packet::PubAck(other, code) => assert!(may_publish && other == id && !code.is_error(), "{rights}"),
            other => assert!(!may_publish && matches!(other, Packet::Disconnect(Code::NOT_AUTHORIZED, _)), "{other:?}"),
        }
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
        let mut other = stage.connect(0, clean(id));
        other.post(message("a/t", 1, "foreign"));
        assert_eq!(other.ended(), Some(Code::NOT_AUTHORIZED), "{id}");
    }
    // Neither a retained message nor a will gets around the permission.
    let mut other = stage.connect(0, persistent("b"));
    other.post(retained(message("a/t", 2, "foreign")));
    assert_eq!(other.ended(), Some(Code::NOT_AUTHORIZED));
    assert_eq!(
        stage.refusal(Connect { will: Some(message("a/t", 0, "will")), ..clean("b") }),
        Some(Code::NOT_AUTHORIZED)
    );
    own.subscribe("a/t", 1);
    own.publish(message("a/t", 1, "own"));
    expect(&mut own, &["own"]);

    for (version, refused, filter) in
        [(V5, Code::NOT_AUTHORIZED, "a/#"), (V311, Code::UNSPECIFIED, "#"), (V5, Code::NOT_AUTHORIZED, "$share/b/a/#")]
    {
        let mut other = stage.connect(0, in_version(version, clean("b")));
        let filters = ["b/1", filter, "b/2"].map(|filter| (filter.to_owned(), at(1))).into();
        let answer = other.call(Packet::Subscribe { id: 1, subscription_id: None, filters });
        assert_eq!(answer, Packet::SubAck(1, vec![Code(1), refused, refused]));
        other.ended();
    }
}

#[test]
fn a_client_id_with_a_wildcard_gets_no_topics_of_its_own() {
    let stage = Stage::new();
    stage.ctl(r"set_topic_permissions -p NAME NAME amq.topic '' '^{client_id}(\.t)?$'");
    for (id, filter) in [("*", "+/t"), ("#", "#")] {
        assert_eq!(stage.connect(0, clean(id)).subscribe_with(filter, at(1), None), Code::NOT_AUTHORIZED, "{id}");
    }
    stage.subscriber(0, clean("a"), "a/t", 1);
}

#[test]
fn resuming_a_session_needs_the_permissions_for_its_subscriptions() {
    let stage = Stage::new();
    let filters = ["secret/#", "$share/s/secret/#"];
    filters.iter().for_each(|filter| stage.subscriber(0, persistent(filter), filter, 1).disconnect());
    stage.publisher().publish(message("secret/1", 1, "kept"));
    stage.ctl("set_topic_permissions -p NAME NAME amq.topic '' '^public'");
    filters.iter().for_each(|id| assert_eq!(stage.refusal(persistent(id)), Some(Code::NOT_AUTHORIZED), "{id}"));
    stage.ctl("clear_topic_permissions -p NAME NAME");
    filters.iter().for_each(|id| expect(&mut stage.connect(0, persistent(id)), &["kept"]));
}

#[test]
fn another_users_session_is_only_taken_with_the_permissions_for_its_queue() {
    let (stage, other) = (Stage::new(), Stage::new());
    let (vhost, user) = (&stage.account.name, &other.account.name);
    let intruder = Connect { user: Some(format!("{vhost}:{user}")), ..stage.login(clean("device")) };
    stage.ctl("set_permissions -p NAME NAME '^$' '.*' '^$'");
    stage.ctl(&format!("set_permissions -p NAME {user} '^$' '.*' '^$'"));
    // A session that keeps nothing does not lock its client id.
    Client::connect(&address(0), &asking(intruder.clone(), |asked| asked.session_expiry_s = Some(1_000))).disconnect();
    let attempt = || Client::attempt(&address(0), &stage.login(clean("device"))).map_err(|code| format!("{code:?}"));
    let mut first = await_some("the intruder's end", PATIENCE, attempt);
    // Its own user needs none.
    let mut device = stage.connect(1, clean("device"));
    assert_eq!(first.ended(), Some(Code::TAKEN_OVER));

    assert_eq!(Client::attempt(&address(0), &intruder).err(), Some(Some(Code::NOT_AUTHORIZED)));
    device.ping();
    stage.ctl(&format!("set_permissions -p NAME {user} '^mqtt-' '.*' '^mqtt-'"));
    let _successor = Client::connect(&address(0), &intruder);
    assert_eq!(device.ended(), Some(Code::TAKEN_OVER));
}

#[test]
fn the_default_exchange_does_not_reach_an_inbox() {
    let stage = Stage::new();
    let mut subscriber = stage.subscriber(0, clean("subscriber"), "#", 1);
    let queues = stage.ctl("list_queues -p NAME name");
    let inbox = queues.split_whitespace().find(|name| name.starts_with("amq.mqtt.inbox.")).expect("it is listed");
    let (mut intruder, properties) = (stage.amqp(), amqp::wire::Properties::persistent());
    intruder.confirm(1);
    intruder.publish(1, "", inbox, &properties, b"forged");
    intruder.publish(1, "amq.topic", "t", &properties, b"routed");
    intruder.confirmed(1);
    expect(&mut subscriber, &["routed"]);
}
