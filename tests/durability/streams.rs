//! Streams under leader failure during a read, a crash of all nodes, and replicas that lag far
//! behind.

use std::ops::Range;
use std::time::{Duration, Instant};

use warren_tests::amqp::fallible::{Connection, Event, Tags};
use warren_tests::amqp::method::{BasicConsume, BasicQos};
use warren_tests::amqp::shorthand::with;
use warren_tests::amqp::wire::{Table, Value};
use warren_tests::cluster::{Cluster, NODES, PATIENCE, await_some, name};
use warren_tests::load::{body, open, publish, publisher, receipt};

const QUEUE: &str = "stream";
/// How long to watch for unexpected extra deliveries.
const QUIET: Duration = Duration::from_millis(300);
/// Enough messages to trigger several snapshots.
const MANY: u64 = 20_000;

fn declare(cluster: &Cluster, arguments: Table) {
    open(cluster, 0)
        .call(&with(QUEUE, "stream", arguments), PATIENCE)
        .expect("a whole cluster declares");
}

/// Publishes the numbered messages in batches, each small enough to send whole before waiting for
/// its confirms.
fn publish_these(connection: &mut Connection, numbers: Range<u64>) {
    for first in numbers.clone().step_by(500) {
        let part = first..numbers.end.min(first + 500);
        publish(
            connection,
            QUEUE,
            part.map(|number| body(QUEUE, (0, number))),
        );
    }
}

fn reader(cluster: &Cluster, node: usize, prefetch: u16, offset: Value) -> Connection {
    let mut connection = open(cluster, node);
    let qos = BasicQos {
        prefetch_count: prefetch,
        ..Default::default()
    };
    connection
        .call(&qos, PATIENCE)
        .expect("a channel takes basic.qos");
    let consume = BasicConsume {
        queue: QUEUE.into(),
        arguments: Table::from([("x-stream-offset", offset)]),
        ..Default::default()
    };
    connection
        .call(&consume, PATIENCE)
        .expect("a whole cluster serves readers");
    connection
}

/// Expects these messages next, each once and in order. Acks all but the last few.
#[track_caller]
fn read(connection: &mut Connection, numbers: Range<u64>) {
    let deadline = Instant::now() + PATIENCE;
    for number in numbers.clone() {
        let left = deadline.saturating_duration_since(Instant::now());
        let tag = match connection.next(left).expect("the reader's node lives") {
            Some(Event::Delivered(delivery)) => {
                let receipt = receipt(QUEUE, &delivery);
                assert_eq!(
                    (receipt.attempt_id, receipt.redelivered),
                    ((0, number), false)
                );
                delivery.tag
            }
            other => panic!("instead of message {number}: {other:?}"),
        };
        if number % 20 == 19 || number + 1 == numbers.end {
            connection
                .ack(Tags {
                    tag,
                    multiple: true,
                })
                .expect("the reader's node lives");
        }
    }
}

#[track_caller]
fn nothing_more(connection: &mut Connection) {
    let more = connection.next(QUIET).expect("the reader's node lives");
    assert_eq!(more, None, "a message too much");
}

#[test]
fn a_reader_resumes_at_its_offset_when_the_leader_dies() {
    let mut cluster = Cluster::start();
    declare(&cluster, Table::default());
    let leader = cluster.leader(0, QUEUE);
    let others: Vec<usize> = (0..NODES).filter(|node| *node != leader).collect();
    let mut publisher = publisher(&cluster, others[0]);
    publish_these(&mut publisher, 0..2_000);
    let mut readers: Vec<Connection> = others
        .iter()
        .map(|node| reader(&cluster, *node, 50, "first".into()))
        .collect();
    let mut at = 0;
    let mut end = 2_000;
    for round in 0..3 {
        for (reader, lead) in readers.iter_mut().zip(0..) {
            read(reader, at..at + 300 + 7 * lead);
        }
        let killed = Instant::now();
        cluster.kill(leader);
        publish_these(&mut publisher, end..end + 500);
        end += 500;
        for (reader, lead) in readers.iter_mut().zip(0..) {
            read(reader, at + 300 + 7 * lead..at + 600);
        }
        println!(
            "round {round}: {} killed, readers went on within {:.2} s",
            name(leader),
            killed.elapsed().as_secs_f32()
        );
        at += 600;
        cluster.start_node(leader);
        cluster.await_healthy();
        let members = cluster.ctl_within(
            others[0],
            30,
            &["transfer_leadership", QUEUE, &name(leader)],
        );
        members.expect("the leader may be chosen");
        await_some("it leads again", PATIENCE, || {
            let led = cluster.leader(others[0], QUEUE);
            if led == leader {
                Ok(())
            } else {
                Err(format!("{} leads", name(led)))
            }
        });
    }
    for reader in &mut readers {
        read(reader, at..end);
        nothing_more(reader);
    }
    cluster.finish();
}

#[test]
fn confirmed_messages_can_be_read_after_all_nodes_were_killed() {
    let mut cluster = Cluster::start();
    declare(&cluster, Table::default());
    let mut before = publisher(&cluster, 0);
    publish_these(&mut before, 0..MANY);
    cluster.kill_all(&[0, 1, 2]);
    cluster.start_all();
    let mut after = publisher(&cluster, 1);
    publish_these(&mut after, MANY..MANY + 100);
    for (node, start) in [(0, 0), (1, MANY / 2 + 3), (2, MANY + 50)] {
        let mut reader = reader(&cluster, node, 1_000, Value::I64(start as i64));
        read(&mut reader, start..MANY + 100);
        nothing_more(&mut reader);
    }
    cluster.finish();
}

#[test]
fn a_node_that_missed_most_of_a_stream_serves_all_of_it() {
    let mut cluster = Cluster::start();
    declare(&cluster, Table::default());
    let leader = cluster.leader(0, QUEUE);
    let late = (leader + 1) % NODES;
    let other = (leader + 2) % NODES;
    let mut publisher = publisher(&cluster, other);
    publish_these(&mut publisher, 0..1_000);
    cluster.kill(late);
    publish_these(&mut publisher, 1_000..MANY);
    cluster.start_node(late);
    cluster.await_healthy();
    let moved = cluster.ctl_within(other, 30, &["transfer_leadership", QUEUE, &name(late)]);
    moved.expect("the leader may be chosen");
    await_some("it leads", PATIENCE, || {
        let led = cluster.leader(other, QUEUE);
        if led == late {
            Ok(())
        } else {
            Err(format!("{} leads", name(led)))
        }
    });
    let mut reader = reader(&cluster, other, 1_000, "first".into());
    read(&mut reader, 0..MANY);
    nothing_more(&mut reader);
    cluster.finish();
}

#[test]
fn retention_frees_disk_space_and_dropped_messages_stay_gone() {
    let mut cluster = Cluster::start();
    let arguments = Table::from([
        ("x-max-length-bytes", 2_000_000),
        ("x-stream-max-segment-size-bytes", 500_000),
    ]);
    declare(&cluster, arguments);
    let mut before = publisher(&cluster, 0);
    publish_these(&mut before, 0..MANY);
    let held = |cluster: &Cluster| {
        let row = cluster.queue(0, QUEUE).expect("it is listed");
        row["messages"].as_u64().expect("a number")
    };
    let messages = held(&cluster);
    assert!(messages < MANY / 2, "{messages} of {MANY} are there");
    cluster.kill_all(&[0, 1, 2]);
    cluster.start_all();
    await_some("it is led", PATIENCE, || {
        let row = cluster.queue(0, QUEUE)?;
        if row["messages"] == messages {
            Ok(())
        } else {
            Err(row.to_string())
        }
    });
    let mut reader = reader(&cluster, 1, 1_000, "first".into());
    read(&mut reader, MANY - messages..MANY);
    nothing_more(&mut reader);
    cluster.finish();
}
