//! Membership changes: through the log, one member at a time.
//!
//! ```text
//!            add           caught up: promote                 remove
//!   (nobody) ───▶ learner ────────────────────▶ voter ───────────────▶ (nobody)
//! ```
//!
//! The leader is given the target members, and moves towards them step by step. A new leader
//! continues from the state in the log. A leader that is not among the target members transfers
//! leadership, and its successor removes it.
//!
//! Invariants:
//! - Additions come before removals, and after every step a majority of the voters is reachable and
//!   caught up.
//! - A replica that has persisted a membership change has also persisted a commit index that covers
//!   the previous one. So it never campaigns with a configuration that is two changes old, even
//!   after a restart. The majorities of two configurations that differ by one change always
//!   overlap.
//! - A removed replica leaves a tombstone with its term, its vote, and the end of its log. A later
//!   replica of the group on the same node honours them.
//! - A replica leaves the log-loss state (see [`super::log_loss`]) when it applies its own
//!   addition, unless that addition was decided for an earlier replica: it then has everything that
//!   was committed before. Until then it is not promoted, because a few voters with log loss would
//!   block all commits, including their own readmission. A [salvaged](super::salvage) replica can
//!   have its addition in its old log, so only a readmission ends that state.
//!
//! Each membership change also lists the previous members. So a replica that started without
//! knowing the members learns them from the first such entry, or from a snapshot.
//!
//! A *placement epoch* is the number of a decision about which nodes have the group's replicas. A
//! *readmission* is the entry that gives a replica its vote back after it may have lost its log.

use prost_raft::Message as _;
use raft::StateRole;
use raft::eraftpb::{
    ConfChange, ConfChangeType, ConfState, Entry, EntryType, Message, MessageType,
};

use super::terms::LogEnd;
use super::{Effect, Error, GroupCore, LEADER_IDLE_AFTER_TICKS, Role, is_majority, storage};
use crate::log::{LogEntry, LogStore, ReplicaState, Write};
use crate::machine::Machine;
use crate::{GroupId, NodeId};

/// How many entries a replica may lag behind the leader and still count as caught up.
const CAUGHT_UP_LAG_ENTRIES_MAX: u64 = 64;

/// The maximum number of members in a group. Longer member lists from peers are rejected.
const MEMBERS_MAX: usize = 64;

/// The progress of a reconfiguration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReconfigurationStatus {
    /// The group has the target voters. [`GroupCore::is_reconfiguration_durable`] tells whether the
    /// removed replicas may be deleted.
    Done,
    /// A membership change is in flight, or the next one waits for a replica to catch up or to
    /// become reachable.
    InProgress,
}

/// The target of a reconfiguration.
#[derive(Clone, Copy, Debug)]
pub struct TargetMembers<'a> {
    /// The voters that the group should end up with.
    pub voters: &'a [NodeId],
    /// The preferred successor if the leader has to leave; 0 for any voter.
    pub preferred_leader: NodeId,
    /// The epoch of the placement decision that set this target. Later decisions have greater
    /// epochs.
    pub placement_epoch: u64,
}

/// An empty entry with which a leader finds out that the last membership change is durable: see
/// [`GroupCore::is_reconfiguration_durable`].
pub(super) struct DurabilityProbe {
    /// The index of the entry.
    index: u64,
    /// The voters that knew the last membership change to be committed when the probe entry was
    /// appended.
    voters_knowing_commit: Vec<NodeId>,
}

/// A leader's next step towards the target members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReconfigurationStep {
    /// Propose this membership change for this node.
    ProposeChange(ConfChangeType, NodeId),
    /// Hand over to this voter, because the leader itself has to leave.
    TransferLeadership(NodeId),
    /// Wait for a replica to catch up or to become available.
    Wait,
    /// The group has the target members.
    Done,
}

/// A membership change, as decoded from its log entry.
struct MembershipChange {
    /// The change itself. Its `id` is the placement epoch of the decision that has caused it.
    change: ConfChange,
    /// The members before the change.
    previous_members: ConfState,
}

impl<M: Machine> GroupCore<M> {
    /// The learners: replicas that receive the log but do not vote.
    pub fn learners(&self) -> &[NodeId] {
        &self.learners
    }

    /// Takes the next step towards `target`, if this replica is the leader. `may_join` tells
    /// whether a node is reachable and has a replica that no earlier placement decision will
    /// remove. Call this after every event until the reconfiguration is done; [`GroupCore::poll`]
    /// must follow.
    pub fn reconfigure(
        &mut self,
        target: &TargetMembers<'_>,
        may_join: &dyn Fn(NodeId) -> bool,
    ) -> ReconfigurationStatus {
        if self.role != Role::Leader {
            return ReconfigurationStatus::InProgress;
        }
        if self.raw_node.raft.has_pending_conf() || self.is_transferring() {
            self.ticks_until_idle = LEADER_IDLE_AFTER_TICKS;
            return ReconfigurationStatus::InProgress;
        }
        match self.next_reconfiguration_step(target, may_join) {
            ReconfigurationStep::ProposeChange(kind, node) => {
                self.propose_membership_change(kind, node, target.placement_epoch);
                ReconfigurationStatus::InProgress
            }
            ReconfigurationStep::TransferLeadership(to) => {
                self.transfer_leadership(to);
                ReconfigurationStatus::InProgress
            }
            ReconfigurationStep::Wait => ReconfigurationStatus::InProgress,
            ReconfigurationStep::Done => ReconfigurationStatus::Done,
        }
    }

    /// Whether a majority of the voters has persisted a commit index that covers the latest
    /// membership change. Only then can the removed replicas be deleted safely, whichever nodes
    /// crash. Call this again after every event; [`GroupCore::poll`] must follow.
    ///
    /// A voter persists that commit index before any entries that it receives later. So the leader
    /// waits until a majority reports the commit index, then appends a probe entry, and waits until
    /// the same voters have persisted it.
    pub fn is_reconfiguration_durable(&mut self) -> bool {
        if self.role != Role::Leader
            || self.raw_node.raft.has_pending_conf()
            || self.is_transferring()
        {
            return false;
        }
        self.ticks_until_idle = LEADER_IDLE_AFTER_TICKS;

        if let Some(probe) = &self.durability_probe {
            let voters = || probe.voters_knowing_commit.iter().copied();
            let acknowledging = voters().filter(|voter| self.matched_index(*voter) >= probe.index);
            if is_majority(acknowledging.count(), self.voters.len()) {
                return true;
            }

            // The probe can still succeed while enough of its voters are reachable.
            let reachable = voters().filter(|voter| !self.is_down(*voter));
            if is_majority(reachable.count(), self.voters.len()) {
                return false;
            }
        }
        self.try_propose_durability_probe();
        false
    }

    /// Appends the empty entry whose acknowledgements prove that the last membership change is
    /// durable. Does so only if a majority of the voters knows that the change is committed.
    fn try_propose_durability_probe(&mut self) {
        let mut voters_knowing_commit = self.voters.clone();
        voters_knowing_commit.retain(|&voter| {
            let knows_change = self
                .progress(voter)
                .is_some_and(|progress| progress.committed_index >= self.last_conf_change_index);
            voter == self.node || knows_change
        });
        if !is_majority(voters_knowing_commit.len(), self.voters.len()) {
            return;
        }

        let proposal = self.raw_node.propose(Vec::new(), Vec::new());
        if proposal.is_ok() {
            self.durability_probe = Some(DurabilityProbe {
                index: self.last_index(),
                voters_knowing_commit,
            });
        }
    }

    /// Transfers leadership to the voter `to` once it has the whole log. The transfer times out
    /// after a second. Does nothing if this replica is not the leader, or `to` is not a voter.
    pub fn transfer_leadership(&mut self, to: NodeId) {
        if self.is_raft_leader() && to != self.node && self.voters.contains(&to) {
            self.ticks_until_idle = LEADER_IDLE_AFTER_TICKS;
            self.raw_node.transfer_leader(to.get());
        }
    }

    /// Whether a leader transfer is in progress. Proposals are refused meanwhile.
    pub fn is_transferring(&self) -> bool {
        self.raw_node.raft.lead_transferee.is_some()
    }

    /// On a leader: whether the replica on `member` is reachable, lags only slightly, and is not
    /// recovering from the loss of its log. This replica itself always counts as caught up.
    pub fn has_caught_up(&self, member: NodeId) -> bool {
        if member == self.node {
            return true;
        }
        let lags_slightly =
            self.matched_index(member) + CAUGHT_UP_LAG_ENTRIES_MAX >= self.last_index();
        lags_slightly && self.is_follower_log_intact(member) && !self.is_down(member)
    }

    /// On a leader: whether the follower on `member` has answered in this term, and is not
    /// recovering from the loss of its log. The follower may still lag.
    pub(super) fn is_follower_log_intact(&self, member: NodeId) -> bool {
        let Some(progress) = self.progress(member) else {
            return false;
        };
        // A replica in the log-loss state reports a commit index of 0.
        progress.matched > 0
            && progress.committed_index > 0
            && !self.is_awaiting_readmission(member)
    }

    /// On a leader: the number of entries that the slowest other member lacks.
    pub fn slowest_member_lag_entries(&self) -> u64 {
        let members = self.raw_node.raft.prs().iter();
        let peers = members.filter(|(member, _)| **member != self.node.get());
        let matched_min = peers.map(|(_, progress)| progress.matched).min();
        matched_min.map_or(0, |matched| self.last_index().saturating_sub(matched))
    }

    /// Whether `node` is known to be unreachable.
    pub fn is_down(&self, node: NodeId) -> bool {
        self.unreachable_peers.contains(&node)
    }

    /// Chooses the leader's next step towards `target`. All additions come before any removal of a
    /// voter, and the leader itself leaves last.
    fn next_reconfiguration_step(
        &self,
        target: &TargetMembers<'_>,
        may_join: &dyn Fn(NodeId) -> bool,
    ) -> ReconfigurationStep {
        for learner in &self.learners {
            if !target.voters.contains(learner) {
                return ReconfigurationStep::ProposeChange(ConfChangeType::RemoveNode, *learner);
            }
        }
        if let Some(step) = self.next_addition_step(target, may_join) {
            return step;
        }
        if let Some(step) = self.next_removal_step(target) {
            return step;
        }
        if target.voters.contains(&self.node) {
            return ReconfigurationStep::Done;
        }
        match self.choose_successor(target.preferred_leader) {
            Some(successor) => ReconfigurationStep::TransferLeadership(successor),
            None => ReconfigurationStep::Wait,
        }
    }

    /// The step that promotes a learner or adds a new one. `None` if all nodes of `target` are
    /// voters already.
    fn next_addition_step(
        &self,
        target: &TargetMembers<'_>,
        may_join: &dyn Fn(NodeId) -> bool,
    ) -> Option<ReconfigurationStep> {
        for &learner in &self.learners {
            // The present voters must have a majority too: a pending promotion would keep a pair
            // from restoring a voter that has lost its log (see `is_pair`).
            let voters = self.voters.iter().copied();
            let may_promote = self.has_caught_up_majority(voters.clone())
                && self.has_caught_up_majority(voters.chain([learner]));
            if may_promote && self.has_caught_up(learner) {
                return Some(ReconfigurationStep::ProposeChange(
                    ConfChangeType::AddNode,
                    learner,
                ));
            }
        }

        let mut must_wait = !self.learners.is_empty();
        for &node in target.voters {
            if self.is_member(node) {
                continue;
            }
            if may_join(node) {
                return Some(ReconfigurationStep::ProposeChange(
                    ConfChangeType::AddLearnerNode,
                    node,
                ));
            }
            must_wait = true;
        }
        must_wait.then_some(ReconfigurationStep::Wait)
    }

    /// The step that removes a voter that `target` does not have. `None` if there is no such voter
    /// besides this leader.
    fn next_removal_step(&self, target: &TargetMembers<'_>) -> Option<ReconfigurationStep> {
        let voters = self.voters.iter().copied();
        let mut surplus_voters = voters
            .clone()
            .filter(|voter| *voter != self.node && !target.voters.contains(voter));

        // Remove unreachable or lagging voters first.
        let lagging_voter = surplus_voters
            .clone()
            .find(|voter| !self.has_caught_up(*voter));
        let leaving_voter = lagging_voter.or_else(|| surplus_voters.next())?;

        let remaining_voters = voters.filter(|voter| *voter != leaving_voter);
        if self.has_caught_up_majority(remaining_voters) {
            Some(ReconfigurationStep::ProposeChange(
                ConfChangeType::RemoveNode,
                leaving_voter,
            ))
        } else {
            Some(ReconfigurationStep::Wait)
        }
    }

    /// Chooses the next leader among the other voters that have caught up: a healthy one if
    /// possible, and among equals `preferred_leader`.
    fn choose_successor(&self, preferred_leader: NodeId) -> Option<NodeId> {
        let voters = self.voters.iter().copied();
        voters
            .filter(|voter| *voter != self.node && self.has_caught_up(*voter))
            .min_by_key(|voter| (self.is_disk_sick(*voter), *voter != preferred_leader))
    }

    /// Whether a majority of `voters` is reachable and holds the log.
    fn has_caught_up_majority(&self, voters: impl Iterator<Item = NodeId> + Clone) -> bool {
        let caught_up_voters = voters.clone().filter(|voter| self.has_caught_up(*voter));
        is_majority(caught_up_voters.count(), voters.count())
    }

    /// Whether `node` is a voter or a learner, as far as this replica knows.
    pub(super) fn is_member(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.learners.contains(&node)
    }

    /// Whether this replica knows any of the group's members. One that has joined an existing group
    /// learns them from the log.
    pub(super) fn knows_members(&self) -> bool {
        !self.voters.is_empty() || !self.learners.is_empty()
    }

    /// The voters and learners, in the form in which entries list them.
    pub(super) fn conf_state(&self) -> ConfState {
        ConfState {
            voters: NodeId::to_numbers(&self.voters),
            learners: NodeId::to_numbers(&self.learners),
            ..ConfState::default()
        }
    }

    /// Proposes a membership change for `node`, which lists the present members too.
    fn propose_membership_change(
        &mut self,
        kind: ConfChangeType,
        node: NodeId,
        placement_epoch: u64,
    ) {
        assert!(
            !self.raw_node.raft.has_pending_conf(),
            "the members change one at a time"
        );
        let mut change = ConfChange {
            node_id: node.get(),
            id: placement_epoch.max(self.recovery_epoch()),
            context: self.conf_state().encode_to_vec(),
            ..ConfChange::default()
        };
        change.set_change_type(kind);

        self.ticks_until_idle = LEADER_IDLE_AFTER_TICKS;
        match self.raw_node.propose_conf_change(Vec::new(), change) {
            Ok(()) => tracing::debug!(
                group = self.group.get(),
                member = node.get(),
                ?kind,
                "changing the group's membership"
            ),
            // The change is proposed again after the next event.
            Err(error) => {
                tracing::debug!(group = self.group.get(), %error, "a membership change was not proposed");
            }
        }
    }

    /// Applies a committed membership change. Every replica ignores an invalid one in the same way.
    pub(super) fn apply_membership_change(
        &mut self,
        entry: &Entry,
        out: &mut Vec<Effect<M::Effect>>,
    ) {
        let Some(decoded) = decode_membership_change(entry.entry_type, &entry.data) else {
            tracing::warn!(
                group = self.group.get(),
                index = entry.index,
                "malformed membership change"
            );
            return;
        };

        // A forced recovery voids the changes that were decided before it.
        let is_void = decoded.change.id < self.recovery_epoch();
        if !is_void {
            self.apply_change_to_raft(&decoded, entry.index);
        }
        self.last_conf_change_index = entry.index;
        self.update_members_from_raft(out);

        if !is_void && self.may_have_lost_log() && self.adds_this_replica(&decoded.change) {
            if self.replica_state().is_salvaged {
                // The replica may have applied this entry before, and acknowledged later ones that
                // it has since lost.
                tracing::debug!(
                    group = self.group.get(),
                    "a salvaged replica applies its addition, and gets no vote by it"
                );
            } else {
                // Having applied its own addition, the replica holds everything that was committed
                // before.
                self.begin_log_loss_exit();
            }
        }

        // Persist the commit index before the change is acted on: see the module's invariants.
        let state = self.replica_state_mut();
        state.commit = state.commit.max(entry.index);
        out.push(Effect::synced_write(vec![self.replica_state_write()]));
    }

    /// Applies the membership change in the entry at `index` to the configuration of raft-rs. A
    /// replica whose members are unknown or wrong first adopts those that the entry lists.
    fn apply_change_to_raft(&mut self, decoded: &MembershipChange, index: u64) {
        // A replica that learnt of a forced recovery late may have applied changes that the
        // recovery had voided.
        let previous = &decoded.previous_members;
        let has_diverged = self.recovery_epoch() > 0
            && (self.voters != NodeId::from_numbers(&previous.voters)
                || self.learners != NodeId::from_numbers(&previous.learners));
        if !self.knows_members() || has_diverged {
            self.set_raft_configuration(previous);
        }

        if let Err(error) = self.raw_node.apply_conf_change(&decoded.change) {
            tracing::warn!(group = self.group.get(), index, %error, "an invalid membership change");
        }
    }

    /// Whether `change` adds or promotes this replica, rather than an earlier one on the same node.
    fn adds_this_replica(&self, change: &ConfChange) -> bool {
        let adds_this_node = change.node_id == self.node.get()
            && change.get_change_type() != ConfChangeType::RemoveNode;
        let epoch_min = self
            .replica_state()
            .placement_epoch
            .max(self.options.addition_epoch_min);
        let placement_epoch = change.id;
        adds_this_node && placement_epoch > 0 && placement_epoch >= epoch_min
    }

    /// Replaces the configuration in raft-rs with `target`. [`GroupCore::voters`] does not change
    /// until [`GroupCore::update_members_from_raft`] is called.
    pub(super) fn set_raft_configuration(&mut self, target: &ConfState) {
        let current = self.raw_node.raft.prs().conf().to_conf_state();
        for voter in &target.voters {
            if !current.voters.contains(voter) {
                self.change_raft_configuration(ConfChangeType::AddNode, NodeId(*voter));
            }
        }
        for learner in &target.learners {
            if !current.learners.contains(learner) {
                self.change_raft_configuration(ConfChangeType::AddLearnerNode, NodeId(*learner));
            }
        }

        // Removals come last, because there must always be at least one voter.
        for member in current.voters.iter().chain(&current.learners) {
            if !target.voters.contains(member) && !target.learners.contains(member) {
                self.change_raft_configuration(ConfChangeType::RemoveNode, NodeId(*member));
            }
        }
    }

    /// Makes one change to the configuration in raft-rs, without an entry in the log.
    fn change_raft_configuration(&mut self, kind: ConfChangeType, node: NodeId) {
        let mut change = ConfChange {
            node_id: node.get(),
            ..ConfChange::default()
        };
        change.set_change_type(kind);
        if let Err(error) = self.raw_node.apply_conf_change(&change) {
            tracing::warn!(group = self.group.get(), %error, "invalid membership");
        }
    }

    /// Copies the current configuration from raft-rs, and steps down if this replica is no longer a
    /// voter.
    pub(super) fn update_members_from_raft(&mut self, out: &mut Vec<Effect<M::Effect>>) {
        let configuration = self.raw_node.raft.prs().conf().to_conf_state();
        self.voters = NodeId::from_numbers(&configuration.voters);
        self.voters.sort_unstable();
        self.learners = NodeId::from_numbers(&configuration.learners);
        self.learners.sort_unstable();
        self.durability_probe = None;

        let raft = &mut self.raw_node.raft;
        if !raft.promotable() && raft.state != StateRole::Follower {
            // This replica is the leader or a candidate, but no longer a voter.
            self.was_removed_as_leader = raft.state == StateRole::Leader;
            let term = raft.term;
            raft.become_follower(term, raft::INVALID_ID);
        }

        if let Some(leader) = self.leader()
            && leader != self.node
            && !self.voters.contains(&leader)
        {
            self.expire_leader();
        }
        out.push(Effect::MembersChanged);
    }

    /// Tells the voters, with a pre-vote request, that this replica has stepped down as leader
    /// because it was removed or its disk is hung or slow. Idle followers do not tick, and would
    /// otherwise follow it forever. Their answers do not matter.
    pub(super) fn announce_step_down(
        &mut self,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<(), Error> {
        if !self.must_announce_step_down {
            return Ok(());
        }
        self.must_announce_step_down = false;

        let log_end = self.log_end();
        for voter in self.voters.clone() {
            if voter == self.node {
                continue;
            }
            let request = Message {
                msg_type: MessageType::MsgRequestPreVote as i32,
                from: self.node.get(),
                to: voter.get(),
                term: self.raw_node.raft.term + 1,
                index: log_end.index,
                log_term: log_end.term,
                ..Message::default()
            };
            self.send_raft_message(request, out)?;
        }
        Ok(())
    }

    /// Whether the candidate's log is at least as up to date as that of an earlier, removed replica
    /// on this node.
    pub(super) fn may_vote_for(&self, vote_request: &Message) -> bool {
        LogEnd::of_candidate(vote_request) >= LogEnd::acked_by_earlier_replica(self.replica_state())
    }

    /// Returns the writes that replace this removed replica with a tombstone. The replica must not
    /// be used afterwards.
    pub fn retirement_writes(&self) -> Vec<Write> {
        tombstone_writes(self.group, self.replica_state(), self.log_end())
    }
}

/// Decodes the data of a membership change. Returns `None` if the entry is not a valid change.
fn decode_membership_change(entry_type: i32, data: &[u8]) -> Option<MembershipChange> {
    if entry_type != EntryType::EntryConfChange as i32 {
        return None;
    }
    let change = ConfChange::decode(data).ok()?;
    // The accessor of raft-rs panics on an unknown change type.
    ConfChangeType::from_i32(change.change_type)?;
    if change.node_id == raft::INVALID_ID {
        return None;
    }

    let previous_members = decode_members(&change.context)?;
    Some(MembershipChange {
        change,
        previous_members,
    })
}

/// The voters once `entry` is applied. `None` if it is no membership change, or one that the forced
/// recovery with `recovery_epoch` has voided.
pub(super) fn voters_after_entry(entry: &LogEntry, recovery_epoch: u64) -> Option<Vec<NodeId>> {
    let decoded = decode_membership_change(entry.kind.into(), &entry.data)?;
    let change = decoded.change;
    if change.id < recovery_epoch {
        return None;
    }

    let mut voters = decoded.previous_members.voters;
    voters.retain(|voter| *voter != change.node_id);
    if change.get_change_type() == ConfChangeType::AddNode {
        voters.push(change.node_id);
    }
    Some(NodeId::from_numbers(&voters))
}

/// Decodes the member list in an entry. Returns `None` if it is invalid.
pub(super) fn decode_members(bytes: &[u8]) -> Option<ConfState> {
    let members = ConfState::decode(bytes).ok()?;
    let member_count = members.voters.len() + members.learners.len();
    let has_invalid_id =
        members.voters.contains(&raft::INVALID_ID) || members.learners.contains(&raft::INVALID_ID);
    if member_count > MEMBERS_MAX || has_invalid_id {
        return None;
    }
    Some(members)
}

/// Returns the writes that replace all data of a removed replica with its tombstone. The replica
/// has this `state`, and its log ends at `log_end`.
fn tombstone_writes(group: GroupId, state: &ReplicaState, log_end: LogEnd) -> Vec<Write> {
    let promised_end = log_end.max(LogEnd::acked_by_earlier_replica(state));
    let state = ReplicaState {
        term: state.term,
        vote: state.vote,
        promised_term: promised_end.term,
        promised_index: promised_end.index,
        removed: true,
        recovery_epoch: state.recovery_epoch,
        // After log loss the stored Raft state may be incomplete, so a later replica inherits the
        // log-loss state.
        may_have_lost_log: state.may_have_lost_log,
        ..ReplicaState::default()
    };
    vec![
        Write::DropGroup { group },
        Write::ReplicaState { group, state },
    ]
}

/// Returns the writes that replace the stopped replica of `group` with a tombstone. Returns none if
/// there is no replica, or if it is retired already.
pub(super) fn stored_replica_retirement_writes(
    store: &dyn LogStore,
    group: GroupId,
) -> Result<Vec<Write>, crate::log::Error> {
    let Some(state) = store.replica_state(group)?.filter(|state| !state.removed) else {
        return Ok(Vec::new());
    };
    let last_index = storage::read_stored_last_index(store, group, &state)?;
    let log_end = LogEnd::new(&state.terms, last_index);
    Ok(tombstone_writes(group, &state, log_end))
}
