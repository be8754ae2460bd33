//! Keeps this node's [`Agreement`] about the time, and tells the queues and the operator what it decides.

use std::sync::{PoisonError, RwLock};

use warren_cluster::NodeId;
use warren_cluster::group::{ClockOffset, SharedClockOffset};

use super::{Directory, Inbound};
use crate::clock::Agreement;

pub(super) struct Clocks {
    agreement: RwLock<Agreement>,
    /// Where the node's groups read the agreement's offset.
    offset: SharedClockOffset,
}

impl Clocks {
    pub(super) fn new(own: NodeId) -> Self {
        Self { agreement: RwLock::new(Agreement::new(own)), offset: SharedClockOffset::default() }
    }
}

impl Directory {
    /// Sets where the offset of this node's clock is published.
    pub fn with_clock_offset(mut self, offset: SharedClockOffset) -> Self {
        self.clocks.offset = offset;
        self
    }

    /// Whether the node's clock is far from the majority's, so that it should lead no queue.
    pub fn is_skewed(&self, node: NodeId) -> bool {
        let agreement = self.clocks.agreement.read().unwrap_or_else(PoisonError::into_inner);
        agreement.skewed().contains(&node)
    }

    /// Sets the voters of the metadata's group, a majority of which has to agree on the time. There must be at least one.
    pub fn set_clock_voters(&self, voters: &[NodeId]) {
        self.change_agreement(|agreement, now_ms| agreement.set_voters(voters, now_ms));
    }

    /// Records that the clock of `node` is `offset_ms` ahead of this node's.
    pub fn compare_clock(&self, node: NodeId, offset_ms: i64) {
        self.change_agreement(|agreement, now_ms| agreement.compare(node, offset_ms, now_ms));
    }

    fn change_agreement(&self, change: impl FnOnce(&mut Agreement, u64)) {
        let mut agreement = self.clocks.agreement.write().unwrap_or_else(PoisonError::into_inner);
        let skewed_before = agreement.skewed().clone();
        change(&mut agreement, self.view.lease().now_ms());
        let offset = agreement.offset();
        self.clocks.offset.set(offset);
        let skewed = agreement.skewed().clone();
        // The queues that are told may ask at once who is skewed.
        drop(agreement);

        if let ClockOffset::Agreed(offset_ms) = offset
            && skewed.contains(&self.node)
            && !skewed_before.contains(&self.node)
        {
            let off_s = -offset_ms / 1_000;
            tracing::warn!(off_s, "this node's clock differs from those of the other nodes; it uses their time");
            tracing::warn!("this node leads no queue that another node can lead: set its clock, and restart it");
        }
        for node in skewed_before.symmetric_difference(&skewed) {
            self.running.tell(|| Inbound::DrainChanged(*node));
        }
    }
}
