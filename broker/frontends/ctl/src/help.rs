//! The help's list of commands: the everyday ones with what they do, and all others by topic.

use clap::Command;

const EVERYDAY: &[&str] = &[
    "cluster_status",
    "list_queues",
    "explain_queue",
    "list_connections",
    "list_consumers",
    "list_events",
    "log_tail",
    "add_user",
    "set_permissions",
    "set_policy",
    "backup",
    "drain",
];

/// Each topic's name and commands. The protocols' commands follow as [`PROTOCOLS`].
const TOPICS: [(&str, &[&str]); 14] = [
    (
        "queues",
        &[
            "list_queues",
            "explain_queue",
            "list_queue_settings",
            "list_message_groups",
            "list_messages",
            "count_messages",
            "peek",
            "declare_queue",
            "pause_queue",
            "resume_queue",
            "purge_queue",
            "delete_queue",
            "move_messages",
            "discard_messages",
            "reschedule_messages",
            "cancel_pending_actions",
            "replay_messages",
            "list_replays",
            "stop_replay",
            "list_unresponsive_queues",
            "adopt_queue",
            "list_ended_queues",
            "discard_ended_queue",
        ],
    ),
    (
        "routing",
        &[
            "list_exchanges",
            "list_bindings",
            "declare_exchange",
            "delete_exchange",
            "declare_binding",
            "delete_binding",
            "route_message",
            "publish_message",
            "trace_on",
            "trace_off",
        ],
    ),
    (
        "clients",
        &[
            "list_connections",
            "list_channels",
            "list_consumers",
            "list_amqp10_connections",
            "list_sessions",
            "list_links",
            "close_connection",
            "close_all_connections",
            "close_all_user_connections",
            "suspend_listeners",
            "resume_listeners",
        ],
    ),
    (
        "users",
        &[
            "list_users",
            "add_user",
            "delete_user",
            "change_password",
            "clear_password",
            "hash_password",
            "set_user_tags",
            "authenticate_user",
            "explain_login",
            "clear_auth_backend_cache",
            "list_user_limits",
            "set_user_limits",
            "clear_user_limits",
            "list_node_auth_attempt_stats",
            "reset_node_auth_attempt_metrics",
        ],
    ),
    (
        "permissions",
        &[
            "list_permissions",
            "list_user_permissions",
            "set_permissions",
            "set_permissions_globally",
            "clear_permissions",
            "list_topic_permissions",
            "list_user_topic_permissions",
            "set_topic_permissions",
            "clear_topic_permissions",
        ],
    ),
    (
        "vhosts",
        &[
            "list_vhosts",
            "add_vhost",
            "delete_vhost",
            "update_vhost_metadata",
            "set_vhost_tags",
            "list_vhost_limits",
            "set_vhost_limits",
            "clear_vhost_limits",
            "enable_vhost_deletion_protection",
            "disable_vhost_deletion_protection",
        ],
    ),
    (
        "policies",
        &[
            "list_policies",
            "set_policy",
            "clear_policy",
            "list_policies_that_match",
            "list_operator_policies",
            "set_operator_policy",
            "clear_operator_policy",
            "list_parameters",
            "set_parameter",
            "clear_parameter",
            "list_global_parameters",
            "set_global_parameter",
            "clear_global_parameter",
        ],
    ),
    (
        "transfer",
        &[
            "backup",
            "restore",
            "export_definitions",
            "import_definitions",
            "migrate",
            "shovel_status",
            "restart_shovel",
            "delete_shovel",
            "federation_status",
            "restart_federation_link",
        ],
    ),
    (
        "cluster",
        &[
            "cluster_status",
            "join_cluster",
            "forget_cluster_node",
            "predict_node_loss",
            "drain",
            "revive",
            "await_online_quorum_plus_one",
            "await_online_nodes",
            "list_feature_flags",
            "enable_feature_flag",
            "post_upgrade",
            "set_cluster_name",
            "metadata_store_status",
            "recover_lost_majority",
        ],
    ),
    (
        "replicas",
        &[
            "redundancy_status",
            "await_redundancy",
            "quorum_status",
            "stream_status",
            "transfer_leadership",
            "rebalance",
            "add_member",
            "delete_member",
            "grow",
            "grow_to_count",
            "shrink",
            "pause_reconciliation",
            "resume_reconciliation",
            "force_shrink_member_to_current_member",
        ],
    ),
    (
        "node",
        &[
            "status",
            "await_startup",
            "wait",
            "stop",
            "shutdown",
            "stop_app",
            "start_app",
            "reset",
            "force_reset",
            "force_boot",
            "set_log_level",
            "set_vm_memory_high_watermark",
            "set_disk_free_limit",
        ],
    ),
    (
        "health",
        &[
            "ping",
            "is_running",
            "is_booting",
            "check_running",
            "check_alarms",
            "check_local_alarms",
            "check_redundancy",
            "check_port_listener",
            "check_protocol_listener",
            "check_port_connectivity",
            "check_virtual_hosts",
            "check_certificate_expiration",
            "has_reached_target_cluster_size",
            "check_if_node_is_quorum_critical",
            "check_if_metadata_store_is_initialized",
            "check_for_quorum_queues_without_an_elected_leader",
            "check_if_new_quorum_queue_replicas_have_finished_initial_sync",
        ],
    ),
    (
        "diagnostics",
        &[
            "list_events",
            "log_tail",
            "log_tail_stream",
            "log_location",
            "report",
            "alarms",
            "environment",
            "os_env",
            "listeners",
            "memory_breakdown",
            "runtime_thread_stats",
            "message_size_stats",
            "certificates",
            "cipher_suites",
            "tls_versions",
            "discover_peers",
            "resolve_hostname",
            "erlang_cookie_hash",
            "list_deprecated_features",
            "version",
            "server_version",
        ],
    ),
    (
        "plugins",
        &[
            "list",
            "enable",
            "disable",
            "set",
            "is_enabled",
            "directories",
        ],
    ),
];
const PROTOCOLS: &str = "protocols";

/// The width at which lists of names are broken, and the column in which they begin.
const WIDTH: usize = 110;
const INDENT: usize = 15;

/// The part of the help that stands in the place of a list of all commands.
pub(super) fn overview(line: &Command) -> String {
    let everyday = described(line, EVERYDAY);
    let topics: String = topics(line)
        .map(|(topic, names)| wrapped(topic, &names))
        .collect();
    format!(
        "Everyday commands:\n\
         {everyday}\n\
         All commands, by topic:\n\
         {topics}\n\
         'help TOPIC' says what a topic's commands do, and 'help COMMAND' shows a command's \
         arguments."
    )
}

/// The commands of the topic with this name, also in the singular, and what they do.
pub(super) fn topic(line: &Command, name: &str) -> Option<String> {
    let is_it = |topic: &str| topic == name || topic.strip_suffix('s') == Some(name);
    topics(line)
        .find(|(topic, _)| is_it(topic))
        .map(|(_, names)| described(line, &names))
}

fn topics(line: &Command) -> impl Iterator<Item = (&'static str, Vec<&str>)> {
    let listed = TOPICS.map(|(topic, names)| (topic, names.to_vec()));
    let shown = line
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
        .map(Command::get_name);
    let others: Vec<&str> = shown
        .filter(|name| listed.iter().all(|(_, names)| !names.contains(name)))
        .collect();
    listed
        .into_iter()
        .chain([(PROTOCOLS, others)])
        .filter(|(_, names)| !names.is_empty())
}

fn described(line: &Command, names: &[&str]) -> String {
    let width = names.iter().map(|name| name.len()).max().unwrap_or(0);
    let about = |name| {
        line.find_subcommand(name)
            .and_then(Command::get_about)
            .expect("topics have known commands")
    };
    names
        .iter()
        .map(|name| format!("  {name:width$}  {}\n", about(name)))
        .collect()
}

fn wrapped(topic: &str, names: &[&str]) -> String {
    let mut text = format!("  {topic:0$}", INDENT - 3);
    let mut column = INDENT;
    for name in names {
        if column + name.len() > WIDTH {
            text += &format!("\n{:1$}", "", INDENT - 1);
            column = INDENT;
        }
        text += &format!(" {name}");
        column += name.len() + 1;
    }
    text + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_has_one_topic() {
        let line = crate::command();
        let mut listed: Vec<&str> = TOPICS
            .iter()
            .flat_map(|(_, names)| names.iter().copied())
            .collect();
        let shown = line
            .get_subcommands()
            .filter(|command| !command.is_hide_set());
        let mut shown: Vec<&str> = shown.map(Command::get_name).collect();
        let of_protocols = crate::commands::of_protocols();
        listed.extend(of_protocols.iter().map(crate::command::Command::name));
        listed.sort_unstable();
        shown.sort_unstable();
        assert_eq!(listed, shown);
        assert!(
            TOPICS
                .iter()
                .all(|(topic, _)| line.find_subcommand(topic).is_none()),
            "'help' takes both"
        );
    }
}
