//! Feature flags: one for each format version, plus the RabbitMQ flags whose features Warren
//! implements.

use warren_api::{Cause, FeatureFlag};
use warren_cluster::version;
use warren_machines::metadata::Change;

use crate::{Broker, Failure, Rows};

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

/// RabbitMQ's flags, plus one for each format version after the first, enabled once the cluster
/// uses that version.
pub(crate) fn feature_flags(broker: &Broker) -> Vec<FeatureFlag> {
    let flag = |name: String, is_enabled: bool, by: &str, desc: &str| FeatureFlag {
        stability: if STABLE.contains(&name.as_str()) {
            "stable"
        } else {
            "required"
        }
        .to_owned(),
        name,
        state: if is_enabled { "enabled" } else { "disabled" }.to_owned(),
        provided_by: by.to_owned(),
        desc: desc.to_owned(),
        doc_url: String::new(),
    };
    let agreed = broker.view.catalog().format_version();
    let own = (version::OLDEST_SUPPORTED + 1..=newest_version(broker)).map(|version| FeatureFlag {
        stability: "stable".to_owned(),
        ..flag(
            flag_of(version),
            version <= agreed,
            "warren",
            "New features, whose data older releases cannot read",
        )
    });
    let known = RABBITMQ.iter();
    let known = known.map(|(name, desc)| flag((*name).to_owned(), true, "rabbit", desc));
    let mut flags: Vec<FeatureFlag> = own.chain(known).collect();
    flags.sort_by(|one, other| one.name.cmp(&other.name));
    flags
}

/// The newest format version that this build or any node supports.
fn newest_version(broker: &Broker) -> u16 {
    let catalog = broker.view.catalog();
    let supported = catalog.nodes().map(|(_, node)| node.version);
    supported.fold(version::LATEST, u16::max)
}

/// Switches the cluster to a flag's format version. RabbitMQ's flags are always enabled.
pub(crate) async fn enable_feature_flag(broker: &Broker, name: &str) -> Rows {
    let mut versions = version::OLDEST_SUPPORTED + 1..=newest_version(broker);
    match versions.rfind(|version| name == "all" || name == flag_of(*version)) {
        Some(version) => broker.submit_rows(Change::RaiseVersion { version }).await,
        None if name == "all" || RABBITMQ.iter().any(|(known, _)| *known == name) => Ok(Vec::new()),
        None => {
            let text = format!(
                "This feature flag is not supported by node {}, nor by another: see \
                 'list_feature_flags', or use 'all'",
                broker.info.name
            );
            Err(Failure::new(Cause::Usage, text))
        }
    }
}

fn flag_of(version: u16) -> String {
    format!("formats_v{version}")
}
