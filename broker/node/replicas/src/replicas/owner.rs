//! The shell of [`Replicas`]: looks up stored replicas, starts queue actors, passes metadata changes on to them, and
//! deletes the data of removed replicas.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use actix::Message;
use warren_cluster::GroupId;
use warren_cluster::group::shell::Io;
use warren_cluster::log::writer::Persisted;
use warren_directory::directory::{Directory, Inbound};
use warren_directory::mailbox::MailboxRef;
use warren_machines::metadata::{NodeIncarnation, Queue, View};
use warren_proto::node::{ReplicaStatus, node_message::Kind};

use super::metadata::Decision;
use super::{Effect, Event, Replicas, Stored};

/// Starts the actors of queues: on this node's threads, or in a simulation.
pub trait Start {
    /// Starts the actor. Its mailbox is passed to `register` first, because the log writer may acknowledge the actor's
    /// first write before this returns. If that acknowledgement were lost, a group with a single replica would wait
    /// forever.
    fn start(&mut self, queue: Arc<Queue>, register: impl FnOnce(MailboxRef<Inbound>));
}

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

/// The shell of [`Replicas`]: starts and notifies queue actors, and deletes the data of removed replicas.
pub struct Owner<S> {
    replicas: Replicas,
    starts: S,
    directory: Arc<Directory>,
    view: View,
    io: Io,
    retired: Arc<dyn Persisted>,
}

impl<S: Start> Owner<S> {
    /// Creates the owner for the incarnation `node_incarnation`. The caller must pass messages from `notices` to
    /// [`Owner::notice`].
    pub fn new(
        node_incarnation: NodeIncarnation,
        starts: S,
        directory: Arc<Directory>,
        view: View,
        io: Io,
        notices: MailboxRef<OwnerEvent>,
    ) -> Self {
        Self {
            replicas: Replicas::new(node_incarnation),
            starts,
            directory,
            view,
            io,
            retired: Arc::new(Retired(notices)),
        }
    }

    /// Read access to the core.
    pub fn replicas(&self) -> &Replicas {
        &self.replicas
    }

    /// Applies the metadata's decisions to this node's queue replicas. The catalog that contains these decisions must
    /// already be published.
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
                Decision::Placed(queue) | Decision::Configured(queue) if deleted.contains(&queue.group) => continue,
                Decision::Placed(queue) => Event::Placed { stored: self.stored(&queue), queue },
                Decision::Configured(queue) => {
                    if queue.is_ended() {
                        self.directory.queue_ended(queue.group);
                    }
                    Event::Configured(queue)
                }
                Decision::Deleted(group) => Event::Deleted(group),
                Decision::Joined => Event::Joined { stored: self.groups() },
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
        // The mailbox bound can be ignored: one message per metadata decision, and those depend on operators and nodes,
        // not on client traffic.
        match effect {
            Effect::Start(queue) => {
                let group = queue.group;
                let directory = &self.directory;
                self.starts.start(queue, |mailbox| directory.register(group, mailbox));
            }
            Effect::Place(queue) => self.directory.deliver_always(queue.group, Inbound::Placed(queue)),
            Effect::Configure(queue) => self.directory.deliver_always(queue.group, Inbound::Configured(queue)),
            Effect::Retire(group) => {
                if let Some(mailbox) = self.directory.replica_removed(group) {
                    mailbox.force_send(Inbound::Retire(self.retired.clone()));
                }
            }
            Effect::RetireStored(group) => {
                if let Err(error) = self.io.retire_stored(group, self.retired.clone()) {
                    tracing::warn!(group, %error, "the remaining state of a removed replica cannot be read");
                    return Some(Event::Retired(group));
                }
            }
            Effect::Delete(group) => {
                if let Some(mailbox) = self.directory.queue_gone(group) {
                    mailbox.force_send(Inbound::Stop { delete: true });
                }
            }
            Effect::DeleteStored(group) => {
                // Avoids a needless write: most deleted queues never had a replica on this node.
                if self.io.is_stored(group).unwrap_or(true) {
                    self.io.delete_stored(group);
                }
            }
            Effect::AnnounceAbandoned(queue) => {
                let others = queue.replicas().iter().filter(|other| **other != self.io.node);
                for other in others {
                    let group = queue.group;
                    self.directory.tell(*other, Kind::ReplicaStatus(ReplicaStatus { group, placement_epoch: 0 }));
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
        let state = self.io.stored(queue.group).ok().flatten()?;
        Some(Stored { placement_epoch: state.placement_epoch, recovery_epoch: state.recovery_epoch })
    }

    fn groups(&self) -> Vec<(GroupId, Option<Arc<Queue>>)> {
        let groups = self.io.stored_groups().unwrap_or_default();
        let queues = groups.into_iter().filter(|group| *group != warren_machines::metadata::GROUP);
        queues.map(|group| (group, self.view.queue_by_group(group))).collect()
    }
}
