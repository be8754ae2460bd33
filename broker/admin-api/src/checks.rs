//! Health checks that need more than the node's status.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckCall {
    /// Checks that each quorum queue with a matching name has a leader. Answers with no rows, or fails with
    /// [`status::UNAVAILABLE`](super::status::UNAVAILABLE).
    Leaders {
        /// The vhost whose queues are checked; `None`: all vhosts.
        vhost: Option<String>,
        pattern: String,
    },
    /// Checks that no replica on the node is still catching up. Answers with no rows, or fails with
    /// [`status::UNAVAILABLE`](super::status::UNAVAILABLE).
    Synced,
    /// A [`ReplicaRow`](super::ReplicaRow) for each replica of the metadata group.
    Metadata,
    /// A row with the columns of `stream_status` for each replica of a stream.
    Stream { vhost: String, queue: String },
    /// The latest lines of the node's log, as strings.
    Log { lines: u32 },
    /// A [`ThreadRow`] for each thread of the node.
    Threads,
    /// Asks for the node's log lines from line number `position` on. The answer is one row, a pair: the `position` for
    /// the next request, and the requested lines that the node still has in memory.
    LogSince { position: u64 },
    /// One object with the node's `RABBITMQ_*` and `WARREN_*` variables. Secrets are masked.
    Variables,
    /// The host's addresses, as strings; no rows if it does not resolve.
    Resolve { hostname: String, ipv6: bool },
    /// The node's login attempts: a row per protocol, or per protocol, address and user.
    Logins { by_source: bool },
    /// Resets the counts of `Logins`. No rows.
    ResetLogins,
    /// A row per size bucket, with the messages published on all nodes that answer.
    MessageSizes,
    /// A [`PolicyRow`](super::PolicyRow) per policy that matches the queue or exchange, the effective one first.
    MatchingPolicies { vhost: String, name: String, is_exchange: bool },
}

/// A thread of the node's process. Times are CPU time since it started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ThreadRow {
    pub name: String,
    pub id: u64,
    pub user_ms: u64,
    pub system_ms: u64,
}
