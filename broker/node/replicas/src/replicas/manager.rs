//! The shell of [`Replicas`]: looks up stored replicas, starts queue actors, passes metadata
//! changes on to them, and deletes the data of removed replicas.
//!
//! Only the [`ReplicaManager`] starts and ends this node's queue replicas. To *retire* a replica is
//! to end it and delete its messages, because it is no longer a member of its Raft group.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use actix::Message;
use warren_cluster::GroupId;
use warren_cluster::log::writer::PersistedListener;
use warren_directory::directory::Inbound;
use warren_directory::mailbox::MailboxRef;
use warren_machines::metadata::{NodeIncarnation, Queue};
use warren_proto::node::{ReplicaStatus, node_message::Kind};

use super::metadata::QueueDecision;
use super::{Effect, Event, LeftoverContent, LeftoverGroup, Replicas, StoredEpochs};
use crate::queue::environment::Environment;
use crate::queue::handle::ReplicaHandle;

/// What other threads report to the `ReplicaManager` of this node's queue replicas.
#[derive(Clone, Debug, Message)]
#[rtype(result = "()")]
pub enum ReplicaManagerEvent {
    /// The data of a removed replica is deleted.
    Retired(GroupId),
}

/// Sends `ReplicaManagerEvent::Retired` when the log writer has deleted a removed replica's data.
struct RetirementListener(MailboxRef<ReplicaManagerEvent>);

impl PersistedListener for RetirementListener {
    fn on_persisted(&self, group: GroupId, _: u64) {
        // The mailbox bound can be ignored: one message per removed replica.
        self.0.force_send(ReplicaManagerEvent::Retired(group));
    }
}

/// The shell of [`Replicas`]: starts and notifies queue actors, and deletes the data of removed
/// replicas.
pub struct ReplicaManager {
    replicas: Replicas,
    environment: Arc<Environment>,
    retirement_listener: Arc<dyn PersistedListener>,
    /// Whether the configuration names entries of the metadata that are to be skipped.
    is_configured_to_skip_entries: bool,
}

impl ReplicaManager {
    /// Creates the manager of this node's queue replicas, with no replicas yet. The caller must
    /// pass the messages that arrive in `notices` to [`ReplicaManager::on_notice`].
    /// `skipped_entries` are the entries of the metadata's log that an operator has ordered to
    /// skip.
    pub fn new(
        environment: Arc<Environment>,
        notices: MailboxRef<ReplicaManagerEvent>,
        skipped_entries: &[u64],
    ) -> Self {
        let process = NodeIncarnation {
            node: environment.io.node,
            incarnation: environment.io.incarnation,
        };
        Self {
            replicas: Replicas::new(process),
            environment,
            retirement_listener: Arc::new(RetirementListener(notices)),
            is_configured_to_skip_entries: !skipped_entries.is_empty(),
        }
    }

    /// Read access to the state of each queue replica on this node.
    pub fn replicas(&self) -> &Replicas {
        &self.replicas
    }

    /// Applies the metadata's decisions to this node's queue replicas. The catalog that contains
    /// these decisions must already be published.
    pub fn apply_decisions(&mut self, mut decisions: Vec<QueueDecision>) {
        // Handle `Joined` last. After a snapshot install, deletions that happened before this node
        // joined can come after `Joined` in the list.
        decisions.sort_by_key(|decision| matches!(decision, QueueDecision::Joined));
        let mut deleted_groups = BTreeSet::new();
        for decision in &decisions {
            if let QueueDecision::Deleted(group) = decision {
                deleted_groups.insert(*group);
            }
        }

        for decision in decisions {
            let event = match decision {
                // A queue that is declared and deleted within the same list of decisions never
                // starts.
                QueueDecision::Placed(queue) | QueueDecision::Configured(queue)
                    if deleted_groups.contains(&queue.group) =>
                {
                    continue;
                }
                QueueDecision::Placed(queue) => {
                    self.record_creation_if_new(&queue);
                    Event::Placed {
                        stored: self.stored_epochs(&queue),
                        queue,
                    }
                }
                QueueDecision::Configured(queue) => {
                    if queue.is_ended() {
                        self.environment.directory.notify_queue_deleted(queue.group);
                    }
                    Event::Configured(queue)
                }
                QueueDecision::Deleted(group) => Event::Deleted(group),
                QueueDecision::Joined => self.joined_event(),
            };
            self.handle(event);
        }
    }

    /// Counts the creation of `queue` in the statistics, if it is new and this node is its first
    /// leader.
    fn record_creation_if_new(&self, queue: &Queue) {
        let directory = &self.environment.directory;
        let is_new = queue.placement_epoch() == 0 && self.replicas.state(queue.group).is_none();
        // A node that is not up to date yet is replaying old declarations, which must not be
        // counted again.
        if is_new
            && directory.is_metadata_caught_up()
            && queue.initial_leader() == Some(directory.node())
        {
            directory.statistics().queue_created(queue);
        }
    }

    /// Handles a notice from another thread, such as the log writer's.
    pub fn on_notice(&mut self, notice: ReplicaManagerEvent) {
        match notice {
            ReplicaManagerEvent::Retired(group) => self.handle(Event::Retired(group)),
        }
    }

    /// Passes `event` to `Replicas`, and carries out the effects that it returns. If an effect
    /// causes a further event, that event is handled in the same way.
    fn handle(&mut self, event: Event) {
        let mut effects = Vec::new();
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            self.replicas.handle(event, &mut effects);
            for effect in effects.drain(..) {
                if let Some(follow_up) = self.perform_effect(effect) {
                    events.push_back(follow_up);
                }
            }
        }
    }

    /// Carries out one effect of `Replicas`, such as starting a queue's actor. Returns an event if
    /// one results immediately.
    fn perform_effect(&mut self, effect: Effect) -> Option<Event> {
        // The mailbox bound can be ignored: one message per metadata decision, and those depend on
        // operators and nodes, not on client traffic.
        let Environment { directory, io, .. } = &*self.environment;
        match effect {
            Effect::Start(queue) if queue.is_transient() => {
                let group = queue.group;
                self.environment
                    .actor_starter
                    .start_transient(queue, &mut |mailbox| {
                        directory.register_actor(group, mailbox)
                    });
            }
            Effect::Start(queue) => ReplicaHandle::register(queue, &self.environment),
            Effect::Place(queue) => {
                directory.force_send_to_group(queue.group, Inbound::PlacementChanged(queue))
            }
            Effect::Configure(queue) => {
                directory.force_send_to_group(queue.group, Inbound::SettingsChanged(queue));
            }
            Effect::Retire(group) => {
                if let Some(mailbox) = directory.unregister_replica(group) {
                    mailbox.force_send(Inbound::Retire(self.retirement_listener.clone()));
                }
            }
            Effect::RetireStored(group) => {
                if let Err(error) =
                    io.retire_stored_replica(group, self.retirement_listener.clone())
                {
                    tracing::warn!(
                        group = group.get(),
                        %error,
                        "the remaining state of a removed replica cannot be read"
                    );
                    return Some(Event::Retired(group));
                }
            }
            Effect::Delete(group) => {
                if let Some(mailbox) = directory.unregister_deleted_queue(group) {
                    mailbox.force_send(Inbound::Stop { delete: true });
                }
            }
            Effect::DeleteStored(group) => {
                // Avoids a needless write: most deleted queues never had a replica on this node.
                if io.is_stored(group).unwrap_or(true) {
                    io.delete_stored_group(group);
                }
            }
            Effect::ReportUndeclaredReplica(group) => {
                let known = self.environment.metadata.view().queue_by_group(group);
                tracing::error!(
                    moved = known.map(|queue| queue.resource().to_string()),
                    id = group.get(),
                    "this node stores a queue whose declaration or move is lost, and keeps its \
                     messages: see `warrenctl adopt_queue` in the guide on recovery"
                );
            }
            Effect::AnnounceAbandonedReplica(queue) => self.announce_abandoned_replica(&queue),
        }
        None
    }

    /// Tells the other replicas of `queue` that a forced recovery has abandoned this node's
    /// replica. A status with placement epoch 0 means that.
    fn announce_abandoned_replica(&self, queue: &Queue) {
        for &node in queue.replicas() {
            if node == self.environment.io.node {
                continue;
            }
            let status = ReplicaStatus {
                group: queue.group.get(),
                placement_epoch: 0,
            };
            self.environment
                .directory
                .send_node_message(node, Kind::ReplicaStatus(status));
        }
    }

    /// The epochs of the queue's replica in this node's store; `None` if the store has none.
    fn stored_epochs(&self, queue: &Queue) -> Option<StoredEpochs> {
        if queue.is_transient() {
            return None;
        }
        // A read error is ignored here. It is reported when the replica is opened.
        let state = self
            .environment
            .io
            .stored_replica_state(queue.group)
            .ok()
            .flatten()?;
        Some(StoredEpochs {
            placement_epoch: state.placement_epoch,
            recovery_epoch: state.recovery_epoch,
        })
    }

    /// Builds [`Event::Joined`]. It lists the queues' groups that are in the store, but for which
    /// `Replicas` has no state.
    fn joined_event(&self) -> Event {
        let mut leftovers = Vec::new();
        for group in self.environment.io.stored_groups().unwrap_or_default() {
            if group != warren_machines::metadata::GROUP_ID && self.replicas.state(group).is_none()
            {
                leftovers.push(self.look_up_leftover(group));
            }
        }
        Event::Joined {
            leftovers,
            has_skipped_entries: self.has_skipped_entries(),
        }
    }

    /// Looks up what the store and the metadata have of `group`.
    fn look_up_leftover(&self, group: GroupId) -> LeftoverGroup {
        let content = match self.environment.io.stored_replica_state(group) {
            Ok(Some(state)) => LeftoverContent::Replica {
                placement_epoch: state.placement_epoch,
                is_salvaged: state.is_salvaged,
            },
            Ok(None) => LeftoverContent::Tombstone,
            Err(_) => LeftoverContent::Unreadable,
        };
        LeftoverGroup {
            group,
            queue: self.environment.metadata.view().queue_by_group(group),
            content,
        }
    }

    /// Whether the metadata's log may lack entries: the configuration lists entries to skip, or the
    /// store records that entries were skipped or lost earlier, or the store cannot be read.
    fn has_skipped_entries(&self) -> bool {
        match self
            .environment
            .io
            .stored_replica_state(warren_machines::metadata::GROUP_ID)
        {
            Ok(state) => {
                self.is_configured_to_skip_entries || state.is_some_and(|state| state.has_given_up)
            }
            Err(_) => true,
        }
    }
}
