//! The statistics queries that the HTTP API sends to each node, and the rows of the replies.
//!
//! Vhosts, exchanges and totals have a row on each node, which are to be added up with [`Reading::add`]. A queue has a
//! row on the node that leads it, a connection on the one that serves it.

use serde::{Deserialize, Serialize};
use warren_cluster::GroupId;

use super::figures::{
    Churn, ExchangeMessages, Figures as _, Host, Lengths, Messages, QueueGauges, Traffic, is_default,
};
use super::history::{Reading, Spans};
use super::{Statistics, TimeSeries};

/// How many queues are read per lock acquisition.
pub(super) const QUEUES_PER_LOCK: usize = 256;

/// A statistics query to one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatsQuery {
    pub what: RowKind,
    /// The requested sample ranges.
    #[serde(default)]
    pub spans: Spans,
}

/// Which rows a [`StatsQuery`] requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RowKind {
    /// The node's totals, as one [`NodeRow`].
    Node,
    /// A [`VhostRow`] for each vhost that has had activity.
    Vhosts,
    /// A [`QueueRow`] for each of these queues that the node leads. An empty list selects all queues.
    Queues(Vec<GroupId>),
    /// An [`ExchangeRow`] for each exchange that has been published to, optionally filtered by vhost and name.
    Exchanges { vhost: Option<String>, name: Option<String> },
    /// A [`ConnectionRow`] for each connection.
    Connections,
    /// One [`super::ItemsRow`] if the node has this channel. Session ids are unique only within a node.
    Channel { session: u64, number: u16 },
    /// A [`LoginRow`] for each address and user.
    Logins,
}

/// A node's totals.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeRow {
    pub messages: Reading<Messages>,
    /// The queue lengths, summed over the queues that the node leads.
    pub lengths: Reading<Lengths>,
    /// The gauges, summed over the queues that the node leads.
    pub queues: QueueGauges,
    pub traffic: Reading<Traffic>,
    pub churn: Reading<Churn>,
    pub host: Reading<Host>,
    pub connections: u64,
    pub channels: u64,
    /// The number of consumers on this node's channels.
    pub consumers: u64,
}

impl NodeRow {
    /// Adds another node's totals.
    pub fn add(&mut self, other: &Self) {
        self.messages.add(&other.messages);
        self.lengths.add(&other.lengths);
        self.queues.add(&other.queues);
        self.traffic.add(&other.traffic);
        self.churn.add(&other.churn);
        self.host.add(&other.host);
        self.connections += other.connections;
        self.channels += other.channels;
        self.consumers += other.consumers;
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VhostRow {
    pub vhost: String,
    pub messages: Reading<Messages>,
    /// The queue lengths, summed over the vhost's queues that the node leads.
    pub lengths: Reading<Lengths>,
    pub traffic: Reading<Traffic>,
}

impl VhostRow {
    /// Adds another node's row for the same vhost, or the row of another vhost.
    pub fn add(&mut self, other: &Self) {
        self.messages.add(&other.messages);
        self.lengths.add(&other.lengths);
        self.traffic.add(&other.traffic);
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct QueueRow {
    pub group: GroupId,
    /// The queue's message counters since the leader's replica started.
    #[serde(skip_serializing_if = "is_default")]
    pub messages: Reading<Messages>,
    #[serde(skip_serializing_if = "is_default")]
    pub lengths: Reading<Lengths>,
    #[serde(skip_serializing_if = "is_default")]
    pub gauges: QueueGauges,
    /// Consumer utilisation, 0 to 1.
    #[serde(skip_serializing_if = "is_default")]
    pub utilisation: f64,
    /// When the queue became idle, in milliseconds since 1970, or 0 if it was active in the last sample interval.
    #[serde(skip_serializing_if = "is_default")]
    pub idle_since_ms: u64,
    /// The `timestamp` property of the head message, if it has one.
    #[serde(skip_serializing_if = "is_default")]
    pub head_timestamp: Option<u64>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ExchangeRow {
    pub vhost: String,
    /// The exchange's name; empty for the default exchange.
    pub name: String,
    pub messages: Reading<ExchangeMessages>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ConnectionRow {
    /// The session id, unique within its node.
    pub session: u64,
    /// The connection's name: `CLIENT:PORT -> NODE:PORT`.
    pub name: String,
    pub traffic: Reading<Traffic>,
    pub channels: Vec<ChannelRow>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ChannelRow {
    pub number: u16,
    /// When the channel became idle, in milliseconds since 1970, or 0 if it was active in the last sample interval.
    #[serde(skip_serializing_if = "is_default")]
    pub idle_since_ms: u64,
    pub messages: Reading<Messages>,
}

/// Login attempts from one address as one user. Address and user are empty for sources beyond the first thousand.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoginRow {
    pub protocol: String,
    pub address: String,
    pub user: String,
    pub failed: u64,
    pub succeeded: u64,
}

impl Statistics {
    /// Executes a query and returns each row as JSON.
    pub fn answer(&self, ask: &StatsQuery) -> Vec<String> {
        fn json<T: Serialize>(rows: &[T]) -> Vec<String> {
            let row = |row| serde_json::to_string(row).expect("rows are structs of text and numbers");
            rows.iter().map(row).collect()
        }
        let spans = ask.spans;
        match &ask.what {
            RowKind::Node => json(&[self.node(spans)]),
            RowKind::Vhosts => json(&self.vhosts(spans)),
            RowKind::Queues(groups) => json(&self.queue_rows(groups, spans)),
            RowKind::Exchanges { vhost, name } => json(&self.exchanges(vhost.as_deref(), name.as_deref(), spans)),
            RowKind::Connections => json(&self.connections(spans)),
            RowKind::Channel { session, number } => {
                let clients = self.clients();
                let channel = clients.connections.get(session).and_then(|of| of.channels.get(number));
                let row = channel.map(|channel| channel.items.row());
                drop(clients);
                json(row.as_slice())
            }
            RowKind::Logins => json(&self.logins()),
        }
    }

    /// This node's totals. Costs the same however many queues and connections there are.
    pub fn node(&self, spans: Spans) -> NodeRow {
        let clock = self.clock();
        let clients = self.clients();
        let all = &clients.all;
        let row = NodeRow {
            messages: all.messages.read(clock, spans.msg_rates),
            traffic: all.traffic.read(clock, spans.data_rates),
            churn: all.churn.read(clock, spans.node_stats),
            connections: all.connections,
            channels: all.channels,
            consumers: all.gauges.consumers,
            ..NodeRow::default()
        };
        drop(clients);
        let queues = self.queues();
        NodeRow {
            lengths: queues.lengths.read(clock, spans.lengths),
            queues: queues.gauges,
            host: self.host().read(clock, spans.node_stats),
            ..row
        }
    }

    /// This node's statistics per vhost, sorted by name.
    pub fn vhosts(&self, spans: Spans) -> Vec<VhostRow> {
        let clock = self.clock();
        let mut rows = std::collections::BTreeMap::new();
        for (name, vhost) in &self.clients().vhosts {
            let row = VhostRow {
                vhost: name.into(),
                messages: vhost.messages.read(clock, spans.msg_rates),
                traffic: vhost.traffic.read(clock, spans.data_rates),
                ..VhostRow::default()
            };
            rows.insert(name.clone(), row);
        }
        for (name, lengths) in &self.queues().vhosts {
            let row =
                rows.entry(name.clone()).or_insert_with(|| VhostRow { vhost: name.into(), ..VhostRow::default() });
            row.lengths = lengths.read(clock, spans.lengths);
        }
        rows.into_values().collect()
    }

    /// The queues that this node leads.
    pub fn led(&self) -> Vec<GroupId> {
        self.queues().queues.keys().copied().collect()
    }

    /// The queues that this node leads and that have consumers.
    pub fn consumed(&self) -> Vec<GroupId> {
        let queues = self.queues();
        let consumed = queues.queues.iter().filter(|(_, queue)| queue.last.gauges.consumers > 0);
        consumed.map(|(group, _)| *group).collect()
    }

    /// Rows for the queues in `groups` that this node leads. An empty `groups` selects all queues.
    pub fn queue_rows(&self, groups: &[GroupId], spans: Spans) -> Vec<QueueRow> {
        let clock = self.clock();
        let all: Vec<GroupId> = match groups {
            [] => self.led(),
            _ => groups.to_vec(),
        };
        let spans = spans.for_rows(all.len());
        let mut rows = Vec::with_capacity(all.len());
        // Release the lock between chunks, so that reporting queues are not blocked for the whole scan.
        for some in all.chunks(QUEUES_PER_LOCK) {
            let queues = self.queues();
            rows.extend(some.iter().filter_map(|group| {
                let queue = queues.queues.get(group)?;
                let changed = queue.messages.changed().max(queue.lengths.changed()) * clock.interval_ms;
                let idle_since_ms = changed.max(queue.since_ms);
                Some(QueueRow {
                    group: *group,
                    messages: queue.messages.read(clock, spans.msg_rates),
                    lengths: queue.lengths.read(clock, spans.lengths),
                    gauges: queue.last.gauges,
                    utilisation: queue.last.utilisation,
                    head_timestamp: queue.last.head_timestamp,
                    idle_since_ms: if idle_since_ms < clock.tick * clock.interval_ms { idle_since_ms } else { 0 },
                })
            }));
        }
        rows
    }

    /// Exchanges that clients of this node have published to.
    pub fn exchanges(&self, vhost: Option<&str>, name: Option<&str>, spans: Spans) -> Vec<ExchangeRow> {
        let clock = self.clock();
        let clients = self.clients();
        let vhosts = clients.exchanges.iter().filter(|(of, _)| vhost.is_none_or(|vhost| **of == *vhost));
        let all = vhosts.flat_map(|(vhost, exchanges)| exchanges.iter().map(move |(name, of)| (vhost, name, of)));
        let wanted = all.filter(|(_, of, _)| name.is_none_or(|name| **of == *name));
        let spans = spans.for_rows(wanted.clone().count());
        let row = |(vhost, name, messages): (&_, &_, &TimeSeries<ExchangeMessages>)| ExchangeRow {
            vhost: String::from(vhost),
            name: String::from(name),
            messages: messages.read(clock, spans.msg_rates),
        };
        wanted.map(row).collect()
    }

    /// The connections of this node with their channels.
    pub fn connections(&self, spans: Spans) -> Vec<ConnectionRow> {
        let clock = self.clock();
        let clients = self.clients();
        let channels: usize = clients.connections.values().map(|of| of.channels.len()).sum();
        let spans = spans.for_rows(clients.connections.len() + channels);
        let rows = clients.connections.iter().map(|(session, connection)| ConnectionRow {
            session: *session,
            name: connection.name.clone(),
            traffic: connection.traffic.read(clock, spans.data_rates),
            channels: connection
                .channels
                .iter()
                .map(|(number, channel)| ChannelRow {
                    number: *number,
                    idle_since_ms: if channel.changed_ms + clock.interval_ms < clock.tick * clock.interval_ms {
                        channel.changed_ms
                    } else {
                        0
                    },
                    messages: channel.messages.read(clock, spans.msg_rates),
                })
                .collect(),
        });
        rows.collect()
    }

    /// The login attempts on this node.
    pub fn logins(&self) -> Vec<LoginRow> {
        let clients = self.clients();
        let rows = clients.logins.iter().map(|(source, logins)| LoginRow {
            protocol: source.protocol.to_owned(),
            address: source.address.clone(),
            user: source.user.clone(),
            failed: logins.failed,
            succeeded: logins.succeeded,
        });
        rows.collect()
    }
}
