//! What the tool and a node agree on for a backup and a restore.
//!
//! The node begins with a row with the cluster's id and its addresses. Then it answers each binary
//! item of the tool with one of its own: a line of JSON, which a record of `backup.proto` may
//! follow. It keeps nothing between items, so the tool can repeat any of them at another node.

use serde::{Deserialize, Serialize};
use warren_machines::backup::StepRequest;

/// An item of a backup, as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupCall {
    /// The answer is the groups of the durable queues, and a header that lists the same queues.
    List,
    /// The answer is a [`Reply`](warren_machines::backup::Reply), and its part.
    Ask(StepRequest),
}

/// What to restore. The items are the backup's header, which is answered with a [`PreparedRow`],
/// and parts, which are answered with `null` once they are committed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RestoreCall {
    /// `None`: all vhosts of the backup.
    pub vhost: Option<String>,
    /// One queue of `vhost`; `None`: all its definitions and queues.
    pub queue: Option<String>,
    /// Another name for `queue`.
    pub new_name: Option<String>,
    /// Whether each message's time to live starts again.
    pub keeps_expired: bool,
    /// Identifies the restore, so that a queue takes each of its messages once.
    pub id: u64,
    /// Whether an earlier command has begun this restore, so that the queues need not be empty.
    pub resumes: bool,
}

impl RestoreCall {
    /// Whether this queue of the backup is restored. A hidden queue has the name of its exchange.
    pub fn selects(&self, vhost: &str, name: &str, is_hidden: bool) -> bool {
        self.vhost.as_ref().is_none_or(|wanted| wanted == vhost)
            && self
                .queue
                .as_ref()
                .is_none_or(|wanted| wanted == name && !is_hidden)
    }
}

/// Says that the definitions are imported.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PreparedRow {
    /// For each queue of the header, the group that takes its messages, unless it is left out.
    pub groups: Vec<Option<u64>>,
    /// What was left out or has no effect.
    pub notes: Vec<String>,
}

/// The result of an import of definitions.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImportedRow {
    /// The number of changes submitted.
    pub changed: u64,
    /// Notes about entries that were skipped or have no effect.
    pub notes: Vec<String>,
}
