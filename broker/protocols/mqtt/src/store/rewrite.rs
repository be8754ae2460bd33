//! Moves an MQTT store's messages to new log entries.
//!
//! An entry stays on the disk as a whole while one of its messages is live, and the store's
//! messages may live for ever. So once the entries could be mostly dead, a *rewrite* begins: the
//! leader writes each message to the log again, and the old entries are freed.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use warren_machines::base::LogRef;
use warren_proto::MessageNumber;
use warren_proto::record::RemovalReason;

use super::messages::{IncomingMessage, MessageEntry, MessageTable};
use super::{Store, StoreMachine};
use crate::wire::Rewrite;

/// The store's messages are copied to new log entries when the present entries are this many times
/// as large as the messages. So copying adds at most a third to the writes.
const SPACE_AMPLIFICATION_MAX: u64 = 4;

/// The minimum slack, in bytes. The slack is added to the messages' size before that is compared
/// with the size of their log entries, so that a small store is not rewritten all the time.
const REWRITE_SLACK_BYTES_MIN: u64 = 1 << 10;

/// The size limit for retained messages and wills is divided by this to get the slack for starting
/// a rewrite. The slack is at least `REWRITE_SLACK_BYTES_MIN`.
const REWRITE_SLACK_DIVISOR: u64 = 1 << 10;

/// The progress of the current rewrite, which copies all of the store's messages to new log
/// entries, and the count that decides when the next rewrite begins.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct RewriteProgress {
    /// The total size of the log entries that have stored messages since the last rewrite began.
    log_entry_bytes: u64,
    /// The numbers of the messages that the current rewrite has yet to copy.
    remaining_numbers: Range<MessageNumber>,
}

impl StoreMachine {
    /// The first message from this number on that the leader has to write again, and the request
    /// for that.
    pub fn next_rewrite(&self, from: MessageNumber) -> Option<(LogRef, Rewrite)> {
        let remaining = &self.store.rewrite_progress.remaining_numbers;
        if remaining.is_empty() {
            return None;
        }
        let (number, kept) = self.messages.iter_from(from.max(remaining.start)).next()?;
        if number >= remaining.end {
            return None;
        }

        let rewrite = Rewrite {
            seq: number.get(),
            index: kept.log_ref.index,
            offset: kept.log_ref.offset,
            is_retained: kept.is_retained,
        };
        Some((kept.log_ref, rewrite))
    }

    /// Counts the log entry that was just applied, which has `len` bytes. Begins to copy the
    /// messages to new entries if the entries have become much larger than the messages.
    pub(super) fn count_entry_and_plan_rewrite(&mut self, index: u64, len: usize) {
        if self.messages.base.live_entries.is_live(index) {
            self.store.rewrite_progress.log_entry_bytes += len as u64;
        }
        let is_sweeping = self.next_rewrite(MessageNumber::MIN).is_some();
        if is_sweeping {
            return;
        }

        let slack = REWRITE_SLACK_BYTES_MIN.max(self.store.limits.bytes / REWRITE_SLACK_DIVISOR);
        let message_bytes = self.messages.queue_stats().ready_bytes + slack;
        if self.store.rewrite_progress.log_entry_bytes > SPACE_AMPLIFICATION_MAX * message_bytes {
            self.store.rewrite_progress = RewriteProgress {
                log_entry_bytes: 0,
                remaining_numbers: MessageNumber::MIN..self.messages.next_number(),
            };
        }
    }
}

/// Where a message is in the log: the index of its entry, and its offset there.
fn log_position(kept: &MessageEntry) -> (u64, u32) {
    (kept.log_ref.index, kept.log_ref.offset)
}

impl MessageTable {
    /// Points a message to the copy that the leader has written to a new log entry, unless the
    /// message has gone meanwhile.
    pub(super) fn apply_rewrite(
        &mut self,
        store: &mut Store,
        original: &Rewrite,
        copy: IncomingMessage,
    ) {
        let IncomingMessage { log_ref, summary } = copy;
        let next_number = MessageNumber(original.seq.saturating_add(1));
        let remaining = &mut store.rewrite_progress.remaining_numbers;
        remaining.start = remaining.start.max(next_number);

        let original_position = (original.index, original.offset);
        if self.find(MessageNumber(original.seq)).map(log_position) == Some(original_position) {
            self.relocate(MessageNumber(original.seq), log_ref);
        } else if self.base.salvage_start_index.is_some() && original.is_retained {
            // While the log is salvaged after a lost entry, messages get other numbers, and the
            // original may have been in that entry. So the copy is retained, unless its topic has a
            // newer message.
            let current = store
                .retained
                .get(&summary.routing_key)
                .map(|retained| self.get(retained.message_number));
            let is_superseded = current.is_some_and(|kept| log_position(kept) > original_position);
            if !is_superseded {
                let message = self.add_message(log_ref, &summary);
                self.set_retained(store, 0, message, &summary);
                self.release_reference(message, RemovalReason::Acknowledged);
            }
        }
    }
}
