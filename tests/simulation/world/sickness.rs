//! Runs with disks that are slow or hang. The healthy majority must serve its clients *during* the
//! fault.
//!
//! Every second seed has one scripted fault and measures the progress. The others add sick disks to
//! the random faults.

use warren_cluster::group::Role;
use warren_cluster::{GroupId, NodeId};
use warren_machines::metadata::{Change, DeclareQueue, Placement};
use warren_model::types::Table;

use super::{Event, Summary, World};
use crate::checker::Violation;
use crate::client::Purpose;
use crate::ids::{node_after, node_before, node_ids};
use crate::mutation::Mutation;
use crate::options::Options;
use crate::random::Random;

/// The seeds that have sick disks.
pub(crate) const SEEDS: std::ops::Range<u64> = 850_000_000_000..860_000_000_000;

/// The longest time that the clients of healthy nodes may go without a confirm.
const PAUSE_MS_MAX: u64 = 3_000;
/// The same limit if the sick node's threads are blocked too. Its followers then wait for a second
/// before they elect.
const BLOCKED_PAUSE_MS_MAX: u64 = PAUSE_MS_MAX + 1_000;
/// The longest time for which a publisher may be ahead of its confirms after the handover. It
/// publishes every 20 ms on average, so its confirms would never catch up if they waited for a sick
/// disk.
const BEHIND_MS_MAX: u64 = 500;
/// The longest time that a change of the metadata may take on a healthy node.
const CHANGE_MS_MAX: u64 = 400;
/// How long a scripted fault lasts: long enough for all its checks.
const FAULT_US: u64 = 25_000_000;
/// A disk that was sick gets no leader for so long.
const PROBATION_MS: u64 = 10_000;

/// What is wrong with a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ailment {
    /// Each write takes so many microseconds longer.
    Slow(u64),
    /// No write ends.
    Hung,
    /// No write ends, and from the first one on, the threads of the replicas are blocked in reads.
    Blocked,
}

const AILMENTS: [Ailment; 4] = [
    Ailment::Slow(100_000),
    Ailment::Slow(500_000),
    Ailment::Hung,
    Ailment::Blocked,
];

/// A disk's ailment, and when it ends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Illness {
    pub(crate) ailment: Ailment,
    pub(crate) until_us: u64,
}

/// Runs a seed of [`SEEDS`]. `options` have no faults, and `drawn` are the seed's own.
pub(super) fn run(
    options: Options,
    drawn: &Options,
    seed: u64,
    mutation: Option<Mutation>,
    verbose: bool,
) -> Result<Summary, Violation> {
    if seed % 2 == 1 && mutation.is_none() {
        return run_among_random_faults(seed, verbose);
    }

    // A small mailbox or peer link would slow the clients down by itself.
    let options = Options {
        nodes: drawn.nodes,
        publishers: 0,
        mailbox: 1_024,
        link: 65_536,
        body_max: 100,
        disk_us: (50, 2_000),
        latency_us: (50, 2_000),
        down_after_ticks: 600,
        ..options
    };
    let mut world = World::with_options(options, seed, mutation, verbose);
    match (mutation, world.faults.below(6)) {
        (Some(Mutation::ClaimsQuickDisk), _) | (None, 0) => world.slow_all_disks(),
        (None, 1) => world.sicken_needed_leader(),
        _ => world.sicken_leader(),
    }?;
    world.options.prefetch = vec![50];
    world.drain(drawn)?;
    Ok(world.summary)
}

fn run_among_random_faults(seed: u64, verbose: bool) -> Result<Summary, Violation> {
    let mut world = World::new(seed, None, verbose);
    let mut random = Random::new(seed, 4_343);
    let faulty_us = 1_000 * world.options.faulty_ms;
    for _ in 0..random.from(1, 4) {
        let node = NodeId(random.from(1, world.options.nodes));
        let begin_us = random.from(1_500_000, faulty_us);
        let until_us = faulty_us.min(begin_us + random.from(500_000, 15_000_000));
        world.at(
            begin_us,
            Event::Sicken(
                node,
                Illness {
                    ailment: *random.pick(&AILMENTS),
                    until_us,
                },
            ),
        );
    }
    world.run()
}

impl World {
    /// The ailment of the node's disk, and when it ends. `None` if the disk is well.
    pub(crate) fn illness(&self, id: NodeId) -> Option<Illness> {
        self.nodes
            .get(&id)?
            .illness
            .filter(|illness| illness.until_us > self.now_us)
    }

    pub(super) fn sicken(&mut self, id: NodeId, illness: Illness) {
        self.say(|| format!("node {id}'s disk is {illness:?}"));
        self.nodes.get_mut(&id).expect("a node").illness = Some(illness);
    }

    fn sicken_for_script(&mut self, id: NodeId, ailment: Ailment) -> u64 {
        let until_us = self.now_us + FAULT_US;
        self.sicken(id, Illness { ailment, until_us });
        until_us
    }

    /// The node that leads a queue gets sick. In some runs it leads the metadata too.
    fn sicken_leader(&mut self) -> Result<(), Violation> {
        let (group, sick) = self.begin_with_leader()?;
        let healthy = node_after(sick, self.options.nodes);
        let own_client = self.seats.len();
        self.seat(Purpose::Consume(0), false);
        self.seats[own_client].only_node = Some(sick);
        self.pass(1_000)?;

        let ailment = match self.mutation {
            Some(Mutation::FollowsSickLeader) => Ailment::Blocked,
            Some(Mutation::IgnoresRunningWrite | Mutation::KeepsStuckClients) => Ailment::Hung,
            _ => *self.faults.pick(&AILMENTS),
        };
        let until_us = self.sicken_for_script(sick, ailment);
        let pause_ms_max = if ailment == Ailment::Blocked {
            BLOCKED_PAUSE_MS_MAX
        } else {
            PAUSE_MS_MAX
        };
        let pause_ms = self.longest_pause_ms(pause_ms_max + 1_000)?;
        if pause_ms > pause_ms_max {
            return Err(Violation(format!(
                "the publishers have waited {pause_ms} ms for node {sick}: {ailment:?}"
            )));
        }

        self.expect_confirms_to_keep_up(4_000)?;
        if ailment != Ailment::Blocked {
            self.check_changes(healthy, sick, own_client, ailment)?;
        }

        self.pass((until_us - self.now_us) / 1_000 + PROBATION_MS - 1_000)?;
        if self.leads(sick, group) {
            return Err(Violation(format!(
                "node {sick} leads before its disk has been well for long"
            )));
        }
        self.wait_until("the leader has returned", |world| world.leads(sick, group))?;
        self.summary.sick_leaders += 1;
        Ok(())
    }

    /// Changes of the metadata must not wait for the sick node. Its client must be served, or be
    /// let go.
    fn check_changes(
        &mut self,
        healthy: NodeId,
        sick: NodeId,
        own_client: usize,
        ailment: Ailment,
    ) -> Result<(), Violation> {
        let declare = DeclareQueue {
            vhost: "/".into(),
            name: "reply".into(),
            durable: true,
            auto_delete: false,
            exclusive_owner: None,
            arguments: Table::new(),
            placement: Placement::replicated(vec![healthy], healthy),
        };
        self.change_in_time(healthy, Change::DeclareQueue(declare))?;
        let group = self
            .catalog_of(healthy)
            .queue("/", "reply")
            .expect("a node reads its writes")
            .group;
        self.change_in_time(healthy, Change::DeleteQueue { group })?;

        self.pass(5_000)?;
        let is_connected = self.seats[own_client].server.is_some();
        if is_connected != (ailment != Ailment::Hung) {
            return Err(Violation(format!(
                "the client of node {sick} is connected: {is_connected}, with {ailment:?}"
            )));
        }
        if ailment == Ailment::Hung {
            // This change is not one of the topology.
            self.change_in_time(healthy, Change::NoOp)?;
        }
        Ok(())
    }

    fn change_in_time(&mut self, id: NodeId, change: Change) -> Result<(), Violation> {
        let began_ms = self.now_ms();
        self.change(id, change)?;
        let took_ms = self.now_ms() - began_ms;
        if took_ms > CHANGE_MS_MAX {
            return Err(Violation(format!(
                "a change on the healthy node {id} has taken {took_ms} ms"
            )));
        }
        Ok(())
    }

    /// All disks become equally slow or hang, so no leader would be better than the present one.
    fn slow_all_disks(&mut self) -> Result<(), Violation> {
        let (group, leader) = self.begin_with_leader()?;
        let ailment = *self.faults.pick(&AILMENTS[..3]);
        for id in node_ids(self.options.nodes) {
            self.sicken(
                id,
                Illness {
                    ailment,
                    until_us: self.now_us + 6_000_000,
                },
            );
        }
        self.expect_leader_to_stay(group, leader, 8_000)
    }

    /// The leader's disk is slow, and the queue's other replicas are no majority without it.
    fn sicken_needed_leader(&mut self) -> Result<(), Violation> {
        let (group, sick) = self.begin_with_leader()?;
        let other = node_after(sick, self.options.nodes);
        self.change(other, Change::pin_queue(group, vec![sick, other], sick))?;
        self.wait_until("the queue is a pair", |world| {
            world.replicas(group).count() == 2
        })?;

        let confirmed = self.checker.confirmed;
        self.sicken(
            sick,
            Illness {
                ailment: Ailment::Slow(500_000),
                until_us: self.now_us + 8_000_000,
            },
        );
        self.expect_leader_to_stay(group, sick, 8_000)?;
        if self.checker.confirmed < confirmed + 5 * self.options.window {
            return Err(Violation(format!(
                "the queue does not work at the pace of node {sick}"
            )));
        }
        Ok(())
    }

    fn expect_leader_to_stay(
        &mut self,
        group: GroupId,
        leader: NodeId,
        for_ms: u64,
    ) -> Result<(), Violation> {
        let end_ms = self.now_ms() + for_ms;
        while self.now_ms() < end_ms {
            self.advance()?;
            if !self.leads(leader, group) {
                return Err(Violation(format!(
                    "node {leader} has given up a queue that nobody can lead better"
                )));
            }
        }
        Ok(())
    }

    /// Starts a publisher and a consumer, and lets another node lead their queue. Returns the queue
    /// and that node.
    fn begin_with_leader(&mut self) -> Result<(GroupId, NodeId), Violation> {
        let nodes = self.options.nodes;
        self.wait_until("the nodes are ready", |world| {
            world.ready_nodes().len() as u64 == nodes
        })?;
        let leader = match self.metadata_leader() {
            Some(leader) if self.faults.below(2) == 0 => leader,
            _ => NodeId(self.faults.from(1, nodes)),
        };
        let next = node_after(leader, nodes);
        let after_next = node_after(next, nodes);
        let before = node_before(leader, nodes);
        for (purpose, node) in [(Purpose::Publish, before), (Purpose::Consume(0), next)] {
            self.seat(purpose, false);
            self.seats.last_mut().expect("it was just added").only_node = Some(node);
        }

        self.wait_until("the queue works", |world| world.checker.delivered > 0)?;
        let group = self
            .catalog_of(next)
            .all_queues()
            .next()
            .expect("it was declared")
            .group;
        self.change(
            next,
            Change::pin_queue(group, vec![leader, next, after_next], leader),
        )?;
        self.wait_until("the queue has moved", |world| {
            world.leads(leader, group) && world.replicas(group).count() == 3 && world.is_spread(3)
        })?;
        self.pass(1_000)?;
        Ok((group, leader))
    }

    fn leads(&self, id: NodeId, group: GroupId) -> bool {
        let replica = self.nodes[&id]
            .process
            .as_ref()
            .and_then(|process| process.replica(group));
        replica.is_some_and(|replica| replica.core().role() == Role::Leader)
    }

    /// Lets so much time pass, in which the publisher must keep its whole rate.
    fn expect_confirms_to_keep_up(&mut self, for_ms: u64) -> Result<(), Violation> {
        let end_ms = self.now_ms() + for_ms;
        let mut caught_up_ms = self.now_ms();
        while self.now_ms() < end_ms {
            self.advance()?;
            let publisher = &self.seats[0];
            if publisher.server.is_some() && publisher.client.is_at_rest() {
                caught_up_ms = self.now_ms();
            }
            if self.now_ms() > caught_up_ms + BEHIND_MS_MAX {
                return Err(Violation(
                    "the confirms do not keep up with the publisher of a healthy node".into(),
                ));
            }
        }
        Ok(())
    }

    /// Lets so much time pass, and returns the longest part of it without a confirm.
    fn longest_pause_ms(&mut self, for_ms: u64) -> Result<u64, Violation> {
        let end_ms = self.now_ms() + for_ms;
        let mut confirmed_ms = self.now_ms();
        let mut longest_ms = 0;
        while self.now_ms() < end_ms {
            let before = self.checker.confirmed;
            self.advance()?;
            longest_ms = longest_ms.max(self.now_ms() - confirmed_ms);
            if self.checker.confirmed > before {
                confirmed_ms = self.now_ms();
            }
        }
        Ok(longest_ms)
    }
}
