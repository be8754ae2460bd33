//! Moves an MQTT store's messages to new log entries.
//!
//! An entry stays on the disk as a whole while one of its messages is live, and these may live for
//! ever. So once the entries could be mostly dead, a *sweep* begins: the leader writes each message
//! again, and the old entries are freed.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use warren_machines::base::LogRef;
use warren_proto::record::Exit;

use super::messages::{KeptMessage, LoggedMessage, Messages};
use super::{Store, StoreMachine};
use crate::wire::Rewrite;

/// The store's messages are copied to new log entries when the present entries are this many times
/// as large as the messages. So copying adds at most a third to the writes.
const AMPLIFICATION: u64 = 4;

/// In the decision whether to copy the messages to new log entries, they count as larger by at
/// least this many bytes (the slack), so that a small store is not copied all the time.
const SLACK_BYTES_MIN: u64 = 1 << 10;

/// The slack of `SLACK_BYTES_MIN` grows to the size limit for retained messages and wills divided
/// by this, if that is more.
const SLACK_DIVISOR: u64 = 1 << 10;

/// The progress of a sweep, which copies all of the store's messages to new log entries, and what
/// decides when the next sweep begins.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Sweep {
    /// The size of the entries that have got messages since the last sweep began.
    entry_bytes: u64,
    /// The numbers of the messages that the current sweep has yet to move.
    left: Range<u64>,
}

impl StoreMachine {
    /// The first message from this number on that the leader has to write again, and the request
    /// for that.
    pub fn next_rewrite(&self, from: u64) -> Option<(LogRef, Rewrite)> {
        let remaining = &self.store.sweep.left;
        if remaining.is_empty() {
            return None;
        }
        let (seq, kept) = self.messages.iter_from(from.max(remaining.start)).next()?;
        if seq >= remaining.end {
            return None;
        }

        let rewrite = Rewrite {
            seq,
            index: kept.log_ref.index,
            offset: kept.log_ref.offset,
            is_retained: kept.is_retained,
        };
        Some((kept.log_ref, rewrite))
    }

    /// Counts the log entry that was just applied, which has `len` bytes. Begins to copy the
    /// messages to new entries if the entries have become much larger than the messages.
    pub(super) fn count_entry(&mut self, index: u64, len: usize) {
        if self.messages.base.live_entries.is_live(index) {
            self.store.sweep.entry_bytes += len as u64;
        }
        let is_sweeping = self.next_rewrite(0).is_some();
        if is_sweeping {
            return;
        }

        let slack = SLACK_BYTES_MIN.max(self.store.limits.bytes / SLACK_DIVISOR);
        let message_bytes = self.messages.contents().ready_bytes + slack;
        if self.store.sweep.entry_bytes > AMPLIFICATION * message_bytes {
            self.store.sweep = Sweep {
                entry_bytes: 0,
                left: 0..self.messages.next_number(),
            };
        }
    }
}

/// Where a message is in the log: the index of its entry, and its offset there.
fn log_position(kept: &KeptMessage) -> (u64, u32) {
    (kept.log_ref.index, kept.log_ref.offset)
}

impl Messages {
    /// Points a message to the copy that the leader has written to a new log entry, unless the
    /// message has gone meanwhile.
    pub(super) fn rewrite(&mut self, store: &mut Store, original: &Rewrite, copy: LoggedMessage) {
        let LoggedMessage { log_ref, summary } = copy;
        store.sweep.left.start = store.sweep.left.start.max(original.seq.saturating_add(1));

        let original_position = (original.index, original.offset);
        if self.find(original.seq).map(log_position) == Some(original_position) {
            self.relocate(original.seq, log_ref);
        } else if self.base.salvage_since.is_some() && original.is_retained {
            // While the log is salvaged after a lost entry, messages get other numbers, and the
            // original may have been in that entry. So the copy is retained, unless its topic has a
            // newer message.
            let current = store
                .retained
                .get(&summary.key)
                .map(|retained| self.get(retained.message));
            let is_superseded = current.is_some_and(|kept| log_position(kept) > original_position);
            if !is_superseded {
                let message = self.keep(log_ref, &summary);
                self.retain(store, 0, message, &summary);
                self.release_holder(message, Exit::Acknowledged);
            }
        }
    }
}
