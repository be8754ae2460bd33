//! The discrete-event loop that runs nodes, peer links and clients on one simulated clock.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use warren_cluster::group::Role;
use warren_cluster::log::LogStore as _;
use warren_cluster::log::reader::ReadRequest;
use warren_cluster::transport::{Envelope, OutgoingSnapshot};
use warren_cluster::{GroupId, NodeId};
use warren_directory::directory::Inbound;
use warren_machines::metadata::GROUP_ID;
use warren_replicas::queue::supervisor::SupervisedReplica;

pub(crate) use self::scenario::Scenario;
use self::seats::Seat;
use self::sickness::{Ailment, Illness};
use super::boxes::{Letter, Target};
use super::checker::{Checker, Violation};
use super::client::Purpose;
use super::devices::{self, Devices};
use super::disk::Store;
use super::faults::CRASH;
use super::ids::node_ids;
use super::mutation::Mutation;
use super::node::{Node, NodeProcess, Turn};
use super::operator::Task;
use super::options::Options;
use super::random::Random;
use super::summary::Summary;
use super::wire::PeerLink;

mod backup;
pub(crate) mod bridges;
mod clocks;
mod counts;
pub(crate) mod crashing_workers;
mod dormancy;
mod features;
mod foreign;
pub(crate) mod gaps;
pub(crate) mod interventions;
mod joining;
pub(crate) mod lost_declaration;
pub(crate) mod lost_snapshots;
mod poison;
mod reads;
mod redundancy;
pub(crate) mod scenario;
mod seats;
pub(crate) mod second_loss;
pub(crate) mod sickness;
pub(crate) mod space;

/// The current simulated time, for the timestamps of log lines in a verbose run.
pub(crate) static NOW_US: AtomicU64 = AtomicU64::new(0);
/// The tick interval of Raft and of the metadata replica.
pub(crate) const TICK_US: u64 = 100_000;
/// How often a node checks its peer links.
pub(crate) const BEAT_US: u64 = 50_000;
/// Time limit for consuming all messages after the faults end.
const DRAIN_MS: u64 = 150_000;
/// A run with more events than this counts as a livelock.
const EVENTS_MAX: u64 = 3_000_000;

/// A scheduled event. Events for a node name its incarnation, and are dropped if that has ended.
pub(crate) enum Event {
    /// A mailbox has an item to process.
    Wake(NodeId, u64, Target),
    /// An actor's periodic 100 ms tick is due.
    Tick(NodeId, u64, Target),
    /// A connection's timer fires.
    Timer(NodeId, u64, u64),
    /// A queue's timer fires.
    Ring(NodeId, u64, GroupId),
    /// A node checks its peer links.
    Beat(NodeId, u64),
    /// The disk write in progress completes.
    Written(NodeId, u64),
    /// The disk performs a read.
    Read(NodeId, u64, ReadRequest),
    /// A replica is told that its read is done.
    Fetched(NodeId, u64, GroupId),
    /// The peer link's first envelope is due.
    Arrive(NodeId, NodeId),
    /// An envelope arrives out of order.
    Stray(NodeId, u64, NodeId, Envelope),
    /// A node tries to open its peer link to a peer.
    Open(NodeId, u64, NodeId),
    /// An end of a peer link notices that a stream has ended.
    Ended(Ended),
    /// A snapshot is sent.
    Snapshot(NodeId, u64, NodeId, Box<OutgoingSnapshot>),
    /// A node's process starts.
    Start(NodeId),
    /// Bytes from a client; `None` means that the client closed its socket.
    FromClient(NodeId, u64, u64, Option<Bytes>),
    /// Bytes for a client, on the connection with this number; `None` means that the socket was
    /// closed.
    ToClient(usize, u64, Option<Bytes>),
    /// A client performs its next action.
    Act(usize),
    /// The MQTT devices act.
    Devices,
    /// A fault is injected.
    Fault,
    /// A node fails right after it has sent an early delivery.
    Strike(NodeId),
    /// A node's disk becomes slow, or hangs.
    Sicken(NodeId, Illness),
    /// A replica panics.
    Panic,
    /// The partition of these peer links heals.
    Unblock(Vec<(NodeId, NodeId)>),
    /// A device reads again.
    Readable(std::sync::Arc<Store>),
    /// The nodes scrub their stores.
    Scrub,
    /// The nodes measure their finite disks.
    Measure,
    /// A node has to replace its store, and has no room for that.
    NoRoom(NodeId),
    /// The operator polls for work.
    Operate,
    /// The operator tries to enable the next format version.
    Switch,
    /// The backup tool acts.
    Backup,
    /// The faults end.
    Heal,
}

/// Whether an event of a node has to wait until the ailment of its disk has ended, once a write has
/// begun.
fn waits_for_disk(event: &Event, ailment: Ailment) -> bool {
    match event {
        Event::Written(..) => matches!(ailment, Ailment::Hung | Ailment::Blocked),
        Event::Read(..)
        | Event::Ring(..)
        | Event::Wake(_, _, Target::Queue(_) | Target::Sweep)
        | Event::Tick(_, _, Target::Queue(_) | Target::Sweep) => ailment == Ailment::Blocked,
        _ => false,
    }
}

/// The event in which one end of a peer link notices that a stream has closed.
pub(crate) struct Ended {
    pub(crate) node: NodeId,
    pub(crate) process: u64,
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) stream: u64,
}

/// The state of a simulation run: nodes, peer links, clients and scheduled events.
pub(crate) struct World {
    pub(crate) options: Options,
    pub(crate) mutation: Option<Mutation>,
    pub(crate) now_us: u64,
    agenda: BTreeMap<(u64, u64), Box<Event>>,
    next: u64,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    /// The nodes that bootstrap the cluster.
    pub(crate) founders: Vec<NodeId>,
    /// All members of the cluster.
    pub(crate) members: Vec<NodeId>,
    pub(crate) links: BTreeMap<(NodeId, NodeId), PeerLink>,
    pub(crate) seats: Vec<Seat>,
    pub(crate) devices: Option<Box<Devices>>,
    pub(crate) checker: Checker,
    /// Randomness for event order and timing.
    pub(crate) pace: Random,
    pub(crate) network: Random,
    pub(crate) faults: Random,
    pub(crate) panics: Random,
    pub(crate) work: Random,
    pub(crate) runs: u64,
    /// How many envelopes the nodes have sent.
    envelopes: u64,
    counts: counts::Counts,
    /// How often the replicas of each group have got an actor.
    wake_ups: BTreeMap<GroupId, u64>,
    pub(crate) next_session: u64,
    pub(crate) healed: bool,
    /// The operator's current task.
    pub(crate) task: Task,
    pub(crate) looks: u32,
    /// Each queue's recovery epoch when its forced shrink was requested; the request may commit
    /// much later.
    pub(crate) asked: BTreeMap<usize, u64>,
    pub(crate) operations: Random,
    pub(crate) has_recovered: bool,
    /// Whether all initial nodes have joined, so that clients and faults may start.
    pub(crate) assembled: bool,
    /// No fault is injected before this time.
    pub(crate) calm_until_us: u64,
    /// When a leader was last made to fail after an early delivery.
    pub(crate) struck_us: u64,
    /// A copy of a disk, with its node and its data directory's id.
    pub(crate) copy: Option<(NodeId, u64, std::sync::Arc<Store>)>,
    /// The node that has a foreign store, and its own store.
    foreign: Option<(NodeId, std::sync::Arc<Store>)>,
    /// The node that is permanently down.
    pub(crate) gone: Option<NodeId>,
    pub(crate) backups: Option<Box<backup::Backups>>,
    /// `None` if the disks are unlimited.
    disks: Option<space::Disks>,
    pub(crate) verbose: bool,
    pub(crate) summary: Summary,
}

impl World {
    pub(crate) fn new(seed: u64, mutation: Option<Mutation>, verbose: bool) -> Self {
        Self::with_options(Options::draw(seed, mutation), seed, mutation, verbose)
            .with_backups(seed)
    }

    fn with_options(
        options: Options,
        seed: u64,
        mutation: Option<Mutation>,
        verbose: bool,
    ) -> Self {
        let members: Vec<NodeId> = node_ids(options.nodes).collect();
        let founders = if options.founds_alone {
            vec![NodeId(1)]
        } else {
            members.clone()
        };
        let mut world = Self {
            mutation,
            now_us: 0,
            agenda: BTreeMap::new(),
            next: 0,
            nodes: BTreeMap::new(),
            links: BTreeMap::new(),
            seats: Vec::new(),
            devices: options
                .devices
                .then(|| Box::new(Devices::new(Random::new(seed, 1883), false, verbose))),
            checker: Checker::new(verbose),
            pace: Random::new(seed, 2),
            network: Random::new(seed, 3),
            faults: Random::new(seed, 4),
            panics: Random::new(seed, 18),
            work: Random::new(seed, 5),
            runs: 0,
            envelopes: 0,
            counts: Default::default(),
            wake_ups: BTreeMap::new(),
            next_session: 0,
            task: Task::default(),
            looks: 0,
            asked: BTreeMap::new(),
            operations: Random::new(seed, 14),
            has_recovered: false,
            assembled: false,
            calm_until_us: 0,
            struck_us: 0,
            healed: false,
            copy: None,
            foreign: None,
            gone: None,
            backups: None,
            disks: None,
            verbose,
            summary: Summary::default(),
            founders: founders.clone(),
            members: founders.clone(),
            options,
        };
        let mut all = members.clone();
        if world.options.joins {
            all.push(NodeId(members.len() as u64 + 1));
        }
        for id in &all {
            let skew = world.faults.from(0, 2 * world.options.skew_ms);
            world.nodes.insert(
                *id,
                Node {
                    id: *id,
                    store: Store::new(mutation),
                    incarnation: 0,
                    data_dir_id: 0,
                    process: None,
                    skew_ms: skew as i64 - world.options.skew_ms as i64,
                    correction: Default::default(),
                    frozen_until_us: 0,
                    down_until_us: 0,
                    was_member: false,
                    skipped_entries: Vec::new(),
                    slow_until_us: 0,
                    illness: None,
                    host_up: true,
                    starting: true,
                    is_late: !founders.contains(id),
                    joined: None,
                    asks_to_join: false,
                    recovery: None,
                    held: false,
                    may_be_expelled: false,
                },
            );
            for other in &all {
                world.links.insert((*id, *other), PeerLink::default());
            }
            if members.contains(id) {
                // Joining nodes start later, so that a member is up to answer them.
                let late = if founders.contains(id) { 0 } else { 1_500_000 };
                let after = world.pace.from(0, 200_000);
                world.after(late + after, Event::Start(*id));
            } else {
                let after = world.faults.from(1_000, world.options.faulty_ms);
                world.after(1_000 * after, Event::Start(*id));
            }
        }
        world.seat_clients();
        if world.options.devices {
            world.after(1_000, Event::Devices);
        }
        world.begin_operations();
        world.after(1_500_000, Event::Fault);
        if world.options.panics > 0 {
            world.after(1_500_000, Event::Panic);
        }
        world.after(world.options.faulty_ms * 1_000, Event::Heal);
        world
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.now_us / 1_000
    }

    pub(crate) fn say(&self, what: impl FnOnce() -> String) {
        if self.verbose {
            println!("{:>9} us  {}", self.now_us, what());
        }
    }

    /// Schedules an event.
    pub(crate) fn after(&mut self, delay_us: u64, event: Event) {
        self.at(self.now_us + delay_us, event);
    }

    pub(crate) fn at(&mut self, at_us: u64, event: Event) {
        self.next += 1;
        self.agenda
            .insert((at_us.max(self.now_us), self.next), Box::new(event));
    }

    /// Runs the whole simulation, and returns its statistics or the violation found.
    pub(crate) fn run(&mut self) -> Result<Summary, Violation> {
        loop {
            self.advance()
                .inspect_err(|_| self.say(|| format!("not at rest: {}", self.unrest())))?;
            // The check is expensive, so a run that is slow to drain gets it less often.
            let interval = if self.now_ms() < self.options.faulty_ms + 5_000 {
                64
            } else {
                512
            };
            if self.healed && self.summary.events.is_multiple_of(interval) && self.is_at_rest() {
                break;
            }
            if self.now_ms() > self.options.faulty_ms + DRAIN_MS {
                return Err(Violation(format!("not at rest in time: {}", self.unrest())));
            }
        }
        self.finish();
        if let Some(violation) = self.checker.violation.take() {
            return Err(violation);
        }
        self.summary.simulated_ms = self.now_ms();
        self.summary.confirmed = self.checker.confirmed;
        self.summary.delivered = self.checker.delivered;
        self.summary.transfers = self.checker.transfers;
        self.summary.drains = self.checker.drains;
        self.summary.receipts = self.checker.receipts;
        self.summary.chunked = self.checker.chunked;
        self.summary.stepped_down = self.checker.stepped_down;
        self.summary.reads = self.checker.answered_reads;
        self.summary.letters = self.checker.letters;
        self.summary.successors = self.checker.successors;
        Ok(self.summary)
    }

    /// Takes the next event, and moves the clocks to its time.
    fn next_event(&mut self) -> Event {
        let ((at_us, _), event) = self
            .agenda
            .pop_first()
            .expect("nodes tick, and clients always have a next action");
        self.now_us = at_us;
        self.checker.ledger.now_ms = at_us / 1_000;
        super::logins::WALL_MS.set(at_us / 1_000);
        *event
    }

    /// Handles the next event.
    fn advance(&mut self) -> Result<(), Violation> {
        let event = self.next_event();
        if self.verbose {
            NOW_US.store(self.now_us, Ordering::Relaxed);
        }
        self.summary.events += 1;
        if self.summary.events > EVENTS_MAX {
            self.checker
                .fail(format!("no rest after {EVENTS_MAX} events"));
        }
        self.step(event);
        self.checker.violation.take().map_or(Ok(()), Err)
    }

    /// Returns the event if it can be handled now. Defers it if the node is frozen; drops it if its
    /// incarnation ended.
    fn present(&mut self, node: NodeId, process: u64, event: Event) -> Option<Event> {
        let now_us = self.now_us;
        let place = self.nodes.get(&node)?;
        if place
            .process
            .as_ref()
            .is_none_or(|present| present.number != process)
        {
            return None;
        }
        if place.frozen_until_us > now_us {
            let until_us = place.frozen_until_us;
            self.at(until_us, event);
            return None;
        }
        if let Some(illness) = self.illness(node)
            && place
                .process
                .as_ref()
                .is_some_and(|present| present.disk.is_writing())
            && waits_for_disk(&event, illness.ailment)
        {
            self.at(illness.until_us, event);
            return None;
        }
        self.summary.trace =
            (self.summary.trace ^ now_us ^ (node.get() << 56)).wrapping_mul(0x0100_0000_01b3);
        Some(event)
    }

    fn step(&mut self, event: Event) {
        let event = match &event {
            Event::Wake(node, process, _)
            | Event::Tick(node, process, _)
            | Event::Timer(node, process, _)
            | Event::Ring(node, process, _)
            | Event::Beat(node, process)
            | Event::Written(node, process)
            | Event::Read(node, process, _)
            | Event::Fetched(node, process, _)
            | Event::Stray(node, process, ..)
            | Event::Open(node, process, _)
            | Event::Snapshot(node, process, ..)
            | Event::FromClient(node, process, ..) => {
                let node = *node;
                let process = *process;
                self.present(node, process, event)
            }
            Event::Ended(ended) => {
                let node = ended.node;
                let process = ended.process;
                self.present(node, process, event)
            }
            _ => Some(event),
        };
        let Some(event) = event else { return };
        match event {
            Event::Wake(node, _, target) => self.wake(node, target),
            Event::Tick(node, _, target) => self.tick(node, target),
            Event::Timer(node, _, key) => {
                let due = self.nodes[&node]
                    .process
                    .as_ref()
                    .and_then(|process| process.sessions.get(&key)?.timer_us);
                // The timer may have been re-armed meanwhile.
                if due.is_some_and(|due| due <= self.now_us) {
                    self.turn(node, key, Turn::Tick);
                }
            }
            Event::Ring(node, _, group) => self.ring(node, group),
            Event::Beat(node, _) => self.beat(node),
            Event::Written(node, _) => {
                self.counts.writes += 1;
                // A snapshot's inline writes also complete the write in progress. That write's
                // event still comes, and must not cut a slow disk's next write short.
                if let Some(process) = &self.nodes[&node].process
                    && self.now_us >= process.slow_write_until_us
                {
                    process.disk.finish();
                }
                self.after_step(node, Ok(()));
            }
            Event::Read(node, process, read) => self.perform_read(node, process, &read),
            Event::Fetched(node, _, group) => self.report_read(node, group),
            Event::Arrive(from, to) => self.arrive(from, to),
            Event::Stray(node, _, from, envelope) => self.deliver(from, node, envelope),
            Event::Open(node, _, peer) => self.open(node, peer),
            Event::Ended(ended) => self.ended(&ended),
            Event::Snapshot(node, _, to, snapshot) => self.snapshot(node, to, *snapshot),
            Event::Start(node) => self.start(node),
            Event::FromClient(node, _, key, bytes) => {
                let turn = bytes.map_or(Turn::Lost, Turn::Bytes);
                self.turn(node, key, turn);
            }
            Event::ToClient(devices::SEAT, key, bytes) => self.for_device(key, bytes),
            Event::Devices => self.run_devices(),
            Event::ToClient(at, connection, bytes) => self.for_client(at, connection, bytes),
            Event::Act(at) => self.act(at),
            Event::Fault => self.fault(),
            Event::Strike(node) => self.strike(node),
            Event::Sicken(node, illness) => self.sicken(node, illness),
            Event::Panic => self.panic(),
            Event::Unblock(pairs) => {
                for pair in pairs {
                    self.unblock(pair);
                }
            }
            Event::Readable(store) => store.is_unreadable.store(false, Ordering::Relaxed),
            Event::Scrub => self.scrub_all(),
            Event::Measure => self.measure_disks(),
            Event::NoRoom(id) => self.replace_full_store(id),
            Event::Operate => self.operate(),
            Event::Switch => self.switch_formats(),
            Event::Backup => self.back_up(),
            Event::Heal => self.heal(),
        }
    }

    fn start(&mut self, id: NodeId) {
        let number = self.runs + 1;
        let now_us = self.now_us;
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        if node.down_until_us > now_us {
            let until_us = node.down_until_us;
            return self.at(until_us, Event::Start(id));
        }
        node.starting = false;
        if node.process.is_some() || self.gone == Some(id) || node.held {
            return;
        }
        let wall_ms = node.wall_ms(now_us);
        if self.mutation != Some(Mutation::ReusesIncarnation) || node.incarnation == 0 {
            node.incarnation = (node.incarnation + 1).max(wall_ms);
        }
        let is_empty = node.store.groups().expect("a healthy store").is_empty();
        let is_late = node.is_late;
        // A node keeps its data directory id while its join request is pending.
        let asks = node.asks_to_join && node.data_dir_id > 0;
        if is_empty
            && !asks
            && (self.mutation != Some(Mutation::HidesLoss) || node.data_dir_id == 0)
        {
            node.data_dir_id = node.incarnation;
        }
        let data_dir_id = node.data_dir_id;
        node.asks_to_join = is_late && is_empty;
        if node.asks_to_join && !self.may_begin(id, data_dir_id) {
            let after = self.pace.from(100_000, 1_000_000);
            return self.after(after, Event::Start(id));
        }
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        node.asks_to_join = false;
        node.host_up = true;
        self.runs = number;
        let founders: &[NodeId] = if is_late { &[] } else { &self.founders };
        // A founder knows the other founders; a joining node knows the current members.
        let known: &[NodeId] = if is_late {
            &self.members
        } else {
            &self.founders
        };
        let started = NodeProcess::start(
            node,
            number,
            known,
            founders,
            &self.options,
            self.mutation,
            wall_ms,
        );
        let result = match started {
            Ok(process) => {
                node.process = Some(process);
                Ok(())
            }
            Err(error) => Err(error),
        };
        self.say(|| format!("node {id} starts as run {number}"));
        self.checker.note_removals(id, None);
        self.measure_disk(id);
        self.reset_streams(id);
        let peers = self.nodes[&id]
            .process
            .as_ref()
            .map(|process| process.net.peer_ids());
        for peer in peers.unwrap_or_default() {
            let delay = self.network.from(1_000, 20_000);
            self.after(delay, Event::Open(id, number, peer));
        }
        self.after(BEAT_US, Event::Beat(id, number));
        self.after(TICK_US, Event::Tick(id, number, Target::Metadata));
        self.after_step(id, result);
    }

    /// A rebooted machine has forgotten its streams, and resets them when peers still send on them.
    fn reset_streams(&mut self, id: NodeId) {
        for peer in self
            .nodes
            .keys()
            .copied()
            .filter(|peer| *peer != id)
            .collect::<Vec<_>>()
        {
            let Some(process) = self.nodes[&peer]
                .process
                .as_ref()
                .map(|process| process.number)
            else {
                continue;
            };
            if self.links[&(id, peer)].blocked || self.links[&(peer, id)].blocked {
                continue;
            }
            for (from, to) in [(id, peer), (peer, id)] {
                let link = &self.links[&(from, to)];
                let stream = if from == id {
                    link.receiver
                } else {
                    link.sender
                };
                if stream == 0 {
                    continue;
                }
                let ended = Ended {
                    node: peer,
                    process,
                    from,
                    to,
                    stream,
                };
                let delay = self.network.from(1_000, 150_000);
                self.after(delay, Event::Ended(ended));
            }
        }
    }

    /// Handles one item of a mailbox.
    fn wake(&mut self, id: NodeId, target: Target) {
        let now_us = self.now_us;
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let wall_ms = node.wall_ms(now_us);
        let Some(process) = node.process.as_mut() else {
            return;
        };
        let (letter, more) = process.boxes.take(target);
        if more {
            let number = process.number;
            let delay = self.pace.from(1, 30);
            self.after(delay, Event::Wake(id, number, target));
        }
        let Some(letter) = letter.map(|letter| Mutation::spoil_local_read(self.mutation, letter))
        else {
            return;
        };
        let letter = match (target, letter) {
            (Target::Session(key), Letter::Session(event)) => {
                return self.turn(id, key, Turn::Event(event));
            }
            (Target::Queue(group), letter @ Letter::Wake(_)) => {
                *self.wake_ups.entry(group).or_default() += 1;
                self.summary.wake_ups += u64::from(
                    self.nodes[&id]
                        .process
                        .as_ref()
                        .is_some_and(|it| it.dormant.contains_key(&group)),
                );
                letter
            }
            (Target::Queue(group), letter @ Letter::Inbound(Inbound::Batch { .. }))
                if self.mutation == Some(Mutation::NeverDefersAcks) =>
            {
                let answer = tokio::sync::oneshot::channel().0;
                let process = self.nodes[&id]
                    .process
                    .as_ref()
                    .expect("it has got the letter");
                process.directory.try_send_to_group(
                    group,
                    Inbound::Describe {
                        in_detail: false,
                        answer,
                    },
                );
                letter
            }
            (_, letter) => letter,
        };
        let process = self
            .nodes
            .get_mut(&id)
            .and_then(|node| node.process.as_mut());
        let result = process.map_or(Ok(()), |process| process.letter(target, letter, wall_ms));
        self.look(id, target);
        self.after_step(id, result);
    }

    fn tick(&mut self, id: NodeId, target: Target) {
        let now_us = self.now_us;
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let wall_ms = node.wall_ms(now_us);
        let Some(process) = node.process.as_mut() else {
            return;
        };
        let number = process.number;
        let result = match target {
            Target::Metadata => {
                self.after(TICK_US, Event::Tick(id, number, target));
                self.compare_clocks(id);
                let process = self
                    .nodes
                    .get_mut(&id)
                    .and_then(|node| node.process.as_mut());
                process.map_or(Ok(()), |process| process.tick_metadata(wall_ms))
            }
            Target::Queue(group) => {
                process.ticking.remove(&group);
                match process.queues.get_mut(&group) {
                    Some(replica) => replica.tick(wall_ms),
                    None => Ok(()),
                }
            }
            Target::Sweep => {
                process.step_sweep(wall_ms, now_us);
                Ok(())
            }
            Target::Session(_) => Ok(()),
        };
        self.look(id, target);
        self.after_step(id, result);
    }

    /// Fires a queue's timer.
    fn ring(&mut self, id: NodeId, group: GroupId) {
        let now_us = self.now_us;
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let wall_ms = node.wall_ms(now_us);
        let Some(process) = node.process.as_mut() else {
            return;
        };
        let result = process.ring(group, wall_ms, now_us);
        self.look(id, Target::Queue(group));
        self.after_step(id, result);
    }

    /// Runs the checker on a replica whose state may have changed.
    fn look(&mut self, id: NodeId, target: Target) {
        if !self.members.contains(&id) || self.is_foreign(id) {
            // Skip the checks: an abandoned or forgotten replica may diverge until it learns of its
            // removal.
            return;
        }
        let Some(process) = self.nodes.get(&id).and_then(|node| node.process.as_ref()) else {
            return;
        };
        let mut role = Role::Follower;
        match target {
            Target::Metadata => {
                role = process.metadata.core().role();
                self.checker.group(id, GROUP_ID, process.metadata.core());
                if process.is_ready() && !process.applied().1.is_bootstrapped() {
                    self.checker
                        .fail(format!("node {id} is ready before its cluster has a user"));
                }
                self.checker.ledger.note_catalog(&process.catalog());
                self.checker.note_removals(id, Some(&process.catalog()));
                if self.devices.is_some() {
                    self.checker.note_deletions(process);
                }
            }
            Target::Queue(group) => {
                if let Some(queue) = process.transients.get(&group) {
                    self.checker.machine(id, group, 0, queue.machine());
                }
                let Some(supervised) = process.queues.get(&group) else {
                    return;
                };
                if let Some(crash) = supervised.crashes().find(|crash| crash.reason != CRASH) {
                    self.checker
                        .fail(format!("node {id}, group {group} has crashed: {crash:?}"));
                }
                if let Some(replica) = supervised.replica() {
                    role = replica.core().role();
                    self.summary.repairs += u64::from(replica.core().is_repairing());
                    self.checker.queue(id, replica);
                    let base = replica.core().machine().base();
                    if base.salvage_start_index.is_some() {
                        let entries = self.nodes[&id].store.intact_entries(group);
                        self.checker.note_salvaged_entries(&entries);
                    }
                }
            }
            Target::Sweep => process
                .dormant
                .values()
                .for_each(|replica| self.checker.queue(id, replica)),
            Target::Session(_) => {}
        }
        if role == Role::Leader {
            self.doubt_unreachable(id);
        }
    }

    /// Runs one turn of a session and forwards its output to the client.
    fn turn(&mut self, id: NodeId, key: u64, turn: Turn) {
        let now_us = self.now_us;
        let Some(process) = self
            .nodes
            .get_mut(&id)
            .and_then(|node| node.process.as_mut())
        else {
            return;
        };
        let number = process.number;
        let client = process
            .sessions
            .get(&key)
            .and_then(|session| session.client);
        let turned = process.turn(key, turn, now_us);
        if let Some(due_us) = turned.timer_us {
            self.at(due_us, Event::Timer(id, number, key));
        }
        if let Some((at, connection)) = client {
            if turned.is_revoked {
                self.checker.doubt(self.seats[at].client.id);
            }
            if !turned.output.is_empty() {
                // A constant delay keeps the socket's bytes in order.
                self.after(
                    40,
                    Event::ToClient(at, connection, Some(turned.output.freeze())),
                );
            }
            if turned.hung_up || turned.over {
                self.after(100, Event::ToClient(at, connection, None));
                if let Some(session) = self.session(id, key) {
                    session.client = None;
                }
            }
        }
        self.after_step(id, Ok(()));
    }

    fn session(&mut self, id: NodeId, key: u64) -> Option<&mut super::node::Session> {
        self.nodes
            .get_mut(&id)?
            .process
            .as_mut()?
            .sessions
            .get_mut(&key)
    }

    /// Collects the effects of a node's step.
    pub(crate) fn after_step(
        &mut self,
        id: NodeId,
        result: Result<(), warren_cluster::group::Error>,
    ) {
        self.check_discards(id);
        let now_us = self.now_us;
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let made_to_fail = node.store.broken.load(std::sync::atomic::Ordering::Relaxed);
        let failed = node
            .process
            .as_ref()
            .is_some_and(|process| process.disk.has_failed());
        if let Err(error) = result {
            if self.handle_damage(id, &error) {
                return;
            }
            if !made_to_fail {
                return self.checker.fail(format!("node {id} stops: {error}"));
            }
            return self.crash(id, true);
        }
        if failed {
            if !made_to_fail {
                return self
                    .checker
                    .fail(format!("node {id} stops: its disk failed"));
            }
            return self.crash(id, true);
        }
        let slow = node.slow_until_us > now_us;
        let wall_ms = node.wall_ms(now_us);
        let Some(process) = &mut node.process else {
            return;
        };
        if let Some(conflict) = process
            .metadata
            .membership_conflict()
            .filter(|_| self.mutation != Some(Mutation::DoesNotFence))
        {
            let why = format!("ends: {conflict}");
            return self.expel(id, &why);
        }
        if process.metadata.is_removed_from_cluster() {
            return self.expel(id, "has applied that it was forgotten");
        }
        let (new, gone) = process.net.take_changes();
        if !new.is_empty() || !gone.is_empty() {
            return self.peers_change(id, new, gone);
        }
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let Some(process) = &mut node.process else {
            return;
        };
        let number = process.number;
        let out = process.net.take_out();
        let snapshots = process.net.take_snapshots();
        let filled = process.boxes.take_filled();
        let waiting = process.waiting_sessions();
        let unticked = process
            .queues
            .iter()
            .filter(|(group, _)| !process.ticking.contains(group));
        let needs_ticks = |replica: &SupervisedReplica| match self.mutation {
            Some(Mutation::ForgetsDeferred) => replica
                .replica()
                .is_some_and(|replica| replica.core().needs_ticks()),
            _ => replica.needs_ticks(),
        };
        let needs = Vec::from_iter(
            unticked
                .filter(|(_, replica)| needs_ticks(replica))
                .map(|(group, _)| *group),
        );
        let sweep_us = process.arm_sweep(wall_ms, now_us);
        let writes = process.disk.begin();
        let wall_ms = node.wall_ms(now_us);
        let process = self
            .nodes
            .get_mut(&id)
            .and_then(|node| node.process.as_mut());
        let rings = process
            .map(|process| process.alarms(wall_ms, now_us))
            .unwrap_or_default();
        for (at_us, group) in rings {
            self.at(at_us, Event::Ring(id, number, group));
        }
        for at_us in sweep_us.into_iter() {
            self.at(at_us, Event::Tick(id, number, Target::Sweep));
        }
        self.envelopes += out.len() as u64;
        for (to, envelope) in out {
            self.counts.note(&envelope);
            self.send(id, to, envelope);
        }
        for (to, snapshot) in snapshots {
            let delay = self.network.from(100, 20_000);
            self.after(delay, Event::Snapshot(id, number, to, Box::new(snapshot)));
        }
        for target in filled {
            let delay = if self.pace.chance(200) {
                self.pace.from(1_000, 20_000)
            } else {
                self.pace.from(2, 60)
            };
            self.after(delay, Event::Wake(id, number, target));
        }
        for key in waiting {
            // Poll for the outcome of a metadata change, because it does not arrive through a
            // mailbox.
            let answered = self
                .session(id, key)
                .is_some_and(|session| session.has_answer());
            if answered {
                self.turn(id, key, Turn::Look);
            }
        }
        for group in needs {
            let process = self
                .nodes
                .get_mut(&id)
                .and_then(|node| node.process.as_mut());
            if process.is_some_and(|process| process.ticking.insert(group)) {
                // Real timers are not exact. Otherwise the same groups would always find a small
                // peer link full.
                let delay = self.pace.from(TICK_US - 2_000, TICK_US + 2_000);
                self.after(delay, Event::Tick(id, number, Target::Queue(group)));
            }
        }
        self.schedule_reads(id);
        if writes {
            let (low, high) = self.options.disk_us;
            let delay = if slow {
                self.pace.from(20_000, 400_000)
            } else {
                self.pace.from(low, high)
            };
            let sick_us = match self.illness(id) {
                Some(Illness {
                    ailment: Ailment::Slow(sick_us),
                    ..
                }) => sick_us,
                _ => 0,
            };
            let node = self.nodes.get_mut(&id).expect("a node");
            node.process.as_mut().expect("it runs").slow_write_until_us = now_us + sick_us;
            self.after(delay + sick_us, Event::Written(id, number));
        }
    }

    /// Ends the fault phase and starts the drain phase, in which all messages must be consumed.
    fn heal(&mut self) {
        self.healed = true;
        self.return_own_store();
        self.say(|| "everything works from here on".into());
        let now_us = self.now_us;
        let pairs: Vec<_> = self.links.keys().copied().collect();
        for pair in pairs {
            self.unblock(pair);
        }
        let options = &self.options;
        // A queue that was declared before all nodes had joined may have only two replicas, and
        // cannot lose either.
        let is_growing = options.joins || options.founds_alone;
        let is_changing = options.forgets || options.recovers || options.shrinks || is_growing;
        let is_large = self.have_all_registered()
            && self.members.len() >= self.options.nodes as usize
            && self.task == Task::Idle;
        if self.options.loses_node
            && (!is_changing || is_large && self.assembled && self.is_spread(3))
            && !self.do_clients_await_formats()
        {
            self.lose_node();
        }
        self.scrub_all();
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        for id in ids {
            if let Some(node) = self.nodes.get_mut(&id) {
                node.slow_until_us = now_us;
                if node.process.is_none() && !node.starting && !node.held {
                    node.starting = true;
                    self.after(10_000, Event::Start(id));
                }
            }
        }
        let consumed: Vec<usize> = self
            .seats
            .iter()
            .filter_map(|seat| match seat.client.purpose {
                Purpose::Consume(queue) => Some(queue),
                _ => None,
            })
            .collect();
        for queue in 0..self.options.queues.len() {
            if !consumed.contains(&queue) {
                self.seat(Purpose::Consume(queue), false);
            }
        }
        self.demand_progress();
        for seat in &mut self.seats {
            seat.client.draining = true;
        }
    }

    /// Whether the metadata know an incarnation of every member.
    fn have_all_registered(&self) -> bool {
        self.ready_nodes()
            .into_iter()
            .map(|id| self.catalog_of(id))
            .any(|catalog| {
                self.members.iter().all(|id| {
                    catalog
                        .node(*id)
                        .is_some_and(|node| node.process.incarnation > 0)
                })
            })
    }

    /// Takes one node down permanently and restarts some others, whose new incarnations never see
    /// it.
    fn lose_node(&mut self) {
        let members = self.members.clone();
        let mut id = *self.faults.pick(&members);
        let broken: Vec<NodeId> = members
            .iter()
            .copied()
            .filter(|member| !self.has_all(*member))
            .collect();
        match broken[..] {
            [] => {}
            // Pick the node with the damaged disk: the others hold all of its data.
            [only] => id = only,
            _ => return,
        }
        if !self.have_all_registered() {
            return;
        }
        self.gone = Some(id);
        self.after(0, Event::Operate);
        self.say(|| format!("node {id} will not come back"));
        for node in members {
            if node == id || self.faults.below(2) == 0 {
                let killed = self.faults.below(2) == 0;
                self.crash(node, killed);
            }
        }
    }
}
