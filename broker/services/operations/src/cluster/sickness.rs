//! What operators are told about a node whose disk is sick, and how such a node is drained.

use std::sync::Arc;

use warren_cluster::NodeId;
use warren_machines::metadata::Change;

use crate::cluster::members::{MOVE_TIMEOUT, Polling};
use crate::local::Question;
use crate::node::listeners::Suspension;
use crate::{Broker, Failure};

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

/// Drains or revives this node although its disk may hang. The node cannot apply the change
/// then, so it asks the other nodes whether they have.
///
/// # Errors
/// A temporary failure if no node has applied the change within [`MOVE_TIMEOUT`]. It may still
/// take effect.
pub(crate) async fn drain_without_disk(broker: &Broker, draining: bool) -> Result<(), Failure> {
    let node = broker.directory.node();
    let polling = Polling::within(MOVE_TIMEOUT);
    broker
        .metadata
        .submit_without_reply(Change::DrainNode { node, draining });

    loop {
        let answers = broker.ask_all(Question::Drains { node, draining }).await;
        // A hung node's own metadata may show the state before an earlier change.
        if answers
            .iter()
            .any(|(from, rows)| *from != node && !rows.is_empty())
        {
            break;
        }
        polling
            .pause("no other node has applied the change yet")
            .await?;
    }

    // The node either applies the change, or loses its lease on the metadata. Both close its
    // ports.
    let accepts_clients = || {
        !broker.listeners.for_clients().is_empty()
            && !broker.listeners.is_suspended(Suspension::CutOff)
    };
    while draining && accepts_clients() {
        polling
            .pause("the node is marked for maintenance, and still accepts clients")
            .await?;
    }
    Ok(())
}
