//! Lists and counts a queue's messages for operators.

use super::{QueueMachine, Unacked};
use crate::base::{Cached, Listed, LogRef, MessageState};

impl QueueMachine {
    /// Lists at most `count` messages from the number `from` on, ascending, whatever their state.
    pub(super) fn list_messages(&self, from: u64, count: usize) -> Vec<Listed> {
        let listed = |number, log_ref, state, deliveries| Listed {
            number,
            log_ref,
            state,
            deliveries,
            modified: self.attribute_index.modified(number).cloned(),
        };

        // The messages of each state are sorted, so the first `count` of each are enough.
        let mut messages = Vec::new();
        for (number, message) in self.ready.messages_from(from).take(count) {
            let state = MessageState::Ready;
            messages.push(listed(number, message.log_ref, state, message.acquired));
        }
        let unacked = self.stored_unacked().filter(|(number, _)| *number >= from);
        for (number, message) in unacked.take(count) {
            let state = MessageState::Unacked(self.consumer_tag(message.consumer));
            messages.push(listed(number, message.log_ref, state, message.acquired));
        }
        let delayed = self.delayed.iter().filter(|(number, _)| *number >= from);
        for (number, delayed) in delayed.take(count) {
            let state = MessageState::Delayed(delayed.until_ms);
            let message = delayed.message;
            messages.push(listed(number, message.log_ref, state, message.acquired));
        }

        messages.sort_by_key(|message| message.number);
        messages.truncate(count);
        messages
    }

    /// The tag of the consumer in this slot; empty for [`Unacked::GET`].
    pub(super) fn consumer_tag(&self, slot: u32) -> String {
        if slot == Unacked::GET {
            String::new()
        } else {
            self.base.consumers.get(slot).attach.tag.clone()
        }
    }

    /// Finds the oldest among the first ready message of each priority and the first `unacked_max`
    /// unacked messages.
    pub(super) fn oldest_message(&self, unacked_max: usize) -> Option<LogRef> {
        let unacked = self.stored_unacked().map(|(_, unacked)| unacked.log_ref);
        let candidates = self.ready.heads().chain(unacked.take(unacked_max));
        candidates.min_by_key(|log_ref| (log_ref.index, log_ref.offset))
    }

    /// Counts the ready and the unacked messages in the log entries from the index `cached_from`
    /// on.
    pub(super) fn count_cached(&self, cached_from: u64) -> Cached {
        let mut cached = Cached::default();
        for log_ref in self.ready.in_entries_from(cached_from) {
            cached.ready += 1;
            cached.bytes += u64::from(log_ref.len);
        }
        for (_, unacked) in self.stored_unacked() {
            if unacked.log_ref.index >= cached_from {
                cached.unacked += 1;
                cached.bytes += u64::from(unacked.log_ref.len);
            }
        }
        cached
    }
}
