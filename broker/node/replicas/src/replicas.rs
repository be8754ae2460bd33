//! Manages this node's replicas: the metadata replica, and the replicas of the queues that are
//! placed on this node.
//!
//! ```text
//! metadata's log ─▶ MetadataReplica ── what should be ─▶ Replicas ── starts, moves, retires, deletes ─▶ queues' actors
//!                   (metadata.rs)                        (this file)                                       │
//!                                                            ▲                                             │
//!                                                            └──────────── what has become of them ────────┘
//! ```
//!
//! Nothing else starts or ends a replica. Whether one that is running has an actor or is dormant is
//! up to its handle (`queue/handle.rs`) and the sweep (`replicas/sweep.rs`). The metadata hold the
//! desired state, [`Replicas`] reconciles this node with it, and the actors are registered in the
//! [`directory`](warren_directory::directory). There is one exception: after a panic, a transient
//! queue's actor stops itself and asks the metadata to delete the queue, because there is no log to
//! rebuild it from.
//!
//! To *retire* a replica is to end it because it is no longer a member of its Raft group, and to
//! delete its messages. A *placement* is the metadata's decision which nodes have a queue's
//! replicas; each such decision has a number, its *placement epoch*. An *incarnation* is one
//! lifetime of a node's process.
//!
//! Each group is in exactly one [`State`] on this node, or it is gone:
//!
//! ```text
//!                    placed here                     placed elsewhere, or abandoned by a forced recovery
//!          gone ───────────────────▶ Running ──────────────────────────────────────────▶ Retiring
//!           ▲                          │ queue deleted                                      │ its data is deleted
//!           ├──────── Deleting ◀───────┘                                                    │
//!           └───────────────────────────────────────────────────────────────────────────────┤
//!                                    Running ◀──────────────────────────────────────────────┘ placed here again
//! ```
//!
//! A replica that is not in the store is [`State::Waiting`] instead of running until this
//! incarnation has joined its cluster.
//!
//! This module is not involved in elections, which are up to the Raft group, or in membership
//! changes during a move, which are up to the group's leader (`queue/placement.rs`).
//!
//! This file is the pure part: events in, effects out, no actor, no clock, no disk.
//! `replicas/manager.rs` performs the effects, `replicas/actor.rs` is the actor around it all.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_cluster::GroupId;
use warren_machines::metadata::{NodeIncarnation, Placement, Queue};

pub mod actor;
pub mod exchange;
pub mod manager;
pub mod metadata;
pub mod orphans;
pub mod sweep;

#[cfg(test)]
mod tests;

/// The state of a queue's Raft group on this node. A group of which this node has nothing has no
/// state.
#[derive(Clone, Debug)]
pub enum State {
    /// The replica waits to start until this incarnation has joined its cluster, because the store
    /// has no such replica and the metadata may be outdated. An earlier incarnation may have
    /// deleted the replica together with its queue. If the replica started again empty, it could
    /// form a majority with another replica that has missed the deletion.
    ///
    /// Because of this wait, a node that bootstraps the cluster has no replica until it first
    /// joins. So its new replicas need not assume that they have lost an earlier log.
    Waiting(Arc<Queue>),
    /// The replica was started. It may be dormant, that is, idle and without an actor.
    Running {
        /// The number of the placement decision that put the replica on this node. A restarted node
        /// replays earlier placements too, and those must not remove the replica.
        placement_epoch: u64,
    },
    /// The replica was removed from its group, and its data is being deleted. No other replica of
    /// the group may start here before that is done.
    Retiring {
        /// What to do once the data is deleted.
        after_retirement: AfterRetirement,
    },
    /// The queue was deleted, and its data is being deleted. When this incarnation joins its
    /// cluster, it deletes leftover groups from the store, and skips the groups in this state. The
    /// state is not used after the node has joined.
    Deleting,
}

/// What follows once a removed replica's data is deleted.
#[derive(Clone, Debug)]
pub enum AfterRetirement {
    /// The queue is no longer placed on this node: no new replica starts here.
    Nothing,
    /// The queue was placed here again: a new replica starts.
    Start(Arc<Queue>),
    /// The queue was deleted: also delete the Raft state that a retired replica leaves for a later
    /// one.
    Delete,
}

/// The epochs that this node's store records for a replica that has not been removed from its
/// group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoredEpochs {
    /// The number of the latest placement decision that the replica knew.
    pub placement_epoch: u64,
    /// The latest forced recovery that the replica knew.
    pub recovery_epoch: u64,
}

/// A Raft group that an earlier process of this node has left in the store, and that the current
/// process has not started.
#[derive(Clone, Debug)]
pub struct LeftoverGroup {
    /// The group's id.
    pub group: GroupId,
    /// The group's queue according to the metadata; `None` if the metadata have no such queue.
    pub queue: Option<Arc<Queue>>,
    /// What the store has of the group.
    pub content: LeftoverContent,
}

/// What the store has of a [`LeftoverGroup`].
#[derive(Clone, Copy, Debug)]
pub enum LeftoverContent {
    /// A replica, which may have messages.
    Replica {
        /// The latest placement epoch that the replica knew.
        placement_epoch: u64,
        /// Whether the replica was copied from a store that has lost writes, and has not caught up
        /// since.
        is_salvaged: bool,
    },
    /// The small record that remains of a replica after its removal from the group. It has no
    /// messages.
    Tombstone,
    /// The replica's state cannot be read.
    Unreadable,
}

impl LeftoverGroup {
    /// Whether a lost entry of the metadata's log may have declared this leftover's queue, or moved
    /// the queue to this node. The stored replica may then have the only copy of the queue's
    /// messages.
    ///
    /// A *salvaged* replica is one that was copied from a damaged store. It is kept even if no
    /// entry is known to be lost, because a loss of the last entries on all nodes leaves no trace
    /// in the log. Its queue may in fact have been deleted, but an operator can still delete a kept
    /// replica, while nobody can bring back a deleted one.
    fn may_stem_from_lost_entry(&self, has_skipped_entries: bool) -> bool {
        match self.content {
            LeftoverContent::Replica {
                placement_epoch,
                is_salvaged,
            } => {
                let metadata_know_placement = self
                    .queue
                    .as_ref()
                    .is_some_and(|queue| placement_epoch <= queue.placement_epoch());
                !metadata_know_placement && (is_salvaged || has_skipped_entries)
            }
            LeftoverContent::Tombstone => false,
            LeftoverContent::Unreadable => true,
        }
    }
}

/// An input to [`Replicas`]: a metadata change, or the completed deletion of a replica's data.
#[derive(Clone, Debug)]
pub enum Event {
    /// A queue's placement according to the metadata. The queue may be new, and the placement may
    /// be unchanged.
    Placed {
        /// The queue's metadata, including its placement.
        queue: Arc<Queue>,
        /// The state of the queue's replica in this node's store, if there is one.
        stored: Option<StoredEpochs>,
    },
    /// The queue's settings have changed.
    Configured(Arc<Queue>),
    /// The queue was deleted.
    Deleted(GroupId),
    /// This incarnation has joined its cluster and applied all earlier metadata changes.
    Joined {
        /// The groups in the store for which this incarnation has no [`State`].
        leftovers: Vec<LeftoverGroup>,
        /// Whether entries of the metadata's log are known to have been skipped or lost.
        has_skipped_entries: bool,
    },
    /// The data of a removed replica is deleted.
    Retired(GroupId),
}

/// What [`Replicas`] asks its shell (`replicas/manager.rs`) to do for a Raft group. The shell
/// carries out the effects in the order in which they are returned.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Start the actor of the queue.
    Start(Arc<Queue>),
    /// Send the queue's placement to its actor.
    Place(Arc<Queue>),
    /// Send the queue's settings to its actor.
    Configure(Arc<Queue>),
    /// Tell the replica to end and to delete its data, because it is no longer a member of its
    /// group. [`Event::Retired`] must follow.
    Retire(GroupId),
    /// Delete the data of a removed replica that has no actor. [`Event::Retired`] must follow.
    RetireStored(GroupId),
    /// The queue was deleted: tell its sessions, and have its actor, if there is one, delete all
    /// data.
    Delete(GroupId),
    /// Delete everything that the store holds of a group without an actor.
    DeleteStored(GroupId),
    /// Tell the operator about a stored replica that is kept although the metadata do not know of
    /// it.
    ReportUndeclaredReplica(GroupId),
    /// A forced recovery abandoned this node's replica. Tell the queue's other replicas, so that
    /// their leader checks again which of the queue's sessions still exist: the abandoned replica
    /// may have been the only one to learn that some sessions ended.
    AnnounceAbandonedReplica(Arc<Queue>),
}

/// The core that decides when this node starts, moves, retires and deletes its queue replicas.
#[derive(Debug)]
pub struct Replicas {
    node_incarnation: NodeIncarnation,
    groups: BTreeMap<GroupId, State>,
    has_joined: bool,
}

impl Replicas {
    /// The state at startup, without any replicas.
    pub fn new(node_incarnation: NodeIncarnation) -> Self {
        Self {
            node_incarnation,
            groups: BTreeMap::new(),
            has_joined: false,
        }
    }

    /// The state of `group` on this node; `None` if this node neither runs a replica of it, nor is
    /// about to start or delete one.
    pub fn state(&self, group: GroupId) -> Option<&State> {
        self.groups.get(&group)
    }

    /// Handles an event and appends its effects to `out`.
    pub fn handle(&mut self, event: Event, out: &mut Vec<Effect>) {
        match event {
            Event::Placed { queue, stored } => self.on_placed(queue, stored, out),
            Event::Configured(queue) => self.on_configured(queue, out),
            Event::Deleted(group) => self.on_deleted(group, out),
            Event::Joined {
                leftovers,
                has_skipped_entries,
            } => self.on_joined(leftovers, has_skipped_entries, out),
            Event::Retired(group) => self.on_retired(group, out),
        }
    }

    /// Starts, keeps or retires this node's replica of `queue`, according to its placement.
    /// `stored` describes the replica in the store, if there is one.
    fn on_placed(
        &mut self,
        queue: Arc<Queue>,
        stored: Option<StoredEpochs>,
        out: &mut Vec<Effect>,
    ) {
        let is_abandoned = self.is_abandoned(&queue, stored);
        if is_abandoned {
            out.push(Effect::AnnounceAbandonedReplica(queue.clone()));
        }
        if !self.is_placed_here(&queue) {
            self.on_placed_elsewhere(&queue, out);
            return;
        }

        let group = queue.group;
        match self.groups.get_mut(&group) {
            // A later placement must not revive an abandoned replica, so a new one replaces it.
            None if is_abandoned => {
                let after_retirement = AfterRetirement::Start(queue);
                self.groups
                    .insert(group, State::Retiring { after_retirement });
                out.push(Effect::RetireStored(group));
            }
            None => self.start_or_await_join(queue, stored, out),
            Some(State::Waiting(waiting_queue)) => *waiting_queue = queue,
            Some(state @ State::Running { .. }) if is_abandoned => {
                let after_retirement = AfterRetirement::Start(queue);
                *state = State::Retiring { after_retirement };
                out.push(Effect::Retire(group));
            }
            Some(State::Running { .. }) => {
                if !queue.is_transient() {
                    out.push(Effect::Place(queue));
                }
            }
            Some(State::Retiring { after_retirement }) => {
                *after_retirement = AfterRetirement::Start(queue)
            }
            // Group ids are never reused, so a placement of a deleted queue can be ignored.
            Some(State::Deleting) => {}
        }
    }

    /// Retires this node's replica of `queue`, or cancels its start, because the queue's placement
    /// does not include this node.
    fn on_placed_elsewhere(&mut self, queue: &Queue, out: &mut Vec<Effect>) {
        let group = queue.group;
        match self.groups.get_mut(&group) {
            Some(State::Waiting(_)) => {
                self.groups.remove(&group);
            }
            // A replayed placement removed the replica, but a later one, not applied yet, added it
            // again.
            Some(State::Running { placement_epoch })
                if queue.placement_epoch() < *placement_epoch => {}
            Some(state @ State::Running { .. }) => {
                let after_retirement = AfterRetirement::Nothing;
                *state = State::Retiring { after_retirement };
                out.push(Effect::Retire(group));
            }
            Some(State::Retiring { after_retirement }) => {
                *after_retirement = AfterRetirement::Nothing
            }
            Some(State::Deleting) | None => {}
        }
    }

    /// Passes a queue's new settings to its running replica, or keeps them for one that has yet to
    /// start.
    fn on_configured(&mut self, queue: Arc<Queue>, out: &mut Vec<Effect>) {
        match self.groups.get_mut(&queue.group) {
            Some(State::Running { .. }) => out.push(Effect::Configure(queue)),
            Some(State::Waiting(waiting_queue)) => *waiting_queue = queue,
            Some(State::Retiring {
                after_retirement: AfterRetirement::Start(next_queue),
            }) => *next_queue = queue,
            Some(State::Retiring { .. } | State::Deleting) | None => {}
        }
    }

    /// Handles the completed deletion of a removed replica's data: starts a new replica, or deletes
    /// the rest of the group's state, if that had to wait for the deletion.
    fn on_retired(&mut self, group: GroupId, out: &mut Vec<Effect>) {
        let Some(State::Retiring { after_retirement }) = self.groups.remove(&group) else {
            return;
        };
        match after_retirement {
            AfterRetirement::Nothing => {}
            AfterRetirement::Start(queue) => self.start_or_await_join(queue, None, out),
            AfterRetirement::Delete => out.push(Effect::DeleteStored(group)),
        }
    }

    /// Whether this node should have a replica of `queue`. A transient queue is placed on one
    /// incarnation of a node, so it does not survive a restart.
    fn is_placed_here(&self, queue: &Queue) -> bool {
        match &queue.placement {
            Placement::Replicated { replicas, .. } => {
                replicas.contains(&self.node_incarnation.node) && !queue.is_lost()
            }
            Placement::Transient { home } => *home == self.node_incarnation,
        }
    }

    /// Whether a forced recovery of `queue` went on without this node, so that the replica in this
    /// node's store is from an earlier recovery epoch and must not be used.
    fn is_abandoned(&self, queue: &Queue, stored: Option<StoredEpochs>) -> bool {
        let has_survived = queue.recovery_epoch() == 0
            || queue.initial_voters().contains(&self.node_incarnation.node);
        !has_survived && stored.is_some_and(|stored| stored.recovery_epoch < queue.recovery_epoch())
    }

    /// Starts this node's replica of `queue`. If the store has no such replica, the start is put
    /// off until this process has joined its cluster.
    fn start_or_await_join(
        &mut self,
        queue: Arc<Queue>,
        stored: Option<StoredEpochs>,
        out: &mut Vec<Effect>,
    ) {
        if stored.is_none() && !self.has_joined {
            tracing::debug!("a new replica waits until this node has joined");
            self.groups.insert(queue.group, State::Waiting(queue));
            return;
        }
        // The stored replica may stem from a later placement than the one that is being replayed.
        let placement_epoch =
            stored.map_or_else(|| queue.placement_epoch(), |stored| stored.placement_epoch);
        let before = self
            .groups
            .insert(queue.group, State::Running { placement_epoch });
        assert!(
            before.is_none(),
            "a node has one replica of a group at a time"
        );
        out.push(Effect::Start(queue));
    }

    /// Deletes all that this node has of a deleted queue. If the queue's replica is already being
    /// removed from its group, what that removal leaves in the store is deleted afterwards.
    fn on_deleted(&mut self, group: GroupId, out: &mut Vec<Effect>) {
        out.push(Effect::Delete(group));
        match self.groups.remove(&group) {
            Some(State::Running { .. } | State::Deleting) => {
                if !self.has_joined {
                    self.groups.insert(group, State::Deleting);
                }
            }
            Some(State::Retiring { .. }) => {
                let after_retirement = AfterRetirement::Delete;
                self.groups
                    .insert(group, State::Retiring { after_retirement });
            }
            Some(State::Waiting(_)) | None => {
                out.push(Effect::DeleteStored(group));
                if !self.has_joined {
                    self.groups.insert(group, State::Deleting);
                }
            }
        }
    }

    /// Cleans up what earlier incarnations have left in the store, and starts the waiting replicas,
    /// now that the metadata are up to date.
    fn on_joined(
        &mut self,
        leftovers: Vec<LeftoverGroup>,
        has_skipped_entries: bool,
        out: &mut Vec<Effect>,
    ) {
        self.has_joined = true;
        for leftover in leftovers {
            let group = leftover.group;
            if self.groups.contains_key(&group) {
                continue;
            }
            if leftover.may_stem_from_lost_entry(has_skipped_entries) {
                out.push(Effect::ReportUndeclaredReplica(group));
                continue;
            }
            match leftover.queue {
                // The queue was deleted while this node was away.
                None => out.push(Effect::DeleteStored(group)),
                Some(queue) if queue.replicas().contains(&self.node_incarnation.node) => {}
                // The replica was moved to another node while this one was away.
                Some(_) => {
                    let after_retirement = AfterRetirement::Nothing;
                    self.groups
                        .insert(group, State::Retiring { after_retirement });
                    out.push(Effect::RetireStored(group));
                }
            }
        }

        // Start the replicas that waited for this node to join, and drop the states of deleted
        // groups.
        for (group, state) in std::mem::take(&mut self.groups) {
            match state {
                State::Waiting(queue) => self.start_or_await_join(queue, None, out),
                State::Deleting => {}
                State::Running { .. } | State::Retiring { .. } => {
                    self.groups.insert(group, state);
                }
            }
        }
    }
}
