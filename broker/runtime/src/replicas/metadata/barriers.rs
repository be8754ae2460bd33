//! Barriers: a change is answered only when it holds on every reachable node, so that a client can declare on one node
//! and then publish on another.
//!
//! A node passes a barrier when it has applied the change, which takes a sync of its disk. A node that has missed a
//! barrier *lags* until it has caught up. It *defers* barriers: it passes them at once, and makes its own clients' next
//! requests wait for the change instead. So the promise holds, and a sick disk delays only the clients of its node.
//!
//! Only changes of the topology are deferred. The others, such as a revoked permission, also concern what no request
//! starts: logins, running consumers, bridges and replicas.
//!
//! An unreachable node is awaited until its lease has ended: see `lease.rs`. Other nodes may still renew that lease. So a
//! barrier that leaves a live node out has a second round, in which a majority *relays* it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use warren_cluster::NodeId;
use warren_cluster::transport::PeerState;
use warren_proto::node::{Barrier, BarrierPassed, node_message::Kind};

use super::{Answers, MetadataReplica, REPEAT_TICKS, WAIT_TICKS};

/// Ticks after which an answer no longer waits for reachable nodes that have not passed its barrier.
const BARRIER_TICKS: u32 = 50;
/// A node has missed a barrier after as long as it takes a request to count as lost.
const MISSED_TICKS: usize = REPEAT_TICKS as usize;
/// A node that is as far behind as it takes a request to fail serves with what it knows, and confirms no route.
const GIVE_UP_TICKS: usize = WAIT_TICKS as usize;

#[derive(Default)]
pub(super) struct Barriers {
    /// This node's barriers, by their numbers.
    own: BTreeMap<u64, Waiting>,
    /// Other nodes' barriers that this one has not passed.
    foreign: Vec<(NodeId, Barrier)>,
    /// The highest log index of any foreign barrier.
    pub(super) asked: u64,
    /// The value of `asked` at each tick, until that entry is published. So the length is this node's lag in ticks.
    unpublished: VecDeque<u64>,
    /// The value of `asked` when this node last lagged. It lags until it has published that entry.
    required: u64,
}

/// A barrier of this node.
struct Waiting {
    barrier: Barrier,
    /// The nodes that have not passed it.
    missing: BTreeSet<NodeId>,
    /// The number of voters that have.
    passed: usize,
    then: Then,
    age: u32,
}

/// What waits for a barrier.
enum Then {
    Respond(Answers),
    /// Another node's barrier that this one relays.
    Pass(NodeId, Barrier),
}

impl MetadataReplica {
    /// Replies to the requesters of metadata changes once every peer with a lease has passed a barrier at `index`.
    pub(super) fn wait_for_peers(&mut self, index: u64, answers: Answers, may_defer: bool) {
        if !answers.is_empty() {
            self.begin_barrier(
                Barrier { index, may_defer, ..Barrier::default() },
                &BTreeSet::new(),
                Then::Respond(answers),
            );
        }
    }

    fn begin_barrier(&mut self, barrier: Barrier, except: &BTreeSet<NodeId>, then: Then) {
        let (core, request) = (self.shell.core(), self.next_barrier);
        self.next_barrier += 1;
        // A node that is still joining serves no clients yet.
        let live = core.machine().catalog().nodes().filter(|(_, node)| node.live).map(|(id, _)| id);
        let nodes = live.chain(core.members().iter().copied().filter(|node| self.hears(*node)));
        let missing = nodes.filter(|node| *node != self.setup.io.node && !except.contains(node)).collect();
        let waiting = Waiting { barrier: Barrier { request, ..barrier }, missing, passed: 0, then, age: 0 };
        self.send_barrier(&waiting);
        self.barriers.own.insert(request, waiting);
        self.check_barrier(request);
    }

    fn send_barrier(&self, waiting: &Waiting) {
        for node in waiting.missing.iter().filter(|node| self.hears(**node)) {
            self.setup.directory.tell(*node, Kind::Barrier(waiting.barrier));
        }
    }

    pub(super) fn barrier_passed(&mut self, node: NodeId, request: u64) {
        if let Some(waiting) = self.barriers.own.get_mut(&request) {
            waiting.passed += usize::from(waiting.missing.remove(&node) && self.shell.core().members().contains(&node));
            self.check_barrier(request);
        }
    }

    pub(super) fn check_barriers(&mut self) {
        for request in Vec::from_iter(self.barriers.own.keys().copied()) {
            self.check_barrier(request);
        }
    }

    /// Ends a barrier unless it has to wait for a node.
    fn check_barrier(&mut self, request: u64) {
        let Waiting { barrier, ref missing, passed, ref then, age } = self.barriers.own[&request];
        let is_late = age >= BARRIER_TICKS;
        let is_awaited = |node: &NodeId| match self.peers.get(node) {
            Some(PeerState::Up { .. }) => !is_late && (matches!(then, Then::Respond(_)) || self.has_granted(*node)),
            Some(PeerState::Dead { .. }) => false,
            Some(PeerState::Unreachable { .. }) | None => self.has_granted(*node),
        };
        let voters = self.shell.core().members();
        let relays = passed + usize::from(voters.contains(&self.setup.io.node));
        let lacks_relays = barrier.is_relayed && barrier.may_defer && 2 * relays <= voters.len();
        if missing.iter().any(is_awaited) || (lacks_relays && !is_late) {
            return;
        }
        let Waiting { missing, then, .. } = self.barriers.own.remove(&request).expect("it was just read");
        if is_late {
            tracing::warn!(nodes = ?missing, "nodes are slow to apply a metadata change");
        }
        missing.iter().for_each(|node| self.leases.skip(*node, barrier.index));
        let needs_relay = !barrier.is_relayed
            && missing.iter().any(|node| self.is_live(*node) && (barrier.may_defer || !self.hears(*node)));
        match then {
            // Dropping the answers tells the requesters that the outcome is unknown.
            _ if lacks_relays => {}
            then @ Then::Respond(_) if needs_relay => {
                self.begin_barrier(Barrier { is_relayed: true, ..barrier }, &missing, then)
            }
            // A failed send can be ignored: the requester has stopped waiting.
            Then::Respond(answers) => answers.into_iter().for_each(|(answer, outcome, _)| drop(answer.send(outcome))),
            Then::Pass(node, barrier) => self.barrier_asked(node, barrier),
        }
    }

    pub(super) fn barrier_asked(&mut self, node: NodeId, mut barrier: Barrier) {
        if std::mem::take(&mut barrier.is_relayed) {
            let relays = |own: &Waiting| matches!(own.then, Then::Pass(from, held) if (from, held) == (node, barrier));
            if !self.barriers.own.values().any(relays) {
                self.begin_barrier(barrier, &[node].into(), Then::Pass(node, barrier));
            }
            return;
        }
        let barriers = &mut self.barriers;
        // Only a node's latest question about a suspect needs an answer.
        let is_replaced = |held: &Barrier| *held == barrier || (held.suspect != 0 && held.suspect == barrier.suspect);
        barriers.foreign.retain(|(from, held)| *from != node || !is_replaced(held));
        barriers.asked = barriers.asked.max(barrier.index);
        barriers.foreign.push((node, barrier));
        self.answer_barriers();
    }

    /// Passes the foreign barriers that this node has reached or defers. Its clients are held back first.
    pub(super) fn answer_barriers(&mut self) {
        let (barriers, published) = (&mut self.barriers, self.published);
        let lags = barriers.unpublished.len() >= MISSED_TICKS || barriers.required > published;
        if lags {
            barriers.required = barriers.asked;
        }
        barriers.unpublished.retain(|index| *index > published);
        let view = self.setup.client.view();
        view.set_progress(barriers.required, published);
        if barriers.unpublished.len() >= GIVE_UP_TICKS {
            view.give_up();
        }
        barriers.foreign.retain(|(node, barrier)| {
            let hears_suspect = self.peers.get(&barrier.suspect).is_some_and(|state| state.is_up());
            let passes = (barrier.index <= published || (lags && barrier.may_defer)) && !hears_suspect;
            if passes {
                self.setup.directory.tell(*node, Kind::BarrierPassed(BarrierPassed { request: barrier.request, lags }));
            }
            !passes
        });
    }

    pub(super) fn tick_barriers(&mut self) {
        self.barriers.own.values_mut().for_each(|waiting| waiting.age += 1);
        self.check_barriers();
        // A peer link may have lost the barrier or its answer.
        for waiting in self.barriers.own.values().filter(|waiting| waiting.age > 0 && waiting.age % REPEAT_TICKS == 0) {
            self.send_barrier(waiting);
        }
        let barriers = &mut self.barriers;
        if barriers.asked > self.published && barriers.unpublished.len() < GIVE_UP_TICKS {
            barriers.unpublished.push_back(barriers.asked);
            match barriers.unpublished.len() {
                MISSED_TICKS => {
                    tracing::info!("this node is slow to apply metadata changes; its clients wait for them")
                }
                GIVE_UP_TICKS => {
                    tracing::warn!("this node is far behind, and serves its clients with outdated metadata")
                }
                _ => {}
            }
            self.answer_barriers();
        }
    }
}
