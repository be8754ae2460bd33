//! Read-ahead tests: sessions with one consumer each, and a queue with commit latency. Batches and events can be lost.

use std::collections::BTreeSet;

use bytes::Bytes;
use proptest::prelude::*;
use warren_proto::machine::Meta;
use warren_proto::record::{BatchWriter, Events, Outcome, Publish, SessionId, system};
use warren_proto::version;

use super::super::{Accepted, RequestKind};
use super::*;
use crate::queue::machine::{Config, Effect, QueueMachine};

const GROUP: u64 = 5;
const CONSUMER: u32 = 3;
const CHANNEL: ChannelId = ChannelId { number: 1, opening: 1 };

struct Client {
    client: QueueClient,
    prefetch: usize,
    /// The messages that the client was sent and has not settled.
    unsettled: VecDeque<u64>,
    received: Vec<u64>,
    /// Events on their way from the queue.
    events: VecDeque<Events>,
}

struct World {
    machine: QueueMachine,
    clients: Vec<Client>,
    index: u64,
    now_ms: u64,
    /// How long a commit takes.
    commit_ms: u64,
    /// The uncommitted entries, each with the time at which it will commit.
    log: VecDeque<(u64, Vec<u8>)>,
    settled: BTreeSet<u64>,
    /// The number of publisher sessions so far. Each message is published by a new session.
    publishers: u64,
}

impl World {
    fn new(commit_ms: u64, prefetch: &[u32]) -> Self {
        let clients = prefetch.iter().zip(1..).map(|(&prefetch, id)| {
            let session = SessionId {
                node: 1,
                incarnation: 1,
                id,
            };
            let mut client = QueueClient::new(session, GROUP);
            let attach = queue::Attach {
                consumer: CONSUMER,
                prefetch,
                ..queue::Attach::default()
            };
            client.ask(CHANNEL, RequestKind::Attach(CONSUMER), &Command::Attach(attach), 1);
            client.permit_read_ahead(CONSUMER, prefetch);
            Client {
                client,
                prefetch: prefetch as usize,
                unsettled: VecDeque::new(),
                received: Vec::new(),
                events: VecDeque::new(),
            }
        });
        Self {
            machine: QueueMachine::new(Config::default()),
            clients: clients.collect(),
            index: 0,
            now_ms: 1,
            commit_ms,
            log: VecDeque::new(),
            settled: BTreeSet::new(),
            publishers: 0,
        }
    }

    fn publish(&mut self, messages: u64) {
        let message = Publish {
            persistent: true,
            priority: None,
            ttl_ms: None,
            origin: None,
            is_moved: false,
            bcc: &[],
            exchange: b"",
            routing_key: b"q",
            properties: &[0, 0],
            body: &[],
        };
        for _ in 0..messages {
            self.publishers += 1;
            let publisher = SessionId {
                node: 2,
                incarnation: 1,
                id: self.publishers,
            };
            let mut batch = BatchWriter::new(publisher, 1);
            batch.publish(&message);
            self.apply(&batch.finish());
        }
    }

    /// Advances by 1 ms: entries commit, events arrive, and clients receive messages up to their prefetch limits.
    fn step(&mut self) {
        self.now_ms += 1;
        while let Some((due_ms, _)) = self.log.front()
            && *due_ms <= self.now_ms
            && let Some((_, entry)) = self.log.pop_front()
        {
            self.apply(&entry);
        }
        for client in &mut self.clients {
            while let Some(events) = client.events.pop_front() {
                client.receive(&events, self.now_ms);
            }
            client.client.tick(self.now_ms, 1 << 40, &mut Vec::new());
            client.deliver_held();
        }
        self.send();
    }

    /// The sessions send their batches, which become one entry.
    fn send(&mut self) {
        let mut entry = Vec::new();
        for client in &mut self.clients {
            client.client.seal(self.now_ms);
            while let Some(batch) = client.client.next_send() {
                entry.extend_from_slice(&batch);
            }
            let share = super::super::Share::of(0);
            if let Some(request) = client.client.take_resync(share, self.now_ms) {
                let mut effects = Vec::new();
                self.machine.resync(&request, &mut effects);
                client.events.push_back(events_of(effects));
            }
        }
        if !entry.is_empty() {
            self.log.push_back((self.now_ms + self.commit_ms, entry));
        }
    }

    fn apply(&mut self, entry: &[u8]) {
        self.index += 1;
        let meta = Meta {
            index: self.index,
            term: 1,
            time_ms: self.now_ms,
            version: version::LATEST,
        };
        let mut effects = Vec::new();
        self.machine.apply(&meta, entry, &mut effects);
        for client in &mut self.clients {
            let id = client.client.session;
            let (own, others) = effects.into_iter().partition(|effect| effect.session() == Some(id));
            client.events.push_back(events_of(own));
            effects = others;
        }
    }

    /// A client settles its oldest messages.
    fn settle(&mut self, client: usize, messages: usize, outcome: Outcome) {
        let client = &mut self.clients[client];
        for _ in 0..messages {
            let Some(message) = client.unsettled.pop_front() else {
                return;
            };
            client.client.settle(outcome, message, CONSUMER, self.now_ms);
            if outcome == Outcome::Ack {
                assert!(self.settled.insert(message), "message {message} was acknowledged twice");
            }
        }
    }

    fn unacked(&self) -> u64 {
        self.machine.stats().unacked
    }
}

fn events_of(effects: Vec<Effect>) -> Events {
    let mut events = Events {
        group: GROUP,
        term: 1,
        ..Events::default()
    };
    for effect in effects {
        effect.add_to(&mut events, Bytes::new());
    }
    events
}

impl Client {
    fn receive(&mut self, events: &Events, now_ms: u64) {
        self.client.apply(events, now_ms, &mut Vec::new());
        for delivery in &events.deliveries {
            match self.client.accept(events, delivery, now_ms) {
                Accepted::Deliver => self.deliver(delivery),
                Accepted::Return => {
                    self.client
                        .settle(Outcome::Release, delivery.seq, delivery.consumer, now_ms);
                }
                Accepted::Held | Accepted::Drop => {}
                Accepted::Got(..) => panic!("nobody has asked for a message"),
            }
        }
        self.client.finish(events, now_ms, &mut Vec::new());
    }

    fn deliver(&mut self, delivery: &Delivery) {
        self.received.push(delivery.seq);
        self.unsettled.push_back(delivery.seq);
        assert!(
            self.unsettled.len() <= self.prefetch,
            "the client got more than its prefetch limit"
        );
    }

    fn deliver_held(&mut self) {
        while let Some(delivery) = self.client.next_held() {
            self.deliver(&delivery);
        }
    }
}

/// How many messages a client receives in a second if it settles them at once and a commit takes 20 ms.
fn received_in_a_second(prefetch: u32) -> usize {
    let mut world = World::new(20, &[prefetch]);
    world.publish(100_000);
    for _ in 0..1_000 {
        world.step();
        world.settle(0, usize::MAX, Outcome::Ack);
    }
    let received = &world.clients[0].received;
    assert!(received.is_sorted(), "out of order");
    received.len()
}

#[test]
fn a_quick_client_gets_more_than_its_limit_per_commit() {
    // Without read-ahead, the client would get one prefetch window per commit: 5,000 messages.
    assert!(received_in_a_second(100) > 50_000, "{}", received_in_a_second(100));
    // A consumer with a low prefetch limit does not read ahead, so that competing consumers share messages evenly.
    assert!(received_in_a_second(5) <= 250);
}

#[test]
fn what_a_client_was_not_sent_returns_when_it_pauses() {
    let mut world = World::new(20, &[100]);
    world.publish(50_000);
    for _ in 0..500 {
        world.step();
        world.settle(0, usize::MAX, Outcome::Ack);
    }
    assert!(world.unacked() > 200, "nothing was read ahead");
    (0..300).for_each(|_| world.step());
    assert_eq!(world.unacked(), 100);
    // The client later gets the read-ahead messages that the queue took back, in order and as first deliveries.
    world.settle(0, usize::MAX, Outcome::Ack);
    (0..50).for_each(|_| world.step());
    assert!(
        world.clients[0]
            .received
            .iter()
            .copied()
            .eq(1..=world.clients[0].received.len() as u64)
    );
    assert_eq!(world.machine.stats().totals.redelivered, 0);
}

#[test]
fn consumers_that_compete_do_not_read_ahead() {
    let mut world = World::new(20, &[100, 1]);
    world.publish(50_000);
    for _ in 0..500 {
        world.step();
        world.settle(0, usize::MAX, Outcome::Ack);
        assert!(world.unacked() <= 101);
    }
}

#[test]
fn what_a_client_was_not_sent_returns_when_its_consumer_ends() {
    let ends: [fn(&mut QueueClient, u64); 2] = [
        |client, now_ms| {
            let cancel = queue::Cancel {
                consumer: CONSUMER,
                ..queue::Cancel::default()
            };
            client.ask(CHANNEL, RequestKind::Cancel(CONSUMER), &Command::Cancel(cancel), now_ms);
        },
        QueueClient::end_session,
    ];
    for end in ends {
        let mut world = World::new(20, &[100]);
        world.publish(50_000);
        for _ in 0..500 {
            world.step();
            world.settle(0, usize::MAX, Outcome::Ack);
        }
        end(&mut world.clients[0].client, world.now_ms);
        let received = world.clients[0].received.len();
        (0..100).for_each(|_| world.step());
        assert_eq!(world.clients[0].received.len(), received, "received after the end");
        world.apply(&system(&Command::SessionDown(world.clients[0].client.session)));
        assert_eq!(world.unacked(), 0);
        let stats = world.machine.stats();
        assert_eq!((stats.ready, stats.totals.requeued), (50_000 - received as u64, 0));
    }
}

#[derive(Clone, Debug)]
enum Step {
    Wait(u64),
    Publish(u64),
    Settle {
        client: usize,
        messages: usize,
        outcome: Outcome,
    },
    /// A client's batches and events in flight are lost, and its session is told of the loss.
    Lose {
        client: usize,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let outcome = prop_oneof![8 => Just(Outcome::Ack), 1 => Just(Outcome::Release)];
    prop_oneof![
        8 => (0..30u64).prop_map(Step::Wait),
        1 => (90..300u64).prop_map(Step::Wait),
        2 => (0..200u64).prop_map(Step::Publish),
        12 => (0..2usize, 1..60usize, outcome)
            .prop_map(|(client, messages, outcome)| Step::Settle { client, messages, outcome }),
        1 => (0..2usize).prop_map(|client| Step::Lose { client }),
    ]
}

proptest! {
    #[test]
    fn nothing_is_lost_or_delivered_twice(commit_ms in 0..40u64, steps in proptest::collection::vec(step(), 1..300)) {
        let mut world = World::new(commit_ms, &[10, 20]);
        let mut published = 500;
        world.publish(published);
        for step in steps {
            match step {
                Step::Wait(ms) => (0..ms).for_each(|_| world.step()),
                Step::Publish(messages) => {
                    world.publish(messages);
                    published += messages;
                }
                Step::Settle { client, messages, outcome } => world.settle(client, messages, outcome),
                Step::Lose { client } => {
                    let client = &mut world.clients[client];
                    client.events.clear();
                    client.client.rewind(world.now_ms);
                }
            }
        }
        // The clients receive and acknowledge the rest.
        for _ in 0..20_000 {
            world.step();
            world.settle(0, usize::MAX, Outcome::Ack);
            world.settle(1, usize::MAX, Outcome::Ack);
            if world.settled.len() as u64 == published {
                break;
            }
        }
        prop_assert_eq!(world.settled.len() as u64, published);
        (0..1_000).for_each(|_| world.step());
        prop_assert_eq!(world.machine.stats().ready + world.unacked(), 0);
    }
}
