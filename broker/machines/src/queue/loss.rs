//! Removes a queue's messages whose log entries are lost, and tells the sessions that held them.
//! `base/loss.rs` explains losses and salvages.

use std::ops::Range;

use warren_proto::queue::{self, reply::Kind as ReplyKind};
use warren_proto::record::{Exit, Outcome};

use super::{QueueMachine, Unacked};
use crate::base::{Effect, Leaving, LostData};

impl QueueMachine {
    /// Removes the ready, delayed and unacked messages that are in a lost part of the log.
    pub(super) fn remove_lost_messages(&mut self, lost: LostData<'_>, out: &mut Vec<Effect>) {
        // A session accepts deliveries only without gaps, so it must learn which ones it need not
        // wait for.
        for (_, unacked) in self.unacked.iter() {
            if lost.contains(unacked.log_ref) {
                self.report_lost_delivery(unacked, out);
            }
        }
        // Requeue the unacked ones, so that they are removed together with the others.
        self.settle_all(|unacked| lost.contains(unacked.log_ref), Outcome::Release);

        let waiting = self.ready.messages().chain(self.delayed.log_refs());
        let lost_messages: Vec<_> = waiting
            .filter(|(_, log_ref)| lost.contains(*log_ref))
            .collect();
        for (seq, log_ref) in lost_messages {
            self.remove_waiting(seq);
            self.base.exits().remove(Leaving::One(log_ref), Exit::Lost);
            self.base.losses.messages += 1;
        }
    }

    /// Marks all ready messages as redelivered. That is needed at the end of a *salvage*, the
    /// replay of the log after a lost entry, which has ignored deliveries and settlements. The
    /// unacked messages are marked when their sessions end.
    pub(super) fn mark_ready_as_redelivered(&mut self) {
        let numbers: Vec<u64> = self.ready.messages().map(|(seq, _)| seq).collect();
        for seq in numbers {
            if let Some(mut message) = self.ready.remove(seq) {
                message.acquired = message.acquired.max(1);
                self.ready.requeue(seq, message);
            }
        }
    }

    /// Tells a session that asks for missed deliveries which of them it will never get, because
    /// their messages are gone. Does nothing if the queue has never lost a log entry.
    pub(super) fn repeat_lost(&self, slot: u32, request: &queue::Resync, out: &mut Vec<Effect>) {
        if self.base.losses.entries == 0 {
            return;
        }
        for requested in &request.consumers {
            let Some(consumer) = self.base.consumer_slot(slot, requested.consumer) else {
                continue;
            };
            let mut deliveries: Vec<u64> = self
                .unacked
                .iter()
                .filter(|(_, unacked)| unacked.consumer == consumer)
                .map(|(_, unacked)| unacked.delivery)
                .collect();
            deliveries.sort_unstable();
            // The number of the next delivery closes the last gap.
            deliveries.push(self.base.consumers.get(consumer).last_id + 1);

            // Each gap between the deliveries that still exist is lost.
            let mut expected = requested.next;
            for delivery in deliveries {
                if expected < delivery {
                    self.report_lost(slot, requested.consumer, expected..delivery, out);
                }
                expected = expected.max(delivery + 1);
            }
        }
    }

    /// Tells a session that the message of one of its deliveries is lost. For a basic.get, tells it
    /// to send the request again.
    fn report_lost_delivery(&self, unacked: &Unacked, out: &mut Vec<Effect>) {
        let Unacked {
            session, delivery, ..
        } = *unacked;
        if unacked.consumer == Unacked::GET {
            let reply = ReplyKind::GetAgain(queue::GetAgain {});
            self.base.reply(session, delivery, reply, out);
        } else {
            let consumer = self.consumer_number(unacked);
            self.report_lost(session, consumer, delivery..delivery + 1, out);
        }
    }

    /// Tells the session in `slot` not to wait for these deliveries to its consumer.
    fn report_lost(&self, slot: u32, consumer: u32, deliveries: Range<u64>, out: &mut Vec<Effect>) {
        let lost = queue::DeliveriesLost {
            consumer,
            first: deliveries.start,
            end: deliveries.end,
        };
        self.base.notify(slot, ReplyKind::DeliveriesLost(lost), out);
    }
}
