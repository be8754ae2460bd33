//! Chooses the nodes for a queue's replicas: when the queue is declared, and when it needs another
//! replica.
//!
//! A *zone* is a failure domain: its nodes may fail together. A node's *load* is its number of
//! replicas and of preferred leaderships. A *lagging* node is slow to apply metadata changes, or
//! has a hung or very slow disk.

use std::collections::BTreeSet;

use warren_proto::NodeId;

use super::arguments::{Arguments, Kind, LeaderLocator};
use super::catalog::Catalog;
use super::change::DeclareQueue;
use super::cluster_id::recovery_epoch_of;
use super::objects::{Placement, Queue};

/// Chooses a new queue's replicas, preferred leader first. The local node comes first. The other
/// nodes are ranked by these criteria, in this order: their zone is below its limit of replicas,
/// they are live, their zone has the fewest of the queue's replicas, they have the least load, and
/// they have the lowest id.
///
/// Returns at least one node and at most `group_size`. A queue that is declared while a node is
/// down, or before one of the `members` has first started, still gets its full set of replicas. The
/// absent node catches up later.
pub fn choose_replica_nodes(
    catalog: &Catalog,
    local: NodeId,
    live: &[NodeId],
    members: &[NodeId],
    group_size: usize,
) -> Vec<NodeId> {
    let mut candidates: BTreeSet<NodeId> = catalog.started_nodes().collect();
    candidates.extend(live);
    candidates.extend(members);
    candidates.insert(local);
    candidates.retain(|node| catalog.can_ever_start(*node));
    let candidates: Vec<NodeId> = candidates.into_iter().collect();

    let zone_max = catalog.replicas_per_zone_max_among(&candidates, group_size);
    let replicas = choose_with_zone_limit(catalog, &candidates, local, live, group_size, zone_max);
    let up_count = replicas
        .iter()
        .filter(|node| **node == local || live.contains(node))
        .count();
    if 2 * up_count > replicas.len() {
        return replicas;
    }

    // Too few of the chosen nodes are up for a quorum. The queue must work at once, so choose again
    // without the limit per zone. The reconciler spreads the queue when the other zones are back.
    choose_with_zone_limit(catalog, &candidates, local, live, group_size, usize::MAX)
}

/// Picks up to `group_size` of the sorted `candidates`, one by one, by the preferences of
/// [`choose_replica_nodes`]. A zone has room while it has fewer than `zone_max` of the replicas.
fn choose_with_zone_limit(
    catalog: &Catalog,
    candidates: &[NodeId],
    local: NodeId,
    live: &[NodeId],
    group_size: usize,
    zone_max: usize,
) -> Vec<NodeId> {
    let mut chosen = Vec::new();
    while chosen.len() < group_size.max(1) {
        // The lowest rank is the best, and `false` sorts before `true`.
        let rank = |node: &NodeId| {
            let is_remote = *node != local;
            let replicas_in_zone = catalog.count_in_zone_of(*node, &chosen);
            let is_zone_full = replicas_in_zone >= zone_max;
            let is_down = !live.contains(node);
            let load = catalog.node_load(*node).replica_count;
            (is_remote, is_zone_full, is_down, replicas_in_zone, load)
        };
        let remaining = candidates
            .iter()
            .copied()
            .filter(|node| !chosen.contains(node));
        let Some(best) = remaining.min_by_key(rank) else {
            break;
        };
        chosen.push(best);
    }
    chosen
}

/// The largest number of `size` replicas that can fail while the others remain a majority.
pub(super) fn tolerated_failures(size: usize) -> usize {
    size.saturating_sub(1) / 2
}

impl Catalog {
    /// The members that have come up at least once. One that has only joined may never come up.
    fn started_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.nodes()
            .filter(|(_, node)| node.has_started())
            .map(|(id, _)| id)
    }

    /// Whether a replica on this node can ever start.
    fn can_ever_start(&self, node: NodeId) -> bool {
        if self.node(node).is_some() {
            return true;
        }
        // A forced recovery also excludes the initial nodes that had not yet registered in the
        // survivors' metadata. They are not listed as removed, because the survivors do not know
        // them. So after a forced recovery, no unknown node can start.
        let was_recovered = recovery_epoch_of(self.cluster_id()) > 0;
        !self.is_node_removed(node) && !was_recovered
    }

    /// The node's zone, if it has named one.
    pub fn zone(&self, node: NodeId) -> Option<&str> {
        let zone = self.node(node)?.zone.as_str();
        if zone.is_empty() { None } else { Some(zone) }
    }

    /// The number of `nodes` that are in the same zone as `node`, and so may fail with it. A node
    /// without a zone counts as a zone of its own.
    pub fn count_in_zone_of(&self, node: NodeId, nodes: &[NodeId]) -> usize {
        let nodes = nodes.iter().copied();
        match self.zone(node) {
            Some(zone) => nodes
                .filter(|other| self.zone(*other) == Some(zone))
                .count(),
            None => nodes.filter(|other| *other == node).count(),
        }
    }

    /// The most replicas, out of `size`, that one zone may have. Normally that is so few that the
    /// replicas in the other zones are a majority. If `nodes` span too few zones for that, it is
    /// the size of the fullest zone in the most even spread.
    fn replicas_per_zone_max_among(&self, nodes: &[NodeId], size: usize) -> usize {
        // Number the nodes within each zone from 1. The most even spread takes the nodes with the
        // lowest numbers, and the highest number that it takes is the size of its fullest zone.
        let mut numbers_in_zone: Vec<usize> = (0..nodes.len())
            .map(|index| self.count_in_zone_of(nodes[index], &nodes[..=index]))
            .collect();
        numbers_in_zone.sort_unstable();
        numbers_in_zone.truncate(size);
        let fullest_zone = numbers_in_zone.last().copied().unwrap_or(1);

        fullest_zone.max(tolerated_failures(size))
    }

    /// The most replicas, out of an existing queue's `size`, that one zone may have, if the queue
    /// must avoid the `excluded` nodes. The limit also counts on nodes that are down, so that the
    /// outage of one zone does not let another zone collect a majority of the replicas.
    pub(super) fn replicas_per_zone_max(&self, excluded: &[NodeId], size: usize) -> usize {
        let nodes: Vec<NodeId> = self
            .started_nodes()
            .filter(|node| !excluded.contains(node))
            .collect();
        self.replicas_per_zone_max_among(&nodes, size)
    }

    /// Picks one of the `usable` nodes for one more replica of a queue that has `replicas` and
    /// should have `size` of them. It picks the least loaded node in the zone with the fewest of
    /// the replicas. `None` if no node is left in a zone that is below its limit.
    pub(super) fn node_for_new_replica(
        &self,
        excluded: &[NodeId],
        replicas: &[NodeId],
        size: usize,
        usable: &[NodeId],
    ) -> Option<NodeId> {
        let zone_max = self.replicas_per_zone_max(excluded, size);
        let replicas_in_zone = |node: NodeId| self.count_in_zone_of(node, replicas);
        usable
            .iter()
            .copied()
            .filter(|node| !replicas.contains(node) && !excluded.contains(node))
            .filter(|node| replicas_in_zone(*node) < zone_max)
            .min_by_key(|node| {
                (
                    replicas_in_zone(*node),
                    self.node_load(*node).replica_count,
                    *node,
                )
            })
    }

    /// Adds `usable` nodes that are not `excluded` to `replicas` until there are `size`, as far as
    /// the zones allow, and returns the result.
    pub fn grow_replicas(
        &self,
        excluded: &[NodeId],
        mut replicas: Vec<NodeId>,
        size: usize,
        usable: &[NodeId],
    ) -> Vec<NodeId> {
        while replicas.len() < size
            && let Some(spare) = self.node_for_new_replica(excluded, &replicas, size, usable)
        {
            replicas.push(spare);
        }
        replicas
    }

    /// The queue's preferred leader if it is among `replicas`, or else the live one of them that
    /// leads the fewest queues. 0 if `replicas` is empty.
    pub fn choose_leader_among(&self, queue: &Queue, replicas: &[NodeId]) -> NodeId {
        // The lowest rank is the best, and `false` sorts before `true`.
        let rank = |node: &NodeId| {
            let is_other_leader = *node != queue.preferred_leader();
            let is_down = self.node(*node).is_none_or(|member| !member.live);
            (is_other_leader, is_down, self.node_load(*node).leader_count)
        };
        replicas
            .iter()
            .copied()
            .min_by_key(rank)
            .unwrap_or(NodeId::NONE)
    }
}

/// Places a new replicated queue that a client of `local` declares. `group_size` and
/// `leader_locator` apply unless the queue's arguments or policies set them. Nodes that are
/// `lagging` are avoided like those that are down.
pub fn place_new_queue(
    catalog: &Catalog,
    local: NodeId,
    members: &[NodeId],
    lagging: &[NodeId],
    group_size: usize,
    leader_locator: LeaderLocator,
    declare: &DeclareQueue,
) -> Placement {
    let settings = new_queue_settings(catalog, declare);
    let group_size = settings.group_size.map_or(group_size, |size| size as usize);
    let leader_locator = settings.leader_locator.unwrap_or(leader_locator);
    new_placement(catalog, local, members, lagging, group_size, leader_locator)
}

/// Places the queues of a definitions import. They are all planned before the first one exists, so
/// the placer itself counts the load that they will add. An imported queue has no declaring client,
/// so leaders are balanced over the nodes unless a queue asks for `client-local`.
pub struct BulkPlacer {
    /// The metadata, with the load of the queues placed so far.
    catalog: Catalog,
    lagging_nodes: Vec<NodeId>,
}

impl BulkPlacer {
    /// Creates a placer that starts from the nodes' load in `catalog`. Nodes that are `lagging` are
    /// avoided like those that are down.
    pub fn new(catalog: Catalog, lagging: &[NodeId]) -> Self {
        Self {
            catalog,
            lagging_nodes: lagging.to_vec(),
        }
    }

    /// Places the next queue of an import that the node `local` performs. `members` are the
    /// cluster's configured members. `group_size` applies unless the queue's arguments or policies
    /// set it.
    pub fn place_queue(
        &mut self,
        local: NodeId,
        members: &[NodeId],
        group_size: usize,
        declare: &DeclareQueue,
    ) -> Placement {
        let settings = new_queue_settings(&self.catalog, declare);
        let group_size = settings.group_size.map_or(group_size, |size| size as usize);
        let leader = if settings.leader_locator == Some(LeaderLocator::ClientLocal) {
            local
        } else {
            self.balanced_leader(local, members, group_size)
                .unwrap_or(local)
        };

        // Place the queue as if a client of its leader had declared it.
        let placement = new_placement(
            &self.catalog,
            leader,
            members,
            &self.lagging_nodes,
            group_size,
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

    /// The node with the fewest leaders among those that can lead a new queue of `group_size`
    /// replicas. A tie goes to `local`, and then to the lowest id.
    fn balanced_leader(
        &self,
        local: NodeId,
        members: &[NodeId],
        group_size: usize,
    ) -> Option<NodeId> {
        let catalog = &self.catalog;
        let serving_nodes = catalog
            .nodes()
            .filter(|(id, node)| node.live && !node.draining && !self.lagging_nodes.contains(id))
            .map(|(id, _)| id);
        let mut candidates: Vec<NodeId> = serving_nodes.collect();

        // A new cluster imports its definitions before all its initial nodes have registered. Those
        // nodes still get their share of leaders, but only of queues that can elect another leader
        // in the meantime.
        if tolerated_failures(group_size) > 0 {
            let is_starting =
                |node: &NodeId| catalog.node(*node).is_none() && catalog.can_ever_start(*node);
            candidates.extend(members.iter().copied().filter(is_starting));
        }

        candidates
            .into_iter()
            .min_by_key(|node| (catalog.node_load(*node).leader_count, *node != local, *node))
    }
}

/// The settings that a new queue would get from its arguments and policies.
fn new_queue_settings(catalog: &Catalog, declare: &DeclareQueue) -> Arguments {
    let kind = Kind::from_arguments(&declare.arguments);
    let policies = catalog.policies_of_queue(&declare.vhost, kind, &declare.name);
    policies.queue_settings(kind, &declare.arguments, catalog.format_version())
}

/// Places the hidden queue of an exchange or a protocol, which a client of `local` causes to be
/// created. The local node becomes the preferred leader. Nodes that are `lagging` are avoided like
/// those that are down.
pub fn place_hidden_queue(
    catalog: &Catalog,
    local: NodeId,
    members: &[NodeId],
    lagging: &[NodeId],
    group_size: usize,
) -> Placement {
    new_placement(
        catalog,
        local,
        members,
        lagging,
        group_size,
        LeaderLocator::ClientLocal,
    )
}

/// Chooses the replicas and the preferred leader of a new queue that a client of `local` declares.
fn new_placement(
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
    let replicas = choose_replica_nodes(catalog, local, &live, members, group_size);
    let leader = match leader_locator {
        LeaderLocator::ClientLocal => replicas.first().copied(),
        LeaderLocator::Balanced => replicas
            .iter()
            .copied()
            .filter(|node| live.contains(node))
            .min_by_key(|node| (catalog.node_load(*node).leader_count, *node)),
    };
    Placement::replicated(replicas, leader.unwrap_or(NodeId::NONE))
}
