//! What operators see of a queue without a leader: the best replica's counts, marked, or that the counts are unknown.

use serde_json::{Value, json};
use warren_tests::amqp::fallible::End;
use warren_tests::amqp::method::{QueueDeclare, QueueDelete};
use warren_tests::cluster::{Cluster, NODES, PATIENCE, await_some, name};
use warren_tests::load::{declare, publish, publisher};

use crate::http_rules::{GUEST, ask};
use crate::members::ctl;
use crate::nodes::refused;

const POISON: &str = "a poisoned message";

/// A cluster with the HTTP API, whose first node leads the queue `jobs` with 100 messages.
fn start() -> Cluster {
    let mut cluster = Cluster::prepare(&[("WARREN_TEST_PANICS_ON", POISON)]);
    (0..NODES).for_each(|node| spawn(&mut cluster, node));
    cluster.await_healthy();
    declare(&cluster, &[("jobs", "classic")]);
    cluster.lead(0, "jobs", 0);
    publish(&mut publisher(&cluster, 0), "jobs", vec![b"job".to_vec(); 100]);
    await_fields(&cluster, 1, "overview", &totals(100, 0, 0));
    await_some("all replicas have applied the messages", PATIENCE, || {
        let rows = cluster.rows(0, &["quorum_status", "jobs"])?;
        let is_even = rows.iter().all(|row| row["Last Applied"] == rows[0]["Last Log Index"]);
        is_even.then_some(()).ok_or_else(|| format!("{rows:?}"))
    });
    cluster
}

/// An address of a node that never joins.
fn metrics_address(cluster: &Cluster, node: usize) -> String {
    [Cluster::address, Cluster::tls_address, Cluster::mqtt_address][node](cluster, NODES)
}

fn spawn(cluster: &mut Cluster, node: usize) {
    let (api, metrics) = (cluster.tls_address(node), metrics_address(cluster, node));
    cluster.spawn_with(node, &[("WARREN_MANAGEMENT_LISTEN", &api), ("WARREN_PROMETHEUS_LISTEN", &metrics)]);
}

fn totals(messages: impl Into<Value>, by_replica: u64, not_counted: u64) -> Value {
    json!({
        "/queue_totals/messages": messages.into(),
        "/queue_totals/queues_counted_by_replica": by_replica,
        "/queue_totals/queues_not_counted": not_counted,
    })
}

/// Waits until a response has these values, by their JSON pointers. Null stands for an absent field too.
#[track_caller]
fn await_fields(cluster: &Cluster, node: usize, path: &str, expected: &Value) {
    await_some(&format!("{path} has {expected}"), PATIENCE, || {
        let answer = ask(&cluster.tls_address(node), &format!("GET /api/{path}"), GUEST, "");
        let body: Value = serde_json::from_str(answer.lines().last().unwrap_or_default()).unwrap_or_default();
        let mut fields = expected.as_object().into_iter().flatten();
        fields.all(|(at, value)| body.pointer(at).unwrap_or(&Value::Null) == value).then_some(()).ok_or(answer)
    });
}

/// The sum of a series over these nodes.
fn metric(cluster: &Cluster, nodes: &[usize], series: &str) -> u64 {
    let scrape = |node: &usize| ask(&metrics_address(cluster, *node), "GET /metrics", GUEST, "");
    let text: String = nodes.iter().map(scrape).collect();
    text.lines().filter_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse::<u64>().ok()).sum()
}

#[test]
fn a_lone_replica_stands_in_until_there_is_a_leader_again() {
    let mut cluster = start();
    cluster.kill_all(&[0, 2]);
    await_fields(&cluster, 1, "overview", &totals(100, 1, 0));
    await_fields(&cluster, 1, "vhosts", &json!({"/0/messages": 100}));
    await_fields(&cluster, 1, "queues", &json!({"/0/messages": 100, "/0/counts_from": "replica"}));
    await_fields(&cluster, 1, "warren/queues", &json!({"/items/0/messages": 100, "/attention/unavailable": 1}));
    assert_eq!(metric(&cluster, &[1], "rabbitmq_queue_messages"), 100);
    assert_eq!(metric(&cluster, &[1], "warren_queue_counted_by_replica"), 1);
    assert!(ctl(&cluster, 1, &["explain_queue", "jobs"]).contains("100 messages are in the replica on"));
    let inspect = QueueDeclare { queue: "jobs".to_owned(), passive: true, ..QueueDeclare::default() };
    let end = publisher(&cluster, 1).call(&inspect, 2 * PATIENCE).expect_err("nobody can count");
    assert!(matches!(end, End::Closed { code: 541, .. }), "{end}");

    cluster.kill(1);
    spawn(&mut cluster, 1);
    await_some("the restarted survivor has its counts", PATIENCE, || {
        let rows = cluster.rows(1, &["list_queues", "messages", "counts_from"])?;
        (rows == [json!({"messages": 100, "counts_from": "replica"})]).then_some(()).ok_or_else(|| format!("{rows:?}"))
    });

    [0, 2].into_iter().for_each(|node| spawn(&mut cluster, node));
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
    await_fields(&cluster, 1, "queues", &json!({"/0/messages": null, "/0/counts_from": "nowhere"}));
    await_fields(&cluster, 1, "warren/queues", &json!({"/items/0/name": "jobs", "/items/0/messages": null}));
    assert_eq!(metric(&cluster, &[1], "warren_queues_unreachable"), 1);
    assert!(ctl(&cluster, 1, &["explain_queue", "jobs"]).contains("The number of messages is unknown"));
    cluster.start_node(0);
    await_fields(&cluster, 1, "overview", &totals(100, 0, 0));
    cluster.finish();
}

#[test]
fn a_crashed_queue_is_counted_once_and_not_deleted_on_a_condition() {
    let cluster = start();
    let mut careless = publisher(&cluster, 0);
    careless.publish("jobs", POISON.as_bytes()).expect("it is written");
    await_fields(&cluster, 1, "queues", &json!({"/0/state": "crashed", "/0/messages": 101}));
    await_fields(&cluster, 1, "overview", &totals(101, 1, 0));
    for (condition, if_empty) in [("if-empty", true), ("if-unused", false)] {
        refused(&cluster, 1, &["delete_queue", "jobs", &format!("--{condition}")], "whether it is empty or unused");
        let answer = ask(&cluster.tls_address(1), &format!("DELETE /api/queues/%2F/jobs?{condition}=true"), GUEST, "");
        assert!(answer.contains("whether it is empty or unused"), "{answer}");
        let delete = QueueDelete { queue: "jobs".to_owned(), if_empty, if_unused: !if_empty, ..QueueDelete::default() };
        let end = publisher(&cluster, 1).call(&delete, PATIENCE).expect_err("nobody can decide");
        assert!(matches!(end, End::Closed { code: 406, .. }), "{end}");
    }
    ctl(&cluster, 1, &["delete_queue", "jobs"]);
    await_fields(&cluster, 1, "overview", &totals(0, 0, 0));
    cluster.finish();
}
