//! Prometheus metrics about the causes of delays for clients. They count for the whole process. The
//! metrics of the log and the peer links are in [`warren_cluster::metrics`].

use std::sync::LazyLock;

use prometheus::{CounterVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, TextEncoder};
use warren_cluster::metrics::{LatencyHistogram, register};

/// The process's metrics, which are registered on first use.
pub static METRICS: LazyLock<Metrics> = LazyLock::new(Metrics::new);

/// The node's Prometheus metrics. `Metrics::new` has the help text of each.
pub struct Metrics {
    pub confirm_latency: LatencyHistogram,
    pub handover_duration: LatencyHistogram,
    pub(crate) budget_used_bytes: IntGaugeVec,
    pub(crate) budget_limit_bytes: IntGaugeVec,
    pub paused_connections: IntGaugeVec,
    pub paused_seconds: CounterVec,
    pub resent_batches: IntCounter,
    pub discarded_batches: IntCounter,
    pub(crate) mailbox_full: IntCounter,
    pub throttled_proposals: IntCounter,
    pub early_deliveries: IntCounter,
    pub local_deliveries: IntCounter,
    pub(crate) actor_yields: IntCounter,
    pub lost_entries: IntCounter,
    pub lost_messages: IntCounter,
    pub truncated_queues: IntCounter,
    pub crashed_replicas: IntGauge,
    pub queue_replicas: IntGauge,
    pub awake_replicas: IntGauge,
    pub replica_wake_ups: IntCounter,
    pub sweep_backlog: IntGaugeVec,
    pub published_events: IntCounter,
    pub dropped_events: IntCounterVec,
    pub(crate) event_backlog_bytes: IntGauge,
    pub tracked_connections: IntGauge,
}

impl Metrics {
    fn new() -> Self {
        Self {
            confirm_latency: LatencyHistogram::new(
                "warren_confirm_seconds",
                "Time from reading a publish to its confirm, for the oldest publish that each \
                 answer of a queue confirms",
            ),
            handover_duration: LatencyHistogram::new(
                "warren_handover_seconds",
                "Time for which a new leader has delivered nothing, to find the holders of early \
                 deliveries",
            ),
            budget_used_bytes: register_gauges(
                "warren_budget_used_bytes",
                "Memory that is used of a budget",
                "budget",
            ),
            budget_limit_bytes: register_gauges(
                "warren_budget_limit_bytes",
                "The size of a budget",
                "budget",
            ),
            paused_connections: register_gauges(
                "warren_held_connections",
                "Connections that are not read",
                "reason",
            ),
            paused_seconds: register(CounterVec::new(
                Opts::new(
                    "warren_held_seconds_total",
                    "Time for which connections were not read",
                ),
                &["reason"],
            )),
            resent_batches: register_counter(
                "warren_resent_batches_total",
                "Batches that reached a leader again while it was still storing them",
            ),
            discarded_batches: register_counter(
                "warren_discarded_batches_total",
                "Unconfirmed batches of ended sessions that a leader over its budget has discarded",
            ),
            mailbox_full: register_counter(
                "warren_mailbox_full_total",
                "Messages for which a queue's mailbox had no room",
            ),
            throttled_proposals: register_counter(
                "warren_dead_letter_throttles_total",
                "Times that a leader limited publishes, because its dead letters piled up",
            ),
            early_deliveries: register_counter(
                "warren_early_deliveries_total",
                "Deliveries that did not wait for the commit of what had caused them",
            ),
            local_deliveries: register_counter(
                "warren_stream_local_deliveries_total",
                "Messages that readers of streams have got from a follower on their own node",
            ),
            actor_yields: register_counter(
                "warren_ended_turns_total",
                "Times that a busy queue made way for others on its thread",
            ),
            lost_entries: register_counter(
                "warren_lost_entries_total",
                "Log entries of which no replica had an intact copy",
            ),
            lost_messages: register_counter(
                "warren_lost_messages_total",
                "Messages in the lost log entries, where their number is known",
            ),
            truncated_queues: register_counter(
                "warren_truncated_queues_total",
                "Queues whose only replica has gone on with a store that may have forgotten \
                 messages",
            ),
            crashed_replicas: register(IntGauge::new(
                "warren_crashed_replicas",
                "Replicas on this node that have crashed and stay down",
            )),
            queue_replicas: register(IntGauge::new(
                "warren_replicas",
                "Replicas of durable queues on this node",
            )),
            awake_replicas: register(IntGauge::new(
                "warren_awake_replicas",
                "Those of them that are not dormant",
            )),
            replica_wake_ups: register_counter(
                "warren_replica_wake_ups_total",
                "Times that a replica has got an actor",
            ),
            sweep_backlog: register_gauges(
                "warren_sweep_backlog",
                "Replicas that the sweep has yet to reach",
                "step",
            ),
            published_events: register_counter(
                "warren_events_published_total",
                "Events that their queues have confirmed",
            ),
            dropped_events: register(IntCounterVec::new(
                Opts::new(
                    "warren_events_dropped_total",
                    "Events that may be missing in a queue that is bound for them",
                ),
                &["reason"],
            )),
            event_backlog_bytes: register(IntGauge::new(
                "warren_event_backlog_bytes",
                "Events that wait to be published",
            )),
            tracked_connections: register(IntGauge::new(
                "warren_tracked_connections",
                "The cluster's connections whose end is reported even if their node dies",
            )),
        }
    }
}

/// Registers a counter without labels.
fn register_counter(name: &str, help: &str) -> IntCounter {
    register(IntCounter::new(name, help))
}

/// Registers a family of gauges that differ in the value of one `label`.
fn register_gauges(name: &str, help: &str, label: &str) -> IntGaugeVec {
    register(IntGaugeVec::new(Opts::new(name, help), &[label]))
}

/// All of the process's `warren_*` metrics, in Prometheus' text format.
pub fn prometheus_text() -> String {
    LazyLock::force(&METRICS);
    LazyLock::force(&warren_cluster::metrics::METRICS);
    let text = TextEncoder::new().encode_to_string(&prometheus::gather());
    text.expect("gathered metrics have names and series")
}
