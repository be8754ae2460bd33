//! What a replica does with a message from a peer: which messages reach raft-rs, and what the
//! replica learns from them itself.
//!
//! Raft tolerates the loss of any message, so dropping one here is always safe.

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};

use super::codec::{self, DecodedMessage};
use super::terms::LogEnd;
use super::{Error, GroupCore, LEADER_IDLE_AFTER_TICKS, validation};
use crate::NodeId;
use crate::machine::Machine;

/// After a vote request, a follower forgets its leader unless it hears from the leader within this
/// many ticks.
const LEADER_EXPIRY_TICKS: u32 = 30;

/// The path by which a peer's message has reached the replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MessageSource {
    /// The peer link, which carries all messages except those that announce a snapshot.
    PeerLink,
    /// The snapshot stager, which has stored the snapshot that the message announces.
    SnapshotStager,
}

impl<M: Machine> GroupCore<M> {
    /// Decodes and handles a peer's message: a repair message, a log report or a Raft message.
    pub(super) fn receive_peer_message(&mut self, bytes: &Bytes, source: MessageSource) {
        if let Some(message) = codec::decode_repair_message(bytes) {
            self.receive_repair_message(message);
            return;
        }
        if self.is_repairing() {
            return;
        }
        if let Some(report) = codec::decode_log_report(bytes) {
            self.receive_log_report(&report);
            return;
        }

        let decoded = codec::decode(bytes.clone())
            .filter(|decoded| validation::is_well_formed(&decoded.message));
        let Some(decoded) = decoded else {
            tracing::warn!(
                group = self.group.get(),
                "a peer sent a malformed Raft message"
            );
            return;
        };

        let from = decoded.message.from;
        if !self.negotiate_recovery_epoch(NodeId(from), decoded.recovery_epoch) {
            return;
        }
        if !self.is_valid_for_this_replica(&decoded.message, source) {
            tracing::warn!(
                group = self.group.get(),
                from,
                "a peer sent a misaddressed or implausible Raft message"
            );
            return;
        }
        self.receive_raft_message(decoded);
    }

    /// Whether a well-formed message is addressed to this replica, is consistent with its log, and
    /// has come the way that its type requires.
    fn is_valid_for_this_replica(&self, message: &Message, source: MessageSource) -> bool {
        // The sender need not be a known member: it may have been added by an entry that this
        // replica lacks.
        let is_addressed_here = message.from != self.node.get() && message.to == self.node.get();

        let raft = &self.raw_node.raft;
        let is_plausible =
            validation::is_consistent_with_receiver(message, raft.term, raft.state, &raft.raft_log);

        let expected_source = if message.get_msg_type() == MessageType::MsgSnapshot {
            MessageSource::SnapshotStager
        } else {
            MessageSource::PeerLink
        };
        is_addressed_here && is_plausible && source == expected_source
    }

    /// Passes a valid Raft message to raft-rs, unless the state of this replica forbids that.
    fn receive_raft_message(&mut self, decoded: DecodedMessage) {
        let mut message = decoded.message;
        let kind = message.get_msg_type();

        if self.must_drop_append(&message) {
            return;
        }
        if matches!(
            kind,
            MessageType::MsgReadIndex | MessageType::MsgReadIndexResp
        ) {
            self.receive_read_index_message(&message);
            return;
        }

        if self.may_have_lost_log() {
            if is_vote_request(&message) && !self.may_vote_despite_log_loss() {
                self.report_log_loss_to_candidate(NodeId(message.from));
                return;
            }
            self.clamp_heartbeat_commit_index(&mut message);
        }
        if kind == MessageType::MsgHeartbeat && message.commit > self.last_index() {
            self.handle_commit_beyond_log(&message);
            return;
        }
        if kind == MessageType::MsgTimeoutNow && !self.may_campaign() {
            // Ignore the request to campaign. The leader transfer then times out, and the old
            // leader continues.
            return;
        }

        if is_vote_request(&message) {
            self.adjust_timers_for_vote_request(&message);
            if !self.may_vote_for(&message) {
                return;
            }
            self.adjust_vote_request_of_intact_voter(&mut message);
        }

        for (entry_id, payload) in decoded.payloads {
            self.raw_node.mut_store().hold_payload(entry_id, payload);
        }
        self.step_raft(message);
    }

    /// Handles a heartbeat whose commit index lies beyond the end of this replica's log. A leader
    /// never sends a commit index beyond what its follower has acknowledged, so this node once had
    /// more entries.
    fn handle_commit_beyond_log(&mut self, heartbeat: &Message) {
        let last_index = self.last_index();
        if heartbeat.commit <= self.replica_state().promised_index {
            // The heartbeat is for an earlier replica on this node, whose removal the leader may
            // not know of.
            tracing::debug!(
                group = self.group.get(),
                "a heartbeat is for an earlier replica"
            );
            self.schedule_log_report_to(NodeId(heartbeat.from));
        } else if last_index == 0 {
            // Either the queue was deleted here and this node does not know that yet, or a disk
            // loss went unnoticed.
            self.enter_log_loss();
        } else {
            self.fatal_error = Some(Error::AckedEntriesLost {
                group: self.group,
                last_index,
                commit: heartbeat.commit,
            });
        }
    }

    /// Adjusts this replica's timers to the news that a peer campaigns. Raft needs no such step,
    /// but idle replicas do not tick, and so would not notice that their leader has gone.
    fn adjust_timers_for_vote_request(&mut self, vote_request: &Message) {
        if self.leader() == Some(NodeId(vote_request.from)) {
            // A leader that campaigns has stepped down.
            self.raw_node.raft.leader_id = raft::INVALID_ID;
            self.restart_election_timer();
        } else if self.is_raft_leader() {
            // Send heartbeats, or a peer that has lost track of an idle leader would campaign
            // forever.
            self.ticks_until_idle = LEADER_IDLE_AFTER_TICKS;
            self.raw_node.ping();
        } else if self.leader().is_some() {
            // Start a timeout for the leader. A live leader gets the vote request too, and responds
            // with heartbeats. Without the timeout, a delayed message from a dead leader would keep
            // an idle follower following that leader forever.
            self.leader_expiry_ticks.get_or_insert(LEADER_EXPIRY_TICKS);
        } else if LogEnd::of_candidate(vote_request) < self.log_end() {
            // The candidate's log is behind, so it cannot get this replica's vote. This replica
            // could get the candidate's vote, so it campaigns sooner.
            self.shorten_election_backoff();
        }
    }

    /// Hands `message` to raft-rs, and updates what this replica tracks beside raft-rs.
    fn step_raft(&mut self, message: Message) {
        let from = message.from;
        let kind = message.get_msg_type();

        // A leader uses `reject_hint`, which Raft needs only in responses, to tell how far the
        // other members are.
        let is_stale = message.term < self.raw_node.raft.term;
        match kind {
            MessageType::MsgAppend if !is_stale => {
                self.log_needed_after_index = message.reject_hint
            }
            MessageType::MsgHeartbeat if !is_stale => {
                self.fully_replicated_index = message.reject_hint
            }
            MessageType::MsgHeartbeatResponse | MessageType::MsgAppendResponse => {
                self.heartbeat_timer.reset_backoff();
            }
            _ => {}
        }

        // raft-rs rejects stale messages and those from unknown peers.
        if let Err(error) = self.raw_node.step(message) {
            tracing::debug!(group = self.group.get(), %error, "message ignored");
        }
        if self.may_have_lost_log() {
            self.assume_vote_for_leader();
        }

        let has_granted_vote =
            kind == MessageType::MsgRequestVote && self.raw_node.raft.vote == from;
        if has_granted_vote && self.leader().is_none() {
            // Give the candidate time to win.
            self.ticks_until_campaign = self
                .ticks_until_campaign
                .max(self.election_backoff_ticks_max());
        }
        self.update_leader_timeout(NodeId(from));
    }

    /// Stops or starts the timeout for this follower's leader, after a message from `sender`.
    fn update_leader_timeout(&mut self, sender: NodeId) {
        if self.leader().is_none_or(|leader| leader == sender) {
            self.leader_expiry_ticks = None;
        }
        if self.leader() == Some(sender) && self.is_down(sender) {
            // The message was delayed, and comes from a leader whose node is down. Forget that
            // leader now, because no second `PeerDown` will arrive.
            self.expire_leader();
        }
        self.start_sick_leader_timeout();
    }
}

/// Whether `message` asks for a vote or a pre-vote.
fn is_vote_request(message: &Message) -> bool {
    matches!(
        message.get_msg_type(),
        MessageType::MsgRequestPreVote | MessageType::MsgRequestVote
    )
}
