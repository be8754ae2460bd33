//! A run in which a bridge moves a backlog. Its cores, its sessions and the queues are the
//! production code. "Another broker" is a node of the same cluster behind a long link.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde_json::json;
use warren_bridge::definition::{SHOVEL_COMPONENT, UPSTREAM_COMPONENT};
use warren_bridge::port::{self, Command, ConsumerSettings, Message, Port as _};
use warren_cluster::NodeId;
use warren_machines::metadata::{
    ApplyTo, Bind, Change, DeclareQueue, Destination, NodeIncarnation, Parameter, Placement,
    SetPolicy,
};
use warren_model::types::Table;
use warren_proto::record::SessionId;
use warren_session::internal::QueueFilter;

use self::end::End;
use self::host::{Host, Shared};
use super::{Event, World};
use crate::checker::Violation;
use crate::ids::node_ids;
use crate::options::Faults;
use crate::random::Random;

mod end;
mod host;
pub(crate) mod streams;

const SOURCE: &str = "source";
const TARGET: &str = "target";
/// The second subscriber of [`EXCHANGE`]. It is full until the first one has everything.
const AWAY: &str = "away";
const EXCHANGE: &str = "amq.fanout";
const MESSAGES: u64 = 150;
/// The `src-delete-after` of [`Kind::Count`].
const COUNT: u64 = 100;
/// The node of the remote ends. Only faults stop it.
const STEADY_NODE: NodeId = NodeId(3);
const STEP_US: u64 = 3_000;
/// The time limit for each phase.
const PHASE_MS: u64 = 90_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Shovel,
    Count,
    QueueLength,
    /// A shovel into a queue that is full again and again.
    Overflow,
    Fanout,
    FederatedQueue,
    /// A shovel from a stream: see [`streams`].
    Stream,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Life {
    /// Leaders move, and nodes drain and restart in order. Nothing may fail, be repeated or change
    /// its order.
    Ordinary,
    Faulty,
    /// The holder falls silent for good, and never counts as down.
    Silence,
}

#[derive(Debug)]
struct Setup {
    kind: Kind,
    life: Life,
    is_source_remote: bool,
    is_destination_remote: bool,
    delay_ms: u64,
    prefetch: u16,
    reader_prefetch: u16,
}

impl Setup {
    fn draw(random: &mut Random) -> Self {
        let kind = *random.pick(&[
            Kind::Shovel,
            Kind::Count,
            Kind::QueueLength,
            Kind::Overflow,
            Kind::Fanout,
            Kind::FederatedQueue,
        ]);
        let life = *random.pick(&[
            Life::Ordinary,
            Life::Ordinary,
            Life::Faulty,
            Life::Faulty,
            Life::Silence,
        ]);
        let mut is_remote = || life != Life::Silence && random.below(2) == 0;
        Self {
            kind,
            life,
            is_source_remote: is_remote(),
            is_destination_remote: is_remote()
                && !matches!(kind, Kind::Fanout | Kind::FederatedQueue),
            delay_ms: random.from(10, 100),
            prefetch: *random.pick(&[1, 3, 8, 20]),
            reader_prefetch: *random.pick(&[1, 4, 30]),
        }
    }
}

/// A consumer of a destination queue.
#[derive(Default)]
struct Reader {
    end: Option<End>,
    pause_until_ms: u64,
    /// Each message's number, and whether it was marked as redelivered.
    got: Vec<(u8, bool)>,
}

struct Bridging<'a> {
    world: &'a mut World,
    setup: Setup,
    hosts: BTreeMap<NodeId, Host>,
    shared: Shared,
    readers: BTreeMap<&'static str, Reader>,
}

impl World {
    /// The nodes must not have started yet.
    pub(super) fn run_bridge(&mut self) -> Result<(), Violation> {
        let setup = Setup::draw(&mut self.work);
        self.run_setup(setup)
    }

    fn run_setup(&mut self, setup: Setup) -> Result<(), Violation> {
        self.say(|| format!("{setup:#?}"));
        if setup.life != Life::Faulty {
            self.options.down_after_ticks = 100_000;
        }
        self.wait_until("the nodes are ready", |world| {
            world.ready_nodes().len() == 3 && world.is_whole()
        })?;
        let mut run = Bridging {
            world: self,
            setup,
            hosts: BTreeMap::new(),
            shared: Shared::default(),
            readers: BTreeMap::new(),
        };
        let result = run
            .prepare()
            .and_then(|()| run.disturb())
            .and_then(|()| run.check());
        run.world.summary.bridge_starts = run.shared.attempts;
        result.map_err(|Violation(text)| Violation(format!("{text}: {:?}", run.setup)))
    }
}

impl Bridging<'_> {
    fn prepare(&mut self) -> Result<(), Violation> {
        let kind = self.setup.kind;
        for name in [SOURCE, TARGET, AWAY] {
            let mut arguments = Table::new();
            let is_stream = name == SOURCE && kind == Kind::Stream;
            let queue_type = if is_stream {
                "stream"
            } else {
                *self.world.work.pick(&["classic", "quorum"])
            };
            arguments.insert("x-queue-type", queue_type);
            let auto_delete =
                (name, queue_type) == (SOURCE, "classic") && !self.setup.is_source_remote;
            if name == AWAY || (name, kind) == (TARGET, Kind::Overflow) {
                arguments.insert("x-max-length", 5_i64);
                arguments.insert("x-overflow", "reject-publish");
            }
            self.declare(name, arguments, auto_delete)?;
        }
        for name in [TARGET, AWAY] {
            let source = EXCHANGE.into();
            let destination = Destination::Queue(name.into());
            let bind = Bind {
                vhost: "/".into(),
                source,
                destination,
                routing_key: "".into(),
                arguments: Table::new(),
                session: SessionId::SYSTEM,
            };
            self.world.change(NodeId(1), Change::Bind(bind))?;
        }
        let len = if kind == Kind::Stream {
            streams::OLD_LEN
        } else {
            MESSAGES as u8
        };
        self.fill_source(&Vec::from_iter(0..len))?;

        let uri = |is_remote| if is_remote { "amqp://far" } else { "amqp://" };
        let from = uri(self.setup.is_source_remote);
        let to = uri(self.setup.is_destination_remote);
        let mut component = SHOVEL_COMPONENT;
        let mut value =
            json!({"src-uri": from, "src-queue": SOURCE, "dest-uri": to, "dest-queue": TARGET});
        match kind {
            Kind::Shovel | Kind::Overflow | Kind::Stream => {}
            Kind::Count => value["src-delete-after"] = COUNT.into(),
            Kind::QueueLength => value["src-delete-after"] = "queue-length".into(),
            Kind::Fanout => {
                value = json!({"src-uri": from, "src-queue": SOURCE, "dest-uri": to, "dest-exchange": EXCHANGE})
            }
            Kind::FederatedQueue => {
                (component, value) = (UPSTREAM_COMPONENT, json!({"uri": from, "queue": SOURCE}))
            }
        }
        let policy = SetPolicy {
            vhost: "/".into(),
            name: "federate".into(),
            operator: false,
            pattern: TARGET.into(),
            apply_to: ApplyTo::All,
            priority: 0,
            definition: [(UPSTREAM_COMPONENT.to_owned(), "bridge".into())]
                .into_iter()
                .collect(),
        };
        self.world.change(NodeId(1), Change::SetPolicy(policy))?;
        if matches!(kind, Kind::Overflow | Kind::FederatedQueue) {
            self.readers.entry(TARGET).or_default();
        }
        let component = component.to_owned();
        let value = value.to_string();
        let parameter = Parameter {
            vhost: "/".into(),
            component,
            name: "bridge".into(),
            value,
            ..Parameter::default()
        };
        self.world
            .change(NodeId(1), Change::SetParameter(parameter))?;
        self.until("a message has moved", |run| run.len(TARGET) > Some(0))
    }

    fn declare(
        &mut self,
        name: &str,
        arguments: Table,
        auto_delete: bool,
    ) -> Result<(), Violation> {
        let declare = DeclareQueue {
            vhost: "/".into(),
            name: name.into(),
            durable: true,
            auto_delete,
            exclusive_owner: None,
            arguments,
            placement: Placement::replicated(
                node_ids(3).collect(),
                NodeId(self.world.work.from(1, 3)),
            ),
        };
        self.world.change(NodeId(1), Change::DeclareQueue(declare))
    }

    /// Publishes one message for each number to the empty source.
    fn fill_source(&mut self, numbers: &[u8]) -> Result<(), Violation> {
        let mut publisher = End::open(self.world, NodeId(1), false, 0);
        for number in numbers {
            let mut message = Message::default();
            message.queue = Some(SOURCE.into());
            message.properties = Bytes::from_static(&[0, 0]);
            message.body = vec![*number].into();
            publisher
                .publish(&mut message, QueueFilter::All)
                .expect("it only buffers");
        }
        self.shared.orphans.push(publisher.break_after(PHASE_MS));
        self.until("the source is filled", |run| {
            run.len(SOURCE) == Some(numbers.len() as u64)
        })
    }

    fn disturb(&mut self) -> Result<(), Violation> {
        if self.setup.life == Life::Faulty {
            self.world.options.faults = Faults {
                freezes: 10,
                breaks: 10,
                partitions: 10,
                one_way: 5,
                slow_disks: 5,
                ..Faults::default()
            };
            self.world.after(0, Event::Fault);
        }
        for _ in 0..6 {
            let until_ms = self.world.now_ms() + self.world.faults.from(0, 1_000);
            self.until("the next disturbance is due", |run| {
                run.world.now_ms() >= until_ms
            })?;
            let any = NodeId(self.world.faults.from(1, 3));
            let holder = self
                .hosts
                .values()
                .find(|host| host.is_pumping())
                .map_or(any, |host| host.own.node);
            match (self.setup.life, self.world.faults.below(4)) {
                (Life::Silence, _) => {
                    self.world
                        .nodes
                        .get_mut(&holder)
                        .expect("a node")
                        .frozen_until_us = u64::MAX / 2;
                    break;
                }
                (Life::Faulty, drawn @ 0..2) => self.world.crash(holder, drawn == 0),
                (Life::Ordinary, 0) if holder != STEADY_NODE => self.restart(holder)?,
                (_, 1) => node_ids(3).for_each(|node| {
                    self.ask(Change::DrainNode {
                        node,
                        draining: node == holder,
                    })
                }),
                _ => {
                    let catalog = self
                        .world
                        .ready_nodes()
                        .first()
                        .map(|node| self.world.catalog_of(*node));
                    for queue in catalog.unwrap_or_default().all_queues() {
                        let leader = NodeId(self.world.faults.from(1, 3));
                        self.ask(Change::pin_queue(
                            queue.group,
                            node_ids(3).collect(),
                            leader,
                        ));
                    }
                }
            }
        }
        self.world.options.faults = Faults::default();
        Ok(())
    }

    fn restart(&mut self, node: NodeId) -> Result<(), Violation> {
        self.hosts
            .get_mut(&node)
            .expect("all nodes are up")
            .is_retiring = true;
        self.until("the node has released its bridge", |run| {
            !run.hosts[&node].leases.has_leases()
        })?;
        self.world.crash(node, true);
        self.until("the node is back", |run| {
            run.hosts.len() == 3 && run.world.is_whole()
        })
    }

    fn check(&mut self) -> Result<(), Violation> {
        let Setup {
            kind,
            life,
            is_source_remote,
            is_destination_remote,
            ..
        } = self.setup;
        if kind == Kind::Stream {
            return self.check_streams();
        }
        // A reader that has lived through the faults has had redeliveries of its own.
        let is_read_late = self.readers.is_empty();
        if kind == Kind::Fanout {
            self.until("the full queue has not held up the other", |run| {
                run.len(TARGET) >= Some(MESSAGES)
            })?;
            self.readers.entry(AWAY).or_default();
        }
        let is_deleted = |run: &Self| {
            run.awake()
                .all(|node| run.world.catalog_of(node).bridge_leases().next().is_none())
        };
        self.until("the bridge has done its work", |run| match kind {
            // After a crash it may move more than it should, and wait for further messages.
            Kind::Count => run
                .len(SOURCE)
                .is_some_and(|left| left == 0 || is_deleted(run)),
            Kind::QueueLength => run.len(SOURCE) == Some(0) && is_deleted(run),
            _ => run.len(SOURCE) == Some(0),
        })?;
        let moved = MESSAGES - self.len(SOURCE).expect("it has a leader");
        if kind == Kind::Count && (moved < COUNT || (moved > COUNT && life == Life::Ordinary)) {
            return Err(Violation(format!(
                "the shovel has moved {moved} messages instead of {COUNT}"
            )));
        }
        self.readers.entry(TARGET).or_default();
        self.until("all is read", |run| {
            run.readers.keys().all(|queue| run.len(queue) == Some(0))
        })?;
        for (queue, Reader { got, .. }) in &self.readers {
            let numbers = BTreeSet::from_iter(got.iter().map(|(number, _)| *number));
            let copies_max = match () {
                () if *queue == AWAY || !is_read_late => u64::MAX,
                () if life == Life::Faulty && (is_source_remote || is_destination_remote) => {
                    u64::MAX
                }
                // The next holder does not know which queues have a message that waits for the full
                // one.
                () if kind == Kind::Fanout && is_source_remote => self.shared.attempts,
                () => 1,
            };
            let is_repeated = |number: &&u8| {
                let copies = || got.iter().filter(|(other, _)| other == *number);
                copies().count() as u64 > copies_max
                    || copies().filter(|(_, is_marked)| !is_marked).count() > 1
            };
            if (numbers.len() as u64) < moved {
                return Err(Violation(format!(
                    "{queue} has got {} of {moved} messages",
                    numbers.len()
                )));
            } else if let Some(number) = numbers.iter().find(is_repeated) {
                return Err(Violation(format!(
                    "{queue} has got message {number} too often, or twice without a mark"
                )));
            } else if copies_max == 1 && life == Life::Ordinary && !got.is_sorted() {
                return Err(Violation(format!(
                    "{queue} has got its messages out of order"
                )));
            }
        }
        Ok(())
    }

    fn until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) -> Result<(), Violation> {
        let until_ms = self.world.now_ms() + PHASE_MS;
        while self.world.now_ms() < until_ms {
            self.step()?;
            if is_done(self) {
                self.world.say(|| what.into());
                return Ok(());
            }
        }
        Err(Violation(format!(
            "waited in vain until {what}, with {:?} messages",
            [SOURCE, TARGET, AWAY].map(|queue| self.len(queue))
        )))
    }

    fn step(&mut self) -> Result<(), Violation> {
        let next_us = self.world.now_us + STEP_US;
        while self
            .world
            .agenda
            .first_key_value()
            .is_some_and(|((at_us, _), _)| *at_us <= next_us)
        {
            self.world.advance()?;
        }
        self.world.now_us = next_us;
        let incarnation_of = |node: &NodeId| {
            self.world.nodes[node]
                .process
                .as_ref()
                .map(|process| process.incarnation)
        };
        for (_, host) in self.hosts.extract_if(.., |node, host| {
            incarnation_of(node) != Some(host.own.incarnation)
        }) {
            host.crash(&mut self.shared);
        }
        for node in self.awake().collect::<Vec<_>>() {
            let own = NodeIncarnation {
                node,
                incarnation: self.world.nodes[&node].incarnation,
            };
            self.hosts
                .entry(node)
                .or_insert_with(|| Host::new(own))
                .step(self.world, &self.setup, &mut self.shared);
        }
        self.shared
            .orphans
            .iter_mut()
            .for_each(|end| end.carry(self.world));
        self.shared.orphans.retain(|end| !end.is_over());
        self.read();
        let Setup {
            life,
            kind,
            reader_prefetch,
            ..
        } = self.setup;
        if life == Life::Ordinary
            && self.hosts.values().filter(|host| host.is_pumping()).count() > 1
        {
            return Err(Violation("two nodes run the bridge".into()));
        } else if (life, kind) == (Life::Ordinary, Kind::FederatedQueue)
            && self.len(TARGET) > Some(reader_prefetch.into())
        {
            return Err(Violation(
                "a federated queue has taken more than its consumer can".into(),
            ));
        }
        self.world.checker.violation.take().map_or(Ok(()), Err)
    }

    fn read(&mut self) {
        // A reader must not fall silent with the holder.
        let is_safe = |node: &NodeId| {
            self.setup.life != Life::Silence
                || (self.shared.attempts > 0 && !self.hosts[node].is_pumping())
        };
        let Some(node) = self.awake().filter(is_safe).last() else {
            return;
        };
        for (
            queue,
            Reader {
                end,
                pause_until_ms,
                got,
            },
        ) in &mut self.readers
        {
            end.take_if(|end| end.is_over());
            let end = end.get_or_insert_with(|| {
                let mut end = End::open(self.world, node, false, 0);
                let prefetch = self.setup.reader_prefetch;
                end.send(Command::Consume(ConsumerSettings {
                    queue: (*queue).into(),
                    prefetch,
                    ..ConsumerSettings::default()
                }));
                end
            });
            end.carry(self.world);
            if *pause_until_ms <= self.world.now_ms()
                && let Some(port::Event::Delivered(message)) = end.next_event()
            {
                self.world.say(|| {
                    format!(
                        "the reader of {queue} on node {} gets delivery {}",
                        node, message.tag
                    )
                });
                got.push((message.body[0], message.may_be_duplicate));
                end.send(Command::Ack(message.tag, false));
                if self.world.work.below(50) == 0 {
                    *pause_until_ms = self.world.now_ms() + self.world.work.from(0, 1_200);
                }
            }
        }
    }

    fn ask(&mut self, change: Change) {
        let Some(node) = self.awake().last() else {
            return;
        };
        self.world.nodes[&node]
            .process
            .as_ref()
            .expect("it is awake")
            .ask(change);
        self.world.after_step(node, Ok(()));
    }

    fn awake(&self) -> impl Iterator<Item = NodeId> {
        self.world
            .ready_nodes()
            .into_iter()
            .filter(|node| self.world.nodes[node].frozen_until_us <= self.world.now_us)
    }

    /// A queue's ready and unacknowledged messages, if its most advanced replica leads or it is
    /// dormant.
    fn len(&self, queue: &str) -> Option<u64> {
        let group = self
            .world
            .catalog_of(self.awake().next()?)
            .queue("/", queue)?
            .group;
        let leads = |core: &warren_cluster::group::GroupCore<_>| {
            core.role() == super::Role::Leader || self.world.is_dormant(group)
        };
        let cores = self.world.replicas(group).map(|replica| replica.core());
        let core = cores
            .max_by_key(|core| (core.status().applied_index, leads(core)))
            .filter(|core| leads(core))?;
        let stats = core.machine().stats();
        Some(stats.ready_count + stats.unacked_count)
    }
}
