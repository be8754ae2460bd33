//! Statistics of this node's clients: per connection, channel, exchange and vhost, and in total.

use std::collections::BTreeMap;

use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use warren_machines::metadata::Catalog;
use warren_model::name::{ExchangeName, VhostName};

use super::history::{Retention, TimeSeries};
use super::items::{ItemizedCounts, NodeQuota};
use super::metrics::{
    Churn, ClientGauges, ExchangeMessages, Logins, Messages, MetricGroup, Traffic,
};
use super::session::{ChannelReport, ProtocolCounters, SessionReport};

/// For how many combinations of protocol, address and user the logins are counted separately. All
/// further ones share one entry per protocol.
const LOGIN_SOURCES_MAX: usize = 1_000;

/// On a node with more connections than this, connections with a client id (as in MQTT) keep only
/// counters and rates. A history and counts by exchange and queue would add half to the memory of
/// each such connection.
const DETAILED_CONNECTIONS_MAX: usize = 1_000;

/// Statistics of this node's client connections.
#[derive(Debug, Default)]
pub(super) struct ClientStatistics {
    /// The statistics of each connection, by session id.
    pub(super) connections: FxHashMap<u64, ConnectionStatistics>,
    pub(super) exchanges: FxHashMap<(VhostName, ExchangeName), TimeSeries<ExchangeMessages>>,
    pub(super) vhosts: FxHashMap<VhostName, VhostStatistics>,
    pub(super) totals: ClientTotals,
    /// The totals of each protocol, by its label.
    pub(super) protocols: BTreeMap<&'static str, ProtocolTotals>,
    pub(super) logins: BTreeMap<LoginSource, Logins>,
    /// Limits how many message counters per exchange, route or queue this node keeps, over all
    /// channels and vhosts.
    item_quota: NodeQuota,
}

/// The totals of one protocol's connections.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProtocolTotals {
    pub counters: ProtocolCounters,
    pub gauges: ClientGauges,
}

/// Who tried to log in, and from where. Address and user are empty for the sources beyond
/// `LOGIN_SOURCES_MAX`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LoginSource {
    pub protocol: String,
    pub address: String,
    pub user: String,
}

/// The statistics of one open connection.
#[derive(Debug, Default)]
pub(super) struct ConnectionStatistics {
    /// The client's IP address.
    pub(super) address: String,
    protocol: &'static str,
    /// Whether the connection's statistics keep a history. Those of clients with a client id do
    /// not, on a node with more than [`DETAILED_CONNECTIONS_MAX`] connections.
    retention: Retention,
    /// Empty until the client has logged in.
    pub(super) vhost: VhostName,
    pub(super) traffic: TimeSeries<Traffic>,
    /// The open channels, by number. They are boxed, because a B-tree node always has room for
    /// eleven values.
    pub(super) channels: BTreeMap<u16, Box<ChannelStatistics>>,
    pub(super) gauges: ClientGauges,
}

impl ConnectionStatistics {
    /// Adds the counts of the open channels in `reports`, and removes all other channels. Returns
    /// the sum of the open channels' gauges.
    fn update_channels(
        &mut self,
        reports: &[ChannelReport],
        quota: &mut NodeQuota,
    ) -> ClientGauges {
        let now_ms = crate::clock::wall_clock_ms();
        let mut gauges = ClientGauges::default();
        let mut unreported = std::mem::take(&mut self.channels);
        for report in reports {
            gauges.add(&report.gauges);
            let mut channel = unreported.remove(&report.id.number).unwrap_or_default();
            if channel.opening != report.id.open_serial {
                // A new channel has reused the number.
                quota.release(&channel.itemized_counts);
                *channel = ChannelStatistics {
                    opening: report.id.open_serial,
                    ..ChannelStatistics::default()
                };
            }

            if self.retention == Retention::History {
                for (item, counts) in report.items.iter() {
                    channel.itemized_counts.add_counts(item, counts, quota);
                }
            }
            if report.messages != Messages::default() || channel.gauges != report.gauges {
                channel.changed_at_ms = now_ms;
            }
            channel.messages.current.add(&report.messages);
            channel.gauges = report.gauges;
            self.channels.insert(report.id.number, channel);
        }

        for closed_channel in unreported.values() {
            quota.release(&closed_channel.itemized_counts);
        }
        gauges
    }
}

/// The statistics of one open channel.
#[derive(Debug, Default)]
pub(super) struct ChannelStatistics {
    /// Distinguishes successive channels that reuse the same channel number.
    opening: u32,
    /// When a report last changed its counters or gauges, in milliseconds since 1970.
    pub(super) changed_at_ms: u64,
    pub(super) itemized_counts: ItemizedCounts,
    pub(super) messages: TimeSeries<Messages>,
    pub(super) gauges: ClientGauges,
}

/// The totals of one vhost's connections on this node.
#[derive(Debug, Default)]
pub(super) struct VhostStatistics {
    /// Publishes by exchange and queue, including those of closed channels.
    pub(super) route_counts: ItemizedCounts,
    pub(super) messages: TimeSeries<Messages>,
    pub(super) traffic: TimeSeries<Traffic>,
}

impl VhostStatistics {
    /// Adds a connection's report to the vhost's totals. The report's traffic is cumulative, and
    /// `counted_traffic` is the part of it that the totals already include.
    fn add_report(
        &mut self,
        report: &SessionReport,
        counted_traffic: &Traffic,
        quota: &mut NodeQuota,
    ) {
        self.messages.current.add(&report.counters.messages);
        self.traffic
            .current
            .replace_summand(counted_traffic, &report.traffic);
        self.route_counts
            .add_route_counts(&report.closed_channel_routes, quota);
        for channel in &report.channels {
            self.route_counts.add_route_counts(&channel.items, quota);
        }
    }
}

/// Totals over all connections since the node started.
#[derive(Debug, Default)]
pub(super) struct ClientTotals {
    pub(super) messages: TimeSeries<Messages>,
    pub(super) traffic: TimeSeries<Traffic>,
    pub(super) churn: TimeSeries<Churn>,
    /// The sum over all open connections.
    pub(super) gauges: ClientGauges,
}

impl ClientStatistics {
    /// Adds a connection's report to its own statistics, and to those of its vhost, its exchanges,
    /// its protocol and the node. Ignores the report of a connection that is not open.
    pub(super) fn add_session_report(&mut self, session: u64, report: SessionReport) {
        let connection_count = self.connections.len();
        let Some(connection) = self.connections.get_mut(&session) else {
            return;
        };
        connection.protocol = report.protocol;
        connection.retention =
            if report.has_client_id && connection_count > DETAILED_CONNECTIONS_MAX {
                Retention::RatesOnly
            } else {
                Retention::History
            };

        let old_traffic = std::mem::replace(&mut connection.traffic.current, report.traffic);
        self.totals.messages.current.add(&report.counters.messages);
        self.totals
            .traffic
            .current
            .replace_summand(&old_traffic, &report.traffic);
        self.totals.churn.current.add(&report.churn);

        let mut gauges = ClientGauges {
            send_pend: report.unsent_bytes,
            ..ClientGauges::default()
        };
        let is_logged_in = !report.vhost.is_empty();
        if is_logged_in {
            gauges.connections = 1;
            let mut counted_traffic = old_traffic;
            let has_just_logged_in = connection.vhost.is_empty();
            if has_just_logged_in {
                self.totals.churn.current.connection_created += 1;
                // Traffic from before connection.open also counts for the vhost.
                counted_traffic = Traffic::default();
            }

            let vhost = self.vhosts.entry(report.vhost.clone()).or_default();
            vhost.add_report(&report, &counted_traffic, &mut self.item_quota);
            for (name, counts) in report.exchanges {
                let exchange = self
                    .exchanges
                    .entry((report.vhost.clone(), name))
                    .or_default();
                exchange.current.add(&counts);
            }
        }
        let channel_gauges = connection.update_channels(&report.channels, &mut self.item_quota);
        gauges.add(&channel_gauges);

        let protocol = self.protocols.entry(report.protocol).or_default();
        protocol.counters.add(&report.counters);
        protocol.gauges.replace_summand(&connection.gauges, &gauges);
        self.totals
            .gauges
            .replace_summand(&connection.gauges, &gauges);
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

    /// Adds login attempts from `source`. Beyond [`LOGIN_SOURCES_MAX`] sources, new ones are only
    /// counted by their protocol.
    pub(super) fn count_logins(&mut self, mut source: LoginSource, logins: &Logins) {
        if self.logins.len() >= LOGIN_SOURCES_MAX && !self.logins.contains_key(&source) {
            source = LoginSource {
                protocol: source.protocol,
                ..LoginSource::default()
            };
        }
        self.logins.entry(source).or_default().add(logins);
    }

    /// Removes a closed connection, and subtracts its gauges from the totals.
    pub(super) fn remove_connection(&mut self, session: u64) {
        let Some(connection) = self.connections.remove(&session) else {
            return;
        };
        for channel in connection.channels.values() {
            self.item_quota.release(&channel.itemized_counts);
        }
        self.totals.churn.current.connection_closed += connection.gauges.connections;
        self.totals
            .gauges
            .replace_summand(&connection.gauges, &ClientGauges::default());
        if let Some(of_protocol) = self.protocols.get_mut(connection.protocol) {
            of_protocol
                .gauges
                .replace_summand(&connection.gauges, &ClientGauges::default());
        }
    }

    /// Takes a sample and drops the statistics of deleted vhosts, exchanges and queues.
    pub(super) fn sample_and_prune(&mut self, tick: u64, catalog: &Catalog) {
        self.totals.messages.sample(tick);
        self.totals.traffic.sample(tick);
        self.totals.churn.sample(tick);
        for connection in self.connections.values_mut() {
            connection
                .traffic
                .sample_with_retention(tick, connection.retention);
            for channel in connection.channels.values_mut() {
                channel
                    .messages
                    .sample_with_retention(tick, connection.retention);
                channel
                    .itemized_counts
                    .prune(&connection.vhost, catalog, &mut self.item_quota);
            }
        }
        self.vhosts.retain(|name, vhost| {
            vhost.messages.sample(tick);
            vhost.traffic.sample(tick);
            // A deleted vhost has no queues, so pruning returns all its route counters to the
            // quota.
            vhost
                .route_counts
                .prune(name, catalog, &mut self.item_quota);
            catalog.vhost(name).is_some()
        });
        self.exchanges.retain(|(vhost, name), exchange| {
            exchange.sample(tick);
            catalog.exchange(vhost, name).is_some()
        });
    }
}
