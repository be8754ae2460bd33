//! Finds the queue's sessions whose client or node is gone, so that the state machine requeues
//! their messages.

use warren_cluster::NodeId;
use warren_cluster::group::Role;
use warren_proto::node::{SessionCheck, node_message::Kind};
use warren_proto::record::{Command, SessionId, system};

use super::QueueReplica;

/// The delays after a forced recovery at which the leader checks again whether the queue's sessions
/// still exist. The first check is not enough: abandoned nodes may give outdated answers until they
/// learn of the recovery.
const SESSION_CHECKS_MS: [u64; 3] = [2_000, 10_000, 30_000];

impl QueueReplica {
    /// Ends all sessions of processes that have ended, and asks the other nodes whether their
    /// sessions still exist. `only` limits the questions to one node.
    pub(super) fn check_sessions(&mut self, only: Option<NodeId>) {
        for (node, incarnation) in self.directory.ended_incarnations() {
            self.end_sessions_of(node, incarnation);
        }
        let mut asked: std::collections::BTreeMap<(NodeId, u64), Vec<u64>> =
            std::collections::BTreeMap::new();
        let mut gone = Vec::new();
        for session in self.shell.core().machine().base().sessions() {
            if only.is_some_and(|only| only != session.node) {
                continue;
            }
            if session.node == self.io.node {
                if !self.directory.has_session(session) {
                    gone.push(session);
                }
            } else {
                asked
                    .entry((session.node, session.incarnation))
                    .or_default()
                    .push(session.id);
            }
        }
        for session in gone {
            self.pending.push(system(&Command::SessionDown(session)));
        }
        for ((node, incarnation), ids) in asked {
            let check = SessionCheck {
                group: self.group(),
                incarnation,
                ids,
            };
            self.directory.tell(node, Kind::SessionCheck(check));
        }
    }

    /// Ends all sessions of the processes of `node` up to `incarnation`.
    pub(super) fn end_sessions_of(&mut self, node: NodeId, incarnation: u64) {
        let has_ended =
            |session: SessionId| session.node == node && session.incarnation <= incarnation;
        // Batches that are not applied yet could still create a session of an ended process.
        let is_busy = self.has_unproposed() || self.shell.core().in_flight() > 0;
        if is_busy || self.shell.core().machine().base().sessions().any(has_ended) {
            self.pending
                .push(system(&Command::NodeDown { node, incarnation }));
        }
    }

    /// How long the queue waits for an unreachable node. `None` if it waits forever, or if this
    /// replica may be the one that is cut off.
    pub(super) fn disconnected_timeout_ms(&self) -> Option<u64> {
        self.queue
            .settings
            .disconnected_timeout_ms
            .filter(|_| self.shell.core().reaches_majority())
    }

    /// Finds the nodes that are unreachable, for a new leader.
    pub(super) fn find_unreachable_nodes(&mut self, now_ms: u64) {
        self.unreachable_nodes.became_leader();
        let peers = self.io.transport.peers();
        let is_up = |node| {
            peers
                .iter()
                .any(|(peer, state)| *peer == node && state.is_up())
        };
        for session in self.shell.core().machine().base().sessions() {
            if session.node != self.io.node && !is_up(session.node) {
                self.unreachable_nodes.insert(session.node, now_ms);
            }
        }
    }

    /// Tells the state machine which nodes have been unreachable for too long, so that it requeues
    /// the messages of their sessions.
    pub(super) fn report_unreachable_nodes(&mut self, now_ms: u64) {
        let Some(disconnected_timeout_ms) = self
            .disconnected_timeout_ms()
            .filter(|_| self.role == Role::Leader)
        else {
            return;
        };
        for node in self
            .unreachable_nodes
            .timed_out(disconnected_timeout_ms, now_ms)
        {
            let sessions = self.shell.core().machine().base().sessions();
            let incarnations = sessions.filter(|session| session.node == node);
            let known = incarnations.map(|session| session.incarnation).max();
            if let Some(incarnation) = known.or_else(|| self.possible_incarnation(node)) {
                tracing::info!(queue = %self.queue.name, node = self.directory.name_of(node), "requeueing the messages of an unreachable node");
                self.pending
                    .push(system(&Command::NodeUnreachable { node, incarnation }));
            }
        }
    }

    /// The last known incarnation of a node that has no session in this queue yet. `None` unless a
    /// batch that is not applied yet could still create such a session.
    fn possible_incarnation(&self, node: NodeId) -> Option<u64> {
        if !self.has_unproposed() && self.shell.core().in_flight() == 0 {
            return None;
        }
        let peers = self.io.transport.peers();
        let known = peers.into_iter().find(|(peer, _)| *peer == node);
        known.map(|(_, state)| state.incarnation())
    }

    /// Schedules further session checks after a forced recovery. Abandoned nodes may answer the
    /// first check with outdated information, until they learn of the recovery.
    pub(super) fn schedule_session_checks(&mut self, now_ms: u64) {
        if self.was_recovered() {
            self.session_checks_ms = SESSION_CHECKS_MS.map(|pause_ms| now_ms + pause_ms).to_vec();
        }
    }

    /// Whether the queue has had a forced recovery. Either the group or the metadata can be the
    /// first to know.
    pub(super) fn was_recovered(&self) -> bool {
        self.shell.core().recovery_epoch() > 0 || self.queue.recovery_epoch() > 0
    }
}
