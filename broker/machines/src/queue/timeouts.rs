//! Acknowledgement timeouts: the queue cancels a consumer that holds a message for too long, and
//! requeues the message.
//!
//! An AMQP 1.0 link is not cancelled. The queue tells its session that the message is overdue, and
//! the session releases it. So the session always knows what it holds, and a late settlement cannot
//! hit a later delivery. Only if the session does not react, for example because the message has
//! never reached the client, is the link cancelled like any other consumer.

use std::collections::BTreeMap;

use warren_proto::queue::{self, reply::Kind as ReplyKind};
use warren_proto::record::Outcome;

use super::{QueueMachine, Unacked};
use crate::base::commands::end_queue_if_unused;
use crate::base::{Effect, Rules as _, TakeBack};

/// How long a session has to release a message after the queue has reported its acknowledgement
/// timeout. That is enough for an election, and for the session to fetch missed notices.
pub(super) const GRACE_MS: u64 = 10_000;

impl QueueMachine {
    /// Handles the acknowledgement timeouts that have passed: reports overdue messages to AMQP 1.0
    /// links, and cancels the other consumers and the links whose grace period is over. Sets
    /// `next_timeout_ms` to the next timeout.
    pub(super) fn handle_timeouts(&mut self, out: &mut Vec<Effect>) {
        let now_ms = self.base.now_ms;
        let mut next_ms = u64::MAX;
        // The messages that are reported as overdue now, and by how much each is late.
        let mut reported = Vec::new();
        // The slots of the consumers to cancel, by their order of attachment.
        let mut timed_out = BTreeMap::new();

        for (seq, unacked) in self.unacked.iter() {
            let Some(due_ms) = self.timeout_due_ms(unacked) else {
                continue;
            };
            let consumer = self.base.consumers.get(unacked.consumer);
            let is_link = consumer.is_link() && !consumer.cancelled;
            let is_newly_due = due_ms >= self.next_timeout_ms;
            if due_ms > now_ms {
                next_ms = next_ms.min(due_ms);
            } else if is_link && is_newly_due {
                self.report_overdue(seq, unacked, out);
                reported.push((seq, now_ms - due_ms));
                next_ms = next_ms.min(now_ms.saturating_add(GRACE_MS));
            } else if is_link && now_ms - due_ms < GRACE_MS {
                next_ms = next_ms.min(due_ms.saturating_add(GRACE_MS));
            } else {
                timed_out.insert(consumer.order, unacked.consumer);
            }
        }
        self.next_timeout_ms = if next_ms == u64::MAX { 0 } else { next_ms };

        // The grace period starts with the report, even if the queue had no leader when the timeout
        // passed.
        for (seq, late_ms) in reported {
            if let Some(unacked) = self.unacked.get_mut(seq) {
                unacked.delivered_ms += late_ms;
            }
        }

        for slot in timed_out.into_values() {
            // An auto-delete queue ends with its last consumer.
            if self.base.ended {
                return;
            }
            self.cancel_timed_out(slot, out);
        }
        self.after_command(out);
    }

    /// When a delivery times out, in milliseconds since 1970; `None` if it has no timeout.
    fn timeout_due_ms(&self, unacked: &Unacked) -> Option<u64> {
        if unacked.delivered_ms == 0 {
            return None;
        }
        let timeout_ms = self.base.consumers.get(unacked.consumer).attach.timeout_ms;
        Some(unacked.delivered_ms.saturating_add(timeout_ms))
    }

    /// Cancels a consumer, and requeues the messages that it has held for too long.
    fn cancel_timed_out(&mut self, slot: u32, out: &mut Vec<Effect>) {
        let consumer = self.base.consumers.get(slot);
        // Deliveries up to this time have timed out.
        let latest_ms = self.base.now_ms.saturating_sub(consumer.attach.timeout_ms);
        if !consumer.cancelled {
            out.push(Effect::ConsumerTimedOut {
                session: self.base.sessions[consumer.session].id,
                consumer: consumer.attach.consumer,
            });
        }

        let may_auto_delete = self.base.may_auto_delete();
        self.cancel_consumers(&[slot], TakeBack::Nothing);
        let is_timed_out =
            |unacked: &Unacked| unacked.consumer == slot && unacked.delivered_ms <= latest_ms;
        self.settle_all(is_timed_out, Outcome::Release);
        if may_auto_delete {
            end_queue_if_unused(self, out);
        }
    }

    /// Tells the session in `slot` again which messages of its AMQP 1.0 links have exceeded their
    /// acknowledgement timeout, in case it has missed the first report.
    pub(super) fn repeat_overdue(&self, slot: u32, out: &mut Vec<Effect>) {
        // While a message is overdue, the next timeout is at most a grace period away.
        let now_ms = self.base.now_ms;
        if self.next_timeout_ms == 0 || self.next_timeout_ms > now_ms.saturating_add(GRACE_MS) {
            return;
        }
        for (seq, unacked) in self.unacked.iter() {
            if unacked.session == slot
                && self
                    .timeout_due_ms(unacked)
                    .is_some_and(|due_ms| due_ms <= now_ms)
                && self.base.consumers.get(unacked.consumer).is_link()
            {
                self.report_overdue(seq, unacked, out);
            }
        }
    }

    /// Tells the session that holds the message with this number to release it.
    fn report_overdue(&self, message: u64, unacked: &Unacked, out: &mut Vec<Effect>) {
        let consumer = self.consumer_number(unacked);
        let notice = ReplyKind::Overdue(queue::Overdue { consumer, message });
        self.base.notify(unacked.session, notice, out);
    }
}
