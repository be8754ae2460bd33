//! What the tool and a node agree on for a backup and a restore.

use serde::{Deserialize, Serialize};

/// Ends the text of a backup's failure if another attempt can succeed at once.
pub const BACKUP_AGAIN: &str = "start the backup again";

/// What to restore. The records of the backup follow the call as binary items, except those of queues that are not
/// selected. The node answers each with an empty row when it is ready for the next, and the end mark with a
/// [`RestoredRow`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RestoreCall {
    /// `None`: all vhosts of the backup.
    pub vhost: Option<String>,
    /// One queue of `vhost`; `None`: all its definitions and queues.
    pub queue: Option<String>,
    /// Another name for `queue`.
    pub new_name: Option<String>,
    /// Whether each message's time to live starts again.
    pub keeps_expired: bool,
}

impl RestoreCall {
    /// Whether this queue of the backup is restored. A hidden queue has the name of its exchange.
    pub fn selects(&self, vhost: &str, name: &str, is_hidden: bool) -> bool {
        self.vhost.as_ref().is_none_or(|wanted| wanted == vhost)
            && self.queue.as_ref().is_none_or(|wanted| wanted == name && !is_hidden)
    }
}

/// The result of a restore.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RestoredRow {
    pub queues: u64,
    pub messages: u64,
    /// What was left out or has no effect.
    pub notes: Vec<String>,
}
