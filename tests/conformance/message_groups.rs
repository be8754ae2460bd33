//! Queues with `x-message-group-by`. The machine's own tests have the rules in detail.

use warren_tests::amqp::Client;
use warren_tests::amqp::method::*;
use warren_tests::amqp::wire::{Properties, Table, Value};

use crate::case::{Case, ack, ctl, ctl_refused, differs, drain, exclusive, with};

const BY: &str = "x-message-group-by";
const CONCURRENCY: &str = "x-message-group-concurrency";

/// Makes the properties of a message with a key.
type Keyed = fn(&str) -> Properties;

fn header(name: &str, key: impl Into<Value>) -> Properties {
    Properties {
        headers: Some(Table::from([(name, key.into())])),
        ..Properties::persistent()
    }
}

/// A client with a channel in confirm mode. `None` if the broker under test has no message groups.
fn begin() -> Option<(Client, u16)> {
    let mut client = (!differs("message-groups")).then(|| Client::connect(0))?;
    let channel = client.channel();
    client.confirm(channel);
    Some((client, channel))
}

/// Gets messages without settling them, for as long as the queue has one to give. Returns their
/// tags and bodies.
fn take_all(client: &mut Client, channel: u16, queue: &str) -> (Vec<u64>, Vec<String>) {
    std::iter::from_fn(|| client.get(channel, queue, false))
        .map(|(delivery, _)| (delivery.tag, delivery.text()))
        .unzip()
}

#[test]
fn a_message_waits_for_its_predecessor_whatever_the_key_is() {
    let (case, Some((mut client, channel))) = (Case::new(), begin()) else {
        return;
    };
    let keyed: [(&str, Keyed); 3] = [
        ("header:account", |key| header("account", key)),
        ("group-id", |key| header("x-group-id", key)),
        ("correlation-id", |key| Properties {
            correlation_id: Some(key.into()),
            ..Properties::persistent()
        }),
    ];
    for ((by, properties), kind) in keyed.into_iter().zip(["classic", "quorum", "exclusive"]) {
        let queue = case.queue(kind);
        let arguments = Table::from([(BY, by)]);
        match kind {
            "exclusive" => client.call(
                channel,
                &QueueDeclare {
                    arguments,
                    ..exclusive(&queue)
                },
            ),
            _ => client.call(channel, &with(&queue, kind, arguments)),
        };
        for body in ["a1", "a2", "a3", "b1"] {
            client.publish(
                channel,
                "",
                &queue,
                &properties(&body[..1]),
                body.as_bytes(),
            );
        }
        client.confirmed(channel);
        let (tags, bodies) = take_all(&mut client, channel, &queue);
        assert_eq!(bodies, ["a1", "b1"], "{by}");

        let listed = ctl(&format!("-q list_message_groups {queue} --formatter json"));
        let listed: serde_json::Value = serde_json::from_str(&listed).expect("JSON");
        let largest =
            ["key", "ready", "unsettled", "consumer"].map(|column| listed[0][column].to_string());
        assert_eq!(largest, [r#""a""#, "2", "1", r#""basic.get""#], "{listed}");

        client.send(channel, &ack(tags[0]));
        assert_eq!(take_all(&mut client, channel, &queue).1, ["a2"], "{by}");
    }
    client.close();
}

#[test]
fn a_policy_gives_tenants_turns_and_an_operator_removes_a_flood() {
    let (case, Some((mut client, channel))) = (Case::new(), begin()) else {
        return;
    };
    let queue = case.declared(&mut client, channel, "uploads");
    client.publish(channel, "", &queue, &header("tenant", "flood"), b"earlier");
    client.confirmed(channel);
    ctl(&format!(
        r#"set_policy {queue} ^{queue}$ '{{"message-group-by":"header:tenant","message-group-concurrency":0}}'"#
    ));
    let flood = (0..25_000).map(|_| (Value::from("flood"), "flood"));
    for (tenant, body) in flood.chain([
        (7.into(), "first"),
        ("7".into(), "second"),
        (8.into(), "other"),
    ]) {
        client.publish(
            channel,
            "",
            &queue,
            &header("tenant", tenant),
            body.as_bytes(),
        );
    }
    client.confirmed(channel);
    let next = [(); 5].map(|()| {
        client
            .get(channel, &queue, true)
            .expect("a message")
            .0
            .text()
    });
    assert_eq!(next, ["earlier", "flood", "first", "other", "flood"]);
    ctl(&format!("purge_queue {queue} --message-group flood"));
    assert_eq!(drain(&mut client, channel, &queue), ["second"]);
    ctl(&format!("clear_policy {queue}"));
    client.close();
}

#[test]
fn explain_queue_names_the_consumer_that_holds_a_message_group_up() {
    let (case, Some((mut client, channel))) = (Case::new(), begin()) else {
        return;
    };
    let queue = case.queue("held");
    client.call(
        channel,
        &with(&queue, "quorum", Table::from([(BY, "routing-key")])),
    );
    client.call(channel, &crate::case::consume(&queue, "slow"));
    (0..3).for_each(|_| client.publish(channel, "", &queue, &Properties::persistent(), b""));
    client.confirmed(channel);
    let findings = ctl(&format!("explain_queue {queue}"));
    let expected = format!(
        "2 messages wait behind the unsettled ones of message groups; 2 of '{queue}' for consumer \
         'slow'"
    );
    assert!(findings.contains(&expected), "{findings}");
    client.close();
}

/// Publishes a message for this tenant, whose name is also its body.
fn publish_for(client: &mut Client, channel: u16, queue: &str, tenant: &str) {
    let properties = header("tenant", tenant);
    client.publish(channel, "", queue, &properties, tenant.as_bytes());
}

/// The arguments for fair tenants, followed by `more`.
fn fair(more: &[(&str, Value)]) -> Table {
    let mut arguments = Table::from([(BY, Value::from("header:tenant")), (CONCURRENCY, 0.into())]);
    for (name, value) in more {
        arguments.0.push(((*name).into(), value.clone()));
    }
    arguments
}

#[test]
fn a_busy_worker_gets_no_more_keys_than_the_others_hold() {
    let (case, Some((mut client, channel))) = (Case::new(), begin()) else {
        return;
    };
    let queue = case.queue("accounts");
    let arguments = Table::from([(BY, "header:tenant")]);
    client.call(channel, &with(&queue, "classic", arguments));
    let mut busy = Client::connect(0);
    let busy_channel = busy.channel();
    busy.call(busy_channel, &crate::case::consume(&queue, "busy"));
    let mut free = Client::connect(0);
    let free_channel = free.channel();
    free.call(free_channel, &crate::case::consume(&queue, "free"));

    for tenant in ["slow", "quick", "quick", "quick"] {
        publish_for(&mut client, channel, &queue, tenant);
    }
    client.confirmed(channel);
    assert_eq!(busy.delivery(busy_channel).text(), "slow");
    for _ in 0..3 {
        let delivery = free.delivery(free_channel);
        assert_eq!(delivery.text(), "quick");
        free.send(free_channel, &ack(delivery.tag));
    }
    for client in [client, busy, free] {
        client.close();
    }
}

#[test]
fn a_tenant_keeps_its_turns_while_one_job_waits_for_a_retry_and_one_is_parked() {
    let (case, Some((mut client, channel))) = (Case::new(), begin()) else {
        return;
    };
    let queue = case.queue("retried");
    let arguments = fair(&[
        ("x-delayed-retry-type", "all".into()),
        ("x-delayed-retry-min", 600_000.into()),
    ]);
    client.call(channel, &with(&queue, "quorum", arguments));
    for tenant in ["ann", "bob"].repeat(4) {
        publish_for(&mut client, channel, &queue, tenant);
    }
    client.confirmed(channel);

    let mut get = |no_ack| client.get(channel, &queue, no_ack).expect("a message").0;
    let [failed, _, _parked, _] = [false, true, false, true].map(&mut get);
    let reject = BasicReject {
        delivery_tag: failed.tag,
        requeue: true,
    };
    client.send(channel, &reject);
    assert_eq!(
        drain(&mut client, channel, &queue),
        ["ann", "bob", "ann", "bob"]
    );
    client.close();
}

#[test]
fn an_urgent_job_passes_only_those_of_its_own_key() {
    let (case, Some((mut client, channel))) = (Case::new(), begin()) else {
        return;
    };
    let queue = case.queue("urgent");
    let arguments = fair(&[("x-max-priority", 9.into())]);
    client.call(channel, &with(&queue, "classic", arguments));
    for (tenant, priority) in [("ann", 1), ("bob", 1), ("", 1), ("bob", 9), ("", 9)] {
        let properties = Properties {
            priority: Some(priority),
            ..header("tenant", tenant)
        };
        let body = format!("{tenant}{priority}");
        client.publish(channel, "", &queue, &properties, body.as_bytes());
    }
    client.confirmed(channel);
    assert_eq!(
        drain(&mut client, channel, &queue),
        ["ann1", "bob9", "9", "bob1", "1"]
    );
    client.close();
}

#[test]
fn a_flood_pays_for_either_length_limit() {
    let (case, Some((mut client, _))) = (Case::new(), begin()) else {
        return;
    };
    let channel = client.channel();
    for (limit, length) in [("x-max-length", 4), ("x-message-group-max-length", 2)] {
        let queue = case.queue(limit);
        client.call(
            channel,
            &with(&queue, "quorum", fair(&[(limit, length.into())])),
        );
        for tenant in ["ann", "flood", "flood", "flood", "flood", "flood", "bob"] {
            publish_for(&mut client, channel, &queue, tenant);
        }
        assert_eq!(
            drain(&mut client, channel, &queue),
            ["ann", "flood", "bob", "flood"],
            "{limit}"
        );
    }
    client.close();
}

#[test]
fn commands_say_that_they_cannot_see_the_keys_from_before_a_policy() {
    let (case, Some((mut client, channel))) = (Case::new(), begin()) else {
        return;
    };
    let queue = case.declared(&mut client, channel, "earlier");
    publish_for(&mut client, channel, &queue, "flood");
    client.confirmed(channel);
    ctl(&format!(
        r#"set_policy {queue} ^{queue}$ '{{"message-group-by":"header:tenant"}}'"#
    ));
    publish_for(&mut client, channel, &queue, "flood");
    client.confirmed(channel);

    let listed = ctl(&format!("-q list_message_groups {queue}"));
    assert!(listed.contains("(unknown)"), "{listed}");
    assert!(
        listed.contains("warning: the keys of 1 waiting"),
        "{listed}"
    );
    let findings = ctl(&format!("explain_queue {queue}"));
    assert!(findings.contains("1 message is from before"), "{findings}");
    let refusal = ctl_refused(&format!("purge_queue {queue} --message-group flood"));
    assert!(refusal.contains("the keys of 1 other"), "{refusal}");
    assert_eq!(drain(&mut client, channel, &queue), ["flood"]);
    ctl(&format!("clear_policy {queue}"));
    client.close();
}

#[test]
fn invalid_arguments_are_refused_with_the_valid_values() {
    let (case, Some((mut client, _))) = (Case::new(), begin()) else {
        return;
    };
    let values = "routing-key, header:NAME, correlation-id, user-id or group-id";
    let by = |value: Value| (BY, value);
    for (kind, arguments, expected) in [
        ("classic", vec![by("account".into())], values),
        ("classic", vec![by("header:".into())], values),
        ("quorum", vec![by(1.into())], values),
        ("quorum", vec![(CONCURRENCY, 1.into())], values),
        (
            "quorum",
            vec![by("user-id".into()), (CONCURRENCY, (-1).into())],
            "a positive integer, or 0",
        ),
        (
            "classic",
            vec![
                by("user-id".into()),
                ("x-message-group-fairness", "equal".into()),
            ],
            "jobs, workers",
        ),
        (
            "classic",
            vec![("x-message-group-max-length", 1.into())],
            values,
        ),
        (
            "stream",
            vec![by("user-id".into())],
            "only classic and quorum queues",
        ),
    ] {
        let channel = client.channel();
        let arguments = Table(
            arguments
                .into_iter()
                .map(|(name, value)| (name.into(), value))
                .collect(),
        );
        let closed = client.refused(channel, &with(&case.queue("invalid"), kind, arguments));
        assert!(
            closed.code == 406 && closed.text.contains(expected),
            "{closed:?}"
        );
    }
    client.close();
}
