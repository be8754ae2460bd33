use std::collections::BTreeMap;
use std::sync::Mutex;

use warren_cluster::NodeId;
use warren_cluster::machine::{Machine as _, Meta};
use warren_cluster::transport::{Envelope, OutgoingSnapshot, PeerState, SendError, Transport};
use warren_machines::base::{Effect, InternalLimits, MachineRules as _, Overflow};
use warren_machines::metadata::{
    AddUser, Bootstrap, Change, DeclareQueue, MetadataMachine, NodeIncarnation, Placement,
    RequestId,
};
use warren_machines::queue::QueueMachine;
use warren_model::types::{Properties, Table, Value};
use warren_proto::record::{Events, Publish, encode_system_batch, put_short_string};

use super::outboxes::ANSWER_TIMEOUT_MS_MIN;
use super::*;
use crate::queue::declared_config;

const TARGETS: usize = 6;
const WINDOW: usize = InternalLimits::DEFAULT.dead_letters_in_flight_max as usize;
const FANOUT_BYTES_MAX: usize =
    2 * InternalLimits::DEFAULT.dead_letter_bytes_in_flight_max as usize;
/// Three copies of this size exceed [`FANOUT_BYTES_MAX`].
const LARGE: usize = 3 << 20;
const AT_MOST_ONCE: &[(&str, &str)] = &[];
const AT_LEAST_ONCE: &[(&str, &str)] = &[
    ("x-dead-letter-strategy", "at-least-once"),
    ("x-overflow", "reject-publish"),
];

/// Keeps what is sent to the node of the target queues.
#[derive(Default)]
struct PeerLink(Mutex<Vec<Envelope>>);

impl Transport for PeerLink {
    fn send(&self, _: NodeId, envelope: Envelope) -> Result<(), SendError> {
        self.0.lock().expect("one thread").push(envelope);
        Ok(())
    }

    fn peer_states(&self) -> Vec<(NodeId, PeerState)> {
        Vec::new()
    }

    fn send_snapshot(&self, _: NodeId, _: OutgoingSnapshot) {}
}

/// A mailbox that drops its events: the tests pass events to the publisher directly.
#[derive(Debug)]
struct Discard;

impl Mailbox<Inbound> for Discard {
    fn try_deliver(&self, _: Inbound) -> Result<(), Refused> {
        Ok(())
    }

    fn force_send(&self, _: Inbound) {}
}

/// A queue whose messages are all in one log entry.
struct Source {
    machine: QueueMachine,
    entry: Bytes,
}

impl MessageSource for Source {
    fn machine(&self) -> &dyn MessageMachine {
        &self.machine
    }

    fn poll_message(&mut self, at: LogRef) -> Poll<Option<Bytes>> {
        Poll::Ready(Some(self.entry.slice(at.range())))
    }
}

/// A queue that dead-letters to the default exchange, and its targets `t0`, `t1` and so on, on
/// another node.
struct World {
    publisher: DeadLetterPublisher,
    source: Source,
    targets: BTreeMap<GroupId, QueueMachine>,
    link: Arc<PeerLink>,
    /// The number of targets, from `t0` on, that are down and receive nothing.
    down: usize,
    index: u64,
    now_ms: u64,
}

fn meta(index: u64, timestamp_ms: u64) -> Meta {
    Meta {
        index,
        term: 1,
        timestamp_ms,
        version: 1,
    }
}

fn run_of(node: NodeId) -> NodeIncarnation {
    NodeIncarnation {
        node,
        incarnation: 1,
    }
}

/// Metadata with the targets, and with a quorum queue `source` that has these additional arguments.
fn metadata(further: &[(&'static str, &'static str)]) -> View {
    let declare = |name: &str, durable, arguments, placement| {
        Change::DeclareQueue(DeclareQueue {
            vhost: "/".into(),
            name: name.into(),
            durable,
            auto_delete: false,
            exclusive_owner: None,
            arguments,
            placement,
        })
    };
    let mut arguments = Table::new();
    let usual = [("x-queue-type", "quorum"), ("x-dead-letter-exchange", "")];
    for &(name, value) in usual.iter().chain(further) {
        arguments.insert(name, Value::LongStr(Bytes::from_static(value.as_bytes())));
    }
    let bootstrap = Change::Bootstrap(Bootstrap {
        version: 1,
        cluster_id: "test".to_owned(),
        token_key: "key".into(),
        defaults: Default::default(),
        vhost: "/".into(),
        permissions: None,
        user: AddUser {
            name: "guest".into(),
            password: None,
            tags: Vec::new(),
        },
    });
    let mut changes = vec![
        bootstrap,
        declare(
            "source",
            true,
            arguments,
            Placement::replicated(vec![NodeId(2)], NodeId(2)),
        ),
    ];
    for number in 0..TARGETS {
        let placement = Placement::Transient {
            home: run_of(NodeId(1)),
        };
        changes.push(declare(
            &format!("t{number}"),
            false,
            Table::new(),
            placement,
        ));
    }
    let mut machine = MetadataMachine::new();
    for (id, change) in (1_u64..).zip(changes) {
        let request = RequestId {
            node: NodeId(1),
            incarnation: 1,
            id,
        };
        machine.apply(&meta(id, 1), &change.encode(request), &mut Vec::new());
    }
    let view = View::new();
    view.publish(machine.catalog().clone());
    view
}

impl World {
    /// Sets up a source queue with `count` dead letters. Each has `keys` routing keys: `t0`, `t1`
    /// and so on.
    fn new(
        arguments: &[(&'static str, &'static str)],
        count: usize,
        keys: usize,
        body_len: usize,
    ) -> Self {
        let view = metadata(arguments);
        let queue = view.queue("/", "source").expect("it is declared");
        let targets = (0..TARGETS)
            .map(|number| {
                view.queue("/", &format!("t{number}"))
                    .expect("it is declared")
            })
            .map(|target| (target.group, QueueMachine::new(declared_config(&target))))
            .collect();
        let mut bcc = Vec::new();
        for number in 1..keys {
            put_short_string(&mut bcc, format!("t{number}").as_bytes());
        }
        let client = SessionId {
            node: NodeId(1),
            incarnation: 1,
            id: 1,
        };
        let mut batch = BatchWriter::new(client, 1);
        for _ in 0..count {
            batch.publish(&Publish {
                ttl_ms: Some(1),
                routing_key: b"t0",
                bcc: &bcc,
                properties: &Properties::default().to_bytes(),
                body: &[Bytes::from(vec![0_u8; body_len])],
                ..Publish::default()
            });
        }
        let entry = batch.finish();
        let mut machine = QueueMachine::new(declared_config(&queue));
        machine.apply(&meta(1, 1), &entry, &mut Vec::new());
        machine.apply(
            &meta(2, 10),
            &encode_system_batch(&Command::Tick),
            &mut Vec::new(),
        );
        assert_eq!(machine.base().dead_letter_count(), count as u64);
        let link = Arc::new(PeerLink::default());
        let directory = Arc::new(Directory::new(
            run_of(NodeId(2)),
            view.clone(),
            link.clone(),
        ));
        directory.register_actor(queue.group, Arc::new(Discard));
        Self {
            publisher: DeadLetterPublisher::new(queue, directory, view),
            source: Source { machine, entry },
            targets,
            link,
            down: 0,
            index: 2,
            now_ms: 10,
        }
    }

    fn next_meta(&mut self) -> Meta {
        self.index += 1;
        meta(self.index, self.now_ms)
    }

    fn session(&self) -> &PublisherSession {
        self.publisher
            .session
            .as_deref()
            .expect("there were dead letters")
    }

    /// Runs the dead-letter publisher once, and checks that its unapplied bytes stay within the
    /// fan-out limit.
    fn work(&mut self) {
        if let Some(delivered) = self
            .publisher
            .publish_dead_letters(&mut self.source, self.now_ms)
        {
            let meta = self.next_meta();
            self.source
                .machine
                .apply(&meta, &delivered, &mut Vec::new());
        }
        let bytes = self.session().target_clients.unapplied_bytes();
        assert!(bytes < FANOUT_BYTES_MAX + LARGE, "{bytes}");
    }

    /// Passes the batches in transit to the targets, and their events to the publisher. Returns
    /// whether there were any.
    fn deliver(&mut self) -> bool {
        let envelopes = std::mem::take(&mut *self.link.0.lock().expect("one thread"));
        let mut has_delivered = false;
        for envelope in envelopes {
            let group = envelope.to;
            let meta = self.next_meta();
            let Some((_, target)) = self
                .targets
                .iter_mut()
                .skip(self.down)
                .find(|(id, _)| **id == GroupId(group))
            else {
                continue;
            };
            let mut effects: Vec<Effect> = Vec::new();
            target.apply(&meta, &envelope.payload, &mut effects);
            let mut events = Events {
                group: GroupId(group),
                term: 1,
                ..Events::default()
            };
            for effect in effects
                .into_iter()
                .filter(|effect| effect.recipient_session().is_some())
            {
                effect.add_to_events(&mut events, Bytes::new());
            }
            self.publisher.on_event(
                warren_proto::record::peek_batch_summary(&envelope.payload)
                    .session
                    .id,
                SessionEvent::QueueEvents(events),
                self.now_ms,
            );
            has_delivered = true;
        }
        has_delivered
    }

    /// Advances the time, and runs until the publisher has nothing more to do at that time.
    fn run_after(&mut self, ms: u64) {
        self.now_ms += ms;
        self.publisher.tick(self.now_ms);
        loop {
            self.work();
            let next_ms = self
                .publisher
                .next_tick_at_ms(&self.source.machine, self.now_ms);
            if !self.deliver() && next_ms.is_none_or(|at_ms| at_ms > self.now_ms) {
                return;
            }
        }
    }

    fn run_for(&mut self, ms: u64) {
        for _ in 0..ms / 10 {
            self.run_after(10);
        }
    }

    /// Makes `t0` refuse messages beyond this length.
    fn limit_first(&mut self, len_max: Option<u64>) {
        let meta = self.next_meta();
        let first = self.targets.values_mut().next().expect("there are targets");
        let mut config = first.base().config.clone();
        config.settings.len_max = len_max;
        config.settings.overflow = Overflow::RejectPublish;
        first.apply(
            &meta,
            &encode_system_batch(&Command::Configure(config.to_configure_command(meta.index))),
            &mut Vec::new(),
        );
    }

    /// The reasons for which messages have left the source.
    fn gone(&self) -> Vec<(RemovalReason, u64)> {
        self.source
            .machine
            .base()
            .totals
            .removed
            .iter()
            .filter(|(_, count)| *count > 0)
            .collect()
    }

    /// The number of messages in each target.
    fn ready(&self) -> Vec<u64> {
        self.targets
            .values()
            .map(|target| target.stats().ready_count)
            .collect()
    }
}

#[test]
fn a_large_dead_letter_is_sent_to_a_few_targets_at_a_time() {
    for strategy in [AT_MOST_ONCE, AT_LEAST_ONCE] {
        let mut world = World::new(strategy, 2, TARGETS, LARGE);
        world.work();
        world.deliver();
        assert_eq!(world.ready(), [1, 1, 1, 0, 0, 0]);
        world.work();
        assert_eq!(world.source.machine.base().dead_letter_count(), 2);
        world.run_after(0);
        assert_eq!(world.ready(), [2; TARGETS]);
        assert!(!world.source.machine.base().has_dead_letters());
    }
}

#[test]
fn large_dead_letters_for_one_target_are_sent_a_few_at_a_time() {
    let mut world = World::new(AT_MOST_ONCE, 5, 1, LARGE);
    world.run_after(0);
    assert_eq!(world.ready(), [5, 0, 0, 0, 0, 0]);
}

#[test]
fn on_a_lagging_node_dead_letters_wait_for_earlier_changes_only() {
    let mut world = World::new(AT_MOST_ONCE, 2, 1, 0);
    for (reached, ready) in [(6, 0), (7, 2)] {
        world.publisher.view.set_log_indexes(reached + 1, reached);
        world.publisher.view.abandon_catch_up_wait();
        world.run_after(0);
        assert_eq!(world.ready()[0], ready);
        assert!(
            ready > 0
                || world
                    .publisher
                    .next_tick_at_ms(&world.source.machine, world.now_ms)
                    .is_some()
        );
    }
}

#[test]
fn dead_letters_wait_while_their_node_has_no_lease() {
    let mut world = World::new(AT_MOST_ONCE, 2, 1, 0);
    world.publisher.view.read_lease().hold_until(0);
    world.run_after(0);
    assert_eq!(world.ready()[0], 0);
    assert!(
        world
            .publisher
            .next_tick_at_ms(&world.source.machine, world.now_ms)
            .is_some()
    );
    world.publisher.view.read_lease().hold_until(u64::MAX);
    world.run_after(0);
    assert_eq!(world.ready()[0], 2);
}

#[test]
fn a_costly_dead_letter_is_followed_by_a_pause_however_often_the_queue_is_woken() {
    let mut world = World::new(AT_MOST_ONCE, 3, 16_000, 0);
    for sent in 1..=3 {
        for _ in 0..10 {
            world.run_after(0);
        }
        assert_eq!(world.ready(), [sent; TARGETS]);
        if sent == 3 {
            break;
        }
        let pause_ms = world
            .publisher
            .next_tick_at_ms(&world.source.machine, world.now_ms)
            .expect("it goes on")
            - world.now_ms;
        assert!((10..50).contains(&pause_ms), "{pause_ms}");
        world.now_ms += pause_ms;
    }
}

#[test]
fn a_new_leader_completes_a_partly_sent_dead_letter_without_duplicates() {
    let mut world = World::new(AT_MOST_ONCE, 1, TARGETS, LARGE);
    world.work();
    world.deliver();
    world.publisher.end_session();
    world.run_after(0);
    assert_eq!(world.ready(), [1; TARGETS]);
}

#[test]
fn a_new_leader_sends_a_dead_letter_that_was_lost_with_a_leader_of_its_target() {
    let mut world = World::new(AT_MOST_ONCE, 1, TARGETS, 0);
    world.down = 1;
    world.run_after(0);
    world.publisher.end_session();
    world.down = 0;
    world.run_after(0);
    assert_eq!(world.ready(), [1; TARGETS]);
    assert!(!world.source.machine.base().has_dead_letters());
}

#[test]
fn targets_that_do_not_answer_hold_up_no_other_target_and_lose_nothing() {
    for (count, body_len) in [(3, LARGE), (WINDOW + 100, 0)] {
        let mut world = World::new(AT_MOST_ONCE, count, 4, body_len);
        let all = count as u64;
        world.down = 3;
        world.run_for(2 * ANSWER_TIMEOUT_MS_MIN);
        assert_eq!(world.ready(), [0, 0, 0, all, 0, 0]);
        world.run_after(3_600_000);
        world.down = 0;
        world.run_for(4_000);
        assert_eq!(
            (world.ready(), world.gone()),
            (
                vec![all, all, all, all, 0, 0],
                vec![(RemovalReason::DeadLettered, all)]
            )
        );
    }
}

#[test]
fn a_target_that_takes_longer_than_the_first_patience_gets_everything() {
    let mut world = World::new(AT_MOST_ONCE, 2, 4, LARGE);
    for step in 1..=120 {
        world.now_ms += ANSWER_TIMEOUT_MS_MIN;
        world.publisher.tick(world.now_ms);
        world.work();
        if step % 5 == 0 {
            world.deliver();
        }
    }
    assert_eq!(
        (world.ready(), world.gone()),
        (
            vec![2, 2, 2, 2, 0, 0],
            vec![(RemovalReason::DeadLettered, 2)]
        )
    );
}

#[test]
fn a_full_target_holds_up_no_other_and_is_tried_again_with_one_dead_letter_at_a_time() {
    let mut world = World::new(AT_LEAST_ONCE, WINDOW + 100, 2, 0);
    let all = WINDOW as u64 + 100;
    world.limit_first(Some(10));
    world.run_for(3_000);
    assert_eq!(world.ready(), [10, all, 0, 0, 0, 0]);
    let refused = |world: &World| {
        world
            .targets
            .values()
            .map(|target| target.stats().totals.refused_publishes)
            .sum::<u64>()
    };
    let before = refused(&world);
    world.run_for(5_000);
    assert_eq!(refused(&world) - before, 5);
    world.limit_first(None);
    world.run_for(2_000);
    assert_eq!(
        (world.ready(), world.gone()),
        (
            vec![all, all, 0, 0, 0, 0],
            vec![(RemovalReason::DeadLettered, all)]
        )
    );
}

#[test]
fn a_dead_letter_that_no_target_takes_leaves_with_its_reason() {
    let key = |key| [("x-dead-letter-routing-key", key)];
    for (key, exit) in [
        (key("t0"), RemovalReason::Refused),
        (key("none"), RemovalReason::NoRoute),
        (key("source"), RemovalReason::Cycle),
    ] {
        let mut world = World::new(&key, 3, 1, 0);
        world.limit_first(Some(0));
        world.run_after(0);
        assert_eq!(world.gone(), [(exit, 3)]);
    }
}

#[test]
fn a_late_confirm_for_an_earlier_session_confirms_nothing() {
    let mut world = World::new(AT_MOST_ONCE, 1, 1, 0);
    world.down = 1;
    world.run_after(0);
    let earlier = world.session().id.id;
    let group = *world.targets.keys().next().expect("there are targets");
    world.publisher.end_session();
    world.run_after(0);
    world.publisher.on_event(
        earlier,
        SessionEvent::QueueEvents(Events {
            group,
            last_applied_seq: 1,
            ..Events::default()
        }),
        10,
    );
    world.run_after(0);
    assert_eq!(world.gone(), []);
}

#[test]
fn routing_keys_count_as_work_even_if_they_are_replaced() {
    let mut world = World::new(&[("x-dead-letter-routing-key", "t0")], 20, 16_000, 0);
    world.run_after(0);
    assert_eq!(world.ready(), [1, 0, 0, 0, 0, 0]);
    for _ in 1..20 {
        world.run_after(50);
    }
    assert_eq!(world.ready(), [20, 0, 0, 0, 0, 0]);
}
