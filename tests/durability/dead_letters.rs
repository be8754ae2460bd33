//! At-least-once dead-lettering while the source and target queues' leaders are killed. Every dead letter must arrive,
//! and failover must not duplicate any.

use std::time::Instant;

use warren_tests::amqp::fallible::Connection;
use warren_tests::amqp::shorthand::with;
use warren_tests::amqp::wire::{Table, Value};
use warren_tests::cluster::{Cluster, PATIENCE, await_some, name};
use warren_tests::load::{await_confirms, take_each_once};

const SOURCE: &str = "dead.source";
const TARGET: &str = "dead.target";
const ROUNDS: usize = 4;
/// Messages per leader kill. Some are published before the kill, and some right after.
const EACH: u64 = 400;

fn publish(connection: &mut Connection, messages: u64) {
    for _ in 0..messages {
        let body = (connection.published() + 1).to_string();
        connection.publish(SOURCE, body.as_bytes()).expect("its node is not killed");
    }
}

#[test]
fn each_dead_letter_arrives_once_across_leader_changes() {
    let mut cluster = Cluster::start();
    let began = Instant::now();
    // Clients use only the first node; the leaders are on the others.
    for (node, queue, arguments) in [
        (1, TARGET, Vec::new()),
        (
            2,
            SOURCE,
            vec![
                ("x-message-ttl", Value::I32(1)),
                ("x-dead-letter-exchange", "".into()),
                ("x-dead-letter-routing-key", TARGET.into()),
                ("x-dead-letter-strategy", "at-least-once".into()),
                ("x-overflow", "reject-publish".into()),
            ],
        ),
    ] {
        let mut connection = Connection::open(&cluster.address(node), PATIENCE).expect("a whole cluster serves");
        let arguments = arguments.into_iter().map(|(key, value)| (key.to_owned(), value));
        let declare = with(queue, "quorum", Table(arguments.collect()));
        connection.call(&declare, PATIENCE).expect("a whole cluster declares");
        connection.close(PATIENCE).expect("a whole cluster closes");
    }
    let mut connection = Connection::open(&cluster.address(0), PATIENCE).expect("a whole cluster serves");
    connection.confirm(PATIENCE).expect("confirms");
    for round in 0..ROUNDS {
        let before = connection.published();
        publish(&mut connection, EACH / 2);
        let leader = cluster.leader(0, if round % 2 == 0 { SOURCE } else { TARGET });
        // Never kill the clients' node, even if leadership has moved there.
        let node = if leader == 0 { 1 + round % 2 } else { leader };
        cluster.kill(node);
        publish(&mut connection, EACH / 2);
        await_confirms(&mut connection, before);
        println!("round {round}: {} killed, {} confirmed", name(node), connection.published());
        cluster.start_node(node);
        cluster.await_healthy();
    }
    let total = connection.published();
    take_each_once(&mut connection, TARGET, total, |delivery| {
        let text = std::str::from_utf8(&delivery.body).expect("a number was published");
        text.parse().expect("a number was published")
    });
    for queue in [SOURCE, TARGET] {
        await_some(&format!("{queue} is empty"), PATIENCE, || {
            let row = cluster.queue(0, queue)?;
            if row["messages"] == 0 { Ok(()) } else { Err(row.to_string()) }
        });
    }
    println!("{total} dead letters in {:.1} s", began.elapsed().as_secs_f32());
    connection.close(PATIENCE).expect("a whole cluster closes");
    cluster.finish();
}
