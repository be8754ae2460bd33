//! Removes a running node from the cluster at its own request (`reset`). Its vote may be needed to
//! agree on the removal.

use std::time::Duration;

use warren_api::Cause;
use warren_cluster::NodeId;
use warren_directory::directory::Inbound;
use warren_machines::metadata::{Catalog, Change, GROUP_ID};

use super::local::Question;
use super::members::{MOVE_TIMEOUT, POLL_INTERVAL};
use super::{Admin, Failure, Rows};

/// How often the metadata's leader is told that the node leaves. Without these reminders, the
/// leader would add the node to the Raft group again.
const REMINDER_INTERVAL: Duration = Duration::from_millis(500);

impl Admin {
    /// Moves the node's replicas to other nodes, removes it from the metadata's Raft group, then
    /// from the cluster.
    pub(super) async fn remove_running_node(&self, node: NodeId, name: &str) -> Rows {
        tracing::warn!(node = name, "a node leaves the cluster");
        self.submit(Change::DrainNode {
            node,
            draining: true,
        })
        .await?;
        let rows = self
            .move_away(&self.view.catalog(), node, name, true)
            .await?;
        self.await_group_removal(node).await?;
        let catalog: std::sync::Arc<Catalog> = self.view.catalog();
        if let Some(known) = catalog.node(node) {
            self.submit(Change::NodeDown {
                process: known.process,
            })
            .await?;
            self.submit(Change::NodeForgotten { node }).await?;
        }
        Ok(rows)
    }

    /// Waits until the node is no longer in the metadata's Raft group.
    async fn await_group_removal(&self, node: NodeId) -> Result<(), Failure> {
        let until = tokio::time::Instant::now() + MOVE_TIMEOUT;
        let mut reminded = None;
        loop {
            let group = self
                .describe_group()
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
                self.ask_all(Question::Leaves { node }).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Tells the local metadata replica that `node` leaves. If it is the leader, it removes `node`
    /// from the group.
    pub(super) fn note_leaving(&self, node: NodeId) {
        if let Some(metadata) = self.directory.group_mailbox(GROUP_ID) {
            // Bypassing the mailbox's limit is safe: each reminder that the node leaves sends one
            // message.
            metadata.force_send(Inbound::NodeLeaving(node));
        }
    }
}
