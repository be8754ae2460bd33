//! Configured limits on channels, consumers, queues, exchanges and virtual hosts.

use warren_tests::amqp::fallible::Connection;
use warren_tests::amqp::method::*;
use warren_tests::amqp::shorthand::{consume, durable, exchange};
use warren_tests::amqp::wire::{Table, Value};
use warren_tests::amqp::{Client, End};
use warren_tests::cluster::{Cluster, PATIENCE, await_some, name};

/// Opens a connection with `channels` channels.
fn with_channels(cluster: &Cluster, node: usize, channels: usize) -> Client {
    let mut client = cluster.login(node).connect();
    for _ in 0..channels {
        client.channel();
    }
    client
}

#[test]
fn a_node_enforces_its_configured_limits() {
    let cluster = Cluster::start_with(&[
        ("WARREN_AMQP_CHANNELS_MAX", "3"),
        ("WARREN_AMQP_CONSUMERS_MAX", "1"),
        ("WARREN_AMQP_DEFAULT_QUEUE_TYPE", "quorum"),
        ("WARREN_CLUSTER_QUEUES_MAX", "2"),
        ("WARREN_CLUSTER_EXCHANGES_MAX", "8"),
        ("WARREN_CLUSTER_VHOSTS_MAX", "1"),
    ]);
    // The channel limit is per node, across all of its connections.
    let one = with_channels(&cluster, 0, 2);
    let mut two = with_channels(&cluster, 0, 1);
    let node = name(0);
    let text = format!(
        "NOT_ALLOWED - number of channels opened on node '{node}' has reached the maximum allowed \
         limit of 3"
    );
    two.refused(2, &ChannelOpen::default())
        .connection_error_like(530, &[&text]);
    let mut far = with_channels(&cluster, 1, 3);
    one.close();
    await_some("room for channels again", PATIENCE, || {
        let mut client = cluster.login(0).connect();
        match client.try_call(1, &ChannelOpen::default()) {
            Ok(_) => {
                client.call(1, &durable("first"));
                client.close();
                Ok(())
            }
            Err(closed) => Err(closed.text),
        }
    });

    // Without an explicit queue type the node's default applies; an explicit type overrides it.
    far.call(1, &durable("first"));
    let classic = QueueDeclare {
        arguments: Table::from([("x-queue-type", Value::from("classic"))]),
        ..durable("first")
    };
    let text = "PRECONDITION_FAILED - inequivalent arg 'x-queue-type' for queue 'first' in vhost '/': received 'classic' \
                but current is 'quorum'";
    far.refused(1, &classic)
        .channel_error::<QueueDeclare>(406, text);
    far.call(
        2,
        &QueueDeclare {
            arguments: Table::from([("x-queue-type", Value::from("classic"))]),
            ..durable("second")
        },
    );
    let text =
        "PRECONDITION_FAILED - cannot declare queue 'third': queue limit in cluster (2) is reached";
    far.refused(3, &durable("third"))
        .channel_error::<QueueDeclare>(406, text);
    // An existing queue can still be redeclared.
    far.call(2, &durable("first"));

    // Seven exchanges are predeclared.
    far.call(2, &exchange("eighth", "direct"));
    let channel = far.channel();
    let text = "PRECONDITION_FAILED - cannot declare exchange 'ninth' in vhost '/': exchange limit of 8 is reached";
    far.refused(channel, &exchange("ninth", "direct"))
        .channel_error::<ExchangeDeclare>(406, text);
    far.call(2, &exchange("eighth", "direct"));

    let refused = cluster
        .ctl(0, &["add_vhost", "more"])
        .expect_err("one is enough");
    assert!(
        refused.contains("cannot create vhost 'more': vhost limit of 1 is reached"),
        "{refused}"
    );

    far.call(2, &consume("first", "one"));
    far.refused(2, &consume("first", "two"))
        .connection_error::<BasicConsume>(
            530,
            "NOT_ALLOWED - reached maximum (1) of consumers per channel",
        );
    assert_eq!(
        cluster.login(1).attempt().map(Client::close),
        Ok::<(), End>(())
    );
    cluster.finish();
}

#[test]
fn list_connections_shows_the_memory_of_an_open_transaction() {
    const LEN: usize = 1 << 20;
    let cluster = Cluster::start();
    let await_memory = |what: &str, is_large: bool| {
        await_some(what, PATIENCE, || {
            let rows = cluster.rows(1, &["list_connections", "memory"])?;
            let memory = rows.first().and_then(|row| row["memory"].as_u64());
            let fits = memory.is_some_and(|memory| (memory >= LEN as u64) == is_large);
            fits.then_some(()).ok_or_else(|| format!("{rows:?}"))
        });
    };
    let mut connection = Connection::open(&cluster.address(0), PATIENCE).expect("it serves");
    connection
        .call(&TxSelect::default(), PATIENCE)
        .expect("it serves");
    connection
        .publish("nowhere", &vec![0; LEN])
        .expect("it is written");
    await_memory("the message is counted", true);
    connection
        .call(&TxRollback::default(), PATIENCE)
        .expect("it serves");
    await_memory("the message is no longer counted", false);
    connection.close(PATIENCE).expect("it serves");
    cluster.finish();
}
