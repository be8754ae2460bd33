//! Dead-lettering while the source and target queues' leaders are killed. Every dead letter must
//! arrive, and failover must not duplicate any.

use std::time::Instant;

use warren_tests::amqp::fallible::Connection;
use warren_tests::amqp::method::{BasicReject, QueueDeclare};
use warren_tests::amqp::shorthand::{counts, delete, exclusive, fill, quorum, until_ready, with};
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
        connection
            .publish(SOURCE, body.as_bytes())
            .expect("its node is not killed");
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
        let mut connection =
            Connection::open(&cluster.address(node), PATIENCE).expect("a whole cluster serves");
        let arguments = arguments
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value));
        let declare = with(queue, "quorum", Table(arguments.collect()));
        connection
            .call(&declare, PATIENCE)
            .expect("a whole cluster declares");
        connection.close(PATIENCE).expect("a whole cluster closes");
    }
    let mut connection =
        Connection::open(&cluster.address(0), PATIENCE).expect("a whole cluster serves");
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
        println!(
            "round {round}: {} killed, {} confirmed",
            name(node),
            connection.published()
        );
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
            if row["messages"] == 0 {
                Ok(())
            } else {
                Err(row.to_string())
            }
        });
    }
    println!(
        "{total} dead letters in {:.1} s",
        began.elapsed().as_secs_f32()
    );
    connection.close(PATIENCE).expect("a whole cluster closes");
    cluster.finish();
}

#[test]
fn dead_letters_outlive_their_policy_their_queue_and_a_restart_while_their_target_is_down() {
    const COUNT: u32 = 20_000;
    let mut cluster = Cluster::start();
    let mut client = cluster.login(2).connect();
    let channel = client.channel();
    client.call(
        channel,
        &with(
            TARGET,
            "quorum",
            Table::from([("x-quorum-initial-group-size", Value::I32(1))]),
        ),
    );
    client.call(channel, &quorum(SOURCE));
    fill(&mut client, SOURCE, &vec!["x"; COUNT as usize]);
    cluster.kill(2);

    let mut client = cluster.login(0).connect();
    let channel = client.channel();
    let policy = format!(
        r#"{{"max-length":0,"dead-letter-exchange":"","dead-letter-routing-key":"{TARGET}"}}"#
    );
    cluster
        .ctl(0, &["set_policy", "move", SOURCE, &policy])
        .expect("a majority runs");
    until_ready(&mut client, channel, SOURCE, 0);
    cluster
        .ctl(0, &["clear_policy", "move"])
        .expect("a majority runs");
    client.call(channel, &delete(SOURCE));
    client.call(channel, &with(SOURCE, "classic", Table::default()));
    fill(&mut client, SOURCE, &["of the next queue with that name"]);
    let ended = cluster
        .rows(0, &["list_ended_queues"])
        .expect("a majority runs");
    let id = ended[0]["id"].as_str().expect("it has an id");
    cluster
        .ctl(0, &["quorum_status", &format!("amq.ended.{id}")])
        .expect("it is known by that name");
    cluster.kill_all(&[0, 1]);
    cluster.start_all();

    let mut client = cluster.login(1).connect();
    let channel = client.channel();
    until_ready(&mut client, channel, TARGET, COUNT);
    assert_eq!(counts(&mut client, channel, SOURCE), (1, 0));
    client.close();
    cluster.finish();
}

#[test]
fn a_node_that_stops_in_order_hands_on_the_dead_letters_of_its_transient_queues() {
    const COUNT: u32 = 40_000;
    let mut cluster = Cluster::start();
    let [mut stays, mut goes] = [0, 1].map(|node| cluster.login(node).connect());
    let channel = stays.channel();
    let other = goes.channel();
    stays.call(channel, &quorum(TARGET));
    let arguments = Table::from([
        ("x-dead-letter-exchange", ""),
        ("x-dead-letter-routing-key", TARGET),
    ]);
    goes.call(
        other,
        &QueueDeclare {
            arguments,
            ..exclusive(SOURCE)
        },
    );
    fill(&mut goes, SOURCE, &vec!["x"; COUNT as usize]);
    cluster
        .ctl(0, &["set_policy", "move", SOURCE, r#"{"max-length":0}"#])
        .expect("a majority runs");
    drop(goes);
    assert!(cluster.stop(1).success());
    until_ready(&mut stays, channel, TARGET, COUNT);
    stays.close();
    cluster.start_node(1);
    cluster.finish();
}

#[test]
fn a_node_that_stops_without_a_majority_hands_them_on_to_its_own_queues() {
    let mut cluster = Cluster::start_with(&[("WARREN_AMQP_PUBLISH_TIMEOUT_MS", "1000")]);
    let mut client = cluster.login(1).connect();
    let channel = client.channel();
    let probe = client.channel();
    client.call(
        channel,
        &with(
            TARGET,
            "quorum",
            Table::from([("x-quorum-initial-group-size", Value::I32(1))]),
        ),
    );
    let arguments = Table::from([
        ("x-dead-letter-exchange", ""),
        ("x-dead-letter-routing-key", TARGET),
    ]);
    client.call(
        channel,
        &QueueDeclare {
            queue: SOURCE.into(),
            arguments,
            ..Default::default()
        },
    );
    fill(&mut client, SOURCE, &["x"]);
    let (delivery, _) = client
        .get(channel, SOURCE, false)
        .expect("it was confirmed");
    cluster.kill_in_turn(2, 0);
    client.confirm(probe);
    client.until("the node has lost its lease", |client| {
        client.publish(probe, "amq.direct", "", &Default::default(), b"");
        (!client.answered(probe).is_empty()).then_some(())
    });
    client.send(
        channel,
        &BasicReject {
            delivery_tag: delivery.tag,
            requeue: false,
        },
    );
    client.close();
    assert!(cluster.stop(1).success());
    cluster.start_all();
    let mut client = cluster.login(1).connect();
    let channel = client.channel();
    assert_eq!(counts(&mut client, channel, TARGET).0, 1);
    cluster.finish();
}

#[test]
fn moved_messages_outlive_their_queue_while_their_target_is_down() {
    const COUNT: u32 = 5;
    let mut cluster = Cluster::start();
    let mut client = cluster.login(2).connect();
    let channel = client.channel();
    let one_replica = Table::from([("x-quorum-initial-group-size", Value::I32(1))]);
    client.call(channel, &with(TARGET, "quorum", one_replica));
    client.call(channel, &quorum(SOURCE));
    fill(&mut client, SOURCE, &["x"; COUNT as usize]);
    cluster.kill(2);

    let mut client = cluster.login(0).connect();
    let channel = client.channel();
    until_ready(&mut client, channel, SOURCE, COUNT);
    await_some("the messages are on their way", PATIENCE, || {
        let moving = ["move_messages", SOURCE, "--all", "--to-queue", TARGET];
        let outcome = cluster.ctl_within(0, 2, &moving);
        match counts(&mut client, channel, SOURCE) {
            (0, _) => Ok(()),
            _ => Err(format!("{outcome:?}")),
        }
    });
    let refusal = cluster
        .ctl(0, &["delete_queue", SOURCE, "--if-empty"])
        .expect_err("the messages may yet return");
    assert!(refusal.contains("not empty"), "{refusal}");
    client.call(channel, &delete(SOURCE));
    cluster.kill_all(&[0, 1]);
    cluster.start_all();

    let mut client = cluster.login(1).connect();
    let channel = client.channel();
    until_ready(&mut client, channel, TARGET, COUNT);
    client.close();
    cluster.finish();
}
