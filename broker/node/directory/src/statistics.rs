//! This node's statistics, for the HTTP API and for Prometheus.
//!
//! ```text
//! connection's actor: SessionCounters ──SessionReport──┐
//!                                                      ├──▶ Statistics: sums, rates, history ──▶ HTTP API, metrics
//! queue's actor: QueueMachine ──────────QueueReport────┘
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

use self::clients::ClientStatistics;
pub use self::clients::{LoginSource, ProtocolTotals};
use self::history::TimeSeries;
pub use self::history::{InvalidSampleRange, Reading, SampleRange, SampleRanges, SampleTime};
pub use self::items::{Item, ItemizedCounts};
pub use self::metrics::*;
use self::queues::QueueStatistics;
pub use self::queues::{MessageAges, MessageTurnover, QueueChanges, QueueReport, QueueReporter};
pub use self::rows::{ExchangeMetrics, OpenChannel, QueueMetrics, RowKind, StatisticsTotals};
pub use self::session::{
    ChannelCounters, RoutingOutcome, SIZE_BUCKET_BOUNDS, SessionCounters, SessionReport,
};
use crate::alarms::Alarms;
use crate::client_text::hide_tokens;

mod clients;
mod history;
mod items;
mod metrics;
mod queues;
mod rows;
mod session;

/// The protocol name under which logins to the HTTP API are counted.
pub const HTTP_PROTOCOL_LABEL: &str = "http";

/// This node's client and queue statistics.
#[derive(Debug, Default)]
pub struct Statistics {
    clients: Mutex<ClientStatistics>,
    queues: Mutex<QueueStatistics>,
    host_usage: Mutex<TimeSeries<Host>>,
    /// The tick of the last sample: the number of sample intervals since 1970. See [`SampleTime`].
    last_sample_tick: AtomicU64,
    /// The tick of the first sample since the node started; 0 before it.
    first_sample_tick: AtomicU64,
    /// The length of a sample interval.
    sample_interval_ms: AtomicU64,
}

impl Statistics {
    /// The time of the last sample.
    fn last_sample_time(&self) -> SampleTime {
        SampleTime {
            tick: self.last_sample_tick.load(Ordering::Relaxed),
            first_tick: self.first_sample_tick.load(Ordering::Relaxed),
            interval_ms: self.sample_interval_ms.load(Ordering::Relaxed).max(1),
        }
    }

    /// Makes the protocol with `label` appear in the statistics before it has had clients.
    pub fn add_protocol(&self, label: &'static str) {
        self.clients.lock().protocols.entry(label).or_default();
    }

    /// The label and the totals of each protocol that this node serves.
    pub fn protocol_totals(&self) -> Vec<(&'static str, ProtocolTotals)> {
        self.clients.lock().protocols.clone().into_iter().collect()
    }

    /// Begins the statistics of a connection that a client has opened from `address`.
    pub fn connection_opened(&self, session: SessionId, address: IpAddr) {
        let mut clients = self.clients.lock();
        let connection = clients.connections.entry(session.id).or_default();
        connection.address = address.to_string();
    }

    /// Adds the counters that a connection has reported to the node's statistics.
    pub fn add_session_report(&self, session: SessionId, report: SessionReport) {
        self.clients.lock().add_session_report(session.id, report);
    }

    /// Removes a closed connection. Call this after its final report.
    pub fn connection_closed(&self, session: SessionId) {
        self.clients.lock().remove_connection(session.id);
    }

    /// Counts a login attempt on the HTTP API.
    pub fn count_http_login(&self, address: IpAddr, user: &str, succeeded: bool) {
        let source = LoginSource {
            protocol: HTTP_PROTOCOL_LABEL.into(),
            address: address.to_string(),
            user: hide_tokens(user),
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
    pub fn take_sample(&self, clock: SampleTime, host: Host, catalog: &Catalog) {
        let tick = clock.tick;
        self.clients.lock().sample_and_prune(tick, catalog);
        self.queues.lock().sample_and_prune(tick, catalog);

        let mut host_series = self.host_usage.lock();
        host_series.current = host;
        host_series.sample(tick);
        drop(host_series);

        self.sample_interval_ms
            .store(clock.interval_ms, Ordering::Relaxed);
        if self.last_sample_tick.swap(tick, Ordering::Relaxed) == 0 {
            self.first_sample_tick.store(tick, Ordering::Relaxed);
        }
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
        let now_ms = crate::clock::wall_clock_ms();
        // Align to the wall clock, so that all nodes sample at the same time.
        tokio::time::sleep(Duration::from_millis(interval_ms - now_ms % interval_ms)).await;
        let clock = SampleTime::at(crate::clock::wall_clock_ms(), interval_ms);
        if clock.tick == statistics.last_sample_time().tick {
            continue;
        }

        let (usage, _) = alarms.usage_and_disk_limit();
        let (fd_used, _) = warren_host::resources::descriptor_count_and_limit();
        let host = Host {
            mem_used: usage.memory_used_bytes.unwrap_or_default(),
            disk_free: usage.disk_free_bytes.unwrap_or_default(),
            fd_used,
            sockets_used: statistics.clients.lock().connections.len() as u64,
            proc_used: warren_host::resources::read_thread_counts().process_thread_count,
        };
        statistics.take_sample(clock, host, &view.catalog());
    }
}

#[cfg(test)]
mod tests;
