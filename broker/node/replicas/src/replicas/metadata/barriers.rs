//! Barriers: a change is answered only when it holds on every reachable node, so that a client can
//! declare on one node and then publish on another.
//!
//! A node *passes* a barrier by answering that it has applied the change, which takes a sync of its
//! disk. A node that has missed a barrier *lags* until it has caught up. A lagging node *defers*
//! barriers: it passes them at once, and makes its own clients' next requests wait for the change
//! instead. So the promise holds, and a sick (hung or very slow) disk delays only the clients of
//! its node.
//!
//! A node that knows that its disk is sick lags from the start.
//!
//! Only changes of the topology, such as declarations and bindings, are deferred. Other changes,
//! such as a revoked permission, also affect things that no client request starts: logins, running
//! consumers, bridges and replicas. A sick node defers those changes too, once it has disconnected
//! its clients.
//!
//! A barrier also needs a majority of the voters. And it waits until the nodes that have not passed
//! it have lost the read leases that those voters granted them: see `lease.rs`. A node that only
//! some of the others can reach goes on renewing its lease. So that not every change has to wait
//! for a lease to expire, the nodes that reach it forward the barrier and its answer, which is a
//! *detour*.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tokio::sync::oneshot;
use warren_cluster::NodeId;
use warren_machines::metadata::{Outcome, ReadLease};
use warren_proto::node::{Barrier, BarrierPassed, Detour, OpenGrant, node_message::Kind};

use super::{MetadataReplica, PendingAnswer, REQUEST_TIMEOUT_TICKS, RESEND_AFTER_TICKS};

/// Ticks after which a barrier no longer waits for reachable nodes, and fails unless a majority has
/// passed it.
const BARRIER_TIMEOUT_TICKS: u32 = 50;
/// This node counts as lagging once another node's barrier has waited this many ticks for it to
/// apply an entry. Equal to the time after which a request is resent.
const LAGGING_AFTER_TICKS: usize = RESEND_AFTER_TICKS as usize;
/// After this node has been behind for this many ticks, it stops making its clients wait for the
/// missing metadata: it serves them with outdated metadata, and confirms no route. It equals the
/// time after which a request fails.
const SERVE_STALE_AFTER_TICKS: usize = REQUEST_TIMEOUT_TICKS as usize;

/// Whether a lagging node may confirm a metadata change before it has applied it, and make its own
/// clients wait for the change instead.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BarrierDeferral {
    Allowed,
    Forbidden,
}

/// The open barriers of this node, and those of other nodes that wait for this one. A barrier holds
/// back the answer to a metadata change until the other nodes have applied the change.
#[derive(Default)]
pub(super) struct Barriers {
    /// This node's barriers, by their request numbers.
    local: BTreeMap<u64, LocalBarrier>,
    /// Other nodes' barriers that this one has not passed, each with the node that sent it.
    remote: Vec<(NodeId, Barrier)>,
    /// The highest log index that another node's barrier has asked this node to apply.
    pub(super) highest_requested_index: u64,
    /// One value for each tick in which this node was behind: the highest log index that other
    /// nodes' barriers had requested by that tick. A value is removed once this node has published
    /// that index, so the length is this node's lag in ticks.
    awaited_index_per_tick: VecDeque<u64>,
    /// The log index that this node must publish before it stops counting as lagging: the highest
    /// index that barriers had requested when it last lagged.
    catch_up_index: u64,
}

/// A barrier that this node has started. It holds back the answers to this node's requesters until
/// the other nodes have applied their changes.
struct LocalBarrier {
    request: Barrier,
    /// The version of the bindings that all nodes are known to route by once the barrier has ended:
    /// see [`ReadLease::is_version_propagated`].
    routing_version: u64,
    /// The nodes that have passed the barrier, this one included.
    passed_by: BTreeSet<NodeId>,
    /// For each node that holds a read lease: when the last grant expires that it has from the
    /// nodes in `passed_by`, on the lease's clock.
    lease_deadlines_ms: BTreeMap<NodeId, u64>,
    answers: Vec<PendingAnswer>,
    age_ticks: u32,
}

impl MetadataReplica {
    /// Asks the other nodes to confirm that they have applied the metadata up to this node's
    /// published index. `answers` are sent to their requesters once every peer with a read lease
    /// has confirmed that.
    pub(super) fn start_barrier(&mut self, answers: Vec<PendingAnswer>, deferral: BarrierDeferral) {
        if answers.is_empty() {
            return;
        }
        let number = self.next_barrier_number;
        self.next_barrier_number += 1;

        let barrier = LocalBarrier {
            request: Barrier {
                index: self.published_index,
                request: number,
                may_defer: deferral == BarrierDeferral::Allowed,
                ..Barrier::default()
            },
            routing_version: self.setup.client.view().routing_version(),
            passed_by: BTreeSet::new(),
            lease_deadlines_ms: BTreeMap::new(),
            answers,
            age_ticks: 0,
        };
        self.send_barrier(&barrier);
        let replaced = self.barriers.local.insert(number, barrier);
        assert!(replaced.is_none(), "barrier number {number} is used twice");

        let grants = self.leases.unexpired_grants(self.lease_clock_ms());
        self.record_barrier_passed(self.setup.io.node, number, &grants);
    }

    /// Answers on `outcome_tx` once all nodes route by the bindings that this node has published.
    /// All requesters that ask for the same version of the bindings share one barrier.
    pub(super) fn await_bindings_on_all_nodes(&mut self, outcome_tx: oneshot::Sender<Outcome>) {
        let answer = PendingAnswer {
            outcome_tx,
            outcome: Outcome::Done,
            is_topology: true,
        };
        let routing_version = self.setup.client.view().routing_version();
        if let Some(newest) = self.barriers.local.values_mut().next_back()
            && newest.routing_version == routing_version
            && newest.request.may_defer
        {
            newest.answers.push(answer);
        } else {
            self.start_barrier(vec![answer], BarrierDeferral::Allowed);
        }
    }

    /// The peers to which this node's peer links are up.
    fn reachable_peers(&self) -> impl Iterator<Item = NodeId> {
        self.peer_states
            .keys()
            .copied()
            .filter(|node| self.is_reachable(*node))
    }

    /// The reachable nodes that have yet to pass `barrier`. A node that is still joining is left
    /// out, because it serves no clients yet.
    fn awaited_nodes(&self, barrier: &LocalBarrier) -> impl Iterator<Item = NodeId> {
        self.reachable_peers()
            .filter(|node| !barrier.passed_by.contains(node))
            .filter(|node| self.is_live(*node) || self.shell.core().voters().contains(node))
    }

    /// Sends `barrier` to the nodes that have not passed it. For a live node that this one cannot
    /// reach, all reachable peers are asked to forward it.
    fn send_barrier(&self, barrier: &LocalBarrier) {
        let directory = &self.setup.directory;
        for node in self.awaited_nodes(barrier) {
            directory.send_node_message(node, Kind::Barrier(barrier.request));
        }

        let origin = self.setup.io.node;
        for (target, record) in self.applied_catalog().nodes() {
            if !record.live || self.is_reachable(target) || barrier.passed_by.contains(&target) {
                continue;
            }
            let request = Barrier {
                detour: Some(Detour {
                    origin: origin.get(),
                    target: target.get(),
                }),
                ..barrier.request
            };
            for peer in self.reachable_peers() {
                directory.send_node_message(peer, Kind::Barrier(request));
            }
        }
    }

    fn forward_if_reachable(&self, node: NodeId, message: Kind) {
        if self.is_reachable(node) {
            self.setup.directory.send_node_message(node, message);
        }
    }

    /// Handles a node's answer that it has passed a barrier. An answer that is on a detour to a
    /// third node is forwarded.
    pub(super) fn on_barrier_answer(&mut self, from: NodeId, answer: BarrierPassed) {
        let node = match answer.detour {
            Some(detour) if NodeId(detour.origin) != self.setup.io.node => {
                self.forward_if_reachable(NodeId(detour.origin), Kind::BarrierPassed(answer));
                return;
            }
            Some(detour) => detour.target,
            None => {
                // The answer may also be one to the leader's question whether a node is
                // unreachable.
                self.add_witness(from, answer.request);
                from.get()
            }
        };

        let is_lagging = answer.lags || self.shell.core().is_disk_sick(NodeId(node));
        self.setup
            .client
            .view()
            .set_peer_lagging(NodeId(node), is_lagging);

        // A forwarded answer may be for an earlier incarnation's request with this number.
        if let Some(barrier) = self.barriers.local.get(&answer.request)
            && barrier.request.index == answer.index
        {
            self.record_barrier_passed(NodeId(node), answer.request, &answer.grants);
        }
    }

    /// Records that `node` has confirmed this node's barrier with `number`, and which read leases
    /// `node` had granted by then. Ends the barrier if it waits for nothing else.
    fn record_barrier_passed(&mut self, node: NodeId, number: u64, grants: &[OpenGrant]) {
        let now_ms = self.lease_clock_ms();
        let Some(barrier) = self.barriers.local.get_mut(&number) else {
            return;
        };
        let is_first_pass = barrier.passed_by.insert(node);
        if !is_first_pass {
            return;
        }

        for grant in grants {
            let end_ms = now_ms + grant.left_ms.min(ReadLease::DURATION_MS_MAX);
            let until_ms = barrier
                .lease_deadlines_ms
                .entry(NodeId(grant.node))
                .or_default();
            *until_ms = end_ms.max(*until_ms);
        }
        self.finish_barrier_if_ready(number);
    }

    /// Ends each barrier of this node that no longer has to wait for a node or a read lease.
    pub(super) fn finish_ready_barriers(&mut self) {
        let numbers: Vec<u64> = self.barriers.local.keys().copied().collect();
        for number in numbers {
            self.finish_barrier_if_ready(number);
        }
    }

    /// Ends this node's barrier with `number` and sends its answers, unless it has to wait for a
    /// node or for a read lease to expire. A barrier that times out without a majority drops its
    /// answers.
    fn finish_barrier_if_ready(&mut self, number: u64) {
        let barrier = &self.barriers.local[&number];
        let now_ms = self.lease_clock_ms();
        // A node that was removed from the cluster at its own request needs no majority: the others
        // have closed their peer links to it.
        let has_majority = self.is_removed_from_cluster() || self.has_majority_passed(barrier);
        let is_complete = has_majority && self.awaited_nodes(barrier).next().is_none();
        let has_timed_out = barrier.age_ticks >= BARRIER_TIMEOUT_TICKS;
        if !is_complete && !has_timed_out {
            return;
        }
        if self.must_await_lease_expiry(barrier, now_ms) {
            return;
        }

        if !is_complete {
            let nodes: Vec<String> = self
                .awaited_nodes(barrier)
                .map(|node| self.node_name(node))
                .collect();
            tracing::warn!(
                ?nodes,
                has_majority,
                "nodes are slow to apply a metadata change"
            );
        }
        let barrier = self
            .barriers
            .local
            .remove(&number)
            .expect("it was just read");
        if !has_majority {
            // Dropping the answers tells the requesters that the outcome is unknown.
            return;
        }

        self.setup
            .client
            .view()
            .read_lease()
            .record_version_propagated(barrier.routing_version);
        for answer in barrier.answers {
            // A failed send can be ignored: the requester has stopped waiting.
            let _ = answer.outcome_tx.send(answer.outcome);
        }
    }

    /// Whether more than half of the voters have passed `barrier`.
    fn has_majority_passed(&self, barrier: &LocalBarrier) -> bool {
        let voters = self.shell.core().voters();
        let missing = voters
            .iter()
            .filter(|voter| !barrier.passed_by.contains(voter))
            .count();
        2 * missing < voters.len()
    }

    /// Whether a node that has not passed `barrier` may still hold a read lease at `now_ms`.
    fn must_await_lease_expiry(&self, barrier: &LocalBarrier, now_ms: u64) -> bool {
        barrier
            .lease_deadlines_ms
            .iter()
            .any(|(&holder, &until_ms)| {
                if until_ms < now_ms {
                    false
                // A voter has restarted and no longer knows whom it granted leases, so any node
                // that has ever run may hold one.
                } else if holder == OpenGrant::ANY_NODE {
                    self.applied_catalog().nodes().any(|(node, record)| {
                        record.process.incarnation > 0 && !barrier.passed_by.contains(&node)
                    })
                } else {
                    !barrier.passed_by.contains(&holder)
                }
            })
    }

    /// Handles a barrier that `sender` asks this node to pass. A barrier that is on a detour to a
    /// third node is forwarded.
    pub(super) fn on_barrier_request(&mut self, sender: NodeId, barrier: Barrier) {
        if let Some(detour) = barrier.detour
            && NodeId(detour.target) != self.setup.io.node
        {
            self.forward_if_reachable(NodeId(detour.target), Kind::Barrier(barrier));
            return;
        }

        let barriers = &mut self.barriers;
        barriers.remote.retain(|(earlier_sender, earlier)| {
            // Only a node's latest question about a suspect needs an answer.
            let has_same_suspect = earlier.suspect != 0 && earlier.suspect == barrier.suspect;
            let is_replaced = *earlier == barrier || has_same_suspect;
            *earlier_sender != sender || !is_replaced
        });
        barriers.highest_requested_index = barriers.highest_requested_index.max(barrier.index);
        barriers.remote.push((sender, barrier));
        self.answer_remote_barriers();
    }

    /// Confirms the other nodes' barriers whose changes this node has published, or may confirm
    /// early because it lags. Before it confirms any early, it makes its own clients wait for those
    /// changes.
    pub(super) fn answer_remote_barriers(&mut self) {
        let is_sick = self.shell.core().is_disk_sick(self.setup.io.node);
        let defers_all = is_sick && self.cut_off_reason().is_some();
        let barriers = &mut self.barriers;
        let published_index = self.published_index;

        let has_missed_barrier = barriers.awaited_index_per_tick.len() >= LAGGING_AFTER_TICKS;
        let is_catching_up = barriers.catch_up_index > published_index;
        let is_lagging = is_sick || has_missed_barrier || is_catching_up;
        if is_lagging {
            barriers.catch_up_index = barriers.highest_requested_index;
        }
        barriers
            .awaited_index_per_tick
            .retain(|index| *index > published_index);

        let view = self.setup.client.view();
        view.set_log_indexes(barriers.catch_up_index, published_index);
        if barriers.awaited_index_per_tick.len() >= SERVE_STALE_AFTER_TICKS {
            view.abandon_catch_up_wait();
        }

        let passable = barriers.remote.extract_if(.., |(_, barrier)| {
            // A barrier that names a suspect asks whether that node is unreachable, so it is
            // answered only while that is so.
            let reaches_suspect = self
                .peer_states
                .get(&NodeId(barrier.suspect))
                .is_some_and(|state| state.is_up());
            let is_deferred = defers_all || (is_lagging && barrier.may_defer);
            (barrier.index <= published_index || is_deferred) && !reaches_suspect
        });
        for (sender, barrier) in passable {
            let answer = BarrierPassed {
                request: barrier.request,
                lags: is_lagging,
                grants: self.leases.unexpired_grants(view.read_lease().now_ms()),
                index: barrier.index,
                detour: barrier.detour,
            };
            self.setup
                .directory
                .send_node_message(sender, Kind::BarrierPassed(answer));
        }
    }

    /// Ages this node's barriers by a tick, ends or repeats them, and measures how far this node
    /// lags behind the barriers of others.
    pub(super) fn tick_barriers(&mut self) {
        for barrier in self.barriers.local.values_mut() {
            barrier.age_ticks += 1;
        }
        self.finish_ready_barriers();

        // A peer link may have lost the barrier or its answer.
        for barrier in self.barriers.local.values() {
            if barrier.age_ticks > 0 && barrier.age_ticks.is_multiple_of(RESEND_AFTER_TICKS) {
                self.send_barrier(barrier);
            }
        }
        self.tick_lag();
    }

    /// Counts a tick of lag if another node's barrier waits for an entry that is not published.
    fn tick_lag(&mut self) {
        let barriers = &mut self.barriers;
        let is_behind = barriers.highest_requested_index > self.published_index;
        if !is_behind || barriers.awaited_index_per_tick.len() >= SERVE_STALE_AFTER_TICKS {
            return;
        }

        barriers
            .awaited_index_per_tick
            .push_back(barriers.highest_requested_index);
        let lag_ticks = barriers.awaited_index_per_tick.len();
        if lag_ticks == LAGGING_AFTER_TICKS {
            tracing::info!(
                "this node is slow to apply metadata changes; its clients wait for them"
            );
        } else if lag_ticks == SERVE_STALE_AFTER_TICKS {
            tracing::warn!(
                "this node is far behind, and serves its clients with outdated metadata"
            );
        }
        self.answer_remote_barriers();
    }
}
