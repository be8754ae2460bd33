//! Reads a replica's messages from its Raft log, for deliveries, dead letters and operators.

use std::task::Poll;

use bytes::Bytes;
use warren_cluster::group::shell::GroupShell;
use warren_cluster::group::{EntryPayload, Error, GroupCore, MessageRead, payload_slice};
use warren_cluster::log::SliceId;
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

    /// Reads a message from its entry, and waits for the disk if that is not in memory. `None` if the
    /// message is lost or cannot be read.
    pub(super) fn read_from_entry(&mut self, at: LogRef) -> Option<Bytes> {
        let EntryPayload {
            data, lost_ranges, ..
        } = self.entry_with_holes(at.index)?;
        let message = data.get(at.range())?;
        if record::overlaps_damaged_range(&lost_ranges, at.range()) {
            return None;
        }
        Some(data.slice_ref(message))
    }

    /// Reads the time of the entry at `index` if that is in memory. Otherwise starts to fetch the
    /// entry from the disk, and returns `Pending`.
    pub(super) fn poll_entry_time_ms(&mut self, index: u64) -> Poll<Option<u64>> {
        if self.core.prefetch_entry(index) {
            Poll::Ready(self.entry_with_holes(index).map(|entry| entry.time_ms))
        } else {
            Poll::Pending
        }
    }

    /// Reads the entry at `index`: its time, its payload, and the byte ranges that the payload has
    /// lost. `None` if the entry is lost or cannot be read, or while the log is being repaired.
    pub(in crate::queue) fn entry_with_holes(&mut self, index: u64) -> Option<EntryPayload> {
        if self.core.is_repairing() || self.core.machine().is_entry_marked_lost(index) {
            return None;
        }
        match self.core.read_payload(index) {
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

    fn poll_message(&mut self, at: LogRef) -> Poll<Option<Bytes>> {
        if self.core.machine().is_entry_marked_lost(at.index) {
            return Poll::Ready(None);
        }
        self.core.poll_message(slice_id(at)).map(|read| match read {
            MessageRead::Slice(message) => Some(message),
            MessageRead::FromEntry => self.read_from_entry(at),
        })
    }

    fn read_ahead(&mut self, messages: &[LogRef]) {
        let mut slices = messages.iter().copied().map(slice_id);
        if let Some(awaited) = slices.next() {
            self.core.read_messages_ahead(awaited, slices);
        }
    }
}

fn slice_id(at: LogRef) -> SliceId {
    payload_slice(at.index, at.offset, at.len)
}

impl StreamLog for LogReader<'_> {
    fn machine(&self) -> &dyn MessageMachine {
        &**self.core.machine()
    }

    fn fetch(&mut self, index: u64) -> bool {
        self.core.prefetch_entry(index)
    }

    fn entry(&mut self, index: u64) -> Option<(u64, Bytes)> {
        let EntryPayload {
            time_ms,
            data,
            lost_ranges,
        } = self.entry_with_holes(index)?;
        // The caller reads any message of the entry, so the queue must have removed those that are
        // lost.
        if !lost_ranges.is_empty()
            && self
                .core
                .machine()
                .has_messages_in_holes(index, &lost_ranges)
        {
            return None;
        }
        Some((time_ms, data))
    }
}
