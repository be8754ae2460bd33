//! Formats `status` and `cluster_status` as text, with rabbitmqctl's sections. A field that the
//! node has not sent is blank: the node may have another version.

use clap::ValueEnum;
use serde_json::Value;
use warren_api::Request;

use super::command::arg;
use super::format::{Columns, Style, entries, items, line, plain_lines, text, texts};
use super::terms::environment;

/// A listener in reports about one node.
pub(super) const LISTENER: &str =
    "Interface: {interface}, port: {port}, protocol: {protocol}, purpose: {purpose}";

pub(super) fn cluster_status(row: &Value, banner: bool) -> String {
    let each = |key: &str, shown: fn(&str, &Value) -> String| {
        entries(&row[key])
            .map(|(name, of)| shown(name, of))
            .collect()
    };
    let cores: u64 = entries(&row["cpu_cores"])
        .filter_map(|(_, cores)| cores.as_u64())
        .sum();
    let cores = format!("Total CPU cores available cluster-wide: {cores}");
    let listener = "Node: {node}, interface: {interface}, port: {port}, protocol: {protocol}, purpose: {purpose}";
    const VERSION: &str = "{rabbitmq_name} {rabbitmq_version} ({product_name} {product_version})";
    let mut parts = vec![
        (
            "Basics",
            vec![line("Cluster name: {cluster_name}", row), cores],
        ),
        (
            "Cluster Tags",
            each("cluster_tags", |name, tag| {
                format!(
                    "{name}: {}",
                    tag.as_str().map_or_else(|| tag.to_string(), str::to_owned)
                )
            }),
        ),
        ("Disk Nodes", texts(&row["disk_nodes"])),
        ("Running Nodes", texts(&row["running_nodes"])),
    ];
    parts.extend(
        row["quorum_loss"]
            .as_str()
            .map(|loss| ("Quorum Loss", vec![loss.to_owned()])),
    );
    parts.extend([
        (
            "Versions",
            each("versions", |node, version| {
                format!("{node}: {}", line(VERSION, version))
            }),
        ),
        (
            "CPU Cores",
            each("cpu_cores", |node, cores| {
                format!("Node: {node}, available CPU cores: {cores}")
            }),
        ),
        (
            "Maintenance status",
            each("maintenance_status", |node, is| {
                format!("Node: {node}, status: {}", text(is))
            }),
        ),
        ("Alarms", texts(&row["alarms"])),
        (
            "Network Partitions",
            each("partitions", |node, others| {
                format!("Node {node} cannot communicate with {}", text(others))
            }),
        ),
        (
            "Listeners",
            entries(&row["listeners"])
                .flat_map(|(_, all)| lines(listener, all))
                .collect(),
        ),
        (
            "Feature flags",
            lines("Flag: {name}, state: {state}", &row["feature_flags"]),
        ),
    ]);
    sections(
        banner.then(|| line("Cluster status of node {node} ...\n", row)),
        &parts,
    )
}

pub(super) fn status(row: &Value, banner: bool, unit: ByteUnit) -> String {
    let filled = |templates: &[&str]| {
        templates
            .iter()
            .map(|template| line(template, row))
            .collect()
    };
    let size = |title: &str, key: &str| format!("{title}: {}", unit.format(&row[key]));
    let bullets = |key: &str| {
        texts(&row[key])
            .into_iter()
            .map(|name| format!(" * {name}"))
    };
    let runtime = [
        "OS PID: {pid}",
        "OS: {os}",
        "Uptime (seconds): {uptime}",
        "Is under maintenance?: {is_under_maintenance}",
        "RabbitMQ version: {rabbitmq_version}",
        "{product_name} version: {product_version}",
        "Node name: {node}",
        "Erlang configuration: {erlang_version}",
        "Threads: {processes.used} used, {processes.limit} limit",
        "Scheduler run queue: {run_queue}",
    ];
    let file = (row["enabled_plugin_file"] != "")
        .then(|| line("Enabled plugin file: {enabled_plugin_file}", row));
    let plugins = file
        .into_iter()
        .chain(["Enabled plugins:\n".to_owned()])
        .chain(bullets("active_plugins"));
    let watermark = match &row["vm_memory_high_watermark_setting"] {
        setting if setting["relative"].is_null() => unit.format(&setting["absolute"]),
        setting => line("{relative} of available memory", setting),
    };
    let memory = vec![
        size("Total memory used", "memory_used"),
        line("Calculation strategy: {memory.strategy}", row),
        size(
            &format!("Memory high watermark setting: {watermark}, computed to"),
            "vm_memory_high_watermark_limit",
        ),
    ];
    let disk = vec![
        size("Low free disk space watermark", "disk_free_limit"),
        size("Free disk space", "disk_free"),
    ];
    let totals = [
        "Connection count: {totals.connection_count}",
        "Queue count: {totals.queue_count}",
        "Virtual host count: {totals.virtual_host_count}",
    ];
    let parts = [
        ("Runtime", filled(&runtime)),
        ("Plugins", plugins.collect()),
        (
            "Data directory",
            filled(&["Node data directory: {data_directory}"]),
        ),
        ("Log file(s)", bullets("log_files").collect()),
        ("Alarms", texts(&row["alarms"])),
        ("Tags", texts(&row["tags"])),
        ("Memory", memory),
        ("Free Disk Space", disk),
        ("Totals", filled(&totals)),
        ("Listeners", lines(LISTENER, &row["listeners"])),
    ];
    sections(
        banner.then(|| line("Status of node {node} ...\n", row)),
        &parts,
    )
}

/// The output of `report`: all parts, each under its heading.
pub(super) fn all(style: Style, rows: &[Value]) -> String {
    let shown = |part: &[Value]| {
        let (kind, head) = entries(&part[0]).next()?;
        let rows: Vec<Value> = part[1..].iter().map(|row| row["row"].clone()).collect();
        let columns = Columns {
            names: texts(&head["columns"]),
            framed: false,
        };
        Some(match kind.as_str() {
            "status" => status(head, true, ByteUnit::Gb),
            "cluster_status" => cluster_status(head, true),
            "environment" => environment(head, true),
            _ => plain_lines(&line("{title}\n", head)) + &style.in_report().rows(&columns, &rows),
        })
    };
    rows.chunk_by(|_, next| next.get("row").is_some())
        .filter_map(shown)
        .map(|part| part + "\n")
        .collect()
}

fn lines(template: &str, list: &Value) -> Vec<String> {
    items(list).map(|item| line(template, item)).collect()
}

fn sections(banner: Option<String>, parts: &[(&str, Vec<String>)]) -> String {
    let body = |lines: &[String]| {
        if lines.is_empty() {
            "(none)".to_owned()
        } else {
            lines.join("\n")
        }
    };
    let parts: Vec<String> = parts
        .iter()
        .map(|(heading, lines)| format!("{heading}\n\n{}\n", body(lines)))
        .collect();
    banner.unwrap_or_default() + &parts.join("\n")
}

/// Units of sizes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ByteUnit {
    Bytes,
    #[value(aliases = ["k", "kilobytes"])]
    Kb,
    #[value(alias = "ki")]
    Kib,
    #[value(aliases = ["m", "megabytes"])]
    Mb,
    #[value(alias = "mi")]
    Mib,
    #[value(aliases = ["g", "gigabytes"])]
    Gb,
    #[value(alias = "gi")]
    Gib,
    #[value(aliases = ["t", "terabytes"])]
    Tb,
}

impl ByteUnit {
    pub(super) fn option() -> clap::Arg {
        arg("--unit=UNIT (gb)", "")
            .value_parser(clap::value_parser!(Self))
            .ignore_case(true)
    }

    pub(super) fn of(request: &Request) -> Self {
        Self::from_str(request.name("unit"), true).unwrap_or(Self::Gb)
    }

    /// Formats a size with four decimals.
    pub(super) fn format(self, bytes: &Value) -> String {
        let bytes = bytes.as_u64().unwrap_or(0);
        let (size, name) = match self {
            Self::Bytes => return format!("{bytes} bytes"),
            Self::Kb => (1_000, "kb"),
            Self::Kib => (1 << 10, "kib"),
            Self::Mb => (1_000_000, "mb"),
            Self::Mib => (1 << 20, "mib"),
            Self::Gb => (1_000_000_000, "gb"),
            Self::Gib => (1 << 30, "gib"),
            Self::Tb => (1_000_000_000_000, "tb"),
        };
        let parts = u128::from(bytes) * 10_000 / size;
        format!("{}.{:04} {name}", parts / 10_000, parts % 10_000)
    }
}
