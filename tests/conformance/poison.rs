//! Messages that crash their consumers, and what tells a crash from an orderly close.

use warren_tests::amqp::Client;
use warren_tests::amqp::method::*;
use warren_tests::amqp::wire::{Table, Value};

use crate::case::{
    Case, ack, consume, counts, ctl, differs, fill, ours_or_stock, prefetch, quorum, with,
};

/// Connects a worker with Spring's prefetch limit, and returns it with its channel.
fn start_worker(queue: &str) -> (Client, u16) {
    let mut worker = Client::connect(0);
    let channel = worker.channel();
    worker.call(channel, &prefetch(250));
    worker.call(channel, &consume(queue, ""));
    (worker, channel)
}

/// Ends a worker's connection without a close handshake, and waits until its queue knows.
fn crash(worker: Client, observer: &mut Client, channel: u16, queue: &str) {
    drop(worker);
    observer.until("the worker's end", |observer| {
        let (_, consumers) = counts(observer, channel, queue);
        (consumers == 0).then_some(())
    });
}

#[test]
fn a_poison_message_takes_no_prefetched_message_along() {
    let case = Case::new();
    let mut client = Client::connect(0);
    let channel = client.channel();
    let queue = case.queue("jobs");
    client.call(channel, &quorum(&queue));
    let mut bodies = vec!["job"; 300];
    bodies[0] = "poison";
    fill(&mut client, &queue, &bodies);

    // The default limit allows 20 failed deliveries.
    for _ in 0..=20 {
        let (mut worker, worker_channel) = start_worker(&queue);
        assert_eq!(worker.delivery(worker_channel).text(), "poison");
        crash(worker, &mut client, channel, &queue);
    }
    let left = ours_or_stock("poison-suspects", 299, 50);
    assert_eq!(counts(&mut client, channel, &queue).0, left);

    let (mut worker, worker_channel) = start_worker(&queue);
    for _ in 0..left {
        let delivery = worker.delivery(worker_channel);
        assert_eq!(delivery.text(), "job");
        worker.send(worker_channel, &ack(delivery.tag));
    }
    worker.close();
    client.close();
}

#[test]
fn only_crashes_make_suspects_and_a_worker_that_keeps_them_gets_on() {
    if differs("poison-suspects") {
        return;
    }
    let case = Case::new();
    let mut client = Client::connect(0);
    let channel = client.channel();
    let queue = case.queue("parked");
    client.call(channel, &quorum(&queue));
    let bodies = ["1", "2", "3", "4", "5"];
    fill(&mut client, &queue, &bodies);

    for _ in 0..4 {
        let (worker, _) = start_worker(&queue);
        assert_eq!(counts(&mut client, channel, &queue).0, 0);
        worker.close();
        client.until("the messages' return", |client| {
            (counts(client, channel, &queue) == (5, 0)).then_some(())
        });
    }
    for _ in 0..3 {
        let (worker, _) = start_worker(&queue);
        assert_eq!(counts(&mut client, channel, &queue).0, 0);
        crash(worker, &mut client, channel, &queue);
    }

    // Nothing but the queue's timer lets the other four follow the first.
    let (mut worker, worker_channel) = start_worker(&queue);
    for body in bodies {
        assert_eq!(worker.delivery(worker_channel).text(), body);
    }
    client.until("the explanation", |_| {
        let explanation = ctl(&format!("explain_queue {queue}"));
        explanation.contains("suspects").then_some(())
    });
    worker.close();
    client.close();
}

#[test]
fn an_orderly_close_parks_no_message_group_in_a_retry_delay() {
    if differs("message-groups") {
        return;
    }
    let case = Case::new();
    let mut client = Client::connect(0);
    let channel = client.channel();
    let queue = case.queue("ordered");
    let arguments = Table::from([
        ("x-message-group-by", Value::from("routing-key")),
        ("x-delayed-retry-type", "all".into()),
        ("x-delayed-retry-min", 3_600_000.into()),
    ]);
    client.call(channel, &with(&queue, "quorum", arguments));
    fill(&mut client, &queue, &["first", "second"]);

    let (mut closes_channel, worker_channel) = start_worker(&queue);
    assert_eq!(closes_channel.delivery(worker_channel).text(), "first");
    closes_channel.call(worker_channel, &ChannelClose::default());

    let (mut closes_connection, worker_channel) = start_worker(&queue);
    assert_eq!(closes_connection.delivery(worker_channel).text(), "first");
    closes_connection.close();

    let (mut crashes, worker_channel) = start_worker(&queue);
    assert_eq!(crashes.delivery(worker_channel).text(), "first");
    crash(crashes, &mut client, channel, &queue);
    assert_eq!(counts(&mut client, channel, &queue).0, 1);
    closes_channel.close();
    client.close();
}
