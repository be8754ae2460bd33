//! RabbitMQ's deprecated features, and whether a node permits them.

/// Each feature with its deprecation phase in RabbitMQ 4.3.
const DEPRECATED: [(&str, &str); 6] = [
    ("amqp_address_v1", "denied_by_default"),
    ("classic_queue_mirroring", "removed"),
    ("global_qos", "denied_by_default"),
    ("management_metrics_collection", "permitted_by_default"),
    ("ram_node_type", "removed"),
    ("transient_nonexcl_queues", "denied_by_default"),
];

/// Whether a node permits a deprecated feature, by its answer to `environment`.
pub fn is_permitted(environment: &serde_json::Value, feature: &str) -> bool {
    environment["rabbit"]["permit_deprecated_features"][feature] == true
}

/// The name, the deprecation phase and the state of each deprecated feature on such a node.
pub fn deprecated(
    environment: &serde_json::Value,
) -> [(&'static str, &'static str, &'static str); 6] {
    DEPRECATED.map(|(name, phase)| {
        (
            name,
            phase,
            if is_permitted(environment, name) {
                "permitted"
            } else {
                "denied"
            },
        )
    })
}
