//! Consumer behaviour when the consumer's node or the queue's leader dies.

use std::time::{Duration, Instant};

use warren_perf::check::history::{History, PublishAttempt};
use warren_tests::amqp::fallible::{Connection, Delivery, Event, Tags};
use warren_tests::amqp::method::QueueDeclare;
use warren_tests::amqp::wire::{Table, Value};
use warren_tests::cluster::{Cluster, NODES, PATIENCE, await_some, name};
use warren_tests::load::{assert_kept, body, open, publish, publisher, receipt};

const QUEUE: &str = "consumed";
const HELD: usize = 30;
/// Timeout for an expected delivery, even just after a node has died.
const SOON: Duration = Duration::from_secs(20);
/// How long to watch for unexpected extra deliveries.
const QUIET: Duration = Duration::from_millis(300);

fn publish_these(connection: &mut Connection, numbers: std::ops::Range<u64>) {
    publish(
        connection,
        QUEUE,
        numbers.map(|number| body(QUEUE, (0, number))),
    );
}

#[track_caller]
fn deliveries(connection: &mut Connection, count: usize) -> Vec<Delivery> {
    let deadline = Instant::now() + SOON;
    let mut found = Vec::new();
    while found.len() < count {
        let left = deadline.saturating_duration_since(Instant::now());
        match connection.next(left).expect("the consumer's node lives") {
            Some(Event::Delivered(delivery)) => found.push(delivery),
            Some(other) => panic!("to a consumer: {other:?}"),
            None => panic!("{} of {count} deliveries within {SOON:?}", found.len()),
        }
    }
    found
}

#[track_caller]
fn await_empty(cluster: &Cluster, node: usize) {
    await_some("the queue is empty", PATIENCE, || {
        let row = cluster.queue(node, QUEUE)?;
        if row["state"] == "running" && row["messages"] == 0 {
            Ok(())
        } else {
            Err(row.to_string())
        }
    });
}

fn numbers(deliveries: &[Delivery]) -> Vec<u64> {
    deliveries
        .iter()
        .map(|delivery| receipt(QUEUE, delivery).attempt_id.1)
        .collect()
}

/// Tests redelivery after a consumer's node is killed. `at` picks that node, given the queue's
/// leader.
fn consumer_dies(what: &str, kind: &str, at: impl Fn(usize) -> usize) {
    let mut cluster = Cluster::start();
    open(&cluster, 0)
        .declare(QUEUE, kind, PATIENCE)
        .expect("a whole cluster declares");
    let leader = cluster.leader(0, QUEUE);
    let node = at(leader);
    let other = (0..NODES)
        .find(|other| *other != node && *other != leader)
        .expect("three nodes");
    let mut publisher = publisher(&cluster, other);
    let held = HELD as u64;
    let count = 2 * HELD as u64;
    publish_these(&mut publisher, 0..count);

    let mut dying = open(&cluster, node);
    dying
        .consume(QUEUE, HELD as u16, PATIENCE)
        .expect("a whole cluster serves consumers");
    let first = deliveries(&mut dying, HELD);
    assert_eq!(numbers(&first), Vec::from_iter(0..held));
    assert!(
        first.iter().all(|delivery| !delivery.redelivered),
        "{what}: a first delivery is flagged"
    );

    let mut living = open(&cluster, other);
    living
        .consume(QUEUE, 0, PATIENCE)
        .expect("a whole cluster serves consumers");
    let fresh = deliveries(&mut living, HELD);
    assert_eq!(numbers(&fresh), Vec::from_iter(held..count));
    let killed = Instant::now();
    cluster.kill(node);
    let returned = deliveries(&mut living, HELD);
    let took = killed.elapsed();
    assert_eq!(
        numbers(&returned),
        Vec::from_iter(0..held),
        "{what}: not what the dead consumer held"
    );
    assert!(
        returned.iter().all(|delivery| delivery.redelivered),
        "{what}: redelivered without the flag"
    );
    let tags = Tags {
        tag: returned[HELD - 1].tag,
        multiple: true,
    };
    living.ack(tags).expect("the consumer's node lives");
    await_empty(&cluster, other);
    let more = living.next(QUIET).expect("the consumer's node lives");
    assert_eq!(more, None, "{what}: delivered once too often");
    println!(
        "{what}: {HELD} unacked messages of a dead consumer were back after {:.2} s",
        took.as_secs_f32()
    );
    drop((publisher, living));
    cluster.start_node(node);
    cluster.await_healthy();
    cluster.finish();
}

#[test]
fn unacked_messages_of_a_consumer_on_a_killed_node_are_redelivered() {
    consumer_dies("consumer at a follower", "classic", |leader| {
        (leader + 1) % NODES
    });
}

#[test]
fn unacked_messages_of_a_consumer_on_the_killed_leaders_node_are_redelivered() {
    consumer_dies("consumer at the leader", "quorum", |leader| leader);
}

/// No message is ready, so the leader defers them.
#[test]
fn acknowledgements_are_stored_when_an_orderly_close_is_answered() {
    let mut cluster = Cluster::start();
    let mut client = publisher(&cluster, 0);
    client
        .declare(QUEUE, "quorum", PATIENCE)
        .expect("a whole cluster declares");
    publish_these(&mut client, 0..3);
    client
        .consume(QUEUE, 10, PATIENCE)
        .expect("a whole cluster serves consumers");
    let tag = deliveries(&mut client, 3)[1].tag;
    client
        .ack(Tags {
            tag,
            multiple: true,
        })
        .expect("the consumer's node lives");
    client.close(PATIENCE).expect("the consumer's node lives");
    cluster.kill_all(&[0, 1, 2]);
    cluster.start_all();
    let mut next = open(&cluster, 1);
    next.consume(QUEUE, 10, PATIENCE)
        .expect("a whole cluster serves consumers");
    assert_eq!(numbers(&deliveries(&mut next, 1)), [2]);
    drop(next);
    cluster.finish();
}

#[test]
fn a_quick_worker_gets_each_job_once_and_in_order_while_leaders_are_killed() {
    const JOBS: u64 = 1_000;
    let mut cluster = Cluster::start();
    let mut worker = open(&cluster, 0);
    worker
        .declare(QUEUE, "quorum", PATIENCE)
        .expect("a whole cluster declares");
    publish_these(&mut publisher(&cluster, 0), 0..2 * JOBS);
    worker
        .consume(QUEUE, 1, PATIENCE)
        .expect("a whole cluster serves consumers");
    for (leader, first) in [(1, 0), (2, JOBS)] {
        cluster.lead(0, QUEUE, leader);
        for job in first..first + JOBS {
            // The job that has just been acknowledged and the next one were probably delivered
            // early.
            if job == first + JOBS / 2 {
                cluster.kill(leader);
            }
            let got = deliveries(&mut worker, 1);
            assert_eq!((numbers(&got), got[0].redelivered), (vec![job], false));
            let tag = got[0].tag;
            let multiple = false;
            worker
                .ack(Tags { tag, multiple })
                .expect("the worker's node lives");
        }
        cluster.start_node(leader);
        cluster.await_healthy();
    }
    await_empty(&cluster, 0);
    drop(worker);
    cluster.finish();
}

/// Takes the leader down and restores it with the given functions.
fn leader_changes(
    what: &str,
    kind: &str,
    take: impl Fn(&mut Cluster, usize),
    back: impl Fn(&mut Cluster, usize),
) {
    let mut cluster = Cluster::start();
    open(&cluster, 0)
        .declare(QUEUE, kind, PATIENCE)
        .expect("a whole cluster declares");
    let leader = cluster.leader(0, QUEUE);
    let at = (leader + 1) % NODES;
    let other = (leader + 2) % NODES;
    let mut publisher = publisher(&cluster, other);
    let mut consumer = open(&cluster, at);
    consumer
        .consume(QUEUE, 100, PATIENCE)
        .expect("a whole cluster serves consumers");
    let held = HELD as u64;
    let mut receipts = Vec::new();

    publish_these(&mut publisher, 0..held);
    let before = deliveries(&mut consumer, HELD);
    let gone = Instant::now();
    take(&mut cluster, leader);
    // Publishes are confirmed and delivered across the leader change, and earlier deliveries can
    // still be acked.
    publish_these(&mut publisher, held..2 * held);
    let confirmed = gone.elapsed();
    let after = deliveries(&mut consumer, HELD);
    let delivered = gone.elapsed();
    for delivery in &before {
        let tags = Tags {
            tag: delivery.tag,
            multiple: false,
        };
        consumer.ack(tags).expect("the consumer's node lives");
    }
    let tags = Tags {
        tag: after[HELD - 1].tag,
        multiple: true,
    };
    consumer.ack(tags).expect("the consumer's node lives");
    await_empty(&cluster, at);
    back(&mut cluster, leader);
    cluster.await_healthy();
    publish_these(&mut publisher, 2 * held..3 * held);
    let last = deliveries(&mut consumer, HELD);
    let tags = Tags {
        tag: last[HELD - 1].tag,
        multiple: true,
    };
    consumer.ack(tags).expect("the consumer's node lives");
    await_empty(&cluster, at);
    assert_eq!(
        consumer.next(QUIET).expect("the consumer's node lives"),
        None,
        "{what}: the consumer noticed"
    );
    let consumers = cluster.queue(at, QUEUE).map(|row| row["consumers"].clone());
    assert_eq!(consumers, Ok(1.into()), "{what}: consumers at the end");

    receipts.extend(
        before
            .iter()
            .chain(&after)
            .chain(&last)
            .map(|delivery| receipt(QUEUE, delivery)),
    );
    let sendings = (0..3 * held)
        .map(|message_number| PublishAttempt {
            message_number,
            channel: 0,
            confirmed: true,
        })
        .collect();
    let history = History {
        publish_attempts: [(0, sendings)].into(),
        deliveries: vec![receipts],
        ..History::default()
    };
    let account = assert_kept(what, &history);
    assert_eq!(
        (account.delivered, account.redelivered),
        (3 * HELD, 0),
        "{what}: delivered again"
    );
    println!(
        "{what}: {} led; confirms again after {:.2} s, deliveries after {:.2} s",
        name(leader),
        confirmed.as_secs_f32(),
        delivered.as_secs_f32()
    );
    drop((publisher, consumer));
    cluster.finish();
}

#[test]
fn a_consumer_does_not_notice_that_the_leader_was_killed() {
    leader_changes(
        "leader killed",
        "classic",
        Cluster::kill,
        Cluster::start_node,
    );
}

#[test]
fn a_consumer_does_not_notice_that_the_leader_was_frozen() {
    leader_changes("leader frozen", "quorum", Cluster::freeze, Cluster::thaw);
}

/// A frozen node is presumed dead after a minute; a queue can set a shorter timeout.
#[test]
fn unacked_messages_of_a_consumer_on_an_unreachable_node_are_redelivered_after_the_timeout() {
    check_disconnected_timeout(Table::from([
        ("x-queue-type", Value::from("quorum")),
        ("x-consumer-disconnected-timeout", 1_000.into()),
        // With a delivery limit of 0, a message is dropped if the frozen consumer's timeout counts
        // as a failed delivery.
        ("x-delivery-limit", 0.into()),
    ]));
}

#[test]
fn a_classic_queue_with_message_groups_obeys_the_disconnected_timeout() {
    check_disconnected_timeout(Table::from([
        ("x-queue-type", Value::from("classic")),
        ("x-consumer-disconnected-timeout", 1_000.into()),
        ("x-message-group-by", "routing-key".into()),
        ("x-message-group-concurrency", 0.into()),
    ]));
}

/// Freezes the node of a consumer, whose queue has these arguments and a timeout of a second.
fn check_disconnected_timeout(arguments: Table) {
    let mut cluster = Cluster::start();
    let declare = QueueDeclare {
        queue: QUEUE.into(),
        durable: true,
        arguments,
        ..Default::default()
    };
    open(&cluster, 0)
        .call(&declare, PATIENCE)
        .expect("a whole cluster declares");
    let leader = cluster.leader(0, QUEUE);
    let node = (leader + 1) % NODES;
    let other = (leader + 2) % NODES;
    let mut publisher = publisher(&cluster, other);
    let held = HELD as u64;
    publish_these(&mut publisher, 0..held);
    let mut silent = open(&cluster, node);
    silent
        .consume(QUEUE, HELD as u16, PATIENCE)
        .expect("a whole cluster serves consumers");
    let first = deliveries(&mut silent, HELD);
    assert_eq!(numbers(&first), Vec::from_iter(0..held));
    let mut living = open(&cluster, other);
    living
        .consume(QUEUE, 0, PATIENCE)
        .expect("a whole cluster serves consumers");
    let began = Instant::now();
    cluster.freeze(node);
    let returned = deliveries(&mut living, HELD);
    let took = began.elapsed();
    assert_eq!(numbers(&returned), Vec::from_iter(0..held));
    assert!(returned.iter().all(|delivery| delivery.redelivered));
    assert!(
        took >= Duration::from_secs(1),
        "it waits for a second: {took:?}"
    );
    cluster.thaw(node);
    // The consumer is notified, its connection stays open, and its late settlements are ignored.
    match silent.next(SOON).expect("its connection goes on") {
        Some(Event::Cancelled(_)) => {}
        other => panic!("instead of the consumer's end: {other:?}"),
    }
    let all = |deliveries: &[Delivery]| Tags {
        tag: deliveries[HELD - 1].tag,
        multiple: true,
    };
    silent.ack(all(&first)).expect("its connection goes on");
    silent
        .declare("another", "quorum", PATIENCE)
        .expect("its connection goes on");
    let row = cluster.queue(other, QUEUE).expect("a whole cluster lists");
    assert_eq!(row["messages"], held, "{row}");
    living
        .ack(all(&returned))
        .expect("the consumer's node lives");
    await_empty(&cluster, other);
    println!(
        "a second and {:.2} s until a silent node's messages were back",
        took.as_secs_f32() - 1.0
    );
    drop((publisher, silent, living));
    cluster.finish();
}
