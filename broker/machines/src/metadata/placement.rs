//! Which nodes get a queue's replicas: when it is declared, and when it needs another one.

use std::collections::BTreeSet;

use warren_proto::NodeId;

use super::arguments::{Kind, LeaderLocator};
use super::change::DeclareQueue;
use super::nodes::recovery_epoch_of;
use super::objects::{Placement, Queue};
use super::view::Catalog;

/// Chooses a new queue's replicas, preferred leader first. The local node comes first. Then nodes
/// are preferred whose zone has room, then live ones, then those whose zone has the fewest of the
/// replicas, then the least loaded, then lower ids.
///
/// Returns at least one node and at most `group_size`. A queue that is declared while a node is
/// down, or before one of the `members` has first started, still gets its full set of replicas. The
/// absent node catches up later.
pub fn place(
    catalog: &Catalog,
    local: NodeId,
    live: &[NodeId],
    members: &[NodeId],
    group_size: usize,
) -> Vec<NodeId> {
    // Skip nodes that have joined but never started: they may never come up.
    let known = catalog
        .nodes()
        .filter(|(_, node)| node.process.incarnation > 0)
        .map(|(node, _)| node);
    let told = live.iter().chain(members).copied();
    let mut nodes: BTreeSet<NodeId> = known.chain(told).chain([local]).collect();
    nodes.retain(|node| catalog.may_come_up(*node));
    let nodes = Vec::from_iter(nodes);
    let choose = |zone_max| {
        let mut chosen = Vec::new();
        while chosen.len() < group_size.max(1) {
            let next = nodes
                .iter()
                .copied()
                .filter(|node| !chosen.contains(node))
                .min_by_key(|node| {
                    let in_zone = catalog.count_in_zone_of(*node, &chosen);
                    (
                        *node != local,
                        in_zone >= zone_max,
                        !live.contains(node),
                        in_zone,
                        catalog.load(*node).replicas,
                    )
                });
            let Some(next) = next else { break };
            chosen.push(next);
        }
        chosen
    };
    let spread = choose(catalog.zone_max_among(&nodes, group_size));
    let is_up = |node: &&NodeId| **node == local || live.contains(node);
    // The queue must work at once. The reconciler spreads it when the other zones are back.
    if 2 * spread.iter().filter(is_up).count() > spread.len() {
        spread
    } else {
        choose(usize::MAX)
    }
}

impl Catalog {
    /// Whether a replica on this node can ever start. A forced recovery also abandons the founders
    /// that had not registered in the survivors' metadata, although it cannot forget them.
    fn may_come_up(&self, node: NodeId) -> bool {
        self.node(node).is_some()
            || !(self.is_gone(node) || recovery_epoch_of(self.cluster_id()) > 0)
    }

    /// The node's zone, if it has named one.
    pub fn zone(&self, node: NodeId) -> Option<&str> {
        self.node(node)
            .map(|known| known.zone.as_str())
            .filter(|zone| !zone.is_empty())
    }

    /// How many of `nodes` fail if the zone of `node` does.
    pub fn count_in_zone_of(&self, node: NodeId, nodes: &[NodeId]) -> usize {
        let zone = self.zone(node);
        nodes
            .iter()
            .filter(|other| **other == node || (zone.is_some() && self.zone(**other) == zone))
            .count()
    }

    /// How many of `size` replicas one zone may have: so few that the others are a majority, or as
    /// few as `nodes` allow.
    fn zone_max_among(&self, nodes: &[NodeId], size: usize) -> usize {
        let mut ranks = Vec::from_iter(
            (0..nodes.len()).map(|at| self.count_in_zone_of(nodes[at], &nodes[..=at])),
        );
        ranks.sort_unstable();
        ranks
            .into_iter()
            .take(size)
            .next_back()
            .unwrap_or(1)
            .max(size.saturating_sub(1) / 2)
    }

    /// The same for an existing queue. Nodes that are down count, so that the failure of a zone
    /// gives no other one a majority.
    pub(super) fn zone_replicas_max(&self, excluded: &[NodeId], size: usize) -> usize {
        let started = self
            .nodes()
            .filter(|(_, known)| known.process.incarnation > 0)
            .map(|(node, _)| node);
        self.zone_max_among(
            &Vec::from_iter(started.filter(|node| !excluded.contains(node))),
            size,
        )
    }

    /// The best of the `usable` nodes for a replica beside `others`, in a group that is to have
    /// `size` replicas.
    pub(super) fn spare_node(
        &self,
        excluded: &[NodeId],
        others: &[NodeId],
        size: usize,
        usable: &[NodeId],
    ) -> Option<NodeId> {
        let zone_max = self.zone_replicas_max(excluded, size);
        let free = usable
            .iter()
            .filter(|node| !others.contains(node) && !excluded.contains(node));
        let ranked = free.map(|node| {
            (
                self.count_in_zone_of(*node, others),
                self.load(*node).replicas,
                *node,
            )
        });
        ranked
            .filter(|(in_zone, ..)| *in_zone < zone_max)
            .min()
            .map(|(.., node)| node)
    }

    /// `replicas` with as many of the `usable` nodes as a queue needs for `size` replicas, and as
    /// its zones allow.
    pub fn filled(
        &self,
        excluded: &[NodeId],
        mut replicas: Vec<NodeId>,
        size: usize,
        usable: &[NodeId],
    ) -> Vec<NodeId> {
        while replicas.len() < size
            && let Some(spare) = self.spare_node(excluded, &replicas, size, usable)
        {
            replicas.push(spare);
        }
        replicas
    }

    /// The queue's preferred leader if it is among `replicas`, or else the live one of them that
    /// leads the fewest queues.
    pub fn leader_among(&self, queue: &Queue, replicas: &[NodeId]) -> NodeId {
        let is_live = |node| self.node(node).is_some_and(|known| known.live);
        let rank = |node: &NodeId| {
            (
                *node != queue.preferred_leader(),
                !is_live(*node),
                self.load(*node).leaders,
            )
        };
        replicas.iter().copied().min_by_key(rank).unwrap_or(0)
    }
}

/// Places a new replicated queue that a client of `local` declares. `group_size` and
/// `leader_locator` apply unless the queue's arguments or policies set them. Nodes that are
/// `lagging` are avoided like those that are down.
pub fn place_replicas(
    catalog: &Catalog,
    local: NodeId,
    members: &[NodeId],
    lagging: &[NodeId],
    group_size: usize,
    leader_locator: LeaderLocator,
    declare: &DeclareQueue,
) -> Placement {
    let (size, locator) = requested(catalog, declare);
    placed(
        catalog,
        local,
        members,
        lagging,
        size.unwrap_or(group_size),
        locator.unwrap_or(leader_locator),
    )
}

/// Places the queues of an import. They are all planned before the first one exists, so this keeps
/// count of the load that they will add. No client is local to an imported queue, so leaders are
/// balanced unless a queue asks for `client-local`.
pub struct BulkPlacer {
    /// The metadata, with the load of the queues placed so far.
    catalog: Catalog,
    lagging: Vec<NodeId>,
}

impl BulkPlacer {
    /// Begins with the load in `catalog`. Nodes that are `lagging` are avoided like those that are
    /// down.
    pub fn new(catalog: Catalog, lagging: &[NodeId]) -> Self {
        Self {
            catalog,
            lagging: lagging.to_vec(),
        }
    }

    /// Places the next queue; the parameters are those of [`place_replicas`].
    pub fn place(
        &mut self,
        local: NodeId,
        members: &[NodeId],
        group_size: usize,
        declare: &DeclareQueue,
    ) -> Placement {
        let catalog = &self.catalog;
        let (size, locator) = requested(catalog, declare);
        let size = size.unwrap_or(group_size);
        let serving = catalog
            .nodes()
            .filter(|(id, node)| node.live && !node.draining && !self.lagging.contains(id));
        // A new cluster imports its definitions before all founders have registered. Those founders
        // still get their share of leaders, but only of queues with three or more replicas, which
        // can elect another leader in the meantime.
        let is_starting = |node: &NodeId| {
            size >= 3 && catalog.node(*node).is_none() && catalog.may_come_up(*node)
        };
        let leader = serving
            .map(|(id, _)| id)
            .chain(members.iter().copied().filter(is_starting))
            .min_by_key(|node| (catalog.load(*node).leaders, *node != local, *node))
            .filter(|_| locator != Some(LeaderLocator::ClientLocal));
        let placement = placed(
            catalog,
            leader.unwrap_or(local),
            members,
            &self.lagging,
            size,
            LeaderLocator::ClientLocal,
        );
        if let Placement::Replicated {
            replicas, leader, ..
        } = &placement
        {
            self.catalog.add_load(replicas, *leader);
        }
        placement
    }
}

/// The group size and the leader locator, if the queue's arguments or policies set them.
fn requested(catalog: &Catalog, declare: &DeclareQueue) -> (Option<usize>, Option<LeaderLocator>) {
    let kind = Kind::of(&declare.arguments);
    let policies = catalog.policies_of_queue(&declare.vhost, kind, &declare.name);
    let settings = policies.settings(kind, &declare.arguments, catalog.version());
    (
        settings.group_size.map(|size| size as usize),
        settings.leader_locator,
    )
}

/// Places a hidden queue that a client of `local` declares. The local node leads. Nodes that are
/// `lagging` are avoided like those that are down.
pub fn place_hidden_queue(
    catalog: &Catalog,
    local: NodeId,
    members: &[NodeId],
    lagging: &[NodeId],
    group_size: usize,
) -> Placement {
    placed(
        catalog,
        local,
        members,
        lagging,
        group_size,
        LeaderLocator::ClientLocal,
    )
}

fn placed(
    catalog: &Catalog,
    local: NodeId,
    members: &[NodeId],
    lagging: &[NodeId],
    group_size: usize,
    leader_locator: LeaderLocator,
) -> Placement {
    let live: Vec<_> = catalog
        .nodes()
        .filter(|(id, node)| node.live && !lagging.contains(id))
        .map(|(id, _)| id)
        .collect();
    let replicas = place(catalog, local, &live, members, group_size);
    let leader = match leader_locator {
        LeaderLocator::ClientLocal => replicas.first().copied(),
        LeaderLocator::Balanced => replicas
            .iter()
            .copied()
            .filter(|node| live.contains(node))
            .min_by_key(|node| (catalog.load(*node).leaders, *node)),
    };
    Placement::on(replicas, leader.unwrap_or(0))
}
