//! Plugins of RabbitMQ whose features are built into Warren.
//!
//! Install scripts enable these plugins and then check that they are enabled, so they are listed
//! under their names.

use std::collections::BTreeSet;

use warren_model::erlang;

/// The name of the file that lists the enabled plugins.
pub const FILE: &str = "enabled_plugins";

pub(crate) const EVENT_EXCHANGE: &str = "rabbitmq_event_exchange";

/// Name and description of each built-in plugin, sorted by name.
pub const BUILT_IN: [(&str, &str); 35] = [
    ("rabbitmq_amqp1_0", "AMQP 1.0"),
    ("rabbitmq_auth_backend_cache", "A cache for login backends"),
    (
        "rabbitmq_auth_backend_http",
        "Logins through an HTTP service",
    ),
    ("rabbitmq_auth_backend_ldap", "Logins through LDAP"),
    ("rabbitmq_auth_backend_oauth2", "Logins with OAuth 2 tokens"),
    (
        "rabbitmq_auth_mechanism_ssl",
        "Login by a client's certificate (EXTERNAL)",
    ),
    (
        "rabbitmq_consistent_hash_exchange",
        "Exchanges of type x-consistent-hash",
    ),
    (
        "rabbitmq_delayed_message_exchange",
        "Exchanges of type x-delayed-message",
    ),
    (EVENT_EXCHANGE, "The exchange amq.rabbitmq.event"),
    ("rabbitmq_exchange_federation", "Federated exchanges"),
    ("rabbitmq_federation", "Federation"),
    ("rabbitmq_federation_common", "Upstreams of federation"),
    ("rabbitmq_federation_management", "Management of federation"),
    ("rabbitmq_federation_prometheus", "Metrics of federation"),
    (
        "rabbitmq_jms_topic_exchange",
        "Exchanges of type x-jms-topic",
    ),
    ("rabbitmq_management", "Management"),
    ("rabbitmq_management_agent", "Management of this node"),
    (
        "rabbitmq_message_deduplication",
        "De-duplication of messages",
    ),
    ("rabbitmq_mqtt", "MQTT"),
    ("rabbitmq_peer_discovery_common", "Peer discovery"),
    (
        "rabbitmq_peer_discovery_k8s",
        "Peer discovery among the pods of a StatefulSet",
    ),
    ("rabbitmq_prometheus", "Metrics"),
    ("rabbitmq_queue_federation", "Federated queues"),
    ("rabbitmq_random_exchange", "Exchanges of type x-random"),
    (
        "rabbitmq_recent_history_exchange",
        "Exchanges of type x-recent-history",
    ),
    ("rabbitmq_sharding", "Exchanges of type x-modulus-hash"),
    ("rabbitmq_shovel", "Dynamic shovels"),
    ("rabbitmq_shovel_management", "Management of shovels"),
    ("rabbitmq_shovel_prometheus", "Metrics of shovels"),
    ("rabbitmq_stomp", "STOMP"),
    ("rabbitmq_stream", "The stream protocol"),
    (
        "rabbitmq_stream_management",
        "Management of the stream protocol",
    ),
    ("rabbitmq_web_dispatch", "HTTP for management and metrics"),
    ("rabbitmq_web_mqtt", "MQTT over WebSocket"),
    ("rabbitmq_web_stomp", "STOMP over WebSocket"),
];

/// Plugins that open ports or show clients each other's doings, and so are off unless the operator
/// enables them.
pub const ON_REQUEST: [&str; 7] = [
    EVENT_EXCHANGE,
    "rabbitmq_mqtt",
    "rabbitmq_stomp",
    "rabbitmq_stream",
    "rabbitmq_stream_management",
    "rabbitmq_web_mqtt",
    "rabbitmq_web_stomp",
];

/// Plugins that RabbitMQ enables as dependencies of others, and marks as implicitly enabled.
pub const IMPLICIT: [&str; 4] = [
    "rabbitmq_federation_common",
    "rabbitmq_management_agent",
    "rabbitmq_peer_discovery_common",
    "rabbitmq_web_dispatch",
];

/// Whether this plugin is built in.
pub fn is_built_in(name: &str) -> bool {
    BUILT_IN.iter().any(|(known, _)| *known == name)
}

/// Whether this plugin is built in, and does its work if these are the `enabled` ones.
pub fn is_active(name: &str, enabled: &BTreeSet<String>) -> bool {
    let is_implied = [
        name.replacen("rabbitmq_", "rabbitmq_web_", 1),
        format!("{name}_management"),
    ]
    .iter()
    .any(|extension| enabled.contains(extension));
    is_built_in(name) && (!ON_REQUEST.contains(&name) || enabled.contains(name) || is_implied)
}

/// The plugins in the text of such a file, `[rabbitmq_management,rabbitmq_mqtt].`
pub fn listed(text: &str) -> BTreeSet<String> {
    let code = erlang::without_comments(text);
    let names = code.split(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != '-');
    names
        .filter(|name| !name.is_empty())
        .map(str::to_owned)
        .collect()
}

/// Which of `management` and `prometheus` get no port with these plugins. A plugin also enables the
/// one that it extends.
pub fn closed_ports(enabled: &BTreeSet<String>) -> Vec<&'static str> {
    let all = [
        ("management", &["_management", "_top", "_tracing"][..]),
        ("prometheus", &["_prometheus"]),
    ];
    let is_enabled = |ending: &&str| enabled.iter().any(|name| name.ends_with(ending));
    all.into_iter()
        .filter(|(_, endings)| !endings.iter().any(is_enabled))
        .map(|(section, _)| section)
        .collect()
}
