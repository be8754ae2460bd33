//! This node's statistics, for the HTTP API and for Prometheus.
//!
//! ```text
//! connection's actor: SessionTally ──SessionReport──┐
//!                                                   ├──▶ Statistics: sums, rates, history ──▶ HTTP API, metrics
//! queue's actor: QueueMachine ───────QueueReport────┘
//! ```
//!
//! Each actor counts in its own plain integers. While active, it reports them about once a second,
//! and each report updates the totals incrementally. So reading totals neither waits for an actor
//! nor iterates over queues, and listing all queues only reads a table.
//!
//! A node covers the queues that it leads and the connections that it serves. The HTTP API queries
//! all nodes and sums their rows, see [`RowKind`]; Prometheus does its own aggregation. A queue
//! without a leader is covered by the node with its best replica, the *stand-in*.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use warren_machines::metadata::{Catalog, View};
use warren_proto::record::SessionId;

use self::clients::Clients;
pub use self::clients::{LoginSource, ProtocolTotals};
use self::history::TimeSeries;
pub use self::history::{Clock, InvalidSpan, Reading, Span, Spans};
pub use self::items::{Item, Items};
pub use self::metrics::*;
use self::queues::Queues;
pub use self::queues::{QueueChanges, QueueReport, Reporter, Turnover};
pub use self::rows::{ExchangeMetrics, OpenChannel, QueueMetrics, RowKind, Sums};
pub use self::session::{ChannelTally, RoutingOutcome, SIZES, SessionReport, SessionTally};
use crate::alarms::Alarms;

mod clients;
mod history;
mod items;
mod metrics;
mod queues;
mod rows;
mod session;

/// The protocol name under which logins to the HTTP API are counted.
pub const HTTP: &str = "http";

/// This node's client and queue statistics.
#[derive(Debug, Default)]
pub struct Statistics {
    clients: Mutex<Clients>,
    queues: Mutex<Queues>,
    host: Mutex<TimeSeries<Host>>,
    /// The tick of the last sample: the number of sample intervals since 1970. See [`Clock`].
    tick: AtomicU64,
    /// The length of a sample interval.
    interval_ms: AtomicU64,
}

impl Statistics {
    /// The time of the last sample.
    fn clock(&self) -> Clock {
        Clock {
            tick: self.tick.load(Ordering::Relaxed),
            interval_ms: self.interval_ms.load(Ordering::Relaxed).max(1),
        }
    }

    /// Makes the protocol with `label` appear in the statistics before it has had clients.
    pub fn add_protocol(&self, label: &'static str) {
        self.clients.lock().protocols.entry(label).or_default();
    }

    /// The label and the totals of each protocol that this node serves.
    pub fn protocols(&self) -> Vec<(&'static str, ProtocolTotals)> {
        self.clients.lock().protocols.clone().into_iter().collect()
    }

    /// Begins the statistics of a connection that a client has opened from `address`.
    pub fn connection_opened(&self, session: SessionId, address: IpAddr) {
        let mut clients = self.clients.lock();
        let connection = clients.connections.entry(session.id).or_default();
        connection.address = address.to_string();
    }

    /// Adds the counters that a connection has reported to the node's statistics.
    pub fn report(&self, session: SessionId, report: SessionReport) {
        self.clients.lock().report(session.id, report);
    }

    /// Removes a closed connection. Call this after its final report.
    pub fn connection_closed(&self, session: SessionId) {
        self.clients.lock().close(session.id);
    }

    /// Counts a login attempt on the HTTP API.
    pub fn http_login(&self, address: IpAddr, user: &str, succeeded: bool) {
        let source = LoginSource {
            protocol: HTTP.into(),
            address: address.to_string(),
            user: user.to_owned(),
        };
        let mut logins = Logins::default();
        if succeeded {
            logins.succeeded = 1;
        } else {
            logins.failed = 1;
        }
        self.clients.lock().count_logins(source, &logins);
    }

    /// Resets the login counters.
    pub fn reset_login_counts(&self) {
        self.clients.lock().logins.clear();
    }

    /// Adds a sample of the client, queue and host statistics to their histories.
    pub fn sample(&self, clock: Clock, host: Host, catalog: &Catalog) {
        let tick = clock.tick;
        self.clients.lock().sample(tick, catalog);
        self.queues.lock().sample(tick, catalog);

        let mut host_series = self.host.lock();
        host_series.now = host;
        host_series.sample(tick);
        drop(host_series);

        self.interval_ms.store(clock.interval_ms, Ordering::Relaxed);
        self.tick.store(tick, Ordering::Relaxed);
    }
}

/// Spawns a task on this thread that takes a sample at each `interval`, for as long as the node
/// lives.
pub fn start_sampling(
    statistics: Arc<Statistics>,
    alarms: Arc<Alarms>,
    view: View,
    interval: Duration,
) {
    actix::spawn(sample_forever(statistics, alarms, view, interval));
}

/// Takes a sample whenever the wall clock reaches a multiple of `interval`.
async fn sample_forever(
    statistics: Arc<Statistics>,
    alarms: Arc<Alarms>,
    view: View,
    interval: Duration,
) {
    let interval_ms = interval.as_millis() as u64;
    loop {
        let now_ms = crate::clock::wall_ms();
        // Align to the wall clock, so that all nodes sample at the same time.
        tokio::time::sleep(Duration::from_millis(interval_ms - now_ms % interval_ms)).await;
        let clock = Clock::at(crate::clock::wall_ms(), interval_ms);
        if clock == statistics.clock() {
            continue;
        }

        let (usage, _) = alarms.usage();
        let (fd_used, _) = warren_host::resources::descriptors();
        let host = Host {
            mem_used: usage.memory.unwrap_or_default(),
            disk_free: usage.disk_free.unwrap_or_default(),
            fd_used,
            sockets_used: statistics.clients.lock().connections.len() as u64,
            proc_used: warren_host::resources::load().threads,
        };
        statistics.sample(clock, host, &view.catalog());
    }
}

#[cfg(test)]
mod tests;
