//! For each queue feature, the leader is killed while an action such as an expiry is pending. The
//! action must still happen, exactly once and not early.

use std::time::{Duration, Instant};

use warren_tests::amqp::Client;
use warren_tests::amqp::method::*;
use warren_tests::amqp::shorthand::{ack, consume, drain, with};
use warren_tests::amqp::wire::{Properties, Table, Value};
use warren_tests::cluster::{Cluster, NODES, PATIENCE, await_some, name};

/// Delay of the pending action: long enough to kill the leader meanwhile.
const PENDING_MS: i32 = 2_500;
/// The surviving client connects to `HOME`; `VICTIM` leads the queues and is killed.
const HOME: usize = 0;
const VICTIM: usize = 1;

/// A cluster, and a client connected to a surviving node.
struct World {
    cluster: Cluster,
    client: Client,
}

/// Asserts that the pending action did not happen early. Allows 1 ms, because brokers truncate time
/// to milliseconds.
fn not_before(began: Instant, what: &str) {
    let pending = Duration::from_millis(PENDING_MS.unsigned_abs().into());
    let passed = began.elapsed() + Duration::from_millis(1);
    assert!(passed >= pending, "{what} after {passed:?}");
}

impl World {
    fn new() -> Self {
        Self::start(Cluster::prepare(&[]))
    }

    fn start(mut cluster: Cluster) -> Self {
        cluster.start_all();
        let client = cluster.login(HOME).connect();
        Self { cluster, client }
    }

    /// Declares a quorum queue whose leader is on `VICTIM`, the node that will be killed.
    #[track_caller]
    fn queue(&mut self, queue: &str, arguments: &[(&str, Value)]) -> String {
        let mut there = self.cluster.login(VICTIM).connect();
        let channel = there.channel();
        let arguments = arguments
            .iter()
            .map(|(key, value)| ((*key).to_owned(), value.clone()));
        there.call(channel, &with(queue, "quorum", Table(arguments.collect())));
        there.close();
        self.cluster.lead(HOME, queue, VICTIM);
        queue.to_owned()
    }

    /// A channel in confirm mode.
    #[track_caller]
    fn confirming(&mut self) -> u16 {
        let channel = self.client.channel();
        self.client.confirm(channel);
        channel
    }

    #[track_caller]
    fn fill(&mut self, queue: &str, messages: &[(&str, Properties)]) {
        let channel = self.confirming();
        for (body, properties) in messages {
            self.client
                .publish(channel, "", queue, properties, body.as_bytes());
        }
        self.client.confirmed(channel);
    }

    #[track_caller]
    fn kill(&mut self) {
        self.cluster.kill(VICTIM);
    }

    /// Polls the queue until it returns a message.
    #[track_caller]
    fn next(&mut self, channel: u16, queue: &str) -> warren_tests::amqp::Delivery {
        self.client.until("a message", |client| {
            client
                .get(channel, queue, false)
                .map(|(delivery, _)| delivery)
        })
    }

    /// Drains the ready messages.
    #[track_caller]
    fn drain(&mut self, queue: &str) -> Vec<String> {
        let channel = self.client.channel();
        drain(&mut self.client, channel, queue)
    }

    /// Restarts the killed node, waits until it has caught up, and stops the cluster.
    #[track_caller]
    fn finish(mut self) {
        self.client.close();
        self.cluster.start_node(VICTIM);
        self.cluster.await_healthy();
        self.cluster.finish();
    }
}

fn plain() -> Properties {
    Properties::persistent()
}

fn reject(tag: u64) -> BasicReject {
    BasicReject {
        delivery_tag: tag,
        requeue: true,
    }
}

fn letters_to(target: &str) -> [(&'static str, Value); 2] {
    [
        ("x-dead-letter-exchange", Value::from("")),
        ("x-dead-letter-routing-key", Value::from(target)),
    ]
}

#[test]
fn pending_ttls_timeouts_and_delays_survive_the_leaders_death() {
    // No other test cluster may run meanwhile: the setup has to finish within `PENDING_MS`.
    let mut world = World::start(Cluster::prepare_alone(&[]));
    let millis = || Value::I32(PENDING_MS);
    let target = world.queue("expired", &[]);
    let [exchange, key] = letters_to(&target);
    let expiring = world.queue("expiring", &[exchange, key, ("x-message-ttl", millis())]);
    let held = world.queue("held", &[("x-consumer-timeout", millis())]);
    let rest = [
        ("x-delayed-retry-type", Value::from("all")),
        ("x-delayed-retry-min", millis()),
        ("x-delayed-retry-max", millis()),
    ];
    let resting = world.queue("resting", &rest);
    let unused = world.queue("unused", &[("x-expires", millis())]);

    world.fill(&held, &[("held", plain())]);
    world.fill(&resting, &[("resting", plain())]);
    let holding = world.client.channel();
    let giving = world.client.channel();
    let began = Instant::now();
    world.fill(&expiring, &[("expiring", plain())]);
    world.client.call(holding, &consume(&held, "late"));
    assert_eq!(world.client.delivery(holding).text(), "held");
    let given = world.next(giving, &resting);
    let given_at = Instant::now();
    world.client.send(giving, &reject(given.tag));
    // A barrier: the reply comes after the reject has been applied.
    world.client.call(giving, &BasicRecover { requeue: true });
    world.kill();
    println!(
        "{} killed {:?} after the first began",
        name(VICTIM),
        began.elapsed()
    );

    let again = world.next(giving, &resting);
    not_before(given_at, "the message that rested");
    assert!(again.redelivered);
    world.client.send(giving, &ack(again.tag));

    assert_eq!(
        world.client.expect::<BasicCancel>(holding).consumer_tag,
        "late"
    );
    not_before(began, "the late consumer");
    let other = world.client.channel();
    let back = world.next(other, &held);
    assert_eq!((back.text().as_str(), back.redelivered), ("held", true));
    world.client.send(other, &ack(back.tag));

    let dead = world.next(other, &target);
    not_before(began, "the dead letter");
    assert_eq!(dead.text(), "expiring");
    world.client.send(other, &ack(dead.tag));
    for queue in [&expiring, &target, &held, &resting] {
        assert_eq!(world.drain(queue), [""; 0], "{queue}");
    }
    // The queue expires under any leader. Poll with `ctl`, because checking over AMQP would count
    // as a use.
    await_some("the unused queue is gone", PATIENCE, || {
        match world.cluster.queue(HOME, &unused) {
            Ok(row) => Err(row.to_string()),
            Err(_) => Ok(()),
        }
    });
    not_before(began, "the end of the unused queue");
    world.finish();
}

#[test]
fn delivery_counts_priorities_and_deduplication_keys_survive_the_leaders_death() {
    let mut world = World::new();
    let target = world.queue("failed", &[]);
    let [exchange, key] = letters_to(&target);
    let limited = world.queue(
        "limited",
        &[exchange, key, ("x-delivery-limit", Value::I32(2))],
    );
    let levels = world.queue("levels", &[]);
    let single = world.queue("unique", &[("x-message-deduplication", Value::from(true))]);

    let of = |priority| Properties {
        priority: Some(priority),
        ..plain()
    };
    let keyed = || Properties {
        headers: Some(Table::from([("x-deduplication-header", "a")])),
        ..plain()
    };
    world.fill(
        &levels,
        &[("1", of(1)), ("9", of(9)), ("5", of(5)), ("10", of(9))],
    );
    world.fill(&single, &[("first", keyed())]);
    world.fill(&limited, &[("fails", plain())]);
    let channel = world.client.channel();
    for _ in 0..2 {
        let taken = world.next(channel, &limited);
        world.client.send(channel, &reject(taken.tag));
    }
    world.client.call(channel, &BasicRecover { requeue: true });
    world.kill();

    let last = world.next(channel, &limited);
    let headers = last.content.properties().headers.expect("counts");
    assert_eq!(headers.get("x-delivery-count"), Some(&Value::I64(2)));
    assert_eq!(headers.get("x-acquired-count"), Some(&Value::I64(2)));
    world.client.send(channel, &reject(last.tag));
    let dead = world.next(channel, &target);
    assert_eq!(dead.text(), "fails");
    world.client.send(channel, &ack(dead.tag));

    world.fill(&single, &[("second", keyed()), ("other", plain())]);
    assert_eq!(world.drain(&single), ["first", "other"]);
    world.fill(&single, &[("again", keyed())]);
    assert_eq!(world.drain(&single), ["again"]);

    world.fill(&levels, &[("7", of(7))]);
    assert_eq!(world.drain(&levels), ["9", "10", "7", "5", "1"]);
    for queue in [&limited, &target] {
        assert_eq!(world.drain(queue), [""; 0], "{queue}");
    }
    world.finish();
}

#[test]
fn an_open_transaction_is_committed_whole_or_not_at_all() {
    let mut world = World::new();
    let queues = [world.queue("one", &[]), world.queue("two", &[])];
    world.fill(&queues[0], &[("settled", plain()), ("kept", plain())]);
    let committed = world.client.channel();
    let dropped = world.client.channel();
    let abandoned = world.client.channel();
    for channel in [committed, dropped, abandoned] {
        world.client.call(channel, &TxSelect::default());
        for queue in &queues {
            for number in 0..50 {
                let body = format!("{channel}.{number}");
                world
                    .client
                    .publish(channel, "", queue, &plain(), body.as_bytes());
            }
        }
    }
    let settled = world.next(committed, &queues[0]);
    world.client.send(committed, &ack(settled.tag));
    let kept = world.next(dropped, &queues[0]);
    world.client.send(dropped, &ack(kept.tag));
    world.kill();
    world.client.call(dropped, &TxRollback::default());
    world.client.call(committed, &TxCommit::default());
    for channel in [dropped, abandoned] {
        let close = ChannelClose {
            code: 200,
            ..Default::default()
        };
        world.client.call(channel, &close);
    }
    let expected: Vec<String> = (0..50)
        .map(|number| format!("{committed}.{number}"))
        .collect();
    let channel = world.client.channel();
    // The message whose ack was rolled back is requeued when its channel closes, and keeps its
    // original position.
    let back = world.next(channel, &queues[0]);
    assert_eq!((back.text().as_str(), back.redelivered), ("kept", true));
    world.client.send(channel, &ack(back.tag));
    assert_eq!(world.drain(&queues[0]), expected);
    assert_eq!(world.drain(&queues[1]), expected);
    world.finish();
}

#[test]
fn single_active_consumer_and_direct_replies_survive_the_leaders_death() {
    let mut world = World::new();
    let single = world.queue("single", &[("x-single-active-consumer", Value::from(true))]);
    let requests = world.queue("requests", &[]);
    // The active consumer is connected to the leader's node, and dies with it.
    let mut dying = world.cluster.login(VICTIM).connect();
    let theirs = dying.channel();
    dying.call(theirs, &consume(&single, "active"));
    let second = world.client.channel();
    let third = world.client.channel();
    world.client.call(second, &consume(&single, "second"));
    world.client.call(third, &consume(&single, "third"));
    world.fill(&single, &[("one", plain()), ("two", plain())]);
    assert_eq!(dying.delivery(theirs).text(), "one");
    assert_eq!(dying.delivery(theirs).text(), "two");

    // A request is waiting in the queue; both the requester and the replier survive.
    let asking = world.client.channel();
    let replies = BasicConsume {
        no_ack: true,
        ..consume("amq.rabbitmq.reply-to", "replies")
    };
    world.client.call(asking, &replies);
    let request = Properties {
        reply_to: Some("amq.rabbitmq.reply-to".into()),
        ..plain()
    };
    world.client.confirm(asking);
    world
        .client
        .publish(asking, "", &requests, &request, b"request");
    world.client.confirmed(asking);
    world.kill();

    let mut replier = world.cluster.login((VICTIM + 1) % NODES).connect();
    let answering = replier.channel();
    let asked = replier.until("the request", |client| {
        client.get(answering, &requests, true)
    });
    let reply_to = asked
        .0
        .content
        .properties()
        .reply_to
        .expect("its requester's name");
    replier.publish(answering, "", &reply_to, &Properties::default(), b"reply");
    assert_eq!(world.client.delivery(asking).text(), "reply");

    for body in ["one", "two"] {
        let taken = world.client.delivery(second);
        assert_eq!((taken.text().as_str(), taken.redelivered), (body, true));
        world.client.send(second, &ack(taken.tag));
    }
    world.fill(&single, &[("three", plain())]);
    let taken = world.client.delivery(second);
    assert_eq!((taken.text().as_str(), taken.redelivered), ("three", false));
    world.client.send(second, &ack(taken.tag));
    let cancel = BasicCancel {
        consumer_tag: "second".into(),
        nowait: false,
    };
    world.client.call(second, &cancel);
    world.fill(&single, &[("four", plain())]);
    let taken = world.client.delivery(third);
    assert_eq!(taken.text(), "four");
    world.client.send(third, &ack(taken.tag));
    let leader = world.cluster.leader(HOME, &single);
    assert_ne!(leader, VICTIM);
    replier.close();
    drop(dying);
    world.finish();
}
