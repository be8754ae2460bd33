//! Per-connection counters. The connection's task updates them once per batch, and the reporting
//! task reads them.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::{Mutex, MutexGuard};

use super::latency::LatencyHistogram;

/// Nanoseconds since 1970. Uses the wall clock, because timestamps are compared between processes.
pub(super) fn now_ns() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |passed| {
            u64::try_from(passed.as_nanos()).unwrap_or(u64::MAX)
        })
}

/// A handle to one connection's counters and latencies. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Meter(Arc<Mutex<ConnectionMetrics>>);

impl Meter {
    pub(super) fn lock(&self) -> MutexGuard<'_, ConnectionMetrics> {
        self.0.lock()
    }
}

/// Everything that is measured on one connection.
#[derive(Default)]
pub(super) struct ConnectionMetrics {
    pub(super) totals: Totals,
    pub(super) confirm_latencies: LatencyHistogram,
    pub(super) deliver_latencies: LatencyHistogram,
}

/// The message counters of one connection, or their sums over all connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub(super) published: Counter,
    pub(super) confirmed: Counter,
    /// Publishes that the server refused.
    pub(super) nacked: Counter,
    pub(super) consumed: Counter,
    pub(super) redelivered: Counter,
    /// Messages sent and not confirmed.
    pub(super) unconfirmed: usize,
    /// How often an MQTT subscriber lost its connection.
    pub(super) disconnects: u64,
}

/// A counter of messages, with the time at which it last rose.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Counter {
    pub(super) count: u64,
    /// The time of the last increment, or 0 if there was none.
    pub(super) last_increment_at_ns: u64,
}

impl Counter {
    pub(super) fn add(&mut self, count: u64, now: u64) {
        if count > 0 {
            self.count += count;
            self.last_increment_at_ns = self.last_increment_at_ns.max(now);
        }
    }
}

impl Totals {
    /// Adds up the counters of all connections.
    pub(super) fn sum(meters: &[Meter]) -> Self {
        let mut sum = Self::default();
        for meter in meters {
            let totals = meter.lock().totals;
            for (counter, addend) in [
                (&mut sum.published, totals.published),
                (&mut sum.confirmed, totals.confirmed),
                (&mut sum.nacked, totals.nacked),
                (&mut sum.consumed, totals.consumed),
                (&mut sum.redelivered, totals.redelivered),
            ] {
                counter.add(addend.count, addend.last_increment_at_ns);
            }
            sum.unconfirmed += totals.unconfirmed;
            sum.disconnects += totals.disconnects;
        }
        sum
    }
}
