//! Admits a node to the cluster.

use std::path::Path;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Caller, Cause, Details, Document, Effect, Failure, Handlers, Hint, MemberRow,
    Operation, Scope,
};
use warren_config::{Address, Config};
use warren_directory::directory::Replica;
use warren_machines::metadata::{Catalog, Change, Queue, QueuePurpose, Refusal, recovery_epoch_of};
use warren_model::name::node_id_from_name;
use warren_proto::NodeId;

use super::replicas::own_metadata_replica;
use crate::Broker;
use crate::definitions::initial;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<AdmitNode>(broker);
}

/// Adds a new node to the cluster, or readmits a member that has lost its data.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct AdmitNode {
    pub name: String,
    /// Where the other nodes reach the node, as `HOST:PORT`.
    pub address: String,
    /// Identifies the node's data directory by the first incarnation that used it.
    pub data_dir_id: u64,
    /// Whether the node accepts another id for its data directory. Release 0.1.0 does not.
    #[serde(default)]
    pub takes_other_id: bool,
    /// The nodes that the node's configuration names, all of which must be part of the cluster.
    #[serde(default)]
    pub seeds: Vec<String>,
    /// Whether the node first wants to hear from its other seeds if this one is an unused lone node.
    #[serde(default)]
    pub declines_unused: bool,
    /// The newest format version that the node supports.
    pub version: u16,
}

/// The reply to a join request. Nodes exchange and store it, so the field names must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct JoinedRow {
    pub cluster_id: String,
    /// The placement epoch that added the node to the metadata group; `u64::MAX` if the node was
    /// part of the cluster before.
    pub placement_epoch: u64,
    /// The epoch of the cluster's latest forced recovery; 0 if there was none.
    pub recovery_epoch: u64,
    pub members: Vec<MemberRow>,
    /// The id that the node's data directory has to take; 0 from release 0.1.0, which accepts only
    /// the one in the request.
    pub data_dir_id: u64,
}

impl Document for JoinedRow {}

/// The node cannot tell the others where to reach it.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0}, where the node listens, is no address that others can reach: name it in cluster.seeds \
     with one"
)]
pub struct NoAddress(Address);

impl Operation for AdmitNode {
    const NAME: &str = "admit_node";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = JoinedRow;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        let details = Details::new()
            .with("node", &self.name)
            .with("address", &self.address);
        Effect::Changes(details)
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<JoinedRow, Failure> {
        if self.declines_unused && is_unused_lone_node(broker) {
            let text = "the node is a cluster of one, and unused";
            return Err(Failure::new(Cause::Temporary, text).with_hint(Hint::UnusedLoneNode));
        }

        let outcome = self.admit(broker).await;
        if broker.info.had_cluster || !broker.catalog().cluster_id().is_empty() {
            return outcome.map_err(|failure| failure.with_hint(Hint::MayHaveCluster));
        }
        outcome
    }
}

impl AdmitNode {
    /// Checks the request, and adds the node to the metadata.
    async fn admit(self, broker: &Broker) -> Result<JoinedRow, Failure> {
        let node = node_id_from_name(&self.name);
        let data_dir_id = self.usable_data_dir_id(&broker.catalog(), node);
        let is_rejoining = broker.catalog().is_rejoining(node, &self.name, data_dir_id);
        let metadata = metadata_replica(broker).await?;

        // A two-node cluster cannot commit anything without its other voter. So that voter is
        // readmitted without a commit. This is safe, because removing it in the meantime would have
        // needed a commit too.
        let is_needed_to_commit =
            is_rejoining && metadata.is_pair && metadata.voters.contains(&node);
        if !is_needed_to_commit && !broker.directory.is_metadata_caught_up() {
            let text = "the node is waiting for its cluster";
            return Err(Failure::new(Cause::Temporary, text));
        }

        let catalog = broker.catalog();
        self.check_configuration(broker, &catalog, node)?;
        if metadata.recovery_epoch > recovery_epoch_of(catalog.cluster_id()) {
            let text =
                "a forced recovery is in progress, and the cluster's members are not known yet";
            return Err(Failure::new(Cause::Temporary, text));
        }
        if broker.running_ids().contains(&node) {
            let name = &self.name;
            let text = format!("node '{name}' is part of the cluster already, and runs");
            return Err(Failure::new(Cause::Temporary, text));
        }

        // Commit the join even for a returning member: this node's catalog may be stale, and only
        // the commit shows whether the member was removed meanwhile.
        let has_same_address = catalog
            .node(node)
            .is_some_and(|known| known.address == self.address);
        if !is_needed_to_commit || !has_same_address {
            let join = Change::JoinNode {
                node,
                name: self.name.clone(),
                address: self.address,
                data_dir_id,
            };
            broker.submit(join).await?;
        }

        let reply = joined_row(broker, node, data_dir_id).await?;
        tracing::info!(node = self.name, data_dir_id, "a node joins the cluster");
        Ok(reply)
    }

    /// The request with which the configured node joins a cluster.
    ///
    /// # Errors
    ///
    /// If the node listens on a wildcard address, and advertises no other.
    pub fn for_node(config: &Config, data_dir_id: u64, version: u16) -> Result<Self, NoAddress> {
        let name = config.node.name.clone();
        let address = config.cluster.advertised_address(&name);
        if address.is_unspecified() {
            return Err(NoAddress(address));
        }

        // With `cluster.join`, the seeds name nodes of the cluster, which checks that. Any other
        // list, and RabbitMQ's always, may also name nodes that have left or are yet to come.
        let mut seeds = Vec::new();
        if config.cluster.join && config.rabbitmq.config_dir.is_none() {
            seeds.extend(config.cluster.seeds.iter().map(|seed| seed.name.clone()));
        }
        Ok(Self {
            name,
            address: address.to_string(),
            data_dir_id,
            takes_other_id: true,
            seeds,
            declines_unused: false,
            version,
        })
    }

    /// Ids come from clocks. If one of those was wrong, a new data directory can have a lower id
    /// than a forgotten one, and must take another.
    fn usable_data_dir_id(&self, catalog: &Catalog, node: NodeId) -> u64 {
        let Some((_, forgotten)) = catalog.removed_nodes().find(|(other, _)| *other == node) else {
            return self.data_dir_id;
        };
        if self.data_dir_id >= forgotten.until || !self.takes_other_id {
            return self.data_dir_id;
        }

        // The id must also differ from that of a directory with which the node has come back and
        // run since.
        let latest_incarnation = catalog
            .node(node)
            .map_or(0, |known| known.process.incarnation);
        forgotten.until.max(latest_incarnation).saturating_add(1)
    }

    /// Fails if the node's configuration or its release does not suit this cluster.
    fn check_configuration(
        &self,
        broker: &Broker,
        catalog: &Catalog,
        node: NodeId,
    ) -> Result<(), Failure> {
        let Self { name, address, .. } = self;
        let parsed_address = address.parse::<Address>();
        if !parsed_address.is_ok_and(|address| !address.is_unspecified()) {
            let text = format!("{address} is not an address that other nodes can reach");
            return Err(Failure::invalid(text));
        }

        let names = broker.nodes();
        if let Some(other) = names.get(&node)
            && other != name
        {
            let text = format!("the name {name} has the id of node '{other}': choose another one");
            return Err(Failure::invalid(text));
        }

        if self.version < catalog.format_version() {
            let refusal = Refusal::NodeTooOld {
                node: name.clone(),
                supported: self.version,
                agreed: catalog.format_version(),
            };
            return Err(Failure::invalid(refusal.to_string()));
        }

        for (_, member) in catalog.nodes() {
            let advertised = member.address.parse::<Address>();
            if advertised.is_ok_and(|address| address.is_unspecified()) {
                return Err(Failure::invalid(format!(
                    "node '{}' has no advertised address: name it in its cluster.seeds, and start \
                     it again",
                    member.name
                )));
            }
        }

        let members: Vec<String> = names.into_values().collect();
        for seed in &self.seeds {
            if seed != name && !members.contains(seed) {
                return Err(Failure::invalid(format!(
                    "cluster.seeds names '{seed}', which is not part of the cluster of {}",
                    members.join(", ")
                )));
            }
        }
        Ok(())
    }
}

/// Whether this node is alone, and has no data of its own. The count of its messages may lag, so this
/// must not decide about deleting anything.
fn is_unused_lone_node(broker: &Broker) -> bool {
    let catalog = broker.catalog();
    let is_store = |queue: &Arc<Queue>| queue.purpose == QueuePurpose::ProtocolStore;
    broker.nodes().len() == 1
        && broker.own_statistics().queue_totals().lengths.messages == 0
        && !catalog.all_queues().any(is_store)
        && initial::are_unchanged(Path::new(&broker.info.data_dir), &catalog)
}

/// The reply for a node that has been admitted.
async fn joined_row(broker: &Broker, node: NodeId, data_dir_id: u64) -> Result<JoinedRow, Failure> {
    let catalog = broker.catalog();
    let member = catalog.node(node).ok_or_else(Failure::unavailable)?;
    let placement_epoch = if member.data_dir_id == data_dir_id && member.joined > 0 {
        member.joined
    } else {
        u64::MAX
    };

    Ok(JoinedRow {
        cluster_id: catalog.cluster_id().to_owned(),
        placement_epoch,
        recovery_epoch: metadata_replica(broker).await?.recovery_epoch,
        members: MemberRow::all(&catalog),
        data_dir_id,
    })
}

async fn metadata_replica(broker: &Broker) -> Result<Replica, Failure> {
    let replica = own_metadata_replica(broker).await;
    replica.ok_or_else(Failure::unavailable)
}
