//! Records which nodes have [sick](warren_cluster::disk_health) disks, according to their own
//! reports. A disk is *sick* if it hangs, or is far slower than the disks of a majority.

use std::collections::BTreeMap;

use warren_cluster::NodeId;
use warren_cluster::disk_health::SickDiskLatencies;
use warren_cluster::group::Event;

use super::{Directory, Inbound};

impl Directory {
    /// The evidence that the node's disk hangs or is far too slow. `None` if the disk is well, or
    /// the node cannot be reached.
    pub fn disk_sickness(&self, node: NodeId) -> Option<SickDiskLatencies> {
        self.sick_disks.read().get(&node).copied()
    }

    /// Whether the node's disk hangs or is far slower than the majority's, so that the node should
    /// lead nothing.
    pub fn is_disk_sick(&self, node: NodeId) -> bool {
        self.disk_sickness(node).is_some()
    }

    /// The event that tells a Raft group which nodes now have a disk that hangs or is far too slow.
    pub fn sick_nodes_event(&self) -> Event {
        let sick = self.sick_disks.read();
        Event::SickNodes(sick.keys().copied().collect())
    }

    /// The reachable nodes whose disks neither hang nor are far too slow. That includes this node,
    /// if its own disk is well.
    pub fn healthy_nodes(&self) -> Vec<NodeId> {
        let mut nodes = self.reachable_nodes();
        nodes.retain(|node| !self.is_disk_sick(*node));
        nodes
    }

    /// Replaces the set of nodes whose disks hang or are far too slow, and tells the running
    /// replicas of each change. Returns the previous set.
    pub fn set_sick_nodes(
        &self,
        nodes: BTreeMap<NodeId, SickDiskLatencies>,
    ) -> BTreeMap<NodeId, SickDiskLatencies> {
        let mut sick = self.sick_disks.write();
        let before = std::mem::replace(&mut *sick, nodes.clone());
        drop(sick);

        for node in nodes.keys() {
            if !before.contains_key(node) {
                self.running_actors
                    .broadcast(|| Inbound::DrainChanged(*node));
                // The sick node's threads may be blocked, so that it cannot transfer its
                // leaderships. Once the recorded leader is cleared, the sessions ask the other
                // replicas who leads, which wakes the dormant ones.
                self.clear_leaderships_of(*node);
            }
        }
        for node in before.keys() {
            if !nodes.contains_key(node) {
                self.running_actors
                    .broadcast(|| Inbound::DrainChanged(*node));
            }
        }
        before
    }
}
