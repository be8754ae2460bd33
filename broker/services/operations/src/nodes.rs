//! Calls that add nodes to the cluster and remove them from it.

use std::sync::Arc;

use tokio::sync::oneshot;
use warren_api::{Cause, JoinedRow, MemberRow, Request};
use warren_cluster::NodeId;
use warren_config::Address;
use warren_directory::directory::{Inbound, Replica};
use warren_machines::metadata::{Catalog, Change, GROUP_ID, Queue, Refusal, recovery_epoch_of};
use warren_model::name::node_id_from_name;

use super::members::{MOVE_TIMEOUT, Move, Polling, leader_of, move_rows};
use super::{Admin, Failure, Rows, json, shrink};

/// How long to wait for a node to be marked as down. A node that was just killed is still marked
/// alive.
const END_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

impl Admin {
    /// Adds a new node to the cluster, or readmits a member that has lost its data.
    pub(super) async fn admit_node(&self, request: &Request) -> Rows {
        let (name, address): (String, String) = (request.parse("name")?, request.parse("address")?);
        let mut data_dir_id = request.parse("data_dir_id")?;
        let refused = |text: String| Err(Failure::invalid(text));
        let node = node_id_from_name(&name);
        // Ids come from clocks. If one of them was wrong, a new data directory can have a lower id
        // than a forgotten one.
        if let Some((_, forgotten)) = self
            .view
            .catalog()
            .removed_nodes()
            .find(|(other, _)| *other == node)
            && data_dir_id < forgotten.until
            && request.is_set("takes_other_id")
        {
            // The id must also differ from that of a directory with which the node has come back
            // and run since.
            let latest = self
                .view
                .catalog()
                .node(node)
                .map_or(0, |known| known.process.incarnation);
            data_dir_id = forgotten.until.max(latest).saturating_add(1);
        }
        let is_rejoining = self.view.catalog().is_rejoining(node, &name, data_dir_id);
        let group = self
            .describe_group()
            .await
            .ok_or_else(Failure::unavailable)?;
        // A two-node cluster cannot commit anything without its other voter. So that voter is
        // readmitted without a commit. This is safe, because removing it in the meantime would have
        // needed a commit too.
        let is_needed = is_rejoining && group.is_pair && group.voters.contains(&node);
        if !is_needed && !self.directory.is_metadata_caught_up() {
            return Err(Failure::new(
                Cause::Temporary,
                "the node is waiting for its cluster",
            ));
        }
        if address
            .parse::<Address>()
            .map_or(true, |address| address.is_unspecified())
        {
            return refused(format!(
                "{address} is not an address that other nodes can reach"
            ));
        }
        let names = self.nodes();
        if let Some(known) = names.get(&node).filter(|known| **known != name) {
            return refused(format!(
                "the name {name} has the id of node '{known}': choose another one"
            ));
        }
        let catalog = self.view.catalog();
        let (supported, agreed) = (request.parse("version")?, catalog.format_version());
        if supported < agreed {
            return refused(
                Refusal::NodeTooOld {
                    node: name,
                    supported,
                    agreed,
                }
                .to_string(),
            );
        }
        for (_, known) in catalog.nodes() {
            if known
                .address
                .parse::<Address>()
                .is_ok_and(|address| address.is_unspecified())
            {
                return refused(format!(
                    "node '{}' has no advertised address: name it in its cluster.seeds, and start \
                     it again",
                    known.name
                ));
            }
        }
        let known: Vec<String> = names.into_values().collect();
        if let Some(seed) = request
            .names("seeds")
            .iter()
            .find(|seed| **seed != name && !known.contains(seed))
        {
            let known = known.join(", ");
            return refused(format!(
                "cluster.seeds names '{seed}', which is not part of the cluster of {known}"
            ));
        }
        if group.recovery_epoch > recovery_epoch_of(catalog.cluster_id()) {
            let text =
                "a forced recovery is in progress, and the cluster's members are not known yet";
            return Err(Failure::new(Cause::Temporary, text));
        }
        if self.running_ids().contains(&node) {
            let text = format!("node '{name}' is part of the cluster already, and runs");
            return Err(Failure::new(Cause::Temporary, text));
        }
        let is_there =
            |known: &std::sync::Arc<warren_machines::metadata::Node>| known.address == address;
        // Commit the join even for a returning member: this node's catalog may be stale, and only
        // the commit shows whether the member was removed meanwhile.
        if !is_needed || !catalog.node(node).is_some_and(is_there) {
            self.submit(Change::JoinNode {
                node,
                name: name.clone(),
                address,
                data_dir_id,
            })
            .await?;
        }
        let catalog = self.view.catalog();
        let known = catalog.node(node).ok_or_else(Failure::unavailable)?;
        let group = self
            .describe_group()
            .await
            .ok_or_else(Failure::unavailable)?;
        tracing::info!(node = name, data_dir_id, "a node joins the cluster");
        Ok(vec![json(&JoinedRow {
            cluster_id: catalog.cluster_id().to_owned(),
            placement_epoch: if known.data_dir_id == data_dir_id && known.joined > 0 {
                known.joined
            } else {
                u64::MAX
            },
            recovery_epoch: group.recovery_epoch,
            members: MemberRow::all(&catalog),
            data_dir_id,
        })])
    }

    /// Describes the local metadata replica.
    pub(super) async fn describe_group(&self) -> Option<Replica> {
        let (answer_tx, answer) = oneshot::channel();
        self.directory
            .group_mailbox(GROUP_ID)?
            .force_send(Inbound::Describe {
                in_detail: false,
                answer: answer_tx,
            });
        answer.await.ok()
    }

    /// Permanently removes a node, which must be down unless it `leaves` by itself. Its replicas
    /// are moved away first.
    pub(super) async fn forget(&self, name: &str, leaves: bool) -> Rows {
        let refused = |text: String| Err(Failure::new(Cause::Failed, text));
        let catalog = self.view.catalog();
        let missing = "The node selected is not in the cluster.";
        let found = self
            .find_node(name)
            .map_err(|_| Failure::refused(missing))?;
        let name = found.name.as_str();
        let Some((node, _)) = catalog.nodes().find(|(_, known)| known.name == name) else {
            return Err(Failure::refused(missing));
        };
        if leaves {
            return self.remove_running_node(node, name).await;
        }
        if self.running_ids().contains(&node) {
            return refused(format!(
                "Warren on node {name} must be stopped before it can be removed"
            ));
        }
        let group = self.describe_group().await;
        if group.is_some_and(|group| group.is_pair && group.voters.contains(&node)) {
            // On this error, the command-line tool asks the stopped node to leave by itself.
            let text = format!(
                "a cluster of two can only agree on something with both nodes: start {name}, or \
                 stop it with stop_app. If it is lost, stop this node and call \
                 recover_lost_majority"
            );
            return Err(Failure::new(Cause::Temporary, text));
        }
        self.await_end(node, name).await?;
        let rows = self.move_away(&catalog, node, name, false).await?;
        self.submit(Change::NodeForgotten { node }).await?;
        tracing::warn!(node = name, "the node was removed from the cluster");
        let polling = Polling::within(MOVE_TIMEOUT);
        while self
            .describe_group()
            .await
            .is_some_and(|group| group.voters.contains(&node))
        {
            let text = "the node is forgotten, and votes on the metadata until more of the others can be reached";
            polling.pause(text).await?;
        }
        Ok(rows)
    }

    /// Waits until the node is marked as down in the metadata. Other nodes may still reach a node
    /// that this one cannot.
    async fn await_end(&self, node: NodeId, name: &str) -> Result<(), Failure> {
        let polling = Polling::within(END_TIMEOUT);
        while self
            .view
            .catalog()
            .node(node)
            .is_some_and(|known| known.live)
        {
            let text = format!(
                "node {name} is still marked alive: stop it, or wait until it has been unreachable \
                 for a minute"
            );
            polling.pause(&text).await?;
        }
        Ok(())
    }

    /// Moves all replicas off `node`. Fails if any of them cannot be moved.
    pub(super) async fn move_away(
        &self,
        catalog: &Catalog,
        node: NodeId,
        name: &str,
        runs: bool,
    ) -> Rows {
        let there: Vec<Arc<Queue>> = catalog
            .all_queues()
            .filter(|queue| queue.replicas().contains(&node))
            .cloned()
            .collect();
        let named = |queue: &&Arc<Queue>| {
            let ended = if queue.is_ended() {
                " (deleted, see list_ended_queues)"
            } else {
                ""
            };
            format!("'{}' in vhost '{}'{ended}", queue.name, queue.vhost)
        };
        let list = |queues: &[&Arc<Queue>]| {
            let some: Vec<String> = queues.iter().take(20).map(named).collect();
            some.join(", ")
        };
        let only: Vec<&Arc<Queue>> = there
            .iter()
            .filter(|queue| queue.replicas() == [node])
            .collect();
        if !only.is_empty() && !runs {
            let text = format!(
                "{} queue(s) have their only replica on node {name}; start it, or delete them: {}",
                only.len(),
                list(&only)
            );
            return Err(Failure::new(Cause::Failed, text));
        }
        let replicas = self
            .replicas_of(there.iter().map(|queue| queue.group).collect())
            .await;
        // Also check that a majority is reachable: an idle leader does not notice that it has lost
        // its quorum.
        let leads = |queue: &&Arc<Queue>| {
            let known = replicas.get(&queue.group).map_or(&[][..], Vec::as_slice);
            leader_of(known)
                .is_some_and(|leader| shrink::reaches_majority(&leader.voters, &self.running_ids()))
        };
        let stuck: Vec<&Arc<Queue>> = there.iter().filter(|queue| !leads(queue)).collect();
        if !stuck.is_empty() {
            let text = format!(
                "{} queue(s) have no majority of their replicas and cannot leave node {name}; \
                 start it, or have them go on with what is left \
                 (force_shrink_member_to_current_member), or delete them: {}",
                stuck.len(),
                list(&stuck)
            );
            return Err(Failure::new(Cause::Failed, text));
        }
        let (usable, mut planned) = (self.usable_nodes(catalog), catalog.clone());
        let moves =
            Vec::from_iter(there.iter().map(|queue| {
                replace_replica(&planned, queue, node, &usable).count_in(&mut planned)
            }));
        let placed = self.place_all(moves, true).await;
        if let Some((Move { queue, .. }, Some(failure))) =
            placed.iter().rfind(|(_, failure)| failure.is_some())
        {
            let text = format!(
                "the node is not forgotten yet; call again. Queue {}: {}",
                named(&queue),
                failure.text
            );
            return Err(Failure::new(failure.kind, text));
        }
        Ok(move_rows(&placed, false))
    }

    /// The nodes that may get new replicas: they run, and do not drain.
    pub(super) fn usable_nodes(&self, catalog: &Catalog) -> Vec<NodeId> {
        let is_usable = |node: &NodeId| {
            catalog
                .node(*node)
                .is_some_and(|known| known.live && !known.draining)
        };
        self.running_ids().into_iter().filter(is_usable).collect()
    }

    /// Forces the recovery of a queue from the local replica alone, after a permanent quorum loss.
    pub(super) async fn force_shrink(&self, vhost: &str, name: &str) -> Rows {
        let queue = self
            .hidden_named(vhost, name)
            .map_or_else(|| self.queue(vhost, name, Cause::Invalid), Ok)?;
        let own = self.directory.node();
        let text = |why: &str| format!("queue '{name}' in vhost '{vhost}': {why}");
        let running = self.running_ids();
        let replicas = self
            .replicas_of(vec![queue.group])
            .await
            .remove(&queue.group);
        let replicas = replicas.unwrap_or_default();
        shrink::check(own, queue.replicas(), &running, &replicas).map_err(|refusal| {
            let why = match refusal {
                shrink::Refusal::HeldElsewhere(node) => {
                    format!(
                        "node {} has a more recent replica: run the command there",
                        self.name_of(node)
                    )
                }
                other => other.to_string(),
            };
            Failure::new(refusal.cause(), text(&why))
        })?;
        tracing::warn!(queue = %queue.resource(), "an operator forces the queue to shrink to the replica on this node");
        let group = queue.group;
        self.submit(Change::ForceQueueRecovery {
            group,
            survivors: vec![own],
            known_epoch: replicas
                .iter()
                .find(|replica| replica.node == own)
                .map_or(0, |here| here.recovery_epoch),
        })
        .await
    }
}

/// The queue's placement without `node`. One of the `usable` nodes replaces it, if the queue's
/// zones and its wish allow that.
fn replace_replica(catalog: &Catalog, queue: &Arc<Queue>, node: NodeId, usable: &[NodeId]) -> Move {
    let others = Vec::from_iter(
        queue
            .target_replicas()
            .iter()
            .copied()
            .filter(|other| *other != node),
    );
    // The only replica has to go somewhere.
    let excluded = if others.is_empty() {
        vec![node]
    } else {
        [&queue.placement_constraints().excluded[..], &[node]].concat()
    };
    Move::to(
        catalog,
        queue,
        catalog.grow_replicas(&excluded, others, queue.target_replicas().len(), usable),
    )
}
