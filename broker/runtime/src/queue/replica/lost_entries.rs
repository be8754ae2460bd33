//! Removes messages whose log entries were lost in a forced recovery: see
//! [`GroupCore::missing_live_entries`](warren_cluster::group::GroupCore::missing_live_entries).
//!
//! The search reads all live entries. So the leader only searches after a delivery has failed, and once in its term.
//! It reads a part in each turn, so that it does not hold up the other queues of its thread.

use std::collections::VecDeque;
use std::ops::Range;

use warren_cluster::group::{Error, Role};
use warren_proto::record::{Command, NumberRange, system};

use super::QueueReplica;

/// How many bytes of entries the search reads in one turn.
const SEARCH_BYTES_MAX: usize = 4 << 20;

/// What the leader has found out about lost entries in its term.
#[derive(Default)]
pub(super) struct LostEntries {
    /// A message could not be delivered, because its entry is not in the log.
    pub(super) is_suspected: bool,
    has_search_begun: bool,
    /// The indexes of the entries that were live when the search began and that it has not read yet, ascending.
    unsearched: VecDeque<Range<u64>>,
    /// The indexes of the missing entries that the running search has found, ascending.
    missing: Vec<u64>,
}

impl LostEntries {
    /// Whether the search needs another turn.
    pub(super) fn is_searching(&self) -> bool {
        !self.unsearched.is_empty()
    }
}

impl QueueReplica {
    /// Begins or continues the search for lost entries after a failed delivery. Returns whether the search has ended
    /// and added a command that removes their messages; the caller must propose that command.
    pub(super) fn remove_lost_messages(&mut self) -> Result<bool, Error> {
        let (lost, core) = (&mut self.lost_entries, self.shell.core_mut());
        // Without a forced recovery, only this replica's log can lack the entry, so the other replicas must keep the
        // message.
        if !lost.is_suspected || self.role != Role::Leader || core.recovery_epoch() == 0 {
            return Ok(false);
        }
        if !std::mem::replace(&mut lost.has_search_begun, true) {
            lost.unsearched = core.machine().live().into();
        }
        let found = core.missing_live_entries(&mut lost.unsearched, SEARCH_BYTES_MAX)?;
        lost.missing.extend(found);
        if lost.is_searching() || lost.missing.is_empty() {
            return Ok(false);
        }
        let missing = std::mem::take(&mut lost.missing);
        tracing::warn!(
            queue = %self.queue.resource(),
            entries = missing.len(),
            "removing messages that had left the queue before its forced recovery"
        );
        let mut ranges = Vec::new();
        for index in missing {
            NumberRange::push(&mut ranges, index);
        }
        self.pending.push(system(&Command::EntriesLost(ranges)));
        Ok(true)
    }
}
