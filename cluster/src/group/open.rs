//! Opens a replica, and starts raft-rs on its log.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use raft::RawNode;

use super::compaction::restore;
use super::repair::{Peers, Repair};
use super::storage::LogView;
use super::{
    ACTIVE_TICKS, ELECTION_TICKS, Effect, Error, GroupCore, Heartbeats, Options, Role, log_loss,
    staging,
};
use crate::log::{LogStore, ReplicaState, Write};
use crate::machine::Machine;
use crate::{GroupId, NodeId};

impl<M: Machine> GroupCore<M> {
    /// Opens the stored replica, or creates one with `members`, the group's initial voters. If
    /// those are unknown, `members` is empty and the replica learns them from its leader.
    ///
    /// A new replica's first state is among the first effects of [`GroupCore::poll`].
    pub fn open(
        node: NodeId,
        group: GroupId,
        members: &[NodeId],
        store: Arc<dyn LogStore>,
        mut machine: M,
        options: Options,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<Self, Error> {
        let state = match store.state(group)? {
            Some(state) if !state.removed => state,
            known => {
                let state = match known {
                    // The tombstone predates a forced recovery, which voids its restrictions on
                    // this replica's votes. To be safe, the replica only votes once it has caught
                    // up.
                    Some(state) if state.recovery_epoch < options.recovery_epoch => ReplicaState {
                        term: state.term,
                        vote: state.vote,
                        voters: members.to_vec(),
                        placement_epoch: options.placement_epoch,
                        recovery_epoch: options.recovery_epoch,
                        may_have_lost_log: members != [node],
                        ..ReplicaState::default()
                    },
                    Some(state) => ReplicaState {
                        removed: false,
                        // The initial voters may have left, so a replica with log loss must not
                        // bootstrap with them.
                        voters: if state.may_have_lost_log {
                            Vec::new()
                        } else {
                            members.to_vec()
                        },
                        placement_epoch: options.placement_epoch,
                        recovery_epoch: options.recovery_epoch.max(state.recovery_epoch),
                        ..state
                    },
                    None => ReplicaState {
                        voters: members.to_vec(),
                        // A sole voter has no peer to catch up from, unless it learns of one during
                        // the bootstrap delay.
                        may_have_lost_log: options.may_have_lost_log
                            && (members != [node] || options.bootstrap_after_ticks > 0),
                        placement_epoch: options.placement_epoch,
                        recovery_epoch: options.recovery_epoch,
                        ..ReplicaState::default()
                    },
                };
                out.push(Effect::Write {
                    writes: vec![Write::State {
                        group,
                        state: state.clone(),
                    }],
                    sync: true,
                    number: None,
                });
                state
            }
        };
        // Drop snapshots that an earlier incarnation staged but never installed. Those of this
        // incarnation must stay: a replica can be opened, or opened again after a panic, while a
        // snapshot for it arrives.
        let first_staged = staging::first_generation(options.incarnation);
        let staged = store.generations(group)?.into_iter();
        let left_over: Vec<Write> = staged
            .filter(|generation| *generation != state.generation && *generation < first_staged)
            .map(|generation| Write::DropGeneration { group, generation })
            .collect();
        if !left_over.is_empty() {
            out.push(Effect::Write {
                writes: left_over,
                sync: false,
                number: None,
            });
        }
        let restored = match restore(&*store, group, &state, &mut machine, &options.versions) {
            Err(Error::Log(error)) if error.repairable_by().is_some() => {
                tracing::warn!(group, %error, "the replica cannot read its snapshot, and repairs it");
                None
            }
            restored => Some(restored?),
        };
        let repair = Repair::at_open(&state, restored.is_none());
        let applied = restored.map_or(0, |_| state.snapshot_index);
        let (snapshot_bytes, stamp) = restored.unwrap_or_default();
        let last_index = LogView::find_last_index(&*store, group, &state)?;
        let freed = state.freed.clone();
        let view = LogView::new(store, group, state, last_index, &options);
        let core = Self::new(node, group, view, applied, machine, options)?;
        Ok(Self {
            last_time_ms: stamp.time_ms,
            version: stamp.version,
            snapshot_bytes,
            freed,
            repair,
            ..core
        })
    }

    /// A follower without a leader, whose machine has applied the entries up to `applied`.
    pub(super) fn new(
        node: NodeId,
        group: GroupId,
        view: LogView,
        applied: u64,
        machine: M,
        options: Options,
    ) -> Result<Self, Error> {
        let members = view.state.voters.clone();
        let learners = view.state.learners.clone();
        let term_start = view.state.terms.last().map_or(0, |start| start.index);
        let appends_in_term = view.stored_last().saturating_sub(term_start);
        let raw = raw_node(node, group, view, applied, &options)?;
        let mut core = Self {
            group,
            node,
            members,
            learners,
            last_change_index: applied,
            durability_probe: None,
            was_removed_as_leader: false,
            announces_step_down: false,
            sick: Default::default(),
            options,
            raw,
            machine,
            applied,
            last_time_ms: 0,
            clock: None,
            version: 0,
            role: Role::Follower,
            reported_role: None,
            messages_after_write: VecDeque::new(),
            writes_in_flight: VecDeque::new(),
            log_bytes_since_snapshot: 0,
            reclaim: None,
            spare: Default::default(),
            uncommitted_bytes: 0,
            appends_in_term,
            has_unstored_commit: false,
            snapshot_bytes: 0,
            unreachable: Vec::new(),
            snapshots_in_flight: BTreeMap::new(),
            held_by_all: 0,
            level_index: 0,
            active_ticks: ACTIVE_TICKS,
            heartbeats: Heartbeats::default(),
            ticked_index: 0,
            confirmations: Default::default(),
            leader_expiry_ticks: None,
            election_in_ticks: 0,
            elections_without_result: 0,
            random: (node ^ group.rotate_left(32)).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1,
            staged: None,
            offer: None,
            effects: Vec::new(),
            applying: None,
            failed: None,
            freed: Vec::new(),
            may_remove_freed: false,
            log_loss: log_loss::LogLoss::default(),
            members_replaced: false,
            damage: None,
            repair: None,
            peers: Peers::default(),
        };
        core.forget_answers();
        core.restart_election_timer();
        Ok(core)
    }

    /// Forgets all of Raft's state that was not handed to the writer, as a restart would. The
    /// machine stays, and must be the stored snapshot. The log must not be read until the writer
    /// has caught up.
    pub(super) fn restart_raft(&mut self, last_index: u64) -> Result<(), Error> {
        let view = self.raw.store();
        assert_eq!(
            self.applied, view.state.snapshot_index,
            "raft-rs starts from the stored snapshot"
        );
        let view = LogView::new(
            view.store().clone(),
            self.group,
            view.state.clone(),
            last_index,
            &self.options,
        );
        self.raw = raw_node(self.node, self.group, view, self.applied, &self.options)?;
        self.messages_after_write.clear();
        self.writes_in_flight.clear();
        self.reported_role = None;
        self.leader_expiry_ticks = None;
        self.reclaim = None;
        self.last_change_index = self.applied;
        self.restart_election_timer();
        Ok(())
    }
}

fn raw_node(
    node: NodeId,
    group: GroupId,
    view: LogView,
    applied: u64,
    options: &Options,
) -> Result<RawNode<LogView>, Error> {
    let config = raft::Config {
        id: node,
        election_tick: ELECTION_TICKS,
        heartbeat_tick: 1,
        applied: applied.max(view.state.snapshot_index),
        max_size_per_msg: options.append_bytes_max,
        max_inflight_msgs: options.appends_in_flight_max,
        check_quorum: true,
        pre_vote: true,
        skip_bcast_commit: !options.eager_commit,
        max_committed_size_per_ready: 8 << 20,
        ..raft::Config::default()
    };
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    RawNode::new(&config, view, &logger).map_err(|source| Error::Raft { group, source })
}
