//! Queues with `x-message-deduplication`, which detect duplicates by the header `x-deduplication-header`.

use warren_tests::amqp::Client;
use warren_tests::amqp::method::*;
use warren_tests::amqp::wire::{Properties, Table, Value};

use crate::case::{Case, ack, counts, differs, drain, with};

fn keyed(key: impl Into<Value>) -> Properties {
    Properties { headers: Some(Table::from([("x-deduplication-header", key.into())])), ..Properties::persistent() }
}

/// Declares a de-duplicating queue of type `kind`, with a channel in confirm mode. `None` if the broker under test has
/// no de-duplication.
#[track_caller]
fn begin(case: &Case, kind: &str) -> Option<(Client, u16, String)> {
    if differs("deduplication") {
        return None;
    }
    let mut client = Client::connect(0);
    let channel = client.channel();
    let queue = case.queue(kind);
    let arguments = Table::from([("x-message-deduplication", true)]);
    client.call(channel, &with(&queue, kind, arguments));
    client.confirm(channel);
    Some((client, channel, queue))
}

#[test]
fn a_duplicate_of_a_queued_message_is_not_enqueued() {
    let case = Case::new();
    for kind in ["classic", "quorum"] {
        let Some((mut client, channel, queue)) = begin(&case, kind) else {
            return;
        };
        for (key, body) in [("a", "1"), ("a", "2"), ("b", "3"), ("a", "4")] {
            client.publish(channel, "", &queue, &keyed(key), body.as_bytes());
        }
        for (key, body) in [(7, "5"), (7, "6")] {
            client.publish(channel, "", &queue, &keyed(key), body.as_bytes());
        }
        // Messages without the header are never duplicates.
        for body in ["7", "8"] {
            client.publish(channel, "", &queue, &Properties::persistent(), body.as_bytes());
        }
        client.confirmed(channel);
        assert_eq!(counts(&mut client, channel, &queue).0, 5, "{kind}");

        // Duplicates are also detected when they are published through another node.
        let mut other = Client::connect(1);
        let second = other.channel();
        other.confirm(second);
        other.publish(second, "", &queue, &keyed("b"), b"9");
        other.confirmed(second);
        other.close();
        assert_eq!(drain(&mut client, channel, &queue), ["1", "3", "5", "7", "8"], "{kind}");
        client.close();
    }
}

#[test]
fn a_deduplication_key_can_be_used_again_once_its_message_is_gone() {
    let case = Case::new();
    for kind in ["classic", "quorum"] {
        let Some((mut client, channel, queue)) = begin(&case, kind) else {
            return;
        };
        let publish = |client: &mut Client, body: &str| {
            client.publish(channel, "", &queue, &keyed("a"), body.as_bytes());
            client.confirmed(channel);
        };
        publish(&mut client, "1");
        let (held, _) = client.get(channel, &queue, false).expect("a message");
        publish(&mut client, "2");
        assert_eq!(counts(&mut client, channel, &queue).0, 0, "{kind}: it is still held");
        client.send(channel, &ack(held.tag));
        publish(&mut client, "3");
        assert_eq!(drain(&mut client, channel, &queue), ["3"], "{kind}");
        publish(&mut client, "4");
        let purge = QueuePurge { queue: queue.clone(), ..Default::default() };
        assert_eq!(client.call(channel, &purge).messages, 1);
        publish(&mut client, "5");
        assert_eq!(drain(&mut client, channel, &queue), ["5"], "{kind}");
        client.close();
    }
}
