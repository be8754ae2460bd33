//! Decides when a node without a majority lets its clients go, so that they connect to other nodes.
//!
//! The node cannot learn that the others have given its clients up. So it follows their rules, which are in `suspects.rs`,
//! from its own side, and acts a little earlier. It does not act much earlier, because clients survive a shorter fault.

use warren_cluster::NodeId;
use warren_cluster::transport::PeerState;
use warren_machines::metadata::Lease;

use super::suspects::INBOX_TICKS;
use super::{MetadataReplica, TICK_MS};

/// What the clients are told.
pub const NO_MAJORITY: &str = "the node is cut off from the majority of its cluster: connect to another node";

/// By so many ticks this node's timers are shorter than those of the others, whose failure detectors may be quicker.
const HEAD_START_TICKS: u32 = 10;

#[derive(Default)]
pub(super) struct Isolation {
    /// For how many ticks this node has heard no majority.
    unheard_ticks: u32,
    is_cut_off: bool,
}

impl MetadataReplica {
    /// Whether the node must close its clients' connections, and accept no new ones.
    pub fn is_cut_off(&self) -> bool {
        self.isolation.is_cut_off
    }

    /// Called at each tick.
    pub(super) fn watch_isolation(&mut self) {
        if !self.joined {
            return;
        }
        let (own, voters, view) = (self.setup.io.node, self.shell.core().members(), self.setup.client.view());
        let unheard = || voters.iter().copied().filter(|voter| *voter != own && !self.hears(*voter));
        // They may run behind a firewall, and then take this node for dead at once.
        let is_refusing =
            |voter: &NodeId| self.is_live(*voter) && matches!(self.peers.get(voter), Some(PeerState::Dead { .. }));
        let is_refused = 2 * unheard().filter(is_refusing).count() > voters.len();
        let unheard_ticks = if 2 * unheard().count() < voters.len() { 0 } else { self.isolation.unheard_ticks + 1 };
        // The lease also ends if this node still hears the others, and they do not hear it.
        let down_after_ms = u64::from(self.setup.down_after_ticks.saturating_sub(HEAD_START_TICKS)) * TICK_MS;
        let is_late =
            view.lease().lost_for_ms() > down_after_ms.saturating_sub(Lease::LENGTH_MS_MAX).max(down_after_ms / 2);
        let is_cut_off = is_refused || is_late || (self.isolation.is_cut_off && !view.lease().is_held());
        if unheard_ticks == INBOX_TICKS - HEAD_START_TICKS && 2 * unheard().count() > voters.len() {
            for inbox in view.catalog().exclusive_queues(self.setup.announce.process.inbox_owner()) {
                self.setup.directory.close_sessions_of_queue(inbox.group, NO_MAJORITY);
            }
        }
        match (self.isolation.is_cut_off, is_cut_off) {
            (false, true) => {
                let unreachable = Vec::from_iter(unheard().map(|voter| self.name_of(voter))).join(", ");
                tracing::warn!(unreachable, "this node has no majority, and closes its clients' connections");
            }
            (true, false) => tracing::warn!("this node has a majority again, and accepts clients"),
            _ => {}
        }
        self.isolation = Isolation { unheard_ticks, is_cut_off };
    }
}
