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

use bytes::{Buf, BufMut, BytesMut};
use prost_raft::Message as _;
use raft::eraftpb::{ConfState, Entry, EntryType, Message, MessageType};
use raft::{GetEntriesContext, ProgressState, ProgressTracker, StateRole};

use super::codec::{self, LogReport};
use super::members::decode_members;
use super::{ACTIVE_TICKS, Effect, GroupCore};
use crate::NodeId;
use crate::log::Write;
use crate::machine::Machine;

/// The version that marks internal entries, which are not applied to the machine.
pub(super) const INTERNAL_VERSION: u16 = 0;
/// The tag of a readmission entry. It is followed by `node:u64 incarnation:u64 recovery_epoch:u64`,
/// little-endian, and the members as raft's ConfState.
const READMIT: u8 = 1;
/// The number of the write that ends the log-loss state. It cannot collide with `Ready` numbers,
/// which count from 1.
pub(super) const CLEARED: u64 = u64::MAX;
/// A replica with log loss reports on every tick for this many ticks, and then every
/// [`REPORT_PERIOD_TICKS`].
const EAGER_REPORT_TICKS: u64 = 10;
const REPORT_PERIOD_TICKS: u64 = 10;
/// A report of an empty log expires after this many ticks. Its sender repeats it before then.
const REPORT_VALID_TICKS: u64 = 20;

/// A replica's state for handling its own log loss and that of its peers.
#[derive(Debug, Default)]
pub(super) struct LogLoss {
    /// The ticks spent in the log-loss state.
    ticks: u64,
    /// In the log-loss state: the tick at which each peer last reported an empty log.
    empty_peers: BTreeMap<NodeId, u64>,
    /// As a leader: the peers that asked to be readmitted.
    readmissions: BTreeMap<NodeId, Readmission>,
    /// The replica state has changed and must be persisted.
    state_changed: bool,
    /// The next poll must send a log report to the peers.
    report_due: bool,
    /// In the log-loss state: the last leader or candidate that assumed this replica still had its
    /// log.
    contacted_by: Option<NodeId>,
    /// A single peer that must get a log report: either the only other voter, which has lost its
    /// log and may not know that the group has just two voters, or a leader that overestimates this
    /// replica's log.
    report_to: Option<NodeId>,
    /// In the log-loss state, in a group of two voters: the other voter, once it has reported that
    /// its log is intact.
    intact_partner: Option<NodeId>,
    /// While waiting for an existing group: the voters that this replica would have bootstrapped
    /// with, which may not know that the group exists; or those of [`GroupCore::seek_group`].
    initial_voters: Vec<NodeId>,
    /// Set while the write that ends the log-loss state is due or in flight.
    exit: Option<LogLossExit>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LogLossExit {
    Due,
    Submitted,
}

#[derive(Clone, Copy, Debug)]
struct Readmission {
    incarnation: u64,
    term: u64,
    /// The index of the readmission entry; 0 if it is not appended yet.
    index: u64,
}

impl<M: Machine> GroupCore<M> {
    /// Whether this replica may have lost its log, and has not caught up since.
    pub fn may_have_lost_log(&self) -> bool {
        self.raw.store().state.may_have_lost_log || self.log_loss.exit.is_some()
    }

    /// Names nodes to report to, for as long as this replica has lost its log and knows no members.
    /// Their replicas may be dormant, and would never call.
    pub fn seek_group(&mut self, nodes: &[NodeId]) {
        if self.may_have_lost_log()
            && self.members.is_empty()
            && self.log_loss.initial_voters.is_empty()
        {
            self.log_loss.initial_voters = nodes.to_vec();
            self.log_loss.report_due = true;
        }
    }

    /// Enters the log-loss state, because this empty replica has learnt that it once had entries.
    pub(super) fn detect_log_loss(&mut self) {
        tracing::warn!(
            group = self.group,
            "the replica held entries that the group has lost, and is being restored"
        );
        self.raw.mut_store().state.may_have_lost_log = true;
        self.log_loss.state_changed = true;
        self.log_loss.report_due = true;
    }

    /// Handles a tick while this replica may have lost its log: tries to bootstrap the group, if
    /// configured to, and schedules the periodic report of its last index to its peers.
    pub(super) fn tick_log_loss(&mut self) {
        self.log_loss.ticks += 1;
        let ticks = self.log_loss.ticks;
        self.tick_survey(ticks);
        if self.options.bootstrap_after_ticks > 0 {
            self.try_bootstrap();
        }
        // Limit the rate of reports: all replicas of a node may have lost their logs at once.
        if self.log_loss.exit.is_none()
            && (ticks <= EAGER_REPORT_TICKS || ticks.is_multiple_of(REPORT_PERIOD_TICKS))
        {
            self.log_loss.report_due = true;
        }
    }

    /// Whether the only other voter has reported an intact log. That voter then has all committed
    /// entries, and is part of every quorum.
    fn votes_with_partner(&self) -> bool {
        self.members.len() == 2
            && self
                .log_loss
                .intact_partner
                .is_some_and(|other| self.members.contains(&other))
    }

    /// Whether the group has two voters, and no third one can have been added without this
    /// replica's knowledge.
    pub fn is_pair(&self) -> bool {
        let state = &self.raw.store().state;
        !self.may_have_lost_log()
            && !self.lacks_promised_entries()
            && self.members.len() == 2
            && self.members.contains(&self.node)
            && self.applied >= state.commit
            // An unapplied change may promote a learner, and the other voter may have committed
            // that change already.
            && (self.learners.is_empty() || !self.has_unapplied_conf_change())
    }

    /// Whether the log holds a membership change, committed or not, that this replica has not
    /// applied.
    fn has_unapplied_conf_change(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        let rest = log.slice(
            self.applied + 1,
            log.last_index() + 1,
            None,
            GetEntriesContext::empty(false),
        );
        // Assume that unreadable entries include a membership change.
        rest.map_or(true, |rest| {
            let is_change = |entry: &Entry| entry.entry_type != EntryType::EntryNormal as i32;
            rest.len() as u64 + self.applied < log.last_index() || rest.iter().any(is_change)
        })
    }

    /// Whether this is a vote request that a replica with log loss must not pass to raft-rs.
    pub(super) fn ignores_candidate(&self, message: &Message) -> bool {
        let kind = message.get_msg_type();
        matches!(
            kind,
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
        ) && !self.votes_with_partner()
    }

    /// Answers a vote request with a log report, so that the candidate learns of the log loss.
    pub(super) fn report_to_candidate(&mut self, candidate: NodeId) {
        if self.log_loss.exit.is_none() {
            self.log_loss.report_due = true;
            self.log_loss.contacted_by = Some(candidate);
        }
    }

    /// Whether the log lacks entries that an earlier, removed replica on this node had
    /// acknowledged.
    pub(super) fn lacks_promised_entries(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        let state = &self.raw.store().state;
        (log.last_term(), log.last_index()) < (state.promised_term, state.promised_index)
    }

    /// Called while there is no known leader. Sends a log report to all peers if the log lacks
    /// entries that an earlier replica on this node had acknowledged: an idle leader that mistakes
    /// this replica for the earlier one would never contact it.
    pub(super) fn report_missing_entries(&mut self) {
        self.log_loss.report_due |= !self.may_have_lost_log() && self.lacks_promised_entries();
    }

    /// Schedules a log report to `leader`, whether or not this replica has lost its log.
    pub(super) fn report_log_to(&mut self, leader: NodeId) {
        self.log_loss.report_to = Some(leader);
    }

    /// Ignores a heartbeat's commit index, which is based on acknowledgements for the lost log.
    /// This replica may have different entries at those indexes, so it learns the commit index only
    /// from appends.
    pub(super) fn distrust_heartbeat(&mut self, message: &mut Message) {
        if message.get_msg_type() == MessageType::MsgHeartbeat {
            let log = &self.raw.raft.raft_log;
            if message.commit > log.last_index() && self.log_loss.exit.is_none() {
                self.log_loss.report_due = true;
                self.log_loss.contacted_by = Some(message.from);
            }
            message.commit = message.commit.min(log.committed);
        }
    }

    /// In a group of two voters, lets the other voter (the partner) get this replica's vote even
    /// with a shorter log, if that log is intact. The partner has all committed entries; any extra
    /// ones here are entries that it sent as leader but did not persist. This does not apply during
    /// a membership change, because a new voter may have committed them together with this replica.
    pub(super) fn defer_to_partner(&self, message: &mut Message) {
        let log = &self.raw.raft.raft_log;
        let own = (log.last_term(), log.last_index());
        if self.may_have_lost_log()
            && self.votes_with_partner()
            && self.log_loss.intact_partner == Some(message.from)
            && (message.log_term, message.index) < own
            && !self.has_unapplied_conf_change()
        {
            (message.log_term, message.index) = own;
        }
    }

    /// Records a vote for the current leader, because a vote cast in this term may have been lost
    /// with the log.
    pub(super) fn assume_vote_for_leader(&mut self) {
        let raft = &mut self.raw.raft;
        if raft.leader_id != raft::INVALID_ID && raft.vote == raft::INVALID_ID {
            raft.vote = raft.leader_id;
        }
    }

    /// Restricts a response of a replica with log loss: outside a pair, it acknowledges only
    /// committed entries. It always hides its commit index, so that the leader does not rely on it
    /// too early: see [`GroupCore::has_caught_up`].
    pub(super) fn limit_response(&self, message: &mut Message) {
        let kind = message.get_msg_type();
        if kind == MessageType::MsgAppendResponse && !message.reject && !self.votes_with_partner() {
            message.index = message.index.min(self.raw.raft.raft_log.committed);
        }
        if matches!(
            kind,
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse
        ) {
            message.commit = 0;
        }
    }

    /// Handles a peer's log report.
    pub(super) fn receive_report(&mut self, report: &LogReport) {
        let mut pair = [report.from, self.node];
        pair.sort_unstable();
        let lags_behind =
            self.may_have_lost_log() && self.raw.raft.raft_log.last_index() <= report.applied;
        // Trust the peer's report that it and this replica are the only voters: this replica only
        // knows the initial members, or those of a snapshot, and the group may have shrunk since.
        if lags_behind && report.is_pair && self.members != pair && report.from != self.node {
            tracing::debug!(
                group = self.group,
                "a replica without its log learns that its group is a pair"
            );
            self.set_members(&ConfState {
                voters: pair.to_vec(),
                ..ConfState::default()
            });
            self.members = pair.to_vec();
            self.learners.clear();
            let state = &mut self.raw.mut_store().state;
            state.voters.clone_from(&self.members);
            state.learners.clear();
            self.log_loss.state_changed = true;
        }
        let is_member = self.members.contains(&report.from) || self.learners.contains(&report.from);
        if !is_member || report.from == self.node {
            tracing::debug!(
                group = self.group,
                from = report.from,
                "a non-member asks to be readmitted"
            );
            return;
        }
        if report.may_have_lost_log && self.leader() == Some(report.from) {
            // A replica that has lost its log is no longer the leader.
            self.forget_leader();
        }
        if report.may_have_lost_log && self.is_pair() && self.members.contains(&report.from) {
            self.report_log_to(report.from);
        }
        let raft = &self.raw.raft;
        if self.may_have_lost_log() {
            if report.is_pair {
                self.log_loss.intact_partner = Some(report.from);
            }
            self.note_peer_log_loss(report);
        } else if !report.may_have_lost_log {
            self.handle_intact_report(report);
        } else if raft.term == 0 && raft.raft_log.last_index() == 0 {
            // There was no election yet, and the peer may still need this replica's report to
            // bootstrap.
            self.log_loss.report_due = true;
        } else if self.raw.raft.state == StateRole::Leader {
            self.readmit(report);
        }
    }

    /// Handles a report from a replica without log loss. If its log is shorter than it had
    /// acknowledged, it was removed and recreated before the group noticed. It has inherited the
    /// tombstone of its predecessor, and needs the whole log.
    fn handle_intact_report(&mut self, report: &LogReport) {
        let raft = &self.raw.raft;
        let matched = raft
            .prs()
            .get(report.from)
            .map_or(0, |progress| progress.matched);
        // A last index of 1 may mean an empty log: an empty replica reports 1 if it knows that the
        // group exists, so that its peers do not bootstrap a new one (see `poll_log_loss`).
        let lacks = matched > report.last_index || report.last_index == 1 && matched > 0;
        if raft.state == StateRole::Leader && lacks && self.reset_progress(report) {
            self.active_ticks = ACTIVE_TICKS;
            self.raw.ping();
            tracing::info!(
                group = self.group,
                peer = report.from,
                "a replica started empty, and is being restored"
            );
        }
    }

    /// Resets a peer's progress, and probes from its reported last index. Returns false if the peer
    /// is not a member.
    fn reset_progress(&mut self, report: &LogReport) -> bool {
        let last_index = self.raw.raft.raft_log.last_index();
        let Some(progress) = self.raw.raft.mut_prs().get_mut(report.from) else {
            return false;
        };
        // The peer's acknowledgements were for a log that no longer exists.
        progress.matched = 0;
        progress.committed_index = 0;
        if progress.state == ProgressState::Snapshot {
            // The peer may have discarded its log to make room for this very snapshot, and a second
            // one would need that room again. The probing begins when the transfer has ended.
            return true;
        }
        self.snapshots_in_flight.remove(&report.from);
        progress.become_probe();
        progress.next_idx = report.last_index.min(last_index) + 1;
        true
    }

    fn note_peer_log_loss(&mut self, report: &LogReport) {
        let now = self.log_loss.ticks;
        if report.last_index > 0 {
            self.log_loss.empty_peers.remove(&report.from);
        } else {
            self.log_loss.empty_peers.insert(report.from, now);
        }
        self.try_bootstrap();
    }

    /// Bootstraps a new group if all other voters have reported an empty log, and no existing group
    /// is known.
    fn try_bootstrap(&mut self) {
        let now = self.log_loss.ticks;
        if now < self.options.bootstrap_after_ticks
            || self.log_loss.exit.is_some()
            || !self.members.contains(&self.node)
        {
            return;
        }
        let heard = |member: &NodeId| {
            self.log_loss
                .empty_peers
                .get(member)
                .is_some_and(|at| at + REPORT_VALID_TICKS >= now)
        };
        let mut others = self.members.iter().filter(|member| **member != self.node);
        if self.raw.raft.raft_log.last_index() == 0 && others.all(heard) {
            // Send one more log report, which the other voters may still need to bootstrap.
            self.log_loss.report_due = true;
            self.clear_log_loss();
        }
    }

    /// Called when an authoritative source reports that the group already exists and has a replica
    /// on this node. An empty replica then does not bootstrap with its initial voters, but waits
    /// for a leader to send it the log. `recovery_epoch` is the group's recovery epoch. Returns
    /// false unless this replica is empty and in the log-loss state.
    ///
    /// [`GroupCore::poll`] must follow.
    pub fn await_existing_group(&mut self, recovery_epoch: u64) -> bool {
        let holds_nothing = self.raw.raft.raft_log.last_index() == 0 && self.applied == 0;
        if !self.raw.store().state.may_have_lost_log
            || self.log_loss.exit.is_some()
            || !holds_nothing
        {
            return false;
        }
        let state = &mut self.raw.mut_store().state;
        if !self.members.is_empty() || state.recovery_epoch < recovery_epoch {
            // This is no warning, because a node that joins or starts late gets here too.
            tracing::info!(
                group = self.group,
                recovery_epoch,
                "the group already exists: the replica is empty, and waits to be restored"
            );
            state.recovery_epoch = state.recovery_epoch.max(recovery_epoch);
            state.voters.clear();
            state.learners.clear();
            self.log_loss.initial_voters = std::mem::take(&mut self.members);
            self.learners.clear();
            *self.raw.raft.mut_prs() = ProgressTracker::new(self.options.appends_in_flight_max);
            self.raw.raft.post_conf_change();
            self.log_loss.intact_partner = None;
            self.log_loss.state_changed = true;
            self.log_loss.report_due = true;
        }
        true
    }

    /// Called when an authoritative source reports that this node has the group's only replica. If
    /// that is a copy from a replaced store (see [`super::salvage`]), nobody could restore it, so
    /// it goes on with what it has.
    ///
    /// [`GroupCore::poll`] must follow.
    pub fn resume_alone(&mut self) {
        if self.may_have_lost_log()
            && self.members == [self.node]
            && self.raw.raft.raft_log.last_index() > 0
        {
            self.clear_log_loss();
        }
    }

    /// The cluster id in the replica's state; empty if there is none. Unlike the machine's state,
    /// it is known as soon as the replica is open, without a leader.
    pub fn cluster_id(&self) -> &str {
        &self.raw.store().state.cluster_id
    }

    /// Persists the id of the cluster that the replica belongs to, unless it is empty.
    /// [`GroupCore::poll`] must follow.
    pub fn learn_cluster_id(&mut self, cluster_id: &str) {
        if !cluster_id.is_empty() && cluster_id != self.cluster_id() {
            cluster_id.clone_into(&mut self.raw.mut_store().state.cluster_id);
            self.raw.mut_store().state.first_peers.clear();
            self.log_loss.state_changed = true;
        }
    }

    /// While the replica has no cluster id: the ids of the data directories of the peers that its
    /// node has met.
    pub fn first_peers(&self) -> &[u64] {
        &self.raw.store().state.first_peers
    }

    /// Adds to [`GroupCore::first_peers`]. That needs no write of its own: the replica writes its
    /// state before it first votes, and with its first entries.
    pub fn add_first_peer(&mut self, data_dir_id: u64) {
        if self.cluster_id().is_empty() && !self.first_peers().contains(&data_dir_id) {
            self.raw.mut_store().state.first_peers.push(data_dir_id);
        }
    }

    /// Discards all log reports, because a forced recovery has replaced the members.
    pub(super) fn forget_reports(&mut self) {
        self.log_loss.intact_partner = None;
        self.log_loss.report_to = None;
        self.log_loss.empty_peers.clear();
        self.log_loss.readmissions.clear();
        self.log_loss.initial_voters.clear();
    }

    /// Whether `member` has reported log loss in this term, and its commit index has not reached
    /// its readmission entry yet.
    pub(super) fn is_readmitting(&self, member: NodeId) -> bool {
        let raft = &self.raw.raft;
        let readmission = self
            .log_loss
            .readmissions
            .get(&member)
            .filter(|known| known.term == raft.term);
        readmission.is_some_and(|known| {
            let knows = raft
                .prs()
                .get(member)
                .map_or(0, |progress| progress.committed_index);
            known.index == 0 || knows < known.index
        })
    }

    fn readmit(&mut self, report: &LogReport) {
        let term = self.raw.raft.term;
        let known = self.log_loss.readmissions.get(&report.from);
        let known =
            known.filter(|known| (known.incarnation, known.term) == (report.incarnation, term));
        if let Some(known) = known.filter(|known| report.applied < known.index) {
            let progress = self.raw.raft.prs().get(report.from);
            if progress.is_some_and(|progress| progress.matched >= known.index) {
                // In a group of two voters, the peer already has its readmission entry, but only an
                // append can tell it the commit index.
                self.raw.raft.send_append(report.from);
            }
            return;
        }
        if known.is_none() {
            let readmission = Readmission {
                incarnation: report.incarnation,
                term,
                index: 0,
            };
            self.log_loss.readmissions.insert(report.from, readmission);
            if !self.reset_progress(report) {
                return;
            }
            tracing::debug!(
                group = self.group,
                peer = report.from,
                "a replica catches up before it votes"
            );
        }
        // If an earlier readmission entry exists, the peer has skipped it by installing a snapshot.
        // Append another.
        let members = ConfState {
            voters: self.members.clone(),
            learners: self.learners.clone(),
            ..ConfState::default()
        };
        let mut payload = BytesMut::with_capacity(25 + members.encoded_len());
        payload.put_u8(READMIT);
        payload.put_u64_le(report.from);
        payload.put_u64_le(report.incarnation);
        payload.put_u64_le(self.recovery_epoch());
        payload.put_slice(&members.encode_to_vec());
        if self
            .append(INTERNAL_VERSION, &[payload.freeze()], self.last_time_ms)
            .is_ok()
        {
            let readmission = Readmission {
                incarnation: report.incarnation,
                term,
                index: self.raw.raft.raft_log.last_index(),
            };
            self.log_loss.readmissions.insert(report.from, readmission);
        }
    }

    /// Applies a committed internal entry.
    pub(super) fn apply_internal(&mut self, mut payload: &[u8], out: &mut Vec<Effect<M::Effect>>) {
        let Ok(READMIT) = payload.try_get_u8() else {
            return;
        };
        let (Ok(node), Ok(incarnation)) = (payload.try_get_u64_le(), payload.try_get_u64_le())
        else {
            return;
        };
        if self.members.is_empty()
            && self.learners.is_empty()
            && payload
                .try_get_u64_le()
                .is_ok_and(|recovery_epoch| recovery_epoch >= self.recovery_epoch())
            && let Some(members) =
                decode_members(payload).filter(|members| !members.voters.is_empty())
        {
            // This replica knows no members, so it adopts those in the entry. They are current: a
            // membership change in between lists the previous members too, so the replica would
            // have learnt them from that change.
            self.set_members(&members);
            self.refresh_members(out);
            self.raw.mut_store().state.voters.clone_from(&self.members);
            self.raw
                .mut_store()
                .state
                .learners
                .clone_from(&self.learners);
            self.log_loss.state_changed = true;
        }
        // The replica may still know no members, because it ignores a member list from before the
        // latest forced recovery. It then does not vote until a later entry readmits it.
        let knows_members = !self.members.is_empty() || !self.learners.is_empty();
        if (node, incarnation) == (self.node, self.options.incarnation)
            && self.may_have_lost_log()
            && knows_members
        {
            tracing::debug!(
                group = self.group,
                "the replica has caught up and votes again"
            );
            self.clear_log_loss();
        }
    }

    /// Leaves the log-loss state. This takes effect only once it is persisted, because peers rely
    /// on this replica's votes and acknowledgements even after a crash.
    pub(super) fn clear_log_loss(&mut self) {
        if self.log_loss.exit.is_none() {
            let state = &mut self.raw.mut_store().state;
            state.may_have_lost_log = false;
            state.is_salvaged = false;
            self.log_loss.exit = Some(LogLossExit::Due);
        }
    }

    /// Called when the end of the log-loss state is persisted.
    pub(super) fn log_loss_cleared(&mut self) {
        self.log_loss.exit = None;
        self.restart_election_timer();
    }

    /// Emits the pending state write and log reports.
    pub(super) fn poll_log_loss(&mut self, out: &mut Vec<Effect<M::Effect>>) {
        let ends = self.log_loss.exit == Some(LogLossExit::Due);
        if std::mem::take(&mut self.log_loss.state_changed) || ends {
            if ends {
                self.log_loss.exit = Some(LogLossExit::Submitted);
            }
            out.push(Effect::Write {
                writes: vec![Write::State {
                    group: self.group,
                    state: self.raw.store().state.clone(),
                }],
                sync: true,
                number: ends.then_some(CLEARED),
            });
        }
        let shown_to = self.log_loss.report_to.take();
        if shown_to.is_none() && !self.log_loss.report_due {
            return;
        }
        // See `await_existing_group`: this replica does not know the members yet, and the other
        // initial voters may not know that the group exists.
        let awaits = self.may_have_lost_log()
            && self.members.is_empty()
            && !self.log_loss.initial_voters.is_empty();
        let has_promised = !self.may_have_lost_log() && self.raw.store().state.promised_index > 0;
        let report = LogReport {
            from: self.node,
            incarnation: self.options.incarnation,
            // Report at least 1 if the group is known to exist, because 0 would let peers bootstrap
            // a new one.
            last_index: self
                .raw
                .raft
                .raft_log
                .last_index()
                .max(u64::from(awaits || has_promised)),
            applied: self.applied,
            may_have_lost_log: self.may_have_lost_log(),
            is_pair: self.is_pair(),
        };
        let message = codec::encode_report(&report);
        if let Some(to) = shown_to {
            let message = message.clone();
            out.push(Effect::Send { to, message });
        }
        if std::mem::take(&mut self.log_loss.report_due) {
            let leader = self.leader();
            let is_told = |member: &NodeId| leader.is_none_or(|leader| leader == *member);
            // Also report to the last peer that made contact and to the leader, which may not be
            // known as members here.
            let caller = self
                .log_loss
                .contacted_by
                .filter(|caller| !self.members.contains(caller));
            let sends = leader
                .filter(|_| self.members.is_empty() && self.raw.raft.raft_log.last_index() > 0);
            let sends = sends.filter(|leader| caller != Some(*leader));
            let founders = self
                .log_loss
                .initial_voters
                .iter()
                .filter(|founder| awaits && sends != Some(**founder));
            let members = self.members.iter().filter(|member| is_told(member));
            let told = members.chain(founders).chain(&caller).chain(&sends);
            for to in told.filter(|to| **to != self.node) {
                out.push(Effect::Send {
                    to: *to,
                    message: message.clone(),
                });
            }
        }
    }
}
