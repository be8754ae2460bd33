//! Acknowledgement timeouts: the queue cancels a consumer that holds a message for too long, and
//! requeues the message.
//!
//! An AMQP 1.0 link is not cancelled. The queue tells its session that the message is overdue, and
//! the session releases it. So the session always knows what it holds, and a late settlement cannot
//! hit a later delivery. Only if the session does not react, for example because the message has
//! never reached the client, is the link cancelled like any other consumer.

use std::collections::BTreeMap;

use warren_proto::MessageNumber;
use warren_proto::queue::{self, reply::Kind as ReplyKind};
use warren_proto::record::Outcome;

use super::{QueueMachine, UnackedMessage};
use crate::base::commands::delete_queue_if_no_consumers;
use crate::base::{ConsumerSlot, Effect, MachineRules as _, ReclaimedMessages, SessionSlot};

/// How long a session has to release a message after the queue has reported its acknowledgement
/// timeout. That is enough for an election, and for the session to fetch missed notices.
pub(super) const RELEASE_GRACE_PERIOD_MS: u64 = 10_000;

impl QueueMachine {
    /// Handles the acknowledgement timeouts that have passed: reports overdue messages to AMQP 1.0
    /// links, and cancels the other consumers and the links whose grace period is over. Sets
    /// `next_ack_deadline_ms` to the next timeout.
    pub(super) fn handle_ack_timeouts(&mut self, out: &mut Vec<Effect>) {
        let now_ms = self.base.now_ms;
        let mut next_ms = u64::MAX;
        // The messages that are reported as overdue now, and by how much each is late.
        let mut reported = Vec::new();
        // The slots of the consumers to cancel, by their order of attachment.
        let mut timed_out = BTreeMap::new();

        for (number, unacked) in self.unacked.iter() {
            let Some(due_ms) = self.ack_deadline_ms(unacked) else {
                continue;
            };
            let consumer = self.base.consumers.get(unacked.consumer_slot);
            let is_link = consumer.is_amqp10_link() && !consumer.is_cancelled;
            let is_newly_due = due_ms >= self.next_ack_deadline_ms;
            if due_ms > now_ms {
                next_ms = next_ms.min(due_ms);
            } else if is_link && is_newly_due {
                self.send_overdue_notice(number, unacked, out);
                reported.push((number, now_ms - due_ms));
                next_ms = next_ms.min(now_ms.saturating_add(RELEASE_GRACE_PERIOD_MS));
            } else if is_link && now_ms - due_ms < RELEASE_GRACE_PERIOD_MS {
                next_ms = next_ms.min(due_ms.saturating_add(RELEASE_GRACE_PERIOD_MS));
            } else {
                timed_out.insert(consumer.attach_order, unacked.consumer_slot);
            }
        }
        self.next_ack_deadline_ms = if next_ms == u64::MAX { 0 } else { next_ms };

        // The grace period starts with the report, even if the queue had no leader when the timeout
        // passed.
        for (number, late_ms) in reported {
            if let Some(unacked) = self.unacked.get_mut(number) {
                unacked.delivered_at_ms += late_ms;
            }
        }

        for slot in timed_out.into_values() {
            // An auto-delete queue ends with its last consumer.
            if self.base.is_deleted {
                return;
            }
            self.cancel_timed_out_consumer(slot, out);
        }
        self.after_command(out);
    }

    /// When a delivery times out, in milliseconds since 1970; `None` if it has no timeout.
    fn ack_deadline_ms(&self, unacked: &UnackedMessage) -> Option<u64> {
        if unacked.consumer_slot == UnackedMessage::BASIC_GET_SLOT {
            return None;
        }
        let timeout_ms = self
            .base
            .consumers
            .get(unacked.consumer_slot)
            .attach
            .timeout_ms;
        if timeout_ms == 0 || unacked.delivered_at_ms == 0 {
            return None;
        }
        Some(unacked.delivered_at_ms.saturating_add(timeout_ms))
    }

    /// Cancels a consumer, and requeues the messages that it has held for too long.
    fn cancel_timed_out_consumer(&mut self, slot: ConsumerSlot, out: &mut Vec<Effect>) {
        let consumer = self.base.consumers.get(slot);
        // Deliveries up to this time have timed out.
        let latest_ms = self.base.now_ms.saturating_sub(consumer.attach.timeout_ms);
        if !consumer.is_cancelled {
            out.push(Effect::ConsumerTimedOut {
                session: self.base.sessions[consumer.session_slot].id,
                consumer: consumer.attach.consumer,
            });
        }

        let may_auto_delete = self.base.is_auto_delete_armed();
        self.cancel_consumers(&[slot], ReclaimedMessages::Nothing);
        let is_timed_out = |unacked: &UnackedMessage| {
            unacked.consumer_slot == slot && unacked.delivered_at_ms <= latest_ms
        };
        self.settle_all_matching(is_timed_out, Outcome::Release);
        if may_auto_delete {
            delete_queue_if_no_consumers(self, out);
        }
    }

    /// Tells the session in `slot` again which messages of its AMQP 1.0 links have exceeded their
    /// acknowledgement timeout, in case it has missed the first report.
    pub(super) fn repeat_overdue_notices(&self, slot: SessionSlot, out: &mut Vec<Effect>) {
        // While a message is overdue, the next timeout is at most a grace period away.
        let now_ms = self.base.now_ms;
        if self.next_ack_deadline_ms == 0
            || self.next_ack_deadline_ms > now_ms.saturating_add(RELEASE_GRACE_PERIOD_MS)
        {
            return;
        }
        for (number, unacked) in self.unacked.iter() {
            if unacked.session_slot == slot
                && self
                    .ack_deadline_ms(unacked)
                    .is_some_and(|due_ms| due_ms <= now_ms)
                && self
                    .base
                    .consumers
                    .get(unacked.consumer_slot)
                    .is_amqp10_link()
            {
                self.send_overdue_notice(number, unacked, out);
            }
        }
    }

    /// Tells the session that holds the message with this number to release it.
    fn send_overdue_notice(
        &self,
        message: MessageNumber,
        unacked: &UnackedMessage,
        out: &mut Vec<Effect>,
    ) {
        let consumer = self.consumer_number(unacked);
        let notice = ReplyKind::Overdue(queue::Overdue {
            consumer,
            message: message.get(),
        });
        self.base.push_notice(unacked.session_slot, notice, out);
    }
}
