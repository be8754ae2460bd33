//! Keeps this node's [`Agreement`] about the time, and tells the queues and the operator what it
//! decides.
//!
//! The *agreed time* is the one on which most nodes' clocks agree. A node is *skewed* if its clock
//! is far from that. A *correction* is a forward jump of the agreed time, which deadlines do not
//! count as time that has passed.

use parking_lot::RwLock;
use warren_cluster::NodeId;
use warren_cluster::group::{ClockOffset, SharedClockOffset};
use warren_proto::group::ClockOpinion;

use super::{Directory, Inbound};
use crate::clock::{Agreement, Memory};

/// What this node has concluded about the clocks of its cluster.
pub(super) struct Clocks {
    agreement: RwLock<Agreement>,
    /// Where the node's Raft groups read how far the agreed time is ahead of this node's clock.
    offset: SharedClockOffset,
}

impl Clocks {
    pub(super) fn new(this_node: NodeId) -> Self {
        Self {
            agreement: RwLock::new(Agreement::new(this_node, Memory::default())),
            offset: SharedClockOffset::default(),
        }
    }
}

impl Directory {
    /// Sets where the offset of this node's clock from the cluster's agreed time is published.
    /// `memory` is what the node knew about the time before its restart.
    pub fn with_clock(mut self, offset: SharedClockOffset, memory: Memory) -> Self {
        offset.set_correction(memory.correction);
        self.clocks = Clocks {
            agreement: RwLock::new(Agreement::new(self.node, memory)),
            offset,
        };
        self
    }

    /// Whether the node's clock is far from the majority's, so that it should lead no queue.
    pub fn is_skewed(&self, node: NodeId) -> bool {
        self.clocks.agreement.read().skewed().contains(&node)
    }

    /// Sets the voters of the metadata's group, a majority of which has to agree on the time. There
    /// must be at least one. `now_ms` is this node's clock.
    pub fn set_clock_voters(&self, voters: &[NodeId], now_ms: u64) {
        self.change_agreement(|agreement| agreement.set_voters(voters, now_ms));
    }

    /// Records that the clock of `node` is `offset_ms` ahead of this node's, which shows `now_ms`.
    pub fn compare_clock(&self, node: NodeId, offset_ms: i64, opinion: ClockOpinion, now_ms: u64) {
        self.change_agreement(|agreement| agreement.compare(node, offset_ms, opinion, now_ms));
    }

    /// Applies `change` to the nodes' agreement about the time, and publishes the resulting offset.
    /// Logs if the agreed time has jumped forward, or this node's clock has become skewed. Tells
    /// the running replicas of each node whose clock has become skewed or is no longer so.
    fn change_agreement(&self, change: impl FnOnce(&mut Agreement)) {
        let mut agreement = self.clocks.agreement.write();
        let skewed_before = agreement.skewed().clone();
        let corrected_before_ms = agreement.correction().by_ms;
        change(&mut agreement);

        let offset = agreement.offset();
        let correction = agreement.correction();
        self.clocks.offset.set_correction(correction);
        self.clocks.offset.set(offset);
        let skewed = agreement.skewed().clone();
        // Released before the queues are told, because they may ask at once which nodes are skewed.
        drop(agreement);

        if correction.by_ms >= corrected_before_ms.saturating_add(crate::clock::SKEW_MIN_MS) {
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
            self.running.tell(|| Inbound::DrainChanged(*node));
        }
    }
}
