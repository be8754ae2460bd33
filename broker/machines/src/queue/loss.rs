//! What becomes of a queue's messages whose log entries are lost: see `base/loss.rs`.

use std::ops::Range;

use warren_proto::queue::{self, reply::Kind as ReplyKind};
use warren_proto::record::{Exit, Outcome};

use super::QueueMachine;
use crate::base::{Effect, Leaving, LogRef};

impl QueueMachine {
    pub(super) fn drop_lost(&mut self, is_lost: &dyn Fn(LogRef) -> bool, out: &mut Vec<Effect>) {
        // A session accepts deliveries only without gaps, so it must learn which ones it need not
        // wait for.
        for (_, unacked) in self
            .unacked
            .iter()
            .filter(|(_, unacked)| is_lost(unacked.log_ref))
        {
            match self.consumer_number(unacked) {
                0 => self.base.reply(
                    unacked.session,
                    unacked.delivery,
                    ReplyKind::GetAgain(queue::GetAgain {}),
                    out,
                ),
                consumer => self.report_lost(
                    unacked.session,
                    consumer,
                    unacked.delivery..unacked.delivery + 1,
                    out,
                ),
            }
        }
        self.settle_matching(
            0,
            u64::MAX,
            |unacked| is_lost(unacked.log_ref),
            Outcome::Release,
        );
        let ready = self.ready.messages();
        let delayed = self
            .delayed
            .iter()
            .map(|(seq, delayed)| (seq, delayed.message.log_ref));
        let lost: Vec<_> = ready
            .chain(delayed)
            .filter(|(_, log_ref)| is_lost(*log_ref))
            .collect();
        for (seq, log_ref) in lost {
            self.remove_waiting(seq);
            self.base.exits().remove(Leaving::One(log_ref), Exit::Lost);
            self.base.losses.messages += 1;
        }
    }

    /// Reports the deliveries that a resync asks for, and whose messages are gone.
    pub(super) fn repeat_lost(&self, slot: u32, request: &queue::Resync, out: &mut Vec<Effect>) {
        if self.base.losses.entries == 0 {
            return;
        }
        for asked in &request.consumers {
            let Some(&consumer) = self.base.sessions[slot].consumers.get(&asked.consumer) else {
                continue;
            };
            let held = self
                .unacked
                .iter()
                .filter(|(_, unacked)| unacked.consumer == consumer);
            let mut held: Vec<u64> = held.map(|(_, unacked)| unacked.delivery).collect();
            held.sort_unstable();
            let mut next = asked.next;
            for delivery in held
                .into_iter()
                .chain([self.base.consumers.get(consumer).last_id + 1])
            {
                if next < delivery {
                    self.report_lost(slot, asked.consumer, next..delivery, out);
                }
                next = next.max(delivery + 1);
            }
        }
    }

    fn report_lost(&self, slot: u32, consumer: u32, deliveries: Range<u64>, out: &mut Vec<Effect>) {
        let lost = queue::DeliveriesLost {
            consumer,
            first: deliveries.start,
            end: deliveries.end,
        };
        self.base
            .reply(slot, 0, ReplyKind::DeliveriesLost(lost), out);
    }
}
