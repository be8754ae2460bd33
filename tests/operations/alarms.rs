//! Memory and disk alarms block publishers on every node until they clear, and removing messages
//! clears them.

use warren_tests::amqp::fallible::{Connection, Event, Tags};
use warren_tests::cluster::{Cluster, NODES, PATIENCE, await_some};
use warren_tests::load::{cluster_with, publish, publisher};
use warren_tests::mqtt::{Client, Connect, Publish, ReasonCode, clean, message, text};
use warren_tests::operator::ctl;

const QUEUE: &str = "alarms";

fn next(connection: &mut Connection) -> Event {
    connection
        .next(PATIENCE)
        .expect("the connection goes on")
        .expect("something is said in time")
}

fn check(limits: (&str, &str), reason: &str) {
    let mut cluster = Cluster::start_with(&[]);
    // The publisher and the alarm are on different nodes.
    let mut connection =
        Connection::open(&cluster.address(0), PATIENCE).expect("a whole cluster serves");
    connection
        .confirm(PATIENCE)
        .expect("a channel takes confirm.select");
    connection
        .declare(QUEUE, "quorum", PATIENCE)
        .expect("a whole cluster declares");
    cluster.kill(2);
    cluster.spawn_with(2, &[limits]);
    cluster.await_ready(2);
    // Publishes are accepted until the alarm reaches this node.
    loop {
        connection
            .publish(QUEUE, b"message")
            .expect("the connection goes on");
        match next(&mut connection) {
            Event::Confirmed(_) => {}
            Event::Blocked(text) => {
                assert_eq!(text, reason);
                break;
            }
            other => panic!("to a publisher: {other:?}"),
        }
    }
    // The last publish is held back.
    cluster.kill(2);
    cluster.start_node(2);
    cluster
        .ctl(0, &["check_alarms"])
        .expect("an alarm does not outlive its process");
    assert_eq!(next(&mut connection), Event::Unblocked);
    assert_eq!(next(&mut connection), confirmed(connection.published()));
    connection.close(PATIENCE).expect("a whole cluster serves");
    cluster.finish();
}

fn confirmed(tag: u64) -> Event {
    Event::Confirmed(Tags {
        tag,
        multiple: false,
    })
}

#[test]
fn a_node_low_on_memory_holds_publishers_back() {
    check(
        ("WARREN_LIMITS_MEMORY_HIGH_WATERMARK", "1MB"),
        "low on memory",
    );
}

#[test]
fn a_node_low_on_disk_holds_publishers_back() {
    check(
        ("WARREN_LIMITS_DISK_FREE_LIMIT", "1000000TB"),
        "low on disk",
    );
}

#[test]
fn a_blocked_client_stores_nothing_and_its_deliveries_are_requeued_when_it_disconnects() {
    let cluster = cluster_with(&[(QUEUE, "quorum")]);
    let mut connection = publisher(&cluster, 0);
    publish(&mut connection, QUEUE, [b"job".to_vec()]);
    connection
        .consume(QUEUE, 1, PATIENCE)
        .expect("a whole cluster serves");
    assert!(matches!(next(&mut connection), Event::Delivered(_)));
    ctl(&cluster, 0, &["set_disk_free_limit", "1000000GB"]);
    // Messages without a queue are accepted until the alarm reaches the connection.
    while {
        connection
            .publish("nowhere", b"")
            .expect("the connection goes on");
        !matches!(next(&mut connection), Event::Blocked(_))
    } {}
    let mut newcomer = publisher(&cluster, 0);
    newcomer
        .publish(QUEUE, b"first")
        .expect("the socket has room");
    assert!(matches!(next(&mut newcomer), Event::Blocked(_)));
    drop((connection, newcomer));
    await_some("only the job is ready", PATIENCE, || {
        let row = cluster.queue(0, QUEUE)?;
        let is_back = row["messages_ready"] == 1 && row["messages"] == 1;
        is_back.then_some(()).ok_or_else(|| row.to_string())
    });
    cluster.finish();
}

/// The size of the largest node's store.
fn largest_mib(cluster: &Cluster) -> u64 {
    let files = |node| std::fs::read_dir(cluster.data(node).join("log")).expect("a store");
    let size = |node| -> u64 {
        files(node)
            .filter_map(|file| Some(file.ok()?.metadata().ok()?.len()))
            .sum()
    };
    (0..NODES).map(size).max().unwrap_or(0) >> 20
}

fn await_small_stores(cluster: &Cluster, limit_mib: u64) {
    await_some("the stores are small", PATIENCE, || {
        match largest_mib(cluster) {
            mib if mib < limit_mib => Ok(()),
            mib => Err(format!("{mib} MiB")),
        }
    });
}

/// 64 KiB that differ for each number.
fn body(number: u64) -> Vec<u8> {
    (0..8_192)
        .flat_map(|at: u64| {
            (at ^ number)
                .wrapping_mul(0x9E37_79B9_7F4A_7C15)
                .to_le_bytes()
        })
        .collect()
}

#[test]
fn a_purge_gives_the_disk_space_back_without_further_traffic() {
    let cluster = cluster_with(&[(QUEUE, "quorum")]);
    publish(&mut publisher(&cluster, 0), QUEUE, (0..1_000).map(body));
    assert!(largest_mib(&cluster) >= 60);
    ctl(&cluster, 0, &["purge_queue", QUEUE]);
    await_small_stores(&cluster, 8);
    cluster.finish();
}

#[test]
fn retained_messages_do_not_keep_the_space_of_replaced_ones_and_no_large_will_passes_an_alarm() {
    let cluster = Cluster::start();
    let mut device = Client::connect(&cluster.mqtt_address(0), &clean("device"));
    for number in 0..1_000 {
        device.post(Publish {
            retain: true,
            ..message(&format!("kept/{number:03}"), 0, number.to_string())
        });
        device.post(Publish {
            retain: true,
            ..message("replaced", 0, body(number))
        });
    }
    device.publish(Publish {
        retain: true,
        ..message("replaced", 1, "")
    });
    await_small_stores(&cluster, 30);
    device.subscribe("kept/+", 0);
    (0..1_000).for_each(|number| assert_eq!(text(&device.take()), number.to_string()));

    ctl(&cluster, 0, &["set_disk_free_limit", "1000000GB"]);
    let attempt = |len| {
        let connect = Connect {
            will: Some(message("will", 1, vec![0; len])),
            ..clean("testator")
        };
        Client::attempt(&cluster.mqtt_address(0), &connect).map(Client::disconnect)
    };
    let refusal = await_some("the alarm", PATIENCE, || {
        attempt(2_000).err().ok_or_else(String::new)
    });
    assert_eq!(
        (refusal, attempt(10)),
        (Some(ReasonCode::UNAVAILABLE), Ok(()))
    );
    cluster.finish();
}
