//! How a node joins an existing cluster, and how it leaves.
//!
//! ```text
//! new node, or warrenctl for it ── JoinCluster ─▶ a node of the cluster: adds the new node to the metadata
//!                               ◀── JoinedRow ──  the current members
//!                               ──▶ DATA_DIR/joined, read at every start to find the first peers
//! ```
//!
//! A node can only join with an empty data directory. Joining is idempotent, so a node that is
//! interrupted asks again.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use warren_admin_api::{Cause, Failure, JoinedRow, MemberRow, NoAddress, Request};
use warren_cluster::tls::Credentials;
use warren_cluster::transport::Peer;
use warren_config::Config;
use warren_directory::reset;
use warren_host::data_dir::{self, DIRECTORY, INCARNATION, JOINED, LOG, RESERVE};
use warren_machines::metadata::Catalog;
use warren_model::name::node_id;

/// The pause before a node that no seed has admitted sends its join requests again.
const PAUSE: Duration = Duration::from_secs(1);
/// Time limit for moving a leaving node's replicas to other nodes.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(240);
/// Time limit for one join request.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The stored result of joining: what the node knows about its cluster before it has the metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joined {
    /// The id of the data directory that joined, which is the first incarnation that used it.
    pub data_dir_id: u64,
    /// Whether the node has started since it joined.
    pub begun: bool,
    /// The cluster's reply to the join request.
    pub answer: JoinedRow,
}

impl Joined {
    /// The other members at the time of joining.
    pub fn peers(&self, own: &str) -> Vec<Peer> {
        let others = self
            .answer
            .members
            .iter()
            .filter(|member| member.name != own);
        let peer = |member: &MemberRow| Peer {
            node: node_id(&member.name),
            name: member.name.clone(),
            address: member.address.clone(),
        };
        others.map(peer).collect()
    }
}

/// Why a node cannot join. Retrying does not help.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "the data directory {0} is not that of a new node, it holds {1}: only one that holds \
         nothing can join"
    )]
    NotEmpty(String, String),
    #[error(transparent)]
    NoAddress(#[from] NoAddress),
    #[error("cannot join the cluster: {0}")]
    Refused(String),
}

/// Reads the stored result of joining; `None` if this node never joined an existing cluster.
pub fn read(data_dir: &Path) -> anyhow::Result<Option<Joined>> {
    data_dir::stored_json(&data_dir.join(JOINED), "a valid join record")
}

/// Stores the result of joining.
pub fn write(data_dir: &Path, joined: &Joined) -> anyhow::Result<()> {
    data_dir::store_json(&data_dir.join(JOINED), joined)
}

/// Stores the cluster's answer to a join request that has named the id `asked_id`. The cluster may
/// have chosen a higher one.
pub fn accept(data_dir: &Path, asked_id: u64, answer: JoinedRow) -> anyhow::Result<Joined> {
    let data_dir_id = asked_id.max(answer.data_dir_id);
    let incarnation = data_dir.join(INCARNATION);
    if data_dir::stored_number(&incarnation)? < data_dir_id {
        data_dir::store_number(&incarnation, data_dir_id)?;
    }
    data_dir::store_number(&data_dir.join(DIRECTORY), data_dir_id)?;
    let joined = Joined {
        data_dir_id,
        begun: false,
        answer,
    };
    write(data_dir, &joined)?;
    Ok(joined)
}

/// Checks that the data directory holds no node's data. Returns its id, assigning one if necessary.
pub fn assign_data_dir_id(data_dir: &Path) -> anyhow::Result<u64> {
    std::fs::create_dir_all(data_dir)
        .with_context(|| format!("{} cannot be made", data_dir.display()))?;
    let ours = [
        INCARNATION,
        DIRECTORY,
        JOINED,
        RESERVE,
        reset::BLANK,
        "lost+found",
    ];
    for held in std::fs::read_dir(data_dir)
        .with_context(|| format!("{} cannot be listed", data_dir.display()))?
    {
        let name = held?.file_name().to_string_lossy().into_owned();
        let stem = name.strip_suffix(".new").unwrap_or(&name);
        if !ours.contains(&stem) {
            return Err(Error::NotEmpty(data_dir.display().to_string(), name).into());
        }
    }
    let path = data_dir.join(DIRECTORY);
    let known = data_dir::stored_number(&path)?;
    if known > 0 {
        return Ok(known);
    }
    let first = data_dir::next_incarnation(&data_dir.join(INCARNATION))?;
    data_dir::store_number(&path, first)?;
    Ok(first)
}

/// Returns the stored result of joining, or joins now if the node should. `None` for a founder of
/// its cluster.
pub async fn at_start(
    config: &Config,
    tls: Option<&Credentials>,
) -> anyhow::Result<Option<Joined>> {
    let data_dir = &config.node.data_dir;
    if let Some(joined) = read(data_dir)? {
        return Ok(Some(joined));
    }
    let known = config
        .cluster
        .seeds
        .iter()
        .chain(&config.rabbitmq.found.contacts);
    let others: Vec<_> = known.filter(|seed| seed.name != config.node.name).collect();
    // As in RabbitMQ's peer discovery, every new node first looks for a cluster that exists
    // already.
    let discovers = config.rabbitmq.config_dir.is_some();
    let joins =
        config.cluster.join || ((discovers || reset::is_blank(data_dir)) && !others.is_empty());
    if !joins || data_dir.join(LOG).exists() {
        return Ok(None);
    }
    let data_dir_id = assign_data_dir_id(data_dir)?;
    let request = Request::join(
        config,
        data_dir_id,
        crate::cluster_port::versions().supported(),
    )
    .map_err(Error::NoAddress)?;
    let mut said = vec![String::new(); others.len()];
    let mut has_advised = false;
    loop {
        for (seed, said) in others.iter().zip(&mut said) {
            match ask(config, &seed.address.to_string(), tls.cloned(), &request).await {
                Ok(answer) => {
                    tracing::info!(by = seed.name, "the node has joined its cluster");
                    return accept(data_dir, data_dir_id, answer).map(Some);
                }
                Err(error) if error.is_retryable() || (discovers && !config.cluster.join) => {
                    if error.text != *said {
                        tracing::warn!(reason = error.text, "cannot join the cluster yet");
                        *said = error.text;
                    }
                }
                Err(error) => return Err(Error::Refused(error.text).into()),
            }
        }
        if !config.cluster.join {
            // No seed has admitted this node. All seeds may be new or reset too, so bootstrap a
            // cluster with them. If a cluster turns up after all, a blank node starts over and
            // joins that one.
            reset::mark_blank(data_dir)?;
            if config.cluster.seeds.len() > 1 {
                tracing::info!(
                    "a new cluster forms once all listed nodes run: start them without waiting for \
                     this one"
                );
            }
            return Ok(None);
        }
        if !std::mem::replace(&mut has_advised, true) {
            advise(&config.node.name, discovers);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Logs how an operator ends the wait of a node that can only join.
fn advise(name: &str, discovers: bool) {
    match discovers {
        true => tracing::warn!(
            "{name} is not in its own list of nodes, or has cluster.join, so it waits until a \
             listed node admits it. To form a new cluster with them, add {name} to \
             cluster_formation.classic_config.nodes on all nodes. To run it alone, remove the list"
        ),
        false => tracing::warn!(
            "{name} waits until a seed admits it. To form a new cluster, remove cluster.join"
        ),
    }
}

/// Sends this node's join request to the cluster member at the given address.
pub(crate) async fn ask(
    config: &Config,
    address: &str,
    tls: Option<Credentials>,
    request: &Request,
) -> Result<JoinedRow, Failure> {
    let rows = call(config, address, tls, request, JOIN_TIMEOUT).await?;
    let row = rows.first().and_then(|row| serde_json::from_str(row).ok());
    row.ok_or_else(|| {
        Failure::new(
            Cause::Failed,
            format!("the node at {address} does not support join requests"),
        )
    })
}

/// Calls another node of the cluster as the operator's tool does.
pub(crate) async fn call(
    config: &Config,
    address: &str,
    tls: Option<Credentials>,
    request: &Request,
    within: Duration,
) -> Result<Vec<String>, Failure> {
    let asked = async {
        let rows = crate::cluster_port::call(&config.cluster, address, tls, request).await?;
        rows.collect().await.map_err(crate::cluster_port::failure)
    };
    tokio::time::timeout(within, asked)
        .await
        .map_err(|_elapsed| {
            Failure::new(
                Cause::Temporary,
                format!("the node at {address} takes too long"),
            )
        })?
}

/// Asks another node to remove this one from the cluster. This node then deletes its data at its
/// next start.
pub(crate) async fn leave(
    config: &Config,
    tls: Option<&Credentials>,
    catalog: &Catalog,
) -> anyhow::Result<()> {
    let own = &config.node.name;
    let request = Request::new("forget_cluster_node")
        .with("node", own.as_str())
        .with("leaves", true);
    let mut reason = "none of the others runs".to_owned();
    let others = catalog
        .nodes()
        .filter(|(_, known)| known.live && known.name != *own);
    for (_, other) in others {
        // The configured address takes precedence: this node may reach the peer by another address
        // than the advertised one.
        let configured = config
            .cluster
            .address_of(&other.name)
            .map(ToString::to_string);
        let address = configured.unwrap_or_else(|| other.address.clone());
        match call(config, &address, tls.cloned(), &request, LEAVE_TIMEOUT).await {
            Ok(_) => return reset::mark(&config.node.data_dir),
            Err(error) => reason = error.text,
        }
    }
    anyhow::bail!("the node cannot leave its cluster: {reason}")
}

#[cfg(test)]
mod tests;
