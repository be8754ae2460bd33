//! A node that has run alone, and whose configuration now lists other nodes.
//!
//! A package starts its node before the operator has written the list, so each host of a new
//! cluster has a cluster of its own at first.
//!
//! ```text
//! the node is unused:  it deletes its store, and goes on like a new node with that list
//! otherwise:           it stays alone and serves its clients; its log says how to join
//! ```
//!
//! A node is *unused* if it holds no message, and has only the definitions that its configuration
//! gave it. Whatever cannot be read counts as used.

use warren_cluster::offline::OfflineStore;
use warren_config::Config;
use warren_directory::reset;
use warren_host::data_dir::{self, CLUSTER_SIZE_FILE, INITIAL_DEFINITIONS_FILE, REPLACED_LOGS_DIR};
use warren_machines::metadata::{GROUP_ID, MetadataMachine, Queue, QueuePurpose};
use warren_model::name::node_id_from_name;
use warren_operations::Broker;
use warren_operations::definitions::initial;
use warren_replicas::queue::declared_config;

use super::data::open_offline_store;
use crate::protocols;

/// Deletes the node's data if it has run alone, is unused, and its configuration lists other nodes.
///
/// Call this before the cluster port opens: after that, another node could join this one.
pub(super) fn reset_if_unused_and_listed(config: &Config) -> anyhow::Result<()> {
    let dir = &config.node.data_dir;
    // These files spare the nodes of a cluster a second opening of their stores.
    let may_be_unused = config.cluster.seeds.len() > 1
        && dir.join(INITIAL_DEFINITIONS_FILE).exists()
        && data_dir::load_number(&dir.join(CLUSTER_SIZE_FILE)).is_ok_and(|size| size <= 1);
    if !may_be_unused {
        return Ok(());
    }

    match is_alone_and_unused(config) {
        Ok(true) => {
            tracing::warn!(
                "this node has run alone and is unused, so it starts over to be in a cluster with \
                 the listed nodes"
            );
            reset::delete_node_data(dir)?;
        }
        Ok(false) => {}
        // The node's start meets the same error, and handles it.
        Err(error) => tracing::warn!(
            reason = format!("{error:#}"),
            "the node keeps its data: it cannot tell whether they are unused"
        ),
    }
    Ok(())
}

/// Reads the store of the node, which does not run yet.
fn is_alone_and_unused(config: &Config) -> anyhow::Result<bool> {
    let dir = &config.node.data_dir;
    // A store that was set aside may have messages.
    if dir.join(REPLACED_LOGS_DIR).exists() {
        return Ok(false);
    }
    let Some(store) = open_offline_store(config)? else {
        return Ok(false);
    };

    let mut metadata = MetadataMachine::new();
    store.replay_log(GROUP_ID, &mut metadata)?;
    let catalog = metadata.catalog();
    let has_always_been_alone =
        catalog.nodes().count() == 1 && catalog.removed_nodes().next().is_none();
    if !has_always_been_alone || !initial::are_unchanged(dir, catalog) {
        return Ok(false);
    }

    // Go by the store and not by the catalog, which may have lost the declaration of a queue.
    for group in store.groups()? {
        if group == GROUP_ID || store.replica_state(group)?.is_none() {
            continue;
        }
        let Some(queue) = catalog.queue_by_group(group) else {
            return Ok(false);
        };
        if holds_data(&store, queue)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether the queue has a message in any state, or is a protocol's store, such as that of MQTT's
/// sessions. Such a store exists only once a client has needed it.
fn holds_data(store: &OfflineStore, queue: &Queue) -> anyhow::Result<bool> {
    if queue.purpose == QueuePurpose::ProtocolStore {
        return Ok(true);
    }

    let kind = protocols::machine_kinds().for_queue(queue)?;
    let mut machine = (kind.create_machine)(declared_config(queue));
    store.replay_log(queue.group, &mut machine)?;
    let stats = machine.stats();
    let message_count =
        stats.ready_count + stats.unacked_count + stats.delayed_count + stats.dead_letter_count;
    Ok(message_count > 0)
}

/// Tells the operator what to do if the node is alone although its configuration lists other nodes.
pub(super) fn advise_if_alone_and_listed(config: &Config, broker: &Broker) {
    if broker.nodes().len() > 1 {
        return;
    }

    let catalog = broker.catalog();
    let mut others = Vec::new();
    for seed in &config.cluster.seeds {
        let is_removed = catalog.is_node_removed(node_id_from_name(&seed.name));
        if seed.name != config.node.name && !is_removed {
            others.push(seed.name.as_str());
        }
    }
    if let Some(first) = others.first() {
        tracing::error!(
            listed = others.join(", "),
            "this node has data of its own, so it stays a cluster of one, although its \
             configuration lists other nodes. Those that are new or unused can join it. To join \
             their cluster instead, WHICH DELETES THIS NODE'S DATA, run: warrenctl stop_app; \
             warrenctl join_cluster {first}; warrenctl start_app"
        );
    }
}
