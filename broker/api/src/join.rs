//! The request of a node that joins a cluster.

use serde::{Deserialize, Serialize};
use warren_config::{Address, Config};
use warren_machines::metadata::Catalog;

use super::Request;

/// The node cannot tell the others where to reach it.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0}, where the node listens, is no address that others can reach: name it in cluster.seeds \
     with one"
)]
pub struct NoAddress(Address);

impl Request {
    /// The request with which the configured node joins a cluster. `data_dir_id` identifies its
    /// data directory by the first incarnation that used it, and `version` is the newest format
    /// version that it supports.
    pub fn join(config: &Config, data_dir_id: u64, version: u16) -> Result<Self, NoAddress> {
        let name = config.node.name.clone();
        let address = config.cluster.advertised_address(&name);
        if address.is_unspecified() {
            return Err(NoAddress(address));
        }
        // The cluster checks that it knows the seeds. RabbitMQ's list may also name nodes that have
        // left or are yet to come.
        let seeds = config
            .cluster
            .seeds
            .iter()
            .filter(|_| config.rabbitmq.config_dir.is_none());
        let seeds: Vec<&str> = seeds.map(|seed| seed.name.as_str()).collect();
        let request = Self::new("admit_node")
            .with("name", name)
            .with("address", address.to_string());
        let request = request
            .with("data_dir_id", data_dir_id)
            .with("takes_other_id", true);
        Ok(request.with("seeds", seeds).with("version", version))
    }
}

/// A node's name and advertised address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberRow {
    pub name: String,
    pub address: String,
}

impl MemberRow {
    pub fn all(catalog: &Catalog) -> Vec<Self> {
        catalog
            .nodes()
            .map(|(_, node)| Self {
                name: node.name.clone(),
                address: node.address.clone(),
            })
            .collect()
    }
}

/// The reply to a join request. Nodes exchange and store it, so the field names must not change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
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
