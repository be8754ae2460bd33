//! The node that holds delayed messages is killed. Each message must arrive exactly once, and not
//! early.

use std::time::{Duration, Instant};

use warren_tests::amqp::fallible::Connection;
use warren_tests::amqp::method::{ExchangeDeclare, QueueBind};
use warren_tests::amqp::wire::{Properties, Table, Value};
use warren_tests::cluster::{Cluster, PATIENCE, name};
use warren_tests::load::{await_confirms, take_each_once};

const TARGET: &str = "delays.target";
const ROUNDS: usize = 3;
/// Messages published before each leader kill.
const EACH: u64 = 600;
/// The minimum delay. A few messages fall due per millisecond, both while the leader is down and
/// after it restarts.
const DELAY_MS: u64 = 300;
/// Each node counts whole milliseconds since its own start. So the node that stamps a message, and
/// the one that finds it due, may each be off by one, and so may this test.
const ROUNDING_MS: u64 = 3;

/// Declares a delayed exchange through `node`, which then leads its hidden queue, and binds the
/// target queue.
fn declare(cluster: &Cluster, node: usize, exchange: &str) {
    let mut connection =
        Connection::open(&cluster.address(node), PATIENCE).expect("a whole cluster serves");
    let declare = ExchangeDeclare {
        exchange: exchange.into(),
        kind: "x-delayed-message".into(),
        durable: true,
        arguments: Table::from([("x-delayed-type", "direct")]),
        ..Default::default()
    };
    connection
        .call(&declare, PATIENCE)
        .expect("a whole cluster declares");
    let bind = QueueBind {
        queue: TARGET.into(),
        exchange: exchange.into(),
        routing_key: "k".into(),
        ..Default::default()
    };
    connection
        .call(&bind, PATIENCE)
        .expect("a whole cluster binds");
    connection.close(PATIENCE).expect("a whole cluster closes");
}

#[test]
fn each_delayed_message_arrives_once_and_on_time_across_leader_changes() {
    let mut cluster = Cluster::start();
    let began = Instant::now();
    let mut connection =
        Connection::open(&cluster.address(0), PATIENCE).expect("a whole cluster serves");
    connection
        .declare(TARGET, "quorum", PATIENCE)
        .expect("a whole cluster declares");
    connection.confirm(PATIENCE).expect("confirms");
    for round in 0..ROUNDS {
        // Clients use only the first node. The others lead in turn, and are killed while they hold
        // delayed messages.
        let victim = 1 + round % 2;
        let exchange = format!("delays.{round}");
        declare(&cluster, victim, &exchange);
        let before = connection.published();
        for number in 0..EACH {
            let delay = DELAY_MS + 2 * number;
            let properties = Properties {
                headers: Some(Table::from([(
                    "x-delay",
                    Value::I64(i64::try_from(delay).expect("small")),
                )])),
                ..Properties::persistent()
            };
            let due_ms = u64::try_from(began.elapsed().as_millis()).expect("a short test") + delay;
            let body = format!("{} {due_ms}", connection.published() + 1);
            connection
                .publish_to(&exchange, "k", &properties, body.as_bytes())
                .expect("its node is not killed");
        }
        await_confirms(&mut connection, before);
        cluster.kill(victim);
        println!("round {round}: {} killed with all confirmed", name(victim));
        if round + 1 == ROUNDS {
            // Do not restart the last killed node, so that its remaining delayed messages fall due
            // while it is down.
            break;
        }
        cluster.start_node(victim);
        cluster.await_healthy();
    }
    let total = connection.published();
    take_each_once(&mut connection, TARGET, total, |delivery| {
        let text = String::from_utf8_lossy(&delivery.body).into_owned();
        let mut numbers = text
            .split(' ')
            .map(|word| word.parse::<u64>().expect("numbers were published"));
        let number = numbers.next().expect("two");
        let due_ms = numbers.next().expect("two");
        let early = Duration::from_millis(due_ms).saturating_sub(began.elapsed());
        assert!(
            early <= Duration::from_millis(ROUNDING_MS),
            "{number} came {early:?} before its time"
        );
        number
    });
    println!(
        "{total} delayed messages in {:.1} s",
        began.elapsed().as_secs_f32()
    );
    connection.close(PATIENCE).expect("a whole cluster closes");
    cluster.finish();
}
