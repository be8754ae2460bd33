//! A disk that does not answer holds up only those who need it.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use serde_json::json;
use warren_tests::amqp::Client;
use warren_tests::amqp::method::{BasicConsume, QueueDeclare, TxCommit, TxCommitOk, TxSelect};
use warren_tests::amqp::shorthand::{
    ack, bind, consume, counts, drain, durable, fill, prefetch, quorum, until_ready, with,
};
use warren_tests::amqp::wire::{Properties, Table};
use warren_tests::cluster::{Cluster, NODES, PATIENCE, await_some, name};
use warren_tests::operator::ctl;

/// So many bodies of this size cause a snapshot, so a restarted replica does not read the first
/// ones again.
const COUNT: u32 = 30;
const SIZE: usize = 200_000;

fn body(number: u32) -> String {
    format!("{number:04}").repeat(SIZE / 4)
}

/// Returns the paths of the library to preload, and of the file that switches it on.
pub(crate) fn slow_disk(cluster: &Cluster) -> [String; 2] {
    let [library, switch] =
        ["slow_disk.so", "slow"].map(|name| cluster.path(0).join(name).display().to_string());
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("bench/slow_disk.c");
    let status = Command::new("cc")
        .args(["-shared", "-fPIC", "-o", &library])
        .arg(source)
        .arg("-ldl")
        .status();
    assert!(
        status.as_ref().is_ok_and(|status| status.success()),
        "{status:?}"
    );
    [library, switch]
}

/// Starts a cluster. Returns for each node the file that stops its syncs. The HTTP API is at the
/// address for TLS.
pub(crate) fn start_with_switches(options: &[(&str, &str)]) -> (Cluster, [String; NODES]) {
    let mut cluster = Cluster::prepare(options);
    let [library, switch] = slow_disk(&cluster);
    let switches = std::array::from_fn(|node| format!("{switch}{node}"));
    for (node, switch) in switches.iter().enumerate() {
        let api = ("WARREN_MANAGEMENT_LISTEN", &*cluster.tls_address(node));
        cluster.spawn_with(
            node,
            &[
                ("LD_PRELOAD", &library),
                ("SYNC_MS", "3600000"),
                ("SLOW_WHILE", switch),
                api,
            ],
        );
    }
    cluster.await_healthy();
    cluster.begin_faults();
    (cluster, switches)
}

pub(crate) fn connect(cluster: &Cluster, node: usize) -> Client {
    let mut client = cluster.login(node).connect();
    let channel = client.channel();
    client.confirm(channel);
    client
}

#[test]
fn calls_and_reads_go_on_while_no_disk_syncs_and_all_that_is_promised_waits() {
    let mut cluster = Cluster::prepare(&[]);
    let [library, switch] = slow_disk(&cluster);
    for node in 0..NODES {
        cluster.spawn_with(
            node,
            &[
                ("LD_PRELOAD", &library),
                ("SYNC_MS", "3600000"),
                ("SLOW_WHILE", &switch),
            ],
        );
    }
    cluster.await_healthy();
    let [mut caller, mut server, mut other, mut transaction] = [0, 1, 2, 0].map(|node| {
        let mut client = cluster.login(node).connect();
        client.channel();
        client
    });
    let mut publisher = connect(&cluster, 2);
    for queue in [
        durable("requests"),
        durable("replies"),
        durable("booked"),
        quorum("safe"),
        quorum("empty"),
    ] {
        caller.call(1, &queue);
    }
    caller.call(1, &consume("replies", ""));
    server.call(1, &consume("requests", ""));
    transaction.call(1, &TxSelect::default());
    let publish = |client: &mut Client, queue, body: &str| {
        client.publish(1, "", queue, &Properties::persistent(), body.as_bytes());
    };
    let call = |caller: &mut Client, server: &mut Client, number: u64| {
        publish(caller, "requests", &number.to_string());
        let request = server.delivery(1).text();
        publish(server, "replies", &request);
        assert_eq!(caller.delivery(1).text(), number.to_string());
        for client in [caller, server].iter_mut() {
            client.send(1, &ack(number));
        }
    };
    other.call(1, &consume("booked", ""));
    other.call(1, &consume("safe", ""));
    // The confirms show that the leases which the consumers' arrival has caused are committed.
    for queue in ["requests", "replies", "booked"] {
        publish(&mut publisher, queue, "first");
    }
    publisher.confirmed(1);
    for client in [&mut caller, &mut server, &mut other].iter_mut() {
        drop(client.delivery(1));
    }
    assert!(other.get(1, "empty", false).is_none());

    fs::write(&switch, "").expect("the node's directory can be written");
    publish(&mut publisher, "booked", "early");
    assert_eq!(other.delivery(1).text(), "early");
    publish(&mut publisher, "safe", "second");
    publish(&mut transaction, "booked", "second");
    transaction.send(1, &TxCommit::default());
    (2..50).for_each(|number| call(&mut caller, &mut server, number));
    assert_eq!(counts(&mut caller, 1, "empty"), (0, 0));
    assert!(other.get(1, "empty", false).is_none());
    assert!(other.pending(1).is_empty(), "a delivery before its commit");
    publisher.call(1, &prefetch(1));
    assert!(
        publisher.pending(1).is_empty(),
        "a confirm before its commit"
    );
    fs::remove_file(&switch).expect("it was written");

    transaction.expect::<TxCommitOk>(1);
    publisher.confirmed(1);
    (0..2).for_each(|_| assert_eq!(other.delivery(1).text(), "second"));
    drop((caller, server, other, transaction, publisher));
    cluster.finish();
}

#[test]
fn the_only_worker_goes_on_while_a_backlog_a_stream_and_dead_letters_wait_for_the_disk() {
    let mut cluster = Cluster::prepare(&[("WARREN_RUNTIME_WORKERS", "1")]);
    let [library, switch] = slow_disk(&cluster);
    cluster.start_single();
    let mut client = connect(&cluster, 0);
    let mut limited = Table::from([
        ("x-dead-letter-exchange", ""),
        ("x-dead-letter-routing-key", "dead"),
    ]);
    limited
        .0
        .extend(Table::from([("x-max-length", COUNT as i32)]).0);
    for queue in [
        quorum("dead"),
        quorum("jobs"),
        with("log", "stream", Table::default()),
        with("full", "quorum", limited),
    ] {
        client.call(1, &queue);
    }
    let publish = |client: &mut Client, number| {
        for queue in ["jobs", "log", "full"] {
            client.publish(
                1,
                "",
                queue,
                &Properties::persistent(),
                body(number).as_bytes(),
            );
        }
        client.confirmed(1);
    };
    (0..COUNT).for_each(|number| publish(&mut client, number));
    drop(client);
    cluster.stop_all();
    cluster.spawn_with(
        0,
        &[
            ("LD_PRELOAD", &library),
            ("READ_MS", "3600000"),
            ("SLOW_WHILE", &switch),
        ],
    );
    cluster.await_healthy();
    let mut client = connect(&cluster, 0);
    let mut worker = connect(&cluster, 0);
    let mut reader = connect(&cluster, 0);
    // This shows that all replicas have applied their logs.
    publish(&mut client, COUNT);
    until_ready(&mut client, 1, "dead", 1);

    fs::write(&switch, "").expect("the node's directory can be written");
    client.call(1, &quorum("new"));
    worker.call(1, &consume("jobs", ""));
    reader.call(1, &prefetch(100));
    reader.call(
        1,
        &BasicConsume {
            arguments: Table::from([("x-stream-offset", "first")]),
            ..consume("log", "")
        },
    );
    (COUNT + 1..2 * COUNT).for_each(|number| publish(&mut client, number));
    fs::remove_file(&switch).expect("it was written");

    for number in 0..2 * COUNT {
        assert!(
            worker.delivery(1).text() == body(number) && reader.delivery(1).text() == body(number),
            "{number}"
        );
    }
    until_ready(&mut client, 1, "dead", COUNT);
    assert!(
        drain(&mut client, 1, "dead")
            .into_iter()
            .eq((0..COUNT).map(body))
    );
    drop((client, worker, reader));
    cluster.finish();
}

#[test]
fn a_shovel_on_a_node_that_lags_routes_by_a_binding_that_was_made_elsewhere() {
    let (cluster, switches) = start_with_switches(&[]);
    // A transient source needs no disk, wherever it is.
    let mut client = connect(&cluster, 0);
    client.call(
        1,
        &QueueDeclare {
            durable: false,
            ..durable("source")
        },
    );
    client.call(1, &quorum("target"));
    let shovel = json!({"src-uri": "amqp://", "src-queue": "source", "dest-uri": "amqp://", "dest-exchange": "amq.fanout"});
    ctl(
        &cluster,
        0,
        &["set_parameter", "shovel", "s", &shovel.to_string()],
    );
    let sick = await_some("the shovel runs", PATIENCE, || {
        let rows = cluster.rows(0, &["shovel_status"])?;
        let runs = |node: &usize| {
            rows.iter()
                .any(|row| row["state"] == "running" && row["node"] == name(*node))
        };
        (0..NODES).find(runs).ok_or_else(|| format!("{rows:?}"))
    });
    let healthy = (sick + 1) % NODES;
    client = connect(&cluster, healthy);

    fs::write(&switches[sick], "").expect("the node's directory can be written");
    client.call(1, &bind("target", "amq.fanout", ""));
    fill(&mut client, "source", &["first", "second"]);
    await_some("the shovel has taken both messages", PATIENCE, || {
        let rows = cluster.rows(healthy, &["shovel_status"])?;
        let has_taken = rows
            .iter()
            .any(|row| row["pending"] == 2 || row["forwarded"] == 2);
        has_taken.then_some(()).ok_or_else(|| format!("{rows:?}"))
    });
    fs::remove_file(&switches[sick]).expect("it was written");

    until_ready(&mut client, 1, "target", 2);
    assert_eq!(drain(&mut client, 1, "target"), ["first", "second"]);
    drop(client);
    cluster.finish();
}

#[test]
fn the_http_api_of_a_node_that_lags_refuses_a_user_who_was_deleted_elsewhere() {
    let (cluster, switches) = start_with_switches(&[]);
    ctl(&cluster, 0, &["add_user", "a", "b"]);
    ctl(&cluster, 0, &["set_user_tags", "a", "administrator"]);
    let ask = |path: &str| {
        let mut stream = TcpStream::connect(cluster.tls_address(2)).expect("HTTP is served");
        let request = format!(
            "GET /api/{path} HTTP/1.1\r\nconnection: close\r\nauthorization: Basic YTpi\r\n\r\n"
        );
        stream
            .write_all(request.as_bytes())
            .expect("the connection is open");
        stream
    };
    let status = |mut stream: TcpStream| {
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("an answer");
        answer.split(' ').nth(1).unwrap_or_default().to_owned()
    };
    assert_eq!(status(ask("users")), "200");

    fs::write(&switches[2], "").expect("the node's directory can be written");
    ctl(&cluster, 0, &["delete_user", "a"]);
    let waiting = ask("users");
    // A probe does not wait, and its answer shows that the node has had time to read the request
    // before it.
    status(ask("health/checks/local-alarms"));
    fs::remove_file(&switches[2]).expect("it was written");

    assert_eq!(status(waiting), "401");
    cluster.finish();
}
