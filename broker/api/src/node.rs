//! Rows about one node.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Failure;

/// Identifies a node's process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProcessRow {
    /// The node's name.
    pub node: String,
    pub pid: u32,
    /// The process's start time in clock ticks since the system's start; 0: unknown.
    pub started: u64,
}

impl ProcessRow {
    /// Describes the current process.
    pub fn own(node: &str) -> Self {
        let pid = std::process::id();
        Self {
            node: node.to_owned(),
            pid,
            started: warren_host::process::start_time_ticks(pid).unwrap_or(0),
        }
    }

    /// Whether the process runs on this machine.
    pub fn is_here(&self) -> bool {
        warren_host::process::start_time_ticks(self.pid) == Some(self.started)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Listener {
    pub node: String,
    /// Its name in [`warren_config::listeners`], such as `amqp/ssl`.
    pub protocol: String,
    pub interface: String,
    pub port: u16,
    pub purpose: String,
}

/// A part of a node's resident memory, in bytes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemoryPart {
    /// The category that RabbitMQ has for it.
    pub name: String,
    pub bytes: u64,
    /// The budget that bounds it; `None` for `other_system`.
    pub budget: Option<u64>,
}

/// Those rows of `certificates` that expire within so many days, weeks, months of 30 days, or years
/// of 365.
pub fn expiring<'a>(
    certificates: &'a [Value],
    within: i64,
    unit: &str,
) -> Result<Vec<&'a Value>, Failure> {
    let days = match unit.trim_end_matches('s') {
        "day" => 1,
        "week" => 7,
        "month" => 30,
        "year" => 365,
        _ => {
            return Err(Failure::invalid(
                "Time unit not recognised. Supported units: days, weeks, months, years.",
            ));
        }
    };
    let within_s = within.saturating_mul(days * 86_400);
    Ok(certificates
        .iter()
        .filter(|row| row["expires_in"].as_i64() <= Some(within_s))
        .collect())
}
