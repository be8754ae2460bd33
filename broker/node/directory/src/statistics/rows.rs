//! Reads this node's statistics: with rates and samples for the HTTP API, and as raw counters for
//! Prometheus.
//!
//! Vhosts, exchanges and totals have a row on each node, which are to be added up with
//! [`Reading::add`]. A queue has a row on the node that leads it, a connection on the one that
//! serves it.
//!
//! A *row* is the statistics of one such object. A *span* is a `SampleRange`: the past samples that
//! a request asks for.

use std::collections::BTreeMap;
use std::sync::Arc;

use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use warren_cluster::GroupId;
use warren_machines::base::{MessageBalance, QueueProgress};
use warren_machines::metadata::Queue;
use warren_model::name::{ExchangeName, VhostName};

use super::metrics::*;
use super::queues::ReportedQueue;
use super::{
    Item, ItemizedCounts, LoginSource, MessageAges, MessageTurnover, QueueReport, Reading,
    SampleRanges, SampleTime, Statistics,
};

/// How many queues are read per lock acquisition.
const QUEUES_PER_LOCK: usize = 256;

/// Which rows of its statistics a node is asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RowKind {
    /// The node's [`StatisticsTotals`].
    Node,
    /// The name and the [`StatisticsTotals`] of each vhost that has had activity.
    Vhosts,
    /// The [`QueueMetrics`] of each of these queues that the node leads, or has no leader for. An
    /// empty list selects all queues.
    Queues(Vec<GroupId>),
    /// The entries of [`Statistics::exchange_metrics`].
    Exchanges {
        vhost: Option<String>,
        name: Option<String>,
    },
    /// This channel's [`ItemizedCounts`] for exchanges and queues, if the node has it. Session ids
    /// are unique only within a node.
    Channel { session: u64, number: u16 },
    /// The entries of [`Statistics::login_counts`].
    Logins,
    /// For each protocol, the number of published messages in each bucket of
    /// [`SIZE_BUCKET_BOUNDS`](super::SIZE_BUCKET_BOUNDS).
    Sizes,
}

/// The totals of a node, or of a vhost on a node. A vhost has only messages, lengths, queues and
/// traffic.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StatisticsTotals {
    pub messages: Reading<Messages>,
    /// The queue lengths, summed over the queues that the node leads.
    pub lengths: Reading<Lengths>,
    pub traffic: Reading<Traffic>,
    pub churn: Reading<Churn>,
    pub host: Reading<Host>,
    pub clients: ClientGauges,
    pub queues: QueueGauges,
}

impl StatisticsTotals {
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

/// The statistics of a channel that is open on this node.
#[derive(Clone, Debug)]
pub struct OpenChannel {
    /// The number of the channel's session on this node.
    pub session: u64,
    pub number: u16,
    pub vhost: VhostName,
    pub gauges: ClientGauges,
    /// The channel's message counts by exchange, route and queue; `None` unless they were
    /// requested.
    pub items: Option<ItemizedCounts>,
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
    pub balance: MessageBalance,
    /// How the queue's messages get on, in the cluster time.
    #[serde(skip_serializing_if = "is_default")]
    pub progress: QueueProgress,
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
    /// `None` if these statistics come from the queue's leader. If they come from another replica:
    /// the index of the last log entry that it has applied.
    #[serde(skip_serializing_if = "is_default")]
    pub stand_in_at: Option<u64>,
}

impl QueueMetrics {
    /// The ages of the queue's oldest messages at the cluster time `now_ms`.
    pub fn ages(&self, now_ms: u64) -> MessageAges {
        MessageAges::new(&self.lengths.now, &self.progress, now_ms)
    }

    /// How many messages per second leave the queue, for whatever reason: those that arrive, less
    /// the queue's growth. A message that is delivered and comes back has not left.
    pub fn leaving_rate(&self) -> f64 {
        (self.messages.rate("publish") - self.lengths.rate("messages")).max(0.0)
    }

    /// Reads the statistics of one queue, with the samples that `spans` ask for.
    fn read(state: &ReportedQueue, clock: SampleTime, spans: SampleRanges) -> Self {
        // What happened before this node's first report is known only to earlier leaders.
        let first_report_tick = state.first_report_at_ms / clock.interval_ms;
        let clock = SampleTime {
            first_tick: first_report_tick.max(state.history_discarded_before_tick),
            ..clock
        };

        let last_active_ms = state
            .first_report_at_ms
            .max(state.changed_tick() * clock.interval_ms);
        let is_idle = last_active_ms < clock.tick * clock.interval_ms;

        let report = &state.last_report;
        let stand_in_at = if report.is_from_leader() {
            None
        } else {
            report.raft_status.map(|status| status.applied_index)
        };
        Self {
            group: state.queue.group,
            messages: state.messages.read(clock, spans.msg_rates),
            lengths: state.lengths.read(clock, spans.lengths),
            gauges: report.gauges,
            balance: report.balance,
            progress: report.progress,
            utilisation: report.utilisation,
            idle_since_ms: if is_idle { last_active_ms } else { 0 },
            head_timestamp: report.head_timestamp,
            stand_in_at,
        }
    }
}

/// Encodes each of `rows` as JSON.
fn to_json_rows(rows: impl IntoIterator<Item: Serialize>) -> Vec<String> {
    rows.into_iter()
        .map(|row| serde_json::to_string(&row).expect("rows are structs of text and numbers"))
        .collect()
}

impl Statistics {
    /// The rows that another node has asked for, each as JSON.
    pub fn json_rows(&self, kind: &RowKind, spans: SampleRanges) -> Vec<String> {
        match kind {
            RowKind::Node => to_json_rows([self.node_totals(spans)]),
            RowKind::Vhosts => to_json_rows(self.vhost_totals(spans)),
            RowKind::Queues(groups) => to_json_rows(self.queue_metrics(groups, spans)),
            RowKind::Exchanges { vhost, name } => {
                to_json_rows(self.exchange_metrics(vhost.as_deref(), name.as_deref(), spans))
            }
            RowKind::Channel { session, number } => {
                let items = self.channel_items(*session, *number).unwrap_or_default();
                to_json_rows(
                    items
                        .iter()
                        .filter(|(item, _)| !matches!(item, Item::Route(..))),
                )
            }
            RowKind::Logins => to_json_rows(self.login_counts()),
            RowKind::Sizes => {
                let protocols = self.protocol_totals();
                to_json_rows(
                    protocols
                        .iter()
                        .map(|(_, totals)| totals.counters.size_histogram),
                )
            }
        }
    }

    /// A copy of a channel's counts by exchange and queue, if the channel is open on this node.
    fn channel_items(&self, session: u64, number: u16) -> Option<ItemizedCounts> {
        let clients = self.clients.lock();
        let channel = clients.connections.get(&session)?.channels.get(&number)?;
        Some(channel.itemized_counts.clone())
    }

    /// This node's totals. Costs the same however many queues and connections there are.
    pub fn node_totals(&self, spans: SampleRanges) -> StatisticsTotals {
        let clock = self.last_sample_time();
        let lengths = self.queues.lock().totals.lengths.read(clock, spans.lengths);
        let queues = self.queues.lock().totals.gauges;
        let host = self.host_usage.lock().read(clock, spans.node_stats);
        let all = &self.clients.lock().totals;
        StatisticsTotals {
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
    pub fn vhost_totals(&self, spans: SampleRanges) -> BTreeMap<VhostName, StatisticsTotals> {
        let clock = self.last_sample_time();
        let mut rows = BTreeMap::<_, StatisticsTotals>::new();
        for (name, vhost) in &self.clients.lock().vhosts {
            let row = rows.entry(name.clone()).or_default();
            row.messages = vhost.messages.read(clock, spans.msg_rates);
            row.traffic = vhost.traffic.read(clock, spans.data_rates);
        }
        for connection in self.clients.lock().connections.values() {
            if let Some(row) = rows.get_mut(&connection.vhost) {
                row.clients.add(&connection.gauges);
            }
        }
        for (name, totals) in &self.queues.lock().vhosts {
            let row = rows.entry(name.clone()).or_default();
            row.lengths = totals.lengths.read(clock, spans.lengths);
            row.queues = totals.gauges;
        }
        rows
    }

    /// The queues that have reported on this node, and whose state satisfies `is_wanted`.
    fn select_queues(&self, is_wanted: fn(&ReportedQueue) -> bool) -> Vec<GroupId> {
        self.queues
            .lock()
            .queues
            .iter()
            .filter(|(_, state)| is_wanted(state))
            .map(|(group, _)| *group)
            .collect()
    }

    /// The statistics of the queues in `groups` that have reported here. An empty `groups` selects
    /// all queues.
    pub fn queue_metrics(&self, groups: &[GroupId], spans: SampleRanges) -> Vec<QueueMetrics> {
        let groups = if groups.is_empty() {
            &self.select_queues(|_| true)
        } else {
            groups
        };
        let clock = self.last_sample_time();
        let spans = spans.limited_for_rows(groups.len());
        self.read_queues(groups, |state| QueueMetrics::read(state, clock, spans))
    }

    /// The queues that this node reports for, as their leader or in place of a missing leader, each
    /// with its latest report.
    pub fn queue_reports(&self) -> Vec<(Arc<Queue>, QueueReport)> {
        let groups = self.select_queues(|state| state.is_counted_here);
        self.read_queues(&groups, |state| (state.queue.clone(), state.last_report))
    }

    /// Returns the result of `read` for each queue in `groups` that has reported on this node.
    fn read_queues<T>(&self, groups: &[GroupId], read: impl Fn(&ReportedQueue) -> T) -> Vec<T> {
        let mut rows = Vec::with_capacity(groups.len());
        // Release the lock between chunks, so that reporting queues are not blocked for the whole
        // scan.
        for chunk in groups.chunks(QUEUES_PER_LOCK) {
            let queues = self.queues.lock();
            for group in chunk {
                if let Some(state) = queues.queues.get(group) {
                    rows.push(read(state));
                }
            }
        }
        rows
    }

    /// The sum over the queues that this node leads.
    pub fn queue_totals(&self) -> QueueReport {
        let queues = self.queues.lock();
        QueueReport {
            messages: queues.messages,
            lengths: queues.totals.lengths.current,
            gauges: queues.totals.gauges,
            disk_io: queues.disk_io,
            ..QueueReport::default()
        }
    }

    /// How many messages have entered and left queues while this node led them.
    pub fn message_turnover(&self) -> MessageTurnover {
        self.queues.lock().turnover
    }

    /// Dead-letter counts, indexed by queue type and dead-letter strategy: none, at most once, at
    /// least once.
    pub fn dead_lettered(&self) -> [[DeadLettered; 3]; 3] {
        self.queues.lock().dead_lettered
    }

    /// The exchanges that clients of this node have published to, optionally filtered by vhost and
    /// name.
    pub fn exchange_metrics(
        &self,
        vhost: Option<&str>,
        name: Option<&str>,
        spans: SampleRanges,
    ) -> ExchangeMetrics {
        let clock = self.last_sample_time();
        let clients = self.clients.lock();
        let wanted = clients
            .exchanges
            .iter()
            .filter(|((exchange_vhost, exchange_name), _)| {
                vhost.is_none_or(|vhost| *exchange_vhost == *vhost)
                    && name.is_none_or(|name| *exchange_name == *name)
            });
        let spans = spans.limited_for_rows(wanted.clone().count());
        wanted
            .map(|(key, messages)| (key.clone(), messages.read(clock, spans.msg_rates)))
            .collect()
    }

    /// The network traffic of a connection.
    pub fn connection_traffic(
        &self,
        session: u64,
        spans: SampleRanges,
    ) -> Option<Reading<Traffic>> {
        let clients = self.clients.lock();
        let connection = clients.connections.get(&session)?;
        Some(
            connection
                .traffic
                .read(self.last_sample_time(), spans.data_rates),
        )
    }

    /// A channel's message counters, and since when it is idle, if it was not active in the last
    /// sample interval.
    pub fn channel_metrics(
        &self,
        session: u64,
        number: u16,
        spans: SampleRanges,
    ) -> Option<(Reading<Messages>, Option<u64>)> {
        let clock = self.last_sample_time();
        let clients = self.clients.lock();
        let channel = clients.connections.get(&session)?.channels.get(&number)?;
        let is_idle = channel.changed_at_ms + clock.interval_ms < clock.tick * clock.interval_ms;
        Some((
            channel.messages.read(clock, spans.msg_rates),
            is_idle.then_some(channel.changed_at_ms),
        ))
    }

    /// The session id, traffic and gauges of each connection that has logged in.
    pub fn connection_metrics(&self) -> Vec<(u64, (Traffic, ClientGauges))> {
        self.clients
            .lock()
            .connections
            .iter()
            .filter(|(_, connection)| !connection.vhost.is_empty())
            .map(|(session, connection)| {
                (*session, (connection.traffic.current, connection.gauges))
            })
            .collect()
    }

    /// The statistics of each open channel, with its itemized counts if `with_items`.
    pub fn open_channels(&self, with_items: bool) -> Vec<OpenChannel> {
        let mut channels = Vec::new();
        for (session, connection) in &self.clients.lock().connections {
            for (number, channel) in &connection.channels {
                channels.push(OpenChannel {
                    session: *session,
                    number: *number,
                    vhost: connection.vhost.clone(),
                    gauges: channel.gauges,
                    items: with_items.then(|| channel.itemized_counts.clone()),
                });
            }
        }
        channels
    }

    /// The publishes of this node's clients in each vhost, by exchange and queue.
    pub fn route_counts(&self) -> Vec<(VhostName, ItemizedCounts)> {
        self.clients
            .lock()
            .vhosts
            .iter()
            .map(|(name, vhost)| (name.clone(), vhost.route_counts.clone()))
            .collect()
    }

    /// The login attempts on this node.
    pub fn login_counts(&self) -> Vec<(LoginSource, Logins)> {
        self.clients.lock().logins.clone().into_iter().collect()
    }
}

impl Logins {
    /// The sum of the login attempts with `protocol`, over all `sources`.
    pub fn sum_for_protocol(protocol: &str, sources: &[(LoginSource, Self)]) -> Self {
        let mut sum = Self::default();
        for (source, logins) in sources {
            if source.protocol == protocol {
                sum.add(logins);
            }
        }
        sum
    }
}
