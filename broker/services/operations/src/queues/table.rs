//! The console's table of queues, which stays fast with many thousands of them.
//!
//! All requests share a snapshot, so the cost of collecting does not depend on the number of
//! open pages. Searching, sorting and counting happen here; only one page of rows is sent.

use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;
use warren_api::listing::sorted;
use warren_api::{Access, Caller, Effect, Failure, Handlers, Operation, Scope, SortKey};
use warren_directory::directory::Replica;
use warren_machines::metadata::{Catalog, Destination};
use warren_model::name::VhostName;
use warren_proto::GroupId;

use self::attention::{Attention, AttentionCounts};
use self::page::{ByNode, NodeShare, QueuePage, QueuePageBinding, QueuePageRow, ReplicaLag};
use self::snapshot::{PageKey, QueueSummary, Snapshot};
use super::status::Nodes;
use super::visible_vhosts;
use crate::Broker;
use crate::cache::CachedQuery;
use crate::cluster::replicas::{leader_of, replicas_of};

pub(super) mod attention;
pub mod page;
mod snapshot;

/// The number of rows on a page, unless the request says otherwise.
const COUNT_DEFAULT: usize = 100;
const COUNT_MAX: usize = 500;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    let table = QueueTable {
        broker: broker.clone(),
        snapshots: CachedQuery::new(broker.caches.changes().clone(), Snapshot::lifetime),
    };
    handlers.add::<PageQueues>(&table);
}

/// The state that all requests for the table share.
#[derive(Clone)]
pub struct QueueTable {
    broker: Broker,
    snapshots: Arc<CachedQuery<Snapshot>>,
}

/// Shows one screen of the queues, searched and sorted, and with what needs attention.
#[derive(Clone, PartialEq, Eq, Deserialize, JsonSchema)]
pub struct PageQueues {
    /// Only the queues of this virtual host.
    #[serde(default)]
    pub vhost: String,
    /// Words that a queue's name must all contain, in upper or lower case.
    #[serde(default)]
    pub search: String,
    /// Only the queues that need attention for this reason, such as `no_consumers`.
    #[serde(default)]
    pub attention: String,
    /// The field to sort by: one of those from `name` to `attention`.
    #[serde(default)]
    pub sort: String,
    /// Whether `sort` is descending.
    #[serde(default)]
    pub reverse: bool,
    /// How many rows to skip.
    #[serde(default)]
    pub from: usize,
    /// How many rows to show: 100 by default, and at most 500.
    pub count: Option<usize>,
    /// Adds the recent lengths of each queue.
    #[serde(default)]
    pub curves: bool,
    /// Adds the replicas of each queue, and the share of each node.
    #[serde(default)]
    pub replicas: bool,
    /// Adds the bindings to these queues and between exchanges, if `vhost` is given.
    #[serde(default)]
    pub bindings: bool,
}

impl Operation for PageQueues {
    const NAME: &str = "page_queues";
    const ACCESS: Access = Access::Management;
    type Reply = QueuePage;
    type Service = QueueTable;

    /// The field `vhost` is only a filter: one that the caller may not see selects no queue.
    fn scope(&self) -> Scope<'_> {
        Scope::VisibleVhosts
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, table: &QueueTable, caller: &Caller) -> Result<QueuePage, Failure> {
        let broker = &table.broker;
        let reason = self.reason()?;
        let vhosts = self.vhosts(&broker.catalog(), caller);

        let snapshot = Snapshot::get(&table.snapshots, broker).await;
        let key = PageKey {
            request: self,
            vhosts,
        };
        if let Some(page) = snapshot.cached_page(&key) {
            return Ok(page);
        }

        let page = key
            .request
            .page(broker, &snapshot, &key.vhosts, reason)
            .await?;
        snapshot.cache_page(key, &page);
        Ok(page)
    }
}

impl PageQueues {
    /// The sorted names of the selected virtual hosts that the caller may see.
    fn vhosts(&self, catalog: &Catalog, caller: &Caller) -> Vec<VhostName> {
        if self.vhost.is_empty() {
            visible_vhosts(catalog, caller)
        } else if caller.may_see_vhost(&self.vhost, catalog) {
            vec![self.vhost.as_str().into()]
        } else {
            Vec::new()
        }
    }

    /// The reason for attention that the queues must have, if any.
    fn reason(&self) -> Result<Option<Attention>, Failure> {
        if self.attention.is_empty() {
            return Ok(None);
        }
        match Attention::from_name(&self.attention) {
            Some(reason) => Ok(Some(reason)),
            None => {
                let text = format!("attention has no value {}", self.attention);
                Err(Failure::invalid(text))
            }
        }
    }

    /// Builds the page from the queues of these virtual hosts, whose names are sorted.
    async fn page(
        &self,
        broker: &Broker,
        snapshot: &Snapshot,
        vhosts: &[VhostName],
        reason: Option<Attention>,
    ) -> Result<QueuePage, Failure> {
        let mut queues = self.find(snapshot, vhosts);
        let total = queues.len();
        let attention = AttentionCounts::of(queues.iter().map(|summary| summary.attention));
        let nodes = self.replicas.then(|| node_shares(broker, &queues));

        if let Some(reason) = reason {
            queues.retain(|summary| summary.attention.contains(reason));
        }
        let matched = queues.len();
        if !self.sort.is_empty() && !queues.is_empty() {
            queues = self.sorted(&queues, &snapshot.nodes)?;
        }

        let count = self.count.unwrap_or(COUNT_DEFAULT).min(COUNT_MAX);
        let shown: Vec<&QueueSummary> = queues.into_iter().skip(self.from).take(count).collect();
        let bindings = match vhosts {
            [vhost] if self.bindings && !self.vhost.is_empty() => {
                Some(bindings(&broker.catalog(), vhost, &shown))
            }
            _ => None,
        };
        Ok(QueuePage {
            collected_at: snapshot.collected_at_ms,
            total,
            matched,
            from: self.from,
            attention,
            nodes,
            bindings,
            items: self.rows(broker, snapshot, &shown).await,
        })
    }

    /// The queues of these virtual hosts whose names contain all words of the search.
    fn find<'a>(&self, snapshot: &'a Snapshot, vhosts: &[VhostName]) -> Vec<&'a QueueSummary> {
        let mut found: Vec<&QueueSummary> = snapshot
            .queues
            .iter()
            .filter(|summary| vhosts.binary_search(&summary.queue.vhost).is_ok())
            .collect();

        let search = self.search.to_lowercase();
        let words: Vec<&str> = search.split_whitespace().collect();
        if !words.is_empty() {
            found.retain(|summary| {
                let name = summary.queue.name.to_lowercase();
                words.iter().all(|word| name.contains(word))
            });
        }
        found
    }

    fn sorted<'a>(
        &self,
        queues: &[&'a QueueSummary],
        nodes: &Nodes,
    ) -> Result<Vec<&'a QueueSummary>, Failure> {
        let mut keyed = Vec::with_capacity(queues.len());
        for (position, summary) in queues.iter().enumerate() {
            let Some(key) = sort_key(summary, &self.sort, nodes) else {
                let text = format!("there is no column {}", self.sort);
                return Err(Failure::invalid(text));
            };
            keyed.push((key, position));
        }

        let order = sorted(keyed, self.reverse);
        Ok(order.into_iter().map(|position| queues[position]).collect())
    }

    /// The rows of the shown queues, with the details that the request asks for.
    async fn rows(
        &self,
        broker: &Broker,
        snapshot: &Snapshot,
        shown: &[&QueueSummary],
    ) -> Vec<QueuePageRow> {
        let groups: Vec<GroupId> = shown.iter().map(|summary| summary.queue.group).collect();
        let mut rows: Vec<QueuePageRow> = shown
            .iter()
            .map(|summary| QueuePageRow::new(summary, &snapshot.nodes))
            .collect();

        if self.curves {
            let curves = snapshot.curves(broker, &groups).await;
            for (row, curve) in rows.iter_mut().zip(curves) {
                row.curve = Some(curve);
            }
        }
        if self.replicas && !groups.is_empty() {
            let replicas = replicas_of(broker, groups).await;
            for (row, summary) in rows.iter_mut().zip(shown) {
                let answered = replicas.get(&summary.queue.group);
                let answered = answered.map(Vec::as_slice).unwrap_or_default();
                row.replicas = Some(replica_lags(broker, summary, answered));
            }
        }
        rows
    }
}

/// What a queue is sorted by in this column; `None` if there is no such column.
#[expect(clippy::cast_precision_loss, reason = "to sort by")]
fn sort_key(summary: &QueueSummary, column: &str, nodes: &Nodes) -> Option<SortKey> {
    let queue = &summary.queue;
    let counts = summary.counts.unwrap_or_default();
    Some(match column {
        "name" => SortKey::Text(queue.name.to_string()),
        "vhost" => SortKey::Text(queue.vhost.to_string()),
        "type" => SortKey::Text(queue.kind.name().to_owned()),
        "leader" => SortKey::Text(summary.leader_name(nodes)),
        "messages" => SortKey::Number(counts.lengths.messages as f64),
        "messages_ready" => SortKey::Number(counts.lengths.messages_ready as f64),
        "messages_unacknowledged" => SortKey::Number(counts.lengths.messages_unacknowledged as f64),
        "message_bytes" => SortKey::Number(counts.bytes as f64),
        "consumers" => SortKey::Number(counts.consumers as f64),
        "rate_in" => SortKey::Number(summary.rate_in),
        "rate_out" => SortKey::Number(summary.rate_out),
        "rate_redelivered" => SortKey::Number(summary.rate_redelivered),
        "oldest_ready_age_s" => SortKey::Number(counts.ages.ready_ms.unwrap_or(0) as f64),
        "oldest_held_age_s" => SortKey::Number(counts.ages.held_ms.unwrap_or(0) as f64),
        "growth" => SortKey::Number(summary.growth as f64),
        "attention" => SortKey::Number(summary.attention.urgency() as f64),
        _ => return None,
    })
}

/// The role and the lag of each of a queue's replicas, given those that have answered.
fn replica_lags(
    broker: &Broker,
    summary: &QueueSummary,
    answered: &[Replica],
) -> ByNode<ReplicaLag> {
    let commit = leader_of(answered).and_then(|leader| leader.commit);
    let mut lags = Vec::new();
    for node in summary.queue.nodes() {
        let replica = answered.iter().find(|replica| replica.node == *node);
        let role = replica.map_or("down", |replica| replica.role.as_str());
        let last_index = replica.and_then(|replica| replica.last_index);
        let lag = match (commit, last_index) {
            (Some(commit), Some(last_index)) => Some(commit.saturating_sub(last_index)),
            _ => None,
        };
        let role = role.to_owned();
        lags.push((broker.name_of(*node), ReplicaLag { role, lag }));
    }
    ByNode(lags)
}

/// How many leaders and replicas of these queues each node has.
fn node_shares(broker: &Broker, queues: &[&QueueSummary]) -> ByNode<NodeShare> {
    let mut shares = Vec::new();
    for (node, name) in broker.nodes() {
        let mut share = NodeShare::default();
        for summary in queues {
            share.leaders += usize::from(summary.leader == Some(node));
            share.replicas += usize::from(summary.queue.nodes().contains(&node));
        }
        shares.push((name, share));
    }
    ByNode(shares)
}

/// The bindings to the shown queues and between exchanges, for the console's view of the topology.
fn bindings(catalog: &Catalog, vhost: &str, shown: &[&QueueSummary]) -> Vec<QueuePageBinding> {
    let queues = shown
        .iter()
        .map(|summary| Destination::Queue(summary.queue.name.clone()));
    let exchanges = catalog
        .exchanges(vhost)
        .map(|exchange| Destination::Exchange(exchange.name.clone()));

    let mut rows = Vec::new();
    for destination in queues.chain(exchanges) {
        for binding in catalog.bindings_to(vhost, &destination) {
            rows.push(QueuePageBinding::new(binding));
        }
    }
    rows
}
