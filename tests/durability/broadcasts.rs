//! What a message for many queues costs a node.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use warren_tests::amqp::shorthand::{bind, drain, durable, exclusive, until_ready, with};
use warren_tests::amqp::wire::{Properties, Table, Value};
use warren_tests::cluster::{Cluster, PATIENCE, await_some};

use crate::liveness::proxy;

/// The bytes that a node's transient queues have in memory.
fn transient_bytes(metrics: &str) -> usize {
    let mut socket = TcpStream::connect(metrics).expect("the node serves metrics");
    socket
        .write_all(b"GET /metrics HTTP/1.0\r\nhost: a\r\n\r\n")
        .expect("the node reads");
    let mut text = String::new();
    socket.read_to_string(&mut text).expect("the node answers");
    let used = text
        .lines()
        .find_map(|line| line.strip_prefix("warren_budget_used_bytes{budget=\"transient\"} "));
    used.and_then(|used| used.parse().ok())
        .unwrap_or_else(|| panic!("no budget in {text}"))
}

#[test]
fn a_broadcast_does_not_cross_a_peer_link_for_each_queue() {
    let mut cluster = Cluster::prepare(&[]);
    let bytes = Arc::new(AtomicUsize::new(0));
    // The publisher's node forwards its batches on the first route, and the queues' leader appends
    // on the second.
    let _proxies = [(1, 0), (0, 2)].map(|(from, to)| {
        let spare = cluster.tls_address(to);
        let target = cluster.cluster_address(to);
        let text = std::fs::read_to_string(cluster.file(from)).expect("the file was written");
        std::fs::write(cluster.file(from), text.replace(&target, &spare))
            .expect("the file can be written");
        proxy(&spare, &target, Arc::clone(&bytes))
    });
    cluster.start_all();
    let mut owner = cluster.login(0).connect();
    let channel = owner.channel();
    let queues: Vec<String> = (0..20).map(|number| format!("device{number}")).collect();
    for queue in &queues {
        owner.call(channel, &durable(queue));
        owner.call(channel, &bind(queue, "amq.fanout", ""));
    }
    let mut publisher = cluster.login(1).connect();
    let sending = publisher.channel();
    publisher.confirm(sending);
    let body = "abc".repeat(100_000);
    publisher.publish(
        sending,
        "amq.fanout",
        "",
        &Properties::persistent(),
        body.as_bytes(),
    );
    publisher.confirmed(sending);
    for queue in &queues {
        assert!(
            drain(&mut owner, channel, queue) == [body.as_str()],
            "{queue}"
        );
    }
    let copies = await_some("the body to cross both links", PATIENCE, || {
        match bytes.load(Ordering::Relaxed) / body.len() {
            copies @ 2.. => Ok(copies),
            copies => Err(format!("{copies} copies")),
        }
    });
    // A link forgets the body when it is idle, which it can be in between on a busy machine.
    assert!(copies < queues.len() / 2, "{copies} copies");
    cluster.finish();
}

#[test]
fn a_nodes_transient_queues_keep_a_broadcast_once_wherever_it_comes_from() {
    let mut cluster = Cluster::prepare(&[("WARREN_LIMITS_UNAPPLIED_BYTES_MAX", "256KiB")]);
    let metrics = cluster.tls_address(0);
    cluster.spawn_with(0, &[("WARREN_PROMETHEUS_LISTEN", &metrics)]);
    (1..3).for_each(|node| cluster.spawn(node));
    cluster.await_healthy();
    let mut owner = cluster.login(0).connect();
    let channel = owner.channel();
    let queues: Vec<String> = (0..10).map(|number| format!("screen{number}")).collect();
    for (at, queue) in queues.iter().enumerate() {
        owner.call(
            channel,
            &if at == 0 {
                durable(queue)
            } else {
                exclusive(queue)
            },
        );
        owner.call(channel, &bind(queue, "amq.fanout", ""));
    }
    let expires = [
        ("x-message-ttl", Value::from(0)),
        ("x-dead-letter-exchange", Value::from("amq.fanout")),
    ];
    owner.call(channel, &with("expires", "classic", Table::from(expires)));

    // From the same node, from another one, and as dead letters. The longer message goes to a few
    // queues at a time.
    let mut bodies = Vec::new();
    for (node, exchange) in [(0, "amq.fanout"), (1, "amq.fanout"), (2, "")] {
        let mut publisher = cluster.login(node).connect();
        let sending = publisher.channel();
        publisher.confirm(sending);
        for len in [5_000, 50_000] {
            let body = bodies.len().to_string().repeat(len);
            publisher.publish(
                sending,
                exchange,
                "expires",
                &Properties::persistent(),
                body.as_bytes(),
            );
            publisher.confirmed(sending);
            bodies.push(body);
        }
    }
    for queue in queues.iter() {
        until_ready(&mut owner, channel, queue, 6);
    }
    let used = transient_bytes(&metrics);
    assert!((165_000..170_000).contains(&used), "{used} bytes");
    for queue in &queues {
        assert!(drain(&mut owner, channel, queue) == bodies, "{queue}");
    }
    await_some(
        "the memory to be freed",
        PATIENCE,
        || match transient_bytes(&metrics) {
            0 => Ok(()),
            used => Err(format!("{used} bytes")),
        },
    );
    cluster.finish();
}

#[test]
fn a_nodes_durable_queues_store_a_broadcast_once_and_keep_it_for_the_last_of_them() {
    let mut cluster = Cluster::start();
    let mut client = cluster.login(0).connect();
    let channel = client.channel();
    let queues: Vec<String> = (0..20).map(|number| format!("device{number}")).collect();
    for queue in &queues {
        client.call(channel, &durable(queue));
        client.call(channel, &bind(queue, "amq.fanout", ""));
    }
    let body = "document".repeat(25_000);
    client.confirm(channel);
    client.publish(
        channel,
        "amq.fanout",
        "",
        &Properties::persistent(),
        body.as_bytes(),
    );
    client.confirmed(channel);
    for half in queues.chunks(10) {
        cluster.kill_all(&[0, 1, 2]);
        for node in 0..3 {
            let files =
                std::fs::read_dir(cluster.data(node).join("log")).expect("the node has a store");
            let bytes: u64 = files
                .flatten()
                .flat_map(|file| file.metadata())
                .map(|file| file.len())
                .sum();
            assert!(
                bytes < 5 * body.len() as u64,
                "node {node} has {bytes} bytes"
            );
        }
        cluster.start_all();
        let mut client = cluster.login(1).connect();
        let channel = client.channel();
        for queue in half {
            until_ready(&mut client, channel, queue, 1);
            assert!(
                drain(&mut client, channel, queue) == [body.as_str()],
                "{queue}"
            );
            cluster
                .ctl(1, &["delete_queue", queue])
                .expect("the queue exists");
        }
    }
    cluster.finish();
}
