//! A node without a quorum confirms nothing, refuses in bounded time, and keeps its earlier
//! messages.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use warren_perf::check::history::{History, PublishAttempt};
use warren_tests::amqp::Client;
use warren_tests::amqp::fallible::{Connection, End, Event, Tags};
use warren_tests::amqp::method::{QueueBind, QueueDeclare, QueueUnbind};
use warren_tests::amqp::shorthand::{bind, counts, exclusive, with};
use warren_tests::amqp::wire::{Table, Value};
use warren_tests::cluster::{Cluster, NODES, PATIENCE, await_some, name};
use warren_tests::load::{assert_kept, body, publisher, take_until_empty};

const PUBLISH_TIMEOUT: Duration = Duration::from_secs(4);
/// Extra time for a nack to arrive after the publish timeout.
const SLACK: Duration = Duration::from_secs(4);
/// Time limit for a node without a quorum to answer a request.
const ANSWER: Duration = Duration::from_secs(45);
const QUEUE: &str = "minority";
const COUNT: u64 = 50;

/// Records the outcome of each publish attempt of one publisher on one connection.
struct Book {
    publisher: u32,
    sendings: Vec<PublishAttempt>,
}

/// The acks and nacks for one connection's publishes.
#[derive(Default)]
struct Answers {
    open: BTreeSet<u64>,
    first: usize,
    confirmed: usize,
    nacked: usize,
}

impl Book {
    fn publish(&mut self, connection: &mut Connection, count: u64) -> Result<Answers, End> {
        let mut answers = Answers {
            first: self.sendings.len(),
            ..Answers::default()
        };
        for _ in 0..count {
            let number = self.sendings.len() as u64;
            let sending = PublishAttempt {
                message_number: number,
                channel: 0,
                confirmed: false,
            };
            self.sendings.push(sending);
            answers
                .open
                .insert(connection.publish(QUEUE, &body(QUEUE, (self.publisher, number)))?);
        }
        Ok(answers)
    }

    /// Collects acks and nacks until every publish has one or `within` elapses.
    fn listen(
        &mut self,
        connection: &mut Connection,
        answers: &mut Answers,
        within: Duration,
    ) -> Result<(), End> {
        let deadline = Instant::now() + within;
        let base = answers.open.first().copied().unwrap_or(1)
            - (answers.confirmed + answers.nacked) as u64;
        while !answers.open.is_empty() {
            let left = deadline.saturating_duration_since(Instant::now());
            let Some(event) = connection.next(left)? else {
                break;
            };
            let (Tags { tag, multiple }, confirmed) = match event {
                Event::Confirmed(tags) => (tags, true),
                Event::Nacked(tags) => (tags, false),
                other => return Err(End::Lost(format!("to a publisher: {other:?}"))),
            };
            let answered: Vec<u64> = answers
                .open
                .iter()
                .copied()
                .filter(|open| *open == tag || multiple && *open < tag)
                .collect();
            for one in answered {
                answers.open.remove(&one);
                let sending = answers.first + (one - base) as usize;
                self.sendings[sending].confirmed = confirmed;
                *(if confirmed {
                    &mut answers.confirmed
                } else {
                    &mut answers.nacked
                }) += 1;
            }
        }
        Ok(())
    }
}

/// Tests a node that is left without a quorum. `alone` picks that node, given the queue's leader.
fn case(what: &str, alone: impl Fn(usize) -> usize) {
    let timeout = PUBLISH_TIMEOUT.as_millis().to_string();
    let mut cluster = Cluster::start_with(&[("WARREN_AMQP_PUBLISH_TIMEOUT_MS", &timeout)]);
    publisher(&cluster, 0)
        .declare(QUEUE, "quorum", PATIENCE)
        .expect("a whole cluster declares");
    let leader = cluster.leader(0, QUEUE);
    let alone = alone(leader);
    let mut dead: Vec<usize> = (0..NODES).filter(|node| *node != alone).collect();
    dead.sort_by_key(|node| *node == leader);
    let mut book = Book {
        publisher: 0,
        sendings: Vec::new(),
    };
    let mut other = Book {
        publisher: 1,
        sendings: Vec::new(),
    };

    let mut connection = publisher(&cluster, alone);
    let mut before = book
        .publish(&mut connection, COUNT)
        .expect("a whole cluster takes publishes");
    book.listen(&mut connection, &mut before, PATIENCE)
        .expect("a whole cluster confirms");
    assert_eq!(
        (before.confirmed, before.open.len()),
        (COUNT as usize, 0),
        "{what}: of a whole cluster"
    );

    cluster.kill_in_turn(dead[0], dead[1]);
    // Neither the existing channel nor a new one may get an ack.
    let mut fresh = publisher(&cluster, alone);
    let at = Instant::now();
    let mut old = book
        .publish(&mut connection, COUNT)
        .expect("a lone node takes publishes");
    let mut new = other
        .publish(&mut fresh, COUNT)
        .expect("a lone node takes publishes");
    book.listen(&mut connection, &mut old, PUBLISH_TIMEOUT + SLACK)
        .expect("the connection stays");
    other
        .listen(&mut fresh, &mut new, SLACK)
        .expect("the connection stays");
    println!(
        "{what}: {} alone: {} + {} of {COUNT} + {COUNT} nacked and {} + {} confirmed within {:.1} \
         s",
        name(alone),
        old.nacked,
        new.nacked,
        old.confirmed,
        new.confirmed,
        at.elapsed().as_secs_f32()
    );
    assert_eq!(
        (old.confirmed, new.confirmed),
        (0, 0),
        "{what}: confirmed by a minority"
    );
    assert_eq!(
        (old.nacked, new.nacked),
        (COUNT as usize, COUNT as usize),
        "{what}: not nacked in time"
    );

    // Operations that need a quorum fail in bounded time or wait for it; the node keeps running.
    let declared = publisher(&cluster, alone).declare("minority.new", "quorum", ANSWER);
    println!("{what}: a declare meanwhile: {declared:?}");
    assert!(declared.is_err(), "{what}: a minority declared a queue");

    // These publishes stay unconfirmed until the killed nodes restart, which is before the publish
    // timeout.
    let mut waiting = book
        .publish(&mut connection, COUNT)
        .expect("a lone node takes publishes");
    for node in &dead {
        cluster.spawn(*node);
    }
    cluster.await_healthy();
    book.listen(&mut connection, &mut waiting, PATIENCE)
        .expect("the connection stays");
    assert_eq!(waiting.open.len(), 0, "{what}: without an answer");
    let mut after = book
        .publish(&mut connection, COUNT)
        .expect("a whole cluster takes publishes");
    book.listen(&mut connection, &mut after, PATIENCE)
        .expect("a whole cluster confirms");
    assert_eq!(
        after.confirmed, COUNT as usize,
        "{what}: of a whole cluster again"
    );

    let receipts = take_until_empty(&cluster, dead[0], QUEUE, 0);
    let history = History {
        publish_attempts: [(0, book.sendings), (1, other.sendings)].into(),
        deliveries: vec![receipts],
        ..History::default()
    };
    let account = assert_kept(what, &history);
    println!(
        "{what}: back again: of {COUNT} waiting {} confirmed and {} nacked",
        waiting.confirmed, waiting.nacked
    );
    assert_eq!(
        account.redelivered, 0,
        "{what}: nothing was delivered before"
    );
    drop((connection, fresh));
    cluster.finish();
}

#[test]
fn a_leader_alone_confirms_nothing_and_loses_nothing() {
    case("leader alone", |leader| leader);
}

#[test]
fn a_follower_alone_confirms_nothing_and_loses_nothing() {
    case("follower alone", |leader| (leader + 1) % NODES);
}

/// The next leader starts the countdown of `x-expires` again, so the outage does not count.
#[test]
fn the_idle_leader_of_an_expiring_queue_steps_down_without_a_quorum() {
    let mut cluster = Cluster::start();
    cluster
        .ctl(
            0,
            &["set_policy", "expiry", QUEUE, r#"{"expires":3600000}"#],
        )
        .expect("a whole cluster serves");
    warren_tests::load::declare(&cluster, &[(QUEUE, "quorum")]);
    cluster.lead(0, QUEUE, 0);
    cluster.kill_all(&[1, 2]);
    await_some("the leader has stepped down", PATIENCE, || {
        let row = cluster.queue(0, QUEUE)?;
        (row["leader"] != name(0))
            .then_some(())
            .ok_or_else(|| row.to_string())
    });
    for node in [1, 2] {
        cluster.spawn(node);
    }
    cluster.await_healthy();
    cluster.leader(0, QUEUE);
    cluster.finish();
}

/// A leader that is frozen with its followers keeps its term, but the countdown of `x-expires`
/// starts again all the same.
#[test]
fn a_queue_does_not_expire_while_the_whole_cluster_is_frozen() {
    const EXPIRES: Duration = Duration::from_secs(10);
    let mut cluster = Cluster::start();
    let policy = format!(r#"{{"expires":{}}}"#, EXPIRES.as_millis());
    cluster
        .ctl(0, &["set_policy", "expiry", QUEUE, &policy])
        .expect("a whole cluster serves");
    let mut connection = publisher(&cluster, 0);
    connection
        .declare(QUEUE, "quorum", PATIENCE)
        .expect("it serves");
    warren_tests::load::publish(&mut connection, QUEUE, [b"kept".to_vec()]);
    (0..NODES).for_each(|node| cluster.freeze(node));
    #[expect(
        clippy::disallowed_methods,
        reason = "the length of the freeze is the fault"
    )]
    std::thread::sleep(EXPIRES);
    (0..NODES).for_each(|node| cluster.thaw(node));
    let declared = connection
        .declare(QUEUE, "quorum", PATIENCE)
        .expect("it serves");
    assert_eq!(declared.messages, 1);
    connection.close(PATIENCE).expect("it serves");
    cluster.finish();
}

#[test]
fn a_node_alone_confirms_no_route_and_delivers_nothing_that_it_nacks() {
    let mut cluster = Cluster::start_with(&[("WARREN_AMQP_PUBLISH_TIMEOUT_MS", "1000")]);
    let mut client = cluster.login(0).connect();
    let channel = client.channel();
    let unconfirmed = client.channel();
    client.call(channel, &exclusive("local"));
    client.call(
        channel,
        &with(
            "single",
            "quorum",
            Table::from([("x-quorum-initial-group-size", Value::I32(1))]),
        ),
    );
    client.call(channel, &bind("local", "amq.direct", "local"));
    client.confirm(channel);
    let is_acked = |client: &mut Client, exchange, key| {
        client.publish(channel, exchange, key, &Default::default(), b"");
        client.answered(channel).is_empty()
    };
    cluster.kill_in_turn(1, 2);
    client.until("a nack", |client| {
        (!is_acked(client, "amq.direct", "nobody")).then_some(())
    });
    assert!(!is_acked(&mut client, "amq.direct", "local"));
    assert!(!is_acked(&mut client, "", "nobody"));
    client.publish(unconfirmed, "amq.direct", "local", &Default::default(), b"");
    assert!(!is_acked(&mut client, "", "local"));
    assert!(is_acked(&mut client, "", "single"));
    assert_eq!(counts(&mut client, channel, "local").0, 1);
    (1..=2).for_each(|node| cluster.start_node(node));
    client.until("an ack", |client| {
        is_acked(client, "amq.direct", "nobody").then_some(())
    });
    cluster.finish();
}

#[test]
fn a_node_that_was_frozen_routes_by_the_bindings_that_it_has_missed() {
    let mut cluster = Cluster::start();
    let mut publisher = cluster.login(2).connect();
    let mut subscriber = cluster.login(0).connect();
    let out = publisher.channel();
    let channel = subscriber.channel();
    publisher.confirm(out);
    cluster.freeze(2);
    subscriber.call(
        channel,
        &QueueDeclare {
            queue: "late".into(),
            ..Default::default()
        },
    );
    subscriber.call(channel, &bind("late", "amq.fanout", ""));
    publisher.publish(out, "amq.fanout", "", &Default::default(), b"");
    cluster.thaw(2);
    assert!(publisher.answered(out).is_empty(), "it is acked");
    assert_eq!(counts(&mut subscriber, channel, "late").0, 1);

    // It does not take a binding that was removed meanwhile for one that exists.
    cluster.freeze(2);
    subscriber.call(
        channel,
        &QueueUnbind {
            queue: "late".into(),
            exchange: "amq.fanout".into(),
            ..Default::default()
        },
    );
    publisher.send(
        out,
        &QueueBind {
            nowait: true,
            ..bind("late", "amq.fanout", "")
        },
    );
    publisher.publish(out, "amq.fanout", "", &Default::default(), b"");
    cluster.thaw(2);
    assert!(publisher.answered(out).is_empty(), "it is acked");
    assert_eq!(counts(&mut subscriber, channel, "late").0, 2);
    cluster.finish();
}

#[test]
fn a_binding_that_exists_is_answered_no_earlier_than_the_request_that_has_made_it() {
    let mut cluster = Cluster::start();
    let [mut publisher, mut first, mut second] =
        [2, 0, 0].map(|node| cluster.login(node).connect());
    let out = publisher.channel();
    let channel = first.channel();
    let other = second.channel();
    publisher.confirm(out);
    first.call(
        channel,
        &QueueDeclare {
            queue: "shared".into(),
            ..Default::default()
        },
    );
    cluster.freeze(2);
    first.send(channel, &bind("shared", "amq.fanout", ""));
    let probe = second.channel();
    second.confirm(probe);
    second.until("the node has the binding", |client| {
        client.publish(probe, "amq.fanout", "", &Default::default(), b"");
        client.confirmed(probe);
        (counts(client, other, "shared").0 > 0).then_some(())
    });
    second.call(other, &bind("shared", "amq.fanout", ""));
    publisher.publish(out, "amq.fanout", "", &Default::default(), b"");
    cluster.thaw(2);
    publisher.confirmed(out);
    assert_eq!(counts(&mut second, other, "shared").0, 2);
    cluster.finish();
}
