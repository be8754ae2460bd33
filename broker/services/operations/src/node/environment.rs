//! The node's configuration, under the names that scripts know from RabbitMQ. It has no secrets.

use std::sync::atomic::Ordering;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{Access, Caller, Document, Effect, Failure, Handlers, Operation, Scope};
use warren_config::{Address, Config};
use warren_host::resources::MemoryWatermark;
use warren_machines::auth::CertUserNameSource;

use super::deprecated::PermittedFeatures;
use crate::Broker;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ShowEnvironment>(broker);
}

/// Shows the node's settings, without secrets.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ShowEnvironment {}

impl Operation for ShowEnvironment {
    const NAME: &str = "environment";
    const ACCESS: Access = Access::Administrator;
    type Reply = NodeEnvironment;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<NodeEnvironment, Failure> {
        let mut environment = broker.info.environment.clone();
        environment.rabbit.consumer_timeout =
            broker.info.consumer_timeout_ms.load(Ordering::Relaxed);
        Ok(environment)
    }
}

/// A node's settings, by application.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeEnvironment {
    pub rabbit: RabbitSettings,
    pub warren: WarrenSettings,
}

impl Document for NodeEnvironment {}

impl NodeEnvironment {
    pub fn of(config: &Config) -> Self {
        Self {
            rabbit: RabbitSettings::of(config),
            warren: WarrenSettings::of(config),
        }
    }
}

/// The settings that RabbitMQ has too. Sizes are in bytes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RabbitSettings {
    pub auth_backends: Vec<String>,
    pub auth_mechanisms: Vec<String>,
    /// The maximum number of channels of one connection.
    pub channel_max: u16,
    pub channel_max_per_node: UpperLimit,
    pub cluster_partition_handling: String,
    pub cluster_exchange_limit: UpperLimit,
    pub cluster_queue_limit: UpperLimit,
    /// In milliseconds.
    pub collect_statistics_interval: u64,
    /// The maximum number of connections on the node's AMQP ports.
    pub connection_max: u64,
    pub consumer_max_per_channel: UpperLimit,
    /// In milliseconds; 0: no limit.
    pub consumer_timeout: u64,
    pub data_dir: String,
    /// Whether the default prefetch count is for a whole channel, and that count.
    pub default_consumer_prefetch: (bool, u16),
    /// What the default user may configure, write and read.
    pub default_permissions: [String; 3],
    pub default_queue_type: String,
    pub default_user: String,
    pub default_user_tags: Vec<String>,
    pub default_vhost: String,
    pub disk_free_limit: u64,
    pub frame_max: u32,
    /// In milliseconds.
    pub handshake_timeout: u64,
    /// In seconds.
    pub heartbeat: u16,
    pub loopback_users: Vec<String>,
    pub max_message_size: u64,
    pub password_hashing_module: String,
    pub permit_deprecated_features: PermittedFeatures,
    pub quorum_cluster_size: usize,
    pub ssl_cert_login_from: String,
    /// The host and the port of each listener for AMQP with TLS.
    pub ssl_listeners: Vec<(String, u16)>,
    /// The host and the port of each listener for AMQP.
    pub tcp_listeners: Vec<(String, u16)>,
    pub vhost_max: UpperLimit,
    pub vm_memory_high_watermark: ConfiguredWatermark,
}

impl RabbitSettings {
    fn of(config: &Config) -> Self {
        let amqp = &config.amqp;
        let users = &config.users;
        let mechanisms = amqp.auth_mechanisms.iter();
        let cert_login_from = match config.tls.cert_name.from {
            CertUserNameSource::DistinguishedName => "distinguished_name",
            CertUserNameSource::CommonName => "common_name",
            CertUserNameSource::SubjectAlternativeName => "subject_alternative_name",
        };

        Self {
            auth_backends: config
                .auth
                .backends
                .iter()
                .map(ToString::to_string)
                .collect(),
            auth_mechanisms: mechanisms
                .map(|mechanism| mechanism.name().to_owned())
                .collect(),
            channel_max: amqp.channel_max,
            channel_max_per_node: UpperLimit::of(amqp.channels_max),
            cluster_partition_handling: "pause_minority".to_owned(),
            cluster_exchange_limit: UpperLimit::of(config.cluster.exchanges_max),
            cluster_queue_limit: UpperLimit::of(config.cluster.queues_max),
            collect_statistics_interval: 5_000,
            connection_max: amqp.connections_max as u64,
            consumer_max_per_channel: UpperLimit::of(amqp.consumers_max as u64),
            consumer_timeout: amqp.consumer_timeout_ms,
            data_dir: config.node.data_dir.display().to_string(),
            default_consumer_prefetch: (false, amqp.default_prefetch),
            default_permissions: users.default_permissions(),
            default_queue_type: amqp.default_queue_type.name().to_owned(),
            default_user: users.default_user.clone(),
            default_user_tags: users.default_tags.clone(),
            default_vhost: users.default_vhost.clone(),
            disk_free_limit: config.limits.disk_free_limit,
            frame_max: amqp.frame_max,
            handshake_timeout: amqp.handshake_timeout_ms,
            heartbeat: amqp.heartbeat_s,
            loopback_users: users.loopback_users.clone(),
            max_message_size: amqp.message_size_max,
            password_hashing_module: users.password_hashing.name().to_owned(),
            permit_deprecated_features: PermittedFeatures {
                amqp_address_v1: amqp.address_v1,
                global_qos: amqp.global_prefetch,
                management_metrics_collection: true,
                transient_nonexcl_queues: config.queues.transient_nonexclusive,
            },
            quorum_cluster_size: config.cluster.group_size,
            ssl_cert_login_from: cert_login_from.to_owned(),
            ssl_listeners: hosts_and_ports(&config.tls.listen),
            tcp_listeners: hosts_and_ports(&amqp.listen),
            vhost_max: UpperLimit::of(config.cluster.vhosts_max),
            vm_memory_high_watermark: config.limits.memory_high_watermark.into(),
        }
    }
}

fn hosts_and_ports(addresses: &[Address]) -> Vec<(String, u16)> {
    addresses
        .iter()
        .map(|address| (address.host().to_owned(), address.port()))
        .collect()
}

/// The settings that RabbitMQ does not have.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct WarrenSettings {
    pub cluster_listen: String,
    pub cluster_name: String,
    /// Each is `NAME=HOST:PORT`.
    pub cluster_seeds: Vec<String>,
    pub cluster_silence_ms: u64,
    pub definitions_path: Option<String>,
    pub log_filter: String,
    pub node_name: String,
    pub publish_timeout_ms: u64,
    pub queue_cached_bytes_max: u64,
    pub unapplied_bytes_max: u64,
    pub workers: usize,
}

impl WarrenSettings {
    fn of(config: &Config) -> Self {
        let seeds = config.cluster.seeds.iter();
        let definitions_path = config.definitions.path.as_ref();
        Self {
            cluster_listen: config.cluster.listen.to_string(),
            cluster_name: config.cluster.name.clone(),
            cluster_seeds: seeds
                .map(|seed| format!("{}={}", seed.name, seed.address))
                .collect(),
            cluster_silence_ms: config.cluster.silence_ms,
            definitions_path: definitions_path.map(|path| path.display().to_string()),
            log_filter: config.log.filter.clone(),
            node_name: config.node.name.clone(),
            publish_timeout_ms: config.amqp.publish_timeout_ms,
            queue_cached_bytes_max: config.limits.queue_cached_bytes_max,
            unapplied_bytes_max: config.limits.unapplied_bytes_max,
            workers: config.runtime.workers,
        }
    }
}

/// A number, or `infinity`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum UpperLimit {
    #[default]
    Infinity,
    #[serde(untagged)]
    AtMost(u64),
}

impl UpperLimit {
    /// The limit of a setting for which 0 means that there is none.
    fn of(max: u64) -> Self {
        if max == 0 {
            Self::Infinity
        } else {
            Self::AtMost(max)
        }
    }
}

/// The configured memory use above which a node blocks publishers.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ConfiguredWatermark {
    /// A number of bytes.
    Absolute(u64),
    /// A fraction of the machine's memory.
    #[serde(untagged)]
    Relative(f64),
}

impl Default for ConfiguredWatermark {
    fn default() -> Self {
        Self::Relative(0.0)
    }
}

impl From<MemoryWatermark> for ConfiguredWatermark {
    fn from(watermark: MemoryWatermark) -> Self {
        match watermark {
            MemoryWatermark::Part(thousandths) => Self::Relative(f64::from(thousandths) / 1_000.0),
            MemoryWatermark::Bytes(bytes) => Self::Absolute(bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use warren_config::Secret;

    use super::*;

    #[test]
    fn scripts_find_rabbitmqs_names_and_no_secret() {
        let mut config = Config::default();
        config.cluster.secret = Secret::new("0123456789abcdef");
        config.users.default_pass = Secret::new("hush hush");
        let environment = json!(NodeEnvironment::of(&config));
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
