//! Figures that change with every message. Each node counts its own, see [`crate::statistics`]; here they are added up.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use rustc_hash::FxHashMap;
use tokio::time::Instant;
use warren_cluster::{GroupId, NodeId};

use super::answer::Answer;
use super::request::Call;
use super::{Api, Replicas};
use crate::admin::local::Replica;
use crate::metadata::Queue;
use crate::statistics::{
    Ask, ConnectionRow, ExchangeMessages, ExchangeRow, Lengths, NodeRow, QueueGauges, QueueRow, Reading, Spans,
    VhostRow, What,
};

/// Replicas are asked one by one, so for lists of more queues they are not.
const ASKED_MAX: usize = 500;

/// Longer lists use statistics up to this age at once, and refresh them in the background.
const LATEST_COUNTS: Duration = Duration::from_secs(2);

/// Lists of more queues are without samples, of which each queue may have thousands.
const QUEUES_WITH_SAMPLES_MAX: usize = 500;

/// Figures of exchanges by vhost and name.
pub(super) type Exchanges = BTreeMap<(String, String), Reading<ExchangeMessages>>;

/// A queue that has a leader: on which node, and what it has counted.
#[derive(Clone, Debug, Default)]
pub(super) struct Led {
    pub(super) node: NodeId,
    pub(super) row: QueueRow,
}

impl Led {
    /// What the leading replica says, with the rates of what it has handed over before.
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
            lengths: Reading {
                now: lengths,
                ..counted.lengths
            },
            gauges,
            utilisation: leader.utilisation,
            ..counted
        };
        Self { node: leader.node, row }
    }
}

/// Queues that have a leader, by group.
pub(super) type Leaders = FxHashMap<GroupId, Led>;

/// Figures of queues by group.
pub(super) type Queues = BTreeMap<GroupId, QueueRow>;

/// The samples that the call asks for.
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
        let what = What::Node;
        let rows = self.admin.statistics(Ask { what, spans }).await;
        let named = |(node, rows): (_, Vec<NodeRow>)| Some((self.admin.name_of(node), rows.into_iter().next()?));
        rows.into_iter().filter_map(named).collect()
    }

    pub(super) async fn vhost_figures(&self, spans: Spans) -> BTreeMap<String, VhostRow> {
        let what = What::Vhosts;
        let rows: BTreeMap<_, Vec<VhostRow>> = self.admin.statistics(Ask { what, spans }).await;
        let mut vhosts: BTreeMap<String, VhostRow> = BTreeMap::new();
        for row in rows.into_values().flatten() {
            match vhosts.get_mut(&row.vhost) {
                Some(sum) => sum.add(&row),
                None => drop(vhosts.insert(row.vhost.clone(), row)),
            }
        }
        vhosts
    }

    /// Figures of the exchanges that were published to: of those named, or of all.
    pub(super) async fn exchange_figures(&self, vhost: Option<&str>, name: Option<&str>, spans: Spans) -> Exchanges {
        let what = What::Exchanges {
            vhost: vhost.map(str::to_owned),
            name: name.map(str::to_owned),
        };
        let rows: BTreeMap<_, Vec<ExchangeRow>> = self.admin.statistics(Ask { what, spans }).await;
        let mut exchanges = Exchanges::new();
        for row in rows.into_values().flatten() {
            exchanges.entry((row.vhost, row.name)).or_default().add(&row.messages);
        }
        exchanges
    }

    /// Figures of connections and their channels, by the `pid` of the connection.
    pub(super) async fn client_figures(&self, spans: Spans) -> BTreeMap<String, ConnectionRow> {
        let what = What::Connections;
        let rows: BTreeMap<_, Vec<ConnectionRow>> = self.admin.statistics(Ask { what, spans }).await;
        let rows = rows
            .into_iter()
            .flat_map(|(node, rows)| rows.into_iter().map(move |row| (node, row)));
        rows.map(|(node, row)| (super::connections::pid(self, node, row.session), row))
            .collect()
    }

    /// Where these queues are led and what they have counted, with the samples that the call asks for.
    pub(super) async fn leaders_of(
        self: &Rc<Self>,
        call: &Call,
        queues: &[&Arc<Queue>],
    ) -> Result<Rc<Leaders>, Answer> {
        let spans = spans(call)?;
        if spans == Spans::default() || queues.len() > QUEUES_WITH_SAMPLES_MAX {
            let api = self.clone();
            let renewed = async move { api.renew_leaders().await };
            // With many queues this takes a while, and the next one who asks gets it.
            let latest = self.latest_leaders.borrow().clone();
            let latest = latest.filter(|(at, _)| queues.len() > ASKED_MAX && at.elapsed() < LATEST_COUNTS);
            let Some((_, leaders)) = latest else {
                return Ok(renewed.await);
            };
            actix_rt::spawn(renewed);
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
            leaders.extend(rows.into_iter().map(|row| (row.group, Led { node, row })));
        }
        leaders
    }

    /// Figures of these queues by the node that leads them; of all queues if none is named.
    pub(super) async fn queue_figures_by_node(
        &self,
        groups: Vec<GroupId>,
        spans: Spans,
    ) -> BTreeMap<NodeId, Vec<QueueRow>> {
        let what = What::Queues(groups);
        self.admin.statistics(Ask { what, spans }).await
    }

    /// Figures of these queues; of all if none is named.
    pub(super) async fn queue_figures(&self, groups: Vec<GroupId>, spans: Spans) -> Queues {
        let rows = self.queue_figures_by_node(groups, spans).await;
        rows.into_values().flatten().map(|row| (row.group, row)).collect()
    }

    /// The replicas of these queues: of all in a small cluster, which costs little and is up to the moment. In a large one,
    /// of those that have handed over nothing, and of those that `is_worth_it`; but not of more than [`ASKED_MAX`].
    pub(super) async fn replicas_of(
        &self,
        queues: &[&Arc<Queue>],
        leaders: &Leaders,
        is_worth_it: impl Fn(&Queue, &Led) -> bool,
    ) -> Rc<Replicas> {
        if self.admin.picture().all_queues().take(ASKED_MAX + 1).count() <= ASKED_MAX {
            return self.replicas().await;
        }
        let is_asked = |queue: &&&Arc<Queue>| {
            let led = leaders.get(&queue.group);
            led.is_none_or(|led| is_worth_it(queue, led))
        };
        let asked: Vec<GroupId> = queues
            .iter()
            .filter(is_asked)
            .take(ASKED_MAX)
            .map(|queue| queue.group)
            .collect();
        if asked.is_empty() {
            return Rc::default();
        }
        Rc::new(self.admin.replicas(asked, false).await)
    }
}
