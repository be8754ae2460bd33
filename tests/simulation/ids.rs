//! Arithmetic on node ids. The nodes of a run are numbered from 1.

use warren_cluster::NodeId;

/// The ids of `nodes` nodes, in order.
pub(crate) fn node_ids(nodes: u64) -> impl Iterator<Item = NodeId> {
    (1..=nodes).map(NodeId)
}

/// The node after `id` in a ring of `nodes` nodes.
pub(crate) fn node_after(id: NodeId, nodes: u64) -> NodeId {
    NodeId(id.get() % nodes + 1)
}

/// The node before `id` in a ring of `nodes` nodes.
pub(crate) fn node_before(id: NodeId, nodes: u64) -> NodeId {
    NodeId((id.get() + nodes - 2) % nodes + 1)
}

/// The directed links between the nodes with these numbers.
pub(crate) fn links_between(pairs: &[(u64, u64)]) -> Vec<(NodeId, NodeId)> {
    pairs
        .iter()
        .map(|&(from, to)| (NodeId(from), NodeId(to)))
        .collect()
}
