//! Messages stay the same within AMQP 1.0, and are converted to and from AMQP 0-9-1.

use warren_tests::amqp::method::{BasicConsume, ExchangeDeclare};
use warren_tests::amqp::wire::{Properties, Value as Old};

use super::*;
use crate::case::{consume, exchange};

const UUID: u128 = 0x0123_4567_89ab_cdef_0123_4567_89ab_cdef;
const URN: &str = "urn:uuid:01234567-89ab-cdef-0123-456789abcdef";

/// Bare messages with each kind of body and a footer, which no encoder would write in the same way
/// again.
fn bare_messages() -> [Vec<u8>; 3] {
    let properties = of!(properties: message_id = 1u64, subject = "s", absolute_expiry_time = Timestamp(1 << 42));
    let unsorted =
        Raw(b"\xc1\x15\x06\xa1\x01z\x73\0\0\0x\xa1\x01a\x74\0\0\0\x01\xa1\x01m\x43".into());
    let head = encode(&[properties, application(unsorted)]);
    let sequence = described(0x76u64, List(vec![Null, Array(vec![1.5.into()])]));
    let footer = described(0x78u64, map! { symbol("x-signature") => binary("signed") });
    let bodies = [
        vec![data("a"), data(""), data("b")],
        vec![sequence; 2],
        vec![amqp_value(map! { 1 => Uuid(UUID) })],
    ];
    bodies.map(|body| [head.clone(), encode(&body), footer.bytes()].concat())
}

/// Publishes each bare message after the section `first`, and expects it unchanged in `queue`.
#[track_caller]
fn passes(client: &mut Client, target: &str, first: &Value, queue: &str) {
    let sender = client.sender(target);
    let link = client.receiver(queue);
    for bare in bare_messages() {
        client.publish(sender, &[first.clone(), Raw(bare.clone())]);
        assert_eq!(client.take(link).bare, bare);
    }
}

#[test]
fn the_bare_message_passes_queues_streams_and_dead_lettering_byte_for_byte() {
    for kind in ["classic", "quorum", "stream"] {
        let (mut stage, mut client) = begin();
        let queue = stage.queue(kind);
        passes(&mut client, &queue, &of!(header: durable = true), &queue);
        if kind != "stream" {
            let (queue, dead) = stage.mortal(kind, Table::default());
            passes(&mut client, &queue, &of!(header: ttl = 1u32), &dead);
        }
    }
}

#[test]
fn the_mark_of_a_delivery_is_an_annotation_and_lets_retries_cross_between_the_protocols() {
    if differs("deduplication") {
        return;
    }
    let (mut stage, mut client) = begin();
    let arguments = Table::from([
        ("x-message-deduplication", Old::from(true)),
        ("x-cache-ttl", 3_600_000.into()),
        ("x-deduplication-header", "job".into()),
    ]);
    let queue = stage.queue_with("timed", "quorum", arguments);
    let sender = client.sender(&*queue);
    let link = client.receiver(&queue);
    let key = application(map! { "job" => "a" });
    client.publish(sender, &[key.clone(), data("job")]);
    let mut delivery = client.take(link);
    assert_eq!(delivery.bare, encode(&[key, data("job")]));

    for _ in 0..2 {
        let retry = [annotations(delivery.annotations), Raw(delivery.bare)];
        client.publish(sender, &retry);
        client.publish(sender, &retry);
        let properties = stage.get(&queue).properties();
        stage
            .old
            .publish(1, "", name(&queue), &properties, b"again");
        delivery = client.take(link);
        assert_eq!(delivery.body, binary("again"));
    }
}

#[test]
fn the_bare_message_passes_delays_and_histories_byte_for_byte() {
    if differs("delayed-exchange") {
        return;
    }
    let (mut stage, mut client) = begin();
    let delayed = stage.case.exchange("delayed");
    let queue = stage.queue("quorum");
    let arguments = Table::from([("x-delayed-type", "fanout")]);
    stage.old.call(
        1,
        &ExchangeDeclare {
            arguments,
            ..exchange(&delayed, "x-delayed-message")
        },
    );
    stage.old.call(1, &bind(name(&queue), &delayed, ""));
    let began = now_ms();
    let delay = annotations(map! { symbol("x-delay") => 100 });
    passes(
        &mut client,
        &format!("/exchanges/{delayed}"),
        &delay,
        &queue,
    );
    assert!(now_ms() - began >= 295);

    let history = stage.exchange("x-recent-history");
    let late = stage.queue("classic");
    stage.old.call(1, &bind(name(&queue), name(&history), ""));
    passes(&mut client, &history, &of!(header), &queue);
    stage.old.call(1, &bind(name(&late), name(&history), ""));
    let link = client.receiver(&late);
    assert_eq!(
        [link; 3].map(|link| client.take(link).bare),
        bare_messages()
    );
}

/// A queue that messages enter with one protocol and leave with the other.
struct Bridge {
    client: Client,
    stage: Stage,
    queue: String,
}

impl Bridge {
    fn new() -> Self {
        let (mut stage, client) = begin();
        let queue = stage.queue("classic");
        Self {
            client,
            stage,
            queue,
        }
    }

    #[track_caller]
    fn up(&mut self, properties: &Properties, body: &[u8]) -> Delivery {
        self.stage
            .old
            .publish(1, "", name(&self.queue), properties, body);
        let link = self.client.receiver(&self.queue);
        self.client.take(link)
    }

    #[track_caller]
    fn down(&mut self, sections: &[Value]) -> (Properties, Vec<u8>) {
        let link = self.client.sender(&self.queue);
        self.client.publish(link, sections);
        let content = self.stage.get(&self.queue);
        let mut properties = content.properties();
        properties
            .headers
            .get_or_insert_default()
            .0
            .sort_by_key(|header| header.0.clone());
        (properties, content.body)
    }
}

#[test]
fn properties_convert_in_both_directions() {
    let mut bridge = Bridge::new();
    let (user, _) = amqp::credentials();
    let headers = [
        ("CC", Old::Array(vec!["cc".into()])),
        ("plain", 1.into()),
        ("x-extra", 2.into()),
    ];
    let old = Properties {
        content_type: Some("text/plain".into()),
        content_encoding: Some("gzip".into()),
        headers: Some(headers.into()),
        delivery_mode: Some(2),
        priority: Some(3),
        correlation_id: Some("request".into()),
        reply_to: Some("a/b c".into()),
        expiration: Some("600000".into()),
        message_id: Some(URN.into()),
        timestamp: Some(1_700_000_000),
        kind: Some("order".into()),
        user_id: Some(user.clone()),
        app_id: Some("shop".into()),
        cluster_id: None,
    };
    let header = of!(header: durable = true, priority = 3u8, ttl = 600_000u32);
    let properties = of!(properties: message_id = Uuid(UUID), user_id = binary(user), reply_to = "/queues/a%2Fb%20c",
        correlation_id = "request", content_type = symbol("text/plain"), content_encoding = symbol("gzip"),
        creation_time = Timestamp(1_700_000_000_000), group_id = "shop");
    let got = bridge.up(&old, b"body");
    got.header.has(&header);
    assert_eq!(
        (&got.properties, &got.application),
        (&properties, &map! { "plain" => 1 })
    );
    let expected = map! {
        symbol("x-basic-type") => "order", symbol("x-cc") => List(vec!["cc".into()]), symbol("x-extra") => 2,
        symbol("x-exchange") => "", symbol("x-routing-key") => name(&bridge.queue),
    };
    assert_eq!((&got.annotations, &got.body), (&expected, &binary("body")));
    let properties =
        properties.with(of!(properties: to = "lost", subject = "lost", group_sequence = 1u32));
    let message = [
        header,
        annotations(expected),
        properties,
        application(got.application),
        data("bo"),
        data("dy"),
    ];
    assert_eq!(bridge.down(&message), (old, b"body".into()));
    let empty = bridge.up(&Properties::default(), b"");
    assert_eq!(
        (empty.header["durable"].is_true(), empty.body),
        (false, binary(""))
    );
}

#[test]
fn what_does_not_fit_a_short_string_becomes_a_header_or_is_left_out() {
    let mut bridge = Bridge::new();
    let long = "x".repeat(256);
    let (got, _) = bridge.down(&[
        of!(properties: message_id = 42u64, reply_to = "elsewhere"),
        data(""),
    ]);
    assert_eq!(
        (got.message_id, got.reply_to),
        (Some("42".into()), Some("elsewhere".into()))
    );
    assert_eq!(got.delivery_mode, None);
    let properties = of!(properties: message_id = binary([255]), correlation_id = &long, reply_to = &long,
        group_id = &long);
    let (got, _) = bridge.down(&[properties, application(map! { &long => 1 }), data("")]);
    assert_eq!(
        [got.message_id, got.correlation_id, got.reply_to, got.app_id],
        [const { None }; 4]
    );
    let headers = [
        ("x-correlation-id", long.as_str().into()),
        ("x-message-id", Old::Bytes(vec![255])),
    ];
    assert_eq!(got.headers, Some(headers.into()));
}

#[test]
fn values_convert_in_both_directions() {
    let mut bridge = Bridge::new();
    let both: [(Old, Value); _] = [
        (true.into(), true.into()),
        (Old::I8(-1), Value::I8(-1)),
        (Old::U8(200), 200u8.into()),
        (Old::I16(-2), Value::I16(-2)),
        (Old::U16(2), 2u16.into()),
        (Old::I32(-3), Value::I32(-3)),
        (Old::U32(3), 3u32.into()),
        (Old::I64(-4), Value::I64(-4)),
        (Old::F32(0.5), 0.5f32.into()),
        (Old::F64(1.5), 1.5.into()),
        (Old::Timestamp(7), Timestamp(7_000)),
        ("ü".into(), "ü".into()),
        (Old::Text(vec![255]), binary([255])),
        (Old::Text(vec![0]), binary([0])),
        (Old::Text(vec![b'x'; 4_097]), binary([b'x'; 4_097])),
        (Old::Void, Null),
        (Old::Array(vec![1.into()]), List(vec![1.into()])),
        (Table::from([("k", 1)]).into(), map! { symbol("k") => 1 }),
    ];
    for (old, new) in both.iter().chain(&[
        (Old::Bytes(vec![1]), binary([1])),
        (Old::UpperI64(5), 5i64.into()),
    ]) {
        let headers = Some(Table::from([("v", old.clone()), ("x-v", old.clone())]));
        let got = bridge.up(
            &Properties {
                headers,
                ..Properties::default()
            },
            b"",
        );
        got.annotations["x-v"].has(new);
        got.application["v"].has(if matches!(new, List(_) | Value::Map(_)) {
            &Null
        } else {
            new
        });
    }
    let down = [
        (Old::I64(5), 5u64.into()),
        ("s".into(), symbol("s")),
        (Old::Array(vec![1.into()]), Array(vec![1.into()])),
    ];
    for (old, new) in both.into_iter().chain(down) {
        let (got, _) = bridge.down(&[annotations(map! { symbol("x-v") => new }), data("")]);
        assert_eq!(got.headers, Some(Table::from([("x-v", old)])));
    }
}

#[test]
fn a_value_that_the_other_protocol_lacks_is_left_out() {
    if differs("amqp10-unconvertible") {
        return;
    }
    let mut bridge = Bridge::new();
    let lacking = map! { "char" => Raw(b"\x73\0\0\0x".into()), "uuid" => Uuid(UUID), "nan" => f64::NAN, "kept" => 1 };
    let long = of!(properties: content_type = symbol(&"x".repeat(256)));
    let (got, _) = bridge.down(&[long, application(lacking), data("")]);
    assert_eq!(got.content_type, None);
    assert_eq!(got.headers, Some(Table::from([("kept", 1)])));
    let headers = Some(Table::from([
        ("decimal", Old::Decimal(1, 15)),
        ("kept", 1.into()),
    ]));
    let got = bridge.up(
        &Properties {
            headers,
            ..Properties::default()
        },
        b"",
    );
    assert_eq!(got.application, map! { "kept" => 1 });
}

#[test]
fn a_body_that_is_not_data_crosses_encoded() {
    let mut bridge = Bridge::new();
    for section in [
        &b"\x00\x53\x77\xa1\x02hi"[..],
        b"\x00\x53\x76\xc0\x02\x01\x41",
    ] {
        let (properties, body) = bridge.down(&[Raw(section.into())]);
        assert_eq!(
            (properties.kind.as_deref(), &body[..]),
            (Some("amqp-1.0"), section)
        );
        let got = bridge.up(&properties, &body);
        assert_eq!(
            described(u64::from(section[2]), got.body),
            Value::take(&mut &body[..])
        );
    }
}

#[test]
fn deaths_are_shown_in_the_consumers_protocol() {
    let (mut stage, mut client) = begin();
    let (queue, dead) = stage.mortal("quorum", Table::default());
    let sender = client.sender(&queue);
    client.publish(sender, &[of!(header: ttl = 1u32), data("")]);
    let headers = stage.get(&dead).properties().headers.unwrap_or_default();
    let Some(Old::Array(deaths)) = headers.get("x-death") else {
        panic!("{headers:?}")
    };
    let [Old::Table(death)] = &deaths[..] else {
        panic!("{deaths:?}")
    };
    assert_eq!(death.get("reason"), Some(&"expired".into()));
    assert_eq!(death.get("original-expiration"), Some(&"1".into()));
    assert_eq!(headers.get("x-opt-deaths"), None);

    let expiration = Some("1".into());
    stage.old.publish(
        1,
        "",
        name(&queue),
        &Properties {
            expiration,
            ..Properties::default()
        },
        b"",
    );
    let link = client.receiver(&dead);
    let got = client.take(link).annotations;
    got["x-opt-deaths"].items()[0]
        .has(map! { symbol("reason") => symbol("expired"), symbol("ttl") => 1u32 });
    got["x-death"].has(Null);
}

/// Attaches a link for direct replies, and returns it with its address.
fn replies(client: &mut Client) -> (u32, String) {
    let source = of!(source: dynamic = true, expiry_policy = symbol("link-detach"),
        capabilities = Array(vec![symbol("rabbitmq:volatile-queue")]));
    let (link, answer) =
        client.attach(from(Null).with(of!(attach: source = source, snd_settle_mode = 1u8)));
    let address = answer["source"]["address"].text();
    assert!(
        address.starts_with("/queues/amq.rabbitmq.reply-to."),
        "{address}"
    );
    (link, address.into())
}

#[test]
fn a_direct_reply_needs_credit_and_arrives_byte_for_byte() {
    let mut requester = connect(0);
    let mut responder = connect(1);
    let (link, address) = replies(&mut requester);
    let sender = responder.sender(&address);
    for bare in bare_messages() {
        requester.grant(link, 1);
        responder.publish(sender, &[Raw(bare.clone())]);
        let got = requester.receive(link);
        assert_eq!((got.transfer["settled"].is_true(), got.bare), (true, bare));
    }
    // Replies keep their order, so the first has been dropped when the second arrives.
    let (other, other_address) = replies(&mut requester);
    requester.grant(other, 1);
    responder.publish(sender, &[data("dropped")]);
    responder.fill(&other_address, &["second"]);
    requester.receive(other).body.has(binary("second"));
    assert!(requester.drain(link, 5).is_empty());
    requester.detach(link);
    refused(&mut requester, to(address)).has_error("not-found", "");
}

#[test]
fn requests_and_direct_replies_cross_protocols() {
    let (mut stage, _) = begin();
    let mut client = connect(1);
    let queue = stage.queue("classic");
    let (link, address) = replies(&mut client);
    let anonymous = client.sender(Null);
    client.grant(link, 1);
    let request = of!(properties: message_id = Uuid(UUID), to = &queue, reply_to = address);
    client.publish(anonymous, &[request, data("ping")]);
    let request = stage.get(&queue).properties();
    let mut properties = Properties {
        correlation_id: request.message_id,
        ..Properties::default()
    };
    stage.old.publish(
        1,
        "",
        &request.reply_to.unwrap_or_default(),
        &properties,
        b"pong",
    );
    let got = client.receive(link);
    assert_eq!(
        (&got.properties["correlation_id"], got.body.text()),
        (&Uuid(UUID), "pong")
    );

    stage.old.call(
        1,
        &BasicConsume {
            no_ack: true,
            ..consume("amq.rabbitmq.reply-to", "")
        },
    );
    properties.reply_to = Some("amq.rabbitmq.reply-to".into());
    stage.old.publish(1, "", name(&queue), &properties, b"ping");
    let link = client.receiver(&queue);
    let request = client.take(link).properties;
    let reply =
        of!(properties: to = &request["reply_to"], correlation_id = &request["correlation_id"]);
    client.publish(anonymous, &[reply, data("pong")]);
    let got = stage.old.delivery(1).content;
    assert_eq!(
        (got.properties().correlation_id, got.text()),
        (Some(URN.into()), "pong".into())
    );
}
