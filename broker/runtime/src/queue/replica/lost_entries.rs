//! Removes messages whose log entries were lost in a forced recovery: see
//! [`GroupCore::missing_live_entries`](warren_cluster::group::GroupCore::missing_live_entries).
//!
//! The search reads all live entries. So the leader only searches after a delivery has failed, and once in its term.

use warren_cluster::group::{Error, Role};
use warren_proto::record::{Command, NumberRange, system};

use super::QueueReplica;

/// What the leader has found out about lost entries in its term.
#[derive(Default)]
pub(super) struct LostEntries {
    /// A message could not be delivered, because its entry is not in the log.
    pub(super) is_suspected: bool,
    was_searched: bool,
}

impl QueueReplica {
    /// Searches for lost entries after a failed delivery, at most once per term. Returns whether it has added a command
    /// that removes their messages; the caller must propose that command.
    pub(super) fn remove_lost_messages(&mut self) -> Result<bool, Error> {
        let is_due = self.lost_entries.is_suspected && !self.lost_entries.was_searched;
        // Without a forced recovery, only this replica's log can lack the entry, so the other replicas must keep the
        // message.
        if !is_due || self.role != Role::Leader || self.shell.core().recovery_epoch() == 0 {
            return Ok(false);
        }
        self.lost_entries.was_searched = true;
        let missing = self.shell.core_mut().missing_live_entries()?;
        if missing.is_empty() {
            return Ok(false);
        }
        tracing::warn!(
            queue = %self.queue.resource(),
            entries = missing.len(),
            "removes messages that had left the queue before its forced recovery"
        );
        let mut ranges = Vec::new();
        for index in missing {
            NumberRange::push(&mut ranges, index);
        }
        self.pending.push(system(&Command::EntriesLost(ranges)));
        Ok(true)
    }
}
