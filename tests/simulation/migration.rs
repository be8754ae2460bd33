//! Migrations: the production driver and metadata machine, on two nodes that freeze and crash
//! between any two steps. The source, its clients and the copiers are models.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use warren_machines::metadata::migration::{
    CopiedMessages, Migration, QueueTransfer, Stage, SwitchAttempt, TransferMode,
};
use warren_machines::metadata::{
    Change, Effect, MetadataMachine, Outcome, RequestId, SetPermissions,
};
use warren_migration::driver::{
    CopierProgress, CopyRequest, Driver, QueueCopyProgress, SourceQueueStatus, SourceState, Step,
    needs_shovel,
};
use warren_proto::NodeId;
use warren_proto::machine::{Machine as _, Meta};
use warren_proto::version;

use crate::random::Random;

const SEEDS: u64 = 300;
const VHOST: &str = "v";
const TICK_MS: u64 = 100;
/// Faults and the operator's aborts end at the first time, and the run at the second.
const FAULTY_MS: u64 = 60_000;
const END_MS: u64 = 200_000;
/// The messages of the first queue expire into the second. The third follows by a shovel. The
/// source feeds the fourth.
const RETRY: usize = 0;
const FOLLOWED: usize = 2;
const FED: usize = 3;
const QUEUES: usize = 6;
/// Each user has one client, which stays connected to the source as long as it can.
const USERS: [&str; 2] = ["one", "two"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// The metadata take the steps of a driver whose record is outdated.
    Unfenced,
    /// A driver that was frozen leaves its late step at the source as it is.
    NeverAmends,
    /// A client that is being closed is not counted among the consumers.
    HidesConsumers,
    /// A queue that is down looks empty.
    HidesDownQueues,
    /// A copier counts a message as confirmed as soon as it has it, and so does its queue.
    ConfirmsEarly,
    /// A copier acknowledges the first messages that it has, whichever they are.
    AcknowledgesAny,
    /// Clients keep their connections when they lose their permissions.
    NeverCloses,
    /// Unlocking puts no permission back.
    NeverUnlocks,
    /// The copies stay when a switch is undone.
    KeepsCopies,
}

/// The time of its publish, and a serial number.
type Message = (u64, u64);

#[derive(Default)]
struct Queue {
    ready: VecDeque<Message>,
    /// What a client holds. If that is disconnected, until when.
    unacked: (Vec<Message>, u64),
    down_until_ms: u64,
    /// The serial numbers that this cluster has.
    here: Vec<u64>,
}

#[derive(Default)]
struct Copier {
    began_ms: u64,
    copies: bool,
    /// For each queue: what it holds, and how far it has come.
    queues: BTreeMap<usize, (Vec<Message>, QueueCopyProgress)>,
    has_failed: bool,
}

#[derive(Default)]
struct Node {
    driver: Driver,
    steps: VecDeque<Step>,
    /// That of the record from which the steps were decided.
    revision: u64,
    frozen_until_ms: u64,
}

struct World {
    bug: Option<Bug>,
    random: Random,
    now_ms: u64,
    is_calm: bool,
    metadata: MetadataMachine,
    index: u64,
    queues: Vec<Queue>,
    /// By node.
    copiers: [Option<Copier>; 2],
    permitted: BTreeSet<String>,
    connected: BTreeSet<String>,
    /// The number of messages that the source has confirmed.
    confirmed: u64,
}

impl Queue {
    fn requeue(&mut self, held: Vec<Message>) {
        self.ready.extend(held);
        self.ready.make_contiguous().sort_unstable();
    }
}

impl Copier {
    fn fail(&mut self, queues: &mut [Queue]) {
        self.queues
            .iter_mut()
            .for_each(|(at, (held, _))| queues[*at].requeue(std::mem::take(held)));
        self.has_failed = true;
    }
}

fn mark(messages: &[Message]) -> u64 {
    messages.iter().fold(0, |sum, (_, serial)| {
        sum.wrapping_add(Random::new(*serial, 0).below(u64::MAX))
    })
}

impl World {
    fn record(&self) -> Migration {
        self.metadata
            .catalog()
            .migration(VHOST)
            .cloned()
            .unwrap_or_default()
    }

    /// Returns whether the change was made.
    fn apply(&mut self, change: &Change) -> bool {
        self.index += 1;
        let meta = Meta {
            index: self.index,
            term: 1,
            timestamp_ms: 1,
            version: version::LATEST,
        };
        let mut effects = Vec::new();
        self.metadata.apply(
            &meta,
            &change.encode(RequestId {
                node: NodeId(1),
                incarnation: 1,
                id: self.index,
            }),
            &mut effects,
        );
        matches!(
            effects.last(),
            Some(Effect::Reply {
                outcome: Outcome::Done,
                ..
            })
        )
    }

    fn is_faulty(&mut self, per_10_000: u64) -> bool {
        self.now_ms < FAULTY_MS && !self.is_calm && self.random.chance(per_10_000)
    }

    fn publish(&mut self, at: usize) {
        self.queues[at]
            .ready
            .push_back((self.now_ms, self.confirmed));
        self.confirmed += 1;
    }

    fn run_source(&mut self) {
        self.connected.extend(self.permitted.iter().cloned());
        let at = self.random.below(QUEUES as u64) as usize;
        let now_ms = self.now_ms;
        if at == FED || !self.connected.is_empty() {
            self.publish(at);
        }
        while let Some(message) = self.queues[RETRY]
            .ready
            .pop_front_if(|(at_ms, _)| now_ms >= *at_ms + 15_000)
        {
            self.queues[RETRY + 1].ready.push_back(message);
        }
        if self.is_faulty(30) {
            self.queues[at].down_until_ms = now_ms + self.random.below(10_000);
            let holders = self
                .copiers
                .iter_mut()
                .flatten()
                .filter(|copier| copier.queues.contains_key(&at));
            holders.for_each(|copier| copier.fail(&mut self.queues));
        }
        let last = &mut self.queues[QUEUES - 1];
        if !self.connected.is_empty() {
            last.unacked
                .0
                .extend(last.ready.pop_front_if(|_| last.unacked.0.len() < 3));
            last.unacked.1 = now_ms + self.random.below(3_000);
        } else if last.unacked.1 <= now_ms {
            let held = std::mem::take(&mut last.unacked.0);
            last.requeue(held);
        }
    }

    fn run_copier(&mut self, node: usize) {
        let fails = self.is_faulty(100);
        let is_early = self.bug == Some(Bug::ConfirmsEarly);
        let Some(copier) = self.copiers[node]
            .as_mut()
            .filter(|copier| !copier.has_failed)
        else {
            return;
        };
        for (at, (held, copying)) in &mut copier.queues {
            let queue = &mut self.queues[*at];
            let stored = copying.confirmed.count as usize;
            if self.random.chance(5_000) {
                queue.here.extend(
                    held[stored..]
                        .iter()
                        .filter(|_| copier.copies)
                        .map(|(_, serial)| serial),
                );
                copying.confirmed = CopiedMessages {
                    count: held.len() as u64,
                    mark: mark(held),
                };
            }
            let count = queue.ready.len().min(self.random.from(1, 30) as usize);
            held.extend(queue.ready.drain(..count));
            (copying.received_count, copying.idle_for_ms) = (
                held.len() as u64,
                if count > 0 {
                    0
                } else {
                    copying.idle_for_ms + TICK_MS
                },
            );
        }
        if fails && !is_early {
            copier.fail(&mut self.queues);
        }
    }

    fn end_copier(&mut self, node: usize) {
        self.copiers[node]
            .take()
            .iter_mut()
            .for_each(|copier| copier.fail(&mut self.queues));
    }

    fn operate(&mut self, record: &Migration, gives_up: bool) {
        let next = match record.stage {
            Stage::Relaying if self.random.chance(1_000) => {
                let ways = [
                    (FOLLOWED, TransferMode::Followed),
                    (FED, TransferMode::Collected),
                ];
                let queues = ways
                    .map(|(at, way)| {
                        (
                            at.to_string(),
                            QueueTransfer {
                                way,
                                ..QueueTransfer::default()
                            },
                        )
                    })
                    .into();
                let pause_ms_max = if self.is_faulty(3_000) { 3_000 } else { 30_000 };
                let switch = SwitchAttempt {
                    began_ms: self.now_ms,
                    pause_ms_max,
                    queues,
                    ..SwitchAttempt::default()
                };
                Migration {
                    switch,
                    ..record.with_stage(Stage::Locking)
                }
            }
            Stage::Locking | Stage::Moving if self.is_faulty(100) => {
                record.with_stage(Stage::Unlocking { is_aborted: true })
            }
            Stage::Aborted if !gives_up => Migration {
                switch: SwitchAttempt::default(),
                ..record.with_stage(Stage::Copying)
            },
            _ => return,
        };
        assert!(self.apply(&next.into_set_change(&VHOST.into())));
    }

    fn survey(&self, node: usize) -> SourceState {
        let is_early = self.bug == Some(Bug::ConfirmsEarly);
        let running = || {
            self.copiers
                .iter()
                .flatten()
                .filter(|copier| !copier.has_failed)
        };
        let queue = |(at, queue): (usize, &Queue)| {
            let is_down = queue.down_until_ms > self.now_ms;
            let held = || running().filter_map(|copier| copier.queues.get(&at));
            let has_client = !queue.unacked.0.is_empty() && self.bug != Some(Bug::HidesConsumers);
            let ready = queue.ready.len();
            let hidden = queue.unacked.0.len() + held().map(|(held, _)| held.len()).sum::<usize>();
            let surveyed = SourceQueueStatus {
                copy_request: CopyRequest {
                    queue: at.to_string(),
                    ready_count: if is_down { 0 } else { ready as u64 },
                    ..CopyRequest::default()
                },
                total_message_count: (ready + hidden) as u64,
                is_down: is_down && self.bug != Some(Bug::HidesDownQueues),
                consumer_count: held().count() as u64 + u64::from(has_client),
                copied_count: if is_early {
                    u64::MAX
                } else {
                    queue.here.len() as u64
                },
            };
            (at.to_string(), surveyed)
        };
        let permission = |user: &String| {
            let (configure, write, read) = Default::default();
            SetPermissions {
                user: user.as_str().into(),
                vhost: VHOST.into(),
                configure,
                write,
                read,
            }
        };
        let holding = self.copiers[node].as_ref().map(|copier| {
            let told = |held: &[Message], copying: &QueueCopyProgress| {
                if is_early {
                    QueueCopyProgress {
                        confirmed: CopiedMessages {
                            count: held.len() as u64,
                            mark: mark(held),
                        },
                        ..*copying
                    }
                } else {
                    *copying
                }
            };
            let queues = copier
                .queues
                .iter()
                .map(|(at, (held, copying))| (at.to_string(), told(held, copying)))
                .collect();
            CopierProgress {
                queues,
                failure: copier.has_failed.then(String::new),
            }
        });
        let copiers = (0..2).filter(|node| {
            self.copiers[*node]
                .as_ref()
                .is_some_and(|copier| !copier.has_failed)
        });
        SourceState {
            permissions: self.permitted.iter().map(permission).collect(),
            client_connections: self.connected.iter().cloned().collect(),
            own_connections: copiers
                .map(|node| node.to_string())
                .chain([String::new()])
                .collect(),
            copier_progress: holding.map(|holding| [holding.clone(), holding]),
            queues: self.queues.iter().enumerate().map(queue).collect(),
            ..SourceState::default()
        }
    }

    /// Returns whether the step has succeeded.
    fn perform(&mut self, node: usize, step: &Step) -> bool {
        match step {
            Step::StoreRecord(next)
            | Step::CopyDefinitions(next)
            | Step::DeleteCopiedMessages(next)
            | Step::CreateShovels(next) => {
                let revision = if self.bug == Some(Bug::Unfenced) {
                    self.record().revision
                } else {
                    next.revision
                };
                let next = Migration {
                    revision,
                    ..Migration::clone(next)
                };
                let clears = matches!(step, Step::DeleteCopiedMessages(_))
                    && self.bug != Some(Bug::KeepsCopies);
                if clears && self.apply(&next.fence_change(&VHOST.into(), Change::NoOp)) {
                    self.queues.iter_mut().for_each(|queue| queue.here.clear());
                    // Their queues are gone.
                    self.copiers
                        .iter_mut()
                        .flatten()
                        .for_each(|copier| copier.copies = false);
                }
                return self.apply(&next.into_set_change(&VHOST.into()));
            }
            Step::SetAccess {
                permissions,
                is_locked: true,
            } => self
                .permitted
                .retain(|user| permissions.iter().all(|set| *set.user != *user)),
            Step::SetAccess { .. } if self.bug == Some(Bug::NeverUnlocks) => {}
            Step::SetAccess { permissions, .. } => self
                .permitted
                .extend(permissions.iter().map(|set| set.user.to_string())),
            Step::CloseConnections(names) => {
                self.connected
                    .retain(|name| !names.contains(name) || self.bug == Some(Bug::NeverCloses));
                for other in names.iter().filter_map(|name| name.parse::<usize>().ok()) {
                    self.copiers[other]
                        .iter_mut()
                        .for_each(|copier| copier.fail(&mut self.queues));
                }
            }
            Step::CopyMessages(takes) => {
                let Migration { stage, switch, .. } = self.record();
                let new = || Copier {
                    began_ms: switch.began_ms,
                    copies: stage == Stage::Moving,
                    ..Copier::default()
                };
                let copier = self.copiers[node].get_or_insert_with(new);
                for at in takes
                    .iter()
                    .map(|take| take.queue.parse().expect("a number"))
                {
                    copier.queues.entry(at).or_default().1.consumer_count = 1;
                }
            }
            Step::AckCopiedMessages(originals) => {
                for (name, copied) in originals {
                    let of_queue = self.copiers[node]
                        .as_mut()
                        .and_then(|it| it.queues.get_mut(&name.parse().ok()?));
                    let Some((held, _)) =
                        of_queue.filter(|(held, _)| held.len() as u64 >= copied.count)
                    else {
                        continue;
                    };
                    if mark(&held[..copied.count as usize]) == copied.mark
                        || self.bug == Some(Bug::AcknowledgesAny)
                    {
                        held.drain(..copied.count as usize);
                    }
                }
                self.end_copier(node);
            }
            Step::RemoveSourceBridge(_) => unreachable!("the source has no bridges"),
        }
        let amended = Driver::undo_outdated_access_change(step, &self.record())
            .filter(|_| self.bug != Some(Bug::NeverAmends));
        amended.is_none_or(|amended| self.perform(node, &amended))
    }

    fn run_node(&mut self, at: usize, node: &mut Node, leads: bool) {
        let record = self.record();
        let now_ms = self.now_ms;
        if self.is_faulty(if node.steps.is_empty() { 20 } else { 800 }) {
            node.frozen_until_ms = now_ms + self.random.below(30_000);
        } else if self.is_faulty(if record.stage == Stage::Releasing {
            800
        } else {
            50
        }) || node.driver.id == 0
            || (!leads && node.steps.is_empty())
        {
            *node = Node {
                driver: Driver::new(2 * now_ms + at as u64 + 1),
                ..Node::default()
            };
            self.end_copier(at);
        } else if let Some(step) = node.steps.pop_front() {
            let is_outdated = matches!(step, Step::CopyMessages(_))
                && self.copiers[at].is_none()
                && node.revision != record.revision;
            if is_outdated || self.is_faulty(1_000) || !self.perform(at, &step) {
                node.steps.clear();
                node.driver.on_failure("a step has failed".to_owned());
            }
        } else if self.copiers[at]
            .as_ref()
            .is_some_and(|copier| !Driver::may_hold_messages(&record, copier.began_ms))
        {
            self.end_copier(at);
        } else if node
            .driver
            .begin_cycle(&record, now_ms)
            .is_some_and(|deadline_ms| deadline_ms <= now_ms)
        {
            node.steps
                .push_back(node.driver.on_deadline(&record, now_ms));
        } else if Driver::is_needed(record.stage) {
            node.steps = node.driver.decide(&record, &self.survey(at), now_ms).into();
            node.revision = record.revision;
        }
        self.run_copier(at);
    }

    /// The serial numbers of the messages that the source has in a queue.
    fn at_source(&self, at: usize) -> impl Iterator<Item = u64> {
        let held = self
            .copiers
            .iter()
            .flatten()
            .filter_map(move |copier| copier.queues.get(&at))
            .flat_map(|(held, _)| held);
        self.queues[at]
            .ready
            .iter()
            .chain(&self.queues[at].unacked.0)
            .chain(held)
            .map(|(_, serial)| *serial)
    }

    fn check(&self, before: Stage, record: &Migration) -> Result<(), String> {
        if before.is_switch_committed() && !record.stage.is_switch_committed() {
            return Err(format!("the stage has gone back to {:?}", record.stage));
        }
        if record.stage.is_served_by_source() && self.permitted.len() < USERS.len() {
            return Err("a relayed client is locked out".to_owned());
        }
        if record.stage.is_served_by_source()
            && self.queues.iter().any(|queue| !queue.here.is_empty())
        {
            return Err("copies are left".to_owned());
        }
        if !before.is_switch_committed() && record.stage.is_switch_committed() {
            if (0..QUEUES)
                .map(|at| self.at_source(at).count() as u64)
                .sum::<u64>()
                != self.confirmed
            {
                return Err("the source has not kept everything until the commit".to_owned());
            }
            // A driver that was frozen may have locked the source late, or unlocked it for a
            // moment.
            let is_old = |serial: &u64| {
                self.queues
                    .iter()
                    .flat_map(|queue| &queue.ready)
                    .all(|(at_ms, other)| other != serial || *at_ms < record.switch.began_ms)
            };
            for (at, queue) in self.queues.iter().enumerate().skip(FED + 1) {
                if !queue.here.is_sorted()
                    || self
                        .at_source(at)
                        .any(|serial| !queue.here.contains(&serial) && is_old(&serial))
                {
                    return Err(format!(
                        "queue {at} is committed without its whole backlog in order"
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Returns the last stage.
fn simulate(seed: u64, bug: Option<Bug>) -> Result<Stage, String> {
    let mut random = Random::new(seed, 0);
    let is_calm = random.chance(1_000);
    let gives_up = random.chance(3_000);
    let queues = (0..QUEUES).map(|_| Queue::default()).collect();
    let permitted = USERS.map(str::to_owned).into();
    let (now_ms, metadata, index, copiers, connected, confirmed) = Default::default();
    let mut world = World {
        bug,
        random,
        now_ms,
        is_calm,
        metadata,
        index,
        queues,
        copiers,
        permitted,
        connected,
        confirmed,
    };
    (0..world.random.below(500) as usize).for_each(|number| world.publish(number % QUEUES));
    assert!(world.apply(&Migration::default().into_set_change(&VHOST.into())));
    let mut nodes = <[Node; 2]>::default();
    let mut leader = 0;
    for now_ms in (0..END_MS).step_by(TICK_MS as usize) {
        world.now_ms = now_ms;
        let record = world.record();
        world.run_source();
        world.operate(&record, gives_up);
        if nodes[leader].frozen_until_ms > now_ms || world.is_faulty(30) {
            leader = 1 - leader;
        }
        for (at, node) in nodes
            .iter_mut()
            .enumerate()
            .filter(|(_, node)| node.frozen_until_ms <= now_ms)
        {
            world.run_node(at, node, at == leader);
        }
        world.check(record.stage, &world.record())?;
        // Shovels begin to move what is left.
        for (name, _) in record
            .switch
            .queues
            .iter()
            .filter(|(_, it)| record.stage == Stage::Done && needs_shovel(it))
        {
            let queue = &mut world.queues[name.parse::<usize>().expect("a number")];
            queue
                .here
                .extend(queue.ready.drain(..).map(|(_, serial)| serial));
        }
    }
    let here = Vec::from_iter(world.queues.iter().flat_map(|queue| &queue.here));
    let moved = BTreeSet::from_iter(&here).len() as u64;
    let left = (0..QUEUES).flat_map(|at| world.at_source(at)).count() as u64;
    match world.record().stage {
        Stage::Aborted if left == world.confirmed => Ok(Stage::Aborted),
        Stage::Done
            if moved == world.confirmed && (!is_calm || here.len() as u64 <= moved + 10) =>
        {
            Ok(Stage::Done)
        }
        stage => Err(format!(
            "it is {stage:?}, and {moved} of {} messages have moved, in {} copies",
            world.confirmed,
            here.len()
        )),
    }
}

#[test]
fn a_migration_moves_every_message_or_leaves_the_source_as_it_was() {
    let first = crate::number("SIMULATION_FIRST").unwrap_or(1);
    let seeds = first..first + crate::number("SIMULATION_SEEDS").unwrap_or(SEEDS);
    let ends: Vec<Stage> = seeds
        .map(|seed| {
            simulate(seed, None).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"))
        })
        .collect();
    assert!(ends.contains(&Stage::Done) && ends.contains(&Stage::Aborted));
}

#[test]
fn every_bug_injected_into_a_migration_is_caught() {
    for bug in [
        Bug::Unfenced,
        Bug::NeverAmends,
        Bug::HidesConsumers,
        Bug::HidesDownQueues,
        Bug::ConfirmsEarly,
        Bug::AcknowledgesAny,
        Bug::NeverCloses,
        Bug::NeverUnlocks,
        Bug::KeepsCopies,
    ] {
        let caught = (1..=crate::CAUGHT_WITHIN)
            .find_map(|seed| Some((seed, simulate(seed, Some(bug)).err()?)));
        let (seed, violation) = caught.unwrap_or_else(|| panic!("{bug:?} is not caught"));
        println!("{bug:?}: caught by seed {seed}: {violation}");
    }
}
