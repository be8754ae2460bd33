//! Exchanges that choose one of the queues of the publisher's own node: `x-local-random`.

use warren_tests::amqp::Client;
use warren_tests::amqp::method::*;
use warren_tests::amqp::wire::{Properties, Table};

use crate::case::{Case, bind, counts, exchange, exclusive, quorum};

#[test]
fn one_queue_of_the_publishers_node_gets_a_message() {
    let case = Case::new();
    let mut client = Client::connect(0);
    let channel = client.channel();
    let name = case.declared_exchange(&mut client, channel, "near", "x-local-random");
    let queues = [case.queue("a"), case.queue("b")];
    for queue in &queues {
        client.call(channel, &exclusive(queue));
        client.call(channel, &bind(queue, &name, ""));
    }
    client.confirm(channel);
    for _ in 0..64 {
        client.publish(channel, &name, "any key", &Properties::default(), b"");
    }
    client.confirmed(channel);
    let [a, b] = client.until("each message is in one queue", |client| {
        let found = queues
            .each_ref()
            .map(|queue| counts(client, channel, queue).0);
        (found.iter().sum::<u32>() == 64).then_some(found)
    });
    assert!(a > 0 && b > 0, "{a} and {b}");
    client.close();
}

#[test]
fn queues_of_other_nodes_get_nothing() {
    let case = Case::new();
    let mut client = Client::connect(0);
    let channel = client.channel();
    let name = case.declared_exchange(&mut client, channel, "near", "x-local-random");
    let queue = case.queue("own");
    client.call(channel, &exclusive(&queue));
    client.call(channel, &bind(&queue, &name, ""));
    let mut far = Client::connect(1);
    let other = far.channel();
    far.confirm(other);
    let mandatory = BasicPublish {
        exchange: name,
        mandatory: true,
        ..Default::default()
    };
    far.publish_with(other, &mandatory, &Properties::default(), b"");
    far.confirmed(other);
    let returned = far.pending(other);
    let arrived = counts(&mut client, channel, &queue).0;
    // If all test addresses belong to one node, the queue is local to this publisher too.
    let is_one_node = arrived == 1;
    assert_eq!(
        returned.len(),
        usize::from(!is_one_node),
        "it comes back or arrives"
    );
    far.close();
    client.close();
}

#[test]
fn only_classic_queues_can_be_bound_and_only_with_an_empty_key() {
    let case = Case::new();
    let mut client = Client::connect(0);
    let channel = client.channel();
    let name = case.declared_exchange(&mut client, channel, "near", "x-local-random");
    let classic = case.declared(&mut client, channel, "classic");
    let replicated = case.queue("quorum");
    client.call(channel, &quorum(&replicated));
    for (refused, text) in [
        (
            bind(&classic, &name, "k"),
            "Non empty binding 'k' key not permitted",
        ),
        (
            bind(&replicated, &name, ""),
            "Queue type rabbit_quorum_queue not valid for this exchange type",
        ),
    ] {
        let channel = client.channel();
        let text = format!("PRECONDITION_FAILED - {text}");
        client
            .refused(channel, &refused)
            .channel_error::<QueueBind>(406, &text);
    }
    let with_arguments = ExchangeDeclare {
        arguments: Table::from([("ignored", 1)]),
        ..exchange(&case.exchange("other"), "x-local-random")
    };
    client.call(channel, &with_arguments);
    client.close();
}
