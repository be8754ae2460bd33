//! Reads a replica's messages from its Raft log, for deliveries, dead letters and operators.

use std::task::Poll;

use bytes::Bytes;
use warren_cluster::group::shell::GroupShell;
use warren_cluster::group::{Error, GroupCore, Payload};
use warren_machines::base::{AnyMachine, LogRef, MessageMachine};
use warren_proto::record;

use crate::queue::dead_letters::MessageSource;
use crate::queue::readers::StreamLog;

/// Reads messages from the group's log. A read that fails returns `None`, and
/// [`LogReader::finish`] returns the first error.
pub(in crate::queue) struct LogReader<'a> {
    core: &'a mut GroupCore<AnyMachine>,
    first_error: Option<Error>,
}

impl<'a> LogReader<'a> {
    pub(super) fn new(shell: &'a mut GroupShell<AnyMachine>) -> Self {
        Self {
            core: shell.core_mut(),
            first_error: None,
        }
    }

    /// Reads a message if its entry is in memory. Otherwise starts to fetch the entry from the
    /// disk, and returns `Pending`.
    pub(super) fn poll(&mut self, at: LogRef) -> Poll<Option<Bytes>> {
        if self.core.fetch(at.index) {
            Poll::Ready(self.read(at))
        } else {
            Poll::Pending
        }
    }

    /// Reads the entry at `index`: its time, its payload, and the byte ranges that the payload has
    /// lost. `None` if the entry is lost or cannot be read, or while the log is being repaired.
    pub(in crate::queue) fn entry_with_holes(&mut self, index: u64) -> Option<Payload> {
        if self.core.is_repairing() || self.core.machine().is_lost(index) {
            return None;
        }
        match self.core.payload(index) {
            Ok(payload) => payload,
            Err(error) => {
                self.first_error.get_or_insert(error);
                None
            }
        }
    }

    /// Ends the reading, and returns the error of the first read that has failed.
    pub(in crate::queue) fn finish(self) -> Result<(), Error> {
        match self.first_error {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }
}

impl MessageSource for LogReader<'_> {
    fn machine(&self) -> &dyn MessageMachine {
        &**self.core.machine()
    }

    fn recovery_epoch(&self) -> u64 {
        self.core.recovery_epoch()
    }

    fn fetch(&mut self, at: LogRef) -> bool {
        self.core.fetch(at.index)
    }

    fn read(&mut self, at: LogRef) -> Option<Bytes> {
        let Payload { data, holes, .. } = self.entry_with_holes(at.index)?;
        let message = data.get(at.range())?;
        if record::is_in_hole(&holes, at.range()) {
            return None;
        }
        Some(data.slice_ref(message))
    }
}

impl StreamLog for LogReader<'_> {
    fn machine(&self) -> &dyn MessageMachine {
        &**self.core.machine()
    }

    fn fetch(&mut self, index: u64) -> bool {
        self.core.fetch(index)
    }

    fn entry(&mut self, index: u64) -> Option<(u64, Bytes)> {
        let Payload {
            time_ms,
            data,
            holes,
        } = self.entry_with_holes(index)?;
        // The caller reads any message of the entry, so the queue must have removed those that are
        // lost.
        if !holes.is_empty() && self.core.machine().has_messages_in(index, &holes) {
            return None;
        }
        Some((time_ms, data))
    }
}
