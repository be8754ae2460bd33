//! Checks that the metadata and the queues are available.

use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Effect, Failure, Handlers, Operation, Scope, pacing};
use warren_directory::statistics::SampleRanges;
use warren_machines::metadata::{Catalog, Kind, Queue};
use warren_model::pattern::Pattern;

use super::{HealthReport, check_metadata};
use crate::cluster::checks;
use crate::queues::status::QueueStatus;
use crate::{Broker, statistics};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<CheckVhosts>(broker);
    handlers.add::<CheckMetadataStore>(broker);
    handlers.add::<CheckQuorumCritical>(broker);
    handlers.add::<CheckMirrorSyncCritical>(broker);
    handlers.add::<CheckElectedLeaders>(broker);
}

/// A queue that has failed a health check.
#[derive(Serialize, JsonSchema)]
pub struct UnhealthyQueue {
    pub name: String,
    /// Such as `queue 'orders' in vhost '/'`.
    pub readable_name: String,
    pub virtual_host: String,
    #[serde(rename = "type")]
    pub kind: &'static str,
}

impl UnhealthyQueue {
    fn of(queue: &Queue) -> Self {
        Self {
            name: queue.name.to_string(),
            readable_name: queue.resource().to_string(),
            virtual_host: queue.vhost.to_string(),
            kind: queue.kind.name(),
        }
    }
}

/// Checks that all virtual hosts are up.
///
/// They are part of the metadata and have no processes, so they are up while the metadata advance.
#[derive(Deserialize, JsonSchema)]
pub struct CheckVhosts {}

impl Operation for CheckVhosts {
    const NAME: &str = "health_check_vhosts";
    const ACCESS: Access = Access::Management;
    type Reply = HealthReport;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<HealthReport, Failure> {
        Ok(check_metadata(broker))
    }
}

/// Checks that the node has the cluster's metadata, and that they advance.
#[derive(Deserialize, JsonSchema)]
pub struct CheckMetadataStore {}

impl Operation for CheckMetadataStore {
    const NAME: &str = "health_check_metadata_store";
    const ACCESS: Access = Access::Management;
    type Reply = HealthReport;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<HealthReport, Failure> {
        if !broker.catalog().is_bootstrapped() {
            return Ok(HealthReport::failed(
                "Metadata store has not yet been initialized",
            ));
        }
        Ok(check_metadata(broker))
    }
}

/// Checks that no queue would lose its quorum without this node.
#[derive(Deserialize, JsonSchema)]
pub struct CheckQuorumCritical {}

impl Operation for CheckQuorumCritical {
    const NAME: &str = "health_check_quorum_critical";
    const ACCESS: Access = Access::Management;
    type Reply = HealthReport;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<HealthReport, Failure> {
        if broker.nodes().len() == 1 {
            return Ok(HealthReport {
                reason: Some("single node cluster".to_owned()),
                ..HealthReport::ok()
            });
        }

        let critical = checks::critical_queues(broker).await;
        let reason = "There are queues that would lose their quorum if the node is shut down";
        Ok(fail_if_any(broker, caller, &critical, reason))
    }
}

/// Always passes, because there are no mirrored queues. It exists for tools made for older versions.
#[derive(Deserialize, JsonSchema)]
pub struct CheckMirrorSyncCritical {}

impl Operation for CheckMirrorSyncCritical {
    const NAME: &str = "health_check_mirror_sync_critical";
    const ACCESS: Access = Access::Management;
    type Reply = HealthReport;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, _: &Broker, _: &Caller) -> Result<HealthReport, Failure> {
        Ok(HealthReport::ok())
    }
}

/// Checks that all quorum queues have a leader.
#[derive(Deserialize, JsonSchema)]
pub struct CheckElectedLeaders {
    /// Only the queues of this virtual host.
    pub vhost: Option<String>,
    /// Only the queues whose names match this regular expression.
    pub pattern: Option<String>,
}

impl CheckElectedLeaders {
    fn covers(&self, queue: &Queue) -> bool {
        let vhost = self.vhost.as_deref();
        queue.kind == Kind::Quorum
            && !queue.is_hidden()
            && vhost.is_none_or(|vhost| vhost == queue.vhost.as_str())
    }
}

impl Operation for CheckElectedLeaders {
    const NAME: &str = "health_check_elected_leaders";
    const ACCESS: Access = Access::Management;
    type Reply = HealthReport;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        // Like the other health checks, that of all virtual hosts fails for every user alike.
        self.vhost.as_deref().map_or(Scope::Cluster, Scope::Vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<HealthReport, Failure> {
        let catalog = broker.catalog();
        let mut queues: Vec<&Arc<Queue>> = catalog
            .all_queues()
            .filter(|queue| self.covers(queue))
            .collect();
        if let Some(pattern) = &self.pattern {
            let pattern = Pattern::new(pattern)
                .map_err(|error| Failure::invalid(format!("not a pattern: {error}")))?;
            // The result for a pattern would tell the names of other tenants' queues.
            queues.retain(|queue| may_know(caller, queue, &catalog));
            let is_match = |queue: &&Arc<Queue>| pacing::try_match(&pattern, &queue.name);
            queues = pacing::matching("pattern", queues, is_match).await?;
        }

        let reported = statistics::leaders_of(broker, SampleRanges::default(), &queues).await;
        let replicas = statistics::replicas_of(broker, &queues, &reported, |_| false).await;
        let mut leaderless = Vec::new();
        for queue in queues {
            let state = QueueStatus::new(queue, &replicas, reported.get(&queue.group));
            if state.leader.is_none() {
                leaderless.push(Arc::clone(queue));
            }
        }

        let reason = "There are quorum queues without an elected leader";
        Ok(fail_if_any(broker, caller, &leaderless, reason))
    }
}

fn may_know(caller: &Caller, queue: &Queue, catalog: &Catalog) -> bool {
    caller.is_monitor() || caller.may_see_vhost(&queue.vhost, catalog)
}

/// A report that fails if there is an `unhealthy` queue. It names only those that the caller may
/// know of.
fn fail_if_any(
    broker: &Broker,
    caller: &Caller,
    unhealthy: &[Arc<Queue>],
    reason: &str,
) -> HealthReport {
    if unhealthy.is_empty() {
        return HealthReport::ok();
    }
    let catalog = broker.catalog();
    let known = unhealthy
        .iter()
        .filter(|queue| may_know(caller, queue, &catalog));
    HealthReport {
        queues: Some(known.map(|queue| UnhealthyQueue::of(queue)).collect()),
        ..HealthReport::failed(reason)
    }
}
