//! Forced recovery: a cluster that has permanently lost its quorum continues with the data of one
//! or two survivors.
//!
//! An operator stops the survivors and runs the command on each of them, with the same list of
//! survivors:
//!
//! ```text
//! warrenctl recover_lost_majority ─▶ the metadata's group consists of the survivors   (the node's store)
//!                                 ─▶ DATA_DIR/recovered                               (who they are)
//! at the next start ─▶ only survivors are peers ─▶ the leader proposes [`Change::ForceRecovery`]
//!                   ─▶ the other nodes are removed, queues continue with their surviving replicas
//! ```
//!
//! [`Change::ForceRecovery`]: warren_machines::metadata::Change::ForceRecovery

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use warren_api::Cause;
use warren_api::call::Call;
use warren_cluster::offline::OfflineStore;
use warren_cluster::tls::Credentials;
use warren_cluster::{GroupId, NodeId};
use warren_config::Config;
use warren_host::data_dir::{self, FORCED_RECOVERY_FILE};
use warren_machines::metadata::{
    Catalog, GROUP_ID, MetadataMachine, Queue, SURVIVORS_MAX, recovered_cluster_id,
};
use warren_model::name::node_id_from_name;
use warren_operations::node::process::Ping;
use warren_replicas::replicas::metadata::ForcedRecovery;

use crate::cluster_port;

/// The timeout for pinging a node that is about to be abandoned.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of queues in each list of the report.
const LISTED_QUEUES_MAX: usize = 1_000;

/// Opens the replicas of a stopped node; `None` if it has no store. `boot` provides this function.
pub type OpenOfflineStoreFn = fn(&Config) -> anyhow::Result<Option<OfflineStore>>;

/// Why a forced recovery was refused. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The data directory has no store.
    #[error("there is no data of a node in {0}")]
    NoData(String),
    /// The store in the data directory has no metadata of a cluster.
    #[error("the data in {0} belong to no cluster: a forced recovery is not possible on this node")]
    NoCluster(String),
    /// This node's replica of the metadata may have lost its log.
    #[error(
        "this node had lost its disk and has not been restored: its data is incomplete; choose \
         another one"
    )]
    LogLoss,
    /// The operator has named a survivor that the metadata do not know.
    #[error("'{name}' is not one of the cluster's nodes: {cluster_nodes}")]
    UnknownNode { name: String, cluster_nodes: String },
    /// The operator has not named this node as a survivor.
    #[error(
        "node '{0}' itself must be among the survivors: run this on each of them, and nowhere else"
    )]
    NotASurvivor(String),
    /// The operator has named more than [`SURVIVORS_MAX`] survivors.
    #[error(
        "{0} survivors: at most {SURVIVORS_MAX} can go on; empty the others, and have them join \
         again"
    )]
    TooManySurvivors(usize),
    /// The survivors have a quorum, so they need no forced recovery.
    #[error("{survivors} of {voters} nodes are a majority: start them, and nothing is lost")]
    SurvivorsAreMajority { survivors: usize, voters: usize },
}

/// The nodes with which the cluster continues.
struct Survivors {
    /// The survivors' names, sorted and without duplicates.
    names: Vec<String>,
    /// The survivors' ids, sorted by id.
    ids: Vec<NodeId>,
}

/// Checks a forced recovery of the stopped local node, and carries it out if `accept_loss` is set.
/// Returns a text for the operator that says which data may be lost.
pub fn run(
    config: &Config,
    survivor_names: &[String],
    accept_loss: bool,
    open_replicas: OpenOfflineStoreFn,
) -> anyhow::Result<String> {
    let dir = &config.node.data_dir;
    let Some(replicas) = open_replicas(config)? else {
        anyhow::bail!(Error::NoData(dir.display().to_string()));
    };
    let Some(state) = replicas.replica_state(GROUP_ID)? else {
        anyhow::bail!(Error::NoCluster(dir.display().to_string()));
    };
    if state.may_have_lost_log && !state.is_salvaged {
        anyhow::bail!(Error::LogLoss);
    }

    let mut machine = MetadataMachine::new();
    replicas.replay_log(GROUP_ID, &mut machine)?;
    let catalog = machine.catalog();
    if catalog.cluster_id().is_empty() {
        anyhow::bail!(Error::NoCluster(dir.display().to_string()));
    }

    let survivors = validate_survivors(&config.node.name, survivor_names, catalog)?;
    let incomplete =
        queues_with_incomplete_replica(&replicas, catalog, node_id_from_name(&config.node.name))?;
    let report = loss_report(catalog, &survivors.ids, &incomplete);

    // Anything that an abandoned node confirms from now on would be lost.
    let running_nodes = running_non_survivors(config, catalog, &survivors.ids)?.join(", ");
    anyhow::ensure!(
        running_nodes.is_empty(),
        "{report}These nodes would be removed, but are running: {running_nodes}. Stop them first; \
         or start them all, if they are a majority together."
    );

    if accept_loss {
        // The new cluster id and epoch are deterministic: a second call before the node starts gets
        // the same ones, and so does the other survivor.
        let survivors_hash = node_id_from_name(&survivors.names.join(","));
        let (cluster_id, placement_epoch) =
            recovered_cluster_id(catalog.cluster_id(), survivors_hash.get());
        let record = RecoveryRecord {
            survivors: survivors.names,
            cluster_id,
        };
        data_dir::store_json(&dir.join(FORCED_RECOVERY_FILE), &record)?;
        replicas.force_recovery(GROUP_ID, &survivors.ids, placement_epoch)?;
    }
    Ok(report)
}

/// Pings all nodes that are not among the `survivors`, and returns the names and addresses of those
/// that answer. Must not be called within a tokio runtime.
fn running_non_survivors(
    config: &Config,
    catalog: &Catalog,
    survivors: &[NodeId],
) -> anyhow::Result<Vec<String>> {
    let tls = cluster_port::read_tls_credentials(&config.cluster)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;

    let pings = catalog
        .nodes()
        .filter(|(id, _)| !survivors.contains(id))
        .map(|(_, node)| describe_if_running(config, tls.clone(), &node.name, &node.address));
    let descriptions = runtime.block_on(futures_util::future::join_all(pings));
    Ok(descriptions.into_iter().flatten().collect())
}

/// Pings a node. Returns its name and address as a text for the operator, or `None` if nothing
/// answers there.
async fn describe_if_running(
    config: &Config,
    tls: Option<Credentials>,
    name: &str,
    address: &str,
) -> Option<String> {
    let call = Call::of(&Ping {});
    let ping = cluster_port::start_admin_call(&config.cluster, address, tls, &call);
    let answer = tokio::time::timeout(PING_TIMEOUT, ping).await.ok()?;
    match answer {
        Ok(_) => Some(format!("{name} ({address})")),
        Err(error) if error.kind == Cause::Unreachable => None,
        // The peer refused the call. It may belong to another cluster, or this node's configuration
        // may be wrong.
        Err(error) => Some(format!("{name} ({address} answers: {})", error.text)),
    }
}

/// Checks that the nodes which the operator has named can be the survivors of a forced recovery on
/// the node called `own_name`.
fn validate_survivors(
    own_name: &str,
    survivor_names: &[String],
    catalog: &Catalog,
) -> Result<Survivors, Error> {
    let mut names = survivor_names.to_vec();
    names.sort();
    names.dedup();

    let cluster_nodes: Vec<&str> = catalog
        .nodes()
        .map(|(_, node)| node.name.as_str())
        .collect();
    for name in &names {
        if !cluster_nodes.contains(&name.as_str()) {
            return Err(Error::UnknownNode {
                name: name.clone(),
                cluster_nodes: cluster_nodes.join(", "),
            });
        }
    }
    if !names.iter().any(|name| name == own_name) {
        return Err(Error::NotASurvivor(own_name.to_owned()));
    }

    // A node that joined but never started has no vote.
    let voters = catalog
        .nodes()
        .filter(|(_, node)| node.process.incarnation > 0)
        .count();
    if 2 * names.len() > voters {
        return Err(Error::SurvivorsAreMajority {
            survivors: names.len(),
            voters,
        });
    }
    if names.len() > SURVIVORS_MAX {
        return Err(Error::TooManySurvivors(names.len()));
    }

    let mut ids: Vec<NodeId> = names.iter().map(|name| node_id_from_name(name)).collect();
    ids.sort_unstable();
    Ok(Survivors { names, ids })
}

/// Returns the queues whose replica on this node is missing or incomplete, because the node lost
/// its disk and had not caught up.
fn queues_with_incomplete_replica(
    replicas: &OfflineStore,
    catalog: &Catalog,
    this_node: NodeId,
) -> anyhow::Result<BTreeSet<GroupId>> {
    let mut incomplete = BTreeSet::new();
    for queue in catalog.all_queues() {
        let should_be_stored_here =
            queue.replicas().contains(&this_node) && !queue.is_transient() && !queue.is_lost();
        if !should_be_stored_here {
            continue;
        }

        let state = replicas.replica_state(queue.group)?;
        if state.is_none_or(|state| state.may_have_lost_log && !state.is_salvaged) {
            incomplete.insert(queue.group);
        }
    }
    Ok(incomplete)
}

/// Describes for the operator what a forced recovery may lose. `incomplete` has the queues whose
/// replica on this node is incomplete.
fn loss_report(catalog: &Catalog, survivors: &[NodeId], incomplete: &BTreeSet<GroupId>) -> String {
    let mut surviving_names = Vec::new();
    let mut removed_names = Vec::new();
    for (id, node) in catalog.nodes() {
        if survivors.contains(&id) {
            surviving_names.push(node.name.as_str());
        } else {
            removed_names.push(node.name.as_str());
        }
    }

    let mut report = format!(
        "The cluster goes on with what is held by: {}\n\
         These nodes are removed from it for good, and refused if they return: {}\n\
         Users, permissions, policies, exchanges, bindings and queues that only the removed nodes \
         know of are lost.\n",
        surviving_names.join(", "),
        removed_names.join(", ")
    );

    let usable_replicas = |queue: &Queue| count_usable_replicas(queue, survivors, incomplete);
    let loses_nothing = |queue: &Queue| {
        let usable = usable_replicas(queue);
        usable == queue.replicas().len() || queue.is_guaranteed_quorum(usable)
    };
    report += &format_queue_section(catalog, "Queues of which nothing is lost", loses_nothing);
    report += &format_queue_section(
        catalog,
        "Queues that lose what was confirmed or settled without these nodes, if anything was",
        |queue| usable_replicas(queue) > 0 && !loses_nothing(queue),
    );
    report += &format_queue_section(
        catalog,
        "Queues of which nothing is left; they can be deleted (delete_queue) and declared again",
        |queue| usable_replicas(queue) == 0,
    );
    if !incomplete.is_empty() {
        report += &format_queue_section(
            catalog,
            "Queues that are incomplete on this node, because it had lost its disk; their \
             remaining data is on the other survivor, if anywhere",
            |queue| incomplete.contains(&queue.group),
        );
    }
    report
}

/// Counts the replicas of `queue` on the `survivors`. This node's replica does not count if the
/// queue is among the `incomplete` ones.
fn count_usable_replicas(
    queue: &Queue,
    survivors: &[NodeId],
    incomplete: &BTreeSet<GroupId>,
) -> usize {
    let replicas = queue.replicas().iter();
    let on_survivors = replicas.filter(|node| survivors.contains(node)).count();
    if incomplete.contains(&queue.group) {
        on_survivors - 1
    } else {
        on_survivors
    }
}

/// Formats one section of the report: the heading with a count, and a line for each queue that is
/// not transient and passes `is_included`, up to [`LISTED_QUEUES_MAX`].
fn format_queue_section(
    catalog: &Catalog,
    heading: &str,
    is_included: impl Fn(&Queue) -> bool,
) -> String {
    let names: Vec<String> = catalog
        .all_queues()
        .filter(|queue| !queue.is_transient() && is_included(queue))
        .map(|queue| queue.resource().to_string())
        .collect();

    let mut section = format!("{heading}: {}\n", names.len());
    for name in names.iter().take(LISTED_QUEUES_MAX) {
        section += &format!("  {name}\n");
    }
    if names.len() > LISTED_QUEUES_MAX {
        section += &format!("  and {} more\n", names.len() - LISTED_QUEUES_MAX);
    }
    section
}

/// The record of a forced recovery in the data directory.
#[derive(Serialize, Deserialize)]
struct RecoveryRecord {
    /// The survivors' names.
    survivors: Vec<String>,
    /// The cluster id after the recovery.
    cluster_id: String,
}

/// Reads the latest forced recovery, which a starting node passes to its metadata replica; `None`
/// if there was none here. `incarnation` is that of the starting process.
pub fn read_forced_recovery(
    data_dir: &Path,
    incarnation: u64,
) -> anyhow::Result<Option<ForcedRecovery>> {
    let record: Option<RecoveryRecord> = data_dir::load_json(
        &data_dir.join(FORCED_RECOVERY_FILE),
        "a valid recovery record",
    )?;
    let Some(record) = record else {
        return Ok(None);
    };

    tracing::warn!(
        survivors = ?record.survivors,
        cluster_id = record.cluster_id,
        "an operator requested a forced recovery of the cluster"
    );
    Ok(Some(ForcedRecovery {
        survivors: record
            .survivors
            .iter()
            .map(|name| node_id_from_name(name))
            .collect(),
        last_banned_data_dir_id: incarnation,
        cluster_id: record.cluster_id,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_without_data_cannot_be_recovered() {
        let mut config = Config::default();
        config.node.data_dir = "/nowhere/at/all".into();
        let error = run(
            &config,
            &["a".to_owned()],
            false,
            crate::boot::open_offline_store,
        )
        .expect_err("no data");
        assert_eq!(
            error.to_string(),
            "there is no data of a node in /nowhere/at/all"
        );
    }
}
