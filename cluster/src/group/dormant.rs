//! A dormant replica: an idle replica that is reduced to a small record, without raft-rs and
//! without its state machine. A replica only becomes dormant if its whole log is applied, and it
//! has nothing in flight.
//!
//! To Raft, a dormant replica is one that is paused. It keeps its term, its vote and, until its
//! node restarts, its leadership, so waking it needs no election and no disk. The code that holds
//! the record tells it when a peer may have restarted or missed messages.
//!
//! Dormant replicas compare their [`Digest`]s (recovery epoch, term and last applied index) instead
//! of exchanging heartbeats. That decides who is woken, never what is committed.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use raft::StateRole;
use raft::eraftpb::ConfState;
use warren_proto::group::Digest;

use super::clock::GroupClock;
use super::repair::{EntryContent, first_repair_nonce};
use super::storage::RaftLogStorage;
use super::{Effect, Error, GroupCore, Options, ReportedRole, Role, Status};
use crate::log::{LogStore, ReplicaState, Write};
use crate::machine::Machine;
use crate::{GroupId, NodeId};

/// How many extra ticks a woken replica without a leader waits before it campaigns, so that the
/// voter that is first in the campaign order can win.
const CAMPAIGN_DELAY_AFTER_WAKE_TICKS: u64 = 2;

/// The compact record of an idle replica, whose whole log is stored, committed and applied.
#[derive(Clone, Debug)]
pub struct DormantGroup {
    /// The voters, ascending. There are no learners.
    voters: Box<[NodeId]>,
    /// One bit for each voter, in ascending order of ids: whether that voter is known to have the
    /// same log as this replica. This replica's own bit is set.
    in_sync_voter_bits: u64,
    /// The leader, or `raft::INVALID_ID` if none is known.
    leader: NodeId,
    recovery_epoch: u64,
    term: u64,
    last_index: u64,
    /// An encoded [`WakeState`].
    encoded_wake_state: Box<[u8]>,
}

/// Identifies a replica by its node and its group, and holds the store that has its log.
pub(super) struct ReplicaLocation {
    pub(super) node: NodeId,
    pub(super) group: GroupId,
    pub(super) store: Arc<dyn LogStore>,
}

/// The fields of a [`GroupCore`] that are only needed to wake or to describe a dormant replica.
/// They are kept encoded, because most of the numbers are small.
#[derive(prost::Message)]
struct WakeState {
    #[prost(message, required, tag = 1)]
    replica_state: ReplicaState,
    /// Whether the replica is new, so that `state` is not on the disk yet and must be written when
    /// it wakes.
    #[prost(bool, tag = 2)]
    is_new: bool,
    #[prost(uint64, tag = 3)]
    last_conf_change_index: u64,
    #[prost(uint64, tag = 4)]
    applied_time_ms: u64,
    #[prost(uint32, tag = 5)]
    format_version: u32,
    #[prost(uint64, tag = 6)]
    log_bytes_since_snapshot: u64,
    #[prost(uint64, tag = 7)]
    snapshot_bytes: u64,
    #[prost(uint64, tag = 8)]
    log_needed_after_index: u64,
    /// The number of the last ReadIndex round, in which a leader asks the voters to confirm that it
    /// still leads. It is kept so that late answers do not count for a later round.
    #[prost(uint64, tag = 9)]
    read_index_round: u64,
    /// The nonce of the replica's last repair request to its peers, as an offset from the first
    /// nonce of this run of the node. It is kept so that late answers do not count for a later
    /// request.
    #[prost(uint64, tag = 10)]
    repair_nonce_offset: u64,
    /// The number of entries that the replica has read from the disk.
    #[prost(uint64, tag = 11)]
    disk_read_count: u64,
    /// On a leader: the clock that stamps its entries, unless that clock can simply be started
    /// again.
    #[prost(message, optional, tag = 12)]
    clock: Option<GroupClock>,
    /// On a leader: the last index that each voter has acknowledged. A voter whose log later turns
    /// out to be shorter has lost entries.
    #[prost(uint64, repeated, tag = 13)]
    matched_indexes: Vec<u64>,
}

/// Whether the replica that `digest` describes is behind the one that `other` describes, by
/// recovery epoch, then term, then applied index.
fn is_behind(digest: &Digest, other: &Digest) -> bool {
    log_progress_sort_key(digest) < log_progress_sort_key(other)
}

/// The sort key that orders the replicas of one group from the least to the most up to date.
fn log_progress_sort_key(digest: &Digest) -> impl Ord {
    (digest.recovery_epoch, digest.term, digest.applied)
}

impl DormantGroup {
    /// The voters, ascending.
    pub fn voters(&self) -> &[NodeId] {
        &self.voters
    }

    /// The leader, if one is known.
    pub fn leader(&self) -> Option<NodeId> {
        (self.leader != NodeId::NONE).then_some(self.leader)
    }

    /// The epoch of the latest forced recovery; 0 if there was none.
    pub fn recovery_epoch(&self) -> u64 {
        self.recovery_epoch
    }

    /// The mask for the bit of `node` in `in_sync_voter_bits`; 0 if the node is not a member.
    fn voter_bit_mask(&self, node: NodeId) -> u64 {
        let position = self.voters.iter().position(|member| *member == node);
        position.map_or(0, |position| 1 << position)
    }

    /// Whether `member` is known to have the same log as this replica.
    pub fn has_same_log(&self, member: NodeId) -> bool {
        self.in_sync_voter_bits & self.voter_bit_mask(member) != 0
    }

    /// Forgets that `peer` has the same log as this replica, and that it is the leader. Call this
    /// when the peer may have restarted, or messages may have been lost.
    pub fn invalidate_peer_state(&mut self, peer: NodeId) {
        self.in_sync_voter_bits &= !self.voter_bit_mask(peer);
        self.clear_leader_if(peer);
    }

    /// Sets the leader to unknown if it is `node`. If `node` is this replica's own node, the
    /// replica thereby steps down, as in a restart.
    pub fn clear_leader_if(&mut self, node: NodeId) {
        if self.leader == node {
            self.leader = NodeId::NONE;
        }
    }

    /// Summarizes this replica of `group`, which is on `node`, for its peers: its term, its last
    /// index and whether it leads. The peers compare that digest with their own to find out who is
    /// behind.
    pub fn digest(&self, node: NodeId, group: GroupId) -> Digest {
        Digest {
            group: group.get(),
            recovery_epoch: self.recovery_epoch,
            term: self.term,
            applied: self.last_index,
            leads: self.leader == node,
            has_messages: false,
        }
    }

    /// Compares a peer's digest with this replica, and records whether the peer has the same log
    /// and whether it leads. Returns true if this replica is behind, and has to be woken.
    pub fn compare_peer_digest(&mut self, peer: NodeId, digest: &Digest) -> bool {
        let local_digest = Digest {
            recovery_epoch: self.recovery_epoch,
            term: self.term,
            applied: self.last_index,
            ..Digest::default()
        };
        let is_same_log = log_progress_sort_key(&local_digest) == log_progress_sort_key(digest);

        if is_same_log && self.voters.contains(&peer) {
            self.in_sync_voter_bits |= self.voter_bit_mask(peer);
            if digest.leads {
                self.leader = peer;
            } else {
                self.clear_leader_if(peer);
            }
        } else {
            self.in_sync_voter_bits &= !self.voter_bit_mask(peer);
        }
        is_behind(&local_digest, digest)
    }

    fn decode_wake_state(&self) -> WakeState {
        WakeState::decode(&*self.encoded_wake_state).expect("this process has encoded it")
    }

    /// Reads the timestamp and the payload of the entry at `index`. Returns `None` unless the entry
    /// is stored and intact.
    pub(super) fn read_entry(
        &self,
        store: &dyn LogStore,
        group: GroupId,
        index: u64,
    ) -> Option<(u64, Bytes)> {
        let generation = self.decode_wake_state().replica_state.generation;
        let Ok(Some(entry)) = store.entry(group, generation, index) else {
            return None;
        };
        let content = EntryContent::decode(&entry.data)?;
        if !content.lost_ranges.is_empty() {
            return None;
        }
        Some((content.time_ms, entry.data.slice_ref(content.payload)))
    }

    /// The status of this replica, which is on `node`, and how many entries it has read from the
    /// disk.
    pub fn status(&self, node: NodeId) -> (Status, u64) {
        let WakeState {
            replica_state,
            disk_read_count,
            ..
        } = self.decode_wake_state();
        let status = Status {
            role: if self.leader == node {
                Role::Leader
            } else {
                Role::Follower
            },
            leader: self.leader(),
            term: self.term,
            last_index: self.last_index,
            commit_index: self.last_index,
            applied_index: self.last_index,
            snapshot_index: replica_state.snapshot_index,
            is_repairing: false,
            has_deferred_entries: false,
            is_salvaged: false,
            commit_latency: std::time::Duration::ZERO,
        };
        (status, disk_read_count)
    }
}

impl<M: Machine> GroupCore<M> {
    /// Whether the replica may become dormant, that is, be reduced to a small record without an
    /// actor. It must be a voter in a group without learners, its log must be intact and all
    /// applied, and nothing may be in flight.
    pub fn can_become_dormant(&self) -> bool {
        let raft = &self.raw_node.raft;
        let has_stable_role = self.role == Role::Leader || raft.state == StateRole::Follower;
        let has_stable_members = self.voters.contains(&self.node) && self.learners.is_empty();

        self.is_log_applied()
            && has_stable_role
            && has_stable_members
            && !self.is_recovering()
            && !self.lacks_previously_acked_entries()
            && !self.has_pending_io()
    }

    /// Whether the whole log is committed, persisted and applied, and raft-rs knows that.
    fn is_log_applied(&self) -> bool {
        let log = &self.raw_node.raft.raft_log;
        let indexes = [
            log.committed,
            log.persisted,
            log.applied,
            self.applied_index,
        ];
        indexes.iter().all(|index| *index == log.last_index())
    }

    /// Whether a write, a read or a message is still due or in flight.
    fn has_pending_io(&self) -> bool {
        !self.writes_in_flight.is_empty()
            || !self.messages_awaiting_write.is_empty()
            || self.has_freed_entries()
            || self.raw_node.store().is_reading()
            || self.raw_node.has_ready()
    }

    /// Returns the write that stores the commit index, unless the stored one is up to date. With
    /// that index, the replica can apply its whole log after a restart without a leader. The caller
    /// must submit the write.
    pub(super) fn take_commit_index_write(&mut self) -> Option<Write> {
        if !self.has_unstored_commit {
            return None;
        }
        self.has_unstored_commit = false;
        Some(self.replica_state_write())
    }

    /// Reduces this replica to a dormant record, and hands back its machine.
    ///
    /// # Panics
    /// Unless [`GroupCore::can_become_dormant`] is true.
    pub fn into_dormant(self) -> (DormantGroup, M) {
        let wake_state = self.wake_state();
        self.into_dormant_with(&wake_state)
    }

    /// Reduces this idle replica to a dormant record, and hands back its state machine. The record
    /// keeps `wake_state` for the time when the replica is woken.
    fn into_dormant_with(self, wake_state: &WakeState) -> (DormantGroup, M) {
        assert!(
            self.can_become_dormant(),
            "only a settled replica falls dormant"
        );

        let mut in_sync_voter_bits = 0;
        for (position, member) in self.voters.iter().enumerate() {
            if self.is_known_in_sync(*member) {
                in_sync_voter_bits |= 1 << position;
            }
        }

        let dormant = DormantGroup {
            voters: self.voters[..].into(),
            in_sync_voter_bits,
            leader: NodeId(self.raw_node.raft.leader_id),
            recovery_epoch: self.recovery_epoch(),
            term: self.raw_node.raft.term,
            last_index: self.applied_index,
            encoded_wake_state: wake_state.encode_to_vec().into(),
        };
        (dormant, self.machine)
    }

    /// Whether this idle replica, whose whole log is applied, knows that `member` has the same log
    /// and commit index.
    fn is_known_in_sync(&self, member: NodeId) -> bool {
        if member == self.node {
            return true;
        }
        if self.role == Role::Leader {
            // A leader does not wait until a sick follower knows the commit index.
            return !self.is_disk_sick(member)
                && self.has_caught_up(member)
                && self.matched_index(member) == self.applied_index;
        }

        // A follower knows about the other followers from its leader's heartbeats.
        let Some(leader) = self.leader() else {
            return false;
        };
        !self.is_down(member)
            && (member == leader || self.fully_replicated_index >= self.applied_index)
    }

    /// Collects what this replica needs in order to go on after it has been dormant.
    fn wake_state(&self) -> WakeState {
        // A clock that only shows the cluster time can be started again when it is needed.
        let has_logged_lag = self.machine.version_and_time().clock_lag_ms != Some(0);
        let offset = self.options.clock_offset.get();
        let clock = self
            .clock
            .filter(|clock| has_logged_lag || !clock.shows_cluster_time(offset));

        let matched_indexes = if self.role == Role::Leader {
            let members = self.voters.iter();
            members.map(|member| self.matched_index(*member)).collect()
        } else {
            Vec::new()
        };

        WakeState {
            replica_state: self.replica_state().clone(),
            is_new: false,
            last_conf_change_index: self.last_conf_change_index,
            applied_time_ms: self.applied_time_ms,
            format_version: self.format_version.into(),
            log_bytes_since_snapshot: self.log_bytes_since_snapshot,
            snapshot_bytes: self.snapshot_bytes,
            log_needed_after_index: self.log_needed_after_index,
            read_index_round: self.read_index_rounds.latest_round,
            repair_nonce_offset: self.repair_exchange.request_nonce
                - first_repair_nonce(self.options.incarnation),
            disk_read_count: self.cache_stats().disk_read_count,
            clock,
            matched_indexes,
        }
    }

    /// Wakes a dormant replica, without reading from the store. `machine` is the one that it fell
    /// dormant with, and `is_up` tells which nodes are reachable now.
    pub(super) fn wake_from_dormant(
        location: ReplicaLocation,
        is_up: impl Fn(NodeId) -> bool,
        dormant: &DormantGroup,
        machine: M,
        options: Options,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<Self, Error> {
        let ReplicaLocation { node, group, store } = location;
        let saved = dormant.decode_wake_state();
        if saved.is_new {
            let state = saved.replica_state.clone();
            out.push(Effect::synced_write(vec![Write::ReplicaState {
                group,
                state,
            }]));
        }

        let last_index = dormant.last_index;
        let mut view = RaftLogStorage::new(store, group, saved.replica_state, last_index, &options);
        view.disk_read_count = saved.disk_read_count;
        let mut core = Self::new(node, group, view, last_index, machine, options)?;

        // The state has the members as of the snapshot, and later entries may have changed them.
        if core.voters != *dormant.voters || !core.learners.is_empty() {
            core.voters = dormant.voters.to_vec();
            core.learners = Vec::new();
            core.set_raft_configuration(&ConfState {
                voters: NodeId::to_numbers(&core.voters),
                ..ConfState::default()
            });
        }

        core.last_conf_change_index = saved.last_conf_change_index;
        core.log_needed_after_index = saved.log_needed_after_index;
        core.applied_time_ms = saved.applied_time_ms;
        core.format_version = saved.format_version as u16;
        core.log_bytes_since_snapshot = saved.log_bytes_since_snapshot;
        core.snapshot_bytes = saved.snapshot_bytes;
        core.read_index_rounds.latest_round = saved.read_index_round;
        core.repair_exchange.request_nonce += saved.repair_nonce_offset;

        let members = dormant.voters.iter().copied();
        core.unreachable_peers = members.filter(|member| !is_up(*member)).collect();
        core.restart_election_timer();
        core.ticks_until_campaign += CAMPAIGN_DELAY_AFTER_WAKE_TICKS;

        let reachable_leader = dormant.leader().filter(|leader| is_up(*leader));
        core.raw_node.raft.leader_id = reachable_leader.unwrap_or(NodeId::NONE).get();
        if core
            .voters
            .iter()
            .all(|member| dormant.has_same_log(*member))
        {
            core.fully_replicated_index = last_index;
        }
        if dormant.leader == node {
            core.clock = saved.clock;
            core.resume_leading(dormant, &saved.matched_indexes);
        }
        Ok(core)
    }

    /// Makes a woken replica the leader of the same term again. `matched` has the index that each
    /// member had acknowledged.
    fn resume_leading(&mut self, dormant: &DormantGroup, matched: &[u64]) {
        let raft = &mut self.raw_node.raft;
        assert_eq!(raft.vote, self.node.get(), "a leader has voted for itself");
        // `become_leader` would append an entry, which only a new term needs.
        raft.state = StateRole::Leader;

        for (member, matched) in dormant.voters.iter().zip(matched) {
            let progress = raft
                .mut_prs()
                .get_mut(member.get())
                .expect("each member has a progress");
            progress.matched = *matched;
            if dormant.has_same_log(*member) {
                progress.matched = dormant.last_index;
                progress.committed_index = dormant.last_index;
                progress.become_replicate();
            }
        }

        self.role = Role::Leader;
        self.reported_role = Some(ReportedRole {
            role: Role::Leader,
            term: dormant.term,
            leader: Some(self.node),
        });
        self.ticks_until_idle = 0;

        for &member in &dormant.voters {
            if !dormant.has_same_log(member) {
                self.probe_peer(member);
            }
        }
    }

    /// Compares `digest`, the summary of a dormant peer's log position, with this replica. Returns
    /// this replica's digest as the answer, or `None` while this replica may have lost its log or
    /// repairs it.
    ///
    /// If the peer is ahead, this replica looks for its leader, which may be dormant too.
    /// [`GroupCore::poll`] must follow.
    pub fn compare_peer_digest(&mut self, peer: NodeId, digest: &Digest) -> Option<Digest> {
        if self.may_have_lost_log() || self.is_repairing() {
            return None;
        }

        let local_digest = Digest {
            group: self.group.get(),
            recovery_epoch: self.recovery_epoch(),
            term: self.raw_node.raft.term,
            applied: self.applied_index,
            leads: self.role == Role::Leader,
            has_messages: false,
        };
        if is_behind(&local_digest, digest) {
            self.catch_up_with(peer);
        }
        Some(local_digest)
    }

    /// Makes contact with the group again, because the dormant `peer` is ahead of this replica.
    fn catch_up_with(&mut self, peer: NodeId) {
        if !self.voters.contains(&self.node) || !self.voters.contains(&peer) {
            // A replica that has missed its own promotion cannot campaign, and one that has missed
            // the peer's may ask only nodes that have left. The report wakes the peer.
            self.schedule_log_report_to(peer);
        } else if self.leader() == Some(self.node) {
            self.probe_peer(peer);
        } else if self.leader().is_some() {
            self.expire_leader();
        }
    }

    /// Opens a replica and applies its log, without writing or sending anything. If it has nothing
    /// left to do and passes `is_idle`, returns it as a dormant record, with its state machine.
    /// Otherwise, and after any error, returns `None`: the replica then needs an actor.
    pub(super) fn load_as_dormant(
        location: ReplicaLocation,
        members: &[NodeId],
        machine: M,
        options: Options,
        is_idle: impl FnOnce(&mut Self) -> bool,
    ) -> Option<(DormantGroup, M)> {
        let ReplicaLocation { node, group, store } = location;
        let stored_state = store.replica_state(group).ok()?;

        // A snapshot of several chunks, such as that of a long queue, takes long to restore. That
        // is left until the replica's actor starts.
        if let Some(state) = &stored_state
            && state.snapshot_chunks > 1
        {
            return None;
        }

        let mut effects = Vec::new();
        let mut core =
            Self::open(node, group, members, store, machine, options, &mut effects).ok()?;
        core.poll(&mut effects).ok()?;

        let can_skip_effects = effects
            .iter()
            .all(|effect| can_skip_effect(effect, stored_state.as_ref()));
        if !can_skip_effects || !core.can_become_dormant() || !is_idle(&mut core) {
            return None;
        }

        let wake_state = WakeState {
            is_new: stored_state.is_none(),
            ..core.wake_state()
        };
        Some(core.into_dormant_with(&wake_state))
    }
}

/// Whether a replica that was just opened can become dormant although `effect` is never carried
/// out.
///
/// It can skip a write of the state that is stored already. If there is no `stored_state`, it
/// writes its first state when it is woken.
fn can_skip_effect<E>(effect: &Effect<E>, stored_state: Option<&ReplicaState>) -> bool {
    match effect {
        Effect::RoleChanged { .. } | Effect::MembersChanged => true,
        Effect::Write { writes, .. } => writes.iter().all(|write| match write {
            Write::ReplicaState { state, .. } => stored_state.is_none_or(|stored| stored == state),
            _ => false,
        }),
        _ => false,
    }
}
