//! Changes of the metadata, and of queues through their leaders.

use serde_json::json;
use warren_api::{Cause, Request};
use warren_directory::one_shot::{NoReply, ask_queue};
use warren_machines::metadata::{Change, Kind, Queue, Refusal};
use warren_proto::NodeId;
use warren_proto::queue::{self, reply::Kind as Reply};
use warren_proto::record::Command;

use crate::cluster::listings;
use crate::cluster::members;
use crate::local::Replica;
use crate::queues::message_groups;
use crate::{Broker, Failure, Rows, author};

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

/// Until a migration's switch is committed, the messages here are copies that the switch relies
/// on.
pub fn check_moved(broker: &Broker, vhost: &str) -> Result<(), Failure> {
    if broker
        .view
        .catalog()
        .migration_stage(vhost)
        .is_switch_committed()
    {
        Ok(())
    } else {
        Err(Failure::invalid(
            Refusal::Migrating(vhost.into()).to_string(),
        ))
    }
}

pub(crate) async fn purge(
    broker: &Broker,
    vhost: &str,
    name: &str,
    message_group: Option<&str>,
) -> Rows {
    check_moved(broker, vhost)?;
    let queue = listings::queue(broker, vhost, name, Cause::Invalid)?;
    if queue.kind == Kind::Stream {
        let text = format!(
            "queue.purge not supported by stream queues {}",
            queue.resource()
        );
        return Err(Failure::refused(text));
    }
    if let Some(key) = message_group {
        return message_groups::purge_message_group(broker, &queue, key).await;
    }
    match ask_queue(broker.directory.clone(), queue.group, &Command::Purge)
        .await
        .map_err(unanswered)?
    {
        Reply::Purged(_) => Ok(Vec::new()),
        _ => Err(Failure::unavailable()),
    }
}

/// Whether no replica can report the queue's contents: all wait to be restored, or a majority
/// has crashed.
async fn has_no_usable_replica(broker: &Broker, queue: &Queue) -> bool {
    let replicas = listings::replicas_of(broker, vec![queue.group])
        .await
        .remove(&queue.group);
    let replicas = replicas.unwrap_or_default();
    let waits = |node: &NodeId| {
        replicas
            .iter()
            .any(|replica| replica.node == *node && waits_for_leader(replica))
    };
    let crashed = replicas
        .iter()
        .filter(|replica| replica.crash.is_some())
        .count();
    queue.replicas().iter().all(waits) || 2 * crashed > queue.replicas().len()
}

/// The row has the number of ready messages that were deleted with the queue.
pub(crate) async fn delete_queue(broker: &Broker, request: &Request) -> Rows {
    let (vhost, name) = (request.name("vhost"), request.name("queue"));
    let [if_unused, if_empty] = ["if_unused", "if_empty"].map(|flag| request.is_set(flag));
    let delete = queue::Delete {
        if_unused,
        if_empty,
        user: author().to_string(),
    };
    // Scripts expect a usage error for an unknown queue.
    let queue = members::hidden_named(broker, vhost, name)
        .map_or_else(|| listings::queue(broker, vhost, name, Cause::Usage), Ok)?;
    let catalog = broker.view.catalog();
    let is_left = |node: &NodeId| !catalog.is_node_removed(*node);
    let has_nobody = || queue.is_lost() || !queue.replicas().iter().any(is_left);
    let uncounted = || {
        Ok(vec![
            json!({"messages": "an unknown number of"}).to_string(),
        ])
    };
    let discard = async || {
        if if_empty || if_unused {
            let text = format!(
                "no replica of {} can tell whether it is empty or unused",
                queue.resource()
            );
            return Err(Failure::refused(text));
        }
        broker
            .submit_rows(Change::DiscardQueue { group: queue.group })
            .await?;
        uncounted()
    };
    if !queue.is_transient() && (has_nobody() || has_no_usable_replica(broker, &queue).await) {
        return discard().await;
    }
    if queue.is_hidden() {
        return Err(Failure::refused(format!(
            "'{name}' in vhost '{vhost}' can only be deleted once it is lost"
        )));
    }
    check_moved(broker, vhost)?;
    match ask_queue(
        broker.directory.clone(),
        queue.group,
        &Command::Delete(delete),
    )
    .await
    {
        Ok(Reply::Deleted(deleted)) => {
            broker
                .submit_rows(Change::DeleteQueue { group: queue.group })
                .await?;
            Ok(vec![json!({"messages": deleted.count}).to_string()])
        }
        Ok(Reply::DeleteRefused(refused)) => {
            let why = if refused.in_use {
                "in use"
            } else {
                "not empty"
            };
            Err(Failure::refused(format!(
                "queue '{name}' in vhost '{vhost}' {why}"
            )))
        }
        // The queue's leader reports the deletion to the metadata too, and that news can
        // overtake its reply.
        Err(_)
            if broker
                .view
                .catalog()
                .queue_by_group(queue.group)
                .is_none_or(|queue| queue.is_ended()) =>
        {
            broker
                .submit_rows(Change::DeleteQueue { group: queue.group })
                .await?;
            uncounted()
        }
        // The replicas crash one after the other, so the check above may have come too early.
        Err(NoReply::Crashed) => discard().await,
        _ => Err(Failure::unavailable()),
    }
}

/// Whether a replica cannot be elected until a leader has restored it: it may have lost its log, or
/// it is new and was never added to its group.
fn waits_for_leader(replica: &Replica) -> bool {
    (replica.may_have_lost_log && !replica.is_opening())
        || (replica.last_index == Some(0) && !replica.voters.contains(&replica.node))
}

#[cfg(test)]
mod tests {
    use warren_proto::{GroupId, NodeId};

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
