//! Scenarios in which the cluster must keep its redundancy by itself, and must not take a
//! minority's word about a node.

use std::collections::BTreeSet;
use std::sync::Arc;

use warren_cluster::NodeId;
use warren_cluster::group::Role;
use warren_machines::metadata::{
    Catalog, Change, DeclareQueue, Placement, PlacementConstraints, Queue,
};
use warren_model::types::Table;

use super::{Event, Summary, World};
use crate::checker::Violation;
use crate::client::Purpose;
use crate::ids::{node_after, node_ids};
use crate::mutation::Mutation;
use crate::options::Options;

/// The time limit for all the moves that follow a change of the nodes.
const SETTLE_MS: u64 = 120_000;
const IDLE_QUEUES: usize = 10;
/// Longer than a node stays down after a crash.
const REPLACE_AFTER_MS: u64 = 9_000;
/// How much later than the others a node may notice that a firewall rejects it.
const REFUSAL_SKEW_MS: u64 = 1_500;

pub(super) fn grow(
    mut options: Options,
    seed: u64,
    mutation: Option<Mutation>,
    verbose: bool,
) -> Result<Summary, Violation> {
    options.nodes = 6;
    options.zones = 3;
    options.founds_alone = true;
    options.down_after_ticks = 600;
    options.consumers = 1;
    options.window = 2;
    options.burst = 1;
    options.body_max = 100;
    options.reconciler.is_enabled = true;
    options.reconciler.replace_after_downtime_ms = REPLACE_AFTER_MS;
    // All groups tick at the same instant, so a peer link needs room for a heartbeat of each.
    options.link = options.link.max(64);
    let mut world = World::with_options(options.clone(), seed, mutation, verbose);
    world.assembled = true;
    world
        .nodes
        .values_mut()
        .for_each(|node| node.held = node.id > NodeId(1));
    world.wait_until("the first node works", |world| world.checker.confirmed > 10)?;
    world.declare_idle_queues()?;
    world.add_nodes()?;
    world.lose_zone()?;
    world.replace_node()?;
    world.drain(&options).map(|()| world.summary)
}

pub(super) fn isolate(
    options: Options,
    drawn: &Options,
    seed: u64,
    mutation: Option<Mutation>,
    verbose: bool,
) -> Result<Summary, Violation> {
    // A small mailbox or peer link would lose the lease's renewals.
    let options = Options {
        nodes: drawn.nodes,
        publishers: 0,
        down_after_ticks: 90,
        mailbox: 1_024,
        link: 65_536,
        ..options
    };
    let mut world = World::with_options(
        Options {
            disconnected_timeouts: false,
            ..options
        },
        seed,
        mutation,
        verbose,
    );
    world.cut_off()?;
    world.drain(drawn).map(|()| world.summary)
}

impl World {
    /// The most recent catalog of any node.
    fn latest_catalog(&self) -> Arc<Catalog> {
        let processes = self.nodes.values().filter_map(|node| node.process.as_ref());
        processes
            .max_by_key(|process| process.applied().0)
            .expect("a node runs")
            .catalog()
    }

    /// Describes the queues that the reconciler should have given more replicas, or spread over
    /// more zones.
    pub(crate) fn missing_redundancy(&self) -> String {
        let mut missing = String::new();
        if !self.options.reconciler.is_enabled || self.gone.is_some() {
            return missing;
        }
        let zones = |nodes: &[NodeId]| {
            BTreeSet::from_iter(nodes.iter().map(|node| self.options.zone_of(*node))).len()
        };
        for queue in self
            .latest_catalog()
            .all_queues()
            .filter(|queue| !queue.is_transient() && !queue.is_lost())
        {
            let replicas = queue.replicas();
            let size = queue.placement_constraints().size.unwrap_or(3) as usize;
            let is_crowded = replicas.len() == 3 && zones(replicas) < zones(&self.members);
            if replicas.len() < size.min(self.members.len())
                || is_crowded
                || queue.move_epoch().is_some()
            {
                missing += &format!("group {} is left at {:?}; ", queue.group, queue.placement);
            }
        }
        missing
    }

    /// Adds an MQTT store and some queues. An operator wants the first of them to have two
    /// replicas.
    fn declare_idle_queues(&mut self) -> Result<(), Violation> {
        let placement = Placement::replicated(vec![NodeId(1)], NodeId(1));
        self.change(
            NodeId(1),
            Change::DeclareStore {
                vhost: "/".into(),
                name: warren_mqtt::names::STORE_QUEUE_NAME.into(),
                placement: placement.clone(),
            },
        )?;
        for number in 0..IDLE_QUEUES {
            let declare = DeclareQueue {
                vhost: "/".into(),
                name: format!("idle-{number}").into(),
                durable: true,
                auto_delete: false,
                exclusive_owner: None,
                arguments: Table::new(),
                placement: placement.clone(),
            };
            self.change(NodeId(1), Change::DeclareQueue(declare))?;
        }
        let group = self.pair().group;
        let wish = PlacementConstraints {
            size: Some(2),
            ..PlacementConstraints::default()
        };
        self.change(
            NodeId(1),
            Change::PlaceQueue {
                group,
                replicas: vec![NodeId(1)],
                leader: NodeId(1),
                wish,
                expected: None,
            },
        )
    }

    fn pair(&self) -> Arc<Queue> {
        self.latest_catalog()
            .queue("/", "idle-0")
            .expect("it was declared")
            .clone()
    }

    pub(super) fn metadata_leader(&self) -> Option<NodeId> {
        let leads = |id: &NodeId| {
            self.nodes[id]
                .process
                .as_ref()
                .is_some_and(|it| it.metadata.core().role() == Role::Leader)
        };
        self.members.iter().copied().find(leads)
    }

    fn add_nodes(&mut self) -> Result<(), Violation> {
        for id in node_ids(6).skip(1) {
            self.start_held(id);
            self.wait_until("a node has joined", |world| {
                world.ready_nodes().contains(&id)
            })?;
            let pause_ms = *self.faults.pick(&[0, 300, 3_000]);
            self.pass(pause_ms)?;
        }
        let moving = self
            .latest_catalog()
            .all_queues()
            .filter(|queue| queue.move_epoch().is_some())
            .count();
        if moving > self.options.reconciler.concurrent_moves_max {
            return Err(Violation(format!("{moving} queues move at a time")));
        }
        if let Some(leader) = self.metadata_leader().filter(|_| self.faults.below(2) == 0) {
            self.crash(leader, true);
        }
        self.settle()
    }

    fn start_held(&mut self, id: NodeId) {
        self.nodes.get_mut(&id).expect("a node").held = false;
        self.after(0, Event::Start(id));
    }

    fn kill_and_hold(&mut self, id: NodeId) {
        self.nodes.get_mut(&id).expect("a node").held = true;
        self.crash(id, true);
    }

    /// Lets time pass until `lack` describes nothing.
    fn pass_until_none(&mut self, lack: impl Fn(&Self) -> String) -> Result<(), Violation> {
        let until_ms = self.now_ms() + SETTLE_MS;
        while !lack(self).is_empty() {
            if self.now_ms() > until_ms {
                return Err(Violation(format!(
                    "the cluster does not settle: {}",
                    lack(self)
                )));
            }
            self.pass(200)?;
        }
        Ok(())
    }

    /// Waits until all six nodes have their share, and checks it.
    fn settle(&mut self) -> Result<(), Violation> {
        self.pass_until_none(|world| {
            let catalog = world.latest_catalog();
            let is_done = |id| {
                catalog
                    .node(id)
                    .is_some_and(|known| known.live && !known.awaits_share)
            };
            let waiting = node_ids(6)
                .filter(|id| !is_done(*id))
                .map(|id| format!("node {id} has no share; "));
            waiting.chain([world.missing_redundancy()]).collect()
        })?;
        let catalog = self.latest_catalog();
        let loads = Vec::from_iter(node_ids(6).map(|id| catalog.node_load(id)));
        // The two nodes of a zone share one replica of each queue.
        if loads
            .iter()
            .any(|load| load.replica_count < IDLE_QUEUES / 3 || load.leader_count > IDLE_QUEUES / 2)
        {
            return Err(Violation(format!("the nodes' shares are {loads:?}")));
        }
        match self.pair().replicas() {
            [_, _] => Ok(()),
            other => Err(Violation(format!(
                "a queue for which two replicas were chosen has {other:?}"
            ))),
        }
    }

    /// The queues must go on. No other zone may get their majority, however long this one is away.
    fn lose_zone(&mut self) -> Result<(), Violation> {
        let first = self.faults.from(1, 3);
        let zone = [first, first + 3].map(NodeId);
        for id in zone {
            self.kill_and_hold(id);
        }
        let away_ms = *self.faults.pick(&[1_000, REPLACE_AFTER_MS + 2_000]);
        self.pass(away_ms)?;
        let confirmed = self.checker.confirmed;
        let delivered = self.checker.delivered;
        self.wait_until("the queue works without a zone", |world| {
            world.checker.confirmed > confirmed + 10 && world.checker.delivered > delivered + 10
        })?;
        let missing = self.missing_redundancy();
        if !missing.is_empty() {
            return Err(Violation(format!(
                "the loss of a zone has moved replicas: {missing}"
            )));
        }
        for id in zone {
            self.start_held(id);
        }
        self.wait_until("the zone is back", |world| {
            world.ready_nodes().len() == 6 && world.is_whole()
        })?;
        self.pass(1_000)
    }

    /// A node fails for good. Its replicas must be replaced, but not too early. Then it is
    /// forgotten, and an empty one joins.
    fn replace_node(&mut self) -> Result<(), Violation> {
        // The queue with two replicas would have no majority.
        let others = Vec::from_iter(
            node_ids(6)
                .skip(1)
                .filter(|id| !self.pair().replicas().contains(id)),
        );
        let id = *self.faults.pick(&others);
        let before = self.latest_catalog().node_load(id);
        self.kill_and_hold(id);
        self.pass(REPLACE_AFTER_MS - 500)?;
        if self.latest_catalog().node_load(id) != before {
            return Err(Violation(format!(
                "node {id} is replaced although it is merely down"
            )));
        }
        self.pass_until_none(|world| {
            let catalog = world.latest_catalog();
            let left = catalog
                .all_queues()
                .filter(|queue| queue.replicas().contains(&id));
            left.map(|queue| format!("group {} stays at {:?}; ", queue.group, queue.placement))
                .collect()
        })?;
        self.nodes.get_mut(&id).expect("a node").may_be_expelled = true;
        self.change(NodeId(1), Change::NodeForgotten { node: id })?;
        self.members.retain(|member| *member != id);
        self.start_held(id);
        self.settle()
    }

    fn cut_off(&mut self) -> Result<(), Violation> {
        let nodes = self.options.nodes;
        self.wait_until("the nodes are ready", |world| {
            world.ready_nodes().len() as u64 == nodes && world.is_spread(1)
        })?;
        for id in node_ids(nodes) {
            self.seat(Purpose::Consume(0), false);
            self.seats.last_mut().expect("it was just added").only_node = Some(id);
        }
        self.wait_until("all consume", |world| {
            world
                .seats
                .iter()
                .all(|seat| world.is_attached(seat.server))
        })?;
        let cut = NodeId(self.faults.from(1, nodes));
        let fault = self.faults.below(5);
        let group = self
            .latest_catalog()
            .all_queues()
            .next()
            .expect("it was declared")
            .group;
        let other = node_after(cut, nodes);
        self.change(cut, Change::pin_queue(group, self.members.clone(), cut))?;
        self.pass(2_000)?;
        let sessions = Vec::from_iter(self.seats.iter().map(|seat| seat.server));
        let for_ms = *self.faults.pick(&[300, 900, 3_000, 12_000]);
        let seat_of = |id: NodeId| id.get() as usize - 1;
        let links = |id| [(cut, id), (id, cut)];
        let others = node_ids(nodes).filter(|id| *id != cut);
        match fault {
            0 => self.reject_for(others.flat_map(links).collect(), 1_000 * for_ms),
            1 => self.block_for(others.flat_map(links).collect(), 1_000 * for_ms),
            2 => self.block_for(others.map(|id| (cut, id)).collect(), 1_000 * for_ms),
            3 => self.reject_for(links(other).into(), 1_000 * for_ms),
            _ => self.block_for(links(other).into(), 1_000 * for_ms),
        }
        let end_ms = self.now_ms() + for_ms;
        let mut given_up_ms = None;
        while self.now_ms() < end_ms {
            self.pass(50)?;
            if self
                .latest_catalog()
                .node(cut)
                .is_some_and(|known| !known.live)
            {
                let due_ms = *given_up_ms.get_or_insert_with(|| self.now_ms())
                    + if fault == 0 { REFUSAL_SKEW_MS } else { 0 };
                if self.now_ms() >= due_ms && self.seats[seat_of(cut)].server.is_some() {
                    return Err(Violation(format!(
                        "node {cut} keeps a client that the others have given up"
                    )));
                }
            }
        }
        let leader = self.metadata_leader();
        if fault >= 3
            && for_ms > 10_000
            && leader.is_some_and(|leader| leader == cut || leader == other)
        {
            return Err(Violation(format!(
                "the metadata stay with {leader:?}, which one node cannot reach"
            )));
        }
        self.pass(3_000)?;
        // A silent node keeps its clients for a while, and one that the majority hears keeps them
        // for good.
        let may_end = |id| id == cut && (fault == 0 || (fault < 3 && for_ms > 3_000));
        let has_ended = |id: &NodeId| self.seats[seat_of(*id)].server != sessions[seat_of(*id)];
        if let Some(id) = node_ids(nodes).filter(has_ended).find(|id| !may_end(*id)) {
            return Err(Violation(format!(
                "the client of node {id} was closed after fault {fault} of node {cut}"
            )));
        }
        Ok(())
    }
}
