//! Lists and counts a queue's messages for operators.

use warren_proto::MessageNumber;

use super::ready::first_number_after_level;
use super::{QueueMachine, UnackedMessage};
use crate::base::{CachedMessageCounts, ConsumerSlot, Holder, ListedMessage, LogRef, MessageState};

impl QueueMachine {
    /// Lists at most `count` messages from the number `from` on, ascending, whatever their state.
    /// Leaves out those that have arrived after the log entry at `last_index`.
    pub(super) fn list_messages(
        &self,
        from: MessageNumber,
        last_index: u64,
        count: usize,
    ) -> Vec<ListedMessage> {
        let mut messages = Vec::new();
        let mut next = Some(from);
        while let Some(from) = next.take() {
            for message in self.list_next_messages(from, count - messages.len()) {
                if message.log_ref.index > last_index {
                    // Within a priority level, the numbers ascend with the log index. So the rest
                    // of this level is newer too, however long it is.
                    next = first_number_after_level(message.number);
                    break;
                }
                messages.push(message);
            }
        }
        messages
    }

    /// Lists at most `count` messages from the number `from` on, ascending, whatever their state.
    fn list_next_messages(&self, from: MessageNumber, count: usize) -> Vec<ListedMessage> {
        let listed = |number, log_ref, state, delivery_count| ListedMessage {
            number,
            log_ref,
            state,
            delivery_count,
            expires_at_ms: self.attribute_index.get(number).expires_at_ms,
            consumer_annotations: self.attribute_index.consumer_annotations(number).cloned(),
        };

        // The messages of each state are sorted, so the first `count` of each are enough. Once the
        // ready ones fill the list, no message behind them is needed.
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
        let end = match messages.last() {
            Some(last) if messages.len() == count => last.number,
            _ => MessageNumber::MAX,
        };

        let unacked = self.unacked.iter_from(from);
        let unacked = unacked.take_while(|(number, _)| *number < end);
        let in_log = unacked.filter(|(_, message)| !message.is_orphan());
        for (number, message) in in_log.take(count) {
            let state = MessageState::Unacked(self.holder_of(number, message));
            messages.push(listed(
                number,
                message.log_ref,
                state,
                message.acquired_count,
            ));
        }

        let delayed = self.delayed.iter_from(from);
        let delayed = delayed.take_while(|(number, _)| *number < end);
        for (number, delayed) in delayed.take(count) {
            let state = MessageState::Delayed {
                ready_at_ms: delayed.ready_at_ms,
                pending_action: self.attribute_index.pending_actions.get(&number).cloned(),
            };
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

    fn holder_of(&self, number: MessageNumber, message: &UnackedMessage) -> Holder {
        Holder {
            session: self.base.session_id(message.session_slot),
            consumer_tag: self.consumer_tag(message.consumer_slot),
            delivered_at_ms: message.delivered_at_ms,
            pending_action: self.attribute_index.pending_actions.get(&number).cloned(),
        }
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
