//! Statistics of this node's clients: per connection, channel, exchange and vhost, and in total.

use std::collections::BTreeMap;

use rustc_hash::FxHashMap;
use warren_core::metadata::Catalog;
use warren_core::name::{ExchangeName, UserName, VhostName};

use super::figures::{ChannelGauges, Churn, ExchangeMessages, Figures, Messages, Tally, Traffic};
use super::history::TimeSeries;
use super::items::{Items, NodeQuota};
use super::session::{SessionReport, Sizes};

/// How many login sources are counted separately. All further ones share one entry per protocol.
const SOURCES_MAX: usize = 1_000;

/// Statistics of this node's client connections.
#[derive(Debug, Default)]
pub(super) struct Clients {
    /// The statistics of each connection, by session id.
    pub(super) connections: FxHashMap<u64, Connection>,
    pub(super) exchanges: FxHashMap<VhostName, FxHashMap<ExchangeName, TimeSeries<ExchangeMessages>>>,
    pub(super) vhosts: FxHashMap<VhostName, Vhost>,
    pub(super) all: Sum,
    /// By the protocols' labels.
    pub(super) protocols: BTreeMap<&'static str, ProtocolTotals>,
    pub(super) logins: BTreeMap<Source, Logins>,
    /// Limits how many message counters per exchange, route or queue this node keeps, over all channels and vhosts.
    quota: NodeQuota,
}

/// The totals of one protocol's connections.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProtocolTotals {
    pub tally: Tally,
    pub sizes: Sizes,
    pub gauges: ChannelGauges,
}

/// Who tried to log in, and from where.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Source {
    pub(super) protocol: &'static str,
    pub(super) address: String,
    pub(super) user: String,
}

/// Attempts to log in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Logins {
    pub(super) failed: u64,
    pub(super) succeeded: u64,
}

#[derive(Debug, Default)]
pub(super) struct Connection {
    pub(super) name: String,
    protocol: &'static str,
    pub(super) user: UserName,
    pub(super) vhost: VhostName,
    pub(super) traffic: TimeSeries<Traffic>,
    /// Bytes waiting to be written to the socket.
    pub(super) send_pend: u64,
    pub(super) channels: BTreeMap<u16, Channel>,
    /// The message counters of all the connection's channels, including closed ones.
    tally: Tally,
    gauges: ChannelGauges,
    /// The number of open channels.
    open: u64,
}

#[derive(Debug, Default)]
pub(super) struct Channel {
    /// Distinguishes successive channels that reuse the same channel number.
    opening: u32,
    /// When a report last changed its counters or gauges, in milliseconds since 1970.
    pub(super) changed_ms: u64,
    pub(super) items: Items,
    pub(super) messages: TimeSeries<Messages>,
    pub(super) gauges: ChannelGauges,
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
    pub(super) tally: Tally,
    pub(super) messages: TimeSeries<Messages>,
    pub(super) traffic: TimeSeries<Traffic>,
    pub(super) churn: TimeSeries<Churn>,
    /// The number of open connections that have logged in.
    pub(super) connections: u64,
    /// The sum over all open channels.
    pub(super) gauges: ChannelGauges,
    pub(super) channels: u64,
    /// Bytes waiting to be written to the sockets of all open connections.
    pub(super) send_pend: u64,
}

impl Clients {
    pub(super) fn open(&mut self, session: u64, name: String) {
        let connection = Connection { name, ..Connection::default() };
        self.connections.insert(session, connection);
    }

    pub(super) fn report(&mut self, session: u64, report: SessionReport) {
        let Some(connection) = self.connections.get_mut(&session) else {
            return;
        };
        let all = &mut self.all;
        let (old, new) = (connection.tally.messages(), report.tally.messages());
        let old_traffic = connection.traffic.now;
        all.tally.replace(&connection.tally, &report.tally);
        all.messages.now.replace(&old, &new);
        all.traffic.now.replace(&old_traffic, &report.traffic);
        let of_protocol = self.protocols.entry(report.protocol).or_default();
        of_protocol.tally.replace(&connection.tally, &report.tally);
        of_protocol.sizes.add(&report.sizes);
        all.churn.now.add(&Churn {
            channel_created: report.channels_opened,
            channel_closed: report.channels_closed,
            queue_declared: report.queues_declared,
            ..Churn::default()
        });
        if !report.vhost.is_empty() {
            // Traffic from before connection.open also counts for the vhost.
            let is_first = connection.vhost.is_empty();
            if is_first {
                all.connections += 1;
                all.churn.now.connection_created += 1;
            }
            let vhost = self.vhosts.entry(report.vhost.clone()).or_default();
            let before = if is_first { Traffic::default() } else { old_traffic };
            vhost.messages.now.replace(&old, &new);
            vhost.traffic.now.replace(&before, &report.traffic);
            vhost.routes.count_routes(&report.ended_routes, &mut self.quota);
            for channel in &report.channels {
                vhost.routes.count_routes(&channel.items, &mut self.quota);
            }
            if !report.exchanges.is_empty() {
                let exchanges = self.exchanges.entry(report.vhost.clone()).or_default();
                for (name, counted) in report.exchanges {
                    exchanges.entry(name).or_default().now.add(&counted);
                }
            }
        }
        let (failed, succeeded) = report.logins;
        if failed + succeeded > 0 {
            let source = Source {
                protocol: report.protocol,
                address: address(&connection.name).to_owned(),
                user: report.user.to_string(),
            };
            count(&mut self.logins, source, failed, succeeded);
        }
        let mut gauges = ChannelGauges::default();
        let open = report.channels.len() as u64;
        let now_ms = crate::clock::wall_ms();
        let mut known = std::mem::take(&mut connection.channels);
        for channel in report.channels {
            gauges.add(&channel.gauges);
            let messages = channel.tally.messages();
            let mut now = known.remove(&channel.number).unwrap_or_default();
            if now.opening != channel.opening {
                self.quota.release(&now.items);
                now = Channel::default();
            }
            for (item, counted) in channel.items.iter() {
                now.items.count(item, counted, &mut self.quota);
            }
            if now.changed_ms == 0 || now.messages.now != messages || now.gauges != channel.gauges {
                now.changed_ms = now_ms;
            }
            now.opening = channel.opening;
            now.messages.now = messages;
            now.gauges = channel.gauges;
            connection.channels.insert(channel.number, now);
        }
        for closed in known.values() {
            self.quota.release(&closed.items);
        }
        all.gauges.replace(&connection.gauges, &gauges);
        of_protocol.gauges.replace(&connection.gauges, &gauges);
        connection.protocol = report.protocol;
        all.channels = all.channels + open - connection.open;
        all.send_pend = all.send_pend + report.send_pend - connection.send_pend;
        connection.send_pend = report.send_pend;
        connection.gauges = gauges;
        connection.open = open;
        connection.tally = report.tally;
        connection.traffic.now = report.traffic;
        connection.user = report.user;
        connection.vhost = report.vhost;
    }

    /// Counts a login attempt that did not come over an AMQP connection.
    pub(super) fn login(&mut self, source: Source, succeeded: bool) {
        count(&mut self.logins, source, (!succeeded).into(), succeeded.into());
    }

    pub(super) fn close(&mut self, session: u64) {
        if let Some(connection) = self.connections.remove(&session) {
            for channel in connection.channels.values() {
                self.quota.release(&channel.items);
            }
            if !connection.vhost.is_empty() {
                self.all.connections -= 1;
                self.all.churn.now.connection_closed += 1;
            }
            self.all.gauges.replace(&connection.gauges, &ChannelGauges::default());
            if let Some(of_protocol) = self.protocols.get_mut(connection.protocol) {
                of_protocol.gauges.replace(&connection.gauges, &ChannelGauges::default());
            }
            self.all.channels -= connection.open;
            self.all.send_pend -= connection.send_pend;
        }
    }

    /// Takes a sample and drops the statistics of deleted vhosts, exchanges and queues.
    pub(super) fn sample(&mut self, tick: u64, catalog: &Catalog) {
        self.all.messages.sample(tick);
        self.all.traffic.sample(tick);
        self.all.churn.sample(tick);
        for connection in self.connections.values_mut() {
            connection.traffic.sample(tick);
            for channel in connection.channels.values_mut() {
                channel.messages.sample(tick);
                channel.items.prune(&connection.vhost, catalog, &mut self.quota);
            }
        }
        self.vhosts.retain(|name, vhost| {
            vhost.messages.sample(tick);
            vhost.traffic.sample(tick);
            // A deleted vhost has no queues, so pruning returns all its route counters to the quota.
            vhost.routes.prune(name, catalog, &mut self.quota);
            catalog.vhost(name).is_some()
        });
        self.exchanges.retain(|vhost, exchanges| {
            exchanges.retain(|name, exchange| {
                exchange.sample(tick);
                catalog.exchange(vhost, name).is_some()
            });
            !exchanges.is_empty()
        });
    }
}

fn count(all: &mut BTreeMap<Source, Logins>, source: Source, failed: u64, succeeded: u64) {
    let has_own_entry = all.len() < SOURCES_MAX || all.contains_key(&source);
    let source = if has_own_entry { source } else { Source { protocol: source.protocol, ..Source::default() } };
    let logins = all.entry(source).or_default();
    logins.failed += failed;
    logins.succeeded += succeeded;
}

/// Extracts the client's address from a connection name such as `10.0.0.5:4000 -> 10.0.0.1:5672`.
fn address(name: &str) -> &str {
    let peer = name.split(" -> ").next().unwrap_or_default();
    let host = peer.rsplit_once(':').map_or(peer, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}
