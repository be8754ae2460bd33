//! Keeps this node's [`ClockAgreement`] about the time, and tells the queues and the operator what
//! it decides.
//!
//! The *cluster time* is the time on which most nodes' clocks agree. A node is *skewed* if its
//! clock is far from that. A *correction* is a forward jump of the cluster time, which deadlines do
//! not count as time that has passed.

use parking_lot::RwLock;
use warren_cluster::NodeId;
use warren_cluster::group::{ClockOffset, SharedClockOffset};
use warren_proto::group::ClockOpinion;

use super::{Directory, Inbound};
use crate::clock::{ClockAgreement, SavedClockState};

/// What this node has concluded about the clocks of its cluster.
pub(super) struct ClusterClocks {
    agreement: RwLock<ClockAgreement>,
    /// Where the node's Raft groups read how far the cluster time is ahead of this node's clock.
    cluster_offset: SharedClockOffset,
}

impl ClusterClocks {
    pub(super) fn new(this_node: NodeId) -> Self {
        Self {
            agreement: RwLock::new(ClockAgreement::new(this_node, SavedClockState::default())),
            cluster_offset: SharedClockOffset::default(),
        }
    }
}

impl Directory {
    /// Sets where the offset between this node's clock and the cluster time is published. `memory`
    /// is what the node knew about the time before its restart.
    pub fn with_clock(
        mut self,
        cluster_offset: SharedClockOffset,
        memory: SavedClockState,
    ) -> Self {
        cluster_offset.set_correction(memory.correction);
        self.clocks = ClusterClocks {
            agreement: RwLock::new(ClockAgreement::new(self.node, memory)),
            cluster_offset,
        };
        self
    }

    /// Converts a time on this node's clock to the cluster time. It stays as it is while there is no
    /// cluster time.
    pub fn to_cluster_time_ms(&self, node_time_ms: u64) -> u64 {
        match self.clocks.cluster_offset.get() {
            ClockOffset::Agreed(offset_ms) => node_time_ms.saturating_add_signed(offset_ms),
            ClockOffset::Disputed { .. } => node_time_ms,
        }
    }

    /// Whether the node's clock is far from the majority's, so that it should lead no queue.
    pub fn is_clock_skewed(&self, node: NodeId) -> bool {
        self.clocks.agreement.read().skewed_nodes().contains(&node)
    }

    /// Sets the voters of the metadata's group, a majority of which has to agree on the time. There
    /// must be at least one. `now_ms` is this node's clock.
    pub fn set_clock_voters(&self, voters: &[NodeId], now_ms: u64) {
        self.update_clock_agreement(|agreement| agreement.set_voters(voters, now_ms));
    }

    /// Records that the clock of `node` is `offset_ms` ahead of this node's, which shows `now_ms`.
    pub fn record_peer_clock(
        &self,
        node: NodeId,
        offset_ms: i64,
        opinion: ClockOpinion,
        now_ms: u64,
    ) {
        self.update_clock_agreement(|agreement| {
            agreement.record_peer_clock(node, offset_ms, opinion, now_ms)
        });
    }

    /// Applies `change` to this node's view of the cluster's clocks, and publishes the resulting
    /// offset. Logs if the cluster time has jumped forward, or if this node's clock has become
    /// skewed. Notifies the running replicas about each node whose clock has become skewed or is no
    /// longer skewed.
    fn update_clock_agreement(&self, change: impl FnOnce(&mut ClockAgreement)) {
        let mut agreement = self.clocks.agreement.write();
        let skewed_before = agreement.skewed_nodes().clone();
        let corrected_before_ms = agreement.correction().by_ms;
        change(&mut agreement);

        let offset = agreement.cluster_offset();
        let correction = agreement.correction();
        self.clocks.cluster_offset.set_correction(correction);
        self.clocks.cluster_offset.set(offset);
        let skewed = agreement.skewed_nodes().clone();
        // Released before the queues are told, because they may ask at once which nodes are skewed.
        drop(agreement);

        if correction.by_ms >= corrected_before_ms.saturating_add(crate::clock::SKEW_THRESHOLD_MS) {
            let by_s = (correction.by_ms - corrected_before_ms) / 1_000;
            tracing::info!(
                by_s,
                "the cluster's time was set forward; deadlines do not count that"
            );
        }
        if let ClockOffset::Agreed(offset_ms) = offset
            && skewed.contains(&self.node)
            && !skewed_before.contains(&self.node)
        {
            let off_s = -offset_ms / 1_000;
            tracing::warn!(
                off_s,
                "this node's clock differs from those of the other nodes; it uses their time"
            );
            tracing::warn!(
                "this node leads no queue that another node can lead: set its clock, and restart it"
            );
        }
        for node in skewed_before.symmetric_difference(&skewed) {
            self.running_actors
                .broadcast(|| Inbound::DrainChanged(*node));
        }
    }
}
