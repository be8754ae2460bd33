//! Link credit, what a delivery carries, and what the client's outcomes do.

use super::*;
use crate::case::{counts, until_ready};

#[test]
fn credit_counts_deliveries_and_a_flow_replaces_it() {
    for kind in ["classic", "quorum", "stream"] {
        let (mut stage, mut client) = begin();
        let queue = stage.queue(kind);
        let link = client.receiver(&queue);
        assert!(client.drain(link, 10).is_empty());
        assert!(client.grant(link, 9).is_empty() && client.grant(link, 2).is_empty());
        client.fill(&queue, &["1", "2", "3", "4", "5", "6"]);
        for body in ["1", "2"] {
            let delivery = client.receive(link);
            delivery.body.has(binary(body));
            client.settle(&delivery, of!(accepted));
        }
        // Settling gives no credit, and neither does a flow that crossed the deliveries.
        client.flow(
            of!(flow: handle = link, delivery_count = 10u32, link_credit = 1u32, echo = true),
        );
        let flow =
            client.expect(of!(flow: handle = link, delivery_count = 12u32, link_credit = 0u32));
        assert!(
            kind == "stream" || flow["available"] == 4u32.into(),
            "{flow:?}"
        );
        client.flow(of!(flow: handle = link, delivery_count = 10u32, link_credit = 3u32));
        client.receive(link).body.has(binary("3"));
        assert!(client.grant(link, 0).is_empty(), "{kind}");
        assert_eq!(texts(&client.drain(link, 1)), ["4"], "{kind}");
        assert_eq!(texts(&client.drain(link, 1_000)), ["5", "6"], "{kind}");
        client.fill(&queue, &["7"]);
        assert!(client.grant(link, 0).is_empty(), "{kind}");
        client.take(link).body.has(binary("7"));
    }
}

#[test]
fn the_delivery_count_wraps() {
    let (mut stage, mut client) = begin();
    let queue = stage.queue("quorum");
    let link = client.receiver(&queue);
    for _ in 0..5 {
        client.fill(&queue, &["one"]);
        assert_eq!(texts(&client.drain(link, 1 << 30)), ["one"]);
    }
}

#[test]
fn a_drain_takes_a_whole_backlog() {
    let (mut stage, mut client) = begin();
    let queue = stage.queue("quorum");
    let body = "x".repeat(10_000);
    crate::case::fill(&mut stage.old, name(&queue), &[body.as_str(); 600]);
    let link = client.receiver(&queue);
    assert_eq!(client.drain(link, 1_000).len(), 600);
}

#[test]
fn a_delivery_has_the_publishers_header_and_annotations() {
    for kind in KINDS {
        let (mut stage, mut client) = begin();
        let queue = stage.queue(kind);
        let sender = client.sender(&queue);
        let link = client.receiver(&queue);
        let header = of!(header: durable = true, priority = 7u8, ttl = 600_000u32);
        let given =
            annotations(map! { symbol("x-mine") => Uuid(7), symbol("x-exchange") => "forged" });
        let next_hop = described(0x71u64, map! { symbol("x-hop") => 1 });
        client.publish(sender, &[header.clone(), next_hop, given, data("")]);
        let got = client.take(link);
        got.transfer
            .has(of!(transfer: delivery_id = 0u32, message_format = 0u32, settled = false));
        assert!(matches!(&got.transfer["delivery_tag"], Value::Binary(tag) if tag.len() == 4));
        got.header.has(header);
        assert_eq!(got.history(), (true, 0));
        let expected = map! { symbol("x-mine") => Uuid(7), symbol("x-exchange") => "",
        symbol("x-routing-key") => name(&queue) };
        assert_eq!(got.annotations, expected);
        client.publish(sender, &[data("")]);
        client
            .take(link)
            .header
            .has(of!(header: durable = false, priority = Null, ttl = Null));
    }
}

#[test]
fn a_settled_link_removes_what_it_delivers() {
    for kind in KINDS {
        let (mut stage, mut client) = begin();
        let queue = stage.queue(kind);
        client.fill(&queue, &["taken", "left"]);
        let (link, _) = client.attach(from(&queue).with(of!(attach: snd_settle_mode = 1u8)));
        client.take(link).transfer["settled"].has(true);
        client.detach(link);
        let link = client.receiver(&queue);
        assert_eq!(texts(&client.drain(link, 9)), ["left"]);
    }
}

#[test]
fn a_settled_link_that_ends_does_not_return_what_its_client_has_yet_to_read() {
    for last in [of!(detach: handle = 0u32, closed = true), of!(end)] {
        let (mut stage, mut client) = begin();
        // More than a socket takes, and less than makes the broker stop reading.
        let queue = stage.queue("classic");
        let body = "x".repeat(100_000);
        crate::case::fill(&mut stage.old, name(&queue), &[body.as_str(); 41]);
        let (link, _) = client.attach(from(&queue).with(of!(attach: snd_settle_mode = 1u8)));
        client.flow(of!(flow: handle = link, link_credit = 41u32));
        until_ready(&mut stage.old, 1, name(&queue), 0);
        client.send(last.clone());
        let mut ended = || {
            stage.old.until("the consumer ends", |old| {
                let (ready, consumers) = counts(old, 1, name(&queue));
                (consumers == 0).then_some(ready)
            })
        };
        if !differs("amqp10-detach-unread") {
            ended();
        }
        client.expect(last);
        let left = ended();
        assert!(client.buffered("transfer") + left as usize <= 41, "{left}");
    }
}

#[test]
fn a_detach_returns_what_waits_for_the_clients_window() {
    for mode in [0u8, 1] {
        let (mut stage, mut client) = begin();
        let queue = stage.queue("quorum");
        client.fill(&queue, &["1", "2"]);
        client.window = 0;
        let (link, _) = client.attach(from(&queue).with(of!(attach: snd_settle_mode = mode)));
        client.flow(of!(flow: handle = link, link_credit = 2u32));
        until_ready(&mut stage.old, 1, name(&queue), 0);
        client.detach(link);
        client.window = 9;
        let link = client.receiver(&queue);
        let back = if mode == 1 && differs("amqp10-unsent") {
            ""
        } else {
            "12"
        };
        assert_eq!(texts(&client.drain(link, 9)).concat(), back, "{mode}");
    }
}

#[test]
fn only_failed_deliveries_count_against_the_delivery_limit() {
    let (mut stage, mut client) = begin();
    let (queue, dead) = stage.mortal("quorum", Table::from([("x-delivery-limit", 1)]));
    client.fill(&queue, &["job"]);
    let link = client.receiver(&queue);
    let dead = client.receiver(&dead);
    let mut got = client.take(link);
    let failed = of!(modified: delivery_failed = true);
    let outcomes = [
        (of!(released), 0),
        (of!(modified), 0),
        (failed.clone(), 1),
        (of!(released), 1),
    ];
    for (acquired, (outcome, failures)) in (1i64..).zip(outcomes) {
        client.settle(&got, outcome);
        got = client.take(link);
        assert_eq!(got.history(), (false, failures));
        got.annotations["x-acquired-count"].has(acquired);
    }
    got.annotations["x-delivery-count"].has(1i64);
    client.settle(&got, failed);
    let got = client.take(dead);
    got.annotations["x-first-death-reason"].has("delivery_limit");
    assert_eq!(got.history(), (false, 2));
}

#[test]
fn a_rejected_or_undeliverable_message_is_dead_lettered() {
    for kind in KINDS {
        let (mut stage, mut client) = begin();
        let (queue, dead) = stage.mortal(kind, Table::default());
        let sender = client.sender(&queue);
        let link = client.receiver(&queue);
        let dead = client.receiver(&dead);
        for (outcome, failures) in [
            (of!(rejected), 1),
            (of!(modified: undeliverable_here = true), 0),
            (
                of!(modified: undeliverable_here = true, delivery_failed = true),
                1,
            ),
        ] {
            client.publish(sender, &[of!(header: ttl = 600_000u32), data("")]);
            let got = client.take(link);
            client.settle(&got, outcome);
            let got = client.take(dead);
            got.header
                .has(of!(header: ttl = Null, first_acquirer = false));
            assert!(
                kind == "classic" || got.history().1 == failures,
                "{failures}: {got:?}"
            );
            for (key, value) in [
                ("reason", "rejected"),
                ("queue", name(&queue)),
                ("exchange", ""),
            ] {
                got.annotations[&format!("x-first-death-{key}")].has(value);
                got.annotations[&format!("x-last-death-{key}")].has(value);
            }
            let deaths = &got.annotations["x-opt-deaths"];
            let time = &deaths.items()[0]["first-time"];
            assert!(
                matches!(time, Timestamp(ms) if (now_ms() - ms).abs() < 60_000),
                "{time:?}"
            );
            deaths.has(Array(vec![map! {
                symbol("queue") => name(&queue), symbol("reason") => symbol("rejected"), symbol("count") => 1u64,
                symbol("first-time") => time, symbol("last-time") => time, symbol("ttl") => 600_000u32,
                symbol("exchange") => "", symbol("routing-keys") => Array(vec![name(&queue).into()]),
            }]));
        }
    }
}

#[test]
fn modified_annotations_stay_with_the_message_and_route_its_dead_letter() {
    let (mut stage, mut client) = begin();
    let exchange = stage.exchange("headers");
    let dead = stage.queue("classic");
    let mut binding = bind(name(&dead), name(&exchange), "");
    binding.arguments = Table::from([("x-match", "all-with-x"), ("x-opt-b", "last")]);
    stage.old.call(1, &binding);
    let queue = stage.queue_with(
        "q",
        "quorum",
        Table::from([("x-dead-letter-exchange", name(&exchange))]),
    );
    let sender = client.sender(&queue);
    let link = client.receiver(&queue);
    let dead = client.receiver(&dead);
    let a = &symbol("x-opt-a");
    let b = &symbol("x-opt-b");
    client.publish(sender, &[annotations(map! { a => 0 }), data("")]);
    let got = client.take(link);
    client.settle(
        &got,
        of!(modified: message_annotations = map! { a => "new", b => 2i64 }),
    );
    let got = client.take(link);
    got.annotations.has(map! { a => "new", b => 2i64 });
    client.settle(
        &got,
        of!(modified: undeliverable_here = true, message_annotations = map! { b => "last" }),
    );
    client
        .take(dead)
        .annotations
        .has(map! { a => "new", b => "last" });
}

#[test]
fn a_modified_message_rests_until_its_delivery_time() {
    let (mut stage, mut client) = begin();
    let queue = stage.queue("quorum");
    client.fill(&queue, &["much later", "soon"]);
    let link = client.receiver(&queue);
    let both = client.drain(link, 2);
    let due = now_ms() + 300;
    for (got, time) in both.iter().zip([due + 3_600_000, due]) {
        let time = map! { symbol("x-opt-delivery-time") => Timestamp(time) };
        client.settle(got, of!(modified: message_annotations = time));
    }
    client.take(link).body.has(binary("soon"));
    assert!(now_ms() >= due - 5);
}

#[test]
fn a_range_settles_deliveries_of_several_links_and_skips_the_settled() {
    let (mut stage, mut client) = begin();
    let links = KINDS.map(|kind| {
        let queue = stage.queue(kind);
        client.fill(&queue, &["1", "2", "3"]);
        client.receiver(&queue)
    });
    let got = [0, 1, 0, 1, 0, 1].map(|at| client.take(links[at]));
    assert_eq!(got.each_ref().map(|got| got.id), [0, 1, 2, 3, 4, 5]);
    client.settle(&got[2], of!(accepted));
    client.send(of!(disposition: role = true, first = 1u32, last = 4u32, settled = false, state = of!(released)));
    client.expect(of!(disposition: role = false, first = 1u32, last = 4u32, settled = true));
    assert_eq!(
        texts(&[0, 1, 1].map(|at| client.take(links[at]))),
        ["3", "1", "2"]
    );
    assert!(links.iter().all(|link| client.drain(*link, 9).is_empty()));
}

#[test]
fn a_bad_outcome_ends_the_session_and_a_missing_one_releases() {
    let (mut stage, mut client) = begin();
    let queue = stage.queue("quorum");
    client.fill(&queue, &["job"]);
    let reserved = of!(modified: message_annotations = map! { symbol("reserved") => 1 });
    for (outcome, condition) in [
        (Null, "invalid-field"),
        (
            of!(received: section_number = 0u32, section_offset = 0u64),
            "invalid-field",
        ),
        (
            reserved,
            ours_or_stock("amqp10-bad-input", "invalid-field", "internal-error"),
        ),
    ] {
        let link = client.receiver(&queue);
        let got = client.take(link);
        client.settle(&got, outcome.clone());
        if outcome == Null && !differs("amqp10-no-outcome") {
            assert_eq!(client.take(link).history(), (false, 0));
            client.detach(link);
        } else {
            client.ended().has_error(condition, "");
        }
    }
}

#[test]
fn unsettled_deliveries_go_back_and_count_as_failed_unless_the_link_is_detached() {
    let (mut stage, mut client) = begin();
    let queue = stage.queue("quorum");
    client.fill(&queue, &["job"]);
    let mut history = (true, 0);
    for (last, failures) in [
        (of!(detach: handle = 0u32, closed = true), 0),
        (of!(end), 1),
        (of!(close), 2),
    ] {
        let mut client = connect(0);
        let link = client.receiver(&queue);
        assert_eq!(client.take(link).history(), history);
        client.send(last.clone());
        client.expect(last)["error"].has(Null);
        until_ready(&mut stage.old, 1, name(&queue), 1);
        history = (false, failures);
    }
    let link = client.receiver(&queue);
    assert_eq!(client.take(link).history(), history);
}

#[test]
fn the_link_with_the_highest_priority_is_served_while_it_has_credit() {
    for kind in KINDS {
        let (mut stage, mut client) = begin();
        let queue = stage.queue(kind);
        let [low, high] = [0, 5].map(|priority| {
            let properties = map! { symbol("rabbitmq:priority") => priority };
            let (link, _) = client.attach(from(&queue).with(of!(attach: properties = properties)));
            client.grant(link, 2);
            link
        });
        client.fill(&queue, &["1", "2", "3"]);
        assert_eq!(
            texts(&[high, high, low].map(|link| client.receive(link))),
            ["1", "2", "3"]
        );
    }
}

#[test]
fn a_single_active_consumer_is_told_whether_it_is_active() {
    let (mut stage, mut client) = begin();
    let queue = stage.queue_with(
        "q",
        "quorum",
        Table::from([("x-single-active-consumer", true)]),
    );
    let state = |is_active: bool| map! { symbol("rabbitmq:active") => is_active };
    let [first, second] = [true, false].map(|is_active| {
        let link = client.receiver(&queue);
        client.flow(of!(flow: handle = link, link_credit = 5u32));
        client.expect(of!(flow: handle = link, properties = state(is_active)));
        link
    });
    client.fill(&queue, &["job"]);
    client.receive(first);
    assert!(client.drain(second, 5).is_empty());
    client.detach(first);
    client.expect(of!(flow: handle = second, properties = state(true)));
    client.take(second).body.has(binary("job"));
}

#[test]
fn a_delivery_that_times_out_is_released_and_its_link_stays() {
    let (mut stage, mut client) = begin();
    let queue = stage.queue("quorum");
    client.fill(&queue, &["job"]);
    let properties = map! { symbol("rabbitmq:consumer-timeout") => 200u32 };
    let (slow, _) = client.attach(from(&queue).with(of!(attach: properties = properties)));
    let late = client.take(slow);
    client.expect(
        of!(disposition: role = false, first = late.id, settled = false, state = of!(released)),
    );
    let other = client.receiver(&queue);
    let again = client.take(other);
    assert_eq!(again.history(), (false, 0));
    // The late settlement does not remove the message.
    client.settle(&late, of!(accepted));
    client.settle(&again, of!(released));
    client.take(slow).body.has(binary("job"));
}
