//! Health checks and troubleshooting, from rabbitmq-diagnostics and rabbitmq-upgrade. Scripts
//! search for these messages.

use clap::value_parser;
use warren_api::Cause;

use crate::checks::{self, good, ok};
use crate::command::{Command, arg, command};
use crate::format::{text, texts};
use crate::plan::Plan;
use crate::report::ByteUnit;
use crate::{Exit, output};

const DEPRECATED: &str =
    "This command is DEPRECATED and is a no-op. It will be removed in a future version.";

/// Commands that need only the node's status.
pub(super) fn checks() -> Vec<Command> {
    vec![
        command("check_running", "Health check: exits with 69 unless the node has started and runs")
            .banner("Checking if RabbitMQ is running on node {called} ...")
            .check_even_if_stopped(checks::running),
        command(
            "is_running",
            "Shows whether the node is running; unlike check_running, it also succeeds if the \
             answer is no",
        )
        .banner("Asking node {called} for its status ...")
        .check_even_if_stopped(|status, plan| {
            checks::answer(checks::running(status, plan).text, &status["is_running"])
        }),
        command("is_booting", "Shows whether the node is still starting")
            .banner("Asking node {called} for its boot status ...")
            .check_even_if_stopped(checks::booting),
        command("check_alarms", "Health check: exits with 69 if any node has a memory or disk alarm")
            .banner("Asking node {called} to report any local resource alarms ...")
            .check(checks::no_alarms),
        command("alarms", "Lists memory and disk alarms of all nodes")
            .banner("Asking node {called} to report any known resource alarms ...")
            .check(checks::alarms),
        command("check_local_alarms", "Health check: exits with 69 if this node has a memory or disk alarm")
            .banner("Asking node {called} to report any local resource alarms ...")
            .check(checks::no_local_alarms),
        command("check_port_listener", "Health check: exits with 69 if the node does not listen on the port")
            .typed("<PORT>", "", value_parser!(u16))
            .banner("Asking node {called} if there's an active listener on port {port} ...")
            .check(checks::port_listener),
        command(
            "check_protocol_listener <PROTOCOL>",
            "Health check: exits with 69 if the node has no listener for the protocol",
        )
        .banner("Asking node {called} if there's an active listener for protocol {protocol} ...")
        .check(checks::protocol_listener),
        command(
            "check_port_connectivity",
            "Health check: connects to all ports on which the node listens, exits with 69 if one \
             is not reachable",
        )
        .arg("-a/--address=ADDRESS", "The address to connect to instead of that of the listener")
        .banner("Testing TCP connections to all active listeners on node {called} using hostname resolution ...")
        .check(checks::connected),
        // Vhosts are part of the metadata and have no processes that could fail.
        command("check_virtual_hosts", "Health check: exits with 69 unless all virtual hosts are running")
            .banner("Checking if all vhosts are running on node {called} ...")
            .check(|status, _| ok("Node {node} reported all vhosts as running", status)),
        command("listeners", "Lists the node's listeners")
            .banner("Asking node {called} to report its protocol listeners ...")
            .check(checks::listeners),
        command("server_version", "Shows the version of RabbitMQ that the node is compatible with")
            .banner("Asking node {called} for its RabbitMQ version...")
            .check_even_if_stopped(|status, _| {
                ok("{rabbitmq_version}", status).with("value", text(&status["rabbitmq_version"]))
            }),
        command("erlang_version --details --offline", "For scripts: the node does not use Erlang")
            .hidden()
            .banner("Asking node {called} for its Erlang/OTP version...")
            .check_even_if_stopped(|_, _| good("Erlang/OTP (none)".to_owned())),
        command("memory_breakdown", "Shows the node's memory usage")
            .args([ByteUnit::option()])
            .banner("Reporting memory breakdown on node {called}...")
            .check(checks::memory),
        command("log_location", "Shows where the node writes its log")
            .arg("-a/--all", "No effect: there is only one log")
            .banner("Log file location(s) on node {called} ...")
            .check_even_if_stopped(|status, _| good(texts(&status["log_files"]).join("\n"))),
        command(
            "check_if_metadata_store_is_initialized",
            "Health check: exits with 69 unless the node has the cluster's metadata",
        )
        .aliases("check_if_metadata_store_is_initialized_with_data")
        .banner("Checking if metadata store on node {called} has finished initializing ...")
        .check_even_if_stopped(checks::metadata),
        command(
            "has_reached_target_cluster_size",
            "Health check: exits with 69 until cluster.target_size nodes have joined",
        )
        .banner("Checking if target cluster size has been reached on node {called} ...")
        .check(checks::cluster_size),
        // Scripts for RabbitMQ before 3.8 look for this text.
        command("node_health_check", "For scripts: deprecated in RabbitMQ, use check_running")
            .hidden()
            .banner(DEPRECATED)
            .check(|status, _| ok("Health check passed", status)),
        command("check_if_node_is_mirror_sync_critical", "For scripts: deprecated in RabbitMQ, always succeeds")
            .hidden()
            .aliases("await_online_synchronized_mirror")
            .banner(DEPRECATED)
            .check(|status, _| ok("ok", status)),
        command(
            "check_if_cluster_has_classic_queue_mirroring_policy",
            "For scripts: there are no mirrored classic queues",
        )
        .hidden()
        .banner("Checking if cluster has any classic queue mirroring policy ...")
        .check(|status, _| ok("Cluster reported no policies that enable classic queue mirroring", status)),
        no_op("rotate_logs", "For scripts: the node logs to standard error, so there is nothing to rotate")
            .banner(DEPRECATED),
        command("maybe_stuck", "For scripts: there are no Erlang processes")
            .hidden()
            .banner("Asking node {called} to detect potentially stuck Erlang processes...")
            .check(|status, _| ok("Found 0 suspicious processes.", status)),
        no_op(
            "force_gc --vhost-pattern=VHOST_PATTERN --queue-pattern=QUEUE_PATTERN --errors-only",
            "For scripts: there is no garbage collection",
        )
        .ignores("[QUEUE]")
        .aliases("reclaim_quorum_memory force_checkpoint"),
        no_op("sync_queue", "For scripts: does nothing, because the feature is absent or automatic")
            .ignores("[WHAT]... --all --preferred-leader-node=PREFERRED_LEADER_NODE")
            .aliases(
                "activate_free_disk_space_monitoring cancel_sync_queue change_cluster_node_type \
                 disable_auth_attempt_source_tracking enable_auth_attempt_source_tracking \
                 hipe_compile refresh_trust_store remove_classic_queue_mirroring_from_policies \
                 rename_cluster_node reset_stats_db restart_stream update_cluster_nodes",
            ),
        no_op("restart_vhost", "For scripts: virtual hosts have no processes to restart").aliases("reconcile_vhosts"),
    ]
}

fn no_op(usage: &'static str, about: &'static str) -> Command {
    command(usage, about)
        .hidden()
        .check(|status, _| ok("", status))
}

/// Commands that cannot be answered from the node's status.
pub(super) fn queries() -> Vec<Command> {
    vec![
        command(
            "post_upgrade",
            "Spreads the queues' leaders evenly over the nodes",
        )
        .verb("rebalance")
        .banner("Executing post upgrade tasks...\nRebalancing queue leaders..."),
        command(
            "metadata_store_status",
            "Shows the replicas of the cluster's metadata",
        )
        .aliases("coordinator_status")
        .banner("Status of metadata store on node {called} ...")
        .framed(""),
        command("log_tail", "Shows the end of the node's log")
            .typed("-N/--number=NUMBER (50)", "", value_parser!(u32))
            .banner("Last {number} log lines on node {called} ...")
            .output(|shown| Ok(shown.rows.iter().map(|line| text(line) + "\n").collect())),
        command(
            "runtime_thread_stats",
            "Shows the CPU time of each thread of the node",
        )
        .args([arg("--sample-interval=SAMPLE_INTERVAL", "")
            .value_parser(value_parser!(u32))
            .hide(true)])
        .banner("Threads of node {called}, and the time that each had on a processor ...")
        .rows(""),
        command(
            "check_for_quorum_queues_without_an_elected_leader <PATTERN>",
            "Health check: exits with 69 if a quorum queue with a matching name has no leader",
        )
        .arg(
            "--across-all-vhosts",
            "Checks the queues in all virtual hosts",
        )
        .verb("check_leaders")
        .banner(
            "Checking leader replicas of quorum queues matching '{pattern}' in vhost {vhost} ...",
        )
        .prepare(|plan| {
            let banner =
                "Checking leader replicas of quorum queues matching '{pattern}' in all vhosts ...";
            plan.all_if("across_all_vhosts", "vhost", banner)
        })
        .result("Node {called} reported all quorum queue as having responsive leader replicas"),
        command(
            "check_if_new_quorum_queue_replicas_have_finished_initial_sync",
            "Health check: exits with 69 if a replica on this node is still catching up",
        )
        .verb("check_synced")
        .banner("Checking if node {called} runs promotable replicas of any queues ...")
        .result("Node {called} reported no queues with promotable replicas"),
        command(
            "certificates",
            "Lists the certificates that the node presents to clients and other nodes",
        )
        .banner("Certificates of node {called} ...")
        .rows(""),
        command("cipher_suites", "Lists the supported TLS cipher suites")
            .args([arg("--format=FORMAT (openssl)", "")
                .value_parser(["openssl", "iana", "erlang"])
                .ignore_case(true)])
            .ignores("--openssl-format")
            .arg("-a/--all", "No effect: all cipher suites are always listed")
            .prepare(cipher_suites),
        command("tls_versions", "Lists the supported TLS versions")
            .prepare(|_| Err(Exit::success("tlsv1.3\ntlsv1.2\n"))),
        command(
            "list_deprecated_features",
            "Lists deprecated features of RabbitMQ and whether they work here",
        )
        .arg("--used", "Only features in use")
        .verb("environment")
        .prepare(|plan| {
            if plan.request.is_set("used") {
                plan.list_nothing()
            } else {
                Ok(())
            }
        })
        .output(output::deprecated),
        command(
            "list_channel_interceptors",
            "For scripts: there are no channel interceptors and the like",
        )
        .hidden()
        .ignores("[COLUMNS]...")
        .aliases(
            "list_operator_policies_with_classic_queue_mirroring \
                 list_policies_with_classic_queue_mirroring list_trust_store_certificates",
        )
        .prepare(Plan::list_nothing),
        command("discover_peers", "Lists the nodes that the node knows of")
            .verb("cluster_status")
            .with("code", "rabbit_nodes:all().")
            .banner("Discovering peers nodes ...")
            .output(output::expression),
        command(
            "erlang_cookie_hash",
            "Shows a hash of the cluster's secret, to compare it between machines",
        ),
        command("autocomplete [PREFIX]", "Completes the name of a command")
            .hidden()
            .prepare(autocomplete),
        command(
            "check_if_any_deprecated_features_are_used",
            "For scripts: no feature is deprecated",
        )
        .hidden()
        .verb("ping")
        .banner("Checking if any deprecated features are used ...")
        .result("Cluster reported no deprecated features in use"),
    ]
}

pub(super) fn troubleshooting() -> Vec<Command> {
    vec![
        command(
            "os_env",
            "Shows the node's RABBITMQ_ and WARREN_ environment variables, without secrets",
        )
        .banner("Listing RabbitMQ-specific environment variables defined on node {called}...")
        .output(output::variables),
        command(
            "resolve_hostname <HOSTNAME>",
            "Resolves a host name on the node",
        )
        .args([arg("-a/--address-family=ADDRESS_FAMILY (IPv4)", "")
            .value_parser(["IPv4", "IPv6"])
            .ignore_case(true)])
        .arg(
            "--offline",
            "Resolves the name on this machine, without calling a node",
        )
        .banner("Resolving hostname {hostname} to {address_family} addresses...")
        .output(output::addresses),
        command(
            "log_tail_stream",
            "Prints new lines of the node's log as they appear",
        )
        .typed(
            "-d/--duration=SECONDS",
            "Stops after this time",
            value_parser!(u64),
        )
        .with("position", u64::MAX)
        .banner("Streaming logs from node {called} ..."),
        command(
            "list_node_auth_attempt_stats",
            "Shows the numbers of login attempts on the node",
        )
        .arg(
            "--by-source",
            "Groups the attempts by remote address and user",
        )
        .banner("Listing authentication attempts for node \"{called}\" ...")
        .framed("protocol auth_attempts auth_attempts_failed auth_attempts_succeeded")
        .prepare(|plan| {
            if plan.request.is_set("by_source") {
                plan.columns.names.clear();
            }
            Ok(())
        }),
        command(
            "reset_node_auth_attempt_metrics",
            "Resets the numbers of login attempts on the node",
        ),
        command(
            "list_policies_that_match <NAME>",
            "Lists the policies that match a queue or exchange; only the first one applies",
        )
        .typed(
            "--object-type=OBJECT_TYPE (queue)",
            "",
            ["queue", "exchange"],
        )
        .banner("Listing policies that match {object_type} '{name}' in vhost '{vhost}' ...")
        .framed(""),
        command(
            "message_size_stats",
            "Shows the size distribution of published messages",
        )
        .banner("Gathering message size statistics across the cluster using node {called} ...")
        .framed(""),
        unsupported(
            "command_line_arguments",
            "there is no Erlang VM; use 'environment' or 'os_env'",
        ),
        unsupported(
            "consume_event_stream",
            "there is no Erlang event bus; use 'list_events' or 'log_tail_stream'",
        ),
        unsupported(
            "deactivate_free_disk_space_monitoring",
            "use 'set_disk_free_limit 0'",
        ),
        unsupported(
            "encode",
            "encrypted values in configuration files are not read; decrypt them with RabbitMQ's \
             tool",
        )
        .aliases("decode decrypt_conf_value encrypt_conf_value list_ciphers list_hashes"),
        unsupported(
            "erlang_cookie_sources",
            "nodes share cluster.secret; compare it with 'erlang_cookie_hash'",
        ),
        unsupported(
            "force_standalone_khepri_boot",
            "there is no Khepri; use 'recover_lost_majority'",
        ),
        unsupported(
            "list_network_interfaces",
            "use 'listeners', or 'ip address' on the node's machine",
        ),
        unsupported(
            "observer",
            "there is no Erlang VM; use 'runtime_thread_stats' or the web console",
        ),
        unsupported("remote_shell", "there is no Erlang VM; use 'report'"),
        unsupported(
            "resolver_info",
            "nodes use the system's resolver; test it with 'resolve_hostname'",
        ),
        unsupported(
            "set_channel_interceptor_priorities",
            "there are no channel interceptors",
        ),
    ]
}

/// One of RabbitMQ's commands that Warren refuses with an explanation.
fn unsupported(name: &'static str, advice: &'static str) -> Command {
    command(name, "")
        .hidden()
        .args([arg("[WORDS]...", "").allow_hyphen_values(true)])
        .message(advice)
        .prepare(|plan| {
            Err(Exit::error(
                Cause::Usage,
                &format!("Warren does not support this command: {}", plan.message),
            ))
        })
}

fn autocomplete(plan: &mut Plan) -> Result<(), Exit> {
    let shown = super::all()
        .into_iter()
        .filter(|command| !command.syntax().is_hide_set());
    let mut lines: Vec<String> = shown
        .map(|command| format!("{}\n", command.plan.name))
        .collect();
    lines.retain(|line| line.starts_with(plan.request.name("prefix")));
    lines.sort();
    Err(Exit::success(lines.concat()))
}

fn cipher_suites(plan: &mut Plan) -> Result<(), Exit> {
    let formats = ["OpenSSL", "IANA", "Erlang"];
    let at = formats
        .iter()
        .position(|name| name.eq_ignore_ascii_case(plan.request.name("format")))
        .unwrap_or(0);
    let banner = plan.style.banner.then(|| {
        format!(
            "Listing available cipher suites in {} format\n",
            formats[at]
        )
    });
    Err(Exit::success(
        banner.unwrap_or_default() + &SUITES.map(|suite| suite[at]).join("\n") + "\n",
    ))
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
