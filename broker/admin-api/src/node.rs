//! Requests that concern only the node that is called, and their rows.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A request that concerns only the called node. The comments say what the node answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeCall {
    /// Ends the process. One [`ProcessRow`].
    Stop,
    /// Asks which process runs the node. The answer is one [`ProcessRow`].
    Process,
    /// Stops the node but not its process. The process may restart for this call and for `StartApp`, `Reset`, `Join`
    /// and `ForceBoot`, so the caller must repeat these calls while the node does not answer, or answers
    /// [`TEMPORARY`](super::status::TEMPORARY).
    StopApp,
    StartApp,
    /// A stopped node leaves its cluster and deletes its data.
    Reset {
        /// Delete the data without telling the cluster.
        force: bool,
    },
    /// A stopped node joins the cluster of the node at this address. Its data is deleted.
    Join {
        address: String,
    },
    /// RabbitMQ's `force_boot`. A stopped node accepts it and does nothing.
    ForceBoot,
    /// Asks for the node's configuration: one JSON object with an object of settings for each application.
    Environment,
    /// Asks for status, configuration and all listings, as a sequence of [`ReportPart`]s.
    Report,
    /// Sets the log level: `debug`, `info`, `warning`, `error`, `critical` or `none`.
    SetLogLevel {
        level: String,
    },
    ClearPassword {
        user: String,
    },
    /// Sets the memory watermark, in thousandths of the machine's memory.
    SetMemoryPart {
        thousandths: u16,
    },
    SetMemoryBytes {
        bytes: u64,
    },
    /// Raises the disk or the memory alarm whatever the node measures, or stops doing so.
    ForceAlarm {
        is_disk: bool,
        on: bool,
    },
    SetDiskFreeLimit {
        bytes: u64,
    },
    /// Sets the free disk space limit, in thousandths of the machine's memory; more than 1,000 is possible.
    SetDiskFreePart {
        thousandths: u64,
    },
    /// Sets the timeout for new consumers of quorum queues, until the node's next start; 0: no limit.
    SetConsumerTimeout {
        timeout_ms: u64,
    },
    SuspendListeners,
    ResumeListeners,
    /// Starts or stops the firehose for the node's clients in this virtual host.
    Trace {
        vhost: String,
        on: bool,
    },
    /// An [`UnresponsiveRow`] for each queue whose leader does not answer within the timeout.
    ListUnresponsiveQueues {
        vhost: String,
        timeout_ms: u64,
        local: bool,
    },
}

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
        Self { node: node.to_owned(), pid, started: warren_host::process::started(pid).unwrap_or(0) }
    }

    /// Whether the process runs on this machine.
    pub fn is_here(&self) -> bool {
        warren_host::process::started(self.pid) == Some(self.started)
    }
}

/// A piece of a report.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReportPart {
    /// The node's status, as a [`StatusRow`](super::StatusRow).
    Status(Value),
    /// The cluster's status, as a [`ClusterStatusRow`](super::ClusterStatusRow).
    ClusterStatus(Value),
    /// The node's configuration, as in the answer to [`NodeCall::Environment`].
    Environment(Value),
    /// Begins a listing.
    Listing { title: String, columns: Vec<String> },
    /// A row of the current listing.
    Row(Value),
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct UnresponsiveRow {
    pub name: String,
    pub durable: bool,
    pub auto_delete: bool,
    pub arguments: super::Arguments,
    pub pid: String,
}
