//! Idle queues while nodes fail and return. They must cost no envelope and no wake-up that nobody
//! has asked for.

use warren_cluster::{GroupId, NodeId};
use warren_machines::metadata::{Change, DeclareQueue, Placement};
use warren_model::types::Table;
use warren_replicas::queue::environment::DormancyPolicy;

use super::{Event, Summary, World};
use crate::checker::Violation;
use crate::ids::node_ids;
use crate::mutation::Mutation;
use crate::options::Options;

/// The numbers of idle queues in the first failover and in the second.
const QUEUES: [u64; 2] = [3, 63];
/// By how many envelopes two failovers may differ: the metadata's election is not always the same.
/// Electing a leader for each idle queue would take ten times as many.
const ENVELOPES_SLACK: u64 = 60;

pub(super) fn run(
    options: Options,
    drawn: &Options,
    seed: u64,
    mutation: Option<Mutation>,
    verbose: bool,
) -> Result<Summary, Violation> {
    // A small mailbox or peer link would add retries, which depend on chance.
    let dormancy = DormancyPolicy {
        awake_count_threshold: 0,
        ..options.dormancy
    };
    let options = Options {
        publishers: 0,
        mailbox: 1_024,
        link: 65_536,
        dormancy,
        sweep_pace: Default::default(),
        ..options
    };
    let mut world = World::with_options(options, seed, mutation, verbose);
    world.wait_until("the nodes are ready", |world| {
        world.ready_nodes().len() == 3
    })?;
    let mut groups = Vec::new();
    let mut envelopes = Vec::new();
    for count in QUEUES {
        for at in groups.len() as u64..count {
            groups.push(world.declare_idle(at)?);
        }
        envelopes.push(world.fail_over(&groups)?);
    }
    if envelopes[1] > envelopes[0] + ENVELOPES_SLACK {
        return Err(Violation(format!(
            "failovers with {QUEUES:?} idle queues have taken {envelopes:?} envelopes"
        )));
    }
    world.miss_entries(groups[0])?;
    world.drain(drawn).map(|()| world.summary)
}

impl World {
    /// Two queues in three are asked for their leader once. The others never have one.
    fn declare_idle(&mut self, at: u64) -> Result<GroupId, Violation> {
        let name = format!("idle-{at}");
        let declare = DeclareQueue {
            vhost: "/".into(),
            name: name.as_str().into(),
            durable: true,
            auto_delete: false,
            exclusive_owner: None,
            arguments: Table::new(),
            placement: Placement::replicated(node_ids(3).collect(), NodeId(at % 3 + 1)),
        };
        self.change(NodeId(1), Change::DeclareQueue(declare))?;
        let group = self
            .catalog_of(NodeId(1))
            .queue("/", &name)
            .expect("a node reads its writes")
            .group;
        if at / 3 % 3 < 2 {
            self.ask_for_leader(NodeId(1), group);
        }
        Ok(group)
    }

    fn ask_for_leader(&mut self, id: NodeId, group: GroupId) {
        self.nodes[&id]
            .process
            .as_ref()
            .expect("the node is up")
            .directory
            .query_leader(group, false);
        self.after_step(id, Ok(()));
    }

    fn await_sleep(&mut self, groups: &[GroupId]) -> Result<(), Violation> {
        self.pass(500)?;
        self.wait_until("the idle queues are dormant, and listed once", |world| {
            world
                .nodes
                .values()
                .flat_map(|node| &node.process)
                .all(|process| process.is_ready() && process.sweep.is_done())
                && groups
                    .iter()
                    .all(|group| world.is_dormant(*group) && world.listings_of(*group) == 1)
        })
    }

    fn stop(&mut self, id: NodeId) {
        self.nodes.get_mut(&id).expect("a node").held = true;
        self.crash(id, true);
    }

    fn start_again(&mut self, id: NodeId) {
        self.nodes.get_mut(&id).expect("a node").held = false;
        self.after(0, Event::Start(id));
    }

    fn wake_ups_of(&self, groups: &[GroupId]) -> u64 {
        groups
            .iter()
            .filter_map(|group| self.wake_ups.get(group))
            .sum()
    }

    /// Kills the metadata's leader, and starts it again. Returns the envelopes of the three seconds
    /// after the kill.
    fn fail_over(&mut self, groups: &[GroupId]) -> Result<u64, Violation> {
        self.await_sleep(groups)?;
        // A kill loses the last writes that were not synced, and a replica that has lost its commit
        // index has to wake.
        self.change(NodeId(1), Change::NoOp)?;
        self.pass(1_000)?;
        let id = self.metadata_leader().expect("a change was answered");
        let envelopes = self.envelopes;
        let wake_ups = self.wake_ups_of(groups);
        self.stop(id);
        self.pass(3_000)?;
        let envelopes = self.envelopes - envelopes;
        self.await_sleep(groups)?;
        self.start_again(id);
        self.await_sleep(groups)?;
        match self.wake_ups_of(groups) - wake_ups {
            0 => Ok(envelopes),
            woken => Err(Violation(format!(
                "a restart of node {id} has woken {woken} idle replicas"
            ))),
        }
    }

    /// The queue of node 1 elects a leader without that node, and falls dormant. The node must
    /// catch up by itself, and lead.
    fn miss_entries(&mut self, group: GroupId) -> Result<(), Violation> {
        self.stop(NodeId(1));
        self.pass(2_000)?;
        self.ask_for_leader(NodeId(2), group);
        self.await_sleep(&[group])?;
        self.start_again(NodeId(1));
        self.wait_until("the node leads its queue again", |world| {
            let replica = world.nodes[&NodeId(1)]
                .process
                .as_ref()
                .and_then(|process| process.replica(group));
            replica.is_some_and(|replica| replica.core().role() == super::Role::Leader)
        })
    }
}
