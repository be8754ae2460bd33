//! Statistics of the whole cluster. Each node keeps its own, and the node that is asked adds them up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rustc_hash::FxHashMap;
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Caller, Effect, EncodedAnswer, Failure, Handlers, Operation, Scope, encode_query,
};
use warren_cluster::{GroupId, NodeId};
use warren_directory::statistics::{
    ExchangeMetrics, QueueMetrics, RowKind, SampleRanges, StatisticsTotals,
};
use warren_machines::metadata::Queue;

use crate::Broker;
use crate::cluster::replicas::{self, ReplicasByGroup};
use crate::node::facts;
use crate::peers::{self, Patience};

mod queue_totals;
mod shown;
pub mod sizes;

pub use queue_totals::QueueTotals;
pub use shown::{SampleParameters, ShownReading, sample_ranges};

/// The maximum number of queues whose replicas are queried for a queue list. Each replica takes a
/// separate query.
const QUERIED_MAX: usize = 500;

/// Lists of more than [`QUERIED_MAX`] queues use cached statistics up to this age, and refresh them
/// in the background.
const STALENESS_MAX: Duration = Duration::from_secs(2);

/// Longer queue lists omit samples, because each queue may have thousands.
const QUEUES_WITH_SAMPLES_MAX: usize = 500;

pub(crate) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ResetStatistics>(broker);
    handlers.add::<sizes::ListMessageSizes>(broker);

    let own = broker.own_statistics().clone();
    handlers.add_encoded_query(OwnStatistics::NAME, move |OwnStatistics(kind, ranges)| {
        let own = own.clone();
        Box::pin(async move {
            EncodedAnswer {
                rows: own.json_rows(&kind, ranges),
                ..EncodedAnswer::default()
            }
        })
    });
}

/// Asks a node for a part of its statistics. It is no [`Query`](warren_api::Query), because the type
/// of its rows depends on the [`RowKind`].
#[derive(Serialize, Deserialize)]
struct OwnStatistics(RowKind, SampleRanges);

impl OwnStatistics {
    const NAME: &str = "statistics";
}

/// The statistics of each queue, with the node of its leader or its stand-in.
pub type Reported = FxHashMap<GroupId, (NodeId, QueueMetrics)>;

/// Does nothing: statistics cover a day in buffers of fixed size, so there is no memory to reclaim.
#[derive(Deserialize, JsonSchema)]
pub struct ResetStatistics {
    /// It must be a member of the cluster.
    pub node: Option<String>,
}

impl Operation for ResetStatistics {
    const NAME: &str = "reset_statistics";
    const ACCESS: Access = Access::Administrator;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        if let Some(name) = &self.node {
            facts::member_id(broker, name)?;
        }
        Ok(())
    }
}

/// The rows of all nodes that answer in time, each with its node. [`RowKind`] specifies their
/// type.
pub async fn statistics<T: DeserializeOwned>(
    broker: &Broker,
    kind: RowKind,
    ranges: SampleRanges,
) -> Vec<(NodeId, T)> {
    let query = encode_query(OwnStatistics::NAME, &OwnStatistics(kind, ranges));
    let mut answers = peers::ask_encoded(broker, query, Patience::Usual).await;
    answers.sort_by_key(|(node, _)| *node);

    let mut all = Vec::with_capacity(answers.iter().map(|(_, rows)| rows.len()).sum());
    for (node, rows) in answers {
        for row in rows {
            // A node of another release may send rows that this one cannot read.
            if let Ok(row) = serde_json::from_str(&row) {
                all.push((node, row));
            }
        }
    }
    all
}

/// The statistics of each virtual host that has had activity.
pub async fn vhost_metrics(
    broker: &Broker,
    ranges: SampleRanges,
) -> BTreeMap<String, StatisticsTotals> {
    let mut vhosts: BTreeMap<String, StatisticsTotals> = BTreeMap::new();
    for (_, (vhost, totals)) in statistics(broker, RowKind::Vhosts, ranges).await {
        vhosts.entry(vhost).or_default().add(&totals);
    }
    vhosts
}

/// The statistics of the exchanges that have been published to, optionally filtered by virtual host
/// and name.
pub async fn exchange_metrics(
    broker: &Broker,
    vhost: Option<&str>,
    name: Option<&str>,
    ranges: SampleRanges,
) -> ExchangeMetrics {
    let kind = RowKind::Exchanges {
        vhost: vhost.map(str::to_owned),
        name: name.map(str::to_owned),
    };
    let mut exchanges = ExchangeMetrics::default();
    for (_, (key, messages)) in statistics(broker, kind, ranges).await {
        exchanges.entry(key).or_default().add(&messages);
    }
    exchanges
}

/// The best statistics that any node has of these queues. An empty `groups` selects all queues.
pub async fn queue_metrics(
    broker: &Broker,
    groups: Vec<GroupId>,
    ranges: SampleRanges,
) -> Reported {
    let reports = statistics::<QueueMetrics>(broker, RowKind::Queues(groups), ranges).await;
    let mut best = Reported::default();
    for (node, metrics) in reports {
        let known = best.get(&metrics.group);
        if known.is_none_or(|(_, known)| rank(known) < rank(&metrics)) {
            best.insert(metrics.group, (node, metrics));
        }
    }
    best
}

/// Orders the reports on one queue: the leader's is the best, then that of the most advanced replica.
fn rank(metrics: &QueueMetrics) -> u64 {
    metrics.stand_in_at.unwrap_or(u64::MAX)
}

/// Finds out which queues without a leader this node stands in for. Nodes that hear each other
/// choose alike.
pub(crate) async fn choose_stand_ins(broker: &Broker) {
    let own = broker.own_statistics();
    let groups = own.leaderless_queues();
    if groups.is_empty() {
        return;
    }
    for (group, (node, _)) in queue_metrics(broker, groups, SampleRanges::default()).await {
        own.set_stand_in(group, node == broker.own_id());
    }
}

/// The number of queues that have no replica on any node that this one reaches.
pub fn unreachable_queues(broker: &Broker) -> usize {
    let running = broker.running_ids();
    if running.len() == broker.nodes().len() {
        return 0;
    }
    broker
        .catalog()
        .all_queues()
        .filter(|queue| queue.is_listed())
        .filter(|queue| !queue.nodes().iter().any(|node| running.contains(node)))
        .count()
}

/// The statistics of these queues, with the requested samples or from the cache.
pub async fn leaders_of(
    broker: &Broker,
    ranges: SampleRanges,
    queues: &[&Arc<Queue>],
) -> Arc<Reported> {
    let wants_samples = ranges != SampleRanges::default();
    if wants_samples && (1..=QUEUES_WITH_SAMPLES_MAX).contains(&queues.len()) {
        let groups = queues.iter().map(|queue| queue.group).collect();
        return Arc::new(queue_metrics(broker, groups, ranges).await);
    }

    // With many queues a refresh is slow, so the previous result is served, and refreshed for the
    // next request.
    let will_do = |_: &Reported, age| queues.len() > QUERIED_MAX && age < STALENESS_MAX;
    let owned = broker.clone();
    let query = async move { queue_metrics(&owned, Vec::new(), SampleRanges::default()).await };
    broker.caches.leaders.get_or_stale(will_do, query).await
}

/// Queries up to `QUERIED_MAX` of `queues` for their live status: those without a leader and
/// those that `needs_query` selects.
pub async fn replicas_of(
    broker: &Broker,
    queues: &[&Arc<Queue>],
    leaders: &Reported,
    needs_query: fn(&Queue) -> bool,
) -> Arc<ReplicasByGroup> {
    let mut asked = Vec::new();
    for queue in queues {
        let report = leaders.get(&queue.group);
        let has_leader = report.is_some_and(|(_, metrics)| metrics.stand_in_at.is_none());
        if !has_leader || needs_query(queue) {
            asked.push(queue.group);
        }
        if asked.len() == QUERIED_MAX {
            break;
        }
    }
    query_replicas(broker, asked).await
}

/// Queries the replicas of `asked`, or those of all queues if the cluster has few, which is
/// cheap.
pub async fn query_replicas(broker: &Broker, asked: Vec<GroupId>) -> Arc<ReplicasByGroup> {
    let has_few_queues = broker.catalog().all_queues().nth(QUERIED_MAX).is_none();
    if has_few_queues {
        let query = replicas::replicas(broker, Vec::new(), false);
        return broker.caches.replicas.get(query).await;
    }
    if asked.is_empty() {
        return Arc::default();
    }
    Arc::new(replicas::replicas(broker, asked, false).await)
}
