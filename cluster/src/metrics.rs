//! Prometheus metrics of Raft groups, the log and the peer links, mostly of their latencies. They
//! count for the whole process, and no behaviour depends on them. `README.md` says which mechanism
//! each belongs to.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus::core::Collector;
use prometheus::{Counter, Gauge, Histogram, HistogramOpts, IntCounter, IntGauge};

/// The bucket bounds of histograms of times, in seconds.
const TIME_BUCKETS: [f64; 15] = [
    0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0,
    10.0,
];
/// In the moving average of [`LatencyHistogram::moving_average`], the newest time has a weight of
/// one divided by this.
const AVERAGE_WEIGHT_DIVISOR: u64 = 16;

/// This process's metrics.
pub static METRICS: LazyLock<Metrics> = LazyLock::new(Metrics::new);

/// The metrics of groups, the log and the peer links.
pub struct Metrics {
    /// How long synced writes to the log take.
    pub log_sync_latency: LatencyHistogram,
    /// How long proposals take until they are applied.
    pub commit_latency: LatencyHistogram,
    /// Damaged records that the store has corrected.
    pub corrected_records: IntCounter,
    /// The bytes in the store's blob files that are no longer needed, and that its garbage
    /// collection has not freed yet.
    pub garbage_bytes: IntGauge,
    /// The bytes that the store's garbage collection has copied in order to free blob files.
    pub gc_copied_bytes: IntCounter,
    /// How long reads of log entries from the disk take.
    pub(crate) log_read_latency: LatencyHistogram,
    /// The sizes of synced writes to the log.
    pub(crate) log_batch_bytes: Histogram,
    /// The bytes that wait for the next write to the log.
    pub(crate) log_backlog_bytes: IntGauge,
    /// How long the running write to the log has lasted, minus the time that a slow but healthy
    /// disk needs for its size.
    pub(crate) running_write_age_seconds: Gauge,
    /// How long busy groups could not write, because the store's flushes or its garbage collection
    /// lagged.
    pub(crate) write_stall_seconds: Counter,
    /// Elections that replicas on this node have won.
    pub(crate) elections_won: IntCounter,
    /// Repairs that replicas on this node have begun.
    pub(crate) repairs_started: IntCounter,
    /// The estimated size of the entries that are only kept so that other replicas can catch up.
    pub(crate) spare_entry_bytes: IntGauge,
    /// Logs that were discarded to make room for a snapshot.
    pub(crate) discarded_logs: IntCounter,
    /// Envelopes that an open peer link has refused because its send queue was full.
    pub(crate) send_queue_full_refusals: IntCounter,
}

impl Metrics {
    /// Creates and registers all metrics.
    fn new() -> Self {
        // The powers of 4 from 256 bytes to 16 MiB.
        let size_buckets = (4..=12).map(|power| 4_f64.powi(power)).collect();
        let batch_bytes_options = HistogramOpts::new(
            "warren_log_batch_bytes",
            "Size of a synced write to the log",
        )
        .buckets(size_buckets);

        Self {
            log_sync_latency: LatencyHistogram::new(
                "warren_log_sync_seconds",
                "Time of a synced write to the log",
            ),
            log_read_latency: LatencyHistogram::new(
                "warren_log_read_seconds",
                "Time of a read of log entries from the disk, with its wait for a thread",
            ),
            commit_latency: LatencyHistogram::new(
                "warren_commit_seconds",
                "Time from a leader's proposal until a majority has it, sampled one at a time in \
                 each group",
            ),
            corrected_records: register(IntCounter::new(
                "warren_store_corrections_total",
                "Reads of a damaged record that its parity has corrected",
            )),
            garbage_bytes: register(IntGauge::new(
                "warren_store_garbage_bytes",
                "Space in the store's files of messages that is no longer needed, and not freed \
                 yet",
            )),
            gc_copied_bytes: register(IntCounter::new(
                "warren_store_copied_bytes_total",
                "Bytes that the store has copied in order to free the files around them",
            )),
            log_batch_bytes: register(Histogram::with_opts(batch_bytes_options)),
            log_backlog_bytes: register(IntGauge::new(
                "warren_log_waiting_bytes",
                "Bytes that wait for the next write to the log",
            )),
            running_write_age_seconds: register(Gauge::new(
                "warren_log_write_age_seconds",
                "Time for which the running write to the log has lasted, beyond what its size \
                 explains",
            )),
            write_stall_seconds: register(Counter::new(
                "warren_log_stall_seconds_total",
                "Time for which busy groups could not write, because the store's flushes or its \
                 upkeep lagged",
            )),
            elections_won: register(IntCounter::new(
                "warren_elections_won_total",
                "Times that a replica on this node has become its group's leader",
            )),
            repairs_started: register(IntCounter::new(
                "warren_replica_repairs_total",
                "Times that a running replica on this node could not read its log, and began to \
                 repair it",
            )),
            spare_entry_bytes: register(IntGauge::new(
                "warren_log_spare_bytes",
                "Estimated size of the log entries that this node only keeps so that other \
                 replicas can catch up",
            )),
            discarded_logs: register(IntCounter::new(
                "warren_replica_discarded_logs_total",
                "Times that a replica on this node has discarded its old log to make room for a \
                 snapshot",
            )),
            send_queue_full_refusals: register(IntCounter::new(
                "warren_peer_link_full_total",
                "Times that the send queue to another node had no room",
            )),
        }
    }
}

/// Adds a metric to those that [`prometheus::gather`] returns.
///
/// # Panics
/// If its name is invalid or taken.
pub fn register<M: Collector + Clone + 'static>(metric: prometheus::Result<M>) -> M {
    let metric = metric.expect("the metric's name and labels are valid");
    prometheus::register(Box::new(metric.clone())).expect("each metric is registered once");
    metric
}

/// A histogram of times, with a moving average that can be shown without Prometheus.
pub struct LatencyHistogram {
    histogram: Histogram,
    /// The exponential moving average in microseconds; 0 before the first time.
    average_us: AtomicU64,
}

impl LatencyHistogram {
    /// Creates and registers the histogram.
    ///
    /// # Panics
    /// Panics if the name is invalid or taken.
    pub fn new(name: &str, help: &str) -> Self {
        let options = HistogramOpts::new(name, help).buckets(TIME_BUCKETS.into());
        Self {
            histogram: register(Histogram::with_opts(options)),
            average_us: AtomicU64::new(0),
        }
    }

    /// Adds a time to the histogram and to the moving average.
    pub fn observe(&self, time: Duration) {
        self.histogram.observe(time.as_secs_f64());

        // If two threads do this at once, the average misses one of their times.
        let time_us = time.as_micros() as u64;
        let old_average_us = self.average_us.load(Ordering::Relaxed);
        let new_average_us = if old_average_us == 0 {
            time_us
        } else {
            (old_average_us * (AVERAGE_WEIGHT_DIVISOR - 1) + time_us) / AVERAGE_WEIGHT_DIVISOR
        };
        self.average_us.store(new_average_us, Ordering::Relaxed);
    }

    /// Returns the moving average of the latest times, or zero before the first.
    pub fn moving_average(&self) -> Duration {
        Duration::from_micros(self.average_us.load(Ordering::Relaxed))
    }
}
