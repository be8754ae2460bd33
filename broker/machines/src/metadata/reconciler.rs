//! Keeps the cluster's redundancy: compares each replicated queue's placement with what is wanted,
//! and plans moves.
//!
//! It runs on the metadata's leader. All that it needs is in the catalog, so the next leader goes
//! on where it has stopped. It never leaves a queue with fewer replicas than before. A queue's
//! leader performs the move: see `moves.rs`.

use std::collections::BTreeMap;

use warren_proto::{GroupId, NodeId};

use super::change::Change;
use super::moves::REPLICAS_MAX;
use super::objects::{Placement, Queue};
use super::view::Catalog;

/// The global parameter with which an operator pauses the reconciler: it is `true` then.
pub const PAUSE_PARAMETER: &str = "reconciliation_paused";
/// How often the reconciler looks at a cluster in which it has found nothing to do.
const IDLE_MS: u64 = 1_000;
/// A change that has had no effect for this long is planned again.
const APPLY_MS: u64 = 10_000;
/// After this time a move no longer counts against [`Rules::moves_max`], so that crashed queues
/// cannot hold up all others.
const MOVE_MS: u64 = 600_000;

/// A node's options for the reconciler. Those of the metadata's leader apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules {
    pub is_enabled: bool,
    /// The number of replicas of a queue for which nobody has chosen one.
    pub group_size: usize,
    /// The least number of replicas of any queue.
    pub group_size_min: usize,
    /// How many moves may be under way at a time.
    pub moves_max: usize,
    /// How long a node must have been up before it gets replicas.
    pub delay_ms: u64,
    /// How long a node must have been down before its replicas are replaced; 0: for ever.
    pub replace_after_ms: u64,
}

impl Rules {
    /// How many replicas the queue should have, if there are enough nodes.
    pub fn size_of(&self, queue: &Queue) -> usize {
        let size = queue
            .wish()
            .size
            .map_or_else(|| self.declared_size_of(queue), |size| size as usize);
        size.max(queue.settings.target_group_size.unwrap_or(0) as usize)
            .max(self.group_size_min)
            .min(REPLICAS_MAX)
    }

    /// The size that the queue has unless an operator or a target changes it.
    pub fn declared_size_of(&self, queue: &Queue) -> usize {
        queue
            .settings
            .group_size
            .map_or(self.group_size, |size| size as usize)
    }
}

/// What a node knows beside the catalog.
pub struct Facts<'a> {
    /// On a clock that stands still while the node is frozen.
    pub now_ms: u64,
    pub leads: bool,
    /// Whether this node hears a node, or is that node.
    pub hears: &'a dyn Fn(NodeId) -> bool,
    pub has_disk_alarm: &'a dyn Fn(NodeId) -> bool,
}

/// Why a queue moves. The most urgent reason comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Reason {
    #[error("too few replicas, with {up} up")]
    Repair { up: usize },
    #[error("too many replicas in one zone")]
    Zone,
    #[error("a new node's share of the replicas")]
    ReplicaShare,
    #[error("a new node's share of the leaders")]
    LeaderShare,
}

pub struct Reconciler {
    rules: Rules,
    /// Whether each node is up, and since when.
    states: BTreeMap<NodeId, (bool, u64)>,
    started: BTreeMap<GroupId, Started>,
    next_ms: u64,
}

/// A move that this reconciler has submitted.
struct Started {
    at_ms: u64,
    from: Placement,
    added: Vec<NodeId>,
}

/// The nodes, by what the reconciler may do with them.
#[derive(Default)]
struct Nodes {
    up: Vec<NodeId>,
    /// Those that may get replicas.
    usable: Vec<NodeId>,
    /// Those that have been down for too long.
    overdue: Vec<NodeId>,
    /// Those that are to get their share now. None while a node is away, because it would not take
    /// part in the sharing.
    new: Vec<NodeId>,
}

/// A possible move of one queue.
struct Step {
    reason: Reason,
    /// How much more the node that gives has than the node that gets.
    gain: usize,
    replicas: Vec<NodeId>,
    leader: NodeId,
}

impl Reconciler {
    pub fn new(rules: Rules) -> Self {
        Self {
            rules,
            states: BTreeMap::new(),
            started: BTreeMap::new(),
            next_ms: 0,
        }
    }

    /// Must be called periodically on every node, so that a new leader knows for how long a node
    /// has been down. Returns the changes to submit, each move with its reason.
    pub fn tick(&mut self, catalog: &Catalog, facts: &Facts<'_>) -> Vec<(Change, Option<Reason>)> {
        let now_ms = facts.now_ms;
        self.states.retain(|node, _| catalog.node(*node).is_some());
        for (node, known) in catalog.nodes() {
            let is_up = known.live && (facts.hears)(node);
            if self
                .states
                .get(&node)
                .is_none_or(|(was_up, _)| *was_up != is_up)
            {
                self.states.insert(node, (is_up, now_ms));
            }
        }
        if !facts.leads || !self.rules.is_enabled || now_ms < self.next_ms {
            return Vec::new();
        }
        let nodes = self.classify(catalog, facts);
        let mut is_applied = true;
        self.started.retain(|group, started| {
            let Some(queue) = catalog.queue_by_group(*group) else {
                return false;
            };
            let is_on_its_way =
                queue.placement == started.from && now_ms < started.at_ms + APPLY_MS;
            is_applied &= !is_on_its_way;
            let advances = nodes.may_move(queue) && nodes.are_up(&started.added);
            is_on_its_way
                || (queue.moves().is_some() && advances && now_ms < started.at_ms + MOVE_MS)
        });
        if !is_applied {
            return Vec::new();
        }
        let changes = if catalog.is_reconciliation_paused() {
            Vec::new()
        } else {
            self.plan(catalog, &nodes, now_ms)
        };
        if self.started.is_empty() {
            self.next_ms = now_ms + IDLE_MS;
        }
        changes
    }

    fn classify(&self, catalog: &Catalog, facts: &Facts<'_>) -> Nodes {
        let mut nodes = Nodes::default();
        let mut is_calm = true;
        for (node, known) in catalog
            .nodes()
            .filter(|(_, known)| known.process.incarnation > 0)
        {
            let (is_up, since_ms) = self.states[&node];
            let for_ms = facts.now_ms - since_ms;
            nodes.up.extend(is_up.then_some(node));
            if is_up
                && for_ms >= self.rules.delay_ms
                && !known.draining
                && !(facts.has_disk_alarm)(node)
            {
                nodes.usable.push(node);
                nodes.new.extend(known.awaits_share.then_some(node));
            } else if !known.live
                && self.rules.replace_after_ms > 0
                && for_ms >= self.rules.replace_after_ms
            {
                nodes.overdue.push(node);
            } else {
                is_calm = false;
            }
        }
        nodes.new.retain(|_| is_calm);
        nodes
    }

    fn plan(
        &mut self,
        catalog: &Catalog,
        nodes: &Nodes,
        now_ms: u64,
    ) -> Vec<(Change, Option<Reason>)> {
        // Each move is planned on a catalog that has the moves before it.
        let mut catalog = catalog.clone();
        let mut changes = Vec::new();
        while self.started.len() < self.rules.moves_max {
            let free = catalog
                .layouts()
                .filter(|(queue, _)| !self.started.contains_key(&queue.group));
            let steps = free.filter_map(|(queue, _)| {
                Some((queue.clone(), nodes.step(&catalog, queue, &self.rules)?))
            });
            let Some((queue, step)) =
                steps.min_by_key(|(_, step)| (step.reason, std::cmp::Reverse(step.gain)))
            else {
                break;
            };
            let Step {
                reason,
                replicas,
                leader,
                ..
            } = step;
            let added = replicas
                .iter()
                .copied()
                .filter(|node| !queue.wanted().contains(node))
                .collect();
            self.started.insert(
                queue.group,
                Started {
                    at_ms: now_ms,
                    from: queue.placement.clone(),
                    added,
                },
            );
            let group = queue.group;
            let wish = queue.wish().clone();
            let expected = Some(Box::new(queue.placement.clone()));
            let change = Change::PlaceQueue {
                group,
                replicas,
                leader,
                wish,
                expected,
            };
            catalog = catalog
                .dry_run([&change].into_iter())
                .expect("a step has distinct nodes, and not too many");
            changes.push((change, Some(reason)));
        }
        let is_under_way = |queue: &Queue| queue.moves().is_some() && nodes.are_up(queue.wanted());
        if self.started.is_empty() && !catalog.layouts().any(|(queue, _)| is_under_way(queue)) {
            changes.extend(
                nodes
                    .new
                    .iter()
                    .map(|node| (Change::ShareAssigned { node: *node }, None)),
            );
        }
        changes
    }
}

impl Nodes {
    fn count_up(&self, nodes: &[NodeId]) -> usize {
        nodes.iter().filter(|node| self.up.contains(node)).count()
    }

    fn are_up(&self, nodes: &[NodeId]) -> bool {
        self.count_up(nodes) == nodes.len()
    }

    /// Whether the queue's group may have a majority. During a move, it is not known which replicas
    /// vote.
    fn may_move(&self, queue: &Queue) -> bool {
        2 * self.count_up(queue.replicas()) + usize::from(queue.moves().is_some())
            > queue.replicas().len()
    }

    /// The most urgent move that the queue needs and can make.
    fn step(&self, catalog: &Catalog, queue: &Queue, rules: &Rules) -> Option<Step> {
        let is_settled = queue.moves().is_none();
        if !self.may_move(queue)
            || !(is_settled
                || queue
                    .wanted()
                    .iter()
                    .any(|node| self.overdue.contains(node)))
        {
            return None;
        }
        let size = rules.size_of(queue).max(queue.wanted().len());
        let repaired = self.repair(catalog, queue, size);
        let (reason, replicas) = match repaired != queue.wanted() {
            true => (
                Reason::Repair {
                    up: self.count_up(queue.wanted()),
                },
                repaired,
            ),
            false if !is_settled => return None,
            false => match self.leave_crowded_zone(catalog, queue, size) {
                Some(replicas) => (Reason::Zone, replicas),
                None => return self.share(catalog, queue),
            },
        };
        Some(Step {
            reason,
            gain: 0,
            leader: catalog.leader_among(queue, &replicas),
            replicas,
        })
    }

    /// The queue's replicas after those on overdue nodes are replaced and the missing ones added,
    /// as far as there are nodes.
    fn repair(&self, catalog: &Catalog, queue: &Queue, size: usize) -> Vec<NodeId> {
        let mut replicas = queue.wanted().to_vec();
        for node in queue
            .wanted()
            .iter()
            .filter(|node| self.overdue.contains(node))
        {
            let others = without(&replicas, *node);
            let in_zone = |node| catalog.count_in_zone_of(node, &others);
            // It must not make another zone indispensable: the replica would stay there when this
            // one is back.
            let is_harmless = |spare: &NodeId| {
                in_zone(*spare) <= in_zone(*node) || in_zone(*spare) < (size - 1) / 2
            };
            let spare = catalog.spare_node(&queue.wish().excluded, &others, size, &self.usable);
            if let Some(spare) = spare.filter(is_harmless) {
                replicas = [others, vec![spare]].concat();
            }
        }
        catalog.filled(&queue.wish().excluded, replicas, size, &self.usable)
    }

    fn leave_crowded_zone(
        &self,
        catalog: &Catalog,
        queue: &Queue,
        size: usize,
    ) -> Option<Vec<NodeId>> {
        let replicas = queue.wanted();
        // That is the usual case, and cheaper to see than how many a zone may have.
        if replicas
            .iter()
            .all(|node| catalog.count_in_zone_of(*node, replicas) <= 1.max((size - 1) / 2))
        {
            return None;
        }
        let zone_max = catalog.zone_replicas_max(&queue.wish().excluded, size);
        let crowded = replicas
            .iter()
            .copied()
            .filter(|node| catalog.count_in_zone_of(*node, replicas) > zone_max);
        let leaving =
            crowded.max_by_key(|node| (!self.up.contains(node), catalog.load(*node).replicas))?;
        let others = without(replicas, leaving);
        let spare = catalog.spare_node(&queue.wish().excluded, &others, size, &self.usable)?;
        Some([others, vec![spare]].concat())
    }

    /// A move that gives a new node a replica or the leader. It narrows a difference of two or
    /// more, so that none is undone.
    fn share(&self, catalog: &Catalog, queue: &Queue) -> Option<Step> {
        let replicas = queue.wanted();
        let leader = queue.preferred_leader();
        // While a single replica moves, its queue depends on two nodes.
        if queue.is_pinned() || replicas.len() == 1 || !self.are_up(replicas) {
            return None;
        }
        let mut steps = Vec::new();
        for new in self
            .new
            .iter()
            .copied()
            .filter(|node| !queue.wish().excluded.contains(node))
        {
            if replicas.contains(&new) {
                let gain = catalog
                    .load(leader)
                    .leaders
                    .saturating_sub(catalog.load(new).leaders);
                steps.push(Step {
                    reason: Reason::LeaderShare,
                    gain,
                    replicas: replicas.to_vec(),
                    leader: new,
                });
                continue;
            }
            for old in replicas.iter().copied() {
                let others = without(replicas, old);
                if catalog.count_in_zone_of(new, &others) <= catalog.count_in_zone_of(old, &others)
                {
                    let gain = catalog
                        .load(old)
                        .replicas
                        .saturating_sub(catalog.load(new).replicas);
                    let replicas = [others, vec![new]].concat();
                    let leader = catalog.leader_among(queue, &replicas);
                    steps.push(Step {
                        reason: Reason::ReplicaShare,
                        gain,
                        replicas,
                        leader,
                    });
                }
            }
        }
        steps
            .into_iter()
            .filter(|step| step.gain >= 2)
            .min_by_key(|step| (step.reason, std::cmp::Reverse(step.gain)))
    }
}

fn without(nodes: &[NodeId], node: NodeId) -> Vec<NodeId> {
    nodes
        .iter()
        .copied()
        .filter(|other| *other != node)
        .collect()
}

impl Catalog {
    /// See [`PAUSE_PARAMETER`].
    pub fn is_reconciliation_paused(&self) -> bool {
        self.global_parameter(PAUSE_PARAMETER)
            .is_some_and(|value| value == true)
    }
}
