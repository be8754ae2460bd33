//! Statistics of the whole cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rustc_hash::FxHashMap;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use warren_cluster::{GroupId, NodeId};
use warren_directory::statistics::{
    ExchangeMetrics as Exchanges, LoginSource, Logins, QueueMetrics, RowKind, SampleRanges,
    StatisticsTotals,
};
use warren_machines::metadata::Queue;

use crate::Broker;
use crate::cluster::listings;
use crate::local::Question;
use crate::queues::row::Replicas;

mod shown;

pub use shown::{SampleParameters, ShownReading};

/// The maximum number of queues whose replicas are queried for a queue list. Each replica takes a
/// separate query.
const QUERIED_MAX: usize = 500;

/// Lists of more than [`QUERIED_MAX`] queues use cached statistics up to this age, and refresh them
/// in the background.
const STALENESS_MAX: Duration = Duration::from_secs(2);

/// Longer queue lists omit samples, because each queue may have thousands.
const QUEUES_WITH_SAMPLES_MAX: usize = 500;

pub(crate) fn register(_handlers: &mut warren_api::Handlers, _broker: &crate::Broker) {}

/// The statistics of each queue, with the node of its leader or its stand-in.
pub type Reported = FxHashMap<GroupId, (NodeId, QueueMetrics)>;

/// The best statistics that any node has of these queues. An empty `groups` selects all queues.
pub async fn queue_metrics(broker: &Broker, groups: Vec<GroupId>, spans: SampleRanges) -> Reported {
    let mut best = Reported::default();
    let rank = |metrics: &QueueMetrics| metrics.stand_in_at.unwrap_or(u64::MAX);
    for (node, metrics) in statistics::<QueueMetrics>(broker, RowKind::Queues(groups), spans).await
    {
        if best
            .get(&metrics.group)
            .is_none_or(|(_, known)| rank(known) < rank(&metrics))
        {
            best.insert(metrics.group, (node, metrics));
        }
    }
    best
}

/// Finds out which queues without a leader this node stands in for. Nodes that hear each other
/// choose alike.
pub(crate) async fn choose_stand_ins(broker: &Broker) {
    let groups = broker.own_statistics().leaderless_queues();
    if !groups.is_empty() {
        for (group, (node, _)) in queue_metrics(broker, groups, SampleRanges::default()).await {
            broker
                .own_statistics()
                .set_stand_in(group, node == broker.directory.node());
        }
    }
}

/// The number of queues of whose nodes this one reaches none.
pub fn unreachable_queues(broker: &Broker) -> usize {
    let (running, catalog) = (broker.running_ids(), broker.catalog());
    if running.len() == broker.nodes().len() {
        return 0;
    }
    let listed = catalog.all_queues().filter(|queue| queue.is_listed());
    listed
        .filter(|queue| !queue.nodes().iter().any(|node| running.contains(node)))
        .count()
}

/// Resets the counters of login attempts on `node`.
pub async fn reset_login_counts(broker: &Broker, node: NodeId) {
    broker.rows_of_all(Question::ForgetLogins { node }).await;
}

/// The rows of all nodes that answer in time, each with its node. [`RowKind`] specifies their
/// type.
pub async fn statistics<T: DeserializeOwned>(
    broker: &Broker,
    kind: RowKind,
    spans: SampleRanges,
) -> Vec<(NodeId, T)> {
    let mut answers = broker.ask_all(Question::Statistics(kind, spans)).await;
    answers.sort_by_key(|(node, _)| *node);
    let mut all = Vec::with_capacity(answers.iter().map(|(_, rows)| rows.len()).sum());
    for (node, rows) in answers {
        // A node with another version may send different rows: skip those that cannot be
        // parsed.
        all.extend(
            rows.iter()
                .filter_map(|row| Some((node, serde_json::from_str(row).ok()?))),
        );
    }
    all
}

/// The row of the login attempts with a protocol, from one source or from all.
pub fn login_row(protocol: &str, source: Option<&LoginSource>, logins: Logins) -> Value {
    let mut row = json!(
        source.map(|source| json!({"remote_address": source.address, "username": source.user}))
    );
    row["protocol"] = protocol.into();
    row["auth_attempts"] = (logins.failed + logins.succeeded).into();
    row["auth_attempts_failed"] = logins.failed.into();
    row["auth_attempts_succeeded"] = logins.succeeded.into();
    row
}

pub async fn vhost_metrics(
    broker: &Broker,
    spans: SampleRanges,
) -> BTreeMap<String, StatisticsTotals> {
    let mut vhosts = BTreeMap::<_, StatisticsTotals>::new();
    for (_, (vhost, sums)) in
        statistics::<(String, StatisticsTotals)>(broker, RowKind::Vhosts, spans).await
    {
        vhosts.entry(vhost).or_default().add(&sums);
    }
    vhosts
}

/// Statistics of the exchanges that have been published to, optionally filtered by vhost and
/// name.
pub async fn exchange_metrics(
    broker: &Broker,
    vhost: Option<&str>,
    name: Option<&str>,
    spans: SampleRanges,
) -> Exchanges {
    let kind = RowKind::Exchanges {
        vhost: vhost.map(str::to_owned),
        name: name.map(str::to_owned),
    };
    let mut exchanges = Exchanges::default();
    for (_, (key, messages)) in statistics(broker, kind, spans).await {
        exchanges.entry(key).or_default().add(&messages);
    }
    exchanges
}

/// The statistics of these queues, with the requested samples or from the cache.
pub async fn leaders_of(
    broker: &Broker,
    spans: SampleRanges,
    queues: &[&Arc<Queue>],
) -> Arc<Reported> {
    if spans != SampleRanges::default() && (1..=QUEUES_WITH_SAMPLES_MAX).contains(&queues.len()) {
        return Arc::new(
            queue_metrics(
                broker,
                queues.iter().map(|queue| queue.group).collect(),
                spans,
            )
            .await,
        );
    }
    let owned = broker.clone();
    let query = async move { queue_metrics(&owned, Vec::new(), SampleRanges::default()).await };
    // With many queues a refresh is slow, so serve the previous result and refresh it for the
    // next request.
    broker
        .caches
        .leaders
        .get_or_stale(
            |_, age| queues.len() > QUERIED_MAX && age < STALENESS_MAX,
            query,
        )
        .await
}

/// Queries up to [`QUERIED_MAX`] of `queues` for their live status: those without a leader and
/// those that `needs_query` selects.
pub async fn replicas_of(
    broker: &Broker,
    queues: &[&Arc<Queue>],
    leaders: &Reported,
    needs_query: fn(&Queue) -> bool,
) -> Arc<Replicas> {
    let is_led = |group| {
        leaders
            .get(group)
            .is_some_and(|(_, metrics)| metrics.stand_in_at.is_none())
    };
    let asked = queues
        .iter()
        .filter(|queue| !is_led(&queue.group) || needs_query(queue));
    query_replicas(
        broker,
        asked.take(QUERIED_MAX).map(|queue| queue.group).collect(),
    )
    .await
}

/// Queries the replicas of `asked`, or those of all queues if the cluster has few, which is
/// cheap.
pub async fn query_replicas(broker: &Broker, asked: Vec<GroupId>) -> Arc<Replicas> {
    if broker.catalog().all_queues().take(QUERIED_MAX + 1).count() <= QUERIED_MAX {
        return broker
            .caches
            .replicas
            .get(listings::replicas(broker, Vec::new(), false))
            .await;
    }
    if asked.is_empty() {
        return Arc::default();
    }
    Arc::new(listings::replicas(broker, asked, false).await)
}
