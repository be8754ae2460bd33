//! Checks that a new queue is led by the node that the test run expects: the node on which it was
//! declared, or the next one if clients and leaders are kept apart.

use warren_tests::amqp::{Client, endpoints};
use warren_tests::brokers::is_apart;

use crate::case::{Case, ctl, quorum};

#[test]
fn queue_leaders_are_on_the_nodes_that_the_suite_asks_for() {
    let case = Case::new();
    let mut clients: Vec<Client> = (0..endpoints().len()).map(Client::connect).collect();
    let leaders: Vec<String> = clients
        .iter_mut()
        .enumerate()
        .map(|(node, client)| {
            let channel = client.channel();
            let queue = case.queue(&format!("from-{node}"));
            client.call(channel, &quorum(&queue));
            let rows = ctl("-q list_queues name leader");
            let row = rows
                .lines()
                .find_map(|line| line.strip_prefix(&format!("{queue}\t")));
            let leader = row.unwrap_or_else(|| panic!("no {queue} in {rows}"));
            // RabbitMQ's node names end in `@host`.
            leader.split('@').next().unwrap_or_default().to_owned()
        })
        .collect();
    // A queue's leader is the node it was declared on, or the next node if they are kept apart.
    let first = usize::from(is_apart());
    let expected: Vec<String> = (0..leaders.len())
        .map(|node| format!("{}", (node + first) % leaders.len() + 1))
        .collect();
    for (leader, number) in leaders.iter().zip(expected) {
        assert!(leader.ends_with(&number), "{leaders:?}");
    }
}
