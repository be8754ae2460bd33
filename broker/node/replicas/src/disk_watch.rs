//! Does the IO for this node's [`DiskHealth`]: exchanges disk reports with the peers, submits the
//! empty synced writes that probe the disk, and publishes the sick nodes in the directory. A node
//! is *sick* if its disk hangs, or is far slower than the disks of a majority.
//!
//! Nothing here waits for the disk or for an actor. It needs a thread of its own, because a hung
//! disk can block others.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use warren_cluster::NodeId;
use warren_cluster::disk_health::{ClusterView, DiskHealth, SickDiskLatencies, WriteLatencySample};
use warren_cluster::log::writer::{Request, SubmitWrite};
use warren_directory::directory::Directory;
use warren_machines::metadata::View;
use warren_proto::group::DiskReport;
use warren_proto::node::node_message::Kind;

/// Monitors the health of this node's disk, and collects the other nodes' reports about their
/// disks.
pub struct DiskWatch {
    health: Mutex<DiskHealth>,
    directory: Arc<Directory>,
    view: View,
    writer: Arc<dyn SubmitWrite>,
}

impl DiskWatch {
    /// Creates a watch that knows of no node with a sick (hung or slow) disk yet. The watch probes
    /// this node's disk by submitting empty synced writes to `writer`.
    pub fn new(directory: Arc<Directory>, view: View, writer: Arc<dyn SubmitWrite>) -> Self {
        Self {
            health: Mutex::new(DiskHealth::new(directory.node())),
            directory,
            view,
            writer,
        }
    }

    /// Records a peer's report about its disk. The next tick publishes whether that disk is sick.
    pub fn receive_report(&self, from: NodeId, report: DiskReport) {
        self.health.lock().receive_report(from, report);
    }

    /// Decides which nodes' disks are sick (hung or slow), probes this node's disk and reports to
    /// the peers as needed, and publishes the sick nodes. Must be called every
    /// [`TICK_INTERVAL_MS`](warren_cluster::disk_health::TICK_INTERVAL_MS), with a `sample` of the
    /// writes since the last call.
    pub fn tick(&self, sample: WriteLatencySample) {
        let mut reachable = self.directory.reachable_nodes();
        reachable.retain(|node| *node != self.directory.node());
        // The catalog of a node that is still joining may not list all nodes.
        let node_count = self.view.catalog().nodes().count().max(reachable.len() + 1);

        let cluster = ClusterView {
            node_count,
            reachable_peers: &reachable,
        };
        let mut health = self.health.lock();
        let actions = health.tick(sample, cluster);
        let sick = health.sick_nodes();
        drop(health);

        if actions.needs_test_write {
            // Fails only if the writer has stopped. It has then reported why, and the node is
            // shutting down.
            let _ = self.writer.submit(Request {
                writes: Vec::new(),
                needs_sync: true,
                on_persisted: None,
            });
        }
        if let Some(report) = actions.report {
            for peer in reachable {
                self.directory
                    .send_node_message(peer, Kind::DiskReport(report));
            }
        }

        // Logging comes last, because the log may be a file on the hung disk.
        let before = self.directory.set_sick_nodes(sick.clone());
        self.log_sickness_changes(&before, &sick);
    }

    /// Logs each disk that has become sick, and each disk of a reachable node that is well again.
    fn log_sickness_changes(
        &self,
        before: &BTreeMap<NodeId, SickDiskLatencies>,
        now: &BTreeMap<NodeId, SickDiskLatencies>,
    ) {
        for (node, sickness) in now {
            if !before.contains_key(node) {
                tracing::warn!(
                    node = self.directory.node_name(*node),
                    write_ms = sickness.slowest_write_ms,
                    majority_ms = sickness.majority_latency_ms,
                    "a node's disk is sick: it hangs, or is far slower than the others. The node \
                     gives up leading"
                );
            }
        }
        for node in before.keys() {
            if !now.contains_key(node) && self.directory.reachable_nodes().contains(node) {
                tracing::info!(
                    node = self.directory.node_name(*node),
                    "a node's disk is well again, and it may lead"
                );
            }
        }
    }
}
