//! How a node joins an existing cluster, and how it leaves.
//!
//! ```text
//! new node, or warrenctl for it ── AdmitNode ──▶ a node of the cluster: adds the new node to the metadata
//!                               ◀── JoinedRow ──  the current members
//!                               ──▶ DATA_DIR/joined, read at every start to find the first peers
//! ```
//!
//! A node can only join with an empty data directory. Joining is idempotent, so a node that is
//! interrupted asks again.
//!
//! A *seed* is another node that the configuration names. A *founder* is a node that bootstraps a
//! cluster instead of joining one.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use warren_api::{Failure, MemberRow};
use warren_cluster::tls::Credentials;
use warren_cluster::transport::Peer;
use warren_config::{Config, Member};
use warren_directory::reset;
use warren_host::data_dir::{
    self, DIRECTORY_ID_FILE, DISK_RESERVE_FILE, INCARNATION_FILE, JOIN_REPLY_FILE, LOG_DIR,
};
use warren_machines::metadata::Catalog;
use warren_model::name::node_id_from_name;
use warren_operations::cluster::joining::{AdmitNode, JoinedRow, NoAddress};
use warren_operations::cluster::leaving::ForgetClusterNode;

use self::discovery::{NextStep, SeedState};
use crate::cluster_port;

mod discovery;

/// The pause before a node that no seed has admitted sends its join requests again.
const JOIN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time limit for moving a leaving node's replicas to other nodes.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(240);
/// Time limit for one join request.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The stored result of joining: what the node knows about its cluster before it has the metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRecord {
    /// The id of the data directory that joined: the incarnation number of the first process that
    /// used it.
    pub data_dir_id: u64,
    /// Whether the node has started since it joined.
    pub begun: bool,
    /// The cluster's reply to the join request.
    pub answer: JoinedRow,
}

impl JoinRecord {
    /// Returns the cluster's members at the time of joining, without the node called `own_name`.
    pub fn peers(&self, own_name: &str) -> Vec<Peer> {
        let members = &self.answer.members;
        let others = members.iter().filter(|member| member.name != own_name);
        let peer = |member: &MemberRow| Peer {
            node: node_id_from_name(&member.name),
            name: member.name.clone(),
            address: member.address.clone(),
        };
        others.map(peer).collect()
    }
}

/// Why a node cannot join. Retrying does not help.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The data directory contains a file that a new node does not have.
    #[error(
        "the data directory {data_dir} is not that of a new node, it holds {file_name}: only one \
         that holds nothing can join"
    )]
    NotEmpty { data_dir: String, file_name: String },
    /// The configuration has no address at which the other nodes can reach this one.
    #[error(transparent)]
    NoAddress(#[from] NoAddress),
    /// A node of the cluster has refused the join request, for the given reason.
    #[error("cannot join the cluster: {0}")]
    Refused(String),
}

/// Reads the stored result of joining; `None` if this node never joined an existing cluster.
pub fn read_join_record(data_dir: &Path) -> anyhow::Result<Option<JoinRecord>> {
    data_dir::load_json(&data_dir.join(JOIN_REPLY_FILE), "a valid join record")
}

/// Stores the result of joining.
pub fn write_join_record(data_dir: &Path, joined: &JoinRecord) -> anyhow::Result<()> {
    data_dir::store_json(&data_dir.join(JOIN_REPLY_FILE), joined)
}

/// Stores the cluster's answer to a join request, and the data directory's id. The id is
/// `requested_id`, which the request has named, unless the cluster has chosen a higher one.
pub fn store_join_answer(
    data_dir: &Path,
    requested_id: u64,
    answer: JoinedRow,
) -> anyhow::Result<JoinRecord> {
    let data_dir_id = requested_id.max(answer.data_dir_id);

    // The id counts as the directory's first incarnation, so later ones must be greater.
    let incarnation_file = data_dir.join(INCARNATION_FILE);
    if data_dir::load_number(&incarnation_file)? < data_dir_id {
        data_dir::store_number(&incarnation_file, data_dir_id)?;
    }
    data_dir::store_number(&data_dir.join(DIRECTORY_ID_FILE), data_dir_id)?;

    let joined = JoinRecord {
        data_dir_id,
        begun: false,
        answer,
    };
    write_join_record(data_dir, &joined)?;
    Ok(joined)
}

/// Checks that the data directory holds no node's data. Returns its id, assigning one if necessary.
pub fn assign_data_dir_id(data_dir: &Path) -> anyhow::Result<u64> {
    std::fs::create_dir_all(data_dir)
        .with_context(|| format!("{} cannot be made", data_dir.display()))?;
    ensure_data_dir_unused(data_dir)?;

    let id_file = data_dir.join(DIRECTORY_ID_FILE);
    let stored_id = data_dir::load_number(&id_file)?;
    if stored_id > 0 {
        return Ok(stored_id);
    }

    let new_id = data_dir::store_next_incarnation(&data_dir.join(INCARNATION_FILE))?;
    data_dir::store_number(&id_file, new_id)?;
    Ok(new_id)
}

/// Checks that the data directory only has files that a node writes before its first store.
///
/// # Errors
/// [`Error::NotEmpty`] if it has any other file.
fn ensure_data_dir_unused(data_dir: &Path) -> anyhow::Result<()> {
    let allowed_names = [
        INCARNATION_FILE,
        DIRECTORY_ID_FILE,
        JOIN_REPLY_FILE,
        DISK_RESERVE_FILE,
        reset::UNJOINED_MARKER_FILE,
        reset::AUDIT_DIR,
        "lost+found",
    ];
    let entries = std::fs::read_dir(data_dir)
        .with_context(|| format!("{} cannot be listed", data_dir.display()))?;

    for entry in entries {
        let file_name = entry?.file_name().to_string_lossy().into_owned();
        // An interrupted write leaves its temporary file behind.
        let final_name = file_name.strip_suffix(".new").unwrap_or(&file_name);
        if !allowed_names.contains(&final_name) {
            anyhow::bail!(Error::NotEmpty {
                data_dir: data_dir.display().to_string(),
                file_name,
            });
        }
    }
    Ok(())
}

/// Joins an existing cluster if this node is new and should do so. Returns the result of joining,
/// which may be stored from an earlier start, or `None` if the node bootstraps its cluster or has
/// done so.
///
/// With the option `cluster.join`, waits until a seed admits the node. A node that looks for a
/// cluster also stops waiting when all its seeds have said that they are new.
pub async fn join_if_new(
    config: &Config,
    tls: Option<&Credentials>,
) -> anyhow::Result<Option<JoinRecord>> {
    let data_dir = &config.node.data_dir;
    if let Some(joined) = read_join_record(data_dir)? {
        return Ok(Some(joined));
    }

    let mut seeds = other_seeds(config);
    // As in RabbitMQ's peer discovery, every new node first looks for a cluster that exists
    // already.
    let looks_for_cluster = || uses_peer_discovery(config) || reset::is_unjoined(data_dir);
    let should_join = config.cluster.join || (looks_for_cluster() && !seeds.is_empty());
    if !should_join || data_dir.join(LOG_DIR).exists() {
        return Ok(None);
    }

    let data_dir_id = assign_data_dir_id(data_dir)?;
    let version = cluster_port::supported_versions().newest_supported();
    let request = AdmitNode::for_node(config, data_dir_id, version).map_err(Error::NoAddress)?;

    let mut has_logged_advice = false;
    loop {
        match ask_seeds(config, tls, &request, &mut seeds).await? {
            Discovered::Admitted(answer) => {
                return store_join_answer(data_dir, data_dir_id, answer).map(Some);
            }
            Discovered::OnlyNewNodes => {
                // Mark the data directory as unused, so that the node starts over and joins an
                // existing cluster if one turns up after all.
                reset::mark_unjoined(data_dir)?;
                return Ok(None);
            }
            Discovered::Nothing => {}
        }

        if !has_logged_advice {
            has_logged_advice = true;
            log_waiting_for_seed(config);
        }
        tokio::time::sleep(JOIN_RETRY_DELAY).await;
    }
}

/// The result of asking all seeds once.
enum Discovered {
    Admitted(JoinedRow),
    /// No seed has a cluster, so this node bootstraps one with them.
    OnlyNewNodes,
    Nothing,
}

/// Asks the seeds for their cluster. Without `cluster.join`, [`discovery`] decides what follows if
/// none of them admits this node.
async fn ask_seeds(
    config: &Config,
    tls: Option<&Credentials>,
    request: &AdmitNode,
    seeds: &mut [Seed<'_>],
) -> Result<Discovered, Error> {
    let first_request = AdmitNode {
        declines_unused: !config.cluster.join,
        ..request.clone()
    };
    if let Some(answer) = request_join_from_seeds(config, tls, &first_request, seeds).await? {
        return Ok(Discovered::Admitted(answer));
    }
    if config.cluster.join {
        return Ok(Discovered::Nothing);
    }

    // The nodes that peer discovery only suggests come last, and nobody waits for them.
    let listed = &mut seeds[..config.cluster.seeds.len().saturating_sub(1)];
    let states: Vec<SeedState> = listed.iter().map(|seed| seed.state).collect();
    match discovery::next_step(&states) {
        NextStep::Bootstrap => Ok(Discovered::OnlyNewNodes),
        NextStep::AskAgain => Ok(Discovered::Nothing),
        NextStep::JoinUnused(position) => {
            let unused = &mut listed[position..=position];
            let answer = request_join_from_seeds(config, tls, request, unused).await?;
            Ok(answer.map_or(Discovered::Nothing, Discovered::Admitted))
        }
    }
}

/// Whether the node has RabbitMQ's configuration, and so finds its cluster as RabbitMQ does.
fn uses_peer_discovery(config: &Config) -> bool {
    config.rabbitmq.config_dir.is_some()
}

/// A node to which this one sends join requests.
struct Seed<'a> {
    member: &'a Member,
    /// Why the last request to the seed has failed. The same reason is not logged twice in a row.
    last_failure: String,
    /// What that failure says about the seed.
    state: SeedState,
}

/// Lists the other nodes that the configuration names.
fn other_seeds(config: &Config) -> Vec<Seed<'_>> {
    let contacts = &config.rabbitmq.found.contacts;
    let members = config.cluster.seeds.iter().chain(contacts);
    members
        .filter(|member| member.name != config.node.name)
        .map(|member| Seed {
            member,
            last_failure: String::new(),
            state: SeedState::Unknown,
        })
        .collect()
}

/// Sends the join request to one seed after the other. Returns the answer of the first seed that
/// admits this node, or `None` if none does.
///
/// # Errors
/// [`Error::Refused`] if a seed refuses for good. A node that only looks for a cluster by peer
/// discovery ignores refusals.
async fn request_join_from_seeds(
    config: &Config,
    tls: Option<&Credentials>,
    request: &AdmitNode,
    seeds: &mut [Seed<'_>],
) -> Result<Option<JoinedRow>, Error> {
    let ignores_refusals = uses_peer_discovery(config) && !config.cluster.join;
    for seed in seeds {
        let address = seed.member.address.to_string();
        let failure = match send_join_request(config, &address, tls.cloned(), request).await {
            Ok(answer) => {
                tracing::info!(by = seed.member.name, "the node has joined its cluster");
                return Ok(Some(answer));
            }
            Err(failure) => failure,
        };

        if discovery::is_refusal(&failure) && !ignores_refusals {
            return Err(Error::Refused(failure.text));
        }
        seed.state = SeedState::of(&failure);
        if failure.text != seed.last_failure {
            tracing::warn!(
                seed = seed.member.name,
                reason = failure.text,
                "cannot join the cluster yet"
            );
            seed.last_failure = failure.text;
        }
    }
    Ok(None)
}

/// Logs what the node waits for, and what an operator can do about it.
fn log_waiting_for_seed(config: &Config) {
    let name = &config.node.name;
    if !config.cluster.join {
        tracing::info!(
            "a new cluster forms once all listed nodes run: start them without waiting for this one"
        );
    } else if uses_peer_discovery(config) {
        tracing::warn!(
            "{name} is not in its own list of nodes, or has cluster.join, so it waits until a \
             listed node admits it. To form a new cluster with them, add {name} to \
             cluster_formation.classic_config.nodes on all nodes. To run it alone, remove the list"
        );
    } else {
        tracing::warn!(
            "{name} waits until a seed admits it. To form a new cluster, remove cluster.join"
        );
    }
}

/// Sends this node's join request to the cluster member at the given address.
pub(crate) async fn send_join_request(
    config: &Config,
    address: &str,
    tls: Option<Credentials>,
    request: &AdmitNode,
) -> Result<JoinedRow, Failure> {
    cluster_port::perform_on(&config.cluster, address, tls, request, JOIN_TIMEOUT).await
}

/// Asks another node to remove this one from the cluster. This node then deletes its data at its
/// next start.
pub(crate) async fn leave_cluster(
    config: &Config,
    tls: Option<&Credentials>,
    catalog: &Catalog,
) -> anyhow::Result<()> {
    let own_name = &config.node.name;
    let request = ForgetClusterNode {
        node: own_name.clone(),
        leaves: true,
        offline: false,
    };

    let mut reason = "none of the others runs".to_owned();
    for (_, other) in catalog.nodes() {
        if !other.live || other.name == *own_name {
            continue;
        }

        // The configured address takes precedence: this node may reach the peer by another address
        // than the advertised one.
        let configured = config
            .cluster
            .address_of(&other.name)
            .map(ToString::to_string);
        let address = configured.unwrap_or_else(|| other.address.clone());
        let tls = tls.cloned();
        match cluster_port::perform_on(&config.cluster, &address, tls, &request, LEAVE_TIMEOUT)
            .await
        {
            Ok(_) => return reset::write_reset_marker(&config.node.data_dir),
            Err(error) => reason = error.text,
        }
    }
    anyhow::bail!("the node cannot leave its cluster: {reason}")
}

#[cfg(test)]
mod tests;
