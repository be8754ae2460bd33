//! The diagnosis of real queues, on the command line and in the console's list, and waiting times.
//! The unit tests of the diagnosis have the rules in detail.

use std::time::Duration;

use serde_json::{Value, json};
use warren_tests::amqp::method::*;
use warren_tests::amqp::wire::{self, Properties, Table};
use warren_tests::cluster::await_some;

use super::{PATIENCE, get, lacks_tenant_rules, metrics, until};
use crate::case::{Account, Case, ack, consume, ctl, durable, exclusive, prefetch, with};

/// The marks of a queue in a page of the console's list.
fn marks<'a>(page: &'a Value, queue: &str) -> &'a Value {
    let rows = page["items"].as_array().expect("a page has rows");
    let row = rows.iter().find(|row| row["name"] == queue);
    row.map_or(&Value::Null, |row| &row["attention"])
}

#[test]
fn a_looping_message_and_a_hung_worker_are_named_and_waiting_queues_are_left_alone() {
    if lacks_tenant_rules() {
        return;
    }
    let case = Case::new();
    let account = Account::new(&case);
    let vhost = &account.name;
    let mut client = account.login(0).connect();
    let channel = client.channel();
    client.confirm(channel);

    let delay = Table::from([
        ("x-message-ttl", wire::Value::from(600_000)),
        ("x-dead-letter-exchange", wire::Value::from("")),
        ("x-dead-letter-routing-key", wire::Value::from("dead")),
    ]);
    client.call(channel, &with("delay", "quorum", delay));
    for queue in ["dead", "hung", "looping"] {
        client.call(channel, &durable(queue));
    }
    for queue in ["delay", "dead", "hung", "looping"] {
        for _ in 0..20 {
            client.publish(channel, "", queue, &Properties::persistent(), b"secret");
        }
    }
    client.confirmed(channel);

    // The first worker never settles its message, and the second one does all others.
    let mut hung = account.login(1).connect();
    let hung_channel = hung.channel();
    hung.call(hung_channel, &prefetch(1));
    hung.call(hung_channel, &consume("hung", "sleeper"));
    hung.delivery(hung_channel);
    client.call(channel, &prefetch(1));
    client.call(channel, &consume("hung", "peer"));
    for _ in 0..19 {
        let delivery = client.delivery(channel);
        client.send(channel, &ack(delivery.tag));
    }

    client.call(channel, &consume("looping", "failing"));
    for _ in 0..12 {
        let nack = BasicNack {
            delivery_tag: client.delivery(channel).tag,
            multiple: false,
            requeue: true,
        };
        client.send(channel, &nack);
    }
    client.delivery(channel);

    let list = format!("/warren/queues?vhost={vhost}");
    let page = until(&list, "marked", |page| {
        *marks(page, "looping") == json!(["looping"])
    });
    assert_eq!(*marks(&page, "hung"), json!([]), "it is too early to tell");
    let explain = |queue: &str| ctl(&format!("explain_queue -p {vhost} {queue}"));
    let findings = explain("looping");
    assert!(
        findings.contains("Message number 1 loops: it was delivered 12 times"),
        "{findings}"
    );
    assert!(
        findings.contains("discard_messages looping --where 'number = 1'"),
        "{findings}"
    );
    assert!(!findings.contains("secret"), "{findings}");

    // The diagnosis waits for 30 s, or longer if this machine has delayed a job.
    let patience = Duration::from_secs(30) + 3 * PATIENCE;
    let page = await_some("the hung worker is noticed", patience, || {
        let page = get(&list);
        if *marks(&page, "hung") == json!(["stuck"]) {
            Ok(page)
        } else {
            Err(page.to_string())
        }
    });
    let findings = explain("hung");
    assert!(
        findings.contains("hang: consumer 'sleeper' of"),
        "{findings}"
    );
    assert!(findings.contains("close_connection '<"), "{findings}");

    for queue in ["delay", "dead"] {
        assert_eq!(*marks(&page, queue), json!([]), "{queue}");
        let findings = get(&format!("/warren/queues/{vhost}/{queue}/findings"));
        assert_eq!(findings[0]["severity"], "info", "{findings}");
    }
}

#[test]
fn the_oldest_messages_of_an_idle_queue_go_on_aging() {
    if lacks_tenant_rules() {
        return;
    }
    let case = Case::new();
    let account = Account::new(&case);
    let vhost = &account.name;
    let mut client = account.login(0).connect();
    let channel = client.channel();
    client.confirm(channel);
    client.call(channel, &durable("durable"));
    client.call(channel, &exclusive("transient"));
    for queue in ["durable", "transient"] {
        for _ in 0..2 {
            client.publish(channel, "", queue, &Properties::default(), b"body");
            client.confirmed(channel);
        }
        client.get(channel, queue, false).expect("it is ready");
    }
    client.call(channel, &durable("unused"));

    let has_aged = |age: &Value| age.as_u64().is_some_and(|age_s| (3..600).contains(&age_s));
    let both_have_aged =
        |row: &Value| has_aged(&row["oldest_ready_age_s"]) && has_aged(&row["oldest_held_age_s"]);
    let rows = until(&format!("/queues/{vhost}"), "aged", |rows| {
        both_have_aged(&rows[0]) && both_have_aged(&rows[1])
    });
    assert_eq!(rows[2]["oldest_ready_age_s"], 0, "{rows}");

    let columns = "name oldest_ready_age_s oldest_held_age_s rate_redelivered";
    let listed = ctl(&format!(
        "-q list_queues -p {vhost} {columns} --formatter json"
    ));
    let listed: Value = serde_json::from_str(&listed).expect("it is JSON");
    assert!(
        both_have_aged(&listed[0]) && both_have_aged(&listed[1]),
        "{listed}"
    );

    let path = format!("/metrics/detailed?family=queue_coarse_metrics&vhost={vhost}");
    for age in ["ready", "held"] {
        let labels = format!("vhost=\"{vhost}\",queue=\"durable\"");
        let name = format!("warren_queue_oldest_{age}_age_seconds{{{labels}}}");
        metrics::until(&path, &name, |age_s| age_s >= 3.0);
    }

    // The queue is younger than the samples reach back.
    let row = get(&format!(
        "/queues/{vhost}/transient?lengths_age=300&lengths_incr=5"
    ));
    let details = &row["messages_details"];
    let oldest = &details["samples"][60];
    assert_eq!(oldest["sample"], 0, "{row}");
    assert!(
        details["known_since"].as_u64() > oldest["timestamp"].as_u64(),
        "{row}"
    );
}
