//! Formats `status`, `cluster_status` and `report` as text, with rabbitmqctl's sections.

use clap::ValueEnum;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;
use warren_operations::node::listeners::ListenerRow;
use warren_operations::node::report::{Report, ReportPart};
use warren_operations::node::status::{
    ClusterStatus, NodeStatus, ShowClusterStatus, WatermarkSetting,
};

use crate::arguments::arg;
use crate::format::{Columns, entries, plain_lines, variant_name};
use crate::task::{Printed, Shown};
use crate::{checks, terms};

/// The text of a report, to which sections are added one by one.
#[derive(Default)]
struct Sections(Vec<String>);

impl Sections {
    fn add(&mut self, heading: &str, lines: impl IntoIterator<Item = String>) {
        let lines: Vec<String> = lines.into_iter().collect();
        let body = if lines.is_empty() {
            "(none)".to_owned()
        } else {
            lines.join("\n")
        };
        self.0.push(format!("{heading}\n\n{body}\n"));
    }

    fn into_text(self, banner: Option<String>) -> String {
        banner.unwrap_or_default() + &self.0.join("\n")
    }
}

/// The output of `status`.
pub(crate) fn status(given: &UnitArgument, mut status: NodeStatus, shown: &Shown<'_>) -> Printed {
    checks::need_started(&status)?;

    // The node does not read the file of enabled plugins, so the tool fills in its path.
    let mut json = shown.json()?;
    if !shown.tool.names_node {
        status.enabled_plugin_file = shown.tool.plugins_file.display().to_string();
        json["enabled_plugin_file"] = status.enabled_plugin_file.clone().into();
    }

    let text = status_text(&status, shown.style.banner, ByteUnit::of(given));
    Ok(shown.style.report(&json, text))
}

/// The output of `cluster_status`.
pub(crate) fn cluster_status(
    _: &ShowClusterStatus,
    status: ClusterStatus,
    shown: &Shown<'_>,
) -> Printed {
    let text = cluster_text(&status, shown.style.banner);
    Ok(shown.style.report(&shown.json()?, text))
}

/// The output of `report`: all parts, each under its heading.
pub(crate) fn all(_: &Report, parts: Vec<ReportPart>, shown: &Shown<'_>) -> Printed {
    let mut text = String::new();
    let mut parts = parts.into_iter().zip(shown.json_rows()?).peekable();
    while let Some((part, json)) = parts.next() {
        match part {
            ReportPart::Status(status) => text += &status_text(&status, true, ByteUnit::Gb),
            ReportPart::ClusterStatus(status) => text += &cluster_text(&status, true),
            // The node's own JSON has exactly the settings that its version knows.
            ReportPart::Environment(_) => {
                for (_, environment) in entries(&json) {
                    text += &terms::environment(environment, true);
                }
            }
            ReportPart::Listing { title, columns } => {
                let mut rows = Vec::new();
                while let Some((ReportPart::Row(row), _)) =
                    parts.next_if(|(next, _)| matches!(next, ReportPart::Row(_)))
                {
                    rows.push(row);
                }
                let columns = Columns {
                    names: columns,
                    framed: false,
                };
                text += &plain_lines(&format!("{title}\n"));
                text += &shown.style.in_report().rows(&columns, &rows);
            }
            ReportPart::Row(_) => continue,
        }
        text.push('\n');
    }
    Ok(text)
}

fn cluster_text(status: &ClusterStatus, banner: bool) -> String {
    let total_cores: u64 = status.cpu_cores.values().sum();
    let basics = [
        format!("Cluster name: {}", status.cluster_name),
        format!("Total CPU cores available cluster-wide: {total_cores}"),
    ];
    let tags = entries(&status.cluster_tags).map(|(name, tag)| match tag {
        Value::String(text) => format!("{name}: {text}"),
        other => format!("{name}: {other}"),
    });
    let versions = status.versions.iter().map(|(node, of)| {
        format!(
            "{node}: {} {} ({} {})",
            of.rabbitmq_name, of.rabbitmq_version, of.product_name, of.product_version
        )
    });
    let cores = status
        .cpu_cores
        .iter()
        .map(|(node, cores)| format!("Node: {node}, available CPU cores: {cores}"));
    let maintenance = status
        .maintenance_status
        .iter()
        .map(|(node, state)| format!("Node: {node}, status: {}", variant_name(state)));
    let partitions = status
        .partitions
        .iter()
        .map(|(node, others)| format!("Node {node} cannot communicate with {}", others.join(", ")));
    let listeners = status.listeners.values().flatten().map(|row| {
        format!(
            "Node: {}, interface: {}, port: {}, protocol: {}, purpose: {}",
            row.node, row.interface, row.port, row.protocol, row.purpose
        )
    });
    let flags = status
        .feature_flags
        .iter()
        .map(|flag| format!("Flag: {}, state: {}", flag.name, variant_name(&flag.state)));

    let mut sections = Sections::default();
    sections.add("Basics", basics);
    sections.add("Cluster Tags", tags);
    sections.add("Disk Nodes", status.disk_nodes.clone());
    sections.add("Running Nodes", status.running_nodes.clone());
    if let Some(loss) = &status.quorum_loss {
        sections.add("Quorum Loss", [loss.clone()]);
    }
    sections.add("Versions", versions);
    sections.add("CPU Cores", cores);
    sections.add("Maintenance status", maintenance);
    sections.add("Alarms", status.alarms.clone());
    sections.add("Network Partitions", partitions);
    sections.add("Listeners", listeners);
    sections.add("Feature flags", flags);
    sections.into_text(banner.then(|| format!("Cluster status of node {} ...\n", status.node)))
}

fn status_text(status: &NodeStatus, banner: bool, unit: ByteUnit) -> String {
    let threads = &status.processes;
    let runtime = [
        format!("OS PID: {}", status.pid),
        format!("OS: {}", status.os),
        format!("Uptime (seconds): {}", status.uptime),
        format!("Is under maintenance?: {}", status.is_under_maintenance),
        format!("RabbitMQ version: {}", status.rabbitmq_version),
        format!(
            "{} version: {}",
            status.product_name, status.product_version
        ),
        format!("Node name: {}", status.node),
        format!("Erlang configuration: {}", status.erlang_version),
        format!("Threads: {} used, {} limit", threads.used, threads.limit),
        format!("Scheduler run queue: {}", status.run_queue),
    ];

    let mut plugins = Vec::new();
    if !status.enabled_plugin_file.is_empty() {
        plugins.push(format!(
            "Enabled plugin file: {}",
            status.enabled_plugin_file
        ));
    }
    plugins.push("Enabled plugins:\n".to_owned());
    plugins.extend(bullets(&status.active_plugins));

    let watermark = match status.vm_memory_high_watermark_setting {
        WatermarkSetting::Absolute(bytes) => unit.format(bytes),
        WatermarkSetting::Relative(share) => format!("{share:?} of available memory"),
    };
    let memory_limit = unit.format(status.vm_memory_high_watermark_limit);
    let memory = [
        format!("Total memory used: {}", unit.format(status.memory_used)),
        format!("Calculation strategy: {}", status.memory.strategy),
        format!("Memory high watermark setting: {watermark}, computed to: {memory_limit}"),
    ];
    let disk = [
        format!(
            "Low free disk space watermark: {}",
            unit.format(status.disk_free_limit)
        ),
        format!("Free disk space: {}", unit.format(status.disk_free)),
    ];
    let totals = [
        format!("Connection count: {}", status.totals.connection_count),
        format!("Queue count: {}", status.totals.queue_count),
        format!("Virtual host count: {}", status.totals.virtual_host_count),
    ];
    let directory = format!("Node data directory: {}", status.data_directory);

    let mut sections = Sections::default();
    sections.add("Runtime", runtime);
    sections.add("Plugins", plugins);
    sections.add("Data directory", [directory]);
    sections.add("Log file(s)", bullets(&status.log_files));
    sections.add("Alarms", status.alarms.clone());
    sections.add("Tags", status.tags.clone());
    sections.add("Memory", memory);
    sections.add("Free Disk Space", disk);
    sections.add("Totals", totals);
    sections.add("Listeners", status.listeners.iter().map(listener));
    sections.into_text(banner.then(|| format!("Status of node {} ...\n", status.node)))
}

/// A listener in reports about one node.
pub(crate) fn listener(row: &ListenerRow) -> String {
    format!(
        "Interface: {}, port: {}, protocol: {}, purpose: {}",
        row.interface, row.port, row.protocol, row.purpose
    )
}

fn bullets(names: &[String]) -> impl Iterator<Item = String> {
    names.iter().map(|name| format!(" * {name}"))
}

/// The value of [`ByteUnit::option`].
#[derive(Deserialize, JsonSchema)]
pub(crate) struct UnitArgument {
    unit: String,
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

    pub(super) fn of(given: &UnitArgument) -> Self {
        Self::from_str(&given.unit, true).unwrap_or(Self::Gb)
    }

    /// Formats a size with four decimals.
    pub(super) fn format(self, bytes: u64) -> String {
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
