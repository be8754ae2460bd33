//! Opens a replica, and starts raft-rs on its log.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use raft::RawNode;

use super::compaction::restore;
use super::repair::{PeerQueries, Repair};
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
    /// The write of a new replica's first state goes into `out`, and must be performed before the
    /// effects of the first [`GroupCore::poll`].
    ///
    /// # Errors
    /// Fails if the store cannot be read or has lost committed entries, or if the machine cannot be
    /// restored from the snapshot. A damaged snapshot is no error: the replica repairs it.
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
            tombstone => {
                let state = match tombstone {
                    Some(tombstone) => state_after_tombstone(tombstone, node, members, &options),
                    None => first_state(node, members, &options),
                };
                out.push(Effect::synced_write(vec![Write::State {
                    group,
                    state: state.clone(),
                }]));
                state
            }
        };

        let writes = drop_abandoned_snapshots(&*store, group, &state, options.incarnation)?;
        if !writes.is_empty() {
            out.push(Effect::unsynced_write(writes));
        }

        let restored = match restore(&*store, group, &state, &mut machine, &options.versions) {
            Ok(restored) => Some(restored),
            Err(Error::Log(error)) if error.repairable_by().is_some() => {
                tracing::warn!(
                    group,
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

        let last_index = LogView::find_last_index(&*store, group, &state)?;
        let freed = state.freed.clone();
        let view = LogView::new(store, group, state, last_index, &options);
        let core = Self::new(node, group, view, applied, machine, options)?;
        Ok(Self {
            last_time_ms: restored.stamp.time_ms,
            version: restored.stamp.version,
            snapshot_bytes: restored.bytes,
            freed,
            repair,
            ..core
        })
    }

    /// Creates a follower without a leader, whose machine has applied the entries up to `applied`.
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
        let raw_node = new_raw_node(node, group, view, applied, &options)?;
        let mut core = Self {
            group,
            node,
            members,
            learners,
            last_change_index: applied,
            durability_probe: None,
            was_removed_as_leader: false,
            must_announce_step_down: false,
            sickness: Default::default(),
            options,
            raw_node,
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
            log_needed_after: 0,
            replicated_index: 0,
            active_ticks: ACTIVE_TICKS,
            heartbeats: Heartbeats::default(),
            last_index_at_tick: 0,
            confirmations: Default::default(),
            leader_expiry_ticks: None,
            election_in_ticks: 0,
            elections_without_result: 0,
            random_state: random_seed(node, group),
            staged_snapshot: None,
            oversized_snapshot: None,
            machine_effects: Vec::new(),
            applying: None,
            fatal_error: None,
            freed: Vec::new(),
            may_remove_freed: false,
            log_loss: log_loss::LogLoss::default(),
            must_store_recovery: false,
            damage: None,
            repair: None,
            peer_queries: PeerQueries::default(),
        };
        core.forget_answers();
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
        self.raw_node = new_raw_node(self.node, self.group, view, self.applied, &self.options)?;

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

/// Returns the state of a new replica on a node that has no trace of the group.
fn first_state(node: NodeId, members: &[NodeId], options: &Options) -> ReplicaState {
    // A sole voter has no peer to catch up from, unless it learns of one during the bootstrap
    // delay.
    let may_have_peers = members != [node] || options.bootstrap_after_ticks > 0;
    ReplicaState {
        voters: members.to_vec(),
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
    members: &[NodeId],
    options: &Options,
) -> ReplicaState {
    if tombstone.recovery_epoch < options.recovery_epoch {
        // The tombstone predates a forced recovery, which voids its restrictions on this replica's
        // votes. To be safe, the replica only votes once it has caught up.
        return ReplicaState {
            term: tombstone.term,
            vote: tombstone.vote,
            voters: members.to_vec(),
            placement_epoch: options.placement_epoch,
            recovery_epoch: options.recovery_epoch,
            may_have_lost_log: members != [node],
            ..ReplicaState::default()
        };
    }

    // The initial voters may have left, so a replica with log loss must not bootstrap with them.
    let voters = if tombstone.may_have_lost_log {
        Vec::new()
    } else {
        members.to_vec()
    };
    ReplicaState {
        removed: false,
        voters,
        placement_epoch: options.placement_epoch,
        ..tombstone
    }
}

/// Returns the writes that delete the snapshots that an earlier run of this node has received but
/// never installed.
///
/// Those of this `incarnation` must stay: a replica can be opened, or opened again after a panic,
/// while a snapshot for it arrives.
fn drop_abandoned_snapshots(
    store: &dyn LogStore,
    group: GroupId,
    state: &ReplicaState,
    incarnation: u64,
) -> Result<Vec<Write>, Error> {
    let first_generation = staging::first_generation(incarnation);
    let mut writes = Vec::new();
    for generation in store.generations(group)? {
        if generation != state.generation && generation < first_generation {
            writes.push(Write::DropGeneration { group, generation });
        }
    }
    Ok(writes)
}

/// The seed for the random delays before a replica's campaigns, which differs between nodes and
/// between groups.
fn random_seed(node: NodeId, group: GroupId) -> u64 {
    /// 2^64 divided by the golden ratio. Multiplying by it spreads small ids over all bits.
    const MIXER: u64 = 0x9e37_79b9_7f4a_7c15;

    // The state of xorshift must not be 0.
    (node ^ group.rotate_left(32)).wrapping_mul(MIXER) | 1
}

/// Starts raft-rs on the log in `view`, whose entries up to `applied` are applied.
fn new_raw_node(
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
