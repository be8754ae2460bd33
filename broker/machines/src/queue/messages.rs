//! Delivers ready messages, and settles the delivered ones: removes, dead-letters, delays or
//! requeues them.
//!
//! An *orphan* is an unacked message whose publish was lost with a leader: see `handover.rs`.

use warren_model::amqp10::message::merge_annotations;
use warren_proto::queue::Modify;
use warren_proto::record::{Exit, NumberRange, Outcome};

use super::attribute_index::AttributeIndex;
use super::delayed::{DelayedMessage, DelayedMessages};
use super::ready::{Message, Ready};
use super::{QueueMachine, Unacked};
use crate::base::modified::merge_within_limits;
use crate::base::{Base, Effect, Leaving, LogRef, Modified, Reason};

/// The most memory for the annotations that consumers add to the messages of one queue, in bytes.
/// Beyond it, messages are settled without new annotations.
const ANNOTATION_BYTES_MAX: usize = 16 << 20;
/// The longest delay that a consumer can request for a requeued message: ten years, like the
/// longest TTL.
const DELAY_MS_MAX: u64 = 315_360_000_000;

/// How unacked messages are to be settled.
#[derive(Clone, Copy)]
struct Settlement {
    outcome: Outcome,
    /// If this time is in the future, a requeued message is delayed until then, instead of for the
    /// queue's retry delay. In milliseconds since 1970.
    until_ms: u64,
}

impl Settlement {
    /// A settlement that requests no redelivery time, so that only the queue's retry delay applies.
    #[inline]
    fn new(outcome: Outcome) -> Self {
        Self {
            outcome,
            until_ms: 0,
        }
    }

    /// Whether the delivery counts as failed.
    #[inline]
    fn is_failure(self) -> bool {
        matches!(self.outcome, Outcome::Discard | Outcome::Reject)
    }
}

/// Borrows the parts of a queue to which a settled message can go, while the unacked messages are
/// being iterated.
struct Destinations<'a> {
    base: &'a mut Base,
    ready: &'a mut Ready,
    delayed: &'a mut DelayedMessages,
    attribute_index: &'a mut AttributeIndex,
}

impl Destinations<'_> {
    /// Removes, dead-letters or requeues a message that was taken from the unacked ones. `no_ack`
    /// says whether its session, and not the client, has settled it.
    #[inline]
    fn settle(&mut self, seq: u64, unacked: Unacked, settlement: Settlement, no_ack: bool) {
        // An orphan is not in the log, so it cannot be requeued: every outcome removes it.
        if unacked.is_orphan() {
            self.remove_acknowledged(seq, Leaving::Untracked(1));
            return;
        }

        let mut failed = unacked.failed;
        if settlement.is_failure() {
            failed = failed.saturating_add(1);
        }
        let death = match settlement.outcome {
            Outcome::Ack => {
                if no_ack {
                    self.base.local_totals.acked_no_ack += 1;
                }
                self.remove_acknowledged(seq, Leaving::One(unacked.log_ref));
                return;
            }
            Outcome::Discard | Outcome::Decline => Some(Reason::Rejected),
            Outcome::Reject | Outcome::Release => {
                self.reason_against_requeue(seq, settlement, failed)
            }
        };

        if let Some(reason) = death {
            let modified = self.attribute_index.remove(seq);
            self.base
                .exits()
                .dead_letter(unacked.log_ref, reason, failed, modified);
        } else {
            let message = Message {
                log_ref: unacked.log_ref,
                acquired: unacked.acquired.saturating_add(1),
                failed,
            };
            self.requeue(seq, message, settlement);
        }
    }

    #[inline]
    fn remove_acknowledged(&mut self, seq: u64, leaving: Leaving<'_>) {
        self.attribute_index.remove(seq);
        self.base.exits().remove(leaving, Exit::Acknowledged);
    }

    /// Why a returned message with this many `failed` deliveries has to become a dead letter;
    /// `None` if it can be requeued.
    fn reason_against_requeue(
        &self,
        seq: u64,
        settlement: Settlement,
        failed: u32,
    ) -> Option<Reason> {
        // The delivery limit is checked only when a delivery fails. So a lowered limit affects a
        // message at its next failure.
        let limit = self.base.config.settings.delivery_limit;
        if settlement.is_failure() && limit.is_some_and(|limit| failed > limit) {
            Some(Reason::DeliveryLimit)
        } else if self.attribute_index.has_expired(seq, self.base.now_ms) {
            Some(Reason::Expired)
        } else {
            None
        }
    }

    /// Makes a returned message ready again at its original position, at once or after a delay.
    fn requeue(&mut self, seq: u64, message: Message, settlement: Settlement) {
        self.base.totals.requeued += 1;
        let now_ms = self.base.now_ms;
        let delay_ms = if settlement.until_ms > now_ms {
            settlement.until_ms - now_ms
        } else if let Some(retry) = self.base.config.settings.delayed_retry {
            retry.delay_ms(settlement.is_failure(), message.failed)
        } else {
            0
        };
        if delay_ms == 0 {
            self.ready.requeue(seq, message);
            self.attribute_index.mark_ready(seq);
            return;
        }

        // The retry delay ends no later than the message's expiry, because only ready messages are
        // checked for expiry.
        let expires_ms = self.attribute_index.expires_ms(seq);
        let until_ms = now_ms.saturating_add(delay_ms).min(expires_ms);
        let is_new = self
            .delayed
            .insert(seq, DelayedMessage { until_ms, message });
        assert!(is_new, "message {seq} was both unacked and delayed");
    }
}

impl QueueMachine {
    /// Settles the messages in `ranges` that were delivered to the session in `slot`. Ignores other
    /// numbers.
    pub(super) fn settle(&mut self, slot: u32, outcome: Outcome, ranges: &[NumberRange]) {
        let settlement = Settlement::new(outcome);
        for range in ranges {
            let last = range.first.saturating_add(u64::from(range.len) - 1);
            self.settle_matching(
                range.first,
                last,
                |unacked| unacked.session == slot,
                settlement,
            );
        }
    }

    /// Applies the AMQP 1.0 outcome `modified`: annotates and settles those of the named messages
    /// that the session in `slot` holds.
    pub(super) fn modify(&mut self, slot: u32, modify: &Modify) {
        let requested_ms = self
            .base
            .to_queue_ms(modify.delivery_time_ms, modify.sent_ms);
        let settlement = Settlement {
            outcome: Outcome::modified(modify.is_failed, modify.is_undeliverable),
            until_ms: requested_ms.min(self.base.now_ms.saturating_add(DELAY_MS_MAX)),
        };
        // Merging into an empty map removes repeated keys once, and not for each message.
        let annotations = merge_annotations(&[], &modify.annotations);

        for &seq in &modify.messages {
            let unacked = self.unacked.get(seq);
            if unacked.is_some_and(|unacked| unacked.session == slot) {
                self.annotate(seq, &annotations);
                self.settle_matching(seq, seq, |_| true, settlement);
            }
        }
    }

    /// Adds an encoded map of annotations to a message, if the queue has memory left for them.
    fn annotate(&mut self, seq: u64, annotations: &[u8]) {
        let used = self.attribute_index.modified_bytes() + self.base.dead_letters.modified_bytes();
        if annotations.is_empty() || used + annotations.len() > ANNOTATION_BYTES_MAX {
            return;
        }
        let old: &[u8] = match self.attribute_index.modified(seq) {
            Some(Modified(old)) => old,
            None => &[],
        };
        let merged = merge_within_limits(old, annotations);
        self.attribute_index
            .set_modified(seq, Modified(merged.into()));
    }

    /// Settles all unacked messages for which `wanted` returns true.
    pub(super) fn settle_all(&mut self, wanted: impl Fn(&Unacked) -> bool, outcome: Outcome) {
        self.settle_matching(0, u64::MAX, wanted, Settlement::new(outcome));
    }

    /// Settles the unacked messages in `first..=last` for which `wanted` returns true: removes,
    /// dead-letters, delays or requeues them, as `settlement` and the queue's settings say.
    fn settle_matching(
        &mut self,
        first: u64,
        last: u64,
        wanted: impl Fn(&Unacked) -> bool,
        settlement: Settlement,
    ) {
        let mut destinations = Destinations {
            base: &mut self.base,
            ready: &mut self.ready,
            delayed: &mut self.delayed,
            attribute_index: &mut self.attribute_index,
        };
        self.unacked.extract(first, last, wanted, |seq, unacked| {
            self.unacked_bytes -= u64::from(unacked.log_ref.len);
            self.receivers[unacked.session].unacked -= 1;

            let no_ack;
            if unacked.consumer == Unacked::GET {
                no_ack = self.acked_by_sessions.remove(&seq);
            } else {
                let base = &mut *destinations.base;
                no_ack = base.consumers.get(unacked.consumer).attach.no_ack;
                // A cancelled consumer is removed with its last unsettled delivery.
                let removed_consumer = base.consumers.record_settlement(unacked.consumer);
                if let Some(number) = removed_consumer {
                    base.sessions[unacked.session].consumers.remove(&number);
                }
            }
            destinations.settle(seq, unacked, settlement, no_ack);
        });
    }

    /// Delivers ready messages to consumers with credit. If messages remain, notifies the consumers
    /// that could get more with a larger share of their channel's prefetch limit.
    #[inline]
    pub(super) fn deliver_ready(&mut self, out: &mut Vec<Effect>) {
        if self.has_expired_left() || self.handover.is_some() {
            return;
        }
        self.deliver_to_consumers(out);

        if self.base.consumers.has_unnotified() && self.has_next() {
            let sessions = &self.base.sessions;
            self.base.consumers.notify_more_waits(|consumer| {
                let session = sessions[consumer.session].id;
                out.push(Effect::more_waits(session, consumer.attach.consumer));
            });
        }
    }

    /// Delivers messages until no consumer has credit, or no message may be delivered.
    #[inline]
    fn deliver_to_consumers(&mut self, out: &mut Vec<Effect>) {
        while self.base.consumers.any_credit() {
            if let Some((seq, message)) = self.take_next() {
                let rotation = self.base.consumers.next_rotation();
                let rotation = rotation.expect("a consumer has credit");
                self.deliver_in_rotation(rotation, seq, message, out);
                continue;
            }
            if self.ready.is_empty() {
                return;
            }

            // Message groups block all ready messages. A mover, the consumer with which an operator
            // moves messages, gets them anyway; otherwise the operator could not pick out a single
            // message.
            let Some(rotation) = self.base.consumers.bring_mover_forward() else {
                return;
            };
            let (seq, message) = self.ready.pop().expect("a message is ready");
            self.deliver_in_rotation(rotation, seq, message, out);
        }
    }

    /// Delivers a message that was taken from the ready ones to the first consumer of the
    /// round-robin list at the position `rotation`.
    #[inline]
    fn deliver_in_rotation(
        &mut self,
        rotation: usize,
        seq: u64,
        message: Message,
        out: &mut Vec<Effect>,
    ) {
        let (slot, consumer) = self
            .base
            .consumers
            .record_delivery(rotation, message.log_ref.len);
        let unacked = Unacked::new(message, consumer.session, slot, consumer.last_id);
        out.push(self.delivery_effect(seq, &unacked));
        self.record_consumer_delivery(seq, unacked);
    }

    /// Records a delivery to a consumer: makes the message unacked, and starts its acknowledgement
    /// timeout. The caller must have taken the message from the ready ones, and counted the
    /// delivery in the `Consumer`.
    #[inline]
    pub(super) fn record_consumer_delivery(&mut self, seq: u64, mut unacked: Unacked) {
        let attach = &self.base.consumers.get(unacked.consumer).attach;
        if attach.no_ack {
            self.base.local_totals.delivered_no_ack += 1;
        }
        if attach.timeout_ms > 0 {
            unacked.delivered_ms = self.base.now_ms.max(1);
            let timeout_ms = unacked.delivered_ms.saturating_add(attach.timeout_ms);
            if self.next_timeout_ms == 0 || timeout_ms < self.next_timeout_ms {
                self.next_timeout_ms = timeout_ms;
            }
        }

        self.attribute_index.mark_delivered(seq);
        self.base.totals.delivered += 1;
        if unacked.acquired > 0 {
            self.base.totals.redelivered += 1;
        }
        self.add_unacked(seq, unacked);
    }

    /// Records that a basic.get has taken a message from the ready ones. With `no_ack` the message
    /// leaves the queue at once; otherwise it becomes unacked.
    pub(super) fn record_get_delivery(&mut self, seq: u64, unacked: Unacked, no_ack: bool) {
        self.attribute_index.mark_delivered(seq);
        self.base.totals.got += 1;
        if unacked.acquired > 0 {
            self.base.totals.redelivered += 1;
        }

        if no_ack {
            self.attribute_index.remove(seq);
            self.base
                .exits()
                .remove(Leaving::One(unacked.log_ref), Exit::Acknowledged);
            self.base.local_totals.got_no_ack += 1;
            self.base.local_totals.acked_no_ack += 1;
        } else {
            self.add_unacked(seq, unacked);
        }
    }

    /// Adds a message to the unacked ones, and counts it for its session.
    pub(super) fn add_unacked(&mut self, seq: u64, unacked: Unacked) {
        self.unacked_bytes += u64::from(unacked.log_ref.len);
        self.receivers[unacked.session].unacked += 1;
        let len_before = self.unacked.len();
        self.unacked.insert(seq, unacked);
        assert!(
            self.unacked.len() > len_before,
            "a message has one holder at a time"
        );
    }

    /// Takes a ready or a delayed message out of the queue. The caller must then release its log
    /// entry through [`Base::exits`].
    pub(super) fn remove_waiting(&mut self, seq: u64) -> Message {
        if let Some(message) = self.ready.remove(seq) {
            self.attribute_index.remove_ready(seq);
            return message;
        }
        self.attribute_index.remove(seq);
        self.delayed
            .remove(seq)
            .expect("the message is ready or delayed")
    }

    /// The unacked messages that are in the log, ascending by number. Leaves out those whose
    /// publishes were lost with a leader (*orphans*).
    pub(super) fn stored_unacked(&self) -> impl Iterator<Item = (u64, &Unacked)> {
        self.unacked
            .iter()
            .filter(|(_, unacked)| !unacked.is_orphan())
    }

    /// The numbers and the places in the log of the ready, unacked and delayed messages. Leaves out
    /// unacked messages whose publishes were lost with a leader.
    pub(super) fn stored_messages(&self) -> impl Iterator<Item = (u64, LogRef)> {
        let unacked = self
            .stored_unacked()
            .map(|(seq, unacked)| (seq, unacked.log_ref));
        self.ready
            .messages()
            .chain(unacked)
            .chain(self.delayed.log_refs())
    }
}
