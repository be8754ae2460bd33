//! Removes a running node from the cluster at its own request (`reset`). Its vote may be needed to
//! agree on the removal.

use std::time::Duration;

use warren_api::Cause;
use warren_cluster::NodeId;
use warren_directory::directory::Inbound;
use warren_machines::metadata::{Catalog, Change, GROUP_ID};

use crate::cluster::members::{MOVE_TIMEOUT, POLL_INTERVAL};
use crate::cluster::nodes;
use crate::local::Question;
use crate::{Broker, Failure, Rows};

/// How often the metadata's leader is told that the node leaves. Without these reminders, the
/// leader would add the node to the Raft group again.
const REMINDER_INTERVAL: Duration = Duration::from_millis(500);

/// Moves the node's replicas to other nodes, removes it from the metadata's Raft group, then
/// from the cluster.
pub(crate) async fn remove_running_node(broker: &Broker, node: NodeId, name: &str) -> Rows {
    tracing::warn!(node = name, "a node leaves the cluster");
    broker
        .submit_rows(Change::DrainNode {
            node,
            draining: true,
        })
        .await?;
    let rows = nodes::move_away(broker, &broker.view.catalog(), node, name, true).await?;
    await_group_removal(broker, node).await?;
    let catalog: std::sync::Arc<Catalog> = broker.view.catalog();
    if let Some(known) = catalog.node(node) {
        broker
            .submit_rows(Change::NodeDown {
                process: known.process,
            })
            .await?;
        broker.submit_rows(Change::NodeForgotten { node }).await?;
    }
    Ok(rows)
}

/// Waits until the node is no longer in the metadata's Raft group.
async fn await_group_removal(broker: &Broker, node: NodeId) -> Result<(), Failure> {
    let until = tokio::time::Instant::now() + MOVE_TIMEOUT;
    let mut reminded = None;
    loop {
        let group = nodes::describe_group(broker)
            .await
            .ok_or_else(Failure::unavailable)?;
        if !group.voters.contains(&node) && !group.learners.contains(&node) {
            return Ok(());
        }
        let now = tokio::time::Instant::now();
        if now > until {
            let text = "the node still has a vote on the metadata: more of the others must run";
            return Err(Failure::new(Cause::Temporary, text));
        }
        if reminded.is_none_or(|at| now > at + REMINDER_INTERVAL) {
            reminded = Some(now);
            broker.ask_all(Question::Leaves { node }).await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Tells the local metadata replica that `node` leaves. If it is the leader, it removes `node`
/// from the group.
pub(crate) fn note_leaving(broker: &Broker, node: NodeId) {
    if let Some(metadata) = broker.directory.group_mailbox(GROUP_ID) {
        // Bypassing the mailbox's limit is safe: each reminder that the node leaves sends one
        // message.
        metadata.force_send(Inbound::NodeLeaving(node));
    }
}
