//! Statistics of this node's clients: per connection, channel, exchange and vhost, and in total.

use std::collections::BTreeMap;

use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use warren_machines::metadata::Catalog;
use warren_model::name::{ExchangeName, VhostName};

use super::history::TimeSeries;
use super::items::{Items, NodeQuota};
use super::metrics::{
    Churn, ClientGauges, ExchangeMessages, Logins, Messages, MetricGroup, Traffic,
};
use super::session::{SessionReport, Tally};

/// How many login sources are counted separately. All further ones share one entry per protocol.
const SOURCES_MAX: usize = 1_000;

/// On a node with more connections, each device only has counters and rates. Its history and its
/// counts by exchange and queue would take half as much memory as all the rest of it.
const DETAILED_MAX: usize = 1_000;

/// Statistics of this node's client connections.
#[derive(Debug, Default)]
pub(super) struct Clients {
    /// The statistics of each connection, by session id.
    pub(super) connections: FxHashMap<u64, Connection>,
    pub(super) exchanges: FxHashMap<(VhostName, ExchangeName), TimeSeries<ExchangeMessages>>,
    pub(super) vhosts: FxHashMap<VhostName, Vhost>,
    pub(super) all: Sum,
    /// By the protocols' labels.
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
/// [`SOURCES_MAX`].
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LoginSource {
    pub protocol: String,
    pub address: String,
    pub user: String,
}

#[derive(Debug, Default)]
pub(super) struct Connection {
    /// The client's IP address.
    pub(super) address: String,
    protocol: &'static str,
    /// See [`DETAILED_MAX`].
    is_brief: bool,
    pub(super) vhost: VhostName,
    pub(super) traffic: TimeSeries<Traffic>,
    /// Boxed, because a tree's node has room for eleven.
    pub(super) channels: BTreeMap<u16, Box<Channel>>,
    pub(super) gauges: ClientGauges,
}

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

#[derive(Debug, Default)]
pub(super) struct Vhost {
    /// Publishes by exchange and queue, including those of closed channels.
    pub(super) routes: Items,
    pub(super) messages: TimeSeries<Messages>,
    pub(super) traffic: TimeSeries<Traffic>,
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
    pub(super) fn report(&mut self, session: u64, report: SessionReport) {
        let is_brief = report.is_device && self.connections.len() > DETAILED_MAX;
        let Some(connection) = self.connections.get_mut(&session) else {
            return;
        };
        let all = &mut self.all;
        let old_traffic = std::mem::replace(&mut connection.traffic.now, report.traffic);
        all.messages.now.add(&report.tally.messages);
        all.traffic.now.replace(&old_traffic, &report.traffic);
        all.churn.now.add(&report.churn);
        let mut gauges = ClientGauges {
            send_pend: report.send_pend,
            ..ClientGauges::default()
        };
        if !report.vhost.is_empty() {
            gauges.connections = 1;
            let is_first = connection.vhost.is_empty();
            all.churn.now.connection_created += u64::from(is_first);
            let vhost = self.vhosts.entry(report.vhost.clone()).or_default();
            // Traffic from before connection.open also counts for the vhost.
            let before = if is_first {
                Traffic::default()
            } else {
                old_traffic
            };
            vhost.messages.now.add(&report.tally.messages);
            vhost.traffic.now.replace(&before, &report.traffic);
            vhost
                .routes
                .count_routes(&report.ended_routes, &mut self.quota);
            for channel in &report.channels {
                vhost.routes.count_routes(&channel.items, &mut self.quota);
            }
            for (name, counted) in report.exchanges {
                self.exchanges
                    .entry((report.vhost.clone(), name))
                    .or_default()
                    .now
                    .add(&counted);
            }
        }
        let now_ms = crate::clock::wall_ms();
        let mut known = std::mem::take(&mut connection.channels);
        for reported in report.channels {
            gauges.add(&reported.gauges);
            let mut channel = known.remove(&reported.id.number).unwrap_or_default();
            if channel.opening != reported.id.opening {
                self.quota.release(&channel.items);
                *channel = Channel {
                    opening: reported.id.opening,
                    ..Channel::default()
                };
            }
            for (item, counted) in reported.items.iter().filter(|_| !is_brief) {
                channel.items.count(item, counted, &mut self.quota);
            }
            if reported.messages != Messages::default() || channel.gauges != reported.gauges {
                channel.changed_ms = now_ms;
            }
            channel.messages.now.add(&reported.messages);
            channel.gauges = reported.gauges;
            connection.channels.insert(reported.id.number, channel);
        }
        known
            .values()
            .for_each(|closed| self.quota.release(&closed.items));
        let of_protocol = self.protocols.entry(report.protocol).or_default();
        of_protocol.tally.add(&report.tally);
        of_protocol.gauges.replace(&connection.gauges, &gauges);
        all.gauges.replace(&connection.gauges, &gauges);
        connection.protocol = report.protocol;
        connection.is_brief = is_brief;
        connection.gauges = gauges;
        connection.vhost = report.vhost;
        if report.logins != Logins::default() {
            let address = connection.address.clone();
            let user = report.user.to_string();
            self.count_logins(
                LoginSource {
                    protocol: report.protocol.to_owned(),
                    address,
                    user,
                },
                &report.logins,
            );
        }
    }

    pub(super) fn count_logins(&mut self, mut source: LoginSource, logins: &Logins) {
        if self.logins.len() >= SOURCES_MAX && !self.logins.contains_key(&source) {
            source = LoginSource {
                protocol: source.protocol,
                ..LoginSource::default()
            };
        }
        self.logins.entry(source).or_default().add(logins);
    }

    pub(super) fn close(&mut self, session: u64) {
        let Some(connection) = self.connections.remove(&session) else {
            return;
        };
        connection
            .channels
            .values()
            .for_each(|channel| self.quota.release(&channel.items));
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
            connection.traffic.sample_as(tick, connection.is_brief);
            for channel in connection.channels.values_mut() {
                channel.messages.sample_as(tick, connection.is_brief);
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
