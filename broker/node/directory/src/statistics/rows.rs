//! Reads this node's statistics: with rates and samples for the HTTP API, and as raw counters for
//! Prometheus.
//!
//! Vhosts, exchanges and totals have a row on each node, which are to be added up with
//! [`Reading::add`]. A queue has a row on the node that leads it, a connection on the one that
//! serves it.

use std::collections::BTreeMap;
use std::sync::Arc;

use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use warren_cluster::GroupId;
use warren_machines::base::Balance;
use warren_machines::metadata::Queue;
use warren_model::name::{ExchangeName, VhostName};

use super::metrics::*;
use super::queues::QueueState;
use super::{Item, Items, LoginSource, QueueReport, Reading, Spans, Statistics, Turnover};

/// How many queues are read per lock acquisition.
const QUEUES_PER_LOCK: usize = 256;

/// Which rows of its statistics a node is asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RowKind {
    /// The node's [`Sums`].
    Node,
    /// The name and the [`Sums`] of each vhost that has had activity.
    Vhosts,
    /// The [`QueueMetrics`] of each of these queues that the node leads, or has no leader for. An
    /// empty list selects all queues.
    Queues(Vec<GroupId>),
    /// The entries of [`Statistics::exchanges`].
    Exchanges {
        vhost: Option<String>,
        name: Option<String>,
    },
    /// This channel's [`Items`] for exchanges and queues, if the node has it. Session ids are
    /// unique only within a node.
    Channel { session: u64, number: u16 },
    /// The entries of [`Statistics::logins`].
    Logins,
    /// For each protocol, the number of published messages in each bucket of
    /// [`SIZES`](super::SIZES).
    Sizes,
}

/// The totals of a node, or of a vhost on a node. A vhost has only messages, lengths, queues and
/// traffic.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Sums {
    pub messages: Reading<Messages>,
    /// The queue lengths, summed over the queues that the node leads.
    pub lengths: Reading<Lengths>,
    pub traffic: Reading<Traffic>,
    pub churn: Reading<Churn>,
    pub host: Reading<Host>,
    pub clients: ClientGauges,
    pub queues: QueueGauges,
}

impl Sums {
    /// Adds the totals of another node or vhost.
    pub fn add(&mut self, other: &Self) {
        self.messages.add(&other.messages);
        self.lengths.add(&other.lengths);
        self.traffic.add(&other.traffic);
        self.churn.add(&other.churn);
        self.host.add(&other.host);
        self.clients.add(&other.clients);
        self.queues.add(&other.queues);
    }
}

/// Exchange statistics by vhost and name.
pub type ExchangeMetrics = FxHashMap<(VhostName, ExchangeName), Reading<ExchangeMessages>>;

/// A queue's statistics, with their history.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct QueueMetrics {
    pub group: GroupId,
    /// The queue's message counters since the leader's replica started.
    #[serde(skip_serializing_if = "is_default")]
    pub messages: Reading<Messages>,
    #[serde(skip_serializing_if = "is_default")]
    pub lengths: Reading<Lengths>,
    #[serde(skip_serializing_if = "is_default")]
    pub gauges: QueueGauges,
    #[serde(skip_serializing_if = "is_default")]
    pub balance: Balance,
    /// Consumer utilisation, 0 to 1.
    #[serde(skip_serializing_if = "is_default")]
    pub utilisation: f64,
    /// When the queue became idle, in milliseconds since 1970, or 0 if it was active in the last
    /// sample interval.
    #[serde(skip_serializing_if = "is_default")]
    pub idle_since_ms: u64,
    /// The `timestamp` property of the head message, if it has one.
    #[serde(skip_serializing_if = "is_default")]
    pub head_timestamp: Option<u64>,
    /// `None` from a leader. From another replica: the index of the last entry that it has applied.
    #[serde(skip_serializing_if = "is_default")]
    pub stand_in_at: Option<u64>,
}

impl Statistics {
    /// The rows that another node has asked for, each as JSON.
    pub fn rows(&self, kind: &RowKind, spans: Spans) -> Vec<String> {
        fn json(rows: impl IntoIterator<Item: Serialize>) -> Vec<String> {
            let row =
                |row| serde_json::to_string(&row).expect("rows are structs of text and numbers");
            rows.into_iter().map(row).collect()
        }
        match kind {
            RowKind::Node => json([self.node(spans)]),
            RowKind::Vhosts => json(self.vhosts(spans)),
            RowKind::Queues(groups) => json(self.queue_metrics(groups, spans)),
            RowKind::Exchanges { vhost, name } => {
                json(self.exchanges(vhost.as_deref(), name.as_deref(), spans))
            }
            RowKind::Channel { session, number } => {
                let items = || {
                    Some(
                        self.clients()
                            .connections
                            .get(session)?
                            .channels
                            .get(number)?
                            .items
                            .clone(),
                    )
                };
                json(
                    items()
                        .unwrap_or_default()
                        .iter()
                        .filter(|(item, _)| !matches!(item, Item::Route(..))),
                )
            }
            RowKind::Logins => json(self.logins()),
            RowKind::Sizes => json(
                self.protocols()
                    .iter()
                    .map(|(_, totals)| totals.tally.sizes),
            ),
        }
    }

    /// This node's totals. Costs the same however many queues and connections there are.
    pub fn node(&self, spans: Spans) -> Sums {
        let clock = self.clock();
        let lengths = self.queues().lengths.read(clock, spans.lengths);
        let queues = self.queues().gauges;
        let host = self.host().read(clock, spans.node_stats);
        let all = &self.clients().all;
        Sums {
            messages: all.messages.read(clock, spans.msg_rates),
            lengths,
            traffic: all.traffic.read(clock, spans.data_rates),
            churn: all.churn.read(clock, spans.node_stats),
            host,
            clients: all.gauges,
            queues,
        }
    }

    /// This node's statistics per vhost.
    pub fn vhosts(&self, spans: Spans) -> BTreeMap<VhostName, Sums> {
        let clock = self.clock();
        let mut rows = BTreeMap::<_, Sums>::new();
        for (name, vhost) in &self.clients().vhosts {
            let row = rows.entry(name.clone()).or_default();
            row.messages = vhost.messages.read(clock, spans.msg_rates);
            row.traffic = vhost.traffic.read(clock, spans.data_rates);
        }
        for connection in self.clients().connections.values() {
            if let Some(row) = rows.get_mut(&connection.vhost) {
                row.clients.add(&connection.gauges);
            }
        }
        for (name, (lengths, gauges)) in &self.queues().vhosts {
            let row = rows.entry(name.clone()).or_default();
            row.lengths = lengths.read(clock, spans.lengths);
            row.queues = *gauges;
        }
        rows
    }

    fn groups(&self, is_wanted: fn(&QueueState) -> bool) -> Vec<GroupId> {
        self.queues()
            .queues
            .iter()
            .filter(|(_, state)| is_wanted(state))
            .map(|(group, _)| *group)
            .collect()
    }

    /// The statistics of the queues in `groups` that have reported here. An empty `groups` selects
    /// all queues.
    pub fn queue_metrics(&self, groups: &[GroupId], spans: Spans) -> Vec<QueueMetrics> {
        let groups = if groups.is_empty() {
            &self.groups(|_| true)
        } else {
            groups
        };
        let clock = self.clock();
        let spans = spans.for_rows(groups.len());
        self.read_queues(groups, |state| {
            let changed = state.messages.changed().max(state.lengths.changed()) * clock.interval_ms;
            let idle_since_ms = changed.max(state.since_ms);
            QueueMetrics {
                group: state.queue.group,
                messages: state.messages.read(clock, spans.msg_rates),
                lengths: state.lengths.read(clock, spans.lengths),
                gauges: state.last.gauges,
                balance: state.last.balance,
                stand_in_at: state
                    .last
                    .raft
                    .filter(|_| !state.last.leads())
                    .map(|raft| raft.applied),
                utilisation: state.last.utilisation,
                head_timestamp: state.last.head_timestamp,
                idle_since_ms: if idle_since_ms < clock.tick * clock.interval_ms {
                    idle_since_ms
                } else {
                    0
                },
            }
        })
    }

    /// The queues that this node leads or stands in for, each with its latest report.
    pub fn queue_reports(&self) -> Vec<(Arc<Queue>, QueueReport)> {
        self.read_queues(&self.groups(|state| state.is_chosen), |state| {
            (state.queue.clone(), state.last)
        })
    }

    fn read_queues<T>(&self, groups: &[GroupId], read: impl Fn(&QueueState) -> T) -> Vec<T> {
        let mut rows = Vec::with_capacity(groups.len());
        // Release the lock between chunks, so that reporting queues are not blocked for the whole
        // scan.
        for some in groups.chunks(QUEUES_PER_LOCK) {
            let queues = self.queues();
            rows.extend(
                some.iter()
                    .filter_map(|group| queues.queues.get(group))
                    .map(|state| read(state)),
            );
        }
        rows
    }

    /// The sum over the queues that this node leads.
    pub fn queue_sum(&self) -> QueueReport {
        let super::Queues {
            messages,
            ref lengths,
            gauges,
            disk,
            ..
        } = *self.queues();
        QueueReport {
            messages,
            lengths: lengths.now,
            gauges,
            disk,
            ..QueueReport::default()
        }
    }

    pub fn turnover(&self) -> Turnover {
        self.queues().turnover
    }

    /// Dead-letter counts, indexed by queue type and dead-letter strategy: none, at most once, at
    /// least once.
    pub fn dead_lettered(&self) -> [[DeadLettered; 3]; 3] {
        self.queues().dead_lettered
    }

    /// The exchanges that clients of this node have published to, optionally filtered by vhost and
    /// name.
    pub fn exchanges(
        &self,
        vhost: Option<&str>,
        name: Option<&str>,
        spans: Spans,
    ) -> ExchangeMetrics {
        let clock = self.clock();
        let clients = self.clients();
        let in_vhost = clients
            .exchanges
            .iter()
            .filter(|((of, _), _)| vhost.is_none_or(|vhost| *of == *vhost));
        let wanted = in_vhost.filter(|((_, of), _)| name.is_none_or(|name| *of == *name));
        let spans = spans.for_rows(wanted.clone().count());
        wanted
            .map(|(key, messages)| (key.clone(), messages.read(clock, spans.msg_rates)))
            .collect()
    }

    /// The network traffic of a connection.
    pub fn traffic(&self, session: u64, spans: Spans) -> Option<Reading<Traffic>> {
        Some(
            self.clients()
                .connections
                .get(&session)?
                .traffic
                .read(self.clock(), spans.data_rates),
        )
    }

    /// A channel's message counters, and since when it is idle, if it was not active in the last
    /// sample interval.
    pub fn channel(
        &self,
        session: u64,
        number: u16,
        spans: Spans,
    ) -> Option<(Reading<Messages>, Option<u64>)> {
        let clock = self.clock();
        let clients = self.clients();
        let channel = clients.connections.get(&session)?.channels.get(&number)?;
        let is_idle = channel.changed_ms + clock.interval_ms < clock.tick * clock.interval_ms;
        Some((
            channel.messages.read(clock, spans.msg_rates),
            is_idle.then_some(channel.changed_ms),
        ))
    }

    /// The session id, traffic and gauges of each connection that has logged in.
    pub fn connections(&self) -> Vec<(u64, (Traffic, ClientGauges))> {
        let clients = self.clients();
        let open = clients
            .connections
            .iter()
            .filter(|(_, connection)| !connection.vhost.is_empty());
        open.map(|(session, connection)| (*session, (connection.traffic.now, connection.gauges)))
            .collect()
    }

    /// The session id, number, vhost and gauges of each open channel, and its itemized counts if
    /// they are wanted.
    pub fn channels(
        &self,
        with_items: bool,
    ) -> Vec<(u64, u16, VhostName, ClientGauges, Option<Items>)> {
        let mut all = Vec::new();
        for (session, connection) in &self.clients().connections {
            for (number, channel) in &connection.channels {
                let items = with_items.then(|| channel.items.clone());
                all.push((
                    *session,
                    *number,
                    connection.vhost.clone(),
                    channel.gauges,
                    items,
                ));
            }
        }
        all
    }

    /// The publishes of this node's clients in each vhost, by exchange and queue.
    pub fn routes(&self) -> Vec<(VhostName, Items)> {
        self.clients()
            .vhosts
            .iter()
            .map(|(name, vhost)| (name.clone(), vhost.routes.clone()))
            .collect()
    }

    /// The login attempts on this node.
    pub fn logins(&self) -> Vec<(LoginSource, Logins)> {
        self.clients().logins.clone().into_iter().collect()
    }
}

impl Logins {
    /// The attempts with one protocol, from all `sources`.
    pub fn with_protocol(protocol: &str, sources: &[(LoginSource, Self)]) -> Self {
        let mut sum = Self::default();
        sources
            .iter()
            .filter(|(source, _)| source.protocol == protocol)
            .for_each(|(_, logins)| sum.add(logins));
        sum
    }
}
