//! Health checks on a node's status, with the messages of rabbitmq-diagnostics, which scripts search for.

use serde_json::{Value, json};
use warren_admin_api::{Listener, StatusRow};

use super::line::{ByteUnit, Diagnostic};
use super::report;

/// Aliases that scripts use for protocol names.
const ALIASES: [(&str, &str); 14] = [
    ("amqp091", "amqp"),
    ("amqp0.9.1", "amqp"),
    ("amqp0-9-1", "amqp"),
    ("amqp10", "amqp"),
    ("amqp1.0", "amqp"),
    ("amqp1-0", "amqp"),
    ("amqps", "amqp/ssl"),
    ("amqp_tls", "amqp/ssl"),
    ("amqp_ssl", "amqp/ssl"),
    ("amqp/tls", "amqp/ssl"),
    ("distribution", "clustering"),
    ("management", "http"),
    ("prometheus", "http/prometheus"),
    ("http_prometheus", "http/prometheus"),
];

/// The result of a check.
#[derive(Debug, PartialEq)]
pub(super) struct CheckResult {
    /// Whether the check has passed. If not, the exit status is 69.
    pub(super) is_healthy: bool,
    pub(super) text: String,
    /// The output with `--formatter json`.
    pub(super) json: Value,
}

fn good(text: String) -> CheckResult {
    let json = json!({"message": text});
    let is_healthy = true;
    CheckResult { is_healthy, text, json }
}

fn bad(text: String) -> CheckResult {
    let json = json!({"result": "error", "message": text});
    let is_healthy = false;
    CheckResult { is_healthy, text, json }
}

/// The banner that is printed before the check runs. `{node}` stands for the node's name.
pub(super) fn banner(check: &Diagnostic) -> Option<String> {
    const DEPRECATED: &str = "This command is DEPRECATED and is a no-op. It will be removed in a future version.";
    let text = match check {
        Diagnostic::CheckRunning => "Checking if RabbitMQ is running on node {node} ...",
        Diagnostic::IsRunning => "Asking node {node} for its status ...",
        Diagnostic::IsBooting => "Asking node {node} for its boot status ...",
        Diagnostic::CheckAlarms | Diagnostic::CheckLocalAlarms => {
            "Asking node {node} to report any local resource alarms ..."
        }
        Diagnostic::Alarms => "Asking node {node} to report any known resource alarms ...",
        Diagnostic::CheckPortListener { port } => {
            return Some(format!("Asking node {{node}} if there's an active listener on port {port} ..."));
        }
        Diagnostic::CheckProtocolListener { protocol } => {
            return Some(format!("Asking node {{node}} if there's an active listener for protocol {protocol} ..."));
        }
        Diagnostic::CheckPortConnectivity { .. } => {
            "Testing TCP connections to all active listeners on node {node} using hostname resolution ..."
        }
        Diagnostic::CheckVirtualHosts => "Checking if all vhosts are running on node {node} ...",
        Diagnostic::Listeners => "Asking node {node} to report its protocol listeners ...",
        Diagnostic::ServerVersion => "Asking node {node} for its RabbitMQ version...",
        Diagnostic::ErlangVersion { .. } => "Asking node {node} for its Erlang/OTP version...",
        Diagnostic::MemoryBreakdown { .. } => "Reporting memory breakdown on node {node}...",
        Diagnostic::LogLocation { .. } => "Log file location(s) on node {node} ...",
        Diagnostic::CheckIfMetadataStoreIsInitialized => {
            "Checking if metadata store on node {node} has finished initializing ..."
        }
        Diagnostic::HasReachedTargetClusterSize => {
            "Checking if target cluster size has been reached on node {node} ..."
        }
        Diagnostic::CheckIfClusterHasClassicQueueMirroringPolicy => {
            "Checking if cluster has any classic queue mirroring policy ..."
        }
        Diagnostic::NodeHealthCheck | Diagnostic::CheckIfNodeIsMirrorSyncCritical | Diagnostic::RotateLogs => {
            DEPRECATED
        }
        Diagnostic::MaybeStuck => "Asking node {node} to detect potentially stuck Erlang processes...",
        Diagnostic::ForceGc { .. } | Diagnostic::RestartVhost | Diagnostic::SyncQueue { .. } => return None,
    };
    Some(text.to_owned())
}

/// Whether the command also works on a node that is starting or stopped.
pub(super) fn works_while_stopped(check: &Diagnostic) -> bool {
    matches!(
        check,
        Diagnostic::CheckRunning
            | Diagnostic::IsRunning
            | Diagnostic::IsBooting
            | Diagnostic::CheckIfMetadataStoreIsInitialized
            | Diagnostic::ServerVersion
            | Diagnostic::ErlangVersion { .. }
            | Diagnostic::LogLocation { .. }
    )
}

/// Evaluates the check. `check_port_connectivity` assumes that the ports are reachable; see [`unreachable`].
pub(super) fn judge(check: &Diagnostic, row: &StatusRow) -> CheckResult {
    let node = &row.node;
    let ok = |text: String| CheckResult { json: json!({"result": "ok"}), ..good(text) };
    match check {
        Diagnostic::CheckRunning | Diagnostic::IsRunning => {
            let state = if row.is_running {
                "fully booted and running"
            } else {
                "not running or has not fully booted yet (check with is_booting)"
            };
            let text = format!("RabbitMQ on node {node} is {state}");
            match check {
                // Unlike `check_running`, the command `is_running` succeeds even if the node is not running.
                Diagnostic::IsRunning => {
                    CheckResult { json: json!({"result": row.is_running, "message": text}), ..good(text) }
                }
                _ if row.is_running => good(text),
                _ => bad(text),
            }
        }
        Diagnostic::IsBooting => {
            let state = if row.is_booting {
                "booting"
            } else {
                "fully booted (check with is_running), stopped or has not started booting yet"
            };
            let text = format!("RabbitMQ on node {node} is {state}");
            CheckResult { json: json!({"result": row.is_booting, "message": text}), ..good(text) }
        }
        Diagnostic::CheckAlarms if row.alarms.is_empty() => {
            ok(format!("Node {node} reported no alarms, local or clusterwide"))
        }
        Diagnostic::CheckAlarms => alarms(row, &row.alarms, false),
        Diagnostic::Alarms => {
            let listed = alarms(row, &row.alarms, true);
            let text = if row.alarms.is_empty() {
                format!("Node {node} reported no alarms, local or clusterwide")
            } else {
                listed.text
            };
            CheckResult { text, ..listed }
        }
        Diagnostic::CheckLocalAlarms => {
            let ending = format!(" on node {node}");
            let local: Vec<String> = row.alarms.iter().filter(|line| line.ends_with(&ending)).cloned().collect();
            if local.is_empty() {
                ok(format!("Node {node} reported no local alarms"))
            } else {
                alarms(row, &local, false)
            }
        }
        Diagnostic::CheckPortListener { port } => {
            if row.listeners.iter().any(|listener| listener.port == *port) {
                CheckResult {
                    json: json!({"result": "ok", "node": node, "port": port.to_string()}),
                    ..good(format!("A listener for port {port} is running on node {node}."))
                }
            } else {
                bad(format!(
                    "No listener for port {port} is active on node {node}. Found listeners that use the following ports: {}",
                    ports(&row.listeners)
                ))
            }
        }
        Diagnostic::CheckProtocolListener { protocol } => protocol_listener(protocol, row),
        Diagnostic::CheckPortConnectivity { address } => {
            let by = match address {
                None => "using node hostname resolution".to_owned(),
                Some(address) => format!("using {address} for target IP address"),
            };
            let text = format!("Successfully connected to ports {} on node {node} ({by})", ports(&row.listeners));
            CheckResult { json: json!({"result": "ok", "node": node, "listeners": row.listeners}), ..good(text) }
        }
        // Vhosts are part of the metadata and have no processes that could fail.
        Diagnostic::CheckVirtualHosts => ok(format!("Node {node} reported all vhosts as running")),
        Diagnostic::Listeners => {
            let lines: Vec<String> = row.listeners.iter().map(report::format_listener).collect();
            CheckResult {
                json: json!({"result": "ok", "node": node, "listeners": row.listeners}),
                ..good(lines.join("\n"))
            }
        }
        Diagnostic::ServerVersion => CheckResult {
            json: json!({"result": "ok", "value": row.rabbitmq_version}),
            ..good(row.rabbitmq_version.clone())
        },
        Diagnostic::ErlangVersion { .. } => good("Erlang/OTP (none)".to_owned()),
        Diagnostic::MemoryBreakdown { unit } => memory(row, *unit),
        Diagnostic::LogLocation { .. } => good(row.log_files.join("\n")),
        Diagnostic::CheckIfMetadataStoreIsInitialized if row.is_running => {
            good(format!("Metadata store on node {node} has completed its initialization"))
        }
        Diagnostic::CheckIfMetadataStoreIsInitialized => {
            bad(format!("Metadata store on node {node} has not yet finished initializing"))
        }
        Diagnostic::HasReachedTargetClusterSize if row.away.is_empty() => {
            ok(format!("Target cluster size has been reached on node {node}"))
        }
        Diagnostic::HasReachedTargetClusterSize => {
            bad(format!("These nodes of the cluster of {node} do not run: {}", row.away.join(", ")))
        }
        Diagnostic::CheckIfNodeIsMirrorSyncCritical => {
            CheckResult { json: json!({"result": "ok"}), ..good("ok".to_owned()) }
        }
        Diagnostic::CheckIfClusterHasClassicQueueMirroringPolicy => {
            ok("Cluster reported no policies that enable classic queue mirroring".to_owned())
        }
        Diagnostic::MaybeStuck => ok("Found 0 suspicious processes.".to_owned()),
        // Scripts for RabbitMQ before 3.8 look for this text.
        Diagnostic::NodeHealthCheck => ok("Health check passed".to_owned()),
        Diagnostic::RotateLogs
        | Diagnostic::ForceGc { .. }
        | Diagnostic::SyncQueue { .. }
        | Diagnostic::RestartVhost => ok(String::new()),
    }
}

/// The result of `check_port_connectivity` if these addresses are not reachable.
pub(super) fn unreachable(row: &StatusRow, ports: &[String]) -> CheckResult {
    bad(format!("Connection to ports of the following listeners on node {} failed: {}", row.node, ports.join(", ")))
}

fn alarms(row: &StatusRow, lines: &[String], is_healthy: bool) -> CheckResult {
    let result = if is_healthy { "ok" } else { "error" };
    CheckResult {
        is_healthy,
        text: lines.join("\n"),
        json: json!({"result": result, "node": row.node, "alarms": lines}),
    }
}

fn protocol_listener(wanted: &str, row: &StatusRow) -> CheckResult {
    let lower = wanted.to_ascii_lowercase();
    let known = ALIASES.iter().find(|(alias, _)| *alias == lower);
    let wanted = known.map_or(lower.as_str(), |(_, protocol)| protocol);
    let node = &row.node;
    if row.listeners.iter().any(|listener| listener.protocol == wanted) {
        let text = format!("A listener for protocol {wanted} is running on node {node}.");
        return CheckResult { json: json!({"result": "ok", "node": node, "protocol": wanted}), ..good(text) };
    }
    let mut protocols: Vec<&str> = row.listeners.iter().map(|listener| listener.protocol.as_str()).collect();
    protocols.sort_unstable();
    protocols.dedup();
    bad(format!(
        "No listener for protocol {wanted} is active on node {node}. Found listeners for the following protocols: {}",
        protocols.join(", ")
    ))
}

fn ports(listeners: &[Listener]) -> String {
    let mut ports: Vec<u16> = listeners.iter().map(|listener| listener.port).collect();
    ports.sort_unstable();
    let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
    ports.join(", ")
}

/// A line for each part of the node's memory, in RabbitMQ's form, to which a part with a budget adds its size.
fn memory(row: &StatusRow, unit: ByteUnit) -> CheckResult {
    let (mut lines, mut json) = (Vec::new(), serde_json::Map::new());
    for part in &row.memory_parts {
        let percentage = (part.bytes as f64 * 10_000.0 / row.memory_used.max(1) as f64).round() / 100.0;
        let budget = part.budget.map(|bytes| format!(", budget {}", report::format_bytes(bytes, unit)));
        let (name, amount) = (&part.name, report::format_bytes(part.bytes, unit));
        lines.push(format!("{name}: {amount} ({percentage:?}%){}", budget.unwrap_or_default()));
        let fields = json!({"bytes": part.bytes, "percentage": percentage, "budget": part.budget});
        json.insert(name.clone(), fields);
    }
    CheckResult { json: json.into(), ..good(lines.join("\n")) }
}
