//! Delivers ready messages, and settles the delivered ones: removes, dead-letters, delays or
//! requeues them.
//!
//! An *orphan* is an unacked message whose publish was lost with a leader: see `handover.rs`.

use warren_model::amqp10::message::merge_annotations;
use warren_proto::queue::Modify;
use warren_proto::record::{NumberRange, Outcome, RemovalReason};
use warren_proto::{MessageNumber, version};

use super::attribute_index::AttributeIndex;
use super::delayed::{DelayedMessage, DelayedMessages};
use super::interventions::TakenMessage;
use super::ready::{QueuedMessage, ReadyMessages};
use super::{QueueMachine, UnackedMessage};
use crate::base::consumer_annotations::merge_within_limits;
use crate::base::{
    Base, ConsumerAnnotations, ConsumerSlot, DeadLetterReason, Effect, LogRef, LoopingMessage,
    MessagesToRemove, SessionSlot,
};

/// The most memory for the annotations that consumers add to the messages of one queue, in bytes.
/// Beyond it, messages are settled without new annotations.
const ANNOTATION_BYTES_MAX: usize = 16 << 20;
/// The longest delay that a consumer can request for a requeued message: ten years, like the
/// longest TTL.
const REDELIVERY_DELAY_MAX_MS: u64 = 315_360_000_000;

/// How unacked messages are to be settled.
#[derive(Clone, Copy)]
struct Settlement {
    outcome: Outcome,
    /// If this time is in the future, a requeued message is delayed until then, instead of for the
    /// queue's retry delay. In milliseconds since 1970.
    redeliver_at_ms: u64,
    /// Whether the messages return because their consumer, channel or connection was closed in
    /// order.
    is_orderly_close: bool,
    /// Whether the messages return because their channel or session has ended in any way. That says
    /// nothing about a single one of them.
    is_collective: bool,
}

impl Settlement {
    /// A settlement that requests no redelivery time, so that only the queue's retry delay applies.
    #[inline]
    fn new(outcome: Outcome) -> Self {
        Self {
            outcome,
            redeliver_at_ms: 0,
            is_orderly_close: outcome == Outcome::Abandon,
            is_collective: outcome == Outcome::Abandon,
        }
    }

    /// Whether the delivery counts as failed.
    #[inline]
    fn is_failed_delivery(self) -> bool {
        matches!(
            self.outcome,
            Outcome::Discard | Outcome::Reject | Outcome::Abandon
        )
    }

    /// Whether the client settles the messages for good.
    #[inline]
    fn finishes_messages(self) -> bool {
        matches!(
            self.outcome,
            Outcome::Ack | Outcome::Discard | Outcome::Decline
        )
    }
}

/// Borrows the parts of a queue to which a settled message can go, while the unacked messages are
/// being iterated.
struct SettlementDestinations<'a> {
    base: &'a mut Base,
    ready: &'a mut ReadyMessages,
    delayed: &'a mut DelayedMessages,
    attribute_index: &'a mut AttributeIndex,
}

impl SettlementDestinations<'_> {
    /// Removes, dead-letters or requeues a message that was taken from the unacked ones. `no_ack`
    /// says whether its session, and not the client, has settled it.
    #[inline]
    fn settle(
        &mut self,
        number: MessageNumber,
        mut unacked: UnackedMessage,
        settlement: Settlement,
        no_ack: bool,
    ) {
        // An orphan is not in the log, so it cannot be requeued: every outcome removes it.
        if unacked.is_orphan() {
            self.remove_acknowledged(number, MessagesToRemove::Untracked(1));
            return;
        }

        if settlement.is_collective && settlement.is_failed_delivery() {
            self.excuse_last_attempt(number, &mut unacked);
        }
        let mut failed_count = unacked.failed_count;
        if settlement.is_failed_delivery() {
            failed_count = failed_count.saturating_add(1);
        }
        let message = QueuedMessage {
            log_ref: unacked.log_ref,
            acquired_count: unacked.acquired_count.saturating_add(1),
            failed_count,
        };
        if settlement.outcome != Outcome::Ack
            && let Some(removal) = self.attribute_index.pending_actions.remove(&number)
        {
            let taken = TakenMessage::for_pending_action(number, message);
            taken.remove(removal, self.base, self.attribute_index);
            return;
        }

        let dead_letter_reason = match settlement.outcome {
            Outcome::Ack => {
                if no_ack {
                    self.base.local_totals.acked_no_ack += 1;
                }
                self.remove_acknowledged(number, MessagesToRemove::One(unacked.log_ref));
                return;
            }
            Outcome::Discard | Outcome::Decline => Some(DeadLetterReason::Rejected),
            Outcome::Reject | Outcome::Release | Outcome::Abandon => {
                self.reason_to_dead_letter(number, settlement, failed_count)
            }
        };

        if let Some(reason) = dead_letter_reason {
            let modified = self.attribute_index.remove_unsettled(number);
            self.base.remover().dead_letter_or_drop(
                unacked.log_ref,
                reason,
                failed_count,
                modified,
            );
        } else {
            self.requeue(number, message, settlement);
            self.watch_for_loop(number, &unacked, settlement);
        }
    }

    /// Records that a message was requeued, unless that is no sign of a loop.
    fn watch_for_loop(
        &mut self,
        number: MessageNumber,
        unacked: &UnackedMessage,
        settlement: Settlement,
    ) {
        let base = &mut *self.base;
        let delayed_until_ms = self.delayed.ready_at_ms(number);

        // A worker that ends after some jobs returns the messages that it has only prefetched.
        let was_only_prefetched = (settlement.is_collective || settlement.is_orderly_close)
            && base.work_history.last_finished_at_ms >= Some(unacked.delivered_at_ms);
        let is_planned_retry = delayed_until_ms.is_some()
            && settlement.is_failed_delivery()
            && base.config.settings.delivery_limit.is_some();
        if was_only_prefetched || is_planned_retry {
            return;
        }

        let returned = LoopingMessage {
            number,
            delivery_count: unacked.acquired_count.saturating_add(1),
            ready_at_ms: delayed_until_ms.unwrap_or(base.now_ms),
        };
        base.work_history.record_return(returned, base.now_ms);
    }

    /// Gives a message on its last attempt another one, if it has an excuse (see `suspects.rs`).
    fn excuse_last_attempt(&mut self, number: MessageNumber, unacked: &mut UnackedMessage) {
        let Some(limit @ 1..) = self.base.config.settings.delivery_limit else {
            return;
        };
        if unacked.failed_count >= limit
            && let Some(record) = self.attribute_index.crash_records.get_mut(number)
            && record.take_excuse()
        {
            unacked.failed_count = limit - 1;
        }
    }

    #[inline]
    fn remove_acknowledged(&mut self, number: MessageNumber, leaving: MessagesToRemove<'_>) {
        self.attribute_index.remove_unsettled(number);
        self.base
            .remover()
            .remove(leaving, RemovalReason::Acknowledged);
    }

    /// Why a returned message with this many `failed` deliveries has to become a dead letter;
    /// `None` if it can be requeued.
    fn reason_to_dead_letter(
        &self,
        number: MessageNumber,
        settlement: Settlement,
        failed: u32,
    ) -> Option<DeadLetterReason> {
        // The delivery limit is checked only when a delivery fails. So a lowered limit affects a
        // message at its next failure.
        let limit = self.base.config.settings.delivery_limit;
        if settlement.is_failed_delivery() && limit.is_some_and(|limit| failed > limit) {
            Some(DeadLetterReason::DeliveryLimit)
        } else if self.attribute_index.has_expired(number, self.base.now_ms) {
            Some(DeadLetterReason::Expired)
        } else {
            None
        }
    }

    /// Makes a returned message ready again at its original position, at once or after a delay.
    fn requeue(&mut self, number: MessageNumber, message: QueuedMessage, settlement: Settlement) {
        self.base.totals.requeued += 1;
        let now_ms = self.base.now_ms;
        let delay_ms = if settlement.redeliver_at_ms > now_ms {
            settlement.redeliver_at_ms - now_ms
        } else if settlement.is_orderly_close && self.attribute_index.message_groups.is_some() {
            // The worker had most likely only prefetched the message, and a delay would hold up its
            // whole message group.
            0
        } else if let Some(retry) = self.base.config.settings.delayed_retry {
            retry.delay_ms(settlement.is_failed_delivery(), message.failed_count)
        } else {
            0
        };
        if delay_ms == 0 {
            self.ready.requeue(number, message);
            self.attribute_index.mark_ready(number);
            return;
        }

        // The retry delay ends no later than the message's expiry, because only ready messages are
        // checked for expiry.
        let expires_ms = self.attribute_index.expires_at_ms(number);
        let ready_at_ms = now_ms.saturating_add(delay_ms).min(expires_ms);
        let is_new = self.delayed.insert(
            number,
            DelayedMessage {
                ready_at_ms,
                message,
            },
        );
        assert!(is_new, "message {number} was both unacked and delayed");
        self.attribute_index.mark_delayed(number);
    }
}

impl QueueMachine {
    /// Settles the messages in `ranges` that were delivered to the session in `slot`. Ignores other
    /// numbers.
    pub(super) fn settle_ranges(
        &mut self,
        slot: SessionSlot,
        outcome: Outcome,
        ranges: &[NumberRange],
    ) {
        let settlement = Settlement::new(outcome);
        for range in ranges {
            let last = range.first.saturating_add(u64::from(range.len) - 1);
            self.settle_matching_in_range(
                MessageNumber(range.first),
                MessageNumber(last),
                |unacked| unacked.session_slot == slot,
                settlement,
            );
        }
    }

    /// Applies the AMQP 1.0 outcome `modified`: annotates and settles those of the named messages
    /// that the session in `slot` holds.
    pub(super) fn apply_modified_outcome(&mut self, slot: SessionSlot, modify: &Modify) {
        let requested_ms = self
            .base
            .to_queue_deadline_ms(modify.delivery_time_ms, modify.sent_ms);
        let settlement = Settlement {
            outcome: Outcome::from_modified_flags(modify.is_failed, modify.is_undeliverable),
            redeliver_at_ms: requested_ms
                .min(self.base.now_ms.saturating_add(REDELIVERY_DELAY_MAX_MS)),
            is_orderly_close: false,
            is_collective: false,
        };
        // Merging into an empty map removes repeated keys once, and not for each message.
        let annotations = merge_annotations(&[], &modify.annotations);

        for number in modify.messages.iter().copied().map(MessageNumber) {
            let unacked = self.unacked.get(number);
            if unacked.is_some_and(|unacked| unacked.session_slot == slot) {
                self.add_annotations_if_room(number, &annotations);
                self.settle_matching_in_range(number, number, |_| true, settlement);
            }
        }
    }

    /// Adds an encoded map of annotations to a message, if the queue has memory left for them.
    fn add_annotations_if_room(&mut self, number: MessageNumber, annotations: &[u8]) {
        let used =
            self.attribute_index.annotation_bytes() + self.base.dead_letters.annotation_bytes();
        if annotations.is_empty() || used + annotations.len() > ANNOTATION_BYTES_MAX {
            return;
        }
        let old: &[u8] = match self.attribute_index.consumer_annotations(number) {
            Some(ConsumerAnnotations(old)) => old,
            None => &[],
        };
        let merged = merge_within_limits(old, annotations);
        self.attribute_index
            .set_consumer_annotations(number, ConsumerAnnotations(merged.into()));
    }

    /// Settles all unacked messages for which `should_settle` returns true, because their sessions
    /// have lost them.
    pub(super) fn settle_all_matching(
        &mut self,
        should_settle: impl Fn(&UnackedMessage) -> bool,
        outcome: Outcome,
    ) {
        let settlement = Settlement {
            is_collective: true,
            ..Settlement::new(outcome)
        };
        self.settle_matching_in_range(
            MessageNumber::MIN,
            MessageNumber::MAX,
            should_settle,
            settlement,
        );
    }

    /// Requeues the messages of a consumer that its session has ended. Their deliveries do not
    /// count as failed.
    pub(super) fn release_messages_of_closed_consumer(&mut self, slot: ConsumerSlot) {
        let settlement = Settlement {
            is_orderly_close: true,
            ..Settlement::new(Outcome::Release)
        };
        self.settle_matching_in_range(
            MessageNumber::MIN,
            MessageNumber::MAX,
            |unacked| unacked.consumer_slot == slot,
            settlement,
        );
    }

    /// Settles the unacked messages in `first..=last` for which `should_settle` returns true:
    /// removes, dead-letters, delays or requeues them, as `settlement` and the queue's settings
    /// say.
    fn settle_matching_in_range(
        &mut self,
        first: MessageNumber,
        last: MessageNumber,
        should_settle: impl Fn(&UnackedMessage) -> bool,
        settlement: Settlement,
    ) {
        let mut destinations = SettlementDestinations {
            base: &mut self.base,
            ready: &mut self.ready,
            delayed: &mut self.delayed,
            attribute_index: &mut self.attribute_index,
        };
        self.unacked
            .remove_matching(first, last, should_settle, |number, unacked| {
                self.unacked_bytes -= u64::from(unacked.log_ref.len);
                self.receivers[unacked.session_slot].unacked_count -= 1;

                record_end_of_silence(destinations.base, &unacked, settlement);

                let no_ack;
                if unacked.consumer_slot == UnackedMessage::BASIC_GET_SLOT {
                    no_ack = self.unacked_no_ack_gets.remove(&number);
                } else {
                    let base = &mut *destinations.base;
                    no_ack = base.consumers.get(unacked.consumer_slot).attach.no_ack;
                    // A cancelled consumer is removed with its last unsettled delivery.
                    let removed_consumer = base.consumers.record_settlement(unacked.consumer_slot);
                    if let Some(consumer) = removed_consumer {
                        base.sessions[unacked.session_slot]
                            .consumer_slots
                            .remove(&consumer);
                    }
                }
                if unacked.failed_count > 0 {
                    self.probations
                        .on_settled(destinations.base, unacked.session_slot, number);
                }
                destinations.settle(number, unacked, settlement, no_ack);
            });
    }

    /// Delivers ready messages to consumers with credit. If messages remain, notifies the consumers
    /// that could get more with a larger share of their channel's prefetch limit.
    #[inline]
    pub(super) fn deliver_ready_and_notify(&mut self, out: &mut Vec<Effect>) {
        if self.has_expiry_backlog() || self.handover.is_some() {
            return;
        }
        self.deliver_to_consumers(out);

        if self.base.consumers.has_backlog_notice_candidates() && self.has_deliverable_message() {
            let sessions = &self.base.sessions;
            self.base.consumers.send_backlog_notices(|consumer| {
                let session = sessions[consumer.session_slot].id;
                out.push(Effect::backlog_notice(session, consumer.attach.consumer));
            });
        }
    }

    /// Delivers messages until no consumer has credit, or no message may be delivered.
    #[inline]
    fn deliver_to_consumers(&mut self, out: &mut Vec<Effect>) {
        while self.base.consumers.any_has_credit() {
            let Some((number, message)) = self.take_next_deliverable() else {
                return;
            };
            let rotation = self.base.consumers.next_rotation_position();
            let rotation = rotation.expect("a consumer has credit");
            // A prefetched message holds up its whole message group, so it should not wait at a
            // consumer that is busy.
            if self.message_groups().is_some() {
                self.base.consumers.move_least_loaded_to_front(rotation);
            }
            self.deliver_in_rotation(rotation, number, message, out);
        }
    }

    /// Delivers a message that was taken from the ready ones to the first consumer of the
    /// round-robin list at the position `rotation`.
    #[inline]
    fn deliver_in_rotation(
        &mut self,
        rotation: usize,
        number: MessageNumber,
        message: QueuedMessage,
        out: &mut Vec<Effect>,
    ) {
        let (slot, consumer) = self
            .base
            .consumers
            .record_delivery(rotation, message.log_ref.len);
        let unacked = UnackedMessage::new(
            message,
            consumer.session_slot,
            slot,
            consumer.last_delivery_id,
        );
        self.count_delivery_for_rates(number);
        out.push(self.delivery_effect(number, &unacked));
        self.record_consumer_delivery(number, unacked);
    }

    /// Records a delivery to a consumer: makes the message unacked, and starts its acknowledgement
    /// timeout. The caller must have taken the message from the ready ones, and counted the
    /// delivery in the `Consumer`.
    #[inline]
    pub(super) fn record_consumer_delivery(
        &mut self,
        number: MessageNumber,
        mut unacked: UnackedMessage,
    ) {
        let attach = &self.base.consumers.get(unacked.consumer_slot).attach;
        if attach.no_ack {
            self.base.local_totals.delivered_no_ack += 1;
        }
        if attach.timeout_ms > 0 {
            unacked.delivered_at_ms = self.base.now_ms.max(1);
            let timeout_ms = unacked.delivered_at_ms.saturating_add(attach.timeout_ms);
            if self.next_ack_deadline_ms == 0 || timeout_ms < self.next_ack_deadline_ms {
                self.next_ack_deadline_ms = timeout_ms;
            }
        }

        self.attribute_index.mark_delivered(number);
        self.base.totals.delivered += 1;
        if unacked.acquired_count > 0 {
            self.base.totals.redelivered += 1;
        }
        if unacked.failed_count > 0 {
            self.put_on_probation_if_suspect(number, &unacked);
        }
        self.hold(number, unacked);
    }

    /// Records that a basic.get has taken a message from the ready ones. With `no_ack` the message
    /// leaves the queue at once; otherwise it becomes unacked.
    pub(super) fn record_get_delivery(
        &mut self,
        number: MessageNumber,
        unacked: UnackedMessage,
        no_ack: bool,
    ) {
        self.attribute_index.mark_delivered(number);
        self.base.totals.delivered_by_get += 1;
        if unacked.acquired_count > 0 {
            self.base.totals.redelivered += 1;
        }

        if no_ack {
            self.attribute_index.remove_unsettled(number);
            self.base.remover().remove(
                MessagesToRemove::One(unacked.log_ref),
                RemovalReason::Acknowledged,
            );
            self.base.local_totals.delivered_by_get_no_ack += 1;
            self.base.local_totals.acked_no_ack += 1;
            self.base.work_history.record_finished(0, self.base.now_ms);
        } else {
            self.hold(number, unacked);
        }
    }

    /// Makes a message unacked that is delivered now.
    #[inline]
    fn hold(&mut self, number: MessageNumber, mut unacked: UnackedMessage) {
        if self.base.stamp().version >= version::OPERATOR_COMMANDS {
            unacked.delivered_at_ms = self.base.now_ms.max(1);
        }
        self.add_unacked(number, unacked);
    }

    /// Adds a message to the unacked ones, and counts it for its session. Its consumer must have
    /// counted it already.
    pub(super) fn add_unacked(&mut self, number: MessageNumber, unacked: UnackedMessage) {
        self.unacked_bytes += u64::from(unacked.log_ref.len);
        self.receivers[unacked.session_slot].unacked_count += 1;
        if unacked.consumer_slot != UnackedMessage::BASIC_GET_SLOT {
            let consumer = self.base.consumers.get_mut(unacked.consumer_slot);
            if consumer.unsettled_count == 1 {
                consumer.silence_start = self.base.work_history.start_silence(self.base.now_ms);
            }
        }

        let len_before = self.unacked.len();
        self.unacked.insert(number, unacked);
        assert!(
            self.unacked.len() > len_before,
            "a message has one holder at a time"
        );
    }

    /// Takes a ready or a delayed message out of the queue. The caller must then release its log
    /// entry through [`Base::remover`].
    pub(super) fn take_ready_or_delayed(&mut self, number: MessageNumber) -> QueuedMessage {
        if let Some(message) = self.ready.remove(number) {
            self.attribute_index.remove_ready(number);
            return message;
        }
        self.attribute_index.remove_unsettled(number);
        self.delayed
            .remove(number)
            .expect("the message is ready or delayed")
    }

    /// The unacked messages that are in the log, ascending by number. Leaves out those whose
    /// publishes were lost with a leader (*orphans*).
    pub(super) fn unacked_in_log(&self) -> impl Iterator<Item = (MessageNumber, &UnackedMessage)> {
        self.unacked
            .iter()
            .filter(|(_, unacked)| !unacked.is_orphan())
    }

    /// The numbers and the places in the log of the ready, unacked and delayed messages. Leaves out
    /// unacked messages whose publishes were lost with a leader.
    pub(super) fn messages_in_log(&self) -> impl Iterator<Item = (MessageNumber, LogRef)> {
        let unacked = self
            .unacked_in_log()
            .map(|(number, unacked)| (number, unacked.log_ref));
        self.ready
            .log_refs()
            .chain(unacked)
            .chain(self.delayed.log_refs())
    }
}

/// Records for operators that a worker settles a message: see `base/progress.rs`.
#[inline]
fn record_end_of_silence(base: &mut Base, unacked: &UnackedMessage, settlement: Settlement) {
    let now_ms = base.now_ms;
    let silent_since_ms = if unacked.consumer_slot != UnackedMessage::BASIC_GET_SLOT {
        let consumer = base.consumers.get_mut(unacked.consumer_slot);
        let next_silence = base.work_history.start_silence(now_ms);
        std::mem::replace(&mut consumer.silence_start, next_silence).at_ms
    } else if unacked.delivered_at_ms > 0 {
        unacked.delivered_at_ms
    } else {
        now_ms
    };

    if settlement.finishes_messages() {
        let job_ms = now_ms.saturating_sub(silent_since_ms);
        base.work_history.record_finished(job_ms, now_ms);
    }
}
