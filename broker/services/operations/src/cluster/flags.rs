//! Feature flags: one for each format version, plus the RabbitMQ flags whose features Warren
//! implements.

use std::ops::RangeInclusive;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Caller, Cause, Details, Effect, Failure, Handlers, Operation, Row, Scope,
};
use warren_cluster::version;
use warren_machines::metadata::Change;

use crate::Broker;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ListFeatureFlags>(broker);
    handlers.add::<EnableFeatureFlag>(broker);
}

/// Lists the feature flags.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ListFeatureFlags {}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct FeatureFlag {
    pub name: String,
    pub state: FeatureFlagState,
    pub stability: FeatureFlagStability,
    /// `warren` for a format version, and `rabbit` for a flag that RabbitMQ has.
    pub provided_by: String,
    /// What the flag means.
    pub desc: String,
    /// Always empty.
    pub doc_url: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum FeatureFlagState {
    Enabled,
    #[default]
    Disabled,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum FeatureFlagStability {
    Required,
    #[default]
    Stable,
}

impl Row for FeatureFlag {
    fn name(&self) -> &str {
        &self.name
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }
}

impl Operation for ListFeatureFlags {
    const NAME: &str = "list_feature_flags";
    const ACCESS: Access = Access::Management;
    type Reply = Vec<FeatureFlag>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        Ok(feature_flags(broker))
    }
}

/// RabbitMQ's flags, plus one for each format version after the first, which is enabled once the
/// cluster uses that version. They are sorted by name.
pub(crate) fn feature_flags(broker: &Broker) -> Vec<FeatureFlag> {
    let mut flags = Vec::new();

    let agreed_version = broker.catalog().format_version();
    for version in flagged_versions(broker) {
        let state = if version <= agreed_version {
            FeatureFlagState::Enabled
        } else {
            FeatureFlagState::Disabled
        };
        flags.push(FeatureFlag {
            name: flag_of(version),
            state,
            stability: FeatureFlagStability::Stable,
            provided_by: "warren".to_owned(),
            desc: "New features, whose data older releases cannot read".to_owned(),
            doc_url: String::new(),
        });
    }

    for (name, description) in RABBITMQ {
        let stability = if STABLE.contains(&name) {
            FeatureFlagStability::Stable
        } else {
            FeatureFlagStability::Required
        };
        flags.push(FeatureFlag {
            name: name.to_owned(),
            state: FeatureFlagState::Enabled,
            stability,
            provided_by: "rabbit".to_owned(),
            desc: description.to_owned(),
            doc_url: String::new(),
        });
    }

    flags.sort_by(|one, other| one.name.cmp(&other.name));
    flags
}

/// Enables a feature flag. That of a format version switches the cluster to it, after which older
/// releases cannot run. RabbitMQ's flags are always enabled.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct EnableFeatureFlag {
    /// The name of a flag, or `all`.
    pub flag: String,
}

impl Operation for EnableFeatureFlag {
    const NAME: &str = "enable_feature_flag";
    const ACCESS: Access = Access::Administrator;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Changes(Details::new().with("flag", &self.flag))
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<(), Failure> {
        let is_all = self.flag == "all";
        let newest_named =
            flagged_versions(broker).rfind(|version| is_all || self.flag == flag_of(*version));
        if let Some(version) = newest_named {
            return broker.submit(Change::RaiseVersion { version }).await;
        }
        if is_all || RABBITMQ.iter().any(|(name, _)| *name == self.flag) {
            return Ok(());
        }

        let text = format!(
            "This feature flag is not supported by node {}, nor by another: see \
             'list_feature_flags', or use 'all'",
            broker.own_name()
        );
        Err(Failure::new(Cause::Usage, text))
    }
}

/// The format versions that have a flag, up to the newest that this build or any node supports.
fn flagged_versions(broker: &Broker) -> RangeInclusive<u16> {
    let catalog = broker.catalog();
    let supported = catalog.nodes().map(|(_, node)| node.version);
    let newest = supported.fold(version::LATEST, u16::max);
    version::OLDEST_SUPPORTED + 1..=newest
}

fn flag_of(version: u16) -> String {
    format!("formats_v{version}")
}

/// RabbitMQ's flags, with their meaning here. Tools and playbooks check them before they use a
/// feature.
const RABBITMQ: [(&str, &str); 33] = [
    (
        "classic_mirrored_queue_version",
        "Policies set the version of classic queues, without effect",
    ),
    (
        "classic_queue_type_delivery_support",
        "Classic queues deliver to clients of every node",
    ),
    (
        "detailed_queues_endpoint",
        "The HTTP API lists queues in detail",
    ),
    (
        "direct_exchange_routing_v2",
        "Direct exchanges route by an index",
    ),
    ("drop_unroutable_metric", "Unroutable messages are counted"),
    (
        "empty_basic_get_metric",
        "Gets from empty queues are counted",
    ),
    (
        "feature_flags_v2",
        "Feature flags are agreed on by the whole cluster",
    ),
    (
        "implicit_default_bindings",
        "Every queue is bound to the default exchange",
    ),
    ("khepri_db", "Metadata are replicated by Raft"),
    ("listener_records_in_ets", "Listeners are kept in memory"),
    (
        "maintenance_mode_status",
        "Nodes can be drained and revived",
    ),
    (
        "message_containers",
        "Messages keep their protocol's properties",
    ),
    (
        "message_containers_deaths_v2",
        "Histories of dead letters tell cycles apart",
    ),
    ("quorum_queue", "Queues of the type quorum"),
    (
        "quorum_queue_non_voters",
        "A new replica votes once it has caught up",
    ),
    (
        "rabbit_exchange_type_local_random",
        "Exchanges of the type x-local-random",
    ),
    ("rabbitmq_4.0.0", "What clients of RabbitMQ 4.0 count on"),
    ("rabbitmq_4.1.0", "What clients of RabbitMQ 4.1 count on"),
    ("rabbitmq_4.2.0", "What clients of RabbitMQ 4.2 count on"),
    ("rabbitmq_4.3.0", "What clients of RabbitMQ 4.3 count on"),
    ("restart_streams", "Leaders of streams can be moved"),
    (
        "stream_filtering",
        "Readers of a stream can ask for some of its messages",
    ),
    ("stream_queue", "Queues of the type stream"),
    (
        "stream_sac_coordinator_unblock_group",
        "Of RabbitMQ's stream protocol, which is not served",
    ),
    (
        "stream_single_active_consumer",
        "Of RabbitMQ's stream protocol, which is not served",
    ),
    (
        "stream_update_config_command",
        "Policies change the retention of streams",
    ),
    (
        "tie_binding_to_dest_with_keep_while_cond",
        "Bindings go with their destination",
    ),
    (
        "topic_binding_projection_v4",
        "Topic exchanges route by an index",
    ),
    (
        "topic_binding_projection_v5",
        "Topic exchanges tell an empty routing key from others",
    ),
    (
        "track_qq_members_uids",
        "A replica that lost its disk is told from the one before",
    ),
    (
        "tracking_records_in_ets",
        "Connections and channels are counted in memory",
    ),
    (
        "user_limits",
        "Users have limits of connections and channels",
    ),
    (
        "virtual_host_metadata",
        "Virtual hosts have a description, tags and a default queue type",
    ),
];

/// The flags that are stable in RabbitMQ 4.3; the others are required. Here all are always enabled.
const STABLE: [&str; 5] = [
    "rabbitmq_4.3.0",
    "tie_binding_to_dest_with_keep_while_cond",
    "topic_binding_projection_v4",
    "topic_binding_projection_v5",
    "track_qq_members_uids",
];
