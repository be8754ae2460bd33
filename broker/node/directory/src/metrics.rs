//! Prometheus metrics of what can make a client wait. They count for the whole process. Those of
//! the log and the peer links are in [`warren_cluster::metrics`].

use std::sync::LazyLock;

use prometheus::{CounterVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, TextEncoder};
use warren_cluster::metrics::{Times, register};

/// The process's metrics, which are registered on first use.
pub static METRICS: LazyLock<Metrics> = LazyLock::new(Metrics::new);

/// The metrics. Each has its help text where it is created.
pub struct Metrics {
    pub confirm: Times,
    pub handover: Times,
    pub(crate) budget_used: IntGaugeVec,
    pub(crate) budget_limit: IntGaugeVec,
    pub held_connections: IntGaugeVec,
    pub held_seconds: CounterVec,
    pub resent_batches: IntCounter,
    pub discarded_batches: IntCounter,
    pub(crate) mailbox_full: IntCounter,
    pub throttled_proposals: IntCounter,
    pub early_deliveries: IntCounter,
    pub local_deliveries: IntCounter,
    pub(crate) ended_turns: IntCounter,
    pub lost_entries: IntCounter,
    pub lost_messages: IntCounter,
    pub truncated_queues: IntCounter,
    pub crashed_replicas: IntGauge,
    pub queue_replicas: IntGauge,
    pub awake_replicas: IntGauge,
    pub wake_ups: IntCounter,
    pub sweep_backlog: IntGaugeVec,
    pub published_events: IntCounter,
    pub dropped_events: IntCounterVec,
    pub(crate) event_backlog: IntGauge,
    pub tracked_connections: IntGauge,
}

impl Metrics {
    fn new() -> Self {
        Self {
            confirm: Times::new(
                "warren_confirm_seconds",
                "Time from reading a publish to its confirm, for the oldest publish that each \
                 answer of a queue confirms",
            ),
            handover: Times::new(
                "warren_handover_seconds",
                "Time for which a new leader has delivered nothing, to find the holders of early \
                 deliveries",
            ),
            budget_used: gauges(
                "warren_budget_used_bytes",
                "Memory that is used of a budget",
                "budget",
            ),
            budget_limit: gauges(
                "warren_budget_limit_bytes",
                "The size of a budget",
                "budget",
            ),
            held_connections: gauges(
                "warren_held_connections",
                "Connections that are not read",
                "reason",
            ),
            held_seconds: register(CounterVec::new(
                Opts::new(
                    "warren_held_seconds_total",
                    "Time for which connections were not read",
                ),
                &["reason"],
            )),
            resent_batches: counter(
                "warren_resent_batches_total",
                "Batches that reached a leader again while it was still storing them",
            ),
            discarded_batches: counter(
                "warren_discarded_batches_total",
                "Unconfirmed batches of ended sessions that a leader over its budget has discarded",
            ),
            mailbox_full: counter(
                "warren_mailbox_full_total",
                "Messages for which a queue's mailbox had no room",
            ),
            throttled_proposals: counter(
                "warren_dead_letter_throttles_total",
                "Times that a leader limited publishes, because its dead letters piled up",
            ),
            early_deliveries: counter(
                "warren_early_deliveries_total",
                "Deliveries that did not wait for the commit of what had caused them",
            ),
            local_deliveries: counter(
                "warren_stream_local_deliveries_total",
                "Messages that readers of streams have got from a follower on their own node",
            ),
            ended_turns: counter(
                "warren_ended_turns_total",
                "Times that a busy queue made way for others on its thread",
            ),
            lost_entries: counter(
                "warren_lost_entries_total",
                "Log entries of which no replica had an intact copy",
            ),
            lost_messages: counter(
                "warren_lost_messages_total",
                "Messages in the lost log entries, where their number is known",
            ),
            truncated_queues: counter(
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
            wake_ups: counter(
                "warren_replica_wake_ups_total",
                "Times that a replica has got an actor",
            ),
            sweep_backlog: gauges(
                "warren_sweep_backlog",
                "Replicas that the sweep has yet to reach",
                "step",
            ),
            published_events: counter(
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
            event_backlog: register(IntGauge::new(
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
fn counter(name: &str, help: &str) -> IntCounter {
    register(IntCounter::new(name, help))
}

/// Registers a family of gauges that differ in the value of one `label`.
fn gauges(name: &str, help: &str, label: &str) -> IntGaugeVec {
    register(IntGaugeVec::new(Opts::new(name, help), &[label]))
}

/// All of the process's `warren_*` metrics, in Prometheus' text format.
pub fn text() -> String {
    LazyLock::force(&METRICS);
    LazyLock::force(&warren_cluster::metrics::METRICS);
    let text = TextEncoder::new().encode_to_string(&prometheus::gather());
    text.expect("gathered metrics have names and series")
}
