//! The metrics of the MQTT stores that this node leads, one store for each virtual host.

use warren_operations::protocols::mqtt::store::StoreTotals;

pub(super) struct StoreMetric {
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    pub(super) read: fn(&StoreTotals) -> u64,
    /// Makes one value of two, for a scrape without labels. Memory is not summed, because each
    /// store has its own limit.
    pub(super) combine: fn(u64, u64) -> u64,
}

pub(super) const METRICS: &[StoreMetric] = &[
    StoreMetric {
        name: "warren_mqtt_sessions",
        help: "MQTT sessions, with or without a connection",
        read: |store| store.sessions,
        combine: u64::saturating_add,
    },
    StoreMetric {
        name: "warren_mqtt_retained_messages",
        help: "Retained MQTT messages",
        read: |store| store.retained_messages,
        combine: u64::saturating_add,
    },
    StoreMetric {
        name: "warren_mqtt_retained_memory_bytes",
        help: "Memory for the index of retained messages",
        read: |store| store.retained_memory_bytes,
        combine: u64::max,
    },
    StoreMetric {
        name: "warren_mqtt_sessions_memory_bytes",
        help: "Memory for sessions that outlive their connections",
        read: |store| store.sessions_memory_bytes,
        combine: u64::max,
    },
    StoreMetric {
        name: "warren_mqtt_backlog_memory_bytes",
        help: "Memory for the messages that wait for sessions",
        read: |store| store.backlog_memory_bytes,
        combine: u64::max,
    },
    StoreMetric {
        name: "warren_mqtt_backlog_dropped_messages",
        help: "Messages that sessions have not got because of a limit",
        read: |store| store.dropped_messages,
        combine: u64::saturating_add,
    },
    StoreMetric {
        name: "warren_mqtt_forwards_memory_bytes",
        help: "Memory for publishes that the store has yet to send on",
        read: |store| store.forwards_memory_bytes,
        combine: u64::max,
    },
    StoreMetric {
        name: "warren_mqtt_wills_memory_bytes",
        help: "Memory for wills that wait for their queues",
        read: |store| store.wills_memory_bytes,
        combine: u64::max,
    },
    StoreMetric {
        name: "warren_mqtt_memory_limit_bytes",
        help: "The limit for each of these kinds of memory",
        read: |store| store.memory_limit_bytes,
        combine: u64::max,
    },
];
