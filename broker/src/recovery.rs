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
use warren_admin_api::{Cause, Request};
use warren_cluster::offline::OfflineStore;
use warren_cluster::{GroupId, NodeId};
use warren_config::Config;
use warren_host::data_dir::{self, RECOVERED};
use warren_machines::metadata::{
    Catalog, GROUP, MetadataMachine, Queue, SURVIVORS_MAX, recovered_cluster_id,
};
use warren_model::name::node_id;
use warren_replicas::replicas::metadata::Recovery;

use crate::cluster_port;

/// The timeout for pinging a node that is about to be abandoned.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of queues in each list of the report.
const NAMED_MAX: usize = 1_000;

/// Opens the replicas of a stopped node; `None` if it has no store. `boot` provides this function.
pub type OpenReplicas = fn(&Config) -> anyhow::Result<Option<OfflineStore>>;

/// Why a forced recovery was refused. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("there is no data of a node in {0}")]
    NoData(String),
    #[error("the data in {0} belong to no cluster: a forced recovery is not possible on this node")]
    NoCluster(String),
    #[error(
        "this node had lost its disk and has not been restored: its data is incomplete; choose \
         another one"
    )]
    LogLoss,
    #[error("'{0}' is not one of the cluster's nodes: {1}")]
    Unknown(String, String),
    #[error(
        "node '{0}' itself must be among the survivors: run this on each of them, and nowhere else"
    )]
    NotHere(String),
    #[error(
        "{0} survivors: at most {SURVIVORS_MAX} can go on; empty the others, and have them join \
         again"
    )]
    TooMany(usize),
    #[error("{0} of {1} nodes are a majority: start them, and nothing is lost")]
    Majority(usize, usize),
}

/// Checks a forced recovery of the stopped local node, and carries it out if `accept_loss` is set.
/// Returns a text for the operator that says which data may be lost.
pub fn run(
    config: &Config,
    survivors: &[String],
    accept_loss: bool,
    open: OpenReplicas,
) -> anyhow::Result<String> {
    let dir = &config.node.data_dir;
    let replicas = open(config)?.ok_or_else(|| Error::NoData(dir.display().to_string()))?;
    let no_cluster = || Error::NoCluster(dir.display().to_string());
    let state = replicas.state(GROUP)?.ok_or_else(no_cluster)?;
    anyhow::ensure!(
        !state.may_have_lost_log || state.is_salvaged,
        Error::LogLoss
    );
    let mut machine = MetadataMachine::new();
    replicas.replay(GROUP, &mut machine)?;
    let catalog = machine.catalog();
    anyhow::ensure!(!catalog.cluster_id().is_empty(), no_cluster());
    let (survivors, left) = check(&config.node.name, survivors, catalog)?;
    let report = report(
        catalog,
        &left,
        &lost_here(&replicas, catalog, node_id(&config.node.name))?,
    );
    let answering = answering(config, catalog, &left)?.join(", ");
    anyhow::ensure!(
        answering.is_empty(),
        "{report}These nodes would be removed, but are running: {answering}. Stop them first; or \
         start them all, if they are a majority together."
    );
    if accept_loss {
        // The new cluster id and epoch are deterministic: a second call before the node starts gets
        // the same ones, and so does the other survivor.
        let (cluster_id, placement_epoch) =
            recovered_cluster_id(catalog.cluster_id(), node_id(&survivors.join(",")));
        data_dir::store_json(
            &dir.join(RECOVERED),
            &Record {
                survivors,
                cluster_id,
            },
        )?;
        replicas.recover(GROUP, &left, placement_epoch)?;
    }
    Ok(report)
}

/// The names and addresses of nodes that would be abandoned but still answer. Anything that they
/// confirm from now on would be lost. Must not be called within a tokio runtime.
fn answering(config: &Config, catalog: &Catalog, left: &[NodeId]) -> anyhow::Result<Vec<String>> {
    let tls = cluster_port::credentials(&config.cluster)?;
    let ping = Request::new("ping");
    let ask = async |name: &str, address: &str| {
        let asked = cluster_port::call(&config.cluster, address, tls.clone(), &ping);
        match tokio::time::timeout(PING_TIMEOUT, asked).await.ok()? {
            Err(error) if error.kind == Cause::Unreachable => None,
            // The peer refused the call. It may belong to another cluster, or this node's
            // configuration may be wrong.
            Err(error) => Some(format!("{name} ({address} answers: {})", error.text)),
            Ok(_) => Some(format!("{name} ({address})")),
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let gone = catalog.nodes().filter(|(node, _)| !left.contains(node));
    let asked =
        futures_util::future::join_all(gone.map(|(_, known)| ask(&known.name, &known.address)));
    Ok(runtime.block_on(asked).into_iter().flatten().collect())
}

/// Validates the survivors. Returns their names and ids, sorted.
fn check(
    own: &str,
    survivors: &[String],
    catalog: &Catalog,
) -> Result<(Vec<String>, Vec<NodeId>), Error> {
    let mut names = survivors.to_vec();
    names.sort();
    names.dedup();
    let all: Vec<&str> = catalog
        .nodes()
        .map(|(_, known)| known.name.as_str())
        .collect();
    if let Some(stranger) = names.iter().find(|name| !all.contains(&name.as_str())) {
        return Err(Error::Unknown(stranger.clone(), all.join(", ")));
    }
    if !names.iter().any(|name| name == own) {
        return Err(Error::NotHere(own.to_owned()));
    }
    // A node that joined but never started has no vote.
    let voters = catalog
        .nodes()
        .filter(|(_, known)| known.process.incarnation > 0)
        .count();
    if 2 * names.len() > voters {
        return Err(Error::Majority(names.len(), voters));
    }
    if names.len() > SURVIVORS_MAX {
        return Err(Error::TooMany(names.len()));
    }
    let mut left: Vec<NodeId> = names.iter().map(|name| node_id(name)).collect();
    left.sort_unstable();
    Ok((names, left))
}

/// The queues whose replica on this node is missing or incomplete, because the node lost its disk
/// and had not caught up.
fn lost_here(
    replicas: &OfflineStore,
    catalog: &Catalog,
    own: NodeId,
) -> anyhow::Result<BTreeSet<GroupId>> {
    let mut lost = BTreeSet::new();
    let here = catalog
        .all_queues()
        .filter(|queue| queue.replicas().contains(&own));
    for queue in here.filter(|queue| !queue.is_transient() && !queue.is_lost()) {
        if replicas
            .state(queue.group)?
            .is_none_or(|state| state.may_have_lost_log && !state.is_salvaged)
        {
            lost.insert(queue.group);
        }
    }
    Ok(lost)
}

/// Describes what may be lost. `lost` are the queues whose replica on this node is incomplete.
fn report(catalog: &Catalog, left: &[NodeId], lost: &BTreeSet<GroupId>) -> String {
    let mut out = String::new();
    let mut say = |text: &str| out.extend([text, "\n"]);
    let names = |there: bool| -> String {
        let nodes = catalog
            .nodes()
            .filter(|(node, _)| left.contains(node) == there);
        nodes
            .map(|(_, known)| known.name.clone())
            .collect::<Vec<_>>()
            .join(", ")
    };
    say(&format!(
        "The cluster goes on with what is held by: {}",
        names(true)
    ));
    say(&format!(
        "These nodes are removed from it for good, and refused if they return: {}",
        names(false)
    ));
    say(
        "Users, permissions, policies, exchanges, bindings and queues that only the removed nodes \
         know of are lost.",
    );
    let there = |queue: &Queue| {
        let here = queue
            .replicas()
            .iter()
            .filter(|node| left.contains(node))
            .count();
        here - usize::from(lost.contains(&queue.group))
    };
    let is_whole = |queue: &Queue| {
        let here = there(queue);
        here == queue.replicas().len() || queue.is_sure_quorum(here)
    };
    let mut list = |what: &str, chosen: &dyn Fn(&Queue) -> bool| {
        let queues: Vec<String> = catalog
            .all_queues()
            .filter(|queue| !queue.is_transient() && chosen(queue))
            .map(|queue| queue.resource().to_string())
            .collect();
        let more = queues.len().saturating_sub(NAMED_MAX);
        say(&format!("{what}: {}", queues.len()));
        for queue in queues.iter().take(NAMED_MAX) {
            say(&format!("  {queue}"));
        }
        if more > 0 {
            say(&format!("  and {more} more"));
        }
    };
    list("Queues of which nothing is lost", &is_whole);
    list(
        "Queues that lose what was confirmed or settled without these nodes, if anything was",
        &|queue| there(queue) > 0 && !is_whole(queue),
    );
    list(
        "Queues of which nothing is left; they can be deleted (delete_queue) and declared again",
        &|queue| there(queue) == 0,
    );
    if !lost.is_empty() {
        list(
            "Queues that are incomplete on this node, because it had lost its disk; their \
             remaining data is on the other survivor, if anywhere",
            &|queue| lost.contains(&queue.group),
        );
    }
    out
}

/// The record of a forced recovery in the data directory.
#[derive(Serialize, Deserialize)]
struct Record {
    /// The survivors' names.
    survivors: Vec<String>,
    /// The cluster id after the recovery.
    cluster_id: String,
}

/// The latest forced recovery, which a starting node passes to its metadata replica; `None` if
/// there was none here.
pub fn at_start(data_dir: &Path, incarnation: u64) -> anyhow::Result<Option<Recovery>> {
    let record = data_dir::stored_json(&data_dir.join(RECOVERED), "a valid recovery record")?;
    Ok(record.map(
        |Record {
             survivors,
             cluster_id,
         }| {
            tracing::warn!(
                ?survivors,
                cluster_id,
                "an operator requested a forced recovery of the cluster"
            );
            Recovery {
                survivors: survivors.iter().map(|name| node_id(name)).collect(),
                until: incarnation,
                cluster_id,
            }
        },
    ))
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
            crate::boot::open_replicas,
        )
        .expect_err("no data");
        assert_eq!(
            error.to_string(),
            "there is no data of a node in /nowhere/at/all"
        );
    }
}
