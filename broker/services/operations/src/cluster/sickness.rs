//! What operators are told about a node whose disk is sick.

use std::sync::Arc;

use warren_cluster::NodeId;

use crate::Broker;

/// Whether this node's disk hangs, or is far slower than those of a majority.
pub fn is_disk_sick(broker: &Broker) -> bool {
    broker.directory.is_disk_sick(broker.directory.node())
}

/// The other nodes that new queues should avoid, because their disks are slow or sick.
pub fn lagging_peers(broker: &Broker) -> Arc<Vec<NodeId>> {
    broker.view.lagging_peers()
}

/// A sentence that names the node and the evidence against its disk. `None` if the disk is
/// well.
pub(crate) fn describe_sickness(broker: &Broker, node: NodeId) -> Option<String> {
    let sickness = broker.directory.disk_sickness(node)?;
    let name = broker.name_of(node);
    if sickness.is_recovering() {
        return Some(format!(
            "The disk of node {name} was sick, and has not been quick for long enough"
        ));
    }
    let write_ms = sickness.slowest_write_ms;
    let majority_ms = sickness.majority_latency_ms.max(1);
    Some(format!(
        "The disk of node {name} is sick: a write has taken {write_ms} ms, and a majority \
         needs at most {majority_ms} ms"
    ))
}
