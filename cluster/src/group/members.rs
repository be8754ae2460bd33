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
//! - A removed replica leaves a tombstone with its promises: its term, its vote, and the end of its
//!   log. A later replica of the group on the same node honours them.
//! - A replica leaves the log-loss state (see [`super::log_loss`]) when it applies its own
//!   addition, unless that addition was decided for an earlier replica: it then has everything that
//!   was committed before. Until then it is not promoted, because a few voters with log loss would
//!   block all commits, including their own readmission. A [salvaged](super::salvage) replica can
//!   have its addition in its old log, so only a readmission ends that state.
//!
//! Each membership change also lists the previous members. So a replica that started without
//! knowing the members learns them from the first such entry, or from a snapshot.

use prost_raft::Message as _;
use raft::eraftpb::{
    ConfChange, ConfChangeType, ConfState, Entry, EntryType, Message, MessageType,
};
use raft::{Progress, StateRole};

use super::{ACTIVE_TICKS, Effect, Error, GroupCore, Role, storage, terms};
use crate::log::{LogEntry, LogStore, ReplicaState, Write};
use crate::machine::Machine;
use crate::{GroupId, NodeId};

/// How many entries a replica may lag behind the leader and still count as caught up.
const LAG_MAX: u64 = 64;
/// The maximum number of members in a group. Longer member lists from peers are rejected.
const MEMBERS_MAX: usize = 64;

/// The progress of a reconfiguration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reconfiguration {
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

/// A leader's next step towards the target members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Change(ConfChangeType, NodeId),
    TransferLeadership(NodeId),
    /// Wait for a replica to catch up or to become available.
    Wait,
    Done,
}

impl<M: Machine> GroupCore<M> {
    /// The learners: replicas that receive the log but do not vote.
    pub fn learners(&self) -> &[NodeId] {
        &self.learners
    }

    /// Takes the next step towards `goal`, if this replica is the leader. `may_join` tells whether
    /// a node is reachable and has a replica that no earlier placement decision will remove. Call
    /// this after every event until the reconfiguration is done; [`GroupCore::poll`] must follow.
    pub fn reconfigure(
        &mut self,
        goal: &TargetMembers<'_>,
        may_join: &dyn Fn(NodeId) -> bool,
    ) -> Reconfiguration {
        if self.role != Role::Leader {
            return Reconfiguration::InProgress;
        }
        if self.raw.raft.has_pending_conf() || self.raw.raft.lead_transferee.is_some() {
            self.active_ticks = ACTIVE_TICKS;
            return Reconfiguration::InProgress;
        }
        match self.next_step(goal, may_join) {
            Step::Change(kind, node) => {
                self.propose_change(kind, node, goal.placement_epoch);
                Reconfiguration::InProgress
            }
            Step::TransferLeadership(to) => {
                self.transfer_leadership(to);
                Reconfiguration::InProgress
            }
            Step::Wait => Reconfiguration::InProgress,
            Step::Done => Reconfiguration::Done,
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
        let raft = &self.raw.raft;
        if self.role != Role::Leader || raft.has_pending_conf() || raft.lead_transferee.is_some() {
            return false;
        }
        self.active_ticks = ACTIVE_TICKS;
        let is_majority = |count: usize| 2 * count > self.members.len();
        if let Some((index, informed_voters)) = &self.durability_probe {
            let has = |voter: &&NodeId| {
                raft.prs()
                    .get(**voter)
                    .is_some_and(|progress| progress.matched >= *index)
            };
            if is_majority(informed_voters.iter().filter(has).count()) {
                return true;
            }
            if is_majority(
                informed_voters
                    .iter()
                    .filter(|voter| !self.unreachable.contains(voter))
                    .count(),
            ) {
                return false;
            }
        }
        let knows = |voter: &NodeId| {
            let progress = raft.prs().get(*voter);
            *voter == self.node
                || progress
                    .is_some_and(|progress| progress.committed_index >= self.last_change_index)
        };
        let informed_voters: Vec<NodeId> = self.members.iter().copied().filter(knows).collect();
        if is_majority(informed_voters.len()) && self.raw.propose(Vec::new(), Vec::new()).is_ok() {
            self.durability_probe = Some((self.raw.raft.raft_log.last_index(), informed_voters));
        }
        false
    }

    /// Transfers leadership to the voter `to` once it has the whole log. The transfer times out
    /// after a second. Does nothing if this replica is not the leader, or `to` is not a voter.
    pub fn transfer_leadership(&mut self, to: NodeId) {
        if self.raw.raft.state == StateRole::Leader && to != self.node && self.members.contains(&to)
        {
            self.active_ticks = ACTIVE_TICKS;
            self.raw.transfer_leader(to);
        }
    }

    /// Whether a leader transfer is in progress. Proposals are refused meanwhile.
    pub fn is_transferring(&self) -> bool {
        self.raw.raft.lead_transferee.is_some()
    }

    /// Whether the replica on `member` is reachable, lags only slightly, and is not in the log-loss
    /// state.
    pub fn has_caught_up(&self, member: NodeId) -> bool {
        let raft = &self.raw.raft;
        let last = raft.raft_log.last_index();
        let has_most = raft
            .prs()
            .get(member)
            .is_some_and(|progress| progress.matched + LAG_MAX >= last);
        member == self.node
            || (has_most && self.has_whole_log(member) && !self.unreachable.contains(&member))
    }

    /// On a leader: whether the follower on `member` has answered in this term, and is not in the
    /// log-loss state.
    pub(super) fn has_whole_log(&self, member: NodeId) -> bool {
        // A replica in the log-loss state reports a commit index of 0.
        let is_whole = |progress: &Progress| progress.matched > 0 && progress.committed_index > 0;
        self.raw.raft.prs().get(member).is_some_and(is_whole) && !self.is_readmitting(member)
    }

    /// How many of this leader's entries the replica that is furthest behind lacks.
    pub fn replica_lag(&self) -> u64 {
        let raft = &self.raw.raft;
        let others = raft
            .prs()
            .iter()
            .filter(|(member, _)| **member != self.node);
        let least = others.map(|(_, progress)| progress.matched).min();
        least.map_or(0, |matched| {
            raft.raft_log.last_index().saturating_sub(matched)
        })
    }

    /// Whether `node` is known to be unreachable.
    pub fn is_down(&self, node: NodeId) -> bool {
        self.unreachable.contains(&node)
    }

    fn next_step(&self, goal: &TargetMembers<'_>, may_join: &dyn Fn(NodeId) -> bool) -> Step {
        let TargetMembers {
            voters: wanted,
            preferred_leader: leader,
            ..
        } = *goal;
        let mut waits = false;
        if let Some(learner) = self
            .learners
            .iter()
            .find(|learner| !wanted.contains(learner))
        {
            return Step::Change(ConfChangeType::RemoveNode, *learner);
        }
        for learner in &self.learners {
            // A pending promotion would keep a pair from restoring a voter that has lost its log:
            // see `is_pair`.
            let may_promote =
                self.keeps_majority(None, None) && self.keeps_majority(Some(*learner), None);
            if may_promote && self.has_caught_up(*learner) {
                return Step::Change(ConfChangeType::AddNode, *learner);
            }
            waits = true;
        }
        let is_new = |node: &&NodeId| !self.members.contains(node) && !self.learners.contains(node);
        for new in wanted.iter().filter(is_new) {
            if may_join(*new) {
                return Step::Change(ConfChangeType::AddLearnerNode, *new);
            }
            waits = true;
        }
        if waits {
            return Step::Wait;
        }
        let surplus = |node: &&NodeId| !wanted.contains(node) && **node != self.node;
        // Remove unreachable or lagging voters first.
        let useless = |node: &&NodeId| !self.has_caught_up(**node);
        let mut gone = self.members.iter().filter(surplus).filter(useless);
        if let Some(gone) = gone.next().or_else(|| self.members.iter().find(surplus)) {
            return if self.keeps_majority(None, Some(*gone)) {
                Step::Change(ConfChangeType::RemoveNode, *gone)
            } else {
                Step::Wait
            };
        }
        if wanted.contains(&self.node) {
            return Step::Done;
        }
        let is_transferee = |node: &&NodeId| **node != self.node && self.has_caught_up(**node);
        let transferees = self.members.iter().filter(is_transferee);
        let best = transferees
            .min_by_key(|transferee| (self.is_sick(**transferee), **transferee != leader));
        best.map_or(Step::Wait, |transferee| {
            Step::TransferLeadership(*transferee)
        })
    }

    /// Whether the voters after this change would have a majority that is reachable and holds the
    /// log.
    fn keeps_majority(&self, added: Option<NodeId>, removed: Option<NodeId>) -> bool {
        let voters = self
            .members
            .iter()
            .copied()
            .filter(|voter| Some(*voter) != removed);
        let voters: Vec<NodeId> = voters.chain(added).collect();
        let caught_up = voters
            .iter()
            .filter(|voter| self.has_caught_up(**voter))
            .count();
        2 * caught_up > voters.len()
    }

    fn propose_change(&mut self, kind: ConfChangeType, node: NodeId, placement_epoch: u64) {
        let before = ConfState {
            voters: self.members.clone(),
            learners: self.learners.clone(),
            ..ConfState::default()
        };
        let mut change = ConfChange {
            node_id: node,
            id: placement_epoch.max(self.recovery_epoch()),
            context: before.encode_to_vec(),
            ..ConfChange::default()
        };
        change.set_change_type(kind);
        self.active_ticks = ACTIVE_TICKS;
        match self.raw.propose_conf_change(Vec::new(), change) {
            Ok(()) => tracing::debug!(
                group = self.group,
                member = node,
                ?kind,
                "changing the group's membership"
            ),
            // The change is proposed again after the next event.
            Err(error) => {
                tracing::debug!(group = self.group, %error, "a membership change was not proposed")
            }
        }
    }

    /// Applies a committed membership change. Every replica ignores an invalid one in the same way.
    pub(super) fn apply_change(&mut self, entry: &Entry, out: &mut Vec<Effect<M::Effect>>) {
        let Some((change, before)) = decode(entry.entry_type, &entry.data) else {
            tracing::warn!(
                group = self.group,
                index = entry.index,
                "malformed membership change"
            );
            return;
        };
        let is_void = change.id < self.recovery_epoch();
        let is_known = !self.members.is_empty() || !self.learners.is_empty();
        // A replica that learnt of a forced recovery late may have applied changes that the
        // recovery had voided.
        let has_diverged = self.recovery_epoch() > 0
            && (self.members != before.voters || self.learners != before.learners);
        if !is_void && (!is_known || has_diverged) {
            self.set_members(&before);
        }
        if !is_void && let Err(error) = self.raw.apply_conf_change(&change) {
            tracing::warn!(group = self.group, index = entry.index, %error, "an invalid membership change");
        }
        self.last_change_index = entry.index;
        self.refresh_members(out);
        let is_added = !is_void
            && change.node_id == self.node
            && change.get_change_type() != ConfChangeType::RemoveNode;
        let since = self
            .raw
            .store()
            .state
            .placement_epoch
            .max(self.options.added_since_epoch);
        if is_added && change.id > 0 && change.id >= since && self.may_have_lost_log() {
            if self.raw.store().state.is_salvaged {
                // The replica may have applied this entry before, and acknowledged later ones that
                // it has forgotten.
                tracing::debug!(
                    group = self.group,
                    "a salvaged replica applies its addition, and gets no vote by it"
                );
            } else {
                // This entry adds this replica, not an earlier one on the same node. Having applied
                // it, the replica holds everything that was committed before.
                self.clear_log_loss();
            }
        }
        // Persist the commit index before the change is acted on: see the module's invariants.
        let state = &mut self.raw.mut_store().state;
        state.commit = state.commit.max(entry.index);
        out.push(Effect::Write {
            writes: vec![Write::State {
                group: self.group,
                state: state.clone(),
            }],
            sync: true,
            number: None,
        });
    }

    /// Replaces the configuration in raft-rs with `members`.
    pub(super) fn set_members(&mut self, members: &ConfState) {
        use ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
        let ConfState {
            voters, learners, ..
        } = members;
        let now = self.raw.raft.prs().conf().to_conf_state();
        let new = |nodes: &[NodeId],
                   of: &[NodeId],
                   kind: ConfChangeType|
         -> Vec<(ConfChangeType, NodeId)> {
            let new = nodes.iter().filter(|node| !of.contains(node));
            new.map(|node| (kind, *node)).collect()
        };
        let mut changes = new(voters, &now.voters, AddNode);
        changes.extend(new(learners, &now.learners, AddLearnerNode));
        // Removals come last, because there must always be at least one voter.
        changes.extend(new(
            &[now.voters, now.learners].concat(),
            &[&voters[..], learners].concat(),
            RemoveNode,
        ));
        for (kind, node_id) in changes {
            let mut change = ConfChange {
                node_id,
                ..ConfChange::default()
            };
            change.set_change_type(kind);
            if let Err(error) = self.raw.apply_conf_change(&change) {
                tracing::warn!(group = self.group, %error, "invalid membership");
            }
        }
    }

    /// Copies the current configuration from raft-rs, and steps down if this replica is no longer a
    /// voter.
    pub(super) fn refresh_members(&mut self, out: &mut Vec<Effect<M::Effect>>) {
        let now = self.raw.raft.prs().conf().to_conf_state();
        self.members = now.voters;
        self.learners = now.learners;
        self.durability_probe = None;
        self.members.sort_unstable();
        self.learners.sort_unstable();
        let raft = &mut self.raw.raft;
        if !raft.promotable() && raft.state != StateRole::Follower {
            // This replica is the leader or a candidate, but no longer a voter.
            self.was_removed_as_leader = raft.state == StateRole::Leader;
            let term = raft.term;
            raft.become_follower(term, raft::INVALID_ID);
        }
        let is_gone = |leader: NodeId| leader != self.node && !self.members.contains(&leader);
        if self.leader().is_some_and(is_gone) {
            self.forget_leader();
        }
        out.push(Effect::Members);
    }

    /// Tells the voters, with a pre-vote request, that this removed or sick leader has stepped
    /// down. Idle followers do not tick, and would follow it forever. Their answers do not matter.
    pub(super) fn announce_step_down(
        &mut self,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<(), Error> {
        if !std::mem::take(&mut self.announces_step_down) {
            return Ok(());
        }
        let log = &self.raw.raft.raft_log;
        let mut message = Message {
            from: self.node,
            term: self.raw.raft.term + 1,
            index: log.last_index(),
            log_term: log.last_term(),
            ..Message::default()
        };
        message.set_msg_type(MessageType::MsgRequestPreVote);
        for voter in self.members.clone() {
            if voter != self.node {
                self.send(
                    Message {
                        to: voter,
                        ..message.clone()
                    },
                    out,
                )?;
            }
        }
        Ok(())
    }

    /// Whether the candidate's log is at least as up to date as that of an earlier, removed replica
    /// on this node.
    pub(super) fn may_vote_for(&self, candidate: &Message) -> bool {
        let state = &self.raw.store().state;
        (candidate.log_term, candidate.index) >= (state.promised_term, state.promised_index)
    }

    /// Returns the writes that replace this removed replica with a tombstone. The replica must not
    /// be used afterwards.
    pub fn retire(&self) -> Vec<Write> {
        let log = &self.raw.raft.raft_log;
        tombstone(
            self.group,
            &self.raw.store().state,
            log.last_index(),
            log.last_term(),
        )
    }
}

/// Decodes a membership change and the previous members. `None` if the entry is not a valid change.
fn decode(entry_type: i32, data: &[u8]) -> Option<(ConfChange, ConfState)> {
    if entry_type != EntryType::EntryConfChange as i32 {
        return None;
    }
    let change = ConfChange::decode(data).ok()?;
    // The accessor of raft-rs panics on an unknown change type.
    ConfChangeType::from_i32(change.change_type)?;
    let before = decode_members(&change.context)?;
    (change.node_id != 0).then_some((change, before))
}

/// The voters once `entry` is applied. `None` if it is no membership change, or one that the forced
/// recovery with `recovery_epoch` has voided.
pub(super) fn voters_after(entry: &LogEntry, recovery_epoch: u64) -> Option<Vec<NodeId>> {
    let (change, ConfState { mut voters, .. }) = decode(entry.kind.into(), &entry.data)?;
    voters.retain(|voter| *voter != change.node_id);
    voters.extend((change.get_change_type() == ConfChangeType::AddNode).then_some(change.node_id));
    (change.id >= recovery_epoch).then_some(voters)
}

/// Decodes the member list in an entry. `None` if it is invalid.
pub(super) fn decode_members(bytes: &[u8]) -> Option<ConfState> {
    let members = ConfState::decode(bytes).ok()?;
    let count = members.voters.len() + members.learners.len();
    let named = || members.voters.iter().chain(&members.learners);
    (count <= MEMBERS_MAX && named().all(|node| *node != 0)).then_some(members)
}

/// The writes that replace all data of a removed replica with its tombstone.
fn tombstone(group: GroupId, state: &ReplicaState, last_index: u64, last_term: u64) -> Vec<Write> {
    let ended = (last_term, last_index).max((state.promised_term, state.promised_index));
    let state = ReplicaState {
        term: state.term,
        vote: state.vote,
        promised_term: ended.0,
        promised_index: ended.1,
        removed: true,
        recovery_epoch: state.recovery_epoch,
        // After log loss the stored Raft state may be incomplete, so a later replica inherits the
        // log-loss state.
        may_have_lost_log: state.may_have_lost_log,
        ..ReplicaState::default()
    };
    vec![Write::DropGroup { group }, Write::State { group, state }]
}

/// Returns the writes that replace the stopped replica of `group` with a tombstone. Empty if there
/// is no replica, or it is retired already.
pub(super) fn retire(
    store: &dyn LogStore,
    group: GroupId,
) -> Result<Vec<Write>, crate::log::Error> {
    let Some(state) = store.state(group)?.filter(|state| !state.removed) else {
        return Ok(Vec::new());
    };
    let index = storage::stored_last(store, group, &state)?;
    Ok(tombstone(
        group,
        &state,
        index,
        terms::at(&state.terms, index),
    ))
}
