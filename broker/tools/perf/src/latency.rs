//! Latencies and their percentiles.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

/// The highest latency that is recorded. Longer ones are clamped to it.
const LATENCY_MAX: Duration = Duration::from_secs(24 * 3600);

/// A histogram of latencies in microseconds, with three significant digits. It grows on demand, so
/// that many connections need little memory.
pub(super) struct LatencyHistogram {
    histogram: Histogram<u32>,
    /// The latencies of messages published before this time are not recorded.
    pub(super) record_since_ns: u64,
}

impl Default for LatencyHistogram {
    fn default() -> Self {
        Self {
            histogram: Histogram::new(3).expect("three digits are among those that it offers"),
            record_since_ns: u64::MAX,
        }
    }
}

impl LatencyHistogram {
    /// Records the latency of a message that has arrived at `now_ns`. Ignores a message whose
    /// publish time is before the measurement or in the future, as happens with messages that other
    /// programs have published.
    pub(super) fn record(&mut self, published_at_ns: u64, now_ns: u64) {
        if (self.record_since_ns..=now_ns).contains(&published_at_ns) {
            let us = (now_ns - published_at_ns)
                .div_ceil(1000)
                .clamp(1, LATENCY_MAX.as_micros() as u64);
            self.histogram
                .record(us)
                .expect("it grows as far as needed");
        }
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.histogram
            .add(&other.histogram)
            .expect("it grows as far as needed");
    }

    /// The percentiles of the recorded latencies; `None` if there are none.
    pub(super) fn summary(&self) -> Option<Summary> {
        if self.histogram.is_empty() {
            return None;
        }
        let at = |percent| self.histogram.value_at_percentile(percent);
        Some(Summary {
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
