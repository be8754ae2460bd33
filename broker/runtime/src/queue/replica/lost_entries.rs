//! Handles a message whose log entry the leader lacks.
//!
//! Usually the other replicas have the entry, so this replica crashes and another one takes over. The store is not
//! replaced for this: it has passed its checksums, so the cause may be a defect that all nodes share.
//! After a forced recovery, or if there is no other replica, the message is removed: see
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
    /// The index of an entry that is not in the log, so that its message could not be delivered.
    suspected: Option<u64>,
    has_search_begun: bool,
    /// The indexes of the entries that were live when the search began and that it has not read yet, ascending.
    unsearched: VecDeque<Range<u64>>,
    /// The indexes of the missing entries that the running search has found, ascending.
    missing: Vec<u64>,
}

impl LostEntries {
    /// Records the index of a live entry that was not found, if there is one.
    pub(super) fn suspect(&mut self, missing: Option<u64>) {
        self.suspected = self.suspected.or(missing);
    }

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
        let Some(index) = lost.suspected.filter(|_| self.role == Role::Leader) else {
            return Ok(false);
        };
        assert!(
            core.recovery_epoch() > 0 || core.members().len() == 1,
            "the log lacks entry {index}, which holds a message"
        );
        // A stream cannot remove single messages. Its readers skip them.
        if core.machine().stream().is_some() {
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
            "removing messages whose log entries no replica has"
        );
        let mut ranges = Vec::new();
        for index in missing {
            NumberRange::push(&mut ranges, index);
        }
        self.pending.push(system(&Command::EntriesLost(ranges)));
        Ok(true)
    }
}
