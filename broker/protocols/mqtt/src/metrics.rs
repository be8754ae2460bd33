//! MQTT's counters for Prometheus.

use std::sync::LazyLock;

use prometheus::IntCounter;
use warren_cluster::metrics::register;

/// MQTT's counters, which count for the whole process.
pub(crate) struct Metrics {
    pub(crate) dropped_messages: IntCounter,
    pub(crate) slow_subscribers: IntCounter,
    pub(crate) rewritten_bytes: IntCounter,
}

pub(crate) static METRICS: LazyLock<Metrics> = LazyLock::new(|| {
    let counter = |name, help| register(IntCounter::new(name, help));
    Metrics {
        dropped_messages: counter(
            "warren_mqtt_dropped_messages_total",
            "Messages with QoS 0 that a clean session's client was too slow for",
        ),
        slow_subscribers: counter(
            "warren_mqtt_slow_subscribers_total",
            "Clean sessions that were ended, because their clients were too slow for messages with \
             QoS 1 or 2",
        ),
        rewritten_bytes: counter(
            "warren_mqtt_rewritten_bytes_total",
            "Messages that a store has written again, to free their old log entries",
        ),
    }
});
