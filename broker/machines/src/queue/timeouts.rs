//! Acknowledgement timeouts: the queue cancels a consumer that holds a message for too long, and
//! requeues the message.
//!
//! A link stays. The queue tells its session that the message is overdue, and the session releases
//! it. So the session always knows what it holds, and a late settlement cannot hit a later
//! delivery. Only if the session does not react, for example because the message has never reached
//! the client, is the link cancelled like any other consumer.

use warren_proto::queue::{self, reply::Kind as ReplyKind};
use warren_proto::record::Outcome;

use super::{QueueMachine, Unacked};
use crate::base::commands::end_queue_if_unused;
use crate::base::{Effect, Rules as _, TakeBack};

/// How long a session has to release an overdue message: enough for an election and a resync.
pub(super) const GRACE_MS: u64 = 10_000;

impl QueueMachine {
    /// Handles the timeouts that have passed since `next_timeout_ms`, and sets the next one.
    pub(super) fn time_out(&mut self, out: &mut Vec<Effect>) {
        let now_ms = self.base.now_ms;
        let mut next = u64::MAX;
        let mut overdue = Vec::new();
        let mut timed_out = Vec::new();
        for (seq, unacked) in self
            .unacked
            .iter()
            .filter(|(_, unacked)| unacked.delivered_ms > 0)
        {
            let consumer = self.base.consumers.get(unacked.consumer);
            let due_ms = unacked
                .delivered_ms
                .saturating_add(consumer.attach.timeout_ms);
            let is_link = consumer.is_link() && !consumer.cancelled;
            if due_ms > now_ms {
                next = next.min(due_ms);
            } else if is_link && due_ms >= self.next_timeout_ms {
                self.report_overdue(seq, unacked, out);
                overdue.push((seq, now_ms - due_ms));
                next = next.min(now_ms.saturating_add(GRACE_MS));
            } else if is_link && now_ms - due_ms < GRACE_MS {
                next = next.min(due_ms.saturating_add(GRACE_MS));
            } else {
                timed_out.push((consumer.order, unacked.consumer));
            }
        }
        // The grace period starts with the report, even if the queue had no leader when the timeout
        // passed.
        for (seq, late_ms) in overdue {
            if let Some(unacked) = self.unacked.get_mut(seq) {
                unacked.delivered_ms += late_ms;
            }
        }
        self.next_timeout_ms = if next == u64::MAX { 0 } else { next };
        timed_out.sort_unstable();
        timed_out.dedup();
        for (_, slot) in timed_out {
            if self.base.ended {
                return;
            }
            self.cancel_timed_out(slot, out);
        }
        self.after_command(out);
    }

    /// Cancels a consumer, and requeues the messages that it has held for too long.
    fn cancel_timed_out(&mut self, slot: u32, out: &mut Vec<Effect>) {
        let consumer = self.base.consumers.get(slot);
        let latest_ms = self.base.now_ms - consumer.attach.timeout_ms.min(self.base.now_ms);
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

    /// Reports a session's overdue messages again, for a resync.
    pub(super) fn repeat_overdue(&self, slot: u32, out: &mut Vec<Effect>) {
        if !(1..=self.base.now_ms.saturating_add(GRACE_MS)).contains(&self.next_timeout_ms) {
            return;
        }
        for (seq, unacked) in self.unacked.iter() {
            if unacked.session == slot && unacked.delivered_ms > 0 {
                let consumer = self.base.consumers.get(unacked.consumer);
                if consumer.is_link()
                    && unacked
                        .delivered_ms
                        .saturating_add(consumer.attach.timeout_ms)
                        <= self.base.now_ms
                {
                    self.report_overdue(seq, unacked, out);
                }
            }
        }
    }

    fn report_overdue(&self, message: u64, unacked: &Unacked, out: &mut Vec<Effect>) {
        let consumer = self.base.consumers.get(unacked.consumer).attach.consumer;
        self.base.reply(
            unacked.session,
            0,
            ReplyKind::Overdue(queue::Overdue { consumer, message }),
            out,
        );
    }
}
