//! MQTT's metrics for Prometheus.

use std::sync::LazyLock;

use futures_util::future::join_all;
use prometheus::IntCounter;
use warren_cluster::metrics::register;
use warren_http::protocols::VhostMetric;
use warren_operations::Broker;

use crate::names::STORE_QUEUE_NAME;
use crate::store::{StorePage, StoreQuery, UsageKind};
use warren_operations::protocols;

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

/// The metrics of the MQTT stores that this node leads, by virtual host. Memory is not summed: each
/// store has its own limit.
pub(crate) async fn store_metrics(broker: &Broker) -> Vec<VhostMetric> {
    let catalog = broker.catalog();
    let query = StoreQuery::default();
    let asked = catalog
        .vhosts()
        .filter_map(|vhost| catalog.protocol_store(&vhost.name, STORE_QUEUE_NAME))
        .map(|store| async {
            Some((
                store.vhost.clone(),
                protocols::query_here::<StorePage>(broker, store.group, &query).await?,
            ))
        });
    let stores: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
    let metric = |name, help, combine: fn(u64, u64) -> u64, read: fn(&StorePage) -> u64| {
        let values = stores
            .iter()
            .map(|(vhost, store)| (vhost.clone(), read(store)))
            .collect();
        VhostMetric {
            name,
            help,
            values,
            combine,
        }
    };
    let sum = |name, help, read| metric(name, help, u64::saturating_add, read);
    let max = |name, help, read| metric(name, help, u64::max, read);
    vec![
        sum(
            "warren_mqtt_sessions",
            "MQTT sessions, with or without a connection",
            |page| page.sessions_len as u64,
        ),
        sum(
            "warren_mqtt_retained_messages",
            "Retained MQTT messages",
            |page| page.retained_len as u64,
        ),
        max(
            "warren_mqtt_retained_memory_bytes",
            "Memory for the index of retained messages",
            |page| page.usage[UsageKind::RetainedMemory],
        ),
        max(
            "warren_mqtt_sessions_memory_bytes",
            "Memory for sessions that outlive their connections",
            |page| page.usage[UsageKind::SessionMemory],
        ),
        max(
            "warren_mqtt_backlog_memory_bytes",
            "Memory for the messages that wait for sessions",
            |page| {
                page.usage[UsageKind::DroppableBacklogMemory]
                    + page.usage[UsageKind::UndroppableBacklogMemory]
            },
        ),
        sum(
            "warren_mqtt_backlog_dropped_messages",
            "Messages that sessions have not got because of a limit",
            |page| page.dropped,
        ),
        max(
            "warren_mqtt_forwards_memory_bytes",
            "Memory for publishes that the store has yet to send on",
            |page| page.usage[UsageKind::ForwardMemory],
        ),
        max(
            "warren_mqtt_wills_memory_bytes",
            "Memory for wills that wait for their queues",
            |page| page.usage[UsageKind::WillMemory],
        ),
        max(
            "warren_mqtt_memory_limit_bytes",
            "The limit for each of these kinds of memory",
            |page| page.limits.memory,
        ),
    ]
}
