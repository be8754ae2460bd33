//! What the queue tells consumers about their credit: the answer to a grant, and whether they are
//! the single active consumer.
//!
//! A *grant* is a session's command that replaces a consumer's credit. It limits the consumer's
//! deliveries in two ways. AMQP 1.0 link credit names the number of the last permitted delivery. An
//! *allowance*, the consumer's share of its channel's prefetch limit, names how many deliveries may
//! be unsettled, so that an acknowledgement frees credit without a further command.
//!
//! An answer can be due long after its grant was applied. A drain waits while ready messages cannot
//! be delivered, because a new leader is still taking over (`queue/handover.rs`) or too many
//! deliveries are not written to the socket yet. So the answer is not the reply to a command. Like
//! a delivery, it is sent when it is due, and repeated when the session asks for what it has
//! missed.

use warren_proto::queue::{self, reply::Kind as ReplyKind};

use super::{Base, Effect};

impl Base {
    /// Tells consumers about changes of the single active consumer, and answers the credit updates
    /// (grants) whose answers are due. `backlog` is the number of ready messages, and
    /// `has_deliverable` says whether one of them may be delivered now.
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

    /// Sends the answer to a consumer's latest credit update (grant). Does nothing if the grant
    /// wants no answer, or its answer still has to wait. `backlog` is the number of ready messages.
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
