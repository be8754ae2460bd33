//! Decides when a node is *cut off*: it closes its clients' connections, so that they connect to
//! other nodes.
//!
//! A node with a *sick* disk (hung, or far slower than the others) serves its clients through the
//! leaders on other nodes, for as long as it can keep up with the metadata. When it cannot, its
//! clients would wait forever. So it disconnects them, and accepts none until its disk is well.
//!
//! A node without a majority cannot learn that the other nodes have ended its clients' sessions. So
//! it applies their rules, which are in `suspects.rs`, to itself, and acts a little earlier than
//! they would. It does not act much earlier, because clients survive a shorter outage.

use warren_cluster::NodeId;
use warren_cluster::transport::PeerState;
use warren_machines::metadata::ReadLease;

use super::suspects::DELETE_INBOXES_AFTER_TICKS;
use super::{MetadataReplica, TICK_INTERVAL_MS};

/// Why a node serves no clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CutOffReason {
    /// The node does not reach a majority of its cluster.
    NoMajority,
    /// The node's disk hangs, or is too slow to keep up with the changes of the metadata.
    SickDisk,
}

impl CutOffReason {
    /// The text with which the clients' connections are closed.
    pub fn close_text(self) -> &'static str {
        match self {
            Self::NoMajority => {
                "the node is cut off from the majority of its cluster: connect to another node"
            }
            Self::SickDisk => "the node's disk hangs or is too slow: connect to another node",
        }
    }
}

/// The number of ticks by which an isolated node disconnects its clients earlier than the other
/// nodes would end their sessions. The margin is needed because the others' failure detectors may
/// be quicker.
const DISCONNECT_MARGIN_TICKS: u32 = 10;

/// How long this node has been without a majority, and whether it has stopped serving clients.
#[derive(Default)]
pub(super) struct Isolation {
    /// For how many ticks this node has reached no majority of the voters.
    ticks_without_majority: u32,
    cut_off_reason: Option<CutOffReason>,
}

impl MetadataReplica {
    /// Why the node must close its clients' connections and accept no new ones, if it must.
    pub fn cut_off_reason(&self) -> Option<CutOffReason> {
        self.isolation.cut_off_reason
    }

    /// Decides whether this node must stop serving clients. Also closes the sessions whose inboxes
    /// (per-node queues of subscribers) the majority is about to delete. Called at each tick.
    pub(super) fn tick_isolation(&mut self) {
        if !self.has_joined {
            return;
        }
        let voter_count = self.shell.core().voters().len();
        let unreachable_count = self.unreachable_voters().count();
        let ticks_without_majority = if 2 * unreachable_count < voter_count {
            0
        } else {
            self.isolation.ticks_without_majority + 1
        };
        let cut_off_reason = self.decide_cut_off();

        let others_have_majority = 2 * unreachable_count > voter_count;
        if others_have_majority
            && ticks_without_majority == DELETE_INBOXES_AFTER_TICKS - DISCONNECT_MARGIN_TICKS
        {
            self.close_sessions_of_inboxes();
        }

        self.log_cut_off_change(self.isolation.cut_off_reason, cut_off_reason);
        self.isolation = Isolation {
            ticks_without_majority,
            cut_off_reason,
        };
    }

    /// The other voters of the metadata group to which this node's peer links are not up.
    fn unreachable_voters(&self) -> impl Iterator<Item = NodeId> {
        let voters = self.shell.core().voters().iter().copied();
        voters.filter(|voter| *voter != self.setup.io.node && !self.is_reachable(*voter))
    }

    /// Why this node must not serve clients now; `None` if it may serve them. A node that was cut
    /// off stays so until it holds its read lease on the metadata again.
    fn decide_cut_off(&self) -> Option<CutOffReason> {
        let lease = self.setup.client.view().read_lease();
        let previous = self.isolation.cut_off_reason;

        // The lease also ends if this node still hears the others, and they do not hear it.
        let down_after_ticks = self
            .setup
            .down_after_ticks
            .saturating_sub(DISCONNECT_MARGIN_TICKS);
        let down_after_ms = u64::from(down_after_ticks) * TICK_INTERVAL_MS;
        let tolerated_ms = down_after_ms
            .saturating_sub(ReadLease::DURATION_MS_MAX)
            .max(down_after_ms / 2);
        let is_lease_overdue = lease.ms_since_loss() > tolerated_ms;

        let is_sick = self.shell.core().is_disk_sick(self.setup.io.node);
        let is_too_slow = previous == Some(CutOffReason::SickDisk)
            || lease.ms_since_loss() > ReadLease::DURATION_MS_MAX;

        if is_sick && is_too_slow {
            Some(CutOffReason::SickDisk)
        } else if self.is_refused_by_majority() || is_lease_overdue {
            Some(CutOffReason::NoMajority)
        } else if lease.is_held() {
            None
        } else {
            previous
        }
    }

    /// Whether most voters look dead from here, although the metadata record them as alive. They
    /// may be running behind a firewall that refuses connections. In that case this node looks dead
    /// to them too, and they mark it as down at once.
    fn is_refused_by_majority(&self) -> bool {
        let refusing_count = self
            .unreachable_voters()
            .filter(|voter| self.is_live(*voter))
            .filter(|voter| matches!(self.peer_states.get(voter), Some(PeerState::Dead { .. })))
            .count();
        2 * refusing_count > self.shell.core().voters().len()
    }

    /// Closes the sessions that use this node's inboxes, which the majority is about to delete. An
    /// inbox is the transient queue through which a protocol's subscribers on one node get their
    /// messages.
    fn close_sessions_of_inboxes(&self) {
        let catalog = self.setup.client.view().catalog();
        let owner = self.setup.announcement.process.inbox_owner();
        let reason = CutOffReason::NoMajority.close_text();
        for inbox in catalog.exclusive_queues(owner) {
            self.setup
                .directory
                .close_sessions_of_queue(inbox.group, reason);
        }
    }

    /// Tells the operator when the node stops or resumes serving clients.
    fn log_cut_off_change(&self, previous: Option<CutOffReason>, current: Option<CutOffReason>) {
        match (previous, current) {
            (None, Some(CutOffReason::NoMajority)) => {
                let names: Vec<String> = self
                    .unreachable_voters()
                    .map(|voter| self.node_name(voter))
                    .collect();
                tracing::warn!(
                    unreachable = names.join(", "),
                    "this node has no majority, and closes its clients' connections"
                );
            }
            (None, Some(CutOffReason::SickDisk)) => {
                tracing::warn!(
                    "this node's sick disk cannot follow the metadata, so it closes its clients' \
                     connections"
                );
            }
            (Some(CutOffReason::NoMajority), None) => {
                tracing::warn!("this node has a majority again, and accepts clients");
            }
            (Some(CutOffReason::SickDisk), None) => {
                tracing::warn!("this node's disk is well again, and it accepts clients");
            }
            (None, None) | (Some(_), Some(_)) => {}
        }
    }
}
