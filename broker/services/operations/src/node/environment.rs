//! The node's configuration for `rabbitmqctl environment`, with the names that scripts know from
//! RabbitMQ.

use serde_json::{Value, json};
use warren_config::{Address, Config};
use warren_host::resources::MemoryWatermark;

/// One object for each application: `rabbit` with RabbitMQ's settings, and `warren` with those that
/// RabbitMQ does not have. Contains no secrets.
pub fn of(config: &Config) -> Value {
    let listeners = |addresses: &[Address]| -> Vec<Value> {
        let one = |address: &Address| json!([address.host(), address.port()]);
        addresses.iter().map(one).collect()
    };
    let seeds = config.cluster.seeds.iter();
    let seeds: Vec<String> = seeds
        .map(|seed| format!("{}={}", seed.name, seed.address))
        .collect();
    let none_is_infinity = |max: u64| {
        if max == 0 {
            json!("infinity")
        } else {
            json!(max)
        }
    };
    let cert_login_from = match config.tls.cert_name.from {
        warren_machines::auth::CertUserNameSource::DistinguishedName => "distinguished_name",
        warren_machines::auth::CertUserNameSource::CommonName => "common_name",
        warren_machines::auth::CertUserNameSource::SubjectAlternativeName => {
            "subject_alternative_name"
        }
    };
    let mechanisms = config.amqp.auth_mechanisms.iter();
    let mechanisms: Vec<&str> = mechanisms.map(|mechanism| mechanism.name()).collect();
    json!({
        "rabbit": {
            "auth_backends": Vec::from_iter(config.auth.backends.iter().map(ToString::to_string)),
            "auth_mechanisms": mechanisms,
            "channel_max": config.amqp.channel_max,
            "channel_max_per_node": none_is_infinity(config.amqp.channels_max),
            "cluster_partition_handling": "pause_minority",
            "cluster_exchange_limit": none_is_infinity(config.cluster.exchanges_max),
            "cluster_queue_limit": none_is_infinity(config.cluster.queues_max),
            "collect_statistics_interval": 5_000,
            "connection_max": config.amqp.connections_max,
            "consumer_max_per_channel": none_is_infinity(config.amqp.consumers_max as u64),
            "consumer_timeout": config.amqp.consumer_timeout_ms,
            "data_dir": config.node.data_dir.display().to_string(),
            "default_consumer_prefetch": [false, config.amqp.default_prefetch],
            "default_permissions": config.users.default_permissions(),
            "default_queue_type": config.amqp.default_queue_type.name(),
            "default_user": config.users.default_user,
            "default_user_tags": config.users.default_tags,
            "default_vhost": config.users.default_vhost,
            "disk_free_limit": config.limits.disk_free_limit,
            "frame_max": config.amqp.frame_max,
            "handshake_timeout": config.amqp.handshake_timeout_ms,
            "heartbeat": config.amqp.heartbeat_s,
            "loopback_users": config.users.loopback_users,
            "max_message_size": config.amqp.message_size_max,
            "password_hashing_module": config.users.password_hashing.name(),
            "permit_deprecated_features": {
                "amqp_address_v1": config.amqp.address_v1,
                "global_qos": config.amqp.global_prefetch,
                "management_metrics_collection": true,
                "transient_nonexcl_queues": config.queues.transient_nonexclusive,
            },
            "quorum_cluster_size": config.cluster.group_size,
            "ssl_cert_login_from": cert_login_from,
            "ssl_listeners": listeners(&config.tls.listen),
            "tcp_listeners": listeners(&config.amqp.listen),
            "vhost_max": none_is_infinity(config.cluster.vhosts_max),
            "vm_memory_high_watermark": match config.limits.memory_high_watermark {
                MemoryWatermark::Part(thousandths) => json!(f64::from(thousandths) / 1_000.0),
                MemoryWatermark::Bytes(bytes) => json!({"absolute": bytes}),
            },
        },
        "warren": {
            "cluster_listen": config.cluster.listen.to_string(),
            "cluster_name": config.cluster.name,
            "cluster_seeds": seeds,
            "cluster_silence_ms": config.cluster.silence_ms,
            "definitions_path": config.definitions.path.as_ref().map(|path| path.display().to_string()),
            "log_filter": config.log.filter,
            "node_name": config.node.name,
            "publish_timeout_ms": config.amqp.publish_timeout_ms,
            "queue_cached_bytes_max": config.limits.queue_cached_bytes_max,
            "unapplied_bytes_max": config.limits.unapplied_bytes_max,
            "workers": config.runtime.workers,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use warren_config::Secret;

    #[test]
    fn scripts_find_rabbitmqs_names_and_no_secret() {
        let mut config = Config::default();
        config.cluster.secret = Secret::new("0123456789abcdef");
        config.users.default_pass = Secret::new("hush hush");
        let environment = of(&config);
        for (name, expected) in [
            ("consumer_timeout", json!(1_800_000)),
            ("heartbeat", json!(60)),
            (
                "password_hashing_module",
                json!("warren_password_hashing_argon2id"),
            ),
            ("channel_max", json!(2_047)),
            ("vm_memory_high_watermark", json!(0.6)),
            ("tcp_listeners", json!([["127.0.0.1", 5672]])),
            ("channel_max_per_node", json!("infinity")),
        ] {
            assert_eq!(environment["rabbit"][name], expected, "{name}");
        }
        let text = environment.to_string();
        assert!(
            !text.contains("0123456789abcdef") && !text.contains("hush"),
            "{text}"
        );
    }
}
