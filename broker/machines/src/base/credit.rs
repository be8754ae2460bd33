//! What the queue tells consumers about their credit: the answer to a grant, and whether they are
//! active.
//!
//! A grant bounds the number of the last delivery that a consumer may get, in two ways. Link credit
//! names that number. An allowance, like a prefetch limit, names its distance from the settled
//! deliveries, so that a worker's acknowledgement needs no further command.
//!
//! An answer can be due long after its grant was applied: a drain waits while ready messages are
//! held up, by a handover or by the bound on unwritten deliveries. So it is not the reply to a
//! command. Like a delivery, it is sent when it is due and repeated by a resync.

use warren_proto::queue::{self, reply::Kind as ReplyKind};

use super::{Base, Effect};

impl Base {
    /// Reports changes of the single active consumer, and answers the grants that are finished.
    /// `backlog` is the number of ready messages, and `has_deliverable` says whether one of them
    /// may be delivered now.
    #[inline]
    pub(crate) fn report_credits(
        &mut self,
        backlog: u64,
        has_deliverable: bool,
        out: &mut Vec<Effect>,
    ) {
        if !self.consumers.has_credit_reports() {
            return;
        }
        for slot in self.consumers.take_active_changes() {
            self.report_active(slot, out);
        }
        for slot in self.consumers.finish_grants(has_deliverable) {
            self.report_granted(slot, backlog, out);
        }
    }

    /// Tells the consumer in `slot` whether it is the single active one. Does nothing unless it is
    /// an AMQP 1.0 link to a quorum queue with a single active consumer.
    pub(crate) fn report_active(&self, slot: u32, out: &mut Vec<Effect>) {
        if self.consumers.reports_active(slot) {
            let consumer = self.consumers.get(slot);
            let active = queue::Active {
                consumer: consumer.attach.consumer,
                is_active: self.consumers.active() == Some(slot),
            };
            self.notify(consumer.session, ReplyKind::Active(active), out);
        }
    }

    /// Answers a consumer's latest grant, if that asks for an answer and is finished.
    pub(crate) fn report_granted(&self, slot: u32, backlog: u64, out: &mut Vec<Effect>) {
        let consumer = self.consumers.get(slot);
        if consumer.attach.echo > 0 && !consumer.attach.is_echo_due {
            let granted = queue::Granted {
                consumer: consumer.attach.consumer,
                echo: consumer.attach.echo,
                last: consumer.last_id,
                ready: backlog,
            };
            self.notify(consumer.session, ReplyKind::Granted(granted), out);
        }
    }
}
