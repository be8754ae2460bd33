//! A replica that may have lost its log.
//!
//! A node that restarts with an empty disk does not know which entries it had acknowledged or how
//! it had voted. If it simply started over, it could help elect a leader that lacks committed
//! entries. So its replica starts in the *log-loss state*, which is persisted as
//! `may_have_lost_log`. In this state, a replica
//!
//! - neither votes nor campaigns;
//! - acknowledges only committed entries, so it never counts towards a quorum. It also hides its
//!   commit index, so no leader relies on it: it is not promoted to voter, and no voter is removed
//!   in its favour;
//! - ignores the commit index in heartbeats, which may refer to the lost log;
//! - periodically sends its peers a *log report* with its last index and its incarnation.
//!
//! A leader that receives the report resets the peer's progress, and appends a *readmission* entry
//! with the peer's id and incarnation. The other replicas commit that entry with a majority, none
//! of which can follow an older leader afterwards. Once the replica applies the entry, it has
//! everything that was committed before, and leaves the log-loss state. It treats its vote in that
//! leader's term as cast for that leader.
//!
//! A group of two voters is an exception. The replica votes and acknowledges normally once its
//! intact partner has reported that they are a pair: every quorum includes the partner, and only
//! the partner may campaign. The partner reports this only while it knows of no pending third
//! voter, and none can be added without it.
//!
//! In a new group, all replicas are in the log-loss state. Each bootstraps once all others have
//! reported an empty log. Until the first election, a replica that has bootstrapped answers such
//! reports with its own. If members may have joined since the group was created, all initial voters
//! could have lost their logs and mistake the group for a new one. So they delay the bootstrap,
//! which gives the other members time to report that the group exists
//! ([`GroupCore::await_existing_group`]).

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost_raft::Message as _;
use raft::eraftpb::{ConfState, Entry, EntryType, Message, MessageType};
use raft::{GetEntriesContext, ProgressState, ProgressTracker};

use super::codec::{self, LogReport};
use super::entry::INTERNAL_ENTRY_VERSION;
use super::members::decode_members;
use super::terms::LogEnd;
use super::{Effect, GroupCore, LEADER_IDLE_AFTER_TICKS};
use crate::NodeId;
use crate::machine::Machine;

/// The first byte of the payload of a readmission entry. It is followed by
/// `node:u64 incarnation:u64 recovery_epoch:u64`, little-endian, and the members as raft's
/// ConfState.
const READMISSION_TAG: u8 = 1;

/// The length in bytes of a readmission entry's payload without the members.
const READMISSION_FIXED_LEN: usize = 25;

/// The number by which the log writer reports the write that gives a replica its vote back after a
/// log loss. It cannot collide with `Ready` numbers, which count from 1.
pub(super) const LOG_LOSS_EXIT_WRITE_NUMBER: u64 = u64::MAX;

/// A replica that may have lost its log tells its peers so on every tick, for this many ticks.
const FREQUENT_LOG_REPORT_TICKS: u64 = 10;

/// After the first [`FREQUENT_LOG_REPORT_TICKS`], a replica that may have lost its log tells its
/// peers so at this interval.
const LOG_REPORT_INTERVAL_TICKS: u64 = 10;

/// A peer's report that its log is empty counts towards bootstrapping a new group for this many
/// ticks. The peer repeats the report before then.
const EMPTY_LOG_REPORT_TTL_TICKS: u64 = 20;

/// A replica's state for handling its own log loss and that of its peers.
#[derive(Debug, Default)]
pub(super) struct LogLossState {
    /// The ticks spent in the log-loss state.
    elapsed_ticks: u64,
    /// In the log-loss state: the tick at which each peer last reported an empty log.
    empty_log_report_ticks: BTreeMap<NodeId, u64>,
    /// On a leader: the peers that have reported a log loss, and so asked to get their votes back.
    readmissions: BTreeMap<NodeId, Readmission>,
    /// The replica state has changed, and the next poll must persist it.
    must_store_state: bool,
    /// The next poll must send the peers a log report, which says where this replica's log ends and
    /// whether it may have been lost.
    is_log_report_due: bool,
    /// In the log-loss state: the last leader or candidate that assumed this replica still had its
    /// log.
    last_contacting_peer: Option<NodeId>,
    /// One peer to which the next poll must send a log report. That is needed in two cases: the
    /// peer is the only other voter and has lost its log, or it overestimates this replica's log or
    /// is ahead of it.
    extra_report_recipient: Option<NodeId>,
    /// In the log-loss state, in a group of two voters: the other voter, once it has reported that
    /// its log is intact.
    intact_other_voter: Option<NodeId>,
    /// The nodes that this replica sends its log reports to while it knows no members. They are
    /// either the voters that it would have bootstrapped with, which may not know that the group
    /// exists, or the nodes given to [`GroupCore::set_fallback_report_recipients`].
    fallback_report_recipients: Vec<NodeId>,
    /// Set while the write that ends the log-loss state is due or in flight.
    exit_write: Option<ExitWriteProgress>,
}

/// The progress of the write that records that a replica has recovered from its log loss, and may
/// vote again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExitWriteProgress {
    /// The next poll must emit the write.
    Due,
    /// The writer has the write, and has not reported it as persisted.
    Submitted,
}

/// A leader's record of a peer that has reported log loss.
#[derive(Clone, Copy, Debug)]
struct Readmission {
    /// The incarnation of the peer's node that has sent the report.
    incarnation: u64,
    /// The leader's term at that time. The record is void in any other term.
    term: u64,
    /// The index of the log entry that gives the peer its vote back; `None` if it is not appended
    /// yet.
    entry_index: Option<u64>,
}

impl<M: Machine> GroupCore<M> {
    /// Whether this replica may have lost its log, and has not caught up since.
    pub fn may_have_lost_log(&self) -> bool {
        self.replica_state().may_have_lost_log || self.is_leaving_log_loss()
    }

    /// Whether this replica has recovered from its log loss, but the write that records that is
    /// still due or in flight.
    fn is_leaving_log_loss(&self) -> bool {
        self.log_loss.exit_write.is_some()
    }

    /// Makes a replica that has lost its log, and knows no members, send its log reports to
    /// `nodes`. The replicas there may be dormant, and would never contact this one.
    pub fn set_fallback_report_recipients(&mut self, nodes: &[NodeId]) {
        if self.may_have_lost_log()
            && self.voters.is_empty()
            && self.log_loss.fallback_report_recipients.is_empty()
        {
            self.log_loss.fallback_report_recipients = nodes.to_vec();
            self.log_loss.is_log_report_due = true;
        }
    }

    /// Marks this empty replica as having lost its log, because it has learnt that it once had
    /// entries. It then has no vote until it has caught up.
    pub(super) fn enter_log_loss(&mut self) {
        assert_eq!(
            self.last_index(),
            0,
            "a log that has lost only some of its entries is a fatal error"
        );
        tracing::warn!(
            group = self.group.get(),
            "the replica held entries that the group has lost, and is being restored"
        );
        self.replica_state_mut().may_have_lost_log = true;
        self.log_loss.must_store_state = true;
        self.log_loss.is_log_report_due = true;
    }

    /// Handles a tick while this replica may have lost its log: tries to bootstrap the group, if
    /// configured to, and schedules the periodic report of its last index to its peers.
    pub(super) fn tick_log_loss(&mut self) {
        self.log_loss.elapsed_ticks += 1;
        let ticks = self.log_loss.elapsed_ticks;
        self.request_log_summaries_if_due(ticks);
        if self.options.bootstrap_delay_ticks > 0 {
            self.try_bootstrap();
        }

        // Limit the rate of reports: all replicas of a node may have lost their logs at once.
        let is_report_tick =
            ticks <= FREQUENT_LOG_REPORT_TICKS || ticks.is_multiple_of(LOG_REPORT_INTERVAL_TICKS);
        if is_report_tick && !self.is_leaving_log_loss() {
            self.log_loss.is_log_report_due = true;
        }
    }

    /// Whether this replica may vote and acknowledge despite its log loss, because the only other
    /// voter has reported an intact log. That voter has all committed entries, and is part of every
    /// quorum.
    pub(super) fn may_vote_despite_log_loss(&self) -> bool {
        let Some(partner) = self.log_loss.intact_other_voter else {
            return false;
        };
        self.voters.len() == 2 && self.voters.contains(&partner)
    }

    /// Whether this replica has an intact log and is one of exactly two voters, and no third voter
    /// can have been added without its knowledge.
    pub fn is_intact_in_two_voter_group(&self) -> bool {
        let is_intact = !self.may_have_lost_log() && !self.lacks_previously_acked_entries();
        let is_one_of_two = self.voters.len() == 2 && self.voters.contains(&self.node);
        let has_applied_commits = self.applied_index >= self.replica_state().commit;
        if !is_intact || !is_one_of_two || !has_applied_commits {
            return false;
        }

        // An unapplied change may promote a learner, and the other voter may have committed that
        // change already.
        self.learners.is_empty() || !self.has_unapplied_conf_change()
    }

    /// Whether the log holds a membership change, committed or not, that this replica has not
    /// applied. Entries that cannot be read are assumed to include one.
    fn has_unapplied_conf_change(&self) -> bool {
        let log = &self.raw_node.raft.raft_log;
        let context = GetEntriesContext::empty(false);
        let Ok(entries) = log.slice(self.applied_index + 1, log.last_index() + 1, None, context)
        else {
            return true;
        };

        let are_some_unread = self.applied_index + (entries.len() as u64) < log.last_index();
        let is_change = |entry: &Entry| entry.entry_type != EntryType::EntryNormal as i32;
        are_some_unread || entries.iter().any(is_change)
    }

    /// Answers a vote request with a log report, so that the candidate learns of the log loss.
    pub(super) fn report_log_loss_to_candidate(&mut self, candidate: NodeId) {
        if !self.is_leaving_log_loss() {
            self.log_loss.is_log_report_due = true;
            self.log_loss.last_contacting_peer = Some(candidate);
        }
    }

    /// Whether the log lacks entries that an earlier, removed replica on this node had
    /// acknowledged.
    pub(super) fn lacks_previously_acked_entries(&self) -> bool {
        self.log_end() < LogEnd::acked_by_earlier_replica(self.replica_state())
    }

    /// Schedules a log report to all peers if the log lacks entries that an earlier replica on this
    /// node had acknowledged. Called while no leader is known: an idle leader that mistakes this
    /// replica for the earlier one would never contact it.
    pub(super) fn report_missing_entries(&mut self) {
        if !self.may_have_lost_log() && self.lacks_previously_acked_entries() {
            self.log_loss.is_log_report_due = true;
        }
    }

    /// Schedules a log report to `peer`, whether or not this replica has lost its log.
    pub(super) fn schedule_log_report_to(&mut self, peer: NodeId) {
        self.log_loss.extra_report_recipient = Some(peer);
    }

    /// If `message` is a heartbeat, lowers its commit index to the one that this replica knows.
    ///
    /// The leader's number is based on acknowledgements for the lost log, and this replica may have
    /// different entries at those indexes. So it learns the commit index only from appends.
    pub(super) fn clamp_heartbeat_commit_index(&mut self, message: &mut Message) {
        if message.get_msg_type() != MessageType::MsgHeartbeat {
            return;
        }
        if message.commit > self.last_index() && !self.is_leaving_log_loss() {
            // The leader does not know of the log loss yet.
            self.log_loss.is_log_report_due = true;
            self.log_loss.last_contacting_peer = Some(NodeId(message.from));
        }
        message.commit = message.commit.min(self.raw_node.raft.raft_log.committed);
    }

    /// In a group of two voters: lets this replica, which may have lost its log, vote for the other
    /// voter (the partner) even if the partner's intact log is shorter. It does so by changing
    /// `vote_request` to show a log as long as this replica's.
    ///
    /// The partner has all committed entries; any extra ones here are entries that it sent as
    /// leader but did not persist. This does not apply during a membership change, because a new
    /// voter may have committed them together with this replica.
    pub(super) fn adjust_vote_request_of_intact_voter(&self, vote_request: &mut Message) {
        let is_from_partner = self.may_vote_despite_log_loss()
            && self.log_loss.intact_other_voter == Some(NodeId(vote_request.from));
        if !self.may_have_lost_log() || !is_from_partner {
            return;
        }

        let log_end = self.log_end();
        if LogEnd::of_candidate(vote_request) < log_end && !self.has_unapplied_conf_change() {
            vote_request.log_term = log_end.term;
            vote_request.index = log_end.index;
        }
    }

    /// Records a vote for the current leader, because a vote cast in this term may have been lost
    /// with the log.
    pub(super) fn assume_vote_for_leader(&mut self) {
        let raft = &mut self.raw_node.raft;
        if raft.leader_id != raft::INVALID_ID && raft.vote == raft::INVALID_ID {
            raft.vote = raft.leader_id;
        }
    }

    /// Restricts a Raft response of a replica that may have lost its log. The response acknowledges
    /// only committed entries, unless the group has two voters and the other one is intact. Its
    /// commit index is always set to 0, so that the leader does not rely on this replica too early:
    /// see [`GroupCore::has_caught_up`].
    pub(super) fn restrict_response_after_log_loss(&self, message: &mut Message) {
        match message.get_msg_type() {
            MessageType::MsgAppendResponse => {
                if !message.reject && !self.may_vote_despite_log_loss() {
                    message.index = message.index.min(self.raw_node.raft.raft_log.committed);
                }
                message.commit = 0;
            }
            MessageType::MsgHeartbeatResponse => message.commit = 0,
            _ => {}
        }
    }

    /// Handles a peer's report on where its log ends and whether it may have lost it. Depending on
    /// this replica's state, that can bootstrap a new group, or make a leader restore the peer.
    pub(super) fn receive_log_report(&mut self, report: &LogReport) {
        let peer = report.from;
        if report.is_two_voter_group && peer != self.node {
            self.adopt_two_voter_membership(report);
        }
        if !self.is_member(peer) || peer == self.node {
            tracing::debug!(
                group = self.group.get(),
                from = peer.get(),
                "a non-member asks to be readmitted"
            );
            return;
        }

        if report.may_have_lost_log && self.leader() == Some(peer) {
            // A replica that has lost its log is no longer the leader.
            self.expire_leader();
        }
        if report.may_have_lost_log
            && self.is_intact_in_two_voter_group()
            && self.voters.contains(&peer)
        {
            // The partner may vote again as soon as it knows that this log is intact.
            self.schedule_log_report_to(peer);
        }

        if self.may_have_lost_log() {
            self.handle_report_during_log_loss(report);
        } else if !report.may_have_lost_log {
            self.handle_report_without_log_loss(report);
        } else if self.raw_node.raft.term == 0 && self.last_index() == 0 {
            // There was no election yet, and the peer may still need this replica's report to
            // bootstrap.
            self.log_loss.is_log_report_due = true;
        } else if self.is_raft_leader() {
            self.readmit_after_log_loss(report);
        }
    }

    /// Handles a peer's `report` that it and this replica are the only voters. A replica with log
    /// loss that is not ahead of the peer adopts those two as its members: it only knows the
    /// initial members, or those of a snapshot, and the group may have shrunk since.
    fn adopt_two_voter_membership(&mut self, report: &LogReport) {
        let mut pair = [report.from, self.node];
        pair.sort_unstable();
        let is_ahead = self.last_index() > report.applied_index;
        if !self.may_have_lost_log() || is_ahead || self.voters == pair {
            return;
        }

        tracing::debug!(
            group = self.group.get(),
            "a replica without its log learns that its group is a pair"
        );
        self.set_raft_configuration(&ConfState {
            voters: NodeId::to_numbers(&pair),
            ..ConfState::default()
        });
        self.voters = pair.to_vec();
        self.learners.clear();
        self.store_members();
    }

    /// Copies the members into the replica state, and makes the next poll persist that.
    fn store_members(&mut self) {
        let state = &mut self.raw_node.mut_store().state;
        state.voters = NodeId::to_numbers(&self.voters);
        state.learners = NodeId::to_numbers(&self.learners);
        self.log_loss.must_store_state = true;
    }

    /// Handles a member's report while this replica is in the log-loss state. The report may show
    /// that the member is an intact partner, or that the group is new.
    fn handle_report_during_log_loss(&mut self, report: &LogReport) {
        if report.is_two_voter_group {
            self.log_loss.intact_other_voter = Some(report.from);
        }
        if report.last_index > 0 {
            self.log_loss.empty_log_report_ticks.remove(&report.from);
        } else {
            self.log_loss
                .empty_log_report_ticks
                .insert(report.from, self.log_loss.elapsed_ticks);
        }
        self.try_bootstrap();
    }

    /// Handles a log report from a peer that does not claim to have lost its log. If its log is
    /// shorter than it had acknowledged, its replica was removed and recreated before the group
    /// noticed. A leader then sends it the whole log again.
    fn handle_report_without_log_loss(&mut self, report: &LogReport) {
        let matched_index = self.matched_index(report.from);
        // A last index of 1 may mean an empty log: see `log_report`.
        let may_be_empty = report.last_index == 1;
        let has_lost_entries =
            matched_index > report.last_index || (may_be_empty && matched_index > 0);
        if !self.is_raft_leader() || !has_lost_entries {
            return;
        }

        self.reset_peer_progress(report);
        self.ticks_until_idle = LEADER_IDLE_AFTER_TICKS;
        self.raw_node.ping();
        tracing::info!(
            group = self.group.get(),
            peer = report.from.get(),
            "a replica started empty, and is being restored"
        );
    }

    /// On a leader: forgets what the sender of `report` has acknowledged, and probes its log from
    /// the reported last index. Does nothing if raft-rs does not know the sender.
    fn reset_peer_progress(&mut self, report: &LogReport) {
        let last_index = self.last_index();
        let Some(progress) = self.raw_node.raft.mut_prs().get_mut(report.from.get()) else {
            return;
        };

        // The peer's acknowledgements were for a log that no longer exists.
        progress.matched = 0;
        progress.committed_index = 0;
        if progress.state == ProgressState::Snapshot {
            // The peer may have discarded its log to make room for this very snapshot, and a second
            // one would need that room again. The probing begins when the transfer has ended.
            return;
        }

        self.snapshots_in_flight.remove(&report.from);
        progress.become_probe();
        progress.next_idx = report.last_index.min(last_index) + 1;
    }

    /// Bootstraps a new group if all other voters have reported an empty log, and no existing group
    /// is known.
    fn try_bootstrap(&mut self) {
        let has_waited = self.log_loss.elapsed_ticks >= self.options.bootstrap_delay_ticks;
        let is_empty_voter = self.voters.contains(&self.node) && self.last_index() == 0;
        if !has_waited || !is_empty_voter || self.is_leaving_log_loss() {
            return;
        }

        let mut other_voters = self.voters.iter().filter(|voter| **voter != self.node);
        if other_voters.all(|voter| self.has_reported_empty_log(*voter)) {
            // Send one more log report, which the other voters may still need to bootstrap.
            self.log_loss.is_log_report_due = true;
            self.begin_log_loss_exit();
        }
    }

    /// Whether `peer` has reported an empty log within the last [`EMPTY_LOG_REPORT_TTL_TICKS`].
    fn has_reported_empty_log(&self, peer: NodeId) -> bool {
        let report_tick = self.log_loss.empty_log_report_ticks.get(&peer);
        report_tick
            .is_some_and(|tick| tick + EMPTY_LOG_REPORT_TTL_TICKS >= self.log_loss.elapsed_ticks)
    }

    /// Tells the replica that its group already exists, with this `recovery_epoch`, and has a
    /// replica on this node. The caller must know that for certain.
    ///
    /// If the replica is empty and in the log-loss state, it does not bootstrap with its initial
    /// voters, but waits for a leader to send it the log, and the result is true. Any other replica
    /// does nothing and returns false. [`GroupCore::poll`] must follow.
    pub fn await_existing_group(&mut self, recovery_epoch: u64) -> bool {
        let is_empty = self.last_index() == 0 && self.applied_index == 0;
        if !self.replica_state().may_have_lost_log || self.is_leaving_log_loss() || !is_empty {
            return false;
        }
        let is_waiting_already = self.voters.is_empty() && self.recovery_epoch() >= recovery_epoch;
        if is_waiting_already {
            return true;
        }

        // This is no warning, because a node that joins or starts late gets here too.
        tracing::info!(
            group = self.group.get(),
            recovery_epoch,
            "the group already exists: the replica is empty, and waits to be restored"
        );
        let state = self.replica_state_mut();
        state.recovery_epoch = state.recovery_epoch.max(recovery_epoch);

        // Without members, the replica cannot bootstrap. It learns the true ones from the log.
        self.log_loss.fallback_report_recipients = std::mem::take(&mut self.voters);
        self.learners.clear();
        self.store_members();
        *self.raw_node.raft.mut_prs() = ProgressTracker::new(self.options.appends_in_flight_max);
        self.raw_node.raft.post_conf_change();

        self.log_loss.intact_other_voter = None;
        self.log_loss.is_log_report_due = true;
        true
    }

    /// Tells the replica that it is the group's only one. The caller must know that for certain.
    ///
    /// If the replica is a copy from a replaced store (see [`super::salvage`]), nobody could
    /// restore it, so it goes on with what it has. [`GroupCore::poll`] must follow.
    pub fn resume_as_only_replica(&mut self) {
        if self.may_have_lost_log() && self.voters == [self.node] && self.last_index() > 0 {
            self.begin_log_loss_exit();
        }
    }

    /// The cluster id in the replica's state; empty if there is none. Unlike the machine's state,
    /// it is known as soon as the replica is open, without a leader.
    pub fn cluster_id(&self) -> &str {
        &self.replica_state().cluster_id
    }

    /// Persists the id of the cluster that the replica belongs to. An empty id is ignored.
    /// [`GroupCore::poll`] must follow.
    pub fn learn_cluster_id(&mut self, cluster_id: &str) {
        if cluster_id.is_empty() || cluster_id == self.cluster_id() {
            return;
        }
        let state = self.replica_state_mut();
        cluster_id.clone_into(&mut state.cluster_id);
        state.first_peers.clear();
        self.log_loss.must_store_state = true;
    }

    /// The ids of the data directories of the peers that this node has met while the replica had no
    /// cluster id. Empty once it has one.
    pub fn peers_met_before_cluster_id(&self) -> &[u64] {
        &self.replica_state().first_peers
    }

    /// Records that this node has met the peer with `data_dir_id`, unless the replica has a cluster
    /// id already: see [`GroupCore::peers_met_before_cluster_id`].
    ///
    /// The record needs no separate write: the replica writes its state before it first votes, and
    /// with its first entries.
    pub fn record_peer_met_before_cluster_id(&mut self, data_dir_id: u64) {
        if self.cluster_id().is_empty()
            && !self.peers_met_before_cluster_id().contains(&data_dir_id)
        {
            self.replica_state_mut().first_peers.push(data_dir_id);
        }
    }

    /// Discards all log reports, because a forced recovery has replaced the members.
    pub(super) fn clear_log_reports(&mut self) {
        self.log_loss.intact_other_voter = None;
        self.log_loss.extra_report_recipient = None;
        self.log_loss.empty_log_report_ticks.clear();
        self.log_loss.readmissions.clear();
        self.log_loss.fallback_report_recipients.clear();
    }

    /// This leader's record of `member`, if that has reported log loss in the current term.
    fn current_readmission(&self, member: NodeId) -> Option<Readmission> {
        let readmission = self.log_loss.readmissions.get(&member).copied();
        readmission.filter(|readmission| readmission.term == self.raw_node.raft.term)
    }

    /// Whether `member` has reported a log loss in this term, and its commit index has not yet
    /// reached the entry that gives it its vote back.
    pub(super) fn is_awaiting_readmission(&self, member: NodeId) -> bool {
        let Some(readmission) = self.current_readmission(member) else {
            return false;
        };
        let member_commit = self
            .progress(member)
            .map_or(0, |progress| progress.committed_index);
        readmission
            .entry_index
            .is_none_or(|index| member_commit < index)
    }

    /// On a leader: handles a member's report that it may have lost its log. Appends a readmission
    /// entry, which gives the member its vote back, unless one is being replicated already. The
    /// first report since the member's node has started also resets what the member has
    /// acknowledged.
    fn readmit_after_log_loss(&mut self, report: &LogReport) {
        assert!(self.is_raft_leader(), "only a leader readmits a replica");
        let peer = report.from;
        let previous = self
            .current_readmission(peer)
            .filter(|readmission| readmission.incarnation == report.incarnation);

        match previous {
            Some(Readmission {
                entry_index: Some(index),
                ..
            }) if report.applied_index < index => {
                if self.matched_index(peer) >= index {
                    // In a group of two voters, the peer already has its readmission entry, but
                    // only an append can tell it the commit index.
                    self.raw_node.raft.send_append(peer.get());
                }
                return;
            }
            // The last proposal was refused, or the peer has skipped the entry by installing a
            // snapshot. It needs another.
            Some(_) => {}
            None => {
                self.record_readmission(report, None);
                if self.progress(peer).is_none() {
                    return;
                }
                self.reset_peer_progress(report);
                tracing::debug!(
                    group = self.group.get(),
                    peer = peer.get(),
                    "a replica catches up before it votes"
                );
            }
        }

        // If the proposal is refused, the peer's next report repeats it.
        let payload = self.encode_readmission(report);
        let proposal = self.propose_entry(
            INTERNAL_ENTRY_VERSION,
            &[payload],
            self.last_entry_time_ms(),
        );
        if proposal.is_ok() {
            self.record_readmission(report, Some(self.last_index()));
        }
    }

    /// Records that the sender of `report` waits to get its vote back. `index` is that of the
    /// readmission entry that grants it, if one is appended yet.
    fn record_readmission(&mut self, report: &LogReport, entry_index: Option<u64>) {
        let readmission = Readmission {
            incarnation: report.incarnation,
            term: self.raw_node.raft.term,
            entry_index,
        };
        self.log_loss.readmissions.insert(report.from, readmission);
    }

    /// Encodes the payload of the readmission entry, which gives the sender of `report` its vote
    /// back after a log loss.
    fn encode_readmission(&self, report: &LogReport) -> Bytes {
        let members = self.conf_state();
        let mut payload = BytesMut::with_capacity(READMISSION_FIXED_LEN + members.encoded_len());
        payload.put_u8(READMISSION_TAG);
        payload.put_u64_le(report.from.get());
        payload.put_u64_le(report.incarnation);
        payload.put_u64_le(self.recovery_epoch());
        payload.put_slice(&members.encode_to_vec());
        payload.freeze()
    }

    /// Applies the `payload` of a committed readmission entry, which gives a replica its vote back
    /// after a log loss. If the entry names this replica, the replica leaves the log-loss state.
    /// Any other internal entry is ignored.
    pub(super) fn apply_readmission(
        &mut self,
        mut payload: &[u8],
        out: &mut Vec<Effect<M::Effect>>,
    ) {
        let Ok(READMISSION_TAG) = payload.try_get_u8() else {
            return;
        };
        let Ok(node) = payload.try_get_u64_le() else {
            return;
        };
        let Ok(incarnation) = payload.try_get_u64_le() else {
            return;
        };
        if !self.knows_members() {
            self.adopt_listed_members(payload, out);
        }

        // The replica may still know no members, because it ignores a member list from before the
        // latest forced recovery. It then does not vote until a later entry readmits it.
        let is_for_this_replica =
            node == self.node.get() && incarnation == self.options.incarnation;
        if is_for_this_replica && self.may_have_lost_log() && self.knows_members() {
            tracing::debug!(
                group = self.group.get(),
                "the replica has caught up and votes again"
            );
            self.begin_log_loss_exit();
        }
    }

    /// Makes a replica that knows no members adopt those of a readmission entry. `fields` is the
    /// end of that entry: its recovery epoch and its members.
    ///
    /// Those members are current: a membership change in between lists the previous members too, so
    /// the replica would have learnt them from that change.
    fn adopt_listed_members(&mut self, mut fields: &[u8], out: &mut Vec<Effect<M::Effect>>) {
        let Ok(recovery_epoch) = fields.try_get_u64_le() else {
            return;
        };
        let Some(members) = decode_members(fields) else {
            return;
        };
        if recovery_epoch < self.recovery_epoch() || members.voters.is_empty() {
            return;
        }

        self.set_raft_configuration(&members);
        self.update_members_from_raft(out);
        self.store_members();
    }

    /// Begins to leave the log-loss state. This takes effect only once it is persisted, because
    /// peers rely on this replica's votes and acknowledgements even after a crash.
    pub(super) fn begin_log_loss_exit(&mut self) {
        if self.is_leaving_log_loss() {
            return;
        }
        let state = self.replica_state_mut();
        state.may_have_lost_log = false;
        state.is_salvaged = false;
        self.log_loss.exit_write = Some(ExitWriteProgress::Due);
    }

    /// Lets the replica vote and campaign, now that the end of the log-loss state is persisted.
    pub(super) fn finish_log_loss_exit(&mut self) {
        self.log_loss.exit_write = None;
        self.restart_election_timer();
    }

    /// Emits the pending write of the replica state, and the pending log reports.
    pub(super) fn poll_log_loss(&mut self, out: &mut Vec<Effect<M::Effect>>) {
        if self.log_loss.exit_write == Some(ExitWriteProgress::Due) {
            self.log_loss.exit_write = Some(ExitWriteProgress::Submitted);
            out.push(Effect::Write {
                writes: vec![self.replica_state_write()],
                sync: true,
                number: Some(LOG_LOSS_EXIT_WRITE_NUMBER),
            });
        } else if self.log_loss.must_store_state {
            out.push(Effect::synced_write(vec![self.replica_state_write()]));
        }
        self.log_loss.must_store_state = false;

        let mut recipients = Vec::new();
        if let Some(peer) = self.log_loss.extra_report_recipient.take() {
            recipients.push(peer);
        } else if !self.log_loss.is_log_report_due {
            return;
        }
        if self.log_loss.is_log_report_due {
            self.log_loss.is_log_report_due = false;
            recipients.extend(self.report_recipients());
        }

        let report = codec::encode_log_report(&self.log_report());
        for to in recipients {
            let message = report.clone();
            out.push(Effect::Send { to, message });
        }
    }

    /// Whether this replica knows that its group exists, but not its members, and so reports to the
    /// initial voters. Those may not know that the group exists.
    fn is_awaiting_existing_group(&self) -> bool {
        self.may_have_lost_log()
            && self.voters.is_empty()
            && !self.log_loss.fallback_report_recipients.is_empty()
    }

    /// Describes this replica's log for its peers.
    fn log_report(&self) -> LogReport {
        // Report at least 1 if the group is known to exist, because 0 would let peers bootstrap a
        // new one.
        let has_promised = !self.may_have_lost_log() && self.replica_state().promised_index > 0;
        let last_index = if self.is_awaiting_existing_group() || has_promised {
            self.last_index().max(1)
        } else {
            self.last_index()
        };

        LogReport {
            from: self.node,
            incarnation: self.options.incarnation,
            last_index,
            applied_index: self.applied_index,
            may_have_lost_log: self.may_have_lost_log(),
            is_two_voter_group: self.is_intact_in_two_voter_group(),
        }
    }

    /// The nodes that get a log report that is due: the leader, or all voters if no leader is
    /// known, and the nodes that may need the report although they are not known as voters here.
    fn report_recipients(&self) -> Vec<NodeId> {
        let mut recipients = self.voters.clone();
        if let Some(leader) = self.leader() {
            recipients.retain(|voter| *voter == leader);
        }

        // The last peer that has made contact, and the leader, may not be known as voters here.
        let contact = self.log_loss.last_contacting_peer;
        let unknown_contact = contact.filter(|contact| !self.voters.contains(contact));
        let has_entries_but_no_members = self.voters.is_empty() && self.last_index() > 0;
        let unknown_leader = if has_entries_but_no_members && self.leader() != unknown_contact {
            self.leader()
        } else {
            None
        };

        if self.is_awaiting_existing_group() {
            for &voter in &self.log_loss.fallback_report_recipients {
                if Some(voter) != unknown_leader {
                    recipients.push(voter);
                }
            }
        }
        if let Some(contact) = unknown_contact {
            recipients.push(contact);
        }
        if let Some(leader) = unknown_leader {
            recipients.push(leader);
        }

        recipients.retain(|node| *node != self.node);
        recipients
    }
}
