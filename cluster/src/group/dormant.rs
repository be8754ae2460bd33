//! A dormant replica: what is left of a settled one without raft-rs and without its machine.
//!
//! To Raft, a dormant replica is one that is paused. It keeps its term, its vote and, within one
//! incarnation of its node, its leadership, so waking it needs no election and no disk. Its owner
//! tells it which peers it can no longer vouch for.
//!
//! Dormant replicas compare their [`Digest`]s instead of exchanging heartbeats. That decides who is
//! woken, never what is committed.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use raft::StateRole;
use raft::eraftpb::ConfState;
use warren_proto::group::Digest;

use super::clock::Clock;
use super::repair::Content;
use super::storage::LogView;
use super::{Effect, Error, GroupCore, Options, Role, Status};
use crate::log::{LogStore, ReplicaState, Write};
use crate::machine::Machine;
use crate::{GroupId, NodeId};

/// How many ticks a woken replica without a leader waits for the one whose turn it is to campaign.
const WOKEN_DELAY_TICKS: u64 = 2;

/// A replica whose whole log is stored, committed and applied.
#[derive(Clone, Debug)]
pub struct DormantGroup {
    /// The voters, ascending. There are no learners.
    members: Box<[NodeId]>,
    /// One bit for each of `members`: whether it is known to have the same log. This replica's is
    /// set.
    level: u64,
    leader: NodeId,
    recovery_epoch: u64,
    term: u64,
    last_index: u64,
    /// An encoded [`Rest`].
    rest: Box<[u8]>,
}

/// What is only needed to wake or to describe the replica. It is encoded because most numbers are
/// small.
#[derive(prost::Message)]
struct Rest {
    #[prost(message, required, tag = 1)]
    state: ReplicaState,
    /// The state was never written.
    #[prost(bool, tag = 2)]
    is_new: bool,
    #[prost(uint64, tag = 3)]
    last_change_index: u64,
    #[prost(uint64, tag = 4)]
    last_time_ms: u64,
    #[prost(uint32, tag = 5)]
    version: u32,
    #[prost(uint64, tag = 6)]
    log_bytes_since_snapshot: u64,
    #[prost(uint64, tag = 7)]
    snapshot_bytes: u64,
    #[prost(uint64, tag = 8)]
    held_by_all: u64,
    /// Late answers must not count for a later round or question.
    #[prost(uint64, tag = 9)]
    round: u64,
    #[prost(uint64, tag = 10)]
    nonce: u64,
    #[prost(uint64, tag = 11)]
    reads: u64,
    #[prost(message, optional, tag = 12)]
    clock: Option<Clock>,
    /// On a leader: what each member has acknowledged. A member that has less has lost entries.
    #[prost(uint64, repeated, tag = 13)]
    matched: Vec<u64>,
}

/// Orders the digests of one group. A replica with a lesser one has missed something.
fn rank(digest: &Digest) -> (u64, u64, u64) {
    (digest.recovery_epoch, digest.term, digest.applied)
}

impl DormantGroup {
    /// The voters, ascending.
    pub fn members(&self) -> &[NodeId] {
        &self.members
    }

    /// The leader, if one is known.
    pub fn leader(&self) -> Option<NodeId> {
        (self.leader != raft::INVALID_ID).then_some(self.leader)
    }

    /// See [`GroupCore::recovery_epoch`].
    pub fn recovery_epoch(&self) -> u64 {
        self.recovery_epoch
    }

    fn bit(&self, node: NodeId) -> u64 {
        self.members
            .iter()
            .position(|member| *member == node)
            .map_or(0, |at| 1 << at)
    }

    /// Whether this member is known to have the same log.
    pub fn is_level(&self, member: NodeId) -> bool {
        self.level & self.bit(member) != 0
    }

    /// Forgets what is known of a peer, because it may have restarted or messages may have been
    /// lost.
    pub fn doubt(&mut self, peer: NodeId) {
        self.level &= !self.bit(peer);
        self.depose(peer);
    }

    /// Forgets that `node` leads. If that is this replica's node, it steps down as in a restart.
    pub fn depose(&mut self, node: NodeId) {
        if self.leader == node {
            self.leader = raft::INVALID_ID;
        }
    }

    /// The digest of this replica, which is on `node`.
    pub fn digest(&self, node: NodeId, group: GroupId) -> Digest {
        let Self {
            recovery_epoch,
            term,
            last_index: applied,
            ..
        } = *self;
        Digest {
            group,
            recovery_epoch,
            term,
            applied,
            leads: self.leader == node,
            has_messages: false,
        }
    }

    /// Takes note of a peer's digest. Returns whether this replica is behind, and has to be woken.
    pub fn compare(&mut self, peer: NodeId, digest: &Digest) -> bool {
        let order = (self.recovery_epoch, self.term, self.last_index).cmp(&rank(digest));
        if order.is_eq() && self.bit(peer) != 0 {
            self.level |= self.bit(peer);
            match digest.leads {
                true => self.leader = peer,
                false => self.depose(peer),
            }
        } else {
            self.level &= !self.bit(peer);
        }
        order.is_lt()
    }

    fn rest(&self) -> Rest {
        Rest::decode(&*self.rest).expect("this process has encoded it")
    }

    /// The timestamp and the payload of an entry, if that is intact.
    pub(super) fn read(
        &self,
        store: &dyn LogStore,
        group: GroupId,
        index: u64,
    ) -> Option<(u64, Bytes)> {
        let entry = store
            .entry(group, self.rest().state.generation, index)
            .ok()??;
        let content = Content::of(&entry.data).filter(|content| content.holes.is_empty())?;
        Some((content.time_ms, entry.data.slice_ref(content.payload)))
    }

    /// The status of this replica, which is on `node`, and how many entries it has read from the
    /// disk.
    pub fn status(&self, node: NodeId) -> (Status, u64) {
        let Rest { state, reads, .. } = self.rest();
        let status = Status {
            role: if self.leader == node {
                Role::Leader
            } else {
                Role::Follower
            },
            leader: self.leader(),
            term: self.term,
            last_index: self.last_index,
            commit: self.last_index,
            applied: self.last_index,
            snapshot_index: state.snapshot_index,
            is_repairing: false,
            is_salvaged: false,
            commit_latency: std::time::Duration::ZERO,
        };
        (status, reads)
    }
}

impl<M: Machine> GroupCore<M> {
    /// Whether the replica could fall dormant: nothing is in flight or damaged, and its whole log
    /// is applied.
    pub fn is_settled(&self) -> bool {
        let raft = &self.raw.raft;
        let log = &self.raw.raft.raft_log;
        [log.committed, log.persisted, log.applied, self.applied]
            .iter()
            .all(|index| *index == log.last_index())
            && (self.role == Role::Leader || raft.state == StateRole::Follower)
            && self.members.contains(&self.node)
            && self.learners.is_empty()
            && self.writes_in_flight.is_empty()
            && self.messages_after_write.is_empty()
            && self.damage.is_none()
            && !(self.may_have_lost_log() || self.lacks_promised_entries() || self.is_repairing())
            && !(self.has_freed_entries() || self.raw.store().is_reading() || self.raw.has_ready())
    }

    /// The write that lets a restarted node find this replica settled, if one is needed.
    pub(super) fn store_commit(&mut self) -> Option<Write> {
        let state = &self.raw.store().state;
        std::mem::take(&mut self.has_unstored_commit).then(|| Write::State {
            group: self.group,
            state: state.clone(),
        })
    }

    /// Takes a [settled](GroupCore::is_settled) replica apart.
    pub fn into_dormant(self) -> (DormantGroup, M) {
        self.take_apart(false)
    }

    fn take_apart(self, is_new: bool) -> (DormantGroup, M) {
        assert!(self.is_settled(), "only a settled replica falls dormant");
        let raft = &self.raw.raft;
        let leads = self.role == Role::Leader;
        let matched = |member: &NodeId| {
            raft.prs()
                .get(*member)
                .map_or(0, |progress| progress.matched)
        };
        let is_level = |member: &NodeId| match self.leader() {
            _ if *member == self.node => true,
            // A leader does not wait until a sick follower knows the commit index.
            _ if leads && self.is_sick(*member) => false,
            _ if leads => self.has_caught_up(*member) && matched(member) == self.applied,
            Some(leader) => {
                !self.is_down(*member) && (*member == leader || self.level_index >= self.applied)
            }
            None => false,
        };
        let has_lag = self.machine.stamp().lag_ms != Some(0);
        let rest = Rest {
            state: self.raw.store().state.clone(),
            is_new,
            last_change_index: self.last_change_index,
            last_time_ms: self.last_time_ms,
            version: self.version.into(),
            log_bytes_since_snapshot: self.log_bytes_since_snapshot,
            snapshot_bytes: self.snapshot_bytes,
            held_by_all: self.held_by_all,
            round: self.confirmations.round,
            nonce: self.peers.nonce - (self.options.incarnation << 20),
            reads: self.cache().reads,
            clock: self
                .clock
                .filter(|clock| !clock.is_agreed_time(self.options.clock_offset.get()) || has_lag),
            matched: self.members.iter().filter(|_| leads).map(matched).collect(),
        };
        let dormant = DormantGroup {
            members: self.members[..].into(),
            level: self
                .members
                .iter()
                .zip(0..)
                .map(|(member, at)| u64::from(is_level(member)) << at)
                .sum(),
            leader: raft.leader_id,
            recovery_epoch: self.recovery_epoch(),
            term: raft.term,
            last_index: self.applied,
            rest: rest.encode_to_vec().into(),
        };
        (dormant, self.machine)
    }

    /// Wakes a dormant replica. `machine` is the one that it fell dormant with. Reads nothing from
    /// the store.
    pub(super) fn resume(
        (node, group, store): (NodeId, GroupId, Arc<dyn LogStore>),
        is_up: impl Fn(&NodeId) -> bool,
        dormant: &DormantGroup,
        machine: M,
        options: Options,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<Self, Error> {
        let rest = dormant.rest();
        let last_index = dormant.last_index;
        if rest.is_new {
            let writes = vec![Write::State {
                group,
                state: rest.state.clone(),
            }];
            out.push(Effect::Write {
                writes,
                sync: true,
                number: None,
            });
        }
        let mut view = LogView::new(store, group, rest.state, last_index, &options);
        view.reads_total = rest.reads;
        let mut core = Self::new(node, group, view, last_index, machine, options)?;
        if core.members != *dormant.members || !core.learners.is_empty() {
            core.members = dormant.members.to_vec();
            core.learners = Vec::new();
            core.set_members(&ConfState {
                voters: core.members.clone(),
                ..ConfState::default()
            });
        }
        core.last_change_index = rest.last_change_index;
        core.held_by_all = rest.held_by_all;
        core.last_time_ms = rest.last_time_ms;
        core.version = rest.version as u16;
        core.log_bytes_since_snapshot = rest.log_bytes_since_snapshot;
        core.snapshot_bytes = rest.snapshot_bytes;
        (core.confirmations.round, core.peers.nonce) = (rest.round, core.peers.nonce + rest.nonce);
        core.unreachable = core
            .members
            .iter()
            .copied()
            .filter(|member| !is_up(member))
            .collect();
        core.restart_election_timer();
        core.election_in_ticks += WOKEN_DELAY_TICKS;
        core.raw.raft.leader_id = dormant.leader().filter(is_up).unwrap_or(raft::INVALID_ID);
        if dormant
            .members
            .iter()
            .all(|member| dormant.is_level(*member))
        {
            core.level_index = last_index;
        }
        if dormant.leader == node {
            core.clock = rest.clock;
            core.resume_leading(dormant, &rest.matched);
        }
        Ok(core)
    }

    /// Goes on as the leader of the same term. raft-rs would append an entry, which only a new term
    /// needs.
    fn resume_leading(&mut self, dormant: &DormantGroup, matched: &[u64]) {
        let raft = &mut self.raw.raft;
        assert_eq!(raft.vote, self.node, "a leader has voted for itself");
        raft.state = StateRole::Leader;
        for (member, matched) in dormant.members.iter().zip(matched) {
            let progress = raft
                .mut_prs()
                .get_mut(*member)
                .expect("each member has a progress");
            progress.matched = *matched;
            if dormant.is_level(*member) {
                progress.matched = dormant.last_index;
                progress.committed_index = dormant.last_index;
                progress.become_replicate();
            }
        }
        self.role = Role::Leader;
        self.reported_role = Some((Role::Leader, dormant.term, self.node));
        self.active_ticks = 0;
        for member in dormant
            .members
            .iter()
            .filter(|member| !dormant.is_level(**member))
        {
            self.probe_peer(*member);
        }
    }

    /// Answers the digest of a dormant peer, unless this replica's log says nothing. If the peer is
    /// ahead, this replica looks for its leader, which may be dormant too. [`GroupCore::poll`] must
    /// follow.
    pub fn compare(&mut self, peer: NodeId, digest: &Digest) -> Option<Digest> {
        let own = Digest {
            group: self.group,
            recovery_epoch: self.recovery_epoch(),
            term: self.raw.raft.term,
            applied: self.applied,
            leads: self.role == Role::Leader,
            has_messages: false,
        };
        match self.leader() {
            _ if self.may_have_lost_log() || self.is_repairing() => return None,
            // A replica that has missed its own promotion cannot campaign, and one that has missed
            // the peer's may ask only nodes that have left. The report wakes the peer.
            _ if rank(&own) < rank(digest)
                && ![self.node, peer]
                    .iter()
                    .all(|node| self.members.contains(node)) =>
            {
                self.report_log_to(peer);
            }
            Some(leader) if rank(&own) < rank(digest) && leader == self.node => {
                self.probe_peer(peer)
            }
            Some(_) if rank(&own) < rank(digest) => self.forget_leader(),
            Some(_) | None => {}
        }
        Some(own)
    }

    /// Opens a replica and applies its log, without writing or sending anything. Returns it as a
    /// dormant one if it is settled and passes `is_idle`.
    pub(super) fn load(
        (node, group, store): (NodeId, GroupId, Arc<dyn LogStore>),
        members: &[NodeId],
        machine: M,
        options: Options,
        is_idle: impl FnOnce(&mut Self) -> bool,
    ) -> Option<(DormantGroup, M)> {
        let stored = store.state(group).ok()?;
        let mut effects = Vec::new();
        // The index of a deep backlog takes long to restore, and its actor's start can wait for
        // that.
        if stored
            .as_ref()
            .is_some_and(|state| state.snapshot_chunks > 1)
        {
            return None;
        }
        let mut core =
            Self::open(node, group, members, store, machine, options, &mut effects).ok()?;
        core.poll(&mut effects).ok()?;
        let is_needless = |write: &Write| match write {
            Write::State { state, .. } => stored.as_ref().is_none_or(|stored| stored == state),
            _ => false,
        };
        let is_unchanged = effects.iter().all(|effect| match effect {
            Effect::Write { writes, .. } => writes.iter().all(is_needless),
            other => matches!(other, Effect::Role { .. } | Effect::Members),
        });
        (is_unchanged && core.is_settled() && is_idle(&mut core))
            .then(|| core.take_apart(stored.is_none()))
    }
}
