//! Messages cross to and from both versions of AMQP through `amq.topic`.

use warren_model::mqtt::properties::{CONTENT_TYPE, CORRELATION_DATA, RESPONSE_TOPIC};
use warren_tests::amqp::wire::{self, Table, Value};
use warren_tests::amqp10::{self, annotations, application, binary, data, symbol};
use warren_tests::{map, of};

use super::*;

const SINGLE: [(u8, &str); 3] = [
    (CONTENT_TYPE, "text/plain"),
    (RESPONSE_TOPIC, "r/s"),
    (CORRELATION_DATA, "id"),
];

#[test]
fn amqp_consumers_get_converted_messages() {
    let stage = Stage::new();
    let mut old = stage.amqp();
    for queue in ["old", "new"] {
        old.call(1, &durable(queue));
        old.call(1, &bind(queue, "amq.topic", "a.*"));
    }
    let mut new = amqp10::Client::connect(&stage.account.login(2));
    let link = new.receiver("/queues/new");
    // With QoS 2, a persistent session's message takes another way than all others.
    for (connect, qos) in [(clean("c"), 0), (clean("c"), 1), (persistent("c"), 2)] {
        let mut publisher = stage.connect(1, connect);
        publisher.publish(having(message("a/b", qos, "body"), |sent| {
            sent.forwarded = forwarded(&SINGLE, &[("x-b", "1"), ("a", "2")]);
            sent.message_expiry_s = Some(60);
        }));
        let (got, _) = old.until("a message", |old| old.get(1, "old", true));
        assert_eq!(
            [&*got.exchange, &got.routing_key, &got.text()],
            ["amq.topic", "a.b", "body"]
        );
        let properties = got.content.properties();
        let expected = wire::Properties {
            content_type: Some("text/plain".to_owned()),
            headers: Some(Table::from([
                ("a", "2"),
                ("x-b", "1"),
                ("x-reply-to-topic", "r.s"),
            ])),
            delivery_mode: Some(qos.min(1) + 1),
            correlation_id: Some("id".to_owned()),
            expiration: Some("60000".to_owned()),
            timestamp: properties.timestamp.or(Some(0)),
            ..Default::default()
        };
        assert_eq!(properties, expected);

        let got = new.take(link);
        assert_eq!(got.header["durable"].is_true(), qos > 0);
        got.header["ttl"].has(60_000u32);
        got.annotations
            .has(map! { symbol("x-b") => "1", symbol("x-routing-key") => "a.b" });
        got.properties.has(of!(properties: reply_to = "/exchanges/amq.topic/r.s", correlation_id = binary("id"), content_type = symbol("text/plain")));
        got.application.has(map! { "a" => "2" });
        got.body.has(binary("body"));
    }
}

#[test]
fn subscribers_get_converted_messages_of_amqp() {
    let stage = Stage::new();
    let mut clients = sessions().map(|connect| stage.subscriber(2, connect, "a/+", 2));
    let mut check = |qos, message_expiry_s| {
        let expected = having(message("a/b", qos, "body"), |sent| {
            sent.forwarded = forwarded(&SINGLE, &[("n", "7")]);
            sent.message_expiry_s = message_expiry_s;
        });
        for client in clients.iter_mut() {
            assert_eq!(
                Publish {
                    packet_id: 0,
                    ..client.take()
                },
                expected
            )
        }
    };
    let mut old = stage.amqp();
    let mut properties = wire::Properties {
        content_type: Some("text/plain".to_owned()),
        headers: Some(Table::from([
            ("n", Value::from(7)),
            ("x-reply-to-topic", "r.s".into()),
            ("list", Value::Array(vec![])),
        ])),
        correlation_id: Some("id".to_owned()),
        ..Default::default()
    };
    old.publish(1, "amq.topic", "a.b", &properties, b"body");
    check(0, None);
    properties.delivery_mode = Some(2);
    properties.expiration = Some("60000".to_owned());
    old.publish(1, "amq.topic", "a.b", &properties, b"body");
    check(2, Some(60));

    let mut new = amqp10::Client::connect(&stage.account.login(1));
    let link = new.sender("/exchanges/amq.topic/a.b");
    let properties = of!(properties: reply_to = "/exchanges/amq.topic/r.s", correlation_id = "id", content_type = symbol("text/plain"));
    let list = annotations(map! { symbol("x-list") => amqp10::Value::List(vec![]) });
    new.publish(
        link,
        &[
            of!(header: durable = true),
            list,
            properties,
            application(map! { "n" => 7 }),
            data("body"),
        ],
    );
    check(2, None);
}

#[test]
fn a_message_that_matches_none_of_many_filters_is_unroutable() {
    let stage = Stage::new();
    let mut hub = stage.connect(2, clean("hub"));
    // The filters of a packet wait one after another, many for a binding of their own. So the
    // packets are small.
    for first in (0..1_200).step_by(20) {
        let filters = (first..first + 20)
            .map(|lamp| (format!("lamp{lamp}/+/set"), at(1)))
            .collect();
        hub.call(Packet::Subscribe {
            packet_id: 1,
            subscription_id: None,
            filters,
        });
    }
    hub.call(Packet::Unsubscribe(2, vec!["lamp1000/+/set".to_owned()]));
    let mut service = stage.amqp();
    let mut device = stage.publisher();
    let properties = wire::Properties::default();
    service.confirm(1);
    let keys = [
        "lamp1199.a.set",
        "lamp1199.a.get",
        "lamp1000.a.set",
        "invoices.created",
    ];
    for key in keys {
        let exchange = "amq.topic".to_owned();
        let routing_key = key.to_owned();
        let publish = amqp::method::BasicPublish {
            exchange,
            routing_key,
            mandatory: true,
            ..Default::default()
        };
        service.publish_with(1, &publish, &properties, key.as_bytes());
    }
    service.confirmed(1);
    for key in &keys[1..] {
        assert_eq!(
            service
                .expect_content::<amqp::method::BasicReturn>(1)
                .1
                .text(),
            *key
        );
        assert_eq!(
            device.try_publish(message(&key.replace('.', "/"), 1, "")),
            ReasonCode::NO_SUBSCRIBERS
        );
    }
    expect(&mut hub, &keys[..1]);

    stage.ctl(r#"set_policy -p NAME rest amq.topic '{"alternate-exchange":"amq.fanout"}'"#);
    service.call(1, &durable("rest"));
    service.call(1, &bind("rest", "amq.fanout", ""));
    hub.subscribe("invoices/#", 1);
    for key in keys.iter() {
        service.publish(1, "amq.topic", key, &properties, key.as_bytes());
    }
    service.confirmed(1);
    expect(&mut hub, &[keys[0], keys[3]]);
    let rest = std::iter::from_fn(|| Some(service.get(1, "rest", true)?.0.text()));
    assert_eq!(Vec::from_iter(rest), keys[1..3]);
}

#[test]
fn the_firehose_copies_deliveries_to_devices() {
    let stage = Stage::new();
    let mut watcher = stage.account.login(0).connect();
    let channel = watcher.channel();
    watcher.call(channel, &durable("copies"));
    watcher.call(channel, &bind("copies", "amq.rabbitmq.trace", "deliver.#"));
    ctl(&format!("trace_on -p {}", stage.account.name));

    for (connect, id) in [(clean("a"), "a"), (persistent("b"), "b")] {
        let mut device = stage.subscriber(0, connect, id, 1);
        stage.publisher().publish(message(id, 1, "open the door"));
        device.take();

        let (copy, _) = watcher.until("the copy", |watcher| watcher.get(channel, "copies", true));
        let key = format!("deliver.mqtt-subscription-{id}qos1");
        assert_eq!(copy.routing_key, key);
        assert_eq!(copy.content.body, b"open the door");
    }
}
