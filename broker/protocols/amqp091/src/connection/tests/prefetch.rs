//! basic.qos with `global`, between a connection and its queues.

use warren_codec::amqp091::Method;

use super::Broker;
use warren_testkit::harness::{Received, ack, consume, declare, short};

fn global_qos(prefetch_count: u16) -> Method {
    Method::BasicQos {
        prefetch_size: 0,
        prefetch_count,
        global: true,
    }
}

/// A client with a shared prefetch limit and one consumer on each of these queues, which have the
/// given number of messages. Each consumer tag is the queue's name.
fn worker(broker: &mut Broker, limit: u16, queues: &[(&str, usize)]) -> usize {
    let at = broker.channel();
    let other = broker.channel();
    broker.call(at, 1, &global_qos(limit));
    for (queue, messages) in queues {
        broker.call(other, 1, &declare(queue));
        (0..*messages).for_each(|_| broker.publish(other, 1, "", queue, b"m"));
        broker.send(at, 1, &consume(queue, queue, false));
    }
    at
}

/// Delivery tag and consumer tag of each message that the client has received.
fn delivered(broker: &mut Broker, at: usize) -> Vec<(u64, String)> {
    let received = std::mem::take(&mut broker.clients[at].received);
    let delivery = |received| match received {
        Received::Content(
            _,
            Method::BasicDeliver {
                consumer_tag,
                delivery_tag,
                ..
            },
            ..,
        ) => Some((delivery_tag, consumer_tag.to_string())),
        _ => None,
    };
    received.into_iter().filter_map(delivery).collect()
}

#[test]
fn a_new_limit_applies_to_existing_consumers_at_once() {
    let mut broker = Broker::new();
    let at = worker(&mut broker, 2, &[("q", 9)]);
    assert_eq!(delivered(&mut broker, at).len(), 2);
    for (limit, more) in [(3, 1), (1, 0), (4, 1), (0, 5)] {
        broker.send(at, 1, &global_qos(limit));
        assert!(
            broker.clients[at]
                .received
                .contains(&Received::Method(1, Method::BasicQosOk {}))
        );
        assert_eq!(delivered(&mut broker, at).len(), more, "with {limit}");
    }
}

#[test]
fn a_lower_limit_is_answered_once_the_queue_has_applied_it() {
    let mut broker = Broker::new();
    let at = worker(&mut broker, 4, &[("q", 2)]);
    delivered(&mut broker, at);
    broker.wire.is_full = true;
    broker.send(at, 1, &global_qos(2));
    broker.send(at, 1, &Method::ConfirmSelect { no_wait: false });
    assert!(
        broker.clients[at].methods().is_empty(),
        "the queue may still apply the old limit"
    );
    broker.wire.is_full = false;
    broker.tick(20);
    assert_eq!(
        broker.clients[at].methods(),
        [Method::BasicQosOk {}, Method::ConfirmSelectOk {}]
    );
}

#[test]
fn consumers_share_a_limit_even_if_messages_are_lost() {
    for loses in [false, true] {
        let mut broker = Broker::new();
        let at = worker(&mut broker, 3, &[("a", 20), ("b", 0), ("c", 20)]);
        let mut held = Vec::new();
        let mut done = 0;
        for round in 0..400 {
            held.extend(delivered(&mut broker, at));
            assert!(held.len() <= 3, "{held:?}");
            if !held.is_empty() {
                let (tag, _) = held.remove(0);
                broker.send(at, 1, &ack(tag));
                done += 1;
            }
            if loses && round % 3 == 0 {
                broker.change_leaders();
            }
            broker.tick(1_100);
            if done == 40 {
                break;
            }
        }
        assert_eq!((done, held.len()), (40, 0));
    }
}

#[test]
fn messages_above_the_limit_stay_in_the_queue() {
    let mut broker = Broker::new();
    let busy = worker(&mut broker, 1, &[("first", 1), ("second", 0)]);
    assert_eq!(delivered(&mut broker, busy).len(), 1);
    let idle = broker.channel();
    broker.publish(idle, 1, "", "second", b"m");
    assert_eq!(
        (
            broker.stats("second").ready_count,
            broker.stats("second").unacked_count
        ),
        (1, 0)
    );
    // A cancelled consumer's allowance goes to the other consumer once the cancelled consumer's
    // message is settled.
    broker.send(
        busy,
        1,
        &Method::BasicCancel {
            consumer_tag: short("first"),
            no_wait: true,
        },
    );
    assert_eq!(broker.stats("second").ready_count, 1);
    broker.send(busy, 1, &ack(1));
    assert_eq!(delivered(&mut broker, busy), [(2, "second".to_owned())]);
}
