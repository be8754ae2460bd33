//! The request of a node that joins a cluster.

use warren_config::{Address, Config};

use super::{MemberRow, Request};

/// The node cannot tell the others where to reach it.
#[derive(Debug, thiserror::Error)]
#[error("{0}, where the node listens, is no address that others can reach: name it in cluster.seeds with one")]
pub struct NoAddress(Address);

impl Request {
    /// The request with which the configured node joins a cluster.
    pub fn join(config: &Config, data_dir_id: u64) -> Result<Self, NoAddress> {
        let name = config.node.name.clone();
        let address = config.cluster.advertised_address(&name);
        if address.is_unspecified() {
            return Err(NoAddress(address));
        }
        // The cluster checks that it knows the seeds. RabbitMQ's list may also name nodes that have left or are yet to come.
        let seeds = config.cluster.seeds.iter().filter(|_| config.rabbitmq.config_dir.is_none());
        let seeds = seeds.map(|seed| MemberRow { name: seed.name.clone(), address: seed.address.to_string() });
        Ok(Self::JoinCluster { name, address: address.to_string(), data_dir_id, seeds: seeds.collect() })
    }
}
