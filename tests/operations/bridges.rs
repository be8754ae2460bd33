//! Shovels and federation between separate clusters: while nodes of both are killed, in a ring, and
//! over TLS.
//!
//! Under load, the destination queues are read only after the last kill. So every repeat in them is
//! a bridge's, and not a redelivery to the test's own consumer.

use std::collections::BTreeSet;
use std::time::Instant;

use serde_json::{Value as Json, json};
use warren_perf::check::history::{DeliveryRecord, History};
use warren_tests::amqp::method::{BasicConsume, ExchangeDelete, QueueDeclare};
use warren_tests::amqp::shorthand::{
    bind, consume, counts, drain, durable, exchange, fill, quorum, until_ready, with,
};
use warren_tests::amqp::wire::{Properties, Table, Value};
use warren_tests::amqp::{Client, fallible};
use warren_tests::certificates::{Authority, LEAF, P256};
use warren_tests::cluster::{Cluster, NODES, PATIENCE, await_some, name};
use warren_tests::load::{Load, assert_kept, receipt};
use warren_tests::operator::ctl;

const CLUSTER_NAME: &str = "WARREN_CLUSTER_DISPLAY_NAME";
/// The exchange that the load publishes to, with a source's name as the key.
const EXCHANGE: &str = "amq.direct";
const PREFETCH: u64 = 100;

/// A client of a node, and an open channel.
fn connect(cluster: &Cluster, node: usize) -> (Client, u16) {
    let mut client = cluster.login(node).connect();
    let channel = client.channel();
    (client, channel)
}

/// The URIs of all members.
fn uris(cluster: &Cluster) -> Json {
    let uri = |node: &usize| format!("amqp://guest:guest@{}", cluster.address(*node));
    cluster.members().iter().map(uri).collect()
}

#[track_caller]
fn set(cluster: &Cluster, component: &str, name: &str, value: &Json) {
    let set = cluster.ctl(0, &["set_parameter", component, name, &value.to_string()]);
    set.expect("the parameter is valid");
}

/// Federates an exchange of `down` from `up`.
#[track_caller]
fn federate(down: &Cluster, up: &Cluster, exchange: &str, max_hops: u32) {
    let upstream = json!({"uri": uris(up), "max-hops": max_hops, "reconnect-delay": 1, "prefetch-count": PREFETCH});
    set(down, "federation-upstream", "up", &upstream);
    let pattern = format!("^{exchange}$");
    let definition = r#"{"federation-upstream":"up"}"#;
    let policy = [
        "set_policy",
        "--apply-to",
        "exchanges",
        "up",
        &pattern,
        definition,
    ];
    down.ctl(0, &policy).expect("the policy is valid");
}

#[track_caller]
fn await_binding(cluster: &Cluster, key: &str) {
    await_some(&format!("{key} is bound"), PATIENCE, || {
        let rows = cluster.rows(0, &["list_bindings", "routing_key"])?;
        let is_bound = rows.iter().any(|row| row["routing_key"] == key);
        if is_bound {
            Ok(())
        } else {
            Err(format!("{rows:?}"))
        }
    });
}

/// Waits until each queue has got more messages than a bridge can have had on their way.
#[track_caller]
fn await_growth(cluster: &Cluster, node: usize, queues: &[&str]) {
    let length = |queue: &&str| {
        await_some(&format!("{queue} is counted"), PATIENCE, || {
            let row = cluster.queue(node, queue)?;
            let length = row["messages"]
                .as_u64()
                .filter(|_| row["state"] == "running");
            length.ok_or_else(|| row.to_string())
        })
    };
    let before: Vec<u64> = queues.iter().map(length).collect();
    for (queue, before) in queues.iter().zip(before) {
        await_some(&format!("{queue} grows"), PATIENCE, || {
            if length(queue) > before + PREFETCH {
                return Ok(());
            }
            let statuses = ["shovel_status", "federation_status"]
                .map(|command| cluster.rows(node, &[command]));
            Err(format!("{statuses:?}"))
        });
    }
}

/// Takes all messages of a queue, which the load published with the key `source`. A receipt is
/// redelivered if the message has either mark of a repeat.
fn take_all(cluster: &Cluster, queue: &str, source: &str) -> Vec<DeliveryRecord> {
    let (mut client, channel) = connect(cluster, 0);
    let (ready, _) = counts(&mut client, channel, queue);
    let consume = BasicConsume {
        no_ack: true,
        ..consume(queue, "")
    };
    client.call(channel, &consume);
    let take = |_| {
        let delivery = client.delivery(channel);
        let headers = delivery.content.properties().headers.unwrap_or_default();
        let delivery = fallible::Delivery {
            tag: delivery.tag,
            redelivered: delivery.redelivered
                || headers.get("x-shovel-redelivered") == Some(&true.into()),
            body: delivery.content.body,
        };
        receipt(source, &delivery)
    };
    (0..ready).map(take).collect()
}

#[test]
fn nothing_confirmed_is_lost_and_repeats_are_marked_while_nodes_of_both_clusters_are_killed() {
    const QUEUES: [&str; 3] = ["pushed", "pulled", "federated"];
    let mut from = Cluster::start_with(&[(CLUSTER_NAME, "from")]);
    let mut to = from.prepare_another(&[(CLUSTER_NAME, "to")]);
    to.start_all();
    for (node, queue) in QUEUES.into_iter().enumerate() {
        let (mut client, channel) = connect(&to, node);
        client.call(channel, &quorum(queue));
        if queue != "federated" {
            (client, _) = connect(&from, node);
            client.call(channel, &quorum(queue));
        }
        client.call(channel, &bind(queue, EXCHANGE, queue));
    }
    for (cluster, queue, source, destination) in [
        (&from, "pushed", json!("amqp://"), uris(&to)),
        (&to, "pulled", uris(&from), json!("amqp://")),
    ] {
        let shovel = json!({
            "src-uri": source, "src-queue": queue, "dest-uri": destination, "dest-queue": queue,
            "src-prefetch-count": PREFETCH, "reconnect-delay": 1,
        });
        set(cluster, "shovel", queue, &shovel);
    }
    federate(&to, &from, EXCHANGE, 1);
    await_binding(&from, "federated");

    let load = Load::publish_only(&from, EXCHANGE, &QUEUES);
    await_growth(&to, 0, &QUEUES);
    // Every node is killed once, so each bridge loses its own node and its peer. It must go on
    // while they are down.
    for node in 0..NODES {
        from.kill(node);
        await_growth(&to, node, &QUEUES);
        to.kill(node);
        await_growth(&to, (node + 1) % NODES, &QUEUES);
        from.start_node(node);
        to.start_node(node);
    }
    let sources = ["pushed", "pulled", "federation: amq.direct -> to"];
    let (mut history, _) = load.finish(&from, &sources, PATIENCE);
    // The copy of an ended connection can arrive after the marked copy of the next one. So each
    // receipt counts as another consumer's: the checker then allows one unmarked copy, in any
    // order.
    let receipts = QUEUES
        .into_iter()
        .flat_map(|queue| take_all(&to, queue, queue));
    history.deliveries = receipts.map(|receipt| vec![receipt]).collect();
    assert_kept("three bridges, six kills", &history);
    for (cluster, command) in [
        (&from, "shovel_status"),
        (&to, "shovel_status"),
        (&to, "federation_status"),
    ] {
        let rows = cluster
            .rows(0, &[command])
            .expect("a whole cluster answers");
        assert_eq!(rows.len(), 1, "{rows:?}");
    }
    to.finish();
    from.finish();
}

#[test]
fn a_shovel_between_local_durable_queues_goes_on_at_once_and_repeats_nothing() {
    let mut cluster = Cluster::start();
    for (node, queue) in [(1, "source"), (2, "target")] {
        let (mut client, channel) = connect(&cluster, node);
        client.call(channel, &quorum(queue));
        client.call(channel, &bind(queue, EXCHANGE, queue));
    }
    // The delay is longer than the test's patience: it must not apply after a change of node.
    let shovel = json!({
        "src-uri": "amqp://", "src-queue": "source", "dest-uri": "amqp://", "dest-queue": "target",
        "src-prefetch-count": PREFETCH, "reconnect-delay": 600,
    });
    set(&cluster, "shovel", "s", &shovel);
    let load = Load::publish_only(&cluster, EXCHANGE, &["source"]);
    await_growth(&cluster, 0, &["target"]);
    for queue in ["source", "target", "source", "source"] {
        let leader = cluster.leader(0, queue);
        cluster.kill(leader);
        let killed = Instant::now();
        await_growth(&cluster, (leader + 1) % NODES, &["target"]);
        println!(
            "{} led {queue}; the shovel went on within {:.1?}",
            name(leader),
            killed.elapsed()
        );
        cluster.start_node(leader);
    }
    let (history, _) = load.finish(&cluster, &["source"], PATIENCE);
    let receipts = take_all(&cluster, "target", "source");
    let distinct: BTreeSet<_> = receipts.iter().map(|receipt| receipt.attempt_id).collect();
    assert_eq!(
        receipts.len(),
        distinct.len(),
        "the shovel repeated messages"
    );
    let history = History {
        deliveries: vec![receipts],
        ..history
    };
    assert_kept("a local shovel, four kills", &history);
    cluster.finish();
}

#[test]
fn a_shovel_that_moves_a_queue_once_also_moves_what_a_silent_node_had_prefetched() {
    let mut cluster = Cluster::start();
    let (mut first, _) = connect(&cluster, 1);
    let (mut client, channel) = connect(&cluster, 0);
    first.call(1, &quorum("source"));
    drop(first);
    client.call(channel, &durable("target"));
    fill(&mut client, "source", &["message"; 50]);
    let limit = r#"{"max-length": 10, "overflow": "reject-publish"}"#;
    ctl(&cluster, 0, &["set_policy", "full", "target", limit]);
    let shovel = json!({
        "src-uri": "amqp://", "src-queue": "source", "dest-uri": "amqp://", "dest-queue": "target",
        "src-delete-after": "queue-length",
    });
    set(&cluster, "shovel", "s", &shovel);
    let await_status = |cluster: &Cluster, text: &str| {
        await_some(text, PATIENCE, || {
            let rows = Json::from(cluster.rows(0, &["shovel_status"])?).to_string();
            rows.contains(text).then_some(()).ok_or(rows)
        });
    };
    await_status(&cluster, "the destination refuses");
    cluster.lead(0, "source", 1);
    until_ready(&mut client, channel, "source", 0);
    cluster.freeze(1);
    ctl(&cluster, 0, &["clear_policy", "full"]);
    until_ready(&mut client, channel, "target", 50);
    await_status(&cluster, "[]");
    cluster.kill(1);
    cluster.start_node(1);
    drop(client);
    cluster.finish();
}

#[test]
fn shovels_from_an_exchange_or_a_stream_or_with_a_count_go_on_through_a_rolling_restart() {
    let mut cluster = Cluster::start();
    let (mut client, channel) = connect(&cluster, 0);
    let shovels = [
        (
            "to.local",
            30,
            json!({"src-uri": "amqp://", "src-exchange": "amq.fanout"}),
        ),
        (
            "to.remote",
            30,
            json!({"src-uri": uris(&cluster), "src-exchange": "amq.fanout", "ack-mode": "no-ack"}),
        ),
        (
            "to.counted",
            20,
            json!({"src-uri": "amqp://", "src-queue": "quorum", "src-delete-after": 20}),
        ),
        (
            "to.read",
            30,
            json!({"src-uri": "amqp://", "src-queue": "stream"}),
        ),
    ];
    for kind in ["quorum", "stream"] {
        client.call(channel, &with(kind, kind, Default::default()));
        client.call(channel, &bind(kind, "amq.fanout", ""));
    }
    ctl(
        &cluster,
        0,
        &[
            "set_policy",
            "full",
            "^to",
            r#"{"max-length": 10, "overflow": "reject-publish"}"#,
        ],
    );
    for (queue, _, mut shovel) in shovels.clone() {
        client.call(channel, &durable(queue));
        shovel["dest-uri"] = "amqp://".into();
        shovel["dest-queue"] = queue.into();
        set(&cluster, "shovel", queue, &shovel);
    }
    let await_rows = |cluster: &Cluster, command: &str, text: &str, count: usize| {
        await_some(text, PATIENCE, || {
            let rows = cluster.rows(0, &[command])?;
            let found = rows
                .iter()
                .filter(|row| row.to_string().contains(text))
                .count();
            (found == count)
                .then_some(())
                .ok_or_else(|| format!("{rows:?}"))
        });
    };
    await_rows(
        &cluster,
        "shovel_status",
        r#""state":"running""#,
        shovels.len(),
    );
    let bodies: Vec<String> = (0..30).map(|number| number.to_string()).collect();
    for body in &bodies {
        client.publish(
            channel,
            "amq.fanout",
            "",
            &Properties::persistent(),
            body.as_bytes(),
        );
    }
    for node in 0..NODES {
        await_rows(
            &cluster,
            "shovel_status",
            "the destination refuses",
            shovels.len(),
        );
        cluster.stop(node);
        cluster.start_node(node);
    }
    ctl(&cluster, 0, &["clear_policy", "full"]);
    (client, _) = connect(&cluster, 0);
    for (queue, count, _) in shovels {
        until_ready(&mut client, channel, queue, count);
        let moved = BTreeSet::from_iter(drain(&mut client, channel, queue));
        assert_eq!(
            moved,
            bodies[..count as usize].iter().cloned().collect(),
            "{queue}"
        );
    }
    await_rows(&cluster, "shovel_status", "to.counted", 0);
    await_rows(&cluster, "list_queues", "shovel: ", 2);
    ctl(&cluster, 0, &["delete_shovel", "to.local"]);
    ctl(&cluster, 0, &["delete_shovel", "to.remote"]);
    await_rows(&cluster, "list_queues", "shovel: ", 0);
    drop(client);
    cluster.finish();
}

#[test]
fn a_shovel_misses_nothing_of_a_source_that_is_declared_again_or_that_it_was_not_told_the_nature_of()
 {
    let mut cluster = Cluster::prepare(&[]);
    let mut far = cluster.prepare_another(&[]);
    for one in [&mut cluster, &mut far] {
        one.prepare_single();
        one.start_node(0);
    }
    let (mut client, channel) = connect(&cluster, 0);
    let (mut publisher, _) = connect(&far, 0);
    let bounded = Table::from([("x-max-length-bytes", 1 << 30)]);
    for queue in [
        with("stream", "stream", bounded),
        QueueDeclare {
            auto_delete: true,
            ..durable("private")
        },
    ] {
        publisher.call(channel, &queue);
        publisher.call(channel, &bind(&queue.queue, "amq.fanout", ""));
    }
    let declare_exchange = |client: &mut Client| {
        client.call(
            channel,
            &ExchangeDelete {
                exchange: "again".into(),
                ..ExchangeDelete::default()
            },
        );
        client.call(channel, &exchange("again", "fanout"));
    };
    [&mut client, &mut publisher]
        .into_iter()
        .for_each(declare_exchange);
    ctl(
        &cluster,
        0,
        &[
            "set_policy",
            "full",
            "^to",
            r#"{"max-length": 10, "overflow": "reject-publish"}"#,
        ],
    );
    let shovels = [
        (
            "to.stream",
            json!({"src-uri": uris(&far), "src-queue": "stream"}),
        ),
        (
            "to.private",
            json!({"src-uri": uris(&far), "src-queue": "private"}),
        ),
        (
            "to.remote",
            json!({"src-uri": uris(&far), "src-exchange": "again", "src-exchange-key": "remote"}),
        ),
        (
            "to.local",
            json!({"src-uri": "amqp://", "src-exchange": "again", "src-exchange-key": "local"}),
        ),
    ];
    for (queue, mut shovel) in shovels.clone() {
        client.call(channel, &durable(queue));
        shovel["dest-uri"] = "amqp://".into();
        shovel["dest-queue"] = queue.into();
        shovel["src-prefetch-count"] = 5.into();
        set(&cluster, "shovel", queue, &shovel);
    }
    let await_all = |cluster: &Cluster, text: &str| {
        await_some(text, PATIENCE, || {
            let rows = cluster.rows(0, &["shovel_status"])?;
            let found = rows
                .iter()
                .filter(|row| row.to_string().contains(text))
                .count();
            (found == shovels.len())
                .then_some(())
                .ok_or_else(|| format!("{rows:?}"))
        });
    };
    await_all(&cluster, r#""state":"running""#);
    [&mut client, &mut publisher]
        .into_iter()
        .for_each(declare_exchange);
    await_binding(&cluster, "local");
    await_binding(&far, "remote");
    let bodies: BTreeSet<String> = (0..30).map(|number| number.to_string()).collect();
    for body in bodies.iter().map(String::as_bytes) {
        client.publish(channel, "again", "", &Properties::persistent(), body);
        for exchange in ["again", "amq.fanout"] {
            publisher.publish(channel, exchange, "", &Properties::persistent(), body);
        }
    }
    await_all(&cluster, "the destination refuses");
    client.close();
    cluster.stop(0);
    cluster.start_node(0);
    ctl(&cluster, 0, &["clear_policy", "full"]);
    let (mut client, _) = connect(&cluster, 0);
    for (queue, _) in &shovels {
        let mut moved = BTreeSet::new();
        client.until(queue, |client| {
            moved.extend(drain(client, channel, queue));
            (moved == bodies).then_some(())
        });
    }
    cluster.finish();
    far.finish();
}

#[test]
fn three_clusters_in_a_ring_get_each_message_once() {
    const NAMES: [&str; 3] = ["a", "b", "c"];
    let first = Cluster::prepare(&[(CLUSTER_NAME, NAMES[0])]);
    let [second, third] = [1, 2].map(|at| first.prepare_another(&[(CLUSTER_NAME, NAMES[at])]));
    let mut ring = [first, second, third];
    ring.iter_mut().for_each(Cluster::start_single);
    let mut clients = ring.each_ref().map(|cluster| connect(cluster, 0));
    for (at, (client, channel)) in clients.iter_mut().enumerate() {
        client.call(*channel, &exchange("ring", "direct"));
        client.call(*channel, &durable("q"));
        for key in ["all", NAMES[at]] {
            client.call(*channel, &bind("q", "ring", key));
        }
    }
    // The limit of hops would allow several rounds, so only the clusters' names can stop a message.
    for at in 0..ring.len() {
        federate(&ring[at], &ring[(at + 1) % ring.len()], "ring", 10);
    }
    for cluster in &ring {
        for key in NAMES.iter() {
            await_binding(cluster, key);
        }
    }
    // Links keep the order, so a message that went around would arrive before those of the next
    // round.
    for round in 0..4 {
        let bodies = NAMES.map(|name| format!("{round} from {name}"));
        for ((client, channel), body) in clients.iter_mut().zip(&bodies) {
            client.publish(
                *channel,
                "ring",
                "all",
                &Properties::persistent(),
                body.as_bytes(),
            );
        }
        for (client, channel) in &mut clients {
            until_ready(client, *channel, "q", 3);
            let mut got = drain(client, *channel, "q");
            got.sort();
            assert_eq!(got, bodies);
        }
    }
    let [(a, channel), (b, _), _] = &mut clients;
    a.publish(
        *channel,
        "ring",
        "b",
        &Properties::persistent(),
        b"by way of c",
    );
    let (far, _) = b.until("two hops", |b| b.get(*channel, "q", true));
    let headers = far.content.properties().headers.unwrap_or_default();
    assert!(
        matches!(headers.get("x-received-from"), Some(Value::Array(hops)) if hops.len() == 2),
        "{headers:?}"
    );
    // Bindings do not go around either: each key is bound once for the own queue and for each other
    // cluster's.
    for cluster in &ring {
        let rows = cluster
            .rows(0, &["list_bindings", "source_name"])
            .expect("it answers");
        assert_eq!(
            rows.iter()
                .filter(|row| row["source_name"] == "ring")
                .count(),
            6
        );
    }
    ring.into_iter().rev().for_each(Cluster::finish);
}

#[test]
fn a_shovel_over_tls_checks_its_peer_and_logs_in_with_a_certificate() {
    let mut from = Cluster::prepare(&[]);
    let mut to = from.prepare_another(&[]);
    from.start_single();
    // The server's certificate signs itself, and so is its own authority.
    let authority = Authority::new(to.path(0).join("tls"));
    let [server, guest] = [("server", "server"), ("guest", "ca")].map(|(name, issuer)| {
        authority.make(name, name, P256, issuer, LEAF);
        authority.file(name).display().to_string()
    });
    to.prepare_single();
    let tls = format!(
        "listen = [{:?}]\n\
         cert_file = \"{server}.pem\"\n\
         key_file = \"{server}.key\"\n\
         ca_file = {:?}\n\
         verify_peer = true\n\
         cert_login_from = \"common_name\"",
        to.tls_address(0),
        authority.file("ca.pem")
    );
    to.configure(0, "tls", &tls);
    to.start_node(0);

    let trusted = format!("cacertfile={server}.pem");
    let external =
        format!("{trusted}&certfile={guest}.pem&keyfile={guest}.key&auth_mechanism=external");
    let (mut source, _) = connect(&from, 0);
    let (mut target, channel) = connect(&to, 0);
    for (queue, user, query, is_accepted) in [
        ("verified", "guest:guest", trusted.clone(), true),
        ("external", "nobody:nothing", external, true),
        (
            "unverified",
            "guest:guest",
            "verify=verify_none".into(),
            true,
        ),
        ("system's roots", "guest:guest", String::new(), false),
        (
            "other authority",
            "guest:guest",
            format!("cacertfile={guest}.pem"),
            false,
        ),
        (
            "other name",
            "guest:guest",
            format!("{trusted}&server_name_indication=other"),
            false,
        ),
    ] {
        source.call(channel, &durable(queue));
        target.call(channel, &durable(queue));
        let large = "x".repeat(1 << 20);
        fill(&mut source, queue, &["small", &large]);
        let uri = format!("amqps://{user}@{}?{query}", to.tls_address(0));
        let shovel =
            json!({"src-uri": "amqp://", "src-queue": queue, "dest-uri": uri, "dest-queue": queue});
        set(&from, "shovel", queue, &shovel);
        if is_accepted {
            until_ready(&mut target, channel, queue, 2);
            assert!(
                drain(&mut target, channel, queue) == ["small", &large],
                "{queue}"
            );
            continue;
        }
        await_some(&format!("{queue} is refused"), PATIENCE, || {
            let rows = from.rows(0, &["shovel_status"])?;
            let is_told = |row: &Json| {
                row["termination_reason"]
                    .to_string()
                    .contains("certificate")
            };
            let is_refused = rows.iter().any(|row| row["name"] == queue && is_told(row));
            if is_refused {
                Ok(())
            } else {
                Err(format!("{rows:?}"))
            }
        });
        assert_eq!(counts(&mut source, channel, queue), (2, 0));
    }
    to.finish();
    from.finish();
}

#[test]
fn a_shovel_starts_behind_a_message_that_it_cannot_read_and_reads_a_new_stream_from_its_start() {
    let mut cluster = Cluster::prepare(&[]);
    let mut far = cluster.prepare_another(&[]);
    far.start_single();
    cluster.prepare_single();
    cluster.spawn_with(0, &[("WARREN_AMQP_MESSAGE_SIZE_MAX", "1024")]);
    cluster.await_ready(0);

    let (mut client, channel) = connect(&cluster, 0);
    let (mut publisher, far_channel) = connect(&far, 0);
    let stream = with("stream", "stream", Table::default());
    client.call(channel, &durable("copy"));
    publisher.call(far_channel, &stream);
    fill(
        &mut publisher,
        "stream",
        &[&"too large".repeat(1_000), "a", "b", "c", "d"],
    );
    let shovel = json!({
        "src-uri": uris(&far), "src-queue": "stream", "src-consumer-args": {"x-stream-offset": 1},
        "src-prefetch-count": 1, "dest-uri": "amqp://", "dest-queue": "copy", "reconnect-delay": 1,
    });
    set(&cluster, "shovel", "shovel", &shovel);
    until_ready(&mut client, channel, "copy", 4);

    ctl(&far, 0, &["delete_queue", "stream"]);
    publisher.call(far_channel, &stream);
    fill(&mut publisher, "stream", &["e", "f"]);
    until_ready(&mut client, channel, "copy", 6);
    assert_eq!(
        drain(&mut client, channel, "copy"),
        ["a", "b", "c", "d", "e", "f"]
    );
    cluster.finish();
    far.finish();
}
