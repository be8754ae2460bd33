//! Dormant queues do all that the others do, and wake only for that.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use serde_json::json;
use warren_tests::amqp::Client;
use warren_tests::amqp::shorthand::{consume, drain, durable, fill, until_ready, with};
use warren_tests::amqp::wire::{Table, Value};
use warren_tests::cluster::{Cluster, NODES, PATIENCE, await_some, name};
use warren_tests::http::{await_fields, metrics_address, spawn_with_http};

/// More than a step of the sweep opens, and than a session uses at a time.
const QUEUES: usize = 300;

fn start() -> Cluster {
    let mut cluster = Cluster::prepare(&[("WARREN_LIMITS_IDLE_REPLICAS_MAX", "0")]);
    (0..NODES).for_each(|node| spawn_with_http(&mut cluster, node));
    cluster.await_healthy();
    cluster
}

/// The sum of the series whose names begin with `name`, on these nodes.
fn metric(cluster: &Cluster, nodes: &[usize], name: &str) -> u64 {
    let of_node = |node: &usize| {
        let mut socket = TcpStream::connect(metrics_address(cluster, *node)).expect("it listens");
        let mut text = String::new();
        socket
            .write_all(b"GET /metrics HTTP/1.0\r\nhost: a\r\n\r\n")
            .expect("the node reads");
        socket.read_to_string(&mut text).expect("the node answers");
        let values = text
            .lines()
            .filter(|line| line.starts_with(name))
            .map(|line| line.rsplit(' ').next()?.parse::<u64>().ok());
        values
            .reduce(|sum, value| Some(sum? + value?))
            .flatten()
            .unwrap_or_else(|| panic!("no {name} in {text}"))
    };
    nodes.iter().map(of_node).sum()
}

#[track_caller]
fn await_dormant(cluster: &Cluster, nodes: &[usize], queues: usize) {
    await_some("all queues are dormant", PATIENCE, || {
        let counts = [
            "warren_replicas",
            "warren_awake_replicas",
            "warren_sweep_backlog",
        ]
        .map(|name| metric(cluster, nodes, name));
        if counts == [(queues * nodes.len()) as u64, 0, 0] {
            Ok(())
        } else {
            Err(format!("{counts:?}"))
        }
    });
}

#[track_caller]
fn await_listed(cluster: &Cluster, node: usize) {
    await_fields(
        cluster,
        node,
        "overview",
        &json!({"/queue_totals/messages": QUEUES, "/queue_totals/queues_not_counted": 0}),
    );
    await_some("all queues are listed", PATIENCE, || {
        let rows = cluster.rows(
            node,
            &[
                "list_queues",
                "name",
                "state",
                "messages",
                "head_message_timestamp",
            ],
        )?;
        let wrong = rows
            .iter()
            .find(|row| row["state"] != "running" || row["messages"] != 1);
        wrong.map_or(Ok(()), |row| Err(row.to_string()))
    });
}

fn wipe(cluster: &mut Cluster, node: usize) {
    cluster.kill(node);
    std::fs::remove_dir_all(cluster.data(node)).expect("the node has a data directory");
    spawn_with_http(cluster, node);
    cluster.await_ready(node);
}

#[test]
fn failures_and_listings_wake_no_queue_and_an_empty_disk_gets_them_all() {
    let mut cluster = start();
    let mut client = cluster.login(0).connect();
    let channel = client.channel();
    let names = Vec::from_iter((0..QUEUES).map(|at| format!("idle-{at}")));
    for name in &names {
        client.call(channel, &durable(name));
        client.call(
            channel,
            &warren_tests::amqp::shorthand::bind(name, "amq.fanout", ""),
        );
    }
    client.confirm(channel);
    client.publish(
        channel,
        "amq.fanout",
        "",
        &warren_tests::amqp::wire::Properties::persistent(),
        b"all",
    );
    client.confirmed(channel);
    client.close();
    await_dormant(&cluster, &[0, 1, 2], QUEUES);
    let woken = |cluster: &Cluster| metric(cluster, &[1, 2], "warren_replica_wake_ups_total");
    let before = woken(&cluster);
    await_listed(&cluster, 1);

    cluster.kill(0);
    await_listed(&cluster, 1);
    assert!(
        cluster
            .ctl(1, &["check_if_node_is_quorum_critical"])
            .is_err(),
        "two nodes are left"
    );
    spawn_with_http(&mut cluster, 0);
    cluster.await_ready(0);
    await_dormant(&cluster, &[0, 1, 2], QUEUES);
    await_listed(&cluster, 0);
    assert_eq!(
        cluster
            .ctl(1, &["check_if_node_is_quorum_critical"])
            .map(drop),
        Ok(())
    );
    assert_eq!(woken(&cluster), before);

    // An empty replica of a queue that has moved does not know the members.
    for command in ["delete_member", "add_member"] {
        cluster
            .ctl(0, &[command, &names[0], &name(2)])
            .expect("all nodes run");
    }
    // In the end, no disk is left that has got the messages from the client.
    for node in 0..NODES {
        await_dormant(&cluster, &[0, 1, 2], QUEUES);
        wipe(&mut cluster, node);
        cluster
            .ctl(node, &["await_redundancy"])
            .expect("the sweep ends");
        assert_eq!(
            cluster
                .ctl(
                    node,
                    &["check_if_new_quorum_queue_replicas_have_finished_initial_sync"]
                )
                .map(drop),
            Ok(())
        );
    }
    let mut client = cluster.login(1).connect();
    let channel = client.channel();
    names
        .iter()
        .step_by(10)
        .for_each(|name| assert_eq!(drain(&mut client, channel, name), ["all"]));
    cluster.finish();
}

#[test]
fn a_queue_wakes_for_a_dead_consumer_a_waiting_one_a_policy_and_an_operator() {
    let mut cluster = start();
    let [mut dying, mut living] = [0, 1].map(|node| cluster.login(node).connect());
    let channel = dying.channel();
    assert_eq!(living.channel(), channel);
    let to_dead = Table::from([
        ("x-dead-letter-exchange", Value::from("")),
        ("x-dead-letter-routing-key", Value::from("dead")),
    ]);
    for queue in [
        durable("held"),
        durable("awaited"),
        durable("seen"),
        durable("dead"),
        with("old", "quorum", to_dead),
    ] {
        dying.call(channel, &queue);
    }
    for queue in ["held", "seen", "old"].into_iter() {
        fill(&mut dying, queue, &[queue]);
    }
    dying.call(channel, &consume("held", "first"));
    assert_eq!(dying.delivery(channel).text(), "held");
    living.call(channel, &consume("held", "second"));
    living.call(channel, &consume("awaited", "third"));
    await_dormant(&cluster, &[0, 1, 2], 5);

    cluster.kill(0);
    let next = |client: &mut Client| client.delivery(channel).text();
    assert_eq!(next(&mut living), "held");
    fill(&mut cluster.login(2).connect(), "awaited", &["late"]);
    assert_eq!(next(&mut living), "late");
    await_fields(
        &cluster,
        2,
        "warren/queues/%2F/seen/messages",
        &json!({"/scanned": 1}),
    );

    // The queue falls dormant again before its message expires.
    cluster
        .ctl(
            1,
            &["set_policy", "ttl", "^old$", r#"{"message-ttl": 8000}"#],
        )
        .expect("two nodes are a majority");
    fill(&mut living, "old", &["new"]);
    living.until("a dead letter", |client| {
        client
            .get(channel, "dead", true)
            .filter(|(got, _)| got.text() == "new")
    });
    until_ready(&mut living, channel, "dead", 0);
    cluster.finish();
}
