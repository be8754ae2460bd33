//! Requests about moving in from another broker, the source. Each answers with a [`MigrationRow`]
//! for each vhost.

use serde::{Deserialize, Serialize};

/// The default for the longest pause of a switch. A switch that needs longer is undone.
pub const PAUSE_MS_DEFAULT: u64 = 30_000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationRow {
    pub vhost: String,
    /// `planned`, `copying`, `relaying`, `switching`, `unlocking`, `aborted`, `releasing` or
    /// `done`.
    pub state: String,
    /// The source's URL, without secrets.
    pub source: String,
    /// How long clients have waited at the switch. In a plan, an estimate.
    pub pause_ms: Option<u64>,
    /// The number of connections that this cluster relays.
    pub relayed: u64,
    /// The clients that connect to the source directly.
    pub direct: Vec<String>,
    /// The clients that were connected before the switch, and are not now.
    pub missing: Vec<String>,
    /// A plan's findings, what has failed, and what the migration waits for.
    pub notes: Vec<String>,
    pub queues: Vec<MovedRow>,
    /// What the operator does next.
    pub next: String,
}

/// The account of one queue, in messages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedRow {
    pub queue: String,
    /// At the source when it was locked.
    pub found: u64,
    /// Copied during the pause, with the dead letters that the queue has got at the source
    /// meanwhile.
    pub moved: u64,
    /// At the source now, or when the migration ended.
    pub left: u64,
    pub remark: String,
}
