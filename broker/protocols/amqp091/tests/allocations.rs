//! Checks that the message path allocates per socket read, not per message.

#![allow(clippy::expect_used, reason = "a test")]

use allocation_counter::measure;
use bytes::BytesMut;
use warren_amqp091::Connection;
use warren_session::session::DriveSession as _;

use warren_testkit::harness::{self, declare, publishes};

type Broker = harness::Broker<Connection>;

/// Messages in one read of a socket.
const COUNT: usize = 200;

/// Counts the allocations in one turn of a publisher's connection, in steady state.
fn of_a_turn(body_len: usize, queues: usize) -> u64 {
    let mut broker = Broker::new();
    let publisher = broker.channel();
    let mut bytes = Vec::new();
    for queue in 0..queues {
        let name = format!("queue-{queue}");
        broker.send(publisher, 1, &declare(&name));
        assert!(
            broker.view.queue("/", &name).is_some(),
            "{name} is declared"
        );
        bytes.extend(publishes(COUNT / queues, &name, body_len));
    }
    let connection = &mut broker.clients[publisher].core;
    let mut input = BytesMut::new();
    let mut last = 0;
    // Warm up, so that the connection's reusable buffers reach their final size.
    for _ in 0..20 {
        input.extend_from_slice(&bytes);
        let counted = measure(|| {
            connection.begin_turn(broker.now_ms);
            connection.process_input(&mut input, bytes.len());
            connection.end_turn(&mut broker.wire);
        });
        assert!(input.is_empty(), "whole frames are consumed");
        let sent: usize = broker
            .wire
            .batches
            .drain(..)
            .map(|(_, batch)| batch.len())
            .sum();
        assert!(sent > COUNT * body_len, "the publishes are on their way");
        last = counted.count_total;
    }
    last
}

#[test]
fn publishes_are_taken_in_without_an_allocation_each() {
    for body_len in [16, 1024] {
        for queues in [1, 10] {
            let allocations = of_a_turn(body_len, queues);
            assert!(
                allocations <= (COUNT / 4 + 4 * queues) as u64,
                "{allocations} allocations for {COUNT} messages of {body_len} B to {queues} queues"
            );
        }
    }
}
