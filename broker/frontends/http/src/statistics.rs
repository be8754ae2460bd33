//! Cluster-wide statistics. Each node keeps its own, see [`warren_directory::statistics`]; this
//! module adds them up.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Map, Value};
use warren_cluster::GroupId;
pub(super) use warren_directory::statistics::ExchangeMetrics as Exchanges;
use warren_directory::statistics::{RowKind, SampleRanges, StatisticsTotals};
use warren_machines::metadata::Queue;
pub(super) use warren_operations::Reported;
use warren_operations::queue_row::Replicas;

use super::Api;
use super::request::Call;
use super::response::Response;

/// The maximum number of queues whose replicas are queried for a queue list. Each replica takes a
/// separate query.
const QUERIED_MAX: usize = 500;

/// Lists of more than [`QUERIED_MAX`] queues use cached statistics up to this age, and refresh them
/// in the background.
const STALENESS_MAX: Duration = Duration::from_secs(2);

/// Longer queue lists omit samples, because each queue may have thousands.
const QUEUES_WITH_SAMPLES_MAX: usize = 500;

/// The lengths of this many `queues`, with the numbers of those that have a stand-in and of those
/// that are left out.
pub(super) fn queue_totals(
    api: &Api,
    sums: &StatisticsTotals,
    queues: usize,
) -> Map<String, Value> {
    let unknown = (queues as u64).saturating_sub(sums.queues.queues);
    // A sum of 0 would say that these queues are empty. While all nodes run, they are usually new,
    // and about to report.
    let is_unknown = unknown > 0
        && sums.lengths.now.messages == 0
        && api.admin.running().len() < api.admin.nodes().len();
    let mut totals = if is_unknown {
        Map::new()
    } else {
        sums.lengths.to_json()
    };
    totals.insert(
        "queues_counted_by_replica".to_owned(),
        sums.queues.stand_ins.into(),
    );
    totals.insert("queues_not_counted".to_owned(), unknown.into());
    totals
}

/// The sample ranges requested in the query string.
pub(super) fn spans(call: &Call) -> Result<SampleRanges, Response> {
    SampleRanges::from_parameters(|name| call.query(name)).map_err(|invalid| {
        let name = invalid.prefix;
        let given = |what| call.query(&format!("{name}_{what}")).unwrap_or_default();
        let (age, incr) = (given("age"), given("incr"));
        let text = format!("Invalid range parameters: age {age}, incr {incr}");
        Response::error(400, "invalid_range_parameters", text)
    })
}

impl Api {
    pub(super) async fn vhost_metrics(
        &self,
        spans: SampleRanges,
    ) -> BTreeMap<String, StatisticsTotals> {
        let mut vhosts = BTreeMap::<_, StatisticsTotals>::new();
        for (_, (vhost, sums)) in self
            .admin
            .statistics::<(String, StatisticsTotals)>(RowKind::Vhosts, spans)
            .await
        {
            vhosts.entry(vhost).or_default().add(&sums);
        }
        vhosts
    }

    /// Statistics of the exchanges that have been published to, optionally filtered by vhost and
    /// name.
    pub(super) async fn exchange_metrics(
        &self,
        vhost: Option<&str>,
        name: Option<&str>,
        spans: SampleRanges,
    ) -> Exchanges {
        let kind = RowKind::Exchanges {
            vhost: vhost.map(str::to_owned),
            name: name.map(str::to_owned),
        };
        let mut exchanges = Exchanges::default();
        for (_, (key, messages)) in self.admin.statistics(kind, spans).await {
            exchanges.entry(key).or_default().add(&messages);
        }
        exchanges
    }

    /// The statistics of these queues, with the requested samples or from the cache.
    pub(super) async fn leaders_of(
        self: &Rc<Self>,
        call: &Call,
        queues: &[&Arc<Queue>],
    ) -> Result<Rc<Reported>, Response> {
        let spans = spans(call)?;
        if spans != SampleRanges::default() && (1..=QUEUES_WITH_SAMPLES_MAX).contains(&queues.len())
        {
            return Ok(Rc::new(
                self.admin
                    .queue_metrics(queues.iter().map(|queue| queue.group).collect(), spans)
                    .await,
            ));
        }
        let api = self.clone();
        let query = async move {
            api.admin
                .queue_metrics(Vec::new(), SampleRanges::default())
                .await
        };
        // With many queues a refresh is slow, so serve the previous result and refresh it for the
        // next request.
        Ok(self
            .caches
            .leaders
            .get_or_stale(
                |_, age| queues.len() > QUERIED_MAX && age < STALENESS_MAX,
                query,
            )
            .await)
    }

    /// Queries up to [`QUERIED_MAX`] of `queues` for their live status: those without a leader and
    /// those that `needs_query` selects.
    pub(super) async fn replicas_of(
        &self,
        queues: &[&Arc<Queue>],
        leaders: &Reported,
        needs_query: fn(&Queue) -> bool,
    ) -> Rc<Replicas> {
        let is_led = |group| {
            leaders
                .get(group)
                .is_some_and(|(_, metrics)| metrics.stand_in_at.is_none())
        };
        let asked = queues
            .iter()
            .filter(|queue| !is_led(&queue.group) || needs_query(queue));
        self.query_replicas(asked.take(QUERIED_MAX).map(|queue| queue.group).collect())
            .await
    }

    /// Queries the replicas of `asked`, or those of all queues if the cluster has few, which is
    /// cheap.
    pub(super) async fn query_replicas(&self, asked: Vec<GroupId>) -> Rc<Replicas> {
        if self
            .admin
            .catalog()
            .all_queues()
            .take(QUERIED_MAX + 1)
            .count()
            <= QUERIED_MAX
        {
            return self
                .caches
                .replicas
                .get(self.admin.replicas(Vec::new(), false))
                .await;
        }
        if asked.is_empty() {
            return Rc::default();
        }
        Rc::new(self.admin.replicas(asked, false).await)
    }
}
