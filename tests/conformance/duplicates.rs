//! Queues and exchanges with `x-message-deduplication`, which detect duplicates by the header
//! `x-deduplication-header`.

use warren_tests::amqp::method::*;
use warren_tests::amqp::wire::{Properties, Table, Value};
use warren_tests::amqp::{Client, Delivery};

use crate::case::{
    Case, ack, bind, consume, counts, ctl, differs, drain, exchange, prefetch, with,
};

fn keyed(key: impl Into<Value>) -> Properties {
    Properties {
        headers: Some(Table::from([("x-deduplication-header", key.into())])),
        ..Properties::persistent()
    }
}

/// Declares a de-duplicating queue of type `kind`, with a channel in confirm mode. `None` if the
/// broker under test has no de-duplication.
#[track_caller]
fn begin(case: &Case, kind: &str) -> Option<(Client, u16, String)> {
    if differs("deduplication") {
        return None;
    }
    let mut client = Client::connect(0);
    let channel = client.channel();
    let queue = case.queue(kind);
    let arguments = Table::from([("x-message-deduplication", true)]);
    client.call(channel, &with(&queue, kind, arguments));
    client.confirm(channel);
    Some((client, channel, queue))
}

#[test]
fn a_duplicate_of_a_queued_message_is_not_enqueued() {
    let case = Case::new();
    for kind in ["classic", "quorum"] {
        let Some((mut client, channel, queue)) = begin(&case, kind) else {
            return;
        };
        for (key, body) in [("a", "1"), ("a", "2"), ("b", "3"), ("a", "4")] {
            client.publish(channel, "", &queue, &keyed(key), body.as_bytes());
        }
        for (key, body) in [(7, "5"), (7, "6")] {
            client.publish(channel, "", &queue, &keyed(key), body.as_bytes());
        }
        // Messages without the header are never duplicates.
        for body in ["7", "8"] {
            client.publish(
                channel,
                "",
                &queue,
                &Properties::persistent(),
                body.as_bytes(),
            );
        }
        client.confirmed(channel);
        assert_eq!(counts(&mut client, channel, &queue).0, 5, "{kind}");

        // Duplicates are also detected when they are published through another node.
        let mut other = Client::connect(1);
        let second = other.channel();
        other.confirm(second);
        other.publish(second, "", &queue, &keyed("b"), b"9");
        other.confirmed(second);
        other.close();
        assert_eq!(
            drain(&mut client, channel, &queue),
            ["1", "3", "5", "7", "8"],
            "{kind}"
        );
        client.close();
    }
}

#[test]
fn a_deduplication_key_can_be_used_again_once_its_message_is_gone() {
    let case = Case::new();
    for kind in ["classic", "quorum"] {
        let Some((mut client, channel, queue)) = begin(&case, kind) else {
            return;
        };
        let publish = |client: &mut Client, body: &str| {
            client.publish(channel, "", &queue, &keyed("a"), body.as_bytes());
            client.confirmed(channel);
        };
        publish(&mut client, "1");
        let (held, _) = client.get(channel, &queue, false).expect("a message");
        publish(&mut client, "2");
        assert_eq!(
            counts(&mut client, channel, &queue).0,
            0,
            "{kind}: it is still held"
        );
        client.send(channel, &ack(held.tag));
        publish(&mut client, "3");
        assert_eq!(drain(&mut client, channel, &queue), ["3"], "{kind}");
        publish(&mut client, "4");
        let purge = QueuePurge {
            queue: queue.clone(),
            ..Default::default()
        };
        assert_eq!(client.call(channel, &purge).messages, 1);
        publish(&mut client, "5");
        assert_eq!(drain(&mut client, channel, &queue), ["5"], "{kind}");
        client.close();
    }
}

fn for_an_hour() -> Table {
    Table::from([
        ("x-message-deduplication", Value::from(true)),
        ("x-cache-ttl", 3_600_000.into()),
    ])
}

#[test]
fn with_a_time_a_repeat_is_dropped_after_the_first_has_left_but_its_dead_letter_is_not() {
    let case = Case::new();
    let Some((mut client, channel, _)) = begin(&case, "classic") else {
        return;
    };
    let queue = case.queue("timed");
    let mut arguments = for_an_hour();
    arguments
        .0
        .push(("x-dead-letter-exchange".into(), "".into()));
    client.call(channel, &with(&queue, "quorum", arguments));
    client.publish(channel, "", &queue, &keyed("a"), b"first");
    client.confirmed(channel);
    let (first, _) = client.get(channel, &queue, false).expect("a message");
    client.send(
        channel,
        &BasicReject {
            delivery_tag: first.tag,
            requeue: false,
        },
    );
    assert_eq!(
        client
            .until("it comes back", |client| client.get(channel, &queue, true))
            .0
            .text(),
        "first"
    );

    // Nor is one that a client brings back, or one with an empty key.
    let mut dead = keyed("a");
    dead.headers
        .iter_mut()
        .for_each(|headers| headers.0.push(("x-death".into(), Value::Array(Vec::new()))));
    for properties in [dead, keyed(""), keyed("")] {
        client.publish(channel, "", &queue, &properties, b"kept");
    }
    client.confirmed(channel);
    assert_eq!(drain(&mut client, channel, &queue), ["kept"; 3]);

    let mut brief = keyed("b");
    brief
        .headers
        .iter_mut()
        .for_each(|headers| headers.0.push(("x-cache-ttl".into(), 1.into())));
    let mut copies = Vec::new();
    client.until("a message's own time ends", |client| {
        client.publish(channel, "", &queue, &keyed("a"), b"repeat");
        client.publish(channel, "", &queue, &brief, b"brief");
        client.confirmed(channel);
        copies.extend(drain(client, channel, &queue));
        (copies.len() > 1).then_some(())
    });
    assert_eq!(copies, ["brief", "brief"]);
    client.close();
}

#[test]
fn an_exchange_drops_a_repeat_only_for_the_queues_that_have_the_first_copy() {
    let case = Case::new();
    let Some((mut client, channel, _)) = begin(&case, "classic") else {
        return;
    };
    for (kind, arguments) in [
        (
            "x-message-deduplication",
            Table::from([("x-cache-size", "9")]),
        ),
        ("topic", for_an_hour()),
    ] {
        let [front, once] =
            ["front", "once"].map(|label| case.exchange(&format!("{label}-{kind}")));
        let [early, late, beside] = ["early", "late", "beside"]
            .map(|label| case.declared(&mut client, channel, &format!("{label}-{kind}")));
        client.call(channel, &exchange(&front, "fanout"));
        client.call(
            channel,
            &ExchangeDeclare {
                arguments,
                ..exchange(&once, kind)
            },
        );
        client.call(
            channel,
            &ExchangeBind {
                destination: once.clone(),
                source: front.clone(),
                ..Default::default()
            },
        );
        client.call(channel, &bind(&beside, &front, ""));
        for (queue, body) in [(&early, "1"), (&late, "2")] {
            client.call(channel, &bind(queue, &once, "#"));
            client.publish(channel, &front, "", &keyed("a"), body.as_bytes());
        }
        client.publish(channel, &once, "", &keyed("a"), b"3");
        client.confirmed(channel);
        let (delivery, _) = client.get(channel, &early, true).expect("the first copy");
        assert_eq!(
            without_mark(&delivery),
            keyed("a"),
            "the exchange adds only its mark"
        );
        let (delivery, _) = client.get(channel, &beside, true).expect("the first copy");
        assert_eq!(delivery.content.properties(), keyed("a"));
        let left = [early, late, beside].map(|queue| drain(&mut client, channel, &queue).concat());
        assert_eq!(left, ["", "2", "2"], "{kind}");
    }
    client.close();
}

/// The properties of a delivery, which must have a mark, without it.
#[track_caller]
fn without_mark(delivery: &Delivery) -> Properties {
    let mut properties = delivery.content.properties();
    let headers = properties.headers.as_mut().expect("headers");
    assert!(headers.get("delivery-mark").is_some(), "{headers:?}");
    headers.0.retain(|(name, _)| name != "delivery-mark");
    properties
}

/// Waits for a message of `queue`, and leaves it unsettled.
#[track_caller]
fn next(client: &mut Client, channel: u16, queue: &str) -> Delivery {
    client
        .until("a message", |client| client.get(channel, queue, false))
        .0
}

#[test]
fn a_retry_is_no_repeat_and_counts_once_although_two_workers_publish_it() {
    let case = Case::new();
    let Some((mut client, channel, untimed)) = begin(&case, "classic") else {
        return;
    };
    let timed = case.queue("timed");
    client.call(channel, &with(&timed, "quorum", for_an_hour()));
    for queue in [untimed, timed] {
        client.publish(channel, "", &queue, &keyed("a"), b"job");
        client.confirmed(channel);
        for _ in 0..3 {
            // The first worker publishes its retry, and dies before it acknowledges.
            let mut dying = Client::connect(1);
            let other = dying.channel();
            dying.confirm(other);
            dying.call(other, &prefetch(1));
            dying.call(other, &consume(&queue, "worker"));
            let first = dying.delivery(other);
            assert_eq!(without_mark(&first), keyed("a"));
            dying.publish(other, "", &queue, &first.content.properties(), b"retry");
            dying.confirmed(other);
            dying.close();

            client.until("the job is back beside its retry", |client| {
                (counts(client, channel, &queue).0 == 2).then_some(())
            });
            let again = next(&mut client, channel, &queue);
            client.publish(channel, "", &queue, &again.content.properties(), b"twice");
            client.send(channel, &ack(again.tag));
            client.publish(channel, "", &queue, &keyed("a"), b"repeat");
            client.confirmed(channel);
        }
        assert_eq!(drain(&mut client, channel, &queue), ["retry"]);
        let findings = ctl(&format!("explain_queue {queue}"));
        assert!(
            findings.contains("6 messages are gone because de-duplication"),
            "{findings}"
        );
    }
    client.close();
}

#[test]
fn a_retry_from_a_deleted_queue_is_not_that_of_a_message_of_its_successor() {
    let case = Case::new();
    let Some((mut client, channel, _)) = begin(&case, "classic") else {
        return;
    };
    let queue = case.queue("timed");
    let mut retries = Vec::new();
    for _ in 0..2 {
        let delete = QueueDelete {
            queue: queue.clone(),
            ..Default::default()
        };
        client.call(channel, &delete);
        client.call(channel, &with(&queue, "quorum", for_an_hour()));
        client.publish(channel, "", &queue, &keyed("a"), b"job");
        client.confirmed(channel);
        let (delivery, _) = client.get(channel, &queue, true).expect("the job");
        retries.push(delivery.content.properties());
    }
    for retry in &retries {
        client.publish(channel, "", &queue, retry, b"retry");
    }
    client.confirmed(channel);
    assert_eq!(drain(&mut client, channel, &queue), ["retry"; 2]);
    client.close();
}

#[test]
fn a_retry_passes_a_delayed_exchange_that_de_duplicates_and_the_queues_behind_it() {
    let case = Case::new();
    let Some((mut client, channel, _)) = begin(&case, "classic") else {
        return;
    };
    for (label, queue_arguments) in [("plain", Table::default()), ("timed", for_an_hour())] {
        let delayed = case.exchange(label);
        let mut arguments = for_an_hour();
        arguments.0.push(("x-delayed-type".into(), "fanout".into()));
        let declare = ExchangeDeclare {
            arguments,
            ..exchange(&delayed, "x-delayed-message")
        };
        client.call(channel, &declare);
        let queue = case.queue(label);
        client.call(channel, &with(&queue, "quorum", queue_arguments));
        client.call(channel, &bind(&queue, &delayed, ""));

        let mut properties = keyed("a");
        for body in ["job", "first retry", "second retry"] {
            let headers = properties.headers.as_mut().expect("headers");
            headers.0.retain(|(name, _)| name != "x-delay");
            headers.0.push(("x-delay".into(), 1.into()));
            for _ in 0..2 {
                client.publish(channel, &delayed, "", &properties, body.as_bytes());
            }
            client.confirmed(channel);
            let delivery = next(&mut client, channel, &queue);
            assert_eq!(delivery.text(), body, "{label}");
            client.send(channel, &ack(delivery.tag));
            properties = delivery.content.properties();
        }
    }
    client.close();
}

#[test]
fn an_invalid_time_or_size_is_refused() {
    let case = Case::new();
    let Some((mut client, ..)) = begin(&case, "classic") else {
        return;
    };
    let channel = client.channel();
    let closed = client.refused(
        channel,
        &with(
            &case.queue("timed"),
            "classic",
            Table::from([("x-cache-ttl", 1_000)]),
        ),
    );
    assert!(
        closed.code == 406 && closed.text.ends_with("it needs x-message-deduplication"),
        "{closed:?}"
    );
    let channel = client.channel();
    let arguments = Table::from([("x-cache-size", "many")]);
    let closed = client.refused(
        channel,
        &ExchangeDeclare {
            arguments,
            ..exchange(&case.exchange("once"), "x-message-deduplication")
        },
    );
    assert!(
        closed.code == 406 && closed.text.contains("'x-cache-size'"),
        "{closed:?}"
    );
    client.close();
}
