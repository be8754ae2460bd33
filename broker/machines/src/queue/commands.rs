//! What sessions ask of a queue besides publishing and settling: basic.get, purge, and deliveries
//! that they have missed.
//!
//! A *resync* is a session's request to repeat deliveries that it has missed. `slot` is the
//! session's index in the machine.

use std::collections::BTreeMap;

use warren_proto::MessageNumber;
use warren_proto::queue::{self, reply::Kind as ReplyKind};
use warren_proto::record::RemovalReason;

use super::ready::QueuedMessage;
use super::{QueueMachine, UnackedMessage};
use crate::base::{Effect, MessagesToRemove, ResyncCoverage, SessionSlot};

/// An unacked delivery that is sent again because its session may have missed it.
#[derive(Clone, Copy)]
struct RepeatedDelivery<'a> {
    /// The session's number for the consumer; 0 for a basic.get.
    consumer_number: u32,
    /// The message's number in the queue.
    number: MessageNumber,
    unacked: &'a UnackedMessage,
}

impl QueueMachine {
    /// The effect that delivers the message with this `number` to the session and consumer that
    /// `unacked` names.
    pub(super) fn delivery_effect(
        &self,
        number: MessageNumber,
        unacked: &UnackedMessage,
    ) -> Effect {
        let is_get = unacked.consumer_slot == UnackedMessage::BASIC_GET_SLOT;
        Effect::Deliver {
            session: self.base.sessions[unacked.session_slot].id,
            consumer: self.consumer_number(unacked),
            delivery_id: if is_get { 0 } else { unacked.delivery_id },
            get_seq: if is_get { unacked.delivery_id } else { 0 },
            number,
            is_redelivered: unacked.acquired_count > 0,
            is_early: false,
            acquired_count: unacked.acquired_count,
            failed_count: unacked.failed_count,
            consumer_annotations: self.attribute_index.consumer_annotations(number).cloned(),
            log_ref: unacked.log_ref,
        }
    }

    /// The session's number for the consumer that holds a message; 0 for a basic.get.
    #[inline]
    pub(super) fn consumer_number(&self, unacked: &UnackedMessage) -> u32 {
        if unacked.consumer_slot == UnackedMessage::BASIC_GET_SLOT {
            0
        } else {
            self.base
                .consumers
                .get(unacked.consumer_slot)
                .attach
                .consumer
        }
    }

    /// The reply that follows the delivery for a basic.get, with the number of messages that are
    /// still ready.
    fn get_ok_reply(&self) -> ReplyKind {
        let ready = self.ready.len() as u64;
        ReplyKind::GetOk(queue::GetOk { ready })
    }

    /// Replies with the ready message at `position`, counted from 1, as for a basic.get without
    /// acknowledgement, but leaves it in the queue.
    pub(super) fn answer_peek(
        &self,
        slot: SessionSlot,
        seq: u64,
        position: u32,
        out: &mut Vec<Effect>,
    ) {
        let skipped = (position as usize).saturating_sub(1);
        let Some((number, log_ref)) = self.ready.log_refs().nth(skipped) else {
            let reply = ReplyKind::GetEmpty(queue::GetEmpty {});
            self.base.push_reply(slot, seq, reply, out);
            return;
        };
        let unacked = UnackedMessage::new(
            QueuedMessage::new(log_ref),
            slot,
            UnackedMessage::BASIC_GET_SLOT,
            seq,
        );
        out.push(self.delivery_effect(number, &unacked));
        self.base.push_reply(slot, seq, self.get_ok_reply(), out);
    }

    /// Applies a basic.get: delivers the next ready message to the session in `slot`, and replies.
    pub(super) fn apply_basic_get(
        &mut self,
        slot: SessionSlot,
        seq: u64,
        get: queue::Get,
        out: &mut Vec<Effect>,
    ) {
        self.restart_idle_time();
        self.receivers[slot].has_asked_for_messages = true;

        // The handover is not finished for the queue or for this session. The previous leader may
        // have answered this command already, or have given the next message to somebody else, so
        // the session has to ask again.
        if self.handover.is_some() || self.receivers[slot].unanswered_handover_term > 0 {
            let reply = ReplyKind::GetAgain(queue::GetAgain {});
            self.base.push_reply(slot, seq, reply, out);
            return;
        }

        self.expire_all_due_messages();
        let Some((number, message)) = self.take_next_deliverable() else {
            self.base.local_totals.empty_gets += 1;
            let reply = ReplyKind::GetEmpty(queue::GetEmpty {});
            self.base.push_reply(slot, seq, reply, out);
            return;
        };

        self.count_delivery_for_rates(number);
        let unacked = UnackedMessage::new(message, slot, UnackedMessage::BASIC_GET_SLOT, seq);
        out.push(self.delivery_effect(number, &unacked));
        self.record_get_delivery(number, unacked, get.no_ack);
        if get.is_acked_by_session {
            self.base.local_totals.delivered_by_get_no_ack += 1;
            self.unacked_no_ack_gets.insert(number);
        }
        self.base.push_reply(slot, seq, self.get_ok_reply(), out);
    }

    /// Answers a basic.get that was applied before. If the session no longer holds a message from
    /// it, the session has to ask again.
    pub(super) fn repeat_get_answer(&self, slot: SessionSlot, seq: u64, out: &mut Vec<Effect>) {
        let delivered = self.unacked.iter().find(|(_, unacked)| {
            unacked.session_slot == slot
                && unacked.consumer_slot == UnackedMessage::BASIC_GET_SLOT
                && unacked.delivery_id == seq
        });
        let reply = match delivered {
            Some((number, unacked)) => {
                out.push(self.delivery_effect(number, unacked));
                self.get_ok_reply()
            }
            None => ReplyKind::GetAgain(queue::GetAgain {}),
        };
        self.base.push_reply(slot, seq, reply, out);
    }

    /// Tells a session whether the queue would refuse a message of `size` bytes because it is full.
    pub(super) fn answer_whether_full(
        &self,
        slot: SessionSlot,
        seq: u64,
        size: u32,
        out: &mut Vec<Effect>,
    ) {
        let is_full = self.base.config.settings.refuses_when_full()
            && !self.would_deliver_at_once(None)
            && self.would_exceed_length_limit(size, None);
        let reply = ReplyKind::Room(queue::Room { is_full });
        self.base.push_reply(slot, seq, reply, out);
    }

    /// Answers a request to purge the message group with this key. The answer has one byte: 1 if
    /// messages are left, so that the session must repeat the request.
    pub(super) fn answer_group_purge(
        &self,
        slot: SessionSlot,
        seq: u64,
        key: &str,
        out: &mut Vec<Effect>,
    ) {
        let has_more = self.waiting_numbers_with_key(key).next().is_some();
        let reply = ReplyKind::Answer(vec![u8::from(has_more)].into());
        self.base.push_reply(slot, seq, reply, out);
    }

    /// Removes the ready and the delayed messages, and returns the count to report to the client.
    ///
    /// During a handover, a client may hold any of the messages that the previous leader could
    /// deliver before the commit. These stay ready until the handover ends, which removes
    /// those that nobody holds.
    pub(super) fn purge(&mut self) -> u64 {
        self.expire_all_due_messages();
        let was_purged = self
            .handover
            .as_ref()
            .is_some_and(|handover| handover.was_queue_purged);
        let spared = self.take_leased_for_purge();
        let mut count = (self.ready.len() + self.delayed.len()) as u64;
        self.release_purged_entries(count, &spared);

        self.ready.clear();
        self.delayed.clear();
        let unacked_numbers = self.unacked.iter().map(|(number, _)| number);
        let spared_numbers = spared.iter().map(|(number, _)| *number);
        self.attribute_index
            .keep_only(unacked_numbers.chain(spared_numbers));

        // Only the first purge of a handover reports the spared messages as removed.
        if !was_purged {
            count += spared.len() as u64;
        }
        for (number, message) in spared {
            self.ready.requeue(number, message);
            self.attribute_index.mark_ready(number);
        }
        count
    }

    /// Releases the log entries of all `count` ready and delayed messages, and counts these as
    /// purged. The `spared` messages are no longer among the ready ones, and keep their entries.
    fn release_purged_entries(&mut self, count: u64, spared: &[(MessageNumber, QueuedMessage)]) {
        // Iterate over either the remaining or the purged messages, whichever are fewer.
        let remaining = self.unacked.len() + self.base.dead_letters.len();
        if count > remaining as u64 {
            let mut kept = Vec::new();
            kept.extend(
                self.unacked_in_log()
                    .map(|(_, unacked)| unacked.log_ref.index),
            );
            kept.extend(self.base.dead_letters.entry_indexes());
            kept.extend(spared.iter().map(|(_, message)| message.log_ref.index));
            let leaving = MessagesToRemove::AllBut {
                count,
                kept_entry_indexes: &kept,
            };
            self.base.remover().remove(leaving, RemovalReason::Purged);
        } else {
            for (_, log_ref) in self.ready.log_refs().chain(self.delayed.log_refs()) {
                self.base
                    .remover()
                    .remove(MessagesToRemove::One(log_ref), RemovalReason::Purged);
            }
        }
    }

    /// Sends again the unacked deliveries that the session in `slot` asks for in `request`, as far
    /// as the request's size limit allows.
    pub(super) fn repeat_deliveries(
        &self,
        slot: SessionSlot,
        request: &queue::Resync,
        out: &mut Vec<Effect>,
    ) -> ResyncCoverage {
        if self.receivers[slot].unacked_count == 0 {
            return ResyncCoverage::All;
        }
        let mut deliveries = self.requested_deliveries(slot, request);
        let requested = deliveries.len();
        if request.bytes_max > 0 {
            deliveries = select_oldest_deliveries(&deliveries, request.bytes_max);
        }

        for delivery in &deliveries {
            let unacked = delivery.unacked;
            out.push(self.delivery_effect(delivery.number, unacked));
            if unacked.consumer_slot == UnackedMessage::BASIC_GET_SLOT {
                self.base
                    .push_reply(slot, unacked.delivery_id, self.get_ok_reply(), out);
            }
        }
        if deliveries.len() < requested {
            ResyncCoverage::Partial
        } else {
            ResyncCoverage::All
        }
    }

    /// The unacked deliveries that the session in `slot` asks to have repeated, sorted by consumer
    /// and delivery number.
    fn requested_deliveries(
        &self,
        slot: SessionSlot,
        request: &queue::Resync,
    ) -> Vec<RepeatedDelivery<'_>> {
        // The number of the first delivery to repeat, by the consumer's slot.
        let mut first_wanted =
            BTreeMap::from([(UnackedMessage::BASIC_GET_SLOT, request.first_get)]);
        for requested in &request.consumers {
            if let Some(consumer) = self.base.consumer_slot(slot, requested.consumer) {
                let first = first_wanted.entry(consumer).or_insert(requested.next);
                *first = requested.next.min(*first);
            }
        }

        let mut deliveries = Vec::new();
        for (number, unacked) in self.unacked_in_log() {
            if unacked.session_slot == slot
                && let Some(&first) = first_wanted.get(&unacked.consumer_slot)
                && unacked.delivery_id >= first
            {
                let consumer_number = self.consumer_number(unacked);
                deliveries.push(RepeatedDelivery {
                    consumer_number,
                    number,
                    unacked,
                });
            }
        }
        deliveries.sort_unstable_by_key(|delivery| {
            (delivery.consumer_number, delivery.unacked.delivery_id)
        });
        deliveries
    }
}

/// Selects deliveries of about `bytes_max` bytes in total. Prefers the oldest messages, so that no
/// consumer starves, and always keeps the replies to basic.get. `deliveries` must be sorted by
/// consumer and delivery number.
fn select_oldest_deliveries<'a>(
    deliveries: &[RepeatedDelivery<'a>],
    bytes_max: u64,
) -> Vec<RepeatedDelivery<'a>> {
    let mut by_age = Vec::with_capacity(deliveries.len());
    for of_consumer in
        deliveries.chunk_by(|one, other| one.consumer_number == other.consumer_number)
    {
        // A consumer's deliveries stay in order, so a requeued message counts as no older than
        // those before it.
        let mut newest_number = MessageNumber::MIN;
        for delivery in of_consumer {
            newest_number = newest_number.max(delivery.number);
            by_age.push((newest_number, *delivery));
        }
    }
    by_age.sort_by_key(|(newest_number, _)| *newest_number);

    let mut kept = Vec::new();
    let mut bytes = 0;
    for (_, delivery) in by_age {
        let is_get = delivery.consumer_number == 0;
        if is_get {
            kept.push(delivery);
        } else if bytes < bytes_max {
            bytes += u64::from(delivery.unacked.log_ref.len);
            kept.push(delivery);
        }
    }
    kept
}
