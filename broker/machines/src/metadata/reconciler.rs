//! Keeps the cluster's redundancy: compares each replicated queue's placement with the desired one,
//! and plans moves.
//!
//! The reconciler runs on the leader of the metadata's Raft group. All that it needs is in the
//! catalog, so the next leader goes on where the last one has stopped. It never leaves a queue with
//! fewer replicas than before. A queue's own leader performs the move: see `moves.rs`.
//!
//! A *move* changes which nodes have a queue's replicas, or which one is its preferred leader. A
//! node *awaits its share* if it is new or has lost its replicas, and the reconciler has yet to
//! rebalance replicas and leaders onto it. A node is *overdue* if it has been down for so long that
//! its replicas are replaced. A *zone* is a failure domain.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use warren_proto::{GroupId, NodeId};

use super::catalog::Catalog;
use super::change::Change;
use super::moves::REPLICAS_MAX;
use super::objects::{Placement, Queue};
use super::placement::tolerated_failures;

/// The name of the global parameter that an operator sets to `true` to pause the reconciler.
pub const PAUSE_PARAMETER: &str = "reconciliation_paused";
/// How often the reconciler looks at a cluster in which it has found nothing to do.
const IDLE_PLAN_INTERVAL_MS: u64 = 1_000;
/// A move that was submitted, but has not been applied for this long, is planned again.
const MOVE_APPLY_TIMEOUT_MS: u64 = 10_000;
/// After this time a move no longer counts against [`ReconcilerOptions::concurrent_moves_max`], so
/// that crashed queues cannot hold up all others.
const MOVE_TIMEOUT_MS: u64 = 600_000;
/// A rebalancing move is only made if the giving node has at least this many more replicas, or
/// leaders, than the receiving node. With a difference of 1, a later move could undo the move.
const IMBALANCE_MIN: usize = 2;

/// A node's options for the reconciler. Only the options of the metadata's leader take effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReconcilerOptions {
    /// Whether the reconciler plans any moves.
    pub is_enabled: bool,
    /// The default number of replicas, for a queue for which neither its declaration nor an
    /// operator has chosen a number.
    pub default_group_size: usize,
    /// The least number of replicas of any queue.
    pub group_size_min: usize,
    /// How many moves may be under way at a time.
    pub concurrent_moves_max: usize,
    /// How long a node must have been up before it gets replicas.
    pub node_uptime_ms_min: u64,
    /// How long a node must have been down before its replicas are replaced; 0: they are never
    /// replaced.
    pub replace_after_downtime_ms: u64,
}

impl ReconcilerOptions {
    /// How many replicas the queue should have, if there are enough nodes.
    pub fn target_replica_count(&self, queue: &Queue) -> usize {
        let chosen_size = match queue.placement_constraints().size {
            Some(size) => size as usize,
            None => self.declared_replica_count(queue),
        };
        let target_size = queue.settings.target_group_size.unwrap_or(0) as usize;
        chosen_size
            .max(target_size)
            .max(self.group_size_min)
            .min(REPLICAS_MAX)
    }

    /// The number of replicas that the queue's declaration asks for, or else the configured
    /// default.
    pub fn declared_replica_count(&self, queue: &Queue) -> usize {
        queue
            .settings
            .group_size
            .map_or(self.default_group_size, |size| size as usize)
    }
}

/// What the reconciler needs to know besides the catalog.
pub struct TickInput<'a> {
    /// The current time, on a clock that stands still while the node is frozen.
    pub now_ms: u64,
    /// Whether this node leads the metadata.
    pub is_metadata_leader: bool,
    /// Tells whether this node can reach a node. It always reaches itself.
    pub is_reachable: &'a dyn Fn(NodeId) -> bool,
    /// Tells whether a node's disk is too full or too slow for new replicas.
    pub has_disk_alarm: &'a dyn Fn(NodeId) -> bool,
}

/// Why a queue moves. The most urgent reason comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum MoveReason {
    /// The queue has fewer replicas than it should, or one on a node that has been down for too
    /// long.
    #[error("too few replicas, with {up} up")]
    Repair {
        /// How many of the replicas are on nodes that are up. The fewer, the more urgent.
        up: usize,
    },
    /// One zone has too many of the queue's replicas.
    #[error("too many replicas in one zone")]
    CrowdedZone,
    /// Rebalancing: a new or underloaded node takes over one of the queue's replicas.
    #[error("a new node's share of the replicas")]
    RebalanceReplicas,
    /// Rebalancing: a new or underloaded node becomes the queue's preferred leader.
    #[error("a new node's share of the leaders")]
    RebalanceLeaders,
}

/// Plans the moves that keep queues replicated and spread over zones and nodes. Every node has a
/// reconciler, but only the one on the metadata's leader plans moves.
pub struct Reconciler {
    options: ReconcilerOptions,
    node_availability: BTreeMap<NodeId, NodeAvailability>,
    /// The moves that count against [`ReconcilerOptions::concurrent_moves_max`], by the queue's
    /// group.
    submitted_moves: BTreeMap<GroupId, SubmittedMove>,
    /// Nothing is planned before this time.
    next_plan_at_ms: u64,
}

/// Whether a node is up, and since when this reconciler has seen it so.
#[derive(Clone, Copy)]
struct NodeAvailability {
    is_up: bool,
    changed_at_ms: u64,
}

/// A move that this reconciler has submitted.
struct SubmittedMove {
    submitted_at_ms: u64,
    old_placement: Placement,
    /// The nodes that get a new replica.
    added_nodes: Vec<NodeId>,
}

/// The nodes that have ever started, classified by what the reconciler may do with them.
#[derive(Default)]
struct ClassifiedNodes {
    /// The nodes that are live and reachable.
    up: Vec<NodeId>,
    /// The nodes that may get replicas.
    eligible_for_replicas: Vec<NodeId>,
    /// The nodes that have been down for so long that their replicas are replaced.
    down_too_long: Vec<NodeId>,
    /// The nodes onto which replicas and leaders are to be rebalanced now. Empty while any node is
    /// neither eligible for replicas nor down for too long, because the rebalancing would leave
    /// that node out.
    awaiting_rebalance: Vec<NodeId>,
}

/// A possible move of one queue.
struct CandidateMove {
    reason: MoveReason,
    /// For a rebalancing move: how many more replicas or leaders the giving node has than the
    /// receiving one. Otherwise 0.
    imbalance: usize,
    replicas: Vec<NodeId>,
    leader: NodeId,
}

impl CandidateMove {
    /// The move's sort key: the lowest is the most urgent.
    fn urgency_key(&self) -> (MoveReason, Reverse<usize>) {
        (self.reason, Reverse(self.imbalance))
    }
}

impl SubmittedMove {
    /// Whether the change that starts this move is probably still waiting to be committed and
    /// applied.
    fn is_awaiting_apply(&self, queue: &Queue, now_ms: u64) -> bool {
        queue.placement == self.old_placement
            && now_ms < self.submitted_at_ms + MOVE_APPLY_TIMEOUT_MS
    }

    /// Whether the queue is moving, and can be expected to finish.
    fn is_progressing(&self, queue: &Queue, nodes: &ClassifiedNodes, now_ms: u64) -> bool {
        queue.move_epoch().is_some()
            && nodes.may_have_quorum(queue)
            && nodes.are_all_up(&self.added_nodes)
            && now_ms < self.submitted_at_ms + MOVE_TIMEOUT_MS
    }
}

impl Reconciler {
    /// A reconciler that has not seen any node yet.
    pub fn new(options: ReconcilerOptions) -> Self {
        Self {
            options,
            node_availability: BTreeMap::new(),
            submitted_moves: BTreeMap::new(),
            next_plan_at_ms: 0,
        }
    }

    /// Returns the changes to submit now, each with its reason if it is a move.
    ///
    /// Must be called periodically on every node, so that a new leader knows for how long a node
    /// has been down.
    pub fn tick(
        &mut self,
        catalog: &Catalog,
        facts: &TickInput<'_>,
    ) -> Vec<(Change, Option<MoveReason>)> {
        let now_ms = facts.now_ms;
        self.update_node_availability(catalog, facts);
        if !facts.is_metadata_leader || !self.options.is_enabled || now_ms < self.next_plan_at_ms {
            return Vec::new();
        }

        let nodes = self.classify_nodes(catalog, facts);
        // Stop counting the moves that have finished or are stuck.
        self.submitted_moves.retain(|group, submitted| {
            catalog.queue_by_group(*group).is_some_and(|queue| {
                submitted.is_awaiting_apply(queue, now_ms)
                    || submitted.is_progressing(queue, &nodes, now_ms)
            })
        });
        // Wait until the earlier moves are in the catalog, because a plan must count their load.
        if self.has_unapplied_moves(catalog, now_ms) {
            return Vec::new();
        }

        let changes = if catalog.is_reconciliation_paused() {
            Vec::new()
        } else {
            self.plan_moves(catalog, &nodes, now_ms)
        };
        if self.submitted_moves.is_empty() {
            self.next_plan_at_ms = now_ms + IDLE_PLAN_INTERVAL_MS;
        }
        changes
    }

    /// Notes which nodes have come up or gone down since the last tick.
    fn update_node_availability(&mut self, catalog: &Catalog, facts: &TickInput<'_>) {
        self.node_availability
            .retain(|id, _| catalog.node(*id).is_some());

        for (id, node) in catalog.nodes() {
            let is_up = node.live && (facts.is_reachable)(id);
            let has_changed = self
                .node_availability
                .get(&id)
                .is_none_or(|state| state.is_up != is_up);
            if has_changed {
                let changed_at_ms = facts.now_ms;
                self.node_availability.insert(
                    id,
                    NodeAvailability {
                        is_up,
                        changed_at_ms,
                    },
                );
            }
        }
    }

    fn has_unapplied_moves(&self, catalog: &Catalog, now_ms: u64) -> bool {
        self.submitted_moves.iter().any(|(group, submitted)| {
            catalog
                .queue_by_group(*group)
                .is_some_and(|queue| submitted.is_awaiting_apply(queue, now_ms))
        })
    }

    fn classify_nodes(&self, catalog: &Catalog, facts: &TickInput<'_>) -> ClassifiedNodes {
        let mut nodes = ClassifiedNodes::default();
        let mut is_any_node_away = false;

        for (id, node) in catalog.nodes().filter(|(_, node)| node.has_started()) {
            let state = self.node_availability[&id];
            let duration_ms = facts.now_ms - state.changed_at_ms;
            if state.is_up {
                nodes.up.push(id);
            }

            let is_steadily_up = state.is_up && duration_ms >= self.options.node_uptime_ms_min;
            let is_usable = is_steadily_up && !node.draining && !(facts.has_disk_alarm)(id);
            let replace_after_ms = self.options.replace_after_downtime_ms;
            let is_overdue = !node.live && replace_after_ms > 0 && duration_ms >= replace_after_ms;

            if is_usable {
                nodes.eligible_for_replicas.push(id);
                if node.awaits_share {
                    nodes.awaiting_rebalance.push(id);
                }
            } else if is_overdue {
                nodes.down_too_long.push(id);
            } else {
                is_any_node_away = true;
            }
        }

        if is_any_node_away {
            nodes.awaiting_rebalance.clear();
        }
        nodes
    }

    /// Plans the most urgent moves, as many as may be under way, and records them as submitted.
    /// When nothing is left to move, it returns the changes that mark the rebalancing onto new
    /// nodes as done.
    fn plan_moves(
        &mut self,
        catalog: &Catalog,
        nodes: &ClassifiedNodes,
        now_ms: u64,
    ) -> Vec<(Change, Option<MoveReason>)> {
        // Each move is planned on a catalog that has the moves before it.
        let mut catalog = catalog.clone();
        let mut changes = Vec::new();

        while self.submitted_moves.len() < self.options.concurrent_moves_max {
            let Some((queue, candidate)) = self.most_urgent_move(&catalog, nodes) else {
                break;
            };

            let mut added_nodes = candidate.replicas.clone();
            added_nodes.retain(|node| !queue.target_replicas().contains(node));
            let submitted = SubmittedMove {
                submitted_at_ms: now_ms,
                old_placement: queue.placement.clone(),
                added_nodes,
            };
            let earlier = self.submitted_moves.insert(queue.group, submitted);
            assert!(
                earlier.is_none(),
                "a queue with a submitted move is no candidate"
            );

            let change = Change::PlaceQueue {
                group: queue.group,
                replicas: candidate.replicas,
                leader: candidate.leader,
                wish: queue.placement_constraints().clone(),
                expected: Some(Box::new(queue.placement.clone())),
            };
            catalog = catalog
                .dry_run([&change].into_iter())
                .expect("a move has distinct nodes, and not too many");
            changes.push((change, Some(candidate.reason)));
        }

        // A move to a node that is down may never end, so it does not delay `ShareAssigned`.
        let is_moving = |queue: &Queue| {
            queue.move_epoch().is_some() && nodes.are_all_up(queue.target_replicas())
        };
        let is_idle = self.submitted_moves.is_empty()
            && !catalog
                .queue_per_layout()
                .any(|(queue, _)| is_moving(queue));
        if is_idle {
            for node in &nodes.awaiting_rebalance {
                changes.push((Change::ShareAssigned { node: *node }, None));
            }
        }
        changes
    }

    /// The most urgent move in the cluster, with its queue. Of each set of queues that are placed
    /// alike (a layout), only the oldest is considered, because the others need the same move.
    fn most_urgent_move<'a>(
        &self,
        catalog: &'a Catalog,
        nodes: &ClassifiedNodes,
    ) -> Option<(&'a Queue, CandidateMove)> {
        catalog
            .queue_per_layout()
            .filter(|(queue, _)| !self.submitted_moves.contains_key(&queue.group))
            .filter_map(|(queue, _)| {
                let candidate = nodes.best_move(catalog, queue, &self.options)?;
                Some((queue.as_ref(), candidate))
            })
            .min_by_key(|(_, candidate)| candidate.urgency_key())
    }
}

impl ClassifiedNodes {
    fn count_up(&self, nodes: &[NodeId]) -> usize {
        nodes.iter().filter(|node| self.up.contains(node)).count()
    }

    fn are_all_up(&self, nodes: &[NodeId]) -> bool {
        self.count_up(nodes) == nodes.len()
    }

    /// Whether a majority of the queue's voters may be up. Its Raft group needs that majority to
    /// change its members.
    fn may_have_quorum(&self, queue: &Queue) -> bool {
        let replicas = queue.replicas();
        let up_count = self.count_up(replicas);
        if queue.move_epoch().is_some() {
            // During a move, it is not known which replicas vote, so half of them may be enough.
            2 * up_count >= replicas.len()
        } else {
            2 * up_count > replicas.len()
        }
    }

    /// The most urgent move that the queue needs and can make.
    fn best_move(
        &self,
        catalog: &Catalog,
        queue: &Queue,
        rules: &ReconcilerOptions,
    ) -> Option<CandidateMove> {
        if !self.may_have_quorum(queue) {
            return None;
        }
        // A move in progress is only changed to replace a target node that has been down for too
        // long.
        let is_moving = queue.move_epoch().is_some();
        let has_overdue_target = queue
            .target_replicas()
            .iter()
            .any(|node| self.down_too_long.contains(node));
        if is_moving && !has_overdue_target {
            return None;
        }

        let move_to = |replicas: Vec<NodeId>, reason| CandidateMove {
            reason,
            imbalance: 0,
            leader: catalog.choose_leader_among(queue, &replicas),
            replicas,
        };

        let size = rules
            .target_replica_count(queue)
            .max(queue.target_replicas().len());
        let repaired = self.repaired_replicas(catalog, queue, size);
        if repaired != queue.target_replicas() {
            let up = self.count_up(queue.target_replicas());
            return Some(move_to(repaired, MoveReason::Repair { up }));
        }
        if is_moving {
            return None;
        }
        if let Some(replicas) = self.replicas_leaving_crowded_zone(catalog, queue, size) {
            return Some(move_to(replicas, MoveReason::CrowdedZone));
        }
        self.best_rebalancing_move(catalog, queue)
    }

    /// The replicas that the queue would have after a repair: those on nodes that have been down
    /// for too long are replaced, and missing ones are added, as far as there are suitable nodes.
    /// `size` is the number of replicas that the queue should have.
    fn repaired_replicas(&self, catalog: &Catalog, queue: &Queue, size: usize) -> Vec<NodeId> {
        let excluded = &queue.placement_constraints().excluded;
        let mut replicas = queue.target_replicas().to_vec();

        for overdue in queue
            .target_replicas()
            .iter()
            .filter(|node| self.down_too_long.contains(node))
        {
            let others = without_node(&replicas, *overdue);
            let Some(spare) =
                catalog.node_for_new_replica(excluded, &others, size, &self.eligible_for_replicas)
            else {
                continue;
            };

            // The replacement must not put so many replicas into its zone that the queue's quorum
            // depends on that zone. The replica would stay there even after the failed node's zone
            // is back.
            let others_in_new_zone = catalog.count_in_zone_of(spare, &others);
            let others_in_old_zone = catalog.count_in_zone_of(*overdue, &others);
            let is_no_worse = others_in_new_zone <= others_in_old_zone;
            let new_zone_may_fail = others_in_new_zone < tolerated_failures(size);
            if is_no_worse || new_zone_may_fail {
                replicas = with_node(others, spare);
            }
        }

        catalog.grow_replicas(excluded, replicas, size, &self.eligible_for_replicas)
    }

    /// The replicas that the queue would have after one has moved out of a zone that has too many
    /// of them. `None` if no zone has too many, or if no node can take the replica.
    fn replicas_leaving_crowded_zone(
        &self,
        catalog: &Catalog,
        queue: &Queue,
        size: usize,
    ) -> Option<Vec<NodeId>> {
        let replicas = queue.target_replicas();
        let excluded = &queue.placement_constraints().excluded;
        let replicas_in_zone = |node: &NodeId| catalog.count_in_zone_of(*node, replicas);

        // Fast path for the usual case, which avoids computing the exact limit per zone.
        let always_allowed = tolerated_failures(size).max(1);
        if replicas
            .iter()
            .all(|node| replicas_in_zone(node) <= always_allowed)
        {
            return None;
        }

        // Prefer to move the replica of a node that is down, then that of the most loaded node.
        let zone_max = catalog.replicas_per_zone_max(excluded, size);
        let leaving_node = replicas
            .iter()
            .copied()
            .filter(|node| replicas_in_zone(node) > zone_max)
            .max_by_key(|node| {
                (
                    !self.up.contains(node),
                    catalog.node_load(*node).replica_count,
                )
            })?;

        let others = without_node(replicas, leaving_node);
        let spare =
            catalog.node_for_new_replica(excluded, &others, size, &self.eligible_for_replicas)?;
        Some(with_node(others, spare))
    }

    /// The best rebalancing move for this queue: it gives one of the queue's replicas, or the
    /// preferred leadership, to a node that awaits rebalancing.
    fn best_rebalancing_move(&self, catalog: &Catalog, queue: &Queue) -> Option<CandidateMove> {
        let replicas = queue.target_replicas();
        // A single replica stays: while it moves, its queue would depend on two nodes.
        if queue.is_pinned() || replicas.len() == 1 || !self.are_all_up(replicas) {
            return None;
        }

        let mut candidates = Vec::new();
        for &receiver in &self.awaiting_rebalance {
            if queue.placement_constraints().excluded.contains(&receiver) {
                continue;
            }
            if replicas.contains(&receiver) {
                candidates.push(leader_rebalancing_move(catalog, queue, receiver));
                continue;
            }
            for &giver in replicas {
                if let Some(candidate) = replica_rebalancing_move(catalog, queue, giver, receiver) {
                    candidates.push(candidate);
                }
            }
        }

        candidates
            .into_iter()
            .filter(|candidate| candidate.imbalance >= IMBALANCE_MIN)
            .min_by_key(CandidateMove::urgency_key)
    }
}

/// The rebalancing move that makes `receiver` the queue's preferred leader. `receiver` already has
/// a replica of the queue.
fn leader_rebalancing_move(catalog: &Catalog, queue: &Queue, receiver: NodeId) -> CandidateMove {
    let giver_load = catalog.node_load(queue.preferred_leader()).leader_count;
    CandidateMove {
        reason: MoveReason::RebalanceLeaders,
        imbalance: giver_load.saturating_sub(catalog.node_load(receiver).leader_count),
        replicas: queue.target_replicas().to_vec(),
        leader: receiver,
    }
}

/// The move of the queue's replica from `giver` to `receiver`; `None` if it would put the replica
/// into a more crowded zone.
fn replica_rebalancing_move(
    catalog: &Catalog,
    queue: &Queue,
    giver: NodeId,
    receiver: NodeId,
) -> Option<CandidateMove> {
    let others = without_node(queue.target_replicas(), giver);
    if catalog.count_in_zone_of(receiver, &others) > catalog.count_in_zone_of(giver, &others) {
        return None;
    }

    let giver_load = catalog.node_load(giver).replica_count;
    let replicas = with_node(others, receiver);
    Some(CandidateMove {
        reason: MoveReason::RebalanceReplicas,
        imbalance: giver_load.saturating_sub(catalog.node_load(receiver).replica_count),
        leader: catalog.choose_leader_among(queue, &replicas),
        replicas,
    })
}

/// `nodes` followed by `node`.
fn with_node(mut nodes: Vec<NodeId>, node: NodeId) -> Vec<NodeId> {
    nodes.push(node);
    nodes
}

/// A copy of `nodes` that lacks `node`.
fn without_node(nodes: &[NodeId], node: NodeId) -> Vec<NodeId> {
    nodes
        .iter()
        .copied()
        .filter(|other| *other != node)
        .collect()
}

impl Catalog {
    /// Whether an operator has paused the reconciler with [`PAUSE_PARAMETER`].
    pub fn is_reconciliation_paused(&self) -> bool {
        self.global_parameter(PAUSE_PARAMETER) == Some(serde_json::Value::Bool(true))
    }
}
