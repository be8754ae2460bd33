//! Calls that add nodes to the cluster and remove them from it.

use std::sync::Arc;

use tokio::sync::oneshot;
use warren_api::{Cause, JoinedRow, MemberRow, Request};
use warren_cluster::NodeId;
use warren_config::Address;
use warren_directory::directory::{Inbound, Replica};
use warren_machines::metadata::{Catalog, Change, GROUP_ID, Queue, Refusal, recovery_epoch_of};
use warren_model::name::node_id_from_name;

use crate::cluster::checks;
use crate::cluster::leaving;
use crate::cluster::listings;
use crate::cluster::members;
use crate::cluster::members::{MOVE_TIMEOUT, Move, Polling, leader_of, move_rows};
use crate::{Broker, Failure, Rows, cluster::shrink, json};

/// How long to wait for a node to be marked as down. A node that was just killed is still marked
/// alive.
const END_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

/// Adds a new node to the cluster, or readmits a member that has lost its data.
pub(crate) async fn admit_node(broker: &Broker, request: &Request) -> Rows {
    let (name, address): (String, String) = (request.parse("name")?, request.parse("address")?);
    let mut data_dir_id = request.parse("data_dir_id")?;
    let refused = |text: String| Err(Failure::invalid(text));
    let node = node_id_from_name(&name);
    // Ids come from clocks. If one of them was wrong, a new data directory can have a lower id
    // than a forgotten one.
    if let Some((_, forgotten)) = broker
        .view
        .catalog()
        .removed_nodes()
        .find(|(other, _)| *other == node)
        && data_dir_id < forgotten.until
        && request.is_set("takes_other_id")
    {
        // The id must also differ from that of a directory with which the node has come back
        // and run since.
        let latest = broker
            .view
            .catalog()
            .node(node)
            .map_or(0, |known| known.process.incarnation);
        data_dir_id = forgotten.until.max(latest).saturating_add(1);
    }
    let is_rejoining = broker.view.catalog().is_rejoining(node, &name, data_dir_id);
    let group = describe_group(broker)
        .await
        .ok_or_else(Failure::unavailable)?;
    // A two-node cluster cannot commit anything without its other voter. So that voter is
    // readmitted without a commit. This is safe, because removing it in the meantime would have
    // needed a commit too.
    let is_needed = is_rejoining && group.is_pair && group.voters.contains(&node);
    if !is_needed && !broker.directory.is_metadata_caught_up() {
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
    let names = broker.nodes();
    if let Some(known) = names.get(&node).filter(|known| **known != name) {
        return refused(format!(
            "the name {name} has the id of node '{known}': choose another one"
        ));
    }
    let catalog = broker.view.catalog();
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
        let text = "a forced recovery is in progress, and the cluster's members are not known yet";
        return Err(Failure::new(Cause::Temporary, text));
    }
    if broker.running_ids().contains(&node) {
        let text = format!("node '{name}' is part of the cluster already, and runs");
        return Err(Failure::new(Cause::Temporary, text));
    }
    let is_there =
        |known: &std::sync::Arc<warren_machines::metadata::Node>| known.address == address;
    // Commit the join even for a returning member: this node's catalog may be stale, and only
    // the commit shows whether the member was removed meanwhile.
    if !is_needed || !catalog.node(node).is_some_and(is_there) {
        broker
            .submit_rows(Change::JoinNode {
                node,
                name: name.clone(),
                address,
                data_dir_id,
            })
            .await?;
    }
    let catalog = broker.view.catalog();
    let known = catalog.node(node).ok_or_else(Failure::unavailable)?;
    let group = describe_group(broker)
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
pub(crate) async fn describe_group(broker: &Broker) -> Option<Replica> {
    let (answer_tx, answer) = oneshot::channel();
    broker
        .directory
        .group_mailbox(GROUP_ID)?
        .force_send(Inbound::Describe {
            in_detail: false,
            answer: answer_tx,
        });
    answer.await.ok()
}

/// Permanently removes a node, which must be down unless it `leaves` by itself. Its replicas
/// are moved away first.
pub(crate) async fn forget(broker: &Broker, name: &str, leaves: bool) -> Rows {
    let refused = |text: String| Err(Failure::new(Cause::Failed, text));
    let catalog = broker.view.catalog();
    let missing = "The node selected is not in the cluster.";
    let found = checks::find_node(broker, name).map_err(|_| Failure::refused(missing))?;
    let name = found.name.as_str();
    let Some((node, _)) = catalog.nodes().find(|(_, known)| known.name == name) else {
        return Err(Failure::refused(missing));
    };
    if leaves {
        return leaving::remove_running_node(broker, node, name).await;
    }
    if broker.running_ids().contains(&node) {
        return refused(format!(
            "Warren on node {name} must be stopped before it can be removed"
        ));
    }
    let group = describe_group(broker).await;
    if group.is_some_and(|group| group.is_pair && group.voters.contains(&node)) {
        // On this error, the command-line tool asks the stopped node to leave by itself.
        let text = format!(
            "a cluster of two can only agree on something with both nodes: start {name}, or \
             stop it with stop_app. If it is lost, stop this node and call \
             recover_lost_majority"
        );
        return Err(Failure::new(Cause::Temporary, text));
    }
    await_end(broker, node, name).await?;
    let rows = move_away(broker, &catalog, node, name, false).await?;
    broker.submit_rows(Change::NodeForgotten { node }).await?;
    tracing::warn!(node = name, "the node was removed from the cluster");
    let polling = Polling::within(MOVE_TIMEOUT);
    while describe_group(broker)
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
async fn await_end(broker: &Broker, node: NodeId, name: &str) -> Result<(), Failure> {
    let polling = Polling::within(END_TIMEOUT);
    while broker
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
pub(crate) async fn move_away(
    broker: &Broker,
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
    let replicas =
        listings::replicas_of(broker, there.iter().map(|queue| queue.group).collect()).await;
    // Also check that a majority is reachable: an idle leader does not notice that it has lost
    // its quorum.
    let leads = |queue: &&Arc<Queue>| {
        let known = replicas.get(&queue.group).map_or(&[][..], Vec::as_slice);
        leader_of(known)
            .is_some_and(|leader| shrink::reaches_majority(&leader.voters, &broker.running_ids()))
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
    let (usable, mut planned) = (usable_nodes(broker, catalog), catalog.clone());
    let moves = Vec::from_iter(
        there
            .iter()
            .map(|queue| replace_replica(&planned, queue, node, &usable).count_in(&mut planned)),
    );
    let placed = members::place_all(broker, moves, true).await;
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
pub(crate) fn usable_nodes(broker: &Broker, catalog: &Catalog) -> Vec<NodeId> {
    let is_usable = |node: &NodeId| {
        catalog
            .node(*node)
            .is_some_and(|known| known.live && !known.draining)
    };
    broker.running_ids().into_iter().filter(is_usable).collect()
}

/// Forces the recovery of a queue from the local replica alone, after a permanent quorum loss.
pub(crate) async fn force_shrink(broker: &Broker, vhost: &str, name: &str) -> Rows {
    let queue = members::hidden_named(broker, vhost, name)
        .map_or_else(|| listings::queue(broker, vhost, name, Cause::Invalid), Ok)?;
    let own = broker.directory.node();
    let text = |why: &str| format!("queue '{name}' in vhost '{vhost}': {why}");
    let running = broker.running_ids();
    let replicas = listings::replicas_of(broker, vec![queue.group])
        .await
        .remove(&queue.group);
    let replicas = replicas.unwrap_or_default();
    shrink::check(own, queue.replicas(), &running, &replicas).map_err(|refusal| {
        let why = match refusal {
            shrink::Refusal::HeldElsewhere(node) => {
                format!(
                    "node {} has a more recent replica: run the command there",
                    broker.name_of(node)
                )
            }
            other => other.to_string(),
        };
        Failure::new(refusal.cause(), text(&why))
    })?;
    tracing::warn!(queue = %queue.resource(), "an operator forces the queue to shrink to the replica on this node");
    let group = queue.group;
    broker
        .submit_rows(Change::ForceQueueRecovery {
            group,
            survivors: vec![own],
            known_epoch: replicas
                .iter()
                .find(|replica| replica.node == own)
                .map_or(0, |here| here.recovery_epoch),
        })
        .await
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
