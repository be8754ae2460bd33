//! The HTTP API's list of queues, which combines the metadata with the leaders' statistics.

use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;
use warren_api::{
    Access, Caller, Cause, Columns, Effect, Failure, Handlers, Listing, NameFilter, Operation,
    RowSource, Scope, SortKey,
};
use warren_directory::statistics::QueueMetrics;
use warren_machines::metadata::{Catalog, Queue};
use warren_model::name::VhostName;

use super::row::{Extent, MissingNames, QueueRow, RowBuilder};
use super::status::{Nodes, QueueStatus};
use super::visible_vhosts;
use crate::Broker;
use crate::cluster::replicas::ReplicasByGroup;
use crate::statistics::{self, Reported, SampleParameters};

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<DescribeQueues>(broker);
}

/// The parameters that say which statistics a queue's row has.
#[derive(Deserialize, JsonSchema)]
pub struct StatisticsParameters {
    /// Leaves out all counts.
    #[serde(default)]
    pub disable_stats: bool,
    /// With `disable_stats`: keeps the numbers of messages.
    #[serde(default)]
    pub enable_queue_totals: bool,
    #[serde(flatten)]
    pub samples: SampleParameters,
}

impl StatisticsParameters {
    pub(super) fn extent(&self) -> Extent {
        if !self.disable_stats {
            Extent::Everything
        } else if self.enable_queue_totals {
            Extent::Totals
        } else {
            Extent::Identity
        }
    }
}

/// The failure for a queue whose counts no replica can tell. Autoscalers would read missing counts
/// as 0.
pub(super) fn uncounted(queue: &Queue) -> Failure {
    let queue = queue.resource();
    let text =
        format!("no replica of {queue} can tell its length; disable_stats=true asks for the rest");
    Failure::new(Cause::Unavailable, text)
}

/// Lists queues with their statistics. A page that selects queues by `name` fails if no replica can
/// tell the length of one of them.
#[derive(Deserialize, JsonSchema)]
pub struct DescribeQueues {
    /// Only those of this virtual host.
    pub vhost: Option<String>,
    #[serde(flatten)]
    pub statistics: StatisticsParameters,
    /// The request fails unless the counts of the queues with these names are known. Autoscalers
    /// add them up, whereas a list of all queues must not fail for one of them.
    #[serde(skip)]
    pub counts_required: Option<NameFilter>,
    /// Limits the list to these virtual hosts, even if the caller may see others by now. A front
    /// sets it if it shares the reply among callers.
    #[serde(skip)]
    pub within_vhosts: Option<Vec<VhostName>>,
}

impl DescribeQueues {
    /// The virtual hosts that the list covers for a caller who is authorized for its scope.
    pub fn vhosts(&self, catalog: &Catalog, caller: &Caller) -> Vec<VhostName> {
        let mut vhosts = match &self.vhost {
            Some(vhost) => vec![vhost.as_str().into()],
            None => visible_vhosts(catalog, caller),
        };
        if let Some(allowed) = &self.within_vhosts {
            vhosts.retain(|vhost| allowed.binary_search(vhost).is_ok());
        }
        vhosts
    }
}

impl Operation for DescribeQueues {
    const NAME: &str = "describe_queues";
    const ACCESS: Access = Access::Management;
    type Reply = Listing<DescribedQueues>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<Self::Reply, Failure> {
        let ranges = self.statistics.samples.ranges()?;
        let catalog = broker.catalog();
        let vhosts = self.vhosts(&catalog, caller);
        let queues: Vec<&Arc<Queue>> = vhosts
            .iter()
            .flat_map(|vhost| catalog.queues(vhost))
            .collect();

        let reported = statistics::leaders_of(broker, ranges, &queues).await;
        let mut replicas = query_replicas(broker, &queues, &reported).await;
        let builder = RowBuilder {
            nodes: Nodes::query(broker).await,
            extent: self.statistics.extent(),
            missing_names: MissingNames::Omitted,
        };

        if let Some(filter) = &self.counts_required
            && builder.extent != Extent::Identity
        {
            let mut unknown = queues.clone();
            unknown.retain(|queue| !is_counted(queue, &replicas, &reported));
            let unknown = filter.select(unknown, |queue| queue.name.as_str()).await?;
            if !unknown.is_empty() {
                // The cached answers may be older than a new queue's replicas.
                broker.caches.invalidate();
                replicas = query_replicas(broker, &queues, &reported).await;
            }
            for queue in unknown {
                if !is_counted(queue, &replicas, &reported) {
                    return Err(uncounted(queue));
                }
            }
        }

        Ok(Listing::new(DescribedQueues {
            queues: queues.into_iter().cloned().collect(),
            reported,
            replicas,
            builder,
        }))
    }
}

/// Queries the replicas of the queues for which the reported statistics are not enough.
async fn query_replicas(
    broker: &Broker,
    queues: &[&Arc<Queue>],
    reported: &Reported,
) -> Arc<ReplicasByGroup> {
    // Only a replica knows which consumer is active.
    let has_single_active_consumer = |queue: &Queue| queue.settings.single_active_consumer;
    statistics::replicas_of(broker, queues, reported, has_single_active_consumer).await
}

fn is_counted(queue: &Queue, replicas: &ReplicasByGroup, reported: &Reported) -> bool {
    let status = QueueStatus::new(queue, replicas, reported.get(&queue.group));
    status.metrics.is_some()
}

/// The data of the reply to [`DescribeQueues`].
pub struct DescribedQueues {
    queues: Vec<Arc<Queue>>,
    reported: Arc<Reported>,
    replicas: Arc<ReplicasByGroup>,
    builder: RowBuilder,
}

impl DescribedQueues {
    fn status(&self, index: usize) -> QueueStatus<'_> {
        let queue = &self.queues[index];
        QueueStatus::new(queue, &self.replicas, self.reported.get(&queue.group))
    }
}

impl RowSource for DescribedQueues {
    type Row<'a> = QueueRow<'a>;

    fn row_count(&self) -> usize {
        self.queues.len()
    }

    fn name(&self, index: usize) -> &str {
        &self.queues[index].name
    }

    fn scope(&self, index: usize) -> Scope<'_> {
        Scope::Vhost(&self.queues[index].vhost)
    }

    fn row(&self, index: usize, wanted: &Columns) -> QueueRow<'_> {
        self.builder.row(&self.status(index), wanted)
    }

    #[expect(clippy::cast_precision_loss, reason = "to sort by")]
    fn sort_key(&self, index: usize, path: &[String]) -> Option<SortKey> {
        let status = self.status(index);
        let unknown = QueueMetrics::default();
        let metrics = status.metrics.as_deref().unwrap_or(&unknown);

        let (field, rest) = path.split_first()?;
        Some(match (field.as_str(), rest) {
            ("name", []) => SortKey::Text(status.queue.name.to_string()),
            ("vhost", []) => SortKey::Text(status.queue.vhost.to_string()),
            ("consumers", []) => SortKey::Number(metrics.gauges.consumers as f64),
            ("message_stats", _) => SortKey::Number(metrics.messages.value_at_path(rest)?),
            _ => SortKey::Number(metrics.lengths.value_at_path(path)?),
        })
    }
}
