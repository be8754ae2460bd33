//! What operators see of a queue's messages: its balance, and without a leader the best replica's
//! counts or none.

use serde_json::{Value, json};
use warren_tests::amqp::fallible::End;
use warren_tests::amqp::method::{QueueDeclare, QueueDelete};
use warren_tests::cluster::{Cluster, NODES, PATIENCE, await_some, name};
use warren_tests::http::{GUEST, ask, await_fields, metric, spawn_with_http};
use warren_tests::load::{declare, publish, publisher};
use warren_tests::operator::{ctl, refused};

const POISON: &str = "a poisoned message";

/// A cluster with the HTTP API, whose first node leads the queue `jobs` with 100 messages.
pub(crate) fn start() -> Cluster {
    let mut cluster = Cluster::prepare(&[("WARREN_TEST_PANICS_ON", POISON)]);
    (0..NODES).for_each(|node| spawn_with_http(&mut cluster, node));
    cluster.await_healthy();
    declare(&cluster, &[("jobs", "classic")]);
    cluster.lead(0, "jobs", 0);
    publish(
        &mut publisher(&cluster, 0),
        "jobs",
        vec![b"job".to_vec(); 100],
    );
    await_fields(&cluster, 1, "overview", &totals(100, 0, 0));
    await_some("all replicas have applied the messages", PATIENCE, || {
        let rows = cluster.rows(0, &["quorum_status", "jobs"])?;
        let is_even = rows
            .iter()
            .all(|row| row["Last Applied"] == rows[0]["Last Log Index"]);
        is_even.then_some(()).ok_or_else(|| format!("{rows:?}"))
    });
    cluster
}

fn totals(messages: impl Into<Value>, by_replica: u64, not_counted: u64) -> Value {
    json!({
        "/queue_totals/messages": messages.into(),
        "/queue_totals/queues_counted_by_replica": by_replica,
        "/queue_totals/queues_not_counted": not_counted,
    })
}

#[test]
fn a_lone_replica_stands_in_until_there_is_a_leader_again() {
    let mut cluster = start();
    cluster.kill_in_turn(2, 0);
    await_fields(&cluster, 1, "overview", &totals(100, 1, 0));
    await_fields(&cluster, 1, "vhosts", &json!({"/0/messages": 100}));
    await_fields(
        &cluster,
        1,
        "queues",
        &json!({"/0/messages": 100, "/0/counts_from": "replica"}),
    );
    await_fields(
        &cluster,
        1,
        "warren/queues",
        &json!({"/items/0/messages": 100, "/attention/unavailable": 1}),
    );
    assert_eq!(metric(&cluster, &[1], "rabbitmq_queue_messages"), 100);
    assert_eq!(metric(&cluster, &[1], "warren_queue_counted_by_replica"), 1);
    assert!(
        ctl(&cluster, 1, &["explain_queue", "jobs"]).contains("100 messages are in the replica on")
    );
    let inspect = QueueDeclare {
        queue: "jobs".to_owned(),
        passive: true,
        ..QueueDeclare::default()
    };
    let end = publisher(&cluster, 1)
        .call(&inspect, 2 * PATIENCE)
        .expect_err("nobody can count");
    assert!(matches!(end, End::Closed { code: 541, .. }), "{end}");

    cluster.kill(1);
    spawn_with_http(&mut cluster, 1);
    await_some("the restarted survivor has its counts", PATIENCE, || {
        let rows = cluster.rows(1, &["list_queues", "messages", "counts_from"])?;
        (rows == [json!({"messages": 100, "counts_from": "replica"})])
            .then_some(())
            .ok_or_else(|| format!("{rows:?}"))
    });

    for node in [0, 2].into_iter() {
        spawn_with_http(&mut cluster, node);
    }
    cluster.await_healthy();
    await_fields(&cluster, 1, "overview", &totals(100, 0, 0));
    assert_eq!(metric(&cluster, &[0, 1, 2], "rabbitmq_queue_messages"), 100);
    cluster.finish();
}

#[test]
fn a_queue_whose_only_node_is_down_is_not_empty() {
    let mut cluster = start();
    for node in [1, 2] {
        ctl(&cluster, 0, &["delete_member", "jobs", &name(node)]);
    }
    cluster.kill(0);
    await_fields(&cluster, 1, "overview", &totals(Value::Null, 0, 1));
    await_fields(
        &cluster,
        1,
        "queues",
        &json!({"/0/messages": null, "/0/counts_from": "nowhere"}),
    );
    await_fields(
        &cluster,
        1,
        "warren/queues",
        &json!({"/items/0/name": "jobs", "/items/0/messages": null}),
    );
    assert_eq!(metric(&cluster, &[1], "warren_queues_unreachable"), 1);
    assert!(
        ctl(&cluster, 1, &["explain_queue", "jobs"]).contains("The number of messages is unknown")
    );
    cluster.start_node(0);
    await_fields(&cluster, 1, "overview", &totals(100, 0, 0));
    cluster.finish();
}

#[test]
fn a_crashed_queue_is_counted_once_and_not_deleted_on_a_condition() {
    let cluster = start();
    let mut careless = publisher(&cluster, 0);
    careless
        .publish("jobs", POISON.as_bytes())
        .expect("it is written");
    await_fields(
        &cluster,
        1,
        "queues",
        &json!({"/0/state": "crashed", "/0/messages": 101}),
    );
    await_fields(&cluster, 1, "overview", &totals(101, 1, 0));
    for (condition, if_empty) in [("if-empty", true), ("if-unused", false)] {
        refused(
            &cluster,
            1,
            &["delete_queue", "jobs", &format!("--{condition}")],
            "whether it is empty or unused",
        );
        let answer = ask(
            &cluster.tls_address(1),
            &format!("DELETE /api/queues/%2F/jobs?{condition}=true"),
            GUEST,
            "",
        );
        assert!(answer.contains("whether it is empty or unused"), "{answer}");
        let delete = QueueDelete {
            queue: "jobs".to_owned(),
            if_empty,
            if_unused: !if_empty,
            ..QueueDelete::default()
        };
        let end = publisher(&cluster, 1)
            .call(&delete, PATIENCE)
            .expect_err("nobody can decide");
        assert!(matches!(end, End::Closed { code: 406, .. }), "{end}");
    }
    ctl(&cluster, 1, &["delete_queue", "jobs"]);
    await_fields(&cluster, 1, "overview", &totals(0, 0, 0));
    cluster.finish();
}

#[test]
fn balances_show_where_messages_went_also_in_hidden_queues() {
    let cluster = start();
    let send = |request: &str, body: Value| {
        let answer = ask(&cluster.tls_address(0), request, GUEST, &body.to_string());
        assert!(answer.starts_with("HTTP/1.1 20"), "{answer}");
        answer
    };
    let await_metric = |series: &str, expected| {
        await_some(series, PATIENCE, || {
            let found = metric(&cluster, &[0, 1, 2], series);
            (found == expected)
                .then_some(())
                .ok_or_else(|| found.to_string())
        });
    };
    ctl(
        &cluster,
        0,
        &[
            "set_policy",
            "p",
            "jobs",
            r#"{"max-length":70,"dead-letter-exchange":"amq.direct"}"#,
        ],
    );
    let balance = json!({"taken_in": 100, "waiting": 70, "unsettled": 0, "on_its_way": 0, "gone": {"no_route": 30}});
    await_fields(&cluster, 1, "queues", &json!({"/0/balance": balance}));
    let sum = "100 taken in = 70 waiting + 0 unsettled + 0 on their way + 30 gone (30 no_route)";
    assert!(ctl(&cluster, 2, &["explain_queue", "jobs"]).contains(sum));
    ctl(&cluster, 0, &["delete_queue", "jobs"]);
    await_metric(r#"warren_queue_messages_gone_total{reason="no_route"}"#, 30);
    await_metric(r#"warren_queue_messages_gone_total{reason="deleted"}"#, 70);
    let labels = r#"{queue_type="rabbit_classic_queue",dead_letter_strategy="at_most_once"}"#;
    await_metric(
        &format!("rabbitmq_global_messages_dead_lettered_maxlen_total{labels}"),
        30,
    );

    send(
        "PUT /api/exchanges/%2F/later",
        json!({"type": "x-delayed-message", "arguments": {"x-delayed-type": "direct"}}),
    );
    let properties = json!({"headers": {"x-delay": 3_600_000}});
    let message = json!({"routing_key": "", "properties": properties, "payload": "", "payload_encoding": "string"});
    send("POST /api/exchanges/%2F/later/publish", message);
    await_fields(
        &cluster,
        1,
        "exchanges/%2F/later",
        &json!({"/messages_delayed": 1, "/balance/waiting": 1}),
    );
    assert!(ctl(&cluster, 2, &["explain_queue", "later"]).contains("1 taken in = 1 waiting"));
    await_metric("warren_queue_messages_waiting", 1);

    let arguments = json!({
        "x-queue-type": "quorum", "x-message-ttl": 0, "x-overflow": "reject-publish",
        "x-dead-letter-exchange": "missing", "x-dead-letter-strategy": "at-least-once",
    });
    send(
        "PUT /api/queues/%2F/stuck",
        json!({"durable": true, "arguments": arguments}),
    );
    publish(&mut publisher(&cluster, 0), "stuck", vec![Vec::new(); 5]);
    await_metric("warren_queue_messages_on_their_way", 5);
    ctl(&cluster, 0, &["delete_queue", "stuck"]);
    await_fields(
        &cluster,
        1,
        "warren/ended-queues",
        &json!({"/0/name": "stuck", "/0/messages": 5}),
    );
    await_fields(&cluster, 1, "overview", &totals(0, 0, 0));
    assert!(ctl(&cluster, 2, &["explain_queue", "stuck"]).contains("still hands on dead letters"));
    let ended = cluster
        .rows(2, &["list_ended_queues"])
        .expect("the node runs");
    ctl(
        &cluster,
        2,
        &[
            "discard_ended_queue",
            ended[0]["id"].as_str().expect("a text"),
        ],
    );
    await_metric("warren_ended_queues", 0);
    await_metric(r#"warren_queue_messages_gone_total{reason="deleted"}"#, 75);
    cluster.finish();
}

#[test]
fn a_deposed_leader_knows_that_its_queue_is_empty() {
    let mut cluster = start();
    ctl(&cluster, 0, &["purge_queue", "jobs"]);
    let mut connection = publisher(&cluster, 0);
    cluster.kill_in_turn(1, 2);
    connection
        .publish("jobs", b"never confirmed")
        .expect("it is written");
    await_fields(
        &cluster,
        0,
        "queues/%2F/jobs",
        &json!({"/messages": 0, "/counts_from": "replica"}),
    );
    for node in [1, 2].into_iter() {
        cluster.spawn(node);
    }
    cluster.await_healthy();
    cluster.finish();
}
