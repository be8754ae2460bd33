//! A node's part in migrations, and its access to their records.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use actix_rt::ArbiterHandle;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use warren_api::Failure;
use warren_config::Config;
use warren_directory::directory::Directory;
use warren_directory::metadata::MetadataClient;
use warren_machines::metadata::migration::{Migration, QueueTransfer, Stage};
use warren_model::name::VhostName;
use warren_operations::Broker;
use warren_proto::tls::Settings;

use crate::relay::Relays;
use crate::seal::Seal;
use crate::source::Api;

/// How often the record and the source are looked at while somebody waits.
pub(crate) const TICK: Duration = Duration::from_millis(50);

/// What the commands and the drivers of migrations on one node work with.
pub struct Migrations {
    pub(crate) broker: Broker,
    pub(crate) directory: Arc<Directory>,
    pub(crate) metadata: MetadataClient,
    pub(crate) relays: Relays,
    /// The defaults for connections to the source.
    pub(crate) tls: Settings,
    pub(crate) seal: Seal,
    /// How many replicas a new queue gets, unless it asks for another number.
    pub(crate) default_replica_count: usize,
    /// Where the commands and the drivers run, once the node has started.
    pub(crate) thread: OnceLock<ArbiterHandle>,
    /// The migrations that this node drives, by virtual host.
    pub(crate) progress: Mutex<BTreeMap<String, Progress>>,
}

/// What a driver knows beyond the record. Nodes exchange it, so the field names must not change.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Progress {
    pub(crate) stage: Stage,
    /// By the name of the queue.
    #[serde(rename = "accounts")]
    pub(crate) transfers: BTreeMap<String, QueueTransfer>,
    pub(crate) notes: Vec<String>,
}

impl Migrations {
    pub fn new(
        config: &Config,
        broker: Broker,
        directory: Arc<Directory>,
        metadata: MetadataClient,
    ) -> Self {
        let tls = config.bridge.tls.clone();
        Self {
            relays: Relays::new(broker.view().clone(), tls.clone()),
            broker,
            directory,
            metadata,
            tls,
            seal: Seal::new(config.cluster.shared_secret()),
            default_replica_count: config.cluster.reconciler().default_group_size,
            thread: OnceLock::new(),
            progress: Mutex::default(),
        }
    }

    /// What passes this node's clients on to the sources of their virtual hosts.
    pub fn relays(&self) -> Relays {
        self.relays.clone()
    }

    /// A client of the source that the record names.
    pub(crate) fn source_api(&self, record: &Migration) -> Result<Api, Failure> {
        let Some(password) = self.seal.open(&record.source.sealed_password) else {
            return Err(Failure::invalid(
                "the cluster's secret has changed: give the source's password again with `migrate \
                 start`",
            ));
        };
        Ok(Api::new(record.source.clone(), password, &self.tls))
    }

    /// The record of a virtual host's migration, as this node knows it.
    pub(crate) fn record(&self, vhost: &str) -> Option<Migration> {
        self.broker.catalog().migration(vhost).cloned()
    }

    pub(crate) fn stage(&self, vhost: &str) -> Stage {
        self.broker.catalog().migration_stage(vhost)
    }

    /// Stores the record. That fails if another one has been stored since it was read.
    pub(crate) async fn store(&self, vhost: &VhostName, record: Migration) -> Result<(), Failure> {
        let stage_before = self.stage(vhost);
        let stage = record.stage;
        self.broker.submit(record.into_set_change(vhost)).await?;
        if stage != stage_before {
            tracing::info!(%vhost, ?stage, "a migration has entered a stage");
        }
        Ok(())
    }

    /// Changes the record. If its driver stores another one meanwhile, `edit` is applied to that.
    pub(crate) async fn update(
        &self,
        vhost: &VhostName,
        edit: impl Fn(&Migration) -> Result<Migration, Failure>,
    ) -> Result<(), Failure> {
        while let Some(record) = self.record(vhost) {
            let result = self.store(vhost, edit(&record)?).await;
            if result.is_ok() || self.record(vhost) == Some(record) {
                return result;
            }
        }
        Ok(())
    }
}
