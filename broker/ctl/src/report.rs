//! Formats `status` and `cluster_status` as text, with rabbitmqctl's sections.

use std::fmt::Display;

use serde::de::DeserializeOwned;
use serde_json::Value;
use warren_admin_api::{ClusterStatusRow, Listener, ReportPart, StatusRow};

use super::format::{Style, plain_lines};
use super::line::ByteUnit;
use super::plan::Columns;
use super::terms::environment;

pub(super) fn cluster_status(row: &Value, banner: bool) -> String {
    let row: ClusterStatusRow = read(row);
    let mut text = Text::new(banner, "Cluster status", &row.node);
    let cores: u64 = row.cpu_cores.values().sum();
    text.section(
        "Basics",
        [format!("Cluster name: {}", row.cluster_name), format!("Total CPU cores available cluster-wide: {cores}")],
    );
    let tags = row.cluster_tags.as_object().into_iter().flatten();
    let tag = |(name, value): (&String, &Value)| match value.as_str() {
        Some(text) => format!("{name}: {text}"),
        None => format!("{name}: {value}"),
    };
    text.section("Cluster Tags", tags.map(tag));
    text.section("Disk Nodes", &row.disk_nodes);
    text.section("Running Nodes", &row.running_nodes);
    if let Some(loss) = &row.quorum_loss {
        text.section("Quorum Loss", [loss]);
    }
    let version = |(node, version): (&String, &warren_admin_api::Version)| {
        let (rabbitmq, ours) = (&version.rabbitmq_name, &version.product_name);
        format!("{node}: {rabbitmq} {} ({ours} {})", version.rabbitmq_version, version.product_version)
    };
    text.section("Versions", row.versions.iter().map(version));
    let cores = |(node, cores)| format!("Node: {node}, available CPU cores: {cores}");
    text.section("CPU Cores", row.cpu_cores.iter().map(cores));
    let maintenance = |(node, status)| format!("Node: {node}, status: {status}");
    text.section("Maintenance status", row.maintenance_status.iter().map(maintenance));
    text.section("Alarms", &row.alarms);
    let partition =
        |(node, others): (&String, &Vec<String>)| format!("Node {node} cannot communicate with {}", others.join(", "));
    text.section("Network Partitions", row.partitions.iter().map(partition));
    text.section("Listeners", row.listeners.values().flatten().map(listener));
    let flag = |flag: &warren_admin_api::FeatureFlag| format!("Flag: {}, state: {}", flag.name, flag.state);
    text.section("Feature flags", row.feature_flags.iter().map(flag));
    text.0
}

pub(super) fn status(row: &Value, banner: bool, unit: ByteUnit) -> String {
    let row: StatusRow = read(row);
    let size = |bytes| format_bytes(bytes, unit);
    let mut text = Text::new(banner, "Status", &row.node);
    text.section(
        "Runtime",
        [
            format!("OS PID: {}", row.pid),
            format!("OS: {}", row.os),
            format!("Uptime (seconds): {}", row.uptime),
            format!("Is under maintenance?: {}", row.is_under_maintenance),
            format!("RabbitMQ version: {}", row.rabbitmq_version),
            format!("{} version: {}", row.product_name, row.product_version),
            format!("Node name: {}", row.node),
            format!("Erlang configuration: {}", row.erlang_version),
            format!("Threads: {} used, {} limit", row.processes.used, row.processes.limit),
            format!("Scheduler run queue: {}", row.run_queue),
        ],
    );
    let item = |name: &String| format!(" * {name}");
    let file = &row.enabled_plugin_file;
    let file = (!file.is_empty()).then(|| format!("Enabled plugin file: {file}"));
    let heading = file.into_iter().chain(["Enabled plugins:".to_owned(), String::new()]);
    text.section("Plugins", heading.chain(row.active_plugins.iter().map(item)));
    text.section("Data directory", [format!("Node data directory: {}", row.data_directory)]);
    text.section("Log file(s)", row.log_files.iter().map(item));
    text.section("Alarms", &row.alarms);
    text.section("Tags", &row.tags);
    let setting = |name: &str| row.vm_memory_high_watermark_setting.get(name);
    let watermark = match (setting("relative"), setting("absolute").and_then(Value::as_u64)) {
        (Some(part), _) => format!("{part} of available memory"),
        (None, Some(bytes)) => size(bytes),
        (None, None) => "unknown".to_owned(),
    };
    text.section(
        "Memory",
        [
            format!("Total memory used: {}", size(row.memory_used)),
            format!("Calculation strategy: {}", row.memory.strategy),
            format!(
                "Memory high watermark setting: {watermark}, computed to: {}",
                size(row.vm_memory_high_watermark_limit)
            ),
        ],
    );
    text.section(
        "Free Disk Space",
        [
            format!("Low free disk space watermark: {}", size(row.disk_free_limit)),
            format!("Free disk space: {}", size(row.disk_free)),
        ],
    );
    text.section(
        "Totals",
        [
            format!("Connection count: {}", row.totals.connection_count),
            format!("Queue count: {}", row.totals.queue_count),
            format!("Virtual host count: {}", row.totals.virtual_host_count),
        ],
    );
    text.section("Listeners", row.listeners.iter().map(format_listener));
    text.0
}

/// The output of `report`: all parts, each under its heading.
pub(super) fn all(style: Style, rows: &[Value]) -> String {
    let parts = rows.iter().filter_map(|row| serde_json::from_value(row.clone()).ok());
    let mut text = String::new();
    let mut listing: Option<(Columns, Vec<Value>)> = None;
    let end = |listing: &mut Option<(Columns, Vec<Value>)>, text: &mut String| {
        if let Some((columns, rows)) = listing.take() {
            text.push_str(&style.in_report().rows(&columns, &rows));
            text.push('\n');
        }
    };
    for part in parts {
        if let ReportPart::Row(row) = part {
            if let Some((_, rows)) = &mut listing {
                rows.push(row);
            }
            continue;
        }
        end(&mut listing, &mut text);
        match part {
            ReportPart::Status(row) => text.push_str(&(status(&row, true, ByteUnit::Gb) + "\n")),
            ReportPart::ClusterStatus(row) => text.push_str(&(cluster_status(&row, true) + "\n")),
            ReportPart::Environment(row) => {
                text.push_str("Application environment ...\n");
                text.push_str(&(environment(&row) + "\n"));
            }
            ReportPart::Listing { title, columns } => {
                text.push_str(&format!("{}\n", plain_lines(&title)));
                let columns = Columns { names: columns, framed: false };
                listing = Some((columns, Vec::new()));
            }
            ReportPart::Row(_) => {}
        }
    }
    end(&mut listing, &mut text);
    text
}

struct Text(String);

impl Text {
    fn new(banner: bool, what: &str, node: &str) -> Self {
        Self(if banner { format!("{what} of node {node} ...\n") } else { String::new() })
    }

    fn section(&mut self, heading: &str, lines: impl IntoIterator<Item = impl Display>) {
        if !self.0.is_empty() && self.0.lines().count() > 1 {
            self.0.push('\n');
        }
        self.0.push_str(heading);
        self.0.push_str("\n\n");
        let before = self.0.len();
        for line in lines {
            self.0.push_str(&format!("{line}\n"));
        }
        if self.0.len() == before {
            self.0.push_str("(none)\n");
        }
    }
}

/// Formats a listener in reports about one node.
pub(super) fn format_listener(listener: &Listener) -> String {
    let Listener { node: _, protocol, interface, port, purpose } = listener;
    format!("Interface: {interface}, port: {port}, protocol: {protocol}, purpose: {purpose}")
}

/// Formats a listener in reports about several nodes.
fn listener(listener: &Listener) -> String {
    let Listener { node, protocol, interface, port, purpose } = listener;
    format!("Node: {node}, interface: {interface}, port: {port}, protocol: {protocol}, purpose: {purpose}")
}

/// Formats a size with four decimals.
pub(super) fn format_bytes(bytes: u64, unit: ByteUnit) -> String {
    let (size, name) = match unit {
        ByteUnit::Bytes => return format!("{bytes} bytes"),
        ByteUnit::Kb => (1_000, "kb"),
        ByteUnit::Kib => (1 << 10, "kib"),
        ByteUnit::Mb => (1_000_000, "mb"),
        ByteUnit::Mib => (1 << 20, "mib"),
        ByteUnit::Gb => (1_000_000_000, "gb"),
        ByteUnit::Gib => (1 << 30, "gib"),
        ByteUnit::Tb => (1_000_000_000_000, "tb"),
    };
    let parts = u128::from(bytes) * 10_000 / size;
    format!("{}.{:04} {name}", parts / 10_000, parts % 10_000)
}

/// A row that cannot be parsed yields defaults instead of an error: the node may have a later version.
fn read<R: DeserializeOwned + Default>(row: &Value) -> R {
    serde_json::from_value(row.clone()).unwrap_or_default()
}
