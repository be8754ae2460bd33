//! Purges and deletes queues.
//!
//! The HTTP API does that in a session of the user, as a client would. The command line asks the
//! queue's leader directly, and can also remove a queue that has no usable replica.

use schemars::{JsonSchema, SchemaGenerator};
use serde::{Deserialize, Serialize};
use warren_api::call::FromRows;
use warren_api::caller::author;
use warren_api::{
    Access, Answer, Caller, Cause, Details, Document, Effect, Failure, Handlers, Operation, Reply,
    ReplyShape, Scope,
};
use warren_directory::directory::Replica;
use warren_directory::one_shot::{NoReply, ask_queue};
use warren_machines::metadata::{Change, Kind, Queue, Refusal};
use warren_proto::NodeId;
use warren_proto::queue::Delete;
use warren_proto::queue::reply::Kind as QueueReply;
use warren_proto::record::Command;
use warren_session::session;

use super::status::crashed_count;
use super::{existing_queue, message_groups};
use crate::cluster::lookup;
use crate::cluster::replicas::replicas_of_group;
use crate::{Broker, user_sessions};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<PurgeQueue>(broker);
    handlers.add::<PurgeQueueAsUser>(broker);
    handlers.add::<DeleteQueue>(broker);
    handlers.add::<DeleteQueueAsUser>(broker);
}

/// A reply without a body. It tells the audit trail how many messages were removed, if that is
/// known.
#[derive(Clone, Copy, Debug)]
pub struct MessagesRemoved(pub(super) Option<u64>);

impl Reply for MessagesRemoved {
    fn shape(_: &mut SchemaGenerator) -> ReplyShape {
        ReplyShape::Done
    }

    fn messages_removed(&self) -> Option<u64> {
        self.0
    }

    fn into_answer(self) -> Answer {
        Answer::Done
    }
}

/// The cluster port does not tell the number.
impl FromRows for MessagesRemoved {
    fn from_rows(_: &[String]) -> Result<Self, Failure> {
        Ok(Self(None))
    }
}

/// Removes the ready messages of a queue, or of one of its message groups.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PurgeQueue {
    pub vhost: String,
    pub queue: String,
    /// The key of the only message group to purge. An empty key means the messages without one.
    pub message_group: Option<String>,
}

impl Operation for PurgeQueue {
    const NAME: &str = "purge_queue";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = MessagesRemoved;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        // A key is a part of messages, so the audit trail must not show it.
        let mut details = Details::new().with("queue", &self.queue);
        if self.message_group.is_some() {
            details = details.with("only", "one message group");
        }
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<MessagesRemoved, Failure> {
        check_moved(broker, &self.vhost)?;
        let queue = existing_queue(broker, &self.vhost, &self.queue)?;
        if queue.kind == Kind::Stream {
            let queue = queue.resource();
            let text = format!("queue.purge not supported by stream queues {queue}");
            return Err(Failure::refused(text));
        }
        if let Some(key) = &self.message_group {
            return message_groups::purge(broker, &queue, key).await;
        }

        let reply = ask_queue(broker.directory.clone(), queue.group, &Command::Purge).await;
        match reply.map_err(unanswered)? {
            QueueReply::Purged(purged) => Ok(MessagesRemoved(purged.count)),
            _ => Err(Failure::unavailable()),
        }
    }
}

/// Removes the ready messages of a queue, with the permissions of the user.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PurgeQueueAsUser {
    pub vhost: String,
    pub queue: String,
}

impl Operation for PurgeQueueAsUser {
    const NAME: &str = "purge_queue_as_user";
    const ACCESS: Access = Access::Management;
    type Reply = MessagesRemoved;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("queue", &self.queue))
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<MessagesRemoved, Failure> {
        let request = session::Request::Purge(&self.queue);
        remove_in_session(broker, caller, &self.vhost, request).await
    }
}

/// Deletes a queue, with the permissions of the user.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DeleteQueueAsUser {
    pub vhost: String,
    pub queue: String,
    /// Deletes the queue only if it has no ready messages.
    #[serde(default)]
    pub if_empty: bool,
    /// Deletes the queue only if it has no consumers.
    #[serde(default)]
    pub if_unused: bool,
}

impl Operation for DeleteQueueAsUser {
    const NAME: &str = "delete_queue_as_user";
    const ACCESS: Access = Access::Management;
    type Reply = MessagesRemoved;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("queue", &self.queue))
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<MessagesRemoved, Failure> {
        let delete = Delete {
            if_unused: self.if_unused,
            if_empty: self.if_empty,
            ..Delete::default()
        };
        let request = session::Request::DeleteQueue(&self.queue, delete);
        remove_in_session(broker, caller, &self.vhost, request).await
    }
}

/// Executes a purge or a deletion in a session of the caller's user.
async fn remove_in_session(
    broker: &Broker,
    caller: &Caller,
    vhost: &str,
    request: session::Request<'_>,
) -> Result<MessagesRemoved, Failure> {
    let count = match user_sessions::ask(broker, caller, vhost, request).await? {
        session::Answer::Purged(count) => count,
        session::Answer::Deleted(deleted) => deleted.removed,
        _ => None,
    };
    Ok(MessagesRemoved(count))
}

/// Deletes a queue, even one that has no usable replica.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DeleteQueue {
    pub vhost: String,
    pub queue: String,
    /// Deletes the queue only if it has no ready messages.
    #[serde(default)]
    pub if_empty: bool,
    /// Deletes the queue only if it has no consumers.
    #[serde(default)]
    pub if_unused: bool,
    /// Has no effect, because no queue is protected from deletion.
    #[serde(default)]
    pub force: bool,
}

/// The outcome of a queue's deletion.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DeletedQueue {
    /// The number of ready messages that were deleted with the queue.
    pub messages: DeletedCount,
    /// Only for the audit trail: the number of all its messages, if that is known.
    #[serde(skip)]
    messages_removed: Option<u64>,
}

/// A number of messages, or the words that stand for it in the tool's sentence.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum DeletedCount {
    Known(u64),
    Unknown(String),
}

impl Default for DeletedCount {
    fn default() -> Self {
        Self::Unknown("an unknown number of".to_owned())
    }
}

impl Document for DeletedQueue {
    fn messages_removed(&self) -> Option<u64> {
        self.messages_removed
    }
}

impl Operation for DeleteQueue {
    const NAME: &str = "delete_queue";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = DeletedQueue;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("queue", &self.queue))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<DeletedQueue, Failure> {
        let queue = match lookup::hidden_named(broker, &self.vhost, &self.queue) {
            Some(hidden) => hidden,
            // Scripts expect a usage error for an unknown queue.
            None => lookup::queue(broker, &self.vhost, &self.queue, Cause::Usage)?,
        };
        if !queue.is_transient() && has_no_usable_replica(broker, &queue).await {
            return self.discard(broker, &queue).await;
        }
        if queue.is_hidden() {
            return Err(Failure::refused(format!(
                "'{}' in vhost '{}' can only be deleted once it is lost",
                self.queue, self.vhost
            )));
        }

        check_moved(broker, &self.vhost)?;
        self.delete_through_leader(broker, &queue).await
    }
}

impl DeleteQueue {
    async fn delete_through_leader(
        &self,
        broker: &Broker,
        queue: &Queue,
    ) -> Result<DeletedQueue, Failure> {
        let command = Command::Delete(Delete {
            if_unused: self.if_unused,
            if_empty: self.if_empty,
            user: author().to_string(),
        });
        let deleted = match ask_queue(broker.directory.clone(), queue.group, &command).await {
            Ok(QueueReply::Deleted(deleted)) => DeletedQueue {
                messages: DeletedCount::Known(deleted.count),
                messages_removed: deleted.removed,
            },
            Ok(QueueReply::DeleteRefused(refused)) => {
                let reason = if refused.in_use {
                    "in use"
                } else {
                    "not empty"
                };
                let text = format!("queue '{}' in vhost '{}' {reason}", self.queue, self.vhost);
                return Err(Failure::refused(text));
            }
            // The queue's leader reports the deletion to the metadata too, and that news can
            // overtake its reply.
            Err(_) if is_deleted(broker, queue) => DeletedQueue::default(),
            // The replicas crash one after the other, so they may have looked usable a moment ago.
            Err(NoReply::Crashed) => return self.discard(broker, queue).await,
            _ => return Err(Failure::unavailable()),
        };

        let change = Change::DeleteQueue { group: queue.group };
        broker.submit(change).await?;
        Ok(deleted)
    }

    /// Removes the queue from the metadata without asking its replicas.
    async fn discard(&self, broker: &Broker, queue: &Queue) -> Result<DeletedQueue, Failure> {
        if self.if_empty || self.if_unused {
            let queue = queue.resource();
            let text = format!("no replica of {queue} can tell whether it is empty or unused");
            return Err(Failure::refused(text));
        }

        let change = Change::DiscardQueue { group: queue.group };
        broker.submit(change).await?;
        Ok(DeletedQueue::default())
    }
}

/// What an operator is told about a queue that has not replied.
pub(crate) fn unanswered(cause: NoReply) -> Failure {
    match cause {
        NoReply::Deleted => Failure::invalid("the queue was deleted meanwhile"),
        NoReply::Crashed => Failure::new(
            Cause::Unavailable,
            "the queue has crashed: resume it, or delete it",
        ),
        NoReply::Unavailable => Failure::unavailable(),
    }
}

/// Checks that messages may be removed from the virtual host's queues.
///
/// # Errors
///
/// Fails until a migration's switch is committed: the messages here are copies that the switch
/// relies on.
pub fn check_moved(broker: &Broker, vhost: &str) -> Result<(), Failure> {
    let catalog = broker.catalog();
    if catalog.migration_stage(vhost).is_switch_committed() {
        return Ok(());
    }
    let refusal = Refusal::Migrating(vhost.into());
    Err(Failure::invalid(refusal.to_string()))
}

/// Whether the metadata know by now that the queue is deleted.
fn is_deleted(broker: &Broker, queue: &Queue) -> bool {
    let current = broker.view.queue_by_group(queue.group);
    current.is_none_or(|current| current.is_ended())
}

/// Whether no replica can report the queue's contents: all are lost with their nodes, all wait to
/// be restored, or a majority has crashed.
async fn has_no_usable_replica(broker: &Broker, queue: &Queue) -> bool {
    let catalog = broker.catalog();
    let placed = queue.replicas();
    if queue.is_lost() || placed.iter().all(|node| catalog.is_node_removed(*node)) {
        return true;
    }

    let replicas = replicas_of_group(broker, queue.group).await;
    let is_waiting = |node: &NodeId| {
        replicas
            .iter()
            .any(|replica| replica.node == *node && waits_for_leader(replica))
    };
    placed.iter().all(is_waiting) || 2 * crashed_count(&replicas) > placed.len()
}

/// Whether a replica cannot be elected until a leader has restored it: it may have lost its log, or
/// it is new and was never added to its group.
fn waits_for_leader(replica: &Replica) -> bool {
    (replica.may_have_lost_log && !replica.is_opening())
        || (replica.last_index == Some(0) && !replica.voters.contains(&replica.node))
}

#[cfg(test)]
mod tests {
    use warren_proto::GroupId;

    use super::*;

    #[test]
    fn a_replica_that_was_never_added_to_its_group_waits_for_a_leader() {
        let replica = |node, last_index| Replica {
            node,
            last_index,
            voters: vec![NodeId(1)],
            ..Replica::default()
        };
        assert!(waits_for_leader(&Replica {
            may_have_lost_log: true,
            ..replica(NodeId(1), Some(0))
        }));
        assert!(waits_for_leader(&replica(NodeId(2), Some(0))));
        assert!(
            !waits_for_leader(&replica(NodeId(1), Some(0))),
            "a voter of a new group"
        );
        assert!(
            !waits_for_leader(&replica(NodeId(2), Some(7))),
            "it has entries"
        );
        assert!(
            !waits_for_leader(&replica(NodeId(2), None)),
            "its log is unknown"
        );
        assert!(
            !waits_for_leader(&Replica::opening(GroupId(9), NodeId(2))),
            "it may be intact"
        );
    }
}
