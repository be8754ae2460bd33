//! Health checks and troubleshooting, from rabbitmq-diagnostics and rabbitmq-upgrade. Scripts
//! search for these messages.

use std::time::Duration;

use clap::value_parser;
use schemars::JsonSchema;
use serde::Deserialize;
use warren_api::Cause;
use warren_operations::accounts::attempts::{ListOwnLoginAttempts, ResetOwnLoginAttempts};
use warren_operations::cluster::checks::{CheckLeaders, CheckSynced};
use warren_operations::cluster::leaders::Rebalance;
use warren_operations::cluster::status::MetadataStoreStatus;
use warren_operations::node::certificates::ListCertificates;
use warren_operations::node::diagnostics::{ListThreads, ResolveHostname, ShowOsEnvironment};
use warren_operations::node::environment::ShowEnvironment;
use warren_operations::node::logs::{LogTail, LogTailStream};
use warren_operations::node::process::Ping;
use warren_operations::node::status::{NodeStatus, ShowClusterStatus};
use warren_operations::statistics::sizes::ListMessageSizes;
use warren_operations::topology::policies::listing::ListPoliciesThatMatch;

use crate::arguments::{NoArguments, arg};
use crate::checks::{AddressArgument, CheckResult, PortArgument, ProtocolArgument, of_status};
use crate::command::{Command, Entry, command, computed, local, procedural, table};
use crate::format::variant_name;
use crate::plan::Plan;
use crate::report::{ByteUnit, UnitArgument};
use crate::{Exit, Procedure, checks, expressions, output};

const DEPRECATED: &str =
    "This command is DEPRECATED and is a no-op. It will be removed in a future version.";

#[derive(Deserialize, JsonSchema)]
struct LeaderCheck {
    vhost: String,
    pattern: String,
    across_all_vhosts: bool,
}

#[derive(Deserialize, JsonSchema)]
struct UsedFlag {
    used: bool,
}

#[derive(Deserialize, JsonSchema)]
struct HostLookup {
    hostname: String,
    address_family: String,
    offline: bool,
}

#[derive(Deserialize, JsonSchema)]
struct FollowDuration {
    /// In seconds.
    duration: Option<u64>,
}

#[derive(Deserialize, JsonSchema)]
struct NamePrefix {
    #[serde(default)]
    prefix: String,
}

#[derive(Deserialize, JsonSchema)]
struct SuiteFormat {
    format: String,
}

/// Commands that need only the node's status.
pub(super) fn checks() -> Vec<Command> {
    table![
        of_status::<NoArguments>(
            "check_running",
            "Health check: exits with 69 unless the node has started and runs"
        )
        .tool_banner(|_, tool| format!(
            "Checking if RabbitMQ is running on node {} ...",
            tool.called
        ))
        .check_even_if_stopped(checks::running),
        of_status::<NoArguments>(
            "is_running",
            "Shows whether the node is running; unlike check_running, it also succeeds \
             if the answer is no"
        )
        .tool_banner(|_, tool| format!("Asking node {} for its status ...", tool.called))
        .check_even_if_stopped(checks::is_running),
        of_status::<NoArguments>("is_booting", "Shows whether the node is still starting")
            .tool_banner(|_, tool| format!("Asking node {} for its boot status ...", tool.called))
            .check_even_if_stopped(checks::booting),
        of_status::<NoArguments>(
            "check_alarms",
            "Health check: exits with 69 if any node has a memory or disk alarm"
        )
        .tool_banner(|_, tool| format!(
            "Asking node {} to report any local resource alarms ...",
            tool.called
        ))
        .check(checks::no_alarms),
        of_status::<NoArguments>("alarms", "Lists memory and disk alarms of all nodes")
            .tool_banner(|_, tool| format!(
                "Asking node {} to report any known resource alarms ...",
                tool.called
            ))
            .check(checks::alarms),
        of_status::<NoArguments>(
            "check_local_alarms",
            "Health check: exits with 69 if this node has a memory or disk alarm"
        )
        .tool_banner(|_, tool| format!(
            "Asking node {} to report any local resource alarms ...",
            tool.called
        ))
        .check(checks::no_local_alarms),
        of_status::<PortArgument>(
            "check_port_listener",
            "Health check: exits with 69 if the node does not listen on the port"
        )
        .typed("<PORT>", "", value_parser!(u16))
        .tool_banner(|given, tool| format!(
            "Asking node {} if there's an active listener on port {} ...",
            tool.called, given.port
        ))
        .check_with(checks::port_listener),
        of_status::<ProtocolArgument>(
            "check_protocol_listener <PROTOCOL>",
            "Health check: exits with 69 if the node has no listener for the protocol"
        )
        .tool_banner(|given, tool| format!(
            "Asking node {} if there's an active listener for protocol {} ...",
            tool.called, given.protocol
        ))
        .check_with(checks::protocol_listener),
        of_status::<AddressArgument>(
            "check_port_connectivity",
            "Health check: connects to all ports on which the node listens, exits with \
             69 if one is not reachable"
        )
        .arg(
            "-a/--address=ADDRESS",
            "The address to connect to instead of that of the listener"
        )
        .tool_banner(|_, tool| format!(
            "Testing TCP connections to all active listeners on node {} using hostname \
             resolution ...",
            tool.called
        ))
        .procedure(|given| Procedure::CheckPorts {
            address: given.address.clone()
        })
        .check_with(checks::connected),
        // Vhosts are part of the metadata and have no processes that could fail.
        of_status::<NoArguments>(
            "check_virtual_hosts",
            "Health check: exits with 69 unless all virtual hosts are running"
        )
        .tool_banner(|_, tool| format!(
            "Checking if all vhosts are running on node {} ...",
            tool.called
        ))
        .check(checks::virtual_hosts),
        of_status::<NoArguments>("listeners", "Lists the node's listeners")
            .tool_banner(|_, tool| format!(
                "Asking node {} to report its protocol listeners ...",
                tool.called
            ))
            .check(checks::listeners),
        of_status::<NoArguments>(
            "server_version",
            "Shows the version of RabbitMQ that the node is compatible with"
        )
        .tool_banner(|_, tool| format!("Asking node {} for its RabbitMQ version...", tool.called))
        .check_even_if_stopped(checks::version),
        of_status::<NoArguments>(
            "erlang_version --details --offline",
            "For scripts: the node does not use Erlang"
        )
        .hidden()
        .tool_banner(|_, tool| format!("Asking node {} for its Erlang/OTP version...", tool.called))
        .ignores(&["details", "offline"])
        .check_even_if_stopped(|_| CheckResult::told("Erlang/OTP (none)".to_owned())),
        of_status::<UnitArgument>("memory_breakdown", "Shows the node's memory usage")
            .args([ByteUnit::option()])
            .tool_banner(|_, tool| format!("Reporting memory breakdown on node {}...", tool.called))
            .check_with(checks::memory),
        of_status::<NoArguments>("log_location", "Shows where the node writes its log")
            .arg("-a/--all", "No effect: there is only one log")
            .tool_banner(|_, tool| format!("Log file location(s) on node {} ...", tool.called))
            .ignores(&["all"])
            .check_even_if_stopped(|status| CheckResult::told(status.log_files.join("\n"))),
        of_status::<NoArguments>(
            "check_if_metadata_store_is_initialized",
            "Health check: exits with 69 unless the node has the cluster's metadata"
        )
        .aliases(&["check_if_metadata_store_is_initialized_with_data"])
        .tool_banner(|_, tool| format!(
            "Checking if metadata store on node {} has finished initializing ...",
            tool.called
        ))
        .check_even_if_stopped(checks::metadata),
        of_status::<NoArguments>(
            "has_reached_target_cluster_size",
            "Health check: exits with 69 until cluster.target_size nodes have joined"
        )
        .tool_banner(|_, tool| format!(
            "Checking if target cluster size has been reached on node {} ...",
            tool.called
        ))
        .check(checks::cluster_size),
        // Scripts for RabbitMQ before 3.8 look for this text.
        of_status::<NoArguments>(
            "node_health_check",
            "For scripts: deprecated in RabbitMQ, use check_running"
        )
        .hidden()
        .fixed_banner(DEPRECATED)
        .check(|_| CheckResult::ok("Health check passed")),
        of_status::<NoArguments>(
            "check_if_node_is_mirror_sync_critical",
            "For scripts: deprecated in RabbitMQ, always succeeds"
        )
        .hidden()
        .aliases(&["await_online_synchronized_mirror"])
        .fixed_banner(DEPRECATED)
        .check(|_| CheckResult::ok("ok")),
        of_status::<NoArguments>(
            "check_if_cluster_has_classic_queue_mirroring_policy",
            "For scripts: there are no mirrored classic queues"
        )
        .hidden()
        .fixed_banner("Checking if cluster has any classic queue mirroring policy ...")
        .check(|_| CheckResult::ok(
            "Cluster reported no policies that enable classic queue mirroring"
        )),
        no_op(
            "rotate_logs",
            "For scripts: the node logs to standard error, so there is nothing to rotate"
        )
        .fixed_banner(DEPRECATED)
        .warning(output::no_effect_warning),
        of_status::<NoArguments>("maybe_stuck", "For scripts: there are no Erlang processes")
            .hidden()
            .tool_banner(|_, tool| format!(
                "Asking node {} to detect potentially stuck Erlang processes...",
                tool.called
            ))
            .check(|_| CheckResult::ok("Found 0 suspicious processes.")),
        no_op(
            "force_gc --vhost-pattern=VHOST_PATTERN --queue-pattern=QUEUE_PATTERN \
             --errors-only",
            "For scripts: there is no garbage collection"
        )
        .tolerates(&["[QUEUE]"])
        .aliases(&["reclaim_quorum_memory", "force_checkpoint"])
        .ignores(&["vhost_pattern", "queue_pattern", "errors_only"])
        .warning(output::no_effect_warning),
        no_op(
            "sync_queue",
            "For scripts: does nothing, because the feature is absent or automatic"
        )
        .tolerates(&[
            "[WHAT]...",
            "--all",
            "--preferred-leader-node=PREFERRED_LEADER_NODE"
        ])
        .aliases(&[
            "activate_free_disk_space_monitoring",
            "cancel_sync_queue",
            "change_cluster_node_type",
            "disable_auth_attempt_source_tracking",
            "enable_auth_attempt_source_tracking",
            "hipe_compile",
            "refresh_trust_store",
            "remove_classic_queue_mirroring_from_policies",
            "rename_cluster_node",
            "reset_stats_db",
            "restart_stream",
            "update_cluster_nodes"
        ])
        .warning(output::no_effect_warning),
        no_op(
            "restart_vhost",
            "For scripts: virtual hosts have no processes to restart"
        )
        .aliases(&["reconcile_vhosts"]),
    ]
}

fn no_op(usage: &'static str, about: &'static str) -> Entry<NoArguments, NodeStatus> {
    of_status(usage, about)
        .hidden()
        .check(|_| CheckResult::ok(""))
}

/// Commands that cannot be answered from the node's status.
pub(super) fn queries() -> Vec<Command> {
    table![
        command::<Rebalance>(
            "post_upgrade",
            "Spreads the queues' leaders evenly over the nodes"
        )
        .fixed_banner("Executing post upgrade tasks...\nRebalancing queue leaders..."),
        command::<MetadataStoreStatus>(
            "metadata_store_status",
            "Shows the replicas of the cluster's metadata"
        )
        .aliases(&["coordinator_status"])
        .tool_banner(|_, tool| format!("Status of metadata store on node {} ...", tool.called))
        .framed(&[]),
        command::<LogTail>("log_tail", "Shows the end of the node's log")
            .typed("-N/--number=NUMBER (50)", "", value_parser!(u32))
            .tool_banner(|op, tool| format!(
                "Last {} log lines on node {} ...",
                op.number, tool.called
            ))
            .output(|_, lines, _| Ok(lines.into_iter().map(|line| line.0 + "\n").collect())),
        command::<ListThreads>(
            "runtime_thread_stats",
            "Shows the CPU time of each thread of the node"
        )
        .args([arg("--sample-interval=SAMPLE_INTERVAL", "")
            .value_parser(value_parser!(u32))
            .hide(true)])
        .tool_banner(|_, tool| format!(
            "Threads of node {}, and the time that each had on a processor ...",
            tool.called
        ))
        .rows(&[])
        .ignores(&["sample_interval"]),
        computed(
            "check_for_quorum_queues_without_an_elected_leader <PATTERN>",
            "Health check: exits with 69 if a quorum queue with a matching name has no \
             leader",
            LeaderCheck::operation
        )
        .arg(
            "--across-all-vhosts",
            "Checks the queues in all virtual hosts"
        )
        .result(|_, tool| format!(
            "Node {} reported all quorum queue as having responsive leader replicas",
            tool.called
        ))
        .banner(LeaderCheck::banner),
        command::<CheckSynced>(
            "check_if_new_quorum_queue_replicas_have_finished_initial_sync",
            "Health check: exits with 69 if a replica on this node is still catching up"
        )
        .tool_banner(|_, tool| format!(
            "Checking if node {} runs promotable replicas of any queues ...",
            tool.called
        ))
        .result(|_, tool| format!(
            "Node {} reported no queues with promotable replicas",
            tool.called
        )),
        command::<ListCertificates>(
            "certificates",
            "Lists the certificates that the node presents to clients and other nodes"
        )
        .tool_banner(|_, tool| format!("Certificates of node {} ...", tool.called))
        .rows(&[]),
        local(
            "cipher_suites",
            "Lists the supported TLS cipher suites",
            cipher_suites
        )
        .args([arg("--format=FORMAT (openssl)", "")
            .value_parser(["openssl", "iana", "erlang"])
            .ignore_case(true)])
        .tolerates(&["--openssl-format"])
        .arg("-a/--all", "No effect: all cipher suites are always listed")
        .ignores(&["all"]),
        local(
            "tls_versions",
            "Lists the supported TLS versions",
            |_: &NoArguments, _| Exit::success("tlsv1.3\ntlsv1.2\n")
        ),
        computed(
            "list_deprecated_features",
            "Lists deprecated features of RabbitMQ and whether they work here",
            |_: &UsedFlag| Ok(ShowEnvironment {})
        )
        .arg("--used", "Only features in use")
        .prepare(|given, plan| if given.used {
            Err(plan.empty_listing())
        } else {
            Ok(())
        })
        .output(|_, environment, shown| output::deprecated(&environment, shown)),
        local(
            "list_channel_interceptors",
            "For scripts: there are no channel interceptors and the like",
            |_: &NoArguments, plan| plan.empty_listing()
        )
        .hidden()
        .tolerates(&["[COLUMNS]..."])
        .aliases(&[
            "list_operator_policies_with_classic_queue_mirroring",
            "list_policies_with_classic_queue_mirroring",
            "list_trust_store_certificates"
        ]),
        command::<ShowClusterStatus>("discover_peers", "Lists the nodes that the node knows of")
            .fixed_banner("Discovering peers nodes ...")
            .output(|_, status, _| Ok(expressions::atoms(&status.disk_nodes) + "\n")),
        procedural(
            "erlang_cookie_hash",
            "Shows a hash of the cluster's secret, to compare it between machines",
            |_: &NoArguments| Procedure::ShowSecretHash
        ),
        local(
            "autocomplete [PREFIX]",
            "Completes the name of a command",
            autocomplete
        )
        .hidden(),
        command::<Ping>(
            "check_if_any_deprecated_features_are_used",
            "For scripts: no feature is deprecated"
        )
        .hidden()
        .fixed_banner("Checking if any deprecated features are used ...")
        .result(|_, _| "Cluster reported no deprecated features in use".to_owned()),
    ]
}

pub(super) fn troubleshooting() -> Vec<Command> {
    table![
        command::<ShowOsEnvironment>(
            "os_env",
            "Shows the node's RABBITMQ_ and WARREN_ environment variables, without \
             secrets"
        )
        .tool_banner(|_, tool| format!(
            "Listing RabbitMQ-specific environment variables defined on node {}...",
            tool.called
        ))
        .output(|_, environment, shown| output::variables(environment, shown)),
        computed(
            "resolve_hostname <HOSTNAME>",
            "Resolves a host name on the node",
            HostLookup::operation
        )
        .args([arg("-a/--address-family=ADDRESS_FAMILY (IPv4)", "")
            .value_parser(["IPv4", "IPv6"])
            .ignore_case(true)])
        .arg(
            "--offline",
            "Resolves the name on this machine, without calling a node"
        )
        .banner(|given| format!(
            "Resolving hostname {} to {} addresses...",
            given.hostname, given.address_family
        ))
        .procedure(|given| if given.offline {
            Procedure::ResolveHere
        } else {
            Procedure::Call
        })
        .output(|given, addresses, shown| output::addresses(
            &given.hostname,
            &given.address_family,
            addresses,
            shown
        )),
        computed(
            "log_tail_stream",
            "Prints new lines of the node's log as they appear",
            |_: &FollowDuration| Ok(LogTailStream { position: u64::MAX })
        )
        .typed(
            "-d/--duration=SECONDS",
            "Stops after this time",
            value_parser!(u64)
        )
        .tool_banner(|_, tool| format!("Streaming logs from node {} ...", tool.called))
        .procedure(|given| Procedure::FollowLog {
            duration: given.duration.map(Duration::from_secs)
        }),
        command::<ListOwnLoginAttempts>(
            "list_node_auth_attempt_stats",
            "Shows the numbers of login attempts on the node"
        )
        .arg(
            "--by-source",
            "Groups the attempts by remote address and user"
        )
        .tool_banner(|_, tool| format!(
            "Listing authentication attempts for node \"{}\" ...",
            tool.called
        ))
        .framed(&[
            "protocol",
            "auth_attempts",
            "auth_attempts_failed",
            "auth_attempts_succeeded"
        ])
        .prepare(|op, plan| {
            if op.by_source {
                plan.columns.names.clear();
            }
            Ok(())
        }),
        command::<ResetOwnLoginAttempts>(
            "reset_node_auth_attempt_metrics",
            "Resets the numbers of login attempts on the node"
        )
        .destructive(),
        command::<ListPoliciesThatMatch>(
            "list_policies_that_match <NAME>",
            "Lists the policies that match a queue or exchange; only the first one \
             applies"
        )
        .typed(
            "--object-type=OBJECT_TYPE (queue)",
            "",
            ["queue", "exchange"]
        )
        .banner(|op| format!(
            "Listing policies that match {} '{}' in vhost '{}' ...",
            variant_name(&op.object_type),
            op.name,
            op.vhost
        ))
        .framed(&[]),
        command::<ListMessageSizes>(
            "message_size_stats",
            "Shows the size distribution of published messages"
        )
        .tool_banner(|_, tool| format!(
            "Gathering message size statistics across the cluster using node {} ...",
            tool.called
        ))
        .framed(&[]),
        unsupported(
            "command_line_arguments",
            "there is no Erlang VM; use 'environment' or 'os_env'"
        ),
        unsupported(
            "consume_event_stream",
            "there is no Erlang event bus; use 'list_events' or 'log_tail_stream'"
        ),
        unsupported(
            "deactivate_free_disk_space_monitoring",
            "use 'set_disk_free_limit 0'"
        ),
        unsupported(
            "encode",
            "encrypted values in configuration files are not read; decrypt them with \
             RabbitMQ's tool"
        )
        .aliases(&[
            "decode",
            "decrypt_conf_value",
            "encrypt_conf_value",
            "list_ciphers",
            "list_hashes"
        ]),
        unsupported(
            "erlang_cookie_sources",
            "nodes share cluster.secret; compare it with 'erlang_cookie_hash'"
        ),
        unsupported(
            "force_standalone_khepri_boot",
            "there is no Khepri; use 'recover_lost_majority'"
        )
        .destructive(),
        unsupported(
            "list_network_interfaces",
            "use 'listeners', or 'ip address' on the node's machine"
        ),
        unsupported(
            "observer",
            "there is no Erlang VM; use 'runtime_thread_stats' or the web console"
        ),
        unsupported("remote_shell", "there is no Erlang VM; use 'report'"),
        unsupported(
            "resolver_info",
            "nodes use the system's resolver; test it with 'resolve_hostname'"
        ),
        unsupported(
            "set_channel_interceptor_priorities",
            "there are no channel interceptors"
        ),
    ]
}

/// One of RabbitMQ's commands that Warren refuses with an explanation.
fn unsupported(name: &'static str, advice: &'static str) -> Entry<NoArguments, ()> {
    let refusal = format!("Warren does not support this command: {advice}");
    local(name, "", move |_, _| Exit::error(Cause::Usage, &refusal))
        .hidden()
        .args([arg("[WORDS]...", "").allow_hyphen_values(true)])
        .ignores(&["words"])
}

impl LeaderCheck {
    fn operation(&self) -> Result<CheckLeaders, Exit> {
        Ok(CheckLeaders {
            vhost: (!self.across_all_vhosts).then(|| self.vhost.clone()),
            pattern: self.pattern.clone(),
        })
    }

    fn banner(&self) -> String {
        let place = if self.across_all_vhosts {
            "all vhosts".to_owned()
        } else {
            format!("vhost {}", self.vhost)
        };
        let pattern = &self.pattern;
        format!("Checking leader replicas of quorum queues matching '{pattern}' in {place} ...")
    }
}

impl HostLookup {
    fn operation(&self) -> Result<ResolveHostname, Exit> {
        Ok(ResolveHostname {
            hostname: self.hostname.clone(),
            address_family: self.address_family.clone(),
        })
    }
}

fn autocomplete(given: &NamePrefix, _: &Plan) -> Exit {
    let mut lines = Vec::new();
    for command in super::all() {
        if !command.definition.line.is_hide_set() && command.name().starts_with(&given.prefix) {
            lines.push(format!("{}\n", command.name()));
        }
    }
    lines.sort();
    Exit::success(lines.concat())
}

fn cipher_suites(given: &SuiteFormat, plan: &Plan) -> Exit {
    let formats = ["OpenSSL", "IANA", "Erlang"];
    let at = formats
        .iter()
        .position(|name| name.eq_ignore_ascii_case(&given.format))
        .unwrap_or(0);

    let mut text = String::new();
    if plan.style.banner {
        text = format!(
            "Listing available cipher suites in {} format\n",
            formats[at]
        );
    }
    for suite in SUITES {
        text.push_str(suite[at]);
        text.push('\n');
    }
    Exit::success(text)
}

/// A cipher suite as OpenSSL, IANA and Erlang name it.
type Suite = [&'static str; 3];

const SUITES: [Suite; 9] = [
    [
        "TLS_AES_256_GCM_SHA384",
        "TLS_AES_256_GCM_SHA384",
        "{any,aes_256_gcm,aead,sha384}",
    ],
    [
        "TLS_AES_128_GCM_SHA256",
        "TLS_AES_128_GCM_SHA256",
        "{any,aes_128_gcm,aead,sha256}",
    ],
    [
        "TLS_CHACHA20_POLY1305_SHA256",
        "TLS_CHACHA20_POLY1305_SHA256",
        "{any,chacha20_poly1305,aead,sha256}",
    ],
    [
        "ECDHE-ECDSA-AES256-GCM-SHA384",
        "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
        "{ecdhe_ecdsa,aes_256_gcm,aead,sha384}",
    ],
    [
        "ECDHE-ECDSA-AES128-GCM-SHA256",
        "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
        "{ecdhe_ecdsa,aes_128_gcm,aead,sha256}",
    ],
    [
        "ECDHE-ECDSA-CHACHA20-POLY1305",
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
        "{ecdhe_ecdsa,chacha20_poly1305,aead,sha256}",
    ],
    [
        "ECDHE-RSA-AES256-GCM-SHA384",
        "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
        "{ecdhe_rsa,aes_256_gcm,aead,sha384}",
    ],
    [
        "ECDHE-RSA-AES128-GCM-SHA256",
        "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
        "{ecdhe_rsa,aes_128_gcm,aead,sha256}",
    ],
    [
        "ECDHE-RSA-CHACHA20-POLY1305",
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
        "{ecdhe_rsa,chacha20_poly1305,aead,sha256}",
    ],
];
