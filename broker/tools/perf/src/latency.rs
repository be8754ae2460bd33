//! Latencies and their percentiles.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

/// The highest latency that is recorded. Longer ones are clamped to it.
const MAX: Duration = Duration::from_secs(24 * 3600);

/// A histogram of latencies in microseconds, with three significant digits. It grows on demand, so
/// that many connections need little memory.
pub(super) struct Latencies {
    histogram: Histogram<u32>,
    /// The latencies of messages published before this time are not recorded.
    pub(super) from_ns: u64,
}

impl Default for Latencies {
    fn default() -> Self {
        Self {
            histogram: Histogram::new(3).expect("three digits are among those that it offers"),
            from_ns: u64::MAX,
        }
    }
}

impl Latencies {
    /// Records the latency of a message that was published at `stamp` and has arrived at `now`,
    /// both in nanoseconds. Ignores a `stamp` from before the measurement or from the future, as it
    /// occurs in messages that other programs have published.
    pub(super) fn record(&mut self, stamp: u64, now: u64) {
        if (self.from_ns..=now).contains(&stamp) {
            let us = (now - stamp)
                .div_ceil(1000)
                .clamp(1, MAX.as_micros() as u64);
            self.histogram
                .record(us)
                .expect("it grows as far as needed");
        }
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.histogram
            .add(&other.histogram)
            .expect("it grows as far as needed");
    }

    pub(super) fn summary(&self) -> Option<Summary> {
        let at = |percent| self.histogram.value_at_percentile(percent);
        (!self.histogram.is_empty()).then(|| Summary {
            count: self.histogram.len(),
            mean: self.histogram.mean().round() as u64,
            min: self.histogram.min(),
            p50: at(50.0),
            p90: at(90.0),
            p99: at(99.0),
            p999: at(99.9),
            max: self.histogram.max(),
        })
    }
}

/// Latency statistics in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Summary {
    pub count: u64,
    pub mean: u64,
    pub min: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p999: u64,
    pub max: u64,
}
