//! basic.qos with `global`: a limit shared by a channel's consumers. No message waits for a busy
//! consumer.

use warren_tests::amqp::Client;
use warren_tests::amqp::method::*;
use warren_tests::amqp::wire::Table;

use crate::case::{Case, ack, consume, counts, differs, fill, prefetch, until_ready, with};

/// A limit for the whole channel.
fn together(prefetch_count: u16) -> BasicQos {
    BasicQos {
        global: true,
        ..prefetch(prefetch_count)
    }
}

/// The queue types to test. RabbitMQ supports channel-wide prefetch limits for classic queues only.
fn kinds() -> &'static [&'static str] {
    if differs("global-prefetch") {
        &["classic"]
    } else {
        &["classic", "quorum"]
    }
}

fn numbers(count: usize) -> Vec<String> {
    (0..count).map(|number| number.to_string()).collect()
}

fn fill_numbered(client: &mut Client, queue: &str, count: usize) {
    let numbers = numbers(count);
    fill(
        client,
        queue,
        &numbers.iter().map(String::as_str).collect::<Vec<_>>(),
    );
}

#[test]
fn a_new_global_prefetch_applies_to_an_existing_consumer_at_once() {
    let case = Case::new();
    let mut worker = Client::connect(1);
    let mut other = Client::connect(0);
    let setup = other.channel();
    for kind in kinds() {
        let channel = worker.channel();
        let queue = case.queue(kind);
        other.call(setup, &with(&queue, kind, Table::default()));
        fill_numbered(&mut other, &queue, 8);
        worker.call(channel, &together(2));
        worker.call(channel, &consume(&queue, kind));
        let mut tags = Vec::new();
        for (limit, held) in [(2, 2), (3, 3), (4, 4), (0, 8), (2, 8)] {
            worker.call(channel, &together(limit));
            while tags.len() < held {
                tags.push(worker.delivery(channel).tag);
            }
            until_ready(&mut other, setup, &queue, 8 - held as u32);
        }
        // Over the limit, deliveries stop until enough messages are settled.
        fill(&mut other, &queue, &["8"]);
        let settle_six = BasicAck {
            delivery_tag: tags[5],
            multiple: true,
        };
        worker.send(channel, &settle_six);
        // Query on the same connection, so that the query is ordered after the ack.
        let asking = worker.channel();
        assert_eq!(counts(&mut worker, asking, &queue), (1, 1));
        assert!(worker.pending(channel).is_empty(), "{kind}: two are held");
        worker.send(channel, &ack(tags[6]));
        assert_eq!(worker.delivery(channel).text(), "8");
    }
    worker.close();
    other.close();
}

#[test]
fn a_global_prefetch_set_after_consume_leaves_the_other_messages_to_other_consumers() {
    let case = Case::new();
    let mut busy = Client::connect(1);
    let mut quick = Client::connect(0);
    let setup = quick.channel();
    for kind in kinds() {
        let held = busy.channel();
        let free = quick.channel();
        let queue = case.queue(kind);
        quick.call(setup, &with(&queue, kind, Table::default()));
        busy.call(held, &consume(&queue, kind));
        busy.call(held, &together(1));
        quick.call(free, &consume(&queue, kind));
        quick.call(free, &together(1));
        fill_numbered(&mut quick, &queue, 20);
        busy.delivery(held);
        for _ in 0..19 {
            let tag = quick.delivery(free).tag;
            quick.send(free, &ack(tag));
        }
        assert!(busy.pending(held).is_empty());
    }
    quick.close();
    busy.close();
}

#[test]
fn no_message_waits_for_a_worker_that_is_busy_with_another_queue() {
    let case = Case::new();
    let mut busy = Client::connect(1);
    let mut idle = Client::connect(0);
    let setup = idle.channel();
    for kind in kinds() {
        let held = busy.channel();
        let free = idle.channel();
        let [first, second] =
            ["first", "second"].map(|label| case.queue(&format!("{kind}.{label}")));
        busy.call(held, &together(1));
        idle.call(free, &together(1));
        for queue in [&first, &second] {
            idle.call(setup, &with(queue, kind, Table::default()));
            busy.call(held, &consume(queue, queue));
        }
        fill(&mut idle, &first, &["long"]);
        let long = busy.delivery(held);
        assert_eq!(long.text(), "long");
        idle.call(free, &consume(&second, kind));
        fill_numbered(&mut idle, &second, 6);
        for number in numbers(6) {
            let delivery = idle.delivery(free);
            assert_eq!((delivery.text(), delivery.redelivered), (number, false));
            idle.send(free, &ack(delivery.tag));
        }
        assert_eq!(counts(&mut idle, setup, &second), (0, 2));
        idle.call(
            free,
            &BasicCancel {
                consumer_tag: (*kind).into(),
                ..Default::default()
            },
        );
        // After its ack, the busy worker can receive from both queues again.
        busy.send(held, &ack(long.tag));
        fill(&mut idle, &second, &["next"]);
        assert_eq!(busy.delivery(held).text(), "next");
    }
    idle.close();
    busy.close();
}

#[test]
fn queues_take_turns_with_a_global_prefetch_of_one() {
    let case = Case::new();
    let mut worker = Client::connect(1);
    let mut other = Client::connect(0);
    let channel = worker.channel();
    let setup = other.channel();
    let queues = ["a", "b", "c"].map(|label| case.declared(&mut other, setup, label));
    worker.call(channel, &together(1));
    for queue in &queues {
        fill_numbered(&mut other, queue, 10);
        worker.call(channel, &consume(queue, queue));
    }
    let mut seen = Vec::new();
    for _ in 0..30 {
        let delivery = worker.delivery(channel);
        seen.push(delivery.consumer_tag);
        worker.send(channel, &ack(delivery.tag));
    }
    // Require only a minimum share per queue: RabbitMQ asks its queues in turn, and any may be
    // ready first.
    for queue in &queues {
        let among_first = seen[..15].iter().filter(|tag| *tag == queue).count();
        assert!(among_first >= 2, "{queue} waits for others: {seen:?}");
    }
    worker.close();
    other.close();
}
