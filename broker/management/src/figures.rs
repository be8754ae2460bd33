//! Cluster-wide statistics. Each node keeps its own, see [`warren_runtime::statistics`]; this module adds them up.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use rustc_hash::FxHashMap;
use tokio::time::Instant;
use warren_admin::local::Replica;
use warren_cluster::{GroupId, NodeId};
use warren_core::metadata::Queue;
use warren_runtime::contain::contain_future;
use warren_runtime::statistics::{
    ConnectionRow, ExchangeMessages, ExchangeRow, Lengths, NodeRow, QueueGauges, QueueRow, Reading, RowKind, Spans,
    StatsQuery, VhostRow,
};

use super::answer::Answer;
use super::request::Call;
use super::{Api, Replicas};

/// The maximum number of queues whose replicas are queried for a queue list. Each replica takes a separate query.
const QUERIED_MAX: usize = 500;

/// Lists of more than [`QUERIED_MAX`] queues use cached statistics up to this age, and refresh them in the background.
const STALENESS_MAX: Duration = Duration::from_secs(2);

/// Longer queue lists omit samples, because each queue may have thousands.
const QUEUES_WITH_SAMPLES_MAX: usize = 500;

/// Exchange statistics by vhost and name.
pub(super) type Exchanges = BTreeMap<(String, String), Reading<ExchangeMessages>>;

/// The node and the statistics of a queue's leader.
#[derive(Clone, Debug, Default)]
pub(super) struct LeaderStats {
    pub(super) node: NodeId,
    pub(super) row: QueueRow,
}

impl LeaderStats {
    /// Combines the leader's live status with the rates from its earlier reports.
    pub(super) fn of_replica(leader: &Replica, counted: Option<&QueueRow>) -> Self {
        let counted = counted.cloned().unwrap_or_default();
        let lengths = Lengths {
            messages: leader.ready + leader.unacked + leader.resting + leader.dead,
            messages_ready: leader.ready,
            messages_unacknowledged: leader.unacked,
        };
        let gauges = QueueGauges {
            consumers: leader.consumer_count,
            message_bytes_ready: leader.bytes - leader.unacked_bytes.min(leader.bytes),
            message_bytes_unacknowledged: leader.unacked_bytes,
            messages_delayed: leader.resting,
            messages_dlx: leader.dead,
            ..counted.gauges
        };
        let row = QueueRow {
            group: leader.group,
            lengths: Reading { now: lengths, ..counted.lengths },
            gauges,
            utilisation: leader.consumer_utilisation(),
            ..counted
        };
        Self { node: leader.node, row }
    }
}

/// Queues that have a leader, by group.
pub(super) type Leaders = FxHashMap<GroupId, LeaderStats>;

/// Queue statistics by group.
pub(super) type Queues = BTreeMap<GroupId, QueueRow>;

/// The sample ranges requested in the query string.
pub(super) fn spans(call: &Call) -> Result<Spans, Answer> {
    Spans::read(|name| call.query(name)).map_err(|name| {
        let given = |what| call.query(&format!("{name}_{what}")).unwrap_or_default();
        let (age, incr) = (given("age"), given("incr"));
        let text = format!("Invalid range parameters: age {age}, incr {incr}");
        Answer::error(400, "invalid_range_parameters", text)
    })
}

impl Api {
    /// Totals of each node that answers, by its name.
    pub(super) async fn node_figures(&self, spans: Spans) -> BTreeMap<String, NodeRow> {
        let what = RowKind::Node;
        let rows = self.admin.statistics(StatsQuery { what, spans }).await;
        let named = |(node, rows): (_, Vec<NodeRow>)| Some((self.admin.name_of(node), rows.into_iter().next()?));
        rows.into_iter().filter_map(named).collect()
    }

    pub(super) async fn vhost_figures(&self, spans: Spans) -> BTreeMap<String, VhostRow> {
        let what = RowKind::Vhosts;
        let rows: BTreeMap<_, Vec<VhostRow>> = self.admin.statistics(StatsQuery { what, spans }).await;
        let mut vhosts: BTreeMap<String, VhostRow> = BTreeMap::new();
        for row in rows.into_values().flatten() {
            match vhosts.get_mut(&row.vhost) {
                Some(sum) => sum.add(&row),
                None => drop(vhosts.insert(row.vhost.clone(), row)),
            }
        }
        vhosts
    }

    /// Statistics of the exchanges that have been published to, optionally filtered by vhost and name.
    pub(super) async fn exchange_figures(&self, vhost: Option<&str>, name: Option<&str>, spans: Spans) -> Exchanges {
        let what = RowKind::Exchanges { vhost: vhost.map(str::to_owned), name: name.map(str::to_owned) };
        let rows: BTreeMap<_, Vec<ExchangeRow>> = self.admin.statistics(StatsQuery { what, spans }).await;
        let mut exchanges = Exchanges::new();
        for row in rows.into_values().flatten() {
            exchanges.entry((row.vhost, row.name)).or_default().add(&row.messages);
        }
        exchanges
    }

    /// Statistics of connections and their channels, by the connection's `pid`.
    pub(super) async fn client_figures(&self, spans: Spans) -> BTreeMap<String, ConnectionRow> {
        let what = RowKind::Connections;
        let rows: BTreeMap<_, Vec<ConnectionRow>> = self.admin.statistics(StatsQuery { what, spans }).await;
        let rows = rows.into_iter().flat_map(|(node, rows)| rows.into_iter().map(move |row| (node, row)));
        rows.map(|(node, row)| (super::connections::pid(self, node, row.session), row)).collect()
    }

    /// The leaders and statistics of these queues, with the requested samples.
    pub(super) async fn leaders_of(
        self: &Rc<Self>,
        call: &Call,
        queues: &[&Arc<Queue>],
    ) -> Result<Rc<Leaders>, Answer> {
        let spans = spans(call)?;
        if spans == Spans::default() || queues.len() > QUEUES_WITH_SAMPLES_MAX {
            let api = self.clone();
            let renewed = async move { api.renew_leaders().await };
            // With many queues a refresh is slow, so serve the previous result and refresh it for the next request.
            let latest = self.latest_leaders.borrow().clone();
            let latest = latest.filter(|(at, _)| queues.len() > QUERIED_MAX && at.elapsed() < STALENESS_MAX);
            let Some((_, leaders)) = latest else {
                return Ok(renewed.await);
            };
            actix_rt::spawn(async move {
                if let Err(panic) = contain_future(renewed).await {
                    tracing::error!(%panic, "the refresh of the queues' statistics has crashed");
                }
            });
            return Ok(leaders);
        }
        if queues.is_empty() {
            return Ok(Rc::default());
        }
        let groups = queues.iter().map(|queue| queue.group).collect();
        Ok(Rc::new(self.leaders(groups, spans).await))
    }

    async fn renew_leaders(&self) -> Rc<Leaders> {
        let all = self.leaders(Vec::new(), Spans::default());
        let leaders = self.leaders.get(all).await;
        self.latest_leaders.replace(Some((Instant::now(), leaders.clone())));
        leaders
    }

    async fn leaders(&self, groups: Vec<GroupId>, spans: Spans) -> Leaders {
        let by_node = self.queue_figures_by_node(groups, spans).await;
        let mut leaders = Leaders::default();
        leaders.reserve(by_node.values().map(Vec::len).sum());
        for (node, rows) in by_node {
            leaders.extend(rows.into_iter().map(|row| (row.group, LeaderStats { node, row })));
        }
        leaders
    }

    /// Statistics of these queues by leader node. An empty `groups` selects all queues.
    pub(super) async fn queue_figures_by_node(
        &self,
        groups: Vec<GroupId>,
        spans: Spans,
    ) -> BTreeMap<NodeId, Vec<QueueRow>> {
        let what = RowKind::Queues(groups);
        self.admin.statistics(StatsQuery { what, spans }).await
    }

    /// Statistics of these queues by group. An empty `groups` selects all queues.
    pub(super) async fn queue_figures(&self, groups: Vec<GroupId>, spans: Spans) -> Queues {
        let rows = self.queue_figures_by_node(groups, spans).await;
        rows.into_values().flatten().map(|row| (row.group, row)).collect()
    }

    /// Queries the replicas of all `queues` that may have consumers, however many there are.
    pub(super) async fn replicas_with_consumers(&self, queues: &[&Arc<Queue>], leaders: &Leaders) -> Rc<Replicas> {
        let groups = queues.iter().map(|queue| queue.group);
        let is_consumed = |group: &GroupId| leaders.get(group).is_none_or(|led| led.row.gauges.consumers > 0);
        self.query_replicas(groups.filter(is_consumed).collect()).await
    }

    /// Queries replicas for their live status. With few queues in the cluster, this is cheap and covers all of them.
    /// Otherwise it covers up to [`QUERIED_MAX`] of `queues`: those without statistics and those that `needs_query`
    /// selects.
    pub(super) async fn replicas_of(
        &self,
        queues: &[&Arc<Queue>],
        leaders: &Leaders,
        needs_query: impl Fn(&Queue, &LeaderStats) -> bool,
    ) -> Rc<Replicas> {
        let is_asked = |queue: &&&Arc<Queue>| {
            let led = leaders.get(&queue.group);
            led.is_none_or(|led| needs_query(queue, led))
        };
        let asked: Vec<GroupId> = queues.iter().filter(is_asked).take(QUERIED_MAX).map(|queue| queue.group).collect();
        self.query_replicas(asked).await
    }

    /// Queries the replicas of `asked`, or those of all queues if the cluster has few.
    async fn query_replicas(&self, asked: Vec<GroupId>) -> Rc<Replicas> {
        if self.admin.catalog().all_queues().take(QUERIED_MAX + 1).count() <= QUERIED_MAX {
            return self.replicas().await;
        }
        if asked.is_empty() {
            return Rc::default();
        }
        Rc::new(self.admin.replicas(asked, false).await)
    }
}
