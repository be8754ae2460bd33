//! Tests the leader's readers together with the session's side, over a peer link that loses
//! messages and through leader changes.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;
use warren_cluster::machine::Meta;
use warren_machines::base::{Arguments, Config, Kind, MachineRules as _};
use warren_machines::client::{
    ChannelId, DeliveryAction, QueueClient, QueueNotice, ReaderWindow, RequestKind,
};
use warren_model::types::{Properties, Table, Value};
use warren_proto::GroupId;
use warren_proto::MessageNumber;
use warren_proto::queue;
use warren_proto::queue::{StreamFrom, stream_from::At};
use warren_proto::record::{
    BatchWriter, Command, Events, NumberRange, Outcome, Publish, SessionEnd, encode_system_batch,
};

use super::*;

mod bundles;
mod followers;

const GROUP: u64 = 5;
const PUBLISHER: SessionId = session(1);
const READER: SessionId = session(2);

const fn session(id: u64) -> SessionId {
    SessionId {
        node: NodeId(1),
        incarnation: 1,
        id,
    }
}

/// The log of a stream's leader.
struct Log {
    machine: StreamMachine,
    entries: BTreeMap<u64, (u64, Bytes)>,
    index: u64,
    time_ms: u64,
}

impl StreamLog for Log {
    fn machine(&self) -> &dyn MessageMachine {
        &self.machine
    }

    fn entry(&mut self, index: u64) -> Option<(u64, Bytes)> {
        assert!(
            self.machine.is_entry_live(index),
            "entry {index} is not live"
        );
        self.entries.get(&index).cloned()
    }
}

impl Log {
    fn new(config: Config) -> Self {
        Self {
            machine: StreamMachine::new(Config {
                kind: Kind::Stream,
                ..config
            }),
            entries: BTreeMap::new(),
            index: 0,
            time_ms: 0,
        }
    }

    fn apply(&mut self, payload: Bytes) -> Vec<Effect> {
        self.index += 1;
        self.time_ms += 10;
        let meta = Meta {
            index: self.index,
            term: 1,
            timestamp_ms: self.time_ms,
            version: warren_proto::version::STREAM_PROTOCOL,
        };
        let mut effects = Vec::new();
        self.machine.apply(&meta, &payload, &mut effects);
        self.entries.insert(self.index, (self.time_ms, payload));
        effects
    }

    /// Publishes messages in one entry. Their filter value is the last digit of their offset; those
    /// ending in 9 have none.
    fn publish(&mut self, messages: u64, body: usize) {
        let first = self.machine.base().last_applied_seq(PUBLISHER) + 1;
        let mut batch = BatchWriter::new(PUBLISHER, first);
        for number in first..first + messages {
            let body = [Bytes::from(vec![1; body])];
            batch.publish(&Publish {
                properties: &properties(number - 1),
                body: &body,
                ..Publish::default()
            });
        }
        self.apply(batch.finish());
    }

    fn next(&self) -> u64 {
        self.machine.stream_index.next_offset()
    }

    fn first(&self) -> u64 {
        self.machine.stream_index.first_offset()
    }
}

fn properties(offset: u64) -> Bytes {
    let mut headers = Table::new();
    if offset % 10 < 9 {
        headers.insert(
            "x-stream-filter-value",
            Value::LongStr((offset % 10).to_string().into()),
        );
    }
    let properties = Properties {
        headers: Some(headers),
        ..Properties::default()
    };
    properties.to_bytes()
}

/// A leader, a session with one reader, and the messages between them.
struct World {
    log: Log,
    readers: StreamReaders,
    /// The readers of a follower on the session's node, if it has one.
    follower: Option<StreamReaders>,
    client: QueueClient,
    filter: Vec<u64>,
    now_ms: u64,
    term: u64,
    /// 0: the reader has link credit.
    prefetch: u64,
    /// The latest link credit, and the highest since the last answer.
    upto: u64,
    upto_max: u64,
    /// While a grant waits for its answer: whether it drains, and the stream's next offset when it
    /// was made.
    asked: Option<(bool, u64)>,
    /// The offsets of the messages that the client has received.
    got: Vec<u64>,
    unsettled: u64,
    /// Events that the leader has sent and the session has not received yet.
    events: VecDeque<Events>,
    /// Requests that the session has sent and the leader has not received yet.
    requests: VecDeque<Resync>,
    /// Messages below this offset may be missing: retention may have dropped them before the reader
    /// got to them.
    lost_below: u64,
}

impl World {
    fn new(config: Config, from: At, filter: &[u64], prefetch: u32, messages_before: u64) -> Self {
        let mut log = Log::new(config);
        let mut left = messages_before;
        while left > 0 {
            log.publish(left.min(7), 5);
            left -= left.min(7);
        }
        let mut client = QueueClient::new(READER, GroupId(GROUP));
        let attach = queue::Attach {
            consumer: 3,
            prefetch,
            upto: (prefetch == 0).then_some(0),
            from: Some(StreamFrom {
                at: Some(from),
                not_before_ms: 0,
            }),
            filter: filter.iter().map(u64::to_string).collect(),
            match_unfiltered: filter.contains(&9),
            ..queue::Attach::default()
        };
        client.push_request(
            ChannelId::default(),
            RequestKind::Attach(3),
            &Command::Attach(attach),
            1,
        );
        client.seal_pending_commands(1);
        let batch = client.take_bytes_to_send().expect("an attach");
        let effects = log.apply(batch);
        let mut events = Events {
            group: GroupId(GROUP),
            ..Events::default()
        };
        for effect in effects {
            effect.add_to_events(&mut events, Bytes::new());
        }
        client.handle_events_before_deliveries(&events, 1, &mut Vec::new());
        client.handle_events_after_deliveries(&events, 1, &mut Vec::new());
        Self {
            log,
            readers: StreamReaders::default(),
            follower: None,
            client,
            filter: filter.to_vec(),
            now_ms: 1,
            term: 1,
            prefetch: u64::from(prefetch),
            upto: 0,
            upto_max: 0,
            asked: None,
            got: Vec::new(),
            unsettled: 0,
            events: VecDeque::new(),
            requests: VecDeque::new(),
            lost_below: 0,
        }
    }

    /// The session sends its request, if it has one. The request can be lost.
    fn flush(&mut self, is_lost: bool) {
        self.client.seal_pending_commands(self.now_ms);
        self.client.tick(self.now_ms, 1 << 40, &mut Vec::new());
        self.client
            .choose_replicas_for_readers(self.now_ms, || self.follower.is_some());
        let request = self
            .client
            .take_due_resync(ReaderWindow::for_reader_count(1), self.now_ms);
        let mut request = request.or_else(|| {
            self.client
                .take_stream_credit_request(ReaderWindow::for_reader_count(1), self.now_ms)
        });
        if let (Some(local), Some(follower)) = (
            request.as_mut().and_then(Resync::split_off_local_consumers),
            &mut self.follower,
        ) {
            follower.on_local_read_request(&local, self.now_ms);
        }
        self.requests.extend(request.filter(|_| !is_lost));
    }

    /// The follower gives its readers one turn, with this log or else with all that the leader has.
    /// Its events overtake the leader's. Returns the number of its deliveries.
    fn work_locally(&mut self, log: Option<&mut Log>) -> usize {
        let Some(follower) = &mut self.follower else {
            return 0;
        };
        let mut events = Events {
            group: GroupId(GROUP),
            ..Events::default()
        };
        let add = |effect: Effect, payload| effect.add_to_events(&mut events, payload);
        follower.serve_readers(log.unwrap_or(&mut self.log), self.now_ms, |_| false, add);
        let deliveries = events.deliveries.len();
        self.events.push_front(events);
        self.arrive();
        deliveries
    }

    /// The session asks the leader, and gets its answer.
    fn exchange(&mut self) {
        self.flush(false);
        self.work(false);
        self.arrive();
    }

    /// The leader handles the requests and gives its readers one turn.
    fn work(&mut self, is_stalled: bool) {
        let mut events = Events {
            group: GroupId(GROUP),
            term: self.term,
            ..Events::default()
        };
        for request in self.requests.drain(..) {
            self.readers.on_resync(&request, &self.log.machine);
            let mut effects = Vec::new();
            self.log.machine.answer_resync(&request, &mut effects);
            for effect in effects {
                effect.add_to_events(&mut events, Bytes::new());
            }
        }
        let end_offset = self.log.stream().next_offset();
        self.readers.remote_readers.take_nodes_to_tell(end_offset);
        let stalls = |_| is_stalled;
        self.readers
            .serve_readers(&mut self.log, self.now_ms, stalls, |effect, payload| {
                effect.add_to_events(&mut events, payload);
            });
        assert!(!is_stalled || events.deliveries.is_empty());
        self.events.push_back(events);
    }

    /// The session receives one message from the leader.
    fn arrive(&mut self) {
        let Some(events) = self.events.pop_front() else {
            return;
        };
        self.client
            .handle_events_before_deliveries(&events, self.now_ms, &mut Vec::new());
        for delivery in &events.deliveries {
            match self.client.accept_delivery(&events, delivery, self.now_ms) {
                DeliveryAction::Deliver => {
                    assert!(
                        self.got
                            .last()
                            .is_none_or(|last| *last < delivery.number.get()),
                        "out of order"
                    );
                    assert!(self.matches(delivery.number.get()));
                    self.got.push(delivery.number.get());
                    self.unsettled += 1;
                    self.client.record_stream_socket_write(3);
                    assert!(
                        self.unsettled <= self.prefetch || self.got.len() as u64 <= self.upto_max,
                        "over its credit"
                    );
                }
                DeliveryAction::Drop => {}
                other => panic!("a stream's delivery is {other:?}"),
            }
        }
        let mut notices = Vec::new();
        self.client
            .handle_events_after_deliveries(&events, self.now_ms, &mut notices);
        if let [QueueNotice::GrantAnswered(..)] = notices[..] {
            let (drain, next) = self.asked.take().expect("a grant is answered once");
            if drain {
                let got = self.got.len() as u64;
                let position = self
                    .got
                    .last()
                    .map_or(next, |last| self.log.first().max(last + 1));
                assert!(
                    got >= self.upto || !(position..next).any(|offset| self.matches(offset)),
                    "the drain has left messages"
                );
                self.upto = got;
            }
            self.upto_max = self.upto;
        }
    }

    fn grant(&mut self, credit: u64, drain: bool, echo: bool) {
        if self.prefetch == 0 && self.asked.is_none() {
            self.upto = self.got.len() as u64 + credit;
            self.upto_max = self.upto_max.max(self.upto);
            self.asked = (drain || echo).then(|| (drain, self.log.next()));
            self.client
                .set_link_credit(3, self.upto, drain, echo, self.now_ms);
        }
    }

    /// The peer link breaks: messages in transit are lost, except the first `arriving` ones, and
    /// the session is told.
    fn peer_link_breaks(&mut self, arriving: usize) {
        for _ in 0..arriving {
            self.arrive();
        }
        self.events.clear();
        self.requests.clear();
        self.client.schedule_resend_and_resync(self.now_ms);
    }

    fn settle(&mut self, messages: u64) {
        for _ in 0..messages.min(self.unsettled) {
            assert!(
                !self
                    .client
                    .settle(Outcome::Reject, MessageNumber(0), 3, self.now_ms)
            );
            self.unsettled -= 1;
        }
    }

    /// Another replica becomes the leader. It only knows the log. If `is_announced` is false, the
    /// session finds out only from the leader's messages.
    fn new_leader(&mut self, is_announced: bool) {
        self.readers = StreamReaders::default();
        self.requests.clear();
        self.term += 1;
        let mut events = Events {
            group: GroupId(GROUP),
            term: self.term,
            ..Events::default()
        };
        let mut effects = Vec::new();
        self.log.machine.push_new_leader_effects(&mut effects);
        for effect in effects {
            effect.add_to_events(&mut events, Bytes::new());
        }
        self.events.push_back(events);
        if is_announced {
            self.client.schedule_resend_and_resync(self.now_ms);
        }
    }

    fn matches(&self, offset: u64) -> bool {
        self.filter.is_empty() || self.filter.contains(&(offset % 10))
    }

    /// Runs without further faults, and checks that the client gets exactly the messages that are
    /// missing.
    fn finish(&mut self, start: u64) {
        for _ in 0..2_000 {
            self.now_ms += 300;
            self.flush(false);
            self.work(false);
            self.work_locally(None);
            while !self.events.is_empty() {
                self.arrive();
            }
            self.settle(u64::MAX);
            if self.got.len() as u64 >= self.upto {
                self.grant(50, false, false);
            }
            if self.asked.is_none()
                && self.got.last().copied() >= self.expected(start).last().copied()
            {
                break;
            }
        }
        assert_eq!(self.asked, None, "every grant is answered");
        let got: Vec<u64> = self
            .got
            .iter()
            .copied()
            .filter(|at| *at >= self.lost_below)
            .collect();
        let expected: Vec<u64> = self
            .expected(start)
            .into_iter()
            .filter(|at| *at >= self.lost_below)
            .collect();
        assert_eq!(got, expected);
    }

    fn expected(&self, start: u64) -> Vec<u64> {
        (start..self.log.next())
            .filter(|offset| self.matches(*offset))
            .collect()
    }
}

#[derive(Clone, Debug)]
enum Step {
    Publish {
        messages: u64,
        body: usize,
    },
    Flush {
        is_lost: bool,
    },
    Work {
        is_stalled: bool,
    },
    WorkLocally,
    /// The follower loses its readers.
    ForgetLocally,
    Arrive,
    /// The peer link breaks after this many further messages have arrived.
    Break {
        arriving: usize,
    },
    Settle(u64),
    /// Link credit, with or without drain and echo.
    Grant(u64, bool, bool),
    Wait(u64),
    NewLeader {
        is_announced: bool,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let lost = || proptest::bool::weighted(0.15);
    prop_oneof![
        4 => (1..40u64, 0..200usize).prop_map(|(messages, body)| Step::Publish { messages, body }),
        6 => lost().prop_map(|is_lost| Step::Flush { is_lost }),
        8 => lost().prop_map(|is_stalled| Step::Work { is_stalled }),
        6 => Just(Step::WorkLocally),
        1 => Just(Step::ForgetLocally),
        8 => Just(Step::Arrive),
        1 => (0..4usize).prop_map(|arriving| Step::Break { arriving }),
        4 => (0..60u64, any::<(bool, bool)>()).prop_map(|(credit, (drain, echo))| Step::Grant(credit, drain, echo)),
        5 => (1..20u64).prop_map(Step::Settle),
        3 => (0..1_500u64).prop_map(Step::Wait),
        1 => any::<bool>().prop_map(|is_announced| Step::NewLeader { is_announced }),
    ]
}

proptest! {
    #[test]
    fn a_reader_gets_every_message_once_and_in_order(
        from in prop_oneof![Just(At::First(true)), Just(At::Next(true)), Just(At::Last(true)), (0..60u64).prop_map(At::Offset)],
        before in 0..50u64, prefetch in prop_oneof![Just(0), 1..30u32],
        filter in prop_oneof![2 => Just(Vec::new()), 1 => proptest::collection::vec(0..10u64, 1..3)],
        bounded in proptest::bool::weighted(0.3), has_follower in any::<bool>(),
        steps in proptest::collection::vec(step(), 1..120)
    ) {
        let config = Config {
            settings: Arguments {
                bytes_max: bounded.then_some(3_000),
                segment_bytes: Some(1_000),
                ..Arguments::default()
            },
            ..Config::default()
        };
        // In a filter, 9 stands for messages without a filter value. A filter with nothing but 9 is
        // treated as no filter.
        let filter = if filter.iter().all(|value| *value == 9) { Vec::new() } else { filter };
        let mut world = World::new(config, from, &filter, prefetch, before);
        world.follower = has_follower.then(StreamReaders::default);
        let first = world.log.first();
        let start = match from {
            At::First(_) => first,
            At::Last(_) => before.saturating_sub(1),
            At::Offset(offset) => offset.max(first),
            _ => before,
        };
        for step in steps {
            match step {
                Step::Publish { messages, body } => {
                    world.log.publish(messages, body);
                    let behind = world.got.last().map_or(start, |last| last + 1);
                    if behind < world.log.first() {
                        world.lost_below = world.log.first();
                    }
                }
                Step::Flush { is_lost } => world.flush(is_lost),
                Step::Work { is_stalled } => world.work(is_stalled),
                Step::WorkLocally => drop(world.work_locally(None)),
                Step::ForgetLocally => world.follower = has_follower.then(StreamReaders::default),
                Step::Arrive => world.arrive(),
                Step::Break { arriving } => world.peer_link_breaks(arriving),
                Step::Settle(messages) => world.settle(messages),
                Step::Grant(credit, drain, echo) => world.grant(credit, drain, echo),
                Step::Wait(ms) => world.now_ms += ms,
                Step::NewLeader { is_announced } => world.new_leader(is_announced),
            }
        }
        world.finish(start);
    }
}

#[test]
fn a_turn_reads_a_limited_amount() {
    let mut world = World::new(Config::default(), At::First(true), &[], 10_000, 0);
    for _ in 0..8 {
        world.log.publish(10, 100 << 10);
    }
    world.flush(false);
    let mut turns = 0;
    let mut bytes = Vec::new();
    while world.got.len() < 80 {
        world.work(false);
        let events = world.events.back().expect("of this turn");
        bytes.push(
            events
                .deliveries
                .iter()
                .map(|delivery| delivery.payload.len())
                .sum::<usize>(),
        );
        world.arrive();
        world.flush(false);
        world.now_ms += 1;
        turns += 1;
        assert!(turns < 200, "no progress");
    }
    assert!(
        bytes
            .iter()
            .all(|bytes| *bytes <= READ_BYTES_PER_MS + (101 << 10))
    );
    assert!(turns > 10);
}

#[test]
fn messages_before_the_start_time_are_skipped() {
    let mut world = World::new(Config::default(), At::Next(true), &[], 100, 0);
    for _ in 0..20 {
        world.log.publish(2, 10);
    }
    let (time_ms, _) = world.log.entries[&15];
    let mut client = QueueClient::new(session(9), GroupId(GROUP));
    let attach = queue::Attach {
        consumer: 1,
        prefetch: 100,
        from: Some(StreamFrom {
            at: Some(At::TimeMs(time_ms)),
            not_before_ms: 0,
        }),
        ..queue::Attach::default()
    };
    client.push_request(
        ChannelId::default(),
        RequestKind::Attach(1),
        &Command::Attach(attach),
        1,
    );
    client.seal_pending_commands(1);
    let effects = world
        .log
        .apply(client.take_bytes_to_send().expect("an attach"));
    let mut events = Events::default();
    for effect in effects {
        effect.add_to_events(&mut events, Bytes::new());
    }
    client.handle_events_before_deliveries(&events, 1, &mut Vec::new());
    client.handle_events_after_deliveries(&events, 1, &mut Vec::new());
    let request = client
        .take_stream_credit_request(ReaderWindow::for_reader_count(1), 1)
        .expect("it has credit to give");
    world.readers.on_resync(&request, &world.log.machine);
    let mut offsets = Vec::new();
    world.readers.serve_readers(
        &mut world.log,
        1_000,
        |_| false,
        |effect, _| {
            if let Effect::Deliver {
                number: MessageNumber(seq),
                ..
            } = effect
            {
                offsets.push(seq);
            }
        },
    );
    // The log's first entry holds no message: it attached the other reader.
    assert_eq!(offsets, (26..40).collect::<Vec<_>>());
}

#[test]
fn readers_of_ended_consumers_are_removed() {
    let mut world = World::new(Config::default(), At::First(true), &[], 5, 20);
    world.flush(false);
    world.work(false);
    world.arrive();
    assert_eq!(world.got, [0, 1, 2, 3, 4]);
    let down = warren_proto::record::encode_system_batch(&Command::SessionDown(
        READER,
        SessionEnd::Unknown,
    ));
    world.log.apply(down);
    world.settle(5);
    world.flush(false);
    world.work(false);
    world.arrive();
    assert_eq!(world.got.len(), 5);
    assert!(world.readers.readers.is_empty());
}

/// A request for one message at this offset.
fn request(session: SessionId, offset: u64, next: u64) -> Resync {
    Resync {
        node: session.node.get(),
        incarnation: session.incarnation,
        id: session.id,
        number: next,
        consumers: vec![queue::ResyncConsumer {
            consumer: 1,
            next,
            offset: Some(offset),
            delivery_max: next,
            credit_only: next > 1,
            grant: None,
            bytes: 0,
            bytes_max: u64::MAX,
        }],
        ..Resync::default()
    }
}

#[test]
fn many_readers_at_different_positions_share_one_limit() {
    const READERS: u64 = 60;
    const MESSAGES: u64 = 4_000;
    let mut world = World::new(Config::default(), At::Next(true), &[], 1, 0);
    for _ in 0..READERS {
        world.log.publish(MESSAGES, 1);
    }
    for id in 0..READERS {
        let mut batch = BatchWriter::new(session(100 + id), 1);
        batch.push(&Command::Attach(queue::Attach {
            consumer: 1,
            prefetch: 1,
            from: Some(StreamFrom {
                at: Some(At::First(true)),
                not_before_ms: 0,
            }),
            ..queue::Attach::default()
        }));
        world.log.apply(batch.finish());
    }
    let entry = world
        .log
        .entries
        .values()
        .map(|(_, payload)| payload.len())
        .max();
    let cost = entry.expect("an entry") + MESSAGES as usize * SPAN_OVERHEAD_BYTES;
    let mut served = BTreeMap::new();
    let work = |world: &mut World, now_ms: u64, served: &mut BTreeMap<SessionId, u64>| {
        world.readers.serve_readers(
            &mut world.log,
            now_ms,
            |_| false,
            |effect, payload| {
                assert!(payload.len() < 100);
                // The payload is a copy, so it does not keep the whole entry in memory.
                assert!(payload.try_into_mut().is_ok());
                *served
                    .entry(effect.recipient_session().expect("one"))
                    .or_default() += 1;
            },
        );
    };
    // All requests arrive within one millisecond, each followed by a turn.
    for id in 0..READERS {
        world.readers.on_resync(
            &request(session(100 + id), id * MESSAGES, 1),
            &world.log.machine,
        );
        work(&mut world, 1_000, &mut served);
        assert!(
            world.readers.recently_read_bytes <= READ_BYTES_PER_MS + cost + BYTES_PER_READER_TURN
        );
    }
    assert!(
        (1..READERS / 2).contains(&(served.len() as u64)),
        "{served:?}"
    );
    assert!(world.readers.ready_sets[PLAIN_READY_SET].has_waiting_reader);
    // As time passes, all readers get their turn.
    let mut now_ms = 1_000;
    while world.readers.ready_sets[PLAIN_READY_SET].has_waiting_reader {
        now_ms += 1;
        work(&mut world, now_ms, &mut served);
        assert!(now_ms < 2_000);
    }
    assert_eq!(served.len() as u64, READERS);
    assert!(served.values().all(|count| *count == 1));
    assert!(
        world.readers.ready_sets[PLAIN_READY_SET]
            .candidates
            .is_empty(),
        "no reader has credit"
    );
}

#[test]
fn the_readers_of_a_session_share_its_turns() {
    let mut log = Log::new(Config::default());
    let mut readers = StreamReaders::default();
    let mut turns = Vec::new();
    for _ in 0..4 {
        log.publish(1, BYTES_PER_READER_TURN);
    }
    for (id, consumers) in [(100, 3), (101, 1)] {
        for consumer in 1..=consumers {
            let mut batch = BatchWriter::new(session(id), consumer.into());
            batch.push(&Command::Attach(queue::Attach {
                consumer,
                prefetch: 9,
                ..queue::Attach::default()
            }));
            log.apply(batch.finish());
            let mut request = request(session(id), 0, 1);
            request.consumers[0].consumer = consumer;
            request.consumers[0].delivery_max = 9;
            readers.on_resync(&request, &log.machine);
        }
    }
    let mut deliver = |effect, _| {
        if let Effect::Deliver {
            session, consumer, ..
        } = effect
        {
            turns.push((session.id, consumer));
        }
    };
    for now_ms in 1..10 {
        readers.serve_readers(&mut log, now_ms, |_| false, &mut deliver);
    }
    let expected = [
        (100, 1),
        (101, 1),
        (100, 2),
        (101, 1),
        (100, 3),
        (101, 1),
        (100, 1),
    ];
    assert_eq!(turns[..7], expected);
}

#[test]
fn a_client_that_does_not_read_gets_only_its_share() {
    const READERS: usize = 100;
    let share = ReaderWindow::for_reader_count(READERS);
    let mut world = World::new(Config::default(), At::First(true), &[], 60_000, 0);
    for _ in 0..40 {
        world.log.publish(10, 10_000);
    }
    let mut bytes = 0;
    let mut messages = 0;
    for _ in 0..1_000 {
        world.now_ms += 5;
        let request = world.client.take_stream_credit_request(share, world.now_ms);
        world.requests.extend(request);
        world.work(false);
        let Some(events) = world.events.pop_front() else {
            break;
        };
        world
            .client
            .handle_events_before_deliveries(&events, world.now_ms, &mut Vec::new());
        for delivery in &events.deliveries {
            assert_eq!(
                world
                    .client
                    .accept_delivery(&events, delivery, world.now_ms),
                DeliveryAction::Deliver
            );
            // The client does not read, so the message is not reported as written to the socket.
            bytes += delivery.payload.len();
            messages += 1;
        }
        world
            .client
            .handle_events_after_deliveries(&events, world.now_ms, &mut Vec::new());
    }
    let most = (8 << 20) / READERS + 11_000;
    assert!((1..most).contains(&bytes), "{bytes}");
    for _ in 0..messages {
        world.client.record_stream_socket_write(3);
    }
    world
        .requests
        .extend(world.client.take_stream_credit_request(share, world.now_ms));
    world.work(false);
    assert!(
        !world.events[0].deliveries.is_empty(),
        "written messages give new credit"
    );
}

#[test]
fn a_missing_entry_ends_the_reader() {
    let mut world = World::new(Config::default(), At::First(true), &[], 100, 14);
    let second = *world.log.entries.keys().nth(1).expect("two entries");
    let lost = world.log.entries.remove(&second);
    assert!(lost.is_some());
    world.log.publish(5, 5);
    world.flush(false);
    world.work(false);
    world.arrive();
    assert_eq!(world.got, (0..7).collect::<Vec<_>>());
    assert!(
        world.readers.readers.is_empty()
            && !world.readers.ready_sets[PLAIN_READY_SET].has_waiting_reader
    );
}

/// A new leader does not read messages again that the filter has skipped before.
#[test]
fn a_session_learns_which_messages_its_filter_has_skipped() {
    // The filter value 8 matches offsets 8, 18 and so on up to 98.
    let mut world = World::new(Config::default(), At::First(true), &[8], 100, 100);
    let mut publisher = world.log.machine.base().last_applied_seq(PUBLISHER) + 1;
    let properties = properties(9);
    let publish = Publish {
        properties: &properties,
        ..Publish::default()
    };
    for _ in 0..5 {
        let mut batch = BatchWriter::new(PUBLISHER, publisher);
        for _ in 0..100 {
            batch.publish(&publish);
        }
        world.log.apply(batch.finish());
        publisher += 100;
    }
    for _ in 0..20 {
        world.flush(false);
        world.work(false);
        while !world.events.is_empty() {
            world.arrive();
        }
        world.now_ms += 1;
    }
    assert_eq!(world.got, (8..100).step_by(10).collect::<Vec<_>>());
    world.new_leader(true);
    world.arrive();
    world.now_ms += 1_000;
    world.flush(false);
    let request = world.requests.pop_front().expect("a resync");
    assert_eq!(request.consumers[0].offset, Some(600));
    assert_eq!(request.consumers[0].next, 11);
}

#[test]
fn a_reader_skips_a_lost_entry_and_the_other_messages_keep_their_offsets() {
    for (index, from) in [(1, 0), (2, 0), (2, 9), (3, 0)] {
        let mut world = World::new(Config::default(), At::Offset(from), &[], 100, 21);
        world.log.entries.remove(&index);
        let stream = &world.log.machine.stream_index;
        let counts =
            stream.count_lost_messages(&[index], |index| Some(world.log.entries[&index].1.clone()));
        // A new leader may repeat the command.
        for count in counts.repeat(2) {
            world
                .log
                .apply(encode_system_batch(&Command::MessagesLost(count)));
        }
        assert_eq!(
            (
                world.log.machine.stats().ready_count,
                world.log.machine.base().losses.messages
            ),
            (14, 7)
        );
        world
            .log
            .apply(encode_system_batch(&Command::EntriesLost(vec![
                NumberRange {
                    first: index,
                    len: 1,
                },
            ])));
        world.log.publish(1, 5);
        world.flush(false);
        world.work(false);
        world.arrive();
        assert_eq!(
            world.got,
            (from..22)
                .filter(|offset| offset / 7 + 1 != index)
                .collect::<Vec<_>>()
        );
    }
}

#[test]
fn a_drain_goes_on_beyond_the_window() {
    let mut world = World::new(Config::default(), At::First(true), &[], 0, 2_100);
    world.grant(5_000, true, false);
    world.finish(0);
}

/// Attaches a reader with these filters. An empty `sql` is no filter.
fn attach(log: &mut Log, readers: &mut StreamReaders, sql: &str, filter: &[&str]) -> SessionId {
    let reader = session(100 + log.index);
    let descriptor = [0, 0x80, 0, 0, 0, 0, 0, 0, 0x01, 0x20];
    let text = warren_model::amqp10::Writer::write_to_new_buffer(|out| out.put(sql));
    let mut batch = BatchWriter::new(reader, 1);
    batch.push(&Command::Attach(queue::Attach {
        consumer: 1,
        prefetch: 1,
        filter: filter.iter().map(ToString::to_string).collect(),
        expressions: [&descriptor[..], &text].concat().into(),
        ..queue::Attach::default()
    }));
    log.apply(batch.finish());
    let mut request = request(reader, 0, 1);
    request.consumers[0].delivery_max = u64::MAX;
    readers.on_resync(&request, &log.machine);
    reader
}

/// The offsets that one call delivers, at the time 1,000.
fn delivered(log: &mut Log, readers: &mut StreamReaders) -> Vec<u64> {
    let mut offsets = Vec::new();
    let deliver = |effect, _| {
        if let Effect::Deliver {
            number: MessageNumber(seq),
            ..
        } = effect
        {
            offsets.push(seq);
        }
    };
    readers.serve_readers(log, 1_000, |_| false, deliver);
    offsets
}

/// The offsets that a new leader delivers in its first turn to a reader with these filters.
fn first_turn(log: &mut Log, sql: &str, filter: &[&str]) -> Vec<u64> {
    let mut readers = StreamReaders::default();
    attach(log, &mut readers, sql, filter);
    readers.grant_slow_work_slice();
    delivered(log, &mut readers)
}

#[test]
fn a_late_copy_of_a_request_does_not_undo_later_credit() {
    let mut world = World::new(Config::default(), At::Offset(0), &[], 50, 50);
    world.flush(false);
    let first = world.requests[0].clone();
    for _ in 0..2 {
        world.work(false);
        world.arrive();
        world.settle(50);
        world.flush(false);
    }
    assert_eq!((world.got.len(), world.requests.len()), (50, 0));
    world.requests.push_back(first);
    world.log.publish(10, 5);
    world.finish(0);
}

#[test]
fn expressions_run_only_in_their_turns_and_end_with_their_session() {
    let log = &mut Log::new(Config::default());
    let readers = &mut StreamReaders::default();
    log.publish(500, 5);
    let costly = attach(log, readers, &format!("{}1 > 0", "1 + ".repeat(90)), &[]);
    assert!(
        delivered(log, readers).is_empty()
            && readers.needs_slow_work_slice()
            && !readers.ready_sets[PLAIN_READY_SET].has_waiting_reader
    );
    readers.grant_slow_work_slice();
    assert!(!delivered(log, readers).is_empty() && readers.needs_slow_work_slice());
    attach(log, readers, "", &[]);
    assert_eq!(
        delivered(log, readers),
        (0..500).collect::<Vec<_>>(),
        "another reader does not pay for the filter"
    );
    log.apply(encode_system_batch(&Command::SessionDown(
        costly,
        SessionEnd::Unknown,
    )));
    readers.grant_slow_work_slice();
    assert!(delivered(log, readers).is_empty() && !readers.needs_slow_work_slice());
}

#[test]
fn expressions_select_messages_and_use_up_the_turn() {
    let mut log = Log::new(Config::default());
    let mut batch = BatchWriter::new(PUBLISHER, 1);
    for offset in 0..500 {
        batch.publish(&Publish {
            properties: &properties(offset),
            priority: u8::try_from(offset).ok(),
            ..Publish::default()
        });
    }
    log.apply(batch.finish());
    assert_eq!(
        first_turn(&mut log, "h.priority IN (3, 12, 13)", &[]),
        [3, 12, 13]
    );
    assert_eq!(
        first_turn(&mut log, "h.priority IN (3, 12, 13)", &["3"]),
        [3, 13]
    );
    assert_eq!(first_turn(&mut log, "UTC() = 1000", &[]).len(), 500);
    let costly = format!("{}1 > 0", "1 + ".repeat(90));
    assert!((1..250).contains(&first_turn(&mut log, &costly, &[]).len()));
}
