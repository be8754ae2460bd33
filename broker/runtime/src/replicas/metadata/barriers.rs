//! Barriers: a change is answered only when it holds on every reachable node, so that a client can declare on one node
//! and then publish on another.
//!
//! A node passes a barrier when it has applied the change, which takes a sync of its disk. A node that has missed a
//! barrier *lags* until it has caught up. It *defers* barriers: it passes them at once, and makes its own clients' next
//! requests wait for the change instead. So the promise holds, and a sick disk delays only the clients of its node.
//!
//! Only changes of the topology are deferred. The others, such as a revoked permission, also concern what no request
//! starts: logins, running consumers, bridges and replicas.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tokio::sync::oneshot::{self, error::TryRecvError};
use warren_cluster::NodeId;
use warren_core::metadata::{Change, Outcome};
use warren_proto::node::{Barrier, BarrierPassed, node_message::Kind};

use super::{Answers, MetadataReplica, REPEAT_TICKS, WAIT_TICKS};

/// Ticks after which an answer no longer waits for reachable nodes that have not passed its barrier.
const BARRIER_TICKS: u32 = 50;
/// A node has missed a barrier after as long as it takes a request to count as lost.
const MISSED_TICKS: usize = REPEAT_TICKS as usize;
/// A node that is as far behind as it takes a request to fail serves with what it knows, like one that is cut off.
const GIVE_UP_TICKS: usize = WAIT_TICKS as usize;

#[derive(Default)]
pub(super) struct Barriers {
    /// This node's barriers, by their numbers.
    own: BTreeMap<u64, Waiting>,
    /// Other nodes' barriers that this one has not passed.
    foreign: Vec<(NodeId, Barrier)>,
    /// The highest log index of any foreign barrier.
    asked: u64,
    /// The value of `asked` at each tick, until that entry is published. So the length is this node's lag in ticks.
    unpublished: VecDeque<u64>,
    /// The value of `asked` when this node last lagged. It lags until it has published that entry.
    required: u64,
    /// After this node was cut off: the answer that shows that it has caught up.
    caught_up: Option<oneshot::Receiver<Outcome>>,
}

/// Answers to metadata changes, held back until `nodes` have passed their barrier.
struct Waiting {
    nodes: BTreeSet<NodeId>,
    answers: Answers,
    age: u32,
}

impl Barriers {
    pub(super) fn passed(&mut self, node: NodeId, request: u64) {
        let Some(waiting) = self.own.get_mut(&request) else { return };
        waiting.nodes.remove(&node);
        if waiting.nodes.is_empty()
            && let Some(waiting) = self.own.remove(&request)
        {
            respond(waiting.answers);
        }
    }

    /// Stops waiting for a node that is no longer reachable.
    pub(super) fn peer_left(&mut self, node: NodeId) {
        for request in Vec::from_iter(self.own.keys().copied()) {
            self.passed(node, request);
        }
    }
}

impl MetadataReplica {
    /// Replies to the requesters of metadata changes once every reachable peer has passed a barrier at `index`.
    pub(super) fn wait_for_peers(&mut self, index: u64, answers: Answers, may_defer: bool) {
        if answers.is_empty() {
            return;
        }
        let core = self.shell.core();
        let catalog = core.machine().catalog();
        // A node that is still joining serves no clients yet.
        let serves = |node: NodeId| core.members().contains(&node) || catalog.node(node).is_some_and(|node| node.live);
        let nodes: BTreeSet<NodeId> =
            self.peers.iter().filter(|(node, state)| state.is_up() && serves(**node)).map(|(node, _)| *node).collect();
        if nodes.is_empty() {
            return respond(answers);
        }
        let request = self.next_barrier;
        self.next_barrier += 1;
        for node in &nodes {
            self.setup.directory.tell(*node, Kind::Barrier(Barrier { index, request, suspect: 0, may_defer }));
        }
        self.barriers.own.insert(request, Waiting { nodes, answers, age: 0 });
    }

    pub(super) fn barrier_asked(&mut self, node: NodeId, barrier: Barrier) {
        let barriers = &mut self.barriers;
        // Only a node's latest question about a suspect needs an answer.
        if barrier.suspect != 0 {
            barriers.foreign.retain(|(from, held)| (*from, held.suspect) != (node, barrier.suspect));
        }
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

    /// Barriers do not wait for a node that is cut off, so such a node doubts its catalog until it has made a change.
    fn watch_majority(&mut self) {
        let (client, members) = (&self.setup.client, self.shell.core().members());
        let is_up =
            |node: &&NodeId| **node == self.setup.io.node || self.peers.get(node).is_some_and(|state| state.is_up());
        if self.joined && 2 * members.iter().filter(is_up).count() <= members.len() {
            client.view().set_cut_off(true);
            self.barriers.caught_up = None;
        } else if client.view().was_cut_off() {
            match self.barriers.caught_up.as_mut().map(oneshot::Receiver::try_recv) {
                Some(Ok(_)) => client.view().set_cut_off(false),
                Some(Err(TryRecvError::Empty)) => {}
                Some(Err(TryRecvError::Closed)) | None => self.barriers.caught_up = Some(client.ask(Change::NoOp)),
            }
        }
    }

    pub(super) fn tick_barriers(&mut self) {
        self.watch_majority();
        let barriers = &mut self.barriers;
        barriers.own.values_mut().for_each(|waiting| waiting.age += 1);
        for (_, waiting) in barriers.own.extract_if(.., |_, waiting| waiting.age >= BARRIER_TICKS) {
            tracing::warn!(nodes = ?waiting.nodes, "nodes are slow to apply a metadata change");
            respond(waiting.answers);
        }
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

fn respond(answers: Answers) {
    for (answer, outcome, _) in answers {
        // A failed send can be ignored: the requester has stopped waiting.
        let _ = answer.send(outcome);
    }
}
