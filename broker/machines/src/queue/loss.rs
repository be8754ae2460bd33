//! Removes a queue's messages whose log entries are lost, and tells the sessions that held them.
//! `base/loss.rs` explains losses and salvages.

use std::ops::Range;

use warren_proto::MessageNumber;
use warren_proto::queue::{self, reply::Kind as ReplyKind};
use warren_proto::record::{Outcome, RemovalReason};

use super::{QueueMachine, UnackedMessage};
use crate::base::{Effect, LostData, MessagesToRemove, SessionSlot};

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
        self.settle_all_matching(|unacked| lost.contains(unacked.log_ref), Outcome::Release);

        let waiting = self.ready.log_refs().chain(self.delayed.log_refs());
        let lost_messages: Vec<_> = waiting
            .filter(|(_, log_ref)| lost.contains(*log_ref))
            .collect();
        for (number, log_ref) in lost_messages {
            self.take_ready_or_delayed(number);
            self.base
                .remover()
                .remove(MessagesToRemove::One(log_ref), RemovalReason::Lost);
            self.base.losses.messages += 1;
        }
    }

    /// Marks all ready messages as redelivered. That is needed at the end of a *salvage*, the
    /// replay of the log after a lost entry, which has ignored deliveries and settlements. The
    /// unacked messages are marked when their sessions end.
    pub(super) fn mark_ready_as_redelivered(&mut self) {
        let numbers: Vec<MessageNumber> = self.ready.log_refs().map(|(number, _)| number).collect();
        for number in numbers {
            if let Some(mut message) = self.ready.remove(number) {
                message.acquired_count = message.acquired_count.max(1);
                self.ready.requeue(number, message);
            }
        }
    }

    /// Tells a session that asks for missed deliveries which of them it will never get, because
    /// their messages are gone. Does nothing if the queue has never lost a log entry.
    pub(super) fn repeat_lost_delivery_notices(
        &self,
        slot: SessionSlot,
        request: &queue::Resync,
        out: &mut Vec<Effect>,
    ) {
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
                .filter(|(_, unacked)| unacked.consumer_slot == consumer)
                .map(|(_, unacked)| unacked.delivery_id)
                .collect();
            deliveries.sort_unstable();
            // The number of the next delivery closes the last gap.
            deliveries.push(self.base.consumers.get(consumer).last_delivery_id + 1);

            // Each gap between the deliveries that still exist is lost.
            let mut expected = requested.next;
            for delivery in deliveries {
                if expected < delivery {
                    self.report_lost_delivery_range(
                        slot,
                        requested.consumer,
                        expected..delivery,
                        out,
                    );
                }
                expected = expected.max(delivery + 1);
            }
        }
    }

    /// Tells a session that the message of one of its deliveries is lost. For a basic.get, tells it
    /// to send the request again.
    fn report_lost_delivery(&self, unacked: &UnackedMessage, out: &mut Vec<Effect>) {
        let UnackedMessage {
            session_slot,
            delivery_id,
            ..
        } = *unacked;
        if unacked.consumer_slot == UnackedMessage::BASIC_GET_SLOT {
            let reply = ReplyKind::GetAgain(queue::GetAgain {});
            self.base.push_reply(session_slot, delivery_id, reply, out);
        } else {
            let consumer = self.consumer_number(unacked);
            self.report_lost_delivery_range(
                session_slot,
                consumer,
                delivery_id..delivery_id + 1,
                out,
            );
        }
    }

    /// Tells the session in `slot` not to wait for these deliveries to its consumer.
    fn report_lost_delivery_range(
        &self,
        slot: SessionSlot,
        consumer: u32,
        deliveries: Range<u64>,
        out: &mut Vec<Effect>,
    ) {
        let lost = queue::DeliveriesLost {
            consumer,
            first: deliveries.start,
            end: deliveries.end,
        };
        self.base
            .push_notice(slot, ReplyKind::DeliveriesLost(lost), out);
    }
}
