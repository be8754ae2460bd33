//! Statistics of this node's clients: per connection, channel, exchange and vhost, and in total.

use std::collections::BTreeMap;

use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use warren_machines::metadata::Catalog;
use warren_model::name::{ExchangeName, VhostName};

use super::history::{Retention, TimeSeries};
use super::items::{Items, NodeQuota};
use super::metrics::{
    Churn, ClientGauges, ExchangeMessages, Logins, Messages, MetricGroup, Traffic,
};
use super::session::{ChannelReport, SessionReport, Tally};

/// For how many combinations of protocol, address and user the logins are counted separately. All
/// further ones share one entry per protocol.
const SOURCES_MAX: usize = 1_000;

/// On a node with more connections than this, each client with a client id (as in MQTT) only has
/// counters and rates. Its history and its counts by exchange and queue would take half as much
/// memory as all the rest of its connection.
const DETAILED_MAX: usize = 1_000;

/// Statistics of this node's client connections.
#[derive(Debug, Default)]
pub(super) struct Clients {
    /// The statistics of each connection, by session id.
    pub(super) connections: FxHashMap<u64, Connection>,
    pub(super) exchanges: FxHashMap<(VhostName, ExchangeName), TimeSeries<ExchangeMessages>>,
    pub(super) vhosts: FxHashMap<VhostName, Vhost>,
    pub(super) all: Sum,
    /// The totals of each protocol, by its label.
    pub(super) protocols: BTreeMap<&'static str, ProtocolTotals>,
    pub(super) logins: BTreeMap<LoginSource, Logins>,
    /// Limits how many message counters per exchange, route or queue this node keeps, over all
    /// channels and vhosts.
    quota: NodeQuota,
}

/// The totals of one protocol's connections.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProtocolTotals {
    pub tally: Tally,
    pub gauges: ClientGauges,
}

/// Who tried to log in, and from where. Address and user are empty for the sources beyond
/// `SOURCES_MAX`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LoginSource {
    pub protocol: String,
    pub address: String,
    pub user: String,
}

/// The statistics of one open connection.
#[derive(Debug, Default)]
pub(super) struct Connection {
    /// The client's IP address.
    pub(super) address: String,
    protocol: &'static str,
    /// Whether the connection's statistics keep a history. Those of clients with a client id do
    /// not, on a node with more than [`DETAILED_MAX`] connections.
    retention: Retention,
    /// Empty until the client has logged in.
    pub(super) vhost: VhostName,
    pub(super) traffic: TimeSeries<Traffic>,
    /// The open channels, by number. They are boxed, because a B-tree node always has room for
    /// eleven values.
    pub(super) channels: BTreeMap<u16, Box<Channel>>,
    pub(super) gauges: ClientGauges,
}

impl Connection {
    /// Adds the counts of the open channels in `reports`, and forgets all other channels. Returns
    /// the sum of the open channels' gauges.
    fn update_channels(
        &mut self,
        reports: &[ChannelReport],
        quota: &mut NodeQuota,
    ) -> ClientGauges {
        let now_ms = crate::clock::wall_ms();
        let mut gauges = ClientGauges::default();
        let mut unreported = std::mem::take(&mut self.channels);
        for report in reports {
            gauges.add(&report.gauges);
            let mut channel = unreported.remove(&report.id.number).unwrap_or_default();
            if channel.opening != report.id.opening {
                // A new channel has reused the number.
                quota.release(&channel.items);
                *channel = Channel {
                    opening: report.id.opening,
                    ..Channel::default()
                };
            }

            if self.retention == Retention::History {
                for (item, counts) in report.items.iter() {
                    channel.items.count(item, counts, quota);
                }
            }
            if report.messages != Messages::default() || channel.gauges != report.gauges {
                channel.changed_ms = now_ms;
            }
            channel.messages.now.add(&report.messages);
            channel.gauges = report.gauges;
            self.channels.insert(report.id.number, channel);
        }

        for closed_channel in unreported.values() {
            quota.release(&closed_channel.items);
        }
        gauges
    }
}

/// The statistics of one open channel.
#[derive(Debug, Default)]
pub(super) struct Channel {
    /// Distinguishes successive channels that reuse the same channel number.
    opening: u32,
    /// When a report last changed its counters or gauges, in milliseconds since 1970.
    pub(super) changed_ms: u64,
    pub(super) items: Items,
    pub(super) messages: TimeSeries<Messages>,
    pub(super) gauges: ClientGauges,
}

/// The totals of one vhost's connections on this node.
#[derive(Debug, Default)]
pub(super) struct Vhost {
    /// Publishes by exchange and queue, including those of closed channels.
    pub(super) routes: Items,
    pub(super) messages: TimeSeries<Messages>,
    pub(super) traffic: TimeSeries<Traffic>,
}

impl Vhost {
    /// Adds a connection's report to the vhost's totals. The report's traffic is cumulative, and
    /// `counted_traffic` is the part of it that the totals already include.
    fn add_report(
        &mut self,
        report: &SessionReport,
        counted_traffic: &Traffic,
        quota: &mut NodeQuota,
    ) {
        self.messages.now.add(&report.tally.messages);
        self.traffic.now.replace(counted_traffic, &report.traffic);
        self.routes.count_routes(&report.ended_routes, quota);
        for channel in &report.channels {
            self.routes.count_routes(&channel.items, quota);
        }
    }
}

/// Totals over all connections since the node started.
#[derive(Debug, Default)]
pub(super) struct Sum {
    pub(super) messages: TimeSeries<Messages>,
    pub(super) traffic: TimeSeries<Traffic>,
    pub(super) churn: TimeSeries<Churn>,
    /// The sum over all open connections.
    pub(super) gauges: ClientGauges,
}

impl Clients {
    /// Adds a connection's report to its own statistics, and to those of its vhost, its exchanges,
    /// its protocol and the node. Ignores the report of a connection that is not open.
    pub(super) fn report(&mut self, session: u64, report: SessionReport) {
        let connection_count = self.connections.len();
        let Some(connection) = self.connections.get_mut(&session) else {
            return;
        };
        connection.protocol = report.protocol;
        connection.retention = if report.is_device && connection_count > DETAILED_MAX {
            Retention::RatesOnly
        } else {
            Retention::History
        };

        let old_traffic = std::mem::replace(&mut connection.traffic.now, report.traffic);
        self.all.messages.now.add(&report.tally.messages);
        self.all.traffic.now.replace(&old_traffic, &report.traffic);
        self.all.churn.now.add(&report.churn);

        let mut gauges = ClientGauges {
            send_pend: report.send_pend,
            ..ClientGauges::default()
        };
        let is_logged_in = !report.vhost.is_empty();
        if is_logged_in {
            gauges.connections = 1;
            let mut counted_traffic = old_traffic;
            let has_just_logged_in = connection.vhost.is_empty();
            if has_just_logged_in {
                self.all.churn.now.connection_created += 1;
                // Traffic from before connection.open also counts for the vhost.
                counted_traffic = Traffic::default();
            }

            let vhost = self.vhosts.entry(report.vhost.clone()).or_default();
            vhost.add_report(&report, &counted_traffic, &mut self.quota);
            for (name, counts) in report.exchanges {
                let exchange = self
                    .exchanges
                    .entry((report.vhost.clone(), name))
                    .or_default();
                exchange.now.add(&counts);
            }
        }
        let channel_gauges = connection.update_channels(&report.channels, &mut self.quota);
        gauges.add(&channel_gauges);

        let protocol = self.protocols.entry(report.protocol).or_default();
        protocol.tally.add(&report.tally);
        protocol.gauges.replace(&connection.gauges, &gauges);
        self.all.gauges.replace(&connection.gauges, &gauges);
        connection.gauges = gauges;
        connection.vhost = report.vhost;

        if report.logins != Logins::default() {
            let source = LoginSource {
                protocol: report.protocol.to_owned(),
                address: connection.address.clone(),
                user: report.user.to_string(),
            };
            self.count_logins(source, &report.logins);
        }
    }

    /// Adds login attempts from `source`. Beyond [`SOURCES_MAX`] sources, new ones are only counted
    /// by their protocol.
    pub(super) fn count_logins(&mut self, mut source: LoginSource, logins: &Logins) {
        if self.logins.len() >= SOURCES_MAX && !self.logins.contains_key(&source) {
            source = LoginSource {
                protocol: source.protocol,
                ..LoginSource::default()
            };
        }
        self.logins.entry(source).or_default().add(logins);
    }

    /// Forgets a closed connection, and subtracts its gauges from the totals.
    pub(super) fn close(&mut self, session: u64) {
        let Some(connection) = self.connections.remove(&session) else {
            return;
        };
        for channel in connection.channels.values() {
            self.quota.release(&channel.items);
        }
        self.all.churn.now.connection_closed += connection.gauges.connections;
        self.all
            .gauges
            .replace(&connection.gauges, &ClientGauges::default());
        if let Some(of_protocol) = self.protocols.get_mut(connection.protocol) {
            of_protocol
                .gauges
                .replace(&connection.gauges, &ClientGauges::default());
        }
    }

    /// Takes a sample and drops the statistics of deleted vhosts, exchanges and queues.
    pub(super) fn sample(&mut self, tick: u64, catalog: &Catalog) {
        self.all.messages.sample(tick);
        self.all.traffic.sample(tick);
        self.all.churn.sample(tick);
        for connection in self.connections.values_mut() {
            connection.traffic.sample_as(tick, connection.retention);
            for channel in connection.channels.values_mut() {
                channel.messages.sample_as(tick, connection.retention);
                channel
                    .items
                    .prune(&connection.vhost, catalog, &mut self.quota);
            }
        }
        self.vhosts.retain(|name, vhost| {
            vhost.messages.sample(tick);
            vhost.traffic.sample(tick);
            // A deleted vhost has no queues, so pruning returns all its route counters to the
            // quota.
            vhost.routes.prune(name, catalog, &mut self.quota);
            catalog.vhost(name).is_some()
        });
        self.exchanges.retain(|(vhost, name), exchange| {
            exchange.sample(tick);
            catalog.exchange(vhost, name).is_some()
        });
    }
}
