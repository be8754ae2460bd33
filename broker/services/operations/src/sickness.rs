//! What operators are told about a node whose disk is sick, and how such a node is drained.

use std::sync::Arc;

use warren_cluster::NodeId;
use warren_machines::metadata::Change;

use super::listeners::Suspension;
use super::local::Question;
use super::members::{MOVE_TIMEOUT, Polling};
use super::{Admin, Failure};

impl Admin {
    /// Whether this node's disk hangs, or is far slower than those of a majority.
    pub fn is_disk_sick(&self) -> bool {
        self.directory.is_disk_sick(self.directory.node())
    }

    /// The other nodes that new queues should avoid, because their disks are slow or sick.
    pub fn lagging_peers(&self) -> Arc<Vec<NodeId>> {
        self.view.lagging_peers()
    }

    /// A sentence that names the node and the evidence against its disk. `None` if the disk is
    /// well.
    pub(super) fn describe_sickness(&self, node: NodeId) -> Option<String> {
        let sickness = self.directory.disk_sickness(node)?;
        let name = self.name_of(node);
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
    pub(super) async fn drain_without_disk(&self, draining: bool) -> Result<(), Failure> {
        let node = self.directory.node();
        let polling = Polling::within(MOVE_TIMEOUT);
        self.metadata
            .submit_without_reply(Change::DrainNode { node, draining });

        loop {
            let answers = self.ask_all(Question::Drains { node, draining }).await;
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
            !self.listeners.for_clients().is_empty()
                && !self.listeners.is_suspended(Suspension::CutOff)
        };
        while draining && accepts_clients() {
            polling
                .pause("the node is marked for maintenance, and still accepts clients")
                .await?;
        }
        Ok(())
    }
}
