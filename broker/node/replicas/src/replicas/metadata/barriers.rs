//! Barriers: a change is answered only when it holds on every reachable node, so that a client can
//! declare on one node and then publish on another.
//!
//! A node passes a barrier when it has applied the change, which takes a sync of its disk. A node
//! that has missed a barrier *lags* until it has caught up. It *defers* barriers: it passes them at
//! once, and makes its own clients' next requests wait for the change instead. So the promise
//! holds, and a sick disk delays only the clients of its node.
//!
//! A node that knows that its disk is sick lags from the start.
//!
//! Only changes of the topology are deferred. The others, such as a revoked permission, also
//! concern what no request starts: logins, running consumers, bridges and replicas. A sick node
//! defers those too once it has let its clients go.
//!
//! A barrier also needs a majority of the voters, and waits until the leases that they have granted
//! to the nodes which have not passed it have ended: see `lease.rs`. A node that only some others
//! reach goes on renewing its lease. So that not every change waits for that, those others forward
//! the barrier and its answer.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tokio::sync::oneshot;
use warren_cluster::NodeId;
use warren_machines::metadata::{Outcome, ReadLease};
use warren_proto::node::{Barrier, BarrierPassed, Detour, OpenGrant, node_message::Kind};

use super::{Answers, MetadataReplica, REPEAT_TICKS, WAIT_TICKS};

/// Ticks after which a barrier no longer waits for reachable nodes, and fails unless a majority has
/// passed it.
const BARRIER_TICKS: u32 = 50;
/// A node has missed a barrier after as long as it takes a request to count as lost.
const MISSED_TICKS: usize = REPEAT_TICKS as usize;
/// A node that is as far behind as it takes a request to fail serves with what it knows, and
/// confirms no route.
const GIVE_UP_TICKS: usize = WAIT_TICKS as usize;

#[derive(Default)]
pub(super) struct Barriers {
    /// This node's barriers, by their numbers.
    own: BTreeMap<u64, Waiting>,
    /// Other nodes' barriers that this one has not passed.
    foreign: Vec<(NodeId, Barrier)>,
    /// The highest log index of any foreign barrier.
    pub(super) asked: u64,
    /// The value of `asked` at each tick, until that entry is published. So the length is this
    /// node's lag in ticks.
    unpublished: VecDeque<u64>,
    /// The value of `asked` when this node last lagged. It lags until it has published that entry.
    required: u64,
}

/// A barrier of this node.
struct Waiting {
    barrier: Barrier,
    /// The routing version that is [in force](ReadLease::is_in_force) once it has ended.
    routing_version: u64,
    /// The nodes that have passed it, this one included.
    passed: BTreeSet<NodeId>,
    /// Until when those nodes have granted each lease, on the lease's clock.
    grants: BTreeMap<NodeId, u64>,
    answers: Answers,
    age: u32,
}

impl MetadataReplica {
    /// Replies to the requesters of metadata changes once every peer with a lease has passed a
    /// barrier at the published index.
    pub(super) fn wait_for_peers(&mut self, answers: Answers, may_defer: bool) {
        if answers.is_empty() {
            return;
        }
        let request = self.next_barrier;
        self.next_barrier += 1;
        let barrier = Barrier {
            index: self.published,
            request,
            may_defer,
            ..Barrier::default()
        };
        let routing_version = self.setup.client.view().routing_version();
        let (passed, grants) = Default::default();
        self.barriers.own.insert(
            request,
            Waiting {
                barrier,
                routing_version,
                passed,
                grants,
                answers,
                age: 0,
            },
        );
        self.send_barrier(&self.barriers.own[&request]);
        self.barrier_passed(
            self.setup.io.node,
            request,
            &self.leases.open_grants(self.lease_clock_ms()),
        );
    }

    /// Answers once the published routes are in force on all nodes. All who ask for the same routes
    /// share one barrier.
    pub(super) fn put_in_force(&mut self, answer: oneshot::Sender<Outcome>) {
        let answer = (answer, Outcome::Done, true);
        let routing_version = self.setup.client.view().routing_version();
        match self.barriers.own.values_mut().next_back() {
            Some(last) if last.routing_version == routing_version && last.barrier.may_defer => {
                last.answers.push(answer)
            }
            _ => self.wait_for_peers(vec![answer], true),
        }
    }

    /// The reachable nodes that have yet to pass a barrier. A node that is still joining serves no
    /// clients yet.
    fn awaited(&self, waiting: &Waiting) -> impl Iterator<Item = NodeId> {
        let takes_part =
            |node: &NodeId| self.is_live(*node) || self.shell.core().members().contains(node);
        self.peers
            .keys()
            .copied()
            .filter(|node| self.hears(*node) && !waiting.passed.contains(node))
            .filter(takes_part)
    }

    fn send_barrier(&self, waiting: &Waiting) {
        let directory = &self.setup.directory;
        let origin = self.setup.io.node;
        for node in self.awaited(waiting) {
            directory.tell(node, Kind::Barrier(waiting.barrier));
        }
        let live = self
            .shell
            .core()
            .machine()
            .catalog()
            .nodes()
            .filter(|(_, node)| node.live)
            .map(|(id, _)| id);
        for target in live.filter(|node| !self.hears(*node) && !waiting.passed.contains(node)) {
            let barrier = Barrier {
                detour: Some(Detour { origin, target }),
                ..waiting.barrier
            };
            for node in self.peers.keys().filter(|node| self.hears(**node)) {
                directory.tell(*node, Kind::Barrier(barrier));
            }
        }
    }

    fn forward_to(&self, node: NodeId, message: Kind) {
        if self.hears(node) {
            self.setup.directory.tell(node, message);
        }
    }

    pub(super) fn barrier_answered(&mut self, from: NodeId, passed: BarrierPassed) {
        let node = match passed.detour {
            Some(detour) if detour.origin != self.setup.io.node => {
                return self.forward_to(detour.origin, Kind::BarrierPassed(passed));
            }
            Some(detour) => detour.target,
            None => {
                self.add_witness(from, passed.request);
                from
            }
        };
        self.setup
            .client
            .view()
            .set_lagging(node, passed.lags || self.shell.core().is_sick(node));
        // A forwarded answer may be for an earlier incarnation's request with this number.
        if self
            .barriers
            .own
            .get(&passed.request)
            .is_some_and(|waiting| waiting.barrier.index == passed.index)
        {
            self.barrier_passed(node, passed.request, &passed.grants);
        }
    }

    fn barrier_passed(&mut self, node: NodeId, request: u64, grants: &[OpenGrant]) {
        let now_ms = self.lease_clock_ms();
        if let Some(waiting) = self.barriers.own.get_mut(&request)
            && waiting.passed.insert(node)
        {
            for grant in grants {
                let until_ms = waiting.grants.entry(grant.node).or_default();
                *until_ms = (now_ms + grant.left_ms.min(ReadLease::LENGTH_MS_MAX)).max(*until_ms);
            }
            self.check_barrier(request);
        }
    }

    pub(super) fn check_barriers(&mut self) {
        for request in Vec::from_iter(self.barriers.own.keys().copied()) {
            self.check_barrier(request);
        }
    }

    /// Ends a barrier unless it has to wait for a node or a lease.
    fn check_barrier(&mut self, request: u64) {
        let waiting = &self.barriers.own[&request];
        let core = self.shell.core();
        let now_ms = self.lease_clock_ms();
        let catalog = core.machine().catalog();
        let is_left_out = |node: &NodeId| !waiting.passed.contains(node);
        let may_be_in_use = |(node, until_ms): (&NodeId, &u64)| match *node {
            _ if *until_ms < now_ms => false,
            OpenGrant::ANY_NODE => catalog
                .nodes()
                .any(|(id, known)| known.process.incarnation > 0 && is_left_out(&id)),
            _ => is_left_out(node),
        };
        // The others have closed their peer links to a node that has had itself forgotten.
        let has_majority = self.is_forgotten()
            || 2 * core
                .members()
                .iter()
                .filter(|voter| is_left_out(voter))
                .count()
                < core.members().len();
        let is_complete = has_majority && self.awaited(waiting).next().is_none();
        if !(is_complete || waiting.age >= BARRIER_TICKS)
            || waiting.grants.iter().any(may_be_in_use)
        {
            return;
        }
        if !is_complete {
            let nodes = Vec::from_iter(self.awaited(waiting).map(|node| self.name_of(node)));
            tracing::warn!(
                ?nodes,
                has_majority,
                "nodes are slow to apply a metadata change"
            );
        }
        let Waiting {
            routing_version,
            answers,
            ..
        } = self
            .barriers
            .own
            .remove(&request)
            .expect("it was just read");
        // Dropping the answers instead tells the requesters that the outcome is unknown.
        if has_majority {
            self.setup
                .client
                .view()
                .lease()
                .put_in_force(routing_version);
            // A failed send can be ignored: the requester has stopped waiting.
            answers
                .into_iter()
                .for_each(|(answer, outcome, _)| drop(answer.send(outcome)));
        }
    }

    pub(super) fn barrier_asked(&mut self, node: NodeId, barrier: Barrier) {
        if let Some(detour) = barrier
            .detour
            .filter(|detour| detour.target != self.setup.io.node)
        {
            return self.forward_to(detour.target, Kind::Barrier(barrier));
        }
        let barriers = &mut self.barriers;
        // Only a node's latest question about a suspect needs an answer.
        let is_replaced = |held: &Barrier| {
            *held == barrier || (held.suspect != 0 && held.suspect == barrier.suspect)
        };
        barriers
            .foreign
            .retain(|(from, held)| *from != node || !is_replaced(held));
        barriers.asked = barriers.asked.max(barrier.index);
        barriers.foreign.push((node, barrier));
        self.answer_barriers();
    }

    /// Passes the foreign barriers that this node has reached or defers. Its clients are held back
    /// first.
    pub(super) fn answer_barriers(&mut self) {
        let is_sick = self.shell.core().is_sick(self.setup.io.node);
        let defers_all = is_sick && self.cut_off().is_some();
        let barriers = &mut self.barriers;
        let published = self.published;
        let lags =
            is_sick || barriers.unpublished.len() >= MISSED_TICKS || barriers.required > published;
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
            let hears_suspect = self
                .peers
                .get(&barrier.suspect)
                .is_some_and(|state| state.is_up());
            let defers = defers_all || (lags && barrier.may_defer);
            let passes = (barrier.index <= published || defers) && !hears_suspect;
            if passes {
                let Barrier {
                    request,
                    index,
                    detour,
                    ..
                } = *barrier;
                let grants = self.leases.open_grants(view.lease().now_ms());
                let passed = BarrierPassed {
                    request,
                    lags,
                    grants,
                    index,
                    detour,
                };
                self.setup
                    .directory
                    .tell(*node, Kind::BarrierPassed(passed));
            }
            !passes
        });
    }

    pub(super) fn tick_barriers(&mut self) {
        self.barriers
            .own
            .values_mut()
            .for_each(|waiting| waiting.age += 1);
        self.check_barriers();
        // A peer link may have lost the barrier or its answer.
        for waiting in self
            .barriers
            .own
            .values()
            .filter(|waiting| waiting.age > 0 && waiting.age % REPEAT_TICKS == 0)
        {
            self.send_barrier(waiting);
        }
        let barriers = &mut self.barriers;
        if barriers.asked > self.published && barriers.unpublished.len() < GIVE_UP_TICKS {
            barriers.unpublished.push_back(barriers.asked);
            match barriers.unpublished.len() {
                MISSED_TICKS => {
                    tracing::info!(
                        "this node is slow to apply metadata changes; its clients wait for them"
                    )
                }
                GIVE_UP_TICKS => {
                    tracing::warn!(
                        "this node is far behind, and serves its clients with outdated metadata"
                    )
                }
                _ => {}
            }
            self.answer_barriers();
        }
    }
}
