//! Queues with a rate limit. The machine's own tests have the rules in detail.

use std::time::{Duration, Instant};

use warren_tests::amqp::Client;
use warren_tests::amqp::method::*;
use warren_tests::amqp::wire::{Properties, Table, Value};

use crate::case::{Case, consume, ctl, differs, exclusive, since, with};

const QUEUE_RATE: &str = "x-delivery-rate";
const KEY_RATE: &str = "x-message-group-rate";

/// A client with a channel in confirm mode. `None` if the broker under test has no rate limits.
fn begin() -> Option<(Client, u16)> {
    if differs("rate-limits") {
        return None;
    }
    let mut client = Client::connect(0);
    let channel = client.channel();
    client.confirm(channel);
    Some((client, channel))
}

#[test]
fn consumers_share_the_rate_of_their_queue() {
    let case = Case::new();
    let Some((mut client, channel)) = begin() else {
        return;
    };
    for kind in ["classic", "quorum", "exclusive"] {
        let queue = case.queue(kind);
        let arguments = Table::from([(QUEUE_RATE, "100/s")]);
        let declare = if kind == "exclusive" {
            QueueDeclare {
                arguments,
                ..exclusive(&queue)
            }
        } else {
            with(&queue, kind, arguments)
        };
        client.call(channel, &declare);
        for tag in ["one", "two"] {
            client.call(channel, &consume(&queue, &format!("{kind}-{tag}")));
        }

        let began = Instant::now();
        for _ in 0..40 {
            client.publish(channel, "", &queue, &Properties::persistent(), b"");
        }
        client.confirmed(channel);
        for _ in 0..40 {
            client.delivery(channel);
        }
        // Ten leave at once, and the others 10 ms apart.
        assert!(since(began) >= Duration::from_millis(300), "{kind}");
    }
    client.close();
}

#[test]
fn a_policy_sets_and_lifts_a_rate_and_explain_queue_names_it() {
    let case = Case::new();
    let Some((mut client, channel)) = begin() else {
        return;
    };
    let queue = case.declared(&mut client, channel, "mail");
    ctl(&format!(
        r#"set_policy {queue} ^{queue}$ '{{"delivery-rate":"1/h"}}'"#
    ));
    for body in ["1", "2", "3"] {
        let properties = Properties::persistent();
        client.publish(channel, "", &queue, &properties, body.as_bytes());
    }
    client.confirmed(channel);
    assert!(client.get(channel, &queue, true).is_some());
    assert!(client.get(channel, &queue, true).is_none());

    client.call(channel, &consume(&queue, "worker"));
    let findings = ctl(&format!("explain_queue {queue}"));
    let expected = "2 messages wait for the rate limit (delivery-rate 1/h)";
    assert!(findings.contains(expected), "{findings}");

    ctl(&format!("clear_policy {queue}"));
    assert_eq!(client.delivery(channel).text(), "2");
    assert_eq!(client.delivery(channel).text(), "3");
    client.close();
}

#[test]
fn a_key_at_its_limit_holds_up_no_other() {
    let case = Case::new();
    let Some((mut client, channel)) = begin() else {
        return;
    };
    let queue = case.queue("calls");
    let arguments = Table::from([("x-message-group-by", "correlation-id")]);
    client.call(channel, &with(&queue, "quorum", arguments));
    let set_rate = |rate| {
        ctl(&format!(
            r#"set_policy {queue} ^{queue}$ '{{"message-group-concurrency":0,"message-group-rate":"{rate}"}}'"#
        ))
    };
    set_rate("1/h");
    client.call(channel, &consume(&queue, "worker"));
    for body in ["a1", "a2", "a3", "b1"] {
        let properties = Properties {
            correlation_id: Some(body[..1].into()),
            ..Properties::persistent()
        };
        client.publish(channel, "", &queue, &properties, body.as_bytes());
    }
    client.confirmed(channel);
    assert_eq!(client.delivery(channel).text(), "a1");
    assert_eq!(client.delivery(channel).text(), "b1");

    let findings = ctl(&format!("explain_queue {queue}"));
    let expected = "2 messages wait for the rate limit of their keys (message-group-rate 1/h)";
    assert!(findings.contains(expected), "{findings}");

    set_rate("10/s");
    assert_eq!(client.delivery(channel).text(), "a2");
    assert_eq!(client.delivery(channel).text(), "a3");
    ctl(&format!("clear_policy {queue}"));
    client.close();
}

#[test]
fn an_invalid_rate_is_refused_with_the_valid_values() {
    let case = Case::new();
    let Some((mut client, _)) = begin() else {
        return;
    };
    let examples = "50/s, 100/m or 1000/h";
    for (kind, name, value, expected) in [
        ("classic", QUEUE_RATE, Value::from(50), examples),
        ("quorum", QUEUE_RATE, "0/s".into(), examples),
        ("quorum", QUEUE_RATE, "5/d".into(), examples),
        ("stream", QUEUE_RATE, "5/s".into(), "classic and quorum"),
        ("quorum", KEY_RATE, "fast".into(), examples),
        ("quorum", KEY_RATE, "5/s".into(), "needs x-message-group-by"),
    ] {
        let channel = client.channel();
        let arguments = Table::from([(name, value)]);
        let closed = client.refused(channel, &with(&case.queue("invalid"), kind, arguments));
        assert!(
            closed.code == 406 && closed.text.contains(name) && closed.text.contains(expected),
            "{closed:?}"
        );
    }
    client.close();
}
