//! Transfers from the client, and their outcomes.

use warren_tests::amqp::method::{ExchangeDelete, QueueBind};

use super::*;
use crate::case::until_ready;

#[test]
fn each_delivery_gets_its_own_outcome_while_links_interleave() {
    for kind in KINDS {
        let (mut stage, mut client) = begin();
        let limit = Table(vec![
            ("x-max-length".into(), 1.into()),
            ("x-overflow".into(), "reject-publish".into()),
        ]);
        let queue = stage.queue(kind);
        let full = stage.queue_with("full", kind, limit);
        let links =
            [&queue, &stage.exchange("fanout"), &full].map(|address| client.sender(address));
        assert!((0..9).any(|_| client.try_publish(links[2], &[data("")]).name() == "rejected"));
        let error = of!(error: condition = symbol("amqp:resource-limit-exceeded"),
            description = format!("queue '{}' exceeded maximum length", name(&full)),
            info = map! { symbol("queue") => name(&full), symbol("reason") => symbol("maxlen") });
        let outcomes = [of!(accepted), of!(released), of!(rejected: error = error)];
        let sent = [0, 0, 1, 0, 2, 2, 1, 1, 0].map(|at| {
            client.deliver(
                of!(transfer: handle = links[at], settled = true),
                &data("").bytes(),
            );
            (client.post(links[at], &[data("")]), at)
        });
        for (id, at) in sent {
            client.outcome(id).has(&outcomes[at]);
        }
        until_ready(&mut stage.old, 1, name(&queue), 8);
    }
}

#[test]
fn credit_is_topped_up_when_half_is_used() {
    let (mut stage, mut client) = begin();
    let queue = stage.queue("quorum");
    let halves = [170 / 2, given(170) / 2];
    for settled in [false, true] {
        let link = client.sender(&queue);
        let mut count = FIRST;
        for half in halves {
            for _ in 0..half {
                client.deliver(
                    of!(transfer: handle = link, settled = settled),
                    &data("").bytes(),
                );
            }
            count = count.wrapping_add(half);
            client
                .expect(of!(flow: handle = link, delivery_count = count, link_credit = given(170)));
        }
    }
    until_ready(&mut stage.old, 1, name(&queue), 2 * (halves[0] + halves[1]));
}

#[test]
fn a_known_outcome_is_sent_before_the_end() {
    let mut client = connect(0);
    let link = client.sender("/exchanges/amq.direct");
    let id = client.post(link, &[data("")]);
    client.send(of!(end));
    client.outcome(id).has(of!(released));
    client.expect(of!(end: error = Null));
}

#[test]
fn a_message_may_span_frames_and_be_aborted() {
    let (mut stage, mut client) = begin();
    let queue = stage.queue("quorum");
    let link = client.sender(&queue);
    let other = client.sender(&queue);
    let receiver = client.receiver(&queue);
    let bytes = data("0123456789".repeat(30_000)).bytes();
    let more = of!(transfer: handle = link, more = true);
    let id = client.deliver(more.clone(), &bytes[..2]);
    client.publish(other, &[data("between")]);
    for part in bytes[2..].chunks(100_000) {
        client.transfer(more.clone().with(of!(transfer: delivery_id = id)), part);
    }
    client.transfer(of!(transfer: handle = link), &[]);
    client.outcome(id).has(of!(accepted));
    client.take(receiver).body.has(binary("between"));
    assert!(client.take(receiver).bare == bytes);
    if !differs("amqp10-aborted") {
        client.deliver(more, &data("aborted").bytes());
        client.transfer(of!(transfer: handle = link, aborted = true), &[]);
        client.publish(link, &[data("next")]);
        assert_eq!(client.take(receiver).bare, data("next").bytes());
    }
}

#[test]
fn a_transfer_that_contradicts_its_delivery_or_link_detaches_the_link() {
    let mut client = connect(0);
    let exchange = "/exchanges/amq.direct";
    let body = data("").bytes();
    for (second, is_refused) in [
        (of!(transfer: delivery_id = 77u32), true),
        (
            of!(transfer: settled = true),
            differs("amqp10-late-settled"),
        ),
    ] {
        let link = client.sender(exchange);
        client.deliver(
            of!(transfer: handle = link, settled = false, more = true),
            &body,
        );
        client.transfer(second.with(of!(transfer: handle = link)), &[]);
        if is_refused {
            client.detached(link).has_error("invalid-field", "");
        } else {
            client.detach(link);
        }
        assert_eq!(client.buffered("disposition"), 0);
    }
    for (mode, transfer) in [
        (0u8, of!(transfer: settled = true)),
        (1, of!(transfer: settled = false)),
    ] {
        let (link, _) = client.attach(to(exchange).with(of!(attach: snd_settle_mode = mode)));
        client.deliver(transfer.with(of!(transfer: handle = link)), &body);
        client.detached(link).has_error("invalid-field", "");
    }
    if !differs("amqp10-bad-input") {
        let link = client.sender(exchange);
        client.transfer(of!(transfer: handle = link), &body);
        client.detached(link).has_error("invalid-field", "");
    }
}

#[test]
fn a_message_over_the_maximum_size_is_refused() {
    let mut client = connect(0);
    let link = client.sender("/exchanges/amq.direct");
    client.deliver(of!(transfer: handle = link, more = true), &[]);
    for part in data(vec![0; 16 << 20]).bytes().chunks(130_000) {
        client.transfer(
            of!(transfer: handle = link, more = part.len() == 130_000),
            part,
        );
    }
    let text = "message size (16777224 bytes) > maximum message size (16777216 bytes)";
    client.ended().has_error("link:message-size-exceeded", text);
}

#[test]
fn a_malformed_message_detaches_the_link() {
    let mut client = connect(0);
    for sections in [
        vec![of!(header)],
        vec![of!(properties), of!(header), data("")],
        vec![data(""), of!(properties)],
        vec![data(""), amqp_value(1)],
        vec![amqp_value(1), amqp_value(2)],
        vec![described(0x78u64, map! {}), data("")],
        vec![annotations(map! { "x-string" => 1 }), data("")],
        vec![annotations(map! { symbol("reserved") => 1 }), data("")],
        vec![application(Raw(b"\xc1\x02\x01\x40".into())), data("")],
        vec![Raw(b"\x00\x53\x75\xa0\x09short".into())],
    ] {
        let link = client.sender("/exchanges/amq.direct");
        client.post(link, &sections);
        client
            .detached(link)
            .has_error("decode-error", "failed to parse message");
    }
}

#[test]
fn the_user_id_must_be_the_login() {
    let mut client = connect(0);
    let (user, _) = amqp::credentials();
    let link = client.sender("/exchanges/amq.direct");
    let by = |user: &str| [of!(properties: user_id = binary(user)), data("")];
    client.try_publish(link, &by(&user)).has(of!(released));
    for other in ["other", ""] {
        let link = client.sender("/exchanges/amq.direct");
        client.post(link, &by(other));
        let text = format!("user_id property set to '{other}' but authenticated user was '{user}'");
        client
            .detached(link)
            .has_error("unauthorized-access", &text);
    }
}

#[test]
fn x_cc_adds_routing_keys() {
    let (mut stage, mut client) = begin();
    let exchange = stage.exchange("direct");
    let queue = stage.queue("classic");
    stage
        .old
        .call(1, &bind(name(&queue), name(&exchange), "second"));
    let link = client.sender(format!("{exchange}/first"));
    let receiver = client.receiver(&queue);
    let keys = List(vec!["second".into(), "third".into()]);
    client.publish(
        link,
        &[annotations(map! { symbol("x-cc") => &keys }), data("")],
    );
    let got = client.take(receiver).annotations;
    got.has(map! { symbol("x-routing-key") => "first", symbol("x-cc") => keys });
    let many = (!differs("amqp10-long-keys")).then(|| List(vec![Raw(b"\xa1\0".into()); 30_000]));
    for bad in many.into_iter().chain(["second".into()]) {
        let link = client.sender(format!("{exchange}/first"));
        let bad = annotations(map! { symbol("x-cc") => bad });
        client
            .try_publish(link, &[bad, data("")])
            .has(of!(released));
        client
            .detached(link)
            .has_error("invalid-field", "bad value for 'x-cc' message-annotation");
    }
}

#[test]
fn a_headers_exchange_matches_application_properties_and_annotations() {
    let (mut stage, mut client) = begin();
    let exchange = stage.exchange("headers");
    let queue = stage.queue("classic");
    for mode in ["all", "all-with-x"] {
        let arguments = Table::from([("x-match", mode), ("mode", mode), ("x-colour", "red")]);
        stage.old.call(
            1,
            &QueueBind {
                arguments,
                ..bind(name(&queue), name(&exchange), "")
            },
        );
    }
    let link = client.sender(exchange);
    for (mode, colour, outcome) in [
        ("all", "blue", "accepted"),
        ("other", "red", "released"),
        ("all-with-x", "red", "accepted"),
        ("all-with-x", "blue", "released"),
    ] {
        let colour = annotations(map! { symbol("x-colour") => colour });
        let message = [colour, application(map! { "mode" => mode }), data("")];
        assert_eq!(
            client.try_publish(link, &message).name(),
            outcome,
            "{message:?}"
        );
    }
}

#[test]
fn the_anonymous_terminus_rejects_a_bad_address_and_lives_on() {
    let mut client = connect(0);
    let link = client.sender(Null);
    let message = |address: Value| [of!(properties: to = address), data("")];
    for (address, condition, text) in [
        (
            Null,
            "precondition-failed",
            "anonymous terminus requires 'to' address to be set",
        ),
        (
            "bare".into(),
            "precondition-failed",
            "bad 'to' address string: bare",
        ),
        (
            "/exchanges/missing".into(),
            "not-found",
            "no exchange 'missing' in vhost '/'",
        ),
    ] {
        client
            .try_publish(link, &message(address))
            .has_error(condition, text);
    }
    client
        .try_publish(link, &message("/queues/missing".into()))
        .has(of!(released));
    let settled = of!(transfer: handle = link, settled = true, delivery_tag = binary("tag"));
    client.deliver(settled, &encode(&message("/exchanges/missing".into())));
    let detach = client.detached(link);
    detach.has_error("not-found", "no exchange 'missing'");
    detach["error"]["info"].has(map! { symbol("delivery-tag") => binary("tag") });
}

#[test]
fn a_message_for_a_deleted_exchange_is_released_before_the_link_is_detached() {
    let (mut stage, mut client) = begin();
    let address = stage.exchange("fanout");
    let link = client.sender(&address);
    let exchange = name(&address).into();
    stage.old.call(
        1,
        &ExchangeDelete {
            exchange,
            ..Default::default()
        },
    );
    client.try_publish(link, &[data("")]).has(of!(released));
    client
        .detached(link)
        .has_error("not-found", &in_exchange(name(&address)));
}
