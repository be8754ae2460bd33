//! Migrations: the production driver and metadata machine, on two nodes that freeze and crash between any two steps. The
//! source, its clients and the movers are models; the movers' own core runs in the cluster's simulation.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use warren_bridge::migration::driver::{Driver, Mover, QueueSurvey, Step, Survey};
use warren_core::metadata::migration::{Account, Migration, Stage, Switch};
use warren_core::metadata::{Change, Effect, MetadataMachine, Outcome, Request, SetPermissions};
use warren_proto::machine::{Machine as _, Meta};
use warren_proto::version;

use crate::random::Random;

const SEEDS: u64 = 300;
/// Each once found a bug.
const KEPT: [u64; 2] = [426, 2135];
const VHOST: &str = "v";
const TICK_MS: u64 = 100;
/// Faults and the operator's aborts end at the first time, and the run at the second.
const FAULTY_MS: u64 = 60_000;
const END_MS: u64 = 180_000;
/// How long the source takes to notice that a mover is frozen.
const HEARTBEAT_TIMEOUT_MS: u64 = 20_000;
/// The messages of this queue expire into the next one.
const RETRY: usize = 0;
/// Each user has one client, which stays connected to the source as long as it can.
const USERS: [&str; 2] = ["one", "two"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// The metadata take the steps of a driver whose record is outdated.
    Unfenced,
    /// A driver that was frozen leaves its late step at the source as it is.
    NeverAmends,
    /// Once the vhost is open, frozen movers are listed neither as connections nor as consumers.
    HidesMovers,
    /// The same from the switch on.
    HidesConsumers,
    /// Clients keep their connections when they lose their permissions.
    NeverCloses,
    /// Unlocking puts no permission back.
    NeverUnlocks,
}

#[derive(Default)]
struct Queue {
    /// The source's messages. Each is the time of its publish and a serial number.
    ready: VecDeque<(u64, u64)>,
    /// What the running mover holds, and how many messages it has moved.
    mover: Option<(Vec<(u64, u64)>, u64)>,
    /// What frozen movers hold, and until when.
    frozen: Vec<(Vec<(u64, u64)>, u64)>,
    /// The serial numbers that this cluster has.
    here: Vec<u64>,
}

#[derive(Default)]
struct Node {
    driver: Driver,
    steps: VecDeque<Step>,
    frozen_until_ms: u64,
}

struct World {
    bug: Option<Bug>,
    random: Random,
    now_ms: u64,
    metadata: MetadataMachine,
    index: u64,
    queues: Vec<Queue>,
    permitted: BTreeSet<String>,
    connected: BTreeSet<String>,
    /// The number of messages that the source has confirmed, and that number when their move began.
    confirmed: u64,
    backlog: u64,
}

impl Queue {
    fn requeue(&mut self, held: Vec<(u64, u64)>) {
        held.into_iter().rev().for_each(|message| self.ready.push_front(message));
    }
}

impl World {
    fn record(&self) -> Migration {
        self.metadata.catalog().migration(VHOST).cloned().unwrap_or_default()
    }

    /// Returns whether the change was made.
    fn apply(&mut self, change: &Change) -> bool {
        self.index += 1;
        let (meta, mut effects) =
            (Meta { index: self.index, term: 1, time_ms: 1, version: version::LATEST }, Vec::new());
        self.metadata.apply(&meta, &change.encode(Request { node: 1, incarnation: 1, id: self.index }), &mut effects);
        matches!(effects.last(), Some(Effect::Answer { outcome: Outcome::Done, .. }))
    }

    fn is_faulty(&mut self, per_10_000: u64) -> bool {
        self.now_ms < FAULTY_MS && self.random.chance(per_10_000)
    }

    fn publish(&mut self) {
        let at = self.random.below(self.queues.len() as u64) as usize;
        self.queues[at].ready.push_back((self.now_ms, self.confirmed));
        self.confirmed += 1;
    }

    fn run_source(&mut self, record: &Migration) {
        self.connected.extend(self.permitted.iter().cloned());
        if !self.connected.is_empty() {
            self.publish();
        }
        while let Some(message) = self.queues[RETRY].ready.pop_front_if(|(at_ms, _)| self.now_ms >= *at_ms + 15_000) {
            self.queues[RETRY + 1].ready.push_back(message);
        }
        for at in 0..self.queues.len() {
            let is_wanted = record.switch.queues.get(&at.to_string()).is_some_and(|account| account.has_mover);
            let (freezes, dies, works) = (self.is_faulty(60), self.is_faulty(60), self.random.chance(7_000));
            let queue = &mut self.queues[at];
            if queue.frozen.first().is_some_and(|(_, until_ms)| *until_ms <= self.now_ms) {
                let (held, _) = queue.frozen.remove(0);
                queue.requeue(held);
            }
            match queue.mover.take() {
                Some((held, _)) if freezes => queue.frozen.push((held, self.now_ms + HEARTBEAT_TIMEOUT_MS)),
                Some((held, _)) if dies || !is_wanted => queue.requeue(held),
                Some((held, moved)) if works => {
                    queue.here.extend(held.iter().map(|(_, serial)| serial));
                    queue.mover =
                        Some((queue.ready.drain(..queue.ready.len().min(10)).collect(), moved + held.len() as u64));
                }
                mover => queue.mover = mover.or_else(|| is_wanted.then(Default::default)),
            }
        }
    }

    fn operate(&mut self, record: &Migration, gives_up: bool) {
        let next = match record.stage {
            Stage::Relaying if self.random.chance(1_000) => {
                let account = |at| Account { is_timed: at == RETRY, had_consumers: at % 2 == 1, ..Account::default() };
                let queues = (0..self.queues.len()).map(|at| (at.to_string(), account(at))).collect();
                let switch = Switch { began_ms: self.now_ms, pause_ms_max: 8_000, queues, ..Switch::default() };
                Migration { switch, ..record.at(Stage::Locking) }
            }
            Stage::Locking if self.is_faulty(400) => record.at(Stage::Unlocking { is_aborted: true }),
            Stage::Aborted if !gives_up => Migration { switch: Switch::default(), ..record.at(Stage::Copying) },
            _ => return,
        };
        assert!(self.apply(&next.store(&VHOST.into())));
    }

    /// The source has no statistics, so only its connections tell of unacknowledged messages.
    fn survey(&self) -> Survey {
        let hides = self.bug == Some(Bug::HidesConsumers)
            || (self.bug == Some(Bug::HidesMovers) && self.record().stage.is_open());
        let consumers = |queue: &Queue| usize::from(queue.mover.is_some()) + if hides { 0 } else { queue.frozen.len() };
        let movers: usize = self.queues.iter().map(consumers).sum();
        let queue = |queue: &Queue| QueueSurvey {
            ready: Some(queue.ready.len() as u64),
            consumers: consumers(queue) as u64,
            is_here: true,
            moved: queue.here.len() as u64,
            mover: queue
                .mover
                .as_ref()
                .filter(|(held, _)| held.is_empty())
                .map_or(Mover::Busy, |(_, moved)| Mover::Confirmed(*moved)),
            ..QueueSurvey::default()
        };
        let permission = |user: &String| {
            let (configure, write, read) = Default::default();
            SetPermissions { user: user.as_str().into(), vhost: VHOST.into(), configure, write, read }
        };
        Survey {
            permissions: self.permitted.iter().map(permission).collect(),
            clients: self.connected.iter().cloned().collect(),
            own: vec![String::new(); 1 + movers],
            queues: self
                .queues
                .iter()
                .enumerate()
                .map(|(at, one)| (at.to_string(), queue(one)))
                .collect::<BTreeMap<_, _>>(),
            ..Survey::default()
        }
    }

    /// Returns whether the step has succeeded.
    fn perform(&mut self, step: &Step) -> bool {
        match step {
            Step::Store(next) | Step::Copy(next) => {
                let revision = if self.bug == Some(Bug::Unfenced) { self.record().revision } else { next.revision };
                let next = Migration { revision, ..Migration::clone(next) };
                // A copy may delete any queue, to declare it anew.
                if matches!(step, Step::Copy(_)) && self.apply(&next.fence(&VHOST.into(), Change::NoOp)) {
                    self.queues.iter_mut().for_each(|queue| queue.here.clear());
                    self.backlog = self.confirmed;
                }
                return self.apply(&next.store(&VHOST.into()));
            }
            Step::SetAccess { permissions, is_locked: true } => {
                self.permitted.retain(|user| permissions.iter().all(|set| *set.user != *user))
            }
            Step::SetAccess { .. } if self.bug == Some(Bug::NeverUnlocks) => {}
            Step::SetAccess { permissions, .. } => {
                self.permitted.extend(permissions.iter().map(|set| set.user.to_string()))
            }
            Step::Close(_) if self.bug == Some(Bug::NeverCloses) => {}
            Step::Close(names) => self.connected.retain(|name| !names.contains(name)),
            Step::Remove(_) => unreachable!("the source has no bridges"),
        }
        let amended = Driver::amend(step, &self.record()).filter(|_| self.bug != Some(Bug::NeverAmends));
        amended.is_none_or(|amended| self.perform(&amended))
    }

    fn run_node(&mut self, node: &mut Node, leads: bool) {
        let (record, now_ms) = (self.record(), self.now_ms);
        if self.is_faulty(if node.steps.is_empty() { 20 } else { 1_500 }) {
            node.frozen_until_ms = now_ms + self.random.below(30_000);
        } else if self.is_faulty(100) || (!leads && node.steps.is_empty()) {
            *node = Node::default();
        } else if let Some(step) = node.steps.pop_front() {
            if self.is_faulty(1_000) || !self.perform(&step) {
                node.steps.clear();
                node.driver.on_failure("a step has failed".to_owned());
            }
        } else if node.driver.begin(&record, now_ms).is_some_and(|deadline_ms| deadline_ms <= now_ms) {
            node.steps.push_back(node.driver.on_deadline(&record, now_ms));
        } else if Driver::is_needed(record.stage) {
            node.steps = node.driver.decide(&record, &self.survey(), now_ms).into();
        }
    }

    fn check(&self, before: Stage, record: &Migration) -> Result<(), String> {
        if before.has_moved() && !record.stage.has_moved() {
            return Err(format!("the stage has gone back to {:?}", record.stage));
        }
        if record.stage.is_relayed() && self.permitted.len() < USERS.len() {
            return Err("a relayed client is locked out".to_owned());
        }
        if !before.is_open() && record.stage.is_open() {
            // The retry queue's target gets old messages at any time.
            for (at, queue) in self.queues.iter().enumerate().skip(RETRY + 2) {
                let mut left = queue.frozen.iter().chain(&queue.mover).flat_map(|(held, _)| held).chain(&queue.ready);
                if left.any(|(_, serial)| *serial < self.backlog) && !record.switch.queues[&at.to_string()].is_overtaken
                {
                    return Err(format!("queue {at} has opened before its backlog, and the account does not say so"));
                }
            }
        }
        Ok(())
    }
}

/// Returns the last stage.
fn simulate(seed: u64, bug: Option<Bug>) -> Result<Stage, String> {
    let mut random = Random::new(seed, 0);
    // One seed in ten has more queues than there may be movers.
    let (queues, gives_up) = (if random.chance(1_000) { 80 } else { 5 }, random.chance(5_000));
    let (queues, permitted) = ((0..queues).map(|_| Queue::default()).collect(), USERS.map(str::to_owned).into());
    let (now_ms, metadata, index, connected, confirmed, backlog) = Default::default();
    let mut world = World { bug, random, now_ms, metadata, index, queues, permitted, connected, confirmed, backlog };
    (0..world.random.below(1_000)).for_each(|_| world.publish());
    assert!(world.apply(&Migration::default().store(&VHOST.into())));
    let (mut nodes, mut leader) = (<[Node; 2]>::default(), 0);
    for now_ms in (0..END_MS).step_by(TICK_MS as usize) {
        world.now_ms = now_ms;
        let record = world.record();
        world.run_source(&record);
        world.operate(&record, gives_up);
        if nodes[leader].frozen_until_ms > now_ms || world.is_faulty(50) {
            leader = 1 - leader;
        }
        for (at, node) in nodes.iter_mut().enumerate().filter(|(_, node)| node.frozen_until_ms <= now_ms) {
            world.run_node(node, at == leader);
        }
        world.check(record.stage, &world.record())?;
    }
    let moved: BTreeSet<&u64> = world.queues.iter().flat_map(|queue| &queue.here).collect();
    match world.record().stage {
        Stage::Aborted if moved.is_empty() => Ok(Stage::Aborted),
        Stage::Done if moved.len() as u64 == world.confirmed => Ok(Stage::Done),
        stage => Err(format!("it is {stage:?}, and {} of {} messages have moved", moved.len(), world.confirmed)),
    }
}

#[test]
fn a_migration_moves_every_message_or_leaves_the_source_as_it_was() {
    let first = crate::number("SIMULATION_FIRST").unwrap_or(1);
    let seeds = first..first + crate::number("SIMULATION_SEEDS").unwrap_or(SEEDS);
    let ends: Vec<Stage> = seeds
        .chain(KEPT)
        .map(|seed| simulate(seed, None).unwrap_or_else(|violation| panic!("seed {seed}: {violation}")))
        .collect();
    assert!(ends.contains(&Stage::Done) && ends.contains(&Stage::Aborted));
}

#[test]
fn every_bug_injected_into_a_migration_is_caught() {
    for bug in
        [Bug::Unfenced, Bug::NeverAmends, Bug::HidesMovers, Bug::HidesConsumers, Bug::NeverCloses, Bug::NeverUnlocks]
    {
        let caught = (1..=crate::CAUGHT_WITHIN).find_map(|seed| Some((seed, simulate(seed, Some(bug)).err()?)));
        let (seed, violation) = caught.unwrap_or_else(|| panic!("{bug:?} is not caught"));
        println!("{bug:?}: caught by seed {seed}: {violation}");
    }
}
