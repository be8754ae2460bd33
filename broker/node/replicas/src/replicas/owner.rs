//! The shell of [`Replicas`]: looks up stored replicas, starts queue actors, passes metadata
//! changes on to them, and deletes the data of removed replicas.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use actix::Message;
use warren_cluster::GroupId;
use warren_cluster::log::writer::Persisted;
use warren_directory::directory::Inbound;
use warren_directory::mailbox::MailboxRef;
use warren_machines::metadata::{NodeIncarnation, Queue};
use warren_proto::node::{ReplicaStatus, node_message::Kind};

use super::metadata::Decision;
use super::{Effect, Event, Leftover, Record, Replicas, Stored};
use crate::queue::environment::Environment;
use crate::queue::handle::Handle;

/// What other threads report about replicas.
#[derive(Clone, Debug, Message)]
#[rtype(result = "()")]
pub enum OwnerEvent {
    /// The data of a removed replica is deleted.
    Retired(GroupId),
}

/// Tells the owner when the log writer has deleted a removed replica's data.
struct Retired(MailboxRef<OwnerEvent>);

impl Persisted for Retired {
    fn persisted(&self, group: GroupId, _: u64) {
        // The mailbox bound can be ignored: one message per removed replica.
        self.0.force_send(OwnerEvent::Retired(group));
    }
}

/// The shell of [`Replicas`]: starts and notifies queue actors, and deletes the data of removed
/// replicas.
pub struct Owner {
    replicas: Replicas,
    environment: Arc<Environment>,
    retired: Arc<dyn Persisted>,
    /// Whether the configuration names entries of the metadata that are to be skipped.
    skips_entries: bool,
}

impl Owner {
    /// The caller must pass messages from `notices` to [`Owner::notice`]. `skipped_entries` are
    /// those of the metadata.
    pub fn new(
        environment: Arc<Environment>,
        notices: MailboxRef<OwnerEvent>,
        skipped_entries: &[u64],
    ) -> Self {
        let own = NodeIncarnation {
            node: environment.io.node,
            incarnation: environment.io.incarnation,
        };
        Self {
            replicas: Replicas::new(own),
            environment,
            retired: Arc::new(Retired(notices)),
            skips_entries: !skipped_entries.is_empty(),
        }
    }

    /// Read access to the core.
    pub fn replicas(&self) -> &Replicas {
        &self.replicas
    }

    /// Applies the metadata's decisions to this node's queue replicas. The catalog that contains
    /// these decisions must already be published.
    pub fn reconcile(&mut self, mut decisions: Vec<Decision>) {
        // After a snapshot, the deletions from before the joining are among the later decisions.
        decisions.sort_by_key(|decision| matches!(decision, Decision::Joined));
        let deleted = decisions.iter().filter_map(|decision| match decision {
            Decision::Deleted(group) => Some(*group),
            Decision::Placed(_) | Decision::Configured(_) | Decision::Joined => None,
        });
        let deleted: BTreeSet<GroupId> = deleted.collect();
        for decision in decisions {
            let event = match decision {
                // A queue that is declared and deleted in the same rollout never starts.
                Decision::Placed(queue) | Decision::Configured(queue)
                    if deleted.contains(&queue.group) =>
                {
                    continue;
                }
                Decision::Placed(queue) => {
                    let directory = &self.environment.directory;
                    // Until this node is up to date, it applies declarations again.
                    let is_new =
                        queue.placement_epoch() == 0 && self.replicas.state(queue.group).is_none();
                    if is_new
                        && directory.is_up_to_date()
                        && queue.first_leader() == Some(directory.node())
                    {
                        directory.statistics().queue_created(&queue);
                    }
                    Event::Placed {
                        stored: self.stored(&queue),
                        queue,
                    }
                }
                Decision::Configured(queue) => {
                    if queue.is_ended() {
                        self.environment.directory.queue_ended(queue.group);
                    }
                    Event::Configured(queue)
                }
                Decision::Deleted(group) => Event::Deleted(group),
                Decision::Joined => self.joined(),
            };
            self.handle(event);
        }
    }

    /// Handles a notice from another thread, such as the log writer's.
    pub fn notice(&mut self, notice: OwnerEvent) {
        match notice {
            OwnerEvent::Retired(group) => self.handle(Event::Retired(group)),
        }
    }

    fn handle(&mut self, event: Event) {
        let mut effects = Vec::new();
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            self.replicas.handle(event, &mut effects);
            for effect in effects.drain(..) {
                events.extend(self.perform(effect));
            }
        }
    }

    /// Performs an effect. Returns an event if one results immediately.
    fn perform(&mut self, effect: Effect) -> Option<Event> {
        // The mailbox bound can be ignored: one message per metadata decision, and those depend on
        // operators and nodes, not on client traffic.
        let Environment { directory, io, .. } = &*self.environment;
        match effect {
            Effect::Start(queue) if queue.is_transient() => {
                let group = queue.group;
                self.environment
                    .start
                    .transient(queue, &mut |mailbox| directory.register(group, mailbox));
            }
            Effect::Start(queue) => Handle::register(queue, &self.environment),
            Effect::Place(queue) => directory.deliver_always(queue.group, Inbound::Placed(queue)),
            Effect::Configure(queue) => {
                directory.deliver_always(queue.group, Inbound::Configured(queue))
            }
            Effect::Retire(group) => {
                if let Some(mailbox) = directory.replica_removed(group) {
                    mailbox.force_send(Inbound::Retire(self.retired.clone()));
                }
            }
            Effect::RetireStored(group) => {
                if let Err(error) = io.retire_stored(group, self.retired.clone()) {
                    tracing::warn!(group, %error, "the remaining state of a removed replica cannot be read");
                    return Some(Event::Retired(group));
                }
            }
            Effect::Delete(group) => {
                if let Some(mailbox) = directory.queue_gone(group) {
                    mailbox.force_send(Inbound::Stop { delete: true });
                }
            }
            Effect::DeleteStored(group) => {
                // Avoids a needless write: most deleted queues never had a replica on this node.
                if io.is_stored(group).unwrap_or(true) {
                    io.delete_stored(group);
                }
            }
            Effect::ReportUndeclared(group) => {
                let known = self.environment.metadata.view().queue_by_group(group);
                tracing::error!(
                    moved = known.map(|queue| queue.resource().to_string()),
                    id = group,
                    "this node stores a queue whose declaration or move is lost, and keeps its \
                     messages: see `warrenctl adopt_queue` in the guide on recovery"
                );
            }
            Effect::AnnounceAbandoned(queue) => {
                let others = queue.replicas().iter().filter(|other| **other != io.node);
                for other in others {
                    let group = queue.group;
                    directory.tell(
                        *other,
                        Kind::ReplicaStatus(ReplicaStatus {
                            group,
                            placement_epoch: 0,
                        }),
                    );
                }
            }
        }
        None
    }

    fn stored(&self, queue: &Queue) -> Option<Stored> {
        if queue.is_transient() {
            return None;
        }
        // A read error is ignored here. It is reported when the replica is opened.
        let state = self.environment.io.stored(queue.group).ok().flatten()?;
        Some(Stored {
            placement_epoch: state.placement_epoch,
            recovery_epoch: state.recovery_epoch,
        })
    }

    fn joined(&self) -> Event {
        let mut leftovers = Vec::new();
        for group in self.environment.io.stored_groups().unwrap_or_default() {
            if group != warren_machines::metadata::GROUP && self.replicas.state(group).is_none() {
                leftovers.push(self.leftover(group));
            }
        }
        Event::Joined {
            leftovers,
            has_skipped_entries: self.has_skipped_entries(),
        }
    }

    fn leftover(&self, group: GroupId) -> Leftover {
        let record = match self.environment.io.stored(group) {
            Ok(Some(state)) => Record::Replica {
                placement_epoch: state.placement_epoch,
                is_salvaged: state.is_salvaged,
            },
            Ok(None) => Record::Tombstone,
            Err(_) => Record::Unreadable,
        };
        Leftover {
            group,
            queue: self.environment.metadata.view().queue_by_group(group),
            record,
        }
    }

    /// Whether the metadata may lack entries. The store remembers lost ones after the configuration
    /// has stopped naming them.
    fn has_skipped_entries(&self) -> bool {
        match self.environment.io.stored(warren_machines::metadata::GROUP) {
            Ok(state) => self.skips_entries || state.is_some_and(|state| state.has_given_up),
            Err(_) => true,
        }
    }
}
