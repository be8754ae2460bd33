//! Decides when a node lets its clients go, so that they connect to other nodes.
//!
//! A node with a sick disk serves its clients through the leaders on other nodes, for as long as it
//! can follow the metadata. When it cannot, they would wait without end, so it lets them go until
//! its disk is well.
//!
//! A node without a majority cannot learn that the others have given its clients up. So it follows
//! their rules, which are in `suspects.rs`, from its own side, and acts a little earlier. It does
//! not act much earlier, because clients survive a shorter fault.

use warren_cluster::NodeId;
use warren_cluster::transport::PeerState;
use warren_machines::metadata::ReadLease;

use super::suspects::INBOX_TICKS;
use super::{MetadataReplica, TICK_MS};

/// Why a node serves no clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CutOff {
    /// The node does not reach a majority of its cluster.
    NoMajority,
    /// The node's disk is sick, and too slow for the changes of the metadata.
    SickDisk,
}

impl CutOff {
    /// What the clients are told.
    pub fn reason(self) -> &'static str {
        match self {
            Self::NoMajority => {
                "the node is cut off from the majority of its cluster: connect to another node"
            }
            Self::SickDisk => "the node's disk hangs or is too slow: connect to another node",
        }
    }
}

/// By so many ticks this node's timers are shorter than those of the others, whose failure
/// detectors may be quicker.
const HEAD_START_TICKS: u32 = 10;

#[derive(Default)]
pub(super) struct Isolation {
    /// For how many ticks this node has heard no majority.
    unheard_ticks: u32,
    cut_off: Option<CutOff>,
}

impl MetadataReplica {
    /// Why the node must close its clients' connections and accept no new ones, if it must.
    pub fn cut_off(&self) -> Option<CutOff> {
        self.isolation.cut_off
    }

    /// Called at each tick.
    pub(super) fn watch_isolation(&mut self) {
        if !self.joined {
            return;
        }
        let own = self.setup.io.node;
        let voters = self.shell.core().members();
        let view = self.setup.client.view();
        let unheard = || {
            voters
                .iter()
                .copied()
                .filter(|voter| *voter != own && !self.hears(*voter))
        };
        // They may run behind a firewall, and then take this node for dead at once.
        let is_refusing = |voter: &NodeId| {
            self.is_live(*voter) && matches!(self.peers.get(voter), Some(PeerState::Dead { .. }))
        };
        let is_refused = 2 * unheard().filter(is_refusing).count() > voters.len();
        let unheard_ticks = if 2 * unheard().count() < voters.len() {
            0
        } else {
            self.isolation.unheard_ticks + 1
        };
        // The lease also ends if this node still hears the others, and they do not hear it.
        let down_after_ms =
            u64::from(self.setup.down_after_ticks.saturating_sub(HEAD_START_TICKS)) * TICK_MS;
        let is_late = view.lease().lost_for_ms()
            > down_after_ms
                .saturating_sub(ReadLease::LENGTH_MS_MAX)
                .max(down_after_ms / 2);
        let before = self.isolation.cut_off;
        let is_sick = self.shell.core().is_sick(own);
        let is_too_slow = before == Some(CutOff::SickDisk)
            || view.lease().lost_for_ms() > ReadLease::LENGTH_MS_MAX;
        let cut_off = if is_sick && is_too_slow {
            Some(CutOff::SickDisk)
        } else if is_refused || is_late {
            Some(CutOff::NoMajority)
        } else if view.lease().is_held() {
            None
        } else {
            before
        };

        if unheard_ticks == INBOX_TICKS - HEAD_START_TICKS && 2 * unheard().count() > voters.len() {
            for inbox in view
                .catalog()
                .exclusive_queues(self.setup.announce.process.inbox_owner())
            {
                self.setup
                    .directory
                    .close_sessions_of_queue(inbox.group, CutOff::NoMajority.reason());
            }
        }

        match (before, cut_off) {
            (None, Some(CutOff::NoMajority)) => {
                let unreachable =
                    Vec::from_iter(unheard().map(|voter| self.name_of(voter))).join(", ");
                tracing::warn!(
                    unreachable,
                    "this node has no majority, and closes its clients' connections"
                );
            }
            (None, Some(CutOff::SickDisk)) => {
                tracing::warn!(
                    "this node's sick disk cannot follow the metadata, so it closes its clients' \
                     connections"
                );
            }
            (Some(CutOff::NoMajority), None) => {
                tracing::warn!("this node has a majority again, and accepts clients")
            }
            (Some(CutOff::SickDisk), None) => {
                tracing::warn!("this node's disk is well again, and it accepts clients")
            }
            (None, None) | (Some(_), Some(_)) => {}
        }
        self.isolation = Isolation {
            unheard_ticks,
            cut_off,
        };
    }
}
