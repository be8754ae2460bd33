//! Lists and counts a queue's messages for operators.

use warren_proto::MessageNumber;

use super::{QueueMachine, UnackedMessage};
use crate::base::{CachedMessageCounts, ConsumerSlot, ListedMessage, LogRef, MessageState};

impl QueueMachine {
    /// Lists at most `count` messages from the number `from` on, ascending, whatever their state.
    pub(super) fn list_messages(&self, from: MessageNumber, count: usize) -> Vec<ListedMessage> {
        let listed = |number, log_ref, state, delivery_count| ListedMessage {
            number,
            log_ref,
            state,
            delivery_count,
            consumer_annotations: self.attribute_index.consumer_annotations(number).cloned(),
        };

        // The messages of each state are sorted, so the first `count` of each are enough.
        let mut messages = Vec::new();
        for (number, message) in self.ready.messages_from(from).take(count) {
            let state = MessageState::Ready;
            messages.push(listed(
                number,
                message.log_ref,
                state,
                message.acquired_count,
            ));
        }
        let unacked = self.unacked_in_log().filter(|(number, _)| *number >= from);
        for (number, message) in unacked.take(count) {
            let state = MessageState::Unacked(self.consumer_tag(message.consumer_slot));
            messages.push(listed(
                number,
                message.log_ref,
                state,
                message.acquired_count,
            ));
        }
        let delayed = self.delayed.iter().filter(|(number, _)| *number >= from);
        for (number, delayed) in delayed.take(count) {
            let state = MessageState::Delayed(delayed.ready_at_ms);
            let message = delayed.message;
            messages.push(listed(
                number,
                message.log_ref,
                state,
                message.acquired_count,
            ));
        }

        messages.sort_by_key(|message| message.number);
        messages.truncate(count);
        messages
    }

    /// The tag of the consumer in this slot; empty for [`UnackedMessage::BASIC_GET_SLOT`].
    pub(super) fn consumer_tag(&self, slot: ConsumerSlot) -> String {
        if slot == UnackedMessage::BASIC_GET_SLOT {
            String::new()
        } else {
            self.base.consumers.get(slot).attach.tag.clone()
        }
    }

    /// Finds the oldest among the first ready message of each priority and the first `unacked_max`
    /// unacked messages.
    pub(super) fn oldest_message(&self, unacked_max: usize) -> Option<LogRef> {
        let unacked = self.unacked_in_log().map(|(_, unacked)| unacked.log_ref);
        let candidates = self
            .ready
            .first_of_each_priority()
            .chain(unacked.take(unacked_max));
        candidates.min_by_key(|log_ref| (log_ref.index, log_ref.offset))
    }

    /// Counts the ready and the unacked messages in the log entries from the index `cached_from`
    /// on.
    pub(super) fn count_cached_messages(&self, cached_from: u64) -> CachedMessageCounts {
        let mut cached = CachedMessageCounts::default();
        for log_ref in self.ready.log_refs_from_index(cached_from) {
            cached.ready += 1;
            cached.bytes += u64::from(log_ref.len);
        }
        for (_, unacked) in self.unacked_in_log() {
            if unacked.log_ref.index >= cached_from {
                cached.unacked += 1;
                cached.bytes += u64::from(unacked.log_ref.len);
            }
        }
        cached
    }
}
