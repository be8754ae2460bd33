//! Opens a replica, and starts raft-rs on its log.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use raft::RawNode;

use super::compaction::restore_machine;
use super::repair::{Repair, RepairExchange};
use super::storage::RaftLogStorage;
use super::{
    ELECTION_TIMEOUT_TICKS, Effect, Error, GroupCore, HeartbeatTimer, LEADER_IDLE_AFTER_TICKS,
    Options, Role, log_loss, staging,
};
use crate::log::{LogStore, ReplicaState, Write};
use crate::machine::Machine;
use crate::{GroupId, NodeId};

impl<M: Machine> GroupCore<M> {
    /// Opens the stored replica, or creates one with `members`, the group's initial voters. If
    /// those are unknown, `members` is empty and the replica learns them from its leader.
    ///
    /// The write of a new replica's first state goes into `out`, and must be performed before the
    /// effects of the first [`GroupCore::poll`].
    ///
    /// # Errors
    /// Fails if the store cannot be read or has lost committed entries, or if the machine cannot be
    /// restored from the snapshot. A damaged snapshot is no error: the replica repairs it.
    pub fn open(
        node: NodeId,
        group: GroupId,
        initial_voters: &[NodeId],
        store: Arc<dyn LogStore>,
        mut machine: M,
        options: Options,
        out: &mut Vec<Effect<M::Effect>>,
    ) -> Result<Self, Error> {
        let state = match store.replica_state(group)? {
            Some(state) if !state.removed => state,
            tombstone => {
                let state = match tombstone {
                    Some(tombstone) => {
                        state_after_tombstone(tombstone, node, initial_voters, &options)
                    }
                    None => initial_replica_state(node, initial_voters, &options),
                };
                out.push(Effect::synced_write(vec![Write::ReplicaState {
                    group,
                    state: state.clone(),
                }]));
                state
            }
        };

        let writes =
            abandoned_snapshot_removal_writes(&*store, group, &state, options.incarnation)?;
        if !writes.is_empty() {
            out.push(Effect::unsynced_write(writes));
        }

        let restored =
            match restore_machine(&*store, group, &state, &mut machine, &options.versions) {
                Ok(restored) => Some(restored),
                Err(Error::Log(error)) if error.group_that_can_repair().is_some() => {
                    tracing::warn!(
                        group = group.get(),
                        %error,
                        "the replica cannot read its snapshot, and repairs it"
                    );
                    None
                }
                Err(error) => return Err(error),
            };
        let lacks_machine = restored.is_none();
        let repair = Repair::needed_at_open(&state, lacks_machine);
        let applied = if lacks_machine {
            0
        } else {
            state.snapshot_index
        };
        let restored = restored.unwrap_or_default();

        let last_index = RaftLogStorage::find_last_index(&*store, group, &state)?;
        let freed_indexes = state.freed.clone();
        let view = RaftLogStorage::new(store, group, state, last_index, &options);
        let core = Self::new(node, group, view, applied, machine, options)?;
        Ok(Self {
            applied_time_ms: restored.stamp.timestamp_ms,
            format_version: restored.stamp.version,
            snapshot_bytes: restored.size_bytes,
            freed_indexes,
            repair,
            ..core
        })
    }

    /// Creates a follower without a leader, whose machine has applied the entries up to `applied`.
    pub(super) fn new(
        node: NodeId,
        group: GroupId,
        view: RaftLogStorage,
        applied_index: u64,
        machine: M,
        options: Options,
    ) -> Result<Self, Error> {
        let voters = view.state.voters.clone();
        let learners = view.state.learners.clone();
        let term_start = view.state.terms.last().map_or(0, |start| start.index);
        let appends_since_term_start = view.last_appended_index().saturating_sub(term_start);
        let raw_node = new_raw_node(node, group, view, applied_index, &options)?;
        let mut core = Self {
            group,
            node,
            voters: NodeId::from_numbers(&voters),
            learners: NodeId::from_numbers(&learners),
            last_conf_change_index: applied_index,
            durability_probe: None,
            was_removed_as_leader: false,
            must_announce_step_down: false,
            sick_disks: Default::default(),
            options,
            raw_node,
            machine,
            applied_index,
            applied_time_ms: 0,
            proposed_time_ms: 0,
            clock: None,
            format_version: 0,
            role: Role::Follower,
            reported_role: None,
            messages_awaiting_write: VecDeque::new(),
            writes_in_flight: VecDeque::new(),
            log_bytes_since_snapshot: 0,
            requested_reclaim: None,
            spare_entries: Default::default(),
            uncommitted_bytes: 0,
            appends_since_term_start,
            has_unstored_commit: false,
            snapshot_bytes: 0,
            unreachable_peers: Vec::new(),
            snapshots_in_flight: BTreeMap::new(),
            log_needed_after_index: 0,
            fully_replicated_index: 0,
            ticks_until_idle: LEADER_IDLE_AFTER_TICKS,
            heartbeat_timer: HeartbeatTimer::default(),
            last_index_at_tick: 0,
            read_index_rounds: Default::default(),
            leader_expiry_ticks: None,
            ticks_until_campaign: 0,
            failed_election_count: 0,
            random_state: random_seed(node, group),
            staged_snapshot: None,
            oversized_snapshot: None,
            machine_effects: Vec::new(),
            applying_index: None,
            fatal_error: None,
            freed_indexes: Vec::new(),
            may_remove_freed_entries: false,
            log_loss: log_loss::LogLossState::default(),
            must_store_forced_recovery: false,
            pending_read_error: None,
            last_device_error_index: 0,
            repair: None,
            repair_exchange: RepairExchange::default(),
        };
        core.discard_repair_answers();
        core.restart_election_timer();
        Ok(core)
    }

    /// Restarts raft-rs on a log that ends at `last_index`. As in a restart of the node, all of
    /// Raft's state that was not handed to the writer is forgotten.
    ///
    /// The state machine is kept, and must equal the stored snapshot. The log must not be read
    /// until the log writer has performed all submitted writes.
    pub(super) fn restart_raft(&mut self, last_index: u64) -> Result<(), Error> {
        let view = self.raw_node.store();
        assert_eq!(
            self.applied_index, view.state.snapshot_index,
            "raft-rs starts from the stored snapshot"
        );
        let view = RaftLogStorage::new(
            view.log_store().clone(),
            self.group,
            view.state.clone(),
            last_index,
            &self.options,
        );
        self.raw_node = new_raw_node(
            self.node,
            self.group,
            view,
            self.applied_index,
            &self.options,
        )?;

        self.messages_awaiting_write.clear();
        self.writes_in_flight.clear();
        self.reported_role = None;
        self.leader_expiry_ticks = None;
        self.requested_reclaim = None;
        self.last_conf_change_index = self.applied_index;
        self.restart_election_timer();
        Ok(())
    }
}

/// Returns the state of a new replica on a node that has no trace of the group.
fn initial_replica_state(
    node: NodeId,
    initial_voters: &[NodeId],
    options: &Options,
) -> ReplicaState {
    // A sole voter has no peer to catch up from, unless it learns of one during the bootstrap
    // delay.
    let may_have_peers = initial_voters != [node] || options.bootstrap_delay_ticks > 0;
    ReplicaState {
        voters: NodeId::to_numbers(initial_voters),
        may_have_lost_log: options.may_have_lost_log && may_have_peers,
        placement_epoch: options.placement_epoch,
        recovery_epoch: options.recovery_epoch,
        ..ReplicaState::default()
    }
}

/// Returns the state of a new replica on a node where an earlier replica has left a `tombstone`.
/// The new replica inherits the earlier one's term and vote, and the position up to which it had
/// acknowledged entries.
fn state_after_tombstone(
    tombstone: ReplicaState,
    node: NodeId,
    initial_voters: &[NodeId],
    options: &Options,
) -> ReplicaState {
    if tombstone.recovery_epoch < options.recovery_epoch {
        // The tombstone predates a forced recovery, which voids its restrictions on this replica's
        // votes. To be safe, the replica only votes once it has caught up.
        return ReplicaState {
            term: tombstone.term,
            vote: tombstone.vote,
            voters: NodeId::to_numbers(initial_voters),
            placement_epoch: options.placement_epoch,
            recovery_epoch: options.recovery_epoch,
            may_have_lost_log: initial_voters != [node],
            ..ReplicaState::default()
        };
    }

    // The initial voters may have left, so a replica with log loss must not bootstrap with them.
    let voters = if tombstone.may_have_lost_log {
        Vec::new()
    } else {
        initial_voters.to_vec()
    };
    ReplicaState {
        removed: false,
        voters: NodeId::to_numbers(&voters),
        placement_epoch: options.placement_epoch,
        ..tombstone
    }
}

/// Returns the writes that delete the snapshots that an earlier run of this node has received but
/// never installed.
///
/// Those of this `incarnation` must stay: a replica can be opened, or opened again after a panic,
/// while a snapshot for it arrives.
fn abandoned_snapshot_removal_writes(
    store: &dyn LogStore,
    group: GroupId,
    state: &ReplicaState,
    incarnation: u64,
) -> Result<Vec<Write>, Error> {
    let first_generation = staging::first_log_generation(incarnation);
    let mut writes = Vec::new();
    for log_generation in store.log_generations(group)? {
        if log_generation != state.generation && log_generation < first_generation {
            writes.push(Write::DropLogGeneration {
                group,
                log_generation,
            });
        }
    }
    Ok(writes)
}

/// The seed for the random delays before a replica's campaigns, which differs between nodes and
/// between groups.
fn random_seed(node: NodeId, group: GroupId) -> u64 {
    /// 2^64 divided by the golden ratio. Multiplying by it spreads small ids over all bits.
    const GOLDEN_RATIO_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

    // The state of xorshift must not be 0.
    (node.get() ^ group.get().rotate_left(32)).wrapping_mul(GOLDEN_RATIO_MULTIPLIER) | 1
}

/// Starts raft-rs on the log in `view`, whose entries up to `applied` are applied.
fn new_raw_node(
    node: NodeId,
    group: GroupId,
    view: RaftLogStorage,
    applied: u64,
    options: &Options,
) -> Result<RawNode<RaftLogStorage>, Error> {
    let config = raft::Config {
        id: node.get(),
        election_tick: ELECTION_TIMEOUT_TICKS,
        heartbeat_tick: 1,
        applied: applied.max(view.state.snapshot_index),
        max_size_per_msg: options.append_bytes_max,
        max_inflight_msgs: options.appends_in_flight_max,
        check_quorum: true,
        pre_vote: true,
        skip_bcast_commit: !options.broadcasts_commit_eagerly,
        max_committed_size_per_ready: 8 << 20,
        ..raft::Config::default()
    };
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    RawNode::new(&config, view, &logger).map_err(|source| Error::Raft { group, source })
}
