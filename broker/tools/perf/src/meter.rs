//! Per-connection counters. The connection's task updates them once per batch, and the reporting
//! task reads them.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

use super::latency::Latencies;

/// Nanoseconds since 1970. Uses the wall clock, because timestamps are compared between processes.
pub(super) fn now_ns() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |passed| {
            u64::try_from(passed.as_nanos()).unwrap_or(u64::MAX)
        })
}

/// Clones share their metrics.
#[derive(Clone, Default)]
pub(super) struct Meter(Arc<Mutex<MetricGroup>>);

impl Meter {
    pub(super) fn lock(&self) -> MutexGuard<'_, MetricGroup> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Default)]
pub(super) struct MetricGroup {
    pub(super) totals: Totals,
    pub(super) confirm_latencies: Latencies,
    pub(super) deliver_latencies: Latencies,
}

/// The message counters of one connection, or of all.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub(super) published: Total,
    pub(super) confirmed: Total,
    /// Publishes that the server refused.
    pub(super) nacked: Total,
    pub(super) consumed: Total,
    pub(super) redelivered: Total,
    /// Messages sent and not confirmed.
    pub(super) unconfirmed: usize,
    /// How often an MQTT subscriber lost its connection.
    pub(super) disconnects: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Total {
    pub(super) count: u64,
    /// The time of the last increment, or 0 if there was none.
    pub(super) last_ns: u64,
}

impl Total {
    pub(super) fn add(&mut self, count: u64, now: u64) {
        if count > 0 {
            self.count += count;
            self.last_ns = self.last_ns.max(now);
        }
    }
}

impl Totals {
    pub(super) fn of(meters: &[Meter]) -> Self {
        let mut sum = Self::default();
        for one in meters.iter().map(|meter| meter.lock().totals) {
            sum.published
                .add(one.published.count, one.published.last_ns);
            sum.confirmed
                .add(one.confirmed.count, one.confirmed.last_ns);
            sum.nacked.add(one.nacked.count, one.nacked.last_ns);
            sum.consumed.add(one.consumed.count, one.consumed.last_ns);
            sum.redelivered
                .add(one.redelivered.count, one.redelivered.last_ns);
            sum.unconfirmed += one.unconfirmed;
            sum.disconnects += one.disconnects;
        }
        sum
    }
}
