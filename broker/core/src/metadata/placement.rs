//! Where a new queue's replicas go.

use std::collections::BTreeSet;

use warren_proto::NodeId;

use super::arguments::{Kind, LeaderLocator};
use super::change::DeclareQueue;
use super::objects::Placement;
use super::view::Catalog;

/// Chooses a new queue's replicas, preferred leader first. The local node comes first, then live nodes before others,
/// then those with the fewest replicas, then lower ids.
///
/// Returns at least one node and at most `group_size`. A queue that is declared while a node is down, or before one of
/// the `members` has first started, still gets its full set of replicas. The absent node catches up later.
pub fn place(catalog: &Catalog, local: NodeId, live: &[NodeId], members: &[NodeId], group_size: usize) -> Vec<NodeId> {
    // Skip nodes that have joined but never started: they may never come up.
    let known = catalog.nodes().filter(|(_, node)| node.process.incarnation > 0).map(|(node, _)| node);
    let told = live.iter().chain(members).copied();
    let mut nodes: BTreeSet<NodeId> = known.chain(told).chain([local]).collect();
    nodes.retain(|node| !catalog.is_gone(*node));
    let mut nodes: Vec<NodeId> = nodes.into_iter().collect();
    nodes.sort_by_key(|node| (*node != local, !live.contains(node), catalog.load(*node).replicas, *node));
    nodes.truncate(group_size.max(1));
    nodes
}

/// Places a new replicated queue that a client of `local` declares. `group_size` and `leader_locator` apply unless the
/// queue's arguments or policies set them. Nodes that are `lagging` are avoided like those that are down.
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
    placed(catalog, local, members, lagging, size.unwrap_or(group_size), locator.unwrap_or(leader_locator))
}

/// Places the queues of an import. They are all planned before the first one exists, so this keeps count of the load
/// that they will add. No client is local to an imported queue, so leaders are balanced unless a queue asks for
/// `client-local`.
pub struct BulkPlacer {
    /// The metadata, with the load of the queues placed so far.
    catalog: Catalog,
}

impl BulkPlacer {
    pub fn new(catalog: Catalog) -> Self {
        Self { catalog }
    }

    /// Places the next queue; the parameters are those of [`place_replicas`].
    pub fn place(&mut self, local: NodeId, members: &[NodeId], group_size: usize, declare: &DeclareQueue) -> Placement {
        let catalog = &self.catalog;
        let (size, locator) = requested(catalog, declare);
        let size = size.unwrap_or(group_size);
        let serving = catalog.nodes().filter(|(_, node)| node.live && !node.draining);
        // A new cluster imports its definitions before all founders have registered. Those founders still get their
        // share of leaders, but only of queues with three or more replicas, which can elect another leader in the
        // meantime.
        let is_starting = |node: &NodeId| size >= 3 && catalog.node(*node).is_none() && !catalog.is_gone(*node);
        let leader = serving
            .map(|(id, _)| id)
            .chain(members.iter().copied().filter(is_starting))
            .min_by_key(|node| (catalog.load(*node).leaders, *node != local, *node))
            .filter(|_| locator != Some(LeaderLocator::ClientLocal));
        let placement = placed(catalog, leader.unwrap_or(local), members, &[], size, LeaderLocator::ClientLocal);
        self.catalog.add_load(&placement);
        placement
    }
}

/// The group size and the leader locator, if the queue's arguments or policies set them.
fn requested(catalog: &Catalog, declare: &DeclareQueue) -> (Option<usize>, Option<LeaderLocator>) {
    let kind = Kind::of(&declare.arguments);
    let policies = catalog.policies_of_queue(&declare.vhost, kind, &declare.name);
    let settings = policies.settings(kind, &declare.arguments);
    (settings.group_size.map(|size| size as usize), settings.leader_locator)
}

/// Places a hidden queue that a client of `local` declares. The local node leads.
pub fn place_hidden_queue(catalog: &Catalog, local: NodeId, members: &[NodeId], group_size: usize) -> Placement {
    placed(catalog, local, members, &[], group_size, LeaderLocator::ClientLocal)
}

fn placed(
    catalog: &Catalog,
    local: NodeId,
    members: &[NodeId],
    lagging: &[NodeId],
    group_size: usize,
    leader_locator: LeaderLocator,
) -> Placement {
    let live: Vec<_> =
        catalog.nodes().filter(|(id, node)| node.live && !lagging.contains(id)).map(|(id, _)| id).collect();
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
