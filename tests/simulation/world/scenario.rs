//! Runs with one scripted fault under load. They check how small the cure is, which random faults
//! would hide.

use warren_cluster::log::memory::RecordId;
use warren_cluster::log::{EntryId, LogStore as _, ReplicaState};
use warren_cluster::{GroupId, NodeId};
use warren_machines::metadata::arguments::LeaderLocator;
use warren_machines::metadata::{Change, DeclareQueue, Placement, place_new_queue};
use warren_model::types::Table;
use warren_proto::record::{BATCH_HEADER_LEN, publish_offsets_and_lens};

use super::sickness::{self, Ailment, Illness};
use super::{Event, Summary, World};
use crate::checker::{Destroyed, Violation, published_at};
use crate::client::Purpose;
use crate::ids::{links_between, node_after, node_ids};
use crate::mutation::Mutation;
use crate::options::{Faults, Options, QueueOptions};
use crate::random::Random;
use crate::routing::Subscriber;

/// The time limit for each step of a scenario.
const STEP_US: u64 = 20_000_000;
/// How long a write to a sick disk takes.
const SICK_US: u64 = 3_000_000;
/// The version and the time that precede an entry's payload.
pub(crate) const ENTRY_HEADER_LEN: usize = 10;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Scenario {
    /// A node is away for several snapshots of a backlog. It must catch up from the log while the
    /// load goes on.
    Absence,
    /// Every copy of an entry is damaged. Only its messages may be lost, and the queue must count
    /// them.
    Loss,
    /// A node's writes take seconds. Declarations on other nodes must not wait for it, and its
    /// clients must see them.
    SickDisk,
    /// A disk is slow or hangs. The clients of the other nodes must go on meanwhile.
    Sickness,
    /// A leader does not learn that it is deposed, and a client still reaches it. It must answer no
    /// read.
    DeposedLeader,
    /// The replicas that a forced recovery has abandoned return with a higher term. The survivor
    /// must ignore them.
    AbandonedMajority,
    /// A queue is bound while a publisher's node is frozen, partitioned or taken for dead. What is
    /// confirmed afterwards must reach it.
    MissedBinding,
    /// A shovel or a federation link moves a backlog, while its holder changes.
    Bridge,
    /// A shovel reads another broker's stream, which is made anew.
    StreamShovel,
    /// Clients use all features of queues, and each message must be accounted for.
    Features,
    /// Poison messages crash their workers. They must take no other message along.
    CrashingWorkers,
    /// An operator pauses a queue, and discards and moves its messages, among random faults.
    Interventions,
    /// One node grows to six in three zones, a zone fails, and a node is replaced. Nobody moves a
    /// replica by hand.
    Growth,
    /// A node is cut off. Only its own clients may be interrupted, and it must close them before
    /// the others give them up.
    Isolation,
    /// A node fails and returns among idle queues. They must not make that more work.
    Dormancy,
    /// Disks are finite, and a node stays away for long. What is kept for it must hold up nobody.
    Space,
    /// Stores lose synced writes from their middle, among random faults.
    Gaps,
    /// All nodes lose a queue's declaration. An adoption must bring its messages back.
    LostDeclaration,
    /// All nodes lose a queue's snapshot. The queue must be rebuilt from the entries of all nodes.
    LostSnapshots,
    /// A queue salvages its log twice. Settlements from between must not remove other messages.
    SecondLoss,
    /// A light load, and no fault. A message must cost one entry.
    Counts,
    /// Nodes start with wrong clocks. No message may expire or fall due early.
    Clocks,
}

impl Scenario {
    /// The seeds from this one on run [`Scenario::Clocks`].
    pub(crate) const FIRST_CLOCKS_SEED: u64 = 9 * crate::logins::FIRST_SEED;

    /// The scenario that a seed runs instead of random faults, if any.
    pub(crate) fn draw(seed: u64, mutation: Option<Mutation>) -> Option<Self> {
        let odds = if crate::number("SIMULATION_SCENARIOS").is_some() {
            5
        } else {
            40
        };
        match (mutation, Random::new(seed, 70).below(odds)) {
            _ if seed >= Self::FIRST_CLOCKS_SEED => Some(Self::Clocks),
            _ if seed >= crate::logins::FIRST_SEED => None,
            _ if super::space::SEEDS.contains(&seed) => Some(Self::Space),
            _ if super::crashing_workers::SEEDS.contains(&seed) => Some(Self::CrashingWorkers),
            _ if super::interventions::SEEDS.contains(&seed) => Some(Self::Interventions),
            _ if super::gaps::SEEDS.contains(&seed) => Some(Self::Gaps),
            _ if super::lost_declaration::SEEDS.contains(&seed) => Some(Self::LostDeclaration),
            _ if super::lost_snapshots::SEEDS.contains(&seed) => Some(Self::LostSnapshots),
            _ if super::second_loss::SEEDS.contains(&seed) => Some(Self::SecondLoss),
            _ if super::bridges::streams::SEEDS.contains(&seed) => Some(Self::StreamShovel),
            _ if sickness::SEEDS.contains(&seed) => Some(Self::Sickness),
            (None, _) if crate::number("SIMULATION_FEATURES").is_some() => Some(Self::Features),
            (None, _) if crate::number("SIMULATION_LEASES").is_some() => Some(Self::MissedBinding),
            (None, drawn) if crate::number("SIMULATION_REDUNDANCY").is_some() => {
                Some(if drawn % 2 == 0 {
                    Self::Growth
                } else {
                    Self::Isolation
                })
            }
            (None, drawn) if drawn == 22 || crate::number("SIMULATION_DORMANCY").is_some() => {
                Some(Self::Dormancy)
            }
            (None, drawn) if drawn == 23 || crate::number("SIMULATION_COUNTS").is_some() => {
                Some(Self::Counts)
            }
            (
                Some(
                    Mutation::ForgetsDeferred | Mutation::NeverDefersAcks | Mutation::NeverFollows,
                ),
                _,
            ) => Some(Self::Counts),
            (Some(Mutation::NeverCompares), _) => Some(Self::Dormancy),
            (Some(Mutation::HidesZones | Mutation::NeverReconciles | Mutation::ForgetsWish), _)
            | (None, 20) => Some(Self::Growth),
            (Some(Mutation::TrustsOwnVerdict | Mutation::KeepsClients), _) | (None, 21) => {
                Some(Self::Isolation)
            }
            (Some(mutation), _) if mutation.needs_bridge() => Some(Self::Bridge),
            (None, drawn) if drawn >= 36 || crate::number("SIMULATION_BRIDGES").is_some() => {
                Some(Self::Bridge)
            }
            (Some(Mutation::ForgetsRetained), _) | (None, 0) => Some(Self::Absence),
            (Some(Mutation::NeverGivesUp), _) | (None, 1..4) => Some(Self::Loss),
            (Some(Mutation::NeverDefers | Mutation::ServesOutdated), _) | (None, 4) => {
                Some(Self::SickDisk)
            }
            (Some(mutation), _) if mutation.needs_features() => Some(Self::Features),
            (Some(Mutation::ConfirmsItself), _) | (None, 17) => Some(Self::DeposedLeader),
            (Some(Mutation::DoesNotFence), _) | (None, 18) => Some(Self::AbandonedMajority),
            (
                Some(
                    Mutation::KeepsLease
                    | Mutation::HidesGrants
                    | Mutation::AnswersExisting
                    | Mutation::NeverForwards,
                ),
                _,
            )
            | (None, 19) => Some(Self::MissedBinding),
            (None, 5..17) => Some(Self::Features),
            _ => None,
        }
    }

    pub(crate) fn run(
        self,
        seed: u64,
        mutation: Option<Mutation>,
        verbose: bool,
    ) -> Result<Summary, Violation> {
        if matches!(self, Self::Features) {
            return super::features::run(seed, mutation, verbose);
        }
        if matches!(self, Self::CrashingWorkers) {
            return super::crashing_workers::run(seed, mutation, verbose);
        }
        if matches!(self, Self::Interventions) {
            return super::interventions::run(seed, mutation, verbose);
        }
        if matches!(self, Self::Gaps) {
            return super::gaps::run(seed, mutation, verbose);
        }
        if matches!(self, Self::Clocks) {
            // The options of such high seeds would have clients of other protocols.
            return super::clocks::run(seed - Self::FIRST_CLOCKS_SEED, mutation, verbose);
        }
        let drawn = Options::draw(seed, None);
        let mut options = drawn.clone();
        // Three nodes without faults, and one publisher that builds a backlog until the scenario
        // ends.
        options.queues = vec![QueueOptions {
            deleted: false,
            letters: None,
            ..drawn.queues[0]
        }];
        options.nodes = 3;
        options.faults = Faults::default();
        options.panics = 0;
        options.faulty_ms = u32::MAX.into();
        (
            options.joins,
            options.founds_alone,
            options.forgets,
            options.recovers,
        ) = Default::default();
        (
            options.shrinks,
            options.loses_node,
            options.foreign_seed,
            options.workers,
        ) = Default::default();
        (
            options.consumers,
            options.getters,
            options.stream,
            options.amqp10,
            options.subscribers,
        ) = Default::default();
        options.publishers = 1;
        options.messages = u64::MAX;
        options.window = 20;
        options.burst = 4;
        options.body_max = 2_000;
        options.snapshot_log_bytes = drawn.snapshot_log_bytes.min(10_000);
        // An AMQP 1.0 consumer needs a limit other than 0.
        options.prefetch.push(10);
        options.reconciler.is_enabled = false;
        options.affinity = None;
        match self {
            Self::Growth => return super::redundancy::grow(options, seed, mutation, verbose),
            Self::LostDeclaration => {
                return super::lost_declaration::run(options, seed, mutation, verbose);
            }
            Self::LostSnapshots => {
                return super::lost_snapshots::run(options, &drawn, seed, mutation, verbose);
            }
            Self::SecondLoss => {
                return super::second_loss::run(options, &drawn, seed, mutation, verbose);
            }
            Self::Dormancy => {
                return super::dormancy::run(options, &drawn, seed, mutation, verbose);
            }
            Self::Space => return super::space::run(options, &drawn, seed, mutation, verbose),
            Self::Sickness => return sickness::run(options, &drawn, seed, mutation, verbose),
            Self::Counts => return super::counts::run(options, &drawn, seed, mutation, verbose),
            Self::Isolation => {
                return super::redundancy::isolate(options, &drawn, seed, mutation, verbose);
            }
            _ => {}
        }
        if matches!(self, Self::Bridge) {
            let mut world = World::with_options(
                Options {
                    publishers: 0,
                    ..options
                },
                seed,
                mutation,
                verbose,
            );
            return world.run_bridge().map(|()| world.summary);
        }
        if matches!(self, Self::StreamShovel) {
            let mut world = World::with_options(
                Options {
                    publishers: 0,
                    ..options
                },
                seed,
                mutation,
                verbose,
            );
            return world.run_stream_shovel().map(|()| world.summary);
        }
        if matches!(self, Self::MissedBinding) {
            let options = Options {
                nodes: drawn.nodes,
                publishers: 0,
                rebinds: false,
                ..options
            };
            let mut world = World::with_options(options, seed, mutation, verbose);
            return world.bind_in_absence();
        }
        if matches!(self, Self::DeposedLeader | Self::AbandonedMajority) {
            let mut world = World::with_options(
                Options {
                    nodes: 5,
                    publishers: 0,
                    ..options
                },
                seed,
                mutation,
                verbose,
            );
            let group = world.poll_from_outside()?;
            match self {
                Self::DeposedLeader => world.depose_unnoticed(),
                _ => world.abandon_majority(group),
            }?;
            return world.drain(&drawn).map(|()| world.summary);
        }
        let mut world = World::with_options(options, seed, mutation, verbose);
        world.options.stream = drawn.stream;
        if matches!(self, Self::Loss) {
            world = world.with_backups(seed);
        }
        world.say(|| format!("{self:?}: {:#?}", world.options));
        world.wait_until("a backlog exists", |world| {
            world.checker.confirmed >= 50 && world.is_whole()
        })?;
        let groups = Vec::from_iter(
            world
                .catalog_of(NodeId(1))
                .all_queues()
                .map(|queue| queue.group),
        );
        let group = *world.faults.pick(&groups);
        let id = NodeId(world.faults.from(1, 3));
        match self {
            Self::Absence => world.return_under_load(group, id, &drawn),

            Self::Loss => world.lose_entry(group, id, &drawn),
            Self::SickDisk => world.declare_beside_sick_disk(id, &drawn),
            _ => unreachable!("it has a run of its own"),
        }?;
        Ok(world.summary)
    }
}

impl World {
    fn return_under_load(
        &mut self,
        group: GroupId,
        id: NodeId,
        drawn: &Options,
    ) -> Result<(), Violation> {
        let generation = self.stored(id, group).generation;
        let other = node_after(id, 3);
        let restarts = self.faults.below(2) == 0;
        self.nodes.get_mut(&id).expect("a node").held = true;
        let killed = self.faults.below(2) == 0;
        self.crash(id, killed);
        // Without an absent member, the second snapshot would remove what the node lacks.
        for _ in 0..3 {
            if restarts && self.faults.below(2) == 0 {
                self.restart_all();
            }
            let confirmed = self.checker.confirmed;
            self.wait_until("the queue works", |world| {
                world.checker.confirmed > confirmed + world.options.window
            })?;
            let before = self.stored(other, group).snapshot_index;
            self.wait_until("a snapshot is taken", |world| {
                world.stored(other, group).snapshot_index > before
            })?;
        }
        self.nodes.get_mut(&id).expect("a node").held = false;
        self.after(0, Event::Start(id));
        let confirmed = self.checker.confirmed;
        self.wait_until("the node has caught up under load", |world| {
            let applied = |id| {
                Some(
                    world.nodes[&id]
                        .process
                        .as_ref()?
                        .replica(group)?
                        .core()
                        .status()
                        .applied_index,
                )
            };
            world.checker.confirmed > confirmed + 50 && applied(id) >= applied(other)
        })?;
        if self.stored(id, group).generation != generation {
            return Err(Violation(format!(
                "node {id} has missed a part of group {group}, and got all of it again"
            )));
        }
        self.summary.catch_ups += 1;
        self.options.prefetch = vec![50];
        self.drain(drawn)
    }

    fn lose_entry(&mut self, group: GroupId, id: NodeId, drawn: &Options) -> Result<(), Violation> {
        let mut holders = self.members.clone();
        if self.faults.below(2) == 0 {
            holders = vec![id];
            let process = self.nodes[&id]
                .process
                .as_ref()
                .expect("no node has failed");
            process.ask(Change::pin_queue(group, vec![id], id));
            self.after_step(id, Ok(()));
            self.wait_until("the queue has one replica", |world| {
                world
                    .members
                    .iter()
                    .all(|other| *other == id || world.stored(*other, group).removed)
            })?;
        }
        if self.faults.below(2) == 0 {
            self.seat(Purpose::Consume(0), drawn.amqp10);
            self.wait_until("a consumer holds messages", |world| {
                world.checker.delivered > 0
            })?;
        }
        let common = |world: &Self| {
            let machine = world
                .replicas(group)
                .next()
                .expect("no node has failed")
                .core()
                .machine();
            let mut entries = world.nodes[&id].store.intact_entries(group);
            for copies in holders
                .iter()
                .map(|id| world.nodes[id].store.intact_entries(group))
            {
                entries
                    .retain(|entry| machine.is_entry_live(entry.index) && copies.contains(entry));
            }
            (machine.stats().first_and_next_offset.is_some(), entries)
        };
        self.wait_until("all replicas have a live entry", |world| {
            !common(world).1.is_empty()
        })?;
        let (is_stream, entries) = common(self);
        let entry = self.faults.pick(&entries);
        let payload = &entry.data[ENTRY_HEADER_LEN..];
        let read = |location| published_at(payload, location);
        // The whole entry rots, or the same bytes of each copy. Or its headers do, and another byte
        // of a message in each.
        let mut lost = Vec::from_iter(publish_offsets_and_lens(payload));
        let how = self.faults.below(holders.len().min(2) as u64 + 1);
        let (at, len) = *self.faults.pick(&lost);
        let end = ENTRY_HEADER_LEN + (at + len) as usize;
        let run = end.saturating_sub(*self.faults.pick(&[1, 1, 100, 2_000, usize::MAX]))
            ..end + self.faults.below(60) as usize;
        let run = run.start..run.end.min(entry.data.len());
        let is_hit = |at: usize, len: usize| run.start < at + len && at < run.end;
        lost.retain(|(at, len)| {
            how == 0 || how == 1 && is_hit(ENTRY_HEADER_LEN + *at as usize, *len as usize)
        });
        let messages = lost.iter().copied().filter_map(read).collect();
        self.say(|| {
            format!(
                "entry {} of group {group} rots on {holders:?}: {messages:?}",
                entry.index
            )
        });
        // The checker cannot read the partial entry that may replace this one.
        self.checker
            .note_salvaged_entries(std::slice::from_ref(entry));
        self.checker.expect_salvage(Destroyed {
            group,
            is_stream,
            entries: 1,
            messages,
        });
        let mut is_in_snapshot = false;
        for id in holders {
            let state = self.stored(id, group);
            is_in_snapshot |= entry.index <= state.snapshot_index;
            let store = self.nodes[&id].store.memory();
            let key = EntryId::new(group, state.generation, entry.index);
            match how {
                0 => store.corrupt_record(RecordId::Entry(group, state.generation, entry.index)),
                1 => store.corrupt_range(key, run.clone()),
                _ => {
                    store.corrupt_range(key, 0..ENTRY_HEADER_LEN + BATCH_HEADER_LEN);
                    let damaged_at = end - id.get() as usize;
                    store.corrupt_range(key, damaged_at..damaged_at + 1);
                }
            }
        }
        // A client's first login may have come before its user existed.
        let connections = Vec::from_iter(self.seats.iter().map(|seat| seat.connection.max(1)));
        // A restart finds the damage, or a scrub, or a delivery.
        let restarts = self.faults.below(3) == 0;
        if restarts {
            self.restart_all();
        } else if self.faults.below(3) == 0 {
            self.scrub(id);
        }
        self.drain(drawn)?;

        let losses = self
            .replicas(group)
            .next()
            .expect("the queue is at rest")
            .core()
            .machine()
            .base()
            .losses;
        let missing = self.checker.missing();
        // Nobody knows how many messages an entry had that no machine has applied.
        let least = if restarts && !is_in_snapshot {
            0
        } else {
            missing
        };
        if losses.entries < missing.min(1)
            || !(least..=lost.len() as u64).contains(&losses.messages)
        {
            return Err(Violation(format!(
                "{missing} messages are missing, and the queue reports {losses:?}"
            )));
        }
        let mut seats = self
            .seats
            .iter()
            .zip(connections.into_iter().chain(std::iter::repeat(1)));
        if let Some((seat, _)) = seats.find(|(seat, before)| seat.connection > *before && !restarts)
        {
            return Err(Violation(format!(
                "a lost entry has interrupted {}",
                seat.client.describe()
            )));
        }
        self.summary.lost_entries += losses.entries;
        Ok(())
    }

    /// In one of three runs, the sick node leads the metadata.
    fn declare_beside_sick_disk(&mut self, sick: NodeId, drawn: &Options) -> Result<(), Violation> {
        let healthy = node_after(sick, 3);
        let client = self.nodes[&healthy]
            .process
            .as_ref()
            .expect("no node has failed")
            .client
            .clone();
        self.options.messages = self.checker.confirmed;
        self.sicken(
            sick,
            Illness {
                ailment: Ailment::Slow(SICK_US),
                until_us: u64::MAX,
            },
        );
        let mut declare = DeclareQueue {
            vhost: "/".into(),
            name: "reply".into(),
            durable: true,
            auto_delete: false,
            exclusive_owner: None,
            arguments: Table::new(),
            placement: Placement::replicated(vec![healthy], healthy),
        };
        let began_us = self.now_us;
        for _ in 0..3 {
            self.change(healthy, Change::DeclareQueue(declare.clone()))?;
            let queue = client
                .view()
                .queue("/", "reply")
                .expect("a node reads its writes");
            self.change(healthy, Change::DeleteQueue { group: queue.group })?;
        }
        if self.now_us >= began_us + SICK_US {
            return Err(Violation(format!(
                "declarations have waited for the disk of node {sick}"
            )));
        }
        let catalog = client.view().catalog();
        let lagging = client.view().lagging_peers();
        declare.placement = place_new_queue(
            &catalog,
            healthy,
            &[],
            &lagging,
            3,
            LeaderLocator::Balanced,
            &declare,
        );
        if matches!(declare.placement, Placement::Replicated { leader, .. } if leader == sick) {
            return Err(Violation(format!(
                "node {sick} lags, and is chosen to lead a new queue"
            )));
        }

        let applied = |world: &Self, id| {
            world.nodes[&id]
                .process
                .as_ref()
                .map(|it| it.metadata.core().status().applied_index)
        };
        let answered = applied(self, healthy);
        let at = self.seats.len();
        self.seat(Purpose::Publish, drawn.amqp10);
        self.seats[at].only_node = Some(sick);
        let is_closed = |world: &Self| {
            world.nodes[&sick]
                .process
                .as_ref()
                .is_some_and(|it| !it.accepts_clients())
        };
        self.wait_until(
            "a client of the sick node is served, or turned away",
            |world| world.seats[at].client.is_served() || is_closed(world),
        )?;
        // A node that is too far behind serves with what it has, and confirms no route.
        let has_given_up = self.nodes[&sick]
            .process
            .as_ref()
            .is_some_and(|it| it.client.view().is_serving_stale_catalog());
        if self.seats[at].client.is_served() && applied(self, sick) < answered && !has_given_up {
            return Err(Violation(format!(
                "node {sick} serves a client without the changes that were answered"
            )));
        }
        self.nodes.get_mut(&sick).expect("a node").illness = None;
        self.options.prefetch = vec![50];
        self.drain(drawn)
    }

    fn bind_in_absence(&mut self) -> Result<Summary, Violation> {
        let nodes = self.options.nodes;
        self.wait_until("the nodes are ready", |world| {
            world.ready_nodes().len() as u64 == nodes
        })?;
        let absent = NodeId(self.faults.from(1, nodes));
        let other = node_after(absent, nodes);
        self.options.subscribers = vec![Subscriber::to_everything(); 2];
        let join = |world: &mut Self, purpose, id| {
            let at = world.seats.len();
            world.seat(purpose, false);
            world.seats[at].only_node = Some(id);
            world.wait_until("a client has declared everything", |world| {
                world.seats[at].client.is_served()
            })
        };
        join(self, Purpose::Route, absent)?;
        if self.faults.below(2) == 0 {
            join(self, Purpose::Subscribe(0), other)?;
        }
        // The publisher pauses, or its window would be full before the binding exists.
        self.seats[0].client.draining = true;
        let for_us = self.faults.from(500_000, 14_000_000);
        let links = |id| [(absent, id), (id, absent)];
        let all = node_ids(nodes)
            .filter(|id| *id != absent)
            .flat_map(links)
            .collect();
        let fault = self.faults.below(6);
        match fault {
            0 => {
                self.nodes.get_mut(&absent).expect("a node").frozen_until_us = self.now_us + for_us
            }
            1 => self.block_for(all, for_us),
            2 => self.block_for(links(other).into(), for_us),
            3 => self.reject_for(all, for_us),
            4 => self.reject_for(links(other).into(), for_us),
            _ => {
                let mut pairs = Vec::from_iter(self.links.keys().copied());
                pairs.retain(|(from, to)| from != to && self.faults.below(5) < 2);
                self.block_for(pairs, for_us);
            }
        }
        let end_us = self.now_us + for_us;
        // The nodes may have noticed the fault before the first declaration.
        let pause_ms = *self.faults.pick(&[0, 1_500]);
        self.pass(pause_ms)?;
        if matches!(fault, 2 | 4) && pause_ms > 0 && for_us > 10_000_000 {
            self.check_detour(other)?;
        }
        if self.faults.below(2) == 0 {
            // Others have asked for the same before, and nobody has answered them.
            self.options.subscribers[1]
                .changes(1, other)
                .for_each(|change| self.ask(other, change));
            self.pass(100)?;
        }
        join(self, Purpose::Subscribe(1), other)?;
        self.seats[0].client.draining = false;
        self.options.messages = 10;
        self.options.faulty_ms = end_us.max(self.now_us) / 1_000 + 1_000;
        self.at(1_000 * self.options.faulty_ms, Event::Heal);
        self.run()
    }

    /// Checks that a node which has lost one peer link need not wait for that peer's lease at every
    /// barrier.
    fn check_detour(&mut self, id: NodeId) -> Result<(), Violation> {
        // A full mailbox or peer link can lose one attempt.
        for _ in 0..5 {
            let answer = self.nodes[&id]
                .process
                .as_ref()
                .expect("no node has failed")
                .client
                .request_routing_barrier();
            self.after_step(id, Ok(()));
            let began_ms = self.now_ms();
            self.wait_until("a barrier has ended", |_| !answer.is_empty())?;
            if self.now_ms() < began_ms + 250 {
                return Ok(());
            }
        }
        Err(Violation(format!(
            "the barriers of node {id} wait for a peer that other nodes reach"
        )))
    }

    /// Lets a client on node 5 poll an empty queue, which node 1 leads with replicas on nodes 2
    /// and 3.
    fn poll_from_outside(&mut self) -> Result<GroupId, Violation> {
        self.wait_until("the nodes are ready", |world| {
            world.ready_nodes().len() == 5
        })?;
        self.seat(Purpose::Get(0), false);
        self.seats[0].only_node = Some(NodeId(5));
        self.wait_until("the queue exists", |world| {
            world.catalog_of(NodeId(5)).all_queues().next().is_some()
        })?;
        let group = self
            .catalog_of(NodeId(5))
            .all_queues()
            .next()
            .expect("it was declared")
            .group;
        self.change(
            NodeId(5),
            Change::pin_queue(group, node_ids(3).collect(), NodeId(1)),
        )?;
        self.wait_until("the queue has moved", |world| {
            world.replicas(group).count() == 3 && world.is_spread(3)
        })?;
        self.pass(1_000).map(|()| group)
    }

    fn depose_unnoticed(&mut self) -> Result<(), Violation> {
        // Node 1 still hears node 3, and so a majority. If node 2 is elected, neither it nor node 5
        // is told.
        self.block_for(
            links_between(&[(1, 2), (1, 3), (2, 1), (2, 5), (3, 5)]),
            4_000_000,
        );
        self.pass(4_000)
    }

    fn abandon_majority(&mut self, group: GroupId) -> Result<(), Violation> {
        self.options.shrinks = true;
        // Nodes 2 and 3 reach the survivor first. Unless that leads the metadata, they do not know
        // of the recovery then.
        for (other, for_us) in [(1, 10_000_000), (4, 13_000_000), (5, 13_000_000)] {
            self.block_for(
                links_between(&[(2, other), (3, other), (other, 2), (other, 3)]),
                for_us,
            );
        }
        self.ask(
            NodeId(1),
            Change::ForceQueueRecovery {
                group,
                survivors: vec![NodeId(1)],
                known_epoch: 0,
            },
        );
        for _ in 0..2 {
            self.pass(3_000)?;
            for id in [2, 3].map(NodeId) {
                self.crash(id, true);
            }
        }
        self.pass(7_000)
    }

    /// Makes a change through a node, and waits for the answer.
    pub(super) fn change(&mut self, id: NodeId, change: Change) -> Result<(), Violation> {
        let answer = self.nodes[&id]
            .process
            .as_ref()
            .expect("no node has failed")
            .client
            .submit_with_receiver(change);
        self.after_step(id, Ok(()));
        self.wait_until("a change is answered", |_| !answer.is_empty())
    }

    /// Adds the seed's consumers, lets them meet the fault, and ends like any other run.
    pub(super) fn drain(&mut self, drawn: &Options) -> Result<(), Violation> {
        let options = &mut self.options;
        options.consumers = drawn.consumers;
        options.getters = drawn.getters;
        options.amqp10 = drawn.amqp10;
        options.publishers = 0;
        options.messages = 100;
        options.faulty_ms = self.now_us / 1_000 + 2_000;
        self.seat_clients();
        self.at(1_000 * self.options.faulty_ms, Event::Heal);
        self.run().map(drop)
    }

    fn restart_all(&mut self) {
        self.members
            .clone()
            .into_iter()
            .for_each(|id| self.crash(id, true));
    }

    pub(super) fn stored(&self, id: NodeId, group: GroupId) -> ReplicaState {
        self.nodes[&id]
            .store
            .memory()
            .replica_state(group)
            .expect("no state is damaged")
            .unwrap_or_default()
    }

    pub(super) fn wait_until(
        &mut self,
        what: &str,
        is_done: impl Fn(&Self) -> bool,
    ) -> Result<(), Violation> {
        let until_us = self.now_us + STEP_US;
        while !is_done(self) {
            self.advance()?;
            if self.now_us > until_us {
                return Err(Violation(format!("waited in vain until {what}")));
            }
        }
        self.say(|| what.into());
        Ok(())
    }
}
